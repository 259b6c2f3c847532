//! A router with a firewall, and machines that are each on a subnet of their own behind it. There is no route out.
//!
//! Machine `N` (from 1) has `10.98.N.2/24` and `fd98:N::2/64` on `eth0`, and default routes to `.1` and `::1`. Behind NAT
//! those addresses belong to a gateway in between, and every such machine has `192.168.1.2` and `fd97::2`.

use std::sync::atomic::{AtomicU32, Ordering};

use super::netns::{Namespace, ip};
use super::run;

const NAT_SUBNET: (&str, &str) = ("192.168.1", "fd97");
const NAT_RULES: &str = "table inet gateway {
    chain postrouting { type nat hook postrouting priority srcnat; oifname eth0 masquerade; }
}";

pub struct Router {
    pub namespace: Namespace,
    attached: u8,
}

/// How a machine is attached.
#[derive(Clone, Copy)]
pub struct Uplink {
    pub mtu: u32,
    pub nat: bool,
}

impl Uplink {
    pub const ROUTED: Self = Self {
        mtu: 1500,
        nat: false,
    };
    pub const NAT: Self = Self {
        nat: true,
        ..Self::ROUTED
    };
}

pub struct RoutedMachine {
    /// Its `address` is the machine's IPv4 address.
    pub namespace: Namespace,
    pub address6: String,
    _nat_gateway: Option<Namespace>,
}

impl Router {
    /// Forwards only connections to `ports`, written like `6443/tcp`, with their replies and ICMP errors.
    pub fn new(ports: &[&str]) -> Self {
        static NEXT: AtomicU32 = AtomicU32::new(0);
        let number = NEXT.fetch_add(1, Ordering::Relaxed);
        let name = format!("st{}r{number}", std::process::id());
        let router = Self {
            namespace: forwarding(name),
            attached: 0,
        };
        router.allow_only(ports);
        router
    }

    /// Replaces the open ports. This also stops established connections to the others.
    pub fn allow_only(&self, ports: &[&str]) {
        let mut rules = String::new();
        for port in ports {
            let (number, protocol) = port.split_once('/').expect("PORT/PROTOCOL");
            rules += &format!("{protocol} dport {number} accept\n");
            rules += &format!("ct direction reply {protocol} sport {number} accept\n");
        }
        let ruleset = format!(
            "flush ruleset
            table inet firewall {{
                chain forward {{
                    type filter hook forward priority filter; policy drop;
                    ct state related accept
                    {rules}
                }}
            }}"
        );
        run(self.namespace.command("nft").arg(ruleset));
    }

    pub fn attach(&mut self, uplink: Uplink) -> RoutedMachine {
        self.attached += 1;
        let number = self.attached;
        let name = format!("{}m{number}", self.namespace.name);
        let (port, mtu) = (format!("port{number}"), uplink.mtu);
        let subnet = (&*format!("10.98.{number}"), &*format!("fd98:{number}"));
        let (v4, v6) = if uplink.nat { NAT_SUBNET } else { subnet };
        let namespace = Namespace::new(name.clone(), format!("{v4}.2"));
        let gateway = uplink.nat.then(|| forwarding(format!("{name}n")));
        match &gateway {
            None => connect(&self.namespace, &port, &namespace, subnet, mtu),
            Some(gateway) => {
                connect(&self.namespace, &port, gateway, subnet, mtu);
                connect(gateway, "lan0", &namespace, NAT_SUBNET, mtu);
                run(gateway.command("nft").arg(NAT_RULES));
            }
        }
        RoutedMachine {
            namespace,
            address6: format!("{v6}::2"),
            _nat_gateway: gateway,
        }
    }
}

fn forwarding(name: String) -> Namespace {
    let namespace = Namespace::new(name, String::new());
    let line = "cd /proc/sys/net && echo 1 > ipv4/ip_forward && echo 1 > ipv6/conf/all/forwarding";
    run(namespace.command("sh").args(["-c", line]));
    namespace
}

/// Joins `port` of the gateway, host 1 of the subnet, to `eth0` of the client, host 2.
fn connect(gateway: &Namespace, port: &str, client: &Namespace, (v4, v6): (&str, &str), mtu: u32) {
    let ip_in = |namespace: &Namespace, line: String| {
        let line = format!("-n {} {line}", namespace.name);
        ip(&line.split(' ').collect::<Vec<_>>());
    };
    let peer = format!("peer name eth0 mtu {mtu} netns {}", client.name);
    ip_in(
        gateway,
        format!("link add {port} mtu {mtu} type veth {peer}"),
    );
    for (namespace, link, host) in [(gateway, port, 1), (client, "eth0", 2)] {
        // Duplicate address detection would hold back neighbour discovery for a second.
        let no_dad = format!("echo 0 > /proc/sys/net/ipv6/conf/{link}/accept_dad");
        run(namespace.command("sh").args(["-c", &no_dad]));
        ip_in(namespace, format!("addr add {v4}.{host}/24 dev {link}"));
        ip_in(
            namespace,
            format!("addr add {v6}::{host}/64 dev {link} nodad"),
        );
        ip_in(namespace, format!("link set {link} up"));
    }
    ip_in(client, format!("route add default via {v4}.1"));
    ip_in(client, format!("-6 route add default via {v6}::1"));
}
