//! CSI state: storage capacity for new volumes, and per-node volume limits.

use std::collections::{HashMap, HashSet};

use k8s_openapi::api::storage::v1::{CSIDriver, CSINode, CSIStorageCapacity, VolumeAttachment};
use k8s_openapi::apimachinery::pkg::apis::meta::v1::ObjectMeta;
use sampan_api::Quantity;
use sampan_client::ObjectKey;

use crate::selector::Selector;

/// Storage capacity for one class.
#[derive(Debug, Clone, PartialEq)]
struct ClassCapacity {
    class: String,
    /// The max size of a new volume.
    most: Option<Quantity>,
    /// The nodes that can access it.
    nodes: Selector,
}

#[derive(Debug, Clone, Default)]
pub struct Drivers {
    /// The drivers that track storage capacity.
    counting: HashSet<String>,
    spaces: HashMap<ObjectKey, ClassCapacity>,
    /// The drivers with `preventPodSchedulingIfMissing`.
    required: HashSet<String>,
    /// The installed drivers by node, each with its volume limit.
    limits: HashMap<String, HashMap<String, Option<usize>>>,
    /// By node and attachment: the driver, and the volume's name.
    attached: HashMap<String, HashMap<String, (String, String)>>,
}

fn name(metadata: &ObjectMeta) -> String {
    metadata.name.clone().unwrap_or_default()
}

/// Each of the setters returns whether a pod may fit now that did not before.
impl Drivers {
    pub fn set_driver(&mut self, driver: &CSIDriver) -> bool {
        let name = name(&driver.metadata);
        let update = |set: &mut HashSet<String>, flag: Option<bool>| {
            if flag == Some(true) {
                set.insert(name.clone());
                false
            } else {
                set.remove(&name)
            }
        };
        let stops_counting = update(&mut self.counting, driver.spec.storage_capacity);
        update(
            &mut self.required,
            driver.spec.prevent_pod_scheduling_if_missing,
        ) || stops_counting
    }

    pub fn remove_driver(&mut self, driver: &CSIDriver) -> bool {
        let name = name(&driver.metadata);
        let was_counting = self.counting.remove(&name);
        self.required.remove(&name) || was_counting
    }

    pub fn set_space(&mut self, space: &CSIStorageCapacity) -> bool {
        let most = space.maximum_volume_size.as_ref();
        let most = most.or(space.capacity.as_ref());
        let known = ClassCapacity {
            class: space.storage_class_name.clone(),
            most: most.and_then(|text| text.0.parse().ok()),
            nodes: Selector::new(space.node_topology.as_ref()),
        };
        let most = known.most;
        let before = self.spaces.insert(ObjectKey::of(&space.metadata), known);
        before.is_none_or(|before| most > before.most)
    }

    pub fn remove_space(&mut self, space: &CSIStorageCapacity) -> bool {
        self.spaces.remove(&ObjectKey::of(&space.metadata));
        false
    }

    pub fn set_node(&mut self, node: &CSINode) -> bool {
        let limits = node.spec.drivers.iter().map(|driver| {
            let count = driver
                .allocatable
                .as_ref()
                .and_then(|allocatable| allocatable.count);
            (
                driver.name.clone(),
                count.map(|count| usize::try_from(count).unwrap_or(0)),
            )
        });
        let limits: HashMap<_, _> = limits.collect();
        let before = self.limits.insert(name(&node.metadata), limits.clone());
        before.unwrap_or_default() != limits
    }

    pub fn remove_node(&mut self, node: &CSINode) -> bool {
        self.limits.remove(&name(&node.metadata)).is_some()
    }

    pub fn set_attachment(&mut self, attachment: &VolumeAttachment) -> bool {
        let spec = &attachment.spec;
        if let Some(volume) = &spec.source.persistent_volume_name {
            let of_node = self.attached.entry(spec.node_name.clone()).or_default();
            let what = (spec.attacher.clone(), volume.clone());
            of_node.insert(name(&attachment.metadata), what);
        }
        false
    }

    pub fn remove_attachment(&mut self, attachment: &VolumeAttachment) -> bool {
        let node = &attachment.spec.node_name;
        let Some(of_node) = self.attached.get_mut(node) else {
            return false;
        };
        let was_there = of_node.remove(&name(&attachment.metadata)).is_some();
        if of_node.is_empty() {
            self.attached.remove(node);
        }
        was_there
    }

    /// Nodes for which a volume of this size can be provisioned; `None` if the driver does not track capacity.
    pub(super) fn spaces(
        &self,
        driver: &str,
        class: &str,
        size: Quantity,
    ) -> Option<Vec<&Selector>> {
        let large_enough = |space: &&ClassCapacity| {
            space.class == class && space.most.is_some_and(|most| most >= size)
        };
        let spaces = self.spaces.values().filter(large_enough);
        self.counting
            .contains(driver)
            .then(|| spaces.map(|space| &space.nodes).collect())
    }

    pub(super) fn has_limits(&self) -> bool {
        !self.required.is_empty()
            || self
                .limits
                .values()
                .flat_map(HashMap::values)
                .any(Option::is_some)
    }

    /// Whether the driver keeps pods off this node until it is installed there.
    pub(super) fn is_missing(&self, node: &str, driver: &str) -> bool {
        self.required.contains(driver)
            && self
                .limits
                .get(node)
                .is_none_or(|installed| !installed.contains_key(driver))
    }

    pub(super) fn limit(&self, node: &str, driver: &str) -> Option<usize> {
        *self.limits.get(node)?.get(driver)?
    }

    /// Drivers and volumes.
    pub(super) fn attached_to(&self, node: &str) -> impl Iterator<Item = (&str, &str)> {
        let attached = self.attached.get(node).into_iter();
        let all = attached.flat_map(HashMap::values);
        all.map(|(driver, volume)| (driver.as_str(), volume.as_str()))
    }
}
