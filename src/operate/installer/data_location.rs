//! The directory that the installed service really uses.
//!
//! `data-dir` can be set in many places, and at any time. So the service itself keeps the manifest current at each start, and all
//! else reads the manifest. It also lists the directories that have held a node, none of which is founded anew.

use std::fs;
use std::path::{Path, PathBuf};

use sampan_config::{Role, Settings};
use sampan_util::{disk, fstab};

use crate::k3s::aliases;
use crate::last_start::Configuration;
use crate::manifest::{DEFAULT_DATA_DIR, DataLocation};
use crate::runtime::PrivateRuntime;
use crate::{Error, Manifest, Refusal, Report, data_disk, files, install};

pub use crate::service::is_this_process as is_service;

/// What an owner can do about data that is gone.
pub const WAYS_OUT: &str = "Mount its disk, put the data back, or set data-dir to where it is now. On a server, `sampan restore FILE` \
    brings a backup back. To begin anew, run `sampan uninstall`, move what is left of the data directory aside, and install again; \
    `sampan uninstall --purge` deletes it instead";

/// Below a data directory: what a node leaves once it has been part of a cluster.
const SIGNS_OF_A_RUN: [&str; 2] = ["server/cluster.json", "agent/cluster.json"];
/// What a start can go on from without those, as after a restore or a migration.
const SIGNS_OF_DATA: [&str; 3] = ["server/db", "server/member.json", "agent/tls/server-ca.crt"];

fn has_any(data_dir: &Path, names: &[&str]) -> Result<bool, disk::Error> {
    let paths = names.iter().map(|name| data_dir.join(name));
    Ok(files::first_existing(paths)?.is_some())
}

/// Whether the directory holds a cluster's store or a node's identity.
pub fn has_data(data_dir: &Path) -> Result<bool, disk::Error> {
    Ok(has_any(data_dir, &SIGNS_OF_DATA)? || has_any(data_dir, &SIGNS_OF_A_RUN)?)
}

/// `None` also for a user other than root, who can neither run the service nor look into its directory.
fn installed() -> Result<Option<DataLocation>, disk::Error> {
    if rustix::process::geteuid().is_root() {
        DataLocation::read()
    } else {
        Ok(None)
    }
}

impl DataLocation {
    fn has_held(&self, data_dir: &Path) -> bool {
        self.held
            .iter()
            .any(|held| held == data_dir || files::is_same(held, data_dir))
    }

    /// The directory that the service last had data in. Releases up to 0.4.0 listed none.
    fn last_used(&self) -> Result<Option<&Path>, disk::Error> {
        if let Some(last) = self.held.last() {
            return Ok(Some(last));
        }
        let is_used = data_disk::check(&self.directory).is_err() || has_data(&self.directory)?;
        Ok(is_used.then_some(&self.directory))
    }

    /// Refuses a directory without data, unless it is the service's first or the owner has newly chosen it.
    fn admit(&self, data_dir: &Path, is_service: bool) -> Result<(), Error> {
        let has_held = self.has_held(data_dir);
        let is_change = is_service && self.directory != data_dir;
        if !(has_held || is_change) || has_data(data_dir)? {
            return Ok(());
        }
        if has_held {
            return Err(Refusal::DataIsGone(data_dir.to_owned()).into());
        }

        // The default is what remains when the setting is lost.
        if data_dir == Path::new(DEFAULT_DATA_DIR)
            && let Some(last) = self.last_used()?
        {
            return Err(Refusal::DataDirUnset(last.to_owned()).into());
        }
        fstab::check_volume(data_dir)
            .map_err(|problem| Refusal::InvalidOptions(format!("option --data-dir: {problem}")))?;
        Ok(())
    }
}

/// Fails if a start in this absolute directory would found a cluster or a node where the owner has not asked for one.
pub fn check(data_dir: &Path, is_service: bool) -> Result<(), Error> {
    installed()?.map_or(Ok(()), |location| location.admit(data_dir, is_service))
}

/// Whether the installed service has had data in this directory.
pub fn has_held(data_dir: &Path) -> Result<bool, disk::Error> {
    Ok(installed()?.is_some_and(|location| location.has_held(data_dir)))
}

/// The directory for a command that names none. `configured` is what the service's files say, which cannot tell of a unit's
/// arguments or variables, and may have been edited since the start.
pub fn for_commands(configured: PathBuf) -> PathBuf {
    let Ok(Some(location)) = DataLocation::read() else {
        return configured;
    };
    // Only root may look inside.
    let is_in_use = || {
        location.held.contains(&location.directory) && has_data(&location.directory).unwrap_or(true)
    };
    if configured == Path::new(DEFAULT_DATA_DIR)
        || (configured != location.directory && is_in_use())
    {
        return location.directory;
    }
    configured
}

/// Lists the service's directory as one that has held a node. Does nothing for any other.
pub fn record_held(data_dir: &Path) -> Result<(), Error> {
    let is_missing = installed()?.is_some_and(|location| {
        location.directory == data_dir && location.held.last() != Some(&location.directory)
    });
    if is_missing && let Some(mut manifest) = Manifest::read()? {
        manifest.held.retain(|held| held != data_dir);
        manifest.held.push(data_dir.to_owned());
        manifest.write()?;
    }
    Ok(())
}

/// Takes a purged directory off the list.
pub fn forget(data_dir: &Path) -> Result<(), Error> {
    if has_held(data_dir)?
        && let Some(mut manifest) = Manifest::read()?
    {
        manifest.held.retain(|held| !files::is_same(held, data_dir));
        manifest.write()?;
    }
    Ok(())
}

impl Manifest {
    /// Makes `data_dir` the service's directory, and remembers the previous one if a node has run in it.
    pub(crate) fn set_data_dir(&mut self, data_dir: &Path) -> Result<(), Error> {
        let recorded = self.data_mount.take();
        let recorded = recorded.filter(|_| self.data_dir == data_dir);
        self.data_mount = data_disk::mount_point_of(data_dir, recorded.as_deref())?;

        let previous = std::mem::replace(&mut self.data_dir, data_dir.to_owned());
        // The previous disk may have failed, which must not keep the owner from leaving it.
        if !self.held.contains(&previous) && has_any(&previous, &SIGNS_OF_A_RUN).unwrap_or(false) {
            self.held.push(previous);
        }
        Ok(())
    }
}

/// A start of the installed service in another directory than the recorded one.
pub struct Change {
    pub previous: PathBuf,
    /// The previous directory has data and the new one has none, so this start begins a new cluster or node.
    pub begins_anew: bool,
}

impl Change {
    /// `None` if the directory is the recorded one. Fails if only a configuration file that is cut off has changed it.
    pub fn detect(settings: &Settings) -> Result<Option<Self>, Error> {
        let previous = installed()?.map(|location| location.directory);
        let Some(previous) = previous.filter(|previous| *previous != settings.data_dir) else {
            return Ok(None);
        };
        Configuration::check(&Settings {
            data_dir: previous.clone(),
            ..settings.clone()
        })?;
        Ok(Some(Self {
            begins_anew: has_data(&previous).unwrap_or(false) && !has_data(&settings.data_dir)?,
            previous,
        }))
    }

    /// Records the new directory, and brings along what the installer has put into the previous one.
    pub fn apply(&self, data_dir: &Path, report: Report) -> Result<(), Error> {
        let Some(mut manifest) = Manifest::read()? else {
            return Ok(());
        };
        // The guard depends on the record, so that is written even if the copy fails.
        let copied = copy_runtime(&self.previous, data_dir, report);
        manifest.set_data_dir(data_dir)?;
        manifest.write()?;
        Ok(remove_unused(&self.previous, data_dir, copied?)?)
    }
}

/// Gives a directory without a container runtime that of the previous one. Returns whether it did.
pub(crate) fn copy_runtime(
    previous: &Path,
    data_dir: &Path,
    report: Report,
) -> Result<bool, Error> {
    let Some((_, archive)) = PrivateRuntime::of(previous).archive() else {
        return Ok(false);
    };
    if PrivateRuntime::of(data_dir).is_chosen()? {
        return Ok(false);
    }
    install::install_runtime(&archive, data_dir, report)?;
    Ok(true)
}

/// Removes the installer's own files from a directory in which no node has ever started.
pub(crate) fn remove_unused(
    previous: &Path,
    current: &Path,
    has_copied_runtime: bool,
) -> Result<(), disk::Error> {
    if files::is_same(previous, current) || has_any(previous, &["lock"])? || has_data(previous)? {
        return Ok(());
    }
    disk::remove(&previous.join(aliases::MODE_MARKER))?;
    // What cannot be removed only takes space.
    if has_copied_runtime {
        drop(fs::remove_dir_all(previous.join("agent/runtime")));
        for link in disk::list(&previous.join("agent/bin"))?.unwrap_or_default() {
            if !files::exists(&link)? {
                disk::remove(&link)?;
            }
        }
    }
    // Only as far as they are empty. Any other directory than the default is the owner's.
    drop(fs::remove_dir(previous.join("agent/bin")));
    drop(fs::remove_dir(previous.join("agent")));
    if previous == Path::new(DEFAULT_DATA_DIR) {
        drop(fs::remove_dir(previous));
    }
    Ok(())
}

/// In k3s mode, makes the aliases follow the settings of this start, and adds those that the installing release lacked.
pub fn refresh_aliases(role: Role, settings: &Settings) -> Result<(), Error> {
    match Manifest::read()? {
        Some(mut manifest) => aliases::refresh(role, settings, &mut manifest),
        None => Ok(()),
    }
}

/// The data directory of the installed service, if that is known. `data_disk::check` reports a record that is unusable.
pub fn installed_data_dir() -> Option<PathBuf> {
    let installed = DataLocation::read().ok()??;
    Some(installed.directory)
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use super::*;

    #[test]
    fn only_a_first_or_newly_chosen_directory_may_be_empty() {
        let base = std::env::temp_dir().join(format!("sampan-held-{}", std::process::id()));
        let [first, second, link] = ["first", "second", "link"].map(|name| base.join(name));
        let mut location = DataLocation {
            directory: first.clone(),
            mount: None,
            held: Vec::new(),
        };
        let is_gone = |result: Result<(), Error>| {
            matches!(result, Err(Error::Refused(Refusal::DataIsGone(_))))
        };
        location.admit(&first, true).unwrap();
        assert_eq!(location.last_used().unwrap(), None);

        // As after a release that listed none.
        fs::create_dir_all(first.join("server/db")).unwrap();
        assert_eq!(location.last_used().unwrap(), Some(first.as_path()));

        location.held.push(first.clone());
        location.admit(&first, true).unwrap();
        location.admit(&second, true).unwrap();

        fs::rename(&first, &second).unwrap();
        location.admit(&second, true).unwrap();
        assert!(is_gone(location.admit(&first, true)));

        // Also by another name, by hand, and after the service has left it.
        fs::create_dir_all(first.join("agent/tls")).unwrap();
        std::os::unix::fs::symlink(&first, &link).unwrap();
        location.directory = second;
        assert!(is_gone(location.admit(&link, false)));

        fs::write(first.join("agent/tls/server-ca.crt"), "").unwrap();
        location.admit(&first, true).unwrap();
        fs::remove_dir_all(base).unwrap();
    }

    #[test]
    fn only_the_installers_files_leave_a_directory_that_was_never_used() {
        let base = std::env::temp_dir().join(format!("sampan-unused-{}", std::process::id()));
        let create = |name: &str| files::write(base.join(name), files::PUBLIC, &b""[..]).unwrap();
        for name in ["k3s-mode", "agent/images/mine.tar", "lock"] {
            create(name);
        }
        remove_unused(&base, Path::new("/elsewhere"), true).unwrap();
        assert!(base.join("k3s-mode").exists());

        fs::remove_file(base.join("lock")).unwrap();
        remove_unused(&base, Path::new("/elsewhere"), true).unwrap();
        assert!(!base.join("k3s-mode").exists());
        assert!(base.join("agent/images/mine.tar").exists());
        fs::remove_dir_all(base).unwrap();
    }
}
