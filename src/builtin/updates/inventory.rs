//! The images of all apps, each with the version that runs.

use std::collections::{BTreeMap, BTreeSet};

use k8s_openapi::api::apps::v1::{DaemonSet, Deployment, ReplicaSet, StatefulSet};
use k8s_openapi::api::batch::v1::{CronJob, Job};
use k8s_openapi::api::core::v1::{Namespace, Pod};
use sampan_api::json::Json as _;
use sampan_client::client::target_of;
use sampan_client::{Client, ListParams, Resource};
use sampan_types::app::{App, AppKind, workload_of};
use sampan_types::keys;
use serde_json::Value;

use crate::UpdatesError;

/// Sampan's own helper images come with the executable.
const BUILT_IN: &str = "sampan.io/";

/// A registry accepts 255 bytes of name and 128 of tag, and a digest has up to 135.
const MAX_IMAGE_BYTES: usize = 520;

/// The objects that say which images run.
#[derive(Debug, Default)]
pub struct Inventory {
    pub namespaces: Vec<Value>,
    /// Workloads of all kinds, and Pods.
    pub objects: Vec<Value>,
}

/// One version of a container's image. The Pods of a workload may run several.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct UsedImage {
    pub app: App,
    /// `KIND/NAME`.
    pub workload: String,
    pub container: String,
    /// As the owner has written it, so without a digest that `compose up` has added.
    pub name: String,
    pub version: Version,
    /// Whether each start of the container pulls the tag.
    pub is_always_pulled: bool,
    /// The nodes that have this version, or else the home node of a Compose project.
    pub nodes: BTreeSet<String>,
    pub pull_secrets: BTreeSet<String>,
    /// The names and IDs of the images whose update `compose undo` has replaced with this version.
    undone: Vec<String>,
}

/// What a tag can be compared with.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub enum Version {
    /// `NAME@DIGEST`, or an image ID.
    Known(String),
    /// The owner has written a digest.
    Pinned,
    /// A Compose service whose image has no digest.
    Imported,
    /// No Pod reports a version.
    NotRunning,
}

impl UsedImage {
    /// The repository and the tag, as the owner has written them.
    pub fn repository_and_tag(&self) -> Option<(&str, &str)> {
        let (repository, tag) = self.name.split('@').next()?.rsplit_once(':')?;
        (!tag.contains('/')).then_some((repository, tag))
    }

    /// Whether the owner has tried the image with this digest or ID, and gone back.
    pub fn has_undone(&self, digest: &str, id: &str) -> bool {
        let mut undone = self.undone.iter();
        undone.any(|word| word == id || word.split_once('@').is_some_and(|(_, own)| own == digest))
    }
}

/// All objects of a kind, as JSON.
pub async fn list<K: Resource>(client: &Client) -> Result<Vec<Value>, UpdatesError> {
    let all = ListParams::default();
    let list = client.list_raw(&target_of::<K>(None, None), &all).await?;
    let mut objects = Vec::new();
    for item in &list.items {
        let mut object: Value = serde_json::from_slice(item)?;
        object["kind"] = K::KIND.into();
        objects.push(object);
    }
    Ok(objects)
}

impl Inventory {
    pub async fn read(client: &Client) -> Result<Self, UpdatesError> {
        let mut objects = list::<Pod>(client).await?;
        objects.extend(list::<Deployment>(client).await?);
        objects.extend(list::<StatefulSet>(client).await?);
        objects.extend(list::<DaemonSet>(client).await?);
        objects.extend(list::<ReplicaSet>(client).await?);
        objects.extend(list::<CronJob>(client).await?);
        objects.extend(list::<Job>(client).await?);
        let namespaces = list::<Namespace>(client).await?;
        Ok(Self {
            namespaces,
            objects,
        })
    }

    /// Null if there is none.
    pub fn namespace(&self, name: &str) -> &Value {
        let found = self.namespaces.iter().find(|object| object.name() == name);
        found.unwrap_or(&Value::Null)
    }

    /// Sorted by app.
    pub fn images(&self) -> Vec<UsedImage> {
        let mut pods = BTreeMap::<(&str, String), Vec<&Value>>::new();
        for pod in self.objects.iter().filter(|object| object["kind"] == "Pod") {
            if !pod.is_deleting() {
                let key = (pod.namespace(), workload_of(pod));
                pods.entry(key).or_default().push(pod);
            }
        }

        let mut images = Vec::new();
        for workload in self.objects.iter().filter(|object| is_updatable(object)) {
            let own = pods.get(&(workload.namespace(), workload_of(workload)));
            let own = own.map_or(&[][..], Vec::as_slice);
            for container in containers(workload) {
                let image = container.text("image");
                // The API accepts any text, which no node can pull and which would fill the record of all apps.
                if !image.starts_with(BUILT_IN) && is_reference(image) {
                    images.extend(self.versions(workload, container, own));
                }
            }
        }
        images.sort_by(|a, b| (&a.app, &a.name).cmp(&(&b.app, &b.name)));
        images
    }

    fn versions(&self, workload: &Value, container: &Value, pods: &[&Value]) -> Vec<UsedImage> {
        let app = App::of(workload);
        let namespace = self.namespace(&app.namespace);
        let written = container.text("image");
        let is_compose = app.kind == AppKind::ComposeProject;
        let (name, fixed) = match recorded_tag(namespace, written).filter(|_| is_compose) {
            Some(tag) => (tag, Some(Version::Known(written.to_owned()))),
            None if written.contains('@') => (written, Some(Version::Pinned)),
            None => (written, is_compose.then_some(Version::Imported)),
        };
        let unplaced = |version: Version| UsedImage {
            app: app.clone(),
            workload: workload_of(workload),
            container: container.text("name").to_owned(),
            name: name.to_owned(),
            version,
            is_always_pulled: container["imagePullPolicy"] == "Always",
            nodes: BTreeSet::new(),
            pull_secrets: BTreeSet::new(),
            undone: undone_updates(namespace, written),
        };

        let mut versions = BTreeMap::<Version, UsedImage>::new();
        for pod in current_pods(workload, pods) {
            let Some(reported) = reported_version(pod, container) else {
                continue;
            };
            let version = fixed.clone().unwrap_or(Version::Known(reported.to_owned()));
            let image = versions
                .entry(version.clone())
                .or_insert_with(|| unplaced(version));
            image.nodes.insert(pod.text("spec.nodeName").to_owned());
            let secrets = pod.list("spec.imagePullSecrets").iter();
            image
                .pull_secrets
                .extend(secrets.map(|secret| secret.text("name").to_owned()));
        }
        if versions.is_empty() {
            let mut image = unplaced(fixed.unwrap_or(Version::NotRunning));
            let home = namespace.annotation(keys::COMPOSE_HOME_NODE);
            image.nodes.extend(home.map(str::to_owned));
            return vec![image];
        }
        versions.into_values().collect()
    }
}

/// Whether the text can name an image.
fn is_reference(text: &str) -> bool {
    text.len() <= MAX_IMAGE_BYTES
        && text
            .bytes()
            .all(|byte| byte.is_ascii_graphic() && byte != b'`')
}

/// The tag of a container's image, if it was `compose up` that added the digest. `namespace` is that of the project.
pub fn recorded_tag<'a>(namespace: &Value, image: &'a str) -> Option<&'a str> {
    let (tag, _) = image.split_once('@')?;
    let lines = namespace.annotation(keys::COMPOSE_IMAGES)?.lines();
    let mut recorded = lines.filter_map(|line| line.split_once('='));
    recorded.any(|(name, _)| name == tag).then_some(tag)
}

/// Each line of the record has the image that came back, then the name and the ID of the one that was undone.
fn undone_updates(namespace: &Value, image: &str) -> Vec<String> {
    let lines = namespace
        .annotation(keys::COMPOSE_UNDONE)
        .unwrap_or_default()
        .lines();
    let own = lines.filter_map(|line| line.strip_prefix(image)?.strip_prefix(' '));
    own.flat_map(str::split_whitespace)
        .map(str::to_owned)
        .collect()
}

/// Whether it is a workload that no other has made, and that runs again.
fn is_updatable(object: &Value) -> bool {
    let is_top = workload_of(object) == format!("{}/{}", object.text("kind"), object.name());
    let is_compose = App::of(object).kind == AppKind::ComposeProject;
    let runs_again = match object.text("kind") {
        "Job" => is_compose,
        // A project's bare Pod is that of `compose run`.
        "Pod" => !is_compose && !has_ended(object),
        _ => true,
    };
    is_top && runs_again && !object.is_deleting()
}

fn has_ended(pod: &Value) -> bool {
    ["Succeeded", "Failed"].contains(&pod.text("status.phase"))
}

/// Without evicted Pods, and of a CronJob only the last run.
fn current_pods<'a>(workload: &Value, pods: &[&'a Value]) -> Vec<&'a Value> {
    let pods = pods.iter().copied();
    if workload["kind"] == "CronJob" {
        return Vec::from_iter(pods.max_by_key(|pod| pod.time("metadata.creationTimestamp")));
    }
    pods.filter(|pod| !has_ended(pod)).collect()
}

fn containers(object: &Value) -> impl Iterator<Item = &Value> {
    let spec = match object.text("kind") {
        "Pod" => object.at("spec"),
        "CronJob" => object.at("spec.jobTemplate.spec.template.spec"),
        _ => object.at("spec.template.spec"),
    };
    spec.list("containers")
        .iter()
        .chain(spec.list("initContainers"))
}

/// `None` if the container has not started, or the Pod is left from another image name.
fn reported_version<'a>(pod: &'a Value, container: &Value) -> Option<&'a str> {
    containers(pod)
        .find(|own| own["name"] == container["name"] && own["image"] == container["image"])?;
    let main = pod.list("status.containerStatuses").iter();
    let mut statuses = main.chain(pod.list("status.initContainerStatuses"));
    let status = statuses.find(|status| status["name"] == container["name"])?;
    Some(status.text("imageID")).filter(|id| !id.is_empty())
}

#[cfg(test)]
pub(crate) mod tests {
    use serde_json::json;

    use super::*;

    fn deployment(namespace: &str, labels: Value, image: &str) -> Value {
        let spec = json!({"containers": [{"name": "main", "image": image}]});
        let metadata = json!({"namespace": namespace, "name": "web", "labels": labels});
        json!({"kind": "Deployment", "metadata": metadata, "spec": {"template": {"spec": spec}}})
    }

    fn pod(node: &str, image: &str, id: &str) -> Value {
        let owner = json!({"kind": "ReplicaSet", "name": "web-1", "controller": true});
        json!({
            "kind": "Pod",
            "metadata": {"namespace": "home", "labels": {"pod-template-hash": "1"}, "ownerReferences": [owner]},
            "spec": {"nodeName": node, "containers": [{"name": "main", "image": image}], "imagePullSecrets": [{"name": "login"}]},
            "status": {"containerStatuses": [{"name": "main", "imageID": id}]},
        })
    }

    /// The stopped Compose project `notes`, whose file has `app:1`.
    pub(crate) fn project(image: &str) -> Inventory {
        let annotations = json!({
            keys::COMPOSE_IMAGES: "app:1=sha256:a\n", keys::COMPOSE_HOME_NODE: "pi",
            keys::COMPOSE_NAME: "notes", keys::COMPOSE_DIRECTORY: "/srv/notes",
        });
        Inventory {
            namespaces: vec![json!({"metadata": {"name": "notes", "annotations": annotations}})],
            objects: vec![deployment(
                "notes",
                json!({keys::COMPOSE_PROJECT: "notes"}),
                image,
            )],
        }
    }

    /// The release `photos`, with a Pod that reports `id`.
    pub(crate) fn chart(image: &str, id: &str) -> Inventory {
        let labels = json!({"app.kubernetes.io/instance": "photos"});
        Inventory {
            namespaces: Vec::new(),
            objects: vec![deployment("home", labels, image), pod("pi", image, id)],
        }
    }

    #[test]
    fn only_a_digest_that_the_owner_wrote_is_a_pin() {
        let known = |version: &str| Version::Known(version.to_owned());
        for (inventory, name, version) in [
            (project("app:1@sha256:a"), "app:1", known("app:1@sha256:a")),
            // After a pull that `up` has not applied.
            (project("app:1@sha256:0"), "app:1", known("app:1@sha256:0")),
            (project("db:1@sha256:a"), "db:1@sha256:a", Version::Pinned),
            (project("own"), "own", Version::Imported),
            (
                chart("app:1", "app@sha256:a"),
                "app:1",
                known("app@sha256:a"),
            ),
            (chart("app:1", ""), "app:1", Version::NotRunning),
            (
                chart("app:1@sha256:a", "x"),
                "app:1@sha256:a",
                Version::Pinned,
            ),
        ] {
            let images = inventory.images();
            let found = Vec::from_iter(images.iter().map(|image| (&*image.name, &image.version)));
            assert_eq!(found, [(name, &version)]);
        }
        assert!(project("app:1@sha256:a").images()[0].nodes.contains("pi"));
    }

    #[test]
    fn text_that_no_node_can_pull_is_no_image() {
        for text in ["a".repeat(600_000), "a\nb".to_owned()] {
            assert_eq!(chart(&text, "").images(), []);
        }
    }

    #[test]
    fn each_version_that_runs_is_listed_with_its_nodes() {
        let mut inventory = chart("app:1", "app@sha256:a");
        let mut evicted = pod("pi", "app:1", "app@sha256:0");
        evicted["status"]["phase"] = json!("Failed");
        inventory.objects.extend([
            pod("nas", "app:1", "app@sha256:a"),
            pod("nuc", "app:1", "app@sha256:b"),
            pod("nuc", "app:0", "app@sha256:0"),
            evicted,
        ]);
        let images = inventory.images();
        let nodes = Vec::from_iter(images.iter().map(|image| Vec::from_iter(&image.nodes)));
        assert_eq!(nodes, [vec!["nas", "pi"], vec!["nuc"]]);
        assert!(images[0].pull_secrets.contains("login"));
    }
}
