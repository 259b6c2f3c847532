//! A container's limits on processes, swap and other resources, as Docker sets them. Pure.

use k8s_openapi::api::core::v1::{Container, Pod};
use sampan_cri::runtime::v1::LinuxContainerResources;
use serde_json::{Value, json};

use super::identity::values;
use super::{Error, is_compose};

/// On a Pod, separated by commas: `CONTAINER=pids:COUNT`, `CONTAINER=memswap:BYTES` and `CONTAINER=ULIMIT:SOFT:HARD`.
pub const LIMITS: &str = "docker.sampan.io/limits";

const UNLIMITED: i64 = -1;
/// The ulimits that any container may set.
const ULIMITS: [&str; 14] = [
    "as",
    "core",
    "cpu",
    "data",
    "fsize",
    "locks",
    "memlock",
    "msgqueue",
    "nofile",
    "nproc",
    "rss",
    "rttime",
    "sigpending",
    "stack",
];
/// The ulimits with which a container could take the CPU from the node's own programs.
const SCHEDULING_ULIMITS: [&str; 2] = ["nice", "rtprio"];

/// What [`LIMITS`] requests for one container.
#[derive(Debug, Default, PartialEq, Eq)]
pub(crate) struct Limits {
    pids: Option<i64>,
    /// Memory and swap together.
    memswap: Option<i64>,
    ulimits: Vec<Ulimit>,
}

#[derive(Debug, PartialEq, Eq)]
struct Ulimit {
    name: String,
    soft: u64,
    hard: u64,
}

/// Whether Linux has this ulimit, with these values. A negative one is unlimited.
pub fn is_valid_ulimit(name: &str, soft: i64, hard: i64) -> bool {
    (ULIMITS.contains(&name) || SCHEDULING_ULIMITS.contains(&name)) && rlimit(soft) <= rlimit(hard)
}

/// Whether a container may have a ulimit. Those for scheduling need a privilege that Pod Security can see.
pub fn allows_ulimit(name: &str, is_privileged: bool, added_capabilities: &[String]) -> bool {
    let is_enough = |capability: &String| {
        let capability = capability.to_ascii_uppercase();
        ["ALL", "SYS_NICE", "SYS_RESOURCE"].contains(&capability.trim_start_matches("CAP_"))
    };
    !SCHEDULING_ULIMITS.contains(&name) || is_privileged || added_capabilities.iter().any(is_enough)
}

fn rlimit(value: i64) -> u64 {
    u64::try_from(value).unwrap_or(u64::MAX)
}

impl Limits {
    pub(crate) fn of(pod: &Pod, container: &Container) -> Result<Self, Error> {
        let security = container.security_context.clone().unwrap_or_default();
        let is_privileged = security.privileged == Some(true);
        let added = security.capabilities.and_then(|all| all.add);
        let added = added.unwrap_or_default();

        let mut limits = Self::default();
        for entry in values(pod, LIMITS, container)? {
            let (name, numbers) = entry.split_once(':').unwrap_or_default();
            let numbers: Result<Vec<i64>, _> = numbers.split(':').map(str::parse).collect();
            match (name, numbers.as_deref()) {
                ("pids", Ok(&[count])) if count > 0 => limits.pids = Some(count),
                ("memswap", Ok(&[bytes])) if bytes > 0 || bytes == UNLIMITED => {
                    limits.memswap = Some(bytes)
                }
                (name, Ok(&[soft, hard]))
                    if is_valid_ulimit(name, soft, hard)
                        && allows_ulimit(name, is_privileged, &added) =>
                {
                    limits.ulimits.push(Ulimit {
                        name: name.to_owned(),
                        soft: rlimit(soft),
                        hard: rlimit(hard),
                    });
                }
                _ => return Err(Error::value(LIMITS, &entry)),
            }
        }
        Ok(limits)
    }

    /// Lets a Compose service swap, and an OOM kill take only one of its processes. Kubernetes has the opposite of both.
    ///
    /// `can_limit_swap` is whether the kernel accounts for swap.
    pub(crate) fn set_memory(
        &self,
        pod: &Pod,
        resources: &mut LinuxContainerResources,
        can_limit_swap: bool,
    ) {
        if !is_compose(pod) {
            return;
        }
        resources.unified.remove("memory.oom.group");
        resources.unified.remove("memory.swap.max");

        let memory = resources.memory_limit_in_bytes;
        if memory > 0 && can_limit_swap {
            resources.memory_swap_limit_in_bytes = match self.memswap {
                Some(UNLIMITED) => UNLIMITED,
                Some(total) => total.max(memory),
                None => memory.saturating_mul(2),
            };
        }
    }

    /// Whether it has a limit that CRI has no field for.
    pub(super) fn changes_spec(&self) -> bool {
        self.pids.is_some() || !self.ulimits.is_empty()
    }

    /// Adds those limits to an OCI specification. The kernel refuses more than `max_open_files`.
    pub(super) fn write_to_spec(&self, spec: &mut Value, max_open_files: u64) {
        if let Some(count) = self.pids {
            spec["linux"]["resources"]["pids"] = json!({"limit": count});
        }

        let inherited = spec["process"]["rlimits"].as_array();
        let mut rlimits = inherited.cloned().unwrap_or_default();
        for Ulimit { name, soft, hard } in &self.ulimits {
            let kind = format!("RLIMIT_{}", name.to_ascii_uppercase());
            let max = if name == "nofile" {
                max_open_files
            } else {
                u64::MAX
            };
            rlimits.retain(|rlimit| rlimit["type"] != kind);
            rlimits.push(json!({"type": kind, "soft": max.min(*soft), "hard": max.min(*hard)}));
        }
        spec["process"]["rlimits"] = rlimits.into();
    }
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use std::collections::HashMap;

    use sampan_types::keys::COMPOSE_PROJECT;

    use super::*;
    use crate::fixture::pod_of;

    fn service(list: &str) -> Pod {
        let mut pod = pod_of(json!({"containers": [{"name": "a"}, {"name": "b"}]}));
        pod.metadata.labels = Some([(COMPOSE_PROJECT.into(), "app".into())].into());
        pod.metadata.annotations = Some([(LIMITS.into(), list.into())].into());
        pod
    }

    fn limits(pod: &Pod) -> Result<Limits, Error> {
        Limits::of(pod, &crate::pod::spec(pod).containers[0])
    }

    /// Returns the limit of memory with swap, and how many of Kubernetes' settings for cgroup v2 remain.
    fn memory(pod: &Pod, limit: i64, can_limit_swap: bool) -> (i64, usize) {
        let files = [("memory.oom.group", "1"), ("memory.swap.max", "0")];
        let mut resources = LinuxContainerResources {
            memory_limit_in_bytes: limit,
            unified: HashMap::from(files.map(|(file, value)| (file.into(), value.into()))),
            ..LinuxContainerResources::default()
        };
        let limits = limits(pod).unwrap();
        limits.set_memory(pod, &mut resources, can_limit_swap);
        (
            resources.memory_swap_limit_in_bytes,
            resources.unified.len(),
        )
    }

    #[test]
    fn only_a_compose_service_swaps_and_survives_the_oom_kill_of_a_child() {
        assert_eq!(memory(&service(""), 0, true), (0, 0));
        assert_eq!(memory(&service(""), 100, true), (200, 0));
        assert_eq!(memory(&service(""), 100, false), (0, 0));
        assert_eq!(memory(&service("a=memswap:100"), 100, true), (100, 0));
        assert_eq!(memory(&service("a=memswap:-1"), 100, true), (-1, 0));
        assert_eq!(memory(&service("b=memswap:-1"), 100, true), (200, 0));

        let mut other = service("a=memswap:-1");
        other.metadata.labels = None;
        assert_eq!(memory(&other, 100, true), (0, 2));
    }

    #[test]
    fn limits_replace_those_of_the_runtime() {
        let mut spec =
            json!({"process": {"rlimits": [{"type": "RLIMIT_NOFILE", "soft": 1, "hard": 1}]}});
        let pod = service("a=pids:9,a=nofile:500:-1,a=memlock:-1:-1,b=core:0:0");
        limits(&pod).unwrap().write_to_spec(&mut spec, 1000);
        assert_eq!(spec["linux"]["resources"]["pids"]["limit"], 9);
        assert_eq!(
            spec["process"]["rlimits"],
            json!([
                {"type": "RLIMIT_NOFILE", "soft": 500, "hard": 1000},
                {"type": "RLIMIT_MEMLOCK", "soft": u64::MAX, "hard": u64::MAX},
            ])
        );
    }

    #[test]
    fn a_wrong_or_privileged_limit_is_an_error() {
        for list in [
            "a=pids:0",
            "a=pids",
            "a=nofile:2:1",
            "a=files:1:1",
            "c=pids:1",
            "a=rtprio:99:99",
        ] {
            assert!(limits(&service(list)).is_err(), "{list}");
        }
        assert!(allows_ulimit("rtprio", false, &["cap_sys_nice".to_owned()]));
    }
}
