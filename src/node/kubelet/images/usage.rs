//! For how long each image has been unused, and which image it has replaced. Both outlast a restart.
//!
//! Ages are sums of running time, so neither a wrong date nor a winter without power makes an image expire.

use std::collections::{BTreeMap, HashSet};
use std::path::Path;
use std::time::Duration;

use k8s_openapi::api::core::v1::Pod;
use sampan_cri::runtime::v1::Image;
use sampan_util::disk;
use serde::{Deserialize, Serialize};

use super::gc::names;
use super::protocol::RetainedImages;
use crate::pod;

const FILE: &str = "image-usage.json";
const VERSION: u64 = 1;
/// Bounds the record of an image that ever new workloads run.
const MAX_CONTAINERS: usize = 64;
/// For how long a workload without a container may still be in an update or an undo.
const UNDO_GRACE: Duration = Duration::from_hours(24);

#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
pub(super) struct ImageUsage {
    /// By image ID.
    images: BTreeMap<String, UsageRecord>,
}

#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
#[serde(default, rename_all = "camelCase")]
struct UsageRecord {
    unused_seconds: u64,
    /// The containers that last ran this image, by [`container_key`], each with the ID of the image that it ran before.
    /// The API has no such history for a tag that moves, a CronJob or a workload that was created anew.
    containers: BTreeMap<String, Option<String>>,
}

impl ImageUsage {
    /// Without a readable file, all ages start at zero.
    pub(super) fn load(agent_dir: &Path) -> Self {
        let stored = disk::read_record(&agent_dir.join(FILE), VERSION).unwrap_or_else(|error| {
            tracing::warn!(%error, "failed to read the ages of unused images");
            None
        });
        stored.unwrap_or_default()
    }

    pub(super) fn save(&self, agent_dir: &Path) -> Result<(), disk::Error> {
        let record = serde_json::json!({"version": VERSION, "images": self.images});
        disk::write(&agent_dir.join(FILE), 0o600, record.to_string().as_bytes())
    }

    /// Resets the image's age. Returns whether the image is new.
    pub(super) fn touch(&mut self, id: &str) -> bool {
        let is_new = !self.images.contains_key(id);
        self.images.entry(id.to_owned()).or_default().unused_seconds = 0;
        is_new
    }

    /// Records that a container starts with this image. Returns whether it ran another before.
    pub(super) fn record_run(&mut self, id: &str, container: String) -> bool {
        let mut others = self.images.iter_mut().filter(|(other, _)| *other != id);
        let previous = others.find_map(|(other, record)| {
            record.containers.remove(&container).map(|_| other.clone())
        });
        let is_update = previous.is_some();

        let containers = &mut self.images.entry(id.to_owned()).or_default().containers;
        if containers.len() >= MAX_CONTAINERS && !containers.contains_key(&container) {
            containers.pop_first();
        }
        containers.entry(container).or_insert(previous);
        is_update
    }

    /// Ages all images by `elapsed`.
    pub(super) fn advance(&mut self, elapsed: Duration) {
        for record in self.images.values_mut() {
            record.unused_seconds = record.unused_seconds.saturating_add(elapsed.as_secs());
        }
    }

    /// Follows the runtime's list. An image of age zero may have arrived since that was made.
    pub(super) fn sync(&mut self, present: &[Image]) {
        self.images.retain(|id, record| {
            record.unused_seconds == 0 || present.iter().any(|image| image.id == *id)
        });
        for image in present {
            self.images.entry(image.id.clone()).or_default();
        }
    }

    pub(super) fn unused_for(&self, id: &str) -> Duration {
        Duration::from_secs(
            self.images
                .get(id)
                .map_or(0, |record| record.unused_seconds),
        )
    }

    /// The IDs of the current and the previous image of each workload that runs here, or lately did.
    pub(super) fn needed_for_undo(&self) -> HashSet<String> {
        let mut ids = HashSet::new();
        for (id, record) in &self.images {
            if !record.containers.is_empty() && record.unused_seconds < UNDO_GRACE.as_secs() {
                ids.insert(id.clone());
                ids.extend(record.containers.values().flatten().cloned());
            }
        }
        ids
    }

    /// The IDs of the images that the cluster retains, and of those that its current ones have replaced on this node.
    pub(super) fn retained(&self, present: &[Image], cluster: &RetainedImages) -> HashSet<String> {
        let mut ids = HashSet::new();
        for image in present {
            let is_current = names(image).any(|name| cluster.current.contains(name));
            if is_current || names(image).any(|name| cluster.previous.contains(name)) {
                ids.insert(image.id.clone());
            }
            if is_current && let Some(record) = self.images.get(&image.id) {
                ids.extend(record.containers.values().flatten().cloned());
            }
        }
        ids
    }
}

/// Names a container across the rollouts and runs of its workload. `None` for a Pod without an owner.
pub(super) fn container_key(pod: &Pod, container: &str) -> Option<String> {
    let owner = pod.metadata.owner_references.as_ref()?.first()?;
    let workload = match (owner.kind.as_str(), owner.name.rsplit_once('-')) {
        ("ReplicaSet", Some((deployment, _))) => deployment,
        ("Job", Some((cron_job, minute))) if minute.parse::<u64>().is_ok() => cron_job,
        _ => &owner.name,
    };
    Some(format!("{}/{workload}/{container}", pod::namespace(pod)))
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use super::*;

    #[test]
    fn a_file_of_version_1_goes_on_counting() {
        let text =
            r#"{"version":1,"images":{"b":{"unusedSeconds":60,"containers":{"ns/web/app":"a"}}}}"#;
        let mut usage: ImageUsage = disk::parse_record(FILE, text, VERSION).unwrap();
        assert_eq!(
            usage.images["b"].containers["ns/web/app"].as_deref(),
            Some("a")
        );
        usage.advance(Duration::from_secs(30));
        assert_eq!(usage.unused_for("b").as_secs(), 90);

        usage.touch("just-pulled");
        usage.sync(&[]);
        assert_eq!(Vec::from_iter(usage.images.keys()), ["just-pulled"]);
    }

    #[test]
    fn the_image_before_a_named_one_stays_through_restarts() {
        let mut usage = ImageUsage::default();
        for (minute, id) in ["a", "b", "c", "c"].into_iter().enumerate() {
            let owner = serde_json::json!({"kind": "Job", "name": format!("report-{minute}")});
            let pod = serde_json::json!({"metadata": {"ownerReferences": [owner]}});
            let key = container_key(&serde_json::from_value(pod).unwrap(), "app");
            usage.record_run(id, key.unwrap());
        }
        let present = ["a", "b", "c"].map(|id| Image {
            id: id.to_owned(),
            repo_tags: vec![format!("r.test/app:{id}")],
            ..Image::default()
        });

        let mut cluster = RetainedImages::default();
        assert!(usage.retained(&present, &cluster).is_empty());
        cluster.current.insert("r.test/app:c");
        assert_eq!(
            usage.retained(&present, &cluster),
            HashSet::from(["b", "c"].map(str::to_owned))
        );
    }

    #[test]
    fn an_undo_needs_two_images_until_a_day_after_the_last_run() {
        let mut usage = ImageUsage::default();
        for id in ["a", "b", "c"] {
            usage.record_run(id, "ns/web/app".to_owned());
        }
        usage.advance(UNDO_GRACE);
        assert!(usage.needed_for_undo().is_empty());

        usage.touch("c");
        usage.touch("of-a-bare-pod");
        usage.advance(UNDO_GRACE / 2);
        assert_eq!(
            usage.needed_for_undo(),
            HashSet::from(["b", "c"].map(str::to_owned))
        );
    }
}
