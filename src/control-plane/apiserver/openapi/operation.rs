//! Renders operations and path items, which have the same content in both OpenAPI versions.

use serde_json::{Map, Value, json};

use super::{Flavor, parameters};

pub(super) const JSON: &str = "application/json";
pub(super) const YAML: &str = "application/yaml";
pub(super) const PROTOBUF: &str = "application/vnd.kubernetes.protobuf";

/// A request body.
pub(super) struct OperationBody {
    pub(super) schema: Value,
    pub(super) required: bool,
}

pub(super) struct Operation {
    pub(super) method: &'static str,
    pub(super) id: String,
    pub(super) description: String,
    pub(super) tag: String,
    /// The verb and the kind that it acts on; `None` for discovery.
    pub(super) action: Option<(&'static str, Value)>,
    /// Sorted by name.
    pub(super) parameters: Vec<&'static str>,
    pub(super) body: Option<OperationBody>,
    pub(super) responses: Vec<(u16, Value)>,
    pub(super) consumes: &'static [&'static str],
    pub(super) produces: &'static [&'static str],
}

fn meaning(code: u16) -> &'static str {
    match code {
        201 => "Created",
        202 => "Accepted",
        401 => "Unauthorized",
        _ => "OK",
    }
}

fn contents(media: &[&str], schema: &Value) -> Value {
    media
        .iter()
        .map(|media| ((*media).to_owned(), json!({"schema": schema})))
        .collect::<Map<String, Value>>()
        .into()
}

impl Operation {
    fn render(&self, flavor: Flavor, common: &[&str], kind: &str) -> Value {
        let mut out = json!({
            "description": self.description,
            "operationId": self.id,
            "tags": [self.tag],
            "responses": self.responses(flavor),
        });
        if let Some((action, kind)) = &self.action {
            out["x-kubernetes-action"] = (*action).into();
            out["x-kubernetes-group-version-kind"] = kind.clone();
        }
        let own = self.parameters.iter().filter(|name| !common.contains(name));
        let mut parameters: Vec<Value> = own
            .map(|name| parameters::render(flavor, name, kind))
            .collect();
        match (flavor, &self.body) {
            (Flavor::V2, body) => {
                if let Some(body) = body {
                    let mut parameter =
                        json!({"name": "body", "in": "body", "schema": body.schema});
                    if body.required {
                        parameter["required"] = true.into();
                    }
                    parameters.insert(0, parameter);
                }
                out["consumes"] = json!(self.consumes);
                out["produces"] = json!(self.produces);
                out["schemes"] = json!(["https"]);
            }
            (Flavor::V3, Some(body)) => {
                out["requestBody"] = json!({"content": contents(self.consumes, &body.schema)});
                if body.required {
                    out["requestBody"]["required"] = true.into();
                }
            }
            (Flavor::V3, None) => {}
        }
        if !parameters.is_empty() {
            out["parameters"] = parameters.into();
        }
        out
    }

    fn responses(&self, flavor: Flavor) -> Value {
        let mut all = Map::new();
        for (code, schema) in &self.responses {
            let mut response = json!({"description": meaning(*code)});
            match flavor {
                Flavor::V2 => response["schema"] = schema.clone(),
                Flavor::V3 => response["content"] = contents(self.produces, schema),
            }
            all.insert(code.to_string(), response);
        }
        all.insert("401".to_owned(), json!({"description": meaning(401)}));
        all.into()
    }
}

/// The operations of one path; parameters that all of them have belong to the path.
pub(super) fn item(flavor: Flavor, kind: &str, operations: &[Operation]) -> Value {
    let Some((first, others)) = operations.split_first() else {
        return json!({});
    };
    let in_all = |name: &&&str| others.iter().all(|one| one.parameters.contains(*name));
    let common: Vec<&str> = first.parameters.iter().filter(in_all).copied().collect();
    let mut out: Map<String, Value> = operations
        .iter()
        .map(|one| (one.method.to_owned(), one.render(flavor, &common, kind)))
        .collect();
    if !common.is_empty() {
        let common = common.iter();
        let common: Vec<Value> = common
            .map(|name| parameters::render(flavor, name, kind))
            .collect();
        out.insert("parameters".to_owned(), common.into());
    }
    out.into()
}
