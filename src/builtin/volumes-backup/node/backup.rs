//! The task that takes snapshots of a Pod's volumes.

use std::collections::BTreeMap;
use std::time::Duration;

use super::TaskRun;
use crate::capture::{self, Request};
use crate::local_storage::claim::ClaimTemplate;
use crate::repository::{blocking, lineage, unless_forbidden};
use crate::task::Outcome;
use crate::{deadline, static_volume};

impl TaskRun<'_> {
    pub(super) async fn back_up(
        &self,
        names: &[String],
        max_pause: Duration,
    ) -> anyhow::Result<Outcome> {
        lineage::await_branch(&self.worker.settings).await?;
        let restic = self.restic().await?;
        let mut volumes = Vec::new();
        let mut claims = BTreeMap::new();
        let mut excludes = Vec::new();
        for name in names {
            let volume = self.own_volume(name).await?;
            let claim = self
                .client
                .get(volume.claim.namespace(), &volume.claim.name)
                .await;
            claims.extend(
                unless_forbidden(claim)?.map(|claim| (name.clone(), ClaimTemplate::of(&claim))),
            );
            excludes.push(
                self.excludes(&volume, static_volume::check_is_present)
                    .await?,
            );
            volumes.push(volume);
        }

        let (pods, lacks_freezer) = self.running_pods(&volumes).await?;
        let paths = Vec::from_iter(volumes.iter().map(|volume| volume.path.clone()));
        let request = Request {
            volumes,
            claims,
            excludes,
            pods,
            lacks_freezer,
            max_pause,
            revision: self.revision,
            agent_dir: self.worker.settings.agent_dir(),
        };
        let capture = blocking(move || {
            for volume in &request.volumes {
                capture::remove_leftovers(&volume.path);
            }
            capture::capture(&request, &restic)
        });

        // The task's end cancels a capture that is given up.
        Ok(Outcome {
            captured: deadline::watch(&paths, capture).await??,
            ..Outcome::default()
        })
    }
}
