//! ClusterTrustBundles. Admission parses their certificates.

use serde_json::Value;

use super::certificate::signer_name;
use super::immutable;
use crate::field::{ErrorList, Path};
use crate::meta::{at, text};
use crate::names;

const SIGNER: Path<'static> = Path::new("spec.signerName");
const MAX_BYTES: usize = 1 << 20;

pub(super) fn create(bundle: &Value, errors: &mut ErrorList) {
    let signer = text(bundle, &["spec", "signerName"]);
    let name = text(bundle, &["metadata", "name"]);
    errors.invalid_each(&Path::new("metadata.name"), name, name_errors(name, signer));
    if !signer.is_empty() {
        signer_name(signer, &SIGNER, errors);
    }
    if text(bundle, &["spec", "trustBundle"]).len() > MAX_BYTES {
        errors.too_long(&Path::new("spec.trustBundle"), MAX_BYTES);
    }
}

pub(super) fn update(new: &Value, old: &Value, errors: &mut ErrorList) {
    create(new, errors);
    let signer = ["spec", "signerName"];
    immutable(at(new, &signer), at(old, &signer), &SIGNER, errors);
}

/// A bundle's name begins with its signer, if it has one, so that only the signer's owner can take it.
pub(super) fn name_errors(name: &str, signer: &str) -> Vec<String> {
    if signer.is_empty() {
        if name.contains(':') {
            let why = "ClusterTrustBundle without signer name must not have \":\" in its name";
            return vec![why.to_owned()];
        }
        return names::dns1123_subdomain(name);
    }

    let prefix = signer.replace('/', ":") + ":";
    match name.strip_prefix(&prefix) {
        Some(rest) => names::dns1123_subdomain(rest),
        None => vec![format!(
            "ClusterTrustBundle for signerName {signer} must be named with prefix {prefix}"
        )],
    }
}
