//! The task that brings a static volume back after the restore of its cluster or namespace, while its Pods wait.
//!
//! A directory without files gets its snapshot. One with files is never replaced: its Pods may start, and the owner chooses if it
//! does not look like the snapshot's data.

use std::path::PathBuf;
use std::time::{SystemTime, UNIX_EPOCH};

use anyhow::Context as _;
use k8s_openapi::jiff::Timestamp;
use sampan_config::Settings;
use sampan_types::backup::RECOVER_IN_USE;
use sampan_types::keys::RECOVER;
use sampan_util::disk;
use sampan_volumes_backup_core::Volume;
use sampan_volumes_backup_core::plan::{PlanError, restore};
use sampan_volumes_backup_core::task::reply::Recovered;
use sampan_volumes_backup_core::task::{Captured, Extent, Outcome};
use sampan_volumes_backup_repository::blocking;
use sampan_volumes_backup_repository::restic::Restic;

use crate::TaskRun;
use crate::fetch::Directory;
use crate::single_file::FileKey;
use crate::static_volume::content::{self, Content};
use crate::static_volume::excludes::{self, Excludes};
use crate::static_volume::links;

impl TaskRun<'_> {
    pub(super) async fn recover_static(
        &self,
        volume: Volume,
        at: Option<Timestamp>,
        may_be_empty: bool,
        nested: Vec<PathBuf>,
    ) -> anyhow::Result<Outcome<Recovered>> {
        let choices = format!(
            "To use the repository's data, run `sudo sampan volume restore {} -n {}`; to go on with the directory as it is, run `sudo sampan kubectl annotate pv {} {RECOVER}-`",
            volume.claim.name, volume.claim.namespace, volume.name
        );
        let failure = |error: anyhow::Error| {
            let node = &self.worker.name;
            format!("on node {node}: {error:#}. {choices}")
        };

        let (pods, _) = self.running_pods(std::slice::from_ref(&volume)).await?;
        let may_run = !pods.is_empty() || volume.recovery() == Some(RECOVER_IN_USE);
        let surveyed = volume.clone();
        let survey = blocking(move || {
            links::restore(&surveyed)?;
            let outer = without_nested(surveyed, &nested)?;
            Ok((may_run || has_own_files(&outer)?, outer))
        });
        let (is_in_use, outer) = match survey.await {
            Ok(surveyed) => surveyed,
            Err(error) => return Ok(Outcome::failed(failure(error))),
        };

        let settings = self.worker.settings.clone();
        let recovered = async {
            let restic = self.restic().await?;
            let key = self.worker.key_for(&volume).await?;
            blocking(move || {
                if is_in_use {
                    return check_has_survived(&restic, &volume).map(|()| None);
                }
                fill(&restic, &settings, &outer, key, at, may_be_empty).map(Some)
            })
            .await
        };
        Ok(match recovered.await {
            Ok(captured) => Outcome::of(Recovered {
                captured: Vec::from_iter(captured),
                ..Recovered::default()
            }),
            Err(error) => Outcome {
                reply: Recovered {
                    is_in_use,
                    ..Recovered::default()
                },
                ..Outcome::failed(failure(error))
            },
        })
    }
}

/// Excludes the volumes inside this one that have files. Those are not its own, and their snapshots may be newer.
fn without_nested(mut outer: Volume, nested: &[PathBuf]) -> anyhow::Result<Volume> {
    for path in nested {
        let inner = Volume {
            path: path.clone(),
            ..outer.clone()
        };
        if !content::is_empty(&inner)? {
            excludes::add(&mut outer, path);
        }
    }
    Ok(outer)
}

/// Whether the directory has other files than those of a recovery that a crash has interrupted.
pub(crate) fn has_own_files(volume: &Volume) -> anyhow::Result<bool> {
    if volume.is_file() {
        return Ok(!content::is_empty(volume)?);
    }
    // Any other hostPath may be a single file or a socket too, which no snapshot holds.
    if disk::metadata(&volume.path)?.is_some_and(|found| !found.is_dir()) {
        return Ok(true);
    }
    if Directory::interrupted_fill(volume)?.is_some() {
        return Ok(false);
    }
    Ok(!Content::of(volume, UNIX_EPOCH)?.is_empty())
}

fn check_has_survived(restic: &Restic, volume: &Volume) -> anyhow::Result<()> {
    let copies = restic.copies(restic.list_verified()?);
    restore::has_snapshot(volume, &copies).known()?;
    let mut own = copies.of_lineage();
    let Some(last) = own.rfind(|snapshot| snapshot.volume == volume.name) else {
        return Ok(());
    };
    // Editors replace a single file and change its size. Its position tells whether it is older.
    anyhow::ensure!(
        volume.is_file() || Content::of(volume, SystemTime::from(last.time))?.resembles(last),
        "{} lacks the data of snapshot {} of {:.0}, or its disk is not mounted",
        volume.path.display(),
        last.short_id(),
        last.time
    );
    Ok(())
}

/// Restores the snapshot into a directory that is missing or has no files.
fn fill(
    restic: &Restic,
    settings: &Settings,
    volume: &Volume,
    key: Option<FileKey>,
    at: Option<Timestamp>,
    may_be_empty: bool,
) -> anyhow::Result<Captured> {
    content::check_is_mounted(volume)?;
    let copies = restic.copies(restic.list_verified()?);
    let Some(snapshot) = restore::recovery(volume, &copies, at, may_be_empty).known()? else {
        let warning = "the repository holds no snapshot of the claim, so its volume starts empty";
        return Ok(Captured {
            warning: Some(warning.to_owned()),
            ..Captured::default()
        });
    };

    content::check_is_no_bare_mount_point(volume)?;
    let filled = if let Some(key) = key {
        let file = Directory::single_file(&volume.name, &volume.path, key)?;
        let fetched = file.fetch(restic, snapshot, &Extent::default());
        fetched.and_then(|_| file.install(&snapshot.id, &volume.node).map(drop))
    } else {
        anyhow::ensure!(
            !snapshot.is_file,
            PlanError::SnapshotOfFile(snapshot.short_id().to_owned())
        );
        disk::create_dir(&volume.path, disk::EXECUTABLE)?;
        let excludes = Excludes::of(volume, settings, restic.repository.directory())?;
        let directory = Directory::new(&volume.name, &volume.path).in_place(excludes)?;
        directory.fill(restic, volume, snapshot)
    };
    filled.with_context(|| format!("cannot restore {}", volume.path.display()))?;
    Ok(Captured {
        snapshot: snapshot.clone(),
        ..Captured::default()
    })
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use sampan_data_dir::Scratch;

    use super::*;

    #[test]
    fn the_files_of_a_nested_volume_are_not_the_outer_ones() {
        let scratch = Scratch::create(&std::env::temp_dir(), "sampan-nested").unwrap();
        let mut volume = crate::tests::volume("data");
        volume.path = scratch.path.join("data");
        let nested = ["app/db", "cache"].map(|name| volume.path.join(name));
        for path in &nested {
            std::fs::create_dir_all(path).unwrap();
        }
        std::fs::write(nested[0].join("rows"), "").unwrap();
        assert!(has_own_files(&volume).unwrap());

        let outer = without_nested(volume, &nested).unwrap();
        assert!(!has_own_files(&outer).unwrap());
        assert!(!Excludes::of_owner(&outer).unwrap().covers("cache".as_ref()));
        std::fs::write(outer.path.join("app/settings"), "").unwrap();
        assert!(has_own_files(&outer).unwrap());
    }

    #[test]
    fn a_single_file_does_not_wait_for_a_snapshot() {
        let scratch = Scratch::create(&std::env::temp_dir(), "sampan-single-file").unwrap();
        let mut volume = crate::tests::volume("settings");
        volume.path = scratch.path.join("settings.ini");
        assert!(!has_own_files(&volume).unwrap());
        std::fs::write(&volume.path, "").unwrap();
        assert!(has_own_files(&volume).unwrap());
    }
}
