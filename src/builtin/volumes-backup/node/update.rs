//! Takes the snapshots before an update, for the kubelet or for a command.

use std::collections::{BTreeMap, BTreeSet};
use std::path::{Path, PathBuf};
use std::sync::{Arc, Weak};
use std::time::{Duration, Instant};

use anyhow::Context as _;
use k8s_openapi::api::core::v1::{ObjectReference, PersistentVolumeClaim, Pod};
use k8s_openapi::jiff::Timestamp;
use sampan_api::link::Link;
use sampan_client::{Client, ListParams, ObjectKey, Recorder, pod};
use sampan_config::Settings;
use sampan_kubelet::updates::{ContainerImage, ImageUse, UpdateHook};
use sampan_types::app::workload_of;
use sampan_types::backup::{Consistency, PROTECTED, UNPROTECTED};
use sampan_types::keys;
use tokio::sync::{Mutex, OwnedMutexGuard};
use tokio::time::{timeout, timeout_at};

use super::update_upload::COPIES_CHANGED;
use crate::repository::blocking;
use crate::repository::control::Control;
use crate::static_volume::check_mounts;
use crate::static_volume::excludes::Excludes;
use crate::update::coordinator::Notify;
use crate::update::copy::{CopyRun, CopySource, TOO_SLOW, Upload};
use crate::update::history::{self, ContainerStart, ImageHistory, Update, UpdateKind};
use crate::update::workload::{self, Images};
use crate::update::{max_pause, warn_unprotected};
use crate::{Volume, claims_in_use, stage, uses_any};

/// How long a new image waits at most, and how much of that the copy may take.
const START_TIMEOUT: Duration = Duration::from_secs(60);
pub(super) const COPY_TIMEOUT: Duration = Duration::from_secs(57);
const API_TIMEOUT: Duration = Duration::from_secs(10);
const PEER_TIMEOUT: Duration = Duration::from_secs(2);
const TURNED_OFF: &str = "snapshots before updates were off; see `sampan backup setup --help`";

/// Takes a node's snapshots before updates.
#[derive(Clone)]
pub struct UpdateGuard {
    pub settings: Settings,
    pub node: String,
    /// Acts as the node.
    pub client: Client,
}

/// Serializes the work on the copies of one namespace, whose Pods may share volumes.
pub(super) async fn lock_namespace(namespace: &str) -> OwnedMutexGuard<()> {
    static LOCKS: parking_lot::Mutex<BTreeMap<String, Weak<Mutex<()>>>> =
        parking_lot::Mutex::new(BTreeMap::new());
    let lock = {
        let mut locks = LOCKS.lock();
        locks.retain(|_, lock| lock.strong_count() > 0);
        let lock = locks
            .get(namespace)
            .and_then(Weak::upgrade)
            .unwrap_or_default();
        locks.insert(namespace.to_owned(), Arc::downgrade(&lock));
        lock
    };
    lock.lock_owned().await
}

impl UpdateGuard {
    pub fn into_hook(self, notify: Notify) -> UpdateHook {
        let guard = Arc::new(self);
        Arc::new(move |image_use: ImageUse| {
            let guard = Arc::clone(&guard);
            let notify = Arc::clone(&notify);
            // A task, so that the copy keeps its lock if the Pod is deleted meanwhile.
            let task = sampan_util::task::spawn("update-snapshot", async move {
                if let Err(error) = guard.before_start(&image_use, &notify).await {
                    let message = format!(
                        "cannot record the image of container {}, so an update cannot be undone: {error:#}",
                        image_use.container
                    );
                    guard
                        .recorder()
                        .warning(&*image_use.pod, UNPROTECTED, message);
                }
            });
            Box::pin(async move {
                if timeout(START_TIMEOUT, task).await.is_err() {
                    tracing::warn!(
                        "a disk does not respond, so a container starts without a snapshot"
                    );
                }
            })
        })
    }

    pub(super) fn recorder(&self) -> Recorder {
        Recorder::new(self.client.clone(), "volume-backup", &self.node)
    }

    pub(super) async fn edit<T: Send + 'static>(
        &self,
        claim: &ObjectKey,
        path: &Path,
        change: impl FnOnce(&mut ImageHistory) -> T + Send + 'static,
    ) -> anyhow::Result<T> {
        let agent_dir = self.settings.agent_dir();
        let claim = claim.clone();
        let path = path.to_owned();
        blocking(move || Ok(history::edit(&agent_dir, &claim, &path, change)?)).await
    }

    async fn before_start(&self, image_use: &ImageUse, notify: &Notify) -> anyhow::Result<()> {
        let deadline = Instant::now() + COPY_TIMEOUT;
        let owner = owner_of(&image_use.pod);
        let start = ContainerStart {
            key: format!("{owner}/{}", image_use.container),
            image: image_use.image.clone(),
            pod: pod::uid(&image_use.pod).to_owned(),
            run: image_use.run,
        };
        let is_update = self.cover_own(image_use, start.clone(), deadline).await?;
        self.cover_app(notify, image_use, &start, is_update, deadline)
            .await
    }

    /// Copies the Pod's own volumes if this start begins an update, and returns whether it does.
    async fn cover_own(
        &self,
        image_use: &ImageUse,
        start: ContainerStart,
        deadline: Instant,
    ) -> anyhow::Result<bool> {
        let namespace = pod::namespace(&image_use.pod);
        self.detect_retry(image_use, &start).await?;
        let claims = self
            .updated_by(namespace, &start, image_use.claims.clone())
            .await?;
        if claims.is_empty() {
            return Ok(false);
        }

        // Another Pod may be taking the snapshot of this very update. Without the lock, no time is left for a copy.
        let _lock = timeout_at(deadline.into(), lock_namespace(namespace)).await;
        let claims = self.updated_by(namespace, &start, claims).await?;
        let update = Update {
            pod: start.pod,
            ..Update::new(Images::new(), Images::from([(start.key, start.image)]))
        };
        let mut volumes = Vec::new();
        for (claim, path) in claims {
            let found = timeout(API_TIMEOUT, self.find(namespace, &claim)).await;
            let failure = match found.context("no server responds").and_then(|found| found) {
                Ok(Some(found)) => {
                    volumes.push(found);
                    continue;
                }
                Ok(None) => TURNED_OFF.to_owned(),
                Err(error) => {
                    let message =
                        format!("claim {claim} gets no snapshot before the update: {error:#}");
                    warn_unprotected(
                        &self.recorder(),
                        &ObjectKey::new(namespace, &claim),
                        &message,
                    );
                    self.recorder()
                        .warning(&*image_use.pod, UNPROTECTED, message);
                    format!("{error:#}")
                }
            };
            let failed = Update {
                failure: Some(failure),
                ..update.clone()
            };
            self.edit(&ObjectKey::new(namespace, &claim), &path, move |history| {
                history.push(history.complete(&failed))
            })
            .await?;
        }
        self.snapshot(volumes, &update, deadline, Control::default())
            .await
            .map(|_| true)
    }

    /// Makes this start a retry if the workload's other Pods all still have the version from before the last update.
    async fn detect_retry(
        &self,
        image_use: &ImageUse,
        start: &ContainerStart,
    ) -> anyhow::Result<()> {
        for (claim, path) in &image_use.claims {
            let key = ObjectKey::new(pod::namespace(&image_use.pod), claim);
            let suspect = start.clone();
            let old = self
                .edit(&key, path, move |history| history.retried_from(&suspect))
                .await?;
            if let Some(old) = old
                && self.peers_run_only(&old, image_use, claim).await
            {
                let start = start.clone();
                self.edit(&key, path, move |history| {
                    history.record_unseen_rollback(&start)
                })
                .await?;
            }
        }
        Ok(())
    }

    /// Whether the workload has other Pods on this claim, and each has the `old` image in this container.
    async fn peers_run_only(
        &self,
        old: &ContainerImage,
        image_use: &ImageUse,
        claim: &str,
    ) -> bool {
        let namespace = pod::namespace(&image_use.pod);
        let own = ListParams::fields(format!("spec.nodeName={}", self.node));
        // Without a server no rollout advances, and a start must not wait for one.
        let Ok(Ok(mut peers)) =
            timeout(PEER_TIMEOUT, self.client.list::<Pod>(Some(namespace), &own)).await
        else {
            return false;
        };
        peers.retain(|peer| {
            owner_of(peer) == owner_of(&image_use.pod)
                && !pod::is_being_deleted(peer)
                && claims_in_use(peer).iter().any(|used| used.name == claim)
                && pod::uid(peer) != pod::uid(&image_use.pod)
        });

        let has_old_image = |peer: &Pod| {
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
        namespace: &str,
        start: &ContainerStart,
        claims: Vec<(String, PathBuf)>,
    ) -> anyhow::Result<Vec<(String, PathBuf)>> {
        let mut updated = Vec::new();
        for (claim, path) in claims {
            let start = start.clone();
            if !self
                .edit(&ObjectKey::new(namespace, &claim), &path, move |history| {
                    history.admit(&start, Timestamp::now())
                })
                .await?
            {
                updated.push((claim, path));
            }
        }
        Ok(updated)
    }

    /// The claim's volume, if that gets snapshots before updates.
    async fn find(&self, namespace: &str, name: &str) -> anyhow::Result<Option<(Volume, Upload)>> {
        let claim: PersistentVolumeClaim = self.client.get(Some(namespace), name).await?;
        let upload = self.upload_for(&claim);
        let name = claim
            .spec
            .and_then(|spec| spec.volume_name)
            .context("it is not bound")?;
        let volume = Volume::get(&self.client, &name).await?;
        Ok(volume
            .filter(|volume| max_pause(volume).is_some())
            .zip(Some(upload)))
    }

    pub(super) fn upload_for(&self, claim: &PersistentVolumeClaim) -> Upload {
        let is_metered = Link::from_label(Some(self.settings.link.name())) == Link::Metered;
        if is_metered && !sampan_volumes::is_enabled(&claim.metadata, keys::BACKUP_BEFORE_UPDATES) {
            return Upload::Never;
        }
        Upload::Pending
    }

    /// Copies the volumes, and records the update for each. Returns why some have no snapshot. The caller has locked the namespace.
    pub(super) async fn snapshot(
        &self,
        volumes: Vec<(Volume, Upload)>,
        update: &Update,
        deadline: Instant,
        control: Control,
    ) -> anyhow::Result<Vec<String>> {
        let mut sources = Vec::new();
        for (volume, upload) in volumes {
            let update = update.clone();
            let update = self
                .edit(&volume.claim, &volume.path, move |history| {
                    history.complete(&update)
                })
                .await?;
            sources.push(CopySource {
                volume,
                update,
                upload,
            });
        }
        let Some(first) = sources.first().cloned() else {
            return Ok(Vec::new());
        };

        let copied = match &update.failure {
            Some(reason) => Err(anyhow::anyhow!("{reason}")),
            None => timeout_at(
                deadline.into(),
                self.copy(sources.clone(), deadline, control),
            )
            .await
            .unwrap_or_else(|_| Err(anyhow::anyhow!(TOO_SLOW))),
        };
        COPIES_CHANGED.notify_one();

        let mut failures = Vec::new();
        for (
            index,
            CopySource {
                volume, mut update, ..
            },
        ) in sources.into_iter().enumerate()
        {
            match copied.as_ref().and_then(|results| results[index].as_ref()) {
                Ok(consistency) => update.is_live = *consistency == Consistency::Live,
                Err(error) => update.failure = Some(format!("{error:#}")),
            }
            let claim = &volume.claim.name;
            let failure = match &update.failure {
                Some(reason) => Some(format!("claim {claim} has no snapshot: {reason}")),
                None => self.check_can_undo(&volume).await.err().map(|error| {
                    format!("an undo cannot put the snapshot of claim {claim} in place: {error:#}")
                }),
            };
            if let Some(failure) = &failure
                && update.kind == UpdateKind::Update
            {
                warn_unprotected(&self.recorder(), &volume.claim, failure);
            }
            failures.extend(failure);
            self.edit(&volume.claim, &volume.path, move |history| {
                history.push(update)
            })
            .await?;
        }
        if first.update.kind == UpdateKind::Update {
            self.announce(&update.after, &first, &failures);
        }
        Ok(failures)
    }

    async fn check_can_undo(&self, volume: &Volume) -> anyhow::Result<()> {
        if !volume.is_static {
            return Ok(());
        }
        let volume = volume.clone();
        let settings = self.settings.clone();
        blocking(move || {
            let root = volume.path.canonicalize()?;
            // The whole list of excludes takes a search of the volume, so it is made only for a mount point.
            check_mounts(&root, &Excludes::default())
                .or_else(|_| check_mounts(&root, &Excludes::of(&volume, &settings, None)?))
        })
        .await
    }

    async fn copy(
        &self,
        sources: Vec<CopySource>,
        deadline: Instant,
        control: Control,
    ) -> anyhow::Result<Vec<anyhow::Result<Consistency>>> {
        let volumes = Vec::from_iter(sources.iter().map(|source| source.volume.clone()));
        let own = ListParams::fields(format!("spec.nodeName={}", self.node));
        let mut users: Vec<Pod> = self.client.list(None, &own).await?;
        users.retain(|pod| uses_any(pod, &volumes));

        let run = CopyRun {
            settings: self.settings.clone(),
            users,
            max_pause: volumes
                .iter()
                .filter_map(max_pause)
                .min()
                .unwrap_or_default(),
            deadline,
            control,
        };
        // For its large stack.
        blocking(move || Ok(stage::in_private_mounts(|| run.take(&sources))?)).await
    }

    /// Records an event on each of the volume's workloads that runs one of these programs. The list of problems quotes it.
    fn announce(&self, containers: &Images, source: &CopySource, failures: &[String]) {
        let mut message = format!("updated {}", source.update.versions());
        let mut reason = PROTECTED;
        if !failures.is_empty() {
            message = format!("{message}, but {}", failures.join("; "));
            reason = UNPROTECTED;
        }
        tracing::info!(claim = source.volume.claim_name(), "{message}");

        let recorder = self.recorder();
        let related = source
            .update
            .after
            .iter()
            .filter(|(_, image)| containers.values().any(|new| new.shares_repository(image)));
        for owner in BTreeSet::from_iter(related.map(|(key, _)| workload::of_key(key))) {
            let (kind, name) = owner.split_once('/').unwrap_or_default();
            let about = ObjectReference {
                kind: Some(kind.to_owned()),
                name: Some(name.to_owned()),
                namespace: Some(source.volume.claim.namespace.clone()),
                ..ObjectReference::default()
            };
            recorder.record(about, !failures.is_empty(), reason, message.clone());
        }
    }
}

fn owner_of(pod: &Pod) -> String {
    workload_of(&serde_json::json!({"kind": "Pod", "metadata": pod.metadata}))
}
