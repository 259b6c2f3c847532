//! Reads and writes the Secrets of certificates.

use base64::Engine as _;
use base64::engine::general_purpose::URL_SAFE_NO_PAD;
use k8s_openapi::ByteString;
use k8s_openapi::api::core::v1::Secret;
use sampan_client::nodes::annotation;
use sampan_client::{Client, ObjectKey};
use sampan_pki::certificate::certificates_from_pem;
use sampan_pki::{CertificateInfo, Identity, PrivateKey};
use sampan_types::keys;
use sampan_util::encoding;
use x509_parser::prelude::{FromDer as _, ParsedExtension, X509Certificate};

use crate::{Error, adoption};

pub(crate) const TLS_TYPE: &str = "kubernetes.io/tls";
const MANAGED_BY: (&str, &str) = ("app.kubernetes.io/managed-by", "sampan-issuer");

/// What an existing Secret holds.
#[derive(Debug, Clone, Default)]
pub(crate) struct StoredCertificate {
    pub(crate) certificate: Option<CertificateInfo>,
    /// `None` unless it is ours.
    pub(crate) issuer: Option<String>,
    /// By which ACME Renewal Information knows it.
    pub(crate) renewal_id: Option<String>,
    pub(crate) has_wrong_key: bool,
    /// It was first written by cert-manager.
    pub(crate) is_cert_managers: bool,
}

fn with_leaf<T>(chain: &str, read: impl FnOnce(&X509Certificate<'_>) -> Option<T>) -> Option<T> {
    let chain = certificates_from_pem(chain).ok()?;
    let (_, leaf) = X509Certificate::from_der(chain.first()?).ok()?;
    read(&leaf)
}

/// `None` if either cannot be read, which includes keys of rare types.
pub(crate) fn key_matches(chain: &str, key: &str) -> Option<bool> {
    let key = PrivateKey::from_pem(key).ok()?;
    with_leaf(chain, |leaf| {
        Some(*leaf.public_key().subject_public_key.data == *key.public_key())
    })
}

pub(crate) fn renewal_id(chain: &str) -> Option<String> {
    with_leaf(chain, |leaf| {
        let authority = (leaf.iter_extensions()).find_map(|one| match one.parsed_extension() {
            ParsedExtension::AuthorityKeyIdentifier(id) => id.key_identifier.as_ref(),
            _ => None,
        })?;
        let parts = [authority.0, leaf.raw_serial()];
        Some(parts.map(|part| URL_SAFE_NO_PAD.encode(part)).join("."))
    })
}

pub(crate) fn text<'a>(secret: &'a Secret, key: &str) -> Option<&'a str> {
    encoding::utf8(&secret.data.as_ref()?.get(key)?.0)
}

impl StoredCertificate {
    pub(crate) fn of(secret: &Secret) -> Self {
        let [chain, key] = ["tls.crt", "tls.key"].map(|key| text(secret, key).unwrap_or_default());
        let certificate = CertificateInfo::from_pem(chain).ok();
        let written = annotation(&secret.metadata, keys::CERTIFICATE_SHA256);
        let is_ours = (certificate.as_ref()).is_some_and(|one| Some(&*one.fingerprint) == written);
        let issuer = annotation(&secret.metadata, keys::ISSUER).filter(|_| is_ours);
        let issuer = issuer.map(str::to_owned);
        Self {
            renewal_id: renewal_id(chain),
            has_wrong_key: key_matches(chain, key).map_or(is_ours, |matches| !matches),
            is_cert_managers: adoption::is_cert_managers(secret),
            certificate,
            issuer,
        }
    }

    pub(crate) fn names(&self) -> impl Iterator<Item = &str> {
        let names = self.certificate.iter().flat_map(|one| &one.dns_names);
        names.map(String::as_str)
    }

    /// The start and the end, in seconds since 1970.
    pub(crate) fn validity(&self) -> Option<(i64, i64)> {
        let certificate = self.certificate.as_ref()?;
        let (start, end) = (certificate.not_before, certificate.not_after);
        Some((crate::seconds(start), crate::seconds(end)))
    }

    /// One that is not valid yet counts: then our clock is late.
    pub(crate) fn serves(&self, host: &str, now: i64) -> bool {
        self.validity().is_some_and(|(_, end)| now < end)
            && !self.has_wrong_key
            && self.names().any(|name| covers(name, host))
    }
}

pub(crate) fn covers(name: &str, host: &str) -> bool {
    let parent = host.find('.').map(|dot| &host[dot..]);
    let wildcard = name.strip_prefix('*').zip(parent);
    name.eq_ignore_ascii_case(host)
        || wildcard.is_some_and(|(rest, parent)| rest.eq_ignore_ascii_case(parent))
}

pub(crate) async fn get(
    client: &Client,
    key: &ObjectKey,
) -> Result<Option<Secret>, sampan_client::Error> {
    client.get_opt(key.namespace(), &key.name).await
}

pub(crate) fn new(key: &ObjectKey, kind: &str, data: &[(&str, &str)]) -> Secret {
    let mut secret = Secret::default();
    secret.metadata.namespace = Some(key.namespace.clone());
    secret.metadata.name = Some(key.name.clone());
    secret.metadata.labels = Some([(MANAGED_BY.0.to_owned(), MANAGED_BY.1.to_owned())].into());
    secret.type_ = Some(kind.to_owned());
    let entry = |(key, text): &(&str, &str)| ((*key).to_owned(), ByteString((*text).into()));
    secret.data = Some(data.iter().map(entry).collect());
    secret
}

/// If two servers race, both get the first one's content.
pub(crate) async fn get_or_create(
    client: &Client,
    key: &ObjectKey,
    create: impl FnOnce() -> Result<Secret, Error>,
) -> Result<Secret, Error> {
    if let Some(secret) = get(client, key).await? {
        return Ok(secret);
    }
    match client.create(&create()?).await {
        Err(error) if error.is_already_exists() => {
            Ok(client.get(key.namespace(), &key.name).await?)
        }
        created => Ok(created?),
    }
}

/// Makes the Secret ours for as long as it holds this certificate.
pub(crate) fn mark(secret: &mut Secret, issuer: &str) -> Result<(), Error> {
    let certificate = CertificateInfo::from_pem(text(secret, "tls.crt").unwrap_or_default())?;
    let annotations = secret.metadata.annotations.get_or_insert_default();
    annotations.insert(keys::ISSUER.to_owned(), issuer.to_owned());
    annotations.insert(keys::CERTIFICATE_SHA256.to_owned(), certificate.fingerprint);
    let labels = secret.metadata.labels.get_or_insert_default();
    labels.insert(MANAGED_BY.0.to_owned(), MANAGED_BY.1.to_owned());
    Ok(())
}

/// Fails if the key is not the certificate's, or if the Secret is not ours, also if it is replaced meanwhile.
pub(crate) async fn store(
    client: &Client,
    key: &ObjectKey,
    identity: &Identity,
    issuer: &str,
    ca_pem: Option<&str>,
) -> Result<StoredCertificate, Error> {
    if key_matches(&identity.certificate_pem, &identity.key_pem) != Some(true) {
        return Err(Error::WrongKey);
    }
    let current = get(client, key).await?;
    let exists = current.is_some();
    if (current.as_ref()).is_some_and(|secret| StoredCertificate::of(secret).issuer.is_none()) {
        return Err(Error::NotOurs(key.clone()));
    }
    let mut secret = current.unwrap_or_else(|| new(key, TLS_TYPE, &[]));
    let data = secret.data.get_or_insert_default();
    let (chain, private) = (&*identity.certificate_pem, &*identity.key_pem);
    let parts = [Some(chain), Some(private), ca_pem];
    for (name, text) in ["tls.crt", "tls.key", "ca.crt"].into_iter().zip(parts) {
        match text {
            Some(text) => data.insert(name.to_owned(), ByteString(text.into())),
            None => data.remove(name),
        };
    }
    mark(&mut secret, issuer)?;
    let written = match exists {
        true => client.update(&secret).await?,
        false => client.create(&secret).await?,
    };
    Ok(StoredCertificate::of(&written))
}
