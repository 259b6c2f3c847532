//! Job controller: runs pods until enough of them have succeeded or too many have failed.
//!
//! A finished pod is counted exactly once, although the count and the pod are separate objects. Pods carry a finalizer.
//! Their UIDs are first written to the status as uncounted, then the finalizer is removed, and only the next reconcile,
//! which sees the removal, turns the UIDs into counts.
//!
//! [`tally`] counts pods, [`verdict`] decides whether and why the Job has finished, [`workers`] creates and deletes
//! pods, and [`progress`] computes the status; [`indexes`] and [`policy`] support them. [`strays`] removes the
//! finalizer from pods whose Job is gone.

mod indexes;
mod policy;
mod progress;
pub mod strays;
mod tally;
mod verdict;
mod workers;

use std::collections::HashMap;
use std::sync::Arc;

use jiff::Timestamp;
use k8s_openapi::api::batch::v1::{Job, JobSpec, JobStatus};
use k8s_openapi::api::core::v1::Pod;
use parking_lot::Mutex;
use sampan_api::Selector;
use sampan_client::runtime::{Action, Controller, Plan, Step, Watches, WriteMode};
use sampan_client::{Lister, ObjectKey};
use serde_json::json;

use crate::labels::selector_of;
use crate::{Settings, owner};

pub(crate) const FINALIZER: &str = "batch.kubernetes.io/job-tracking";
const MANAGER: &str = "kubernetes.io/job-controller";

pub struct JobController {
    jobs: Lister<Job>,
    pods: Lister<Pod>,
    /// Each Job's UID and recently deleted pods.
    losses: Mutex<HashMap<ObjectKey, (String, tally::DeletedPods)>>,
}

pub struct Observed {
    job: Arc<Job>,
    selector: Selector,
    /// The Job's pods and those it may adopt.
    pods: Vec<Arc<Pod>>,
    losses: tally::DeletedPods,
}

impl Controller<Settings> for JobController {
    const NAME: &'static str = "job-controller";

    type Observed = Observed;

    fn new(watches: &mut Watches<'_>, _: &Settings) -> Self {
        let jobs = watches.primary::<Job>();
        let known = jobs.clone();
        Self {
            pods: watches
                .mapped::<Pod>(move |change| owner::claimants_of(change, &known, pod_selector)),
            jobs,
            losses: Mutex::default(),
        }
    }

    fn observe(&self, key: &ObjectKey) -> Option<Observed> {
        let all_losses = || self.losses.lock();
        let before = all_losses().remove(key);
        let job = self.jobs.get_key(key)?;
        let selector = pod_selector(&job);
        let uid = owner::uid(&job.metadata);
        let mine = |labels: &_| selector.matches(labels);
        let pods = self.pods.claimable(uid, key.namespace(), mine);
        let (_, mut losses) = before.filter(|(of, _)| of == uid).unwrap_or_default();
        tally::record_deleted_pods(&mut losses, &pods);
        if !losses.is_empty() {
            all_losses().insert(key.clone(), (uid.to_owned(), losses.clone()));
        }
        Some(Observed {
            losses,
            job,
            selector,
            pods,
        })
    }

    fn reconcile(observed: &Observed, now: Timestamp) -> Plan {
        let mut plan = Plan::default();
        let job = &*observed.job;
        let Some(spec) = &job.spec else { return plan };
        if is_managed_elsewhere(job) {
            return plan;
        }
        let status = job.status.clone().unwrap_or_default();
        if verdict::has_ended(&status) {
            // Pods that finish late are not counted, and nothing is adopted.
            let uid = owner::uid(&job.metadata);
            let own = |pod: &&Arc<Pod>| owner::is_controlled_by(&pod.metadata, uid);
            let held = observed.pods.iter().filter(own);
            let held = held.filter(|pod| has_finalizer(pod));
            plan.actions
                .extend(held.map(|pod| Step::from(release(pod))));
            return plan;
        }
        let (selector, pods) = (&observed.selector, observed.pods.clone());
        let claims = owner::claim_with::<Job, Pod, _>(job, selector, pods, Some(FINALIZER));
        plan.actions.extend(claims.steps);
        let case = JobSync {
            job,
            spec,
            status,
            pods: claims.owned.into_iter().map(with_finalizer).collect(),
            losses: &observed.losses,
            now,
        };
        progress::advance(&case, &mut plan);
        plan
    }
}

/// A Job and its pods during one reconcile.
pub(crate) struct JobSync<'a> {
    pub(crate) job: &'a Job,
    pub(crate) spec: &'a JobSpec,
    pub(crate) status: JobStatus,
    pub(crate) pods: Vec<Arc<Pod>>,
    pub(crate) losses: &'a tally::DeletedPods,
    pub(crate) now: Timestamp,
}

impl JobSync<'_> {
    pub(crate) fn is_indexed(&self) -> bool {
        self.spec.completion_mode.as_deref() == Some("Indexed")
    }

    pub(crate) fn is_suspended(&self) -> bool {
        self.spec.suspend.unwrap_or(false)
    }

    pub(crate) fn parallelism(&self) -> i32 {
        self.spec.parallelism.unwrap_or(1)
    }

    pub(crate) fn is_deleting(&self) -> bool {
        owner::is_deleting(&self.job.metadata)
    }

    /// Whether terminating pods are replaced only after they have finished.
    pub(crate) fn replaces_only_failed(&self) -> bool {
        self.spec.pod_replacement_policy.as_deref() == Some("Failed")
            || self.spec.pod_failure_policy.is_some()
    }
}

pub(crate) fn has_finalizer(pod: &Pod) -> bool {
    let finalizers = pod.metadata.finalizers.as_deref().unwrap_or_default();
    finalizers.iter().any(|name| name == FINALIZER)
}

/// An adopted pod gets the finalizer with its owner reference, so it is counted like the others.
fn with_finalizer(mut pod: Arc<Pod>) -> Arc<Pod> {
    if owner::controller_of(&pod.metadata).is_none() && !has_finalizer(&pod) {
        let metadata = &mut Arc::make_mut(&mut pod).metadata;
        let finalizers = metadata.finalizers.get_or_insert_default();
        finalizers.push(FINALIZER.to_owned());
    }
    pod
}

/// Removes the tracking finalizer from a pod that is counted or must not be counted.
pub(crate) fn release(pod: &Pod) -> Action {
    let change = json!({"metadata": {
        "uid": pod.metadata.uid,
        "$deleteFromPrimitiveList/finalizers": [FINALIZER],
    }});
    Action::write::<Pod>(&ObjectKey::of(&pod.metadata), WriteMode::Strategic, change)
}

fn is_managed_elsewhere(job: &Job) -> bool {
    let spec = job.spec.as_ref();
    let manager = spec.and_then(|spec| spec.managed_by.as_deref());
    manager.is_some_and(|name| name != MANAGER)
}

fn pod_selector(job: &Job) -> Selector {
    let selector = job.spec.as_ref().and_then(|spec| spec.selector.as_ref());
    selector.map_or_else(Selector::nothing, selector_of)
}

#[cfg(test)]
mod tests;
