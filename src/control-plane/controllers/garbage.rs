//! The garbage collector: deletes objects whose owners are gone.
//!
//! Watches the metadata of every deletable resource and tracks ownership in a [`Graph`]. Before it deletes anything, it
//! reads the object and each unknown owner from the API server. It also completes foreground deletion (an owner is
//! removed after its blocking dependents) and orphaning (dependents are released before their owner is removed). The
//! set of resources changes at run time and objects are untyped, so it is not a
//! [`Controller`](sampan_client::runtime::Controller), but it uses the same queue.

mod collector;
mod graph;

use std::collections::HashMap;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use parking_lot::{Mutex, MutexGuard};
use sampan_api::text::from_member;
use sampan_api::{GroupVersionResource, Meta, ResourceDef, Target, Verb};
use sampan_client::reflector::{Reflector, Sink};
use sampan_client::{ListParams, Queue, Recorder, runtime};
use sampan_util::{Shutdown, task};
use serde::Deserialize as _;
use tokio::sync::{Notify, watch};

use crate::context::Context;
use collector::Collector;
use graph::{Graph, Uid, WatchedResource};

pub const NAME: &str = "generic-garbage-collector";
const WORKERS: usize = 8;

/// The graph, queue and signals that all sinks and workers share.
pub(crate) struct CollectorState {
    graph: Mutex<Graph>,
    queue: Queue<Uid>,
    /// Nothing is enqueued before every resource has been listed once.
    started: watch::Sender<bool>,
    /// Notified when resource definitions are added or removed.
    rows_changed: Notify,
    /// Notified when objects are deleted.
    departed: Notify,
}

impl CollectorState {
    fn new() -> Self {
        Self {
            graph: Mutex::default(),
            queue: Queue::new(),
            started: watch::Sender::new(false),
            rows_changed: Notify::new(),
            departed: Notify::new(),
        }
    }

    pub(crate) fn graph(&self) -> MutexGuard<'_, Graph> {
        self.graph.lock()
    }

    fn enqueue(&self, uids: Vec<Uid>) {
        if *self.started.borrow() {
            for uid in uids {
                self.queue.add(uid);
            }
        }
    }
}

/// Listeners for object deletions, called with the namespace, or `None` if any namespace may be affected. The garbage
/// collector sees every deletion, so no other controller has to watch all resources.
#[derive(Clone, Default)]
pub struct DeletionListeners(Arc<Mutex<Vec<Listener>>>);

type Listener = Box<dyn Fn(Option<&str>) + Send + Sync>;

impl DeletionListeners {
    /// The listener may only enqueue.
    pub(crate) fn on_deletion(&self, listener: impl Fn(Option<&str>) + Send + Sync + 'static) {
        self.listeners().push(Box::new(listener));
    }

    fn notify(&self, namespace: Option<&str>) {
        for listener in self.listeners().iter() {
            listener(namespace);
        }
    }

    fn listeners(&self) -> MutexGuard<'_, Vec<Listener>> {
        self.0.lock()
    }
}

/// Runs until shutdown.
pub async fn run(context: Arc<Context>) {
    let shared = Arc::new(CollectorState::new());
    let client = (context.client_of)(NAME);
    let following = task::spawn(
        "garbage-collector-rows",
        watch_resources(Arc::clone(&context), Arc::clone(&shared)),
    );
    let collector = Arc::new(Collector {
        recorder: Recorder::new(client.clone(), "garbage-collector-controller", ""),
        client,
        registry: Arc::clone(&context.settings.registry),
        shared: Arc::clone(&shared),
    });
    let queue = shared.queue.clone();
    runtime::work(NAME, WORKERS, context.runtime(), queue, move |uid: Uid| {
        let collector = Arc::clone(&collector);
        async move { collector.attend(&uid).await }
    })
    .await;
    following.await.ok();
}

/// The watch of one resource.
struct ResourceWatch {
    row: Arc<WatchedResource>,
    shutdown: Shutdown,
    synced: watch::Receiver<bool>,
    delegated: bool,
    custom: bool,
}

/// Watches every resource of the registry, including those added later.
async fn watch_resources(context: Arc<Context>, shared: Arc<CollectorState>) {
    let mut followed: HashMap<ResourceWatchKey, ResourceWatch> = HashMap::new();
    let weak = Arc::downgrade(&shared);
    context.settings.registry.on_change(Box::new(move || {
        if let Some(shared) = weak.upgrade() {
            shared.rows_changed.notify_one();
        }
    }));
    loop {
        let rows = context.settings.registry.snapshot();
        let wanted: HashMap<ResourceWatchKey, &Arc<ResourceDef>> = rows
            .with_objects()
            .filter(|row| is_collected(row))
            .map(|row| (followable(row), row))
            .collect();
        for (_, one) in followed.extract_if(|key, _| !wanted.contains_key(key)) {
            task::spawn("garbage-collector-leaves", leave(one, Arc::clone(&shared)));
        }
        for (key, row) in wanted {
            followed
                .entry(key)
                .or_insert_with(|| follow(row, &context, &shared));
        }
        if !*shared.started.borrow() {
            // An aggregated API server may be down for long; its objects are added when it responds.
            let limit = tokio::time::Instant::now() + FIRST_LISTS;
            for one in followed.values_mut().filter(|one| !one.delegated) {
                tokio::select! {
                    () = tokio::time::sleep_until(limit), if one.custom => {}
                    _ = one.synced.wait_for(|synced| *synced) => {}
                    () = context.shutdown.wait() => return,
                }
            }
            shared.started.send_replace(true);
        }
        // On every registry change: owners of a previously unknown kind can now be looked up.
        let doubtful = shared.graph().candidates();
        shared.enqueue(doubtful);
        tokio::select! {
            () = shared.rows_changed.notified() => {}
            () = context.shutdown.wait() => return,
        }
    }
}

/// How long custom resources may delay the collector's start: their CRD may be deleted, or their conversion webhook be
/// down.
const FIRST_LISTS: Duration = Duration::from_secs(30);

/// How long to wait for the final events of a resource that is no longer served.
const LAST_CHANGES: Duration = Duration::from_secs(30);

/// Stops a watch after its final events. A CRD is deleted after its objects, but the registry may report that before
/// the watch delivers their deletions, which must still be observed: the objects cannot be looked up later. Objects
/// that remain are dropped from the graph.
async fn leave(one: ResourceWatch, shared: Arc<CollectorState>) {
    let all_gone = async {
        loop {
            let departed = shared.departed.notified();
            if !shared.graph().has_any_of(&one.row) {
                return;
            }
            departed.await;
        }
    };
    tokio::select! {
        _ = tokio::time::timeout(LAST_CHANGES, all_gone) => {}
        () = one.shutdown.wait() => {}
    }
    one.shutdown.trigger();
    shared.graph().forget(&one.row);
}

/// Identifies a watch. It includes the kind, because a recreated resource may have a different one.
type ResourceWatchKey = (GroupVersionResource, String);

fn followable(row: &ResourceDef) -> ResourceWatchKey {
    (row.storage_gvr(), row.kind.to_string())
}

/// Events are excluded: they expire by TTL.
fn is_collected(row: &ResourceDef) -> bool {
    let verbs = [Verb::List, Verb::Watch, Verb::Delete];
    row.plural != "events" && verbs.iter().all(|verb| row.allows(*verb))
}

fn follow(
    row: &Arc<ResourceDef>,
    context: &Context,
    shared: &Arc<CollectorState>,
) -> ResourceWatch {
    let shutdown = context.shutdown.child();
    let synced = watch::Sender::new(false);
    let receiver = synced.subscribe();
    let followed = Arc::new(WatchedResource::of(row));
    let reflector = Reflector {
        client: context.shared.clone(),
        target: Target {
            resource: followed.resource.clone(),
            namespace: None,
            name: None,
            subresource: None,
        },
        params: ListParams::metadata_only(),
        sink: Arc::new(GraphSink {
            row: Arc::clone(&followed),
            shared: Arc::clone(shared),
            departures: context.departures.clone(),
            synced,
        }),
    };
    task::spawn("garbage-collector", reflector.run(shutdown.clone()));
    ResourceWatch {
        row: followed,
        shutdown,
        synced: receiver,
        delegated: row.delegated,
        custom: row.is_custom(),
    }
}

/// Feeds one resource's watch events into the graph.
struct GraphSink {
    row: Arc<WatchedResource>,
    shared: Arc<CollectorState>,
    departures: DeletionListeners,
    synced: watch::Sender<bool>,
}

impl GraphSink {
    fn read(&self, object: &Bytes) -> Option<Meta> {
        // Only the metadata is scanned.
        let metadata = from_member(object, "metadata").unwrap_or_default();
        match Meta::deserialize(&mut serde_json::Deserializer::from_slice(metadata)) {
            Ok(meta) => Some(meta),
            Err(error) => {
                tracing::error!(resource = %self.row.resource, %error, "cannot read an object");
                None
            }
        }
    }
}

impl Sink for GraphSink {
    fn replace(&self, items: Vec<Bytes>, _: &str) {
        let metas = items.iter().filter_map(|object| self.read(object));
        let doubtful = self.shared.graph().replace(&self.row, metas.collect());
        self.shared.enqueue(doubtful);
        self.shared.departed.notify_waiters();
        self.synced.send_replace(true);
        // A list does not show which objects were deleted.
        self.departures.notify(None);
    }

    fn apply(&self, object: Bytes) {
        if let Some(meta) = self.read(&object) {
            let doubtful = self.shared.graph().apply(&self.row, &meta);
            self.shared.enqueue(doubtful);
        }
    }

    fn delete(&self, object: Bytes) {
        if let Some(meta) = self.read(&object) {
            let doubtful = self.shared.graph().delete(&meta.uid);
            self.shared.enqueue(doubtful);
            self.shared.departed.notify_waiters();
            if !meta.namespace.is_empty() {
                self.departures.notify(Some(&meta.namespace));
            }
        }
    }
}

#[cfg(test)]
mod tests;
