//! Encryption at rest: which stored objects are encrypted, and with which key.
//!
//! By default, Secrets are encrypted with the server's own keys ([`Keyring`]) and bound to their storage key. An
//! `EncryptionConfiguration` ([`Rules`]) overrides this for any resource. An encrypted value starts with the name of
//! its key and a plaintext one with `{`, so all formats can coexist while keys and rules change ([`crate::rotation`]).
//! Upstream: `apiserver/pkg/storage/value`.

use std::borrow::Cow;
use std::fmt;
use std::path::PathBuf;
use std::sync::Arc;

use ring::rand::SystemRandom;

mod cipher;
mod configuration;
mod keyring;
mod kms;

use cipher::{Cipher, Kind};
pub use configuration::Rules;
pub use keyring::Keyring;
pub(crate) use keyring::new_line as new_key_line;

#[derive(Debug, thiserror::Error)]
pub enum Error {
    #[error(transparent)]
    File(#[from] sampan_util::disk::Error),
    #[error(
        "{path}: line {line} is not an encryption key (expected: ID BASE64); copy the file from another server or from a backup"
    )]
    Malformed { path: PathBuf, line: usize },
    #[error("the value is encrypted with key {id}, which is not configured")]
    UnknownKey { id: String },
    #[error("decryption failed: the value was modified, or moved to another storage key")]
    Open,
    #[error("encryption failed")]
    Seal,
    #[error("the system's random number generator failed")]
    Random,
}

/// A group (empty for the core group) and a plural, as in storage keys. Either may be `*`.
#[derive(Debug, Clone, PartialEq, Eq)]
struct ResourcePattern {
    group: String,
    plural: String,
}

impl ResourcePattern {
    /// `secrets`, `deployments.apps`, `*.apps`, `*.` for the core group, `*.*`.
    fn parse(text: &str) -> Self {
        let (plural, group) = text.split_once('.').unwrap_or((text, ""));
        Self {
            group: group.to_owned(),
            plural: plural.to_owned(),
        }
    }

    /// Whether this wildcard pattern includes `other`.
    fn covers(&self, other: &Self) -> bool {
        self.plural == "*" && (self.group == "*" || self.group == other.group)
    }
}

impl fmt::Display for ResourcePattern {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match (self.group.as_str(), self.plural.as_str()) {
            ("", "*") => f.write_str("*."),
            ("", plural) => f.write_str(plural),
            (group, plural) => write!(f, "{plural}.{group}"),
        }
    }
}

/// Group and plural of `/registry/GROUP/PLURAL/…`.
fn resource_of(key: &str) -> (&str, &str) {
    let mut parts = key.strip_prefix("/registry/").unwrap_or(key).split('/');
    let group = parts.next().unwrap_or_default();
    let group = if group == "core" { "" } else { group };
    (group, parts.next().unwrap_or_default())
}

/// An encryption key with its cipher.
pub(crate) struct Key {
    pub(crate) kind: Kind,
    pub(crate) name: Box<str>,
    /// The prefix of the values encrypted with this key.
    prefix: Box<[u8]>,
    cipher: Box<dyn Cipher>,
}

impl Key {
    /// `None` if the secret has an invalid length.
    fn new(kind: Kind, name: &str, secret: &[u8]) -> Option<Self> {
        Some(Self::with(kind, name, kind.cipher(secret)?))
    }

    fn with(kind: Kind, name: &str, cipher: Box<dyn Cipher>) -> Self {
        Self {
            kind,
            name: name.into(),
            prefix: format!("{}{name}:", kind.prefix()).into_bytes().into(),
            cipher,
        }
    }

    /// Whether the value is encrypted as this key would encrypt it now.
    fn has_sealed(&self, value: &[u8]) -> bool {
        let sealed = value.strip_prefix(&*self.prefix);
        sealed.is_some_and(|sealed| self.cipher.is_current(sealed))
    }

    fn seal(&self, random: &SystemRandom, context: &str, plain: &[u8]) -> Result<Vec<u8>, Error> {
        let sealed = self.cipher.seal(random, context.as_bytes(), plain);
        Ok([&*self.prefix, &sealed.ok_or(Error::Seal)?].concat())
    }

    /// `None` if the value was not encrypted with this key.
    fn open(&self, context: &str, value: &[u8]) -> Option<Vec<u8>> {
        let sealed = value.strip_prefix(&*self.prefix)?;
        self.cipher.open(context.as_bytes(), sealed)
    }
}

/// All keys, and the rules for their use. Without keys, values are stored as plaintext.
#[derive(Default, Clone)]
pub struct Keys {
    pub(crate) own: Arc<Keyring>,
    rules: Arc<Rules>,
    random: Option<SystemRandom>,
    tolerates_key_loss: bool,
}

impl From<Keyring> for Keys {
    fn from(own: Keyring) -> Self {
        Self::new(own, Rules::default())
    }
}

impl Keys {
    pub fn new(own: Keyring, rules: Rules) -> Self {
        Self {
            own: Arc::new(own),
            rules: Arc::new(rules),
            random: Some(SystemRandom::new()),
            tolerates_key_loss: false,
        }
    }

    /// Sets whether the server may start without the objects whose keys are lost.
    #[must_use]
    pub fn with_key_loss_tolerated(self, bears_loss: bool) -> Self {
        Self {
            tolerates_key_loss: bears_loss,
            ..self
        }
    }

    pub fn tolerates_key_loss(&self) -> bool {
        self.tolerates_key_loss
    }

    pub(crate) fn with_own(&self, own: Keyring) -> Self {
        Self {
            own: Arc::new(own),
            ..self.clone()
        }
    }

    pub(crate) fn with_rules(&self, rules: Rules) -> Self {
        Self {
            rules: Arc::new(rules),
            ..self.clone()
        }
    }

    /// Whether objects of this storage key's resource may be encrypted.
    pub fn may_encrypt(&self, key: &str) -> bool {
        let (group, plural) = resource_of(key);
        (group, plural) == ("", "secrets") || self.rules.of(group, plural).is_some()
    }

    /// The key that encrypts new values; `None` if they are stored as plaintext.
    fn sealer(&self, key: &str) -> Option<&Key> {
        let (group, plural) = resource_of(key);
        match self.rules.of(group, plural) {
            Some(rule) => rule.providers.first()?.as_ref()?.first(),
            None if (group, plural) == ("", "secrets") => self.own.first(),
            None => None,
        }
    }

    /// Encrypts an object for storage; `None` if it is stored as plaintext.
    pub fn seal(&self, key: &str, plain: &[u8]) -> Result<Option<Vec<u8>>, Error> {
        let Some(sealer) = self.sealer(key) else {
            return Ok(None);
        };
        let random = self.random.as_ref().ok_or(Error::Random)?;
        sealer.seal(random, key, plain).map(Some)
    }

    /// Decrypts a stored value with whichever key encrypted it.
    pub fn open<'a>(&self, key: &str, value: &'a [u8]) -> Result<Cow<'a, [u8]>, Error> {
        let Some(id) = id_of(value) else {
            return Ok(Cow::Borrowed(value));
        };
        let mut known = false;
        for one in self.all().filter(|one| value.starts_with(&one.prefix)) {
            known = true;
            if let Some(plain) = one.open(key, value) {
                return Ok(Cow::Owned(plain));
            }
        }
        match known {
            true => Err(Error::Open),
            false => Err(Error::UnknownKey { id }),
        }
    }

    /// Whether a stored value is already encrypted (or left plain) as it would be if written now.
    pub fn is_current(&self, key: &str, value: &[u8]) -> bool {
        match self.sealer(key) {
            Some(sealer) => sealer.has_sealed(value),
            None => id_of(value).is_none(),
        }
    }

    pub(crate) fn all(&self) -> impl Iterator<Item = &Key> {
        self.own.keys().iter().chain(self.rules.keys())
    }

    /// The index in `all()` of the key that encrypted a value.
    pub(crate) fn position(&self, value: &[u8]) -> Option<usize> {
        self.all().position(|one| value.starts_with(&one.prefix))
    }

    /// Whether `key` encrypts new values of any resource.
    pub(crate) fn is_active(&self, key: &Key) -> bool {
        let first = |rule: &configuration::Rule| {
            let keys = rule.providers.first().and_then(Option::as_ref);
            keys.and_then(|keys| keys.first())
                .is_some_and(|first| first.prefix == key.prefix)
        };
        let own = self.own.first();
        own.is_some_and(|own| own.prefix == key.prefix) || self.rules.0.iter().any(first)
    }
}

/// The name and provider of the key that encrypted a value.
pub(crate) fn id_of(value: &[u8]) -> Option<String> {
    let kinds = [
        Kind::Own,
        Kind::AesCbc,
        Kind::AesGcm,
        Kind::SecretBox,
        Kind::Kms,
    ];
    let found = kinds.into_iter().find_map(|kind| {
        let rest = value.strip_prefix(kind.prefix().as_bytes())?;
        let name = rest.split(|byte| *byte == b':').next()?;
        Some(format!(
            "{:?} ({})",
            String::from_utf8_lossy(name),
            kind.title()
        ))
    });
    // Values encrypted by upstream's other providers are not plaintext either.
    found.or_else(|| {
        let rest = value.strip_prefix(b"k8s:enc:")?;
        let mut parts = rest.split(|byte| *byte == b':');
        let kind = String::from_utf8_lossy(parts.next()?);
        Some(format!("of provider {kind}"))
    })
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use super::*;

    const SECRET: &str = "/registry/core/secrets/default/a";
    const MAP: &str = "/registry/core/configmaps/default/a";

    fn rules(resources: &str) -> Rules {
        Rules::parse(&format!(
            "{{kind: EncryptionConfiguration, apiVersion: apiserver.config.k8s.io/v1, resources: {resources}}}"
        ))
        .unwrap()
    }

    fn keys(own: &[&str], resources: &str) -> Keys {
        let own = own.iter().map(|name| {
            let secret = ring::digest::digest(&ring::digest::SHA256, name.as_bytes());
            Key::new(Kind::Own, name, secret.as_ref()).unwrap()
        });
        let rules = match resources {
            "" => Rules::default(),
            some => rules(some),
        };
        Keys::new(Keyring::of(own.collect()), rules)
    }

    const CBC: &str = "{aescbc: {keys: [{name: one, secret: MDEyMzQ1Njc4OWFiY2RlZg==}]}}";
    const BOX: &str =
        "{secretbox: {keys: [{name: two, secret: MDEyMzQ1Njc4OWFiY2RlZjAxMjM0NTY3ODlhYmNkZWY=}]}}";

    #[test]
    fn secrets_are_sealed_and_nothing_else_until_rules_say_so() {
        let plain = keys(&["x"], "");
        assert!(plain.seal(MAP, b"{}").unwrap().is_none());
        let sealed = plain.seal(SECRET, b"{}").unwrap().unwrap();
        assert!(sealed.starts_with(b"sampan:enc:v1:x:"));
        assert!(plain.is_current(SECRET, &sealed));
        assert_eq!(&*plain.open(SECRET, &sealed).unwrap(), b"{}");
        assert!(matches!(plain.open(MAP, &sealed), Err(Error::Open)));

        let all = keys(
            &["x"],
            &format!("[{{resources: ['*.*'], providers: [{CBC}, {{identity: {{}}}}]}}]"),
        );
        assert!(!all.is_current(SECRET, &sealed) && !all.is_current(MAP, b"{}"));
        assert_eq!(&*all.open(SECRET, &sealed).unwrap(), b"{}");
        let map = all.seal(MAP, b"{}").unwrap().unwrap();
        assert!(map.starts_with(b"k8s:enc:aescbc:v1:one:"));

        // After a new provider is put first, values encrypted by the previous one stay readable.
        let next = keys(
            &["x"],
            &format!("[{{resources: [configmaps], providers: [{BOX}, {CBC}]}}]"),
        );
        assert!(!next.is_current(MAP, &map) && next.is_current(SECRET, &sealed));
        assert_eq!(&*next.open(MAP, &map).unwrap(), b"{}");

        let none = keys(
            &["x"],
            "[{resources: [secrets], providers: [{identity: {}}]}]",
        );
        assert!(none.seal(SECRET, b"{}").unwrap().is_none());
        assert!(!none.is_current(SECRET, &sealed) && none.is_current(SECRET, b"{}"));
    }

    #[test]
    fn a_key_that_is_missing_is_named() {
        let told = |value: &[u8]| {
            keys(&["x"], "")
                .open(SECRET, value)
                .unwrap_err()
                .to_string()
        };
        assert_eq!(
            told(b"sampan:enc:v1:y:abc"),
            "the value is encrypted with key \"y\" (AES-GCM), which is not configured"
        );
        assert_eq!(
            told(b"k8s:enc:aescbc:v1:one:abc"),
            "the value is encrypted with key \"one\" (AES-CBC), which is not configured"
        );
        assert!(told(b"k8s:enc:kms:v2:one:abc").contains("key \"one\" (KMS)"));
        assert!(told(b"k8s:enc:kms:v1:one:abc").contains("key of provider kms"));
        assert!(matches!(
            Keys::default().open(SECRET, b"sampan:enc:v1:x:abc"),
            Err(Error::UnknownKey { .. })
        ));
    }

    #[test]
    fn places_read_as_they_are_written() {
        for text in ["secrets", "deployments.apps", "*.apps", "*.", "*.*"] {
            assert_eq!(ResourcePattern::parse(text).to_string(), text);
        }
        assert_eq!(
            resource_of("/registry/apps/deployments/a/b"),
            ("apps", "deployments")
        );
        assert_eq!(resource_of("/registry/core/nodes/a"), ("", "nodes"));
    }
}
