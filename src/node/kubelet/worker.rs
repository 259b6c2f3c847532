//! The pod worker: observes, calls the planner and executes its actions.
//!
//! A worker owns all state of its pod. It sleeps until mail arrives (a change of the Pod, the
//! runtime or a probe verdict), a job ends, or the planner's wake time is reached. Jobs run as
//! separate tasks, so that a long pull or grace period never blocks it. When the agent stops the
//! worker just exits: containers keep running, and the next worker finds them by their labels.
//! Upstream counterpart: `pod_workers`.

mod device_watch;
pub(crate) mod disk;
pub(crate) mod jobs;
pub(crate) mod mailbox;
mod memory_limits;
mod pod_state;
mod probing;
mod resize_state;
mod volume_state;

use crate::context::Context;
use crate::dirs::PodDirs;
use crate::docker::interruption;
use crate::manager::{PodView, PodViews};
use crate::observe::PendingRefresh;
use crate::plan::{Action, Plan, StartFailure, VolumePhase, plan_pod};
use crate::pod;
use crate::qos;
use crate::start::{ContainerStartError, StartProgress, StartSequence};
use crate::status::{self, ERR_IMAGE_PULL, status_patch};
use crate::volumes::certificate::PodCertificates;
use device_watch::DeviceWatch;
use disk::PodFileLock;
use jiff::{SignedDuration, Timestamp};
use jobs::{JobContext, JobResult, KillRequest};
use k8s_openapi::api::core::v1::{ContainerStatus, Pod};
use mailbox::{Mail, Mailbox};
use pod_state::WorkerState;
use sampan_util::{Shutdown, task};
use serde_json::Value;
use std::future::Future;
use std::sync::Arc;
use std::time::{Duration, Instant};
use tokio::task::{AbortHandle, JoinError, JoinSet};

/// Between attempts at a start that failed for other reasons than the image.
const START_RETRY: SignedDuration = SignedDuration::from_secs(10);
/// Between two events about a back-off that lasts.
const BACKOFF_REMINDER: SignedDuration = SignedDuration::from_secs(12);
/// Retry interval while the runtime does not respond.
const REFRESH_RETRY: Duration = Duration::from_secs(1);

/// Why a worker exited.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum WorkerExit {
    /// The pod and all its traces are gone, or the agent stops.
    Retired,
    /// A job panicked. Its progress is unknown, so a new worker must resume from the runtime's
    /// state.
    Broken,
}

pub struct Worker {
    context: Arc<Context>,
    mailbox: Arc<Mailbox>,
    views: Arc<PodViews>,
    dirs: PodDirs,
    disk: Arc<PodFileLock>,
    memory: WorkerState,
    jobs: JoinSet<JobResult>,
    /// Handles of jobs that a stop cancels.
    cancellable: Vec<AbortHandle>,
    start_call: Arc<tokio::sync::Mutex<()>>,
    probing: probing::Probing,
    devices: DeviceWatch,
    is_retired: bool,
    due: PendingRefresh,
    wake_at: Option<Timestamp>,
    /// Until the Pod runs. `None` for one that an earlier kubelet has begun to start.
    first_seen: Option<Instant>,
    /// When a Pod that this kubelet has started began to run.
    running_since: Option<Instant>,
}

impl Worker {
    pub fn new(
        context: Arc<Context>,
        views: Arc<PodViews>,
        mailbox: Arc<Mailbox>,
        pod: Arc<Pod>,
        is_gone: bool,
    ) -> Self {
        let mut memory = WorkerState::new(Arc::clone(&pod), is_gone);
        memory.runtime_name = context.settings.runtime_name.clone();
        memory.runtime_selector = context.settings.runtime_selector.clone();
        memory.exit_context.cgroup = context.cgroups.clone().map(|cgroups| {
            let path = cgroups.pod_path(qos::class(&pod), pod::uid(&pod));
            (cgroups, path)
        });
        Self {
            dirs: context.dirs.of(&pod),
            disk: Arc::default(),
            memory,
            jobs: JoinSet::new(),
            cancellable: Vec::new(),
            start_call: Arc::default(),
            probing: probing::Probing::default(),
            devices: DeviceWatch::default(),
            is_retired: false,
            due: PendingRefresh {
                everything: true,
                ..PendingRefresh::default()
            },
            wake_at: None,
            first_seen: Some(Instant::now()),
            running_since: None,
            context,
            mailbox,
            views,
        }
    }

    /// Runs until the pod and all its traces are gone, or until shutdown.
    pub async fn run(mut self, shutdown: Shutdown) -> WorkerExit {
        let mut network = self.context.network.clone();
        let mut token_key = self.context.token_key.changes();
        let mut device_health = self.context.dra.health.changes();
        self.watch_objects();
        loop {
            self.take_mail();
            while let Some(done) = self.jobs.try_join_next() {
                if !self.accept(done) {
                    return WorkerExit::Broken;
                }
            }
            if self.due.is_pending() {
                self.refresh().await;
            }
            if let Some(present) = self
                .devices
                .scan(&self.memory.pod, &self.context.watcher)
                .await
            {
                self.memory.accept_devices(present);
            }
            self.step();
            if self.is_retired {
                return WorkerExit::Retired;
            }
            tokio::select! {
                () = self.mailbox.notified() => {}
                Some(done) = self.jobs.join_next() => {
                    if !self.accept(done) {
                        return WorkerExit::Broken;
                    }
                }
                () = until(self.wake_at) => {}
                () = self.devices.changed() => {}
                Ok(()) = network.changed() => {}
                Ok(()) = device_health.changed() => {}
                Ok(()) = token_key.changed() => self.memory.volumes.invalidate(),
                () = shutdown.wait() => return WorkerExit::Retired,
            }
        }
    }

    /// Handles a finished job; false if it panicked.
    fn accept(&mut self, done: Result<JobResult, JoinError>) -> bool {
        match done {
            Ok(done) => {
                // Process the job's progress reports before its result.
                self.take_mail();
                self.finish(done);
            }
            Err(error) if error.is_panic() => {
                let pod = pod::describe(&self.memory.pod);
                tracing::error!(%pod, %error, "a pod worker task panicked");
                return false;
            }
            // `cancel_start` has already cleared the cancelled job's in-flight state.
            Err(_) => {}
        }
        true
    }

    fn scope(&self) -> JobContext {
        JobContext {
            context: Arc::clone(&self.context),
            pod: Arc::clone(&self.memory.pod),
            dirs: self.dirs.clone(),
            disk: Arc::clone(&self.disk),
        }
    }

    /// Watches what the pod refers to; a changed reference starts with a new watch.
    fn watch_objects(&mut self) {
        let wanted = crate::objects::references(&self.memory.pod);
        let is_current = self
            .memory
            .objects
            .as_ref()
            .is_some_and(|held| held.references == wanted);
        if is_current || self.memory.is_gone {
            return;
        }
        let wake = self.volume_waker();
        let held = self.context.objects.watch_for(&self.memory.pod, &wake);
        self.memory.objects = Some(Arc::new(held));
    }

    /// A callback that makes the worker set up the volumes again.
    fn volume_waker(&self) -> crate::objects::Wake {
        let mailbox = Arc::clone(&self.mailbox);
        Arc::new(move || mailbox.put(|mail| mail.objects_changed = true))
    }

    async fn refresh(&mut self) {
        let uid = pod::uid(&self.memory.pod).to_owned();
        let (observer, known) = (&mut self.memory.observer, &mut self.memory.exit_context);
        let before = interruption::is_requested(&self.memory.pod).then(|| observer.state.clone());
        match observer
            .observe(&self.context.runtime, &uid, &self.due, known)
            .await
        {
            Ok(()) => {
                if let Some(before) = &before {
                    let before = self.memory.is_observed.then_some(before);
                    interruption::mark(
                        &self.memory.pod,
                        before,
                        &mut observer.state,
                        &known.killed,
                    );
                }
                let instances = &observer.state.instances;
                known
                    .killed
                    .retain(|id| instances.iter().any(|instance| instance.id == *id));
                self.due = PendingRefresh::default();
                if !self.memory.is_observed && !observer.state.sandboxes.is_empty() {
                    self.first_seen = None;
                }
                self.memory.is_observed = true;
                self.context.relister.record(&uid, &observer.state);
                self.memory.sync_runs();
            }
            Err(error) => {
                tracing::debug!(pod = %pod::describe(&self.memory.pod), %error, "the container runtime is not responding");
            }
        }
    }

    fn take_mail(&mut self) {
        let mail: Mail = self.mailbox.take();
        if let Some(pod) = mail.pod {
            self.memory.accept_pod(pod);
            self.watch_objects();
        }
        if let Some(mirror) = mail.mirror {
            self.memory.accept_mirror(mirror);
        }
        self.memory.is_gone |= mail.is_gone;
        self.due.everything |= mail.runtime_changed;
        if let Some(verdict) = mail.verdict {
            self.memory.verdict.get_or_insert(verdict);
        }
        if let Some((allocation, pending)) = mail.resize {
            self.memory.accept_allocation(allocation);
            self.memory.resize.pending = pending;
        }
        if mail.objects_changed {
            self.memory.objects_changed();
        }
        for (container_id, kind, verdict) in mail.probes {
            self.memory.record_probe(container_id, kind, verdict);
        }
        for progress in mail.progress {
            self.accept_progress(progress);
        }
    }

    fn accept_progress(&mut self, progress: StartProgress) {
        match progress {
            StartProgress::Running(run) => {
                self.due.containers.push(run.id.clone());
                self.devices.invalidate();
                let resize = &mut self.memory.resize;
                resize.note(run.id, run.resources, run.pod_resources);
            }
            StartProgress::Started(name) => {
                self.memory.busy.starting.remove(&name);
                self.memory.failures.remove(&name);
            }
            StartProgress::Failed(name, failure) => {
                self.due.everything = true;
                self.memory.busy.starting.remove(&name);
                self.record_failure(name, failure);
            }
        }
    }

    fn record_failure(&mut self, name: String, failure: ContainerStartError) {
        let now = Timestamp::now();
        let mut retry_at = now + START_RETRY;
        if failure.reason == ERR_IMAGE_PULL {
            let image = pod::find_container(&self.memory.pod, &name)
                .and_then(|(_, c)| c.image.clone())
                .unwrap_or_default();
            self.memory.pulls.advance(&image, now, now);
            retry_at = now + self.memory.pulls.delay(&image);
        }
        let failure = StartFailure {
            reason: failure.reason,
            message: failure.message,
            at: now,
            retry_at,
        };
        self.memory.failures.insert(name, failure);
    }

    fn finish(&mut self, done: JobResult) {
        let memory = &mut self.memory;
        let busy = &mut memory.busy;
        match done {
            JobResult::Mounted(outcome) => {
                busy.mounting = false;
                if outcome.is_complete && memory.volumes.mounted.is_empty() {
                    crate::updates::report_adopted(
                        &self.context,
                        &memory.pod,
                        &outcome.volumes,
                        &memory.observer.state,
                    );
                }
                memory.volumes.finish(*outcome, Timestamp::now());
            }
            JobResult::SandboxCreated(result) => {
                busy.creating_sandbox = false;
                memory.is_sandbox_stopped &= result.is_err();
                // A replacement has stopped the previous sandbox, which needs a full refresh.
                let is_first = memory.observer.state.sandboxes.is_empty();
                match result {
                    Ok(ref id) if is_first => self.due.sandboxes.push(id.clone()),
                    _ => self.due.everything = true,
                }
                memory.sandbox_failures = match result {
                    Ok(_) => 0,
                    Err(()) => memory.sandbox_failures + 1,
                };
            }
            JobResult::Started(names) => {
                for name in names {
                    // No result was reported for this container, so check the runtime.
                    self.due.everything |= busy.starting.remove(&name);
                }
            }
            JobResult::PreStopEnded(id) => {
                busy.pre_stop_hooks.insert(id, false);
            }
            JobResult::Killed(id, ok) => {
                busy.killing.remove(&id);
                memory.record_stop_result(&id, ok);
                self.due.everything = true;
            }
            JobResult::SandboxStopped(id, ok) => {
                busy.stopping_sandboxes.remove(&id);
                memory.is_sandbox_stopped = ok;
                memory.record_stop_result(&id, ok);
                self.due.everything = true;
            }
            JobResult::Removed(id, ok) => {
                busy.removing.remove(&id);
                memory.record_stop_result(&id, ok);
                self.due.everything = true;
            }
            JobResult::Resized(outcome) => {
                busy.resizing = false;
                memory.resize.finish(*outcome);
            }
            JobResult::Released(ok) => {
                busy.releasing = false;
                if ok {
                    memory.volumes.release();
                } else {
                    memory.release_failures += 1;
                }
            }
            // Do not delete again after a success; finalizers may keep the object for a while.
            JobResult::Deleted(ok) => {
                busy.deleting = ok;
                memory.release_failures += u32::from(!ok);
            }
            JobResult::Purged(ok) => {
                busy.purging = false;
                memory.is_purged = ok;
                memory.release_failures += u32::from(!ok);
                self.due.everything |= !ok;
            }
            JobResult::Reported(pod) => memory.accept_report(pod),
        }
    }

    /// Plans, reports, executes.
    fn step(&mut self) {
        if !self.memory.is_observed {
            self.wake_after(REFRESH_RETRY);
            return;
        }
        let now = Timestamp::now();
        let mut plan = self.plan(now);
        // Whether the server has the terminal status is known only now, and the plan may depend on
        // it.
        if self.note_reported(&plan) {
            plan = self.plan(now);
        }
        self.wake_at = plan.wake_at;
        if let Some(at) = self.memory.volumes.next_renewal(now)
            && plan.stop.is_none()
        {
            self.wake_at = Some(self.wake_at.map_or(at, |earlier| earlier.min(at)));
        }
        if self.due.is_pending() {
            self.wake_after(REFRESH_RETRY);
        }
        if let Some(stop) = &plan.stop {
            if let Some(late) = &plan.late
                && self.memory.stopping_since.is_none()
            {
                let (reason, message) = (late.reason.clone(), late.message.clone());
                let recorder = &self.context.recorder;
                recorder.normal(&*self.memory.pod, reason, message);
            }
            self.memory.stopping_since.get_or_insert(stop.since);
        }
        self.announce_backoff(&plan);
        self.announce_network(&plan);
        self.report(&plan);
        self.publish();
        let stops = plan.stop.is_some();
        let mailbox = &self.mailbox;
        self.probing
            .follow(&self.context, &self.memory, mailbox, stops);
        for action in plan.actions {
            self.execute(action, now);
        }
    }

    fn plan(&self, now: Timestamp) -> Plan {
        let host_ips = &self.context.downward_api.host_ips;
        let network_ready = self.context.network_ready();
        let memory = &self.memory;
        let mut plan = plan_pod(&memory.observed(host_ips, network_ready, now));
        let dra = &self.context.dra;
        dra.add_health(&memory.pod, &self.dirs, &memory.previous, &mut plan.status);
        plan
    }

    /// Updates whether the server has the terminal status; true if that has just become so.
    fn note_reported(&mut self, plan: &Plan) -> bool {
        let phase = plan.status.phase.as_deref().unwrap_or_default();
        let is_reported = pod::is_terminal_phase(phase) && self.status_patch(plan).is_none();
        let is_news = is_reported && !self.memory.is_reported;
        self.memory.is_reported = is_reported;
        is_news
    }

    /// The patch that brings the server's status up to the plan's, if any.
    fn status_patch(&self, plan: &Plan) -> Option<Value> {
        let wanted = serde_json::to_value(&plan.status).unwrap_or(Value::Null);
        status_patch(self.memory.api_uid()?, &self.memory.reported, &wanted)
    }

    fn wake_after(&mut self, delay: Duration) {
        let delay = SignedDuration::try_from(delay).unwrap_or_default();
        let at = Timestamp::now() + delay;
        self.wake_at = Some(self.wake_at.map_or(at, |earlier| earlier.min(at)));
    }

    /// Records one event for a pod that waits for the network.
    fn announce_network(&mut self, plan: &Plan) {
        let problem = match &*self.context.network.borrow() {
            Err(problem) if plan.waits_for_network => problem.clone(),
            _ => return,
        };
        if !std::mem::replace(&mut self.memory.network_announced, true) {
            let message = format!("network is not ready: {problem}");
            let pod = &*self.memory.pod;
            self.context
                .recorder
                .warning(pod, "NetworkNotReady", message);
        }
    }

    /// Records crash and pull back-off events when they begin and repeatedly while they last: users
    /// read from the event count that the back-off continues.
    fn announce_backoff(&mut self, plan: &Plan) {
        let now = Timestamp::now();
        for (name, _) in &plan.backing_off {
            if self.is_event_due(name, now) {
                let pod = pod::describe(&self.memory.pod);
                let message = format!("Back-off restarting failed container {name} in pod {pod}");
                self.record_backoff(name, true, "BackOff", message);
            }
        }
        let failures = self.memory.failures.iter();
        let pulls: Vec<String> = failures
            .filter(|(_, f)| f.reason == ERR_IMAGE_PULL)
            .filter(|(_, f)| now >= f.at + status::PULL_ERROR_SHOWN && now < f.retry_at)
            .map(|(name, _)| name.clone())
            .collect();
        for name in &pulls {
            if self.is_event_due(name, now) {
                let image = pod::find_container(&self.memory.pod, name)
                    .and_then(|(_, c)| c.image.clone())
                    .unwrap_or_default();
                let message = format!("Back-off pulling image {image:?}");
                self.record_backoff(name, false, "BackOff", message);
                let message = "Error: ImagePullBackOff".to_owned();
                self.record_backoff(name, true, "Failed", message);
            }
        }
        let lasting = |name: &String| {
            pulls.contains(name) || plan.backing_off.iter().any(|(other, _)| other == name)
        };
        self.memory.announced.retain(|name, _| lasting(name));
    }

    /// Whether a back-off event is due. If so marks it as recorded; always schedules the next
    /// reminder.
    fn is_event_due(&mut self, name: &str, now: Timestamp) -> bool {
        let told = self.memory.announced.get(name).copied();
        let due = told.is_none_or(|at| now >= at + BACKOFF_REMINDER);
        let at = if due { now } else { told.unwrap_or(now) };
        self.memory.announced.insert(name.to_owned(), at);
        let next = at + BACKOFF_REMINDER;
        self.wake_at = Some(self.wake_at.map_or(next, |earlier| earlier.min(next)));
        due
    }

    fn record_backoff(&self, name: &str, warning: bool, reason: &str, message: String) {
        let about = crate::events::container_reference(&self.memory.pod, name);
        self.context
            .recorder
            .record(about, warning, reason, message);
    }

    /// Writes the status if the server has another one; one write at a time.
    fn report(&mut self, plan: &Plan) {
        let ended = &self.views.ended;
        ended.count(&self.memory.previous, &plan.status);
        self.memory.previous = plan.status.clone();
        let is_running = plan.status.phase.as_deref() == Some("Running");
        if let Some(first_seen) = self.first_seen.take_if(|_| is_running) {
            crate::metrics::POD_STARTS.observe(first_seen.elapsed());
            self.running_since = Some(Instant::now());
        }
        if self.memory.is_gone {
            return;
        }
        if self.memory.is_reporting {
            return;
        }
        let Some(patch) = self.status_patch(plan) else {
            return;
        };
        if let Some(delay) = self
            .first_report_delay(plan)
            .or_else(|| self.readiness_delay(plan))
            .or_else(|| self.report_delay(plan))
        {
            self.wake_after(delay);
            return;
        }
        self.memory.is_reporting = true;
        let failures = self.memory.report_failures;
        let job = self.scope().report(patch, failures);
        self.jobs.spawn(task::boxed(job));
    }

    /// The first status of a new Pod waits briefly for its address, which saves a synced write.
    fn first_report_delay(&self, plan: &Plan) -> Option<Duration> {
        const MAX_DELAY: Duration = Duration::from_secs(1);

        let is_new = self.memory.reported["startTime"].is_null()
            && plan.status.pod_ip.is_none()
            && plan.stop.is_none();
        MAX_DELAY.checked_sub(self.first_seen.filter(|_| is_new)?.elapsed())
    }

    /// The status that says that a Pod runs waits briefly for its readiness probe, which saves a synced write. An address
    /// never waits: NetworkPolicies admit the Pod by it.
    fn readiness_delay(&self, plan: &Plan) -> Option<Duration> {
        const MAX_DELAY: Duration = Duration::from_millis(300);

        let containers = || plan.status.container_statuses.iter().flatten();
        let is_running =
            |status: &ContainerStatus| status.state.iter().any(|state| state.running.is_some());
        let awaits_probe = containers().all(is_running)
            && containers().any(|status| !status.ready)
            && self.memory.reported["phase"] == "Pending"
            && self.memory.reported["podIP"].as_str() == plan.status.pod_ip.as_deref()
            && plan.stop.is_none();
        MAX_DELAY.checked_sub(self.running_since.filter(|_| awaits_probe)?.elapsed())
    }

    /// How long a metered node may still hold back the status of a Pod in a crash loop.
    fn report_delay(&mut self, plan: &Plan) -> Option<Duration> {
        if !self.context.settings.is_metered() || plan.stop.is_some() {
            return None;
        }
        let wanted = serde_json::to_value(&plan.status).ok()?;
        let memory = &mut self.memory;
        let delay = &mut memory.crash_loop_delay;
        delay.remaining(&memory.reported, &wanted, Instant::now())
    }

    fn publish(&self) {
        let memory = &self.memory;
        self.views.put(
            pod::uid(&memory.pod),
            PodView {
                pod: Arc::clone(&memory.pod),
                status: memory.previous.clone(),
                runtime: memory.observer.state.clone(),
                logs: self.dirs.logs.clone(),
                volumes: memory.volumes.mounted.clone(),
                is_released: memory.volumes.phase == VolumePhase::Released,
            },
        );
    }

    fn spawn(&mut self, job: impl Future<Output = JobResult> + Send + 'static) -> AbortHandle {
        self.jobs.spawn(task::boxed(job))
    }

    fn execute(&mut self, action: Action, now: Timestamp) {
        tracing::debug!(pod = %pod::describe(&self.memory.pod), %action, "act");
        let scope = self.scope();
        let failures = self.memory.release_failures;
        match action {
            Action::Mount => self.mount(scope),
            Action::CreateSandbox { attempt, replaces } => {
                self.memory.busy.creating_sandbox = true;
                let failures = self.memory.sandbox_failures;
                self.spawn(scope.create_sandbox(attempt, replaces, failures));
            }
            Action::Start(names) => self.start(names, now),
            Action::CancelStart => self.cancel_start(),
            Action::Kill {
                id,
                name,
                message,
                grace,
                restarts,
            } => {
                if restarts {
                    self.memory.killed_for_restart.insert(id.clone());
                }
                self.memory.exit_context.killed.insert(id.clone());
                let before = self.memory.busy.killing.insert(id.clone(), grace);
                self.spawn(scope.kill(KillRequest {
                    failures: self.memory.end_failures_of(&id),
                    pod_ip: self.pod_ip(),
                    has_hook_begun: before.is_some()
                        || self.memory.busy.pre_stop_hooks.contains_key(&id),
                    id,
                    name,
                    message,
                    grace,
                }));
            }
            Action::PreStop { id, name, grace } => {
                self.memory.busy.pre_stop_hooks.insert(id.clone(), true);
                self.spawn(scope.pre_stop(id, name, self.pod_ip(), grace));
            }
            Action::Resize(names) => {
                self.memory.busy.resizing = true;
                let runs = self.memory.runs_of(&names);
                let failures = self.memory.resize.failures;
                self.spawn(scope.resize(runs, failures));
            }
            Action::StopSandbox(id) => {
                self.memory.busy.stopping_sandboxes.insert(id.clone());
                let failures = self.memory.end_failures_of(&id);
                self.spawn(scope.stop_sandbox(id, failures));
            }
            Action::RemoveContainer(id) => self.remove_container(scope, id),
            Action::FreeContainer(id) => {
                self.memory.busy.removing.insert(id.clone());
                let failures = self.memory.end_failures_of(&id);
                self.spawn(scope.free_container(id, failures));
            }
            Action::RestartAll(id) => {
                let name = self.memory.instance(&id).map(|run| run.name.clone());
                self.memory.record_restarts(name.as_slice(), now);
                self.remove_container(scope, id);
            }
            Action::RemoveSandbox(id) => {
                self.memory.busy.removing.insert(id.clone());
                let failures = self.memory.end_failures_of(&id);
                self.spawn(scope.remove_sandbox(id, failures));
            }
            Action::Release => {
                self.memory.busy.releasing = true;
                self.spawn(scope.release(self.memory.dead_sandbox(), failures));
            }
            Action::Delete => {
                self.memory.busy.deleting = true;
                self.spawn(scope.delete(failures));
            }
            Action::Purge => {
                self.memory.busy.purging = true;
                let runtime = self.memory.observer.state.clone();
                self.spawn(scope.purge(runtime, failures));
            }
            Action::Retire => self.retire(),
        }
    }

    fn pod_ip(&self) -> String {
        self.memory.previous.pod_ip.clone().unwrap_or_default()
    }

    fn remove_container(&mut self, scope: JobContext, id: String) {
        let instance = self.memory.instance(&id);
        let run = instance.map(|i| (i.name.clone(), i.restart_count));
        let failures = self.memory.end_failures_of(&id);
        self.memory.busy.removing.insert(id.clone());
        self.spawn(scope.remove_container(id, run.unwrap_or_default(), failures));
    }

    fn retire(&mut self) {
        self.views.remove(pod::uid(&self.memory.pod));
        self.context.relister.forget(pod::uid(&self.memory.pod));
        self.is_retired = true;
    }

    fn mount(&mut self, scope: JobContext) {
        let Some(held) = self.memory.objects.clone() else {
            return;
        };
        let wake = self.volume_waker();
        let start = || Arc::new(PodCertificates::start(&scope, &wake));
        let certificates = Arc::clone(self.memory.volumes.certificates.get_or_insert_with(start));

        self.memory.busy.mounting = true;
        let tokens = self.memory.volumes.begin();
        let pod_ips = self.memory.observer.state.ips().to_vec();
        let handle = self.spawn(scope.mount(held, certificates, tokens, pod_ips));
        self.keep_cancellable(handle);
    }

    fn start(&mut self, names: Vec<String>, now: Timestamp) {
        let state = &self.memory.observer.state;
        let (Some(sandbox), Some(held)) = (state.sandbox().cloned(), self.memory.objects.clone())
        else {
            return;
        };
        self.memory.record_restarts(&names, now);
        self.memory.busy.starting.extend(names.iter().cloned());
        let sequence = StartSequence {
            context: Arc::clone(&self.context),
            pod: Arc::clone(&self.memory.pod),
            dirs: self.dirs.clone(),
            sandbox,
            runtime: self.memory.observer.state.clone(),
            volumes: self.memory.volumes.mounted.clone(),
            objects: held,
            disk: Arc::clone(&self.disk),
            names: names.clone(),
            start_call: Arc::clone(&self.start_call),
            status: self.memory.previous.clone(),
        };
        let mailbox = Arc::clone(&self.mailbox);
        let handle = self.spawn(async move {
            sequence
                .run(|progress| mailbox.put(|mail| mail.progress.push(progress)))
                .await;
            JobResult::Started(names)
        });
        self.keep_cancellable(handle);
    }

    /// Each handle keeps its whole job in memory, also after its end.
    fn keep_cancellable(&mut self, handle: AbortHandle) {
        self.cancellable.retain(|earlier| !earlier.is_finished());
        self.cancellable.push(handle);
    }

    fn cancel_start(&mut self) {
        // Never cancel during `StartContainer`. Its end is reported by mail, and the planner then
        // cancels again.
        let Ok(_no_call) = self.start_call.try_lock() else {
            return;
        };
        for handle in self.cancellable.drain(..) {
            handle.abort();
        }
        self.memory.busy.starting.clear();
        self.memory.busy.mounting = false;
        self.due.everything = true;
        self.mailbox.put(|mail| mail.runtime_changed = true);
    }
}

async fn until(at: Option<Timestamp>) {
    let Some(at) = at else {
        return std::future::pending().await;
    };
    let left = Duration::try_from(at.duration_since(Timestamp::now()));
    tokio::time::sleep(left.unwrap_or_default()).await;
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use serde_json::json;

    use super::*;

    fn worker() -> Worker {
        let pod = Arc::new(crate::fixture::pod_of(
            serde_json::json!({"containers": []}),
        ));
        let context = crate::fixture::context();
        Worker::new(context, Arc::default(), Arc::default(), pod, false)
    }

    #[tokio::test]
    async fn jobs_that_have_ended_are_let_go() {
        let mut worker = worker();
        for _ in 0..100 {
            let handle = worker.spawn(async { JobResult::Purged(true) });
            worker.keep_cancellable(handle);
            worker.jobs.join_next().await.unwrap().unwrap();
        }
        assert_eq!(worker.cancellable.len(), 1);
    }

    #[tokio::test]
    async fn a_running_pod_waits_briefly_for_its_probe_unless_there_is_other_news() {
        let waits = |reported: Value, container: Value, age: Duration| {
            let mut worker = worker();
            worker.memory.reported = reported;
            worker.running_since = Some(Instant::now().checked_sub(age).unwrap());
            let mut plan = worker.plan(Timestamp::now());
            let status = json!({"podIP": "10.42.0.2", "containerStatuses": [container]});
            plan.status = serde_json::from_value(status).unwrap();
            worker.readiness_delay(&plan).is_some()
        };
        let reported = |phase: &str| json!({"phase": phase, "podIP": "10.42.0.2"});
        let container = |state: &str, ready: bool| json!({"state": {state: {}}, "ready": ready});
        let (now, late) = (Duration::ZERO, Duration::from_secs(1));

        assert!(waits(reported("Pending"), container("running", false), now));
        assert!(!waits(
            reported("Pending"),
            container("running", false),
            late
        ));
        assert!(!waits(reported("Pending"), container("running", true), now));
        assert!(!waits(
            reported("Pending"),
            container("terminated", false),
            now
        ));
        assert!(!waits(
            reported("Running"),
            container("running", false),
            now
        ));
        let without_address = json!({"phase": "Pending"});
        assert!(!waits(without_address, container("running", false), now));
    }

    #[tokio::test]
    async fn only_a_sandbox_that_died_by_itself_is_left_to_stop() {
        let mut worker = worker();
        let world = crate::fixture::World::new(json!({"containers": []}));
        worker.memory.observer.state = world.with_sandbox().runtime;
        assert_eq!(worker.memory.dead_sandbox(), None);

        worker.memory.observer.state.sandboxes[0].ready = false;
        assert_eq!(worker.memory.dead_sandbox().as_deref(), Some("s0"));
        worker.finish(JobResult::SandboxStopped("s0".to_owned(), true));
        assert_eq!(worker.memory.dead_sandbox(), None);

        worker.finish(JobResult::SandboxCreated(Ok("s1".to_owned())));
        worker.memory.observer.state.sandboxes[0].id = "s1".to_owned();
        assert_eq!(worker.memory.dead_sandbox().as_deref(), Some("s1"));
    }

    #[tokio::test]
    async fn a_job_with_a_bug_ends_its_worker() {
        let mut worker = worker();
        worker.memory.busy.purging = true;
        worker.jobs.spawn(async { panic!("a bug") });
        let ended = tokio::time::timeout(Duration::from_secs(30), worker.run(Shutdown::new()));
        assert_eq!(ended.await.unwrap(), WorkerExit::Broken);
    }
}
