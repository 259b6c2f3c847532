//! Starts the enabled components of a server or a node, serves their health ports and supervises them.

use std::sync::Arc;

use anyhow::Context as _;
use futures_util::FutureExt as _;
use futures_util::future::BoxFuture;
use sampan_api::UserInfo;
use sampan_apiserver::inprocess::Fence;
use sampan_apiserver::metrics::Extra;
use sampan_client::Client;
use sampan_config::Settings;
use sampan_net::health::{CheckScope, Health};
use sampan_util::watchdog::Watchdog;
use sampan_util::{ComponentSupervisor, Shutdown, task};
use tokio::sync::watch;
use tokio::task::JoinSet;

use super::{
    COMPONENTS, Cleanup, Component, Disabled, Identity, Pages, Role, Start, enabled, endpoint,
    leader,
};
use crate::agent::NodeHost;
use crate::controlplane::ControlPlane;
use crate::server::ServerHost;

/// What a server or a node provides to every component.
pub(crate) trait Host: Send + Sync + 'static {
    fn settings(&self) -> &Settings;

    fn parts(&self) -> &ComponentSupervisor;

    /// The control plane, for the components of a server.
    fn plane(&self) -> Option<&ControlPlane>;

    /// A client that acts as `user`, or as this node if that is `None`.
    fn client(&self, user: Option<String>) -> BoxFuture<'_, anyhow::Result<Client>>;
}

/// What a component is started with.
pub(super) struct Context<H> {
    pub(super) component: &'static Component,
    pub(super) host: Arc<H>,
    /// The checks on the component's health port.
    pub(super) health: Health,
    /// Fails the liveness check while the component's main loop is stuck.
    pub(super) watchdog: Watchdog,
    /// Outlasts the single runs of the component.
    pub(super) shutdown: Shutdown,
    /// The term in which a [`Role::Leader`] component runs.
    pub(super) fence: Fence,
}

impl<H: Host> Context<H> {
    /// A client with the identity that the table gives this component.
    pub(super) async fn client(&self) -> anyhow::Result<Client> {
        let name = self.component.name;
        if matches!(self.component.identity, Identity::None) {
            anyhow::bail!("{name} has no identity in the component table");
        }
        if let (Role::Leader(_), Some(plane), Some(user)) = (
            &self.component.role,
            self.host.plane(),
            self.component.user(),
        ) {
            return Ok(plane.fenced_client(UserInfo::authenticated(user, &[]), self.fence.clone()));
        }
        let client = self.host.client(self.component.user()).await;
        client.with_context(|| format!("cannot set up the API client of {name}"))
    }

    /// Waits for something that another component provides; `None` at shutdown.
    pub(super) async fn wait_for<T>(&self, future: impl Future<Output = T>) -> Option<T> {
        tokio::select! {
            value = future => Some(value),
            () = self.shutdown.wait() => None,
        }
    }
}

pub(super) type Run = Box<dyn FnMut(Shutdown) -> BoxFuture<'static, anyhow::Result<()>> + Send>;

/// A component that is ready to run.
pub(super) struct Instance {
    run: Run,
    metrics: Option<Extra>,
    /// Whether `metrics` are added to those of the API server.
    adds_to_api: bool,
}

impl Instance {
    /// `run` is called again after each failure, with a shutdown signal that ends only that run.
    pub(super) fn new<F>(mut run: impl FnMut(Shutdown) -> F + Send + 'static) -> Self
    where
        F: Future<Output = anyhow::Result<()>> + Send + 'static,
    {
        Self {
            run: Box::new(move |stop| run(stop).boxed()),
            metrics: None,
            adds_to_api: false,
        }
    }

    /// Metrics for the component's own port and for the API server's `/metrics`.
    pub(super) fn with_metrics(self, render: impl Fn(&mut String) + Send + Sync + 'static) -> Self {
        Self {
            adds_to_api: true,
            ..self.with_port_metrics(render)
        }
    }

    /// Metrics for the component's own port only, because the API server has them already.
    pub(super) fn with_port_metrics(
        self,
        render: impl Fn(&mut String) + Send + Sync + 'static,
    ) -> Self {
        Self {
            metrics: Some(Arc::new(render)),
            ..self
        }
    }
}

/// Runs a server's components until shutdown, or until one fails to start.
pub(crate) async fn run_server(
    host: Arc<ServerHost>,
    disabled: Disabled,
    shutdown: Shutdown,
) -> anyhow::Result<()> {
    let select = |role: &Role| match role {
        Role::EveryServer(start) | Role::Leader(start) => Some(*start),
        Role::EveryNode(_) => None,
    };
    run_all(host, &disabled, select, shutdown).await
}

/// Runs a node's components until shutdown, or until one fails to start.
pub(crate) async fn run_node(host: Arc<NodeHost>, shutdown: Shutdown) -> anyhow::Result<()> {
    let select = |role: &Role| match role {
        Role::EveryNode(start) => Some(*start),
        Role::EveryServer(_) | Role::Leader(_) => None,
    };
    let disabled = host.disabled.clone();
    for (component, cleanup) in super::cleanups(&disabled) {
        if let Cleanup::OnEveryNode(clean) = cleanup
            && let Err(error) = clean(&host)
        {
            super::warn_not_cleaned(component, &error);
        }
    }
    run_all(host, &disabled, select, shutdown).await
}

async fn run_all<H: Host>(
    host: Arc<H>,
    disabled: &Disabled,
    select: fn(&Role) -> Option<Start<H>>,
    shutdown: Shutdown,
) -> anyhow::Result<()> {
    for component in COMPONENTS.iter().filter(|one| select(&one.role).is_some()) {
        if disabled.contains(component.name) {
            tracing::info!(component = component.name, "component is disabled");
            host.parts().forget(component.name);
        }
    }
    let mut running = JoinSet::new();
    for component in enabled(disabled, host.settings()) {
        if let Some(start) = select(&component.role) {
            running.spawn(task::boxed(launch(
                component,
                start,
                host.clone(),
                shutdown.clone(),
            )));
        }
    }
    while let Some(ended) = running.join_next().await {
        match ended.context("a component failed to start")? {
            Ok(()) => {}
            Err(error) if shutdown.is_triggered() => {
                tracing::debug!(%error, "a component failed during shutdown");
            }
            Err(error) => return Err(error),
        }
    }
    Ok(())
}

async fn launch<H: Host>(
    component: &'static Component,
    start: Start<H>,
    host: Arc<H>,
    shutdown: Shutdown,
) -> anyhow::Result<()> {
    let watchdog = Watchdog::default();
    let health = health(component, host.parts(), &watchdog);
    let fence = watch::Sender::new(None);
    let context = Context {
        fence: fence.subscribe(),
        component,
        host: Arc::clone(&host),
        health: health.clone(),
        watchdog,
        shutdown: shutdown.clone(),
    };
    let Some(Instance {
        run,
        metrics,
        adds_to_api,
    }) = start(context).await?
    else {
        return Ok(());
    };
    if adds_to_api && let (Some(plane), Some(metrics)) = (host.plane(), &metrics) {
        plane.add_metrics(Arc::clone(metrics));
    }
    let run = match (&component.role, host.plane()) {
        (Role::Leader(_), Some(plane)) => {
            leader::while_leading(run, plane.datastore.store().role(), fence)
        }
        _ => run,
    };
    let gate = host.plane().map(|plane| plane.gate.clone());
    let stop = shutdown.child();
    let pages = endpoint::serve_standard(
        component,
        host.settings(),
        health,
        metrics,
        gate,
        stop.clone(),
    );
    let supervised = host.parts().run(component.name, shutdown, run);
    let (result, ()) = tokio::join!(supervised.inspect(|_| stop.trigger()), pages);
    result
}

/// Passes while the component runs and its main loop is not stuck.
pub(super) fn health(
    component: &Component,
    parts: &ComponentSupervisor,
    watchdog: &Watchdog,
) -> Health {
    let health = Health::new();
    let pages = component.health.as_ref().map(|endpoint| &endpoint.pages);
    if let Some(Pages::Health { check } | Pages::HealthAndMetrics { check }) = pages {
        let (name, parts, watchdog) = (component.name, parts.clone(), watchdog.clone());
        let state = move || {
            // Any local user can read the reason.
            parts.state(name).map_err(crate::parts::without_panic)?;
            watchdog.check().map_err(|stuck| stuck.to_string())
        };
        health.add(check, CheckScope::LiveAndReady, Arc::new(state));
    }
    health
}

/// Runs two futures that `stop` ends; when either ends, so does the other.
pub(crate) async fn together(
    stop: &Shutdown,
    one: impl Future<Output = anyhow::Result<()>>,
    other: impl Future<Output = anyhow::Result<()>>,
) -> anyhow::Result<()> {
    let one = one.inspect(|_| stop.trigger());
    let other = other.inspect(|_| stop.trigger());
    let (one, other) = tokio::join!(one, other);
    one.and(other)
}
