//! Asks the runtime for what the kernel has not told about containers.

use std::time::{Duration, SystemTime};

use futures_util::future::try_join_all;
use sampan_cri::Runtime;
use sampan_cri::runtime::v1::{
    ContainerStats, ContainerStatsFilter, ListContainerStatsRequest, UInt64Value,
};

use super::{ContainerUsage, Detail, PodUsage};
use crate::server::HttpError;

/// Removes the containers that have ended meanwhile, and the Pods that then have none.
pub(super) async fn complete(
    runtime: &Runtime,
    pods: &mut Vec<PodUsage>,
    detail: Detail,
) -> Result<(), HttpError> {
    let containers = pods.iter_mut().flat_map(|pod| &mut pod.containers);
    let lacking = containers.filter(|container| {
        container.time.is_none() || (detail == Detail::All && container.rootfs_bytes.is_none())
    });
    try_join_all(lacking.map(|container| ask(runtime, container))).await?;

    for pod in pods.iter_mut() {
        pod.containers.retain(|container| container.time.is_some());
    }
    pods.retain(|pod| !pod.containers.is_empty());
    Ok(())
}

async fn ask(runtime: &Runtime, container: &mut ContainerUsage) -> Result<(), HttpError> {
    let filter = Some(ContainerStatsFilter {
        id: container.id.clone(),
        ..ContainerStatsFilter::default()
    });
    let reply = runtime.list_container_stats(ListContainerStatsRequest { filter });
    if let Some(stats) = reply.await?.stats.first() {
        fill_in(container, stats);
    }
    Ok(())
}

fn fill_in(container: &mut ContainerUsage, stats: &ContainerStats) {
    let value = |value: Option<UInt64Value>| value.map(|value| value.value);
    if let (None, Some(layer)) = (container.rootfs_bytes, &stats.writable_layer) {
        container.rootfs_bytes = value(layer.used_bytes);
        container.rootfs_inodes = value(layer.inodes_used);
    }

    // The runtime also lists some containers that have ended, without these figures.
    let (None, Some(cpu)) = (container.time, &stats.cpu) else {
        return;
    };
    let nanos = u64::try_from(cpu.timestamp).ok().filter(|nanos| *nanos > 0);
    container.time = nanos.map(|nanos| SystemTime::UNIX_EPOCH + Duration::from_nanos(nanos));

    let (usage, memory) = (&mut container.usage, stats.memory.unwrap_or_default());
    usage.cpu_nanos = value(cpu.usage_core_nano_seconds);
    usage.memory_bytes = value(memory.usage_bytes);
    usage.working_set_bytes = value(memory.working_set_bytes);
    usage.rss_bytes = value(memory.rss_bytes);
    usage.page_faults = value(memory.page_faults);
    usage.major_page_faults = value(memory.major_page_faults);
}
