//! Assembles an API server and starts the tasks that run beside its requests.

use std::sync::Arc;
use std::time::{Duration, Instant};

use sampan_store::Role;
use sampan_util::{Shutdown, task};

use crate::aggregation::{Aggregation, check, registration};
use crate::registry::expiry;
use crate::registry::hooks::Hooks;
use crate::registry::server::{ApiServer, Core};
use crate::request::Authorizer;
use crate::{allocate, conditions, custom};

/// How long objects of volatile resources (Events) are retained after their last write.
const EVENT_TTL: Duration = Duration::from_secs(3_600);

const SWEEP_INTERVAL: Duration = Duration::from_secs(30);

/// A server that serves the built-in resources and those of all stored CRDs, and its tasks, not yet started.
pub fn assemble(
    core: Arc<Core>,
    authorizer: Arc<dyn Authorizer>,
    hooks: Hooks,
) -> (ApiServer, BackgroundTasks) {
    let crd_changes = Arc::new(custom::follow(&core));
    let server = ApiServer::new(core, authorizer, hooks);
    let tasks = BackgroundTasks {
        server: server.clone(),
        crd_changes,
    };
    (server, tasks)
}

/// The controllers that are part of the API server.
#[derive(Clone)]
pub struct BackgroundTasks {
    server: ApiServer,
    crd_changes: Arc<custom::CrdChanges>,
}

impl BackgroundTasks {
    pub fn start(self, aggregation: &Arc<Aggregation>, shutdown: &Shutdown) {
        let server = &self.server;
        let work = custom::run(server.clone(), self.crd_changes, shutdown.clone());
        drop(task::spawn("custom resource definitions", work));
        let work = conditions::run(server.clone(), shutdown.clone());
        drop(task::spawn("conditions", work));
        let work = allocate::repair::run(server.clone(), shutdown.clone());
        drop(task::spawn("ip address repair", work));
        let work = check::run(server.clone(), aggregation.clone(), shutdown.clone());
        drop(task::spawn("aggregation", work));
        let work = registration::run(server.clone(), aggregation.clone(), shutdown.clone());
        drop(task::spawn("api service registration", work));
        let core = server.core();
        let work = sweep_cache(core.clone(), shutdown.clone());
        drop(task::spawn("cache sweep", work));
        if core.store.is_replicated() {
            drop(task::spawn(
                "quorum",
                end_watches_without_quorum(core.clone(), shutdown.clone()),
            ));
        }
        for def in core.registry.snapshot().resources() {
            if def.volatile && def.is_stored() {
                let work = expiry::run(core.clone(), def.clone(), EVENT_TTL, shutdown.clone());
                drop(task::spawn("expiry", work));
            }
        }
    }
}

async fn sweep_cache(core: Arc<Core>, shutdown: Shutdown) {
    while tokio::time::timeout(SWEEP_INTERVAL, shutdown.wait())
        .await
        .is_err()
    {
        core.cache.sweep(Instant::now());
        sampan_api::custom::drop_idle(&core.registry.snapshot(), Instant::now());
    }
}

/// A silent watch looks like a quiet cluster, so its client would never turn to another server.
async fn end_watches_without_quorum(core: Arc<Core>, shutdown: Shutdown) {
    let mut role = core.store.role();
    let follow = async {
        while role.changed().await.is_ok() {
            if *role.borrow_and_update() == Role::NoQuorum {
                core.cache.end_watches();
            }
        }
    };
    tokio::select! {
        () = follow => {}
        () = core.codec.incomplete() => core.cache.end_watches(),
        () = shutdown.wait() => {}
    }
}
