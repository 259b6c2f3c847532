//! Admits the data directory at a start, and follows the installed service to a new one.

use std::path::Path;
use std::time::Duration;

use sampan_config::{Role, Settings};
use sampan_data_dir::is_running;
use sampan_installer::data_location::{self, Change};
use sampan_installer::{Error, data_disk};

/// Blocks until the installed service's data disk is mounted. systemd's `RequiresMountsFor` would give up for good on a
/// disk that is late.
pub fn wait_for_disk(data_dir: &Path) {
    const LOG_INTERVAL_SECONDS: u64 = 300;
    let mut seconds = 0_u64;
    while let Err(problem) = data_disk::check(data_dir) {
        if seconds.is_multiple_of(LOG_INTERVAL_SECONDS) {
            tracing::error!("waiting: {problem}");
        }
        std::thread::sleep(Duration::from_secs(1));
        seconds += 1;
    }
    if let Err(error) = data_disk::record(data_dir) {
        tracing::warn!(error = %sampan_util::chain(&error), "cannot record which disk holds the data");
    }
}

/// Fails if a start would found a cluster or a node in place of one that is gone.
pub fn refuse_emptied(data_dir: &Path, is_service: bool) -> anyhow::Result<()> {
    data_location::check(data_dir, is_service).map_err(|error| match error {
        Error::Refused(refusal) => refusal.into(),
        error => error.into(),
    })
}

/// Admits the directory of a start. If this is the installed service, its record and its aliases follow the settings, whose paths
/// are absolute.
pub fn enter(role: Role, settings: &Settings) -> anyhow::Result<()> {
    let data_dir = &settings.data_dir;
    let is_change =
        sampan_installer::data_location::installed_data_dir().map(|recorded| recorded != *data_dir);
    let may_be_outdated = is_change.is_some_and(|is_change| is_change || settings.is_k3s_mode);
    let is_service = may_be_outdated && data_location::is_service();
    refuse_emptied(data_dir, is_service)?;
    if !is_service {
        return Ok(());
    }

    let change = Change::detect(settings)?;
    if let Some(change) = &change {
        leave(change, data_dir)?;
    }
    // First, because k3s's uninstaller may still be the one that purges. Neither failure keeps a node from running.
    if let Err(error) = data_location::refresh_aliases(role, settings) {
        tracing::warn!(error = %sampan_util::chain(&error), "cannot update the aliases of k3s");
    }
    if let Some(change) = change
        && let Err(error) = change.apply(data_dir, &mut |line| tracing::info!("{line}"))
    {
        tracing::error!(error = %sampan_util::chain(&error), "cannot complete the change of the data directory");
    }
    Ok(())
}

/// Reports a change of the service's directory, and stops the Pods that no node would manage after it.
fn leave(change: &Change, data_dir: &Path) -> anyhow::Result<()> {
    let (previous, current) = (change.previous.display(), data_dir.display());
    anyhow::ensure!(
        is_running(&change.previous) != Some(true),
        "another sampan still runs on {previous}; stop it before the service uses {current}"
    );
    if !change.begins_anew {
        tracing::warn!("the data directory is now {current}, and no longer {previous}");
        return Ok(());
    }
    tracing::warn!(
        "{current} is a new data directory, so this node begins anew. The previous one's data stays in {previous}; to go on with \
         it, stop the service, and set data-dir back or move the data"
    );
    if let Err(error) =
        sampan_uninstall::release_host(&change.previous, &mut |line| tracing::info!("{line}"))
    {
        tracing::warn!("cannot stop the Pods of {previous}: {error:#}");
    }
    Ok(())
}

/// Notes that the directory holds a cluster or a node by now, if it is the installed service's.
pub fn record_held(data_dir: &Path) {
    if let Err(error) = data_location::record_held(data_dir) {
        tracing::warn!(error = %sampan_util::chain(&error), "cannot record that the data directory is in use");
    }
}
