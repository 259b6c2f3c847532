//! Takes a run from one step to the next. Pure.

use k8s_openapi::api::core::v1::Pod;
use sampan_client::nodes::is_ready;
use sampan_kubelet::pod;

use super::cluster::{Cluster, boot_id, name_of};
use super::order::{self, BACKING_UP, GOING_DOWN, NOT_NEEDED, PASSED, RECALLED};
use super::resource::{Failure, RebootPlan, Run, Step};

const MAX_CAUSE_CHARS: usize = 400;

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
    let name = name_of(node);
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

    match (run.step, order::reply(node, run)) {
        (Step::Settling, _) => unless(unsettled().or_else(|| cluster.volume_obstacle(name))),
        (Step::Checking, Some(NOT_NEEDED)) => Verdict::Skip,
        (Step::Checking, _) if run.boot_ids.get(name) != boot_id(node) => Verdict::Skip,
        (Step::Rebooting, Some(RECALLED)) if run.cancelled => Verdict::Recalled,
        (Step::Rebooting, None) => Verdict::WaitForAcceptance,
        (Step::Rebooting, Some(GOING_DOWN)) => wait("it has not returned"),
        (_, None) => wait("it has not replied"),
        (_, Some(PASSED | BACKING_UP)) if !is_ready(node) => wait("it is not Ready"),
        (Step::Checking | Step::Rebooting, Some(PASSED)) => Verdict::Proceed,
        (_, Some(BACKING_UP)) => Verdict::WaitForBackup,
        (_, Some(PASSED)) if cluster.is_busy(name) => Verdict::WaitForBackup,
        (Step::Waiting, Some(PASSED)) => unless(cluster.obstacle(name)),
        (Step::Draining, Some(PASSED)) => {
            match (cluster.obstacle(name), cluster.next_evictions(run)) {
                (None, pods) if !pods.is_empty() => Verdict::Evict(pods),
                (obstacle, _) => unless(
                    unsettled()
                        .or(obstacle)
                        .or_else(|| cluster.budget_obstacle(node)),
                ),
            }
        }
        (_, Some(error)) => Verdict::Fail(error.to_owned()),
    }
}

impl Run {
    pub(super) fn proceed(&mut self, cluster: &Cluster) {
        let Some(node) = self.node().and_then(|name| cluster.node(name)) else {
            return;
        };
        match self.step {
            Step::Checking => self.enter(Step::Waiting, "health gate passed"),
            Step::Waiting => {
                self.movable_pods = cluster.movable_pods(node);
                self.workloads = cluster.workloads(node);
                let count = self.movable_pods.len();
                self.enter(
                    Step::Draining,
                    &format!("draining; Pods that can move: {count}"),
                );
            }
            Step::Draining => self.enter(Step::Rebooting, "rebooting"),
            Step::Rebooting => self.enter(Step::Settling, "back; health gate passed"),
            Step::Settling => self.next_machine("done"),
        }
    }

    fn enter(&mut self, step: Step, news: &str) {
        let line = format!("{}: {news}", self.node().unwrap_or_default());
        self.log.push(line);
        self.step = step;
        self.obstacle = None;
    }

    pub(super) fn next_machine(&mut self, news: &str) {
        self.enter(Step::Checking, news);
        self.queue = self.queue.iter().skip(1).cloned().collect();
    }

    /// Ends the run without a failure.
    pub(super) fn abandon(&mut self, why: &str) {
        let left = std::mem::take(&mut self.queue).join(", ");
        self.log.push(format!("{why}; not done: {left}"));
        self.cancelled = true;
        self.obstacle = None;
    }
}

impl RebootPlan {
    /// Ends the run. The window is suspended too, unless a command has failed before its machine went down.
    pub(super) fn fail(&mut self, cause: &str) {
        let Some(run) = &mut self.run else {
            return;
        };
        // A node does not get to control root's terminal.
        let cause = cause.replace(char::is_control, " ");
        run.failure = run.node().map(|node| Failure {
            node: node.to_owned(),
            cause: cause.chars().take(MAX_CAUSE_CHARS).collect(),
        });
        run.abandon("giving up");
        if let Some(window) = &mut self.window
            && (run.unattended || run.step >= Step::Rebooting)
        {
            window.failure.clone_from(&run.failure);
        }
    }
}
