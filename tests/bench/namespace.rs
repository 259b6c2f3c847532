//! The end of a namespace that is full of objects.

use std::time::Instant;

use anyhow::Context;
use futures_util::StreamExt as _;
use futures_util::future::try_join_all;
use k8s_openapi::api::core::v1::Namespace;
use sampan_client::client::target_of;
use sampan_client::{DeleteOptions, EventKind, ListParams};
use serde_json::json;

use crate::arguments::Arguments;
use crate::create::make_namespace;
use crate::hollow::written;
use crate::podstart::make_account;
use crate::process;

/// Each object is of the next one of these.
const RESOURCES: [&str; 4] = ["configmaps", "secrets", "serviceaccounts", "pods"];
const CLIENTS: usize = 8;

pub(crate) fn run(arguments: &Arguments) -> anyhow::Result<()> {
    let count: usize = arguments.value("count", 5000)?;
    let pids = arguments.pids()?;
    Arguments::runtime()?.block_on(async {
        let client = arguments.client()?;
        let namespace = make_namespace(&client, "bench-namespace").await?;
        make_account(&client, &namespace).await?;
        let way = arguments.raw()?;
        let fill = async |worker: usize| -> anyhow::Result<()> {
            for number in (worker..count).step_by(CLIENTS) {
                let resource = RESOURCES[number % RESOURCES.len()];
                let path = format!("/api/v1/namespaces/{namespace}/{resource}");
                let mut object = json!({"metadata": {"name": format!("object-{number}")}});
                if resource == "pods" {
                    // No node takes it.
                    object["spec"] = json!({
                        "nodeSelector": {"bench.example/none": "true"},
                        "containers": [{"name": "main", "image": "registry.example/bench:1"}],
                    });
                }
                way.post(&path, written(&object)).await?;
            }
            Ok(())
        };
        try_join_all((0..CLIENTS).map(fill)).await?;

        let only = ListParams::fields(format!("metadata.name={namespace}"));
        let target = target_of::<Namespace>(None, None);
        let mut events = client.watch_raw(&target, &only, "0").await?;
        let before = process::usage(&pids)?;
        let started = Instant::now();
        client
            .delete::<Namespace>(None, &namespace, &DeleteOptions::default())
            .await?;
        while events.next().await.context("the watch ended")??.kind != EventKind::Deleted {}
        println!(
            "namespace: with {count} objects gone after {:.2} s",
            started.elapsed().as_secs_f64()
        );
        if !pids.is_empty() {
            process::print_per_operation(before, process::usage(&pids)?, count, "object");
        }
        Ok(())
    })
}
