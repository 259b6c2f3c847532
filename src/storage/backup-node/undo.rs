//! The tasks by which commands take a snapshot before an update, and return to one.

mod reuse;

use std::time::{Duration, Instant};

use anyhow::Context as _;
use k8s_openapi::api::core::v1::Pod;
use sampan_client::ListParams;
use sampan_util::file_system::share_disk;
use sampan_volumes_backup_core::Volume;
use sampan_volumes_backup_core::snapshot::Snapshot;
use sampan_volumes_backup_core::task::reply::{Fetched, History, LocalCopies, Placed};
use sampan_volumes_backup_core::task::{Destination, Extent};
use sampan_volumes_backup_core::update::EMPTY_COPY;
use sampan_volumes_backup_core::update::record::{ImageRecord, Update, UpdateKind};
use sampan_volumes_backup_repository::blocking;
use sampan_volumes_backup_repository::control::Reserve;
use sampan_volumes_backup_repository::restic::Restic;

use crate::TaskRun;
use crate::fetch::Directory;
use crate::local_copy::{CopyRun, Lack, LocalCopy, Upload};
use crate::stage::in_private_mounts;
use crate::update::{COPY_TIMEOUT, Fallback, UpdateGuard, lock_namespace};

/// For the copy of the data that an undo replaces. The owner waits for it, and can interrupt it.
const UNDO_COPY_TIMEOUT: Duration = Duration::from_hours(1);
/// For an upload that a command waits for. restic gives up by itself on a link that stalls.
const UPLOAD_TIMEOUT: Duration = Duration::from_hours(7 * 24);

impl TaskRun<'_> {
    pub(super) fn guard(&self) -> UpdateGuard {
        UpdateGuard {
            settings: self.worker.settings.clone(),
            node: self.worker.name.clone(),
            client: self.worker.node_client.clone(),
        }
    }

    pub(super) fn fallback(&self, deadline: Instant) -> Fallback<'_> {
        Fallback {
            repository: Box::pin(self.restic()),
            deadline,
        }
    }

    /// For volumes that are not paused.
    fn copy_run(&self) -> CopyRun {
        CopyRun {
            settings: self.worker.settings.clone(),
            users: Vec::new(),
            max_pause: Duration::ZERO,
            deadline: Instant::now() + UPLOAD_TIMEOUT,
            control: self.control.clone(),
        }
    }

    /// Reports a lack of space for local copies as `is_nearly_full`, and any lack as an obstacle. The caller has locked the namespace.
    async fn forecast_copies(&self, volumes: Vec<(Volume, Upload)>) -> anyhow::Result<LocalCopies> {
        // These would not go to the repository in any case.
        let is_metered = self.guard().is_metered();
        let volumes = volumes.into_iter().map(|(volume, _)| volume);
        let volumes = Vec::from_iter(volumes.filter(|volume| !volume.is_file() && !is_metered));

        let run = self.copy_run();
        // For its large stack.
        let lack =
            blocking(move || in_private_mounts(|| run.forecast(&volumes, COPY_TIMEOUT))?).await?;
        Ok(LocalCopies {
            is_nearly_full: lack == Some(Lack::Space),
            obstacles: lack.iter().map(|lack| lack.describe().to_owned()).collect(),
            ..LocalCopies::default()
        })
    }

    pub(super) async fn list_updates(&self, name: &str) -> anyhow::Result<History> {
        let volume = self.own_volume(name).await?;
        // An update whose copy is being taken is not recorded yet.
        let _lock = lock_namespace(&volume.claim.namespace).await;
        let history = self
            .guard()
            .edit(&volume.claim, &volume.path, |history| history.clone())
            .await?;
        Ok(History {
            history: Some(history),
        })
    }

    pub(super) async fn own_pods(&self) -> Result<Vec<Pod>, sampan_client::Error> {
        let own = ListParams::fields(format!("spec.nodeName={}", self.worker.name));
        self.worker.node_client.list(None, &own).await
    }

    pub(super) async fn with_uploads(
        &self,
        names: &[String],
    ) -> anyhow::Result<Vec<(Volume, Upload)>> {
        let mut volumes = Vec::new();
        for name in names {
            let volume = self.own_volume(name).await?;
            let claim = self
                .client
                .get(volume.claim.namespace(), &volume.claim.name)
                .await?;
            volumes.push((volume, self.guard().upload_for(&claim)));
        }
        Ok(volumes)
    }

    pub(super) async fn snapshot_update(
        &self,
        names: &[String],
        update: &Update,
    ) -> anyhow::Result<LocalCopies> {
        let limit = match update.kind {
            UpdateKind::PendingUndo => UNDO_COPY_TIMEOUT,
            _ => COPY_TIMEOUT,
        };
        let deadline = Instant::now() + limit;
        let guard = self.guard();
        let volumes = self.with_uploads(names).await?;

        let (first, _) = volumes.first().context("no volume")?;
        let _lock = lock_namespace(&first.claim.namespace).await;
        if update.kind == UpdateKind::Forecast {
            return self.forecast_copies(volumes).await;
        }
        if update.kind == UpdateKind::Withdrawn {
            for (volume, _) in volumes {
                let id = update.id.clone();
                guard
                    .edit(&volume.claim, &volume.path, move |history| {
                        history.withdraw(&id)
                    })
                    .await?;
            }
            for copy in self.worker.local_copies().await? {
                if copy.snapshot.run == update.id && names.contains(&copy.snapshot.volume) {
                    let agent_dir = self.worker.settings.agent_dir();
                    blocking(move || copy.remove(&agent_dir)).await?;
                }
            }
            return Ok(LocalCopies::default());
        }
        let unprotected = guard
            .snapshot(
                volumes,
                self.own_pods().await?,
                update,
                deadline,
                self.control.clone(),
                self.fallback(Instant::now() + UPLOAD_TIMEOUT),
            )
            .await?;
        Ok(LocalCopies {
            unprotected,
            ..LocalCopies::default()
        })
    }

    /// Uses the local copy, or else the repository.
    pub(super) async fn try_update(
        &self,
        destination: Destination,
        id: String,
    ) -> anyhow::Result<Fetched> {
        let volume = self.own_volume(&destination.volume).await?;
        let directory = self.directory(&destination).await?;
        if id == EMPTY_COPY {
            blocking(move || directory.fetch_empty(&id)).await?;
            return Ok(Fetched::default());
        }
        // Filling a replicated volume evicts no Pod.
        let reserve = match volume.replicated() {
            Some(_) => Reserve::none(),
            None => Reserve::of(&self.worker.settings),
        };

        // The claim has had another volume if its app was removed and has come back.
        let claim = volume.claim_name();
        let is_wanted = |snapshot: &Snapshot| {
            snapshot.run == id && snapshot.host == claim && snapshot.is_complete()
        };
        let lock = lock_namespace(&destination.namespace).await;
        let mut copies = self.worker.local_copies().await?;
        copies.retain(|copy| is_wanted(&copy.snapshot));
        let readable = move || {
            Ok(copies
                .into_iter()
                .find_map(|copy| Some((copy.data().ok()?, copy))))
        };
        let mut unfitting: Option<LocalCopy> = None;
        if let Some((data, copy)) = blocking(readable).await? {
            let (id, own, control) = (id.clone(), reserve.clone(), self.control.clone());
            match blocking(move || directory.fetch_copy(&data, &id, &own, &control)).await {
                Ok(()) => return Ok(Fetched::default()),
                Err(_)
                    if copy.upload != Upload::Never
                        && self.has_to_reuse(&volume, &copy.snapshot, &reserve).await =>
                {
                    unfitting = Some(copy);
                }
                Err(error) => return Err(error),
            }
        }
        drop(lock);

        let mut restic = self.restic().await?;
        restic.reserve = reserve;
        let (own, agent_dir) = (restic.clone(), self.worker.settings.agent_dir());
        let listing = blocking(move || {
            if let Some(copy) = unfitting.filter(|copy| copy.upload == Upload::Pending) {
                copy.upload(&own, &agent_dir, None)?;
            }
            own.list()
        });
        let found = listing.await?.before_updates.into_iter().rfind(is_wanted);
        let snapshot = found
            .context("the snapshot from before the update has expired, or was never uploaded")?;
        self.download_update(&destination, &volume, restic, snapshot)
            .await?;
        Ok(Fetched::default())
    }

    /// Downloads all of a snapshot, or only the files that have changed since if the disk has no space for that.
    async fn download_update(
        &self,
        destination: &Destination,
        volume: &Volume,
        mut restic: Restic,
        snapshot: Snapshot,
    ) -> anyhow::Result<()> {
        let directory = self.directory(destination).await?;
        let (own, wanted) = (restic.clone(), snapshot.clone());
        let downloaded = blocking(move || {
            directory.fetch(&own, &wanted, &Extent::default())?;
            directory.rename_fetched(&wanted.id, &wanted.run)
        });
        let downloaded = downloaded.await;
        if downloaded.is_ok() || !self.has_to_reuse(volume, &snapshot, &restic.reserve).await {
            return downloaded;
        }

        let directory = self.directory(destination).await?;
        let (run, volume) = (self.copy_run(), volume.clone());
        let _lock = lock_namespace(&destination.namespace).await;
        blocking(move || {
            let present = run.upload_for_comparison(&volume, &restic)?;
            let target = directory.fetch_empty(&snapshot.run)?;
            // The reserve is for the kubelet, and must not withhold a few files from a disk that is past it already.
            if !share_disk(&run.settings.agent_dir(), &target).unwrap_or(true)
                || restic.reserve.check(&target, 0).is_err()
            {
                restic.reserve = Reserve::none();
            }
            reuse::fetch(
                &restic,
                &snapshot,
                &present,
                &volume.path.canonicalize()?,
                &target,
            )
            .inspect_err(|_| drop(directory.discard_download()))
        })
        .await
    }

    /// Whether a snapshot does not fit beside its volume, and no Pod can change that volume's files.
    async fn has_to_reuse(&self, volume: &Volume, snapshot: &Snapshot, reserve: &Reserve) -> bool {
        !volume.is_file()
            && !self.control.is_cancelled()
            && !self.guard().is_metered()
            && reserve
                .check(&volume.path, snapshot.bytes.max(snapshot.allocated_bytes))
                .is_err()
            && self.check_is_held(volume).await.is_ok()
    }

    pub(super) async fn install_update(
        &self,
        destination: Destination,
        id: String,
    ) -> anyhow::Result<Placed> {
        let volume = self.own_volume(&destination.volume).await?;
        let node = self.worker.name.clone();
        let (agent_dir, present) = (self.worker.settings.agent_dir(), volume.clone());
        // The copy is an ancestor of the present data. It is behind whatever that is behind, and supersedes nothing further.
        let fill = move |directory: Directory| {
            let position = present.position(&agent_dir);
            let replaced = directory.install(&id, &node)?;
            if let Some(position) = position {
                crate::position::record(
                    &present.path,
                    present.spare_position(&agent_dir).as_deref(),
                    &position,
                );
            }
            Ok(replaced)
        };
        let reply = self.install(destination, fill).await?;

        let guard = self.guard();
        guard
            .exchange_record(&volume.claim, &volume.path, None, reply.replaced.as_deref())
            .await;
        guard
            .edit(&volume.claim, &volume.path, ImageRecord::finish_undo)
            .await?;
        Ok(reply)
    }
}
