//! TLS termination: the certificate is chosen by SNI.

use std::sync::{Arc, OnceLock};

use rustls::ServerConfig;
use rustls::crypto::ring::default_provider;
use rustls::pki_types::pem::PemObject as _;
use rustls::pki_types::{CertificateDer, PrivateKeyDer};
use rustls::server::{ClientHello, ResolvesServerCert};
use rustls::sign::CertifiedKey;
use sampan_net::BoxError;
use sampan_pki::authority::{Authority, LeafSpec};
use tokio_rustls::TlsAcceptor;

use crate::forward::Proxy;

const FALLBACK_NAME: &str = "Sampan ingress default certificate";

/// Errors hold nothing of the key.
pub(crate) fn certified_key(chain: &[u8], key: &[u8]) -> Result<Arc<CertifiedKey>, BoxError> {
    let chain = CertificateDer::pem_slice_iter(without_bom(chain)).collect::<Result<Vec<_>, _>>();
    let chain = chain.ok().filter(|chain| !chain.is_empty());
    let chain = chain.ok_or("tls.crt holds no PEM certificate")?;
    let key = PrivateKeyDer::from_pem_slice(without_bom(key));
    let key = key.map_err(|_| "tls.key holds no unencrypted PEM private key")?;
    Ok(Arc::new(CertifiedKey::from_der(
        chain,
        key,
        &default_provider(),
    )?))
}

fn without_bom(pem: &[u8]) -> &[u8] {
    pem.strip_prefix("\u{feff}".as_bytes()).unwrap_or(pem)
}

pub(crate) fn acceptor(proxy: Arc<Proxy>) -> Result<TlsAcceptor, rustls::Error> {
    let fallback = OnceLock::new();
    let mut config = ServerConfig::builder_with_provider(Arc::new(default_provider()))
        .with_safe_default_protocol_versions()?
        .with_no_client_auth()
        .with_cert_resolver(Arc::new(Resolver { proxy, fallback }));
    config.alpn_protocols = vec![b"h2".to_vec(), b"http/1.1".to_vec()];
    Ok(Arc::new(config).into())
}

struct Resolver {
    proxy: Arc<Proxy>,
    /// Trusted by no client, but a user can click through the warning until the real certificate is issued.
    fallback: OnceLock<Option<Arc<CertifiedKey>>>,
}

impl std::fmt::Debug for Resolver {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str("Resolver")
    }
}

impl ResolvesServerCert for Resolver {
    fn resolve(&self, hello: ClientHello<'_>) -> Option<Arc<CertifiedKey>> {
        let table = self.proxy.table();
        let name = hello.server_name().unwrap_or_default();
        let found = table.certificates.matching(name).next().cloned();
        found.or_else(|| self.fallback.get_or_init(|| untrusted().ok()).clone())
    }
}

fn untrusted() -> Result<Arc<CertifiedKey>, BoxError> {
    let now = sampan_util::clock::plausible_now();
    let spec = LeafSpec::server(
        FALLBACK_NAME,
        vec!["ingress.invalid".to_owned()],
        Vec::new(),
    );
    let leaf = Authority::create("Sampan ingress", now)?.issue(&spec, now)?;
    certified_key(leaf.certificate_pem.as_bytes(), leaf.key_pem.as_bytes())
}
