//! The gate that every image passes before it starts on a volume: it lets it start, takes a copy first, or has it wait.
//!
//! For the Pod's own volumes it needs no server, because an agent keeps its Pods, claims and volumes in its offline cache.

use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use anyhow::Context as _;
use futures_util::future::join_all;
use k8s_openapi::api::core::v1::{PersistentVolumeClaim, Pod};
use sampan_client::{Lister, ObjectKey, pod};
use sampan_kubelet::updates::{ContainerImage, DeferredStart, ImageUse, UpdateHook};
use sampan_types::app::workload_of;
use sampan_types::backup::UNPROTECTED;
use sampan_volumes::claims_in_use;
use sampan_volumes_backup_core::Volume;
use sampan_volumes_backup_core::update::client::Notify;
use sampan_volumes_backup_core::update::gate::ContainerStart;
use sampan_volumes_backup_core::update::max_pause;
use sampan_volumes_backup_core::update::record::{ImageRecord, Update};
use sampan_volumes_backup_core::update::workload::Images;
use sampan_volumes_backup_repository::control::Control;
use tokio::time::timeout;

use crate::local_copy::Upload;
use crate::unprotected::UnprotectedUpdate;
use crate::update::wait::StartWait;
use crate::update::{UpdateGuard, last_copy};

/// For a claim and then its volume, each of which the offline cache gives after 5 s.
const LOOKUP_TIMEOUT: Duration = Duration::from_secs(15);
const TURNED_OFF: &str = "snapshots before updates were off; see `sampan backup setup --help`";

/// A claim with its directory.
pub(crate) type MountedClaim = (ObjectKey, PathBuf);

/// What the kubelet asks before it starts a container.
pub struct UpdateGate {
    pub guard: UpdateGuard,
    /// The node's Pods, as the kubelet knows them.
    pub pods: Lister<Pod>,
    pub notify: Notify,
}

impl UpdateGate {
    pub fn into_hook(self) -> UpdateHook {
        let gate = Arc::new(self);
        Arc::new(move |image_use: ImageUse| {
            let gate = Arc::clone(&gate);
            Box::pin(async move {
                let (own, started) = (Arc::clone(&gate), image_use.clone());
                let wait = Arc::new(StartWait::new(
                    Arc::clone(&image_use.pod),
                    gate.guard.recorder(),
                ));
                let own_wait = Arc::clone(&wait);
                // A task, so that the copy keeps its lock if the Pod is deleted meanwhile.
                let task = sampan_util::task::spawn("update-snapshot", async move {
                    let passed = own.pass(&started, &own_wait).await;
                    passed.unwrap_or_else(|error| {
                        own.report_unchecked(&started, &format!("{error:#}"));
                        Ok(())
                    })
                });
                match wait.limit(task).await {
                    Some(Ok(Some(verdict))) => verdict,
                    _ => {
                        gate.report_unchecked(&image_use, "a disk does not respond");
                        Ok(())
                    }
                }
            })
        })
    }

    /// The container starts all the same, since an app must not stay down for the sake of its undo.
    fn report_unchecked(&self, image_use: &ImageUse, reason: &str) {
        let cause = format!(
            "cannot record the image of container {}: {reason}",
            image_use.container
        );
        // A claim's report gets these first words when it is sent.
        let message = format!("an update cannot be undone: {cause}");
        tracing::warn!("{message}");
        for (claim, _) in &image_use.claims {
            let claim = ObjectKey::new(pod::namespace(&image_use.pod), claim);
            let (guard, report) = (
                self.guard.clone(),
                UnprotectedUpdate::new(&claim, cause.clone()),
            );
            // The disk that hangs may be the one for this report.
            sampan_util::task::spawn("update-warning", async move {
                guard.report(report.unless_off()).await
            });
        }
        self.guard
            .recorder()
            .warning(&*image_use.pod, UNPROTECTED, message);
    }

    /// Edits the record of one claim. One that fails is reported, so that the Pod's other claims still get their copy or wait.
    pub(crate) async fn edit_or_report<T: Send + 'static>(
        &self,
        image_use: &ImageUse,
        claim: &ObjectKey,
        path: &Path,
        change: impl FnOnce(&mut ImageRecord) -> T + Send + 'static,
    ) -> Option<T> {
        let edited = self.guard.edit(claim, path, change).await;
        if let Err(error) = &edited {
            let affected = ImageUse {
                claims: vec![(claim.name.clone(), path.to_owned())],
                ..image_use.clone()
            };
            self.report_unchecked(&affected, &format!("{error:#}"));
        }
        edited.ok()
    }

    async fn pass(
        &self,
        image_use: &ImageUse,
        wait: &StartWait,
    ) -> anyhow::Result<Result<(), DeferredStart>> {
        let start = ContainerStart {
            key: format!("{}/{}", owner_of(&image_use.pod), image_use.container),
            image: image_use.image.clone(),
            pod: pod::uid(&image_use.pod).to_owned(),
            run: image_use.run,
        };
        let namespace = pod::namespace(&image_use.pod);
        let claims = image_use.claims.iter();
        let claims = Vec::from_iter(
            claims.map(|(name, path)| (ObjectKey::new(namespace, name), path.clone())),
        );

        if let Some(deferred) = self.defer_if_data_is_lost(image_use, &claims).await {
            return Ok(Err(deferred));
        }
        if let Some(deferred) = self.defer_if_left_behind(image_use, &start, &claims).await {
            return Ok(Err(deferred));
        }
        self.detect_retry(image_use, &start, &claims).await;
        let is_update = self.cover_own(image_use, &start, claims, wait).await?;
        self.guard
            .cover_app(
                &self.notify,
                image_use,
                &start,
                is_update,
                wait.copy_deadline(),
            )
            .await?;
        Ok(Ok(()))
    }

    /// Copies the Pod's own volumes if this start begins an update, and returns whether it does.
    async fn cover_own(
        &self,
        image_use: &ImageUse,
        start: &ContainerStart,
        claims: Vec<MountedClaim>,
        wait: &StartWait,
    ) -> anyhow::Result<bool> {
        let claims = self.updated_by(image_use, start, claims).await;
        let Some((first, _)) = claims.first() else {
            return Ok(false);
        };
        let namespace = first.namespace.clone();
        let keys = Vec::from_iter(claims.iter().map(|(claim, _)| claim.clone()));
        let _lock = wait.lock(&namespace, &keys).await;
        let claims = self.updated_by(image_use, start, claims).await;
        let update = Update {
            pod: start.pod.clone(),
            ..Update::new(
                Images::new(),
                Images::from([(start.key.clone(), start.image.clone())]),
            )
        };

        let lookups = claims
            .iter()
            .map(|(claim, _)| timeout(LOOKUP_TIMEOUT, self.find(claim)));
        let mut volumes = Vec::new();
        for (found, (claim, path)) in join_all(lookups).await.into_iter().zip(&claims) {
            let report = |reason: &str| {
                UnprotectedUpdate::new(
                    claim,
                    format!("claim {} has no snapshot: {reason}", claim.name),
                )
            };
            let failure = match found.context("no server responds").and_then(|found| found) {
                Ok(Some(found)) => {
                    volumes.push(found);
                    continue;
                }
                Ok(None) => {
                    self.guard
                        .report(report("its node had not learned that they are on").unless_off())
                        .await;
                    TURNED_OFF.to_owned()
                }
                Err(error) => {
                    self.guard.report(report(&format!("{error:#}"))).await;
                    format!("{error:#}")
                }
            };
            let failed = Update {
                failure: Some(failure),
                ..update.clone()
            };
            self.edit_or_report(image_use, claim, path, move |record| {
                record.push(record.complete(&failed))
            })
            .await;
        }

        let users = Vec::from_iter(
            self.pods
                .list(Some(&namespace))
                .into_iter()
                .map(Arc::unwrap_or_clone),
        );
        self.guard
            .snapshot(
                volumes,
                users,
                &update,
                wait.copy_deadline(),
                Control::default(),
                wait.fallback(),
            )
            .await?;
        Ok(true)
    }

    /// Makes this start a retry if the workload's other Pods all still have the version from before the last update.
    async fn detect_retry(
        &self,
        image_use: &ImageUse,
        start: &ContainerStart,
        claims: &[MountedClaim],
    ) {
        for (claim, path) in claims {
            let suspect = start.clone();
            let old = self.edit_or_report(image_use, claim, path, move |record| {
                record.retried_from(&suspect)
            });
            if old
                .await
                .flatten()
                .is_some_and(|old| self.peers_run_only(&old, image_use, claim))
            {
                let start = start.clone();
                self.edit_or_report(image_use, claim, path, move |record| {
                    record.record_unseen_rollback(&start)
                })
                .await;
            }
        }
    }

    /// Whether the workload has other Pods on this claim, and each has the `old` image in this container.
    fn peers_run_only(
        &self,
        old: &ContainerImage,
        image_use: &ImageUse,
        claim: &ObjectKey,
    ) -> bool {
        let mut peers = self.pods.list(claim.namespace());
        peers.retain(|peer| {
            owner_of(peer) == owner_of(&image_use.pod)
                && !pod::is_being_deleted(peer)
                && claims_in_use(peer).contains(claim)
                && pod::uid(peer) != pod::uid(&image_use.pod)
        });

        let has_old_image = |peer: &Arc<Pod>| {
            let lists = peer
                .status
                .iter()
                .flat_map(|status| [&status.init_container_statuses, &status.container_statuses]);
            lists.flatten().flatten().any(|container| {
                let is_its_id = |id: &String| !id.is_empty() && container.image_id.ends_with(id);
                container.name == image_use.container
                    && (is_its_id(&old.id) || is_its_id(&old.digest))
            })
        };
        !peers.is_empty() && peers.iter().all(has_old_image)
    }

    /// The claims for which this start begins an update. It is recorded for the others.
    async fn updated_by(
        &self,
        image_use: &ImageUse,
        start: &ContainerStart,
        claims: Vec<MountedClaim>,
    ) -> Vec<MountedClaim> {
        let mut updated = Vec::new();
        for (claim, path) in claims {
            let start = start.clone();
            let admitted = self.edit_or_report(image_use, &claim, &path, move |record| {
                record.admit(&start, last_copy(record))
            });
            if admitted.await == Some(false) {
                updated.push((claim, path));
            }
        }
        updated
    }

    /// The claim's volume, if that gets snapshots before updates.
    async fn find(&self, key: &ObjectKey) -> anyhow::Result<Option<(Volume, Upload)>> {
        let client = &self.guard.client;
        let claim: PersistentVolumeClaim = client.get(key.namespace(), &key.name).await?;
        let upload = self.guard.upload_for(&claim);
        let name = claim
            .spec
            .and_then(|spec| spec.volume_name)
            .context("it is not bound")?;
        let volume = Volume::get(client, &name).await?;
        Ok(volume
            .filter(|volume| max_pause(volume).is_some())
            .zip(Some(upload)))
    }
}

fn owner_of(pod: &Pod) -> String {
    workload_of(&serde_json::json!({"kind": "Pod", "metadata": pod.metadata}))
}
