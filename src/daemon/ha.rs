//! The HA duties of a server: it handles peer requests, reports its quorum and, as the leader, publishes the live
//! servers and drives key rotation.

use std::fmt::Write as _;
use std::net::{IpAddr, SocketAddr};
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use futures_util::future::{BoxFuture, try_join_all};
use sampan_apiserver::bootstrap;
use sampan_apiserver::metrics::Extra;
use sampan_apiserver::registry::server::{ApiServer, Core};
use sampan_apiserver::rotation::{Copies, Failure, Rotation};
use sampan_cluster::ca_rotation::server::ServerRotation;
use sampan_cluster::ha::peer::{Handler, Service};
use sampan_cluster::ha::record::Record;
use sampan_cluster::ha::store::MemberStore;
use sampan_maintenance::witness;
use sampan_net::health::Check;
use sampan_store::raft::{MemberId, MemberStatus, RaftStore};
use sampan_store::{Error, Role, Store as _, Term};
use sampan_util::metrics::family::Family;
use sampan_util::{Shutdown, task};
use serde::{Deserialize, Serialize};
use tokio::sync::watch;

use crate::datastore::Member;

/// The health of the members changes without an event.
const POLL: Duration = Duration::from_secs(1);
/// A server reads all its objects before it drops a key.
const KEY_REQUEST_TIMEOUT: Duration = Duration::from_secs(120);

/// From the leader: install this keyring, or without one, forget the history.
#[derive(Serialize, Deserialize)]
struct KeyRequest {
    term: u64,
    keyring: Option<String>,
}

/// A witness has no keys, and so no `rotation`.
pub(crate) fn peer_handler(
    store: Arc<MemberStore>,
    rotation: Option<Arc<Rotation>>,
    authorities: Arc<ServerRotation>,
    activity: witness::Source,
) -> Handler {
    Arc::new(move |service, from, request| {
        let (store, rotation) = (Arc::clone(&store), rotation.clone());
        let authorities = Arc::clone(&authorities);
        let activity = activity.clone();
        Box::pin(async move {
            match service {
                Service::Maintenance => {
                    let own = activity.read().await.map_err(|error| error.to_string())?;
                    Ok(serde_json::json!(own).to_string().into())
                }
                Service::Raft => (store.raft().ok_or("this server is on etcd")?)
                    .handle(from, request)
                    .await
                    .map_err(|error| error.to_string()),
                Service::Authorities => authorities.receive(from, request).await,
                Service::Keys => {
                    let request =
                        serde_json::from_slice(&request).map_err(|error| error.to_string())?;
                    let result = on_key_request(&store, rotation.as_deref(), from, request).await;
                    result
                        .map(|()| Default::default())
                        .map_err(|error| error.to_string())
                }
            }
        })
    })
}

async fn on_key_request(
    store: &MemberStore,
    rotation: Option<&Rotation>,
    from: MemberId,
    request: KeyRequest,
) -> Result<(), Failure> {
    // A former leader's keyring may lack the key that is in use by now.
    let sender = Term {
        number: request.term,
        leader: from,
    };
    if store.confirmed_leader().await? != sender {
        return Err(Error::NotLeader.into());
    }
    match request.keyring.zip(rotation) {
        Some((keyring, rotation)) => rotation.install(&keyring).await,
        None => Ok(store.forget_history().await?),
    }
}

impl Member {
    async fn send_to_peers(&self, keyring: Option<&str>) -> Result<(), Failure> {
        let term = self.store.confirmed_leader().await?;
        if term.leader != self.store.id() {
            return Err(Error::NotLeader.into());
        }
        let ask = async |peer: MemberStatus| {
            // A witness never gets a key, but it does hold history.
            let keyring = keyring.filter(|_| !peer.server.is_witness);
            let request = KeyRequest {
                term: term.number,
                keyring: keyring.map(str::to_owned),
            };
            let request = serde_json::to_vec(&request).unwrap_or_default();
            let to = (peer.id, peer.server.address.as_str());
            let response =
                self.network
                    .request(Service::Keys, to, request.into(), KEY_REQUEST_TIMEOUT);
            response.await.map_err(|error| {
                let name = &peer.server.name;
                Failure::Server(format!("every server has to take part, and {name} did not ({error}); start it or remove it"))
            })
        };
        let others = self
            .store
            .all_members()
            .await
            .into_iter()
            .filter(|one| one.id != term.leader);
        try_join_all(others.map(ask)).await.map(drop)
    }
}

impl Copies for Member {
    fn distribute<'a>(&'a self, keyring: &'a str) -> BoxFuture<'a, Result<(), Failure>> {
        Box::pin(self.send_to_peers(Some(keyring)))
    }

    fn forget_history(&self) -> BoxFuture<'_, Result<(), Failure>> {
        Box::pin(async {
            self.send_to_peers(None).await?;
            Ok(self.store.forget_history().await?)
        })
    }
}

/// For `/readyz` only: restarting a server does not restore a quorum.
pub(crate) fn quorum_check(store: Arc<MemberStore>, core: Arc<Core>) -> Check {
    Arc::new(move || {
        if let Some(problem) = store.problem() {
            return Err(problem.to_string());
        }
        if core.codec.check_complete().is_err() {
            return Err("an object cannot be decrypted; see the log".to_owned());
        }
        Ok(())
    })
}

/// A server that still serves reads stays ready, so this is only a line of `/readyz?verbose`, while it fails.
pub(crate) fn report_quota(store: &MemberStore, health: &sampan_net::health::Health) {
    let MemberStore::Etcd(store) = store else {
        return;
    };
    let store = Arc::clone(store);
    health.add_reporter(Arc::new(move || match store.check_quota() {
        Ok(()) => Vec::new(),
        Err(error) => vec![("etcd-quota".to_owned(), Err(error.to_string()))],
    }));
}

pub(crate) fn metrics(store: Arc<MemberStore>) -> Extra {
    if let Some(raft) = store.raft() {
        return raft_metrics(Arc::clone(raft));
    }
    Arc::new(move |out| {
        let role = *store.role().borrow();
        let help = "Whether this server is in contact with etcd.";
        Family::new(out, "sampan_etcd_is_available", "gauge", help)
            .series("", u64::from(role != Role::NoQuorum));
        let help = "Whether this server runs the scheduler and the controllers.";
        Family::new(out, "sampan_etcd_is_leader", "gauge", help)
            .series("", u64::from(matches!(role, Role::Leader(_))));
    })
}

fn raft_metrics(store: Arc<RaftStore>) -> Extra {
    Arc::new(move |out| {
        let role = *store.role().borrow();
        for (name, help, value) in [
            (
                "sampan_raft_has_quorum",
                "Whether this server is in contact with a quorum.",
                u64::from(role != Role::NoQuorum),
            ),
            (
                "sampan_raft_is_leader",
                "Whether this server is the leader.",
                u64::from(matches!(role, Role::Leader(_))),
            ),
            (
                "sampan_raft_disk_ok",
                "Whether this server's disk accepts writes in time and its data can be trusted.",
                u64::from(store.disk_problem().is_none()),
            ),
            (
                "sampan_raft_term",
                "The current leader's term.",
                store.leader().map_or(0, |term| term.number),
            ),
        ] {
            Family::new(out, name, "gauge", help).series("", value);
        }
        let help = "Log entries that a member lacks; reported by the leader.";
        let mut family = Family::new(out, "sampan_raft_member_lag_entries", "gauge", help);
        for member in store.members() {
            if let Some(lag) = member.lag {
                let mut labels = String::new();
                let _ = write!(labels, "member={:?}", member.server.name);
                family.series(&labels, lag);
            }
        }
    })
}

/// Waits until this server has caught up with a quorum; fails if the member ends meanwhile.
pub(crate) async fn caught_up(store: &MemberStore) -> anyhow::Result<()> {
    let wait = async {
        let mut is_reported = false;
        while let Err(error) = store.confirmed_leader().await {
            // Suggest a reset only for a missing quorum, never on a server whose own data is suspect.
            if error == Error::NoQuorum && !std::mem::replace(&mut is_reported, true) {
                tracing::warn!(%error, "waiting for the other servers; if they are gone for good, see --cluster-reset");
            }
            let _ = tokio::time::timeout(POLL, store.role().changed()).await;
        }
    };
    tokio::select! {
        () = wait => Ok(()),
        ended = store.ended() => Err(stopped(ended)),
    }
}

/// Why the process ends when its store has.
pub(crate) fn stopped(ended: Result<(), Error>) -> anyhow::Error {
    match ended {
        Err(error @ (Error::NotMember { .. } | Error::Superseded { .. })) => error.into(),
        Err(error) => anyhow::anyhow!("the datastore has stopped: {error}"),
        Ok(()) => anyhow::anyhow!("the datastore has stopped; see the log"),
    }
}

/// Keeps `member.json` current from the start on: it is all that is left when the store is lost.
pub(crate) async fn keep_record(store: Arc<MemberStore>, server_dir: PathBuf, shutdown: Shutdown) {
    let mut recorded = Record::read(&server_dir);
    while !shutdown.is_triggered() {
        let record = Record {
            id: Some(store.id()),
            members: store.members().into_iter().map(Into::into).collect(),
        };
        if !record.members.is_empty() && recorded.as_ref() != Some(&record) {
            // A disk that hangs must not take a worker thread with it.
            let directory = server_dir.clone();
            let write = move || record.write(&directory).map(|()| record);
            if let Ok(Ok(record)) = task::spawn_blocking(write).await {
                recorded = Some(record);
            }
        }
        let _ = tokio::time::timeout(POLL, store.role().changed()).await;
    }
}

pub(crate) struct LeaderDuties {
    pub(crate) store: Arc<MemberStore>,
    pub(crate) server: ApiServer,
    pub(crate) rotation: Arc<Rotation>,
    /// The desired state of the `kubernetes` Service.
    pub(crate) service: watch::Sender<bootstrap::Settings>,
}

impl LeaderDuties {
    pub(crate) async fn run(self, shutdown: Shutdown) {
        let core = self.server.core();
        let lead = async {
            while core.wait_until_leader(&shutdown).await {
                let mut role = self.store.role();
                self.rotation.resume();
                tokio::select! {
                    _ = role.changed() => {}
                    () = self.publish_servers() => {}
                }
            }
        };
        tokio::select! {
            () = lead => {}
            () = core.codec.incomplete() => self.store.decline_leadership().await,
        }
    }

    async fn publish_servers(&self) {
        let mut published = None;
        loop {
            let live = Some(live_addresses(&self.store.members()));
            // A new leader has not heard from the others yet, so only additions are published at once.
            let is_settled =
                published.is_some() || self.store.members().iter().all(MemberStatus::is_caught_up);
            if is_settled && live != published {
                self.service
                    .send_modify(|service| service.advertise = live.clone().unwrap_or_default());
                let service = self.service.borrow().clone();
                match bootstrap::ensure(&self.server, &service).await {
                    Ok(()) => published = live,
                    Err(status) => {
                        tracing::warn!(%status, "failed to update the endpoints of the kubernetes Service")
                    }
                }
            }
            published.get_or_insert_default();
            tokio::time::sleep(POLL).await;
        }
    }
}

/// A loopback address cannot be an endpoint: Pods would reach themselves.
fn live_addresses(members: &[MemberStatus]) -> Vec<IpAddr> {
    let live = members.iter().filter(|one| {
        one.is_responsive == Some(true) && one.lag.is_some() && !one.server.is_witness
    });
    let addresses = live.filter_map(|one| one.server.address.parse::<SocketAddr>().ok());
    let mut addresses: Vec<IpAddr> = addresses
        .map(|address| address.ip())
        .filter(|ip| !ip.is_loopback())
        .collect();
    addresses.sort_unstable();
    addresses
}
