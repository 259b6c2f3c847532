//! Keeps the probes of a pod's running containers going.

use super::mailbox::Mailbox;
use super::pod_state::WorkerState;
use crate::context::Context;
use crate::pod::{self, ContainerKind};
use crate::probes::{self, ProbeKind, ProbeTarget};
use crate::state::{ContainerRun, RunState};
use k8s_openapi::api::core::v1::Container;
use sampan_util::task;
use std::collections::HashMap;
use std::sync::Arc;
use tokio::task::AbortHandle;

/// Tasks by container id; one that has ended by itself stays listed, so that it is not begun again.
#[derive(Default)]
pub(super) struct Probing(HashMap<(String, ProbeKind), AbortHandle>);

impl Probing {
    /// Starts probes that are missing and stops those whose container is gone.
    pub fn follow(
        &mut self,
        context: &Arc<Context>,
        memory: &WorkerState,
        mailbox: &Arc<Mailbox>,
        stops: bool,
    ) {
        let mut wanted = Vec::new();
        for (kind, container) in pod::containers(&memory.pod) {
            let is_probed = match kind {
                ContainerKind::Regular => true,
                ContainerKind::Init => pod::is_sidecar(&container),
                ContainerKind::Ephemeral => false,
            };
            let run = memory.observer.state.latest(&container.name);
            if let Some(run) = run.filter(|r| is_probed && r.state == RunState::Running) {
                let kinds = kinds_of(memory, &container, run, stops);
                wanted.extend(kinds.into_iter().map(|kind| (run, container.clone(), kind)));
            }
        }
        self.0.retain(|(id, kind), task| {
            let keep = wanted.iter().any(|(run, _, k)| run.id == *id && k == kind);
            if !keep {
                task.abort();
            }
            keep
        });
        for (run, container, kind) in wanted {
            let key = (run.id.clone(), kind);
            self.0
                .entry(key)
                .or_insert_with(|| begin(context, memory, mailbox, run, &container, kind));
        }
    }
}

impl Drop for Probing {
    fn drop(&mut self) {
        self.0.values().for_each(AbortHandle::abort);
    }
}

/// Which probes a run is to have now.
fn kinds_of(
    memory: &WorkerState,
    container: &Container,
    run: &ContainerRun,
    stops: bool,
) -> Vec<ProbeKind> {
    if memory.busy.starting.contains(&container.name) {
        return Vec::new();
    }
    let has = |kind: ProbeKind| kind.of(container).is_some();
    let state = memory.probes.get(&run.id).copied().unwrap_or_default();
    let started = !has(ProbeKind::Startup) || state.startup == Some(true);
    let mut kinds = Vec::new();
    if stops {
        kinds.extend((started && has(ProbeKind::Readiness)).then_some(ProbeKind::Readiness));
        return kinds;
    }
    if !started {
        return vec![ProbeKind::Startup];
    }
    kinds.extend(
        [ProbeKind::Liveness, ProbeKind::Readiness]
            .into_iter()
            .filter(|kind| has(*kind)),
    );
    kinds
}

fn begin(
    context: &Arc<Context>,
    memory: &WorkerState,
    mailbox: &Arc<Mailbox>,
    run: &ContainerRun,
    container: &Container,
    kind: ProbeKind,
) -> AbortHandle {
    let ips = if pod::is_host_network(&memory.pod) {
        context.downward_api.host_ips.as_slice()
    } else {
        memory.observer.state.ips()
    };
    let target = ProbeTarget {
        pod: Arc::clone(&memory.pod),
        container: container.clone(),
        container_id: run.id.clone(),
        pod_ip: ips.first().cloned().unwrap_or_default(),
        started_at: run.started_at.unwrap_or(run.created_at),
        agent_began_at: context.began_at,
    };
    let (handlers, recorder) = (context.handlers.clone(), context.recorder.clone());
    let (mailbox, id) = (Arc::clone(mailbox), run.id.clone());
    let task = probes::run(kind, target, handlers, recorder, move |verdict| {
        mailbox.put(|mail| mail.probes.push((id.clone(), kind, verdict)));
    });
    task::spawn_contained("probe", task).abort_handle()
}
