//! Ethernet frames of ARP (RFC 826) and NDP (RFC 4861) about one address. Pure.

use std::net::{IpAddr, Ipv6Addr};

pub(super) type Mac = [u8; 6];

pub(super) const ARP: u16 = 0x0806;
pub(super) const IPV6: u16 = 0x86dd;
pub(super) const ICMPV6: u8 = 58;
pub(super) const SOLICITATION: u8 = 135;
pub(super) const ADVERTISEMENT: u8 = 136;
/// Ethernet and IPv4, their address lengths, and the high byte of the operation.
const ARP_HEADER: [u8; 7] = [0, 1, 8, 0, 6, 4, 0];
const ARP_REQUEST: u8 = 1;
const ARP_REPLY: u8 = 2;
const SOLICITED: u8 = 0x40;
const OVERRIDE: u8 = 0x20;
const HOP_LIMIT: u8 = 255;
const BROADCAST: Mac = [0xff; 6];
const ALL_NODES: Ipv6Addr = Ipv6Addr::new(0xff02, 0, 0, 0, 0, 0, 0, 1);
/// In the probes of a node that has a working server: as ARP's target hardware address, which receivers ignore, or as
/// IPv6's flow label.
const ONLINE_ARP: (usize, &[u8]) = (32, b"\x02ampan");
const ONLINE_NDP: (usize, &[u8]) = (15, b"\x05\xa3\xba");

#[derive(Debug, PartialEq, Eq)]
pub(super) enum ReceivedFrame {
    /// Like `Query`, from a node that has a working server and would take the address.
    OnlineProbe(Mac, IpAddr),
    /// This machine asks who has the address.
    Query(Mac, IpAddr),
    /// This machine says that it has the address.
    Claim(Mac),
}

/// This node on one link.
pub(super) struct Station {
    pub(super) mac: Mac,
    /// The node's own address there, in the family of `address`.
    pub(super) own: IpAddr,
    pub(super) address: IpAddr,
}

pub(super) fn solicited_node(address: Ipv6Addr) -> Ipv6Addr {
    (0xff02_0000_0000_0000_0000_0001_ff00_0000 | (address.to_bits() & 0xff_ffff)).into()
}

fn multicast_mac(group: Ipv6Addr) -> Mac {
    let [.., a, b, c, d] = group.octets();
    [0x33, 0x33, a, b, c, d]
}

fn octets(address: IpAddr) -> Vec<u8> {
    match address {
        IpAddr::V4(ip) => ip.octets().to_vec(),
        IpAddr::V6(ip) => ip.octets().to_vec(),
    }
}

fn field<const N: usize>(frame: &[u8], offset: usize) -> Option<[u8; N]> {
    frame.get(offset..)?.first_chunk().copied()
}

impl Station {
    pub(super) fn read(&self, frame: &[u8]) -> Option<ReceivedFrame> {
        let (offset, mark) = self.online_mark();
        let is_marked = frame
            .get(offset..)
            .is_some_and(|rest| rest.starts_with(mark));
        match self.parse(frame)? {
            ReceivedFrame::Query(mac, ip) if is_marked => Some(ReceivedFrame::OnlineProbe(mac, ip)),
            heard => Some(heard),
        }
    }

    fn online_mark(&self) -> (usize, &'static [u8]) {
        if self.address.is_ipv4() {
            ONLINE_ARP
        } else {
            ONLINE_NDP
        }
    }

    fn parse(&self, frame: &[u8]) -> Option<ReceivedFrame> {
        let mac = field(frame, 6).filter(|mac| *mac != self.mac)?;
        if self.address.is_ipv4() {
            (field(frame, 14)? == ARP_HEADER).then_some(())?;
            let [sender, target] = [field::<4>(frame, 28)?, field(frame, 38)?].map(IpAddr::from);
            if sender == self.address {
                return Some(ReceivedFrame::Claim(mac));
            }
            return (field(frame, 21)? == [ARP_REQUEST] && target == self.address)
                .then_some(ReceivedFrame::Query(mac, sender));
        }
        (field(frame, 20)? == [ICMPV6, HOP_LIMIT]
            && IpAddr::from(field::<16>(frame, 62)?) == self.address)
            .then_some(())?;
        match field(frame, 54)? {
            [SOLICITATION] => Some(ReceivedFrame::Query(mac, field::<16>(frame, 22)?.into())),
            [ADVERTISEMENT] => Some(ReceivedFrame::Claim(mac)),
            _ => None,
        }
    }

    /// Asks one machine, or all, who has the address.
    pub(super) fn probe(&self, to: Option<Mac>, is_online: bool) -> Vec<u8> {
        let (mut frame, (offset, mark)) = (self.query(to), self.online_mark());
        if is_online {
            frame[offset..offset + mark.len()].copy_from_slice(mark);
        }
        frame
    }

    /// An announcement that only one machine hears.
    pub(super) fn claim(&self, to: Mac) -> Vec<u8> {
        [&to[..], &self.announcement()[to.len()..]].concat()
    }

    fn query(&self, to: Option<Mac>) -> Vec<u8> {
        let IpAddr::V6(address) = self.address else {
            return self.arp(to.unwrap_or(BROADCAST), ARP_REQUEST, self.own, self.address);
        };
        let group = solicited_node(address);
        self.ndp(
            to.unwrap_or(multicast_mac(group)),
            SOLICITATION,
            0,
            self.own,
            group.into(),
        )
    }

    pub(super) fn reply(&self, mac: Mac, ip: IpAddr) -> Vec<u8> {
        match ip {
            IpAddr::V4(_) => self.arp(mac, ARP_REPLY, self.address, ip),
            // Duplicate address detection: the machine has no address to reply to yet.
            IpAddr::V6(_) if ip.is_unspecified() => self.announcement(),
            IpAddr::V6(_) => self.ndp(mac, ADVERTISEMENT, SOLICITED | OVERRIDE, self.address, ip),
        }
    }

    /// Updates the neighbour caches of all machines.
    pub(super) fn announcement(&self) -> Vec<u8> {
        match self.address {
            IpAddr::V4(_) => self.arp(BROADCAST, ARP_REQUEST, self.address, self.address),
            IpAddr::V6(_) => self.ndp(
                multicast_mac(ALL_NODES),
                ADVERTISEMENT,
                OVERRIDE,
                self.address,
                ALL_NODES.into(),
            ),
        }
    }

    fn arp(&self, to: Mac, operation: u8, sender: IpAddr, target: IpAddr) -> Vec<u8> {
        let target_mac = if operation == ARP_REPLY { to } else { [0; 6] };
        let header = [
            &to[..],
            &self.mac,
            &ARP.to_be_bytes(),
            &ARP_HEADER,
            &[operation],
        ]
        .concat();
        [
            &header[..],
            &self.mac,
            &octets(sender),
            &target_mac,
            &octets(target),
        ]
        .concat()
    }

    fn ndp(&self, to: Mac, kind: u8, flags: u8, source: IpAddr, destination: IpAddr) -> Vec<u8> {
        // The option with our link-layer address: as the source of a solicitation, or the target of an advertisement.
        let option = if kind == SOLICITATION { 1 } else { 2 };
        let mut message = [
            &[kind, 0, 0, 0, flags, 0, 0, 0][..],
            &octets(self.address),
            &[option, 1],
            &self.mac,
        ]
        .concat();
        let (length, ends) = (
            message.len() as u8,
            [octets(source), octets(destination)].concat(),
        );
        let covered = [&ends[..], &[0, length, 0, ICMPV6], &message].concat();
        let words = covered
            .as_chunks()
            .0
            .iter()
            .map(|word| u32::from(u16::from_be_bytes(*word)));
        let sum = words.fold(0, |sum, word| {
            ((sum + word) & 0xffff) + ((sum + word) >> 16)
        });
        message[2..4].copy_from_slice(&(!(sum as u16)).to_be_bytes());
        let header = [0x60, 0, 0, 0, 0, length, ICMPV6, HOP_LIMIT];
        [
            &to[..],
            &self.mac,
            &IPV6.to_be_bytes(),
            &header,
            &ends,
            &message,
        ]
        .concat()
    }
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use super::*;

    #[test]
    fn stations_understand_each_other_and_ignore_the_rest() {
        for prefix in ["10.0.0.", "fd00::"] {
            let ip = |last: u8| format!("{prefix}{last}").parse().unwrap();
            let station = |id: u8, address: u8| Station {
                mac: [id; 6],
                own: ip(id),
                address: ip(address),
            };
            let (one, two, unrelated) = (station(1, 9), station(2, 9), station(3, 8));
            assert_eq!(
                two.read(&one.probe(None, false)),
                Some(ReceivedFrame::Query(one.mac, one.own))
            );
            assert_eq!(
                two.read(&one.probe(None, true)),
                Some(ReceivedFrame::OnlineProbe(one.mac, one.own))
            );
            for frame in [
                two.reply(one.mac, one.own),
                two.announcement(),
                two.claim(one.mac),
            ] {
                assert_eq!(one.read(&frame), Some(ReceivedFrame::Claim(two.mac)));
                assert_eq!((two.read(&frame), unrelated.read(&frame)), (None, None));
                assert!((0..42).all(|length| one.read(&frame[..length]).is_none()));
            }
        }
    }
}
