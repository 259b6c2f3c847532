//! CEL expressions in admission: match conditions, validating policies and mutating policies.
//!
//! Defines the types of their variables and the required result types. Objects are dynamically typed here.

use std::sync::Arc;

use crate::cel::{AUTHORIZER, Program, Type};

pub mod typing;

/// The required result type of an expression.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum ExpectedType {
    Anything,
    Bool,
    Text,
    TextOrNull,
    /// `Object{…}`
    Object,
    /// A list of `JSONPatch{…}`
    Patches,
}

impl ExpectedType {
    fn allows(self, found: &Type) -> bool {
        match (self, found) {
            (Self::Anything, _)
            | (Self::Bool, Type::Bool)
            | (Self::Text, Type::Text)
            | (Self::TextOrNull, Type::Text | Type::Null) => true,
            (Self::Object, Type::Message(name)) => &**name == OBJECT,
            (Self::Patches, Type::List(item)) => **item == Type::Message(Arc::from(PATCH)),
            _ => false,
        }
    }

    fn name(self) -> &'static str {
        match self {
            Self::Anything => "dyn",
            Self::Bool => "bool",
            Self::Text => "string",
            Self::TextOrNull => "one of [string null_type]",
            Self::Object => OBJECT,
            Self::Patches => "list(JSONPatch)",
        }
    }
}

const OBJECT: &str = "Object";
const PATCH: &str = "JSONPatch";

/// The variables that are available to an expression.
#[derive(Debug, Clone)]
pub struct Environment {
    variables: Vec<(&'static str, Type)>,
    /// The policy's own variables declared so far.
    own: Option<Vec<(String, Type)>>,
}

impl Environment {
    pub fn new(params: bool, authorizer: bool) -> Self {
        let mut variables = vec![
            ("object", Type::Dyn),
            ("oldObject", Type::Dyn),
            ("request", request()),
            ("namespaceObject", namespace()),
        ];
        if params {
            variables.push(("params", Type::Dyn));
        }
        if authorizer {
            variables.push(("authorizer", AUTHORIZER));
        }
        Self {
            variables,
            own: None,
        }
    }

    /// Adds the types that mutations construct.
    pub fn with_patches(mut self) -> Self {
        let types = [(OBJECT, Type::Type), (PATCH, Type::Type)];
        self.variables.extend(types);
        self
    }

    /// Narrows the type of a variable.
    fn assume(&mut self, name: &str, kind: &Type) {
        for (one, known) in &mut self.variables {
            if *one == name {
                known.clone_from(kind);
            }
        }
    }

    /// Adds the policy's variables declared so far.
    pub fn with_variables(mut self, variables: &[(String, Type)]) -> Self {
        self.own = Some(variables.to_vec());
        self
    }

    /// Error messages are upstream's, except for those of the compiler itself.
    pub fn compile(&self, text: &str, gives: ExpectedType) -> Result<Program, String> {
        let mut variables = self.variables.clone();
        if let Some(own) = &self.own {
            variables.push(("variables", Type::object(own.clone())));
        }
        let program = Program::compile(text, &variables)
            .map_err(|why| format!("compilation failed: {why}"))?;
        if gives.allows(program.result()) {
            return Ok(program);
        }
        let found = program.result().declared();
        Err(format!("must evaluate to {} but got {found}", gives.name()))
    }
}

fn object(fields: &[(&str, &Type)]) -> Type {
    let fields = fields.iter();
    let fields = fields.map(|(name, kind)| ((*name).to_owned(), (*kind).clone()));
    Type::object(fields.collect())
}

fn list(of: Type) -> Type {
    Type::list(of)
}

fn map(of: Type) -> Type {
    Type::map(of)
}

fn request() -> Type {
    const T: &Type = &Type::Text;
    let kind = object(&[("group", T), ("version", T), ("kind", T)]);
    let resource = object(&[("group", T), ("version", T), ("resource", T)]);
    let user = object(&[
        ("username", T),
        ("uid", T),
        ("groups", &list(Type::Text)),
        ("extra", &map(list(Type::Text))),
    ]);
    object(&[
        ("kind", &kind),
        ("resource", &resource),
        ("subResource", T),
        ("requestKind", &kind),
        ("requestResource", &resource),
        ("requestSubResource", T),
        ("name", T),
        ("namespace", T),
        ("operation", T),
        ("userInfo", &user),
        ("dryRun", &Type::Bool),
        ("options", &Type::Dyn),
    ])
}

fn namespace() -> Type {
    const T: &Type = &Type::Text;
    let condition = object(&[
        ("status", T),
        ("type", T),
        ("lastTransitionTime", &Type::Time),
        ("message", T),
        ("reason", T),
    ]);
    let metadata = object(&[
        ("name", T),
        ("generateName", T),
        ("namespace", T),
        ("labels", &map(Type::Text)),
        ("annotations", &map(Type::Text)),
        ("UID", T),
        ("creationTimestamp", &Type::Time),
        ("deletionGracePeriodSeconds", &Type::Int),
        ("deletionTimestamp", &Type::Time),
        ("generation", &Type::Int),
        ("resourceVersion", T),
        ("finalizers", &list(Type::Text)),
    ]);
    object(&[
        ("metadata", &metadata),
        ("spec", &object(&[("finalizers", &list(Type::Text))])),
        (
            "status",
            &object(&[("conditions", &list(condition)), ("phase", T)]),
        ),
    ])
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use super::*;

    fn fault(environment: &Environment, text: &str, gives: ExpectedType) -> String {
        let found = environment.compile(text, gives);
        found.err().unwrap_or_default()
    }

    #[test]
    fn results_are_those_that_the_place_wants() {
        let all = Environment::new(true, true).with_patches();
        for (text, gives, found) in [
            ("object.x == 1", ExpectedType::Bool, ""),
            ("object.x", ExpectedType::Bool, "bool but got dyn"),
            ("'a' + object.x + request.name", ExpectedType::Text, ""),
            (
                "object.x + object.y",
                ExpectedType::Text,
                "string but got dyn",
            ),
            ("null", ExpectedType::TextOrNull, ""),
            (
                "1",
                ExpectedType::TextOrNull,
                "one of [string null_type] but got int",
            ),
            ("Object{a: 1}", ExpectedType::Object, ""),
            (
                "Object.a{b: 1}",
                ExpectedType::Object,
                "Object but got Object.a",
            ),
            ("'text'", ExpectedType::Object, "Object but got string"),
            (
                "[]",
                ExpectedType::Patches,
                "list(JSONPatch) but got list(dyn)",
            ),
            (
                "[JSONPatch{op: 'add', path: '/a', value: {'x': Object.a{}}}]",
                ExpectedType::Patches,
                "",
            ),
            (
                "has(object.a) ? [JSONPatch{op: 'test'}] : []",
                ExpectedType::Patches,
                "",
            ),
            ("[] + [JSONPatch{op: 'test'}]", ExpectedType::Patches, ""),
            (
                "object.a.map(k, JSONPatch{op: k})",
                ExpectedType::Patches,
                "",
            ),
            (
                "authorizer.requestResource.check('get').allowed()",
                ExpectedType::Bool,
                "",
            ),
            (
                "authorizer.group('').resource('pods').namespace('a').check('get').reason()",
                ExpectedType::Text,
                "",
            ),
            (
                "authorizer.path('/x').check('get').errored()",
                ExpectedType::Bool,
                "",
            ),
            ("jsonpatch.escapeKey('a/b')", ExpectedType::Text, ""),
        ] {
            let wanted = if found.is_empty() {
                String::new()
            } else {
                format!("must evaluate to {found}")
            };
            assert_eq!(fault(&all, text, gives), wanted, "{text}");
        }
    }

    #[test]
    fn what_is_not_there_is_refused() {
        let all = Environment::new(true, true).with_patches();
        let few = Environment::new(false, false);
        let own = few.clone().with_variables(&[("a".to_owned(), Type::Int)]);
        assert_eq!(fault(&own, "variables.a > 1", ExpectedType::Bool), "");
        for (environment, text) in [
            (&few, "params.x == 1"),
            (&few, "authorizer.path('/').check('get').allowed()"),
            (&few, "variables.a == 1"),
            (&own, "variables.b == 1"),
            (&few, "Object{} == object"),
            (&few, "jsonpatch.escapeKey('a') == 'a'"),
            (&few, "request.nope == 1"),
            (&few, "[1, 'a'].size() == 2"),
            (&all, "[JSONPatch{no: 'a'}] == []"),
            (&all, "[JSONPatch{op: 1}] == []"),
            (&all, "Other{} == object"),
            (&all, "object.spec{a: 1} == object"),
        ] {
            let found = fault(environment, text, ExpectedType::Bool);
            assert!(found.starts_with("compilation failed: "), "{text}: {found}");
        }
    }
}
