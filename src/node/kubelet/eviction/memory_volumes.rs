//! Evicts a Pod whose `medium: Memory` volumes have used up the node's memory. The OOM killer counts only what processes
//! hold, so it would kill every bystander and free none of those files.

use std::sync::Arc;

use k8s_openapi::api::core::v1::Pod;
use sampan_reasons::kubelet::LOW_ON_RESOURCE;

use super::rank::{EVICTED, IMMEDIATE};
use crate::cgroup::resources::request;
use crate::cgroup::{Cgroups, Error};
use crate::context::Context;
use crate::manager::PodViews;
use crate::plan::Verdict;
use crate::{pod, qos};

const TMPFS_MAGIC: u32 = 0x0102_1994;

/// A Pod's memory, in bytes.
#[derive(Debug, Clone, Copy)]
struct MemoryUse {
    volumes: u64,
    processes: u64,
    requested: u64,
}

impl MemoryUse {
    fn measure(context: &Context, cgroups: &Cgroups, pod: &Pod) -> Self {
        let dirs = context.dirs.of(pod);
        let declared = pod::spec(pod).volumes.iter().flatten();
        let volumes = declared
            .filter(|volume| {
                volume
                    .empty_dir
                    .as_ref()
                    .is_some_and(|source| source.medium.as_deref() == Some("Memory"))
            })
            .filter_map(|volume| {
                rustix::fs::statfs(dirs.volume("kubernetes.io~empty-dir", &volume.name)).ok()
            })
            // One that is not mounted yet would show the data disk.
            .filter(|found| u32::try_from(found.f_type) == Ok(TMPFS_MAGIC))
            .map(|found| {
                found.f_blocks.saturating_sub(found.f_bfree)
                    * u64::try_from(found.f_bsize).unwrap_or(0)
            })
            .sum::<u64>();
        let total = cgroups
            .pod_usage(qos::class(pod), pod::uid(pod))
            .unreclaimable_bytes
            .unwrap_or(0);
        Self {
            volumes: volumes.min(total),
            processes: total.saturating_sub(volumes),
            requested: u64::try_from(request(pod, "memory").value()).unwrap_or(0),
        }
    }

    /// What the volumes and the processes use above the request, which covers the processes first.
    fn excess(&self) -> (u64, u64) {
        (
            self.volumes
                .saturating_sub(self.requested.saturating_sub(self.processes)),
            self.processes.saturating_sub(self.requested),
        )
    }
}

/// The position of the Pod whose volumes are the largest use above requests. What is `free` after an OOM kill was the
/// victim's, so a leak that has just ended or begun again still counts.
fn culprit(all: &[MemoryUse], free: u64) -> Option<usize> {
    let largest_other = free + all.iter().map(|one| one.excess().1).max()?;
    let (position, largest) = all
        .iter()
        .enumerate()
        .max_by_key(|(_, one)| one.excess().0)?;
    (largest.excess().0 > largest_other).then_some(position)
}

/// Adjusts the limit of all Pods, and ends a shortage: by the OOM killer, or by the eviction that it returns. Blocking.
pub(super) fn relieve(
    context: &Context,
    views: &PodViews,
    oom_events: &mut Option<u64>,
) -> Result<Option<(Arc<Pod>, Verdict)>, Error> {
    let Some(cgroups) = &context.cgroups else {
        return Ok(None);
    };
    let Some(room) = cgroups.guard_memory(context.settings.memory_guard)? else {
        return Ok(None);
    };
    let has_killed = oom_events
        .replace(room.oom_events)
        .is_some_and(|before| before < room.oom_events);
    if !has_killed && !room.is_exhausted {
        return Ok(None);
    }

    let mut active = views.all();
    active.retain(|view| !view.has_finished());
    let uses = Vec::from_iter(
        active
            .iter()
            .map(|view| MemoryUse::measure(context, cgroups, &view.pod)),
    );
    let Some(position) =
        culprit(&uses, room.bytes).filter(|position| !pod::is_critical(&active[*position].pod))
    else {
        if room.is_exhausted {
            cgroups.invoke_oom_killer(room)?;
        }
        return Ok(None);
    };
    let details = format!(
        "Its volumes in memory held {}Mi; lower their sizeLimit, or put them on disk. ",
        uses[position].volumes >> 20
    );
    let verdict = Verdict {
        reason: EVICTED.to_owned(),
        message: LOW_ON_RESOURCE.format([&"memory", &details]),
        refused: false,
        grace: Some(IMMEDIATE),
        is_disruption: true,
    };
    Ok(Some((active.swap_remove(position).pod, verdict)))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_volumes_that_are_the_largest_use_above_requests_cost_their_pod() {
        for (case, pods, free, expected) in [
            ("a full volume", [(0, 60, 0), (200, 1, 0)], 0, Some(1)),
            (
                "a bystander was killed",
                [(0, 0, 0), (200, 1, 0)],
                60,
                Some(1),
            ),
            (
                "a large app within its request",
                [(0, 500, 512), (200, 1, 0)],
                0,
                Some(1),
            ),
            (
                "a leak that has restarted",
                [(0, 125, 0), (150, 1, 0)],
                125,
                None,
            ),
            ("a leak", [(0, 200, 0), (60, 1, 0)], 0, None),
            ("a leak that was killed", [(0, 0, 0), (60, 1, 0)], 200, None),
            (
                "a leak beside its own volume",
                [(0, 1, 0), (60, 200, 0)],
                0,
                None,
            ),
            (
                "a volume within its request",
                [(0, 0, 0), (200, 1, 256)],
                0,
                None,
            ),
        ] {
            let uses = pods.map(|(volumes, processes, requested)| MemoryUse {
                volumes,
                processes,
                requested,
            });
            assert_eq!(culprit(&uses, free), expected, "{case}");
        }
    }
}
