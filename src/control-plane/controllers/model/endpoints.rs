//! EndpointSlices and Endpoints of a Service whose pods, ports and selector change: each pod is eventually listed once,
//! in its current state.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use k8s_openapi::api::core::v1::{Endpoints, Node, Pod, Service};
use k8s_openapi::api::discovery::v1::EndpointSlice;
use sampan_api::Verb;
use sampan_client::{DeleteOptions, Patch, Request};
use serde_json::{Value, json};

use super::{Cluster, Counts, ROUNDS, STEPS, World, seeds};
use crate::endpoints::EndpointsController;
use crate::endpointslice::EndpointSliceController;
use crate::fixtures::object;
use crate::{owner, pods};

/// No slice grows too large, and the last one does not go while the Service is there.
fn judge(request: &Request, server: &Cluster) -> Option<String> {
    let target = &request.target;
    if target.resource.resource != "endpointslices" {
        return None;
    }
    let slices = server.all::<EndpointSlice>();
    match &request.body {
        sampan_client::Body::Object(slice) if request.verb != Verb::Delete => {
            let count = slice["endpoints"].as_array().map_or(0, Vec::len);
            (count > 100).then(|| format!("{count} endpoints in one slice"))
        }
        _ => (request.verb == Verb::Delete && slices.len() == 1)
            .then(|| "the last slice goes".to_owned()),
    }
}

fn service(port: i32, app: &str) -> Value {
    json!({"spec": {"clusterIP": "10.43.0.9", "ipFamilies": ["IPv4"], "selector": {"app": app},
        "ports": [{"name": "http", "port": 80, "targetPort": port}, {"name": "admin", "port": 81, "targetPort": "admin"}]}})
}

fn pod(number: usize, app: &str) -> Pod {
    object(
        json!({"metadata": {"namespace": "ns", "name": format!("p{number}"), "labels": {"app": app}},
        "spec": {"nodeName": "node-0", "containers": [{"name": "main", "image": "i",
            "ports": [{"name": "admin", "containerPort": 9000 + number % 2}]}]},
        "status": {"phase": "Running", "podIPs": [{"ip": format!("10.42.{}.{}", number / 250, number % 250)}]}}),
    )
}

/// By address: ready, and the ports.
type Backends = BTreeMap<String, (bool, Vec<i32>)>;

fn wanted(world: &World, port: i32, app: &str) -> Backends {
    let all = world.server.all::<Pod>();
    let selected = all
        .iter()
        .filter(|pod| pod.metadata.labels.as_ref().unwrap()["app"] == app);
    let selected = selected.filter(|pod| !pods::is_finished(pod));
    let backend = |pod: &Pod| {
        let address = pod.status.as_ref().unwrap().pod_ips.as_ref().unwrap()[0]
            .ip
            .clone();
        let ports = pod.spec.as_ref().unwrap().containers[0]
            .ports
            .as_ref()
            .unwrap();
        let ready = pods::is_ready(pod) && !owner::is_deleting(&pod.metadata);
        (address, (ready, vec![ports[0].container_port, port]))
    };
    selected.map(backend).collect()
}

fn in_slices(world: &World) -> Backends {
    let mut found = Backends::new();
    for slice in world.server.all::<EndpointSlice>() {
        let ports = slice.ports.iter().flatten().filter_map(|port| port.port);
        let mut ports: Vec<i32> = ports.collect();
        ports.sort_unstable_by_key(|port| *port < 9000);
        for endpoint in slice.endpoints.iter().flatten() {
            let ready = endpoint.conditions.as_ref().unwrap().ready.unwrap();
            let before = found.insert(endpoint.addresses[0].clone(), (ready, ports.clone()));
            assert_eq!(before, None, "seed {}: it stands there twice", world.seed);
        }
    }
    found
}

/// Endpoints omit terminating pods.
fn in_endpoints(world: &World) -> Vec<(String, bool)> {
    let endpoints = world.server.all::<Endpoints>();
    let subsets = endpoints
        .iter()
        .flat_map(|one| one.subsets.iter().flatten());
    let mut found: Vec<(String, bool)> = subsets
        .flat_map(|subset| {
            let ready = subset
                .addresses
                .iter()
                .flatten()
                .map(|one| (one.ip.clone(), true));
            let others = subset.not_ready_addresses.iter().flatten();
            ready.chain(others.map(|one| (one.ip.clone(), false)))
        })
        .collect();
    found.sort();
    found.dedup();
    found
}

async fn change_a_pod(world: &mut World, made: &mut usize) {
    let all = world.server.all::<Pod>();
    if all.len() < 5 || world.one_in(3) {
        // Now and then many at once: one slice is not enough for them.
        let count = world.pick(&[1, 1, 1, 1, 1, 1, 1, 60]);
        for _ in 0..count {
            *made += 1;
            let app = world.pick(&["web", "web", "web", "other"]);
            world.client.create(&pod(*made, app)).await.unwrap();
        }
        return;
    }
    let pod = all[world.pick(&(0..all.len()).collect::<Vec<_>>())].clone();
    if owner::is_deleting(&pod.metadata) || world.one_in(6) {
        world.remove(&pod).await;
    } else if world.one_in(6) {
        let options = DeleteOptions::default();
        let gone = world
            .client
            .delete::<Pod>(Some("ns"), owner::name(&pod.metadata), &options);
        gone.await.unwrap();
    } else if world.one_in(8) {
        world.fail(&pod).await;
    } else {
        let ready = if pods::is_ready(&pod) {
            "False"
        } else {
            "True"
        };
        let status = json!({"conditions": [{"type": "Ready", "status": ready, "lastTransitionTime": world.now()}]});
        world.status(&pod, status).await;
    }
}

#[tokio::test(start_paused = true)]
async fn each_pod_of_a_service_is_an_endpoint_once() {
    let mut total = Counts::default();
    for seed in seeds() {
        let mut world = World::new(seed, Arc::new(judge));
        world.run::<EndpointSliceController>();
        world.run::<EndpointsController>();
        let node: Node = object(json!({"metadata": {"name": "node-0"}}));
        world.client.create(&node).await.unwrap();
        let (mut port, mut app, mut made) = (8080, "web", 0);
        let mut first = service(port, app);
        first["metadata"] = json!({"namespace": "ns", "name": "web"});
        let first: Service = object(first);
        world.client.create(&first).await.unwrap();
        for _ in 0..ROUNDS {
            for _ in 0..STEPS {
                if world.one_in(20) {
                    world.restart();
                } else if world.one_in(10) {
                    world.counts.edits += 1;
                    match world.one_in(3) {
                        true => app = world.pick(&["web", "other"]),
                        false => port = world.pick(&[8080, 8081]),
                    }
                    let change = Patch::Merge(service(port, app));
                    let edited = world.client.patch::<Service>(Some("ns"), "web", &change);
                    edited.await.unwrap();
                } else {
                    change_a_pod(&mut world, &mut made).await;
                }
                world.pass(Duration::from_millis(100)).await;
            }
            world.pass(Duration::from_secs(900)).await;
            let wanted = wanted(&world, port, app);
            assert_eq!(in_slices(&world), wanted, "seed {seed}");
            let leaving: Vec<String> = world
                .server
                .all::<Pod>()
                .iter()
                .filter(|pod| owner::is_deleting(&pod.metadata))
                .map(|pod| {
                    pod.status.as_ref().unwrap().pod_ips.as_ref().unwrap()[0]
                        .ip
                        .clone()
                })
                .collect();
            let staying = wanted
                .iter()
                .filter(|(address, _)| !leaving.contains(address));
            let staying: Vec<_> = staying
                .map(|(address, (ready, _))| (address.clone(), *ready))
                .collect();
            assert_eq!(in_endpoints(&world), staying, "seed {seed}");
        }
        world.end(&mut total);
    }
    total.print_summary("endpoints");
}
