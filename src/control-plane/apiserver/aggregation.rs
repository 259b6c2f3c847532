//! API aggregation: proxies API group versions to extension API servers, and lists them in discovery like local ones.
//!
//! An APIService that references a Service declares such a version ([`table`]). [`check`] probes each one periodically
//! and maintains its `Available` condition. The discovered resources are added to the registry, so that garbage
//! collection and namespace deletion see their objects. HTTP requests go through `http::aggregated`, those of
//! in-process components through [`remote`]. [`registration`] creates the APIServices for locally served groups.
//! Upstream counterpart: kube-aggregator.

use std::collections::{BTreeMap, HashMap};
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use parking_lot::{Mutex, RwLock};
use sampan_api::delegated::{self, DiscoveredVersion};
use sampan_api::meta;
use sampan_api::registry::Delegated;
use sampan_client::{HttpsTransport, Queue};
use sampan_net::client::ClientError;
use sampan_net::{ClientConfig, ClientTls, Dialer, HttpClient};
use sampan_pki::Identity;
use sampan_util::Backoff;
use sampan_util::metrics::family::{Family, escape};
use sampan_util::metrics::series::Counter;
use serde_json::Value;

use crate::auth::ObjectChange;
use crate::registry::server::Core;
use crate::services::{self, Services};

mod availability;
pub(crate) mod check;
pub(crate) mod identity;
pub(crate) mod openapi;
pub(crate) mod priority;
pub mod registration;
mod remote;
pub(crate) mod table;

use table::{ApiServiceEntry, Backend, Table};

pub(crate) const GROUP: &str = "apiregistration.k8s.io";
pub(crate) const KIND: &str = "APIService";

/// The backoff after a failed check.
const RETRIES: Backoff = Backoff::new(Duration::from_millis(200), Duration::from_secs(30));

/// The discovery results for a delegated version.
#[derive(Debug, Clone, Default, PartialEq)]
pub struct DiscoveryResult {
    /// The resources, in the format of aggregated discovery.
    pub(crate) resources: Option<Value>,
    /// Whether the last check succeeded.
    pub(crate) current: bool,
    /// The paths and URLs of its schemas, as in the OpenAPI v3 index.
    pub(crate) schemas: BTreeMap<String, String>,
}

/// A snapshot of the extension API servers, for discovery and OpenAPI.
#[derive(Debug, Clone, Default)]
pub struct AggregationSnapshot {
    pub(crate) table: Arc<Table>,
    pub(crate) found: BTreeMap<String, DiscoveryResult>,
}

impl AggregationSnapshot {
    /// The discovery results for a version, if an extension API server serves it.
    pub(crate) fn of_version(&self, group: &str, version: &str) -> Option<DiscoveryResult> {
        let one = self.table.of_version(group, version)?;
        one.backend.as_ref()?;
        Some(self.found.get(&one.name).cloned().unwrap_or_default())
    }

    #[cfg(test)]
    pub(crate) fn add(&mut self, object: &Value, found: DiscoveryResult) {
        let one = ApiServiceEntry::parse(object);
        let name = one.name.clone();
        if let Some(table) = self.table.with(&name, Some(one)) {
            self.table = Arc::new(table);
        }
        self.found.insert(name, found);
    }
}

/// The aggregator's state, shared by the HTTP layer and the request pipeline.
pub struct Aggregation {
    core: Arc<Core>,
    pub(crate) services: Arc<Services>,
    /// The client certificate presented to extension API servers.
    identity: RwLock<Identity>,
    table: RwLock<Arc<Table>>,
    found: Mutex<BTreeMap<String, DiscoveryResult>>,
    clients: Mutex<Clients>,
    /// The names of the APIServices to check.
    queue: Queue<String>,
    /// Wakes the registration loop when its inputs change.
    changed: tokio::sync::Notify,
    /// Incremented whenever the aggregated discovery data changes.
    changes: AtomicU64,
    openapi: openapi::SwaggerCache,
    /// Counts APIServices that became unavailable.
    lost: Counter,
}

type Observer = fn(&Aggregation, &ObjectChange);

/// Cached clients.
#[derive(Default)]
struct Clients {
    /// One per trust configuration.
    plain: Vec<(Backend, HttpClient)>,
    /// By APIService and user.
    transports: HashMap<(String, String), HttpsTransport>,
}

impl Aggregation {
    /// Creates the aggregator and subscribes to APIServices.
    pub fn follow(core: &Arc<Core>, services: Arc<Services>, identity: Identity) -> Arc<Self> {
        let this = Arc::new(Self {
            core: Arc::clone(core),
            services,
            identity: RwLock::new(identity),
            table: RwLock::default(),
            found: Mutex::default(),
            clients: Mutex::default(),
            queue: Queue::with_backoff(RETRIES),
            changed: tokio::sync::Notify::new(),
            changes: AtomicU64::new(0),
            openapi: openapi::SwaggerCache::default(),
            lost: Counter::new(
                "aggregator_unavailable_apiservice_total",
                "[ALPHA] How often APIServices became unavailable.",
            ),
        });
        let observers: [(&str, &str, Observer); 3] = [
            (GROUP, "apiservices", Self::service_changed),
            ("", "services", Self::backend_changed),
            ("discovery.k8s.io", "endpointslices", Self::slice_changed),
        ];
        for (group, plural, observer) in observers {
            let Some(row) = core.resource_def(group, plural) else {
                continue;
            };
            let weak = Arc::downgrade(&this);
            let observer = move |change: &ObjectChange| {
                if let Some(this) = weak.upgrade() {
                    observer(&this, change);
                }
            };
            core.cache.bucket(&row).observe(Arc::new(observer));
        }
        let weak = Arc::downgrade(&this);
        core.registry.on_change(Box::new(move || {
            if let Some(this) = weak.upgrade() {
                this.changed.notify_one();
            }
        }));
        this
    }

    /// Replaces the client certificate for subsequent requests.
    pub fn replace_identity(&self, identity: &Identity) {
        let mut slot = self.identity.write();
        *slot = identity.clone();
        *self.clients.lock() = Clients::default();
    }

    fn identity(&self) -> Identity {
        self.identity.read().clone()
    }

    pub(crate) fn table(&self) -> Arc<Table> {
        let table = self.table.read();
        Arc::clone(&table)
    }

    pub(crate) fn changes(&self) -> u64 {
        self.changes.load(Ordering::Acquire)
    }

    /// The extension APIService that serves `path`, if any. OpenAPI paths match only while it is available.
    pub(crate) fn of_path(&self, path: &str) -> Option<Arc<ApiServiceEntry>> {
        let table = self.table();
        let found = table.of_path(path)?;
        (found.available || !path.starts_with("/openapi/")).then(|| Arc::clone(found))
    }

    fn service_changed(&self, change: &ObjectChange) {
        let new = change.new.as_ref();
        let new = new.and_then(|bytes| serde_json::from_slice::<Value>(bytes).ok());
        if let Some(object) = &new {
            self.count_lost(object);
        }
        let new = new.map(|object| ApiServiceEntry::parse(&object));
        {
            let mut slot = self.table.write();
            let Some(changed) = slot.with(&change.name, new) else {
                return;
            };
            *slot = Arc::new(changed);
        }
        self.changes.fetch_add(1, Ordering::AcqRel);
        let mut clients = self.clients.lock();
        let table = self.table();
        let is_used = |known: &Backend| {
            let mut all = table.delegated().filter_map(|one| one.backend.as_ref());
            all.any(|one| one == known)
        };
        clients.plain.retain(|(known, _)| is_used(known));
        clients
            .transports
            .retain(|(name, _), _| *name != change.name);
        drop(clients);
        self.changed.notify_one();
        self.queue.add(change.name.clone());
    }

    /// Counts an APIService's transition to unavailable.
    fn count_lost(&self, object: &Value) {
        let new = ApiServiceEntry::parse(object);
        let was_there = self.table().get(&new.name).is_some_and(|one| one.available);
        if was_there && !new.available {
            let reason = table::availability(object).map(|one| meta::text(one, &["reason"]));
            let reason = reason.unwrap_or("UnknownReason");
            self.lost.count(&[("name", &new.name), ("reason", reason)]);
        }
    }

    /// Writes the metrics.
    pub(crate) fn measure(&self, out: &mut String) {
        let name = "aggregator_unavailable_apiservice";
        let help = "[ALPHA] Whether an APIService is unavailable.";
        let mut family = Family::new(out, name, "gauge", help);
        for one in self.table().all() {
            let labels = format!("name=\"{}\"", escape(&one.name));
            family.series(&labels, u8::from(!one.available));
        }
        self.lost.render(out);
    }

    /// Handles the creation, update or deletion of a Service.
    fn backend_changed(&self, change: &ObjectChange) {
        self.wake(&change.namespace, |backend| backend.name == change.name);
    }

    fn slice_changed(&self, change: &ObjectChange) {
        // Slices change constantly and rarely matter, so filter by namespace before parsing.
        let table = self.table();
        let mut backends = table.delegated().filter_map(|one| one.backend.as_ref());
        if !backends.any(|backend| backend.namespace == change.namespace) {
            return;
        }
        let slice = change.new.as_ref().or(change.old.as_ref());
        let slice = slice.and_then(|bytes| serde_json::from_slice::<Value>(bytes).ok());
        let service = slice.as_ref().map(services::service_of).unwrap_or_default();
        self.wake(&change.namespace, |backend| backend.name == service);
    }

    fn wake(&self, namespace: &str, is_meant: impl Fn(&Backend) -> bool) {
        for one in self.table().delegated() {
            let backend = one.backend.as_ref();
            if backend.is_some_and(|backend| backend.namespace == namespace && is_meant(backend)) {
                self.queue.add(one.name.clone());
            }
        }
    }

    /// Schedules a check after a proxied request failed: the server may be down.
    pub(crate) fn recheck(&self, name: &str) {
        self.queue.add(name.to_owned());
    }

    /// The cached client for the backend's trust configuration.
    pub(crate) fn client(&self, backend: &Backend) -> Result<HttpClient, ClientError> {
        let same_trust = |one: &Backend| {
            one.authorities == backend.authorities && one.unchecked == backend.unchecked
        };
        if let Some((_, client)) = self
            .clients
            .lock()
            .plain
            .iter()
            .find(|(one, _)| same_trust(one))
        {
            return Ok(client.clone());
        }
        let client = HttpClient::new(&ClientConfig {
            tls: ClientTls {
                trust: backend.trust(),
                identity: Some(self.identity()),
            },
            dialer: Arc::clone(&self.services) as Arc<dyn Dialer>,
            http2: true,
        })?;
        let mut clients = self.clients.lock();
        clients.plain.push((backend.clone(), client.clone()));
        Ok(client)
    }

    pub(crate) fn view(&self) -> AggregationSnapshot {
        AggregationSnapshot {
            table: self.table(),
            found: self.found.lock().clone(),
        }
    }

    pub(crate) fn found(&self, name: &str) -> DiscoveryResult {
        self.found.lock().get(name).cloned().unwrap_or_default()
    }

    /// Stores the discovery results and publishes any change.
    fn learn(&self, name: &str, new: Option<DiscoveryResult>) {
        {
            let mut found = self.found.lock();
            if found.get(name) == new.as_ref() {
                return;
            }
            match new {
                Some(new) => found.insert(name.to_owned(), new),
                None => found.remove(name),
            };
        }
        if self.found.lock().get(name).is_none() {
            self.openapi.forget(name);
        }
        self.changes.fetch_add(1, Ordering::AcqRel);
        self.publish();
    }

    /// Updates the registry from the discovery results.
    fn publish(&self) {
        let table = self.table();
        let mut discovered = Vec::new();
        let mut unknown = Vec::new();
        for one in table.delegated() {
            let found = self.found(&one.name);
            if !found.current {
                unknown.push((one.group.clone(), one.version.clone()));
            }
            discovered.push(DiscoveredVersion {
                group: one.group.clone(),
                version: one.version.clone(),
                resources: found.resources.unwrap_or_default(),
            });
        }
        let rows = delegated::resource_defs(&discovered)
            .into_iter()
            .map(Arc::new);
        self.core.registry.delegate(Delegated {
            resources: rows.collect(),
            unknown,
        });
    }
}
