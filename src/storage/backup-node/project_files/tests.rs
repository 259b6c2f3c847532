#![allow(clippy::unwrap_used)]

use std::fs::{self, Permissions};
use std::os::unix::fs::{MetadataExt as _, PermissionsExt as _, chown, symlink};
use std::path::{Path, PathBuf};

use sampan_data_dir::Scratch;
use sampan_volumes_backup_core::project_files::{MAX_BYTES, MAX_ENTRIES};

use super::read::{self, Reading};
use super::write::{self, WriteError};

const SOURCES: [&str; 3] = ["compose.yaml", ".env", "conf"];

/// A project whose `.env` is a link, and whose mounted directory holds a volume.
pub(super) fn project() -> (Scratch, PathBuf) {
    let scratch = Scratch::create(&std::env::temp_dir(), "sampan-project-files").unwrap();
    let directory = scratch.path.canonicalize().unwrap().join("wiki");
    fs::create_dir_all(directory.join("conf/cache")).unwrap();
    for name in [
        "compose.yaml",
        "home.env",
        "conf/site.conf",
        "conf/cache/page",
    ] {
        fs::write(directory.join(name), name).unwrap();
    }
    symlink("home.env", directory.join(".env")).unwrap();
    (scratch, directory)
}

pub(super) fn record(directory: &Path, names: &[&str]) -> Reading {
    let sources = Vec::from_iter(names.iter().map(|name| directory.join(name)));
    read::record("wiki", directory, &sources, &[directory.join("conf/cache")]).unwrap()
}

#[test]
fn a_lost_directory_comes_back_without_setuid_and_a_present_file_stays() {
    let (_scratch, directory) = project();
    fs::set_permissions(directory.join("home.env"), Permissions::from_mode(0o6640)).unwrap();
    let mut files = record(&directory, &SOURCES).files;
    let original = files.clone();
    files.entries.last_mut().unwrap().mode = 0o6640;

    fs::remove_dir_all(&directory).unwrap();
    assert_eq!(write::missing(&files, &[]).unwrap().written.len(), 4);
    assert_eq!(record(&directory, &SOURCES).files, original);
    assert_eq!(
        directory.join(".env").metadata().unwrap().mode() & 0o7777,
        0o640
    );
    assert!(!directory.join("conf/cache").exists());

    fs::write(directory.join("compose.yaml"), "edited").unwrap();
    fs::write(directory.join("conf/new.conf"), "").unwrap();
    assert!(write::missing(&files, &[]).unwrap().written.is_empty());
    let changed = ["compose.yaml", "conf/new.conf"].map(|name| directory.join(name));
    fs::remove_file(directory.join("conf/site.conf")).unwrap();
    let report = read::compare(&files).unwrap();
    assert_eq!(report.conflicts.first, changed);
    assert_eq!(report.missing.first, [directory.join("conf/site.conf")]);

    files.leave_out(&[directory.join("conf")]);
    let report = read::compare(&files).unwrap();
    assert!(report.conflicts.first == changed[..1] && report.missing.is_empty());
}

#[test]
fn nothing_is_written_through_a_link() {
    let (scratch, directory) = project();
    let files = record(&directory, &SOURCES).files;
    let outside = scratch.path.join("outside");
    fs::create_dir(&outside).unwrap();

    fs::remove_dir_all(directory.join("conf")).unwrap();
    fs::remove_file(directory.join("home.env")).unwrap();
    symlink(&outside, directory.join("conf")).unwrap();
    symlink(outside.join("planted"), directory.join("home.env")).unwrap();
    let restored = write::missing(&files, &[]).unwrap();
    assert_eq!(restored.obstructed, [directory.join("conf/site.conf")]);

    fs::remove_dir_all(&directory).unwrap();
    symlink(&outside, &directory).unwrap();
    assert!(matches!(
        write::missing(&files, &[]),
        Err(WriteError::ThroughLink(..))
    ));
    assert_eq!(fs::read_dir(outside).unwrap().count(), 0);
}

#[test]
fn files_wait_for_their_disk_and_for_the_volume_that_holds_them() {
    let (scratch, directory) = project();
    let files = record(&directory, &SOURCES).files;
    fs::remove_dir_all(&directory).unwrap();

    let mut on_disk = files.clone();
    on_disk.mount_point = directory.parent().unwrap().to_owned();
    assert!(matches!(
        write::missing(&on_disk, &[]),
        Err(WriteError::DiskMissing(..))
    ));
    let restored = write::missing(&files, std::slice::from_ref(&scratch.path)).unwrap();
    assert!(restored.awaits_volumes && !directory.exists());

    let restored = write::missing(&files, &[directory.join("conf")]).unwrap();
    assert!(
        restored.awaits_volumes && restored.written.len() == 3 && !directory.join("conf").exists()
    );
    let restored = write::missing(&files, &[directory.join("data")]).unwrap();
    assert!(!restored.awaits_volumes && restored.written == [directory.join("conf/site.conf")]);
}

#[test]
fn names_count_as_the_index_stores_them() {
    let (_scratch, directory) = project();
    let odd = directory.join("odd").join("\x01".repeat(250));
    fs::create_dir_all(&odd).unwrap();
    for number in 0..480 {
        fs::write(odd.join(format!("{number}{}", "\x01".repeat(250))), "").unwrap();
    }
    let reading = record(&directory, &["odd", "conf"]);
    assert_eq!(reading.files.omitted, [directory.join("odd")]);
    assert_eq!(reading.files.sources, [directory.join("conf")]);
}

#[test]
fn what_does_not_fit_is_named_and_leaves_room_for_the_rest() {
    let (scratch, directory) = project();
    fs::write(directory.join("large"), vec![0; MAX_BYTES]).unwrap();
    fs::create_dir(directory.join("many")).unwrap();
    for number in 0..MAX_ENTRIES {
        fs::write(directory.join(format!("many/{number}")), "").unwrap();
    }
    symlink("..", directory.join("parent")).unwrap();
    let _socket = std::os::unix::net::UnixListener::bind(directory.join("socket")).unwrap();

    let outside = scratch.path.to_str().unwrap();
    let reading = record(
        &directory,
        &["large", "many", "parent", "socket", outside, "gone", "conf"],
    );
    let reasons = Vec::from_iter(
        reading
            .omitted
            .iter()
            .map(|(_, omission)| format!("{omission:?}")),
    );
    assert_eq!(
        reasons,
        [
            "TooLarge",
            "TooLarge",
            "LinkLeavesProject",
            "Special",
            "Outside",
            "Missing"
        ]
    );
    assert_eq!(
        reading.files.entries,
        record(&directory, &["conf"]).files.entries
    );
    assert_eq!(reading.files.omitted.len(), reasons.len());
}

#[test]
#[ignore = "needs root"]
fn a_directory_that_a_mount_has_created_gets_its_owner_and_one_in_use_keeps_its_own() {
    let (_scratch, directory) = project();
    let mut files = record(&directory, &SOURCES).files;
    for entry in &mut files.entries {
        entry.mode = 0o750;
    }
    fs::remove_file(directory.join("conf/site.conf")).unwrap();
    for path in [directory.clone(), directory.join("conf")] {
        chown(&path, Some(0), Some(0)).unwrap();
        fs::set_permissions(path, Permissions::from_mode(0o755)).unwrap();
    }

    write::missing(&files, &[]).unwrap();
    let modes = ["", "conf"].map(|name| directory.join(name).metadata().unwrap().mode() & 0o777);
    assert_eq!(modes, [0o755, 0o750]);
}
