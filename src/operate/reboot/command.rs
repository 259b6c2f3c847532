//! What the administrator's commands do to the plan, and read from it.

use std::collections::BTreeSet;
use std::time::{Duration, Instant};

use anyhow::{Context as _, bail, ensure};
use k8s_openapi::Resource as _;
use k8s_openapi::api::core::v1::Node;
use k8s_openapi::api::rbac::v1::{ClusterRole, ClusterRoleBinding};
use k8s_openapi::jiff::{SignedDuration, Timestamp};
use sampan_client::crd::{self, SINGLETON};
use sampan_client::nodes::{self, is_ready};
use sampan_client::{Client, Error, ListParams, Waiter};
use sampan_cluster::ha::members::MemberView;
use sampan_maintenance::fact::Fact;
use sampan_maintenance::rules::{Machine, Obstacle, Work, may_start};
use sampan_types::reboot::window::Window;
use sampan_types::reboot::{RebootPlan, Run};
use sampan_types::release::{self, Release};
use serde_json::json;
use tokio::time::{sleep, timeout};

use super::host;

const READER_ROLE: &str = "sampan:reboot-plan-reader";
const VALIDITY: SignedDuration = SignedDuration::from_hours(12);
const RETRY_INTERVAL: Duration = Duration::from_millis(500);
const REQUEST_TIMEOUT: Duration = Duration::from_secs(20);
/// Shorter waits are routine.
const NOTABLE_WAIT: Duration = Duration::from_secs(20);

pub struct Request {
    /// Empty for all nodes.
    pub names: Vec<String>,
    pub if_needed: bool,
    pub timeout_seconds: u32,
    /// The node that runs the command.
    pub own: Option<String>,
}

/// Refuses an order at once. The leader waits for backups and upgrades, when it is the node's turn.
fn may_order(name: &str, rebooting: Machine, members: Fact<&[MemberView]>) -> Result<(), Obstacle> {
    let work = Work::Reboot {
        rebooting,
        nodes: Fact::CheckedElsewhere,
        busy_nodes: Fact::CheckedElsewhere,
        upgrading_witness: Fact::CheckedElsewhere,
        members,
    };
    may_start(work, name)
}

impl Request {
    pub(super) fn plan(&self, nodes: &[Node], members: &[MemberView]) -> anyhow::Result<Run> {
        let find = |name: &str| nodes.iter().find(|node| nodes::name(node) == name);
        let mut names = BTreeSet::from_iter(self.names.iter().map(String::as_str));
        if names.is_empty() {
            names.extend(nodes.iter().map(nodes::name));
            names.extend(members.iter().map(|member| member.name.as_str()));
        }

        let mut run = Run {
            id: format!("{:016x}", rand::random::<u64>()),
            if_needed: self.if_needed,
            timeout_seconds: self.timeout_seconds,
            not_after: Timestamp::now() + VALIDITY,
            ..Run::default()
        };
        for name in names {
            let why = match find(name) {
                None => "is no node",
                Some(node) if !is_ready(node) => "is not Ready",
                Some(node) if release::require(node, Release::PREVIOUS).is_err() => {
                    "needs an upgrade"
                }
                Some(node) => {
                    let id = nodes::boot_id(node).cloned().unwrap_or_default();
                    run.boot_ids.insert(name.to_owned(), id);
                    run.queue.push(name.to_owned());
                    continue;
                }
            };
            ensure!(
                self.names.is_empty(),
                "{name} {why}; see `kubectl get nodes`"
            );
            run.log.push(format!("{name} is left out: it {why}"));
        }
        ensure!(!run.queue.is_empty(), "no node can be rebooted");
        for name in run.queue.iter().filter(|_| !self.if_needed) {
            may_order(name, Fact::CheckedElsewhere, Fact::Known(members))?;
        }

        // A bad kernel does the least harm on an agent, a late leader hands over only once, and the command ends with its machine.
        run.queue.sort_by_key(|name| {
            let member = members.iter().find(|member| member.name == *name);
            (
                Some(name) == self.own.as_ref(),
                member.map(|member| member.leader),
            )
        });
        let order = run.queue.join(", ");
        run.log.push(format!("machines, in this order: {order}"));
        Ok(run)
    }

    /// Orders the run, and returns its ID.
    pub async fn start(&self, client: &Client, members: &[MemberView]) -> anyhow::Result<String> {
        let nodes: Vec<Node> = client.list(None, &ListParams::default()).await?;
        let run = self.plan(&nodes, members).context("nothing was done")?;
        define(client).await?;
        update(client, |plan| {
            let rebooting = Fact::Known(plan.active_run().and_then(Run::node).map(str::to_owned));
            may_order(
                run.node().unwrap_or_default(),
                rebooting,
                Fact::CheckedElsewhere,
            )?;
            plan.run = Some(run.clone());
            Ok(())
        })
        .await?;
        Ok(run.id)
    }
}

/// Reports a run's progress until it has ended.
pub async fn follow(client: &Client, id: &str, report: impl Fn(&str)) -> anyhow::Result<()> {
    let mut changes = Waiter::of::<RebootPlan>(client, None, Some(SINGLETON));
    let mut shown = 0;
    let mut last_state = String::new();
    let mut unreported_since = None;
    loop {
        let state = match timeout(REQUEST_TIMEOUT, client.get::<RebootPlan>(None, SINGLETON)).await
        {
            Ok(Ok(plan)) => {
                let run = plan.run.filter(|run| run.id == id);
                let run = run.context("another reboot has begun; see `sampan status`")?;
                run.log.iter().skip(shown).for_each(|line| report(line));
                shown = run.log.len();
                if let Some(failure) = run.failure {
                    bail!(failure);
                }
                let Some(state) = progress(&run) else {
                    ensure!(!run.cancelled, "the reboot was cancelled");
                    return Ok(());
                };
                state
            }
            Ok(Err(error)) => format!("still trying: {error}"),
            Err(_) => "still trying: the API does not respond".to_owned(),
        };
        if state != last_state {
            last_state = state;
            unreported_since = Some(Instant::now());
        } else if unreported_since.is_some_and(|since: Instant| since.elapsed() > NOTABLE_WAIT) {
            unreported_since = None;
            report(&state);
        }
        changes.wait().await;
    }
}

fn progress(run: &Run) -> Option<String> {
    let obstacle = run.obstacle.as_deref().unwrap_or("the leader's next step");
    Some(format!("{}: waiting: {obstacle}", run.node()?))
}

/// Stops the run, or dismisses its failure.
pub async fn cancel(client: &Client) -> anyhow::Result<()> {
    update(client, |plan| {
        if let Some(run) = &mut plan.run {
            run.cancelled = true;
            run.failure = None;
        }
        Ok(())
    })
    .await
}

/// `None` turns the window off, and stops its run. Both dismiss a failure.
pub async fn set_window(client: &Client, window: Option<Window>) -> anyhow::Result<()> {
    if window.is_some() {
        define(client).await?;
    }
    update(client, |plan| {
        let last_opening = plan.window.as_ref().and_then(|old| old.last_opening);
        plan.window = window.clone().map(|new| Window {
            last_opening,
            ..new
        });
        if let Some(run) = &mut plan.run {
            run.cancelled |= run.unattended && window.is_none();
            run.failure = None;
        }
        Ok(())
    })
    .await
}

async fn update(
    client: &Client,
    change: impl Fn(&mut RebootPlan) -> anyhow::Result<()>,
) -> anyhow::Result<()> {
    let began = Instant::now();
    loop {
        let stored = crd::singleton::<RebootPlan>(client).await?;
        let mut plan = stored.clone();
        change(&mut plan)?;
        if plan == stored {
            return Ok(());
        }
        let written = match plan.metadata.name.replace(SINGLETON.to_owned()) {
            Some(_) => client.update(&plan).await,
            None => client.create(&plan).await,
        };
        let Err(error) = written else {
            return Ok(());
        };
        // A new CRD is not served at once.
        let may_pass = error.is_not_found() || error.is_conflict() || error.is_already_exists();
        ensure!(may_pass && began.elapsed() < REQUEST_TIMEOUT, error);
        sleep(RETRY_INTERVAL).await;
    }
}

/// The remark in `sampan status` about a node that needs a reboot.
pub fn pending(node: &Node) -> Option<String> {
    let mut conditions = node.status.as_ref()?.conditions.iter().flatten();
    let found =
        conditions.find(|found| found.type_ == host::CONDITION && found.status == "True")?;
    let why = found.message.as_ref()?.escape_debug();
    let name = nodes::name(node);
    Some(format!(
        "reboot: pending on {name} ({why}); on a server: sudo sampan node reboot {name}"
    ))
}

/// The lines in `sampan status` about the run and the window.
pub async fn status(client: &Client) -> Vec<String> {
    let plan = match crd::singleton::<RebootPlan>(client).await {
        Ok(plan) => plan,
        Err(error) => return vec![format!("reboot: unknown: {error}")],
    };
    let run = plan.run.and_then(|run| match &run.failure {
        Some(failure) => Some(failure.to_string()),
        None if run.cancelled && run.unattended => run.log.last().cloned(),
        None => progress(&run),
    });
    let run = run.map(|state| format!("reboot: {state}"));
    let window = plan.window.map(|window| format!("reboot window: {window}"));
    run.into_iter().chain(window).collect()
}

/// Creates the CRD. No default role but `cluster-admin` may write the plan; nodes read it to verify their orders.
async fn define(client: &Client) -> Result<(), Error> {
    let rule = json!({"verbs": ["get"], "apiGroups": [RebootPlan::GROUP], "resources": [RebootPlan::URL_PATH_SEGMENT]});
    let binding = json!({
        "roleRef": {"apiGroup": ClusterRole::GROUP, "kind": ClusterRole::KIND, "name": READER_ROLE},
        "subjects": [{"apiGroup": ClusterRole::GROUP, "kind": "Group", "name": "system:nodes"}],
    });
    crd::define::<RebootPlan>(client).await?;
    client
        .with_field_manager("sampan")
        .apply::<ClusterRole>(None, READER_ROLE, json!({"rules": [rule]}))
        .await?;
    client
        .with_field_manager("sampan")
        .apply::<ClusterRoleBinding>(None, READER_ROLE, binding)
        .await
}
