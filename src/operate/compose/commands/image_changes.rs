//! Says which images are new, for `pull` and `up --dry-run`. Pure.

use std::collections::BTreeSet;

use sampan_message::command;
use sampan_volumes_backup_core::update::ContainerImage;
use sampan_volumes_backup_core::update::workload::{self, Images};
use serde_json::Value;

use super::updates::image_ids;

/// The digests of one image around a pull.
pub(super) struct PulledImage<'a> {
    /// As the file spells it.
    pub(super) name: &'a str,
    /// The recorded one, or else the one that the node had.
    pub(super) before: Option<&'a str>,
    /// `None` for an import.
    pub(super) after: Option<&'a str>,
}

impl PulledImage<'_> {
    /// What the pull has found. `deployed` are the project's images, and `undone` its record of undone updates.
    pub(super) fn describe(&self, deployed: &Images, undone: &str) -> String {
        let name = self.name;
        if name.contains('@') {
            return format!("{name}: pinned by its digest");
        }
        let Some(after) = self.after else {
            return format!("{name}: imported, so no registry was asked");
        };

        let new = format!("{name}@{after}");
        let mut versions = deployed.values().filter_map(|image| {
            let (tag, digest) = image.name.split_once('@')?;
            (tag == name).then_some(digest)
        });
        let is_deployed = versions.clone().next().is_some();
        let outdated = versions.find(|digest| *digest != after);
        let is_undone = undone.lines().any(|line| {
            let mut words = line.split(' ');
            let still_runs = |earlier| deployed.values().any(|image| image.name == earlier);
            words.next().is_some_and(still_runs) && words.next() == Some(&new)
        });

        let short_new = short(after);
        let finding = match (outdated, self.before) {
            _ if is_undone => format!(
                "nothing newer than the update that was undone ({short_new}); `{}` repeats it",
                command!("sampan compose up --update-again")
            ),
            (Some(old), before) => {
                let verb = if before == Some(after) {
                    "already has"
                } else {
                    "pulled"
                };
                format!(
                    "{verb} a newer image ({short_new}, in place of {}); `{}` applies it",
                    short(old),
                    command!("sampan compose up")
                )
            }
            (None, before) if is_deployed || before == Some(after) => {
                format!("up to date ({short_new})")
            }
            (None, Some(old)) => format!(
                "pulled a newer image ({short_new}, in place of {})",
                short(old)
            ),
            (None, None) => format!("pulled for the first time ({short_new})"),
        };
        format!("{name}: {finding}")
    }
}

fn short(digest: &str) -> String {
    format!("{:.8}", digest.rsplit(':').next().unwrap_or_default())
}

/// One line for each image that a planned workload has and the `present` one, if any, does not.
pub(super) fn new_images(planned: &Value, present: Option<&Value>) -> BTreeSet<String> {
    let before = workload::images(present);
    let after = workload::images([planned]);
    let is_inspected = !image_ids(planned).is_empty();
    let tag = |image: &ContainerImage| image.name.split('@').next().map(str::to_owned);

    let mut lines = BTreeSet::new();
    for (key, new) in &after {
        match before.get(key) {
            None => lines.insert(format!("image {new}")),
            Some(old) if old.is_same(new) => continue,
            // A dry run pulls nothing, and so lacks the digest of an image that the node does not have.
            Some(old) if !is_inspected && tag(old) == tag(new) => continue,
            Some(old) => lines.insert(format!("new image {new}, in place of {old}")),
        };
    }
    if lines.is_empty()
        && is_inspected
        && present.is_some_and(|present| image_ids(present) != image_ids(planned))
    {
        let imports = after.values().filter(|image| image.digest.is_empty());
        let names = BTreeSet::from_iter(imports.map(|image| image.name.as_str()));
        if !names.is_empty() {
            let names = Vec::from_iter(names).join(" or ");
            lines.insert(format!("new import of {names}"));
        }
    }
    lines
}

#[cfg(test)]
mod tests {
    use sampan_types::keys;
    use serde_json::json;

    use super::*;

    fn web(image: &str, id: &str) -> Value {
        let template = json!({
            "metadata": {"annotations": {keys::COMPOSE_IMAGE_IDS: id}},
            "spec": {"containers": [{"name": "web", "image": image}]},
        });
        json!({"kind": "Deployment", "metadata": {"name": "web"}, "spec": {"template": template}})
    }

    #[test]
    fn a_pull_is_compared_with_what_runs() {
        let (a, b) = (Some("sha256:a"), Some("sha256:b"));
        let undo = "app@sha256:a app@sha256:b id";
        for (runs, before, after, undone, expected) in [
            ("app@sha256:a", a, a, "", "app: up to date (a)"),
            (
                "app@sha256:a",
                a,
                b,
                "",
                "app: pulled a newer image (b, in place of a); `",
            ),
            (
                "app@sha256:a",
                b,
                b,
                "",
                "app: already has a newer image (b, in place of a)",
            ),
            ("app@sha256:a", b, a, "", "app: up to date (a)"),
            (
                "app@sha256:a",
                b,
                b,
                undo,
                "app: nothing newer than the update that was undone",
            ),
            ("app@sha256:b", b, b, undo, "app: up to date (b)"),
            (
                "other@sha256:a",
                None,
                b,
                "",
                "app: pulled for the first time (b)",
            ),
            (
                "other@sha256:a",
                a,
                b,
                "",
                "app: pulled a newer image (b, in place of a)",
            ),
            ("other@sha256:a", b, b, "", "app: up to date (b)"),
            ("app", None, None, "", "app: imported"),
        ] {
            let name = "app";
            let pulled = PulledImage {
                name,
                before,
                after,
            };
            let line = pulled.describe(&workload::images([&web(runs, "")]), undone);
            assert!(line.starts_with(expected), "{line}, not {expected}");
        }
    }

    #[test]
    fn a_dry_run_names_only_the_images_that_change() {
        let present = web("app:1@sha256:a", "1");
        for (planned, present, expected) in [
            (present.clone(), Some(&present), ""),
            (present.clone(), None, "image app:1 (a)"),
            (
                web("app:1@sha256:b", "2"),
                Some(&present),
                "new image app:1 (b), in place of app:1 (a)",
            ),
            (
                web("app:2", ""),
                Some(&present),
                "new image app:2, in place of app:1 (a)",
            ),
            (web("app:1", ""), Some(&present), ""),
            (web("own", "2"), Some(&web("own", "1")), "new import of own"),
        ] {
            assert_eq!(String::from_iter(new_images(&planned, present)), expected);
        }
    }
}
