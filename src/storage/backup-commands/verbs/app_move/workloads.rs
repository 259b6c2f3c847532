//! Points a project's services at their new node, and waits until an app's Pods run there.

use std::time::{Duration, Instant};

use k8s_openapi::api::batch::v1::Job;
use sampan_api::json::Json as _;
use sampan_client::{Client, DeleteOptions, Patch, Waiter, optional};
use sampan_message::command;
use sampan_types::app::workload_of;
use sampan_types::keys;
use sampan_volumes_backup_core::update::workload::{self, has_ended, is_top};
use sampan_volumes_backup_core::workloads::target;
use serde_json::{Value, json};

use super::Journey;
use crate::parts::hold::Hold;
use crate::{Cluster, Dialog, Holds};

/// Long enough to pull an image on a small board.
const START_TIMEOUT: Duration = Duration::from_mins(10);
const SUSPEND_TIMEOUT: Duration = Duration::from_mins(5);
/// Pods that keep coming back on another node are left there after this many deletions for each workload.
const MAX_REPLACEMENTS: usize = 10;

fn is_suspended(job: &Value) -> bool {
    job["spec"]["suspend"] == true
}

/// The workloads that move, and their Pods.
pub(super) async fn moving_objects(
    cluster: &Cluster,
    journey: &Journey<'_>,
) -> anyhow::Result<Vec<Value>> {
    let mut objects = cluster.workloads(&journey.app.app.namespace).await?;
    objects.retain(|object| journey.plan.workloads.contains(&workload_of(object)));
    Ok(objects)
}

/// A Job that lost its Pod would count that as a failure.
pub(super) async fn suspend_own_jobs(
    cluster: &Cluster,
    holds: &Holds,
    hold: &mut Hold,
    journey: &Journey<'_>,
) -> anyhow::Result<()> {
    let mut jobs = moving_objects(cluster, journey).await?;
    jobs.retain(|object| object["kind"] == "Job" && !has_ended(object) && !is_suspended(object));
    let volumes = journey.held();
    for job in &jobs {
        if volumes.is_empty() {
            // There is no hold to remember it.
            let metadata = json!({"annotations": {keys::SUSPENDED_BY_MOVE: "true"}});
            patch_workload(
                &cluster.client,
                job,
                json!({"metadata": metadata, "spec": {"suspend": true}}),
            )
            .await?;
        } else {
            holds
                .suspend_until_release(hold, job.namespace(), job.name())
                .await?;
        }
    }
    Ok(())
}

pub(super) async fn resume_own_jobs(
    cluster: &Cluster,
    journey: &Journey<'_>,
) -> anyhow::Result<()> {
    for job in moving_objects(cluster, journey).await? {
        if job["kind"] == "Job" && job.annotation(keys::SUSPENDED_BY_MOVE).is_some() {
            let metadata = json!({"annotations": {keys::SUSPENDED_BY_MOVE: null}});
            patch_workload(
                &cluster.client,
                &job,
                json!({"metadata": metadata, "spec": {"suspend": false}}),
            )
            .await?;
        }
    }
    Ok(())
}

pub(super) async fn repoint_services(
    cluster: &Cluster,
    dialog: &Dialog,
    journey: &Journey<'_>,
) -> anyhow::Result<()> {
    let mut services = moving_objects(cluster, journey).await?;
    services.retain(|object| {
        is_top(object) && object["kind"] != "Pod" && journey.new_home.changes(object)
    });
    for service in &services {
        let mut spec = json!({"template": {"spec": journey.new_home.apply(service)}});
        let is_finished_job = service["kind"] == "Job" && has_ended(service);
        if is_finished_job {
            // Only a suspended Job's template can change. A new Job would repeat the work.
            patch_workload(&cluster.client, service, json!({"spec": {"suspend": true}})).await?;
            mark_suspended(&cluster.client, service, true).await?;
            spec["suspend"] = false.into();
        } else if service["kind"] == "Job" {
            await_suspension(&cluster.client, dialog, service).await?;
        }
        patch_workload(&cluster.client, service, json!({"spec": spec})).await?;
        if is_finished_job {
            mark_suspended(&cluster.client, service, false).await?;
        }
        // The fields go back to `up`, which could otherwise never remove them.
        let managers = service.at("metadata.managedFields");
        patch_workload(
            &cluster.client,
            service,
            json!({"metadata": {"managedFields": managers}}),
        )
        .await?;
    }
    Ok(())
}

async fn patch_workload(client: &Client, object: &Value, change: Value) -> anyhow::Result<()> {
    let target = target(object.text("kind"), object.namespace(), Some(object.name()))?;
    client.patch_raw(&target, &Patch::Merge(change)).await?;
    Ok(())
}

/// The controller no longer looks at a finished Job.
async fn mark_suspended(client: &Client, job: &Value, is_suspended: bool) -> anyhow::Result<()> {
    let mut conditions = job.list("status.conditions").to_vec();
    conditions.retain(|condition| condition["type"] != "Suspended");
    conditions.extend(is_suspended.then(|| json!({"type": "Suspended", "status": "True"})));
    let patch = Patch::Merge(json!({"status": {"conditions": conditions}}));
    client
        .patch_status::<Job>(Some(job.namespace()), job.name(), &patch)
        .await?;
    Ok(())
}

async fn await_suspension(client: &Client, dialog: &Dialog, job: &Value) -> anyhow::Result<()> {
    let target = target("Job", job.namespace(), Some(job.name()))?;
    let mut changes = Waiter::new(client, target.clone());
    let began = Instant::now();
    loop {
        let present: Value = serde_json::from_slice(&client.get_raw(&target).await?)?;
        if present.holds("Suspended").is_some() && present.int("status.active") == 0 {
            return Ok(());
        }
        anyhow::ensure!(
            !has_ended(&present) && began.elapsed() < SUSPEND_TIMEOUT,
            "service {} has not stopped as expected; run the command again",
            job.name()
        );
        dialog.phase("stopping Pods");
        changes.wait().await;
    }
}

/// Replaces the Pods that were made for the old node. An app that does not get ready is a warning: its data has moved.
pub(super) async fn await_arrival(
    cluster: &Cluster,
    dialog: &Dialog,
    journey: &Journey<'_>,
) -> anyhow::Result<()> {
    let namespace = &journey.app.app.namespace;
    let mut changes = Waiter::new(&cluster.client, target("Pod", namespace, None)?);
    let mut replacements = 0;
    let began = Instant::now();
    loop {
        dialog.phase(&format!(
            "starting {} on node {}",
            journey.app.title, journey.to
        ));
        let objects = moving_objects(cluster, journey).await?;
        let is_live = |object: &&Value| {
            object["kind"] == "Pod" && !has_ended(object) && !object.is_deleting()
        };
        let pods = Vec::from_iter(objects.iter().filter(is_live));
        let has_arrived = |service: &Value| {
            let own = pods
                .iter()
                .filter(|pod| workload_of(pod) == workload_of(service));
            let ready = own.filter(|pod| pod.is_ready() && !is_misplaced(pod, journey));
            ready.count() as i64 >= service.int("spec.replicas")
        };
        if objects
            .iter()
            .filter(|object| is_top(object))
            .all(has_arrived)
        {
            return Ok(());
        }

        let is_failing = pods.iter().any(|pod| {
            pod.list("status.containerStatuses").iter().any(|status| {
                !is_misplaced(pod, journey)
                    && (status.int("restartCount") > 2
                        || status.text("state.waiting.reason") == "ImagePullBackOff")
            })
        });
        if is_failing
            || began.elapsed() > START_TIMEOUT
            || replacements > MAX_REPLACEMENTS * journey.plan.workloads.len()
        {
            let app = &journey.app.app;
            let why = command!("sampan why").about(&app.namespace, &app.name);
            dialog.note(&format!(
                "warning: the data is on node {}, but the app is not ready there yet; see `{why}`",
                journey.to
            ));
            return Ok(());
        }

        // A StatefulSet would wait for these for ever. A controller that has yet to see its new template would repeat them.
        let is_current = |object: &Value| {
            object["kind"] != "StatefulSet"
                || object.int("status.observedGeneration") >= object.int("metadata.generation")
        };
        if objects.iter().all(is_current) {
            for pod in pods
                .iter()
                .filter(|pod| is_misplaced(pod, journey) && pod.controller().is_some())
            {
                replacements +=
                    usize::from(replace_misplaced(&cluster.client, pod, journey).await?);
            }
        }
        changes.wait().await;
    }
}

/// Returns whether it has deleted the Pod. One that runs without a volume is left to its rollout.
async fn replace_misplaced(
    client: &Client,
    pod: &Value,
    journey: &Journey<'_>,
) -> anyhow::Result<bool> {
    let is_on_dead_node = journey
        .dead
        .iter()
        .any(|node| node == pod.text("spec.nodeName"));
    if pod.is_ready() && !is_on_dead_node {
        return Ok(false);
    }
    let mut options = DeleteOptions::uid(pod.text("metadata.uid"));
    options.grace_period_seconds = is_on_dead_node.then_some(0);
    let target = target("Pod", pod.namespace(), Some(pod.name()))?;
    match optional(client.delete_raw(&target, &options).await) {
        Err(error) if error.is_conflict() => Ok(false),
        deleted => Ok(deleted?.is_some()),
    }
}

/// Whether the Pod is of a template that names the old node, or was scheduled while its volumes were still there.
fn is_misplaced(pod: &Value, journey: &Journey<'_>) -> bool {
    let node = pod.text("spec.nodeName");
    let has_volume = journey
        .app
        .claims
        .keys()
        .any(|claim| workload::uses_claim(pod, claim));
    let is_of_job = pod.controller().is_some_and(|owner| owner["kind"] == "Job");
    (journey.is_project() && !is_of_job && journey.new_home.changes(pod))
        || (has_volume && !node.is_empty() && node != journey.to)
}
