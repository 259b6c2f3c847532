//! `sampan compose build`, and the local builds that `up` takes as updates.

use std::collections::BTreeMap;

use sampan_kubelet::images::inspect::PullPolicy;
use sampan_message::command;

use super::builder::{self, BuildError, Builder, LocalImage, Origin};
use super::docker::DockerState;
use super::docker_images::with_built_images;
use super::error::{CommandError, Result};
use super::facts::Survey;
use super::images::{image_facts, policy_of, pulling_node};
use super::{Session, UpOptions, versions};
use crate::model::{BUILT, Build, Project, Service};
use crate::plan::ImageFacts;

/// The flags that make a command build.
#[derive(Clone, Copy, Debug, Default)]
pub struct BuildOptions {
    pub no_cache: bool,
    /// Whether the base images are pulled again.
    pub pull: bool,
}

/// What the project has under an image's name.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Deployed {
    Nothing,
    /// A build that an earlier command has taken, with its time.
    Build(Option<i64>),
    /// An import, which may have been built anywhere.
    Import(Option<i64>),
    /// An image from a registry.
    Pulled(Option<i64>),
}

/// What `up` does about a local image that the project does not have.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Verdict {
    Take,
    Mention,
    Ignore,
}

/// An older image is never taken unasked: the machine may have it from before a move, and the data is newer.
fn judge(has_build: bool, deployed: Deployed, local: &LocalImage) -> Verdict {
    let is_older = |time: Option<i64>| local.created.zip(time).map(|(own, other)| own < other);
    let is_newer = |time: Option<i64>| {
        local
            .created
            .zip(time)
            .is_some_and(|(own, other)| own > other)
    };
    match (has_build && local.origin != Origin::Pulled, deployed) {
        (true, Deployed::Nothing) => Verdict::Take,
        (true, Deployed::Build(time)) if is_older(time) != Some(true) => Verdict::Take,
        (true, Deployed::Import(time)) if is_newer(time) => Verdict::Take,
        (true, Deployed::Build(_) | Deployed::Import(_)) => Verdict::Mention,
        (false, Deployed::Nothing) => Verdict::Ignore,
        (_, Deployed::Pulled(_)) if local.origin != Origin::Built => Verdict::Ignore,
        (_, Deployed::Build(time) | Deployed::Import(time) | Deployed::Pulled(time)) => {
            if is_older(time) == Some(true) {
                Verdict::Ignore
            } else {
                Verdict::Mention
            }
        }
    }
}

/// The name of a service's image, which is Docker Compose's if the file has none.
pub(super) fn image_name(project: &str, key: &str, service: &Service) -> String {
    let generated = || format!("{project}-{key}").to_lowercase();
    service.image.clone().unwrap_or_else(generated)
}

/// The selected services by the names of their images. One with `build` stands for all that share its image.
fn selected_images(project: &Project) -> BTreeMap<String, &Service> {
    let mut images = BTreeMap::new();
    for (key, service) in &project.services {
        let name = image_name(&project.name, key, service);
        let is_new = service.build.is_some() || !images.contains_key(&name);
        if project.selected.contains(key) && is_new && !name.contains('@') {
            images.insert(name, service);
        }
    }
    images
}

fn selected_builds(project: &Project, options: BuildOptions) -> Vec<(String, Build)> {
    let with_options = |(name, service): (String, &Service)| {
        let mut build = service.build.clone()?;
        build.no_cache |= options.no_cache;
        build.pull |= options.pull;
        Some((name, build))
    };
    let images = selected_images(project).into_iter();
    images.filter_map(with_options).collect()
}

/// Returns the selected builds and those that they start from, each after these. A `service:` context becomes its image.
fn ordered_builds(
    project: &Project,
    options: BuildOptions,
) -> Result<Vec<(String, Build)>, BuildError> {
    let mut ordered = Vec::new();
    for (name, build) in selected_builds(project, options) {
        add_build(project, name, build, &mut Vec::new(), &mut ordered)?;
    }
    Ok(ordered)
}

/// `waiting` are the images whose builds need this one.
fn add_build(
    project: &Project,
    name: String,
    mut build: Build,
    waiting: &mut Vec<String>,
    ordered: &mut Vec<(String, Build)>,
) -> Result<(), BuildError> {
    if ordered.iter().any(|(known, _)| *known == name) {
        return Ok(());
    }
    if waiting.contains(&name) {
        return Err(BuildError::Cycle(name));
    }

    waiting.push(name.clone());
    for context in build.additional_contexts.values_mut() {
        let Some(key) = context.strip_prefix("service:") else {
            continue;
        };
        let base = project
            .services
            .get(key)
            .ok_or_else(|| BuildError::NoBase {
                service: name.clone(),
                base: key.to_owned(),
            })?;
        let image = image_name(&project.name, key, base);
        if let Some(mut first) = base.build.clone() {
            first.no_cache |= build.no_cache;
            first.pull |= build.pull;
            add_build(project, image.clone(), first, waiting, ordered)?;
        }
        *context = format!("docker-image://{image}");
    }
    waiting.pop();

    // A pull would look for the local base in a registry, where a stranger may have that name.
    build.pull &= !ordered.iter().any(|(base, _)| {
        let mut contexts = build.additional_contexts.values();
        contexts.any(|context| context.strip_prefix("docker-image://") == Some(base))
    });
    ordered.push((name, build));
    Ok(())
}

/// Gives the selected services with `build` the images that this run will build.
pub(super) fn with_planned_builds(project: &Project) -> Project {
    let builds = BTreeMap::from_iter(selected_builds(project, BuildOptions::default()));
    let mut project = project.clone();
    for (key, service) in &mut project.services {
        let name = image_name(&project.name, key, service);
        if builds.contains_key(&name) {
            service.image = Some(name);
            service.pull_policy = Some(BUILT.to_owned());
        }
    }
    project
}

/// What this machine's builders have under the names of the selected images: the newest, if several have one. Blocking.
fn find_local(
    project: &Project,
    in_docker: BTreeMap<String, LocalImage>,
    other: Option<Builder>,
) -> BTreeMap<String, LocalImage> {
    let mut images = in_docker;
    for (name, _) in selected_builds(project, BuildOptions::default()) {
        if let Some(image) = other.as_ref().and_then(|builder| builder.find(&name))
            && images
                .get(&name)
                .is_none_or(|own| own.created < image.created)
        {
            images.insert(name, image);
        }
    }
    images
}

impl Session {
    /// `sampan compose build`. The next `up` runs the images.
    pub async fn build(&self, project: &Project, options: &UpOptions) -> Result<Vec<String>> {
        let mut survey = self.survey(project, &options.choices).await?;
        self.confirm_directory(&survey.record, &project.directory, false)
            .await?;
        self.warn_of_other_start(&survey.record, project);
        survey.docker = DockerState::of_this_machine(&options.environment, project).await?;
        let project = &with_built_images(&with_planned_builds(project), &survey);
        let images = self.build_images(project, &survey, options).await?;
        if images.is_empty() {
            return Ok(vec!["No selected service has `build`.".to_owned()]);
        }
        if !survey.record.is_null() {
            self.record_versions(&survey.record, project, &images)
                .await?;
        }
        // Before the first `up` nothing records the images, and only the project's node looks for them.
        let up = if survey.record.is_null() && !survey.is_at_home() {
            command!("sampan compose up --build")
        } else {
            command!("sampan compose up")
        };
        let names = Vec::from_iter(images.into_keys()).join(", ");
        Ok(vec![format!("Built {names}. `{up}` applies that.")])
    }

    /// Builds the images of the selected services, and imports them only when all have succeeded.
    pub(super) async fn build_images(
        &self,
        project: &Project,
        survey: &Survey,
        options: &UpOptions,
    ) -> Result<BTreeMap<String, ImageFacts>> {
        let builds = options.build.map(|flags| ordered_builds(project, flags));
        let builds = builds.transpose()?;
        let mut images = BTreeMap::new();
        let Some(builds) = builds.filter(|builds| !builds.is_empty()) else {
            return Ok(images);
        };
        let builder = Builder::choose(survey.docker.socket.as_deref(), &options.environment);
        let builder = builder.ok_or(BuildError::NoBuilder)?;
        if options.dry_run {
            for (name, _) in builds {
                self.note(&format!("would build {name} with {}", builder.title()));
            }
            return Ok(images);
        }

        let mut built = tokio::task::spawn_blocking(move || builder.build_all(&builds)).await??;
        // A base that is not selected stays with the builder.
        let selected = selected_images(project);
        built.retain(|(name, _)| selected.contains_key(name));
        for (name, image) in built {
            let facts = self.take_build(survey, &name, &image).await?;
            images.insert(name, facts);
        }
        Ok(images)
    }

    /// The images of the selected services that this machine has, if it is the project's node.
    pub(super) async fn local_images(
        &self,
        project: &Project,
        survey: &Survey,
        options: &UpOptions,
    ) -> Result<BTreeMap<String, LocalImage>> {
        if !survey.is_at_home() {
            return Ok(BTreeMap::new());
        }
        let names = selected_images(project).into_keys();
        let in_docker = names.filter_map(|name| {
            survey
                .docker
                .local_image(&project.name, &name)
                .map(|image| (name, image))
        });
        let in_docker = in_docker.collect();
        let other = Builder::choose(None, &options.environment);
        let project = project.clone();
        Ok(tokio::task::spawn_blocking(move || find_local(&project, in_docker, other)).await?)
    }

    /// Takes the newer local builds that this run has no image for yet, and names the local images that it leaves.
    pub(super) async fn take_newer_builds(
        &self,
        project: &Project,
        survey: &mut Survey,
        options: &UpOptions,
    ) -> Result<BTreeMap<String, ImageFacts>> {
        let mut taken = BTreeMap::new();
        for (name, service) in selected_images(project) {
            survey.skips_builds |=
                options.dry_run && options.build.is_some() && service.build.is_some();
            let local = survey.local_images.get(&name);
            let Some(local) = local.filter(|_| !survey.taken_images.contains_key(&name)) else {
                continue;
            };
            let Some(deployed) = self.deployed(survey, &name, service, &local.id).await? else {
                continue;
            };
            let has_build = service.build.is_some();
            let builder = local.builder.title();
            // The flag asks for the registry's image, where there may be one.
            let pulls = options.pull == Some(PullPolicy::Always)
                && service.pull_policy.as_deref() != Some(BUILT);
            let may_ask = local.origin == Origin::Unknown
                && policy_of(project, &name, options.pull) != Some(PullPolicy::Never);
            match judge(has_build, deployed, local) {
                _ if pulls || (has_build && options.build.is_some()) => {}
                Verdict::Ignore => {}
                Verdict::Take if options.dry_run => {
                    survey.skips_builds = true;
                    let unless = if may_ask {
                        ", unless it is a registry's image"
                    } else {
                        ""
                    };
                    self.note(&format!(
                        "would take the build of {name} that {builder} has{unless}"
                    ));
                }
                Verdict::Take if may_ask && self.is_in_registry(survey, &name, local).await? => {}
                Verdict::Take => {
                    let facts = self.take_build(survey, &name, local).await?;
                    let recorded = versions::recorded(&survey.record)
                        .get(name.as_str())
                        .copied();
                    if facts.digest.as_ref() == Some(&local.id) && recorded != Some(&local.id) {
                        self.note(&format!("{name}: takes the newer build that {builder} has"));
                    }
                    taken.insert(name, facts);
                }
                Verdict::Mention => {
                    let way = if has_build {
                        command!("sampan compose up --build")
                    } else {
                        command!("sudo docker save {}", name)
                            .then(" | ", command!("sampan image import -"))
                    };
                    self.note(&format!(
                        "note: {builder} has another image {name} than the one that runs; to use a new build, run `{way}`"
                    ));
                }
            }
        }
        Ok(taken)
    }

    /// Whether the registry serves this very image. Most names of local builds are refused there, which is no failure.
    async fn is_in_registry(
        &self,
        survey: &Survey,
        name: &str,
        local: &LocalImage,
    ) -> Result<bool> {
        let pinned = format!("{name}@{}", local.id);
        let image = self.ready_image(pulling_node(survey)?, &pinned, PullPolicy::Missing);
        Ok(matches!(image.await, Ok(Some(image)) if image.digest.is_some()))
    }

    /// What the project has under this name; `None` if that is the image with this ID.
    async fn deployed(
        &self,
        survey: &Survey,
        name: &str,
        service: &Service,
        id: &str,
    ) -> Result<Option<Deployed>> {
        let node = pulling_node(survey)?;
        let recorded = versions::recorded(&survey.record);
        let image = self
            .resolve_image(node, name, &recorded, PullPolicy::Never)
            .await?;
        let Some(image) = image else {
            // A node may have removed the image. Its age is then unknown, but the very same one can come back.
            return Ok(Some(match recorded.get(name) {
                Some(digest) if *digest != id => Deployed::Import(None),
                _ => Deployed::Nothing,
            }));
        };
        if image.id == id || image.digest.as_deref() == Some(id) {
            return Ok(None);
        }

        let created = image.created.as_deref().and_then(builder::seconds);
        let Some(digest) = &image.digest else {
            return Ok(Some(Deployed::Import(created)));
        };
        let is_build = service.pull_policy.as_deref() == Some(BUILT)
            || self.is_imported(node, name, digest).await?;
        Ok(Some(if is_build {
            Deployed::Build(created)
        } else {
            Deployed::Pulled(created)
        }))
    }

    /// Whether this version of an image came from a builder, and not from a registry.
    async fn is_imported(&self, node: &str, name: &str, digest: &str) -> Result<bool> {
        let stored = self
            .ready_image(node, &format!("{name}@{digest}"), PullPolicy::Never)
            .await?;
        Ok(stored.is_some_and(|image| image.digest.is_none()))
    }

    /// Imports a build under its ID, so that the one before it stays for an undo.
    async fn take_build(
        &self,
        survey: &Survey,
        name: &str,
        local: &LocalImage,
    ) -> Result<ImageFacts> {
        let node = pulling_node(survey)?;
        let imported = self
            .import_image(&local.builder, node, name, &local.id)
            .await;
        let imported = imported.map_err(|error| match error {
            CommandError::DockerImage(name, cause) => CommandError::ImportBuild(name, cause),
            other => other,
        })?;
        let recorded = versions::recorded(&survey.record).get(name).copied();
        let image = self
            .keep_equal_version(node, name, recorded, imported)
            .await?;
        let tagged = self.ready_image(node, name, PullPolicy::Never).await?;
        Ok(ImageFacts {
            superseded: tagged
                .filter(|image| image.digest.is_none())
                .map(|image| image.id),
            ..image_facts(image)
        })
    }
}

#[cfg(test)]
mod tests {
    use super::Deployed::{Build, Import, Nothing, Pulled};
    use super::Verdict::{Ignore, Mention, Take};
    use super::*;

    #[test]
    fn only_a_service_with_build_that_runs_an_older_local_build_is_updated() {
        let [earlier, later] = [Some(1), Some(3)];
        for (deployed, with_build, without, without_if_pulled) in [
            (Nothing, Take, Ignore, Ignore),
            (Build(earlier), Take, Mention, Mention),
            (Build(None), Take, Mention, Mention),
            (Build(later), Mention, Ignore, Ignore),
            (Import(earlier), Take, Mention, Mention),
            (Import(Some(2)), Mention, Mention, Mention),
            (Import(None), Mention, Mention, Mention),
            (Import(later), Mention, Ignore, Ignore),
            (Pulled(earlier), Mention, Mention, Ignore),
            (Pulled(later), Ignore, Ignore, Ignore),
        ] {
            let local = |origin| LocalImage {
                builder: Builder::Podman,
                id: String::new(),
                created: Some(2),
                origin,
            };
            let verdicts = [
                (true, Origin::Built),
                (false, Origin::Built),
                (false, Origin::Pulled),
            ]
            .map(|(has_build, origin)| judge(has_build, deployed, &local(origin)));
            assert_eq!(
                judge(true, deployed, &local(Origin::Pulled)),
                without_if_pulled
            );
            assert_eq!(
                judge(false, deployed, &local(Origin::Unknown)),
                without_if_pulled
            );
            assert_eq!(
                verdicts,
                [with_build, without, without_if_pulled],
                "{deployed:?}"
            );
        }
    }

    #[test]
    fn a_service_that_is_a_context_is_built_first() {
        let builds = |base: &str| {
            let app = "{build: {pull: true, additional_contexts: {from: 'service:base'}}}";
            let text = format!("services: {{app: {app}, base: {base}}}");
            let loaded = crate::load::from_text(&text, &[]).expect("a valid project");
            ordered_builds(&loaded.project, BuildOptions::default())
        };

        let ordered = builds("{build: .}").expect("no cycle");
        let [(first, base), (second, app)] = &ordered[..] else {
            panic!("{ordered:?}");
        };
        assert_eq!([first, second], ["app-base", "app-app"]);
        assert_eq!(app.additional_contexts["from"], "docker-image://app-base");
        assert!(base.pull && !app.pull);

        let cycle = builds("{build: {additional_contexts: {from: 'service:app'}}}");
        assert!(matches!(cycle, Err(BuildError::Cycle(_))));
    }
}
