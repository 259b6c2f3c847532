//! Says where the newer data is before `up` or `start` starts an app on an empty or outdated directory.

use std::path::Path;

use sampan_api::json::Json as _;
use sampan_types::backup::NewerSnapshot;
use sampan_types::keys;
use sampan_util::text::shell_word;
use sampan_volumes_backup_commands::{self as data, file_title};
use sampan_volumes_backup_core::Volume;
use serde_json::Value;

use super::Session;
use super::api::named_claims;
use super::error::Result;
use super::facts::Survey;
use super::originals::bind_source;
use crate::model::Project;
use crate::plan::Plan;

impl Session {
    /// The app starts all the same, because owners also wipe data on purpose.
    pub(super) async fn warn_of_newer_data(&self, project: &Project, plan: &Plan, survey: &Survey) {
        let claims = plan.claims.iter().filter(|claim| claim.volume.is_some());
        let claims = claims.map(|claim| (claim.name.as_str(), survey.claim(&claim.name).is_none()));
        self.check_start(&project.directory, &Vec::from_iter(claims))
            .await;
    }

    /// Like [`Self::warn_of_newer_data`], for the bind mounts of workloads that exist.
    pub(super) async fn warn_of_wiped_data(&self, workloads: &[&Value]) -> Result<()> {
        let mounted = Vec::from_iter(workloads.iter().copied().flat_map(named_claims));
        let live = self.list("PersistentVolumeClaim").await?;
        let claims = live
            .iter()
            .filter(|claim| bind_source(claim).is_some() && mounted.contains(&claim.name()));
        let claims = Vec::from_iter(claims.map(|claim| (claim.name(), false)));
        let record = self.record().await?;
        let directory = record
            .annotation(keys::COMPOSE_DIRECTORY)
            .unwrap_or_default();
        self.check_start(Path::new(directory), &claims).await;
        Ok(())
    }

    /// `claims` are names, each with whether the claim is new.
    async fn check_start(&self, directory: &Path, claims: &[(&str, bool)]) {
        match data::check_start(&self.admin.cluster, &self.admin.tasks, &self.namespace, claims).await {
            Ok(behind) => {
                for (volume, newer) in behind {
                    self.warn(&describe(&file_title(directory, &volume.path), &volume, &newer));
                }
            }
            Err(error) => self.warn(&format!(
                "cannot tell whether the backups have newer data than the project's directories: {error:#}"
            )),
        }
    }
}

fn describe(title: &str, volume: &Volume, newer: &NewerSnapshot) -> String {
    format!(
        "{title} on node {} is empty or out of date, and the backups have newer data: {}",
        volume.node,
        newer.advice(&volume.claim.namespace, &shell_word(title))
    )
}
