//! Upgrades the container runtime that a release carries. It has a trial of its own, after that of the executable.

use std::time::Duration;

use anyhow::Context as _;
use sampan_config::Settings;
use sampan_installer::Upgrade;
use sampan_installer::runtime::{Candidate, PrivateRuntime};
use sampan_maintenance::gate::Gate;
use tokio::signal::unix::{SignalKind, signal};

use super::command::say;
use super::local::{BASELINE_TIMEOUT, pass, restart};
use super::policy::Policy;
use super::staged::Staged;

/// The runtime to switch to, if any. A node follows the releases once it has one of theirs; another one only on request.
pub(super) fn candidate(
    staged: &Staged,
    policy: &Policy,
    settings: &Settings,
    is_requested: bool,
    is_check: bool,
) -> anyhow::Result<Option<Candidate>> {
    if settings.disable_agent || settings.container_runtime_endpoint.is_some() {
        anyhow::ensure!(
            !is_requested,
            "--runtime: Sampan runs no containerd on this machine"
        );
        return Ok(None);
    }
    let Some(offered) = staged.runtime_checksum() else {
        anyhow::ensure!(
            !is_requested,
            "--runtime: the source lists no container runtime for this machine; name a release directory that has one. A server lists it after `sampan upgrade RELEASE`"
        );
        return Ok(None);
    };

    let runtime = PrivateRuntime::of(&settings.data_dir);
    anyhow::ensure!(
        !(is_check && runtime.is_interrupted()),
        "an upgrade of the container runtime was interrupted; run this without --check, or restart the service, to roll it back"
    );
    anyhow::ensure!(
        !runtime.recover()?,
        "an upgrade of the container runtime was interrupted, and is now rolled back; run this again"
    );
    match runtime.archive() {
        Some((current, _)) if current == offered => {
            say("this container runtime is installed already".to_owned());
            Ok(None)
        }
        None if !is_requested => {
            say("this node keeps the host's container runtime; --runtime switches to that of the release".to_owned());
            Ok(None)
        }
        _ => Ok(Some(runtime.unpack(&staged.get_runtime(policy)?)?)),
    }
}

pub(super) async fn trial(
    candidate: &Candidate,
    upgrade: &mut Upgrade,
    gate: &Gate<'_>,
    timeout: Duration,
) -> anyhow::Result<()> {
    // The upgrade goes on when the terminal is lost.
    let _hangup = signal(SignalKind::hangup())?;
    let (runtime, version) = (
        PrivateRuntime::of(&gate.settings.data_dir),
        &candidate.version,
    );
    let trial = runtime.begin_trial(candidate)?;
    say(format!(
        "restarting with containerd {version}; containers keep running"
    ));
    let attempt = async {
        restart(upgrade)?;
        pass(gate, timeout).await
    };
    let Err(failure) = attempt.await else {
        runtime.commit(trial)?;
        say(format!("upgraded to containerd {version}"));
        return Ok(());
    };

    let failure = sampan_util::chain(&*failure);
    say("the upgrade of the container runtime failed; rolling back".to_owned());
    drop(trial);
    let rollback = async {
        anyhow::ensure!(
            runtime.recover()? || !runtime.is_on_trial()?,
            "another process holds the runtime's directory"
        );
        restart(upgrade)?;
        pass(gate, BASELINE_TIMEOUT).await
    };
    rollback.await.with_context(|| {
        format!(
            "containerd {version} failed ({failure}), and so did the rollback. containerd's metadata from before is in {} \
             (see docs/reference/upgrades.md)",
            runtime.store_copy().display()
        )
    })?;
    anyhow::bail!("the container runtime was rolled back: {failure}")
}
