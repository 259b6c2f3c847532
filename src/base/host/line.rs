//! Adds a line to another program's configuration file, for programs that have no drop-in directory.

use std::os::unix::fs::{MetadataExt as _, chown};
use std::path::Path;

use sampan_util::{disk, encoding};

/// Puts `line` first in the file, where it belongs to no section, unless the file has it. Returns whether it was added.
/// Record a [`Change::Line`](crate::Change::Line) before.
pub fn prepend(path: &Path, line: &str) -> Result<bool, disk::Error> {
    let content = disk::read(path)?.unwrap_or_default();
    if lines(&content).any(|found| is_same(found, line)) {
        return Ok(false);
    }
    let rest = encoding::bytes_without_bom(&content);
    replace(path, &[line.as_bytes(), b"\n", rest].concat())?;
    Ok(true)
}

/// Removes `line` and keeps all others, including those that were added since.
pub(crate) fn remove(path: &Path, line: &str) -> Result<(), disk::Error> {
    let content = disk::read(path)?.unwrap_or_default();
    let others = Vec::from_iter(lines(&content).filter(|found| !is_same(found, line))).concat();
    if others == content {
        return Ok(());
    }
    replace(path, &others)
}

fn lines(content: &[u8]) -> impl Iterator<Item = &[u8]> {
    content.split_inclusive(|byte| *byte == b'\n')
}

fn is_same(found: &[u8], line: &str) -> bool {
    encoding::bytes_without_bom(found).trim_ascii() == line.as_bytes()
}

/// Keeps the file's mode and owner, and a symbolic link that leads to it.
fn replace(path: &Path, content: &[u8]) -> Result<(), disk::Error> {
    let Some(old) = disk::metadata(path)? else {
        return disk::write(path, disk::PUBLIC, content);
    };
    let unwritable = |cause| disk::Error::unwritable(path, cause);
    let target = path.canonicalize().map_err(unwritable)?;
    disk::write(&target, old.mode() & 0o777, content)?;
    chown(&target, Some(old.uid()), Some(old.gid())).map_err(unwritable)
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use std::fs;
    use std::os::unix::fs::{PermissionsExt as _, symlink};

    use super::*;
    use crate::undo::tests::{Recorded, scratch};
    use crate::{Change, Journal, UndoOutcome};

    #[test]
    fn a_line_comes_and_goes_and_the_owners_file_stays_as_it_was() {
        let dir = scratch("line");
        let (real, path) = (dir.join("real"), dir.join("link"));
        let owners = b"deny veth*\r\n# caf\xe9\ninterface eth0";
        fs::write(&real, owners).unwrap();
        fs::set_permissions(&real, fs::Permissions::from_mode(0o664)).unwrap();
        symlink(&real, &path).unwrap();

        assert!(prepend(&path, "deny ours").unwrap());
        assert!(!prepend(&path, "deny ours").unwrap());
        let edited = [b"deny ours\n", &owners[..]].concat();
        assert_eq!(fs::read(&real).unwrap(), edited);

        fs::write(&real, [b"later\n", &edited[..]].concat()).unwrap();
        let line = "deny ours".to_owned();
        let undone = Journal::undo_unrecorded(&Change::Line { path, line }, &Recorded::default());
        assert_eq!(undone.unwrap(), UndoOutcome::Undone);
        assert_eq!(fs::read(&real).unwrap(), [b"later\n", &owners[..]].concat());
        assert_eq!(fs::metadata(&real).unwrap().mode() & 0o777, 0o664);

        remove(&dir.join("absent"), "deny ours").unwrap();
        assert!(!dir.join("absent").exists());
    }

    #[test]
    fn a_stored_entry_is_read_after_a_reboot() {
        let path = scratch("stored-line").join("host-journal");
        let stored = r#"{"boot":"an earlier one"}
{"id":1,"change":{"kind":"line","path":"/etc/a.conf","line":"deny ours"}}
"#;
        fs::write(&path, stored).unwrap();
        assert!(Journal::open(path).unwrap().contains(&Change::Line {
            path: "/etc/a.conf".into(),
            line: "deny ours".to_owned(),
        }));
    }
}
