//! Reads `/proc/drbd`, and a block device's statistics.

use super::{Error, read_required};
use crate::protocol::{Device, Disk, Link};

pub(super) const PATH: &str = "/proc/drbd";

pub(super) fn read() -> Result<String, Error> {
    read_required(PATH.as_ref())
}

pub(super) fn parse(text: &str, minor: u16) -> Option<Device> {
    let start = format!("{minor}: cs:");
    let mut lines = text
        .lines()
        .skip_while(|line| !line.trim_start().starts_with(&start));
    let (states, counters) = (lines.next()?, lines.next().unwrap_or_default());
    let field = |name: &str| {
        states
            .split(' ')
            .find_map(|word| word.strip_prefix(name))
            .unwrap_or_default()
    };
    let (role, peer_role) = field("ro:").split_once('/').unwrap_or_default();
    let (own_disk, peer_disk) = field("ds:").split_once('/').unwrap_or_default();

    let mut device = Device {
        link: link(field("cs:")),
        primary: role == "Primary",
        peer_primary: peer_role == "Primary",
        disk: disk(own_disk),
        peer_disk: disk(peer_disk),
        frozen: states
            .rsplit(' ')
            .next()
            .is_some_and(|flags| flags.starts_with('s')),
        ..Device::default()
    };
    device.differs = device.is_synchronised() && !counters.ends_with(" oos:0");
    Some(device)
}

/// Which side has paused the resync of a device.
#[derive(Debug, Default, PartialEq, Eq)]
pub(super) struct Pauses {
    pub(super) own: bool,
    pub(super) peer: bool,
}

pub(super) fn parse_pauses(text: &str, minor: u16) -> Pauses {
    let start = format!("{minor}: cs:");
    let states = text
        .lines()
        .find(|line| line.trim_start().starts_with(&start));
    let flags = states.and_then(|line| line.rsplit(' ').next());
    let flag = |index: usize| flags?.chars().nth(index);
    Pauses {
        own: flag(3) == Some('u'),
        peer: flag(2) == Some('p'),
    }
}

#[derive(Debug, PartialEq, Eq)]
pub(super) struct Requests {
    pub(super) completed: u64,
    pub(super) in_flight: u64,
}

/// Parses `/sys/block/DEVICE/stat`.
pub(super) fn parse_requests(text: &str) -> Requests {
    let field = |index| {
        let word = text.split_whitespace().nth(index);
        word.and_then(|word| word.parse().ok()).unwrap_or(0)
    };
    Requests {
        completed: field(0) + field(4),
        in_flight: field(8),
    }
}

fn link(name: &str) -> Link {
    match name {
        "StandAlone" | "Unconfigured" => Link::StandAlone,
        "Connected" => Link::Connected,
        "VerifyS" | "VerifyT" => Link::Comparing,
        _ if name.contains("Sync") || name.starts_with("WFBitMap") => Link::Resyncing,
        _ => Link::Connecting,
    }
}

fn disk(name: &str) -> Disk {
    match name {
        "UpToDate" => Disk::UpToDate,
        "Consistent" => Disk::Consistent,
        "Outdated" => Disk::Outdated,
        "Inconsistent" => Disk::Inconsistent,
        "Diskless" | "Failed" => Disk::Diskless,
        _ => Disk::Unknown,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn reads_and_writes_count_as_completed() {
        let text = "  120  0  960  31   45  0  360  77   3  80  108  0  0  0  0  9  12\n";
        let expected = Requests {
            completed: 165,
            in_flight: 3,
        };
        assert_eq!(parse_requests(text), expected);
    }

    #[test]
    fn a_pause_is_read_for_each_side() {
        let text = " 1: cs:Connected ro:Primary/Secondary ds:UpToDate/UpToDate C r--u--
 2: cs:Unconfigured
 3: cs:Connected ro:Secondary/Primary ds:UpToDate/UpToDate C r-p---
13: cs:Connected ro:Secondary/Primary ds:UpToDate/UpToDate C r-----
";
        for (minor, own, peer) in [
            (1, true, false),
            (2, false, false),
            (3, false, true),
            (4, false, false),
            (13, false, false),
        ] {
            assert_eq!(parse_pauses(text, minor), Pauses { own, peer }, "{minor}");
        }
    }

    #[test]
    fn each_device_is_read_from_its_own_lines() {
        let text = "version: 8.4.11 (api:1/proto:86-101)

 1: cs:WFConnection ro:Primary/Unknown ds:UpToDate/DUnknown C s-----
    ns:8 nr:0 ep:1 wo:f oos:4
 2: cs:Unconfigured
 3: cs:StandAlone ro:Primary/Unknown ds:UpToDate/Outdated   r----s
    ns:8 nr:0 ep:1 wo:f oos:40
10: cs:Connected ro:Secondary/Primary ds:UpToDate/UpToDate C r-----
    ns:0 nr:8 ep:1 wo:f oos:40
";
        let summary = |minor| {
            parse(text, minor).map(|one| {
                (
                    one.link,
                    one.is_attached(),
                    one.is_writable(),
                    one.frozen,
                    one.differs,
                )
            })
        };
        assert_eq!(summary(0), None);
        assert_eq!(
            summary(1),
            Some((Link::Connecting, true, false, true, false))
        );
        assert_eq!(
            summary(2),
            Some((Link::StandAlone, false, false, false, false))
        );
        assert_eq!(
            summary(3),
            Some((Link::StandAlone, true, true, false, false))
        );
        assert_eq!(
            summary(10),
            Some((Link::Connected, true, false, false, true))
        );
    }
}
