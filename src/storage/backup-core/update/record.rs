//! Which images have written a volume's data, and which copies were taken on the way. Pure.
//!
//! The record travels with the data: in each snapshot, move and set-aside copy. So its updates are in the order in which this very
//! data has had them, whatever the clocks said.

use std::collections::BTreeSet;
use std::io::Read as _;
use std::path::PathBuf;

use base64::Engine as _;
use base64::engine::general_purpose::URL_SAFE_NO_PAD;
use flate2::Compression;
use flate2::read::{DeflateDecoder, DeflateEncoder};
use k8s_openapi::jiff::Timestamp;
use serde::{Deserialize, Serialize};

use super::workload::{self, Images};
use super::{ContainerImage, KEEP_LAST, RetentionClass};

pub const FORMAT: u64 = 2;
/// Beyond this, the containers of Jobs and bare Pods are forgotten.
const MAX_CONTAINERS: usize = 32;
const MAX_FORMER_IMAGES: usize = 16;
/// Of the JSON in a snapshot's tag, which a restore passes on in an annotation of the Node.
const MAX_PACKED_BYTES: usize = 64 * 1024;

#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub struct ImageRecord {
    pub format: u64,
    /// The volume's directory.
    pub path: PathBuf,
    /// What each container ran last.
    pub images: Images,
    /// The UID of the Pod that last added a container to `images`.
    pub pod: String,
    /// The oldest first.
    pub updates: Vec<Update>,
    /// The versions that updates have replaced, the last first. It reaches further back than `updates`.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub former: Vec<ContainerImage>,
    /// On restored data: the updates that came after its snapshot. Their copies are newer than the data, and count once their
    /// images start.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub later: Vec<Update>,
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
    /// Never stored: asks a node whether it has the time and space for local copies. Since 0.9.
    Forecast,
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
    pub fn is_first(&self) -> bool {
        *self == Self::First
    }
}

/// A change of images, with the snapshot from before it.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub struct Update {
    /// The run of its snapshots, which is the same for volumes that were taken together.
    pub id: String,
    pub kind: UpdateKind,
    pub time: Timestamp,
    /// The UID of the Pod whose start began it. Empty if a command did.
    pub pod: String,
    pub before: Images,
    pub after: Images,
    /// Why it has no snapshot.
    pub failure: Option<String>,
    /// The snapshot's files may be of different instants.
    pub is_live: bool,
    #[serde(skip_serializing_if = "Attempt::is_first")]
    pub attempt: Attempt,
    /// The ID of the update that the data had before it, which is empty for the first. Versions before 0.7 stored none.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub follows: Option<String>,
    /// The UIDs of the further Pods whose starts are part of it.
    #[serde(skip_serializing_if = "BTreeSet::is_empty")]
    pub joined: BTreeSet<String>,
}

impl Update {
    pub fn new(before: Images, after: Images) -> Self {
        Self {
            id: crate::random_id(),
            time: Timestamp::now(),
            before,
            after,
            ..Self::default()
        }
    }

    pub fn pending_undo(after: Images) -> Self {
        Self {
            kind: UpdateKind::PendingUndo,
            ..Self::new(Images::new(), after)
        }
    }

    /// The ID of the step with which its update began.
    pub(crate) fn first_step(&self) -> &str {
        match &self.attempt {
            Attempt::Continues(id) => id,
            Attempt::First | Attempt::Repeat => &self.id,
        }
    }

    pub(crate) fn changes_container(&self, key: &str) -> bool {
        self.changes().any(|(changed, _)| changed == key)
    }

    /// The versions that it replaces on the same data. An undo exchanges the data too.
    pub(super) fn left_behind(&self) -> impl Iterator<Item = &ContainerImage> {
        let keeps_data = matches!(self.kind, UpdateKind::Update | UpdateKind::Rollback);
        self.changes()
            .filter(move |_| keeps_data)
            .filter_map(|(key, _)| self.before.get(key))
    }

    /// Whether it gives any container this version.
    pub fn brings(&self, image: &ContainerImage) -> bool {
        self.changes().any(|(_, new)| new.is_same(image))
    }

    pub(super) fn has_pod(&self, uid: &str) -> bool {
        self.pod == uid || self.joined.contains(uid)
    }

    fn class(&self) -> RetentionClass {
        RetentionClass::of(&self.id, Some(self))
    }

    /// What a container ran before. For a new one, that is the version that the others had of its image.
    pub fn previous(&self, key: &str, image: &ContainerImage) -> Option<&ContainerImage> {
        let all = || self.before.values();
        let own = self.before.get(key);
        own.or_else(|| all().find(|old| old.is_same(image)))
            .or_else(|| all().find(|old| old.shares_repository(image)))
    }

    /// The containers whose image it has changed or added.
    pub fn changes(&self) -> impl Iterator<Item = (&String, &ContainerImage)> {
        let all = self.after.iter();
        all.filter(|(key, image)| !runs(&self.before, key, image))
    }

    /// Such as `from notes:1 (1a2b3c4d) to notes:2 (5e6f7a8b)`.
    pub fn versions(&self) -> String {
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
pub(super) fn merge(images: &mut Images, others: &Images) {
    for (key, image) in others {
        if !runs(images, key, image) {
            images.insert(key.clone(), image.clone());
        }
    }
}

impl ImageRecord {
    /// The record as the value of a snapshot's tag. It leaves out the oldest updates if it has to.
    pub fn pack(&self) -> String {
        let mut kept = Self {
            format: FORMAT,
            images: self.images.clone(),
            updates: self.updates.clone(),
            former: self.former.clone(),
            ..Self::default()
        };
        kept.updates
            .retain(|update| update.kind != UpdateKind::PendingUndo);
        let mut text = serde_json::json!(kept).to_string();
        while text.len() > MAX_PACKED_BYTES && !kept.updates.is_empty() {
            kept.updates.remove(0);
            text = serde_json::json!(kept).to_string();
        }

        // Each update repeats most digests, and every listing reads all tags.
        let mut packed = Vec::new();
        let read =
            DeflateEncoder::new(text.as_bytes(), Compression::fast()).read_to_end(&mut packed);
        if read.is_err() || kept.images.is_empty() || text.len() > MAX_PACKED_BYTES {
            return String::new();
        }
        URL_SAFE_NO_PAD.encode(packed)
    }

    /// `None` for an empty text, a damaged one, and one of a newer format.
    pub(crate) fn unpack(text: &str) -> Option<Self> {
        let packed = URL_SAFE_NO_PAD.decode(text).ok()?;
        let reader = DeflateDecoder::new(&packed[..]).take(MAX_PACKED_BYTES as u64);
        serde_json::from_reader(reader)
            .ok()
            .filter(|record: &Self| record.format == FORMAT)
    }

    /// Makes the [later](Self::later) updates count, up to the last one that `is_in_force`.
    pub fn adopt_later_updates(&mut self, is_in_force: impl Fn(&Update) -> bool) {
        if let Some(last) = self.later.iter().rposition(is_in_force) {
            let mut adopted = std::mem::take(&mut self.later);
            adopted.truncate(last + 1);
            adopted.into_iter().for_each(|update| self.push(update));
        }
    }

    pub(super) fn forget_one_off_runs_if_full(&mut self) {
        if self.images.len() >= MAX_CONTAINERS {
            self.images.retain(|key, _| !workload::runs_once(key));
        }
    }

    /// Completes an update that names only some of the volume's containers, and relates it to the earlier ones.
    pub fn complete(&self, update: &Update) -> Update {
        let mut before = self.images.clone();
        if before.len() >= MAX_CONTAINERS {
            before.retain(|key, _| !workload::runs_once(key));
        }
        if !self.is_ahead_of(update) {
            merge(&mut before, &update.before);
        }
        let mut after = before.clone();
        merge(&mut after, &update.after);
        let mut update = Update {
            before,
            after,
            follows: Some(self.last_id_before(&update.id).to_owned()),
            ..update.clone()
        };
        if update.kind == UpdateKind::Update {
            (update.kind, update.attempt) = self.classify(&update);
        }
        update
    }

    /// Whether a command believes in images that the data has left behind, as after a restore of the cluster. The record may also
    /// be ahead only because an earlier `up` did not finish: then its images have not started, or are those of this update.
    fn is_ahead_of(&self, update: &Update) -> bool {
        let is_after_undo = self
            .updates
            .last()
            .is_some_and(|last| last.kind == UpdateKind::Undo);
        update.before.iter().any(|(key, believed)| {
            self.images.get(key).is_some_and(|present| {
                !present.is_same(believed)
                    && self.former.iter().any(|old| old.is_same(believed))
                    && (is_after_undo
                        || (!present.id.is_empty() && !runs(&update.after, key, present)))
            })
        })
    }

    /// The ID of the last update that the data has had, apart from the one of this `id`. Empty if there is none.
    pub(crate) fn last_id_before(&self, id: &str) -> &str {
        let last = self
            .updates
            .iter()
            .rfind(|update| update.id != id && update.kind != UpdateKind::PendingUndo);
        last.map_or("", |update| &update.id)
    }

    fn classify(&self, update: &Update) -> (UpdateKind, Attempt) {
        let earlier = self
            .updates
            .iter()
            .rev()
            .filter(|old| old.id != update.id && old.kind != UpdateKind::PendingUndo);
        let earlier = Vec::from_iter(earlier.take_while(|old| old.kind != UpdateKind::Undo));

        if goes_back(update, &earlier) {
            return (UpdateKind::Rollback, Attempt::Repeat);
        }
        // The newest copy on which none of its images has run is that of the first step which brought one.
        let since_rollback = earlier
            .iter()
            .take_while(|old| old.kind == UpdateKind::Update);
        let begun =
            since_rollback.filter(|old| update.changes().any(|(_, image)| old.brings(image)));
        if let Some(first) = begun.last() {
            return (
                UpdateKind::Update,
                Attempt::Continues(first.first_step().to_owned()),
            );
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

    /// Adds a [complete](Self::complete) update, in place of an earlier attempt.
    pub fn push(&mut self, update: Update) {
        self.updates
            .retain(|old| old.id != update.id && old.kind != UpdateKind::PendingUndo);
        if update.kind != UpdateKind::PendingUndo {
            self.images.clone_from(&update.after);
            self.later.clear();
            for old in update.left_behind() {
                self.former.retain(|known| !known.is_same(old));
                self.former.insert(0, old.clone());
            }
            self.former.truncate(MAX_FORMER_IMAGES);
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

    /// Forgets an update that never ran.
    pub fn withdraw(&mut self, id: &str) {
        // The next start of the old version has passed for its rollback.
        if let [.., withdrawn, last] = &self.updates[..]
            && withdrawn.id == id
            && last.kind == UpdateKind::Rollback
        {
            self.updates.pop();
        }
        if let Some(update) = self.updates.pop_if(|last| last.id == id) {
            self.former.retain(|old| {
                update
                    .changes()
                    .all(|(key, _)| !runs(&update.before, key, old))
            });
            self.images = update.before;
        }
        self.updates.retain(|update| update.id != id);
    }

    /// Records that an undo has replaced the data.
    pub fn finish_undo(&mut self) {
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

/// Whether an update only brings back images that the last one has replaced. `earlier` are the newest first.
fn goes_back(update: &Update, earlier: &[&Update]) -> bool {
    let Some(last) = earlier.iter().find(|old| old.kind == UpdateKind::Update) else {
        return false;
    };
    let steps = earlier
        .iter()
        .filter(|old| old.first_step() == last.first_step());
    let replaced = Vec::from_iter(steps.flat_map(|step| {
        step.changes().filter_map(|(key, new)| {
            Some((
                key,
                step.previous(key, new).filter(|old| !old.is_same(new))?,
            ))
        })
    }));
    update.changes().all(|(key, image)| {
        // A Job of the rollback may have another name.
        let is_new = !update.before.contains_key(key);
        replaced
            .iter()
            .any(|(changed, old)| old.is_same(image) && (is_new || *changed == key))
    })
}
