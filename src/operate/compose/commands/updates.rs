//! The snapshot of a project's volumes before `up` changes an image, and `sampan compose undo`.

mod definitions;

use std::sync::atomic::Ordering;

use sampan_api::json::Json as _;
use sampan_client::ObjectKey;
use sampan_message::command;
use sampan_types::app::AppKind;
use sampan_types::keys;
use sampan_volumes_backup_commands::{
    self as data, AppContents, ConfirmedUndo, DataChoice, Protection, RestoreRequest, UndoRequest,
};
use sampan_volumes_backup_core::Volume;
use sampan_volumes_backup_core::update::record::Update;
use sampan_volumes_backup_core::update::saved::{ProjectHistory, SavedSet, Services};
use sampan_volumes_backup_core::update::undo::UndoPlan;
use sampan_volumes_backup_core::update::workload::{self, Images};
use sampan_volumes_backup_core::update::{ContainerImage, max_pause};
use serde_json::Value;

use super::api::{CLAIM, counterpart, is_ours, is_workload};
use super::error::{CommandError, Result};
use super::facts::Survey;
use super::lifecycle::is_stopped;
use super::update_marker::UpdateMarker;
use super::{Session, StartOptions, UpOptions, run};
use crate::model::Project;
use crate::plan::{Plan, Workload};

/// An update whose snapshot is yet to be taken.
pub(super) struct PendingUpdate {
    volumes: Vec<Volume>,
    before: Images,
    after: Images,
    /// As they were before this command wrote anything.
    services: Services,
    /// The claims that this command creates. A directory or a copy of Docker's volume has data from the start.
    new_claims: Vec<ObjectKey>,
}

impl PendingUpdate {
    /// Whether the workload gets another image. A new service may bring the migration.
    pub(super) fn changes(&self, planned: &Workload) -> bool {
        let images = workload::images([&planned.object]);
        images
            .iter()
            .any(|(key, new)| self.before.get(key).is_none_or(|old| !old.is_same(new)))
    }
}

/// The images that last ran on the project's data.
pub(super) fn present_images(record: &Value, live: &[Value]) -> Images {
    let lines = record
        .annotation(keys::COMPOSE_LAST_IMAGES)
        .unwrap_or_default()
        .lines();
    let recorded = lines.filter_map(|line| line.split_once('='));
    let mut images = Images::from_iter(
        recorded.map(|(key, name)| (key.to_owned(), ContainerImage::named(name))),
    );
    images.extend(workload::images(
        live.iter()
            .filter(|object| is_workload(object) && is_ours(object)),
    ));
    images
}

/// Warnings for the services that last ran as servers, and now become Jobs only by a guess.
pub(super) fn former_servers(project: &Project, plan: &Plan, present: &Images) -> Vec<String> {
    let was_server = |name: &str| {
        let mut workloads = present.keys().filter_map(|key| key.rsplit_once('/'));
        workloads.any(|(workload, _)| {
            workload
                .split_once('/')
                .is_some_and(|(kind, own)| kind != "Job" && own == name)
        })
    };
    let is_guess = |planned: &Workload| {
        let mut services = planned
            .containers
            .iter()
            .filter_map(|own| project.services.get(&own.service));
        services.all(|service| service.restart.is_none() && service.deploy.restart_policy.is_none())
    };
    let jobs = plan
        .workloads
        .iter()
        .filter(|planned| planned.object["kind"] == "Job");
    jobs.filter(|planned| was_server(&planned.name) && is_guess(planned))
        .map(|planned| format!(
            "service {} was kept running until now, and becomes a task that may stay down once it exits; `restart: always` keeps it running",
            planned.name
        ))
        .collect()
}

pub(super) fn image_lines(images: &Images) -> String {
    let lines = images
        .iter()
        .map(|(key, image)| format!("{key}={}\n", image.name));
    lines.collect()
}

fn describe(protection: Protection) -> String {
    let undo = command!("sampan compose undo");
    match protection {
        Protection::Whole => {
            format!("there is a snapshot of the volumes; `{undo}` returns to it")
        }
        Protection::LaterAttempt => {
            format!(
                "this version may have run on the data before; `{undo}` shows the snapshots of then and of now"
            )
        }
        Protection::Rollback => {
            format!(
                "only the images go back; `{undo}` also brings back the data from before the update"
            )
        }
        Protection::Unknown => {
            format!("a node has confirmed no new snapshot, so `{undo}` may return to an older one")
        }
    }
}

/// Whether a container gets another version. One that is new does if the project has only other versions of its program.
fn is_new_version(before: &Images, key: &str, new: &ContainerImage) -> bool {
    match before.get(key) {
        Some(old) => !old.is_same(new),
        None => {
            before.values().any(|old| old.shares_repository(new))
                && before.values().all(|old| !old.is_same(new))
        }
    }
}

fn has_one_pod(workload: &Value) -> bool {
    workload["spec"]["replicas"] == 1 || workload["status"]["active"] == 1
}

pub(super) fn image_ids(workload: &Value) -> &str {
    workload
        .at("spec.template")
        .annotation(keys::COMPOSE_IMAGE_IDS)
        .unwrap_or_default()
}

/// Gives a planned workload the images that an undo has brought back, in place of the undone ones. Returns whether it had any.
fn keep_undone(object: &mut Value, undone: &str, present: &Images) -> bool {
    let ids = image_ids(object).to_owned();
    workload::set_images(object, |key, planned| {
        undone.lines().find_map(|line| {
            let mut words = line.split(' ');
            let earlier = words.next()?;
            let is_undone = words.next()? == planned
                && (planned.contains('@') || words.all(|id| ids.contains(id)));
            let still_runs = match present.get(key) {
                Some(image) => image.name == earlier,
                None => present.values().any(|image| image.name == earlier),
            };
            (is_undone && still_runs).then(|| earlier.to_owned())
        })
    })
}

/// The lines of [`keys::COMPOSE_UNDONE`] that pass from the `present` image to the `earlier` one that replaces it.
fn inherit_undone(undone: &str, present: &str, earlier: &str) -> Vec<String> {
    let lines = undone.lines().filter_map(|line| line.split_once(' '));
    lines
        .filter(|(kept, skipped)| *kept == present && skipped.split(' ').next() != Some(earlier))
        .map(|(_, skipped)| format!("{earlier} {skipped}"))
        .collect()
}

/// The services of an undo for which `up` goes on skipping an update that an earlier undo took back.
fn undone_before<'a>(record: &Value, live: &[Value], plan: &'a UndoPlan) -> Vec<&'a str> {
    let undone = record.annotation(keys::COMPOSE_UNDONE).unwrap_or_default();
    let images = present_images(record, live);
    let inheriting = plan.images.iter().filter(|(key, revert)| {
        images.get(*key).is_some_and(|present| {
            !inherit_undone(undone, &present.name, &revert.reference()).is_empty()
        })
    });
    inheriting
        .map(|(key, _)| workload::name_of(workload::of_key(key)))
        .collect()
}

impl Session {
    /// Takes the updates out of the plan that were undone.
    pub(super) fn skip_undone(&self, plan: &mut Plan, record: &Value, live: &[Value]) {
        let undone = record.annotation(keys::COMPOSE_UNDONE).unwrap_or_default();
        let present = present_images(record, live);
        let history = ProjectHistory::of(live);
        for planned in plan.workloads.iter_mut().chain(&mut plan.one_off) {
            if keep_undone(&mut planned.object, undone, &present) {
                definitions::keep_restored(planned, &history);
                self.warn(&format!(
                    "service {} keeps its earlier image, mounts, variables and command, because this update was undone; `{}` repeats it",
                    planned.name,
                    command!("sampan compose up --update-again")
                ));
            }
        }
    }

    /// `None` unless an image changes and a volume gets a snapshot. Fails for what cannot be protected, unless the owner insists.
    pub(super) async fn plan_update(
        &self,
        project: &Project,
        plan: &Plan,
        survey: &Survey,
        live: &[Value],
        options: &UpOptions,
    ) -> Result<Option<PendingUpdate>> {
        let before = present_images(&survey.record, live);
        let mut after = workload::images(plan.workloads.iter().map(|planned| &planned.object));
        let mut is_update = after
            .iter()
            .any(|(key, new)| is_new_version(&before, key, new));
        if let Some(copy) = &plan.one_off {
            let mut images = workload::images([&run::pod(copy, &copy.name)]);
            let deployed = run::deployed_versions(project, copy, &before);
            images.retain(|_, new| {
                !deployed.is_empty() && deployed.iter().all(|old| !old.is_same(new))
            });
            is_update |= !images.is_empty();
            after.extend(images);
        }
        // Only a node can tell the versions of an import apart, and it copies only the service's own volumes.
        let mut reimported = Vec::from_iter(plan.workloads.iter().filter(|planned| {
            counterpart(live, &planned.object).is_some_and(|present| {
                image_ids(present) != image_ids(&planned.object)
                    && workload::images([present]) == workload::images([&planned.object])
            })
        }));
        reimported.extend(plan.one_off.iter().filter(|copy| {
            let names = |object| Vec::from_iter(workload::images([object]).into_values());
            live.iter().any(|present| {
                is_workload(present)
                    && names(present) == names(&copy.object)
                    && image_ids(present) != image_ids(&copy.object)
            })
        }));
        let bound = survey
            .claims
            .iter()
            .filter(|claim| claim.text("status.phase") == "Bound");
        let claims =
            Vec::from_iter(bound.map(|claim| ObjectKey::new(&self.namespace, claim.name())));
        if claims.is_empty() || (!is_update && reimported.is_empty()) {
            return Ok(None);
        }

        let (volumes, mut obstacles) =
            data::protectable(&self.admin.cluster, &self.admin.tasks, &claims).await;
        for planned in reimported {
            if volumes
                .iter()
                .any(|volume| !planned.claims.contains(&volume.claim.name))
            {
                obstacles.push(format!("the new image of {} has the name of the old one; give each version its own tag", planned.name));
            }
        }
        self.confirm_unprotected(&obstacles, options).await?;
        if !options.dry_run {
            data::report_unprotected(&self.admin.cluster, &claims, &obstacles).await;
        }
        let new_claims = plan
            .claims
            .iter()
            .filter(|claim| survey.claim(&claim.name).is_none());
        Ok((is_update && !volumes.is_empty()).then(|| PendingUpdate {
            volumes,
            before,
            after,
            services: ProjectHistory::of(live).present,
            new_claims: new_claims
                .map(|claim| ObjectKey::new(&self.namespace, &claim.name))
                .collect(),
        }))
    }

    async fn confirm_unprotected(&self, obstacles: &[String], options: &UpOptions) -> Result<()> {
        for obstacle in obstacles {
            self.warn(&format!("this update cannot be undone: {obstacle}"));
        }
        if obstacles.is_empty() || options.dry_run {
            return Ok(());
        }
        if !options.may_ask && !self.has_snapshots_before_updates().await? {
            return Ok(());
        }
        // Without a terminal and without --yes. The question would read the input of the script.
        if !options.may_ask && options.newer_data == DataChoice::Refuse {
            return Err(CommandError::Unconfirmed(
                "the old version stays, because this update could not be undone; --yes updates all the same".into(),
            ));
        }
        self.confirm("Update anyway?").await
    }

    /// Whether backups are set up so that an update of this project can be undone.
    async fn has_snapshots_before_updates(&self) -> Result<bool> {
        let volumes = self.volumes(&self.list(CLAIM).await?).await?;
        Ok(volumes.iter().any(|volume| max_pause(volume).is_some()))
    }

    /// Takes the snapshot when the first workload is due for its new image. Its only Pod would stop now in any case, and does so first.
    /// No other command can withdraw the update after this.
    pub(super) async fn protect(
        &self,
        mut update: PendingUpdate,
        present: Option<&Value>,
        options: &UpOptions,
    ) -> Result<UpdateMarker> {
        self.withdraw_interrupted_update().await?;
        // One that has no volume yet is empty, and needs no snapshot.
        let (filled, _) =
            data::protectable(&self.admin.cluster, &self.admin.tasks, &update.new_claims).await;
        update.volumes.extend(filled);
        Box::pin(self.admin.prepare_update(&update.volumes)).await;

        let single = present.filter(|present| has_one_pod(present));
        let mut stopping = Vec::new();
        if let Some(present) = single {
            stopping = self.stop_pods(present, None).await?;
            self.note(&format!("{}: stopping", present.name()));
            self.scale(present, 0).await?;
        }
        let protected = async {
            if let Some(present) = single {
                // Its controller may have made another since the first list.
                stopping.extend(self.stop_pods(present, None).await?);
                for pod in stopping.iter().filter(|pod| !super::api::has_finished(pod)) {
                    self.wait_until_gone(pod, None).await?;
                }
            }
            let record = Update::new(update.before.clone(), update.after);
            let marker = UpdateMarker::new(&record.id, &update.before);
            self.set_marker(&marker).await?;
            let failures = data::protect(&self.admin.tasks, &update.volumes, &record).await;
            if let Err(declined) = self.confirm_unprotected(&failures, options).await {
                if let Err(error) = self.withdraw_update(&marker).await {
                    self.warn(&error.to_string());
                }
                return Err(declined);
            }
            let mut protection = None;
            if failures.is_empty() {
                protection =
                    Some(data::protection(&self.admin.tasks, &update.volumes, &record.id).await);
            }
            self.save(SavedSet::Update(&record.id), &update.services)
                .await?;
            self.commit_update(&marker).await?;
            let claims = Vec::from_iter(update.volumes.iter().map(|volume| volume.claim.clone()));
            data::report_unprotected(&self.admin.cluster, &claims, &failures).await;
            if let Some(protection) = protection {
                self.note(&describe(protection));
            }
            Ok(marker)
        }
        .await;
        if let Some(present) = single.filter(|_| protected.is_err()) {
            self.scale(present, 1).await?;
        }
        protected
    }

    /// Takes back [`Self::protect`] if the new image cannot be applied.
    pub(super) async fn abandon_update(&self, marker: &UpdateMarker, present: Option<&Value>) {
        self.restore_marker(marker).await;
        if let Some(present) = present.filter(|present| has_one_pod(present))
            && let Err(error) = self.scale(present, 1).await
        {
            self.warn(&format!("{} stays stopped: {error}", present.name()));
        }
    }

    /// Records the images and the services for the time that their workloads do not exist.
    pub(super) async fn remember_images(&self, images: &Images) -> Result<()> {
        self.remember_services().await?;
        self.record_images(images).await
    }

    async fn record_images(&self, images: &Images) -> Result<()> {
        let lines = image_lines(images);
        self.annotate(
            "Namespace",
            &self.namespace,
            keys::COMPOSE_LAST_IMAGES,
            Some(&lines),
        )
        .await
    }

    async fn confirmed_record(&self, project: Option<&Project>) -> Result<Value> {
        let record = self.record().await?;
        if record.is_null() {
            return Err(CommandError::NotCreated);
        }
        if let Some(project) = project {
            self.confirm_directory(&record, &project.directory, false)
                .await?;
        }
        Ok(record)
    }

    /// The project's workloads and volumes.
    pub async fn app(&self) -> Result<AppContents> {
        let all = self
            .admin
            .cluster
            .apps(&self.namespace)
            .await
            .map_err(|error| CommandError::Undo(error.into()))?;
        all.into_iter()
            .find(|found| found.app.kind == AppKind::ComposeProject)
            .ok_or(CommandError::NotCreated)
    }

    /// `sampan compose restore`. Returns the lines of the summary.
    pub async fn restore(
        &self,
        project: Option<&Project>,
        request: &RestoreRequest,
    ) -> Result<Vec<String>> {
        self.confirmed_record(project).await?;
        // Other services get a new Pod by themselves.
        let mut jobs = self.workloads().await?;
        jobs.retain(|workload| {
            workload["kind"] == "Job" && has_one_pod(workload) && !request.only_files
        });
        let restored = data::restore_app(&self.admin, &self.app().await?, request).await;
        let summary = restored.map_err(|error| CommandError::Undo(error.into()))?;
        if !jobs.is_empty() {
            let options = StartOptions {
                services: jobs.iter().map(|job| job.name().to_owned()).collect(),
                no_deps: true,
                ..StartOptions::default()
            };
            self.start_services(project, &options)
                .await
                .map_err(after_exchange)?;
        }
        Ok(summary)
    }

    /// `sampan compose undo`. Returns the lines of the summary.
    pub async fn undo(
        &self,
        project: Option<&Project>,
        request: UndoRequest,
    ) -> Result<Vec<String>> {
        self.confirmed_record(project).await?;
        self.withdraw_interrupted_update().await?;
        loop {
            let confirmed = data::confirm_undo(&self.admin, &request).await;
            let Some(confirmed) = confirmed.map_err(|error| CommandError::Undo(error.into()))?
            else {
                return Ok(vec![format!(
                    "If a service is stopped, `{}` starts it.",
                    command!("sampan compose start")
                )]);
            };
            let summary = confirmed.summary.clone();
            let is_last = !confirmed.precedes_request;
            self.execute_undo(project, &request, confirmed).await?;
            if is_last {
                return Ok(vec![summary]);
            }
            self.note(&summary);
        }
    }

    async fn execute_undo(
        &self,
        project: Option<&Project>,
        request: &UndoRequest,
        confirmed: ConfirmedUndo,
    ) -> Result<()> {
        let record = self.record().await?;
        let mut live = self.workloads().await?;
        let plan = confirmed.plan.clone();
        // Some services may have gone back before an interruption.
        if !confirmed.is_resumed {
            self.remember_undo(&plan, &undone_before(&record, &live, &plan))
                .await?;
        }
        let images = self.record_undo(&record, &live, &plan).await?;
        // After an interruption, nothing tells which services the undo itself has stopped.
        let starts_all = confirmed.is_resumed;
        live.retain(|workload| {
            !starts_all && !is_stopped(workload) && workload.holds("Complete").is_none()
        });
        self.has_undone.store(true, Ordering::Relaxed);
        let options = StartOptions {
            services: live
                .iter()
                .map(|workload| workload.name().to_owned())
                .collect(),
            no_deps: true,
            ..StartOptions::default()
        };
        let mut started = Ok(());
        let start = async || {
            started = self.record_images(&images).await;
            if started.is_ok() {
                started = self.remember_restored(&plan).await;
            }
            if started.is_ok() && (starts_all || !live.is_empty()) {
                let services = self.start_services(project, &options).await;
                started = services.map_err(after_exchange);
            }
        };
        let undone = data::undo(&self.admin, request, confirmed, start).await;
        undone.map_err(|error| CommandError::Undo(error.into()))?;
        started
    }

    /// Comes first, since a line counts only while its earlier image runs. Returns the project's images after the undo.
    async fn record_undo(&self, record: &Value, live: &[Value], plan: &UndoPlan) -> Result<Images> {
        let mut images = present_images(record, live);
        let undone = record.annotation(keys::COMPOSE_UNDONE).unwrap_or_default();
        let in_force = undone.lines().filter(|line| {
            images
                .values()
                .any(|image| line.split(' ').next() == Some(&image.name))
        });
        let mut lines = std::collections::BTreeSet::from_iter(in_force.map(str::to_owned));
        for (key, revert) in &plan.images {
            if let Some(present) = images.get(key) {
                lines.extend(inherit_undone(undone, &present.name, &revert.reference()));
            }
            lines.insert(format!(
                "{} {} {}",
                revert.reference(),
                revert.from.name,
                revert.from.id
            ));
            // The Pod of a `run` is no service.
            if !key.starts_with("Pod/") {
                images.insert(key.clone(), ContainerImage::named(&revert.reference()));
            }
        }
        let text = Vec::from_iter(lines).join("\n");
        self.annotate(
            "Namespace",
            &self.namespace,
            keys::COMPOSE_UNDONE,
            Some(&text),
        )
        .await?;
        Ok(images)
    }
}

/// The error of `up` says that nothing was rolled back, which is false after an undo or a restore.
fn after_exchange(error: CommandError) -> CommandError {
    match error {
        CommandError::ServiceFailed { service, failure } => {
            CommandError::FailedAfterExchange { service, failure }
        }
        other => other,
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn a_server_that_becomes_a_job_by_a_guess_is_named() {
        for (kind, restart, count) in [
            ("Deployment", "", 1),
            ("Job", "", 0),
            ("Deployment", "restart: 'no'", 0),
        ] {
            let (project, plan) = crate::commands::testing::planned(&format!(
                "services: {{web: {{image: a, restart: always, depends_on: [worker]}}, worker: {{image: a, command: work, {restart}}}}}"
            ));
            let present =
                Images::from([(format!("{kind}/worker/worker"), ContainerImage::named("a"))]);
            assert_eq!(
                former_servers(&project, &plan, &present).len(),
                count,
                "{kind} {restart}"
            );
        }
    }

    #[test]
    fn a_further_undo_still_skips_what_was_undone() {
        let undone = "app@3 app@4 id\ndb@1 db@2 id";
        assert_eq!(inherit_undone(undone, "app@3", "app@1"), ["app@1 app@4 id"]);
        assert!(
            inherit_undone(undone, "app@3", "app@4").is_empty(),
            "a redo"
        );
    }

    #[test]
    fn up_skips_only_the_version_that_was_undone() {
        let undone = "app@sha256:1 app@sha256:2 \nsha256:a built sha256:b";
        for (present, planned, id, expected) in [
            ("app@sha256:1", "app@sha256:2", "", "app@sha256:1"),
            ("app@sha256:1", "app@sha256:3", "", "app@sha256:3"),
            ("app@sha256:2", "app@sha256:2", "", "app@sha256:2"),
            ("sha256:a", "built", "sha256:b", "sha256:a"),
            ("sha256:a", "built", "sha256:c", "built"),
        ] {
            let record = json!({"metadata": {"annotations": {keys::COMPOSE_LAST_IMAGES: format!("Job/web/web={present}\n")}}});
            let template = json!({"metadata": {"annotations": {keys::COMPOSE_IMAGE_IDS: id}}, "spec": {"containers": [{"name": "web", "image": planned}]}});
            let mut job =
                json!({"kind": "Job", "metadata": {"name": "web"}, "spec": {"template": template}});
            keep_undone(&mut job, undone, &present_images(&record, &[]));
            assert_eq!(workload::images([&job])["Job/web/web"].name, expected);
        }
    }
}
