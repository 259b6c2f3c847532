//! Finds how an undo's workloads were defined before their update, and which claims came with that. Pure.

use std::collections::{BTreeMap, BTreeSet};

use sampan_api::json::Json as _;
use sampan_types::app::workload_of;
use sampan_volumes_backup_core::update::ContainerImage;
use sampan_volumes_backup_core::update::definition::Definition;
use sampan_volumes_backup_core::update::record::{Update, UpdateKind};
use sampan_volumes_backup_core::update::saved::{SavedSet, Services};
use sampan_volumes_backup_core::update::undo::{ImageRevert, UndoError, UndoPlan, is_named};
use sampan_volumes_backup_core::update::workload::{self, is_top};
use serde_json::Value;

use super::decision::UndoFacts;

/// A tag that has moved belongs to a revision if it was pulled within this time after that was made.
const ROLLOUT_SECONDS: i64 = 600;
/// The objects of one `kubectl apply` or `helm upgrade` are created within this time.
const APPLY_SECONDS: i64 = 60;

/// The workloads of an undo as they were before its update.
#[derive(Default)]
pub(super) struct EarlierState<'a> {
    /// By `KIND/NAME`, for those that get an earlier image.
    pub(super) definitions: BTreeMap<String, Definition>,
    /// All services of a Compose project, if `up` has saved them.
    pub(super) services: Option<&'a Services>,
    /// Outside Compose: the first and last second in which the update's objects were created.
    applied: Option<(i64, i64)>,
}

/// What an undo does with a claim that has recorded nothing of its update.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Unrecorded {
    /// The update has created it.
    Created,
    /// The earlier version does not know it, and its data is from before or after the update.
    Unrelated,
    /// The earlier version may use it, so its snapshot is missing.
    Needed,
}

impl<'a> EarlierState<'a> {
    /// `origin` is the update, or its first step.
    pub(super) fn find(plan: &UndoPlan, origin: &Update, facts: &'a UndoFacts) -> Self {
        let mut state = Self {
            services: facts.history.set(SavedSet::Update(&origin.id)),
            ..Self::default()
        };
        for name in BTreeSet::from_iter(plan.images.keys().map(|key| workload::of_key(key))) {
            if let Some(services) = state.services {
                let saved = services.get(workload::name_of(name));
                let definition = saved.map(|saved| Definition::of(&saved.template));
                state
                    .definitions
                    .extend(definition.map(|found| (name.to_owned(), found)));
                continue;
            }

            let all = revisions(name, &facts.with_revisions);
            let Some(index) = earlier_revision(&all, plan, origin) else {
                continue;
            };
            let definition = Definition::of(workload::template(all[index]));
            state.definitions.insert(name.to_owned(), definition);
            if let Some(next) = all.get(index + 1) {
                // What is nearer to the earlier revision has come with that.
                let (earlier, next) = (created(all[index]), created(next));
                let first = (next - APPLY_SECONDS).max(earlier.midpoint(next) + 1);
                state.applied = Some((first.min(next), next + APPLY_SECONDS));
            }
        }
        state
    }

    /// `created_at` is the claim's age in seconds since 1970. `objects` are the namespace's workloads and Pods.
    pub(super) fn classify(&self, claim: &str, created_at: i64, objects: &[Value]) -> Unrecorded {
        if let Some(services) = self.services {
            let mut all = services.values();
            if all.any(|saved| Definition::of(&saved.template).mounts_claim(claim)) {
                return Unrecorded::Needed;
            }
            // `up` creates its claims before it saves the services.
            let saved_at = services.values().filter_map(|saved| saved.saved_at).max();
            if Some(created_at) <= saved_at {
                return Unrecorded::Created;
            }
            return Unrecorded::Unrelated;
        }

        let is_new = |time: i64| self.applied.is_some_and(|(first, _)| time >= first);
        let was_user = |object: &Value| {
            let mut earlier = object.clone();
            match self.definitions.get(&workload_of(object)) {
                Some(definition) => drop(workload::set_definition(&mut earlier, definition)),
                None if is_new(created(object)) && is_new(created_at) => return false,
                None => {}
            }
            workload::uses_claim(&earlier, claim)
        };
        let mut tops = objects.iter().filter(|object| is_top(object));
        let is_mounted_now = tops.clone().any(|top| workload::uses_claim(top, claim));
        if is_mounted_now && tops.any(was_user) {
            return Unrecorded::Needed;
        }
        match self.applied {
            Some((first, last)) if is_mounted_now && (first..=last).contains(&created_at) => {
                Unrecorded::Created
            }
            _ => Unrecorded::Unrelated,
        }
    }

    /// Fails if an earlier definition needs an object that has been deleted since.
    pub(super) fn check_can_start(&self, facts: &UndoFacts) -> Result<(), UndoError> {
        for (name, definition) in &self.definitions {
            let mut tops = facts.objects.iter().filter(|object| is_top(object));
            let Some(present) = tops.find(|object| workload_of(object) == *name) else {
                continue;
            };
            let saved = self.services.and_then(|all| all.get(present.name()));
            let secrets = saved.iter().flat_map(|saved| saved.secrets.keys());
            let mut known = Definition::of(workload::template(present)).required_objects();
            known.extend(secrets.map(|secret| format!("Secret/{secret}")));

            let mut required = definition.required_objects().into_iter();
            if let Some(object) =
                required.find(|object| !known.contains(object) && !facts.existing.contains(object))
            {
                return Err(UndoError::ObjectGone {
                    workload: name.clone(),
                    object,
                });
            }
        }
        Ok(())
    }
}

fn created(object: &Value) -> i64 {
    object.time("metadata.creationTimestamp").unwrap_or(0)
}

/// A workload's revisions, the oldest first. Those of a CronJob are its Jobs.
fn revisions<'a>(name: &str, objects: &'a [Value]) -> Vec<&'a Value> {
    if !name.starts_with("CronJob/") {
        let mut all = sampan_volumes_backup_core::update::client::revisions(name, objects);
        all.retain(|revision| !is_top(revision));
        return all;
    }
    let mut jobs = Vec::from_iter(objects.iter().filter(|object| object["kind"] == "Job"));
    jobs.retain(|job| workload_of(job) == name);
    jobs.sort_by_key(|job| created(job));
    jobs
}

/// The index of the revision that ran on the data before `origin`.
fn earlier_revision(revisions: &[&Value], plan: &UndoPlan, origin: &Update) -> Option<usize> {
    let names = |index: usize, side: fn(&ImageRevert) -> &ContainerImage| {
        let images = workload::images([revisions[index]]);
        let reverted = images.iter().filter_map(|(key, named)| {
            let revert = plan.images.get(key)?;
            Some(is_named(side(revert), &named.name))
        });
        reverted.min() == Some(true)
    };
    let time = origin.time.as_second();
    let mut matching = Vec::from_iter(0..revisions.len());
    matching.retain(|index| names(*index, |revert| &revert.to));
    if matching
        .iter()
        .any(|index| created(revisions[*index]) <= time)
    {
        matching.retain(|index| created(revisions[*index]) <= time);
    }

    // Under a tag that has moved, the revision of the update names the earlier image too.
    let last = matching.pop()?;
    let has_brought_update = origin.kind == UpdateKind::Update
        && names(last, |revert| &revert.from)
        && time - created(revisions[last]) <= ROLLOUT_SECONDS;
    Some(
        matching
            .pop()
            .filter(|_| has_brought_update)
            .unwrap_or(last),
    )
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use k8s_openapi::jiff::Timestamp;
    use serde_json::json;

    use super::*;

    const DAY: i64 = 86_400;

    fn object(kind: &str, name: &str, at: i64, image: &str, claim: &str) -> Value {
        let created = Timestamp::from_second(at).unwrap().to_string();
        let volumes = json!([{"name": "v", "persistentVolumeClaim": {"claimName": claim}}]);
        let container = json!({"name": "app", "image": image, "volumeMounts": [{"name": "v"}]});
        let spec = json!({"template": {"spec": {"containers": [container], "volumes": volumes}}});
        json!({"kind": kind, "metadata": {"name": name, "creationTimestamp": created}, "spec": spec})
    }

    /// Each revision is its time, its image and its claim. The update comes on the third day.
    fn undo_of(revisions: &[(i64, &str, &str)], to: &str) -> (UndoFacts, UndoPlan, Update) {
        let mut facts = UndoFacts::default();
        for (number, (at, image, claim)) in revisions.iter().enumerate() {
            let mut revision = object("ReplicaSet", "web-1", *at, image, claim);
            revision["revision"] = number.into();
            revision["metadata"]["ownerReferences"] =
                json!([{"kind": "Deployment", "name": "web", "controller": true}]);
            facts.with_revisions.push(revision);
            facts.objects = vec![object("Deployment", "web", 0, image, claim)];
        }
        let version = |name: &str, id: &str| ContainerImage {
            id: id.to_owned(),
            ..ContainerImage::named(name)
        };
        let revert = ImageRevert {
            from: version(revisions.last().unwrap().1, "new"),
            to: version(to, "old"),
        };
        let plan = UndoPlan {
            images: [("Deployment/web/app".to_owned(), revert)].into(),
            ..UndoPlan::default()
        };
        let origin = Update {
            time: Timestamp::from_second(2 * DAY + 20).unwrap(),
            ..Update::default()
        };
        (facts, plan, origin)
    }

    #[test]
    fn the_revision_that_last_ran_on_the_snapshot_comes_back() {
        for (case, revisions, to) in [
            (
                "a new tag",
                vec![
                    (0, "w:1", "a"),
                    (DAY, "w:1", "right"),
                    (2 * DAY, "w:2", "b"),
                    (3 * DAY, "w:2", "c"),
                ],
                "w:1",
            ),
            (
                "a later rollback with other mounts",
                vec![
                    (0, "w:1", "right"),
                    (2 * DAY, "w:2", "a"),
                    (3 * DAY, "w:1", "b"),
                    (4 * DAY, "w:3", "c"),
                ],
                "w:1",
            ),
            (
                "a moved tag with a rollout",
                vec![(0, "w", "a"), (DAY, "w", "right"), (2 * DAY, "w", "b")],
                "w",
            ),
            (
                "a moved tag at a restart",
                vec![(0, "w", "a"), (DAY, "w", "right")],
                "w",
            ),
        ] {
            let (facts, plan, origin) = undo_of(&revisions, to);
            let state = EarlierState::find(&plan, &origin, &facts);
            assert!(
                state.definitions["Deployment/web"].mounts_claim("right"),
                "{case}"
            );
        }
    }

    #[test]
    fn only_a_claim_that_came_with_the_update_is_set_aside() {
        let (mut facts, plan, origin) =
            undo_of(&[(0, "w:1", "old"), (2 * DAY, "w:2", "new")], "w:1");
        facts.objects.extend([
            object("StatefulSet", "db", 0, "db", "rows"),
            object("StatefulSet", "cache", 2 * DAY, "cache", "cached"),
            object("StatefulSet", "later", 3 * DAY, "later", "later"),
        ]);
        let state = EarlierState::find(&plan, &origin, &facts);
        for (claim, created_at, expected) in [
            ("new", 2 * DAY - 1, Unrecorded::Created),
            ("new", DAY, Unrecorded::Unrelated),
            ("cached", 2 * DAY, Unrecorded::Created),
            ("cached", DAY, Unrecorded::Needed),
            ("later", 3 * DAY, Unrecorded::Unrelated),
            ("old", 0, Unrecorded::Unrelated),
            ("rows", 0, Unrecorded::Needed),
            ("rows", 2 * DAY, Unrecorded::Needed),
        ] {
            let found = state.classify(claim, created_at, &facts.objects);
            assert_eq!(found, expected, "{claim} {created_at}");
        }

        assert!(matches!(
            state.check_can_start(&facts),
            Err(UndoError::ObjectGone { .. })
        ));
        let with_claim = UndoFacts {
            objects: facts.objects.clone(),
            existing: ["PersistentVolumeClaim/old".to_owned()].into(),
            ..UndoFacts::default()
        };
        assert_eq!(state.check_can_start(&with_claim), Ok(()));
    }
}
