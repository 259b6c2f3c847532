//! Admission for PodCertificateRequests: their X.509 content, and permission to sign. Upstream makes both part of
//! validation, so neither can be switched off.

use std::sync::Arc;

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use jiff::Timestamp;
use sampan_api::field::ErrorKind;
use sampan_api::meta::{integer, text};
use sampan_api::{ErrorList, Path, Status, time};
use sampan_pki::validation;
use serde_json::Value;

use super::certificate::{GROUP, may};
use super::matching::name_of;
use super::writes;
use crate::registry::hooks::{Admission, AdmissionRequest, Operation};
use crate::request::Authorizer;

const MAX_STUB_BYTES: usize = 10 << 10;
const MINUTE: i64 = 60;

pub(super) struct PodCertificateContent(pub(super) Arc<dyn Authorizer>);

impl Admission for PodCertificateContent {
    fn name(&self) -> &'static str {
        "PodCertificateContent"
    }

    fn handles(&self, operation: Operation) -> bool {
        writes(operation)
    }

    fn validate(&self, request: &mut AdmissionRequest<'_>) -> Result<(), Status> {
        if request.def.group() != GROUP || request.def.plural != "podcertificaterequests" {
            return Ok(());
        }

        let object = &request.object;
        let signer = text(object, &["spec", "signerName"]);
        let conditions = &object["status"]["conditions"];
        let mut errors = ErrorList::new();
        match request.old {
            None => check_stub(&stub_of(object), &mut errors),
            // Validation allows no other change of the status without a new condition.
            Some(old) if old["status"]["conditions"] == *conditions => {}
            Some(_) if !may(&*self.0, request, "sign", signer) => {
                let user = &request.user.username;
                let why =
                    format!("User {user:?} is not permitted to \"sign\" for signer {signer:?}");
                errors.forbidden(&Path::new("spec.signerName"), why);
            }
            Some(_) if conditions[0]["type"] == "Issued" => {
                check_issued(object, request.now, &mut errors)
            }
            Some(_) => {}
        }
        errors.into_result(GROUP, &request.def.kind, name_of(request))
    }
}

fn stub_of(request: &Value) -> Vec<u8> {
    let encoded = text(request, &["spec", "stubPKCS10Request"]);
    STANDARD.decode(encoded).unwrap_or_default()
}

fn check_stub(stub: &[u8], errors: &mut ErrorList) {
    let path = Path::new("spec.stubPKCS10Request");
    if stub.len() > MAX_STUB_BYTES {
        errors.too_long(&path, MAX_STUB_BYTES);
    } else if let Err(error) = validation::stub_request(stub) {
        errors.add(ErrorKind::Invalid, &path, None, error.to_string());
    }
}

/// The kubelet renews by the times in the status, so they must agree with the certificate.
fn check_issued(request: &Value, now: Timestamp, errors: &mut ErrorList) {
    const CHAIN: &str = "certificateChain";
    let path = Path::new("status");
    let mut invalid =
        |field: &str, why: &str| errors.add(ErrorKind::Invalid, &path.child(field), None, why);
    let leaf = match validation::issued_chain(text(request, &["status", CHAIN]), &stub_of(request))
    {
        Ok(leaf) => leaf,
        Err(error) => return invalid(CHAIN, &error.to_string()),
    };

    let stated =
        |field| time::parse(text(request, &["status", field])).map_or(0, Timestamp::as_second);
    let seconds = |time| Timestamp::try_from(time).map_or(0, Timestamp::as_second);
    let start = seconds(leaf.not_before);
    let end = seconds(leaf.not_after);
    let refresh = stated("beginRefreshAt");
    let max = integer(request, &["spec", "maxExpirationSeconds"]).unwrap_or(0);
    let too_long =
        format!("leaf certificate lifetime must be <= spec.maxExpirationSeconds ({max})");

    #[rustfmt::skip]
    let rules = [
        (stated("notBefore") == start, "notBefore", "must be set to the NotBefore time encoded in the leaf certificate"),
        ((start - now.as_second()).abs() < 5 * MINUTE, "notBefore", "must be set to within 5 minutes of kube-apiserver's current time"),
        (stated("notAfter") == end, "notAfter", "must be set to the NotAfter time encoded in the leaf certificate"),
        (end - start >= 60 * MINUTE, CHAIN, "leaf certificate lifetime must be >= 1 hour"),
        (end - start <= max, CHAIN, &too_long),
        (refresh >= start + 10 * MINUTE, "beginRefreshAt", "must be at least 10 minutes after status.notBefore"),
        (refresh <= end - 10 * MINUTE, "beginRefreshAt", "must be at least 10 minutes before status.notAfter"),
    ];
    if let Some((_, field, why)) = rules.into_iter().find(|(holds, ..)| !holds) {
        invalid(field, why);
    }
}
