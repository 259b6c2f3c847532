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
mod extended;
mod offer;
mod request;
mod result;
mod search;
#[cfg(test)]
mod tests;

use std::collections::{BTreeMap, HashMap};
use std::sync::Arc;

use jiff::Timestamp;
use k8s_openapi::api::core::v1::{ContainerExtendedResourceRequest, Pod};
use k8s_openapi::api::resource::v1::{
    AllocationResult, DeviceClass, DeviceClassSpec, DeviceRequestAllocationResult, DeviceTaintRule,
    ResourceClaim, ResourceSlice,
};
use sampan_api::devices::{CLASS_RESOURCE_PREFIX, extended_claim_name};
use sampan_api::node_features::NodeFeature;
use sampan_client::claims::{ClaimOf, MAX_CONSUMERS, claim_entries, is_made_for, is_reserved_for};
use sampan_client::{Change, ObjectKey};
use sampan_reasons::scheduling::MISSING_FEATURE;

use crate::node_info::NodeInfo;
use crate::pod_info::PodInfo;
use crate::selector::{NodeTerm, RequiredNodes, Selector};
pub use extended::ExtendedResource;
use extended::GeneratedClaim;
use offer::{Id, Pool, Slice, TaintRules};
use request::{ClaimRequests, DeviceSelectors};
use search::{AllocatedDevices, Classes, Pick, UnallocatedClaim, search};

/// Max subrequests of a request, and so the number of ranks that are scored.
const CHOICES_MAX: i64 = 8;

const ELSEWHERE: &str = "resourceclaim not available on the node";
const NOT_ENOUGH: &str = "cannot allocate all claims";
const LEFTOVER: &str =
    "waiting for the deletion of the extended resource claim of a failed binding";
const NOT_BACKED: &str = "node(s) would not use the extended resource claim in the Pod's status";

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
    for entry in claim_entries(pod) {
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
    created: Option<Timestamp>,
    spec: DeviceClassSpec,
    rules: DeviceSelectors,
}

/// A claim that is to be reserved for a pod.
#[derive(Debug, Clone, PartialEq)]
pub struct ClaimAssignment {
    pub claim: Arc<ResourceClaim>,
    /// The new allocation; `None` if the claim is already allocated.
    pub allocation: Option<AllocationResult>,
    /// Set for the claim of the pod's extended resources, which has yet to be created.
    pub mappings: Option<Vec<ContainerExtendedResourceRequest>>,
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
                let key = ObjectKey::of(&old.metadata);
                let gone = self.claims.remove(&key);
                if gone.is_some_and(|gone| allocation(&gone.source).is_some()) {
                    WakeScope::Everybody
                } else {
                    WakeScope::Users(key)
                }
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
        let created = class
            .metadata
            .creation_timestamp
            .as_ref()
            .map(|time| time.0);
        if let Some(known) = self.classes.get(&name)
            && known.spec == spec
            && known.created == created
        {
            return false;
        }
        let class = Class {
            created,
            rules: DeviceSelectors::new(&spec.selectors),
            spec,
        };
        self.classes.insert(name, Arc::new(class));
        true
    }

    /// The name of the class that backs an extended resource. Of several, the newest wins, and then the first by name.
    pub fn class_for(&self, resource: &str) -> Option<&str> {
        let found = match resource.strip_prefix(CLASS_RESOURCE_PREFIX) {
            Some(name) => self.classes.get_key_value(name),
            None => self
                .classes
                .iter()
                .rev()
                .filter(|(_, class)| class.spec.extended_resource_name.as_deref() == Some(resource))
                .max_by_key(|(_, class)| class.created),
        };
        found.map(|(name, _)| name.as_str())
    }

    /// The extended resource claim that a failed binding of this pod left behind. It was made for one node, so it is
    /// deleted before the next attempt.
    pub fn leftover_claim(&self, pod: &PodInfo) -> Option<Arc<ResourceClaim>> {
        let name = extended_claim_name(&pod.name, &pod.uid);
        let claim = self
            .claims
            .get(&ObjectKey::new(pod.namespace.clone(), name))?;
        is_made_for(&claim.source, &pod.uid).then(|| Arc::clone(&claim.source))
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
    pub fn needs<'a>(&'a self, pod: &'a PodInfo) -> Result<DeviceNeeds<'a>, Arc<str>> {
        if self.leftover_claim(pod).is_some() {
            return Err(LEFTOVER.into());
        }

        let claims: Vec<&Claim> = pod
            .pending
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

        let mut extended = Vec::new();
        for resource in &pod.pending.extended_resources {
            if let Some(class) = self.class_for(&resource.name) {
                classes.insert(class, &self.classes[class].rules);
                extended.push((resource, class));
            }
        }

        let nothing_to_find = jobs.is_empty() && extended.is_empty();
        let slices = self.slices.values().map(|slice| &**slice);
        Ok(DeviceNeeds {
            devices: self,
            pod,
            extended,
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
        let claims = pod.pending.devices.iter().filter_map(|wanted| {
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
    pod: &'a PodInfo,
    /// The pod's extended resources that a class backs, each with the name of that class.
    extended: Vec<(&'a ExtendedResource, &'a str)>,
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
    /// The claim for the extended resources that no device plugin of the node provides.
    fn generate(&self, node: &NodeInfo) -> Option<GeneratedClaim> {
        let resources = self.extended.iter().copied();
        GeneratedClaim::new(
            self.pod,
            resources.filter(|(resource, _)| node.allocatable.scalar(&resource.name) == 0),
        )
    }

    /// The claims to allocate; the generated one comes last.
    fn jobs_with<'s>(&'s self, generated: Option<&'s GeneratedClaim>) -> Vec<UnallocatedClaim<'s>> {
        let mut jobs: Vec<UnallocatedClaim<'s>> = self.jobs.clone();
        jobs.extend(generated.map(|generated| UnallocatedClaim {
            name: ObjectKey::of(&generated.claim.metadata).to_string(),
            wish: &generated.compiled,
        }));
        jobs
    }

    /// Devices for each of these claims, or why the node is not feasible.
    fn find<'s>(
        &'s self,
        node: &NodeInfo,
        jobs: &'s [UnallocatedClaim<'s>],
    ) -> Result<Vec<Vec<Pick<'s>>>, Arc<str>> {
        let reaches = |claim: &&Claim| claim.reach.matches(&node.name, &node.labels);
        if !self.served.iter().all(reaches) {
            return Err(ELSEWHERE.into());
        }
        let found = search(node, jobs, &self.pools, &self.classes, &self.taken);
        found?.ok_or_else(|| NOT_ENOUGH.into())
    }

    pub fn check(&self, node: &NodeInfo) -> Result<(), Arc<str>> {
        let generated = self.generate(node);
        self.find(node, &self.jobs_with(generated.as_ref()))?;

        let feature = NodeFeature::DraExtendedResource;
        match generated {
            Some(_) if !node.features.contains(feature) => {
                Err(MISSING_FEATURE.format([&feature.name()]).into())
            }
            // The kubelet would wait for that claim for ever.
            None if self.pod.pending.names_extended_claim => Err(NOT_BACKED.into()),
            _ => Ok(()),
        }
    }

    /// Whether any request has prioritized subrequests.
    pub fn has_preferences(&self) -> bool {
        let mut requests = self.jobs.iter().flat_map(|job| &job.wish.requests);
        requests.any(|choices| choices.len() > 1)
    }

    /// The node's score: higher if it satisfies more preferred subrequests.
    pub fn preference(&self, node: &NodeInfo) -> i64 {
        let generated = self.generate(node);
        let jobs = self.jobs_with(generated.as_ref());
        let found = self.find(node, &jobs).unwrap_or_default();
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
        let generated = self.generate(node);
        let jobs = self.jobs_with(generated.as_ref());
        let found = self.find(node, &jobs).ok()?;

        let stored = self.without.iter().map(|claim| (&claim.source, None));
        let unstored = generated
            .iter()
            .map(|generated| (&generated.claim, Some(generated.mappings.clone())));
        let new = stored
            .chain(unstored)
            .zip(&found)
            .map(|((claim, mappings), picks)| {
                // The generated claim has no UID yet.
                let uid = claim.metadata.uid.as_deref().unwrap_or(&self.pod.uid);
                let share_id = |index| share_id(uid, index);
                let spec = claim.spec.clone().unwrap_or_default();
                let classes = &self.devices.classes;
                ClaimAssignment {
                    claim: Arc::clone(claim),
                    allocation: Some(result::render(&spec, picks, classes, &node.name, share_id)),
                    mappings,
                }
            });

        let others = self.served.iter();
        let others = others.filter(|claim| !is_reserved_for(&claim.source, &self.pod.uid));
        let others = others.map(|claim| ClaimAssignment {
            claim: Arc::clone(&claim.source),
            allocation: None,
            mappings: None,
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
