//! Stops processes that the runtime has lost track of, so that no container runs beside its predecessor on the same
//! volumes. The Pod's cgroup is the evidence: the runtime reports a container as exited when it cannot reach its shim.

use std::time::Duration;

use k8s_openapi::api::core::v1::Pod;
use rustix::process::{Pid, Signal, kill_process};

use crate::context::Context;
use crate::{plan, pod, qos};

const POLL_INTERVAL: Duration = Duration::from_millis(100);
/// Only a process that is stuck in the kernel, on a hanging disk for example, outlasts this.
const KILL_TIMEOUT: Duration = Duration::from_secs(10);

#[derive(Debug, thiserror::Error)]
#[error("processes of an earlier container do not exit: {0:?}")]
pub(crate) struct Survivors(Vec<i32>);

/// Stops the processes in those container cgroups of a Pod that `has_ended` selects by name.
pub(crate) async fn stop(
    context: &Context,
    pod: &Pod,
    has_ended: impl Fn(&str) -> bool,
) -> Result<(), Survivors> {
    let Some(cgroups) = &context.cgroups else {
        return Ok(());
    };
    let path = cgroups.pod_path(qos::class(pod), pod::uid(pod));
    let running = || cgroups.hierarchy().processes_below(&path, &has_ended);
    if running().is_empty() {
        return Ok(());
    }

    let message = "Stopping processes of an earlier container that the runtime reports as exited";
    context.recorder.warning(pod, "Killing", message);
    let grace = u64::try_from(plan::termination_grace(pod)).unwrap_or_default();
    terminate(running, Duration::from_secs(grace)).await
}

/// Sends SIGTERM to the processes that `running` lists, and SIGKILL to those that it still lists after `grace`.
pub(crate) async fn terminate(
    running: impl Fn() -> Vec<i32>,
    grace: Duration,
) -> Result<(), Survivors> {
    for (signal, timeout) in [(Signal::TERM, grace), (Signal::KILL, KILL_TIMEOUT)] {
        for pid in running().into_iter().filter_map(Pid::from_raw) {
            if let Err(error) = kill_process(pid, signal) {
                tracing::debug!(%error, "failed to signal a process");
            }
        }
        if have_exited(&running, timeout).await {
            return Ok(());
        }
    }
    Err(Survivors(running()))
}

pub(crate) async fn have_exited(running: &impl Fn() -> Vec<i32>, timeout: Duration) -> bool {
    let exited = async {
        while !running().is_empty() {
            tokio::time::sleep(POLL_INTERVAL).await;
        }
    };
    tokio::time::timeout(timeout, exited).await.is_ok()
}
