//! The node's WireGuard key, in a file that only root can read.

#![cfg_attr(not(test), warn(clippy::disallowed_methods))]

use std::path::Path;
use std::{fmt, io};

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use sampan_netlink::wireguard::Key;
use sampan_pki::files;
use sampan_util::disk;

#[derive(Clone, PartialEq, Eq)]
pub struct PrivateKey(Key);

impl PrivateKey {
    /// A missing or damaged key is replaced: the other nodes learn the new one from the Node. An unreadable one may be intact.
    pub fn load_or_create(path: &Path) -> io::Result<Self> {
        let content = disk::read(path)?;
        let decode = |content: &Vec<u8>| {
            let bytes = STANDARD.decode(content.trim_ascii()).ok()?;
            bytes.try_into().ok()
        };
        let stored = content.as_ref().and_then(decode);
        if content.is_some() && stored.is_none() {
            tracing::warn!(file = %path.display(), "the WireGuard key is damaged; making a new one");
        }
        let key: Key = stored.unwrap_or_else(rand::random);

        // This writes nothing if the content and the mode are right.
        let text = format!("{}\n", STANDARD.encode(key));
        files::write_atomic(path, text.as_bytes(), disk::PRIVATE).map_err(io::Error::other)?;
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
        std::fs::remove_file(&path).unwrap();
        std::os::unix::fs::symlink("unmounted", &path).unwrap();
        PrivateKey::load_or_create(&path).unwrap_err();
        std::fs::write(&path, "torn").unwrap();
        assert_ne!(PrivateKey::load_or_create(&path).unwrap(), key);
    }
}
