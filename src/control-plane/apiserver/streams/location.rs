//! Derives the URLs of kubelets, pods and services from their objects. Pure.

use std::net::IpAddr;

use sampan_api::{Reason, Status, meta};
use serde_json::Value;

use crate::url::{COMPONENT, percent_encode};

const KUBELET_PORT: u16 = 10250;

/// `host:port`, with brackets around an IPv6 address.
pub fn join_host_port(host: &str, port: impl std::fmt::Display) -> String {
    if host.contains(':') {
        format!("[{host}]:{port}")
    } else {
        format!("{host}:{port}")
    }
}

/// Whether the text is an IP address or host name, without other URL syntax.
fn is_host(text: &str) -> bool {
    let of_name = |byte: u8| byte.is_ascii_alphanumeric() || b"-._".contains(&byte);
    !text.is_empty() && (text.bytes().all(of_name) || text.parse::<IpAddr>().is_ok())
}

/// `host:port` for a client-supplied port. It must be numeric: `80@elsewhere` would change the URL's host.
fn place(host: &str, port: &str) -> Result<String, Status> {
    let why = match port.parse::<u16>() {
        Ok(port) if port != 0 => return Ok(join_host_port(host, port)),
        Err(_) if !port.bytes().all(|byte| byte.is_ascii_digit()) => {
            format!("lookup {host}:{port}: no such host")
        }
        _ => format!("address {port}: invalid port"),
    };
    let message = format!("error trying to reach service: dial tcp: {why}");
    Err(Status::new(Reason::ServiceUnavailable, message))
}

/// The kubelet of a node.
pub fn kubelet(node: &Value) -> Result<(String, u16), Status> {
    let port = meta::integer(
        node,
        &["status", "daemonEndpoints", "kubeletEndpoint", "Port"],
    )
    .and_then(|port| u16::try_from(port).ok())
    .filter(|port| *port != 0)
    .unwrap_or(KUBELET_PORT);
    for wanted in ["InternalIP", "ExternalIP", "InternalDNS", "Hostname"] {
        for address in meta::items(node, &["status", "addresses"]) {
            let host = meta::text(address, &["address"]);
            if meta::text(address, &["type"]) == wanted && is_host(host) {
                return Ok((host.to_owned(), port));
            }
        }
    }
    Err(Status::internal(format!(
        "no preferred addresses found; known addresses: {}",
        meta::at(node, &["status", "addresses"])
    )))
}

/// Whether the target is the kubelet, and its URL. Nodes report their own addresses, so a machine-local address is
/// allowed only for this machine's node, and only on the kubelet's port.
pub fn node_backend(
    node: &Value,
    is_own: bool,
    scheme: &str,
    port: &str,
) -> Result<(bool, String), Status> {
    let (host, kubelet_port) = kubelet(node)?;
    let is_kubelet = port.is_empty() || port == kubelet_port.to_string();
    let is_own_kubelet = is_own && is_kubelet && kubelet_port == KUBELET_PORT;
    if !is_own_kubelet && !is_reachable(&host) {
        return Err(Status::bad_request("address not allowed"));
    }
    Ok(if is_kubelet {
        let place = join_host_port(&host, kubelet_port);
        (true, format!("https://{place}"))
    } else {
        let place = place(&host, port)?;
        (false, format!("{}://{place}", scheme_or_http(scheme)))
    })
}

/// The named container, or else the pod's only one.
pub fn container(pod: &Value, wanted: &str) -> Result<String, Status> {
    let pod_name = meta::text(pod, &["metadata", "name"]);
    let names: Vec<&str> = ["initContainers", "containers", "ephemeralContainers"]
        .iter()
        .flat_map(|list| meta::items(pod, &["spec", list]))
        .map(|container| meta::text(container, &["name"]))
        .collect();
    if !wanted.is_empty() {
        return if names.contains(&wanted) {
            Ok(wanted.to_owned())
        } else {
            Err(Status::bad_request(format!(
                "container {wanted} is not valid for pod {pod_name}"
            )))
        };
    }
    match meta::items(pod, &["spec", "containers"]) {
        [only] => Ok(meta::text(only, &["name"]).to_owned()),
        [] => Err(Status::bad_request(format!(
            "a container name must be specified for pod {pod_name}"
        ))),
        _ => Err(Status::bad_request(format!(
            "a container name must be specified for pod {pod_name}, choose one of: [{}]",
            names.join(" ")
        ))),
    }
}

/// Splits a proxy target: `name`, `name:port` or `scheme:name:port`.
pub fn split_target(text: &str) -> Option<(&str, &str, &str)> {
    let parts: Vec<&str> = text.split(':').collect();
    let (scheme, name, port) = match parts.as_slice() {
        [name] => ("", *name, ""),
        [name, port] => ("", *name, *port),
        [scheme @ ("" | "http" | "https"), name, port] => (*scheme, *name, *port),
        _ => return None,
    };
    (!name.is_empty()).then_some((scheme, name, port))
}

fn scheme_or_http(scheme: &str) -> &str {
    if scheme.is_empty() { "http" } else { scheme }
}

/// `http://address:port` of a pod.
pub fn pod_backend(pod: &Value, scheme: &str, port: &str) -> Result<String, Status> {
    let ip = meta::text(pod, &["status", "podIP"]);
    if !is_reachable(ip) {
        return Err(Status::bad_request("address not allowed"));
    }
    let first_port = meta::items(pod, &["spec", "containers"])
        .iter()
        .find_map(|container| meta::items(container, &["ports"]).first())
        .and_then(|port| meta::integer(port, &["containerPort"]));
    let scheme = scheme_or_http(scheme);
    Ok(match (port, first_port) {
        ("", Some(port)) => format!("{scheme}://{}", join_host_port(ip, port)),
        ("", None) if ip.contains(':') => format!("{scheme}://[{ip}]"),
        ("", None) => format!("{scheme}://{ip}"),
        (port, _) => format!("{scheme}://{}", place(ip, port)?),
    })
}

/// Whether an address may be proxied to: not loopback, link-local, unspecified, multicast or broadcast.
fn is_reachable(ip: &str) -> bool {
    let Ok(ip) = ip.parse::<IpAddr>() else {
        return false;
    };
    // `::ffff:127.0.0.1` is the loopback device too.
    let ip = ip.to_canonical();
    let link_local = match ip {
        IpAddr::V4(ip) => ip.is_link_local() || ip.is_broadcast(),
        IpAddr::V6(ip) => ip.is_unicast_link_local(),
    };
    !(ip.is_loopback() || ip.is_unspecified() || ip.is_multicast() || link_local)
}

/// A requested port of a service.
pub struct ServicePort<'a> {
    /// `scheme:name:port` as it was written.
    pub id: &'a str,
    pub namespace: &'a str,
    pub scheme: &'a str,
    /// A name or a number.
    pub port: &'a str,
    /// Picks among several endpoints.
    pub seed: usize,
}

/// The node and `http://address:port` of one of a service's endpoints.
pub fn service_backend(
    service: &Value,
    endpoints: &Value,
    pod: &dyn Fn(&str) -> Option<Value>,
    wanted: &ServicePort<'_>,
) -> Result<(String, String), Status> {
    let name = meta::text(service, &["metadata", "name"]);
    let unavailable = |message: String| Status::new(Reason::ServiceUnavailable, message);
    let mut port_name = wanted.port;
    if let Ok(number) = wanted.port.parse::<i64>() {
        port_name = meta::items(service, &["spec", "ports"])
            .iter()
            .find(|port| meta::integer(port, &["port"]) == Some(number))
            .map(|port| meta::text(port, &["name"]))
            .ok_or_else(|| {
                unavailable(format!(
                    "no service port {number} found for service {name:?}"
                ))
            })?;
    }
    let subsets = meta::items(endpoints, &["subsets"]);
    if subsets.is_empty() {
        return Err(unavailable(format!(
            "no endpoints available for service {name:?}"
        )));
    }
    let candidates: Vec<(&Value, i64)> = subsets
        .iter()
        .filter_map(|subset| Some((subset, port_of(subset, port_name)?)))
        .flat_map(|(subset, port)| {
            let addresses = meta::items(subset, &["addresses"]).iter();
            addresses.map(move |address| (address, port))
        })
        .collect();
    let start = wanted.seed % candidates.len().max(1);
    let (before, after) = candidates.split_at(start);
    after
        .iter()
        .chain(before)
        .find_map(|(address, port)| {
            let pod = pod_of(address, wanted.namespace, pod)?;
            let node = meta::text(&pod, &["spec", "nodeName"]).to_owned();
            let place = join_host_port(meta::text(address, &["ip"]), port);
            Some((node, format!("{}://{place}", scheme_or_http(wanted.scheme))))
        })
        .ok_or_else(|| {
            unavailable(format!(
                "no endpoints available for service {:?}",
                wanted.id
            ))
        })
}

fn port_of(subset: &Value, name: &str) -> Option<i64> {
    let ports = meta::items(subset, &["ports"]).iter();
    let mut named = ports.filter(|port| meta::text(port, &["name"]) == name);
    meta::integer(named.next()?, &["port"])
}

/// The pod behind an endpoint address. A writer of Endpoints could list any address, so the pod must really have it.
fn pod_of(address: &Value, namespace: &str, pod: &dyn Fn(&str) -> Option<Value>) -> Option<Value> {
    let ip = meta::text(address, &["ip"]);
    let target = meta::at(address, &["targetRef"]);
    if meta::text(target, &["namespace"]) != namespace || !is_reachable(ip) {
        return None;
    }
    pod(meta::text(target, &["name"])).filter(|pod| {
        let ips = meta::items(pod, &["status", "podIPs"]);
        ips.iter().any(|one| meta::text(one, &["ip"]) == ip)
    })
}

/// Percent-encodes what is put into a query or a path segment.
pub fn encode(text: &str) -> String {
    percent_encode(text, COMPONENT)
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use serde_json::json;

    use super::*;

    #[test]
    fn containers() {
        let pod = json!({
            "metadata": {"name": "p"},
            "spec": {"initContainers": [{"name": "i"}], "containers": [{"name": "a"}, {"name": "b"}]},
        });
        assert_eq!(container(&pod, "i").unwrap(), "i");
        assert_eq!(
            container(&pod, "").unwrap_err().message,
            "a container name must be specified for pod p, choose one of: [i a b]"
        );
        assert_eq!(
            container(&pod, "x").unwrap_err().message,
            "container x is not valid for pod p"
        );
        let one = json!({"spec": {"containers": [{"name": "a"}]}});
        assert_eq!(container(&one, "").unwrap(), "a");
    }

    #[test]
    fn backends() {
        assert_eq!(split_target("a:80"), Some(("", "a", "80")));
        assert_eq!(split_target("https:a:"), Some(("https", "a", "")));
        assert_eq!(split_target("ftp:a:1"), None);
        let pod = json!({
            "status": {"podIP": "10.42.0.9"},
            "spec": {"containers": [{"ports": [{"containerPort": 8080}]}]},
        });
        assert_eq!(pod_backend(&pod, "", "").unwrap(), "http://10.42.0.9:8080");
        assert_eq!(
            pod_backend(&pod, "https", "1").unwrap(),
            "https://10.42.0.9:1"
        );
        let local = json!({"status": {"podIP": "127.0.0.1"}});
        assert!(pod_backend(&local, "", "").is_err());
    }

    #[test]
    fn a_port_is_a_number_and_names_no_other_host() {
        let pod = json!({"status": {"podIP": "10.42.0.9"}});
        let node =
            json!({"status": {"addresses": [{"type": "InternalIP", "address": "192.0.2.1"}]}});
        for port in [
            "80@169.254.169.254",
            "http",
            "0",
            "65536",
            "80/x",
            "+",
            "-1",
            " 80",
        ] {
            let refused = pod_backend(&pod, "", port).unwrap_err();
            assert_eq!(refused.code, 503, "{port}");
            assert!(node_backend(&node, false, "", port).is_err(), "{port}");
        }
        let refused = pod_backend(&pod, "", "65536").unwrap_err();
        assert_eq!(
            refused.message,
            "error trying to reach service: dial tcp: address 65536: invalid port"
        );
    }

    #[test]
    fn what_a_node_calls_its_address_is_a_host_alone() {
        for address in ["me@192.0.2.1", "192.0.2.1/x?", "192.0.2.1:6443#", ""] {
            let node = json!({"status": {"addresses": [
                {"type": "InternalIP", "address": address}, {"type": "Hostname", "address": "n1.example"}]}});
            assert_eq!(kubelet(&node).unwrap().0, "n1.example", "{address}");
        }
    }

    #[test]
    fn services_lead_to_pods_only() {
        let service =
            json!({"metadata": {"name": "s"}, "spec": {"ports": [{"name": "web", "port": 80}]}});
        let target = |name: &str, namespace: &str| json!({"kind": "Pod", "name": name, "namespace": namespace});
        let endpoints = json!({"subsets": [{
            "ports": [{"name": "web", "port": 8080}],
            "addresses": [
                {"ip": "192.0.2.1"},
                {"ip": "192.0.2.2", "targetRef": target("p", "n")},
                {"ip": "10.42.0.9", "targetRef": target("p", "other")},
                {"ip": "10.42.0.9", "targetRef": target("gone", "n")},
                {"ip": "10.42.0.9", "targetRef": target("p", "n")},
            ],
        }]});
        let pod = |name: &str| {
            (name == "p").then(
                || json!({"spec": {"nodeName": "b"}, "status": {"podIPs": [{"ip": "10.42.0.9"}]}}),
            )
        };
        for seed in 0..9 {
            let find = |port| {
                let wanted = ServicePort {
                    id: "s:x",
                    namespace: "n",
                    scheme: "",
                    port,
                    seed,
                };
                service_backend(&service, &endpoints, &pod, &wanted)
            };
            let expected = ("b".to_owned(), "http://10.42.0.9:8080".to_owned());
            assert_eq!(find("80").unwrap(), expected);
            assert_eq!(find("web").unwrap(), expected);
            assert_eq!(
                find("").unwrap_err().message,
                "no endpoints available for service \"s:x\""
            );
            assert_eq!(
                find("81").unwrap_err().message,
                "no service port 81 found for service \"s\""
            );
        }
    }

    #[test]
    fn nodes_do_not_lead_to_this_machine() {
        let node = |address: &str, port: u16| {
            json!({"status": {
                "addresses": [{"type": "InternalIP", "address": address}],
                "daemonEndpoints": {"kubeletEndpoint": {"Port": port}},
            }})
        };
        let allowed = |node: &Value, is_own, port| node_backend(node, is_own, "", port).is_ok();
        for address in [
            "127.0.0.1",
            "::ffff:127.0.0.1",
            "::1",
            "169.254.169.254",
            "0.0.0.0",
            "localhost",
        ] {
            let claimed = node(address, 10250);
            assert!(!allowed(&claimed, false, "8080"), "{address}");
            assert!(!allowed(&claimed, true, "8080"), "{address}");
            assert!(!allowed(&claimed, false, ""), "{address}");
        }
        let own = node("127.0.0.1", 10250);
        assert!(allowed(&own, true, "") && allowed(&own, true, "10250"));
        // Nor to another port of it by calling that one the kubelet's.
        assert!(!allowed(&node("127.0.0.1", 6443), true, ""));
    }

    #[test]
    fn kubelets() {
        let node = json!({"status": {
            "addresses": [
                {"type": "Hostname", "address": "n"},
                {"type": "InternalIP", "address": "fd00::1"},
            ],
            "daemonEndpoints": {"kubeletEndpoint": {"Port": 10260}},
        }});
        assert_eq!(kubelet(&node).unwrap(), ("fd00::1".to_owned(), 10260));
        assert_eq!(join_host_port("fd00::1", 1), "[fd00::1]:1");
        assert!(kubelet(&json!({})).is_err());
        let url = |port| node_backend(&node, false, "", port).unwrap();
        assert_eq!(url(""), (true, "https://[fd00::1]:10260".to_owned()));
        assert_eq!(url("9100"), (false, "http://[fd00::1]:9100".to_owned()));
        assert_eq!(encode("a b/ü"), "a%20b%2F%C3%BC");
    }
}
