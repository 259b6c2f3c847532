//! Jobs: never more pods at a time than `parallelism`, never two for an index, and each index done once.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicI32, Ordering};

use k8s_openapi::api::batch::v1::Job;
use k8s_openapi::api::core::v1::Pod;
use sampan_api::Verb;
use sampan_client::{Body, Patch, Request};
use serde_json::{Value, json};

use super::{Cluster, Counts, ROUNDS, STEPS, World, is_of_pods, is_serving, seeds};
use crate::fixtures::object;
use crate::job::JobController;
use crate::pods;

const INDEX: &str = "batch.kubernetes.io/job-completion-index";
const COMPLETIONS: i32 = 12;

fn index(pod: &Pod) -> Option<String> {
    pod.metadata.annotations.as_ref()?.get(INDEX).cloned()
}

fn judge(request: &Request, server: &Cluster, most: i32) -> Option<String> {
    if !is_of_pods(request, Verb::Create) {
        return None;
    }
    let Body::Object(new) = &request.body else {
        return None;
    };
    let all = server.all::<Pod>();
    let active = all.iter().filter(|pod| pods::is_active(pod));
    let count = i32::try_from(active.clone().count()).unwrap() + 1;
    if count > most {
        return Some(format!("{count} pods at a time, {most} are allowed"));
    }
    let wanted = new["metadata"]["annotations"][INDEX].as_str()?;
    let same = |pod: &&Pod| index(pod).as_deref() == Some(wanted);
    let done = all.iter().filter(|pod| pods::phase(pod) == "Succeeded");
    let twice = active.filter(same).count() + done.filter(same).count();
    (twice > 0).then(|| format!("index {wanted} is done or under way"))
}

fn job(parallelism: i32, suspend: bool) -> Value {
    json!({"spec": {"parallelism": parallelism, "suspend": suspend}})
}

#[tokio::test(start_paused = true)]
async fn jobs_do_everything_once() {
    let mut total = Counts::default();
    for seed in seeds() {
        let most = Arc::new(AtomicI32::new(3));
        let known = Arc::clone(&most);
        let rule = move |request: &Request, server: &Cluster| {
            judge(request, server, known.load(Ordering::Relaxed))
        };
        let mut world = World::new(seed, Arc::new(rule));
        world.run::<JobController>();
        let first: Job = object(
            json!({"metadata": {"namespace": "ns", "name": "sum"}, "spec": {
            "parallelism": 3, "completions": COMPLETIONS, "completionMode": "Indexed", "backoffLimit": 1000,
            "suspend": false, "podReplacementPolicy": "TerminatingOrFailed",
            "selector": {"matchLabels": {"batch.kubernetes.io/controller-uid": "uid-1"}},
            "template": {"metadata": {"labels": {"batch.kubernetes.io/controller-uid": "uid-1"}},
                "spec": {"restartPolicy": "Never", "containers": [{"name": "main", "image": "i"}]}}}}),
        );
        world.client.create(&first).await.unwrap();
        let (mut parallelism, mut suspended) = (3, false);
        for _ in 0..ROUNDS * STEPS {
            let all = world.server.all::<Pod>();
            if world.one_in(8) {
                world.counts.edits += 1;
                match world.one_in(4) {
                    true => suspended = !suspended,
                    false => parallelism = world.pick(&[1, 2, 3, 5, 8]),
                }
                // Pods created under the earlier limit may still be running.
                most.fetch_max(parallelism, Ordering::Relaxed);
                let change = Patch::Merge(job(parallelism, suspended));
                let edited = world.client.patch::<Job>(Some("ns"), "sum", &change);
                edited.await.unwrap();
            } else if world.one_in(25) {
                world.restart();
            } else if world.one_in(20) {
                world.lose_node().await;
            } else if !all.is_empty() {
                let pod = all[world.pick(&(0..all.len()).collect::<Vec<_>>())].clone();
                if !world.advance(&pod).await && is_serving(&pod) {
                    match world.one_in(3) {
                        true => world.fail(&pod).await,
                        false => world.status(&pod, json!({"phase": "Succeeded"})).await,
                    }
                }
            }
            world.pass(std::time::Duration::from_millis(500)).await;
        }
        let go_on = Patch::Merge(job(parallelism, false));
        let edited = world.client.patch::<Job>(Some("ns"), "sum", &go_on);
        edited.await.unwrap();
        world
            .settle(async |world, pod| {
                if is_serving(pod) {
                    world.status(pod, json!({"phase": "Succeeded"})).await;
                }
                false
            })
            .await;
        let status = world.server.all::<Job>().pop().unwrap().status.unwrap();
        assert_eq!(status.succeeded, Some(COMPLETIONS), "seed {seed}");
        assert_eq!(
            status.completed_indexes.as_deref(),
            Some("0-11"),
            "seed {seed}"
        );
        let conditions = status.conditions.unwrap();
        let done = conditions
            .iter()
            .any(|it| it.type_ == "Complete" && it.status == "True");
        assert!(done, "seed {seed}");
        let mut by_index = BTreeMap::new();
        for pod in world.server.all::<Pod>() {
            if pods::phase(&pod) == "Succeeded" {
                *by_index.entry(index(&pod)).or_insert(0) += 1;
            }
        }
        assert!(
            by_index.values().all(|count| *count == 1),
            "seed {seed}: {by_index:?}"
        );
        world.end(&mut total);
    }
    total.print_summary("jobs");
}
