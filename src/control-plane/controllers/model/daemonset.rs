//! DaemonSets with changing nodes: one pod per eligible node, two only during a surge, and updates respect
//! `maxUnavailable`.

use std::collections::BTreeMap;
use std::sync::{Arc, Mutex};

use k8s_openapi::api::apps::v1::DaemonSet;
use k8s_openapi::api::core::v1::{Node, Pod};
use sampan_api::Verb;
use sampan_client::{Body, DeleteOptions, Patch, Request};
use serde_json::{Value, json};

use super::{
    Cluster, Counts, ROUNDS, STEPS, World, image_of, is_of_pods, is_serving, named_node, seeds,
};
use crate::daemonset::DaemonSetController;
use crate::fixtures::object;
use crate::podgc::PodGarbageCollector;
use crate::{owner, pods};

const MOST_NODES: usize = 7;

/// The loosest bounds in effect since the system last settled.
#[derive(Debug, Clone, Copy)]
struct Bounds {
    surges: bool,
    /// Min nodes with an available pod, less those lost through no fault of the controller.
    least: i32,
}

fn belongs(node: &Node) -> bool {
    let labels = node.metadata.labels.as_ref();
    let taints = node.spec.as_ref().and_then(|spec| spec.taints.as_ref());
    labels.is_some_and(|labels| labels.contains_key("disk")) && taints.is_none_or(Vec::is_empty)
}

/// Where pods belong.
fn wanted(server: &Cluster) -> Vec<String> {
    let nodes = server.all::<Node>();
    let wanted = nodes.iter().filter(|node| belongs(node));
    wanted
        .map(|node| owner::name(&node.metadata).to_owned())
        .collect()
}

fn target(pod: &Pod) -> String {
    named_node(pod).unwrap_or_default()
}

fn judge(request: &Request, server: &Cluster, bounds: Bounds) -> Option<String> {
    let all = server.all::<Pod>();
    if is_of_pods(request, Verb::Create) {
        let Body::Object(new) = &request.body else {
            return None;
        };
        let node = target(&object(new.clone()));
        let here = all
            .iter()
            .filter(|pod| target(pod) == node && pods::is_active(pod));
        let here = here.count();
        return (here > usize::from(bounds.surges))
            .then(|| format!("{here} pods are on {node} already"));
    }
    if is_of_pods(request, Verb::Delete) {
        let victim = all
            .iter()
            .find(|pod| pod.metadata.name == request.target.name)?;
        let wanted = wanted(server);
        if !is_serving(victim) || !wanted.contains(&target(victim)) {
            return None;
        }
        let serves = |node: &&String| {
            let mut others = all
                .iter()
                .filter(|pod| pod.metadata.uid != victim.metadata.uid);
            others.any(|pod| is_serving(pod) && target(pod) == **node)
        };
        let left = i32::try_from(wanted.iter().filter(serves).count()).unwrap();
        return (left < bounds.least).then(|| format!("{left} nodes stay in service, {bounds:?}"));
    }
    None
}

/// Surge or unavailable pods, and an image.
#[derive(Debug, Clone, Copy)]
struct DesiredDaemonSet {
    surge: i32,
    unavailable: i32,
    image: u32,
}

fn set(wish: DesiredDaemonSet) -> Value {
    json!({"spec": {
        "selector": {"matchLabels": {"app": "agent"}}, "revisionHistoryLimit": 2,
        "updateStrategy": {"type": "RollingUpdate",
            "rollingUpdate": {"maxSurge": wish.surge, "maxUnavailable": wish.unavailable}},
        "template": {"metadata": {"labels": {"app": "agent"}},
            "spec": {"nodeSelector": {"disk": "fast"}, "containers": [{"name": "main", "image": format!("i:{}", wish.image)}]}}}})
}

impl Bounds {
    fn widen(&mut self, wish: DesiredDaemonSet, nodes: usize) {
        let nodes = i32::try_from(nodes).unwrap();
        self.surges |= wish.surge > 0;
        self.least = self.least.min(nodes - wish.unavailable);
    }
}

/// A node comes, goes, is tainted, or gets or loses the label that the set asks for.
async fn change_a_node(world: &mut World, made: &mut usize) {
    let nodes = world.server.all::<Node>();
    if nodes.len() < 2 || (nodes.len() < MOST_NODES && world.one_in(3)) {
        *made += 1;
        let node: Node = object(
            json!({"metadata": {"name": format!("node-{made}"), "labels": {"disk": "fast"}}}),
        );
        world.client.create(&node).await.unwrap();
        return;
    }
    let node = &nodes[world.pick(&(0..nodes.len()).collect::<Vec<_>>())];
    let name = owner::name(&node.metadata);
    if world.one_in(3) {
        world.counts.losses += 1;
        let options = DeleteOptions::default();
        let gone = world.client.delete::<Node>(None, name, &options);
        gone.await.unwrap();
        return;
    }
    let change = match (belongs(node), world.one_in(2)) {
        (true, true) => json!({"metadata": {"labels": {"disk": null}}}),
        (true, false) => json!({"spec": {"taints": [{"key": "mine", "effect": "NoExecute"}]}}),
        (false, _) => json!({"metadata": {"labels": {"disk": "fast"}}, "spec": {"taints": null}}),
    };
    let change = Patch::Merge(change);
    let edited = world.client.patch::<Node>(None, name, &change);
    edited.await.unwrap();
}

fn check(world: &World, wish: DesiredDaemonSet) {
    let seed = world.seed;
    let mut by_node: BTreeMap<String, usize> = BTreeMap::new();
    for pod in world.server.all::<Pod>() {
        assert!(is_serving(&pod), "seed {seed}: {:?}", pod.status);
        assert_eq!(image_of(&pod), format!("i:{}", wish.image), "seed {seed}");
        *by_node.entry(target(&pod)).or_default() += 1;
    }
    let wanted = wanted(&world.server);
    let right = wanted.iter().map(|node| (node.clone(), 1)).collect();
    assert_eq!(by_node, right, "seed {seed}");
    let status = world
        .server
        .all::<DaemonSet>()
        .pop()
        .unwrap()
        .status
        .unwrap();
    let count = i32::try_from(wanted.len()).unwrap();
    let counts = [
        status.desired_number_scheduled,
        status.current_number_scheduled,
        status.number_ready,
        status.number_available.unwrap_or(0),
        status.updated_number_scheduled.unwrap_or(0),
    ];
    assert_eq!(counts, [count; 5], "seed {seed}");
    assert_eq!(status.number_misscheduled, 0, "seed {seed}");
}

#[tokio::test(start_paused = true)]
async fn daemons_are_where_they_belong() {
    let mut total = Counts::default();
    for seed in seeds() {
        let mut wish = DesiredDaemonSet {
            surge: 0,
            unavailable: 1,
            image: 1,
        };
        let bounds = Arc::new(Mutex::new(Bounds {
            surges: false,
            least: 0,
        }));
        let known = Arc::clone(&bounds);
        let rule = move |request: &Request, server: &Cluster| {
            let bounds = *known.lock().unwrap();
            judge(request, server, bounds)
        };
        let mut world = World::new(seed, Arc::new(rule));
        world.run::<DaemonSetController>();
        world.run::<PodGarbageCollector>();
        let mut first = set(wish);
        first["metadata"] = json!({"namespace": "ns", "name": "agent"});
        let first: DaemonSet = object(first);
        world.client.create(&first).await.unwrap();
        let mut made = 0;
        for _ in 0..3 {
            change_a_node(&mut world, &mut made).await;
        }
        for _ in 0..ROUNDS {
            for _ in 0..STEPS {
                let all = world.server.all::<Pod>();
                if world.one_in(25) {
                    world.restart();
                } else if world.one_in(8) {
                    world.counts.edits += 1;
                    match world.one_in(2) {
                        true => wish.image = world.pick(&[1, 2, 3]),
                        false => {
                            (wish.surge, wish.unavailable) =
                                world.pick(&[(0, 1), (0, 2), (1, 0), (2, 0)])
                        }
                    }
                    bounds
                        .lock()
                        .unwrap()
                        .widen(wish, wanted(&world.server).len());
                    let change = Patch::Merge(set(wish));
                    let edited = world
                        .client
                        .patch::<DaemonSet>(Some("ns"), "agent", &change);
                    edited.await.unwrap();
                } else if world.one_in(8) {
                    bounds.lock().unwrap().least -= 1;
                    change_a_node(&mut world, &mut made).await;
                } else if !all.is_empty() {
                    let pod = all[world.pick(&(0..all.len()).collect::<Vec<_>>())].clone();
                    if !world.advance(&pod).await && is_serving(&pod) && world.one_in(4) {
                        bounds.lock().unwrap().least -= 1;
                        world.fail(&pod).await;
                    }
                }
                world.pass(std::time::Duration::from_millis(50)).await;
            }
            world.settle(async |_, _| false).await;
            check(&world, wish);
            let nodes = i32::try_from(wanted(&world.server).len()).unwrap();
            let surges = wish.surge > 0;
            let least = nodes - wish.unavailable;
            *bounds.lock().unwrap() = Bounds { surges, least };
        }
        world.end(&mut total);
    }
    total.print_summary("daemon sets");
}
