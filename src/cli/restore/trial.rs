//! `sampan restore --trial`.

use std::path::Path;

use sampan_backup::Restore;
use sampan_backup::trial::{self, TrialClaim, TrialRecord, WAY_OUT};
use sampan_message::command;
use sampan_types::backup::TrialResult;
use sampan_volumes_backup_commands::trial as volumes;
use sampan_volumes_backup_commands::trial::{SavedClaim, VolumeTrial};

use super::Remote;
use crate::print;

const STORAGE: &str = "storage";
const LIMITS: &str = "this server is a TRIAL restore: it starts no Pod, accepts no node and sends nothing; objects show their state at the backup";

/// A trial in the place of a server would stop that server's cluster.
pub(super) fn check_is_spare(data_dir: &Path) -> anyhow::Result<()> {
    if trial::is_active(data_dir)? {
        return Ok(());
    }
    anyhow::ensure!(
        !sampan_util::disk::exists(&data_dir.join("server"))?
            && volumes::volume_directories(&data_dir.join(STORAGE))?.is_empty(),
        "nothing was changed: {} holds a server or its volumes; run the trial on a spare machine. `{}` tests the \
         backups from here",
        data_dir.display(),
        command!("sampan backup rehearse")
    );
    Ok(())
}

/// Before a restore replaces a trial.
pub(super) fn leave(data_dir: &Path) -> anyhow::Result<()> {
    if trial::is_active(data_dir)? {
        for path in volumes::set_aside(&data_dir.join(STORAGE))? {
            print::say(format_args!(
                "a volume of the trial is kept in {} until you remove it",
                path.display()
            ));
        }
    }
    Ok(())
}

pub(super) struct Trial {
    record: TrialRecord,
    /// In the order of the record.
    claims: Vec<SavedClaim>,
}

impl Trial {
    /// Marks the unpacked backup, so that no start of it is ever a real one.
    pub(super) fn stage(restore: &Restore, remote: Option<&Remote>) -> anyhow::Result<Self> {
        let manifest = &restore.verified.manifest;
        let origin = format!(
            "{} objects from the backup of server {}, taken {}",
            manifest.objects,
            manifest.server,
            jiff::Timestamp::from_second(manifest.created).unwrap_or_default()
        );
        let result = if remote.is_some() {
            TrialResult::Pending
        } else {
            TrialResult::Skipped {
                reason: "a backup file holds no volume data".to_owned(),
            }
        };
        let address = remote.map(|remote| remote.restic.repository.address.as_str());
        let claims = volumes::saved_claims(
            &|prefix| restore.objects(&|key| key.starts_with(prefix)),
            address,
        )?;
        let entries = claims.iter().map(|claim| TrialClaim {
            claim: claim.name.clone(),
            result: result.clone(),
        });
        let record = TrialRecord::new(origin, entries.collect());
        restore.make_trial(&record)?;
        Ok(Self { record, claims })
    }

    /// Restores the volumes. Fails if one cannot be.
    pub(super) fn run(mut self, remote: Option<&Remote>, data_dir: &Path) -> anyhow::Result<()> {
        print::say(LIMITS);
        if let Some(remote) = remote {
            let lineage = &remote.download.snapshot.cluster;
            let volumes =
                VolumeTrial::new(&remote.restic, lineage, remote.at, data_dir.join(STORAGE))?;
            for (index, claim) in self.claims.iter().enumerate() {
                print::warn(format_args!("reading the data of claim {}", claim.name));
                self.record.claims[index].result = volumes.run(claim);
                self.record.write(data_dir)?;
                print::say(&self.record.claims[index]);
            }
        }
        print::say(WAY_OUT);

        let has_failed = |claim: &&TrialClaim| matches!(claim.result, TrialResult::Failed { .. });
        let failures = self.record.claims.iter().filter(has_failed).count();
        anyhow::ensure!(
            failures == 0,
            "{failures} of {} volumes cannot be restored",
            self.claims.len()
        );
        Ok(())
    }
}

/// The lines of `sampan status` in a trial.
pub(crate) fn status(data_dir: &Path) -> Vec<String> {
    let mut lines = vec![LIMITS.to_owned()];
    match TrialRecord::read(data_dir) {
        Ok(record) => {
            lines.push(record.origin);
            lines.extend(record.claims.iter().map(ToString::to_string));
        }
        Err(error) => lines.push(format!("its results are unknown: {error:#}")),
    }
    lines.push(WAY_OUT.to_owned());
    lines.iter().map(|line| format!("trial: {line}")).collect()
}
