//! The kubelet's metrics endpoints, in the Prometheus text format.

use std::time::SystemTime;

use sampan_cri::image::PAUSE_IMAGE;
use sampan_util::metrics::family::Family;
use sampan_util::metrics::process;

use super::stats::{ContainerUsage, PodUsage, StatsSnapshot};
use super::{ServerState, volume_stats};
use crate::cgroup::io::DiskIo;
use crate::lookup::NodeCounts;
use crate::machine::{Disk, MachineInfo};
use crate::pod;

/// `/metrics`: the kubelet's own.
pub(super) async fn own(state: &ServerState) -> String {
    let volumes = volume_stats::read(state.lookup.claims()).await;
    let mut text = String::new();
    let mut family = Family::new(
        &mut text,
        "kubelet_node_name",
        "gauge",
        "The node's name. The count is always 1.",
    );
    family.sample(&[("node", &state.node_name)], 1);
    let pods = state.lookup.pods();
    let running = pods.iter().filter(|pod| pod::phase(pod) == "Running");
    let mut family = Family::new(
        &mut text,
        "kubelet_running_pods",
        "gauge",
        "Number of pods that have a running pod sandbox",
    );
    family.sample(&[], running.count());
    if let Some(counts) = state.lookup.counts() {
        render_counts(&mut text, counts);
    }
    let ended = state.lookup.ended();
    if !ended.is_empty() {
        let mut family = Family::new(
            &mut text,
            "kubelet_terminated_containers_total",
            "counter",
            "Cumulative number of container terminations.",
        );
        for (one, count) in &ended {
            let code = one.exit_code.to_string();
            let labels = [
                ("container_type", one.container_type),
                ("exit_code", code.as_str()),
                ("reason", one.reason.as_str()),
            ];
            family.sample(&labels, count);
        }
    }
    for (name, kind, help, value) in VOLUME {
        let mut family = Family::new(&mut text, name, kind, help);
        for ((namespace, claim), disk) in &volumes {
            let labels = [
                ("namespace", namespace.as_str()),
                ("persistentvolumeclaim", claim),
            ];
            family.sample(&labels, value(disk).unwrap_or(0.0));
        }
    }
    crate::metrics::render(&mut text);
    process::render(&mut text);
    for source in &state.metrics {
        source(&mut text);
    }
    text
}

fn render_counts(text: &mut String, counts: NodeCounts) {
    let help = "Number of containers that are running.";
    Family::new(text, "kubelet_running_containers", "gauge", help)
        .sample(&[("container_state", "running")], counts.running_containers);

    let help = "Number of volumes that Pods need, and that are mounted.";
    let mut family = Family::new(text, "volume_manager_total_volumes", "gauge", help);
    family.sample(
        &[("state", "desired_state_of_world")],
        counts.desired_volumes,
    );
    family.sample(
        &[("state", "actual_state_of_world")],
        counts.mounted_volumes,
    );
}

type Value<T> = fn(&T) -> Option<f64>;

/// A family: name, type, help and where its value comes from.
type MetricFamily<T> = (&'static str, &'static str, &'static str, Value<T>);

const NODE: [MetricFamily<StatsSnapshot>; 2] = [
    (
        "node_cpu_usage_seconds_total",
        "counter",
        "Cumulative cpu time consumed by the node in core-seconds",
        |figures| figures.node.usage.cpu_nanos.map(seconds),
    ),
    (
        "node_memory_working_set_bytes",
        "gauge",
        "Current working set of the node in bytes",
        |figures| figures.node.usage.working_set_bytes.map(float),
    ),
];

const POD: [MetricFamily<PodUsage>; 2] = [
    (
        "pod_cpu_usage_seconds_total",
        "counter",
        "Cumulative cpu time consumed by the pod in core-seconds",
        |pod| pod.usage.cpu_nanos.map(seconds),
    ),
    (
        "pod_memory_working_set_bytes",
        "gauge",
        "Current working set of the pod in bytes",
        |pod| pod.usage.working_set_bytes.map(float),
    ),
];

const CONTAINER: [MetricFamily<ContainerUsage>; 3] = [
    (
        "container_cpu_usage_seconds_total",
        "counter",
        "Cumulative cpu time consumed by the container in core-seconds",
        |container| container.usage.cpu_nanos.map(seconds),
    ),
    (
        "container_memory_working_set_bytes",
        "gauge",
        "Current working set of the container in bytes",
        |container| container.usage.working_set_bytes.map(float),
    ),
    (
        "container_start_time_seconds",
        "gauge",
        "Start time of the container since unix epoch in seconds",
        |container| container.started.map(since_epoch),
    ),
];

/// `/metrics/resource`: what autoscaling is built on.
pub(super) fn resource(figures: &StatsSnapshot) -> String {
    let mut text = String::new();
    for (name, kind, help, value) in CONTAINER {
        let mut family = Family::new(&mut text, name, kind, help);
        for (pod, container) in figures.containers() {
            let labels = [
                ("container", container.name.as_str()),
                ("namespace", &pod.namespace),
                ("pod", &pod.name),
            ];
            if let Some(value) = value(container) {
                family.sample_at(&labels, value, container.time);
            }
        }
    }
    for (name, kind, help, value) in NODE {
        let mut family = Family::new(&mut text, name, kind, help);
        if let Some(value) = value(figures) {
            family.sample_at(&[], value, Some(figures.time));
        }
    }
    for (name, kind, help, value) in POD {
        let mut family = Family::new(&mut text, name, kind, help);
        for pod in &figures.pods {
            let labels = [("namespace", pod.namespace.as_str()), ("pod", &pod.name)];
            if let Some(value) = value(pod) {
                family.sample_at(&labels, value, Some(pod.time));
            }
        }
    }
    let mut family = Family::new(
        &mut text,
        "resource_scrape_error",
        "gauge",
        "1 if there was an error while getting container metrics, 0 otherwise",
    );
    family.sample(&[], 0);
    text
}

const CADVISOR: [MetricFamily<ContainerUsage>; 12] = [
    (
        "container_cpu_cfs_periods_total",
        "counter",
        "Number of elapsed enforcement periods.",
        |container| container.usage.cpu_periods.map(float),
    ),
    (
        "container_cpu_cfs_throttled_periods_total",
        "counter",
        "Number of throttled periods.",
        |container| container.usage.throttled_periods.map(float),
    ),
    (
        "container_cpu_cfs_throttled_seconds_total",
        "counter",
        "Total time the container has been throttled.",
        |container| container.usage.throttled_nanos.map(seconds),
    ),
    (
        "container_memory_cache",
        "gauge",
        "Page cache in bytes.",
        |container| container.usage.cache_bytes.map(float),
    ),
    (
        "container_memory_swap",
        "gauge",
        "Swap usage in bytes.",
        |container| container.usage.swap_bytes.map(float),
    ),
    (
        "container_cpu_usage_seconds_total",
        "counter",
        "Cumulative cpu time consumed in seconds.",
        |container| container.usage.cpu_nanos.map(seconds),
    ),
    (
        "container_memory_usage_bytes",
        "gauge",
        "Current memory usage in bytes, including all memory regardless of when it was accessed",
        |container| container.usage.memory_bytes.map(float),
    ),
    (
        "container_memory_working_set_bytes",
        "gauge",
        "Current working set in bytes.",
        |container| container.usage.working_set_bytes.map(float),
    ),
    (
        "container_memory_rss",
        "gauge",
        "Size of RSS in bytes.",
        |container| container.usage.rss_bytes.map(float),
    ),
    (
        "container_fs_usage_bytes",
        "gauge",
        "Number of bytes that are consumed by the container on this filesystem.",
        |container| container.rootfs_bytes.map(float),
    ),
    (
        "container_start_time_seconds",
        "gauge",
        "Start time of the container since unix epoch in seconds.",
        |container| container.started.map(since_epoch),
    ),
    (
        "container_last_seen",
        "gauge",
        "Last time a container was seen by the exporter",
        |container| container.time.map(since_epoch),
    ),
];

const NETWORK: [MetricFamily<PodUsage>; 8] = [
    (
        "container_network_receive_bytes_total",
        "counter",
        "Cumulative count of bytes received",
        |pod| Some(float(pod.network?.received.bytes)),
    ),
    (
        "container_network_receive_packets_total",
        "counter",
        "Cumulative count of packets received",
        |pod| Some(float(pod.network?.received.packets)),
    ),
    (
        "container_network_receive_packets_dropped_total",
        "counter",
        "Cumulative count of dropped packets received",
        |pod| Some(float(pod.network?.received.dropped)),
    ),
    (
        "container_network_receive_errors_total",
        "counter",
        "Cumulative count of faulty packets received",
        |pod| Some(float(pod.network?.received.errors)),
    ),
    (
        "container_network_transmit_bytes_total",
        "counter",
        "Cumulative count of bytes transmitted",
        |pod| Some(float(pod.network?.sent.bytes)),
    ),
    (
        "container_network_transmit_packets_total",
        "counter",
        "Cumulative count of packets transmitted",
        |pod| Some(float(pod.network?.sent.packets)),
    ),
    (
        "container_network_transmit_packets_dropped_total",
        "counter",
        "Cumulative count of dropped packets transmitted",
        |pod| Some(float(pod.network?.sent.dropped)),
    ),
    (
        "container_network_transmit_errors_total",
        "counter",
        "Cumulative count of faulty packets transmitted",
        |pod| Some(float(pod.network?.sent.errors)),
    ),
];

const DISK: [MetricFamily<DiskIo>; 4] = [
    (
        "container_fs_reads_bytes_total",
        "counter",
        "Cumulative count of bytes read",
        |disk| Some(float(disk.read_bytes)),
    ),
    (
        "container_fs_writes_bytes_total",
        "counter",
        "Cumulative count of bytes written",
        |disk| Some(float(disk.written_bytes)),
    ),
    (
        "container_fs_reads_total",
        "counter",
        "Cumulative count of reads completed",
        |disk| Some(float(disk.reads)),
    ),
    (
        "container_fs_writes_total",
        "counter",
        "Cumulative count of writes completed",
        |disk| Some(float(disk.writes)),
    ),
];

const VOLUME: [MetricFamily<Disk>; 6] = [
    (
        "kubelet_volume_stats_capacity_bytes",
        "gauge",
        "Capacity of the volume in bytes",
        |disk| Some(float(disk.capacity_bytes)),
    ),
    (
        "kubelet_volume_stats_available_bytes",
        "gauge",
        "Available bytes in the volume",
        |disk| Some(float(disk.available_bytes)),
    ),
    (
        "kubelet_volume_stats_used_bytes",
        "gauge",
        "Used bytes in the volume",
        |disk| Some(float(disk.used_bytes)),
    ),
    (
        "kubelet_volume_stats_inodes",
        "gauge",
        "Maximum number of inodes in the volume",
        |disk| Some(float(disk.inodes)),
    ),
    (
        "kubelet_volume_stats_inodes_free",
        "gauge",
        "Free inodes in the volume",
        |disk| Some(float(disk.inodes_free)),
    ),
    (
        "kubelet_volume_stats_inodes_used",
        "gauge",
        "Used inodes in the volume",
        |disk| Some(float(disk.inodes.saturating_sub(disk.inodes_free))),
    ),
];

fn container_labels<'a>(
    pod: &'a PodUsage,
    container: &'a ContainerUsage,
) -> Vec<(&'a str, &'a str)> {
    vec![
        ("container", &container.name),
        ("id", &container.id),
        ("image", &container.image),
        ("name", &container.id),
        ("namespace", &pod.namespace),
        ("pod", &pod.name),
    ]
}

/// `/metrics/cadvisor`: the families of cAdvisor that dashboards use.
pub(super) fn cadvisor(figures: &StatsSnapshot, machine: &MachineInfo) -> String {
    let mut text = String::new();
    for (name, kind, help, value) in CADVISOR {
        let mut family = Family::new(&mut text, name, kind, help);
        for (pod, container) in figures.containers() {
            let mut labels = container_labels(pod, container);
            if name == "container_cpu_usage_seconds_total" {
                labels.insert(1, ("cpu", "total"));
            }
            if let Some(value) = value(container) {
                family.sample_at(&labels, value, container.time);
            }
        }
    }
    for (name, kind, help, value) in DISK {
        let mut family = Family::new(&mut text, name, kind, help);
        for (pod, container) in figures.containers() {
            for (device, io) in &container.disks {
                let mut labels = container_labels(pod, container);
                labels.insert(1, ("device", device));
                family.sample_at(&labels, value(io).unwrap_or(0.0), container.time);
            }
        }
    }
    for (name, kind, help, value) in NETWORK {
        let mut family = Family::new(&mut text, name, kind, help);
        for pod in &figures.pods {
            // Upstream has these series for the sandbox's container, and many dashboards select them by `image!=""`.
            let labels = [
                ("id", pod.sandbox_id.as_str()),
                ("image", PAUSE_IMAGE),
                ("interface", "eth0"),
                ("name", &pod.sandbox_id),
                ("namespace", pod.namespace.as_str()),
                ("pod", &pod.name),
            ];
            if let Some(value) = value(pod) {
                family.sample_at(&labels, value, Some(pod.time));
            }
        }
    }
    let mut family = Family::new(
        &mut text,
        "machine_cpu_cores",
        "gauge",
        "Number of logical CPU cores.",
    );
    family.sample(&[("boot_id", &machine.boot_id)], machine.cpus);
    let mut family = Family::new(
        &mut text,
        "machine_memory_bytes",
        "gauge",
        "Amount of memory installed on the machine.",
    );
    family.sample(&[("boot_id", &machine.boot_id)], machine.memory_bytes);
    text
}

fn seconds(nanos: u64) -> f64 {
    nanos as f64 / 1e9
}

fn float(value: u64) -> f64 {
    value as f64
}

fn since_epoch(time: SystemTime) -> f64 {
    time.duration_since(SystemTime::UNIX_EPOCH)
        .unwrap_or_default()
        .as_secs_f64()
}
