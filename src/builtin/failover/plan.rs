//! Decides which Pods may be replaced early, and where. Pure.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use k8s_openapi::api::apps::v1::{Deployment, ReplicaSet};
use k8s_openapi::api::core::v1::{Pod, Toleration, Volume};
use sampan_client::objects::controller_of;
use sampan_client::pod::node_of;
use sampan_images::resources::ImportedImage;
use sampan_images::workload::images;
use sampan_kubelet::images::protocol::{CachedImage, ImageVersion};
use sampan_kubelet::pod;
use sampan_scheduler::Configuration;
use sampan_scheduler::decide::{self, Request};
use sampan_scheduler::pod_info::PodInfo;
use sampan_scheduler::replacement::{is_read_only, replacement_of};
use sampan_scheduler::snapshot::Snapshot;

/// What admission gives a Pod, and what it gave a stateless one up to version 0.2.
const DEFAULT_TOLERATION_SECONDS: [i64; 2] = [300, 20];
const TIME_ZONE_FILES: [&str; 2] = ["/etc/localtime", "/etc/timezone"];

/// Whether a copy of the Pod could miss or damage nothing, while the Pod itself may still be running.
pub(crate) fn is_stateless_replica(pod: &Pod) -> bool {
    let spec = pod::spec(pod);
    let is_stateless = |volume: &Volume| {
        volume.config_map.is_some()
            || volume.downward_api.is_some()
            || volume.empty_dir.is_some()
            || volume.image.is_some()
            || volume.projected.is_some()
            || volume.secret.is_some()
            || is_time_zone(pod, volume)
    };
    controller_of(&pod.metadata)
        .is_some_and(|owner| owner.kind == "ReplicaSet" && owner.api_version == "apps/v1")
        && spec.volumes.iter().flatten().all(is_stateless)
        && spec.resource_claims.as_ref().is_none_or(Vec::is_empty)
        && !pod::is_being_deleted(pod)
        && !pod::is_terminal_phase(pod::phase(pod))
}

/// Whether the volume only lets the Pod read its node's time zone.
fn is_time_zone(pod: &Pod, volume: &Volume) -> bool {
    volume
        .host_path
        .as_ref()
        .is_some_and(|source| TIME_ZONE_FILES.contains(&source.path.as_str()))
        && is_read_only(pod, volume)
}

/// Whether the Pod's owners leave it to the cluster where the Pod runs, and how long it bears the taint.
pub(crate) fn owners_allow(
    pod: &Pod,
    set: &ReplicaSet,
    deployment: Option<&Deployment>,
    taint: &str,
) -> bool {
    let Some(template) = set
        .spec
        .template
        .as_ref()
        .and_then(|template| template.spec.as_ref())
    else {
        return false;
    };
    let strategy =
        deployment.and_then(|deployment| deployment.spec.strategy.as_ref()?.type_.as_deref());
    let applies = |toleration: &Toleration| {
        ["", taint].contains(&toleration.key.as_deref().unwrap_or_default())
            && ["", "NoExecute"].contains(&toleration.effect.as_deref().unwrap_or_default())
    };
    let own = pod::spec(pod)
        .tolerations
        .iter()
        .flatten()
        .find(|one| applies(one));
    strategy != Some("Recreate")
        && template.node_name.as_deref().is_none_or(str::is_empty)
        && !template.tolerations.iter().flatten().any(applies)
        && own
            .and_then(|one| one.toleration_seconds)
            .is_some_and(|seconds| DEFAULT_TOLERATION_SECONDS.contains(&seconds))
}

/// A Pod for which [`is_stateless_replica`] and [`owners_allow`] hold.
pub(crate) struct MovablePod {
    pub(crate) pod: Arc<Pod>,
    pub(crate) images: Vec<RequiredImage>,
    /// The UIDs of its pull secrets.
    pub(crate) secrets: BTreeSet<String>,
}

pub(crate) struct RequiredImage {
    pub(crate) version: ImageVersion,
    pub(crate) import: ImportedImage,
    pub(crate) is_from_registry: bool,
}

#[derive(Clone)]
pub(crate) struct NodeImages {
    pub(crate) architecture: String,
    pub(crate) images: Vec<CachedImage>,
    /// The list is from the Node's status, which shows neither who may use an image nor that the node starts cached ones.
    pub(crate) is_from_status: bool,
}

impl RequiredImage {
    pub(crate) fn version_on(&self, node: &NodeImages) -> ImageVersion {
        match self.import.architectures.get(&node.architecture) {
            Some(content) => {
                ImageVersion::new(&self.import.image, Some(&content.manifest.config.digest))
            }
            None => self.version.clone(),
        }
    }
}

impl MovablePod {
    pub(crate) fn missing_on(&self, node: &NodeImages) -> Vec<&RequiredImage> {
        if node.is_from_status
            && (!self.secrets.is_empty()
                || images(&self.pod).iter().any(|image| image.is_always_pulled))
        {
            return self.images.iter().collect();
        }
        let is_there = |version: ImageVersion| {
            node.images
                .iter()
                .any(|image| version.matches(image) && image.access.allows(&self.secrets))
        };
        self.images
            .iter()
            .filter(|image| !is_there(image.version_on(node)))
            .collect()
    }
}

#[derive(Debug, PartialEq, Eq)]
pub(crate) enum Placement {
    On(String),
    /// These nodes pass the scheduler's filters, but lack an image.
    NeedsImages(Vec<String>),
    Nowhere,
}

/// Finds a node for the Pod's replacement among `ready`, and counts it there, so that the next Pod needs capacity of its own.
pub(crate) fn place(
    movable: &MovablePod,
    snapshot: &mut Snapshot,
    ready: &BTreeMap<String, NodeImages>,
    scheduler: &Configuration,
) -> Placement {
    let Some((replacement, profile)) = replacement_of(&movable.pod, scheduler) else {
        return Placement::Nowhere;
    };

    // An evicted Pod stays on a dead node, where it still counts for anti-affinity.
    let original = PodInfo::new(&movable.pod);
    snapshot.set_pod(Arc::new(PodInfo {
        terminating: true,
        ..original.clone()
    }));
    let request = Request {
        profile,
        ..Request::new(&replacement, snapshot)
    };

    // Once the Pod's node has failed, the stored blobs of an import are as good as a standby copy.
    let has_failed = !ready.contains_key(node_of(&movable.pod));
    let has_images = |name: &str, node: &NodeImages| {
        movable.missing_on(node).iter().all(|image| {
            let import = image.import.architectures.get(&node.architecture);
            has_failed && import.is_some_and(|content| content.node == name)
        })
    };
    let (mut complete, mut lacking) = (Vec::new(), Vec::new());
    for index in decide::search(&request).feasible {
        let name = &*snapshot.nodes()[index].name;
        match ready.get(name).filter(|_| name != node_of(&movable.pod)) {
            Some(node) if has_images(name, node) => complete.push(index),
            Some(_) => lacking.push(name.to_owned()),
            None => {}
        }
    }

    if complete.is_empty() {
        snapshot.set_pod(Arc::new(original));
        return match lacking.is_empty() {
            true => Placement::Nowhere,
            false => Placement::NeedsImages(lacking),
        };
    }
    let node = snapshot.nodes()[decide::choose(&request, &complete, &[])]
        .name
        .clone();
    snapshot.assume(Arc::new(replacement), node.clone());
    Placement::On(node.to_string())
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use sampan_kubelet::images::protocol::Access;
    use serde_json::{Value, from_value, json};

    use super::*;
    use crate::UNREACHABLE;

    fn replica(uid: &str, mut spec: Value) -> Pod {
        spec["nodeName"] = "dead".into();
        spec["containers"] = json!([{"name": "c", "resources": {"requests": {"cpu": "1"}}}]);
        let owner = json!({"apiVersion": "apps/v1", "kind": "ReplicaSet", "name": "r", "uid": "r", "controller": true});
        from_value(json!({"metadata": {"uid": uid, "ownerReferences": [owner]}, "spec": spec}))
            .unwrap()
    }

    #[test]
    fn only_a_replica_without_state_may_run_twice() {
        let with = |kind: &str| {
            is_stateless_replica(&replica(
                "p",
                json!({"volumes": [{"projected": {}}, {kind: {}}]}),
            ))
        };
        assert!(with("emptyDir"));
        assert_eq!(
            [
                "persistentVolumeClaim",
                "ephemeral",
                "hostPath",
                "nfs",
                "csi"
            ]
            .map(with),
            [false; 5]
        );
        assert!(!is_stateless_replica(&replica(
            "p",
            json!({"resourceClaims": [{"name": "gpu"}]})
        )));
        assert!(!is_stateless_replica(&Pod::default()));
    }

    #[test]
    fn reading_the_time_zone_is_no_state() {
        for (path, read_only, expected) in [
            ("/etc/localtime", true, true),
            ("/etc/timezone", true, true),
            ("/etc/localtime", false, false),
            ("/etc", true, false),
        ] {
            let spec = json!({
                "volumes": [{"name": "v", "hostPath": {"path": path}}],
                "initContainers": [{"volumeMounts": [{"name": "v", "readOnly": read_only}]}],
            });
            assert_eq!(
                is_stateless_replica(&replica("p", spec)),
                expected,
                "{path}"
            );
        }
    }

    #[test]
    fn what_an_owner_has_chosen_wins() {
        let tolerating =
            |seconds| json!({"tolerations": [{"key": UNREACHABLE, "tolerationSeconds": seconds}]});
        for (seconds, template, strategy, expected) in [
            (300, json!({}), "RollingUpdate", true),
            (20, json!({}), "RollingUpdate", true),
            (90, json!({}), "RollingUpdate", false),
            (300, json!({}), "Recreate", false),
            (300, tolerating(300), "RollingUpdate", false),
            (300, json!({"nodeName": "dead"}), "RollingUpdate", false),
        ] {
            let set = from_value(json!({"spec": {"template": {"spec": template}}})).unwrap();
            let deployment = from_value(json!({"spec": {"strategy": {"type": strategy}}})).unwrap();
            assert_eq!(
                owners_allow(
                    &replica("p", tolerating(seconds)),
                    &set,
                    Some(&deployment),
                    UNREACHABLE
                ),
                expected,
                "{seconds} {template} {strategy}"
            );
        }
    }

    #[test]
    fn a_replacement_needs_a_node_with_its_labels_its_image_and_capacity() {
        let mut snapshot = Snapshot::default();
        let node = json!({"metadata": {"name": "live"}, "status": {"allocatable": {"cpu": "2", "pods": "9"}}});
        snapshot.set_node(&from_value(node).unwrap());
        let cached = |name: &str, access| CachedImage {
            names: vec![name.to_owned()],
            size: 1,
            access: Access(access),
        };
        let images = vec![
            cached("r.test/app:1", None),
            cached("r.test/private:1", Some(["uid".to_owned()].into())),
        ];
        let ready = [(
            "live".to_owned(),
            NodeImages {
                architecture: "arm64".into(),
                is_from_status: false,
                images,
            },
        )]
        .into();

        let blob = json!({"mediaType": "", "digest": "sha256:1", "size": 1});
        let manifest = json!({"descriptor": blob, "config": blob, "layers": [], "diffIds": []});
        let import = json!({"image": "r.test/own:1", "architectures": {"arm64": {"node": "live", "manifest": manifest}}});

        let dead = json!({"matchFields": [{"key": "metadata.name", "operator": "In", "values": ["dead"]}]});
        let prefers_dead = json!({"affinity": {"nodeAffinity": {
            "preferredDuringSchedulingIgnoredDuringExecution": [{"weight": 100, "preference": dead}]}}});

        let lacking = || Placement::NeedsImages(vec!["live".into()]);
        for (uid, image, spec, expected) in [
            (
                "pinned",
                "app:1",
                json!({"nodeSelector": {"usb": "yes"}}),
                Placement::Nowhere,
            ),
            (
                "foreign",
                "app:1",
                json!({"schedulerName": "other"}),
                Placement::Nowhere,
            ),
            ("newer", "app:2", json!({}), lacking()),
            ("stranger", "private:1", json!({}), lacking()),
            ("imported", "own:1", json!({}), Placement::On("live".into())),
            ("first", "app:1", prefers_dead, Placement::On("live".into())),
            ("second", "app:1", json!({}), Placement::Nowhere),
        ] {
            let image = RequiredImage {
                version: ImageVersion::new(&format!("r.test/{image}"), None),
                import: match uid {
                    "imported" => from_value(import.clone()).unwrap(),
                    _ => ImportedImage::default(),
                },
                is_from_registry: true,
            };
            let movable = MovablePod {
                pod: Arc::new(replica(uid, spec)),
                images: vec![image],
                secrets: BTreeSet::new(),
            };
            assert_eq!(
                place(&movable, &mut snapshot, &ready, &Configuration::default()),
                expected,
                "{uid}"
            );
        }
    }
}
