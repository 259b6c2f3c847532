//! Resource usage of the node, its pods and their containers, collected on request and never in the
//! background.
//!
//! Container stats come from the runtime, pod and node stats from their cgroups. A rate
//! (`usageNanoCores`) needs two samples: the runtime's rate is used if it reports one, otherwise
//! the samples of the last two requests.

use super::{HttpError, ServerState, volume_stats};
use crate::cgroup::io::{self, DiskIo, InterfaceIo};
use crate::cgroup::{Cgroups, Usage};
use crate::config::labels;
use crate::machine::{Disk, Memory};
use crate::pod;
use crate::qos;
use k8s_openapi::api::core::v1::{ContainerStatus, Pod};
use parking_lot::Mutex;
use sampan_cri::runtime::v1::{
    ContainerStats, ImageFsInfoRequest, ListContainerStatsRequest, UInt64Value,
};
use serde_json::{Value, json};
use std::collections::{BTreeMap, HashMap};
use std::path::Path;
use std::time::{Duration, SystemTime};

/// Samples closer together than this give no usable rate.
const MIN_SAMPLE_INTERVAL: Duration = Duration::from_millis(500);

#[derive(Debug, Clone)]
pub struct StatsSnapshot {
    pub time: SystemTime,
    pub node: NodeUsage,
    pub pods: Vec<PodUsage>,
}

#[derive(Debug, Clone, Default)]
pub struct NodeUsage {
    pub usage: Usage,
    pub nano_cores: Option<u64>,
    /// All pods together.
    pub pods: Usage,
    pub available_memory_bytes: u64,
    pub disk: Disk,
    pub image_disk: Option<Disk>,
    pub image_bytes: Option<u64>,
}

#[derive(Debug, Clone)]
pub struct PodUsage {
    pub namespace: String,
    pub name: String,
    pub uid: String,
    pub started: Option<SystemTime>,
    pub time: SystemTime,
    pub usage: Usage,
    pub nano_cores: Option<u64>,
    /// `None` on the host network.
    pub network: Option<InterfaceIo>,
    pub containers: Vec<ContainerUsage>,
    /// The names of its claims, by volume.
    pub claims: BTreeMap<String, String>,
}

#[derive(Debug, Clone, Default)]
pub struct ContainerUsage {
    pub id: String,
    pub name: String,
    pub image: String,
    pub started: Option<SystemTime>,
    pub time: Option<SystemTime>,
    pub usage: Usage,
    pub nano_cores: Option<u64>,
    pub rootfs_bytes: Option<u64>,
    pub rootfs_inodes: Option<u64>,
    pub oom_kills: Option<u64>,
    /// By device.
    pub disks: BTreeMap<String, DiskIo>,
}

impl StatsSnapshot {
    pub(super) fn containers(&self) -> impl Iterator<Item = (&PodUsage, &ContainerUsage)> {
        let of = |pod| {
            let pod: &PodUsage = pod;
            pod.containers.iter().map(move |container| (pod, container))
        };
        self.pods.iter().flat_map(of)
    }
}

/// Collects stats and retains the last sample of each CPU counter.
#[derive(Debug, Default)]
pub struct StatsCollector {
    looks: Mutex<HashMap<String, CpuSample>>,
}

#[derive(Debug, Clone, Copy)]
struct CpuSample {
    time: SystemTime,
    nanos: u64,
    rate: Option<u64>,
}

impl StatsCollector {
    pub(super) async fn collect(&self, state: &ServerState) -> Result<StatsSnapshot, HttpError> {
        let request = ListContainerStatsRequest::default();
        let listed = state.runtime.list_container_stats(request).await?;
        let mut containers: HashMap<String, Vec<ContainerStats>> = HashMap::new();
        for stats in listed.stats {
            let uid = label(&stats, labels::POD_UID).to_owned();
            containers.entry(uid).or_default().push(stats);
        }
        let time = SystemTime::now();
        let mut pods = Vec::new();
        for known in state.lookup.pods() {
            if let Some(stats) = containers.remove(pod::uid(&known)) {
                let mut figures = self.pod(state, &known, &stats, time);
                // As upstream, a Pod without a running container is left out.
                if figures.containers.is_empty() {
                    continue;
                }
                if let Some(cgroups) = &state.cgroups {
                    add_cgroup_counters(cgroups, &known, &mut figures);
                }
                pods.push(figures);
            }
        }
        let node = self.node(state, time).await;
        self.forget_old(time);
        Ok(StatsSnapshot { time, node, pods })
    }

    fn pod(
        &self,
        state: &ServerState,
        known: &Pod,
        stats: &[ContainerStats],
        time: SystemTime,
    ) -> PodUsage {
        let uid = pod::uid(known);
        let class = qos::class(known);
        let usage = state.cgroups.as_ref().map(|c| c.pod_usage(class, uid));
        let usage = usage.unwrap_or_default();
        PodUsage {
            namespace: pod::namespace(known).to_owned(),
            name: pod::name(known).to_owned(),
            uid: uid.to_owned(),
            started: known
                .status
                .as_ref()
                .and_then(|status| status.start_time.as_ref())
                .map(|time| time.0.into()),
            time,
            nano_cores: self.rate(uid, time, usage.cpu_nanos),
            usage,
            network: None,
            containers: stats
                .iter()
                .filter_map(|stats| self.container(known, stats))
                .collect(),
            claims: pod::used_volumes(known)
                .filter_map(|volume| Some((volume.name.clone(), pod::claim_name(known, volume)?)))
                .collect(),
        }
    }

    /// `None` for a container that has ended: the runtime lists some of those too.
    fn container(&self, known: &Pod, stats: &ContainerStats) -> Option<ContainerUsage> {
        let name = label(stats, labels::CONTAINER_NAME);
        let (_, container) = pod::find_container(known, name)?;
        let id = stats.attributes.as_ref()?.id.clone();
        let cpu = stats.cpu.as_ref()?;
        let memory = stats.memory.unwrap_or_default();
        let time = from_nanos(cpu.timestamp)?;
        let usage = Usage {
            cpu_nanos: value(cpu.usage_core_nano_seconds.as_ref()),
            memory_bytes: value(memory.usage_bytes.as_ref()),
            working_set_bytes: value(memory.working_set_bytes.as_ref()),
            rss_bytes: value(memory.rss_bytes.as_ref()),
            page_faults: value(memory.page_faults.as_ref()),
            major_page_faults: value(memory.major_page_faults.as_ref()),
            ..Usage::default()
        };
        let rate = self.rate(&id, time, usage.cpu_nanos);
        let layer = stats.writable_layer.as_ref();
        Some(ContainerUsage {
            started: started(known, name),
            name: name.to_owned(),
            image: container.image.clone().unwrap_or_default(),
            id,
            time: Some(time),
            nano_cores: value(cpu.usage_nano_cores.as_ref()).or(rate),
            usage,
            rootfs_bytes: layer.and_then(|layer| value(layer.used_bytes.as_ref())),
            disks: BTreeMap::new(),
            oom_kills: None,
            rootfs_inodes: layer.and_then(|layer| value(layer.inodes_used.as_ref())),
        })
    }

    async fn node(&self, state: &ServerState, time: SystemTime) -> NodeUsage {
        let cgroups = state.cgroups.as_ref();
        let usage = cgroups.map(|c| c.usage("/")).unwrap_or_default();
        let (image_bytes, image_disk) = images(state).await;
        NodeUsage {
            nano_cores: self.rate("/", time, usage.cpu_nanos),
            usage,
            pods: cgroups.map(|c| c.usage(c.kubepods())).unwrap_or_default(),
            available_memory_bytes: Memory::read().available_bytes,
            disk: Disk::read(&state.data_dir).unwrap_or_default(),
            image_disk,
            image_bytes,
        }
    }

    /// CPU usage in nanocores since the previous sample.
    fn rate(&self, key: &str, time: SystemTime, nanos: Option<u64>) -> Option<u64> {
        let nanos = nanos?;
        let mut looks = self.looks.lock();
        let Some(last) = looks.get(key).copied() else {
            let first = CpuSample {
                time,
                nanos,
                rate: None,
            };
            looks.insert(key.to_owned(), first);
            return None;
        };
        let passed = time.duration_since(last.time).unwrap_or_default();
        if passed < MIN_SAMPLE_INTERVAL {
            return last.rate;
        }
        let used = u128::from(nanos.saturating_sub(last.nanos));
        let rate = u64::try_from(used * 1_000_000_000 / passed.as_nanos()).ok();
        looks.insert(key.to_owned(), CpuSample { time, nanos, rate });
        rate
    }

    fn forget_old(&self, now: SystemTime) {
        const KEPT: Duration = Duration::from_secs(600);
        let mut looks = self.looks.lock();
        looks.retain(|_, look| now.duration_since(look.time).unwrap_or_default() < KEPT);
    }

    /// `/stats/summary`.
    pub(super) async fn summary(&self, state: &ServerState) -> Result<Value, HttpError> {
        let figures = self.collect(state).await?;
        let disks = volume_stats::read(state.lookup.claims()).await;
        let pods = figures.pods.iter();
        let pods: Vec<Value> = pods.map(|pod| pod_summary(pod, &disks)).collect();
        Ok(json!({"node": node_summary(state, &figures), "pods": pods}))
    }
}

/// What CRI does not report: the memory limit, throttling, page cache, disk I/O and packets.
fn add_cgroup_counters(cgroups: &Cgroups, known: &Pod, figures: &mut PodUsage) {
    let pod_path = cgroups.pod_path(qos::class(known), pod::uid(known));
    for container in &mut figures.containers {
        let Some(path) = cgroups.container_path(&pod_path, &container.id) else {
            continue;
        };
        let (own, usage) = (cgroups.usage(&path), &mut container.usage);
        usage.cache_bytes = own.cache_bytes;
        usage.swap_bytes = own.swap_bytes;
        usage.memory_limit_bytes = own.memory_limit_bytes;
        // Without a CPU limit there are no periods, and dashboards would divide by zero.
        if own.cpu_periods.is_some_and(|periods| periods > 0) {
            usage.cpu_periods = own.cpu_periods;
            usage.throttled_periods = own.throttled_periods;
            usage.throttled_nanos = own.throttled_nanos;
        }
        container.oom_kills = cgroups.oom_kills(&path);
        container.disks = io::disks(cgroups.hierarchy(), &path);
        if figures.network.is_none() && !pod::is_host_network(known) {
            figures.network = io::network(cgroups.hierarchy(), &path);
        }
    }
}

async fn images(state: &ServerState) -> (Option<u64>, Option<Disk>) {
    let reply = match state.images.image_fs_info(ImageFsInfoRequest {}).await {
        Ok(reply) => reply,
        Err(error) => {
            tracing::debug!(%error, "failed to collect image filesystem stats");
            return (None, None);
        }
    };
    let Some(usage) = reply.image_filesystems.into_iter().next() else {
        return (None, None);
    };
    let mountpoint = usage.fs_id.map(|id| id.mountpoint).unwrap_or_default();
    let disk = Disk::read(Path::new(&mountpoint)).ok();
    (value(usage.used_bytes.as_ref()), disk)
}

fn label<'a>(stats: &'a ContainerStats, name: &str) -> &'a str {
    let attributes = stats.attributes.as_ref();
    let found = attributes.and_then(|attributes| attributes.labels.get(name));
    found.map(String::as_str).unwrap_or_default()
}

fn value(value: Option<&UInt64Value>) -> Option<u64> {
    value.map(|value| value.value)
}

fn from_nanos(nanos: i64) -> Option<SystemTime> {
    let nanos = u64::try_from(nanos).ok().filter(|nanos| *nanos > 0)?;
    Some(SystemTime::UNIX_EPOCH + Duration::from_nanos(nanos))
}

fn started(known: &Pod, name: &str) -> Option<SystemTime> {
    let status = known.status.as_ref()?;
    let lists = [
        &status.container_statuses,
        &status.init_container_statuses,
        &status.ephemeral_container_statuses,
    ];
    let mut all = lists.into_iter().flatten().flatten();
    let found: &ContainerStatus = all.find(|status| status.name == name)?;
    let time = found
        .state
        .as_ref()?
        .running
        .as_ref()?
        .started_at
        .as_ref()?;
    Some(time.0.into())
}

fn node_summary(state: &ServerState, figures: &StatsSnapshot) -> Value {
    let node = &figures.node;
    let machine = &state.machine;
    let disk = disk_summary(figures.time, &node.disk, Some(node.disk.used_bytes));
    let image_disk = node.image_disk.unwrap_or(node.disk);
    let image = disk_summary(figures.time, &image_disk, node.image_bytes);
    let mut memory = memory_summary(figures.time, &node.usage);
    memory["availableBytes"] = json!(node.available_memory_bytes);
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

/// `disks` are those of the mounted claims, by namespace and name.
fn pod_summary(pod: &PodUsage, disks: &BTreeMap<(String, String), Disk>) -> Value {
    let containers: Vec<Value> = pod.containers.iter().map(container_summary).collect();
    let mut summary = json!({
        "podRef": {"name": pod.name, "namespace": pod.namespace, "uid": pod.uid},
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
    use super::*;

    #[test]
    fn a_rate_needs_two_looks_with_time_between() {
        let collector = StatsCollector::default();
        let start = SystemTime::UNIX_EPOCH;
        let at = |millis| start + Duration::from_millis(millis);
        assert_eq!(collector.rate("a", at(0), Some(0)), None);
        assert_eq!(
            collector.rate("a", at(2000), Some(1_000_000_000)),
            Some(500_000_000)
        );
        let soon = collector.rate("a", at(2001), Some(1_100_000_000));
        assert_eq!(soon, Some(500_000_000));
        assert_eq!(collector.rate("b", at(0), None), None);
    }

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
