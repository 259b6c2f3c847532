//! The admission plugins, one file each, in upstream's order.

use std::sync::Arc;

use sampan_api::meta::text;
use sampan_api::{Meta, Status, UserInfo};
use serde_json::Value;

use crate::auth::rbac::Rbac;
use crate::auth::union;
use crate::conversion::Converter;
use crate::registry::hooks::{Admission, AdmissionRequest, Chain, Operation};
use crate::registry::server::Core;
use crate::request::{Attributes, Authorizer, ResourceAttributes};
use crate::webhook::Webhooks;

mod certificate;
mod configuration;
mod default_class;
mod default_toleration;
mod device_access;
pub mod event_rate_limit;
pub mod expression;
mod limit_ranger;
mod local_path_class;
pub mod matching;
mod mutating_policy;
mod mutating_webhook;
mod namespace_lifecycle;
mod node_names;
mod node_ownership;
mod node_restriction;
mod node_taint;
mod pod_certificate;
mod pod_resize;
mod pod_security;
mod pod_topology;
mod policy;
mod policy_params;
mod priority;
mod replica_protection;
mod resource_quota;
mod role_escalation;
mod runtime_class;
mod service_account;
mod storage;
mod trust_bundle;
mod validating_policy;
mod validating_webhook;
mod version_skew;
mod versioned;
mod webhook;

pub use configuration::Configuration;
pub use default_toleration::DefaultTolerationSeconds;
pub use version_skew::OlderServers;

/// The dependencies of the admission plugins.
pub struct PluginDependencies<'a> {
    pub core: &'a Arc<Core>,
    pub authorizer: &'a Arc<dyn Authorizer>,
    pub rbac: &'a Arc<Rbac>,
    pub webhooks: &'a Arc<Webhooks>,
    pub converter: &'a Arc<Converter>,
    pub configuration: Configuration,
    /// `None` on a server that runs alone.
    pub older_servers: Option<OlderServers>,
}

/// All plugins, in the order in which they run.
pub fn chain(parts: &PluginDependencies<'_>) -> Chain {
    let PluginDependencies {
        core,
        authorizer,
        rbac,
        configuration,
        ..
    } = parts;
    let (core, authorizer, rbac) = (*core, *authorizer, *rbac);
    let measures = Arc::new(webhook::WebhookMetrics::default());
    let mut plugins: Vec<Arc<dyn Admission>> = vec![
        Arc::new(namespace_lifecycle::NamespaceLifecycle(core.clone())),
        Arc::new(limit_ranger::LimitRanger(core.clone())),
        Arc::new(service_account::ServiceAccount(core.clone())),
        Arc::new(node_restriction::NodeRestriction {
            core: core.clone(),
            authorizer: authorizer.clone(),
        }),
        // Sampan's own plugins.
        Arc::new(node_names::NodeNames),
        Arc::new(version_skew::VersionSkew(parts.older_servers.clone())),
        Arc::new(node_ownership::NodeOwnership),
        Arc::new(replica_protection::ReplicaProtection(core.clone())),
        Arc::new(local_path_class::LocalPathClass),
        Arc::new(node_taint::TaintNodesByCondition),
        Arc::new(pod_security::PodSecurity {
            core: core.clone(),
            configuration: configuration.pod_security.clone(),
        }),
        Arc::new(pod_topology::PodTopologyLabels(core.clone())),
        Arc::new(priority::Priority(core.clone())),
        Arc::new(configuration.tolerations),
        Arc::new(event_rate_limit::EventRateLimit::new(
            &configuration.event_limits,
        )),
        Arc::new(default_class::DefaultStorageClass(core.clone())),
        Arc::new(storage::InUseProtection),
        Arc::new(storage::ClaimResize(core.clone())),
        Arc::new(runtime_class::RuntimeClass(core.clone())),
        Arc::new(certificate::CertificateContent),
        Arc::new(certificate::CertificateApproval(authorizer.clone())),
        Arc::new(certificate::CertificateSigning(authorizer.clone())),
        Arc::new(pod_certificate::PodCertificateContent(authorizer.clone())),
        Arc::new(trust_bundle::TrustBundleContent),
        Arc::new(trust_bundle::ClusterTrustBundleAttest(authorizer.clone())),
        Arc::new(certificate::CertificateSubjectRestriction),
        Arc::new(default_class::DefaultIngressClass(core.clone())),
        Arc::new(pod_resize::PodResizeValidator(core.clone())),
        Arc::new(mutating_policy::MutatingAdmissionPolicy::new(parts)),
        Arc::new(mutating_webhook::MutatingAdmissionWebhook::new(
            parts, &measures,
        )),
        Arc::new(validating_policy::ValidatingAdmissionPolicy::new(parts)),
        Arc::new(validating_webhook::ValidatingAdmissionWebhook::new(
            parts, &measures,
        )),
        Arc::new(resource_quota::ResourceQuota::new(
            core.clone(),
            configuration.limited.clone(),
        )),
        // Sampan's own plugins; upstream makes these checks elsewhere.
        Arc::new(device_access::DeviceAccess {
            core: core.clone(),
            authorizer: authorizer.clone(),
        }),
        Arc::new(policy_params::PolicyParams {
            core: core.clone(),
            authorizer: authorizer.clone(),
        }),
        Arc::new(role_escalation::RoleEscalation::new(
            rbac.clone(),
            authorizer.clone(),
        )),
    ];
    plugins.retain(|plugin| !configuration.disabled.contains(&plugin.name()));
    Chain(plugins)
}

/// Whether the request is for this resource itself, not a subresource.
fn is(request: &AdmissionRequest<'_>, group: &str, plural: &str) -> bool {
    request.subresource.is_empty() && request.def.group() == group && request.def.plural == plural
}

/// A plugin's Forbidden status, naming the request's object.
fn forbidden(request: &AdmissionRequest<'_>, why: &str) -> Status {
    let own = text(&request.object, &["metadata", "name"]);
    let generated = text(&request.object, &["metadata", "generateName"]);
    let name = [request.name, own, generated]
        .into_iter()
        .find(|name| !name.is_empty())
        .unwrap_or("Unknown");
    Status::forbidden(&request.version.group, &request.def.plural, name, why)
}

/// Authorizes a further action that the request implies. The Forbidden status names that action.
fn permitted(
    authorizer: &dyn Authorizer,
    user: &UserInfo,
    verb: &str,
    resource: ResourceAttributes<'_>,
) -> Result<(), Status> {
    let attributes = Attributes {
        user,
        verb,
        path: "",
        resource: Some(resource),
    };
    union::check(authorizer, &attributes)
}

/// A cached object as a JSON value.
fn cached(
    core: &Core,
    group: &str,
    plural: &str,
    namespace: Option<&str>,
    name: &str,
) -> Option<Value> {
    let object = core.get(group, plural, namespace, name)?;
    serde_json::from_slice(&object.bytes()).ok()
}

/// All objects of a resource, as JSON values.
fn all(core: &Core, group: &str, plural: &str) -> Vec<Value> {
    under(core, group, plural, None, |_| true)
}

/// All objects of a resource in a namespace, as JSON values.
fn all_in(core: &Core, group: &str, plural: &str, namespace: &str) -> Vec<Value> {
    under(core, group, plural, Some(namespace), |_| true)
}

/// The objects whose JSON text `is_wanted`; only those are parsed.
fn under(
    core: &Core,
    group: &str,
    plural: &str,
    namespace: Option<&str>,
    is_wanted: fn(&[u8]) -> bool,
) -> Vec<Value> {
    let Some(row) = core.resource_def(group, plural) else {
        return Vec::new();
    };
    let prefix = row.key(namespace, "");
    let snapshot = core.cache.snapshot(&core.cache.bucket(&row));
    snapshot
        .map
        .iter_from(&prefix)
        .take_while(|object| object.key.starts_with(prefix.as_str()))
        .map(|object| object.bytes())
        .filter(|json| is_wanted(json))
        .filter_map(|json| serde_json::from_slice(&json).ok())
        .collect()
}

/// The one object that an annotation marks as default; the newest if several are.
fn default_of(core: &Core, group: &str, plural: &str, annotations: &[&str]) -> Option<String> {
    all(core, group, plural)
        .iter()
        .filter(|object| {
            annotations
                .iter()
                .any(|key| text(object, &["metadata", "annotations", key]) == "true")
        })
        .map(Meta::from_value)
        .max_by(|a, b| {
            (&a.creation_timestamp, std::cmp::Reverse(&a.name))
                .cmp(&(&b.creation_timestamp, std::cmp::Reverse(&b.name)))
        })
        .map(|meta| meta.name)
}

fn writes(operation: Operation) -> bool {
    matches!(operation, Operation::Create | Operation::Update)
}
