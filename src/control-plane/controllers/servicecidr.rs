//! ServiceCIDR controller: marks each range Ready, and holds its finalizer while a Service needs it.
//!
//! The API server allocates no more addresses from a terminating range. The finalizer is removed once every address in
//! it is released or also covered by another range. Upstream counterpart: `pkg/controller/servicecidrs`.

use std::net::IpAddr;
use std::sync::Arc;
use std::time::Duration;

use ipnet::IpNet;
use jiff::Timestamp;
use k8s_openapi::api::networking::v1::{IPAddress, ServiceCIDR};
use sampan_api::kinds::service::{ADDRESS_MANAGED_BY, ADDRESS_MANAGER};
use sampan_client::runtime::{Action, Controller, EventNote, Plan, Step, Watches, WriteMode};
use sampan_client::{Change, ListParams, Lister, ObjectKey};
use serde_json::json;

use crate::{Settings, owner, pods};

const FINALIZER: &str = "networking.k8s.io/service-cidr-finalizer";
/// An address allocated just before the deletion has its IPAddress object by then.
const GRACE: Duration = Duration::from_secs(10);

pub struct ServiceCidrController {
    ranges: Lister<ServiceCIDR>,
    addresses: Lister<IPAddress>,
}

pub struct Observed {
    range: Arc<ServiceCIDR>,
    /// Computed only while the range is being deleted.
    needed: bool,
}

impl Controller<Settings> for ServiceCidrController {
    const NAME: &'static str = "service-cidr-controller";
    const IDENTITY: &'static str = "service-cidrs-controller";
    const WORKERS: usize = 1;

    type Observed = Observed;

    fn new(watches: &mut Watches<'_>, _: &Settings) -> Self {
        let all = watches.reads::<ServiceCIDR>();
        let others = all.clone();
        let ranges = watches.mapped::<ServiceCIDR>(move |change| {
            let mut keys = vec![ObjectKey::of(&change.object().metadata)];
            // This range may cover the addresses that block a terminating one.
            keys.extend(deleting(&others));
            keys
        });
        let params = ListParams::labels(format!("{ADDRESS_MANAGED_BY}={ADDRESS_MANAGER}"));
        let addresses =
            watches.mapped_with::<IPAddress>(params, move |_: &Change<IPAddress>| deleting(&all));
        Self { ranges, addresses }
    }

    fn observe(&self, key: &ObjectKey) -> Option<Observed> {
        let range = self.ranges.get_key(key)?;
        let needed = owner::is_deleting(&range.metadata) && {
            let ranges: Vec<(String, IpNet)> = self
                .ranges
                .list(None)
                .iter()
                .flat_map(|range| named_networks(range))
                .collect();
            let addresses = self.addresses.list(None);
            let addresses = addresses.iter();
            is_needed(
                &key.name,
                &ranges,
                addresses.filter_map(|address| owner::name(&address.metadata).parse().ok()),
            )
        };
        Some(Observed { range, needed })
    }

    fn reconcile(observed: &Observed, now: Timestamp) -> Plan {
        let range = &*observed.range;
        let mut plan = Plan::default();
        let held = range.metadata.finalizers.as_deref().unwrap_or_default();
        let is_held = held.iter().any(|one| one == FINALIZER);
        let key = ObjectKey::of(&range.metadata);
        let Some(since) = &range.metadata.deletion_timestamp else {
            if !is_held {
                let change = json!({"metadata": {"finalizers": [FINALIZER]}});
                plan.push(Action::write::<ServiceCIDR>(
                    &key,
                    WriteMode::Strategic,
                    change,
                ));
            }
            plan.status = judge(range, "True", "", "Kubernetes Service CIDR is ready", now);
            return plan;
        };
        if observed.needed {
            let message = "There are still IPAddresses referencing the ServiceCIDR, please remove them or create a new ServiceCIDR";
            plan.status = judge(range, "False", "Terminating", message, now);
            return plan;
        }
        let rest = GRACE.saturating_sub(pods::until(since.0, now));
        if !rest.is_zero() {
            plan.requeue_within(rest);
        } else if is_held {
            let others: Vec<&String> = held.iter().filter(|one| *one != FINALIZER).collect();
            let change = json!({"metadata": {"finalizers": others}});
            plan.push(Action::write::<ServiceCIDR>(
                &key,
                WriteMode::MergeCurrent,
                change,
            ));
        }
        plan
    }
}

fn deleting(ranges: &Lister<ServiceCIDR>) -> Vec<ObjectKey> {
    let all = ranges.list(None);
    let deleting = all
        .iter()
        .filter(|range| owner::is_deleting(&range.metadata));
    deleting
        .map(|range| ObjectKey::of(&range.metadata))
        .collect()
}

fn named_networks(range: &ServiceCIDR) -> impl Iterator<Item = (String, IpNet)> {
    let cidrs = range
        .spec
        .iter()
        .flat_map(|spec| spec.cidrs.iter().flatten());
    cidrs.filter_map(|text| Some((owner::name(&range.metadata).to_owned(), text.parse().ok()?)))
}

/// Whether a Service may have the address from this network.
fn serves(network: &IpNet, address: IpAddr) -> bool {
    let is_broadcast = address.is_ipv4() && address == network.broadcast();
    network.contains(&address) && address != network.network() && !is_broadcast
}

/// Whether an address would belong to no range any more without the one of this name.
fn is_needed(
    name: &str,
    ranges: &[(String, IpNet)],
    mut addresses: impl Iterator<Item = IpAddr>,
) -> bool {
    let mut own = ranges.iter().filter(|(owner, _)| owner == name);
    let is_within_other = |network: &IpNet| {
        let mut others = ranges.iter().filter(|(owner, _)| owner != name);
        others.any(|(_, other)| other.contains(network))
    };
    if own.all(|(_, network)| is_within_other(network)) {
        return false;
    }
    addresses.any(|address| {
        let mut from = ranges
            .iter()
            .filter(|(_, network)| serves(network, address))
            .map(|(owner, _)| owner);
        from.next().is_some_and(|owner| owner == name) && from.all(|owner| owner == name)
    })
}

/// Writes the `Ready` condition, unless it is unchanged.
fn judge(
    range: &ServiceCIDR,
    status: &'static str,
    reason: &'static str,
    message: &'static str,
    now: Timestamp,
) -> Option<Step> {
    let conditions = range
        .status
        .iter()
        .flat_map(|status| status.conditions.iter().flatten());
    let mut ready = conditions.filter(|one| one.type_ == "Ready");
    if ready.any(|one| one.status == status && one.reason == reason && one.message == message) {
        return None;
    }
    let condition = json!({"type": "Ready", "status": status, "reason": reason, "message": message,
        "lastTransitionTime": sampan_api::time::format(now)});
    let change = json!({"status": {"conditions": [condition]}});
    let key = ObjectKey::of(&range.metadata);
    let write = Action::write_status::<ServiceCIDR>(&key, WriteMode::Strategic, change);
    let failed = "The ServiceCIDR Status can not be set to Ready=True";
    Some(Step::from(write).on_failure(EventNote::warning(
        range,
        "KubernetesServiceCIDRError",
        failed,
    )))
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use super::*;
    use crate::fixtures::{at, object};

    fn range(value: serde_json::Value) -> Arc<ServiceCIDR> {
        Arc::new(object(value))
    }

    fn plan(range: &Arc<ServiceCIDR>, needed: bool, now: i64) -> Plan {
        let range = Arc::clone(range);
        ServiceCidrController::reconcile(&Observed { range, needed }, at(now))
    }

    #[test]
    fn a_new_range_is_held_and_ready() {
        let new = range(json!({"metadata": {"name": "more"}, "spec": {"cidrs": ["10.9.0.0/24"]}}));
        let lines = plan(&new, false, 0).lines();
        assert!(lines[0].contains("service-cidr-finalizer"), "{lines:?}");
        assert!(lines[1].contains("Kubernetes Service CIDR is ready"));
        let done = range(
            json!({"metadata": {"name": "more", "finalizers": [FINALIZER]},
            "status": {"conditions": [{"type": "Ready", "status": "True", "reason": "",
                "message": "Kubernetes Service CIDR is ready", "lastTransitionTime": "1970-01-01T00:00:00Z"}]}}),
        );
        assert!(plan(&done, false, 0).is_nothing());
    }

    #[test]
    fn a_deleted_range_goes_when_nobody_needs_it() {
        let deleted = range(
            json!({"metadata": {"name": "more", "finalizers": [FINALIZER], "resourceVersion": "1",
            "deletionTimestamp": "1970-01-01T00:00:00Z"}}),
        );
        let kept = plan(&deleted, true, 100).lines();
        assert!(kept.len() == 1 && kept[0].contains("Terminating"));
        let waits = plan(&deleted, false, 4);
        assert!(waits.is_nothing());
        assert_eq!(waits.requeue_after, Some(Duration::from_secs(6)));
        let goes = plan(&deleted, false, 10).lines();
        assert_eq!(
            goes,
            [r#"write servicecidrs more {"metadata":{"finalizers":[]}}"#]
        );
    }

    #[test]
    fn a_range_is_needed_by_addresses_of_no_other() {
        let network = |name: &str, text: &str| (name.to_owned(), text.parse::<IpNet>().unwrap());
        let needed = |ranges: &[(String, IpNet)], address: &str| {
            is_needed("a", ranges, [address.parse().unwrap()].into_iter())
        };
        let alone = [network("a", "10.0.0.0/24"), network("b", "10.1.0.0/24")];
        assert!(needed(&alone, "10.0.0.1"));
        assert!(!needed(&alone, "10.1.0.1") && !needed(&alone, "10.2.0.1"));
        let within = [network("a", "10.0.0.0/24"), network("b", "10.0.0.0/16")];
        assert!(!needed(&within, "10.0.0.1"));
        let overlapping = [network("a", "10.0.0.0/24"), network("b", "10.0.0.0/28")];
        assert!(!needed(&overlapping, "10.0.0.1") && needed(&overlapping, "10.0.0.17"));
        // What is the other one's broadcast address cannot be had from there.
        assert!(needed(&overlapping, "10.0.0.15"));
    }
}
