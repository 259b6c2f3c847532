//! Resource quota: the usage of objects, and the checks against quotas. Pure; shared by admission and the quota
//! controller.

use std::collections::{BTreeMap, BTreeSet};

use serde_json::Value;

use crate::meta::{at, entries, get, integer, items, text};
use crate::quantity::Quantity;

mod extended;
mod limited;
mod pod;

pub use extended::RelatedObjects;
pub use limited::{Limited, Selector};
pub use pod::{limits, requests};

use limited::scopes;

/// Quantities by resource name.
pub type Amounts = BTreeMap<String, Quantity>;

/// A resource that quotas can track.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub struct Subject<'a> {
    pub group: &'a str,
    pub plural: &'a str,
}

/// Kinds with usage beyond their object count.
const POD: Subject<'static> = core("pods");
const SERVICE: Subject<'static> = core("services");
const CLAIM: Subject<'static> = core("persistentvolumeclaims");
const DEVICES: Subject<'static> = Subject {
    group: "resource.k8s.io",
    plural: "resourceclaims",
};

/// Kinds whose object count also has a name without `count/`.
const ALIASES: &[&str] = &[
    "configmaps",
    "resourcequotas",
    "replicationcontrollers",
    "secrets",
];

const BY_CLASS: &str = ".storageclass.storage.k8s.io/";
const BY_DEVICE_CLASS: &str = ".deviceclass.resource.k8s.io/devices";
/// The number of devices charged for allocation mode `All`.
const ALL_DEVICES: i64 = 32;

const fn core(plural: &'static str) -> Subject<'static> {
    Subject { group: "", plural }
}

pub fn one() -> Quantity {
    number(1)
}

fn number(count: usize) -> Quantity {
    count.to_string().parse().unwrap_or(Quantity::ZERO)
}

pub fn amounts(map: &Value) -> Amounts {
    entries(map, &[])
        .map(|(name, value)| {
            let amount = value.as_str().and_then(|text| text.parse().ok());
            (name.clone(), amount.unwrap_or(Quantity::ZERO))
        })
        .collect()
}

/// Adds `more` to `total`.
pub fn add(total: &mut Amounts, more: &Amounts) {
    for (name, amount) in more {
        let slot = total.entry(name.clone()).or_insert(Quantity::ZERO);
        *slot = *slot + *amount;
    }
}

impl Subject<'_> {
    fn count_name(&self) -> String {
        match self.group {
            "" => format!("count/{}", self.plural),
            group => format!("count/{}.{group}", self.plural),
        }
    }

    /// Whether the only usage of this kind is its object count.
    pub fn is_counted_only(&self) -> bool {
        ![POD, SERVICE, CLAIM, DEVICES].contains(self)
    }

    /// Whether quotas track this kind; events are exempt.
    pub fn is_tracked(&self) -> bool {
        self.plural != "events" || !["", "events.k8s.io"].contains(&self.group)
    }

    /// Whether the quota resource `name` applies to this kind.
    pub fn has(&self, name: &str) -> bool {
        if name.starts_with("count/") {
            return name == self.count_name();
        }
        match *self {
            POD => pod::has(name),
            SERVICE => ["services", "services.nodeports", "services.loadbalancers"].contains(&name),
            CLAIM => {
                let plain = name.split_once(BY_CLASS).map_or(name, |(_, rest)| rest);
                ["persistentvolumeclaims", "requests.storage"].contains(&plain)
            }
            DEVICES => {
                name.ends_with(BY_DEVICE_CLASS)
                    || name
                        .strip_prefix("requests.")
                        .is_some_and(extended::is_device)
            }
            Subject { group: "", plural } => ALIASES.contains(&plural) && name == plural,
            _ => false,
        }
    }

    /// The usage of an object, including what depends on other objects.
    pub fn full_usage(
        &self,
        object: &Value,
        related: &dyn RelatedObjects,
        now: jiff::Timestamp,
    ) -> Amounts {
        let mut usage = self.usage(object, now);
        if *self == DEVICES {
            extended::add_usage(object, related, now, &mut usage);
        }
        usage
    }

    /// The usage that follows from the object alone.
    pub fn usage(&self, object: &Value, now: jiff::Timestamp) -> Amounts {
        let mut usage = Amounts::from([(self.count_name(), one())]);
        match *self {
            POD => pod::usage(object, now, &mut usage),
            SERVICE => service(object, &mut usage),
            CLAIM => claim(object, &mut usage),
            DEVICES => devices(object, &mut usage),
            Subject { group: "", plural } if ALIASES.contains(&plural) => {
                usage.insert(plural.to_owned(), one());
            }
            _ => {}
        }
        usage
    }

    /// Whether a write can change the usage; `old` is null for a create.
    pub fn handles(&self, door: &str, object: &Value, old: &Value) -> bool {
        let creates = old.is_null();
        match (*self, door) {
            (POD, "") => creates || pod::is_limited(object) != pod::is_limited(old),
            (POD, "resize") => !creates,
            (SERVICE | CLAIM | DEVICES, "") => true,
            (CLAIM, "status") => {
                let allocated = ["status", "allocatedResources"];
                at(object, &allocated) != at(old, &allocated) || classes(object) != classes(old)
            }
            (_, "") => creates,
            _ => false,
        }
    }

    fn is_in(&self, scope: &Scope<'_>, object: &Value) -> bool {
        match *self {
            POD => pod::is_in(scope, object),
            CLAIM if scope.name == "VolumeAttributesClass" => {
                let classes = classes(object);
                if scope.operator == "Exists" {
                    return !classes.is_empty();
                }
                if classes.is_empty() {
                    return scope.selects(None);
                }
                classes.iter().any(|class| scope.selects(Some(class)))
            }
            _ => false,
        }
    }

    /// Whether a quota applies to this object.
    pub fn matches(&self, quota: &Value, object: &Value) -> bool {
        entries(quota, &["status", "hard"]).any(|(name, _)| self.has(name))
            && self.is_in_scopes(quota, object)
    }

    /// Whether the object is in all scopes of a quota.
    pub fn is_in_scopes(&self, quota: &Value, object: &Value) -> bool {
        scopes(quota).all(|scope| self.is_in(&scope, object))
    }
}

/// One scope requirement of a quota.
struct Scope<'a> {
    name: &'a str,
    operator: &'a str,
    values: &'a [Value],
}

impl Scope<'_> {
    /// Whether the requirement matches the object's value, if any.
    fn selects(&self, value: Option<&str>) -> bool {
        let named = value.is_some_and(|value| self.values.iter().any(|one| one == value));
        match self.operator {
            "In" => named,
            "NotIn" => !named,
            "Exists" => value.is_some(),
            "DoesNotExist" => value.is_none(),
            _ => false,
        }
    }
}

fn service(service: &Value, usage: &mut Amounts) {
    let spec = get(service, "spec");
    let ports = items(spec, &["ports"]);
    let balanced = text(spec, &["type"]) == "LoadBalancer";
    let node_ports = match text(spec, &["type"]) {
        "NodePort" => ports.len(),
        "LoadBalancer" if get(spec, "allocateLoadBalancerNodePorts") == &Value::Bool(false) => {
            let set = |port: &&Value| integer(port, &["nodePort"]).unwrap_or(0) != 0;
            ports.iter().filter(set).count()
        }
        "LoadBalancer" => ports.len(),
        _ => 0,
    };
    usage.insert("services".to_owned(), one());
    usage.insert("services.nodeports".to_owned(), number(node_ports));
    usage.insert(
        "services.loadbalancers".to_owned(),
        number(usize::from(balanced)),
    );
}

fn claim(claim: &Value, usage: &mut Amounts) {
    let beta = [
        "metadata",
        "annotations",
        "volume.beta.kubernetes.io/storage-class",
    ];
    let class = match at(claim, &beta).as_str() {
        Some(class) => class,
        None => text(claim, &["spec", "storageClassName"]),
    };
    let whole = |value: &Value| -> Option<Quantity> {
        let amount: Quantity = value.as_str()?.parse().ok()?;
        match amount.is_integer() {
            true => Some(amount),
            false => amount.value().to_string().parse().ok(),
        }
    };
    let asked = whole(at(claim, &["spec", "resources", "requests", "storage"]));
    let allocated = whole(at(claim, &["status", "allocatedResources", "storage"]));
    let storage = asked.map(|asked| allocated.map_or(asked, |allocated| asked.max(allocated)));
    let own = [
        ("persistentvolumeclaims", Some(one())),
        ("requests.storage", storage),
    ];
    for (name, amount) in own {
        let Some(amount) = amount else { continue };
        usage.insert(name.to_owned(), amount);
        if !class.is_empty() {
            usage.insert(format!("{class}{BY_CLASS}{name}"), amount);
        }
    }
}

/// The current and requested volume attributes classes of a claim.
fn classes(claim: &Value) -> BTreeSet<&str> {
    let modify = ["modifyVolumeStatus", "targetVolumeAttributesClassName"];
    let status = get(claim, "status");
    [
        text(claim, &["spec", "volumeAttributesClassName"]),
        text(status, &["currentVolumeAttributesClassName"]),
        text(status, &modify),
    ]
    .into_iter()
    .filter(|name| !name.is_empty())
    .collect()
}

/// Counts devices by class; for alternatives, the worst case.
fn devices(claim: &Value, usage: &mut Amounts) {
    let count = |request: &Value| {
        let devices = match text(request, &["allocationMode"]) {
            "ExactCount" => integer(request, &["count"]).unwrap_or(0),
            "All" => ALL_DEVICES,
            _ => 0,
        };
        let name = format!("{}{BY_DEVICE_CLASS}", text(request, &["deviceClassName"]));
        (name, number(usize::try_from(devices).unwrap_or(0)))
    };
    for request in items(claim, &["spec", "devices", "requests"]) {
        let mut worst = Amounts::new();
        let exactly = get(request, "exactly");
        let alternatives = items(request, &["firstAvailable"]).iter();
        let exactly = (!exactly.is_null()).then_some(exactly);
        for (name, amount) in alternatives.chain(exactly).map(count) {
            let slot = worst.entry(name).or_insert(Quantity::ZERO);
            *slot = (*slot).max(amount);
        }
        add(usage, &worst);
    }
}

/// A write to check against quotas.
pub struct Write<'a> {
    pub subject: Subject<'a>,
    pub subresource: &'a str,
    pub object: &'a Value,
    /// Null for a create.
    pub old: &'a Value,
    pub now: jiff::Timestamp,
    /// The resources that require a covering quota.
    pub limited: &'a [Limited],
    pub related: &'a dyn RelatedObjects,
}

/// Why a write is rejected.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Refusal {
    Forbidden(String),
    /// Also a rejection, but upstream does not report it as `Forbidden`.
    Fault(String),
}

/// The charge to each quota for a write (`None` if the quota does not apply), or the rejection. All quotas are checked
/// before any is charged.
pub fn charges(quotas: &[&Value], write: &Write<'_>) -> Result<Vec<Option<Amounts>>, Refusal> {
    let subject = write.subject;
    let matching: Vec<bool> = quotas
        .iter()
        .map(|quota| subject.matches(quota, write.object))
        .collect();
    for (quota, _) in quotas.iter().zip(&matching).filter(|pair| *pair.1) {
        check_complete(quota, write).map_err(Refusal::Forbidden)?;
    }
    let usage = subject.full_usage(write.object, write.related, write.now);
    let negative: Vec<&str> = usage
        .iter()
        .filter(|(_, amount)| amount.is_negative())
        .map(|(name, _)| name.as_str())
        .collect();
    if !negative.is_empty() {
        return Err(Refusal::Forbidden(format!(
            "quota usage is negative for resource(s): {}",
            negative.join(",")
        )));
    }
    let more = grown(&usage, write);
    let delta = |quota: &Value| {
        let held = !write.old.is_null() && subject.matches(quota, write.old);
        if held { &more } else { &usage }
    };
    if !write.limited.is_empty() {
        let matching = quotas.iter().zip(&matching);
        let covering = matching.filter(|(_, matching)| **matching);
        let covering: Vec<&Value> = covering.map(|(quota, _)| *quota).collect();
        let costs = |amounts: &Amounts| amounts.values().any(|amount| !amount.is_zero());
        let costs_more = match covering.as_slice() {
            [] => costs(&more),
            some => some.iter().any(|quota| costs(delta(quota))),
        };
        if costs_more {
            check_covered(quotas, &covering, write, &usage)?;
        }
    }
    let mut charges = Vec::new();
    for (quota, matching) in quotas.iter().zip(matching) {
        let delta = delta(quota);
        let charge = matching.then(|| masked(quota, delta));
        let charge = charge.filter(|charge| charge.values().any(|amount| !amount.is_zero()));
        if let Some(charge) = &charge
            && write.subresource != "status"
        {
            check_limits(quota, charge).map_err(Refusal::Forbidden)?;
        }
        charges.push(charge);
    }
    Ok(charges)
}

/// Checks that every limited resource and scope has a covering quota.
fn check_covered(
    quotas: &[&Value],
    covering: &[&Value],
    write: &Write<'_>,
    usage: &Amounts,
) -> Result<(), Refusal> {
    if let Some(names) = limited::uncovered_amounts(write.limited, covering, write.subject, usage) {
        let why = format!("insufficient quota to consume: {names}");
        return Err(Refusal::Forbidden(why));
    }
    match limited::uncovered_scopes(write.limited, quotas, write) {
        None => Ok(()),
        Some(scopes) => Err(Refusal::Fault(format!(
            "insufficient quota to match these scopes: [{scopes}]"
        ))),
    }
}

/// The increase in usage over the old object.
fn grown(usage: &Amounts, write: &Write<'_>) -> Amounts {
    let before = match write.old {
        Value::Null => Amounts::new(),
        old => write.subject.full_usage(old, write.related, write.now),
    };
    usage
        .iter()
        .map(|(name, amount)| {
            let grown = before.get(name).map_or(*amount, |old| *amount - *old);
            (name.clone(), grown.max(Quantity::ZERO))
        })
        .collect()
}

/// The amounts a quota limits, without those that are zero.
fn masked(quota: &Value, amounts: &Amounts) -> Amounts {
    let hard = at(quota, &["status", "hard"]);
    amounts
        .iter()
        .filter(|(name, amount)| !get(hard, name).is_null() && !amount.is_zero())
        .map(|(name, amount)| (name.clone(), *amount))
        .collect()
}

/// Pods must specify the resources that a quota limits, and the quota's usage must have been computed.
fn check_complete(quota: &Value, write: &Write<'_>) -> Result<(), String> {
    let name = text(quota, &["metadata", "name"]);
    let limited: Vec<&str> = entries(quota, &["status", "hard"])
        .map(|(name, _)| name.as_str())
        .filter(|name| write.subject.has(name))
        .collect();
    if write.subject == POD
        && let Some(why) = pod::missing(write.object, &limited)
    {
        return Err(format!("failed quota: {name}: {why}"));
    }
    let used = at(quota, &["status", "used"]);
    if limited.iter().any(|name| get(used, name).is_null()) {
        return Err(format!(
            "status unknown for quota: {name}, resources: {}",
            limited.join(",")
        ));
    }
    Ok(())
}

fn check_limits(quota: &Value, charge: &Amounts) -> Result<(), String> {
    let hard = amounts(at(quota, &["status", "hard"]));
    let used = amounts(at(quota, &["status", "used"]));
    let over: Vec<&str> = charge
        .iter()
        .filter(|(name, amount)| {
            let used = used.get(*name).copied().unwrap_or(Quantity::ZERO);
            hard.get(*name).is_some_and(|hard| used + **amount > *hard)
        })
        .map(|(name, _)| name.as_str())
        .collect();
    if over.is_empty() {
        return Ok(());
    }
    let shown = |amounts: &Amounts| {
        let list: Vec<String> = over
            .iter()
            .filter_map(|name| Some(format!("{name}={}", amounts.get(*name)?)))
            .collect();
        list.join(",")
    };
    Err(format!(
        "exceeded quota: {}, requested: {}, used: {}, limited: {}",
        text(quota, &["metadata", "name"]),
        shown(charge),
        shown(&used),
        shown(&hard)
    ))
}

#[cfg(test)]
mod tests {
    use super::*;
    use serde_json::json;

    fn quota(hard: Value, used: Value) -> Value {
        json!({"metadata": {"name": "q"}, "spec": {}, "status": {"hard": hard, "used": used}})
    }

    fn create<'a>(subject: Subject<'a>, object: &'a Value) -> Write<'a> {
        Write {
            subject,
            subresource: "",
            object,
            old: &Value::Null,
            now: jiff::Timestamp::UNIX_EPOCH,
            limited: &[],
            related: &GpuCluster,
        }
    }

    /// Every class backs `x.test/gpu`, and every pod requests two.
    pub(super) struct GpuCluster;

    impl RelatedObjects for GpuCluster {
        fn device_class(&self, _: &str) -> Option<Value> {
            Some(json!({"spec": {"extendedResourceName": "x.test/gpu"}}))
        }

        fn pod(&self, _: &str, _: &str) -> Option<Value> {
            let container = json!({"resources": {"requests": {"x.test/gpu": "2"}}});
            Some(json!({"metadata": {"uid": "1"}, "spec": {"containers": [container]}}))
        }
    }

    #[test]
    fn a_claim_is_charged_the_extended_resources_that_its_pod_was_not() {
        for (name, uid, expected) in [
            ("web-extended-resources-1", "1", 1),
            ("web-extended-resources-2", "2", 3),
            ("another", "1", 3),
        ] {
            let claim = json!({"metadata": {"name": name, "ownerReferences": [{"controller": true, "name": "web", "uid": uid}]},
                "spec": {"devices": {"requests": [{"exactly": {"deviceClassName": "gpu", "allocationMode": "ExactCount", "count": 3}}]}}});
            let usage = DEVICES.full_usage(&claim, &GpuCluster, jiff::Timestamp::UNIX_EPOCH);
            assert_eq!(usage["requests.x.test/gpu"].value(), expected, "{name}");
            assert_eq!(
                usage["requests.deviceclass.resource.kubernetes.io/gpu"].value(),
                3
            );
        }
    }

    #[test]
    fn names_belong_to_kinds() {
        let deployments = Subject {
            group: "apps",
            plural: "deployments",
        };
        for (subject, name, expected) in [
            (deployments, "count/deployments.apps", true),
            (deployments, "deployments", false),
            (core("secrets"), "secrets", true),
            (POD, "requests.example.com/gpu", true),
            (POD, "requests.storage", false),
            (POD, "hugepages-2Mi", true),
            (
                CLAIM,
                "gold.storageclass.storage.k8s.io/requests.storage",
                true,
            ),
            (CLAIM, "count/persistentvolumeclaims", true),
            (DEVICES, "gpu.deviceclass.resource.k8s.io/devices", true),
        ] {
            assert_eq!(subject.has(name), expected, "{name}");
        }
    }

    #[test]
    fn over_the_limit() {
        let full = quota(
            json!({"pods": "1", "cpu": "2"}),
            json!({"pods": "1", "cpu": "500m"}),
        );
        let pod = json!({"spec": {"containers": [{"name": "c", "resources": {"requests": {"cpu": "2"}}}]}});
        assert_eq!(
            charges(&[&full], &create(POD, &pod)),
            Err(Refusal::Forbidden("exceeded quota: q, requested: cpu=2,pods=1, used: cpu=500m,pods=1, limited: cpu=2,pods=1".to_owned()))
        );
    }

    #[test]
    fn a_quota_that_was_not_counted() {
        let fresh = quota(json!({"pods": "1"}), Value::Null);
        let pod = json!({"spec": {"containers": [{"name": "c"}]}});
        assert_eq!(
            charges(&[&fresh], &create(POD, &pod)),
            Err(Refusal::Forbidden(
                "status unknown for quota: q, resources: pods".to_owned()
            ))
        );
    }

    #[test]
    fn updates_are_charged_for_what_grows() {
        let limits = quota(
            json!({"requests.storage": "10Gi", "persistentvolumeclaims": "1"}),
            json!({"requests.storage": "1Gi", "persistentvolumeclaims": "1"}),
        );
        let claim = |size: &str| json!({"spec": {"resources": {"requests": {"storage": size}}}});
        let (new, old) = (claim("3Gi"), claim("1Gi"));
        let write = Write {
            old: &old,
            ..create(CLAIM, &new)
        };
        let charge = charges(&[&limits], &write).map(|mut charges| charges.remove(0));
        assert_eq!(
            charge,
            Ok(Some(amounts(&json!({"requests.storage": "2Gi"}))))
        );
    }

    #[test]
    fn scopes() {
        let mut limits = quota(json!({"pods": "0"}), json!({"pods": "0"}));
        limits["spec"] = json!({"scopeSelector": {"matchExpressions": [
            {"scopeName": "PriorityClass", "operator": "NotIn", "values": ["low"]}]}});
        let pod = |class: &str| json!({"spec": {"priorityClassName": class, "containers": [{"name": "c"}]}});
        assert!(charges(&[&limits], &create(POD, &pod("low"))).is_ok());
        assert!(charges(&[&limits], &create(POD, &pod("high"))).is_err());
        limits["spec"] = json!({"scopes": ["NotBestEffort"]});
        assert!(charges(&[&limits], &create(POD, &pod("high"))).is_ok());
    }
}
