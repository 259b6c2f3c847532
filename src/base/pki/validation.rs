//! Validates the X.509 content of ClusterTrustBundles and PodCertificateRequests. The errors have upstream's wording.

use std::collections::HashMap;

use x509_parser::oid_registry::{OID_EC_P256, OID_NIST_EC_P384, OID_NIST_EC_P521, OID_SIG_ED25519};
use x509_parser::pem::Pem;
use x509_parser::prelude::{FromDer, X509Certificate, X509CertificationRequest};
use x509_parser::public_key::PublicKey;

use crate::{CertificateInfo, CertificateRequest};

/// Why a bundle, a request or a chain is invalid. Entries are counted from 0.
#[derive(Debug, PartialEq, Eq, thiserror::Error)]
pub enum ContentError {
    #[error("entry {0} has bad block type: {1}")]
    BlockType(usize, String),
    #[error("entry {0} does not parse as X.509")]
    Malformed(usize),
    #[error("entry {0} does not have the CA bit set")]
    NotCa(usize),
    #[error("duplicate trust anchor (indices [{0} {1}])")]
    Duplicate(usize, usize),
    #[error("at least one trust anchor must be provided")]
    EmptyBundle,
    #[error("must be a valid PKCS#10 CSR")]
    MalformedRequest,
    #[error("elliptic public keys must use curve P256, P384, or P521")]
    Curve,
    #[error("RSA keys must have modulus size 3072 or 4096")]
    Modulus,
    #[error("unknown public key type; supported types are Ed25519, ECDSA, and RSA")]
    KeyType,
    #[error("invalid signature")]
    Signature,
    #[error("issued certificate chain must contain at least one certificate")]
    EmptyChain,
    #[error("leaf certificate was not issued to the requested public key")]
    OtherKey,
    #[error("leaf certificate's DNSName {0:?} has an empty label")]
    DnsName(String),
}

/// The certificates of a PEM text that must hold no other blocks, each in DER and parsed.
fn certificates(pem: &str) -> Result<Vec<(Vec<u8>, CertificateInfo)>, ContentError> {
    let mut all = Vec::new();
    for (index, block) in Pem::iter_from_buffer(pem.as_bytes()).enumerate() {
        let block = block.map_err(|_| ContentError::Malformed(index))?;
        if block.label != "CERTIFICATE" {
            return Err(ContentError::BlockType(index, block.label));
        }
        let info = CertificateInfo::from_der(&block.contents)
            .map_err(|_| ContentError::Malformed(index))?;
        all.push((block.contents, info));
    }
    Ok(all)
}

/// A trust bundle holds one or more distinct CA certificates.
pub fn trust_bundle(pem: &str) -> Result<(), ContentError> {
    let mut indexes = HashMap::new();
    for (index, (der, info)) in certificates(pem)?.into_iter().enumerate() {
        if !info.is_authority {
            return Err(ContentError::NotCa(index));
        }
        if let Some(first) = indexes.insert(der, index) {
            return Err(ContentError::Duplicate(first, index));
        }
    }
    if indexes.is_empty() {
        return Err(ContentError::EmptyBundle);
    }
    Ok(())
}

fn parse_request(der: &[u8]) -> Result<X509CertificationRequest<'_>, ContentError> {
    match X509CertificationRequest::from_der(der) {
        Ok(([], request)) => Ok(request),
        _ => Err(ContentError::MalformedRequest),
    }
}

/// A Pod's request, in DER, has a key of a permitted type and is signed by it.
pub fn stub_request(der: &[u8]) -> Result<(), ContentError> {
    let request = parse_request(der)?;
    let info = &request.certification_request_info;
    let algorithm = &info.subject_pki.algorithm;
    let curve = algorithm
        .parameters
        .as_ref()
        .and_then(|parameters| parameters.as_oid().ok());

    let is_known_curve = curve
        .is_some_and(|curve| [OID_EC_P256, OID_NIST_EC_P384, OID_NIST_EC_P521].contains(&curve));

    match info.subject_pki.parsed() {
        Ok(PublicKey::EC(_)) if !is_known_curve => return Err(ContentError::Curve),
        Ok(PublicKey::RSA(key)) if !matches!(key.key_size(), 3072 | 4096) => {
            return Err(ContentError::Modulus);
        }
        Ok(PublicKey::EC(_) | PublicKey::RSA(_)) => {}
        _ if algorithm.algorithm == OID_SIG_ED25519 => {}
        _ => return Err(ContentError::KeyType),
    }
    CertificateRequest::from_der(der)
        .map(drop)
        .map_err(|_| ContentError::Signature)
}

/// A chain begins with a certificate for the key of `request`. Returns that leaf.
pub fn issued_chain(pem: &str, request: &[u8]) -> Result<CertificateInfo, ContentError> {
    let first = certificates(pem)?.into_iter().next();
    let (der, info) = first.ok_or(ContentError::EmptyChain)?;
    if let Some(name) = info
        .dns_names
        .iter()
        .find(|name| name.split('.').any(str::is_empty))
    {
        return Err(ContentError::DnsName(name.clone()));
    }

    let (_, leaf) = X509Certificate::from_der(&der).map_err(|_| ContentError::Malformed(0))?;
    let requested = parse_request(request)?.certification_request_info;
    if leaf.public_key().raw != requested.subject_pki.raw {
        return Err(ContentError::OtherKey);
    }
    Ok(info)
}
