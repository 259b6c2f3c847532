//! Announces the hosts under `.local` by multicast DNS (RFC 6762), on the link of the node's IPv4 address.

mod responder;

use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::net::{IpAddr, Ipv4Addr, SocketAddr, SocketAddrV4};
use std::sync::Arc;
use std::time::{Duration, Instant};

use hickory_proto::op::Message;
use k8s_openapi::api::core::v1::{Node, Service};
use sampan_client::{Lister, nodes};
use sampan_util::task;
use socket2::{Domain, Socket, Type};
use tokio::net::UdpSocket;
use tokio::sync::watch;

use self::responder::Responder;
use crate::controller::pool;
use crate::hosts::LocalHosts;
use crate::settings;

const GROUP: SocketAddrV4 = SocketAddrV4::new(Ipv4Addr::new(224, 0, 0, 251), 5353);
const MAX_PACKET: usize = 9000;
const RETRY: Duration = Duration::from_secs(30);

#[derive(Clone, PartialEq, Eq)]
struct Announcement {
    interface: Ipv4Addr,
    address: Ipv4Addr,
    hosts: BTreeSet<String>,
}

/// By the address that is announced. Has neither socket nor task while there is no such host.
#[derive(Default)]
pub(crate) struct Mdns(BTreeMap<Ipv4Addr, watch::Sender<Announcement>>);

impl Mdns {
    pub(crate) fn update(&mut self, hosts: LocalHosts, node: &Node, all: &Lister<Service>) {
        let v4 = |address: IpAddr| match address {
            IpAddr::V4(address) => Some(address),
            IpAddr::V6(_) => None,
        };
        let Some(interface) = nodes::addresses(node).into_iter().rev().find_map(v4) else {
            return self.0.clear();
        };
        let pooled = |service: Option<Arc<Service>>| {
            let addresses = pool::addresses(&*service?);
            addresses.iter().find_map(|one| one.parse().ok())
        };
        let service = all.get(Some(settings::NAMESPACE), settings::NAME);
        let shared = pooled(service.filter(|service| pool::is_ours(service))).unwrap_or(interface);
        let mut by_address = BTreeMap::<Ipv4Addr, BTreeSet<String>>::new();
        for (host, service) in hosts {
            if let Some(address) = service.map_or(Some(shared), |key| pooled(all.get_key(&key))) {
                by_address.entry(address).or_default().insert(host);
            }
        }
        self.0.retain(|address, sender| {
            by_address.contains_key(address) && sender.borrow().interface == interface
        });
        for (address, hosts) in by_address {
            let wanted = Announcement {
                interface,
                address,
                hosts,
            };
            match self.0.get(&address) {
                Some(sender) if *sender.borrow() == wanted => {}
                Some(sender) => drop(sender.send_replace(wanted)),
                None => {
                    let (sender, receiver) = watch::channel(wanted);
                    task::spawn("mdns", run(receiver));
                    self.0.insert(address, sender);
                }
            }
        }
    }
}

/// Shares the port with Avahi. Bound to the group, it gets nothing from beyond the link, and none of Avahi's unicast.
fn open(interface: Ipv4Addr) -> io::Result<UdpSocket> {
    let socket = Socket::new(Domain::IPV4, Type::DGRAM, None)?;
    socket.set_reuse_address(true)?;
    socket.set_reuse_port(true)?;
    socket.set_nonblocking(true)?;
    socket.set_multicast_all_v4(false)?;
    socket.bind(&GROUP.into())?;
    socket.join_multicast_v4(GROUP.ip(), &interface)?;
    socket.set_multicast_if_v4(&interface)?;
    socket.set_multicast_ttl_v4(255)?;
    UdpSocket::from_std(socket.into())
}

async fn send(socket: &UdpSocket, message: &Message, to: SocketAddr) {
    if let Ok(bytes) = message.to_vec()
        && let Err(error) = socket.send_to(&bytes, to).await
    {
        tracing::debug!(%error, "failed to send an mDNS message");
    }
}

/// Ends with the sender.
async fn run(mut wanted: watch::Receiver<Announcement>) {
    let Announcement {
        interface, address, ..
    } = *wanted.borrow();
    let socket = loop {
        match open(interface) {
            Ok(socket) => break socket,
            Err(error) => tracing::warn!(%error, "cannot open UDP port 5353 for mDNS; retrying"),
        }
        if let Ok(Err(_)) = tokio::time::timeout(RETRY, wanted.changed()).await {
            return;
        }
    };
    let mut responder = Responder::new(address);
    let mut buffer = vec![0; MAX_PACKET];
    wanted.mark_changed();
    loop {
        let timer = responder.next_timer();
        let messages = tokio::select! {
            changed = wanted.changed() => match changed {
                Ok(()) => responder.set_hosts(&wanted.borrow_and_update().hosts, Instant::now()),
                Err(_) => break,
            },
            () = tokio::time::sleep_until(timer.unwrap_or_else(Instant::now).into()), if timer.is_some() => {
                responder.tick(Instant::now())
            }
            Ok((length, from)) = socket.recv_from(&mut buffer) => {
                let is_legacy = from.port() != GROUP.port();
                let replies = responder.receive(&buffer[..length], is_legacy, Instant::now());
                if let Some(response) = replies.unicast {
                    send(&socket, &response, from).await;
                }
                Vec::from_iter(replies.multicast)
            }
        };
        for message in messages {
            send(&socket, &message, GROUP.into()).await;
        }
    }
    for goodbye in responder.set_hosts(&BTreeSet::new(), Instant::now()) {
        send(&socket, &goodbye, GROUP.into()).await;
    }
}
