//! The objects that every cluster starts with, which the server creates and maintains.
//!
//! Default roles are in [`crate::auth::bootstrap`]. All writes go through the request pipeline as the server's own
//! user.

use std::net::IpAddr;
use std::sync::Arc;
use std::time::Duration;

use futures_util::future::try_join_all;
use sampan_api::meta::{self, at, text};
use sampan_api::resource::Target;
use sampan_api::{Options, Reason, Status, UserInfo, Verb};
use sampan_client::{Body, Request};
use sampan_util::{Backoff, Shutdown};
use serde_json::{Value, json};
use tokio::sync::{Notify, watch};

use crate::allocate::Range;
use crate::auth::source::{ObjectChange, ObjectSource as _};
use crate::registry::server::{ApiServer, no_such_resource};
use crate::request::{ApiRequest, Pipeline};

pub(crate) mod flow;
mod kubernetes;

/// The server's settings that appear in these objects.
#[derive(Debug, Clone)]
pub struct Settings {
    pub advertise: Vec<IpAddr>,
    pub port: u16,
    pub service_ranges: Vec<Range>,
}

const NAMESPACES: &[&str] = &["default", "kube-system", "kube-public", "kube-node-lease"];

/// Creates the missing objects. The namespaces and the ServiceCIDR come first, since the others depend on them.
pub async fn ensure(server: &ApiServer, settings: &Settings) -> Result<(), Status> {
    let author = Author::new(server.clone());
    let namespaces = NAMESPACES
        .iter()
        .map(|name| json!({"apiVersion": "v1", "kind": "Namespace", "metadata": {"name": name}}));
    let first = namespaces.chain([kubernetes::range(settings)]);
    try_join_all(first.map(|object| author.create(object))).await?;
    // Run concurrently, so that the writes share commits.
    let missing = priority_classes()
        .into_iter()
        .chain(kubernetes::objects(settings))
        .chain(flow::objects());
    try_join_all(missing.map(|object| author.create(object))).await?;
    let endpoints = kubernetes::endpoints(settings).into_iter();
    try_join_all(endpoints.map(|object| author.keep(object, kubernetes::is_current))).await?;
    Ok(())
}

const RETRY: Backoff = Backoff::new(Duration::from_millis(100), Duration::from_secs(10));

/// Recreates the `kubernetes` Service, its endpoints and the default ServiceCIDR from the current settings whenever
/// they are deleted (as by `kubectl delete all --all`). Runs until shutdown.
pub async fn keep(server: ApiServer, settings: watch::Receiver<Settings>, shutdown: Shutdown) {
    let author = Author::new(server.clone());
    let gone = Arc::new(Notify::new());
    let objects = {
        let settings = settings.borrow();
        let objects = kubernetes::objects(&settings).into_iter();
        objects
            .chain(kubernetes::endpoints(&settings))
            .chain([kubernetes::range(&settings)])
            .collect::<Vec<_>>()
    };
    for object in objects {
        let Ok(target) = author.target(&object) else {
            continue;
        };
        let gone = Arc::clone(&gone);
        let (namespace, name) = (target.namespace.unwrap_or_default(), target.name);
        let heard = move |change: &ObjectChange| {
            let is_it = change.namespace == namespace && Some(&change.name) == name.as_ref();
            if is_it && change.new.is_none() {
                gone.notify_one();
            }
        };
        let (group, resource) = (target.resource.group, target.resource.resource);
        let core = server.core();
        core.subscribe(&group, &resource, Arc::new(heard));
    }
    let work = async {
        loop {
            gone.notified().await;
            let mut failures = 0;
            while server.core().wait_until_leader(&shutdown).await {
                let wanted = settings.borrow().clone();
                match ensure(&server, &wanted).await {
                    Ok(()) => break,
                    Err(status) => {
                        tracing::warn!(%status, "failed to recreate the kubernetes Service; retrying");
                    }
                }
                tokio::time::sleep(RETRY.delay(failures)).await;
                failures += 1;
            }
            tracing::info!("recreated the deleted kubernetes Service");
        }
    };
    tokio::select! {
        () = work => {}
        () = shutdown.wait() => {}
    }
}

fn priority_classes() -> Vec<Value> {
    [
        (
            "system-node-critical",
            2_000_001_000,
            "Used for system critical pods that must not be moved from their current node.",
        ),
        (
            "system-cluster-critical",
            2_000_000_000,
            "Used for system critical pods that must run in the cluster, but can be moved to another node if necessary.",
        ),
    ]
    .into_iter()
    .map(|(name, value, description)| {
        json!({"apiVersion": "scheduling.k8s.io/v1", "kind": "PriorityClass",
            "metadata": {"name": name}, "value": value, "description": description})
    })
    .collect()
}

/// The server as a client of its own pipeline.
struct Author {
    server: ApiServer,
    user: Arc<UserInfo>,
}

impl Author {
    fn new(server: ApiServer) -> Self {
        let user = UserInfo::authenticated("system:apiserver", &["system:masters"]);
        Self {
            server,
            user: Arc::new(user),
        }
    }

    /// Creates the object unless it exists.
    async fn create(&self, object: Value) -> Result<(), Status> {
        if self.current(&object)?.is_some() {
            return Ok(());
        }
        match self.send(Verb::Create, object).await {
            Err(status) if status.is(Reason::AlreadyExists) => Ok(()),
            result => result,
        }
    }

    /// Creates the object, or replaces it if it is out of date.
    async fn keep(
        &self,
        object: Value,
        is_current: fn(&Value, &Value) -> bool,
    ) -> Result<(), Status> {
        match self.current(&object)? {
            None => self.create(object).await,
            Some(current) if is_current(&current, &object) => Ok(()),
            Some(current) => {
                let mut object = object;
                let version = at(&current, &["metadata", "resourceVersion"]).clone();
                meta::set(&mut object, &["metadata", "resourceVersion"], version);
                self.send(Verb::Update, object).await
            }
        }
    }

    fn target(&self, object: &Value) -> Result<Target, Status> {
        let api_version = text(object, &["apiVersion"]);
        let (group, version) = api_version.split_once('/').unwrap_or(("", api_version));
        let registry = self.server.core().registry.snapshot();
        let def = registry
            .by_kind(group, version, text(object, &["kind"]))
            .ok_or_else(no_such_resource)?;
        let served = def.version(group, version).ok_or_else(no_such_resource)?;
        Ok(Target {
            resource: def.gvr(served),
            namespace: at(object, &["metadata", "namespace"])
                .as_str()
                .map(str::to_owned),
            name: Some(text(object, &["metadata", "name"]).to_owned()),
            subresource: None,
        })
    }

    fn current(&self, object: &Value) -> Result<Option<Value>, Status> {
        let target = self.target(object)?;
        let found = self.server.core().get(
            &target.resource.group,
            &target.resource.resource,
            target.namespace.as_deref(),
            target.name.as_deref().unwrap_or_default(),
        );
        found
            .map(|object| serde_json::from_slice(&object.bytes()).map_err(Status::internal))
            .transpose()
    }

    async fn send(&self, verb: Verb, object: Value) -> Result<(), Status> {
        let mut target = self.target(&object)?;
        if verb == Verb::Create {
            target.name = None;
        }
        let request = Request {
            verb,
            target,
            options: Options::default(),
            body: Body::Object(object),
        };
        let request = ApiRequest::own(self.user.clone(), request)?;
        self.server.handle(request).await.map(drop)
    }
}
