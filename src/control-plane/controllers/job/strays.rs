//! Removes the tracking finalizer from pods whose Job was deleted or has released them, since no Job will count them.

use std::sync::Arc;

use jiff::Timestamp;
use k8s_openapi::api::batch::v1::Job;
use k8s_openapi::api::core::v1::Pod;
use sampan_client::runtime::{Action, Controller, ObjectQuery, Plan, Step, Watches, WriteMode};
use sampan_client::{Change, Lister, ObjectKey};
use serde_json::json;

use super::{FINALIZER, has_finalizer};
use crate::{Settings, owner};

pub struct StrayPodController {
    jobs: Lister<Job>,
    pods: Lister<Pod>,
}

impl Controller<Settings> for StrayPodController {
    const NAME: &'static str = "job-stray-pod-controller";
    const IDENTITY: &'static str = "job-controller";

    type Observed = Arc<Pod>;

    fn new(watches: &mut Watches<'_>, _: &Settings) -> Self {
        let pods = watches.mapped::<Pod>(keys_of_pod);
        let known = pods.clone();
        Self {
            jobs: watches.mapped::<Job>(move |change| keys_of_job(change, &known)),
            pods,
        }
    }

    fn observe(&self, key: &ObjectKey) -> Option<Arc<Pod>> {
        let pod = self.pods.get_key(key).filter(|pod| has_finalizer(pod))?;
        let Some(reference) = owner::controller_of(&pod.metadata) else {
            return Some(pod);
        };
        let job = self.jobs.get(key.namespace(), &reference.name);
        let is_there = job.is_some_and(|job| owner::uid(&job.metadata) == reference.uid);
        (owner::refers_to::<Job>(reference) && !is_there).then_some(pod)
    }

    fn reconcile(pod: &Arc<Pod>, _: Timestamp) -> Plan {
        // Conditional on the resourceVersion: a Job that adopts the pod concurrently relies on the finalizer.
        let change = json!({"metadata": {
            "uid": pod.metadata.uid,
            "resourceVersion": pod.metadata.resource_version,
            "$deleteFromPrimitiveList/finalizers": [FINALIZER],
        }});
        let key = ObjectKey::of(&pod.metadata);
        let mut step = Step::from(Action::write::<Pod>(&key, WriteMode::Strategic, change));
        if let Some(reference) = owner::controller_of(&pod.metadata) {
            let uid = reference.uid.clone();
            let same = move |job: &Job| owner::uid(&job.metadata) == uid;
            let name = Some(reference.name.as_str());
            step = step.only_without(ObjectQuery::new(key.namespace(), name, same));
        }
        let mut plan = Plan::default();
        plan.push(step);
        plan
    }
}

fn keys_of_pod(change: &Change<Pod>) -> Vec<ObjectKey> {
    match change {
        Change::Applied { new, .. } if has_finalizer(new) => vec![ObjectKey::of(&new.metadata)],
        _ => Vec::new(),
    }
}

fn keys_of_job(change: &Change<Job>, pods: &Lister<Pod>) -> Vec<ObjectKey> {
    let Change::Deleted(job) = change else {
        return Vec::new();
    };
    let pods = pods.by_owner(owner::uid(&job.metadata));
    let held = pods.iter().filter(|pod| has_finalizer(pod));
    held.map(|pod| ObjectKey::of(&pod.metadata)).collect()
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use std::time::Duration;

    use sampan_client::testing::FakeServer;
    use sampan_client::{Client, DeleteOptions};

    use super::*;
    use crate::context::run;
    use crate::fixtures::{context, object};

    fn pod(name: &str, owner: serde_json::Value) -> Pod {
        object(json!({"metadata": {"namespace": "ns", "name": name,
            "finalizers": [FINALIZER, "other"], "ownerReferences": owner}}))
    }

    async fn finalizers(client: &Client, name: &str) -> Vec<String> {
        let pod = client.get::<Pod>(Some("ns"), name).await.unwrap();
        pod.metadata.finalizers.unwrap_or_default()
    }

    #[tokio::test(start_paused = true)]
    async fn pods_without_a_job_are_let_go() {
        let server = FakeServer::new();
        let client = server.client();
        let job: Job = object(json!({"metadata": {"namespace": "ns", "name": "work"}}));
        let job = client.create(&job).await.unwrap();
        let own = json!([owner::controller_reference(&job)]);
        let mut older = own.clone();
        older[0]["uid"] = json!("older");
        for (name, owner) in [("own", own), ("older", older), ("free", json!([]))] {
            client.create(&pod(name, owner)).await.unwrap();
        }
        let context = context(&server);
        let running = tokio::spawn(run::<StrayPodController>(Arc::clone(&context)));
        tokio::time::sleep(Duration::from_secs(1)).await;
        assert_eq!(finalizers(&client, "own").await, [FINALIZER, "other"]);
        assert_eq!(finalizers(&client, "older").await, ["other"]);
        assert_eq!(finalizers(&client, "free").await, ["other"]);
        let options = DeleteOptions::default();
        let gone = client.delete::<Job>(Some("ns"), "work", &options);
        gone.await.unwrap();
        tokio::time::sleep(Duration::from_secs(1)).await;
        assert_eq!(finalizers(&client, "own").await, ["other"]);
        context.shutdown.trigger();
        running.await.unwrap();
    }
}
