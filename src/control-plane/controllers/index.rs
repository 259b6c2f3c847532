//! Finds cached objects by something other than their name. A lister would decode all objects for each such query.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use parking_lot::Mutex;
use sampan_client::{Change, Lister, ObjectKey, Resource};

/// The objects of a lister, by the terms that each is filed under, such as the claim that a volume names.
///
/// It follows the lister by an instant, so an object may no longer have the term under which it is found. Create it before
/// the watch that enqueues keys for the same kind: handlers run in that order, and so each reconcile finds what caused it.
pub(crate) struct Index<K> {
    lister: Lister<K>,
    rows: Arc<Mutex<Rows>>,
}

#[derive(Default)]
struct Rows {
    /// Pairs of a term and an object.
    by_term: BTreeSet<(ObjectKey, ObjectKey)>,
    /// The terms of each object that has any. A deletion may report a state that was never filed.
    by_object: BTreeMap<ObjectKey, Vec<ObjectKey>>,
}

impl Rows {
    fn file(&mut self, object: ObjectKey, terms: Vec<ObjectKey>) {
        for term in self.by_object.remove(&object).unwrap_or_default() {
            self.by_term.remove(&(term, object.clone()));
        }
        for term in &terms {
            self.by_term.insert((term.clone(), object.clone()));
        }
        if !terms.is_empty() {
            self.by_object.insert(object, terms);
        }
    }

    fn under(&self, terms: &[ObjectKey]) -> Vec<ObjectKey> {
        let mut objects = BTreeSet::new();
        for term in terms {
            let rows = self.by_term.range((term.clone(), ObjectKey::default())..);
            let rows = rows.take_while(|(found, _)| found == term);
            objects.extend(rows.map(|(_, object)| object.clone()));
        }
        objects.into_iter().collect()
    }
}

impl<K: Resource> Index<K> {
    pub(crate) fn new(lister: Lister<K>, terms_of: fn(&K) -> Vec<ObjectKey>) -> Self {
        let rows = Arc::<Mutex<Rows>>::default();
        let shared = Arc::clone(&rows);
        lister.on_change(move |change| {
            let terms = match change {
                Change::Applied { new, .. } => terms_of(new),
                Change::Deleted(_) => Vec::new(),
            };
            let object = ObjectKey::of(change.object().metadata());
            shared.lock().file(object, terms);
        });
        Self { lister, rows }
    }

    /// The keys of the objects under any of these terms: each once, in order.
    pub(crate) fn keys(&self, terms: &[ObjectKey]) -> Vec<ObjectKey> {
        self.rows.lock().under(terms)
    }

    /// Like [`Index::keys`], but only of the objects that have no other terms.
    pub(crate) fn within(&self, terms: &[ObjectKey]) -> Vec<ObjectKey> {
        let rows = self.rows.lock();
        let mut objects = rows.under(terms);
        objects.retain(|object| {
            let mut own = rows.by_object.get(object).into_iter().flatten();
            own.all(|term| terms.contains(term))
        });
        objects
    }

    /// Like [`Index::keys`], but the objects as they are now.
    pub(crate) fn objects(&self, terms: &[ObjectKey]) -> Vec<Arc<K>> {
        let keys = self.keys(terms);
        let objects = keys.iter().filter_map(|key| self.lister.get_key(key));
        objects.collect()
    }
}

impl<K> Clone for Index<K> {
    fn clone(&self) -> Self {
        Self {
            lister: self.lister.clone(),
            rows: Arc::clone(&self.rows),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_object_is_found_once_and_only_under_its_latest_terms() {
        let keys = |names: &[&str]| Vec::from_iter(names.iter().copied().map(ObjectKey::cluster));
        let mut rows = Rows::default();
        rows.file(ObjectKey::cluster("x"), keys(&["a", "ab"]));
        rows.file(ObjectKey::cluster("y"), keys(&["ab"]));
        assert_eq!(rows.under(&keys(&["a"])), keys(&["x"]));
        assert_eq!(rows.under(&keys(&["ab", "a"])), keys(&["x", "y"]));

        rows.file(ObjectKey::cluster("x"), keys(&["c"]));
        assert_eq!(rows.under(&keys(&["a", "ab"])), keys(&["y"]));

        rows.file(ObjectKey::cluster("x"), Vec::new());
        rows.file(ObjectKey::cluster("y"), Vec::new());
        assert!(rows.by_term.is_empty() && rows.by_object.is_empty());
    }
}
