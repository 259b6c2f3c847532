//! Answers the image queries of nodes, and relays blobs between them. Every server runs it.

use std::cmp::Reverse;
use std::sync::Arc;
use std::time::Duration;

use axum::extract::{RawQuery, State};
use axum::response::{IntoResponse as _, Response};
use axum::{Extension, Router};
use futures_util::future::join_all;
use k8s_openapi::api::core::v1::{Node, Pod};
use sampan_api::{Reason, Status, UserInfo};
use sampan_client::pod::node_of;
use sampan_client::site::{self, Relation};
use sampan_client::{Client, Error, ListParams, nodes};
use sampan_cri::import::reference::canonical;
use sampan_cri::import::{Image, oci};
use sampan_kubelet::images::inspect::{ConfigBlob, ImageDetails};
use sampan_kubelet::images::protocol::{
    self, BROKER_PATH, CachedImage, ImageQuery, OFFER_PATH, Offer, QuerySubject, Resolution,
    SitePeer, SitePeers, TICKET_PATH, TicketRequest, TicketResponse, is_digest_of,
};
use sampan_kubelet::pod;
use sampan_net::{Body, WriteDeadline, full};
use serde_json::json;

use crate::kubelets::{self, Kubelets};
use crate::resources::{ImportedContent, WorkloadImage};
use crate::{retention, workload};

/// Bounds the cost of a pull in a large cluster.
const MAX_PEERS: usize = 8;
/// A large layer takes longer than the minute that the API server gives other responses. The node resumes after this.
const RESPONSE_TIMEOUT: Duration = Duration::from_secs(3600);
/// Shorter than a kubelet waits for the list of offers.
const OFFER_TIMEOUT: Duration = Duration::from_secs(2);
/// For each of two calls through an uplink that a download may be filling.
const SITE_PEER_TIMEOUT: Duration = Duration::from_secs(8);

#[derive(Clone)]
pub struct ImageBroker {
    pub client: Client,
    pub kubelets: Kubelets,
}

/// A query that the node may make.
struct Admitted {
    pod: Pod,
    image: String,
    import: Option<ImportedContent>,
}

impl ImageBroker {
    /// To be served behind authentication and authorization.
    pub fn router(self) -> Router {
        Router::new()
            .route(BROKER_PATH, axum::routing::get(serve))
            .with_state(self)
    }

    /// `node` is the authenticated caller.
    pub async fn respond(&self, node: &str, query: ImageQuery) -> Result<Body, Error> {
        let (pod, mut record) = if matches!(
            query.subject,
            QuerySubject::ImportDetails | QuerySubject::RetainedImages
        ) {
            Default::default()
        } else {
            self.authorize(node, &query).await?
        };
        let (client, image) = (&self.client, query.image);

        let mut imports = workload::import_of(client, &image).await?.architectures;
        let imported_architectures = Vec::from_iter(imports.keys().cloned());
        let import = match imports.is_empty() {
            true => None,
            false => imports.remove(kubelets::architecture(&client.get(None, node).await?)),
        };

        let response = match query.subject {
            QuerySubject::Resolution => {
                let last_run = record
                    .last_runs
                    .remove(&workload::run_key(&pod, &image))
                    .map(|run| run.id);
                json!(Resolution {
                    imported: import.map(|content| content.manifest),
                    imported_architectures,
                    last_run,
                    awaits_registry: crate::restart::can_wait(client, &pod)
                        .await
                        .unwrap_or_default(),
                })
            }
            QuerySubject::ImportDetails => json!(self.details(import).await?),
            QuerySubject::RetainedImages => {
                json!(Box::pin(retention::retained_images(client)).await?)
            }
            QuerySubject::Offers => {
                json!(self.offers(node, &Admitted { pod, image, import }).await?)
            }
            QuerySubject::SitePeers => {
                json!(
                    self.site_peers(node, &Admitted { pod, image, import })
                        .await?
                )
            }
            QuerySubject::Blob { node, digest } => {
                let query = Admitted { pod, image, import };
                return self.blob(&node, &digest, 0, &query).await;
            }
            QuerySubject::BlobFrom {
                node,
                digest,
                offset,
            } => {
                let query = Admitted { pod, image, import };
                return self.blob(&node, &digest, offset, &query).await;
            }
        };
        Ok(full(response.to_string()))
    }

    /// The query's Pod and its record, if the node may fetch the image for it.
    async fn authorize(
        &self,
        node: &str,
        query: &ImageQuery,
    ) -> Result<(Pod, WorkloadImage), Error> {
        let pod: Pod = self
            .client
            .get_opt(Some(&query.namespace), &query.pod)
            .await?
            .ok_or_else(forbidden)?;
        let record = workload::record(&self.client, &pod).await?;
        if !may_fetch(node, &pod, &record, &query.image) {
            return Err(forbidden());
        }
        Ok((pod, record))
    }

    /// What any node may know of an import: neither its files nor its environment.
    async fn details(
        &self,
        import: Option<ImportedContent>,
    ) -> Result<Option<ImageDetails>, Error> {
        let Some(import) = import else {
            return Ok(None);
        };
        let id = &import.manifest.config.digest;
        if !oci::is_digest(id) {
            return Err(forbidden());
        }
        let blob = self.kubelets.blob(&import.node, id, 0).await?;
        let config: ConfigBlob = protocol::decode(blob).await?;
        Ok(Some(config.into_details(id)))
    }

    /// The nodes whose blobs this server can relay. No agent uploads through its uplink.
    async fn offers(&self, caller: &str, query: &Admitted) -> Result<Vec<Offer>, Error> {
        let all: Vec<Node> = self.client.list(None, &ListParams::default()).await?;
        let by_name = |name: &str| all.iter().find(|node| nodes::name(node) == name);
        let caller = by_name(caller).ok_or_else(forbidden)?;
        let own = self.kubelets.relay.own_node().and_then(by_name);

        let is_importer = |node: &Node| {
            query
                .import
                .as_ref()
                .is_some_and(|content| content.node == nodes::name(node))
        };
        let is_server = |node: &Node| (self.kubelets.is_server)(nodes::name(node));
        let is_source = |node: &&Node| {
            let may_upload = is_server(node) || !crosses_uplink(node, own, caller);
            nodes::is_ready(node) && (is_importer(node) || (is_peer(node, caller) && may_upload))
        };
        let mut peers = Vec::from_iter(all.iter().filter(is_source));
        peers.sort_by_cached_key(|node| {
            Reverse((
                is_importer(node),
                is_server(node),
                reports(node, &query.image),
            ))
        });
        peers.truncate(MAX_PEERS);

        let calls = Vec::from_iter(
            peers
                .iter()
                .map(|node| self.offer(nodes::name(node), query, OFFER_TIMEOUT)),
        );
        let mut offers = Vec::new();
        for (offer, peer) in join_all(calls).await.into_iter().zip(peers) {
            offers.extend(offer.map(|offer| Offer {
                crosses_uplink: crosses_uplink(peer, own, caller),
                ..offer
            }));
        }
        offers.sort_by_key(|offer| (Reverse(offer.named_at), offer.crosses_uplink));
        Ok(offers)
    }

    /// The nodes from which the caller can copy without this server. At the server's own site, the relay costs no uplink.
    async fn site_peers(&self, caller: &str, query: &Admitted) -> Result<SitePeers, Error> {
        let caller: Node = self.client.get(None, caller).await?;
        if let Some(own) = self.kubelets.relay.own_node() {
            let own: Node = self.client.get(None, own).await?;
            if site::relation(&caller, &own) != Relation::Different {
                return Ok(SitePeers::default());
            }
        }

        let mut near: Vec<Node> = self.client.list(None, &ListParams::default()).await?;
        near.retain(|node| {
            let is_near = site::relation(node, &caller) == Relation::Same;
            is_near && is_peer(node, &caller) && nodes::is_ready(node)
        });
        // Every node of a large site asks the same first peers, and so finds the same download.
        near.sort_by_cached_key(|node| {
            (!reports(node, &query.image), nodes::name(node).to_owned())
        });
        near.truncate(MAX_PEERS);

        let calls = Vec::from_iter(
            near.iter()
                .map(|node| self.site_peer(nodes::name(node), query)),
        );
        let mut peers = Vec::from_iter(join_all(calls).await.into_iter().flatten());
        if peers.is_empty() {
            return Ok(SitePeers::default());
        }
        peers.sort_by_key(|peer| Reverse(peer.offer.as_ref().map(|offer| offer.named_at)));
        Ok(SitePeers {
            authorities: self.kubelets.relay.kubelet_authorities(),
            peers,
        })
    }

    /// `None` if the peer does not respond, or is too old for tickets.
    async fn site_peer(&self, peer: &str, query: &Admitted) -> Option<SitePeer> {
        let offer = self.offer(peer, query, SITE_PEER_TIMEOUT).await;
        let blobs = offer.iter().flat_map(|offer| offer.image.blobs());
        let request = json!(TicketRequest {
            image: query.image.clone(),
            digests: blobs.map(|blob| blob.digest.clone()).collect(),
        });
        let response = self
            .kubelets
            .call(peer, TICKET_PATH, Some(request), SITE_PEER_TIMEOUT);
        let TicketResponse { ticket, has_blobs } = response.await.ok()?;
        Some(SitePeer {
            node: peer.to_owned(),
            url: self.kubelets.relay.kubelet_url(peer).ok()?,
            offer: offer.filter(|_| has_blobs),
            ticket,
        })
    }

    /// What the Pod may get from this peer.
    async fn offer(&self, peer: &str, query: &Admitted, timeout: Duration) -> Option<Offer> {
        let (node, name) = (peer.to_owned(), query.image.clone());
        if let Some(ImportedContent { manifest, .. }) = query.import.clone() {
            let image = Image {
                name,
                target: manifest.descriptor.clone(),
                indexes: Vec::new(),
                manifest,
            };
            return Some(Offer {
                image,
                cached: CachedImage::default(),
                named_at: 0,
                node,
                is_from_server: true,
                crosses_uplink: false,
            });
        }

        let offer = self
            .kubelets
            .call::<Option<Offer>>(peer, OFFER_PATH, Some(json!(name)), timeout)
            .await
            .ok()??;
        let secrets = workload::pull_secret_uids(&self.client, &query.pod).await;
        (offer.image.name == name && offer.cached.access.allows(&secrets)).then(|| Offer {
            node,
            is_from_server: (self.kubelets.is_server)(peer),
            crosses_uplink: false,
            ..offer
        })
    }

    /// Knowing a digest is not enough: the peer that has the blob must list it as a part of the image.
    async fn blob(
        &self,
        peer: &str,
        digest: &str,
        offset: u64,
        query: &Admitted,
    ) -> Result<Body, Error> {
        let offer = self
            .offer(peer, query, OFFER_TIMEOUT)
            .await
            .ok_or_else(forbidden)?;
        if !oci::is_digest(digest) || !offer.image.blobs().iter().any(|blob| blob.digest == digest)
        {
            return Err(forbidden());
        }
        self.kubelets.blob(peer, digest, offset).await
    }
}

fn is_peer(node: &Node, caller: &Node) -> bool {
    nodes::name(node) != nodes::name(caller)
        && kubelets::architecture(node) == kubelets::architecture(caller)
}

fn reports(node: &Node, image: &String) -> bool {
    let reported = kubelets::reported_images(node);
    reported.iter().any(|cached| cached.names.contains(image))
}

/// Whether a blob would leave a site on its way from `peer` through this server to `caller`. `own` is the server's Node.
fn crosses_uplink(peer: &Node, own: Option<&Node>, caller: &Node) -> bool {
    let is_apart = |node: &Node| match own {
        Some(own) => site::relation(node, own) == Relation::Different,
        None => site::is_remote(node),
    };
    is_apart(peer) || is_apart(caller) || site::relation(peer, caller) == Relation::Different
}

/// Mirror Pods grant nothing, because a node creates those itself.
fn may_fetch(node: &str, pod: &Pod, record: &WorkloadImage, image: &str) -> bool {
    let ephemeral = pod::spec(pod)
        .ephemeral_containers
        .iter()
        .flatten()
        .filter_map(|one| one.image.as_deref().map(canonical));
    let mut names = workload::images(pod)
        .into_iter()
        .map(|one| one.name)
        .chain(ephemeral);
    !node.is_empty()
        && !pod::is_mirror(pod)
        && (node_of(pod) == node || record.standby_nodes.contains(node))
        && names.any(|name| name == image || is_digest_of(image, &name))
}

fn forbidden() -> Error {
    Status::new(Reason::Forbidden, "the image is not offered to this node").into()
}

async fn serve(
    State(broker): State<ImageBroker>,
    Extension(user): Extension<Arc<UserInfo>>,
    RawQuery(query): RawQuery,
) -> Response {
    let result = match (
        query.as_deref().and_then(ImageQuery::parse),
        user.node_name(),
    ) {
        (Some(query), Some(node)) => broker.respond(node, query).await,
        (Some(_), None) => Err(forbidden()),
        (None, _) => {
            Err(Status::bad_request("the parameter `query` is missing or malformed").into())
        }
    };
    // The API server's filters turn a Status among the extensions into the response.
    match result {
        Ok(body) => {
            let deadline = WriteDeadline(tokio::time::Instant::now() + RESPONSE_TIMEOUT);
            (Extension(deadline), axum::body::Body::new(body)).into_response()
        }
        Err(Error::Api(status)) => Extension(status).into_response(),
        Err(error) => Extension(Status::internal(error)).into_response(),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_relay_crosses_an_uplink_unless_all_three_are_at_one_site() -> serde_json::Result<()> {
        let node = |name: &str, site: Option<&str>| {
            let annotations = site.map(|site| json!({sampan_api::site::ANNOTATION: site}));
            serde_json::from_value::<Node>(
                json!({"metadata": {"name": name, "annotations": annotations}}),
            )
        };
        let (home, shed) = (Some("home"), Some("shed"));
        let server = node("server", home)?;
        for (peer_site, caller_site, expected) in [
            (home, home, false),
            (None, home, false),
            (home, shed, true),
            (shed, home, true),
            (shed, shed, true),
        ] {
            let crosses = crosses_uplink(
                &node("peer", peer_site)?,
                Some(&server),
                &node("caller", caller_site)?,
            );
            assert_eq!(crosses, expected, "{peer_site:?} {caller_site:?}");
        }
        Ok(())
    }

    #[test]
    fn a_node_gets_only_the_images_of_pods_that_are_meant_for_it() -> serde_json::Result<()> {
        let spec = json!({"nodeName": "own", "containers": [{"name": "c", "image": "r.test/app"}]});
        let mut pod: Pod = serde_json::from_value(json!({"spec": spec}))?;
        let record = WorkloadImage {
            standby_nodes: ["standby".to_owned()].into(),
            ..WorkloadImage::default()
        };
        for (node, image, expected) in [
            ("own", "r.test/app:latest", true),
            ("standby", "r.test/app@sha256:1", true),
            ("other", "r.test/app:latest", false),
            ("own", "r.test/app:2", false),
            ("own", "r.test/secret@sha256:1", false),
            ("own", "sha256:1", false),
        ] {
            assert_eq!(
                may_fetch(node, &pod, &record, image),
                expected,
                "{node} {image}"
            );
        }

        pod.metadata.annotations =
            Some([("kubernetes.io/config.mirror".to_owned(), "1".to_owned())].into());
        assert!(!may_fetch("own", &pod, &record, "r.test/app:latest"));
        Ok(())
    }
}
