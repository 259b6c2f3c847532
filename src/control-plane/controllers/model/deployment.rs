//! Rolling updates never exceed `maxSurge`, and never delete available pods beyond `maxUnavailable`.

use std::sync::atomic::{AtomicUsize, Ordering};
use std::sync::{Arc, Mutex};

use k8s_openapi::api::apps::v1::{Deployment, ReplicaSet};
use k8s_openapi::api::core::v1::Pod;
use sampan_api::Verb;
use sampan_client::{Body, Patch, Request};
use serde_json::{Value, json};

use super::{Cluster, Counts, ROUNDS, STEPS, World, is_of_pods, is_serving, seeds};
use crate::deployment::DeploymentController;
use crate::fixtures::object;
use crate::owner;
use crate::replicaset::PodSetController;

/// The current spec.
#[derive(Debug, Clone, Copy)]
struct DesiredDeployment {
    replicas: i32,
    surge: i32,
    unavailable: i32,
    image: u32,
}

/// The loosest bounds in effect since the system last settled.
#[derive(Debug, Clone, Copy)]
struct Bounds {
    most: i32,
    /// Min available pods.
    least: i32,
    /// Pods lost through no fault of the controllers, which may still count them.
    lost: i32,
}

impl Bounds {
    fn of(wish: DesiredDeployment) -> Self {
        Self {
            most: wish.replicas + wish.surge,
            least: wish.replicas - wish.unavailable,
            lost: 0,
        }
    }

    fn widen(&mut self, wish: DesiredDeployment) {
        let other = Self::of(wish);
        self.most = self.most.max(other.most);
        self.least = self.least.min(other.least);
    }
}

fn replicas(object: &Value) -> Option<i32> {
    i32::try_from(object["spec"]["replicas"].as_i64()?).ok()
}

/// Deletions of available pods.
#[derive(Default)]
struct Deletions {
    /// Checked against the bounds.
    judged: AtomicUsize,
    /// The pod's last watch event was still in flight.
    excused: AtomicUsize,
}

fn judge(
    request: &Request,
    server: &Cluster,
    bounds: Bounds,
    deletions: &Deletions,
) -> Option<String> {
    let target = &request.target;
    if is_of_pods(request, Verb::Delete) {
        let pods = server.all::<Pod>();
        let victim = |pod: &&Pod| pod.metadata.name == target.name;
        let serving = pods.iter().filter(|pod| is_serving(pod));
        let left = serving.clone().count() - serving.filter(victim).count();
        let takes = pods.iter().any(|pod| victim(&pod) && is_serving(pod));
        let left = i32::try_from(left).unwrap();
        // A controller that has not yet observed the pod's readiness treats it as unavailable.
        let is_known = !server.changed.recent().contains(target.name.as_ref()?);
        let count = match is_known {
            true => &deletions.judged,
            false => &deletions.excused,
        };
        count.fetch_add(usize::from(takes), Ordering::Relaxed);
        return (takes && is_known && left + bounds.lost < bounds.least)
            .then(|| format!("{left} pods stay in service, {bounds:?}"));
    }
    if target.resource.resource != "replicasets" || target.subresource.is_some() {
        return None;
    }
    let (Body::Object(change) | Body::Patch(_, change)) = &request.body else {
        return None;
    };
    let new = replicas(change)?;
    let sets = server.all::<ReplicaSet>();
    let size = |set: &ReplicaSet| set.spec.replicas.unwrap_or(1);
    let is_meant = |set: &&ReplicaSet| target.name.is_some() && set.metadata.name == target.name;
    let old = sets.iter().find(is_meant).map_or(0, size);
    let sum = sets.iter().map(size).sum::<i32>() - old + new;
    (new > old && sum > bounds.most).then(|| format!("{sum} replicas, {bounds:?}"))
}

/// The Deployment's replicas, and each set's desired, reported available and actually available pods.
fn picture(server: &Cluster) -> String {
    let pods = server.all::<Pod>();
    let sets = server.all::<ReplicaSet>().into_iter().map(|set| {
        let is_own = |pod: &&Pod| owner::is_controlled_by(&pod.metadata, owner::uid(&set.metadata));
        let serving = pods
            .iter()
            .filter(is_own)
            .filter(|pod| is_serving(pod))
            .count();
        let available = set.status.and_then(|status| status.available_replicas);
        format!(
            " {}/{}/{serving}",
            set.spec.replicas.unwrap_or(1),
            available.unwrap_or(0)
        )
    });
    let spec = server.all::<Deployment>().pop().unwrap().spec;
    format!("{:?}:{}", spec.replicas, sets.collect::<String>())
}

fn deployment(wish: DesiredDeployment) -> Value {
    json!({"spec": {
        "replicas": wish.replicas,
        "selector": {"matchLabels": {"app": "web"}},
        "strategy": {"type": "RollingUpdate", "rollingUpdate": {"maxSurge": wish.surge, "maxUnavailable": wish.unavailable}},
        "progressDeadlineSeconds": 600, "revisionHistoryLimit": 3,
        "template": {"metadata": {"labels": {"app": "web"}},
            "spec": {"containers": [{"name": "main", "image": format!("i:{}", wish.image)}]}}}})
}

fn next(world: &mut World, wish: DesiredDeployment) -> DesiredDeployment {
    world.counts.edits += 1;
    let mut wish = wish;
    match world.pick(&[0, 1, 1, 2]) {
        0 => wish.replicas = world.pick(&[0, 1, 2, 3, 5, 8, 10]),
        1 => wish.image = world.pick(&[1, 2, 3, 4]),
        _ => {
            (wish.surge, wish.unavailable) = world.pick(&[(1, 0), (0, 1), (2, 1), (3, 3), (1, 2)]);
        }
    }
    wish
}

#[tokio::test(start_paused = true)]
async fn deployments_converge_and_keep_their_bounds() {
    let mut total = Counts::default();
    let deletions = Arc::new(Deletions::default());
    for seed in seeds() {
        let mut wish = DesiredDeployment {
            replicas: 3,
            surge: 1,
            unavailable: 1,
            image: 1,
        };
        let bounds = Arc::new(Mutex::new(Bounds::of(wish)));
        let (known, counted) = (Arc::clone(&bounds), Arc::clone(&deletions));
        let rule = move |request: &Request, server: &Cluster| {
            let bounds = *known.lock().unwrap();
            let problem = judge(request, server, bounds, &counted);
            if seeds().count() == 1 {
                println!(
                    "{:?} {} {} {bounds:?} {problem:?}",
                    request.verb,
                    request.target.resource.resource,
                    picture(server)
                );
            }
            problem
        };
        let mut world = World::new(seed, Arc::new(rule));
        world.run::<DeploymentController>();
        world.run::<PodSetController<ReplicaSet>>();
        let mut first = deployment(wish);
        first["metadata"] = json!({"namespace": "ns", "name": "web"});
        let first: Deployment = object(first);
        world.client.create(&first).await.unwrap();
        for _ in 0..ROUNDS {
            for _ in 0..STEPS {
                let pods = world.server.all::<Pod>();
                if world.one_in(5) {
                    wish = next(&mut world, wish);
                    bounds.lock().unwrap().widen(wish);
                    let change = Patch::Merge(deployment(wish));
                    let edited = world.client.patch::<Deployment>(Some("ns"), "web", &change);
                    edited.await.unwrap();
                } else if world.one_in(25) {
                    world.restart();
                } else if world.one_in(15) {
                    let lost = world.lose_node().await;
                    bounds.lock().unwrap().lost += lost;
                } else if !pods.is_empty() {
                    let pod = pods[world.pick(&(0..pods.len()).collect::<Vec<_>>())].clone();
                    if !world.advance(&pod).await && is_serving(&pod) && world.one_in(2) {
                        bounds.lock().unwrap().lost += 1;
                        world.fail(&pod).await;
                    }
                }
                world.pass(std::time::Duration::from_millis(20)).await;
            }
            world.settle(async |_, _| false).await;
            check(&world, wish);
            *bounds.lock().unwrap() = Bounds::of(wish);
        }
        world.end(&mut total);
    }
    total.print_summary("deployments");
    let [judged, excused] =
        [&deletions.judged, &deletions.excused].map(|count| count.load(Ordering::Relaxed));
    println!(
        "deployments: deletions of pods in service {judged} judged, {excused} excused by late news"
    );
    assert!(judged > excused, "the bound is hardly tried");
}

fn check(world: &World, wish: DesiredDeployment) {
    let seed = world.seed;
    let pods = world.server.all::<Pod>();
    let serving: Vec<&Pod> = pods.iter().filter(|pod| is_serving(pod)).collect();
    assert_eq!(
        serving.len(),
        usize::try_from(wish.replicas).unwrap(),
        "seed {seed}: {wish:?}"
    );
    let image = format!("i:{}", wish.image);
    for pod in serving {
        let image_of = pod.spec.as_ref().unwrap().containers[0].image.clone();
        assert_eq!(image_of.as_ref(), Some(&image), "seed {seed}");
        assert!(owner::controller_of(&pod.metadata).is_some());
    }
    let deployment = world.server.all::<Deployment>().pop().unwrap();
    let status = deployment.status.unwrap();
    assert_eq!(
        status.available_replicas.unwrap_or(0),
        wish.replicas,
        "seed {seed}"
    );
    assert_eq!(
        status.updated_replicas.unwrap_or(0),
        wish.replicas,
        "seed {seed}"
    );
}
