//! The one loop that runs every controller: observe → plan → execute.
//!
//! A [`Controller`] declares its watches, observes the state for a key (from listers only) and computes a plan as a
//! pure function. The runtime provides queueing, concurrency, back-off, ordered execution, waiting for the cache to
//! reflect writes, events, spans and metrics.
//!
//! A [`Reconciler`](crate::Reconciler) is the form with one key, whose informers start on demand. It runs in the same loop.

pub mod execute;
pub mod metrics;
pub mod plan;
pub(crate) mod views;
pub mod watches;
pub(crate) mod worker;

use std::fmt::Display;
use std::hash::Hash;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use futures_util::future::{BoxFuture, join_all};
use jiff::Timestamp;
use sampan_api::Reason;
use sampan_reasons::api_server::AWAITS_UPGRADE;
use sampan_util::{Clock, Shutdown, task};

use crate::{Client, Error, Informers, ObjectKey, Queue, Recorder};
use execute::Executor;
use worker::{Attempt, Handler};

pub use execute::{Failure, Lookup, Outcome};
pub use plan::{Action, DeferredChange, EventNote, LiveOwner, ObjectQuery, Plan, Step, WriteMode};
pub use watches::Watches;

/// What the controllers of one component share.
#[derive(Clone)]
pub struct Runtime {
    /// The read client: for barriers after uncertain writes.
    pub shared: Client,
    pub informers: Informers,
    pub clock: Clock,
    pub metrics: metrics::Metrics,
    pub shutdown: Shutdown,
}

/// `Settings` is what its component knows at the start.
pub trait Controller<Settings>: Send + Sync + Sized + 'static {
    const NAME: &'static str;
    /// The controller's service account in `kube-system`.
    const IDENTITY: &'static str = Self::NAME;
    /// The source component of its events.
    const COMPONENT: &'static str = Self::NAME;
    /// How many keys are worked on at the same time.
    const WORKERS: usize = 4;

    type Observed: Send + Sync;

    /// Registers its listers and maps their changes to keys.
    fn new(watches: &mut Watches<'_>, settings: &Settings) -> Self;

    /// What the caches show for a key; `None` if there is nothing to do for it.
    fn observe(&self, key: &ObjectKey) -> Option<Self::Observed>;

    /// Requests for data that no cache has (kinds known only at run time, authorization decisions), sent before each
    /// reconcile.
    fn lookups(_observed: &Self::Observed) -> Vec<Lookup> {
        Vec::new()
    }

    /// Receives the responses, in the order of [`Controller::lookups`].
    fn found(_observed: &mut Self::Observed, _answers: Vec<Result<Bytes, Error>>) {}

    /// Computes the plan. Pure.
    fn reconcile(observed: &Self::Observed, now: Timestamp) -> Plan;

    /// Chooses the status to write after actions have failed.
    fn on_failure(_observed: &Self::Observed, _failures: &[&Failure], _now: Timestamp) -> Outcome {
        Outcome::AsPlanned
    }
}

/// Runs one controller until shutdown.
pub async fn run<C: Controller<S>, S: 'static>(runtime: Runtime, client: Client, settings: &S) {
    let queue = Queue::new();
    let mut watches = Watches::new(&runtime.informers, queue.clone());
    let controller = C::new(&mut watches, settings);
    let views = watches.into_views();
    views.synced().await;
    if runtime.shutdown.is_triggered() {
        return;
    }

    let recorder = Recorder::new(client.clone(), C::COMPONENT, "");
    let executor = Executor::new(client, runtime.shared.clone(), recorder, views);
    let running = Arc::new(Running {
        controller,
        executor,
        clock: runtime.clock.clone(),
        queue: queue.clone(),
    });
    work(C::NAME, C::WORKERS, runtime, queue, move |key| {
        let running = Arc::clone(&running);
        async move { running.reconcile(&key).await }
    })
    .await;
}

/// A reconcile that takes longer than this is followed by an equally long pause for its key: an owner of thousands of
/// pods is requeued by every change to each of them.
const LONG: Duration = Duration::from_millis(2);

struct Running<C> {
    controller: C,
    executor: Executor,
    clock: Clock,
    queue: Queue<ObjectKey>,
}

impl<C> Running<C> {
    async fn reconcile<S>(&self, key: &ObjectKey) -> Result<Option<Duration>, Error>
    where
        C: Controller<S>,
    {
        let started = tokio::time::Instant::now();
        let marks = self.executor.marks();
        let Some(mut observed) = self.controller.observe(key) else {
            return Ok(None);
        };
        let lookups = C::lookups(&observed);
        if !lookups.is_empty() {
            C::found(&mut observed, self.executor.read(lookups).await);
        }
        let now = self.clock.timestamp();
        let plan = C::reconcile(&observed, now);
        let thought = started.elapsed();
        if thought > LONG {
            self.queue.cool_down(key, thought);
        }
        if plan.is_nothing() {
            return Ok(plan.requeue_after);
        }
        tracing::debug!(%plan, "planned");
        let requeue_after = plan.requeue_after;
        let on_failure = |failures: &[&Failure]| C::on_failure(&observed, failures, now);
        self.executor.execute(plan, marks, on_failure).await?;
        Ok(requeue_after)
    }
}

/// Passes the queue's keys to `handle`, `workers` at a time, until shutdown. A key is requeued with back-off if
/// `handle` fails or panics, or after the delay that `handle` returns.
pub async fn work<T, H, F>(
    name: &'static str,
    workers: usize,
    runtime: Runtime,
    queue: Queue<T>,
    handle: H,
) where
    T: Clone + Eq + Hash + Display + Send + Sync + 'static,
    H: Fn(T) -> F + Send + Sync + 'static,
    F: Future<Output = Result<Option<Duration>, Error>> + Send + 'static,
{
    let handle = Arc::new(move |key| task::boxed(handle(key)));
    run_workers(name, workers, Arc::new(runtime), queue, handle).await;
}

type Handle<T> = Arc<dyn Fn(T) -> Attempt<'static> + Send + Sync>;

/// One of the workers of [`work`].
struct Concurrent<T> {
    handle: Handle<T>,
    shutdown: Shutdown,
}

impl<T> Handler<T> for Concurrent<T> {
    /// One odd object must not stop the controller of all others.
    fn fails_component(&self) -> bool {
        false
    }

    fn attempt(&mut self, key: T) -> Attempt<'_> {
        (self.handle)(key)
    }

    fn quiet_failures(&self, error: &Error) -> u32 {
        if error.is_conflict() || awaits_upgrade(error) || self.shutdown.is_triggered() {
            u32::MAX
        } else {
            0
        }
    }
}

/// The part of [`work`] that is compiled once for each type of key, and not for each controller.
fn run_workers<T: Clone + Eq + Hash + Display + Send + Sync + 'static>(
    name: &'static str,
    workers: usize,
    runtime: Arc<Runtime>,
    queue: Queue<T>,
    handle: Handle<T>,
) -> BoxFuture<'static, ()> {
    let workers = (0..workers).map(|_| {
        let queue = queue.clone();
        let runtime = Arc::clone(&runtime);
        let mut handler = Concurrent {
            handle: Arc::clone(&handle),
            shutdown: runtime.shutdown.clone(),
        };
        task::spawn(name, async move {
            // Cancel on shutdown: the next run of the controllers would otherwise execute the rest of the plan a
            // second time.
            tokio::select! {
                biased;
                () = runtime.shutdown.wait() => {}
                () = worker::run(name, &queue, &runtime.metrics, &mut handler) => {}
            }
        })
    });
    let running = join_all(workers);
    Box::pin(async move {
        runtime.shutdown.wait().await;
        queue.close();
        running.await;
    })
}

/// Whether the API server refuses a new kind because another server is still older, as is normal during an upgrade.
fn awaits_upgrade(error: &Error) -> bool {
    error
        .status()
        .is_some_and(|status| status.is(Reason::Forbidden) && AWAITS_UPGRADE.is_in(&status.message))
}

/// Like [`work`], one key at a time in the caller's task, until the queue is closed.
pub async fn work_in_turn<F: Future<Output = Result<(), Error>> + Send>(
    name: &'static str,
    queue: &Queue<ObjectKey>,
    handle: impl Fn(&ObjectKey) -> F + Sync,
) {
    struct InTurn<'a, H>(&'a H);

    impl<H, F> Handler<ObjectKey> for InTurn<'_, H>
    where
        H: Fn(&ObjectKey) -> F + Sync,
        F: Future<Output = Result<(), Error>> + Send,
    {
        fn attempt(&mut self, key: ObjectKey) -> Attempt<'_> {
            let handle = self.0;
            Box::pin(async move { handle(&key).await.map(|()| None) })
        }
    }

    let metrics = metrics::Metrics::of_process();
    worker::run(name, queue, metrics, &mut InTurn(&handle)).await;
}

#[cfg(test)]
mod tests {
    use sampan_api::Status;

    use super::*;

    #[test]
    fn only_the_refusal_of_an_older_server_is_retried_quietly() {
        let is_quiet =
            |message: &str| awaits_upgrade(&Status::new(Reason::Forbidden, message).into());
        assert!(is_quiet(
            "widgets is forbidden: Widget cannot be used until every server runs Kubernetes 1.37: upgrade pi"
        ));
        assert!(!is_quiet(
            "admission webhook \"w\" denied the request: frozen until every server runs the new kernel"
        ));
    }
}
