//! A file that reserves disk space, so that a full disk can be cleared by deleting objects.
//!
//! When the disk is full, the first half is released for deletions and for updates of existing keys (finalizers,
//! status, renewals), and the second half for deletions alone. Creates are refused until the whole ballast can be
//! reserved again.

use std::fs::{File, OpenOptions};
use std::io;
use std::os::unix::fs::OpenOptionsExt;
use std::path::PathBuf;

use crate::{Change, Class, Mutation};

/// The level of free space, which decides which writes are admitted.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum SpaceLevel {
    /// All writes.
    Enough,
    /// Deletions and updates.
    Low,
    /// Deletions and volatile updates.
    Out,
}

impl SpaceLevel {
    /// The inverse of `as u32`.
    pub(crate) fn from_level(level: u32) -> Self {
        match level {
            0 => Self::Enough,
            1 => Self::Low,
            _ => Self::Out,
        }
    }

    pub(crate) fn admits(self, mutation: &Mutation, is_update: bool) -> bool {
        match (self, &mutation.change) {
            (Self::Enough, _) | (_, Change::Delete) => true,
            (Self::Low, Change::Put(_)) => is_update,
            (Self::Out, Change::Put(_)) => is_update && mutation.class == Class::Volatile,
        }
    }
}

pub(crate) struct Ballast {
    path: PathBuf,
    size: u64,
    space: SpaceLevel,
    /// Low space has been logged.
    warned: bool,
}

/// The free space required beyond the ballast's own size before it is reserved again.
const MARGIN: u64 = 1 << 20;

impl Ballast {
    /// Reserves the ballast if there is enough free space.
    pub(crate) fn new(path: PathBuf, size: u64) -> Self {
        let mut ballast = Self {
            path,
            size,
            space: SpaceLevel::Low,
            warned: false,
        };
        ballast.reserve();
        if ballast.space != SpaceLevel::Enough {
            ballast.warn();
        }
        ballast
    }

    fn warn(&mut self) {
        self.warned = true;
        tracing::error!(
            ballast = %self.path.display(),
            "the disk is full: objects can be deleted and updated but not created until there is space again"
        );
    }

    pub(crate) fn space(&self) -> SpaceLevel {
        self.space
    }

    /// Releases the next half; returns false if none is left.
    pub(crate) fn release(&mut self) -> bool {
        let (space, size) = match self.space {
            SpaceLevel::Enough => (SpaceLevel::Low, self.size / 2),
            SpaceLevel::Low => (SpaceLevel::Out, 0),
            SpaceLevel::Out => return false,
        };
        if self.space == SpaceLevel::Enough {
            self.warn();
        }
        self.space = space;
        let shrunk = self.file().and_then(|file| match file.metadata()?.len() {
            length if length > size => file.set_len(size),
            _ => Ok(()),
        });
        if let Err(error) = shrunk {
            tracing::warn!(%error, path = %self.path.display(), "failed to release the reserved disk space");
        }
        true
    }

    /// Reserves the whole ballast again if there is enough free space.
    pub(crate) fn reserve(&mut self) {
        let Ok(file) = self.file() else {
            // The cause is not a full disk; the first transaction will report it.
            self.space = SpaceLevel::Enough;
            return;
        };
        let length = file.metadata().map_or(0, |meta| meta.len());
        if length < self.size && !self.grow(&file, length) {
            return;
        }
        if self.space != SpaceLevel::Enough && self.warned {
            tracing::info!("the disk has space for the database again");
        }
        self.warned = false;
        self.space = SpaceLevel::Enough;
    }

    fn grow(&self, file: &File, length: u64) -> bool {
        let free = rustix::fs::fstatvfs(file).map_or(0, |disk| disk.f_bavail * disk.f_frsize);
        if free < self.size - length + MARGIN {
            return false;
        }
        let flags = rustix::fs::FallocateFlags::empty();
        match rustix::fs::fallocate(file, flags, 0, self.size) {
            Ok(()) => true,
            // The file system does not support preallocation, so nothing can be reserved.
            Err(rustix::io::Errno::OPNOTSUPP) => true,
            Err(_) => {
                // Free the partial allocation.
                let _ = file.set_len(length);
                false
            }
        }
    }

    fn file(&self) -> io::Result<File> {
        OpenOptions::new()
            .create(true)
            .truncate(false)
            .write(true)
            .mode(0o600)
            .open(&self.path)
    }
}
