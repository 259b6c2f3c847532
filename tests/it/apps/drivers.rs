//! What the scheduler and controllers do for drivers of volumes and devices, with the rights that they have. The test plays drivers and nodes.

use serde_json::{Value, json};

use crate::support::process::ControlPlane;
use crate::support::{attempt, eventually, run};

struct Scene(ControlPlane);

impl Scene {
    fn start() -> Self {
        let scene = Self(ControlPlane::start(&[]));
        scene.becomes("serviceaccount default", "{.metadata.name}", "default");
        for name in ["a", "b"] {
            scene.apply(&json!({"apiVersion": "v1", "kind": "Node", "metadata": {"name": name,
                "annotations": {"volumes.kubernetes.io/controller-managed-attach-detach": "true"}}}));
        }
        scene
    }

    fn kubectl(&self, arguments: &str) -> String {
        run(&mut self.0.sampan.kubectl(arguments))
    }

    fn apply(&self, object: &Value) {
        self.0.sampan.apply(&object.to_string());
    }

    /// Named like its node.
    fn pod(&self, node: &str, field: &str, entry: &Value) {
        self.apply(&json!({"apiVersion": "v1", "kind": "Pod", "metadata": {"name": node},
            "spec": {"nodeName": node, "containers": [{"name": "main", "image": "i"}], field: [entry]}}));
    }

    /// An unscheduled Pod that requests an extended resource, and tolerates a node without a kubelet.
    fn gpu_pod(&self, name: &str) {
        self.apply(&json!({"apiVersion": "v1", "kind": "Pod", "metadata": {"name": name}, "spec": {"tolerations": [{"operator": "Exists"}],
            "containers": [{"name": "main", "image": "i", "resources": {"limits": {"d.test/gpu": "1"}}}]}}));
    }

    /// Waits until the message of one of the object's conditions contains the words.
    fn reports(&self, what: &str, words: &str) {
        eventually(&format!("{what} reports {words}"), || {
            let messages = self.kubectl(&format!(
                "get {what} -o jsonpath={{.status.conditions[*].message}}"
            ));
            messages.contains(words).then_some(()).ok_or(messages)
        });
    }

    fn status(&self, what: &str, status: &Value) {
        let patch = json!({"status": status});
        self.kubectl(&format!(
            "patch {what} --subresource=status --type=merge -p {patch}"
        ));
    }

    fn becomes(&self, what: &str, path: &str, wanted: &str) {
        eventually(&format!("{path} of {what} becomes {wanted}"), || {
            let found = attempt(
                &mut self
                    .0
                    .sampan
                    .kubectl(&format!("get {what} -o jsonpath={path}")),
            )?;
            (found == wanted).then_some(()).ok_or(found)
        });
    }
}

#[test]
fn a_volume_follows_its_pods_from_node_to_node() {
    let scene = Scene::start();
    scene.apply(&json!({"apiVersion": "v1", "kind": "PersistentVolume", "metadata": {"name": "disk"},
        "spec": {"accessModes": ["ReadWriteOnce"], "capacity": {"storage": "1Gi"}, "csi": {"driver": "d.test", "volumeHandle": "h"}}}));
    scene.apply(&json!({"apiVersion": "v1", "kind": "PersistentVolumeClaim", "metadata": {"name": "data"},
        "spec": {"accessModes": ["ReadWriteOnce"], "storageClassName": "", "resources": {"requests": {"storage": "1Gi"}}}}));
    let volume = json!({"name": "data", "persistentVolumeClaim": {"claimName": "data"}});
    let is_on = |node| scene.becomes("volumeattachments", "{.items[*].spec.nodeName}", node);
    let a_has = |name| scene.becomes("node a", "{.status.volumesAttached[*].name}", name);
    scene.pod("a", "volumes", &volume);
    is_on("a");
    scene.status(
        scene.kubectl("get volumeattachments -o name").trim(),
        &json!({"attached": true}),
    );
    a_has("kubernetes.io/csi/d.test^h");
    scene.pod("b", "volumes", &volume);
    scene.becomes(
        "events --field-selector=reason=FailedAttachVolume",
        "{.items[0].involvedObject.name}",
        "b",
    );
    is_on("a");
    scene.kubectl("delete pod a --force");
    is_on("b");
    a_has("");
}

#[test]
fn a_pod_leaves_a_device_that_is_tainted() {
    let scene = Scene::start();
    scene.apply(&json!({"apiVersion": "resource.k8s.io/v1", "kind": "ResourceClaim", "metadata": {"name": "gpu"},
        "spec": {"devices": {"requests": [{"name": "r", "exactly": {"deviceClassName": "any"}}]}}}));
    scene.pod(
        "a",
        "resourceClaims",
        &json!({"name": "gpu", "resourceClaimName": "gpu"}),
    );
    let status = json!({
        "allocation": {"devices": {"results": [{"request": "r", "driver": "d.test", "pool": "p", "device": "one"}]}},
        "reservedFor": [{"resource": "pods", "name": "a", "uid": scene.kubectl("get pod a -o jsonpath={.metadata.uid}")}]});
    scene.status("resourceclaim gpu", &status);
    scene.apply(&json!({"apiVersion": "resource.k8s.io/v1", "kind": "ResourceSlice", "metadata": {"name": "s"},
        "spec": {"driver": "d.test", "nodeName": "a", "pool": {"name": "p", "generation": 1, "resourceSliceCount": 1},
            "devices": [{"name": "one", "taints": [{"key": "hot", "effect": "NoExecute"}]}]}}));
    scene.becomes(
        "pod a",
        "{.status.conditions[*].reason}",
        "DeletionByDeviceTaintManager",
    );
    scene.becomes("pod a", "{.metadata.deletionGracePeriodSeconds}", "30");

    a_device_backs_an_extended_resource(&scene);
    a_rule_clears_the_device(&scene);
}

/// Leaves the Pod `second` on node `b`, with its only device.
fn a_device_backs_an_extended_resource(scene: &Scene) {
    let set_version = |version: &str| {
        scene.status(
            "node b",
            &json!({"allocatable": {"pods": "9"}, "nodeInfo": {"kubeletVersion": version}}),
        );
    };
    set_version("v1.36.2+sampan0.3.0");
    scene.apply(&json!({"apiVersion": "resource.k8s.io/v1", "kind": "DeviceClass", "metadata": {"name": "gpu"},
        "spec": {"extendedResourceName": "d.test/gpu"}}));
    scene.apply(&json!({"apiVersion": "resource.k8s.io/v1", "kind": "ResourceSlice", "metadata": {"name": "b"},
        "spec": {"driver": "d.test", "nodeName": "b", "pool": {"name": "b", "generation": 1, "resourceSliceCount": 1},
            "devices": [{"name": "two"}]}}));

    // A claim counts as the extended resource too. The two Pods then fill the quota, so theirs must not count again.
    let used = |amount| scene.becomes("quota gpus", "{.status.used.*}", amount);
    scene.kubectl("create quota gpus --hard=requests.d.test/gpu=3");
    used("0");
    scene.apply(&json!({"apiVersion": "resource.k8s.io/v1", "kind": "ResourceClaim", "metadata": {"name": "spare"},
        "spec": {"devices": {"requests": [{"name": "r", "exactly": {"deviceClassName": "gpu"}}]}}}));
    used("1");

    scene.gpu_pod("first");
    scene.reports("pod first", "required features: DRAExtendedResource");
    set_version("v1.37.0+sampan0.4.0");
    let placement =
        "{.spec.nodeName},{.status.extendedResourceClaimStatus.requestMappings[*].requestName}";
    scene.becomes("pod first", placement, "b,container-0-request-0");
    scene.gpu_pod("second");
    scene.reports("pod second", "cannot allocate all claims");
    used("3");

    scene.status("pod first", &json!({"phase": "Succeeded"}));
    scene.becomes("pod second", placement, "b,container-0-request-0");
    scene.becomes(
        "resourceclaims",
        "{.items[*].metadata.ownerReferences[*].name}",
        "second",
    );
    used("2");
}

fn a_rule_clears_the_device(scene: &Scene) {
    let taint = |effect: &str| {
        scene.apply(&json!({"apiVersion": "resource.k8s.io/v1", "kind": "DeviceTaintRule", "metadata": {"name": "repair"},
            "spec": {"deviceSelector": {"pool": "b"}, "taint": {"key": "repair", "effect": effect}}}));
    };
    taint("None");
    scene.reports("devicetaintrule repair", "1 pod would be evicted");
    scene.becomes("pod second", "{.metadata.deletionTimestamp}", "");

    taint("NoExecute");
    scene.reports("pod second", "deleting due to NoExecute taint");
    scene.becomes(
        "devicetaintrule repair",
        "{.status.conditions[*].reason}",
        "Completed",
    );
    scene.kubectl("delete pod second --force");
    scene.becomes("resourceclaims", "{.items[*].metadata.name}", "gpu spare");

    scene.gpu_pod("third");
    scene.reports("pod third", "cannot allocate all claims");
    scene.kubectl("delete devicetaintrule repair");
    scene.becomes("pod third", "{.spec.nodeName}", "b");
}
