//! OrderedReady StatefulSets: a pod is created only when all lower ordinals are available, and an available pod is
//! deleted only when all higher ones are.

use std::collections::BTreeSet;
use std::sync::Arc;

use k8s_openapi::api::apps::v1::StatefulSet;
use k8s_openapi::api::core::v1::Pod;
use sampan_api::Verb;
use sampan_client::{Body, Patch, Request};
use serde_json::{Value, json};

use super::{Cluster, Counts, ROUNDS, STEPS, World, is_of_pods, is_serving, names, seeds};
use crate::fixtures::object;
use crate::owner;
use crate::statefulset::StatefulSetController;

fn ordinal(name: &str) -> i32 {
    name.rsplit('-').next().unwrap().parse().unwrap()
}

fn judge(request: &Request, server: &Cluster) -> Option<String> {
    let pods = server.all::<Pod>();
    let number = |pod: &Pod| ordinal(owner::name(&pod.metadata));
    if is_of_pods(request, Verb::Create) {
        let Body::Object(pod) = &request.body else {
            return None;
        };
        let new = ordinal(pod["metadata"]["name"].as_str().unwrap());
        let served = server.lost.recent();
        let serving = pods.iter().filter(|pod| is_serving(pod));
        let mut before: BTreeSet<i32> = serving.map(number).collect();
        before.extend(served.iter().map(|name| ordinal(name)));
        let before = i32::try_from(before.range(..new).count()).unwrap();
        return (before < new).then(|| format!("pod {new} is made, {before} before it serve"));
    }
    if is_of_pods(request, Verb::Delete) {
        let victim = pods
            .iter()
            .find(|pod| pod.metadata.name == request.target.name)?;
        let old = number(victim);
        let after = pods
            .iter()
            .find(|pod| number(pod) > old && !is_serving(pod));
        let after = after.filter(|_| is_serving(victim))?;
        return Some(format!("pod {old} goes, {} does not serve", number(after)));
    }
    None
}

fn set(replicas: i32, image: u32) -> Value {
    json!({"spec": {
        "replicas": replicas, "serviceName": "db", "podManagementPolicy": "OrderedReady", "revisionHistoryLimit": 3,
        "selector": {"matchLabels": {"app": "db"}},
        "updateStrategy": {"type": "RollingUpdate", "rollingUpdate": {"partition": 0}},
        "template": {"metadata": {"labels": {"app": "db"}},
            "spec": {"containers": [{"name": "main", "image": format!("i:{image}")}]}}}})
}

#[tokio::test(start_paused = true)]
async fn stateful_sets_converge_in_order() {
    let mut total = Counts::default();
    for seed in seeds() {
        let (mut replicas, mut image) = (3, 1);
        let mut world = World::new(seed, Arc::new(judge));
        world.run::<StatefulSetController>();
        let mut first = set(replicas, image);
        first["metadata"] = json!({"namespace": "ns", "name": "db"});
        let first: StatefulSet = object(first);
        world.client.create(&first).await.unwrap();
        for _ in 0..ROUNDS {
            for _ in 0..STEPS {
                let pods = world.server.all::<Pod>();
                if world.one_in(6) {
                    world.counts.edits += 1;
                    match world.one_in(2) {
                        true => replicas = world.pick(&[0, 1, 2, 3, 5, 7]),
                        false => image = world.pick(&[1, 2, 3]),
                    }
                    let change = Patch::Merge(set(replicas, image));
                    let edited = world.client.patch::<StatefulSet>(Some("ns"), "db", &change);
                    edited.await.unwrap();
                } else if world.one_in(25) {
                    world.restart();
                } else if world.one_in(15) {
                    world.lose_node().await;
                } else if !pods.is_empty() {
                    let pod = pods[world.pick(&(0..pods.len()).collect::<Vec<_>>())].clone();
                    if !world.advance(&pod).await && is_serving(&pod) && world.one_in(3) {
                        world.fail(&pod).await;
                    }
                }
                world.pass(std::time::Duration::from_millis(20)).await;
            }
            world.settle(async |_, _| false).await;
            let pods = world.server.all::<Pod>();
            let wanted = (0..replicas).map(|number| format!("db-{number}")).collect();
            assert_eq!(names(&pods), wanted, "seed {seed}");
            for pod in &pods {
                let image_of = pod.spec.as_ref().unwrap().containers[0].image.clone();
                assert!(is_serving(pod), "seed {seed}");
                assert_eq!(image_of, Some(format!("i:{image}")), "seed {seed}");
            }
        }
        world.end(&mut total);
    }
    total.print_summary("stateful sets");
}
