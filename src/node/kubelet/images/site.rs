//! Copies images directly between the nodes of a remote site, so that each crosses the uplink once.
//!
//! A server still decides who gets what: it asks the peer for a ticket, and passes that to the node. See
//! `docs/decisions/0385-resumable-transfers.md`.

use std::io;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use futures_util::future::BoxFuture;
use http::{Request, Response, StatusCode};
use http_body_util::BodyExt as _;
use k8s_openapi::api::core::v1::Pod;
use sampan_net::{Body, BoxedIo, ClientConfig, ClientTls, Dialer, HttpClient, TcpDialer, Trust};
use sampan_util::Backoff;
use sampan_util::lru::TtlCache;
use tokio::time::{Instant, sleep, timeout, timeout_at};

use super::Puller;
use super::download::{BlobSource, Download};
use super::protocol::{
    self, DownloadState, ImageQuery, Offer, QuerySubject, SitePeer, SitePeers, TICKETED_BLOBS_PATH,
    TICKETED_STATE_PATH, TicketRequest, TicketResponse,
};
use super::sharing::SharingError;

pub(super) const MAX_TICKETS: usize = 256;
const TICKET_TTL: Duration = Duration::from_secs(3600);
/// The peer is polled directly, which costs no uplink.
const POLL_INTERVAL: Duration = Duration::from_secs(1);
const POLL_TIMEOUT: Duration = Duration::from_secs(5);
const QUERY_RETRY: Backoff = Backoff::new(Duration::from_secs(1), Duration::from_secs(30));
/// Six retries cover the minute that a peer may need to reconnect after an outage.
const MAX_QUERY_RETRIES: u32 = 6;
/// For a peer whose download gains nothing. A pull at 64 kbit/s reports progress every 131 s.
const PEER_STALL_TIMEOUT: Duration = Duration::from_secs(180);
/// Bounds the delay that a peer can cause by making up progress.
const MAX_WAIT: Duration = Duration::from_secs(3600);

/// What each ticket grants.
pub(super) type Tickets = TtlCache<String, Arc<TicketRequest>>;

/// What a download is for.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Origin {
    Import,
    Registry,
}

impl Puller {
    pub(crate) async fn issue_ticket(&self, request: TicketRequest) -> TicketResponse {
        if !self.shares() {
            return TicketResponse::default();
        }
        let has_blob = |digest: &String| self.blob_file(digest).is_some();
        let has_blobs = !request.digests.is_empty() && request.digests.iter().all(has_blob);
        if !has_blobs && self.download_state(&request.image).await.is_none() {
            return TicketResponse::default();
        }

        let ticket = format!("{:032x}", rand::random::<u128>());
        self.tickets
            .insert(ticket.clone(), Arc::new(request), TICKET_TTL);
        TicketResponse {
            ticket: Some(ticket),
            has_blobs,
        }
    }

    pub(crate) fn granted_by(&self, ticket: &str) -> Option<Arc<TicketRequest>> {
        self.tickets.get(&ticket.to_owned())
    }

    /// Copies the image's blobs from a node of this site, and first waits for one that is downloading them. Returns
    /// whether it did; otherwise the download goes on through the uplink.
    pub(super) async fn copy_from_site(
        &self,
        pod: &Pod,
        download: &Download,
        origin: Origin,
    ) -> bool {
        let is_copied = self.shares() && self.wait_and_copy(pod, download, origin).await;
        download.is_waiting.store(false, Ordering::Relaxed);
        is_copied
    }

    async fn wait_and_copy(&self, pod: &Pod, download: &Download, origin: Origin) -> bool {
        let deadline = Instant::now() + MAX_WAIT;
        let mut awaited = None::<String>;
        while let Some(site) = self
            .site_peers(pod, &download.image, awaited.as_deref())
            .await
        {
            if self.copy_from_peers(&site, download, origin).await {
                return true;
            }
            let Some(ahead) = self.peer_ahead(&site, &download.image, origin).await else {
                break;
            };
            let has_ended = timeout_at(deadline, ahead.wait_for_end(&self.settings.node_name));
            if has_ended.await != Ok(true) {
                break;
            }
            awaited = Some(ahead.peer.node.clone());
        }
        false
    }

    /// After a wait, it is worth waiting also for the uplink, and for the `awaited` peer to reach the server again.
    async fn site_peers(&self, pod: &Pod, image: &str, awaited: Option<&str>) -> Option<SitePeers> {
        let mut failures = 0;
        loop {
            let query = ImageQuery::new(pod, image, QuerySubject::SitePeers);
            let site = self.query::<SitePeers>(query).await.ok();
            let mut peers = site.iter().flat_map(|site| &site.peers);
            let is_complete = awaited.is_none_or(|name| peers.any(|peer| peer.node == name));
            if is_complete || failures == MAX_QUERY_RETRIES {
                return site;
            }
            sleep(QUERY_RETRY.delay(failures)).await;
            failures += 1;
        }
    }

    async fn copy_from_peers(&self, site: &SitePeers, download: &Download, origin: Origin) -> bool {
        for peer in &site.peers {
            let Some(offer) = &peer.offer else {
                continue;
            };
            if !self.wants(offer, origin).await {
                continue;
            }

            let (image, node) = (&download.image, &peer.node);
            let source = PeerSource { site, peer };
            match self
                .copy_blobs(&download.transfer, &offer.image, &source)
                .await
            {
                Ok(()) => {
                    tracing::info!(image, node, "copied an image's layers within the site");
                    return true;
                }
                Err(error) => {
                    tracing::warn!(image, node, %error, "cannot copy an image within the site")
                }
            }
        }
        false
    }

    async fn wants(&self, offer: &Offer, origin: Origin) -> bool {
        origin == Origin::Import || self.is_newer(offer).await
    }

    /// The peer whose download this node should wait for.
    async fn peer_ahead<'a>(
        &self,
        site: &'a SitePeers,
        image: &str,
        origin: Origin,
    ) -> Option<PeerSource<'a>> {
        // Most pulls of a cached image download nothing, and no peer offers what a node's own login has pulled.
        let is_worthwhile = !site.peers.is_empty()
            && (origin == Origin::Import
                || (self.node_logins(image).is_empty()
                    && matches!(self.inspect(image).await, Ok(None))));
        if !is_worthwhile {
            return None;
        }

        let mut waiting = None;
        for peer in &site.peers {
            let source = PeerSource { site, peer };
            match source.state_if_ahead(&self.settings.node_name).await {
                Some(state) if !state.is_waiting => return Some(source),
                Some(_) => waiting = waiting.or(Some(source)),
                None => {}
            }
        }
        waiting
    }
}

/// Among nodes that begin together, the one with the lowest name uses the uplink.
fn goes_first(peer: &str, state: DownloadState, own_name: &str) -> bool {
    !state.is_waiting || peer < own_name
}

struct PeerSource<'a> {
    site: &'a SitePeers,
    peer: &'a SitePeer,
}

impl PeerSource<'_> {
    /// Requests `PATH/TICKET` with the suffix.
    async fn get(&self, path: &str, suffix: &str) -> Result<Response<Body>, sampan_net::BoxError> {
        let ticket = self
            .peer
            .ticket
            .as_deref()
            .ok_or("it has issued no ticket")?;
        let config = ClientConfig {
            tls: ClientTls {
                trust: Trust::Authorities(self.site.authorities.clone()),
                identity: None,
            },
            dialer: Arc::new(NodeDialer(self.peer.node.clone())),
            http2: false,
        };
        let client = HttpClient::new(&config)?;
        let url = format!("{}{path}/{ticket}{suffix}", self.peer.url);
        let request = Request::get(url).body(sampan_net::empty())?;
        let response = client.send(request).await?;
        Ok(response.map(|body| body.map_err(Into::into).boxed_unsync()))
    }

    /// `None` also if the peer cannot be reached, as behind a firewall: its image would then be of no use.
    async fn state_if_ahead(&self, own_name: &str) -> Option<DownloadState> {
        let state = async {
            let response = self.get(TICKETED_STATE_PATH, "").await.ok()?;
            protocol::decode::<Option<DownloadState>>(response.into_body())
                .await
                .ok()?
        };
        let state = timeout(POLL_TIMEOUT, state).await.ok()??;
        goes_first(&self.peer.node, state, own_name).then_some(state)
    }

    /// Returns false if the peer's download stalls instead. One that is waiting itself has its own timeout.
    async fn wait_for_end(&self, own_name: &str) -> bool {
        let mut most_bytes = 0;
        let mut progressed_at = Instant::now();
        while progressed_at.elapsed() < PEER_STALL_TIMEOUT {
            sleep(POLL_INTERVAL).await;
            let Some(state) = self.state_if_ahead(own_name).await else {
                return true;
            };
            if state.is_waiting || state.stored_bytes > most_bytes {
                most_bytes = state.stored_bytes;
                progressed_at = Instant::now();
            }
        }
        false
    }
}

impl BlobSource for PeerSource<'_> {
    async fn open(&self, digest: &str, offset: u64) -> Result<Body, SharingError> {
        let suffix = format!("/{digest}?offset={offset}");
        let response = self.get(TICKETED_BLOBS_PATH, &suffix).await;
        let response = response.map_err(|error| SharingError::Peer(error.to_string()))?;
        match (response.status(), offset) {
            (StatusCode::OK, 0) | (StatusCode::PARTIAL_CONTENT, _) => Ok(response.into_body()),
            (code, _) => Err(SharingError::Peer(format!("it responded with {code}"))),
        }
    }
}

/// Verifies a kubelet by its node's name. Its address proves nothing, since other sites have the same ones.
struct NodeDialer(String);

impl Dialer for NodeDialer {
    fn dial(&self, host: &str, port: u16) -> BoxFuture<'static, io::Result<BoxedIo>> {
        TcpDialer.dial(host, port)
    }

    fn server_name(&self) -> Option<&str> {
        Some(&self.0)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_node_waits_for_a_running_download_or_a_lower_name() {
        for (peer, is_waiting, expected) in
            [("a", true, true), ("c", true, false), ("c", false, true)]
        {
            let state = DownloadState {
                is_waiting,
                stored_bytes: 0,
            };
            assert_eq!(
                goes_first(peer, state, "b"),
                expected,
                "{peer} {is_waiting}"
            );
        }
    }
}
