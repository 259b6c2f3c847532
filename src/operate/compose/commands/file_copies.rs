//! Updates the copies of the `file`s of secrets and configs before `start` and `restart`.
//!
//! Docker mounts the files themselves, so a restart brings a renewed certificate or a new password into use.

use std::path::Path;

use sampan_api::json::Json as _;
use sampan_types::keys;
use serde_json::Value;

use super::api::{Write, pod_spec};
use super::error::Result;
use super::record::resolved;
use super::{Choices, Session, convert_offline};
use crate::model::Project;
use crate::plan::Plan;

impl Session {
    /// `workloads` are about to start. Only the directory of the last `up`, on the project's node, has the current files.
    pub(super) async fn update_file_copies(
        &self,
        project: &Project,
        workloads: &[&Value],
    ) -> Result<()> {
        let choices = Choices::default();
        let Ok(plan) = convert_offline(&with_only_files(project), &choices, "any") else {
            return Ok(());
        };
        let mut changed = Vec::new();
        for copy in mounted_copies(&plan, workloads) {
            let present = self.get("Secret", copy.name()).await?;
            if present.is_some_and(|present| present["data"] != copy["data"]) {
                changed.push(copy);
            }
        }
        if changed.is_empty() {
            return Ok(());
        }

        let survey = self.survey(project, &choices).await?;
        let directory = survey.record.annotation(keys::COMPOSE_DIRECTORY);
        let directory = directory.map(|recorded| resolved(Path::new(recorded)));
        if !survey.is_at_home() || directory != Some(resolved(&project.directory)) {
            self.warn("the file of a secret or config differs here; only `up` applies it from outside the project's node and directory");
            return Ok(());
        }
        for copy in changed {
            self.write(Write::Apply, copy).await?;
        }
        Ok(())
    }
}

/// Leaves out the secrets and configs whose content is a part of the Compose file.
fn with_only_files(project: &Project) -> Project {
    let mut reduced = project.clone();
    for service in reduced.services.values_mut() {
        for (mounts, sources) in [
            (&mut service.secrets, &project.secrets),
            (&mut service.configs, &project.configs),
        ] {
            mounts.retain(|mount| {
                let source = sources.get(&mount.source);
                source.is_some_and(|source| source.file.is_some())
            });
        }
    }
    reduced
}

/// The planned Secrets that the workloads mount, with the same mode: a file that has become private must not show under its old one.
fn mounted_copies<'a>(plan: &'a Plan, workloads: &[&Value]) -> Vec<&'a Value> {
    let is_mounted = |source: &Value| {
        let mut volumes = workloads
            .iter()
            .flat_map(|live| pod_spec(live).list("volumes"));
        volumes.any(|volume| {
            let mut fields = ["secretName", "items"].into_iter();
            fields.all(|field| volume["secret"][field] == source[field])
        })
    };

    let mut copies = Vec::new();
    for workload in &plan.workloads {
        let volumes = pod_spec(&workload.object).list("volumes").iter();
        for source in volumes.filter_map(|volume| volume.get("secret")) {
            let mut objects = workload.supporting.iter();
            let copy = objects.find(|object| {
                object["kind"] == "Secret" && object.name() == source.text("secretName")
            });
            copies.extend(copy.filter(|_| is_mounted(source)));
        }
    }
    copies
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use super::*;
    use crate::plan::{Facts, FileContent, Options};

    const FILE: &str = "
services: {web: {image: web, environment: {A: b}, secrets: [key], configs: [inline]}}
secrets: {key: {file: key}}
configs: {inline: {content: text}}
";

    fn plan(project: &Project, bytes: &[u8], mode: u32) -> Plan {
        let file = FileContent {
            bytes: bytes.to_vec(),
            mode,
            ..FileContent::default()
        };
        let mut facts = Facts::default();
        facts.contents.insert("/srv/app/key".into(), vec![file]);
        crate::convert::convert(project, &Options::default(), &facts).unwrap()
    }

    #[test]
    fn only_a_file_with_its_deployed_mode_is_copied_again() {
        let project = crate::load::from_text(FILE, &[]).unwrap().project;
        let deployed = plan(&project, b"old", 0o644).workloads.remove(0).object;
        let contents = |mode| {
            let plan = plan(&with_only_files(&project), b"new", mode);
            let copies = mounted_copies(&plan, &[&deployed]).into_iter();
            Vec::from_iter(copies.map(|copy| copy.text("data.content").to_owned()))
        };
        assert_eq!(contents(0o644), ["bmV3"]);
        assert!(contents(0o600).is_empty());
    }
}
