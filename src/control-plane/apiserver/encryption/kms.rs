//! The KMS v2 provider: the plugin encrypts a seed, from which each value's key is derived.
//!
//! Values use upstream's storage format. The plugin is called when a seed is first seen, and polled for key changes
//! ([`plugin`]).

use std::path::PathBuf;
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use parking_lot::Mutex;
use prost::Message as _;
use ring::aead::{AES_256_GCM, LessSafeKey, UnboundKey};
use ring::hkdf::{HKDF_SHA256, Prk};
use ring::rand::SystemRandom;
use sampan_util::lru::Lru;

use super::cipher::{Cipher, KeyringCipher, Kind, fresh};
use wire::{EncryptedObject, SEED};

mod plugin;
mod wire;

#[cfg(test)]
mod tests;

use plugin::Plugin;

/// The length of the random HKDF info that precedes each value and makes its key unique.
const INFO: usize = 32;
/// Capacity of the seed cache. A cluster has one seed per key and server start.
const MAX_SEEDS: usize = 4096;

pub(super) struct Kms {
    name: String,
    socket: PathBuf,
    timeout: Duration,
    /// Started on first use, so that validating a configuration does not contact the plugin.
    plugin: OnceLock<Result<Plugin, String>>,
    /// Decrypted seeds, by the encoded header of their values.
    opened: Mutex<Lru<Vec<u8>, Arc<Vec<u8>>>>,
}

impl Kms {
    pub(super) fn new(name: &str, socket: PathBuf, patience: Duration) -> Self {
        Self {
            name: name.to_owned(),
            socket,
            timeout: patience,
            plugin: OnceLock::new(),
            opened: Mutex::new(Lru::new(MAX_SEEDS)),
        }
    }

    fn plugin(&self) -> Result<&Plugin, String> {
        let start = || {
            let started = Plugin::start(&self.name, self.socket.clone(), self.timeout);
            started.map_err(|error| error.to_string())
        };
        self.plugin
            .get_or_init(start)
            .as_ref()
            .map_err(Clone::clone)
    }

    fn keep(&self, header: Vec<u8>, secret: Arc<Vec<u8>>) {
        let mut all = self.opened.lock();
        all.insert(header, secret);
    }

    /// The seed or key of values with this header.
    fn secret(&self, header: EncryptedObject) -> Result<Arc<Vec<u8>>, String> {
        let encoded = header.encode_to_vec();
        let mut known = self.opened.lock();
        if let Some(secret) = known.get(&encoded) {
            return Ok(Arc::clone(secret));
        }
        drop(known);
        let secret = Arc::new(self.plugin()?.open(header)?);
        self.keep(encoded, Arc::clone(&secret));
        Ok(secret)
    }

    fn try_seal(
        &self,
        random: &SystemRandom,
        context: &[u8],
        plain: &[u8],
    ) -> Result<Vec<u8>, String> {
        let current = self.plugin()?.current()?;
        let failed = || "the system's random number generator failed".to_owned();
        let info = fresh::<INFO>(random).ok_or_else(failed)?;
        let key = derive(&current.seed, &info).ok_or_else(failed)?;
        let sealed = key.seal(random, context, plain).ok_or_else(failed)?;
        let mut object = current.header;
        object.data = [&info[..], &sealed].concat();
        Ok(object.encode_to_vec())
    }

    fn try_open(&self, context: &[u8], sealed: &[u8]) -> Result<Option<Vec<u8>>, String> {
        let mut object = EncryptedObject::decode(sealed).map_err(|error| error.to_string())?;
        object.check()?;
        let data = std::mem::take(&mut object.data);
        let is_seed = object.source_type == SEED;
        let secret = self.secret(object)?;
        if !is_seed {
            let key = Kind::AesGcm.cipher(&secret);
            return Ok(key.and_then(|key| key.open(context, &data)));
        }
        let parts = data.split_first_chunk::<INFO>();
        Ok(parts.and_then(|(info, sealed)| derive(&secret, info)?.open(context, sealed)))
    }
}

/// Derives the key of one value.
fn derive(seed: &[u8], info: &[u8]) -> Option<KeyringCipher> {
    let seed = Prk::new_less_safe(HKDF_SHA256, seed);
    let info = [info];
    let key = seed.expand(&info, &AES_256_GCM).ok()?;
    Some(KeyringCipher(LessSafeKey::new(UnboundKey::from(key))))
}

impl Cipher for Arc<Kms> {
    fn seal(&self, random: &SystemRandom, context: &[u8], plain: &[u8]) -> Option<Vec<u8>> {
        let sealed = self.try_seal(random, context, plain);
        let told = |why: &String| {
            tracing::error!(provider = self.name, why, "KMS plugin failed to encrypt");
        };
        sealed.inspect_err(told).ok()
    }

    fn open(&self, context: &[u8], sealed: &[u8]) -> Option<Vec<u8>> {
        let told = |why: &String| {
            tracing::error!(provider = self.name, why, "KMS plugin failed to decrypt");
        };
        let opened = self.try_open(context, sealed);
        opened.inspect_err(told).ok().flatten()
    }

    fn is_current(&self, sealed: &[u8]) -> bool {
        let key = self.plugin().ok().and_then(Plugin::key_id);
        let object = EncryptedObject::decode(sealed);
        // If the plugin's key ID is unknown, rewriting the value would gain nothing.
        key.is_none_or(|key| object.is_ok_and(|object| object.key_id == key))
    }
}
