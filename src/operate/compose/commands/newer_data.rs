//! Says where the newer data is before `up` starts an app on an empty or outdated directory.

use sampan_types::backup::NewerSnapshot;
use sampan_util::text::shell_word;
use sampan_volumes_backup_commands::{self as data, file_title};
use sampan_volumes_backup_core::Volume;

use super::Session;
use super::facts::Survey;
use crate::model::Project;
use crate::plan::Plan;

impl Session {
    /// The app starts all the same, because owners also wipe data on purpose.
    pub(super) async fn warn_of_newer_data(&self, project: &Project, plan: &Plan, survey: &Survey) {
        let claims = plan.claims.iter().filter(|claim| claim.volume.is_some());
        let claims = claims.map(|claim| (claim.name.as_str(), survey.claim(&claim.name).is_none()));
        match data::check_start(&self.admin.cluster, &self.admin.tasks, &self.namespace, &Vec::from_iter(claims)).await {
            Ok(behind) => {
                for (volume, newer) in behind {
                    self.warn(&describe(&file_title(&project.directory, &volume.path), &volume, &newer));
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
