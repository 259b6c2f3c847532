//! Decides what an undo does, or why it refuses. Pure.

use std::collections::{BTreeMap, BTreeSet};

use k8s_openapi::api::core::v1::PersistentVolumeClaim;
use sampan_api::json::Json as _;
use sampan_message::{Title, command};
use sampan_types::app::{App, workload_of};
use sampan_volumes_backup_core::Volume;
use sampan_volumes_backup_core::plan::apps::AppContents;
use sampan_volumes_backup_core::update::client::{self, TagState};
use sampan_volumes_backup_core::update::record::{Update, UpdateKind};
use sampan_volumes_backup_core::update::saved::ProjectHistory;
use sampan_volumes_backup_core::update::undo::{
    self, ClaimRecord, UndoError, UndoPlan, UndoSubject, UpdateChoice, is_named,
};
use sampan_volumes_backup_core::update::workload::{self, Images, is_top};
use serde_json::Value;

use super::earlier::{EarlierState, Unrecorded};
use super::request::UndoRequest;
use super::sharing::Sharing;
use super::{question, workloads};

/// What was observed in the undo's namespace.
#[derive(Default)]
pub(super) struct UndoFacts {
    /// The workloads and Pods.
    pub(super) objects: Vec<Value>,
    /// The same, and the ControllerRevisions.
    pub(super) with_revisions: Vec<Value>,
    /// One for each of the subject's claims.
    pub(super) records: Vec<ClaimRecord>,
    /// Of the claims that have not opted out and are not `excluded`.
    pub(super) volumes: Vec<Volume>,
    pub(super) excluded: BTreeSet<String>,
    pub(super) sharing: Sharing,
    pub(super) app: Option<AppContents>,
    pub(super) dead_nodes: BTreeSet<String>,
    /// When each of the subject's claims was created, in seconds since 1970.
    pub(super) claims_created: BTreeMap<String, i64>,
    /// The `KIND/NAME` of the namespace's claims, Secrets and ConfigMaps.
    pub(super) existing: BTreeSet<String>,
    /// Empty outside Compose.
    pub(super) history: ProjectHistory,
}

pub(super) enum Decision {
    Undo {
        plan: UndoPlan,
        /// What the owner reads before the question.
        warnings: Vec<String>,
    },
    UndoneAlready {
        notes: Vec<String>,
        /// The volumes whose undo may have been interrupted before their backup.
        unsaved: Vec<Volume>,
    },
}

impl UndoFacts {
    /// The images that the workloads name now.
    pub(super) fn live_images(&self) -> Images {
        workload::images(self.objects.iter().filter(|object| is_top(object)))
    }

    /// No start shows a restored volume the update of a workload that reaches it over the network.
    pub(super) fn adopt_later_updates(&mut self) {
        let live = self.live_images();
        let known = self.records.iter().flat_map(|claim| &claim.record.updates);
        let known = BTreeSet::from_iter(known.map(|update| update.id.clone()));
        for ClaimRecord { record, .. } in &mut self.records {
            record.adopt_later_updates(|update| {
                let is_deployed = |(key, new)| {
                    let old = update.before.get(key);
                    live.get(key).is_some_and(|named| {
                        is_named(new, &named.name)
                            && old.is_none_or(|old| !is_named(old, &named.name))
                    })
                };
                known.contains(&update.id) || update.changes().any(is_deployed)
            });
        }
    }
}

/// Those of a namespace's claims that the subject's undo is about. `objects` include the revisions.
pub(super) fn claims_of_subject(
    request: &UndoRequest,
    mut claims: Vec<PersistentVolumeClaim>,
    objects: &[Value],
) -> Result<Vec<PersistentVolumeClaim>, UndoError> {
    let missing = |name: String| UndoError::NoSubject {
        name,
        namespace: request.namespace.clone(),
    };
    let mut tops = objects.iter().filter(|object| is_top(object));
    // A redo needs the claims that an undo has set aside, and that nothing mounts since.
    let was_own = |claim: &str| {
        let mut users = objects
            .iter()
            .filter(|object| workload::uses_claim(object, claim));
        !users.clone().any(is_top)
            && users.any(|user| request.subject.has(&format!("{}/", workload_of(user))))
    };
    let mut keep = |is_own: &dyn Fn(&str) -> bool| {
        claims.retain(|claim| claim.metadata.name.as_deref().is_some_and(is_own))
    };
    let if_none = match &request.subject {
        UndoSubject::Project => None,
        UndoSubject::App(app, _) => {
            let own = Vec::from_iter(tops.filter(|object| App::of(object) == *app));
            keep(&|claim| {
                own.iter()
                    .any(|object| workload::writes_to_claim(object, claim))
                    || was_own(claim)
            });
            Some(UndoError::AppWithoutVolume {
                app: app.to_string(),
                rollback: workload::rollback_advice(&own),
            })
        }
        UndoSubject::Claim(name) => {
            keep(&|claim| claim == name);
            Some(missing(format!("claim {name}", name = Title::own(name))))
        }
        UndoSubject::Workload(name) => {
            let object = tops
                .find(|object| workload_of(object) == *name)
                .ok_or_else(|| missing(name.clone()))?;
            if workload::is_of_project(object) {
                return Err(UndoError::ComposeService(object.name().to_owned()));
            }
            keep(&|claim| workload::uses_claim(object, claim) || was_own(claim));
            Some(UndoError::WorkloadWithoutClaim {
                workload: name.clone(),
                rollback: workload::rollback_advice(&[object]),
                undo: super::undo_command(&App::of(object)),
            })
        }
    };
    match if_none {
        Some(error) if claims.is_empty() => Err(error),
        _ => Ok(claims),
    }
}

pub(super) fn decide(request: &UndoRequest, facts: &UndoFacts) -> Result<Decision, UndoError> {
    let Some((mut plan, records)) = plan_whole(request, facts)? else {
        return undone_already(request, facts);
    };

    let mut unnamed = facts
        .volumes
        .iter()
        .filter(|volume| request.is_strict && !request.includes(volume));
    if let Some(live) = unnamed.find(|volume| {
        plan.updates
            .get(&volume.claim.name)
            .is_some_and(|update| update.is_live)
    }) {
        return Err(UndoError::LiveCopy(live.claim.name.clone()));
    }
    plan.left_out.clone_from(&facts.excluded);
    if let Some(app) = &facts.app {
        if request.is_strict {
            plan.check_covers(&records, &app.written)?;
        }
        let is_outside = |name: &&String| facts.records.iter().all(|known| known.claim != **name);
        plan.left_out
            .extend(app.written.iter().filter(is_outside).cloned());
    }

    workloads::prepare(&mut plan, &request.subject, &facts.objects)?;
    workloads::check_nodes(&plan, &facts.objects, &facts.dead_nodes)?;
    let warnings = check_is_last(request, &plan, &facts.with_revisions)?;
    check_reported_images(request, &plan, &facts.with_revisions)?;
    Ok(Decision::Undo { plan, warnings })
}

/// Plans the data, the images and the definitions. Also returns the records, without those of the claims that the earlier version
/// does not know.
fn plan_whole(
    request: &UndoRequest,
    facts: &UndoFacts,
) -> Result<Option<(UndoPlan, Vec<ClaimRecord>)>, UndoError> {
    let UndoRequest {
        subject, choice, ..
    } = request;
    let live = facts.live_images();
    let lead = undo::lead(&facts.records, subject, choice)?;
    // A redo that is repeated, as after an interruption, must not take itself back.
    if *choice == UpdateChoice::Redo
        && lead.kind == UpdateKind::Undo
        && undo::is_redo(lead, &facts.records, subject)
    {
        return Ok(None);
    }
    let (unrecorded, mut records): (Vec<_>, Vec<_>) = facts
        .records
        .iter()
        .cloned()
        .partition(|known| undo::lacks_update(known, lead, subject));
    let Some(mut plan) = undo::plan(&records, &live, subject, choice)? else {
        return Ok(None);
    };

    let first = plan.updates.values().min_by_key(|update| update.time);
    let origin = first.unwrap_or(lead).clone();
    let earlier = EarlierState::find(&plan, &origin, facts);
    earlier.check_can_start(facts)?;
    for known in unrecorded {
        let claim = &known.claim;
        let created_at = facts.claims_created.get(claim).copied().unwrap_or(0);
        // A directory of the host may have had the owner's files before it got its claim.
        let mut volumes = facts.volumes.iter();
        let began_empty = volumes.any(|volume| volume.claim.name == *claim && !volume.is_static);
        match earlier.classify(claim, created_at, &facts.objects) {
            Unrecorded::Created if began_empty && origin.kind == UpdateKind::Update => {
                let update = Update {
                    is_live: false,
                    ..origin.clone()
                };
                plan.updates.insert(claim.clone(), update);
                plan.created.insert(claim.clone());
            }
            Unrecorded::Created | Unrecorded::Unrelated => {}
            Unrecorded::Needed => records.push(known),
        }
    }
    // Fails if one of those needs a snapshot.
    undo::plan(&records, &live, subject, choice)?;

    plan.saved_for = earlier.services.map(|_| origin.id.clone());
    plan.definitions = earlier.definitions;
    Ok(Some((plan, records)))
}

fn undone_already(request: &UndoRequest, facts: &UndoFacts) -> Result<Decision, UndoError> {
    let mut notes = vec![match request.choice {
        UpdateChoice::Redo => format!(
            "the last undo is taken back already; `{}` repeats it",
            request.command
        ),
        _ => format!(
            "the last update is undone already; `{}` returns to it",
            request.command.clone().with("--redo")
        ),
    }];
    notes.extend(question::choices(&facts.records, &request.subject, None));
    let mut unsaved = Vec::new();
    for volume in &facts.volumes {
        let claim = &volume.claim.name;
        let known = facts.records.iter().find(|known| known.claim == *claim);
        match known
            .and_then(|known| known.record.updates.last())
            .filter(|last| last.kind == UpdateKind::Undo)
        {
            Some(undo) if Some(undo.time) > volume.status().last_success => {
                unsaved.push(volume.clone())
            }
            Some(_) => {}
            None if request.includes(volume) => {
                return Err(UndoError::LeftOutBefore(claim.clone()));
            }
            None if matches!(request.subject, UndoSubject::App(..)) => {
                notes.push(format!(
                    "warning: that undo left claim {claim} as it was; --before takes the whole app back",
                    claim = Title::own(claim)
                ));
            }
            None => {}
        }
    }
    Ok(Decision::UndoneAlready { notes, unsaved })
}

/// Fails if a workload of the app has had a later update that no volume has recorded. Returns the doubts about that.
fn check_is_last(
    request: &UndoRequest,
    plan: &UndoPlan,
    objects: &[Value],
) -> Result<Vec<String>, UndoError> {
    let updates = Vec::from_iter(plan.updates.values());
    let newest = updates.iter().max_by_key(|update| update.time);
    let (UndoSubject::App(_, own), UpdateChoice::Last, Some(newest)) =
        (&request.subject, &request.choice, newest)
    else {
        return Ok(Vec::new());
    };

    let (id, time) = (plan.id().to_owned(), newest.time);
    let mut warnings = Vec::new();
    for name in own {
        let workload = name.clone();
        match client::tag_state(name, &updates, objects) {
            TagState::Unchanged => {}
            TagState::Unknown => warnings.push(format!(
                "warning: Sampan cannot tell whether {name} got a newer image under the same tag after {time:.0}. If it did, that update has no snapshot, and this undo goes back further."
            )),
            TagState::MayHaveMoved => return Err(UndoError::MovedTag { workload, id, time }),
        }
        if !plan.reverts_workload(name) && client::last_image_change(name, objects) > Some(time) {
            return Err(UndoError::LaterUpdate { workload, id, time });
        }
    }
    Ok(warnings)
}

/// Checks the images that nodes have reported against the workloads and their revisions.
fn check_reported_images(
    request: &UndoRequest,
    plan: &UndoPlan,
    objects: &[Value],
) -> Result<(), UndoError> {
    for (key, revert) in &plan.images {
        if !revert.is_well_formed(key) {
            return Err(UndoError::MalformedImage(format!("{key:?}: {revert:?}")));
        }
        let own = objects
            .iter()
            .filter(|object| workload_of(object) == workload::of_key(key));
        let named = Vec::from_iter(own.flat_map(|object| workload::images([object]).into_values()));
        if revert.is_foreign(&named) && !matches!(request.choice, UpdateChoice::Named(_)) {
            return Err(UndoError::ForeignImage {
                key: key.clone(),
                image: revert.reference(),
                command: command!(request.command.clone(); "--before {}", format!("{:.8}", plan.id())),
            });
        }
    }
    Ok(())
}
