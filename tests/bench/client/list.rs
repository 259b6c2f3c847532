//! Lists of many Pods: whole, and in pages.

use std::time::{Duration, Instant};

use futures_util::future::try_join_all;
use k8s_openapi::api::core::v1::Namespace;
use sampan_client::DeleteOptions;
use serde_json::{Value, json};

use crate::arguments::Arguments;
use crate::create::make_namespace;
use crate::podstart::make_account;
use crate::process;
use crate::raw::{JSON, PROTOBUF, Raw};

const REPEAT: usize = 5;
const REST: Duration = Duration::from_secs(15);

/// What is asked for: name, media type, query.
const LISTS: [(&str, &str, &str); 4] = [
    ("JSON", JSON, ""),
    ("protobuf", PROTOBUF, ""),
    ("JSON in pages of 500", JSON, "limit=500&"),
    (
        "JSON of one label in a hundred",
        JSON,
        "labelSelector=part%3D7&",
    ),
];

pub(crate) fn run(arguments: &Arguments) -> anyhow::Result<()> {
    let count: usize = arguments.value("count", 10_000)?;
    let pids = arguments.pids()?;
    Arguments::runtime()?.block_on(async {
        let client = arguments.client()?;
        let namespace = make_namespace(&client, "bench-list").await?;
        make_account(&client, &namespace).await?;
        let way = arguments.raw()?;
        let path = format!("/api/v1/namespaces/{namespace}/pods");
        let started = Instant::now();
        try_join_all((0..8).map(|worker| fill(&way, &path, worker, count / 8))).await?;
        println!(
            "list: {count} Pods made at {:.0}/s, server memory {:.1} MiB",
            count as f64 / started.elapsed().as_secs_f64(),
            process::usage(&pids)?.rss_mib
        );
        for (what, accept, query) in LISTS {
            // Told apart: a server may keep what it has encoded.
            let (started, cold) = (Instant::now(), process::usage(&pids)?);
            whole(&way, &format!("{path}?{query}"), accept).await?;
            let first = started.elapsed();
            let before = process::usage(&pids)?;
            let mut times = Vec::new();
            let mut bytes = 0;
            for _ in 0..REPEAT {
                let started = Instant::now();
                bytes = whole(&way, &format!("{path}?{query}"), accept).await?;
                times.push(started.elapsed());
            }
            times.sort_unstable();
            println!(
                "{what}: {:.0} ms the first time, then {:.0} ms (median of {REPEAT}), {:.1} MB",
                first.as_secs_f64() * 1e3,
                times[REPEAT / 2].as_secs_f64() * 1e3,
                bytes as f64 / 1e6
            );
            if !pids.is_empty() {
                process::print_per_operation(cold, before, 1, "first list");
                process::print_per_operation(before, process::usage(&pids)?, REPEAT, "list");
            }
        }
        if !pids.is_empty() {
            tokio::time::sleep(REST).await;
            let rss = process::usage(&pids)?.rss_mib;
            println!("{REST:?} after the lists: RSS {rss:.1} MiB");
        }
        client
            .delete::<Namespace>(None, &namespace, &DeleteOptions::default())
            .await?;
        Ok(())
    })
}

/// Reads all pages; returns how long they are together.
async fn whole(way: &Raw, path: &str, accept: &str) -> anyhow::Result<usize> {
    let (mut bytes, mut rest) = (0, String::new());
    loop {
        let (head, length) = way.drain(&format!("{path}{rest}"), accept).await?;
        bytes += length;
        match token(&head) {
            Some(token) => rest = format!("continue={token}"),
            None => return Ok(bytes),
        }
    }
}

/// The token of the next page, which stands before the items.
fn token(head: &[u8]) -> Option<&str> {
    let head = &head[..head.windows(7).position(|part| part == b"\"items\"")?];
    let mark = b"\"continue\":\"";
    let start = head.windows(mark.len()).position(|part| part == mark)? + mark.len();
    let length = head[start..].iter().position(|byte| *byte == b'"')?;
    std::str::from_utf8(&head[start..start + length])
        .ok()
        .filter(|token| !token.is_empty())
}

async fn fill(way: &Raw, path: &str, worker: usize, count: usize) -> anyhow::Result<()> {
    for number in 0..count {
        let pod = pod(&format!("p{worker}-{number}"), number % 100);
        way.post(path, pod.to_string().into()).await?;
    }
    Ok(())
}

/// A Pod that no scheduler takes, of about 5 kB as it is served.
fn pod(name: &str, part: usize) -> Value {
    let container = |name: &str| {
        let variable = |number| json!({"name": format!("E{number}"), "value": "some value"});
        json!({
            "name": name, "image": "registry.example/bench:1.2.3", "args": ["--port=8080", "--verbose"],
            "env": (0..6).map(variable).collect::<Value>(),
            "ports": [{"containerPort": 8080}],
            "resources": {"requests": {"cpu": "10m", "memory": "16Mi"}, "limits": {"memory": "64Mi"}},
            "livenessProbe": {"httpGet": {"path": "/healthz", "port": 8080}},
        })
    };
    json!({
        "apiVersion": "v1", "kind": "Pod",
        "metadata": {
            "name": name, "labels": {"app": "bench", "part": part.to_string()},
            "annotations": {"bench.example/note": "n".repeat(400)},
        },
        "spec": {
            "schedulerName": "nobody", "automountServiceAccountToken": false,
            "containers": [container("main"), container("side")],
            "volumes": [{"name": "scratch", "emptyDir": {}}],
        },
    })
}
