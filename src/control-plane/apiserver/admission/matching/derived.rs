//! A cache of values derived from API objects, rebuilt once per change: compiled policies, parsed webhooks.

use std::collections::BTreeMap;
use std::sync::Arc;

use parking_lot::RwLock;
use serde_json::Value;

use crate::auth::{ObjectChange, ObjectSource as _};
use crate::registry::server::Core;

type DerivedMap<T> = Arc<BTreeMap<String, Arc<T>>>;

/// The derived values for all objects of one resource, by name. A read costs one uncontended lock, regardless of size.
pub struct DerivedCache<T>(RwLock<DerivedMap<T>>);

impl<T: Send + Sync + 'static> DerivedCache<T> {
    /// Subscribes to a resource. `make` runs before the object's writer gets its response, so it must defer expensive
    /// work to first use.
    pub fn new(core: &Core, group: &str, plural: &str, make: fn(&Value) -> T) -> Arc<Self> {
        let all = Arc::new(Self(RwLock::default()));
        let weak = Arc::downgrade(&all);
        let handler = move |change: &ObjectChange| {
            if let Some(all) = weak.upgrade() {
                all.changed(change, make);
            }
        };
        core.subscribe(group, plural, Arc::new(handler));
        all
    }

    /// The current values, ordered by name.
    pub fn snapshot(&self) -> DerivedMap<T> {
        self.0.read().clone()
    }

    fn changed(&self, change: &ObjectChange, make: fn(&Value) -> T) {
        let new = change.new.as_ref();
        let made = new
            .and_then(|bytes| serde_json::from_slice(bytes).ok())
            .map(|object| Arc::new(make(&object)));
        let mut slot = self.0.write();
        let mut all = BTreeMap::clone(&slot);
        match made {
            Some(made) => all.insert(change.name.clone(), made),
            None => all.remove(&change.name),
        };
        *slot = Arc::new(all);
    }
}
