//! Admission for ResourceClaims: authorizes admin access to devices, allocation, and drivers' device status updates.
//!
//! Upstream counterpart: `pkg/registry/resource/utils.go`.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use sampan_api::field::{ErrorList, Path};
use sampan_api::meta::{at, get, items, text};
use sampan_api::{Status, UserInfo};
use serde_json::Value;

use super::{cached, permitted, writes};
use crate::registry::hooks::{Admission, AdmissionRequest, Operation};
use crate::registry::server::Core;
use crate::request::{Authorizer, ResourceAttributes};

const GROUP: &str = "resource.k8s.io";
/// The label of namespaces whose claims may have `adminAccess`.
const ADMIN: &str = "resource.kubernetes.io/admin-access";

pub(super) struct DeviceAccess {
    pub(super) core: Arc<Core>,
    pub(super) authorizer: Arc<dyn Authorizer>,
}

fn is_admin(request: &Value) -> bool {
    get(request, "adminAccess") == &Value::Bool(true)
}

/// The index of the first device request with `adminAccess` in a claim or claim template.
fn asked(object: &Value, plural: &str) -> Option<usize> {
    let spec = match plural {
        "resourceclaimtemplates" => at(object, &["spec", "spec"]),
        _ => get(object, "spec"),
    };
    let mut requests = items(spec, &["devices", "requests"]).iter();
    requests.position(|request| is_admin(get(request, "exactly")))
}

/// The index of the first allocation result with `adminAccess`.
fn granted(object: &Value) -> Option<usize> {
    let path = ["status", "allocation", "devices", "results"];
    items(object, &path).iter().position(is_admin)
}

/// Compares two values, treating an empty list and a missing one as equal.
fn differs(one: &Value, other: &Value) -> bool {
    let is_empty = |value: &Value| value.is_null() || value.as_array().is_some_and(Vec::is_empty);
    one != other && !(is_empty(one) && is_empty(other))
}

/// Whether `status.allocation` or `status.reservedFor` has changed.
fn is_bound_anew(new: &Value, old: &Value) -> bool {
    let keys = ["allocation", "reservedFor"].map(|key| ["status", key]);
    keys.iter()
        .any(|path| differs(at(new, path), at(old, path)))
}

/// The drivers whose entries in `status.devices` have changed.
fn changed_drivers<'v>(new: &'v Value, old: &'v Value) -> BTreeSet<&'v str> {
    fn told(object: &Value) -> BTreeMap<[&str; 4], &Value> {
        let devices = items(object, &["status", "devices"]).iter();
        let key = |device| ["driver", "pool", "device", "shareID"].map(|key| text(device, &[key]));
        devices.map(|device| (key(device), device)).collect()
    }
    let (new, old) = (told(new), told(old));
    let keys = new.keys().chain(old.keys());
    keys.filter(|key| new.get(*key) != old.get(*key))
        .map(|key| key[0])
        .collect()
}

/// The node of the claim's allocation, if it selects exactly one by name.
fn node_of(claim: &Value) -> Option<&str> {
    let path = ["status", "allocation", "nodeSelector", "nodeSelectorTerms"];
    let [term] = items(claim, &path) else {
        return None;
    };
    let [field] = items(term, &["matchFields"]) else {
        return None;
    };
    let by_name = text(field, &["key"]) == "metadata.name" && text(field, &["operator"]) == "In";
    match items(field, &["values"]) {
        [name] if by_name && items(term, &["matchExpressions"]).is_empty() => name.as_str(),
        _ => None,
    }
}

/// Whether the user is a service account whose token is bound to `node`.
fn is_on(user: &UserInfo, node: &str) -> bool {
    let is_account = user.username.starts_with("system:serviceaccount:");
    let nodes = user.extra.get("authentication.kubernetes.io/node-name");
    is_account && nodes.is_some_and(|all| all.len() == 1 && all[0] == node)
}

impl DeviceAccess {
    fn is_for_admins(&self, namespace: &str) -> bool {
        let namespace = cached(&self.core, "", "namespaces", None, namespace);
        namespace.is_some_and(|it| text(&it, &["metadata", "labels", ADMIN]) == "true")
    }
}

/// Checks that the user may allocate and reserve claims (`resourceclaims/binding`).
fn check_binding(
    authorizer: &dyn Authorizer,
    request: &AdmissionRequest<'_>,
    errors: &mut ErrorList,
) {
    let verb = request.verb.as_str();
    let binding = ResourceAttributes {
        group: GROUP,
        version: &request.version.version,
        resource: "resourceclaims",
        subresource: "binding",
        ..ResourceAttributes::default()
    };
    if let Err(refused) = permitted(authorizer, request.user, verb, binding) {
        let why = format!(
            "changing status.allocation or status.reservedFor requires resource=\"resourceclaims/binding\", verb=\"{verb}\" permission: {refused}"
        );
        errors.forbidden(&Path::new("status").child("allocation"), why);
    }
}

/// Checks that the user may update the device status of each changed driver (`resourceclaims/driver`).
fn check_devices(
    authorizer: &dyn Authorizer,
    request: &AdmissionRequest<'_>,
    old: &Value,
    errors: &mut ErrorList,
) {
    let verb = request.verb.as_str();
    let mut verbs = vec![format!("arbitrary-node:{verb}")];
    if node_of(&request.object).is_some_and(|node| is_on(request.user, node)) {
        verbs.insert(0, format!("associated-node:{verb}"));
    }
    for driver in changed_drivers(&request.object, old) {
        let may = |verb: &String| {
            let driver = ResourceAttributes {
                group: GROUP,
                version: &request.version.version,
                resource: "resourceclaims",
                subresource: "driver",
                namespace: request.namespace,
                name: driver,
                ..ResourceAttributes::default()
            };
            permitted(authorizer, request.user, verb, driver)
        };
        // Any one of the verbs suffices; the first denial is reported.
        let refused = verbs.iter().map(may).reduce(|one, next| next.or(one));
        if let Some(Err(refused)) = refused {
            let why = format!(
                "changing status.devices requires resource=\"resourceclaims/driver\", verb=\"[{}]\" permission: {refused}",
                verbs.join(" ")
            );
            errors.forbidden(&Path::new("status").child("devices"), why);
        }
    }
}

impl DeviceAccess {
    fn check(&self, request: &AdmissionRequest<'_>, errors: &mut ErrorList) {
        let plural = &*request.def.plural;
        let (object, old) = (&request.object, request.old);
        let admin = format!(
            "admin access to devices requires the `{ADMIN}: true` label on the containing namespace"
        );
        match (request.subresource, old) {
            // A claim's spec is immutable, so check it only on create.
            ("", None) => {
                if let Some(index) = asked(object, plural)
                    && !self.is_for_admins(request.namespace)
                {
                    let path = Path::new("spec");
                    let path = path.child("devices");
                    let path = path.child("requests");
                    let path = path.index(index);
                    errors.forbidden(&path.child("adminAccess"), admin);
                }
            }
            ("status", Some(old)) if plural == "resourceclaims" => {
                let path = Path::new("status");
                let path = path.child("allocation");
                if let (Some(index), None) = (granted(object), granted(old))
                    && !self.is_for_admins(request.namespace)
                {
                    let path = path.child("devices");
                    let path = path.child("results");
                    let path = path.index(index);
                    errors.forbidden(&path.child("adminAccess"), admin);
                }
                if is_bound_anew(object, old) {
                    check_binding(&*self.authorizer, request, errors);
                }
                // An unallocated claim has no device status.
                if !at(object, &["status", "allocation"]).is_null() {
                    check_devices(&*self.authorizer, request, old, errors);
                }
            }
            _ => {}
        }
    }
}

impl Admission for DeviceAccess {
    fn name(&self) -> &'static str {
        "DeviceAccess"
    }

    fn handles(&self, operation: Operation) -> bool {
        writes(operation)
    }

    fn validate(&self, request: &mut AdmissionRequest<'_>) -> Result<(), Status> {
        let plural = &*request.def.plural;
        if request.def.group() != GROUP
            || !matches!(plural, "resourceclaims" | "resourceclaimtemplates")
        {
            return Ok(());
        }
        let mut errors = ErrorList::new();
        self.check(request, &mut errors);
        let name = text(&request.object, &["metadata", "name"]);
        errors.into_result(GROUP, &request.def.kind, name)
    }
}

#[cfg(test)]
mod tests {
    use sampan_api::{Options, Registry, Verb};
    use serde_json::json;

    use super::*;
    use crate::registry::hooks::Reinvocation;
    use crate::request::{Attributes, Decision};

    #[test]
    fn admin_access_is_found_in_claims_and_templates() {
        let devices = |admin: bool| {
            json!({"devices": {"requests": [{"name": "a", "firstAvailable": []},
                {"name": "b", "exactly": {"adminAccess": admin}}]}})
        };
        let claim = |admin| json!({"spec": devices(admin)});
        assert_eq!(asked(&claim(true), "resourceclaims"), Some(1));
        assert_eq!(asked(&claim(false), "resourceclaims"), None);
        let template = json!({"spec": {"spec": devices(true)}});
        assert_eq!(asked(&template, "resourceclaimtemplates"), Some(1));
    }

    #[test]
    fn what_drivers_say_of_devices_binds_nothing() {
        let status = |status: Value| json!({"status": status});
        let old = status(json!({"allocation": {"a": 1}}));
        let told = status(json!({"allocation": {"a": 1}, "devices": [{}]}));
        assert!(!is_bound_anew(&told, &old));
        assert!(is_bound_anew(&status(json!({})), &old));
        let none = status(json!({"allocation": {"a": 1}, "reservedFor": []}));
        assert!(!is_bound_anew(&none, &old));
    }

    #[test]
    fn drivers_are_spoken_for_whose_devices_changed() {
        let claim = |devices: Value| json!({"status": {"devices": devices}});
        let device = |driver: &str, ready: bool| json!({"driver": driver, "pool": "p", "device": "d", "ready": ready});
        let old = claim(json!([
            device("a", true),
            device("b", true),
            device("c", true)
        ]));
        let new = claim(json!([
            device("d", true),
            device("b", false),
            device("a", true)
        ]));
        let changed = changed_drivers(&new, &old);
        assert_eq!(changed.into_iter().collect::<Vec<_>>(), ["b", "c", "d"]);
        assert!(changed_drivers(&old, &old).is_empty());
    }

    #[test]
    fn drivers_on_the_node_of_a_claim_are_told_from_others() {
        let selects = |terms: Value| json!({"status": {"allocation": {"nodeSelector": {"nodeSelectorTerms": terms}}}});
        let field = json!({"key": "metadata.name", "operator": "In", "values": ["n"]});
        let claim = selects(json!([{"matchFields": [field]}]));
        assert_eq!(node_of(&claim), Some("n"));
        let many = selects(json!([{"matchFields": [field]}, {}]));
        assert_eq!(node_of(&many), None);
        assert_eq!(node_of(&json!({})), None);
        let mut user = UserInfo::service_account("drivers", "d", "u");
        assert!(!is_on(&user, "n"));
        let key = "authentication.kubernetes.io/node-name";
        user.extra.insert(key.to_owned(), vec!["n".to_owned()]);
        assert!(is_on(&user, "n") && !is_on(&user, "m"));
    }

    /// Allows what its text names.
    struct Only(&'static str);

    impl Authorizer for Only {
        fn authorize(&self, asked: &Attributes<'_>) -> Decision {
            let what = asked.resource.unwrap_or_default();
            let text = format!("{} {} {}", asked.verb, what.subresource, what.name);
            match text == self.0 {
                true => Decision::Allow(String::new()),
                false => Decision::NoOpinion(String::new()),
            }
        }
    }

    #[test]
    fn who_speaks_for_a_driver_needs_its_name() {
        let rows = Registry::builtin().snapshot();
        let def = rows.by_resource(GROUP, "v1", "resourceclaims");
        let Some(def) = def else {
            panic!("there are claims");
        };
        let user = UserInfo::service_account("drivers", "d", "u");
        let options = Options::default();
        let request = AdmissionRequest {
            operation: Operation::Update,
            verb: Verb::Patch,
            user: &user,
            def: &def,
            version: def.storage_version(),
            subresource: "status",
            namespace: "ns",
            name: "c",
            object: json!({"status": {"allocation": {}, "devices": [{"driver": "gpu.test"}]}}),
            old: None,
            options: &options,
            dry_run: false,
            now: jiff::Timestamp::UNIX_EPOCH,
            deadline: tokio::time::Instant::now(),
            warnings: Vec::new(),
            annotations: Vec::new(),
            repeat: Reinvocation::default(),
            riders: Vec::new(),
        };
        let told = |allowed| {
            let mut errors = ErrorList::new();
            check_devices(&Only(allowed), &request, &Value::Null, &mut errors);
            match errors.is_empty() {
                true => String::new(),
                false => errors.aggregate(),
            }
        };
        assert_eq!(told("arbitrary-node:patch driver gpu.test"), "");
        assert_eq!(
            told("arbitrary-node:update driver gpu.test"),
            "status.devices: Forbidden: changing status.devices requires resource=\"resourceclaims/driver\", \
             verb=\"[arbitrary-node:patch]\" permission: resourceclaims.resource.k8s.io \"gpu.test\" is forbidden: \
             User \"system:serviceaccount:drivers:d\" cannot arbitrary-node:patch resource \"resourceclaims/driver\" \
             in API group \"resource.k8s.io\" in the namespace \"ns\""
        );
    }
}
