//! ReplicaSets and ReplicationControllers whose pods change hands: never more pods than wanted, and each belongs to the set
//! exactly while the set selects it.

use std::sync::Arc;
use std::sync::atomic::{AtomicI32, Ordering};

use k8s_openapi::api::apps::v1::ReplicaSet;
use k8s_openapi::api::core::v1::{Pod, ReplicationController};
use sampan_api::Verb;
use sampan_client::{Patch, Request};
use serde_json::{Value, json};

use super::{Cluster, Counts, ROUNDS, STEPS, World, is_of_pods, is_serving, seeds};
use crate::fixtures::object;
use crate::replicaset::{PodSet, PodSetController};
use crate::{owner, pods};

fn is_selected(pod: &Pod) -> bool {
    let labels = pod.metadata.labels.as_ref();
    labels
        .and_then(|labels| labels.get("app"))
        .map(String::as_str)
        == Some("web")
}

fn size(server: &Cluster) -> i32 {
    let pods = server.all::<Pod>();
    let active = pods
        .iter()
        .filter(|pod| pods::is_active(pod) && is_selected(pod));
    i32::try_from(active.count()).unwrap()
}

fn judge(request: &Request, server: &Cluster, most: i32) -> Option<String> {
    let size = size(server);
    (is_of_pods(request, Verb::Create) && size >= most)
        .then(|| format!("a pod comes to {size}, {most} are allowed"))
}

async fn label(world: &World, pod: &Pod, app: &str) {
    let change = Patch::Merge(json!({"metadata": {"labels": {"app": app}}}));
    let name = owner::name(&pod.metadata);
    let edited = world.client.patch::<Pod>(Some("ns"), name, &change);
    edited.await.unwrap();
}

fn check<S: PodSet>(world: &World, wanted: i32) {
    let seed = world.seed;
    let set = world.server.all::<S>().pop().unwrap();
    let uid = owner::uid(set.metadata());
    let pods = world.server.all::<Pod>();
    for pod in pods.iter().filter(|pod| pods::is_active(pod)) {
        let is_owned = owner::is_controlled_by(&pod.metadata, uid);
        assert_eq!(
            is_owned,
            is_selected(pod),
            "seed {seed}: {:?}",
            pod.metadata
        );
    }
    assert_eq!(size(&world.server), wanted, "seed {seed}");
    let status = set.status();
    assert_eq!(status.ready_replicas.unwrap_or(0), wanted, "seed {seed}");
    let serving = pods
        .iter()
        .filter(|pod| is_serving(pod) && is_selected(pod));
    assert_eq!(
        i32::try_from(serving.count()).unwrap(),
        wanted,
        "seed {seed}"
    );
}

async fn converges<S: PodSet>(selector: Value, what: &str) {
    let mut total = Counts::default();
    for seed in seeds() {
        // The highest replica count since the system last settled, and the pods added externally.
        let (highest, added) = (Arc::new(AtomicI32::new(3)), Arc::new(AtomicI32::new(0)));
        let known = [&highest, &added].map(Arc::clone);
        let rule = move |request: &Request, server: &Cluster| {
            judge(
                request,
                server,
                known.iter().map(|one| one.load(Ordering::Relaxed)).sum(),
            )
        };
        let mut world = World::new(seed, Arc::new(rule));
        world.run::<PodSetController<S>>();
        let mut wanted = 3;
        let set: S = object(
            json!({"metadata": {"namespace": "ns", "name": "web"}, "spec": {
            "replicas": wanted, "selector": selector,
            "template": {"metadata": {"labels": {"app": "web"}},
                "spec": {"containers": [{"name": "main", "image": "i"}]}}}}),
        );
        world.client.create(&set).await.unwrap();
        for _ in 0..ROUNDS {
            for _ in 0..STEPS {
                let pods = world.server.all::<Pod>();
                let any =
                    (!pods.is_empty()).then(|| world.pick(&(0..pods.len()).collect::<Vec<_>>()));
                if world.one_in(10) {
                    world.restart();
                } else if world.one_in(6) {
                    world.counts.edits += 1;
                    wanted = world.pick(&[0, 1, 2, 4, 7]);
                    highest.fetch_max(wanted, Ordering::Relaxed);
                    let change = Patch::Merge(json!({"spec": {"replicas": wanted}}));
                    let edited = world.client.patch::<S>(Some("ns"), "web", &change);
                    edited.await.unwrap();
                } else if world.one_in(15) {
                    world.lose_node().await;
                } else if world.one_in(8) {
                    // A pod with the same labels, created externally.
                    added.fetch_add(1, Ordering::Relaxed);
                    let pod: Pod = object(
                        json!({"metadata": {"namespace": "ns", "generateName": "free-",
                        "labels": {"app": "web"}}, "spec": {"containers": [{"name": "main", "image": "i"}]}}),
                    );
                    world.client.create(&pod).await.unwrap();
                } else if let Some(at) = any {
                    let pod = &pods[at];
                    if world.one_in(4) {
                        let (app, more) = if is_selected(pod) {
                            ("away", 0)
                        } else {
                            ("web", 1)
                        };
                        added.fetch_add(more, Ordering::Relaxed);
                        label(&world, pod, app).await;
                    } else if !world.advance(pod).await && is_serving(pod) && world.one_in(3) {
                        world.fail(pod).await;
                    }
                }
                world.pass(std::time::Duration::from_millis(20)).await;
            }
            world.settle(async |_, _| false).await;
            check::<S>(&world, wanted);
            highest.store(wanted, Ordering::Relaxed);
            added.store(0, Ordering::Relaxed);
        }
        world.end(&mut total);
    }
    total.print_summary(what);
}

#[tokio::test(start_paused = true)]
async fn replica_sets_have_the_pods_that_they_select() {
    let selector = json!({"matchLabels": {"app": "web"}});
    converges::<ReplicaSet>(selector, "replica sets").await;
}

#[tokio::test(start_paused = true)]
async fn replication_controllers_have_the_pods_that_they_select() {
    let selector = json!({"app": "web"});
    converges::<ReplicationController>(selector, "replication controllers").await;
}
