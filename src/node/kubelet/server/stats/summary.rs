//! `/stats/summary`.

use std::collections::BTreeMap;
use std::path::Path;
use std::time::SystemTime;

use sampan_cri::runtime::v1::{FilesystemUsage, ImageFsInfoRequest};
use serde_json::{Value, json};

use super::{ContainerUsage, Detail, PodUsage, StatsSnapshot};
use crate::cgroup::Usage;
use crate::machine::{Disk, Memory};
use crate::server::{HttpError, ServerContext, ServerState, volume_stats};

/// Fails while the runtime is down, which is how `sampan why` notices that before the Node's condition changes.
pub(in crate::server) async fn read(
    context: &ServerContext,
    detail: Detail,
) -> Result<Value, HttpError> {
    let state = &context.state;
    let reply = state.images.image_fs_info(ImageFsInfoRequest {}).await?;
    let images = reply.image_filesystems.into_iter().next();
    let figures = context.stats.collect(state, detail).await?;

    let pods = figures.pods.iter();
    let pods: Vec<Value> = if detail == Detail::Names {
        pods.map(|pod| json!({"podRef": pod_reference(pod)}))
            .collect()
    } else {
        let disks = volume_stats::read(state.lookup.claims()).await;
        pods.map(|pod| pod_summary(pod, &disks)).collect()
    };
    let node = node_summary(state, &figures, &images.unwrap_or_default());
    Ok(Value::from_iter([("node", node), ("pods", pods.into())]))
}

fn node_summary(state: &ServerState, figures: &StatsSnapshot, images: &FilesystemUsage) -> Value {
    let node = &figures.node;
    let machine = &state.machine;
    let data_disk = Disk::read(&state.data_dir).unwrap_or_default();
    let disk = disk_summary(figures.time, &data_disk, Some(data_disk.used_bytes));
    let image_disk = images.fs_id.as_ref();
    let image_disk = image_disk.and_then(|id| Disk::read(Path::new(&id.mountpoint)).ok());
    let image_bytes = images.used_bytes.map(|used| used.value);
    let image = disk_summary(figures.time, &image_disk.unwrap_or(data_disk), image_bytes);
    let mut memory = memory_summary(figures.time, &node.usage);
    memory["availableBytes"] = json!(Memory::read().available_bytes);
    json!({
        "nodeName": state.node_name,
        "startTime": timestamp(machine.booted),
        "systemContainers": [{
            "name": "pods",
            "startTime": timestamp(machine.booted),
            "cpu": cpu_summary(figures.time, &node.pods, None),
            "memory": memory_summary(figures.time, &node.pods),
        }],
        "cpu": cpu_summary(figures.time, &node.usage, node.nano_cores),
        "memory": memory,
        "fs": disk,
        "runtime": {"imageFs": image, "containerFs": image},
        "rlimit": {
            "time": timestamp(figures.time),
            "maxpid": machine.max_pids,
            "curproc": running_processes(),
        },
    })
}

fn pod_reference(pod: &PodUsage) -> Value {
    json!({"name": pod.name, "namespace": pod.namespace, "uid": pod.uid})
}

/// `disks` are those of the mounted claims, by namespace and name.
fn pod_summary(pod: &PodUsage, disks: &BTreeMap<(String, String), Disk>) -> Value {
    let containers: Vec<Value> = pod.containers.iter().map(container_summary).collect();
    let mut summary = json!({
        "podRef": pod_reference(pod),
        "startTime": pod.started.map(timestamp),
        "containers": containers,
        "cpu": cpu_summary(pod.time, &pod.usage, pod.nano_cores),
        "memory": memory_summary(pod.time, &pod.usage),
        "process_stats": {"process_count": pod.usage.processes},
    });
    if let Some(network) = pod.network {
        let (received, sent) = (network.received.bytes, network.sent.bytes);
        let interface = json!({"name": "eth0", "rxBytes": received, "txBytes": sent});
        summary["network"] = json!({
            "time": timestamp(pod.time),
            "name": "eth0",
            "rxBytes": received,
            "txBytes": sent,
            "interfaces": [interface],
        });
    }

    let volumes = pod.claims.iter().filter_map(|(name, claim)| {
        let disk = disks.get(&(pod.namespace.clone(), claim.clone()))?;
        let mut volume = disk_summary(pod.time, disk, Some(disk.used_bytes));
        volume["name"] = json!(name);
        volume["pvcRef"] = json!({"name": claim, "namespace": pod.namespace});
        Some(volume)
    });
    let volumes: Vec<Value> = volumes.collect();
    if !volumes.is_empty() {
        summary["volume"] = Value::Array(volumes);
    }
    summary
}

fn container_summary(container: &ContainerUsage) -> Value {
    let time = container.time.unwrap_or(SystemTime::UNIX_EPOCH);
    json!({
        "name": container.name,
        "startTime": container.started.map(timestamp),
        "cpu": cpu_summary(time, &container.usage, container.nano_cores),
        "memory": memory_summary(time, &container.usage),
        "rootfs": {
            "time": timestamp(time),
            "usedBytes": container.rootfs_bytes,
            "inodesUsed": container.rootfs_inodes,
        },
    })
}

fn cpu_summary(time: SystemTime, usage: &Usage, nano_cores: Option<u64>) -> Value {
    let mut cpu = json!({"time": timestamp(time)});
    set(&mut cpu, "usageNanoCores", nano_cores);
    set(&mut cpu, "usageCoreNanoSeconds", usage.cpu_nanos);
    cpu
}

fn memory_summary(time: SystemTime, usage: &Usage) -> Value {
    let mut memory = json!({"time": timestamp(time)});
    let available = usage.memory_limit_bytes.zip(usage.working_set_bytes);
    let available = available.map(|(limit, used)| limit.saturating_sub(used));
    set(&mut memory, "availableBytes", available);
    set(&mut memory, "usageBytes", usage.memory_bytes);
    set(&mut memory, "workingSetBytes", usage.working_set_bytes);
    set(&mut memory, "rssBytes", usage.rss_bytes);
    set(&mut memory, "pageFaults", usage.page_faults);
    set(&mut memory, "majorPageFaults", usage.major_page_faults);
    memory
}

fn disk_summary(time: SystemTime, disk: &Disk, used: Option<u64>) -> Value {
    json!({
        "time": timestamp(time),
        "availableBytes": disk.available_bytes,
        "capacityBytes": disk.capacity_bytes,
        "usedBytes": used,
        "inodesFree": disk.inodes_free,
        "inodes": disk.inodes,
        "inodesUsed": disk.inodes.saturating_sub(disk.inodes_free),
    })
}

fn set(object: &mut Value, name: &str, value: Option<u64>) {
    if let Some(value) = value {
        object[name] = json!(value);
    }
}

fn timestamp(time: SystemTime) -> String {
    jiff::Timestamp::try_from(time)
        .unwrap_or(jiff::Timestamp::UNIX_EPOCH)
        .strftime("%Y-%m-%dT%H:%M:%SZ")
        .to_string()
}

/// Threads in the fourth field of `/proc/loadavg` (`1/234`).
fn running_processes() -> Option<u64> {
    let text = std::fs::read_to_string("/proc/loadavg").ok()?;
    let (_, all) = text.split_whitespace().nth(3)?.split_once('/')?;
    all.parse().ok()
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use super::*;

    #[test]
    fn a_pod_lists_the_usage_of_its_mounted_claims() {
        let pair = |left: &str, right: &str| (left.to_owned(), right.to_owned());
        let pod = PodUsage {
            namespace: "shop".to_owned(),
            name: "db".to_owned(),
            uid: String::new(),
            started: None,
            time: SystemTime::UNIX_EPOCH,
            usage: Usage::default(),
            nano_cores: None,
            network: None,
            sandbox_id: String::new(),
            containers: Vec::new(),
            claims: [pair("data", "db-data"), pair("slow", "hangs")].into(),
        };
        let disk = Disk {
            used_bytes: 7,
            ..Disk::default()
        };
        let disks = [pair("shop", "db-data"), pair("other", "hangs")].map(|claim| (claim, disk));

        let volumes = &pod_summary(&pod, &disks.into())["volume"];
        assert_eq!(volumes.as_array().map(Vec::len), Some(1));
        assert_eq!(volumes[0]["name"], "data");
        assert_eq!(volumes[0]["usedBytes"], 7);
        let claim = json!({"name": "db-data", "namespace": "shop"});
        assert_eq!(volumes[0]["pvcRef"], claim);
    }

    #[test]
    fn times_are_as_the_api_writes_them() {
        let time = SystemTime::UNIX_EPOCH + Duration::from_millis(1500);
        assert_eq!(timestamp(time), "1970-01-01T00:00:01Z");
    }
}
