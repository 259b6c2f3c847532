//! Loads the keys, certificates and tokens of a backup as a starting server would, and names those that fail.

use std::collections::BTreeMap;
use std::fmt;
use std::path::{Path, PathBuf};

use sampan_apiserver::encryption::Keys;
use sampan_cluster::backup::{CONFIG, DATA};
use sampan_pki::rotation::{self, Phase, Rotation};
use sampan_pki::{Authority, CertificateInfo, JoinToken, PrivateKey};
use sampan_store::sqlite::Snapshot;
use sampan_util::encoding;

pub(super) const ENCRYPTION_KEYS: &str = "data/server/cred/encryption-keys";
pub(super) const NODE_NAME_KEY: &str = "data/server/tls/node-name.key";
/// It records the node's name.
pub(super) const KUBELET_CERTIFICATE: &str = "data/agent/tls/serving-kubelet.crt";
pub(super) const ARGUMENTS: &str = "config/etc/sampan/arguments";
const TOKEN: &str = "data/server/token";
/// A server writes it at each start, and it tells a token that is cut from one that the owner has edited.
const TOKEN_COPY: &str = "data/server/token.copy";
const TLS: &str = "data/server/tls";
/// Each CA, and whether every release has it.
const AUTHORITIES: [(&str, bool); 5] = [
    (rotation::SERVER_CA, true),
    (rotation::CLIENT_CA, true),
    (rotation::KUBELET_CA, false),
    (rotation::REQUEST_HEADER_CA, false),
    (rotation::PEER_CA, false),
];
/// Certificates with their keys, which a server issues again. Without extensions.
const LEAVES: [&str; 5] = [
    "data/server/tls/client-admin",
    "data/server/tls/client-auth-proxy",
    "data/server/tls/client-kube-apiserver",
    "data/server/tls/serving-kube-apiserver",
    "data/agent/tls/serving-kubelet",
];

/// A file of a backup that does not load.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Damage {
    /// Its name in the backup.
    pub file: PathBuf,
    pub reason: String,
}

impl Damage {
    pub(super) fn new(file: impl Into<PathBuf>, reason: impl ToString) -> Self {
        Self {
            file: file.into(),
            reason: reason.to_string(),
        }
    }

    /// Whether a server rebuilds the file, so that nothing is lost.
    pub(super) fn is_derived(&self) -> bool {
        let stem = self.file.with_extension("");
        self.file == Path::new(TOKEN_COPY) || LEAVES.iter().any(|leaf| stem == Path::new(leaf))
    }

    /// Whether the cluster is lost without the file. An owner can replace the token, the options and the claim to the node's name.
    pub(super) fn is_fatal(&self) -> bool {
        let replaceable = [TOKEN, ARGUMENTS, NODE_NAME_KEY].map(Path::new);
        !self.is_derived() && !replaceable.contains(&self.file.as_path())
    }

    pub(super) fn list<'a>(all: impl IntoIterator<Item = &'a Self>) -> String {
        Vec::from_iter(all.into_iter().map(Self::to_string)).join("; ")
    }
}

impl fmt::Display for Damage {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        let path = match self.file.strip_prefix(CONFIG) {
            Ok(outside) => &Path::new("/").join(outside),
            Err(_) => self.file.strip_prefix(DATA).unwrap_or(&self.file),
        };
        write!(out, "{} ({})", path.display(), self.reason)
    }
}

/// The names in a backup of all files that [`find_damage`] loads.
pub(super) fn names() -> impl Iterator<Item = PathBuf> {
    let authorities = AUTHORITIES.map(|(name, _)| Path::new(TLS).join(name));
    let pairs = authorities.into_iter().chain(LEAVES.map(PathBuf::from));
    let single = [rotation::FILE, rotation::SERVICE_KEY].map(|name| Path::new(TLS).join(name));
    pairs
        .flat_map(|stem| ["crt", "key"].map(|extension| stem.with_extension(extension)))
        .chain(single)
        .chain([ENCRYPTION_KEYS, NODE_NAME_KEY, TOKEN, TOKEN_COPY].map(PathBuf::from))
}

/// `files` has the content of those [`names`] that exist.
pub(super) fn find_damage(files: &BTreeMap<PathBuf, &[u8]>) -> Vec<Damage> {
    let mut check = Check {
        files,
        damage: Vec::new(),
    };
    let tls = Path::new(TLS);
    let rotation = check.load(&tls.join(rotation::FILE), false, Rotation::decode);

    // During a rotation a server writes these files from its record, which holds them all.
    if rotation.is_none_or(|record| record.stage.phase == Phase::Done) {
        for (name, is_required) in AUTHORITIES {
            check.authority(&tls.join(name), is_required);
        }
        check.load(&tls.join(rotation::SERVICE_KEY), true, PrivateKey::from_pem);
    }
    for leaf in LEAVES.map(Path::new) {
        check.load(
            &leaf.with_extension("crt"),
            false,
            CertificateInfo::from_pem,
        );
        check.load(&leaf.with_extension("key"), false, PrivateKey::from_pem);
    }
    check.load(NODE_NAME_KEY.as_ref(), false, PrivateKey::from_pem);
    let copy = files
        .get(Path::new(TOKEN_COPY))
        .and_then(|bytes| str::from_utf8(bytes).ok())
        .filter(|text| text.ends_with('\n'))
        .and_then(|text| JoinToken::parse(text).ok());
    check.load(TOKEN.as_ref(), true, |text| {
        parse_token(text, copy.as_ref())
    });
    check.damage
}

/// A server ends the file with a newline, so one that has it is whole.
fn parse_token(text: &str, copy: Option<&JoinToken>) -> Result<JoinToken, &'static str> {
    JoinToken::parse(text)
        .ok()
        .filter(|token| !text.contains('\0') && (text.ends_with('\n') || !may_be_cut(token, copy)))
        .ok_or("it is empty or cut off")
}

/// Whether a token may be the start of one that a server wrote, which begins with the CA's hash.
fn may_be_cut(token: &JoinToken, copy: Option<&JoinToken>) -> bool {
    let password = token.password.as_str();
    if token.authority_hash.is_some() {
        return copy
            .is_none_or(|copy| copy.password != password && copy.password.starts_with(password));
    }
    let is_hash = |hash: &str| {
        hash.bytes()
            .all(|byte| byte.is_ascii_hexdigit() || byte == b':')
    };
    "K10".starts_with(password) || password.strip_prefix("K10").is_some_and(is_hash)
}

struct Check<'a> {
    files: &'a BTreeMap<PathBuf, &'a [u8]>,
    damage: Vec<Damage>,
}

impl Check<'_> {
    fn load<T, E: fmt::Display>(
        &mut self,
        name: &Path,
        is_required: bool,
        parse: impl FnOnce(&str) -> Result<T, E>,
    ) -> Option<T> {
        let loaded = match self.files.get(name).map(|bytes| encoding::utf8(bytes)) {
            None if !is_required => return None,
            None => Err("it is missing".to_owned()),
            Some(None) => Err("it is not text".to_owned()),
            Some(Some(text)) => parse(text).map_err(|error| error.to_string()),
        };
        loaded
            .map_err(|reason| self.damage.push(Damage::new(name, reason)))
            .ok()
    }

    fn authority(&mut self, stem: &Path, is_required: bool) {
        let certificate_name = stem.with_extension("crt");
        let key_name = stem.with_extension("key");
        let is_required = is_required
            || self.files.contains_key(&certificate_name)
            || self.files.contains_key(&key_name);

        let certificate = self.load(&certificate_name, is_required, |text| {
            CertificateInfo::from_pem(text).map(|_| text.to_owned())
        });
        let key = self.load(&key_name, is_required, PrivateKey::from_pem);
        if let Some((certificate, key)) = certificate.zip(key)
            && Authority::load(&certificate, key.pem()).is_err()
        {
            let damage = [certificate_name, key_name]
                .map(|name| Damage::new(name, "the CA's certificate and key do not match"));
            self.damage.extend(damage);
        }
    }
}

/// How many objects are encrypted.
#[derive(Debug, Default)]
pub(super) struct Encrypted {
    pub(super) decrypted: u64,
    /// With keys that the backup does not have.
    pub(super) foreign: u64,
}

/// Decrypts every object. `has_configuration` says whether `keys` include those of an EncryptionConfiguration.
pub(super) fn decrypt_all(
    snapshot: &Snapshot,
    keys: &Keys,
    has_configuration: bool,
    server_dir: &Path,
) -> anyhow::Result<Encrypted> {
    let bears_loss =
        sampan_util::disk::exists(&server_dir.join("cred/start-without-lost-objects"))?;
    let mut counts = Encrypted::default();
    snapshot.scan(|record| {
        let value = &record.value;
        let is_foreign = value.starts_with(b"k8s:enc:kms:")
            || (value.starts_with(b"k8s:enc:") && !has_configuration);
        if is_foreign {
            counts.foreign += 1;
        } else if !value.starts_with(b"{") {
            match keys.open(&record.key, value) {
                Ok(_) => counts.decrypted += 1,
                Err(_) if bears_loss => counts.foreign += 1,
                Err(error) => anyhow::bail!("cannot decrypt {}: {error}", record.key),
            }
        }
        Ok(())
    })?;
    Ok(counts)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_token_that_is_cut_anywhere_is_damaged_and_an_edited_one_is_not() {
        let token = JoinToken::new("ca", "server", "password");
        let whole = token.format();
        for length in 0..whole.len() {
            for copy in [None, Some(&token)] {
                assert!(parse_token(&whole[..length], copy).is_err(), "{length}");
            }
        }

        let edited = JoinToken::new("ca", "server", "other").format();
        for text in [whole.as_str(), edited.as_str(), "other", "K10abcdef\n"] {
            assert!(parse_token(text, Some(&token)).is_ok(), "{text}");
        }
    }
}
