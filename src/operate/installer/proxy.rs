//! Proxy variables. containerd inherits them from the service and uses them to pull images.

use sampan_config::Settings;
use serde_json::Value;

use crate::environment::Variables;

const PROXIES: [&str; 2] = ["HTTP_PROXY", "HTTPS_PROXY"];
const NO_PROXY: &str = "NO_PROXY";

/// Copies the proxy variables of `caller` to `service`, in upper case. An empty one is removed.
pub(crate) fn merge(service: &mut Variables, caller: &Variables) {
    for name in PROXIES.into_iter().chain([NO_PROXY]) {
        let lower = name.to_lowercase();
        let stored = service.remove(name).or(service.remove(&lower));
        let given = caller.get(name).or(caller.get(&lower)).cloned();
        if let Some(value) = given.or(stored).filter(|value| !value.is_empty()) {
            service.insert(name.to_owned(), value);
        }
    }
}

/// Adds the cluster's own addresses to `NO_PROXY`, if a proxy is set. `cluster` is the `cluster.json` of an agent that
/// has joined: its ranges are the server's, whatever the local defaults are.
pub(crate) fn exempt_cluster(service: &mut Variables, settings: &Settings, cluster: &Value) {
    if !PROXIES.iter().any(|name| service.contains_key(*name)) {
        return;
    }
    let existing = service.remove(NO_PROXY).unwrap_or_default();
    let mut entries: Vec<String> = Vec::new();
    let given = existing.split(',').map(|entry| entry.trim().to_owned());
    for entry in given.chain(cluster_entries(settings, cluster)) {
        if !entry.is_empty() && !entries.contains(&entry) {
            entries.push(entry);
        }
    }
    // Go honours `*` only as the whole value.
    let value = match existing.trim() {
        "*" => existing,
        _ => entries.join(","),
    };
    service.insert(NO_PROXY.to_owned(), value);
}

fn cluster_entries(settings: &Settings, cluster: &Value) -> Vec<String> {
    let mut entries = vec!["localhost".to_owned(), "127.0.0.1".to_owned()];
    for (key, local) in [
        ("clusterCidrs", &settings.cluster_cidrs),
        ("serviceCidrs", &settings.service_cidrs),
    ] {
        match cluster[key].as_array() {
            Some(ranges) => entries.extend(ranges.iter().filter_map(Value::as_str).map(Into::into)),
            None => entries.extend(local.iter().map(ToString::to_string)),
        }
    }
    let domain = cluster["clusterDomain"].as_str();
    entries.push(".svc".to_owned());
    entries.push(format!(".{}", domain.unwrap_or(&settings.cluster_domain)));
    entries
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use serde_json::json;

    use super::*;
    use crate::environment::variables;

    #[test]
    fn proxies_are_replaced_kept_and_removed() {
        let mut service = variables("http_proxy=old HTTPS_PROXY=old NO_PROXY=lan");
        merge(&mut service, &variables("https_proxy=new NO_PROXY="));
        assert_eq!(service, variables("HTTP_PROXY=old HTTPS_PROXY=new"));
    }

    #[test]
    fn the_cluster_is_exempt_from_the_proxy() {
        let settings = Settings {
            cluster_cidrs: vec!["10.42.0.0/16".parse().unwrap()],
            service_cidrs: vec!["10.43.0.0/16".parse().unwrap()],
            cluster_domain: "cluster.local".to_owned(),
            ..Settings::default()
        };
        let no_proxy = |service: &str, cluster: Value| {
            let mut service = variables(service);
            exempt_cluster(&mut service, &settings, &cluster);
            service.remove(NO_PROXY)
        };
        assert_eq!(no_proxy("A=b", Value::Null), None);
        assert_eq!(
            no_proxy("HTTP_PROXY=p NO_PROXY=*", Value::Null).unwrap(),
            "*"
        );
        assert_eq!(
            no_proxy("HTTP_PROXY=p NO_PROXY=lan,.svc", Value::Null).unwrap(),
            "lan,.svc,localhost,127.0.0.1,10.42.0.0/16,10.43.0.0/16,.cluster.local"
        );
        let joined = json!({"clusterCidrs": ["10.1.0.0/16"], "serviceCidrs": ["10.2.0.0/16"], "clusterDomain": "home"});
        assert_eq!(
            no_proxy("HTTPS_PROXY=p", joined).unwrap(),
            "localhost,127.0.0.1,10.1.0.0/16,10.2.0.0/16,.svc,.home"
        );
    }
}
