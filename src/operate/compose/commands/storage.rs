//! Creates the project's claims, and fills them from Docker's volumes.

use std::fs::Metadata;
use std::io;
use std::path::Path;
use std::time::{Duration, Instant};

use sampan_api::json::Json as _;
use sampan_client::ObjectKey;
use sampan_client::volume_claims::SELECTED_NODE;
use sampan_message::{Title, command};
use sampan_types::keys;
use sampan_volumes_backup_commands as data;
use sampan_volumes_backup_core::Volume;
use serde_json::{Value, json};

use super::api::{CLAIM, Write, named_claims, pod_spec, title};
use super::docker::DockerVolume;
use super::docker_volumes::Fingerprint;
use super::error::{CommandError, Result};
use super::facts::Survey;
use super::images::pulling_node;
use super::{Session, refuse};
use crate::plan::{Claim, ClaimSource, Plan};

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
    /// Creates the claims that are missing, and fills those that have a copy. `users` are the workloads that mount these.
    pub(super) async fn create_claims(
        &self,
        plan: &Plan,
        survey: &Survey,
        copies: &[VolumeCopy],
        users: &[&Value],
    ) -> Result<()> {
        let copy_for = |claim: &Claim| copies.iter().find(|copy| copy.claim == claim.name);
        // All are marked first, so that an interruption cannot leave the app with a mix of Docker's data and ours.
        for claim in &plan.claims {
            let has_copy = copy_for(claim).is_some();
            if survey.claim(&claim.name).is_none() {
                self.create_claim(claim, has_copy).await?;
            } else if has_copy || lacks_data(survey, claim) {
                self.annotate(
                    CLAIM,
                    &claim.name,
                    keys::COMPOSE_AWAITS_COPY,
                    has_copy.then_some("true"),
                )
                .await?;
            }
        }
        self.record_real_paths(plan, survey).await?;
        self.remove(users, None).await?;
        for claim in &plan.claims {
            if let Some(copy) = copy_for(claim) {
                self.fill(claim, &copy.source, survey).await?;
            }
        }
        Ok(())
    }

    async fn fill(&self, claim: &Claim, source: &DockerVolume, survey: &Survey) -> Result<()> {
        let name = &claim.name;
        self.bind(claim, survey).await?;
        let path = source.path.clone();
        let fingerprint = tokio::task::spawn_blocking(move || Fingerprint::of(&path)).await?;
        let fingerprint =
            fingerprint.map_err(|error| CommandError::Copy(source.name.clone(), error.into()))?;

        let key = ObjectKey::new(&self.namespace, name);
        let home = survey.options.home_node.as_deref().unwrap_or_default();
        let copied = data::fill_from_directory(
            &self.admin.cluster,
            &self.admin.dialog,
            &key,
            home,
            &source.path,
        )
        .await;
        let replaced =
            copied.map_err(|error| CommandError::Copy(source.name.clone(), error.into()))?;
        self.note(&format!(
            "volume {name}: copied from Docker's {}",
            source.name,
            name = Title::own(name)
        ));
        if let Some(path) = replaced {
            self.note(&format!(
                "volume {name}: its earlier data is set aside in {}",
                path.display(),
                name = Title::own(name)
            ));
        }

        self.annotate(
            CLAIM,
            name,
            keys::COMPOSE_DOCKER_FINGERPRINT,
            Some(&fingerprint.digest),
        )
        .await?;
        self.annotate(CLAIM, name, keys::COMPOSE_AWAITS_COPY, None)
            .await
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
        for (key, is_set) in [
            (keys::COMPOSE_AWAITS_COPY, awaits_copy),
            (keys::COMPOSE_EXTERNAL, is_external(claim)),
        ] {
            if is_set {
                object["metadata"]["annotations"][key] = "true".into();
            }
        }
        self.write(Write::Create, &object).await.map(drop)
    }

    /// Gets a claim its volume without a Pod, by choosing the node as the scheduler would.
    pub(super) async fn bind(&self, claim: &Claim, survey: &Survey) -> Result<()> {
        let began = Instant::now();
        let mut waiter = self.waiter(CLAIM, &claim.name)?;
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
            waiter.wait().await;
        }
        self.explain("pvc", &claim.name).await;
        Err(CommandError::Unbound(claim.name.clone()))
    }
}

pub(super) fn is_external(claim: &Claim) -> bool {
    matches!(claim.source, ClaimSource::Named { external: true, .. })
}

pub(super) fn lacks_data(survey: &Survey, claim: &Claim) -> bool {
    survey
        .claim(&claim.name)
        .is_none_or(|live| live.annotation(keys::COMPOSE_AWAITS_COPY).is_some())
}

/// Whether an earlier run began to fill one of the plan's claims, and did not finish.
pub(super) fn is_interrupted(plan: &Plan, survey: &Survey) -> bool {
    let mut claims = plan.claims.iter();
    claims.any(|claim| survey.claim(&claim.name).is_some() && lacks_data(survey, claim))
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

/// Visits all that is below a directory, without following links. Files may vanish meanwhile, because the app still runs.
pub(super) fn walk(root: &Path, mut visit: impl FnMut(&Path, &Metadata)) -> io::Result<()> {
    let mut pending = vec![root.to_owned()];
    while let Some(directory) = pending.pop() {
        let entries = match directory.read_dir() {
            Err(error) if error.kind() == io::ErrorKind::NotFound => continue,
            entries => entries?,
        };
        for entry in entries {
            let path = entry?.path();
            let metadata = match path.symlink_metadata() {
                Err(error) if error.kind() == io::ErrorKind::NotFound => continue,
                metadata => metadata?,
            };
            visit(&path, &metadata);
            if metadata.is_dir() {
                pending.push(path);
            }
        }
    }
    Ok(())
}

/// Returns the live workloads that must stop for the copies, or why a claim cannot take its copy.
pub(super) fn users_of_copies<'a>(
    copies: &[VolumeCopy],
    plan: &Plan,
    survey: &Survey,
    volumes: &[Volume],
    live: &'a [Value],
) -> Result<Vec<&'a Value>> {
    let is_copied = |name: &str| copies.iter().any(|copy| copy.claim == name);
    let mut refusals = Vec::new();
    for volume in volumes
        .iter()
        .filter(|volume| is_copied(&volume.claim.name))
    {
        if volume.replicated().is_some() || Some(&volume.node) != survey.options.home_node.as_ref()
        {
            refusals.push(format!(
                "volume {} is replicated or on another node; `{}` moves it to the trash, and the next `up` copies Docker's",
                Title::own(&volume.claim.name),
                command!("sampan compose down -v")
            ));
        }
    }

    let users = Vec::from_iter(
        live.iter()
            .filter(|object| named_claims(object).into_iter().any(is_copied)),
    );
    for user in &users {
        if plan
            .workloads
            .iter()
            .all(|workload| workload.name != user.name())
        {
            refusals.push(format!(
                "{} uses a volume that is to be copied; select it too, or remove it first",
                title(user)
            ));
        }
    }
    refuse(&refusals)?;
    Ok(users)
}

/// Why the plan would not find the data where it is. `volumes` are those of the project.
pub(super) fn misplaced_data(plan: &Plan, survey: &Survey, volumes: &[Volume]) -> Vec<String> {
    let mut refusals = Vec::new();
    for Claim { name, .. } in &plan.claims {
        if survey.claim(name).is_some_and(|live| live.is_deleting()) {
            refusals.push(format!(
                "volume {name} is being deleted; run `{}` to let it go",
                command!("sampan compose down"),
                name = Title::own(name)
            ));
        }
        let directory = volumes
            .iter()
            .find(|volume| volume.claim.name == *name && volume.is_static);
        if let Some(Volume { node, path, .. }) = directory
            && Some(node) != survey.options.home_node.as_ref()
        {
            refusals.push(format!(
                "{} is on node {node}; use --node {node}, or move the project with `{}`",
                path.display(),
                command!("sampan app move")
            ));
        }
    }
    refusals
}
