//! Subresources and virtual resources: binding, eviction, scale, tokens, reviews.
//!
//! One file each, listed here. They run behind authorization like everything else and use the generic write path where
//! they change an object.

use std::sync::Arc;

use bytes::Bytes;
use sampan_api::registry::ServedVersion;
use sampan_api::{ResourceDef, Status, Verb, meta, schema};
use sampan_client::Body;
use sampan_store::{Class, Error as StoreError, Expect};
use serde_json::{Value, json};

use crate::auth::authenticator::Authenticator;
use crate::auth::rbac::Rbac;
use crate::auth::service_account::ServiceAccountTokens;
use crate::registry::call::Call;
use crate::registry::hooks::{AdmissionRequest, Operation, Reinvocation, Subresource, Virtual};
use crate::registry::server::{ApiServer, method_not_allowed, no_such_resource};
use crate::registry::write::{MODIFIED, store_failed};
use crate::request::{ApiRequest, Reply};
use crate::streams::Relay;
use sampan_net::health::Health;

mod access_review;
mod binding;
mod component_status;
mod eviction;
mod identity_review;
mod metrics;
mod scale;
mod token;

pub use metrics::text::parse as parse_node_metrics;

/// The number of conflicts after which a write gives up.
const RACES: usize = 64;

/// All subresource handlers.
pub fn subresources(tokens: Option<Arc<ServiceAccountTokens>>) -> Vec<Arc<dyn Subresource>> {
    let mut all: Vec<Arc<dyn Subresource>> = vec![
        Arc::new(binding::PodBinding),
        Arc::new(eviction::Eviction),
        Arc::new(scale::Scale),
    ];
    if let Some(tokens) = tokens {
        all.push(Arc::new(token::Token(tokens)));
    }
    all
}

/// All resources that are served but not stored.
pub fn virtuals(
    rbac: Arc<Rbac>,
    authenticator: Arc<Authenticator>,
    health: Health,
    relay: Arc<Relay>,
) -> Vec<Arc<dyn Virtual>> {
    vec![
        Arc::new(metrics::ResourceMetrics::new(relay)),
        Arc::new(binding::Bindings),
        Arc::new(component_status::ComponentStatuses(health)),
        Arc::new(access_review::AccessReview),
        Arc::new(access_review::RulesReview(rbac)),
        Arc::new(identity_review::SelfReview),
        Arc::new(identity_review::TokenReview(authenticator)),
    ]
}

/// A request to a subresource or virtual resource.
struct HandlerCall {
    call: Call,
}

impl HandlerCall {
    fn new(server: ApiServer, def: Arc<ResourceDef>, request: ApiRequest) -> Result<Self, Status> {
        let resource = &request.request.target.resource;
        let version = def
            .version(&resource.group, &resource.version)
            .cloned()
            .ok_or_else(no_such_resource)?;
        Ok(Self {
            call: Call::new(server, request, def, version),
        })
    }

    fn only(self, verbs: &[Verb]) -> Result<Self, Status> {
        if verbs.contains(&self.call.verb) {
            Ok(self)
        } else {
            Err(method_not_allowed())
        }
    }

    /// The body, checked against the type it must have.
    fn body(&mut self, group: &str, version: &str, kind: &str) -> Result<Value, Status> {
        let Body::Object(mut object) = std::mem::replace(&mut self.call.body, Body::None) else {
            return Err(Status::bad_request(
                "the request body must contain an object",
            ));
        };
        let api_version = sampan_api::resource::api_version(group, version);
        meta::default_text(&mut object, "kind", kind);
        meta::default_text(&mut object, "apiVersion", &api_version);
        if meta::text(&object, &["kind"]) != kind
            || meta::text(&object, &["apiVersion"]) != api_version
        {
            return Err(self.wrong_kind(&object, group, kind));
        }
        let namespace = self.call.object_namespace();
        let given = meta::text(&object, &["metadata", "namespace"]);
        if self.call.verb == Verb::Create && given.is_empty() && !namespace.is_empty() {
            meta::set(&mut object, &["metadata", "namespace"], namespace);
        }
        if let Some(schema) = schema::of_kind(group, version, kind) {
            schema.decode(&mut object).map_err(|error| {
                Status::bad_request(format!(
                    "{kind} in version {version:?} cannot be handled as a {kind}: {error}"
                ))
            })?;
        }
        Ok(object)
    }

    fn wrong_kind(&self, object: &Value, group: &str, kind: &str) -> Status {
        let given = meta::text(object, &["kind"]);
        let api_version = meta::text(object, &["apiVersion"]);
        let (given_group, version) = api_version.split_once('/').unwrap_or(("", api_version));
        let registry = self.call.server.core().registry.snapshot();
        if registry.by_kind(given_group, version, given).is_none() {
            return Status::bad_request(format!(
                "{given} in version {version:?} cannot be handled as a {kind}: no kind {given:?} is registered for version {api_version:?}"
            ));
        }
        let package = group
            .split('.')
            .next()
            .filter(|package| !package.is_empty());
        Status::bad_request(format!(
            "{given} in version {version:?} cannot be handled as a {kind}: converting ({version}.{given}) to ({}.{kind}): unknown conversion",
            package.unwrap_or("core")
        ))
    }

    /// Runs both admission phases on a body that is not an object of the resource itself.
    async fn admit(&mut self, object: &mut Value, old: Option<&Value>) -> Result<(), Status> {
        if self.call.admitted {
            return Ok(());
        }
        let operation = match self.call.verb {
            Verb::Create => Operation::Create,
            _ => Operation::Update,
        };
        let server = self.call.server.clone();
        let mut request = AdmissionRequest {
            operation,
            verb: self.call.verb,
            user: &self.call.user,
            def: &self.call.def,
            version: &self.call.version,
            subresource: self.call.subresource(),
            namespace: self.call.object_namespace(),
            name: self.call.name(),
            object: object.take(),
            old,
            options: &self.call.options,
            dry_run: self.call.options.is_dry_run(),
            now: self.call.now,
            deadline: self.call.deadline,
            warnings: Vec::new(),
            annotations: Vec::new(),
            repeat: Reinvocation::default(),
            riders: Vec::new(),
        };
        let mut result = server.admission().mutate(&mut request).await;
        if result.is_ok() {
            result = server.admission().validate(&mut request).await;
        }
        let AdmissionRequest {
            object: admitted,
            warnings,
            annotations,
            ..
        } = request;
        *object = admitted;
        self.call.record.annotate_all(&annotations);
        self.call.warnings.extend(warnings);
        result
    }

    /// The request's current object, as a JSON value.
    async fn current(&self) -> Result<Value, Status> {
        let key = self.call.key(self.call.name());
        let object = self
            .call
            .bucket()
            .get(&key)
            .ok_or_else(|| self.call.not_found(self.call.name()))?;
        self.call.read(&object.bytes()).await
    }

    /// Applies the server's own `change` to the request's object, bypassing admission and validation. Retries on
    /// conflict.
    async fn change(
        &self,
        change: &(dyn Fn(&mut Value) -> Result<(), Status> + Send + Sync),
    ) -> Result<Value, Status> {
        let name = self.call.name();
        let key: sampan_store::Key = self.call.key(name).into();
        for _ in 0..RACES {
            let current = self
                .call
                .bucket()
                .get(&key)
                .ok_or_else(|| self.call.not_found(name))?;
            let mut object = crate::registry::codec::parse(&current.bytes())?;
            change(&mut object)?;
            if self.call.options.is_dry_run() {
                return Ok(object);
            }
            let expect = Expect::At(current.revision);
            match self.call.put(&key, expect, &object, Class::Durable).await? {
                Ok((_, revision)) => {
                    meta::set(
                        &mut object,
                        &["metadata", "resourceVersion"],
                        revision.to_string(),
                    );
                    return Ok(object);
                }
                Err(StoreError::RevisionMismatch { .. }) => {}
                Err(error) => return Err(store_failed(error)),
            }
        }
        Err(self.call.conflict(name, MODIFIED))
    }

    fn reply(self, code: u16, object: &Value) -> Reply {
        Reply::Object {
            code,
            object: Bytes::from(object.to_string()),
            warnings: self.call.warnings.take(),
        }
    }

    fn success(self) -> Reply {
        let status = json!({"kind": "Status", "apiVersion": "v1", "metadata": {},
            "status": "Success", "code": 201});
        self.reply(201, &status)
    }
}

/// The definition and storage version of another resource, for a handler's own requests.
fn resolve_resource(
    server: &ApiServer,
    group: &str,
    plural: &str,
) -> Result<(Arc<ResourceDef>, ServedVersion), Status> {
    let def = server
        .core()
        .resource_def(group, plural)
        .ok_or_else(no_such_resource)?;
    let version = def.storage_version().clone();
    Ok((def, version))
}
