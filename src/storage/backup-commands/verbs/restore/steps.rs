//! The steps of a restore, and the questions about them. Pure.

use std::collections::BTreeMap;

use sampan_client::ObjectKey;
use sampan_types::inventory::UnusedVolume;
use sampan_volumes_backup_core::Volume;
use sampan_volumes_backup_core::plan::source::{Copies, Source};
use sampan_volumes_backup_core::task::Extent;

use super::VolumeRestore;
use super::pins::Pins;
use crate::parts::choice::question_of_choice;
use crate::parts::create::{CreateStep, NewClaim};
use crate::parts::hold::pods::Jobs;
use crate::parts::operation::{Checkpoint, Effect, Operation, Plan, RELEASE, Repeat, Step};
use crate::parts::replace::node_left_behind;
use crate::{AppContents, Dialog, Selection};

/// What was observed before the question.
#[derive(Default)]
pub(super) struct Facts {
    pub(super) copies: Copies,
    pub(super) pins: Pins,
    /// The claims that are missing or have no volume.
    pub(super) created: Vec<NewClaim>,
    pub(super) replaced: Vec<(Volume, Source)>,
    /// The nodes that do not respond, and that the restore can do without.
    pub(super) dead: Vec<String>,
    /// The directories that claims have kept when they lost their PersistentVolumes.
    pub(super) orphans: BTreeMap<ObjectKey, UnusedVolume>,
    /// What else the owner should know about the replaced volumes, each line after a line break.
    pub(super) remarks: String,
    /// The end of each claim's line in the question, with its size then and now.
    pub(super) sizes: BTreeMap<ObjectKey, String>,
    /// Why some claims are left out.
    pub(super) errors: Vec<String>,
    /// An interrupted command has left a hold on one of the claims.
    pub(super) has_hold: bool,
}

pub(super) enum RestoreStep<'a> {
    Create {
        step: CreateStep,
        claim: &'a NewClaim,
        /// The Pods are stopped, because their other volumes have yet to get data of the same time.
        is_held: bool,
    },
    /// The download of a killed command would hold up this one.
    CancelStaleTasks(&'a Volume),
    Stop {
        volumes: Vec<Volume>,
        /// What continues after an interruption.
        command: String,
        dead: &'a [String],
        jobs: Jobs,
    },
    /// Leaves the present data as it is.
    Fetch(&'a Volume, &'a Source),
    /// Gives all claims for which a new ReplicatedVolume was filled that one, together.
    Rebind,
    /// Exchanges the directory, unless the volume was rebound.
    Install(&'a Volume, &'a Source),
    /// Before the Pods start, which may mount them.
    RestoreFiles(&'a AppContents),
    Release,
    /// Removes the record of a source that has left the trash.
    Forget(&'a Volume, &'a Source),
    Snapshot,
}

impl Step for RestoreStep<'_> {
    fn name(&self) -> String {
        match self {
            Self::Create { step, claim, .. } => step.name(claim),
            Self::CancelStaleTasks(volume) => format!("cancel/{}", volume.claim.name),
            Self::Stop { .. } => "stop".to_owned(),
            Self::Fetch(volume, _) => format!("fetch/{}", volume.claim.name),
            Self::Rebind => "rebind".to_owned(),
            Self::Install(volume, source) => {
                format!("install/{}/{}", volume.claim.name, identify(source))
            }
            Self::RestoreFiles(_) => "files".to_owned(),
            Self::Release => RELEASE.to_owned(),
            Self::Forget(volume, _) => format!("forget/{}", volume.claim.name),
            Self::Snapshot => "snapshot".to_owned(),
        }
    }

    fn effect(&self) -> Effect {
        match self {
            Self::Stop { .. } => Effect::Reversible,
            Self::Create {
                step: CreateStep::Fill,
                is_held: true,
                ..
            }
            | Self::Rebind
            | Self::Install(..) => Effect::Irreversible,
            // A claim that waits for its data is its own record.
            Self::Create { .. }
            | Self::CancelStaleTasks(_)
            | Self::Fetch(..)
            | Self::RestoreFiles(_)
            | Self::Release
            | Self::Forget(..)
            | Self::Snapshot => Effect::Harmless,
        }
    }

    fn repeat(&self) -> Repeat {
        match self {
            Self::Release => Repeat::Alone,
            // An installation uses its download up, and a node that booted without a server may not have known of the hold.
            _ => Repeat::FromStart,
        }
    }
}

fn identify(source: &Source) -> String {
    match source {
        Source::Snapshot(
            snapshot,
            Extent {
                path: Some(path), ..
            },
        ) => format!("{}/{path}", snapshot.id),
        Source::Snapshot(snapshot, _) => snapshot.id.clone(),
        Source::Trash(entry) => entry.volume.clone(),
        Source::BeforeUpdate(name) | Source::Empty(name) => name.clone(),
    }
}

pub(super) fn plan<'a>(
    request: &VolumeRestore<'a>,
    facts: &'a Facts,
    interrupted: Option<&Checkpoint>,
) -> Plan<RestoreStep<'a>> {
    // Whatever the record says, a claim that is missing was not restored, and Pods that nothing holds may have run for days.
    let is_held = |(volume, _): &(Volume, Source)| volume.hold().is_some();
    let is_current = facts.created.is_empty() && facts.replaced.iter().any(is_held);
    Plan::new(
        Operation::Restore,
        steps(request, facts),
        interrupted.filter(|_| is_current),
    )
}

/// The plan of a restore into another claim.
pub(super) fn plan_copy(claim: &NewClaim) -> Plan<RestoreStep<'_>> {
    Plan::new(Operation::Restore, creation(claim, false).collect(), None)
}

fn creation(claim: &NewClaim, is_held: bool) -> impl Iterator<Item = RestoreStep<'_>> {
    claim.steps().map(move |step| RestoreStep::Create {
        step,
        claim,
        is_held,
    })
}

fn steps<'a>(request: &VolumeRestore<'a>, facts: &'a Facts) -> Vec<RestoreStep<'a>> {
    let Facts {
        created, replaced, ..
    } = facts;
    let extent = &request.selection.extent;
    let each = |step: fn(&'a Volume, &'a Source) -> RestoreStep<'a>| {
        replaced
            .iter()
            .map(move |(volume, source)| step(volume, source))
    };
    let create = |is_download: bool| {
        let own = created
            .iter()
            .filter(move |claim| claim.source.snapshot().is_some() == is_download);
        own.flat_map(|claim| creation(claim, !replaced.is_empty()))
    };

    let volumes = replaced.iter().map(|(volume, _)| volume);
    let reachable = volumes
        .clone()
        .filter(|volume| !facts.dead.contains(&volume.node) && !volume.awaits_recovery());
    let mut steps = Vec::from_iter(reachable.map(RestoreStep::CancelStaleTasks));

    let mut stop = stop(request, facts);
    // A static volume's download goes into the volume, where no Pod may tamper with it. And a Pod that waits for a missing
    // claim would start as soon as that is back, beside the other volumes' present data.
    if volumes.clone().any(|volume| volume.is_static) || !created.is_empty() {
        steps.extend(stop.take());
    }
    // The trash comes first, because a download can make it give way.
    steps.extend(create(false));
    steps.extend(each(RestoreStep::Fetch));
    steps.extend(create(true));
    steps.extend(stop);

    if replaced
        .iter()
        .any(|(volume, source)| source.rebinds(volume))
    {
        steps.push(RestoreStep::Rebind);
    }
    steps.extend(each(RestoreStep::Install));
    if !replaced.is_empty() && extent.path.is_none() {
        steps.extend(request.app.map(RestoreStep::RestoreFiles));
    }
    if !replaced.is_empty() || (facts.has_hold && facts.errors.is_empty()) {
        steps.push(RestoreStep::Release);
    }
    steps.extend(
        each(RestoreStep::Forget)
            .filter(|step| matches!(step, RestoreStep::Forget(_, Source::Trash(_)))),
    );
    // What may still lack files must not become the last good snapshot before the owner has seen it.
    if *extent == Extent::default() {
        steps.push(RestoreStep::Snapshot);
    }
    steps
}

/// `None` if no volume is replaced.
fn stop<'a>(request: &VolumeRestore<'_>, facts: &'a Facts) -> Option<RestoreStep<'a>> {
    let volumes = Vec::from_iter(facts.replaced.iter().map(|(volume, _)| volume.clone()));
    let created = facts.created.iter().map(|claim| &claim.key);
    let claims = created.chain(volumes.iter().map(|volume| &volume.claim));
    let command = format!(
        "sampan volume restore {} -n {}{}",
        Vec::from_iter(claims.map(|claim| claim.name.as_str())).join(" "),
        volumes.first()?.claim.namespace,
        request.selection.options()
    );
    Some(RestoreStep::Stop {
        volumes,
        command,
        dead: &facts.dead,
        jobs: Jobs::of(request.app),
    })
}

/// The owner has to agree to each, in this order.
pub(super) fn questions(
    steps: &[RestoreStep<'_>],
    request: &VolumeRestore<'_>,
    facts: &Facts,
    dialog: &Dialog,
) -> Vec<String> {
    let app = request.app;
    let (mut created, mut replaced) = (Vec::new(), Vec::new());
    for step in steps {
        match step {
            RestoreStep::Create {
                step: CreateStep::Fill,
                claim,
                ..
            } => created.push((&claim.key, &claim.source)),
            RestoreStep::Install(volume, source) => replaced.push((*volume, *source)),
            _ => {}
        }
    }

    let sizes = |claim| facts.sizes.get(claim).map_or("", String::as_str);
    let mut questions = Vec::new();
    if request.is_our_choice() {
        let others = replaced
            .iter()
            .map(|(volume, source)| (&volume.claim, *source));
        let all = created.iter().copied().chain(others);
        for (claim, source) in all.filter(|(claim, _)| !facts.pins.contains_key(&claim.name)) {
            questions.extend(question_of_choice(
                dialog,
                &facts.copies,
                claim,
                source,
                app,
            ));
        }
    }
    for (claim, source) in &created {
        questions.extend(facts.orphans.get(claim).map(|own| {
            format!(
                "The latest {}.\nMove that aside, and restore {} instead?",
                own.describe(),
                dialog.describe(source, app)
            )
        }));
    }
    if app.is_some() && !created.is_empty() {
        let lines = created.iter().map(|(claim, source)| {
            format!("\n  {}{}", dialog.describe(source, app), sizes(*claim))
        });
        questions.push(format!(
            "This creates the missing volumes again, from:{}\nContinue?",
            String::from_iter(lines)
        ));
    }
    if !replaced.is_empty() {
        let lines = replaced.iter().map(|(volume, source)| {
            let moves = node_left_behind(volume)
                .map(|former| format!("; the claim moves from node {former} to {}", volume.node));
            format!(
                "\n  {}{}{}",
                dialog.describe(source, app),
                sizes(&volume.claim),
                moves.unwrap_or_default()
            )
        });
        questions.push(format!(
            "This stops the Pods, moves the present data aside, and restores:{}{}\nContinue?",
            String::from_iter(lines),
            facts.remarks
        ));
    }
    questions
}

/// One line for each copy that these claims do not get, unless the owner has named one.
pub(super) fn alternatives(
    claims: &[ObjectKey],
    selection: &Selection,
    facts: &Facts,
) -> Vec<String> {
    let is_named = selection.id.is_some() || selection.trashed.is_some();
    let mut lines = Vec::new();
    for claim in claims {
        // The choice for an existing claim also depends on its volume.
        let replaced = facts
            .replaced
            .iter()
            .find(|(volume, _)| volume.claim == *claim);
        let proposed = facts.copies.choose(claim, selection).ok();
        let chosen = replaced.map(|(_, source)| source).or(proposed.as_ref());
        if chosen.is_none() || !is_named {
            lines.extend(facts.copies.alternatives(claim, chosen));
        }
    }
    lines
}
