//! Pod termination: why a pod stops, in which order, and the cleanup afterwards.

use super::{Action, Observed, Plan, Verdict, VolumePhase};
use crate::eviction::rank::EVICTED;
use crate::pod::{self, ContainerKind};
use crate::state::ContainerRun;
use jiff::{SignedDuration, Timestamp};
use k8s_openapi::api::core::v1::{Pod, Probe};

/// The minimum grace period in seconds: enough for a container to handle the signal.
pub const MINIMUM_GRACE: i64 = 2;

/// The pod is to stop, with this much time for its containers.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Stop {
    pub since: Timestamp,
    pub grace: i64,
}

/// The deletion's grace period, or else the pod's own.
pub fn termination_grace(pod: &Pod) -> i64 {
    pod.metadata
        .deletion_grace_period_seconds
        .or(pod::spec(pod).termination_grace_period_seconds)
        .unwrap_or(MINIMUM_GRACE)
}

/// A failed probe may bring its own grace, unless the pod is being deleted.
pub(super) fn probe_grace(pod: &Pod, probe: Option<&Probe>) -> i64 {
    probe
        .filter(|_| pod.metadata.deletion_grace_period_seconds.is_none())
        .and_then(|p| p.termination_grace_period_seconds)
        .unwrap_or_else(|| termination_grace(pod))
}

/// When `activeDeadlineSeconds` runs out.
pub(super) fn deadline(observed: &Observed<'_>) -> Option<Timestamp> {
    let seconds = pod::spec(observed.pod).active_deadline_seconds?;
    let start = observed.previous.start_time.as_ref()?.0;
    Some(start + SignedDuration::from_secs(seconds))
}

pub(super) fn deadline_verdict(observed: &Observed<'_>) -> Option<Verdict> {
    // A Pod that has ended in time keeps its own reason.
    let has_ended = observed
        .previous
        .phase
        .as_deref()
        .is_some_and(pod::is_terminal_phase);
    (!has_ended && observed.now >= deadline(observed)?).then(|| Verdict {
        reason: "DeadlineExceeded".to_owned(),
        message: "Pod was active on the node longer than the specified deadline".to_owned(),
        refused: false,
        grace: None,
        is_disruption: false,
    })
}

/// Whether the pod has to stop, or is stopping already.
pub(super) fn decide(
    observed: &Observed<'_>,
    has_finished: bool,
    verdict: Option<&Verdict>,
) -> Option<Stop> {
    let stops = observed.is_gone
        || observed.stopping_since.is_some()
        || pod::is_being_deleted(observed.pod)
        || verdict.is_some()
        || has_finished
        || pod::is_terminal_phase(pod::phase(observed.pod));
    let grace = verdict
        .and_then(|v| v.grace)
        .unwrap_or_else(|| termination_grace(observed.pod));
    // A deletion may shorten an eviction.
    let of_deletion = observed.pod.metadata.deletion_grace_period_seconds;
    stops.then(|| Stop {
        since: observed.stopping_since.unwrap_or(observed.now),
        grace: grace.min(of_deletion.unwrap_or(grace)),
    })
}

pub(super) fn plan(observed: &Observed<'_>, plan: &mut Plan) {
    let busy = observed.busy;
    if !busy.starting.is_empty() || busy.mounting {
        plan.actions.push(Action::CancelStart);
    }
    if stop_containers(observed, plan) || busy.creating_sandbox || !busy.starting.is_empty() {
        return;
    }
    if stop_sandboxes(observed, plan) {
        return;
    }
    if observed.volumes != VolumePhase::Released {
        if !busy.releasing && !busy.mounting {
            plan.actions.push(Action::Release);
        }
        return;
    }
    if observed.is_gone {
        plan_purge(observed, plan);
    } else if pod::is_being_deleted(observed.pod) && observed.is_reported && !busy.deleting {
        plan.actions.push(Action::Delete);
    } else if observed.is_reported && plan.status.reason.as_deref() == Some(EVICTED) {
        free_containers(observed, plan);
    }
}

/// Gives back the disk space of an evicted pod, whose object may stay for long. The reported status outlasts the runs.
fn free_containers(observed: &Observed<'_>, plan: &mut Plan) {
    let runtime = observed.runtime;
    for run in &runtime.instances {
        // If the newest run went first, the status would show the one before it.
        let oldest = runtime.runs(&run.name).last();
        let is_oldest = oldest.is_some_and(|oldest| oldest.id == run.id);
        if is_oldest && !observed.busy.removing.contains(&run.id) {
            plan.actions.push(Action::FreeContainer(run.id.clone()));
        }
    }
}

fn plan_purge(observed: &Observed<'_>, plan: &mut Plan) {
    if observed.is_purged {
        plan.actions.push(Action::Retire);
    } else if !observed.busy.purging {
        plan.actions.push(Action::Purge);
    }
}

/// Kills what runs: sidecars last, and among them the first one last. True while anything runs.
fn stop_containers(observed: &Observed<'_>, plan: &mut Plan) -> bool {
    let Some(stop) = plan.stop.clone() else {
        return false;
    };
    let (sidecars, others): (Vec<&ContainerRun>, Vec<&ContainerRun>) = observed
        .runtime
        .live()
        .partition(|i| sidecar_index(observed.pod, &i.name).is_some());
    for run in &others {
        kill(observed, run, &stop, plan);
    }

    // A container that is being started may run already, and need its sidecars.
    let may_stop_one = !needs_sidecars(observed) && observed.busy.starting.is_empty();
    let last = sidecars
        .iter()
        .map(|run| sidecar_index(observed.pod, &run.name))
        .max()
        .flatten();
    for run in &sidecars {
        if may_stop_one && sidecar_index(observed.pod, &run.name) == last {
            kill_after_hook(observed, run, &stop, plan);
        } else {
            begin_hook(observed, run, &stop, plan);
        }
    }
    !others.is_empty() || !sidecars.is_empty()
}

/// Whether a container still runs that the sidecars serve. An ephemeral one does not count.
pub(super) fn needs_sidecars(observed: &Observed<'_>) -> bool {
    observed.runtime.live().any(|run| {
        let kind = pod::find_container(observed.pod, &run.name).map(|(kind, _)| kind);
        kind != Some(ContainerKind::Ephemeral) && sidecar_index(observed.pod, &run.name).is_none()
    })
}

/// As upstream, all hooks begin with the termination: a proxy drains its connections while the app ends.
fn begin_hook(observed: &Observed<'_>, run: &ContainerRun, stop: &Stop, plan: &mut Plan) {
    let has_hook = pod::find_container(observed.pod, &run.name).is_some_and(|(_, container)| {
        container
            .lifecycle
            .iter()
            .any(|hooks| hooks.pre_stop.is_some())
    });
    let busy = observed.busy;
    let has_begun = busy.pre_stop_hooks.contains_key(&run.id) || busy.killing.contains_key(&run.id);
    let grace = seconds_left(observed, stop);
    if has_hook && !has_begun && grace > 0 {
        plan.actions.push(Action::PreStop {
            id: run.id.clone(),
            name: run.name.clone(),
            grace,
        });
    }
}

fn kill_after_hook(observed: &Observed<'_>, run: &ContainerRun, stop: &Stop, plan: &mut Plan) {
    let left = seconds_left(observed, stop);
    if left > 0 && observed.busy.pre_stop_hooks.get(&run.id) == Some(&true) {
        // The grace period may have been shortened since the hook began. An hour keeps the sum in range.
        plan.wake(observed.now + SignedDuration::from_secs(left.min(3600)));
    } else {
        kill(observed, run, stop, plan);
    }
}

fn seconds_left(observed: &Observed<'_>, stop: &Stop) -> i64 {
    stop.grace
        .saturating_sub(observed.now.duration_since(stop.since).as_secs())
}

fn kill(observed: &Observed<'_>, instance: &ContainerRun, stop: &Stop, plan: &mut Plan) {
    let grace = seconds_left(observed, stop).max(if stop.grace == 1 { 1 } else { MINIMUM_GRACE });
    // A shorter grace that arrives later is enforced by a second kill; passing time is not one.
    let whole = stop.grace.max(MINIMUM_GRACE);
    let given = observed.busy.killing.get(&instance.id);
    if given.is_some_and(|given| *given <= whole) {
        return;
    }
    plan.actions.push(Action::Kill {
        id: instance.id.clone(),
        name: instance.name.clone(),
        message: format!("Stopping container {}", instance.name),
        grace,
        restarts: false,
    });
}

pub(super) fn sidecar_index(pod: &Pod, name: &str) -> Option<usize> {
    pod::init_containers(pod)
        .iter()
        .position(|c| c.name == name && pod::is_sidecar(c))
}

fn stop_sandboxes(observed: &Observed<'_>, plan: &mut Plan) -> bool {
    let stopping = &observed.busy.stopping_sandboxes;
    let mut anything = !stopping.is_empty();
    for sandbox in observed.runtime.ready_sandboxes() {
        anything = true;
        if !stopping.contains(&sandbox.id) {
            plan.actions.push(Action::StopSandbox(sandbox.id.clone()));
        }
    }
    anything
}
