//! Pods bound to nodes per second, while they are being created and after.
//!
//! With `start=together` the scheduler is measured without the creations: a Pod that bears none of the others keeps them from
//! all nodes until each has been refused, and the clock starts when it is deleted.

use std::time::Instant;

use anyhow::bail;
use futures_util::future::try_join_all;
use k8s_openapi::api::core::v1::{Namespace, Pod};
use sampan_client::DeleteOptions;
use serde_json::{Value, json};

use crate::arguments::Arguments;
use crate::create::make_namespace;
use crate::hollow::{Nodes, written};
use crate::podstart::make_account;
use crate::process;
use crate::raw::{Events, JSON, Raw};

/// Pods that are kept from each other are of so many programs.
const APPS: usize = 50;
const KEEPER: &str = "keeper";

pub(crate) fn run(arguments: &Arguments) -> anyhow::Result<()> {
    let count: usize = arguments.value("pods", 1000)?;
    let nodes: usize = arguments.value("nodes", 20)?;
    let clients: usize = arguments.value("clients", 8)?;
    let apart = match arguments.text("with").unwrap_or("room") {
        "room" => false,
        "apart" => true,
        other => bail!("with={other}: Pods look for room alone, or want to be apart, too"),
    };
    let together = match arguments.text("start").unwrap_or("each") {
        "each" => false,
        "together" => true,
        other => bail!("start={other}: each Pod may be placed when it is there, or all together"),
    };
    let pids = arguments.pids()?;
    Arguments::runtime()?.block_on(async {
        let client = arguments.client()?;
        let nodes_made = Nodes::make(arguments, nodes).await?;
        let namespace = make_namespace(&client, "bench-schedule").await?;
        make_account(&client, &namespace).await?;
        let path = format!("/api/v1/namespaces/{namespace}/pods");
        let all = format!("{path}?watch=true&labelSelector=app");
        // A Pod is seen as soon as it has a node, and does not change afterwards.
        let bound = format!("{all}&fieldSelector=spec.nodeName%21%3D");
        let bound = Events::new(arguments.raw()?.open(&bound, JSON).await?);
        let ways = (0..clients).map(|_| arguments.raw());
        let ways: Vec<Raw> = ways.collect::<anyhow::Result<_>>()?;

        let mut before = process::usage(&pids)?;
        let started = Instant::now();
        let one_client = async |(worker, way): (usize, &Raw)| -> anyhow::Result<()> {
            for number in (worker..count).step_by(clients) {
                way.post(&path, written(&pod(number, apart))).await?;
            }
            Ok(())
        };
        let creations = async {
            try_join_all(ways.iter().enumerate().map(one_client)).await?;
            anyhow::Ok(Instant::now())
        };
        if together {
            let way = arguments.raw()?;
            way.post(&path, written(&keeper(nodes_made.name(0)))).await?;
            let changes = Events::new(way.open(&all, JSON).await?);
            // Each is created, then told that it has no node.
            futures_util::try_join!(creations, seen(changes, 2 * count))?;
            before = process::usage(&pids)?;
            let released = Instant::now();
            let now = DeleteOptions::default().grace_period(0);
            client.delete::<Pod>(Some(&namespace), KEEPER, &now).await?;
            let took = (seen(bound, count).await? - released).as_secs_f64();
            println!(
                "schedule: {count} waiting Pods on {nodes} nodes bound in {took:.2} s: {:.0}/s",
                count as f64 / took
            );
        } else {
            let (created, bound) = futures_util::try_join!(creations, seen(bound, count))?;
            println!(
                "schedule: {count} Pods on {nodes} nodes, created in {:.2} s, all bound {:.3} s later: {:.0}/s",
                (created - started).as_secs_f64(),
                bound.saturating_duration_since(created).as_secs_f64(),
                count as f64 / (bound - started).as_secs_f64()
            );
        }
        if !pids.is_empty() {
            process::print_per_operation(before, process::usage(&pids)?, count, "Pod");
        }
        nodes_made.remove(&client, &namespace).await?;
        client
            .delete::<Namespace>(None, &namespace, &DeleteOptions::default())
            .await?;
        Ok(())
    })
}

/// When so many events had come.
async fn seen(mut events: Events, count: usize) -> anyhow::Result<Instant> {
    let mut seen = 0;
    while seen < count {
        seen += events.next().await?;
    }
    Ok(Instant::now())
}

fn keeper(node: &str) -> Value {
    let mut keeper = pod(0, false);
    keeper["metadata"] = json!({"name": KEEPER});
    keeper["spec"]["nodeName"] = json!(node);
    keeper["spec"]["affinity"]["podAntiAffinity"]["requiredDuringSchedulingIgnoredDuringExecution"] =
        json!([{"topologyKey": "kubernetes.io/os", "labelSelector": {}}]);
    keeper
}

fn pod(number: usize, apart: bool) -> Value {
    let app = json!({"app": format!("app-{}", number % APPS)});
    let mut pod = json!({
        "apiVersion": "v1",
        "kind": "Pod",
        "metadata": {"name": format!("pod-{number}"), "labels": app},
        "spec": {
            "terminationGracePeriodSeconds": 0,
            "containers": [{
                "name": "main",
                "image": "registry.example/bench:1",
                "resources": {"requests": {"cpu": "100m", "memory": "64Mi"}},
            }],
        },
    });
    if apart {
        let same = json!({"matchLabels": app});
        pod["spec"]["topologySpreadConstraints"] = json!([{
            "maxSkew": 1,
            "topologyKey": "topology.kubernetes.io/zone",
            "whenUnsatisfiable": "DoNotSchedule",
            "labelSelector": same,
        }]);
        pod["spec"]["affinity"]["podAntiAffinity"]["requiredDuringSchedulingIgnoredDuringExecution"] =
            json!([{"topologyKey": "kubernetes.io/hostname", "labelSelector": same}]);
    }
    pod
}
