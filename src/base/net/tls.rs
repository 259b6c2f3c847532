//! TLS settings of servers and clients.

use std::sync::Arc;
use std::time::SystemTime;

use parking_lot::RwLock;
use ring::digest::{self, Digest, SHA256};
use rustls::client::danger::{HandshakeSignatureValid, ServerCertVerifier};
use rustls::crypto::{self, CryptoProvider};
use rustls::pki_types::{CertificateDer, UnixTime};
use rustls::server::danger::{ClientCertVerified, ClientCertVerifier};
use rustls::server::{ClientHello, ResolvesServerCert, WebPkiClientVerifier};
use rustls::sign::CertifiedKey;
use rustls::{
    ClientConfig, DigitallySignedStruct, DistinguishedName, RootCertStore, ServerConfig,
    SignatureScheme,
};
use sampan_pki::{Identity, PrivateKey, certificate};

use crate::signatures;
use crate::verify::{self, InsecureVerifier, ServerVerifier, SharedServerVerifier};

#[derive(Debug, thiserror::Error)]
pub enum TlsError {
    #[error(transparent)]
    Pki(#[from] sampan_pki::Error),
    #[error(transparent)]
    Rustls(#[from] rustls::Error),
    #[error("invalid CA certificates: {0}")]
    Authorities(String),
}

fn provider() -> Arc<CryptoProvider> {
    Arc::new(CryptoProvider {
        signature_verification_algorithms: *signatures::ALGORITHMS,
        ..crate::crypto_provider()
    })
}

/// A server's certificate and key, replaceable at run time.
#[derive(Debug)]
pub struct ServerIdentity(RwLock<Arc<CertifiedKey>>);

impl ServerIdentity {
    pub fn new(identity: &Identity) -> Result<Arc<Self>, TlsError> {
        Ok(Arc::new(Self(RwLock::new(certified_key(identity)?))))
    }

    /// New handshakes use `identity`; open connections are not affected.
    pub fn replace(&self, identity: &Identity) -> Result<(), TlsError> {
        let key = certified_key(identity)?;
        *self.0.write() = key;
        Ok(())
    }
}

impl ResolvesServerCert for ServerIdentity {
    fn resolve(&self, _: ClientHello<'_>) -> Option<Arc<CertifiedKey>> {
        let key = self.0.read();
        Some(Arc::clone(&key))
    }
}

fn certified_key(identity: &Identity) -> Result<Arc<CertifiedKey>, TlsError> {
    let chain = certificate::certificates_from_pem(&identity.certificate_pem)?;
    let key = PrivateKey::from_pem(&identity.key_pem)?.der()?;
    let key = crypto::ring::sign::any_supported_type(&key)?;
    Ok(Arc::new(CertifiedKey::new(chain, key)))
}

/// A server's TLS configuration. Any client certificate is accepted and left to the authenticator, because a failed
/// handshake could not return a `401`.
pub fn server_config(
    identity: Arc<ServerIdentity>,
    protocols: &[&[u8]],
) -> Result<Arc<ServerConfig>, TlsError> {
    let mut config = ServerConfig::builder_with_provider(provider())
        .with_safe_default_protocol_versions()?
        .with_client_cert_verifier(Arc::new(KeyPossessionVerifier(provider())))
        .with_cert_resolver(identity);
    config.alpn_protocols = protocols.iter().map(|name| name.to_vec()).collect();
    Ok(Arc::new(config))
}

/// Verifies only that the client holds the private key of its certificate.
#[derive(Debug)]
struct KeyPossessionVerifier(Arc<CryptoProvider>);

impl ClientCertVerifier for KeyPossessionVerifier {
    fn client_auth_mandatory(&self) -> bool {
        false
    }

    fn root_hint_subjects(&self) -> &[DistinguishedName] {
        &[]
    }

    fn verify_client_cert(
        &self,
        _: &CertificateDer<'_>,
        _: &[CertificateDer<'_>],
        _: UnixTime,
    ) -> Result<ClientCertVerified, rustls::Error> {
        Ok(ClientCertVerified::assertion())
    }

    fn verify_tls12_signature(
        &self,
        message: &[u8],
        certificate: &CertificateDer<'_>,
        signature: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, rustls::Error> {
        if signatures::is_version_1(certificate) {
            return verify_version_1_handshake(message, certificate, signature);
        }
        let algorithms = &self.0.signature_verification_algorithms;
        crypto::verify_tls12_signature(message, certificate, signature, algorithms)
    }

    fn verify_tls13_signature(
        &self,
        message: &[u8],
        certificate: &CertificateDer<'_>,
        signature: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, rustls::Error> {
        if signatures::is_version_1(certificate) {
            return verify_version_1_handshake(message, certificate, signature);
        }
        let algorithms = &self.0.signature_verification_algorithms;
        crypto::verify_tls13_signature(message, certificate, signature, algorithms)
    }

    fn supported_verify_schemes(&self) -> Vec<SignatureScheme> {
        self.0.signature_verification_algorithms.supported_schemes()
    }
}

fn verify_version_1_handshake(
    message: &[u8],
    certificate: &CertificateDer<'_>,
    signed: &DigitallySignedStruct,
) -> Result<HandshakeSignatureValid, rustls::Error> {
    signatures::verify_handshake(certificate, signed.scheme, message, signed.signature())?;
    Ok(HandshakeSignatureValid::assertion())
}

/// Verifies client certificates after the handshake. Clones share their CAs, which can be replaced.
#[derive(Debug, Clone)]
pub struct CertificateChecker(Arc<RwLock<Arc<ClientAuthorities>>>);

#[derive(Debug)]
struct ClientAuthorities {
    verifier: Arc<dyn ClientCertVerifier>,
    trusted: Vec<CertificateDer<'static>>,
    digest: Digest,
}

impl CertificateChecker {
    /// Trusts the CAs in `authorities_pem`.
    pub fn new(authorities_pem: &str) -> Result<Self, TlsError> {
        let roots = Arc::new(roots(authorities_pem)?);
        let verifier = WebPkiClientVerifier::builder_with_provider(roots, provider())
            .build()
            .map_err(|error| TlsError::Authorities(error.to_string()))?;
        let trusted = certificate::certificates_from_pem(authorities_pem)?;
        let authorities = ClientAuthorities {
            verifier,
            trusted,
            digest: digest::digest(&SHA256, authorities_pem.as_bytes()),
        };
        Ok(Self(Arc::new(RwLock::new(Arc::new(authorities)))))
    }

    fn current(&self) -> Arc<ClientAuthorities> {
        Arc::clone(&self.0.read())
    }

    pub fn replace(&self, authorities_pem: &str) -> Result<(), TlsError> {
        let next = Self::new(authorities_pem)?.current();
        *self.0.write() = next;
        Ok(())
    }

    /// The cache key for the result of verifying `leaf`; it changes with the CAs. Compute it before the check.
    pub fn cache_key(&self, leaf: &[u8]) -> [u8; 32] {
        let mut context = digest::Context::new(&SHA256);
        context.update(self.current().digest.as_ref());
        context.update(leaf);
        let mut hash = [0; 32];
        hash.copy_from_slice(context.finish().as_ref());
        hash
    }

    /// Verifies that the chain leads to a trusted CA, is currently valid, and allows client authentication.
    pub fn check(
        &self,
        chain: &[CertificateDer<'_>],
        now: SystemTime,
    ) -> Result<(), rustls::Error> {
        let Some((leaf, intermediates)) = chain.split_first() else {
            return Err(rustls::Error::NoCertificatesPresented);
        };
        let since_epoch = now
            .duration_since(SystemTime::UNIX_EPOCH)
            .unwrap_or_default();
        let now = UnixTime::since_unix_epoch(since_epoch);
        let current = self.current();
        if signatures::is_version_1(leaf) {
            return signatures::verify_version_1(leaf, &current.trusted, now);
        }
        current
            .verifier
            .verify_client_cert(leaf, intermediates, now)?;
        Ok(())
    }
}

/// Server CAs that can be replaced while clients use them.
#[derive(Debug, Clone)]
pub struct SharedAuthorities(Arc<SharedServerVerifier>);

impl SharedAuthorities {
    pub fn new(pem: &str) -> Result<Self, TlsError> {
        Ok(Self(Arc::new(SharedServerVerifier::new(judge(pem)?))))
    }

    /// Applies to new handshakes.
    pub fn replace(&self, pem: &str) -> Result<(), TlsError> {
        self.0.replace(judge(pem)?);
        Ok(())
    }
}

fn judge(pem: &str) -> Result<ServerVerifier, TlsError> {
    let authorities = certificate::certificates_from_pem(pem)?;
    Ok(ServerVerifier::new(authorities, provider())?)
}

/// Which server certificates a client trusts.
#[derive(Debug, Clone)]
pub enum Trust {
    /// Those issued by one of these CAs (PEM).
    Authorities(String),
    Shared(SharedAuthorities),
    /// Those issued by a CA in the system trust store.
    Machine,
    /// Those issued by a CA in the system trust store, or by one of these (PEM).
    MachineAnd(String),
    /// Any certificate: for proxying to backends without a known CA, as upstream does.
    Anything,
}

impl Trust {
    fn verifier(&self) -> Result<Arc<dyn ServerCertVerifier>, TlsError> {
        Ok(match self {
            Self::Authorities(pem) => Arc::new(judge(pem)?),
            Self::Shared(shared) => shared.0.clone(),
            Self::Machine => Arc::new(ServerVerifier::new(verify::system_roots(), provider())?),
            Self::MachineAnd(pem) => {
                let mut authorities = verify::system_roots();
                authorities.extend(certificate::certificates_from_pem(pem)?);
                Arc::new(ServerVerifier::new(authorities, provider())?)
            }
            Self::Anything => Arc::new(InsecureVerifier(provider())),
        })
    }
}

/// A client's TLS settings.
#[derive(Debug, Clone)]
pub struct ClientTls {
    pub trust: Trust,
    pub identity: Option<Identity>,
}

impl ClientTls {
    pub fn config(&self, protocols: &[&[u8]]) -> Result<Arc<ClientConfig>, TlsError> {
        let builder = ClientConfig::builder_with_provider(provider())
            .with_safe_default_protocol_versions()?;
        let builder = builder
            .dangerous()
            .with_custom_certificate_verifier(self.trust.verifier()?);
        let mut config = match &self.identity {
            None => builder.with_no_client_auth(),
            Some(identity) => builder.with_client_auth_cert(
                certificate::certificates_from_pem(&identity.certificate_pem)?,
                PrivateKey::from_pem(&identity.key_pem)?.der()?,
            )?,
        };
        config.alpn_protocols = protocols.iter().map(|name| name.to_vec()).collect();
        Ok(Arc::new(config))
    }
}

fn roots(pem: &str) -> Result<RootCertStore, TlsError> {
    let mut roots = RootCertStore::empty();
    for authority in certificate::certificates_from_pem(pem)? {
        roots
            .add(authority)
            .map_err(|error| TlsError::Authorities(error.to_string()))?;
    }
    Ok(roots)
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use sampan_pki::{Authority, LeafSpec};

    use super::*;

    #[test]
    fn checker_wants_our_authority_purpose_and_time() {
        let now = SystemTime::now();
        let ours = Authority::create("ours", now).unwrap();
        let other = Authority::create("ours", now).unwrap();
        let checker = CertificateChecker::new(ours.certificate_pem()).unwrap();
        let chain = |authority: &Authority, spec: &LeafSpec| {
            let leaf = authority.issue(spec, now).unwrap();
            certificate::certificates_from_pem(&leaf.certificate_pem).unwrap()
        };
        let client = LeafSpec::client("alice", &["dev"]);
        let server = LeafSpec::server("alice", vec!["a".to_owned()], vec![]);
        assert!(checker.check(&chain(&ours, &client), now).is_ok());
        assert!(checker.check(&chain(&other, &client), now).is_err());
        assert!(checker.check(&chain(&ours, &server), now).is_err());
        let later = now + 2 * sampan_pki::authority::LEAF_LIFETIME;
        assert!(checker.check(&chain(&ours, &client), later).is_err());
        assert!(checker.check(&[], now).is_err());

        let (clone, leaf) = (checker.clone(), chain(&ours, &client));
        let cached = clone.cache_key(&leaf[0]);
        checker.replace(other.certificate_pem()).unwrap();
        assert!(clone.check(&leaf, now).is_err());
        assert!(clone.check(&chain(&other, &client), now).is_ok());
        assert_ne!(clone.cache_key(&leaf[0]), cached);
    }
}
