//! Runs this node's tasks, one at a time. Until there is one, it only watches its own Node.

use std::collections::BTreeMap;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::{Duration, Instant};

use anyhow::Context as _;
use futures_util::future::BoxFuture;
use k8s_openapi::api::core::v1::Pod;
use k8s_openapi::jiff::Timestamp;
use sampan_client::nodes::OwnNode;
use sampan_client::{Client, Error, ListParams, ObjectKey, Reconcile, Reconciler};
use sampan_config::Settings;
use sampan_kubelet::dirs::Dirs;
use sampan_kubelet::pod;
use sampan_kubelet::volumes::mount::is_mount_point;
use sampan_util::Shutdown;
use serde_json::{Map, Value, json};

use super::capture::{self, Request};
use super::fetch::Directory;
use super::freezer::{self, PodCgroup};
use super::task::{self, Action, Destination, Extent, Outcome, REPORT_PREFIX, Report, Task};
use super::{Volume, foreign, uses_any};
use crate::local_storage::claim::ClaimTemplate;
use crate::local_storage::trash::Trash;
use crate::local_storage::{self, directory};
use crate::plan::restore;
use crate::repository::control::{Control, Job, Progress, Reserve};
use crate::repository::restic::{self, Restic};
use crate::repository::{NAMESPACE, Repository, blocking, unless_forbidden};
use crate::static_volume;
use crate::static_volume::excludes::Excludes;

/// A report has to fit into an annotation.
const MAX_TRASH_REPORT_BYTES: usize = 128 << 10;
const CERTIFICATE_TIMEOUT: Duration = Duration::from_secs(60);
const PROGRESS_INTERVAL: Duration = Duration::from_secs(1);
/// Long enough for a prune or a check to end.
const BACKGROUND_LOCK_TIMEOUT: Duration = Duration::from_hours(1);
/// Held by the task that runs. One that was cancelled takes a moment to end.
static RUNNING: tokio::sync::Mutex<()> = tokio::sync::Mutex::const_new(());

pub struct Worker {
    pub settings: Settings,
    pub name: String,
    /// Acts as the node.
    pub node_client: Client,
    /// The component's own identity, which may read the repository's credentials.
    pub client: Box<dyn Fn() -> BoxFuture<'static, anyhow::Result<Client>> + Send + Sync>,
}

pub async fn run(worker: Arc<Worker>, stop: Shutdown) {
    if let Ok(_idle) = RUNNING.try_lock() {
        freezer::thaw_leftovers(&worker.settings.agent_dir());
    }
    let api = Reconciler::new(worker.node_client.clone(), stop);
    let node = OwnNode::new(&worker.name, api.clone());
    let mut queue = Queue {
        worker,
        node,
        reports: BTreeMap::new(),
        running: None,
        reported_at: Instant::now(),
    };
    api.run("volume-backup", &mut queue).await;
}

struct Queue {
    worker: Arc<Worker>,
    node: OwnNode,
    /// By task. The cached Node may not have them yet.
    reports: BTreeMap<String, Report>,
    running: Option<(String, Job<Outcome>)>,
    reported_at: Instant,
}

impl Reconcile for Queue {
    async fn reconcile(&mut self, api: &Reconciler) -> Result<(), Error> {
        let Some(node) = self.node.get().await else {
            return Ok(());
        };
        let tasks = task::tasks(&node);
        self.reports
            .retain(|id, _| tasks.iter().any(|(other, _)| other == id));
        for (id, task) in &tasks {
            let queued = || Report {
                progress: Progress {
                    phase: "waiting for the node's other tasks".into(),
                    ..Progress::default()
                },
                outcome: None,
            };
            let report = self
                .reports
                .entry(id.clone())
                .or_insert_with(|| task::report(&node, id).unwrap_or_else(queued));
            if report.outcome.is_none() {
                report.outcome = self.worker.respond_at_once(&task.action).await;
            }
        }
        self.collect();
        self.start_next(&tasks, api);

        let mut changes = Map::new();
        let annotations = node.metadata.annotations.iter().flatten();
        for (key, _) in annotations.filter(|(key, _)| {
            key.strip_prefix(REPORT_PREFIX)
                .is_some_and(|id| !self.reports.contains_key(id))
        }) {
            changes.insert(key.clone(), Value::Null);
        }
        for (id, report) in self
            .reports
            .iter()
            .filter(|(id, report)| task::report(&node, id).as_ref() != Some(report))
        {
            changes.insert(
                format!("{REPORT_PREFIX}{id}"),
                json!(report).to_string().into(),
            );
        }
        match changes.is_empty() {
            true => Ok(()),
            false => task::patch(&api.client, &self.node.name, changes.into()).await,
        }
    }
}

impl Queue {
    fn collect(&mut self) {
        let Some((id, job)) = &mut self.running else {
            return;
        };
        let Some(result) = job.take_result() else {
            return;
        };
        let mut outcome = result.unwrap_or_else(|error| {
            tracing::warn!("a volume task failed: {error:#}");
            Outcome::failed(format!("on node {}: {error:#}", self.node.name))
        });
        outcome.finished = Timestamp::now();
        if let Some(report) = self.reports.get_mut(id) {
            *report = Report {
                progress: Progress::default(),
                outcome: Some(outcome),
            };
        }
        self.running = None;
    }

    fn start_next(&mut self, tasks: &[(String, Task)], api: &Reconciler) {
        let mut open = tasks.iter().filter(|(id, _)| {
            self.reports
                .get(id)
                .is_some_and(|report| report.outcome.is_none())
        });
        let is_running = |id: &String| {
            self.running
                .as_ref()
                .is_some_and(|(running, _)| running == id)
        };
        let next = open
            .clone()
            .find(|(id, task)| is_running(id) && !task.is_background)
            .or_else(|| open.next());
        let Some((id, task)) = next else {
            self.running = None;
            return;
        };
        let report_now = !is_running(id);
        if report_now {
            let phase = format!("{} on node {}", task.action.first_phase(), self.node.name);
            let (worker, task) = (Arc::clone(&self.worker), task.clone());
            let job = Job::spawn(api.waker(), |control| async move {
                worker.execute(task, control).await
            });
            job.control.begin(phase, 0);
            self.running = Some((id.clone(), job));
        }
        // Each report is a write to the datastore, so progress is reported only to a command that shows it.
        let is_due = !task.is_background && self.reported_at.elapsed() >= PROGRESS_INTERVAL;
        if let (true, Some((_, job)), Some(report)) = (
            report_now || is_due,
            &self.running,
            self.reports.get_mut(id),
        ) {
            (report.progress, self.reported_at) = (job.control.progress(), Instant::now());
        }
        if !task.is_background {
            api.again_after(PROGRESS_INTERVAL);
        }
    }
}

impl Worker {
    async fn execute(&self, task: Task, control: Control) -> anyhow::Result<Outcome> {
        let _running = RUNNING.lock().await;
        anyhow::ensure!(!control.is_cancelled(), "cancelled");
        let client = (self.client)().await?;
        await_own_identity(&client).await;
        let restic = async || {
            let mut restic = Restic::new(
                Repository::load(&client).await?,
                &self.settings,
                control.clone(),
            );
            if task.is_background {
                restic.lock_timeout = BACKGROUND_LOCK_TIMEOUT;
            }
            blocking(move || restic::ensure_installed(&restic.data_dir).map(|()| restic)).await
        };
        let (mut outcome, node) = (Outcome::default(), self.name.clone());
        match task.action.clone() {
            Action::Ping | Action::ListTrash { .. } => {}
            Action::Probe => {
                let restic = restic().await?;
                outcome.repository_id = Some(blocking(move || restic.probe()).await?);
            }
            Action::Backup {
                volumes: names,
                max_pause_millis,
            } => {
                let (restic, mut volumes) = (restic().await?, Vec::new());
                let (mut claims, mut excludes) = (BTreeMap::new(), Vec::new());
                for name in &names {
                    let volume = self.own_volume(&client, name).await?;
                    let claim = unless_forbidden(
                        client
                            .get(volume.claim.namespace(), &volume.claim.name)
                            .await,
                    )?;
                    claims.extend(claim.map(|claim| (name.clone(), ClaimTemplate::of(&claim))));
                    excludes.push(
                        self.excludes(&client, &volume, static_volume::check_is_present)
                            .await?,
                    );
                    volumes.push(volume);
                }
                let (pods, lacks_freezer) = self.running_pods(&volumes).await?;
                let (max_pause, agent_dir) = (
                    Duration::from_millis(max_pause_millis),
                    self.settings.agent_dir(),
                );
                let paths = Vec::from_iter(volumes.iter().map(|volume| volume.path.clone()));
                let request = Request {
                    volumes,
                    claims,
                    excludes,
                    pods,
                    lacks_freezer,
                    max_pause,
                    agent_dir,
                };
                let capture = blocking(move || {
                    request
                        .volumes
                        .iter()
                        .for_each(|volume| capture::remove_leftovers(&volume.path));
                    capture::capture(&request, &restic)
                });
                // The task's end cancels a capture that is given up.
                outcome.captured = crate::deadline::watch(&paths, capture).await??;
            }
            Action::Fetch {
                destination,
                snapshot,
            } => {
                let (restic, directory) = (
                    restic().await?,
                    self.directory(&client, &destination).await?,
                );
                blocking(move || directory.fetch(&restic, &snapshot, &Extent::default())).await?;
            }
            Action::FetchPart {
                destination,
                snapshot,
                extent,
            } => {
                let (restic, directory) = (
                    restic().await?,
                    self.directory(&client, &destination).await?,
                );
                outcome.damage =
                    blocking(move || directory.fetch(&restic, &snapshot, &extent)).await?;
            }
            Action::Install {
                destination,
                snapshot_id,
            } => {
                outcome = self
                    .install(&client, destination, move |directory| {
                        directory.install(&snapshot_id, &node)
                    })
                    .await?;
            }
            Action::InstallPath {
                destination,
                snapshot_id,
                path,
            } => {
                outcome = self
                    .install(&client, destination, move |directory| {
                        directory.install_path(&snapshot_id, &path)
                    })
                    .await?;
            }
            Action::InstallEmpty { destination } => {
                outcome = self
                    .install(&client, destination, move |directory| {
                        directory.install_empty(&node).map(|()| None)
                    })
                    .await?;
            }
            Action::InstallTrashed {
                destination,
                trashed,
                is_dry_run,
            } => {
                outcome = self
                    .install_trashed(&client, destination, &trashed, is_dry_run)
                    .await?;
            }
            Action::Copy {
                volume,
                destination,
            } => {
                let source = self.own_volume(&client, &volume).await?;
                outcome = self.copy(&client, source, destination, control).await?;
            }
            Action::Import {
                volume,
                destination,
            } => outcome = self.import(&client, &volume, destination, control).await?,
            Action::DeleteTrashed { trashed } => {
                let trash = self.trash();
                blocking(move || Ok(trash.delete(&trash.get(&trashed)?)?)).await?;
            }
            Action::Recover {
                volume,
                at,
                may_be_empty,
            } => {
                let (restic, volume) = (restic().await?, self.own_volume(&client, &volume).await?);
                let trash = self.trash();
                outcome.captured = blocking(move || {
                    // What is in the trash is newer than any snapshot.
                    trash.put_back(&volume.name)?;
                    recover(&restic, &volume, at, may_be_empty)
                })
                .await?;
            }
            Action::Retire { volume: name, path } => {
                anyhow::ensure!(
                    directory::belongs_to(&path, &name),
                    "{} is not the volume's directory",
                    path.display()
                );
                if let Some(volume) = Volume::get(&client, &name)
                    .await?
                    .filter(|volume| volume.node != node || volume.replicated().is_some())
                {
                    outcome.replaced = blocking(move || match volume.replicated() {
                        Some(_) => Directory::new(&name, &path).move_aside(),
                        None => Directory::new(&name, &path).retire(&volume.node),
                    })
                    .await?;
                }
            }
        }
        if let Some(path) = &outcome.replaced {
            tracing::info!(path = %path.display(), "moved a volume's replaced data aside; remove it when you no longer need it");
        }
        Ok(outcome)
    }

    fn trash(&self) -> Trash {
        Trash::new(&self.settings.agent_dir())
    }

    /// Queries neither wait for a running backup nor interrupt it.
    async fn respond_at_once(&self, action: &Action) -> Option<Outcome> {
        let mut outcome = Outcome {
            finished: Timestamp::now(),
            ..Outcome::default()
        };
        let Action::ListTrash { claims } = action else {
            return (*action == Action::Ping).then_some(outcome);
        };
        let (trash, mut bytes) = (self.trash(), 0);
        let all = blocking(move || Ok(trash.list())).await.unwrap_or_default();
        for mut entry in all
            .into_iter()
            .rev()
            .filter(|one| claims.is_empty() || claims.contains(&one.claim))
        {
            entry.template.take_if(|template| {
                claims.is_empty() || json!(template).to_string().len() > MAX_TRASH_REPORT_BYTES / 2
            });
            bytes += json!(entry).to_string().len();
            if bytes > MAX_TRASH_REPORT_BYTES {
                outcome.error = Some(format!(
                    "only the newest volumes of node {} are listed",
                    self.name
                ));
                break;
            }
            outcome.trash.push(entry);
        }
        Some(outcome)
    }

    async fn check_is_unused(
        &self,
        client: &Client,
        destination: &Destination,
    ) -> anyhow::Result<()> {
        match Volume::get(client, &destination.volume).await? {
            Some(volume) => self.check_is_held(&volume).await,
            None => Ok(()),
        }
    }

    async fn check_is_held(&self, volume: &Volume) -> anyhow::Result<()> {
        anyhow::ensure!(volume.hold().is_some(), "the volume is not held");
        let (pods, is_unseen) = self.running_pods(std::slice::from_ref(volume)).await?;
        anyhow::ensure!(pods.is_empty() && !is_unseen, "a Pod still uses the volume");
        Ok(())
    }

    /// `fill` returns where the earlier content is.
    async fn install(
        &self,
        client: &Client,
        destination: Destination,
        fill: impl FnOnce(Directory) -> anyhow::Result<Option<PathBuf>> + Send + 'static,
    ) -> anyhow::Result<Outcome> {
        self.check_is_unused(client, &destination).await?;
        let path = self.path_of(client, &destination).await?;
        let directory = self.directory(client, &destination).await?;
        blocking(move || {
            Ok(Outcome {
                replaced: fill(directory)?,
                path: Some(path),
                ..Outcome::default()
            })
        })
        .await
    }

    async fn copy(
        &self,
        client: &Client,
        source: Volume,
        destination: Destination,
        control: Control,
    ) -> anyhow::Result<Outcome> {
        self.check_is_held(&source).await?;
        let path = self.new_path(client, &destination).await?;
        anyhow::ensure!(path != source.path, "the volume is in that place already");
        // Filling a replicated volume evicts no Pod.
        let reserve = if crate::replicated::is_name(&destination.volume) {
            Reserve::none()
        } else {
            Reserve::of(&self.settings)
        };

        let node = self.name.clone();
        let watched = [source.path.clone()];
        let copy = blocking(move || {
            let directory = Directory::new(&destination.volume, &path);
            Ok(Outcome {
                replaced: directory.copy_from(&source.path, &node, &reserve, &control)?,
                path: Some(path),
                ..Outcome::default()
            })
        });
        // The task's end cancels a copy that is given up.
        crate::deadline::watch(&watched, copy).await?
    }

    async fn import(
        &self,
        client: &Client,
        name: &str,
        destination: Destination,
        control: Control,
    ) -> anyhow::Result<Outcome> {
        let mut source = foreign::volume(client.get(None, name).await?, &self.name)
            .context("the volume has no claim")?;
        source.path = self.reader_path(&source).await?;
        let outcome = self
            .copy(client, source.clone(), destination, control)
            .await?;
        // The empty directory below a mount that has gone would equal its copy.
        self.reader_path(&source).await?;
        Ok(outcome)
    }

    /// Where the files of a foreign volume are while its reader runs on this node.
    async fn reader_path(&self, source: &Volume) -> anyhow::Result<PathBuf> {
        let name = foreign::reader_name(&source.claim);
        let reader: Pod = self.node_client.get(Some(NAMESPACE), &name).await?;
        anyhow::ensure!(
            foreign::has_mounted(&reader) && !pod::is_being_deleted(&reader),
            "Pod {NAMESPACE}/{name} has stopped"
        );

        let directories = Dirs::new(&self.settings.agent_dir()).of(&reader);
        for path in foreign::mount_points(&directories, &name) {
            if is_mount_point(&path)? {
                return Ok(path);
            }
        }
        foreign::host_path(&source.object).context("the volume is not mounted")
    }

    async fn install_trashed(
        &self,
        client: &Client,
        destination: Destination,
        trashed: &str,
        is_dry_run: bool,
    ) -> anyhow::Result<Outcome> {
        if !is_dry_run {
            self.check_is_unused(client, &destination).await?;
        }
        let present = Volume::get(client, &destination.volume).await?;
        let is_new = present.is_none();
        anyhow::ensure!(
            present.is_none_or(|volume| !volume.is_static),
            "a static volume cannot take data from the trash"
        );
        let mut path = self.path_of(client, &destination).await?;
        let (trash, trashed) = (self.trash(), trashed.to_owned());
        blocking(move || {
            let entry = trash.get(&trashed)?;
            if is_new {
                // On the disk that has the data.
                path = entry
                    .origin
                    .with_file_name(path.file_name().unwrap_or_default());
            }
            let replaced = Directory::new(&destination.volume, &path)
                .install_trashed(&trash, &entry, is_dry_run)?;
            Ok(Outcome {
                replaced,
                path: Some(path),
                ..Outcome::default()
            })
        })
        .await
    }

    /// What is left out of a static volume, which has to pass `prepare` first.
    async fn excludes(
        &self,
        client: &Client,
        volume: &Volume,
        prepare: fn(&Volume) -> anyhow::Result<()>,
    ) -> anyhow::Result<Excludes> {
        if !volume.is_static {
            return Ok(Excludes::default());
        }
        let (repository, volume, settings) = (
            Repository::load(client).await?,
            volume.clone(),
            self.settings.clone(),
        );
        blocking(move || {
            prepare(&volume).with_context(|| format!("cannot use {}", volume.path.display()))?;
            Excludes::of(&volume, &settings, repository.directory())
        })
        .await
    }

    async fn directory(
        &self,
        client: &Client,
        destination: &Destination,
    ) -> anyhow::Result<Directory> {
        let (name, path) = (
            destination.volume.clone(),
            self.path_of(client, destination).await?,
        );
        let Some(volume) = Volume::get(client, &name)
            .await?
            .filter(|volume| volume.is_static && volume.node == self.name)
        else {
            return blocking(move || Ok(Directory::new(&name, &path))).await;
        };
        self.check_is_unused(client, destination).await?;
        let excludes = self
            .excludes(client, &volume, |volume| {
                sampan_util::fstab::check_volume(&volume.path)?;
                Ok(std::fs::create_dir_all(&volume.path)?)
            })
            .await?;
        blocking(move || Directory::new(&name, &path).in_place(excludes)).await
    }

    async fn own_volume(&self, client: &Client, name: &str) -> anyhow::Result<Volume> {
        let volume = Volume::get(client, name).await?;
        let is_own = |volume: &Volume| {
            volume.node == self.name
                && (volume.is_static
                    || volume.replicated().is_some()
                    || directory::belongs_to(&volume.path, name))
        };
        let volume = volume
            .filter(is_own)
            .with_context(|| format!("{name} is not a local-path volume of this node"))?;
        volume.replicated().map(mounted_path).transpose()?;
        crate::deadline::check(&volume.path).await?;
        Ok(volume)
    }

    /// The volume's directory if it is on this node, or else the one that it would get.
    async fn path_of(&self, client: &Client, destination: &Destination) -> anyhow::Result<PathBuf> {
        let name = &destination.volume;
        if Volume::get(client, name).await?.is_some_and(|volume| {
            volume.node == self.name
                && volume
                    .replicated()
                    .is_none_or(sampan_replication::host::is_mounted)
        }) {
            return Ok(self.own_volume(client, name).await?.path);
        }
        self.new_path(client, destination).await
    }

    async fn new_path(
        &self,
        client: &Client,
        destination: &Destination,
    ) -> anyhow::Result<PathBuf> {
        let Destination {
            volume: name,
            namespace,
            claim,
        } = destination;
        if crate::replicated::is_name(name) {
            return mounted_path(name);
        }
        let root = local_storage::node::root(
            client,
            self.settings.local_storage_path.as_deref(),
            &self.settings.storage_dir(),
        )
        .await?;
        let file_name = directory::name(name, &ObjectKey::new(namespace, claim));
        let path = root.join(&file_name);
        anyhow::ensure!(
            !file_name.contains('/') && directory::belongs_to(&path, name),
            "invalid volume name {name:?}"
        );
        Ok(path)
    }

    /// The cgroups of the Pods that use these volumes, and whether one runs without.
    async fn running_pods(&self, volumes: &[Volume]) -> anyhow::Result<(Vec<PodCgroup>, bool)> {
        let own = ListParams::fields(format!("spec.nodeName={}", self.name));
        let pods: Vec<Pod> = self.node_client.list(None, &own).await?;
        let (mut cgroups, mut lacks_cgroup) = (Vec::new(), false);
        for pod in pods.iter().filter(|pod| uses_any(pod, volumes)) {
            match PodCgroup::find(&self.settings.agent_dir(), pod::uid(pod)) {
                Some(cgroup) => cgroups.push(cgroup),
                None => lacks_cgroup |= pod::phase(pod) == "Running",
            }
        }
        Ok((cgroups, lacks_cgroup))
    }
}

/// An agent requests the component's certificate with its first task, and acts as kube-proxy until that is issued.
async fn await_own_identity(client: &Client) {
    let is_forbidden = |error: Error| error.status().is_some_and(|status| status.code == 403);
    let began = Instant::now();
    while Volume::get(client, "any").await.is_err_and(is_forbidden)
        && began.elapsed() < CERTIFICATE_TIMEOUT
    {
        tokio::time::sleep(PROGRESS_INTERVAL).await;
    }
}

fn mounted_path(replicated: &str) -> anyhow::Result<PathBuf> {
    anyhow::ensure!(
        sampan_replication::host::is_mounted(replicated),
        "the replicated volume is not mounted here; see `kubectl get replicatedvolumes`"
    );
    Ok(sampan_replication::host::data_path(replicated))
}

/// Returns the snapshot that was restored, if any.
fn recover(
    restic: &Restic,
    volume: &Volume,
    at: Option<Timestamp>,
    may_be_empty: bool,
) -> anyhow::Result<Vec<task::Captured>> {
    if volume.is_static {
        return static_volume::check_has_survived(volume, &restic.snapshots()?)
            .map(|()| Vec::new());
    }
    let directory = Directory::new(&volume.name, &volume.path);
    if directory.exists() {
        return Ok(Vec::new());
    }
    let all = restic.all_snapshots()?;
    let Some(snapshot) = restore::recovery(volume, &all, at, may_be_empty)?.cloned() else {
        directory::create(&volume.path)?;
        let warning = Some(
            "the repository holds no snapshot of the claim, so its volume starts empty".to_owned(),
        );
        return Ok(vec![task::Captured {
            warning,
            ..task::Captured::default()
        }]);
    };
    directory.fetch(restic, &snapshot, &Extent::default())?;
    directory.install(&snapshot.id, &volume.node)?;
    Ok(vec![task::Captured {
        snapshot,
        ..task::Captured::default()
    }])
}
