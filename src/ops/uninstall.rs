//! Taking sampan off a machine: everything that the journal of host changes, the installer's list and the process
//! table know of.
//!
//! [`observe`] looks, [`plan`] decides (pure), [`act`] does it, one step after the other. Every step may be repeated,
//! so an uninstall that was killed is finished by the next one. Data is kept unless `purge` is asked for, and even then
//! nothing is removed that lies behind a mount.

mod act;
mod observe;
mod plan;
mod processes;
mod purge;

use std::path::{Path, PathBuf};

use anyhow::Context;
use sampan_installer::Manifest;
pub use sampan_installer::manifest::{DEFAULT_DATA_DIR, MANIFEST as INSTALLED};

/// The data directory of the installed service, if there is one.
pub fn installed_data_dir() -> Option<PathBuf> {
    let installed = Manifest::read().ok().flatten()?;
    Some(installed.data_dir)
}

#[derive(Debug, Clone, Default)]
pub struct Request {
    /// As given; else the installer's, else the usual one.
    pub data_dir: Option<PathBuf>,
    /// Say what would be done.
    pub dry_run: bool,
    /// Remove the data as well.
    pub purge: bool,
}

/// Ends all containers of a node whose sampan has ended, before the machine goes down. After its next boot their pods
/// start them again.
pub fn end_containers(data_dir: &Path) {
    let ended = observe::look(data_dir, None).and_then(|found| {
        tracing::info!(shims = found.shims.len(), "stopping all containers");
        act::end_containers(&found).map_err(anyhow::Error::msg)
    });
    if let Err(error) = ended {
        tracing::warn!("cannot stop the containers before shutdown: {error:#}");
    }
}

/// Ends what still runs from a time when the data lay elsewhere. The runtime of its new place knows nothing of it and would start
/// the same Pods beside it, on the same volumes.
pub fn leave_earlier_places(data_dir: &Path) -> anyhow::Result<()> {
    let (places, journal) = observe::earlier_places(data_dir)?;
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
    let found = observe::look_at(&places, data_dir, journal);
    let steps = plan::leave(&found, &places);
    let failures = act::execute(&found, &steps, 0, &mut |line| tracing::info!("{line}"))
        .context("Pods are still running from the previous data directory")?;
    if failures > 0 {
        tracing::warn!(
            failures,
            "cleanup of the previous data directory is incomplete; retrying at the next start"
        );
    }
    Ok(())
}

/// Does it, telling each step to `say`. An error means that something is left; running it again goes on.
pub fn run(request: &Request, say: &mut dyn FnMut(String)) -> anyhow::Result<()> {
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
    // The installer's list is of one installation: another data directory is none of it.
    let installed = installed.filter(|list| list.data_dir == data_dir);
    let found = observe::look(&data_dir, installed.clone())?;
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
    let stopped = act::execute(&found, &plan::stop(&found), 0, say)?;
    // Until its end sampan may have changed something; from now on nobody does.
    let lock = match found.data {
        true => Some(crate::data_dir::lock(&data_dir)?),
        false => None,
    };
    let found = observe::look(&data_dir, installed)?;
    let steps = plan::remove(&found, request.purge);
    let failures = act::execute(&found, &steps, stopped, say)?;
    drop(lock);
    if failures > 0 {
        let purge = if request.purge { " --purge" } else { "" };
        anyhow::bail!("{failures} steps failed; run `sampan uninstall{purge}` again to continue");
    }
    Ok(())
}
