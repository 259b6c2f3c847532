//! Reads usage from cgroups and file systems. Blocking.

use std::sync::Arc;
use std::time::SystemTime;

use k8s_openapi::api::core::v1::{ContainerStatus, Pod};
use sampan_util::mountinfo::{self, MountInfo};

use super::{ContainerUsage, Detail, NodeUsage, PodUsage, StatsSnapshot};
use crate::cgroup::{Cgroups, Usage, io};
use crate::{disk_usage, pod, qos};

/// A larger writable layer is left to the runtime, which measures it in the background.
const MAX_LAYER_INODES: u64 = 200;

/// Has every running container, whether or not it could be measured.
pub(super) fn read(cgroups: Option<&Cgroups>, known: &[Arc<Pod>], detail: Detail) -> StatsSnapshot {
    let time = SystemTime::now();
    let mounts = match detail {
        Detail::All => mountinfo::read().unwrap_or_default(),
        Detail::Names | Detail::CpuAndMemory => Vec::new(),
    };

    let mut pods = Vec::new();
    for known in known {
        let mut figures = unmeasured_pod(known, time);
        // As upstream, a Pod without a running container is left out.
        if figures.containers.is_empty() {
            continue;
        }
        if let Some(cgroups) = cgroups.filter(|_| detail != Detail::Names) {
            add_counters(cgroups, known, &mut figures, detail);
        }
        for container in &mut figures.containers {
            add_layer(&mounts, container);
        }
        pods.push(figures);
    }

    let node = cgroups.map(|cgroups| NodeUsage {
        usage: cgroups.usage("/"),
        nano_cores: None,
        pods: cgroups.usage(cgroups.kubepods()),
    });
    let node = node.unwrap_or_default();
    StatsSnapshot { time, node, pods }
}

fn unmeasured_pod(known: &Pod, time: SystemTime) -> PodUsage {
    let status = known.status.as_ref();
    let statuses = status.into_iter().flat_map(|status| {
        let lists = [
            &status.init_container_statuses,
            &status.container_statuses,
            &status.ephemeral_container_statuses,
        ];
        lists.into_iter().flatten().flatten()
    });
    let started = status.and_then(|status| status.start_time.as_ref());

    PodUsage {
        namespace: pod::namespace(known).to_owned(),
        name: pod::name(known).to_owned(),
        uid: pod::uid(known).to_owned(),
        started: started.map(|time| time.0.into()),
        time,
        usage: Usage::default(),
        nano_cores: None,
        network: None,
        sandbox_id: String::new(),
        containers: statuses
            .filter_map(|status| unmeasured_container(known, status))
            .collect(),
        claims: pod::used_volumes(known)
            .filter_map(|volume| Some((volume.name.clone(), pod::claim_name(known, volume)?)))
            .collect(),
    }
}

/// `None` unless it runs.
fn unmeasured_container(known: &Pod, status: &ContainerStatus) -> Option<ContainerUsage> {
    let running = status.state.as_ref()?.running.as_ref()?;
    let (_, id) = status.container_id.as_ref()?.split_once("://")?;
    let (_, container) = pod::find_container(known, &status.name)?;
    Some(ContainerUsage {
        id: id.to_owned(),
        name: status.name.clone(),
        image: container.image.clone().unwrap_or_default(),
        started: running.started_at.as_ref().map(|time| time.0.into()),
        ..ContainerUsage::default()
    })
}

fn add_counters(cgroups: &Cgroups, known: &Pod, figures: &mut PodUsage, detail: Detail) {
    let pod_path = cgroups.pod_path(qos::class(known), pod::uid(known));
    figures.usage = cgroups.usage(&pod_path);
    // Another runtime may keep its containers in a virtual machine or a sandbox, where only it can tell them apart.
    let has_default_runtime = pod::spec(known).runtime_class_name.is_none();

    for container in &mut figures.containers {
        let Some(path) = cgroups.container_path(&pod_path, &container.id) else {
            continue;
        };
        let usage = cgroups.usage(&path);
        let is_measured = has_default_runtime && usage.cpu_nanos.is_some();
        container.time = is_measured.then(SystemTime::now);
        container.usage = without_empty_periods(usage);
        if detail != Detail::All {
            continue;
        }

        container.oom_kills = cgroups.oom_kills(&path);
        container.disks = io::disks(cgroups.hierarchy(), &path);
        if figures.network.is_none() && !pod::is_host_network(known) {
            figures.network = io::network(cgroups.hierarchy(), &path);
        }
    }
}

/// Without a CPU limit there are no periods, and dashboards would divide by zero.
fn without_empty_periods(usage: Usage) -> Usage {
    if usage.cpu_periods.is_some_and(|periods| periods > 0) {
        return usage;
    }
    Usage {
        cpu_periods: None,
        throttled_periods: None,
        throttled_nanos: None,
        ..usage
    }
}

fn add_layer(mounts: &[MountInfo], container: &mut ContainerUsage) {
    let layer = disk_usage::upper_dir(mounts, &container.id);
    let size = layer.and_then(|layer| disk_usage::size_within(layer, MAX_LAYER_INODES));
    container.rootfs_bytes = size.map(|size| size.bytes);
    container.rootfs_inodes = size.map(|size| size.inodes);
}
