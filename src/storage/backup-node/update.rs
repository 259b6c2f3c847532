//! Takes the snapshots before an update, for the kubelet or for a command.

pub(super) mod wait;

use std::collections::{BTreeMap, BTreeSet};
use std::path::Path;
use std::sync::{Arc, Weak};
use std::time::{Duration, Instant};

use futures_util::future::BoxFuture;
use k8s_openapi::api::core::v1::{ObjectReference, PersistentVolumeClaim, Pod};
use sampan_api::link::Link;
use sampan_client::{Client, ObjectKey, Recorder};
use sampan_config::Settings;
use sampan_types::backup::{Consistency, PROTECTED, UNPROTECTED};
use sampan_types::keys;
use sampan_volumes_backup_core::update::gate::LastCopy;
use sampan_volumes_backup_core::update::record::{ImageRecord, Update, UpdateKind};
use sampan_volumes_backup_core::update::workload::{self, Images};
use sampan_volumes_backup_core::update::{max_pause, warn_unprotected};
use sampan_volumes_backup_core::{Volume, uses_any};
use sampan_volumes_backup_repository::blocking;
use sampan_volumes_backup_repository::control::Control;
use sampan_volumes_backup_repository::restic::Restic;
use tokio::sync::{Mutex, OwnedMutexGuard};
use tokio::time::timeout_at;

use crate::local_copy::{CopyRun, CopySource, TOO_SLOW, Upload};
use crate::static_volume::check_mounts;
use crate::static_volume::excludes::Excludes;
use crate::unprotected::UnprotectedUpdate;
use crate::update_upload::COPIES_CHANGED;
use crate::{record_file, stage};

/// How much of a new image's wait the copy may take.
pub(super) const COPY_TIMEOUT: Duration = Duration::from_secs(57);
/// For this long, a copy also serves the other workloads that a rollout reaches.
const FRESH_FOR: Duration = Duration::from_mins(10);
/// When this process took its fresh copies, by the IDs of their updates.
static TAKEN: parking_lot::Mutex<BTreeMap<String, Instant>> =
    parking_lot::Mutex::new(BTreeMap::new());

/// The claims of each upload that takes the place of a local copy.
static UPLOADS: parking_lot::Mutex<Vec<Weak<[ObjectKey]>>> = parking_lot::Mutex::new(Vec::new());

/// How a volume gets its snapshot if there is no time or space for a local copy.
pub(super) struct Fallback<'a> {
    /// Awaited only when it is needed.
    pub(super) repository: BoxFuture<'a, anyhow::Result<Restic>>,
    pub(super) deadline: Instant,
}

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

/// Whether the snapshot from before an update of this claim is on its way to the repository.
fn is_uploading(claim: &ObjectKey) -> bool {
    let uploads = UPLOADS.lock();
    let mut running = uploads.iter().filter_map(Weak::upgrade);
    running.any(|claims| claims.contains(claim))
}

/// Takes the snapshots straight to the repository.
async fn upload(
    mut run: CopyRun,
    sources: Vec<CopySource>,
    fallback: Fallback<'_>,
) -> anyhow::Result<Consistency> {
    let claims = sources.iter().map(|source| source.volume.claim.clone());
    let claims = Arc::<[ObjectKey]>::from_iter(claims);
    {
        let mut uploads = UPLOADS.lock();
        uploads.retain(|upload| upload.strong_count() > 0);
        uploads.push(Arc::downgrade(&claims));
    }

    let control = run.control.clone();
    run.deadline = fallback.deadline;
    let uploaded = async {
        let mut restic = fallback.repository.await?;
        restic.control = run.control.clone();
        blocking(move || run.upload(&sources, &restic)).await
    };
    let uploaded = timeout_at(fallback.deadline.into(), uploaded).await;
    uploaded.unwrap_or_else(|_| {
        control.cancel();
        Err(anyhow::anyhow!(
            "it takes longer than the new version can wait"
        ))
    })
}

pub(super) fn last_copy(record: &ImageRecord) -> LastCopy {
    let mut taken = TAKEN.lock();
    taken.retain(|_, time| time.elapsed() < FRESH_FOR);
    match record.updates.last() {
        Some(last) if taken.contains_key(&last.id) => LastCopy::Fresh,
        _ => LastCopy::Older,
    }
}

impl UpdateGuard {
    pub(super) fn recorder(&self) -> Recorder {
        Recorder::new(self.client.clone(), "volume-backup", &self.node)
    }

    pub(super) async fn edit<T: Send + 'static>(
        &self,
        claim: &ObjectKey,
        path: &Path,
        change: impl FnOnce(&mut ImageRecord) -> T + Send + 'static,
    ) -> anyhow::Result<T> {
        let agent_dir = self.settings.agent_dir();
        let claim = claim.clone();
        let path = path.to_owned();
        blocking(move || Ok(record_file::edit(&agent_dir, &claim, &path, change)?)).await
    }

    /// See [`record_file::exchange`]. The data is in place by now, so a failure is only logged.
    pub(super) async fn exchange_record(
        &self,
        claim: &ObjectKey,
        path: &Path,
        new: Option<ImageRecord>,
        replaced: Option<&Path>,
    ) {
        let (agent_dir, claim) = (self.settings.agent_dir(), claim.clone());
        let (path, replaced) = (path.to_owned(), replaced.map(Path::to_owned));
        let exchange = move || {
            Ok(record_file::exchange(
                &agent_dir,
                &claim,
                &path,
                new,
                replaced.as_deref(),
            )?)
        };
        if let Err(error) = blocking(exchange).await {
            tracing::warn!("cannot record which images wrote a volume's data: {error:#}");
        }
    }

    /// On a full disk, the report is a single Event.
    pub(super) async fn report(&self, update: UnprotectedUpdate) {
        let (agent_dir, saved) = (self.settings.agent_dir(), update.clone());
        if blocking(move || Ok(saved.save(&agent_dir)?)).await.is_err() && !update.is_believed_off {
            warn_unprotected(&self.recorder(), &update.claim(), &update.reason);
        }
    }

    pub(super) fn is_metered(&self) -> bool {
        Link::from_label(Some(self.settings.link.name())) == Link::Metered
    }

    pub(super) fn upload_for(&self, claim: &PersistentVolumeClaim) -> Upload {
        if self.is_metered()
            && !sampan_volumes::is_enabled(&claim.metadata, keys::BACKUP_BEFORE_UPDATES)
        {
            return Upload::Never;
        }
        Upload::Pending
    }

    /// Copies the volumes, and records the update for each. Returns why some have no snapshot. `pods` include
    /// all that use the volumes. The caller has locked the namespace. Those that get no local copy go to the repository.
    pub(super) async fn snapshot(
        &self,
        volumes: Vec<(Volume, Upload)>,
        pods: Vec<Pod>,
        update: &Update,
        deadline: Instant,
        control: Control,
        fallback: Fallback<'_>,
    ) -> anyhow::Result<Vec<String>> {
        let mut sources = Vec::new();
        let mut failures = Vec::new();
        for (volume, upload) in volumes {
            let own = update.clone();
            let read = self.edit(&volume.claim, &volume.path, move |record| {
                (record.complete(&own), record.pack())
            });
            match read.await {
                Ok((update, record)) => sources.push(CopySource {
                    volume,
                    update,
                    record,
                    upload,
                }),
                Err(error) => failures.push(self.report_record(&volume, update.kind, error).await?),
            }
        }
        TAKEN.lock().insert(update.id.clone(), Instant::now());
        let Some(first) = sources.first().cloned() else {
            return Ok(failures);
        };

        let copied = match &update.failure {
            Some(reason) => vec![Err(reason.clone()); sources.len()],
            None => {
                let run = self.run_for(&sources, pods, deadline, control);
                self.copy(&sources, run, fallback).await
            }
        };
        // An upload may have taken longer than a copy stays fresh.
        TAKEN.lock().insert(update.id.clone(), Instant::now());
        COPIES_CHANGED.notify_one();

        for (source, copied) in sources.into_iter().zip(copied) {
            let CopySource {
                volume, mut update, ..
            } = source;
            match copied {
                Ok(consistency) => update.is_live = consistency == Consistency::Live,
                Err(reason) => update.failure = Some(reason),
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
                self.report(UnprotectedUpdate::new(&volume.claim, failure.clone()))
                    .await;
            }
            failures.extend(failure);
            let kind = update.kind;
            let pushed = self.edit(&volume.claim, &volume.path, move |record| {
                record.push(update)
            });
            if let Err(error) = pushed.await {
                failures.push(self.report_record(&volume, kind, error).await?);
            }
        }
        if first.update.kind == UpdateKind::Update {
            self.announce(&update.after, &first, &failures);
        }
        Ok(failures)
    }

    /// Reports a record that fails, and returns the reason. An update goes on with the other volumes, but an undo has to stop.
    async fn report_record(
        &self,
        volume: &Volume,
        kind: UpdateKind,
        error: anyhow::Error,
    ) -> anyhow::Result<String> {
        if kind != UpdateKind::Update {
            return Err(error);
        }
        let reason = format!(
            "cannot record the update of claim {}: {error:#}",
            volume.claim.name
        );
        self.report(UnprotectedUpdate::new(&volume.claim, reason.clone()))
            .await;
        Ok(reason)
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

    fn run_for(
        &self,
        sources: &[CopySource],
        mut users: Vec<Pod>,
        deadline: Instant,
        control: Control,
    ) -> CopyRun {
        let volumes = Vec::from_iter(sources.iter().map(|source| source.volume.clone()));
        users.retain(|pod| uses_any(pod, &volumes));
        CopyRun {
            settings: self.settings.clone(),
            users,
            max_pause: volumes
                .iter()
                .filter_map(max_pause)
                .min()
                .unwrap_or_default(),
            deadline,
            control,
        }
    }

    /// Returns for each source what its snapshot is worth, or the reason that is recorded for having none.
    async fn copy(
        &self,
        sources: &[CopySource],
        run: CopyRun,
        fallback: Fallback<'_>,
    ) -> Vec<Result<Consistency, String>> {
        let reason = |error: anyhow::Error| format!("{error:#}");
        let (local, own) = (run.clone(), sources.to_vec());
        // For its large stack.
        let taken = blocking(move || {
            anyhow::ensure!(Instant::now() < local.deadline, TOO_SLOW);
            Ok(stage::in_private_mounts(|| local.take(&own))?)
        });
        let mut results = match timeout_at(run.deadline.into(), taken).await {
            Ok(Ok(results)) => Vec::from_iter(results.into_iter().map(|own| own.map_err(reason))),
            Ok(Err(error)) => vec![Err(reason(error)); sources.len()],
            Err(_) => vec![Err(TOO_SLOW.to_owned()); sources.len()],
        };

        // A single file is encrypted before its upload, which takes as much space as a copy.
        let mut left = Vec::from_iter(results.iter_mut().zip(sources));
        left.retain(|(result, source)| result.is_err() && !source.volume.is_file());
        if !left.is_empty() && !self.is_metered() && !run.control.is_cancelled() {
            let own = Vec::from_iter(left.iter().map(|(_, source)| (*source).clone()));
            let uploaded = upload(run, own, fallback).await;
            for (result, _) in left {
                match (&uploaded, &mut *result) {
                    (Ok(consistency), _) => *result = Ok(*consistency),
                    (Err(error), Err(local)) => {
                        *local = format!("{local}, and the upload has failed: {error:#}")
                    }
                    (Err(_), Ok(_)) => {}
                }
            }
        }
        results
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
