//! What plugs into the write path: admission, subresources, reservations.
//!
//! The path itself names no kind; whatever knows one stands behind these traits.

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

/// One write as admission sees it. Objects are trees in the storage version.
pub struct AdmissionRequest<'a> {
    pub operation: Operation,
    /// How the client does it: an update may be a patch.
    pub verb: Verb,
    pub user: &'a UserInfo,
    pub def: &'a Arc<ResourceDef>,
    /// The version the client speaks.
    pub version: &'a ServedVersion,
    /// Empty for the object itself.
    pub subresource: &'a str,
    /// Empty for what has no namespace.
    pub namespace: &'a str,
    /// Empty while a name is still to be generated.
    pub name: &'a str,
    /// What is to be written; for a connect the options; null for a deletion.
    pub object: Value,
    pub old: Option<&'a Value>,
    pub options: &'a Options,
    pub dry_run: bool,
    pub now: jiff::Timestamp,
    /// When nobody waits for an answer any more.
    pub deadline: Instant,
    /// Texts for `Warning` headers.
    pub warnings: Vec<String>,
    /// What the audit log shows beside the request.
    pub annotations: Vec<(String, String)>,
    pub repeat: Repeat,
    /// What plugins want committed together with this write.
    pub riders: Vec<Box<dyn Rider>>,
}

/// Adds to the transaction that stores an object, so that both happen or neither, whichever servers race.
pub trait Rider: Send + Sync {
    /// Held during the commit: writes on this server that would only conflict with each other take turns instead.
    fn lock(&self) -> Arc<tokio::sync::Mutex<()>>;

    /// Called again after each conflict. False if the whole write has to be repeated.
    fn attach(&self, transaction: &mut Transaction) -> Result<bool, Status>;
}

/// What the mutating phase remembers of its first pass: there is a second one if something was changed after others
/// had seen it.
#[derive(Debug, Default)]
pub struct Repeat {
    /// The second pass runs.
    pub again: bool,
    /// A second pass is wanted.
    pub wanted: bool,
    plugins: Vec<(&'static str, Seen)>,
}

impl Repeat {
    /// The memory of one plugin.
    pub fn of(&mut self, plugin: &'static str) -> &mut Seen {
        let known = self.plugins.iter().position(|(one, _)| *one == plugin);
        let at = known.unwrap_or_else(|| {
            self.plugins.push((plugin, Seen::default()));
            self.plugins.len() - 1
        });
        &mut self.plugins[at].1
    }
}

/// What a plugin that asks others (policies, webhooks) remembers between the passes.
#[derive(Debug, Default)]
pub struct Seen {
    /// Those asked that may be asked again.
    asked: BTreeSet<String>,
    due: BTreeSet<String>,
    /// The object as the plugin left it.
    left: Value,
}

impl Seen {
    /// The second pass begins: what others changed since is looked at by all once more.
    pub fn begin(&mut self, object: &Value) {
        if self.left != *object {
            self.changed();
        }
    }

    pub fn is_due(&self, name: &str) -> bool {
        self.due.contains(name)
    }

    /// The object was changed: those asked before have not seen that.
    pub fn changed(&mut self) {
        self.due.append(&mut self.asked);
    }

    /// It was asked, and may be asked again.
    pub fn asked(&mut self, name: String) {
        self.asked.insert(name);
    }

    pub fn end(&mut self, object: &Value) {
        self.left.clone_from(object);
    }
}

/// One admission plugin. All have both phases; most use one.
pub trait Admission: Send + Sync + 'static {
    fn name(&self) -> &'static str;

    fn handles(&self, operation: Operation) -> bool;

    /// Changes or refuses the object.
    fn mutate(&self, _request: &mut AdmissionRequest<'_>) -> Result<(), Status> {
        Ok(())
    }

    /// Refuses the object in its final form.
    fn validate(&self, _request: &mut AdmissionRequest<'_>) -> Result<(), Status> {
        Ok(())
    }

    /// Refuses what has become wrong while others were waited for; asked last of all.
    fn confirm(&self, _request: &mut AdmissionRequest<'_>) -> Result<(), Status> {
        Ok(())
    }

    /// Lines for the metrics, in Prometheus' text form.
    fn measure(&self, _out: &mut String) {}

    /// The part of [`Admission::mutate`] that has to wait for something; `None` if there is none.
    fn mutate_later<'r>(
        &'r self,
        _request: &'r mut AdmissionRequest<'_>,
    ) -> Option<BoxFuture<'r, Result<(), Status>>> {
        None
    }

    /// The part of [`Admission::validate`] that has to wait for something.
    fn validate_later<'r>(
        &'r self,
        _request: &'r mut AdmissionRequest<'_>,
    ) -> Option<BoxFuture<'r, Result<(), Status>>> {
        None
    }
}

/// The plugins in the order in which they are asked.
#[derive(Clone, Default)]
pub struct Chain(pub Vec<Arc<dyn Admission>>);

impl Chain {
    pub async fn mutate(&self, request: &mut AdmissionRequest<'_>) -> Result<(), Status> {
        self.mutate_once(request).await?;
        if request.repeat.wanted {
            request.repeat.again = true;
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

    /// What all plugins have measured.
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

/// A subresource beside `status`: binding, eviction, scale, token …
pub trait Subresource: Send + Sync + 'static {
    /// `(group, plural, subresource)` triples it answers for.
    fn serves(&self) -> Vec<(&'static str, &'static str, &'static str)>;

    /// Authorization has been passed; everything else is the subresource's own.
    fn handle(
        &self,
        server: ApiServer,
        def: Arc<ResourceDef>,
        request: ApiRequest,
    ) -> BoxFuture<'static, Result<Reply, Status>>;
}

/// A resource that is answered but not stored: reviews.
pub trait Virtual: Send + Sync + 'static {
    /// `(group, plural)` pairs it answers for.
    fn serves(&self) -> Vec<(&'static str, &'static str)>;

    fn handle(
        &self,
        server: ApiServer,
        def: Arc<ResourceDef>,
        request: ApiRequest,
    ) -> BoxFuture<'static, Result<Reply, Status>>;
}

/// Takes something from a pool while an object is written (addresses, ports), and gives it back
/// when the write fails or the object goes.
pub trait Reserve: Send + Sync + 'static {
    /// `(group, plural)` of the rows it takes part in.
    fn serves(&self) -> (&'static str, &'static str);

    /// Before the object is prepared and validated; may fill fields in.
    fn begin(
        &self,
        object: &mut Value,
        old: Option<&Value>,
        dry_run: bool,
    ) -> Result<Box<dyn Reservation>, Status>;

    /// The object is gone.
    fn deleted<'a>(&'a self, server: &ApiServer, object: &'a Value) -> BoxFuture<'a, ()>;
}

/// What became of the write that a [`Reservation`] was made for.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Outcome {
    Stored,
    NotStored,
    Unknown,
}

/// What was taken; dropping it gives it back.
pub trait Reservation: Send {
    /// Right before the object is stored, in its final form: records what it has taken. False if another server was
    /// faster, and the write has to be repeated.
    fn record<'a>(
        &'a mut self,
        server: &ApiServer,
        object: &'a Value,
    ) -> BoxFuture<'a, Result<bool, Status>>;

    fn rider(&self, server: &ApiServer) -> Option<Box<dyn Rider>>;

    fn finish(self: Box<Self>, server: &ApiServer, outcome: Outcome) -> BoxFuture<'static, ()>;
}

/// Passes in-process requests on to other API servers.
pub trait Delegate: Send + Sync + 'static {
    /// Whether another server serves this resource's group version.
    fn serves(&self, resource: &GroupVersionResource) -> bool;

    fn handle(&self, request: ApiRequest) -> BoxFuture<'_, Result<Reply, Status>>;
}

/// Everything that plugs in.
#[derive(Default)]
pub struct Hooks {
    pub admission: Chain,
    /// Feature gates that are switched on against their default.
    pub features: Vec<&'static str>,
    pub subresources: Vec<Arc<dyn Subresource>>,
    pub virtuals: Vec<Arc<dyn Virtual>>,
    pub reserves: Vec<Arc<dyn Reserve>>,
    /// What other API servers have.
    pub delegate: Option<Arc<dyn Delegate>>,
    /// Shared with admission, which looks at custom resources in the versions that it is asked about.
    pub converter: Arc<Converter>,
    /// Notes down what actors inside this process do.
    pub auditor: Option<Arc<Auditor>>,
}
