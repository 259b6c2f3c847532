//! The digest that each of a project's tags stands for. Nodes cache different ones, and only a pull may change it.

use std::collections::BTreeMap;

use sampan_api::json::Json as _;
use sampan_types::keys;
use sampan_volumes_backup_core::images::COMPOSE_IMAGE_NAMES;
use serde_json::Value;

use super::Session;
use super::error::Result;
use crate::model::Project;
use crate::plan::ImageFacts;

/// The annotation of the Namespace with `IMAGE=DIGEST` on each line. `IMAGE@ID=DIGEST` says that Docker's version was
/// chosen over the import with that ID.
const IMAGES: &str = keys::COMPOSE_IMAGES;

impl Session {
    /// Records which images backups cover while the project is down. An import has no version that would name it.
    pub(super) async fn record_image_names(
        &self,
        record: &Value,
        project: &Project,
        is_one_off: bool,
    ) -> Result<()> {
        let earlier = record.annotation(COMPOSE_IMAGE_NAMES);
        let mut names = crate::convert::images(project);
        // The images of inactive profiles are unknown, and `run` may be about another file.
        if is_one_off || !project.disabled.is_empty() {
            names.extend(earlier.unwrap_or_default().lines().map(str::to_owned));
        }
        let text = Vec::from_iter(names).join("\n");
        if earlier == Some(&text) {
            return Ok(());
        }
        self.annotate(
            "Namespace",
            &self.namespace,
            COMPOSE_IMAGE_NAMES,
            Some(&text),
        )
        .await
    }

    /// Writes nothing if the record has these versions.
    pub(super) async fn record_versions(
        &self,
        record: &Value,
        project: &Project,
        images: &BTreeMap<String, ImageFacts>,
    ) -> Result<()> {
        let text = updated(record, project, images);
        if text == record.annotation(IMAGES).unwrap_or_default() {
            return Ok(());
        }
        self.annotate("Namespace", &self.namespace, IMAGES, Some(&text))
            .await
    }
}

/// The digests by image.
pub(super) fn recorded(record: &Value) -> BTreeMap<&str, &str> {
    let lines = record.annotation(IMAGES).unwrap_or_default().lines();
    lines.filter_map(|line| line.split_once('=')).collect()
}

fn updated(record: &Value, project: &Project, images: &BTreeMap<String, ImageFacts>) -> String {
    let in_use = crate::convert::images(project);
    let mut digests = BTreeMap::new();
    for (key, digest) in recorded(record) {
        let name = key.split_once('@').map_or(key, |(name, _)| name);
        // The images of inactive profiles are unknown.
        if !images.contains_key(key) && (in_use.contains(name) || !project.disabled.is_empty()) {
            digests.insert(key.to_owned(), digest);
        }
    }
    for (name, image) in images.iter().filter(|(name, _)| !name.contains('@')) {
        if let Some(digest) = &image.digest {
            digests.insert(name.clone(), digest.as_str());
            digests.extend(
                image
                    .superseded
                    .iter()
                    .map(|id| (format!("{name}@{id}"), digest.as_str())),
            );
        }
    }
    digests
        .iter()
        .map(|(name, digest)| format!("{name}={digest}\n"))
        .collect()
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::commands::testing::{STACK, planned};

    #[test]
    fn a_pull_changes_only_its_image_and_an_import_has_no_digest() {
        let annotations = serde_json::json!({"compose.sampan.io/images": "db=sha256:1\ngone=sha256:2\nweb=sha256:3\n"});
        let record = serde_json::json!({"metadata": {"annotations": annotations}});
        let after = |digest: Option<&str>| {
            let image = ImageFacts {
                digest: digest.map(str::to_owned),
                ..ImageFacts::default()
            };
            updated(
                &record,
                &planned(STACK).0,
                &[("web".to_owned(), image)].into(),
            )
        };
        assert_eq!(after(Some("sha256:4")), "db=sha256:1\nweb=sha256:4\n");
        assert_eq!(after(None), "db=sha256:1\n");
    }
}
