//! Node-pressure eviction. Upstream counterpart: `eviction_manager`.
//!
//! One loop measures the [`signals`], compares them with the [`thresholds`] and publishes the node's conditions. When a
//! threshold is due it first reclaims dead containers and unused images, then evicts one Pod at a time, in the order of
//! [`rank`], and measures again when that Pod has released what it held.

mod memory_volumes;
pub mod rank;
pub mod signals;
pub mod thresholds;

pub use thresholds::{EvictionPolicy, Pressure, Signal};

use crate::config::container::log_path;
use crate::context::Context;
use crate::disk_usage::{self, Size};
use crate::images::Puller;
use crate::manager::{ManagerInbox, ManagerMessage, PodView, PodViews};
use crate::node::node_reference;
use crate::plan::Verdict;
use crate::retained;
use crate::settings::Settings;
use crate::state::{ContainerRun, RunState};
use crate::{log_rotation, pod, qos, volumes};
use k8s_openapi::api::core::v1::Pod;
use rank::Consumer;
use sampan_cri::runtime::v1::RemoveContainerRequest;
use sampan_util::file_system::share_disk;
use sampan_util::{Shutdown, disk, task};
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;
use thresholds::{Breach, ThresholdTracker};
use tokio::sync::{Notify, watch};
use tokio::time::{Instant, sleep, timeout};

const INTERVAL: Duration = Duration::from_secs(10);
/// containerd deletes snapshots in the background; freed space shows a moment later.
const SETTLE: Duration = Duration::from_secs(2);
/// How long an evicted Pod may take beyond its grace period before the next one is chosen.
const CLEANUP_TIMEOUT: Duration = Duration::from_secs(30);
/// A runtime that hangs, as it may on a full disk, must not keep Pods from being evicted.
const RUNTIME_TIMEOUT: Duration = Duration::from_secs(30);

/// The conditions before the loop has run: a node that starts with a full disk admits no Pods.
pub fn initial_pressure(settings: &Settings) -> Pressure {
    let seen = signals::observe(&settings.agent_dir, &settings.agent_dir, None);
    ThresholdTracker::default()
        .update(&settings.eviction, &seen, Instant::now())
        .0
}

pub struct EvictionManager {
    pub context: Arc<Context>,
    pub views: Arc<PodViews>,
    pub notes: Arc<ManagerInbox>,
    pub images: Puller,
    pub pressure: watch::Sender<Pressure>,
    /// Triggers an immediate node status update.
    pub nudge: Arc<Notify>,
}

impl EvictionManager {
    pub async fn run(self, shutdown: Shutdown) {
        tokio::select! {
            () = self.monitor() => {}
            () = shutdown.wait() => {}
        }
    }

    async fn monitor(&self) {
        let settings = &self.context.settings;
        let mut tracker = ThresholdTracker::default();
        let mut has_reclaimed = false;
        let mut oom_events = None;
        loop {
            oom_events = self.guard_memory(oom_events).await;
            let image_fs = self.images.image_fs().await;
            let breach = self.check(&mut tracker, image_fs).await;
            // Once between two evictions: a crashing container leaves something to reclaim again and again.
            has_reclaimed = !has_reclaimed
                && breach.is_some_and(|breach| breach.signal.is_disk())
                && timeout(RUNTIME_TIMEOUT, self.reclaim())
                    .await
                    .unwrap_or(true);
            let has_acted = match breach {
                Some(breach) if !has_reclaimed => self.evict(&breach, image_fs).await,
                _ => has_reclaimed,
            };
            sleep(if has_acted {
                SETTLE
            } else {
                INTERVAL.min(settings.status_update_interval)
            })
            .await;
        }
    }

    /// Takes and returns the number of OOM events that have been seen.
    async fn guard_memory(&self, mut oom_events: Option<u64>) -> Option<u64> {
        let context = Arc::clone(&self.context);
        let views = Arc::clone(&self.views);
        let relieve = move || {
            (
                memory_volumes::relieve(&context, &views, &mut oom_events),
                oom_events,
            )
        };
        let (relief, oom_events) = task::spawn_blocking(relieve).await.ok()?;
        match relief {
            Ok(None) => {}
            Ok(Some((pod, verdict))) => self.evict_pod(&pod, Signal::Memory, verdict).await,
            Err(error) => tracing::warn!(%error, "failed to limit the memory of all Pods together"),
        }
        oom_events
    }

    async fn check(&self, tracker: &mut ThresholdTracker, image_fs: &Path) -> Option<Breach> {
        let (context, image_fs) = (Arc::clone(&self.context), image_fs.to_owned());
        let observe = move || {
            signals::observe(
                &context.settings.agent_dir,
                &image_fs,
                context.cgroups.as_ref(),
            )
        };
        let seen = task::spawn_blocking(observe).await.ok()?;
        let (pressure, breach) =
            tracker.update(&self.context.settings.eviction, &seen, Instant::now());
        if self.pressure.send_replace(pressure) != pressure {
            self.nudge.notify_one();
        }
        breach
    }

    /// Removes dead containers with their logs, and the logs of evicted Pods, then unused images; true if there were any.
    async fn reclaim(&self) -> bool {
        let mut has_removed = false;
        for view in self.views.all() {
            for dead in dead_containers(&view) {
                let request = RemoveContainerRequest {
                    container_id: dead.id.clone(),
                };
                if self
                    .context
                    .runtime
                    .remove_container(request)
                    .await
                    .is_err()
                {
                    continue;
                }
                // An evicted Pod's logs go in a later round, and only if its layers were not enough.
                if !is_evicted(&view) {
                    if let Some(links) = &self.context.log_links {
                        links.remove(&view.pod, &dead.name, &dead.id);
                    }
                    let log = view.logs.join(log_path(&dead.name, dead.restart_count));
                    retained::save_logs(&self.context, log).await;
                    log_rotation::remove(&view.logs, &dead.name, dead.restart_count).await;
                }
                self.notes
                    .send(ManagerMessage::Changed(pod::uid(&view.pod).to_owned()));
                has_removed = true;
            }
            if has_only_logs(&view) {
                has_removed |= self.remove_logs(view).await;
            }
        }
        self.images.remove_unused().await > 0 || has_removed
    }

    /// Removes all logs of a Pod; true if there were any.
    async fn remove_logs(&self, view: PodView) -> bool {
        if !disk::exists(&view.logs).unwrap_or(false) {
            return false;
        }
        retained::save_logs(&self.context, view.logs.clone()).await;
        let links = self.context.log_links.clone();
        let removed = task::spawn_blocking(move || {
            if let Some(links) = links {
                links.remove_all(&view.pod);
            }
            volumes::remove(&view.logs)
        });
        matches!(removed.await, Ok(Ok(())))
    }

    /// False if no Pod can be evicted.
    async fn evict(&self, breach: &Breach, image_fs: &Path) -> bool {
        let (signal, settings) = (breach.signal, &self.context.settings);
        let mut active = self.views.all();
        active.retain(|view| !view.has_finished());
        // Walking directories every round is too costly where it can change nothing.
        if active.iter().all(|view| pod::is_critical(&view.pod)) {
            active.clear();
        }
        let is_one_disk = share_disk(image_fs, &settings.agent_dir) == Some(true);
        let mut consumers = Vec::new();
        for view in active {
            let used = self.usage(&view, signal, is_one_disk).await;
            consumers.push(Consumer {
                pod: view.pod,
                used,
            });
        }
        let (node, message) = (
            node_reference(&settings.node_name),
            rank::node_message(signal, &consumers),
        );
        self.context
            .recorder
            .record(node, true, "EvictionThresholdMet", message);
        let Some(victim) = rank::victim(signal, &consumers) else {
            return false;
        };
        let verdict = rank::verdict(&settings.eviction, breach, victim);
        self.evict_pod(&victim.pod, signal, verdict).await;
        true
    }

    /// Returns when the Pod has released what it held.
    async fn evict_pod(&self, victim: &Pod, signal: Signal, verdict: Verdict) {
        tracing::warn!(pod = %pod::describe(victim), signal = signal.name(), "evicting a Pod");
        crate::metrics::EVICTIONS.count(&[("eviction_signal", signal.name())]);
        let grace = Duration::from_secs(verdict.grace.unwrap_or(0).unsigned_abs());
        self.notes.send(ManagerMessage::Evicted(
            pod::uid(victim).to_owned(),
            verdict,
        ));
        let released = self.views.released(pod::uid(victim));
        if timeout(grace.saturating_add(CLEANUP_TIMEOUT), released)
            .await
            .is_err()
        {
            tracing::warn!(pod = %pod::describe(victim), "an evicted Pod did not stop in time");
        }
    }

    async fn usage(&self, view: &PodView, signal: Signal, is_one_disk: bool) -> u64 {
        if !signal.is_disk() {
            let cgroups = self.context.cgroups.as_ref();
            let usage = cgroups.map(|c| c.pod_usage(qos::class(&view.pod), pod::uid(&view.pod)));
            let usage = usage.unwrap_or_default();
            let used = if signal == Signal::Memory {
                usage.working_set_bytes
            } else {
                usage.processes
            };
            return used.unwrap_or(0);
        }
        let usage = disk_usage::measure(&self.context, view).await;
        let is_image_fs = matches!(signal, Signal::ImageFs | Signal::ImageFsInodes);
        let layers = usage.layers.values().filter(|_| is_one_disk || is_image_fs);
        let files = usage.empty_dirs.values().chain(usage.logs.values());
        let all = layers.chain(files.filter(|_| is_one_disk || !is_image_fs));
        let of = |size: &Size| {
            if signal.resource() == "inodes" {
                size.inodes
            } else {
                size.bytes
            }
        };
        all.map(of).sum()
    }
}

/// Of an active Pod the newest run of each container stays: the planner decides by it what to start.
fn dead_containers(view: &PodView) -> impl Iterator<Item = &ContainerRun> {
    let is_newest = |run: &ContainerRun| {
        view.runtime
            .latest(&run.name)
            .is_some_and(|newest| newest.id == run.id)
    };
    // Until the API has the final phase, a restarted agent would run a finished Pod again.
    let is_over = pod::is_terminal_phase(pod::phase(&view.pod)) || is_evicted(view);
    let exited = view
        .runtime
        .instances
        .iter()
        .filter(|run| run.state == RunState::Exited);
    exited.filter(move |run| is_over || !is_newest(run))
}

/// Whether the Pod was evicted, and its worker has removed its containers.
fn has_only_logs(view: &PodView) -> bool {
    view.is_released && view.runtime.instances.is_empty() && is_evicted(view)
}

fn is_evicted(view: &PodView) -> bool {
    view.status.reason.as_deref() == Some(rank::EVICTED)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::fixture::World;
    use serde_json::json;

    #[test]
    fn only_containers_that_decide_nothing_are_reclaimed() {
        let world = World::new(json!({"containers": [{"name": "a"}, {"name": "b"}]}))
            .run("a", RunState::Exited, 1)
            .run("a", RunState::Running, 0)
            .run("b", RunState::Exited, 0);
        let mut view = PodView {
            pod: Arc::new(world.pod),
            status: world.previous,
            runtime: world.runtime,
            logs: std::path::PathBuf::new(),
            volumes: Default::default(),
            is_released: false,
        };
        let dead = |view: &PodView| {
            dead_containers(view)
                .map(|run| run.id.clone())
                .collect::<Vec<_>>()
        };
        assert_eq!(dead(&view), ["a-0"]);
        view.status.reason = Some(rank::EVICTED.to_owned());
        assert_eq!(dead(&view), ["b-0", "a-0"]);

        view.is_released = true;
        assert!(!has_only_logs(&view));
        view.runtime.instances.clear();
        assert!(has_only_logs(&view));
    }
}
