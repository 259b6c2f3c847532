//! Name resolution of a pod: what goes into its resolv.conf. Upstream counterpart: `network/dns`.

use crate::pod;
use k8s_openapi::api::core::v1::{Pod, PodDNSConfig};
use parking_lot::Mutex;
use sampan_types::keys;
pub use sampan_util::resolv_conf::ResolvConf as Resolv;
use std::net::IpAddr;
use std::path::{Path, PathBuf};

/// The file that lists the upstream servers of systemd-resolved's stub resolver.
const BEHIND_SYSTEMD: &str = "/run/systemd/resolve/resolv.conf";
const MAX_SERVERS: usize = 3;
const MAX_SEARCHES: usize = 32;
const MAX_SEARCH_CHARS: usize = 2048;
const MAX_DOMAIN_CHARS: usize = 253;

/// The cluster's DNS servers and domain.
#[derive(Debug, Clone, Default)]
pub struct ClusterDnsConfig {
    pub cluster_dns: Vec<String>,
    pub cluster_domain: String,
}

/// The host's resolv.conf, re-read on each use because it changes with the host's networks.
#[derive(Debug, Default)]
pub struct HostResolvConf {
    path: Option<PathBuf>,
    /// The last content read; used if a read fails.
    last: Mutex<Resolv>,
}

impl HostResolvConf {
    pub fn new(path: Option<PathBuf>) -> Self {
        Self {
            path,
            last: Mutex::default(),
        }
    }

    pub fn read(&self) -> Resolv {
        let mut last = self.last.lock();
        match self.path.as_deref().map(Resolv::read) {
            Some(Ok(found)) => *last = found,
            Some(Err(error)) => tracing::debug!(%error, "failed to read the node's resolv.conf"),
            None => {}
        }
        last.clone()
    }
}

/// Adapts the host's settings for pods with their own network namespace, which cannot reach a
/// loopback resolver. Uses the other listed servers, then the resolver's upstreams (`behind`), then
/// cluster DNS, which forwards to it.
fn reachable(host: Resolv, behind: impl FnOnce() -> Resolv, cluster: &[String]) -> Resolv {
    let is_local = |server: &String| server.parse().is_ok_and(|ip: IpAddr| ip.is_loopback());
    if !host.servers.iter().any(is_local) {
        return host;
    }
    let others = |mut servers: Vec<String>| {
        servers.retain(|server| !is_local(server));
        Some(servers).filter(|servers| !servers.is_empty())
    };
    let servers = others(host.servers).or_else(|| others(behind().servers));
    Resolv {
        servers: servers.unwrap_or_else(|| cluster.to_vec()),
        ..host
    }
}

/// The resolver settings of a pod, and a warning if limits cut something off.
pub fn for_pod(pod: &Pod, names: &ClusterDnsConfig, host: Resolv) -> (Resolv, Vec<String>) {
    let spec = pod::spec(pod);
    let policy = spec.dns_policy.as_deref().unwrap_or("ClusterFirst");
    let is_cluster = policy == "ClusterFirstWithHostNet"
        || (policy == "ClusterFirst" && !pod::is_host_network(pod));
    let mut own_searches = spec
        .dns_config
        .iter()
        .flat_map(|config| config.searches.iter().flatten());
    let mut result = match policy {
        // Docker's `dns` replaces only the servers.
        "None" if crate::docker::is_compose(pod) && own_searches.next().is_none() => Resolv {
            searches: host.searches,
            ..Resolv::default()
        },
        "None" => Resolv::default(),
        _ if is_cluster && !names.cluster_dns.is_empty() => cluster(pod, names, host),
        _ if pod::is_host_network(pod) => host,
        _ => reachable(host, behind_systemd, &names.cluster_dns),
    };
    if let Some(config) = &spec.dns_config {
        merge(&mut result, config);
    }

    let (result, mut warnings) = fit_limits(result);
    if is_cluster && names.cluster_dns.is_empty() {
        warnings.push(format!(
            "This node has no cluster DNS address, so the dnsPolicy Default is used in place of {policy}"
        ));
    }
    (result, warnings)
}

fn behind_systemd() -> Resolv {
    Resolv::read(Path::new(BEHIND_SYSTEMD)).unwrap_or_default()
}

fn cluster(pod: &Pod, names: &ClusterDnsConfig, host: Resolv) -> Resolv {
    let domain = &names.cluster_domain;
    let mut searches = Vec::new();
    if !domain.is_empty() {
        searches = vec![
            format!("{}.svc.{domain}", pod::namespace(pod)),
            format!("svc.{domain}"),
            domain.clone(),
        ];
    }
    for search in host.searches {
        push_new(&mut searches, search);
    }
    // As under Docker, an outside name is tried as written first. With Docker's own 0, musl would not search at all.
    let is_on_docker_network = pod::annotation(pod, keys::DOCKER_NETWORKS).is_some();
    let ndots = if is_on_docker_network { 1 } else { 5 };
    Resolv {
        servers: names.cluster_dns.clone(),
        searches,
        options: vec![format!("ndots:{ndots}")],
    }
}

fn push_new(list: &mut Vec<String>, value: String) {
    if !list.contains(&value) {
        list.push(value);
    }
}

fn merge(result: &mut Resolv, config: &PodDNSConfig) {
    // The host's file may repeat a server, which would use up one of the three places.
    let inherited = std::mem::take(&mut result.servers);
    for server in inherited.iter().chain(config.nameservers.iter().flatten()) {
        push_new(&mut result.servers, server.clone());
    }
    for search in config.searches.iter().flatten() {
        push_new(&mut result.searches, search.clone());
    }
    for option in config.options.iter().flatten() {
        let Some(name) = &option.name else {
            continue;
        };
        let text = match option.value.as_deref().filter(|v| !v.is_empty()) {
            Some(value) => format!("{name}:{value}"),
            None => name.clone(),
        };
        result.set_option(text);
    }
}

fn fit_limits(mut result: Resolv) -> (Resolv, Vec<String>) {
    let mut warnings = Vec::new();
    if result.servers.len() > MAX_SERVERS {
        result.servers.truncate(MAX_SERVERS);
        warnings.push(format!(
            "Nameserver limits were exceeded, some nameservers have been omitted, the applied nameserver line is: {}",
            result.servers.join(" ")
        ));
    }
    let before = result.searches.len();
    result.searches.retain(|s| s.len() <= MAX_DOMAIN_CHARS);
    result.searches.truncate(MAX_SEARCHES);
    while result.searches.join(" ").len() > MAX_SEARCH_CHARS {
        result.searches.pop();
    }
    if result.searches.len() < before {
        warnings.push(format!(
            "Search Line limits were exceeded, some search paths have been omitted, the applied search line is: {}",
            result.searches.join(" ")
        ));
    }
    (result, warnings)
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use super::*;
    use crate::fixture::pod_of;
    use serde_json::{Value, json};

    fn parse(text: &str) -> Resolv {
        Resolv::parse(text.as_bytes())
    }

    fn resolve(spec: Value) -> Resolv {
        let names = ClusterDnsConfig {
            cluster_dns: vec!["10.43.0.10".into()],
            cluster_domain: "cluster.local".into(),
        };
        let host = parse("# c\nnameserver 9.9.9.9\nsearch example.com. .\noptions edns0 ndots:2\n");
        for_pod(&pod_of(spec), &names, host).0
    }

    #[test]
    fn pods_do_not_ask_the_loopback_address_of_the_node() {
        let own = |host: &str, behind: &str| {
            let behind = || parse(behind);
            let found = reachable(parse(host), behind, &["10.43.0.10".to_owned()]);
            assert_eq!(found.searches, ["lan"]);
            found.servers.join(" ")
        };
        let stub = "nameserver 127.0.0.53\nsearch lan\n";
        assert_eq!(own(stub, "nameserver 192.0.2.1\n"), "192.0.2.1");
        assert_eq!(own(stub, ""), "10.43.0.10");
        let both = "nameserver ::1\nnameserver 9.9.9.9\nsearch lan\n";
        assert_eq!(own(both, "nameserver 192.0.2.1\n"), "9.9.9.9");
    }

    #[test]
    fn changes_of_the_nodes_file_are_followed() {
        let path = std::env::temp_dir().join(format!("sampan-resolv-{}", std::process::id()));
        let file = HostResolvConf::new(Some(path.clone()));
        for server in ["192.0.2.1", "192.0.2.2"] {
            std::fs::write(&path, format!("nameserver {server}\n")).unwrap();
            assert_eq!(file.read().servers, [server]);
        }
        std::fs::remove_file(path).unwrap();
        assert_eq!(file.read().servers, ["192.0.2.2"]);
    }

    #[test]
    fn cluster_first_puts_the_cluster_before_the_node() {
        assert_eq!(
            resolve(json!({"containers": []})),
            Resolv {
                servers: vec!["10.43.0.10".into()],
                searches: vec![
                    "default.svc.cluster.local".into(),
                    "svc.cluster.local".into(),
                    "cluster.local".into(),
                    "example.com".into()
                ],
                options: vec!["ndots:5".into()],
            }
        );
    }

    #[test]
    fn a_pod_on_a_docker_network_tries_outside_names_as_written_first() {
        let names = ClusterDnsConfig {
            cluster_dns: vec!["10.43.0.10".into()],
            cluster_domain: "cluster.local".into(),
        };
        let own = json!({"options": [{"name": "ndots", "value": "3"}]});
        for (config, expected) in [(json!({}), "ndots:1"), (own, "ndots:3")] {
            let mut pod = pod_of(json!({"containers": [], "dnsConfig": config}));
            pod.metadata.annotations = Some([(keys::DOCKER_NETWORKS.into(), "a".into())].into());
            assert_eq!(for_pod(&pod, &names, parse("")).0.options, [expected]);
        }
    }

    #[test]
    fn a_compose_service_with_its_own_servers_keeps_the_nodes_search_domains() {
        for (own, expected) in [(json!([]), "lan"), (json!(["own"]), "own")] {
            let config = json!({"nameservers": ["192.0.2.1"], "searches": own});
            let mut pod =
                pod_of(json!({"containers": [], "dnsPolicy": "None", "dnsConfig": config}));
            pod.metadata.labels = Some([(keys::COMPOSE_PROJECT.into(), "app".into())].into());
            let host = parse("nameserver 192.0.2.9\nsearch lan\n");
            let found = for_pod(&pod, &ClusterDnsConfig::default(), host).0;
            assert_eq!(found.servers, ["192.0.2.1"]);
            assert_eq!(found.searches, [expected]);
        }
    }

    #[test]
    fn host_network_uses_the_node_unless_told_otherwise() {
        let host = resolve(json!({"containers": [], "hostNetwork": true}));
        assert_eq!(host.servers, ["9.9.9.9"]);
        assert_eq!(host.options, ["edns0", "ndots:2"]);
        let cluster = resolve(
            json!({"containers": [], "hostNetwork": true, "dnsPolicy": "ClusterFirstWithHostNet"}),
        );
        assert_eq!(cluster.servers, ["10.43.0.10"]);
    }

    #[test]
    fn own_settings_are_merged() {
        let own = resolve(json!({"containers": [], "dnsPolicy": "None", "dnsConfig": {
            "nameservers": ["1.1.1.1"], "searches": ["a.b"], "options": [{"name": "ndots", "value": "1"}, {"name": "debug"}]}}));
        assert_eq!(own.servers, ["1.1.1.1"]);
        assert_eq!(own.options, ["ndots:1", "debug"]);
        let merged = resolve(json!({"containers": [], "dnsConfig": {
            "nameservers": ["1.1.1.1", "2.2.2.2", "3.3.3.3"], "options": [{"name": "ndots", "value": "1"}]}}));
        assert_eq!(merged.servers, ["10.43.0.10", "1.1.1.1", "2.2.2.2"]);
        assert_eq!(merged.options, ["ndots:1"]);
    }

    #[test]
    fn without_cluster_dns_the_pod_is_warned_and_gets_the_nodes_servers_once() {
        let host = parse(&"nameserver 192.0.2.1\n".repeat(3));
        let pod = pod_of(json!({"containers": [], "dnsConfig": {"nameservers": ["192.0.2.2"]}}));
        let (found, warnings) = for_pod(&pod, &ClusterDnsConfig::default(), host);
        assert_eq!(found.servers, ["192.0.2.1", "192.0.2.2"]);
        assert!(matches!(&warnings[..], [only] if only.contains("no cluster DNS")));
    }
}
