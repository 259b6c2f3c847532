//! What the controllers of this crate share, and how they are listed.

use std::sync::Arc;

use futures_util::FutureExt as _;
use futures_util::future::BoxFuture;
use jiff::Timestamp;
use sampan_client::runtime::{Controller, Runtime};
use sampan_client::{Client, Informers};
use sampan_util::Shutdown;

use crate::Settings;
use crate::garbage::DeletionListeners;

/// Returns the client for a controller's identity.
pub type ClientOf = Arc<dyn Fn(&str) -> Client + Send + Sync>;

/// What all controllers share.
pub struct Context {
    /// The shared read client: for informers, and for barriers after uncertain writes.
    pub shared: Client,
    pub client_of: ClientOf,
    pub informers: Informers,
    pub settings: Settings,
    pub shutdown: Shutdown,
    /// Reports object deletions.
    pub departures: DeletionListeners,
}

impl Context {
    pub fn runtime(&self) -> Runtime {
        Runtime {
            shared: self.shared.clone(),
            informers: self.informers.clone(),
            clock: self.settings.clock.clone(),
            metrics: self.settings.metrics.clone(),
            shutdown: self.shutdown.clone(),
        }
    }

    pub fn now(&self) -> Timestamp {
        self.settings.clock.timestamp()
    }
}

/// One line in the list of controllers.
pub struct Entry {
    pub name: &'static str,
    pub run: fn(Arc<Context>) -> BoxFuture<'static, ()>,
}

pub const fn entry<C: Controller<Settings>>() -> Entry {
    Entry {
        name: C::NAME,
        run: |context| run::<C>(context).boxed(),
    }
}

/// Runs one controller under its own identity, until shutdown.
pub async fn run<C: Controller<Settings>>(context: Arc<Context>) {
    let client = (context.client_of)(C::IDENTITY);
    sampan_client::runtime::run::<C, Settings>(context.runtime(), client, &context.settings).await;
}
