//! CEL expressions of admission policies and webhooks, and the request data that they can access.

use std::cell::{OnceCell, RefCell};
use std::collections::BTreeMap;
use std::sync::Arc;

use sampan_api::cel::{self, Failure, Fields, Program, Scope, Type};
use sampan_api::meta;
use sampan_api::policy::{Environment, ExpectedType};
use sampan_api::registry::ServedVersion;
use serde_json::Value;

use super::matching::{NamespaceLookup, is_namespace};
use super::versioned::{VersionedObjects, review_request};
use crate::registry::hooks::AdmissionRequest;
use crate::request::Authorizer;

mod authorizer;
mod conditions;

pub use conditions::MatchConditions;

/// The cost limit of one expression.
const PER_EXPRESSION: u64 = 1_000_000;
/// The total cost budget of expressions that are evaluated together.
pub const BUDGET: u64 = 10_000_000;
/// The cost budget for the match conditions of one policy or webhook.
pub const CONDITIONS_BUDGET: u64 = BUDGET / 4;

/// A compiled expression.
#[derive(Debug)]
pub struct Expression {
    text: String,
    program: Result<Program, String>,
}

/// Why an evaluation failed.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum EvaluationError {
    /// This expression failed.
    Error(String),
    /// The cost budget is exhausted, so no further expression runs.
    Budget,
}

impl std::fmt::Display for EvaluationError {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        match self {
            Self::Error(why) => f.write_str(why),
            Self::Budget => f.write_str(
                "validation failed due to running out of cost budget, no further validation rules will be run",
            ),
        }
    }
}

impl Expression {
    pub fn new(text: &str, environment: &Environment, gives: ExpectedType) -> Self {
        Self {
            text: text.to_owned(),
            program: environment.compile(text, gives),
        }
    }

    pub fn text(&self) -> &str {
        &self.text
    }

    /// Evaluates the expression within its own cost limit and the remaining budget.
    pub fn run(
        &self,
        sight: &RequestActivation<'_>,
        own: Option<&VariableValues<'_>>,
        budget: &mut u64,
    ) -> Result<cel::Value, EvaluationError> {
        let program = self
            .program
            .as_ref()
            .map_err(|why| EvaluationError::Error(format!("compilation error: {why}")))?;
        let allowed = PER_EXPRESSION.min(*budget);
        let mut left = allowed;
        let fields = own.map(|own| own as &dyn Fields);
        let found = sight.run(program, fields, &mut left);
        *budget -= match &found {
            Err(Failure::Cost) => allowed,
            _ => allowed - left,
        };
        found.map_err(|failure| match failure {
            Failure::Cost if *budget == 0 => EvaluationError::Budget,
            failure => EvaluationError::Error(format!(
                "expression '{}' resulted in error: {failure}",
                self.text
            )),
        })
    }
}

/// A policy's variables, each compiled with the types of the preceding ones.
#[derive(Debug, Default)]
pub struct Variables {
    all: Vec<(String, Result<Program, String>)>,
    types: Vec<(String, Type)>,
}

impl Variables {
    pub fn new(spec: &Value, environment: &Environment) -> Self {
        let mut made = Self::default();
        for variable in meta::items(spec, &["variables"]) {
            let name = meta::text(variable, &["name"]).to_owned();
            let environment = environment.clone().with_variables(&made.types);
            let text = meta::text(variable, &["expression"]);
            let program = environment.compile(text, ExpectedType::Anything);
            if let Ok(program) = &program {
                made.types.push((name.clone(), program.result().clone()));
            }
            made.all.push((name, program));
        }
        made
    }

    /// Adds the variables' types to `environment`, for compiling expressions that use them.
    pub fn added_to(&self, environment: Environment) -> Environment {
        environment.with_variables(&self.types)
    }
}

/// The values of a policy's variables for one request, each evaluated on first use.
pub struct VariableValues<'a> {
    variables: &'a Variables,
    sight: &'a RequestActivation<'a>,
    found: RefCell<BTreeMap<String, Result<cel::Value, Failure>>>,
}

impl<'a> VariableValues<'a> {
    pub fn new(variables: &'a Variables, sight: &'a RequestActivation<'a>) -> Self {
        Self {
            variables,
            sight,
            found: RefCell::default(),
        }
    }

    fn find(&self, name: &str, budget: &mut u64) -> Result<cel::Value, Failure> {
        let known = self.variables.all.iter().find(|(one, _)| one == name);
        let Some((_, program)) = known else {
            return Err(Failure::Error(format!("no such key: {name}")));
        };
        let wrong = |what: &str, why: &dyn std::fmt::Display| {
            Failure::Error(format!(
                "composited variable {name:?} fails to {what}: {why}"
            ))
        };
        let program = program.as_ref().map_err(|why| wrong("compile", why))?;
        let found = self.sight.run(program, Some(self), budget);
        found.map_err(|failure| match failure {
            Failure::Cost => Failure::Cost,
            failure => wrong("evaluate", &failure),
        })
    }
}

impl Fields for VariableValues<'_> {
    fn field(&self, name: &str, budget: &mut u64) -> Result<cel::Value, Failure> {
        if let Some(found) = self.found.borrow().get(name) {
            return found.clone();
        }
        let found = self.find(name, budget);
        let mut all = self.found.borrow_mut();
        all.insert(name.to_owned(), found.clone());
        found
    }
}

/// The CEL variables of a request, each built on first use.
pub struct RequestActivation<'a> {
    request: &'a AdmissionRequest<'a>,
    subject: &'a NamespaceLookup<'a>,
    authorizer: &'a Arc<dyn Authorizer>,
    /// The version in which the request matched.
    version: &'a ServedVersion,
    /// The objects in that version.
    forms: &'a VersionedObjects,
    params: &'a Value,
    made: [OnceCell<cel::Value>; NAMES.len()],
}

const NAMES: [&str; 6] = [
    "object",
    "oldObject",
    "request",
    "namespaceObject",
    "params",
    "authorizer",
];

impl<'a> RequestActivation<'a> {
    pub fn new(
        request: &'a AdmissionRequest<'a>,
        subject: &'a NamespaceLookup<'a>,
        authorizer: &'a Arc<dyn Authorizer>,
        version: &'a ServedVersion,
        forms: &'a VersionedObjects,
        params: &'a Value,
    ) -> Self {
        Self {
            request,
            subject,
            authorizer,
            version,
            forms,
            params,
            made: Default::default(),
        }
    }

    fn run(
        &self,
        program: &Program,
        own: Option<&dyn Fields>,
        budget: &mut u64,
    ) -> Result<cel::Value, Failure> {
        let nothing = Scope::new("", cel::Value::Null);
        match own {
            Some(own) => self.within(0, program, &nothing.with_fields("variables", own), budget),
            None => self.within(0, program, &nothing, budget),
        }
    }

    fn within(
        &self,
        from: usize,
        program: &Program,
        scope: &Scope<'_>,
        budget: &mut u64,
    ) -> Result<cel::Value, Failure> {
        match NAMES.get(from) {
            None => program.run(scope, budget),
            Some(name) if program.uses(name) => {
                let value = self.made[from].get_or_init(|| self.make(name)).clone();
                self.within(from + 1, program, &scope.with(name, value), budget)
            }
            Some(_) => self.within(from + 1, program, scope, budget),
        }
    }

    fn make(&self, name: &str) -> cel::Value {
        match name {
            "object" => cel::Value::of(self.forms.object(self.request)),
            "oldObject" => cel::Value::of(self.forms.old(self.request)),
            "request" => cel::Value::of(&review_request(self.request, self.version)),
            "namespaceObject" => self.namespace(),
            "params" => cel::Value::of(self.params),
            _ => authorizer::value(self.authorizer, self.request),
        }
    }

    fn namespace(&self) -> cel::Value {
        if self.request.namespace.is_empty() || is_namespace(self.request) {
            return cel::Value::Null;
        }
        let Some(object) = self.subject.namespace_object(self.request) else {
            return cel::Value::Null;
        };
        let mut object = object.clone();
        for hidden in ["managedFields", "ownerReferences", "selfLink"] {
            meta::remove(&mut object, &["metadata", hidden]);
        }
        cel::Value::of(&object)
    }
}

#[cfg(test)]
mod tests;
