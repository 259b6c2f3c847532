//! Nodes that exist in the API alone: they have room and report like others, but run nothing.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::thread::JoinHandle;
use std::time::{Duration, Instant};

use anyhow::{Context, ensure};
use bytes::Bytes;
use futures_util::future::try_join_all;
use k8s_openapi::api::coordination::v1::Lease;
use k8s_openapi::api::core::v1::{Node, Pod};
use k8s_openapi::jiff::Timestamp;
use sampan_client::{Client, DeleteOptions, ListParams, Patch};
use serde_json::{Value, json};

use crate::arguments::Arguments;

pub(crate) const LEASES: &str = "kube-node-lease";
/// As often as a kubelet does.
pub(crate) const RENEWAL: Duration = Duration::from_secs(10);
const LIMIT: Duration = Duration::from_secs(120);
const ZONES: usize = 10;
/// Requests under way at once where many are alike.
const AT_ONCE: usize = 16;

pub(crate) struct Nodes {
    names: Vec<String>,
    over: Arc<AtomicBool>,
    reports: JoinHandle<anyhow::Result<()>>,
}

impl Nodes {
    /// Returns when Pods can be placed on all of them.
    pub(crate) async fn make(arguments: &Arguments, count: usize) -> anyhow::Result<Self> {
        let names: Vec<String> = (0..count).map(|at| format!("hollow-{at}")).collect();
        let way = arguments.raw()?;
        let leases = format!("/apis/coordination.k8s.io/v1/namespaces/{LEASES}/leases");
        for (at, some) in names.chunks(AT_ONCE).enumerate() {
            let (way, leases) = (&way, &leases);
            let one = async |(number, name): (usize, &String)| -> anyhow::Result<()> {
                let zone = (at * AT_ONCE + number) % ZONES;
                way.post(leases, written(&lease(name))).await?;
                way.post("/api/v1/nodes", written(&node(name, zone))).await
            };
            try_join_all(some.iter().enumerate().map(one)).await?;
        }
        let over = Arc::new(AtomicBool::new(false));
        let reports = std::thread::spawn({
            let (client, names, over) = (arguments.client()?, names.clone(), over.clone());
            move || Arguments::runtime()?.block_on(report(&client, &names, &over))
        });
        let nodes = Self {
            names,
            over,
            reports,
        };
        nodes.wait_for_room(&arguments.client()?).await?;
        Ok(nodes)
    }

    /// New nodes are tainted until somebody has seen that they are ready.
    async fn wait_for_room(&self, client: &Client) -> anyhow::Result<()> {
        let started = Instant::now();
        loop {
            let all: Vec<Node> = client.list(None, &ListParams::default()).await?;
            let open = |node: &Node| {
                let spec = node.spec.as_ref();
                spec.is_none_or(|spec| spec.taints.iter().flatten().next().is_none())
            };
            if all.iter().filter(|node| open(node)).count() >= self.names.len() {
                return Ok(());
            }
            ensure!(started.elapsed() < LIMIT, "the nodes stay tainted");
            tokio::time::sleep(Duration::from_millis(200)).await;
        }
    }

    pub(crate) fn name(&self, at: usize) -> &str {
        &self.names[at % self.names.len()]
    }

    /// Takes them back, after the Pods of the namespace: nobody else ends those.
    pub(crate) async fn remove(self, client: &Client, namespace: &str) -> anyhow::Result<()> {
        let target = sampan_client::client::target_of::<Pod>(Some(namespace), None);
        let now = DeleteOptions::default().grace_period(0);
        client
            .delete_collection_raw(&target, &ListParams::default(), &now)
            .await?;
        self.over.store(true, Ordering::Relaxed);
        for some in self.names.chunks(AT_ONCE) {
            let one = async |name: &String| -> anyhow::Result<()> {
                let options = DeleteOptions::default();
                client.delete::<Node>(None, name, &options).await?;
                // The one who looks after the nodes may have been faster.
                match client.delete::<Lease>(Some(LEASES), name, &options).await {
                    Err(error) if !error.is_not_found() => Err(error.into()),
                    _ => Ok(()),
                }
            };
            try_join_all(some.iter().map(one)).await?;
        }
        let ended = self.reports.join();
        ended.ok().context("the reports of the nodes panicked")?
    }
}

/// Renews the leases one after another, evenly over the time.
async fn report(client: &Client, names: &[String], over: &AtomicBool) -> anyhow::Result<()> {
    let mut next = tokio::time::interval(RENEWAL / u32::try_from(names.len().max(1))?);
    next.set_missed_tick_behavior(tokio::time::MissedTickBehavior::Delay);
    for name in names.iter().cycle() {
        next.tick().await;
        if over.load(Ordering::Relaxed) {
            break;
        }
        let patch = Patch::Merge(json!({"spec": {"renewTime": now()}}));
        let renewed = client.patch::<Lease>(Some(LEASES), name, &patch).await;
        if let Err(error) = renewed
            && !error.is_not_found()
        {
            return Err(error.into());
        }
    }
    Ok(())
}

pub(crate) fn now() -> String {
    Timestamp::now()
        .strftime("%Y-%m-%dT%H:%M:%S%.6fZ")
        .to_string()
}

pub(crate) fn written(object: &Value) -> Bytes {
    Bytes::from(object.to_string())
}

pub(crate) fn lease(name: &str) -> Value {
    json!({
        "apiVersion": "coordination.k8s.io/v1",
        "kind": "Lease",
        "metadata": {"name": name, "namespace": LEASES},
        "spec": {"holderIdentity": name, "leaseDurationSeconds": 40, "renewTime": now()},
    })
}

fn node(name: &str, zone: usize) -> Value {
    let room = json!({"cpu": "64", "memory": "256Gi", "ephemeral-storage": "500Gi", "pods": "250"});
    let seconds = Timestamp::now().strftime("%Y-%m-%dT%H:%M:%SZ").to_string();
    json!({
        "apiVersion": "v1",
        "kind": "Node",
        "metadata": {"name": name, "labels": {
            "kubernetes.io/hostname": name,
            "kubernetes.io/os": "linux",
            "topology.kubernetes.io/zone": format!("zone-{zone}"),
        }},
        "status": {
            "capacity": room,
            "allocatable": room,
            "conditions": [{
                "type": "Ready", "status": "True", "reason": "KubeletReady", "message": "hollow",
                "lastHeartbeatTime": seconds, "lastTransitionTime": seconds,
            }],
        },
    })
}
