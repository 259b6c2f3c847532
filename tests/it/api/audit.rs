//! The audit log as its policy wants it: levels, stages, what was sent and answered, who was let in and why, for clients
//! of all kinds and for the actors inside the server.

use std::collections::BTreeSet;
use std::path::Path;

use serde_json::Value;

use crate::support::process::ControlPlane;
use crate::support::{Scratch, eventually, output, run};

const POLICY: &str = r#"
apiVersion: audit.k8s.io/v1
kind: Policy
omitStages: [RequestReceived]
rules:
- {level: None, nonResourceURLs: ["/readyz*", "/api*", /openapi/*]}
- {level: Metadata, resources: [{group: "", resources: [secrets]}]}
- level: RequestResponse
  omitManagedFields: true
  users: [system:admin]
  namespaces: [noted]
- {level: Metadata, userGroups: [system:serviceaccounts], verbs: [create]}
- {level: Metadata, users: [system:admin, alice, ""]}
"#;

/// Refuses nothing, and has something to say of Secrets.
const AUDITING: &str = r#"
apiVersion: admissionregistration.k8s.io/v1
kind: ValidatingAdmissionPolicy
metadata: {name: noting}
spec:
  matchConstraints:
    resourceRules: [{apiGroups: [""], apiVersions: [v1], operations: [CREATE], resources: [secrets]}]
  validations: [{expression: "size(object.metadata.name) > 1", message: a short name}]
  auditAnnotations: [{key: name, valueExpression: "'called ' + string(object.metadata.name)"}]
---
apiVersion: admissionregistration.k8s.io/v1
kind: ValidatingAdmissionPolicyBinding
metadata: {name: noting}
spec: {policyName: noting, validationActions: [Audit]}
"#;

const SECRET: &str = "sesame";

/// What is done, and what the log says of it: verb, what, level, stage, code, whether objects were sent and answered.
const EXPECTED: &[&str] = &[
    "create configmaps/a RequestResponse ResponseComplete 201 sent answered allow",
    "get configmaps/a RequestResponse ResponseComplete 200 answered allow",
    "list configmaps RequestResponse ResponseComplete 200 answered allow",
    "patch configmaps/a RequestResponse ResponseComplete 200 sent answered allow",
    "delete configmaps/a RequestResponse ResponseComplete 200 sent answered allow",
    "get configmaps/a RequestResponse ResponseComplete 404 answered allow",
    "watch configmaps RequestResponse ResponseStarted 200 allow",
    "watch configmaps RequestResponse ResponseComplete 200 allow",
    "create secrets/s Metadata ResponseComplete 201 allow",
    "create pods/p RequestResponse ResponseComplete 403 sent answered allow",
    "list configmaps Metadata ResponseComplete 403 forbid",
    "get /version Metadata ResponseComplete 200 allow",
    "get /version Metadata ResponseStarted 401",
];

fn events(log: &Path) -> Vec<Value> {
    let text = std::fs::read_to_string(log).unwrap_or_default();
    text.lines()
        .map(|line| serde_json::from_str(line).unwrap())
        .collect()
}

fn summary(event: &Value) -> String {
    let text = |pointer: &str| {
        let found = event.pointer(pointer);
        found.and_then(Value::as_str).unwrap_or_default().to_owned()
    };
    let mut what = text("/objectRef/resource");
    match text("/objectRef/name") {
        name if name.is_empty() => {}
        name => what = format!("{what}/{name}"),
    }
    if what.is_empty() {
        what = text("/requestURI");
    }
    let mut words = vec![text("/verb"), what, text("/level"), text("/stage")];
    words.push(event["responseStatus"]["code"].to_string());
    for (key, word) in [("requestObject", "sent"), ("responseObject", "answered")] {
        if !event[key].is_null() {
            words.push(word.to_owned());
        }
    }
    words.push(text("/annotations/authorization.k8s.io~1decision"));
    words.join(" ").trim_end().to_owned()
}

fn act(plane: &ControlPlane) {
    let kubectl = |arguments: &str| output(&mut plane.sampan.kubectl(arguments));
    let done = |arguments: &str| drop(run(&mut plane.sampan.kubectl(arguments)));
    plane.sampan.apply(AUDITING);
    done("create namespace noted");
    done("label namespace noted pod-security.kubernetes.io/enforce=restricted");
    done("-n noted create configmap a --from-literal=k=v");
    done("-n noted get configmap a");
    done("-n noted get configmaps");
    done("-n noted label configmap a x=y");
    done("-n noted delete configmap a --wait=false");
    assert!(!kubectl("-n noted get configmap a").status.success());
    done("get --raw /api/v1/namespaces/noted/configmaps?watch=true&timeoutSeconds=1");
    done(&format!(
        "-n noted create secret generic s --from-literal=k={SECRET}"
    ));
    assert!(!kubectl("-n noted run p --image=a:1").status.success());
    done("get --raw /version");
    for (token, arguments) in [
        ("alice-token", "-n noted get configmaps"),
        ("wrong", "get --raw /version"),
    ] {
        let refused = output(&mut plane.kubectl_as(token, arguments));
        assert!(!refused.status.success(), "{arguments}");
    }
}

#[test]
fn requests_are_noted_down_as_the_policy_says() {
    let folder = Scratch::new("audit");
    let (policy, log) = (
        folder.path().join("policy"),
        folder.path().join("l/audit.log"),
    );
    std::fs::write(&policy, POLICY).unwrap();
    let mut plane = ControlPlane::start(&[
        "--disable-scheduler",
        &format!(
            "--kube-apiserver-arg=audit-policy-file={}",
            policy.display()
        ),
        &format!("--kube-apiserver-arg=audit-log-path={}", log.display()),
    ]);
    act(&plane);
    let by_actor = |event: &Value| {
        let user = event["user"]["username"].as_str().unwrap_or_default();
        user.starts_with("system:serviceaccount:kube-system:")
    };
    eventually("an actor's request is there", || {
        let found = events(&log).iter().any(|event| {
            by_actor(event) && summary(event).starts_with("create serviceaccounts/default Metadata")
        });
        found
            .then_some(())
            .ok_or_else(|| "no such event".to_owned())
    });
    plane.sampan.terminate();

    let all = events(&log);
    let said: BTreeSet<String> = all.iter().map(summary).collect();
    for expected in EXPECTED {
        assert!(said.contains(*expected), "no {expected:?} in {said:#?}");
    }
    let text = std::fs::read_to_string(&log).unwrap();
    for absent in [SECRET, "c2VzYW1l", "managedFields", "\"RequestReceived\""] {
        assert!(!text.contains(absent), "{absent} is in the log");
    }
    let refused = all
        .iter()
        .find(|event| summary(event).starts_with("create pods/p"));
    let refused = refused.unwrap();
    let why = refused["responseStatus"]["message"].as_str().unwrap();
    assert!(why.contains("violates PodSecurity"), "{refused}");
    let by = refused["annotations"]["pod-security.kubernetes.io/enforce-policy"].as_str();
    assert_eq!(by, Some("restricted:latest"));
    let noted = all
        .iter()
        .find(|event| summary(event).starts_with("create secrets/s "));
    let notes = &noted.unwrap()["annotations"];
    assert_eq!(notes["noting/name"], "called s");
    let failure = notes["validation.policy.admission.k8s.io/validation_failure"].as_str();
    assert!(failure.unwrap().contains("a short name"), "{notes}");
    println!(
        "audit: {} events of {} kinds, {} of them by actors inside the server; a secret's value in none",
        all.len(),
        said.len(),
        all.iter().filter(|event| by_actor(event)).count()
    );
}
