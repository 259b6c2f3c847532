//! Evicts pods that exceed their ephemeral storage limits.
//!
//! File systems do not notify of directory growth, so pods with a limit are measured periodically;
//! without such pods nothing is measured. Upstream counterpart: the limit checks of
//! `eviction_manager`.

use crate::cgroup::resources::peak;
use crate::context::Context;
use crate::disk_usage::{self, PodDiskUsage, Size, empty_dirs};
use crate::eviction::rank::{EVICTED, IMMEDIATE};
use crate::manager::{ManagerInbox, ManagerMessage, PodViews};
use crate::plan::Verdict;
use crate::pod;
use crate::qos::amount;
use k8s_openapi::api::core::v1::{Container, Pod};
use sampan_api::quantity::Quantity;
use sampan_reasons::kubelet::{CONTAINER_STORAGE_LIMIT, EMPTY_DIR_LIMIT, POD_STORAGE_LIMIT};
use sampan_util::Shutdown;
use std::collections::HashMap;
use std::sync::Arc;
use std::time::Duration;
use tokio::time::Instant;

const INTERVAL: Duration = Duration::from_secs(10);
/// Caps the interval even if measuring is slow: a disk fills quickly.
const MAX_INTERVAL: Duration = Duration::from_secs(300);
const STORAGE: &str = "ephemeral-storage";

/// Large trees on slow disks take long to measure, so spend about a twentieth of the time on it at
/// most.
fn pause_after(took: Duration) -> Duration {
    (took * 20).clamp(INTERVAL, MAX_INTERVAL)
}

pub struct StorageLimitMonitor {
    pub views: Arc<PodViews>,
    pub context: Arc<Context>,
    pub notes: Arc<ManagerInbox>,
}

impl StorageLimitMonitor {
    pub async fn run(self, shutdown: Shutdown) {
        let mut pause = INTERVAL;
        loop {
            tokio::select! {
                () = tokio::time::sleep(pause) => {}
                () = shutdown.wait() => return,
            }
            let begun = Instant::now();
            for view in self.views.all() {
                if !has_limits(&view.pod) || view.has_finished() {
                    continue;
                }
                let usage = disk_usage::measure(&self.context, &view).await;
                if let Some(verdict) = judge(&view.pod, &usage) {
                    let uid = pod::uid(&view.pod).to_owned();
                    self.notes.send(ManagerMessage::Evicted(uid, verdict));
                }
            }
            pause = pause_after(begun.elapsed());
        }
    }
}

fn limit_of(container: &Container) -> Option<Quantity> {
    let resources = container.resources.as_ref()?;
    let limit = amount(resources.limits.as_ref(), STORAGE);
    (!limit.is_zero()).then_some(limit)
}

/// Sidecars and regular containers.
fn long_running(pod: &Pod) -> impl Iterator<Item = &Container> {
    let sidecars = pod::init_containers(pod)
        .iter()
        .filter(|c| pod::is_sidecar(c));
    sidecars.chain(&pod::spec(pod).containers)
}

fn limits(pod: &Pod) -> impl Iterator<Item = (&str, Quantity)> {
    long_running(pod).filter_map(|c| Some((c.name.as_str(), limit_of(c)?)))
}

/// A critical Pod is never evicted; a static one would not come back.
fn has_limits(pod: &Pod) -> bool {
    let has_any = empty_dirs(pod).any(|(_, limit)| limit.is_some()) || limits(pod).next().is_some();
    has_any && !pod::is_critical(pod)
}

fn exceeds(used: u64, limit: Quantity) -> bool {
    i64::try_from(used).unwrap_or(i64::MAX) > limit.value()
}

/// The first limit that is exceeded: a volume's, the pod's, a container's.
fn judge(pod: &Pod, usage: &PodDiskUsage) -> Option<Verdict> {
    let used = |map: &HashMap<String, Size>, name: &str| map.get(name).map_or(0, |size| size.bytes);
    let volume = empty_dirs(pod).find_map(|(name, limit)| {
        let limit = limit.filter(|l| exceeds(used(&usage.empty_dirs, name), *l))?;
        Some(EMPTY_DIR_LIMIT.format([&name, &limit]))
    });
    let whole = || {
        // One container without a limit leaves the pod without one.
        if limits(pod).count() != long_running(pod).count() {
            return None;
        }
        let total = peak(pod, |c| limit_of(c).unwrap_or(Quantity::ZERO));
        let all = [&usage.empty_dirs, &usage.logs, &usage.layers].into_iter();
        let sum = all.flat_map(HashMap::values).map(|size| size.bytes).sum();
        exceeds(sum, total).then(|| POD_STORAGE_LIMIT.format([&total]))
    };
    let container = || {
        limits(pod).find_map(|(name, limit)| {
            exceeds(used(&usage.logs, name) + used(&usage.layers, name), limit)
                .then(|| CONTAINER_STORAGE_LIMIT.format([&name, &limit]))
        })
    };
    let message = volume.or_else(whole).or_else(container)?;
    Some(Verdict {
        reason: EVICTED.to_owned(),
        message,
        refused: false,
        grace: Some(IMMEDIATE),
        is_disruption: false,
    })
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use super::*;
    use crate::fixture::pod_of;
    use serde_json::json;

    fn message(pod: &Pod, volume: u64, container: u64) -> Option<String> {
        let size = |bytes| Size { bytes, inodes: 1 };
        let usage = PodDiskUsage {
            empty_dirs: [("v".to_owned(), size(volume))].into(),
            logs: [("a".to_owned(), size(container / 2))].into(),
            layers: [("a".to_owned(), size(container.div_ceil(2)))].into(),
        };
        judge(pod, &usage).map(|v| v.message)
    }

    #[test]
    fn each_limit_is_held() {
        let spec = |limit: &str| {
            pod_of(
                json!({"containers": [{"name": "a", "resources": {"limits": {"ephemeral-storage": "1Mi"}}},
                          {"name": "b", "resources": {"limits": {"ephemeral-storage": limit}}}],
                          "volumes": [{"name": "v", "emptyDir": {"sizeLimit": "1Ki"}}]}),
            )
        };
        let pod = spec("1Mi");
        assert!(has_limits(&pod));
        assert_eq!(message(&pod, 1024, 1 << 20), None);
        assert_eq!(
            message(&pod, 1025, 0).unwrap(),
            "Usage of EmptyDir volume \"v\" exceeds the limit \"1Ki\". "
        );
        assert_eq!(
            message(&pod, 0, (1 << 20) + 1).unwrap(),
            "Container a exceeded its local ephemeral storage limit \"1Mi\". "
        );
        assert_eq!(
            message(&pod, 0, (2 << 20) + 1).unwrap(),
            "Pod ephemeral local storage usage exceeds the total limit of containers 2Mi. "
        );
        // b has no limit, so neither has the pod.
        let text = message(&spec("0"), 0, (2 << 20) + 1).unwrap();
        assert!(text.starts_with("Container a"), "{text}");
    }

    #[test]
    fn what_takes_long_to_measure_is_measured_seldom() {
        assert_eq!(pause_after(Duration::from_millis(3)), INTERVAL);
        assert_eq!(
            pause_after(Duration::from_secs(6)),
            Duration::from_secs(120)
        );
    }

    #[test]
    fn memory_is_bounded_by_its_mount() {
        let volumes = json!([{"name": "v", "emptyDir": {"medium": "Memory", "sizeLimit": "1Ki"}}]);
        let pod = pod_of(json!({"containers": [], "volumes": volumes}));
        assert!(!has_limits(&pod));
    }

    #[test]
    fn a_sidecar_has_a_limit_of_its_own_and_adds_to_that_of_the_pod() {
        let limit = json!({"limits": {"ephemeral-storage": "1Mi"}});
        let pod = pod_of(
            json!({"initContainers": [{"name": "a", "restartPolicy": "Always", "resources": limit}],
            "containers": [{"name": "b", "resources": limit}], "volumes": [{"name": "v", "emptyDir": {}}]}),
        );
        assert_eq!(message(&pod, 1 << 20, 1 << 20), None);
        assert!(
            message(&pod, 0, (1 << 20) + 1)
                .unwrap()
                .starts_with("Container a")
        );
    }

    #[test]
    fn a_critical_pod_is_exempt() {
        let volumes = json!([{"name": "v", "emptyDir": {"sizeLimit": "1Ki"}}]);
        for (priority, expected) in [(0, true), (2_000_000_000, false)] {
            let pod = pod_of(json!({"containers": [], "volumes": volumes, "priority": priority}));
            assert_eq!(has_limits(&pod), expected);
        }
    }
}
