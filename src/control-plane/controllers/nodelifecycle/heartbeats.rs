//! Each node's last heartbeat, by a monotonic clock that leaves out the time in which this server was stalled.

use std::collections::HashMap;
use std::sync::Arc;
use std::time::Duration;

use jiff::Timestamp;
use parking_lot::{MappedMutexGuard, Mutex, MutexGuard};
use sampan_api::link::{Link, METERED_LEASE_INTERVAL};
use tokio::time::{Instant, sleep};

use super::StoreProbe;
use crate::pods;

/// How long a node's last write may take to arrive.
const IN_FLIGHT: Duration = Duration::from_secs(3);
/// Leases are renewed every 10 or 20 s, so nodes that were cut off at once differ by this much, and live ones are not older.
const LEASE_SPREAD: Duration = Duration::from_secs(24);
/// Pods that are replaced early then leave at the same time as upstream's.
const MASS_SILENCE_DELAY: Duration = Duration::from_secs(330);
const TICK: Duration = Duration::from_secs(5);
/// A tick that is later than this shows a stall.
const MIN_STALL: Duration = Duration::from_secs(5);

#[derive(Clone, Default)]
pub(super) struct Heartbeats(Arc<Mutex<State>>);

#[derive(Default)]
struct State {
    nodes: HashMap<String, Beats>,
    /// `None` unless stalls are watched.
    tick_due: Option<Instant>,
    /// The last write of any node, until the store has been probed for the silence after it.
    last_write: Option<Instant>,
}

impl State {
    /// Takes this much off the silence of every node.
    fn excuse(&mut self, stall: Duration) {
        let now = Instant::now();
        for beats in self.nodes.values_mut() {
            beats.last = now.min(beats.last + stall);
        }
        // Otherwise a slow probe after this stall would excuse it again.
        self.last_write = self.last_write.map(|write| now.min(write + stall));
    }
}

#[derive(Clone, Copy)]
struct Beats {
    /// A node seen for the first time counts from then.
    last: Instant,
    /// The last write that this controller saw happen.
    last_write: Option<Instant>,
    link: Link,
}

impl Default for Beats {
    fn default() -> Self {
        Self {
            last: Instant::now(),
            last_write: None,
            link: Link::Lan,
        }
    }
}

impl Beats {
    fn lease_spread(&self) -> Duration {
        match self.link {
            Link::Lan | Link::Wan => LEASE_SPREAD,
            Link::Metered => LEASE_SPREAD + METERED_LEASE_INTERVAL,
        }
    }
}

impl Heartbeats {
    /// Every reader accounts for a stall, since any may be the first to run after one, or run during one.
    fn state(&self) -> MutexGuard<'_, State> {
        let mut state = self.0.lock();
        let lateness = state.tick_due.map(|due| due.elapsed());
        if let Some(stall) = lateness.filter(|lateness| *lateness > MIN_STALL) {
            state.excuse(stall);
            state.tick_due = Some(Instant::now());
        }
        state
    }

    fn table(&self) -> MappedMutexGuard<'_, HashMap<String, Beats>> {
        MutexGuard::map(self.state(), |state| &mut state.nodes)
    }

    /// Notices when this process does not run, as when it thrashes, and when its store hangs. No heartbeat can arrive
    /// then. Ends with the last clone of `self`.
    pub(super) fn watch_stalls(&self, probe: StoreProbe) -> impl Future<Output = ()> + use<> {
        let weak = Arc::downgrade(&self.0);
        async move {
            while let Some(heartbeats) = weak.upgrade().map(Self) {
                heartbeats.state().tick_due = Some(Instant::now() + TICK);
                sleep(TICK).await;

                // A probe may cost a sync, and any node's write shows that the store works.
                let is_old = |write: &mut Instant| write.elapsed() > LEASE_SPREAD;
                let Some(last_write) = heartbeats.state().last_write.take_if(is_old) else {
                    continue;
                };
                let began = Instant::now();
                probe().await;
                if began.elapsed() > MIN_STALL {
                    heartbeats.state().excuse(began - last_write);
                }
            }
        }
    }

    pub(super) fn beat(&self, node: &str) {
        let (mut state, now) = (self.state(), Instant::now());
        state.last_write = Some(now);
        let beats = state.nodes.entry(node.to_owned()).or_default();
        beats.last = now;
        beats.last_write = Some(now);
    }

    pub(super) fn first_seen(&self, node: &str) {
        self.table().entry(node.to_owned()).or_default().last = Instant::now();
    }

    /// Has no effect on a node that is not known.
    pub(super) fn set_link(&self, node: &str, link: Link) {
        if let Some(beats) = self.table().get_mut(node) {
            beats.link = link;
        }
    }

    pub(super) fn forget(&self, node: &str) {
        self.table().remove(node);
    }

    pub(super) fn last(&self, node: &str, now: Timestamp) -> Timestamp {
        pods::dated(self.table().entry(node.to_owned()).or_default().last, now)
    }

    /// Whether the node has written since its machine was reported lost; it then has another route to a server.
    pub(super) fn contradict(&self, node: &str, last_heard: Instant) -> bool {
        let last_write = self.table().get(node).and_then(|beats| beats.last_write);
        last_write.is_some_and(|at| at > last_heard + IN_FLIGHT)
    }

    /// The remaining eviction delay, if more nodes stopped reporting together with this one than are still live.
    /// Remote nodes say nothing about one on the LAN.
    pub(super) fn eviction_delay(&self, node: &str) -> Option<Duration> {
        let (table, now) = (self.table(), Instant::now());
        let silence = |beats: &Beats| now.saturating_duration_since(beats.last);
        let is_live = |beats: &&Beats| silence(beats) <= beats.lease_spread();
        let own = table.get(node).filter(|own| !is_live(own))?;
        let delay = MASS_SILENCE_DELAY.checked_sub(silence(own))?;

        let is_comparable = |other: &&Beats| own.link.is_remote() || !other.link.is_remote();
        let (live, silent): (Vec<&Beats>, Vec<&Beats>) =
            table.values().filter(is_comparable).partition(is_live);
        let together = silent.iter().filter(|other| {
            let spread = own.lease_spread().max(other.lease_spread());
            silence(other).abs_diff(silence(own)) <= spread
        });
        (together.count() > live.len()).then_some(delay)
    }
}

#[cfg(test)]
mod tests {
    use futures_util::FutureExt as _;
    use tokio::time::advance;

    use super::*;

    /// With one node, which has just written, and a store whose probe takes this long.
    async fn watched(probe_seconds: u64) -> Heartbeats {
        let beats = Heartbeats::default();
        let probe = move || sleep(Duration::from_secs(probe_seconds)).boxed();
        tokio::spawn(beats.watch_stalls(Arc::new(probe)));
        tokio::task::yield_now().await;
        beats.beat("a");
        beats
    }

    fn silence_seconds(beats: &Heartbeats) -> u64 {
        beats.table()["a"].last.elapsed().as_secs()
    }

    #[tokio::test(start_paused = true)]
    async fn a_server_that_runs_counts_all_silence() {
        let beats = watched(1).await;
        sleep(Duration::from_secs(100)).await;
        assert_eq!(silence_seconds(&beats), 100);
    }

    #[tokio::test(start_paused = true)]
    async fn time_in_which_the_server_does_not_run_is_no_silence() {
        let beats = watched(0).await;
        advance(Duration::from_secs(300)).await;
        assert_eq!(silence_seconds(&beats), 5);
        sleep(Duration::from_secs(45)).await;
        assert_eq!(silence_seconds(&beats), 50);
    }

    #[tokio::test(start_paused = true)]
    async fn time_in_which_the_store_hangs_is_no_silence() {
        let beats = watched(300).await;
        sleep(Duration::from_secs(200)).await;
        assert_eq!(silence_seconds(&beats), 25);
        sleep(Duration::from_secs(175)).await;
        assert_eq!(silence_seconds(&beats), 50);
    }

    #[tokio::test(start_paused = true)]
    async fn a_stall_of_the_server_is_not_excused_again_by_a_slow_probe() {
        let beats = watched(6).await;
        advance(Duration::from_secs(300)).await;
        sleep(Duration::from_secs(100)).await;
        // The stall is excused once, and so are the 25 s of silence before the probe and its own 6 s.
        assert_eq!(silence_seconds(&beats), 74);
    }

    #[tokio::test(start_paused = true)]
    async fn only_a_later_write_contradicts_a_lost_machine() {
        let (beats, last_heard) = (Heartbeats::default(), Instant::now());
        beats.beat("a");
        advance(Duration::from_secs(6)).await;
        // As after a change of leader.
        beats.first_seen("a");
        assert!(!beats.contradict("a", last_heard));
        beats.beat("a");
        assert!(beats.contradict("a", last_heard));
    }

    #[tokio::test(start_paused = true)]
    async fn eviction_waits_while_most_nodes_are_silent() {
        let beats = Heartbeats::default();
        ["a", "b", "c"].iter().for_each(|node| beats.beat(node));
        advance(Duration::from_secs(50)).await;
        beats.beat("a");
        assert_eq!(beats.eviction_delay("a"), None);
        assert_eq!(beats.eviction_delay("b"), Some(Duration::from_secs(280)));
        beats.beat("c");
        assert_eq!(beats.eviction_delay("b"), None);
    }

    #[tokio::test(start_paused = true)]
    async fn silent_remote_nodes_do_not_delay_evictions_on_the_lan() {
        let beats = Heartbeats::default();
        for node in ["server", "dead", "shed", "van"] {
            beats.beat(node);
        }
        beats.set_link("shed", Link::Wan);
        beats.set_link("van", Link::Metered);
        advance(Duration::from_secs(100)).await;
        beats.beat("server");
        assert_eq!(beats.eviction_delay("dead"), None);
        assert_eq!(beats.eviction_delay("shed"), Some(Duration::from_secs(230)));
    }
}
