//! Model tests: controllers under random edits, pod failures and node losses, on an in-memory server with paused time.
//!
//! Controllers write through [`Guard`], which checks each write before it is applied, so even a transient violation of
//! a bound fails. Watch events are delayed differently per kind, and controllers are killed mid-reconcile and restart
//! from the server's state. After each round the system settles, and the actual state must equal the desired state.
#![allow(clippy::unwrap_used, clippy::print_stdout, reason = "tests")]

mod budget;
mod cronjob;
mod daemonset;
mod deployment;
mod endpoints;
mod garbage;
mod job;
mod replicaset;
mod statefulset;

use std::collections::BTreeSet;
use std::ops::{Deref, Range};
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex, OnceLock};
use std::time::{Duration, SystemTime};

use futures_util::future::BoxFuture;
use futures_util::{FutureExt as _, StreamExt as _, stream};
use k8s_openapi::api::core::v1::{Node, Pod};
use rand::rngs::StdRng;
use rand::{RngExt as _, SeedableRng as _};
use sampan_api::meta::Meta;
use sampan_api::{Registry, Verb};
use sampan_client::runtime::Controller;
use sampan_client::testing::FakeServer;
use sampan_client::{
    Client, DeleteOptions, Error, Informers, List, Patch, Request, Transport, WatchStream, json,
};
use sampan_util::{Clock, Shutdown, task};
use serde_json::{Value, json};
use tokio::sync::mpsc;
use tokio::time::Instant;

use crate::context::{Context, entry};
use crate::{Settings, owner, pods};

/// One seed per sequence; `SAMPAN_TEST_SEED` selects a single one, or the first of the long form.
fn seeds() -> Range<u64> {
    let given = std::env::var("SAMPAN_TEST_SEED").ok();
    let given: Option<u64> = given.and_then(|seed| seed.parse().ok());
    let long = std::env::var("SAMPAN_TEST_LONG").is_ok_and(|value| value == "1");
    let count = match given {
        _ if long => 100,
        Some(_) => 1,
        None => 6,
    };
    let first = given.unwrap_or_default();
    first..first + count
}

const ROUNDS: usize = 4;
const STEPS: usize = 25;
/// Nodes that can be lost.
const NODES: u32 = 4;
/// Max one-second rounds for the system to settle.
const MAX_SETTLE_ROUNDS: usize = 3600;

/// Checks a write against the cluster state before it; returns the violation, if any.
type Rule = Arc<dyn Fn(&Request, &Cluster) -> Option<String> + Send + Sync>;

/// The server, and the changes that the controllers may not have observed yet.
#[derive(Clone)]
struct Cluster {
    server: FakeServer,
    lost: RecentChanges,
    /// Objects whose last watch event is still in flight.
    changed: RecentChanges,
}

/// Changed objects, and until when controllers may be unaware of the change.
#[derive(Clone, Default)]
struct RecentChanges(Arc<Mutex<Vec<(Instant, String)>>>);

impl Deref for Cluster {
    type Target = FakeServer;

    fn deref(&self) -> &FakeServer {
        &self.server
    }
}

impl RecentChanges {
    fn note(&self, pod: &Pod) {
        let latest = Duration::from_millis(DELAYS[DELAYS.len() - 1]);
        self.note_until(owner::name(&pod.metadata), Instant::now() + latest);
    }

    fn note_until(&self, name: &str, until: Instant) {
        self.0.lock().unwrap().push((until, name.to_owned()));
    }

    fn recent(&self) -> BTreeSet<String> {
        let mut all = self.0.lock().unwrap();
        all.retain(|(until, _)| *until >= Instant::now());
        all.iter().map(|(_, name)| name.clone()).collect()
    }
}

/// The controllers' transport.
struct Guard {
    cluster: Cluster,
    rule: Rule,
    broken: Arc<Mutex<Vec<String>>>,
    /// Cleared when the controllers are killed: their requests then hang and have no effect.
    lives: Arc<AtomicBool>,
    random: Arc<Mutex<StdRng>>,
}

/// Watch event delays, in milliseconds. Events of one kind stay in order.
const DELAYS: [u64; 12] = [0, 0, 0, 0, 0, 0, 0, 0, 1, 5, 40, 200];

impl Transport for Guard {
    fn send(&self, request: Request) -> BoxFuture<'static, Result<bytes::Bytes, Error>> {
        if !self.lives.load(Ordering::Relaxed) {
            return std::future::pending().boxed();
        }
        if let Some(problem) = (self.rule)(&request, &self.cluster) {
            self.broken.lock().unwrap().push(problem);
        }
        self.cluster.send(request)
    }

    fn list(&self, request: Request) -> BoxFuture<'static, Result<List, Error>> {
        self.cluster.list(request)
    }

    fn watch(&self, request: Request) -> BoxFuture<'static, Result<WatchStream, Error>> {
        let (stream, random) = (self.cluster.watch(request), Arc::clone(&self.random));
        let (changed, mut due) = (self.cluster.changed.clone(), Instant::now());
        let (sender, receiver) = mpsc::unbounded_channel();
        async move {
            let mut events = stream.await?;
            tokio::spawn(async move {
                while let Some(event) = events.next().await {
                    let delay = DELAYS[random.lock().unwrap().random_range(0..DELAYS.len())];
                    due = due.max(Instant::now() + Duration::from_millis(delay));
                    if let Ok(event) = &event {
                        changed.note_until(&Meta::from_bytes(&event.object).unwrap().name, due);
                    }
                    if sender.send((due, event)).is_err() {
                        return;
                    }
                }
            });
            let late = stream::unfold(receiver, |mut receiver| async move {
                let (due, event) = receiver.recv().await?;
                tokio::time::sleep_until(due).await;
                Some((event, receiver))
            });
            Ok(late.boxed())
        }
        .boxed()
    }
}

#[derive(Default)]
struct Counts {
    edits: usize,
    failures: usize,
    losses: usize,
    restarts: usize,
    writes: usize,
}

/// Shared between tests: it is never modified and is slow to build.
fn registry() -> Arc<Registry> {
    static REGISTRY: OnceLock<Arc<Registry>> = OnceLock::new();
    Arc::clone(REGISTRY.get_or_init(|| Arc::new(Registry::builtin())))
}

type Start = fn(Arc<Context>) -> BoxFuture<'static, ()>;

/// One run of the controllers, from start to kill.
struct ControllerRun {
    context: Arc<Context>,
    lives: Arc<AtomicBool>,
}

struct World {
    seed: u64,
    server: Cluster,
    client: Client,
    life: ControllerRun,
    starts: Vec<Start>,
    clock: Clock,
    random: StdRng,
    rule: Rule,
    broken: Arc<Mutex<Vec<String>>>,
    counts: Counts,
}

impl ControllerRun {
    fn begin(
        seed: u64,
        cluster: &Cluster,
        clock: &Clock,
        rule: &Rule,
        broken: &Arc<Mutex<Vec<String>>>,
    ) -> Self {
        let (lives, shutdown) = (Arc::new(AtomicBool::new(true)), Shutdown::new());
        let guarded = Client::new(Arc::new(Guard {
            cluster: cluster.clone(),
            rule: Arc::clone(rule),
            broken: Arc::clone(broken),
            lives: Arc::clone(&lives),
            random: Arc::new(Mutex::new(StdRng::seed_from_u64(seed))),
        }));
        let own = guarded.clone();
        let context = Context {
            informers: Informers::new(guarded.clone(), shutdown.clone()),
            shared: guarded,
            client_of: Arc::new(move |_| own.clone()),
            settings: Settings {
                clock: clock.clone(),
                ..Settings::new(registry(), String::new(), Vec::new())
            },
            shutdown,
            departures: crate::garbage::DeletionListeners::default(),
        };
        Self {
            context: Arc::new(context),
            lives,
        }
    }

    fn end(&self) {
        self.lives.store(false, Ordering::Relaxed);
        self.context.shutdown.trigger();
    }
}

impl World {
    fn new(seed: u64, rule: Rule) -> Self {
        let server = Cluster {
            server: FakeServer::new(),
            lost: RecentChanges::default(),
            changed: RecentChanges::default(),
        };
        let broken = Arc::default();
        let clock = Clock::manual(SystemTime::UNIX_EPOCH + Duration::from_secs(1_800_000_000));
        Self {
            seed,
            client: server.client(),
            life: ControllerRun::begin(seed, &server, &clock, &rule, &broken),
            starts: Vec::new(),
            server,
            clock,
            random: StdRng::seed_from_u64(seed),
            rule,
            broken,
            counts: Counts::default(),
        }
    }

    fn run<C: Controller<Settings>>(&mut self) {
        self.run_from(entry::<C>().run);
    }

    fn run_from(&mut self, start: Start) {
        self.starts.push(start);
        drop(task::spawn(
            "controller",
            start(Arc::clone(&self.life.context)),
        ));
    }

    /// Kills the controllers at any point and starts new ones from the server's state.
    fn restart(&mut self) {
        self.counts.restarts += 1;
        self.life.end();
        let seed = self.random.random();
        self.life = ControllerRun::begin(seed, &self.server, &self.clock, &self.rule, &self.broken);
        for start in &self.starts {
            drop(task::spawn(
                "controller",
                start(Arc::clone(&self.life.context)),
            ));
        }
    }

    fn one_in(&mut self, count: u32) -> bool {
        self.random.random_ratio(1, count)
    }

    fn pick<T: Copy>(&mut self, all: &[T]) -> T {
        all[self.random.random_range(0..all.len())]
    }

    /// Advances time once all tasks are idle.
    async fn pass(&self, time: Duration) {
        self.clock.advance(time);
        tokio::time::sleep(time).await;
    }

    fn now(&self) -> String {
        jiff::Timestamp::try_from(self.clock.now())
            .unwrap()
            .strftime("%Y-%m-%dT%H:%M:%SZ")
            .to_string()
    }

    async fn status(&self, pod: &Pod, status: Value) {
        let patch = Patch::Merge(json!({"status": status}));
        let name = owner::name(&pod.metadata);
        let written = self.client.patch_status::<Pod>(Some("ns"), name, &patch);
        written.await.unwrap();
    }

    async fn remove(&self, pod: &Pod) {
        let options = DeleteOptions::default().grace_period(0);
        let name = owner::name(&pod.metadata);
        let gone = self.client.delete::<Pod>(Some("ns"), name, &options);
        gone.await.unwrap();
    }

    /// Simulates the scheduler's and kubelet's next step for a pod; returns whether there was one.
    async fn advance(&mut self, pod: &Pod) -> bool {
        if owner::is_deleting(&pod.metadata) {
            self.remove(pod).await;
            return true;
        }
        if pods::is_finished(pod) || pods::is_ready(pod) {
            return false;
        }
        if pods::node_name(pod).is_empty() {
            let Some(node) = self.place(pod) else {
                return false;
            };
            let patch = Patch::Merge(json!({"spec": {"nodeName": node}}));
            let name = owner::name(&pod.metadata);
            let bound = self.client.patch::<Pod>(Some("ns"), name, &patch);
            bound.await.unwrap();
        }
        self.server
            .changed
            .note_until(owner::name(&pod.metadata), Instant::now());
        let ready = json!([{"type": "Ready", "status": "True", "lastTransitionTime": self.now()}]);
        self.status(pod, json!({"phase": "Running", "conditions": ready}))
            .await;
        true
    }

    /// A node for the pod: the one that it names, if that is there, or any.
    fn place(&mut self, pod: &Pod) -> Option<String> {
        let Some(named) = named_node(pod) else {
            return Some(format!("node-{}", self.random.random_range(0..NODES)));
        };
        let mut nodes = self.server.all::<Node>().into_iter();
        nodes
            .any(|node| node.metadata.name.as_ref() == Some(&named))
            .then_some(named)
    }

    async fn fail(&mut self, pod: &Pod) {
        self.counts.failures += 1;
        self.server.lost.note(pod);
        let ended = json!({"terminated": {"exitCode": 1, "finishedAt": self.now()}});
        let container = json!([{"name": "main", "image": "i", "imageID": "", "ready": false, "restartCount": 0, "state": ended}]);
        let status = json!({"phase": "Failed", "conditions": [], "containerStatuses": container});
        self.status(pod, status).await;
    }

    /// A node and its pods are gone at once; returns how many of them were ready.
    async fn lose_node(&mut self) -> i32 {
        self.counts.losses += 1;
        let node = format!("node-{}", self.random.random_range(0..NODES));
        let mut ready = 0;
        for pod in self.server.all::<Pod>() {
            if pods::node_name(&pod) == node {
                ready += i32::from(is_serving(&pod));
                self.server.lost.note(&pod);
                self.remove(&pod).await;
            }
        }
        ready
    }

    /// Advances all pods until nothing changes any more. `finish` applies further changes to pods.
    async fn settle(&mut self, finish: impl AsyncFn(&Self, &Pod) -> bool) {
        let (mut quiet, mut pods) = (0, Vec::new());
        for _ in 0..MAX_SETTLE_ROUNDS {
            let before = self.server.revision();
            if quiet == 0 {
                pods = self.server.all::<Pod>();
            }
            for pod in &pods {
                if !self.advance(pod).await {
                    finish(self, pod).await;
                }
            }
            self.pass(Duration::from_secs(1)).await;
            quiet = if self.server.revision() == before {
                quiet + 1
            } else {
                0
            };
            // Longer than any back-off.
            if quiet > 700 {
                return;
            }
        }
        panic!("seed {}: it never comes to rest", self.seed);
    }

    /// Ends the sequence and asserts that no rule was violated.
    fn end(self, total: &mut Counts) {
        self.life.end();
        let broken = self.broken.lock().unwrap();
        assert!(broken.is_empty(), "seed {}: {broken:#?}", self.seed);
        total.edits += self.counts.edits;
        total.failures += self.counts.failures;
        total.losses += self.counts.losses;
        total.restarts += self.counts.restarts;
        total.writes += self.server.writes().len();
    }
}

impl Counts {
    fn print_summary(&self, what: &str) {
        println!(
            "{what}: {} sequences of {} steps, {} edits, {} pods failed, {} nodes lost, {} restarts, {} writes; beyond bounds 0",
            seeds().count(),
            ROUNDS * STEPS,
            self.edits,
            self.failures,
            self.losses,
            self.restarts,
            self.writes
        );
    }
}

/// The node that a pod's affinity names.
fn named_node(pod: &Pod) -> Option<String> {
    let affinity = json::to_value(&pod.spec.as_ref()?.affinity);
    let terms = &affinity["nodeAffinity"]["requiredDuringSchedulingIgnoredDuringExecution"]["nodeSelectorTerms"];
    let name = &terms[0]["matchFields"][0]["values"][0];
    name.as_str().map(str::to_owned)
}

fn image_of(pod: &Pod) -> &str {
    let spec = pod.spec.as_ref().unwrap();
    spec.containers[0].image.as_deref().unwrap_or_default()
}

fn is_serving(pod: &Pod) -> bool {
    pods::is_active(pod) && pods::is_ready(pod)
}

/// Whether the request applies this verb to pods.
fn is_of_pods(request: &Request, verb: Verb) -> bool {
    let target = &request.target;
    request.verb == verb && target.resource.resource == "pods" && target.subresource.is_none()
}

fn names(pods: &[Pod]) -> BTreeSet<String> {
    let names = pods.iter().map(|pod| owner::name(&pod.metadata).to_owned());
    names.collect()
}
