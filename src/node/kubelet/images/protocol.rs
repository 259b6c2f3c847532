//! What kubelets and servers say to each other about images. See `docs/decisions/0205-image-sharing.md`.

use std::collections::BTreeSet;
use std::sync::Arc;

use futures_util::future::BoxFuture;
use http_body_util::{BodyExt as _, Limited};
use k8s_openapi::api::core::v1::{Pod, Secret};
use sampan_client::Error;
use sampan_client::Resource as _;
use sampan_cri::import::reference::{canonical, repository};
use sampan_cri::import::{Image, Manifest, oci};
use sampan_net::Body;
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};

use crate::pod;

/// On a server: answers an [`ImageQuery`].
pub const BROKER_PATH: &str = "/sampan/v1/images";
/// On a kubelet: lists its [`CachedImage`]s.
pub const INVENTORY_PATH: &str = "/images";
/// On a kubelet: takes a name, and returns an [`Offer`] or null.
pub const OFFER_PATH: &str = "/images/offer";
/// On a kubelet, followed by a digest. With `?offset=`, a response of 206 lacks that many bytes at the start.
pub const BLOBS_PATH: &str = "/images/blobs";
/// On a kubelet: takes a [`TicketRequest`], and returns a [`TicketResponse`].
pub const TICKET_PATH: &str = "/images/ticket";
/// On a kubelet, followed by a ticket and a digest: like [`BLOBS_PATH`], with the ticket as the only credential.
pub const TICKETED_BLOBS_PATH: &str = "/images/ticketed/blobs";
/// On a kubelet, followed by a ticket: returns the [`DownloadState`] of its image, or null.
pub const TICKETED_STATE_PATH: &str = "/images/ticketed/state";
/// On a kubelet: carries out a [`StandbyRequest`].
pub const STANDBY_PATH: &str = "/images/standby";
/// In a server's agent directory: the blobs of `sampan image import`, named by their digests.
pub const IMPORTS_DIRECTORY: &str = "image-imports.v1";

pub(super) const MAX_MESSAGE_BYTES: usize = 4 << 20;

/// Sends a query to a server, as this node.
pub type Broker = Arc<dyn Fn(ImageQuery) -> BoxFuture<'static, Result<Body, Error>> + Send + Sync>;

/// A node asks on behalf of a Pod, which decides what it may get.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub struct ImageQuery {
    pub namespace: String,
    pub pod: String,
    pub image: String,
    pub subject: QuerySubject,
}

#[derive(Debug, Clone, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub enum QuerySubject {
    Resolution,
    Offers,
    Blob {
        node: String,
        digest: String,
    },
    /// The rest of a blob. It is a subject of its own, because older servers would ignore a new field.
    BlobFrom {
        node: String,
        digest: String,
        offset: u64,
    },
    /// Returns [`SitePeers`].
    SitePeers,
    /// Returns the [`ImageDetails`](super::inspect::ImageDetails) of an import, or null. It needs no Pod.
    ImportDetails,
    /// Returns [`RetainedImages`]. It needs neither Pod nor image.
    RetainedImages,
}

impl ImageQuery {
    pub(super) fn new(pod: &Pod, image: &str, subject: QuerySubject) -> Self {
        Self {
            namespace: pod::namespace(pod).to_owned(),
            pod: pod::name(pod).to_owned(),
            image: canonical(image),
            subject,
        }
    }

    pub fn to_path(&self) -> String {
        let json = serde_json::to_vec(self).unwrap_or_default();
        format!(
            "{BROKER_PATH}?query={}",
            String::from_iter(form_urlencoded::byte_serialize(&json))
        )
    }

    pub fn parse(query: &str) -> Option<Self> {
        let (_, json) = form_urlencoded::parse(query.as_bytes()).find(|(key, _)| key == "query")?;
        serde_json::from_str(&json).ok()
    }
}

/// What the cluster has recorded about a Pod's image.
#[derive(Debug, Clone, Default, Serialize, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub struct Resolution {
    /// The import for the node's architecture.
    pub imported: Option<Manifest>,
    pub imported_architectures: Vec<String>,
    /// The image ID that the Pod's workload last ran.
    pub last_run: Option<String>,
    /// The Pod is part of a restart whose old Pods all serve, so an image that it always pulls must come from the registry.
    pub awaits_registry: bool,
}

/// The images that neither expire nor give way to a standby image.
#[derive(Debug, Default, PartialEq, Serialize, Deserialize)]
pub struct RetainedImages {
    /// Those that a workload or a Compose project names.
    pub current: HashedNames,
    /// Those that a rollback would need.
    pub previous: HashedNames,
}

/// A set of image names in which a node can look up its own, but which does not list what other nodes run.
#[derive(Debug, Default, PartialEq, Serialize, Deserialize)]
pub struct HashedNames(BTreeSet<String>);

impl HashedNames {
    pub fn insert(&mut self, name: &str) {
        self.0.insert(Self::hash(name));
    }

    pub fn contains(&self, name: &str) -> bool {
        self.0.contains(&Self::hash(name))
    }

    /// 64 bits suffice: a collision only keeps an image.
    fn hash(name: &str) -> String {
        let digest = oci::digest(canonical(name).as_bytes());
        digest[digest.len() - 16..].to_owned()
    }
}

/// The UIDs of the pull secrets that give access to an image; `None` if it needs none.
#[derive(Debug, Clone, Default, Serialize, Deserialize)]
pub struct Access(pub Option<BTreeSet<String>>);

impl Access {
    pub fn allows(&self, secrets: &BTreeSet<String>) -> bool {
        self.0
            .as_ref()
            .is_none_or(|known| !known.is_disjoint(secrets))
    }
}

/// An image whose blobs a node can supply.
#[derive(Debug, Clone, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct Offer {
    pub image: Image,
    pub cached: CachedImage,
    /// The Unix time at which the node gave the image its name.
    pub named_at: i64,
    /// The server sets this and the following fields, whatever the node has said.
    pub node: String,
    /// Whether the name may be taken from this offer too, and not only the bytes.
    pub is_from_server: bool,
    /// Whether the relayed blobs would pass the uplink of a site. Such an offer is for when no registry serves.
    #[serde(default)]
    pub crosses_uplink: bool,
}

/// The other nodes of the caller's site that respond to the server. Empty at the site of the server.
#[derive(Debug, Clone, Default, Serialize, Deserialize)]
pub struct SitePeers {
    /// The CAs of the peers' certificates, as PEM.
    pub authorities: String,
    pub peers: Vec<SitePeer>,
}

#[derive(Debug, Clone, Serialize, Deserialize)]
pub struct SitePeer {
    pub node: String,
    /// `https://host:port` of its kubelet.
    pub url: String,
    pub offer: Option<Offer>,
    /// Opens the blobs of the offer, and the state of the peer's download. `None` if it has neither.
    pub ticket: Option<String>,
}

/// Asks a node to serve blobs to a peer, which the server has authorized.
#[derive(Debug, Serialize, Deserialize)]
pub struct TicketRequest {
    pub image: String,
    pub digests: BTreeSet<String>,
}

#[derive(Debug, Default, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct TicketResponse {
    pub ticket: Option<String>,
    pub has_blobs: bool,
}

/// How far a node is with getting an image.
#[derive(Debug, Clone, Copy, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct DownloadState {
    /// It has not yet decided to use the uplink itself.
    pub is_waiting: bool,
    pub stored_bytes: u64,
}

#[derive(Debug, Clone, Default, Serialize, Deserialize)]
#[serde(default)]
pub struct CachedImage {
    /// Its tags, its digests and its ID.
    pub names: Vec<String>,
    pub size: u64,
    pub access: Access,
}

/// One version of an image.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct ImageVersion {
    pub name: String,
    /// An ID that the image with this name must have.
    pub id: Option<String>,
}

impl ImageVersion {
    /// `id` is from a container's status. An agent may have written that, so it can select only within the image's repository.
    pub fn new(image: &str, id: Option<&str>) -> Self {
        let name = canonical(image);
        match id.filter(|_| !name.contains('@')) {
            Some(id) if is_digest_of(id, &name) => Self {
                name: id.to_owned(),
                id: None,
            },
            id => Self {
                name,
                id: id.map(str::to_owned),
            },
        }
    }

    pub fn matches(&self, image: &CachedImage) -> bool {
        self.id
            .iter()
            .chain([&self.name])
            .all(|name| image.names.contains(name))
    }
}

/// Whether `reference` names a digest in the repository of the canonical name `image`.
pub fn is_digest_of(reference: &str, image: &str) -> bool {
    reference
        .split_once('@')
        .is_some_and(|(name, _)| name == repository(image))
}

/// Asks a node to fetch the image of a Pod that runs elsewhere.
#[derive(Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct StandbyRequest {
    /// Only its name and namespace.
    #[serde(deserialize_with = "Pod::from_field")]
    pub pod: Pod,
    pub version: ImageVersion,
    pub size: u64,
    /// A registry may have a stranger's image under the name of one that was built at home.
    pub is_from_registry: bool,
    /// Only the nodes of servers get the Pod's pull secrets.
    pub secrets: Vec<Secret>,
}

pub async fn decode<T: DeserializeOwned>(body: Body) -> Result<T, Error> {
    let body = Limited::new(body, MAX_MESSAGE_BYTES)
        .boxed_unsync()
        .collect()
        .await;
    let bytes = body
        .map_err(|error| Error::Unreachable(error.to_string()))?
        .to_bytes();
    serde_json::from_slice(&bytes).map_err(|error| Error::Malformed(error.to_string()))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_reported_id_selects_nothing_outside_the_images_repository() {
        let selects = |id, names: [&str; 2]| {
            let cached = CachedImage {
                names: names.map(str::to_owned).into(),
                ..CachedImage::default()
            };
            ImageVersion::new("r.test:5000/app", Some(id)).matches(&cached)
        };
        let (tag, digest, other) = (
            "r.test:5000/app:latest",
            "r.test:5000/app@sha256:1",
            "r.test:5000/other@sha256:1",
        );
        assert!(selects(digest, [digest, "sha256:a"]));
        assert!(selects("sha256:a", [tag, "sha256:a"]));
        assert!(!selects(digest, [tag, "sha256:a"]));
        assert!(!selects("sha256:b", [tag, "sha256:a"]));
        assert!(!selects(other, [other, "sha256:a"]));
        assert!(!selects("sha256:a", [other, "sha256:a"]));
    }
}
