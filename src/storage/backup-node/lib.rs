//! Runs this node's tasks, one at a time. Until there is one, it only watches its own Node.
//!
//! `queue` takes the tasks and reports on them. Each kind of task has a module of its own, and `lookup` has what they share.

#![cfg_attr(not(test), warn(clippy::disallowed_methods))]

mod arrival;
mod backup;
mod capture;
mod copy;
mod expected;
pub mod fetch;
pub mod freezer;
mod gate;
mod import;
mod left_behind;
pub mod local_copy;
mod lookup;
mod newer_data;
pub mod position;
pub mod project_files;
mod queue;
pub(crate) mod record_file;
mod recover;
mod recover_static;
mod restore;
mod retire;
mod single_file;
mod stage;
mod start;
mod start_gate;
mod static_volume;
mod trash;
mod undo;
mod unprotected;
mod update;
mod update_client;
mod update_upload;

use std::sync::Arc;
use std::time::{Duration, Instant};

use futures_util::future::BoxFuture;
use k8s_openapi::jiff::Timestamp;
use sampan_client::{Client, Error, Reconciler};
use sampan_config::Settings;
use sampan_util::Shutdown;
use sampan_volumes_backup_core::Volume;
use sampan_volumes_backup_core::file_snapshot::FileBackup;
use sampan_volumes_backup_core::task::reply::{Done, Ended, Placed, Probed};
use sampan_volumes_backup_core::task::{Action, Extent, Outcome, Request, Task, request};
use sampan_volumes_backup_core::update::record::ImageRecord;
use sampan_volumes_backup_repository::control::{Control, check_trash_space};
use sampan_volumes_backup_repository::restic::Restic;
use sampan_volumes_backup_repository::{Repository, blocking, lock};

use crate::fetch::Directory;
use queue::Queue;

pub use fetch::relative_path;
pub use gate::UpdateGate;
pub use update::UpdateGuard;

const CERTIFICATE_TIMEOUT: Duration = Duration::from_secs(60);
const CERTIFICATE_POLL_INTERVAL: Duration = Duration::from_secs(1);
/// Long enough for a prune or a check to end.
const BACKGROUND_LOCK_TIMEOUT: Duration = Duration::from_hours(1);
/// Held by the task that runs. One that was cancelled takes a moment to end.
static RUNNING: tokio::sync::Mutex<()> = tokio::sync::Mutex::const_new(());

pub struct Worker {
    /// Takes the data directory. Blocking.
    pub install_restic: fn(&std::path::Path) -> anyhow::Result<()>,
    pub settings: Settings,
    pub name: String,
    /// Acts as the node.
    pub node_client: Client,
    /// Acts as the node too, and on an agent keeps what it reads for the time without a server.
    pub caching_client: Client,
    /// The component's own identity, which may read the repository's credentials.
    pub client: Box<dyn Fn() -> BoxFuture<'static, anyhow::Result<Client>> + Send + Sync>,
}

pub async fn run(worker: Arc<Worker>, stop: Shutdown) {
    if let Ok(_idle) = RUNNING.try_lock() {
        freezer::thaw_leftovers(&worker.settings.agent_dir());
    }
    let api = Reconciler::new(worker.node_client.clone(), stop);
    let mut queue = Queue::new(Arc::clone(&worker), &api);
    let uploads = Control::default();
    tokio::select! {
        () = api.run("volume-backup", &mut queue) => uploads.cancel(),
        () = worker.maintain_copies(&uploads) => {}
        () = worker.report_unprotected() => {}
    }
}

impl Worker {
    /// Responds to a query, which neither waits for a running backup nor interrupts it.
    async fn respond_at_once(&self, action: &Action) -> Option<Outcome> {
        let mut outcome = match action {
            Action::Ping => Outcome::of(Done {}).into_any(),
            Action::ListTrash { claims } => self.list_trash(claims).await.into_any(),
            Action::ListEnded { holders } => {
                let has_ended = |holder: &&String| lock::has_ended(&self.settings.data_dir, holder);
                let ended = holders.iter().filter(has_ended).cloned().collect();
                Outcome::of(Ended { ended }).into_any()
            }
            _ => return None,
        };
        outcome.finished = Timestamp::now();
        Some(outcome)
    }

    async fn execute(
        &self,
        task: Task,
        revision: u64,
        received: Option<Instant>,
        control: Control,
    ) -> anyhow::Result<Outcome> {
        let _running = if task.action.is_query() {
            None
        } else {
            Some(RUNNING.lock().await)
        };
        anyhow::ensure!(!control.is_cancelled(), "cancelled");
        let client = (self.client)().await?;
        await_own_identity(&client).await;

        let run = TaskRun {
            worker: self,
            client,
            control,
            is_background: task.is_background,
            revision,
            received,
        };
        let outcome = run.perform(task.action).await?;
        // A recovery and a restore of files name it in the same way.
        if let Some(path) = outcome.read::<Placed>().reply.replaced {
            tracing::info!(path = %path.display(), "moved a volume's replaced data aside; `sampan replaced` lists and removes it");
            let agent_dir = self.settings.agent_dir();
            sampan_util::task::spawn_blocking(move || {
                sampan_data_dir::replaced::record(&agent_dir, &path)
            })
            .await?;
        }
        Ok(outcome)
    }
}

/// The outcome of a task whose handler gives the reply of this kind of request.
fn reply<R: Request>(result: anyhow::Result<R::Reply>) -> anyhow::Result<Outcome> {
    Ok(Outcome::of(result?).into_any())
}

/// The task that is running.
struct TaskRun<'a> {
    worker: &'a Worker,
    /// Has the component's own identity.
    client: Client,
    control: Control,
    is_background: bool,
    /// The resource version of the Node, with the task on it.
    revision: u64,
    /// When the node first saw the task. `None` if an earlier process did.
    received: Option<Instant>,
}

impl TaskRun<'_> {
    async fn perform(&self, action: Action) -> anyhow::Result<Outcome> {
        let node = self.worker.name.clone();
        if let Action::Backup { volumes, .. } = &action {
            for name in volumes {
                self.tidy(name, false).await;
            }
        }
        match action {
            Action::Ping | Action::ListTrash { .. } | Action::ListEnded { .. } => {
                Ok(Outcome::default())
            }
            Action::Probe => reply::<request::Probe>(self.probe().await),
            Action::Backup {
                volumes,
                max_pause_millis,
                chosen,
            } => {
                let max_pause = Duration::from_millis(max_pause_millis);
                let outcome = self.back_up(&volumes, &chosen, max_pause).await?;
                self.expect_captured(&outcome.reply.captured, &chosen).await;
                Ok(outcome.into_any())
            }
            Action::Compare { volumes } => reply::<request::Compare>(self.compare(&volumes).await),
            Action::CheckStart { volumes, new } => {
                reply::<request::CheckStart>(self.check_start(&volumes, &new).await)
            }
            Action::FindNewerData {
                volumes,
                planned,
                claims,
            } => reply::<request::FindNewerData>(
                self.find_newer_data(&volumes, &planned, &claims).await,
            ),
            Action::AcceptData { volumes } => {
                reply::<request::AcceptData>(self.accept_data(&volumes).await)
            }
            Action::Measure { volumes } => reply::<request::Measure>(self.measure(&volumes).await),
            Action::Fetch {
                destination,
                snapshot,
            } => {
                reply::<request::Fetch>(self.fetch(destination, snapshot, Extent::default()).await)
            }
            Action::FetchPart {
                destination,
                snapshot,
                extent,
            } => reply::<request::FetchPart>(self.fetch(destination, snapshot, extent).await),
            Action::Install {
                destination,
                snapshot_id,
                position,
                record,
            } => {
                let fill = move |directory: Directory| directory.install(&snapshot_id, &node);
                reply::<request::Install>(
                    self.install_whole(destination, position, record.map(|record| *record), fill)
                        .await,
                )
            }
            Action::InstallPath {
                destination,
                snapshot_id,
                path,
            } => {
                let fill = move |directory: Directory| directory.install_path(&snapshot_id, &path);
                reply::<request::InstallPath>(self.install(destination, fill).await)
            }
            Action::InstallEmpty { destination } => {
                let fill =
                    move |directory: Directory| directory.install_empty(&node).map(|()| None);
                reply::<request::InstallEmpty>(
                    self.install_whole(destination, None, Some(ImageRecord::default()), fill)
                        .await,
                )
            }
            Action::InstallTrashed {
                destination,
                trashed,
                is_dry_run,
            } => reply::<request::InstallTrashed>(
                self.install_trashed(destination, &trashed, is_dry_run)
                    .await,
            ),
            Action::DeleteTrashed { trashed } => {
                reply::<request::DeleteTrashed>(self.delete_trashed(trashed).await)
            }
            Action::CheckTrashSpace { path } => reply::<request::CheckTrashSpace>(
                check_trash_space(&self.worker.settings, path).await,
            ),
            Action::Copy {
                volume,
                destination,
            } => reply::<request::Copy>(
                self.copy(self.own_volume(&volume).await?, destination)
                    .await,
            ),
            Action::Import {
                volume,
                destination,
            } => reply::<request::Import>(self.import(&volume, destination).await),
            Action::Recover {
                volume,
                at,
                may_be_empty,
                nested,
            } => self
                .recover(&volume, at, may_be_empty, nested)
                .await
                .map(Outcome::into_any),
            Action::FindOverlaps { volume, paths } => {
                reply::<request::FindOverlaps>(self.find_overlaps(&volume, paths).await)
            }
            Action::ListUpdates { volume } => {
                reply::<request::ListUpdates>(self.list_updates(&volume).await)
            }
            Action::SnapshotUpdate { volumes, update } => {
                reply::<request::SnapshotUpdate>(self.snapshot_update(&volumes, &update).await)
            }
            Action::SnapshotForClient { volumes, start } => {
                reply::<request::SnapshotForClient>(self.snapshot_for_client(&volumes, start).await)
            }
            Action::FetchUpdate {
                destination,
                update,
            } => reply::<request::FetchUpdate>(self.try_update(destination, update).await),
            Action::InstallUpdate {
                destination,
                update,
            } => reply::<request::InstallUpdate>(self.install_update(destination, update).await),
            Action::Retire { volume, path } => {
                reply::<request::Retire>(self.retire(volume, path).await)
            }
            Action::BackUpFiles(request) => reply::<FileBackup>(self.back_up_files(request).await),
            Action::RestoreFiles {
                record,
                unrestored,
                choice,
            } => reply::<request::RestoreFiles>(
                self.restore_files(&record, unrestored, choice).await,
            ),
            Action::CompareFiles { record, ignored } => {
                reply::<request::CompareFiles>(self.compare_files(&record, &ignored).await)
            }
            Action::CheckArrival {
                volumes,
                host_paths,
            } => reply::<request::CheckArrival>(self.check_arrival(volumes, host_paths).await),
        }
    }

    async fn probe(&self) -> anyhow::Result<Probed> {
        let restic = self.restic().await?;
        Ok(Probed {
            repository_id: Some(blocking(move || restic.probe()).await?),
        })
    }

    async fn restic(&self) -> anyhow::Result<Restic> {
        let repository = Repository::load(&self.client).await?;
        let mut restic = Restic::new(repository, &self.worker.settings, self.control.clone());
        if self.is_background {
            restic.lock_timeout = BACKGROUND_LOCK_TIMEOUT;
        }
        let install = self.worker.install_restic;
        blocking(move || install(&restic.data_dir).map(|()| restic)).await
    }
}

/// An agent requests the component's certificate with its first task, and acts as kube-proxy until that is issued.
async fn await_own_identity(client: &Client) {
    let is_forbidden = |error: Error| error.status().is_some_and(|status| status.code == 403);
    let began = Instant::now();
    while Volume::get(client, "any").await.is_err_and(is_forbidden)
        && began.elapsed() < CERTIFICATE_TIMEOUT
    {
        tokio::time::sleep(CERTIFICATE_POLL_INTERVAL).await;
    }
}

#[cfg(test)]
mod tests {
    use std::path::PathBuf;

    use k8s_openapi::api::core::v1::PersistentVolume;
    use sampan_client::ObjectKey;

    use super::*;

    pub(super) fn volume(claim: &str) -> Volume {
        Volume {
            name: format!("pvc-{claim}"),
            claim: ObjectKey::new("home", claim),
            node: "pi".into(),
            path: PathBuf::new(),
            is_static: false,
            object: PersistentVolume::default(),
        }
    }
}
