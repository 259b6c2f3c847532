#![allow(clippy::unwrap_used)]
use sampan_api::{Options, Registry, UserInfo, Verb};
use serde_json::json;

use super::*;
use crate::registry::hooks::{Operation, Reinvocation};
use crate::request::{Attributes, Decision};

/// Allows reading.
struct Readers;

impl Authorizer for Readers {
    fn authorize(&self, attributes: &Attributes<'_>) -> Decision {
        match attributes.verb {
            "get" => Decision::Allow("readers".to_owned()),
            _ => Decision::NoOpinion("no".to_owned()),
        }
    }
}

/// Evaluates expressions against the creation of a pod.
fn with_sight<T>(params: &Value, look: impl FnOnce(&RequestActivation<'_>) -> T) -> T {
    let rows = Registry::builtin().snapshot();
    let def = rows.by_resource("", "v1", "pods").unwrap();
    let user = UserInfo::authenticated("a", &["g"]);
    let options = Options::default();
    let request = AdmissionRequest {
        operation: Operation::Create,
        verb: Verb::Create,
        user: &user,
        def: &def,
        version: def.storage_version(),
        subresource: "",
        namespace: "n",
        name: "",
        object: json!({"metadata": {"name": "p"}, "spec": {"containers": [{"name": "c"}]}}),
        old: None,
        options: &options,
        dry_run: true,
        now: jiff::Timestamp::UNIX_EPOCH,
        deadline: tokio::time::Instant::now(),
        warnings: Vec::new(),
        annotations: Vec::new(),
        repeat: Reinvocation::default(),
        riders: Vec::new(),
    };
    let subject = NamespaceLookup::with(|name| {
        (name == "n").then(|| json!({"metadata": {"name": "n", "managedFields": [1]}}))
    });
    let authorizer: Arc<dyn Authorizer> = Arc::new(Readers);
    let version = def.storage_version();
    let forms = VersionedObjects::default();
    look(&RequestActivation::new(
        &request,
        &subject,
        &authorizer,
        version,
        &forms,
        params,
    ))
}

fn run(text: &str) -> Result<cel::Value, EvaluationError> {
    let environment = Environment::new(true, true);
    let expression = Expression::new(text, &environment, ExpectedType::Anything);
    let mut budget = BUDGET;
    with_sight(&json!({"most": 2}), |sight| {
        expression.run(sight, None, &mut budget)
    })
}

#[test]
fn a_request_is_seen() {
    for text in [
        "object.metadata.name == 'p' && oldObject == null && params.most == 2",
        "request.operation == 'CREATE' && request.dryRun && request.name == 'p' && request.namespace == 'n'",
        "request.kind.kind == 'Pod' && request.resource.resource == 'pods' && !has(request.subResource)",
        "request.userInfo.username == 'a' && 'g' in request.userInfo.groups && request.options.kind == 'CreateOptions'",
        "namespaceObject.metadata.name == 'n' && !has(dyn(namespaceObject).metadata.managedFields)",
        "authorizer.requestResource.check('get').allowed() && !authorizer.requestResource.check('delete').allowed()",
        "authorizer.group('').resource('pods').subresource('log').namespace('x').name('y').check('get').reason() == 'readers'",
        "authorizer.serviceAccount('n', 's').path('/x').check('put').error() == ''",
    ] {
        assert_eq!(run(text), Ok(cel::Value::Bool(true)), "{text}");
    }
    for (text, why) in [
        (
            "object.nope == 1",
            "expression 'object.nope == 1' resulted in error: no such key: nope",
        ),
        (
            "authorizer.path(' ').check('get').allowed()",
            "path must not be empty",
        ),
        (
            "authorizer.group('').resource('').check('get').allowed()",
            "resource must not be empty",
        ),
        (
            "authorizer.serviceAccount('n', '_').path('/').check('get').allowed()",
            "Invalid service account name",
        ),
        (
            "lists.range(1000).all(a, lists.range(1000).all(b, true))",
            "actual cost limit exceeded",
        ),
    ] {
        let found = run(text).unwrap_err().to_string();
        assert!(found.contains(why), "{text}: {found}");
    }
}

#[test]
fn the_budget_ends() {
    let environment = Environment::new(false, false);
    let expression = Expression::new(
        "object.metadata.name == 'p'",
        &environment,
        ExpectedType::Bool,
    );
    let mut budget = 3;
    let found = with_sight(&Value::Null, |sight| {
        expression.run(sight, None, &mut budget)
    });
    assert_eq!((found, budget), (Err(EvaluationError::Budget), 0));
}

fn hold(conditions: &[&str]) -> Result<bool, String> {
    let list: Vec<Value> = conditions
        .iter()
        .map(|text| json!({"name": "c", "expression": text}))
        .collect();
    let conditions = MatchConditions::of_webhook(&json!({"matchConditions": list}));
    with_sight(&Value::Null, |sight| conditions.hold(sight, None))
}

#[test]
fn one_condition_that_does_not_hold_decides() {
    assert_eq!(hold(&[]), Ok(true));
    assert_eq!(hold(&["true", "request.name == 'p'"]), Ok(true));
    assert_eq!(hold(&["object.a == 1", "false"]), Ok(false));
    let fault = |text: &str| format!("expression '{text}' resulted in error: no such key: a");
    assert_eq!(
        hold(&["true", "object.a == 1"]),
        Err(fault("object.a == 1"))
    );
    assert_eq!(
        hold(&["object.a == 1", "object.a == 2"]),
        Err(format!(
            "[{}, {}]",
            fault("object.a == 1"),
            fault("object.a == 2")
        ))
    );
}

#[test]
fn variables_are_found_out_when_they_are_asked_for() {
    let spec = json!({"variables": [
        {"name": "one", "expression": "object.spec.containers.size()"},
        {"name": "two", "expression": "variables.one + 1"},
        {"name": "bad", "expression": "object.nope"}]});
    let environment = Environment::new(false, false);
    let variables = Variables::new(&spec, &environment);
    let environment = variables.added_to(environment);
    let run = |text: &str| {
        let expression = Expression::new(text, &environment, ExpectedType::Anything);
        let mut budget = BUDGET;
        with_sight(&Value::Null, |sight| {
            let own = VariableValues::new(&variables, sight);
            expression.run(sight, Some(&own), &mut budget)
        })
    };
    assert_eq!(
        run("variables.two == 2 && variables.one == 1"),
        Ok(cel::Value::Bool(true))
    );
    let found = run("variables.bad == 1").unwrap_err().to_string();
    assert!(
        found.ends_with("composited variable \"bad\" fails to evaluate: no such key: nope"),
        "{found}"
    );
}
