//! The writer's in-memory index: each key's revision, the volatile values that are not on disk yet, and the obsolete
//! rows. It makes the decisions; `writer` does the I/O.

use std::collections::{HashMap, VecDeque};

use bytes::Bytes;
use sampan_util::memory::Shrink as _;

use super::rows::LogRow;
use crate::{Change, Error, Event, Expect, Guard, Key, Mutation, Revision, Transaction};

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
struct LiveKey {
    created: Revision,
    revision: Revision,
}

/// A volatile change that exists in memory only.
#[derive(Debug, Clone)]
struct PendingChange {
    revision: Revision,
    created: Revision,
    value: Option<Bytes>,
    /// The key's newest row on disk.
    base: Option<Revision>,
}

/// A row that is needed only to read states before `since`.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) struct Garbage {
    pub(super) since: Revision,
    pub(super) row: Revision,
}

#[derive(Default)]
pub(super) struct Ledger {
    live: HashMap<Key, LiveKey>,
    revision: Revision,
    pending: HashMap<Key, PendingChange>,
    pending_bytes: usize,
    garbage: VecDeque<Garbage>,
}

/// The changes to revert if the transaction fails.
#[derive(Default)]
pub(super) struct Undo {
    replaced: Vec<(Key, Option<LiveKey>)>,
}

impl Ledger {
    pub(super) fn revision(&self) -> Revision {
        self.revision
    }

    pub(super) fn is_live(&self, key: &str) -> bool {
        self.live.contains_key(key)
    }

    pub(super) fn revision_of(&self, key: &str) -> Option<Revision> {
        self.live.get(key).map(|live| live.revision)
    }

    /// The key, if the row at `revision` is its live state.
    pub(super) fn key_at(&self, key: &str, revision: Revision) -> Option<&Key> {
        let (key, live) = self.live.get_key_value(key)?;
        (live.revision == revision).then_some(key)
    }

    pub(super) fn live_keys(&self) -> impl Iterator<Item = &Key> {
        self.live.keys()
    }

    pub(super) fn keys(&self) -> usize {
        self.live.len()
    }

    pub(super) fn pending_bytes(&self) -> usize {
        self.pending_bytes
    }

    pub(super) fn has_pending(&self) -> bool {
        !self.pending.is_empty()
    }

    pub(super) fn continue_at(&mut self, revision: Revision) {
        self.revision = self.revision.max(revision);
    }

    /// Indexes one row at startup; a key's rows come in ascending order.
    pub(super) fn index_row(&mut self, key: &str, revision: Revision) {
        if let Some(live) = self.live.get_mut(key) {
            let obsolete = std::mem::replace(&mut live.revision, revision);
            self.garbage.push_back(Garbage {
                since: revision,
                row: obsolete,
            });
        } else {
            self.live.insert(
                key.into(),
                LiveKey {
                    created: 0,
                    revision,
                },
            );
        }
        self.revision = self.revision.max(revision);
    }

    /// Loads one row's content at startup; returns the key if the row is its live state.
    pub(super) fn load_row(
        &mut self,
        revision: Revision,
        key: &str,
        created: Revision,
        deleted: bool,
    ) -> Option<Key> {
        let (key, live) = self.live.get_key_value(key)?;
        if live.revision != revision {
            return None;
        }
        let key = key.clone();
        if deleted {
            self.live.remove(&key);
            self.garbage.push_back(Garbage {
                since: revision,
                row: revision,
            });
            return None;
        }
        self.live.insert(key.clone(), LiveKey { created, revision });
        Some(key)
    }

    /// Call after all rows have been loaded.
    pub(super) fn sort_garbage(&mut self) {
        self.garbage
            .make_contiguous()
            .sort_unstable_by_key(|garbage| (garbage.since, garbage.row));
    }

    /// Admits all changes of the transaction or none, and appends them to `events`.
    pub(super) fn transact(
        &mut self,
        transaction: &Transaction,
        undo: &mut Undo,
        events: &mut Vec<Event>,
    ) -> Result<Revision, Error> {
        let first = &transaction.mutation;
        let is_possible = |other: &Mutation| other.key != first.key && self.check(other).is_ok();
        if !transaction.others.iter().all(is_possible)
            || !transaction.guards.iter().all(|guard| self.holds(guard))
        {
            return self.check(first).and(Err(Error::Contended));
        }
        let revision = self.revision + 1;
        for mutation in transaction.mutations() {
            events.push(self.admit(mutation, undo)?);
        }
        Ok(revision)
    }

    fn holds(&self, guard: &Guard) -> bool {
        let revision = self.revision_of(&guard.key);
        revision.map_or(!guard.must_exist, |revision| {
            revision <= guard.unchanged_since
        })
    }

    /// The key's state, if the mutation is possible in it.
    fn check(&self, mutation: &Mutation) -> Result<Option<LiveKey>, Error> {
        let current = self.live.get(&mutation.key).copied();
        check(mutation.expect, current)?;
        match (&mutation.change, current) {
            (Change::Delete, None) => Err(Error::RevisionMismatch { current: None }),
            _ => Ok(current),
        }
    }

    /// Checks the expectation and assigns the change its revision.
    pub(super) fn admit(&mut self, mutation: &Mutation, undo: &mut Undo) -> Result<Event, Error> {
        let current = self.check(mutation)?;
        let value = match &mutation.change {
            Change::Put(value) => Some(value.clone()),
            Change::Delete => None,
        };
        self.revision += 1;
        let created = current.map_or(self.revision, |live| live.created);
        if value.is_some() {
            let live = LiveKey {
                created,
                revision: self.revision,
            };
            self.live.insert(mutation.key.clone(), live);
        } else {
            self.live.remove(&mutation.key);
            self.live.shrink_if_sparse();
        }
        undo.replaced.push((mutation.key.clone(), current));
        Ok(Event {
            revision: self.revision,
            key: mutation.key.clone(),
            value,
            previous: current.map(|live| live.revision),
            created,
            attachment: mutation.attachment.clone(),
        })
    }

    /// Reverts the changes. Their revisions are not reused: a failed write may still have reached the disk.
    pub(super) fn undo(&mut self, undo: Undo) {
        for (key, live) in undo.replaced.into_iter().rev() {
            match live {
                Some(live) => self.live.insert(key, live),
                None => self.live.remove(&key),
            };
        }
    }

    /// Buffers a committed volatile change in memory.
    pub(super) fn defer(&mut self, event: &Event) {
        let previous = self.pending.remove(&event.key);
        let base = match &previous {
            Some(pending) => pending.base,
            None => event.previous,
        };
        if let Some(pending) = previous {
            self.pending_bytes -= pending.value.map_or(0, |value| value.len());
        }
        if event.value.is_none() && base.is_none() {
            return;
        }
        self.pending_bytes += event.value.as_ref().map_or(0, Bytes::len);
        self.pending.insert(
            event.key.clone(),
            PendingChange {
                revision: event.revision,
                created: event.created,
                value: event.value.clone(),
                base,
            },
        );
    }

    /// The rows of all pending changes, in revision order.
    pub(super) fn pending_rows(&self) -> Vec<LogRow> {
        let mut rows: Vec<LogRow> = self
            .pending
            .iter()
            .map(|(key, pending)| LogRow {
                revision: pending.revision,
                key: key.clone(),
                created: pending.created,
                value: pending.value.clone(),
            })
            .collect();
        rows.sort_unstable_by_key(|row| row.revision);
        rows
    }

    /// Records that all pending changes are on disk.
    pub(super) fn pending_written(&mut self) {
        let mut written: Vec<PendingChange> =
            self.pending.drain().map(|(_, pending)| pending).collect();
        self.pending_bytes = 0;
        self.pending.shrink_if_sparse();
        written.sort_unstable_by_key(|pending| pending.revision);
        for pending in written {
            self.superseded(pending.base, pending.revision, pending.value.is_none());
        }
    }

    /// Records that the event's row is on disk, as its predecessor's already was.
    pub(super) fn written(&mut self, event: &Event) {
        self.superseded(event.previous, event.revision, event.value.is_none());
    }

    fn superseded(&mut self, previous: Option<Revision>, revision: Revision, deleted: bool) {
        for row in previous.into_iter().chain(deleted.then_some(revision)) {
            self.garbage.push_back(Garbage {
                since: revision,
                row,
            });
        }
    }

    /// The oldest rows that states from `oldest` on do not need, at most `limit`.
    pub(super) fn removable(&self, oldest: Revision, limit: usize) -> Vec<Garbage> {
        self.garbage
            .iter()
            .take_while(|garbage| garbage.since <= oldest)
            .take(limit)
            .copied()
            .collect()
    }

    pub(super) fn removed(&mut self, count: usize) {
        self.garbage.drain(..count);
        self.garbage.shrink_if_sparse();
    }
}

fn check(expect: Expect, current: Option<LiveKey>) -> Result<(), Error> {
    match (expect, current) {
        (Expect::Absent, Some(live)) => Err(Error::KeyExists {
            revision: live.revision,
        }),
        (Expect::At(revision), Some(live)) if live.revision == revision => Ok(()),
        (Expect::At(_), current) => Err(Error::RevisionMismatch {
            current: current.map(|live| live.revision),
        }),
        (Expect::Any | Expect::Absent, _) => Ok(()),
    }
}
