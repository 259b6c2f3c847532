//! Keeps Pods off volumes while their data is replaced.
//!
//! No workload is scaled: kubelets do not mount a held volume, so the Pods that replace the deleted ones wait. A ConfigMap records
//! what would be lost with the command: Pods without a controller, and PersistentVolumes between their deletion and creation.

mod others;

use std::time::{Duration, Instant};

use k8s_openapi::api::core::v1::{ConfigMap, PersistentVolume, PersistentVolumeClaim, Pod};
use k8s_openapi::apimachinery::pkg::apis::meta::v1::ObjectMeta;
use sampan_client::objects::controller_of;
use sampan_client::pod::{self, node_of};
use sampan_client::{DeleteOptions, ListParams, ObjectKey, Patch, Resource as _, Waiter, optional};
use sampan_message::{Title, command};
use sampan_types::keys;
use sampan_volumes::{claim_of, claims_in_use, has_controller};
use sampan_volumes_backup_core::plan::protection::check_survives;
use sampan_volumes_backup_core::task::{self, Action};
use sampan_volumes_backup_core::update::undo::UndoPlan;
use sampan_volumes_backup_core::{Volume, annotate, foreign, uses_any};
use sampan_volumes_backup_repository::NAMESPACE;
use serde::{Deserialize, Serialize};
use serde_json::json;

use crate::Operator;

const KEY: &str = "hold.json";
const FORMAT: u32 = 1;
/// The format of a hold with an undo. A command that knows no undo would release it with the wrong images, and has to refuse it.
const UNDO_FORMAT: u32 = 2;
/// The format of a hold that has stopped other apps, which an older command would never start again.
const OTHERS_FORMAT: u32 = 3;
const START_TIMEOUT: Duration = Duration::from_mins(3);
/// A Pod that is pinned to another node comes back there every time.
const MAX_MISPLACED: usize = 3;

#[derive(Debug, Clone, Default, Serialize, Deserialize)]
#[serde(default, rename_all = "camelCase")]
struct Record {
    format: u32,
    namespace: String,
    claims: Vec<String>,
    had_pods: bool,
    #[serde(deserialize_with = "Pod::from_list_field")]
    bare_pods: Vec<Pod>,
    #[serde(deserialize_with = "PersistentVolume::from_list_field")]
    replacements: Vec<PersistentVolume>,
    /// Some data has been replaced, so Pods must not start before the rest is.
    is_committed: bool,
    /// What is left to do if the command is an undo.
    #[serde(skip_serializing_if = "Option::is_none")]
    undo: Option<UndoPlan>,
    /// The undo has only the release left. Pods may have written since.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    is_undone: bool,
    #[serde(skip_serializing_if = "others::HeldUsers::is_empty")]
    others: others::HeldUsers,
}

impl Record {
    fn needed_format(&self) -> u32 {
        if !self.others.is_empty() {
            OTHERS_FORMAT
        } else if self.undo.is_some() {
            UNDO_FORMAT
        } else {
            FORMAT
        }
    }
}

#[derive(Debug, Clone, Default)]
pub(super) struct Hold {
    /// With the version that was written last: a command that takes over makes the next write fail.
    metadata: ObjectMeta,
    record: Record,
}

impl Hold {
    pub(super) fn claims(&self) -> impl Iterator<Item = ObjectKey> {
        self.record
            .claims
            .iter()
            .map(|name| ObjectKey::new(&self.record.namespace, name))
    }

    pub(super) fn add_claims(&mut self, volumes: &[Volume]) {
        for volume in volumes {
            self.record.namespace.clone_from(&volume.claim.namespace);
            if !self.record.claims.contains(&volume.claim.name) {
                self.record.claims.push(volume.claim.name.clone());
            }
        }
    }

    pub(super) fn is_committed(&self) -> bool {
        self.record.is_committed
    }

    /// The plan of an undo that may have replaced some data. Fails if another command has.
    pub(super) fn committed_undo(&self) -> anyhow::Result<Option<UndoPlan>> {
        anyhow::ensure!(
            self.record.undo.is_some() || !self.record.is_committed,
            "first finish the interrupted command that the Pods' FailedMount event names"
        );
        Ok(self.record.undo.clone())
    }

    /// Adds the plan for the commit to store. Pods without a controller come back with its images.
    pub(super) fn set_undo(&mut self, plan: &UndoPlan) -> serde_json::Result<()> {
        let all = self.record.bare_pods.iter_mut();
        for bare in all.filter(|bare| pod::namespace(bare) == self.record.namespace) {
            let mut object = json!(bare);
            plan.revert(&mut object);
            *bare = Pod::from_tree(&object)?;
        }
        self.record.undo = Some(plan.clone());
        Ok(())
    }

    pub(super) fn is_undone(&self) -> bool {
        self.record.is_undone
    }

    /// The release stores this first.
    pub(super) fn set_undone(&mut self) {
        self.record.is_undone = true;
    }

    /// Records a Pod that no controller would create again.
    fn remember_if_bare(&mut self, pod: &Pod) {
        if has_controller(pod) || pod::is_being_deleted(pod) {
            return;
        }
        let key = ObjectKey::of(&pod.metadata);
        self.record
            .bare_pods
            .retain(|other| ObjectKey::of(&other.metadata) != key);
        self.record.bare_pods.push(template_of(pod));
    }

    pub(super) fn exists(&self) -> bool {
        self.metadata.name.is_some()
    }
}

impl Operator {
    /// What an interrupted command left for one of these claims, which are of one namespace; or else nothing.
    pub(super) async fn resume(&self, claims: &[ObjectKey]) -> anyhow::Result<Hold> {
        let mut hold = self.find_hold(claims).await?;
        let has_undo = hold.record.undo.is_some() && !hold.record.is_undone;
        if has_undo {
            // It cannot be finished if its node has died.
            self.ask("An undo of this claim was interrupted. Unless you run it again, the images may not fit the data. Give it up?".to_owned()).await?;
        }
        self.take_over(&mut hold).await?;
        hold.record.undo = None;
        hold.record.is_undone = false;
        Ok(hold)
    }

    /// Makes this command the owner of a hold that [`Self::find_hold`] has found, if any.
    pub(super) async fn take_over(&self, hold: &mut Hold) -> anyhow::Result<()> {
        if !hold.exists() {
            return Ok(());
        }
        self.console.note("continuing an interrupted command");
        self.save(hold).await?;
        self.replace_volumes(hold).await
    }

    /// Like [`Self::resume`], but only reads.
    pub(super) async fn find_hold(&self, claims: &[ObjectKey]) -> anyhow::Result<Hold> {
        for config in self
            .client
            .list::<ConfigMap>(Some(NAMESPACE), &ListParams::labels(keys::VOLUME_HOLD))
            .await?
        {
            let record: Record = serde_json::from_str(
                config
                    .data
                    .unwrap_or_default()
                    .get(KEY)
                    .map_or("{}", String::as_str),
            )?;
            let hold = Hold {
                metadata: config.metadata,
                record,
            };
            if hold.claims().any(|claim| claims.contains(&claim)) {
                anyhow::ensure!(
                    [FORMAT, UNDO_FORMAT, OTHERS_FORMAT].contains(&hold.record.format),
                    "a newer version of Sampan has begun a command on this claim; finish it with that version"
                );
                return Ok(hold);
            }
        }
        Ok(Hold::default())
    }

    async fn save(&self, hold: &mut Hold) -> anyhow::Result<()> {
        hold.record.format = hold.record.needed_format();
        // A write that changes nothing would keep the version.
        let data = [
            (KEY.to_owned(), json!(hold.record).to_string()),
            ("write".to_owned(), sampan_volumes_backup_core::random_id()),
        ];
        let mut config = ConfigMap {
            metadata: hold.metadata.clone(),
            data: Some(data.into()),
            ..ConfigMap::default()
        };
        let written = if hold.exists() {
            self.client.update(&config).await
        } else {
            let digest = sampan_pki::join::authority_hash(
                &json!([hold.record.namespace, hold.record.claims.iter().min()]).to_string(),
            );
            (config.metadata.namespace, config.metadata.name) = (
                Some(NAMESPACE.into()),
                Some(format!("sampan-volume-hold-{digest:.16}")),
            );
            config.metadata.labels =
                Some([(keys::VOLUME_HOLD.to_owned(), "true".to_owned())].into());
            self.client.create(&config).await
        };
        let remembered = || self.hold.lock();
        hold.metadata = match written {
            Err(error)
                if error.is_conflict() || error.is_already_exists() || error.is_not_found() =>
            {
                *remembered() = None;
                anyhow::bail!("another command has taken over")
            }
            written => written?.metadata,
        };
        *remembered() = Some(hold.clone());
        Ok(())
    }

    /// Fails if stopping the Pods of these volumes would let a claim go: one of theirs, or any other of those Pods.
    pub(super) async fn check_can_hold(&self, volumes: &[Volume]) -> anyhow::Result<()> {
        let Some(first) = volumes.first() else {
            return Ok(());
        };
        let mut pods = self.pods(&first.claim.namespace).await?;
        pods.retain(|pod| uses_any(pod, volumes));

        let held = Vec::from_iter(volumes.iter().map(|volume| volume.claim.clone()));
        let mut keys = held.clone();
        keys.extend(
            pods.iter()
                .flat_map(claims_in_use)
                .filter(|key| !held.contains(key)),
        );
        for key in keys {
            match self.claim(&key).await? {
                Some(claim) => check_survives(&claim, held.contains(&key))?,
                None => anyhow::ensure!(
                    !held.contains(&key),
                    "claim {} was deleted meanwhile; run the command again",
                    Title::of(&key.namespace, &key.name)
                ),
            }
        }
        Ok(())
    }

    /// Returns when the Pods have ended; at once for those of `dead` nodes.
    pub(super) async fn stop_pods(
        &self,
        hold: &mut Hold,
        volumes: &[Volume],
        command: &str,
        dead: &[String],
    ) -> anyhow::Result<()> {
        // Hours may have passed at the prompt and in the download.
        self.check_can_hold(volumes).await?;
        hold.add_claims(volumes);
        self.save(hold).await?;
        let reason = format!("`{command}` is under way; if it was interrupted, run it again");
        let reachable = volumes
            .iter()
            .filter_map(|volume| Volume::of(&volume.object));
        let reachable = Vec::from_iter(reachable.filter(|volume| !dead.contains(&volume.node)));
        self.stop_other_users(hold, &reachable, &reason).await?;
        for volume in volumes {
            annotate(
                &self.client,
                &volume.name,
                json!({keys::HOLD: reason, keys::HOLD_RENEWED: jiff::Timestamp::now()}),
            )
            .await?;
        }
        self.heartbeat.start(
            self.client.clone(),
            sampan_volumes_backup_core::names(volumes),
        );
        // A Pod that is created from now on cannot mount the volumes.
        let namespace = hold.record.namespace.clone();
        let mut pods = self.pods(&namespace).await?;
        pods.retain(|pod| uses_any(pod, volumes));
        // An app's Job gets no new Pod that could be awaited.
        hold.record.had_pods |= pods.iter().any(|pod| {
            self.app.get().is_none()
                || controller_of(&pod.metadata).is_none_or(|owner| owner.kind != "Job")
        });
        for pod in &pods {
            hold.remember_if_bare(pod);
        }
        self.save(hold).await?;
        for pod in &pods {
            let is_dead = dead.iter().any(|node| node == node_of(pod));
            let job = controller_of(&pod.metadata).filter(|owner| owner.kind == "Job");
            // Deleting its Pod would fail the Job for good, even if this command then changes nothing.
            if let Some(job) =
                job.filter(|_| self.app.get().is_some() && !pod::is_being_deleted(pod))
            {
                self.suspend_until_release(hold, &namespace, &job.name)
                    .await?;
                if !is_dead {
                    continue;
                }
            }
            self.delete_pod(pod, is_dead).await?;
        }
        let mut changes = Waiter::of::<Pod>(&self.client, Some(&namespace), None);
        while !pods.is_empty() {
            self.phase("stopping Pods");
            changes.wait().await;
            let left = self.pods(&namespace).await?;
            pods.retain(|pod| {
                left.iter()
                    .any(|other| pod::uid(other) == pod::uid(pod) && uses_any(other, volumes))
            });
            pods.retain(|pod| {
                !node_of(pod).is_empty() && !dead.iter().any(|node| node == node_of(pod))
            });
            for pod in &pods {
                self.ready_node(node_of(pod)).await?;
            }
        }
        Ok(())
    }

    /// Cancels the downloads and installations that an interrupted command has posted for these volumes.
    pub(super) async fn cancel_stale_tasks(
        &self,
        node: &str,
        volumes: &[Volume],
    ) -> anyhow::Result<()> {
        for (id, task) in task::tasks(&self.ready_node(node).await?) {
            let is_stale = !matches!(task.action, Action::Backup { .. } | Action::Retire { .. });
            if is_stale
                && volumes
                    .iter()
                    .any(|volume| task.action.volumes().contains(&volume.name))
            {
                task::remove(&self.client, node, &id).await?;
            }
        }
        Ok(())
    }

    async fn delete_pod(&self, pod: &Pod, is_forced: bool) -> anyhow::Result<()> {
        let options = DeleteOptions {
            grace_period_seconds: is_forced.then_some(0),
            ..DeleteOptions::uid(pod::uid(pod))
        };
        match self
            .client
            .delete::<Pod>(Some(pod::namespace(pod)), pod::name(pod), &options)
            .await
        {
            Err(error) if !error.is_not_found() && !error.is_conflict() => Err(error.into()),
            _ => Ok(()),
        }
    }

    /// From here on, a failure leaves the Pods stopped. A volume's node and path are immutable, so `replacements` are created anew.
    pub(super) async fn commit(
        &self,
        hold: &mut Hold,
        replacements: Vec<PersistentVolume>,
    ) -> anyhow::Result<()> {
        (hold.record.is_committed, hold.record.replacements) = (true, replacements);
        self.save(hold).await?;
        if !hold.record.replacements.is_empty() {
            self.console.note("note: the PersistentVolume is replaced, so its claim may get the event ClaimLost, which is harmless");
        }
        self.replace_volumes(hold).await
    }

    async fn replace_volumes(&self, hold: &mut Hold) -> anyhow::Result<()> {
        for wanted in &hold.record.replacements {
            let name = wanted.metadata.name.as_deref().unwrap_or_default();
            let location = |volume: &PersistentVolume| {
                Volume::of(volume)
                    .map(|one| (one.replicated().is_none().then_some(one.node), one.path))
            };
            loop {
                let is_replaced = match self.client.get_opt::<PersistentVolume>(None, name).await? {
                    None => self.client.create(wanted).await.map(|_| false),
                    Some(old) if old.metadata.deletion_timestamp.is_some() => {
                        let patch = Patch::Merge(
                            json!({"metadata": {"uid": old.metadata.uid, "finalizers": null}}),
                        );
                        optional(
                            self.client
                                .patch::<PersistentVolume>(None, name, &patch)
                                .await,
                        )
                        .map(|_| false)
                    }
                    Some(new) if location(&new) == location(wanted) => Ok(true),
                    // Its provisioner must not take the deletion for an order to delete the storage.
                    Some(old) if foreign::is_foreign(&old) && !is_retained(&old) => {
                        let policy = json!({"persistentVolumeReclaimPolicy": foreign::RETAIN});
                        let patch = Patch::Merge(json!({"spec": policy}));
                        let patched = self.client.patch::<PersistentVolume>(None, name, &patch);
                        patched.await.map(|_| false)
                    }
                    // This leaves the directory.
                    Some(old) => self
                        .client
                        .delete::<PersistentVolume>(
                            None,
                            name,
                            &DeleteOptions::uid(old.metadata.uid.unwrap_or_default()),
                        )
                        .await
                        .map(|()| false),
                };
                if is_replaced? {
                    break;
                }
            }
            if let Some(Volume { claim, node, .. }) = Volume::of(wanted) {
                let patch = Patch::Merge(
                    json!({"metadata": {"annotations": {"volume.kubernetes.io/selected-node": node}}}),
                );
                optional(
                    self.client
                        .patch::<PersistentVolumeClaim>(claim.namespace(), &claim.name, &patch)
                        .await,
                )?;
            }
        }
        if !std::mem::take(&mut hold.record.replacements).is_empty() {
            self.save(hold).await?;
        }
        Ok(())
    }

    /// Lets the Pods start, and returns the volumes.
    pub(super) async fn release(&self, hold: &mut Hold) -> anyhow::Result<Vec<Volume>> {
        self.save(hold).await?;
        for claim in hold.claims() {
            self.remove_reader(&claim).await?;
        }

        self.heartbeat.stop();
        let mut held: Vec<PersistentVolume> =
            self.client.list(None, &ListParams::default()).await?;
        held.retain(|object| hold.claims().any(|claim| Some(claim) == claim_of(object)));
        for name in held.iter().flat_map(|object| &object.metadata.name) {
            annotate(
                &self.client,
                name,
                json!({keys::HOLD: null, keys::HOLD_RENEWED: null}),
            )
            .await?;
        }

        self.release_other_users(hold).await?;

        let volumes = Vec::from_iter(held.iter().filter_map(Volume::of));
        let mut changes = Waiter::of::<Pod>(&self.client, Some(&hold.record.namespace), None);
        for mut bare in hold.record.bare_pods.clone() {
            let claims = claims_in_use(&bare);
            if let Some(volume) = volumes.iter().find(|volume| claims.contains(&volume.claim)) {
                bare.spec.get_or_insert_default().node_name = Some(volume.node.clone());
            }
            loop {
                match self
                    .client
                    .get_opt::<Pod>(Some(pod::namespace(&bare)), pod::name(&bare))
                    .await?
                {
                    None => drop(self.client.create(&bare).await?),
                    Some(old) if pod::is_being_deleted(&old) => {
                        self.ready_node(node_of(&old)).await?;
                        changes.wait().await;
                    }
                    Some(_) => break,
                }
            }
        }
        let name = hold.metadata.name.as_deref().unwrap_or_default();
        optional(
            self.client
                .delete::<ConfigMap>(Some(NAMESPACE), name, &DeleteOptions::default())
                .await,
        )?;
        *self.hold.lock() = None;
        Ok(volumes)
    }

    /// Ends the hold, and waits until a Pod runs again.
    pub(super) async fn start_pods(&self, mut hold: Hold) -> anyhow::Result<()> {
        let volumes = self.release(&mut hold).await?;
        if !hold.record.had_pods {
            return Ok(());
        }
        let (began, mut deleted) = (Instant::now(), Vec::new());
        let mut changes = Waiter::of::<Pod>(&self.client, Some(&hold.record.namespace), None);
        loop {
            self.phase("starting Pods");
            let mut pods = self.pods(&hold.record.namespace).await?;
            pods.retain(|pod| uses_any(pod, &volumes) && !pod::is_being_deleted(pod));
            let misplaced = Vec::from_iter(pods.iter().filter(|pod| is_misplaced(pod, &volumes)));
            if misplaced.is_empty() && pods.iter().any(|pod| pod::phase(pod) == "Running") {
                break;
            }
            if began.elapsed() > START_TIMEOUT || deleted.len() > MAX_MISPLACED {
                let (name, namespace) = (&hold.record.claims[0], &hold.record.namespace);
                self.console.note(&format!(
                    "warning: the data is in place, but no Pod runs on it yet; see `{}`",
                    command!("sampan why pvc/{} -n {}", name, namespace)
                ));
                break;
            }
            for pod in &misplaced {
                self.delete_pod(pod, true).await?;
            }
            deleted.extend(misplaced.first().map(|pod| pod::uid(pod).to_owned()));
            changes.wait().await;
        }
        Ok(())
    }

    /// Before the hold ends, or a replicated volume would follow these Pods.
    pub(super) async fn delete_misplaced_pods(&self, volume: &Volume) -> anyhow::Result<()> {
        let volumes = std::slice::from_ref(volume);
        for pod in self.pods(&volume.claim.namespace).await? {
            if uses_any(&pod, volumes) && is_misplaced(&pod, volumes) {
                self.delete_pod(&pod, true).await?;
            }
        }
        Ok(())
    }

    pub(super) async fn abandon_hold(&self) {
        self.heartbeat.stop();
        let Some(mut hold) = self.hold.lock().take() else {
            return;
        };
        match !hold.record.is_committed && self.release(&mut hold).await.is_ok() {
            true => self
                .console
                .note("no data was replaced; the Pods start again"),
            false => self
                .console
                .note("the Pods stay stopped: run the command again to finish it"),
        }
    }
}

/// Whether the Pod was scheduled while its volumes were still elsewhere, and a controller would replace it.
fn is_misplaced(pod: &Pod, volumes: &[Volume]) -> bool {
    !node_of(pod).is_empty()
        && has_controller(pod)
        && volumes.iter().all(|volume| volume.node != node_of(pod))
}

fn is_retained(volume: &PersistentVolume) -> bool {
    let spec = volume.spec.as_ref();
    spec.and_then(|spec| spec.persistent_volume_reclaim_policy.as_deref()) == Some(foreign::RETAIN)
}

/// What creates the Pod again.
fn template_of(pod: &Pod) -> Pod {
    let mut spec = pod::spec(pod).clone();
    spec.ephemeral_containers = None;
    Pod {
        metadata: authored(&pod.metadata),
        spec: Some(spec),
        status: None,
    }
}

/// Without what the API server sets.
pub(super) fn authored(metadata: &ObjectMeta) -> ObjectMeta {
    let ObjectMeta {
        name,
        namespace,
        labels,
        annotations,
        owner_references,
        ..
    } = metadata.clone();
    ObjectMeta {
        name,
        namespace,
        labels,
        annotations,
        owner_references,
        ..ObjectMeta::default()
    }
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use super::*;

    #[test]
    fn format_1_is_read() {
        let stored = json!({"format": 1, "namespace": "home", "claims": ["a"], "hadPods": true, "isCommitted": true,
            "barePods": [{"apiVersion": "v1", "kind": "Pod", "metadata": {"name": "p"}}],
            "replacements": [{"apiVersion": "v1", "kind": "PersistentVolume", "metadata": {"name": "pvc-1"}}]});
        assert_eq!(
            json!(serde_json::from_value::<Record>(stored.clone()).unwrap()),
            stored
        );
    }

    #[test]
    fn format_3_is_read() {
        let stored = json!({"format": 3, "namespace": "home", "claims": ["a"], "hadPods": true, "isCommitted": true,
            "barePods": [], "replacements": [], "others": {"paths": {"pi": ["/srv/a"]}, "jobs": [["archive", "web"]]}});
        let record: Record = serde_json::from_value(stored.clone()).unwrap();
        assert_eq!(json!(record), stored);
        assert_eq!(record.needed_format(), 3);
    }

    #[test]
    fn format_2_is_read_and_only_an_undo_needs_it() {
        let [old, new] =
            ["1", "2"].map(|tag| json!({"name": format!("web:{tag}"), "id": tag, "digest": ""}));
        let update = json!({"id": "7f", "kind": "update", "time": "2027-01-01T00:00:00Z", "pod": "p",
            "before": {"Pod/p/c": old}, "after": {"Pod/p/c": new}, "failure": null, "isLive": false});
        let stored = json!({"format": 2, "namespace": "home", "claims": ["a"], "hadPods": true, "isCommitted": true,
            "barePods": [], "replacements": [], "isUndone": true,
            "undo": {"updates": {"a": update}, "images": {"Pod/p/c": {"from": new, "to": old}}, "jobs": []}});
        let mut record: Record = serde_json::from_value(stored.clone()).unwrap();
        assert_eq!(json!(record), stored);
        assert_eq!(record.needed_format(), 2);
        record.undo = None;
        assert_eq!(record.needed_format(), 1);
    }
}
