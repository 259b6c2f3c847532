//! What `sampan volume` does, as the administrator. Each command waits for its tasks, and can be run again after an interruption.

#![cfg_attr(not(test), warn(clippy::disallowed_methods))]

mod app;
mod app_move;
mod choice;
mod create;
mod database;
mod fill;
mod heartbeat;
mod hold;
mod import;
mod namespace;
pub mod operation;
mod pod_security;
mod project_files;
mod protect;
mod relocate;
mod remove;
mod replace;
mod replicated;
mod restart;
mod restore;
mod retry;
pub mod stale;
mod start;
mod trash;
pub mod trial;
mod unclaimed;
mod undo;
mod users;
mod versions;

use std::collections::BTreeSet;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, OnceLock};
use std::time::{Duration, Instant};

use anyhow::Context as _;
use k8s_openapi::api::core::v1::{Node, PersistentVolumeClaim, Pod};
use k8s_openapi::jiff::Timestamp;
use parking_lot::Mutex;
use sampan_client::nodes::is_ready;
use sampan_client::{Client, Error, ListParams, ObjectKey, Waiter};
use sampan_config::Settings;
use sampan_message::{Title, command};
use sampan_volumes::claim_name;
use sampan_volumes_backup_core::coverage::{self, UncoveredData};
use sampan_volumes_backup_core::listing::Listing;
use sampan_volumes_backup_core::plan::source::{Copies, Source};
use sampan_volumes_backup_core::schedule::Frequency;
use sampan_volumes_backup_core::snapshot::Snapshot;
use sampan_volumes_backup_core::task::{
    self, Action, Captured, Damage, Destination, Extent, Outcome, Progress,
};
use sampan_volumes_backup_core::{Volume, group_of, names, outage, record};
use sampan_volumes_backup_repository::config::Config;
use sampan_volumes_backup_repository::control::Control;
use sampan_volumes_backup_repository::restic::Restic;
use sampan_volumes_backup_repository::{Repository, blocking};
use serde::Serialize;

pub use app::RestoreRequest;
pub use app_move::MoveRequest;
pub use namespace::RestoredNamespace;
pub use project_files::{FileSelection, file_title};
pub use protect::Protection;
pub use sampan_volumes_backup_core::plan::apps::AppContents;
pub use sampan_volumes_backup_core::plan::namespace::SavedNamespace;
pub use sampan_volumes_backup_core::plan::selection::Selection;
pub use undo::{ConfirmedUndo, UndoRequest};

const POLL_INTERVAL: Duration = Duration::from_millis(100);
/// Longer than it takes to find that a node is not ready.
const RESPONSE_TIMEOUT: Duration = Duration::from_mins(3);
const OUTAGE_POLL_INTERVAL: Duration = Duration::from_secs(2);

/// The user's terminal.
pub trait Console: Send + Sync {
    fn progress(&self, progress: &Progress);
    fn note(&self, text: &str);
    /// May block. Fails unless the user agrees.
    fn confirm(&self, question: &str) -> anyhow::Result<()>;
    /// Such as `the frozen snapshot 1a2b3c4d of home/photos, taken 3 hours ago`.
    fn describe(&self, snapshot: &Snapshot) -> String;
}

/// A volume that a command has filled.
#[derive(Debug, Clone, Default, Serialize)]
#[serde(rename_all = "camelCase")]
pub struct RestoredVolume {
    pub claim: String,
    pub node: String,
    pub path: String,
    /// `None` for data from the trash, and for an empty volume.
    pub snapshot: Option<Snapshot>,
    /// In words.
    pub source: String,
    pub damage: Option<Damage>,
    /// Where the earlier data is kept, as `NODE:PATH` or `persistentvolume/NAME`.
    pub replaced: Option<String>,
}

#[derive(Debug, thiserror::Error)]
#[error("node {0} is not ready")]
struct NotReady(String);

#[derive(Debug, thiserror::Error)]
#[error("node {0} runs an older version of Sampan, which cannot do this")]
struct OlderNode(String);

pub struct Operator {
    client: Client,
    settings: Settings,
    console: Arc<dyn Console>,
    asks_first: bool,
    /// The app that is being restored. That always asks, and calls volumes by their titles.
    app: OnceLock<AppContents>,
    /// The node and ID of the task that is awaited.
    awaited: Mutex<Option<(String, String)>>,
    hold: Mutex<Option<hold::Hold>>,
    heartbeat: heartbeat::Heartbeat,
    has_undone: AtomicBool,
}

impl Operator {
    pub fn new(client: Client, settings: Settings, console: Arc<dyn Console>) -> Self {
        let terminal = Arc::clone(&console);
        let client = retry::RetryingTransport::wrap(&client, move |error| {
            terminal.progress(&Progress {
                phase: format!("retrying: {error}"),
                ..Progress::default()
            });
        });
        Self::without_retries(client, settings, console)
    }

    /// For a report, which must not wait for the API.
    pub fn without_retries(client: Client, settings: Settings, console: Arc<dyn Console>) -> Self {
        Self {
            client,
            settings,
            console,
            asks_first: true,
            app: OnceLock::new(),
            awaited: Mutex::default(),
            hold: Mutex::default(),
            heartbeat: heartbeat::Heartbeat::default(),
            has_undone: AtomicBool::default(),
        }
    }

    /// For a command whose own flag is the user's consent.
    #[must_use]
    pub fn without_questions(mut self) -> Self {
        self.asks_first = false;
        self
    }

    /// The API client, with the retries of [`Self::new`].
    pub fn client(&self) -> &Client {
        &self.client
    }

    /// Whether this command has changed images or data by an undo.
    pub fn has_undone(&self) -> bool {
        self.has_undone.load(Ordering::Relaxed)
    }

    /// After a failure or an interruption: cancels the task, and lets the Pods start unless data was already replaced.
    pub async fn abandon(&self) {
        let awaited = self.awaited.lock().take();
        if let Some((node, id)) = awaited {
            drop(task::remove(&self.client, &node, &id).await);
        }
        self.abandon_hold().await;
    }

    pub async fn restic(&self) -> anyhow::Result<Restic> {
        Ok(Restic::new(
            Repository::load(&self.client).await?,
            &self.settings,
            Control::default(),
        ))
    }

    /// Of all claims, oldest first.
    pub async fn snapshots(&self) -> anyhow::Result<Vec<Snapshot>> {
        self.listed_by(Restic::list).await
    }

    /// The restorable snapshots of a listing.
    pub async fn listed_by(
        &self,
        list: fn(&Restic) -> anyhow::Result<Listing>,
    ) -> anyhow::Result<Vec<Snapshot>> {
        let restic = self.restic().await?;
        let listing = blocking(move || list(&restic)).await?;
        if let Some(warning) = listing.warning() {
            self.console.note(&format!("warning: {warning}"));
        }
        Ok(listing.restorable())
    }

    /// Adds the repository's snapshots to what is in the trash.
    async fn with_snapshots(
        &self,
        copies: Copies,
        list: fn(&Restic) -> anyhow::Result<Listing>,
    ) -> anyhow::Result<Copies> {
        let restic = self.restic().await?;
        let cluster = restic.repository.cluster.clone();
        let listing = blocking(move || list(&restic)).await?;
        if let Some(warning) = listing.warning() {
            self.console.note(&format!("warning: {warning}"));
        }
        Ok(copies.with(&cluster, listing))
    }

    /// The volumes that are bound, and how often each is backed up.
    pub async fn volumes(&self) -> anyhow::Result<Vec<(Volume, Frequency)>> {
        let claims: Vec<PersistentVolumeClaim> =
            self.client.list(None, &ListParams::default()).await?;
        let with_frequency = |volume: Volume| {
            let claim = claims
                .iter()
                .find(|claim| claim.metadata.uid == volume.claim_reference().uid)?;
            Some((volume, Frequency::of(claim).0))
        };
        Ok(Volume::list(&self.client)
            .await?
            .into_iter()
            .filter_map(with_frequency)
            .collect())
    }

    pub async fn uncovered(&self) -> anyhow::Result<BTreeSet<UncoveredData>> {
        let all = ListParams::default();
        let claims: Vec<PersistentVolumeClaim> = self.client.list(None, &all).await?;
        let pods: Vec<Pod> = self.client.list(None, &all).await?;
        Ok(coverage::uncovered(
            &claims,
            &self.client.list(None, &all).await?,
            &pods,
        ))
    }

    /// Backs up these claims, or all that have not opted out, each with the other claims of its Pods. One failure does not stop
    /// the others.
    pub async fn back_up(
        &self,
        claims: &[ObjectKey],
    ) -> anyhow::Result<(Vec<Captured>, Vec<String>)> {
        self.back_up_with(claims, &[]).await
    }

    /// Like [`Self::back_up`]. The present data of these claims counts as the newest from now on, whatever the repository holds.
    pub async fn back_up_as_newest(
        &self,
        claims: &[ObjectKey],
    ) -> anyhow::Result<(Vec<Captured>, Vec<String>)> {
        self.back_up_with(claims, claims).await
    }

    async fn back_up_with(
        &self,
        claims: &[ObjectKey],
        chosen: &[ObjectKey],
    ) -> anyhow::Result<(Vec<Captured>, Vec<String>)> {
        self.restic().await?;
        let mut wanted = Vec::new();
        for claim in claims {
            wanted.push(self.volume_of(claim).await?);
        }
        let all = self.volumes().await?.into_iter();
        let all = all.filter(|(volume, frequency)| {
            *frequency != Frequency::Never || claims.contains(&volume.claim)
        });
        let all = Vec::from_iter(all.map(|(volume, _)| volume));
        let (mut captured, mut errors, mut tried) = (Vec::new(), Vec::new(), Vec::new());
        for volume in if claims.is_empty() { &all } else { &wanted } {
            if !tried.contains(&volume.name) {
                let mut group = group_of(volume, &all, &self.pods(&volume.claim.namespace).await?);
                if chosen.contains(&volume.claim) {
                    // What was restored together is of one instant again.
                    let tied = names(&group);
                    group.extend(
                        all.iter()
                            .filter(|other| {
                                other.node == volume.node
                                    && chosen.contains(&other.claim)
                                    && !tied.contains(&other.name)
                            })
                            .cloned(),
                    );
                }
                tried.extend(names(&group));
                match self.capture(&group, chosen).await {
                    Ok(more) => captured.extend(more),
                    Err(error) => errors.push(format!(
                        "cannot back up {}: {error:#}",
                        Title::of_key(&volume.claim_name())
                    )),
                }
            }
        }
        Ok((captured, errors))
    }

    /// The volumes are on one node.
    async fn capture(
        &self,
        volumes: &[Volume],
        chosen: &[ObjectKey],
    ) -> anyhow::Result<Vec<Captured>> {
        let node = &volumes.first().context("no volume")?.node;
        let max_pause_millis = Config::load(&self.client)
            .await?
            .policy()
            .unwrap_or_default()
            .max_pause_millis;
        let chosen = volumes
            .iter()
            .filter(|volume| chosen.contains(&volume.claim));
        let outcome = self
            .outcome_of(
                node,
                Action::Backup {
                    chosen: chosen.map(|volume| volume.name.clone()).collect(),
                    volumes: names(volumes),
                    max_pause_millis,
                },
            )
            .await;
        let mut outcome = outcome.unwrap_or_else(|error| Outcome::failed(format!("{error:#}")));
        for captured in &mut outcome.captured {
            captured.snapshot.packed_record = std::mem::take(&mut captured.record);
        }
        record(&self.client, node, &names(volumes), &outcome).await?;
        outcome
            .error
            .map_or(Ok(outcome.captured), |error| Err(anyhow::anyhow!(error)))
    }

    pub(crate) async fn run(&self, node: &str, action: Action) -> anyhow::Result<Outcome> {
        let mut outcome = self.outcome_of(node, action).await?;
        outcome
            .error
            .take()
            .map_or(Ok(outcome), |error| Err(anyhow::anyhow!(error)))
    }

    async fn outcome_of(&self, node: &str, action: Action) -> anyhow::Result<Outcome> {
        self.ready_node(node).await?;
        let is_known = action.is_known_to_all_versions();
        let id = task::submit(&self.client, node, action, false).await?;
        *self.awaited.lock() = Some((node.to_owned(), id.clone()));
        let outcome = async {
            if !is_known {
                self.check_is_accepted(node, &id).await?;
            }
            self.wait_for_task(node, &id).await
        }
        .await;
        task::remove(&self.client, node, &id).await?;
        outcome
    }

    /// A node reports on all tasks that it understands at once, so the response to a later one settles this.
    async fn check_is_accepted(&self, node: &str, id: &str) -> anyhow::Result<()> {
        let ping = task::submit(&self.client, node, Action::Ping, false).await?;
        let pinged = self.wait_for_task(node, &ping).await;
        task::remove(&self.client, node, &ping).await?;
        pinged?;
        anyhow::ensure!(
            task::report(&self.ready_node(node).await?, id).is_some(),
            OlderNode(node.to_owned())
        );
        Ok(())
    }

    async fn node_names(&self) -> Result<Vec<String>, Error> {
        let nodes: Vec<Node> = self.client.list(None, &ListParams::default()).await?;
        Ok(nodes
            .into_iter()
            .filter_map(|node| node.metadata.name)
            .collect())
    }

    /// What the owner should know of a repository that was just set up: who else uses it, and which nodes cannot.
    pub async fn probe_repository(&self) -> anyhow::Result<Vec<String>> {
        let restic = self.restic().await?;
        let cluster = restic.repository.cluster.clone();
        let (id, all) =
            blocking(move || Ok((restic.probe()?, restic.list()?.restorable()))).await?;
        let nodes = self.node_names().await?;

        let is_foreign = |one: &&Snapshot| {
            one.is_foreign(&cluster) || (one.cluster.is_empty() && !nodes.contains(&one.node))
        };
        let mut warnings = Vec::from_iter(all.iter().rfind(is_foreign).map(|one| format!(
            "the repository holds backups of another cluster, last written by node {} at {:.0}; to bring that cluster back, use `{}`",
            one.node,
            one.time,
            command!("sampan restore --from REPOSITORY --at {}", one.time)
        )));
        for node in nodes {
            match self.run(&node, Action::Probe).await {
                Ok(outcome) if outcome.repository_id.as_ref() == Some(&id) => {}
                Ok(_) => warnings.push(format!("node {node} finds a different repository at that address; its volumes could not be restored from this one")),
                Err(error) => warnings.push(format!("the test of the repository failed: {error:#}")),
            }
        }
        Ok(warnings)
    }

    async fn wait_for_task(&self, name: &str, id: &str) -> anyhow::Result<Outcome> {
        let began = Instant::now();
        let mut waiter = Waiter::of::<Node>(&self.client, None, Some(name));
        loop {
            let node = self.node_with_task(name, id).await?;
            match task::report(&node, id) {
                Some(task::Report {
                    outcome: Some(outcome),
                    ..
                }) => return Ok(outcome),
                Some(report) => self.progress(&report.progress),
                None if began.elapsed() > RESPONSE_TIMEOUT => anyhow::bail!(
                    "node {name} does not respond; upgrade it if it runs an older version"
                ),
                None if began.elapsed() > Duration::from_secs(2) => {
                    self.phase(&format!("waiting for node {name}"))
                }
                None => {}
            }
            anyhow::ensure!(
                task::tasks(&node).iter().any(|(other, _)| other == id),
                "another command has taken over"
            );
            waiter.wait().await;
        }
    }

    /// Like [`Self::ready_node`], but waits out an outage of the node's site once it has accepted the task.
    async fn node_with_task(&self, name: &str, id: &str) -> anyhow::Result<Node> {
        loop {
            let node = self.client.get_opt::<Node>(None, name).await?;
            let node = node.ok_or_else(|| NotReady(name.to_owned()))?;
            if is_ready(&node) {
                return Ok(node);
            }

            let all: Vec<Node> = self.client.list(None, &ListParams::default()).await?;
            let all = Vec::from_iter(all.into_iter().map(Arc::new));
            let is_accepted = task::report(&node, id).is_some();
            if !is_accepted || !outage::is_cut_off(&node, &all, Timestamp::now()) {
                return Err(NotReady(name.to_owned()).into());
            }
            self.phase(&format!("waiting for the link to node {name}"));
            tokio::time::sleep(OUTAGE_POLL_INTERVAL).await;
        }
    }

    async fn ready_node(&self, name: &str) -> anyhow::Result<Node> {
        let node = self.client.get_opt::<Node>(None, name).await?;
        Ok(node
            .filter(is_ready)
            .ok_or_else(|| NotReady(name.to_owned()))?)
    }

    /// A machine that has just died is still Ready.
    async fn is_alive(&self, node: &str) -> anyhow::Result<bool> {
        match self.run(node, Action::Ping).await {
            Err(error) if error.is::<NotReady>() => Ok(false),
            pinged => pinged.map(|_| true),
        }
    }

    fn progress(&self, progress: &Progress) {
        self.heartbeat.observe(progress);
        self.console.progress(progress);
    }

    fn phase(&self, phase: &str) {
        self.progress(&Progress {
            phase: phase.to_owned(),
            ..Progress::default()
        });
    }

    async fn confirm(&self, question: String) -> anyhow::Result<()> {
        if !self.asks_first && self.app.get().is_none() {
            return Ok(());
        }
        self.ask(question).await
    }

    /// Asks also for a caller whose flag is the consent to other questions.
    pub async fn ask(&self, question: String) -> anyhow::Result<()> {
        let console = Arc::clone(&self.console);
        blocking(move || console.confirm(&question)).await
    }

    async fn pods(&self, namespace: &str) -> Result<Vec<Pod>, Error> {
        self.client
            .list(Some(namespace), &ListParams::default())
            .await
    }

    async fn claim(&self, key: &ObjectKey) -> Result<Option<PersistentVolumeClaim>, Error> {
        self.client.get_opt(key.namespace(), &key.name).await
    }

    async fn volume_of(&self, key: &ObjectKey) -> anyhow::Result<Volume> {
        let claim = self.claim(key).await?.with_context(|| {
            format!(
                "there is no claim {} in namespace {}",
                Title::of(&key.namespace, &key.name),
                key.namespace
            )
        })?;
        let name = claim
            .spec
            .and_then(|spec| spec.volume_name)
            .filter(|name| !name.is_empty());
        let name = name.with_context(|| {
            format!(
                "claim {} has no volume yet",
                Title::of_key(&claim_name(key))
            )
        })?;
        let volume = Volume::get(&self.client, &name)
            .await?
            .filter(|volume| volume.claim == *key);
        volume.with_context(|| format!(
            "claim {} has no local-path volume, nor a replicated one, nor a static one that is backed up; see `{}`",
            Title::of_key(&claim_name(key)),
            command!("sampan volume list")
        ))
    }

    /// Does all that can be done while the Pods run.
    async fn fetch(
        &self,
        node: &str,
        destination: &Destination,
        source: &Source,
    ) -> anyhow::Result<Option<Damage>> {
        match source.fetch_action(destination.clone()) {
            Some(action) => Ok(self.run(node, action).await?.damage),
            None => Ok(None),
        }
    }

    fn describe(&self, source: &Source) -> String {
        match source {
            Source::Snapshot(
                snapshot,
                Extent {
                    path: Some(path), ..
                },
            ) => format!("{path} from {}", self.console.describe(snapshot)),
            Source::Snapshot(snapshot, _) => {
                let title = self.app.get().and_then(|app| app.title_of(&snapshot.host));
                self.console.describe(&Snapshot {
                    host: title.unwrap_or(&snapshot.host).clone(),
                    ..snapshot.clone()
                })
            }
            Source::Trash(entry) if entry.unclaimed_path.is_some() => format!(
                "the unclaimed data of {} from {}:{}",
                Title::of_key(&entry.claim),
                entry.node,
                entry.path().display()
            ),
            Source::Trash(entry) => format!(
                "the data of {} from the trash, deleted at {:.0}",
                Title::of_key(&entry.claim),
                entry.deleted
            ),
            Source::BeforeUpdate(id) => format!("the copy from before update {id:.8}"),
            Source::Empty(claim) => format!(
                "an EMPTY volume, because {claim} has no snapshot",
                claim = Title::of_key(claim)
            ),
        }
    }

    async fn install(
        &self,
        node: &str,
        destination: &Destination,
        source: &Source,
    ) -> anyhow::Result<RestoredVolume> {
        let action = source.install_action(destination.clone());
        let Outcome { path, replaced, .. } = self.run(node, action).await?;
        let path = path.filter(|path| {
            sampan_volumes::local_storage::directory::belongs_to(path, &destination.volume)
        });
        let known = Volume::get(&self.client, &destination.volume)
            .await?
            .filter(|volume| volume.is_static || (volume.replicated().is_some() && path.is_none()));
        Ok(RestoredVolume {
            claim: destination.claim_name(),
            node: node.to_owned(),
            path: known
                .map(|volume| volume.path)
                .or(path)
                .with_context(|| format!("node {node} reports an invalid directory"))?
                .display()
                .to_string(),
            snapshot: source.snapshot().cloned(),
            source: self.describe(source),
            damage: None,
            replaced: replaced.map(|path| format!("{node}:{}", path.display())),
        })
    }
}

fn destination(volume: &Volume) -> Destination {
    Destination {
        volume: volume.name.clone(),
        namespace: volume.claim.namespace.clone(),
        claim: volume.claim.name.clone(),
        keeps_path: false,
    }
}
