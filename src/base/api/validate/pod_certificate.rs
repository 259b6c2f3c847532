//! PodCertificateRequests, and the volume projection that causes them. Admission parses keys and certificates.

use serde_json::Value;

use super::certificate::signer_name;
use super::{condition, dns_subdomain, label_name, one_of, size_of_map};
use crate::field::{ErrorKind, ErrorList, Path};
use crate::meta::{entries, get, integer, items, text};

const SPEC: Path<'static> = Path::new("spec");
const STATUS: Path<'static> = Path::new("status");
const KEY_TYPES: &[&str] = &[
    "RSA3072",
    "RSA4096",
    "ECDSAP256",
    "ECDSAP384",
    "ECDSAP521",
    "ED25519",
];
const MIN_SECONDS: i64 = 3600;
const MAX_UID_BYTES: usize = 128;
const MAX_ANNOTATION_BYTES: usize = 256 << 10;
const MAX_CHAIN_BYTES: usize = 100 << 10;

/// The longest validity that may be requested from a signer.
fn max_seconds(signer: &str) -> i64 {
    const DAY: i64 = 86_400;
    let domain = signer.split('/').next().unwrap_or_default();
    if domain == "kubernetes.io" || domain.ends_with(".kubernetes.io") {
        DAY
    } else {
        91 * DAY
    }
}

/// A `podCertificate` source, except for its paths.
pub(super) fn projection(source: &Value, path: &Path<'_>, errors: &mut ErrorList) {
    let signer = text(source, &["signerName"]);
    signer_name(signer, &path.child("signerName"), errors);
    annotations(source, "userAnnotations", path, errors);
    one_of(
        text(source, &["keyType"]),
        KEY_TYPES,
        &path.child("keyType"),
        errors,
    );

    let Some(seconds) = integer(source, &["maxExpirationSeconds"]) else {
        return;
    };
    let bound = match max_seconds(signer) {
        max if seconds > max => format!("<= {max}"),
        _ if seconds < MIN_SECONDS => format!(">= {MIN_SECONDS}"),
        _ => return,
    };
    let why = format!("if provided, maxExpirationSeconds must be {bound}");
    errors.invalid(&path.child("maxExpirationSeconds"), seconds, why);
}

fn annotations(holder: &Value, field: &str, path: &Path<'_>, errors: &mut ErrorList) {
    let path = path.child(field);
    for (key, _) in entries(holder, &[field]) {
        let key = key.to_lowercase();
        label_name(&key, &path, errors);
        if !key.contains('/') {
            let why = "must be a domain-prefixed key (such as \"acme.io/foo\")";
            errors.invalid(&path, key, why);
        }
    }
    if size_of_map(get(holder, field)) > MAX_ANNOTATION_BYTES {
        errors.too_long(&path, MAX_ANNOTATION_BYTES);
    }
}

pub(super) fn create(request: &Value, errors: &mut ErrorList) {
    let spec = get(request, "spec");
    let signer = text(spec, &["signerName"]);
    signer_name(signer, &SPEC.child("signerName"), errors);
    annotations(spec, "unverifiedUserAnnotations", &SPEC, errors);

    for (name, uid) in [
        ("podName", "podUID"),
        ("serviceAccountName", "serviceAccountUID"),
        ("nodeName", "nodeUID"),
    ] {
        dns_subdomain(text(spec, &[name]), &SPEC.child(name), errors);
        match text(spec, &[uid]).len() {
            0 => errors.invalid(&SPEC.child(uid), "", "must not be empty"),
            1..=MAX_UID_BYTES => {}
            _ => errors.too_long(&SPEC.child(uid), MAX_UID_BYTES),
        }
    }

    let seconds = integer(spec, &["maxExpirationSeconds"]).unwrap_or(0);
    let max = max_seconds(signer);
    if !(MIN_SECONDS..=max).contains(&seconds) {
        let why = format!("must be in the range [{MIN_SECONDS}, {max}]");
        errors.invalid(&SPEC.child("maxExpirationSeconds"), seconds, why);
    }
    super::required_text(spec, "stubPKCS10Request", &SPEC, errors);
}

/// The status is written once, with one condition.
pub(super) fn status(new: &Value, old: &Value, errors: &mut ErrorList) {
    let status = get(new, "status");
    conditions(items(status, &["conditions"]), errors);
    if !errors.is_empty() {
        return;
    }

    let is_final = !items(old, &["status", "conditions"]).is_empty();
    let has_result = entries(status, &[]).any(|(field, _)| field != "conditions");
    let why = match status["conditions"][0]["type"].as_str() {
        _ if is_final && status != get(old, "status") => {
            "immutable after PodCertificateRequest is issued, denied, or failed"
        }
        Some("Denied" | "Failed") if has_result => {
            "non-condition status fields must be empty when denying or failing the PodCertificateRequest"
        }
        None if has_result => {
            r#"status is immutable unless transitioning to "Issued", "Denied", or "Failed""#
        }
        Some("Issued") => return issued(status, errors),
        _ => return,
    };
    errors.add(ErrorKind::Invalid, &STATUS, None, why);
}

fn conditions(list: &[Value], errors: &mut ErrorList) {
    let path = STATUS.child("conditions");
    for (index, condition) in list.iter().enumerate() {
        let at = path.index(index);
        let kind = text(condition, &["type"]);
        one_of(
            kind,
            &["Issued", "Denied", "Failed"],
            &at.child("type"),
            errors,
        );
        one_of(
            text(condition, &["status"]),
            &["True"],
            &at.child("status"),
            errors,
        );
        if index > 0 {
            let why =
                r#"There may be at most one condition with type "Issued", "Denied", or "Failed""#;
            errors.invalid(&at.child("type"), kind, why);
        }
    }
    condition::all(list, &path, errors);
}

fn issued(status: &Value, errors: &mut ErrorList) {
    if text(status, &["certificateChain"]).len() > MAX_CHAIN_BYTES {
        errors.too_long(&STATUS.child("certificateChain"), MAX_CHAIN_BYTES);
    }
    for (field, rule) in [
        ("notBefore", "consistent with the issued certificate"),
        ("notAfter", "consistent with the issued certificate"),
        (
            "beginRefreshAt",
            "in the range [notbefore+10min, notafter-10min]",
        ),
    ] {
        if get(status, field).is_null() {
            errors.required(&STATUS.child(field), format!("must be present and {rule}"));
        }
    }
}
