//! Carries out the [steps](ConvertStep) of a conversion.

use std::path::PathBuf;

use anyhow::Context as _;
use k8s_openapi::api::core::v1::PersistentVolume;
use sampan_message::{Title, command};
use sampan_types::replicated::{ReplicatedVolume, Spec};
use sampan_volumes::local_storage::{self, directory};
use sampan_volumes_backup_core::task::Destination;
use sampan_volumes_backup_core::task::request::{self, OneOf};
use sampan_volumes_backup_core::{Volume, foreign};
use sampan_volumes_replicated as replicated;
use serde_json::json;

use super::Original;
use super::steps::{ConvertStep, Origin};
use crate::parts::hold::pods::Jobs;
use crate::parts::hold::{Hold, authored};
use crate::parts::operation::Runner;
use crate::parts::reader::{remove_reader, start_reader, wait_until_detached};
use crate::parts::replicated::{
    change_spec, create_replicated, delete_replicated, note_trashed, placed, referring_to, spec_for,
};
use crate::parts::stop::stop_pods;
use crate::verbs::relocate::moved;
use crate::{Admin, RestoredVolume, destination};

pub(super) struct Converter<'a> {
    admin: &'a Admin,
    origin: Origin,
    /// The original, on the node that copies it.
    volume: Volume,
    /// The nodes that can read a foreign original.
    readers: Vec<String>,
    new: Option<ReplicatedVolume>,
    /// The directory of the copy.
    path: PathBuf,
    /// The directory of the original.
    kept: PathBuf,
    replacements: Vec<PersistentVolume>,
    /// The claim may refer to the copy.
    may_have_switched: bool,
}

impl<'a> Converter<'a> {
    pub(super) fn new(admin: &'a Admin, original: Original) -> Self {
        Self {
            admin,
            origin: original.origin,
            kept: original.volume.path.clone(),
            volume: original.volume,
            readers: original.readers,
            new: None,
            path: PathBuf::new(),
            replacements: Vec::new(),
            may_have_switched: false,
        }
    }

    async fn create(&mut self, bytes: u64) -> anyhow::Result<()> {
        let spec = Spec {
            bytes,
            ..spec_for(&self.volume)
        };
        let created =
            create_replicated(&self.admin.cluster.client, &self.admin.dialog, spec).await?;
        let primary = self
            .new
            .insert(created)
            .primary()
            .unwrap_or_default()
            .to_owned();
        // A foreign volume is copied on the primary, which need not be the node of the claim's Pods.
        let is_foreign = self.origin == Origin::Foreign;
        anyhow::ensure!(
            primary == self.volume.node || self.readers.contains(&primary),
            "node {} cannot hold a copy: it lacks DRBD or free space, is cordoned, or the quorum depends on it; \
             {}use `{}` first",
            self.volume.node,
            if is_foreign {
                "convert to local-path, and "
            } else {
                ""
            },
            command!("sampan volume move")
        );
        self.volume.node = primary;
        Ok(())
    }

    /// The command that continues an interrupted conversion.
    fn command_line(&self) -> String {
        let options = match &self.new {
            Some(new) => format!(
                "{} --size {}",
                replicated::CLASS,
                replicated::quantity(new.status.bytes)
            ),
            None => local_storage::CLASS.to_owned(),
        };
        let claim = &self.volume.claim;
        format!(
            "sampan volume convert {} -n {} --to {options}",
            claim.name, claim.namespace
        )
    }

    async fn stop(&self, hold: &mut Hold) -> anyhow::Result<()> {
        let Admin {
            cluster,
            tasks,
            dialog,
            ..
        } = self.admin;
        let volumes = std::slice::from_ref(&self.volume);
        tasks.cancel_stale_tasks(&self.volume.node, volumes).await?;
        if self.origin == Origin::Foreign {
            remove_reader(&cluster.client, dialog, &self.volume.claim).await?;
        }
        stop_pods(
            self.admin,
            hold,
            volumes,
            &self.command_line(),
            &[],
            Jobs::DeletePods,
        )
        .await
    }

    async fn mount_original(&self) -> anyhow::Result<()> {
        let Admin {
            cluster, dialog, ..
        } = self.admin;
        wait_until_detached(&cluster.client, dialog, &self.volume.name).await?;
        Ok(start_reader(&cluster.client, dialog, &self.volume).await?)
    }

    async fn copy(&mut self) -> anyhow::Result<()> {
        let Admin {
            cluster,
            tasks,
            dialog,
            ..
        } = self.admin;
        let source = &self.volume;
        let target = self
            .new
            .as_ref()
            .map_or(source.name.as_str(), |new| new.name());
        let (volume, destination) = (
            source.name.clone(),
            Destination {
                volume: target.to_owned(),
                ..destination(source)
            },
        );
        let action = match self.origin {
            Origin::Foreign => OneOf::new(request::Import {
                volume,
                destination,
            }),
            _ => OneOf::new(request::Copy {
                volume,
                destination,
            }),
        };
        self.path = tasks
            .run(&source.node, action)
            .await?
            .path
            .unwrap_or_default();
        if self.origin == Origin::Foreign {
            remove_reader(&cluster.client, dialog, &source.claim).await?;
        }
        anyhow::ensure!(
            self.new.is_some() || directory::belongs_to(&self.path, target),
            "node {} reports an invalid directory",
            source.node
        );
        Ok(())
    }

    /// The PersistentVolumes as they are after the switch. The present one is read anew, for its hold.
    async fn converted(&self) -> anyhow::Result<Vec<PersistentVolume>> {
        let (cluster, volume) = (&self.admin.cluster, &self.volume);
        let is_foreign = self.origin == Origin::Foreign;
        let mut copy = if is_foreign {
            foreign::without_storage(&cluster.client.get(None, &volume.name).await?)
        } else {
            cluster.volume_of(&volume.claim).await?.object
        };
        match &self.new {
            Some(new) if is_foreign => {
                copy.metadata = authored(&copy.metadata);
                replicated::refer(&mut copy, new);
            }
            Some(new) => copy = referring_to(cluster, volume, new).await?,
            None => {
                let node = cluster.ready_node(&volume.node).await?;
                copy = moved(&copy, &node, &self.path.display().to_string())?;
            }
        }
        // The original comes last: when Longhorn deletes a volume, it also deletes the PersistentVolume that named it
        // last.
        let retained = is_foreign.then(|| foreign::retained(volume));
        Ok([copy].into_iter().chain(retained).collect())
    }

    fn not_converted(&self, error: anyhow::Error) -> anyhow::Error {
        match (&self.new, self.origin) {
            (Some(_), _) => error
                .context("nothing was converted; if the data does not fit, give a larger --size"),
            (None, Origin::Foreign) => error.context("nothing was converted"),
            (None, _) => error,
        }
    }

    /// After a failure: frees the space of a copy that the claim cannot have got.
    pub(super) async fn discard_copy(&self) {
        if let Some(new) = self.new.as_ref().filter(|_| !self.may_have_switched) {
            drop(delete_replicated(&self.admin.cluster.client, new.name()).await);
        }
    }

    /// Says what is left for the owner to do after a conversion, and returns its result.
    pub(super) fn report(self) -> RestoredVolume {
        let (dialog, volume) = (&self.admin.dialog, &self.volume);
        let back_up = |former| {
            dialog.note(&format!(
                "run `{}` now, because earlier backups of the cluster refer to the {former}",
                command!("sampan backup")
            ));
        };
        let copy = RestoredVolume {
            claim: volume.claim_name(),
            node: volume.node.clone(),
            path: self.path.display().to_string(),
            ..RestoredVolume::default()
        };
        match (self.origin, &self.new) {
            (Origin::Foreign, new) => {
                back_up("original");
                let kind = if new.is_some() {
                    "replicated"
                } else {
                    "local-path"
                };
                let retained = foreign::retained(volume).metadata.name.unwrap_or_default();
                RestoredVolume {
                    source: format!("a verified copy of its data in a {kind} volume"),
                    replaced: Some(format!("persistentvolume/{retained}")),
                    ..copy
                }
            }
            (_, Some(new)) => {
                back_up("former directory");
                RestoredVolume {
                    replaced: Some(format!("{}:{}", volume.node, self.kept.display())),
                    ..placed(
                        &copy.claim,
                        new,
                        "its data in a replicated volume".to_owned(),
                    )
                }
            }
            (_, None) => {
                note_trashed(dialog, volume.replicated().unwrap_or_default());
                RestoredVolume {
                    source: "its data in a local-path volume".to_owned(),
                    ..copy
                }
            }
        }
    }
}

impl Runner<Hold> for Converter<'_> {
    type Step = ConvertStep;

    async fn run(&mut self, step: &ConvertStep, hold: &mut Hold) -> anyhow::Result<()> {
        let Admin {
            cluster,
            tasks,
            holds,
            dialog,
        } = self.admin;
        match *step {
            ConvertStep::Resize { bytes } => {
                let name = self
                    .volume
                    .replicated()
                    .context("the volume is not replicated")?;
                change_spec(&cluster.client, name, json!({"bytes": bytes})).await?;
                dialog.note(&format!(
                    "claim {} is replicated already; its size is set to {}",
                    Title::of_key(&self.volume.claim_name()),
                    replicated::quantity(bytes)
                ));
            }
            ConvertStep::Create { bytes } => self.create(bytes).await?,
            ConvertStep::Stop => self
                .stop(hold)
                .await
                .map_err(|error| self.not_converted(error))?,
            ConvertStep::MountOriginal => self
                .mount_original()
                .await
                .map_err(|error| self.not_converted(error))?,
            ConvertStep::Copy(_) => {
                self.copy()
                    .await
                    .map_err(|error| self.not_converted(error))?;
                // In this step, so that a failure still lets the Pods start on the original.
                self.replacements = self.converted().await?;
            }
            ConvertStep::Switch => {
                self.may_have_switched = true;
                holds
                    .commit(hold, std::mem::take(&mut self.replacements))
                    .await?;
            }
            ConvertStep::Retire => {
                let Volume {
                    name, node, path, ..
                } = &self.volume;
                let retire = request::Retire {
                    volume: name.clone(),
                    path: path.clone(),
                };
                // Otherwise it stays where it is, and the report names that.
                if let Some(aside) = tasks
                    .run(node, retire)
                    .await
                    .ok()
                    .and_then(|outcome| outcome.replaced)
                {
                    self.kept = aside;
                }
            }
            ConvertStep::DeleteMisplacedPods => {
                holds
                    .delete_misplaced_pods(std::slice::from_ref(&self.volume))
                    .await?
            }
            ConvertStep::Start => holds.start_pods(hold).await?,
        }
        Ok(())
    }
}
