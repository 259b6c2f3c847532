//! Non-blocking, in-memory access to live objects for authentication and authorization.

use std::sync::Arc;

use bytes::Bytes;

/// A change to one object. `old` and `new` are JSON in the storage version, with `kind` and `apiVersion`.
#[derive(Debug, Clone)]
pub struct ObjectChange {
    /// Empty for cluster-scoped objects.
    pub namespace: String,
    pub name: String,
    pub old: Option<Bytes>,
    /// `None`: it was deleted.
    pub new: Option<Bytes>,
}

/// Called in commit order, before the writer gets its response. Must be fast and must not write.
pub type ChangeHandler = Arc<dyn Fn(&ObjectChange) + Send + Sync>;

/// Implemented by the registry's cache.
pub trait ObjectSource: Send + Sync + 'static {
    /// The object as it is now; `namespace` is empty for cluster-scoped resources.
    fn object(&self, group: &str, resource: &str, namespace: &str, name: &str) -> Option<Bytes>;

    /// Replays existing objects as changes without `old`, then reports every later change, with no gap in between.
    fn subscribe(&self, group: &str, resource: &str, handler: ChangeHandler);
}
