//! ICMP echo with packets of an exact size that may not be fragmented. Needs `CAP_NET_RAW`.

use std::io;
use std::net::{IpAddr, SocketAddr, UdpSocket};
use std::time::{Duration, Instant};

use rustix::net::sockopt::{self, Ipv4PathMtuDiscovery, Ipv6PathMtuDiscovery};
use rustix::net::{AddressFamily, SocketFlags, SocketType, ipproto};

const ICMP_HEADER_LEN: usize = 8;

#[derive(Debug)]
pub struct Echo {
    /// A raw socket; the type only lends its methods for datagrams.
    socket: UdpSocket,
    is_ipv6: bool,
    sequence: u16,
}

impl Echo {
    pub fn open(source: IpAddr, destination: IpAddr) -> io::Result<Self> {
        let is_ipv6 = destination.is_ipv6();
        let (family, protocol) = match is_ipv6 {
            true => (AddressFamily::INET6, ipproto::ICMPV6),
            false => (AddressFamily::INET, ipproto::ICMP),
        };
        let flags = SocketFlags::CLOEXEC;
        let fd = rustix::net::socket_with(family, SocketType::RAW, flags, Some(protocol))?;
        match is_ipv6 {
            true => sockopt::set_ipv6_mtu_discover(&fd, Ipv6PathMtuDiscovery::DO)?,
            false => sockopt::set_ip_mtu_discover(&fd, Ipv4PathMtuDiscovery::DO)?,
        }
        rustix::net::bind(&fd, &SocketAddr::new(source, 0))?;
        rustix::net::connect(&fd, &SocketAddr::new(destination, 0))?;
        Ok(Self {
            socket: fd.into(),
            is_ipv6,
            sequence: 0,
        })
    }

    /// The size of an IP packet with an empty echo request.
    pub fn smallest(&self) -> u32 {
        if self.is_ipv6 { 48 } else { 28 }
    }

    /// The largest packet that the kernel would send to the destination.
    pub fn mtu(&self) -> io::Result<u32> {
        Ok(match self.is_ipv6 {
            true => sockopt::ipv6_mtu(&self.socket)?,
            false => sockopt::ip_mtu(&self.socket)?,
        })
    }

    /// Whether an IP packet of `size` bytes is answered in time.
    pub fn is_answered(&mut self, size: u32, timeout: Duration) -> bool {
        self.sequence = self.sequence.wrapping_add(1);
        let payload = size.saturating_sub(self.smallest()) as usize;
        let request = self.request(payload);
        if self.socket.send(&request).is_err() {
            return false;
        }
        let deadline = Instant::now() + timeout;
        let mut received = [0; 128];
        loop {
            let left = deadline.saturating_duration_since(Instant::now());
            // A timeout of zero is an error too.
            let waiting = self.socket.set_read_timeout(Some(left));
            let Ok(length) = waiting.and_then(|()| self.socket.recv(&mut received)) else {
                return false;
            };
            let (start, reply) = match self.is_ipv6 {
                true => (0, 129),
                false => (usize::from(received[0] & 0x0f) * 4, 0),
            };
            let header = received[..length].get(start..start + ICMP_HEADER_LEN);
            if header.is_some_and(|header| header[0] == reply && header[4..] == request[4..8]) {
                return true;
            }
        }
    }

    fn request(&self, payload: usize) -> Vec<u8> {
        let mut packet = vec![0; ICMP_HEADER_LEN + payload];
        packet[0] = if self.is_ipv6 { 128 } else { 8 };
        let identifier = std::process::id() as u16;
        packet[4..6].copy_from_slice(&identifier.to_be_bytes());
        packet[6..8].copy_from_slice(&self.sequence.to_be_bytes());
        // The payload is all zeros. For ICMPv6 the kernel replaces the checksum.
        let sum = (u32::from(packet[0]) << 8) + u32::from(identifier) + u32::from(self.sequence);
        let folded = (sum & 0xffff) + (sum >> 16);
        let checksum = !((folded + (folded >> 16)) as u16);
        packet[2..4].copy_from_slice(&checksum.to_be_bytes());
        packet
    }
}
