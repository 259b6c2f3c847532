//! The local copies of volumes from before an update. All of it blocks.
//!
//! A copy lies beside its volume. Its record in the agent directory is written first, and calls it incomplete until it is durable.

mod direct;

use std::fs::{self, File, Metadata};
use std::io;
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

use k8s_openapi::api::core::v1::Pod;
use sampan_client::pod;
use sampan_config::{Settings, VOLUME_WORK_DIRECTORY as WORK_DIRECTORY};
use sampan_types::backup::Consistency;
use sampan_util::disk;
use sampan_volumes::local_storage::trash::Trash;
use sampan_volumes_backup_core::snapshot::Snapshot;
use sampan_volumes_backup_core::update::record::Update;
use sampan_volumes_backup_core::{DATA, Volume, tag};
use sampan_volumes_backup_repository::control::{Control, Reserve};
use sampan_volumes_backup_repository::restic::{self, Call, Restic};
use serde::{Deserialize, Serialize};

use crate::capture;
use crate::freezer::{Frozen, PodCgroup, Writers};
use crate::single_file::{self, FileKey};
use crate::stage::entry::{Activity, unless_gone};
use crate::stage::source::Source;
use crate::stage::{self, Pass, Stage};
use crate::start::is_created_on_demand;
use crate::static_volume::excludes::Excludes;

pub(crate) use direct::Lack;

/// In the agent directory.
const RECORDS: &str = "update-copies";
const FORMAT: u64 = 1;
/// The end of the available time, which is left for the last pass and for the disk to store the copies.
const FINISH_TIME: Duration = Duration::from_secs(15);
/// For a Pod that is being deleted to end. After that it is paused instead.
const STOP_TIMEOUT: Duration = Duration::from_secs(15);
const STOP_POLL_INTERVAL: Duration = Duration::from_millis(200);
pub(crate) const TOO_SLOW: &str = "the copy would take over a minute";

#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub enum Upload {
    Pending,
    Done,
    /// The link is metered.
    Never,
}

#[derive(Debug, Clone, Serialize, Deserialize)]
pub struct LocalCopy {
    format: u64,
    /// Holds [`DATA`].
    pub directory: PathBuf,
    pub snapshot: Snapshot,
    /// The images that last ran on this data.
    images: Vec<String>,
    /// Version 0.5 recorded none.
    update: Option<Box<Update>>,
    /// The packed record of the data. Versions before 0.7 stored none.
    #[serde(default, skip_serializing_if = "String::is_empty")]
    record: String,
    pub upload: Upload,
}

impl LocalCopy {
    pub fn list(agent_dir: &Path) -> Result<Vec<Self>, disk::Error> {
        let mut files = disk::list(&agent_dir.join(RECORDS))?.unwrap_or_default();
        files.retain(|file| file.extension().is_some_and(|end| end == "json"));
        let read = |file: &PathBuf| {
            disk::read_record(file, FORMAT).unwrap_or_else(|error| {
                tracing::warn!(%error, "a copy from before an update cannot be used");
                None
            })
        };
        let mut copies: Vec<Self> = files.iter().filter_map(read).collect();
        let storage = agent_dir.with_file_name("storage").canonicalize();
        for copy in &mut copies {
            copy.snapshot.update.clone_from(&copy.update);
            copy.snapshot.packed_record.clone_from(&copy.record);
            // The data directory may have moved, with the copies in it.
            let name = copy.directory.file_name().unwrap_or_default();
            let moved = storage
                .as_ref()
                .map(|storage| storage.join(WORK_DIRECTORY).join(name));
            if let Ok(moved) = moved
                && matches!(disk::exists(&moved), Ok(true))
            {
                copy.directory = moved;
            }
        }
        Ok(copies)
    }

    fn record(&self, agent_dir: &Path) -> PathBuf {
        let Snapshot { run, volume, .. } = &self.snapshot;
        agent_dir.join(RECORDS).join(format!("{run}-{volume}.json"))
    }

    fn save(&self, agent_dir: &Path) -> io::Result<()> {
        disk::create_dir(&agent_dir.join(RECORDS), disk::PRIVATE_DIRECTORY)?;
        let text = serde_json::to_vec(self)?;
        Ok(disk::write(
            &self.record(agent_dir),
            disk::PRIVATE,
            &text[..],
        )?)
    }

    pub fn remove(mut self, agent_dir: &Path) -> anyhow::Result<()> {
        sampan_util::fstab::check_volume(&self.directory)?;
        // Half a copy must never be restored, and a full disk takes no new record.
        self.snapshot.consistency = Consistency::Incomplete;
        if self.save(agent_dir).is_err() {
            disk::remove(&self.record(agent_dir))?;
        }
        unless_gone(fs::remove_dir_all(&self.directory))?;
        Ok(disk::remove(&self.record(agent_dir))?)
    }

    /// The copied directory. A Pod that has the parent of a static volume mounted may have planted a link.
    pub(crate) fn data(&self) -> anyhow::Result<PathBuf> {
        let data = self.directory.join(DATA);
        anyhow::ensure!(
            data.canonicalize()? == data,
            "{} is behind a link",
            data.display()
        );
        Ok(data)
    }

    /// `key` is that of a single file.
    pub(crate) fn upload(
        mut self,
        restic: &Restic,
        agent_dir: &Path,
        key: Option<&FileKey>,
    ) -> anyhow::Result<()> {
        self.data()?;
        let encrypted = key
            .map(|key| key.encrypt(&self.directory, &restic.reserve))
            .transpose()?;
        let directory = encrypted.as_ref().unwrap_or(&self.directory).clone();
        self.store(restic, &directory, &[])?;
        encrypted.map(fs::remove_dir_all).transpose()?;
        self.upload = Upload::Done;
        Ok(self.save(agent_dir)?)
    }

    /// Has restic back up the [`DATA`] in `directory`, with further options.
    fn store(
        &mut self,
        restic: &Restic,
        directory: &Path,
        more: &[String],
    ) -> Result<(), restic::Error> {
        self.snapshot.cluster.clone_from(&restic.repository.cluster);
        let mut options = Vec::from(self.snapshot.arguments());
        options.extend_from_slice(more);
        options.extend(
            self.images
                .iter()
                .map(|image| format!("--tag={}", tag::encode(tag::IMAGE, image))),
        );
        let mut arguments = vec!["backup", "--json", DATA];
        arguments.extend(options.iter().map(String::as_str));
        restic.call(&Call {
            arguments: &arguments,
            directory: Some(directory),
            writes_to: restic.shared_disk(&self.directory),
            ..Call::default()
        })?;
        Ok(())
    }
}

/// A volume that is to be copied.
#[derive(Clone)]
pub(crate) struct CopySource {
    pub(crate) volume: Volume,
    pub(crate) update: Update,
    /// The packed record from before the update.
    pub(crate) record: String,
    pub(crate) upload: Upload,
}

/// Takes copies of one instant.
#[derive(Clone)]
pub(crate) struct CopyRun {
    pub(crate) settings: Settings,
    /// The Pods that still use the volumes.
    pub(crate) users: Vec<Pod>,
    pub(crate) max_pause: Duration,
    pub(crate) deadline: Instant,
    pub(crate) control: Control,
}

impl CopyRun {
    /// Returns a result for each source. One that is too large does not stop the others.
    pub(crate) fn take(&self, sources: &[CopySource]) -> Vec<anyhow::Result<Consistency>> {
        let is_stopping = |pod: &Pod| pod::is_being_deleted(pod) && self.running(pod).is_some();
        let began = Instant::now();
        while self.users.iter().any(is_stopping) && began.elapsed() < STOP_TIMEOUT {
            std::thread::sleep(STOP_POLL_INTERVAL);
        }

        let agent_dir = self.settings.agent_dir();
        let reserve = self.reserve();
        let writers = Writers::of(&self.running_users(), &[]);
        let pass = Pass {
            mapped: &writers.mapped,
            deadline: self.deadline.checked_sub(FINISH_TIME),
            reserve: &reserve,
            control: &self.control,
        };

        let mut all = Vec::from_iter(
            sources
                .iter()
                .map(|source| self.plan(source, &|_| Activity::InUse)),
        );
        let mut smallest_first = Vec::from_iter(&mut all);
        smallest_first.sort_by_key(|planned| match planned {
            Ok((_, stage)) => stage.bytes_to_copy(),
            Err(_) => 0,
        });
        for planned in smallest_first {
            let Ok((copy, stage)) = planned else { continue };
            if let Err(error) = stage.sync(&pass) {
                // Now, or the others would wait for the disk to store it.
                drop(fs::remove_dir_all(&copy.directory));
                *planned = Err(match error {
                    stage::Error::Deadline => anyhow::anyhow!(TOO_SLOW),
                    error => error.into(),
                });
            }
        }

        let mut stages = Vec::from_iter(all.iter_mut().flatten().map(|(_, stage)| stage));
        let settled = self.settle(&mut stages, &pass);
        let finish = |planned: anyhow::Result<(LocalCopy, Stage)>| {
            let (mut copy, stage) = planned?;
            copy.snapshot.has_logs = stage.has_logs();
            copy.snapshot.consistency = *settled
                .as_ref()
                .map_err(|error| anyhow::anyhow!("{error}"))?;
            rustix::fs::syncfs(File::open(&copy.directory)?)?;
            anyhow::ensure!(Instant::now() < self.deadline, TOO_SLOW);
            copy.save(&agent_dir)?;
            Ok(copy.snapshot.consistency)
        };
        all.into_iter().map(finish).collect()
    }

    fn reserve(&self) -> Reserve {
        let mut reserve = Reserve::of(&self.settings);
        let trashed = Trash::new(&self.settings.agent_dir()).list();
        reserve.spare_trash(trashed.into_iter().map(|entry| entry.path()));
        reserve
    }

    /// The Pod's cgroup, if that has more than the one process of its sandbox.
    fn running(&self, pod: &Pod) -> Option<PodCgroup> {
        PodCgroup::find(&self.settings.agent_dir(), pod::uid(pod))
            .filter(|cgroup| cgroup.processes().len() > 1)
    }

    fn running_users(&self) -> Vec<PodCgroup> {
        self.users
            .iter()
            .filter_map(|pod| self.running(pod))
            .collect()
    }

    fn plan(
        &self,
        source: &CopySource,
        activity: &dyn Fn(&Metadata) -> Activity,
    ) -> anyhow::Result<(LocalCopy, Stage)> {
        let CopySource {
            volume,
            update,
            record,
            upload,
        } = source;
        let agent_dir = self.settings.agent_dir();
        sampan_util::fstab::check_volume(&volume.path)?;
        // A directory that the update adds. The kubelet would create it a moment later.
        let is_new = is_created_on_demand(volume) && volume.status().last_success.is_none();
        if is_new && disk::entry(&volume.path)?.is_none() {
            disk::create_dir(&volume.path, disk::EXECUTABLE)?;
        }
        let (original, work) = capture::locate(volume, &agent_dir)?;
        disk::create_dir(&work, disk::PRIVATE_DIRECTORY)?;
        anyhow::ensure!(work.canonicalize()? == work, "{} is a link", work.display());
        let excludes = if volume.is_static {
            Excludes::of(volume, &self.settings, None)?
        } else {
            Excludes::default()
        };

        let id = crate::fetch::checked(&update.id)?;
        let directory = work.join(format!("update-{id}-{}", volume.name));
        let target = single_file::path_in(&directory, volume);
        let files = Source::of(volume, &original, &agent_dir);
        let stage = Stage::plan(files, &target, &excludes, activity)?;
        let common = Snapshot {
            time: update.time,
            run: id.to_owned(),
            is_before_update: true,
            ..Snapshot::default()
        };
        let copy = LocalCopy {
            format: FORMAT,
            directory,
            snapshot: capture::describe(volume, &stage, common),
            images: update.before.values().map(|image| image.pinned()).collect(),
            update: Some(Box::new(update.clone())),
            record: record.clone(),
            upload: *upload,
        };
        copy.save(&agent_dir)?;
        disk::create_dir(&target.with_file_name(""), disk::PRIVATE_DIRECTORY)?;
        Ok((copy, stage))
    }

    /// Brings the copies up to date while the Pods are paused, or else as well as it can.
    fn settle(
        &self,
        stages: &mut [&mut Stage],
        first: &Pass<'_>,
    ) -> Result<Consistency, stage::Error> {
        // A Pod may have started during the first pass.
        let pods = self.running_users();
        let needs_pause = !pods.is_empty() && !stages.is_empty();
        // Returns whether nothing has written meanwhile.
        let mut sync = |deadline: Instant| -> Result<bool, stage::Error> {
            let writers = Writers::of(&pods, &[]);
            let pass = Pass {
                mapped: &writers.mapped,
                deadline: Some(deadline),
                ..*first
            };
            let before = digests(stages)?;
            stages.iter_mut().try_for_each(|stage| stage.sync(&pass))?;
            Ok(digests(stages)? == before)
        };

        let limit = self
            .max_pause
            .min(self.deadline.saturating_duration_since(Instant::now()));
        if needs_pause
            && let Ok(frozen) = Frozen::freeze(&pods, limit, &self.settings.agent_dir())
            && matches!(sync(frozen.began + limit), Ok(true))
            && frozen.began.elapsed() < limit
        {
            return Ok(Consistency::Frozen);
        }
        if sync(self.deadline)? && !needs_pause {
            return Ok(Consistency::Stopped);
        }
        Ok(Consistency::Live)
    }
}

fn digests(stages: &[&mut Stage]) -> io::Result<Vec<u64>> {
    stages.iter().map(|stage| stage.digest()).collect()
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use super::*;

    #[test]
    fn format_1_is_read() {
        let text = r#"{"format":1,"directory":"/c","images":["web@sha256:1"],"upload":"never",
        "snapshot":{"claim":"a/b","run":"1f","volume":"pvc-1","consistency":"stopped","isBeforeUpdate":true}}"#;
        let read: LocalCopy = disk::parse_record("copy", text, FORMAT).unwrap();
        assert!(read.snapshot.is_complete() && read.snapshot.is_before_update);
        assert_eq!(read.upload, Upload::Never);
    }
}
