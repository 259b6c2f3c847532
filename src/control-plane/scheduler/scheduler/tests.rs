#![allow(clippy::unwrap_used)]

use std::time::Duration;

use k8s_openapi::api::core::v1 as core;
use sampan_api::{Reason, Verb};
use sampan_client::testing::{FakeServer, failure};
use sampan_client::{DeleteOptions, Patch};
use serde_json::{Value, json};

use super::*;

mod devices;
mod features;
mod home;
mod requeue;

/// A scheduler on a server in memory.
struct World {
    server: FakeServer,
    client: Client,
    metrics: Arc<Metrics>,
    shutdown: Shutdown,
}

impl World {
    fn start() -> Self {
        Self::start_on(FakeServer::new())
    }

    fn start_on(server: FakeServer) -> Self {
        let shutdown = Shutdown::new();
        let client = server.client();
        let informers = Informers::new(client.clone(), shutdown.clone());
        let metrics = Arc::new(Metrics::default());
        tokio::spawn(run(
            client.clone(),
            informers,
            Configuration::default(),
            crate::PlacementHints::default(),
            Arc::clone(&metrics),
            shutdown.clone(),
        ));
        Self {
            server,
            client,
            metrics,
            shutdown,
        }
    }

    async fn node(&self, name: &str, cpu: &str) {
        let node: core::Node = serde_json::from_value(json!({
            "metadata": {"name": name}, "status": {"allocatable": {"cpu": cpu, "pods": "110"}},
        }))
        .unwrap();
        self.client.create(&node).await.unwrap();
    }

    async fn pod(&self, name: &str, spec: Value) {
        let pod: core::Pod = serde_json::from_value(json!({
            "metadata": {"name": name, "namespace": "ns"}, "spec": spec,
        }))
        .unwrap();
        self.client.create(&pod).await.unwrap();
    }

    fn get(&self, name: &str) -> Option<core::Pod> {
        let pods = self.server.all::<core::Pod>();
        pods.into_iter()
            .find(|pod| pod.metadata.name.as_deref() == Some(name))
    }

    fn node_of(&self, name: &str) -> Option<String> {
        self.get(name)?.spec?.node_name
    }

    fn events(&self, reason: &str) -> Vec<String> {
        let events = self.server.all::<core::Event>().into_iter();
        let wanted = events.filter(|event| event.reason.as_deref() == Some(reason));
        wanted.filter_map(|event| event.message).collect()
    }

    /// Time is paused: it advances once all tasks are idle.
    async fn until(&self, what: &str, condition: impl Fn(&Self) -> bool) {
        for _ in 0..2000 {
            if condition(self) {
                return;
            }
            tokio::time::sleep(Duration::from_millis(10)).await;
        }
        panic!("never: {what}; writes: {:?}", self.server.writes());
    }
}

impl Drop for World {
    fn drop(&mut self) {
        self.shutdown.trigger();
    }
}

fn asking(cpu: &str) -> Value {
    json!({"containers": [{"name": "main", "resources": {"requests": {"cpu": cpu}}}]})
}

#[tokio::test(start_paused = true)]
async fn pods_are_bound_and_it_is_told() {
    let world = World::start();
    world.node("a", "2").await;
    world.pod("web", asking("1")).await;
    world
        .until("bound", |world| {
            world.node_of("web").as_deref() == Some("a")
        })
        .await;
    world
        .until("told", |world| {
            world.events("Scheduled") == ["Successfully assigned ns/web to a"]
        })
        .await;
}

#[tokio::test(start_paused = true)]
async fn attempts_and_waiting_pods_are_counted() {
    let world = World::start();
    world.node("a", "2").await;
    world.pod("fits", asking("1")).await;
    world.pod("large", asking("3")).await;
    let gated = json!({"containers": [], "schedulingGates": [{"name": "later"}]});
    world.pod("gated", gated).await;
    let attempts = "scheduler_schedule_attempts_total{profile=\"default-scheduler\"";
    for line in [
        &format!("{attempts},result=\"scheduled\"}} 1"),
        &format!("{attempts},result=\"unschedulable\"}} 1"),
        "scheduler_pending_pods{queue=\"active\"} 0",
        "scheduler_pending_pods{queue=\"gated\"} 1",
        "scheduler_pending_pods{queue=\"unschedulable\"} 1",
    ] {
        let is_told = |world: &World| {
            let mut text = String::new();
            world.metrics.render(&mut text);
            text.lines().any(|one| one == line)
        };
        world.until(line, is_told).await;
    }
}

#[tokio::test(start_paused = true)]
async fn a_pod_without_a_node_says_why_and_goes_to_the_next_node_that_fits() {
    let world = World::start();
    world.node("a", "1").await;
    world.pod("web", asking("2")).await;
    let condition = |world: &World| world.get("web")?.status?.conditions?.pop();
    world
        .until("refused", |world| condition(world).is_some())
        .await;
    let refused = condition(&world).unwrap();
    assert_eq!(
        (refused.type_.as_str(), refused.status.as_str()),
        ("PodScheduled", "False")
    );
    assert_eq!(refused.reason.as_deref(), Some("Unschedulable"));
    let text = "0/1 nodes are available: 1 Insufficient cpu. no new claims to deallocate, preemption: 0/1 nodes are available: \
                1 Preemption is not helpful for scheduling.";
    assert_eq!(refused.message.as_deref(), Some(text));
    world
        .until("told", |world| world.events("FailedScheduling") == [text])
        .await;
    world.node("b", "4").await;
    world
        .until("bound", |world| {
            world.node_of("web").as_deref() == Some("b")
        })
        .await;
}

#[tokio::test(start_paused = true)]
async fn a_failed_binding_is_tried_again() {
    let world = World::start();
    world.node("a", "2").await;
    world
        .until("the node is known", |_| world.server.revision() > 0)
        .await;
    let refusal = failure(Reason::InternalError, "not now");
    world.pod("first", asking("2")).await;
    world
        .until("bound", |world| world.node_of("first").is_some())
        .await;
    world.pod("web", asking("2")).await;
    world
        .until("refused", |world| {
            !world.events("FailedScheduling").is_empty()
        })
        .await;
    // The create of the binding is the next one for pods.
    world.server.fail_next(Verb::Create, "pods", refusal);
    let options = DeleteOptions::default().grace_period(0);
    world
        .client
        .delete::<core::Pod>(Some("ns"), "first", &options)
        .await
        .unwrap();
    world
        .until("bound after all", |world| world.node_of("web").is_some())
        .await;
    let events = world.events("FailedScheduling");
    assert!(
        events
            .iter()
            .any(|event| event.contains("DefaultBinder") && event.contains("not now")),
        "{events:?}"
    );
}

#[tokio::test(start_paused = true)]
async fn an_important_pod_takes_the_place_of_another() {
    let world = World::start();
    world.node("a", "2").await;
    world.pod("small", asking("2")).await;
    world
        .until("bound", |world| world.node_of("small").is_some())
        .await;
    let mut important = asking("2");
    important["priority"] = json!(1000);
    world.pod("big", important).await;
    world
        .until("nominated", |world| {
            let nominated = |pod: core::Pod| pod.status?.nominated_node_name;
            world.get("big").and_then(nominated).as_deref() == Some("a")
        })
        .await;
    world
        .until("the victim leaves", |world| {
            world
                .get("small")
                .is_none_or(|pod| pod.metadata.deletion_timestamp.is_some())
        })
        .await;
    let options = DeleteOptions::default().grace_period(0);
    if world.get("small").is_some() {
        world
            .client
            .delete::<core::Pod>(Some("ns"), "small", &options)
            .await
            .unwrap();
    }
    world
        .until("bound", |world| {
            world.node_of("big").as_deref() == Some("a")
        })
        .await;
    assert_eq!(world.events("Preempted").len(), 1);
}

fn important(priority: i32, cpu: &str) -> Value {
    let mut spec = asking(cpu);
    spec["priority"] = json!(priority);
    spec
}

/// A node that is full of a pod that does not go at once.
async fn crowded() -> World {
    let world = World::start();
    world.node("a", "2").await;
    let mut small = asking("2");
    small["terminationGracePeriodSeconds"] = json!(3600);
    world.pod("small", small).await;
    world
        .until("bound", |world| world.node_of("small").is_some())
        .await;
    world
}

fn nomination(world: &World, pod: &str) -> Option<String> {
    world.get(pod)?.status?.nominated_node_name
}

#[tokio::test(start_paused = true)]
async fn who_gave_way_to_a_pod_that_is_gone_has_the_room() {
    let world = World::start();
    world.node("a", "2").await;
    let mut promised = important(1000, "2");
    promised["schedulingGates"] = json!([{"name": "example.com/not-yet"}]);
    world.pod("promised", promised).await;
    let promise = Patch::Merge(json!({"status": {"nominatedNodeName": "a"}}));
    let client = &world.client;
    let patched = client.patch_status::<core::Pod>(Some("ns"), "promised", &promise);
    patched.await.unwrap();
    world.pod("modest", asking("1")).await;
    world
        .until("refused", |world| {
            !world.events("FailedScheduling").is_empty()
        })
        .await;
    let options = DeleteOptions::default().grace_period(0);
    let deleted = client.delete::<core::Pod>(Some("ns"), "promised", &options);
    deleted.await.unwrap();
    world
        .until("bound", |world| world.node_of("modest").is_some())
        .await;
}

#[tokio::test(start_paused = true)]
async fn an_eviction_that_fails_is_tried_again() {
    let world = crowded().await;
    let refusal = failure(Reason::InternalError, "not now");
    world.server.fail_next(Verb::Delete, "pods", refusal);
    world.pod("big", important(1000, "2")).await;
    world
        .until("evicted after all", |world| {
            world
                .get("small")
                .is_none_or(|pod| pod.metadata.deletion_timestamp.is_some())
        })
        .await;
}

#[tokio::test(start_paused = true)]
async fn a_node_that_becomes_large_enough_makes_room_for_important_pods() {
    let world = crowded().await;
    world.pod("big", important(1000, "4")).await;
    world
        .until("refused", |world| {
            !world.events("FailedScheduling").is_empty()
        })
        .await;
    // Not with the pod that is there.
    let larger = Patch::Merge(json!({"status": {"allocatable": {"cpu": "4"}}}));
    let patched = world
        .client
        .patch_status::<core::Node>(None, "a", &larger)
        .await;
    patched.unwrap();
    world
        .until("nominated", |world| nomination(world, "big").is_some())
        .await;
}

#[tokio::test(start_paused = true)]
async fn pods_of_other_schedulers_are_not_touched() {
    let world = World::start();
    world.node("a", "2").await;
    let mut theirs = asking("1");
    theirs["schedulerName"] = json!("theirs");
    world.pod("theirs", theirs).await;
    world.pod("ours", asking("1")).await;
    world
        .until("bound", |world| world.node_of("ours").is_some())
        .await;
    assert_eq!(world.node_of("theirs"), None);
}

#[tokio::test(start_paused = true)]
async fn many_pods_fill_the_nodes_and_no_node_is_overfull() {
    let world = World::start();
    for number in 0..10 {
        world.node(&format!("node-{number}"), "4").await;
    }
    for number in 0..50 {
        world.pod(&format!("pod-{number}"), asking("1")).await;
    }
    let placed = |world: &World| {
        let mut counts = std::collections::BTreeMap::new();
        for pod in world.server.all::<core::Pod>() {
            if let Some(node) = pod.spec.unwrap().node_name {
                *counts.entry(node).or_insert(0) += 1;
            }
        }
        counts
    };
    world
        .until("all room is used", |world| {
            placed(world).values().sum::<i32>() == 40
        })
        .await;
    assert!(placed(&world).values().all(|count| *count == 4));
}

/// A local volume on node `a` for `WaitForFirstConsumer` claims, and one such claim.
async fn late_claim(world: &World) {
    let class: StorageClass = serde_json::from_value(json!({
        "metadata": {"name": "disk"}, "provisioner": "kubernetes.io/no-provisioner",
        "volumeBindingMode": "WaitForFirstConsumer"}))
    .unwrap();
    world.client.create(&class).await.unwrap();
    let claim: PersistentVolumeClaim = serde_json::from_value(json!({
        "metadata": {"name": "data", "namespace": "ns"},
        "spec": {"storageClassName": "disk", "resources": {"requests": {"storage": "1Gi"}}}}))
    .unwrap();
    world.client.create(&claim).await.unwrap();
}

async fn volume(world: &World) {
    let volume: PersistentVolume = serde_json::from_value(json!({
        "metadata": {"name": "folder"}, "status": {"phase": "Available"},
        "spec": {"storageClassName": "disk", "capacity": {"storage": "2Gi"}}}))
    .unwrap();
    world.client.create(&volume).await.unwrap();
}

fn with_claim() -> Value {
    let mut spec = asking("1");
    spec["volumes"] = json!([{"name": "v", "persistentVolumeClaim": {"claimName": "data"}}]);
    spec
}

#[tokio::test(start_paused = true)]
async fn a_late_claim_gets_its_volume_before_the_pod_gets_its_node() {
    let world = World::start();
    world.node("a", "2").await;
    late_claim(&world).await;
    world.pod("web", with_claim()).await;
    world
        .until("refused", |world| {
            let events = world.events("FailedScheduling").join("");
            events.contains("1 node(s) didn't find available persistent volumes to bind")
        })
        .await;
    volume(&world).await;
    let owner = |world: &World| {
        let volume = world.server.all::<PersistentVolume>().pop()?;
        volume.spec?.claim_ref?.name
    };
    world
        .until("the volume names the claim", |world| {
            owner(world).as_deref() == Some("data")
        })
        .await;
    tokio::time::sleep(Duration::from_secs(60)).await;
    assert_eq!(world.node_of("web"), None, "the claim is not bound");
    // What the binder does.
    let bound = Patch::Merge(
        json!({"metadata": {"annotations": {crate::volumes::BOUND: "yes"}},
        "spec": {"volumeName": "folder"}}),
    );
    let patched = world
        .client
        .patch::<PersistentVolumeClaim>(Some("ns"), "data", &bound);
    patched.await.unwrap();
    world
        .until("bound", |world| world.node_of("web").is_some())
        .await;
}

#[tokio::test(start_paused = true)]
async fn claims_that_are_never_bound_let_the_pod_go_after_a_while() {
    let world = World::start();
    world.node("a", "2").await;
    late_claim(&world).await;
    volume(&world).await;
    world.pod("web", with_claim()).await;
    tokio::time::sleep(Duration::from_secs(601)).await;
    world
        .until("told", |world| {
            world.events("FailedScheduling").join("").contains(
                "running PreBind plugin \"VolumeBinding\": binding volumes: context deadline exceeded",
            )
        })
        .await;
    assert_eq!(world.node_of("web"), None);
}
