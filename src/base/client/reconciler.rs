//! The form of the [`runtime`] for a controller that reconciles all of its objects at once.

mod own_writes;
#[cfg(test)]
mod tests;

use std::time::Duration;

use sampan_util::{Backoff, Clock, Shutdown};

use crate::runtime::execute::Executor;
use crate::runtime::views::MAX_WAIT;
use crate::runtime::{self, Outcome, Plan};
use crate::{Client, Error, Informers, ListParams, Lister, Queue, Recorder, Resource};
use own_writes::OwnWrites;

const RETRY: Backoff = Backoff::new(Duration::from_millis(100), Duration::from_secs(30));

/// A node goes on after this long without its own write, because its link may have dropped.
const SHORT_WAIT: Duration = Duration::from_secs(2);

pub trait Reconcile: Send {
    /// An error is retried with back-off.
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
    queue: Queue<()>,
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
        move || queue.add(())
    }

    /// Reconciles again after `delay` at the latest. Every reconcile that still needs this must call it again.
    pub fn again_after(&self, delay: Duration) {
        self.queue.add_after((), delay);
    }

    /// Returns at shutdown.
    pub async fn run(&self, name: &'static str, controller: &mut impl Reconcile) {
        let work = async {
            self.queue.add(());
            while self.queue.next().await.is_some() {
                let result = controller.reconcile(self).await.map(|()| None);
                runtime::requeue(name, &self.queue, &(), &result, runtime::QUIET_FAILURES);
                self.queue.done(&());
            }
        };
        tokio::select! {
            biased;
            () = self.stop.wait() => {}
            () = work => {}
        }
    }
}
