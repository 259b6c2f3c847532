#![allow(clippy::unwrap_used)]

use std::collections::BTreeMap;
use std::os::unix::fs::symlink;

use super::*;

fn directory(name: &str) -> PathBuf {
    let path = std::env::temp_dir().join(format!("sampan-disk-{name}-{}", std::process::id()));
    drop(fs::remove_dir_all(&path));
    create_dir(&path, PRIVATE_DIRECTORY).unwrap();
    path
}

#[test]
fn only_the_kernels_word_is_absent() {
    let root = directory("absent");
    assert!(!exists(&root.join("no/such/file")).unwrap());
    assert_eq!(read(&root.join("file")).unwrap(), None);
    assert_eq!(list(&root.join("directory")).unwrap(), None);

    symlink("loop", root.join("loop")).unwrap();
    symlink("/no/such/disk", root.join("unmounted")).unwrap();
    for name in ["loop", "loop/file", "unmounted", "unmounted/db/file"] {
        let path = root.join(name);
        let errors = [exists(&path).err(), read(&path).err(), list(&path).err()];
        for error in errors.map(Option::unwrap) {
            assert!(matches!(error, Error::Unreadable { .. }), "{error}");
            assert!(error.to_string().contains(path.to_str().unwrap()));
            assert_ne!(io::Error::from(error).kind(), ErrorKind::NotFound);
        }
    }
    assert!(entry(&root.join("unmounted")).unwrap().is_some());
    fs::remove_dir_all(root).unwrap();
}

#[test]
fn a_record_is_whole_damaged_or_newer() {
    let parse = |text| parse_record::<BTreeMap<String, u64>>("the record", text, 2);
    assert_eq!(parse(r#"{"format":2,"size":7}"#).unwrap()["size"], 7);
    for text in ["", r#"{"format":2,"si"#, r#"{"size":"big"}"#, "[]"] {
        assert!(matches!(parse(text), Err(Error::Damaged { .. })), "{text}");
    }
    for text in [r#"{"format":3,"size":"big"}"#, r#"{"version":3}"#] {
        assert!(matches!(parse(text), Err(Error::Newer { found: 3, .. })));
    }
}

#[test]
fn a_failed_write_keeps_the_old_content_and_leaves_nothing() {
    let root = directory("failed");
    let path = root.join("key");
    fs::write(root.join(".key.new"), "left by a killed writer").unwrap();
    write(&path, 0o640, &b"old"[..]).unwrap();
    assert_eq!(fs::metadata(&path).unwrap().mode() & 0o777, 0o640);

    // Reading a directory fails.
    let failing = (&b"half"[..]).chain(File::open(&root).unwrap());
    let error = write(&path, PRIVATE, failing).unwrap_err();
    assert!(error.to_string().contains(path.to_str().unwrap()));
    assert_eq!(read_text(&path).unwrap().unwrap(), "old");
    assert_eq!(list(&root).unwrap().unwrap(), [path]);
    fs::remove_dir_all(root).unwrap();
}

#[test]
fn concurrent_writers_never_mix_their_content() {
    let root = directory("concurrent");
    let path = &root.join("file");
    std::thread::scope(|scope| {
        for byte in 0..4 {
            scope.spawn(move || {
                for _ in 0..200 {
                    write_volatile(path, PUBLIC, io::repeat(byte).take(20_000)).unwrap();
                    let content = read(path).unwrap().unwrap();
                    assert!(content == [content[0]; 20_000]);
                }
            });
        }
    });
    fs::remove_dir_all(root).unwrap();
}
