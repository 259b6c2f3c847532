//! Whether an image may start on data that a newer one has written. Pure.
//!
//! The restore of a cluster can bring back workloads that are older than their volumes. Nobody has asked for that rollback.

use std::collections::BTreeMap;

use sampan_api::json::Json as _;
use sampan_types::app::workload_of;
use sampan_types::keys;
use serde_json::Value;

use super::client::StartNotice;
use super::workload::{self, is_top};

/// The name of the ConfigMap that has the [`Generations`].
pub const CONFIG_MAP: &str = "sampan-restored-workloads";

/// The generation of each workload at the last restore of the cluster, by its UID.
pub type Generations = BTreeMap<String, String>;

fn generation_of(object: &Value) -> String {
    object.int("metadata.generation").to_string()
}

/// Of those of `objects` that have a claim.
pub fn generations(objects: &[Value]) -> Generations {
    let own = objects
        .iter()
        .filter(|object| is_top(object) && workload::has_claim(object));
    own.map(|object| {
        (
            object.text("metadata.uid").to_owned(),
            generation_of(object),
        )
    })
    .collect()
}

/// Whether the container that the notice names as left behind has to wait. `objects` are the namespace's workloads and Pods.
pub fn must_wait(
    notice: &StartNotice,
    node: &str,
    objects: &[Value],
    restored: &Generations,
) -> bool {
    let is_its_pod = |object: &&Value| {
        object["kind"] == "Pod" && object.name() == notice.pod && object["spec"]["nodeName"] == node
    };
    let Some((pod, left_behind)) = objects
        .iter()
        .find(is_its_pod)
        .zip(notice.left_behind.as_ref())
    else {
        return false;
    };
    let name = workload_of(pod);
    let own = objects
        .iter()
        .find(|object| is_top(object) && workload_of(object) == name)
        .unwrap_or(pod);

    let named = workload::images([own]).remove(&format!("{name}/{}", left_behind.container));
    if named.is_none_or(|named| named.name != notice.image.name) {
        // The workload has moved on. If the owner did that to end the wait, its old Pod must not use the moment.
        return left_behind.has_waited;
    }
    let is_allowed = own.annotation(keys::START_ON_NEWER_DATA) == Some(&notice.image.name);
    !is_allowed && restored.get(own.text("metadata.uid")) == Some(&generation_of(own))
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;
    use crate::update::ContainerImage;
    use crate::update::client::LeftBehind;

    #[test]
    fn only_a_workload_that_is_unchanged_since_the_restore_waits() {
        let objects = |image: &str, generation: u8, allowed: &str| {
            let spec = |image: &str| json!({"nodeName": "pi", "containers": [{"name": "app", "image": image}], "volumes": [{"persistentVolumeClaim": {}}]});
            let metadata = json!({"name": "web", "uid": "u", "generation": generation, "annotations": {keys::START_ON_NEWER_DATA: allowed}});
            let owners = json!([{"kind": "StatefulSet", "name": "web", "controller": true}]);
            [
                json!({"kind": "StatefulSet", "metadata": metadata, "spec": {"template": {"spec": spec(image)}}}),
                json!({"kind": "Pod", "metadata": {"name": "web-0", "ownerReferences": owners}, "spec": spec("web:1")}),
            ]
        };
        let restored = generations(&objects("web:1", 4, ""));
        for (what, now, has_waited, expected) in [
            ("as restored", objects("web:1", 4, ""), false, true),
            (
                "a rollback by the owner",
                objects("web:1", 6, ""),
                false,
                false,
            ),
            (
                "a start as it is",
                objects("web:1", 4, "web:1"),
                true,
                false,
            ),
            (
                "consent to another image",
                objects("web:1", 4, "web:0"),
                true,
                true,
            ),
            (
                "the owner has set the newer image",
                objects("web:2", 5, ""),
                true,
                true,
            ),
            (
                "the old Pod of a rolling update",
                objects("web:2", 4, ""),
                false,
                false,
            ),
        ] {
            let notice = StartNotice {
                pod: "web-0".into(),
                image: ContainerImage::named("web:1"),
                left_behind: Some(LeftBehind {
                    container: "app".into(),
                    has_waited,
                }),
                ..StartNotice::default()
            };
            assert_eq!(
                must_wait(&notice, "pi", &now, &restored),
                expected,
                "{what}"
            );
            assert!(!must_wait(&notice, "another node", &now, &restored));
            assert!(has_waited || !must_wait(&notice, "pi", &now, &Generations::new()));
        }
    }
}
