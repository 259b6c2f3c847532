//! One reconcile of a Deployment: chooses between scaling, Recreate and RollingUpdate, and plans the rollout.

use jiff::Timestamp;
use k8s_openapi::api::apps::v1::{Deployment, DeploymentStatus};
use sampan_client::ObjectKey;
use sampan_client::runtime::{Action, Plan, Step, WriteMode};
use serde_json::json;

use super::sets::{
    PlannedSets, is_recreate, max_surge, max_unavailable, replicas_of, same_template, template_of,
};
use super::{Observed, replace_status, revision, scaling, status};
use crate::owner;

/// The state of one reconcile.
pub(super) struct Rollout<'a> {
    pub(super) observed: &'a Observed,
    pub(super) deployment: &'a Deployment,
    pub(super) sets: PlannedSets,
    /// Conditions are edited here before the counts are taken.
    pub(super) status: DeploymentStatus,
    pub(super) now: Timestamp,
    revision: Option<String>,
    deletions: Vec<usize>,
    requeue_after: Option<std::time::Duration>,
}

impl<'a> Rollout<'a> {
    pub(super) fn new(observed: &'a Observed, sets: PlannedSets, now: Timestamp) -> Self {
        let deployment = &*observed.deployment;
        Self {
            observed,
            deployment,
            sets,
            status: deployment.status.clone().unwrap_or_default(),
            now,
            revision: None,
            deletions: Vec::new(),
            requeue_after: None,
        }
    }

    /// Plans the ReplicaSet changes and the status.
    pub(super) fn decide(&mut self) {
        let paused = self.deployment.spec.paused.unwrap_or(false);
        if owner::is_deleting(&self.deployment.metadata) {
            self.renew_newest();
            self.status = status::calculate(self);
            return;
        }
        status::note_pause(self, paused);
        if paused || self.was_scaled() {
            self.renew_newest();
            scaling::scale(self.deployment, &mut self.sets);
            if paused {
                self.clean_up();
            }
            self.status = status::calculate(self);
            return;
        }
        let goes_on = if is_recreate(self.deployment) {
            self.recreate()
        } else {
            self.roll()
        };
        if goes_on && status::is_complete(self.deployment, self.deployment.status.as_ref()) {
            self.clean_up();
        }
        let (status, requeue_after) = status::with_progress(self);
        self.status = status;
        self.requeue_after = requeue_after;
    }

    /// Whether the Deployment's replicas differ from the `desired-replicas` annotation of an active set.
    fn was_scaled(&self) -> bool {
        let wanted = replicas_of(self.deployment);
        let active = self.sets.active();
        // Recreate does not scale proportionally, so the annotations would never be updated; the old sets are scaled
        // down anyway.
        if is_recreate(self.deployment) && active.len() > 1 {
            return false;
        }
        active.into_iter().any(|index| {
            let told = self.sets.all[index].count(revision::DESIRED_REPLICAS);
            told.is_some_and(|told| told != wanted)
        })
    }

    /// Brings the newest set's annotations up to date, if it exists.
    fn renew_newest(&mut self) {
        let Some(index) = self.sets.new else { return };
        let next = revision::next_revision(&self.sets);
        let min_ready = self.deployment.spec.min_ready_seconds;
        let set = &mut self.sets.all[index];
        revision::annotate(set, self.deployment, next);
        set.planned.spec.min_ready_seconds = min_ready;
        self.revision = set.annotation(revision::REVISION).map(str::to_owned);
        let name = set.name().to_owned();
        status::note_found(self, &name);
    }

    /// Updates the newest set, or plans its creation. Returns false on a name collision.
    fn ensure_newest(&mut self) -> bool {
        if self.sets.new.is_some() {
            self.renew_newest();
            return true;
        }
        if self.collides() {
            let collisions = self.status.collision_count.unwrap_or(0);
            self.status.collision_count = Some(collisions + 1);
            return false;
        }
        let next = revision::next_revision(&self.sets);
        let mut set = revision::new_set(self.deployment);
        revision::annotate(&mut set, self.deployment, next);
        self.revision = Some(next.to_string());
        let name = set.name().to_owned();
        self.sets.all.push(set);
        let index = self.sets.all.len() - 1;
        self.sets.new = Some(index);
        let replicas = self.room_for_newest();
        self.sets.all[index].scale(self.deployment, replicas);
        status::note_created(self, &name);
        true
    }

    /// Whether a set that is not ours, or has another template, has the name we need.
    fn collides(&self) -> bool {
        let Some(namesake) = &self.observed.namesake else {
            return false;
        };
        let ours =
            owner::is_controlled_by(&namesake.metadata, owner::uid(&self.deployment.metadata));
        let template = namesake.spec.template.as_ref();
        !(ours && same_template(template_of(self.deployment), template))
    }

    /// The max replicas that the newest set may have now.
    fn room_for_newest(&self) -> i32 {
        let wanted = replicas_of(self.deployment);
        let Some(newest) = self.sets.new_set() else {
            return 0;
        };
        if is_recreate(self.deployment) {
            return wanted;
        }
        let own = newest.replicas();
        let most = wanted.saturating_add(max_surge(self.deployment));
        let total = self.sets.wanted();
        if total >= most {
            return own;
        }
        own + (most - total).min(wanted - own)
    }

    /// Returns true if no set was scaled, so that a finished rollout may clean up.
    fn roll(&mut self) -> bool {
        if !self.ensure_newest() {
            return false;
        }
        !self.scale_newest() && !self.scale_old_down()
    }

    fn scale_newest(&mut self) -> bool {
        let Some(index) = self.sets.new else {
            return false;
        };
        let wanted = replicas_of(self.deployment);
        let own = self.sets.all[index].replicas();
        let target = if own > wanted {
            wanted
        } else {
            self.room_for_newest()
        };
        if own == wanted || target == own {
            return false;
        }
        self.sets.all[index].scale(self.deployment, target);
        true
    }

    /// Scales old sets down: unavailable pods first, then as many available ones as `maxUnavailable` allows.
    fn scale_old_down(&mut self) -> bool {
        let old = self.sets.active_old();
        let Some(newest) = self.sets.new_set().filter(|_| !old.is_empty()) else {
            return false;
        };
        let at_least = replicas_of(self.deployment) - max_unavailable(self.deployment);
        let not_yet = newest.replicas() - newest.available();
        let removable = self.sets.wanted() - at_least - not_yet;
        if removable <= 0 {
            return false;
        }
        let unhealthy = self.remove(&old, removable, |set| set.replicas() - set.available());
        let available = self.sets.sum(super::sets::PlannedSet::surely_available);
        let spare = available - at_least;
        let healthy = if spare > 0 {
            self.remove(&old, spare, super::sets::PlannedSet::replicas)
        } else {
            0
        };
        unhealthy + healthy > 0
    }

    /// Scales the given sets down, oldest first, by at most `limit` in total and `surplus` each. Returns the number of
    /// replicas removed.
    fn remove(
        &mut self,
        indices: &[usize],
        limit: i32,
        surplus: impl Fn(&super::sets::PlannedSet) -> i32,
    ) -> i32 {
        let mut removed = 0;
        for index in indices {
            let set = &mut self.sets.all[*index];
            let count = surplus(set).min(limit - removed);
            if count > 0 && set.replicas() > 0 {
                let target = set.replicas() - count;
                set.scale(self.deployment, target);
                removed += count;
            }
        }
        removed
    }

    /// Terminates all old pods before any new one is created.
    fn recreate(&mut self) -> bool {
        self.renew_newest();
        let old = self.sets.active_old();
        for index in &old {
            self.sets.all[*index].scale(self.deployment, 0);
        }
        if !old.is_empty() || self.old_pods_run() {
            return false;
        }
        if !self.ensure_newest() {
            return false;
        }
        let wanted = replicas_of(self.deployment);
        if let Some(index) = self.sets.new
            && self.sets.all[index].replicas() != wanted
        {
            self.sets.all[index].scale(self.deployment, wanted);
        }
        true
    }

    fn old_pods_run(&self) -> bool {
        let reported = self
            .sets
            .old()
            .into_iter()
            .any(|index| self.sets.all[index].actual() > 0);
        let newest = self.sets.new_set();
        let newest = newest.map_or("", |set| owner::uid(&set.planned.metadata));
        reported || self.observed.running.iter().any(|uid| uid != newest)
    }

    /// Deletes old, empty sets beyond `revisionHistoryLimit`.
    fn clean_up(&mut self) {
        let limit = self.deployment.spec.revision_history_limit;
        let Some(limit) = limit.filter(|limit| *limit != i32::MAX) else {
            return;
        };
        let mut old = self.sets.old();
        let all = &self.sets.all;
        old.retain(|index| !owner::is_deleting(&all[*index].planned.metadata));
        old.sort_by(|a, b| revision::by_revision(&all[*a], &all[*b]));
        let surplus = old
            .len()
            .saturating_sub(usize::try_from(limit).unwrap_or(0));
        let idle = |index: &usize| {
            let set = &all[*index];
            set.actual() == 0 && set.replicas() == 0 && set.is_observed()
        };
        self.deletions = old.into_iter().take(surplus).filter(idle).collect();
    }

    pub(super) fn into_plan(self) -> Plan {
        let mut plan = Plan {
            requeue_after: self.requeue_after,
            ..Plan::default()
        };
        // Scale up before scaling down.
        let newest = self.sets.new.into_iter();
        for index in newest.chain(self.sets.old()) {
            if !self.deletions.contains(&index) {
                plan.actions
                    .extend(self.sets.all[index].step(self.deployment));
            }
        }
        for index in &self.deletions {
            plan.push(Action::delete(&self.sets.all[*index].planned));
        }
        plan.status = self.status_action().map(Step::from);
        plan
    }

    /// Writes the revision annotation through the status subresource, so that it does not bump the generation.
    fn status_action(&self) -> Option<Action> {
        let mut action = replace_status(self.deployment, &self.status);
        let annotations = self.deployment.metadata.annotations.as_ref();
        let current = annotations.and_then(|map| map.get(revision::REVISION));
        let wanted = self
            .revision
            .as_ref()
            .filter(|wanted| current != Some(*wanted));
        if let Some(wanted) = wanted {
            let metadata = json!({"annotations": {revision::REVISION: wanted}});
            match &mut action {
                Some(Action::Write { change, .. }) => change["metadata"] = metadata,
                _ => {
                    let key = ObjectKey::of(&self.deployment.metadata);
                    let change = json!({"metadata": metadata});
                    action = Some(Action::write_status::<Deployment>(
                        &key,
                        WriteMode::Put,
                        change,
                    ));
                }
            }
        }
        action
    }
}
