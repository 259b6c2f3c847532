//! Takes the snapshot from before an update straight to the repository, if there is no time or space for a local copy. Blocking.
//!
//! Only files in use are copied. restic reads the others where they are, and only if they have changed since the last backup.

use std::collections::HashSet;
use std::fs::Metadata;
use std::os::unix::fs::MetadataExt as _;
use std::time::{Duration, Instant, SystemTime};

use anyhow::Context as _;
use sampan_types::backup::Consistency;
use sampan_volumes_backup_core::listing::Listing;
use sampan_volumes_backup_core::snapshot::Snapshot;
use sampan_volumes_backup_core::update::record::{Update, UpdateKind};
use sampan_volumes_backup_core::{DATA, Volume, random_id};
use sampan_volumes_backup_repository::control::Reserve;
use sampan_volumes_backup_repository::restic::{self, Restic};

use super::{CopyRun, CopySource, FINISH_TIME, LocalCopy, Upload};
use crate::freezer::Writers;
use crate::stage::entry::Activity;
use crate::stage::{self, Pass, SETTLE_TIME, Stage, changed_since, in_private_mounts};
use crate::static_volume::excludes::Excludes;

/// A Pod is likely to return to the files that it wrote within this time.
const WORKING_SET_AGE: Duration = Duration::from_hours(1);
/// Any disk copies this much in time.
const SMALL_BYTES: u64 = 256 << 20;
/// How long a larger volume is copied, to learn how long all of it would take.
const TRIAL_TIME: Duration = Duration::from_secs(4);

/// Why there can be no local copy.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Lack {
    Space,
    Time,
}

impl Lack {
    pub(crate) fn describe(self) -> &'static str {
        match self {
            Self::Space => "the disk has no space for a copy",
            Self::Time => super::TOO_SLOW,
        }
    }
}

/// Which files are copied.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Copying {
    /// Those that are open, or have changed within this time.
    InUse(Duration),
    Nothing,
}

/// What an upload is for.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Purpose {
    BeforeUpdate,
    /// Only to be compared with another snapshot. It is labelled incomplete, so that nothing restores it.
    Comparison,
}

impl CopyRun {
    /// Takes snapshots of one instant, of all sources or of none.
    pub(crate) fn upload(
        &self,
        sources: &[CopySource],
        restic: &Restic,
    ) -> anyhow::Result<Consistency> {
        let listing = restic.list()?;
        let uploaded = self.upload_all(sources, restic, &listing, Purpose::BeforeUpdate);

        // A snapshot gets its label before it can be verified.
        if uploaded.is_err()
            && let Ok(mut later) = restic.list()
        {
            later.before_updates.retain(|snapshot| {
                let is_own = |source: &CopySource| {
                    snapshot.run == source.update.id && snapshot.volume == source.volume.name
                };
                sources.iter().any(is_own)
            });
            forget(restic, &later.before_updates);
        }
        let mut comparisons = listing.before_updates;
        comparisons.retain(|snapshot| {
            is_comparison(snapshot) && sources.iter().any(|own| own.volume.name == snapshot.volume)
        });
        forget(restic, &comparisons);
        uploaded
    }

    /// Uploads a volume that no Pod uses, and returns the ID of that snapshot. The volume's next upload removes it.
    pub(crate) fn upload_for_comparison(
        &self,
        volume: &Volume,
        restic: &Restic,
    ) -> anyhow::Result<String> {
        // With the earliest time, it displaces no other snapshot.
        let source = CopySource::unrecorded(volume);
        let run = source.update.id.clone();
        self.upload_all(&[source], restic, &restic.list()?, Purpose::Comparison)?;
        let mut all = restic.list()?.before_updates.into_iter();
        let found = all.rfind(|snapshot| snapshot.run == run);
        Ok(found
            .context("the repository does not list a new snapshot")?
            .id)
    }

    /// What a local copy of the volumes would lack, if it has to be done within `limit`.
    pub(crate) fn forecast(
        &self,
        volumes: &[Volume],
        limit: Duration,
    ) -> anyhow::Result<Option<Lack>> {
        let reserve = self.reserve();
        let mut total = 0;
        let mut needed = FINISH_TIME;
        for volume in volumes {
            let (copy, mut stage) =
                self.plan(&CopySource::unrecorded(volume), &|_| Activity::InUse)?;
            total += stage.bytes_to_copy();
            let fits = reserve.check_temporary(&copy.directory, total).is_ok();
            if fits && needed < limit && stage.bytes_to_copy() > SMALL_BYTES {
                needed = needed.saturating_add(self.time_to_copy(&copy, &mut stage, &reserve));
            }
            copy.remove(&self.settings.agent_dir())?;
            if !fits {
                return Ok(Some(Lack::Space));
            }
        }
        Ok((needed >= limit).then_some(Lack::Time))
    }

    /// Extrapolates from the beginning of the copy.
    fn time_to_copy(&self, copy: &LocalCopy, stage: &mut Stage, reserve: &Reserve) -> Duration {
        let began = Instant::now();
        let synced = stage.sync(&Pass {
            mapped: &HashSet::new(),
            deadline: Some(began + TRIAL_TIME),
            reserve,
            control: &self.control,
        });
        let bytes = stage.bytes_to_copy();
        let done = match synced {
            Ok(()) => bytes,
            Err(_) => stored_bytes(copy).unwrap_or(0),
        };
        let percent = u32::try_from(bytes.saturating_mul(100) / done.max(1)).unwrap_or(u32::MAX);
        began.elapsed().saturating_mul(percent) / 100
    }

    fn upload_all(
        &self,
        sources: &[CopySource],
        restic: &Restic,
        listing: &Listing,
        purpose: Purpose,
    ) -> anyhow::Result<Consistency> {
        let mut copying = Copying::InUse(SETTLE_TIME);
        loop {
            self.remove_copies(sources)?;
            let attempted =
                in_private_mounts(|| self.attempt(sources, restic, listing, copying, purpose));
            // Outside that thread's namespace, where no volume is mounted into a stage.
            if let Err(error) = self.remove_copies(sources) {
                tracing::warn!("cannot clean up after the upload before an update: {error:#}");
            }
            let error = match attempted? {
                Ok(consistency) => return Ok(consistency),
                Err(error) => error,
            };
            copying = match (error.downcast_ref(), copying) {
                (Some(stage::Error::Changed), Copying::InUse(SETTLE_TIME)) => {
                    Copying::InUse(WORKING_SET_AGE)
                }
                (Some(stage::Error::NoSpace(_)), Copying::InUse(_)) => Copying::Nothing,
                _ => return Err(error),
            };
        }
    }

    fn attempt(
        &self,
        sources: &[CopySource],
        restic: &Restic,
        listing: &Listing,
        copying: Copying,
        purpose: Purpose,
    ) -> anyhow::Result<Consistency> {
        let pods = self.running_users();
        let devices = sources
            .iter()
            .filter_map(|source| source.volume.path.metadata().ok());
        let writers = Writers::of(
            &pods,
            &Vec::from_iter(devices.map(|directory| directory.dev())),
        );
        let now = SystemTime::now();
        let activity = |file: &Metadata| {
            let is_open =
                writers.open.contains(&file.ino()) || writers.mapped.contains(&file.ino());
            match copying {
                Copying::InUse(age)
                    if !pods.is_empty() && (is_open || changed_since(file, now - age)) =>
                {
                    Activity::InUse
                }
                Copying::InUse(_) | Copying::Nothing => Activity::Quiet,
            }
        };
        let planned = sources.iter().map(|source| self.plan(source, &activity));
        let mut planned = planned.collect::<anyhow::Result<Vec<_>>>()?;

        let pass = Pass {
            mapped: &writers.mapped,
            deadline: Some(self.deadline),
            reserve: &self.reserve(),
            control: &self.control,
        };
        let mut stages = Vec::from_iter(planned.iter_mut().map(|(_, stage)| stage));
        stages.iter_mut().try_for_each(|stage| stage.sync(&pass))?;
        let mut consistency = self.settle(&mut stages, &pass)?;
        // A write to a mapping leaves no timestamp.
        if copying == Copying::Nothing && !writers.mapped.is_empty() {
            consistency = Consistency::Live;
        }

        for (copy, stage) in &mut planned {
            if purpose == Purpose::BeforeUpdate {
                copy.snapshot.consistency = consistency;
                copy.snapshot.update.clone_from(&copy.update);
                copy.snapshot.packed_record.clone_from(&copy.record);
            } else {
                copy.snapshot.consistency = Consistency::Incomplete;
            }
            let mut options = parent_options(copy, listing);
            options.extend(stage.excludes.arguments(&copy.directory.join(DATA)));
            let Snapshot { host, bytes, .. } = &copy.snapshot;
            restic.control.begin_transfer("uploading", host, *bytes);
            let directory = copy.directory.clone();
            let stored = copy.store(restic, &directory, &options);
            if matches!(stored, Err(restic::Error::Incomplete { .. })) {
                check_is_intact(stage)?;
            }
            stored?;
        }
        planned
            .iter()
            .try_for_each(|(_, stage)| check_is_intact(stage))?;
        Ok(consistency)
    }

    /// Removes what an attempt has left of the sources' copies.
    fn remove_copies(&self, sources: &[CopySource]) -> anyhow::Result<()> {
        let agent_dir = self.settings.agent_dir();
        for copy in LocalCopy::list(&agent_dir)? {
            let Snapshot { run, volume, .. } = &copy.snapshot;
            if sources
                .iter()
                .any(|own| own.update.id == *run && own.volume.name == *volume)
            {
                copy.remove(&agent_dir)?;
            }
        }
        Ok(())
    }
}

impl CopySource {
    /// For a copy that precedes no update.
    fn unrecorded(volume: &Volume) -> Self {
        Self {
            volume: volume.clone(),
            update: Update {
                id: random_id(),
                ..Update::default()
            },
            record: String::new(),
            upload: Upload::Never,
        }
    }
}

/// How much of an unfinished copy the disk has stored, once it has caught up.
fn stored_bytes(copy: &LocalCopy) -> anyhow::Result<u64> {
    rustix::fs::syncfs(std::fs::File::open(&copy.directory)?)?;
    let data = copy.directory.join(DATA);
    let survey = Stage::plan(&data, &data, &Excludes::default(), &|_| Activity::InUse)?;
    Ok(survey.bytes_to_copy())
}

fn is_comparison(snapshot: &Snapshot) -> bool {
    !snapshot.is_complete() && snapshot.update.is_none() && snapshot.time.is_zero()
}

/// Names the snapshot whose files restic need not read again. It would find none by itself, because each run has its own path.
fn parent_options(copy: &LocalCopy, listing: &Listing) -> Vec<String> {
    let is_own = |other: &&Snapshot| {
        other.volume == copy.snapshot.volume && other.node == copy.snapshot.node
    };
    // The files of an uploaded local copy have other inodes.
    let comparisons = listing
        .before_updates
        .iter()
        .filter(|other| is_comparison(other));
    let all = listing.snapshots.iter().chain(comparisons).filter(is_own);
    let Some(parent) = all.max_by_key(|other| other.uploaded) else {
        return Vec::new();
    };

    let mut options = vec![format!("--parent={}", parent.id)];
    // Since that comparison, the undo has held the volume, and has only given its files further names.
    let is_of_undo = copy
        .update
        .iter()
        .any(|update| update.kind == UpdateKind::PendingUndo);
    options.extend((is_comparison(parent) && is_of_undo).then(|| "--ignore-ctime".to_owned()));
    options
}

fn check_is_intact(stage: &Stage) -> Result<(), stage::Error> {
    if stage.is_intact()? {
        return Ok(());
    }
    Err(stage::Error::Changed)
}

/// Waits for no lock. What stays expires like any snapshot from before an update.
fn forget(restic: &Restic, snapshots: &[Snapshot]) {
    if snapshots.is_empty() {
        return;
    }
    let mut arguments = vec!["forget", "--quiet"];
    arguments.extend(snapshots.iter().map(|snapshot| snapshot.id.as_str()));
    let restic = Restic {
        lock_timeout: Duration::ZERO,
        ..restic.clone()
    };
    if let Err(error) = restic.run(&arguments) {
        tracing::warn!(%error, "cannot remove a snapshot that no undo needs");
    }
}
