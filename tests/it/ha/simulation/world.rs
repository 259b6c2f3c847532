//! Three real Raft stores on one thread, with a paused clock, an in-memory network and disks that lose power.

use std::collections::{BTreeMap, BTreeSet};
use std::path::PathBuf;
use std::sync::atomic::{AtomicBool, AtomicU32, Ordering};
use std::sync::{Arc, Mutex};
use std::time::Duration;

use bytes::Bytes;
use futures_util::future::BoxFuture;
use rand::rngs::SmallRng;
use rand::{Rng as _, SeedableRng as _};
use sampan_store::raft::{
    self, CallError, DiskIo, MemberId, RaftOptions, RaftStore, Server, Timing, Transport,
};
use sampan_store::{Event, Key, Revision, Role, Sink, SqliteOptions, Store};
use tokio::time::{sleep, timeout};

use crate::faults::disk::{Image, Platter, Unsynced};
use crate::faults::vfs::{self, Kind, Recorder};
use crate::ha::history::{History, State, Stream};
use crate::support::Scratch;

/// Keys with this prefix are created once and recorded in the history.
pub const RECORDED: &str = "/once/";
const FILES: [([Kind; 2], [&str; 2]); 2] = [
    ([Kind::Database, Kind::Log], ["state.db", "state.db-wal"]),
    (
        [Kind::RaftDatabase, Kind::RaftLog],
        ["raft.db", "raft.db-wal"],
    ),
];

/// One machine from power-on to power cut.
pub struct Boot {
    pub store: RaftStore,
    pub cache: Arc<Cache>,
    pub disk: &'static Recorder,
    directory: PathBuf,
    /// The files at power-on.
    images: [Image; 2],
}

pub struct World {
    pub history: History,
    pub random: Mutex<SmallRng>,
    /// Packets from the first machine to the second are dropped.
    pub blocked: Mutex<BTreeSet<(usize, usize)>>,
    /// One in so many messages is lost.
    pub loss: AtomicU32,
    pub snapshots: Arc<AtomicU32>,
    running: Mutex<BTreeMap<usize, Arc<Boot>>>,
    /// What the next power-on finds.
    directories: Mutex<BTreeMap<usize, PathBuf>>,
    scratch: Scratch,
}

fn server(machine: usize) -> Server {
    Server {
        is_witness: false,
        name: format!("s{machine}"),
        address: machine.to_string(),
    }
}

impl World {
    pub fn new(seed: u64) -> Arc<Self> {
        Arc::new(Self {
            history: History::default(),
            random: Mutex::new(SmallRng::seed_from_u64(seed)),
            blocked: Mutex::default(),
            loss: AtomicU32::new(0),
            snapshots: Arc::default(),
            running: Mutex::default(),
            directories: Mutex::default(),
            scratch: Scratch::new("sim"),
        })
    }

    pub fn pick(&self, range: std::ops::Range<u64>) -> u64 {
        self.random.lock().unwrap().random_range(range)
    }

    pub fn files(&self, machine: usize) -> SqliteOptions {
        let mut directories = self.directories.lock().unwrap();
        let directory = directories
            .entry(machine)
            .or_insert_with(|| self.scratch.path().join(machine.to_string()));
        SqliteOptions {
            ballast: 0,
            history: 20,
            volatile_delay: Duration::from_secs(2),
            ..SqliteOptions::new(&*directory)
        }
    }

    /// Converts the store of machine 0, whose disk has this latency.
    pub async fn found(self: &Arc<Self>, latency: Duration) {
        raft::found(&self.files(0), &server(0)).unwrap();
        self.power_on(0, latency).await;
    }

    pub async fn join(self: &Arc<Self>, machine: usize) {
        let cluster_id = self.boot(0).unwrap().store.status().cluster_id;
        raft::prepare_join(&self.files(machine), &cluster_id).unwrap();
        self.power_on(machine, Duration::from_millis(1)).await;
    }

    /// A cluster of three voters.
    pub async fn form(self: &Arc<Self>, latency: Duration) {
        self.found(latency).await;
        for machine in [1, 2] {
            self.join(machine).await;
        }
        self.until("three voters", || {
            let members = self.boot(1).unwrap().store.members();
            members.iter().filter(|one| one.is_voter).count() == 3
        })
        .await;
        // The change of voters has a second step.
        sleep(Duration::from_secs(2)).await;
    }

    pub async fn until(&self, what: &str, holds: impl Fn() -> bool) {
        let wait = async {
            while !holds() {
                sleep(Duration::from_millis(20)).await;
            }
        };
        assert!(
            timeout(Duration::from_secs(120), wait).await.is_ok(),
            "never: {what}"
        );
    }

    pub fn boot(&self, machine: usize) -> Option<Arc<Boot>> {
        self.running.lock().unwrap().get(&machine).cloned()
    }

    pub fn leader(&self) -> Option<usize> {
        let term = |machine| match *self.boot(machine)?.store.role().borrow() {
            Role::Leader(term) => Some((term, machine)),
            Role::Follower | Role::NoQuorum => None,
        };
        (0..3).filter_map(term).max().map(|(_, machine)| machine)
    }

    pub async fn power_on(self: &Arc<Self>, machine: usize, latency: Duration) {
        static DISKS: AtomicU32 = AtomicU32::new(0);
        let name = format!("simulation-{}", DISKS.fetch_add(1, Ordering::Relaxed));
        let disk = vfs::register(&name, self.pick(0..u64::MAX));
        let files = SqliteOptions {
            vfs: Some(name),
            ..self.files(machine)
        };
        let directory = files.directory.clone();
        let images =
            FILES.map(|(_, names)| names.map(|name| std::fs::read(directory.join(name)).ok()));
        // Drawn here, as openraft's own random numbers do not follow the seed.
        let election = self.pick(450..750);
        let options = RaftOptions {
            seeds: self
                .boot(0)
                .map(|first| (first.store.id(), server(0)))
                .into_iter()
                .collect(),
            timing: Timing::millis(150, election..election + 1),
            snapshot_entries: 20,
            disk_io: DiskIo::Simulated(latency),
            ..RaftOptions::new(files, server(machine))
        };
        let cache = Arc::new(Cache {
            is_powered: AtomicBool::new(true),
            state: Mutex::default(),
            streams: Mutex::default(),
            snapshots: self.snapshots.clone(),
        });
        let link = Link {
            world: Arc::downgrade(self),
            machine,
            cache: cache.clone(),
        };
        let store = RaftStore::open(options, Arc::new(link)).await.unwrap();
        store.start(cache.clone()).unwrap();
        let boot = Boot {
            store,
            cache,
            disk,
            directory,
            images,
        };
        self.running.lock().unwrap().insert(machine, Arc::new(boot));
    }

    /// The next power-on finds what had reached the disk by now. The store goes on for a moment, unheard and elsewhere.
    pub fn cut_power(&self, machine: usize, unsynced: Unsynced) {
        let Some(boot) = self.running.lock().unwrap().remove(&machine) else {
            return;
        };
        boot.cache.is_powered.store(false, Ordering::Relaxed);
        for stream in boot.cache.streams.lock().unwrap().drain(..) {
            self.history.watched(stream);
        }
        let next = self
            .scratch
            .path()
            .join(format!("{machine}-{}", self.pick(0..u64::MAX)));
        std::fs::create_dir(&next).unwrap();
        let ops = std::mem::take(&mut *boot.disk.ops.lock().unwrap());
        let random = &mut *self.random.lock().unwrap();
        for ((kinds, names), image) in FILES.into_iter().zip(&boot.images) {
            let mut platter = Platter::holding(kinds, image.clone());
            ops.iter().for_each(|op| platter.step(op, random));
            for (name, content) in names.into_iter().zip(platter.cut(unsynced, random)) {
                std::fs::write(next.join(name), content.unwrap_or_default()).unwrap();
            }
        }
        self.directories.lock().unwrap().insert(machine, next);
        tokio::spawn(async move {
            boot.store.shutdown().await;
            boot.disk.ops.lock().unwrap().clear();
            let _ = std::fs::remove_dir_all(&boot.directory);
        });
    }

    /// Whether a message gets from one machine to the other, after its delay.
    async fn carries(&self, from: usize, to: usize) -> bool {
        let is_slow = self.pick(0..50) == 0;
        sleep(Duration::from_millis(
            self.pick(1..if is_slow { 300 } else { 5 }),
        ))
        .await;
        let loss = self.loss.load(Ordering::Relaxed);
        !self.blocked.lock().unwrap().contains(&(from, to))
            && (loss == 0 || self.pick(0..loss.into()) > 0)
    }
}

struct Link {
    world: std::sync::Weak<World>,
    machine: usize,
    cache: Arc<Cache>,
}

impl Transport for Link {
    fn call(
        &self,
        member: MemberId,
        address: &str,
        request: Bytes,
        limit: Duration,
    ) -> BoxFuture<'static, Result<Bytes, CallError>> {
        let (from, to) = (self.machine, address.parse().unwrap());
        let world = self.world.upgrade().filter(|_| self.cache.is_powered());
        let ends =
            world.and_then(|world| Some((world.boot(from)?.store.id(), world.boot(to)?, world)));
        let Some((sender, receiver, world)) =
            ends.filter(|(_, receiver, _)| receiver.store.id() == member)
        else {
            return Box::pin(async { Err(CallError::NotSent("connection refused".to_owned())) });
        };
        // On a task of its own, as a request is not called back when its sender gives up.
        let exchange = tokio::spawn(async move {
            if world.carries(from, to).await && receiver.cache.is_powered() {
                let response = receiver.store.handle(sender, request).await;
                if receiver.cache.is_powered() && world.carries(to, from).await {
                    return response.map_err(|error| CallError::Failed(error.to_string()));
                }
            }
            sleep(limit).await;
            Err(CallError::Failed("lost".to_owned()))
        });
        Box::pin(async move {
            let response = timeout(limit, exchange).await.ok().and_then(Result::ok);
            response.unwrap_or_else(|| Err(CallError::Failed("timed out".to_owned())))
        })
    }
}

/// What an API server would serve from.
pub struct Cache {
    is_powered: AtomicBool,
    pub state: Mutex<State>,
    streams: Mutex<Vec<Stream>>,
    snapshots: Arc<AtomicU32>,
}

impl Cache {
    pub fn is_powered(&self) -> bool {
        self.is_powered.load(Ordering::Relaxed)
    }

    fn change(&self, events: &[Event]) {
        let mut state = self.state.lock().unwrap();
        for event in events {
            let before = match event.value {
                Some(_) => state.insert(event.key.to_string(), event.revision),
                None => state.remove(&*event.key),
            };
            assert_eq!(before, event.previous, "{}", event.key);
        }
    }
}

impl Sink for Cache {
    fn record(&self, key: &Key, _: &[u8], _: Revision, revision: Revision) {
        self.state.lock().unwrap().insert(key.to_string(), revision);
    }

    fn loaded(&self, after: Revision) {
        self.streams.lock().unwrap().push(Stream {
            after,
            events: Vec::new(),
        });
    }

    fn committed(&self, batch: &[Event]) {
        self.change(batch);
        if let Some(stream) = self.streams.lock().unwrap().last_mut() {
            let recorded = batch.iter().filter(|event| event.key.starts_with(RECORDED));
            stream
                .events
                .extend(recorded.map(|event| (event.revision, event.key.to_string())));
        }
    }

    fn restored(&self, changes: &[Event], revision: Revision) {
        self.snapshots.fetch_add(1, Ordering::Relaxed);
        self.change(changes);
        self.loaded(revision);
    }
}
