//! Atomic writing of certificates and keys.

use std::fs::{self, File, Metadata};
use std::io::{self, ErrorKind, Write};
use std::os::unix::fs::{DirBuilderExt, MetadataExt, OpenOptionsExt, PermissionsExt};
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicU32, Ordering};

use sampan_util::file;

use crate::Error;

pub const PRIVATE: u32 = 0o600;
pub const PUBLIC: u32 = 0o644;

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
    replace(&target, content, mode).map_err(failed)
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

fn replace(path: &Path, content: &[u8], mode: u32) -> io::Result<()> {
    let (mut file, temporary) = TemporaryFile::beside(path)?;
    file.write_all(content)?;
    // The file stays private until it is complete, and gets the requested mode regardless of the umask.
    file.set_permissions(fs::Permissions::from_mode(mode))?;
    file.sync_all()?;
    temporary.become_file(path)?;
    match path.parent() {
        Some(parent) => File::open(parent)?.sync_all(),
        None => Ok(()),
    }
}

/// A temporary file, removed on drop unless it has been renamed to its target.
struct TemporaryFile(Option<PathBuf>);

impl TemporaryFile {
    fn become_file(mut self, path: &Path) -> io::Result<()> {
        let Some(own) = &self.0 else { return Ok(()) };
        fs::rename(own, path)?;
        self.0 = None;
        Ok(())
    }

    fn beside(path: &Path) -> io::Result<(File, Self)> {
        static COUNT: AtomicU32 = AtomicU32::new(0);
        let count = COUNT.fetch_add(1, Ordering::Relaxed);
        let mut name = path.file_name().unwrap_or_default().to_owned();
        name.push(format!(".{}-{count}.new", std::process::id()));
        let own = path.with_file_name(name);
        let create = || {
            let mut options = File::options();
            options.write(true).create_new(true).mode(PRIVATE);
            options.open(&own)
        };
        let file = match create() {
            // Left behind by a killed process with the same PID.
            Err(error) if error.kind() == ErrorKind::AlreadyExists => {
                fs::remove_file(&own)?;
                create()?
            }
            file => file?,
        };
        Ok((file, Self(Some(own))))
    }
}

impl Drop for TemporaryFile {
    fn drop(&mut self) {
        if let Some(own) = &self.0
            && let Err(error) = fs::remove_file(own)
        {
            tracing::warn!(path = %own.display(), %error, "failed to remove a partially written file");
        }
    }
}

fn is_right(path: &Path, content: &[u8], mode: u32) -> bool {
    let meta = fs::symlink_metadata(path);
    let mode_fits = meta.is_ok_and(|meta| meta.is_file() && meta.mode() & 0o7777 == mode);
    mode_fits && file::read_bytes(path).is_ok_and(|found| found == content)
}

/// Creates a directory and its parents with mode 0700. An existing directory is left unchanged.
pub fn create_private_dir(path: &Path) -> Result<(), Error> {
    fs::DirBuilder::new()
        .recursive(true)
        .mode(0o700)
        .create(path)
        .map_err(|source| Error::Write {
            path: path.to_owned(),
            source,
        })
}

/// The file's text, `None` if there is no such file.
pub fn read_optional(path: &Path) -> Result<Option<String>, Error> {
    match file::read_text(path) {
        Ok(text) => Ok(Some(text)),
        Err(error) if error.kind() == ErrorKind::NotFound => Ok(None),
        Err(source) => Err(Error::Read {
            path: path.to_owned(),
            source,
        }),
    }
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
    fn what_was_not_written_leaves_nothing_behind() {
        let folder = folder("full");
        let path = folder.join("file");
        fs::write(&path, "old").unwrap();
        let (file, temporary) = TemporaryFile::beside(&path).unwrap();
        assert_eq!(mode(temporary.0.as_ref().unwrap()), PRIVATE);
        assert_eq!(names(&folder).len(), 2);
        drop((file, temporary));
        // A file cannot replace a directory, and only the final rename detects that.
        fs::create_dir(folder.join("dir")).unwrap();
        assert!(replace(&folder.join("dir"), b"key", PRIVATE).is_err());
        assert_eq!(names(&folder), ["dir", "file"]);
        assert_eq!(fs::read_to_string(&path).unwrap(), "old");
        fs::remove_dir_all(folder).unwrap();
    }
}
