#![allow(clippy::unwrap_used)]

use std::os::unix::fs::{FileExt as _, PermissionsExt as _, symlink};

use rand::rngs::StdRng;
use rand::{Rng as _, SeedableRng as _};
use rustix::fs::XattrFlags;
use sampan_data_dir::Scratch;

use super::*;

/// Copies everything: mounts need privileges, and the integration tests cover them.
struct Fixture {
    source: PathBuf,
    target: PathBuf,
    stage: Stage,
    _scratch: Scratch,
}

impl Fixture {
    fn new() -> Self {
        let scratch = Scratch::create(&std::env::temp_dir(), "sampan-stage").unwrap();
        let [source, target] = ["source", "target"].map(|name| scratch.path.join(name));
        fs::create_dir(&source).unwrap();
        let stage =
            Stage::plan(&source, &target, &Excludes::default(), &|_| Activity::InUse).unwrap();
        Self {
            source,
            target,
            stage,
            _scratch: scratch,
        }
    }

    fn sync(&mut self, mapped: &[u64], deadline: Option<Instant>) -> Result<(), Error> {
        let (mapped, control) = (&mapped.iter().copied().collect(), &Control::default());
        self.stage.sync(&Pass {
            mapped,
            deadline,
            reserve: &Reserve::none(),
            control,
        })
    }
}

/// Everything that a snapshot keeps of a tree.
fn describe(root: &Path) -> Vec<String> {
    let (mut lines, mut open, mut inodes) = (Vec::new(), vec![root.to_owned()], HashMap::new());
    while let Some(path) = open.pop() {
        let metadata = path.symlink_metadata().unwrap();
        let name = path.strip_prefix(root).unwrap().to_owned();
        let first = inodes.entry(metadata.ino()).or_insert_with(|| name.clone());
        let mut content = std::hash::DefaultHasher::new();
        std::hash::Hash::hash(
            &metadata.is_file().then(|| fs::read(&path).unwrap()),
            &mut content,
        );
        let mut value = [0; 16];
        let xattr = rustix::fs::lgetxattr(&path, "user.test", &mut value).ok();
        let facts = (
            metadata.mode(),
            metadata.modified().unwrap(),
            path.read_link().ok(),
            std::hash::Hasher::finish(&content),
            xattr,
            value,
        );
        lines.push(format!("{name:?} {first:?} {facts:?}"));
        if metadata.is_dir() {
            let mut children = Vec::from_iter(
                fs::read_dir(&path)
                    .unwrap()
                    .map(|entry| entry.unwrap().path()),
            );
            children.sort();
            open.extend(children);
        }
    }
    lines
}

#[test]
fn the_stage_equals_the_volume_after_any_changes() {
    for seed in 0..8 {
        let (mut fixture, mut random) = (Fixture::new(), StdRng::seed_from_u64(seed));
        for _ in 0..12 {
            for _ in 0..12 {
                let mut path = || {
                    fixture.source.join(
                        ["a", "b", "c", "a/a", "a/b", "b/a", "a/a/a"][random.random_range(0..7)],
                    )
                };
                let (one, other) = (path(), path());
                let open = || {
                    File::options()
                        .write(true)
                        .create(true)
                        .truncate(false)
                        .custom_flags(libc::O_NOFOLLOW)
                        .open(&one)
                };
                let offset = random.random_range(0..400_000);
                // Many of these are impossible at the moment, and fail.
                drop(match random.random_range(0..11) {
                    0 | 1 => {
                        open().and_then(|file| file.write_all_at(&[random.random(); 5000], offset))
                    }
                    2 => {
                        open().and_then(|file| file.set_len(0).and_then(|()| file.set_len(offset)))
                    }
                    3 | 4 => fs::create_dir(&one),
                    5 => fs::rename(&one, &other),
                    6 => fs::hard_link(&one, &other),
                    7 => symlink("missing", &one),
                    8 => fs::remove_file(&one).or_else(|_| fs::remove_dir_all(&one)),
                    9 => rustix::fs::lsetxattr(
                        &one,
                        "user.test",
                        &offset.to_be_bytes(),
                        XattrFlags::empty(),
                    )
                    .map_err(Into::into),
                    _ => fs::set_permissions(
                        &one,
                        fs::Permissions::from_mode(0o700 | random.random_range(0..0o77)),
                    ),
                });
            }
            fixture.sync(&[], None).unwrap();
            assert_eq!(
                describe(&fixture.target),
                describe(&fixture.source),
                "seed {seed}"
            );
        }
    }
}

#[test]
fn a_mapped_file_is_copied_again_although_its_stamp_is_the_same() {
    let mut fixture = Fixture::new();
    let path = fixture.source.join("db");
    fs::write(&path, "old").unwrap();
    fixture.sync(&[], None).unwrap();
    fs::write(&path, "new").unwrap();
    // As after a write to a page that was already dirty.
    let metadata = path.metadata().unwrap();
    fixture.stage.copies.get_mut(Path::new("db")).unwrap().stamp = Some(stamp(&metadata));
    for (mapped, expected) in [(&[][..], "old"), (&[metadata.ino()], "new")] {
        fixture.sync(mapped, None).unwrap();
        assert_eq!(
            fs::read_to_string(fixture.target.join("db")).unwrap(),
            expected
        );
    }
}

#[test]
fn holes_stay_and_links_are_not_followed() {
    let mut fixture = Fixture::new();
    File::create(fixture.source.join("sparse"))
        .unwrap()
        .write_all_at(b"end", 1 << 30)
        .unwrap();
    symlink("..", fixture.source.join("up")).unwrap();
    rustix::fs::mknodat(
        CWD,
        fixture.source.join("pipe"),
        FileType::Fifo,
        Mode::RUSR,
        0,
    )
    .unwrap();
    fixture.sync(&[], None).unwrap();
    let copied = |name| fixture.target.join(name).symlink_metadata().unwrap();
    assert!(copied("sparse").len() > 1 << 30 && copied("sparse").blocks() < 1000);
    assert!(copied("up").is_symlink() && copied("pipe").file_type().is_fifo());
    assert!(matches!(
        fixture.sync(&[], Some(Instant::now())),
        Err(Error::Deadline)
    ));
}

#[test]
fn only_the_largest_quiet_parts_are_mounted() {
    let Fixture {
        source,
        target,
        _scratch,
        ..
    } = Fixture::new();
    for (name, bytes) in [
        ("photos/2025/a", 1 << 20),
        ("photos/b", 1),
        ("db/busy", 1 << 20),
        ("db/old", 1 << 20),
        ("db/small", 1),
    ] {
        fs::create_dir_all(source.join(name).parent().unwrap()).unwrap();
        fs::write(
            source.join(name),
            Vec::from_iter(
                rand::random_iter::<u64>()
                    .take(bytes / 8)
                    .flat_map(u64::to_le_bytes),
            ),
        )
        .unwrap();
    }
    let busy = source.join("db/busy").metadata().unwrap().ino();
    let stage = Stage::plan(&source, &target, &Excludes::default(), &|file| {
        if file.ino() == busy {
            Activity::InUse
        } else {
            Activity::Quiet
        }
    })
    .unwrap();
    assert_eq!(
        Vec::from_iter(stage.planned.keys()),
        ["db/old", "photos"].map(Path::new)
    );
}

#[test]
fn one_new_file_does_not_have_its_many_neighbours_copied() {
    let Fixture {
        source,
        target,
        _scratch,
        ..
    } = Fixture::new();
    for (directory, count) in [("many", 600), ("few", 20)] {
        fs::create_dir(source.join(directory)).unwrap();
        for index in 0..count {
            fs::write(
                source.join(format!("{directory}/{index}")),
                if index == 0 { "new" } else { "" },
            )
            .unwrap();
        }
    }
    for (new, expected) in [
        (Activity::Recent, &[Path::new("many")][..]),
        (Activity::InUse, &[]),
    ] {
        let stage = Stage::plan(&source, &target, &Excludes::default(), &|file| {
            if file.len() == 3 {
                new
            } else {
                Activity::Quiet
            }
        })
        .unwrap();
        assert_eq!(Vec::from_iter(stage.planned.keys()), expected);
    }
}
