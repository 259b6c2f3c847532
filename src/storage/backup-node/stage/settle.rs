//! The last pass over the stages of a Pod's volumes, which makes them of one instant.
//!
//! The databases come first, and may take longer than the rest. If the pause ends before the rest is copied, they stay as they
//! were copied, and only the other files are live. SQLite under its checkpoint lock is whole without any pause.

use std::io;
use std::path::Path;
use std::time::{Duration, Instant};

use k8s_openapi::jiff::Timestamp;
use sampan_message::{Untrusted, command};
use sampan_volumes_backup_core::Volume;
use sampan_volumes_backup_core::schedule::{TORN, pause};
use sampan_volumes_backup_repository::control::{Control, Reserve};

use super::database::Database;
use super::{Error, Pass, Stage};
use crate::freezer::{Frozen, PodCgroup, Writers};

#[derive(Debug, Clone, Copy)]
pub(crate) struct PauseLimits {
    pub(crate) ordinary: Duration,
    /// If a database needs it. No shorter than the other.
    pub(crate) database: Duration,
}

impl PauseLimits {
    pub(crate) fn of(ordinary: Duration, volumes: &[Volume]) -> Self {
        let shortest = volumes.iter().map(pause::of_databases).min().flatten();
        Self {
            ordinary,
            database: shortest.unwrap_or_default().max(ordinary),
        }
    }
}

/// Why stages are not of one instant.
#[derive(Debug, Clone, thiserror::Error)]
pub(crate) enum LiveCause {
    #[error(
        "the Pod would have been paused for more than {0:?}; see `sampan backup setup --max-pause`"
    )]
    TooLong(Duration),
    #[error("the Pod has no cgroup that can be frozen")]
    NoFreezer,
    #[error("cannot freeze the Pod: {0}")]
    NotFrozen(String),
    #[error("a process outside the claim's Pods was writing to the volume")]
    OutsideWriter,
    #[error("there is not enough free space to copy the files that change")]
    NoSpaceForChanges,
    #[error("the files in use could not be copied: {0}")]
    NoSpace(String),
}

impl LiveCause {
    /// Why the backup of a volume with this database has failed, and the cure.
    pub(crate) fn explain(&self, database: &Database) -> String {
        let cure = match self {
            Self::TooLong(limit) => format!(
                "it needs a pause of more than {limit:?}. Allow a longer one with `{}`, or keep the volume on XFS or btrfs, where the pause is short",
                command!(
                    "sampan backup setup --max-pause {}",
                    format!("{}m", (limit.as_secs() / 12).max(5))
                )
            ),
            Self::NoFreezer | Self::NotFrozen(_) => {
                format!("{self}. Stop the app for its backup")
            }
            Self::OutsideWriter => format!("{self}. Stop that process for the backup"),
            Self::NoSpaceForChanges | Self::NoSpace(_) => {
                format!("{self}. Free space on its disk, or stop the app for its backup")
            }
        };
        let path = Path::new(".").join(&database.path);
        format!(
            "the {} database at {} {TORN}: {cure}",
            database.program,
            Untrusted::new(&path.to_string_lossy())
        )
    }
}

pub(crate) struct Settled {
    pub(crate) time: Timestamp,
    pub(crate) pause: Duration,
    pub(crate) live_because: Option<LiveCause>,
}

pub(crate) struct Settler<'a> {
    pub(crate) pods: &'a [PodCgroup],
    /// A Pod runs whose cgroup was not found.
    pub(crate) lacks_freezer: bool,
    pub(crate) limits: PauseLimits,
    pub(crate) agent_dir: &'a Path,
    pub(crate) reserve: &'a Reserve,
    pub(crate) control: &'a Control,
}

impl Settler<'_> {
    pub(crate) fn settle(
        &self,
        stages: &mut [Stage],
        writers: &mut Writers,
    ) -> Result<Settled, Error> {
        let settled = self.sync_frozen(stages, writers)?;
        if settled.live_because.is_some() {
            self.sync(stages, writers)?;
            for stage in stages {
                if stage.has_outdated_log()? {
                    stage.sync(&self.pass(writers, None))?;
                }
            }
        }
        Ok(settled)
    }

    /// A pass while the Pods run.
    pub(crate) fn sync(&self, stages: &mut [Stage], writers: &Writers) -> Result<(), Error> {
        let pass = self.pass(writers, None);
        stages.iter_mut().try_for_each(|stage| stage.sync(&pass))
    }

    fn pass<'a>(&'a self, writers: &'a Writers, deadline: Option<Instant>) -> Pass<'a> {
        Pass {
            mapped: &writers.mapped,
            deadline,
            reserve: self.reserve,
            control: self.control,
        }
    }

    fn limit(&self, stages: &[Stage]) -> Duration {
        let unlocked = Vec::from_iter(stages.iter().flat_map(|stage| stage.databases.unlocked()));
        if unlocked.is_empty() || unlocked.iter().any(|database| database.has_peers) {
            return self.limits.ordinary;
        }
        self.limits.database
    }

    fn sync_frozen(&self, stages: &mut [Stage], writers: &mut Writers) -> Result<Settled, Error> {
        let unfrozen = |cause, pause| Settled {
            time: Timestamp::now(),
            pause,
            live_because: Some(cause),
        };
        if self.lacks_freezer {
            return Ok(unfrozen(LiveCause::NoFreezer, Duration::ZERO));
        }
        let limit = self.limit(stages);
        let frozen =
            (!self.pods.is_empty()).then(|| Frozen::freeze(self.pods, limit, self.agent_dir));
        let frozen = match frozen.transpose() {
            Ok(frozen) => frozen,
            Err(error) if error.kind() == io::ErrorKind::TimedOut => {
                return Ok(unfrozen(LiveCause::TooLong(limit), limit));
            }
            Err(error) => {
                let cause = LiveCause::NotFrozen(error.to_string());
                return Ok(unfrozen(cause, Duration::ZERO));
            }
        };

        let time = Timestamp::now();
        writers.add_mapped(self.pods);
        let began = frozen.as_ref().map(|frozen| frozen.began);
        let live_because = self.sync_in_order(stages, writers, began, limit)?;
        Ok(Settled {
            time,
            pause: began.map(|began| began.elapsed()).unwrap_or_default(),
            live_because,
        })
    }

    /// The Pods, if there are any, are frozen from `began` until `limit` after that.
    fn sync_in_order(
        &self,
        stages: &mut [Stage],
        writers: &Writers,
        began: Option<Instant>,
        limit: Duration,
    ) -> Result<Option<LiveCause>, Error> {
        let is_late = |deadline: Option<Instant>| deadline.is_some_and(|end| Instant::now() >= end);
        let before = digests(stages, Stage::digest)?;

        let end = began.map(|began| began + limit);
        let databases_before = digests(stages, Stage::unlocked_digest)?;
        let pass = self.pass(writers, end);
        let synced = stages
            .iter_mut()
            .try_for_each(|stage| stage.sync_databases(&pass));
        let are_still = digests(stages, Stage::unlocked_digest)? == databases_before;
        if !is_finished(synced)? || is_late(end) {
            return Ok(Some(LiveCause::TooLong(limit)));
        }
        if are_still {
            stages.iter_mut().for_each(Stage::pin_databases);
        }

        let end = end.map(|end| end.min(Instant::now() + self.limits.ordinary));
        let pass = self.pass(writers, end);
        let synced = stages.iter_mut().try_for_each(|stage| stage.sync(&pass));
        let is_still = is_finished(synced)? && digests(stages, Stage::digest)? == before;
        if is_late(end) {
            return Ok(Some(LiveCause::TooLong(self.limits.ordinary)));
        }
        Ok((!is_still).then_some(LiveCause::OutsideWriter))
    }
}

/// False if the pass has met its deadline.
fn is_finished(synced: Result<(), Error>) -> Result<bool, Error> {
    match synced {
        Err(Error::Deadline) => Ok(false),
        synced => synced.map(|()| true),
    }
}

fn digests(stages: &[Stage], digest: fn(&Stage) -> io::Result<u64>) -> io::Result<Vec<u64>> {
    stages.iter().map(digest).collect()
}
