//! The status of a pod and its containers.

use std::collections::BTreeSet;

use serde_json::Value;

use super::security::{id_member, identity};
use super::{annotations, dns_label, one_of, pod, required_name};
use crate::field::{ErrorList, Path};
use crate::meta::{at, get, integer, items, text};
use crate::names;

const EPHEMERAL: &str = "ephemeralContainers";
/// Each status list and its container list in the spec.
const LISTS: [(&str, &str); 3] = [
    ("containerStatuses", "containers"),
    ("initContainerStatuses", "initContainers"),
    ("ephemeralContainerStatuses", EPHEMERAL),
];

/// Validates a write to the `status` subresource.
pub(crate) fn status(new: &Value, old: &Value, errors: &mut ErrorList) {
    annotations::update(new, old, errors);
    let path = Path::new("status");
    pod::conditions(get(new, "status"), &path, errors);
    let nominated = text(new, &["status", "nominatedNodeName"]);
    if !nominated.is_empty() && nominated != text(old, &["status", "nominatedNodeName"]) {
        let at = path.child("nominatedNodeName");
        super::dns_subdomain(nominated, &at, errors);
        if !text(old, &["spec", "nodeName"]).is_empty() {
            let why = "may not be set on pods that are already bound to a node";
            errors.forbidden(&at, why);
        }
    }
    if let Some(generation @ ..0) = integer(new, &["status", "observedGeneration"]) {
        errors.invalid(
            &path.child("observedGeneration"),
            generation,
            "must be a non-negative integer",
        );
    }
    super::immutable(
        at(new, &["status", "qosClass"]),
        at(old, &["status", "qosClass"]),
        &path.child("qosClass"),
        errors,
    );
    for lists in LISTS {
        containers(new, old, lists, &path.child(lists.0), errors);
    }
    super::statuses::pod_claims(new, errors);
    extended_claim(new, errors);
    addresses(new, &path, errors);
}

fn named<'v>(list: &'v [Value], name: &Value) -> Option<&'v Value> {
    list.iter().find(|one| get(one, "name") == name)
}

fn containers(
    new: &Value,
    old: &Value,
    (list, sort): (&str, &str),
    path: &Path<'_>,
    errors: &mut ErrorList,
) {
    let (spec, now) = (get(old, "spec"), items(new, &["status", list]));
    let container = |status| named(items(spec, &[sort]), get(status, "name"));
    let exit_code = |status| integer(status, &["state", "terminated", "exitCode"]);
    for (index, before) in items(old, &["status", list]).iter().enumerate() {
        if let Some(code) = exit_code(before)
            && named(now, get(before, "name")).is_some_and(|one| exit_code(one).is_none())
            && (sort == EPHEMERAL || !may_restart(spec, container(before), code))
        {
            let why = "may not be transitioned to non-terminated state";
            errors.forbidden(&path.index(index).child("state"), why);
        }
    }
    for (index, status) in now.iter().enumerate() {
        let path = path.index(index);
        user(
            spec,
            at(status, &["user", "linux"]),
            &path.child("user.linux"),
            errors,
        );
        let (path, all) = (
            path.child("allocatedResourcesStatus"),
            items(status, &["allocatedResourcesStatus"]),
        );
        if sort == EPHEMERAL && !all.is_empty() {
            errors.forbidden(&path, "must not be specified in container status");
            continue;
        }
        for (index, resource) in all.iter().enumerate() {
            let path = path.index(index);
            if let Some(container) = container(status) {
                asked_for(
                    container,
                    text(resource, &["name"]),
                    &path.child("name"),
                    errors,
                );
            }
            health(
                items(resource, &["resources"]),
                &path.child("resources"),
                errors,
            );
        }
    }
}

fn rules(container: &Value) -> &[Value] {
    items(container, &["restartPolicyRules"])
}

fn lasting(spec: &Value) -> impl Iterator<Item = &Value> {
    items(spec, &["containers"])
        .iter()
        .chain(items(spec, &["initContainers"]))
}

fn may_restart(spec: &Value, container: Option<&Value>, code: i64) -> bool {
    let takes_all = |rule| text(rule, &["action"]) == "RestartAllContainers";
    let is_met = |rule| {
        let listed = items(rule, &["exitCodes", "values"]).contains(&code.into());
        listed == (text(rule, &["exitCodes", "operator"]) == "In")
    };
    lasting(spec).flat_map(rules).any(takes_all)
        || container.is_some_and(|container| {
            let policy = container
                .get("restartPolicy")
                .unwrap_or(get(spec, "restartPolicy"));
            policy == "Always"
                || (policy == "OnFailure" && code != 0)
                || rules(container).iter().any(is_met)
        })
}

fn user(spec: &Value, user: &Value, path: &Path<'_>, errors: &mut ErrorList) {
    if !user.is_null() && text(spec, &["os", "name"]) == "windows" {
        return errors.forbidden(path, "cannot be set for a windows pod");
    }
    id_member(user, "uid", path, errors);
    id_member(user, "gid", path, errors);
    let groups = path.child("supplementalGroups");
    for (index, group) in items(user, &["supplementalGroups"]).iter().enumerate() {
        identity(group.as_i64().unwrap_or(0), &groups.index(index), errors);
    }
}

fn asked_for(container: &Value, name: &str, path: &Path<'_>, errors: &mut ErrorList) {
    if let Some(claim) = name.strip_prefix("claim:") {
        let meant = claim.split_once('/').unwrap_or((claim, ""));
        let is_meant = |one| (text(one, &["name"]), text(one, &["request"])) == meant;
        if !items(container, &["resources", "claims"])
            .iter()
            .any(is_meant)
        {
            let why = "must match one of the container's resource claims in a format 'claim:<claimName>/<request>' or 'claim:<claimName>' if request is empty";
            errors.invalid(path, name, why);
        }
    } else if at(container, &["resources", "requests", name]).is_null() {
        errors.invalid(
            path,
            name,
            "must match one of the container's resource requests",
        );
    }
}

fn health(devices: &[Value], path: &Path<'_>, errors: &mut ErrorList) {
    let mut seen = BTreeSet::new();
    for (index, device) in devices.iter().enumerate() {
        let path = path.index(index);
        let valid = ["Healthy", "Unhealthy", "Unknown"];
        one_of(
            text(device, &["health"]),
            &valid,
            &path.child("health"),
            errors,
        );
        match get(device, "message").as_str().map(str::len) {
            Some(0) => errors.required(&path.child("message"), "must be non-empty if specified"),
            Some(1025..) => errors.too_long(&path.child("message"), 1024),
            _ => {}
        }
        let id = text(device, &["resourceID"]);
        if !seen.insert(id) {
            errors.duplicate(&path.child("resourceID"), id);
        }
    }
}

/// The claim that backs the containers' extended resources.
fn extended_claim(pod: &Value, errors: &mut ErrorList) {
    const KEYS: [&str; 3] = ["containerName", "resourceName", "requestName"];
    let claim = at(pod, &["status", "extendedResourceClaimStatus"]);
    if claim.is_null() {
        return;
    }
    let path = Path::new("status.extendedResourceClaimStatus");
    let (list, mappings) = (
        path.child("requestMappings"),
        items(claim, &["requestMappings"]),
    );
    if mappings.is_empty() {
        errors.required(&list, "at least one request mapping is required");
    }
    let mut seen = BTreeSet::new();
    for (index, mapping) in mappings.iter().enumerate() {
        let here = list.index(index);
        let parts @ [name, resource, request] = KEYS.map(|key| text(mapping, &[key]));
        match lasting(get(pod, "spec")).find(|one| text(one, &["name"]) == name) {
            None => {
                let why = "must match the name of an entry in spec.initContainers.name or spec.containers.name";
                errors.invalid(&here.child("containerName"), name, why);
            }
            Some(one) if at(one, &["resources", "requests", resource]).is_null() => {
                let why = "must match the extended resource name of an entry in spec.initContainers.resources.requests or spec.containers.resources.requests";
                errors.invalid(&here.child("resourceName"), resource, why);
            }
            Some(_) => {}
        }
        dns_label(request, &path.child("requestName"), errors);
        if !seen.insert(parts) {
            for (key, part) in KEYS.iter().zip(parts) {
                errors.duplicate(&here.child(key), part);
            }
        }
    }
    required_name(
        claim,
        "resourceClaimName",
        names::dns1123_subdomain,
        &path,
        errors,
    );
}

fn addresses(new: &Value, path: &Path<'_>, errors: &mut ErrorList) {
    for list in ["podIPs", "hostIPs"] {
        let list_path = path.child(list);
        let all = items(new, &["status", list]);
        let mut families = Vec::new();
        for (index, entry) in all.iter().enumerate() {
            let address = text(entry, &["ip"]);
            super::legacy_ip(address, &list_path.index(index), errors);
            families.push(address.contains(':'));
        }
        let dual = families.len() == 2 && families[0] != families[1];
        let mut texts = all.iter().map(|entry| text(entry, &["ip"])).enumerate();
        let unread = texts.find(|(_, address)| names::parse_legacy_ip(address).is_none());
        if let Some((index, address)) = unread
            && all.len() > 1
        {
            let why =
                format!("failed to check for dual stack with error:invalid IP[{index}]: {address}");
            errors.internal(&list_path, why);
        }
        if families.len() > 1 && (!dual || unread.is_some()) {
            let why = "may specify no more than one IP for each IP family";
            errors.invalid(&list_path, all, why);
        }
    }
    if let Some(first) = items(new, &["status", "hostIPs"]).first() {
        let address = text(first, &["ip"]);
        if address != text(new, &["status", "hostIP"]) {
            let list = path.child("hostIPs");
            errors.invalid(
                &list.index(0).child("ip"),
                address,
                "must be equal to `hostIP`",
            );
        }
    }
}
