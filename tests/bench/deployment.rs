//! A Deployment of many replicas, from its creation to its end.

use std::time::{Duration, Instant};

use anyhow::Context;
use futures_util::StreamExt as _;
use k8s_openapi::api::apps::v1::Deployment;
use k8s_openapi::api::core::v1::Namespace;
use sampan_client::client::target_of;
use sampan_client::{Client, DeleteOptions, ListParams, Patch, WatchStream};
use serde_json::json;

use crate::arguments::Arguments;
use crate::create::make_namespace;
use crate::hollow::Nodes;
use crate::podstart::make_account;
use crate::process;
use crate::raw::{Events, JSON, Raw};

const NAME: &str = "many";

pub(crate) fn run(arguments: &Arguments) -> anyhow::Result<()> {
    let replicas: usize = arguments.value("replicas", 1000)?;
    let nodes: usize = arguments.value("nodes", 20)?;
    let pids = arguments.pids()?;
    Arguments::runtime()?.block_on(async {
        let client = arguments.client()?;
        let nodes = Nodes::make(arguments, nodes).await?;
        let namespace = make_namespace(&client, "bench-deployment").await?;
        make_account(&client, &namespace).await?;
        let way = arguments.raw()?;
        let mut status = watch(&client, &namespace).await?;

        let before = process::usage(&pids)?;
        let started = Instant::now();
        client.create(&deployment(&namespace, replicas)?).await?;
        let bindings = async {
            until_bound(&way, &namespace, replicas).await?;
            anyhow::Ok(started.elapsed())
        };
        let (placed, counted) =
            futures_util::try_join!(bindings, until(&mut status, replicas, started))?;
        println!(
            "deployment: {replicas} replicas have a node after {:.2} s, and stand in its status after {:.2} s",
            placed.as_secs_f64(),
            counted.as_secs_f64()
        );
        if !pids.is_empty() {
            process::print_per_operation(before, process::usage(&pids)?, replicas, "replica");
        }

        let before = process::usage(&pids)?;
        let started = Instant::now();
        let none = Patch::Merge(json!({"spec": {"replicas": 0}}));
        client.patch::<Deployment>(Some(&namespace), NAME, &none).await?;
        let gone = until(&mut status, 0, started).await?;
        println!("  scaled to none after {:.2} s", gone.as_secs_f64());
        if !pids.is_empty() {
            process::print_per_operation(before, process::usage(&pids)?, replicas, "replica");
        }
        nodes.remove(&client, &namespace).await?;
        client.delete::<Namespace>(None, &namespace, &DeleteOptions::default()).await?;
        Ok(())
    })
}

/// A server may end a watch that falls behind; the next one begins with all that there are.
async fn until_bound(way: &Raw, namespace: &str, count: usize) -> anyhow::Result<()> {
    let path = format!(
        "/api/v1/namespaces/{namespace}/pods?watch=true&resourceVersion=0&fieldSelector=spec.nodeName%21%3D"
    );
    loop {
        let (mut bound, mut seen) = (Events::new(way.open(&path, JSON).await?), 0);
        while let Ok(more) = bound.next().await {
            seen += more;
            if seen >= count {
                return Ok(());
            }
        }
    }
}

async fn watch(client: &Client, namespace: &str) -> anyhow::Result<WatchStream> {
    let target = target_of::<Deployment>(Some(namespace), None);
    let everything = ListParams::default();
    Ok(client.watch_raw(&target, &everything, "0").await?)
}

/// How long it takes until the Deployment says that it has so many replicas.
async fn until(
    status: &mut WatchStream,
    replicas: usize,
    started: Instant,
) -> anyhow::Result<Duration> {
    let wanted = i32::try_from(replicas)?;
    loop {
        let event = status.next().await.context("the watch ended")??;
        let seen: Deployment = serde_json::from_slice(&event.object)?;
        let is_current = seen
            .status
            .as_ref()
            .and_then(|status| status.observed_generation)
            == seen.metadata.generation;
        let has = seen.status.and_then(|status| status.replicas);
        if is_current && has.unwrap_or(0) == wanted {
            return Ok(started.elapsed());
        }
    }
}

fn deployment(namespace: &str, replicas: usize) -> anyhow::Result<Deployment> {
    let labels = json!({"app": NAME});
    Ok(serde_json::from_value(json!({
        "metadata": {"name": NAME, "namespace": namespace},
        "spec": {
            "replicas": replicas,
            "selector": {"matchLabels": labels},
            "template": {
                "metadata": {"labels": labels},
                "spec": {
                    "terminationGracePeriodSeconds": 0,
                    "containers": [{
                        "name": "main",
                        "image": "registry.example/bench:1",
                        "resources": {"requests": {"cpu": "100m", "memory": "64Mi"}},
                    }],
                },
            },
        },
    }))?)
}
