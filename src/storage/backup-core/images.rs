//! The built and imported images that workloads use, and their snapshots. Pure. See `docs/decisions/0461-images-in-backups.md`.
//!
//! Each version of an image has one snapshot. A backup of the cluster names the versions that it needs, and a snapshot lasts as
//! long as one does.

#[cfg(test)]
mod tests;

use std::collections::{BTreeMap, BTreeSet};

use k8s_openapi::apimachinery::pkg::apis::meta::v1::ObjectMeta;
use k8s_openapi::jiff::Timestamp;
use sampan_api::json::Json as _;
use sampan_cri::import::Manifest;
use sampan_cri::import::reference::{canonical, repository};
use sampan_message::{Untrusted, command};
use sampan_types::backup::Status;
use sampan_types::keys;
use sampan_types::release::Release;
use serde::{Deserialize, Serialize};
use serde_json::Value;

use crate::listing::Listing;
use crate::snapshot::{CLUSTER, Snapshot};
use crate::update::workload::{CONTAINER_LISTS, pod_spec};

/// The first release whose servers upload images.
pub const SINCE: Release = Release::new(0, 9);
/// On a project's Namespace: the images that its services name, one on each line. It outlasts `down`.
pub const COMPOSE_IMAGE_NAMES: &str = "compose.sampan.io/image-names";
/// The host of the snapshots. It has the form of a claim, so that one of a later format holds up no other data.
pub const HOST: &str = "kube-system/sampan-images";
/// What they have in place of a volume's name. No PersistentVolume can have it.
pub const VOLUME: &str = "sampan:images";
const ID_LENGTH: usize = 16;

/// What backups read of the record of an import. The crate `images`, which writes it, is in a layer of its own.
#[derive(Debug, Clone, Default, Serialize, Deserialize)]
#[serde(default)]
pub struct ImportedImage {
    pub metadata: ObjectMeta,
    /// In its canonical form.
    pub image: String,
    pub architectures: BTreeMap<String, ImageVersion>,
}

sampan_types::custom_resource!(
    ImportedImage,
    "images.sampan.io",
    "importedimages",
    ClusterResourceScope
);
impl sampan_client::Resource for ImportedImage {}

/// An import's content for one architecture.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub struct ImageVersion {
    /// The server that stores the blobs.
    pub node: String,
    pub manifest: Manifest,
}

impl ImageVersion {
    /// Names it in the tags of snapshots: the start of its manifest's digest.
    pub fn id(&self) -> String {
        let digest = &self.manifest.descriptor.digest;
        let digits = digest.trim_start_matches("sha256:").chars();
        digits.take(ID_LENGTH).collect()
    }
}

/// A version that a workload needs.
#[derive(Debug, Clone)]
pub struct UsedImage {
    pub name: String,
    pub version: ImageVersion,
}

/// Whether backups hold images.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub enum ImageChoice {
    #[default]
    Included,
    LeftOut,
    /// Version 0.8 has set the repository up, whose owner may expect no uploads of this size.
    Undecided,
}

/// How the last upload of images went.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub struct ImageStatus {
    #[serde(flatten)]
    pub status: Status,
    /// The time of the cluster's backup that it has followed.
    pub served: Option<Timestamp>,
    /// The IDs of the versions in use that have a snapshot.
    pub stored: BTreeSet<String>,
}

/// What brings an image back. Of two architectures, the greater counts.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum ImageCoverage {
    Covered,
    /// Its upload follows the cluster's next backup, or has not finished.
    Pending,
    /// The owner has chosen that nothing does.
    LeftOut,
    /// Nothing, until the owner includes it.
    AwaitsOwner,
}

impl ImageCoverage {
    /// One line for the owner. `None` if it is covered.
    pub fn describe(self, image: &str) -> Option<String> {
        let include = command!("sampan backup setup --images=true");
        let reason = match self {
            Self::Covered => return None,
            Self::Pending => format!("`{}` uploads it", command!("sampan backup now")),
            Self::LeftOut => "you have left images out".to_owned(),
            Self::AwaitsOwner => {
                format!("it was built or imported, and `{include}` adds such images")
            }
        };
        let image = Untrusted::new(image);
        Some(format!("image {image} is not backed up: {reason}"))
    }
}

/// What decides the coverage of images.
#[derive(Debug, Clone, Default)]
pub struct ImageFacts {
    pub imports: Vec<ImportedImage>,
    pub choice: ImageChoice,
    /// See [`ImageStatus::stored`].
    pub stored: BTreeSet<String>,
}

impl ImageFacts {
    pub fn coverage(&self, version: &ImageVersion) -> ImageCoverage {
        match self.choice {
            ImageChoice::LeftOut => ImageCoverage::LeftOut,
            ImageChoice::Undecided => ImageCoverage::AwaitsOwner,
            ImageChoice::Included if self.stored.contains(&version.id()) => ImageCoverage::Covered,
            ImageChoice::Included => ImageCoverage::Pending,
        }
    }

    /// That of each of these images, by its name.
    pub fn coverage_by_name(&self, used: &[UsedImage]) -> BTreeMap<String, ImageCoverage> {
        let mut all = BTreeMap::new();
        for image in used {
            let coverage = self.coverage(&image.version);
            let greatest = all.entry(image.name.clone()).or_insert(coverage);
            *greatest = coverage.max(*greatest);
        }
        all
    }
}

/// The imports that these workloads name, and those that a project's Namespace has recorded.
pub fn used(imports: &[ImportedImage], workloads: &[&Value], namespace: &Value) -> Vec<UsedImage> {
    let named = workloads.iter().flat_map(|workload| names_in(workload));
    let mut names = BTreeSet::from_iter(named.map(canonical));

    let recorded = namespace.annotation(COMPOSE_IMAGE_NAMES);
    names.extend(recorded.unwrap_or_default().lines().map(canonical));
    let versions = namespace.annotation(keys::COMPOSE_IMAGES);
    let versions = versions.unwrap_or_default().lines();
    for (name, digest) in versions.filter_map(|line| line.split_once('=')) {
        names.insert(format!("{}@{digest}", repository(&canonical(name))));
    }

    // An `up` before version 0.9 has recorded only builds, so any tag may be that of a project that is down.
    let is_unknown = recorded.is_none()
        && workloads.is_empty()
        && namespace.annotation(keys::COMPOSE_DIRECTORY).is_some();
    let is_used = |import: &&ImportedImage| {
        names.contains(&import.image) || (is_unknown && !import.image.contains('@'))
    };
    let mut used = Vec::new();
    for import in imports.iter().filter(is_used) {
        used.extend(import.architectures.values().map(|version| UsedImage {
            name: import.image.clone(),
            version: version.clone(),
        }));
    }
    used
}

/// [`used`] for each Namespace among the `objects`, which also have the cluster's workloads and Pods.
pub fn used_by_namespace(
    imports: &[ImportedImage],
    objects: &[Value],
) -> BTreeMap<String, Vec<UsedImage>> {
    let mut workloads = BTreeMap::<&str, Vec<&Value>>::new();
    for object in objects.iter().filter(|object| may_start(object)) {
        let own = workloads.entry(object.namespace()).or_default();
        own.push(object);
    }
    let namespaces = objects
        .iter()
        .filter(|object| object["kind"] == "Namespace");
    let of_namespace = |namespace: &Value| {
        let own = workloads.get(namespace.name()).map(Vec::as_slice);
        let used = used(imports, own.unwrap_or_default(), namespace);
        (namespace.name().to_owned(), used)
    };
    namespaces.map(of_namespace).collect()
}

/// Each version once, by its ID.
pub fn distinct(used: BTreeMap<String, Vec<UsedImage>>) -> BTreeMap<String, UsedImage> {
    let all = used.into_values().flatten();
    all.map(|image| (image.version.id(), image)).collect()
}

/// Whether a container may yet start from the object. A Deployment's ReplicaSets are its history.
fn may_start(object: &Value) -> bool {
    match object.text("kind") {
        "Namespace" => false,
        "ReplicaSet" => object.controller().is_none(),
        "Pod" => !matches!(object.text("status.phase"), "Succeeded" | "Failed"),
        _ => true,
    }
}

/// The images of a workload's containers and volumes.
fn names_in(workload: &Value) -> impl Iterator<Item = &str> {
    let spec = pod_spec(workload);
    let containers = CONTAINER_LISTS.iter().flat_map(|list| spec.list(list));
    let volumes = spec.list("volumes").iter();
    containers
        .filter_map(|container| container["image"].as_str())
        .chain(volumes.filter_map(|volume| volume["image"]["reference"].as_str()))
}

/// The IDs of the versions that the cluster's backups among these snapshots need.
pub fn needed_by(snapshots: &[Snapshot]) -> BTreeSet<&str> {
    let backups = snapshots.iter().filter(|snapshot| snapshot.host == CLUSTER);
    let ids = backups.flat_map(|backup| &backup.images);
    ids.map(String::as_str).collect()
}

/// The IDs of the cluster's own snapshots of images that no backup needs, not even one of another branch.
pub fn expired(listing: &Listing, cluster: &str) -> Vec<String> {
    if listing.unreadable.check_for(CLUSTER, "").is_err() {
        return Vec::new();
    }
    let needed = needed_by(&listing.snapshots);
    let expired = listing.images.iter().filter(|snapshot| {
        snapshot.is_owned_by(cluster) && !needed.contains(snapshot.run.as_str())
    });
    expired.map(|snapshot| snapshot.id.clone()).collect()
}

impl Snapshot {
    /// Whether it holds a version of an image, whose ID is then its run.
    pub fn is_of_image(&self) -> bool {
        self.volume == VOLUME
    }
}
