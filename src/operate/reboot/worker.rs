//! Carries out the orders to this node. Until there is one, it only waits for a change of its Node.

use std::sync::Arc;
use std::time::Duration;

use anyhow::Context as _;
use k8s_openapi::api::core::v1::Node;
use sampan_client::{Client, Error, Lister, crd};
use sampan_config::Settings;
use sampan_installer::{programs, starts_at_boot};
use sampan_maintenance::fact::Fact;
use sampan_maintenance::gate::Gate;
use sampan_maintenance::rules::{Work, may_start};
use sampan_maintenance::subject::Subject;
use sampan_types::keys;
use sampan_types::reboot::{Order, RebootPlan, Reply, Run, Step};
use sampan_util::{Backoff, task};
use tokio::time::sleep;

use super::host;

const PROGRAM: &str = "reboot";
const RETRY: Backoff = Backoff::new(Duration::from_millis(500), Duration::from_secs(15));
const CONFIRM_TIMEOUT: Duration = Duration::from_secs(20);
const BACKUP_POLL_INTERVAL: Duration = Duration::from_secs(1);

pub struct Worker<'a> {
    pub name: &'a str,
    pub settings: &'a Settings,
    /// The node's, without the offline cache.
    pub client: &'a Client,
    /// Holds this node.
    pub nodes: &'a Lister<Node>,
    pub is_disabled: Arc<dyn Fn(&str) -> bool + Send + Sync>,
}

impl Worker<'_> {
    /// Never returns.
    pub async fn run(&self) {
        // The run whose first step this process has passed. No other can reboot it, so neither a boot nor a restore replays one.
        let mut checked = None;
        loop {
            let order = self.order();
            let work = async {
                match &order {
                    Some(order) => Box::pin(self.obey(order, &mut checked)).await,
                    None => checked = None,
                }
                std::future::pending::<()>().await;
            };
            tokio::select! {
                () = work => {}
                // The lister does not wait any more once it is shut down.
                () = self.nodes.wait_until(|_| self.order() != order) => tokio::task::yield_now().await,
            }
        }
    }

    fn order(&self) -> Option<Order> {
        let node = self.nodes.get(None, self.name)?;
        Order::on_node(&node)
    }

    async fn obey(&self, order: &Order, checked: &mut Option<String>) {
        let plan = retry(|| crd::singleton::<RebootPlan>(self.client)).await;
        let is_meant = |run: &Run| run.node() == Some(self.name) && Order::of_run(run) == *order;
        let Some(run) = plan.run.filter(is_meant) else {
            tracing::info!(%order, "ignoring an order that is not in the reboot plan");
            return;
        };
        if let Err(error) = self.execute(&run, checked).await {
            self.reply(&run, Reply::Failed(format!("{error:#}"))).await;
        }
    }

    async fn execute(&self, run: &Run, checked: &mut Option<String>) -> anyhow::Result<()> {
        match run.step {
            Step::Checking if run.if_needed && host::pending_reboot()?.is_none() => {
                self.reply(run, Reply::NotNeeded).await
            }
            Step::Checking => {
                anyhow::ensure!(
                    task::spawn_blocking(starts_at_boot).await?,
                    "Sampan is not an enabled service there, so it would not start again"
                );
                let node = self.nodes.get(None, self.name);
                let own = node.as_ref().map(std::slice::from_ref);
                // An upgrade's health gate uses the same Pod. The leader checks the rest.
                let work = Work::Reboot {
                    rebooting: Fact::CheckedElsewhere,
                    nodes: Fact::required(own.ok_or("its Node is gone")),
                    busy_nodes: Fact::CheckedElsewhere,
                    upgrading_witness: Fact::Inaccessible,
                    members: Fact::Inaccessible,
                };
                may_start(work, self.name)?;
                programs::find(PROGRAM, None).context("it has no `reboot` command")?;
                self.pass_gate(run)
                    .await
                    .context("it fails the health gate before the reboot")?;
                *checked = Some(run.id.clone());
                self.reply(run, Reply::Passed).await;
            }
            Step::Waiting | Step::Draining => loop {
                let is_busy = task::spawn_blocking(host::is_backing_up).await??;
                let reply = if is_busy {
                    Reply::BackingUp
                } else {
                    Reply::Passed
                };
                self.reply(run, reply).await;
                sleep(BACKUP_POLL_INTERVAL).await;
            },
            Step::Rebooting if checked.as_ref() == Some(&run.id) => {
                *checked = None;
                // After an outage, the leader may have given up.
                let confirm = async {
                    self.reply(run, Reply::GoingDown).await;
                    retry(|| crd::singleton::<RebootPlan>(self.client)).await
                };
                let plan = tokio::time::timeout(CONFIRM_TIMEOUT, confirm).await;
                let current = plan.as_ref().ok().and_then(RebootPlan::active_run);
                let current =
                    current.filter(|current| Order::of_run(current) == Order::of_run(run));
                if current.context("it could not confirm its order")?.cancelled {
                    self.reply(run, Reply::Recalled).await;
                    return Ok(());
                }
                tracing::info!(run = run.id, "rebooting this machine");
                let output =
                    task::spawn_blocking(|| programs::capture(&mut programs::command(PROGRAM)))
                        .await?;
                output.map_err(|output| anyhow::anyhow!("`{PROGRAM}` failed: {output}"))?;
            }
            Step::Rebooting
                if host::boot_id()?.is_some_and(|id| Some(&id) != run.boot_ids.get(self.name)) =>
            {
                self.pass_gate(run)
                    .await
                    .context("it fails the health gate after the reboot")?;
                self.reply(run, Reply::Passed).await;
            }
            Step::Rebooting => anyhow::ensure!(
                self.has_replied(run, Reply::GoingDown),
                "Sampan was restarted there during the drain"
            ),
            Step::Settling => {}
        }
        Ok(())
    }

    /// Runs on a thread of its own, because the gate's probes block. It ends in time for the run to report its error.
    async fn pass_gate(&self, run: &Run) -> anyhow::Result<()> {
        let timeout = run.timeout() / 2;
        let settings = self.settings.clone();
        let client = self.client.clone();
        let is_disabled = Arc::clone(&self.is_disabled);
        let (_waiting, abandoned) = tokio::sync::oneshot::channel::<()>();
        let passing = task::spawn_blocking(move || {
            let gate = Gate {
                settings: &settings,
                client: &client,
                witness: None,
                is_agent: true,
                is_disabled: &*is_disabled,
            };
            tokio::runtime::Handle::current().block_on(async {
                let result = tokio::select! {
                    biased;
                    _ = abandoned => Err(anyhow::anyhow!("interrupted")),
                    result = gate.run(timeout) => result.map(drop),
                };
                gate.clean_up().await;
                result
            })
        });
        passing.await?
    }

    fn has_replied(&self, run: &Run, reply: Reply) -> bool {
        let node = self.nodes.get(None, self.name);
        node.is_some_and(|node| Order::of_run(run).reply(&node) == Some(reply))
    }

    async fn reply(&self, run: &Run, reply: Reply) {
        if !self.has_replied(run, reply.clone()) {
            let node = Subject::Node(self.name.to_owned());
            let value = Order::of_run(run).answer(&reply);
            retry(|| node.annotate(self.client, keys::REBOOT_REPLY, Some(value.clone()))).await;
        }
    }
}

async fn retry<T, F: Future<Output = Result<T, Error>>>(request: impl Fn() -> F) -> T {
    let mut failures = 0;
    loop {
        match request().await {
            Ok(value) => return value,
            Err(error) if failures == 0 => {
                tracing::info!(%error, "a request for a reboot failed; retrying")
            }
            Err(_) => {}
        }
        sleep(RETRY.delay(failures)).await;
        failures += 1;
    }
}
