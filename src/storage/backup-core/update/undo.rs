//! Decides which update an undo takes back, on which volumes, and to which images. Pure.

use std::collections::{BTreeMap, BTreeSet};

use k8s_openapi::jiff::{SignedDuration, Timestamp};
use sampan_message::{Command, Title, command};
use sampan_types::app::{App, workload_of};
use sampan_types::keys;
use sampan_types::keys::BACKUP_BEFORE_UPDATES;
use serde::{Deserialize, Serialize};
use serde_json::Value;

use super::ContainerImage;
use super::definition::Definition;
use super::record::{Attempt, ImageRecord, Update, UpdateKind, runs};
use super::workload::{self, Images};

/// If the steps of one update are further apart, as on the replicas of a StatefulSet, the owner has to name the copy. So no undo
/// goes back for weeks by default. This is all that dates decide.
const MAX_UNNAMED_SPAN: SignedDuration = SignedDuration::from_hours(24);
const UNRECORDED: &str = "its node has recorded none";

/// Whose update is undone, within a namespace.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum UndoSubject {
    /// `KIND/NAME`.
    Workload(String),
    Claim(String),
    Project,
    /// With the `KIND/NAME` of those of its workloads that go back.
    App(App, BTreeSet<String>),
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub enum UpdateChoice {
    Last,
    /// The last undo.
    Redo,
    /// By a prefix of its ID.
    Named(String),
}

#[derive(Debug, PartialEq, Eq, thiserror::Error)]
pub enum UndoError {
    #[error(
        "there is no update to undo: this data records no snapshot from before one. `{}` lists all, and `{}` returns to a backup",
        command!("sampan app snapshots"),
        command!("sampan app restore")
    )]
    NoUpdate,
    #[error("no update with a snapshot has the ID {0:?}; without --before, the command lists them")]
    UnknownUpdate(String),
    #[error("the last change was no undo, so there is nothing to redo")]
    NoUndo,
    #[error(
        "the update to {image} has no snapshot, and may not have started; --before {id:.8} returns to the data of before the update {versions}"
    )]
    Unrecorded {
        image: String,
        id: String,
        versions: String,
    },
    #[error(
        "claim {claim} has no snapshot from before the update: {reason}. To undo the update for the other claims, add `{}`, or annotate it with {BACKUP_BEFORE_UPDATES}=false",
        command!("--exclude {}", Title::own(claim)),
        claim = Title::own(claim)
    )]
    NoSnapshot { claim: String, reason: String },
    #[error(
        "{workload} got the same update, and claim {claim} is shared between apps; add `{}` to take all of them back",
        command!("--include {}", Title::own(claim)),
        claim = Title::own(claim)
    )]
    UpdatedTogether { claim: String, workload: String },
    #[error(
        "claim {claim} has no snapshot from before the update: {reason}. To go on and leave its data as it is now, add `{}`",
        command!("--exclude {}", Title::own(claim)),
        claim = Title::own(claim)
    )]
    MissingCopy { claim: String, reason: String },
    #[error(
        "the snapshot of claim {claim} is live, so its files may not fit together. Add `{include}` to use it, or `{exclude}` to leave its data as it is now",
        claim = Title::own(_0),
        include = command!("--include {}", Title::own(_0)),
        exclude = command!("--exclude {}", Title::own(_0))
    )]
    LiveCopy(String),
    #[error(
        "the new version first ran at {began:.0}, over a day before the update's last step. --before {first:.8} returns to before it had run, and --before {last:.8} to before that step"
    )]
    OldCopy {
        began: Timestamp,
        first: String,
        last: String,
    },
    #[error(
        "claim {claim} got this update over a day apart from the others; --before {id:.8} takes it back all the same, and `{}` leaves it",
        command!("--exclude {}", Title::own(claim)),
        claim = Title::own(claim)
    )]
    FarApart { claim: String, id: String },
    #[error(
        "{workload} may have got a newer image under the same tag, which has no snapshot; --before {id:.8} returns to {time:.0}, before the last recorded update"
    )]
    MovedTag {
        workload: String,
        id: String,
        time: Timestamp,
    },
    #[error(
        "the last update of {workload} has no snapshot; --before {id:.8} returns to {time:.0}, before an earlier update"
    )]
    LaterUpdate {
        workload: String,
        id: String,
        time: Timestamp,
    },
    #[error(
        "that undo left claim {claim} out; to take it back now, add --before",
        claim = Title::own(_0)
    )]
    LeftOutBefore(String),
    #[error(
        "node {node} is not ready, and its Pod {pod} may still write. Start the node, or once it is off for certain, run `{}`",
        command!("sampan kubectl delete pod {} -n {} --force", pod, namespace)
    )]
    DeadNode {
        node: String,
        pod: String,
        namespace: String,
    },
    #[error("a node reports a malformed image for {0}")]
    MalformedImage(String),
    #[error(
        "a node reports that {key} ran {image}, but no revision names that repository; if it is right, run `{command}`"
    )]
    ForeignImage {
        key: String,
        image: String,
        command: Command,
    },
    #[error(
        "that snapshot is from before an update of {workload}, which would keep its new image; use `{undo}`"
    )]
    OfOtherWorkload { workload: String, undo: Command },
    #[error(
        "before the update, {workload} used {object}, which no longer exists; create or restore that first"
    )]
    ObjectGone { workload: String, object: String },
    #[error("{0} would repeat the update; first revert the image there")]
    ForeignOwner(String),
    #[error("{workload} is paused; first run `{command}`")]
    Paused { workload: String, command: Command },
    #[error(
        "nothing was changed: --exclude {0:?} names no workload or volume of this undo; see `{list}`",
        list = command!("sampan app list")
    )]
    UnknownExclusion(String),
    #[error("there is no {name} in namespace {namespace}")]
    NoSubject { name: String, namespace: String },
    #[error("{app} writes to no volume, and so has no snapshot; {rollback}")]
    AppWithoutVolume { app: String, rollback: String },
    #[error(
        "{workload} has no claim, and so no snapshot; {rollback}, or run `{undo}` for its whole app with the data"
    )]
    WorkloadWithoutClaim {
        workload: String,
        rollback: String,
        undo: Command,
    },
    #[error(
        "{0} is a Compose service; run `{undo}` in its project's directory",
        undo = command!("sampan compose undo")
    )]
    ComposeService(String),
}

/// What is known of one of the subject's claims.
#[derive(Debug, Clone, Default)]
pub struct ClaimRecord {
    pub claim: String,
    pub has_opted_out: bool,
    /// Another app can write to it, and the owner has not named it.
    pub is_shared: bool,
    pub record: ImageRecord,
}

/// A container's way back.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct ImageRevert {
    pub from: ContainerImage,
    pub to: ContainerImage,
}

impl ImageRevert {
    /// What the manifest gets. An import that has lost its name to the new version has only its ID.
    pub fn reference(&self) -> String {
        let pinned = self.to.pinned();
        // After an undo, the ID that runs does not tell which version has the name.
        let may_have_moved =
            is_digest(&self.from.name) && self.to.digest.is_empty() && !self.to.id.is_empty();
        if (pinned == self.from.name || may_have_moved) && !self.to.is_same(&self.from) {
            return self.to.id.clone();
        }
        pinned
    }

    /// A node has reported all of it, and it ends up in manifests and in the lines of annotations.
    pub fn is_well_formed(&self, key: &str) -> bool {
        let reference = self.reference();
        let text = format!("{key}{reference}{}{}", self.from.name, self.from.id);
        text.bytes()
            .all(|byte| byte.is_ascii_alphanumeric() || b"._-/:@[]".contains(&byte))
            && !reference.is_empty()
            && reference
                .split_once('@')
                .is_none_or(|(_, digest)| is_digest(digest))
    }

    /// Whether it would pull from a repository that none of the workload's `named` images has.
    pub fn is_foreign(&self, named: &[ContainerImage]) -> bool {
        let target = ContainerImage::named(&self.reference());
        // Without a workload, `compose up` replaces only the image `from`.
        let mut known = named.iter().chain(named.is_empty().then_some(&self.from));
        !is_digest(&target.name) && !known.any(|image| image.shares_repository(&target))
    }

    /// Whether the earlier image is among the `names` in a Node's status.
    pub fn is_listed(&self, names: &[String]) -> bool {
        let reference = self.reference();
        let end = reference.rsplit('@').next().unwrap_or_default();
        names.iter().any(|name| name.ends_with(end))
    }
}

fn is_digest(text: &str) -> bool {
    let hex = text.strip_prefix("sha256:").unwrap_or_default();
    !hex.is_empty() && hex.bytes().all(|byte| byte.is_ascii_hexdigit())
}

/// All that an undo does. The hold stores it, so that an interrupted undo continues with the same plan.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
#[serde(default)]
pub struct UndoPlan {
    /// By claim: the update whose snapshot it gets.
    pub updates: BTreeMap<String, Update>,
    /// By `KIND/NAME/CONTAINER`.
    pub images: BTreeMap<String, ImageRevert>,
    /// The Jobs that replace those of a Compose project, whose images are immutable.
    pub jobs: Vec<Value>,
    /// The claims that stay as they are for the sake of other apps.
    #[serde(skip_serializing_if = "BTreeSet::is_empty")]
    pub shared: BTreeSet<String>,
    /// The app's other claims that stay as the update left them.
    #[serde(skip_serializing_if = "BTreeSet::is_empty")]
    pub left_out: BTreeSet<String>,
    /// What the owner has asked for. Versions before 0.7 stored none.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub choice: Option<UpdateChoice>,
    /// By `KIND/NAME`: the mounts, variables and commands that return with the images.
    #[serde(skip_serializing_if = "BTreeMap::is_empty")]
    pub definitions: BTreeMap<String, Definition>,
    /// The ID under which a Compose project has saved the Secrets of those definitions.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub saved_for: Option<String>,
    /// Those claims of `updates` that the update has created. They become empty.
    #[serde(skip_serializing_if = "BTreeSet::is_empty")]
    pub created: BTreeSet<String>,
    /// A disk has no space for a second copy of a volume, so its unchanged files are reused.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub reuses_files: bool,
}

impl UndoPlan {
    /// The ID by which `--before` names it.
    pub fn id(&self) -> &str {
        self.updates.values().next().map_or("", |update| &update.id)
    }

    fn is_redo(&self) -> bool {
        match &self.choice {
            Some(choice) => *choice == UpdateChoice::Redo,
            None => self
                .updates
                .values()
                .any(|update| update.kind == UpdateKind::Undo),
        }
    }

    /// Whether a command with this choice has nothing left to do after it.
    pub fn serves(&self, choice: &UpdateChoice) -> bool {
        match choice {
            UpdateChoice::Last => !self.is_redo(),
            UpdateChoice::Redo => self.is_redo(),
            UpdateChoice::Named(id) => self
                .updates
                .values()
                .any(|update| update.id.starts_with(id)),
        }
    }

    /// What it has done, for the command's last line.
    pub fn summary(&self) -> String {
        let what = if self.updates.is_empty() {
            "images"
        } else {
            "images and data"
        };
        let mut summary = if self.is_redo() {
            format!("The {what} from before the undo are back.")
        } else {
            format!("The earlier {what} are back.")
        };
        for claim in &self.shared {
            summary += &format!(
                " The shared claim {claim} was left as it is.",
                claim = Title::own(claim)
            );
        }
        for claim in &self.left_out {
            summary += &format!(
                " Claim {claim} stays as the update left it.",
                claim = Title::own(claim)
            );
        }
        summary
    }

    pub fn reverts_workload(&self, name: &str) -> bool {
        self.images.keys().any(|key| workload::of_key(key) == name)
    }

    /// Fails if one of the `written` claims would keep the new version's data without the owner's decision.
    pub fn check_covers(
        &self,
        claims: &[ClaimRecord],
        written: &BTreeSet<String>,
    ) -> Result<(), UndoError> {
        let is_update = self
            .updates
            .values()
            .any(|update| update.kind == UpdateKind::Update);
        let undecided = claims
            .iter()
            .filter(|claim| is_update && !claim.has_opted_out && !claim.is_shared);
        match undecided
            .map(|known| &known.claim)
            .find(|claim| written.contains(*claim) && !self.updates.contains_key(*claim))
        {
            Some(claim) => Err(UndoError::MissingCopy {
                claim: claim.clone(),
                reason: UNRECORDED.to_owned(),
            }),
            None => Ok(()),
        }
    }

    /// Returns whether the Pod or workload had other images.
    pub fn revert(&self, object: &mut Value) -> bool {
        workload::set_images(object, |key, _| {
            self.images.get(key).map(ImageRevert::reference)
        })
    }

    /// Like [`Self::revert`], with the definition too. A Pod has only its images changed, because admission has added to the rest.
    pub fn revert_whole(&self, object: &mut Value) -> bool {
        let had_other_images = self.revert(object);
        let definition = self.definitions.get(&workload_of(object));
        let definition = definition.filter(|_| object["kind"] != "Pod");
        definition.is_some_and(|earlier| workload::set_definition(object, earlier))
            || had_other_images
    }

    /// Annotates a workload for the manifests directory and for HelmCharts, which then do not apply the update again.
    pub fn mark_undone(&self, object: &mut Value) {
        if !workload::is_of_project(object) && self.reverts_workload(&workload_of(object)) {
            object["metadata"]["annotations"][keys::UNDONE_UPDATE] =
                format!("{:.8}", self.id()).into();
        }
    }
}

impl UndoSubject {
    pub fn has(&self, key: &str) -> bool {
        match self {
            Self::Workload(name) => workload::of_key(key) == name,
            Self::App(_, workloads) => workloads.contains(workload::of_key(key)),
            Self::Claim(_) | Self::Project => true,
        }
    }
}

/// The subject's updates on one volume, the newest first. A rollback has left the data of the update before it.
pub fn candidates<'a>(record: &'a ImageRecord, subject: &UndoSubject) -> Vec<&'a Update> {
    // A Job may have run the migration before the workload got its image.
    let concerns = |update: &Update| {
        let mut own = update.before.iter().filter(|(key, _)| subject.has(key));
        update.kind == UpdateKind::Undo
            || update.changes().any(|(key, _)| subject.has(key))
            || own.any(|(_, old)| {
                update
                    .changes()
                    .any(|(key, new)| workload::runs_once(key) && new.shares_repository(old))
            })
    };
    let all = record.updates.iter().rev();
    all.filter(|update| {
        matches!(update.kind, UpdateKind::Update | UpdateKind::Undo) && concerns(update)
    })
    .collect()
}

/// Whether an undo has returned to the version of the last update before it.
pub fn is_redo(undo: &Update, claims: &[ClaimRecord], subject: &UndoSubject) -> bool {
    let mut updates = claims.iter().filter_map(|claim| {
        candidates(&claim.record, subject)
            .into_iter()
            .skip_while(|update| update.id != undo.id)
            .find(|update| update.kind == UpdateKind::Update)
    });
    updates.any(|last| {
        undo.changes().any(|(key, image)| {
            runs(&last.after, key, image)
                && last
                    .previous(key, image)
                    .is_some_and(|old| !old.is_same(image))
        })
    })
}

/// `live` are the images that the namespace's workloads name now. `None` if the last update is undone already.
pub fn plan(
    claims: &[ClaimRecord],
    live: &Images,
    subject: &UndoSubject,
    choice: &UpdateChoice,
) -> Result<Option<UndoPlan>, UndoError> {
    let lead = lead(claims, subject, choice)?;
    match (choice, lead.kind) {
        (UpdateChoice::Named(_), _) => {}
        (UpdateChoice::Last, UpdateKind::Undo) if !is_redo(lead, claims, subject) => {
            return check_is_last(lead, live, subject).map(|()| None);
        }
        (UpdateChoice::Redo, UpdateKind::Update) => return Err(UndoError::NoUndo),
        _ => check_is_last(lead, live, subject)?,
    }

    let selection = Selection::new(claims, lead, subject, choice);
    let mut plan = UndoPlan {
        choice: Some(choice.clone()),
        ..UndoPlan::default()
    };
    for known in claims.iter().filter(|claim| !claim.has_opted_out) {
        let ClaimRecord { claim, record, .. } = known;
        if known.is_shared {
            let update = selection.counterpart(record).into_iter();
            let images = update.flat_map(|update| reverts(update, &record.images, live));
            for (key, revert) in images.filter(|(key, _)| subject.has(key)) {
                plan.images.entry(key).or_insert(revert);
            }
            plan.shared.insert(claim.clone());
        } else if let Some(update) = selection.copy_for(known)? {
            plan.images.extend(reverts(update, &record.images, live));
            plan.updates.insert(claim.clone(), update.clone());
        }
    }

    plan.images
        .retain(|key, _| !selection.is_of_app() || subject.has(key));
    selection.check_leaves_no_other_app(&plan, claims, live)?;
    Ok(Some(plan))
}

/// The update that an undo takes back, as one of the volumes has recorded it.
pub fn lead<'a>(
    claims: &'a [ClaimRecord],
    subject: &UndoSubject,
    choice: &UpdateChoice,
) -> Result<&'a Update, UndoError> {
    let covered = claims.iter().filter(|claim| !claim.has_opted_out);
    let chosen = covered.filter_map(|claim| {
        candidates(&claim.record, subject)
            .into_iter()
            .find(|update| match choice {
                UpdateChoice::Named(id) => update.id.starts_with(id),
                UpdateChoice::Last | UpdateChoice::Redo => true,
            })
            .map(|update| (claim, update))
    });
    // The record of a shared claim also has the changes of other apps.
    let newest = chosen.max_by_key(|(claim, update)| {
        (
            !claim.is_shared,
            !is_superseded(update, claims, subject),
            update.time,
        )
    });
    match (newest, choice) {
        (Some((_, lead)), _) => Ok(lead),
        (None, UpdateChoice::Named(id)) => Err(UndoError::UnknownUpdate(id.clone())),
        (None, UpdateChoice::Last | UpdateChoice::Redo) => Err(UndoError::NoUpdate),
    }
}

/// Whether a claim would go back, but has recorded nothing of the update. That may have created it.
pub fn lacks_update(claim: &ClaimRecord, lead: &Update, subject: &UndoSubject) -> bool {
    !claim.has_opted_out
        && !claim.is_shared
        && counterpart(&candidates(&claim.record, subject), lead).is_none()
}

/// The update that an undo takes back, by which each volume's copy is chosen.
struct Selection<'a> {
    lead: &'a Update,
    /// The ID of the step with which the update began, if it had several. Decided once, so that all volumes return to one instant.
    first_step: Option<&'a String>,
    subject: &'a UndoSubject,
    choice: &'a UpdateChoice,
}

impl<'a> Selection<'a> {
    fn new(
        claims: &'a [ClaimRecord],
        lead: &'a Update,
        subject: &'a UndoSubject,
        choice: &'a UpdateChoice,
    ) -> Self {
        let records = claims.iter().flat_map(|claim| &claim.record.updates);
        let first_step = records
            .filter(|update| update.id == lead.id && *choice == UpdateChoice::Last)
            .find_map(|update| match &update.attempt {
                Attempt::Continues(id) => Some(id),
                Attempt::First | Attempt::Repeat => None,
            });
        Self {
            lead,
            first_step,
            subject,
            choice,
        }
    }

    fn is_of_app(&self) -> bool {
        matches!(self.subject, UndoSubject::App(..))
    }

    fn counterpart(&self, record: &'a ImageRecord) -> Option<&'a Update> {
        counterpart(&candidates(record, self.subject), self.lead)
    }

    /// The update whose snapshot a claim gets. `None` if the update has not reached it.
    fn copy_for(&self, known: &'a ClaimRecord) -> Result<Option<&'a Update>, UndoError> {
        let ClaimRecord { claim, record, .. } = known;
        let Some(last) = self.counterpart(record) else {
            let lead = self.lead;
            let mut changes = lead
                .changes()
                .filter(|(key, _)| lead.before.contains_key(*key));
            if (self.is_of_app() && lead.kind == UpdateKind::Update)
                || changes.any(|(key, image)| runs(&record.images, key, image))
            {
                return Err(self.missing(claim, UNRECORDED));
            }
            return Ok(None);
        };

        let mut all = record.updates.iter();
        let first = all.find(|first| Some(&first.id) == self.first_step);
        if first.is_none() && self.first_step.is_some() && !last.attempt.is_first() {
            let reason = format!(
                "the new version had already run; --before {:.8} returns to a later snapshot",
                last.id
            );
            return Err(self.missing(claim, &reason));
        }
        let update = first.unwrap_or(last);
        if let Some(reason) = &update.failure {
            return Err(self.missing(claim, reason));
        }
        self.check_span(claim, update, last)?;
        Ok(Some(update))
    }

    fn missing(&self, claim: &str, reason: &str) -> UndoError {
        let claim = claim.to_owned();
        let reason = reason.to_owned();
        if self.is_of_app() {
            UndoError::MissingCopy { claim, reason }
        } else {
            UndoError::NoSnapshot { claim, reason }
        }
    }

    /// Fails if the `first` and `last` step on a claim are far from each other, or from the update of the other claims.
    fn check_span(&self, claim: &str, first: &Update, last: &Update) -> Result<(), UndoError> {
        let is_far = |earlier: &Update, later: &Update| {
            !matches!(self.choice, UpdateChoice::Named(_))
                && earlier.time.duration_since(later.time).abs() > MAX_UNNAMED_SPAN
        };
        if is_far(first, last) {
            return Err(UndoError::OldCopy {
                began: first.time,
                first: first.id.clone(),
                last: last.id.clone(),
            });
        }
        if last.id != self.lead.id && is_far(last, self.lead) {
            return Err(UndoError::FarApart {
                claim: claim.to_owned(),
                id: self.lead.id.clone(),
            });
        }
        Ok(())
    }

    /// Half of a joint update would leave two versions on the migrated data of a shared claim.
    fn check_leaves_no_other_app(
        &self,
        plan: &UndoPlan,
        claims: &'a [ClaimRecord],
        live: &Images,
    ) -> Result<(), UndoError> {
        let is_left = |key: &String| {
            live.contains_key(key)
                && !self.subject.has(key)
                && !workload::runs_once(key)
                && !plan.images.contains_key(key)
        };
        let shared = claims
            .iter()
            .filter(|known| plan.shared.contains(&known.claim));
        for known in shared {
            let update = self.counterpart(&known.record).into_iter();
            let mut changes = update.flat_map(Update::changes);
            if let Some((key, _)) = changes.find(|(key, _)| is_left(key)) {
                return Err(UndoError::UpdatedTogether {
                    claim: known.claim.clone(),
                    workload: workload::of_key(key).to_owned(),
                });
            }
        }
        Ok(())
    }
}

/// Whether a manifest that has `name` may mean this version.
pub fn is_named(image: &ContainerImage, name: &str) -> bool {
    image.is_same(&ContainerImage::named(name)) || image.id == name
}

/// An earlier update's snapshot must not stand in for that of one which no node has recorded.
fn check_is_last(lead: &Update, live: &Images, subject: &UndoSubject) -> Result<(), UndoError> {
    for (key, image) in live
        .iter()
        .filter(|(key, _)| subject.has(key) && lead.after.contains_key(*key))
    {
        let mut known = lead.after.values().chain(lead.before.get(key));
        // A container behind an init container that fails has not started yet.
        let is_waiting = !lead.pod.is_empty()
            && lead.changes().all(|(changed, _)| changed != key)
            && lead
                .changes()
                .any(|(changed, _)| workload::of_key(changed) == workload::of_key(key));
        if !is_waiting && !known.any(|known| is_named(known, &image.name)) {
            return Err(UndoError::Unrecorded {
                image: image.to_string(),
                id: lead.id.clone(),
                versions: lead.versions(),
            });
        }
    }
    Ok(())
}

/// Whether some volume has had a later update than this one: after it, or from its version on.
fn is_superseded(update: &Update, claims: &[ClaimRecord], subject: &UndoSubject) -> bool {
    claims.iter().any(|claim| {
        let all = candidates(&claim.record, subject);
        let goes_on = |newest: &&Update| {
            newest.changes().any(|(key, _)| {
                update.changes_container(key)
                    && newest
                        .before
                        .get(key)
                        .is_some_and(|old| runs(&update.after, key, old))
            })
        };
        all.iter().skip(1).any(|earlier| earlier.id == update.id)
            || all.first().is_some_and(goes_on)
    })
}

/// The same update on another volume: taken together with it, or when the rollout reached that replica.
fn counterpart<'a>(updates: &[&'a Update], lead: &Update) -> Option<&'a Update> {
    let together = updates.iter().find(|update| update.id == lead.id);
    let in_turn = updates.first().filter(|update| {
        update.kind == lead.kind
            && update.changes().any(|(key, image)| {
                runs(&lead.after, key, image) && !runs(&lead.before, key, image)
            })
    });
    together.or(in_turn).copied()
}

/// Every container of the volume returns to what it ran on the snapshot's data, also one that has yet to start its new image.
fn reverts(update: &Update, last_run: &Images, live: &Images) -> BTreeMap<String, ImageRevert> {
    let revert = |(key, updated): (&String, &ContainerImage)| {
        let to = update.previous(key, updated)?;
        let ran = last_run
            .get(key)
            .into_iter()
            .chain([updated])
            .find(|image| !image.is_same(to));
        let named = live.get(key).filter(|image| !is_named(to, &image.name));
        let from = ran.or(named)?.clone();
        Some((
            key.clone(),
            ImageRevert {
                from,
                to: to.clone(),
            },
        ))
    };
    update.after.iter().filter_map(revert).collect()
}
