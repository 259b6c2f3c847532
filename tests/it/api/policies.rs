//! Admission policies by kubectl: with parameters of a kind of their own, denying, warning and changing, for everything
//! that can be done to an object, over a restart, and when the kind of their parameters goes.

use crate::support::process::ControlPlane;
use crate::support::{eventually, output, run};

const LIMIT: &str = r#"
apiVersion: apiextensions.k8s.io/v1
kind: CustomResourceDefinition
metadata: {name: limits.example.test}
spec:
  group: example.test
  scope: Namespaced
  names: {plural: limits, singular: limit, kind: Limit}
  versions:
  - name: v1
    served: true
    storage: true
    schema:
      openAPIV3Schema: {type: object, properties: {spec: {type: object, properties: {most: {type: integer}}}}}
"#;

const PARAMETER: &str = "apiVersion: example.test/v1\nkind: Limit\nmetadata: {name: limit, namespace: default}\nspec: {most: 3}\n";

/// Names, what is matched, the rest of the policy, the rest of the binding.
const POLICIES: &[(&str, &str, &str, &str)] = &[
    (
        "replicas",
        "{apiGroups: [apps], apiVersions: [v1], operations: [CREATE, UPDATE], resources: [deployments, deployments/scale]}",
        r#"
  paramKind: {apiVersion: example.test/v1, kind: Limit}
  variables: [{name: wanted, expression: 'object.spec.replicas'}]
  validations:
  - expression: variables.wanted <= params.spec.most
    messageExpression: "'at most ' + string(params.spec.most) + ', not ' + string(variables.wanted)""#,
        "validationActions: [Deny], paramRef: {name: limit, namespace: default, parameterNotFoundAction: Deny}",
    ),
    (
        "latest",
        "{apiGroups: [apps], apiVersions: [v1], operations: [CREATE], resources: [deployments]}",
        r#"
  validations:
  - expression: "object.spec.template.spec.containers.all(c, c.image.contains(':') && !c.image.endsWith(':latest'))"
    message: name a version"#,
        "validationActions: [Warn]",
    ),
    (
        "keep",
        "{apiGroups: [''], apiVersions: [v1], operations: [DELETE], resources: [configmaps]}",
        r#"
  validations:
  - expression: "!('keep' in oldObject.metadata.?labels.orValue({}))"
    reason: Forbidden
    message: it is kept"#,
        "validationActions: [Deny]",
    ),
    (
        "shell",
        "{apiGroups: [''], apiVersions: [v1], operations: [CONNECT], resources: [pods/exec]}",
        r#"
  validations:
  - expression: object.command[0] != 'sh'
    message: no shells"#,
        "validationActions: [Deny]",
    ),
];

const CHANGES: &str = r#"
apiVersion: admissionregistration.k8s.io/v1
kind: MutatingAdmissionPolicy
metadata: {name: sidecar}
spec:
  reinvocationPolicy: IfNeeded
  matchConstraints:
    resourceRules: [{apiGroups: [apps], apiVersions: [v1], operations: [CREATE], resources: [deployments]}]
  matchConditions: [{name: asked, expression: "'sidecar' in object.metadata.?labels.orValue({})"}]
  mutations:
  - patchType: ApplyConfiguration
    applyConfiguration:
      expression: >
        Object{spec: Object.spec{template: Object.spec.template{spec: Object.spec.template.spec{
          containers: [Object.spec.template.spec.containers{name: 'side', image: 'registry.example/side:1'}]}}}}
  - patchType: JSONPatch
    jsonPatch:
      expression: >
        [JSONPatch{op: 'add', path: '/metadata/labels/' + jsonpatch.escapeKey('example.test/on'), value: request.operation}]
---
apiVersion: admissionregistration.k8s.io/v1
kind: MutatingAdmissionPolicyBinding
metadata: {name: sidecar}
spec: {policyName: sidecar}
"#;

fn policy(name: &str, rule: &str, rest: &str, binding: &str) -> String {
    format!(
        "apiVersion: admissionregistration.k8s.io/v1\nkind: ValidatingAdmissionPolicy\nmetadata: {{name: {name}}}\nspec:\n  \
         matchConstraints: {{resourceRules: [{rule}]}}{rest}\n---\n\
         apiVersion: admissionregistration.k8s.io/v1\nkind: ValidatingAdmissionPolicyBinding\nmetadata: {{name: {name}}}\n\
         spec: {{policyName: {name}, {binding}}}\n"
    )
}

fn deployment(name: &str, labels: &str, replicas: u32, image: &str) -> String {
    format!(
        "apiVersion: apps/v1\nkind: Deployment\nmetadata: {{name: {name}, labels: {{{labels}}}}}\nspec:\n  replicas: {replicas}\n  \
         selector: {{matchLabels: {{app: a}}}}\n  template:\n    metadata: {{labels: {{app: a}}}}\n    \
         spec: {{containers: [{{name: c, image: '{image}'}}]}}\n"
    )
}

/// Requests so far, as they ended.
struct Tally<'p> {
    plane: &'p ControlPlane,
    admitted: usize,
    refused: usize,
}

impl Tally<'_> {
    fn apply(&self, manifest: &str) -> std::process::Output {
        let file = self.plane.sampan.data_dir.with_file_name("policies.yaml");
        std::fs::write(&file, manifest).unwrap();
        let path = file.display().to_string();
        output(&mut self.plane.sampan.kubectl_args(&["apply", "-f", &path]))
    }

    /// What kubectl says beside that it was done.
    fn admitted(&mut self, found: std::process::Output) -> String {
        let words = String::from_utf8_lossy(&found.stderr).into_owned();
        assert!(found.status.success(), "{words}");
        self.admitted += 1;
        words
    }

    fn refused(&mut self, found: std::process::Output, words: &str) {
        let said = String::from_utf8_lossy(&found.stderr).into_owned();
        assert!(!found.status.success(), "taken, not refused with {words:?}");
        assert!(said.contains(words), "{said}");
        self.refused += 1;
    }

    fn kubectl(&self, arguments: &str) -> std::process::Output {
        output(&mut self.plane.sampan.kubectl(arguments))
    }

    fn get(&self, arguments: &str) -> String {
        run(&mut self.plane.sampan.kubectl(arguments))
    }
}

#[test]
fn policies_hold_for_everything_that_is_done() {
    let mut plane = ControlPlane::start(&["--disable-scheduler"]);
    plane.sampan.apply(LIMIT);
    let established = "wait --for=condition=Established --timeout=180s crd/limits.example.test";
    run(&mut plane.sampan.kubectl(established));
    for (name, rule, rest, binding) in POLICIES {
        plane.sampan.apply(&policy(name, rule, rest, binding));
    }
    plane.sampan.apply(CHANGES);
    let (first, refused) = {
        let mut tally = Tally {
            plane: &plane,
            admitted: 0,
            refused: 0,
        };
        refuses_and_changes(&mut tally);
        is_told_in_the_status(&tally);
        (tally.admitted, tally.refused)
    };
    plane.sampan.terminate();
    plane.start_again();
    plane.wait_ready();
    let mut tally = Tally {
        plane: &plane,
        admitted: first,
        refused,
    };
    holds_without_its_parameters(&mut tally);
    println!(
        "policies: {} validating with a parameter of a custom kind, messages, warnings, and 1 that changes; {} requests admitted, {} refused \
         (create, update, scale, delete, exec, dry run), a restart, a parameter and its kind that went",
        POLICIES.len(),
        tally.admitted,
        tally.refused
    );
}

fn refuses_and_changes(tally: &mut Tally<'_>) {
    let fine = deployment("fine", "", 2, "registry.example/a:1");
    let found = tally.apply(&fine);
    tally.refused(
        found,
        "no params found for policy binding with `Deny` parameterNotFoundAction",
    );
    tally.plane.sampan.apply(PARAMETER);
    let found = tally.apply(&fine);
    assert_eq!(tally.admitted(found), "");
    let found = tally.apply(&deployment("many", "", 5, "registry.example/a:1"));
    tally.refused(
        found,
        "ValidatingAdmissionPolicy 'replicas' with binding 'replicas' denied request: at most 3, not 5",
    );
    let found = tally.kubectl("scale --replicas=9 deployment/fine");
    tally.refused(found, "at most 3, not 9");
    let found = tally.kubectl("scale --replicas=3 deployment/fine");
    tally.admitted(found);
    let found = tally.apply(&deployment("newest", "", 1, "registry.example/a:latest"));
    assert!(
        tally.admitted(found).contains(
            "Warning: Validation failed for ValidatingAdmissionPolicy 'latest' with binding 'latest': name a version"
        ),
        "no warning"
    );
    let found = tally.apply(&deployment(
        "sided",
        "sidecar: 'yes'",
        1,
        "registry.example/a:1",
    ));
    tally.admitted(found);
    let made = tally.get(
        "get deployment sided -o jsonpath={.spec.template.spec.containers[*].name}/{.metadata.labels.example\\.test/on}",
    );
    assert_eq!(made, "c side/CREATE", "a sidecar and a label");

    for (name, labels, words) in [
        ("kept", "keep=1", Some("it is kept")),
        ("free", "a=b", None),
    ] {
        tally.get(&format!("create configmap {name}"));
        tally.get(&format!("label configmap {name} {labels}"));
        let found = tally.kubectl(&format!("delete configmap {name} --dry-run=server"));
        match words {
            Some(words) => tally.refused(found, words),
            None => drop(tally.admitted(found)),
        }
    }
    let found = tally.kubectl("delete configmap kept");
    tally.refused(found, "it is kept");
    tally.get("run shell --image=registry.example/a:1 --restart=Never");
    let found = tally.kubectl("exec shell -- sh -c true");
    tally.refused(found, "no shells");
    let found = tally.kubectl("exec shell -- ls");
    tally.refused(found, "does not have a host assigned");
}

/// Which expressions do not fit what they are about is told, and refuses nothing.
fn is_told_in_the_status(tally: &Tally<'_>) {
    let rule =
        "{apiGroups: [apps], apiVersions: [v1], operations: [CREATE], resources: [daemonsets]}";
    let rest = "\n  validations: [{expression: object.spec.nope == 1}]";
    let odd = policy("odd", rule, rest, "validationActions: [Deny]");
    tally.plane.sampan.apply(&odd);
    let path = "{.status.typeChecking.expressionWarnings[0].fieldRef}";
    let get = format!("get validatingadmissionpolicy odd -o jsonpath={path}");
    eventually("the status names the expression", || {
        let told = tally.get(&get);
        let is = told == "spec.validations[0].expression";
        is.then_some(()).ok_or(told)
    });
}

fn holds_without_its_parameters(tally: &mut Tally<'_>) {
    let found = tally.kubectl("scale --replicas=9 deployment/fine");
    tally.refused(found, "at most 3, not 9");
    tally.get("delete limit limit");
    let found = tally.kubectl("scale --replicas=2 deployment/fine");
    tally.refused(found, "no params found");
    tally.get("delete crd limits.example.test --timeout=180s");
    let found = tally.kubectl("scale --replicas=2 deployment/fine");
    tally.refused(
        found,
        "failed to find resource referenced by paramKind: 'example.test/v1, Kind=Limit'",
    );
    let ignore = r#"patch validatingadmissionpolicy replicas --type=merge -p {"spec":{"failurePolicy":"Ignore"}}"#;
    tally.get(ignore);
    let found = tally.kubectl("scale --replicas=2 deployment/fine");
    tally.admitted(found);
    tally.get("delete validatingadmissionpolicybinding keep");
    let found = tally.kubectl("delete configmap kept");
    tally.admitted(found);
}
