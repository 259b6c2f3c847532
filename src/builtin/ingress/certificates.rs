//! The certificates of the routes, and which of them a client gets.

mod p521;

use std::sync::Arc;

use rustls::pki_types::pem::PemObject as _;
use rustls::pki_types::{CertificateDer, PrivateKeyDer};
use rustls::sign::CertifiedKey;
use sampan_net::BoxError;
use sampan_net::crypto_provider;
use sampan_util::encoding;
use x509_parser::prelude::{FromDer as _, GeneralName, X509Certificate};

use crate::compile::{Compiler, data, version};
use crate::problem::Problem;
use crate::routes::ByHost;

pub(crate) struct Certificate {
    pub(crate) key: Arc<CertifiedKey>,
    /// In lower case.
    names: Vec<String>,
    /// In seconds since 1970.
    not_after: i64,
}

#[derive(Default)]
pub(crate) struct Certificates {
    /// By the hosts that routes name them for.
    named: ByHost<Arc<Certificate>>,
    /// By the names in them.
    covering: ByHost<Arc<Certificate>>,
    pub(crate) default: Option<Arc<Certificate>>,
}

impl Certificates {
    pub(crate) fn cover(&self, host: &str) -> bool {
        self.covering.specific(host).next().is_some()
    }

    /// The first certificate that is valid for the host, whichever routes name others. The issuer's come first.
    pub(crate) fn covering(&self, host: &str) -> Option<Arc<CertifiedKey>> {
        let first = self.covering.specific(host).next()?;
        Some(Arc::clone(&first.key))
    }

    pub(crate) fn select(&self, host: &str) -> Option<Arc<CertifiedKey>> {
        let named = || self.named.specific(host);
        let fitting = named()
            .filter(|one| one.covers(host))
            .chain(self.covering.specific(host));
        let mut all = fitting
            .chain(named())
            .chain(&self.default)
            .chain(&self.named.any);
        all.next().map(|one| Arc::clone(&one.key))
    }
}

/// Errors hold nothing of the key.
pub(crate) fn certified_key(chain: &[u8], key: &[u8]) -> Result<Arc<CertifiedKey>, BoxError> {
    let chain = CertificateDer::pem_slice_iter(encoding::bytes_without_bom(chain))
        .collect::<Result<Vec<_>, _>>();
    let chain = chain.ok().filter(|chain| !chain.is_empty());
    let chain = chain.ok_or("tls.crt holds no PEM certificate")?;
    let key = PrivateKeyDer::from_pem_slice(encoding::bytes_without_bom(key));
    let key = key.map_err(|_| "tls.key holds no unencrypted PEM private key")?;
    let signer = match p521::Key::parse(key.secret_der()) {
        Some(p521) => Arc::new(p521),
        None => crypto_provider().key_provider.load_private_key(key)?,
    };
    // Not `CertifiedKey::keys_match`, which refuses X.509 version 1.
    let (_, leaf) = X509Certificate::from_der(&chain[0])?;
    if signer
        .public_key()
        .is_some_and(|public| public.as_ref() != leaf.public_key().raw)
    {
        return Err("tls.key is not the key of tls.crt".into());
    }
    Ok(Arc::new(CertifiedKey::new(chain, signer)))
}

impl Certificate {
    fn parse(chain: &[u8], key: &[u8]) -> Result<Self, BoxError> {
        let key = certified_key(chain, key)?;
        let (_, leaf) = X509Certificate::from_der(key.end_entity_cert()?)?;
        let alternatives = leaf.subject_alternative_name().ok().flatten();
        let names = alternatives.iter().flat_map(|one| &one.value.general_names);
        let names = names.filter_map(|name| match name {
            GeneralName::DNSName(name) if !name.is_empty() => Some(name.to_ascii_lowercase()),
            _ => None,
        });
        let (names, not_after) = (names.collect(), leaf.validity().not_after.timestamp());
        Ok(Self {
            key,
            names,
            not_after,
        })
    }

    pub(crate) fn covers(&self, host: &str) -> bool {
        let parent = host.find('.').map(|dot| &host[dot..]);
        let fits =
            |name: &String| name == host || (parent.is_some() && name.strip_prefix('*') == parent);
        self.names.iter().any(fits)
    }
}

impl Compiler<'_> {
    /// Serves a Secret's certificate for these hosts, and for all that it covers.
    pub(crate) fn certificate(&mut self, name: &str, hosts: &[String]) -> Option<Arc<Certificate>> {
        let invalid = |why: String| Problem::Secret(name.to_owned(), why);
        self.request_certificate(Some(name), hosts);
        let loaded = self.secret(name).and_then(|secret| {
            let part = |key| data(&secret, key).unwrap_or_default();
            self.retain(&version(&secret), || {
                let parsed = Certificate::parse(part("tls.crt"), part("tls.key"));
                parsed.map_err(|error| invalid(format!("has no usable certificate: {error}")))
            })
        });
        if let Some(shared) = loaded.as_ref().err().and_then(|why| self.replacement(why)) {
            return Some(shared);
        }
        let certificate = self.or_warn(loaded)?;
        let now = self.objects.now();
        if certificate.not_after < now {
            self.warn(invalid("has a certificate that has expired".to_owned()));
        }
        // The loser of a conflict must not choose the winner's certificate.
        let latest = self.out.findings.iter().rev();
        let mut own = latest.take_while(|finding| finding.source == self.source);
        let has_lost = own.any(|finding| finding.problem.is_conflict());
        let is_own = |host: &&String| !has_lost || self.out.table.serves(&self.source, host);
        let own_hosts = Vec::from_iter(hosts.iter().filter(is_own));

        let all = &mut self.out.table.certificates;
        for name in &certificate.names {
            let held = all
                .covering
                .get_or_insert_with(name, || Arc::clone(&certificate));
            if held.not_after < now.min(certificate.not_after) {
                *held = Arc::clone(&certificate);
            }
        }
        for host in own_hosts {
            all.named
                .get_or_insert_with(host, || Arc::clone(&certificate));
        }
        let mut named = hosts.iter().filter(|host| !host.is_empty());
        if let Some(host) = named.find(|host| !certificate.covers(host)) {
            self.warn(invalid(format!(
                "has a certificate that is not valid for {host}"
            )));
        }
        Some(certificate)
    }

    /// For clients that ask for a name without a certificate, or for none. The first one stays.
    pub(crate) fn default_certificate(&mut self, name: &str) {
        let certificate = self.certificate(name, &[]);
        let default = &mut self.out.table.certificates.default;
        *default = default.take().or(certificate);
    }
}
