//! Verification of server certificates.

use std::sync::Arc;
use std::time::{Duration, SystemTime};

use parking_lot::RwLock;
use rustls::client::danger::{HandshakeSignatureValid, ServerCertVerified, ServerCertVerifier};
use rustls::client::{WebPkiServerVerifier, verify_server_name};
use rustls::crypto::CryptoProvider;
use rustls::pki_types::pem::PemObject as _;
use rustls::pki_types::{CertificateDer, ServerName, UnixTime};
use rustls::server::ParsedCertificate;
use rustls::{CertificateError, DigitallySignedStruct, Error, RootCertStore, SignatureScheme};
use sampan_pki::certificate::CertificateInfo;

/// The system CA bundle's path on common distributions; the first that exists is used.
const MACHINE: &[&str] = &[
    "/etc/ssl/certs/ca-certificates.crt",
    "/etc/pki/tls/certs/ca-bundle.crt",
    "/etc/ssl/ca-bundle.pem",
    "/etc/pki/tls/cacert.pem",
    "/etc/pki/ca-trust/extracted/pem/tls-ca-bundle.pem",
    "/etc/ssl/cert.pem",
];
/// Overrides the path of the system CA bundle, as in most programs.
const MACHINE_VARIABLE: &str = "SSL_CERT_FILE";

/// The CAs in the system trust store; none if there is no bundle.
pub(crate) fn system_roots() -> Vec<CertificateDer<'static>> {
    let named = std::env::var(MACHINE_VARIABLE).ok();
    let files = named.iter().map(String::as_str);
    files
        .chain(MACHINE.iter().copied())
        .find_map(|file| std::fs::read(file).ok())
        .map(|pem| {
            let all = CertificateDer::pem_slice_iter(&pem);
            all.filter_map(Result::ok).collect()
        })
        .unwrap_or_default()
}

/// Accepts certificates that chain to a trusted CA, and a trusted CA's own certificate: many self-signed server
/// certificates are their own CA.
#[derive(Debug)]
pub(crate) struct ServerVerifier {
    by_chain: Arc<WebPkiServerVerifier>,
    authorities: Vec<CertificateDer<'static>>,
}

impl ServerVerifier {
    /// CAs that cannot be parsed are skipped.
    pub(crate) fn new(
        authorities: Vec<CertificateDer<'static>>,
        provider: Arc<CryptoProvider>,
    ) -> Result<Self, Error> {
        let mut roots = RootCertStore::empty();
        roots.add_parsable_certificates(authorities.iter().cloned());
        if roots.is_empty() {
            return Err(Error::General("no trusted CA is configured".to_owned()));
        }
        let by_chain = WebPkiServerVerifier::builder_with_provider(Arc::new(roots), provider)
            .build()
            .map_err(|error| Error::General(error.to_string()))?;
        Ok(Self {
            by_chain,
            authorities,
        })
    }

    fn by_itself(
        &self,
        certificate: &CertificateDer<'_>,
        name: &ServerName<'_>,
        now: UnixTime,
    ) -> Result<ServerCertVerified, Error> {
        let now = SystemTime::UNIX_EPOCH + Duration::from_secs(now.as_secs());
        let info = CertificateInfo::from_der(certificate)
            .map_err(|_| Error::from(CertificateError::BadEncoding))?;
        if !info.is_valid(now) {
            return Err(CertificateError::Expired.into());
        }
        verify_server_name(&ParsedCertificate::try_from(certificate)?, name)?;
        Ok(ServerCertVerified::assertion())
    }
}

impl ServerCertVerifier for ServerVerifier {
    fn verify_server_cert(
        &self,
        certificate: &CertificateDer<'_>,
        intermediates: &[CertificateDer<'_>],
        name: &ServerName<'_>,
        ocsp: &[u8],
        now: UnixTime,
    ) -> Result<ServerCertVerified, Error> {
        let judged = self
            .by_chain
            .verify_server_cert(certificate, intermediates, name, ocsp, now);
        if judged.is_err() && self.authorities.iter().any(|one| one == certificate) {
            return self.by_itself(certificate, name, now);
        }
        judged
    }

    fn verify_tls12_signature(
        &self,
        message: &[u8],
        certificate: &CertificateDer<'_>,
        signature: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, Error> {
        self.by_chain
            .verify_tls12_signature(message, certificate, signature)
    }

    fn verify_tls13_signature(
        &self,
        message: &[u8],
        certificate: &CertificateDer<'_>,
        signature: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, Error> {
        self.by_chain
            .verify_tls13_signature(message, certificate, signature)
    }

    fn supported_verify_schemes(&self) -> Vec<SignatureScheme> {
        self.by_chain.supported_verify_schemes()
    }
}

#[derive(Debug)]
pub(crate) struct SharedServerVerifier(RwLock<Arc<ServerVerifier>>);

impl SharedServerVerifier {
    pub(crate) fn new(judge: ServerVerifier) -> Self {
        Self(RwLock::new(Arc::new(judge)))
    }

    pub(crate) fn replace(&self, judge: ServerVerifier) {
        *self.0.write() = Arc::new(judge);
    }

    fn current(&self) -> Arc<ServerVerifier> {
        Arc::clone(&self.0.read())
    }
}

impl ServerCertVerifier for SharedServerVerifier {
    fn verify_server_cert(
        &self,
        certificate: &CertificateDer<'_>,
        intermediates: &[CertificateDer<'_>],
        name: &ServerName<'_>,
        ocsp: &[u8],
        now: UnixTime,
    ) -> Result<ServerCertVerified, Error> {
        self.current()
            .verify_server_cert(certificate, intermediates, name, ocsp, now)
    }

    fn verify_tls12_signature(
        &self,
        message: &[u8],
        certificate: &CertificateDer<'_>,
        signature: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, Error> {
        self.current()
            .verify_tls12_signature(message, certificate, signature)
    }

    fn verify_tls13_signature(
        &self,
        message: &[u8],
        certificate: &CertificateDer<'_>,
        signature: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, Error> {
        self.current()
            .verify_tls13_signature(message, certificate, signature)
    }

    fn supported_verify_schemes(&self) -> Vec<SignatureScheme> {
        self.current().supported_verify_schemes()
    }
}

/// Verifies nothing. A signature by an untrusted key proves nothing, and verifying it would only reject servers that Go
/// accepts: version 1 certificates, 1024-bit RSA.
#[derive(Debug)]
pub(crate) struct InsecureVerifier(pub(crate) Arc<CryptoProvider>);

impl ServerCertVerifier for InsecureVerifier {
    fn verify_server_cert(
        &self,
        _: &CertificateDer<'_>,
        _: &[CertificateDer<'_>],
        _: &ServerName<'_>,
        _: &[u8],
        _: UnixTime,
    ) -> Result<ServerCertVerified, Error> {
        Ok(ServerCertVerified::assertion())
    }

    fn verify_tls12_signature(
        &self,
        _: &[u8],
        _: &CertificateDer<'_>,
        _: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, Error> {
        Ok(HandshakeSignatureValid::assertion())
    }

    fn verify_tls13_signature(
        &self,
        _: &[u8],
        _: &CertificateDer<'_>,
        _: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, Error> {
        Ok(HandshakeSignatureValid::assertion())
    }

    fn supported_verify_schemes(&self) -> Vec<SignatureScheme> {
        self.0.signature_verification_algorithms.supported_schemes()
    }
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use sampan_pki::{Authority, LeafSpec, certificate};

    use super::*;

    fn der(pem: &str) -> Vec<CertificateDer<'static>> {
        certificate::certificates_from_pem(pem).unwrap()
    }

    #[test]
    fn an_authority_may_serve_by_itself() {
        let now = SystemTime::now();
        let authority = Authority::create("ours", now).unwrap();
        let other = Authority::create("other", now).unwrap();
        let provider = Arc::new(crate::crypto_provider());
        let judge =
            ServerVerifier::new(der(authority.certificate_pem()), provider.clone()).unwrap();
        let spec = LeafSpec::server("s", vec!["s.ns.svc".to_owned()], vec![]);
        let leaf =
            |authority: &Authority| der(&authority.issue(&spec, now).unwrap().certificate_pem);
        let at = |time: SystemTime| {
            UnixTime::since_unix_epoch(time.duration_since(SystemTime::UNIX_EPOCH).unwrap())
        };
        let check = |shown: &[CertificateDer<'_>], name: &'static str, time| {
            let name = ServerName::try_from(name).unwrap();
            judge.verify_server_cert(&shown[0], &shown[1..], &name, &[], at(time))
        };
        assert!(check(&leaf(&authority), "s.ns.svc", now).is_ok());
        assert!(check(&leaf(&authority), "other.ns.svc", now).is_err());
        assert!(check(&leaf(&other), "s.ns.svc", now).is_err());
        // A CA without names is rejected for the name mismatch, not for being a CA.
        let own = der(authority.certificate_pem());
        let why = check(&own, "s.ns.svc", now).unwrap_err();
        assert!(matches!(
            why,
            Error::InvalidCertificate(
                CertificateError::NotValidForName | CertificateError::NotValidForNameContext { .. }
            )
        ));
        let later = now + Duration::from_secs(100 * 365 * 86_400);
        let why = check(&own, "s.ns.svc", later).unwrap_err();
        assert_eq!(why, CertificateError::Expired.into());
        assert!(ServerVerifier::new(Vec::new(), provider).is_err());
    }
}
