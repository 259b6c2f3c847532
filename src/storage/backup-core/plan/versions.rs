//! Whether a move or a return would start another version of an app than the one that wrote its data.

use sampan_api::json::Json as _;
use sampan_types::app::workload_of;
use sampan_util::text::one_line;
use serde_json::Value;

use crate::update::ContainerImage;
use crate::update::workload::{CONTAINER_LISTS, Images, pod_spec};

/// A container that may not get the version which its data records.
#[derive(Debug, PartialEq, Eq)]
pub struct UncertainVersion {
    /// As `KIND/NAME/CONTAINER`.
    key: String,
    pub recorded: ContainerImage,
    /// The image as the workload names it.
    pub name: String,
    /// Its node asks the registry at each start.
    pub is_always_pulled: bool,
}

/// The containers of these workloads that the record has, apart from those that are pinned to its version.
pub fn uncertain<'a>(
    workloads: impl IntoIterator<Item = &'a Value>,
    recorded: &Images,
) -> Vec<UncertainVersion> {
    let mut all = Vec::new();
    for object in workloads {
        for container in CONTAINER_LISTS
            .iter()
            .flat_map(|list| pod_spec(object).list(list))
        {
            let key = format!("{}/{}", workload_of(object), container.text("name"));
            let named = ContainerImage::named(container.text("image"));
            let is_pinned = |recorded: &ContainerImage| {
                named.name == recorded.id || (!named.digest.is_empty() && named.is_same(recorded))
            };
            if let Some(recorded) = recorded.get(&key).filter(|recorded| !is_pinned(recorded)) {
                all.push(UncertainVersion {
                    key,
                    recorded: recorded.clone(),
                    name: named.name,
                    is_always_pulled: container["imagePullPolicy"] == "Always",
                });
            }
        }
    }
    all
}

impl UncertainVersion {
    /// The sentence for the owner if `node` would start the image `found`. That is `None` if it cannot be told.
    pub fn remark(&self, node: &str, found: Option<&ContainerImage>) -> Option<String> {
        let Self {
            key,
            recorded,
            name,
            ..
        } = self;
        let change = match found {
            Some(found) if found.is_same(recorded) => return None,
            Some(found) => format!("The version CHANGES: on node {node}, {key} gets {found}"),
            // Nodes share an import, and no registry replaces it.
            None if recorded.digest.is_empty() && recorded.name == *name => return None,
            None => {
                format!("The version may change: node {node} cannot tell which {name} {key} gets")
            }
        };
        Some(one_line(&format!(
            "{change}, and its data is of {recorded}. To keep that version, give the workload the image {}.",
            recorded.pinned()
        )))
    }
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use serde_json::json;

    use super::*;

    fn version(number: u8) -> ContainerImage {
        ContainerImage {
            name: "db:16".to_owned(),
            id: format!("sha256:a{number}"),
            digest: format!("sha256:d{number}"),
        }
    }

    fn containers(image: &str) -> Vec<UncertainVersion> {
        let spec = json!({"template": {"spec": {"containers": [{"name": "db", "image": image}]}}});
        let workload = json!({"kind": "StatefulSet", "metadata": {"name": "db"}, "spec": spec});
        uncertain(
            [&workload],
            &[("StatefulSet/db/db".to_owned(), version(1))].into(),
        )
    }

    #[test]
    fn a_tag_that_has_moved_is_named_with_the_way_to_keep_the_version() {
        assert_eq!(containers("db:16@sha256:d1"), []);
        let tagged = containers("db:16").pop().unwrap();
        assert_eq!(tagged.remark("pi", Some(&version(1))), None);

        let moved = tagged.remark("pi", Some(&version(2))).unwrap();
        assert!(
            moved.contains("gets db:16 (d2)") && moved.ends_with("db:16@sha256:d1."),
            "{moved}"
        );
        assert!(tagged.remark("pi", None).unwrap().contains("may change"));
    }
}
