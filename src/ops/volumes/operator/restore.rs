//! `sampan volume restore`.

use anyhow::Context as _;
use k8s_openapi::api::core::v1::{Node, PersistentVolume, PersistentVolumeClaim};
use sampan_addons::local_storage::claim::ClaimTemplate;
use sampan_addons::local_storage::controller::persistent_volume;
use sampan_client::client::target_of;
use sampan_client::nodes::{annotation, is_ready};
use sampan_client::{ListParams, ObjectKey};
use serde_json::json;

use super::{Operator, RestoredVolume, Selection, destination};
use crate::repository::snapshot::Snapshot;
use crate::repository::{blocking, receipt, unless_gone};
use crate::volumes::task::{Destination, random_id};
use crate::volumes::{RECOVER_ANNOTATION, annotate, host};

/// On a claim that a restore has created: the claim whose snapshot it got.
const RESTORED_FROM: &str = "sampan.io/restored-from";

impl Operator {
    /// Replaces the data of claims of one namespace, whose Pods stop once. A single claim that was deleted is created again.
    pub async fn restore(
        &self,
        claims: &[ObjectKey],
        selection: &Selection,
        node: Option<&str>,
    ) -> anyhow::Result<Vec<RestoredVolume>> {
        let stored = self.snapshots().await?;
        let mut hold = self.resume(claims).await?;
        if let [claim] = claims
            && self.is_free(claim).await?
        {
            return Ok(vec![
                self.create_from(selection.find(&stored, claim, None)?, claim, node)
                    .await?,
            ]);
        }
        anyhow::ensure!(
            node.is_none(),
            "--node applies only to a new claim; use `sampan volume move`"
        );
        let (mut volumes, mut snapshots) = (Vec::new(), Vec::new());
        for claim in claims {
            let volume = self.volume_of(claim).await?;
            let node = &volume.node;
            anyhow::ensure!(
                self.is_alive(node).await?,
                "node {node} is not ready; if it is dead, use `sampan volume move {} -n {} --to NODE`",
                claim.name,
                claim.namespace
            );
            snapshots.push(selection.find(&stored, claim, None)?);
            volumes.push(volume);
        }
        self.check_can_hold(&volumes).await?;
        let lines = String::from_iter(
            snapshots
                .iter()
                .map(|snapshot| format!("\n  {}", self.console.describe(snapshot))),
        );
        self.confirm(format!(
            "This stops the Pods, moves the present data aside, and restores:{lines}\nContinue?"
        ))
        .await?;
        // While the Pods still run.
        for (volume, snapshot) in volumes.iter().zip(&snapshots) {
            self.cancel_stale_tasks(&volume.node, std::slice::from_ref(volume))
                .await?;
            self.fetch(&volume.node, &destination(volume), snapshot)
                .await?;
        }
        let names = Vec::from_iter(claims.iter().map(|claim| claim.name.as_str())).join(" ");
        let command = format!(
            "sampan volume restore {names} -n {}{}",
            claims.first().context("no claim")?.namespace,
            selection.options()
        );
        self.stop_pods(&mut hold, &volumes, &command, &[]).await?;
        self.commit(&mut hold, Vec::new()).await?;
        let mut placed = Vec::new();
        for (volume, snapshot) in volumes.iter().zip(&snapshots) {
            placed.push(
                self.install(&volume.node, &destination(volume), snapshot)
                    .await?,
            );
            annotate(
                &self.client,
                &volume.name,
                json!({RECOVER_ANNOTATION: null}),
            )
            .await?;
        }
        self.start_pods(hold).await?;
        Ok(placed)
    }

    /// Restores a snapshot of `source`, which need not exist any more, into a new claim.
    pub async fn restore_to(
        &self,
        source: &ObjectKey,
        new: &ObjectKey,
        selection: &Selection,
        node: Option<&str>,
    ) -> anyhow::Result<RestoredVolume> {
        anyhow::ensure!(
            self.is_free(new).await?,
            "claim {} exists; choose another name",
            host(new)
        );
        self.create_from(
            selection.find(&self.snapshots().await?, source, None)?,
            new,
            node,
        )
        .await
    }

    /// Whether there is no such claim, or only one whose restore was interrupted.
    async fn is_free(&self, key: &ObjectKey) -> anyhow::Result<bool> {
        let Some(claim) = self.claim(key).await? else {
            return Ok(true);
        };
        let name = claim
            .spec
            .and_then(|spec| spec.volume_name)
            .filter(|_| annotation(&claim.metadata, RESTORED_FROM).is_some());
        let Some(name) = name else { return Ok(false) };
        Ok(unless_gone(self.client.get::<PersistentVolume>(None, &name).await)?.is_none())
    }

    /// A copy under another name gets no labels, or the original's release would take it for its own.
    async fn template(&self, snapshot: &Snapshot, key: &ObjectKey) -> ClaimTemplate {
        if snapshot.host != host(key) {
            return ClaimTemplate::default();
        }
        let read = async {
            let (restic, snapshot) = (self.restic().await?, snapshot.clone());
            blocking(move || receipt::claim_of(&restic, &snapshot)).await
        };
        read.await.unwrap_or_else(|error| {
            self.console.note(&format!(
                "warning: the claim comes back without its labels and annotations: {error:#}"
            ));
            ClaimTemplate::default()
        })
    }

    async fn create_from(
        &self,
        snapshot: Snapshot,
        key: &ObjectKey,
        node: Option<&str>,
    ) -> anyhow::Result<RestoredVolume> {
        let mut nodes: Vec<Node> = self.client.list(None, &ListParams::default()).await?;
        let is = |one: &Node, name: &str| one.metadata.name.as_deref() == Some(name);
        nodes.retain(|one| is_ready(one) && node.is_none_or(|name| is(one, name)));
        let chosen = nodes
            .iter()
            .find(|one| is(one, &snapshot.node))
            .or(nodes.first());
        let chosen = chosen
            .with_context(|| format!("there is no ready node {}", node.unwrap_or("at all")))?;
        let node = chosen.metadata.name.as_deref().unwrap_or_default();
        self.console
            .note(&format!("restoring {}", self.console.describe(&snapshot)));
        // The claim comes first and names its volume, so that no empty one is provisioned for it meanwhile.
        let claim = match self.claim(key).await? {
            Some(claim) => claim,
            None => {
                let mut template = self.template(&snapshot, key).await;
                template
                    .annotations
                    .insert(RESTORED_FROM.to_owned(), snapshot.host.clone());
                let modes = template
                    .access_modes
                    .unwrap_or_else(|| vec!["ReadWriteOnce".to_owned()]);
                let claim: PersistentVolumeClaim = serde_json::from_value(json!({
                    "metadata": {"namespace": key.namespace, "name": key.name, "labels": template.labels, "annotations": template.annotations},
                    "spec": {
                        "accessModes": modes, "storageClassName": snapshot.storage_class,
                        "resources": {"requests": {"storage": snapshot.capacity}}, "volumeName": format!("pvc-{}", random_id()),
                    },
                }))?;
                self.client.create(&claim).await?
            }
        };
        let volume = claim
            .spec
            .as_ref()
            .and_then(|spec| spec.volume_name.clone())
            .unwrap_or_default();
        let destination = Destination {
            volume,
            namespace: key.namespace.clone(),
            claim: key.name.clone(),
        };
        let pending = || {
            format!(
                "claim {} stays Pending until this command is run again",
                host(key)
            )
        };
        self.fetch(node, &destination, &snapshot)
            .await
            .with_context(pending)?;
        let placed = self
            .install(node, &destination, &snapshot)
            .await
            .with_context(pending)?;
        let class = unless_gone(self.client.get(None, &snapshot.storage_class).await)?;
        let class = class.map_or_else(|| serde_json::from_value(json!({"metadata": {"name": snapshot.storage_class}, "provisioner": "", "reclaimPolicy": "Retain"})), Ok)?;
        let volume = persistent_volume(
            &destination.volume,
            &claim,
            &class,
            chosen,
            placed.path.as_ref(),
        );
        self.client
            .create_raw(&target_of::<PersistentVolume>(None, None), volume)
            .await?;
        Ok(placed)
    }
}
