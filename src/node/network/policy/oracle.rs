//! Random policies, and what the Kubernetes documentation says they allow, read straight from their JSON.
#![allow(clippy::unwrap_used)]

use std::net::IpAddr;

use ipnet::IpNet;
use rand::RngExt;
use rand::rngs::StdRng;
use rand::seq::IndexedRandom;
use serde_json::{Value, json};

/// A Pod, or (with `Value::Null` for both objects) a machine outside the cluster.
pub(super) struct End {
    pub(super) pod: Value,
    pub(super) namespace: Value,
    pub(super) addresses: [IpAddr; 2],
}

pub(super) struct Flow<'a> {
    pub(super) from: &'a End,
    pub(super) to: &'a End,
    /// An index into the addresses.
    pub(super) family: usize,
    pub(super) protocol: &'a str,
    pub(super) port: u16,
}

fn list(value: &Value) -> &[Value] {
    value.as_array().map_or(&[], Vec::as_slice)
}

fn selects(selector: &Value, object: &Value) -> bool {
    let labels = &object["metadata"]["labels"];
    let mut equal = selector["matchLabels"].as_object().into_iter().flatten();
    let holds = |term: &Value| {
        let value = &labels[term["key"].as_str().unwrap()];
        match term["operator"].as_str().unwrap() {
            "In" => list(&term["values"]).contains(value),
            "NotIn" => !list(&term["values"]).contains(value),
            "Exists" => !value.is_null(),
            _ => value.is_null(),
        }
    };
    equal.all(|(key, value)| labels[key] == *value)
        && list(&selector["matchExpressions"]).iter().all(holds)
}

impl Flow<'_> {
    /// `policies` are those of the subject's namespace.
    pub(super) fn passes(&self, direction: &str, policies: &[Value]) -> bool {
        let (subject, peer, rules, peers) = match direction {
            "Ingress" => (self.to, self.from, "ingress", "from"),
            _ => (self.from, self.to, "egress", "to"),
        };
        let applies = |spec: &&Value| {
            list(&spec["policyTypes"]).contains(&json!(direction))
                && selects(&spec["podSelector"], &subject.pod)
        };
        let any = |items: &Value, matches: &dyn Fn(&Value) -> bool| {
            list(items).is_empty() || list(items).iter().any(matches)
        };
        let allows = |rule: &Value| {
            any(&rule[peers], &|one| self.is_peer(one, subject, peer))
                && any(&rule["ports"], &|one| self.is_port(one))
        };
        let mut applying = policies.iter().filter(applies).peekable();
        applying.peek().is_none() || applying.any(|spec| list(&spec[rules]).iter().any(allows))
    }

    fn is_peer(&self, given: &Value, subject: &End, peer: &End) -> bool {
        if let Some(block) = given.get("ipBlock") {
            let contains = |cidr: &Value| {
                let cidr: IpNet = cidr.as_str().unwrap().parse().unwrap();
                cidr.contains(&peer.addresses[self.family])
            };
            return contains(&block["cidr"]) && !list(&block["except"]).iter().any(contains);
        }
        let in_namespace = match given.get("namespaceSelector") {
            Some(selector) => selects(selector, &peer.namespace),
            None => peer.namespace == subject.namespace,
        };
        !peer.pod.is_null() && in_namespace && selects(&given["podSelector"], &peer.pod)
    }

    fn is_port(&self, given: &Value) -> bool {
        let port = u64::from(self.port);
        let is_named = |declared: &Value| {
            declared["name"] == given["port"]
                && declared["protocol"] == self.protocol
                && declared["containerPort"] == port
        };
        given["protocol"] == self.protocol
            && match &given["port"] {
                Value::Null => true,
                Value::String(_) => list(&self.to.pod["spec"]["containers"][0]["ports"])
                    .iter()
                    .any(is_named),
                first => (first.as_u64().unwrap()
                    ..=given.get("endPort").unwrap_or(first).as_u64().unwrap())
                    .contains(&port),
            }
    }
}

pub(super) fn random_spec(random: &mut StdRng) -> Value {
    let term = |key, operator, values: &[&str]| json!({"matchExpressions": [{"key": key, "operator": operator, "values": values}]});
    let pods = [
        json!({}),
        json!({"matchLabels": {"app": "a"}}),
        json!({"matchLabels": {"app": "b", "tier": "x"}}),
        term("app", "NotIn", &["a"]),
        term("app", "In", &["a", "c"]),
        term("tier", "Exists", &[]),
        term("tier", "DoesNotExist", &[]),
    ];
    let namespaces = [
        json!({}),
        json!({"matchLabels": {"team": "red"}}),
        term("team", "NotIn", &["red"]),
    ];
    let blocks = [
        json!({"cidr": "0.0.0.0/0"}),
        json!({"cidr": "0.0.0.0/0", "except": ["10.42.0.4/31", "192.0.2.0/24"]}),
        json!({"cidr": "10.42.0.0/16", "except": ["10.42.0.0/30"]}),
        json!({"cidr": "192.0.2.9/32"}),
        json!({"cidr": "::/0", "except": ["fd42::4/126"]}),
        json!({"cidr": "fd00:2::/64"}),
    ];
    let ports = [
        json!({}),
        json!({"port": 80}),
        json!({"port": 81}),
        json!({"port": 81, "endPort": 8005}),
        json!({"port": 8006, "endPort": 9000}),
        json!({"port": "web"}),
    ];
    let pick = |random: &mut StdRng, from: &[Value]| from.choose(random).unwrap().clone();
    let peer = |random: &mut StdRng| match random.random_range(0..4) {
        0 => json!({"podSelector": pick(random, &pods)}),
        1 => json!({"namespaceSelector": pick(random, &namespaces)}),
        2 => {
            json!({"namespaceSelector": pick(random, &namespaces), "podSelector": pick(random, &pods)})
        }
        _ => json!({"ipBlock": pick(random, &blocks)}),
    };
    let port = |random: &mut StdRng| {
        let mut port = pick(random, &ports);
        port["protocol"] = pick(
            random,
            &[json!("TCP"), json!("TCP"), json!("UDP"), json!("SCTP")],
        );
        port
    };
    let several = |random: &mut StdRng, one: &dyn Fn(&mut StdRng) -> Value| {
        Vec::from_iter((0..random.random_range(0..4)).map(|_| one(random)))
    };
    let rules = |random: &mut StdRng, peers: &str| {
        several(
            random,
            &|random| json!({peers: several(random, &peer), "ports": several(random, &port)}),
        )
    };
    json!({
        "podSelector": pick(random, &pods),
        "policyTypes": pick(random, &[json!(["Ingress"]), json!(["Egress"]), json!(["Ingress", "Egress"])]),
        "ingress": rules(random, "from"),
        "egress": rules(random, "to"),
    })
}
