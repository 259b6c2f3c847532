//! Admission for policies and bindings: the author must be allowed to read the parameters, since a policy's messages
//! can reveal them.

use std::sync::Arc;

use sampan_api::field::{ErrorList, Path};
use sampan_api::meta::{get, text};
use sampan_api::user::well_known;
use sampan_api::{Status, UserInfo};
use serde_json::Value;

use super::matching::GROUP;
use super::{cached, permitted, writes};
use crate::registry::hooks::{Admission, AdmissionRequest, Operation};
use crate::registry::server::Core;
use crate::request::{Authorizer, ResourceAttributes};

pub(super) struct PolicyParams {
    pub(super) core: Arc<Core>,
    pub(super) authorizer: Arc<dyn Authorizer>,
}

/// The resources of each kind of policy and of its bindings.
const KINDS: &[(&str, &str)] = &[
    (
        "validatingadmissionpolicies",
        "validatingadmissionpolicybindings",
    ),
    (
        "mutatingadmissionpolicies",
        "mutatingadmissionpolicybindings",
    ),
];

/// The read access that the author needs.
struct RequiredAccess {
    group: String,
    version: String,
    resource: String,
    verb: &'static str,
    namespace: String,
    name: String,
}

impl PolicyParams {
    fn may(&self, user: &UserInfo, wanted: &RequiredAccess) -> bool {
        let resource = ResourceAttributes {
            group: &wanted.group,
            version: &wanted.version,
            resource: &wanted.resource,
            namespace: &wanted.namespace,
            name: &wanted.name,
            ..ResourceAttributes::default()
        };
        permitted(&*self.authorizer, user, wanted.verb, resource).is_ok()
    }

    /// The group, version and resource of a kind; the resource is `*` if the kind is unknown.
    fn resource(&self, kind: &Value) -> (String, String, String) {
        let api_version = text(kind, &["apiVersion"]);
        let (group, version) = api_version.split_once('/').unwrap_or(("", api_version));
        let rows = self.core.registry.snapshot();
        let row = rows.by_kind(group, version, text(kind, &["kind"]));
        let resource = row.map_or("*".to_owned(), |row| row.plural.to_string());
        (group.to_owned(), version.to_owned(), resource)
    }

    fn check_policy(&self, request: &AdmissionRequest<'_>) -> Option<(&'static str, String)> {
        let kind = get(get(&request.object, "spec"), "paramKind");
        let before = request.old.map(|old| get(get(old, "spec"), "paramKind"));
        if kind.is_null() || before == Some(kind) {
            return None;
        }
        let (group, version, resource) = self.resource(kind);
        let wanted = RequiredAccess {
            group,
            version,
            resource,
            verb: "get",
            namespace: "*".to_owned(),
            name: "*".to_owned(),
        };
        let why = || {
            format!(
                "user {} must have \"get\" permission on all objects of the referenced paramKind (kind={}, apiVersion={})",
                shown(request.user),
                text(kind, &["kind"]),
                text(kind, &["apiVersion"])
            )
        };
        (!self.may(request.user, &wanted)).then(|| ("paramKind", why()))
    }

    fn check_binding(
        &self,
        request: &AdmissionRequest<'_>,
        policies: &str,
    ) -> Option<(&'static str, String)> {
        let spec = get(&request.object, "spec");
        let params = get(spec, "paramRef");
        let same = |old: &Value| {
            let old = get(old, "spec");
            get(old, "paramRef") == params && get(old, "policyName") == get(spec, "policyName")
        };
        if params.is_null() || request.old.is_some_and(same) {
            return None;
        }
        let policy = cached(
            &self.core,
            GROUP,
            policies,
            None,
            text(spec, &["policyName"]),
        );
        let kind = policy
            .as_ref()
            .map(|policy| get(get(policy, "spec"), "paramKind"));
        let (group, version, resource) = match kind.filter(|kind| !kind.is_null()) {
            Some(kind) => self.resource(kind),
            None => ("*".to_owned(), "*".to_owned(), "*".to_owned()),
        };
        let name = text(params, &["name"]).to_owned();
        let verb = if name.is_empty() { "list" } else { "get" };
        let user = shown(request.user);
        let why = match (&policy, &*resource) {
            (None, _) => format!(
                "unable to get policy {} to determine minimum required permissions and user {user} does not have \"{verb}\" permission for all groups, versions and resources",
                text(spec, &["policyName"])
            ),
            _ => format!(
                "user {user} does not have \"{verb}\" permission on the object referenced by paramRef"
            ),
        };
        let namespace = text(params, &["namespace"]).to_owned();
        let wanted = RequiredAccess {
            group,
            version,
            resource,
            verb,
            namespace,
            name,
        };
        (!self.may(request.user, &wanted)).then_some(("paramRef", why))
    }
}

/// Formats a user as in upstream's messages.
fn shown(user: &UserInfo) -> String {
    let extra: Vec<String> = user
        .extra
        .iter()
        .map(|(key, values)| format!("{key}:[{}]", values.join(" ")))
        .collect();
    format!(
        "&{{{} {} [{}] map[{}]}}",
        user.username,
        user.uid,
        user.groups.join(" "),
        extra.join(" ")
    )
}

impl Admission for PolicyParams {
    fn name(&self) -> &'static str {
        "PolicyParams"
    }

    fn handles(&self, operation: Operation) -> bool {
        writes(operation)
    }

    fn validate(&self, request: &mut AdmissionRequest<'_>) -> Result<(), Status> {
        let plural = &*request.def.plural;
        if request.def.group() != GROUP
            || !request.subresource.is_empty()
            || request.user.in_group(well_known::MASTERS)
        {
            return Ok(());
        }
        let fault = KINDS.iter().find_map(|(policies, bindings)| {
            if plural == *policies {
                self.check_policy(request)
            } else if plural == *bindings {
                self.check_binding(request, policies)
            } else {
                None
            }
        });
        let Some((field, why)) = fault else {
            return Ok(());
        };
        let mut errors = ErrorList::new();
        errors.forbidden(&Path::new("spec").child(field), why);
        let name = text(&request.object, &["metadata", "name"]);
        Err(errors.to_status(GROUP, &request.def.kind, name))
    }
}
