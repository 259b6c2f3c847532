//! Expires the objects of volatile resources after their TTL.
//!
//! Each object has one deadline, which every write resets. Deletions are batched.

use std::collections::{BTreeMap, HashMap};
use std::sync::Arc;
use std::time::Duration;

use futures_util::future::join_all;
use sampan_api::{ResourceDef, meta};
use sampan_store::{Change, Class, Expect, Key, Mutation, Revision};
use sampan_util::memory::Shrink as _;
use sampan_util::shutdown::Shutdown;
use serde_json::Value;
use tokio::time::Instant;

use super::cache::Bucket;
use super::object::Object;
use super::server::Core;

/// Objects that expire within 1/60 of the TTL of each other are deleted together.
const TOGETHER: u32 = 60;

/// Deletions in flight at a time; they share a commit.
const BATCH: usize = 256;

/// The retry delay after a failed deletion.
const RETRY: Duration = Duration::from_secs(60);

/// The objects' expiry deadlines.
#[derive(Default)]
struct Queue {
    /// Ordered by deadline; the revision, which is unique, breaks ties.
    by_time: BTreeMap<(Instant, Revision), Key>,
    by_key: HashMap<Key, (Instant, Revision)>,
}

impl Queue {
    fn put(&mut self, key: Key, at: Instant, revision: Revision) {
        self.remove(&key);
        self.by_time.insert((at, revision), key.clone());
        self.by_key.insert(key, (at, revision));
    }

    fn remove(&mut self, key: &str) {
        if let Some(appointment) = self.by_key.remove(key) {
            self.by_time.remove(&appointment);
            self.by_key.shrink_if_sparse();
        }
    }

    fn next(&self) -> Option<Instant> {
        self.by_time.first_key_value().map(|((at, _), _)| *at)
    }

    /// Pops the most overdue object.
    fn pop_due(&mut self, now: Instant) -> Option<(Key, Revision)> {
        let entry = self.by_time.first_entry()?;
        if entry.key().0 > now {
            return None;
        }
        let ((_, revision), key) = entry.remove_entry();
        self.by_key.remove(&key);
        self.by_key.shrink_if_sparse();
        Some((key, revision))
    }
}

/// Removes the objects of `def` when `ttl` has passed since they were last written.
pub async fn run(core: Arc<Core>, def: Arc<ResourceDef>, ttl: Duration, shutdown: Shutdown) {
    let bucket = core.cache.bucket(&def);
    let mut changes = bucket.subscribe();
    let (mut queue, mut position) = existing(&core, &bucket, ttl);
    loop {
        changes.borrow_and_update();
        position = follow(&core, &bucket, position, ttl, &mut queue);
        if core.is_leader() {
            expire(&core, &bucket, &mut queue).await;
        }
        let due = queue.next().map(|at| at + ttl / TOGETHER);
        let expiry = async {
            tokio::time::sleep_until(due.unwrap_or_else(Instant::now)).await;
            core.wait_until_leader(&shutdown).await
        };
        tokio::select! {
            () = shutdown.wait() => return,
            // Process changes at once, because the time of a write is not stored.
            changed = changes.changed() => if changed.is_err() { return },
            _ = expiry, if due.is_some() => {}
        }
    }
}

/// Queues the existing objects, with deadlines derived from their timestamps.
fn existing(core: &Core, bucket: &Bucket, ttl: Duration) -> (Queue, Revision) {
    let snapshot = core.cache.snapshot(bucket);
    let (now, clock) = (Instant::now(), core.now());
    let mut queue = Queue::default();
    for object in snapshot.map.under(bucket.prefix()) {
        let age = last_written(object).and_then(|at| Duration::try_from(clock - at).ok());
        let left = ttl.saturating_sub(age.unwrap_or_default());
        queue.put(object.key.clone(), now + left, object.revision);
    }
    (queue, snapshot.revision)
}

fn last_written(object: &Object) -> Option<jiff::Timestamp> {
    let tree: Value = serde_json::from_slice(&object.bytes()).ok()?;
    [
        &["lastTimestamp"][..],
        &["series", "lastObservedTime"],
        &["eventTime"],
        &["metadata", "creationTimestamp"],
    ]
    .iter()
    .find_map(|path| meta::text(&tree, path).parse().ok())
}

/// Queues what was written since `position`.
fn follow(
    core: &Core,
    bucket: &Bucket,
    mut position: Revision,
    ttl: Duration,
    queue: &mut Queue,
) -> Revision {
    let mut events = Vec::new();
    loop {
        events.clear();
        if bucket.events_after(position, 1_024, &mut events).is_err() {
            let (all, revision) = existing(core, bucket, ttl);
            *queue = all;
            return revision;
        }
        let Some(last) = events.last() else {
            return position;
        };
        position = last.revision;
        let at = Instant::now() + ttl;
        for event in &events {
            match &event.new {
                Some(object) => queue.put(object.key.clone(), at, object.revision),
                None => queue.remove(event.key()),
            }
        }
    }
}

async fn expire(core: &Core, bucket: &Bucket, queue: &mut Queue) {
    let now = Instant::now();
    loop {
        let due = std::iter::from_fn(|| queue.pop_due(now));
        let due = due.filter(|(key, revision)| {
            bucket
                .get(key)
                .is_some_and(|object| object.revision == *revision)
        });
        let due: Vec<_> = due.take(BATCH).collect();
        let deletions = due.iter().map(|(key, revision)| {
            core.store.commit(Mutation {
                key: key.clone(),
                expect: Expect::At(*revision),
                change: Change::Delete,
                class: Class::Volatile,
                attachment: None,
            })
        });
        let results = join_all(deletions).await;
        let (is_last, mut failure) = (due.len() < BATCH, None);
        for ((key, revision), result) in due.into_iter().zip(results) {
            match result {
                // The object was rewritten meanwhile, and that write sets a new deadline.
                Ok(_) | Err(sampan_store::Error::RevisionMismatch { .. }) => {}
                Err(error) => {
                    queue.put(key, now + RETRY, revision);
                    failure = Some(error);
                }
            }
        }
        if let Some(error) = failure {
            return tracing::warn!(%error, "failed to delete expired objects");
        }
        if is_last {
            return;
        }
    }
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use super::*;

    #[test]
    fn each_object_has_one_appointment() {
        let start = Instant::now();
        let after = |seconds| start + Duration::from_secs(seconds);
        let mut queue = Queue::default();
        for second in 0..1_000 {
            queue.put("/a".into(), after(second), second);
        }
        queue.put("/b".into(), after(10), 2_000);
        assert_eq!((queue.by_time.len(), queue.by_key.len()), (2, 2));
        assert_eq!(queue.next(), Some(after(10)));
        assert_eq!(queue.pop_due(after(9)), None);
        assert_eq!(queue.pop_due(after(10)), Some(("/b".into(), 2_000)));
        queue.remove("/a");
        assert!(queue.next().is_none() && queue.by_key.is_empty());
    }
}
