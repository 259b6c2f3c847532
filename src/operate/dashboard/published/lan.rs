//! Decides whether a request came straight from the LAN. The ingress has an allow-list too; this does not rely on it.

use std::net::IpAddr;

use http::HeaderMap;
use ipnet::IpNet;
use k8s_openapi::api::core::v1::Node;

use super::Error;
use super::state::Publication;

const PRIVATE_RANGES: [&str; 5] = [
    "10.0.0.0/8",
    "100.64.0.0/10",
    "172.16.0.0/12",
    "192.168.0.0/16",
    "fc00::/7",
];

/// Starts of the header names that tunnels, CDNs and proxies add, and that pass our ingress.
#[rustfmt::skip]
const PROXY_HEADERS: [&str; 13] = [
    "cf-", "cloudfront-", "fastly-", "fly-", "forwarded", "ngrok-", "tailscale-", "true-client-ip", "via", "x-client-ip",
    "x-cluster-client-ip", "x-envoy-", "x-original-forwarded-",
];

#[derive(Debug, PartialEq, Eq, thiserror::Error)]
pub(super) enum Refusal {
    #[error("The dashboard is served only at https://{0}/.")]
    Url(String),
    #[error("The dashboard is not served through a proxy or a tunnel.")]
    Forwarded,
    #[error("The dashboard is served only to the LAN, which {0} is not on.")]
    Outside(IpAddr),
    #[error(
        "The dashboard is not served to nodes and Pods. On a node, run `sudo sampan dashboard`."
    )]
    InCluster,
}

/// Returns the host in lower case.
pub fn check_host(text: &str) -> Result<String, Error> {
    let host = text.to_ascii_lowercase();
    let label = host.strip_suffix(".local").unwrap_or_default();
    let is_label = (1..=63).contains(&label.len())
        && label.trim_matches('-') == label
        && label.chars().all(|c| c.is_ascii_alphanumeric() || c == '-');
    match is_label {
        true => Ok(host),
        false => Err(Error::Host(text.to_owned())),
    }
}

/// Reads an address or a CIDR that is not routed on the internet.
pub fn check_range(text: &str) -> Result<IpNet, Error> {
    let mut private = PRIVATE_RANGES.iter().flat_map(|one| one.parse::<IpNet>());
    let parsed = range_of(text.trim()).map(|range| range.trunc());
    let valid = parsed.filter(|range| private.any(|one| one.contains(range)));
    valid.ok_or_else(|| Error::Range(text.to_owned()))
}

fn range_of(text: &str) -> Option<IpNet> {
    let address = || text.parse::<IpAddr>().ok().map(IpNet::from);
    text.parse().ok().or_else(address)
}

/// The node's addresses and those of its Pods. A Pod's request has the former if it is masqueraded or on the host network.
pub(super) fn ranges_of(node: &Node) -> Vec<IpNet> {
    let addresses = node.status.iter().flat_map(|one| &one.addresses).flatten();
    let pods = node.spec.iter().flat_map(|one| &one.pod_cidrs).flatten();
    let all = addresses.map(|one| &one.address).chain(pods);
    all.filter_map(|text| range_of(text)).collect()
}

/// The `X-Forwarded-*` headers are our ingress's own, since only its connections come here.
pub(super) fn admit(
    headers: &HeaderMap,
    state: &Publication,
    cluster: &[IpNet],
) -> Result<(), Refusal> {
    let elements = |name: &str| {
        let lines = headers.get_all(name).iter();
        let lines = lines.map(|line| line.to_str().unwrap_or(","));
        Vec::from_iter(lines.flat_map(|line| line.split(',')).map(str::trim))
    };

    let is_host = |authority: &str| {
        let host = authority.split(':').next().unwrap_or_default();
        host.trim_end_matches('.').eq_ignore_ascii_case(&state.host)
    };
    let has_host = matches!(elements("x-forwarded-host")[..], [one] if is_host(one));
    if !has_host || elements("x-forwarded-proto") != ["https"] {
        return Err(Refusal::Url(state.host.clone()));
    }

    let is_of_proxy = |name: &str| PROXY_HEADERS.iter().any(|start| name.starts_with(start));
    if elements("cdn-loop").len() > 1 || headers.keys().any(|name| is_of_proxy(name.as_str())) {
        return Err(Refusal::Forwarded);
    }
    let [client] = elements("x-forwarded-for")[..] else {
        return Err(Refusal::Forwarded);
    };

    let client: IpAddr = client.parse().map_err(|_| Refusal::Forwarded)?;
    let client = client.to_canonical();
    if cluster.iter().any(|range| range.contains(&client)) {
        return Err(Refusal::InCluster);
    }
    match state.allow.iter().any(|range| range.contains(&client)) {
        true => Ok(()),
        false => Err(Refusal::Outside(client)),
    }
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use serde_json::json;

    use super::*;

    #[test]
    fn only_a_direct_request_from_the_lan_is_admitted() {
        let allow = vec![check_range("10.0.0.0/8").unwrap()];
        let state = Publication::new("sampan.local".to_owned(), allow, String::new());
        let addresses = json!([{"type": "InternalIP", "address": "10.0.0.2"}, {"type": "Hostname", "address": "pi"}]);
        let node =
            json!({"spec": {"podCIDRs": ["10.42.0.0/24"]}, "status": {"addresses": addresses}});
        let cluster = ranges_of(&serde_json::from_value(node).unwrap());

        let url = || Err(Refusal::Url("sampan.local".to_owned()));
        let outside = Err(Refusal::Outside("192.0.2.1".parse().unwrap()));
        for (name, value, expected) in [
            ("x-forwarded-host", "Sampan.local.:443", Ok(())),
            ("x-forwarded-host", "sampan.example.com", url()),
            ("x-forwarded-proto", "http", url()),
            ("x-forwarded-for", "192.0.2.1", outside),
            ("x-forwarded-for", "10.0.0.2", Err(Refusal::InCluster)),
            ("x-forwarded-for", "10.42.0.7", Err(Refusal::InCluster)),
            (
                "x-forwarded-for",
                "10.0.0.8, 10.0.0.9",
                Err(Refusal::Forwarded),
            ),
            ("x-forwarded-for", "", Err(Refusal::Forwarded)),
            ("cdn-loop", "cloudflare, sampan", Err(Refusal::Forwarded)),
            ("cf-connecting-ip", "10.0.0.9", Err(Refusal::Forwarded)),
            ("tailscale-funnel-request", "?1", Err(Refusal::Forwarded)),
            ("via", "1.1 Caddy", Err(Refusal::Forwarded)),
            ("viewport-width", "375", Ok(())),
        ] {
            let mut headers = HeaderMap::new();
            for (name, value) in [
                ("x-forwarded-host", "sampan.local"),
                ("x-forwarded-proto", "https"),
                ("x-forwarded-for", "10.0.0.9"),
                ("cdn-loop", "sampan"),
                (name, value),
            ] {
                headers.insert(name, value.parse().unwrap());
            }
            let verdict = admit(&headers, &state, &cluster);
            assert_eq!(verdict, expected, "{name}: {value}");
        }
        assert_eq!(admit(&HeaderMap::new(), &state, &cluster), url());
    }

    #[test]
    fn hosts_and_ranges_are_private() {
        assert_eq!(check_host("Home.LOCAL").unwrap(), "home.local");
        for host in ["", ".local", "a.b.local", "-a.local", "a.example.com"] {
            assert!(check_host(host).is_err(), "{host}");
        }
        for (given, range) in [
            ("192.168.1.9/24", "192.168.1.0/24"),
            (" fd00::1", "fd00::1/128"),
        ] {
            assert_eq!(check_range(given).unwrap().to_string(), range);
        }
        for range in ["", "0.0.0.0/0", "::/0", "10.0.0.0/7", "192.0.2.0/24"] {
            assert!(check_range(range).is_err(), "{range}");
        }
    }
}
