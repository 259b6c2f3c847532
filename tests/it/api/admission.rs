//! The default admission plugins through the whole pipeline, and the ways around them that must stay shut.

mod workload_certificates;

use std::cell::Cell;
use std::ffi::OsStr;
use std::os::unix::ffi::OsStrExt as _;
use std::process::Command;

use base64::Engine as _;
use base64::engine::general_purpose::{STANDARD, URL_SAFE_NO_PAD};
use serde_json::{Value, json};

use crate::support::process::ControlPlane;
use crate::support::run;

const HERE: &str = "/api/v1/namespaces/default";
const ADMIN: &[&str] = &[];
const BOB: &[&str] = &["Impersonate-User: bob"];
const NODE: &[&str] = &[
    "Impersonate-User: system:node:one",
    "Impersonate-Group: system:nodes",
];

const THERE: &str = r#"
{apiVersion: v1, kind: List, items: [
 {apiVersion: v1, kind: ServiceAccount, metadata: {name: default}},
 {apiVersion: v1, kind: Node, metadata: {name: one}, status: {allocatable: {cpu: "2", memory: 1Gi}}},
 {apiVersion: v1, kind: Node, metadata: {name: two}},
 {apiVersion: storage.k8s.io/v1, kind: CSIDriver, metadata: {name: vault}, spec: {tokenRequests: [{audience: vault}]}},
 {apiVersion: storage.k8s.io/v1, kind: StorageClass, provisioner: x,
  metadata: {name: usual, annotations: {storageclass.kubernetes.io/is-default-class: "true"}}},
 {apiVersion: networking.k8s.io/v1, kind: IngressClass, spec: {controller: example.com/x},
  metadata: {name: usual, annotations: {ingressclass.kubernetes.io/is-default-class: "true"}}},
 {apiVersion: node.k8s.io/v1, kind: RuntimeClass, metadata: {name: heavy}, handler: h, overhead: {podFixed: {cpu: 250m}}}]}
"#;

struct Api {
    plane: ControlPlane,
    asked: Cell<usize>,
}

impl Api {
    /// `request` is method and path; `expected` the code, and words of the answer or its headers.
    #[track_caller]
    fn ask(
        &self,
        headers: &[impl AsRef<OsStr>],
        request: &str,
        body: &Value,
        expected: (u16, &str),
    ) -> (String, Value) {
        let (method, path) = request.split_once(' ').unwrap();
        let (method, media) = match method {
            "PATCH" => (method, "strategic-merge-patch+json"),
            "APPLY" => ("PATCH", "apply-patch+yaml"),
            _ => (method, "json"),
        };
        let mut curl = Command::new("curl");
        curl.args([
            "-sSik",
            "--http1.1",
            "--noproxy",
            "*",
            "-m",
            "120",
            "-H",
            "Expect:",
            "-X",
            method,
        ]);
        for header in headers {
            curl.arg("-H").arg(header);
        }
        curl.args(["--oauth2-bearer", "alice-token"]);
        if !body.is_null() {
            let file = self.plane.sampan.data_dir.with_file_name("body");
            std::fs::write(&file, body.to_string()).unwrap();
            curl.args([
                "-H",
                &format!("Content-Type: application/{media}"),
                "--data-binary",
                &format!("@{}", file.display()),
            ]);
        }
        let answer = run(curl.arg(format!("{}{path}", self.plane.url)));
        let fits =
            answer.starts_with(&format!("HTTP/1.1 {}", expected.0)) && answer.contains(expected.1);
        assert!(fits, "{request}: not {expected:?}: {answer:.2000}");
        self.asked.set(self.asked.get() + 1);
        let (head, body) = answer.split_once("\r\n\r\n").unwrap_or((&answer, ""));
        (
            head.to_owned(),
            serde_json::from_str(body).unwrap_or_default(),
        )
    }

    fn kubectl(&self, arguments: &str) {
        run(&mut self.plane.sampan.kubectl(arguments));
    }

    fn allow_bob(&self, name: &str, rule: &Value) {
        let role = json!({"metadata": {"name": name}, "rules": [rule]});
        self.ask(ADMIN, ROLES, &role, (201, ""));
        self.kubectl(&format!(
            "create clusterrolebinding {name} --clusterrole={name} --user=bob"
        ));
    }
}

const ROLES: &str = "POST /apis/rbac.authorization.k8s.io/v1/clusterroles";

fn pod(name: &str, mut spec: Value) -> Value {
    spec["containers"] =
        json!([{"name": "c", "image": "i", "resources": {"requests": {"cpu": "1"}}}]);
    json!({"apiVersion": "v1", "kind": "Pod", "metadata": {"name": name}, "spec": spec})
}

fn nodes_keep_to_their_own(api: &Api) {
    let create = format!("POST {HERE}/pods");
    let label = |key: &str| json!({"metadata": {"labels": {key: "x"}}});
    api.ask(NODE, "PATCH /api/v1/nodes/one", &label("a"), (200, ""));
    api.ask(NODE, "PATCH /api/v1/nodes/two", &label("a"), (403, "two"));
    api.ask(
        NODE,
        "PATCH /api/v1/nodes/one",
        &label("node-restriction.kubernetes.io/a"),
        (403, "label"),
    );
    api.ask(
        NODE,
        &create,
        &pod("own", json!({"nodeName": "one"})),
        (403, "mirror"),
    );
    for (node, audience, expected) in [
        ("one", "vault", (201, "")),
        ("one", "bank", (403, "audience")),
        ("two", "vault", (403, "different node")),
    ] {
        let name = format!("{node}-{audience}");
        let spec =
            json!({"nodeName": node, "volumes": [{"name": "v", "csi": {"driver": "vault"}}]});
        let (_, made) = api.ask(ADMIN, &create, &pod(&name, spec), (201, ""));
        let bound = json!({"apiVersion": "v1", "kind": "Pod", "name": name, "uid": made["metadata"]["uid"]});
        let token = json!({"spec": {"audiences": [audience], "boundObjectRef": bound}});
        api.ask(
            NODE,
            &format!("POST {HERE}/serviceaccounts/default/token"),
            &token,
            expected,
        );
    }
}

fn nobody_gains_rights(api: &Api) {
    let rule = |group: &str, resource: &str| json!({"apiGroups": [group], "resources": [resource], "verbs": ["create", "patch"]});
    api.allow_bob("roles", &rule("rbac.authorization.k8s.io", "clusterroles"));
    api.allow_bob("status", &rule("", "pods/status"));
    for (resource, expected) in [
        ("secrets", (403, "not currently held")),
        ("pods/status", (201, "")),
    ] {
        api.ask(
            BOB,
            ROLES,
            &json!({"metadata": {"name": "more"}, "rules": [rule("", resource)]}),
            expected,
        );
    }
    api.ask(
        BOB,
        "PATCH /apis/rbac.authorization.k8s.io/v1/clusterroles/cluster-admin",
        &json!({"metadata": {"labels": {"rbac.authorization.k8s.io/aggregate-to-view": "true"}}}),
        (403, "not currently held"),
    );
    api.ask(
        BOB,
        &format!("APPLY {HERE}/pods/new/status?fieldManager=m"),
        &pod("new", json!({})),
        (404, ""),
    );
    let secrets = format!("GET {HERE}/secrets");
    api.ask(
        &["Impersonate-User: jürgen"],
        &secrets,
        &Value::Null,
        (403, "jürgen"),
    );
    api.ask(
        &[OsStr::from_bytes(b"Impersonate-User: \xff")],
        &secrets,
        &Value::Null,
        (400, "UTF-8"),
    );
}

fn certificates(api: &Api) {
    const ALL: &str = "/apis/certificates.k8s.io/v1/certificatesigningrequests";
    for (group, tail, expected) in [
        ("system:masters", &b"\n"[..], (403, "masters")),
        ("system:masters", b"\n\xff", (403, "masters")),
        ("crew", b"\n", (201, "")),
    ] {
        let new = format!(
            "req -new -newkey ec -pkeyopt ec_paramgen_curve:P-256 -nodes -keyout /dev/null -subj /CN=a/O={group}"
        );
        let pem = run(Command::new("openssl").args(new.split(' ')));
        let request = json!({"metadata": {"name": "a"}, "spec": {"request": STANDARD.encode([pem.as_bytes(), tail].concat()),
            "signerName": "kubernetes.io/kube-apiserver-client", "usages": ["client auth"]}});
        api.ask(ADMIN, &format!("POST {ALL}"), &request, expected);
    }
    let rule = |resource: &str, verb: &str| json!({"apiGroups": ["certificates.k8s.io"], "resources": [resource], "verbs": [verb]});
    api.allow_bob("requests", &rule("*", "patch"));
    for (door, verb, status) in [
        (
            "approval",
            "approve",
            json!({"conditions": [{"type": "Approved", "status": "True"}]}),
        ),
        (
            "status",
            "sign",
            json!({"certificate": STANDARD.encode(api.plane.ca())}),
        ),
    ] {
        let (request, change) = (format!("PATCH {ALL}/a/{door}"), json!({"status": status}));
        api.ask(
            BOB,
            &request,
            &change,
            (403, &format!("not permitted to {verb}")),
        );
        api.allow_bob(verb, &rule("signers", verb));
        api.ask(BOB, &request, &change, (200, ""));
    }
}

fn classes_and_sizes(api: &Api) {
    let claims = format!("{HERE}/persistentvolumeclaims");
    let claim = |size: &str| json!({"metadata": {"name": "a"}, "spec": {"accessModes": ["ReadWriteOnce"], "resources": {"requests": {"storage": size}}}});
    api.ask(
        ADMIN,
        &format!("POST {claims}"),
        &claim("1Gi"),
        (201, "usual"),
    );
    api.ask(
        ADMIN,
        &format!("PATCH {claims}/a/status"),
        &json!({"status": {"phase": "Bound"}}),
        (200, ""),
    );
    api.ask(
        ADMIN,
        &format!("PATCH {claims}/a"),
        &claim("2Gi"),
        (403, "must support resize"),
    );
    let ingress = json!({"metadata": {"name": "a"}, "spec": {"rules": [{"host": "a.example"}]}});
    api.ask(
        ADMIN,
        "POST /apis/networking.k8s.io/v1/namespaces/default/ingresses",
        &ingress,
        (201, "usual"),
    );
    let heavy = pod(
        "heavy",
        json!({"nodeName": "one", "runtimeClassName": "heavy"}),
    );
    api.ask(ADMIN, &format!("POST {HERE}/pods"), &heavy, (201, "250m"));
    for (cpu, expected) in [
        ("2", (403, "cpu, requested: 2250, allocatable: 2000")),
        ("1500m", (200, "")),
    ] {
        let more = json!({"spec": {"containers": [{"name": "c", "resources": {"requests": {"cpu": cpu}}}]}});
        api.ask(
            ADMIN,
            &format!("PATCH {HERE}/pods/heavy/resize"),
            &more,
            expected,
        );
    }
    let set = json!({"metadata": {"name": "a"}, "spec": {"selector": {"matchLabels": {"a": "b"}},
        "updateStrategy": {"rollingUpdate": {"maxUnavailable": "37%"}},
        "template": {"metadata": {"labels": {"a": "b"}}, "spec": pod("", json!({}))["spec"]}}});
    api.ask(
        ADMIN,
        "POST /apis/apps/v1/namespaces/default/statefulsets",
        &set,
        (201, "37%"),
    );
}

fn forms(api: &Api) {
    api.ask(
        &["Accept: application/cbor"],
        &format!("GET {HERE}/pods"),
        &Value::Null,
        (406, ""),
    );
    api.ask(
        &["Content-Type: application/cbor"],
        &format!("POST {HERE}/pods"),
        &json!(1),
        (415, ""),
    );
    let aggregated = "Accept: application/json;g=apidiscovery.k8s.io;v=v2;as=APIGroupDiscoveryList";
    let (head, _) = api.ask(&[aggregated], "GET /apis", &Value::Null, (200, ""));
    let tag = head
        .lines()
        .find(|line| line.to_lowercase().starts_with("etag:"))
        .unwrap();
    api.ask(
        &[aggregated, &format!("If-None-Match{}", &tag[4..])],
        "GET /apis",
        &Value::Null,
        (304, ""),
    );
}

fn hostile_texts(api: &Api) {
    const KEY: &str = "$serde_json::private::RawValue";
    let layer = |inner: String, _| {
        let inner = inner.replace('\\', "\\u005c").replace('"', "\\u0022");
        format!(
            "{}{{\"{KEY}\":\"{inner}\"}}{}",
            "[".repeat(120),
            "]".repeat(120)
        )
    };
    let claims = format!("{{\"iss\":{}}}", (0..50).fold("1".to_owned(), layer));
    let [head, claims] = [r#"{"alg":"ES256"}"#, &claims].map(|part| URL_SAFE_NO_PAD.encode(part));
    api.ask(
        &[format!("Authorization: Bearer {head}.{claims}.AAAA")],
        "GET /api",
        &Value::Null,
        (401, ""),
    );
    let odd = pod(
        "odd",
        json!({"volumes": [{"name": "v", "csi": {"driver": "d", "volumeAttributes": {KEY: "x", "a": "x"}}}]}),
    );
    api.ask(ADMIN, &format!("POST {HERE}/pods"), &odd, (201, KEY));
    let unknown: Value = (0..100_000)
        .map(|number| (format!("k{number}"), 1))
        .collect();
    api.ask(
        ADMIN,
        &format!("PATCH {HERE}/pods/odd"),
        &unknown,
        (200, "unknown field"),
    );
    api.ask(
        ADMIN,
        &format!("DELETE {HERE}/pods/odd"),
        &Value::Null,
        (200, ""),
    );
}

#[test]
fn plugins_admit_and_refuse() {
    let plane = ControlPlane::start(&[
        // The test brings default classes of its own.
        "--disable=local-storage,ingress",
        "--disable-scheduler",
        "--disable-controller-manager",
        "--kube-apiserver-arg=runtime-config=certificates.k8s.io/v1beta1=true",
    ]);
    plane.sampan.apply(&format!("---{THERE}"));
    let api = Api {
        plane,
        asked: Cell::new(0),
    };
    api.kubectl("create clusterrolebinding alice --clusterrole=cluster-admin --user=alice");
    nodes_keep_to_their_own(&api);
    nobody_gains_rights(&api);
    workload_certificates::trust_bundles(&api);
    workload_certificates::pod_certificates(&api);
    // Lets Bob sign for any signer.
    certificates(&api);
    classes_and_sizes(&api);
    forms(&api);
    hostile_texts(&api);
    println!(
        "admission: {} requests admitted or refused as they should be",
        api.asked.get()
    );
}
