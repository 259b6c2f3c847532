//! Starts a project that comes from Docker on the very images that Docker ran: a newer one may migrate its data for good.

use std::collections::{BTreeMap, BTreeSet};
use std::io::ErrorKind;
use std::path::Path;

use sampan_api::json::Json as _;
use sampan_cri::import::reference::{canonical, repository};
use sampan_kubelet::images::inspect::{ImageDetails, PullPolicy, PullResponse};

use super::api::pod_spec;
use super::builder::Builder;
use super::builds::image_name;
use super::docker::{DockerState, api};
use super::error::{Cause, CommandError, Result};
use super::facts::Survey;
use super::images::{image_facts, policy_of, pulling_node};
use super::storage::{lacks_data, writable_paths};
use super::{Session, UpOptions, refuse, versions};
use crate::model::{BUILT, Project};
use crate::plan::{ImageFacts, Plan};

impl Session {
    /// Refuses to start a service on existing data while Docker cannot say which version wrote that.
    pub(super) async fn check_versions(
        &self,
        project: &Project,
        plan: &Plan,
        survey: &Survey,
        options: &UpOptions,
    ) -> Result<()> {
        let Some(error) = &survey.docker.images_error else {
            return Ok(());
        };
        let mut unknown = Vec::new();
        for name in unknown_versions(project, plan, survey, options) {
            // An import has no recorded version, although the project may have run it for long.
            if !survey.is_moving() {
                let cached = self
                    .ready_image(pulling_node(survey)?, name, PullPolicy::Never)
                    .await?;
                if cached.is_some_and(|image| image.digest.is_none()) {
                    continue;
                }
            }
            unknown.push(name);
        }
        if unknown.is_empty() {
            return Ok(());
        }
        refuse(&[format!(
            "cannot ask Docker for its version of {}, and another might migrate the project's data: {error}. Run this again once Docker responds; or --pull always updates the app, and --no-docker-check goes on without Docker",
            unknown.join(", ")
        )])
    }

    /// Makes Docker's images available to the cluster. Returns them by the names that the file has.
    pub(super) async fn take_images(
        &self,
        project: &Project,
        arriving: &BTreeSet<String>,
        survey: &Survey,
        options: &UpOptions,
    ) -> Result<BTreeMap<String, ImageFacts>> {
        let mut taken = BTreeMap::new();
        if !survey.is_at_home() {
            return Ok(taken);
        }
        if let Some(error) = survey
            .docker
            .images_error
            .as_ref()
            .filter(|_| survey.is_moving())
        {
            self.warn(&format!(
                "Docker may have other versions of the images: {error}"
            ));
        }

        for (name, id) in wanted_images(project, arriving, survey, options.pull)? {
            if survey.taken_images.contains_key(name) {
                continue;
            }
            let node = pulling_node(survey)?;
            let cached = self.ready_image(node, name, PullPolicy::Never).await?;
            let import = cached.as_ref().filter(|image| image.digest.is_none());
            // An import has no recorded version, although the project may have run it for long.
            if import.is_some() && !survey.is_moving() {
                continue;
            }
            let superseded = import.map(|image| image.id.clone());
            let policy = policy_of(project, name, options.pull).unwrap_or(PullPolicy::Missing);
            let is_built = project.services.values().any(|service| {
                service.image.as_deref() == Some(name)
                    && service.pull_policy.as_deref() == Some(BUILT)
            });

            if let Some(image) = cached.filter(|image| is_same(image, id) && !is_built) {
                taken.insert(name.to_owned(), image_facts(image));
            } else if options.dry_run {
                self.note(&format!("would take {name} in the version that Docker has"));
            } else {
                let may_pull = policy != PullPolicy::Never && !is_built;
                let image = self
                    .take_image(&survey.docker, node, name, id, may_pull)
                    .await?;
                self.note(&format!("{name}: keeps the version that Docker has"));
                taken.insert(
                    name.to_owned(),
                    ImageFacts {
                        superseded,
                        ..image_facts(image)
                    },
                );
            }
        }
        Ok(taken)
    }

    /// Prefers the registry, which serves every architecture and spares a server's disk and an agent's uplink.
    async fn take_image(
        &self,
        docker: &DockerState,
        node: &str,
        name: &str,
        id: &str,
        may_pull: bool,
    ) -> Result<ImageDetails> {
        let (tag, pinned) = name
            .split_once('@')
            .map_or((name, None), |(tag, digest)| (tag, Some(digest)));
        let with_digest = |image, digest: &str| ImageDetails {
            digest: Some(digest.to_owned()),
            ..image
        };
        if let Some(digest) = pinned.or(docker.digest_of(id, name)).filter(|_| may_pull) {
            let pulled = self
                .ready_image(node, &format!("{tag}@{digest}"), PullPolicy::Missing)
                .await;
            match pulled {
                Ok(Some(image)) if is_same(&image, id) || digest == id => {
                    return Ok(with_digest(image, digest));
                }
                Ok(_) => {}
                Err(error) => self.note(&format!("{error}; Docker's copy is used")),
            }
        }

        let docker = Builder::Docker(docker.socket.clone().unwrap_or_default());
        self.import_image(&docker, node, name, id).await
    }

    /// Copies the image with this ID from a builder's store into the cluster, unless it is there.
    pub(super) async fn import_image(
        &self,
        builder: &Builder,
        node: &str,
        name: &str,
        id: &str,
    ) -> Result<ImageDetails> {
        // Under a digest, the import takes the tag's place neither for other projects nor for `pull`.
        let (tag, digest) = name.split_once('@').unwrap_or((name, id));
        let import_name = canonical(&format!("{tag}@{digest}"));
        let failed = |cause| CommandError::DockerImage(name.to_owned(), cause);
        let mut image = self
            .ready_image(node, &import_name, PullPolicy::Never)
            .await?;
        if image.is_none() {
            self.phase(format!("{name}: importing from {}", builder.title()));
            self.import(builder, id, &import_name)
                .await
                .map_err(failed)?;
            image = self
                .ready_image(node, &import_name, PullPolicy::Never)
                .await?;
        }
        let image =
            image.ok_or_else(|| failed(format!("node {node} cannot use the import").into()))?;
        Ok(ImageDetails {
            digest: Some(digest.to_owned()),
            ..image
        })
    }

    pub(super) async fn ready_image(
        &self,
        node: &str,
        name: &str,
        policy: PullPolicy,
    ) -> Result<Option<ImageDetails>> {
        Ok(match self.request_image(node, name, policy, false).await? {
            PullResponse::Ready { image, .. } => Some(*image),
            _ => None,
        })
    }

    /// Does `docker save ID | sampan image import -`, with `name` for the image.
    async fn import(&self, builder: &Builder, id: &str, name: &str) -> Result<(), Cause> {
        let builder = builder.clone();
        let id = id.to_owned();
        let archive = tokio::task::spawn_blocking(move || builder.export(&id)).await??;

        let (reader, writer) = std::io::pipe()?;
        let name = name.to_owned();
        let written = tokio::task::spawn_blocking(move || api::write_named(archive, &name, writer));
        let imported = sampan_images::upload::client::import(&self.access.transport, reader).await;
        match written.await? {
            Err(error) if error.kind() != std::io::ErrorKind::BrokenPipe => Err(error.into()),
            _ => Ok(imported.map(drop)?),
        }
    }
}

/// The services that Docker may have run last: all in a move, and later those that a profile or another file adds.
///
/// A service whose claims have their data has run here, so a new tag in its file is the owner's update. One of a profile
/// may only share them.
pub(super) fn arriving_services(
    project: &Project,
    plan: &Plan,
    survey: &Survey,
) -> BTreeSet<String> {
    let recorded = versions::recorded(&survey.record);
    let in_use = crate::convert::images(project);
    let is_update = |name: &str| {
        let mut replaced = recorded
            .keys()
            .filter(|old| !in_use.contains(**old) && !old.contains('@'));
        replaced.any(|old| repository(old) == repository(name))
    };
    let mut arriving = BTreeSet::new();
    for workload in &plan.workloads {
        let has_new_claim = plan
            .claims
            .iter()
            .any(|claim| workload.claims.contains(&claim.name) && lacks_data(survey, claim));
        for key in workload
            .containers
            .iter()
            .map(|container| &container.service)
        {
            let Some(service) = project.services.get(key) else {
                continue;
            };
            let name = service.image.as_deref().unwrap_or_default();
            let has_version = recorded.contains_key(name) || is_update(name);
            let is_added = !has_version && (has_new_claim || !service.profiles.is_empty());
            let is_again = survey.copies_again && project.selected.contains(key);
            if survey.record.is_null() || is_again || is_added {
                arriving.insert(key.clone());
            }
        }
    }
    arriving
}

/// The images of arriving services that have data, where Docker cannot say which versions wrote it.
fn unknown_versions<'a>(
    project: &'a Project,
    plan: &Plan,
    survey: &Survey,
    options: &UpOptions,
) -> BTreeSet<&'a str> {
    let docker = &survey.docker;
    let is_waived = options.no_docker_check || options.pull == Some(PullPolicy::Always);
    if docker.images_error.is_none() || is_waived || !survey.is_at_home() {
        return BTreeSet::new();
    }
    // The data of the whole project counts: a service without a volume may migrate its neighbour's database.
    if !has_data(&project.name, plan, docker, options) {
        return BTreeSet::new();
    }

    let arriving = arriving_services(project, plan, survey);
    let images = arriving
        .iter()
        .filter_map(|key| project.services.get(key)?.image.as_deref());
    let is_unknown = |name: &&str| {
        // A daemon that responds names the image of each container.
        let has_container = project.services.iter().any(|(key, service)| {
            service.image.as_deref() == Some(*name)
                && docker.socket.is_some()
                && !docker.containers_of(&project.name, key).is_empty()
        });
        !name.contains('@') && !has_container && docker.image_id(name).is_none()
    };
    images.filter(is_unknown).collect()
}

/// Whether the services may start on data that exists already.
fn has_data(project: &str, plan: &Plan, docker: &DockerState, options: &UpOptions) -> bool {
    let has_copy = plan
        .claims
        .iter()
        .any(|claim| !options.no_copy && !docker.volumes_for(project, &claim.source).is_empty());
    let has_export = plan
        .workloads
        .iter()
        .flat_map(|workload| pod_spec(&workload.object).list("volumes"))
        .any(|volume| volume.has("nfs"));
    has_copy || has_export || writable_paths(plan).into_iter().any(may_have_content)
}

/// Whether a path is neither missing nor an empty directory.
fn may_have_content(path: &Path) -> bool {
    match path.read_dir() {
        Ok(mut entries) => entries.next().is_some(),
        Err(error) => error.kind() != ErrorKind::NotFound,
    }
}

/// With containerd's image store, Docker's ID is the registry's digest.
fn is_same(image: &ImageDetails, id: &str) -> bool {
    image.id == id || image.digest.as_deref() == Some(id)
}

/// Gives a service that only has `build` the image that was built for it, if the project has that or now takes it.
pub(super) fn with_built_images(project: &Project, survey: &Survey) -> Project {
    let recorded = versions::recorded(&survey.record);
    let mut project = project.clone();
    for (key, service) in &mut project.services {
        if service.image.is_some() && service.pull_policy.as_deref() != Some("build") {
            continue;
        }
        let name = image_name(&project.name, key, service);
        let containers = survey.docker.containers_of(&project.name, key);
        let is_in_docker = containers
            .iter()
            .any(|container| !container.image_id.is_empty())
            || survey.local_images.contains_key(&name)
            || (survey.is_moving() && survey.docker.image_id(&name).is_some());
        if recorded.contains_key(name.as_str()) || (survey.is_at_home() && is_in_docker) {
            service.image = Some(name);
            service.pull_policy = Some(BUILT.to_owned());
        }
    }
    project
}

/// The IDs of the images that the project is to take from Docker, by name.
fn wanted_images<'a>(
    project: &'a Project,
    arriving: &BTreeSet<String>,
    survey: &'a Survey,
    flag: Option<PullPolicy>,
) -> Result<BTreeMap<&'a str, &'a str>> {
    let recorded = versions::recorded(&survey.record);
    let running = crate::convert::images(project);
    let mut wanted = BTreeMap::new();
    let mut tagged = BTreeMap::new();
    let mut refusals = Vec::new();
    for (key, service) in &project.services {
        let Some(name) = service
            .image
            .as_deref()
            .filter(|name| running.contains(*name))
        else {
            continue;
        };
        if flag == Some(PullPolicy::Always) && service.pull_policy.as_deref() != Some(BUILT) {
            continue;
        }
        let is_again = survey.copies_again && project.selected.contains(key);
        let is_moving = survey.record.is_null() || is_again;
        // A later run may add a profile, or follow one that was interrupted.
        if !is_moving && (recorded.contains_key(name) || name.contains('@')) {
            continue;
        }
        tagged.extend(
            survey
                .docker
                .image_id(name)
                .filter(|_| is_moving || arriving.contains(key))
                .map(|id| (name, id)),
        );

        let mut containers = survey.docker.containers_of(&project.name, key);
        containers.retain(|container| !container.image_id.is_empty());
        for container in containers {
            let ran = container.image.as_str();
            // Compose 1 named what it built `PROJECT_SERVICE`.
            let is_named = canonical(ran) == canonical(name)
                || ran == format!("{}_{key}", project.name)
                || ran.starts_with("sha256:");
            if !is_named {
                refusals.extend(is_moving.then(|| format!(
                    "Docker ran service {key} on {ran}, but the file has {name}; move with the former, or change versions with --pull always"
                )));
            } else if *wanted.entry(name).or_insert(container.image_id.as_str())
                != container.image_id
            {
                refusals.push(format!(
                    "Docker's containers ran different versions of {name}; run `docker compose up --no-start` first, or update with --pull always"
                ));
            }
        }
    }
    refuse(&refusals)?;
    // Without a container, Docker would start what has the tag.
    tagged.append(&mut wanted);
    Ok(tagged)
}

/// Warnings for the services that Docker has run in another version since the move.
pub(super) fn diverged_images(
    project: &Project,
    survey: &Survey,
    images: &BTreeMap<String, ImageFacts>,
) -> Vec<String> {
    let moved = survey
        .record
        .time("metadata.creationTimestamp")
        .unwrap_or(i64::MAX);
    let warning = |key: &String| {
        let ours = images.get(project.services.get(key)?.image.as_ref()?)?;
        let containers = survey.docker.containers_of(&project.name, key);
        let container = containers.into_iter().find(|container| {
            container.created > moved
                && container.image_id != ours.id
                && ours.digest.as_ref() != Some(&container.image_id)
        })?;
        Some(format!(
            "since the move, Docker's container {} has run another version of {}; --copy-again takes Docker's versions and volumes",
            container.name(),
            container.image
        ))
    };
    project.selected.iter().filter_map(warning).collect()
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use serde_json::{Value, json};

    use super::*;
    use crate::commands::docker::tests::{state, with_files, with_image};
    use crate::commands::testing::{STACK, planned};

    /// Each container of the service `db` has an image, its ID, and the label `oneoff`.
    fn survey(containers: &[[&str; 3]], record: Value) -> Survey {
        let container = |[image, id, is_one_off]: &[&str; 3]| {
            let labels = json!({"com.docker.compose.project": "app", "com.docker.compose.service": "db", "com.docker.compose.oneoff": is_one_off});
            json!({"Image": image, "ImageID": id, "Labels": labels})
        };
        let mut survey = Survey {
            docker: state(containers.iter().map(container).collect(), json!([])),
            local_nodes: vec!["pi".to_owned()],
            record,
            ..Survey::default()
        };
        survey.options.home_node = Some("pi".to_owned());
        survey
    }

    #[test]
    fn only_a_move_takes_the_image_of_the_services_own_container() {
        let project = planned(STACK).0;
        let wanted = |survey: &Survey| {
            Some(
                wanted_images(&project, &BTreeSet::new(), survey, None)
                    .ok()?
                    .into_values()
                    .collect::<String>(),
            )
        };
        let own = ["docker.io/library/db:latest", "old", "False"];
        for (containers, expected) in [
            (vec![["db", "new", "True"], own], Some("old")),
            (vec![["db", "new", "False"], own], None),
            (vec![["db:15", "old", "False"]], None),
            (vec![], Some("")),
        ] {
            assert_eq!(
                wanted(&survey(&containers, Value::Null)).as_deref(),
                expected,
                "{containers:?}"
            );
        }

        let record =
            json!({"metadata": {"annotations": {"compose.sampan.io/images": "db=sha256:1\n"}}});
        let mut later = survey(&[own], record);
        assert_eq!(wanted(&later).unwrap(), "");
        later.copies_again = true;
        assert_eq!(wanted(&later).unwrap(), "old");
    }

    #[test]
    fn a_service_that_is_added_later_takes_dockers_version_or_waits_for_it() {
        with_files(&[("data/rows", "1")], |root| {
            let (mut project, plan) = planned(&format!(
                "services: {{db: {{image: db, volumes: ['{}/data:/data']}}}}",
                root.display()
            ));
            let claim = json!({"metadata": {"name": plan.claims[0].name}});
            for (profile, has_claim, versions, is_arriving) in [
                (Some("tools"), true, "", true),
                (None, false, "", true),
                (Some("tools"), false, "db=sha256:1", false),
                (Some("tools"), false, "db:15=sha256:1", false),
                (None, true, "other=sha256:1", false),
            ] {
                let row = format!("{profile:?} {has_claim} {versions}");
                project.services.get_mut("db").unwrap().profiles =
                    Vec::from_iter(profile.map(str::to_owned));
                let record =
                    json!({"metadata": {"annotations": {"compose.sampan.io/images": versions}}});
                let mut survey = survey(&[], record);
                survey.claims.extend(has_claim.then(|| claim.clone()));

                survey.docker.images_error = Some("stopped".to_owned());
                let unknown = unknown_versions(&project, &plan, &survey, &UpOptions::default());
                assert_eq!(unknown.contains("db"), is_arriving, "{row}");

                survey.docker = with_image("db:latest", "old");
                let arriving = arriving_services(&project, &plan, &survey);
                let wanted = wanted_images(&project, &arriving, &survey, None).unwrap();
                assert_eq!(wanted.get("db"), is_arriving.then_some(&"old"), "{row}");
            }
        });
    }

    #[test]
    fn a_first_up_on_existing_data_needs_dockers_versions() {
        with_files(&[("full/rows", "1")], |root| {
            std::fs::create_dir(root.join("empty")).unwrap();
            let refuses = |image: &str, source: &str, survey: &Survey, options: &UpOptions| {
                let source = root.join(source);
                let (project, plan) = planned(&format!(
                    "services: {{db: {{image: '{image}', volumes: ['{}:/data']}}}}",
                    source.display()
                ));
                !unknown_versions(&project, &plan, survey, options).is_empty()
            };
            let mut survey = survey(&[], Value::Null);
            let plain = UpOptions::default();
            assert!(!refuses("db", "full", &survey, &plain));

            survey.docker.images_error = Some("stopped".to_owned());
            let pinned = format!("db@sha256:{:064}", 1);
            for (image, source, expected) in [
                ("db", "full", true),
                ("db", "full/rows", true),
                ("db", "empty", false),
                ("db", "missing", false),
                (&pinned, "full", false),
            ] {
                let is_refused = refuses(image, source, &survey, &plain);
                assert_eq!(is_refused, expected, "{image} {source}");
            }

            let pulls = UpOptions {
                pull: Some(PullPolicy::Always),
                ..UpOptions::default()
            };
            let unchecked = UpOptions {
                no_docker_check: true,
                ..UpOptions::default()
            };
            assert!(!refuses("db", "full", &survey, &pulls));
            assert!(!refuses("db", "full", &survey, &unchecked));
            survey.record = json!({"metadata": {"name": "app"}});
            assert!(refuses("db", "full", &survey, &plain));
        });
    }

    #[test]
    fn a_service_without_an_image_gets_only_what_docker_built() {
        let mut project = planned(STACK).0;
        project
            .services
            .values_mut()
            .for_each(|service| service.image = None);
        let survey = survey(&[["app_db", "built", "False"]], Value::Null);
        let project = with_built_images(&project, &survey);
        assert_eq!(project.services["web"].image, None);
        assert_eq!(
            wanted_images(
                &project,
                &BTreeSet::new(),
                &survey,
                Some(PullPolicy::Always)
            )
            .unwrap(),
            [("app-db", "built")].into()
        );
    }
}
