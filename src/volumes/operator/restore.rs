//! `sampan volume restore`.

use anyhow::Context as _;
use k8s_openapi::api::core::v1::{Node, PersistentVolume, PersistentVolumeClaim};
use k8s_openapi::api::storage::v1::StorageClass;
use sampan_client::client::target_of;
use sampan_client::nodes::{annotation, is_ready};
use sampan_client::{ListParams, ObjectKey};
use serde_json::json;

use super::hold::Hold;
use super::relocate::moved;
use super::replicated::spec_for;
use super::{Operator, RestoredVolume, Selection, destination};
use crate::local_storage::claim::ClaimTemplate;
use crate::local_storage::controller::persistent_volume;
use crate::local_storage::trash::TrashedVolume;
use crate::plan::restore::{self, check_node};
use crate::plan::source::{Copies, Source};
use crate::replicated;
use crate::repository::config::Config;
use crate::repository::restic::Restic;
use crate::repository::snapshot::Snapshot;
use crate::repository::{blocking, receipt, unless_gone};
use crate::schedule::Frequency;
use crate::task::{Destination, Extent, random_id};
use crate::{RECOVER_ANNOTATION, Volume, annotate, claim_name};

/// On a claim that a restore has created: the claim whose snapshot it got.
const RESTORED_FROM: &str = "sampan.io/restored-from";

impl Operator {
    /// Replaces the data of claims of one namespace, whose Pods stop once, and creates those again that were deleted. Also
    /// returns why some claims were left out.
    pub async fn restore(
        &self,
        claims: &[ObjectKey],
        selection: &Selection,
        node: Option<&str>,
    ) -> anyhow::Result<(Vec<RestoredVolume>, Vec<String>)> {
        let copies = self.copies(claims, selection).await?;
        let hold = self.resume(claims).await?;
        let (mut observed, mut errors) = (Vec::new(), Vec::new());
        for claim in claims {
            self.name_alternatives(&copies, claim, selection);
            if self.is_free(claim).await? {
                observed.push((claim.clone(), None));
                continue;
            }
            match self.volume_of(claim).await {
                Ok(volume) => observed.push((claim.clone(), Some(volume))),
                Err(error) => errors.push(format!("{error:#}")),
            }
        }
        let plan = restore::plan(observed, &copies, selection, node)?;
        for (claim, error) in plan.skipped {
            self.console.note(&format!(
                "warning: claim {} is left as it is",
                claim_name(&claim)
            ));
            errors.push(error.to_string());
        }

        let mut placed = Vec::new();
        for (claim, source, node) in plan.create {
            match self
                .create_from(&copies, source, &claim, node.as_deref())
                .await
            {
                Ok(one) => placed.push(one),
                Err(error) => errors.push(format!("{error:#}")),
            }
        }
        if !plan.replace.is_empty() {
            placed.extend(self.replace(hold, &plan.replace, selection).await?);
        } else if hold.exists() && errors.is_empty() {
            self.start_pods(hold).await?;
        }

        // What may still lack files must not become the last good snapshot before the owner has seen it.
        if selection.extent == Extent::default() {
            self.snapshot_restored(&placed).await;
        }
        // The progress lines have buried these notes by now, and the newest copy may have been an empty one.
        if !placed.is_empty() {
            for claim in claims {
                self.name_alternatives(&copies, claim, selection);
            }
        }
        Ok((placed, errors))
    }

    /// Restores a copy of `source`, which need not exist any more, into a new claim.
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
            claim_name(new)
        );
        let mut copies = self.copies(std::slice::from_ref(source), selection).await?;
        // The trash has only the original, which goes to another claim only on request.
        if selection.trashed.is_none() {
            for entry in copies.trash.drain(..) {
                self.console.note(&format!(
                    "note: --from-trash {} would move the data in the trash to the new claim",
                    entry.volume
                ));
            }
        }
        self.name_alternatives(&copies, source, selection);
        self.create_from(&copies, copies.choose(source, selection)?, new, node)
            .await
    }

    async fn copies(&self, claims: &[ObjectKey], selection: &Selection) -> anyhow::Result<Copies> {
        let mut copies = Copies::default();
        if !selection.needs_snapshot() {
            copies.trash = self.trash(claims).await?;
        }
        let is_set_up = Config::load(&self.client).await?.policy().is_some();
        if selection.trashed.is_some() || !(is_set_up || copies.trash.is_empty()) {
            return Ok(copies);
        }

        match (
            self.with_snapshots(copies.clone(), Restic::list).await,
            copies.trash.last(),
        ) {
            (Err(error), Some(entry)) => {
                // An existing claim may have snapshots that are newer than anything in the trash.
                for claim in claims {
                    anyhow::ensure!(
                        self.is_free(claim).await?,
                        "{error:#}; --from-trash {} needs no repository",
                        entry.volume
                    );
                }
                self.console
                    .note(&format!("warning: only the trash is searched: {error:#}"));
            }
            (listed, _) => return listed,
        }
        Ok(copies)
    }

    fn name_alternatives(&self, copies: &Copies, claim: &ObjectKey, selection: &Selection) {
        let chosen = copies.choose(claim, selection).ok();
        if chosen.is_some() && (selection.id.is_some() || selection.trashed.is_some()) {
            return;
        }
        for line in copies.alternatives(claim, chosen.as_ref()) {
            self.console.note(&format!("note: {line}"));
        }
    }

    async fn replace(
        &self,
        mut hold: Hold,
        plan: &[(Volume, Source)],
        selection: &Selection,
    ) -> anyhow::Result<Vec<RestoredVolume>> {
        let volumes = Vec::from_iter(plan.iter().map(|(volume, _)| volume.clone()));
        let (rebound, in_place): (Vec<_>, Vec<_>) = plan
            .iter()
            .partition(|(volume, source)| source.rebinds(volume));
        let mut dead = Vec::new();
        for (Volume { node, .. }, _) in &rebound {
            if !self.is_alive(node).await? {
                dead.push(node.clone());
            }
        }
        for (Volume { node, claim, .. }, _) in &in_place {
            anyhow::ensure!(
                self.is_alive(node).await?,
                "node {node} is not ready; if it is dead, use `sampan volume move {} -n {} --to NODE`",
                claim.name,
                claim.namespace
            );
        }
        self.check_can_hold(&volumes).await?;
        let lines = String::from_iter(
            plan.iter()
                .map(|(_, source)| format!("\n  {}", self.describe(source))),
        );
        self.confirm(format!(
            "This stops the Pods, moves the present data aside, and restores:{lines}\nContinue?"
        ))
        .await?;

        let names =
            Vec::from_iter(volumes.iter().map(|volume| volume.claim.name.as_str())).join(" ");
        let namespace = &volumes.first().context("no claim")?.claim.namespace;
        let command = format!(
            "sampan volume restore {names} -n {namespace}{}",
            selection.options()
        );

        // A static volume's download goes into the volume, where no Pod may tamper with it.
        let stops_first = volumes.iter().any(|volume| volume.is_static);
        if stops_first {
            self.stop_pods(&mut hold, &volumes, &command, &dead).await?;
        }
        let (mut filled, mut in_place) = (
            Vec::new(),
            Vec::from_iter(
                in_place
                    .into_iter()
                    .map(|(volume, source)| (volume.clone(), source)),
            ),
        );
        for (volume, source) in rebound {
            match self
                .fill_replicated(spec_for(volume), &volume.claim, source)
                .await?
            {
                Some(new) => filled.push((volume, new)),
                None => in_place.push((
                    Volume {
                        node: self
                            .choose_node(&volume.node, None)
                            .await?
                            .metadata
                            .name
                            .unwrap_or_default(),
                        ..volume.clone()
                    },
                    source,
                )),
            }
        }
        let mut damages = Vec::new();
        for (volume, source) in &in_place {
            self.cancel_stale_tasks(&volume.node, std::slice::from_ref(volume))
                .await?;
            damages.push(
                self.fetch(&volume.node, &destination(volume), source)
                    .await?,
            );
        }
        if !stops_first {
            self.stop_pods(&mut hold, &volumes, &command, &dead).await?;
        }

        let (mut placed, mut replacements) = (Vec::new(), Vec::new());
        for (volume, (new, one)) in filled {
            replacements.push(self.referring_to(volume, &new).await?);
            volume.replicated().inspect(|name| self.note_trashed(name));
            let replaced = volume
                .replicated()
                .is_none()
                .then(|| format!("{}:{}", volume.node, volume.path.display()));
            placed.push(RestoredVolume { replaced, ..one });
        }
        self.commit(&mut hold, replacements).await?;

        for ((volume, source), damage) in in_place.into_iter().zip(damages) {
            let installed = self
                .install(&volume.node, &destination(&volume), source)
                .await?;
            if volume.replicated().is_some() && volume.path.as_os_str() != installed.path.as_str() {
                let local = moved(
                    &self.volume_of(&volume.claim).await?.object,
                    &self.ready_node(&volume.node).await?,
                    &installed.path,
                )?;
                self.commit(&mut hold, vec![local]).await?;
            }
            placed.push(RestoredVolume {
                damage,
                ..installed
            });
            annotate(
                &self.client,
                &volume.name,
                json!({RECOVER_ANNOTATION: null}),
            )
            .await?;
        }
        self.start_pods(hold).await?;

        for (_, source) in plan {
            self.forget_trashed(source).await;
        }
        Ok(placed)
    }

    /// Otherwise the loss of the node would bring back the state that the restore has just undone.
    pub(super) async fn snapshot_restored(&self, restored: &[RestoredVolume]) {
        if let Err(error) = self.back_up_restored(restored).await {
            self.console.note(&format!(
                "warning: the restored data has no new snapshot yet: {error:#}"
            ));
        }
    }

    async fn back_up_restored(&self, restored: &[RestoredVolume]) -> anyhow::Result<()> {
        let mut volumes = self.volumes().await?;
        volumes.retain(|(volume, frequency)| {
            *frequency != Frequency::Never
                && restored.iter().any(|one| one.claim == volume.claim_name())
        });
        if volumes.is_empty() || Config::load(&self.client).await?.policy().is_none() {
            return Ok(());
        }
        self.console
            .note("the data is restored; taking a new snapshot of it");
        let claims = Vec::from_iter(volumes.into_iter().map(|(volume, _)| volume.claim));
        let (_, errors) = self.back_up(&claims).await?;
        anyhow::ensure!(errors.is_empty(), errors.join("; "));
        Ok(())
    }

    /// Removes the record of a volume that has left the trash.
    async fn forget_trashed(&self, source: &Source) {
        if let Source::Trash(entry) = source
            && source.replicated().is_none()
            && let Err(error) = self.delete_trashed(entry).await
        {
            self.console.note(&format!(
                "warning: the trash still lists {}: {error:#}",
                entry.volume
            ));
        }
    }

    /// Whether there is no such claim, or only one whose restore was interrupted.
    pub(super) async fn is_free(&self, key: &ObjectKey) -> anyhow::Result<bool> {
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
    async fn template(&self, copies: &Copies, source: &Source, key: &ObjectKey) -> ClaimTemplate {
        let snapshot = match source {
            Source::Snapshot(snapshot, _) if snapshot.host == claim_name(key) => Some(snapshot),
            Source::Trash(entry) if entry.claim == claim_name(key) => match &entry.template {
                Some(template) => return template.clone(),
                None => copies
                    .snapshots
                    .iter()
                    .rfind(|one| one.volume == entry.volume && one.is_complete()),
            },
            _ => return ClaimTemplate::default(),
        };
        let read = async {
            let snapshot = snapshot.context("the trash does not record them")?.clone();
            let restic = self.restic().await?;
            blocking(move || receipt::claim_of(&restic, &snapshot)).await
        };
        read.await.unwrap_or_else(|error| {
            self.console.note(&format!(
                "warning: the claim comes back without its labels and annotations: {error:#}"
            ));
            ClaimTemplate::default()
        })
    }

    /// A ready node: `node` if that is given, and preferably `last_node`.
    async fn choose_node(&self, last_node: &str, node: Option<&str>) -> anyhow::Result<Node> {
        let mut nodes: Vec<Node> = self.client.list(None, &ListParams::default()).await?;
        let is = |one: &Node, name: &str| one.metadata.name.as_deref() == Some(name);
        nodes.retain(|one| is_ready(one) && node.is_none_or(|name| is(one, name)));
        let chosen = nodes
            .iter()
            .find(|one| is(one, last_node))
            .or(nodes.first());
        chosen
            .cloned()
            .with_context(|| format!("there is no ready node {}", node.unwrap_or("at all")))
    }

    pub(super) async fn create_from(
        &self,
        copies: &Copies,
        source: Source,
        key: &ObjectKey,
        node: Option<&str>,
    ) -> anyhow::Result<RestoredVolume> {
        let (Source::Snapshot(
            Snapshot {
                host: origin,
                node: last_node,
                storage_class,
                capacity,
                ..
            },
            _,
        )
        | Source::Trash(TrashedVolume {
            claim: origin,
            node: last_node,
            storage_class,
            capacity,
            ..
        })) = &source
        else {
            anyhow::bail!("there is no copy of claim {}", claim_name(key));
        };
        let is_static = source
            .snapshot()
            .is_some_and(|one| !one.static_uid.is_empty());
        // A converted volume may have had no class.
        let storage_class = if is_static || storage_class.is_empty() {
            crate::local_storage::CLASS
        } else {
            storage_class
        };
        let chosen = &self.choose_node(last_node, node).await?;
        let node = chosen.metadata.name.as_deref().unwrap_or_default();
        check_node(&source, node)?;
        self.console
            .note(&format!("restoring {}", self.describe(&source)));
        // The claim comes first and names its volume, so that no empty one is provisioned for it meanwhile.
        let claim = match self.claim(key).await? {
            Some(claim) => claim,
            None => {
                let mut template = self.template(copies, &source, key).await;
                template
                    .annotations
                    .insert(RESTORED_FROM.to_owned(), origin.clone());
                let modes = template
                    .access_modes
                    .unwrap_or_else(|| vec!["ReadWriteOnce".to_owned()]);
                let request = template.request.unwrap_or_else(|| capacity.clone());
                let claim: PersistentVolumeClaim = serde_json::from_value(json!({
                    "metadata": {"namespace": key.namespace, "name": key.name, "labels": template.labels, "annotations": template.annotations},
                    "spec": {
                        "accessModes": modes, "storageClassName": storage_class,
                        "resources": {"requests": {"storage": request}}, "volumeName": format!("pvc-{}", random_id()),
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
                claim_name(key)
            )
        };
        let class = unless_gone(self.client.get(None, storage_class).await)?;
        let class: StorageClass = class.map_or_else(|| serde_json::from_value(json!({"metadata": {"name": storage_class}, "provisioner": "", "reclaimPolicy": "Retain"})), Ok)?;
        if source.replicated().is_some()
            || (class.provisioner == replicated::PROVISIONER && source.snapshot().is_some())
        {
            let mut persistent = serde_json::from_value(persistent_volume(
                &destination.volume,
                &claim,
                &class,
                chosen,
                "".as_ref(),
            ))?;
            let mut spec = spec_for(&Volume::of(&persistent).context("the claim has no name")?);
            spec.bytes = spec
                .bytes
                .max(replicated::parse_size(capacity).unwrap_or(0));
            if let Some((volume, placed)) = self
                .fill_replicated(spec, key, &source)
                .await
                .with_context(pending)?
            {
                replicated::refer(&mut persistent, &volume);
                self.client.create(&persistent).await?;
                return Ok(placed);
            }
        }

        let damage = self
            .fetch(node, &destination, &source)
            .await
            .with_context(pending)?;
        // Whatever was fetched is all of the new volume.
        let whole = source.snapshot().cloned().map(Source::whole);
        let placed = self
            .install(node, &destination, whole.as_ref().unwrap_or(&source))
            .await
            .with_context(pending)?;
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
        self.forget_trashed(&source).await;
        Ok(RestoredVolume {
            damage,
            source: self.describe(&source),
            ..placed
        })
    }
}
