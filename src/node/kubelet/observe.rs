//! Reads one pod's state from the runtime.
//!
//! The status of an exited container never changes, so it is fetched once. Others are fetched again
//! when their listed state changes.

use crate::cgroup::{Cgroups, kernel_log};
use crate::config::labels;
use crate::state::{ContainerRun, PodRuntime, RunState, RunUser, Sandbox};
use jiff::Timestamp;
use sampan_cri::runtime::v1::{
    Container, ContainerFilter, ContainerState, ContainerStatus, ContainerStatusRequest,
    ListContainersRequest, ListPodSandboxRequest, NamespaceMode, PodSandbox, PodSandboxFilter,
    PodSandboxState, PodSandboxStatus, PodSandboxStatusRequest,
};
use sampan_cri::{Error, Runtime};
use sampan_util::task;
use std::collections::{HashMap, HashSet};
use std::path::Path;
use std::time::Duration;

/// Max size of a termination message.
const MESSAGE_BYTES: usize = 4096;
/// Max size of the log tail used for `FallbackToLogsOnError`.
const LOG_BYTES: usize = 2048;
const LOG_LINES: usize = 80;
/// The exit code after SIGKILL.
const KILLED: i32 = 128 + 9;
/// The generic reason that runtimes report for a failed container.
const ANY_ERROR: &str = "Error";
const OUT_OF_MEMORY: &str = "OOMKilled";
/// Poll delays in milliseconds after a kill: the runtime receives the exit and the OOM event in any
/// order.
const EXIT_REASON_DELAYS: [u64; 6] = [5, 10, 20, 50, 100, 200];

/// Context for determining why a container was killed.
#[derive(Debug, Default)]
pub struct ExitContext {
    /// Containers that the kubelet killed or is killing; these skip OOM detection.
    pub killed: HashSet<String>,
    /// The pod's cgroup.
    pub cgroup: Option<(Cgroups, String)>,
}

impl ExitContext {
    fn was_oom_killed(&self, container_id: &str) -> Option<bool> {
        let (cgroups, path) = self.cgroup.as_ref()?;
        cgroups.was_oom_killed(path, container_id)
    }
}

/// The parts of a pod's runtime state that need to be fetched.
#[derive(Debug, Default)]
pub struct PendingRefresh {
    pub everything: bool,
    /// Ids of the sandboxes and containers that the worker has just created.
    pub sandboxes: Vec<String>,
    pub containers: Vec<String>,
}

impl PendingRefresh {
    pub fn is_pending(&self) -> bool {
        self.everything || !self.sandboxes.is_empty() || !self.containers.is_empty()
    }
}

/// Caches the latest runtime state of a pod.
#[derive(Debug, Default)]
pub struct Observer {
    pub state: PodRuntime,
}

impl Observer {
    /// Fetches what is due. Newly created objects are fetched by id, which avoids a full list.
    pub async fn observe(
        &mut self,
        runtime: &Runtime,
        uid: &str,
        due: &PendingRefresh,
        about: &ExitContext,
    ) -> Result<(), Error> {
        if due.everything || !self.add(runtime, due, about).await? {
            self.refresh(runtime, uid, about).await?;
        }
        Ok(())
    }

    /// Fetches the new objects by id; false if one is missing or has no sandbox.
    async fn add(
        &mut self,
        runtime: &Runtime,
        due: &PendingRefresh,
        about: &ExitContext,
    ) -> Result<bool, Error> {
        let mut state = self.state.clone();
        for id in &due.sandboxes {
            match fetch_sandbox(runtime, id).await? {
                Some(sandbox) => state.put_sandbox(sandbox),
                None => return Ok(false),
            }
        }
        for id in &due.containers {
            let Some(sandbox) = state.sandbox().map(|sandbox| sandbox.id.clone()) else {
                return Ok(false);
            };
            match fetch_instance(runtime, &sandbox, id, about).await? {
                Some(instance) => state.put_instance(instance),
                None => return Ok(false),
            }
        }
        self.state = state;
        Ok(true)
    }

    /// Lists the pod's sandboxes and containers and replaces the cached state.
    async fn refresh(
        &mut self,
        runtime: &Runtime,
        uid: &str,
        about: &ExitContext,
    ) -> Result<(), Error> {
        let selector = HashMap::from([(labels::POD_UID.to_owned(), uid.to_owned())]);
        let sandboxes = runtime.list_pod_sandbox(ListPodSandboxRequest {
            filter: Some(PodSandboxFilter {
                label_selector: selector.clone(),
                ..PodSandboxFilter::default()
            }),
        });
        let containers = runtime.list_containers(ListContainersRequest {
            filter: Some(ContainerFilter {
                label_selector: selector,
                ..ContainerFilter::default()
            }),
        });
        let (sandboxes, containers) = tokio::try_join!(sandboxes, containers)?;
        let mut state = PodRuntime::default();
        for row in &sandboxes.items {
            state.sandboxes.extend(self.sandbox(runtime, row).await?);
        }
        for row in &containers.containers {
            state
                .instances
                .extend(self.instance(runtime, row, about).await?);
        }
        state.sort();
        self.state = state;
        Ok(())
    }

    async fn sandbox(&self, runtime: &Runtime, row: &PodSandbox) -> Result<Option<Sandbox>, Error> {
        let ready = row.state == PodSandboxState::SandboxReady as i32;
        let known = self.state.sandboxes.iter().find(|s| s.id == row.id);
        if let Some(known) = known.filter(|s| s.ready == ready) {
            return Ok(Some(known.clone()));
        }
        fetch_sandbox(runtime, &row.id).await
    }

    async fn instance(
        &self,
        runtime: &Runtime,
        row: &Container,
        about: &ExitContext,
    ) -> Result<Option<ContainerRun>, Error> {
        let state = run_state(row.state);
        let known = self.state.instances.iter().find(|i| i.id == row.id);
        if let Some(known) = known.filter(|i| i.state == state) {
            return Ok(Some(known.clone()));
        }
        fetch_instance(runtime, &row.pod_sandbox_id, &row.id, about).await
    }
}

async fn fetch_sandbox(runtime: &Runtime, id: &str) -> Result<Option<Sandbox>, Error> {
    let request = PodSandboxStatusRequest {
        pod_sandbox_id: id.to_owned(),
        verbose: false,
    };
    let reply = runtime.pod_sandbox_status(request).await;
    let status = found(reply)?.and_then(|reply| reply.status);
    Ok(status.map(|status| read_sandbox(&status)))
}

async fn fetch_instance(
    runtime: &Runtime,
    sandbox: &str,
    id: &str,
    about: &ExitContext,
) -> Result<Option<ContainerRun>, Error> {
    let request = ContainerStatusRequest {
        container_id: id.to_owned(),
        verbose: false,
    };
    let reply = runtime.container_status(request).await;
    let Some(status) = found(reply)?.and_then(|reply| reply.status) else {
        return Ok(None);
    };
    let mut instance = read_instance(sandbox, &status);
    if is_unexplained(&instance) && !about.killed.contains(&instance.id) {
        instance.reason = cause_of(runtime, &instance, about).await;
    }
    if instance.state == RunState::Exited && instance.message.is_empty() {
        instance.message = termination_message(&status).await;
    }
    Ok(Some(instance))
}

/// Whether the container was killed without a known cause.
fn is_unexplained(instance: &ContainerRun) -> bool {
    let was_killed = instance.state == RunState::Exited && instance.exit_code == KILLED;
    was_killed && instance.reason == ANY_ERROR
}

/// The reason for a kill: from the kernel if possible, otherwise by briefly polling the runtime.
async fn cause_of(runtime: &Runtime, killed: &ContainerRun, about: &ExitContext) -> String {
    match about.was_oom_killed(&killed.id) {
        Some(true) => return OUT_OF_MEMORY.to_owned(),
        Some(false) => return killed.reason.clone(),
        None => {}
    }
    let id = killed.id.clone();
    let told = task::spawn_blocking(move || kernel_log::has_oom_kill(&id)).await;
    if matches!(told, Ok(Ok(true))) {
        return OUT_OF_MEMORY.to_owned();
    }
    // The kernel log may be unreadable, or the record may have been overwritten.
    for millis in EXIT_REASON_DELAYS {
        tokio::time::sleep(Duration::from_millis(millis)).await;
        let request = ContainerStatusRequest {
            container_id: killed.id.clone(),
            verbose: false,
        };
        // A failure is harmless: the rest of the status is already known.
        let reply = runtime.container_status(request).await;
        match reply.ok().and_then(|reply| reply.status) {
            Some(status) if status.reason == ANY_ERROR => {}
            Some(status) => return status.reason,
            None => break,
        }
    }
    killed.reason.clone()
}

/// Maps NotFound to `None`: an object may be removed between the list and the status call.
fn found<T>(reply: Result<T, Error>) -> Result<Option<T>, Error> {
    match reply {
        Ok(reply) => Ok(Some(reply)),
        Err(error) if error.is_not_found() => Ok(None),
        Err(error) => Err(error),
    }
}

pub(crate) fn run_state(state: i32) -> RunState {
    match ContainerState::try_from(state) {
        Ok(ContainerState::ContainerCreated) => RunState::Created,
        Ok(ContainerState::ContainerRunning) => RunState::Running,
        Ok(ContainerState::ContainerExited) => RunState::Exited,
        _ => RunState::Unknown,
    }
}

fn time(nanos: i64) -> Option<Timestamp> {
    (nanos > 0)
        .then(|| Timestamp::from_nanosecond(i128::from(nanos)).ok())
        .flatten()
}

fn read_sandbox(status: &PodSandboxStatus) -> Sandbox {
    let ready = status.state == PodSandboxState::SandboxReady as i32;
    let options = status
        .linux
        .as_ref()
        .and_then(|l| l.namespaces.as_ref())
        .and_then(|n| n.options.as_ref());
    let host_network = options.is_some_and(|o| o.network == NamespaceMode::Node as i32);
    let mut ips = Vec::new();
    if let Some(network) = status.network.as_ref().filter(|_| !host_network && ready) {
        let more = network.additional_ips.iter().map(|more| more.ip.clone());
        ips.extend(std::iter::once(network.ip.clone()).chain(more));
        ips.retain(|ip| !ip.is_empty());
    }
    Sandbox {
        id: status.id.clone(),
        attempt: status.metadata.as_ref().map_or(0, |m| m.attempt),
        ready,
        created_at: time(status.created_at).unwrap_or_default(),
        ips,
        host_network,
        shim_group: status.labels.get(crate::shim_groups::LABEL).cloned(),
        is_on_crun: status.runtime_handler == crate::runtime::binaries::CRUN,
    }
}

fn read_instance(sandbox_id: &str, status: &ContainerStatus) -> ContainerRun {
    let state = match crate::runtime::shims::is_stalled_start(&status.message) {
        // It is started again whatever its restart policy, as it has not run.
        true => RunState::Created,
        false => run_state(status.state),
    };
    let text = |map: &HashMap<String, String>, name: &str| map.get(name).cloned();
    let hash = text(&status.annotations, labels::HASH)
        .and_then(|text| u64::from_str_radix(&text, 16).ok())
        .unwrap_or_default();
    let restart_count = text(&status.annotations, labels::RESTART_COUNT)
        .and_then(|text| text.parse().ok())
        .or(status.metadata.as_ref().map(|m| m.attempt))
        .unwrap_or_default();
    let name = text(&status.labels, labels::CONTAINER_NAME)
        .or(status.metadata.as_ref().map(|m| m.name.clone()))
        .unwrap_or_default();
    let ended = state == RunState::Exited;
    let user = status.user.as_ref().and_then(|u| u.linux.as_ref());
    ContainerRun {
        id: status.id.clone(),
        sandbox_id: sandbox_id.to_owned(),
        name,
        hash,
        restart_count,
        state,
        created_at: time(status.created_at).unwrap_or_default(),
        started_at: time(status.started_at).filter(|_| state != RunState::Created),
        finished_at: time(status.finished_at).filter(|_| ended),
        exit_code: if ended { status.exit_code } else { 0 },
        reason: status.reason.clone(),
        message: status.message.clone(),
        image: status
            .image
            .as_ref()
            .map(|i| i.image.clone())
            .unwrap_or_default(),
        image_ref: status.image_ref.clone(),
        devices: crate::host_devices::granted(&status.annotations),
        has_recursive_mounts: status.mounts.iter().any(|mount| mount.recursive_read_only),
        user: user.map(|u| RunUser {
            uid: u.uid,
            gid: u.gid,
            groups: u.supplemental_groups.clone(),
        }),
    }
}

/// The content of the termination message file, or with the fallback policy the tail of the log.
async fn termination_message(status: &ContainerStatus) -> String {
    let annotation = |name: &str| status.annotations.get(name).map(String::as_str);
    let path = annotation(labels::MESSAGE_PATH).unwrap_or_default();
    let falls_back = annotation(labels::MESSAGE_POLICY) == Some("FallbackToLogsOnError")
        && status.exit_code != 0;
    let mount = status
        .mounts
        .iter()
        .find(|m| !path.is_empty() && m.container_path == path);
    let message = match mount {
        Some(mount) => read_tail(Path::new(&mount.host_path), MESSAGE_BYTES).await,
        None => String::new(),
    };
    if message.is_empty() && falls_back && !status.log_path.is_empty() {
        return log_tail(Path::new(&status.log_path)).await;
    }
    message
}

async fn read_tail(path: &Path, limit: usize) -> String {
    let path = path.to_owned();
    let read = task::spawn_blocking(move || tail(&path, limit));
    match read.await {
        Ok(Ok(bytes)) => String::from_utf8_lossy(&bytes).into_owned(),
        _ => String::new(),
    }
}

fn tail(path: &Path, limit: usize) -> std::io::Result<Vec<u8>> {
    use std::io::{Read, Seek, SeekFrom};
    use std::os::unix::fs::OpenOptionsExt;
    // The container may have replaced the file with a FIFO, which would block the open forever.
    let flags = rustix::fs::OFlags::NONBLOCK;
    let mut file = std::fs::File::options()
        .read(true)
        .custom_flags(flags.bits().cast_signed())
        .open(path)?;
    let metadata = file.metadata()?;
    if !metadata.is_file() {
        return Err(std::io::ErrorKind::InvalidInput.into());
    }
    let length = metadata.len();
    file.seek(SeekFrom::Start(length.saturating_sub(limit as u64)))?;
    let mut bytes = Vec::with_capacity(limit);
    file.take(limit as u64).read_to_end(&mut bytes)?;
    Ok(bytes)
}

/// The last lines of a log in CRI format, without its time stamps.
async fn log_tail(path: &Path) -> String {
    // A log line carries some 40 bytes beside its text.
    let text = read_tail(path, LOG_BYTES + LOG_LINES * 64).await;
    strip_log(&text)
}

fn strip_log(text: &str) -> String {
    let mut lines = Vec::new();
    for line in text.lines() {
        let mut parts = line.splitn(4, ' ');
        let (Some(_time), Some(_stream), Some(tag), content) =
            (parts.next(), parts.next(), parts.next(), parts.next())
        else {
            continue;
        };
        let ending = if tag == "F" { "\n" } else { "" };
        lines.push(format!("{}{ending}", content.unwrap_or_default()));
    }
    let skipped = lines.len().saturating_sub(LOG_LINES);
    let text: String = lines.into_iter().skip(skipped).collect();
    let mut start = text.len().saturating_sub(LOG_BYTES);
    while !text.is_char_boundary(start) {
        start += 1;
    }
    text[start..].to_owned()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn log_lines_lose_their_stamps() {
        let text = "2026-01-02T03:04:05.6Z stdout F one\n2026-01-02T03:04:05.7Z stderr P tw\n2026-01-02T03:04:05.8Z stderr F o\n";
        assert_eq!(strip_log(text), "one\ntwo\n");
    }

    #[test]
    fn only_a_kill_without_a_cause_is_looked_into() {
        let ended = |state, exit_code, reason: &str| {
            let status = ContainerStatus {
                state,
                exit_code,
                reason: reason.to_owned(),
                ..ContainerStatus::default()
            };
            is_unexplained(&read_instance("s", &status))
        };
        let exited = ContainerState::ContainerExited as i32;
        assert!(ended(exited, 137, "Error"));
        assert!(!ended(exited, 137, "OOMKilled"));
        assert!(!ended(exited, 1, "Error"));
        assert!(!ended(
            ContainerState::ContainerRunning as i32,
            137,
            "Error"
        ));
    }

    #[test]
    fn times_of_zero_are_none() {
        assert_eq!(time(0), None);
        assert!(time(1_700_000_000_000_000_000).is_some());
    }
}
