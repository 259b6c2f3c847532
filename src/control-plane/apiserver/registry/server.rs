//! The API server below HTTP: state, hooks, and the dispatch of requests to verbs.

use std::collections::BTreeSet;
use std::collections::HashMap;
use std::panic::AssertUnwindSafe;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use bytes::Bytes;
use futures_util::FutureExt as _;
use futures_util::future::BoxFuture;
use sampan_api::registry::ServedVersion;
use sampan_api::resource::GroupVersionResource;
use sampan_api::{Reason, Registry, ResourceDef, Status, Target, UserInfo, Verb, meta};
use sampan_client::{Body, Request, Transport};
use sampan_store::{RangeQuery, Role, Store, StoreFuture};
use sampan_util::{Shutdown, task};
use serde_json::Value;
use tokio::sync::mpsc::UnboundedReceiver;
use tokio::time::Instant;

use super::audit;
use super::cache::Cache;
use super::call::{self, Call};
use super::codec;
use super::hooks::{
    AdmissionRequest, Chain, Delegate, Hooks, Operation, Reinvocation, Reserve, Subresource,
    Virtual,
};
use super::object::Object;
use super::storage::{MissingKeyError, StorageCodec};
use super::verbs;
use crate::audit::Auditor;
use crate::auth::{ChangeHandler, ObjectSource};
use crate::conversion::Converter;
use crate::encryption::Keys;
use crate::inprocess::{Fence, InProcess};
use crate::limits::MAX_TIMEOUT;
use crate::request::{
    ApiRequest, Authorizer, Connection, LARGE_BYTES, Pipeline, Reply, permit, store_failed,
};

/// The server's shared state: resource definitions, store and cache.
pub struct Core {
    pub registry: Arc<Registry>,
    pub cache: Arc<Cache>,
    pub store: Arc<dyn Store>,
    pub codec: Arc<StorageCodec>,
    /// All objects written after this revision were encrypted with the current keys.
    sealed_since: AtomicU64,
}

/// Why the stored state could not be loaded.
#[derive(Debug, thiserror::Error)]
pub enum OpenError {
    #[error(transparent)]
    Store(#[from] sampan_store::Error),
    #[error(transparent)]
    Keys(#[from] MissingKeyError),
}

impl Core {
    /// Loads the store into the cache. Blocks for as long as that takes.
    pub fn open(
        store: Arc<dyn Store>,
        registry: Arc<Registry>,
        keys: impl Into<Keys>,
    ) -> Result<Arc<Self>, OpenError> {
        let codec = Arc::new(StorageCodec::new(keys));
        let cache = Cache::new(registry.clone(), codec.clone());
        store.start(cache.clone())?;
        codec.check_complete()?;
        let sealed_since = AtomicU64::new(cache.revision());
        Ok(Arc::new(Self {
            registry,
            cache,
            store,
            codec,
            sealed_since,
        }))
    }

    /// Switches the encryption keys, and waits for the writes that still use the old ones.
    pub async fn change_keys(&self, keys: Keys) {
        self.codec.change(keys).await;
        let now = self.cache.revision();
        self.sealed_since.store(now, Ordering::Release);
    }

    /// Whether an object would be encrypted differently if written now. This lets a no-op update migrate it.
    pub async fn is_sealed_otherwise(&self, object: &Object) -> bool {
        let keys = self.codec.keys();
        if object.revision > self.sealed_since.load(Ordering::Acquire)
            || !keys.keys.may_encrypt(&object.key)
        {
            return false;
        }
        let query = RangeQuery {
            prefix: object.key.to_string(),
            limit: Some(1),
            ..RangeQuery::default()
        };
        let found = self.store.range(query).await;
        let found = found
            .ok()
            .and_then(|range| range.records.into_iter().next());
        found.is_some_and(|record| {
            record.key == object.key && !keys.keys.is_current(&record.key, &record.value)
        })
    }

    pub fn is_leader(&self) -> bool {
        matches!(*self.store.role().borrow(), Role::Leader(_))
    }

    /// Pauses work that only one server of a cluster should do. False at shutdown.
    pub async fn wait_until_leader(&self, shutdown: &Shutdown) -> bool {
        let mut role = self.store.role();
        tokio::select! {
            biased;
            () = shutdown.wait() => false,
            leader = role.wait_for(|role| matches!(role, Role::Leader(_))) => leader.is_ok(),
        }
    }

    /// As [`Core::wait_until_leader`], and moves all changes so far into `batch`. A follower's channel would grow for ever.
    pub async fn batch_until_leader<T: Ord>(
        &self,
        changes: &mut UnboundedReceiver<T>,
        batch: &mut BTreeSet<T>,
        shutdown: &Shutdown,
    ) -> bool {
        loop {
            tokio::select! {
                biased;
                Some(change) = changes.recv() => batch.insert(change),
                leads = self.wait_until_leader(shutdown) => return leads,
            };
        }
    }

    pub fn now(&self) -> jiff::Timestamp {
        jiff::Timestamp::now()
    }

    /// A resource definition by group and plural, regardless of version.
    pub fn resource_def(&self, group: &str, plural: &str) -> Option<Arc<ResourceDef>> {
        self.registry
            .snapshot()
            .resources()
            .iter()
            .find(|row| row.plural == plural && row.group() == group)
            .cloned()
    }

    /// Serves a resource definition that was added or updated at runtime.
    pub fn add_resource(&self, def: Arc<ResourceDef>) {
        let before = self.resource_def(def.group(), &def.plural);
        // A new resource has no outdated watches, and clients may begin theirs as soon as it is in the registry.
        let goes_on = before.is_none_or(|before| is_winding_up(&before, &def));
        let bucket = self.cache.register(&def);
        if let Some(custom) = &def.custom {
            bucket.renew(custom.revision, |bytes| codec::renewed(custom, bytes));
        }
        self.registry.insert(def);
        if !goes_on {
            bucket.end_watches();
        }
    }

    /// Stops serving a resource; its objects are not touched.
    pub fn remove_resource(&self, group: &str, plural: &str) {
        let row = self.resource_def(group, plural);
        self.registry.remove(group, plural);
        if let Some(row) = row {
            self.cache.bucket(&row).end_watches();
        }
    }

    /// One cached object by group and plural: what authorizers and admission read.
    pub fn get(
        &self,
        group: &str,
        plural: &str,
        namespace: Option<&str>,
        name: &str,
    ) -> Option<Arc<Object>> {
        self.cache
            .get(&*self.resource_def(group, plural)?, namespace, name)
    }

    pub fn flush(&self) -> StoreFuture<()> {
        self.store.flush()
    }
}

/// Whether the only change is that the CRD is being deleted. Watches then continue, to see its objects' deletion.
fn is_winding_up(before: &ResourceDef, now: &ResourceDef) -> bool {
    let uid = |row: &ResourceDef| row.custom.as_ref().map(|custom| custom.uid.clone());
    !now.allows(Verb::Create) && uid(now).is_some() && uid(before) == uid(now)
}

impl ObjectSource for Core {
    fn object(&self, group: &str, resource: &str, namespace: &str, name: &str) -> Option<Bytes> {
        let namespace = (!namespace.is_empty()).then_some(namespace);
        let object = self.get(group, resource, namespace, name)?;
        Some(object.bytes())
    }

    fn subscribe(&self, group: &str, resource: &str, handler: ChangeHandler) {
        match self.resource_def(group, resource) {
            Some(def) => self.cache.bucket(&def).observe(handler),
            None => tracing::error!(group, resource, "cannot subscribe to an unknown resource"),
        }
    }
}

/// Group and plural of subresources that any custom resource may have.
pub const ANY: &str = "*";

type SubresourceKey = (String, String, String);

struct Inner {
    core: Arc<Core>,
    authorizer: Arc<dyn Authorizer>,
    admission: Chain,
    subresources: HashMap<SubresourceKey, Arc<dyn Subresource>>,
    virtuals: HashMap<(String, String), Arc<dyn Virtual>>,
    reserves: HashMap<(String, String), Arc<dyn Reserve>>,
    converter: Arc<Converter>,
    auditor: Option<Arc<Auditor>>,
    delegate: Option<Arc<dyn Delegate>>,
}

/// The pipeline; cheap to clone.
#[derive(Clone)]
pub struct ApiServer {
    inner: Arc<Inner>,
}

impl ApiServer {
    /// The pipeline alone; [`crate::server::assemble`] makes a whole server.
    pub(crate) fn new(core: Arc<Core>, authorizer: Arc<dyn Authorizer>, hooks: Hooks) -> Self {
        let mut subresources = HashMap::new();
        for hook in hooks.subresources {
            for (group, plural, name) in hook.serves() {
                let key = (group.to_owned(), plural.to_owned(), name.to_owned());
                subresources.insert(key, hook.clone());
            }
        }
        let mut virtuals = HashMap::new();
        for hook in hooks.virtuals {
            for (group, plural) in hook.serves() {
                virtuals.insert((group.to_owned(), plural.to_owned()), hook.clone());
            }
        }
        let reserves = hooks
            .reserves
            .into_iter()
            .map(|hook| {
                let (group, plural) = hook.serves();
                ((group.to_owned(), plural.to_owned()), hook)
            })
            .collect();
        Self {
            inner: Arc::new(Inner {
                delegate: hooks.delegate,
                core,
                authorizer,
                admission: hooks.admission,
                subresources,
                virtuals,
                reserves,
                converter: hooks.converter,
                auditor: hooks.auditor,
            }),
        }
    }

    pub fn core(&self) -> &Arc<Core> {
        &self.inner.core
    }

    pub fn authorizer(&self) -> &dyn Authorizer {
        &*self.inner.authorizer
    }

    pub fn admission(&self) -> &Chain {
        &self.inner.admission
    }

    /// The converter for custom resources.
    pub fn converter(&self) -> &Converter {
        &self.inner.converter
    }

    pub fn reserve(&self, def: &ResourceDef) -> Option<Arc<dyn Reserve>> {
        if self.inner.reserves.is_empty() {
            return None;
        }
        let key = (def.group().to_owned(), def.plural.to_string());
        self.inner.reserves.get(&key).cloned()
    }

    pub fn auditor(&self) -> Option<&Arc<Auditor>> {
        self.inner.auditor.as_ref()
    }

    /// The transport for an in-process component that acts as `user`.
    pub fn transport(&self, user: UserInfo) -> Arc<dyn Transport> {
        Arc::new(InProcess::new(
            self.clone(),
            self.auditor().cloned(),
            user,
            None,
        ))
    }

    /// For a component that runs on the leader only: its writes fail once the fence's term is over.
    pub fn fenced_transport(&self, user: UserInfo, fence: Fence) -> Arc<dyn Transport> {
        Arc::new(InProcess::new(
            self.clone(),
            self.auditor().cloned(),
            user,
            Some(fence),
        ))
    }

    async fn run(self, request: ApiRequest) -> Result<Reply, Status> {
        let target = &request.request.target;
        let verb = request.request.verb;
        let options = &request.request.options;
        if !request.authorized {
            let decision = call::decide(&self, &request.user, verb.as_str(), target, options).await;
            request.record.decided(&decision);
            call::result(&request.user, verb.as_str(), target, options, decision)?;
        }
        let resource = &target.resource;
        // Resources stored here are served here. Delegate the rest even if discovery omits them, as it does external
        // metrics.
        if self
            .resource_def_of(resource)
            .is_none_or(|row| !row.is_stored())
            && let Some(delegate) = &self.inner.delegate
            && delegate.serves(resource)
        {
            return delegate.handle(request).await;
        }
        let (def, version) = self.resolve(resource)?;
        check_target(&def, verb, target)?;
        audit::record_body(&request, &def);
        let subresource = target.subresource.clone().unwrap_or_default();
        if subresource.is_empty() {
            if let Some(hook) = self.virtual_of(&def) {
                return hook.handle(self.clone(), def, request).await;
            }
            if !def.routes(verb) {
                return Err(method_not_allowed());
            }
        } else {
            let key = (
                def.group().to_owned(),
                def.plural.to_string(),
                subresource.to_string(),
            );
            let hooks = &self.inner.subresources;
            let of_custom = || {
                let any = (ANY.to_owned(), ANY.to_owned(), subresource.to_string());
                def.is_custom().then(|| hooks.get(&any)).flatten()
            };
            let hook = hooks.get(&key).or_else(of_custom).cloned();
            if let Some(hook) = hook.filter(|_| def.subresource(&subresource).is_some()) {
                return hook.handle(self.clone(), def, request).await;
            }
            let sub = def.subresource(&subresource).ok_or_else(no_such_resource)?;
            if !sub.verbs.contains(&verb) {
                return Err(method_not_allowed());
            }
            if sub.kind.is_some() {
                return Err(no_such_resource());
            }
        }
        if !def.is_stored() {
            return Err(method_not_allowed());
        }
        let call = Call::new(self, request, def, version);
        let warnings = call.warnings.clone();
        let answer = match verb {
            Verb::Get => verbs::get::run(call).await,
            Verb::List => verbs::list::run(call).await,
            Verb::Watch => verbs::watch::run(call).await,
            Verb::Create => verbs::create::run(call).await,
            Verb::Update => verbs::update::run(call).await,
            Verb::Patch => verbs::patch::run(call).await,
            Verb::Delete => verbs::delete::run(call).await,
            Verb::DeleteCollection => verbs::delete_collection::run(call).await,
        };
        answer.map_err(|mut status| {
            status.warnings.extend(warnings.take());
            status
        })
    }

    /// Whether the request could delay others: its body or the stored object is large, or its schema is expensive.
    fn is_heavy(&self, request: &Request) -> bool {
        const MOST: usize = LARGE_BYTES / meta::SCALAR_BYTES;
        if let Body::Object(tree) | Body::Patch(_, tree) = &request.body
            && meta::weight(tree, MOST) >= MOST
        {
            return true;
        }
        let target = &request.target;
        let Some(row) = self
            .resource_def_of(&target.resource)
            .filter(|row| row.is_stored())
        else {
            return false;
        };
        let (cache, namespace) = (&self.core().cache, target.namespace.as_deref());
        let name = target.name.as_ref();
        let stored = name.and_then(|name| cache.get(&row, namespace, name));
        let custom = row.custom.as_ref();
        let version = custom.and_then(|custom| custom.of(&target.resource.version));
        stored.is_some_and(|object| object.content.json_len() >= LARGE_BYTES)
            || version.is_some_and(|version| version.schema.is_expensive())
    }

    fn virtual_of(&self, def: &ResourceDef) -> Option<Arc<dyn Virtual>> {
        if self.inner.virtuals.is_empty() {
            return None;
        }
        let key = (def.group().to_owned(), def.plural.to_string());
        self.inner.virtuals.get(&key).cloned()
    }

    /// The resource definition for a version. The HTTP layer admits only served versions, but in-process components
    /// also use objects stored in an unserved one.
    pub fn resource_def_of(&self, resource: &GroupVersionResource) -> Option<Arc<ResourceDef>> {
        let core = self.core();
        core.registry.by_gvr(resource).or_else(|| {
            let row = core.resource_def(&resource.group, &resource.resource)?;
            let version = row.version(&resource.group, &resource.version)?;
            Some(ResourceDef::shared_for_version(&row, version))
        })
    }

    fn resolve(
        &self,
        resource: &GroupVersionResource,
    ) -> Result<(Arc<ResourceDef>, ServedVersion), Status> {
        let def = self
            .resource_def_of(resource)
            .ok_or_else(no_such_resource)?;
        let version = def
            .version(&resource.group, &resource.version)
            .cloned()
            .ok_or_else(no_such_resource)?;
        Ok((def, version))
    }
}

/// Checks that the target's name and namespace fit its verb and resource.
fn check_target(def: &ResourceDef, verb: Verb, target: &Target) -> Result<(), Status> {
    let named = target.name.is_some();
    match (&target.namespace, def.is_namespaced()) {
        // Some clients name a namespace object by its own name as namespace.
        (Some(namespace), false) if Some(namespace) != target.name.as_ref() => {
            return Err(no_such_resource());
        }
        (None, true) => match verb {
            Verb::List | Verb::Watch => {}
            Verb::Create | Verb::DeleteCollection if !named => return Err(method_not_allowed()),
            _ => return Err(no_such_resource()),
        },
        _ => {}
    }
    let fits = match verb {
        Verb::Create => !named || target.subresource.is_some(),
        Verb::Get | Verb::Update | Verb::Patch | Verb::Delete => named,
        Verb::List | Verb::DeleteCollection => !named,
        Verb::Watch => true,
    };
    if fits {
        Ok(())
    } else {
        Err(method_not_allowed())
    }
}

pub fn no_such_resource() -> Status {
    Status::new(
        Reason::NotFound,
        "the server could not find the requested resource",
    )
    .with_details(sampan_api::status::Details::default())
}

pub fn method_not_allowed() -> Status {
    Status::new(
        Reason::MethodNotAllowed,
        "the server does not allow this method on the requested resource",
    )
    .with_details(sampan_api::status::Details::default())
}

impl Pipeline for ApiServer {
    /// A write runs to completion even if the client has gone, so that its reservations stay consistent with the store,
    /// and it holds its concurrency slot until then. A panic ends one request, not the server.
    fn handle(&self, request: ApiRequest) -> BoxFuture<'static, Result<Reply, Status>> {
        let read_only = request.request.verb.is_read_only();
        let is_heavy = !read_only && self.is_heavy(&request.request);
        // Box it immediately: the future is large, and each wrapper below would move it again.
        let work = Box::pin(self.clone().run(request));
        let failed = || {
            tracing::error!("request handler panicked");
            Err(Status::internal("the request could not be completed"))
        };
        if read_only {
            let work = AssertUnwindSafe(work).catch_unwind();
            return Box::pin(async move { work.await.unwrap_or_else(|_| failed()) });
        }
        let work = permit::detach(async move {
            match is_heavy {
                true => task::cpu_bound(work).await,
                false => work.await,
            }
        });
        Box::pin(async move { task::spawn_plain(work).await.unwrap_or_else(|_| failed()) })
    }

    fn barrier(&self) -> Option<BoxFuture<'static, Result<(), Status>>> {
        let caught_up = self.core().store.barrier()?;
        let codec = Arc::clone(&self.core().codec);
        Some(Box::pin(async move {
            caught_up.await.map_err(store_failed)?;
            // Lists would be incomplete, and the garbage collector would delete what the missing objects own.
            let complete = codec.check_complete();
            complete.map_err(|lost| Status::new(Reason::ServiceUnavailable, format!(
                "this server cannot decrypt what another one stored, and serves nothing until it has the key: {}", lost.why
            )))
        }))
    }

    fn size(&self, group: &str, version: &str, resource: &str) -> usize {
        let rows = self.core().registry.snapshot();
        let row = rows.by_resource(group, version, resource);
        row.map_or(0, |row| self.core().cache.bucket(&row).len())
    }

    fn connect(&self, connection: Connection) -> BoxFuture<'static, Result<Value, Status>> {
        let work = AssertUnwindSafe(connect(self.clone(), connection)).catch_unwind();
        Box::pin(async move {
            work.await.unwrap_or_else(|_| {
                tracing::error!("admission of a connection panicked");
                Err(Status::internal("the request could not be completed"))
            })
        })
    }
}

async fn connect(server: ApiServer, connection: Connection) -> Result<Value, Status> {
    let target = &connection.target;
    let (def, version) = server.resolve(&target.resource)?;
    let options = sampan_api::Options::default();
    let mut request = AdmissionRequest {
        operation: Operation::Connect,
        verb: Verb::Create,
        user: &connection.user,
        def: &def,
        version: &version,
        subresource: target.subresource.as_deref().unwrap_or_default(),
        namespace: target.namespace.as_deref().unwrap_or_default(),
        name: target.name.as_deref().unwrap_or_default(),
        object: connection.options,
        old: None,
        options: &options,
        dry_run: false,
        now: server.core().now(),
        deadline: Instant::now() + MAX_TIMEOUT,
        warnings: Vec::new(),
        annotations: Vec::new(),
        repeat: Reinvocation::default(),
        riders: Vec::new(),
    };
    let mut result = server.admission().mutate(&mut request).await;
    if result.is_ok() {
        result = server.admission().validate(&mut request).await;
    }
    connection.record.annotate_all(&request.annotations);
    match result {
        Ok(()) => Ok(request.object),
        Err(mut status) => {
            status.warnings.append(&mut request.warnings);
            Err(status)
        }
    }
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use super::*;
    use crate::registry::tests::bed_with;
    use crate::registry::topic::Subject;
    use sampan_api::custom;
    use serde_json::json;
    use tokio::sync::mpsc::unbounded_channel;

    #[tokio::test]
    async fn a_watch_that_begins_as_a_resource_appears_lasts_until_its_definition_changes() {
        let definition = json!({
            "spec": {"group": "sea.example", "scope": "Cluster",
                "versions": [{"name": "v1", "served": true, "storage": true}]},
            "status": {"acceptedNames": {"plural": "boats", "kind": "Boat"},
                "conditions": [{"type": "Established", "status": "True"}]},
        });
        let def = Arc::new(custom::resource_def(&definition).unwrap());
        let bed = bed_with(Vec::new());
        let core = bed.server.core();
        let (sender, mut watches) = unbounded_channel();
        let bucket = core.cache.bucket(&def);
        core.registry.on_change(Box::new(move || {
            let all = Subject::Key(bucket.prefix().into());
            assert!(sender.send(bucket.follow(all)).is_ok());
        }));

        core.add_resource(def.clone());
        let watch = watches.try_recv().unwrap();
        assert!(!watch.is_closed());
        core.add_resource(def);
        assert!(watch.is_closed());
    }
}
