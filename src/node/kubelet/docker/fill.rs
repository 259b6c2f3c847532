//! Fills an empty volume from the image's directory at its mount path.
//!
//! The volume may be a mount point, so it cannot be swapped for a finished copy. The copy is made inside it, flushed and
//! renamed to [`COMPLETE`]; then its entries move up. After a power cut, a partial copy is discarded and a complete one
//! moves on. These names are a stored format.

use std::ffi::{OsStr, OsString};
use std::fs::{self, File, TryLockError};
use std::io;
use std::os::unix::fs::MetadataExt as _;
use std::path::Path;
use std::time::{Duration, Instant};

use k8s_openapi::api::core::v1::{Container, Pod, Volume};
use rustix::fs::{RenameFlags, XattrFlags, renameat, renameat_with};
use rustix::io::Errno;
use sampan_types::keys;

use super::copy::{copy_attributes, copy_tree, create_directory, open_below};
use super::image_root::ImageRoot;
use super::{Error, charged_copy, entries, fd_path};
use crate::env::Environment;
use crate::volumes::{self, MountedVolume, MountedVolumes, subpath};
use crate::{mounts, pod};

/// Followed by a random number: a copy that is being made or discarded.
const PARTIAL: &str = ".sampan-fill.v1.partial-";
const COMPLETE: &str = ".sampan-fill.v1";
/// In both of those: the image's directory, with its own attributes.
const CONTENT: &str = "content";
/// Marks a directory that has got files, so that they stay away if the app deletes them.
const FILLED_XATTR: &str = "user.sampan.filled";

/// The start of the container is retried after this, so that its Pod can be stopped meanwhile.
const LOCK_TIMEOUT: Duration = Duration::from_secs(20);
const LOCK_POLL: Duration = Duration::from_millis(50);

/// A mount of a volume that is listed in [`keys::DOCKER_FILL_VOLUMES`].
pub(super) struct FillTarget {
    name: String,
    volume: MountedVolume,
    sub_path: String,
    mount_path: String,
}

/// The container's targets. Outer directories come first, since creating a subPath makes them non-empty.
pub(super) fn targets(
    pod: &Pod,
    container: &Container,
    mounted: &MountedVolumes,
    environment: &Environment,
) -> Result<Vec<FillTarget>, Error> {
    let is_fillable =
        |volume: &Volume| volume.empty_dir.is_some() || pod::claim_name(pod, volume).is_some();
    let mut targets = Vec::new();
    for name in entries(pod, keys::DOCKER_FILL_VOLUMES) {
        let mut declared = pod::spec(pod).volumes.iter().flatten();
        if !declared.any(|volume| volume.name == name && is_fillable(volume)) {
            return Err(Error::NotFillable(name.to_owned()));
        }
        let Some(volume) = mounted.get(name) else {
            continue;
        };
        for mount in container
            .volume_mounts
            .iter()
            .flatten()
            .filter(|mount| mount.name == name)
        {
            targets.push(FillTarget {
                name: name.to_owned(),
                volume: volume.clone(),
                sub_path: mounts::sub_path(mount, environment).map_err(volumes::Error::Source)?,
                mount_path: mount.mount_path.clone(),
            });
        }
    }
    targets.sort_by_key(|target| Path::new(&target.sub_path).components().count());
    Ok(targets)
}

impl FillTarget {
    /// False if the target is known to have data and no unfinished copy. Blocking.
    pub(super) fn may_need_filling(&self) -> bool {
        let found = File::open(&self.volume.path)
            .and_then(|volume| open_below(&volume, Path::new(".").join(&self.sub_path)));
        !found
            .and_then(|directory| Listing::of(&directory))
            .is_ok_and(|listing| listing.is_settled())
    }

    /// Blocking. What a volume in memory gets is charged to `pod_cgroup`, the directory of a memory cgroup.
    pub(super) fn fill(&self, image: &ImageRoot, pod_cgroup: Option<&Path>) -> Result<(), Error> {
        let target = File::from(subpath::open(&self.volume.path, &self.sub_path)?);
        self.fill_directory(image, &target, pod_cgroup)
            .map_err(|error| Error::Fill {
                volume: self.name.clone(),
                error,
            })
    }

    fn fill_directory(
        &self,
        image: &ImageRoot,
        target: &File,
        pod_cgroup: Option<&Path>,
    ) -> io::Result<()> {
        if !target.metadata()?.is_dir() || Listing::of(target)?.is_settled() {
            return Ok(());
        }
        if self.volume.read_only {
            return Err(io::Error::other(
                "the claim is read-only; set readOnly on the volumeMount instead",
            ));
        }

        let target = lock(target)?;
        settle(&target)?;
        if let Some(source) = image.find(&self.mount_path)?
            && !Listing::of(&target)?.is_used
            && has_something_for(&source, &target)?
        {
            let staged = stage(&source, &target, pod_cgroup);
            let finished = settle(&target);
            return staged.and(finished);
        }
        Ok(())
    }
}

/// What a target directory holds.
#[derive(Default)]
struct Listing {
    /// It has data, or was filled before.
    is_used: bool,
    partial_copies: Vec<OsString>,
    /// It has an entry named like a copy. Another Pod may be at work, so the rest is reliable only under the lock.
    has_copies: bool,
}

impl Listing {
    fn of(directory: &File) -> io::Result<Self> {
        let path = fd_path(directory);
        let mut listing = Self {
            is_used: rustix::fs::getxattr(&path, FILLED_XATTR, &mut [0_u8; 8]).is_ok(),
            ..Self::default()
        };
        for entry in fs::read_dir(&path)? {
            let name = entry?.file_name();
            listing.has_copies |= name.as_encoded_bytes().starts_with(COMPLETE.as_bytes());
            if name.as_encoded_bytes().starts_with(PARTIAL.as_bytes()) && is_ours(&path.join(&name))
            {
                listing.partial_copies.push(name);
            } else if name != "lost+found" {
                listing.is_used = true;
            }
        }
        // Last, so that the entries which another Pod is just moving up are not taken for all.
        listing.has_copies |= is_ours(&path.join(COMPLETE));
        Ok(listing)
    }

    fn is_settled(&self) -> bool {
        self.is_used && !self.has_copies
    }
}

/// Whether this is a directory that the kubelet may have made.
fn is_ours(path: &Path) -> bool {
    fs::symlink_metadata(path).is_ok_and(|found| found.is_dir() && found.uid() == own_uid())
}

fn own_uid() -> u32 {
    rustix::process::geteuid().as_raw()
}

/// Opens the directory with an exclusive lock, which keeps out the other Pods of this node.
fn lock(directory: &File) -> io::Result<File> {
    let directory = File::open(fd_path(directory))?;
    let started = Instant::now();
    while started.elapsed() < LOCK_TIMEOUT {
        match directory.try_lock() {
            Ok(()) => return Ok(directory),
            Err(TryLockError::WouldBlock) => std::thread::sleep(LOCK_POLL),
            Err(TryLockError::Error(error)) => return Err(error),
        }
    }
    Err(io::Error::other(
        "another Pod is still filling it, or has locked it",
    ))
}

/// An empty source has only its owner and mode to give, and does not undo an earlier `chown` for that.
fn has_something_for(source: &File, target: &File) -> io::Result<bool> {
    let (from, to) = (source.metadata()?, target.metadata()?);
    if !from.is_dir() {
        return Ok(false);
    }
    let differs = (from.uid(), from.gid(), from.mode()) != (to.uid(), to.gid(), to.mode());
    Ok(has_entries(source)? || (differs && to.uid() == own_uid()))
}

fn has_entries(directory: &File) -> io::Result<bool> {
    Ok(fs::read_dir(fd_path(directory))?.next().is_some())
}

fn partial_name() -> String {
    format!("{PARTIAL}{:016x}", rand::random::<u64>())
}

/// Makes a complete copy, unless data arrives meanwhile.
fn stage(source: &File, target: &File, pod_cgroup: Option<&Path>) -> io::Result<()> {
    let name = partial_name();
    let content = create_directory(&create_directory(target, &name)?, CONTENT)?;
    if has_entries(source)? {
        // The target gets the mark with the other attributes.
        match rustix::fs::setxattr(fd_path(&content), FILLED_XATTR, b"1", XattrFlags::empty()) {
            Ok(()) | Err(Errno::NOTSUP) => {}
            Err(error) => return Err(error.into()),
        }
    }
    match pod_cgroup {
        Some(cgroup) if charged_copy::is_in_memory(target)? => {
            charged_copy::copy(source, &content, cgroup)?;
        }
        _ => copy_tree(source, &content)?,
    }
    rustix::fs::syncfs(target)?;

    if !Listing::of(target)?.is_used {
        renameat(target, &name, target, COMPLETE)?;
    }
    target.sync_all()
}

/// Discards partial copies, and moves a complete one into place.
fn settle(target: &File) -> io::Result<()> {
    for name in &Listing::of(target)?.partial_copies {
        discard(target, name)?;
    }
    if !is_ours(&fd_path(target).join(COMPLETE)) {
        return Ok(());
    }

    let content = open_below(target, Path::new(COMPLETE).join(CONTENT))?;
    let children: Vec<_> = fs::read_dir(fd_path(&content))?.collect();
    for child in children {
        move_unless_present(&content, target, &child?.file_name())?;
    }
    copy_attributes(&content, target)?;
    target.sync_all()?;
    discard(target, COMPLETE.as_ref())
}

/// The rename comes first: locks do not reach other NFS clients, and none of them may complete a half-deleted copy.
fn discard(target: &File, name: &OsStr) -> io::Result<()> {
    let discarded = partial_name();
    renameat(target, name, target, &discarded)?;
    target.sync_all()?;
    fs::remove_dir_all(fd_path(target).join(discarded))
}

fn move_unless_present(from: &File, to: &File, name: &OsStr) -> Result<(), Errno> {
    match renameat_with(from, name, to, name, RenameFlags::NOREPLACE) {
        Err(Errno::EXIST) => Ok(()),
        // NFS lacks the flag, but the kernel has checked for the name by then.
        Err(Errno::INVAL) => renameat(from, name, to, name),
        moved => moved,
    }
}
