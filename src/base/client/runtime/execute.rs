//! Executes a plan in order, concurrently where that is safe, and then waits until the caches reflect the writes, so
//! that the next reconcile never sees an older state.

use std::borrow::Cow;
use std::collections::HashSet;

use bytes::Bytes;
use futures_util::future::join_all;
use sampan_api::{Meta, Reason, Status, Target};
use serde_json::Value;

use super::plan::{Action, EventNote, LiveOwner, Plan, Step, WriteMode};
use super::views::{Expectation, MAX_WAIT, Marks, Sign, Views, key_of};
use crate::{Client, Error, ListParams, ObjectKey, Patch, Recorder, json, optional};

/// A read-only request to the API server.
pub enum Lookup {
    Get(Target),
    /// Creates a review object, which is evaluated but not stored.
    Review(Target, Value),
}

/// A step that failed.
pub struct Failure {
    pub step: Step,
    pub error: Error,
}

/// Which status is written after failures.
#[derive(Debug, PartialEq)]
#[expect(
    clippy::large_enum_variant,
    reason = "one lives at a time, on the stack"
)]
pub enum Outcome {
    AsPlanned,
    /// With `None` the current status already reports the failure. Writing the planned one would clear that report, and
    /// each such write would trigger another attempt.
    Instead(Option<Step>),
}

impl Failure {
    fn is_serious(&self) -> bool {
        !is_harmless(&self.error, &self.step.action)
    }
}

pub struct Executor {
    client: Client,
    shared: Client,
    recorder: Recorder,
    views: Views,
}

/// The target of a successful step and the API server's response.
struct CompletedWrite {
    target: Target,
    is_deletion: bool,
    answer: Bytes,
}

/// One execution: the cache marks that its plan is based on, and its writes so far.
struct PlanExecution {
    marks: Marks,
    written: Vec<CompletedWrite>,
}

impl Executor {
    pub fn new(client: Client, shared: Client, recorder: Recorder, views: Views) -> Self {
        Self {
            client,
            shared,
            recorder,
            views,
        }
    }

    pub async fn read(&self, lookups: Vec<Lookup>) -> Vec<Result<Bytes, Error>> {
        let answers = lookups.into_iter().map(|lookup| async move {
            match lookup {
                Lookup::Get(target) => self.client.get_raw(&target).await,
                Lookup::Review(target, review) => self.client.create_raw(&target, review).await,
            }
        });
        join_all(answers).await
    }

    /// To be taken before anything is observed.
    pub fn marks(&self) -> Marks {
        self.views.marks()
    }

    /// `on_failure` receives the serious failures and may replace the planned status. Returns the first failure.
    pub async fn execute(
        &self,
        plan: Plan,
        marks: Marks,
        on_failure: impl Fn(&[&Failure]) -> Outcome,
    ) -> Result<(), Error> {
        for note in &plan.events {
            // These messages have no placeholder to fill.
            self.record(note, "{}");
        }
        let mut course = PlanExecution {
            marks,
            written: Vec::new(),
        };
        let mut failures = self.run_actions(plan.actions, &mut course).await;
        let serious: Vec<&Failure> = failures.iter().filter(|one| one.is_serious()).collect();
        let outcome = match serious.as_slice() {
            [] => Outcome::AsPlanned,
            serious => on_failure(serious),
        };
        let status = match outcome {
            Outcome::AsPlanned => plan.status,
            Outcome::Instead(status) => status,
        };
        if let Some(step) = status {
            failures.extend(self.run_batch(vec![step], &mut course).await);
        }
        for one in &course.written {
            self.wait_until_seen(one).await;
        }
        for failure in &failures {
            self.wait_after_failure(failure).await;
        }
        let serious = failures.into_iter().find(Failure::is_serious);
        serious.map_or(Ok(()), |failure| Err(failure.error))
    }

    /// Runs batch after batch until one fails seriously.
    async fn run_actions(&self, steps: Vec<Step>, course: &mut PlanExecution) -> Vec<Failure> {
        let mut rest = steps;
        let mut created = 0;
        let mut failures = Vec::new();
        while !rest.is_empty() {
            let size = batch_size(&rest, created);
            let later = rest.split_off(size);
            created = match &rest[0].action {
                Action::Create { .. } => created + size,
                _ => 0,
            };
            let failed = self.run_batch(rest, course).await;
            let serious = failed
                .iter()
                .any(|one| one.is_serious() && !one.step.stands_alone);
            failures.extend(failed);
            if serious {
                break;
            }
            rest = later;
        }
        failures
    }

    async fn run_batch(&self, steps: Vec<Step>, course: &mut PlanExecution) -> Vec<Failure> {
        let results = join_all(steps.iter().map(|step| self.act(step, course))).await;
        let mut failures = Vec::new();
        for (step, result) in steps.into_iter().zip(results) {
            match result {
                Ok(Some(done)) => {
                    if let Some(note) = &step.success {
                        self.record(note, &name_of(&done));
                    }
                    course.written.push(done);
                }
                // A precondition failed; the key is requeued once the cache shows the cause.
                Ok(None) => {}
                Err(error) => {
                    if let Some(note) = &step.failure
                        && !is_harmless(&error, &step.action)
                    {
                        self.record(note, &error.to_string());
                    }
                    failures.push(Failure { step, error });
                }
            }
        }
        failures
    }

    /// Returns `None` if a precondition of the step does not hold.
    async fn act(
        &self,
        step: &Step,
        course: &PlanExecution,
    ) -> Result<Option<CompletedWrite>, Error> {
        if let Some(alive) = &step.only_while
            && !self.is_alive(alive).await?
        {
            return Ok(None);
        }
        for search in &step.only_without {
            let there = self.shared.list_raw(&search.collection, &search.params);
            if there.await?.items.iter().any(|object| search.finds(object)) {
                return Ok(None);
            }
        }

        let answer = match &step.action {
            Action::Create { target, object } => {
                self.client.create_raw(target, object.clone()).await?
            }
            Action::Write {
                target,
                form,
                change,
            } => self.write(target, *form, change, course).await?,
            Action::Make {
                target,
                form,
                change,
            } => self.write(target, *form, &change.make(), course).await?,
            Action::Delete {
                target, options, ..
            } => self.client.delete_raw(target, options).await?,
        };
        Ok(Some(CompletedWrite {
            target: step.action.target().clone(),
            is_deletion: matches!(step.action, Action::Delete { .. }),
            answer,
        }))
    }

    async fn is_alive(&self, alive: &LiveOwner) -> Result<bool, Error> {
        let found = self.meta(&alive.target).await?;
        Ok(found.is_some_and(|meta| meta.uid == alive.uid && !meta.is_deleting()))
    }

    /// Reads the live metadata.
    async fn meta(&self, target: &Target) -> Result<Option<Meta>, Error> {
        let Some(bytes) = optional(self.client.get_raw(target).await)? else {
            return Ok(None);
        };
        let meta = Meta::from_bytes(&bytes);
        meta.map(Some)
            .map_err(|error| Error::Malformed(error.to_string()))
    }

    async fn write(
        &self,
        target: &Target,
        form: WriteMode,
        change: &Value,
        course: &PlanExecution,
    ) -> Result<Bytes, Error> {
        match form {
            WriteMode::Merge => {
                let patch = Patch::Merge(change.clone());
                self.client.patch_raw(target, &patch).await
            }
            WriteMode::Strategic => {
                let patch = Patch::Strategic(change.clone());
                self.client.patch_raw(target, &patch).await
            }
            WriteMode::MergeCurrent => {
                let current = self.current(target, course).await?;
                let meta = Meta::from_bytes(&current)
                    .map_err(|error| Error::Malformed(error.to_string()))?;
                let mut change = change.clone();
                change["metadata"]["resourceVersion"] = meta.resource_version.into();
                self.client.patch_raw(target, &Patch::Merge(change)).await
            }
            WriteMode::Put => {
                let current = self.current(target, course).await?;
                let mut object: Value = serde_json::from_slice(&current)
                    .map_err(|error| Error::Malformed(error.to_string()))?;
                json::merge(&mut object, change);
                self.client.update_raw(target, object).await
            }
        }
    }

    /// The object from this execution's last write, or else from the cache as the plan saw it, or else from the API
    /// server.
    async fn current(&self, target: &Target, course: &PlanExecution) -> Result<Bytes, Error> {
        let same = |written: &&CompletedWrite| {
            let other = &written.target;
            other.resource == target.resource
                && other.namespace == target.namespace
                && other.name == target.name
        };
        if let Some(written) = course.written.iter().rev().find(same) {
            return Ok(written.answer.clone());
        }
        let resource = &target.resource;
        let view = self.views.of(target).pop();
        let key = key_of(target);
        if let Some(view) = &view
            && let Some(entry) = view.lister.cache.get(&key)
        {
            // With the newer resourceVersion, a decision based on the older object would be accepted.
            if course.marks.has_changed(view, &key) {
                let why = format!("{} {key} has been modified", resource.resource);
                return Err(Error::Api(Status::new(Reason::Conflict, why)));
            }
            return Ok(entry.object().clone());
        }
        let whole = Target {
            subresource: None,
            ..target.clone()
        };
        self.client.get_raw(&whole).await
    }

    async fn wait_until_seen(&self, written: &CompletedWrite) {
        for expected in self.views.expect(
            &written.target,
            written.is_deletion,
            &written.answer,
            MAX_WAIT,
        ) {
            expected.wait().await;
        }
    }

    /// A conflict means that the cache is stale; no response means that the write may have happened. Either way, wait
    /// for the cache to catch up before the next reconcile.
    async fn wait_after_failure(&self, failure: &Failure) {
        let behind = |reason| {
            let status = failure.error.status();
            status.is_some_and(|status| status.is(reason))
        };
        let outdated = [Reason::Conflict, Reason::NotFound, Reason::AlreadyExists]
            .into_iter()
            .any(behind);
        if !outdated && !failure.error.is_uncertain() {
            return;
        }
        if let Err(error) = self.catch_up(&failure.step.action).await {
            tracing::debug!(%error, "failed to read the live state");
        }
    }

    /// Waits until the cache shows the object, or for a creation the collection, as it is now.
    async fn catch_up(&self, action: &Action) -> Result<(), Error> {
        let target = action.target();
        let Some(view) = self.views.of(target).pop() else {
            return Ok(());
        };
        let collection = Target {
            name: None,
            subresource: None,
            ..target.clone()
        };
        let name = match action {
            Action::Create { object, .. } => object["metadata"]["name"].as_str(),
            Action::Write { .. } | Action::Make { .. } | Action::Delete { .. } => {
                target.name.as_deref()
            }
        };
        let key =
            name.map(|name| ObjectKey::new(target.namespace.clone().unwrap_or_default(), name));
        // If the list is empty, wait for this UID to leave the cache: an object with the same name may be created at
        // once.
        let shown = key
            .as_ref()
            .and_then(|key| Some(view.lister.cache.get(key)?.meta.uid.clone()));
        let params = match name {
            Some(name) => ListParams::fields(format!("metadata.name={name}")),
            None => ListParams::default(),
        };
        let list = self.shared.list_raw(&collection, &params).await?;
        let metas = list
            .items
            .iter()
            .filter_map(|item| Meta::from_bytes(item).ok());
        let revision = metas
            .filter_map(|meta| meta.resource_version.parse().ok())
            .max();
        let sign = match (revision, key, shown) {
            (Some(revision), ..) => Sign::Revision(revision),
            (None, Some(key), Some(uid)) => Sign::Removed(key, uid),
            (None, ..) => return Ok(()),
        };
        Expectation::new(view, sign, MAX_WAIT).wait().await;
        Ok(())
    }

    fn record(&self, note: &EventNote, inserted: &str) {
        let message = note.message.replacen("{}", inserted, 1);
        self.recorder
            .record(note.about.clone(), note.warning, note.reason, message);
    }
}

fn name_of(written: &CompletedWrite) -> Cow<'_, str> {
    match &written.target.name {
        Some(name) => Cow::Borrowed(name),
        None => {
            Meta::from_bytes(&written.answer).map_or(Cow::Borrowed(""), |meta| meta.name.into())
        }
    }
}

/// How many steps can run concurrently: adjacent steps with the same verb and resource. Writes qualify if they are
/// unconditional patches of distinct objects. Creations use slow start (1, 2, 4, ...), so that an exhausted quota
/// rejects one request rather than a hundred.
fn batch_size(steps: &[Step], created: usize) -> usize {
    let first = &steps[0].action;
    let place = |step: &Step| {
        let target = step.action.target();
        (target.namespace.clone(), target.name.clone())
    };
    let mut written = HashSet::from([place(&steps[0])]);
    let mut joins = |step: &Step| match (first, &step.action) {
        (Action::Create { target: a, .. }, Action::Create { target: b, .. })
        | (Action::Delete { target: a, .. }, Action::Delete { target: b, .. }) => {
            a.resource == b.resource
        }
        (
            Action::Write {
                target: a,
                form: WriteMode::Merge | WriteMode::Strategic,
                ..
            },
            Action::Write {
                target: b,
                form: WriteMode::Merge | WriteMode::Strategic,
                ..
            },
        ) => a.resource == b.resource && written.insert(place(step)),
        _ => false,
    };
    let count = 1 + steps[1..].iter().take_while(|step| joins(step)).count();
    match first {
        Action::Create { .. } => count.min(created.max(1)),
        Action::Write { .. } | Action::Delete { .. } => count,
        Action::Make { .. } => 1,
    }
}

/// Whether the failure needs no retry.
fn is_harmless(error: &Error, action: &Action) -> bool {
    match action {
        Action::Delete { .. } => error.is_not_found(),
        Action::Create { .. } => is_namespace_terminating(error),
        Action::Write { .. } | Action::Make { .. } => error.is_not_found(),
    }
}

/// Creation was refused because the namespace is being deleted.
pub fn is_namespace_terminating(error: &Error) -> bool {
    let details = error.status().and_then(|status| status.details.as_deref());
    details.is_some_and(|details| {
        details
            .causes
            .iter()
            .any(|cause| cause.reason == "NamespaceTerminating")
    })
}

#[cfg(test)]
mod tests;
