//! The cluster-wide controller: grants the nodes their Secrets, maintains the pool address, and
//! writes the status of Ingresses and Gateways.

pub(crate) mod claims;
pub(crate) mod endpoints;
pub(crate) mod entry_services;
pub(crate) mod gateways;
pub(crate) mod grants;
mod hand_over;
pub(crate) mod pool;
mod quota;
pub(crate) mod requests;

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use k8s_openapi::api::core::v1::Node;
use k8s_openapi::api::networking::v1::Ingress;
use sampan_client::{
    Client, Error, ListParams, ObjectKey, Patch, Reconcile, Reconciler, Recorder, nodes,
    unless_gone,
};
use sampan_types::keys;
use sampan_util::Shutdown;
use serde_json::{Value, json};

use self::claims::Claims;
use crate::class::{self, Classes, Dialect};
use crate::compile::{Compiled, RetainedState, compile};
use crate::events::Events;
use crate::metrics::Metrics;
use crate::objects::Kind;
use crate::problem::Finding;
use crate::secrets::Secrets;
use crate::sources::gateway::Report;
use crate::watches::{LoadResult, Watches};
use crate::{reservation, sources, traefik};

/// What gives LoadBalancer Services their addresses.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum LoadBalancer {
    /// The built-in one, from `--lb-pool`.
    Pool,
    /// The built-in one, which shares out those of the nodes.
    NodeAddresses,
    /// The built-in one is disabled.
    Other,
}

pub async fn run(client: Client, balancer: LoadBalancer, stop: Shutdown) {
    let mut controller = Controller {
        events: Events::new(Recorder::new(client.clone(), "ingress", "")),
        watches: Watches::new(stop.clone()),
        retained: RetainedState::default(),
        served: BTreeSet::new(),
        secrets: Secrets::default(),
        balancer,
        stop: stop.clone(),
    };
    let api = Reconciler::new(client.with_field_manager("sampan-ingress"), stop);
    api.run("ingress-controller", &mut controller).await;
}

/// Makes way for another controller. Our class goes last: while it is there, the next start tries again.
pub async fn clean_up(client: &Client) -> Result<(), Error> {
    grants::revoke_all(client).await?;
    let classes = client.list(None, &ListParams::default()).await?;
    let classes = Classes(classes.into_iter().map(Arc::new).collect());
    hand_over::release_ingresses(client, &classes).await?;
    pool::remove(client).await?;
    pool::delete_all(keys::ENTRY_POINT, client).await?;
    gateways::clean_up(client).await?;
    requests::remove(client).await?;
    // Later, or with a Traefik that is already there, an empty CRD may be one that Traefik watches.
    if classes.get(class::NAME).is_some() && !classes.is_installed(Dialect::Traefik) {
        traefik::definitions::remove_unused(client).await?;
    }
    class::remove(client).await
}

struct Controller {
    events: Events,
    watches: Watches,
    retained: RetainedState,
    /// The Ingresses whose status is ours.
    served: BTreeSet<ObjectKey>,
    /// Those that Gateways and their routes name.
    secrets: Secrets,
    balancer: LoadBalancer,
    stop: Shutdown,
}

impl Reconcile for Controller {
    const IS_BATCHED: bool = true;

    async fn reconcile(&mut self, api: &Reconciler) -> Result<(), Error> {
        let has_pool = self.balancer == LoadBalancer::Pool;
        let has_addresses = match self.balancer {
            LoadBalancer::Other => match self.watches.version(Kind::MetalLbPool, api) {
                Some(version) => version.is_some(),
                None => return Ok(()),
            },
            _ => has_pool,
        };
        let mut snapshot = match self.watches.load(api).await {
            LoadResult::Waiting => return Ok(()),
            LoadResult::NoRoutes => {
                let cluster = gateways::Cluster {
                    has_pool,
                    ..Default::default()
                };
                let reported = self
                    .update_gateways(&Report::default(), &cluster, api)
                    .await;
                let requested = requests::update(Default::default(), &[], &[], api).await;
                let reported = reported.and(requested);
                return grants::update(&BTreeMap::new(), api).await.and(reported);
            }
            LoadResult::Ready(snapshot) => snapshot,
        };
        snapshot.secrets = self.secrets.clone();
        let all = api.follow::<Node>(|_| true).await.list(None);
        let compiled = compile(&*snapshot, &self.retained, &Metrics::default());
        let claims = Claims::new(&compiled, snapshot.metadata());
        let plan = grants::plan(&compiled, &claims, &all);
        let (requested, refused) = requests::admit(&compiled.hosts.requests, &claims);
        let Compiled {
            table,
            retained,
            served,
            mut findings,
            address,
            entry_points,
            gateways: report,
            mut hosts,
            ..
        } = compiled;
        self.retained = retained;
        hosts.requests = requested;
        let granted = grants::update(&plan.rules, api).await;
        let listens = |node: &Node| {
            nodes::annotation(&node.metadata, keys::INGRESS_PORTS)
                .is_some_and(|ports| !ports.is_empty())
        };
        let ready = Vec::from_iter(all.iter().filter(|node| nodes::is_ready(node)).cloned());
        let serving = Vec::from_iter(ready.iter().filter(|node| listens(node)).cloned());
        let ingresses = snapshot.ingresses.iter().map(|one| &one.metadata);
        let annotated = report.gateways.iter().map(|one| &one.object.metadata);
        let annotated = Vec::from_iter(annotated.chain(ingresses));
        let granted = granted.and(requests::update(hosts, &annotated, &serving, api).await);
        let apart = report
            .gateways
            .iter()
            .filter(|one| one.own_addresses.is_some() || one.refusal.is_some());
        let wish = pool::PoolServiceRequest {
            is_possible: has_addresses,
            is_needed: served.len() > apart.count(),
            address,
            has_siblings: snapshot
                .services
                .list(Some(crate::SETTINGS_NAMESPACE))
                .iter()
                .any(|one| entry_services::is_ours(one)),
            ports: entry_services::ports(&entry_points, crate::SETTINGS_NAME),
        };
        let (of_entry_points, published) = entry_services::update(
            &entry_points,
            has_addresses,
            &ready,
            &snapshot.services,
            api,
        )
        .await;
        let warnings = entry_services::warnings(&entry_points);
        let warnings = warnings.filter(|_| !has_addresses);
        findings.retain(is_about_unused_setting);
        self.events
            .update(&findings, warnings.chain(plan.warnings).chain(refused));
        let pooled = pool::update(&wish, &ready, &snapshot.services, api).await;
        let addresses = pooled
            .as_ref()
            .ok()
            .filter(|all| !all.is_empty() && !serving.is_empty());
        let addresses = addresses
            .cloned()
            .unwrap_or_else(|| published_addresses_of(&serving));
        let ours = [
            addresses_of(&all),
            pooled.as_ref().cloned().unwrap_or_default(),
            of_entry_points.values().flatten().cloned().collect(),
        ]
        .concat();
        let served = served
            .into_iter()
            .filter(|source| source.kind == "Ingress")
            .map(|source| source.key);
        let before = std::mem::replace(&mut self.served, served.collect());
        let cluster = gateways::Cluster {
            has_pool,
            ready: &ready,
            addresses: &addresses,
            of_entry_points,
        };
        let reported = match snapshot.has_policies {
            true => self.update_gateways(&report, &cluster, api).await,
            false => Ok(()),
        };
        let mut result = granted.and(pooled.map(drop)).and(published).and(reported);
        if snapshot.is_complete {
            result =
                result.and(reservation::update(&table, &snapshot.ingresses, &api.client).await);
        }
        let of_nodes = published_addresses_of(&serving);
        for ingress in &snapshot.ingresses {
            let key = ObjectKey::of(&ingress.metadata);
            let wanted = match self.served.contains(&key) {
                true => match entry_points.users.get(&sources::ingress::source(ingress)) {
                    Some(service) => &cluster.of_entry_points.get(service).unwrap_or(&of_nodes)[..],
                    None => &addresses[..],
                },
                false if before.contains(&key) => &[],
                false => continue,
            };
            result = result.and(write_addresses(&api.client, ingress, wanted, &ours).await);
        }
        result
    }
}

impl Controller {
    async fn update_gateways(
        &mut self,
        report: &Report,
        cluster: &gateways::Cluster<'_>,
        api: &Reconciler,
    ) -> Result<(), Error> {
        if self.secrets.update(&report.secrets, api, &self.stop).await {
            // Compile again first, or a new leader would report every certificate as pending.
            api.waker()();
            return Ok(());
        }
        gateways::update(report, cluster, &mut self.watches, api).await
    }
}

/// Whether the nodes may be unable to report this, since they get only the settings that they use.
fn is_about_unused_setting(finding: &Finding) -> bool {
    !finding.closes && ["ConfigMap", Kind::HelmChartConfig.name()].contains(&finding.source.kind)
}

fn addresses_of(all: &[Arc<Node>]) -> Vec<String> {
    all.iter()
        .flat_map(|node| nodes::addresses(node))
        .map(|ip| ip.to_string())
        .collect()
}

/// What the status of a route lists for these nodes.
fn published_addresses_of(all: &[Arc<Node>]) -> Vec<String> {
    all.iter()
        .flat_map(|node| nodes::published_addresses(node))
        .map(|ip| ip.to_string())
        .collect()
}

/// `ours` are all addresses that we may have written.
async fn write_addresses(
    client: &Client,
    ingress: &Ingress,
    wanted: &[String],
    ours: &[String],
) -> Result<(), Error> {
    let balancers = ingress
        .status
        .iter()
        .flat_map(|status| &status.load_balancer);
    let entries = balancers.flat_map(|one| one.ingress.iter().flatten());
    let current: Vec<String> = entries
        .map(|one| one.ip.clone().unwrap_or_default())
        .collect();
    // Where we do not serve, any other address is that of a controller that does.
    let is_foreign = wanted.is_empty() && current.iter().any(|ip| !ours.contains(ip));
    if current == wanted || is_foreign {
        return Ok(());
    }
    let entries: Vec<Value> = wanted.iter().map(|ip| json!({"ip": ip})).collect();
    let patch = Patch::Merge(json!({"status": {"loadBalancer": {"ingress": entries}}}));
    let key = ObjectKey::of(&ingress.metadata);
    unless_gone(
        client
            .patch_status::<Ingress>(key.namespace(), &key.name, &patch)
            .await,
    )
}
