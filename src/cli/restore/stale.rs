//! What `sampan restore --from` does about the volume directories that the machine still has.

use std::path::Path;

use sampan_backup::Restore;
use sampan_config::Settings;
use sampan_volumes_backup_commands::stale;
use sampan_volumes_backup_commands::trial::{SavedClaim, saved_claims};

use super::{Remote, Request};
use crate::print;

/// The claims whose directories give way to newer snapshots.
pub(super) struct StaleCheck<'a> {
    remote: &'a Remote,
    claims: Vec<SavedClaim>,
    /// The server that took the backup.
    taker: String,
}

impl<'a> StaleCheck<'a> {
    /// `None` unless the restore is meant to bring the newest data.
    pub(super) fn stage(restore: &Restore, request: &Request<'a>) -> Option<Self> {
        let remote = request
            .remote
            .filter(|remote| remote.at.is_none() && !request.is_trial)?;
        let claims = saved_claims(
            &|prefix| restore.objects(&|key| key.starts_with(prefix)),
            Some(&remote.restic.repository.address),
        );
        Some(Self {
            remote,
            claims: claims.inspect_err(warn).ok()?,
            taker: restore.verified.manifest.server.clone(),
        })
    }

    /// Runs after the restore of the objects, before the server starts.
    pub(super) fn run(self, settings: &Settings, data_dir: &Path) {
        let settings = Settings {
            data_dir: data_dir.to_owned(),
            ..settings.clone()
        };
        let node = sampan_data_dir::stored_node_name(&settings).unwrap_or(self.taker);
        let lineage = &self.remote.download.snapshot.cluster;
        let report = |line| print::warn(format_args!("sampan: {line}"));
        if let Err(error) =
            stale::set_aside(&self.remote.restic, lineage, &self.claims, &node, report)
        {
            warn(&error);
        }
    }
}

/// The server compares them again, and then reports those that are behind.
fn warn(error: &anyhow::Error) {
    print::warn(format_args!(
        "sampan: warning: cannot compare this machine's volumes with their snapshots: {error:#}"
    ));
}
