//! Resolves and dials the Services of webhooks and extension API servers.
//!
//! Cluster IPs work only where a service proxy runs, so one of the endpoints in the watch cache is dialed instead.
//! Callers use [`crate::url::service_host`] as the host, which is also the name that the certificate is verified
//! against. Upstream counterpart: the aggregator's service resolvers.

use std::io;
use std::sync::Arc;

use futures_util::future::BoxFuture;
use sampan_api::{Reason, Status, meta};
use sampan_net::{BoxedIo, Dialer};
use serde_json::Value;

use crate::egress::Egress;
use crate::registry::server::Core;

/// Name of the Service that an EndpointSlice belongs to.
const SERVICE_NAME: &str = "kubernetes.io/service-name";
/// The API server's own Service and port.
const OWN: (&str, &str, u16) = ("default", "kubernetes", 443);

/// The Service that an EndpointSlice belongs to.
pub fn service_of(slice: &Value) -> &str {
    meta::text(slice, &["metadata", "labels", SERVICE_NAME])
}

/// A host and a port that can be connected to.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Address {
    host: String,
    port: u16,
    /// Empty unless an EndpointSlice names the node.
    node: String,
}

impl Address {
    pub fn new(host: &str, port: u16) -> Self {
        Self {
            host: host.to_owned(),
            port,
            node: String::new(),
        }
    }
}

/// Dials Services by name, and other hosts through the system resolver.
pub struct Services {
    core: Arc<Core>,
    /// Where this server listens.
    own: Address,
    egress: Arc<dyn Egress>,
}

impl Services {
    pub fn new(core: Arc<Core>, own: Address, egress: Arc<dyn Egress>) -> Self {
        Self { core, own, egress }
    }

    /// Resolves a Service's port to one of its endpoints.
    pub fn resolve(&self, namespace: &str, name: &str, port: u16) -> Result<Address, Status> {
        if (namespace, name, port) == OWN {
            return Ok(self.own.clone());
        }
        let service = self
            .core
            .get("", "services", Some(namespace), name)
            .ok_or_else(|| Status::not_found("", "service", name))?;
        let service = serde_json::from_slice(&service.bytes()).map_err(Status::internal)?;
        let slices = self.slices(namespace, name);
        endpoint(&service, &slices, port, rand::random_range(0..usize::MAX))
    }

    /// The EndpointSlices of a Service.
    pub fn slices(&self, namespace: &str, name: &str) -> Vec<Value> {
        let Some(row) = self.core.resource_def("discovery.k8s.io", "endpointslices") else {
            return Vec::new();
        };
        let cache = &self.core.cache;
        let snapshot = cache.snapshot(&cache.bucket(&row));
        let of_namespace = row.key(Some(namespace), "");
        snapshot
            .map
            .under(&of_namespace)
            .filter(|slice| {
                let owner = slice.selectable.labels.get(SERVICE_NAME);
                owner.is_some_and(|owner| owner == name)
            })
            .filter_map(|slice| serde_json::from_slice(&slice.bytes()).ok())
            .collect()
    }
}

impl Dialer for Services {
    fn dial(&self, host: &str, port: u16) -> BoxFuture<'static, io::Result<BoxedIo>> {
        let found = match parse_host(host) {
            Some((namespace, name)) => self.resolve(namespace, name, port),
            None => Ok(Address::new(host, port)),
        };
        let egress = Arc::clone(&self.egress);
        Box::pin(async move {
            let to = found.map_err(|status| io::Error::other(status.message))?;
            egress.pod_dialer(&to.node).dial(&to.host, to.port).await
        })
    }
}

/// Namespace and name of a Service.
fn parse_host(host: &str) -> Option<(&str, &str)> {
    let (name, namespace) = host.strip_suffix(".svc")?.split_once('.')?;
    (!namespace.contains('.')).then_some((namespace, name))
}

fn unavailable(message: String) -> Status {
    Status::new(Reason::ServiceUnavailable, message)
}

/// The name of a Service's port.
pub fn port_name(service: &Value, port: u16) -> Result<&str, Status> {
    meta::items(service, &["spec", "ports"])
        .iter()
        .find(|one| meta::integer(one, &["port"]) == Some(port.into()))
        .map(|one| meta::text(one, &["name"]))
        .ok_or_else(|| {
            let name = meta::text(service, &["metadata", "name"]);
            unavailable(format!("no service port {port} found for service {name:?}"))
        })
}

/// Resolves a Service's port to an endpoint. `seed` picks among several, preferring the Service's first IP family.
fn endpoint(service: &Value, slices: &[Value], port: u16, seed: usize) -> Result<Address, Status> {
    if meta::text(service, &["spec", "type"]) == "ExternalName" {
        let name = meta::text(service, &["spec", "externalName"]);
        return Ok(Address::new(name, port));
    }
    let port_name = port_name(service, port)?;
    let families = meta::items(service, &["spec", "ipFamilies"]);
    let first = families.first().and_then(Value::as_str).unwrap_or_default();
    let is_first = |slice: &&Value| meta::text(slice, &["addressType"]) == first;
    let (preferred, others): (Vec<&Value>, Vec<&Value>) = slices.iter().partition(is_first);
    for group in [preferred, others] {
        let ready: Vec<Address> = group
            .into_iter()
            .flat_map(|slice| ready_addresses(slice, port_name))
            .collect();
        if !ready.is_empty() {
            return Ok(ready[seed % ready.len()].clone());
        }
    }
    let name = meta::text(service, &["metadata", "name"]);
    Err(unavailable(format!(
        "no endpoints available for service {name:?}"
    )))
}

/// The slice's ready endpoints for the port of this name.
pub fn ready_addresses(slice: &Value, port_name: &str) -> Vec<Address> {
    let port = meta::items(slice, &["ports"])
        .iter()
        .find(|port| meta::text(port, &["name"]) == port_name)
        .and_then(|port| u16::try_from(meta::integer(port, &["port"])?).ok());
    let Some(port) = port else {
        return Vec::new();
    };
    meta::items(slice, &["endpoints"])
        .iter()
        .filter(|endpoint| meta::at(endpoint, &["conditions", "ready"]) != &Value::Bool(false))
        .filter_map(|endpoint| {
            let host = meta::items(endpoint, &["addresses"]).first()?.as_str()?;
            Some(Address {
                node: meta::text(endpoint, &["nodeName"]).to_owned(),
                ..Address::new(host, port)
            })
        })
        .collect()
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use serde_json::json;

    use super::*;

    #[test]
    fn hosts() {
        assert_eq!(
            crate::url::service_host("kube-system", "metrics"),
            "metrics.kube-system.svc"
        );
        assert_eq!(parse_host("a.b.svc"), Some(("b", "a")));
        for other in ["a.b.c.svc", "a.svc", "example.com", "10.0.0.1"] {
            assert_eq!(parse_host(other), None, "{other}");
        }
    }

    #[test]
    fn a_ready_endpoint_of_the_port_is_taken() {
        let mut service = json!({"metadata": {"name": "s"}, "spec": {"type": "ClusterIP",
            "ipFamilies": ["IPv6"], "ports": [{"name": "web", "port": 443}, {"port": 80}]}});
        let slice = |family: &str, port: &str, endpoints: Value| {
            json!({"addressType": family, "ports": [{"name": port, "port": 8443}],
                "endpoints": endpoints})
        };
        let mut slices = vec![
            slice("IPv4", "other", json!([{"addresses": ["10.0.0.1"]}])),
            slice(
                "IPv4",
                "web",
                json!([{"addresses": ["10.0.0.2"], "conditions": {"ready": false}},
                    {"addresses": ["10.0.0.3"], "nodeName": "b", "conditions": {"ready": true}},
                    {"addresses": ["10.0.0.4"]}]),
            ),
        ];
        let found = |service: &Value, slices: &[Value], port, seed| {
            endpoint(service, slices, port, seed).map_err(|status| status.message)
        };
        let address = |text: &str| Ok(Address::new(text, 8443));
        let on_node = found(&service, &slices, 443, 0).unwrap();
        assert_eq!((&*on_node.host, &*on_node.node), ("10.0.0.3", "b"));
        assert_eq!(found(&service, &slices, 443, 3), address("10.0.0.4"));
        slices.push(slice("IPv6", "web", json!([{"addresses": ["fd00::1"]}])));
        assert_eq!(found(&service, &slices, 443, 3), address("fd00::1"));
        assert_eq!(
            found(&service, &slices, 81, 0).unwrap_err(),
            "no service port 81 found for service \"s\""
        );
        assert_eq!(
            found(&service, &slices, 80, 0).unwrap_err(),
            "no endpoints available for service \"s\""
        );
        service["spec"] = json!({"type": "ExternalName", "externalName": "example.com"});
        let elsewhere = Ok(Address::new("example.com", 6443));
        assert_eq!(found(&service, &[], 6443, 0), elsewhere);
    }
}
