//! `sampan volume convert`.

use anyhow::Context as _;
use sampan_client::ObjectKey;
use sampan_message::{Title, command};
use sampan_types::replicated::{MAX_BYTES, ReplicatedVolume};
use sampan_volumes::local_storage::{self, directory};
use sampan_volumes_backup_core::Volume;
use sampan_volumes_backup_core::task::{Action, Destination};
use sampan_volumes_replicated as replicated;
use serde_json::json;

use super::{placed, spec_for};
use crate::hold::Hold;
use crate::import::ForeignVolume;
use crate::relocate::moved;
use crate::{Operator, RestoredVolume, destination};

const NOT_COPIED: &str = "nothing was converted; if the data does not fit, give a larger --size";

impl Operator {
    /// Copies a claim's data into a replicated volume, or grows the one that it has. The claim itself stays as it is.
    pub async fn convert_to_replicated(
        &self,
        claim: &ObjectKey,
        bytes: Option<u64>,
    ) -> anyhow::Result<Vec<RestoredVolume>> {
        let mut hold = self.resume(std::slice::from_ref(claim)).await?;
        let foreign = self.foreign_volume_of(claim).await?;
        let volume = match &foreign {
            Some(foreign) => foreign.volume.clone(),
            None => self.volume_of(claim).await?,
        };
        let mut spec = spec_for(&volume);
        anyhow::ensure!(
            bytes.is_none_or(|bytes| bytes >= spec.bytes),
            "--size must be at least the claim's capacity of {}",
            replicated::quantity(spec.bytes)
        );
        spec.bytes = bytes.unwrap_or(spec.bytes);
        anyhow::ensure!(
            spec.bytes <= MAX_BYTES,
            "a replicated volume has at most 1Ti"
        );

        let size = replicated::quantity(spec.bytes);
        if let Some(name) = volume.replicated() {
            self.change_spec(name, json!({"bytes": spec.bytes})).await?;
            return self
                .finish_unchanged(
                    hold,
                    &format!(
                        "claim {} is replicated already; its size is set to {size}",
                        Title::of(&claim.namespace, &claim.name)
                    ),
                )
                .await;
        }
        self.confirm_conversion(
            &volume,
            &format!("a replicated volume, whose size of {size} is enforced"),
        )
        .await?;

        let new = self.create_replicated(spec).await?;
        if let Some(foreign) = foreign {
            return self.import_replicated(hold, foreign, &new).await;
        }
        let copied = async {
            anyhow::ensure!(
                new.primary() == Some(&volume.node),
                "node {} cannot hold a copy: it lacks DRBD or free space, is cordoned, or the quorum depends on it; use `{}` first",
                volume.node,
                command!("sampan volume move")
            );
            let options = options_for(&new);
            let copied = self
                .stop_and_copy(&mut hold, &volume, new.name(), &options)
                .await;
            copied.context(NOT_COPIED)
        };
        if let Err(error) = copied.await {
            drop(self.delete_replicated(new.name()).await);
            return Err(error);
        }
        self.commit(&mut hold, vec![self.referring_to(&volume, &new).await?])
            .await?;

        let retired = self
            .run(
                &volume.node,
                Action::Retire {
                    volume: volume.name.clone(),
                    path: volume.path.clone(),
                },
            )
            .await;
        let kept = retired
            .ok()
            .and_then(|outcome| outcome.replaced)
            .unwrap_or_else(|| volume.path.clone());
        self.start_pods(hold).await?;
        self.console.note(&format!(
            "run `{}` now, because earlier backups of the cluster refer to the former directory",
            command!("sampan backup")
        ));
        let replaced = Some(format!("{}:{}", volume.node, kept.display()));
        Ok(vec![RestoredVolume {
            replaced,
            ..placed(
                &volume.claim_name(),
                &new,
                "its data in a replicated volume".to_owned(),
            )
        }])
    }

    /// Copies on the new volume's primary, which need not be the node of the claim's Pods.
    async fn import_replicated(
        &self,
        mut hold: Hold,
        foreign: ForeignVolume,
        new: &ReplicatedVolume,
    ) -> anyhow::Result<Vec<RestoredVolume>> {
        let source = Volume {
            node: new.primary().unwrap_or_default().to_owned(),
            ..foreign.volume
        };
        let copied = async {
            anyhow::ensure!(
                foreign.nodes.contains(&source.node),
                "node {} cannot hold a copy: it lacks DRBD or free space, is cordoned, or the quorum depends on it; convert to local-path, and use `{}` first",
                foreign.nodes[0],
                command!("sampan volume move")
            );
            let command = command_line(&source, &options_for(new));
            let copied = self.stop_and_import(&mut hold, &source, new.name(), &command);
            copied.await.context(NOT_COPIED)
        };
        match copied.await {
            Ok(path) => self.finish_import(hold, &source, path, Some(new)).await,
            Err(error) => {
                drop(self.delete_replicated(new.name()).await);
                Err(error)
            }
        }
    }

    async fn import_local(
        &self,
        mut hold: Hold,
        source: &Volume,
    ) -> anyhow::Result<Vec<RestoredVolume>> {
        anyhow::ensure!(
            !replicated::is_name(&source.name),
            "a local-path volume cannot have the name {}, which is reserved for replicated ones",
            source.name
        );
        self.confirm_conversion(source, &format!("a directory on node {}", source.node))
            .await?;

        let command = command_line(source, local_storage::CLASS);
        let copied = self.stop_and_import(&mut hold, source, &source.name, &command);
        let path = copied.await.context("nothing was converted")?;
        self.finish_import(hold, source, path, None).await
    }

    /// Copies a claim's data into a directory. The claim itself stays as it is.
    pub async fn convert_to_local(&self, claim: &ObjectKey) -> anyhow::Result<Vec<RestoredVolume>> {
        let mut hold = self.resume(std::slice::from_ref(claim)).await?;
        if let Some(foreign) = self.foreign_volume_of(claim).await? {
            return self.import_local(hold, &foreign.volume).await;
        }
        let volume = self.volume_of(claim).await?;
        let Some(name) = volume.replicated() else {
            return self
                .finish_unchanged(
                    hold,
                    &format!(
                        "claim {} has a local-path volume already",
                        Title::of(&claim.namespace, &claim.name)
                    ),
                )
                .await;
        };
        self.confirm_conversion(&volume, &format!("a directory on node {}", volume.node))
            .await?;

        let path = self
            .stop_and_copy(&mut hold, &volume, &volume.name, local_storage::CLASS)
            .await?;
        anyhow::ensure!(
            directory::belongs_to(path.as_ref(), &volume.name),
            "node {} reports an invalid directory",
            volume.node
        );
        let local = moved(
            &self.volume_of(claim).await?.object,
            &self.ready_node(&volume.node).await?,
            &path,
        )?;
        self.commit(&mut hold, vec![local]).await?;
        self.start_pods(hold).await?;

        self.note_trashed(name);
        let source = "its data in a local-path volume".to_owned();
        Ok(vec![RestoredVolume {
            claim: volume.claim_name(),
            node: volume.node,
            path,
            source,
            ..RestoredVolume::default()
        }])
    }

    async fn confirm_conversion(&self, volume: &Volume, target: &str) -> anyhow::Result<()> {
        anyhow::ensure!(
            self.is_alive(&volume.node).await?,
            "node {} is not ready",
            volume.node
        );
        self.check_can_hold(std::slice::from_ref(volume)).await?;
        self.confirm(format!(
            "This stops the Pods of claim {} while it copies the data into {target}. Continue?",
            Title::of_key(&volume.claim_name())
        ))
        .await
    }

    /// Returns the directory of the copy.
    async fn stop_and_copy(
        &self,
        hold: &mut Hold,
        volume: &Volume,
        target: &str,
        options: &str,
    ) -> anyhow::Result<String> {
        let command = command_line(volume, options);
        self.cancel_stale_tasks(&volume.node, std::slice::from_ref(volume))
            .await?;
        self.stop_pods(hold, std::slice::from_ref(volume), &command, &[])
            .await?;

        let copy = Action::Copy {
            volume: volume.name.clone(),
            destination: Destination {
                volume: target.to_owned(),
                ..destination(volume)
            },
        };
        Ok(self
            .run(&volume.node, copy)
            .await?
            .path
            .unwrap_or_default()
            .display()
            .to_string())
    }

    async fn finish_unchanged(
        &self,
        hold: Hold,
        note: &str,
    ) -> anyhow::Result<Vec<RestoredVolume>> {
        self.console.note(note);
        if hold.exists() {
            self.start_pods(hold).await?;
        }
        Ok(Vec::new())
    }
}

/// The command that continues an interrupted conversion. `options` follow `--to`.
fn command_line(volume: &Volume, options: &str) -> String {
    format!(
        "sampan volume convert {} -n {} --to {options}",
        volume.claim.name, volume.claim.namespace
    )
}

fn options_for(new: &ReplicatedVolume) -> String {
    let size = replicated::quantity(new.status.bytes);
    format!("{} --size {size}", replicated::CLASS)
}
