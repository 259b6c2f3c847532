//! Data in a directory of a node, which does not follow a Pod to another node.

use std::path::Path;

use serde_json::Value;

use super::{claim, kubectl};
use crate::json::{Json, join, selects};
use crate::kind::Kind;
use crate::reader::{Need, Reader};
use crate::report::{Finding, Layer};

/// What Pods mount from here is the state of each node, not their data.
const SYSTEM_PATHS: &str =
    "/boot /dev /etc /lib /proc /run /sys /tmp /usr /var/lib/kubelet /var/log /var/run";
/// Here every node may have mounted the same NAS.
const SHARED_PATHS: &str = "/media /mnt /nas /net /nfs";

fn is_below(path: &str, directories: &str) -> bool {
    let mut all = directories.split(' ');
    all.any(|directory| Path::new(path).starts_with(directory))
}

/// The PersistentVolume behind a volume of a Pod.
fn persistent<'a>(reader: &Reader<'a>, pod: &Value, volume: &Value) -> Option<&'a Value> {
    let (name, _) = claim::claim_of(pod, volume)?;
    let key = (Kind::PersistentVolumeClaim, pod.namespace(), name.as_str());
    let claim = reader.lookup(key, Need::Detail).ok()??;
    super::backup::volume_of(reader, claim).ok()?
}

/// Each volume of a Pod, with what holds its source: the PersistentVolume's spec, or the volume itself.
pub(super) fn sources<'a>(reader: &Reader<'a>, pod: &'a Value) -> Vec<(&'a Value, &'a Value)> {
    let volumes = pod.list("spec.volumes").iter();
    let source = |volume: &'a Value| {
        let spec = persistent(reader, pod, volume).map(|one| &one["spec"]);
        (volume, spec.unwrap_or(volume))
    };
    volumes.map(source).collect()
}

/// A directory of its node that a Pod writes, unless a volume ties the Pod to that node.
fn loose_directory<'a>(reader: &Reader<'a>, pod: &'a Value) -> Option<&'a str> {
    let sources = sources(reader, pod);
    if sources.iter().any(|(_, source)| source.has("nodeAffinity")) {
        return None;
    }
    sources.into_iter().find_map(|(volume, source)| {
        let path = source.at("hostPath.path").as_str()?;
        let containers = pod.list("spec.containers").iter();
        let mut mounts = containers.flat_map(|one| one.list("volumeMounts"));
        let is_data = mounts.any(|one| one["name"] == volume["name"] && one["readOnly"] != true)
            && ["", "Directory", "DirectoryOrCreate"].contains(&source.text("hostPath.type"))
            && path != "/"
            && !is_below(path, SYSTEM_PATHS);
        is_data.then_some(path)
    })
}

/// A workload that writes to a hostPath and is free to move.
pub(super) fn unpinned(reader: &Reader<'_>, kind: Kind, workload: &Value) -> Option<Finding> {
    let template = workload.at("spec.template.spec");
    let is_pinned = template.has("nodeName")
        || (template["nodeSelector"].as_object().into_iter().flatten())
            .any(|(key, _)| !["kubernetes.io/os", "kubernetes.io/arch"].contains(&key.as_str()))
        || template.has("affinity.nodeAffinity.requiredDuringSchedulingIgnoredDuringExecution");
    let has_volumes = template.has("volumes") || workload.has("spec.volumeClaimTemplates");
    if kind == Kind::DaemonSet || is_pinned || !has_volumes {
        return None;
    }
    // A user who may not list the nodes gets no such warning, which is no gap.
    let nodes = reader.fact(&crate::Query::List(Kind::Node, String::new()), Need::Detail);
    if nodes.ok()?.as_ref().ok()?.list("items").len() < 2 {
        return None;
    }

    let pods = reader.list_detail(Kind::Pod, workload.namespace()).iter();
    let is_own = |pod: &&Value| {
        pod.has("spec.nodeName") && selects(workload.at("spec.selector"), pod.at("metadata.labels"))
    };
    let pods: Vec<&Value> = pods.filter(is_own).collect();
    let newest = *pods
        .iter()
        .max_by_key(|pod| pod.text("metadata.creationTimestamp"))?;
    let (path, node) = (
        loose_directory(reader, newest)?,
        newest.text("spec.nodeName"),
    );
    let mut others = earlier_nodes(reader, workload, &pods);
    others.retain(|other| *other != node);

    let title = format!("{kind} {}", workload.name());
    let cause = match others.is_empty() {
        true if is_below(path, SHARED_PATHS) => return None,
        true => format!(
            "{title} writes to the hostPath {path} on node {node} but is not pinned to it, so its data is left behind if its Pod moves"
        ),
        false => format!(
            "{title} writes to the hostPath {path} on node {node}, and has also run on node {}: unless the nodes share that directory, its data was left behind there",
            join(others)
        ),
    };
    let next = kubectl("edit", kind, workload)
        .comment("add a nodeSelector for the node that has the data, or use a local-path claim");
    Some(Finding::new(Layer::Storage, cause, next).warning())
}

/// The nodes of the workload's Pods that have ended, and of those that the scheduler's events still name.
fn earlier_nodes<'a>(reader: &Reader<'a>, workload: &Value, pods: &[&'a Value]) -> Vec<&'a str> {
    let current = pods
        .iter()
        .filter(|pod| !pod.is_deleting() && !super::pod::is_finished(pod));
    let current: Vec<&str> = current.map(|pod| pod.text("spec.nodeName")).collect();
    let sets = reader
        .list_detail(Kind::ReplicaSet, workload.namespace())
        .iter();
    let sets = sets.filter(|set| super::generic::is_owned_by(set, workload));
    let creators: Vec<&str> = sets.map(Json::name).chain([workload.name()]).collect();

    let events = reader.list_detail(Kind::Event, workload.namespace()).iter();
    let assigned = events.filter_map(|event| {
        let (creator, _) = event.text("involvedObject.name").rsplit_once('-')?;
        let (_, node) = event.text("message").rsplit_once(" to ")?;
        (event["reason"] == "Scheduled" && creators.contains(&creator)).then_some(node)
    });
    let listed = pods.iter().map(|&pod| pod.text("spec.nodeName"));
    let mut all: Vec<&str> = listed.chain(assigned).collect();
    all.retain(|node| !current.contains(node));
    all.sort_unstable();
    all.dedup();
    all
}
