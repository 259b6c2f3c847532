//! Assembles a document from its sections. Paths and types are serialized as they are generated: as JSON values they
//! would take tens of megabytes in total.

use serde_json::{Value, json};

use super::binary::{self, Kind};
use super::blocks::Blocks;
use super::{Flavor, parameters};

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum DocumentFormat {
    Json,
    Binary,
}

/// The serialized paths or types of a document.
pub(super) struct Section {
    form: DocumentFormat,
    field: (u32, Kind),
    out: Blocks,
}

impl Section {
    pub(super) fn of_paths(flavor: Flavor, form: DocumentFormat) -> Self {
        Self::new(form, binary::path(flavor))
    }

    pub(super) fn of_types(flavor: Flavor, form: DocumentFormat) -> Self {
        Self::new(form, binary::definition(flavor))
    }

    fn new(form: DocumentFormat, field: (u32, Kind)) -> Self {
        Self {
            form,
            field,
            out: Blocks::default(),
        }
    }

    pub(super) fn add(&mut self, name: &str, value: &Value) {
        match self.form {
            DocumentFormat::Json => {
                if self.out.len() > 0 {
                    self.out.write(b",");
                }
                let member = format!("{}:{value}", Value::from(name));
                self.out.write(member.as_bytes());
            }
            DocumentFormat::Binary => {
                let (number, kind) = self.field;
                let mut member = Vec::new();
                binary::put_named(&mut member, number, kind, name, value);
                self.out.write(&member);
            }
        }
    }
}

/// The document's fields other than paths and types.
fn head(flavor: Flavor) -> Value {
    let info = json!({"title": "Kubernetes", "version": crate::version::GIT_VERSION});
    let schemes = json!({"BearerToken": {
        "description": "Bearer Token authentication",
        "type": "apiKey",
        "name": "authorization",
        "in": "header",
    }});
    match flavor {
        Flavor::V2 => json!({
            "swagger": "2.0",
            "info": info,
            "parameters": parameters::shared(),
            "security": [{"BearerToken": []}],
            "securityDefinitions": schemes,
        }),
        Flavor::V3 => json!({
            "openapi": "3.0.0",
            "info": info,
            "components": {"securitySchemes": schemes},
        }),
    }
}

pub(super) fn assemble(flavor: Flavor, paths: Section, types: Section) -> Blocks {
    let head = head(flavor);
    if paths.form == DocumentFormat::Binary {
        return binary::document(flavor, &head, paths.out, types.out);
    }

    let mut out = Blocks::default();
    out.write(b"{");
    let members = head.as_object().into_iter().flatten();
    for (name, value) in members.filter(|(name, _)| *name != "components") {
        out.write(format!("{}:{value},", Value::from(name.as_str())).as_bytes());
    }
    out.write(b"\"paths\":{");
    out.append(paths.out);
    match flavor {
        Flavor::V2 => {
            out.write(b"},\"definitions\":{");
            out.append(types.out);
            out.write(b"}}");
        }
        Flavor::V3 => {
            out.write(b"},\"components\":{\"securitySchemes\":");
            out.write(head["components"]["securitySchemes"].to_string().as_bytes());
            out.write(b",\"schemas\":{");
            out.append(types.out);
            out.write(b"}}}");
        }
    }
    out
}
