//! Allocation pools for addresses and ports.

use std::collections::{HashMap, HashSet};
use std::hash::Hash;
use std::net::IpAddr;

use rand::RngExt;

/// Attempts to guess a free number before searching for one.
const GUESSES: usize = 8;

/// An address range: network address and prefix length.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Range {
    pub network: IpAddr,
    pub prefix: u8,
}

pub const IPV4: &str = "IPv4";
pub const IPV6: &str = "IPv6";

pub fn family_of(address: IpAddr) -> &'static str {
    match address {
        IpAddr::V4(_) => IPV4,
        IpAddr::V6(_) => IPV6,
    }
}

impl Range {
    /// Parses a CIDR such as `10.0.0.0/8`, whose address is the network address.
    pub fn parse(text: &str) -> Option<Self> {
        let (network, prefix) = text.split_once('/')?;
        let (network, prefix) = (network.parse::<IpAddr>().ok()?, prefix.parse().ok()?);
        let longest = if network.is_ipv4() { 32 } else { 128 };
        (prefix <= longest).then_some(Self { network, prefix })
    }

    pub fn family(self) -> &'static str {
        family_of(self.network)
    }

    /// The number of addresses, capped at 2^32.
    fn size(self) -> u64 {
        let bits = match self.network {
            IpAddr::V4(_) => 32 - self.prefix.min(32),
            IpAddr::V6(_) => 128 - self.prefix.min(128),
        };
        1_u64 << bits.min(32)
    }

    /// The address `offset` above the network address.
    pub fn at(self, offset: u64) -> IpAddr {
        match self.network {
            IpAddr::V4(network) => {
                let offset = u32::try_from(offset).unwrap_or(u32::MAX);
                IpAddr::V4(u32::from(network).wrapping_add(offset).into())
            }
            IpAddr::V6(network) => {
                IpAddr::V6(u128::from(network).wrapping_add(offset.into()).into())
            }
        }
    }

    /// Whether a Service may use the address. The network address and the IPv4 broadcast address are never allocated.
    pub fn serves(self, address: IpAddr) -> bool {
        let host = match (self.network, address) {
            (IpAddr::V4(network), IpAddr::V4(address)) => {
                let mask = u32::MAX.checked_shr(self.prefix.into()).unwrap_or(0);
                let difference = u32::from(network) ^ u32::from(address);
                (difference & !mask == 0 && difference != mask).then_some(u128::from(difference))
            }
            (IpAddr::V6(network), IpAddr::V6(address)) => {
                let mask = u128::MAX.checked_shr(self.prefix.into()).unwrap_or(0);
                let difference = u128::from(network) ^ u128::from(address);
                (difference & !mask == 0).then_some(difference)
            }
            _ => None,
        };
        host.is_some_and(|host| host != 0)
    }

    /// The offset at which dynamic allocation starts. The lower band is left for explicitly requested addresses.
    fn dynamic_start(self) -> u64 {
        let size = self.size();
        if size < 32 {
            1
        } else {
            (size / 16).clamp(16, 256)
        }
    }
}

/// The values held by stored Services. Reference-counted, because a snapshot's changes arrive in any order: one Service
/// may be seen to take a value before another is seen to release it.
struct StoredValues<T>(HashMap<T, usize>);

impl<T: Eq + Hash> StoredValues<T> {
    fn note(&mut self, value: T, is_held: bool) {
        let before = self.0.remove(&value).unwrap_or(0);
        let count = if is_held {
            before + 1
        } else {
            before.saturating_sub(1)
        };
        if count > 0 {
            self.0.insert(value, count);
        }
    }

    fn contains(&self, value: &T) -> bool {
        self.0.contains_key(value)
    }
}

/// The addresses of one IP family: the ranges to allocate from, and the allocated addresses.
pub struct AddressPool {
    family: &'static str,
    ranges: Vec<Range>,
    /// Reserved by writes in progress on this server.
    services: HashSet<IpAddr>,
    stored: StoredValues<IpAddr>,
    /// The addresses that have an IPAddress, whatever its parent.
    objects: HashSet<IpAddr>,
}

impl AddressPool {
    pub fn new(range: Range) -> Self {
        Self {
            family: range.family(),
            ranges: vec![range],
            services: HashSet::new(),
            stored: StoredValues(HashMap::new()),
            objects: HashSet::new(),
        }
    }

    pub fn family(&self) -> &'static str {
        self.family
    }

    /// The first range's network address, which is never allocated.
    pub fn network(&self) -> Option<IpAddr> {
        self.ranges.first().map(|range| range.network)
    }

    fn is_ours(&self, address: IpAddr) -> bool {
        address.is_ipv4() == (self.family == IPV4)
    }

    /// Sets the ranges to allocate from, in order of preference. Existing allocations are unaffected.
    pub fn set_ranges(&mut self, ranges: impl Iterator<Item = Range>) {
        self.ranges = ranges
            .filter(|range| range.family() == self.family)
            .collect();
    }

    /// Records that a stored Service holds or has released the address.
    pub fn note_service(&mut self, address: IpAddr, is_held: bool) {
        if self.is_ours(address) {
            self.stored.note(address, is_held);
        }
    }

    pub fn release(&mut self, address: IpAddr) {
        self.services.remove(&address);
    }

    /// Records the creation or deletion of the address's IPAddress.
    pub fn note_object(&mut self, address: IpAddr, exists: bool) {
        if !exists {
            self.objects.remove(&address);
        } else if self.is_ours(address) {
            self.objects.insert(address);
        }
    }

    fn is_free(&self, address: IpAddr) -> bool {
        !self.services.contains(&address)
            && !self.stored.contains(&address)
            && !self.objects.contains(&address)
    }

    /// Allocates a specific address.
    pub fn take(&mut self, address: IpAddr) -> Result<(), &'static str> {
        if !self.ranges.iter().any(|range| range.serves(address)) {
            return Err("the provided network does not match the current range");
        }
        if !self.is_free(address) {
            return Err("provided IP is already allocated");
        }
        self.services.insert(address);
        Ok(())
    }

    /// Allocates a random address from a range's upper band, or else the first free one.
    pub fn take_any(&mut self) -> Option<IpAddr> {
        let address = self.guess().or_else(|| self.search())?;
        self.services.insert(address);
        Some(address)
    }

    fn guess(&self) -> Option<IpAddr> {
        let mut random = rand::rng();
        let guesses = self.ranges.iter().flat_map(|range| {
            let (start, size) = (range.dynamic_start(), range.size());
            std::iter::repeat_n((range, start.min(size - 1)..size), GUESSES)
        });
        guesses
            .map(|(range, offsets)| (range, range.at(random.random_range(offsets))))
            .find(|(range, address)| range.serves(*address) && self.is_free(*address))
            .map(|(_, address)| address)
    }

    fn search(&self) -> Option<IpAddr> {
        let all = self.ranges.iter().flat_map(|range| {
            let (start, size) = (range.dynamic_start(), range.size());
            (start..size)
                .chain(1..start)
                .map(move |offset| (range, range.at(offset)))
        });
        all.filter(|(range, address)| range.serves(*address))
            .map(|(_, address)| address)
            .find(|address| self.is_free(*address))
    }
}

/// The node ports.
pub struct PortPool {
    first: u16,
    last: u16,
    /// Reserved by writes in progress on this server.
    used: HashSet<u16>,
    stored: StoredValues<u16>,
}

impl PortPool {
    pub fn new(first: u16, last: u16) -> Self {
        Self {
            first,
            last: last.max(first),
            used: HashSet::new(),
            stored: StoredValues(HashMap::new()),
        }
    }

    /// Records that a stored Service holds or has released the port.
    pub fn note_service(&mut self, port: u16, is_held: bool) {
        self.stored.note(port, is_held);
    }

    pub fn is_stored(&self, port: u16) -> bool {
        self.stored.contains(&port)
    }

    pub fn release(&mut self, port: u16) {
        self.used.remove(&port);
    }

    pub fn has(&self, port: u16) -> bool {
        (self.first..=self.last).contains(&port)
    }

    pub fn take(&mut self, port: u16) -> Result<(), String> {
        if !self.has(port) {
            return Err(format!(
                "provided port is not in the valid range. The range of valid ports is {}-{}",
                self.first, self.last
            ));
        }
        if !self.is_stored(port) && self.used.insert(port) {
            Ok(())
        } else {
            Err("provided port is already allocated".to_owned())
        }
    }

    /// The first port for dynamic allocation. The lower band is left for explicitly requested ports.
    fn dynamic_start(&self) -> u16 {
        let size = self.last - self.first;
        let offset = if size < 32 {
            0
        } else {
            (size / 32).clamp(16, 128)
        };
        self.first + offset
    }

    pub fn take_any(&mut self) -> Option<u16> {
        let start = self.dynamic_start();
        let mut random = rand::rng();
        let guesses = (0..GUESSES).map(|_| random.random_range(start..=self.last));
        let port = guesses
            .chain(start..=self.last)
            .chain(self.first..start)
            .find(|port| !self.used.contains(port) && !self.is_stored(*port))?;
        self.used.insert(port);
        Some(port)
    }
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use super::*;

    #[test]
    fn addresses_are_given_once() {
        let range = Range {
            network: "10.0.0.0".parse().unwrap(),
            prefix: 29,
        };
        let mut pool = AddressPool::new(range);
        pool.take("10.0.0.1".parse().unwrap()).unwrap();
        assert!(pool.take("10.0.0.1".parse().unwrap()).is_err());
        assert!(pool.take("10.0.1.1".parse().unwrap()).is_err());
        assert!(pool.take("10.0.0.7".parse().unwrap()).is_err(), "broadcast");
        let rest: HashSet<IpAddr> = std::iter::from_fn(|| pool.take_any()).collect();
        assert_eq!(rest.len(), 5);
        pool.release("10.0.0.4".parse().unwrap());
        assert_eq!(pool.take_any(), Some("10.0.0.4".parse().unwrap()));
    }

    #[test]
    fn a_further_range_is_used_when_the_first_is_full() {
        let [small, other] = ["10.0.0.0/30", "10.9.0.0/24"].map(|text| Range::parse(text).unwrap());
        let mut pool = AddressPool::new(small);
        assert!(pool.take_any().is_some() && pool.take_any().is_some());
        assert_eq!(pool.take_any(), None);
        pool.set_ranges([small, other].into_iter());
        assert!(other.serves(pool.take_any().unwrap()));
        pool.set_ranges([other].into_iter());
        let refused = pool.take("10.0.0.1".parse().unwrap()).unwrap_err();
        assert!(refused.contains("does not match"), "{refused}");
    }

    #[test]
    fn an_address_with_an_object_of_its_own_is_taken() {
        let mut pool = AddressPool::new(Range::parse("10.0.0.0/24").unwrap());
        let address = "10.0.0.9".parse().unwrap();
        pool.note_object(address, true);
        assert!(pool.take(address).is_err());
        pool.note_object(address, false);
        pool.take(address).unwrap();
    }

    #[test]
    fn addresses_far_into_a_large_range_may_be_named() {
        let range = Range::parse("2001:db8::/64").unwrap();
        assert!(range.serves("2001:db8::ffff:0:0:1".parse().unwrap()));
        assert!(range.serves("2001:db8::ffff:ffff:ffff:ffff".parse().unwrap()));
        for other in ["2001:db8::", "2001:db8:0:1::1", "10.0.0.1"] {
            assert!(!range.serves(other.parse().unwrap()), "{other}");
        }
    }

    #[test]
    fn ports_are_given_once() {
        let mut pool = PortPool::new(30000, 30002);
        assert!(pool.take(80).unwrap_err().contains("30000-30002"));
        pool.take(30001).unwrap();
        let mut rest = [pool.take_any().unwrap(), pool.take_any().unwrap()];
        rest.sort_unstable();
        assert_eq!(rest, [30000, 30002]);
        assert_eq!(pool.take_any(), None);
    }
}
