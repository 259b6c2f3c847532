//! Atomically replaces all files of a volume.
//!
//! The files are in a timestamped directory; `..data` links to it and every visible name links
//! through `..data`. One rename of that link switches all files. The layout is upstream's, which
//! programs that watch their configuration rely on.

use super::Error;
use super::payload::Payload;
use sampan_util::disk;
use std::fs;
use std::os::unix::fs::{PermissionsExt, symlink};
use std::path::{Path, PathBuf};

const DATA: &str = "..data";
const NEXT: &str = "..data_tmp";

/// Makes the volume show exactly `payload`; false if it already did. `finish` sees the new
/// directory before it becomes visible.
pub fn write(
    target: &Path,
    payload: &Payload,
    finish: impl Fn(&Path) -> Result<(), Error>,
) -> Result<bool, Error> {
    let data = target.join(DATA);
    let current = fs::read_link(&data).ok().map(|name| target.join(name));
    let mut changed = false;
    if current.as_deref().is_none_or(|dir| !shows(dir, payload)) {
        let fresh = write_files(target, payload)?;
        finish(&fresh)?;
        let next = target.join(NEXT);
        let name = fresh.file_name().unwrap_or_default();
        remove_link(&next)?;
        symlink(name, &next).map_err(Error::file("cannot create", &next))?;
        fs::rename(&next, &data).map_err(Error::file("cannot replace", &data))?;
        changed = true;
    }
    link_names(target, Path::new(DATA))?;
    if let Some(old) = current.filter(|_| changed) {
        super::remove(&old)?;
    }
    Ok(changed)
}

/// Whether the directory holds these files with this content and mode, and no other.
fn shows(dir: &Path, payload: &Payload) -> bool {
    let same = payload.iter().all(|(name, file)| {
        let path = dir.join(name);
        let mode = fs::metadata(&path).map(|m| m.permissions().mode() & 0o777);
        // fsGroup may have added permission bits.
        mode.is_ok_and(|mode| mode & file.mode == file.mode & 0o777)
            && fs::read(&path).is_ok_and(|data| data == file.data)
    });
    same && count_files(dir) == payload.len()
}

fn count_files(dir: &Path) -> usize {
    let Ok(entries) = fs::read_dir(dir) else {
        return 0;
    };
    entries
        .flatten()
        .map(|entry| match entry.file_type() {
            Ok(kind) if kind.is_dir() => count_files(&entry.path()),
            _ => 1,
        })
        .sum()
}

fn write_files(target: &Path, payload: &Payload) -> Result<PathBuf, Error> {
    let stamp = jiff::Timestamp::now().strftime("..%Y_%m_%d_%H_%M_%S");
    let dir = target.join(format!("{stamp}.{}", rand::random::<u32>()));
    fs::create_dir(&dir).map_err(Error::file("cannot create", &dir))?;
    set_mode(&dir, 0o755)?;
    for (name, file) in payload {
        let path = dir.join(name);
        if let Some(parent) = path.parent() {
            fs::create_dir_all(parent).map_err(Error::file("cannot create", parent))?;
        }
        fs::write(&path, &file.data).map_err(Error::file("cannot write", &path))?;
        set_mode(&path, file.mode)?;
        if let Some(uid) = file.uid {
            std::os::unix::fs::chown(&path, Some(uid), None)
                .map_err(Error::file("cannot change the owner of", &path))?;
        }
    }
    Ok(dir)
}

fn set_mode(path: &Path, mode: u32) -> Result<(), Error> {
    fs::set_permissions(path, fs::Permissions::from_mode(mode))
        .map_err(Error::file("cannot set the mode of", path))
}

/// Links every name of `data`, which is relative to `directory`, and removes the links that lead nowhere any more.
///
/// Anything else in the directory is a mount point or leads to one, and stays. Where such a directory has the name of one
/// in `data`, that one's content is linked into it.
fn link_names(directory: &Path, data: &Path) -> Result<(), Error> {
    let content = directory.join(data);
    for path in disk::list(directory)?.unwrap_or_default() {
        let name = path.file_name().unwrap_or_default();
        if name.as_encoded_bytes().starts_with(b"..") {
            continue;
        }
        match fs::read_link(&path) {
            Ok(target) if target == data.join(name) && !path.exists() => remove_link(&path)?,
            Err(_) if path.is_dir() => link_names(&path, &Path::new("..").join(data).join(name))?,
            _ => {}
        }
    }

    if !content.is_dir() {
        return Ok(());
    }
    for path in disk::list(&content)?.unwrap_or_default() {
        let name = path.file_name().unwrap_or_default();
        let link = directory.join(name);
        if fs::symlink_metadata(&link).is_err() {
            symlink(data.join(name), &link).map_err(Error::file("cannot create", &link))?;
        }
    }
    Ok(())
}

/// Creates a mount point at `relative`, outside the timestamped directory: removing that would detach the mount.
/// What it creates belongs to `group`, like the items.
pub fn create_mount_point(
    target: &Path,
    relative: &Path,
    is_file: bool,
    group: Option<u32>,
) -> Result<(), Error> {
    let point = target.join(relative);
    let mut path = target.to_owned();
    for name in relative {
        path.push(name);
        if path.is_symlink() && path.is_dir() && !path.ends_with(DATA) {
            remove_link(&path)?;
        }
        if path.exists() {
            continue;
        }

        let created = if is_file && path == point {
            fs::write(&path, "")
        } else {
            fs::create_dir(&path)
        };
        created.map_err(Error::file("cannot create the mount point", &path))?;
        link_names(target, Path::new(DATA))?;
        super::owner::set(&path, group, true)?;
    }
    Ok(())
}

/// The path to bind for a `subPath`: the item itself, if there is one.
///
/// A visible directory with a mount point in it holds only relative links, which lead nowhere from a bind of it.
pub fn item_path(target: &Path, sub: &str) -> String {
    let item = format!("{DATA}/{sub}");
    let is_below_top = Path::new(sub).file_name().is_some();
    if is_below_top && target.join(&item).is_dir() {
        item
    } else {
        sub.to_owned()
    }
}

fn remove_link(path: &Path) -> Result<(), Error> {
    match fs::remove_file(path) {
        Err(error) if error.kind() != std::io::ErrorKind::NotFound => {
            Err(Error::file("cannot remove", path)(error))
        }
        _ => Ok(()),
    }
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use super::*;
    use crate::volumes::payload::File;

    fn payload(files: &[(&str, &str)]) -> Payload {
        files
            .iter()
            .map(|(name, text)| {
                (
                    (*name).to_owned(),
                    File::new(text.as_bytes().to_vec(), 0o644),
                )
            })
            .collect()
    }

    fn put(dir: &Path, files: &[(&str, &str)]) -> bool {
        write(dir, &payload(files), |_| Ok(())).unwrap()
    }

    #[test]
    fn files_switch_at_once_and_stale_names_go() {
        let dir = std::env::temp_dir().join(format!("sampan-atomic-{}", rand::random::<u64>()));
        fs::create_dir(&dir).unwrap();
        assert!(put(&dir, &[("a", "1"), ("sub/b", "2")]));
        assert!(!put(&dir, &[("a", "1"), ("sub/b", "2")]));
        assert_eq!(fs::read_to_string(dir.join("sub/b")).unwrap(), "2");
        assert_eq!(
            fs::read_link(dir.join("sub")).unwrap(),
            Path::new("..data/sub")
        );
        let before = fs::read_link(dir.join(DATA)).unwrap();
        assert!(put(&dir, &[("a", "3")]));
        assert_eq!(fs::read_to_string(dir.join("a")).unwrap(), "3");
        assert!(!dir.join("sub").exists());
        assert!(!dir.join(before).exists());
        fs::remove_dir_all(&dir).unwrap();
    }

    #[test]
    fn mount_points_outlast_an_update_and_hide_no_file() {
        let dir = std::env::temp_dir().join(format!("sampan-nested-{}", rand::random::<u64>()));
        fs::create_dir(&dir).unwrap();
        put(&dir, &[("sub/a", "1"), ("sub/old", "1")]);
        let points = [("conf.d", false), ("sub/deep/more", false), ("key", true)];
        for (point, is_file) in points {
            create_mount_point(&dir, point.as_ref(), is_file, None).unwrap();
        }
        assert_eq!(fs::read_to_string(dir.join("sub/old")).unwrap(), "1");

        assert!(put(&dir, &[("sub/a", "2"), ("sub/new", "3")]));
        assert!(!put(&dir, &[("sub/a", "2"), ("sub/new", "3")]));
        for (point, is_file) in points {
            assert_eq!(fs::metadata(dir.join(point)).unwrap().is_file(), is_file);
        }
        assert_eq!(fs::read_to_string(dir.join("sub/a")).unwrap(), "2");
        assert_eq!(fs::read_to_string(dir.join("sub/new")).unwrap(), "3");
        assert!(!dir.join("sub/old").is_symlink());

        assert!(put(&dir, &[]));
        assert!(dir.join("sub/deep/more").is_dir() && !dir.join("sub/a").is_symlink());
        fs::remove_dir_all(&dir).unwrap();
    }
}
