//! A packet socket on the link that an address belongs to.

use std::io;
use std::net::{IpAddr, Ipv6Addr, UdpSocket};
use std::os::fd::{AsRawFd, OwnedFd};

use rustix::io::Errno;
use rustix::net::{AddressFamily, SocketFlags, SocketType};
use sampan_netlink::route::{Address, Connection};
use tokio::io::Interest;
use tokio::io::unix::AsyncFd;

use super::frame::{self, Station};

pub(super) struct LinkSocket {
    fd: AsyncFd<OwnedFd>,
    /// Keeps the link in the multicast group to which solicitations for the address are sent.
    _membership: Option<UdpSocket>,
}

/// Our address on the link whose subnet has `address`, or else on the link of the node's IP.
fn own_address(all: &[Address], address: IpAddr, node_ips: &[IpAddr]) -> Option<Address> {
    let of_node = all
        .iter()
        .find(|one| node_ips.contains(&one.network.addr()));
    let mut same_family = all
        .iter()
        .filter(|one| one.network.addr().is_ipv4() == address.is_ipv4());
    let in_subnet = same_family
        .clone()
        .find(|one| one.network.contains(&address));
    in_subnet
        .or_else(|| same_family.find(|one| Some(one.link) == of_node.map(|own| own.link)))
        .copied()
}

impl LinkSocket {
    pub(super) fn open(address: IpAddr, node_ips: &[IpAddr]) -> io::Result<(Self, Station)> {
        let mut kernel = Connection::open().map_err(io::Error::other)?;
        let (links, all) = (
            kernel.links().map_err(io::Error::other)?,
            kernel.addresses().map_err(io::Error::other)?,
        );
        let own = own_address(&all, address, node_ips)
            .ok_or_else(|| io::Error::other("no interface is in its network"))?;
        let link = links.iter().find(|link| link.index == own.link);
        let mac = link
            .and_then(|link| link.mac)
            .ok_or_else(|| io::Error::other("its interface is not Ethernet or Wi-Fi"))?;
        let flags = SocketFlags::CLOEXEC | SocketFlags::NONBLOCK;
        // Without a protocol it receives nothing until it is bound.
        let fd = rustix::net::socket_with(AddressFamily::PACKET, SocketType::RAW, flags, None)?;
        let (protocol, _membership) = match address {
            IpAddr::V4(_) => (frame::ARP, None),
            IpAddr::V6(address) => {
                receive_only_ndp(&fd)?;
                let member = UdpSocket::bind((Ipv6Addr::UNSPECIFIED, 0))?;
                member.join_multicast_v6(&frame::solicited_node(address), own.link)?;
                (frame::IPV6, Some(member))
            }
        };
        bind(&fd, own.link, protocol)?;
        // SAFETY: the descriptor is owned by what registers it and stays open as long.
        let fd = unsafe { AsyncFd::register_with_interest(fd, Interest::READABLE) }?;
        let station = Station {
            mac: mac.0,
            own: own.network.addr(),
            address,
        };
        Ok((Self { fd, _membership }, station))
    }

    /// The link's MAC address now: a bridge's or a bond's changes while the link stays up.
    pub(super) fn mac(&self) -> io::Result<frame::Mac> {
        // SAFETY: it consists of integers.
        let mut address: libc::sockaddr_ll = unsafe { std::mem::zeroed() };
        let (value, mut length) = (
            (&raw mut address).cast(),
            size_of_val(&address) as libc::socklen_t,
        );
        // SAFETY: the pointer and the length are those of `address`, which outlives the call.
        checked(unsafe { libc::getsockname(self.fd.as_raw_fd(), value, &raw mut length) })?;
        let mac = address
            .sll_addr
            .first_chunk()
            .filter(|_| address.sll_halen == 6);
        mac.copied()
            .ok_or_else(|| io::Error::other("its interface is gone"))
    }

    pub(super) async fn receive(&self, buffer: &mut [u8]) -> io::Result<usize> {
        let read = |fd: &OwnedFd| Ok(rustix::io::read(fd, &mut *buffer)?);
        self.fd.async_io(Interest::READABLE, read).await
    }

    /// A full queue loses the frame, as the network may.
    pub(super) fn send(&self, frame: &[u8]) -> io::Result<()> {
        match rustix::io::write(self.fd.get_ref(), frame) {
            Ok(_) | Err(Errno::AGAIN | Errno::NOBUFS) => Ok(()),
            Err(error) => Err(error.into()),
        }
    }
}

fn checked(result: libc::c_int) -> io::Result<()> {
    if result == 0 {
        Ok(())
    } else {
        Err(io::Error::last_os_error())
    }
}

fn bind(fd: &OwnedFd, link: u32, protocol: u16) -> io::Result<()> {
    let address = libc::sockaddr_ll {
        sll_family: libc::AF_PACKET as u16,
        sll_protocol: protocol.to_be(),
        sll_ifindex: link.cast_signed(),
        sll_hatype: 0,
        sll_pkttype: 0,
        sll_halen: 0,
        sll_addr: [0; 8],
    };
    let length = size_of_val(&address) as libc::socklen_t;
    // SAFETY: the pointer and the length are those of `address`, which outlives the call.
    checked(unsafe { libc::bind(fd.as_raw_fd(), (&raw const address).cast(), length) })
}

/// Otherwise every IPv6 packet of the link would be copied to this process.
fn receive_only_ndp(fd: &OwnedFd) -> io::Result<()> {
    const LOAD_BYTE: u16 = 0x30;
    const JUMP_IF_EQUAL: u16 = 0x15;
    const RETURN: u16 = 0x06;
    let mut filter = [
        (LOAD_BYTE, 0, 0, 20),
        (JUMP_IF_EQUAL, 0, 4, frame::ICMPV6),
        (LOAD_BYTE, 0, 0, 54),
        (JUMP_IF_EQUAL, 1, 0, frame::SOLICITATION),
        (JUMP_IF_EQUAL, 0, 1, frame::ADVERTISEMENT),
        (RETURN, 0, 0, u8::MAX),
        (RETURN, 0, 0, 0),
    ]
    .map(|(code, jt, jf, k)| libc::sock_filter {
        code,
        jt,
        jf,
        k: k.into(),
    });
    let program = libc::sock_fprog {
        len: filter.len() as u16,
        filter: filter.as_mut_ptr(),
    };
    let (value, length) = (
        (&raw const program).cast(),
        size_of_val(&program) as libc::socklen_t,
    );
    // SAFETY: `program` and the instructions that it points to outlive the call, which copies them.
    checked(unsafe {
        libc::setsockopt(
            fd.as_raw_fd(),
            libc::SOL_SOCKET,
            libc::SO_ATTACH_FILTER,
            value,
            length,
        )
    })
}
