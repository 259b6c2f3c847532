//! TLS termination: the certificate is chosen by SNI.

use std::sync::{Arc, OnceLock};

use rustls::ServerConfig;
use rustls::server::{ClientHello, ResolvesServerCert};
use rustls::sign::CertifiedKey;
use sampan_net::BoxError;
use sampan_net::crypto_provider;
use sampan_pki::authority::{Authority, LeafSpec};
use tokio_rustls::TlsAcceptor;

use crate::certificates::certified_key;
use crate::proxy::Proxy;
use crate::routes::Listener;

/// The common name of the certificate for hosts that have none.
pub const FALLBACK_NAME: &str = "Sampan ingress default certificate";

pub(crate) fn acceptor(
    proxy: Arc<Proxy>,
    listener: Listener,
) -> Result<TlsAcceptor, rustls::Error> {
    let fallback = OnceLock::new();
    let mut config = ServerConfig::builder_with_provider(Arc::new(crypto_provider()))
        .with_safe_default_protocol_versions()?
        .with_no_client_auth()
        .with_cert_resolver(Arc::new(Resolver {
            proxy,
            listener,
            fallback,
        }));
    config.alpn_protocols = vec![b"h2".to_vec(), b"http/1.1".to_vec()];
    Ok(Arc::new(config).into())
}

struct Resolver {
    proxy: Arc<Proxy>,
    listener: Listener,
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
        let found = table.certificate(self.listener, name);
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
