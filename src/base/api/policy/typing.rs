//! Type-checks a policy's expressions against the kinds that it matches. Produces warnings, never errors.

use serde_json::Value;

use super::{Environment, ExpectedType};
use crate::cel::Type;
use crate::meta::{at, get, items, text};
use crate::registry::Snapshot;
use crate::schema::{Schema, Shape};

/// The maximum number of types checked per rule.
const TYPES: usize = 10;
/// Deeper than any non-recursive kind.
const DEPTH: usize = 24;

/// The type-checking warnings of a validating policy, by expression.
pub fn warnings(policy: &Value, rows: &Snapshot) -> Vec<(String, String)> {
    let spec = get(policy, "spec");
    let kinds = kinds(spec, rows);
    let params = params(spec, rows);
    let mut found = Vec::new();
    for (index, validation) in items(spec, &["validations"]).iter().enumerate() {
        for key in ["expression", "messageExpression"] {
            let expression = text(validation, &[key]);
            if expression.is_empty() {
                continue;
            }
            let faults: Vec<String> = kinds
                .iter()
                .filter_map(|(name, kind)| {
                    let environment = typed(spec, kind, params.as_ref());
                    let why = environment
                        .compile(expression, ExpectedType::Anything)
                        .err()?;
                    Some(format!("{name}: {why}\n"))
                })
                .collect();
            if !faults.is_empty() {
                let place = format!("spec.validations[{index}].{key}");
                found.push((place, faults.join("\n")));
            }
        }
    }
    found
}

/// The environment of a policy's expressions, with its variables.
fn typed(spec: &Value, kind: &Type, params: Option<&Type>) -> Environment {
    let mut environment = Environment::new(!get(spec, "paramKind").is_null(), true);
    environment.assume("object", kind);
    environment.assume("oldObject", kind);
    if let Some(params) = params {
        environment.assume("params", params);
    }
    let mut own: Vec<(String, Type)> = Vec::new();
    for variable in items(spec, &["variables"]) {
        let with = environment.clone().with_variables(&own);
        if let Ok(program) = with.compile(text(variable, &["expression"]), ExpectedType::Anything) {
            let name = text(variable, &["name"]).to_owned();
            own.push((name, program.result().clone()));
        }
    }
    environment.with_variables(&own)
}

/// The kinds that rules without wildcards name, in the order of their names.
fn kinds(spec: &Value, rows: &Snapshot) -> Vec<(String, Type)> {
    let mut found: Vec<(String, Type)> = Vec::new();
    for rule in items(at(spec, &["matchConstraints"]), &["resourceRules"]) {
        let list = |key: &str| {
            let all: Option<Vec<&str>> = items(rule, &[key]).iter().map(Value::as_str).collect();
            let mut all = all.unwrap_or_default();
            all.sort_unstable();
            all
        };
        let (groups, versions) = (list("apiGroups"), list("apiVersions"));
        if groups.iter().chain(&versions).any(|one| one.contains('*')) {
            continue;
        }
        let mut resources = list("resources");
        resources.retain(|one| !one.contains(['*', '/']));
        let all = groups.iter().flat_map(|group| {
            let resources = &resources;
            versions.iter().flat_map(move |version| {
                let resources = resources.iter();
                resources.map(move |resource| (*group, *version, *resource))
            })
        });
        let known = all.filter_map(|(group, version, resource)| {
            let row = rows.by_resource(group, version, resource)?;
            let schema = row.schema(row.version(group, version)?)?;
            let name = format!("{group}/{version}, Kind={}", row.kind);
            Some((name, type_of(&schema, DEPTH)))
        });
        for (name, kind) in known.take(TYPES) {
            if !found.iter().any(|(one, _)| *one == name) {
                found.push((name, kind));
            }
        }
    }
    found.sort_by(|a, b| a.0.cmp(&b.0));
    found
}

fn params(spec: &Value, rows: &Snapshot) -> Option<Type> {
    let api_version = text(spec, &["paramKind", "apiVersion"]);
    let (group, version) = api_version.split_once('/').unwrap_or(("", api_version));
    let row = rows.by_kind(group, version, text(spec, &["paramKind", "kind"]))?;
    let schema = row.schema(row.version(group, version)?)?;
    Some(type_of(&schema, DEPTH))
}

/// The CEL type of a schema; `Dyn` where the schema is not specific.
fn type_of(schema: &Schema, depth: usize) -> Type {
    let Some(depth) = depth.checked_sub(1) else {
        return Type::Dyn;
    };
    match &schema.shape {
        Shape::String => Type::Text,
        Shape::Bytes => Type::Bytes,
        Shape::Boolean => Type::Bool,
        Shape::Int32 | Shape::Int64 => Type::Int,
        Shape::Double => Type::Double,
        Shape::Time | Shape::MicroTime => Type::Time,
        Shape::List(list) => Type::list(type_of(&list.item, depth)),
        Shape::Map(map) => Type::map(type_of(&map.value, depth)),
        Shape::Struct(structure) if !structure.preserve_unknown => {
            if let (Some(additional), true) = (&structure.additional, structure.fields.is_empty()) {
                return Type::map(type_of(additional, depth));
            }
            let fields = structure.fields.iter();
            let fields =
                fields.map(|field| (field.name.to_string(), type_of(&field.schema, depth)));
            Type::object(fields.collect())
        }
        _ => Type::Dyn,
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::Registry;
    use serde_json::json;

    #[test]
    fn wrong_fields_and_operands_are_told() {
        let rows = Registry::builtin().snapshot();
        let policy = |group: &str, resources: Value, validations: Value| {
            json!({"spec": {
                "matchConstraints": {"resourceRules": [{"apiGroups": [group], "apiVersions": ["v1"],
                    "operations": ["CREATE"], "resources": resources}]},
                "variables": [{"name": "r", "expression": "object.spec.replicas"}],
                "validations": validations}})
        };
        let wrong = json!([
            {"expression": "object.spec.nope == 1"},
            {"expression": "object.spec.replicas > 'x'", "messageExpression": "object.nope"},
            {"expression": "variables.r > 1 && object.metadata.name != ''"},
            {"expression": "object.spec.template.spec.containers.all(c, has(c.resources.limits))"},
        ]);
        let found = warnings(
            &policy("apps", json!(["deployments"]), wrong.clone()),
            &rows,
        );
        let places: Vec<&str> = found.iter().map(|(place, _)| place.as_str()).collect();
        assert_eq!(
            places,
            [
                "spec.validations[0].expression",
                "spec.validations[1].expression",
                "spec.validations[1].messageExpression"
            ]
        );
        assert!(found[0].1.starts_with("apps/v1, Kind=Deployment: "));
        assert!(found[0].1.contains("undefined field 'nope'"));
        for resources in [json!(["*"]), json!(["deployments/scale"])] {
            assert!(warnings(&policy("apps", resources, wrong.clone()), &rows).is_empty());
        }
        let odd = json!([{"expression": "object.data['a'] == 'b' && object.kind == 'Secret'"}]);
        assert_eq!(warnings(&policy("", json!(["configmaps"]), odd), &rows), []);
    }
}
