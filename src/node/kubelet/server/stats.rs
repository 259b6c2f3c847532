//! Resource usage of the node, its pods and their containers, collected on request and never in the
//! background.
//!
//! The figures come from the kernel, which is many times cheaper than asking the runtime. A rate
//! (`usageNanoCores`) needs two samples, which are those of the last two requests.

mod kernel;
mod reported;
pub(super) mod summary;

use super::{HttpError, ServerState};
use crate::cgroup::Usage;
use crate::cgroup::io::{DiskIo, InterfaceIo};
use http::StatusCode;
use parking_lot::Mutex;
use sampan_util::task;
use std::collections::{BTreeMap, HashMap};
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
    /// The sandbox that holds that network. Empty if it is gone.
    pub sandbox_id: String,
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
    /// `None` until it has been measured.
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

/// How much a request needs to know about Pods.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Detail {
    /// Which of them run.
    Names,
    CpuAndMemory,
    /// Also the writable layers, disk I/O, packets and OOM kills.
    All,
}

impl StatsCollector {
    pub(super) async fn collect(
        &self,
        state: &ServerState,
        detail: Detail,
    ) -> Result<StatsSnapshot, HttpError> {
        let (cgroups, known) = (state.cgroups.clone(), state.lookup.pods());
        let read = task::spawn_blocking(move || kernel::read(cgroups.as_ref(), &known, detail));
        let mut figures = read.await.map_err(|error| {
            HttpError::new(StatusCode::INTERNAL_SERVER_ERROR, error.to_string())
        })?;
        if detail != Detail::Names {
            reported::complete(&state.runtime, &mut figures.pods, detail).await?;
        }

        figures.node.nano_cores = self.rate("/", figures.time, figures.node.usage.cpu_nanos);
        for pod in &mut figures.pods {
            if pod.network.is_some()
                && let Ok(sandbox) = state.lookup.sandbox(&pod.namespace, &pod.name, None)
            {
                pod.sandbox_id = sandbox.sandbox_id;
            }
            pod.nano_cores = self.rate(&pod.uid, pod.time, pod.usage.cpu_nanos);
            for container in &mut pod.containers {
                let time = container.time.unwrap_or(pod.time);
                container.nano_cores = self.rate(&container.id, time, container.usage.cpu_nanos);
            }
        }
        self.forget_old(figures.time);
        Ok(figures)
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
}
