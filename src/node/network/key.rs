//! The node's WireGuard key, in a file that only root can read.

use std::fmt;
use std::path::Path;

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use sampan_netlink::wireguard::Key;
use sampan_pki::files;

#[derive(Clone, PartialEq, Eq)]
pub struct PrivateKey(Key);

impl PrivateKey {
    /// A missing or damaged key is replaced: the other nodes learn the new one from the Node.
    pub fn load_or_create(path: &Path) -> Result<Self, sampan_pki::Error> {
        let stored = files::read_private(path).ok().flatten();
        let stored = stored.and_then(|text| STANDARD.decode(text.trim()).ok()?.try_into().ok());
        if let Some(key) = stored {
            return Ok(Self(key));
        }
        let key: Key = rand::random();
        path.parent().map_or(Ok(()), files::create_private_dir)?;
        let text = format!("{}\n", STANDARD.encode(key));
        files::write_atomic(path, text.as_bytes(), files::PRIVATE)?;
        Ok(Self(key))
    }

    pub(crate) fn bytes(&self) -> &Key {
        &self.0
    }

    /// In base64.
    pub(crate) fn public(&self) -> String {
        let base = x25519_dalek::X25519_BASEPOINT_BYTES;
        STANDARD.encode(x25519_dalek::x25519(self.0, base))
    }
}

impl fmt::Debug for PrivateKey {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "PrivateKey(of {})", self.public())
    }
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use std::os::unix::fs::PermissionsExt;

    use super::*;

    #[test]
    fn the_key_is_private_and_stays() {
        let path = crate::tests::lab::scratch("key").join("network/wireguard.key");
        let key = PrivateKey::load_or_create(&path).unwrap();
        assert_eq!(path.metadata().unwrap().permissions().mode() & 0o777, 0o600);
        assert_eq!(PrivateKey::load_or_create(&path).unwrap(), key);
        std::fs::write(&path, "torn").unwrap();
        assert_ne!(PrivateKey::load_or_create(&path).unwrap(), key);
    }
}
