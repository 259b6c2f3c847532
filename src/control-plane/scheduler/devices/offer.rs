//! The devices that drivers publish, in slices that form pools.

use std::collections::{BTreeMap, HashSet};
use std::sync::Arc;

use k8s_openapi::api::core::v1::{NodeSelector, NodeSelectorTerm};
use k8s_openapi::api::resource::v1 as api;
use sampan_api::devices::{Attribute, DeviceValue, split_name};
use sampan_client::claims::rule_selects;

use super::capacity::{Amounts, Capacity, amounts};
use crate::node_info::NodeInfo;
use crate::selector::NodeTerm;

/// The nodes that can access a device.
#[derive(Debug, Clone, PartialEq)]
pub(super) enum NodeAccess {
    Node(String),
    Everywhere,
    Some(NodeTerm, NodeSelectorTerm),
    /// An unsupported node selection.
    Nowhere,
}

impl NodeAccess {
    fn new(node: Option<&String>, all: Option<bool>, selector: Option<&NodeSelector>) -> Self {
        match (node.filter(|name| !name.is_empty()), all, selector) {
            (Some(name), ..) => Self::Node(name.clone()),
            (None, Some(true), _) => Self::Everywhere,
            (None, _, Some(selector)) => match selector.node_selector_terms.as_slice() {
                [term] => Self::Some(NodeTerm::new(term), term.clone()),
                _ => Self::Nowhere,
            },
            _ => Self::Nowhere,
        }
    }

    fn matches(&self, node: &NodeInfo) -> bool {
        match self {
            Self::Node(name) => **name == *node.name,
            Self::Everywhere => true,
            Self::Some(term, _) => term.matches(&node.name, &node.labels),
            Self::Nowhere => false,
        }
    }
}

/// Identifies a device.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash, PartialOrd, Ord)]
pub(super) struct Id<'a> {
    pub driver: &'a str,
    pub pool: &'a str,
    pub device: &'a str,
}

#[derive(Debug)]
pub(super) struct Device {
    pub name: String,
    /// The device as CEL selectors see it.
    pub seen: Option<DeviceValue>,
    attributes: BTreeMap<String, Attribute>,
    pub capacity: BTreeMap<String, Capacity>,
    /// The pool's counter sets that it consumes, with the amounts.
    pub consumes: Vec<(String, Amounts)>,
    taints: Vec<api::DeviceTaint>,
    pub reach: NodeAccess,
    pub binds_to_node: bool,
    pub allows_many: bool,
    /// Whether it has binding conditions, which this scheduler does not wait for.
    needs_binding: bool,
}

impl Device {
    fn new(device: &api::Device, slice: &api::ResourceSliceSpec) -> Self {
        let attributes: BTreeMap<String, Attribute> = device
            .attributes
            .iter()
            .flatten()
            .filter_map(|(name, value)| Some((name.clone(), attribute(value)?)))
            .collect();
        let capacity = device.capacity.iter().flatten();
        let capacity: BTreeMap<String, Capacity> = capacity
            .map(|(name, capacity)| (name.clone(), Capacity::new(capacity)))
            .collect();
        let allows_many = device.allow_multiple_allocations == Some(true);
        let reach = match slice.per_device_node_selection {
            Some(true) => NodeAccess::new(
                device.node_name.as_ref(),
                device.all_nodes,
                device.node_selector.as_ref(),
            ),
            _ => NodeAccess::new(
                slice.node_name.as_ref(),
                slice.all_nodes,
                slice.node_selector.as_ref(),
            ),
        };
        let consumes = device.consumes_counters.iter().flatten();
        Self {
            name: device.name.clone(),
            seen: DeviceValue::new(
                &slice.driver,
                allows_many,
                attributes
                    .iter()
                    .map(|(name, value)| (name.as_str(), value)),
                capacity
                    .iter()
                    .map(|(name, capacity)| (name.as_str(), capacity.value)),
            ),
            attributes,
            capacity,
            consumes: consumes
                .map(|one| (one.counter_set.clone(), counters(&one.counters)))
                .collect(),
            taints: device.taints.clone().unwrap_or_default(),
            reach,
            binds_to_node: device.binds_to_node == Some(true),
            allows_many,
            needs_binding: device
                .binding_conditions
                .as_ref()
                .is_some_and(|all| !all.is_empty()),
        }
    }

    /// An attribute by its qualified name; those in the driver's domain may be stored unqualified.
    pub(super) fn attribute(&self, name: &str, driver: &str) -> Option<&Attribute> {
        let found = self.attributes.get(name);
        found.or_else(|| match split_name(name, driver) {
            (domain, id) if domain == driver => self.attributes.get(id),
            _ => None,
        })
    }
}

fn attribute(value: &api::DeviceAttribute) -> Option<Attribute> {
    let text = |text: &Option<String>| text.clone();
    None.or_else(|| value.int.map(Attribute::Int))
        .or_else(|| value.bool.map(Attribute::Bool))
        .or_else(|| text(&value.string).map(Attribute::Text))
        .or_else(|| text(&value.version).map(Attribute::Version))
}

fn counters(all: &BTreeMap<String, api::Counter>) -> Amounts {
    amounts(all.iter().map(|(name, counter)| (name, &counter.value)))
}

#[derive(Debug)]
pub(super) struct Slice {
    pub driver: String,
    pub pool: String,
    generation: i64,
    /// The number of slices in this generation of the pool.
    count: usize,
    pub devices: Vec<Device>,
    counter_sets: Vec<(String, Amounts)>,
}

impl Slice {
    pub(super) fn new(slice: &api::ResourceSlice) -> Self {
        let spec = &slice.spec;
        let devices = spec.devices.iter().flatten();
        let sets = spec.shared_counters.iter().flatten();
        Self {
            driver: spec.driver.clone(),
            pool: spec.pool.name.clone(),
            generation: spec.pool.generation,
            count: usize::try_from(spec.pool.resource_slice_count).unwrap_or_default(),
            devices: devices.map(|device| Device::new(device, spec)).collect(),
            counter_sets: sets
                .map(|set| (set.name.clone(), counters(&set.counters)))
                .collect(),
        }
    }
}

/// The DeviceTaintRules by name.
pub(super) type TaintRules = BTreeMap<String, Arc<api::DeviceTaintRule>>;

/// The newest generation of a pool.
#[derive(Debug)]
pub(super) struct Pool<'a> {
    pub driver: &'a str,
    pub name: &'a str,
    slices: Vec<&'a Slice>,
    taint_rules: &'a TaintRules,
}

impl<'a> Pool<'a> {
    /// Pools sorted by driver and name. Slices must be sorted by name, which is how drivers express priority.
    pub(super) fn gather(
        slices: impl Iterator<Item = &'a Slice>,
        taint_rules: &'a TaintRules,
    ) -> Vec<Self> {
        let mut pools: BTreeMap<(&str, &str), Vec<&Slice>> = BTreeMap::new();
        for slice in slices {
            let pool = pools.entry((&slice.driver, &slice.pool)).or_default();
            let known = pool.first().map_or(i64::MIN, |first| first.generation);
            if slice.generation > known {
                pool.clear();
            }
            if slice.generation >= known {
                pool.push(slice);
            }
        }
        let pools = pools.into_iter();
        let pools = pools.map(|((driver, name), slices)| Self {
            driver,
            name,
            slices,
            taint_rules,
        });
        pools.collect()
    }

    pub(super) fn id(&self, device: &'a Device) -> Id<'a> {
        Id {
            driver: self.driver,
            pool: self.name,
            device: &device.name,
        }
    }

    pub(super) fn devices(&self) -> impl Iterator<Item = &'a Device> {
        self.slices.iter().flat_map(|slice| &slice.devices)
    }

    /// The taints of a device: its driver's, and those of the rules that select it.
    pub(super) fn taints(&self, device: &'a Device) -> impl Iterator<Item = &'a api::DeviceTaint> {
        let from_rules = self
            .taint_rules
            .values()
            .filter(move |rule| rule_selects(rule, self.driver, self.name, &device.name))
            .map(|rule| &rule.spec.taint);
        device.taints.iter().chain(from_rules)
    }

    /// The pool's counters before any allocation.
    pub(super) fn counters(&self) -> BTreeMap<(&'a str, &'a str), sampan_api::Quantity> {
        let sets = self.slices.iter().flat_map(|slice| &slice.counter_sets);
        sets.flat_map(|(set, counters)| {
            let counters = counters.iter();
            counters.map(move |(name, value)| ((set.as_str(), name.as_str()), *value))
        })
        .collect()
    }

    /// The devices accessible from a node; `None` if there are none.
    pub(super) fn on(&self, node: &NodeInfo) -> Option<View<'a>> {
        let devices: Vec<&Device> = self
            .devices()
            .filter(|device| device.reach.matches(node))
            .collect();
        if devices.is_empty() {
            return None;
        }
        let state = if self.slices.len() != self.slices[0].count {
            State::Incomplete
        } else if self.is_valid(&devices) {
            State::Usable
        } else {
            State::Invalid
        };
        let usable = devices
            .into_iter()
            .filter(|device| state == State::Usable && !device.needs_binding);
        Some(View {
            state,
            devices: usable.collect(),
        })
    }

    /// Whether device names are unique and all consumed counters exist.
    fn is_valid(&self, devices: &[&Device]) -> bool {
        let mut names = HashSet::new();
        let counters = self.counters();
        let mut consumed = self.devices().flat_map(|device| &device.consumes);
        devices
            .iter()
            .all(|device| names.insert(device.name.as_str()))
            && consumed.all(|(set, amounts)| {
                let mut names = amounts.keys();
                names.all(|name| counters.contains_key(&(set.as_str(), name.as_str())))
            })
    }
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum State {
    Usable,
    /// The driver has not published all slices yet.
    Incomplete,
    Invalid,
}

/// A pool as one node sees it.
#[derive(Debug)]
pub(super) struct View<'a> {
    pub state: State,
    pub devices: Vec<&'a Device>,
}
