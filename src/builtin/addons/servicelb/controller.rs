//! The cluster-wide controller: writes the addresses into the Services' status.

use std::collections::BTreeMap;
use std::net::IpAddr;
use std::ops::RangeInclusive;
use std::sync::Arc;
use std::time::Duration;

use k8s_openapi::api::core::v1::{LoadBalancerIngress, Node, PortStatus, Service};
use k8s_openapi::apimachinery::pkg::apis::meta::v1::Condition;
use sampan_client::warnings::Warnings;
use sampan_client::{Client, Error, ListParams, ObjectKey, Patch, Reconcile, Reconciler, Recorder};
use sampan_types::{keys, load_balancer};
use sampan_util::Shutdown;
use serde_json::json;
use tokio::time::Instant;

use super::node_addresses::{self, AddressRequest};
use super::{
    Assignment, FROM_NODES, FROM_POOL, carriers, condition, endpoint_nodes, entries,
    external_addresses, has_our_addresses, is_load_balancer, is_managed, is_selected, listed, pool,
    pool_health,
};

/// Nodes report one after the other, so a problem counts only once it has lasted this long.
const SETTLE: Duration = Duration::from_secs(3);

#[derive(Clone)]
pub struct Settings {
    /// Empty: Services share the nodes' addresses.
    pub pool: Vec<RangeInclusive<IpAddr>>,
    /// The Node annotation in which the ingress controller lists its ports.
    pub ingress_annotation: &'static str,
}

pub async fn run(client: Client, settings: Settings, stop: Shutdown) {
    let warnings = Warnings::new(Recorder::new(client.clone(), "servicelb", ""));
    let api = Reconciler::new(client, stop);
    api.run(
        "servicelb-controller",
        &mut Controller {
            settings,
            warnings,
            problems: BTreeMap::new(),
        },
    )
    .await;
}

/// Takes our addresses back, so that another load balancer can assign its own.
pub async fn clean_up(client: &Client) -> Result<(), Error> {
    for service in client.list::<Service>(None, &ListParams::default()).await? {
        write(client, &service, &Assignment::default(), FROM_NODES).await?;
    }
    Ok(())
}

struct Controller {
    settings: Settings,
    warnings: Warnings,
    /// Since when a pool address has had a problem.
    problems: BTreeMap<IpAddr, Instant>,
}

fn matters(service: &Service) -> bool {
    is_load_balancer(service)
        || condition(service).is_some()
        || !external_addresses(service).is_empty()
}

impl Reconcile for Controller {
    async fn reconcile(&mut self, api: &Reconciler) -> Result<(), Error> {
        let lister = api.follow(matters).await;
        let mut services = lister.list(None);
        services.retain(|service| matters(service));
        services.sort_by_key(|service| service.metadata.creation_timestamp.clone());
        let (managed, others): (Vec<_>, Vec<_>) =
            services.into_iter().partition(|one| is_managed(one));
        let mut assignments = self.assign(&managed, &others, api).await;
        assignments.resize_with(managed.len() + others.len(), Assignment::default);
        let reason = if self.settings.pool.is_empty() {
            FROM_NODES
        } else {
            FROM_POOL
        };
        let mut result = Ok(());
        for (service, mut assignment) in managed.iter().chain(&others).zip(assignments) {
            for (reason, message) in assignment.warnings.drain(..) {
                self.warnings.raise(&**service, reason, message);
            }
            match write(&api.client, service, &assignment, reason).await {
                // The next reconcile must see this address as taken.
                Ok(Some(revision)) => lister.wait_for(revision).await,
                other => result = result.and(sampan_client::unless_gone(other)),
            }
        }
        self.warnings.finish(api);
        result
    }
}

impl Controller {
    /// Adds a warning for each pool address that cannot work.
    async fn check_pool(
        &mut self,
        managed: &[Arc<Service>],
        assignments: &mut [Assignment],
        nodes: &[Arc<Node>],
        api: &Reconciler,
    ) {
        let mut users: BTreeMap<IpAddr, Vec<_>> = BTreeMap::new();
        for (service, assignment) in managed.iter().zip(&*assignments) {
            let name = ObjectKey::of(&service.metadata).to_string();
            let user = (name, carriers(service, nodes, api).await.ready);
            for address in &assignment.addresses {
                users.entry(*address).or_default().push(user.clone());
            }
        }
        let earlier = std::mem::take(&mut self.problems);
        for (address, users) in users {
            let Some(problem) = pool_health::problem(address, &users, nodes) else {
                continue;
            };
            let since = earlier.get(&address).copied().unwrap_or_else(Instant::now);
            self.problems.insert(address, since);
            if let Some(left) = SETTLE.checked_sub(since.elapsed()) {
                api.again_after(left);
                continue;
            }
            for assignment in assignments
                .iter_mut()
                .filter(|one| one.addresses.contains(&address))
            {
                assignment.warnings.push(problem.clone());
            }
        }
    }

    async fn assign(
        &mut self,
        managed: &[Arc<Service>],
        others: &[Arc<Service>],
        api: &Reconciler,
    ) -> Vec<Assignment> {
        if managed.is_empty() {
            return Vec::new();
        }
        let nodes = api.follow::<Node>(|_| true).await.list(None);
        let mut assignments = if self.settings.pool.is_empty() {
            let mut wishes = Vec::new();
            for service in managed {
                let endpoint_nodes = endpoint_nodes(service, api).await;
                wishes.push(AddressRequest {
                    service: Arc::clone(service),
                    endpoint_nodes: endpoint_nodes.map(|nodes| nodes.serving),
                });
            }
            node_addresses::assign(&wishes, others, &nodes, self.settings.ingress_annotation)
        } else {
            let mut assignments = pool::assign(&self.settings.pool, managed, others, &nodes);
            self.check_pool(managed, &mut assignments, &nodes, api)
                .await;
            assignments
        };
        for (service, assignment) in managed.iter().zip(&mut assignments) {
            if !nodes.is_empty() && !nodes.iter().any(|node| is_selected(node, service, &nodes)) {
                let message = "no node has the enablelb and lbpool labels that this Service needs, and only taints that it tolerates";
                assignment
                    .warnings
                    .push(("NoEligibleNode", message.to_owned()));
            }
        }
        assignments
    }
}

/// Returns the revision if it had to write. Addresses of another controller stay; only our condition goes.
async fn write(
    client: &Client,
    service: &Service,
    assignment: &Assignment,
    reason: &str,
) -> Result<Option<u64>, Error> {
    let addresses = &assignment.addresses;
    let unlisted = load_balancer::message(&assignment.unlisted);
    let ports = service
        .spec
        .iter()
        .flat_map(|spec| spec.ports.iter().flatten());
    let ports = ports.map(|port| PortStatus {
        port: port.port,
        protocol: port.protocol.clone().unwrap_or_else(|| "TCP".to_owned()),
        error: None,
    });
    let entry = |ip: &IpAddr| LoadBalancerIngress {
        ip: Some(ip.to_string()),
        ip_mode: Some("VIP".to_owned()),
        ports: Some(ports.clone().collect()),
        hostname: None,
    };
    let wanted: Vec<_> = addresses.iter().map(entry).collect();
    let is_current = match condition(service) {
        None => wanted.is_empty(),
        Some(ours) => !wanted.is_empty() && ours.reason == reason && entries(service) == wanted,
    };
    if is_current && load_balancer::message_of(service) == unlisted {
        return Ok(None);
    }
    let mut conditions = service
        .status
        .clone()
        .and_then(|status| status.conditions)
        .unwrap_or_default();
    for (type_, message) in [
        (keys::LOAD_BALANCER_CONDITION, listed(addresses)),
        (keys::LOAD_BALANCER_UNLISTED_CONDITION, unlisted),
    ] {
        conditions.retain(|other| other.type_ != type_);
        conditions.extend((!message.is_empty()).then(|| Condition {
            type_: type_.to_owned(),
            status: "True".to_owned(),
            reason: reason.to_owned(),
            message,
            last_transition_time: crate::now(),
            observed_generation: None,
        }));
    }
    let mut patch = json!({
        "metadata": {"resourceVersion": service.metadata.resource_version},
        "status": {"conditions": conditions},
    });
    if entries(service).is_empty() || has_our_addresses(service) {
        patch["status"]["loadBalancer"] =
            json!({"ingress": (!wanted.is_empty()).then_some(wanted)});
    }
    let key = ObjectKey::of(&service.metadata);
    let written: Service = client
        .patch_status(key.namespace(), &key.name, &Patch::Merge(patch))
        .await?;
    Ok(written
        .metadata
        .resource_version
        .and_then(|text| text.parse().ok()))
}
