//! Takes a run from one step to the next. Pure.

use std::time::{Duration, Instant};

use k8s_openapi::api::core::v1::Pod;
use sampan_client::nodes::{self, is_ready};
use sampan_client::pod;
use sampan_maintenance::rules::Obstacle;
use sampan_types::reboot::{Order, Reply, Run, Step};

use super::cluster::Cluster;

/// A run polls, since the servers' health has no watch, and informers would outlast it.
pub(super) const POLL_INTERVAL: Duration = Duration::from_secs(2);
pub(super) const MOVING: &str = "Pods are moving";
const ACCEPTANCE_TIMEOUT: Duration = Duration::from_secs(30);

#[derive(Debug, PartialEq)]
pub(super) enum Verdict<'a> {
    /// The step is complete.
    Proceed,
    /// The machine needs no reboot, or has had one since the run began.
    Skip,
    /// The machine has seen in time that the run is cancelled.
    Recalled,
    Evict(Vec<&'a Pod>),
    /// Until the step's timeout.
    Wait(String),
    /// Only briefly, since the order rests on what the cluster could spare when it was given.
    WaitForAcceptance,
    /// Without a timeout.
    WaitForBackup,
    Fail(String),
}

pub(super) fn judge<'a>(run: &Run, cluster: &'a Cluster) -> Verdict<'a> {
    let Some(node) = run.node().and_then(|name| cluster.node(name)) else {
        return Verdict::Fail("its Node was deleted".to_owned());
    };
    let name = nodes::name(node);
    let wait = |text: &str| Verdict::Wait(text.to_owned());
    let unless = |obstacle: Option<String>| obstacle.map_or(Verdict::Proceed, Verdict::Wait);
    let unsettled = || {
        let pod = cluster.unsettled_pods(run).next()?;
        let state = if pod::is_being_deleted(pod) {
            "has not stopped"
        } else {
            "is not ready"
        };
        Some(format!(
            "Pod {}/{} {state}",
            pod::namespace(pod),
            pod::name(pod)
        ))
    };

    match (run.step, Order::of_run(run).reply(node)) {
        (Step::Settling, _) => unless(unsettled().or_else(|| cluster.volume_obstacle(name))),
        (Step::Checking, Some(Reply::NotNeeded)) => Verdict::Skip,
        (Step::Checking, _) if run.boot_ids.get(name) != nodes::boot_id(node) => Verdict::Skip,
        (Step::Rebooting, Some(Reply::Recalled)) if run.cancelled => Verdict::Recalled,
        (Step::Rebooting, None) => Verdict::WaitForAcceptance,
        (Step::Rebooting, Some(Reply::GoingDown)) => wait("it has not returned"),
        (_, None) => wait("it has not replied"),
        (_, Some(Reply::Passed | Reply::BackingUp)) if !is_ready(node) => wait("it is not Ready"),
        (Step::Checking | Step::Rebooting, Some(Reply::Passed)) => Verdict::Proceed,
        (_, Some(Reply::BackingUp)) => Verdict::WaitForBackup,
        (_, Some(Reply::Passed)) if cluster.may_reboot(name) == Err(Obstacle::Backup) => {
            Verdict::WaitForBackup
        }
        (Step::Waiting, Some(Reply::Passed)) => unless(cluster.obstacle(name)),
        (Step::Draining, Some(Reply::Passed)) => {
            match (cluster.obstacle(name), cluster.next_evictions(run)) {
                (None, pods) if !pods.is_empty() => Verdict::Evict(pods),
                (obstacle, _) => unless(
                    unsettled()
                        .or(obstacle)
                        .or_else(|| cluster.budget_obstacle(node)),
                ),
            }
        }
        (_, Some(Reply::Failed(error))) => Verdict::Fail(error),
        (_, Some(_)) => Verdict::Fail("its reply does not fit the step".to_owned()),
    }
}

pub(super) fn proceed(run: &mut Run, cluster: &Cluster) {
    let Some(node) = run.node().and_then(|name| cluster.node(name)) else {
        return;
    };
    match run.step {
        Step::Checking => run.enter(Step::Waiting, "health gate passed"),
        Step::Waiting => {
            run.movable_pods = cluster.movable_pods(node);
            run.workloads = cluster.workloads(node);
            let count = run.movable_pods.len();
            run.enter(
                Step::Draining,
                &format!("draining; Pods that can move: {count}"),
            );
        }
        Step::Draining => run.enter(Step::Rebooting, "rebooting"),
        Step::Rebooting => run.enter(Step::Settling, "back; health gate passed"),
        Step::Settling => run.next_machine("done"),
    }
}

/// How long this leader has watched the current step.
#[derive(Default)]
pub(super) struct Timers {
    waiting_since: Option<Instant>,
    /// Since when nothing has held up the step.
    clear_since: Option<Instant>,
}

impl Timers {
    /// Moves the run on if its step is complete, and returns the Pods to evict. The error is why the run has to stop.
    pub(super) fn advance<'a>(
        &mut self,
        run: &mut Run,
        cluster: &'a Cluster,
        now: Instant,
    ) -> Result<Vec<&'a Pod>, String> {
        let waited = now - *self.waiting_since.get_or_insert(now);
        let clear_since = self.clear_since.take().unwrap_or(now);
        // Between a Pod's end and its replacement, a workload looks healthy for a moment.
        let is_premature = run.step >= Step::Draining && now - clear_since < POLL_INTERVAL / 2;
        let is_late = waited > run.timeout();
        let timed_out =
            |obstacle: &str| Err(format!("after {} s, {obstacle}", run.timeout_seconds));
        match judge(run, cluster) {
            Verdict::Proceed | Verdict::Evict(_) if is_premature => {
                self.clear_since = Some(clear_since)
            }
            Verdict::Proceed => proceed(run, cluster),
            Verdict::Skip => run.next_machine("needs no reboot"),
            Verdict::Recalled => run.abandon("cancelled"),
            Verdict::WaitForBackup => {
                self.waiting_since = None;
                run.obstacle = Some(Obstacle::Backup.to_string());
            }
            Verdict::WaitForAcceptance if waited < ACCEPTANCE_TIMEOUT => {}
            Verdict::WaitForAcceptance => return Err("it has not taken its order".to_owned()),
            Verdict::Fail(cause) => return Err(cause),
            Verdict::Evict(_) if is_late => {
                return timed_out(run.obstacle.as_deref().unwrap_or(MOVING));
            }
            Verdict::Evict(pods) => return Ok(pods),
            Verdict::Wait(obstacle) if is_late => return timed_out(&obstacle),
            Verdict::Wait(obstacle) => run.obstacle = Some(obstacle),
        }
        Ok(Vec::new())
    }
}
