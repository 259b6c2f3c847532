//! The inputs of a conversion, and the warnings and refusals that it collects.

use std::cell::RefCell;
use std::collections::{BTreeMap, BTreeSet};
use std::fmt::Display;
use std::ops::Deref;

use serde_json::{Value, json};

use super::{names, traefik};
use crate::diagnostic::{Diagnostic, Location};
use crate::model::{Project, Service};
use crate::plan::{ClusterFacts, Facts, ImageFacts, Options, PROJECT_LABEL, Plan};

/// What every step of a conversion reads and reports to.
pub(super) struct Context<'a> {
    pub project: &'a Project,
    pub options: &'a Options,
    pub facts: &'a Facts,
    pub namespace: String,
    report: RefCell<Report>,
}

/// The line of a key, and its path with dots.
type Key = (Option<Location>, String);

#[derive(Default)]
struct Report {
    /// The keys that each message is about.
    warnings: BTreeMap<String, BTreeSet<Key>>,
    refusals: BTreeSet<Diagnostic>,
    confidential: BTreeSet<(String, String)>,
}

/// A service with its name, which reports at the lines of its own keys.
#[derive(Clone, Copy)]
pub(super) struct NamedService<'a> {
    pub context: &'a Context<'a>,
    pub name: &'a str,
    pub spec: &'a Service,
}

impl<'a> Context<'a> {
    pub fn new(project: &'a Project, options: &'a Options, facts: &'a Facts) -> Self {
        Self {
            project,
            options,
            facts,
            namespace: names::namespace(&project.name),
            report: RefCell::default(),
        }
    }

    /// Returns the services that will run.
    pub fn services(&self) -> impl Iterator<Item = NamedService<'_>> {
        self.all_services()
            .filter(|service| !traefik::is_proxy(service))
    }

    /// Returns the services whose place the ingress takes.
    pub fn replaced(&self) -> impl Iterator<Item = NamedService<'_>> {
        self.all_services()
            .filter(|service| traefik::is_proxy(service))
    }

    pub fn all_services(&self) -> impl Iterator<Item = NamedService<'_>> {
        let services = self.project.services.iter();
        services.map(|(name, spec)| NamedService {
            context: self,
            name,
            spec,
        })
    }

    /// Returns the running service that `NAME`, `service:NAME` or `container:NAME` refers to.
    pub fn service(&self, reference: &str) -> Option<NamedService<'_>> {
        if let Some(name) = reference.strip_prefix("container:") {
            return self
                .services()
                .find(|service| service.docker_name() == name);
        }
        let name = reference.strip_prefix("service:").unwrap_or(reference);
        let (name, spec) = self.project.services.get_key_value(name)?;
        (!traefik::is_proxy(spec)).then_some(NamedService {
            context: self,
            name,
            spec,
        })
    }

    pub fn cluster(&self) -> Option<&'a ClusterFacts> {
        self.facts.cluster.as_ref()
    }

    /// Returns the name and the source of each claim that exists already.
    pub fn existing_claims(&self) -> impl Iterator<Item = (&'a String, &'a String)> {
        self.cluster()
            .into_iter()
            .flat_map(|cluster| &cluster.claims)
    }

    pub fn warn(&self, path: &[&str], message: impl Display) {
        let warnings = &mut self.report.borrow_mut().warnings;
        warnings
            .entry(message.to_string())
            .or_default()
            .extend(self.key(path));
    }

    pub fn refuse(&self, path: &[&str], message: impl Display) {
        let refusal = diagnostic(message.to_string(), self.key(path));
        self.report.borrow_mut().refusals.insert(refusal);
    }

    /// Refuses what cannot be carried out safely. A deployed project has run without it, and only gets a warning.
    pub fn refuse_if_new(&self, path: &[&str], message: impl Display) {
        if self.cluster().is_some_and(|cluster| cluster.has_project) {
            self.warn(path, format!("not carried out: {message}"));
        } else {
            self.refuse(path, message);
        }
    }

    /// Records that an object may hold a password.
    pub fn mark_confidential(&self, object: &Value) {
        self.report
            .borrow_mut()
            .confidential
            .insert(identity(object));
    }

    /// Returns the head of an object in the project's namespace.
    pub fn object(&self, kind: &str, name: &str) -> Value {
        let mut object = self.cluster_object(kind, name);
        object["metadata"]["namespace"] = json!(self.namespace);
        object
    }

    /// Returns the head of an object without a namespace.
    pub fn cluster_object(&self, kind: &str, name: &str) -> Value {
        let api_version = match kind {
            "Deployment" | "StatefulSet" => "apps/v1",
            "Job" => "batch/v1",
            "Ingress" | "NetworkPolicy" => "networking.k8s.io/v1",
            _ if kind.starts_with("IngressRoute") || kind.starts_with("Middleware") => {
                "traefik.io/v1alpha1"
            }
            _ => "v1",
        };
        json!({
            "apiVersion": api_version,
            "kind": kind,
            "metadata": {"name": name, "labels": {PROJECT_LABEL: self.namespace}},
        })
    }

    /// Returns the plan with its warnings, unless something was refused.
    pub fn conclude(&self, plan: Plan) -> Result<Plan, Vec<Diagnostic>> {
        let report = self.report.take();
        if !report.refusals.is_empty() {
            return Err(report.refusals.into_iter().collect());
        }

        let merged = report.warnings.into_iter();
        let mut warnings = Vec::from_iter(merged.map(|(message, keys)| diagnostic(message, keys)));
        warnings.sort();
        Ok(Plan {
            warnings,
            confidential: report.confidential,
            ..plan
        })
    }

    fn key(&self, path: &[&str]) -> Option<Key> {
        (!path.is_empty()).then(|| (self.project.location(path).cloned(), path.join(".")))
    }
}

impl<'a> NamedService<'a> {
    pub fn warn(&self, key: &[&str], message: impl Display) {
        self.context
            .warn(&[&["services", self.name], key].concat(), message);
    }

    pub fn refuse(&self, key: &[&str], message: impl Display) {
        self.context
            .refuse(&[&["services", self.name], key].concat(), message);
    }

    pub fn refuse_if_new(&self, key: &[&str], message: impl Display) {
        self.context
            .refuse_if_new(&[&["services", self.name], key].concat(), message);
    }

    /// Refuses a key that the project's node is too old for.
    pub fn require_current_node(&self, key: &[&str]) {
        let cluster = self.context.cluster();
        if let Some(reason) = cluster.and_then(|cluster| cluster.home_is_outdated.as_ref()) {
            self.refuse(key, reason);
        }
    }

    /// Says how to run the project without this service.
    pub fn how_to_leave_out(&self) -> String {
        format!(
            "To run the rest, put `services: {{{}: {{profiles: [docker]}}}}` into the override file, such as compose.override.yaml",
            self.name
        )
    }

    pub fn has_variable(&self, key: &[&str]) -> bool {
        self.context
            .project
            .has_variable(&[&["services", self.name], key].concat())
    }

    /// Returns the name of its container in the Pod.
    pub fn label(&self) -> String {
        names::label(self.name)
    }

    /// Returns the name that Docker gives its first container.
    pub fn docker_name(&self) -> String {
        let generated = || format!("{}-{}-1", self.context.project.name, self.name);
        self.container_name.clone().unwrap_or_else(generated)
    }

    pub fn image_facts(&self) -> Option<&'a ImageFacts> {
        self.context.facts.images.get(self.image.as_ref()?)
    }

    pub fn replicas(&self) -> u32 {
        self.scale.or(self.deploy.replicas).unwrap_or(1)
    }
}

impl Deref for NamedService<'_> {
    type Target = Service;

    fn deref(&self) -> &Service {
        self.spec
    }
}

/// Returns one message about several keys, at the line of the first.
fn diagnostic(message: String, keys: impl IntoIterator<Item = Key>) -> Diagnostic {
    let mut keys = keys.into_iter();
    let Some((location, first)) = keys.next() else {
        return Diagnostic::new(message);
    };
    let mut message = format!("{first}: {message}");
    let others = Vec::from_iter(keys.map(|(_, path)| path));
    if !others.is_empty() {
        message.push_str(&format!(" (also {})", others.join(", ")));
    }
    Diagnostic { location, message }
}

/// Returns an object's kind and name.
pub(super) fn identity(object: &Value) -> (String, String) {
    let text = |value: &Value| value.as_str().unwrap_or_default().to_owned();
    (text(&object["kind"]), text(&object["metadata"]["name"]))
}

/// Removes the fields that are null or empty, so that a manifest can be written with optional values.
pub(super) fn compact(value: Value) -> Value {
    let is_needed = |(key, value): &(String, Value)| match value {
        Value::Null => false,
        Value::Array(items) => !items.is_empty(),
        Value::Object(fields) => !fields.is_empty() || key == "emptyDir" || key == "tls",
        _ => true,
    };
    match value {
        Value::Array(items) => items.into_iter().map(compact).collect(),
        Value::Object(fields) => {
            let fields = fields.into_iter().map(|(key, value)| (key, compact(value)));
            Value::Object(fields.filter(is_needed).collect())
        }
        scalar => scalar,
    }
}

/// Returns a number of bytes as a quantity, in the largest unit that is exact.
pub(super) fn quantity(bytes: i64) -> String {
    let mut units = [(30, "Gi"), (20, "Mi"), (10, "Ki")].into_iter();
    match units.find(|(shift, _)| bytes % (1 << shift) == 0) {
        Some((shift, unit)) => format!("{}{unit}", bytes >> shift),
        None => bytes.to_string(),
    }
}
