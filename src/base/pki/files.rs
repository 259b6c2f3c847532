//! Atomic writing of certificates and keys.

use std::fs::{self, Metadata};
use std::io::{self, ErrorKind};
use std::os::unix::fs::{MetadataExt, PermissionsExt};
use std::path::{Path, PathBuf};

pub use sampan_util::disk::{PRIVATE, PUBLIC};
use sampan_util::{disk, file};

use crate::Error;

/// The kernel's limit: a longer chain of symbolic links counts as a loop.
const MAX_SYMLINKS: usize = 40;

/// Writes `content` atomically: a concurrent reader, or a reboot after power loss, sees the old or the new file. An
/// up-to-date file is not rewritten, so that a full disk does not prevent a restart. Symbolic links are followed and
/// preserved; a target that is not a regular file is an error and stays untouched.
pub fn write_atomic(path: &Path, content: &[u8], mode: u32) -> Result<(), Error> {
    let failed = |source| Error::Write {
        path: path.to_owned(),
        source,
    };
    let target = target_of(path).map_err(failed)?;
    if is_right(&target, content, mode) {
        return Ok(());
    }
    if let Some(parent) = target.parent() {
        create_private_dir(parent)?;
    }
    disk::write(&target, mode, content).map_err(|error| failed(error.into_cause()))
}

/// Fails if `path` resolves to something other than a regular file.
pub fn check_regular_file(path: &Path) -> Result<(), Error> {
    let refused = |source| Error::Write {
        path: path.to_owned(),
        source,
    };
    match target_of(path) {
        Err(error) if error.kind() == ErrorKind::InvalidInput => Err(refused(error)),
        // Other errors surface when the file is written.
        _ => Ok(()),
    }
}

/// Resolves symbolic links. The target need not exist.
fn target_of(path: &Path) -> io::Result<PathBuf> {
    let mut target = path.to_owned();
    for _ in 0..MAX_SYMLINKS {
        let metadata = match fs::symlink_metadata(&target) {
            Err(error) if error.kind() == ErrorKind::NotFound => return Ok(target),
            metadata => metadata?,
        };
        if metadata.is_file() {
            return Ok(target);
        }
        if !metadata.is_symlink() {
            let what = file::describe_type(&metadata);
            let text = format!("it is {what}, not a regular file");
            return Err(io::Error::new(ErrorKind::InvalidInput, text));
        }
        // A relative target is resolved against the link's directory; an absolute one replaces the whole path.
        let link = fs::read_link(&target)?;
        target = target.parent().map_or(link.clone(), |dir| dir.join(&link));
    }
    let text = "too many levels of symbolic links";
    Err(io::Error::new(ErrorKind::InvalidInput, text))
}

fn is_right(path: &Path, content: &[u8], mode: u32) -> bool {
    let meta = fs::symlink_metadata(path);
    let mode_fits = meta.is_ok_and(|meta| meta.is_file() && meta.mode() & 0o7777 == mode);
    mode_fits && file::read_bytes(path).is_ok_and(|found| found == content)
}

/// Creates a directory and its parents with mode 0700. An existing directory is left unchanged.
pub fn create_private_dir(path: &Path) -> Result<(), Error> {
    disk::create_dir(path, disk::PRIVATE_DIRECTORY).map_err(|error| Error::Write {
        path: path.to_owned(),
        source: error.into_cause(),
    })
}

/// The file's text, `None` if there is no such file. A dangling link is an error, as its disk may not be mounted.
pub fn read_optional(path: &Path) -> Result<Option<String>, Error> {
    disk::optional(path, file::read_text(path)).map_err(|error| Error::Read {
        path: path.to_owned(),
        source: error.into_cause(),
    })
}

/// Like [`read_optional`], for a key or other secret. If other users can access the file, restricts it to its owner and
/// logs a warning, since the secret may have leaked.
pub fn read_private(path: &Path) -> Result<Option<String>, Error> {
    let text = read_optional(path)?;
    if text.is_some() {
        close_to_others(path);
    }
    Ok(text)
}

/// Saves `content`, which is about to be replaced, at `path`. Appends `~` to the name while a different file is there.
pub fn copy_aside(content: &str, path: &Path) -> Result<(), Error> {
    let mut path = path.to_owned();
    while read_optional(&path)?.is_some_and(|earlier| earlier != content) {
        path.as_mut_os_string().push("~");
    }
    write_atomic(&path, content.as_bytes(), PRIVATE)
}

fn close_to_others(path: &Path) {
    const OTHERS: u32 = 0o077;
    let metadata = fs::metadata(path).ok().filter(Metadata::is_file);
    let Some(mode) = metadata.map(|metadata| metadata.mode() & 0o7777) else {
        return;
    };
    if mode & OTHERS == 0 {
        return;
    }
    let closed = fs::set_permissions(path, fs::Permissions::from_mode(PRIVATE));
    let (path, mode) = (path.display(), format!("{mode:o}"));
    match closed {
        Ok(()) => {
            tracing::warn!(%path, mode, "a secret file was readable by other users; restricted it to its owner");
        }
        Err(error) => {
            tracing::warn!(%path, mode, %error, "a secret file is readable by other users")
        }
    }
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use super::*;
    use std::os::unix::fs::symlink;

    fn folder(name: &str) -> PathBuf {
        let path = std::env::temp_dir().join(format!("sampan-files-{name}-{}", std::process::id()));
        let _ = fs::remove_dir_all(&path);
        fs::create_dir_all(&path).unwrap();
        path
    }

    fn names(folder: &Path) -> Vec<String> {
        let entries = fs::read_dir(folder).unwrap();
        let names = entries.map(|entry| entry.unwrap().file_name().into_string().unwrap());
        let mut names: Vec<String> = names.collect();
        names.sort();
        names
    }

    fn mode(path: &Path) -> u32 {
        fs::metadata(path).unwrap().mode() & 0o7777
    }

    #[test]
    fn links_stay_and_lead_to_the_new_file() {
        let folder = folder("links");
        symlink("real", folder.join("link")).unwrap();
        symlink(folder.join("link"), folder.join("second")).unwrap();
        for text in ["one", "two"] {
            write_atomic(&folder.join("second"), text.as_bytes(), 0o640).unwrap();
            assert_eq!(fs::read_to_string(folder.join("real")).unwrap(), text);
        }
        assert!(folder.join("second").is_symlink() && folder.join("link").is_symlink());
        assert_eq!(mode(&folder.join("real")), 0o640);
        symlink("circle", folder.join("circle")).unwrap();
        let error = write_atomic(&folder.join("circle"), b"x", PRIVATE).unwrap_err();
        assert!(error.to_string().contains("symbolic links"), "{error}");
        assert_eq!(names(&folder), ["circle", "link", "real", "second"]);
        fs::remove_dir_all(folder).unwrap();
    }

    #[test]
    fn secrets_that_others_can_read_are_closed_to_them() {
        let folder = folder("loose");
        let path = folder.join("key");
        assert_eq!(read_private(&path).unwrap(), None);
        fs::write(&path, "secret").unwrap();
        for (before, after) in [(0o644, PRIVATE), (0o640, PRIVATE), (0o400, 0o400)] {
            fs::set_permissions(&path, fs::Permissions::from_mode(before)).unwrap();
            assert_eq!(read_private(&path).unwrap().as_deref(), Some("secret"));
            assert_eq!(mode(&path), after);
        }
        fs::remove_dir_all(folder).unwrap();
    }

    #[test]
    fn what_is_no_file_is_left_alone() {
        let folder = folder("kinds");
        fs::create_dir(folder.join("dir")).unwrap();
        let _listener = std::os::unix::net::UnixListener::bind(folder.join("socket")).unwrap();
        for (path, what) in [
            (folder.join("dir"), "a directory"),
            (folder.join("socket"), "a socket"),
            (PathBuf::from("/dev/null"), "a device"),
        ] {
            let error = write_atomic(&path, b"key", PRIVATE).unwrap_err();
            assert!(error.to_string().contains(what), "{error}");
            assert!(check_regular_file(&path).is_err());
        }
        assert!(check_regular_file(&folder.join("new")).is_ok());
        assert_eq!(names(&folder), ["dir", "socket"]);
        fs::remove_dir_all(folder).unwrap();
    }

    #[test]
    fn a_key_behind_a_dangling_link_is_not_absent() {
        let folder = folder("dangling");
        symlink("not-mounted/key", folder.join("key")).unwrap();
        let error = read_private(&folder.join("key")).unwrap_err();
        assert!(error.to_string().contains("not-mounted/key"), "{error}");
        fs::remove_dir_all(folder).unwrap();
    }
}
