//! Renders the Node's status from machine and runtime information. Pure.

use crate::admission::devices;
use crate::eviction::{Pressure, Signal};
use crate::fields::amounts;
use crate::machine::{Disk, MachineInfo};
use crate::plugins::devices::DeviceCount;
use crate::qos::{Amounts, amount};
use crate::settings::Settings;
use crate::status::wire_time;
use jiff::Timestamp;
use k8s_openapi::api::core::v1::{
    ContainerImage, DaemonEndpoint, NodeAddress, NodeCondition, NodeDaemonEndpoints, NodeFeatures,
    NodeRuntimeHandler, NodeRuntimeHandlerFeatures, NodeStatus, NodeSystemInfo,
};
use sampan_api::node_features::DECLARED;
use sampan_cri::runtime::v1::{Image, RuntimeFeatures, RuntimeHandler};
use serde_json::{Value, json};
use std::collections::{BTreeMap, BTreeSet};

const MAX_IMAGES: usize = 50;
const MAX_IMAGE_NAMES: usize = 5;

/// The current state of the runtime, network, disk and plugins.
#[derive(Debug, Clone)]
pub struct Health {
    pub runtime: Result<(), String>,
    pub network: Result<(), String>,
    /// Whether the latest status call succeeded; otherwise this is the cached response.
    pub is_fresh: bool,
    pub handlers: Vec<RuntimeHandler>,
    pub features: Option<RuntimeFeatures>,
    pub disk: Disk,
    pub pressure: Pressure,
    pub plugins: PluginStatus,
}

#[derive(Debug, Clone, Default)]
pub struct PluginStatus {
    /// By resource name.
    pub devices: BTreeMap<String, DeviceCount>,
    pub volumes_in_use: BTreeSet<String>,
}

impl Default for Health {
    fn default() -> Self {
        Self {
            runtime: Ok(()),
            network: Ok(()),
            is_fresh: false,
            handlers: Vec::new(),
            features: None,
            disk: Disk::default(),
            pressure: Pressure::default(),
            plugins: PluginStatus::default(),
        }
    }
}

pub struct NodeStatusInputs<'a> {
    pub settings: &'a Settings,
    pub machine: &'a MachineInfo,
    pub runtime_version: &'a str,
    pub images: &'a [ContainerImage],
    pub health: &'a Health,
}

/// The node's capacity.
pub fn capacity(machine: &MachineInfo, disk: &Disk, max_pods: u32) -> Amounts {
    let mut all = amounts([
        ("cpu", machine.cpus.to_string()),
        ("memory", format!("{}Ki", machine.memory_bytes / 1024)),
        (
            "ephemeral-storage",
            format!("{}Ki", disk.capacity_bytes / 1024),
        ),
        ("pods", max_pods.to_string()),
    ]);
    all.extend(huge_pages(machine));
    all
}

fn huge_pages(machine: &MachineInfo) -> Amounts {
    let rows = machine.huge_pages.iter().map(|(size, count)| {
        let name = if *size >= 1 << 30 {
            format!("hugepages-{}Gi", size >> 30)
        } else if *size >= 1 << 20 {
            format!("hugepages-{}Mi", size >> 20)
        } else {
            format!("hugepages-{}Ki", size >> 10)
        };
        let total = size * count;
        let text = if total == 0 {
            "0".to_owned()
        } else {
            format!("{}Ki", total / 1024)
        };
        (
            name,
            k8s_openapi::apimachinery::pkg::api::resource::Quantity(text),
        )
    });
    rows.collect()
}

/// The node's allocatable resources.
pub fn allocatable(settings: &Settings, machine: &MachineInfo, disk: &Disk) -> Amounts {
    let eviction = &settings.eviction;
    let huge: u64 = machine.huge_pages.iter().map(|(s, n)| s * n).sum();
    let memory = machine
        .memory_bytes
        .saturating_sub(eviction.reserve(Signal::Memory, machine.memory_bytes) + huge);
    let storage = disk
        .capacity_bytes
        .saturating_sub(eviction.reserve(Signal::NodeFs, disk.capacity_bytes));
    let reserved = |name: &str| amount(Some(&settings.reserved), name);
    let without = |whole: u64, name: &str| {
        whole.saturating_sub(u64::try_from(reserved(name).value()).unwrap_or_default())
    };
    let millis = machine.cpus * 1000;
    let millis =
        millis.saturating_sub(u64::try_from(reserved("cpu").milli_value()).unwrap_or_default());
    let cpu = if millis % 1000 == 0 {
        (millis / 1000).to_string()
    } else {
        format!("{millis}m")
    };
    let mut all = amounts([
        ("cpu", cpu),
        ("memory", format!("{}Ki", without(memory, "memory") / 1024)),
        (
            "ephemeral-storage",
            without(storage, "ephemeral-storage").to_string(),
        ),
        ("pods", settings.max_pods.to_string()),
    ]);
    all.extend(huge_pages(machine));
    all
}

pub fn render(facts: &NodeStatusInputs<'_>, before: &NodeStatus, now: Timestamp) -> NodeStatus {
    let settings = facts.settings;
    let disk = &facts.health.disk;
    // If the disk cannot be read, keep the previous values.
    let knows_disk = disk.capacity_bytes > 0;
    let max_pods = settings.max_pods;
    let (capacity, allocatable) = if knows_disk {
        // Preserve extended resources that others have patched in, and make them allocatable.
        let devices = devices(before.capacity.as_ref());
        let with_devices = |mut own: Amounts, count: fn(&DeviceCount) -> usize| {
            own.extend(devices.clone());
            let of_plugins = facts.health.plugins.devices.iter();
            own.extend(amounts(of_plugins.map(|(name, devices)| {
                (name.as_str(), count(devices).to_string())
            })));
            Some(own)
        };
        (
            with_devices(capacity(facts.machine, disk, max_pods), |count| count.all),
            with_devices(allocatable(settings, facts.machine, disk), |count| {
                count.healthy
            }),
        )
    } else {
        (before.capacity.clone(), before.allocatable.clone())
    };
    NodeStatus {
        addresses: match settings.cloud.owns_addresses(before) {
            true => before.addresses.clone(),
            false => Some(addresses(settings)),
        },
        capacity,
        allocatable,
        conditions: Some(conditions(facts, before, now)),
        daemon_endpoints: Some(NodeDaemonEndpoints {
            kubelet_endpoint: Some(DaemonEndpoint {
                port: i32::from(settings.port),
            }),
        }),
        declared_features: Some(DECLARED.iter().map(|&name| name.to_owned()).collect()),
        features: facts.health.features.as_ref().map(|f| NodeFeatures {
            supplemental_groups_policy: Some(f.supplemental_groups_policy),
        }),
        images: (!facts.images.is_empty()).then(|| facts.images.to_vec()),
        node_info: Some(node_info(facts)),
        runtime_handlers: runtime_handlers(&facts.health.handlers),
        volumes_in_use: Some(Vec::from_iter(
            facts.health.plugins.volumes_in_use.iter().cloned(),
        ))
        .filter(|names| !names.is_empty()),
        ..NodeStatus::default()
    }
}

fn addresses(settings: &Settings) -> Vec<NodeAddress> {
    let row = |kind: &str, address: String| NodeAddress {
        type_: kind.to_owned(),
        address,
    };
    let ips = settings.node_ips.iter();
    let external_ips = settings.external_ips.iter();
    let internal_names = settings.internal_dns_names.iter();
    let external_names = settings.external_dns_names.iter();
    ips.map(|ip| row("InternalIP", ip.to_string()))
        .chain(external_ips.map(|ip| row("ExternalIP", ip.to_string())))
        .chain(internal_names.map(|name| row("InternalDNS", name.clone())))
        .chain(external_names.map(|name| row("ExternalDNS", name.clone())))
        .chain([row("Hostname", settings.hostname.clone())])
        .collect()
}

fn node_info(facts: &NodeStatusInputs<'_>) -> NodeSystemInfo {
    let machine = facts.machine;
    NodeSystemInfo {
        architecture: machine.architecture.to_owned(),
        boot_id: machine.boot_id.clone(),
        running_in_user_namespace: None,
        container_runtime_version: facts.runtime_version.to_owned(),
        kernel_version: machine.kernel_version.clone(),
        kube_proxy_version: String::new(),
        kubelet_version: facts.settings.version.clone(),
        machine_id: machine.machine_id.clone(),
        operating_system: "linux".to_owned(),
        os_image: machine.os_image.clone(),
        swap: None,
        system_uuid: machine.system_uuid.clone(),
    }
}

fn runtime_handlers(handlers: &[RuntimeHandler]) -> Option<Vec<NodeRuntimeHandler>> {
    let rows = handlers.iter().map(|handler| {
        let features = handler.features.as_ref();
        NodeRuntimeHandler {
            name: Some(handler.name.clone()),
            features: Some(NodeRuntimeHandlerFeatures {
                recursive_read_only_mounts: Some(
                    features.is_some_and(|f| f.recursive_read_only_mounts),
                ),
                user_namespaces: Some(features.is_some_and(|f| f.user_namespaces)),
            }),
        }
    });
    let rows: Vec<_> = rows.collect();
    (!rows.is_empty()).then_some(rows)
}

/// The largest images, each with its first names.
pub fn images(all: &[Image]) -> Vec<ContainerImage> {
    let mut rows: Vec<ContainerImage> = all
        .iter()
        .map(|image| {
            let names = image.repo_digests.iter().chain(&image.repo_tags);
            ContainerImage {
                names: Some(names.take(MAX_IMAGE_NAMES).cloned().collect()),
                size_bytes: i64::try_from(image.size).ok(),
            }
        })
        .collect();
    rows.sort_by(|a, b| {
        b.size_bytes
            .cmp(&a.size_bytes)
            .then_with(|| a.names.cmp(&b.names))
    });
    rows.truncate(MAX_IMAGES);
    rows
}

/// A node condition with its reasons and messages for `True` and `False`.
struct ConditionState {
    kind: &'static str,
    holds: bool,
    reasons: [&'static str; 2],
    messages: [String; 2],
}

fn conditions(
    facts: &NodeStatusInputs<'_>,
    before: &NodeStatus,
    now: Timestamp,
) -> Vec<NodeCondition> {
    let health = facts.health;
    let problems: Vec<&str> = [&health.runtime, &health.network]
        .into_iter()
        .filter_map(|r| r.as_ref().err().map(String::as_str))
        .collect();
    let problem = match problems.as_slice() {
        [one] => (*one).to_owned(),
        several => format!("[{}]", several.join(", ")),
    };
    let text = |text: &str| text.to_owned();
    let rows = [
        ConditionState {
            kind: "MemoryPressure",
            holds: health.pressure.memory,
            reasons: ["KubeletHasInsufficientMemory", "KubeletHasSufficientMemory"],
            messages: [
                text("kubelet has insufficient memory available"),
                text("kubelet has sufficient memory available"),
            ],
        },
        ConditionState {
            kind: "DiskPressure",
            holds: health.pressure.disk,
            reasons: ["KubeletHasDiskPressure", "KubeletHasNoDiskPressure"],
            messages: [
                text("kubelet has disk pressure"),
                text("kubelet has no disk pressure"),
            ],
        },
        ConditionState {
            kind: "PIDPressure",
            holds: health.pressure.pids,
            reasons: ["KubeletHasInsufficientPID", "KubeletHasSufficientPID"],
            messages: [
                text("kubelet has insufficient PID available"),
                text("kubelet has sufficient PID available"),
            ],
        },
        // Ready comes last: others rely on it.
        ConditionState {
            kind: "Ready",
            holds: problems.is_empty(),
            reasons: ["KubeletReady", "KubeletNotReady"],
            messages: [text("kubelet is posting ready status"), problem],
        },
    ];
    rows.into_iter()
        .map(|row| condition(row, before, now))
        .collect()
}

fn condition(row: ConditionState, before: &NodeStatus, now: Timestamp) -> NodeCondition {
    let status = if row.holds { "True" } else { "False" };
    let index = usize::from(!row.holds);
    let same = before
        .conditions
        .iter()
        .flatten()
        .find(|c| c.type_ == row.kind && c.status == status);
    let [if_true, if_false] = row.messages;
    NodeCondition {
        type_: row.kind.to_owned(),
        status: status.to_owned(),
        reason: Some(row.reasons[index].to_owned()),
        message: Some(if row.holds { if_true } else { if_false }),
        last_heartbeat_time: Some(wire_time(now)),
        last_transition_time: same
            .and_then(|c| c.last_transition_time.clone())
            .or_else(|| Some(wire_time(now))),
    }
}

/// Whether two statuses differ, ignoring heartbeat times.
pub fn differs(before: &NodeStatus, after: &NodeStatus) -> bool {
    let plain = |status: &NodeStatus| {
        let mut value = patch(status);
        if let Some(rows) = value["conditions"].as_array_mut() {
            for row in rows.iter_mut() {
                row["lastHeartbeatTime"] = Value::Null;
            }
            let owned = ["MemoryPressure", "DiskPressure", "PIDPressure", "Ready"];
            rows.retain(|row| owned.iter().any(|kind| row["type"] == *kind));
        }
        value
    };
    plain(before) != plain(after)
}

/// The fields that we own, for a strategic merge patch.
pub fn patch(status: &NodeStatus) -> Value {
    let value = serde_json::to_value(status).unwrap_or(Value::Null);
    let mut patch = json!({});
    for field in [
        "addresses",
        "allocatable",
        "capacity",
        "conditions",
        "daemonEndpoints",
        "declaredFeatures",
        "features",
        "images",
        "nodeInfo",
        "runtimeHandlers",
    ] {
        if let Some(value) = value.get(field) {
            patch[field] = value.clone();
        }
    }
    // `null` when the last volume has gone.
    patch["volumesInUse"] = json!(status.volumes_in_use);
    if let Some(rows) = patch["addresses"].as_array_mut() {
        // Two addresses may have one type, which is the key lists merge by.
        rows.push(json!({"$patch": "replace"}));
    }
    patch
}

/// Patch entries that remove extended resources which are no longer allocatable.
pub fn withdrawn(before: &NodeStatus, after: &NodeStatus) -> serde_json::Map<String, Value> {
    let offered = |status: &NodeStatus| devices(status.allocatable.as_ref());
    let after = offered(after);
    let gone = offered(before)
        .into_keys()
        .filter(|name| !after.contains_key(name));
    gone.map(|name| (name, Value::Null)).collect()
}

/// The event reasons for changed conditions.
pub fn event_reasons(before: Option<&NodeStatus>, after: &NodeStatus) -> Vec<&'static str> {
    let held = |kind: &str| {
        let rows = before.and_then(|s| s.conditions.as_ref());
        rows.into_iter()
            .flatten()
            .find(|c| c.type_ == kind)
            .map(|c| c.status.as_str())
    };
    let rows = after.conditions.iter().flatten();
    rows.filter(|c| held(&c.type_) != Some(c.status.as_str()))
        .filter_map(|c| {
            let holds = c.status == "True";
            Some(match c.type_.as_str() {
                "MemoryPressure" if holds => "NodeHasInsufficientMemory",
                "MemoryPressure" => "NodeHasSufficientMemory",
                "DiskPressure" if holds => "NodeHasDiskPressure",
                "DiskPressure" => "NodeHasNoDiskPressure",
                "PIDPressure" if holds => "NodeHasInsufficientPID",
                "PIDPressure" => "NodeHasSufficientPID",
                "Ready" if holds => "NodeReady",
                // A new node starts as NotReady, which needs no event.
                "Ready" => before.map(|_| "NodeNotReady")?,
                _ => return None,
            })
        })
        .collect()
}

/// The Node's `containerRuntimeVersion`. containerd's own builds put a `v` before their version, which upstream drops.
pub fn runtime_version(name: &str, version: &str) -> String {
    format!("{name}://{}", version.strip_prefix('v').unwrap_or(version))
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use super::*;
    use crate::fixture::at;

    fn facts_of(health: &Health, check: impl FnOnce(&NodeStatusInputs<'_>)) {
        let machine = MachineInfo {
            cpus: 4,
            memory_bytes: 8 << 30,
            ..MachineInfo::read()
        };
        let settings = crate::settings::Settings::for_test();
        check(&NodeStatusInputs {
            settings: &settings,
            machine: &machine,
            runtime_version: "containerd://1.6.20",
            images: &[],
            health,
        });
    }

    fn healthy() -> Health {
        Health {
            disk: Disk {
                capacity_bytes: 100 << 30,
                available_bytes: 50 << 30,
                ..Disk::default()
            },
            ..Health::default()
        }
    }

    #[test]
    fn a_runtimes_version_begins_with_its_number() {
        for version in ["v1.7.24", "1.7.24"] {
            assert_eq!(
                runtime_version("containerd", version),
                "containerd://1.7.24"
            );
        }
    }

    #[test]
    fn a_healthy_node_is_ready_with_reserves() {
        facts_of(&healthy(), |facts| {
            let status = render(facts, &NodeStatus::default(), at(0));
            let value = serde_json::to_value(&status).unwrap();
            assert_eq!(value["capacity"]["memory"], "8388608Ki");
            assert_eq!(value["allocatable"]["memory"], "8388608Ki");
            let rows = value["conditions"].as_array().unwrap();
            assert_eq!(rows[3]["reason"], "KubeletReady");
            assert_eq!(rows[1]["reason"], "KubeletHasNoDiskPressure");
            assert_eq!(
                event_reasons(None, &status),
                [
                    "NodeHasSufficientMemory",
                    "NodeHasNoDiskPressure",
                    "NodeHasSufficientPID",
                    "NodeReady"
                ]
            );
            let later = render(facts, &status, at(60));
            assert!(!differs(&status, &later));
        });
    }

    #[test]
    fn devices_of_others_stay_as_long_as_their_capacity() {
        facts_of(&healthy(), |facts| {
            let status = |value: Value| serde_json::from_value::<NodeStatus>(value).unwrap();
            let before = status(json!({"capacity": {"example.com/rod": "3", "cpu": "99"}}));
            let offered = render(facts, &before, at(0));
            let allocatable = serde_json::to_value(offered.allocatable.as_ref()).unwrap();
            assert_eq!(allocatable["example.com/rod"], "3");
            assert_eq!(allocatable["cpu"], "4");
            assert!(withdrawn(&before, &offered).is_empty());
            let gone = render(facts, &NodeStatus::default(), at(0));
            let gone = Value::Object(withdrawn(&offered, &gone));
            assert_eq!(gone, json!({"example.com/rod": null}));
        });
    }

    #[test]
    fn what_is_wrong_is_said() {
        let disk = Disk {
            capacity_bytes: 100 << 30,
            available_bytes: 5 << 30,
            ..Disk::default()
        };
        let health = Health {
            network: Err("container runtime network not ready: x".into()),
            pressure: Pressure {
                disk: true,
                ..Pressure::default()
            },
            disk,
            ..healthy()
        };
        facts_of(&health, |facts| {
            let status = render(facts, &NodeStatus::default(), at(0));
            let rows = status.conditions.unwrap();
            assert_eq!(rows[1].status, "True");
            assert_eq!(rows[3].status, "False");
            assert_eq!(
                rows[3].message.as_deref(),
                Some("container runtime network not ready: x")
            );
        });
    }
}
