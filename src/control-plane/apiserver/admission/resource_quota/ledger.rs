//! A quota's usage: charging and counting.

use std::collections::HashMap;
use std::sync::Arc;

use parking_lot::Mutex;
use sampan_api::meta::{self, at, entries, text};
use sampan_api::quantity::Quantity;
use sampan_api::quota::{Amounts, RelatedObjects, Subject, add, amounts};
use sampan_api::{ResourceDef, Status, managed};
use sampan_store::{Change, Class, Expect, Key, Mutation};
use serde_json::Value;

use crate::admission::cached;
use crate::registry::object::Object;
use crate::registry::server::{Core, no_such_resource};
use crate::registry::write::timestamp;

pub(super) struct Ledger {
    pub(super) core: Arc<Core>,
    locks: Mutex<HashMap<String, Arc<tokio::sync::Mutex<()>>>>,
}

/// Formats amounts for a quota's status.
pub(super) fn format_amounts(amounts: &Amounts) -> Value {
    let members = amounts
        .iter()
        .map(|(name, amount)| (name.clone(), Value::from(amount.to_string())));
    Value::Object(members.collect())
}

impl RelatedObjects for Ledger {
    fn device_class(&self, name: &str) -> Option<Value> {
        cached(&self.core, "resource.k8s.io", "deviceclasses", None, name)
    }

    fn pod(&self, namespace: &str, name: &str) -> Option<Value> {
        cached(&self.core, "", "pods", Some(namespace), name)
    }
}

impl Ledger {
    pub(super) fn new(core: Arc<Core>) -> Arc<Self> {
        Arc::new(Self {
            core,
            locks: Mutex::default(),
        })
    }

    /// Held while a namespace is charged.
    pub(super) fn lock(&self, namespace: &str) -> Arc<tokio::sync::Mutex<()>> {
        let mut locks = self.locks.lock();
        locks.retain(|name, lock| Arc::strong_count(lock) > 1 || name == namespace);
        locks.entry(namespace.to_owned()).or_default().clone()
    }

    fn row(&self) -> Option<Arc<ResourceDef>> {
        self.core.resource_def("", "resourcequotas")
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

    /// The mutation that adds `more` to the quota's `status.used`, conditional on the quota being unchanged.
    pub(super) fn charged(&self, quota: &Value, more: &Amounts) -> Result<Mutation, Status> {
        let row = self.row().ok_or_else(no_such_resource)?;
        let mut used = amounts(at(quota, &["status", "used"]));
        add(&mut used, more);
        for amount in used.values_mut() {
            *amount = (*amount).max(Quantity::ZERO);
        }
        let mut changed = quota.clone();
        meta::set(&mut changed, &["status", "used"], format_amounts(&used));
        let time = timestamp(self.core.now());
        let write = managed::Write {
            schema: row.storage_schema(),
            manager: "kube-apiserver",
            api_version: "v1",
            subresource: "status",
            reset: &["spec"],
            time: &time,
        };
        managed::update(&mut changed, quota, &write);
        let text = |key| text(quota, &["metadata", key]);
        let key: Key = row.key(Some(text("namespace")), text("name")).into();
        let fields = self.core.cache.bucket(&row).fields();
        let sealed = self
            .core
            .codec
            .seal(&fields, &key, &changed)
            .map_err(Status::internal)?;
        Ok(Mutation {
            key,
            expect: Expect::At(text("resourceVersion").parse().map_err(Status::internal)?),
            change: Change::Put(sealed.value),
            class: Class::Durable,
            attachment: Some(sealed.attachment),
        })
    }

    /// Counts the namespace's usage of a quota. Unknown resource names keep their previous amounts.
    pub(super) fn count(&self, quota: &Value, before: &Value, now: jiff::Timestamp) -> Amounts {
        let hard = at(quota, &["status", "hard"]);
        let mut used = amounts(at(before, &["status", "used"]));
        used.retain(|name, _| !meta::get(hard, name).is_null());

        // Both Pods and ResourceClaims add to an extended resource.
        let mut counted = Amounts::new();
        let rows = self.core.registry.snapshot();
        let rows = rows.resources().iter();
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
                add(&mut counted, &[(name.clone(), amount)].into());
            }
        }
        used.extend(counted);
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
        let stored = self.objects(row, namespace);
        let objects = stored
            .iter()
            .filter_map(|object| serde_json::from_slice::<Value>(&object.bytes()).ok());
        let mut total = Amounts::new();
        for object in objects {
            if subject.is_in_scopes(quota, &object) {
                add(&mut total, &subject.full_usage(&object, self, now));
            }
        }
        total
    }
}
