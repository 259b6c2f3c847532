//! What `sampan volume` does differently for a replicated volume.
//!
//! Data is never replaced inside a ReplicatedVolume. A new one is filled and the PersistentVolume is made to refer to it, which
//! sends the old one to the trash.

mod convert;
mod promote;

use std::time::{Duration, Instant};

use k8s_openapi::api::core::v1::PersistentVolume;
use sampan_client::{DeleteOptions, ObjectKey, Patch, Waiter, crd};
use sampan_message::{Command, Title, command};
use sampan_replication::host::data_path;
use sampan_types::keys;
use sampan_types::replicated::{Phase, ReplicatedVolume, Spec};
use sampan_volumes::claim_name;
use sampan_volumes::local_storage::trash::TrashedVolume;
use sampan_volumes_backup_core::plan::source::Source;
use sampan_volumes_backup_core::task::Destination;
use sampan_volumes_backup_core::{Volume, random_id};
use sampan_volumes_replicated as replicated;
use sampan_volumes_replicated::storage_in;
use serde_json::{Value, json};

use crate::hold::{Hold, authored};
use crate::{Operator, RestoredVolume};

/// Longer than the controller waits before it tries another node.
const MOUNT_TIMEOUT: Duration = Duration::from_mins(7);
/// The states on the way read like faults, so only one that lasts is shown.
const MESSAGE_DELAY: Duration = Duration::from_secs(15);

/// The cluster has no two nodes that can hold a replicated volume.
#[derive(Debug, thiserror::Error)]
#[error("{0}")]
struct NoPlacement(String);

impl Operator {
    /// Moves replicated volumes without a repository. Their Pods run until the node has a current copy of each.
    pub(super) async fn switch_over(
        &self,
        mut hold: Hold,
        volumes: &[Volume],
        to: &str,
        command: &str,
    ) -> anyhow::Result<Vec<RestoredVolume>> {
        let names = Vec::from_iter(volumes.iter().filter_map(Volume::replicated));
        for name in &names {
            self.change_spec(name, json!({"moveTo": to})).await?;
        }
        let is_there = |volume: &ReplicatedVolume| {
            anyhow::ensure!(
                volume.primary() == Some(to) || volume.spec.move_to.is_some(),
                "node {to} cannot hold a copy: it has failed to, or the quorum depends on it"
            );
            Ok(volume.primary() == Some(to))
        };
        for name in &names {
            let has_copy = |volume: &ReplicatedVolume| {
                volume
                    .state()
                    .is_some_and(|state| state.in_sync && state.assignment.standby.node == to)
            };
            self.wait_for(name, |volume| Ok(is_there(volume)? || has_copy(volume)))
                .await?;
        }

        self.stop_pods(&mut hold, volumes, command, &[]).await?;
        let mut all = Vec::new();
        for name in names {
            self.wait_for(name, is_there).await?;
            let volume = self.mounted(name).await?;
            // A failover or a forced switchover leaves the standby behind.
            let source = if volume.state().is_some_and(|state| state.in_sync) {
                "all of its data"
            } else {
                "all that had been flushed"
            };
            sampan_volumes_backup_core::annotate(
                &self.client,
                &volume.spec.persistent_volume,
                json!({keys::VOLUME_NODE: to}),
            )
            .await?;
            all.push(placed(&volume.spec.claim, &volume, source.to_owned()));
        }
        self.start_pods(hold).await?;
        Ok(all)
    }

    /// A ReplicatedVolume with the source's data, while the claim's Pods still run. `None` if the cluster cannot have
    /// one now, which must not withhold the data.
    pub(super) async fn fill_replicated(
        &self,
        spec: Spec,
        claim: &ObjectKey,
        source: &Source,
    ) -> anyhow::Result<Option<(ReplicatedVolume, RestoredVolume)>> {
        if let Some(name) = source.replicated() {
            let volume = self.client.get(None, name).await?;
            let placed = placed(&claim_name(claim), &volume, self.describe(source));
            return Ok(Some((volume, placed)));
        }

        let volume = match self.create_replicated(spec).await {
            Err(error) if error.is::<NoPlacement>() => {
                self.console.note(&format!(
                    "warning: claim {} is restored with only ONE copy: {error}. Later, use `{}`",
                    Title::of(&claim.namespace, &claim.name),
                    command!("sampan volume convert")
                ));
                return Ok(None);
            }
            created => created?,
        };
        let node = volume.primary().unwrap_or_default();
        let destination = Destination {
            volume: volume.name().to_owned(),
            namespace: claim.namespace.clone(),
            claim: claim.name.clone(),
            keeps_path: false,
        };
        let damage = self.fetch(node, &destination, source).await?;
        // Whatever was fetched is all of the new volume.
        let snapshot = source.snapshot().cloned();
        self.run(
            node,
            Source::whole(snapshot.clone().unwrap_or_default()).install_action(destination),
        )
        .await?;
        let placed = RestoredVolume {
            snapshot,
            damage,
            ..placed(&claim_name(claim), &volume, self.describe(source))
        };
        Ok(Some((volume, placed)))
    }

    /// The replacement of a PersistentVolume.
    pub(super) async fn referring_to(
        &self,
        old: &Volume,
        new: &ReplicatedVolume,
    ) -> anyhow::Result<PersistentVolume> {
        // Anew, for its hold and its latest status.
        let old = self.volume_of(&old.claim).await?.object;
        let mut persistent = PersistentVolume {
            metadata: authored(&old.metadata),
            spec: old.spec,
            status: None,
        };
        persistent
            .metadata
            .annotations
            .get_or_insert_default()
            .remove(keys::RECOVER);
        replicated::refer(&mut persistent, new);
        Ok(persistent)
    }

    async fn create_replicated(&self, spec: Spec) -> anyhow::Result<ReplicatedVolume> {
        // What an interrupted command has left would take the space.
        let present = Volume::get(&self.client, &spec.persistent_volume).await?;
        for old in crd::list::<ReplicatedVolume>(&self.client).await? {
            let is_unused = old.status.phase == Phase::Pending
                && present.as_ref().and_then(Volume::replicated) != Some(old.name());
            if is_unused && old.spec.persistent_volume == spec.persistent_volume {
                self.delete_replicated(old.name()).await?;
            }
        }

        let volume = replicated::new_volume(
            &random_id(),
            Spec {
                awaits_data: true,
                ..spec
            },
        );
        crd::define_and_create(&self.client, &volume).await?;
        let mounted = self.mounted(volume.name()).await;
        if mounted.is_err() {
            drop(self.delete_replicated(volume.name()).await);
        }
        mounted
    }

    async fn mounted(&self, name: &str) -> anyhow::Result<ReplicatedVolume> {
        let began = Instant::now();
        self.wait_for(name, |volume| {
            let message = &volume.status.message;
            anyhow::ensure!(
                volume.state().is_some() || message.is_empty(),
                NoPlacement(message.clone())
            );
            anyhow::ensure!(
                began.elapsed() < MOUNT_TIMEOUT,
                NoPlacement(format!("the replicated volume is not ready: {message}"))
            );
            Ok(volume.state().is_some_and(|state| state.is_mounted()))
        })
        .await
    }

    async fn wait_for(
        &self,
        name: &str,
        is_done: impl Fn(&ReplicatedVolume) -> anyhow::Result<bool>,
    ) -> anyhow::Result<ReplicatedVolume> {
        let (mut message, mut since) = (String::new(), Instant::now());
        let mut waiter = Waiter::of::<ReplicatedVolume>(&self.client, None, Some(name));
        loop {
            let volume: ReplicatedVolume = self.client.get(None, name).await?;
            if is_done(&volume)? {
                return Ok(volume);
            }
            let status = volume.status;
            let latest = match status.remedy.filter(|_| status.stuck) {
                Some(command) => format!(
                    "{}; `{}` forces it",
                    status.message,
                    Command::stored(&command)
                ),
                None => status.message,
            };
            if latest != message {
                message = latest;
                since = Instant::now();
            }
            match !message.is_empty() && since.elapsed() > MESSAGE_DELAY {
                true => self.phase(&format!("waiting for the replicated volume: {message}")),
                false => self.phase("waiting for the replicated volume"),
            }
            waiter.wait().await;
        }
    }

    async fn change_spec(&self, name: &str, spec: Value) -> anyhow::Result<()> {
        Ok(self
            .client
            .patch::<ReplicatedVolume>(None, name, &Patch::Merge(json!({"spec": spec})))
            .await
            .map(drop)?)
    }

    pub(super) async fn delete_replicated(&self, name: &str) -> anyhow::Result<()> {
        Ok(self
            .client
            .delete::<ReplicatedVolume>(None, name, &DeleteOptions::default())
            .await?)
    }

    /// Deletes a volume of the trash. One that was deleted while it was in use cannot be deleted again, so it gets its last phase.
    pub(super) async fn purge_replicated(&self, name: &str) -> anyhow::Result<()> {
        let mut volume: ReplicatedVolume = self.client.get(None, name).await?;
        if volume.metadata.deletion_timestamp.is_none() {
            return self.delete_replicated(name).await;
        }
        anyhow::ensure!(
            matches!(volume.status.phase, Phase::Trashed | Phase::Deleting),
            "volume {name} is no longer in the trash"
        );
        volume.status.phase = Phase::Deleting;
        self.client.update(&volume).await?;
        Ok(())
    }

    pub(super) fn note_trashed(&self, name: &str) {
        self.console.note(&format!(
            "the former volume {name} keeps its space until `{}`; run `{}` now, because earlier backups of the cluster refer to it",
            command!("sampan volume trash --empty"),
            command!("sampan backup")
        ));
    }

    pub(super) async fn replicated_trash(&self) -> anyhow::Result<Vec<TrashedVolume>> {
        let entry = |volume: ReplicatedVolume| {
            Some(TrashedVolume {
                volume: volume.name().to_owned(),
                node: volume.primary()?.to_owned(),
                origin: data_path(volume.name()),
                deleted: volume
                    .status
                    .trashed_at
                    .clone()
                    .filter(|_| {
                        volume.status.phase == Phase::Trashed
                            && !replicated::is_deletion_wanted(&volume)
                    })?
                    .0,
                claim: volume.spec.claim,
                storage_class: volume.spec.storage_class,
                capacity: replicated::quantity(volume.status.bytes),
                template: serde_json::from_value(volume.status.claim_template).ok(),
                persistent_volume: Some(volume.spec.persistent_volume),
                is_replaced: volume.status.replaced,
                is_kept: volume.status.kept,
                ..TrashedVolume::default()
            })
        };
        Ok(crd::list::<ReplicatedVolume>(&self.client)
            .await?
            .into_iter()
            .filter_map(entry)
            .collect())
    }
}

/// For a ReplicatedVolume that is to take this volume's place.
pub(super) fn spec_for(volume: &Volume) -> Spec {
    let spec = volume.object.spec.clone().unwrap_or_default();
    Spec {
        claim: volume.claim_name(),
        persistent_volume: volume.name.clone(),
        storage_class: spec.storage_class_name.unwrap_or_default(),
        bytes: storage_in(spec.capacity.as_ref()),
        move_to: Some(volume.node.clone()),
        ..Spec::default()
    }
}

fn placed(claim: &str, volume: &ReplicatedVolume, source: String) -> RestoredVolume {
    let (node, path) = (
        volume.primary().unwrap_or_default().to_owned(),
        data_path(volume.name()).display().to_string(),
    );
    RestoredVolume {
        claim: claim.to_owned(),
        node,
        path,
        source,
        ..RestoredVolume::default()
    }
}
