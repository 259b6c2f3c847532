//! Certificates for the ingress's hosts and for Pods, and names that resolve.

mod acme;
mod expiry;
pub mod home;
pub mod peers;
mod pods;

use std::process::Command;

use serde_json::{Value, json};

use crate::support::process::Sampan;
use crate::support::{attempt, eventually};

/// A subcommand on the server's machine.
pub fn sampan(server: &Sampan, arguments: &str) -> Command {
    let (program, data_dir) = (env!("CARGO_BIN_EXE_sampan"), server.data_dir.display());
    let mut command = server.shell(&format!("exec {program} {arguments} --data-dir={data_dir}"));
    command.env("KUBECONFIG", server.kubeconfig());
    command
}

/// Waits until a subcommand, whatever its exit code, prints a line with all these words.
fn prints(server: &Sampan, arguments: &str, words: &[&str]) {
    eventually(&format!("`sampan {arguments}` prints {words:?}"), || {
        let text = attempt(&mut sampan(server, arguments)).unwrap_or_else(|text| text);
        let has_all = |line: &str| words.iter().all(|word| line.contains(word));
        text.lines().any(has_all).then_some(()).ok_or(text.clone())
    });
}

/// Repeats until it succeeds, as a leader may change.
fn kubectl(server: &Sampan, arguments: &str) -> String {
    eventually(arguments, || attempt(&mut server.kubectl(arguments)))
}

fn apply(server: &Sampan, object: &Value) {
    let file = server.data_dir.with_file_name("object.json");
    std::fs::write(&file, object.to_string()).unwrap();
    kubectl(server, &format!("apply -f {}", file.display()));
}

/// Routes to the Service `web`. An empty `secret` names none.
fn ingress(name: &str, hosts: &[&str], secret: &str) -> Value {
    let backend = json!({"service": {"name": "web", "port": {"number": 80}}});
    let paths = json!([{"path": "/", "pathType": "Prefix", "backend": backend}]);
    let rules = hosts
        .iter()
        .map(|host| json!({"host": host, "http": {"paths": paths}}));
    let spec =
        json!({"tls": [{"hosts": hosts, "secretName": secret}], "rules": Value::from_iter(rules)});
    json!({"apiVersion": "networking.k8s.io/v1", "kind": "Ingress", "metadata": {"name": name}, "spec": spec})
}

/// Installs a CRD without a schema, and waits until it is served.
fn define(server: &Sampan, group: &str, kind: &str, plural: &str) {
    let name = format!("{plural}.{group}");
    let schema = json!({"openAPIV3Schema": {"type": "object", "x-kubernetes-preserve-unknown-fields": true}});
    let version = json!({"name": "v1", "served": true, "storage": true, "subresources": {"status": {}}, "schema": schema});
    let scope = if kind.ends_with("Class") {
        "Cluster"
    } else {
        "Namespaced"
    };
    let spec = json!({"group": group, "scope": scope, "names": {"kind": kind, "plural": plural}, "versions": [version]});
    let metadata =
        json!({"name": name, "annotations": {"api-approved.kubernetes.io": "unapproved"}});
    let definition = json!({"apiVersion": "apiextensions.k8s.io/v1", "kind": "CustomResourceDefinition", "metadata": metadata, "spec": spec});
    apply(server, &definition);
    kubectl(server, &format!("get {name}"));
}

/// Waits until the issuer reports this state.
fn status(server: &Sampan, host: &str, state: &str) -> Value {
    eventually(&format!("{host} is {state}"), || {
        let read = "-n kube-system get configmap sampan-certificates -o jsonpath={.data.status}";
        let text = attempt(&mut server.kubectl(read))?;
        let all: Vec<Value> = serde_json::from_str(&text).unwrap_or_default();
        let mut all = all.into_iter();
        let found = all.find(|one| one["host"] == host && one["state"] == state);
        found.ok_or(text)
    })
}

fn nodes_cannot_read(server: &Sampan, secret: &str) {
    for user in [
        "sampan:agent:ingress",
        "system:node:b --as-group=system:nodes",
    ] {
        for verb in ["get", "watch"] {
            let request = format!("auth can-i {verb} secrets/{secret} -n kube-system --as={user}");
            let answer = attempt(&mut server.kubectl(&request)).unwrap_err();
            assert!(answer.starts_with("no"), "{request}: {answer}");
        }
    }
}
