//! `sampan app restart`, for an app that is no Compose project.

use std::time::{Duration, Instant};

use jiff::Timestamp;
use sampan_api::json::Json as _;
use sampan_client::{Client, DeleteOptions, Patch, Waiter, optional};
use sampan_message::command;
use sampan_types::app::workload_of;
use sampan_volumes_backup_core::update::workload::{has_ended, is_top};
use sampan_volumes_backup_core::workloads::target;
use serde_json::{Value, json};

use crate::{AppContents, Cluster, Dialog};

const READY_TIMEOUT: Duration = Duration::from_mins(10);
/// As `kubectl rollout restart` sets it.
const RESTARTED_AT: &str = "kubectl.kubernetes.io/restartedAt";

/// How a workload gets new Pods.
#[derive(Debug, PartialEq, Eq)]
enum Method {
    /// By its own strategy, which says whether two Pods may run at once.
    RollOut,
    DeletePods,
    /// With the reason.
    Skip(&'static str),
}

fn method(workload: &Value) -> Method {
    let strategy = workload.at("spec.updateStrategy");
    match workload.text("kind") {
        "Pod" => Method::Skip("nothing would create it again"),
        "Job" | "CronJob" => Method::Skip("its work would be done twice"),
        _ if workload["spec"]["replicas"] == 0 => Method::Skip("it is scaled to zero"),
        _ if workload["spec"]["paused"] == true => Method::Skip("its rollout is paused"),
        "ReplicaSet" => Method::DeletePods,
        _ if strategy["type"] == "OnDelete" || strategy.int("rollingUpdate.partition") > 0 => {
            Method::DeletePods
        }
        _ => Method::RollOut,
    }
}

/// Whether it has all of its Pods, and each is ready and none of the `old` ones.
fn is_restarted(workload: &Value, pods: &[&Value], old: &[&Value]) -> bool {
    let wanted = match workload.text("kind") {
        "DaemonSet" => workload.int("status.desiredNumberScheduled"),
        _ => workload.int("spec.replicas"),
    };
    let is_old = |pod: &&Value| {
        old.iter()
            .any(|old| old["metadata"]["uid"] == pod["metadata"]["uid"])
    };
    let live = Vec::from_iter(pods.iter().copied().filter(|pod| !has_ended(pod)));
    !live.iter().any(is_old) && live.iter().filter(|pod| pod.is_ready()).count() as i64 >= wanted
}

fn pods_of<'a>(workload: &Value, objects: &'a [Value]) -> Vec<&'a Value> {
    let pods = objects.iter().filter(|object| object["kind"] == "Pod");
    pods.filter(|pod| workload_of(pod) == workload_of(workload))
        .collect()
}

/// Replaces the Pods, and waits until the new ones are ready. The controllers go on if this is interrupted.
pub async fn restart_app(
    cluster: &Cluster,
    dialog: &Dialog,
    app: &AppContents,
) -> anyhow::Result<()> {
    let namespace = &app.app.namespace;
    let before = cluster.workloads(namespace).await?;
    let own = before
        .iter()
        .filter(|object| is_top(object) && app.workloads.contains(&workload_of(object)));

    let mut pending = Vec::new();
    for workload in own {
        let old = pods_of(workload, &before);
        match method(workload) {
            Method::Skip(reason) => {
                dialog.note(&format!(
                    "{} is not restarted, because {reason}",
                    workload_of(workload)
                ));
                continue;
            }
            Method::RollOut => {
                let annotations = json!({RESTARTED_AT: Timestamp::now()});
                let patch = Patch::Merge(
                    json!({"spec": {"template": {"metadata": {"annotations": annotations}}}}),
                );
                let target = target(workload.text("kind"), namespace, Some(workload.name()))?;
                cluster.client.patch_raw(&target, &patch).await?;
                // A StatefulSet's rollout waits for a Pod that is not ready, which is what a restart is for.
                let stuck = old
                    .iter()
                    .filter(|pod| workload["kind"] == "StatefulSet" && !pod.is_ready());
                delete_pods(&cluster.client, &Vec::from_iter(stuck.copied())).await?;
            }
            Method::DeletePods => delete_pods(&cluster.client, &old).await?,
        }
        pending.push((workload, old));
    }
    anyhow::ensure!(!pending.is_empty(), "{} has nothing to restart", app.app);

    let began = Instant::now();
    let mut changes = Waiter::new(&cluster.client, target("Pod", namespace, None)?);
    loop {
        let now = cluster.workloads(namespace).await?;
        pending.retain(|(workload, old)| {
            let mut all = now.iter();
            let present = all.find(|other| other["metadata"]["uid"] == workload["metadata"]["uid"]);
            present.is_some_and(|present| !is_restarted(present, &pods_of(present, &now), old))
        });
        let Some((workload, _)) = pending.first() else {
            return Ok(());
        };
        anyhow::ensure!(
            began.elapsed() < READY_TIMEOUT,
            "{} is not ready after 10 minutes; see `{}`",
            workload_of(workload),
            command!("sampan why {} -n {}", workload_of(workload), namespace)
        );
        dialog.phase(&format!("restarting {}", workload_of(workload)));
        changes.wait().await;
    }
}

async fn delete_pods(client: &Client, pods: &[&Value]) -> anyhow::Result<()> {
    for pod in pods {
        let target = target("Pod", pod.namespace(), Some(pod.name()))?;
        let options = DeleteOptions::uid(pod.text("metadata.uid"));
        match optional(client.delete_raw(&target, &options).await) {
            Err(error) if error.is_conflict() => {}
            deleted => drop(deleted?),
        }
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_workload_without_a_rollout_loses_its_pods_and_a_bare_pod_stays() {
        let of = |kind: &str, spec: Value| method(&json!({"kind": kind, "spec": spec}));
        assert_eq!(of("Deployment", json!({"replicas": 1})), Method::RollOut);
        assert_eq!(
            of(
                "StatefulSet",
                json!({"updateStrategy": {"type": "OnDelete"}})
            ),
            Method::DeletePods
        );
        assert!(matches!(
            of("Deployment", json!({"replicas": 0})),
            Method::Skip(_)
        ));
        assert!(matches!(of("Pod", json!({})), Method::Skip(_)));
    }
}
