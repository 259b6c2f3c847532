//! Takes our directory out of a static volume. Only root can read it, which fails an app's own export, such as `gitea dump`.
//!
//! Pods may run meanwhile, so the directories are opened without following a link, and used through their descriptors.

use std::path::{Path, PathBuf};
use std::{fs, io};

use sampan_config::VOLUME_WORK_DIRECTORY as WORK_DIRECTORY;
use sampan_data_dir::replaced::Kind;
use sampan_util::disk;
use sampan_volumes::REPLACED;

use super::Directory;
use super::in_place::FILLING;
use crate::stage::entry::{Entry, check_depth};
use crate::static_volume::CLEARED;

impl Directory {
    /// Renames what finished restores have left to the private directory beside the volume, and returns where that is now.
    pub(crate) fn tidy(&self) -> io::Result<Vec<PathBuf>> {
        let root = Entry::open(&self.path)?;
        let Some(work) = subdirectory(&root, WORK_DIRECTORY)? else {
            return Ok(Vec::new());
        };
        let mut moved = Vec::new();
        if let Some(outside) = self.replaced_outside()
            && let Some(parent) =
                subdirectory(&Entry::open(&self.path.with_file_name(""))?, WORK_DIRECTORY)?
            && let Some(replaced) = subdirectory(&parent, REPLACED)?
        {
            let children = work.children()?;
            let download = format!("incoming-{}", self.volume);
            let has_finished = subdirectory(&work, &download)?
                .map(|download| is_installed(&download.path()))
                .transpose()?;
            if has_finished == Some(false) {
                return Ok(moved);
            }
            for name in children.iter().filter_map(|(name, _)| name.to_str()) {
                let new_name = if name == download || name.starts_with("missing-") {
                    self.aside().file_name().unwrap_or_default().to_owned()
                } else if Kind::Volume.parse(Path::new(name)).is_some() {
                    name.into()
                } else {
                    continue;
                };
                let target = replaced.path().join(&new_name);
                if disk::entry(&target)?.is_some() {
                    continue;
                }
                fs::rename(work.path().join(name), &target)?;
                if name == download && holds_no_data(&target, 0)? {
                    fs::remove_dir_all(&target)?;
                } else {
                    moved.push(outside.join(new_name));
                }
            }
        }
        match fs::remove_dir(root.path().join(WORK_DIRECTORY)) {
            Err(error) if error.kind() != io::ErrorKind::DirectoryNotEmpty => Err(error),
            _ => Ok(moved),
        }
    }
}

fn subdirectory(parent: &Entry, name: &str) -> io::Result<Option<Entry>> {
    Ok(parent
        .child(name.as_ref())?
        .filter(|child| child.metadata.is_dir()))
}

/// Whether a download has been put in place. The hold of a command that was interrupted in that keeps us from asking.
fn is_installed(download: &Path) -> io::Result<bool> {
    for snapshot in disk::list(download)?.unwrap_or_default() {
        if snapshot.ends_with(FILLING) || !disk::exists(&snapshot.join(CLEARED))? {
            return Ok(false);
        }
    }
    Ok(true)
}

/// Whether a download has only empty directories left, and its marker.
fn holds_no_data(path: &Path, depth: usize) -> io::Result<bool> {
    check_depth(depth)?;
    if !path.symlink_metadata()?.is_dir() {
        return Ok(depth == 2 && path.ends_with(CLEARED));
    }
    for child in disk::list(path)?.unwrap_or_default() {
        if !holds_no_data(&child, depth + 1)? {
            return Ok(false);
        }
    }
    Ok(true)
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use sampan_data_dir::Scratch;

    use super::*;

    #[test]
    fn only_what_is_finished_leaves_the_volume_and_no_data_is_deleted() {
        for (files, stays, moved) in [
            ("incoming-pv/1f/cleared", false, 0),
            (
                "incoming-pv/1f/cleared incoming-pv/1f/data/excluded",
                false,
                1,
            ),
            ("data-20260701T120000Z-1a2b/photo", false, 1),
            (
                "incoming-pv/1f/data/photo data-20260701T120000Z-1a2b/photo",
                true,
                0,
            ),
            ("incoming-pv/1f/cleared incoming-pv/filling", true, 0),
            ("incoming-other/1f/cleared", true, 0),
        ] {
            let scratch = Scratch::create(&std::env::temp_dir(), "sampan-tidy").unwrap();
            let volume = scratch.path.join("data");
            for file in files
                .split(' ')
                .map(|name| volume.join(WORK_DIRECTORY).join(name))
            {
                fs::create_dir_all(file.parent().unwrap()).unwrap();
                fs::write(file, "").unwrap();
            }
            let kept = Directory::new("pv", &volume).tidy().unwrap();
            assert_eq!(
                (volume.join(WORK_DIRECTORY).exists(), kept.len()),
                (stays, moved),
                "{files}"
            );
            assert!(kept.iter().all(|path| !holds_no_data(path, 0).unwrap()));
        }
    }
}
