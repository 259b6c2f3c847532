//! Takes snapshots of the volumes of a Pod, all of one instant.

use std::collections::BTreeMap;
use std::fs::{self, File, Metadata};
use std::io;
use std::os::unix::fs::MetadataExt as _;
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant, SystemTime};

use anyhow::Context as _;
use k8s_openapi::jiff::Timestamp;
use sampan_config::VOLUME_WORK_DIRECTORY as WORK_DIRECTORY;
use sampan_pki::files::create_private_dir;
use sampan_types::backup::{Consistency, NewerSnapshot};
use sampan_types::inventory::DirectoryPosition;
use sampan_util::disk;
use sampan_volumes::local_storage::claim::ClaimTemplate;
use sampan_volumes_backup_core::plan::source::Copies;
use sampan_volumes_backup_core::plan::wiped::Remains;
use sampan_volumes_backup_core::plan::{history, order};
use sampan_volumes_backup_core::single_file::resolve;
use sampan_volumes_backup_core::snapshot::{Order, Snapshot};
use sampan_volumes_backup_core::task::Captured;
use sampan_volumes_backup_core::{DATA, Volume, random_id};
use sampan_volumes_backup_repository::receipt;
use sampan_volumes_backup_repository::restic::{self, Call, Restic};

use crate::freezer::{PodCgroup, Writers};
use crate::position::record;
use crate::record_file;
use crate::single_file::{self, FileKey};
use crate::stage::checkpoint::CheckpointLocks;
use crate::stage::database::{Database, Databases};
use crate::stage::entry::{Activity, CLOCK_TICK, timestamp_step, unless_gone};
use crate::stage::settle::{LiveCause, PauseLimits, Settled, Settler};
use crate::stage::source::Source;
use crate::stage::{self, SETTLE_TIME, Stage, changed_since, in_private_mounts};
use crate::static_volume::excludes::Excludes;

/// In the agent directory: a file for each run whose snapshots may claim a consistency that was not verified.
const UNVERIFIED: &str = "unverified-snapshots";
/// A Pod that keeps files open for writing is likely to return to those that it wrote within this time.
const WORKING_SET_AGE: Duration = Duration::from_hours(1);

pub(super) struct Request {
    pub(super) volumes: Vec<Volume>,
    /// The names of those whose present data the owner has chosen over all of their snapshots.
    pub(super) chosen: Vec<String>,
    /// By the names of their volumes.
    pub(super) claims: BTreeMap<String, ClaimTemplate>,
    /// For each volume.
    pub(super) excludes: Vec<Excludes>,
    /// For each volume: the key of a single file.
    pub(super) keys: Vec<Option<FileKey>>,
    /// For each volume.
    pub(super) remains: Vec<Remains>,
    pub(super) pods: Vec<PodCgroup>,
    /// A Pod runs whose cgroup was not found.
    pub(super) lacks_freezer: bool,
    pub(super) max_pause: PauseLimits,
    pub(super) agent_dir: PathBuf,
    /// A revision of the datastore from after the task was posted.
    pub(super) revision: u64,
}

/// Which files are copied. Each is tried if files that the one before took for quiet have changed.
#[derive(Clone, Copy, PartialEq, Eq)]
enum CopyPolicy {
    InUse,
    Recent,
    All,
    /// For lack of space, as are the next. A locked database is not copied, and stays locked for the upload.
    Open,
    Nothing,
    /// A database that seemed quiet has changed during the upload.
    NothingWhole,
}

/// What is known of the databases in a live stage.
enum Wholeness {
    /// They are whole for as long as [`Stage::staged_digest`] is this.
    WhileUnchanged(u64),
    Torn(Database),
}

impl CopyPolicy {
    fn is_nothing(self) -> bool {
        matches!(self, Self::Nothing | Self::NothingWhole)
    }
}

#[derive(Debug, thiserror::Error)]
enum Error {
    #[error(transparent)]
    Stage(#[from] stage::Error),
    #[error(transparent)]
    Restic(#[from] restic::Error),
}

impl From<io::Error> for Error {
    fn from(error: io::Error) -> Self {
        Self::Stage(error.into())
    }
}

/// How a volume's snapshot continues its history.
struct Descent {
    /// See [`Snapshot::is_tracked`].
    is_tracked: bool,
    /// What the volume is behind. Its snapshots then go on a branch of their own.
    newer: Option<NewerSnapshot>,
    /// The UID of the line of snapshots that a wiped directory begins.
    new_uid: Option<String>,
}

struct Capture<'a> {
    request: &'a Request,
    restic: &'a Restic,
    began: SystemTime,
    order: Order,
    /// For each volume.
    descents: Vec<Descent>,
    /// For each volume: its directory, and the one in which restic runs.
    directories: Vec<(PathBuf, PathBuf)>,
}

/// A snapshot with a torn database is returned as incomplete. It is no backup, and its warning says why.
pub(super) fn capture(request: &Request, restic: &Restic) -> anyhow::Result<Vec<Captured>> {
    // This also keeps Pods from being paused for a repository that is down.
    let copies = restic.copies(restic.list()?);
    let (order, descents) = advance(request, &copies);
    let stage_of = |volume: &Volume| {
        let (source, work) = locate(volume, &request.agent_dir)?;
        anyhow::Ok((source, work.join(format!("stage-{}", volume.name))))
    };
    let directories = request
        .volumes
        .iter()
        .map(stage_of)
        .collect::<Result<_, _>>()?;
    let capture = Capture {
        request,
        restic,
        began: SystemTime::now(),
        order,
        descents,
        directories,
    };
    let (mut copying, mut live_because) = (CopyPolicy::InUse, None);
    loop {
        capture.clean()?;
        let attempted = in_private_mounts(|| capture.attempt(copying, live_because.clone()));
        // Outside that thread's namespace, where no volume is mounted into a stage.
        let cleaned = capture.clean();
        copying = match (
            attempted.context("cannot create a mount namespace")?,
            copying,
        ) {
            (Ok(captured), _) => {
                if let Err(error) = cleaned.and_then(|()| capture.disown_unverified()) {
                    tracing::warn!("cannot clean up after a volume's backup: {error:#}");
                }
                return Ok(captured);
            }
            (Err(Error::Stage(stage::Error::Changed)), CopyPolicy::InUse) => CopyPolicy::Recent,
            (Err(Error::Stage(stage::Error::Changed)), CopyPolicy::Recent) => CopyPolicy::All,
            (Err(Error::Stage(stage::Error::NoSpace(_))), CopyPolicy::InUse) => CopyPolicy::Open,
            (Err(Error::Stage(stage::Error::Changed)), CopyPolicy::Open) => {
                live_because = Some(LiveCause::NoSpaceForChanges);
                CopyPolicy::Nothing
            }
            (Err(Error::Stage(stage::Error::Changed)), CopyPolicy::Nothing) => {
                CopyPolicy::NothingWhole
            }
            (Err(Error::Stage(stage::Error::NoSpace(error))), before) if !before.is_nothing() => {
                live_because = Some(LiveCause::NoSpace(error.to_string()));
                CopyPolicy::Nothing
            }
            (Err(Error::Restic(error @ restic::Error::Incomplete { .. })), _) => {
                if let Err(error) = capture.disown_unverified() {
                    tracing::warn!("cannot label the snapshot of a failed backup: {error:#}");
                }
                return Err(error.into());
            }
            (Err(Error::Restic(error)), _) => return Err(error.into()),
            (Err(error), _) => return Err(error.into()),
        };
    }
}

/// A volume's real directory, and the one for copies of it.
pub(super) fn locate(volume: &Volume, agent_dir: &Path) -> anyhow::Result<(PathBuf, PathBuf)> {
    // It may be a link to another disk.
    let source = volume
        .path
        .canonicalize()
        .with_context(|| format!("cannot read {}", volume.path.display()))?;
    anyhow::ensure!(
        !volume.is_file() || resolve(&volume.path)?.as_ref() == Some(&source),
        "{} is a symbolic link that leaves its directory; put the file in its place",
        volume.path.display()
    );
    // The parent of a mount point is no place for our files.
    let parent = source.with_file_name("");
    let is_whole_disk = volume.is_static && parent.metadata()?.dev() != source.metadata()?.dev();
    let parent = if let Some(name) = volume.replicated() {
        // Beside the image, where the copies neither fill the volume nor cross the network.
        agent_dir
            .join(sampan_replication::host::REPLICAS)
            .join(name)
            .canonicalize()?
    } else if is_whole_disk {
        agent_dir.canonicalize()?
    } else {
        parent
    };
    Ok((source, parent.join(WORK_DIRECTORY)))
}

/// Adds what a snapshot says of its volume.
pub(super) fn describe(volume: &Volume, stage: &Stage, common: Snapshot) -> Snapshot {
    let spec = volume.object.spec.clone().unwrap_or_default();
    Snapshot {
        host: volume.claim_name(),
        volume: volume.name.clone(),
        node: volume.node.clone(),
        static_uid: if volume.is_static {
            volume.original_uid().to_owned()
        } else {
            String::new()
        },
        storage_class: spec.storage_class_name.unwrap_or_default(),
        capacity: spec
            .capacity
            .unwrap_or_default()
            .remove("storage")
            .unwrap_or_default()
            .0,
        bytes: stage.size.bytes,
        allocated_bytes: stage.size.allocated_bytes,
        has_holes: stage.size.has_holes,
        is_file: volume.is_file(),
        has_logs: stage.has_logs(),
        ..common
    }
}

/// Gives the snapshots their place in the history. The directories record it before the upload, so that none is ever behind a
/// snapshot of itself.
fn advance(request: &Request, copies: &Copies) -> (Order, Vec<Descent>) {
    let read = |volume: &Volume| volume.position(&request.agent_dir);
    let positions = Vec::from_iter(request.volumes.iter().map(read));
    let reached = order::advance(
        &copies.cluster,
        request.revision,
        positions.iter().flatten(),
    );
    let order = history::next(&copies.snapshots, &copies.cluster, reached.sequence);

    let mut descents = Vec::new();
    let found = positions.iter().zip(&request.remains);
    for (volume, (before, remains)) in request.volumes.iter().zip(found) {
        let wiped = copies.missed_by_backup(volume, before.as_ref(), *remains);
        let new_uid = wiped.is_some().then(random_id);
        let newer = wiped
            .or_else(|| copies.newer_than(volume, before.as_ref()))
            .filter(|_| !request.chosen.contains(&volume.name));
        let position = DirectoryPosition {
            lineage: copies.cluster.clone(),
            sequence: order.sequence,
            behind: newer.iter().map(|newer| newer.run.as_str()).collect(),
        };
        let spare = volume.spare_position(&request.agent_dir);
        let is_tracked = record(&volume.path, spare.as_deref(), &position);
        descents.push(Descent {
            is_tracked,
            newer,
            new_uid,
        });
    }
    (order, descents)
}

/// Removes the stages that a crash left beside these volumes.
pub(super) fn remove_leftovers(volume: &Path) {
    let entries = disk::list(&volume.with_file_name(WORK_DIRECTORY));
    for entry in entries.into_iter().flatten().flatten() {
        let name = entry.file_name().unwrap_or_default();
        if name.as_encoded_bytes().starts_with(b"stage-") {
            drop(fs::remove_dir_all(entry));
        }
    }
}

impl Capture<'_> {
    fn clean(&self) -> anyhow::Result<()> {
        for (_, work) in &self.directories {
            unless_gone(fs::remove_dir_all(work))
                .with_context(|| format!("cannot remove {}", work.display()))?;
        }
        Ok(())
    }

    fn attempt(
        &self,
        copying: CopyPolicy,
        live_because: Option<LiveCause>,
    ) -> Result<Vec<Captured>, Error> {
        let (request, control) = (self.request, &self.restic.control);
        let is_running = !request.pods.is_empty() || request.lacks_freezer;
        control.begin("scanning", 0);
        let devices = Vec::from_iter(
            self.directories
                .iter()
                .filter_map(|(source, _)| Some(source.metadata().ok()?.dev())),
        );
        let mut writers = Writers::of(&request.pods, &devices);
        let is_active = |file: &Metadata| {
            !copying.is_nothing()
                && (writers.open.contains(&file.ino())
                    || changed_since(file, self.began - WORKING_SET_AGE))
        };
        let mut sources = Vec::new();
        for (index, (path, _)) in self.directories.iter().enumerate() {
            let source = Source::of(&request.volumes[index], path, &request.agent_dir);
            // Without a Pod, the first attempt takes all files for quiet, and checks that afterwards.
            let databases = (is_running || copying != CopyPolicy::InUse)
                .then(|| {
                    Databases::lock(
                        &source,
                        &request.excludes[index],
                        &is_active,
                        &self.restic.reserve,
                    )
                })
                .transpose()?;
            sources.push((source, databases.unwrap_or_default()));
        }

        // So that what was written just before this backup has settled.
        std::thread::sleep(CLOCK_TICK);
        let scanned = SystemTime::now();
        writers = Writers::of(&request.pods, &devices);
        let age = if copying == CopyPolicy::InUse && writers.open.is_empty() {
            SETTLE_TIME
        } else {
            WORKING_SET_AGE
        };
        let quiet_since = SystemTime::now() - age;
        let activity = |file: &Metadata, databases: &Databases| {
            let is_open =
                writers.open.contains(&file.ino()) || writers.mapped.contains(&file.ino());
            match copying {
                CopyPolicy::Nothing | CopyPolicy::NothingWhole => Activity::Quiet,
                CopyPolicy::Open if databases.locks.protects(file) => Activity::Quiet,
                CopyPolicy::InUse if !is_running => Activity::Quiet,
                CopyPolicy::All => Activity::InUse,
                _ if is_open => Activity::InUse,
                _ if !changed_since(file, quiet_since) => Activity::Quiet,
                _ if changed_since(file, scanned - timestamp_step(file)) => Activity::InUse,
                CopyPolicy::Open => Activity::Quiet,
                // All names of a file have to be treated alike.
                CopyPolicy::InUse if file.is_dir() || file.nlink() == 1 => Activity::Recent,
                CopyPolicy::InUse | CopyPolicy::Recent => Activity::InUse,
            }
        };
        let mut stages = Vec::new();
        for (index, (source, databases)) in sources.into_iter().enumerate() {
            let (_, work) = &self.directories[index];
            let target = single_file::path_in(work, &request.volumes[index]);
            create_private_dir(&target.with_file_name("")).map_err(io::Error::other)?;
            let activity = |file: &Metadata| activity(file, &databases);
            let mut stage = Stage::plan(source, &target, &request.excludes[index], &activity)?;
            stage.databases = databases;
            stages.push(stage);
        }
        control.begin(
            "copying files in use",
            stages.iter().map(Stage::bytes_to_copy).sum(),
        );
        let settler = Settler {
            pods: &request.pods,
            lacks_freezer: request.lacks_freezer,
            limits: request.max_pause,
            agent_dir: &request.agent_dir,
            reserve: &self.restic.reserve,
            control,
        };
        let began = Instant::now();
        settler.sync(&mut stages, &writers)?;
        if began.elapsed() > Duration::from_secs(1) {
            // Leaves less for the pause.
            settler.sync(&mut stages, &writers)?;
        }

        let needs_pause = live_because.is_none() && stages.iter().any(Stage::has_copies);
        let settled = if needs_pause {
            settler.settle(&mut stages, &mut writers)?
        } else {
            Settled {
                time: Timestamp::now(),
                pause: Duration::ZERO,
                live_because,
            }
        };
        let mut wholeness = Vec::new();
        if settled.live_because.is_some() {
            wholeness = self.inspect(&stages, &writers, copying != CopyPolicy::NothingWhole)?;
        }
        if needs_pause {
            verify(&stages)?;
        }
        if copying != CopyPolicy::Open {
            for stage in &mut stages {
                stage.databases.locks = CheckpointLocks::default();
            }
        }

        let consistency = match (&settled.live_because, is_running) {
            (Some(_), _) => Consistency::Live,
            (None, true) => Consistency::Frozen,
            (None, false) => Consistency::Stopped,
        };
        let common = Snapshot {
            time: settled.time,
            consistency,
            run: random_id(),
            cluster: self.restic.repository.cluster.clone(),
            order: self.order.clone(),
            ..Snapshot::default()
        };
        self.upload_all(&stages, &common, &settled, &wholeness)
    }

    /// Uploads each stage, and then the receipt. `wholeness` is for each stage if they are live.
    fn upload_all(
        &self,
        stages: &[Stage],
        common: &Snapshot,
        settled: &Settled,
        wholeness: &[Wholeness],
    ) -> Result<Vec<Captured>, Error> {
        let request = self.request;
        let live_because = settled.live_because.as_ref();
        let marker = self.mark_unverified(&common.run);
        let mut captured = Vec::new();
        for (index, volume) in request.volumes.iter().enumerate() {
            let (_, work) = &self.directories[index];
            let Descent {
                is_tracked,
                newer,
                new_uid,
            } = &self.descents[index];
            // After the data: a record that is too old would let the old image start on migrated data.
            let record =
                record_file::edit(&request.agent_dir, &volume.claim, &volume.path, |record| {
                    record.pack()
                });
            let record = record.inspect_err(
                |error| tracing::warn!(%error, "a snapshot does not record its images"),
            );
            let mut snapshot = Snapshot {
                packed_record: record.unwrap_or_default(),
                is_tracked: *is_tracked,
                behind: newer.iter().map(|newer| newer.run.as_str()).collect(),
                ..describe(volume, &stages[index], common.clone())
            };
            if let Some(uid) = new_uid {
                snapshot.static_uid.clone_from(uid);
            }
            let mut warning = live_because.map(LiveCause::to_string);
            if let Some(Wholeness::Torn(database)) = wholeness.get(index) {
                snapshot.consistency = Consistency::Incomplete;
                snapshot.is_torn = true;
                warning = live_because.map(|cause| cause.explain(database));
            }
            let encrypted = request.keys[index]
                .as_ref()
                .map(|key| key.encrypt(work, &self.restic.reserve))
                .transpose()?;
            let uploaded =
                self.upload(&stages[index], encrypted.as_ref().unwrap_or(work), snapshot);
            if matches!(uploaded, Err(restic::Error::Incomplete { .. })) && live_because.is_none() {
                verify(stages)?;
            }
            let pause_millis = u64::try_from(settled.pause.as_millis()).unwrap_or(u64::MAX);
            let snapshot = uploaded?;
            captured.push(Captured {
                record: snapshot.packed_record.clone(),
                snapshot,
                pause_millis,
                warning,
                newer_snapshot: newer.clone(),
                begins_line: new_uid.is_some(),
                lacks_log: false,
            });
        }
        if live_because.is_none() {
            verify(stages)?;
        }
        for (stage, wholeness) in stages.iter().zip(wholeness) {
            if let Wholeness::WhileUnchanged(digest) = wholeness
                && stage.staged_digest()? != *digest
            {
                return Err(stage::Error::Changed.into());
            }
        }
        receipt::write(self.restic, &common.run, request.claims.clone())?;
        // If it came back after a power cut, a good snapshot would be disowned.
        if unless_gone(fs::remove_file(&marker))?.is_some() {
            File::open(marker.with_file_name(""))?.sync_all()?;
        }
        Ok(captured)
    }

    /// Finds the databases whose copies are not whole, after passes during which the Pods may have written.
    fn inspect(
        &self,
        stages: &[Stage],
        writers: &Writers,
        trusts_quiet: bool,
    ) -> io::Result<Vec<Wholeness>> {
        let may_have_changed = |file: &Metadata| {
            !trusts_quiet
                || writers.mapped.contains(&file.ino())
                || changed_since(file, self.began - SETTLE_TIME)
        };
        let inspect = |stage: &Stage| {
            let digest = stage.staged_digest()?;
            let torn = stage.torn_database(&may_have_changed)?;
            Ok(torn.map_or(Wholeness::WhileUnchanged(digest), Wholeness::Torn))
        };
        stages.iter().map(inspect).collect()
    }

    fn upload(
        &self,
        stage: &Stage,
        work: &Path,
        mut snapshot: Snapshot,
    ) -> Result<Snapshot, restic::Error> {
        self.restic
            .control
            .begin_transfer("uploading", &snapshot.host, snapshot.bytes);
        let [host, tags] = snapshot.arguments();
        let excludes = stage.excludes.arguments(&work.canonicalize()?.join(DATA));
        let mut arguments = vec![
            "backup",
            "--json",
            &host,
            &tags,
            "--tag",
            sampan_volumes_backup_core::stored::NEEDS_RECEIPT_TAG,
            DATA,
        ];
        arguments.extend(excludes.iter().map(String::as_str));
        let called = self.restic.call(&Call {
            arguments: &arguments,
            directory: Some(work),
            writes_to: self.restic.shared_disk(work),
            ..Call::default()
        });
        let output = match called {
            Err(restic::Error::Incomplete {
                is_only_vanished: true,
                ..
            }) if matches!(
                snapshot.consistency,
                Consistency::Live | Consistency::Incomplete
            ) =>
            {
                String::new()
            }
            called => called?,
        };
        let summary = output
            .lines()
            .rev()
            .find_map(|line| serde_json::from_str::<serde_json::Value>(line).ok());
        summary.unwrap_or_default()["snapshot_id"]
            .as_str()
            .unwrap_or_default()
            .clone_into(&mut snapshot.id);
        Ok(snapshot)
    }

    /// A snapshot gets its label before it can be verified, because changing a label needs the repository's exclusive lock.
    fn mark_unverified(&self, run: &str) -> PathBuf {
        let directory = self.request.agent_dir.join(UNVERIFIED);
        let marker = directory.join(run);
        let written =
            fs::create_dir_all(&directory).and_then(|()| File::create(&marker)?.sync_all());
        if let Err(error) = written {
            tracing::warn!(path = %marker.display(), %error, "cannot record a running backup");
        }
        marker
    }

    /// Labels the snapshots of failed and interrupted attempts as incomplete, for readers that know no receipts: restic
    /// itself, and version 0.2.
    fn disown_unverified(&self) -> anyhow::Result<()> {
        let markers = disk::list(&self.request.agent_dir.join(UNVERIFIED))?.unwrap_or_default();
        if markers.is_empty() {
            return Ok(());
        }
        let mislabelled = || {
            let mut all = self.restic.list()?.snapshots;
            all.retain(|one| {
                !one.is_disowned
                    && markers
                        .iter()
                        .any(|marker| marker.file_name() == Some(one.run.as_ref()))
            });
            anyhow::Ok(all)
        };
        let all = mislabelled()?;
        if !all.is_empty() {
            let mut arguments = vec![
                "tag",
                "--quiet",
                "--remove=frozen,stopped,live",
                "--add=incomplete",
            ];
            arguments.extend(all.iter().map(|one| one.id.as_str()));
            // The next backup tries again if the repository is in use.
            let restic = Restic {
                lock_timeout: Duration::ZERO,
                ..self.restic.clone()
            };
            restic.run(&arguments)?;
            // restic exits with 0 even if it could not.
            anyhow::ensure!(mislabelled()?.is_empty(), "restic did not change the tags");
        }
        Ok(markers.iter().try_for_each(fs::remove_file)?)
    }
}

fn verify(stages: &[Stage]) -> Result<(), Error> {
    for stage in stages {
        if !stage.is_intact()? {
            return Err(stage::Error::Changed.into());
        }
    }
    Ok(())
}
