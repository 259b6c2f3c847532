//! Simulated agents. Each joins, connects its tunnel, watches and reports as an idle agent does, but runs nothing.

use std::collections::BTreeSet;
use std::net::Ipv4Addr;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::SystemTime;

use anyhow::Context as _;
use bytes::Bytes;
use futures_util::future::try_join_all;
use k8s_openapi::api::coordination::v1::Lease;
use k8s_openapi::api::core::v1::Node;
use k8s_openapi::jiff::Timestamp;
use sampan_api::link::Link;
use sampan_api::{GroupVersionResource, Target};
use sampan_client::node_transport::NodeTransport;
use sampan_client::reflector::{Reflector, Sink};
use sampan_client::shared_watches::SharedWatches;
use sampan_client::{Client, HttpsTransport, Informers, ListParams, Patch};
use sampan_cluster::identity;
use sampan_cluster::join::{JoiningNode, Membership};
use sampan_cluster::tunnel::{Agent, LocalTargets};
use sampan_util::Shutdown;
use serde_json::{Value, json};
use tokio::sync::watch;

use crate::arguments::Arguments;
use crate::hollow::{LEASES, RENEWAL, lease, now};

const KUBELET: &str = "kubelet";
/// A kubelet reports its status with every 30th renewal.
const RENEWALS_PER_REPORT: u32 = 30;

/// The watches of an idle agent, by user: `[GROUP/]RESOURCE [NAMESPACE] [FIELD=VALUE]`, where `OWN` is the node's name.
const WATCHES: &[(&str, &[&str])] = &[
    (
        KUBELET,
        &[
            "nodes metadata.name=OWN",
            "pods spec.nodeName=OWN",
            "services",
            "configmaps kube-system metadata.name=sampan-cluster",
        ],
    ),
    (
        "system:kube-proxy",
        &[
            "nodes",
            "services",
            "discovery.k8s.io/endpointslices",
            "discovery.k8s.io/endpointslices default",
            "networking.k8s.io/servicecidrs",
        ],
    ),
    ("sampan:agent:network", &["nodes"]),
    (
        "sampan:agent:network-policy",
        &["networking.k8s.io/networkpolicies"],
    ),
    (
        "sampan:agent:dns",
        &[
            "namespaces",
            "services",
            "discovery.k8s.io/endpointslices",
            "configmaps kube-system metadata.name=sampan-dns",
            "configmaps kube-system metadata.name=sampan-dns-nodes",
        ],
    ),
    (
        "sampan:agent:local-storage",
        &["persistentvolumes", "persistentvolumeclaims"],
    ),
    ("sampan:agent:servicelb", &["services"]),
    (
        "sampan:agent:ingress",
        &[
            "networking.k8s.io/ingresses",
            "networking.k8s.io/ingressclasses",
            "configmaps kube-system metadata.name=sampan-ingress",
        ],
    ),
];

struct Discard;

impl Sink for Discard {
    fn replace(&self, _: Vec<Bytes>, _: &str) {}
    fn apply(&self, _: Bytes) {}
    fn delete(&self, _: Bytes) {}
}

pub(crate) fn run(arguments: &Arguments) -> anyhow::Result<()> {
    let required = |name| {
        arguments
            .text(name)
            .with_context(|| format!("{name}= is missing"))
    };
    let first: u32 = arguments.value("first", 0)?;
    let count: u32 = arguments.value("count", 50)?;
    let directory = PathBuf::from(required("dir")?);
    sampan_net::install_crypto_provider();
    Arguments::runtime()?.block_on(async {
        let model: Node = arguments.client()?.get(None, required("like")?).await?;
        let mut agents = Vec::new();
        for number in first..first + count {
            let node_name = format!("simulated-{number}");
            let node = JoiningNode {
                server: required("join")?.to_owned(),
                token: Some(required("join-token")?.to_owned()),
                dir: directory.join(&node_name),
                link: Link::Lan,
                node_name,
            };
            agents.push(tokio::spawn(start(node, number, &model).await?));
        }
        println!("{count} simulated agents have joined");
        let ended = agents.into_iter().map(async |agent| agent.await?);
        try_join_all(ended).await.map(drop)
    })
}

/// Joins and registers; the returned future keeps the agent running.
async fn start(
    node: JoiningNode,
    number: u32,
    model: &Node,
) -> anyhow::Result<impl Future<Output = anyhow::Result<()>> + use<>> {
    let joined = node.join().await?;
    let name = node.node_name;
    let shutdown = Shutdown::new();
    let watches = SharedWatches::default();
    let client = |user: &str, inner: HttpsTransport| {
        Client::new(Arc::new(NodeTransport {
            inner,
            user: user.to_owned(),
            link: Link::Lan,
            watches: watches.clone(),
        }))
    };
    let kubelet = client(KUBELET, joined.kubelet.clone());

    let mut status = json!(model.status);
    let address = Ipv4Addr::from_bits(Ipv4Addr::new(10, 98, 0, 1).to_bits() + number);
    status["addresses"] = json!([{"type": "InternalIP", "address": address.to_string()}]);
    // With no room for Pods, none is scheduled here.
    status["allocatable"]["pods"] = "0".into();
    let registered = json!({"metadata": {"name": name}, "status": status});
    kubelet
        .create::<Node>(&serde_json::from_value(registered)?)
        .await?;
    kubelet
        .create::<Lease>(&serde_json::from_value(lease(&name))?)
        .await?;

    for (user, watched) in WATCHES {
        let client = match *user {
            KUBELET => kubelet.clone(),
            user => client(user, joined.component(user, &shutdown).await?),
        };
        for text in *watched {
            let reflector = reflector(&client, &text.replace("OWN", &name));
            tokio::spawn(reflector.run(shutdown.clone()));
        }
    }
    let tunnel = tunnel(&joined, Informers::new(kubelet.clone(), shutdown));
    let (_, servers) = watch::channel(BTreeSet::from([node.server]));
    Ok(async move {
        tokio::select! {
            never = tunnel.run(servers) => match never {},
            ended = report(&kubelet, &name, number, status) => ended,
        }
    })
}

fn reflector(client: &Client, text: &str) -> Reflector {
    let mut words = text.split(' ');
    let path = words.next().unwrap_or_default();
    let (group, resource) = path.split_once('/').unwrap_or(("", path));
    let namespace = words.clone().find(|word| !word.contains('='));
    let fields = words.find(|word| word.contains('='));
    Reflector {
        client: client.clone(),
        target: Target {
            resource: GroupVersionResource {
                group: group.to_owned().into(),
                version: "v1".into(),
                resource: resource.to_owned().into(),
            },
            namespace: namespace.map(str::to_owned),
            name: None,
            subresource: None,
        },
        params: fields.map(ListParams::fields).unwrap_or_default(),
        sink: Arc::new(Discard),
    }
}

fn tunnel(joined: &Membership, informers: Informers) -> Agent {
    let name = &joined.node.node_name;
    let spec = identity::kubelet_client(name);
    let directory = joined.node.dir.clone();
    Agent {
        server_ca: joined.trust.servers(),
        identity: Box::new(move || {
            let stored = spec.load(&directory, SystemTime::now())?;
            Ok(stored.ok_or("no client certificate")?)
        }),
        own_server: None,
        targets: Arc::new(LocalTargets::new(name, &[], 0, informers)),
        link: Link::Lan,
        links: watch::Sender::default(),
    }
}

/// Renews the Lease and reports the status. `phase` spreads the reports of the agents.
async fn report(client: &Client, name: &str, phase: u32, mut status: Value) -> anyhow::Result<()> {
    let mut ticks = tokio::time::interval(RENEWAL);
    for tick in phase.. {
        ticks.tick().await;
        let renewal = Patch::Merge(json!({"spec": {"renewTime": now()}}));
        client.patch::<Lease>(Some(LEASES), name, &renewal).await?;
        if tick % RENEWALS_PER_REPORT == 0 {
            let time = Timestamp::now().strftime("%Y-%m-%dT%H:%M:%SZ").to_string();
            for condition in status["conditions"].as_array_mut().into_iter().flatten() {
                condition["lastHeartbeatTime"] = time.clone().into();
            }
            let patch = Patch::Strategic(json!({"status": status}));
            client.patch_status::<Node>(None, name, &patch).await?;
        }
    }
    Ok(())
}
