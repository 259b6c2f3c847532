//! The API writes that follow a decision: bindings, conditions, evictions, events.
//!
//! They run concurrently with scheduling; only writes for the same pod are serialized.

use std::collections::HashMap;
use std::sync::Arc;

use futures_util::future::join_all;
use jiff::Timestamp;
use k8s_openapi::api::core::v1::{Binding, ObjectReference, Pod};
use k8s_openapi::api::resource::v1::ResourceClaim;
use k8s_openapi::apimachinery::pkg::apis::meta::v1::ObjectMeta;
use sampan_client::{Client, DeleteOptions, Error, Informers, Patch, Recorder};
use sampan_util::task;
use serde_json::{Value, json};
use tokio::sync::Semaphore;
use tokio::task::JoinHandle;

use crate::devicebind::{self, DeviceBinder};
use crate::devices;
use crate::extender::{self, Extenders};
use crate::pod_info::{PodInfo, ScheduledCondition};
use crate::prebind::{self, Prebinder};
use crate::preemption::Preemption;
use crate::profile::Profile;
use crate::volumes::VolumeChoice;

/// Max concurrent requests.
const CONCURRENT: usize = 256;
/// Max length of an event message.
const MAX_EVENT_LENGTH: usize = 1024;

/// The content of an unschedulable pod's condition and event.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Report {
    pub reason: &'static str,
    pub message: String,
    /// `Some` sets `status.nominatedNodeName`, the empty name clears it.
    pub nominate: Option<String>,
}

/// Why binding a pod failed, as reported in events.
#[derive(Debug, thiserror::Error)]
pub enum BindError {
    #[error("running PreBind plugin \"VolumeBinding\": {0}")]
    Volumes(#[from] prebind::Error),
    #[error("running PreBind plugin \"DynamicResources\": {0}")]
    Devices(#[from] devicebind::Error),
    #[error("running Bind plugin \"DefaultBinder\": {0}")]
    Binding(#[from] Error),
    #[error(transparent)]
    Extender(#[from] extender::Error),
}

impl BindError {
    pub fn is_pod_gone(&self) -> bool {
        match self {
            Self::Volumes(error) => matches!(error, prebind::Error::PodGone),
            Self::Devices(_) => false,
            Self::Binding(error) => error.is_not_found(),
            Self::Extender(_) => false,
        }
    }
}

#[derive(Clone)]
struct Shared {
    client: Client,
    /// By scheduler name.
    recorders: Arc<HashMap<String, Recorder>>,
    permits: Arc<Semaphore>,
    prebinder: Prebinder,
    extenders: Arc<Extenders>,
    device_binder: DeviceBinder,
}

pub struct Effects {
    shared: Shared,
    /// The last write for each pod, which may still be in flight.
    running: HashMap<Arc<str>, JoinHandle<Option<()>>>,
    /// The size of `running` at which finished writes are pruned.
    most: usize,
}

impl Effects {
    pub fn new(
        client: Client,
        informers: &Informers,
        profiles: &[Profile],
        extenders: Arc<Extenders>,
    ) -> Self {
        let recorders = profiles.iter().map(|profile| {
            let recorder = Recorder::new(client.clone(), &profile.name, "");
            (profile.name.clone(), recorder)
        });
        let timeouts = profiles.iter();
        let timeouts = timeouts.map(|profile| (profile.name.clone(), profile.bind_timeout));
        let shared = Shared {
            recorders: Arc::new(recorders.collect()),
            prebinder: Prebinder::new(client.clone(), informers, timeouts.collect()),
            device_binder: DeviceBinder::new(client.clone(), informers),
            client,
            permits: Arc::new(Semaphore::new(CONCURRENT)),
            extenders,
        };
        Self {
            shared,
            running: HashMap::new(),
            most: CONCURRENT,
        }
    }

    pub fn forget(&mut self, uid: &str) {
        self.running.remove(uid);
    }

    /// Runs `work` after the pod's previous write.
    fn after_previous<F>(&mut self, uid: &Arc<str>, work: F)
    where
        F: Future<Output = ()> + Send + 'static,
    {
        if self.running.len() >= self.most {
            self.running.retain(|_, handle| !handle.is_finished());
            self.most = CONCURRENT.max(2 * self.running.len());
        }
        let previous = self.running.remove(uid);
        let handle = task::spawn("scheduler-write", async move {
            if let Some(previous) = previous
                && let Err(error) = previous.await
            {
                tracing::debug!(%error, "an earlier update of the pod was cancelled");
            }
            work.await;
        });
        self.running.insert(uid.clone(), handle);
    }

    /// Binds the pod after its volume and device claims.
    pub fn bind<F>(
        &mut self,
        pod: Arc<PodInfo>,
        node: Arc<str>,
        (choice, devices): (VolumeChoice, devices::DeviceAssignments),
        done: F,
    ) where
        F: FnOnce(Result<(), BindError>) + Send + 'static,
    {
        let shared = self.shared.clone();
        let uid = pod.uid.clone();
        self.after_previous(&uid, async move {
            let result = shared.bind(&pod, &node, &choice, &devices).await;
            if result.is_ok() {
                let message = format!(
                    "Successfully assigned {}/{} to {node}",
                    pod.namespace, pod.name
                );
                shared.record(&pod, &pod, false, "Scheduled", message);
            }
            done(result);
        });
    }

    /// Reports why the pod is unschedulable.
    pub fn report(&mut self, pod: &Arc<PodInfo>, report: Report) {
        let message = shorten(&report.message);
        self.shared
            .record(pod, pod, true, "FailedScheduling", message);
        let Some(patch) = status_patch(pod, &report, Timestamp::now()) else {
            return;
        };
        let (shared, pod) = (self.shared.clone(), pod.clone());
        let uid = pod.uid.clone();
        self.after_previous(&uid, async move {
            let _permit = shared.permits.acquire().await;
            let result = shared
                .client
                .patch_status::<Pod>(Some(&pod.namespace), &pod.name, &patch)
                .await;
            log_unless_gone(
                result.map(drop),
                &pod,
                "failed to update the status of an unschedulable pod",
            );
        });
    }

    /// Evicts the victims that are not terminating yet; `done` receives whether an eviction failed. Returns whether
    /// there were any.
    pub fn preempt<F>(&mut self, pod: &Arc<PodInfo>, preemption: &Preemption, done: F) -> bool
    where
        F: FnOnce(bool) + Send + 'static,
    {
        let victims = preemption.victims.iter();
        let victims: Vec<_> = victims.filter(|each| !each.terminating).cloned().collect();
        if victims.is_empty() {
            return false;
        }
        let message = format!("Preempted by pod {} on node {}", pod.uid, preemption.node);
        let (shared, preemptor) = (self.shared.clone(), pod.clone());
        // Not serialized with earlier writes: a victim may be waiting a long time for its volumes.
        task::spawn("scheduler-evict", async move {
            let evictions = victims.iter().map(|victim| async {
                let _permit = shared.permits.acquire().await;
                match evict(&shared, victim, &preemptor).await {
                    Ok(()) => {
                        shared.record(&preemptor, victim, false, "Preempted", message.clone());
                        true
                    }
                    Err(error) => {
                        let is_gone = error.is_not_found() || error.is_conflict();
                        log_unless_gone(Err(error), victim, "cannot preempt a pod");
                        is_gone
                    }
                }
            });
            let all = join_all(evictions).await;
            done(all.contains(&false));
        });
        true
    }

    /// Deallocates a claim that excludes the pod from other nodes.
    pub fn free_devices(&mut self, pod: &Arc<PodInfo>, claim: Arc<ResourceClaim>) {
        let (shared, pod) = (self.shared.clone(), pod.clone());
        let uid = pod.uid.clone();
        self.after_previous(&uid, async move {
            let _permit = shared.permits.acquire().await;
            let result = shared.device_binder.free(&claim).await;
            log_unless_gone(result, &pod, "failed to deallocate an unused ResourceClaim");
        });
    }

    /// Deletes the extended resource claim of a failed binding.
    pub fn discard_claim(&mut self, pod: &Arc<PodInfo>, claim: Arc<ResourceClaim>) {
        let shared = self.shared.clone();
        let owner = pod.clone();
        self.after_previous(&pod.uid, async move {
            let _permit = shared.permits.acquire().await;
            let result = shared.device_binder.discard(&owner, &claim).await;
            log_unless_gone(result, &owner, "failed to delete an unused ResourceClaim");
        });
    }

    /// Clears the nomination of a pod that was displaced by one of higher priority.
    pub fn clear_nomination(&mut self, pod: &Arc<PodInfo>) {
        let (shared, pod) = (self.shared.clone(), pod.clone());
        let uid = pod.uid.clone();
        self.after_previous(&uid, async move { shared.nominate(&pod, None).await });
    }
}

impl Shared {
    /// Records an event as the scheduler that `by` names.
    fn record(
        &self,
        by: &PodInfo,
        about: &PodInfo,
        warning: bool,
        reason: &'static str,
        message: String,
    ) {
        if let Some(recorder) = self.recorders.get(&by.scheduler_name) {
            recorder.record(reference(about), warning, reason, message);
        }
    }

    async fn nominate(&self, pod: &PodInfo, node: Option<&str>) {
        let _permit = self.permits.acquire().await;
        let patch = json!({"metadata": {"uid": &*pod.uid}, "status": {"nominatedNodeName": node}});
        let patch = Patch::Strategic(patch);
        let result = self
            .client
            .patch_status::<Pod>(Some(&pod.namespace), &pod.name, &patch)
            .await;
        log_unless_gone(
            result.map(drop),
            pod,
            "failed to set a pod's nominated node",
        );
    }

    async fn bind(
        &self,
        pod: &PodInfo,
        node: &str,
        choice: &VolumeChoice,
        devices: &devices::DeviceAssignments,
    ) -> Result<(), BindError> {
        if !choice.is_empty() {
            // Volume binding may take long, and a cluster autoscaler needs to know that the pod has a node.
            if pod.nominated_node.as_deref() != Some(node) {
                self.nominate(pod, Some(node)).await;
            }
            self.prebinder.bind(pod, node, choice).await?;
        }
        self.device_binder.bind(pod, devices).await?;
        let _permit = self.permits.acquire().await;
        let bound = match self.extenders.bind(pod, node).await {
            Some(bound) => bound.map_err(BindError::from),
            None => bind(&self.client, pod, node).await.map_err(BindError::from),
        };
        if bound.is_err() {
            self.device_binder.release(pod, devices).await;
        }
        bound
    }
}

async fn bind(client: &Client, pod: &PodInfo, node: &str) -> Result<(), Error> {
    let binding = Binding {
        metadata: ObjectMeta {
            name: Some(pod.name.clone()),
            namespace: Some(pod.namespace.clone()),
            uid: Some(pod.uid.to_string()),
            ..ObjectMeta::default()
        },
        target: ObjectReference {
            kind: Some("Node".to_owned()),
            name: Some(node.to_owned()),
            ..ObjectReference::default()
        },
    };
    let answer: Value = client
        .create_subresource::<Pod, _, _>(Some(&pod.namespace), &pod.name, "binding", &binding)
        .await?;
    tracing::debug!(namespace = pod.namespace, name = pod.name, node, %answer, "bound");
    Ok(())
}

async fn evict(shared: &Shared, victim: &PodInfo, preemptor: &PodInfo) -> Result<(), Error> {
    let condition = json!({
        "type": "DisruptionTarget",
        "status": "True",
        "reason": "PreemptionByScheduler",
        "message": format!("{}: preempting to accommodate a higher priority pod", preemptor.scheduler_name),
        "lastProbeTime": null,
        "lastTransitionTime": rfc3339(Timestamp::now()),
        "observedGeneration": victim.generation,
    });
    let patch = Patch::Strategic(
        json!({"metadata": {"uid": &*victim.uid}, "status": {"conditions": [condition]}}),
    );
    let namespace = Some(victim.namespace.as_str());
    shared
        .client
        .patch_status::<Pod>(namespace, &victim.name, &patch)
        .await?;
    let options = DeleteOptions::uid(victim.uid.to_string());
    shared
        .client
        .delete::<Pod>(namespace, &victim.name, &options)
        .await
}

fn log_unless_gone(result: Result<(), Error>, pod: &PodInfo, what: &'static str) {
    match result {
        Err(error) if !error.is_not_found() && !error.is_conflict() => {
            tracing::warn!(namespace = pod.namespace, name = pod.name, %error, "{what}");
        }
        _ => {}
    }
}

fn reference(pod: &PodInfo) -> ObjectReference {
    ObjectReference {
        api_version: Some("v1".to_owned()),
        kind: Some("Pod".to_owned()),
        namespace: Some(pod.namespace.clone()),
        name: Some(pod.name.clone()),
        uid: Some(pod.uid.to_string()),
        resource_version: Some(pod.resource_version.clone()),
        field_path: None,
    }
}

fn rfc3339(time: Timestamp) -> String {
    time.strftime("%Y-%m-%dT%H:%M:%SZ").to_string()
}

/// `None` if the pod's status is up to date.
fn status_patch(pod: &PodInfo, report: &Report, now: Timestamp) -> Option<Patch> {
    let current = pod.pending.condition.clone().unwrap_or_default();
    let wanted = ScheduledCondition {
        status: "False".to_owned(),
        reason: report.reason.to_owned(),
        message: report.message.clone(),
        since: current.since,
    };
    let mut status = json!({});
    if current != wanted {
        let since = if current.status == "False" {
            current.since.unwrap_or(now)
        } else {
            now
        };
        status["conditions"] = json!([{
            "type": "PodScheduled",
            "status": "False",
            "reason": report.reason,
            "message": report.message,
            "lastProbeTime": null,
            "lastTransitionTime": rfc3339(since),
            "observedGeneration": pod.generation,
        }]);
    }
    if let Some(node) = report
        .nominate
        .as_deref()
        .filter(|node| pod.nominated_node.as_deref().unwrap_or("") != *node)
    {
        status["nominatedNodeName"] = if node.is_empty() {
            Value::Null
        } else {
            json!(node)
        };
    }
    let changes = status.as_object().is_some_and(|status| !status.is_empty());
    changes.then(|| Patch::Strategic(json!({"metadata": {"uid": &*pod.uid}, "status": status})))
}

fn shorten(message: &str) -> String {
    const END: &str = " ...";
    if message.len() <= MAX_EVENT_LENGTH {
        return message.to_owned();
    }
    let mut end = MAX_EVENT_LENGTH - END.len();
    while !message.is_char_boundary(end) {
        end -= 1;
    }
    format!("{}{END}", &message[..end])
}
