//! Volume sources for external disks and file systems.

use serde_json::Value;

use super::{dns_label, one_of, required_text};
use crate::field::{ErrorList, Path};
use crate::meta::{boolean, entries, get, integer, items, text};
use crate::names;

fn lun(source: &Value, path: &Path<'_>, errors: &mut ErrorList) {
    let lun = integer(source, &["lun"]).unwrap_or(0);
    if !(0..=255).contains(&lun) {
        errors.invalid(&path.child("lun"), lun, names::inclusive_range(0, 255));
    }
}

fn alphanumeric(text: &str, length: usize) -> bool {
    text.len() == length && text.bytes().all(|byte| byte.is_ascii_alphanumeric())
}

/// `iqn.YYYY-MM.DOMAIN:NAME`.
fn is_iqn(name: &str) -> bool {
    let digits = |text: &str| !text.is_empty() && text.bytes().all(|byte| byte.is_ascii_digit());
    let Some((head, tail)) = name.split_once(':') else {
        return false;
    };
    let mut parts = head.splitn(3, '.');
    let (_, date, domain) = (parts.next(), parts.next(), parts.next());
    let dated = date.and_then(|date| date.split_once('-'));
    let is_date = dated.is_some_and(|(year, month)| {
        year.len() == 4 && month.len() == 2 && digits(year) && digits(month)
    });
    let in_domain = |byte: u8| byte.is_ascii_alphanumeric() || b"-.".contains(&byte);
    let is_domain = domain.is_some_and(|text| !text.is_empty() && text.bytes().all(in_domain));
    let forbidden = |one: char| ",;*&$|".contains(one) || one.is_ascii_whitespace();
    is_date && is_domain && !tail.is_empty() && !tail.contains(forbidden)
}

fn initiator(name: &str, unknown: &str, path: &Path<'_>, errors: &mut ErrorList) {
    // Any character may separate the type from the number.
    let after = |kind: &str| {
        let rest = name.strip_prefix(kind).unwrap_or_default();
        let mut rest = rest.chars();
        rest.next().map(|_| rest.as_str())
    };
    let good = if name.starts_with("iqn") {
        is_iqn(name)
    } else if name.starts_with("eui") {
        after("eui").is_some_and(|rest| alphanumeric(rest, 16))
    } else if name.starts_with("naa") {
        after("naa").is_some_and(|rest| alphanumeric(rest, 32))
    } else {
        errors.invalid(path, name, unknown);
        return;
    };
    if !good {
        errors.invalid(path, name, "must be valid format");
    }
}

/// The error, if any, for the interface name that is generated for a custom initiator.
pub(super) fn iscsi_interface(volume: &str, source: &Value) -> Option<&'static str> {
    let why = "Total length of <volume name>:<iscsi.targetPortal> must be under 64 characters if iscsi.initiatorName is specified.";
    let length = volume.len() + text(source, &["targetPortal"]).len();
    (length >= 64 && !get(source, "initiatorName").is_null()).then_some(why)
}

pub(super) fn iscsi(source: &Value, path: &Path<'_>, errors: &mut ErrorList) {
    let unknown = "must be valid format starting with iqn, eui, or naa";
    iscsi_of(source, unknown, path, errors);
}

/// The iSCSI source of a persistent volume, which has different messages.
pub(super) fn iscsi_volume(source: &Value, path: &Path<'_>, errors: &mut ErrorList) {
    iscsi_of(source, "must be valid format", path, errors);
    let secret = get(source, "secretRef");
    if !secret.is_null() {
        required_text(secret, "name", &path.child("secretRef"), errors);
    }
}

fn iscsi_of(source: &Value, unknown: &str, path: &Path<'_>, errors: &mut ErrorList) {
    required_text(source, "targetPortal", path, errors);
    match text(source, &["iqn"]) {
        "" => errors.required(&path.child("iqn"), ""),
        name => initiator(name, unknown, &path.child("iqn"), errors),
    }
    lun(source, path, errors);
    let authenticates =
        boolean(source, &["chapAuthDiscovery"]) || boolean(source, &["chapAuthSession"]);
    if authenticates && get(source, "secretRef").is_null() {
        errors.required(&path.child("secretRef"), "");
    }
    if let Some(name) = get(source, "initiatorName").as_str() {
        initiator(name, unknown, &path.child("initiatorname"), errors);
    }
}

pub(super) fn fibre_channel(source: &Value, path: &Path<'_>, errors: &mut ErrorList) {
    let names = items(source, &["targetWWNs"]);
    let ids = items(source, &["wwids"]);
    let at = path.child("targetWWNs");
    if names.is_empty() && ids.is_empty() {
        errors.required(&at, "must specify either targetWWNs or wwids, but not both");
    }
    if !names.is_empty() && !ids.is_empty() {
        let why = "targetWWNs and wwids can not be specified simultaneously";
        errors.invalid(&at, names, why);
    }
    if !names.is_empty() {
        if get(source, "lun").is_null() {
            let why = "lun is required if targetWWNs is specified";
            errors.required(&path.child("lun"), why);
        } else {
            lun(source, path, errors);
        }
    }
}

/// A cloud disk with an optional partition.
pub(super) fn cloud_disk(source: &Value, name: &str, path: &Path<'_>, errors: &mut ErrorList) {
    required_text(source, name, path, errors);
    let partition = integer(source, &["partition"]).unwrap_or(0);
    if !(0..=255).contains(&partition) {
        let why = names::inclusive_range(1, 255);
        errors.invalid(&path.child("partition"), partition, why);
    }
}

pub(super) fn quobyte(source: &Value, path: &Path<'_>, errors: &mut ErrorList) {
    const PAIRS: &str = "must be a host:port pair or multiple pairs separated by commas";
    let registry = text(source, &["registry"]);
    let at = path.child("registry");
    if registry.is_empty() {
        errors.required(&at, PAIRS);
    } else if text(source, &["tenant"]).len() >= 65 {
        let why = "must be a UUID and may not exceed a length of 64 characters";
        errors.required(&path.child("tenant"), why);
    } else {
        for pair in registry.split(',') {
            let bare = pair.rsplit_once(':').map(|(host, _)| host);
            let bracketed = |host: &str| host.starts_with('[') && host.ends_with(']');
            if bare.is_none_or(|host| host.contains(':') && !bracketed(host)) {
                errors.invalid(&at, registry, PAIRS);
            }
        }
    }
    required_text(source, "volume", path, errors);
}

pub(super) fn flocker(source: &Value, path: &Path<'_>, errors: &mut ErrorList) {
    let (name, uuid) = (
        text(source, &["datasetName"]),
        text(source, &["datasetUUID"]),
    );
    if name.is_empty() && uuid.is_empty() {
        errors.required(path, "one of datasetName and datasetUUID is required");
    }
    if !name.is_empty() && !uuid.is_empty() {
        let why = "datasetName and datasetUUID can not be specified simultaneously";
        errors.invalid(path, "resource", why);
    }
    if name.contains('/') {
        errors.invalid(&path.child("datasetName"), name, "must not contain '/'");
    }
}

pub(super) fn flex(source: &Value, path: &Path<'_>, errors: &mut ErrorList) {
    required_text(source, "driver", path, errors);
    let options = path.child("options");
    for (key, _) in entries(source, &["options"]) {
        let domain = key
            .split_once('/')
            .map_or(key.as_str(), |(domain, _)| domain);
        let domain = format!(".{}", domain.to_lowercase());
        if domain.ends_with(".kubernetes.io") || domain.ends_with(".k8s.io") {
            let why = "kubernetes.io and k8s.io namespaces are reserved";
            errors.invalid(&options.key(key), key.as_str(), why);
        }
    }
}

pub(super) fn azure_disk(source: &Value, path: &Path<'_>, errors: &mut ErrorList) {
    required_text(source, "diskName", path, errors);
    required_text(source, "diskURI", path, errors);
    if let Some(mode) = get(source, "cachingMode").as_str() {
        let valid = ["None", "ReadOnly", "ReadWrite"];
        one_of(mode, &valid, &path.child("cachingMode"), errors);
    }
    let kind = get(source, "kind").as_str();
    if let Some(kind) = kind {
        let valid = ["Dedicated", "Managed", "Shared"];
        one_of(kind, &valid, &path.child("kind"), errors);
    }
    let disk = text(source, &["diskURI"]);
    let wanted = match kind {
        Some("Managed") if !disk.starts_with("/subscriptions/") => {
            "/subscriptions/{sub-id}/resourcegroups/{group-name}/providers/microsoft.compute/disks/{disk-id}"
        }
        Some(kind) if kind != "Managed" && !disk.starts_with("https://") => {
            "https://{account-name}.blob.core.windows.net/{container-name}/{disk-name}.vhd"
        }
        _ => return,
    };
    errors.not_supported(&path.child("diskURI"), disk, &[wanted]);
}

pub(super) fn scale_io(source: &Value, path: &Path<'_>, errors: &mut ErrorList) {
    for key in ["gateway", "system", "volumeName"] {
        required_text(source, key, path, errors);
    }
}

pub(super) fn storage_os(source: &Value, path: &Path<'_>, errors: &mut ErrorList) {
    match text(source, &["volumeName"]) {
        "" => errors.required(&path.child("volumeName"), ""),
        name => dns_label(name, &path.child("volumeName"), errors),
    }
    let namespace = text(source, &["volumeNamespace"]);
    if !namespace.is_empty() {
        dns_label(namespace, &path.child("volumeNamespace"), errors);
    }
    named_secret(source, path, errors);
}

/// An optional `secretRef` must have a name.
pub(super) fn named_secret(source: &Value, path: &Path<'_>, errors: &mut ErrorList) {
    let secret = get(source, "secretRef");
    if !secret.is_null() {
        required_text(secret, "name", &path.child("secretRef"), errors);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn initiators() {
        let path = Path::new("iqn");
        let faults = |name: &str| {
            let mut errors = ErrorList::new();
            initiator(name, "unknown", &path, &mut errors);
            errors.len()
        };
        assert_eq!(faults("iqn.2001-04.com.example:storage.disk2"), 0);
        assert_eq!(faults("eui.0123456789abcdef"), 0);
        for bad in [
            "iqn.2001.com:x",
            "iqn.2001-04.com",
            "eui.1",
            "x",
            "naa.62004567BA64678D0123",
        ] {
            assert_eq!(faults(bad), 1, "{bad}");
        }
    }
}
