//! The scheduler's main loop.
//!
//! One task owns all state. It applies all pending changes and then schedules one pod; API writes run in other tasks,
//! which report back by message.

use std::sync::Arc;
use std::time::Instant;

use k8s_openapi::api::core::v1::{
    Namespace, Node, PersistentVolume, PersistentVolumeClaim, Pod, Service,
};
use k8s_openapi::api::policy::v1::PodDisruptionBudget;
use k8s_openapi::api::storage::v1::{
    CSIDriver, CSINode, CSIStorageCapacity, StorageClass, VolumeAttachment,
};
use sampan_client::{Change, Client, Informers, Lister};
use sampan_util::interner::Interner;
use sampan_util::{Inbox, Shutdown};

use crate::decide::{Decision, Request};
use crate::devices;
use crate::diagnosis::Diagnosis;
use crate::effects::{BindError, Effects, Report};
use crate::extender::Extenders;
use crate::home::{HomeWorkload, WorkloadId};
use crate::inputs::SchedulingInputs;
use crate::metrics::{Attempt, Metrics, Outcome};
use crate::node_info::NodeInfo;
use crate::plugins::{Event, PLUGINS, dynamic_resources};
use crate::pod_info::PodInfo;
use crate::preemption::Preemption;
use crate::profile::{self, Configuration, Profile};
use crate::queue::{Queue, QueuedPod};
use crate::selector::Labels;
use crate::snapshot::Snapshot;
use crate::volumes::VolumeChoice;

mod changes;

/// Decisions between yields to other tasks: the nodes stay in the CPU cache, and bindings share a commit.
const DECISIONS_PER_YIELD: u64 = 16;

enum Message {
    Pod(Change<Pod>),
    Node(Change<Node>),
    Namespace(Change<Namespace>),
    Service(Change<Service>),
    Budget(Change<PodDisruptionBudget>),
    Claim(Change<PersistentVolumeClaim>),
    Volume(Change<PersistentVolume>),
    Class(Change<StorageClass>),
    Driver(Change<CSIDriver>),
    Space(Change<CSIStorageCapacity>),
    DriversOfNode(Change<CSINode>),
    Attachment(Change<VolumeAttachment>),
    /// The pod's victims were evicted; `failed` if an eviction failed.
    Evicted {
        pod: Arc<str>,
        failed: bool,
    },
    Devices(devices::Event),
    /// A pod with devices was bound successfully.
    Bound(Arc<str>),
    BindFailed(Box<QueuedPod>, BindError),
}

/// Coalesces the changes of one object, by kind and UID.
type Messages = Inbox<(&'static str, String), Message>;

/// Schedules pods until shutdown.
pub async fn run(
    client: Client,
    informers: Informers,
    configuration: Configuration,
    hints: crate::PlacementHints,
    metrics: Arc<Metrics>,
    shutdown: Shutdown,
) {
    let messages = Arc::new(Messages::default());
    let extenders = Arc::new(Extenders::new(&configuration.extenders, &informers));
    let mut scheduler = Scheduler {
        snapshot: Snapshot::default(),
        queue: Queue::new(configuration.backoff),
        facts: SchedulingInputs::new(&informers),
        effects: Effects::new(
            client.clone(),
            &informers,
            &configuration.profiles,
            extenders.clone(),
        ),
        extenders,
        pods: informers.lister(),
        label_sets: Interner::default(),
        profiles: configuration.profiles,
        hints,
        messages: messages.clone(),
        metrics,
        start: 0,
        decisions: 0,
    };
    subscribe(&informers, &messages);
    let start = async {
        informers.synced().await;
        while let Some(message) = messages.try_take() {
            scheduler.take_in(message);
        }
        for new in scheduler.pods.iter(None) {
            scheduler.take_in(Message::Pod(Change::Applied { old: None, new }));
        }
        scheduler.recall_home(&client).await;
    };
    tokio::select! {
        () = start => {}
        () = shutdown.wait() => return,
    }
    loop {
        while let Some(message) = messages.try_take() {
            scheduler.take_in(message);
        }
        if shutdown.is_triggered() {
            return;
        }
        let decided = tokio::select! {
            decided = scheduler.decide_one() => decided,
            () = shutdown.wait() => return,
        };
        if decided {
            if scheduler.decisions.is_multiple_of(DECISIONS_PER_YIELD) {
                scheduler.count_pending();
                tokio::task::yield_now().await;
            }
            continue;
        }
        scheduler.count_pending();
        let deadline = scheduler.queue.next_deadline();
        tokio::select! {
            message = messages.take() => scheduler.take_in(message),
            () = sleep_until(deadline) => {}
            () = shutdown.wait() => return,
        }
    }
}

async fn sleep_until(deadline: Option<Instant>) {
    match deadline {
        Some(at) => tokio::time::sleep_until(at.into()).await,
        None => std::future::pending().await,
    }
}

fn subscribe(informers: &Informers, messages: &Arc<Messages>) {
    forward(informers, messages, Message::Namespace);
    forward(informers, messages, Message::Node);
    // The first list is read from the cache: its messages would hold all Pods decoded at once.
    let of_pods = messages.clone();
    informers.lister::<Pod>().on_later_change(move |change| {
        let uid = change.object().metadata.uid.clone().unwrap_or_default();
        of_pods.put(("Pod", uid), Message::Pod(change.clone()));
    });
    forward(informers, messages, Message::Service);
    forward(informers, messages, Message::Budget);
    forward(informers, messages, Message::Claim);
    forward(informers, messages, Message::Volume);
    forward(informers, messages, Message::Class);
    forward(informers, messages, Message::Driver);
    forward(informers, messages, Message::Space);
    forward(informers, messages, Message::DriversOfNode);
    forward(informers, messages, Message::Attachment);
    forward(informers, messages, |change| {
        Message::Devices(devices::Event::Claim(change))
    });
    forward(informers, messages, |change| {
        Message::Devices(devices::Event::Class(change))
    });
    forward(informers, messages, |change| {
        Message::Devices(devices::Event::Slice(change))
    });
    forward(informers, messages, |change| {
        Message::Devices(devices::Event::TaintRule(change))
    });
}

fn forward<K: sampan_client::Resource>(
    informers: &Informers,
    messages: &Arc<Messages>,
    wrap: fn(Change<K>) -> Message,
) {
    let messages = messages.clone();
    informers.lister::<K>().on_change(move |change| {
        let uid = change.object().metadata().uid.clone();
        messages.put((K::KIND, uid.unwrap_or_default()), wrap(change.clone()));
    });
}

/// By tokio's clock, which tests stop.
fn now() -> Instant {
    tokio::time::Instant::now().into_std()
}

struct Scheduler {
    snapshot: Snapshot,
    queue: Queue,
    facts: SchedulingInputs,
    effects: Effects,
    extenders: Arc<Extenders>,
    pods: Lister<Pod>,
    label_sets: Interner<Labels>,
    /// Pods that name none of these are ignored.
    profiles: Vec<Profile>,
    hints: crate::PlacementHints,
    messages: Arc<Messages>,
    metrics: Arc<Metrics>,
    /// Where the next search for a node starts.
    start: usize,
    decisions: u64,
}

impl Scheduler {
    /// Learns which workloads ran at home before this start, from their records and their finished pods.
    async fn recall_home(&mut self, client: &Client) {
        if !self.snapshot.nodes().iter().any(|node| node.is_remote) {
            return;
        }
        for record in HomeWorkload::list(client).await {
            if let Some(workload) = record.workload() {
                self.snapshot.remember_run(workload, record.node.into());
            }
        }

        for pod in self.pods.iter(None) {
            let name = pod.spec.as_ref().and_then(|spec| spec.node_name.as_deref());
            if let Some(node) = name.and_then(|name| self.snapshot.node(name))
                && let Some(workload) = WorkloadId::of_pod(&pod.metadata)
            {
                self.snapshot.remember_run(workload, node.name.clone());
            }
        }
    }

    fn count_pending(&self) {
        self.metrics.set_pending(self.queue.pending());
    }

    fn notice(&mut self, event: &Event<'_>) {
        self.queue.notice(event, &self.snapshot, |_| true, now());
    }

    fn profile(&self, pod: &PodInfo) -> Option<&Profile> {
        let mut profiles = self.profiles.iter();
        profiles.find(|profile| profile.name == pod.scheduler_name)
    }

    /// Sets or clears the pod's nominated node, and wakes the pods that its previous nomination may have blocked.
    fn nominate(&mut self, pod: &Arc<PodInfo>, node: Option<&Arc<str>>) {
        let before = self.snapshot.clear_nomination(&pod.uid);
        if let Some(node) = node {
            self.snapshot.nominate(pod.clone(), node.clone());
        }
        if before.is_some() && before.as_ref() != node {
            let gave_way = |other: &PodInfo| other.priority <= pod.priority;
            self.queue
                .notice(&Event::PodRemoved(pod), &self.snapshot, gave_way, now());
        }
    }

    /// Returns whether there was a pod to decide.
    async fn decide_one(&mut self) -> bool {
        let Some(waiting) = self.queue.pop(now()) else {
            return false;
        };
        let pod = waiting.pod.clone();
        let attempt = self.metrics.begin(&pod.scheduler_name);
        let default_spread = self.facts.default_spread(&pod);
        self.decisions = self.decisions.wrapping_add(1);
        let request = Request {
            pod: &pod,
            snapshot: &self.snapshot,
            default_spread: default_spread.as_ref(),
            budgets: self.facts.budgets(),
            start: self.start,
            seed: self.decisions,
            profile: self.profile(&pod).unwrap_or(&profile::DEFAULT),
        };
        let decision = match self.extenders.decide(&request).await {
            Ok(decision) => decision,
            Err(error) => {
                attempt.end(Outcome::Error);
                self.fail(waiting, error.to_string());
                return true;
            }
        };
        self.start = (self.start + decision.examined()) % self.snapshot.nodes().len().max(1);
        match decision {
            Decision::Place { node, .. } => self.place(waiting, node, attempt),
            Decision::Refuse {
                diagnosis,
                preemption,
                ..
            } => {
                attempt.end(Outcome::Unschedulable);
                self.refuse(waiting, &diagnosis, preemption);
            }
        }
        true
    }

    fn place(&mut self, mut waiting: QueuedPod, node: Arc<str>, attempt: Attempt) {
        let pod = waiting.pod.clone();
        tracing::debug!(namespace = pod.namespace, name = pod.name, %node, attempts = waiting.attempts, "placed");
        let choice = self.choose_volumes(&pod, &node);
        if !choice.is_empty() {
            self.snapshot.volumes_mut().reserve(
                pod.uid.clone(),
                &pod.namespace,
                node.clone(),
                choice.clone(),
            );
            // The nomination is written to the API server, because volume binding may take long.
            waiting.pod = Arc::new(pod.nominated(Some(node.clone())));
        }
        if pod.nominated_node.is_some() {
            self.nominate(&pod, Some(&node));
        }
        let devices = self.choose_devices(&pod, &node);
        if !devices.is_empty() {
            let reserved = devices.clone();
            self.snapshot
                .devices_mut()
                .reserve(pod.uid.clone(), reserved);
        }
        self.snapshot.assume(pod.clone(), node.clone());
        self.notice(&Event::PodPlaced(&pod));
        let messages = self.messages.clone();
        let has_devices = !devices.is_empty();
        let choice = (choice, devices);
        self.effects.bind(pod, node, choice, move |result| {
            attempt.end(match result {
                Ok(()) => Outcome::Scheduled,
                Err(_) => Outcome::Error,
            });
            let uid = waiting.pod.uid.clone();
            let message = match result {
                Ok(()) if !has_devices => return,
                Ok(()) => Message::Bound(uid.clone()),
                Err(error) => Message::BindFailed(Box::new(waiting), error),
            };
            messages.put(("bind", uid.to_string()), message);
        });
    }

    /// The volumes that made the node fit.
    fn choose_volumes(&self, pod: &PodInfo, node: &str) -> VolumeChoice {
        let needs = self.snapshot.volumes().needs(&pod.namespace, &pod.claims);
        let node = self.snapshot.node(node);
        let choice = needs
            .ok()
            .zip(node)
            .and_then(|(needs, node)| needs.choose(&node.name, &node.labels).ok());
        choice.unwrap_or_default()
    }

    /// The devices that made the node fit.
    fn choose_devices(&self, pod: &PodInfo, node: &str) -> devices::DeviceAssignments {
        if !pod.may_need_devices() {
            return devices::DeviceAssignments::new();
        }
        let needs = self.snapshot.devices().needs(pod);
        let node = self.snapshot.node(node);
        let choice = needs.ok().zip(node);
        let choice = choice.and_then(|(needs, node)| needs.choose(node));
        choice.unwrap_or_default()
    }

    /// A claim may have devices on one node while the pod only fits on others.
    fn free_devices(&mut self, pod: &Arc<PodInfo>, diagnosis: &Diagnosis) {
        if !pod.may_need_devices() {
            return;
        }
        if let Some(claim) = self.snapshot.devices().leftover_claim(pod) {
            self.effects.discard_claim(pod, claim);
        }

        let refused = diagnosis.refused.iter();
        let refused = refused.filter(|one| PLUGINS[one.plugin].name == dynamic_resources::NAME);
        let nodes: Vec<&NodeInfo> = refused
            .filter_map(|one| self.snapshot.node(&one.node))
            .collect();
        if let Some(claim) = self.snapshot.devices().blocking_claim(pod, &nodes) {
            self.effects.free_devices(pod, claim);
        }
    }

    fn release_devices(&mut self, uid: &str) {
        if self.snapshot.devices_mut().release(uid) {
            self.notice(&Event::DevicesChanged);
        }
    }

    fn release_volumes(&mut self, uid: &str) {
        if self.snapshot.volumes_mut().release(uid) {
            self.notice(&Event::VolumesChanged);
        }
    }

    fn refuse(
        &mut self,
        mut waiting: QueuedPod,
        diagnosis: &Diagnosis,
        preemption: Option<Preemption>,
    ) {
        let pod = waiting.pod.clone();
        let message = diagnosis.to_string();
        tracing::debug!(
            namespace = pod.namespace,
            name = pod.name,
            message,
            "no node"
        );
        let node = match &preemption {
            Some(preemption) => Some(preemption.node.clone()),
            None => pod.nominated_node.clone().filter(|_| diagnosis.waits),
        };
        self.effects.report(
            &pod,
            Report {
                reason: "Unschedulable",
                message,
                nominate: Some(node.as_deref().unwrap_or_default().to_owned()),
            },
        );
        // Record the nomination before the informer reports it, or the next attempt could choose other victims.
        let pod = Arc::new(pod.nominated(node.clone()));
        // Before it is requeued, so that it does not wake itself.
        self.nominate(&pod, node.as_ref());
        waiting.pod = pod.clone();
        self.queue.refuse(waiting, diagnosis.refused_by, now());
        self.free_devices(&pod, diagnosis);
        if let Some(preemption) = preemption {
            self.preempt(&pod, &preemption);
        }
    }

    fn preempt(&mut self, pod: &Arc<PodInfo>, preemption: &Preemption) {
        let (messages, uid) = (self.messages.clone(), pod.uid.clone());
        let evicts = self.effects.preempt(pod, preemption, move |failed| {
            let key = ("evict", uid.to_string());
            messages.put(key, Message::Evicted { pod: uid, failed });
        });
        if !evicts {
            return;
        }
        self.metrics.preempted(preemption.victims.len());
        self.queue.hold(&pod.uid);
        let nominated = self.snapshot.nominated(&preemption.node).iter();
        let lesser = nominated.filter(|each| each.priority < pod.priority);
        for each in lesser.cloned().collect::<Vec<_>>() {
            self.queue.nominate(&each.uid, None);
            self.nominate(&each, None);
            self.effects.clear_nomination(&each);
        }
    }

    fn bind_failed(&mut self, mut waiting: QueuedPod, error: &BindError) {
        let pod = waiting.pod.clone();
        self.release_devices(&pod.uid);
        // Roll back only a pod that is still assumed; otherwise the informer's state is authoritative.
        if !self
            .snapshot
            .placement(&pod.uid)
            .is_some_and(|(_, assumed)| assumed)
        {
            return;
        }
        tracing::warn!(namespace = pod.namespace, name = pod.name, %error, "cannot bind a pod");
        self.release_volumes(&pod.uid);
        if let Some(gone) = self.snapshot.remove_pod(&pod.uid) {
            self.notice(&Event::PodRemoved(&gone));
        }
        if error.is_pod_gone() {
            return;
        }
        // Pod updates were skipped while the binding was in flight.
        let newest = self.pods.get(Some(&pod.namespace), &pod.name);
        let newest = newest.map(|newest| self.read(&newest)).filter(|newest| {
            newest.uid == pod.uid && newest.node_name.is_none() && !newest.terminating
        });
        let Some(newest) = newest else {
            return;
        };
        // The patch that clears the nomination is computed from this.
        waiting.pod = Arc::new(newest.nominated(pod.nominated_node.clone()));
        self.fail(waiting, error.to_string());
    }

    /// Reports a scheduler error and retries the pod with back-off.
    fn fail(&mut self, mut waiting: QueuedPod, message: String) {
        let pod = waiting.pod.clone();
        self.effects.report(
            &pod,
            Report {
                reason: "SchedulerError",
                message,
                nominate: Some(String::new()),
            },
        );
        waiting.pod = Arc::new(pod.nominated(None));
        self.nominate(&pod, None);
        self.queue.retry(waiting, now());
    }
}

#[cfg(test)]
mod tests;
