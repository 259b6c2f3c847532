//! Whether an image may start on data that a newer one has written. Pure.
//!
//! The restore of a cluster or namespace can bring back workloads that are older than their volumes. Nobody has asked for that rollback.

use std::collections::{BTreeMap, BTreeSet};

use sampan_api::json::Json as _;
use sampan_cri::image::RunKind;
use sampan_types::app::{App, AppKind, workload_of};
use sampan_types::keys;
use serde_json::Value;

use super::client::{self, StartNotice};
use super::gate::ContainerStart;
use super::workload::{self, is_top};

/// The name of the ConfigMap that has the [`Generations`].
pub const CONFIG_MAP: &str = "sampan-restored-workloads";

/// The generation of each workload at its last restore, by its UID. While a command creates one, it goes by its [`name_key`].
pub type Generations = BTreeMap<String, String>;

const MAX_KEY_LENGTH: usize = 253;

/// What stands for a workload that has no UID yet.
pub fn name_key(object: &Value) -> String {
    let key = format!(
        "{}.{}.{}",
        object.namespace(),
        object.text("kind"),
        object.name()
    );
    format!("{key:.MAX_KEY_LENGTH$}")
}

fn generation_of(object: &Value) -> String {
    object.int("metadata.generation").to_string()
}

/// Whether it is a workload that has a claim, or whose app may have one.
pub fn may_have_data(object: &Value) -> bool {
    is_top(object) && (workload::has_claim(object) || App::of(object).kind != AppKind::Workload)
}

/// Of those of `objects` that [`may_have_data`].
pub fn generations(objects: &[Value]) -> Generations {
    let own = objects.iter().filter(|object| may_have_data(object));
    own.map(|object| {
        (
            object.text("metadata.uid").to_owned(),
            generation_of(object),
        )
    })
    .collect()
}

/// The Pod of a notice, and its workload. A node speaks only for its own Pods.
fn subject_of<'a>(
    notice: &StartNotice,
    node: &str,
    objects: &'a [Value],
) -> Option<(&'a Value, &'a Value)> {
    let is_its_pod = |object: &&Value| {
        object["kind"] == "Pod" && object.name() == notice.pod && object["spec"]["nodeName"] == node
    };
    let pod = objects.iter().find(is_its_pod)?;
    let own = objects
        .iter()
        .find(|object| is_top(object) && workload_of(object) == workload_of(pod));
    Some((pod, own.unwrap_or(pod)))
}

/// Whether the container of the notice has to wait if its image was left behind. `objects` are the namespace's workloads and Pods.
pub fn must_wait(
    notice: &StartNotice,
    node: &str,
    objects: &[Value],
    restored: &Generations,
) -> bool {
    let Some(((pod, own), left_behind)) =
        subject_of(notice, node, objects).zip(notice.left_behind.as_ref())
    else {
        return false;
    };
    if own.annotation(keys::START_ON_NEWER_DATA) == Some(&notice.image.name) {
        return false;
    }
    // That includes the old Pod of a rolling update, in the middle of which the cluster was backed up.
    let recorded = restored
        .get(own.text("metadata.uid"))
        .or(restored.get(&name_key(own)));
    let is_unchanged = recorded == Some(&generation_of(own));
    // If the owner has set the newer image to end the wait, the old Pod must not use that moment.
    let named =
        workload::images([own]).remove(&format!("{}/{}", workload_of(pod), left_behind.container));
    is_unchanged
        || (left_behind.has_waited && named.is_none_or(|named| named.name != notice.image.name))
}

/// The start of a notice, and those of `claims` to which only the other workloads of its app write.
pub fn as_client<'a>(
    notice: &StartNotice,
    node: &str,
    objects: &[Value],
    claims: &[&'a str],
) -> Option<(ContainerStart, BTreeSet<&'a str>)> {
    let (pod, own) = subject_of(notice, node, objects)?;
    let start = ContainerStart {
        key: format!(
            "{}/{}",
            workload_of(pod),
            notice.left_behind.as_ref()?.container
        ),
        image: notice.image.clone(),
        pod: pod.text("metadata.uid").to_owned(),
        run: RunKind::First,
    };
    Some((start, client::claims_of_others(own, objects, claims)))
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
                "a backup from within a rolling update",
                objects("web:2", 4, ""),
                false,
                true,
            ),
            (
                "the old Pod of a later rolling update",
                objects("web:2", 7, ""),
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
                    is_client: false,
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
