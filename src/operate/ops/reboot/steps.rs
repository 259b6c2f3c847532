//! Takes a run from one step to the next. Pure.

use k8s_openapi::api::core::v1::Pod;
use sampan_client::nodes::{self, is_ready};
use sampan_kubelet::pod;
use sampan_types::reboot::{Failure, Order, RebootPlan, Reply, Run, Step};

use super::cluster::Cluster;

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
        (_, Some(Reply::Passed)) if cluster.is_busy(name) => Verdict::WaitForBackup,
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
