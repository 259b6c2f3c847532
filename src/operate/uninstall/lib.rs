//! Removes sampan from a machine, using the host journal, the installer's manifest and the process table.
//!
//! [`observe`] inspects the host, [`plan`] derives the steps (pure), and [`act`] runs them in order. Every step is
//! idempotent, so the next run finishes an interrupted uninstall. Data is removed only with `purge`, which never
//! crosses a mount, and removes only what is provably Sampan's.
#![cfg_attr(not(test), warn(clippy::disallowed_methods))]

mod act;
#[expect(
    clippy::disallowed_methods,
    reason = "it removes only what it has read"
)]
pub mod cni_results;
mod observe;
mod plan;
#[expect(
    clippy::disallowed_methods,
    reason = "a process that has ended leaves /proc"
)]
mod processes;
mod purge;

use std::path::{Path, PathBuf};

use anyhow::Context;
use sampan_installer::{Manager, Manifest, data_location, has_systemd_unit};
use sampan_replication::host::StopReason;

pub use sampan_installer::manifest::{DEFAULT_DATA_DIR, MANIFEST as INSTALLED};

#[derive(Debug, Clone, Default)]
pub struct Request {
    /// Defaults to the installed service's directory, and then to the default one.
    pub data_dir: Option<PathBuf>,
    /// Only print the steps.
    pub dry_run: bool,
    /// Remove the data as well.
    pub purge: bool,
    pub detail: Detail,
}

/// How much is reported.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub enum Detail {
    #[default]
    EveryStep,
    /// Only what has failed or stays.
    Leftovers,
}

/// Stops all containers after sampan has stopped, before the machine shuts down. Their pods restart them after the next
/// boot.
pub fn end_containers(data_dir: &Path) {
    let agent_dir = data_dir.join("agent");
    sampan_replication::host::begin_stop(&agent_dir);
    let ended = observe::inspect_host(data_dir, None, &[]).and_then(|found| {
        tracing::info!(shims = found.shims.len(), "stopping all containers");
        act::end_containers(&found).map_err(anyhow::Error::msg)
    });
    if let Err(error) = ended {
        tracing::warn!("cannot stop the containers before shutdown: {error:#}");
    }

    // While the network is still up, so that the peers get the last writes.
    let say = &mut |line| tracing::info!("{line}");
    if let Err(error) = sampan_replication::host::stop_all(&agent_dir, StopReason::Shutdown, say) {
        tracing::warn!(%error, "cannot stop the replicated volumes before shutdown");
    }
}

/// Stops the runtime and containers left from before the data directory was moved. The new runtime does not know them,
/// and would start duplicate Pods on the same volumes.
pub fn clean_up_previous_locations(data_dir: &Path) -> anyhow::Result<()> {
    let (places, journal) = observe::previous_locations(data_dir)?;
    if places.is_empty() {
        return Ok(());
    }
    if let Some(place) = places.iter().find(|place| place.is_in_use()) {
        anyhow::bail!(
            "another sampan is running the Pods of {} from a copy or another path (its runtime is at {}): stop it first",
            data_dir.display(),
            place.state.display()
        );
    }
    tracing::info!(path = %data_dir.display(), "the data directory has moved; restarting its Pods");
    let mount_table = sampan_util::mountinfo::read()?;
    let found = observe::inspect_locations(&places, data_dir, journal, &mount_table);
    let steps = plan::leave(&found, &places);
    let failures = act::execute(&found, &steps, 0, Detail::EveryStep, &mut |line| {
        tracing::info!("{line}")
    })
    .context("Pods are still running from the previous data directory")?;
    if failures > 0 {
        tracing::warn!(
            failures,
            "cleanup of the previous data directory is incomplete; retrying at the next start"
        );
    }
    Ok(())
}

/// Stops sampan and its containers, and reverts what a reboot would. The data and the installation stay.
pub fn stop_all(data_dir: &Path, say: &mut dyn FnMut(String)) -> anyhow::Result<()> {
    if !rustix::process::geteuid().is_root() {
        anyhow::bail!("stopping the containers needs root: run it with sudo");
    }
    let data_dir = std::path::absolute(data_dir).context("the working directory cannot be read")?;
    let installed = Manifest::read()?.filter(|list| is_same(&list.data_dir, &data_dir));
    // A runtime's location derives from the path as the service spells it.
    let data_dir = installed
        .as_ref()
        .map_or(data_dir, |list| list.data_dir.clone());

    sampan_replication::host::announce_stop(&data_dir.join("agent"));
    if let Some(Manifest { manager, .. }) = installed
        && (manager != Manager::Systemd || has_systemd_unit()?)
    {
        manager.stop()?;
        say("stop the service".to_owned());
    }
    let found = observe::inspect_host(&data_dir, None, &[])?;
    act::execute(&found, &plan::stop(&found), 0, Detail::EveryStep, say)?;
    release_host(&data_dir, say)?;
    say(format!(
        "everything is stopped; the data stays in {}",
        data_dir.display()
    ));
    Ok(())
}

fn is_same(one: &Path, other: &Path) -> bool {
    one == other
        || matches!((one.canonicalize(), other.canonicalize()), (Ok(one), Ok(other)) if one == other)
}

/// Stops what a sampan that has exited left running on this directory.
pub fn release_host(data_dir: &Path, say: &mut dyn FnMut(String)) -> anyhow::Result<()> {
    let is_running = sampan_data_dir::is_running(data_dir);
    anyhow::ensure!(
        is_running != Some(true),
        "sampan runs on {} again: stop the service that starts it",
        data_dir.display()
    );
    // Nothing is created on a bare mount point, and a disk that has become read-only is no reason to leave containers running.
    let _lock = is_running.and_then(|_| sampan_data_dir::lock(data_dir).ok());

    let found = observe::inspect_host(data_dir, None, &sampan_util::mountinfo::read()?)?;
    let failures = act::execute(&found, &plan::release(&found), 0, Detail::EveryStep, say)?;
    anyhow::ensure!(
        failures == 0,
        "{failures} steps failed; run `sampan stop-all --data-dir={}` to continue",
        data_dir.display()
    );
    Ok(())
}

/// Uninstalls, and reports each step to `say`. After an error something is left, and another run continues.
///
/// Before a purge, `confirm` gets the list of what that destroys. If it fails, nothing is changed.
pub fn run(
    request: &Request,
    confirm: &dyn Fn(&[String]) -> anyhow::Result<()>,
    say: &mut dyn FnMut(String),
) -> anyhow::Result<()> {
    if !rustix::process::geteuid().is_root() {
        anyhow::bail!("uninstalling needs root: run it with sudo");
    }
    let installed = Manifest::read()?;
    let data_dir = request
        .data_dir
        .clone()
        .or_else(|| installed.as_ref().map(|list| list.data_dir.clone()))
        .unwrap_or_else(|| DEFAULT_DATA_DIR.into());
    let data_dir =
        std::path::absolute(&data_dir).context("the working directory cannot be read")?;
    // The manifest applies only to its own data directory.
    let installed = installed.filter(|list| list.data_dir == data_dir);
    if request.purge
        && let Some(manifest) = &installed
        && let Some(script) = manifest.outdated_uninstaller()?
    {
        anyhow::bail!(
            "{} passes --purge for an earlier data directory, so nothing was changed. `sampan uninstall` keeps {}; to delete that, \
             remove the script and add --purge",
            script.display(),
            data_dir.display()
        );
    }
    let found = observe::inspect(&data_dir, installed.clone(), request.purge)
        .context("nothing was changed")?;
    let steps = plan::plan(&found, request.purge);
    if steps.is_empty() {
        say(format!(
            "sampan is not installed on this machine (data directory {})",
            data_dir.display()
        ));
        return Ok(());
    }
    if request.dry_run {
        act::preview(&found, &steps, say);
        return Ok(());
    }
    if request.purge && found.data {
        confirm(&plan::destroyed(&found))?;
    }
    sampan_replication::host::announce_stop(&data_dir.join("agent"));
    let stopped = act::execute(&found, &plan::stop(&found), 0, request.detail, say)?;
    // sampan may have changed the host until it exited. Take the lock, and inspect the host again.
    let lock = match found.data {
        true => Some(sampan_data_dir::lock(&data_dir)?),
        false => None,
    };
    let found = observe::inspect(&data_dir, installed, request.purge)?;
    if let Err(error) =
        sampan_lock::node_lock_path().and_then(sampan_lock::TransientLock::remove_stale)
    {
        say(format!("left: the node's lock file in /run: {error}"));
    }
    let steps = plan::remove(&found, request.purge);
    let failures = act::execute(&found, &steps, stopped, request.detail, say)?;
    drop(lock);
    if failures > 0 {
        let purge = if request.purge { " --purge" } else { "" };
        anyhow::bail!("{failures} steps failed; run `sampan uninstall{purge}` again to continue");
    }
    if request.purge {
        data_location::forget(&data_dir)?;
    }
    if request.detail == Detail::Leftovers {
        say("Sampan is removed from this machine.".to_owned());
    }
    Ok(())
}
