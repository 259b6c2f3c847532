//! The three implementations of `Store`: one contract for all, and what only etcd can do to its clients.

mod contract;
mod etcd;

use std::collections::BTreeMap;
use std::path::Path;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use bytes::Bytes;
use sampan_etcd::{Endpoints, EtcdOptions, EtcdStore, Marker, transfer};
use sampan_store::raft::Server;
use sampan_store::{Change, Class, Event, Expect, Key, Mutation, Revision, Sink, Store};

use crate::support::etcd::Etcd;
use crate::support::{PATIENCE, Scratch, load, netns};

/// What a store has told its sink.
#[derive(Default, Clone)]
struct Seen {
    state: BTreeMap<String, (Revision, Bytes)>,
    revision: Revision,
    events: Vec<Event>,
    jumps: usize,
}

/// Panics on an event that is out of order, or does not follow from the state before it.
#[derive(Default)]
struct Recorder(Mutex<Seen>);

impl Seen {
    fn apply(&mut self, event: &Event) {
        let old = match event.value.clone() {
            Some(value) => self
                .state
                .insert(event.key.to_string(), (event.revision, value)),
            None => self.state.remove(&*event.key),
        };
        assert_eq!(event.previous, old.map(|(revision, _)| revision));
    }
}

impl Recorder {
    fn seen(&self) -> Seen {
        self.0.lock().unwrap().clone()
    }

    fn revision_of(&self, key: &str) -> Option<Revision> {
        self.0.lock().unwrap().state.get(key).map(|found| found.0)
    }

    /// Without the keys that a store keeps for itself.
    fn below(&self, prefix: &str) -> BTreeMap<String, (Revision, Bytes)> {
        let mut state = self.seen().state;
        state.retain(|key, _| key.starts_with(prefix));
        state
    }
}

impl Sink for Recorder {
    fn record(&self, key: &Key, value: &[u8], _: Revision, revision: Revision) {
        let value = (revision, Bytes::copy_from_slice(value));
        let mut seen = self.0.lock().unwrap();
        assert_eq!(seen.state.insert(key.to_string(), value), None);
    }

    fn loaded(&self, revision: Revision) {
        self.0.lock().unwrap().revision = revision;
    }

    fn committed(&self, batch: &[Event]) {
        let mut seen = self.0.lock().unwrap();
        for event in batch {
            assert!(std::mem::replace(&mut seen.revision, event.revision) < event.revision);
            seen.apply(event);
            seen.events.push(event.clone());
        }
    }

    fn restored(&self, changes: &mut dyn Iterator<Item = Event>, revision: Revision) {
        let mut seen = self.0.lock().unwrap();
        changes.for_each(|event| seen.apply(&event));
        assert!(std::mem::replace(&mut seen.revision, revision) < revision);
        seen.jumps += 1;
    }
}

fn put(key: &str, expect: Expect, value: impl Into<Bytes>) -> Mutation {
    Mutation {
        change: Change::Put(value.into()),
        ..delete(key, expect)
    }
}

fn delete(key: &str, expect: Expect) -> Mutation {
    Mutation {
        key: key.into(),
        expect,
        change: Change::Delete,
        class: Class::Durable,
        attachment: None,
    }
}

/// [`crate::support::eventually`] for futures.
async fn until<T, E: std::fmt::Debug>(
    what: &str,
    mut check: impl AsyncFnMut() -> Result<T, E>,
) -> T {
    let deadline = tokio::time::Instant::now() + PATIENCE;
    loop {
        match check().await {
            Ok(value) => return value,
            Err(last) => assert!(tokio::time::Instant::now() < deadline, "{what}: {last:?}"),
        }
        tokio::time::sleep(Duration::from_millis(50)).await;
    }
}

fn block_on(test: impl Future<Output = ()>) {
    let mut builder = tokio::runtime::Builder::new_multi_thread();
    let runtime = builder.worker_threads(2).enable_all().build().unwrap();
    runtime.block_on(test);
}

const CLUSTER: &str = "cluster";

/// Runs a test in the network namespace of an etcd that holds an empty cluster.
fn with_etcd(options: &[&str], test: impl AsyncFnOnce(&mut Etcd, &Path) + Send) {
    let (scratch, machines) = (Scratch::new("etcd"), netns::pair());
    // On a busy disk etcd would time writes out.
    let options = [options, &["--unsafe-no-fsync"]].concat();
    let mut etcd = Etcd::cluster(scratch.path(), &machines[..1], &options).remove(0);
    let found = async |endpoints: &Endpoints| {
        let founding = transfer::survey(endpoints).await?.claim(CLUSTER).await?;
        founding.ok_or(sampan_etcd::Error::Timeout)?.finish().await
    };
    let run = || {
        load::enter(Path::new(&machines[0].path()));
        block_on(async {
            until("the cluster is created", async || {
                found(&etcd.endpoints).await
            })
            .await;
            test(&mut etcd, scratch.path()).await;
        });
    };
    std::thread::scope(|scope| drop(scope.spawn(run)));
}

/// With timeouts that no busy machine reaches.
fn etcd_options(endpoints: &Endpoints, name: &str) -> EtcdOptions {
    let server = Server {
        name: name.to_owned(),
        ..Server::default()
    };
    EtcdOptions {
        timeout: PATIENCE,
        lease_ttl: 2 * PATIENCE,
        ..EtcdOptions::new(&Marker::new(CLUSTER.to_owned(), endpoints.clone()), server)
    }
}

async fn catch_up(store: &dyn Store) {
    let barrier = async || match store.barrier() {
        Some(barrier) => barrier.await,
        None => Ok(()),
    };
    until("the store serves", barrier).await;
}

async fn started<S: Store>(store: S) -> (Arc<S>, Arc<Recorder>) {
    let sink = Arc::new(Recorder::default());
    store.start(sink.clone()).unwrap();
    catch_up(&store).await;
    (Arc::new(store), sink)
}

async fn open_etcd(options: EtcdOptions) -> (Arc<EtcdStore>, Arc<Recorder>) {
    started(EtcdStore::open(options).await).await
}
