//! Passes whole versions of API groups on to the API servers that have them, and tells of them as if they were served here.
//!
//! An APIService that names a Service stands for such a version ([`table`]). [`check`] asks each of them now and then and keeps
//! its condition; what it finds out becomes rows of the registry, so that garbage collection and the deletion of
//! namespaces see their objects. Requests by HTTP go through `http::aggregated`, those of components in this process through
//! [`remote`]. [`registration`] makes the APIServices of what is served here. Upstream counterpart: kube-aggregator.

use std::collections::{BTreeMap, HashMap};
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError, RwLock};
use std::time::Duration;

use sampan_api::delegated::{self, Discovered};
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

use table::{Backend, Registered, Table};

pub(crate) const GROUP: &str = "apiregistration.k8s.io";
pub(crate) const KIND: &str = "APIService";

/// Pauses after a check that failed.
const RETRIES: Backoff = Backoff::new(Duration::from_millis(200), Duration::from_secs(30));

/// What is known of a delegated version.
#[derive(Debug, Clone, Default, PartialEq)]
pub struct Found {
    /// As aggregated discovery lists them.
    pub(crate) resources: Option<Value>,
    /// The last question was answered.
    pub(crate) current: bool,
    /// Where its schemas are: path and URL, as in the index of version 3.
    pub(crate) schemas: BTreeMap<String, String>,
}

/// What discovery and schemas tell of other API servers, at one moment.
#[derive(Debug, Clone, Default)]
pub struct View {
    pub(crate) table: Arc<Table>,
    pub(crate) found: BTreeMap<String, Found>,
}

impl View {
    /// What is known of a version, if another server has it.
    pub(crate) fn of_version(&self, group: &str, version: &str) -> Option<Found> {
        let one = self.table.of_version(group, version)?;
        one.backend.as_ref()?;
        Some(self.found.get(&one.name).cloned().unwrap_or_default())
    }

    #[cfg(test)]
    pub(crate) fn add(&mut self, object: &Value, found: Found) {
        let one = Registered::parse(object);
        let name = one.name.clone();
        if let Some(table) = self.table.with(&name, Some(one)) {
            self.table = Arc::new(table);
        }
        self.found.insert(name, found);
    }
}

/// Everything that passes requests on; shared by the front and the pipeline.
pub struct Aggregation {
    core: Arc<Core>,
    pub(crate) services: Arc<Services>,
    /// What other API servers know us by.
    identity: RwLock<Identity>,
    table: RwLock<Arc<Table>>,
    found: Mutex<BTreeMap<String, Found>>,
    clients: Mutex<Clients>,
    /// Names of APIServices to look at.
    queue: Queue<String>,
    /// Something that registration looks at has changed.
    changed: tokio::sync::Notify,
    /// Counts changes of what is told of others.
    changes: AtomicU64,
    openapi: openapi::Kept,
    /// How often others were there, and then were not.
    lost: Counter,
}

type Observer = fn(&Aggregation, &ObjectChange);

/// Connections that are used again.
#[derive(Default)]
struct Clients {
    /// By whom they trust.
    plain: Vec<(Backend, HttpClient)>,
    /// By APIService and user.
    transports: HashMap<(String, String), HttpsTransport>,
}

fn lock<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock().unwrap_or_else(PoisonError::into_inner)
}

impl Aggregation {
    /// Follows the APIServices from now on.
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
            openapi: openapi::Kept::default(),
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
            let Some(row) = core.row(group, plural) else {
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

    /// Other API servers are shown this from now on.
    pub fn replace_identity(&self, identity: &Identity) {
        let mut slot = self
            .identity
            .write()
            .unwrap_or_else(PoisonError::into_inner);
        *slot = identity.clone();
        *lock(&self.clients) = Clients::default();
    }

    fn identity(&self) -> Identity {
        let identity = self.identity.read();
        identity.unwrap_or_else(PoisonError::into_inner).clone()
    }

    pub(crate) fn table(&self) -> Arc<Table> {
        let table = self.table.read();
        Arc::clone(&table.unwrap_or_else(PoisonError::into_inner))
    }

    pub(crate) fn changes(&self) -> u64 {
        self.changes.load(Ordering::Acquire)
    }

    /// Who has to answer a request, if it is another server. Schemas are only there while it is.
    pub(crate) fn of_path(&self, path: &str) -> Option<Arc<Registered>> {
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
        let new = new.map(|object| Registered::parse(&object));
        {
            let mut slot = self.table.write().unwrap_or_else(PoisonError::into_inner);
            let Some(changed) = slot.with(&change.name, new) else {
                return;
            };
            *slot = Arc::new(changed);
        }
        self.changes.fetch_add(1, Ordering::AcqRel);
        let mut clients = lock(&self.clients);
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

    /// Counts another server that was there until now.
    fn count_lost(&self, object: &Value) {
        let new = Registered::parse(object);
        let was_there = self.table().get(&new.name).is_some_and(|one| one.available);
        if was_there && !new.available {
            let reason = table::availability(object).map(|one| meta::text(one, &["reason"]));
            let reason = reason.unwrap_or("UnknownReason");
            self.lost.count(&[("name", &new.name), ("reason", reason)]);
        }
    }

    /// Lines for the metrics.
    pub(crate) fn measure(&self, out: &mut String) {
        let name = "aggregator_unavailable_apiservice";
        let help = "[ALPHA] Whether an APIService is unavailable.";
        let mut family = Family::new(out, name, "gauge", help);
        for one in self.table().all() {
            let labels = format!("name=\"{}\"", escape(&one.name));
            family.series(&labels, u8::from(!one.available));
        }
        self.lost.measure(out);
    }

    /// A Service came, changed or went.
    fn backend_changed(&self, change: &ObjectChange) {
        self.wake(&change.namespace, |backend| backend.name == change.name);
    }

    fn slice_changed(&self, change: &ObjectChange) {
        // Slices change all the time, and hardly ever does one matter.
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

    /// A request could not be passed on: the server may be lost.
    pub(crate) fn doubt(&self, name: &str) {
        self.queue.add(name.to_owned());
    }

    /// The client for a server that is believed so.
    pub(crate) fn client(&self, backend: &Backend) -> Result<HttpClient, ClientError> {
        let same_trust = |one: &Backend| {
            one.authorities == backend.authorities && one.unchecked == backend.unchecked
        };
        if let Some((_, client)) = lock(&self.clients)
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
        let mut clients = lock(&self.clients);
        clients.plain.push((backend.clone(), client.clone()));
        Ok(client)
    }

    pub(crate) fn view(&self) -> View {
        View {
            table: self.table(),
            found: lock(&self.found).clone(),
        }
    }

    pub(crate) fn found(&self, name: &str) -> Found {
        lock(&self.found).get(name).cloned().unwrap_or_default()
    }

    /// Remembers what was found out, and lets everybody know.
    fn learn(&self, name: &str, new: Option<Found>) {
        {
            let mut found = lock(&self.found);
            if found.get(name) == new.as_ref() {
                return;
            }
            match new {
                Some(new) => found.insert(name.to_owned(), new),
                None => found.remove(name),
            };
        }
        if lock(&self.found).get(name).is_none() {
            self.openapi.forget(name);
        }
        self.changes.fetch_add(1, Ordering::AcqRel);
        self.publish();
    }

    /// Brings the registry in line with what is known.
    fn publish(&self) {
        let table = self.table();
        let mut discovered = Vec::new();
        let mut unknown = Vec::new();
        for one in table.delegated() {
            let found = self.found(&one.name);
            if !found.current {
                unknown.push((one.group.clone(), one.version.clone()));
            }
            discovered.push(Discovered {
                group: one.group.clone(),
                version: one.version.clone(),
                resources: found.resources.unwrap_or_default(),
            });
        }
        let rows = delegated::rows(&discovered).into_iter().map(Arc::new);
        self.core.registry.delegate(Delegated {
            rows: rows.collect(),
            unknown,
        });
    }
}
