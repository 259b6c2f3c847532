//! Limits the memory of all Pods together to what the machine can spare.
//!
//! Without such a limit, the kernel drops the code pages of every program before it kills a leaking container, and the
//! machine thrashes for minutes. With it, the OOM killer acts among the Pods while the host still has its code in memory.
//! The limit follows what the host uses, and takes nothing from the node's allocatable memory.

use super::{Cgroups, Error, Resources, Version};
use crate::machine::Memory;

const MIB: u64 = 1 << 20;
/// The code of Sampan, containerd, the shims and the init system fits into this.
const MIN_HEADROOM: u64 = 96 * MIB;
const MAX_HEADROOM: u64 = 256 * MIB;
/// The limit is a multiple of this, so that it is rarely written.
const STEP: u64 = 8 * MIB;
/// Major page faults in a second; an SD card serves a few hundred.
const THRASHING_FAULTS: u64 = 20;
const ZFS_STATS: &str = "/proc/spl/kstat/zfs/arcstats";

/// What is left for all Pods together.
#[derive(Debug, Clone, Copy)]
pub struct MemoryRoom {
    pub bytes: u64,
    pub is_exhausted: bool,
    /// How often the kernel has found no room. Version 1 does not count that.
    pub oom_events: u64,
    used: u64,
    limit: u64,
}

/// All values are in bytes.
#[derive(Debug, Clone, Copy)]
struct Observed {
    total: u64,
    available: u64,
    /// What the Pods hold and the kernel cannot reclaim.
    pods: u64,
    limit: Option<u64>,
}

fn headroom(total: u64) -> u64 {
    (total / 8).clamp(MIN_HEADROOM, MAX_HEADROOM).min(total / 4)
}

/// Whether the Pods have too little room left for their own code. The kernel would reread it from disk for minutes.
fn is_thrashing(total: u64, room: u64, faults_per_second: impl FnOnce() -> u64) -> bool {
    room < STEP || (room < headroom(total) / 4 && faults_per_second() >= THRASHING_FAULTS)
}

fn limit_for(seen: Observed) -> u64 {
    let headroom = headroom(seen.total);
    let spare = (seen.pods + seen.available).saturating_sub(headroom);

    // Lowering the limit must not kill what runs. This floor never raises it, or a slow leak would push it up.
    let floor = (seen.pods + headroom).min(seen.limit.unwrap_or(u64::MAX));
    spare.max(floor).next_multiple_of(STEP)
}

/// ZFS gives its cache back under pressure, but the kernel does not count that as available.
fn reclaimable_zfs_cache(stats: &str) -> u64 {
    let value = |name: &str| {
        let line = stats
            .lines()
            .find(|line| line.split(' ').next() == Some(name));
        line.and_then(|line| line.rsplit(' ').next()?.parse::<u64>().ok())
            .unwrap_or(0)
    };
    value("size").saturating_sub(value("c_min"))
}

impl Cgroups {
    /// Adjusts the limit, or lifts it. It is on the cgroup above `kubepods`, whose own limit stands for reserved memory.
    pub fn guard_memory(&self, is_enabled: bool) -> Result<Option<MemoryRoom>, Error> {
        let (usage, machine) = (self.usage(&self.top), Memory::read());
        let Some(pods) = usage
            .unreclaimable_bytes
            .filter(|_| machine.total_bytes > 0)
        else {
            return Ok(None);
        };
        let zfs = std::fs::read_to_string(ZFS_STATS).unwrap_or_default();
        let seen = Observed {
            total: machine.total_bytes,
            available: machine.available_bytes + reclaimable_zfs_cache(&zfs),
            pods,
            limit: usage.memory_limit_bytes,
        };

        let limit = is_enabled.then(|| limit_for(seen));
        let room = limit.map_or(u64::MAX, |limit| limit.saturating_sub(pods));
        if limit != seen.limit {
            self.limit_memory(limit)?;
        }
        Ok(limit.map(|limit| MemoryRoom {
            bytes: room,
            is_exhausted: is_thrashing(seen.total, room, || self.major_fault_rate()),
            oom_events: super::usage::own_oom_events(&self.hierarchy, &self.top),
            used: pods,
            limit,
        }))
    }

    /// Under a limit that reclaim cannot meet, the kernel chooses a victim at once. Version 1 refuses such a limit.
    pub fn invoke_oom_killer(&self, room: MemoryRoom) -> Result<(), Error> {
        if self.version() != Version::V2 {
            return Ok(());
        }
        tracing::warn!(
            used = room.used,
            "the Pods have used up the node's memory; invoking the OOM killer"
        );
        self.limit_memory(Some(room.used.saturating_sub(MIB)))?;
        self.limit_memory(Some(room.limit))
    }

    /// Blocks for a second.
    fn major_fault_rate(&self) -> u64 {
        let faults = || self.usage(&self.top).major_page_faults.unwrap_or(0);
        let before = faults();
        std::thread::sleep(std::time::Duration::from_secs(1));
        faults().saturating_sub(before)
    }

    fn limit_memory(&self, limit: Option<u64>) -> Result<(), Error> {
        let resources = Resources {
            memory_limit: Some(limit.unwrap_or(0).cast_signed()),
            ..Resources::default()
        };
        self.hierarchy.apply(&self.top, &resources)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_limit_spares_the_host_and_what_already_runs() {
        for (scene, [total, available, pods], limit, expected) in [
            ("an idle board", [464, 320, 0], None, 224),
            ("a leak does not raise it", [464, 104, 216], Some(224), 224),
            ("the host grows", [464, 240, 16], Some(224), 160),
            ("the host shrinks", [464, 304, 16], Some(160), 224),
            ("the host takes everything", [464, 8, 64], Some(224), 160),
            (
                "the node was full before it had a limit",
                [464, 24, 296],
                None,
                392,
            ),
            ("a large machine", [16_000, 7000, 8000], None, 14_744),
        ] {
            let seen = Observed {
                total: total * MIB,
                available: available * MIB,
                pods: pods * MIB,
                limit: limit.map(|limit: u64| limit * MIB),
            };
            assert_eq!(limit_for(seen) / MIB, expected, "{scene}");
        }
    }

    #[test]
    fn only_pods_without_room_for_their_code_thrash() {
        for (room, faults, expected) in [
            (1, 0, true),
            (16, 200, true),
            (16, 2, false),
            (64, 200, false),
        ] {
            assert_eq!(
                is_thrashing(464 * MIB, room * MIB, || faults),
                expected,
                "{room} MiB, {faults} faults"
            );
        }
    }

    #[test]
    fn the_cache_of_zfs_counts_down_to_its_minimum() {
        let stats = "name  type data\nc_min   4    100\ndata_size   4    7\nsize    4    900\n";
        assert_eq!(reclaimable_zfs_cache(stats), 800);
        assert_eq!(reclaimable_zfs_cache(""), 0);
    }
}
