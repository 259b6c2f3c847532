#![allow(clippy::unwrap_used)]

use super::*;

/// `ADDRESS/PREFIX[,…] [ext=ADDRESS] [mtu=N] [vpn] [old] [metered]`; the Pod CIDR is 10.42.NUMBER.0/24.
fn node(number: u8, backend: Backend, text: &str) -> (NodeFacts, Uplink) {
    let words: Vec<&str> = text.split(' ').collect();
    let option = |name: &str| words.iter().find_map(|word| word.strip_prefix(name));
    let networks: Vec<IpNet> = words[0].split(',').map(|n| n.parse().unwrap()).collect();
    let subnets: Vec<IpNet> = networks.iter().map(IpNet::trunc).collect();
    let uplink = Uplink {
        mtu: Some(option("mtu=").map_or(1500, |mtu| mtu.parse().unwrap())),
        segments: option("vpn").map_or(subnets.clone(), |_| Vec::new()),
        subnets,
        ..Uplink::default()
    };
    let report = OverlayReport {
        backend,
        interface_ips: Vec::new(),
        mtu: uplink.mtu,
        segments: uplink.segments.clone(),
        public_key: Some(STANDARD.encode([number; 32])),
        site: None,
    };
    let facts = NodeFacts {
        name: format!("n{number}"),
        pod_cidrs: vec![format!("10.42.{number}.0/24").parse().unwrap()],
        addresses: networks.iter().map(IpNet::addr).collect(),
        external_addresses: option("ext=")
            .map(|a| a.parse().unwrap())
            .into_iter()
            .collect(),
        report: option("old").is_none().then_some(report),
        ingress_ports: vec![(6, 443)],
        is_remote: option("metered").is_some(),
        is_metered: option("metered").is_some(),
    };
    (facts, uplink)
}

/// How `here` reaches `there`, and the MTU.
fn path(mode: &str, here: &str, there: &str) -> String {
    let backend = Backend::parse(mode.trim_end_matches("+ext")).unwrap();
    let ((facts, uplink), (other, _)) = (node(0, backend, here), node(1, backend, there));
    let mut settings = Settings::new("/d".as_ref(), "n0", "/bin/sampan".into());
    settings.node_ips = facts.addresses.clone();
    settings.backend = backend;
    settings.use_external_ips = mode.ends_with("+ext");
    let local = LocalPathEnd {
        settings: &settings,
        facts: &facts,
        uplink: &uplink,
        site: &Site::default(),
    };
    let paths = local.paths(&[facts.clone(), other.clone()]);
    let hop = paths.hops.get(&other.pod_cidrs[0]);
    if !facts.addresses.contains(&other.addresses[0]) {
        let is_masqueraded = !paths.direct_addresses.contains(&other.addresses[0]);
        assert_eq!(is_masqueraded, hop.is_none_or(|hop| hop.link().is_some()));
    }
    // In every topology, a Pod reaches the other node's ingress under its own address.
    let address = other.addresses.iter().find(|one| one.is_ipv4());
    if let Some(address) = address.filter(|one| !facts.addresses.contains(one)) {
        let is_overlay = hop.is_some_and(|hop| hop.link().is_some());
        let detour = paths.ingress_detours.get(&(*address, 6, 443)).copied();
        assert_eq!(detour, is_overlay.then_some(IpAddr::from([10, 42, 1, 0])));
    }
    let way = match hop {
        None => "none".to_owned(),
        Some(Hop::Direct(via)) => format!("direct {via}"),
        Some(Hop::Vxlan { endpoint, .. }) => format!("vxlan {endpoint}"),
        Some(Hop::WireGuard) => match paths.wireguard_peers.get(&[1; 32]) {
            Some(peer) if !peer.has_keepalives => "wireguard on demand".to_owned(),
            Some(peer) => format!("wireguard {}", peer.endpoint.unwrap()),
            None => "dropped".to_owned(),
        },
    };
    format!("{way} {}", paths.mtu.unwrap())
}

#[test]
#[rustfmt::skip]
fn the_path_follows_backend_and_topology() {
    let rows = [
        ("vxlan", "10.0.0.1/24", "10.0.0.2/24", "direct 10.0.0.2 1500"),
        ("vxlan", "10.0.0.1/24", "10.0.1.2/24", "vxlan 10.0.1.2 1450"),
        // Only one of the two sees the other on its segment.
        ("vxlan", "10.0.0.1/16", "10.0.1.2/24", "vxlan 10.0.1.2 1450"),
        ("vxlan", "10.0.1.2/24", "10.0.0.1/16", "vxlan 10.0.0.1 1450"),
        ("vxlan", "100.64.0.1/10 vpn mtu=1280", "100.64.0.2/10 vpn mtu=1280", "vxlan 100.64.0.2 1230"),
        ("vxlan", "10.0.0.1/24 vpn", "10.0.0.2/24 old", "direct 10.0.0.2 1500"),
        ("vxlan", "10.0.0.1/24 mtu=9000", "10.0.1.2/24 mtu=9000", "vxlan 10.0.1.2 8950"),
        ("vxlan", "10.0.0.1/24 mtu=9000", "10.0.1.2/24 mtu=1400", "vxlan 10.0.1.2 1350"),
        ("vxlan", "10.0.0.1/24 mtu=9000", "10.0.0.2/24", "direct 10.0.0.2 1500"),
        ("vxlan", "10.0.0.1/24", "10.0.1.2/24 mtu=0", "vxlan 10.0.1.2 1230"),
        ("vxlan", "fd00::1/64", "fd01::2/64", "vxlan fd01::2 1430"),
        ("vxlan", "fd00::1/64,10.0.0.1/24", "fd01::2/64,10.0.1.2/24", "vxlan 10.0.1.2 1450"),
        ("vxlan", "10.0.0.1/24", "fd01::2/64", "none 1500"),
        ("vxlan", "10.0.0.1/24", "10.0.0.1/24", "none 1500"),
        ("vxlan", "10.0.0.1/24", "10.0.1.2/24 ext=192.0.2.2", "vxlan 10.0.1.2 1450"),
        ("vxlan+ext", "10.0.0.1/24", "10.0.1.2/24 ext=192.0.2.2", "vxlan 192.0.2.2 1450"),
        ("vxlan+ext", "10.0.0.1/24 ext=192.0.2.1", "10.0.0.1/24 ext=192.0.2.2", "vxlan 192.0.2.2 1450"),
        ("vxlan+ext", "10.0.0.1/24 ext=192.0.2.1", "10.0.0.2/24 ext=192.0.2.1", "direct 10.0.0.2 1500"),
        ("host-gw", "10.0.0.1/24", "10.0.1.2/24", "direct 10.0.1.2 1500"),
        ("wireguard-native", "10.0.0.1/24", "10.0.0.2/24 ext=192.0.2.2", "wireguard 10.0.0.2 1420"),
        ("wireguard-native", "10.0.0.1/24", "10.0.1.2/24 ext=192.0.2.2", "wireguard 192.0.2.2 1420"),
        ("wireguard-native", "10.0.0.1/24 metered", "10.0.1.2/24", "wireguard on demand 1420"),
        ("wireguard-native", "10.0.0.1/24", "10.0.1.2/24 metered", "wireguard on demand 1420"),
        ("wireguard-native", "10.0.0.1/24", "10.0.0.2/24 old", "dropped 1420"),
    ];
    for (mode, here, there, expected) in rows {
        assert_eq!(path(mode, here, there), expected, "{mode}: {here} to {there}");
    }
}
