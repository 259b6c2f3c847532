//! One state of one object, shared by all informers of a process.
//!
//! The API server hands the same bytes to each informer in its process, so their address identifies the state. Its
//! metadata is then parsed and held once, and a change is decoded once for all who react to it.

use std::any::{Any, TypeId};
use std::collections::HashMap;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, LazyLock, Weak};

use bytes::Bytes;
use parking_lot::Mutex;
use sampan_api::selector::LabelSet;
use sampan_util::memory::Shrink as _;

use super::decoded::DecodedObjects;
use super::meta::Meta;
use crate::client::Resource;

/// A decoded object of a cache's kind.
pub(crate) type Object = Arc<dyn Any + Send + Sync>;

/// The entries of one Rust type in this process.
pub(crate) struct Kind {
    pub(crate) name: &'static str,
    pub(crate) plural: &'static str,
    from_json: fn(&str) -> serde_json::Result<Object>,
    /// An entry holds its bytes, so no other object can have their address while it exists.
    by_address: Mutex<HashMap<usize, Weak<Entry>>>,
    next_number: AtomicU64,
    decoded: Arc<DecodedObjects>,
}

static KINDS: LazyLock<Mutex<HashMap<TypeId, Arc<Kind>>>> = LazyLock::new(Mutex::default);

impl Kind {
    pub(crate) fn of<K: Resource>() -> Arc<Self> {
        let from_json = |text: &str| Ok(Arc::new(K::from_json(text)?) as Object);
        Self::find_or_add(TypeId::of::<K>(), K::KIND, K::URL_PATH_SEGMENT, from_json)
    }

    fn find_or_add(
        type_id: TypeId,
        name: &'static str,
        plural: &'static str,
        from_json: fn(&str) -> serde_json::Result<Object>,
    ) -> Arc<Self> {
        let new = || {
            Arc::new(Self {
                name,
                plural,
                from_json,
                by_address: Mutex::default(),
                next_number: AtomicU64::new(0),
                decoded: Arc::default(),
            })
        };
        Arc::clone(KINDS.lock().entry(type_id).or_insert_with(new))
    }

    /// The entry for these bytes, which another informer may have made already.
    pub(super) fn entry(self: &Arc<Self>, object: Bytes) -> serde_json::Result<Arc<Entry>> {
        let address = object.as_ptr().addr();
        let known = self.by_address.lock().get(&address).and_then(Weak::upgrade);
        if let Some(known) = known.filter(|known| known.object.len() == object.len()) {
            return Ok(known);
        }

        let entry = Arc::new(Entry {
            meta: Meta::parse(&object)?,
            object,
            number: self.next_number.fetch_add(1, Ordering::Relaxed),
            kind: Arc::clone(self),
        });
        let mut by_address = self.by_address.lock();
        let place = by_address.entry(address).or_default();
        // Another thread may have parsed the same bytes meanwhile.
        let rival = place.upgrade();
        if rival.is_none() {
            *place = Arc::downgrade(&entry);
        }
        // Dropping an entry takes the lock.
        drop(by_address);
        Ok(rival
            .filter(|rival| rival.object.len() == entry.object.len())
            .unwrap_or(entry))
    }
}

pub(crate) struct Entry {
    object: Bytes,
    pub(crate) meta: Meta,
    /// Unique among the entries of its kind.
    number: u64,
    kind: Arc<Kind>,
}

impl Entry {
    pub(crate) fn object(&self) -> &Bytes {
        &self.object
    }

    pub(crate) fn labels(&self) -> &LabelSet {
        &self.meta.labels
    }

    /// `None` for an object that does not fit the type, which is logged.
    pub(crate) fn decode(&self) -> Option<Object> {
        if let Some(object) = self.kind.decoded.get(self.number) {
            return Some(object);
        }
        match self.meta.decode(&self.object, self.kind.from_json) {
            Ok(object) => {
                self.kind
                    .decoded
                    .put(self.number, self.object.len(), &object);
                Some(object)
            }
            Err(error) => {
                let (kind, object) = (self.kind.name, &self.meta.key);
                tracing::error!(kind, %object, %error, "cannot decode a cached object");
                None
            }
        }
    }
}

impl Drop for Entry {
    fn drop(&mut self) {
        self.kind.decoded.forget(self.number);

        let address = self.object.as_ptr().addr();
        let mut by_address = self.kind.by_address.lock();
        if by_address
            .get(&address)
            .is_some_and(|entry| entry.strong_count() == 0)
        {
            by_address.remove(&address);
            by_address.shrink_if_sparse();
        }
    }
}
