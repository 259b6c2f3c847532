//! Applies each workload once its dependencies allow, and waits until all are ready.

use std::sync::atomic::Ordering;
use std::time::{Duration, Instant};

use sampan_api::json::Json as _;
use sampan_client::{DeleteOptions, ListParams};
use sampan_volumes_backup_commands as data;
use serde_json::Value;

use super::addresses::is_address;
use super::api::{WORKLOAD_KINDS, counterpart, title};
use super::changes::{Change, Changes};
use super::error::{CommandError, Result};
use super::health::{Health, Observation};
use super::updates::PendingUpdate;
use super::{POLL_INTERVAL, Session, UpOptions};
use crate::model::Condition;
use crate::plan::{Dependency, Plan, Workload, WorkloadKind};

/// A container without a health check is ready for a moment even if it exits at once.
const SETTLE_TIME: Duration = Duration::from_secs(3);

/// A workload that this run has applied.
struct StartedWorkload<'a> {
    workload: &'a Workload,
    is_changed: bool,
    /// `None` until a poll that came after the change.
    health: Option<Health>,
    since: Instant,
    /// It has failed, and only services that can do without it depend on it.
    is_given_up: bool,
}

impl StartedWorkload<'_> {
    fn is_done(&self) -> bool {
        let has_settled = !self.is_changed || self.since.elapsed() >= SETTLE_TIME;
        self.is_given_up || (matches!(self.health, Some(Health::Ready(_))) && has_settled)
    }
}

impl Session {
    pub(super) async fn roll_out(
        &self,
        plan: &Plan,
        changes: &Changes,
        options: &UpOptions,
        mut update: Option<PendingUpdate>,
    ) -> Result<()> {
        self.apply_addresses(plan, changes).await?;
        let began = Instant::now();
        let is_update = update.is_some();
        let mut started: Vec<StartedWorkload<'_>> = Vec::new();
        loop {
            let observation = self.observe(plan, began).await?;
            let is_late = options
                .wait_timeout
                .is_some_and(|timeout| began.elapsed() > timeout);
            let waiting = Vec::from_iter(
                plan.workloads
                    .iter()
                    .filter(|workload| find(&started, &workload.name).is_none()),
            );
            for entry in started.iter_mut().filter(|entry| !entry.is_given_up) {
                if let Some(failure) = self.track(entry, &observation, is_late).await? {
                    let service = observation.subject(entry.workload);
                    self.give_up(entry.workload, service, failure, plan, &waiting)
                        .await?;
                    entry.is_given_up = true;
                }
            }
            if waiting.is_empty() && started.iter().all(StartedWorkload::is_done) {
                // No service has changed, so the new image is that of `run`.
                if let Some(update) = update {
                    self.protect(update, None, options).await?;
                }
                return Ok(());
            }

            let known = started.len();
            for workload in waiting {
                if workload
                    .depends_on
                    .iter()
                    .all(|dependency| is_met(dependency, plan, &started, &observation))
                {
                    let present = counterpart(&observation.controllers, &workload.object);
                    let mut marker = None;
                    if let Some(update) = update.take_if(|update| update.changes(workload)) {
                        marker = Some(self.protect(update, present, options).await?);
                    }
                    let restarts = needs_restart(workload, &started, &observation, options);
                    let applied = self
                        .start(workload, changes, restarts, &observation, options)
                        .await;
                    if let (Err(_), Some(marker)) = (&applied, &marker) {
                        self.abandon_update(marker, present).await;
                    }
                    let is_changed = applied?;
                    if is_update && is_changed {
                        data::request_cluster_backup(
                            &self.admin.cluster.client,
                            &self.admin.dialog,
                        )
                        .await;
                    }
                    started.push(StartedWorkload {
                        workload,
                        is_changed,
                        health: None,
                        since: Instant::now(),
                        is_given_up: false,
                    });
                }
            }

            // Workloads that were as planned have nothing to catch up with.
            let added = &started[known..];
            if !added.is_empty() && added.iter().all(|entry| !entry.is_changed) {
                continue;
            }
            tokio::time::sleep((began.elapsed() / 20).clamp(POLL_INTERVAL / 2, POLL_INTERVAL * 4))
                .await;
        }
    }

    async fn observe(&self, plan: &Plan, began: Instant) -> Result<Observation> {
        let now = k8s_openapi::jiff::Timestamp::now().as_second();
        let mut observation = Observation {
            now,
            began: now.saturating_sub_unsigned(began.elapsed().as_secs()),
            ..Observation::default()
        };
        for dependency in plan
            .workloads
            .iter()
            .chain(&plan.one_off)
            .flat_map(|workload| &workload.depends_on)
        {
            if dependency.condition == Condition::ServiceCompletedSuccessfully {
                observation.awaited.push(dependency.workload.clone());
            }
        }

        // In this order, so that no controller's status is newer than what it owns.
        observation.controllers = self.list_kinds(WORKLOAD_KINDS).await?;
        observation
            .controllers
            .extend(self.list("ReplicaSet").await?);
        observation.pods = self.pods().await?;
        if observation
            .pods
            .iter()
            .any(|pod| pod.text("status.phase") == "Pending")
        {
            observation.warnings = self
                .list_in(
                    "Event",
                    Some(&self.namespace),
                    &ListParams::fields("type=Warning"),
                )
                .await?;
        }
        Ok(observation)
    }

    /// Returns whether the workload has changed or restarts.
    async fn start(
        &self,
        workload: &Workload,
        changes: &Changes,
        restarts: bool,
        observation: &Observation,
        options: &UpOptions,
    ) -> Result<bool> {
        for object in workload
            .supporting
            .iter()
            .filter(|object| !is_address(object))
        {
            self.apply(object, changes.get(&title(object)).copied())
                .await?;
        }
        let present = counterpart(&observation.controllers, &workload.object);
        self.mark_recreation(workload, present, changes, options)
            .await?;

        let mut change = changes.get(&title(&workload.object)).copied();
        if restarts && workload.kind == WorkloadKind::Job {
            change = Some(Change::Replace);
        }
        self.apply(&workload.object, change).await?;
        if restarts {
            for pod in observation.pods_of(workload) {
                let mut deletion = DeleteOptions::default();
                if let Some(seconds) = options.stop_timeout_seconds {
                    // With 0 the Pod would vanish while its container still runs.
                    deletion = deletion.grace_period(seconds.max(1).into());
                }
                self.delete(pod, deletion).await?;
            }
        }
        Ok(restarts || change.is_some())
    }

    /// Reports a workload's progress. Returns the reason if it has failed.
    async fn track(
        &self,
        entry: &mut StartedWorkload<'_>,
        observation: &Observation,
        is_late: bool,
    ) -> Result<Option<String>> {
        for pod in observation.blocking_pods(entry.workload) {
            self.delete(pod, DeleteOptions::default()).await?;
        }

        let health = observation.health(entry.workload);
        if entry.health.as_ref().map(Health::text) != Some(health.text()) {
            let is_changed = entry.is_changed || self.has_undone.load(Ordering::Relaxed);
            let remark = if is_changed { "" } else { " (unchanged)" };
            self.note(&format!(
                "{}: {}{remark}",
                observation.subject(entry.workload),
                health.text()
            ));
        }
        if entry.health.as_ref() != Some(&health) {
            entry.since = Instant::now();
            entry.health = Some(health.clone());
        }
        Ok(match health {
            Health::Failed(text) => Some(text),
            Health::Pending(text, _) if is_late => {
                Some(format!("is not ready within --wait-timeout: {text}"))
            }
            Health::Pending(text, Some(timeout)) if entry.since.elapsed() > timeout => Some(
                format!("is not ready after {} s: {text}", timeout.as_secs()),
            ),
            _ => None,
        })
    }

    /// Explains a failure, and ends the command unless the workload is an optional dependency.
    async fn give_up(
        &self,
        workload: &Workload,
        service: String,
        mut failure: String,
        plan: &Plan,
        waiting: &[&Workload],
    ) -> Result<()> {
        self.explain(workload.object.text("kind"), workload.object.name())
            .await;

        let dependencies = plan
            .workloads
            .iter()
            .chain(&plan.one_off)
            .flat_map(|other| &other.depends_on);
        let needs =
            Vec::from_iter(dependencies.filter(|dependency| dependency.workload == workload.name));
        if !needs.is_empty() && needs.iter().all(|dependency| !dependency.required) {
            self.warn(&format!("the optional service {service} {failure}"));
            return Ok(());
        }
        if !waiting.is_empty() {
            let names = Vec::from_iter(waiting.iter().map(|other| service_name(other)));
            failure.push_str(&format!("; not started or updated: {}", names.join(", ")));
        }
        Err(CommandError::ServiceFailed { service, failure })
    }
}

/// The name of a workload's service, as the file spells it.
pub(super) fn service_name(workload: &Workload) -> &str {
    let own = workload
        .containers
        .iter()
        .find(|container| container.name == workload.name);
    own.map_or(&workload.name, |container| &container.service)
}

fn find<'a>(started: &'a [StartedWorkload<'a>], name: &str) -> Option<&'a StartedWorkload<'a>> {
    started.iter().find(|entry| entry.workload.name == name)
}

/// A dependency that this run leaves out counts as met.
fn is_met(
    dependency: &Dependency,
    plan: &Plan,
    started: &[StartedWorkload<'_>],
    observation: &Observation,
) -> bool {
    match find(started, &dependency.workload) {
        Some(entry) => {
            entry.is_given_up
                || (entry.health.is_some() && observation.satisfies(entry.workload, dependency))
        }
        None => plan
            .workloads
            .iter()
            .all(|workload| workload.name != dependency.workload),
    }
}

fn needs_restart(
    workload: &Workload,
    started: &[StartedWorkload<'_>],
    observation: &Observation,
    options: &UpOptions,
) -> bool {
    let is_named = options.services.is_empty()
        || workload
            .containers
            .iter()
            .any(|container| options.services.contains(&container.service));
    let follows = |dependency: &Dependency| {
        dependency.restart
            && find(started, &dependency.workload).is_some_and(|entry| entry.is_changed)
    };
    // The user may have mended the cause, and the kubelet's next attempt may be minutes away.
    let is_crashing = |pod: &&Value| {
        let mut statuses = pod.list("status.containerStatuses").iter();
        pod.text("status.phase") == "Running"
            && statuses.any(|status| status.int("restartCount") > 0 && !status.has("state.running"))
    };
    // A server with `restart: "no"` is a Job, which ends with a reboot.
    let is_server = !workload.ports.is_empty()
        || !workload.urls.is_empty()
        || workload
            .containers
            .iter()
            .any(|container| container.health_timeout.is_some());
    let has_ended = counterpart(&observation.controllers, &workload.object)
        .is_some_and(|live| live.holds("Complete").is_some());

    (options.force_recreate && is_named)
        || (is_server && has_ended && !observation.awaited.contains(&workload.name))
        || workload.depends_on.iter().any(follows)
        || observation.pods_of(workload).iter().any(is_crashing)
}
