//! Which images have run on a volume, and its last updates.
//!
//! The record is a file on the volume's node, so a start needs no server. That of a replicated volume lies on the replicated file
//! system, and follows a failover.

mod file;

use std::collections::BTreeSet;
use std::path::PathBuf;

use k8s_openapi::jiff::{SignedDuration, Timestamp};
use sampan_kubelet::updates::RunKind;
use serde::{Deserialize, Serialize};

use super::client::ClientStart;
use super::undo::is_named;
use super::workload::{self, Images};
use super::{ContainerImage, KEEP_LAST, RetentionClass, UNDO_SUFFIX};

pub(crate) use file::{edit, remove_orphans};

pub(super) const FORMAT: u64 = 1;
/// Workloads that share a volume and change within this time are one update, as after `helm upgrade`.
const JOIN_WINDOW: SignedDuration = SignedDuration::from_mins(10);
/// A workload that gets the same version within this time is part of the update.
const FOLLOW_WINDOW: SignedDuration = SignedDuration::from_hours(3);
/// The steps of one update come within this time. A later one is a retry, so that no undo goes back for weeks by default.
const STEP_WINDOW: SignedDuration = SignedDuration::from_hours(24);
/// Beyond this, the containers of Jobs and bare Pods are forgotten.
const MAX_CONTAINERS: usize = 32;

#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub struct ImageHistory {
    pub(super) format: u64,
    /// The volume's directory.
    pub(super) path: PathBuf,
    /// What each container ran last.
    pub(crate) images: Images,
    /// The UID of the Pod that last added a container to `images`.
    pub(super) pod: String,
    /// The oldest first.
    pub(crate) updates: Vec<Update>,
}

#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub enum UpdateKind {
    #[default]
    Update,
    /// The images of the update before it went back, but not the data, as by `kubectl rollout undo`.
    Rollback,
    /// An undo that has not replaced the data yet.
    PendingUndo,
    Undo,
    /// Never stored: asks a node to forget the update of this ID, which was declined or interrupted.
    Withdrawn,
}

/// Whether an update's images have been on the volume before.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub enum Attempt {
    #[default]
    First,
    /// A rollback, or a retry after one. Its snapshot has all writes, but the new version has already run on that data.
    Repeat,
    /// It goes on with the update of this ID, which a one-off run or an unfinished command has begun.
    Continues(String),
}

impl Attempt {
    pub(crate) fn is_first(&self) -> bool {
        *self == Self::First
    }
}

/// A change of images, with the snapshot from before it.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub struct Update {
    /// The run of its snapshots, which is the same for volumes that were taken together.
    pub id: String,
    pub(crate) kind: UpdateKind,
    pub(crate) time: Timestamp,
    /// The UID of the Pod whose start began it. Empty if a command did.
    pub(crate) pod: String,
    pub(crate) before: Images,
    pub(crate) after: Images,
    /// Why it has no snapshot.
    pub(crate) failure: Option<String>,
    /// The snapshot's files may be of different instants.
    pub(crate) is_live: bool,
    #[serde(skip_serializing_if = "Attempt::is_first")]
    pub(crate) attempt: Attempt,
    /// The UIDs of the further Pods whose starts are part of it.
    #[serde(skip_serializing_if = "BTreeSet::is_empty")]
    pub(crate) joined: BTreeSet<String>,
}

/// A container that is about to run.
#[derive(Debug, Clone)]
pub(crate) struct ContainerStart {
    pub(crate) key: String,
    pub(crate) image: ContainerImage,
    pub(crate) pod: String,
    pub(crate) run: RunKind,
}

impl Update {
    pub fn new(before: Images, after: Images) -> Self {
        Self {
            id: crate::task::random_id(),
            time: Timestamp::now(),
            before,
            after,
            ..Self::default()
        }
    }

    pub(crate) fn pending_undo(after: Images) -> Self {
        let mut undo = Self::new(Images::new(), after);
        undo.kind = UpdateKind::PendingUndo;
        undo.id.push_str(UNDO_SUFFIX);
        undo
    }

    fn has_pod(&self, uid: &str) -> bool {
        self.pod == uid || self.joined.contains(uid)
    }

    fn class(&self) -> RetentionClass {
        RetentionClass::of(&self.id, Some(self))
    }

    /// What a container ran before. For a new one, that is the version that the others had of its image.
    pub(crate) fn previous(&self, key: &str, image: &ContainerImage) -> Option<&ContainerImage> {
        let all = || self.before.values();
        let own = self.before.get(key);
        own.or_else(|| all().find(|old| old.is_same(image)))
            .or_else(|| all().find(|old| old.shares_repository(image)))
    }

    /// The containers whose image it has changed or added.
    pub(crate) fn changes(&self) -> impl Iterator<Item = (&String, &ContainerImage)> {
        let all = self.after.iter();
        all.filter(|(key, image)| !runs(&self.before, key, image))
    }

    /// Such as `from notes:1 (1a2b3c4d) to notes:2 (5e6f7a8b)`.
    pub(crate) fn versions(&self) -> String {
        let changes = self
            .changes()
            .map(|(key, new)| match self.previous(key, new) {
                Some(old) => format!("from {old} to {new}"),
                None => format!("to {new}"),
            });
        Vec::from_iter(BTreeSet::from_iter(changes)).join(", and ")
    }
}

/// Whether a container has this version in `images`.
pub(super) fn runs(images: &Images, key: &str, image: &ContainerImage) -> bool {
    images.get(key).is_some_and(|known| known.is_same(image))
}

/// Adds `others`, but keeps what is known of the same version.
fn merge(images: &mut Images, others: &Images) {
    for (key, image) in others {
        if !runs(images, key, image) {
            images.insert(key.clone(), image.clone());
        }
    }
}

impl ImageHistory {
    /// Records a start, unless it begins an update. Then it returns false, and the caller has to [`Self::push`] that.
    pub(crate) fn admit(&mut self, start: &ContainerStart, now: Timestamp) -> bool {
        let ContainerStart {
            key,
            image,
            pod,
            run,
        } = start;
        if *run == RunKind::Adopted && self.images.contains_key(key) {
            return true;
        }
        if self.repeats_migration(start) {
            self.images
                .retain(|key, known| !(workload::runs_once(key) && known.is_same(image)));
            return false;
        }
        if *run != RunKind::Adopted && self.is_new_version(start) {
            let Some(last) = self.updates.last() else {
                return false;
            };
            // The old Pod of a rolling update may restart beside the new one.
            if *run == RunKind::Restart && !last.has_pod(pod) && runs(&last.before, key, image) {
                return true;
            }
            if !self.join(start, now) {
                return false;
            }
        }

        // A command knows only the name. Without the ID, the next import of that name would pass for a retry.
        if let Some(planned) = self
            .updates
            .last_mut()
            .and_then(|last| last.after.get_mut(key))
            && planned.id.is_empty()
            && planned.is_same(image)
        {
            planned.id.clone_from(&image.id);
        }
        if !self.images.contains_key(key) {
            self.pod.clone_from(pod);
            if self.images.len() >= MAX_CONTAINERS {
                self.images.retain(|key, _| !workload::runs_once(key));
            }
        }
        self.images.insert(key.clone(), image.clone());
        true
    }

    /// Like [`Self::admit`], for a new image in a workload that reaches this volume's data only over the network.
    pub(crate) fn admit_client(&mut self, client: &ClientStart, now: Timestamp) -> bool {
        let start = client.container_start();
        if client.may_be_retry
            && self
                .updates
                .last()
                .is_some_and(|last| last.time < client.created)
        {
            self.record_unseen_rollback(&start);
        }
        if runs(&self.images, &start.key, &start.image) {
            return true;
        }
        merge(
            &mut self.images,
            &Images::from_iter(
                client
                    .previous
                    .clone()
                    .map(|image| (start.key.clone(), image)),
            ),
        );
        let has_joined = self.join(&start, now);
        if has_joined {
            self.images.insert(start.key, start.image);
        }
        has_joined
    }

    /// Adds a start to the last update if it belongs to that.
    fn join(&mut self, start: &ContainerStart, now: Timestamp) -> bool {
        let goes_back = self
            .updates
            .iter()
            .any(|update| runs(&update.before, &start.key, &start.image));
        let is_part = |last: &&mut Update| {
            continues(last, start, now)
                && (last.kind != UpdateKind::Rollback || goes_back || last.has_pod(&start.pod))
        };
        let Some(last) = self.updates.last_mut().filter(is_part) else {
            return false;
        };
        if let Some(previous) = self.images.get(&start.key) {
            last.before
                .entry(start.key.clone())
                .or_insert_with(|| previous.clone());
        }
        last.after.insert(start.key.clone(), start.image.clone());
        if last.pod != start.pod {
            last.joined.insert(start.pod.clone());
        }
        true
    }

    /// The update of which this start is a part.
    pub(crate) fn update_of(&self, start: &ContainerStart) -> Option<&Update> {
        self.updates.last().filter(|last| {
            last.has_pod(&start.pod) && last.changes().any(|(key, _)| *key == start.key)
        })
    }

    /// Whether a Job runs the last update's image again, while the app itself still has the old version, as after a failed Helm hook.
    fn repeats_migration(&self, start: &ContainerStart) -> bool {
        let Some(last) = self.updates.last() else {
            return false;
        };
        let is_old_app = |(key, known): (&String, &ContainerImage)| {
            !workload::runs_once(key)
                && known.shares_repository(&start.image)
                && !known.is_same(&start.image)
        };
        start.key.starts_with("Job/")
            && start.run == RunKind::First
            && !last.pod.is_empty()
            && last.pod != start.pod
            && last.changes().all(|(key, _)| workload::runs_once(key))
            && last.changes().any(|(_, image)| image.is_same(&start.image))
            && self.images.iter().any(is_old_app)
    }

    fn is_new_version(&self, start: &ContainerStart) -> bool {
        if let Some(known) = self.images.get(&start.key) {
            return !known.is_same(&start.image);
        }
        // An update may bring its migration as a new init container, or as a Job.
        let is_related = self.images.iter().any(|(key, known)| {
            workload::of_key(key) == workload::of_key(&start.key)
                || known.shares_repository(&start.image)
        });
        let has_run = self
            .images
            .values()
            .any(|known| known.is_same(&start.image));
        is_related && !has_run && self.pod != start.pod
    }

    /// Completes an update that names only some of the volume's containers, and relates it to the earlier ones.
    pub(crate) fn complete(&self, update: &Update) -> Update {
        let mut before = self.images.clone();
        if before.len() >= MAX_CONTAINERS {
            before.retain(|key, _| !workload::runs_once(key));
        }
        merge(&mut before, &update.before);
        let mut after = before.clone();
        merge(&mut after, &update.after);
        let mut update = Update {
            before,
            after,
            ..update.clone()
        };
        if update.kind == UpdateKind::Update {
            (update.kind, update.attempt) = self.classify(&update);
        }
        update
    }

    fn classify(&self, update: &Update) -> (UpdateKind, Attempt) {
        let earlier = self
            .updates
            .iter()
            .rev()
            .filter(|old| old.id != update.id && old.kind != UpdateKind::PendingUndo);
        let earlier = Vec::from_iter(earlier.take_while(|old| old.kind != UpdateKind::Undo));

        if let Some(last) = earlier
            .first()
            .filter(|last| last.kind == UpdateKind::Update)
        {
            if update
                .changes()
                .all(|(key, image)| runs(&last.before, key, image))
            {
                return (UpdateKind::Rollback, Attempt::Repeat);
            }
            let has_begun = |(key, image): (&String, &ContainerImage)| {
                last.changes().any(|(begun, new)| {
                    new.is_same(image) && (begun == key || workload::runs_once(begun))
                })
            };
            let first = match &last.attempt {
                Attempt::Continues(id) => id,
                _ => &last.id,
            };
            let began = earlier
                .iter()
                .find(|old| old.id == *first)
                .unwrap_or(last)
                .time;
            if update.changes().any(has_begun)
                && update.time.duration_since(began).abs() < STEP_WINDOW
            {
                return (UpdateKind::Update, Attempt::Continues(first.clone()));
            }
        }

        let was_tried = |image: &ContainerImage| {
            // An undo of a retry has brought back data that the first attempt had run on.
            let retries = self
                .updates
                .iter()
                .filter(|old| old.kind == UpdateKind::Update && old.attempt == Attempt::Repeat);
            earlier
                .iter()
                .copied()
                .chain(retries)
                .flat_map(Update::changes)
                .any(|(_, tried)| tried.is_same(image))
        };
        if update.changes().any(|(_, image)| was_tried(image)) {
            return (UpdateKind::Update, Attempt::Repeat);
        }
        (UpdateKind::Update, Attempt::First)
    }

    /// The old version of a container, if this start may retry the last update. A rolling update that fails and is rolled back
    /// never stops that version, so no start shows the rollback.
    pub(crate) fn retried_from(&self, start: &ContainerStart) -> Option<ContainerImage> {
        let last = self.updates.last()?;
        let is_again = start.run == RunKind::First
            && last.kind == UpdateKind::Update
            && !last.pod.is_empty()
            && !last.has_pod(&start.pod)
            && runs(&last.after, &start.key, &start.image);
        last.before
            .get(&start.key)
            .filter(|old| is_again && !old.is_same(&start.image))
            .cloned()
    }

    /// Records the rollback that [`Self::retried_from`] has suspected.
    pub(crate) fn record_unseen_rollback(&mut self, start: &ContainerStart) {
        let Some(last) = self.retried_from(start).and(self.updates.last()) else {
            return;
        };
        let mut old = last.before.clone();
        old.retain(|key, _| workload::of_key(key) == workload::of_key(&start.key));
        let rollback = Update {
            failure: Some("the old version had never stopped".to_owned()),
            ..Update::new(Images::new(), old)
        };
        self.push(self.complete(&rollback));
    }

    /// Adds a [complete](Self::complete) update, in place of an earlier attempt.
    pub(crate) fn push(&mut self, update: Update) {
        self.updates
            .retain(|old| old.id != update.id && old.kind != UpdateKind::PendingUndo);
        if update.kind != UpdateKind::PendingUndo {
            self.images.clone_from(&update.after);
            // Updates without a snapshot displace none that has one. The last may be what a rollback refers to.
            let last = self.updates.pop();
            self.updates.retain(|old| old.failure.is_none());
            self.updates.extend(last);
            let is_alike = |old: &Update| old.failure.is_none() && old.class() == update.class();
            if update.failure.is_none()
                && self.updates.iter().filter(|old| is_alike(old)).count() >= KEEP_LAST
                && let Some(oldest) = self.updates.iter().position(is_alike)
            {
                self.updates.remove(oldest);
            }
        }
        self.updates.push(update);
    }

    /// Adds the earlier updates that only their snapshots know of, as on a machine that replaces the one which took them.
    /// `live` are the images that the workloads name.
    pub(crate) fn recover(&mut self, mut uploaded: Vec<Update>, live: &Images) {
        uploaded.sort_by_key(|update| update.time);
        uploaded.dedup_by(|later, earlier| later.id == earlier.id);
        if let Some(oldest) = self.updates.first() {
            uploaded.retain(|update| update.time < oldest.time);
        } else {
            // The others were withdrawn, or came after the backup that the cluster was restored from.
            let is_in_force = |update: &Update| {
                update.changes().any(|(key, new)| {
                    live.get(key)
                        .is_some_and(|named| is_named(new, &named.name))
                })
            };
            uploaded.truncate(
                uploaded
                    .iter()
                    .rposition(is_in_force)
                    .map_or(0, |last| last + 1),
            );
        }

        for update in &mut uploaded {
            if update.kind == UpdateKind::PendingUndo {
                update.kind = UpdateKind::Undo;
            }
        }
        self.updates.splice(..0, uploaded);
    }

    /// Forgets an update that never ran.
    pub(crate) fn withdraw(&mut self, id: &str) {
        // The next start of the old version has passed for its rollback.
        if let [.., withdrawn, last] = &self.updates[..]
            && withdrawn.id == id
            && last.kind == UpdateKind::Rollback
        {
            self.updates.pop();
        }
        if let Some(update) = self.updates.pop_if(|last| last.id == id) {
            self.images = update.before;
        }
        self.updates.retain(|update| update.id != id);
    }

    /// Records that an undo has replaced the data.
    pub(crate) fn finish_undo(&mut self) {
        if let Some(undo) = self
            .updates
            .pop_if(|last| last.kind == UpdateKind::PendingUndo)
        {
            self.push(Update {
                kind: UpdateKind::Undo,
                ..undo
            });
        }
    }
}

/// Whether a start belongs to an update that another container has begun, which may have migrated the data by now.
fn continues(last: &Update, start: &ContainerStart, now: Timestamp) -> bool {
    if last.pod.is_empty() || last.changes().any(|(key, _)| *key == start.key) {
        return false;
    }
    let is_recent = now.duration_since(last.time).abs() < JOIN_WINDOW;
    if last.has_pod(&start.pod) {
        return is_recent || start.run == RunKind::First;
    }
    // A CronJob gets the same version only with its next run.
    let is_in_time =
        start.key.starts_with("CronJob/") || now.duration_since(last.time).abs() < FOLLOW_WINDOW;
    let follows = is_in_time && last.changes().any(|(_, image)| image.is_same(&start.image));
    let own = workload::of_key(&start.key);
    follows || (is_recent && last.changes().all(|(key, _)| workload::of_key(key) != own))
}
