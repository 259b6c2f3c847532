//! Compares a plan with the cluster: what to write, and what to remove.

mod reruns;

use std::collections::{BTreeMap, BTreeSet};

use futures_util::stream::{self, StreamExt as _};
use sampan_api::Reason;
use sampan_api::json::Json as _;
use sampan_client::Error;
use sampan_message::Title;
use serde_json::Value;

use super::api::{Write, counterpart, is_ours, is_workload, named_claims, title, workload_of};
use super::error::Result;
use super::facts::Survey;
use super::{Session, refuse};
use crate::convert::names;
use crate::model::Project;
use crate::plan::Plan;

const MAX_CONCURRENT_TRIALS: usize = 8;

/// What `up` does to an object.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Change {
    Create,
    Update,
    /// It cannot be updated in place.
    Replace,
    /// Only the workload's replicas are set, so that it runs as it did before `stop`.
    Start,
}

impl Change {
    pub(super) fn verb(self) -> &'static str {
        match self {
            Self::Create => "create",
            Self::Update => "update",
            Self::Replace => "replace",
            Self::Start => "start",
        }
    }
}

/// The changes by [`title`]. An object that is as planned has none.
pub(super) type Changes = BTreeMap<String, Change>;

/// The project's objects that the plan does not have.
#[derive(Debug, Default)]
pub(super) struct Leftovers<'a> {
    pub(super) stale: Vec<&'a Value>,
    /// The workloads that the file no longer has, and that stay.
    pub(super) orphans: Vec<&'a Value>,
}

impl Session {
    /// Has the server try every object, and fails with all that it refuses.
    pub(super) async fn changes(
        &self,
        plan: &Plan,
        survey: &Survey,
        live: &[Value],
    ) -> Result<Changes> {
        let existing = plan
            .claims
            .iter()
            .filter(|claim| survey.claim(&claim.name).is_some());
        let untouched =
            Vec::from_iter(existing.flat_map(|claim| claim.volume.iter().chain([&claim.object])));

        let mut refusals = Vec::new();
        let mut trials = Vec::new();
        for object in plan.objects().filter(|object| !untouched.contains(object)) {
            let present = counterpart(live, object);
            if present.is_some_and(|present| !is_ours(present)) {
                refusals.push(format!(
                    "{} exists in namespace {}, and does not belong to this project",
                    title(object),
                    self.namespace
                ));
                continue;
            }
            let present = present.or(counterpart(std::slice::from_ref(&survey.record), object));
            trials.push(async move {
                let change = match present {
                    Some(present) => self.try_update(object, present).await,
                    None => self
                        .try_create(object, !survey.record.is_null())
                        .await
                        .map(|()| Some(Change::Create)),
                };
                (title(object), change)
            });
        }

        let mut changes = Changes::new();
        let mut trials = stream::iter(trials).buffered(MAX_CONCURRENT_TRIALS);
        while let Some((title, change)) = trials.next().await {
            match change {
                Ok(change) => changes.extend(change.map(|change| (title, change))),
                Err(Error::Api(status)) => {
                    refusals.push(format!("the cluster refuses {title}: {status}"))
                }
                Err(error) => return Err(error.into()),
            }
        }
        refuse(&refusals)?;

        for workload in plan.workloads.iter().filter(|_| survey.is_at_home()) {
            let present = counterpart(live, &workload.object);
            if present.is_some_and(|job| reruns::is_outdated(workload, job, plan)) {
                changes.insert(title(&workload.object), Change::Replace);
            }
        }
        Ok(changes)
    }

    async fn try_update(&self, object: &Value, present: &Value) -> Result<Option<Change>, Error> {
        match self.dry_run(Write::Apply, object).await {
            Ok(_)
                if present.is_deleting()
                    || present.holds("Failed").is_some()
                    || present["spec"]["suspend"] == true =>
            {
                Ok(Some(Change::Replace))
            }
            Ok(applied) => Ok(differs(&applied, present).then_some(Change::Update)),
            // If it is valid as a new object, an immutable field has changed.
            Err(Error::Api(status))
                if status.is(Reason::Invalid)
                    && (is_workload(object) || object["kind"] == "Service") =>
            {
                self.try_create(object, true).await?;
                Ok(Some(Change::Replace))
            }
            Err(error) => Err(error),
        }
    }

    /// A dry run needs a namespace that exists. Before the first `up`, `default` stands in, without its quotas.
    async fn try_create(&self, object: &Value, has_namespace: bool) -> Result<(), Error> {
        let mut object = object.clone();
        let is_moved = !has_namespace && object.has("metadata.namespace");
        if is_moved {
            object["metadata"]["namespace"] = "default".into();
        }
        match self.dry_run(Write::Create, &object).await {
            Err(Error::Api(status))
                if status.is(Reason::AlreadyExists)
                    || (is_moved && status.is(Reason::Forbidden)) =>
            {
                Ok(())
            }
            response => response.map(drop),
        }
    }

    /// Carries out an object's change, if it has one.
    pub(super) async fn apply(&self, object: &Value, change: Option<Change>) -> Result<()> {
        if change == Some(Change::Replace)
            && let Some(present) = self.get(object.text("kind"), object.name()).await?
        {
            self.remove(&[&present], None).await?;
        }
        if change == Some(Change::Start) {
            self.scale(object, object.int("spec.replicas")).await?;
        } else if change.is_some() {
            self.write(Write::Apply, object).await?;
        }
        Ok(())
    }
}

fn differs(applied: &Value, present: &Value) -> bool {
    ["spec", "data", "metadata.labels", "metadata.annotations"]
        .iter()
        .any(|path| applied.at(path) != present.at(path))
}

/// Reduces a plan to the selected services and their claims.
pub(super) fn narrow(plan: &mut Plan, project: &Project) {
    plan.workloads.retain(|workload| {
        workload
            .containers
            .iter()
            .any(|container| project.selected.contains(&container.service))
    });
    plan.claims.retain(|claim| {
        plan.workloads
            .iter()
            .any(|workload| workload.claims.contains(&claim.name))
    });
}

/// The labels of all services in the file, also of those in inactive profiles.
pub(super) fn known_services(project: &Project) -> BTreeSet<String> {
    project
        .services
        .keys()
        .chain(&project.disabled)
        .map(|name| names::label(name))
        .collect()
}

/// `plan` is narrowed.
pub(super) fn leftovers<'a>(
    live: &'a [Value],
    plan: &Plan,
    project: &Project,
    removes_orphans: bool,
) -> Leftovers<'a> {
    let planned = BTreeSet::from_iter(plan.objects().map(title));
    let known = known_services(project);
    let containers = plan
        .workloads
        .iter()
        .flat_map(|workload| &workload.containers);
    let selected = containers
        .map(|container| &container.service)
        .chain(&project.selected);
    let selected = BTreeSet::from_iter(selected.map(|name| names::label(name)));

    let mut leftovers = Leftovers::default();
    let mut shared = Vec::new();
    let mut has_other_workloads = false;
    for object in live
        .iter()
        .filter(|object| is_ours(object) && !planned.contains(&title(object)))
    {
        let workload = workload_of(object);
        let is_orphan = !known.contains(workload);
        if workload.is_empty() {
            shared.push(object);
        } else if selected.contains(workload)
            || object.is_deleting()
            || (is_orphan && removes_orphans)
        {
            leftovers.stale.push(object);
        } else if is_workload(object) {
            has_other_workloads = true;
            leftovers.orphans.extend(is_orphan.then_some(object));
        }
    }
    // The others may still need their policies and middlewares.
    if !has_other_workloads {
        leftovers.stale.extend(shared);
    }
    leftovers
}

/// A renamed database must not run beside its former self.
pub(super) fn orphan_conflicts(orphans: &[&Value], plan: &Plan, live: &[Value]) -> Vec<String> {
    let mut refusals = Vec::new();
    for workload in &plan.workloads {
        let mounted = counterpart(live, &workload.object)
            .map(named_claims)
            .unwrap_or_default();
        for orphan in orphans {
            let mut claims = named_claims(orphan).into_iter();
            if let Some(claim) =
                claims.find(|claim| workload.claims.contains(*claim) && !mounted.contains(claim))
            {
                refusals.push(format!(
                    "service {} is no longer in the file, and still has the volume {claim} of {}; add --remove-orphans",
                    orphan.name(),
                    workload.name,
                    claim = Title::own(claim)
                ));
            }
        }
    }
    refusals
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::commands::testing::{STACK, deployed, planned, titles};

    #[test]
    fn only_what_the_file_dropped_is_pruned() {
        let mut live = deployed(STACK);
        live.push(
            serde_json::json!({"kind": "Secret", "metadata": {"namespace": "app", "name": "mine"}}),
        );
        let (project, plan) = planned(STACK);
        assert!(leftovers(&live, &plan, &project, true).stale.is_empty());

        let (project, plan) =
            planned(&STACK.replace("image: web,", "image: web, volumes: [/cache],"));
        assert_eq!(
            titles(&leftovers(&live, &plan, &project, false).stale),
            ["Deployment web"]
        );
    }

    #[test]
    fn unselected_services_and_inactive_profiles_stay() {
        let live = deployed(STACK);
        for yaml in [
            STACK,
            &STACK.replace("image: web,", "image: web, profiles: [ui],"),
        ] {
            let (mut project, mut plan) = planned(yaml);
            project.selected.remove("web");
            narrow(&mut plan, &project);
            assert_eq!(plan.workloads.len(), 1);
            let found = leftovers(&live, &plan, &project, true);
            assert!(
                found.stale.is_empty() && found.orphans.is_empty(),
                "{found:?}"
            );
        }
    }

    #[test]
    fn a_renamed_database_does_not_run_twice() {
        let live = deployed(STACK);
        let (project, plan) = planned(&STACK.replace("db:", "sql:"));
        let kept = leftovers(&live, &plan, &project, false);
        assert_eq!(titles(&kept.orphans), ["StatefulSet db"]);
        assert_eq!(orphan_conflicts(&kept.orphans, &plan, &live).len(), 1);

        let removed = leftovers(&live, &plan, &project, true);
        assert!(removed.orphans.is_empty() && removed.stale.contains(&kept.orphans[0]));
    }
}
