//! Creates the project's claims, and takes over Docker's data without sharing it with a running container.

use std::path::Path;
use std::time::{Duration, Instant};

use sampan_client::ObjectKey;
use sampan_diagnose::json::Json as _;
use sampan_volumes::local_storage::SELECTED_NODE;
use sampan_volumes_backup::Volume;
use serde_json::json;

use super::api::{CLAIM, Write, pod_spec};
use super::docker::{DockerState, DockerVolume};
use super::error::{CommandError, Result};
use super::facts::Survey;
use super::images::pulling_node;
use super::{POLL_INTERVAL, Session, UpOptions, refuse};
use crate::plan::{Claim, ClaimSource, Plan};

/// On a claim from its creation until Docker's data is in it, so that an interruption cannot leave it empty.
const AWAITS_COPY: &str = "compose.sampan.io/awaits-copy";
/// On the claim of an external volume, which `down -v` keeps even without the file.
pub(super) const EXTERNAL: &str = "compose.sampan.io/external";
const BIND_TIMEOUT: Duration = Duration::from_secs(90);
/// Paths that hold no app's data, and that containers share by design.
const SYSTEM_PATHS: [&str; 9] = [
    "/dev",
    "/proc",
    "/sys",
    "/run",
    "/var/run",
    "/lib",
    "/usr/lib",
    "/etc/localtime",
    "/etc/timezone",
];

/// A volume of Docker that is to fill a claim.
#[derive(Debug)]
pub(super) struct VolumeCopy {
    pub(super) claim: String,
    pub(super) source: DockerVolume,
}

impl Session {
    /// Fails if Docker uses the project's data, or may do so. Returns what it has for new claims.
    pub(super) async fn check_docker(
        &self,
        plan: &Plan,
        survey: &Survey,
        options: &UpOptions,
    ) -> Result<Vec<VolumeCopy>> {
        let checks_paths = !options.no_docker_check && !writable_paths(plan).is_empty();
        let is_volume = |claim: &&Claim| !matches!(claim.source, ClaimSource::Bind { .. });
        let may_copy = !options.no_copy
            && plan
                .claims
                .iter()
                .filter(is_volume)
                .any(|claim| lacks_data(survey, claim));

        let mut docker = DockerState::default();
        if checks_paths || may_copy {
            let host = options.docker_host.clone();
            match tokio::task::spawn_blocking(move || DockerState::read(host.as_deref())).await? {
                Ok(state) => docker = state,
                Err(error) if options.no_docker_check => {
                    self.warn(&format!("cannot ask Docker for its volumes: {error}"))
                }
                Err(error) => return Err(CommandError::Docker(error)),
            }
        }

        let has_new_claims = plan.claims.iter().any(|claim| lacks_data(survey, claim));
        if !survey.is_at_home() && (checks_paths || may_copy) {
            self.warn("from this machine, it is unknown whether Docker on a node has or uses this project's data");
            if checks_paths && has_new_claims && !options.dry_run {
                self.confirm("Is it certain that no Docker container there uses the bind mounts?")
                    .await?;
            }
        }
        copies(&self.project_name, plan, survey, &docker, options)
    }

    pub(super) async fn confirm_copies(&self, copies: &[VolumeCopy]) -> Result<()> {
        if copies.is_empty() {
            return Ok(());
        }
        for VolumeCopy { source, .. } in copies {
            let readable = source.path.read_dir();
            readable.map_err(|error| CommandError::DockerVolume(source.name.clone(), error))?;
        }
        let names = Vec::from_iter(copies.iter().map(|copy| copy.source.name.as_str())).join(", ");
        self.confirm(&format!("Docker has volumes of this project: {names}. They stay as they are; --no-copy starts empty instead. Copy them?")).await
    }

    /// Creates the claims that are missing, and fills those that have a copy.
    pub(super) async fn create_claims(
        &self,
        plan: &Plan,
        survey: &Survey,
        copies: &[VolumeCopy],
    ) -> Result<()> {
        for claim in plan.claims.iter().filter(|claim| lacks_data(survey, claim)) {
            let copy = copies.iter().find(|copy| copy.claim == claim.name);
            let exists = survey.claim(&claim.name).is_some();
            if !exists {
                self.create_claim(claim, copy.is_some()).await?;
            }
            if let Some(VolumeCopy { source, .. }) = copy {
                self.bind(claim, survey).await?;
                let key = ObjectKey::new(&self.namespace, &claim.name);
                let home = survey.options.home_node.as_deref().unwrap_or_default();
                let copied = self
                    .operator
                    .fill_from_directory(&key, home, &source.path)
                    .await;
                copied.map_err(|error| CommandError::Copy(source.name.clone(), error.into()))?;
                self.note(&format!(
                    "volume {}: copied from Docker's {}",
                    claim.name, source.name
                ));
            }
            if exists || copy.is_some() {
                self.annotate(CLAIM, &claim.name, AWAITS_COPY, None).await?;
            }
        }
        Ok(())
    }

    async fn create_claim(&self, claim: &Claim, awaits_copy: bool) -> Result<()> {
        if let Some(volume) = &claim.volume {
            match self.get("PersistentVolume", volume.name()).await? {
                None => drop(self.write(Write::Create, volume).await?),
                // It has outlived an earlier claim of this name, and may be the replicated copy by now.
                Some(_) => {
                    let unbound = json!({"claimRef": {"uid": null, "resourceVersion": null}});
                    let patch = json!({"kind": "PersistentVolume", "metadata": {"name": volume.name()}, "spec": unbound});
                    self.write(Write::Merge, &patch).await?;
                }
            }
        }

        let mut object = claim.object.clone();
        for (key, is_set) in [(AWAITS_COPY, awaits_copy), (EXTERNAL, is_external(claim))] {
            if is_set {
                object["metadata"]["annotations"][key] = "true".into();
            }
        }
        self.write(Write::Create, &object).await.map(drop)
    }

    /// Gets a claim its volume without a Pod, by choosing the node as the scheduler would.
    pub(super) async fn bind(&self, claim: &Claim, survey: &Survey) -> Result<()> {
        let began = Instant::now();
        while began.elapsed() < BIND_TIMEOUT {
            let live = self.get(CLAIM, &claim.name).await?.unwrap_or_default();
            // A claim is Lost in the middle of a conversion.
            if ["Bound", "Lost"].contains(&live.text("status.phase")) {
                return Ok(());
            }
            if claim.volume.is_none() && live.annotation(SELECTED_NODE).is_none() {
                self.annotate(
                    CLAIM,
                    &claim.name,
                    SELECTED_NODE,
                    Some(pulling_node(survey)?),
                )
                .await?;
            }
            tokio::time::sleep(POLL_INTERVAL).await;
        }
        self.explain("pvc", &claim.name).await;
        Err(CommandError::Unbound(claim.name.clone()))
    }
}

fn is_external(claim: &Claim) -> bool {
    matches!(claim.source, ClaimSource::Named { external: true, .. })
}

fn lacks_data(survey: &Survey, claim: &Claim) -> bool {
    survey
        .claim(&claim.name)
        .is_none_or(|live| live.annotation(AWAITS_COPY).is_some())
}

/// The paths on the home node to which the plan's services write data.
pub(super) fn writable_paths(plan: &Plan) -> Vec<&Path> {
    let mut paths = Vec::new();
    for claim in &plan.claims {
        if let ClaimSource::Bind { path } = &claim.source {
            paths.push(path.as_path());
        }
    }
    for workload in &plan.workloads {
        let spec = pod_spec(&workload.object);
        let mounts = spec
            .list("containers")
            .iter()
            .flat_map(|container| container.list("volumeMounts"));
        for mount in mounts.filter(|mount| mount["readOnly"] != true) {
            let volume = spec
                .list("volumes")
                .iter()
                .find(|volume| volume["name"] == mount["name"]);
            let path = volume
                .and_then(|volume| volume.at("hostPath.path").as_str())
                .map(Path::new);
            paths.extend(path.filter(|path| {
                path.parent().is_some()
                    && !SYSTEM_PATHS.iter().any(|system| path.starts_with(system))
            }));
        }
    }
    paths
}

fn copies(
    project: &str,
    plan: &Plan,
    survey: &Survey,
    docker: &DockerState,
    options: &UpOptions,
) -> Result<Vec<VolumeCopy>> {
    let in_use = |what: &str, user: &str| {
        format!(
            "the running Docker container {user} uses {what}; stop it first, as with `docker compose stop`"
        )
    };
    let mut refusals = Vec::new();
    if survey.is_at_home() && !options.no_docker_check {
        for path in writable_paths(plan) {
            refusals.extend(
                docker
                    .user_of(path)
                    .map(|user| in_use(&path.to_string_lossy(), user)),
            );
        }
    }

    let mut copies = Vec::new();
    for claim in plan
        .claims
        .iter()
        .filter(|claim| !options.no_copy && lacks_data(survey, claim))
    {
        let name = &claim.name;
        let Some(source) = docker.volume_for(project, &claim.source) else {
            if survey.claim(name).is_some() {
                refusals.push(format!("the copy into claim {name} was interrupted, and Docker's volume is not found; --no-copy goes on without it"));
            } else if is_external(claim) {
                refusals.push(format!("the external volume {name} exists neither as a claim nor in Docker; --no-copy creates an empty one"));
            }
            continue;
        };
        let what = format!("the volume {}", source.name);
        if let Some(user) = docker.user_of(&source.path) {
            refusals.push(in_use(&what, user));
        } else if !source.is_plain || !survey.is_at_home() {
            refusals.push(format!("Docker has {what}, but only a plain local volume on the project's node can be copied; --no-copy starts empty"));
        }
        copies.push(VolumeCopy {
            claim: name.clone(),
            source,
        });
    }
    refuse(&refusals)?;
    Ok(copies)
}

/// Why the plan would not find the data where it is. `volumes` are those of the project.
pub(super) fn misplaced_data(plan: &Plan, survey: &Survey, volumes: &[Volume]) -> Vec<String> {
    let mut refusals = Vec::new();
    for Claim { name, .. } in &plan.claims {
        if survey.claim(name).is_some_and(|live| live.is_deleting()) {
            refusals.push(format!(
                "claim {name} is being deleted; run `sampan compose down` to let it go"
            ));
        }
        let directory = volumes
            .iter()
            .find(|volume| volume.claim.name == *name && volume.is_static);
        if let Some(Volume { node, path, .. }) = directory
            && Some(node) != survey.options.home_node.as_ref()
        {
            refusals.push(format!(
                "{} is on node {node}; use --node {node}",
                path.display()
            ));
        }
    }
    refusals
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::commands::testing::{STACK, planned};

    fn docker(state: &str, source: &str, is_writable: bool) -> DockerState {
        let state = json!({
            "containers": [{"Names": ["/old"], "State": state, "Labels": null, "Mounts": [{"Source": source, "RW": is_writable}]}],
            "volumes": [{"Name": "app_data", "Driver": "local", "Mountpoint": "/docker/app_data", "Options": null}],
        });
        serde_json::from_value(state).expect("the format is Docker's")
    }

    /// The number of copies, or `None` for a refusal.
    fn check(docker: &DockerState, claims: &[serde_json::Value]) -> Option<usize> {
        let mut survey = Survey {
            local_nodes: vec!["pi".to_owned()],
            claims: claims.to_vec(),
            ..Survey::default()
        };
        survey.options.home_node = Some("pi".to_owned());
        Some(
            copies(
                "app",
                &planned(STACK).1,
                &survey,
                docker,
                &UpOptions::default(),
            )
            .ok()?
            .len(),
        )
    }

    #[test]
    fn data_of_a_running_container_is_refused() {
        for (state, source, is_writable, expected) in [
            ("running", "/srv/app/files", false, None),
            ("paused", "/srv/app/files/db", true, None),
            ("running", "/srv", true, None),
            ("running", "/docker/app_data", true, None),
            ("running", "/srv", false, Some(1)),
            ("running", "/", true, Some(1)),
            ("running", "", true, Some(1)),
            ("running", "/srv/app/files2", true, Some(1)),
            ("exited", "/srv/app/files", true, Some(1)),
        ] {
            assert_eq!(
                check(&docker(state, source, is_writable), &[]),
                expected,
                "{state} {source}"
            );
        }
    }

    #[test]
    fn a_copy_is_repeated_only_if_it_was_interrupted() {
        let docker = docker("exited", "/", true);
        let interrupted = [
            json!({"metadata": {"name": "data", "annotations": {"compose.sampan.io/awaits-copy": "true"}}}),
        ];
        assert_eq!(
            check(&docker, &[json!({"metadata": {"name": "data"}})]),
            Some(0)
        );
        assert_eq!(check(&docker, &interrupted), Some(1));
        assert_eq!(check(&DockerState::default(), &interrupted), None);
    }
}
