//! Three real Raft stores on one thread, with a paused clock, an in-memory network and disks that lose power, hang
//! and go back in time.

use std::collections::{BTreeMap, BTreeSet};
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicBool, AtomicU32, Ordering};
use std::sync::{Arc, Mutex};
use std::time::Duration;

use bytes::Bytes;
use futures_util::future::BoxFuture;
use rand::rngs::SmallRng;
use rand::{RngExt as _, SeedableRng as _};
use sampan_store::raft::{
    self, CallError, DiskIo, MemberId, RaftOptions, RaftStore, Server, Timing, Transport,
};
use sampan_store::{Error, Event, Key, Revision, Role, Sink, SqliteOptions, Store};
use tokio::sync::watch;
use tokio::time::{sleep, timeout};

use crate::cluster::faults::disk::{Image, Platter, Unsynced};
use crate::cluster::faults::vfs::{self, Kind, Recorder};
use crate::cluster::ha::history::{History, State, Stream};
use crate::support::Scratch;

/// Keys with this prefix are created once and recorded in the history.
pub const RECORDED: &str = "/once/";
/// The latency of a disk that does not respond.
pub const HUNG: Duration = Duration::from_secs(86_400);
const PROGRESS: &str = "raft.progress";
const FILES: [(Kind, &str); 5] = [
    (Kind::Database, "state.db"),
    (Kind::Log, "state.db-wal"),
    (Kind::RaftDatabase, "raft.db"),
    (Kind::RaftLog, "raft.db-wal"),
    (Kind::RaftJournal, "raft.journal"),
];

/// One machine from power-on to power cut.
pub struct Boot {
    pub store: RaftStore,
    pub cache: Arc<Cache>,
    pub disk: &'static Recorder,
    pub latency: watch::Sender<Duration>,
    directory: PathBuf,
    /// The files at power-on.
    images: Image<5>,
    progress: Option<Vec<u8>>,
}

pub struct World {
    pub history: History,
    pub random: Mutex<SmallRng>,
    /// Packets from the first machine to the second are dropped.
    pub blocked: Mutex<BTreeSet<(usize, usize)>>,
    /// One in so many messages is lost.
    pub loss: AtomicU32,
    pub snapshots: Arc<AtomicU32>,
    /// Members start as during an upgrade, and so stay on log format 1.
    pub is_on_trial: AtomicBool,
    /// The machines whose disks were made to lose data.
    pub corrupted: Mutex<BTreeSet<usize>>,
    /// The machines that have their second address.
    pub moved: Mutex<BTreeSet<usize>>,
    running: Mutex<BTreeMap<usize, Arc<Boot>>>,
    /// What the next power-on finds.
    directories: Mutex<BTreeMap<usize, PathBuf>>,
    /// The last id of each machine.
    ids: Mutex<BTreeMap<usize, MemberId>>,
    /// The machines that had to join again, and the files that they last moved aside.
    replaced: Mutex<BTreeMap<usize, SqliteOptions>>,
    /// The next request to this machine that holds these bytes has a bit of them flipped.
    garbled: Mutex<Option<(usize, &'static [u8])>>,
    /// The next request that holds these bytes is lost.
    pub doomed: Mutex<Option<&'static [u8]>>,
    cluster_id: std::sync::OnceLock<String>,
    scratch: Scratch,
}

/// Flips a bit in the first place where the file holds `needle`.
pub fn flip(path: &Path, needle: &[u8]) {
    let mut content = std::fs::read(path).unwrap();
    let at = content.windows(needle.len()).position(|one| one == needle);
    content[at.unwrap()] ^= 1;
    std::fs::write(path, content).unwrap();
}

impl World {
    pub fn new(seed: u64) -> Arc<Self> {
        Arc::new(Self {
            history: History::default(),
            random: Mutex::new(SmallRng::seed_from_u64(seed)),
            blocked: Mutex::default(),
            loss: AtomicU32::new(0),
            snapshots: Arc::default(),
            is_on_trial: AtomicBool::new(false),
            corrupted: Mutex::default(),
            moved: Mutex::default(),
            running: Mutex::default(),
            directories: Mutex::default(),
            ids: Mutex::default(),
            replaced: Mutex::default(),
            garbled: Mutex::default(),
            doomed: Mutex::default(),
            cluster_id: std::sync::OnceLock::new(),
            scratch: Scratch::new("sim"),
        })
    }

    fn server(&self, machine: usize) -> Server {
        let is_moved = self.moved.lock().unwrap().contains(&machine);
        Server {
            is_witness: false,
            name: format!("s{machine}"),
            address: format!("{machine}:{}", u8::from(is_moved)),
        }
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
        raft::bootstrap(&self.files(0), &self.server(0)).unwrap();
        self.power_on(0, latency).await;
    }

    pub async fn join(self: &Arc<Self>, machine: usize) {
        raft::prepare_join(&self.files(machine), self.cluster_id.get().unwrap()).unwrap();
        self.power_on(machine, Duration::from_millis(1)).await;
    }

    /// A cluster of three voters.
    pub async fn form(self: &Arc<Self>, latency: Duration) {
        self.found(latency).await;
        for machine in [1, 2] {
            self.join(machine).await;
        }
        self.wait_healthy().await;
    }

    /// Waits for three voters that serve, and for that to last.
    pub async fn wait_healthy(&self) {
        let is_healthy = || {
            let serves = |machine| {
                self.boot(machine).is_some_and(|boot| {
                    let voters = boot.store.members().into_iter().filter(|one| one.is_voter);
                    let ids = self.ids.lock().unwrap();
                    voters
                        .map(|one| one.id)
                        .eq(ids.values().copied().collect::<BTreeSet<_>>())
                        && *boot.store.role().borrow() != Role::NoQuorum
                        && boot.store.disk_problem().is_none()
                })
            };
            (0..3).all(serves)
        };
        loop {
            self.until("three healthy voters", is_healthy).await;
            // A change of voters has a second step.
            sleep(Duration::from_secs(2)).await;
            if is_healthy() {
                return;
            }
        }
    }

    fn new_directory(&self, machine: usize) -> PathBuf {
        let name = format!("{machine}-{}", self.pick(0..u64::MAX));
        let directory = self.scratch.path().join(name);
        std::fs::create_dir(&directory).unwrap();
        directory
    }

    /// A copy of a machine's files, as a hypervisor takes it.
    pub fn image(&self, machine: usize) -> PathBuf {
        let (from, to) = (self.files(machine).directory, self.new_directory(machine));
        for name in FILES.iter().map(|(_, name)| name).chain([&PROGRESS]) {
            let content = std::fs::read(from.join(name)).unwrap_or_default();
            std::fs::write(to.join(name), content).unwrap();
        }
        to
    }

    /// Cuts the power; the next power-on finds the image.
    pub fn roll_back(&self, machine: usize, image: PathBuf) {
        self.cut_power(machine, Unsynced::Gone);
        self.directories.lock().unwrap().insert(machine, image);
    }

    /// Flips a bit somewhere in the files of a machine that is off.
    pub fn flip_any_bit(&self, machine: usize) {
        let (_, name) = FILES[self.pick(0..FILES.len() as u64) as usize];
        let path = self.files(machine).directory.join(name);
        let mut content = std::fs::read(&path).unwrap();
        // Most bytes are unused.
        let used: Vec<usize> = (0..content.len()).filter(|at| content[*at] != 0).collect();
        if !used.is_empty() {
            content[used[self.pick(0..used.len() as u64) as usize]] ^= 1 << self.pick(0..8);
            std::fs::write(path, content).unwrap();
        }
    }

    /// As bad memory would, before any checksum is made.
    pub fn garble(&self, machine: usize, needle: &'static [u8]) {
        *self.garbled.lock().unwrap() = Some((machine, needle));
    }

    fn is_doomed(&self, request: &[u8]) -> bool {
        let holds = |needle: &mut &[u8]| request.windows(needle.len()).any(|one| one == *needle);
        self.doomed.lock().unwrap().take_if(holds).is_some()
    }

    fn as_received(&self, machine: usize, request: Bytes) -> Bytes {
        let mut garbled = self.garbled.lock().unwrap();
        let needle = garbled
            .filter(|(to, _)| *to == machine)
            .map(|(_, needle)| needle);
        let at =
            needle.and_then(|needle| request.windows(needle.len()).position(|one| one == needle));
        let Some(at) = at else {
            return request;
        };
        *garbled = None;
        let mut request = request.to_vec();
        request[at] ^= 1;
        request.into()
    }

    pub fn replaced_machines(&self) -> Vec<usize> {
        self.replaced.lock().unwrap().keys().copied().collect()
    }

    /// What only the replaced files of a machine hold.
    pub fn lost_keys(&self, machine: usize) -> Option<Vec<String>> {
        let aside = self.replaced.lock().unwrap()[&machine].clone();
        let store = &self.boot(machine)?.store;
        let records = store.lost_records(&aside).unwrap()?;
        Some(records.iter().map(|one| one.key.to_string()).collect())
    }

    pub async fn until(&self, what: &str, holds: impl Fn() -> bool) {
        let wait = async {
            while !holds() {
                sleep(Duration::from_millis(20)).await;
            }
        };
        assert!(
            timeout(Duration::from_secs(300), wait).await.is_ok(),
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

    /// Starts a member as the daemon does: one whose files are damaged or superseded joins again with new ones.
    pub fn power_on(self: &Arc<Self>, machine: usize, latency: Duration) -> BoxFuture<'static, ()> {
        let world = self.clone();
        Box::pin(async move {
            match world.open(machine, latency).await {
                Ok(()) => {}
                Err(Error::Corrupt { .. } | Error::Superseded { .. }) => {
                    let aside = world.files(machine);
                    world.replaced.lock().unwrap().insert(machine, aside);
                    let fresh = world.new_directory(machine);
                    world.directories.lock().unwrap().insert(machine, fresh);
                    raft::prepare_join(&world.files(machine), world.cluster_id.get().unwrap())
                        .unwrap();
                    world.open(machine, latency).await.unwrap();
                }
                Err(error) => panic!("machine {machine} does not start: {error}"),
            }
            let boot = world.boot(machine).unwrap();
            let (ended, cache, world) = (
                boot.store.ended(),
                boot.cache.clone(),
                Arc::downgrade(&world),
            );
            tokio::spawn(async move {
                let ended = ended.await;
                let Some(world) = world.upgrade().filter(|_| cache.is_powered()) else {
                    return;
                };
                assert!(matches!(ended, Err(Error::Superseded { .. })), "{ended:?}");
                world.cut_power(machine, Unsynced::Written);
                world.power_on(machine, Duration::from_millis(1)).await;
            });
        })
    }

    async fn open(self: &Arc<Self>, machine: usize, latency: Duration) -> Result<(), Error> {
        static DISKS: AtomicU32 = AtomicU32::new(0);
        let name = format!("simulation-{}", DISKS.fetch_add(1, Ordering::Relaxed));
        let disk = vfs::register(&name, self.pick(0..u64::MAX));
        let files = SqliteOptions {
            vfs: Some(name),
            ..self.files(machine)
        };
        let directory = files.directory.clone();
        // A child that another test is forking holds a copy of the last opener's lock until it has called exec.
        if let Ok(lock) = std::fs::File::open(directory.join("lock")) {
            lock.lock().and_then(|()| lock.unlock()).unwrap();
        }
        let images = FILES.map(|(_, name)| std::fs::read(directory.join(name)).ok());
        let progress = std::fs::read(directory.join(PROGRESS)).ok();
        let latency = watch::Sender::new(latency);
        let mut ids = self.ids.lock().unwrap().clone();
        let replaces = ids.remove(&machine);
        // Drawn here, as the store's own random numbers do not follow the seed.
        let election = self.pick(450..750);
        let options = RaftOptions {
            seeds: ids
                .into_iter()
                .map(|(other, id)| (id, self.server(other)))
                .collect(),
            replaces,
            timing: Timing::millis(150, election..election + 1),
            snapshot_entries: 20,
            trial_marker: self
                .is_on_trial
                .load(Ordering::Relaxed)
                .then(|| directory.clone()),
            disk_io: DiskIo::Simulated(latency.subscribe()),
            ..RaftOptions::new(files, self.server(machine))
        };
        let cache = Arc::new(Cache {
            is_powered: AtomicBool::new(true),
            state: Mutex::default(),
            streams: Mutex::default(),
            is_watched: AtomicBool::new(true),
            snapshots: self.snapshots.clone(),
        });
        let link = Link {
            world: Arc::downgrade(self),
            machine,
            cache: cache.clone(),
        };
        let store = RaftStore::open(options, Arc::new(link)).await?;
        store.start(cache.clone())?;
        self.ids.lock().unwrap().insert(machine, store.id());
        self.cluster_id.get_or_init(|| store.status().cluster_id);
        let boot = Boot {
            store,
            cache,
            disk,
            latency,
            directory,
            images,
            progress,
        };
        self.running.lock().unwrap().insert(machine, Arc::new(boot));
        Ok(())
    }

    /// The next power-on finds what had reached the disk by now. The store goes on for a moment, unheard and elsewhere.
    pub fn cut_power(&self, machine: usize, unsynced: Unsynced) {
        let Some(boot) = self.running.lock().unwrap().remove(&machine) else {
            return;
        };
        boot.cache.is_powered.store(false, Ordering::Relaxed);
        for stream in boot.cache.streams.lock().unwrap().drain(..) {
            if boot.cache.is_watched.load(Ordering::Relaxed) {
                self.history.watched(stream);
            }
        }
        let next = self.new_directory(machine);
        // It is not synced, so it may be as old as the power-on.
        let progress = match unsynced {
            Unsynced::Gone => boot.progress.clone(),
            Unsynced::Mixed | Unsynced::Written => {
                std::fs::read(boot.directory.join(PROGRESS)).ok()
            }
        };
        std::fs::write(next.join(PROGRESS), progress.unwrap_or_default()).unwrap();
        let ops = std::mem::take(&mut *boot.disk.ops.lock().unwrap());
        let random = &mut *self.random.lock().unwrap();
        let mut platter = Platter::holding(FILES.map(|(kind, _)| kind), boot.images.clone());
        ops.iter().for_each(|op| platter.step(op, random));
        for ((_, name), content) in FILES.into_iter().zip(platter.cut(unsynced, random)) {
            std::fs::write(next.join(name), content.unwrap_or_default()).unwrap();
        }
        self.directories.lock().unwrap().insert(machine, next);
        tokio::spawn(async move {
            boot.latency.send_replace(Duration::ZERO);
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
        let (from, to) = (self.machine, address[..1].parse().unwrap());
        let world = self.world.upgrade().filter(|_| self.cache.is_powered());
        if (world.as_ref()).is_some_and(|world| world.server(to).address != address) {
            return Box::pin(async move {
                sleep(limit.min(Duration::from_secs(1))).await;
                Err(CallError::NotSent("timed out".to_owned()))
            });
        }
        let ends =
            world.and_then(|world| Some((world.boot(from)?.store.id(), world.boot(to)?, world)));
        let Some((sender, receiver, world)) =
            ends.filter(|(_, receiver, _)| receiver.store.id() == member)
        else {
            return Box::pin(async { Err(CallError::NotSent("connection refused".to_owned())) });
        };
        // On a task of its own, as a request is not called back when its sender gives up.
        let exchange = tokio::spawn(async move {
            let arrives = world.carries(from, to).await && !world.is_doomed(&request);
            if arrives && receiver.cache.is_powered() {
                let request = world.as_received(to, request);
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
    is_watched: AtomicBool,
    snapshots: Arc<AtomicU32>,
}

impl Cache {
    pub fn is_powered(&self) -> bool {
        self.is_powered.load(Ordering::Relaxed)
    }

    /// For a member that is made to see writes which the cluster loses.
    pub fn forget_streams(&self) {
        self.is_watched.store(false, Ordering::Relaxed);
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

    fn restored(&self, changes: &mut dyn Iterator<Item = Event>, revision: Revision) {
        self.snapshots.fetch_add(1, Ordering::Relaxed);
        self.change(&changes.collect::<Vec<_>>());
        self.loaded(revision);
    }
}
