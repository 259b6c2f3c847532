//! ECDSA verification on P-521, which `ring` does not support.

use ::p521::ecdsa::signature::Verifier as _;
use ::p521::ecdsa::{Signature, VerifyingKey};
use x509_parser::asn1_rs::Oid;
use x509_parser::prelude::X509CertificationRequest;

pub(crate) const P521: &[u64] = &[1, 3, 132, 0, 35];
pub(crate) const ECDSA_WITH_SHA512: &[u64] = &[1, 2, 840, 10045, 4, 3, 4];

/// `key` is an uncompressed point and `signature` is a fixed-width `r || s`. The message is hashed with SHA-512.
pub(crate) fn verifies(key: &[u8], message: &[u8], signature: &[u8]) -> bool {
    match (
        VerifyingKey::from_sec1_bytes(key),
        Signature::from_slice(signature),
    ) {
        (Ok(key), Ok(signature)) => key.verify(message, &signature).is_ok(),
        _ => false,
    }
}

/// Whether the request has a P-521 key, and that key has signed it with SHA-512.
pub(crate) fn verifies_request(request: &X509CertificationRequest<'_>) -> bool {
    let info = &request.certification_request_info;
    let is = |oid: &Oid<'_>, arcs| Oid::from(arcs).is_ok_and(|wanted| wanted == *oid);
    let curve = info.subject_pki.algorithm.parameters.as_ref();
    let key = &info.subject_pki.subject_public_key.data;

    curve.is_some_and(|curve| curve.as_oid().is_ok_and(|curve| is(&curve, P521)))
        && is(&request.signature_algorithm.algorithm, ECDSA_WITH_SHA512)
        && Signature::from_der(&request.signature_value.data)
            .is_ok_and(|signature| verifies(key, info.raw, &signature.to_bytes()))
}
