//! Applies the files of a server's manifests directory, and prunes the objects that have left them.

#![cfg_attr(not(test), warn(clippy::disallowed_methods))]

mod files;
mod inventory;
mod parse;
mod published;
#[cfg(test)]
mod tests;

use std::collections::{BTreeSet, HashMap};
use std::hash::{BuildHasher as _, RandomState};
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use base64::Engine as _;
use base64::engine::general_purpose::URL_SAFE_NO_PAD;
use sampan_api::json::Json as _;
use sampan_api::{Registry, Target};
use sampan_client::warnings::Warnings;
use sampan_client::{
    Client, DeleteOptions, Error, Patch, Propagation, Reconcile, Reconciler, Recorder,
};
use sampan_util::{Backoff, Shutdown, disk};
use serde_json::Value;
use tokio::time::Instant;

use self::files::{Scan, Watches};
use self::inventory::{Entry, Inventory, ObjectId};
use self::parse::{Document, Problem};
use crate::helm::prune;
use crate::redact::Redactor;
use crate::undone;

const MANAGER: &str = "sampan-manifests";
/// How long an object must be absent from every file. Editors and `git checkout` remove files for a moment.
const PRUNE_DELAY: Duration = Duration::from_secs(10);
const RETRY: Backoff = Backoff::new(Duration::from_millis(250), Duration::from_secs(60));
const PUBLISH_RETRY: Duration = Duration::from_secs(10);
/// Further problems are only counted.
const MAX_REPORTED: usize = 20;
const MAX_MESSAGE_CHARS: usize = 1000;
const CRD: (&str, &str) = ("apiextensions.k8s.io", "CustomResourceDefinition");
const NAMESPACE: (&str, &str) = ("", "Namespace");
const HELM_CHART: (&str, &str) = ("helm.cattle.io", "HelmChart");
/// Deleting one of these destroys data.
const NEVER_PRUNED: [(&str, &str); 4] = [
    CRD,
    NAMESPACE,
    ("", "PersistentVolumeClaim"),
    ("", "PersistentVolume"),
];

#[derive(Clone)]
pub struct Settings {
    pub server_dir: PathBuf,
    /// k3s's manifests directory, which is applied after ours. It may be missing, or be ours.
    pub k3s_dir: Option<PathBuf>,
    /// Distinguishes this server's inventory from the others'.
    pub server_name: String,
    pub registry: Arc<Registry>,
}

fn errors_file(server_dir: &Path) -> PathBuf {
    server_dir.join("manifest-errors")
}

/// What is wrong with the files now, as `FILE:LINE: message`.
pub fn errors(server_dir: &Path) -> Vec<String> {
    let text = disk::read_text(&errors_file(server_dir)).ok().flatten();
    text.unwrap_or_default()
        .lines()
        .map(str::to_owned)
        .collect()
}

pub async fn run(client: Client, settings: Settings, stop: Shutdown) {
    let api = Reconciler::new(client.with_field_manager(MANAGER), stop);
    let mut deployer = Deployer {
        warnings: Warnings::new(Recorder::new(client, "manifests", &settings.server_name)),
        watches: Watches::new(api.waker()),
        inventory: None,
        applied: HashMap::new(),
        hasher: RandomState::new(),
        absent_since: HashMap::new(),
        failures: 0,
        published: None,
        foreign: BTreeSet::new(),
        settings,
    };
    api.run("manifests", &mut deployer).await;
}

struct Deployer {
    settings: Settings,
    warnings: Warnings,
    watches: Watches,
    /// `None` until it has been read.
    inventory: Option<Inventory>,
    /// Digests of what this run has applied, so that a change of one file writes only its objects.
    applied: HashMap<ObjectId, u64>,
    hasher: RandomState,
    absent_since: HashMap<ObjectId, Instant>,
    failures: u32,
    /// The errors as the cluster has them. `None` if that is unknown.
    published: Option<String>,
    /// The files that an event has named as no manifests.
    foreign: BTreeSet<String>,
}

impl Reconcile for Deployer {
    async fn reconcile(&mut self, api: &Reconciler) -> Result<(), Error> {
        let directory = self.settings.server_dir.join("manifests");
        let mut inventory = match self.inventory.clone() {
            Some(inventory) => inventory,
            None => match self.load_inventory(api).await? {
                Some(inventory) => inventory,
                None => return Ok(()),
            },
        };
        // If it has had files, an empty one in its place would prune their objects.
        if inventory.entries.is_empty() && matches!(disk::exists(&directory), Ok(false)) {
            drop(sampan_pki::files::create_private_dir(&directory));
        }
        let Scan {
            mut documents,
            skipped,
            foreign,
            mut problems,
        } = self
            .watches
            .scan(directory, self.settings.k3s_dir.clone())
            .await;
        self.note_foreign(foreign, &inventory, &mut problems);
        documents.sort_by_key(|document| {
            ![CRD, NAMESPACE].contains(&(document.group(), document.kind()))
        });
        let present = self
            .apply_all(&documents, &mut inventory, &mut problems, &api.client)
            .await;
        // An object with a mistyped kind or namespace is not absent, it only looks so.
        let is_complete = problems.is_empty();
        self.applied.retain(|id, _| present.contains(id));
        for (id, entry) in &mut inventory.entries {
            entry.absent = is_complete && !present.contains(id) && !skipped.contains(&entry.file);
        }
        // Saved first: if two servers lose a file together, neither may wait for the other.
        let mut result = inventory.save(&api.client).await;
        result = result.and(
            self.prune(&mut inventory, &documents, &mut problems, api)
                .await,
        );
        result = result.and(inventory.save(&api.client).await);
        if let Err(error) = &result {
            problems.push(Problem::of_file("inventory", error));
        }
        self.report(&problems, &inventory, api).await;
        self.inventory = Some(inventory);
        result
    }
}

impl Deployer {
    /// A new machine under a dead server's name never had that server's files, so their absence prunes nothing.
    /// `None` if that cannot be told yet.
    async fn load_inventory(&mut self, api: &Reconciler) -> Result<Option<Inventory>, Error> {
        let client = &api.client;
        let mut inventory = Inventory::load(client, &self.settings.server_name).await?;
        let marker = self.settings.server_dir.join("manifests.owned");
        let is_owned = match disk::exists(&marker) {
            Ok(is_owned) => is_owned,
            Err(error) => {
                self.report(&[Problem::of_file("inventory", error)], &inventory, api)
                    .await;
                return Ok(None);
            }
        };
        if !is_owned {
            inventory.entries.clear();
            inventory.save(client).await?;
            // If this fails, the next start forgets again, which errs on the safe side.
            drop(std::fs::write(marker, ""));
        }
        Ok(Some(inventory))
    }

    /// A file that is no manifest is left out. One that was a manifest has been damaged, and its objects stay.
    fn note_foreign(
        &mut self,
        files: BTreeSet<String>,
        inventory: &Inventory,
        problems: &mut Vec<Problem>,
    ) {
        for file in &files {
            if inventory.entries.values().any(|entry| entry.file == *file) {
                problems.push(Problem::of_file(file, "it is no longer a manifest"));
            }
        }
        for file in files.difference(&self.foreign).take(MAX_REPORTED) {
            let message = format!("{file} is left out: it is no Kubernetes manifest");
            tracing::info!("{message}");
            let recorder = &self.warnings.recorder;
            recorder.record(inventory.reference(), false, "NotAManifest", message);
        }
        self.foreign = files;
    }

    /// Returns the objects that the files have, applied or not.
    async fn apply_all(
        &mut self,
        documents: &[Document],
        inventory: &mut Inventory,
        problems: &mut Vec<Problem>,
        client: &Client,
    ) -> BTreeSet<ObjectId> {
        let mut present = BTreeSet::new();
        let mut first_of = HashMap::<ObjectId, &Document>::new();
        for document in documents {
            let snapshot = self.settings.registry.snapshot();
            let Some(resource) =
                snapshot.by_kind(document.group(), document.version(), document.kind())
            else {
                present.extend([true, false].map(|namespaced| ObjectId::of(document, namespaced)));
                problems.push(document.problem(format!(
                    "the server has no kind {} in {}",
                    document.kind(),
                    document.api_version()
                )));
                continue;
            };
            let id = ObjectId::of(document, resource.is_namespaced());
            present.insert(id.clone());
            let first = *first_of.entry(id.clone()).or_insert(document);
            if !std::ptr::eq(first, document) {
                if first.object != document.object {
                    problems.push(document.problem(format!(
                        "{id} is already defined in {}:{}",
                        first.file, first.line
                    )));
                }
                continue;
            }
            let digest =
                self.hasher
                    .hash_one((&document.file, document.modified, &document.object));
            if self.applied.get(&id) == Some(&digest) {
                continue;
            }
            let target = id.target(document.version(), &resource.plural);
            match self.deploy(client, &target, document, &id, inventory).await {
                Ok(entry) => {
                    // A file may come back while its chart is being pruned, and is applied again once that has gone.
                    if (&*id.group, &*id.kind) == HELM_CHART
                        && prune::may_be_leaving(
                            client,
                            id.namespace.as_deref(),
                            &id.name,
                            &entry.uid,
                        )
                        .await
                    {
                        problems.push(document.problem(format!("{id} is still being deleted")));
                    } else {
                        self.applied.insert(id.clone(), digest);
                    }
                    inventory.entries.insert(id, entry);
                }
                Err(error) => {
                    let error = Redactor::of_object(&document.object).apply(&error.to_string());
                    problems.push(document.problem(format!("{id}: {error}")));
                }
            }
        }
        present
    }

    /// Applies a document, unless an undo has taken back this very version of it.
    async fn deploy(
        &self,
        client: &Client,
        target: &Target,
        document: &Document,
        id: &ObjectId,
        inventory: &Inventory,
    ) -> Result<Entry, Error> {
        let mut entry = Entry {
            file: document.file.clone(),
            uid: String::new(),
            absent: false,
            digest: None,
        };
        let mut reverted = None;
        if undone::is_workload(&id.group, &id.kind) {
            let text = document.object.to_string();
            let digest = ring::digest::digest(&ring::digest::SHA256, text.as_bytes());
            entry.digest = Some(URL_SAFE_NO_PAD.encode(digest));
            reverted = undone::find(client, target).await?;
        }

        if let Some(live) = &reverted
            && is_unchanged(&entry, inventory.entries.get(id), live)
        {
            let message = format!(
                "{id} stays as an undo has left it, until it changes in {}",
                entry.file
            );
            tracing::info!("{message}");
            let recorder = &self.warnings.recorder;
            recorder.record(inventory.reference(), false, undone::REASON, message);
            live.text("metadata.uid").clone_into(&mut entry.uid);
            return Ok(entry);
        }
        entry.uid = apply(client, target, document.object.clone()).await?;
        if reverted.is_some() {
            undone::forget(client, target).await?;
        }
        Ok(entry)
    }

    async fn prune(
        &mut self,
        inventory: &mut Inventory,
        documents: &[Document],
        problems: &mut Vec<Problem>,
        api: &Reconciler,
    ) -> Result<(), Error> {
        self.absent_since
            .retain(|id, _| inventory.entries.get(id).is_some_and(|entry| entry.absent));
        let mut due = Vec::new();
        for (id, entry) in inventory.entries.iter().filter(|(_, entry)| entry.absent) {
            let since = self
                .absent_since
                .entry(id.clone())
                .or_insert_with(Instant::now);
            match PRUNE_DELAY.checked_sub(since.elapsed()) {
                Some(left) if !left.is_zero() => api.again_after(left),
                _ => due.push((id.clone(), entry.clone())),
            }
        }
        if due.is_empty() {
            return Ok(());
        }
        let elsewhere = inventory.held_by_others(&api.client).await?;
        let claim_owners = prune::claim_owners(&api.client).await?;
        for (id, Entry { file, uid, .. }) in due {
            let (reason, outcome) = if elsewhere.contains(&id) {
                ("NotPruned", "was left: another server's manifests have it")
            } else if is_withdrawn_k3s_file(&file, documents) {
                (
                    "NotPruned",
                    "was left: as in k3s, a removed or emptied file prunes nothing",
                )
            } else if NEVER_PRUNED.contains(&(&id.group, &id.kind)) {
                ("NotPruned", "was left: deleting it could destroy data")
            } else if claim_owners.contains(&uid) {
                ("NotPruned", "was left: its claims would be deleted with it")
            } else {
                match self.delete(&id, uid, &api.client).await {
                    Ok(true) => ("Pruned", "was deleted"),
                    Ok(false) => (
                        "NotPruned",
                        "was left: another controller could uninstall it with its data",
                    ),
                    Err(error) => {
                        let problem = format!("cannot prune {id}: {error}");
                        problems.push(Problem::of_file(&file, problem));
                        // Without its HelmChartConfig, which comes later, the chart would be upgraded to other values.
                        if (&*id.group, &*id.kind) == HELM_CHART {
                            break;
                        }
                        continue;
                    }
                }
            };
            let message = format!("{id} is no longer in {file} and {outcome}");
            tracing::info!("{message}");
            self.warnings
                .recorder
                .record(inventory.reference(), false, reason, message);
            inventory.entries.remove(&id);
        }
        Ok(())
    }

    /// Returns false if the object was left.
    async fn delete(&self, id: &ObjectId, uid: String, client: &Client) -> Result<bool, Error> {
        if (&*id.group, &*id.kind) == HELM_CHART {
            return prune::delete_chart(client, id.namespace.as_deref(), &id.name, &uid).await;
        }
        let snapshot = self.settings.registry.snapshot();
        let found = snapshot
            .with_objects()
            .filter(|resource| resource.kind == id.kind)
            .find_map(|resource| {
                let served = resource
                    .versions
                    .iter()
                    .find(|one| one.served && one.group == id.group)?;
                Some(id.target(&served.version, &resource.plural))
            });
        // Without its CRD the object is gone.
        let Some(target) = found else { return Ok(true) };
        let options = DeleteOptions::uid(uid).propagation(Propagation::Background);
        match client.delete_raw(&target, &options).await {
            // The name now belongs to an object that a user has created.
            Err(error) if error.is_conflict() => Ok(true),
            deleted => sampan_client::unless_gone(deleted).map(|()| true),
        }
    }

    async fn report(&mut self, problems: &[Problem], inventory: &Inventory, api: &Reconciler) {
        self.failures = if problems.is_empty() {
            0
        } else {
            self.failures + 1
        };
        if self.failures > 0 {
            api.again_after(RETRY.delay(self.failures - 1));
        }
        // The first failure is often a custom resource whose CRD is not served yet.
        if self.failures == 1 {
            return;
        }
        let line = |problem: &Problem| {
            let text = problem.to_string().replace('\n', " ");
            text.chars().take(MAX_MESSAGE_CHARS).collect::<String>()
        };
        let mut lines = Vec::from_iter(problems.iter().take(MAX_REPORTED).map(line));
        if problems.len() > MAX_REPORTED {
            lines.push(format!(
                "and {} more problems",
                problems.len() - MAX_REPORTED
            ));
        }
        for line in &lines {
            self.warnings
                .raise_about(inventory.reference(), "ApplyManifestFailed", line.clone());
        }
        self.warnings.finish(api);
        self.publish(lines.join("\n"), api).await;
        if lines == errors(&self.settings.server_dir) {
            return;
        }
        lines
            .iter()
            .for_each(|line| tracing::warn!("manifest {line}"));
        let path = errors_file(&self.settings.server_dir);
        if let Err(error) =
            sampan_pki::files::write_atomic(&path, lines.join("\n").as_bytes(), 0o600)
        {
            tracing::warn!(%error, "cannot record the manifest errors");
        }
    }

    async fn publish(&mut self, text: String, api: &Reconciler) {
        if self.published.as_ref() == Some(&text) {
            return;
        }
        let result = published::publish(&api.client, &self.settings.server_name, &text).await;
        if let Err(error) = &result {
            tracing::warn!(%error, "cannot list the manifest errors as a problem; retrying");
            api.again_after(PUBLISH_RETRY);
        }
        self.published = result.is_ok().then_some(text);
    }
}

/// Whether a workload's manifest is the one that was last applied. Without a record of that, as on a new server, it counts as
/// unchanged if any server's manifests have made the `live` workload: repeating an undone update is the greater harm.
fn is_unchanged(entry: &Entry, recorded: Option<&Entry>, live: &Value) -> bool {
    if let Some(recorded) = recorded {
        return recorded.digest.is_none() || recorded.digest == entry.digest;
    }
    let mut managers = live.list("metadata.managedFields").iter();
    managers.any(|fields| fields["manager"] == MANAGER)
}

/// Whether this is a file of k3s's directory that has been removed or emptied. Playbooks do that once it is applied.
fn is_withdrawn_k3s_file(file: &str, documents: &[Document]) -> bool {
    files::is_in_k3s_dir(file) && !documents.iter().any(|document| document.file == file)
}

/// Returns the object's UID.
async fn apply(client: &Client, target: &Target, mut object: Value) -> Result<String, Error> {
    // Files made with `kubectl get -o yaml` have what only the server sets.
    if let Some(metadata) = object["metadata"].as_object_mut() {
        for field in [
            "resourceVersion",
            "uid",
            "managedFields",
            "creationTimestamp",
            "namespace",
        ] {
            metadata.remove(field);
        }
    }
    let applied = client.patch_raw(target, &Patch::Apply(object)).await?;
    let applied: Value =
        serde_json::from_slice(&applied).map_err(|error| Error::Malformed(error.to_string()))?;
    Ok(applied["metadata"]["uid"]
        .as_str()
        .unwrap_or_default()
        .to_owned())
}
