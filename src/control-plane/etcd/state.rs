//! A server's index of the keys in etcd. It checks transactions and converts watch responses into events. Pure.

use std::collections::HashMap;

use sampan_store::{Change, Event, Expect, Guard, Key, Mutation, Record, Revision, Transaction};

use crate::Error;
use crate::layout::{self, HEAD, Head, META, Meta, STRIDE};
use crate::messages::{Compare, KeyValue, RangeRequest, RequestOp, TxnRequest, WatchEvent};

type StoreError = sampan_store::Error;

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct KeyRevision {
    pub revision: Revision,
    pub etcd_revision: u64,
}

/// The last transaction that was applied.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub(crate) struct Position {
    pub head: Head,
    pub etcd_revision: u64,
    /// Counts the transactions.
    pub version: u64,
}

impl Position {
    pub(crate) fn of(kv: &KeyValue) -> Result<Self, Error> {
        Ok(Self {
            head: layout::from_json(kv)?,
            etcd_revision: kv.mod_revision,
            version: kv.version,
        })
    }

    pub(crate) fn revision(&self) -> Revision {
        self.head.revision(self.etcd_revision)
    }
}

#[derive(Default)]
pub(crate) struct State {
    pub live: HashMap<Key, KeyRevision>,
    pub position: Position,
    /// The etcd revision of the meta key.
    pub meta_revision: u64,
}

/// The order in which a transaction's changes get their revisions. Its own revision is the last, so that the state at that
/// revision is one that etcd can read.
pub(crate) fn mutations(transaction: &Transaction) -> impl Iterator<Item = &Mutation> {
    transaction.others.iter().chain([&transaction.mutation])
}

impl State {
    fn revision_of(&self, key: &str) -> Option<Revision> {
        self.live.get(key).map(|live| live.revision)
    }

    fn check(&self, mutation: &Mutation) -> Result<(), StoreError> {
        match (mutation.expect, self.revision_of(&mutation.key)) {
            (Expect::Absent, Some(revision)) => Err(StoreError::KeyExists { revision }),
            (Expect::At(expected), current) if current != Some(expected) => {
                Err(StoreError::RevisionMismatch { current })
            }
            (_, None) if mutation.change == Change::Delete => {
                Err(StoreError::RevisionMismatch { current: None })
            }
            _ => Ok(()),
        }
    }

    fn holds(&self, guard: &Guard) -> bool {
        let revision = self.revision_of(&guard.key);
        revision.map_or(!guard.must_exist, |revision| {
            revision <= guard.unchanged_since
        })
    }

    /// The request that carries the transaction out, provided that the keys on which it depends are still as they are here.
    pub(crate) fn plan(&self, transaction: &Transaction) -> Result<(Head, TxnRequest), StoreError> {
        let changes = transaction.others.len() as u64 + 1;
        if changes > STRIDE {
            return Err(StoreError::Io {
                what: format!("a transaction on etcd changes at most {STRIDE} keys, not {changes}"),
            });
        }
        let first = &transaction.mutation;
        self.check(first)?;
        let is_possible = |other: &Mutation| other.key != first.key && self.check(other).is_ok();
        if !transaction.others.iter().all(is_possible)
            || !transaction.guards.iter().all(|guard| self.holds(guard))
        {
            return Err(StoreError::Contended);
        }
        let conditional = mutations(transaction)
            .filter(|one| one.expect != Expect::Any || one.change == Change::Delete)
            .map(|one| &one.key);
        let guarded = transaction.guards.iter().map(|guard| &guard.key);
        let mut compare = vec![Compare::modified_at(META, self.meta_revision)];
        for key in conditional.chain(guarded) {
            let known = self.live.get(key).map_or(0, |live| live.etcd_revision);
            compare.push(Compare::modified_at(&layout::etcd_key(key), known));
        }
        let head = Head::new(self.position.head.base, changes);
        let mut success = vec![RequestOp::put(HEAD, layout::to_json(&head))];
        for (offset, mutation) in (head.base..).zip(mutations(transaction)) {
            success.push(match &mutation.change {
                Change::Put(value) => layout::put(&mutation.key, offset, value),
                Change::Delete => {
                    RequestOp::delete(RangeRequest::key(&layout::etcd_key(&mutation.key)))
                }
            });
        }
        Ok((head, TxnRequest::when(compare, success)))
    }

    /// Applies the events of one etcd revision, or none if they are not the whole next transaction.
    pub(crate) fn apply(
        &mut self,
        group: &[WatchEvent],
        cluster_id: &str,
    ) -> Result<Vec<Event>, Error> {
        let find = |key: &str| group.iter().find(|event| event.kv.key == key);
        let head = find(HEAD).filter(|event| !event.is_delete);
        let head = head.ok_or(Error::Discontinuity("another program has changed a key"))?;
        let position = Position::of(&head.kv)?;
        let changes = group
            .iter()
            .filter_map(|event| Some((layout::store_key(&event.kv)?, event)));
        if position.version != self.position.version + 1
            || position.head.changes != changes.clone().count() as u64
        {
            return Err(Error::Discontinuity("events are missing"));
        }
        let meta = find(META).map(|event| &event.kv);
        if let Some(kv) = meta
            && Meta::decode(kv)?.cluster_id != cluster_id
        {
            return Err(Error::Discontinuity("the cluster has been replaced"));
        }
        let first = position.head.base + position.etcd_revision * STRIDE;
        let mut events = Vec::new();
        for (revision, (key, event)) in (first..).zip(changes) {
            let record = (!event.is_delete).then(|| layout::record(&event.kv));
            let record = record.transpose()?;
            events.push(Event {
                revision,
                key: key.into(),
                previous: self.revision_of(key),
                created: record.as_ref().map_or(revision, |record| record.created),
                value: record.map(|record| record.value),
                attachment: None,
            });
        }
        for event in &events {
            let live = KeyRevision {
                revision: event.revision,
                etcd_revision: position.etcd_revision,
            };
            match event.value {
                Some(_) => self.live.insert(event.key.clone(), live),
                None => self.live.remove(&event.key),
            };
        }
        self.meta_revision = meta.map_or(self.meta_revision, |kv| kv.mod_revision);
        self.position = position;
        Ok(events)
    }

    /// The events that lead from here to `next`, which holds `records`.
    pub(crate) fn difference<'a>(
        &'a self,
        next: &'a Self,
        records: Vec<Record>,
    ) -> impl Iterator<Item = Event> + 'a {
        let written = records.into_iter().map(|record| Event {
            revision: record.revision,
            previous: self.revision_of(&record.key),
            created: record.created,
            key: record.key,
            value: Some(record.value),
            attachment: None,
        });
        let gone = self.live.iter();
        let gone = gone.filter(|(key, _)| !next.live.contains_key(*key));
        let deleted = gone.map(|(key, live)| Event {
            revision: next.position.revision(),
            key: key.clone(),
            value: None,
            previous: Some(live.revision),
            created: live.revision,
            attachment: None,
        });
        let changed = written.filter(|event| event.previous != Some(event.revision));
        changed.chain(deleted)
    }
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use sampan_store::Class;

    use super::*;

    /// What etcd's watch shows of a transaction that creates these keys.
    fn committed(state: &State, keys: &[&str], etcd_revision: u64) -> Vec<WatchEvent> {
        let create = |key: &&str| Mutation {
            key: (*key).into(),
            expect: Expect::Absent,
            change: Change::Put("v".into()),
            class: Class::Durable,
            attachment: None,
        };
        let transaction = Transaction {
            others: keys[1..].iter().map(create).collect(),
            ..create(&keys[0]).into()
        };
        let (_, request) = state.plan(&transaction).unwrap();
        let puts = request.success.into_iter().filter_map(|op| op.put);
        let event = |put: crate::messages::PutRequest| WatchEvent {
            is_delete: false,
            kv: KeyValue {
                key: put.key,
                value: put.value,
                mod_revision: etcd_revision,
                version: state.position.version + 1,
                ..KeyValue::default()
            },
        };
        puts.map(event).collect()
    }

    #[test]
    fn events_have_the_revisions_that_a_read_finds() {
        let mut state = State::default();
        let group = committed(&state, &["/a", "/b"], 5);
        let events = state.apply(&group, "").unwrap();
        let shown = Vec::from_iter(events.iter().map(|event| (&*event.key, event.revision)));
        assert_eq!(shown, [("/b", 320), ("/a", 321)]);
        assert_eq!(layout::record(&group[2].kv).unwrap().revision, 321);
        assert_eq!(state.position.revision(), 321);
    }

    #[test]
    fn a_watch_that_skips_or_repeats_is_noticed() {
        let mut state = State::default();
        let first = committed(&state, &["/a", "/b"], 5);
        let is_refused = |state: &mut State, group: &[WatchEvent]| {
            matches!(state.apply(group, ""), Err(Error::Discontinuity(_)))
        };
        assert!(is_refused(&mut state, &first[..2]) && is_refused(&mut state, &first[1..]));
        assert!(state.live.is_empty());
        state.apply(&first, "").unwrap();
        assert!(is_refused(&mut state, &first));
        let second = committed(&state, &["/c"], 6);
        assert!(is_refused(&mut State::default(), &second));
    }
}
