//! The policies of other implementations of the Gateway API. None is carried out, so one that guards its target closes it.

use sampan_api::Selector;
use sampan_client::ObjectKey;
use sampan_client::nodes::annotation;
use sampan_types::keys::IGNORE;
use serde_json::Value;

use crate::compile::Compiler;
use crate::fields::Document;
use crate::objects::{CustomObject, Kind};
use crate::problem::Problem;

const ISTIO: &str = "security.istio.io/v1";
const ENVOY: &str = "gateway.envoyproxy.io/v1alpha1";
const TARGET_FIELDS: [&str; 3] = ["targetRef", "targetRefs", "targetSelectors"];
/// Parts of the names of fields that authenticate or authorize, in lower case.
#[rustfmt::skip]
const GUARDING: &[&str] = &[
    "auth", "apikey", "clientvalidation", "extproc", "jwt", "oidc", "rbac", "acl", "allowlist", "denylist",
];
/// Envoy filters that run the user's own code, which may do either.
const SCRIPTED: [&str; 5] = [".lua", ".wasm", ".ext_proc", ".golang", ".dynamic_modules"];

/// Which policies of a kind guard their targets.
#[derive(Clone, Copy)]
pub(crate) enum Guards {
    Always,
    /// All but those that have only this field.
    UnlessOnly(&'static str),
    /// Those that have a [`GUARDING`] field.
    ByField,
    Never,
}

/// API version, kind and plural. The ingress needs a permission for each.
#[rustfmt::skip]
pub(crate) const KINDS: &[((&str, &str, &str), Guards)] = &[
    ((ENVOY, "SecurityPolicy", "securitypolicies"), Guards::UnlessOnly("cors")),
    ((ENVOY, "EnvoyExtensionPolicy", "envoyextensionpolicies"), Guards::Always),
    ((ENVOY, "EnvoyPatchPolicy", "envoypatchpolicies"), Guards::ByField),
    ((ENVOY, "ClientTrafficPolicy", "clienttrafficpolicies"), Guards::ByField),
    ((ENVOY, "BackendTrafficPolicy", "backendtrafficpolicies"), Guards::Never),
    ((ISTIO, "AuthorizationPolicy", "authorizationpolicies"), Guards::Always),
    ((ISTIO, "RequestAuthentication", "requestauthentications"), Guards::Always),
    (("networking.istio.io/v1alpha3", "EnvoyFilter", "envoyfilters"), Guards::ByField),
    (("extensions.istio.io/v1alpha1", "WasmPlugin", "wasmplugins"), Guards::Always),
    (("gateway.solo.io/v1", "RouteOption", "routeoptions"), Guards::ByField),
    (("gateway.solo.io/v1", "VirtualHostOption", "virtualhostoptions"), Guards::ByField),
    (("microgateway.airlock.com/v1alpha1", "AccessControlPolicy", "accesscontrolpolicies"), Guards::Always),
    (("extensions.kuadrant.io/v1alpha1", "OIDCPolicy", "oidcpolicies"), Guards::Always),
    (("kuadrant.io/v1", "AuthPolicy", "authpolicies"), Guards::Always),
    (("kuadrant.io/v1", "RateLimitPolicy", "ratelimitpolicies"), Guards::Never),
    (("gateway.kgateway.dev/v1alpha1", "TrafficPolicy", "trafficpolicies"), Guards::ByField),
    (("agentgateway.dev/v1alpha1", "AgentgatewayPolicy", "agentgatewaypolicies"), Guards::ByField),
    (("gateway.nginx.org/v1alpha1", "SnippetsPolicy", "snippetspolicies"), Guards::Always),
    (("gateway.nginx.org/v1alpha1", "ClientSettingsPolicy", "clientsettingspolicies"), Guards::Never),
];

pub(crate) fn kinds() -> impl Iterator<Item = Kind> {
    (0..KINDS.len()).map(Kind::ForeignPolicy)
}

fn has_guarding_field(value: &Value) -> bool {
    let is_guarding = |name: &str| {
        let name = name.to_ascii_lowercase().replace("authority", "");
        GUARDING.iter().any(|word| name.contains(word))
    };
    match value {
        Value::Object(fields) => fields
            .iter()
            .any(|(name, value)| is_guarding(name) || has_guarding_field(value)),
        Value::Array(items) => items.iter().any(has_guarding_field),
        // A patch names the filter that it adds.
        Value::String(text) => {
            text.starts_with("envoy.filters.")
                && (is_guarding(text) || SCRIPTED.iter().any(|name| text.ends_with(name)))
        }
        _ => false,
    }
}

impl Guards {
    fn applies_to(self, spec: &Value) -> bool {
        let fields = spec.as_object().into_iter().flatten();
        let mut names = fields.map(|(name, _)| name.as_str());
        match self {
            Self::Always => true,
            Self::UnlessOnly(harmless) => {
                names.any(|name| name != harmless && !TARGET_FIELDS.contains(&name))
            }
            Self::ByField => has_guarding_field(spec),
            Self::Never => false,
        }
    }
}

/// Istio also selects the Pods that it would run for a Gateway: by its name, or all of the namespace.
fn selects_pods_of(spec: &Value, gateway: &ObjectKey) -> bool {
    let mut labels = spec["selector"]["matchLabels"]
        .as_object()
        .or(spec["workloadSelector"]["labels"].as_object())
        .into_iter()
        .flatten();
    TARGET_FIELDS.iter().all(|name| spec[name].is_null())
        && labels.all(|(key, value)| key.ends_with("/gateway-name") && *value == gateway.name)
}

/// Whether the policy targets the object, or its listener `section`.
fn targets(
    policy: &CustomObject,
    kind: Kind,
    object: &CustomObject,
    section: Option<&str>,
) -> bool {
    let (own, key) = (
        ObjectKey::of(&policy.metadata),
        ObjectKey::of(&object.metadata),
    );
    let is_meant = |target: &Value| {
        let is_named = match target["name"].as_str() {
            Some(name) => name == key.name,
            // A selector that cannot be read may have meant any.
            None => Selector::from_object(target)
                .map_or(true, |one| one.matches(&object.metadata.labels)),
        };
        let is_in_reach = target["namespace"].as_str().unwrap_or(&own.namespace) == key.namespace
            || !target["namespaces"].is_null();
        let sections = section.zip(target["sectionName"].as_str());
        let is_class =
            target["kind"] == "GatewayClass" && target["name"] == object.spec["gatewayClassName"];
        is_class
            || (target["kind"] == kind.name()
                && is_named
                && is_in_reach
                && sections.is_none_or(|(one, other)| one == other))
    };
    TARGET_FIELDS.iter().any(|name| match &policy.spec[name] {
        Value::Array(all) => all.iter().any(is_meant),
        one => is_meant(one),
    })
}

/// Warns of the policies on a route, or on a Gateway's listener `section`. Fails if one of them guards it.
pub(super) fn check(
    kind: Kind,
    object: &CustomObject,
    section: Option<&str>,
    compiler: &mut Compiler<'_>,
) -> Result<(), Problem> {
    if !compiler.objects.has_policies() {
        return Err(Problem::Loading("policies".to_owned()));
    }
    let (key, mut verdict) = (ObjectKey::of(&object.metadata), Ok(()));
    for (foreign, ((version, name, plural), guards)) in kinds().zip(KINDS) {
        for policy in compiler.list(foreign).iter() {
            let own = ObjectKey::of(&policy.metadata);
            let is_by_pods = version.contains(".istio.io/")
                && kind == Kind::Gateway
                && own.namespace == key.namespace
                && selects_pods_of(&policy.spec, &key);
            let wish = Value::from(annotation(&policy.metadata, IGNORE));
            let is_overridden = Document::new(&wish).root().is_on() == Ok(true);
            if is_overridden || !(is_by_pods || targets(policy, kind, object, section)) {
                continue;
            }

            if guards.applies_to(&policy.spec) {
                let group = foreign.group_and_version().0;
                verdict = verdict.and(Err(Problem::Refused(format!(
                    "{name} {own} restricts access and is not supported: replace it with a Middleware or an allow-list, and then delete it or run kubectl -n {} annotate {plural}.{group} {} {IGNORE}=true",
                    own.namespace, own.name
                ))));
            } else {
                compiler.warn(Problem::Ignored(format!("{name} {own}")));
            }
        }
    }
    verdict
}
