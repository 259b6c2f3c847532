//! The schema of a CRD's version: compressed text, which is compiled on first use and dropped again when idle.

use std::sync::{Arc, OnceLock};
use std::time::{Duration, Instant};

use parking_lot::Mutex;
use serde_json::Value;

use super::node::SchemaNode;
use super::rules::Rules;
use super::typed;
use crate::deflated::Deflated;
use crate::schema::SchemaRef;

/// How long a compiled schema or pattern outlives its last use.
const IDLE_TIMEOUT: Duration = Duration::from_secs(5 * 60);

/// Measures idleness from the first sweep after the last use, so that a use reads no clock.
#[derive(Debug, Default)]
pub(super) struct IdleTimer(Option<Instant>);

impl IdleTimer {
    pub(super) fn reset(&mut self) {
        self.0 = None;
    }

    /// Whether the timeout has passed. Starts the timer if it was reset.
    pub(super) fn has_expired(&mut self, now: Instant) -> bool {
        now.duration_since(*self.0.get_or_insert(now)) >= IDLE_TIMEOUT
    }
}

/// An `openAPIV3Schema`.
#[derive(Debug)]
pub struct LazySchema {
    json: Deflated,
    cache: Mutex<Cache>,
}

#[derive(Debug, Default)]
struct Cache {
    /// Filled outside the lock, so that only the requests that need the result wait for it.
    compiled: Arc<OnceLock<Arc<CompiledSchema>>>,
    idle: IdleTimer,
}

/// What a write needs of a schema.
#[derive(Debug)]
pub(super) struct CompiledSchema {
    pub(super) root: SchemaNode,
    pub(super) rules: Option<Rules>,
    typed: Option<SchemaRef>,
}

impl LazySchema {
    pub(super) fn new(schema: &Value) -> Self {
        Self {
            json: Deflated::new(schema.to_string().as_bytes()),
            cache: Mutex::default(),
        }
    }

    /// Parses the schema as it is written in the CRD.
    pub fn to_json(&self) -> Value {
        serde_json::from_slice(&self.json.inflate()).expect("it was parsed as a part of its CRD")
    }

    pub(super) fn compiled(&self) -> Arc<CompiledSchema> {
        let compiled = {
            let mut cache = self.cache.lock();
            cache.idle.reset();
            cache.compiled.clone()
        };
        let compile = || {
            let root = SchemaNode::new(&self.to_json());
            Arc::new(CompiledSchema {
                rules: Rules::of_root(&root),
                typed: typed::of_root(&root),
                root,
            })
        };
        compiled.get_or_init(compile).clone()
    }

    /// The schema for server-side apply; `None` if all fields are preserved.
    pub fn typed(&self) -> Option<SchemaRef> {
        self.compiled().typed.clone()
    }

    pub fn is_compiled(&self) -> bool {
        self.cache.lock().compiled.get().is_some()
    }

    /// Whether a write may take long, because it has to compile the schema or to evaluate CEL rules.
    pub fn is_expensive(&self) -> bool {
        let cache = self.cache.lock();
        let compiled = cache.compiled.get();
        compiled.is_none_or(|compiled| compiled.rules.is_some())
    }

    pub(super) fn drop_if_idle(&self, now: Instant) {
        let mut cache = self.cache.lock();
        if cache.compiled.get().is_some() && cache.idle.has_expired(now) {
            *cache = Cache::default();
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use serde_json::json;

    #[test]
    fn a_schema_stays_compiled_while_it_is_used() {
        let json = json!({"type": "object", "description": "d"});
        let schema = LazySchema::new(&json);
        assert_eq!(schema.to_json(), json);
        assert!(!schema.is_compiled() && schema.is_expensive());

        let start = Instant::now();
        let first = Arc::downgrade(&schema.compiled());
        for period in 0..3 {
            schema.compiled();
            schema.drop_if_idle(start + IDLE_TIMEOUT * period);
            assert!(first.upgrade().is_some() && !schema.is_expensive());
        }

        schema.drop_if_idle(start + IDLE_TIMEOUT * 3);
        assert!(first.upgrade().is_none());
        assert_eq!(schema.compiled().root.text("type"), "object");
    }
}
