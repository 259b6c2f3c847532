//! `sampan app remove`: carries out a removal plan. Each step checks again that it loses no data, and can be repeated.

mod owners;
mod space;

use std::collections::{BTreeMap, BTreeSet};
use std::time::{Duration, Instant};

use anyhow::Context as _;
use sampan_api::Target;
use sampan_api::json::Json as _;
use sampan_client::{DeleteOptions, ListParams, ObjectKey, Propagation, Waiter, optional};
use sampan_message::{Title, command};
use sampan_volumes::claim_name;
use sampan_volumes_backup_core::Volume;
use sampan_volumes_backup_core::plan::namespace::SavedObject;
use sampan_volumes_backup_core::plan::removal::space::Backups;
use sampan_volumes_backup_core::plan::removal::{Disposal, RemovalPlan, Stage, uid};
use sampan_volumes_backup_core::schedule::Frequency;
use sampan_volumes_backup_core::update::workload;
use sampan_volumes_backup_core::workloads::target;
use serde_json::Value;

use crate::{AppContents, Operator};

/// How long a deletion may take beyond the grace period.
const DELETION_TIMEOUT: Duration = Duration::from_mins(3);

impl Operator {
    /// The app's provisioned volumes that another app reaches by a path, each with that app.
    pub async fn shared_by_path(
        &self,
        app: &AppContents,
    ) -> anyhow::Result<BTreeMap<String, String>> {
        let mut volumes = Volume::list(&self.client).await?;
        volumes.retain(|volume| !volume.is_static && app.claim_keys().contains(&volume.claim));
        let mut shared = BTreeMap::new();
        for (volume, users) in self.users_of(&volumes).await? {
            let other = users.iter().find(|user| {
                user.must_stop()
                    && user.mount.app != app.app
                    && user.mount.claim.as_ref() != Some(&volume.claim)
            });
            shared.extend(other.map(|user| (volume.claim.name, user.mount.app.to_string())));
        }
        Ok(shared)
    }

    /// Fails unless each volume that goes to the trash has a new snapshot, or has opted out. The others stay where they are,
    /// so their failure is a warning: a directory may have vanished.
    pub async fn back_up_for_removal(&self, plan: &RemovalPlan) -> anyhow::Result<()> {
        let claims = plan.app.claim_keys();
        let mut by_node = BTreeMap::<_, Vec<_>>::new();
        for (volume, frequency) in self.volumes().await? {
            let is_own = claims.contains(&volume.claim) || goes_to_trash(plan, &volume.claim);
            if is_own && frequency != Frequency::Never {
                by_node.entry(volume.node.clone()).or_default().push(volume);
            }
        }

        for mut volumes in by_node.into_values() {
            let Err(error) = self.capture(&volumes, &[]).await else {
                continue;
            };
            let count = volumes.len();
            volumes.retain(|volume| goes_to_trash(plan, &volume.claim));
            if volumes.len() == count {
                return Err(error);
            }
            if !volumes.is_empty() {
                self.capture(&volumes, &[]).await?;
            }
            self.console.note(&format!(
                "warning: a volume or directory that stays has got no new snapshot: {error:#}"
            ));
        }
        Ok(())
    }

    /// The volumes get their last snapshot once their Pods have ended.
    pub async fn remove(
        &self,
        plan: &RemovalPlan,
        backups: Backups,
        allows_loss: bool,
    ) -> anyhow::Result<()> {
        self.detach_claims(plan).await?;
        for objects in plan.deleted.chunk_by(|one, next| one.0 == next.0) {
            let stage = objects[0].0;
            let objects = Vec::from_iter(objects.iter().map(|(_, object)| object));
            if stage == Stage::Claims {
                self.wait_until_unused(&objects).await?;
                if backups == Backups::Taken {
                    self.back_up_for_removal(plan)
                        .await
                        .context("the volumes stay, because their last backup failed")?;
                }
                self.check_trash_space(plan, backups, allows_loss)
                    .await
                    .context("the volumes stay")?;
            }

            for object in &objects {
                self.delete_planned(plan, stage, object).await?;
            }
            for object in objects {
                self.wait_until_deleted(object).await?;
            }
        }
        self.check_trash(plan).await
    }

    /// Prints a line in place of the progress bar.
    pub fn note(&self, text: &str) {
        self.console.note(text);
    }

    async fn get_json(&self, target: &Target) -> anyhow::Result<Option<Value>> {
        let body = optional(self.client.get_raw(target).await)?;
        Ok(body.map(|body| serde_json::from_slice(&body)).transpose()?)
    }

    /// A cluster-wide object. An empty name is that of none.
    async fn get_named(&self, kind: &str, name: &str) -> anyhow::Result<Option<Value>> {
        if name.is_empty() {
            return Ok(None);
        }
        self.get_json(&target(kind, "", Some(name))?).await
    }

    /// The object as it is now, and not a later one of its name.
    async fn present(&self, object: &SavedObject) -> anyhow::Result<Option<Value>> {
        let found = self.get_json(&object.target).await?;
        Ok(found.filter(|found| found["metadata"]["uid"] == uid(object)))
    }

    async fn delete_planned(
        &self,
        plan: &RemovalPlan,
        stage: Stage,
        object: &SavedObject,
    ) -> anyhow::Result<()> {
        let Some(present) = self
            .present(object)
            .await?
            .filter(|found| !found.is_deleting())
        else {
            return Ok(());
        };
        anyhow::ensure!(
            self.is_as_planned(plan, object, &present).await?,
            "{} stays, because it has changed meanwhile",
            object.title()
        );

        let mut options = DeleteOptions::uid(uid(object));
        if stage == Stage::Workloads {
            options = options.propagation(Propagation::Foreground);
        }
        optional(self.client.delete_raw(&object.target, &options).await)
            .with_context(|| format!("cannot delete {}", object.title()))?;
        Ok(())
    }

    /// Whether the deletion of an object still does to the data what the owner has agreed to.
    async fn is_as_planned(
        &self,
        plan: &RemovalPlan,
        object: &SavedObject,
        present: &Value,
    ) -> anyhow::Result<bool> {
        Ok(match present.text("kind") {
            "PersistentVolumeClaim" => {
                let volume = self
                    .get_named("PersistentVolume", present.text("spec.volumeName"))
                    .await?;
                let class = volume
                    .as_ref()
                    .map_or("", |volume| volume.text("spec.storageClassName"));
                let class = self.get_named("StorageClass", class).await?;
                let disposal =
                    Disposal::of(&plan.app.app, present, volume.as_ref(), class.as_ref());
                plan.claims.get(object.name()) == Some(&disposal)
            }
            "PersistentVolume" => present.text("spec.persistentVolumeReclaimPolicy") == "Retain",
            "Namespace" => {
                let mut content = self.workloads(object.name()).await?;
                let all = ListParams::default();
                content.extend(
                    self.list_json("PersistentVolumeClaim", object.name(), &all)
                        .await?,
                );
                content.iter().all(|object| object.is_deleting())
            }
            _ => true,
        })
    }

    async fn wait_until_deleted(&self, object: &SavedObject) -> anyhow::Result<()> {
        let grace = ["spec.template.spec", "spec"]
            .map(|spec| object.saved.at(spec).int("terminationGracePeriodSeconds"));
        let timeout = DELETION_TIMEOUT + Duration::from_secs(grace[0].max(grace[1]).unsigned_abs());
        let began = Instant::now();
        let mut changes = Waiter::new(&self.client, object.target.clone());
        while self.present(object).await?.is_some() {
            anyhow::ensure!(
                began.elapsed() < timeout,
                "{} is still being deleted; see `{}`",
                object.title(),
                command!("sampan why")
            );
            self.phase(&format!("removing {}", object.title()));
            changes.wait().await;
        }
        Ok(())
    }

    /// An operator's Pods end after their owner, and a tool may have installed the app again.
    async fn wait_until_unused(&self, claims: &[&SavedObject]) -> anyhow::Result<()> {
        let began = Instant::now();
        for claim in claims {
            let namespace = claim.saved.namespace();
            let mut changes = Waiter::new(&self.client, target("Pod", namespace, None)?);
            loop {
                let all = self.workloads(namespace).await?;
                let Some(user) = all
                    .iter()
                    .find(|user| workload::uses_claim(user, claim.name()))
                else {
                    break;
                };
                let user = format!("{} {}", user.text("kind"), user.name());
                anyhow::ensure!(
                    began.elapsed() < DELETION_TIMEOUT,
                    "the volumes stay, because {user} uses {}",
                    claim.name()
                );
                self.phase(&format!("waiting for the end of {user}"));
                changes.wait().await;
            }
        }
        Ok(())
    }

    /// Waits until the nodes have moved the volumes, and names any that is not in the trash.
    async fn check_trash(&self, plan: &RemovalPlan) -> anyhow::Result<()> {
        let mut claims = Vec::from_iter(
            plan.claims
                .keys()
                .map(|name| ObjectKey::new(&plan.app.app.namespace, name)),
        );
        claims.retain(|claim| goes_to_trash(plan, claim));
        if claims.is_empty() {
            return Ok(());
        }
        let trashed = self.trash(&claims).await?.into_iter();
        let trashed = BTreeSet::from_iter(trashed.map(|entry| entry.claim));
        for claim in claims
            .iter()
            .map(claim_name)
            .filter(|claim| !trashed.contains(claim))
        {
            self.console.note(&format!(
                "warning: {claim} is not in the trash yet, or its disk was too full; see `{}`",
                command!("sampan volume trash"),
                claim = Title::of_key(&claim)
            ));
        }
        Ok(())
    }
}

fn goes_to_trash(plan: &RemovalPlan, claim: &ObjectKey) -> bool {
    claim.namespace == plan.app.app.namespace
        && plan.claims.get(&claim.name) == Some(&Disposal::Trash)
}
