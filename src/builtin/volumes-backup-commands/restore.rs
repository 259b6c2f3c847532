//! `sampan volume restore`.

use anyhow::Context as _;
use k8s_openapi::api::core::v1::{Node, PersistentVolume};
use sampan_client::nodes::{annotation, is_ready};
use sampan_client::{ListParams, ObjectKey};
use sampan_message::Title;
use sampan_types::keys;
use sampan_volumes::claim_name;
use sampan_volumes::local_storage::claim::ClaimTemplate;
use sampan_volumes::local_storage::inventory;
use sampan_volumes_backup_core::Volume;
use sampan_volumes_backup_core::plan::restore;
use sampan_volumes_backup_core::plan::source::{Copies, Source};
use sampan_volumes_backup_core::schedule::Frequency;
use sampan_volumes_backup_core::task::Extent;
use sampan_volumes_backup_repository::config::Config;
use sampan_volumes_backup_repository::restic::Restic;
use sampan_volumes_backup_repository::{blocking, receipt};

use crate::{Operator, RestoredVolume, Selection};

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
            if self.lacks_volume(claim).await? {
                observed.push((claim.clone(), None));
                continue;
            }
            match self.volume_of(claim).await {
                Ok(volume) => {
                    let volume = beside_named_copy(volume, &copies, selection);
                    observed.push((claim.clone(), Some(volume)));
                }
                Err(error) => errors.push(format!("{error:#}")),
            }
        }
        let plan = restore::plan(observed, &copies, selection, node)?;
        for (claim, error) in plan.skipped {
            self.console.note(&format!(
                "warning: claim {} is left as it is",
                Title::of_key(&claim_name(&claim))
            ));
            errors.push(error.to_string());
        }

        if selection.is_newest() && !selection.needs_snapshot() {
            let created = plan.create.iter().map(|(claim, source, _)| (claim, source));
            let replaced = plan
                .replace
                .iter()
                .map(|(volume, source)| (&volume.claim, source));
            for (claim, source) in Vec::from_iter(created.chain(replaced)) {
                self.confirm_choice(&copies, claim, source).await?;
            }
        } else {
            for (claim, source, _) in &plan.create {
                self.confirm_over_orphan(claim, source).await?;
            }
        }
        if self.app.get().is_some() && !plan.create.is_empty() {
            let lines = String::from_iter(
                plan.create
                    .iter()
                    .map(|(_, source, _)| format!("\n  {}", self.describe(source))),
            );
            self.ask(format!(
                "This creates the missing volumes again, from:{lines}\nContinue?"
            ))
            .await?;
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
            Title::of_key(&claim_name(new))
        );
        let mut copies = self.copies(std::slice::from_ref(source), selection).await?;
        // The trash has only the original, which goes to another claim only on request.
        copies.unclaimed.clear();
        if selection.trashed.is_none() {
            for entry in copies.trash.drain(..) {
                self.console.note(&format!(
                    "note: --from-trash {} would move the data in the trash to the new claim",
                    entry.volume
                ));
            }
        }
        self.name_alternatives(&copies, source, selection);
        let chosen = copies.choose(source, selection)?;
        if selection.is_newest() {
            for line in self.describe_rivals(&copies, source, &chosen) {
                self.console
                    .note(&format!("note: another copy may be newer: {line}"));
            }
        }
        self.create_from(&copies, chosen, new, node).await
    }

    pub(super) async fn copies(
        &self,
        claims: &[ObjectKey],
        selection: &Selection,
    ) -> anyhow::Result<Copies> {
        let mut copies = Copies::default();
        if !selection.needs_snapshot() {
            copies.trash = self.trash(claims).await?;
            copies.unclaimed = self.unclaimed().await?;
            let named = copies
                .unclaimed
                .iter()
                .find(|found| selection.trashed.as_ref() == Some(&found.id));
            copies.trash.extend(named.map(inventory::as_source));
        }
        self.name_unclaimed(&copies, claims, selection);

        let is_set_up = Config::load(&self.client).await?.policy().is_some();
        let is_on_disk = |claim| copies.choose(claim, selection).is_ok();
        let has_directory = !copies.trash.is_empty() || claims.iter().any(is_on_disk);
        if selection.trashed.is_some() || (has_directory && !is_set_up) {
            return Ok(copies);
        }

        let list = match selection.id {
            Some(_) => Restic::list_with_updates,
            None => Restic::list,
        };
        match (
            self.with_snapshots(copies.clone(), list).await,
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

    /// Otherwise the loss of the node would bring back the state that the restore has just undone.
    pub async fn snapshot_restored(&self, restored: &[RestoredVolume]) {
        if let Err(error) = self.back_up_exchanged(restored, true).await {
            self.console.note(&format!(
                "warning: the restored data has no new snapshot yet: {error:#}"
            ));
        }
    }

    /// With `is_chosen`, the data counts as the newest from now on. An undo chooses nothing among the snapshots.
    pub(super) async fn back_up_exchanged(
        &self,
        restored: &[RestoredVolume],
        is_chosen: bool,
    ) -> anyhow::Result<()> {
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
        let (_, errors) = self
            .back_up_with(&claims, if is_chosen { &claims } else { &[] })
            .await?;
        anyhow::ensure!(errors.is_empty(), errors.join("; "));
        Ok(())
    }

    /// Removes the record of a volume that has left the trash, or the PersistentVolume that an unclaimed directory had.
    pub(super) async fn forget_source(&self, source: &Source) {
        let Source::Trash(entry) = source else { return };
        let forgotten = match entry.unclaimed_path {
            Some(_) => self.delete_released(entry).await,
            None if source.replicated().is_some() => Ok(()),
            None => self.delete_trashed(entry).await,
        };
        if let Err(error) = forgotten {
            self.console.note(&format!(
                "warning: {} is restored, but its old record remains: {error:#}",
                entry.volume
            ));
        }
    }

    /// Whether the claim is missing, waits for its first Pod, or has lost its PersistentVolume.
    async fn lacks_volume(&self, key: &ObjectKey) -> anyhow::Result<bool> {
        let Some(claim) = self.claim(key).await? else {
            return Ok(true);
        };
        if claim.metadata.deletion_timestamp.is_some() {
            return Ok(false);
        }
        let name = claim.spec.and_then(|spec| spec.volume_name);
        let Some(name) = name.filter(|name| !name.is_empty()) else {
            return Ok(true);
        };
        Ok(self
            .client
            .get_opt::<PersistentVolume>(None, &name)
            .await?
            .is_none())
    }

    /// Whether there is no such claim, or only one whose restore was interrupted.
    pub(super) async fn is_free(&self, key: &ObjectKey) -> anyhow::Result<bool> {
        let Some(claim) = self.claim(key).await? else {
            return Ok(true);
        };
        let name = claim
            .spec
            .and_then(|spec| spec.volume_name)
            .filter(|_| annotation(&claim.metadata, keys::RESTORED_FROM).is_some());
        let Some(name) = name else { return Ok(false) };
        Ok(self
            .client
            .get_opt::<PersistentVolume>(None, &name)
            .await?
            .is_none())
    }

    /// A copy under another name gets no labels, or the original's release would take it for its own.
    pub(super) async fn template(
        &self,
        copies: &Copies,
        source: &Source,
        key: &ObjectKey,
    ) -> ClaimTemplate {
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
    pub(super) async fn choose_node(
        &self,
        last_node: &str,
        node: Option<&str>,
    ) -> anyhow::Result<Node> {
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
}

/// A directory leaves its node only through the repository, so the volume goes to the node of the copy that the owner has named.
fn beside_named_copy(volume: Volume, copies: &Copies, selection: &Selection) -> Volume {
    let is_local = !volume.is_static && volume.replicated().is_none();
    let named = copies.trash.iter().find(|entry| {
        selection.trashed.as_ref() == Some(&entry.volume)
            && entry.claim == volume.claim_name()
            && entry.persistent_volume.is_none()
    });
    match named {
        Some(entry) if is_local => Volume {
            node: entry.node.clone(),
            ..volume
        },
        _ => volume,
    }
}
