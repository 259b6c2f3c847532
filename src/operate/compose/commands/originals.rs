//! Keeps services away from a directory whose data has moved into a claim, or from a second volume of one name, and names the
//! claims that are left behind.

use std::collections::BTreeSet;
use std::path::{Path, PathBuf};

use sampan_api::json::Json as _;
use sampan_client::ListParams;
use sampan_message::command;
use sampan_types::keys;
use sampan_volumes_backup_core::Volume;
use serde_json::Value;

use super::api::{CLAIM, label, pod_spec};
use super::error::Result;
use super::facts::Survey;
use super::storage::writable_paths;
use super::{Session, UpOptions};
use crate::plan::{ClaimSource, Facts, PROJECT_LABEL, PathKind, Plan};

/// A directory of the home node that a project mounts.
struct MountedDirectory {
    namespace: String,
    path: PathBuf,
    /// The claim that has the data now, if the directory is only its outdated original.
    moved_to: Option<String>,
}

impl Session {
    /// Why the plan would use outdated data, or leave another project with it. `unused` are the claims that the file lacks.
    pub(super) async fn outdated_data(
        &self,
        plan: &Plan,
        survey: &Survey,
        unused: &[&Value],
        options: &UpOptions,
    ) -> Result<Vec<String>> {
        let of_projects = ListParams::labels(PROJECT_LABEL);
        let mut neighbours = self.list_in("Namespace", None, &of_projects).await?;
        neighbours.retain(|other| {
            other.name() == self.namespace
                || other.annotation(keys::COMPOSE_HOME_NODE) == survey.options.home_node.as_deref()
        });
        let mut objects = self.list_in(CLAIM, None, &of_projects).await?;
        objects.extend(self.list_in("Pod", None, &of_projects).await?);
        objects.retain(|object| {
            neighbours
                .iter()
                .any(|other| other.name() == object.namespace())
        });
        let volumes = Volume::list(&self.admin.cluster.client).await?;

        let mut directories = Vec::new();
        for object in &objects {
            let has_moved = volumes
                .iter()
                .any(|volume| volume.name == object.text("spec.volumeName") && !volume.is_static);
            for path in host_paths(object).into_iter().chain(bind_source(object)) {
                directories.push(MountedDirectory {
                    namespace: object.namespace().to_owned(),
                    path: path.to_owned(),
                    moved_to: has_moved.then(|| object.name().to_owned()),
                });
            }
        }
        let unused = Vec::from_iter(unused.iter().map(|claim| claim.name()));
        let mut refusals = conflicts(plan, &directories, &unused);

        for (claim, text) in forks(plan, &objects) {
            if survey.claim(claim).is_some() || options.no_copy || options.copy_again {
                self.warn(&format!("{text}, and this project has a separate one"));
            } else {
                refusals.push(format!(
                    "{text}, which projects cannot share. If this is that project, name it with -p. For a separate volume, --no-copy starts empty, and --copy-again copies Docker's"
                ));
            }
        }
        Ok(refusals)
    }
}

/// The plan's claims whose volume Docker would share with another project, each with a sentence that says so.
fn forks<'a>(plan: &'a Plan, objects: &[Value]) -> Vec<(&'a str, String)> {
    let mut forks = Vec::new();
    for claim in &plan.claims {
        let ClaimSource::Named { docker_name, .. } = &claim.source else {
            continue;
        };
        let others = objects.iter().filter(|other| {
            other.namespace() != plan.namespace
                && label(other, keys::COMPOSE_VOLUME) == "named"
                && other.annotation(keys::COMPOSE_SOURCE) == Some(docker_name)
        });
        for other in others {
            let text = format!(
                "project {} has the volume {docker_name} as claim {}",
                other.namespace(),
                other.name()
            );
            forks.push((claim.name.as_str(), text));
        }
    }
    forks
}

fn conflicts(plan: &Plan, directories: &[MountedDirectory], unused: &[&str]) -> Vec<String> {
    let own = |path: &Path| {
        directories
            .iter()
            .find(|directory| directory.namespace == plan.namespace && directory.path == path)
    };
    let mut written = writable_paths(plan);
    let mut to_replicate = Vec::new();
    for claim in &plan.claims {
        let ClaimSource::Bind { path } = &claim.source else {
            continue;
        };
        if own(path).is_some_and(|directory| directory.moved_to.is_some()) {
            written.retain(|other| other != path);
        } else if claim.replicate {
            to_replicate.push(path.as_path());
        }
    }
    let on_host = Vec::from_iter(
        plan.workloads
            .iter()
            .flat_map(|workload| host_paths(&workload.object)),
    );
    // A new directory may be an original under another name.
    let has_new_directory = to_replicate.iter().any(|path| own(path).is_none());

    let mut refusals = Vec::new();
    for MountedDirectory {
        namespace,
        path,
        moved_to,
    } in directories
    {
        let overlaps = |other: &&Path| other.starts_with(path) || path.starts_with(other);
        let is_mounted =
            written.iter().any(overlaps) || on_host.iter().any(|other| other.starts_with(path));
        let is_own = *namespace == plan.namespace;
        let shown = path.display();
        match moved_to {
            Some(claim) if is_own && unused.contains(&claim.as_str()) && (is_mounted || has_new_directory) => refusals.push(format!(
                "the current data of {shown} is in volume {claim}, and that directory or a copy of it is out of date; mount it by that path, which need not exist, or give the data up with `{}`",
                command!("kubectl delete pvc {} -n {}", claim, namespace)
            )),
            Some(claim) if !is_own && is_mounted => refusals.push(format!(
                "{shown} is out of date: project {namespace} has moved its data into volume {claim}. Projects can share only a directory that was kept with --leave-out"
            )),
            None if !is_own => refusals.extend(to_replicate.iter().copied().filter(overlaps).map(|shared| format!(
                "project {namespace} mounts {shown}, and would not see a replicated copy; add --leave-out {}", shared.display()
            ))),
            _ => {}
        }
    }
    refusals.dedup();
    refusals
}

/// What a Pod or a workload mounts without a claim, other than the whole machine.
pub(super) fn host_paths(object: &Value) -> Vec<&Path> {
    let volumes = pod_spec(object).list("volumes").iter();
    let paths = volumes.map(|volume| Path::new(volume.text("hostPath.path")));
    paths.filter(|path| path.parent().is_some()).collect()
}

pub(super) fn bind_source(claim: &Value) -> Option<&Path> {
    claim
        .annotation(keys::COMPOSE_SOURCE)
        .filter(|_| label(claim, keys::COMPOSE_VOLUME) == "bind")
        .map(Path::new)
}

/// The project's claims that no service of the plan mounts.
pub(super) fn unused_claims<'a>(plan: &Plan, claims: &'a [Value]) -> Vec<&'a Value> {
    let is_unused = |live: &&Value| {
        !label(live, keys::COMPOSE_VOLUME).is_empty()
            && plan.claims.iter().all(|claim| claim.name != live.name())
    };
    claims.iter().filter(is_unused).collect()
}

/// The missing sources of bind mounts, which may be typos. A replicated claim needs its original no more.
pub(super) fn created_directories<'a>(
    plan: &'a Plan,
    facts: &Facts,
    survey: &Survey,
) -> BTreeSet<&'a Path> {
    let on_host = plan
        .claims
        .iter()
        .filter(|claim| !claim.replicate || survey.claim(&claim.name).is_none());
    let mut paths = BTreeSet::from_iter(on_host.filter_map(|claim| bind_source(&claim.object)));
    paths.extend(
        plan.workloads
            .iter()
            .flat_map(|workload| host_paths(&workload.object)),
    );
    paths.retain(|path| facts.paths.get(*path) == Some(&PathKind::Missing));
    paths
}

/// Offers to delete the claim only if this run `sees_all` of the project's services and settings.
pub(super) fn describe_unused(claim: &Value, sees_all: bool) -> String {
    let text = format!(
        "no active service mounts volume {}, which has the data of {}",
        claim.name(),
        claim.annotation(keys::COMPOSE_SOURCE).unwrap_or("a volume"),
    );
    if !sees_all {
        return format!(
            "{text}; it is kept, since a profile, file or variable that this run lacks may use it"
        );
    }
    format!(
        "{text}. If this run lacks a `-f` or `--env-file`, add it; only if the data is obsolete, run `{}`",
        command!(
            "kubectl delete pvc {} -n {}",
            claim.name(),
            claim.namespace()
        )
    )
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::commands::testing::{STACK, planned};

    #[test]
    fn data_is_neither_forked_nor_read_from_an_outdated_original() {
        for (replicates, namespace, path, moved_to, is_refused) in [
            (true, "app", "/srv/app/files", None, false),
            (true, "app", "/srv/app/files", Some("used"), false),
            (true, "app", "/home/app/files", Some("unused"), true),
            (true, "app", "/home/app/files", Some("used"), false),
            (false, "other", "/srv/app/files", None, false),
            (true, "other", "/srv/app/files/films", None, true),
            (false, "other", "/srv/app", Some("used"), true),
            (true, "other", "/srv/other", Some("used"), false),
        ] {
            let mut plan = planned(STACK).1;
            for claim in &mut plan.claims {
                claim.replicate = replicates;
            }
            let directory = MountedDirectory {
                namespace: namespace.to_owned(),
                path: path.into(),
                moved_to: moved_to.map(str::to_owned),
            };
            let refusals = conflicts(&plan, &[directory], &["unused"]);
            assert_eq!(
                !refusals.is_empty(),
                is_refused,
                "{namespace} {path} {moved_to:?}"
            );
        }
    }

    #[test]
    fn a_volume_that_another_project_has_by_name_is_a_fork() {
        let named = planned(&STACK.replace("data: {}", "data: {name: media}")).1;
        let mut live = Vec::from_iter(named.claims.iter().map(|claim| claim.object.clone()));
        assert_eq!(forks(&named, &live), []);

        for claim in &mut live {
            claim["metadata"]["namespace"] = "photos".into();
        }
        let expected = "project photos has the volume media as claim media";
        assert_eq!(forks(&named, &live), [("media", expected.to_owned())]);
        assert_eq!(forks(&planned(STACK).1, &live), []);
    }

    #[test]
    fn the_claim_of_a_renamed_volume_is_named() {
        let live = Vec::from_iter(
            planned(STACK)
                .1
                .claims
                .into_iter()
                .map(|claim| claim.object),
        );
        let unused = unused_claims(&planned(&STACK.replace("data:", "new:")).1, &live);
        assert_eq!(unused.len(), 1);
        assert!(describe_unused(unused[0], true).contains("delete pvc data -n app"));
        assert!(!describe_unused(unused[0], false).contains("delete"));
    }
}
