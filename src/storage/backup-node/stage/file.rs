//! Copies a file: its content with holes, owner, mode, extended attributes and times.

use std::ffi::OsStr;
use std::fs::{self, File, Metadata, Permissions};
use std::io;
use std::ops::Range;
use std::os::unix::ffi::OsStrExt as _;
use std::os::unix::fs::{FileExt as _, MetadataExt as _, PermissionsExt as _};
use std::path::Path;

use rustix::fs::{AtFlags, CWD, FallocateFlags, SeekFrom, Timespec, Timestamps, XattrFlags};
use rustix::io::Errno;

const CHUNK_BYTES: usize = 128 << 10;
const BLOCK_BYTES: usize = 4096;
/// Linux's limit for a value, and for the list of names.
const MAX_XATTR_BYTES: usize = 64 << 10;

pub(crate) struct Copier {
    buffers: [Vec<u8>; 2],
}

impl Default for Copier {
    fn default() -> Self {
        Self {
            buffers: [vec![0; CHUNK_BYTES], vec![0; CHUNK_BYTES]],
        }
    }
}

impl Copier {
    /// Writes only the chunks that differ: reading is faster than writing, and spares flash storage. `step` gets each chunk's
    /// size, and may stop the copy. The bytes before `from` are known to be equal.
    pub(super) fn update<E: From<io::Error>>(
        &mut self,
        source: &File,
        target: &File,
        from: u64,
        mut step: impl FnMut(u64) -> Result<(), E>,
    ) -> Result<(), E> {
        let length = source.metadata()?.len();
        let existing = target.metadata()?.len().min(length);
        target.set_len(length)?;
        let [wanted, present] = &mut self.buffers;
        let mut offset = from.min(existing);
        while offset < length {
            let data = next_data(source, offset, length)?;
            if offset < data.start.min(existing) && punch_hole(target, offset..data.start).is_err()
            {
                target.set_len(0)?;
                return self.update(source, target, 0, step);
            }
            offset = data.start;
            while offset < data.end {
                let size = (data.end - offset).min(CHUNK_BYTES as u64) as usize;
                let read = source.read_at(&mut wanted[..size], offset)?;
                if read == 0 {
                    // Truncated meanwhile, which its timestamp shows.
                    return Ok(());
                }
                step(read as u64)?;
                let is_same = offset < existing
                    && target.read_exact_at(&mut present[..read], offset).is_ok()
                    && present[..read] == wanted[..read];
                if !is_same {
                    target.write_all_at(&wanted[..read], offset)?;
                }
                offset += read as u64;
            }
        }
        Ok(())
    }

    /// Turns blocks of zeros into holes.
    pub(crate) fn dig_holes(&mut self, file: &File) -> io::Result<()> {
        let (before, buffer) = (file.metadata()?, &mut self.buffers[0]);
        let (mut offset, mut zeros_from) = (0, 0);
        while let read @ 1.. = file.read_at(buffer, offset)? {
            for block in buffer[..read].chunks(BLOCK_BYTES) {
                if *block != [0; BLOCK_BYTES] {
                    punch_hole(file, zeros_from..offset)?;
                    zeros_from = offset + block.len() as u64;
                }
                offset += block.len() as u64;
            }
        }
        punch_hole(file, zeros_from..offset)?;
        file.set_modified(before.modified()?)
    }

    /// `source` is followed, `target` is not.
    pub(crate) fn copy_attributes(
        &mut self,
        source: &Path,
        metadata: &Metadata,
        target: &Path,
    ) -> io::Result<()> {
        // First, since it clears set-user-ID bits and capabilities.
        std::os::unix::fs::lchown(target, Some(metadata.uid()), Some(metadata.gid()))?;
        if !metadata.is_symlink() {
            self.copy_xattrs(source, target)?;
            fs::set_permissions(target, Permissions::from_mode(metadata.mode() & 0o7777))?;
        }
        let time = |tv_sec, nanoseconds: i64| Timespec {
            tv_sec,
            tv_nsec: nanoseconds as _,
        };
        let times = Timestamps {
            last_access: time(metadata.atime(), metadata.atime_nsec()),
            last_modification: time(metadata.mtime(), metadata.mtime_nsec()),
        };
        Ok(rustix::fs::utimensat(
            CWD,
            target,
            &times,
            AtFlags::SYMLINK_NOFOLLOW,
        )?)
    }

    fn copy_xattrs(&mut self, source: &Path, target: &Path) -> io::Result<()> {
        let buffer = &mut self.buffers[0][..MAX_XATTR_BYTES];
        let mut names_of = |path: &Path| {
            let length = match rustix::fs::listxattr(path, &mut *buffer) {
                Err(Errno::NOTSUP) => 0,
                length => length?,
            };
            let names = buffer[..length]
                .split(|byte| *byte == 0)
                .filter(|name| !name.is_empty());
            io::Result::Ok(Vec::from_iter(
                names.map(|name| OsStr::from_bytes(name).to_owned()),
            ))
        };
        let (wanted, present) = (names_of(source)?, names_of(target)?);
        // Such as an ACL that the copy inherited from its directory.
        for name in present.iter().filter(|name| !wanted.contains(name)) {
            rustix::fs::lremovexattr(target, name)?;
        }
        for name in wanted.iter().filter(|name| is_portable(name)) {
            match rustix::fs::getxattr(source, name, &mut *buffer) {
                Err(Errno::NODATA) => {}
                length => {
                    rustix::fs::lsetxattr(target, name, &buffer[..length?], XattrFlags::empty())?
                }
            }
        }
        Ok(())
    }
}

/// Whether other file systems know this extended attribute. They refuse those of NFS, btrfs and the like.
fn is_portable(name: &OsStr) -> bool {
    ["user.", "trusted.", "security.", "system.posix_acl_"]
        .iter()
        .any(|prefix| name.as_bytes().starts_with(prefix.as_bytes()))
}

/// The next range that is no hole; empty and at `length` if there is none.
fn next_data(file: &File, from: u64, length: u64) -> io::Result<Range<u64>> {
    let start = match rustix::fs::seek(file, SeekFrom::Data(from)) {
        Err(Errno::NXIO) => return Ok(length..length),
        start => start?.min(length),
    };
    let end = rustix::fs::seek(file, SeekFrom::Hole(start))
        .ok()
        .filter(|end| *end > start);
    Ok(start..end.unwrap_or(length).min(length))
}

fn punch_hole(file: &File, range: Range<u64>) -> io::Result<()> {
    if !range.is_empty() {
        rustix::fs::fallocate(
            file,
            FallocateFlags::PUNCH_HOLE | FallocateFlags::KEEP_SIZE,
            range.start,
            range.end - range.start,
        )?;
    }
    Ok(())
}
