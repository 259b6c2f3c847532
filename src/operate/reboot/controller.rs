//! Advances the run and opens the window, on the leader. In a cluster that has used neither, it only watches for the CRD.

use std::path::PathBuf;
use std::sync::Arc;
use std::time::{Duration, Instant};

use k8s_openapi::api::core::v1::{Node, Pod};
use k8s_openapi::apiextensions_apiserver::pkg::apis::apiextensions::v1::CustomResourceDefinition;
use sampan_client::{
    Client, Error, ListParams, ObjectKey, Reconcile, Reconciler, Recorder, crd, nodes, pod, site,
};
use sampan_cluster::ha::members::MemberView;
use sampan_cluster::ha::store::EtcdVoter;
use sampan_maintenance::fact::Fact;
use sampan_types::reboot::window::{self, Window};
use sampan_types::reboot::{CRD_NAME, Failure, RebootPlan, Run, Step};
use sampan_types::replicated::ReplicatedVolume;
use sampan_util::clock::{self, local_zone};
use sampan_util::{Shutdown, disk};
use serde_json::{Value, json};

use super::cluster::Cluster;
use super::command::Request;
use super::steps::{MOVING, POLL_INTERVAL, Timers};
use super::{host, order};

pub(super) const RESTORED: &str = "the cluster was restored";
const WINDOW_RETRY: Duration = Duration::from_mins(1);

/// What other components of the server know.
pub trait Server: Send + Sync {
    fn name(&self) -> &str;

    fn members(&self) -> impl Future<Output = Vec<MemberView>> + Send;

    fn upgrading_witness(&self) -> impl Future<Output = Fact<Option<String>>> + Send;
    fn etcd_voters(
        &self,
    ) -> impl Future<Output = Result<Vec<EtcdVoter>, sampan_store::Error>> + Send;

    /// Any of the cluster's problems, apart from the reboot warning of the node `excused`.
    fn problem(&self, excused: Option<&str>) -> impl Future<Output = Option<String>> + Send;

    /// Whether the node backs up or restores a volume.
    fn is_busy(&self, node: &Node) -> bool;
}

struct Controller<S> {
    server: S,
    restore_marker: PathBuf,
    timers: Timers,
}

pub async fn run(client: Client, server: impl Server, server_dir: PathBuf, stop: Shutdown) {
    let api = Reconciler::patient(client, stop);
    let mut controller = Controller {
        server,
        restore_marker: server_dir.join(sampan_data_dir::RESTORED_REBOOTS),
        timers: Timers::default(),
    };
    tokio::select! {
        () = api.run("reboot", &mut controller) => {}
        () = clock::on_clock_set(api.waker()) => {}
    }
}

impl<S: Server> Reconcile for Controller<S> {
    async fn reconcile(&mut self, api: &Reconciler) -> Result<(), Error> {
        let is_restored = disk::exists(&self.restore_marker).unwrap_or(true);
        let own = ListParams::fields(format!("metadata.name={CRD_NAME}"));
        let definitions = api
            .follow_with::<CustomResourceDefinition>(None, own, |_| true)
            .await;
        if definitions
            .get_bytes(&ObjectKey::new("", CRD_NAME))
            .is_some()
        {
            api.follow::<RebootPlan>(|_| true).await;
            // The cache would take a plan that it cannot decode for none, and end the run.
            let stored: RebootPlan = crd::singleton(&api.client).await?;
            Box::pin(self.reconcile_plan(api, &stored, is_restored)).await?;
        }
        if is_restored && let Err(error) = disk::remove(&self.restore_marker) {
            tracing::warn!(%error, "reboots are cancelled until this file is removed");
        }
        Ok(())
    }
}

impl<S: Server> Controller<S> {
    async fn reconcile_plan(
        &mut self,
        api: &Reconciler,
        stored: &RebootPlan,
        is_restored: bool,
    ) -> Result<(), Error> {
        let client = &api.client;

        let nodes: Vec<Node> = client.list(None, &ListParams::default()).await?;
        let nodes = Vec::from_iter(nodes.into_iter().map(Arc::new));

        let mut plan = stored.clone();
        // A failure since the backup may have shut it.
        if is_restored && let Some(window) = &mut plan.window {
            window.failure = Some(Failure {
                node: self.server.name().to_owned(),
                cause: RESTORED.to_owned(),
            });
        }
        match plan.run.as_mut().filter(|run| run.node().is_some()) {
            None => self.open_window(api, &mut plan, &nodes).await,
            Some(run) if is_restored => run.abandon(RESTORED),
            // A machine on its way down still looks healthy to the next run.
            Some(run) if run.cancelled && run.step != Step::Rebooting => run.abandon("cancelled"),
            Some(run) if api.clock.timestamp() > run.not_after && run.step < Step::Rebooting => {
                order::time_out(&mut plan, self.server.name())
            }
            Some(run) => {
                api.again_after(POLL_INTERVAL);
                let cluster = self.observe(client, &nodes).await?;
                match self.timers.advance(run, &cluster, Instant::now()) {
                    Ok(pods) if pods.is_empty() => {}
                    Ok(pods) => run.obstacle = Some(evict(client, &pods).await),
                    Err(cause) => {
                        tracing::warn!(node = run.node(), cause, "the reboot failed");
                        plan.fail(&cause);
                    }
                }
            }
        }

        let news = |plan: &RebootPlan| plan.run.as_ref()?.log.last().cloned();
        if news(&plan) != news(stored) || plan.active_run().is_none() {
            self.timers = Timers::default();
        }
        let recorder = Recorder::new(client.clone(), "reboot", "");
        api.execute(order::writes(stored, &plan, &nodes), &recorder)
            .await?;
        if news(&plan) != news(stored) {
            tracing::info!("reboot: {}", news(&plan).unwrap_or_default());
        }
        Ok(())
    }

    async fn observe(&self, client: &Client, nodes: &[Arc<Node>]) -> Result<Cluster, Error> {
        let all = ListParams::default();
        let unfinished = ListParams::fields("status.phase!=Succeeded,status.phase!=Failed");
        let busy_nodes = nodes
            .iter()
            .filter(|node| self.server.is_busy(node))
            .map(|node| nodes::name(node).to_owned())
            .collect();
        let etcd_voters = self.server.etcd_voters().await;
        Ok(Cluster {
            etcd_failure: etcd_voters.as_ref().err().map(ToString::to_string),
            etcd_voters: etcd_voters.unwrap_or_default(),
            busy_nodes,
            nodes: nodes.to_vec(),
            namespaces: client.list(None, &all).await?,
            pods: client.list(None, &unfinished).await?,
            budgets: client.list(None, &all).await?,
            volumes: client.list(None, &all).await?,
            replicated: crd::list::<ReplicatedVolume>(client).await?,
            upgrading_witness: Some(self.server.upgrading_witness().await),
            members: self.server.members().await,
        })
    }

    async fn open_window(&self, api: &Reconciler, plan: &mut RebootPlan, all: &[Arc<Node>]) {
        let now = api.clock.timestamp();
        let Some(window) = &mut plan.window else {
            return;
        };
        let Some(opening) = window.next_opening(&now.to_zoned(local_zone())) else {
            return;
        };
        window.count_missed(opening);
        if opening > now {
            return api.again_after(opening.duration_since(now).unsigned_abs());
        }

        // The warning about missed openings must not hold up the next one. That of a failed run does.
        let has_failed = plan.run.as_ref().is_some_and(|run| run.failure.is_some());
        let excused = window
            .missed
            .as_ref()
            .filter(|_| !has_failed)
            .map(|missed| missed.node.as_str());
        match self.unattended_run(window, all, excused).await {
            Ok(mut run) => {
                run.unattended = true;
                run.not_after = opening + window::LENGTH;
                window.last_opening = Some(opening);
                window.obstacle = None;
                window.missed = None;
                plan.run = Some(run);
            }
            Err(obstacle) => {
                tracing::warn!("the reboot window waits, because {obstacle}");
                window.hold_up(opening, self.server.name(), obstacle.to_string());
                api.again_after(WINDOW_RETRY);
            }
        }
    }

    async fn unattended_run(
        &self,
        window: &Window,
        all: &[Arc<Node>],
        excused: Option<&str>,
    ) -> anyhow::Result<Run> {
        anyhow::ensure!(
            host::is_clock_synchronised(),
            "the leader's clock is not synchronised"
        );
        if let Some(problem) = self.server.problem(excused).await {
            anyhow::bail!(problem);
        }
        let members = self.server.members().await;
        let joining = all
            .iter()
            .filter(|node| window.remote_sites || !site::is_behind_uplink(node, all));
        let request = Request {
            names: Vec::new(),
            if_needed: true,
            timeout_seconds: window.timeout_seconds,
            own: Some(self.server.name().to_owned()),
        };
        request.plan(
            &Vec::from_iter(joining.map(|node| Node::clone(node))),
            &members,
        )
    }
}

/// Returns what the drain waits for next.
async fn evict(client: &Client, pods: &[&Pod]) -> String {
    let mut obstacle = MOVING.to_owned();
    for pod in pods {
        let namespace = pod::namespace(pod);
        let name = pod::name(pod);
        let eviction = json!({
            "apiVersion": "policy/v1", "kind": "Eviction", "metadata": {"name": name},
            "deleteOptions": {"preconditions": {"uid": pod::uid(pod)}},
        });
        let evicted = client.create_subresource::<Pod, _, Value>(
            Some(namespace),
            name,
            "eviction",
            &eviction,
        );
        if let Err(error) = evicted.await {
            obstacle = format!("Pod {namespace}/{name} cannot move: {error}");
        }
    }
    obstacle
}
