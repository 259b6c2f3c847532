//! A replicated `ReadWriteMany` claim through its owner's accidents. The test plays the nodes, as in `replicated`.

use std::cell::RefCell;
use std::process::Command;

use serde_json::{Value, json};

use crate::support::process::ControlPlane;
use crate::support::{attempt, eventually, output, run};

const CRD: &str = "replicatedvolumes.storage.sampan.io";

/// The class has the name and the settings that manifests for Longhorn expect.
const APP: &str = "
{apiVersion: storage.k8s.io/v1, kind: StorageClass, metadata: {name: longhorn}, provisioner: sampan.io/replicated,
 volumeBindingMode: WaitForFirstConsumer, allowVolumeExpansion: true}
---
{apiVersion: v1, kind: PersistentVolumeClaim, metadata: {name: files},
 spec: {storageClassName: longhorn, accessModes: [ReadWriteMany], resources: {requests: {storage: 1Gi}}}}
---
{apiVersion: apps/v1, kind: Deployment, metadata: {name: web}, spec: {replicas: 3, selector: {matchLabels: {app: web}},
 template: {metadata: {labels: {app: web}}, spec: {terminationGracePeriodSeconds: 0, containers: [{name: web, image: web}],
 volumes: [{name: files, persistentVolumeClaim: {claimName: files}}]}}}}";

struct Scene {
    plane: ControlPlane,
    /// The nodes that are up.
    ready: RefCell<Vec<String>>,
}

impl Scene {
    fn kubectl(&self, arguments: &str) -> String {
        run(&mut self.plane.sampan.kubectl(arguments))
    }

    fn refusal(&self, arguments: &str) -> String {
        attempt(&mut self.plane.sampan.kubectl(arguments)).unwrap_err()
    }

    fn sampan(&self, arguments: &str) -> String {
        let mut command = Command::new(env!("CARGO_BIN_EXE_sampan"));
        command.args(arguments.split(' '));
        let done = output(command.env("KUBECONFIG", self.plane.sampan.kubeconfig()));
        String::from_utf8_lossy(&[done.stdout, done.stderr].concat()).into_owned()
    }

    fn items(&self, path: &str) -> Vec<Value> {
        let list = self.plane.sampan.get_json(path).unwrap_or_default();
        list["items"].as_array().cloned().unwrap_or_default()
    }

    fn volume(&self) -> Value {
        let mut all = self.items("/apis/storage.sampan.io/v1/replicatedvolumes");
        all.pop().unwrap_or_default()
    }

    fn set_ready(&self, node: &str, is_ready: bool) {
        let status = if is_ready { "True" } else { "Unknown" };
        let patch = json!({"status": {"conditions": [{"type": "Ready", "status": status}], "allocatable": {"pods": "9"}}});
        self.kubectl(&format!(
            "patch node {node} --subresource=status --type=merge -p {patch}"
        ));
        let mut ready = self.ready.borrow_mut();
        ready.retain(|other| other != node);
        ready.extend(is_ready.then(|| node.to_owned()));
    }

    /// Reports what the ready nodes would, once they have followed the present assignment.
    fn play_nodes(&self) {
        let volume = self.volume();
        let state = &volume["status"]["replication"];
        let Some(mode) = state["assignment"]["mode"].as_str() else {
            return;
        };
        let ready = self.ready.borrow();
        let link = match mode {
            "IsolatingPrimary" | "IsolatingStandby" | "Alone" => "StandAlone",
            _ if ready.len() < 2 => "Connecting",
            _ => "Connected",
        };
        let peer_disk = if link == "Connected" {
            "UpToDate"
        } else {
            "Unknown"
        };

        let mut reports = serde_json::Map::new();
        for node in ready.iter() {
            let is_primary = state["assignment"]["primary"]["node"] == *node && mode != "Releasing";
            let device = json!({
                "link": link, "primary": is_primary, "disk": "UpToDate", "peerDisk": peer_disk, "frozen": is_primary && link == "Connecting",
            });
            let last = &state["reports"][node];
            if last["assignment"] != state["assignment"] || last["device"]["link"] != link {
                let report = json!({
                    "timeline": state["timeline"], "assignment": state["assignment"], "mounted": is_primary, "filesystemBytes": 1 << 30,
                    "device": device, "trust": {"verified": true, "attachments": 1}, "trustEpoch": state["assignment"]["epoch"],
                });
                reports.insert(node.clone(), report);
            }
        }
        if !reports.is_empty() {
            let name = volume["metadata"]["name"].as_str().unwrap();
            let patch = json!({"status": {"replication": {"reports": reports}}});
            self.kubectl(&format!("patch rv {name} --type=merge -p {patch}"));
        }
    }

    fn until_status(&self, pointer: &str, wanted: &str) {
        eventually(&format!("{pointer} is {wanted}"), || {
            self.play_nodes();
            let status = self.volume()["status"].take();
            let is_reached = status.pointer(pointer).is_some_and(|found| found == wanted);
            is_reached.then_some(()).ok_or_else(|| status.to_string())
        });
    }

    fn until_pods_are_on(&self, node: &str) {
        eventually(&format!("all Pods are on {node}"), || {
            self.play_nodes();
            let pods = self.items("/api/v1/namespaces/default/pods");
            let nodes = Vec::from_iter(pods.iter().map(|pod| pod["spec"]["nodeName"].as_str()));
            (nodes == [Some(node); 3])
                .then_some(())
                .ok_or(format!("{nodes:?}"))
        });
    }

    fn until_event(&self, reason: &str, text: &str) {
        eventually(&format!("event {reason}"), || {
            let events = self.items(&format!("/api/v1/events?fieldSelector=reason={reason}"));
            let found = json!(events).to_string();
            found.contains(text).then_some(()).ok_or(found)
        });
    }
}

#[test]
fn its_pods_move_together_and_no_drain_or_deletion_loses_it() {
    let scene = Scene {
        plane: ControlPlane::start(&["--kube-controller-manager-arg=node-monitor-grace-period=1h"]),
        ready: RefCell::default(),
    };
    for node in ["a", "b"] {
        let object = json!({"apiVersion": "v1", "kind": "Node", "metadata": {"name": node}});
        scene.plane.sampan.apply(&object.to_string());
        scene.set_ready(node, true);
    }
    scene.plane.sampan.apply(APP);
    scene.until_status("/health", "Healthy");
    let assignment = scene.volume()["status"]["replication"]["assignment"].take();
    let [first, second] =
        ["primary", "standby"].map(|role| assignment[role]["node"].as_str().unwrap());
    scene.until_pods_are_on(first);
    scene.until_event("SharedOnOneNode", "all Pods of this claim run there");

    a_drain_waits_for_the_standby(&scene, first, second);

    scene.set_ready(second, false);
    scene.until_pods_are_on(first);

    deletions_keep_the_data(&scene, first);
}

fn a_drain_waits_for_the_standby(scene: &Scene, primary: &str, standby: &str) {
    scene.set_ready(standby, false);
    scene.until_status("/replication/assignment/mode", "Alone");
    // kubectl repeats a refused eviction until its timeout.
    eventually("the drain is refused", || {
        let refusal = scene.refusal(&format!("drain {primary} --timeout=4s"));
        let has_cause = refusal.contains("has the only current copy of claim files");
        has_cause.then_some(()).ok_or(refusal)
    });
    scene.until_pods_are_on(primary);

    let remedy = format!("kubectl uncordon {primary}");
    scene.until_status("/remedy", &remedy);
    let why = scene.sampan("why pvc/files");
    assert!(
        why.contains("must stay on") && why.contains(&remedy),
        "{why}"
    );

    scene.set_ready(standby, true);
    scene.until_status("/health", "Healthy");
    scene.kubectl(&format!("drain {primary} --timeout=120s"));
    scene.until_pods_are_on(standby);
    scene.kubectl(&format!("uncordon {primary}"));
    scene.until_status("/health", "Healthy");
}

fn deletions_keep_the_data(scene: &Scene, last_node: &str) {
    let refusal = scene.refusal("delete rv --all");
    assert!(
        refusal.contains("holds the data of claim default/files"),
        "{refusal}"
    );
    let refusal = scene.refusal(&format!("delete crd {CRD}"));
    assert!(
        refusal.contains("would delete every replicated volume"),
        "{refusal}"
    );

    // Without its PersistentVolume, the volume can be marked for deletion as version 0.3.0 allowed.
    let mut persistent = scene.items("/api/v1/persistentvolumes").remove(0);
    let name = persistent["metadata"]["name"].as_str().unwrap().to_owned();
    scene.kubectl(&format!("delete pv {name} --wait=false"));
    scene.kubectl(&format!(
        r#"patch pv {name} --type=merge -p {{"metadata":{{"finalizers":null}}}}"#
    ));
    scene.kubectl("delete rv --all --wait=false");
    persistent = json!({
        "apiVersion": "v1", "kind": "PersistentVolume", "spec": persistent["spec"],
        "metadata": {"name": name, "annotations": persistent["metadata"]["annotations"]},
    });
    scene.plane.sampan.apply(&persistent.to_string());
    scene.until_event("VolumeDeletionDeferred", "goes to the trash");

    scene.kubectl("delete deployment/web pvc/files");
    eventually("the PersistentVolume is reclaimed", || {
        let left = scene.items("/api/v1/persistentvolumes");
        left.is_empty().then_some(()).ok_or(format!("{left:?}"))
    });
    // The command would wait for the trash of a node that is ready.
    scene.set_ready(last_node, false);
    assert_eq!(scene.volume()["status"]["phase"], "Trashed");
    let port = scene.plane.url.rsplit(':').next().unwrap();
    let emptied = scene.sampan(&format!(
        "volume trash --empty --yes --https-listen-port={port} --data-dir={}",
        scene.plane.sampan.data_dir.display()
    ));
    assert!(
        emptied.contains("default") && emptied.contains("files"),
        "{emptied}"
    );
    assert_eq!(scene.volume()["status"]["phase"], "Deleting");
}
