//! Encodes and encrypts objects for the store.

use std::sync::Arc;

use bytes::Bytes;
use parking_lot::RwLock;
use sampan_store::{Attachment, Key};
use serde_json::Value;
use tokio::sync::watch;
use tokio_util::sync::{CancellationToken, DropGuard};

use super::object::{Field, Selectable, encode};
use crate::encryption::{self, Keys};

/// Data that the writer has already computed, passed on to spare the cache the work.
pub struct Prepared {
    /// The encoded object before encryption.
    pub plain: Bytes,
    pub selectable: Selectable,
}

/// Encodes objects, and encrypts those that have a key configured.
pub struct StorageCodec {
    keys: RwLock<Arc<KeysInUse>>,
    lost: watch::Sender<Option<MissingKeyError>>,
}

/// The keys, with a token that is cancelled once no write uses them any more.
pub struct KeysInUse {
    pub keys: Keys,
    released: CancellationToken,
    _guard: DropGuard,
}

impl From<Keys> for KeysInUse {
    fn from(keys: Keys) -> Self {
        let released = CancellationToken::new();
        Self {
            keys,
            _guard: released.clone().drop_guard(),
            released,
        }
    }
}

/// Objects that could not be decrypted while the store was read.
#[derive(Debug, Clone, thiserror::Error)]
#[error(
    "{key} and {others} other objects cannot be read: {why}. Restore the key (in server/cred/encryption-keys under the data directory, or in the encryption-provider-config file); nothing was changed. If the key is lost for good, create an empty file server/cred/start-without-lost-objects to start without these objects"
)]
pub struct MissingKeyError {
    pub key: Key,
    pub others: usize,
    pub why: String,
}

/// A value ready to be committed.
pub struct Sealed {
    pub value: Bytes,
    /// The encoded object before encryption.
    pub plain: Bytes,
    pub attachment: Attachment,
    /// Held until the commit completes, so that a key is not removed while a write still uses it.
    pub keys: Arc<KeysInUse>,
}

impl StorageCodec {
    pub fn new(keys: impl Into<Keys>) -> Self {
        Self {
            keys: RwLock::new(Arc::new(keys.into().into())),
            lost: watch::Sender::default(),
        }
    }

    pub fn keys(&self) -> Arc<KeysInUse> {
        self.keys.read().clone()
    }

    /// Switches the keys. The returned future completes when no write uses the old ones any more.
    pub fn change(&self, keys: Keys) -> impl Future<Output = ()> + use<> {
        let mut current = self.keys.write();
        let old = std::mem::replace(&mut *current, Arc::new(keys.into()));
        let released = old.released.clone();
        released.cancelled_owned()
    }

    pub fn seal(&self, fields: &[Field], key: &Key, object: &Value) -> Result<Sealed, Error> {
        let plain = Bytes::from(encode(object)?);
        let selectable = Selectable::of_value(object, fields);
        let keys = self.keys();
        let sealed = keys.keys.seal(key, &plain)?;
        Ok(Sealed {
            value: sealed.map_or_else(|| plain.clone(), Bytes::from),
            plain: plain.clone(),
            attachment: Arc::new(Prepared { plain, selectable }),
            keys,
        })
    }

    /// The attachment that carries a deleted object's last state.
    pub fn plain(&self, object: &Value) -> Result<Attachment, Error> {
        Ok(Arc::new(Prepared {
            plain: Bytes::from(encode(object)?),
            selectable: Selectable::default(),
        }))
    }

    /// Decrypts a stored value.
    pub fn open<'a>(
        &self,
        key: &str,
        value: &'a [u8],
    ) -> Result<std::borrow::Cow<'a, [u8]>, Error> {
        Ok(self.keys().keys.open(key, value)?)
    }

    /// Records an object that could not be read from the store.
    pub fn report(&self, key: &Key, error: &Error) {
        tracing::error!(%key, %error, "failed to decrypt a stored object");
        // The store detects disk corruption, so a decryption error means a missing key.
        let Error::Encryption(_) = error else {
            return;
        };
        self.lost.send_modify(|lost| match lost {
            Some(lost) => lost.others += 1,
            None => {
                *lost = Some(MissingKeyError {
                    key: key.clone(),
                    others: 0,
                    why: error.to_string(),
                });
            }
        });
    }

    /// Ready once [`StorageCodec::check_complete`] fails.
    pub async fn incomplete(&self) {
        let mut lost = self.lost.subscribe();
        // The sender lives as long as `self`.
        let _ = lost
            .wait_for(|lost| lost.is_some() && !self.keys().keys.tolerates_key_loss())
            .await;
    }

    /// Fails if any object lacks its key: lists would be incomplete, and the garbage collector would delete its
    /// dependents.
    pub fn check_complete(&self) -> Result<(), MissingKeyError> {
        let lost = self.lost.borrow().clone();
        lost.filter(|_| !self.keys().keys.tolerates_key_loss())
            .map_or(Ok(()), Err)
    }
}

#[derive(Debug, thiserror::Error)]
pub enum Error {
    #[error("cannot encode the object: {0}")]
    Encode(#[from] serde_json::Error),
    #[error(transparent)]
    Encryption(#[from] encryption::Error),
}
