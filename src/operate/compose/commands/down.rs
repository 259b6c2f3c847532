//! `sampan compose down`, and the removal of objects for `up`.

use std::collections::BTreeSet;
use std::path::PathBuf;
use std::time::{Duration, Instant};

use sampan_api::json::Json as _;
use sampan_client::{DeleteOptions, Propagation};
use sampan_message::{Title, command};
use sampan_types::keys;
use sampan_volumes_backup_commands::lacks_trash_space;
use sampan_volumes_backup_core::Volume;
use serde_json::Value;

use super::Session;
use super::api::{
    CLAIM, is_ours, is_workload, label, named_claims, pod_spec, title, uid, workload_of,
};
use super::changes::known_services;
use super::error::{CommandError, Result};
use super::originals::bind_source;
use crate::convert::names;
use crate::model::Project;

/// How long a removal may take beyond the grace period.
const REMOVAL_TIMEOUT: Duration = Duration::from_secs(60);

/// The flags of `down`.
#[derive(Clone, Debug, Default)]
pub struct DownOptions {
    pub services: Vec<String>,
    pub volumes: bool,
    pub timeout_seconds: Option<u32>,
    pub remove_orphans: bool,
    /// The project directory, unless the user named the project.
    pub directory: Option<PathBuf>,
}

impl Session {
    /// Without a `project`, all services stop at once. Returns the lines of the summary.
    pub async fn down(
        &self,
        project: Option<&Project>,
        options: &DownOptions,
    ) -> Result<Vec<String>> {
        let record = self.record().await?;
        if record.is_null() {
            return Ok(vec![format!(
                "Project {} is not in this cluster.",
                self.project_name
            )]);
        }
        if let Some(directory) = &options.directory {
            self.confirm_directory(&record, directory, false).await?;
        }

        if options.volumes && project.is_none() {
            let question = format!(
                "The files of project {} did not load. Move its volumes to the trash anyway?",
                self.project_name
            );
            self.confirm(&question).await?;
        }

        let live = self.live_objects().await?;
        let removed = removed_objects(&live, project, options)?;
        self.remember_images(&super::updates::present_images(&record, &live))
            .await?;
        if options.services.is_empty() {
            let one_offs = self.one_off_objects(None).await?;
            self.remove(&Vec::from_iter(&one_offs), None).await?;
        }
        let (mut workloads, others): (Vec<&Value>, Vec<&Value>) =
            removed.iter().partition(|object| is_workload(object));
        while !workloads.is_empty() {
            let next = next_to_stop(&workloads, project);
            self.remove(&next, options.timeout_seconds).await?;
            workloads.retain(|workload| !next.contains(workload));
        }
        self.remove(&others, None).await?;

        let staying = Vec::from_iter(
            live.iter()
                .filter(|object| is_workload(object) && !removed.contains(object)),
        );
        for workload in staying
            .iter()
            .filter(|workload| is_ours(workload) && options.services.is_empty())
        {
            if project
                .is_some_and(|project| known_services(project).contains(workload_of(workload)))
            {
                self.warn(&format!(
                    "service {} stays, because its profile is not active",
                    workload.name()
                ));
            } else {
                self.warn_of_orphan(workload);
            }
        }
        self.dispose_of_claims(project, options, &removed, &staying)
            .await
    }

    async fn dispose_of_claims(
        &self,
        project: Option<&Project>,
        options: &DownOptions,
        removed: &[&Value],
        staying: &[&Value],
    ) -> Result<Vec<String>> {
        let claims = self.list(CLAIM).await?;
        let volumes = self.volumes(&claims).await?;
        let pods = self.list("Pod").await?;
        let in_use = Vec::from_iter(staying.iter().copied().chain(&pods).flat_map(named_claims));
        let released = Vec::from_iter(removed.iter().copied().flat_map(named_claims));

        let mut discarded = Vec::new();
        let mut going = Vec::new();
        let mut kept = Vec::new();
        for claim in &claims {
            let name = claim.name();
            let is_meant =
                options.volumes && (options.services.is_empty() || released.contains(&name));
            // Another provisioner would delete the data for good.
            let has_trash = !claim.has("spec.volumeName")
                || volumes
                    .iter()
                    .any(|volume| volume.claim.name == name && !volume.is_static);
            let is_unwanted = is_meant && !in_use.contains(&name);
            let goes = is_unwanted && has_trash && is_disposable(claim, project);
            // A bind mount stays, but owners who reset a project empty that by hand.
            if goes || (is_unwanted && bind_source(claim).is_some()) {
                discarded.push(name);
            }
            if goes {
                going.push(claim);
            } else {
                kept.push(name);
            }
        }

        let mut trashed = Vec::from_iter(going.iter().map(|claim| claim.name()));
        let lost = self.confirm_lost_volumes(&volumes, &trashed).await?;
        trashed.retain(|name| !lost.contains(name));
        self.discard(&discarded).await?;
        self.remove(&going, None).await?;

        let mut lines = Vec::new();
        if !lost.is_empty() {
            lines.push(format!("Volumes deleted for good: {}.", Title::list(&lost)));
        }
        if !trashed.is_empty() {
            let titles = trashed.iter().map(|claim| Title::own(claim));
            let restore = titles.fold(
                command!("sampan volume restore"),
                |start, title| command!(start; "{}", title),
            );
            lines.push(format!(
                "Volumes moved to the trash: {}. `{}` brings them back.",
                Title::list(&trashed),
                command!(restore; "-n {}", self.namespace)
            ));
        }
        if !kept.is_empty() {
            lines.push(format!("Volumes kept: {}.", Title::list(&kept)));
        }
        Ok(lines)
    }

    /// Returns those of the claims whose volumes the trash would delete at once. Fails unless the owner accepts that.
    async fn confirm_lost_volumes<'a>(
        &self,
        volumes: &[Volume],
        claims: &[&'a str],
    ) -> Result<Vec<&'a str>> {
        let mut lost = Vec::new();
        for name in claims {
            let Some(volume) = volumes.iter().find(|volume| volume.claim.name == *name) else {
                continue;
            };
            let is_lost = Box::pin(lacks_trash_space(&self.admin, volume)).await;
            if is_lost.map_err(|error| CommandError::TrashSpace(error.into()))? {
                lost.push(*name);
            }
        }
        if lost.is_empty() {
            return Ok(lost);
        }

        let question = format!(
            "The disk is nearly full, so the trash cannot keep {}. Delete that data for good?",
            Title::list(&lost)
        );
        match self.confirm(&question).await {
            Ok(()) => Ok(lost),
            Err(_) => Err(CommandError::VolumesKept),
        }
    }

    /// Deletes objects, and waits until they are gone. A workload outlasts its Pods, so the next run also waits for them.
    pub(super) async fn remove(
        &self,
        objects: &[&Value],
        grace_seconds: Option<u32>,
    ) -> Result<()> {
        for object in objects {
            let mut options = DeleteOptions::default();
            if is_workload(object) {
                self.note(&format!("{}: stopping", object.name()));
                options = options.propagation(Propagation::Foreground);
                // First, because a later deletion can only shorten the grace period.
                self.stop_pods(object, grace_seconds).await?;
            }
            self.delete(object, options).await?;
        }
        for object in objects {
            self.wait_until_gone(object, grace_seconds).await?;
        }
        Ok(())
    }

    /// Returns the Pods of a workload, and deletes them if they get a grace period of their own.
    pub(super) async fn stop_pods(
        &self,
        workload: &Value,
        grace_seconds: Option<u32>,
    ) -> Result<Vec<Value>> {
        let mut pods = self.pods().await?;
        pods.retain(|pod| is_workload(workload) && workload_of(pod) == workload_of(workload));
        if let Some(seconds) = grace_seconds {
            for pod in &pods {
                // With 0 the Pod would vanish while its container still runs.
                self.delete(
                    pod,
                    DeleteOptions::default().grace_period(seconds.max(1).into()),
                )
                .await?;
            }
        }
        Ok(pods)
    }

    pub(super) async fn wait_until_gone(
        &self,
        object: &Value,
        grace_seconds: Option<u32>,
    ) -> Result<()> {
        let own_grace = pod_spec(object)
            .int("terminationGracePeriodSeconds")
            .unsigned_abs();
        let timeout =
            REMOVAL_TIMEOUT + Duration::from_secs(grace_seconds.map_or(own_grace, u64::from));
        let began = Instant::now();
        let mut changes = self.waiter(object.text("kind"), object.name())?;
        while self
            .get(object.text("kind"), object.name())
            .await?
            .is_some_and(|live| uid(&live) == uid(object))
        {
            let pods = self.stop_pods(object, grace_seconds).await?;
            if began.elapsed() > timeout {
                let obstacle = pods.first().unwrap_or(object);
                self.explain(obstacle.text("kind"), obstacle.name()).await;
                return Err(CommandError::StillDeleting(title(obstacle)));
            }
            changes.wait().await;
        }
        if is_workload(object) {
            self.note(&format!("{}: removed", object.name()));
        }
        Ok(())
    }
}

/// What the whole project shares goes with its last workload.
fn removed_objects<'a>(
    live: &'a [Value],
    project: Option<&Project>,
    options: &DownOptions,
) -> Result<Vec<&'a Value>> {
    let mut objects = Vec::from_iter(live.iter().filter(|object| is_ours(object)));
    let deployed = BTreeSet::from_iter(objects.iter().map(|object| workload_of(object).to_owned()));
    let known = project.map_or_else(|| deployed.clone(), known_services);

    let mut selected = BTreeSet::new();
    for service in &options.services {
        let name = names::label(service);
        let has_it = |object: &&&Value| {
            pod_spec(object)
                .list("containers")
                .iter()
                .any(|container| container["name"] == name)
        };
        if let Some(host) = objects
            .iter()
            .find(has_it)
            .filter(|host| workload_of(host) != name)
        {
            return Err(CommandError::SharedPod {
                service: service.clone(),
                host: host.name().to_owned(),
            });
        }
        if !known.contains(&name) && !deployed.contains(&name) {
            return Err(CommandError::NoSuchService(service.clone()));
        }
        selected.insert(name);
    }
    if selected.is_empty() {
        selected = project.map_or(deployed, |project| {
            project
                .services
                .keys()
                .map(|name| names::label(name))
                .collect()
        });
    }

    let goes = |object: &Value| {
        selected.contains(workload_of(object))
            || (options.remove_orphans && !known.contains(workload_of(object)))
    };
    let is_last = objects
        .iter()
        .all(|object| !is_workload(object) || goes(object));
    objects.retain(|object| {
        if workload_of(object).is_empty() {
            is_last
        } else {
            goes(object)
        }
    });
    Ok(objects)
}

/// The workloads on which none of the others depends; never empty.
pub(super) fn next_to_stop<'a>(
    workloads: &[&'a Value],
    project: Option<&Project>,
) -> Vec<&'a Value> {
    let mut needed = BTreeSet::new();
    for (name, service) in project.iter().flat_map(|project| &project.services) {
        if workloads
            .iter()
            .any(|workload| workload_of(workload) == names::label(name))
        {
            needed.extend(service.depends_on.keys().map(|name| names::label(name)));
        }
    }
    let free = Vec::from_iter(
        workloads
            .iter()
            .copied()
            .filter(|workload| !needed.contains(workload_of(workload))),
    );
    if free.is_empty() {
        workloads.to_vec()
    } else {
        free
    }
}

/// Whether `down -v` takes a claim: not a bind mount, an external volume, or one that the file no longer has.
fn is_disposable(claim: &Value, project: Option<&Project>) -> bool {
    let is_declared = |project: &Project| {
        project.volumes.values().any(|volume| {
            !volume.external && claim.annotation(keys::COMPOSE_SOURCE) == Some(&volume.name)
        })
    };
    is_ours(claim)
        && match label(claim, keys::COMPOSE_VOLUME) {
            "anonymous" => true,
            "named" => {
                claim.annotation(keys::COMPOSE_EXTERNAL).is_none()
                    && project.is_none_or(is_declared)
            }
            _ => false,
        }
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use super::*;
    use crate::commands::testing::{STACK, deployed, planned, titles};

    #[test]
    fn dependents_stop_first_and_policies_go_with_the_last_workload() {
        let live = deployed(STACK);
        let project = planned(STACK).0;
        let workloads = Vec::from_iter(live.iter().filter(|object| is_workload(object)));
        assert_eq!(
            titles(&next_to_stop(&workloads, Some(&project))),
            ["Deployment web"]
        );

        for project in [Some(&project), None] {
            let mut options = DownOptions::default();
            assert_eq!(
                removed_objects(&live, project, &options).unwrap().len(),
                live.len()
            );
            options.services.push("web".to_owned());
            let removed = removed_objects(&live, project, &options).unwrap();
            assert_eq!(
                BTreeSet::from_iter(removed.into_iter().map(workload_of)),
                ["web"].into()
            );
            options.services.push("typo".to_owned());
            assert!(removed_objects(&live, project, &options).is_err());
        }
    }

    #[test]
    fn bind_mounts_and_external_volumes_are_never_trashed() {
        let trashed = |yaml: &str| {
            let (project, plan) = planned(yaml);
            let claims = plan
                .claims
                .into_iter()
                .filter(|claim| is_disposable(&claim.object, Some(&project)));
            Vec::from_iter(claims.map(|claim| claim.name))
        };
        assert_eq!(trashed(STACK), ["data"]);
        assert!(trashed(&STACK.replace("data: {}", "data: {external: true}")).is_empty());
    }
}
