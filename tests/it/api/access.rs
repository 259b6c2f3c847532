//! Others are asked: whose a token is, and what its owner may do, with answers that are kept and both policies for failures.

use std::path::Path;

use serde_json::{Value, json};

use crate::support::process::ControlPlane;
use crate::support::webhook::Webhook;
use crate::support::{Scratch, eventually, output, run};

/// One user is known; what he may do depends on the namespace.
fn answer(path: &str, review: &Value) -> Option<Value> {
    let spec = &review["spec"];
    let status = match path {
        "/whose" if spec["token"] == "moored" => {
            json!({"authenticated": true, "user": {"username": "mo", "uid": "7", "groups": ["dock"]}})
        }
        "/whose" => json!({"authenticated": false, "error": "never seen"}),
        "/may" => match spec["resourceAttributes"]["namespace"].as_str() {
            Some("open") => json!({"allowed": true, "reason": "it is open"}),
            Some("shut") => json!({"allowed": false, "denied": true, "reason": "it is shut"}),
            _ => json!({"allowed": false}),
        },
        _ => return None,
    };
    Some(json!({"apiVersion": review["apiVersion"], "kind": review["kind"], "status": status}))
}

fn kubeconfig(webhook: &Webhook, path: &str) -> String {
    let server = format!("https://127.0.0.1:{}{path}", webhook.port);
    json!({"apiVersion": "v1", "kind": "Config", "current-context": "c",
        "contexts": [{"name": "c", "context": {"cluster": "x", "user": "u"}}],
        "clusters": [{"name": "x", "cluster": {"server": server, "certificate-authority-data": webhook.bundle()}}],
        "users": [{"name": "u", "user": {"token": "t"}}]})
    .to_string()
}

fn authorizers(kubeconfig: &Path, on_failure: &str) -> String {
    json!({"apiVersion": "apiserver.config.k8s.io/v1", "kind": "AuthorizationConfiguration", "authorizers": [
        {"type": "Webhook", "name": "harbour", "webhook": {
            "timeout": "1s", "authorizedTTL": "5m", "unauthorizedTTL": "5m", "failurePolicy": on_failure,
            "subjectAccessReviewVersion": "v1", "matchConditionSubjectAccessReviewVersion": "v1",
            "matchConditions": [{"expression": "'dock' in request.groups && has(request.resourceAttributes)"}],
            "connectionInfo": {"type": "KubeConfigFile", "kubeConfigFile": kubeconfig}}},
        {"type": "Node", "name": "node"}, {"type": "RBAC", "name": "rbac"}]})
    .to_string()
}

#[test]
fn webhooks_say_whose_a_token_is_and_what_he_may() {
    let folder = Scratch::new("access");
    let file = |name: &str| folder.path().join(name);
    let webhook = Webhook::start(&[], answer);
    std::fs::write(file("whose"), kubeconfig(&webhook, "/whose")).unwrap();
    std::fs::write(file("may"), kubeconfig(&webhook, "/may")).unwrap();
    std::fs::write(file("authorizers"), authorizers(&file("may"), "Deny")).unwrap();
    let argument =
        |name: &str, file: &Path| format!("--kube-apiserver-arg={name}={}", file.display());
    let plane = ControlPlane::start(&[
        "--disable-scheduler",
        "--disable-controller-manager",
        "--kube-apiserver-arg=authentication-token-webhook-version=v1",
        &argument("authentication-token-webhook-config-file", &file("whose")),
        &argument("authorization-config", &file("authorizers")),
    ]);
    assert_eq!(webhook.total(), 0, "nobody else is asked about");
    let ask = |token: &str, arguments: &str| {
        let found = output(&mut plane.kubectl_as(token, arguments));
        match found.status.success() {
            true => Ok(String::from_utf8_lossy(&found.stdout).into_owned()),
            false => Err(String::from_utf8_lossy(&found.stderr).into_owned()),
        }
    };
    let look = |namespace: &str| ask("moored", &format!("-n {namespace} get configmap a"));
    let refused = |namespace: &str, words: &str| {
        let said = look(namespace).unwrap_err();
        assert!(said.contains(words), "{namespace}: {said}, not {words}");
    };
    assert!(
        ask("adrift", "get configmaps")
            .unwrap_err()
            .contains("must be logged in")
    );

    refused("open", "NotFound");
    refused("shut", "Forbidden");
    refused("shut", "it is shut");
    refused("other", "Forbidden");
    // Roles come after the webhook: what it denies stays denied.
    run(&mut plane
        .sampan
        .kubectl("create clusterrolebinding mo --clusterrole=view --user=mo"));
    refused("other", "NotFound");
    refused("shut", "it is shut");
    let may = ask("moored", "-n open auth can-i delete pods").unwrap();
    assert_eq!(may.trim(), "yes");
    let review = webhook.last("/may");
    let asked = &review["spec"]["resourceAttributes"];
    let asked =
        ["namespace", "verb", "resource"].map(|key| asked[key].as_str().unwrap_or_default());
    assert_eq!(
        (asked, &review["spec"]["user"]),
        (["open", "delete", "pods"], &json!("mo"))
    );

    let before = webhook.total();
    refused("open", "NotFound");
    refused("shut", "it is shut");
    assert_eq!(before, webhook.total(), "answers are kept");

    let forgetful = authorizers(&file("may"), "Deny").replace(
        r#""authorizedTTL":"5m""#,
        r#""cacheAuthorizedRequests":false"#,
    );
    std::fs::write(file("forgetful"), forgetful).unwrap();
    let other = ControlPlane::start(&[
        "--disable-scheduler",
        "--disable-controller-manager",
        "--kube-apiserver-arg=authentication-token-webhook-version=v1",
        &argument("authentication-token-webhook-config-file", &file("whose")),
        &argument("authorization-config", &file("forgetful")),
    ]);
    for _ in 0..2 {
        let asked = webhook.count("/may");
        run(&mut other.kubectl_as("moored", "get --raw /api/v1/namespaces/open/configmaps"));
        assert_eq!(webhook.count("/may"), asked + 1, "once a request");
    }

    for path in ["namespaces", "namespaces/default"] {
        let told = ask(
            "moored",
            &format!("get --raw /api/v1/namespaces/open/{path}"),
        );
        let told = told.expect_err("rights in one namespace reach no other");
        assert!(told.contains("NotFound"), "{told}");
    }

    drop(webhook);
    refused("open", "NotFound");
    refused("new", "Forbidden");
    std::fs::write(file("authorizers"), authorizers(&file("may"), "NoOpinion")).unwrap();
    eventually("roles decide", || match look("new") {
        Err(said) if said.contains("NotFound") => Ok(()),
        other => Err(format!("{other:?}")),
    });
    println!(
        "access: one user known and judged by a webhook in {} questions; refused without it by one policy, left to roles by the other",
        before
    );
}
