//! The loop of a controller that reconciles all of its objects at once.

use std::any::TypeId;
use std::collections::HashSet;
use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;
use sampan_util::{Backoff, Shutdown};

use crate::{Client, Error, Informers, ListParams, Lister, Queue, Resource};

const RETRY: Backoff = Backoff::new(Duration::from_millis(100), Duration::from_secs(30));

pub trait Reconcile: Send {
    /// An error is retried with back-off.
    fn reconcile(&mut self, api: &Reconciler) -> impl Future<Output = Result<(), Error>> + Send;
}

/// Starts an informer only when a reconcile first requests it, so an idle controller watches little.
#[derive(Clone)]
pub struct Reconciler {
    pub client: Client,
    informers: Informers,
    followed: Arc<Mutex<HashSet<(TypeId, ListParams)>>>,
    queue: Queue<()>,
    stop: Shutdown,
}

impl Reconciler {
    pub fn new(client: Client, stop: Shutdown) -> Self {
        Self {
            informers: Informers::new(client.clone(), stop.clone()),
            client,
            followed: Arc::default(),
            queue: Queue::with_backoff(RETRY),
            stop,
        }
    }

    /// The same loop, for what is read or written under another identity.
    #[must_use]
    pub fn with_client(&self, client: Client) -> Self {
        Self {
            queue: self.queue.clone(),
            ..Self::new(client, self.stop.clone())
        }
    }

    /// A synced lister. From now on a change reconciles again if `matters` holds before or after it.
    pub async fn follow<K: Resource>(&self, matters: fn(&K) -> bool) -> Lister<K> {
        self.follow_with(None, ListParams::default(), matters).await
    }

    /// Like [`Reconciler::follow`], with a selector. One kind must always be requested with the same namespace.
    pub async fn follow_with<K: Resource>(
        &self,
        namespace: Option<&str>,
        params: ListParams,
        matters: fn(&K) -> bool,
    ) -> Lister<K> {
        let lister = self.informers.lister_with::<K>(namespace, params.clone());
        let is_new = {
            let mut followed = self.followed.lock();
            followed.insert((TypeId::of::<K>(), params))
        };
        if is_new {
            let wake = self.waker();
            lister.on_change(move |change| {
                if change.states().any(|state| matters(state)) {
                    wake();
                }
            });
        }
        lister.synced().await;
        if !lister.is_synced() {
            // Shutdown came first. An empty cache would read as "everything was deleted".
            std::future::pending::<()>().await;
        }
        lister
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
                match controller.reconcile(self).await {
                    Ok(()) => self.queue.forget(&()),
                    Err(error) => {
                        self.queue.add_rate_limited(());
                        // Conflicts and a server that is still starting pass within a few tries.
                        if self.queue.failures(&()) > 4 {
                            tracing::warn!(controller = name, %error, "failed to reconcile; retrying");
                        }
                    }
                }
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
