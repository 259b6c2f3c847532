//! The extension points of the write path: admission, subresources, reservations.
//!
//! The write path itself names no kind; all kind-specific code is behind these traits.

use std::collections::BTreeSet;
use std::sync::Arc;

use futures_util::future::BoxFuture;
use sampan_api::registry::ServedVersion;
use sampan_api::{GroupVersionResource, Options, ResourceDef, Status, UserInfo, Verb};
use sampan_store::Transaction;
use serde_json::Value;
use tokio::time::Instant;

use super::server::ApiServer;
use crate::audit::Auditor;
use crate::conversion::Converter;
use crate::request::{ApiRequest, Reply};

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Operation {
    Create,
    Update,
    Delete,
    Connect,
}

impl Operation {
    pub fn as_str(self) -> &'static str {
        match self {
            Self::Create => "CREATE",
            Self::Update => "UPDATE",
            Self::Delete => "DELETE",
            Self::Connect => "CONNECT",
        }
    }
}

/// One write as admission sees it. Objects are JSON values in the storage version.
pub struct AdmissionRequest<'a> {
    pub operation: Operation,
    /// The request's verb: an `Update` operation may be a patch.
    pub verb: Verb,
    pub user: &'a UserInfo,
    pub def: &'a Arc<ResourceDef>,
    /// The API version of the request.
    pub version: &'a ServedVersion,
    /// Empty for the object itself.
    pub subresource: &'a str,
    /// Empty for cluster-scoped objects.
    pub namespace: &'a str,
    /// Empty while a name is still to be generated.
    pub name: &'a str,
    /// The object to write; the options for a connect; null for a deletion.
    pub object: Value,
    pub old: Option<&'a Value>,
    pub options: &'a Options,
    pub dry_run: bool,
    pub now: jiff::Timestamp,
    /// When the request times out.
    pub deadline: Instant,
    /// Texts for `Warning` headers.
    pub warnings: Vec<String>,
    /// Audit annotations.
    pub annotations: Vec<(String, String)>,
    pub repeat: Reinvocation,
    /// The plugins' additions to this write's transaction.
    pub riders: Vec<Box<dyn Rider>>,
}

/// Adds to the transaction that stores an object, so that both happen or neither, whichever servers race.
pub trait Rider: Send + Sync {
    /// Held during the commit, to serialize writes on this server that would otherwise only conflict with each other.
    fn lock(&self) -> Arc<tokio::sync::Mutex<()>>;

    /// Called again after each conflict. False if the whole write must be retried.
    fn attach(&self, transaction: &mut Transaction) -> Result<bool, Status>;
}

/// The reinvocation state of mutating admission. A second pass runs if the object changed after a plugin had seen it.
#[derive(Debug, Default)]
pub struct Reinvocation {
    /// Whether this is the second pass.
    pub is_second_pass: bool,
    /// Whether a second pass is needed.
    pub needed: bool,
    plugins: Vec<(&'static str, PluginReinvocation)>,
}

impl Reinvocation {
    /// The state of one plugin.
    pub fn of(&mut self, plugin: &'static str) -> &mut PluginReinvocation {
        let known = self.plugins.iter().position(|(one, _)| *one == plugin);
        let at = known.unwrap_or_else(|| {
            self.plugins.push((plugin, PluginReinvocation::default()));
            self.plugins.len() - 1
        });
        &mut self.plugins[at].1
    }
}

/// The reinvocation state of a plugin that invokes policies or webhooks.
#[derive(Debug, Default)]
pub struct PluginReinvocation {
    /// The policies or webhooks that were invoked and allow reinvocation.
    invoked: BTreeSet<String>,
    due: BTreeSet<String>,
    /// The object as the plugin left it.
    left: Value,
}

impl PluginReinvocation {
    /// Starts the second pass. If other plugins have changed the object since, all are due for reinvocation.
    pub fn begin(&mut self, object: &Value) {
        if self.left != *object {
            self.changed();
        }
    }

    pub fn is_due(&self, name: &str) -> bool {
        self.due.contains(name)
    }

    /// Records a change to the object, which makes those invoked earlier due for reinvocation.
    pub fn changed(&mut self) {
        self.due.append(&mut self.invoked);
    }

    /// Records the invocation of a policy or webhook that allows reinvocation.
    pub fn invoked(&mut self, name: String) {
        self.invoked.insert(name);
    }

    pub fn end(&mut self, object: &Value) {
        self.left.clone_from(object);
    }
}

/// One admission plugin. All have both phases; most use one.
pub trait Admission: Send + Sync + 'static {
    fn name(&self) -> &'static str;

    fn handles(&self, operation: Operation) -> bool;

    /// Mutates or rejects the object.
    fn mutate(&self, _request: &mut AdmissionRequest<'_>) -> Result<(), Status> {
        Ok(())
    }

    /// Validates the object after all mutations.
    fn validate(&self, _request: &mut AdmissionRequest<'_>) -> Result<(), Status> {
        Ok(())
    }

    /// Runs last, to reject a request that became invalid while it waited for other plugins.
    fn confirm(&self, _request: &mut AdmissionRequest<'_>) -> Result<(), Status> {
        Ok(())
    }

    /// Writes the plugin's metrics in the Prometheus text format.
    fn measure(&self, _out: &mut String) {}

    /// The asynchronous part of [`Admission::mutate`]; `None` if there is none.
    fn mutate_later<'r>(
        &'r self,
        _request: &'r mut AdmissionRequest<'_>,
    ) -> Option<BoxFuture<'r, Result<(), Status>>> {
        None
    }

    /// The asynchronous part of [`Admission::validate`].
    fn validate_later<'r>(
        &'r self,
        _request: &'r mut AdmissionRequest<'_>,
    ) -> Option<BoxFuture<'r, Result<(), Status>>> {
        None
    }
}

/// The plugins in the order in which they run.
#[derive(Clone, Default)]
pub struct Chain(pub Vec<Arc<dyn Admission>>);

impl Chain {
    pub async fn mutate(&self, request: &mut AdmissionRequest<'_>) -> Result<(), Status> {
        self.mutate_once(request).await?;
        if request.repeat.needed {
            request.repeat.is_second_pass = true;
            self.mutate_once(request).await?;
        }
        Ok(())
    }

    async fn mutate_once(&self, request: &mut AdmissionRequest<'_>) -> Result<(), Status> {
        for plugin in self.handling(request.operation) {
            plugin.mutate(request)?;
            if let Some(later) = plugin.mutate_later(request) {
                later.await?;
            }
        }
        Ok(())
    }

    pub async fn validate(&self, request: &mut AdmissionRequest<'_>) -> Result<(), Status> {
        for plugin in self.handling(request.operation) {
            plugin.validate(request)?;
            if let Some(later) = plugin.validate_later(request) {
                later.await?;
            }
        }
        self.handling(request.operation)
            .try_for_each(|plugin| plugin.confirm(request))
    }

    /// Writes the metrics of all plugins.
    pub fn measure(&self, out: &mut String) {
        for plugin in &self.0 {
            plugin.measure(out);
        }
    }

    fn handling(&self, operation: Operation) -> impl Iterator<Item = &Arc<dyn Admission>> {
        self.0
            .iter()
            .filter(move |plugin| plugin.handles(operation))
    }
}

/// A subresource other than `status`: binding, eviction, scale, token …
pub trait Subresource: Send + Sync + 'static {
    /// The `(group, plural, subresource)` triples that it serves.
    fn serves(&self) -> Vec<(&'static str, &'static str, &'static str)>;

    /// The request is already authorized; everything else is up to the subresource.
    fn handle(
        &self,
        server: ApiServer,
        def: Arc<ResourceDef>,
        request: ApiRequest,
    ) -> BoxFuture<'static, Result<Reply, Status>>;
}

/// A resource that is served but not stored, such as a review.
pub trait Virtual: Send + Sync + 'static {
    /// The `(group, plural)` pairs that it serves.
    fn serves(&self) -> Vec<(&'static str, &'static str)>;

    fn handle(
        &self,
        server: ApiServer,
        def: Arc<ResourceDef>,
        request: ApiRequest,
    ) -> BoxFuture<'static, Result<Reply, Status>>;
}

/// Allocates from a pool (addresses, ports) while an object is written, and releases the allocation when the write
/// fails or the object is deleted.
pub trait Reserve: Send + Sync + 'static {
    /// The `(group, plural)` of the resource that it handles.
    fn serves(&self) -> (&'static str, &'static str);

    /// Before the object is prepared and validated; may fill fields in.
    fn begin(
        &self,
        object: &mut Value,
        old: Option<&Value>,
        dry_run: bool,
    ) -> Result<Box<dyn Reservation>, Status>;

    /// Called after the object has been deleted.
    fn deleted<'a>(&'a self, server: &ApiServer, object: &'a Value) -> BoxFuture<'a, ()>;
}

/// The outcome of the write that a [`Reservation`] was made for.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Outcome {
    Stored,
    NotStored,
    Unknown,
}

/// An allocation, released on drop.
pub trait Reservation: Send {
    /// Records the allocation just before the final object is stored. False if another server won the race and the
    /// write must be retried.
    fn record<'a>(
        &'a mut self,
        server: &ApiServer,
        object: &'a Value,
    ) -> BoxFuture<'a, Result<bool, Status>>;

    fn rider(&self, server: &ApiServer) -> Option<Box<dyn Rider>>;

    fn finish(self: Box<Self>, server: &ApiServer, outcome: Outcome) -> BoxFuture<'static, ()>;
}

/// Forwards in-process requests to extension API servers.
pub trait Delegate: Send + Sync + 'static {
    /// Whether another server serves this resource's group version.
    fn serves(&self, resource: &GroupVersionResource) -> bool;

    fn handle(&self, request: ApiRequest) -> BoxFuture<'_, Result<Reply, Status>>;
}

/// All extensions of the pipeline.
#[derive(Default)]
pub struct Hooks {
    pub admission: Chain,
    pub subresources: Vec<Arc<dyn Subresource>>,
    pub virtuals: Vec<Arc<dyn Virtual>>,
    pub reserves: Vec<Arc<dyn Reserve>>,
    /// Forwards requests to extension API servers.
    pub delegate: Option<Arc<dyn Delegate>>,
    /// Shared with admission, which converts custom resources to the versions that webhooks and policies match.
    pub converter: Arc<Converter>,
    /// Audits the requests of in-process components.
    pub auditor: Option<Arc<Auditor>>,
}
