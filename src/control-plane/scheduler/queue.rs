//! The scheduling queue: pods are active, backing off, or unschedulable until a relevant event.
//!
//! Pure: time is an argument.

use std::cmp::{Ordering, Reverse};
use std::collections::{BTreeMap, BinaryHeap, HashMap, VecDeque};
use std::sync::Arc;
use std::time::{Duration, Instant};

use crate::plugins::{Event, PluginSet};
use crate::pod_info::PodInfo;
use crate::snapshot::Snapshot;
use sampan_util::memory::Shrink as _;

/// An unschedulable pod is retried after this long even without an event, because extenders send none.
const MAX_UNSCHEDULABLE_TIME: Duration = Duration::from_secs(300);

/// A queued pod.
#[derive(Debug, Clone)]
pub struct QueuedPod {
    pub pod: Arc<PodInfo>,
    pub attempts: u32,
    /// Scheduler errors, such as a failed request, as opposed to failures to fit.
    errors: u32,
    refused_by: PluginSet,
    refused_at: Option<Instant>,
    place: QueueState,
    /// Set while its preemption victims are being evicted: whether an event would have woken it meanwhile.
    held: Option<bool>,
}

impl QueuedPod {
    fn is_refused_since(&self, at: Instant) -> bool {
        self.place == QueueState::Refused && self.refused_at == Some(at)
    }
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum QueueState {
    Active(u64),
    BackingOff(Instant, u64),
    /// Refused; waits for an event that its plugins care about.
    Refused,
    Gated,
}

#[derive(Debug, PartialEq, Eq)]
struct Ready {
    priority: i32,
    sequence: Reverse<u64>,
    uid: Arc<str>,
}

impl Ord for Ready {
    fn cmp(&self, other: &Self) -> Ordering {
        self.priority
            .cmp(&other.priority)
            .then(self.sequence.cmp(&other.sequence))
    }
}

impl PartialOrd for Ready {
    fn partial_cmp(&self, other: &Self) -> Option<Ordering> {
        Some(self.cmp(other))
    }
}

/// The number of pods in each state.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct Pending {
    pub active: usize,
    pub backing_off: usize,
    pub refused: usize,
    pub gated: usize,
}

#[derive(Debug)]
pub struct Queue {
    /// A pod's initial and max back-off.
    backoff: (Duration, Duration),
    pods: HashMap<Arc<str>, QueuedPod>,
    /// May hold stale entries; the pod's own state is authoritative.
    active: BinaryHeap<Ready>,
    backing_off: BTreeMap<(Instant, u64), Arc<str>>,
    /// Pods by when they were refused. May hold stale entries, too.
    refused: VecDeque<(Instant, Arc<str>)>,
    sequence: u64,
}

impl Default for Queue {
    fn default() -> Self {
        Self::new((Duration::from_secs(1), Duration::from_secs(10)))
    }
}

impl Queue {
    pub fn new(backoff: (Duration, Duration)) -> Self {
        Self {
            backoff,
            pods: HashMap::new(),
            active: BinaryHeap::new(),
            backing_off: BTreeMap::new(),
            refused: VecDeque::new(),
            sequence: 0,
        }
    }

    fn pause(&self, attempts: u32) -> Duration {
        let doublings = attempts.saturating_sub(1).min(10);
        (self.backoff.0 * 2u32.pow(doublings)).min(self.backoff.1)
    }

    pub fn len(&self) -> usize {
        self.pods.len()
    }

    pub fn pending(&self) -> Pending {
        let mut pending = Pending::default();
        for waiting in self.pods.values() {
            *match waiting.place {
                QueueState::Active(_) => &mut pending.active,
                QueueState::BackingOff(..) => &mut pending.backing_off,
                QueueState::Refused => &mut pending.refused,
                QueueState::Gated => &mut pending.gated,
            } += 1;
        }
        pending
    }

    pub fn is_empty(&self) -> bool {
        self.pods.is_empty()
    }

    pub fn get(&self, uid: &str) -> Option<&Arc<PodInfo>> {
        self.pods.get(uid).map(|waiting| &waiting.pod)
    }

    /// Adds a new pod.
    pub fn add(&mut self, pod: Arc<PodInfo>) {
        let place = QueueState::Gated;
        self.insert(QueuedPod {
            pod,
            attempts: 0,
            errors: 0,
            refused_by: PluginSet::default(),
            refused_at: None,
            place,
            held: None,
        });
    }

    fn insert(&mut self, waiting: QueuedPod) {
        let uid = waiting.pod.uid.clone();
        let gated = !waiting.pod.pending.gates.is_empty();
        self.forget_place(&uid);
        self.pods.insert(uid.clone(), waiting);
        if !gated {
            self.activate(&uid);
        }
    }

    /// Updates a queued pod, and retries it if the change can affect scheduling.
    pub fn update(&mut self, pod: Arc<PodInfo>, now: Instant) {
        let uid = pod.uid.clone();
        let Some(waiting) = self.pods.get_mut(&uid) else {
            return self.add(pod);
        };
        let differs = pod.schedules_differently(&waiting.pod);
        let gated = !pod.pending.gates.is_empty();
        let place = waiting.place;
        waiting.pod = pod;
        match place {
            QueueState::Gated if !gated => self.activate(&uid),
            QueueState::Active(_) if differs => self.activate(&uid),
            QueueState::Refused if differs => self.wake(&uid, now),
            _ => {}
        }
    }

    pub fn remove(&mut self, uid: &str) -> Option<QueuedPod> {
        self.forget_place(uid);
        self.pods.shrink_if_sparse();
        self.active.shrink_if_sparse();
        self.refused.shrink_if_sparse();
        self.pods.remove(uid)
    }

    /// The highest-priority active pod. If there is none, a pod that is backing off after being unschedulable is popped
    /// early, since an event indicated that it may fit.
    pub fn pop(&mut self, now: Instant) -> Option<QueuedPod> {
        self.end_backoffs(now);
        self.end_refusals(now);
        while let Some(ready) = self.active.pop() {
            let current = self.pods.get(&ready.uid).map(|waiting| waiting.place);
            if current == Some(QueueState::Active(ready.sequence.0)) {
                return self.take(&ready.uid);
            }
        }
        let early = self
            .backing_off
            .values()
            .find(|uid| self.pods.get(*uid).is_some_and(|each| each.errors == 0));
        let uid = early.cloned()?;
        self.take(&uid)
    }

    fn take(&mut self, uid: &str) -> Option<QueuedPod> {
        let mut waiting = self.remove(uid)?;
        waiting.attempts += 1;
        Some(waiting)
    }

    /// When the next back-off or unschedulable timeout expires.
    pub fn next_deadline(&self) -> Option<Instant> {
        let backed_off = self.backing_off.keys().next().map(|(at, _)| *at);
        let refused = self
            .refused
            .front()
            .map(|(at, _)| *at + MAX_UNSCHEDULABLE_TIME);
        backed_off.into_iter().chain(refused).min()
    }

    /// Parks an unschedulable pod until an event wakes one of the plugins that rejected it.
    pub fn refuse(&mut self, mut waiting: QueuedPod, refused_by: PluginSet, now: Instant) {
        waiting.errors = 0;
        waiting.refused_by = refused_by;
        waiting.refused_at = Some(now);
        waiting.place = QueueState::Refused;
        waiting.held = None;
        self.refused.push_back((now, waiting.pod.uid.clone()));
        self.pods.insert(waiting.pod.uid.clone(), waiting);
        if self.refused.len() > 2 * self.pods.len() {
            let pods = &self.pods;
            self.refused.retain(|(at, uid)| {
                let waiting = pods.get(uid);
                waiting.is_some_and(|waiting| waiting.is_refused_since(*at))
            });
        }
    }

    /// Retries a pod with back-off after a scheduler error.
    pub fn retry(&mut self, mut waiting: QueuedPod, now: Instant) {
        waiting.errors += 1;
        waiting.refused_at = Some(now);
        let uid = waiting.pod.uid.clone();
        let until = now + self.pause(waiting.errors);
        self.pods.insert(uid.clone(), waiting);
        self.back_off(&uid, until);
    }

    /// Holds the pod while its victims are evicted: another attempt meanwhile could evict more pods.
    pub fn hold(&mut self, uid: &str) {
        if let Some(waiting) = self.pods.get_mut(uid) {
            waiting.held = Some(false);
        }
    }

    /// The evictions have finished; `again` if one failed and the pod needs another attempt.
    pub fn release(&mut self, uid: &str, again: bool, now: Instant) {
        let Some(waiting) = self.pods.get_mut(uid) else {
            return;
        };
        let held = waiting.held.take();
        // A victim that cannot be evicted would be chosen again, so back off even if the queue is idle.
        waiting.errors += u32::from(again);
        if held.is_some_and(|missed| missed || again) {
            self.wake(uid, now);
        }
    }

    /// The node that a waiting pod is to try first.
    pub fn nominate(&mut self, uid: &str, node: Option<Arc<str>>) {
        if let Some(waiting) = self.pods.get_mut(uid) {
            waiting.pod = Arc::new(waiting.pod.nominated(node));
        }
    }

    /// Wakes the pods that `concerns` accepts and that could fit after the event.
    pub fn notice(
        &mut self,
        event: &Event<'_>,
        snapshot: &Snapshot,
        concerns: impl Fn(&PodInfo) -> bool,
        now: Instant,
    ) {
        let mut woken = Vec::new();
        // Prune stale entries here, or scheduling each of many pods that were woken together would scan all of them.
        self.refused.retain(|(at, uid)| {
            let Some(each) = self.pods.get(uid).filter(|each| each.is_refused_since(*at)) else {
                return false;
            };
            if concerns(&each.pod) && each.refused_by.woken_by(&each.pod, event, snapshot) {
                woken.push(uid.clone());
            }
            true
        });
        for uid in woken {
            self.wake(&uid, now);
        }
    }

    pub fn wake(&mut self, uid: &str, now: Instant) {
        let Some(waiting) = self.pods.get_mut(uid) else {
            return;
        };
        if let Some(missed) = &mut waiting.held {
            *missed = true;
            return;
        }
        if waiting.place != QueueState::Refused || !waiting.pod.pending.gates.is_empty() {
            return;
        }
        let (refused_at, attempts) = (waiting.refused_at, waiting.attempts);
        let until = refused_at.map(|at| at + self.pause(attempts));
        match until.filter(|until| *until > now) {
            Some(until) => self.back_off(uid, until),
            None => self.activate(uid),
        }
    }

    fn activate(&mut self, uid: &str) {
        self.forget_place(uid);
        self.sequence += 1;
        if let Some(waiting) = self.pods.get_mut(uid) {
            waiting.place = QueueState::Active(self.sequence);
            let (priority, uid) = (waiting.pod.priority, waiting.pod.uid.clone());
            self.active.push(Ready {
                priority,
                sequence: Reverse(self.sequence),
                uid,
            });
        }
    }

    fn back_off(&mut self, uid: &str, until: Instant) {
        self.forget_place(uid);
        self.sequence += 1;
        if let Some(waiting) = self.pods.get_mut(uid) {
            waiting.place = QueueState::BackingOff(until, self.sequence);
            self.backing_off
                .insert((until, self.sequence), waiting.pod.uid.clone());
        }
    }

    fn end_backoffs(&mut self, now: Instant) {
        while let Some(entry) = self
            .backing_off
            .first_entry()
            .filter(|entry| entry.key().0 <= now)
        {
            let uid = entry.remove();
            self.activate(&uid);
        }
    }

    fn end_refusals(&mut self, now: Instant) {
        let is_over = |entry: &mut (Instant, Arc<str>)| entry.0 + MAX_UNSCHEDULABLE_TIME <= now;
        while let Some((at, uid)) = self.refused.pop_front_if(is_over) {
            let waiting = self.pods.get(&uid);
            if waiting.is_some_and(|waiting| waiting.refused_at == Some(at)) {
                self.wake(&uid, now);
            }
        }
    }

    fn forget_place(&mut self, uid: &str) {
        if let Some(QueueState::BackingOff(until, sequence)) =
            self.pods.get(uid).map(|waiting| waiting.place)
        {
            self.backing_off.remove(&(until, sequence));
        }
    }
}

#[cfg(test)]
mod tests;
