//! Runs the checks of `sampan check` periodically, logs new findings and publishes them as a node condition. It also
//! reports a pending reboot, and takes the orders for one, which thus need no timer or watch of their own.

use std::sync::Arc;
use std::time::Duration;

use k8s_openapi::api::core::v1::Node;
use sampan_check::{ProbeSchedule, Report, Severity};
use sampan_client::{Informers, ListParams, Lister};
use sampan_diagnose::disk::largest_paths;
use sampan_network::condition::{self, Condition};
use sampan_reboot::worker::Worker;
use sampan_util::clock::STEPS;
use sampan_util::{Shutdown, task};
use tokio::sync::watch;

use super::{Component, Context, Disable, Identity, Instance, Role, uplink};
use crate::agent::NodeHost;

pub(super) const COMPONENT: Component = Component {
    name: "checks",
    role: Role::EveryNode(|context| Box::pin(start(context))),
    identity: Identity::Node,
    disable: Disable::Never,
    bootstrap: None,
    health: None,
};

const INTERVAL: Duration = Duration::from_secs(30);
/// Lets components start, and a burst of changes pass, before the next check.
const SETTLE: Duration = Duration::from_secs(2);

async fn start(context: Context<NodeHost>) -> anyhow::Result<Option<Instance>> {
    let client = context.client().await?;
    Ok(Some(Instance::new(move |stop: Shutdown| {
        let (node, client) = (context.host.clone(), client.clone());
        async move {
            let name = &node.identity.name;
            let informers = Informers::new(client.clone(), stop.clone());
            let own = ListParams::fields(format!("metadata.name={name}"));
            let nodes = informers.lister_with::<Node>(None, own);
            let (sender, mut reports) = watch::channel(Report::default());
            let (reached_sender, mut reached) = watch::channel(String::new());
            let publish_reached = async {
                if reached.changed().await.is_ok() {
                    let condition = |names: &String| reached_condition(names);
                    condition::follow(&client, &nodes, name, reached, condition).await;
                }
            };
            let (pending_sender, mut pending) = watch::channel(String::new());
            let publish_pending = async {
                if pending.changed().await.is_ok() {
                    let condition = |why: &String| reboot_condition(why);
                    condition::follow(&client, &nodes, name, pending, condition).await;
                }
            };
            let reboots = Worker {
                name,
                settings: &node.settings,
                client: &node.membership.kubelet,
                nodes: &nodes,
                is_disabled: Arc::new(super::Disabled::lookup(&node.settings)),
            };
            let publish = async {
                // A report without the month's count would withdraw a warning about the allowance.
                if uplink::lacks_count(&node) {
                    uplink::wait_for_count(&node).await;
                    reports.mark_unchanged();
                }
                // Publish nothing before the first check has run: an empty report would claim success.
                if reports.changed().await.is_ok() {
                    condition::follow(&client, &nodes, name, reports, condition_of).await;
                }
            };
            tokio::select! {
                biased;
                () = stop.wait() => Ok(()),
                result = keep_checking(&node, &nodes, &sender, &reached_sender, &pending_sender) => result,
                () = reboots.run() => Ok(()),
                () = publish_pending => Ok(()),
                () = publish_reached => Ok(()),
                () = publish => Ok(()),
            }
        }
    })))
}

async fn keep_checking(
    node: &NodeHost,
    nodes: &Lister<Node>,
    reports: &watch::Sender<Report>,
    reached: &watch::Sender<String>,
    pending_reboot: &watch::Sender<String>,
) -> anyhow::Result<()> {
    let (mut components, mut network) = (node.parts.follow(), node.network_health.subscribe());
    let mut schedule = ProbeSchedule::default();
    tokio::time::sleep(SETTLE).await;
    loop {
        let steps = STEPS.count();
        components.mark_unchanged();
        network.mark_unchanged();
        let is_disabled = super::Disabled::lookup(&node.settings);
        let (settings, probes) = (
            node.settings.clone(),
            schedule.refresh(&node.settings, &is_disabled).await,
        );
        let run = move || sampan_check::run(&settings, &is_disabled, &probes, Some(largest_paths));
        let mut report = task::spawn_blocking(run).await?;
        report.findings.extend(uplink::allowance_findings(node));
        let own = nodes.get(None, &node.identity.name);
        report
            .findings
            .extend(own.and_then(|own| sampan_check::failed_reboot(&own)));
        log_new_findings(&reports.borrow(), &report);
        reports.send_replace(report);
        reached.send_replace(schedule.reached_remote_nodes().join(" "));
        match task::spawn_blocking(sampan_reboot::host::pending_reboot).await? {
            Ok(why) => drop(pending_reboot.send_replace(why.unwrap_or_default())),
            Err(error) => tracing::debug!(%error, "cannot check for a pending reboot"),
        }
        tokio::select! {
            () = tokio::time::sleep(INTERVAL) => {}
            () = uplink::wait_for_count(node), if uplink::lacks_count(node) => {}
            () = STEPS.changed(steps) => tokio::time::sleep(SETTLE).await,
            Ok(()) = components.changed() => tokio::time::sleep(SETTLE).await,
            Ok(()) = network.changed() => tokio::time::sleep(SETTLE).await,
        }
    }
}

fn log_new_findings(old: &Report, new: &Report) {
    for finding in new
        .findings
        .iter()
        .filter(|one| !old.findings.contains(one))
    {
        let (check, message) = (finding.subject, &finding.message);
        match finding.severity {
            Severity::Error => tracing::error!(check, "{message}"),
            Severity::Warning => tracing::warn!(check, "{message}"),
        }
    }
}

fn condition_of(report: &Report) -> Condition {
    let status = report.errors().next().is_some();
    let lines: Vec<String> = report.findings.iter().map(ToString::to_string).collect();
    Condition {
        kind: sampan_reasons::checks::CONDITION,
        status,
        reason: match (status, lines.is_empty()) {
            (true, _) => "ProblemFound",
            (false, false) => "WarningsOnly",
            (false, true) => "AllChecksPassed",
        },
        message: lines.join("\n"),
    }
}

fn reboot_condition(why: &str) -> Condition {
    let status = !why.is_empty();
    Condition {
        kind: sampan_reboot::host::CONDITION,
        status,
        reason: if status { "SystemUpdated" } else { "UpToDate" },
        message: why.to_owned(),
    }
}

/// The condition that tells the scheduler which remote nodes this node reaches.
fn reached_condition(names: &str) -> Condition {
    let status = !names.is_empty();
    Condition {
        kind: sampan_scheduler::home::REACHED_CONDITION,
        status,
        reason: if status { "ProbesAnswered" } else { "NoAnswer" },
        message: names.to_owned(),
    }
}
