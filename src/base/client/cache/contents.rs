//! The entries of one cache, by key, owner, label and node.

use std::borrow::Borrow;
use std::cmp::Ordering;
use std::collections::{BTreeSet, HashMap};
use std::hash::{DefaultHasher, Hash as _, Hasher as _};
use std::ops::Bound;
use std::sync::Arc;

use sampan_api::text::{from_member, member};
use sampan_util::memory::Shrink as _;

use super::entry::Entry;
use crate::key::ObjectKey;

/// An entry in a set that is ordered by the objects' keys.
#[derive(Clone)]
struct Row {
    entry: Arc<Entry>,
    /// The cache's mark when it got the entry.
    mark: u64,
}

impl Row {
    fn key(&self) -> &ObjectKey {
        &self.entry.meta.key
    }
}

impl Borrow<ObjectKey> for Row {
    fn borrow(&self) -> &ObjectKey {
        self.key()
    }
}

impl PartialEq for Row {
    fn eq(&self, other: &Self) -> bool {
        self.key() == other.key()
    }
}

impl Eq for Row {}

impl PartialOrd for Row {
    fn partial_cmp(&self, other: &Self) -> Option<Ordering> {
        Some(self.cmp(other))
    }
}

impl Ord for Row {
    fn cmp(&self, other: &Self) -> Ordering {
        self.key().cmp(other.key())
    }
}

/// What an index finds objects by.
#[derive(Clone, Copy, Hash)]
pub(super) enum Term<'a> {
    Owner {
        uid: &'a str,
    },
    NoController,
    Label {
        namespace: &'a str,
        key: &'a str,
        value: &'a str,
    },
    Node {
        name: &'a [u8],
    },
}

impl Term<'_> {
    fn digest(self) -> u64 {
        let mut hasher = DefaultHasher::new();
        self.hash(&mut hasher);
        hasher.finish()
    }

    fn holds_for(self, entry: &Entry) -> bool {
        let meta = &entry.meta;
        match self {
            Self::Owner { uid } => meta.owners.iter().any(|owner| owner == uid),
            Self::NoController => !meta.controlled,
            Self::Label {
                namespace,
                key,
                value,
            } => meta.key.namespace == namespace && meta.labels.get(key) == Some(value),
            Self::Node { name } => node_of(entry) == Some(name),
        }
    }
}

/// A Pod's `spec.nodeName`. A valid name needs no escapes, so it is compared as it stands in the JSON.
fn node_of(entry: &Entry) -> Option<&[u8]> {
    let quoted = member(from_member(entry.object(), "spec")?, "nodeName")?;
    quoted.strip_prefix(b"\"")?.strip_suffix(b"\"")
}

/// An index is built on its first use, because most caches need none.
#[derive(Clone, Copy)]
pub(super) enum IndexKind {
    Owners,
    Labels,
    Nodes,
}

impl IndexKind {
    fn digests(self, entry: &Entry) -> Vec<u64> {
        let meta = &entry.meta;
        let namespace = &meta.key.namespace;
        match self {
            Self::Owners => {
                let owners = meta.owners.iter().map(|uid| Term::Owner { uid });
                let orphan = (!meta.controlled).then_some(Term::NoController);
                owners.chain(orphan).map(Term::digest).collect()
            }
            Self::Labels => {
                let labels = meta.labels.iter();
                labels
                    .map(|(key, value)| {
                        Term::Label {
                            namespace,
                            key,
                            value,
                        }
                        .digest()
                    })
                    .collect()
            }
            Self::Nodes => Vec::from_iter(node_of(entry).map(|name| Term::Node { name }.digest())),
        }
    }
}

#[derive(Default)]
pub(super) struct Contents {
    rows: BTreeSet<Row>,
    /// The rows under the digest of each term. Different terms may share one.
    by_term: HashMap<u64, BTreeSet<Row>>,
    indexes: [Option<IndexKind>; 3],
    /// Later entries get at least this mark.
    mark: u64,
}

impl Contents {
    pub(super) fn count(&self) -> usize {
        self.rows.len()
    }

    pub(super) fn mark(&self) -> u64 {
        self.mark
    }

    pub(super) fn has_changed(&self, key: &ObjectKey, mark: u64) -> bool {
        self.rows.get(key).is_some_and(|row| row.mark >= mark)
    }

    pub(super) fn get(&self, key: &ObjectKey) -> Option<&Arc<Entry>> {
        self.rows.get(key).map(|row| &row.entry)
    }

    /// The entries from this key on, in order.
    pub(super) fn iter_from(
        &self,
        first: &ObjectKey,
    ) -> impl Iterator<Item = &Arc<Entry>> + use<'_> {
        range_from(&self.rows, first)
    }

    /// Adds an entry, or replaces the one with its key.
    pub(super) fn put(&mut self, entry: Arc<Entry>) {
        let row = Row {
            entry,
            mark: self.mark,
        };
        self.mark += 1;
        let digests = self.digests(&row.entry);
        if let Some(old) = self.rows.replace(row.clone()) {
            let mut lost = self.digests(&old.entry);
            lost.retain(|digest| !digests.contains(digest));
            self.unindex(row.key(), &lost);
        }
        for digest in digests {
            self.by_term.entry(digest).or_default().replace(row.clone());
        }
    }

    pub(super) fn remove(&mut self, key: &ObjectKey) -> Option<Arc<Entry>> {
        let entry = self.rows.take(key)?.entry;
        self.unindex(key, &self.digests(&entry));
        Some(entry)
    }

    fn digests(&self, entry: &Entry) -> Vec<u64> {
        let indexes = self.indexes.iter().flatten();
        indexes.flat_map(|index| index.digests(entry)).collect()
    }

    fn unindex(&mut self, key: &ObjectKey, digests: &[u64]) {
        for digest in digests {
            if let Some(rows) = self.by_term.get_mut(digest)
                && rows.remove(key)
                && rows.is_empty()
            {
                self.by_term.remove(digest);
                self.by_term.shrink_if_sparse();
            }
        }
    }

    pub(super) fn has_index(&self, index: IndexKind) -> bool {
        self.indexes[index as usize].is_some()
    }

    pub(super) fn build_index(&mut self, index: IndexKind) {
        self.indexes[index as usize] = Some(index);
        for row in &self.rows {
            for digest in index.digests(&row.entry) {
                self.by_term.entry(digest).or_default().insert(row.clone());
            }
        }
    }

    /// The entries that have all of these terms, in order. Their index must have been built.
    pub(super) fn under(&self, terms: &[Term<'_>], namespace: Option<&str>) -> Vec<Arc<Entry>> {
        let sets = terms.iter().map(|term| self.by_term.get(&term.digest()));
        let Some(Some(smallest)) = sets.min_by_key(|rows| rows.map_or(0, BTreeSet::len)) else {
            return Vec::new();
        };
        range_from(smallest, &ObjectKey::new(namespace.unwrap_or_default(), ""))
            .take_while(|entry| {
                namespace.is_none_or(|namespace| entry.meta.key.namespace == namespace)
            })
            .filter(|entry| terms.iter().all(|term| term.holds_for(entry)))
            .cloned()
            .collect()
    }
}

#[expect(
    clippy::mutable_key_type,
    reason = "a row is ordered by its key, which never changes"
)]
fn range_from<'a>(
    rows: &'a BTreeSet<Row>,
    first: &ObjectKey,
) -> impl Iterator<Item = &'a Arc<Entry>> + use<'a> {
    let range = rows.range::<ObjectKey, _>((Bound::Included(first), Bound::Unbounded));
    range.map(|row| &row.entry)
}
