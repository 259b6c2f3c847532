//! A worker's state between two plans.

use super::device_watch::PresentDevices;
use super::resize_state::ResizeState;
use super::volume_state::VolumeState;
use crate::allocation::Allocation;
use crate::backoff::Backoff;
use crate::host_devices::DeviceKeys;
use crate::objects::PodObjects;
use crate::observe::{ExitContext, Observer};
use crate::plan::{InFlightWork, Observed, ProbeState, StartFailure, Verdict, crash_key};
use crate::pod::{self, WatchedVersion};
use crate::probes::ProbeKind;
use crate::runtime::selection::RuntimeSelector;
use crate::state::ContainerRun;
use crate::status::CrashLoopDelay;
use jiff::Timestamp;
use k8s_openapi::api::core::v1::{Pod, PodStatus};
use serde_json::Value;
use std::collections::{HashMap, HashSet};
use std::sync::Arc;

#[derive(Default)]
pub(super) struct WorkerState {
    /// With the resources of `allocation`.
    pub pod: Arc<Pod>,
    pub allocation: Allocation,
    pub previous: PodStatus,
    /// The status as the server has it.
    pub reported: Value,
    /// The mirror pod, for a static pod.
    pub mirror: Option<Arc<Pod>>,
    /// Of the Pod, or of its mirror pod.
    pub watched: WatchedVersion,
    pub is_reporting: bool,
    pub report_failures: u32,
    pub crash_loop_delay: CrashLoopDelay,
    pub observer: Observer,
    pub runtime_name: String,
    pub runtime_selector: Option<Arc<RuntimeSelector>>,
    /// Passed to the observer.
    pub exit_context: ExitContext,
    /// The runtime state has been read at least once.
    pub is_observed: bool,
    pub probes: HashMap<String, ProbeState>,
    pub failures: HashMap<String, StartFailure>,
    pub crashes: Backoff,
    pub pulls: Backoff,
    /// When the last back-off event was recorded, by container.
    pub announced: HashMap<String, Timestamp>,
    /// A `NetworkNotReady` event has been recorded.
    pub network_announced: bool,
    pub killed_for_restart: HashSet<String>,
    pub devices: PresentDevices,
    pub resize: ResizeState,
    pub objects: Option<Arc<PodObjects>>,
    pub volumes: VolumeState,
    pub busy: InFlightWork,
    pub verdict: Option<Verdict>,
    pub stopping_since: Option<Timestamp>,
    pub sandbox_failures: u32,
    /// The runtime has been told to stop the newest sandbox.
    pub is_sandbox_stopped: bool,
    /// Attempts to stop or to remove a container or sandbox that failed, by its id.
    pub end_failures: HashMap<String, u32>,
    pub release_failures: u32,
    pub is_gone: bool,
    pub is_reported: bool,
    pub is_purged: bool,
}

fn version(pod: &Pod) -> u64 {
    pod::version(&pod.metadata)
}

fn status_value(pod: &Pod) -> Value {
    let status = pod.status.clone().unwrap_or_default();
    serde_json::to_value(status).unwrap_or(Value::Null)
}

impl WorkerState {
    pub fn new(pod: Arc<Pod>, is_gone: bool) -> Self {
        Self {
            allocation: Allocation::of_spec(&pod),
            resize: ResizeState::new(&pod),
            previous: pod.status.clone().unwrap_or_default(),
            reported: status_value(&pod),
            watched: WatchedVersion(version(&pod)),
            is_sandbox_stopped: pod::is_terminal_phase(pod::phase(&pod)),
            pod,
            is_gone,
            ..Self::default()
        }
    }

    pub fn observed<'a>(
        &'a self,
        host_ips: &'a [String],
        network_ready: bool,
        now: Timestamp,
    ) -> Observed<'a> {
        Observed {
            pod: &self.pod,
            previous: &self.previous,
            runtime: &self.observer.state,
            runtime_name: &self.runtime_name,
            avoids_crun: self
                .runtime_selector
                .as_deref()
                .is_some_and(RuntimeSelector::avoids_crun),
            probes: &self.probes,
            failures: &self.failures,
            crashes: &self.crashes,
            killed_for_restart: &self.killed_for_restart,
            devices: &self.devices,
            actuated: &self.resize.containers,
            inherited: &self.resize.inherited,
            pod_actuated: self.resize.pod.as_ref(),
            resize_pending: self.resize.pending.as_ref(),
            is_pod_resize_due: self.resize.is_pod_resize_due(&self.pod),
            resize_error: self.resize.error.as_deref(),
            volumes: self.volumes.at(now),
            mount_retry_at: self.volumes.retry_at(),
            busy: &self.busy,
            verdict: self.verdict.as_ref(),
            stopping_since: self.stopping_since,
            is_gone: self.is_gone,
            is_reported: self.is_reported,
            is_purged: self.is_purged,
            network_ready,
            host_ips,
            now,
        }
    }

    /// Handles a copy of the Pod from the watch.
    pub fn accept_pod(&mut self, pod: Arc<Pod>) {
        if self.watched.supersedes(&pod.metadata, &self.pod.metadata) {
            self.store_pod(pod);
        }
    }

    fn store_pod(&mut self, pod: Arc<Pod>) {
        let metadata = |pod: &Pod| {
            let metadata = &pod.metadata;
            (metadata.labels.clone(), metadata.annotations.clone())
        };
        let shows_itself = pod::spec(&pod).volumes.iter().flatten().any(|v| {
            v.downward_api.is_some()
                || v.projected
                    .iter()
                    .flat_map(|p| p.sources.iter().flatten())
                    .any(|s| s.downward_api.is_some())
        });
        // An ephemeral container may be the first to use a volume.
        let uses_more = pod::used_volumes(&pod).count() > pod::used_volumes(&self.pod).count();
        if uses_more || shows_itself && metadata(&pod) != metadata(&self.pod) {
            self.volumes.invalidate();
        }
        // A corrected image need not wait out the back-off of the wrong one.
        let image = |pod: &Pod, name: &str| pod::find_container(pod, name)?.1.image.clone();
        self.failures
            .retain(|name, _| image(&pod, name) == image(&self.pod, name));

        self.reported = status_value(&pod);
        self.pod = self.allocation.apply(pod);
    }

    /// Handles the result of a resize's admission. A downward API volume may show the resources.
    pub fn accept_allocation(&mut self, allocation: Allocation) {
        if allocation != self.allocation {
            self.pod = allocation.apply(Arc::clone(&self.pod));
            self.allocation = allocation;
            self.volumes.invalidate();
        }
    }

    /// The uid of the API object: the Pod's, or its mirror pod's if it is static.
    pub fn api_uid(&self) -> Option<&str> {
        if pod::is_static(&self.pod) {
            self.mirror.as_deref().map(pod::uid)
        } else {
            Some(pod::uid(&self.pod))
        }
    }

    /// Handles a created, updated or deleted mirror pod. That of an earlier manifest counts as none.
    pub fn accept_mirror(&mut self, mirror: Option<Arc<Pod>>) {
        let mirror = mirror.filter(|copy| pod::is_mirror_of(copy, &self.pod));
        if let Some(new) = &mirror {
            let known = self
                .mirror
                .as_ref()
                .filter(|old| pod::uid(old) == pod::uid(new));
            if !self
                .watched
                .supersedes(&new.metadata, &known.unwrap_or(new).metadata)
            {
                return;
            }
        }
        self.store_mirror(mirror);
    }

    fn store_mirror(&mut self, mirror: Option<Arc<Pod>>) {
        self.reported = mirror.as_deref().map_or(Value::Null, status_value);
        self.mirror = mirror;
    }

    /// Handles the response to a status write, which the watch may have overtaken.
    pub fn accept_report(&mut self, pod: Option<Box<Pod>>) {
        self.is_reporting = false;
        match pod {
            Some(pod) => {
                self.report_failures = 0;
                let is_newer = |known: &Pod| {
                    pod::uid(known) == pod::uid(&pod) && version(known) > version(&pod)
                };
                if is_newer(self.mirror.as_ref().unwrap_or(&self.pod)) {
                    return;
                }
                if pod::is_static(&self.pod) {
                    self.store_mirror(Some(Arc::from(pod)));
                } else {
                    self.store_pod(pod::sanitize_source(Arc::from(pod)));
                }
            }
            None => self.report_failures += 1,
        }
    }

    /// Handles a changed ConfigMap or Secret: volumes need an update, and containers with a
    /// configuration error may start now.
    pub fn objects_changed(&mut self) {
        self.volumes.invalidate();
        self.failures
            .retain(|_, failure| failure.reason != "CreateContainerConfigError");
    }

    /// Handles a scan of the host devices. A container that has failed for want of one need not wait out its back-off.
    pub fn accept_devices(&mut self, present: PresentDevices) {
        let is_new = |(name, keys): (&String, &DeviceKeys)| {
            !keys.is_empty() && self.devices.get(name) != Some(keys)
        };
        if present.iter().any(is_new) {
            self.crashes = Backoff::default();
            self.objects_changed();
        }
        self.devices = present;
    }

    pub fn record_probe(&mut self, container_id: String, kind: ProbeKind, verdict: bool) {
        let state = self.probes.entry(container_id).or_default();
        match kind {
            ProbeKind::Startup => state.startup = Some(verdict),
            ProbeKind::Liveness => state.liveness = Some(verdict),
            ProbeKind::Readiness => state.readiness = Some(verdict),
        }
    }

    /// Drops the state of removed runs, and restores that of newly found runs from the reported
    /// status.
    pub fn sync_runs(&mut self) {
        let state = &self.observer.state;
        self.resize
            .containers
            .retain(|id, _| state.instances.iter().any(|i| i.id == *id));
        self.resize
            .inherited
            .retain(|id, _| state.instances.iter().any(|i| i.id == *id));
        self.probes
            .retain(|id, _| state.instances.iter().any(|i| i.id == *id));
        self.killed_for_restart
            .retain(|id| state.instances.iter().any(|run| run.id == *id));
        self.end_failures.retain(|id, _| {
            let is_sandbox = state.sandboxes.iter().any(|s| s.id == *id);
            is_sandbox || state.instances.iter().any(|i| i.id == *id)
        });
        for run in state.live() {
            if self.resize.containers.contains_key(&run.id) {
                continue;
            }
            let rows = self.previous.container_statuses.iter().flatten();
            let init = self.previous.init_container_statuses.iter().flatten();
            let known = rows.chain(init).find(|row| {
                let id = row.container_id.as_deref().unwrap_or_default();
                row.name == run.name && id.ends_with(&run.id)
            });
            if known.is_some_and(|row| row.started == Some(true)) {
                let probes = self.probes.entry(run.id.clone()).or_default();
                probes.startup = Some(true);
            }
            let asked = || {
                let container = pod::find_container(&self.pod, &run.name)?.1;
                container.resources.clone()
            };
            let has = known.and_then(|row| row.resources.clone());
            let has = has.or_else(asked).unwrap_or_default();
            let of_pod = pod::spec(&self.pod).resources.clone();
            self.resize.note(run.id.clone(), has, of_pod);
        }
    }

    /// Records the result of stopping or removing a container or sandbox.
    pub fn record_stop_result(&mut self, id: &str, ok: bool) {
        if ok {
            self.end_failures.remove(id);
        } else {
            *self.end_failures.entry(id.to_owned()).or_default() += 1;
        }
    }

    pub fn end_failures_of(&self, id: &str) -> u32 {
        self.end_failures.get(id).copied().unwrap_or_default()
    }

    /// The newest sandbox, if it has died by itself. It holds its address and host ports until it is stopped.
    pub fn dead_sandbox(&self) -> Option<String> {
        let newest = self.observer.state.sandboxes.first()?;
        (!newest.ready && !self.is_sandbox_stopped).then(|| newest.id.clone())
    }

    /// The ids and names of the newest runs.
    pub fn runs_of(&self, names: &[String]) -> Vec<(String, String)> {
        let state = &self.observer.state;
        names
            .iter()
            .filter_map(|name| Some((state.latest(name)?.id.clone(), name.clone())))
            .collect()
    }

    pub fn instance(&self, id: &str) -> Option<&ContainerRun> {
        self.observer.state.instances.iter().find(|i| i.id == id)
    }

    /// Each restart of a container that ended makes the next one wait longer.
    pub fn record_restarts(&mut self, names: &[String], now: Timestamp) {
        for name in names {
            let mut exits = self.observer.state.exits(name);
            let Some(exited) = exits.next() else {
                continue;
            };
            // As upstream, the kill of a first run begins no back-off.
            if self.killed_for_restart.contains(&exited.id) && exits.next().is_none() {
                continue;
            }
            let Some((_, container)) = pod::find_container(&self.pod, name) else {
                continue;
            };
            self.crashes
                .advance(&crash_key(&container), exited.ended_at(), now);
        }
    }
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use super::*;
    use crate::fixture::{instance, pod_of};
    use crate::plan::plan_pod;
    use crate::state::RunState;
    use serde_json::json;

    /// The agent was started anew while a sidecar ran, and the container beside it has crashed.
    #[test]
    fn a_sidecar_that_had_started_before_the_agent_has_started() {
        let sidecar =
            json!({"name": "side", "restartPolicy": "Always", "startupProbe": {"exec": {}}});
        let mut pod =
            pod_of(json!({"initContainers": [sidecar], "containers": [{"name": "main"}]}));
        let row = json!({"name": "side", "image": "", "imageID": "", "ready": true, "restartCount": 0,
                         "started": true, "containerID": "containerd://side"});
        pod.status = serde_json::from_value(json!({"initContainerStatuses": [row]})).unwrap();
        let mut memory = WorkerState::new(Arc::new(pod), false);
        memory.volumes.phase = crate::plan::VolumePhase::Mounted;
        memory.observer.state.sandboxes.push(crate::state::Sandbox {
            id: "s0".into(),
            attempt: 0,
            ready: true,
            created_at: Timestamp::UNIX_EPOCH,
            ips: vec!["10.42.0.7".into()],
            host_network: false,
            shim_group: None,
            is_on_crun: false,
        });
        let hash = pod::container_hash(&pod::find_container(&memory.pod, "side").unwrap().1);
        let run = ContainerRun {
            hash,
            ..instance("side", RunState::Running)
        };
        memory.observer.state.instances.push(run);
        memory.sync_runs();
        let plan = plan_pod(&memory.observed(&[], true, Timestamp::now()));
        let actions: Vec<String> = plan.actions.iter().map(ToString::to_string).collect();
        assert_eq!(actions, ["start main"]);
    }

    #[test]
    fn late_copies_of_a_pod_are_ignored_but_a_restored_one_is_believed() {
        let at = |version: &str| {
            let mut pod = pod_of(json!({"containers": []}));
            pod.metadata.resource_version = Some(version.to_owned());
            pod.status.get_or_insert_default().message = Some(version.to_owned());
            pod
        };
        let mut memory = WorkerState::new(Arc::new(at("10")), false);
        memory.accept_report(Some(Box::new(at("30"))));
        memory.accept_pod(Arc::new(at("20")));
        assert_eq!(memory.reported["message"], "30");
        memory.accept_pod(Arc::new(at("50")));
        memory.accept_report(Some(Box::new(at("40"))));
        assert_eq!(memory.reported["message"], "50");
        memory.accept_pod(Arc::new(at("20")));
        assert_eq!(memory.reported["message"], "20");

        let mirror = |version: &str, of: &str| {
            let mut copy = at(version);
            copy.metadata.annotations = Some([(pod::CONFIG_MIRROR.into(), of.into())].into());
            Some(Arc::new(copy))
        };
        let mut memory = WorkerState::new(Arc::new(at("")), false);
        let uid = pod::uid(&memory.pod).to_owned();
        for version in ["50", "20"] {
            memory.accept_mirror(mirror(version, &uid));
            assert_eq!(memory.reported["message"], version);
        }
        memory.accept_mirror(mirror("60", "an earlier manifest"));
        assert!(memory.mirror.is_none());
    }

    #[test]
    fn failures_to_stop_count_until_one_succeeds_or_it_is_gone() {
        let mut memory = WorkerState::default();
        memory
            .observer
            .state
            .instances
            .push(instance("a", RunState::Running));
        for id in ["a", "a", "gone"] {
            memory.record_stop_result(id, false);
        }
        memory.sync_runs();
        assert_eq!(
            (memory.end_failures_of("a"), memory.end_failures_of("gone")),
            (2, 0)
        );
        memory.record_stop_result("a", true);
        assert_eq!(memory.end_failures_of("a"), 0);
    }

    #[test]
    fn a_resize_updates_the_downward_api_volumes() {
        let with_limit = |memory: &str| {
            let container = json!({"name": "main", "resources": {"limits": {"memory": memory}}});
            let volumes = json!([{"name": "v", "downwardAPI": {}}]);
            Arc::new(pod_of(
                json!({"containers": [container], "volumes": volumes}),
            ))
        };
        let mut memory = WorkerState::new(with_limit("1Gi"), false);
        memory.volumes.phase = crate::plan::VolumePhase::Mounted;
        memory.accept_allocation(Allocation::of_spec(&with_limit("2Gi")));
        assert_eq!(memory.volumes.phase, crate::plan::VolumePhase::Stale);
    }

    #[test]
    fn runs_that_outlast_the_back_off_restart_at_once_after_a_kill() {
        for (seconds, expected) in [(15, [0, 0, 0, 20]), (3, [0, 0, 10, 20]), (50, [0; 4])] {
            let pod = pod_of(json!({"containers": [{"name": "a"}]}));
            let mut memory = WorkerState::new(Arc::new(pod), false);
            let mut now = Timestamp::UNIX_EPOCH;
            let pauses = [0, 1, 2, 3].map(|count| {
                now += jiff::SignedDuration::from_secs(seconds);
                let run = ContainerRun {
                    name: "a".to_owned(),
                    restart_count: count,
                    finished_at: Some(now),
                    ..instance(&count.to_string(), RunState::Exited)
                };
                memory.killed_for_restart.insert(run.id.clone());
                memory.observer.state.put_instance(run);

                let killed_at = now;
                now = crate::plan::in_crash_backoff(&memory.observed(&[], true, now), "a")
                    .unwrap_or(now);
                memory.record_restarts(&["a".to_owned()], now);
                now.duration_since(killed_at).as_secs()
            });
            assert_eq!(pauses, expected, "runs of {seconds} s");
        }
    }

    #[test]
    fn a_corrected_image_is_pulled_at_once() {
        let with = |image: &str| {
            let containers = json!([{"name": "a", "image": image}, {"name": "b", "image": "typo"}]);
            Arc::new(pod_of(json!({"containers": containers})))
        };
        let failure = StartFailure {
            reason: crate::status::ERR_IMAGE_PULL.to_owned(),
            message: String::new(),
            at: Timestamp::UNIX_EPOCH,
            retry_at: Timestamp::UNIX_EPOCH,
        };
        let mut memory = WorkerState::new(with("typo"), false);
        memory.failures = ["a", "b"]
            .map(|name| (name.to_owned(), failure.clone()))
            .into();

        memory.accept_pod(with("right"));
        assert_eq!(Vec::from_iter(memory.failures.keys()), ["b"]);
    }
}
