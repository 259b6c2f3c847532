//! The status of a `ResourceClaim`: its allocated devices.

use std::collections::HashSet;

use serde_json::Value;

use super::devices::{configuration, each, named_requests, raw_object, request_reference, unique};
use super::network::interface_address;
use super::scheduling::node_selector;
use super::slices::{binding, pool_name};
use super::volume::csi_driver_name;
use super::{condition, dns_label, immutable, required_one_of};
use crate::field::{ErrorList, Path};
use crate::meta::{at, get, items, text};

const STATUS: Path<'static> = Path::new("status");
const CONSUMERS_MAX: usize = 256;
const RESULTS_MAX: usize = 32;
const CONFIGURATIONS_MAX: usize = 64;

pub(crate) fn status(claim: &Value, old: &Value, errors: &mut ErrorList) {
    let status = get(claim, "status");
    let allocation = get(status, "allocation");
    consumers(status, errors);
    devices(status, errors);
    let before = at(old, &["status", "allocation"]);
    let path = STATUS.child("allocation");
    if allocation.is_null() {
        return;
    }
    let had = items(old, &["status", "reservedFor"]);
    if !at(claim, &["metadata", "deletionTimestamp"]).is_null()
        && items(status, &["reservedFor"])
            .iter()
            .any(|one| !had.contains(one))
    {
        let why = "new entries may not be added while `deallocationRequested` or `deletionTimestamp` are set";
        errors.forbidden(&STATUS.child("reservedFor"), why);
    }
    if !before.is_null() {
        return immutable(allocation, before, &path, errors);
    }
    let requests = items(claim, &["spec", "devices", "requests"]);
    allocated(get(allocation, "devices"), requests, &path, errors);
    let selector = get(allocation, "nodeSelector");
    if !selector.is_null() {
        node_selector(selector, &path.child("nodeSelector"), errors);
    }
}

/// The claim's consumers.
fn consumers(status: &Value, errors: &mut ErrorList) {
    let path = STATUS.child("reservedFor");
    let list = items(status, &["reservedFor"]);
    each(list, CONSUMERS_MAX, &path, errors, &|one, path, errors| {
        for key in ["resource", "name", "uid"] {
            if text(one, &[key]).is_empty() {
                errors.required(&path.child(key), "");
            }
        }
    });
    repeated(list, &path, errors, |one| vec![text(one, &["uid"])]);
    if !list.is_empty() && get(status, "allocation").is_null() {
        let why = "may not be specified when `allocated` is not set";
        errors.forbidden(&path, why);
    }
}

/// The fields that identify a device.
fn identity(device: &Value) -> Vec<&str> {
    ["driver", "pool", "device", "shareID"]
        .map(|key| text(device, &[key]))
        .to_vec()
}

pub(crate) fn is_allocated(status: &Value, device: &Value) -> bool {
    let results = items(status, &["allocation", "devices", "results"]);
    results.iter().any(|one| identity(one) == identity(device))
}

/// The device statuses that drivers report.
fn devices(status: &Value, errors: &mut ErrorList) {
    let path = STATUS.child("devices");
    let list = items(status, &["devices"]);
    for (index, device) in list.iter().enumerate() {
        let path = path.index(index);
        device_place(device, &path, errors);
        if !is_allocated(status, device) {
            let why = "must be an allocated device in the claim";
            errors.invalid(&path, device.clone(), why);
        }
        let conditions = items(device, &["conditions"]);
        if conditions.len() > 8 {
            errors.too_many(&path.child("conditions"), conditions.len(), 8);
        }
        condition::all(conditions, &path.child("conditions"), errors);
        let data = get(device, "data");
        if !data.is_null() {
            raw_object(data, &path.child("data"), errors);
        }
        network(
            get(device, "networkData"),
            &path.child("networkData"),
            errors,
        );
    }
    repeated(list, &path, errors, identity);
}

fn network(data: &Value, path: &Path<'_>, errors: &mut ErrorList) {
    for (key, most) in [("interfaceName", 256), ("hardwareAddress", 128)] {
        if text(data, &[key]).len() > most {
            errors.too_long(&path.child(key), most);
        }
    }
    let (path, addresses) = (path.child("ips"), items(data, &["ips"]));
    each(addresses, 16, &path, errors, &|one, path, errors| {
        interface_address(one.as_str().unwrap_or_default(), path, errors);
    });
    unique(addresses.iter().filter_map(Value::as_str), &path, errors);
}

/// Reports elements with a duplicate key.
fn repeated<'v>(
    list: &'v [Value],
    path: &Path<'_>,
    errors: &mut ErrorList,
    key: fn(&'v Value) -> Vec<&'v str>,
) {
    let mut known = HashSet::new();
    for (index, one) in list.iter().enumerate() {
        if !known.insert(key(one)) {
            let shown = match key(one)[..] {
                [single] => Value::from(single),
                _ => one.clone(),
            };
            errors.duplicate(&path.index(index), shown);
        }
    }
}

fn device_place(device: &Value, path: &Path<'_>, errors: &mut ErrorList) {
    let part = |key: &str| text(device, &[key]);
    csi_driver_name(part("driver"), &path.child("driver"), errors);
    pool_name(part("pool"), &path.child("pool"), errors);
    dns_label(part("device"), &path.child("device"), errors);
    if let Some(share) = get(device, "shareID").as_str() {
        share_id(share, &path.child("shareID"), errors);
    }
}

fn share_id(id: &str, path: &Path<'_>, errors: &mut ErrorList) {
    let grouped = id.split('-').map(str::len).eq([8, 4, 4, 4, 12]);
    let digits = id.bytes().filter(u8::is_ascii_hexdigit).count();
    let normal = "uid must be in RFC 4122 normalized form, `xxxxxxxx-xxxx-xxxx-xxxx-xxxxxxxxxxxx` with lowercase hexadecimal characters";
    let why = match (id.len(), digits, grouped) {
        (36, 32, true) if !id.contains(char::is_uppercase) => return,
        (36, 32, true) | (32, 32, _) => normal.to_owned(),
        (32 | 36, ..) => "error validating uid: invalid UUID format".to_owned(),
        (length, ..) => format!("error validating uid: invalid UUID length: {length}"),
    };
    errors.invalid(path, id, why);
}

fn allocated(devices: &Value, requests: &[Value], path: &Path<'_>, errors: &mut ErrorList) {
    let path = path.child("devices");
    let results = items(devices, &["results"]);
    let list = path.child("results");
    each(results, RESULTS_MAX, &list, errors, &|one, path, errors| {
        let request = path.child("request");
        request_reference(text(one, &["request"]), requests, &request, errors);
        device_place(one, path, errors);
        binding(one, path, errors);
    });
    let configurations = items(devices, &["config"]);
    let list = path.child("config");
    each(
        configurations,
        CONFIGURATIONS_MAX,
        &list,
        errors,
        &|one, path, errors| {
            let valid = ["FromClaim", "FromClass"];
            let source = text(one, &["source"]);
            required_one_of(source, &valid, &path.child("source"), errors);
            named_requests(one, requests, path, errors);
            configuration(one, path, errors);
        },
    );
}

#[cfg(test)]
mod tests {
    use super::*;
    use serde_json::json;

    #[test]
    fn what_was_allocated_is_what_was_asked_for() {
        let result = json!({"request": "r", "driver": "gpu.example", "pool": "p", "device": "d"});
        let claim = |status: Value| json!({"spec": {"devices": {"requests": [{"name": "r"}]}}, "status": status});
        let consumer = json!({"resource": "pods", "name": "p", "uid": "u"});
        let good = json!({"allocation": {"devices": {"results": [result]}}, "reservedFor": [consumer],
            "devices": [{"driver": "gpu.example", "pool": "p", "device": "d"}]});
        for (given, faults) in [
            (good, vec![]),
            (
                json!({"reservedFor": [consumer, consumer]}),
                vec![
                    "status.reservedFor[1]: Duplicate value: \"u\"",
                    "status.reservedFor: Forbidden: may not be specified when `allocated` is not set",
                ],
            ),
            (
                json!({"allocation": {"devices": {"config": [{"source": "FromClaim"}]}, "nodeSelector": {}}}),
                vec![
                    "status.allocation.devices.config[0].opaque: Required value",
                    "status.allocation.nodeSelector.nodeSelectorTerms: Required value: must have at least one node selector term",
                ],
            ),
        ] {
            let mut errors = ErrorList::new();
            status(&claim(given), &Value::Null, &mut errors);
            let told: Vec<String> = errors.into_iter().map(|error| error.to_string()).collect();
            assert_eq!(told, faults);
        }
    }
}
