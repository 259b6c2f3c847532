//! Stops all Pods gracefully when the machine shuts down. Upstream counterpart: `nodeshutdown`.
//!
//! Unlike upstream it does not fail the Pods: they start again after the boot, also those that no
//! controller would replace.

use crate::context::Context;
use crate::manager::PodView;
use crate::plan::termination_grace;
use crate::pod;
use crate::state::ContainerRun;
use crate::worker::jobs::{JobContext, KillRequest};
use futures_util::future::join_all;
use std::sync::Arc;
use std::time::Duration;
use tokio::time::{Instant, timeout};

/// Time for the runtime to kill what is left at the deadline.
const KILL_TIMEOUT: Duration = Duration::from_secs(3);

/// The workers must have ended, or they would start the containers again.
pub async fn stop_pods(context: &Arc<Context>, views: Vec<PodView>) {
    let (settings, start) = (&context.settings, Instant::now());
    tracing::info!(
        pods = views.len(),
        "the machine is shutting down; stopping all Pods"
    );
    let (critical, ordinary): (Vec<_>, Vec<_>) = views
        .into_iter()
        .partition(|view| pod::is_critical(&view.pod));
    let whole = settings.shutdown_grace;
    let reserved = match critical.is_empty() {
        true => Duration::ZERO,
        false => settings.shutdown_grace_critical.min(whole / 2),
    };
    for (group, until) in [(ordinary, whole - reserved), (critical, whole)] {
        let left = until.saturating_sub(start.elapsed());
        let stops = join_all(group.iter().map(|view| stop_pod(context, view, left)));
        if timeout(left + KILL_TIMEOUT, stops).await.is_err() {
            tracing::warn!("some Pods did not stop within the shutdown grace period");
        }
    }
}

/// Regular containers together, then the sidecars from the last to the first.
async fn stop_pod(context: &Arc<Context>, view: &PodView, limit: Duration) {
    let grace = termination_grace(&view.pod).min(limit.as_secs().cast_signed());
    let start = Instant::now();
    let scope = JobContext {
        context: Arc::clone(context),
        pod: Arc::clone(&view.pod),
        dirs: context.dirs.of(&view.pod),
        disk: Arc::default(),
    };
    let stop = |run: &ContainerRun| {
        scope.clone().kill(KillRequest {
            id: run.id.clone(),
            name: run.name.clone(),
            message: format!("Stopping container {}: the node is shutting down", run.name),
            grace: grace - start.elapsed().as_secs().cast_signed(),
            pod_ip: view.status.pod_ip.clone().unwrap_or_default(),
            has_hook_begun: false,
            failures: 0,
        })
    };
    let sidecars: Vec<&str> = pod::init_containers(&view.pod)
        .iter()
        .filter(|c| pod::is_sidecar(c))
        .map(|c| &*c.name)
        .collect();
    let regular = view
        .runtime
        .live()
        .filter(|run| !sidecars.contains(&&*run.name));
    join_all(regular.map(stop).collect::<Vec<_>>()).await;
    for name in sidecars.into_iter().rev() {
        if let Some(run) = view.runtime.latest(name).filter(|run| run.is_live()) {
            stop(run).await;
        }
    }
}
