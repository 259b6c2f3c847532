//! Workloads whose Pods are refused or fail, and healthy ones.

use serde_json::json;

use super::{Scene, network, pod_spec, pods, script};

pub fn quota(scene: &Scene<'_>) {
    scene.kubectl("create quota small --hard=pods=0");
    scene.workload("Deployment", "app", json!({}), json!({}));
    scene.workload("StatefulSet", "app", json!({}), json!({}));
    scene.service("app", "app", 8080.into());
    for object in ["deployment/app", "sts/app", "service/app"] {
        scene.why(object, "api", &["exceeded quota: small"]);
    }
}

pub fn webhook(scene: &Scene<'_>) {
    let namespace = &scene.namespace;
    scene.apply(&json!({
        "apiVersion": "admissionregistration.k8s.io/v1", "kind": "ValidatingWebhookConfiguration",
        "metadata": {"name": namespace},
        "webhooks": [{
            "name": "guard.example.com", "admissionReviewVersions": ["v1"], "sideEffects": "None", "timeoutSeconds": 1,
            "clientConfig": {"service": {"namespace": namespace, "name": "guard"}},
            "namespaceSelector": {"matchLabels": {"kubernetes.io/metadata.name": namespace}},
            "rules": [{"apiGroups": [""], "apiVersions": ["v1"], "operations": ["CREATE"], "resources": ["pods"]}],
        }],
    }));
    scene.why("", "api", &["webhook guard.example.com is down"]);
    scene.workload("Deployment", "app", json!({}), json!({}));
    scene.workload("DaemonSet", "app", json!({}), json!({}));
    for object in ["deployment/app", "daemonset/app"] {
        scene.why(object, "api", &["webhook is down", "guard.example.com"]);
    }
    scene.kubectl(&format!(
        "delete validatingwebhookconfiguration {namespace}"
    ));
}

pub fn admission(scene: &Scene<'_>) {
    scene.kubectl(&format!(
        "label namespace {} pod-security.kubernetes.io/enforce=baseline",
        scene.namespace
    ));
    scene.workload("Deployment", "root", json!({"hostPID": true}), json!({}));
    scene.workload(
        "Deployment",
        "account",
        json!({"serviceAccountName": "robot"}),
        json!({}),
    );
    scene.why("deployment/root", "api", &["Pod Security", "hostPID"]);
    scene.why("deployment/account", "config", &["ServiceAccount", "robot"]);
}

fn job(scene: &Scene<'_>, name: &str, line: &str) {
    let spec = pod_spec(json!({"restartPolicy": "Never"}), script(line));
    scene.create(
        "batch/v1 Job",
        name,
        json!({"backoffLimit": 0, "template": {"spec": spec}}),
    );
}

pub fn failed_job(scene: &Scene<'_>) {
    job(scene, "report", "echo no input; exit 2");
    scene.why_with(
        "job/report",
        "container",
        &["code 2"],
        "BackoffLimitExceeded",
    );
    scene.why_with("job/report", "container", &["code 2"], "log: no input");
}

pub fn stuck_rollout(scene: &Scene<'_>) {
    scene.workload("Deployment", "app", json!({}), json!({}));
    scene.healthy("deployment/app");
    scene.workload(
        "Deployment",
        "app",
        json!({}),
        json!({"image": "sampan.test/web:9", "imagePullPolicy": "Never"}),
    );
    scene.why("deployment/app", "image", &["web:9"]);
    scene.kubectl("rollout undo deployment/app");
    scene.healthy("deployment/app");
}

pub fn healthy(scene: &Scene<'_>) {
    pods::claim(scene, "data", "local-path");
    pods::claim(scene, "unused", "local-path");
    scene.workload("Deployment", "web", json!({}), json!({}));
    scene.workload(
        "StatefulSet",
        "db",
        pods::with_claim(json!({}), "data"),
        json!({}),
    );
    scene.workload("DaemonSet", "agent", json!({}), json!({}));
    scene.service("web", "web", 8080.into());
    network::route(scene, "web", "web", 80, json!({}));
    job(scene, "once", "true");
    scene.kubectl("wait --for=condition=Complete job/once --timeout=180s");
    let objects = "deploy/web sts/db pod/db-0 ds/agent job/once svc/web ing/web pvc/data pvc/unused node/a node/b";
    objects.split(' ').for_each(|object| scene.healthy(object));
    scene.healthy("");
    scene.why("widget/x", "api", &["is not known"]);
    scene.why("pod/a pod/b", "api", &["takes one object"]);
}

pub fn other_kinds(scene: &Scene<'_>) {
    scene.kubectl(&format!(
        "create cronjob nightly --image={} --schedule=@daily",
        super::IMAGE
    ));
    scene.kubectl(r#"patch cronjob nightly -p {"spec":{"suspend":true}}"#);
    scene.why("cj/nightly", "controller remark", &["suspended"]);
    // ConfigMaps have no rules, so discovery finds the kind.
    scene.apply(&json!({"apiVersion": "v1", "kind": "ConfigMap", "metadata": {"name": "held", "finalizers": ["example.com/hold"]}}));
    scene.why("cm/held", "none", &["no rules"]);
    scene.kubectl("delete configmap held --wait=false");
    scene.why(
        "configmap held",
        "controller",
        &["finalizer example.com/hold"],
    );
    scene.kubectl(r#"patch configmap held --type=merge -p {"metadata":{"finalizers":null}}"#);
}
