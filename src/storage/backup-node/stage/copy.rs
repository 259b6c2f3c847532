//! Copies a volume that no Pod uses, and compares the copy with it.

use std::collections::BTreeSet;
use std::fs::File;
use std::io::{self, Read as _};
use std::os::unix::fs::{FileTypeExt as _, MetadataExt as _};
use std::path::{Path, PathBuf};

use sampan_message::Untrusted;
use sampan_volumes_backup_repository::control::{Control, Reserve};

use super::entry::{Activity, Entry, check_depth};
use super::{Pass, STACK_BYTES, Stage};
use crate::static_volume::excludes::Excludes;

const CHUNK_BYTES: u64 = 256 << 10;

#[derive(Debug, thiserror::Error)]
pub(crate) enum CopyError {
    #[error("{} is not a directory", .0.display())]
    NoDirectory(PathBuf),
    #[error("{} contains the directory of its own copy", .0.display())]
    Nested(PathBuf),
    #[error(
        "the copy differs from the original in the {what} of /{}; something still writes to the volume, or a disk is failing",
        Untrusted::new(&.path.to_string_lossy())
    )]
    Differs { path: PathBuf, what: &'static str },
    #[error(transparent)]
    Stage(#[from] super::Error),
    #[error(transparent)]
    Io(#[from] io::Error),
}

/// Creates `target` as a durable copy of `source`, and reads it back from the disk. Blocking.
pub(crate) fn copy_verified(
    source: &Path,
    target: &Path,
    reserve: &Reserve,
    control: &Control,
) -> Result<(), CopyError> {
    // It may be a link to another disk.
    let source = source.canonicalize()?;
    if !source.metadata()?.is_dir() {
        return Err(CopyError::NoDirectory(source));
    }
    if target
        .with_file_name("")
        .canonicalize()?
        .starts_with(&source)
    {
        return Err(CopyError::Nested(source));
    }

    let work = || {
        let bytes = copy(&source, target, reserve, control)?;
        control.begin("verifying the copy", bytes);
        verify(&source, target, control)
    };
    std::thread::scope(|scope| {
        let builder = std::thread::Builder::new().stack_size(STACK_BYTES);
        let thread = builder.spawn_scoped(scope, work)?;
        thread
            .join()
            .unwrap_or_else(|panic| std::panic::resume_unwind(panic))
    })
}

/// Returns the total length of the files.
fn copy(
    source: &Path,
    target: &Path,
    reserve: &Reserve,
    control: &Control,
) -> Result<u64, CopyError> {
    // A stage copies all that is in use, and so mounts nothing.
    let mut stage = Stage::plan(source, target, &Excludes::default(), &|_| Activity::InUse)?;
    control.begin("copying the data", stage.bytes_to_copy);
    if stage.size.has_hard_links {
        // The estimate counts each name of a file. The free space is still watched during the copy.
        stage.bytes_to_copy = 0;
    }

    stage.sync(&Pass {
        mapped: &Default::default(),
        deadline: None,
        reserve,
        control,
    })?;
    rustix::fs::syncfs(File::open(target)?).map_err(io::Error::from)?;
    Ok(stage.size.bytes)
}

fn verify(source: &Path, target: &Path, control: &Control) -> Result<(), CopyError> {
    let mut comparison = Comparison { control, bytes: 0 };
    comparison.compare(
        &Entry::open(source)?,
        &Entry::open(target)?,
        Path::new(""),
        0,
    )
}

struct Comparison<'a> {
    control: &'a Control,
    /// How much has been compared.
    bytes: u64,
}

impl Comparison<'_> {
    fn compare(
        &mut self,
        original: &Entry,
        copy: &Entry,
        path: &Path,
        depth: usize,
    ) -> Result<(), CopyError> {
        self.check_cancelled()?;
        let differs = |path: &Path, what| CopyError::Differs {
            path: path.to_owned(),
            what,
        };
        if let Some(what) = self.difference(original, copy)? {
            return Err(differs(path, what));
        }
        if !original.metadata.is_dir() {
            return Ok(());
        }

        check_depth(depth)?;
        // A socket is of no use without its process, and is not copied.
        let mut children = original.children()?;
        children.retain(|(_, metadata)| !metadata.file_type().is_socket());
        children.extend(copy.children()?);
        for name in BTreeSet::from_iter(children.into_iter().map(|(name, _)| name)) {
            let path = path.join(&name);
            let (Some(original), Some(copy)) = (original.child(&name)?, copy.child(&name)?) else {
                return Err(differs(&path, "presence"));
            };
            self.compare(&original, &copy, &path, depth + 1)?;
        }
        Ok(())
    }

    /// What differs between two entries, apart from the children of a directory.
    fn difference(
        &mut self,
        original: &Entry,
        copy: &Entry,
    ) -> Result<Option<&'static str>, CopyError> {
        let wanted = &original.metadata;
        let found = &copy.metadata;
        let what = if wanted.file_type() != found.file_type() {
            "type"
        } else if wanted.uid() != found.uid() || wanted.gid() != found.gid() {
            "owner"
        } else if !wanted.is_symlink() && wanted.mode() != found.mode() {
            "mode"
        } else if wanted.is_symlink() && original.link_target()? != copy.link_target()? {
            "target"
        } else if wanted.is_file() && !self.has_same_content(original, copy)? {
            "content"
        } else {
            return Ok(None);
        };
        Ok(Some(what))
    }

    fn has_same_content(&mut self, original: &Entry, copy: &Entry) -> Result<bool, CopyError> {
        let original = open_uncached(original)?;
        let copy = open_uncached(copy)?;
        loop {
            self.check_cancelled()?;
            let chunk = read_chunk(&original)?;
            if chunk != read_chunk(&copy)? {
                return Ok(false);
            }
            if chunk.is_empty() {
                return Ok(true);
            }
            self.bytes += chunk.len() as u64;
            self.control.advance(self.bytes);
        }
    }

    fn check_cancelled(&self) -> Result<(), CopyError> {
        if self.control.is_cancelled() {
            return Err(super::Error::Cancelled.into());
        }
        Ok(())
    }
}

/// The page cache would show what was written, not what the disk has stored.
fn open_uncached(entry: &Entry) -> io::Result<File> {
    let file = File::open(entry.path())?;
    rustix::fs::fadvise(&file, 0, None, rustix::fs::Advice::DontNeed)?;
    Ok(file)
}

fn read_chunk(file: &File) -> io::Result<Vec<u8>> {
    let mut chunk = Vec::with_capacity(CHUNK_BYTES as usize);
    file.take(CHUNK_BYTES).read_to_end(&mut chunk)?;
    Ok(chunk)
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use std::process::Command;

    use sampan_data_dir::Scratch;

    use super::*;

    fn shell(directory: &Path, script: &str) {
        let mut command = Command::new("sh");
        let status = command
            .args(["-ec", script])
            .current_dir(directory)
            .status();
        assert!(status.unwrap().success(), "{script}");
    }

    #[test]
    fn each_kind_of_difference_is_found() {
        let scratch = Scratch::create(&std::env::temp_dir(), "sampan-copy").unwrap();
        let source = scratch.path.join("source");
        shell(
            &scratch.path,
            "mkdir -p source/a; cd source/a; head -c 300000 /dev/zero >file; ln file hard; ln -s file link; mkfifo pipe",
        );
        std::os::unix::net::UnixListener::bind(source.join("socket")).unwrap();

        let control = Control::default();
        let damages = [
            (
                "printf x | dd of=a/file bs=1 seek=299999 conv=notrunc 2>/dev/null",
                "content of /a/file",
            ),
            ("echo >>a/file", "content of /a/file"),
            ("chmod 1700 a", "mode of /a;"),
            ("ln -sf hard a/link", "target of /a/link"),
            ("rm a/pipe; touch a/pipe", "type of /a/pipe"),
            ("rm a/hard", "presence of /a/hard"),
            ("touch extra", "presence of /extra"),
        ];
        for (number, (damage, expected)) in damages.into_iter().enumerate() {
            let target = scratch.path.join(number.to_string());
            copy_verified(&source, &target, &Reserve::none(), &control).unwrap();
            shell(&target, damage);
            let error = verify(&source, &target, &control).unwrap_err().to_string();
            assert!(error.contains(expected), "{damage}: {error}");
        }
    }

    #[test]
    fn a_directory_is_not_copied_into_itself() {
        let scratch = Scratch::create(&std::env::temp_dir(), "sampan-nested").unwrap();
        let target = scratch.path.join("copy");
        let copied = copy_verified(
            &scratch.path,
            &target,
            &Reserve::none(),
            &Control::default(),
        );
        assert!(matches!(copied, Err(CopyError::Nested(_))) && !target.exists());
    }
}
