//! Policies against the real kernel (needs root).
#![allow(clippy::unwrap_used, clippy::print_stdout)]

use std::collections::BTreeMap;
use std::net::{IpAddr, SocketAddr};
use std::time::Duration;

use k8s_openapi::api::core::v1 as core;
use k8s_openapi::api::networking::v1::NetworkPolicy;
use rand::SeedableRng;
use rand::rngs::StdRng;
use sampan_client::{DeleteOptions, Patch};
use sampan_netlink::Namespace;
use sampan_netlink::nft::build::{Field, dnat, in_network};
use sampan_netlink::nft::expr::FIRST_REGISTER;
use sampan_netlink::nft::{
    self, BaseChain, Chain, ChainType, Expr, Family, Hook, Rule, Ruleset, Table,
};
use sampan_netlink::route::{Address, Connection};
use serde_json::{Value, json};

use super::lab::{
    Attempt, CLUSTER_DNS, Cluster, OUTSIDE, REMOTE_POD, Receiver, on_node, surprises,
};
use super::oracle::{End, Flow, random_spec};
use super::{Direction, TABLE_NAME};
use crate::tests::lab::Pod;

const PORTS: [u16; 3] = [80, 81, 8005];
const PROBES: [(&str, u16); 6] = [
    ("TCP", 80),
    ("TCP", 81),
    ("TCP", 8005),
    ("UDP", 80),
    ("UDP", 81),
    ("SCTP", 81),
];

/// The port named `web` differs from Pod to Pod.
fn pod(namespace: &str, name: &str, node: &str, labels: Value, web: (&str, u16)) -> Value {
    let ports = json!([{"name": "web", "protocol": web.0, "containerPort": web.1}]);
    json!({
        "metadata": {"namespace": namespace, "name": name, "labels": labels},
        "spec": {"nodeName": node, "containers": [{"name": "main", "ports": ports}]},
    })
}

#[test]
#[ignore = "needs root"]
fn random_policies_agree_with_the_oracle() {
    let is_long = std::env::var("SAMPAN_TEST_LONG").is_ok_and(|value| value == "1");
    on_node("matrix", async |cluster| {
        let (mut ends, mut sandboxes) = (Vec::new(), Vec::new());
        let mut namespaces = Vec::new();
        for (namespace, labels) in [
            ("x", json!({"team": "red"})),
            ("y", json!({"team": "blue"})),
            ("z", json!({})),
        ] {
            cluster.create_namespace(namespace, labels.clone()).await;
            namespaces.push(json!({"metadata": {"name": namespace, "labels": labels}}));
            for (name, labels) in [
                ("a", json!({"app": "a"})),
                ("b", json!({"app": "b", "tier": "x"})),
            ] {
                let pod = pod(namespace, name, "here", labels, PROBES[ends.len()]);
                cluster.create::<core::Pod>(pod.clone()).await;
                let sandbox = Pod::new(&format!("{namespace}{name}"));
                let addresses = cluster.attach(&sandbox, namespace, name).await;
                let namespace = namespaces.last().unwrap().clone();
                ends.push(End {
                    pod,
                    namespace,
                    addresses,
                });
                sandboxes.push(sandbox);
            }
        }
        let parse = |texts: [&str; 2]| texts.map(|text| text.parse().unwrap());
        let mut remote = pod("x", "far", "there", json!({"app": "c"}), PROBES[0]);
        remote["status"] = json!({"podIPs": REMOTE_POD.map(|ip| json!({"ip": ip}))});
        cluster.create::<core::Pod>(remote.clone()).await;
        ends.push(End {
            pod: remote,
            namespace: namespaces[0].clone(),
            addresses: parse(REMOTE_POD),
        });
        ends.push(End {
            pod: Value::Null,
            namespace: Value::Null,
            addresses: parse(OUTSIDE),
        });
        let places: Vec<&Namespace> = sandboxes
            .iter()
            .map(|one| &one.namespace)
            .chain([&cluster.lab.outside])
            .collect();
        let receivers: Vec<Receiver> = places
            .iter()
            .map(|place| Receiver::open(place, &PORTS))
            .collect();
        let mut counts = [0, 0];
        let first: u64 =
            std::env::var("SAMPAN_TEST_SEED").map_or(0, |seed| seed.parse().expect("a number"));
        for seed in first..first + if is_long { 70 } else { 12 } {
            let mut random = StdRng::seed_from_u64(seed);
            let mut policies = BTreeMap::<&str, Vec<Value>>::new();
            for namespace in ["x", "y", "z"] {
                for name in ["one", "two"] {
                    let spec = random_spec(&mut random);
                    cluster.put_policy(namespace, name, &spec).await;
                    policies.entry(namespace).or_default().push(spec);
                }
                cluster.settle(namespace, "a").await;
            }
            // The other node's policies are not this node's business.
            let of = |end: &End| match end.pod["spec"]["nodeName"] == "here" {
                true => &policies[end.namespace["metadata"]["name"].as_str().unwrap()][..],
                false => &[],
            };
            for (index, from) in ends.iter().enumerate() {
                let mut attempts = Vec::new();
                let others = ends
                    .iter()
                    .enumerate()
                    .filter(|(other, _)| *other != index && index.min(*other) < sandboxes.len());
                for ((_, to), family) in others.flat_map(|end| [(end, 0), (end, 1)]) {
                    for (protocol, port) in PROBES {
                        let flow = Flow {
                            from,
                            to,
                            family,
                            protocol,
                            port,
                        };
                        let is_allowed =
                            flow.passes("Egress", of(from)) && flow.passes("Ingress", of(to));
                        counts[usize::from(is_allowed)] += 1;
                        let destination = SocketAddr::new(to.addresses[family], port);
                        attempts.push(Attempt {
                            source: from.addresses[family],
                            destination,
                            protocol,
                            is_allowed,
                        });
                    }
                }
                let wrong = surprises(
                    places[index.min(sandboxes.len())],
                    &attempts,
                    &Vec::from_iter(&receivers),
                );
                assert!(
                    wrong.is_empty(),
                    "seed {seed}: {wrong:?} with {}",
                    json!(policies)
                );
            }
        }
        println!("{} denied and {} allowed connections", counts[0], counts[1]);
        assert!(counts.iter().all(|count| *count >= 1000), "{counts:?}");
    });
}

/// One Pod `web` in the namespace `app`.
struct Scene {
    sandbox: Pod,
    address: IpAddr,
    address6: IpAddr,
    receivers: [Receiver; 3],
}

impl Scene {
    async fn start(cluster: &Cluster<'_>) -> Self {
        cluster
            .create_namespace("kube-system", json!({"name": "kube-system"}))
            .await;
        cluster.create_namespace("app", json!({})).await;
        cluster
            .create::<core::Pod>(pod("app", "web", "here", json!({"app": "web"}), PROBES[0]))
            .await;
        let sandbox = Pod::new("web");
        let [address, address6] = cluster.attach(&sandbox, "app", "web").await;
        let places = [&sandbox.namespace, &cluster.lab.node, &cluster.lab.outside];
        let receivers = places.map(|place| Receiver::open(place, &[80, 10053]));
        Self {
            sandbox,
            address,
            address6,
            receivers,
        }
    }

    /// `source` is an address of the namespace.
    fn is(&self, is_allowed: bool, from: &Namespace, source: &str, destination: &str) -> bool {
        let (source, destination) = (source.parse().unwrap(), destination.parse().unwrap());
        let attempts = ["TCP", "UDP"].map(|protocol| Attempt {
            source,
            destination,
            protocol,
            is_allowed,
        });
        surprises(from, &attempts, &self.receivers.each_ref()).is_empty()
    }

    fn ingress_is(&self, is_allowed: bool, from: &Namespace, source: &str) -> bool {
        self.is(is_allowed, from, source, &format!("{}:80", self.address))
    }

    fn egress_is(&self, is_allowed: bool, destination: &str) -> bool {
        self.is(
            is_allowed,
            &self.sandbox.namespace,
            &self.address.to_string(),
            destination,
        )
    }
}

fn deny_all() -> Value {
    json!({"podSelector": {}, "policyTypes": ["Ingress", "Egress"]})
}

fn has_table() -> bool {
    let tables = nft::Connection::open().unwrap().tables().unwrap();
    tables.contains(&Table::new(Family::Ip, TABLE_NAME))
}

async fn eventually(what: &str, holds: impl Fn() -> bool) {
    for _ in 0..1000 {
        if holds() {
            return;
        }
        tokio::time::sleep(Duration::from_millis(20)).await;
    }
    panic!("timed out: {what}");
}

#[test]
#[ignore = "needs root"]
fn rules_hold_from_the_first_packet_until_the_policy_goes() {
    on_node("lifetime", async |mut cluster| {
        let outside = &cluster.lab.outside;
        assert!(!has_table());
        cluster.put_policy("app", "deny", &deny_all()).await;
        let scene = Scene::start(&cluster).await;
        // The enforcer runs on this thread, so it has not run since the plugin replied.
        assert!(scene.egress_is(false, "192.0.2.9:80") && scene.egress_is(false, "192.0.2.1:80"));
        assert!(scene.ingress_is(false, outside, OUTSIDE[0]));
        assert!(
            scene.ingress_is(true, &cluster.lab.node, "10.42.0.1"),
            "the kubelet's probes"
        );
        let drops = cluster.enforcer.drops().unwrap();
        let counted = |direction| drops.iter().find(|one| one.direction == direction).unwrap();
        assert_eq!(counted(Direction::Ingress).pod.to_string(), "app/web");
        assert!(
            counted(Direction::Ingress).packets >= 2 && counted(Direction::Egress).packets >= 4,
            "{drops:?}"
        );

        cluster.stop_enforcing().await;
        assert!(scene.ingress_is(false, outside, OUTSIDE[0]));
        let late = Pod::new("late");
        let attaching = tokio::time::timeout(
            Duration::from_millis(300),
            cluster.attach(&late, "app", "late"),
        );
        assert!(
            attaching.await.is_err(),
            "a sandbox was answered while nothing enforces"
        );
        cluster.start_enforcing();
        cluster.settle("app", "web").await;

        nft::Connection::open()
            .unwrap()
            .delete_table(&Table::new(Family::Ip, TABLE_NAME))
            .unwrap();
        eventually("the table is restored", has_table).await;
        assert!(scene.ingress_is(false, outside, OUTSIDE[0]));

        let selective =
            json!({"podSelector": {"matchLabels": {"app": "db"}}, "policyTypes": ["Ingress"]});
        cluster.put_policy("app", "deny", &selective).await;
        cluster.settle("app", "web").await;
        assert!(scene.ingress_is(true, outside, OUTSIDE[0]));
        let relabel = Patch::Merge(json!({"metadata": {"labels": {"app": "db"}}}));
        cluster
            .client
            .patch::<core::Pod>(Some("app"), "web", &relabel)
            .await
            .unwrap();
        eventually("the label counts", || {
            scene.ingress_is(false, outside, OUTSIDE[0])
        })
        .await;

        let options = DeleteOptions::default();
        cluster
            .client
            .delete::<NetworkPolicy>(Some("app"), "deny", &options)
            .await
            .unwrap();
        eventually("the table goes", || !has_table()).await;
        assert!(scene.ingress_is(true, outside, OUTSIDE[0]));
    });
}

/// What the service proxy does for `kube-dns`.
fn redirect_dns() {
    let service: IpAddr = CLUSTER_DNS.parse().unwrap();
    let constant = |to, data: &[u8]| Expr::Immediate {
        to,
        data: data.to_vec(),
    };
    let rule = Rule::new()
        .with(in_network(
            Field::DestinationAddress(Family::Ip),
            service.into(),
            true,
        ))
        .with([
            constant(FIRST_REGISTER, &[10, 42, 0, 1]),
            constant(FIRST_REGISTER + 1, &10053_u16.to_be_bytes()),
            dnat(Family::Ip, FIRST_REGISTER),
        ]);
    let mut rules = Ruleset::default();
    let base = Some(BaseChain::new(
        ChainType::Nat,
        Hook::Prerouting,
        nft::priority::DSTNAT,
    ));
    rules.chain(
        "dns",
        Chain {
            base,
            rules: vec![rule],
        },
    );
    let batch = rules.replace(&Table::new(Family::Ip, "sampan-test"));
    nft::Connection::open().unwrap().commit(&batch).unwrap();
}

#[test]
#[ignore = "needs root"]
fn built_in_dns_and_ingress_are_selected_like_pods() {
    on_node("built-in", async |cluster| {
        let scene = Scene::start(&cluster).await;
        redirect_dns();
        let system = |labels: Value| json!({"namespaceSelector": {"matchLabels": {"name": "kube-system"}}, "podSelector": {"matchLabels": labels}});
        let both = |port: u16| json!([{"protocol": "UDP", "port": port}, {"protocol": "TCP", "port": port}]);
        let dns = system(json!({"k8s-app": "kube-dns"}));
        let egress = [
            (json!({"to": [dns], "ports": both(53)}), true),
            (json!({"to": [dns]}), true),
            (json!({"ports": both(53)}), true),
            (
                json!({"to": [{"namespaceSelector": {}}], "ports": [{"protocol": "UDP", "port": "dns"}, {"port": "dns-tcp"}]}),
                true,
            ),
            (
                json!({"to": [{"ipBlock": {"cidr": "0.0.0.0/0"}}], "ports": both(53)}),
                true,
            ),
            (
                json!({"to": [{"ipBlock": {"cidr": "0.0.0.0/0", "except": ["10.0.0.0/8"]}}]}),
                false,
            ),
            (json!({"to": [dns], "ports": both(54)}), false),
            (json!({"to": [system(json!({"k8s-app": "other"}))]}), false),
            (json!({"to": [{"podSelector": {}}]}), false),
        ];
        for (rule, is_allowed) in egress {
            let spec = json!({"podSelector": {}, "policyTypes": ["Egress"], "egress": [rule]});
            cluster.put_policy("app", "one", &spec).await;
            cluster.settle("app", "web").await;
            assert!(
                scene.egress_is(is_allowed, &format!("{CLUSTER_DNS}:53")),
                "{rule}"
            );
            assert!(
                scene.egress_is(false, "10.42.0.1:80") || rule.to_string().contains("ipBlock"),
                "{rule}"
            );
        }
        let (name, instance) = ("app.kubernetes.io/name", "app.kubernetes.io/instance");
        let ingress = [
            (json!({name: "sampan-ingress"}), true),
            (json!({name: "traefik"}), true),
            (
                json!({name: "traefik", instance: "traefik-kube-system"}),
                true,
            ),
            (json!({name: "other"}), false),
        ];
        for (name, is_allowed) in ingress {
            let from = system(name.clone());
            let spec = json!({"podSelector": {}, "policyTypes": ["Ingress"], "ingress": [{"from": [from]}]});
            cluster.put_policy("app", "one", &spec).await;
            cluster.settle("app", "web").await;
            assert!(
                scene.ingress_is(is_allowed, &cluster.lab.node, "10.42.0.0"),
                "{name}"
            );
            assert!(
                scene.ingress_is(false, &cluster.lab.outside, OUTSIDE[0]),
                "{name}"
            );
        }
    });
}

#[test]
#[ignore = "needs root"]
fn a_pod_cannot_borrow_an_allowed_address() {
    on_node("forged", async |cluster| {
        let scene = Scene::start(&cluster).await;
        let from = json!([{"ipBlock": {"cidr": "fd42:0:0:1::5/128"}}]);
        let spec =
            json!({"podSelector": {}, "policyTypes": ["Ingress"], "ingress": [{"from": from}]});
        let other = Pod::new("other");
        cluster.attach(&other, "elsewhere", "other").await;
        let mut kernel = Connection::open_in(&other.namespace).unwrap();
        let (link, network) = (
            kernel.link("eth0").unwrap().index,
            "fd42:0:0:1::5/128".parse().unwrap(),
        );
        kernel.add_address(&Address { link, network }).unwrap();
        // IPv6 has no rp_filter.
        let (source, destination) = (network.addr(), SocketAddr::new(scene.address6, 80));
        let is = |is_allowed| {
            let attempt = Attempt {
                source,
                destination,
                protocol: "UDP",
                is_allowed,
            };
            surprises(&other.namespace, &[attempt], &scene.receivers.each_ref()).is_empty()
        };
        assert!(is(true));
        cluster.put_policy("app", "one", &spec).await;
        cluster.settle("app", "web").await;
        assert!(
            is(false)
                && scene.is(
                    true,
                    &cluster.lab.outside,
                    REMOTE_POD[1],
                    &destination.to_string()
                )
        );
    });
}

#[test]
#[ignore = "needs root"]
fn a_policy_applies_although_the_pods_cannot_be_listed() {
    on_node("cut-off", async |cluster| {
        let scene = Scene::start(&cluster).await;
        assert!(scene.ingress_is(true, &cluster.lab.outside, OUTSIDE[0]));
        for _ in 0..100 {
            let outage = sampan_client::Error::Unreachable("the link is down".to_owned());
            cluster
                .server
                .fail_next(sampan_api::Verb::List, "pods", outage);
        }
        cluster.put_policy("app", "one", &deny_all()).await;
        cluster.settle("app", "web").await;
        assert!(scene.ingress_is(false, &cluster.lab.outside, OUTSIDE[0]));
    });
}
