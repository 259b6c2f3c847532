#![allow(clippy::unwrap_used)]
use std::sync::Arc;

use sampan_api::{Options, Registry, ResourceDef, UserInfo, Verb};
use serde_json::json;

use super::*;
use crate::registry::hooks::Reinvocation;

struct Bed {
    def: Arc<ResourceDef>,
    version: ServedVersion,
    user: UserInfo,
    options: Options,
    old: Value,
}

fn bed(group: &str, version: &str, plural: &str) -> Bed {
    let rows = Registry::builtin().snapshot();
    let def = rows.by_resource(group, version, plural).unwrap();
    Bed {
        version: def.version(group, version).unwrap().clone(),
        def,
        user: UserInfo::authenticated("a", &[]),
        options: Options::default(),
        old: json!({"metadata": {"labels": {"was": "x"}}}),
    }
}

impl Bed {
    fn request(&self, operation: Operation, namespace: &'static str) -> AdmissionRequest<'_> {
        AdmissionRequest {
            operation,
            verb: Verb::Create,
            user: &self.user,
            def: &self.def,
            version: &self.version,
            subresource: "",
            namespace,
            name: "n",
            object: json!({"metadata": {"name": "n", "labels": {"is": "x"}}}),
            old: (operation != Operation::Create).then_some(&self.old),
            options: &self.options,
            dry_run: false,
            now: jiff::Timestamp::UNIX_EPOCH,
            deadline: tokio::time::Instant::now(),
            warnings: Vec::new(),
            annotations: Vec::new(),
            repeat: Reinvocation::default(),
            riders: Vec::new(),
        }
    }
}

/// The namespace `prod` has a label, no other one exists.
fn subject() -> NamespaceLookup<'static> {
    NamespaceLookup::with(|name| {
        (name == "prod").then(|| json!({"metadata": {"labels": {"env": "prod"}}}))
    })
}

fn rule(operations: &[&str], group: &str, version: &str, resource: &str) -> Value {
    json!({"operations": operations, "apiGroups": [group], "apiVersions": [version], "resources": [resource]})
}

fn found(matching: &Value, request: &AdmissionRequest<'_>) -> Option<String> {
    let matching = MatchCriteria::of_resources(matching);
    let found = matching.matches(request, &subject()).unwrap();
    found.map(ServedVersion::api_version)
}

#[test]
fn rules_name_operations_resources_and_places() {
    let pods = bed("", "v1", "pods");
    let mut request = pods.request(Operation::Create, "prod");
    let one = |rule: Value| json!({"resourceRules": [rule]});
    let mut is = |rule: &Value, sub: &'static str| {
        request.subresource = sub;
        found(rule, &request).is_some()
    };
    assert!(is(&one(rule(&["CREATE"], "", "v1", "pods")), ""));
    assert!(is(&one(rule(&["*"], "*", "*", "*")), ""));
    assert!(!is(&one(rule(&["UPDATE"], "", "v1", "pods")), ""));
    assert!(!is(&one(rule(&["CREATE"], "apps", "v1", "pods")), ""));
    assert!(!is(&one(rule(&["CREATE"], "", "v2", "pods")), ""));
    assert!(!is(&one(rule(&["CREATE"], "", "v1", "pods")), "status"));
    assert!(is(&one(rule(&["CREATE"], "", "v1", "pods/*")), "status"));
    assert!(is(&one(rule(&["CREATE"], "", "v1", "pods/*")), ""));
    assert!(is(&one(rule(&["CREATE"], "", "v1", "*/status")), "status"));
    assert!(!is(&one(rule(&["CREATE"], "", "v1", "*/scale")), "status"));
    assert!(is(&one(rule(&["CREATE"], "", "v1", "*/*")), "exec"));
    assert!(!is(&one(rule(&["CREATE"], "", "v1", "*")), "exec"));
    for (scope, fits) in [("Namespaced", true), ("Cluster", false), ("*", true)] {
        let mut rule = rule(&["*"], "*", "*", "*");
        rule["scope"] = json!(scope);
        assert_eq!(is(&one(rule), ""), fits, "{scope}");
    }
    for (name, fits) in [("n", true), ("m", false)] {
        let mut rule = rule(&["*"], "*", "*", "*");
        rule["resourceNames"] = json!([name]);
        assert_eq!(is(&one(rule), ""), fits, "{name}");
    }
    let mut excluded = one(rule(&["*"], "*", "*", "*"));
    excluded["excludeResourceRules"] = json!([rule(&["CREATE"], "", "*", "pods")]);
    assert!(!is(&excluded, ""));
    assert!(is(&Value::Null, ""));
}

#[test]
fn other_versions_are_equivalent() {
    let scalers = bed("autoscaling", "v1", "horizontalpodautoscalers");
    let request = scalers.request(Operation::Create, "prod");
    let mut matching =
        json!({"resourceRules": [rule(&["*"], "autoscaling", "v2", "horizontalpodautoscalers")]});
    assert_eq!(found(&matching, &request), None);
    matching["matchPolicy"] = json!("Equivalent");
    assert_eq!(found(&matching, &request).unwrap(), "autoscaling/v2");
    matching["resourceRules"][0]["apiVersions"] = json!(["*"]);
    assert_eq!(found(&matching, &request).unwrap(), "autoscaling/v1");
    let events = bed("", "v1", "events");
    let request = events.request(Operation::Create, "prod");
    let matching = json!({"matchPolicy": "Equivalent", "resourceRules": [rule(&["*"], "events.k8s.io", "v1", "events")]});
    assert_eq!(found(&matching, &request).unwrap(), "events.k8s.io/v1");
}

#[test]
fn selectors_look_at_namespaces_and_objects() {
    let pods = bed("", "v1", "pods");
    let spaces = json!({"namespaceSelector": {"matchLabels": {"env": "prod"}}});
    let is = |matching: &Value, request: &AdmissionRequest<'_>| found(matching, request).is_some();
    assert!(is(&spaces, &pods.request(Operation::Create, "prod")));
    let absent = pods.request(Operation::Create, "gone");
    let refused = MatchCriteria::of_resources(&spaces)
        .matches(&absent, &subject())
        .unwrap_err();
    assert_eq!(refused.message, "namespaces \"gone\" not found");
    // A request that does not match anyway gets no error.
    let mut others = spaces.clone();
    others["resourceRules"] = json!([rule(&["*"], "apps", "*", "*")]);
    assert!(!is(&others, &absent));

    let nodes = bed("", "v1", "nodes");
    assert!(is(&spaces, &nodes.request(Operation::Create, "")));
    let namespaces = bed("", "v1", "namespaces");
    let mut request = namespaces.request(Operation::Create, "");
    assert!(!is(&spaces, &request));
    request.object["metadata"]["labels"] = json!({"env": "prod"});
    assert!(is(&spaces, &request));
    let mut request = namespaces.request(Operation::Delete, "");
    request.name = "prod";
    request.object = Value::Null;
    assert!(is(&spaces, &request));

    for (label, fits) in [("is", true), ("was", true), ("never", false)] {
        let objects =
            json!({"objectSelector": {"matchExpressions": [{"key": label, "operator": "Exists"}]}});
        let request = pods.request(Operation::Update, "prod");
        assert_eq!(is(&objects, &request), fits, "{label}");
    }
    let objects = json!({"objectSelector": {"matchExpressions": [{"key": "is", "operator": "DoesNotExist"}]}});
    let mut deletion = pods.request(Operation::Delete, "prod");
    deletion.object = Value::Null;
    assert!(is(&objects, &deletion));
}

#[test]
fn configurations_of_admission_are_exempt() {
    let webhooks = bed(GROUP, "v1", "validatingwebhookconfigurations");
    assert!(is_exempt(&webhooks.request(Operation::Delete, "")));
    let reviews = bed("authentication.k8s.io", "v1", "tokenreviews");
    assert!(is_exempt(&reviews.request(Operation::Create, "")));
    let pods = bed("", "v1", "pods");
    assert!(!is_exempt(&pods.request(Operation::Delete, "prod")));
}
