//! The containerd and runc that a release carries, installed privately below the agent's directory.
//!
//! Each archive is unpacked into `runtime/SHA256`. The links in `bin`, which a node searches first, lead through
//! `runtime/current`, so one rename switches all programs. While that link leads nowhere, the node uses the host's runtime.

use std::fs::{self, File, TryLockError};
use std::io;
use std::os::unix::fs::symlink;
use std::path::{Path, PathBuf};
use std::process::Command;

use sampan_util::disk;

use crate::programs::capture;
use crate::upgrade::rename;
use crate::{Error, Refusal, files};

/// Each program, with the argument that prints its version.
const REQUIRED: [(&str, &str); 3] = [
    ("containerd", "--version"),
    ("containerd-shim-runc-v2", "-v"),
    ("runc", "--version"),
];
const OPTIONAL: &str = "ctr";
const MAX_UNPACKED_BYTES: u64 = 1 << 30;
/// Kept beside its programs, for a server to give to joining nodes.
const ARCHIVE: &str = "archive.tar.gz";
const CURRENT: &str = "current";
/// What was current before: during a trial, and after it.
const ROLLBACK: &str = "rollback";
const PREVIOUS: &str = "previous";
/// The target of a link that stands for the host's runtime. It never exists.
const HOST: &str = "host";
const STAGING: &str = "staging";
const STORE: &str = "containerd/root/io.containerd.metadata.v1.bolt/meta.db";
const STORE_COPY: &str = "containerd/meta.db.before-upgrade";

pub struct PrivateRuntime {
    agent_dir: PathBuf,
}

/// A runtime that is unpacked and runs on this machine. Dropping it leaves everything as it was.
pub struct Candidate {
    directory: PathBuf,
    checksum: String,
    /// As containerd prints it.
    pub version: String,
}

impl Drop for Candidate {
    fn drop(&mut self) {
        drop(fs::remove_dir_all(&self.directory));
    }
}

/// Unless it is committed, the next [`PrivateRuntime::recover`] after its end rolls it back.
pub struct Trial {
    _lock: sampan_lock::DirectoryLock,
}

impl PrivateRuntime {
    pub fn of(data_dir: &Path) -> Self {
        Self {
            agent_dir: data_dir.join("agent"),
        }
    }

    fn path(&self, name: &str) -> PathBuf {
        self.agent_dir.join("runtime").join(name)
    }

    /// The checksum and the path of the archive in use; `None` if the node uses the host's runtime, or has none to offer.
    pub fn archive(&self) -> Option<(String, PathBuf)> {
        let checksum = self.path(CURRENT).read_link().ok()?.to_str()?.to_owned();
        let path = self.path(&checksum).join(ARCHIVE);
        disk::is_file(&path).ok()?.then_some((checksum, path))
    }

    /// Whether a containerd has run here, or the owner has put one into `bin`.
    pub(crate) fn is_chosen(&self) -> Result<bool, Error> {
        let signs = [STORE, "bin/containerd"].map(|name| self.agent_dir.join(name));
        Ok(files::first_existing(signs)?.is_some())
    }

    /// Where containerd's metadata from before the last trial is.
    pub fn store_copy(&self) -> PathBuf {
        self.agent_dir.join(STORE_COPY)
    }

    pub fn unpack(&self, archive: &Path) -> Result<Candidate, Error> {
        for (name, _) in REQUIRED {
            let link = self.agent_dir.join("bin").join(name);
            if disk::entry(&link)?.is_some()
                && files::link_target(&link)? != Some(link_target(name))
            {
                return Err(Refusal::OwnRuntime(link).into());
            }
        }

        // The agent would keep the mode of a directory that exists.
        files::create_parent(&self.agent_dir)?;
        disk::create_dir(&self.agent_dir, disk::PRIVATE_DIRECTORY)?;

        let mut candidate = Candidate {
            directory: self.path(STAGING),
            checksum: files::checksum(archive).map_err(Error::io("read", archive))?,
            version: String::new(),
        };
        drop(fs::remove_dir_all(&candidate.directory));
        let open = || File::open(archive).map_err(Error::io("read", archive));
        extract(open()?, &candidate.directory)?;
        files::write(candidate.directory.join(ARCHIVE), files::PUBLIC, open()?)?;

        for (name, argument) in REQUIRED {
            if !disk::exists(&candidate.directory.join(name))? {
                return Err(Refusal::InvalidRuntime(format!("its archive has no {name}")).into());
            }
            let printed = capture(Command::new(candidate.directory.join(name)).arg(argument));
            let printed =
                printed.map_err(|why| Refusal::InvalidRuntime(format!("{name}: {why}")))?;
            if name == "containerd" {
                candidate.version = printed.split(' ').nth(2).unwrap_or(&printed).to_owned();
            }
        }
        Ok(candidate)
    }

    /// Switches to the candidate. That takes effect when the service starts.
    pub fn begin_trial(&self, candidate: &Candidate) -> Result<Trial, Error> {
        self.recover()?;
        let trial = self.lock()?.ok_or(Refusal::UpgradeRunning)?;
        self.copy_store()?;
        let directory = self.path(&candidate.checksum);
        drop(fs::remove_dir_all(&directory));
        rename(&candidate.directory, &directory)?;

        let bin = self.agent_dir.join("bin");
        disk::create_dir(&bin, files::EXECUTABLE)?;
        for name in program_names() {
            if disk::entry(&bin.join(name))?.is_none() {
                set_link(&bin.join(name), &link_target(name))?;
            }
        }

        let before = files::link_target(&self.path(CURRENT))?.unwrap_or_else(|| HOST.into());
        set_link(&self.path(ROLLBACK), &before)?;
        set_link(&self.path(CURRENT), candidate.checksum.as_ref())?;
        Ok(trial)
    }

    /// Keeps the new runtime and the one before it.
    pub fn commit(&self, _trial: Trial) -> Result<(), Error> {
        rename(&self.path(ROLLBACK), &self.path(PREVIOUS))?;
        // What is not removed now only takes space until the next trial.
        drop(self.remove_unused());
        Ok(())
    }

    fn remove_unused(&self) -> Result<(), disk::Error> {
        let current = files::link_target(&self.path(CURRENT))?;
        let previous = files::link_target(&self.path(PREVIOUS))?;
        for path in disk::list(&self.path(""))?.unwrap_or_default() {
            let is_used = current
                .iter()
                .chain(&previous)
                .any(|name| path.ends_with(name));
            if !is_used && disk::entry(&path)?.is_some_and(|entry| entry.is_dir()) {
                drop(fs::remove_dir_all(path));
            }
        }
        Ok(())
    }

    pub fn is_on_trial(&self) -> Result<bool, Error> {
        match files::link_target(&self.path(ROLLBACK)) {
            // It is no data directory of this user's, which a start reports.
            Err(error)
                if matches!(
                    error.kind(),
                    io::ErrorKind::NotADirectory | io::ErrorKind::PermissionDenied
                ) =>
            {
                Ok(false)
            }
            target => Ok(target?.is_some()),
        }
    }

    /// Whether the node is known to run a runtime that has not passed its trial, and that its next start rolls back.
    pub fn is_interrupted(&self) -> bool {
        matches!(self.is_on_trial(), Ok(true)) && matches!(self.lock(), Ok(Some(_)))
    }

    /// Rolls back a trial that has failed or was interrupted, and returns whether there was one.
    pub fn recover(&self) -> Result<bool, Error> {
        if !self.is_on_trial()? {
            return Ok(false);
        }
        let lock = self.lock()?;
        // The trial may have been committed meanwhile.
        if lock.is_none() || !self.is_on_trial()? {
            return Ok(false);
        }
        rename(&self.path(ROLLBACK), &self.path(CURRENT))?;
        Ok(true)
    }

    /// `None` while a trial holds the lock.
    fn lock(&self) -> Result<Option<Trial>, Error> {
        match sampan_lock::lock_directory(&self.path("")) {
            Ok(lock) => Ok(Some(Trial { _lock: lock })),
            Err(TryLockError::WouldBlock) => Ok(None),
            Err(TryLockError::Error(error)) => Err(Error::io("lock", self.path(""))(error)),
        }
    }

    /// A newer containerd migrates its metadata. A rollback goes on with the migrated file, because the copy does not
    /// know the containers that started since, and they would run twice. The copy is for an older one that refuses it.
    fn copy_store(&self) -> Result<(), Error> {
        const ATTEMPTS: usize = 20;
        let store = self.agent_dir.join(STORE);
        if !disk::exists(&store)? {
            return Ok(());
        }
        // A trial that was rolled back may have migrated the store, so only an earlier copy suits the older containerd.
        if disk::exists(&self.store_copy())? {
            for number in 1_u32.. {
                let name = self.store_copy().with_added_extension(number.to_string());
                if !disk::exists(&name)? {
                    rename(&self.store_copy(), &name)?;
                    break;
                }
            }
        }

        // containerd is running, so only two equal reads show a whole transaction.
        let read = || disk::read(&store).map(Option::unwrap_or_default);
        for _ in 0..ATTEMPTS {
            let content = read()?;
            if content == read()? {
                return files::write(self.store_copy(), files::PRIVATE, &content[..]);
            }
        }
        Err(Error::io("copy", &store)(
            io::ErrorKind::ResourceBusy.into(),
        ))
    }
}

fn program_names() -> impl Iterator<Item = &'static str> {
    REQUIRED.into_iter().map(|(name, _)| name).chain([OPTIONAL])
}

/// Relative, so that the data directory can be moved.
fn link_target(program: &str) -> PathBuf {
    Path::new("../runtime").join(CURRENT).join(program)
}

fn set_link(link: &Path, target: &Path) -> Result<(), Error> {
    let temporary = link.with_extension("new");
    drop(fs::remove_file(&temporary));
    symlink(target, &temporary).map_err(Error::io("create", &temporary))?;
    rename(&temporary, link)
}

/// Takes the programs by their file names, wherever they are. No path of the archive is used.
fn extract(archive: File, directory: &Path) -> Result<(), Error> {
    let invalid = |error: io::Error| {
        Refusal::InvalidRuntime(format!("expected a .tar.gz of up to 1 GiB: {error}"))
    };
    let mut archive = tar::Archive::new(io::Read::take(
        flate2::read::GzDecoder::new(archive),
        MAX_UNPACKED_BYTES,
    ));
    for entry in archive.entries().map_err(invalid)? {
        let entry = entry.map_err(invalid)?;
        let path = entry.path().map_err(invalid)?;
        let name = program_names().find(|name| path.ends_with(name));
        if let Some(name) = name.filter(|_| entry.header().entry_type().is_file()) {
            files::write(directory.join(name), files::EXECUTABLE, entry)?;
        }
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use super::*;

    /// Layout 1, as a power cut during the first trial leaves it.
    #[test]
    fn a_trial_without_its_process_goes_back_to_the_hosts_runtime() {
        let data_dir = std::env::temp_dir().join(format!("sampan-runtime-{}", std::process::id()));
        let (runtime, directory) = (
            PrivateRuntime::of(&data_dir),
            data_dir.join("agent/runtime"),
        );
        files::write(
            directory.join("0a1b/archive.tar.gz"),
            files::PUBLIC,
            io::empty(),
        )
        .unwrap();
        symlink("0a1b", directory.join("current")).unwrap();
        symlink("host", directory.join("rollback")).unwrap();

        let upgrade = File::open(&directory).unwrap();
        upgrade.lock().unwrap();
        assert!(!runtime.is_interrupted() && !runtime.recover().unwrap());
        assert_eq!(runtime.archive().unwrap().0, "0a1b");

        upgrade.unlock().unwrap();
        assert!(runtime.recover().unwrap());
        assert_eq!(runtime.archive(), None);
        fs::remove_dir_all(data_dir).unwrap();
    }

    #[test]
    fn a_later_trial_keeps_the_earlier_copies_of_the_store() {
        let data_dir = std::env::temp_dir().join(format!("sampan-copies-{}", std::process::id()));
        let runtime = PrivateRuntime::of(&data_dir);
        for content in ["a", "b", "c"] {
            files::write(
                runtime.agent_dir.join(STORE),
                files::PRIVATE,
                content.as_bytes(),
            )
            .unwrap();
            runtime.copy_store().unwrap();
        }
        let read =
            |suffix| fs::read_to_string(runtime.store_copy().with_added_extension(suffix)).unwrap();
        assert_eq!(["1", "2", ""].map(read), ["a", "b", "c"]);
        fs::remove_dir_all(data_dir).unwrap();
    }
}
