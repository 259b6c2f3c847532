//! Admission for ClusterTrustBundles: content validation, and permission to attest for a signer.

use std::sync::Arc;

use sampan_api::meta::{at, text};
use sampan_api::{ErrorList, Path, Status};
use sampan_pki::validation;

use super::certificate::{GROUP, may};
use super::matching::name_of;
use super::{forbidden, is, writes};
use crate::registry::hooks::{Admission, AdmissionRequest, Operation};
use crate::request::Authorizer;

/// Whether the request creates a bundle, or changes this field of one.
fn changes(request: &AdmissionRequest<'_>, path: &[&str]) -> bool {
    is(request, GROUP, "clustertrustbundles")
        && request
            .old
            .is_none_or(|old| at(old, path) != at(&request.object, path))
}

/// The validation that needs X.509 parsing, which the per-kind rules lack.
pub(super) struct TrustBundleContent;

impl Admission for TrustBundleContent {
    fn name(&self) -> &'static str {
        "TrustBundleContent"
    }

    fn handles(&self, operation: Operation) -> bool {
        writes(operation)
    }

    fn validate(&self, request: &mut AdmissionRequest<'_>) -> Result<(), Status> {
        let path = ["spec", "trustBundle"];
        if !changes(request, &path) {
            return Ok(());
        }
        validation::trust_bundle(text(&request.object, &path)).map_err(|error| {
            let mut errors = ErrorList::new();
            errors.invalid(
                &Path::new("spec.trustBundle"),
                "<value omitted>",
                error.to_string(),
            );
            errors.to_status(GROUP, &request.def.kind, name_of(request))
        })
    }
}

/// Requires the verb `attest` on a bundle's signer, except for the changes that the garbage collector makes.
pub(super) struct ClusterTrustBundleAttest(pub(super) Arc<dyn Authorizer>);

impl Admission for ClusterTrustBundleAttest {
    fn name(&self) -> &'static str {
        "ClusterTrustBundleAttest"
    }

    fn handles(&self, operation: Operation) -> bool {
        writes(operation)
    }

    fn validate(&self, request: &mut AdmissionRequest<'_>) -> Result<(), Status> {
        // Pods select bundles by their labels.
        const ATTESTED: [&[&str]; 3] = [
            &["spec"],
            &["metadata", "labels"],
            &["metadata", "annotations"],
        ];
        if !ATTESTED.iter().any(|path| changes(request, path)) {
            return Ok(());
        }

        let signer = text(&request.object, &["spec", "signerName"]);
        if signer.is_empty() || may(&*self.0, request, "attest", signer) {
            return Ok(());
        }
        let why = format!("user not permitted to attest for signerName {signer:?}");
        Err(forbidden(request, &why))
    }
}
