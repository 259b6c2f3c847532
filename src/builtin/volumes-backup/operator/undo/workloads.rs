//! Gives workloads their earlier images, and ends the Pods that have the new ones.

use std::time::{Duration, Instant};

use anyhow::Context as _;
use sampan_api::Target;
use sampan_api::json::Json as _;
use sampan_api::registry::KindLocation;
use sampan_client::{DeleteOptions, ListParams, Patch, Propagation};
use sampan_types::app::{App, AppKind, workload_of};
use sampan_types::backup::PROTECTED;
use sampan_util::text::one_line;
use serde_json::{Value, json};

use crate::operator::{Operator, UndoRequest};
use crate::update::client;
use crate::update::undo::{UndoPlan, UndoSubject, UpdateChoice};
use crate::update::workload::{self, is_top};

/// Each before the kinds that it makes.
const KINDS: [&str; 7] = [
    "Deployment",
    "StatefulSet",
    "DaemonSet",
    "CronJob",
    "ReplicaSet",
    "Job",
    "Pod",
];
const MANAGER: &str = "sampan-undo";
const TIMEOUT: Duration = Duration::from_mins(5);
const POLL_INTERVAL: Duration = Duration::from_millis(500);

/// Fails if a workload would not take its earlier images. Adds the Jobs that have to be created again.
pub(super) fn prepare(
    plan: &mut UndoPlan,
    subject: &UndoSubject,
    objects: &[Value],
) -> anyhow::Result<()> {
    // The plan comes from a node's report, which must not reach workloads that have nothing to do with its volumes.
    for object in objects
        .iter()
        .filter(|object| is_top(object) && !workload::is_of_project(object))
    {
        let is_named =
            matches!(subject, UndoSubject::App(_, own) if own.contains(&workload_of(object)));
        if !is_named
            && !plan
                .updates
                .keys()
                .chain(&plan.shared)
                .any(|claim| workload::uses_claim(object, claim))
        {
            let had_images = !plan.images.is_empty();
            plan.images
                .retain(|key, _| workload::of_key(key) != workload_of(object));
            let app = App::of(object);
            anyhow::ensure!(
                !had_images
                    || !plan.images.is_empty()
                    || app.kind != AppKind::Instance
                    || !matches!(subject, UndoSubject::Claim(_)),
                "nothing was changed: that snapshot is from before an update of {}, which would keep its new image; use `sampan app undo {}`",
                workload_of(object),
                app.arguments()
            );
        }
    }

    for mut object in objects.iter().cloned() {
        if !plan.revert(&mut object) {
            continue;
        }
        let name = workload_of(&object);
        if let Some(owner) = object.controller() {
            let kind = owner.text("kind");
            anyhow::ensure!(
                KINDS.contains(&kind),
                "{} {} would repeat the update; first revert the image there",
                one_line(kind),
                one_line(owner.text("name"))
            );
        }
        anyhow::ensure!(
            object["spec"]["paused"] != true,
            "{name} is paused; first run `kubectl rollout resume`"
        );
        if object["kind"] == "Job" && workload::is_of_project(&object) {
            plan.jobs.push(suspended_copy(object));
        }
    }
    Ok(())
}

/// A Job without what the server generates. `sampan compose` starts it in the order of its project.
fn suspended_copy(mut job: Value) -> Value {
    job["metadata"] = json!({"name": job.name(), "namespace": job.namespace(), "labels": job["metadata"]["labels"]});
    job["status"] = json!({});
    job["spec"]["suspend"] = true.into();
    if let Some(spec) = job["spec"].as_object_mut() {
        spec.remove("selector");
    }
    if let Some(labels) = job["spec"]["template"]["metadata"]["labels"].as_object_mut() {
        labels.retain(|key, _| !key.ends_with("controller-uid") && !key.ends_with("job-name"));
    }
    job
}

fn target(kind: &str, namespace: &str, name: Option<&str>) -> anyhow::Result<Target> {
    let location = KindLocation::of(kind).with_context(|| format!("unknown kind {kind}"))?;
    Ok(location.target(namespace, name))
}

/// What has to happen to an object before the volumes are released.
enum Step {
    Patch(Value),
    /// Sets its `managedFields`.
    Disown(Vec<Value>),
    Delete,
    Wait,
}

/// Gives up the fields that the undo has set. Otherwise the next server-side apply, as by Helm 4, fails with a conflict.
fn disown(object: &Value) -> Option<Step> {
    let all = object.list("metadata.managedFields");
    let others = Vec::from_iter(
        all.iter()
            .filter(|entry| entry["manager"] != MANAGER)
            .cloned(),
    );
    (!others.is_empty() && others.len() < all.len()).then_some(Step::Disown(others))
}

fn next_step(plan: &UndoPlan, object: &Value) -> Option<Step> {
    let name = workload_of(object);
    plan.images
        .keys()
        .find(|key| workload::of_key(key) == name)?;
    let observed = object.at("status.observedGeneration").as_i64();
    let is_unobserved = object["kind"] != "Pod"
        && observed.is_some_and(|seen| seen < object.int("metadata.generation"));
    let mut reverted = object.clone();
    if !plan.revert(&mut reverted) {
        return disown(object).or(is_unobserved.then_some(Step::Wait));
    }

    match object.text("kind") {
        "Job" if workload::is_of_project(object) => Some(Step::Delete),
        _ if workload::has_ended(object) => None,
        "Job" if is_top(object) => {
            (object["spec"]["suspend"] != true).then(|| Step::Patch(json!({"suspend": true})))
        }
        "Job" | "Pod" if !is_top(object) => Some(Step::Delete),
        // A rolling update would keep its Pod until the other one is ready, and so start it on the restored data.
        "ReplicaSet" if !is_top(object) && object.int("spec.replicas") > 0 => {
            Some(Step::Patch(json!({"replicas": 0})))
        }
        "ReplicaSet" if !is_top(object) => is_unobserved.then_some(Step::Wait),
        _ => Some(Step::Patch(reverted["spec"].take())),
    }
}

impl Operator {
    /// The workloads and Pods of a namespace, or of all if that is empty.
    pub(in crate::operator) async fn workloads(
        &self,
        namespace: &str,
    ) -> anyhow::Result<Vec<Value>> {
        let mut objects = Vec::new();
        for kind in KINDS {
            objects.extend(
                self.list_json(kind, namespace, &ListParams::default())
                    .await?,
            );
        }
        Ok(objects)
    }

    /// Also the ControllerRevisions, each in the shape of a Deployment's revision.
    pub(crate) async fn workloads_with_revisions(
        &self,
        namespace: &str,
    ) -> anyhow::Result<Vec<Value>> {
        let mut objects = self.workloads(namespace).await?;
        for mut revision in self
            .list_json("ControllerRevision", namespace, &ListParams::default())
            .await?
        {
            revision["kind"] = "ReplicaSet".into();
            revision["spec"] = revision["data"]["spec"].take();
            objects.push(revision);
        }
        Ok(objects)
    }

    /// Checks the images that nodes have reported against the workloads and their revisions.
    pub(super) async fn check_images(
        &self,
        request: &UndoRequest,
        plan: &UndoPlan,
    ) -> anyhow::Result<()> {
        let objects = self.workloads_with_revisions(&request.namespace).await?;
        let id = plan
            .updates
            .values()
            .next()
            .map_or("", |update| update.id.as_str());
        if let (UndoSubject::App(_, own), UpdateChoice::Last, Some(time)) = (
            &request.subject,
            &request.choice,
            plan.updates.values().map(|update| update.time).max(),
        ) {
            let updates = Vec::from_iter(plan.updates.values());
            for name in own {
                match client::tag_state(name, &updates, &objects) {
                    client::TagState::Unchanged => {}
                    client::TagState::Unknown => self.console.note(&format!(
                        "warning: Sampan cannot tell whether {name} got a newer image under the same tag after {time:.0}. If it did, that update has no snapshot, and this undo goes back further."
                    )),
                    client::TagState::MayHaveMoved => anyhow::bail!(
                        "nothing was changed: {name} may have got a newer image under the same tag, which has no snapshot; --before {id:.8} returns to {time:.0}, before the last recorded update"
                    ),
                }
            }
            for name in own
                .iter()
                .filter(|name| plan.images.keys().all(|key| workload::of_key(key) != *name))
            {
                anyhow::ensure!(
                    client::last_image_change(name, &objects) <= Some(time),
                    "nothing was changed: the last update of {name} has no snapshot; --before {id:.8} returns to {time:.0}, before an earlier update"
                );
            }
        }
        for (key, revert) in &plan.images {
            let image = revert.reference();
            anyhow::ensure!(
                revert.is_well_formed(key),
                "a node reports a malformed image for {key:?}: {revert:?}"
            );
            let own = objects
                .iter()
                .filter(|object| workload_of(object) == workload::of_key(key));
            let named =
                Vec::from_iter(own.flat_map(|object| workload::images([object]).into_values()));
            anyhow::ensure!(
                !revert.is_foreign(&named) || matches!(request.choice, UpdateChoice::Named(_)),
                "a node reports that {key} ran {image}, but no revision names that repository; if it is right, run `{} --before {id:.8}`",
                request.command
            );
        }
        Ok(())
    }

    pub(in crate::operator) async fn list_json(
        &self,
        kind: &str,
        namespace: &str,
        params: &ListParams,
    ) -> anyhow::Result<Vec<Value>> {
        let list = self
            .client
            .list_raw(&target(kind, namespace, None)?, params)
            .await?;
        let objects = list.items.iter().map(|item| serde_json::from_slice(item));
        Ok(objects.collect::<Result<_, _>>()?)
    }

    /// Returns once nothing is left that would start a new image.
    pub(super) async fn revert_workloads(
        &self,
        namespace: &str,
        plan: &UndoPlan,
    ) -> anyhow::Result<()> {
        self.phase("bringing back the images");
        let began = Instant::now();
        loop {
            let mut unsettled = None;
            for object in self.workloads(namespace).await? {
                if let Some(step) = next_step(plan, &object) {
                    self.take_step(&object, step).await?;
                    unsettled = Some(workload_of(&object));
                }
            }
            let Some(name) = unsettled else { break };
            anyhow::ensure!(
                began.elapsed() < TIMEOUT,
                "{name} still has the new image; suspend the tool that applies it"
            );
            tokio::time::sleep(POLL_INTERVAL).await;
        }

        for job in &plan.jobs {
            match self
                .client
                .create_raw(&target("Job", namespace, None)?, job.clone())
                .await
            {
                Err(error) if !error.is_already_exists() => return Err(error.into()),
                _ => {}
            }
        }

        // A later problem must not be blamed on this update.
        let announced = ListParams::fields(format!("reason={PROTECTED}"));
        for event in self.list_json("Event", namespace, &announced).await? {
            let about = format!(
                "{}/{}",
                event.text("involvedObject.kind"),
                event.text("involvedObject.name")
            );
            let mut keys = plan.updates.values().flat_map(|update| update.after.keys());
            if keys.any(|key| workload::of_key(key) == about) {
                self.take_step(&event, Step::Delete).await?;
            }
        }
        Ok(())
    }

    /// An object that has changed meanwhile is left to the next round.
    async fn take_step(&self, object: &Value, step: Step) -> anyhow::Result<()> {
        let target = target(object.text("kind"), object.namespace(), Some(object.name()))?;
        let written = match step {
            Step::Patch(spec) => {
                let metadata = json!({"resourceVersion": object.at("metadata.resourceVersion")});
                let patch = Patch::Merge(json!({"metadata": metadata, "spec": spec}));
                self.client
                    .with_field_manager(MANAGER)
                    .patch_raw(&target, &patch)
                    .await
                    .map(drop)
            }
            Step::Disown(others) => {
                let metadata = json!({"resourceVersion": object.at("metadata.resourceVersion"), "managedFields": others});
                self.client
                    .patch_raw(&target, &Patch::Merge(json!({"metadata": metadata})))
                    .await
                    .map(drop)
            }
            Step::Delete => {
                let options = DeleteOptions::uid(object.text("metadata.uid"))
                    .propagation(Propagation::Background);
                self.client.delete_raw(&target, &options).await.map(drop)
            }
            Step::Wait => Ok(()),
        };
        match written {
            Err(error) if error.is_conflict() || error.is_not_found() => Ok(()),
            written => Ok(written?),
        }
    }
}
