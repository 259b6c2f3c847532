//! PodDisruptionBudgets with pods that fail, are replaced and are evicted: the status may lag, but no eviction ever
//! exceeds the budget.

use std::sync::Arc;
use std::sync::atomic::{AtomicI32, Ordering};

use k8s_openapi::api::apps::v1::ReplicaSet;
use k8s_openapi::api::core::v1::Pod;
use k8s_openapi::api::policy::v1::PodDisruptionBudget;
use sampan_api::Verb;
use sampan_client::{DeleteOptions, Patch, Request};
use serde_json::{Value, json};

use super::{Cluster, Counts, ROUNDS, STEPS, World, is_of_pods, is_serving, seeds};
use crate::disruption::DisruptionController;
use crate::fixtures::object;
use crate::owner;
use crate::replicaset::PodSetController;

/// The budget's `minAvailable` or `maxUnavailable`.
#[derive(Debug, Clone, Copy)]
enum Policy {
    Least(i32),
    Missing(i32),
    Half,
}

impl Policy {
    const ALL: [Self; 4] = [
        Self::Least(2),
        Self::Missing(1),
        Self::Missing(2),
        Self::Half,
    ];

    fn spec(self) -> Value {
        let (least, missing) = match self {
            Self::Least(count) => (json!(count), json!(null)),
            Self::Missing(count) => (json!(null), json!(count)),
            Self::Half => (json!("50%"), json!(null)),
        };
        json!({"spec": {"minAvailable": least, "maxUnavailable": missing, "selector": {"matchLabels": {"app": "web"}}}})
    }

    fn needs(self, wanted: i32) -> i32 {
        match self {
            Self::Least(count) => count,
            Self::Missing(count) => (wanted - count).max(0),
            Self::Half => (wanted + 1) / 2,
        }
    }
}

fn serving(server: &Cluster) -> i32 {
    let pods = server.all::<Pod>();
    i32::try_from(pods.iter().filter(|pod| is_serving(pod)).count()).unwrap()
}

/// Simulates the eviction subresource: checks the budget and records the disrupted pod.
async fn evict(world: &World, pod: &Pod) -> bool {
    let budget = world.server.all::<PodDisruptionBudget>().pop().unwrap();
    let status = budget.status.clone().unwrap_or_default();
    let allowed = status.disruptions_allowed.unwrap_or(0);
    if allowed <= 0 || status.observed_generation < budget.metadata.generation {
        return false;
    }
    let name = owner::name(&pod.metadata);
    let change = json!({"status": {"disruptionsAllowed": allowed - 1, "disruptedPods": {name: world.now()}}});
    let written = Patch::Merge(change);
    let written = world
        .client
        .patch_status::<PodDisruptionBudget>(Some("ns"), "web", &written);
    written.await.unwrap();
    let options = DeleteOptions::default();
    let gone = world.client.delete::<Pod>(Some("ns"), name, &options);
    gone.await.unwrap();
    true
}

#[tokio::test(start_paused = true)]
async fn evictions_leave_what_the_budget_asks_for() {
    let (mut total, mut evictions) = (Counts::default(), 0);
    for seed in seeds() {
        // Available pods lost other than by eviction since the system last settled.
        let lost = Arc::new(AtomicI32::new(0));
        let counted = Arc::clone(&lost);
        let rule = move |request: &Request, server: &Cluster| {
            if is_of_pods(request, Verb::Delete) {
                let pods = server.all::<Pod>();
                let mut victims = pods
                    .iter()
                    .filter(|pod| pod.metadata.name == request.target.name);
                counted.fetch_add(i32::from(victims.any(is_serving)), Ordering::Relaxed);
            }
            None
        };
        let mut world = World::new(seed, Arc::new(rule));
        world.run::<DisruptionController>();
        world.run::<PodSetController<ReplicaSet>>();
        let (mut wanted, mut policy) = (5, Policy::Least(2));
        let set: ReplicaSet = object(
            json!({"metadata": {"namespace": "ns", "name": "web"}, "spec": {
            "replicas": wanted, "selector": {"matchLabels": {"app": "web"}},
            "template": {"metadata": {"labels": {"app": "web"}},
                "spec": {"containers": [{"name": "main", "image": "i"}]}}}}),
        );
        world.client.create(&set).await.unwrap();
        let mut budget = policy.spec();
        budget["metadata"] = json!({"namespace": "ns", "name": "web"});
        let budget: PodDisruptionBudget = object(budget);
        world.client.create(&budget).await.unwrap();
        for _ in 0..ROUNDS {
            let mut needed = policy.needs(wanted);
            for _ in 0..STEPS {
                let pods = world.server.all::<Pod>();
                if world.one_in(20) {
                    world.restart();
                } else if world.one_in(10) {
                    world.counts.edits += 1;
                    match world.one_in(2) {
                        true => {
                            wanted = world.pick(&[2, 4, 5, 8]);
                            let change = Patch::Merge(json!({"spec": {"replicas": wanted}}));
                            let edited =
                                world.client.patch::<ReplicaSet>(Some("ns"), "web", &change);
                            edited.await.unwrap();
                        }
                        false => {
                            policy = world.pick(&Policy::ALL);
                            let change = Patch::Merge(policy.spec());
                            let edited = world.client.patch::<PodDisruptionBudget>(
                                Some("ns"),
                                "web",
                                &change,
                            );
                            edited.await.unwrap();
                        }
                    }
                    needed = needed.min(policy.needs(wanted));
                } else if !pods.is_empty() {
                    let pod = pods[world.pick(&(0..pods.len()).collect::<Vec<_>>())].clone();
                    if world.advance(&pod).await || !is_serving(&pod) {
                    } else if world.one_in(6) {
                        lost.fetch_add(1, Ordering::Relaxed);
                        world.fail(&pod).await;
                    } else if evict(&world, &pod).await {
                        evictions += 1;
                        let left = serving(&world.server) + lost.load(Ordering::Relaxed);
                        assert!(left >= needed, "seed {seed}: {left} of {needed} stay");
                    }
                }
                world.pass(std::time::Duration::from_millis(100)).await;
            }
            world.settle(async |_, _| false).await;
            lost.store(0, Ordering::Relaxed);
            let status = world
                .server
                .all::<PodDisruptionBudget>()
                .pop()
                .unwrap()
                .status
                .unwrap();
            assert_eq!(status.current_healthy, Some(wanted), "seed {seed}");
            let allowed = (wanted - policy.needs(wanted)).max(0);
            assert_eq!(
                status.disruptions_allowed,
                Some(allowed),
                "seed {seed}: {policy:?}"
            );
            assert_eq!(status.disrupted_pods, None, "seed {seed}");
        }
        world.end(&mut total);
    }
    assert!(evictions > 0);
    total.print_summary(&format!("budgets ({evictions} evictions)"));
}
