//! `sampan volume move`.

use std::collections::BTreeSet;

use anyhow::Context as _;
use k8s_openapi::api::core::v1::{Node, PersistentVolume, Pod};
use sampan_client::{ObjectKey, optional, pod};
use sampan_message::{Title, command};
use sampan_types::backup::Consistency;
use sampan_types::keys;
use sampan_volumes::REPLACED;
use sampan_volumes::local_storage::PROVISIONED_BY;
use sampan_volumes::local_storage::controller::node_affinity;
use sampan_volumes_backup_core::plan::relocate::{self, MovePlan};
use sampan_volumes_backup_core::plan::source::{Copies, Source};
use sampan_volumes_backup_core::task::{self, Action, Destination};
use sampan_volumes_backup_core::{Volume, group_of, uses_any};
use sampan_volumes_backup_repository::restic::Restic;

use crate::hold::{Hold, authored};
use crate::{Operator, RestoredVolume, Selection, destination};

impl Operator {
    /// Moves a claim's volume together with the others of its Pods. `selection` applies if their node is dead.
    pub async fn relocate(
        &self,
        claim: &ObjectKey,
        to: &str,
        selection: &Selection,
    ) -> anyhow::Result<Vec<RestoredVolume>> {
        let target = self
            .client
            .get_opt::<Node>(None, to)
            .await?
            .with_context(|| format!("there is no node {to}"))?;
        let mut hold = self.resume(std::slice::from_ref(claim)).await?;
        let pods = self.pods(&claim.namespace).await?;
        let mut volumes = self.group(claim, &hold, &pods).await?;
        volumes.retain(|volume| volume.node != to);
        if volumes.is_empty() {
            self.console.note(&format!(
                "claim {} is on node {to} already",
                Title::of(&claim.namespace, &claim.name)
            ));
            if hold.exists() {
                self.start_pods(hold).await?;
            }
            return Ok(Vec::new());
        }
        self.check_can_hold(&volumes).await?;
        pods.iter()
            .filter(|pod| uses_any(pod, &volumes))
            .try_for_each(|pod| check_fits(pod, &target))?;
        anyhow::ensure!(self.is_alive(to).await?, "node {to} is not ready");
        let command = format!(
            "sampan volume move {} -n {} --to {to}{}",
            claim.name,
            claim.namespace,
            selection.options()
        );
        if volumes.iter().all(|volume| volume.replicated().is_some()) {
            anyhow::ensure!(
                selection.at.is_none(),
                "a replicated volume moves with its present data; remove --at"
            );
            return self.switch_over(hold, &volumes, to, &command).await;
        }
        // These follow their Pods.
        volumes.retain(|volume| volume.replicated().is_none());

        let mut dead = Vec::new();
        for node in BTreeSet::from_iter(volumes.iter().map(|volume| &volume.node)) {
            if !self.is_alive(node).await? {
                dead.push(node.clone());
            }
        }
        // This also finds a repository that is down before any Pod is stopped.
        let list = if dead.is_empty() {
            Restic::list
        } else {
            Restic::list_verified
        };
        let copies = Copies {
            unclaimed: self.unclaimed().await?,
            ..Copies::default()
        };
        let copies = self.with_snapshots(copies, list).await?;
        let MovePlan {
            present,
            lost: mut moving,
        } = relocate::plan(&volumes, &dead, &copies, selection)?;
        for (volume, source) in &moving {
            for line in copies.alternatives(&volume.claim, Some(source)) {
                self.console.note(&format!(
                    "note: {line} to `{}`",
                    command!("sampan volume restore")
                ));
            }
            if selection.is_newest() {
                self.confirm_choice(&copies.of_volume(&volume.name), &volume.claim, source)
                    .await?;
            }
        }
        self.confirm_loss(&moving, to).await?;
        let (others, is_shared) = self.describe_other_users(&volumes).await?;
        if !is_shared && !others.is_empty() {
            self.console.note(others.trim_start());
        }
        if is_shared {
            self.confirm(format!(
                "These apps stay where they are, and lose access to the data:{others}\nMove it?"
            ))
            .await?;
        }

        self.cancel_stale_tasks(to, &volumes).await?;
        self.stop_pods(&mut hold, &volumes, &command, &dead).await?;
        moving.extend(self.capture_stopped(&present).await?);
        let placed = self.transfer(&mut hold, &moving, &[], &target).await?;
        self.start_pods(hold).await?;
        Ok(placed)
    }

    /// The claim's volume, the others of its Pods, and those of an interrupted command.
    async fn group(
        &self,
        claim: &ObjectKey,
        hold: &Hold,
        pods: &[Pod],
    ) -> anyhow::Result<Vec<Volume>> {
        let all = Vec::from_iter(self.volumes().await?.into_iter().map(|(volume, _)| volume));
        let mut volumes = group_of(&self.volume_of(claim).await?, &all, pods);
        let is_resumed = |volume: &&Volume| {
            hold.claims().any(|claim| claim == volume.claim)
                && volumes.iter().all(|other| other.name != volume.name)
        };
        volumes.extend(Vec::from_iter(all.iter().filter(is_resumed).cloned()));
        Ok(volumes)
    }

    /// Asks before the volumes of a dead node are given up for their snapshots.
    pub(super) async fn confirm_loss(
        &self,
        lost: &[(Volume, Source)],
        to: &str,
    ) -> anyhow::Result<()> {
        let Some((first, _)) = lost.first() else {
            return Ok(());
        };
        let lines = lost
            .iter()
            .map(|(_, source)| format!("\n  {}", self.describe(source)));
        self.confirm(format!(
            "Node {} cannot provide the data. What was written there after this is left behind:{}\nStart on node {to} with that?",
            first.node,
            String::from_iter(lines)
        ))
        .await
    }

    /// Takes the last snapshots of volumes whose Pods have ended.
    pub(super) async fn capture_stopped(
        &self,
        volumes: &[Volume],
    ) -> anyhow::Result<Vec<(Volume, Source)>> {
        let mut sources = Vec::new();
        for node in BTreeSet::from_iter(volumes.iter().map(|volume| &volume.node)) {
            let group = Vec::from_iter(
                volumes
                    .iter()
                    .filter(|volume| volume.node == *node)
                    .cloned(),
            );
            let captured = self.capture(&group, &[]).await?;
            for volume in group {
                let mut snapshots = captured.iter().map(|captured| &captured.snapshot);
                let snapshot = snapshots.find(|snapshot| {
                    snapshot.volume == volume.name && snapshot.consistency == Consistency::Stopped
                });
                let snapshot = snapshot.with_context(|| {
                    format!(
                        "something still writes to claim {}",
                        Title::of_key(&volume.claim_name())
                    )
                })?;
                sources.push((volume, Source::whole(snapshot.clone())));
            }
        }
        Ok(sources)
    }

    /// Restores the volumes on the target, and makes their PersistentVolumes refer to it. So do those of the `shared`
    /// directories, which it has already.
    pub(super) async fn transfer(
        &self,
        hold: &mut Hold,
        moving: &[(Volume, Source)],
        shared: &[Volume],
        target: &Node,
    ) -> anyhow::Result<Vec<RestoredVolume>> {
        let to = target.metadata.name.as_deref().unwrap_or_default();
        for (volume, source) in moving {
            self.fetch(to, &moving_destination(volume), source).await?;
        }
        // Only a recorded hold tells the next run that the files in the owner's directories are this one's.
        if moving.iter().any(|(volume, _)| volume.is_static) {
            self.commit(hold, Vec::new()).await?;
        }
        let mut placed = Vec::new();
        let mut replacements = Vec::new();
        for (volume, source) in moving {
            let installed = self
                .install(to, &moving_destination(volume), source)
                .await?;
            // Anew, for its hold and its latest status.
            let present = self.volume_of(&volume.claim).await?;
            replacements.push(if volume.is_static {
                moved_static(&present, target)?
            } else {
                moved(&present.object, target, &installed.path)?
            });
            placed.push(installed);
        }
        for volume in shared {
            replacements.push(moved_static(&self.volume_of(&volume.claim).await?, target)?);
        }
        self.commit(hold, replacements).await?;
        for ((volume, _), installed) in moving.iter().zip(&mut placed) {
            installed.replaced = Some(if volume.is_static {
                format!("{}:{}", volume.node, volume.path.display())
            } else {
                self.retire(&volume.node, volume).await?
            });
        }
        Ok(placed)
    }

    /// Has the node that a volume has left move its directory aside, and returns where to.
    pub(super) async fn retire(&self, node: &str, volume: &Volume) -> anyhow::Result<String> {
        // It waits on the Node until the machine returns.
        let retire = Action::Retire {
            volume: volume.name.clone(),
            path: volume.path.clone(),
        };
        optional(task::submit(&self.client, node, retire, true).await)?;
        // Other users must not start on the directory before it has gone.
        let has_users = self
            .hold
            .lock()
            .as_ref()
            .is_some_and(|hold| hold.has_paths_on(node));
        if has_users && let Err(error) = self.sync_with(node, volume).await {
            self.console.note(&format!(
                "warning: other apps may start on the old copy: {error:#}"
            ));
        }
        Ok(format!(
            "{node}:{}",
            volume.path.with_file_name(REPLACED).display()
        ))
    }
}

/// Catches the usual reasons for which the Pod would not start there.
fn check_fits(pod: &Pod, node: &Node) -> anyhow::Result<()> {
    let name = node.metadata.name.as_deref().unwrap_or_default();
    let is_cordoned = node
        .spec
        .as_ref()
        .is_some_and(|spec| spec.unschedulable == Some(true));
    anyhow::ensure!(!is_cordoned, "nothing was moved: node {name} is cordoned");
    for (key, value) in pod::spec(pod).node_selector.iter().flatten() {
        let has_label = node
            .metadata
            .labels
            .as_ref()
            .is_some_and(|labels| labels.get(key) == Some(value));
        anyhow::ensure!(
            has_label,
            "nothing was moved: Pod {} has the nodeSelector {key}={value}, which node {name} does not match; change it in the workload first, or for a Compose project use `{}`",
            pod::name(pod),
            command!("sampan app move")
        );
    }
    Ok(())
}

/// A static volume keeps its path on the other node.
pub(super) fn moving_destination(volume: &Volume) -> Destination {
    Destination {
        keeps_path: volume.is_static,
        ..destination(volume)
    }
}

/// The same directory on another node. It keeps the identity that its snapshots have.
fn moved_static(old: &Volume, node: &Node) -> anyhow::Result<PersistentVolume> {
    let name = sampan_client::nodes::name(node);
    let mut metadata = authored(&old.object.metadata);
    let annotations = metadata.annotations.get_or_insert_default();
    for (key, value) in [
        (keys::VOLUME_NODE, name),
        (keys::MOVED_TO, name),
        (keys::ORIGINAL_UID, old.original_uid()),
    ] {
        annotations.insert(key.to_owned(), value.to_owned());
    }
    annotations.remove(keys::RECOVER);

    let mut spec = old.object.spec.clone().unwrap_or_default();
    spec.node_affinity = serde_json::from_value(node_affinity(node))?;
    Ok(PersistentVolume {
        metadata,
        spec: Some(spec),
        status: None,
    })
}

pub(super) fn moved(
    old: &PersistentVolume,
    node: &Node,
    path: &str,
) -> anyhow::Result<PersistentVolume> {
    let (mut metadata, mut spec) = (
        authored(&old.metadata),
        old.spec.clone().unwrap_or_default(),
    );
    let annotations = metadata.annotations.get_or_insert_default();
    annotations.extend([keys::VOLUME_NODE, keys::MOVED_TO].map(|key| {
        (
            key.to_owned(),
            node.metadata.name.clone().unwrap_or_default(),
        )
    }));
    annotations.insert(
        PROVISIONED_BY.to_owned(),
        keys::LOCAL_PATH_PROVISIONER.to_owned(),
    );
    annotations.remove(keys::RECOVER);
    path.clone_into(&mut spec.local.get_or_insert_default().path);
    spec.node_affinity = serde_json::from_value(node_affinity(node))?;
    Ok(PersistentVolume {
        metadata,
        spec: Some(spec),
        status: None,
    })
}
