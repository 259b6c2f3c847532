//! The pod manager: one worker per pod uid.
//!
//! A single task receives pod changes from the API and sandbox and container changes from the
//! runtime, admits new pods, starts workers and forwards updates to their mailboxes. Orphaned pods
//! found in the runtime also get a worker, which cleans them up.

mod inbox;
mod lookup;
mod orphans;

pub use inbox::ManagerInbox;

use crate::admission::{self, NodeSnapshot};
use crate::allocation::Allocation;
use crate::context::Context;
use crate::plan::Verdict;
use crate::pod;
use crate::relist::{Relister, RuntimePod};
use crate::state::PodRuntime;
use crate::status::TerminationCounts;
use crate::volumes::MountedVolumes;
use crate::worker::mailbox::Mailbox;
use crate::worker::{Worker, WorkerExit};
use futures_util::FutureExt as _;
use k8s_openapi::api::core::v1::{Node, Pod, PodStatus};
use parking_lot::{RwLock, RwLockReadGuard, RwLockWriteGuard};
use sampan_client::{Change, Lister};
use sampan_util::{Shutdown, task};
use std::collections::HashMap;
use std::panic::AssertUnwindSafe;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::{Duration, Instant};
use tokio::sync::watch;

/// Delay before restarting a failed worker, to avoid a hot loop.
const REPLACE_AFTER: Duration = Duration::from_secs(5);

/// A worker's latest observed state and status.
#[derive(Debug, Clone)]
pub struct PodView {
    pub pod: Arc<Pod>,
    pub status: PodStatus,
    pub runtime: PodRuntime,
    pub logs: PathBuf,
    pub volumes: MountedVolumes,
    /// Its volumes and its cgroup are gone.
    pub is_released: bool,
}

impl PodView {
    pub fn has_finished(&self) -> bool {
        self.is_released
            || self
                .status
                .phase
                .as_deref()
                .is_some_and(pod::is_terminal_phase)
    }
}

/// The views of all pods, by uid.
#[derive(Debug, Default)]
pub struct PodViews {
    by_uid: RwLock<HashMap<String, PodView>>,
    /// Knows about container exits before the runtime reports them.
    pub(crate) relister: Arc<Relister>,
    pub(crate) ended: TerminationCounts,
    changed: watch::Sender<()>,
}

impl PodViews {
    pub fn put(&self, uid: &str, view: PodView) {
        self.write().insert(uid.to_owned(), view);
        self.changed.send_replace(());
    }

    pub fn remove(&self, uid: &str) {
        self.write().remove(uid);
        self.changed.send_replace(());
    }

    pub fn get(&self, uid: &str) -> Option<PodView> {
        self.read().get(uid).cloned()
    }

    /// Waits until the Pod has released its memory, processes and volumes.
    pub async fn released(&self, uid: &str) {
        let is_released = |(): &()| self.read().get(uid).is_none_or(|view| view.is_released);
        // The sender lives in `self`.
        drop(self.changed.subscribe().wait_for(is_released).await);
    }

    fn read(&self) -> RwLockReadGuard<'_, HashMap<String, PodView>> {
        self.by_uid.read()
    }

    fn write(&self) -> RwLockWriteGuard<'_, HashMap<String, PodView>> {
        self.by_uid.write()
    }
}

/// A message to the manager.
#[derive(Debug)]
pub enum ManagerMessage {
    Applied(Arc<Pod>),
    Gone(Arc<Pod>),
    /// The desired static pods.
    Static(Vec<Arc<Pod>>),
    Runtime(Vec<RuntimePod>),
    /// A running pod is evicted.
    Evicted(String, Verdict),
    /// Containers of this pod were removed by something other than its worker.
    Changed(String),
    Retired(String),
    /// The worker of this pod panicked or ended unexpectedly.
    Broken(String),
}

pub struct Manager {
    context: Arc<Context>,
    views: Arc<PodViews>,
    node: Lister<Node>,
    pods: Lister<Pod>,
    notes: Arc<ManagerInbox>,
    workers: HashMap<String, WorkerHandle>,
    statics: Vec<Arc<Pod>>,
    /// Possible orphans, until the list of pods comes from a server: the offline cache may lack the newest.
    unconfirmed: Option<HashMap<String, RuntimePod>>,
    /// Publishes the static pods that need a mirror pod.
    shown: watch::Sender<Option<Vec<Arc<Pod>>>>,
    shutdown: Shutdown,
}

struct WorkerHandle {
    mailbox: Arc<Mailbox>,
    pod: Arc<Pod>,
    /// The pod with the resources that it has been granted.
    allocated: Arc<Pod>,
    was_refused: bool,
    /// The pod was deleted from the API.
    is_gone: bool,
    is_evicted: bool,
    /// Since when its resize has been waiting for admission, or for free capacity.
    deferred_since: Option<Instant>,
}

impl Manager {
    pub fn new(
        context: Arc<Context>,
        views: Arc<PodViews>,
        node: Lister<Node>,
        pods: Lister<Pod>,
        notes: Arc<ManagerInbox>,
        shown: watch::Sender<Option<Vec<Arc<Pod>>>>,
        shutdown: Shutdown,
    ) -> Self {
        Self {
            context,
            views,
            node,
            pods,
            notes,
            workers: HashMap::new(),
            statics: Vec::new(),
            unconfirmed: Some(HashMap::new()),
            shown,
            shutdown,
        }
    }

    /// Forwards pod changes from the informer to the inbox.
    pub fn listen(pods: &Lister<Pod>, notes: &Arc<ManagerInbox>) {
        let notes = Arc::clone(notes);
        pods.on_change(move |change| {
            for note in notes_of(change) {
                notes.send(note);
            }
        });
    }

    pub async fn run(mut self, watchdog: &sampan_util::watchdog::Watchdog) {
        let inbox = Arc::clone(&self.notes);
        let early = ManagerInbox::default();
        // Wait for both API and static pods; until then everything in the runtime looks orphaned.
        let mut knows_statics = false;
        loop {
            tokio::select! {
                () = self.pods.synced(), if knows_statics => break,
                note = inbox.take() => {
                    let _iteration = watchdog.iteration();
                    knows_statics |= matches!(note, ManagerMessage::Static(_));
                    self.handle_early(note, &early);
                }
                () = self.shutdown.wait() => return,
            }
        }
        // The initial list is fully in the inbox by now.
        while let Some(note) = inbox.try_take() {
            self.handle_early(note, &early);
        }
        // Pods first: runtime state without a worker would be cleaned up as orphaned.
        let (runtime, pods): (Vec<ManagerMessage>, Vec<ManagerMessage>) =
            std::iter::from_fn(|| early.try_take())
                .partition(|note| matches!(note, ManagerMessage::Runtime(_)));
        for note in pods.into_iter().chain(runtime) {
            let _iteration = watchdog.iteration();
            self.handle(note);
        }
        // Only now is it known what the other pods hold.
        self.judge_deferred();
        loop {
            tokio::select! {
                note = inbox.take() => {
                    let _iteration = watchdog.iteration();
                    self.handle(note);
                }
                () = self.pods.wait_for(1), if self.unconfirmed.is_some() => self.confirm_orphans(),
                () = self.shutdown.wait() => return,
            }
        }
    }

    /// The list of pods has a revision, so a server has sent it.
    fn confirm_orphans(&mut self) {
        // Waits also end at shutdown.
        if self.shutdown.is_triggered() {
            return;
        }
        while let Some(note) = self.notes.try_take() {
            self.handle(note);
        }
        for seen in self
            .unconfirmed
            .take()
            .into_iter()
            .flat_map(HashMap::into_values)
        {
            self.see(seen);
        }
    }

    /// Until the pod informer has synced, only static pods run; other messages are queued in order.
    fn handle_early(&mut self, note: ManagerMessage, early: &ManagerInbox) {
        match note {
            ManagerMessage::Runtime(seen) => {
                let (known, unknown): (Vec<_>, Vec<_>) = seen
                    .into_iter()
                    .partition(|pod| self.workers.contains_key(&pod.uid));
                known.into_iter().for_each(|pod| self.see(pod));
                early.send(ManagerMessage::Runtime(unknown));
            }
            ManagerMessage::Applied(_) | ManagerMessage::Gone(_) => early.send(note),
            ManagerMessage::Static(_)
            | ManagerMessage::Evicted(..)
            | ManagerMessage::Changed(_)
            | ManagerMessage::Retired(_)
            | ManagerMessage::Broken(_) => {
                self.handle(note);
            }
        }
    }

    fn handle(&mut self, note: ManagerMessage) {
        match note {
            ManagerMessage::Static(pods) => {
                self.statics = pods;
                self.settle_statics();
            }
            ManagerMessage::Applied(pod) => self.apply(pod),
            ManagerMessage::Gone(pod) if pod::is_mirror(&pod) => self.show(&pod, None),
            ManagerMessage::Gone(pod) => {
                if let Some(running) = self.workers.get_mut(pod::uid(&pod)) {
                    running.is_gone = true;
                    running.mailbox.put(|mail| {
                        mail.is_gone = true;
                        // The inbox may have dropped the update with a forced deletion's grace period.
                        if pod::is_being_deleted(&pod) {
                            mail.pod = Some(pod::sanitize_source(pod));
                        }
                    });
                    self.judge_deferred();
                }
            }
            ManagerMessage::Runtime(seen) => seen.into_iter().for_each(|pod| self.see(pod)),
            ManagerMessage::Evicted(uid, verdict) => self.evict(&uid, verdict),
            ManagerMessage::Changed(uid) => {
                if let Some(running) = self.workers.get(&uid) {
                    running.mailbox.put(|mail| mail.runtime_changed = true);
                }
            }
            ManagerMessage::Retired(uid) => {
                match self.workers.remove(&uid) {
                    Some(retired) if pod::is_static(&retired.pod) => self.settle_statics(),
                    Some(retired) if retired.is_gone => self.start_if_back(&retired.pod),
                    _ => {}
                }
                self.judge_deferred();
            }
            ManagerMessage::Broken(uid) => self.replace(&uid),
        }
    }

    /// A restore of the cluster can bring back a pod while its worker is still cleaning up after its deletion.
    fn start_if_back(&mut self, gone: &Pod) {
        let listed = self.pods.get(Some(pod::namespace(gone)), pod::name(gone));
        if let Some(back) = listed
            .filter(|listed| pod::uid(listed) == pod::uid(gone) && !pod::is_being_deleted(listed))
        {
            self.apply(back);
        }
    }

    /// Starts a replacement worker, which resumes from the runtime's state.
    fn replace(&mut self, uid: &str) {
        let Some(old) = self.workers.remove(uid) else {
            return;
        };
        let verdict = old.was_refused.then(|| self.judge(&old.pod)).flatten();
        self.start(old.pod, verdict, old.is_gone);
        self.judge_deferred();
    }

    /// Stops removed static pods and starts new ones. A pod waits for its predecessor of the same
    /// name to retire.
    fn settle_statics(&mut self) {
        let wanted: HashMap<&str, &Arc<Pod>> =
            self.statics.iter().map(|p| (pod::uid(p), p)).collect();
        let mut running: HashMap<String, Arc<Pod>> = HashMap::new();
        for (uid, worker) in &mut self.workers {
            if !pod::is_static(&worker.pod) {
                continue;
            }
            if !wanted.contains_key(uid.as_str()) {
                worker.is_gone = true;
                worker.mailbox.put(|mail| mail.is_gone = true);
            }
            running.insert(pod::key(&worker.pod), Arc::clone(&worker.pod));
        }
        let new: Vec<Arc<Pod>> = self
            .statics
            .iter()
            .filter(|pod| !running.contains_key(&pod::key(pod)))
            .cloned()
            .collect();
        for pod in new {
            let verdict = self.judge(&pod);
            self.start(Arc::clone(&pod), verdict, false);
            running.insert(pod::key(&pod), pod);
        }
        self.shown.send_if_modified(|shown| {
            let mut now: Vec<Arc<Pod>> = running.into_values().collect();
            now.sort_by_key(|pod| pod::key(pod));
            let changes = shown.as_ref() != Some(&now);
            *shown = Some(now);
            changes
        });
    }

    /// Passes the current mirror pod, if any, to the static pod's worker.
    fn show(&self, about: &Pod, copy: Option<Arc<Pod>>) {
        let key = pod::key(about);
        let mut workers = self.workers.values();
        let shown = workers.find(|r| pod::is_static(&r.pod) && pod::key(&r.pod) == key);
        if let Some(running) = shown {
            running.mailbox.put(|mail| mail.mirror = Some(copy));
        }
    }

    fn apply(&mut self, pod: Arc<Pod>) {
        if pod::is_mirror(&pod) {
            self.show(&Arc::clone(&pod), Some(pod));
            return;
        }
        let pod = pod::sanitize_source(pod);
        let uid = pod::uid(&pod).to_owned();
        if let Some(running) = self.workers.get_mut(&uid) {
            let asks_anew = Allocation::of_spec(&running.pod) != Allocation::of_spec(&pod);
            let has_ended = pod::is_terminal_phase(pod::phase(&pod));
            running.allocated = Allocation::of_spec(&running.allocated).apply(Arc::clone(&pod));
            running.pod = Arc::clone(&pod);
            if asks_anew {
                self.judge_resize(&uid);
            } else {
                running.mailbox.put(|mail| mail.pod = Some(pod));
            }
            if asks_anew || has_ended {
                self.judge_deferred();
            }
            return;
        }
        let verdict = self.judge(&pod);
        self.start(pod, verdict, false);
    }

    /// Runs admission. Pods that have already started here skip it.
    fn judge(&self, pod: &Pod) -> Option<Verdict> {
        let status = pod.status.as_ref();
        let is_known = status.is_some_and(|s| s.start_time.is_some());
        if is_known || pod::is_being_deleted(pod) || pod::is_terminal_phase(pod::phase(pod)) {
            return None;
        }
        let node = self.node.get(None, &self.context.node_name);
        let others = self.others(pod::uid(pod));
        let room = NodeSnapshot {
            node: node.as_deref(),
            allocatable: &self.context.downward_api.allocatable,
            pods: &others,
            unsafe_sysctls: self.context.settings.unsafe_sysctls.as_deref(),
        };
        let pressure = *self.context.pressure.borrow();
        crate::eviction::rank::refusal(pod, pressure).or_else(|| admission::admit(pod, &room))
    }

    /// Runs admission for an in-place resize, and sends the pod with the result to its worker.
    /// Returns whether the resize was granted.
    fn judge_resize(&mut self, uid: &str) -> bool {
        let Some(running) = self.workers.get(uid) else {
            return false;
        };
        let others = self.others(uid);
        let pending = admission::admit_resize(
            &running.pod,
            &self.context.downward_api.allocatable,
            &others,
        );
        let is_deferred = pending.as_ref().is_some_and(|p| p.reason == "Deferred");
        let Some(running) = self.workers.get_mut(uid) else {
            return false;
        };
        let since = running.deferred_since.unwrap_or_else(Instant::now);
        running.deferred_since = is_deferred.then_some(since);
        let is_granted = pending.is_none();
        if is_granted {
            running.allocated = Arc::clone(&running.pod);
        }
        running.mailbox.put(|mail| {
            mail.pod = Some(Arc::clone(&running.pod));
            mail.resize = Some((Allocation::of_spec(&running.allocated), pending));
        });
        is_granted
    }

    /// Retries deferred resizes after a pod has freed its resources.
    fn judge_deferred(&mut self) {
        // A granted resize may lower another of its requests, which can let an earlier one fit.
        loop {
            let deferred = self
                .workers
                .values()
                .filter_map(|running| Some((&*running.pod, running.deferred_since?)));
            let order = admission::resize_order(deferred.collect());
            if !order.iter().any(|uid| self.judge_resize(uid)) {
                return;
            }
        }
    }

    /// The other pods that count against node allocatable.
    fn others(&self, uid: &str) -> Vec<&Pod> {
        self.workers
            .iter()
            .filter(|(other, _)| *other != uid)
            .map(|(_, running)| running)
            // A deleted pod is only being cleaned up, and the scheduler may have reassigned its
            // resources.
            .filter(|r| !r.was_refused && !r.is_gone)
            .filter(|r| !pod::is_terminal_phase(pod::phase(&r.pod)))
            .map(|r| &*r.allocated)
            .collect()
    }

    fn evict(&mut self, uid: &str, verdict: Verdict) {
        let Some(running) = self.workers.get_mut(uid) else {
            return;
        };
        if std::mem::replace(&mut running.is_evicted, true) {
            return;
        }
        let recorder = &self.context.recorder;
        recorder.warning(
            &*running.pod,
            verdict.reason.clone(),
            verdict.message.clone(),
        );
        running.mailbox.put(|mail| mail.verdict = Some(verdict));
    }

    /// Handles a pod whose runtime state differs from what its worker last observed.
    fn see(&mut self, seen: RuntimePod) {
        if let Some(running) = self.workers.get(&seen.uid) {
            running.mailbox.put(|mail| mail.runtime_changed = true);
            return;
        }
        if seen.name.is_empty() {
            self.context.relister.forget(&seen.uid);
            return;
        }
        if let Some(unconfirmed) = &mut self.unconfirmed {
            unconfirmed.insert(seen.uid.clone(), seen);
            return;
        }
        // All API pods are known by now, so this one is an orphan.
        tracing::info!(pod = %seen.name, namespace = %seen.namespace, uid = %seen.uid, "cleaning up an orphaned pod");
        self.start(Arc::new(orphans::pod_of(&seen)), None, true);
    }

    fn start(&mut self, pod: Arc<Pod>, verdict: Option<Verdict>, is_gone: bool) {
        let uid = pod::uid(&pod).to_owned();
        let mailbox: Arc<Mailbox> = Arc::default();
        let was_refused = verdict.is_some();
        if let Some(verdict) = &verdict {
            let message = verdict.message.clone();
            self.context
                .recorder
                .warning(&*pod, verdict.reason.clone(), message);
        }
        let copy = pod::is_static(&pod)
            .then(|| self.pods.get(Some(pod::namespace(&pod)), pod::name(&pod)))
            .flatten()
            .filter(|copy| pod::is_mirror(copy));
        mailbox.put(|mail| {
            mail.verdict = verdict;
            mail.mirror = copy.map(Some);
        });
        let before_resize = Allocation::before_pending_resize(&pod);
        let allocated = match &before_resize {
            Some(allocation) => allocation.apply(Arc::clone(&pod)),
            None => Arc::clone(&pod),
        };
        let worker = Worker::new(
            Arc::clone(&self.context),
            Arc::clone(&self.views),
            Arc::clone(&mailbox),
            Arc::clone(&allocated),
            is_gone,
        );
        let running = WorkerHandle {
            mailbox,
            pod,
            allocated,
            was_refused,
            is_gone,
            is_evicted: false,
            deferred_since: before_resize.is_some().then(Instant::now),
        };
        self.workers.insert(uid.clone(), running);
        let (shutdown, notes) = (self.shutdown.clone(), Arc::clone(&self.notes));
        task::spawn("pod-worker", async move {
            let ended = AssertUnwindSafe(worker.run(shutdown.clone())).catch_unwind();
            let note = match ended.await {
                Ok(WorkerExit::Retired) => ManagerMessage::Retired(uid),
                ended => {
                    tracing::error!(uid, panicked = ended.is_err(), "restarting the pod worker");
                    tokio::select! {
                        () = tokio::time::sleep(REPLACE_AFTER) => {}
                        () = shutdown.wait() => {}
                    }
                    ManagerMessage::Broken(uid)
                }
            };
            notes.send(note);
        });
    }

    /// All pods with directories on disk: candidates for orphan cleanup.
    pub fn find_leftovers(context: &Context) -> Vec<RuntimePod> {
        orphans::on_disk(&context.dirs)
    }
}

fn notes_of(change: &Change<Pod>) -> Vec<ManagerMessage> {
    match change {
        Change::Applied { old, new } => {
            let replaced = old
                .as_ref()
                .filter(|old| pod::uid(old) != pod::uid(new))
                .map(|old| ManagerMessage::Gone(Arc::clone(old)));
            let applied = ManagerMessage::Applied(Arc::clone(new));
            replaced.into_iter().chain([applied]).collect()
        }
        Change::Deleted(pod) => vec![ManagerMessage::Gone(Arc::clone(pod))],
    }
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use super::*;

    fn manager() -> Manager {
        let context = crate::fixture::context();
        let informers = sampan_client::Informers::new(context.client.clone(), Shutdown::new());
        Manager::new(
            context,
            Arc::default(),
            informers.lister(),
            informers.lister(),
            Arc::default(),
            watch::channel(None).0,
            Shutdown::new(),
        )
    }

    #[tokio::test]
    async fn a_granted_resize_frees_resources_for_one_that_waited_longer() {
        let mut manager = manager();
        let allocatable = &manager.context.downward_api.allocatable;
        let tenth = |name| crate::qos::amount(Some(allocatable), name).milli_value() / 10;
        let (cpu, memory) = (tenth("cpu"), tenth("memory") / 1000);
        let pod = |uid: &str, cpu_tenths: i64, memory_tenths: i64| {
            let requests = serde_json::json!({
                "cpu": format!("{}m", cpu * cpu_tenths),
                "memory": (memory * memory_tenths).to_string(),
            });
            let mut pod = crate::fixture::pod_of(
                serde_json::json!({"containers": [{"name": "a", "resources": {"requests": requests}}]}),
            );
            pod.metadata.uid = Some(uid.to_owned());
            Arc::new(pod)
        };
        manager.apply(pod("leaves", 5, 1));
        manager.apply(pod("first", 1, 1));
        manager.apply(pod("second", 1, 6));

        // The first needs the memory of the second, which needs the CPU of the pod that leaves.
        manager.apply(pod("first", 1, 8));
        manager.apply(pod("second", 8, 1));
        let is_deferred = |manager: &Manager| {
            ["first", "second"].map(|uid| manager.workers[uid].deferred_since.is_some())
        };
        assert_eq!(is_deferred(&manager), [true, true]);

        manager.handle(ManagerMessage::Gone(pod("leaves", 5, 1)));
        assert_eq!(is_deferred(&manager), [false, false]);
    }

    #[tokio::test]
    async fn a_pending_resize_holds_nothing_until_another_pod_frees_enough() {
        let mut manager = manager();
        let cpus = crate::qos::amount(Some(&manager.context.downward_api.allocatable), "cpu")
            .milli_value();
        let applied = |uid: &str, millis: i64, phase: &str| {
            let resources = serde_json::json!({"requests": {"cpu": format!("{millis}m")}});
            let mut pod = crate::fixture::pod_of(
                serde_json::json!({"containers": [{"name": "a", "resources": resources}]}),
            );
            pod.metadata.uid = Some(uid.to_owned());
            pod.status.get_or_insert_default().phase = Some(phase.to_owned());
            ManagerMessage::Applied(Arc::new(pod))
        };
        let granted = |manager: &Manager| {
            let (allocation, _) = manager.workers["grows"].mailbox.take().resize.unwrap();
            let pod = allocation.apply(Arc::clone(&manager.workers["grows"].pod));
            crate::cgroup::resources::request(&pod, "cpu").milli_value()
        };
        manager.handle(applied("grows", 100, "Running"));
        manager.handle(applied("job", 100, "Running"));
        manager.handle(applied("grows", cpus, "Running"));
        assert_eq!(granted(&manager), 100);

        manager.handle(applied("new", 100, "Pending"));
        assert!(!manager.workers["new"].was_refused);

        manager.handle(applied("new", 0, "Running"));
        assert_eq!(granted(&manager), 100);
        manager.handle(applied("job", 100, "Succeeded"));
        assert_eq!(granted(&manager), cpus);
    }

    #[tokio::test]
    async fn a_forced_deletion_reaches_the_worker_with_its_grace_period() {
        let mut manager = manager();
        let spec = serde_json::json!({"containers": [], "terminationGracePeriodSeconds": 600});
        let world = crate::fixture::World::new(spec);
        manager.start(Arc::new(world.pod.clone()), None, false);

        let deleted = Arc::new(world.deleted(0).pod);
        let inbox = ManagerInbox::default();
        inbox.send(ManagerMessage::Applied(Arc::clone(&deleted)));
        inbox.send(ManagerMessage::Gone(deleted));
        while let Some(note) = inbox.try_take() {
            manager.handle(note);
        }
        let mail = manager.workers["u-1"].mailbox.take();
        assert!(mail.is_gone);
        assert_eq!(crate::plan::termination_grace(&mail.pod.unwrap()), 0);
    }

    #[tokio::test]
    async fn a_worker_that_broke_is_replaced() {
        let mut manager = manager();
        let pod = Arc::new(crate::fixture::pod_of(
            serde_json::json!({"containers": []}),
        ));
        let uid = pod::uid(&pod).to_owned();
        manager.start(Arc::clone(&pod), None, false);
        manager.handle(ManagerMessage::Gone(pod));
        let old = Arc::clone(&manager.workers[&uid].mailbox);
        manager.handle(ManagerMessage::Broken(uid.clone()));
        let new = &manager.workers[&uid];
        assert!(!Arc::ptr_eq(&old, &new.mailbox) && new.is_gone);
        manager.handle(ManagerMessage::Retired(uid.clone()));
        manager.handle(ManagerMessage::Broken(uid));
        assert!(manager.workers.is_empty(), "what has retired stays away");
    }
}
