//! Finds out whether the managed runtime can start a sandbox at all, and whether crun can. It reports itself ready without
//! having tried.

use std::path::Path;
use std::process::Stdio;
use std::time::Duration;

use sampan_cri::runtime::v1::{
    LinuxPodSandboxConfig, LinuxSandboxSecurityContext, ListPodSandboxRequest, NamespaceMode,
    NamespaceOption, PodSandboxConfig, PodSandboxMetadata, PodSandboxState,
    PodSandboxStatusRequest, RemovePodSandboxRequest, RunPodSandboxRequest, StopPodSandboxRequest,
};
use sampan_cri::{Error, Runtime};
use tokio::sync::Mutex;
use tokio::time::{sleep, timeout};

use super::binaries::{CRUN, RUNC};
use super::selection::Status;

/// No Pod can have this name. The kubelet ignores the sandbox, since it has no labels.
const NAME: &str = "sampan:trial";
/// How long a stop waits for a trial. One that is cut off leaves its sandbox until the next start.
pub const STOP_GRACE: Duration = Duration::from_secs(5);

/// For one sandbox in a trial of crun. A small board under load needs several seconds.
const TIMEOUT: Duration = Duration::from_secs(30);
/// A trial may become due while containerd restarts.
const CONTAINERD_POLL_INTERVAL: Duration = Duration::from_millis(200);

static RUNNING: Mutex<()> = Mutex::const_new(());

/// To be awaited before the runtime is stopped.
pub async fn ended() {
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
    handler: &str,
) -> Result<Result<(), SandboxFailure>, Error> {
    let _running = RUNNING.lock().await;
    let has_running_pod = remove_leftovers(runtime).await?;
    if has_running_pod {
        return Ok(Ok(()));
    }

    let request = RunPodSandboxRequest {
        config: Some(config(cgroup_parent)),
        runtime_handler: handler.to_owned(),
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

/// Removes the sandboxes of trials that were cut off, and returns whether one of a Pod runs.
async fn remove_leftovers(runtime: &Runtime) -> Result<bool, Error> {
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
    Ok(has_running_pod)
}

/// Tries the crun at `program`. It has failed only if it fails twice, and runc works in between: a full disk or a missing
/// image says nothing about crun.
pub(super) async fn try_crun(runtime: &Runtime, cgroup_parent: &str, program: &Path) -> Status {
    let version = match crun_version(program).await {
        Ok(version) => version,
        Err(reason) => return Status::Failed(reason.to_string()),
    };
    let _running = RUNNING.lock().await;
    let prepare = async {
        // containerd accepts calls before it has loaded its sandboxes, and fails them with no particular code.
        let list = || runtime.list_pod_sandbox(ListPodSandboxRequest::default());
        while list().await.is_err() {
            sleep(CONTAINERD_POLL_INTERVAL).await;
        }
        remove_leftovers(runtime).await
    };
    // What this cannot achieve, the sandboxes below report.
    _ = timeout(TIMEOUT, prepare).await;

    if run_once(runtime, cgroup_parent, CRUN).await.is_ok() {
        return Status::Passed(version);
    }
    if let Err(failure) = run_once(runtime, cgroup_parent, RUNC).await {
        return Status::Inconclusive(format!("runc fails too: {}", failure.reason));
    }
    match run_once(runtime, cgroup_parent, CRUN).await {
        Ok(()) => Status::Passed(version),
        Err(failure) => Status::Failed(failure.reason),
    }
}

/// The version that crun prints. Fails only if crun itself exits with an error, as without one of its libraries.
///
/// If it cannot be started, hangs or is killed, the fault may be the machine's. The sandboxes then decide.
async fn crun_version(program: &Path) -> std::io::Result<String> {
    let mut command = tokio::process::Command::new(program);
    command
        .arg("--version")
        .stdin(Stdio::null())
        .kill_on_drop(true);
    let output = match timeout(TIMEOUT, command.output()).await {
        Ok(Ok(output)) if output.status.code().is_some() => output,
        _ => return Ok("unknown".to_owned()),
    };

    let first_line = |bytes: &[u8]| {
        let text = String::from_utf8_lossy(bytes);
        text.lines().next().unwrap_or_default().to_owned()
    };
    if !output.status.success() {
        let message = first_line(&output.stderr);
        return Err(std::io::Error::other(format!(
            "{} --version ({}): {message}",
            program.display(),
            output.status
        )));
    }
    Ok(first_line(&output.stdout).replace("crun version ", ""))
}

/// Starts a sandbox, checks that it runs, and removes it.
async fn run_once(
    runtime: &Runtime,
    cgroup_parent: &str,
    handler: &str,
) -> Result<(), SandboxFailure> {
    let failure = |error: Error| SandboxFailure::new(&crate::text::message(&error));
    let mut request = tonic::Request::new(RunPodSandboxRequest {
        config: Some(config(cgroup_parent)),
        runtime_handler: handler.to_owned(),
    });
    // The shim kills a runtime that hangs beyond the request's deadline. It comes second, so that ours gives the message.
    request.set_timeout(TIMEOUT + Duration::from_secs(1));

    let steps = async {
        let reply = runtime.raw().run_pod_sandbox(request).await;
        let reply = reply.map_err(|status| SandboxFailure::new(status.message()))?;
        let id = reply.into_inner().pod_sandbox_id;
        let query = PodSandboxStatusRequest {
            pod_sandbox_id: id.clone(),
            verbose: false,
        };
        let observed = runtime.pod_sandbox_status(query).await;
        remove(runtime, id).await.map_err(failure)?;

        match observed.map_err(failure)?.status {
            Some(status) if status.state() == PodSandboxState::SandboxReady => Ok(()),
            _ => Err(SandboxFailure::new("the trial container exited at once")),
        }
    };
    timeout(TIMEOUT, steps).await.unwrap_or_else(|_| {
        let message = format!("the trial container timed out after {TIMEOUT:?}");
        Err(SandboxFailure::new(&message))
    })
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
            // containerd reserves the name of a sandbox that hangs.
            attempt: rand::random(),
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
