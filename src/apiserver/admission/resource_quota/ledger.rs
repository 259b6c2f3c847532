//! The figures of quotas: charging, refunding, counting, one at a time in each namespace.

use std::collections::{BTreeMap, HashMap};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

use sampan_api::meta::{self, at, entries, text};
use sampan_api::quantity::Quantity;
use sampan_api::quota::{Amounts, Subject, add, amounts};
use sampan_api::{ResourceDef, Status, managed};
use sampan_store::{Change, Class, Error as StoreError, Expect, Key, Mutation};
use serde_json::Value;

use super::{Charge, Held, RACES, is_settled};
use crate::registry::object::Object;
use crate::registry::server::Core;
use crate::registry::write::{store_failed, timestamp};

/// What was charged for a write that is not stored yet.
pub(super) struct Entry {
    pub(super) row: Arc<ResourceDef>,
    pub(super) namespace: String,
    pub(super) name: String,
    pub(super) uid: String,
    /// The version an update starts from.
    pub(super) base: Option<String>,
    /// By uid of the quota.
    pub(super) charged: Vec<(String, Amounts)>,
}

#[derive(Default)]
struct Open {
    next: u64,
    entries: BTreeMap<u64, Entry>,
}

type Turns = HashMap<String, Arc<tokio::sync::Mutex<()>>>;

pub(super) struct Ledger {
    core: Arc<Core>,
    open: Mutex<Open>,
    turns: Mutex<Turns>,
}

fn lock<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock().unwrap_or_else(PoisonError::into_inner)
}

/// Amounts as a status shows them.
pub(super) fn shown(amounts: &Amounts) -> Value {
    let members = amounts
        .iter()
        .map(|(name, amount)| (name.clone(), Value::from(amount.to_string())));
    Value::Object(members.collect())
}

impl Ledger {
    pub(super) fn new(core: Arc<Core>) -> Arc<Self> {
        Arc::new(Self {
            core,
            open: Mutex::default(),
            turns: Mutex::default(),
        })
    }

    /// Whoever charges, refunds or counts in a namespace holds its turn.
    pub(super) async fn turn(&self, namespace: &str) -> tokio::sync::OwnedMutexGuard<()> {
        let turn = {
            let mut turns = lock(&self.turns);
            turns.retain(|name, turn| Arc::strong_count(turn) > 1 || name == namespace);
            turns.entry(namespace.to_owned()).or_default().clone()
        };
        turn.lock_owned().await
    }

    fn row(&self) -> Option<Arc<ResourceDef>> {
        self.core.row("", "resourcequotas")
    }

    pub(super) fn has_quotas(&self, namespace: &str) -> bool {
        self.row()
            .is_some_and(|row| !self.objects(&row, namespace).is_empty())
    }

    fn objects(&self, row: &ResourceDef, namespace: &str) -> Vec<Arc<Object>> {
        let prefix = row.key(Some(namespace), "");
        let snapshot = self.core.cache.snapshot(&self.core.cache.bucket(row));
        snapshot.map.under(&prefix).cloned().collect()
    }

    pub(super) fn enter(self: &Arc<Self>, entry: Entry) -> Box<dyn Held> {
        let mut open = lock(&self.open);
        open.next += 1;
        let id = open.next;
        open.entries.insert(id, entry);
        Box::new(Charge {
            ledger: self.clone(),
            id: Some(id),
        })
    }

    pub(super) fn leave(&self, id: u64) -> Option<Entry> {
        lock(&self.open).entries.remove(&id)
    }

    pub(super) async fn give_back(&self, id: u64) {
        let namespace = lock(&self.open)
            .entries
            .get(&id)
            .map(|entry| entry.namespace.clone());
        let Some(namespace) = namespace else { return };
        let _turn = self.turn(&namespace).await;
        if let Some(entry) = self.leave(id) {
            self.refund(&entry.namespace, &entry.charged).await;
        }
    }

    /// Takes charges back; a quota that has gone meanwhile needs nothing.
    pub(super) async fn refund(&self, namespace: &str, charged: &[(String, Amounts)]) {
        for (uid, amounts) in charged {
            let less: Amounts = amounts
                .iter()
                .map(|(name, amount)| (name.clone(), -*amount))
                .collect();
            for _ in 0..RACES {
                let quotas = super::all_in(&self.core, "", "resourcequotas", namespace);
                let Some(quota) = quotas.iter().find(|quota| super::uid_of(quota) == uid) else {
                    break;
                };
                match self.add(quota, &less).await {
                    Ok(true) => break,
                    Ok(false) => {}
                    Err(error) => {
                        tracing::warn!(namespace, %error, "failed to release quota after a failed write; usage stays too high until the next resync");
                        break;
                    }
                }
            }
        }
    }

    /// Adds to what a quota shows as used; false if the quota has changed meanwhile.
    pub(super) async fn add(&self, quota: &Value, more: &Amounts) -> Result<bool, Status> {
        let Some(row) = self.row() else {
            return Ok(false);
        };
        let mut used = amounts(at(quota, &["status", "used"]));
        add(&mut used, more);
        for amount in used.values_mut() {
            *amount = (*amount).max(Quantity::ZERO);
        }
        let mut changed = quota.clone();
        meta::set(&mut changed, &["status", "used"], shown(&used));
        let time = timestamp(self.core.now());
        let write = managed::Write {
            schema: row.schema(row.storage_version()),
            manager: "kube-apiserver",
            api_version: "v1",
            subresource: "status",
            reset: &["spec"],
            time: &time,
        };
        managed::update(&mut changed, quota, &write);
        self.store(&row, &changed).await
    }

    async fn store(&self, row: &ResourceDef, quota: &Value) -> Result<bool, Status> {
        let text = |key| text(quota, &["metadata", key]);
        let Ok(revision) = text("resourceVersion").parse() else {
            return Ok(false);
        };
        let key: Key = row.key(Some(text("namespace")), text("name")).into();
        let fields = self.core.cache.bucket(row).fields();
        let sealed = self
            .core
            .codec
            .seal(&fields, &key, quota)
            .map_err(Status::internal)?;
        let mutation = Mutation {
            key,
            expect: Expect::At(revision),
            change: Change::Put(sealed.value),
            class: Class::Durable,
            attachment: Some(sealed.attachment),
        };
        match self.core.store.commit(mutation).await {
            Ok(_) => Ok(true),
            Err(StoreError::RevisionMismatch { .. }) => Ok(false),
            Err(error) => Err(store_failed(error)),
        }
    }

    /// What the objects of a namespace use of a quota, those included that are charged and not
    /// stored yet. Names that nothing is known about keep their figures.
    pub(super) fn count(&self, quota: &Value, before: &Value, now: jiff::Timestamp) -> Amounts {
        let hard = at(quota, &["status", "hard"]);
        let mut used = amounts(at(before, &["status", "used"]));
        used.retain(|name, _| !meta::get(hard, name).is_null());
        let rows = self.core.registry.snapshot();
        let rows = rows.rows().iter();
        for row in rows.filter(|row| row.is_namespaced() && row.is_stored()) {
            let subject = Subject {
                group: row.group(),
                plural: &row.plural,
            };
            let names: Vec<&String> = entries(hard, &[])
                .map(|(name, _)| name)
                .filter(|name| subject.is_tracked() && subject.has(name))
                .collect();
            if names.is_empty() {
                continue;
            }
            let total = self.count_row(row, subject, quota, now);
            for name in names {
                let amount = total.get(name).copied().unwrap_or(Quantity::ZERO);
                used.insert(name.clone(), amount);
            }
        }
        used
    }

    fn count_row(
        &self,
        row: &ResourceDef,
        subject: Subject<'_>,
        quota: &Value,
        now: jiff::Timestamp,
    ) -> Amounts {
        let namespace = text(quota, &["metadata", "namespace"]);
        // The open entries first: what is stored between the two looks is then not missed.
        let open = self.open_of(row, namespace, super::uid_of(quota));
        let objects: Vec<Value> = self
            .objects(row, namespace)
            .iter()
            .filter_map(|object| serde_json::from_slice(&object.bytes).ok())
            .collect();
        let mut total = Amounts::new();
        for object in &objects {
            if subject.is_in_scopes(quota, object) {
                add(&mut total, &subject.usage(object, now));
            }
        }
        for (entry, charge) in &open {
            let object = objects
                .iter()
                .find(|object| text(object, &["metadata", "name"]) == entry.name);
            if !is_settled(entry, object) {
                add(&mut total, charge);
            }
        }
        total
    }

    fn open_of(&self, row: &ResourceDef, namespace: &str, quota: &str) -> Vec<(Entry, Amounts)> {
        let open = lock(&self.open);
        let mine = |entry: &&Entry| {
            entry.namespace == namespace
                && entry.row.group() == row.group()
                && entry.row.plural == row.plural
        };
        open.entries
            .values()
            .filter(mine)
            .filter_map(|entry| {
                let charge = entry.charged.iter().find(|(uid, _)| uid == quota)?;
                Some((entry.bare(), charge.1.clone()))
            })
            .collect()
    }
}

impl Entry {
    fn bare(&self) -> Self {
        Self {
            row: self.row.clone(),
            namespace: self.namespace.clone(),
            name: self.name.clone(),
            uid: self.uid.clone(),
            base: self.base.clone(),
            charged: Vec::new(),
        }
    }
}
