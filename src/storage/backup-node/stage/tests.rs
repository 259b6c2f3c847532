#![allow(clippy::unwrap_used)]

use std::os::unix::fs::{FileExt as _, PermissionsExt as _, symlink};

use rand::rngs::StdRng;
use rand::{RngExt as _, SeedableRng as _};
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

/// Runs statements in a connection that ends with them, and returns its output.
fn sqlite(database: &Path, statements: &str) -> String {
    let mut command = std::process::Command::new("sqlite3");
    let output = command.arg(database).arg(statements).output().unwrap();
    assert!(output.status.success(), "{output:?}");
    String::from_utf8(output.stdout).unwrap()
}

#[test]
fn a_locked_database_takes_commits_and_its_copy_is_whole_without_a_pause() {
    use std::io::{BufRead as _, BufReader, Write as _};
    use std::process::{Command, Stdio};

    let mut fixture = Fixture::new();
    let database = fixture.source.join("db");
    let insert = "insert into t values(randomblob(2000000));";
    sqlite(
        &database,
        &format!("create table t(x); {insert} pragma journal_mode=wal"),
    );
    let mut app = Command::new("sqlite3");
    app.arg(&database)
        .stdin(Stdio::piped())
        .stdout(Stdio::piped());
    let mut app = app.spawn().unwrap();
    writeln!(app.stdin.as_ref().unwrap(), "{insert} select 1;").unwrap();
    BufReader::new(app.stdout.take().unwrap())
        .read_line(&mut String::new())
        .unwrap();

    let stage = &mut fixture.stage;
    stage.databases =
        Databases::lock(&stage.source, &stage.excludes, &|_| true, &Reserve::none()).unwrap();
    assert_eq!(stage.databases.unlocked().count(), 0);
    let before = fs::read(&database).unwrap();
    fixture.sync(&[], None).unwrap();

    // Neither a checkpoint nor the last connection's end reaches the file, and new connections work.
    app.wait().unwrap();
    let checkpoint = sqlite(
        &database,
        &format!("{insert} pragma wal_checkpoint(truncate)"),
    );
    assert!(checkpoint.starts_with("1|"), "{checkpoint}");
    assert!(fs::read(&database).unwrap() == before);
    fixture.sync(&[], None).unwrap();
    assert_eq!(fixture.stage.torn_database(&|_| true).unwrap(), None);
    let check = "select count(*) from t; pragma integrity_check";
    assert_eq!(sqlite(&fixture.target.join("db"), check), "3\nok\n");

    fixture.stage.databases.locks = checkpoint::CheckpointLocks::default();
    assert!(fixture.stage.torn_database(&|_| true).unwrap().is_some());
    assert_eq!(
        sqlite(&database, "pragma wal_checkpoint(truncate)"),
        "0|0|0\n"
    );
}

#[test]
fn a_pinned_database_stays_as_it_was_while_other_files_go_on() {
    let mut fixture = Fixture::new();
    let names = ["a/pg/PG_VERSION", "a/pg/table", "a/log"];
    let write = |source: &Path, text| names.map(|name| fs::write(source.join(name), text).unwrap());
    let read = |target: &Path| names.map(|name| fs::read_to_string(target.join(name)).unwrap());
    fs::create_dir_all(fixture.source.join("a/pg")).unwrap();
    write(&fixture.source, "1");
    let stage = &mut fixture.stage;
    stage.databases =
        Databases::lock(&stage.source, &stage.excludes, &|_| true, &Reserve::none()).unwrap();
    fixture.sync(&[], None).unwrap();
    let torn = fixture.stage.torn_database(&|_| true).unwrap().unwrap();
    assert_eq!((torn.program, torn.path), ("PostgreSQL", "a/pg".into()));
    assert_eq!(fixture.stage.torn_database(&|_| false).unwrap(), None);

    write(&fixture.source, "2");
    let pass = Pass {
        mapped: &HashSet::new(),
        deadline: None,
        reserve: &Reserve::none(),
        control: &Control::default(),
    };
    fixture.stage.sync_databases(&pass).unwrap();
    fixture.stage.pin_databases();
    assert_eq!(read(&fixture.target), ["2", "2", "1"]);

    write(&fixture.source, "3");
    fs::remove_file(fixture.source.join(names[1])).unwrap();
    fixture.sync(&[], None).unwrap();
    assert_eq!(read(&fixture.target), ["2", "2", "3"]);
    assert_eq!(fixture.stage.torn_database(&|_| true).unwrap(), None);

    fs::remove_dir_all(fixture.source.join("a")).unwrap();
    assert!(matches!(fixture.sync(&[], None), Err(Error::Changed)));
}
