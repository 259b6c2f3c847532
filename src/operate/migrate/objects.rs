//! Which of k3s's objects carry over, and how they change. Pure.

mod advice;
mod charts;
mod packaged;
mod taints;
#[cfg(test)]
mod tests;
mod volumes;

use std::collections::{BTreeMap, BTreeSet};
use std::path::Path;
use std::sync::Arc;

use sampan_api::ResourceDef;
use sampan_api::meta::{self, items, text};
use serde_json::Value;

pub(crate) use self::packaged::is_packaged_manifest;
use crate::Report;
use crate::api::Snapshot;
use crate::options::Options;
use crate::report::listed;

const SYSTEM: &str = "kube-system";
const CRD: &str = "CustomResourceDefinition";
/// Without their owner these are of no use.
const DEPENDENTS: [&str; 5] = [
    "Pod",
    "ReplicaSet",
    "ControllerRevision",
    "EndpointSlice",
    "Job",
];
/// k3s's API certificate has an annotation of this prefix for each name that it has been reached by.
const SAN_ANNOTATION: &str = "listener.cattle.io/cn-";

/// Only the metadata is a tree: a cluster's objects as trees would not fit beside k3s on a small board.
pub(crate) struct Object {
    pub(crate) resource: Arc<ResourceDef>,
    metadata: Value,
    json: String,
}

impl Object {
    pub(crate) fn new(resource: Arc<ResourceDef>, tree: &Value) -> Self {
        let mut metadata = tree["metadata"].clone();
        meta::remove(&mut metadata, &["managedFields"]);
        Self {
            resource,
            metadata,
            json: tree.to_string(),
        }
    }

    pub(crate) fn tree(&self) -> Value {
        // It was written from a tree that was parsed at a greater depth.
        serde_json::from_str(&self.json).unwrap_or_default()
    }

    fn edit(&mut self, change: impl FnOnce(&mut Value)) {
        let mut tree = self.tree();
        change(&mut tree);
        *self = Self::new(Arc::clone(&self.resource), &tree);
    }

    /// Empty for a custom resource, whose kind may be named like a built-in one.
    fn kind(&self) -> &str {
        if self.resource.is_custom() {
            ""
        } else {
            &self.resource.kind
        }
    }

    fn is(&self, group: &str, kind: &str) -> bool {
        self.resource.group() == group && self.resource.kind == kind
    }

    pub(crate) fn name(&self) -> &str {
        text(&self.metadata, &["name"])
    }

    pub(crate) fn namespace(&self) -> &str {
        text(&self.metadata, &["namespace"])
    }

    fn full_name(&self) -> String {
        match self.namespace() {
            "" => self.name().to_owned(),
            namespace => format!("{namespace}/{}", self.name()),
        }
    }

    fn uid(&self) -> &str {
        text(&self.metadata, &["uid"])
    }

    fn label(&self, key: &str) -> &str {
        text(&self.metadata, &["labels", key])
    }

    fn annotation(&self, key: &str) -> &str {
        text(&self.metadata, &["annotations", key])
    }

    fn owners(&self) -> impl Iterator<Item = &str> {
        items(&self.metadata, &["ownerReferences"])
            .iter()
            .map(|owner| text(owner, &["uid"]))
    }

    /// Of a Pod, or of the Pods that a workload creates.
    fn pod_spec(&self) -> Option<Value> {
        let path: &[&str] = match self.kind() {
            "Pod" => &["spec"],
            "Deployment" | "StatefulSet" | "DaemonSet" | "Job" | "ReplicationController" => {
                &["spec", "template", "spec"]
            }
            "CronJob" => &["spec", "jobTemplate", "spec", "template", "spec"],
            _ => return None,
        };
        meta::remove(&mut self.tree(), path)
    }
}

pub(crate) struct Context<'a> {
    /// k3s's.
    pub(crate) options: &'a Options,
    pub(crate) k3s_data_dir: &'a Path,
    /// The packaged manifests that have a `.skip` file, without their extensions.
    pub(crate) skipped: &'a [String],
    pub(crate) has_helm: bool,
}

impl Context<'_> {
    fn is_disabled(&self, component: &str) -> bool {
        self.options
            .list("disable")
            .iter()
            .any(|name| name == component)
    }
}

#[derive(Default)]
pub(crate) struct Plan {
    pub(crate) revision: u64,
    pub(crate) objects: Vec<Object>,
    /// Each node's name, and whether it is a server.
    pub(crate) nodes: Vec<(String, bool)>,
    /// As Pods and workloads name them.
    pub(crate) images: BTreeSet<String>,
    /// Further names under which clients know the API server.
    pub(crate) sans: Vec<String>,
    /// Components that the user has turned off with a `.skip` file.
    pub(crate) disabled: Vec<String>,
    /// The PersistentVolumes whose data is below k3s's data directory.
    pub(crate) endangered_volumes: usize,
}

pub(crate) fn plan(snapshot: Snapshot, context: &Context<'_>, report: &mut Report) -> Plan {
    let all = snapshot.objects;
    let mut plan = Plan {
        revision: snapshot.revision,
        sans: sans(&all),
        ..Plan::default()
    };
    let addons = BTreeSet::from_iter(all.iter().filter_map(packaged::addon).map(str::to_owned));
    for name in context.skipped {
        match addons.contains(name) {
            true => report.warn(format!("your changes to k3s's {name} (it has a .skip file): Sampan's built-in component replaces it")),
            false if ["coredns", "traefik", "local-storage"].contains(&name.as_str()) => plan.disabled.push(name.clone()),
            false => {}
        }
    }
    let (mut kept, left_out) = partition(all, context);
    let gone = BTreeSet::from_iter(left_out.iter().map(Object::uid));
    for object in &mut kept {
        adapt(object, &gone, context);
    }
    plan.endangered_volumes = volumes::adopt(&mut kept, context, report);
    charts::adopt(&mut kept, context, report);
    taints::keep_open_ports(&mut kept, &left_out);
    advice::advise(&kept, addons.contains("traefik"), context, report);
    report.warn_of(
        "the objects of",
        &snapshot.unsupported,
        "Sampan does not serve these resources or their versions",
    );
    report.warn_of(
        "the fields",
        &Vec::from_iter(snapshot.unknown_fields),
        "Sampan's API does not have them",
    );

    report.carry(format!(
        "{} objects of k3s {}, with their UIDs: {}",
        kept.len(),
        snapshot.version,
        listed(&census(&kept))
    ));
    let replaced = left_out
        .iter()
        .filter(|one| matches!(one.kind(), "Deployment" | "DaemonSet"));
    report.warn_of(
        "k3s's own",
        &Vec::from_iter(replaced.map(Object::full_name)),
        "Sampan's built-in components replace them",
    );
    report.warn("all containers restart, as after a reboot; emptyDir volumes, container logs and Events start empty");
    for spec in kept.iter().filter_map(Object::pod_spec) {
        let containers = ["initContainers", "containers"]
            .iter()
            .flat_map(|key| items(&spec, &[key]));
        plan.images
            .extend(containers.map(|one| text(one, &["image"]).to_owned()));
    }
    for node in kept.iter().filter(|one| one.kind() == "Node") {
        let is_server = ["control-plane", "etcd"]
            .iter()
            .any(|role| node.label(&format!("node-role.kubernetes.io/{role}")) == "true");
        plan.nodes.push((node.name().to_owned(), is_server));
    }
    plan.objects = kept;
    plan
}

/// What carries over, and what is left out.
fn partition(all: Vec<Object>, context: &Context<'_>) -> (Vec<Object>, Vec<Object>) {
    let replacements = packaged::Replacements::new(&all, context);
    let (mut left_out, mut kept): (Vec<_>, Vec<_>) =
        all.into_iter().partition(|one| replacements.covers(one));
    loop {
        let gone = BTreeSet::from_iter(left_out.iter().map(|one| one.uid().to_owned()));
        let services = BTreeSet::from_iter(
            left_out
                .iter()
                .filter(|one| one.kind() == "Service")
                .map(Object::full_name),
        );
        let follows = |one: &mut Object| match one.kind() {
            "Endpoints" => services.contains(&one.full_name()),
            kind => DEPENDENTS.contains(&kind) && one.owners().any(|uid| gone.contains(uid)),
        };
        let before = left_out.len();
        left_out.extend(kept.extract_if(.., follows));
        if left_out.len() == before {
            return (kept, left_out);
        }
    }
}

/// Removes what waits for one of k3s's controllers, or would have the garbage collector delete the object.
fn adapt(object: &mut Object, gone: &BTreeSet<&str>, context: &Context<'_>) {
    if object.owners().any(|uid| gone.contains(uid)) {
        object.edit(|tree| {
            retain(tree, &["metadata", "ownerReferences"], |owner| {
                !gone.contains(text(owner, &["uid"]))
            })
        });
    }
    match object.kind() {
        "Node" => object.edit(|node| adapt_node(node, context)),
        "Service" if !context.is_disabled("servicelb") => object.edit(|service| {
            if text(service, &["spec", "loadBalancerClass"]).is_empty() {
                remove_finalizers(service, "service.kubernetes.io/load-balancer-cleanup");
                remove_finalizers(service, "svccontroller.k3s.cattle.io/");
                // Sampan leaves a Service alone that has addresses from another load balancer.
                meta::remove(service, &["status", "loadBalancer", "ingress"]);
            }
        }),
        _ => {}
    }
}

fn adapt_node(node: &mut Value, context: &Context<'_>) {
    remove_finalizers(node, "wrangler.cattle.io/");
    let has_flannel = context.options.get("flannel-backend") != Some("none");
    let is_stale = |key: &str| {
        key.starts_with("k3s.io/")
            || key.starts_with("etcd.k3s.cattle.io/")
            || (has_flannel && key.starts_with("flannel.alpha.coreos.com/"))
    };
    if let Some(Value::Object(annotations)) = meta::at_mut(node, &["metadata", "annotations"]) {
        annotations.retain(|key, _| !is_stale(key));
    }
    if text(node, &["spec", "providerID"]).starts_with("k3s://") {
        meta::remove(node, &["spec", "providerID"]);
    }
    retain(node, &["status", "conditions"], |one| {
        one["type"] != "EtcdIsVoter" && !(has_flannel && one["type"] == "NetworkUnavailable")
    });
}

fn retain(tree: &mut Value, path: &[&str], keep: impl FnMut(&Value) -> bool) {
    if let Some(Value::Array(list)) = meta::at_mut(tree, path) {
        list.retain(keep);
        if list.is_empty() {
            meta::remove(tree, path);
        }
    }
}

fn remove_finalizers(tree: &mut Value, prefix: &str) {
    retain(tree, &["metadata", "finalizers"], |name| {
        !name.as_str().is_some_and(|name| name.starts_with(prefix))
    });
}

/// Without those that every server's certificate has.
fn sans(all: &[Object]) -> Vec<String> {
    let serving = all
        .iter()
        .filter(|one| one.kind() == "Secret" && one.full_name() == "kube-system/k3s-serving");
    let annotations = serving.flat_map(|secret| meta::entries(&secret.metadata, &["annotations"]));
    let names = annotations
        .filter(|(key, _)| key.starts_with(SAN_ANNOTATION))
        .filter_map(|(_, name)| name.as_str());
    let is_usual = |name: &&str| {
        ["localhost", "127.0.0.1", "::1", "kubernetes"].contains(name)
            || name.starts_with("kubernetes.default")
    };
    names
        .filter(|name| !is_usual(name))
        .map(str::to_owned)
        .collect()
}

/// The numbers of those kinds that a user counts.
fn census(objects: &[Object]) -> Vec<String> {
    const KINDS: [&str; 7] = [
        "Namespace",
        "Deployment",
        "StatefulSet",
        "Pod",
        "Secret",
        "PersistentVolumeClaim",
        "",
    ];
    let mut counts: BTreeMap<&str, usize> = BTreeMap::new();
    for object in objects {
        *counts.entry(object.kind()).or_default() += 1;
    }
    let line = |kind: &&str| {
        Some(format!(
            "{} {}",
            if kind.is_empty() {
                "custom resources"
            } else {
                kind
            },
            counts.get(kind)?
        ))
    };
    KINDS.iter().filter_map(line).collect()
}
