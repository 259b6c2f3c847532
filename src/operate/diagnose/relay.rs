//! What a component inside the server learns from Pods: their logs, and whether they listen.
//!
//! A busy or remote node responds later than an evaluation waits, so a request goes on by itself and a later evaluation
//! finds its response.

use std::collections::BTreeMap;
use std::time::Duration;

use parking_lot::Mutex;
use sampan_util::task;
use tokio::sync::watch;
use tokio::time::{Instant, timeout};

use crate::facts::{Fact, Failure, Query};
use crate::in_process::ServerRoutes;

const TIMEOUT: Duration = Duration::from_secs(60);
/// A request is repeated after half the time since the first one, within these limits. Its node may pay for every byte.
const MIN_INTERVAL: Duration = Duration::from_secs(20);
const MAX_INTERVAL: Duration = Duration::from_secs(900);
/// A response that no rule has read for this long is dropped.
const IDLE_TTL: Duration = Duration::from_secs(600);

pub(crate) struct Relay {
    routes: ServerRoutes,
    entries: Mutex<BTreeMap<Query, Entry>>,
}

struct Entry {
    created: Instant,
    last_read: Instant,
    next_request: Instant,
    response: watch::Sender<Option<Fact>>,
}

impl Relay {
    pub(crate) fn new(routes: ServerRoutes) -> Self {
        let entries = Mutex::default();
        Self { routes, entries }
    }

    /// The latest response. Only the first one is waited for.
    pub(crate) async fn fetch(&self, query: Query) -> Fact {
        let mut response = self.refresh(query);
        let arrived = response.wait_for(Option::is_some).await;
        let fact = arrived.ok().and_then(|fact| fact.clone());
        fact.unwrap_or(Err(Failure::Timeout(TIMEOUT)))
    }

    /// Sends a request whose response is not cached.
    pub(crate) async fn send(&self, query: Query) -> Fact {
        let response = timeout(TIMEOUT, (self.routes)(query)).await;
        response.unwrap_or(Err(Failure::Timeout(TIMEOUT)))
    }

    fn refresh(&self, query: Query) -> watch::Receiver<Option<Fact>> {
        let now = Instant::now();
        let mut entries = self.entries.lock();
        entries.retain(|_, entry| now < entry.last_read + IDLE_TTL);
        let entry = entries.entry(query.clone()).or_insert_with(|| Entry {
            created: now,
            last_read: now,
            next_request: now,
            response: watch::Sender::new(None),
        });
        entry.last_read = now;

        // Databases ban hosts that keep connecting without logging in.
        let is_open_port =
            matches!(query, Query::Port { .. }) && matches!(*entry.response.borrow(), Some(Ok(_)));
        if now >= entry.next_request && !is_open_port {
            let interval = (now - entry.created) / 2;
            entry.next_request = now + interval.clamp(MIN_INTERVAL, MAX_INTERVAL);
            let request = timeout(TIMEOUT, (self.routes)(query));
            let response = entry.response.clone();
            task::spawn_contained("request to a Pod", async move {
                let fact = request.await.unwrap_or(Err(Failure::Timeout(TIMEOUT)));
                // Neither a failed read nor the empty log of a new run takes a known cause back.
                let is_empty = !fact.as_ref().is_ok_and(|text| text != "");
                if !is_empty || !matches!(*response.borrow(), Some(Ok(_))) {
                    response.send_replace(Some(fact));
                }
            });
        }
        entry.response.subscribe()
    }
}
