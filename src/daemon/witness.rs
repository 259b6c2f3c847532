//! `sampan server --witness`: a Raft member and nothing else. It has no API, no node, and of the cluster's keys only the peers' CA.

use std::sync::Arc;

use anyhow::Context as _;
use axum::Router;
use axum::extract::Request;
use axum::middleware::{self, Next};
use axum::response::IntoResponse as _;
use http::StatusCode;
use sampan_cluster::ha::peer::PeerNetwork;
use sampan_cluster::ha::store::MemberStore;
use sampan_cluster::ha::{members, record};
use sampan_config::Settings;
use sampan_data_dir::MOVE_ASIDE;
use sampan_maintenance::witness;
use sampan_net::health::{CheckScope, Health};
use sampan_net::server::HTTP_PROTOCOLS;
use sampan_net::{Peer, ServerIdentity, routes};
use sampan_pki::{Identity, LeafSpec};
use sampan_store::NoSink;
use sampan_util::clock::plausible_now;
use sampan_util::{Shutdown, disk, task};

use crate::api_listener::ApiListener;
use crate::{datastore, ha, notify};

const NO_API: &str = "this machine is a witness and serves no API; use one of the servers\n";
/// The part of a server's `/version` that an upgrade of another member reads.
const VERSION: &str = concat!(
    r#"{"gitVersion":""#,
    sampan_api::kubernetes_version!(full),
    r#""}"#
);

/// A data directory never changes between witness and server.
pub(crate) fn check(settings: &Settings) -> anyhow::Result<()> {
    let (server_dir, name) = (settings.server_dir(), settings.data_dir.display());
    let is_servers =
        disk::exists(&server_dir.join("db"))? || disk::exists(&record::path(&server_dir))?;
    match (
        settings.witness,
        disk::exists(&record::witness_marker(&server_dir))?,
    ) {
        (false, true) => anyhow::bail!(
            "{name} is the data directory of a witness: add --witness. To make this machine a server, remove it with \
             `sampan member remove` on a server, then {MOVE_ASIDE}"
        ),
        (true, false) if is_servers => anyhow::bail!(
            "{name} is the data directory of a server: leave --witness out, use another --data-dir, or {MOVE_ASIDE}"
        ),
        (true, false) if settings.server.is_none() => {
            anyhow::bail!("a witness needs --server, the URL of a server to join")
        }
        _ => Ok(()),
    }
}

/// The client certificate that local commands present to the witness. Issuing it needs read access to its directory.
pub fn client_identity(settings: &Settings) -> anyhow::Result<Identity> {
    let spec = LeafSpec::client("sampan-cli", &[]);
    let key = settings.server_dir().join("tls/peer-ca.key");
    anyhow::ensure!(
        disk::exists(&key)?,
        "this witness has not joined its cluster yet"
    );
    Ok(datastore::peer_authority(settings)?.issue(&spec, plausible_now())?)
}

pub(crate) async fn run(settings: Settings, shutdown: Shutdown) -> anyhow::Result<()> {
    let listener = ApiListener::bind(&settings).await?;
    let datastore = tokio::select! {
        biased;
        opened = datastore::open(&settings, None) => opened?,
        () = shutdown.wait() => return Ok(()),
    };
    let member = datastore.member().context("the store is no HA member's")?;
    let (store, closed) = (Arc::clone(&member.store), Shutdown::new());
    let authority = datastore::peer_authority(&settings)?;
    let spec = LeafSpec::server("sampan-witness", vec!["localhost".to_owned()], Vec::new());
    let identity = ServerIdentity::new(&authority.issue(&spec, plausible_now())?)?;
    let tls = sampan_net::tls::server_config(identity, HTTP_PROTOCOLS)?;
    let routes = router(&store, member.network.clone());
    let mut server = sampan_net::Server::new(Arc::new(routes), Some(tls));
    let authorities = crate::ca_rotation::of_server(&settings, Some(member), Arc::new(|| Ok(())))?;
    let handler = ha::peer_handler(
        Arc::clone(&store),
        None,
        authorities,
        witness::Source::Witness {
            data_dir: settings.data_dir.clone(),
        },
    );
    member.network.serve(&mut server, handler, closed.clone());
    store
        .start(Arc::new(NoSink))
        .context("cannot load the store")?;
    drop(task::spawn(
        "witness",
        listener.serve(server, closed.clone()),
    ));
    let record = ha::keep_record(Arc::clone(&store), settings.server_dir(), shutdown.clone());
    drop(task::spawn("member record", record));
    tracing::info!("this server runs as a witness");
    notify::notify("READY=1");
    let ended = tokio::select! {
        reason = store.ended() => Err(ha::stopped(reason)),
        () = shutdown.wait() => {
            store.decline_leadership().await;
            Ok(())
        }
    };
    closed.trigger();
    if let Some(raft) = store.raft() {
        raft.shutdown().await;
    }
    ended
}

/// Health checks and the version for anyone, and the members for a [`client_identity`].
fn router(store: &Arc<MemberStore>, network: PeerNetwork) -> Router {
    let (health, checked) = (Health::new(), Arc::clone(store));
    let is_voting = move || match checked.problem() {
        Some(problem) => Err(problem.to_string()),
        None => Ok(()),
    };
    health.add("raft", CheckScope::ReadyOnly, Arc::new(is_voting));
    let peers = (Arc::clone(store), network.clone());
    let activity = move || async move {
        leaders_activity(&peers.0, &peers.1)
            .await
            .ok_or(StatusCode::BAD_GATEWAY)
    };
    let authenticate = move |request: Request, next: Next| {
        let peer = request.extensions().get::<Arc<Peer>>();
        let leaf = peer.and_then(|peer| peer.certificates.first());
        let is_known = leaf.is_some_and(|leaf| network.trusts(leaf));
        async move {
            match is_known {
                true => next.run(request).await,
                false => routes::text(StatusCode::UNAUTHORIZED, NO_API).into_response(),
            }
        }
    };
    members::router(Some(Arc::clone(store)))
        .route(witness::PATH, axum::routing::get(activity))
        .route_layer(middleware::from_fn(authenticate))
        .route("/version", axum::routing::get(async || VERSION))
        .merge(health.router())
        .fallback(async || routes::text(StatusCode::SERVICE_UNAVAILABLE, NO_API))
}

async fn leaders_activity(store: &MemberStore, network: &PeerNetwork) -> Option<Vec<u8>> {
    let members = store.members();
    let leader = members
        .iter()
        .find(|member| member.is_leader && !member.server.is_witness)?;
    serde_json::to_vec(&witness::ask(network, leader).await.ok()?).ok()
}
