//! As much of the controllers, the scheduler and the kubelets as the commands rely on.

use std::collections::{BTreeMap, BTreeSet};

use sampan_api::json::Json as _;
use sampan_replication::host::{data_path, volume_at};
use sampan_types::backup::NAME;
use sampan_types::keys;
use sampan_volumes_backup_repository::NAMESPACE as SYSTEM;
use sampan_volumes_backup_repository::config::{BACKUP_REQUEST, SERVED_REQUEST};
use serde_json::{Value, json};

use super::api::{CLAIMS, NOW, REPLICATED, VOLUMES};
use super::node;
use super::world::{NAMESPACE, Process, World, location, location_of, node_of, path_of};

pub(super) const HOSTNAME: &str = "kubernetes.io/hostname";

pub(super) fn reconcile(world: &mut World) {
    for volume in world.api.all(VOLUMES) {
        reconcile_volume(world, &volume);
    }
    for volume in world.api.all(REPLICATED) {
        reconcile_replicated(world, &volume);
    }
    reconcile_deployment(world);
    let pods = world.api.all("pods");
    let exists = |uid: &String| pods.iter().any(|pod| pod["metadata"]["uid"] == *uid);
    world.processes.retain(|uid, _| exists(uid));
    for pod in &pods {
        reconcile_pod(world, pod);
    }
    let config = world.api.get("configmaps", SYSTEM, NAME).unwrap();
    let request = &config["data"][BACKUP_REQUEST];
    if *request != config["data"][SERVED_REQUEST] {
        let served = json!({"data": {SERVED_REQUEST: request}});
        world.api.patch("configmaps", &config, &served);
    }
}

/// Binds, recovers and reclaims.
fn reconcile_volume(world: &mut World, volume: &Value) {
    let reference = volume.at("spec.claimRef");
    let claim = world
        .api
        .get(CLAIMS, reference.text("namespace"), reference.text("name"));
    let Some(claim) = claim.filter(|claim| claim["spec"]["volumeName"] == volume.name()) else {
        if volume["spec"]["persistentVolumeReclaimPolicy"] == "Delete" {
            node::move_to_trash(world, volume);
            world.api.remove(VOLUMES, volume);
        } else if volume.is_deleting() {
            world.api.remove(VOLUMES, volume);
        }
        return;
    };
    if !reference.has("uid") {
        let bound = json!({"spec": {"claimRef": {"uid": claim["metadata"]["uid"]}}});
        world.api.patch(VOLUMES, volume, &bound);
    }
    if claim["status"]["phase"] != "Bound" {
        world
            .api
            .patch(CLAIMS, &claim, &json!({"status": {"phase": "Bound"}}));
    }
    if volume.annotation(keys::RECOVER).is_some() {
        let mut all = world.snapshots.iter();
        let last = all.rfind(|one| one.0.volume == volume.name()).unwrap();
        let directory = world.directories.entry(location_of(volume));
        directory.or_insert_with(|| last.1.clone());
        world
            .api
            .annotate(VOLUMES, volume, json!({keys::RECOVER: null}));
    }
}

/// The primary changes once it has a standby on the wanted node, and no Pod has the volume mounted.
fn reconcile_replicated(world: &mut World, volume: &Value) {
    let directory = location("", &data_path(volume.name()));
    let persistent = world
        .api
        .get(VOLUMES, "", volume.text("spec.persistentVolume"));
    let is_used = |persistent: &Value| volume_at(path_of(persistent)) == Some(volume.name());
    let phase = match (volume.text("status.phase"), persistent.as_deref()) {
        (_, Some(persistent)) if is_used(persistent) => "Bound",
        ("Bound", Some(_)) => "Trashed",
        ("", _) => "Pending",
        (phase, _) => phase,
    };
    if volume.is_deleting() && phase != "Bound" {
        world.directories.remove(&directory);
        return world.api.remove(REPLICATED, volume);
    }

    let before = volume.at("status.replication.assignment");
    let (mut primary, mut standby) = (before.text("primary.node"), before.text("standby.node"));
    let mut wanted = volume["spec"]["moveTo"].as_str();
    match wanted {
        Some(node) if primary.is_empty() => {
            (primary, standby) = (node, if node == "a" { "b" } else { "a" });
        }
        Some(node) if node == primary => wanted = None,
        Some(node) if node != standby => standby = node,
        Some(_) if !world.is_mounted(&directory) => (primary, standby) = (standby, primary),
        _ => {}
    }
    let assignment = json!({
        "epoch": 1, "mode": "Paired", "forced": false,
        "primary": {"node": primary, "since": 1}, "standby": {"node": standby, "since": 1},
    });
    let is_current = assignment == *before
        && volume["status"]["phase"] == phase
        && volume["spec"]["moveTo"].as_str() == wanted;
    if !is_current {
        let reports = json!({primary: {"assignment": assignment, "mounted": true}});
        let status = json!({
            "phase": phase, "bytes": volume["spec"]["bytes"],
            "replaced": phase == "Trashed", "trashedAt": (phase == "Trashed").then_some(NOW),
            "replication": {"assignment": assignment, "inSync": true, "reports": reports},
        });
        let patch = json!({"spec": {"moveTo": wanted}, "status": status});
        world.api.patch(REPLICATED, volume, &patch);
    }
    if let Some(persistent) = persistent.filter(|one| is_used(one) && node_of(one) != primary) {
        world
            .api
            .annotate(VOLUMES, &persistent, json!({keys::VOLUME_NODE: primary}));
        for pod in world.api.all("pods") {
            if pod.has("spec.nodeName") && pod["spec"]["nodeName"] != primary {
                world.api.remove("pods", &pod);
            }
        }
    }
}

/// Replaces a Pod as soon as it is being deleted, but rolls nothing out: a command must not count on that.
fn reconcile_deployment(world: &mut World) {
    let Some(deployment) = world.deployment() else {
        return;
    };
    let mut pods = world.api.all("pods");
    pods.retain(|pod| pod.namespace() == NAMESPACE);
    if deployment.is_deleting() {
        match pods.iter().find(|pod| !pod.is_deleting()) {
            Some(pod) => world.api.delete("pods", pod, &Value::Null),
            None if pods.is_empty() => world.api.remove("deployments", &deployment),
            None => {}
        }
    } else if pods.iter().all(|pod| pod.is_deleting()) {
        let owner = json!({
            "apiVersion": "apps/v1", "kind": "ReplicaSet", "name": "web-x", "controller": true,
            "uid": deployment["metadata"]["uid"],
        });
        let mut pod = deployment.at("spec.template").clone();
        pod["metadata"]["name"] = format!("web-x-{}", world.api.revision).into();
        pod["metadata"]["namespace"] = NAMESPACE.into();
        pod["metadata"]["labels"]["pod-template-hash"] = "x".into();
        pod["metadata"]["ownerReferences"] = json!([owner]);
        (pod["apiVersion"], pod["kind"]) = ("v1".into(), "Pod".into());
        pod["status"] = json!({"phase": "Pending"});
        world.api.create("pods", pod);
    }
}

/// Schedules, starts and ends.
fn reconcile_pod(world: &mut World, pod: &Value) {
    let uid = pod.text("metadata.uid");
    if pod.is_deleting() {
        // An app writes as it ends.
        world.let_app_write();
        world.processes.remove(uid);
        return world.api.remove("pods", pod);
    }
    if world.processes.contains_key(uid) {
        return;
    }
    let volumes = pod.list("spec.volumes").iter().map(|volume| {
        let claim = volume.text("persistentVolumeClaim.claimName");
        Some((claim, world.volume_in(pod.namespace(), claim)?))
    });
    let Some(volumes) = volumes.collect::<Option<BTreeMap<_, _>>>() else {
        return;
    };
    let mut nodes = BTreeSet::from_iter(volumes.values().map(|volume| node_of(volume)));
    nodes.extend(pod["spec"]["nodeSelector"][HOSTNAME].as_str());
    nodes.extend(pod["spec"]["nodeName"].as_str());
    nodes.remove("");
    let node = nodes.pop_first().unwrap_or("a");
    if !nodes.is_empty() {
        return;
    }
    // The scheduler knows nothing of holds.
    if !pod.has("spec.nodeName") {
        world
            .api
            .patch("pods", pod, &json!({"spec": {"nodeName": node}}));
    }
    let waits = |volume: &Value| {
        volume.annotation(keys::HOLD).is_some() || volume.annotation(keys::RECOVER).is_some()
    };
    let is_app = pod.namespace() == NAMESPACE;
    if volumes.values().any(|volume| waits(volume)) || (is_app && world.app().is_some()) {
        return;
    }
    let is_project = pod["metadata"]["labels"][keys::COMPOSE_PROJECT].is_string();
    assert!(
        !is_project || world.has_refused || world.files.contains(node),
        "a project starts without its files: {world}"
    );
    let mounts = volumes
        .iter()
        .map(|(claim, volume)| ((*claim).to_owned(), location_of(volume)));
    let process = Process {
        node: node.to_owned(),
        image: pod["spec"]["containers"][0].text("image").to_owned(),
        mounts: mounts.collect(),
        is_app,
    };
    world.processes.insert(uid.to_owned(), process);
    let status = json!({
        "phase": "Running",
        "conditions": [{"type": "Ready", "status": "True"}],
        "containerStatuses": [{"state": {"running": {}}}],
    });
    world.api.patch("pods", pod, &json!({"status": status}));
}
