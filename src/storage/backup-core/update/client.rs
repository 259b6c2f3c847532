//! Decides whether a container's start is an update for the other volumes of its app, such as its database's. Pure.

use std::collections::BTreeSet;
use std::sync::Arc;

use futures_util::future::BoxFuture;
use jiff::Timestamp;
use sampan_api::json::Json as _;
use sampan_cri::image::RunKind;
use sampan_types::app::{App, AppKind, workload_of};
use serde::{Deserialize, Serialize};
use serde_json::Value;

use super::ContainerImage;
use super::gate::ContainerStart;
use super::record::Update;
use super::workload::{self, Images, has_claim, is_top};

const MAX_PEERS: usize = 64;

/// How a node reaches a server with a [`StartNotice`].
pub type Notify = Arc<
    dyn Fn(StartNotice) -> BoxFuture<'static, Result<StartResponse, sampan_client::Error>>
        + Send
        + Sync,
>;

/// A server's response to a [`StartNotice`]. Only one that asks about an image that was left behind gets more than a boolean.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(untagged)]
pub enum StartResponse {
    /// Whether the container has something to wait for.
    Waits(bool),
    /// Another of the app's volumes has left the image behind.
    NewerData {
        claim: String,
        successor: ContainerImage,
    },
    /// The data of this claim of the app is not back yet, and so neither is its record.
    Restoring { restoring: String },
}

/// What a node tells a server before it starts a container.
#[derive(Debug, Clone, Default, Serialize, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub struct StartNotice {
    pub namespace: String,
    pub pod: String,
    pub container: String,
    pub image: ContainerImage,
    /// The ID of the update, if the history of one of the Pod's own volumes shows one.
    pub update: Option<String>,
    /// The container's earlier image in that history.
    pub previous: Option<ContainerImage>,
    /// How long the node waits. With 0, it only asks whether there is anything to wait for.
    pub wait_seconds: u32,
    /// Set instead of `container` to ask whether an image may start on newer data.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub left_behind: Option<LeftBehind>,
}

/// A container whose image may be one that its data has left behind.
#[derive(Debug, Clone, Default, Serialize, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub struct LeftBehind {
    pub container: String,
    /// A server has had this Pod wait before.
    pub has_waited: bool,
    /// The Pod's own volumes show nothing, so the server has to look at the others of its app.
    pub is_client: bool,
}

/// A new image in a workload that does not mount the volume.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub struct ClientStart {
    /// The ID of the update.
    pub id: String,
    pub key: String,
    pub image: ContainerImage,
    pub previous: Option<ContainerImage>,
    /// The Pod's UID.
    pub pod: String,
    /// The old version has run until now, even if the volume's history ends with this image.
    pub may_be_retry: bool,
    /// Another container has the new version already, so it is too late for a copy.
    pub has_run: bool,
    /// The image may start after this time, so a later copy is not from before it.
    pub wait_millis: u64,
    /// The UIDs of the other Pods of its revision.
    #[serde(skip_serializing_if = "BTreeSet::is_empty")]
    pub peers: BTreeSet<String>,
}

impl ClientStart {
    /// Whether a Pod that has begun or joined this update still exists. Then this start is of the same rollout, and no retry.
    pub(crate) fn is_beside(&self, update: &Update) -> bool {
        self.peers.iter().any(|peer| update.has_pod(peer))
    }

    pub(crate) fn container_start(&self) -> ContainerStart {
        ContainerStart {
            key: self.key.clone(),
            image: self.image.clone(),
            pod: self.pod.clone(),
            run: RunKind::First,
        }
    }
}

/// The start, and those of `claims` that need a snapshot before it. `objects` are the namespace's workloads, Pods and revisions.
pub fn plan<'a>(
    notice: &StartNotice,
    node: &str,
    objects: &[Value],
    claims: &[&'a str],
) -> Option<(ClientStart, BTreeSet<&'a str>)> {
    let pods = || objects.iter().filter(|object| object["kind"] == "Pod");
    // A node speaks only for its own Pods, and for the images that those name.
    let pod = pods().find(|pod| pod.name() == notice.pod && pod["spec"]["nodeName"] == node)?;
    let name = workload_of(pod);
    let key = format!("{name}/{}", notice.container);
    workload::images([pod])
        .get(&key)
        .filter(|named| named.name == notice.image.name)?;
    let tops = || objects.iter().filter(|object| is_top(object));
    let own = tops().find(|object| workload_of(object) == name)?;
    let claims = claims_of_others(own, objects, claims);
    if App::of(own).kind != AppKind::Instance || claims.is_empty() {
        return None;
    }

    let peers = Vec::from_iter(
        pods().filter(|peer| workload_of(peer) == name && peer.name() != pod.name()),
    );
    let alike = || {
        peers
            .iter()
            .copied()
            .filter(|peer| revision_of(peer) == revision_of(pod))
    };
    let may_be_retry = alike().flat_map(started).count() == 0
        && (notice.update.is_some() || alike().count() < peers.len());
    let replaced = replaced_images(own, objects);
    let previous = match notice.update {
        Some(_) => notice.previous.clone(),
        None if alike().any(|peer| peer["status"]["phase"] == "Running") => return None,
        None => {
            // An update may bring its migration as a new init container.
            let old = replaced.get(&key).or_else(|| {
                replaced
                    .values()
                    .find(|old| old.shares_repository(&notice.image))
            });
            Some(old.filter(|old| old.name != notice.image.name)?.clone())
        }
    };

    let named = workload::images([pod]);
    let is_new_version = |status: &Value| {
        let key = format!("{name}/{}", status.text("name"));
        has_run(status, &notice.image)
            || replaced
                .get(&key)
                .is_some_and(|old| Some(old) != named.get(&key))
    };
    let start = ClientStart {
        has_run: alike().chain([pod]).flat_map(started).any(is_new_version),

        key,
        image: notice.image.clone(),
        previous,
        pod: pod.text("metadata.uid").to_owned(),
        may_be_retry,
        peers: alike()
            .take(MAX_PEERS)
            .map(|peer| peer.text("metadata.uid").to_owned())
            .collect(),
        ..ClientStart::default()
    };
    Some((start, claims))
}

/// Those of `claims` to which a workload's app writes, but not the workload itself.
pub(super) fn claims_of_others<'a>(
    own: &Value,
    objects: &[Value],
    claims: &[&'a str],
) -> BTreeSet<&'a str> {
    let app = App::of(own);
    let members = Vec::from_iter(
        objects
            .iter()
            .filter(|object| is_top(object) && App::of(object) == app),
    );
    let is_others = |claim: &&str| {
        !workload::writes_to_claim(own, claim)
            && members
                .iter()
                .any(|other| workload::writes_to_claim(other, claim))
    };
    claims.iter().copied().filter(is_others).collect()
}

fn revision_of(pod: &Value) -> [&str; 2] {
    [
        "metadata.labels.pod-template-hash",
        "metadata.labels.controller-revision-hash",
    ]
    .map(|label| pod.text(label))
}

/// The statuses of a Pod's containers that have run.
fn started(pod: &Value) -> impl Iterator<Item = &Value> {
    let all = pod
        .list("status.initContainerStatuses")
        .iter()
        .chain(pod.list("status.containerStatuses"));
    all.filter(|status| !status.text("containerID").is_empty())
}

/// A workload's revisions, the oldest first.
pub fn revisions<'a>(name: &str, objects: &'a [Value]) -> Vec<&'a Value> {
    let number = |revision: &Value| {
        revision["revision"].as_i64().or_else(|| {
            revision
                .annotation("deployment.kubernetes.io/revision")?
                .parse()
                .ok()
        })
    };
    let mut revisions = Vec::from_iter(
        objects
            .iter()
            .filter(|object| object["kind"] == "ReplicaSet" && workload_of(object) == name),
    );
    revisions.sort_by_key(|revision| number(revision));
    revisions
}

/// When a workload last got a revision that names other images.
pub fn last_image_change(name: &str, objects: &[Value]) -> Option<Timestamp> {
    let all = revisions(name, objects);
    let change = all
        .windows(2)
        .rfind(|pair| workload::images([pair[0]]) != workload::images([pair[1]]))?;
    change[1].text("metadata.creationTimestamp").parse().ok()
}

/// The images of the revision that a rollout is replacing. A Pod that starts after the rollout's end is no update.
fn replaced_images(own: &Value, objects: &[Value]) -> Images {
    let is_rolling = match own.text("kind") {
        "Deployment" => own
            .condition("Progressing")
            .is_some_and(|condition| condition["reason"] != "NewReplicaSetAvailable"),
        "StatefulSet" => own["status"]["currentRevision"] != own["status"]["updateRevision"],
        _ => false,
    };
    workload::images(
        revisions(&workload_of(own), objects)
            .into_iter()
            .nth_back(1)
            .filter(|_| is_rolling),
    )
}

fn has_run(status: &Value, image: &ContainerImage) -> bool {
    [&image.id, &image.digest]
        .iter()
        .any(|id| !id.is_empty() && status.text("imageID").ends_with(*id))
}

/// What is known of a workload's tags since an update. Of several containers, the greatest counts.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum TagState {
    Unchanged,
    /// Nothing suggests another version, and nothing rules one out.
    Unknown,
    /// A container has started with another version, or has pulled its tag anew.
    MayHaveMoved,
}

/// Whether a workload got another version of a tag after `updates`, the records of one update. No volume's history shows that
/// of a workload without a volume, so this looks at its Pods.
pub fn tag_state(name: &str, updates: &[&Update], objects: &[Value]) -> TagState {
    let time = updates.iter().map(|update| update.time).max();
    let is_later = |object: &Value, path: &str| object.text(path).parse().ok() > time;
    let recorded = || {
        updates
            .iter()
            .flat_map(|update| update.after.iter().chain(&update.before))
    };

    let of_container = |pod: &Value, status: &Value| {
        let key = format!("{name}/{}", status.text("name"));
        let mut containers = pod
            .list("spec.initContainers")
            .iter()
            .chain(pod.list("spec.containers"));
        let container = containers
            .find(|container| container["name"] == status["name"])
            .unwrap_or(&Value::Null);
        let starts = [
            "state.running.startedAt",
            "state.terminated.startedAt",
            "lastState.terminated.startedAt",
        ];
        let has_restarted =
            status["restartCount"] != 0 && starts.iter().any(|path| is_later(status, path));
        let has_started_since = has_restarted || is_later(pod, "metadata.creationTimestamp");
        if !has_started_since || container.text("image").contains('@') {
            return TagState::Unchanged;
        }

        let known = Vec::from_iter(recorded().filter(|(other, image)| {
            **other == key && container["image"] == image.name && !image.id.is_empty()
        }));
        if known.iter().any(|(_, image)| has_run(status, image)) {
            TagState::Unchanged
        } else if known.is_empty() && container["imagePullPolicy"] != "Always" {
            TagState::Unknown
        } else {
            TagState::MayHaveMoved
        }
    };
    let of_pod = |pod: &Value| {
        if has_claim(pod) {
            return Some(TagState::Unchanged);
        }
        started(pod).map(|status| of_container(pod, status)).max()
    };
    let own = || objects.iter().filter(|object| workload_of(object) == name);
    let is_accounted_for = |object: &Value| {
        has_claim(object)
            || workload::images([object])
                .values()
                .all(|image| image.name.contains('@'))
    };
    match own()
        .filter(|object| object["kind"] == "Pod")
        .filter_map(of_pod)
        .max()
    {
        Some(state) => state,
        None if own().filter(|object| is_top(object)).any(is_accounted_for) => TagState::Unchanged,
        None => TagState::Unknown,
    }
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use serde_json::json;

    use super::*;

    #[test]
    fn only_the_rollout_of_another_image_covers_the_database_of_its_own_app() {
        for (old, reason, release, node, expected) in [
            ("web:1", "ReplicaSetUpdated", "photos", "pi", true),
            ("web:2", "ReplicaSetUpdated", "photos", "pi", false),
            ("web:1", "NewReplicaSetAvailable", "photos", "pi", false),
            ("web:1", "ReplicaSetUpdated", "other", "pi", false),
            ("web:1", "ReplicaSetUpdated", "photos", "stranger", false),
        ] {
            let spec = |image: &str| json!({"nodeName": "pi", "containers": [{"name": "app", "image": image, "volumeMounts": [{"name": "data"}]}]});
            let top = |name: &str, release: &str| json!({"name": name, "annotations": {"meta.helm.sh/release-name": release}});
            let made = |kind: &str, name: &str| json!({"name": "p", "labels": {"pod-template-hash": "2"}, "ownerReferences": [{"kind": kind, "name": name, "controller": true}]});
            let revision = |number: u8, image: &str| json!({"kind": "ReplicaSet", "revision": number, "metadata": made("Deployment", "web"), "spec": {"template": {"spec": spec(image)}}});
            let database = json!({"template": {"spec": spec("db")}, "volumeClaimTemplates": [{"metadata": {"name": "data"}}]});
            let objects = [
                json!({"kind": "Deployment", "metadata": top("web", "photos"), "status": {"conditions": [{"type": "Progressing", "reason": reason}]}}),
                json!({"kind": "StatefulSet", "metadata": top("db", release), "spec": database}),
                json!({"kind": "Pod", "metadata": made("ReplicaSet", "web-2"), "spec": spec("web:2")}),
                revision(10, "web:2"),
                revision(9, old),
            ];
            let notice = StartNotice {
                pod: "p".into(),
                container: "app".into(),
                image: ContainerImage::named("web:2"),
                ..StartNotice::default()
            };
            let planned = plan(&notice, node, &objects, &["data-db-0", "unused"])
                .map(|(start, claims)| (start.previous, claims));
            assert_eq!(
                planned,
                expected.then(|| (Some(ContainerImage::named(old)), ["data-db-0"].into())),
                "{old} {reason} {release} {node}"
            );
        }
    }

    #[test]
    fn a_tag_that_may_have_moved_after_an_update_is_seen() {
        let image = ContainerImage {
            id: "sha256:2".into(),
            ..ContainerImage::named("web:2")
        };
        let update = Update {
            time: "2027-01-02T00:00:00Z".parse().unwrap(),
            ..Update::new(Images::new(), [("Pod/web/app".into(), image)].into())
        };
        assert_eq!(tag_state("Pod/stopped", &[&update], &[]), TagState::Unknown);
        for (name, day, restarts, id, policy, expected) in [
            (
                "web",
                3,
                0,
                "sha256:3",
                "IfNotPresent",
                TagState::MayHaveMoved,
            ),
            (
                "web",
                1,
                1,
                "sha256:3",
                "IfNotPresent",
                TagState::MayHaveMoved,
            ),
            ("web", 3, 1, "sha256:2", "Always", TagState::Unchanged),
            ("worker", 3, 0, "sha256:3", "Always", TagState::MayHaveMoved),
            ("worker", 1, 1, "sha256:3", "Always", TagState::MayHaveMoved),
            ("worker", 1, 0, "sha256:3", "Always", TagState::Unchanged),
            (
                "worker",
                3,
                0,
                "sha256:3",
                "IfNotPresent",
                TagState::Unknown,
            ),
        ] {
            let state = json!({"running": {"startedAt": "2027-01-04T00:00:00Z"}});
            let pod = json!({
                "kind": "Pod",
                "metadata": {"name": name, "creationTimestamp": format!("2027-01-0{day}T00:00:00Z")},
                "spec": {"containers": [{"name": "app", "image": "web:2", "imagePullPolicy": policy}]},
                "status": {"containerStatuses": [{"name": "app", "containerID": "c", "imageID": id, "restartCount": restarts, "state": state}]},
            });
            assert_eq!(
                tag_state(&format!("Pod/{name}"), &[&update], &[pod]),
                expected,
                "{name} {day} {id} {policy}"
            );
        }
    }
}
