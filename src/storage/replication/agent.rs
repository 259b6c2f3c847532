//! The component on each node: one loop for each volume that the node has or is to get. Until there is one, it only watches its
//! own Node.

mod maintenance;
mod worker;

use std::collections::{BTreeMap, BTreeSet};
use std::convert::Infallible;
use std::io;
use std::net::IpAddr;
use std::path::{Path, PathBuf};
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use k8s_openapi::api::core::v1::Node;
use parking_lot::Mutex;
use sampan_client::{Client, Informers, ListParams, Lister, ObjectKey, Patch, Recorder};
use sampan_host::Journal;
use sampan_types::replicated::{NODE_LABEL_PREFIX, Phase, ReplicatedVolume};
use sampan_util::{Shutdown, disk};
use serde_json::json;
use tokio::sync::watch;
use tokio::task::{JoinError, JoinSet};
use tokio::time::timeout;

use crate::host::progress::Progress;
use crate::host::{REPLICAS, Slot};
use crate::protocol::Report;
use worker::Worker;

/// After this a node goes by its own records. The owner may have promoted the other copy while the node was off.
const SERVER_TIMEOUT: Duration = Duration::from_secs(15);
const REPORT_TIMEOUT: Duration = Duration::from_secs(5);
/// How often a volume's progress is checked while a step waits for the disk.
const BLOCKED_INTERVAL: Duration = Duration::from_secs(5);
const RETRY: Duration = Duration::from_secs(5);

/// The free space that the node's disks must keep.
pub trait DiskSpace: Send + Sync {
    fn check(&self, path: &Path, needed: u64) -> io::Result<()>;
    fn is_low(&self, path: &Path) -> bool;
}

pub struct Settings {
    pub node: String,
    pub address: IpAddr,
    pub agent_dir: PathBuf,
    /// This node's own option, which comes before the cluster's.
    pub storage_path: Option<PathBuf>,
    pub default_storage_path: PathBuf,
    pub space: Box<dyn DiskSpace>,
    pub journal: Journal,
    /// Only an installed service adds packages.
    pub install_tools: Option<crate::host::InstallTools>,
    pub shutdown_flush_timeout: Duration,
}

struct Api {
    client: Client,
    volumes: Lister<ReplicatedVolume>,
    recorder: Recorder,
}

struct Agent {
    settings: Settings,
    /// Set once the volumes have been listed.
    api: OnceLock<Api>,
    changed: watch::Sender<()>,
    /// The claim and the directory of each copy whose volume the cluster does not know.
    orphans: Mutex<BTreeMap<String, (String, PathBuf)>>,
}

/// `connect` gives the component's own client, which must not use the offline cache.
pub async fn run<F>(
    settings: Settings,
    node_client: Client,
    connect: impl Fn() -> F,
    stop: Shutdown,
) -> Result<(), JoinError>
where
    F: Future<Output = Option<Client>>,
{
    let agent = Arc::new(Agent {
        settings,
        api: OnceLock::new(),
        orphans: Mutex::default(),
        changed: watch::Sender::new(()),
    });
    let follow = async {
        let client = loop {
            match connect().await {
                Some(client) => break client,
                None => tokio::time::sleep(RETRY).await,
            }
        };
        agent.follow(client, &stop).await;
        Ok(())
    };
    let work = async {
        if agent.stored().is_ok_and(|names| names.is_empty()) {
            await_first_volume(&agent.settings.node, node_client, stop.child()).await;
        }
        tokio::try_join!(follow, Arc::clone(&agent).supervise()).map(drop)
    };

    tokio::select! {
        biased;
        () = stop.wait() => Ok(()),
        failed = work => failed,
    }
}

async fn await_first_volume(node: &str, client: Client, scope: Shutdown) {
    let own = ListParams::fields(format!("metadata.name={node}"));
    let has_label = |node: Arc<Node>| {
        node.metadata
            .labels
            .iter()
            .flatten()
            .any(|(key, _)| key.starts_with(NODE_LABEL_PREFIX))
    };
    let nodes = Informers::new(client, scope.clone()).lister_with::<Node>(None, own);
    nodes
        .wait_until(|nodes| nodes.get(None, node).is_some_and(has_label))
        .await;
    scope.trigger();
}

impl Agent {
    async fn follow(&self, client: Client, stop: &Shutdown) {
        let volumes = Informers::new(client.clone(), stop.clone()).lister::<ReplicatedVolume>();
        let changed = self.changed.clone();
        volumes.on_later_change(move |_| changed.send_replace(()));
        volumes.synced().await;

        let recorder = Recorder::new(client.clone(), "replicated-storage", &self.settings.node);
        drop(self.api.set(Api {
            client,
            volumes,
            recorder,
        }));
        self.changed.send_replace(());
    }

    /// The volumes that have a link in the agent directory.
    fn stored(&self) -> Result<Vec<String>, disk::Error> {
        let links = disk::list(&self.settings.agent_dir.join(REPLICAS))?.unwrap_or_default();
        let names = links.iter().filter_map(|link| link.file_name()?.to_str());
        Ok(names.map(str::to_owned).collect())
    }

    /// Not so for a volume that merely does not decode.
    fn is_unknown(&self, name: &str) -> bool {
        self.api
            .get()
            .is_some_and(|api| api.volumes.get_bytes(&ObjectKey::new("", name)).is_none())
    }

    fn is_assigned(&self, volume: &ReplicatedVolume) -> bool {
        volume.status.phase != Phase::Deleting
            && volume
                .state()
                .is_some_and(|state| state.assignment.replica_on(&self.settings.node).is_some())
    }

    fn own_report<'a>(&self, volume: &'a ReplicatedVolume) -> Option<&'a Report> {
        volume.state()?.reports.get(&self.settings.node)
    }

    /// Returns only if a loop panics.
    async fn supervise(self: Arc<Self>) -> Result<(), JoinError> {
        let mut changed = self.changed.subscribe();
        drop(
            timeout(
                SERVER_TIMEOUT,
                changed.wait_for(|()| self.api.get().is_some()),
            )
            .await,
        );

        let mut loops = JoinSet::new();
        let mut running = BTreeSet::new();
        let mut has_listed = false;
        loop {
            let mut stored = Vec::new();
            if !has_listed {
                match self.stored() {
                    Ok(names) => {
                        stored = names;
                        has_listed = true;
                    }
                    Err(error) => {
                        tracing::warn!(%error, "cannot find this node's replicated volumes; retrying")
                    }
                }
            }

            let listed = self
                .api
                .get()
                .map(|api| api.volumes.list(None))
                .unwrap_or_default();
            let own = listed
                .iter()
                .filter(|one| self.is_assigned(one) || self.own_report(one).is_some());
            for name in stored
                .into_iter()
                .chain(own.map(|one| one.name().to_owned()))
            {
                if running.insert(name.clone()) {
                    loops.spawn(Arc::clone(&self).run_volume(name));
                }
            }
            tokio::select! {
                _ = changed.changed() => {}
                () = tokio::time::sleep(RETRY), if !has_listed => {}
                Some(ended) = loops.join_next() => {
                    running.remove(&ended??);
                }
            }
        }
    }

    /// Each volume has its own loop, so that a disk that hangs stops no other volume. Returns the name once nothing is left.
    async fn run_volume(self: Arc<Self>, name: String) -> Result<String, JoinError> {
        let mut changed = self.changed.subscribe();
        let mut worker = Worker::new(Arc::clone(&self), &name).await;
        let mut last_report: Option<Report> = None;
        loop {
            changed.mark_unchanged();
            let volume = self.api.get().and_then(|api| api.volumes.get(None, &name));
            let seen = volume.clone();
            let step = tokio::task::spawn_blocking(move || (worker.step(seen.as_deref()), worker));
            let outcome;
            (outcome, worker) = tokio::select! {
                done = step => done?,
                never = self.report_progress(&name, last_report.as_ref()) => match never {},
            };

            let reported = volume.as_deref().and_then(|volume| self.own_report(volume));
            if reported.is_none() && outcome.report.is_none() {
                return Ok(name);
            }
            let has_state = volume
                .as_ref()
                .is_some_and(|volume| volume.state().is_some());
            if has_state && outcome.report.as_ref() != reported {
                self.send(&name, outcome.report.clone()).await;
            }
            last_report = outcome.report;
            drop(timeout(outcome.pause, changed.changed()).await);
        }
    }

    /// Speaks for a primary whose step is blocked. Behind a full queue, a slow disk takes minutes to record an epoch, and the
    /// leader would take that silence for a hang.
    async fn report_progress(&self, name: &str, last_report: Option<&Report>) -> Infallible {
        let mut progress = Progress::default();
        loop {
            tokio::time::sleep(BLOCKED_INTERVAL).await;
            let volume = self.api.get().and_then(|api| api.volumes.get(None, name));
            let reported = volume.as_deref().and_then(|volume| self.own_report(volume));
            let (Some(reported), Ok(Some(slot))) = (reported, Slot::of(name)) else {
                continue;
            };

            let mut report = last_report.unwrap_or(reported).clone();
            let is_primary = report.device.is_some_and(|device| device.primary);
            let is_advancing = progress.check(&slot);
            report.flushing = Some(is_advancing || slot.is_stopping().unwrap_or(false));
            if is_primary && report.flushing != reported.flushing {
                self.send(name, Some(report)).await;
            }
        }
    }

    /// A report that is lost is sent again by the next step.
    async fn send(&self, name: &str, report: Option<Report>) {
        let Some(api) = self.api.get() else { return };
        let patch = Patch::Merge(
            json!({"status": {"replication": {"reports": {&self.settings.node: report}}}}),
        );
        if let Ok(Err(error)) = timeout(
            REPORT_TIMEOUT,
            api.client.patch::<ReplicatedVolume>(None, name, &patch),
        )
        .await
            && !error.is_uncertain()
        {
            tracing::warn!(volume = name, %error, "cannot report the state of a replicated volume");
            tokio::time::sleep(RETRY).await;
        }
    }
}
