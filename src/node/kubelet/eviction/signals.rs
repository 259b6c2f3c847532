//! Measures the eviction signals. Blocking.

use super::thresholds::{Observation, Observations, Signal};
use crate::cgroup::Cgroups;
use crate::machine::{Disk, Memory};
use std::path::Path;

pub fn observe(node_fs: &Path, image_fs: &Path, cgroups: Option<&Cgroups>) -> Observations {
    let mut all = Observations::from([(Signal::Memory, memory(cgroups))]);
    all.extend(pids().map(|pids| (Signal::Pids, pids)));
    for (path, bytes, inodes) in [
        (node_fs, Signal::NodeFs, Signal::NodeFsInodes),
        (image_fs, Signal::ImageFs, Signal::ImageFsInodes),
    ] {
        if let Ok(disk) = Disk::read(path) {
            let (available, capacity) = (disk.available_bytes, disk.capacity_bytes);
            all.insert(
                bytes,
                Observation {
                    available,
                    capacity,
                },
            );
            let (available, capacity) = (disk.inodes_free, disk.inodes);
            all.insert(
                inodes,
                Observation {
                    available,
                    capacity,
                },
            );
        }
    }
    all
}

/// With reserved memory the Pods reach the limit of their cgroup before the machine runs out.
fn memory(cgroups: Option<&Cgroups>) -> Observation {
    let machine = Memory::read();
    let pods = cgroups.map(|cgroups| cgroups.usage(cgroups.kubepods()));
    let left = pods.and_then(|pods| {
        Some(
            pods.memory_limit_bytes?
                .saturating_sub(pods.working_set_bytes?),
        )
    });
    Observation {
        available: machine.available_bytes.min(left.unwrap_or(u64::MAX)),
        capacity: machine.total_bytes,
    }
}

fn pids() -> Option<Observation> {
    let read = |path| std::fs::read_to_string(path).ok();
    let limits = ["/proc/sys/kernel/pid_max", "/proc/sys/kernel/threads-max"].into_iter();
    let capacity: u64 = limits
        .filter_map(|path| read(path)?.trim().parse().ok())
        .min()?;
    // `0.10 0.20 0.30 RUNNING/ALL LAST_PID`
    let load = read("/proc/loadavg")?;
    let threads = load.split_once('/')?.1.split(' ').next()?.parse().ok()?;
    let available = capacity.saturating_sub(threads);
    Some(Observation {
        available,
        capacity,
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn this_machine_is_measured_and_a_missing_directory_is_not() {
        let seen = observe(&std::env::temp_dir(), Path::new("/nowhere"), None);
        for signal in [Signal::Memory, Signal::NodeFs, Signal::Pids] {
            assert!(
                (1..seen[&signal].capacity).contains(&seen[&signal].available),
                "{seen:?}"
            );
        }
        assert!(!seen.contains_key(&Signal::ImageFs));
    }
}
