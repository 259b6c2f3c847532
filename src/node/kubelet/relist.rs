//! Detects runtime changes, such as exited containers and dead sandboxes.
//!
//! Runtime events only trigger a relist; the lists are the source of truth. A pod whose listed
//! state differs from what its worker last observed is reported, and the worker fetches the
//! details. A lost event therefore only causes a delay, and an idle node does no work. A runtime
//! without events is polled once a second. Upstream counterpart: `pleg`.

mod events;

use crate::config::labels;
use crate::observe::run_state;
use crate::state::{PodRuntime, RunState};
use parking_lot::{Mutex, MutexGuard};
use sampan_cri::runtime::v1::{
    Container, ListContainersRequest, ListPodSandboxRequest, PodSandbox, PodSandboxState,
};
use sampan_cri::{Containerd, Error, Runtime};
use sampan_util::Shutdown;
use std::collections::{BTreeSet, HashMap, HashSet};
use std::time::Duration;
use tokio::sync::mpsc;
use tokio::time::Instant;

const POLL: Duration = Duration::from_secs(1);
/// Relist delays in milliseconds after an exit event. The runtime's lists lag behind, by a lot on a
/// busy machine. The last delay repeats until they catch up, because no further event will come.
const FOLLOW_UP: [u64; 14] = [
    2, 5, 10, 20, 50, 100, 100, 100, 200, 200, 500, 1000, 2000, 5000,
];

/// The ids and states of a pod's sandboxes and containers, compared to detect changes.
type Signature = BTreeSet<(String, u8)>;

/// A pod found in the runtime.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct RuntimePod {
    pub uid: String,
    pub namespace: String,
    pub name: String,
    /// The grace period its containers were created with, for stopping orphans.
    pub grace: Option<i64>,
}

/// The runtime state that each worker last observed.
#[derive(Debug, Default)]
pub struct Relister {
    seen: Mutex<HashMap<String, Signature>>,
    /// Containers whose end was announced while the runtime still lists them as running.
    ending: Mutex<HashSet<String>>,
}

impl Relister {
    pub fn record(&self, uid: &str, state: &PodRuntime) {
        self.seen().insert(uid.to_owned(), signature_of(state));
    }

    pub fn forget(&self, uid: &str) {
        self.seen().remove(uid);
    }

    /// Whether a container has ended, though the runtime does not show it yet.
    pub fn is_ending(&self, container_id: &str) -> bool {
        self.ending().contains(container_id)
    }

    fn ending(&self) -> MutexGuard<'_, HashSet<String>> {
        self.ending.lock()
    }

    fn seen(&self) -> MutexGuard<'_, HashMap<String, Signature>> {
        self.seen.lock()
    }

    /// The pods whose list is not what their worker saw, among them pods without a worker.
    fn changed(&self, lists: &HashMap<String, ListedPod>) -> Vec<RuntimePod> {
        let seen = self.seen();
        let differing = lists
            .iter()
            .filter(|(uid, listed)| seen.get(*uid) != Some(&listed.signature))
            .map(|(_, listed)| listed.pod.clone());
        let vanished = seen
            .iter()
            .filter(|(uid, signature)| !signature.is_empty() && !lists.contains_key(*uid))
            .map(|(uid, _)| RuntimePod {
                uid: uid.clone(),
                ..RuntimePod::default()
            });
        differing.chain(vanished).collect()
    }
}

fn code(state: RunState) -> u8 {
    match state {
        RunState::Created => 0,
        RunState::Running => 1,
        RunState::Exited => 2,
        RunState::Unknown => 3,
    }
}

fn signature_of(state: &PodRuntime) -> Signature {
    let sandboxes = state
        .sandboxes
        .iter()
        .map(|s| (s.id.clone(), u8::from(s.ready)));
    let instances = state
        .instances
        .iter()
        .map(|i| (i.id.clone(), code(i.state)));
    sandboxes.chain(instances).collect()
}

#[derive(Debug, Default)]
struct ListedPod {
    pod: RuntimePod,
    signature: Signature,
}

fn group(sandboxes: &[PodSandbox], containers: &[Container]) -> HashMap<String, ListedPod> {
    let mut pods: HashMap<String, ListedPod> = HashMap::new();
    let text = |map: &HashMap<String, String>, name: &str| map.get(name).cloned();
    for sandbox in sandboxes {
        let Some(uid) = text(&sandbox.labels, labels::POD_UID) else {
            continue;
        };
        let listed = pods.entry(uid.clone()).or_default();
        listed.pod.uid = uid;
        listed.pod.namespace = text(&sandbox.labels, labels::POD_NAMESPACE).unwrap_or_default();
        listed.pod.name = text(&sandbox.labels, labels::POD_NAME).unwrap_or_default();
        let ready = sandbox.state == PodSandboxState::SandboxReady as i32;
        listed
            .signature
            .insert((sandbox.id.clone(), u8::from(ready)));
    }
    for container in containers {
        let Some(uid) = text(&container.labels, labels::POD_UID) else {
            continue;
        };
        let listed = pods.entry(uid.clone()).or_default();
        listed.pod.uid = uid;
        listed.pod.namespace = text(&container.labels, labels::POD_NAMESPACE).unwrap_or_default();
        listed.pod.name = text(&container.labels, labels::POD_NAME).unwrap_or_default();
        let grace = text(&container.annotations, labels::TERMINATION_GRACE);
        listed.pod.grace = grace.and_then(|g| g.parse().ok()).or(listed.pod.grace);
        let state = code(run_state(container.state));
        listed.signature.insert((container.id.clone(), state));
    }
    pods
}

/// Relists on each exit event (or once a second without events) and reports changed pods.
pub struct RelistLoop<F> {
    pub runtime: Runtime,
    pub containerd: Containerd,
    pub relister: std::sync::Arc<Relister>,
    pub report: F,
}

impl<F: Fn(Vec<RuntimePod>) + Send + Sync> RelistLoop<F> {
    pub async fn run(self, shutdown: Shutdown) {
        tokio::select! {
            () = self.follow() => {}
            () = shutdown.wait() => {}
        }
    }

    async fn follow(&self) {
        let (exits, mut exited) = mpsc::channel(64);
        let source = events::follow(self.runtime.clone(), self.containerd.clone(), exits);
        tokio::pin!(source);
        let mut pending: HashMap<String, usize> = HashMap::new();
        let mut next = Some(Instant::now());
        loop {
            tokio::select! {
                Some(event) = exited.recv() => {
                    if let events::Event::Exited(id) = event {
                        self.relister.ending().insert(id.clone());
                        pending.insert(id, 0);
                    }
                    // Also relist on a new stream, since earlier events were missed.
                    next = Some(Instant::now());
                }
                // This runtime has no events.
                () = &mut source => return self.poll().await,
                () = at(next) => {
                    let delay = self.list(&mut pending).await;
                    next = delay.map(|delay| Instant::now() + delay);
                }
            }
        }
    }

    async fn poll(&self) {
        let mut ticks = tokio::time::interval(POLL);
        ticks.set_missed_tick_behavior(tokio::time::MissedTickBehavior::Delay);
        loop {
            ticks.tick().await;
            self.list(&mut HashMap::new()).await;
        }
    }

    /// Lists and reports changes; returns the delay until the next relist, if one is needed.
    async fn list(&self, pending: &mut HashMap<String, usize>) -> Option<Duration> {
        let started = Instant::now();
        let lists = self.lists().await;
        crate::metrics::RELISTS.observe(started.elapsed());
        let (sandboxes, containers) = match lists {
            Ok(lists) => lists,
            Err(error) => {
                tracing::debug!(%error, "failed to list sandboxes and containers");
                return Some(POLL);
            }
        };
        let changed = self.relister.changed(&group(&sandboxes, &containers));
        if !changed.is_empty() {
            (self.report)(changed);
        }
        let ended = containers
            .iter()
            .filter(|c| run_state(c.state) == RunState::Exited)
            .map(|c| c.id.as_str());
        let alive = sandboxes
            .iter()
            .filter(|s| s.state == PodSandboxState::SandboxReady as i32)
            .map(|s| s.id.as_str());
        let listed = containers.iter().map(|c| c.id.as_str()).chain(alive);
        let next = follow_up(pending, &listed.collect(), &ended.collect());
        self.relister.ending().retain(|id| pending.contains_key(id));
        next
    }

    async fn lists(&self) -> Result<(Vec<PodSandbox>, Vec<Container>), Error> {
        let sandboxes = self
            .runtime
            .list_pod_sandbox(ListPodSandboxRequest::default());
        let containers = self
            .runtime
            .list_containers(ListContainersRequest::default());
        let (sandboxes, containers) = tokio::try_join!(sandboxes, containers)?;
        Ok((sandboxes.items, containers.containers))
    }
}

/// Drops pending ids that are listed as exited or no longer listed; returns the relist delay for
/// the rest. A short run can exit before the runtime records its start, and is then listed as
/// created, running and exited in turn.
fn follow_up(
    pending: &mut HashMap<String, usize>,
    listed: &HashSet<&str>,
    ended: &HashSet<&str>,
) -> Option<Duration> {
    pending.retain(|id, looks| {
        *looks += 1;
        listed.contains(id.as_str()) && !ended.contains(id.as_str())
    });
    let fewest = pending.values().min()?;
    let index = fewest.saturating_sub(1).min(FOLLOW_UP.len() - 1);
    Some(Duration::from_millis(FOLLOW_UP[index]))
}

async fn at(instant: Option<Instant>) {
    match instant {
        Some(instant) => tokio::time::sleep_until(instant).await,
        None => std::future::pending().await,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_exit_is_followed_until_the_lists_tell() {
        let mut pending = HashMap::from([("a".to_owned(), 0), ("gone".to_owned(), 0)]);
        let listed = HashSet::from(["a", "b"]);
        let none = HashSet::new();
        for look in 0..50 {
            let next = follow_up(&mut pending, &listed, &none);
            let wanted = FOLLOW_UP[look.min(FOLLOW_UP.len() - 1)];
            assert_eq!(next, Some(Duration::from_millis(wanted)), "look {look}");
        }
        assert_eq!(pending.len(), 1, "what is not listed has gone");
        assert_eq!(
            follow_up(&mut pending, &listed, &HashSet::from(["a"])),
            None
        );
    }

    fn container(uid: &str, id: &str, state: i32) -> Container {
        Container {
            id: id.into(),
            state,
            labels: [(labels::POD_UID.to_owned(), uid.to_owned())].into(),
            ..Container::default()
        }
    }

    #[test]
    fn only_pods_that_differ_are_reported() {
        let relister = Relister::default();
        relister.ending().insert("a".to_owned());
        assert!(relister.is_ending("a") && !relister.is_ending("b"));
        let lists = group(&[], &[container("u1", "a", 1), container("u2", "b", 1)]);
        assert_eq!(relister.changed(&lists).len(), 2);
        let mut state = PodRuntime::default();
        state
            .instances
            .push(crate::fixture::instance("a", RunState::Running));
        relister.record("u1", &state);
        state.instances[0].id = "b".into();
        relister.record("u2", &state);
        assert_eq!(relister.changed(&lists), []);
        let ended = group(&[], &[container("u1", "a", 2)]);
        let mut uids: Vec<String> = relister
            .changed(&ended)
            .into_iter()
            .map(|p| p.uid)
            .collect();
        uids.sort();
        assert_eq!(uids, ["u1", "u2"]);
    }
}
