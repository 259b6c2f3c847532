//! Disk and network counters of a cgroup.

use super::driver::{Hierarchy, Version};
use std::collections::BTreeMap;
use std::fs;

#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct DiskIo {
    pub read_bytes: u64,
    pub written_bytes: u64,
    pub reads: u64,
    pub writes: u64,
}

/// One direction of a network interface.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct Traffic {
    pub bytes: u64,
    pub packets: u64,
    pub errors: u64,
    pub dropped: u64,
}

#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct InterfaceIo {
    pub received: Traffic,
    pub sent: Traffic,
}

fn read(hierarchy: &Hierarchy, controller: &str, path: &str, file: &str) -> String {
    let directory = hierarchy.directory(controller, path);
    directory
        .and_then(|directory| fs::read_to_string(directory.join(file)).ok())
        .unwrap_or_default()
}

/// By device, such as `/dev/sda`.
pub fn disks(hierarchy: &Hierarchy, path: &str) -> BTreeMap<String, DiskIo> {
    let blkio = |file| read(hierarchy, "blkio", path, file);
    let by_number = match hierarchy.version() {
        Version::V1 => disks_v1(
            &blkio("blkio.throttle.io_service_bytes"),
            &blkio("blkio.throttle.io_serviced"),
        ),
        Version::V2 => disks_v2(&read(hierarchy, "io", path, "io.stat")),
    };
    let named = by_number.into_iter().filter_map(|(number, io)| {
        let link = fs::read_link(format!("/sys/dev/block/{number}")).ok()?;
        Some((format!("/dev/{}", link.file_name()?.display()), io))
    });
    named.collect()
}

/// Lines of `8:0 Read 4096`.
fn disks_v1(bytes: &str, operations: &str) -> BTreeMap<String, DiskIo> {
    let mut all = BTreeMap::<String, DiskIo>::new();
    for (text, is_bytes) in [(bytes, true), (operations, false)] {
        for line in text.lines() {
            let [device, kind, count] = line.split(' ').collect::<Vec<_>>()[..] else {
                continue;
            };
            let io = all.entry(device.to_owned()).or_default();
            *match (kind, is_bytes) {
                ("Read", true) => &mut io.read_bytes,
                ("Write", true) => &mut io.written_bytes,
                ("Read", false) => &mut io.reads,
                ("Write", false) => &mut io.writes,
                _ => continue,
            } = count.parse().unwrap_or(0);
        }
    }
    all
}

/// Lines of `8:0 rbytes=4096 wbytes=0 rios=1 wios=0`.
fn disks_v2(text: &str) -> BTreeMap<String, DiskIo> {
    let disk = |line: &str| {
        let count = |key| {
            line.split(' ')
                .find_map(|word| word.strip_prefix(key)?.parse().ok())
        };
        let io = DiskIo {
            read_bytes: count("rbytes=")?,
            written_bytes: count("wbytes=")?,
            reads: count("rios=")?,
            writes: count("wios=")?,
        };
        Some((line.split(' ').next()?.to_owned(), io))
    };
    text.lines().filter_map(disk).collect()
}

/// `eth0` in the network namespace of the cgroup's processes.
pub fn network(hierarchy: &Hierarchy, path: &str) -> Option<InterfaceIo> {
    let processes = read(hierarchy, "cpu", path, "cgroup.procs");
    let mut tables = processes
        .lines()
        .flat_map(|pid| fs::read_to_string(format!("/proc/{pid}/net/dev")));
    eth0(&tables.next()?)
}

fn eth0(table: &str) -> Option<InterfaceIo> {
    let line = table
        .lines()
        .find_map(|line| line.trim_start().strip_prefix("eth0:"))?;
    let counts: Vec<u64> = line.split_whitespace().flat_map(str::parse).collect();
    let traffic = |from: usize| {
        let [bytes, packets, errors, dropped] = *counts.get(from..)?.first_chunk()?;
        Some(Traffic {
            bytes,
            packets,
            errors,
            dropped,
        })
    };
    Some(InterfaceIo {
        received: traffic(0)?,
        sent: traffic(8)?,
    })
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use super::*;

    #[test]
    fn both_cgroup_versions_give_the_same_disk_counters() {
        let wanted = [(
            "8:0".to_owned(),
            DiskIo {
                read_bytes: 1,
                written_bytes: 2,
                reads: 3,
                writes: 4,
            },
        )]
        .into();
        assert_eq!(
            disks_v2("8:16 \n8:0 rbytes=1 wbytes=2 rios=3 wios=4 dbytes=0 dios=0\n"),
            wanted
        );
        assert_eq!(
            disks_v1(
                "8:0 Read 1\n8:0 Write 2\n8:0 Total 3\nTotal 3\n",
                "8:0 Read 3\n8:0 Write 4\n"
            ),
            wanted
        );
    }

    #[test]
    fn both_directions_of_eth0_are_read() {
        let io = eth0(
            "    lo: 9 9 9 9 9 9 9 9 9 9 9 9 9 9 9 9\n  eth0: 1 2 3 4 0 0 0 0 5 6 7 8 0 0 0 0\n",
        )
        .unwrap();
        assert_eq!(
            (
                io.received.bytes,
                io.received.dropped,
                io.sent.packets,
                io.sent.errors
            ),
            (1, 4, 6, 7)
        );
    }
}
