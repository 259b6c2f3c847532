//! The form of the [`runtime`](crate::runtime) for a controller that reconciles all of its objects at once.

mod own_writes;
#[cfg(test)]
mod tests;

use std::fmt;
use std::time::Duration;

use sampan_util::{Backoff, Clock, Shutdown};
use tokio::time::{Instant, timeout};

use crate::runtime::execute::Executor;
use crate::runtime::metrics::Metrics;
use crate::runtime::views::MAX_WAIT;
use crate::runtime::worker::{self, Attempt, Handler};
use crate::runtime::{Outcome, Plan};
use crate::{Client, Error, Informers, ListParams, Lister, Queue, Recorder, Resource};
use own_writes::OwnWrites;

const RETRY: Backoff = Backoff::new(Duration::from_millis(100), Duration::from_secs(30));

/// A node goes on after this long without its own write, because its link may have dropped.
const SHORT_WAIT: Duration = Duration::from_secs(2);

/// Changes that follow each other within this time are a burst.
const BURST_GAP: Duration = Duration::from_millis(25);
/// One change often comes as two events, so this many reconciles in a row are never delayed.
const PROMPT_RECONCILES: u32 = 2;
const MAX_BURST_DELAY: Duration = Duration::from_millis(250);

pub trait Reconcile: Send {
    /// Whether a reconcile costs so much that a burst of changes should share one.
    const IS_BATCHED: bool = false;

    /// An error or a panic is retried with back-off, on the same `self`.
    fn reconcile(&mut self, api: &Reconciler) -> impl Future<Output = Result<(), Error>> + Send;
}

/// Starts an informer only when a reconcile first requests it, so an idle controller watches little.
#[derive(Clone)]
pub struct Reconciler {
    /// The listers show what is written through this client.
    pub client: Client,
    pub clock: Clock,
    informers: Informers,
    writes: OwnWrites,
    queue: Queue<AllObjects>,
    stop: Shutdown,
}

impl Reconciler {
    pub fn new(client: Client, stop: Shutdown) -> Self {
        Self::with_writes(client, stop, OwnWrites::new(SHORT_WAIT))
    }

    /// For a controller that would do work twice on an outdated cache. It waits for its writes as long as a plan does.
    pub fn patient(client: Client, stop: Shutdown) -> Self {
        Self::with_writes(client, stop, OwnWrites::new(MAX_WAIT))
    }

    fn with_writes(client: Client, stop: Shutdown, writes: OwnWrites) -> Self {
        Self {
            client: writes.track(&client),
            clock: Clock::system(),
            informers: Informers::new(client, stop.clone()),
            writes,
            queue: Queue::with_backoff(RETRY),
            stop,
        }
    }

    /// The same loop, for what is read or written under another identity.
    #[must_use]
    pub fn with_client(&self, client: Client) -> Self {
        Self {
            queue: self.queue.clone(),
            ..Self::with_writes(client, self.stop.clone(), self.writes.clone())
        }
    }

    /// A synced lister that shows our earlier writes. From now on a change reconciles again if `matters` holds before or after it.
    pub async fn follow<K: Resource>(&self, matters: fn(&K) -> bool) -> Lister<K> {
        self.follow_with(None, ListParams::default(), matters).await
    }

    /// Like [`Reconciler::follow`], with a selector.
    pub async fn follow_with<K: Resource>(
        &self,
        namespace: Option<&str>,
        params: ListParams,
        matters: fn(&K) -> bool,
    ) -> Lister<K> {
        let lister = self.informers.lister_with::<K>(namespace, params.clone());
        if self.writes.views.add(&lister, namespace, params) {
            let wake = self.waker();
            lister.on_change(move |change| {
                if change.states().any(|state| matters(state)) {
                    wake();
                }
            });
        }
        lister.synced().await;
        self.writes.seen().await;
        if !lister.is_synced() {
            // Shutdown came first. An empty cache would read as "everything was deleted".
            std::future::pending::<()>().await;
        }
        lister
    }

    /// Executes a plan. A write that depends on what was read must name that resource version.
    pub async fn execute(&self, plan: Plan, recorder: &Recorder) -> Result<(), Error> {
        if let Some(delay) = plan.requeue_after {
            self.again_after(delay);
        }
        let executor = Executor::new(
            self.client.clone(),
            self.client.clone(),
            recorder.clone(),
            self.writes.views.clone(),
        );
        Box::pin(executor.execute(plan, executor.marks(), |_| Outcome::AsPlanned)).await
    }

    /// Calling the result reconciles again.
    pub fn waker(&self) -> impl Fn() + Send + Sync + 'static + use<> {
        let queue = self.queue.clone();
        move || queue.add(AllObjects)
    }

    /// Reconciles again after `delay` at the latest. Every reconcile that still needs this must call it again.
    pub fn again_after(&self, delay: Duration) {
        self.queue.add_after(AllObjects, delay);
    }

    /// The caller holds the queue's key before and after.
    async fn wait_for_end_of_burst(&self) {
        let began = Instant::now();
        while began.elapsed() < MAX_BURST_DELAY {
            self.queue.done(&AllObjects);
            if timeout(BURST_GAP, self.queue.next()).await.is_err() {
                self.queue.add(AllObjects);
                self.queue.next().await;
                return;
            }
        }
    }

    /// Returns at shutdown.
    pub async fn run<C: Reconcile>(&self, name: &'static str, controller: &mut C) {
        self.queue.add(AllObjects);
        let mut handler = Running {
            api: self,
            controller,
            last_end: Instant::now(),
            in_a_row: 0,
        };
        tokio::select! {
            biased;
            () = self.stop.wait() => {}
            () = worker::run(name, &self.queue, Metrics::of_process(), &mut handler) => {}
        }
    }
}

/// The only key in a reconciler's queue.
#[derive(Clone, PartialEq, Eq, Hash)]
struct AllObjects;

impl fmt::Display for AllObjects {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        out.write_str("all")
    }
}

/// A controller in the runtime's loop.
struct Running<'a, C> {
    api: &'a Reconciler,
    controller: &'a mut C,
    last_end: Instant,
    /// How many reconciles have followed each other within [`BURST_GAP`].
    in_a_row: u32,
}

impl<C: Reconcile> Handler<AllObjects> for Running<'_, C> {
    fn attempt(&mut self, _: AllObjects) -> Attempt<'_> {
        Box::pin(async move {
            self.in_a_row = if self.last_end.elapsed() < BURST_GAP {
                self.in_a_row.saturating_add(1)
            } else {
                1
            };
            if C::IS_BATCHED && self.in_a_row > PROMPT_RECONCILES {
                self.api.wait_for_end_of_burst().await;
            }

            let result = self.controller.reconcile(self.api).await;
            self.last_end = Instant::now();
            result.map(|()| None)
        })
    }
}
