//! The control plane's side of replicated volumes. The test plays the nodes; `tests/vm/replicated` has real ones.

use std::process::Command;

use serde_json::{Value, json};

use crate::support::process::ControlPlane;
use crate::support::{attempt, eventually, output, run};

const ROLES: &str = "rv -o jsonpath={.items[0].status.replication.assignment.mode}/{.items[0].status.replication.assignment.primary.node}";

struct Scene(ControlPlane);

impl Scene {
    fn kubectl(&self, arguments: &str) -> String {
        run(&mut self.0.sampan.kubectl(arguments))
    }

    fn shows(&self, what: &str, wanted: &str) {
        eventually(&format!("{what} shows {wanted}"), || {
            let found = attempt(&mut self.0.sampan.kubectl(&format!("get {what}")))?;
            found.contains(wanted).then_some(()).ok_or(found)
        });
    }

    fn node(&self, name: &str, ready: &str) {
        self.0.sampan.apply(
            &json!({"apiVersion": "v1", "kind": "Node", "metadata": {"name": name}}).to_string(),
        );
        let patch = json!({"status": {"conditions": [{"type": "Ready", "status": ready}], "allocatable": {"pods": "9"}}});
        self.kubectl(&format!(
            "patch node {name} --subresource=status --type=merge -p {patch}"
        ));
    }

    fn volume(&self) -> Value {
        self.0
            .sampan
            .get_json("/apis/storage.sampan.io/v1/replicatedvolumes")
            .unwrap()["items"][0]
            .clone()
    }

    /// kubectl reads an object before it patches it, which the component itself has no need to.
    fn patch_as(&self, node: &str, replication: &Value) -> Result<String, String> {
        let (volume, patch) = (
            self.volume(),
            json!({"status": {"replication": replication}}),
        );
        let identity = format!(
            "--as=sampan:agent:replicated-storage --as-group=readers --as-user-extra=sampan.io/node-name={node}"
        );
        let name = volume["metadata"]["name"].as_str().unwrap();
        attempt(&mut self.0.sampan.kubectl(&format!(
            "patch rv {name} --type=merge -p {patch} {identity}"
        )))
    }

    fn report(&self, node: &str, link: &str, is_primary: bool) {
        let state = &self.volume()["status"]["replication"];
        let peer_disk = if link == "Connected" {
            "UpToDate"
        } else {
            "Unknown"
        };
        let report = json!({
            "timeline": state["timeline"], "assignment": state["assignment"], "mounted": is_primary, "filesystemBytes": 1 << 30,
            "device": {"link": link, "primary": is_primary, "peerPrimary": link == "Connected" && !is_primary, "disk": "UpToDate", "peerDisk": peer_disk},
            "trust": {"verified": true, "attachments": 1}, "trustEpoch": state["assignment"]["epoch"],
        });
        self.patch_as(node, &json!({"reports": {node: report}}))
            .unwrap();
    }

    fn sampan(&self, arguments: &str) -> String {
        let mut command = Command::new(env!("CARGO_BIN_EXE_sampan"));
        let done = output(
            command
                .args(arguments.split(' '))
                .env("KUBECONFIG", self.0.sampan.kubeconfig()),
        );
        String::from_utf8_lossy(&[done.stdout, done.stderr].concat()).into_owned()
    }
}

#[test]
fn a_claim_waits_for_two_nodes_fails_over_and_ends_in_the_trash() {
    let scene = Scene(ControlPlane::start(&[
        "--kube-controller-manager-arg=node-monitor-grace-period=1h",
    ]));
    let rule = json!({"verbs": ["get"], "apiGroups": ["storage.sampan.io"], "resources": ["*"]});
    scene.0.sampan.apply(&json!({"apiVersion": "rbac.authorization.k8s.io/v1", "kind": "ClusterRole", "metadata": {"name": "readers"}, "rules": [rule]}).to_string());
    scene.kubectl("create clusterrolebinding readers --clusterrole=readers --group=readers");
    scene.node("a", "True");
    let claim = json!({"storageClassName": "replicated", "accessModes": ["ReadWriteOnce"], "resources": {"requests": {"storage": "1Gi"}}});
    let set = json!({"apiVersion": "apps/v1", "kind": "StatefulSet", "metadata": {"name": "db"}, "spec": {
        "selector": {"matchLabels": {"app": "db"}},
        "template": {"metadata": {"labels": {"app": "db"}}, "spec": {"containers": [{"name": "db", "image": "db"}]}},
        "volumeClaimTemplates": [{"metadata": {"name": "data"}, "spec": claim}],
    }});
    scene.0.sampan.apply(&set.to_string());
    scene.shows(
        "events --field-selector=reason=ProvisioningFailed",
        "needs two nodes",
    );

    scene.node("b", "True");
    scene.shows(ROLES, "Creating/a");
    scene.report("a", "Connected", true);
    scene.shows("rv", "node b has not responded yet");
    scene.report("b", "Connected", false);
    scene.shows(ROLES, "Paired/a");
    scene.report("a", "Connected", true);
    scene.report("b", "Connected", false);
    scene.shows("rv", "Healthy");
    scene.shows("pod db-0 -o jsonpath={.spec.nodeName}", "a");

    // 0.3.0 reports no trust, and its CRD would prune that.
    let crd = "crd replicatedvolumes.storage.sampan.io";
    scene.kubectl(&format!(
        "annotate {crd} storage.sampan.io/schema-revision-"
    ));
    scene.shows(
        &format!("{crd} -o jsonpath={{.metadata.annotations}}"),
        "schema-revision",
    );
    scene
        .patch_as("b", &json!({"reports": {"b": {"trustEpoch": null}}}))
        .unwrap();
    scene.shows(
        "rv",
        "failover waits until the copies have been compared; upgrade node b",
    );
    assert_eq!(scene.volume()["status"]["replication"]["inSync"], false);
    scene.report("b", "Connected", false);
    scene.shows("rv", "Healthy");

    for foreign in [
        json!({"assignment": {"mode": "Alone"}}),
        json!({"inSync": false}),
        json!({"reports": {"a": null}}),
    ] {
        let refusal = scene.patch_as("b", &foreign).unwrap_err();
        assert!(refusal.contains("only change its own report"), "{refusal}");
    }

    // A primary that has announced its shutdown keeps the volume while it is connected.
    scene
        .patch_as("a", &json!({"reports": {"a": {"flushing": true}}}))
        .unwrap();
    scene.node("a", "Unknown");
    scene.shows("rv", "may still be writing the app's data to disk");
    scene.shows(ROLES, "Paired/a");
    scene.report("b", "Connecting", false);
    scene.shows(ROLES, "IsolatingStandby/a");
    scene.report("b", "StandAlone", false);
    scene.shows(ROLES, "Alone/b");
    scene.report("b", "StandAlone", true);
    scene.shows("pod db-0 -o jsonpath={.spec.nodeName}", "b");
    let why = scene.sampan("why pvc/data-db-0");
    assert!(why.contains("is degraded: node a is not ready"), "{why}");

    scene.kubectl("delete statefulset db --cascade=orphan");
    scene.kubectl("delete pod db-0 --force");
    scene.kubectl("delete pvc data-db-0");
    scene.shows("rv", "Trashed");
    scene.kubectl("delete rv --all --wait=false");
    scene.shows("rv", "yet to delete their copies: a, b");
    for node in ["a", "b"] {
        scene
            .patch_as(node, &json!({"reports": {node: null}}))
            .unwrap();
    }
    scene.shows("rv,pv -o jsonpath={.items}", "[]");
}
