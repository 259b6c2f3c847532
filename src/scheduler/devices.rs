//! Dynamic resource allocation: tracks allocated devices and finds free ones on a node.
//!
//! Drivers publish devices in ResourceSlices, and claims request them. [`DeviceNeeds::choose`] allocates devices for a
//! pod's claims on a node; they stay reserved in memory until the API server has the allocation. Devices that need
//! preparation before binding (`bindingConditions`) are never allocated. Upstream counterpart: the `DynamicResources`
//! plugin.
//!
//! Upstream stores each node's result. Here the search is a pure function of the snapshot and runs again for the chosen
//! node, so no state passes between steps.

mod capacity;
mod offer;
mod request;
mod result;
mod search;
#[cfg(test)]
mod tests;

use std::collections::{BTreeMap, HashMap};
use std::sync::Arc;

use k8s_openapi::api::core::v1::Pod;
use k8s_openapi::api::resource::v1::{
    AllocationResult, DeviceClass, DeviceClassSpec, DeviceRequestAllocationResult, DeviceTaintRule,
    ResourceClaim, ResourceSlice,
};
use sampan_client::claims::{ClaimOf, MAX_CONSUMERS, claims_of, is_made_for, is_reserved_for};
use sampan_client::{Change, ObjectKey};

use crate::node_info::NodeInfo;
use crate::pod_info::PodInfo;
use crate::selector::{NodeTerm, RequiredNodes, Selector};
use offer::{Id, Pool, Slice, TaintRules};
use request::{ClaimRequests, DeviceSelectors};
use search::{AllocatedDevices, Classes, Pick, UnallocatedClaim, search};

/// Max subrequests of a request, and so the number of ranks that are scored.
const CHOICES_MAX: i64 = 8;

const ELSEWHERE: &str = "resourceclaim not available on the node";
const NOT_ENOUGH: &str = "cannot allocate all claims";

/// A claim that a pod uses.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ClaimRef {
    pub name: String,
    /// Generated from a template for this pod alone.
    pub own: bool,
}

/// The claims of a pod; `None` while some have not been generated yet.
pub fn claims_of_pod(pod: &Pod) -> Option<Vec<ClaimRef>> {
    let mut claims = Vec::new();
    for entry in claims_of(pod) {
        let (name, own) = match ClaimOf::new(pod, entry) {
            ClaimOf::Shared(name) => (name, false),
            ClaimOf::Own(name) => (name, true),
            ClaimOf::NotNeeded => continue,
            ClaimOf::Missing => return None,
        };
        if claims.iter().any(|known: &ClaimRef| known.name == name) {
            continue;
        }
        claims.push(ClaimRef {
            name: name.to_owned(),
            own,
        });
    }
    Some(claims)
}

#[derive(Debug)]
struct Claim {
    source: Arc<ResourceClaim>,
    wish: Arc<ClaimRequests>,
    /// The nodes that can access its devices.
    reach: RequiredNodes,
}

fn allocation(claim: &ResourceClaim) -> Option<&AllocationResult> {
    claim.status.as_ref()?.allocation.as_ref()
}

impl Claim {
    /// Selectors are compiled once, since a claim's spec is immutable.
    fn new(source: Arc<ResourceClaim>, before: Option<&Self>) -> Self {
        let before = before.filter(|before| before.source.spec == source.spec);
        let wish = before.map_or_else(
            || ClaimRequests::new(&source.spec.clone().unwrap_or_default()),
            |before| Arc::clone(&before.wish),
        );
        let selector = allocation(&source).and_then(|it| it.node_selector.as_ref());
        let terms = selector.map(|it| it.node_selector_terms.iter().map(NodeTerm::new).collect());
        Self {
            wish,
            reach: RequiredNodes {
                labels: Selector::default(),
                terms,
            },
            source,
        }
    }

    fn uid(&self) -> &str {
        self.source.metadata.uid.as_deref().unwrap_or_default()
    }
}

#[derive(Debug)]
struct Class {
    spec: DeviceClassSpec,
    rules: DeviceSelectors,
}

/// A claim that is to be reserved for a pod.
#[derive(Debug, Clone, PartialEq)]
pub struct ClaimAssignment {
    pub claim: Arc<ResourceClaim>,
    /// The new allocation; `None` if the claim is already allocated.
    pub allocation: Option<AllocationResult>,
}

/// The allocations and reservations of a pod's claims on a node.
pub type DeviceAssignments = Vec<ClaimAssignment>;

/// A change to a claim, class, slice or taint rule.
pub enum Event {
    Claim(Change<ResourceClaim>),
    Class(Change<DeviceClass>),
    Slice(Change<ResourceSlice>),
    TaintRule(Change<DeviceTaintRule>),
}

/// Which unschedulable pods may have become schedulable after a change.
#[derive(Debug, PartialEq, Eq)]
pub enum WakeScope {
    Nobody,
    /// The pods that use this claim.
    Users(ObjectKey),
    Everybody,
}

impl WakeScope {
    fn all_if(changed: bool) -> Self {
        match changed {
            true => Self::Everybody,
            false => Self::Nobody,
        }
    }
}

#[derive(Debug, Clone, Default)]
pub struct Devices {
    claims: HashMap<ObjectKey, Arc<Claim>>,
    classes: BTreeMap<String, Arc<Class>>,
    /// Sorted by name.
    slices: BTreeMap<String, Arc<Slice>>,
    taint_rules: TaintRules,
    /// The in-flight allocations of pods that are being bound, by pod UID.
    reserved: HashMap<Arc<str>, DeviceAssignments>,
}

fn name_of(name: Option<&String>) -> String {
    name.cloned().unwrap_or_default()
}

impl Devices {
    pub fn take_in(&mut self, event: Event) -> WakeScope {
        match event {
            Event::Claim(Change::Applied { new, .. }) => self.set_claim(new),
            Event::Claim(Change::Deleted(old)) => {
                let gone = self.claims.remove(&ObjectKey::of(&old.metadata));
                WakeScope::all_if(gone.is_some_and(|gone| allocation(&gone.source).is_some()))
            }
            Event::Class(Change::Applied { new, .. }) => WakeScope::all_if(self.set_class(&new)),
            Event::Class(Change::Deleted(old)) => {
                let name = name_of(old.metadata.name.as_ref());
                WakeScope::all_if(self.classes.remove(&name).is_some())
            }
            Event::Slice(Change::Applied { new, .. }) => {
                let name = name_of(new.metadata.name.as_ref());
                self.slices.insert(name, Arc::new(Slice::new(&new)));
                WakeScope::Everybody
            }
            Event::Slice(Change::Deleted(old)) => {
                let name = name_of(old.metadata.name.as_ref());
                WakeScope::all_if(self.slices.remove(&name).is_some())
            }
            Event::TaintRule(Change::Applied { new, .. }) => {
                let name = name_of(new.metadata.name.as_ref());
                let old = self.taint_rules.insert(name, Arc::clone(&new));
                WakeScope::all_if(old.is_some_and(|old| old.spec != new.spec))
            }
            Event::TaintRule(Change::Deleted(old)) => {
                let name = name_of(old.metadata.name.as_ref());
                WakeScope::all_if(self.taint_rules.remove(&name).is_some())
            }
        }
    }

    /// A deallocation can help any pod; an allocation helps only the claim's consumers.
    fn set_claim(&mut self, claim: Arc<ResourceClaim>) -> WakeScope {
        let key = ObjectKey::of(&claim.metadata);
        let before = self.claims.get(&key);
        let same = before.is_some_and(|before| {
            let (old, new) = (&before.source, &claim);
            let is_deleting = |claim: &ResourceClaim| claim.metadata.deletion_timestamp.is_some();
            old.metadata.uid == new.metadata.uid
                && old.status == new.status
                && is_deleting(old) == is_deleting(new)
        });
        let had = before.and_then(|before| allocation(&before.source));
        let gives_back = had.is_some() && had != allocation(&claim);
        let known = Claim::new(claim, before.map(|before| &**before));
        self.claims.insert(key.clone(), Arc::new(known));
        match (same, gives_back) {
            (true, _) => WakeScope::Nobody,
            (_, true) => WakeScope::Everybody,
            (_, false) => WakeScope::Users(key),
        }
    }

    fn set_class(&mut self, class: &DeviceClass) -> bool {
        let name = name_of(class.metadata.name.as_ref());
        let spec = class.spec.clone().unwrap_or_default();
        if let Some(known) = self.classes.get(&name)
            && known.spec == spec
        {
            return false;
        }
        let class = Class {
            rules: DeviceSelectors::new(&spec.selectors),
            spec,
        };
        self.classes.insert(name, Arc::new(class));
        true
    }

    /// Holds a pod's allocations in memory until they are released.
    pub fn reserve(&mut self, pod: Arc<str>, choice: DeviceAssignments) {
        self.reserved.insert(pod, choice);
    }

    /// Returns whether anything was reserved for the pod.
    pub fn release(&mut self, pod: &str) -> bool {
        self.reserved.remove(pod).is_some()
    }

    /// The pod's device requirements, or why no node can satisfy them, in upstream's words.
    pub fn needs<'a>(&'a self, pod: &PodInfo) -> Result<DeviceNeeds<'a>, Arc<str>> {
        let claims: Vec<&Claim> = pod
            .devices
            .iter()
            .map(|wanted| self.usable(pod, wanted))
            .collect::<Result<_, _>>()?;
        let (served, without): (Vec<&Claim>, Vec<&Claim>) = claims
            .into_iter()
            .partition(|claim| allocation(&claim.source).is_some());
        let jobs: Vec<UnallocatedClaim<'a>> = without
            .iter()
            .map(|claim| UnallocatedClaim {
                name: ObjectKey::of(&claim.source.metadata).to_string(),
                wish: &claim.wish,
            })
            .collect();
        let mut classes = Classes::new();
        for (claim, job) in without.iter().zip(&jobs) {
            if self.is_being_served(claim) {
                let name = &job.name;
                return Err(
                    format!("resource claim {name} is in the process of being allocated").into(),
                );
            }
            for choice in job.wish.requests.iter().flatten() {
                let Some((name, class)) = self.classes.get_key_value(&choice.class) else {
                    return Err(format!(
                        "request {}: device class {} does not exist",
                        choice.name, choice.class
                    )
                    .into());
                };
                classes.insert(name, &class.rules);
            }
        }
        let nothing_to_find = jobs.is_empty();
        let slices = self.slices.values().map(|slice| &**slice);
        Ok(DeviceNeeds {
            devices: self,
            pod: pod.uid.clone(),
            served,
            without,
            jobs,
            classes,
            pools: match nothing_to_find {
                true => Vec::new(),
                false => Pool::gather(slices, &self.taint_rules),
            },
            taken: match nothing_to_find {
                true => AllocatedDevices::default(),
                false => self.taken(),
            },
        })
    }

    fn usable(&self, pod: &PodInfo, wanted: &ClaimRef) -> Result<&Claim, Arc<str>> {
        let (namespace, name) = (&pod.namespace, &wanted.name);
        let key = ObjectKey::new(namespace.clone(), name.clone());
        let Some(claim) = self.claims.get(&key) else {
            return Err(format!("could not find ResourceClaim \"{namespace}/{name}\"").into());
        };
        if claim.source.metadata.deletion_timestamp.is_some() {
            return Err(format!("resourceclaim {name:?} is being deleted").into());
        }
        if wanted.own && !is_made_for(&claim.source, &pod.uid) {
            return Err(format!(
                "ResourceClaim {namespace}/{name} was not created for Pod {namespace}/{} (Pod is not owner)",
                pod.name
            )
            .into());
        }
        let status = claim.source.status.as_ref();
        let users = status.and_then(|status| status.reserved_for.as_ref());
        if users.map_or(0, Vec::len) >= MAX_CONSUMERS && !is_reserved_for(&claim.source, &pod.uid) {
            return Err("resourceclaim in use".into());
        }
        Ok(claim)
    }

    fn is_being_served(&self, claim: &Claim) -> bool {
        let mut all = self.reserved.values().flatten();
        all.any(|served| {
            served.allocation.is_some() && served.claim.metadata.uid.as_deref() == Some(claim.uid())
        })
    }

    /// The devices of all allocated claims and in-flight allocations.
    fn taken(&self) -> AllocatedDevices<'_> {
        let allocated = self.claims.values();
        let allocated = allocated.filter_map(|claim| allocation(&claim.source));
        let promised = self.reserved.values().flatten().filter(|served| {
            let current = self.claims.get(&ObjectKey::of(&served.claim.metadata));
            current.is_none_or(|current| allocation(&current.source).is_none())
        });
        let promised = promised.filter_map(|served| served.allocation.as_ref());
        let results = allocated
            .chain(promised)
            .flat_map(|allocation| allocation.devices.iter())
            .flat_map(|devices| devices.results.iter().flatten());
        let mut taken = AllocatedDevices::default();
        results.for_each(|result| take(&mut taken, result));
        taken
    }

    /// Whether a pod that is being bound uses the claim; its reservation may not be written yet.
    fn is_promised(&self, claim: &Claim) -> bool {
        let mut all = self.reserved.values().flatten();
        all.any(|served| served.claim.metadata.uid.as_deref() == Some(claim.uid()))
    }

    /// A claim that no other pod uses and whose allocation excludes one of these nodes; it can be deallocated and
    /// allocated again.
    pub fn blocking_claim(&self, pod: &PodInfo, nodes: &[&NodeInfo]) -> Option<Arc<ResourceClaim>> {
        let claims = pod.devices.iter().filter_map(|wanted| {
            let key = ObjectKey::new(pod.namespace.clone(), wanted.name.clone());
            self.claims.get(&key)
        });
        let mut claims = claims.filter(|claim| allocation(&claim.source).is_some());
        let found = claims.find(|claim| {
            let status = claim.source.status.iter();
            let mut users = status.flat_map(|status| status.reserved_for.iter().flatten());
            users.all(|user| user.uid == *pod.uid)
                && !self.is_promised(claim)
                && nodes
                    .iter()
                    .any(|node| !claim.reach.matches(&node.name, &node.labels))
        });
        found.map(|claim| Arc::clone(&claim.source))
    }
}

fn take<'a>(taken: &mut AllocatedDevices<'a>, result: &'a DeviceRequestAllocationResult) {
    // Admin access does not consume the device.
    if result.admin_access == Some(true) {
        return;
    }
    let id = Id {
        driver: &result.driver,
        pool: &result.pool,
        device: &result.device,
    };
    if result.share_id.is_none() {
        taken.whole.insert(id);
        return;
    }
    let consumed = result.consumed_capacity.iter().flatten();
    let consumed = capacity::amounts(consumed);
    capacity::add(taken.shares.entry(id).or_default(), &consumed);
}

/// What a pod's claims require of a node.
#[derive(Debug)]
pub struct DeviceNeeds<'a> {
    devices: &'a Devices,
    pod: Arc<str>,
    /// Allocated claims.
    served: Vec<&'a Claim>,
    /// Unallocated claims, in the same order as `jobs`.
    without: Vec<&'a Claim>,
    jobs: Vec<UnallocatedClaim<'a>>,
    classes: Classes<'a>,
    pools: Vec<Pool<'a>>,
    taken: AllocatedDevices<'a>,
}

impl DeviceNeeds<'_> {
    /// Devices for each unallocated claim, or why the node is not feasible.
    fn find(&self, node: &NodeInfo) -> Result<Vec<Vec<Pick<'_>>>, Arc<str>> {
        let reaches = |claim: &&Claim| claim.reach.matches(&node.name, &node.labels);
        if !self.served.iter().all(reaches) {
            return Err(ELSEWHERE.into());
        }
        let found = search(node, &self.jobs, &self.pools, &self.classes, &self.taken);
        found?.ok_or_else(|| NOT_ENOUGH.into())
    }

    pub fn check(&self, node: &NodeInfo) -> Result<(), Arc<str>> {
        self.find(node).map(drop)
    }

    /// Whether any request has prioritized subrequests.
    pub fn has_preferences(&self) -> bool {
        let mut requests = self.jobs.iter().flat_map(|job| &job.wish.requests);
        requests.any(|choices| choices.len() > 1)
    }

    /// The node's score: higher if it satisfies more preferred subrequests.
    pub fn preference(&self, node: &NodeInfo) -> i64 {
        let found = self.find(node).unwrap_or_default();
        let mut ranks: BTreeMap<(usize, usize), i64> = BTreeMap::new();
        for (claim, picks) in found.iter().enumerate() {
            let of_choices = picks.iter().filter(|pick| pick.choice.name.contains('/'));
            for pick in of_choices {
                let rank = i64::try_from(pick.rank).unwrap_or(CHOICES_MAX);
                ranks.insert((claim, pick.request), CHOICES_MAX - rank);
            }
        }
        ranks.values().sum()
    }

    /// The claim updates needed before the pod can be bound to the node.
    pub fn choose(&self, node: &NodeInfo) -> Option<DeviceAssignments> {
        let found = self.find(node).ok()?;
        let new = self.without.iter().zip(&found).map(|(claim, picks)| {
            let share_id = |index| share_id(claim.uid(), index);
            let spec = &claim.source.spec;
            let classes = &self.devices.classes;
            ClaimAssignment {
                claim: Arc::clone(&claim.source),
                allocation: Some(result::render(
                    &spec.clone().unwrap_or_default(),
                    picks,
                    classes,
                    &node.name,
                    share_id,
                )),
            }
        });
        let others = self.served.iter();
        let others = others.filter(|claim| !is_reserved_for(&claim.source, &self.pod));
        let others = others.map(|claim| ClaimAssignment {
            claim: Arc::clone(&claim.source),
            allocation: None,
        });
        Some(new.chain(others).collect())
    }
}

/// The UUID of a claim's share of a device: the claim's UID plus a counter.
fn share_id(claim: &str, index: usize) -> String {
    let digits: String = claim.chars().filter(char::is_ascii_hexdigit).collect();
    let number = u128::from_str_radix(&digits, 16).unwrap_or_default();
    let number = number.wrapping_add(1 + index as u128);
    let text = format!("{number:032x}");
    let parts = [0..8, 8..12, 12..16, 16..20, 20..32].map(|part| &text[part]);
    parts.join("-")
}
