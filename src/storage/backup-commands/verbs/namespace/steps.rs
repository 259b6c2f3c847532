//! The steps that bring a namespace back, and the questions about them. Pure.

use std::collections::BTreeSet;

use sampan_api::json::Json as _;
use sampan_message::Title;
use sampan_volumes_backup_core::plan::namespace::{Phase, SavedObject};
use sampan_volumes_backup_core::plan::source::Copies;

use crate::Dialog;
use crate::parts::choice::question_of_choice;
use crate::parts::create::{CreateStep, NewClaim};
use crate::parts::operation::{Effect, RELEASE, Repeat, Step};

/// What a missing claim gets.
pub(super) enum ClaimData {
    /// Its former volume, which was retained.
    Retained,
    /// Its former directory on the host, which is restored if it has no files.
    Directory,
    Copy(Box<NewClaim>),
    Empty,
}

impl ClaimData {
    /// Downloads come last, because they can make the trash give way. That of a directory begins with its claim.
    fn rank(&self) -> u8 {
        match self {
            Self::Retained => 0,
            Self::Copy(claim) if claim.source.snapshot().is_some() => 2,
            Self::Copy(_) | Self::Empty => 1,
            Self::Directory => 3,
        }
    }
}

/// What was observed before the question.
#[derive(Default)]
pub(super) struct Facts<'a> {
    /// In the order of their phases.
    pub(super) missing: Vec<&'a SavedObject>,
    /// The objects that were created again, and lack the owners that they had.
    pub(super) unowned: Vec<&'a SavedObject>,
    /// The missing claims that can be created.
    pub(super) claims: Vec<(&'a SavedObject, ClaimData)>,
    /// Why the others cannot.
    pub(super) errors: Vec<String>,
    pub(super) copies: Copies,
    /// A sentence for each container that gets another version.
    pub(super) version_changes: BTreeSet<String>,
    /// An interrupted run has left its record.
    pub(super) has_record: bool,
}

pub(super) enum ReturnStep<'a> {
    /// Objects other than claims.
    Create(Phase, Vec<&'a SavedObject>),
    /// Keeps Pods and backups off the directories of these claims until they are checked.
    MarkDirectories(Vec<&'a SavedObject>),
    RestoreFiles,
    /// Creates a claim on its former volume.
    Bind(&'a SavedObject),
    CreateEmpty(&'a SavedObject),
    Restore(CreateStep, &'a SavedObject, &'a NewClaim),
    /// Not every copy records the labels of its claim.
    Label(&'a SavedObject),
    AwaitDirectories,
    AnnounceWorkloads(Vec<&'a SavedObject>),
    /// Sets the owners that existed before. It follows each phase, in case the command is interrupted.
    Adopt(Phase, Vec<&'a SavedObject>),
    /// Reads the UIDs of the created objects, and records those of the workloads.
    RecordCreated(Vec<&'a SavedObject>),
    SetOwners(Vec<&'a SavedObject>),
    /// The project's files that lie inside a volume.
    RestoreNestedFiles,
    Release,
    Snapshot,
}

impl ReturnStep<'_> {
    /// `None` for the steps that follow all phases.
    pub(super) fn phase(&self) -> Option<Phase> {
        match self {
            Self::Create(phase, _) | Self::Adopt(phase, _) => Some(*phase),
            Self::MarkDirectories(_)
            | Self::RestoreFiles
            | Self::Bind(_)
            | Self::CreateEmpty(_)
            | Self::Restore(..)
            | Self::Label(_)
            | Self::AwaitDirectories => Some(Phase::Claim),
            Self::AnnounceWorkloads(_) => Some(Phase::Workload),
            Self::RecordCreated(_)
            | Self::SetOwners(_)
            | Self::RestoreNestedFiles
            | Self::Release
            | Self::Snapshot => None,
        }
    }

    /// Whether it is left out after a failure in that phase. Nothing may start without its data and passwords.
    pub(super) fn is_blocked_by(&self, failed: Phase) -> bool {
        matches!(self, Self::AwaitDirectories | Self::RestoreNestedFiles)
            || (failed <= Phase::Claim && self.phase() > Some(failed))
    }

    fn created(&self) -> &[&SavedObject] {
        match self {
            Self::Create(_, objects) => objects,
            Self::Bind(claim)
            | Self::CreateEmpty(claim)
            | Self::Restore(CreateStep::Reserve, claim, _) => std::slice::from_ref(claim),
            _ => &[],
        }
    }
}

impl Step for ReturnStep<'_> {
    fn name(&self) -> String {
        match self {
            Self::Create(phase, _) => format!("create/{phase:?}"),
            Self::MarkDirectories(_) => "mark-directories".to_owned(),
            Self::RestoreFiles => "files".to_owned(),
            Self::Bind(claim) => format!("bind/{}", claim.name()),
            Self::CreateEmpty(claim) => format!("empty/{}", claim.name()),
            Self::Restore(step, _, claim) => step.name(claim),
            Self::Label(claim) => format!("label/{}", claim.name()),
            Self::AwaitDirectories => "await-directories".to_owned(),
            Self::AnnounceWorkloads(_) => "announce".to_owned(),
            Self::Adopt(phase, _) => format!("adopt/{phase:?}"),
            Self::RecordCreated(_) => "record".to_owned(),
            Self::SetOwners(_) => "owners".to_owned(),
            Self::RestoreNestedFiles => "nested-files".to_owned(),
            Self::Release => RELEASE.to_owned(),
            Self::Snapshot => "snapshot".to_owned(),
        }
    }

    fn effect(&self) -> Effect {
        match self {
            Self::Release | Self::Snapshot => Effect::Harmless,
            // Nothing is replaced, so giving up only ends the record.
            _ => Effect::Reversible,
        }
    }

    /// Each run plans for what is missing then, whatever an earlier one has finished.
    fn repeat(&self) -> Repeat {
        Repeat::FromStart
    }
}

pub(super) fn steps<'a>(facts: &'a Facts<'a>) -> Vec<ReturnStep<'a>> {
    let mut steps = Vec::new();
    for objects in facts.missing.chunk_by(|one, next| one.phase == next.phase) {
        let phase = objects[0].phase;
        if phase == Phase::Workload {
            steps.push(ReturnStep::AnnounceWorkloads(objects.to_vec()));
        }
        match phase {
            Phase::Claim => steps.extend(claim_steps(facts)),
            _ => steps.push(ReturnStep::Create(phase, objects.to_vec())),
        }
        steps.push(ReturnStep::Adopt(phase, objects.to_vec()));
    }
    // Without an interrupted run, someone else has created those that exist.
    let unowned = facts.unowned.iter().filter(|_| facts.has_record);
    steps.extend([
        ReturnStep::RecordCreated(facts.missing.clone()),
        ReturnStep::SetOwners(facts.missing.iter().chain(unowned).copied().collect()),
        ReturnStep::RestoreNestedFiles,
        ReturnStep::Release,
        ReturnStep::Snapshot,
    ]);
    if !facts.errors.is_empty() {
        steps.retain(|step| !step.is_blocked_by(Phase::Claim));
    }
    if steps.iter().all(|step| step.created().is_empty()) {
        // The owner has agreed to these before the interruption.
        steps.retain(|step| {
            facts.has_record
                && matches!(
                    step,
                    ReturnStep::SetOwners(_) | ReturnStep::RestoreNestedFiles | ReturnStep::Release
                )
        });
    }
    steps
}

fn claim_steps<'a>(facts: &'a Facts<'a>) -> Vec<ReturnStep<'a>> {
    let mut claims = Vec::from_iter(&facts.claims);
    claims.sort_by_key(|(_, data)| data.rank());
    let mut steps = vec![
        ReturnStep::MarkDirectories(claims.iter().map(|(claim, _)| *claim).collect()),
        ReturnStep::RestoreFiles,
    ];
    for (claim, data) in claims {
        match data {
            ClaimData::Retained | ClaimData::Directory => steps.push(ReturnStep::Bind(claim)),
            ClaimData::Empty => steps.push(ReturnStep::CreateEmpty(claim)),
            ClaimData::Copy(new) => {
                steps.extend(
                    new.steps()
                        .map(|step| ReturnStep::Restore(step, claim, new)),
                );
                steps.push(ReturnStep::Label(claim));
            }
        }
    }
    steps.push(ReturnStep::AwaitDirectories);
    steps
}

/// The owner has to agree to each, in this order. `origin` describes the backup.
pub(super) fn questions(
    steps: &[ReturnStep<'_>],
    origin: &str,
    facts: &Facts<'_>,
    dialog: &Dialog,
) -> Vec<String> {
    let created = steps.iter().flat_map(ReturnStep::created);
    let mut lines = String::from_iter(created.map(|object| format!("\n  {}", object.title())));
    if lines.is_empty() {
        return Vec::new();
    }
    lines.extend(
        facts
            .version_changes
            .iter()
            .map(|remark| format!("\n{remark}")),
    );

    let mut choices = Vec::new();
    for step in steps {
        match step {
            ReturnStep::CreateEmpty(claim) => {
                lines += &format!(
                    "\nwarning: claim {} starts EMPTY, because no copy of its data was found",
                    Title::of(claim.saved.namespace(), claim.name())
                );
            }
            ReturnStep::Restore(CreateStep::Fill, claim, new) => {
                let own = facts.copies.of_volume(claim.saved.text("spec.volumeName"));
                choices.extend(question_of_choice(
                    dialog,
                    &own,
                    &new.key,
                    &new.source,
                    None,
                ));
            }
            _ => {}
        }
    }
    lines.extend(
        facts
            .errors
            .iter()
            .map(|error| format!("\nwarning: no workload is created: {error}")),
    );
    let question = format!(
        "From {origin}, this creates:{lines}\nEach of these claims gets the last data of the volume that it had then, even if it had another one later. Continue?"
    );
    [vec![question], choices].concat()
}
