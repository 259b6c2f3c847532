//! IP address management for the node's pods: one file per allocation.
//!
//! An address is recorded before it is returned and released after its link is deleted, so a crash
//! cannot allocate it twice. Files are renamed into place but not synced: no pod survives a power
//! loss, and leftovers are garbage-collected. Allocation is round robin, so that a freed address is
//! reused last. A Pod gets its [former addresses](FormerAddresses) back if they are free.

#![cfg_attr(not(test), warn(clippy::disallowed_methods))]

use std::collections::{HashMap, HashSet};
use std::fs;
use std::io;
use std::net::IpAddr;
use std::path::{Path, PathBuf};

use ipnet::IpNet;
use sampan_util::disk;
use serde::{Deserialize, Serialize};

use crate::docker::Membership;

/// The only format of an allocation so far, which it does not state.
const FORMAT: u64 = 1;

/// The owner of an allocation: an interface of a sandbox.
#[derive(Debug, Clone, PartialEq, Eq, Hash, PartialOrd, Ord, Serialize, Deserialize)]
pub struct Attachment {
    pub sandbox: String,
    pub interface: String,
}

impl Attachment {
    /// Rejects names that are not safe in a file name.
    pub fn new(sandbox: &str, interface: &str) -> Result<Self, Error> {
        let legal = |text: &str| {
            let allowed = |c: char| c.is_ascii_alphanumeric() || matches!(c, '-' | '_' | '.');
            !text.is_empty()
                && text.len() <= 200
                && text.chars().all(allowed)
                && !text.starts_with('.')
        };
        if !legal(sandbox) || !legal(interface) || interface.len() > 15 {
            return Err(Error::IllegalName {
                sandbox: sandbox.to_owned(),
                interface: interface.to_owned(),
            });
        }
        Ok(Self {
            sandbox: sandbox.to_owned(),
            interface: interface.to_owned(),
        })
    }

    fn file_name(&self) -> String {
        format!("{}_{}.json", self.sandbox, self.interface)
    }
}

/// A host port and the container port that it maps to.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct PortMapping {
    pub host_port: u16,
    pub container_port: u16,
    /// `tcp`, `udp` or `sctp`.
    pub protocol: String,
    /// Empty or `0.0.0.0`: every address of the node.
    #[serde(default, rename = "hostIP")]
    pub host_ip: String,
}

/// The record of an attachment: everything that DEL, CHECK and a restart need.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct Allocation {
    #[serde(flatten)]
    pub attachment: Attachment,
    pub addresses: Vec<IpAddr>,
    /// The host's end of the link.
    pub host_link: String,
    /// Where the sandbox's network namespace was.
    pub namespace: PathBuf,
    /// `namespace/name`, for logs and NetworkPolicy.
    #[serde(default)]
    pub pod: String,
    #[serde(default)]
    pub port_mappings: Vec<PortMapping>,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub docker: Option<Membership>,
}

/// The addresses that the cluster last knew the node's Pods by. Without a server, EndpointSlices and the policies of other
/// nodes cannot follow a Pod to another address.
#[derive(Debug, Default, PartialEq, Eq)]
pub struct FormerAddresses {
    /// Of the Pod that is being attached.
    pub own: Vec<IpAddr>,
    /// Of Pods that may start later. They are allocated only when no other address is free.
    pub others: HashSet<IpAddr>,
}

#[derive(Debug, thiserror::Error)]
pub enum Error {
    #[error("no free address in {0}: all are allocated to Pods")]
    Full(IpNet),
    #[error("the node has no Pod CIDR yet")]
    NoRange,
    #[error("invalid sandbox ID {sandbox:?} or interface name {interface:?}")]
    IllegalName { sandbox: String, interface: String },
    #[error("cannot {what} {path}: {source}")]
    File {
        what: &'static str,
        path: String,
        source: io::Error,
    },
}

/// The addresses of one node. One process owns the directory.
#[derive(Debug)]
pub struct Ipam {
    directory: PathBuf,
    ranges: Vec<Range>,
    allocations: HashMap<Attachment, Allocation>,
    used: HashSet<IpAddr>,
    /// Addresses that pods use although no file records them.
    unrecorded: HashSet<IpAddr>,
}

#[derive(Debug)]
struct Range {
    network: IpNet,
    last: Option<IpAddr>,
}

impl Ipam {
    /// Loads the existing allocations. Damaged files (from a power loss) are removed.
    pub fn open(directory: impl Into<PathBuf>) -> Result<Self, Error> {
        let directory = directory.into();
        fs::create_dir_all(&directory).map_err(fail("create", &directory))?;
        let mut ipam = Self {
            directory: directory.clone(),
            ranges: Vec::new(),
            allocations: HashMap::new(),
            used: HashSet::new(),
            unrecorded: HashSet::new(),
        };
        let listing = disk::list(&directory).map_err(disk::Error::into_cause);
        for path in listing
            .map_err(fail("read", &directory))?
            .unwrap_or_default()
        {
            ipam.load(&path);
        }
        Ok(ipam)
    }

    fn load(&mut self, path: &Path) {
        if path.extension().is_none_or(|e| e != "json") {
            return;
        }
        match disk::read_record(path, FORMAT) {
            Ok(Some(allocation)) => self.insert(allocation),
            Ok(None) => {}
            Err(error @ disk::Error::Damaged { .. }) => {
                tracing::warn!(%error, "removing an address file");
                remove(path);
            }
            // Its route keeps the address from being allocated again.
            Err(error) => tracing::warn!(%error, "ignoring an address file"),
        }
    }

    fn insert(&mut self, allocation: Allocation) {
        self.used.extend(allocation.addresses.iter().copied());
        self.allocations
            .insert(allocation.attachment.clone(), allocation);
    }

    /// The node's pod ranges; allocations outside of them stay until they end.
    pub fn set_ranges(&mut self, networks: &[IpNet]) {
        let same = self
            .ranges
            .iter()
            .map(|r| r.network)
            .eq(networks.iter().copied());
        if same {
            return;
        }
        let range = |network: &IpNet| Range {
            network: *network,
            last: self.read_last(*network),
        };
        self.ranges = networks.iter().map(range).collect();
    }

    pub fn ranges(&self) -> Vec<IpNet> {
        self.ranges.iter().map(|range| range.network).collect()
    }

    /// Sets the addresses that are routed to pods but whose files were deleted. They are not
    /// allocated while they are in this set.
    pub fn set_unrecorded(&mut self, addresses: HashSet<IpAddr>) {
        self.unrecorded = addresses;
    }

    /// Allocates one address from each range; `describe` builds the record for them. An attachment
    /// that already has addresses keeps them.
    pub fn allocate(
        &mut self,
        attachment: &Attachment,
        former: &FormerAddresses,
        describe: impl FnOnce(Vec<IpAddr>) -> Allocation,
    ) -> Result<Allocation, Error> {
        if let Some(known) = self.allocations.get(attachment) {
            return Ok(known.clone());
        }
        if self.ranges.is_empty() {
            return Err(Error::NoRange);
        }
        let mut addresses = Vec::new();
        for range in &self.ranges {
            let (used, unrecorded) = (&self.used, &self.unrecorded);
            let is_free = |address: &IpAddr| {
                is_assignable(range.network, *address)
                    && !used.contains(address)
                    && !unrecorded.contains(address)
            };
            let free = former
                .own
                .iter()
                .copied()
                .find(is_free)
                .or_else(|| next_free(range, &[used, unrecorded, &former.others]))
                .or_else(|| next_free(range, &[used, unrecorded]))
                .ok_or(Error::Full(range.network))?;
            addresses.push(free);
        }
        let allocation = describe(addresses.clone());
        self.restore_directory()?;
        self.write(&allocation)?;
        for (range, address) in self.ranges.iter_mut().zip(&addresses) {
            if !former.own.contains(address) {
                range.last = Some(*address);
            }
        }
        self.write_last();
        self.insert(allocation.clone());
        Ok(allocation)
    }

    pub fn get(&self, attachment: &Attachment) -> Option<&Allocation> {
        self.allocations.get(attachment)
    }

    pub fn all(&self) -> impl Iterator<Item = &Allocation> {
        self.allocations.values()
    }

    /// Releases the attachment's addresses, if it has any.
    pub fn release(&mut self, attachment: &Attachment) -> Result<(), Error> {
        let path = self.directory.join(attachment.file_name());
        match fs::remove_file(&path) {
            Err(error) if error.kind() != io::ErrorKind::NotFound => {
                return Err(fail("remove", &path)(error));
            }
            _ => {}
        }
        if let Some(allocation) = self.allocations.remove(attachment) {
            for address in &allocation.addresses {
                self.used.remove(address);
            }
        }
        Ok(())
    }

    /// Rewrites all records if the directory was deleted.
    fn restore_directory(&self) -> Result<(), Error> {
        if disk::is_dir(&self.directory).unwrap_or(false) {
            return Ok(());
        }
        tracing::warn!(path = %self.directory.display(), "the Pod IP allocation files are missing; recreating them");
        fs::create_dir_all(&self.directory).map_err(fail("create", &self.directory))?;
        self.allocations.values().try_for_each(|a| self.write(a))
    }

    fn write(&self, allocation: &Allocation) -> Result<(), Error> {
        let path = self.directory.join(allocation.attachment.file_name());
        let bytes = serde_json::to_vec(allocation)
            .map_err(io::Error::from)
            .map_err(fail("encode", &path))?;
        let written = disk::write_volatile(&path, disk::PUBLIC, &bytes[..]);
        written.map_err(|error| fail("write", &path)(error.into_cause()))
    }

    fn last_path(&self) -> PathBuf {
        self.directory.join("last")
    }

    /// Best effort: without this file, addresses are only reused sooner.
    fn write_last(&self) {
        let last: Vec<_> = self.ranges.iter().filter_map(|range| range.last).collect();
        let written = serde_json::to_vec(&last)
            .map_err(io::Error::from)
            .and_then(|bytes| {
                Ok(disk::write_volatile(
                    &self.last_path(),
                    disk::PUBLIC,
                    &bytes[..],
                )?)
            });
        if let Err(error) = written {
            tracing::debug!(%error, "cannot note the last address given out");
        }
    }

    fn read_last(&self, network: IpNet) -> Option<IpAddr> {
        let bytes = disk::read(&self.last_path()).ok()??;
        let all: Vec<IpAddr> = serde_json::from_slice(&bytes).ok()?;
        all.into_iter().find(|address| network.contains(address))
    }
}

/// Whether [`next_free`] could return the address.
fn is_assignable(network: IpNet, address: IpAddr) -> bool {
    offset(network, 2).is_some_and(|first| (first..network.broadcast()).contains(&address))
}

/// Skips the network address, the gateway (the first) and the last address.
fn next_free(range: &Range, used: &[&HashSet<IpAddr>]) -> Option<IpAddr> {
    let first = offset(range.network, 2)?;
    let end = number(range.network.broadcast());
    let size = end.saturating_sub(number(first));
    let start = range.last.map_or(number(first), |last| number(last) + 1);
    let candidate = |i: u128| {
        let wrapped = (start.wrapping_sub(number(first)).wrapping_add(i)) % size;
        address(number(first) + wrapped, range.network.addr().is_ipv6())
    };
    // One try more than there are used addresses must find a free one.
    let count: usize = used.iter().map(|addresses| addresses.len()).sum();
    let tries = size.min(count as u128 + 1);
    (0..tries)
        .map(candidate)
        .find(|address| !used.iter().any(|addresses| addresses.contains(address)))
}

/// The address at an index in the range; 1 is the node's own.
pub fn offset(network: IpNet, place: u128) -> Option<IpAddr> {
    let value = number(network.network()).checked_add(place)?;
    let address = address(value, network.addr().is_ipv6());
    network.contains(&address).then_some(address)
}

fn number(address: IpAddr) -> u128 {
    match address {
        IpAddr::V4(v4) => u128::from(u32::from(v4)),
        IpAddr::V6(v6) => u128::from(v6),
    }
}

fn address(number: u128, is_ipv6: bool) -> IpAddr {
    if is_ipv6 {
        std::net::Ipv6Addr::from(number).into()
    } else {
        std::net::Ipv4Addr::from(number as u32).into()
    }
}

fn remove(path: &Path) {
    if let Err(error) = fs::remove_file(path) {
        tracing::warn!(path = %path.display(), %error, "cannot remove");
    }
}

fn fail(what: &'static str, path: &Path) -> impl FnOnce(io::Error) -> Error + use<> {
    let path = path.display().to_string();
    move |source| Error::File { what, path, source }
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use super::*;

    fn scratch(name: &str) -> PathBuf {
        let path = std::env::temp_dir().join(format!("sampan-ipam-{name}-{}", std::process::id()));
        drop(fs::remove_dir_all(&path));
        path
    }

    fn open(directory: &Path, network: &str) -> Ipam {
        let mut ipam = Ipam::open(directory).unwrap();
        ipam.set_ranges(&[network.parse().unwrap()]);
        ipam
    }

    fn attachment(sandbox: &str) -> Attachment {
        Attachment::new(sandbox, "eth0").unwrap()
    }

    fn take(ipam: &mut Ipam, sandbox: &str) -> Result<String, Error> {
        take_again(ipam, sandbox, &FormerAddresses::default())
    }

    fn take_again(
        ipam: &mut Ipam,
        sandbox: &str,
        former: &FormerAddresses,
    ) -> Result<String, Error> {
        let attachment = attachment(sandbox);
        let describe = |addresses| Allocation {
            attachment: attachment.clone(),
            addresses,
            host_link: "sp0".into(),
            namespace: "/none".into(),
            pod: String::new(),
            port_mappings: vec![],
            docker: None,
        };
        let allocation = ipam.allocate(&attachment, former, describe)?;
        Ok(allocation.addresses[0].to_string())
    }

    #[test]
    fn addresses_are_unique_until_none_is_left_and_come_back() {
        let directory = scratch("full");
        let mut ipam = open(&directory, "10.42.0.0/29");
        let all: Vec<_> = (0..5)
            .map(|i| take(&mut ipam, &format!("s{i}")).unwrap())
            .collect();
        let expected = [
            "10.42.0.2",
            "10.42.0.3",
            "10.42.0.4",
            "10.42.0.5",
            "10.42.0.6",
        ];
        assert_eq!(all, expected);
        assert!(matches!(take(&mut ipam, "more"), Err(Error::Full(_))));
        assert_eq!(
            take(&mut ipam, "s3").unwrap(),
            "10.42.0.5",
            "a repeated ADD gets the same"
        );
        ipam.release(&attachment("s1")).unwrap();
        ipam.release(&attachment("s1")).unwrap();
        assert_eq!(take(&mut ipam, "more").unwrap(), "10.42.0.3");
    }

    #[test]
    fn a_freed_address_is_the_last_to_be_used_again_even_after_a_restart() {
        let directory = scratch("robin");
        let mut ipam = open(&directory, "10.42.0.0/28");
        assert_eq!(take(&mut ipam, "a").unwrap(), "10.42.0.2");
        ipam.release(&attachment("a")).unwrap();
        assert_eq!(take(&mut ipam, "b").unwrap(), "10.42.0.3");
        let mut ipam = open(&directory, "10.42.0.0/28");
        ipam.release(&attachment("b")).unwrap();
        assert_eq!(take(&mut ipam, "c").unwrap(), "10.42.0.4");
    }

    #[test]
    fn what_was_given_out_survives_a_kill_and_garbage_does_not() {
        let directory = scratch("kill");
        let mut ipam = open(&directory, "10.42.0.0/24");
        let kept = take(&mut ipam, "kept").unwrap();
        fs::write(directory.join("torn_eth0.json"), b"{\"sandbox\":").unwrap();
        fs::remove_file(directory.join("last")).unwrap();
        let unreadable = directory.join("unreadable_eth0.json");
        std::os::unix::fs::symlink(&unreadable, &unreadable).unwrap();
        let mut ipam = open(&directory, "10.42.0.0/24");
        assert_eq!(ipam.all().count(), 1);
        assert_ne!(take(&mut ipam, "other").unwrap(), kept);
        assert!(!directory.join("torn_eth0.json").exists());
        assert!(unreadable.is_symlink());
    }

    #[test]
    fn a_pod_gets_its_former_address_if_it_can_and_leaves_those_of_others() {
        let mut ipam = open(&scratch("former"), "10.42.0.0/29");
        for (sandbox, own, expected) in [
            ("free", "fd00::5 10.42.0.5", "10.42.0.5"),
            ("taken", "10.42.0.5", "10.42.0.3"),
            ("unassignable", "10.42.0.1 10.42.0.7 10.42.1.4", "10.42.0.4"),
            ("new", "", "10.42.0.6"),
            ("last", "", "10.42.0.2"),
        ] {
            let former = FormerAddresses {
                own: own
                    .split_whitespace()
                    .map(|one| one.parse().unwrap())
                    .collect(),
                others: HashSet::from([[10, 42, 0, 2].into()]),
            };
            assert_eq!(
                take_again(&mut ipam, sandbox, &former).unwrap(),
                expected,
                "{sandbox}"
            );
        }
    }

    #[test]
    fn ipv6_ranges_count_too() {
        let directory = scratch("six");
        let mut ipam = open(&directory, "fd00:42::/64");
        assert_eq!(take(&mut ipam, "a").unwrap(), "fd00:42::2");
        assert_eq!(take(&mut ipam, "b").unwrap(), "fd00:42::3");
    }

    #[test]
    fn names_that_would_leave_the_directory_are_refused() {
        for bad in ["", "../x", "a/b", ".hidden", "a b"] {
            assert!(Attachment::new(bad, "eth0").is_err(), "{bad:?}");
            assert!(Attachment::new("ok", bad).is_err(), "{bad:?}");
        }
    }
}
