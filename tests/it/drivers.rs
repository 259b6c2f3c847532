//! What controllers do for drivers of volumes and devices, with the rights that they have. The test plays drivers and nodes.

use serde_json::{Value, json};

use crate::support::process::ControlPlane;
use crate::support::{attempt, eventually, run};

struct Scene(ControlPlane);

impl Scene {
    fn start() -> Self {
        let scene = Self(ControlPlane::start(&["--disable-scheduler"]));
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
}
