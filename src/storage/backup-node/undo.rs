//! The tasks by which commands take a snapshot before an update, and return to one.

use std::time::{Duration, Instant};

use anyhow::Context as _;
use k8s_openapi::api::core::v1::Pod;
use sampan_client::ListParams;
use sampan_volumes_backup_core::Volume;
use sampan_volumes_backup_core::task::{Destination, Extent, Outcome};
use sampan_volumes_backup_core::update::record::{ImageRecord, Update, UpdateKind};
use sampan_volumes_backup_repository::blocking;
use sampan_volumes_backup_repository::control::Reserve;

use crate::TaskRun;
use crate::fetch::Directory;
use crate::local_copy::Upload;
use crate::update::{COPY_TIMEOUT, UpdateGuard, lock_namespace};

/// For the copy of the data that an undo replaces. The owner waits for it, and can interrupt it.
const UNDO_COPY_TIMEOUT: Duration = Duration::from_hours(1);

impl TaskRun<'_> {
    pub(super) fn guard(&self) -> UpdateGuard {
        UpdateGuard {
            settings: self.worker.settings.clone(),
            node: self.worker.name.clone(),
            client: self.worker.node_client.clone(),
        }
    }

    pub(super) async fn list_updates(&self, name: &str) -> anyhow::Result<Outcome> {
        let volume = self.own_volume(name).await?;
        // An update whose copy is being taken is not recorded yet.
        let _lock = lock_namespace(&volume.claim.namespace).await;
        let history = self
            .guard()
            .edit(&volume.claim, &volume.path, |history| history.clone())
            .await?;
        Ok(Outcome {
            history: Some(history),
            ..Outcome::default()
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
    ) -> anyhow::Result<Outcome> {
        let limit = match update.kind {
            UpdateKind::PendingUndo => UNDO_COPY_TIMEOUT,
            _ => COPY_TIMEOUT,
        };
        let deadline = Instant::now() + limit;
        let guard = self.guard();
        let volumes = self.with_uploads(names).await?;

        let (first, _) = volumes.first().context("no volume")?;
        let _lock = lock_namespace(&first.claim.namespace).await;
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
            return Ok(Outcome::default());
        }
        let unprotected = guard
            .snapshot(
                volumes,
                self.own_pods().await?,
                update,
                deadline,
                self.control.clone(),
            )
            .await?;
        Ok(Outcome {
            unprotected,
            ..Outcome::default()
        })
    }

    /// Uses the local copy, or else the repository.
    pub(super) async fn fetch_update(
        &self,
        destination: Destination,
        id: String,
    ) -> anyhow::Result<Outcome> {
        let volume = self.own_volume(&destination.volume).await?;
        let directory = self.directory(&destination).await?;
        // Filling a replicated volume evicts no Pod.
        let reserve = match volume.replicated() {
            Some(_) => Reserve::none(),
            None => Reserve::of(&self.worker.settings),
        };

        // The claim has had another volume if its app was removed and has come back.
        let claim = volume.claim_name();
        let lock = lock_namespace(&destination.namespace).await;
        let mut copies = self.worker.local_copies().await?;
        copies.retain(|copy| {
            copy.snapshot.run == id && copy.snapshot.host == claim && copy.snapshot.is_complete()
        });
        if let Some(data) =
            blocking(move || Ok(copies.iter().find_map(|copy| copy.data().ok()))).await?
        {
            let control = self.control.clone();
            blocking(move || directory.fetch_copy(&data, &id, &reserve, &control)).await?;
            return Ok(Outcome::default());
        }
        drop(lock);

        let mut restic = self.restic().await?;
        restic.reserve = reserve;
        blocking(move || {
            let listing = restic.list()?;
            let mut all = listing.before_updates.iter();
            let found = all.rfind(|snapshot| snapshot.run == id && snapshot.host == claim);
            let snapshot = found.context(
                "the snapshot from before the update has expired, or was never uploaded",
            )?;
            directory.fetch(&restic, snapshot, &Extent::default())?;
            directory.rename_fetched(&snapshot.id, &id)?;
            Ok(Outcome::default())
        })
        .await
    }

    pub(super) async fn install_update(
        &self,
        destination: Destination,
        id: String,
    ) -> anyhow::Result<Outcome> {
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
        let outcome = self.install(destination, fill).await?;

        let guard = self.guard();
        guard
            .exchange_record(
                &volume.claim,
                &volume.path,
                None,
                outcome.replaced.as_deref(),
            )
            .await;
        guard
            .edit(&volume.claim, &volume.path, ImageRecord::finish_undo)
            .await?;
        Ok(outcome)
    }
}
