//! What processes use while nothing happens, in an empty cluster or a full one.

use std::time::Duration;

use futures_util::future::try_join_all;
use k8s_openapi::api::core::v1::Namespace;
use sampan_client::DeleteOptions;
use serde_json::json;

use crate::arguments::Arguments;
use crate::create::make_namespace;
use crate::hollow::{Nodes, written};
use crate::podstart::make_account;
use crate::process;

const CLIENTS: usize = 8;
/// Time for what follows from the last Pod.
const SETTLE: Duration = Duration::from_secs(10);

pub(crate) fn run(arguments: &Arguments) -> anyhow::Result<()> {
    let pods: usize = arguments.value("pods", 0)?;
    if pods == 0 {
        return Arguments::runtime()?.block_on(measure(arguments));
    }
    Arguments::runtime()?.block_on(async {
        let client = arguments.client()?;
        let nodes = Nodes::make(arguments, arguments.value("nodes", 100)?).await?;
        let namespace = make_namespace(&client, "bench-idle").await?;
        make_account(&client, &namespace).await?;
        let path = format!("/api/v1/namespaces/{namespace}/pods");
        let way = arguments.raw()?;
        let fill = async |worker: usize| -> anyhow::Result<()> {
            for number in (worker..pods).step_by(CLIENTS) {
                let pod = json!({
                    "metadata": {"name": format!("pod-{number}")},
                    "spec": {
                        "nodeName": nodes.name(number),
                        "terminationGracePeriodSeconds": 0,
                        "containers": [{"name": "main", "image": "registry.example/bench:1"}],
                    },
                });
                way.post(&path, written(&pod)).await?;
            }
            Ok(())
        };
        try_join_all((0..CLIENTS).map(fill)).await?;
        tokio::time::sleep(SETTLE).await;
        println!("idle beside {pods} Pods:");
        measure(arguments).await?;
        nodes.remove(&client, &namespace).await?;
        client
            .delete::<Namespace>(None, &namespace, &DeleteOptions::default())
            .await?;
        Ok(())
    })
}

async fn measure(arguments: &Arguments) -> anyhow::Result<()> {
    let seconds: u64 = arguments.value("seconds", 60)?;
    let pids = arguments.pids()?;
    let before = process::usage(&pids)?;
    tokio::time::sleep(Duration::from_secs(seconds)).await;
    let after = process::usage(&pids)?;
    let rate = |value: f64| value / seconds as f64;
    println!(
        "RSS {:.1} MiB (peak {:.1}), threads {}, CPU {:.2} % of a core, {:.0} context switches/s, {:.2} MiB written an hour ({seconds} s)",
        after.rss_mib,
        after.peak_mib,
        after.threads,
        rate(after.cpu_seconds - before.cpu_seconds) * 100.0,
        rate((after.switches.saturating_sub(before.switches)) as f64),
        rate((after.written - before.written) as f64) * 3600.0 / 1_048_576.0
    );
    Ok(())
}
