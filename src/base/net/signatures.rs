//! Certificates that Go accepts and webpki does not: X.509 version 1, which `openssl x509 -req` wrote by default before
//! OpenSSL 3.2, and keys on the curve P-521.

use std::sync::LazyLock;

use p521::ecdsa::signature::hazmat::PrehashVerifier as _;
use p521::ecdsa::{Signature, VerifyingKey};
use ring::digest;
use rustls::crypto::WebPkiSupportedAlgorithms;
use rustls::pki_types::{
    AlgorithmIdentifier, CertificateDer, InvalidSignature, SignatureVerificationAlgorithm,
    SubjectPublicKeyInfoDer, UnixTime, alg_id,
};
use rustls::{CertificateError, Error, SignatureScheme};
use x509_parser::prelude::{ASN1Time, FromDer as _, X509Certificate, X509Version};

type Algorithm = &'static dyn SignatureVerificationAlgorithm;

/// ECDSA on P-521 with one hash function.
#[derive(Debug)]
struct EcdsaP521(&'static digest::Algorithm, AlgorithmIdentifier);

static P521: [Algorithm; 3] = [
    &EcdsaP521(&digest::SHA512, alg_id::ECDSA_SHA512),
    &EcdsaP521(&digest::SHA384, alg_id::ECDSA_SHA384),
    &EcdsaP521(&digest::SHA256, alg_id::ECDSA_SHA256),
];

impl SignatureVerificationAlgorithm for EcdsaP521 {
    fn verify_signature(
        &self,
        key: &[u8],
        message: &[u8],
        signature: &[u8],
    ) -> Result<(), InvalidSignature> {
        // The library refuses short hashes; leading zeros do not change the number.
        let (hash, mut padded) = (digest::digest(self.0, message), [0; 64]);
        padded[64 - hash.as_ref().len()..].copy_from_slice(hash.as_ref());
        let key = VerifyingKey::from_sec1_bytes(key).map_err(|_| InvalidSignature)?;
        let signature = Signature::from_der(signature).map_err(|_| InvalidSignature)?;
        key.verify_prehash(&padded, &signature)
            .map_err(|_| InvalidSignature)
    }

    fn public_key_alg_id(&self) -> AlgorithmIdentifier {
        alg_id::ECDSA_P521
    }

    fn signature_alg_id(&self) -> AlgorithmIdentifier {
        self.1
    }
}

/// The algorithms of `ring`, followed by P-521.
pub(crate) static ALGORITHMS: LazyLock<WebPkiSupportedAlgorithms> = LazyLock::new(|| {
    let ring = crate::crypto_provider().signature_verification_algorithms;
    let p521 = (SignatureScheme::ECDSA_NISTP521_SHA512, &P521[..1]);
    WebPkiSupportedAlgorithms {
        all: [ring.all, &P521].concat().leak(),
        mapping: [ring.mapping, &[p521]].concat().leak(),
    }
});

fn parse<'a>(certificate: &'a CertificateDer<'_>) -> Result<X509Certificate<'a>, Error> {
    match X509Certificate::from_der(certificate) {
        Ok(([], parsed)) => Ok(parsed),
        _ => Err(CertificateError::BadEncoding.into()),
    }
}

fn is_signed_by(
    signer: &X509Certificate<'_>,
    algorithms: &[Algorithm],
    message: &[u8],
    signature: &[u8],
) -> bool {
    let key = SubjectPublicKeyInfoDer::from(signer.public_key().raw);
    webpki::RawPublicKeyEntity::try_from(&key).is_ok_and(|key| {
        let verifies =
            |algorithm: &Algorithm| key.verify_signature(*algorithm, message, signature).is_ok();
        algorithms.iter().any(verifies)
    })
}

pub(crate) fn is_version_1(certificate: &CertificateDer<'_>) -> bool {
    parse(certificate)
        .is_ok_and(|parsed| parsed.version() == X509Version::V1 && parsed.extensions().is_empty())
}

/// Verifies a handshake signature with the key of a certificate of any version.
pub(crate) fn verify_handshake(
    certificate: &CertificateDer<'_>,
    scheme: SignatureScheme,
    message: &[u8],
    signature: &[u8],
) -> Result<(), Error> {
    let known = ALGORITHMS
        .mapping
        .iter()
        .find(|(known, _)| *known == scheme);
    let algorithms = known.map_or(&[][..], |(_, algorithms)| algorithms);
    if is_signed_by(&parse(certificate)?, algorithms, message, signature) {
        return Ok(());
    }
    Err(CertificateError::BadSignature.into())
}

/// Verifies a version 1 certificate, which has no extension that could restrict its use. A trusted CA must have signed it
/// directly.
pub(crate) fn verify_version_1(
    certificate: &CertificateDer<'_>,
    trusted: &[CertificateDer<'_>],
    now: UnixTime,
) -> Result<(), Error> {
    let leaf = parse(certificate)?;
    let now = ASN1Time::from_timestamp(i64::try_from(now.as_secs()).unwrap_or(i64::MAX));
    if !now.is_ok_and(|now| leaf.validity().is_valid_at(now)) {
        return Err(CertificateError::Expired.into());
    }
    let (signed, signature) = (leaf.tbs_certificate.as_ref(), &leaf.signature_value.data);
    let has_issued = |ca: X509Certificate<'_>| {
        ca.subject().as_raw() == leaf.issuer().as_raw()
            && is_signed_by(&ca, ALGORITHMS.all, signed, signature)
    };
    if trusted.iter().flat_map(parse).any(has_issued) {
        return Ok(());
    }
    Err(CertificateError::UnknownIssuer.into())
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use std::time::Duration;

    use sampan_pki::CertificateInfo;
    use sampan_pki::certificate::certificates_from_pem;

    use super::*;
    use crate::CertificateChecker;

    // Written by openssl. Both leaves have the same P-521 key, and both CAs the same name.
    const CA: &str = include_str!("signatures/p521-ca.pem");
    const OTHER_CA: &str = include_str!("signatures/other-ca.pem");
    const V1: &str = include_str!("signatures/p521-v1.pem");
    const V3: &str = include_str!("signatures/p521-v3.pem");
    /// The signature of the word `transcript` with the leaves' key.
    const SIGNATURE: &[u8] = include_bytes!("signatures/p521-signature.der");

    #[test]
    fn client_certificates_of_version_1_and_on_p521_are_verified() {
        for pem in [V1, V3] {
            let chain = certificates_from_pem(pem).unwrap();
            assert_eq!(is_version_1(&chain[0]), pem == V1);
            let info = CertificateInfo::from_pem(pem).unwrap();
            let minute = Duration::from_secs(60);
            let check =
                |ca, chain: &[_], now| CertificateChecker::new(ca).unwrap().check(chain, now);
            check(CA, &chain, info.not_before + minute).unwrap();
            assert!(check(CA, &chain, info.not_before - minute).is_err());
            assert!(check(CA, &chain, info.not_after + minute).is_err());
            assert!(check(OTHER_CA, &chain, info.not_before + minute).is_err());
            let mut renamed = chain[0].to_vec();
            let name = renamed
                .windows(5)
                .position(|bytes| bytes == b"alice")
                .unwrap();
            renamed[name..name + 5].copy_from_slice(b"admin");
            assert!(check(CA, &[renamed.into()], info.not_before + minute).is_err());
        }
    }

    #[test]
    fn a_handshake_needs_the_key_of_the_certificate() {
        let verify = |pem, scheme, message: &[u8]| {
            verify_handshake(
                &certificates_from_pem(pem).unwrap()[0],
                scheme,
                message,
                SIGNATURE,
            )
        };
        let scheme = SignatureScheme::ECDSA_NISTP521_SHA512;
        verify(V1, scheme, b"transcript").unwrap();
        assert!(verify(V1, scheme, b"another").is_err());
        assert!(verify(CA, scheme, b"transcript").is_err());
        assert!(verify(V1, SignatureScheme::ED448, b"transcript").is_err());
    }
}
