//! Replaces the installed executable on trial.
//!
//! During the trial a shell script stands at the executable's path. It runs the new executable only while the upgrading
//! process lives, and otherwise puts the old one back. So recovery from a power cut depends on neither executable.

use std::fs::{self, File, Permissions, TryLockError};
use std::io::{ErrorKind, Read as _};
use std::os::fd::AsRawFd as _;
use std::os::unix::fs::PermissionsExt as _;
use std::path::{Path, PathBuf};
use std::process::Command;

use sampan_lock::DirectoryLock;
use sampan_util::disk;

use crate::arguments::Arguments;
use crate::environment::Variables;
use crate::programs::capture;
use crate::service::{FATAL, StartedService, detach};
use crate::signature::{Version, version_in};
use crate::templates::shell_quote;
use crate::wait::Node;
use crate::{Error, Manifest, PreviousInstallation, Refusal, Report, files};

/// Beside the executable, because renames must stay on one file system.
/// A running upgrade holds its lock.
const LOCKED_DIRECTORY: &str = "/etc/sampan";
const DIRECTORY: &str = ".sampan-upgrade";
const DOWNLOAD: &str = "download";
/// The new executable during the trial. Afterwards a link to the installed one, which the CNI plugin's links lead through.
const CANDIDATE: &str = "sampan";
/// The old executable during the trial, and after it.
const ROLLBACK: &str = "rollback";
const PREVIOUS: &str = "previous";
const SCRIPT_HEAD: &str = "#!/bin/sh\n# Stands in for sampan during `sampan upgrade`.\n";

pub struct Upgrade {
    manifest: Manifest,
    executable: PathBuf,
    arguments: Arguments,
    environment: Variables,
    started: Option<StartedService>,
    /// The script takes this open file as the sign that the trial is on.
    candidate: Option<File>,
    _lock: DirectoryLock,
}

impl Upgrade {
    pub fn begin() -> Result<Self, Error> {
        let previous = PreviousInstallation::read()?;
        let installed = previous.manifest.zip(previous.arguments);
        let (manifest, arguments) = installed.ok_or(Refusal::NotInstalled)?;
        let executable = manifest.executables().next().ok_or(Refusal::Packaged)?;
        let lock = match sampan_lock::lock_directory(Path::new(LOCKED_DIRECTORY)) {
            Ok(lock) => lock,
            Err(TryLockError::WouldBlock) => return Err(Refusal::UpgradeRunning.into()),
            Err(TryLockError::Error(error)) => {
                return Err(Error::io("lock", LOCKED_DIRECTORY)(error));
            }
        };
        let upgrade = Self {
            executable: executable.to_owned(),
            manifest,
            arguments,
            environment: previous.environment,
            started: None,
            candidate: None,
            _lock: lock,
        };
        upgrade.put_back()?;
        disk::create_dir(&upgrade.path(""), files::EXECUTABLE)?;
        Ok(upgrade)
    }

    /// Whether `sampan upgrade` is at work on the service that owns this data directory.
    pub fn is_running(data_dir: &Path) -> Result<bool, Error> {
        if !Manifest::read()?.is_some_and(|manifest| files::is_same(&manifest.data_dir, data_dir)) {
            return Ok(false);
        }
        sampan_lock::is_directory_locked(Path::new(LOCKED_DIRECTORY))
            .map_err(Error::io("read", LOCKED_DIRECTORY))
    }

    /// The executable of the service that owns this data directory, unless there is none or it belongs to a package.
    pub fn executable_of(data_dir: &Path) -> Option<PathBuf> {
        let manifest = Manifest::read().ok()??;
        let executable = manifest.executables().next()?;
        files::is_same(&manifest.data_dir, data_dir).then(|| executable.to_owned())
    }

    /// `sampan upgrade`, for the service to start. Like a container it outlives the service, because systemd (`KillMode=process`)
    /// and OpenRC stop only the main process. It must not inherit their variables, by which it would pass for the service.
    pub fn detached(executable: &Path) -> Command {
        let mut command = Command::new(executable);
        command.arg("upgrade").current_dir("/").env_clear();
        command.envs(std::env::vars_os().filter(|(name, _)| name == "PATH" || name == "HOME"));
        detach(&mut command);
        command
    }

    /// Of the installed executable, which need not be the running one.
    pub fn installed_version(&self) -> Option<Version> {
        version_in(&capture(Command::new(&self.executable).arg("version")).ok()?)
    }

    fn path(&self, name: &str) -> PathBuf {
        self.executable.with_file_name(DIRECTORY).join(name)
    }

    pub fn executable(&self) -> &Path {
        &self.executable
    }

    pub fn data_dir(&self) -> &Path {
        &self.manifest.data_dir
    }

    /// Where the caller puts the new executable.
    pub fn download_path(&self) -> PathBuf {
        self.path(DOWNLOAD)
    }

    /// Exists from [`Upgrade::swap`] until the trial has ended, either way.
    pub fn trial_marker(&self) -> PathBuf {
        self.path(ROLLBACK)
    }

    /// Checks that the download runs here and accepts the service's options. Reports its warnings, and returns its version.
    pub fn validate(&self, report: Report) -> Result<String, Error> {
        let path = self.download_path();
        fs::set_permissions(&path, Permissions::from_mode(files::EXECUTABLE))
            .and_then(|()| File::open(&path)?.sync_all())
            .map_err(Error::io("write", &path))?;
        let version = capture(Command::new(&path).arg("version"));
        let version = version.map_err(Refusal::NotSampan)?;
        if !version.starts_with("sampan ") {
            return Err(Refusal::NotSampan(format!("`version` printed {version:?}")).into());
        }
        let warnings = capture(self.service(&path).arg("--check")).map_err(|output| {
            let why = output.replace(FATAL, "");
            Refusal::InvalidOptions(format!("{version} refuses the service's options: {why}"))
        })?;
        warnings
            .lines()
            .map(|line| line.replace(FATAL, ""))
            .for_each(report);
        Ok(version)
    }

    fn service(&self, executable: &Path) -> Command {
        let mut command = Command::new(executable);
        command.args(self.arguments.words()).envs(&self.environment);
        command
    }

    /// Begins the trial. It takes effect when the service restarts.
    pub fn swap(&mut self) -> Result<(), Error> {
        let names = [DOWNLOAD, CANDIDATE, ROLLBACK, PREVIOUS];
        let paths = names.map(|name| self.path(name));
        let directory = self.executable.with_file_name(DIRECTORY);
        self.manifest.files.extend(paths.clone());
        self.manifest.directories.push(directory);
        self.manifest.write()?;

        let [download, candidate, rollback, _] = paths;
        fs::hard_link(&self.executable, &rollback).map_err(Error::io("create", &rollback))?;
        rename(&download, &candidate)?;
        let held = File::open(&candidate).map_err(Error::io("read", &candidate))?;
        let proof = format!("/proc/{}/fd/{}", std::process::id(), held.as_raw_fd());
        self.candidate = Some(held);
        let script = script(&proof, &candidate, &rollback, &self.executable);
        files::write(&self.executable, files::EXECUTABLE, script.as_bytes())
    }

    /// Restarts the service and waits until its node is ready.
    pub fn restart(&mut self, report: Report) -> Result<(), Error> {
        let node = Node::before_start(&self.executable, &self.manifest.data_dir);
        let service = self.service(&self.executable);
        let started = self.started.insert(self.manifest.manager.restart(service)?);
        node.wait_until_working(started, report)
    }

    /// Makes the new executable the installed one, without another restart. Returns where the old one is.
    pub fn commit(&mut self) -> Result<PathBuf, Error> {
        let [temporary, candidate] = [DOWNLOAD, CANDIDATE].map(|name| self.path(name));
        fs::hard_link(&candidate, &temporary).map_err(Error::io("create", &temporary))?;
        rename(&temporary, &self.executable)?;
        rename(&self.path(ROLLBACK), &self.path(PREVIOUS))?;
        std::os::unix::fs::symlink(&self.executable, &temporary)
            .map_err(Error::io("create", &temporary))?;
        rename(&temporary, &candidate)?;
        Ok(self.path(PREVIOUS))
    }

    /// Puts the old executable back and stops the service.
    pub fn roll_back(&mut self) -> Result<(), Error> {
        self.put_back()?;
        let stopped = self.manifest.manager.stop();
        // An executable that hangs may also ignore SIGTERM.
        if !self.started.take().is_some_and(StartedService::kill) {
            stopped?;
        }
        drop(fs::remove_file(self.path(CANDIDATE)));
        Ok(())
    }

    /// Ends a trial, also one that was interrupted.
    fn put_back(&self) -> Result<(), Error> {
        end_trial(&self.executable, &self.path(ROLLBACK))
    }
}

/// Removes `rollback` only once `installed` is known to be an executable and not the script, which needs it.
fn end_trial(installed: &Path, rollback: &Path) -> Result<(), Error> {
    let mut head = [0; SCRIPT_HEAD.len()];
    match File::open(installed).and_then(|mut file| file.read_exact(&mut head)) {
        Ok(()) if head != SCRIPT_HEAD.as_bytes() => Ok(disk::remove(rollback)?),
        Ok(()) => rename(rollback, installed),
        Err(error) if !matches!(error.kind(), ErrorKind::NotFound | ErrorKind::UnexpectedEof) => {
            Err(Error::io("read", installed)(error))
        }
        Err(_) if disk::exists(rollback)? => rename(rollback, installed),
        Err(_) => Ok(()),
    }
}

impl Drop for Upgrade {
    fn drop(&mut self) {
        drop(fs::remove_file(self.download_path()));
        // Only if it is empty.
        drop(fs::remove_dir(self.path("")));
    }
}

pub(crate) fn rename(from: &Path, to: &Path) -> Result<(), Error> {
    fs::rename(from, to).map_err(Error::io("replace", to))?;
    Ok(disk::sync_parent(to)?)
}

/// Users other than root can neither see `proof` nor rename, and run the old executable where it is.
fn script(proof: &str, candidate: &Path, rollback: &Path, installed: &Path) -> String {
    let [candidate, rollback, installed] =
        [candidate, rollback, installed].map(|path| shell_quote(&path.to_string_lossy()));
    format!(
        "{SCRIPT_HEAD}\
         [ {proof} -ef {candidate} ] && exec {candidate} \"$@\"\n\
         mv -f {rollback} {installed} 2>/dev/null || exec {rollback} \"$@\"\n\
         echo 'an upgrade was interrupted; the previous executable is back' >&2\n\
         exec {installed} \"$@\"\n"
    )
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use super::*;

    #[test]
    fn the_old_executable_outlasts_a_script_that_is_unreadable_or_empty() {
        let directory =
            std::env::temp_dir().join(format!("sampan-put-back-{}", std::process::id()));
        let [installed, rollback] = ["sampan", ROLLBACK].map(|name| directory.join(name));
        files::write(&rollback, files::EXECUTABLE, &b"old"[..]).unwrap();

        fs::create_dir(&installed).unwrap();
        end_trial(&installed, &rollback).unwrap_err();
        fs::remove_dir(&installed).unwrap();
        fs::write(&installed, "").unwrap();
        end_trial(&installed, &rollback).unwrap();
        assert_eq!(fs::read(&installed).unwrap(), b"old");
        fs::remove_dir_all(directory).unwrap();
    }
}
