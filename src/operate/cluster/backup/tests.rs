#![allow(clippy::unwrap_used)]

use super::*;

/// Never regenerate it: it stands for the backups that users have.
const FORMAT_1: &[u8] = include_bytes!("format-1.tar.gz");

fn manifest() -> Manifest {
    Manifest {
        format: FORMAT,
        version: "0.1.0".into(),
        created: 1_790_000_000,
        server: "pi".into(),
        replicated: true,
        etcd: false,
        members: Vec::new(),
        data_dir: "/var/lib/sampan".into(),
        encryption_config: None,
        revision: 9,
        objects: 1,
        fingerprint: "00".into(),
        damaged_files: Vec::new(),
        sequence: None,
    }
}

fn file(name: &str) -> Item {
    Item::File(File {
        name: name.into(),
        mode: 0o640,
        content: b"text\n".to_vec(),
    })
}

fn record(revision: Revision, value: Vec<u8>) -> Item {
    Item::Record(Record {
        key: "/registry/core/configmaps/default/a".into(),
        value: value.into(),
        created: 3,
        revision,
    })
}

fn items() -> Vec<Item> {
    let files = ["data/server/token", "config/etc/sampan/config.yaml"].map(file);
    files.into_iter().chain([record(7, "{}".into())]).collect()
}

fn written(manifest: &Manifest, items: &[Item], passphrase: Option<&str>) -> Vec<u8> {
    let mut bytes = Vec::new();
    let fill = |writer: &mut Writer<'_>| {
        items.iter().try_for_each(|item| match item {
            Item::File(file) => writer.file(file),
            Item::Record(record) => writer.record(record),
        })
    };
    write(&mut bytes, passphrase, manifest, fill).unwrap();
    bytes
}

fn content(bytes: &[u8], passphrase: Option<&str>) -> Result<(Manifest, Vec<Item>), Error> {
    let mut items = Vec::new();
    let manifest = read(bytes, passphrase, |item| {
        items.push(item);
        Ok(())
    })?;
    Ok((manifest, items))
}

#[test]
fn format_1_is_read() {
    assert_eq!(content(FORMAT_1, None).unwrap(), (manifest(), items()));
}

#[test]
fn the_optional_fields_of_format_1_are_read() {
    let stored = r#"{"format":1,"version":"0.1.0","created":1790000000,"server":"pi","replicated":true,"dataDir":"/var/lib/sampan",
        "revision":9,"objects":1,"fingerprint":"00","damagedFiles":["data/server/tls/server-ca.key"],"sequence":7}"#;
    let expected = Manifest {
        damaged_files: vec!["data/server/tls/server-ca.key".into()],
        sequence: Some(7),
        ..manifest()
    };
    assert_eq!(serde_json::from_str::<Manifest>(stored).unwrap(), expected);
}

#[test]
fn records_span_chunks_and_names_may_be_long() {
    let mut items = vec![file(&format!("data/server/manifests/{}", "é".repeat(120)))];
    items.extend((1..=9).map(|revision| record(revision, vec![b'x'; 100_000])));
    let manifest = Manifest {
        objects: 9,
        ..manifest()
    };
    let bytes = written(&manifest, &items, None);
    assert_eq!(content(&bytes, None).unwrap(), (manifest, items));
}

#[test]
fn every_truncation_is_refused_and_no_flipped_bit_changes_the_content() {
    let bytes = written(&manifest(), &items(), None);
    for at in 0..bytes.len() {
        assert!(content(&bytes[..at], None).is_err(), "cut at {at}");
        let mut flipped = bytes.clone();
        flipped[at] ^= 1 << (at % 8);
        // The time in gzip's header, for example, means nothing.
        if let Ok(read) = content(&flipped, None) {
            assert_eq!(read, (manifest(), items()), "flipped at {at}");
        }
    }
}

#[test]
fn an_edited_archive_is_refused() {
    use std::io::{Read as _, Write as _};
    let mut tar = Vec::new();
    let mut decoder = flate2::read::GzDecoder::new(FORMAT_1);
    decoder.read_to_end(&mut tar).unwrap();
    let at = tar.windows(5).position(|text| text == b"text\n").unwrap();
    tar[at] = b'n';
    let mut encoder = flate2::write::GzEncoder::new(Vec::new(), flate2::Compression::fast());
    encoder.write_all(&tar).unwrap();
    let error = content(&encoder.finish().unwrap(), None).unwrap_err();
    assert!(error.to_string().contains("checksum mismatch"), "{error}");
}

#[test]
fn an_encrypted_backup_needs_its_passphrase() {
    let bytes = written(&manifest(), &items(), Some("right"));
    assert_eq!(content(&bytes, Some("right")).unwrap().1, items());
    let refused = |bytes, passphrase| content(bytes, passphrase).unwrap_err();
    assert!(matches!(refused(&bytes, None), Error::NeedsPassphrase));
    assert!(matches!(refused(&bytes, Some("x")), Error::WrongPassphrase));
    let cut = &bytes[..bytes.len() - 1];
    assert!(matches!(refused(cut, Some("right")), Error::Damaged(_)));
}

#[test]
fn other_files_formats_and_entries_are_refused() {
    let newer = Manifest {
        format: 2,
        ..manifest()
    };
    for (bytes, expected) in [
        (b"SQLite format 3\0".to_vec(), "not a Sampan backup"),
        (written(&newer, &[], None), "it has format 2"),
        (
            written(&manifest(), &[file("etc/passwd")], None),
            "unexpected entry",
        ),
    ] {
        let error = content(&bytes, None).unwrap_err().to_string();
        assert!(error.contains(expected), "{error}");
    }
}
