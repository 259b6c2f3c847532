//! The API client of every component: transports, informers, work queues, events.
//!
//! Reading order: [`transport`] is the interface to the API server, [`client`] the typed calls on it, [`informer`] the
//! shared caches ([`cache`] stores them, [`reflector`] feeds them), [`queue`] the work queue, [`recorder`] the event
//! recorder. [`claims`] resolves a pod's ResourceClaims. [`runtime`] runs controllers, and [`reconciler`] small ones, and
//! [`nodes`] has the Node helpers of such controllers. On an agent, [`node_transport`] and [`shared_watches`] keep the
//! traffic low, and [`traffic`] counts it. A command waits for a change with a [`Waiter`]; [`crd`] defines custom resources.

mod cache;
pub mod claims;
pub mod client;
pub mod crd;
mod decode;
pub mod https;
pub mod informer;
pub mod json;
pub mod key;
pub mod kubeconfig;
pub mod node_transport;
pub mod node_trust;
pub mod nodes;
pub mod objects;
pub mod pod;
pub mod queue;
pub mod reconciler;
pub mod recorder;
pub mod reflector;
mod resource;
pub mod runtime;
pub mod shared_watches;
pub mod site;
#[cfg(any(test, feature = "testing"))]
pub mod testing;
pub mod traffic;
pub mod transport;
pub mod volume_claims;
mod waiter;
pub mod warnings;

pub use client::{Client, DeleteOptions, ListParams, Patch, Preconditions, Propagation, Resource};
pub use https::{Credentials, HttpsTransport};
pub use informer::{Change, Informers, Lister};
pub use key::ObjectKey;
pub use queue::{Queue, QueueMetrics};
pub use reconciler::{Reconcile, Reconciler};
pub use recorder::Recorder;
pub use transport::{
    Body, Error, EventKind, List, Request, Transport, WatchEvent, WatchStream, optional,
    unless_gone,
};
pub use waiter::Waiter;
