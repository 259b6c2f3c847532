//! Finds out whether the managed runtime can start a sandbox at all. It reports itself ready without having tried.

use std::time::Duration;

use sampan_cri::runtime::v1::{
    LinuxPodSandboxConfig, LinuxSandboxSecurityContext, ListPodSandboxRequest, NamespaceMode,
    NamespaceOption, PodSandboxConfig, PodSandboxMetadata, PodSandboxState,
    RemovePodSandboxRequest, RunPodSandboxRequest, StopPodSandboxRequest,
};
use sampan_cri::{Error, Runtime};
use tokio::sync::Mutex;
use tokio::time::timeout;

/// No Pod can have this name. The kubelet ignores the sandbox, since it has no labels.
const NAME: &str = "sampan:trial";
/// How long a stop waits for a trial. One that is cut off leaves its sandbox until the next start.
pub const STOP_GRACE: Duration = Duration::from_secs(5);

static RUNNING: Mutex<()> = Mutex::const_new(());

/// To be awaited before the runtime is stopped.
pub(super) async fn ended() {
    drop(timeout(STOP_GRACE, RUNNING.lock()).await);
}

/// The runtime's reason, without the IDs that differ from one attempt to the next.
#[derive(Debug, PartialEq, Eq, thiserror::Error)]
#[error("no Pod can start: {reason}. {}", remedy(reason))]
pub struct SandboxFailure {
    reason: String,
}

impl SandboxFailure {
    fn new(message: &str) -> Self {
        let words = message.split_whitespace().filter(|word| {
            !word.contains("/snapshots/")
                && word
                    .split(|c: char| !c.is_ascii_hexdigit())
                    .all(|run| run.len() < 32)
        });
        Self {
            reason: Vec::from_iter(words).join(" "),
        }
    }
}

fn remedy(reason: &str) -> &'static str {
    if reason.contains("mount rootfs") {
        "If the data directory cannot carry overlayfs, as on ZFS before 2.2, run: sudo sampan install --snapshotter=native"
    } else {
        "Check that runc works on this machine; an LXC container needs the features nesting and keyctl"
    }
}

/// Starts and removes a sandbox on the host's network, unless one of a Pod runs. The outer error leaves the question open.
pub async fn try_sandbox(
    runtime: &Runtime,
    cgroup_parent: &str,
) -> Result<Result<(), SandboxFailure>, Error> {
    let _running = RUNNING.lock().await;
    let mut has_running_pod = false;
    for sandbox in runtime
        .list_pod_sandbox(ListPodSandboxRequest::default())
        .await?
        .items
    {
        if sandbox
            .metadata
            .as_ref()
            .is_some_and(|metadata| metadata.name == NAME)
        {
            remove(runtime, sandbox.id).await?;
        } else {
            has_running_pod |= sandbox.state() == PodSandboxState::SandboxReady;
        }
    }
    if has_running_pod {
        return Ok(Ok(()));
    }

    let request = RunPodSandboxRequest {
        config: Some(config(cgroup_parent)),
        ..RunPodSandboxRequest::default()
    };
    match runtime.run_pod_sandbox(request).await {
        Ok(reply) => remove(runtime, reply.pod_sandbox_id).await.map(Ok),
        Err(error) => {
            // A runtime that has just exited is reported by its supervisor.
            runtime
                .list_pod_sandbox(ListPodSandboxRequest::default())
                .await?;
            Ok(Err(SandboxFailure::new(&crate::text::message(&error))))
        }
    }
}

fn config(cgroup_parent: &str) -> PodSandboxConfig {
    let security = LinuxSandboxSecurityContext {
        namespace_options: Some(NamespaceOption {
            network: NamespaceMode::Node.into(),
            ..NamespaceOption::default()
        }),
        ..LinuxSandboxSecurityContext::default()
    };
    PodSandboxConfig {
        metadata: Some(PodSandboxMetadata {
            name: NAME.to_owned(),
            uid: NAME.to_owned(),
            namespace: "kube-system".to_owned(),
            attempt: 0,
        }),
        linux: Some(LinuxPodSandboxConfig {
            cgroup_parent: cgroup_parent.to_owned(),
            security_context: Some(security),
            ..LinuxPodSandboxConfig::default()
        }),
        ..PodSandboxConfig::default()
    }
}

async fn remove(runtime: &Runtime, pod_sandbox_id: String) -> Result<(), Error> {
    runtime
        .stop_pod_sandbox(StopPodSandboxRequest {
            pod_sandbox_id: pod_sandbox_id.clone(),
        })
        .await?;
    runtime
        .remove_pod_sandbox(RemovePodSandboxRequest { pod_sandbox_id })
        .await
        .map(drop)
}
