//! Watches the objects that the compiler reads. Custom resources are watched only while their CRD
//! exists.

use std::collections::BTreeMap;
use std::sync::Arc;

use bytes::Bytes;
use k8s_openapi::api::core::v1::{ConfigMap, Namespace, Secret, Service};
use k8s_openapi::api::discovery::v1::EndpointSlice;
use k8s_openapi::api::networking::v1::{Ingress, IngressClass};
use k8s_openapi::apiextensions_apiserver::pkg::apis::apiextensions::v1::CustomResourceDefinition;
use k8s_openapi::apimachinery::pkg::apis::meta::v1::ObjectMeta;
use parking_lot::Mutex;
use sampan_api::Target;
use sampan_client::client::target_of;
use sampan_client::reflector::{Reflector, Sink};
use sampan_client::site::LocalNodes;
use sampan_client::{ListParams, Lister, ObjectKey, Reconciler};
use sampan_util::{Shutdown, task};
use serde_json::Value;

use crate::objects::{CustomObject, Kind, Objects};
use crate::secrets::Secrets;
use crate::sources::gateway::policies;
use crate::{settings, traefik};

pub(crate) fn target(kind: Kind, namespace: Option<&str>) -> Target {
    let (group, version) = kind.group_and_version();
    let mut target = target_of::<Ingress>(namespace, None);
    let resource = &mut target.resource;
    (resource.group, resource.version, resource.resource) =
        (group.into(), version.into(), kind.resource().2.into());
    target
}

/// Each release of the Gateway API serves other versions, whose fields agree.
fn served_version(kind: Kind, served: &Value) -> Option<String> {
    let names = served
        .as_array()
        .into_iter()
        .flatten()
        .filter_map(Value::as_str);
    let preferred = |name: &&str| *name == kind.group_and_version().1;
    names.max_by_key(preferred).map(str::to_owned)
}

pub(crate) fn by_name(name: &str) -> ListParams {
    ListParams::fields(format!("metadata.name={name}"))
}

struct Store {
    /// `None` until the first list has arrived.
    objects: Mutex<Option<BTreeMap<ObjectKey, Arc<CustomObject>>>>,
    /// A CRD's spec is large, and of it only the names of the served versions are kept.
    keeps_spec: bool,
    wake: Box<dyn Fn() + Send + Sync>,
}

impl Store {
    fn decode(&self, bytes: &Bytes) -> Option<(ObjectKey, Arc<CustomObject>)> {
        let mut object: CustomObject = serde_json::from_slice(bytes).ok()?;
        object.metadata.managed_fields = None;
        if !self.keeps_spec {
            let versions = object.spec["versions"].as_array().into_iter().flatten();
            let served = versions.filter(|one| one["served"] == true);
            let names = Value::from_iter(served.map(|one| one["name"].clone()));
            (object.spec, object.metadata.annotations) = (names, None);
        }
        Some((ObjectKey::of(&object.metadata), Arc::new(object)))
    }
}

impl Sink for Store {
    fn replace(&self, items: Vec<Bytes>, _: &str) {
        *self.objects.lock() = Some(items.iter().filter_map(|item| self.decode(item)).collect());
        (self.wake)();
    }

    fn apply(&self, object: Bytes) {
        self.objects
            .lock()
            .get_or_insert_default()
            .extend(self.decode(&object));
        (self.wake)();
    }

    fn delete(&self, object: Bytes) {
        if let Some((key, _)) = self.decode(&object) {
            self.objects.lock().get_or_insert_default().remove(&key);
        }
        (self.wake)();
    }
}

/// Ends when it is dropped.
struct Watch(Arc<Store>, Shutdown);

impl Watch {
    fn start(
        target: Target,
        params: ListParams,
        keeps_spec: bool,
        api: &Reconciler,
        stop: &Shutdown,
    ) -> Self {
        let sink = Arc::new(Store {
            objects: Mutex::default(),
            keeps_spec,
            wake: Box::new(api.waker()),
        });
        let watch = Self(Arc::clone(&sink), stop.child());
        let reflector = Reflector {
            client: api.client.clone(),
            target,
            params,
            sink,
        };
        task::spawn("reflector", reflector.run(watch.1.clone()));
        watch
    }

    fn list(&self) -> Option<Vec<Arc<CustomObject>>> {
        Some(self.0.objects.lock().as_ref()?.values().cloned().collect())
    }
}

impl Drop for Watch {
    fn drop(&mut self) {
        self.1.trigger();
    }
}

type Lists = BTreeMap<Kind, Vec<Arc<CustomObject>>>;

fn has_any(lists: Option<&Lists>) -> bool {
    lists.is_some_and(|lists| !lists.values().all(Vec::is_empty))
}

pub(crate) struct Watches {
    /// For each kind: of its CRD, and of its objects in a version that the CRD serves.
    custom: BTreeMap<Kind, (Watch, Option<(Target, Watch)>)>,
    stop: Shutdown,
}

pub(crate) enum LoadResult {
    /// A list is still to come, and will reconcile again. Going on without it could drop a restriction.
    Waiting,
    NoRoutes,
    Ready(Box<Snapshot>),
}

impl Watches {
    pub(crate) fn new(stop: Shutdown) -> Self {
        Self {
            custom: BTreeMap::new(),
            stop,
        }
    }

    /// The version in which the kind is served, if it is. The outer `None` means that this is not known yet.
    pub(crate) fn version(&mut self, kind: Kind, api: &Reconciler) -> Option<Option<String>> {
        let (definition, _) = self.custom.entry(kind).or_insert_with(|| {
            let all = target_of::<CustomResourceDefinition>(None, None);
            (
                Watch::start(
                    all,
                    by_name(&kind.definition_name()),
                    false,
                    api,
                    &self.stop,
                ),
                None,
            )
        });
        let is_established = |definition: &Arc<CustomObject>| {
            let mut conditions = definition.status["conditions"]
                .as_array()
                .into_iter()
                .flatten();
            conditions.any(|one| one["type"] == "Established" && one["status"] == "True")
        };
        let definition = definition.list()?.into_iter().find(is_established);
        Some(definition.and_then(|one| served_version(kind, &one.spec)))
    }

    /// `None` while a list is still to come.
    pub(crate) fn list(&mut self, kind: Kind, api: &Reconciler) -> Option<Vec<Arc<CustomObject>>> {
        let version = self.version(kind, api)?;
        let (_, objects) = self.custom.get_mut(&kind)?;
        let Some(version) = version else {
            *objects = None;
            return Some(Vec::new());
        };
        let (namespace, params) = match kind {
            Kind::HelmChartConfig => (Some(settings::NAMESPACE), by_name(traefik::chart::NAME)),
            _ => (None, ListParams::default()),
        };
        objects.take_if(|(target, _)| *target.resource.version != *version);
        let (_, watch) = objects.get_or_insert_with(|| {
            let mut target = target(kind, namespace);
            target.resource.version = version.into();
            (
                target.clone(),
                Watch::start(target, params, true, api, &self.stop),
            )
        });
        watch.list()
    }

    /// The collection that [`Self::list`] watches; `None` without its CRD.
    pub(crate) fn target(&self, kind: Kind) -> Option<Target> {
        Some(self.custom.get(&kind)?.1.as_ref()?.0.clone())
    }

    /// All watches start before any is waited for: without a server each takes seconds to fall back on the offline cache.
    fn lists(&mut self, kinds: &[Kind], api: &Reconciler) -> Option<Lists> {
        let lists = Vec::from_iter(
            kinds
                .iter()
                .map(|kind| Some((*kind, self.list(*kind, api)?))),
        );
        lists.into_iter().collect()
    }

    /// The TCP and UDP routes, with their Middlewares once there is a route.
    fn streams(&mut self, api: &Reconciler) -> Option<Lists> {
        let mut all = self.lists(Kind::STREAM_ROUTES, api)?;
        if !all[&Kind::IngressRouteTcp].is_empty() {
            all.insert(Kind::MiddlewareTcp, self.list(Kind::MiddlewareTcp, api)?);
        }
        Some(all)
    }

    /// Ingresses do not wait for these: an offline cache that an older version has stored lacks them.
    fn newer_gateway_lists(&mut self, api: &Reconciler) -> Option<Lists> {
        let kinds = policies::kinds().chain([Kind::TcpRoute, Kind::UdpRoute]);
        self.lists(&Vec::from_iter(kinds), api)
    }

    pub(crate) async fn load(&mut self, api: &Reconciler) -> LoadResult {
        self.lists(Kind::ROUTES, api);
        self.streams(api);
        let ingresses = api.follow::<Ingress>(|_| true).await.list(None);
        let (routes, streams) = (self.lists(Kind::ROUTES, api), self.streams(api));
        if ingresses.is_empty() && !has_any(routes.as_ref()) && !has_any(streams.as_ref()) {
            return match routes.is_some() && streams.is_some() {
                true => LoadResult::NoRoutes,
                false => LoadResult::Waiting,
            };
        }
        self.lists(Kind::SUPPORTING, api);
        let has_gateways = routes.is_some_and(|routes| !routes[&Kind::Gateway].is_empty());
        let of_gateways = if has_gateways { Kind::OF_GATEWAYS } else { &[] };
        self.lists(of_gateways, api);
        if has_gateways {
            self.newer_gateway_lists(api);
        }
        let namespaces = async {
            match has_gateways {
                true => Some(api.follow::<Namespace>(|_| true).await),
                false => None,
            }
        };
        let (issued, namespaces, classes, services, settings) = tokio::join!(
            crate::hosts::follow(api),
            namespaces,
            api.follow::<IngressClass>(|_| true),
            api.follow::<Service>(|_| true),
            api.follow_with::<ConfigMap>(
                Some(settings::NAMESPACE),
                by_name(settings::NAME),
                |_| true
            ),
        );
        let custom = self.lists(&[Kind::ROUTES, Kind::SUPPORTING, of_gateways].concat(), api);
        // The first Gateway may have arrived meanwhile, and has then asked to reconcile again.
        let Some(mut custom) = custom.filter(|all| has_gateways || all[&Kind::Gateway].is_empty())
        else {
            return LoadResult::Waiting;
        };
        let streams = self.streams(api);
        let has_streams = streams.is_some();
        custom.extend(streams.unwrap_or_default());
        let newer = match has_gateways {
            true => self.newer_gateway_lists(api),
            false => Some(Lists::new()),
        };
        let has_policies = newer.is_some();
        custom.extend(newer.unwrap_or_default());
        LoadResult::Ready(Box::new(Snapshot {
            ingresses,
            classes: classes.list(None),
            custom,
            has_policies,
            is_complete: has_policies && has_streams,
            settings: settings.list(None).pop(),
            issued,
            services,
            namespaces,
            slices: None,
            local_nodes: LocalNodes::default(),
            secrets: Secrets::default(),
        }))
    }
}

/// Only nodes add endpoints to it, and Secrets other than those of Gateways.
pub(crate) struct Snapshot {
    pub(crate) ingresses: Vec<Arc<Ingress>>,
    pub(crate) classes: Vec<Arc<IngressClass>>,
    custom: Lists,
    pub(crate) has_policies: bool,
    /// No list of routes is still to come.
    pub(crate) is_complete: bool,
    settings: Option<Arc<ConfigMap>>,
    issued: Option<Arc<ConfigMap>>,
    pub(crate) services: Lister<Service>,
    namespaces: Option<Lister<Namespace>>,
    pub(crate) slices: Option<Lister<EndpointSlice>>,
    pub(crate) local_nodes: LocalNodes,
    pub(crate) secrets: Secrets,
}

impl Snapshot {
    /// That of every object that can be the source of a route or a certificate.
    pub(crate) fn metadata(&self) -> impl Iterator<Item = &ObjectMeta> {
        let ingresses = self.ingresses.iter().map(|ingress| &ingress.metadata);
        let custom = self
            .custom
            .values()
            .flatten()
            .map(|object| &object.metadata);
        let maps = self.settings.iter().chain(&self.issued);
        ingresses.chain(custom).chain(maps.map(|map| &map.metadata))
    }
}

impl Objects for Snapshot {
    fn now(&self) -> i64 {
        let elapsed = std::time::SystemTime::UNIX_EPOCH.elapsed();
        elapsed.map_or(0, |time| time.as_secs() as i64)
    }

    fn ingresses(&self) -> Vec<Arc<Ingress>> {
        self.ingresses.clone()
    }

    fn classes(&self) -> Vec<Arc<IngressClass>> {
        self.classes.clone()
    }

    fn list(&self, kind: Kind) -> Vec<Arc<CustomObject>> {
        self.custom.get(&kind).cloned().unwrap_or_default()
    }

    fn settings(&self) -> Option<Arc<ConfigMap>> {
        self.settings.clone()
    }

    fn issued(&self) -> Option<Arc<ConfigMap>> {
        self.issued.clone()
    }

    fn service(&self, key: &ObjectKey) -> Option<Arc<Service>> {
        self.services.get_key(key)
    }

    fn slices(&self, service: &ObjectKey) -> Vec<Arc<EndpointSlice>> {
        let label = ("kubernetes.io/service-name", service.name.as_str());
        let of_service =
            |all: &Lister<EndpointSlice>| all.labelled(&service.namespace, label, |_| true);
        let slices = self.slices.iter().flat_map(of_service);
        slices
            .map(|slice| self.local_nodes.restore(slice))
            .collect()
    }

    fn secret(&self, key: &ObjectKey) -> Option<Option<Arc<Secret>>> {
        self.secrets.get(key)
    }

    fn has_policies(&self) -> bool {
        self.has_policies
    }

    fn namespace(&self, name: &str) -> Option<Arc<Namespace>> {
        self.namespaces.as_ref()?.get(None, name)
    }
}
