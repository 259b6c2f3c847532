//! Reports a lost quorum, when there is no leader to do so and no cluster state to write.
//!
//! Every server of an HA cluster runs this from its start on. It reads the targets from its own copy of the store, and
//! keeps its ledger in a file.

use std::collections::BTreeMap;
use std::future::Future;
use std::path::{Path, PathBuf};
use std::time::Duration;

use bytes::Bytes;
use futures_util::future::join_all;
use http::StatusCode;
use k8s_openapi::api::core::v1::Secret;
use sampan_client::Resource as _;
use sampan_diagnose::Layer;
use sampan_diagnose::problems::{Problem, ProblemList, Severity};
use sampan_message::command;
use sampan_net::Trust;
use sampan_util::clock::JumpMeter;
use sampan_util::task;
use serde_json::json;
use tokio::time::{Instant, timeout};

use crate::cluster::Cluster;
use crate::delivery::Delivery;
use crate::ledger::Ledger;
use crate::route::Route;
use crate::target::{self, NAMESPACE, SECRET, Target};
use crate::{POLL, now, state};

const KEY: &str = "cluster/quorum";
const FILE: &str = "notify-quorum.json";
const FILE_VERSION: u32 = 1;
const PROBE_TIMEOUT: Duration = Duration::from_secs(3);
/// The quorum may have been lost to a disk that hangs.
const WRITE_TIMEOUT: Duration = Duration::from_secs(5);

/// Another server that is no witness.
pub struct Peer {
    /// `HOST:PORT` of its API.
    pub address: String,
    /// Of two servers that both lack a quorum, this one reports it.
    pub has_precedence: bool,
}

/// What a server knows without a quorum.
pub trait LocalServer: Send + Sync {
    fn name(&self) -> &str;

    /// The DNS domain of the cluster's Services.
    fn cluster_domain(&self) -> &str;

    fn has_quorum(&self) -> bool;

    /// Returns when [`Self::has_quorum`] may have changed since this last returned.
    fn changed(&mut self) -> impl Future<Output = ()> + Send;

    fn peers(&self) -> Vec<Peer>;

    /// An object from this server's copy of the store.
    fn object(&self, group: &str, resource: &str, namespace: &str, name: &str) -> Option<Bytes>;
}

/// Who reports that this server has no quorum.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Reporter {
    ThisServer,
    AnotherServer,
    /// The others have a quorum, so the problem is this server's alone.
    Leader,
}

/// Takes each peer's precedence and its response to `/readyz`.
fn reporter(responses: &[(bool, Option<StatusCode>)]) -> Reporter {
    let mut all = responses.iter();
    if all
        .clone()
        .any(|(_, status)| *status == Some(StatusCode::OK))
    {
        Reporter::Leader
    } else if all.any(|(has_precedence, status)| *has_precedence && status.is_some()) {
        Reporter::AnotherServer
    } else {
        Reporter::ThisServer
    }
}

async fn probe(peer: Peer) -> (bool, Option<StatusCode>) {
    let status = async {
        let url = format!("https://{}/readyz", peer.address).parse().ok()?;
        // The request has no credentials, and the response only decides who reports.
        let response = crate::http::exchange(url, Route::default(), Trust::Anything, None);
        Some(timeout(PROBE_TIMEOUT, response).await.ok()?.ok()?.status())
    };
    (peer.has_precedence, status.await)
}

fn problem(server: &str) -> Problem {
    let cause = format!(
        "Server {server} has lost its quorum: a majority of the servers is down or cut off, or its datastore is out. \
         Running Pods go on, but nothing is changed or repaired."
    );
    let next = command!("sudo sampan member list   # on {}", server);
    Problem::new(KEY, Severity::Critical, Layer::Store, cause, next)
}

fn targets(server: &impl LocalServer) -> Vec<Target> {
    let object = server.object("", "secrets", NAMESPACE, SECRET);
    let secret = object.and_then(|object| Secret::from_json(str::from_utf8(&object).ok()?).ok());
    let mut all = secret.map_or_else(Vec::new, |secret| target::valid(&secret));
    // The heartbeat must stop with the quorum.
    all.retain(|target| !target.is_heartbeat());
    all
}

/// Whether a leader announced something while this server had no quorum: then this server was merely cut off.
fn had_leader(own: &Ledger, cluster: &Ledger) -> bool {
    own.problems.get(KEY).is_some_and(|outage| {
        let end = outage.absent_since.unwrap_or(i64::MAX);
        (outage.first_seen..end).contains(&cluster.last_announced_at)
    })
}

/// Never returns. It has no timer while there is a quorum and nothing to send.
pub async fn run(mut server: impl LocalServer, directory: PathBuf) {
    let path = directory.join(FILE);
    let mut ledger = read(&path);
    let mut jumps = JumpMeter::start();
    let (mut stored, mut delivery) = (ledger.clone(), Delivery::default());
    loop {
        let (targets, has_quorum) = (targets(&server), server.has_quorum());
        let mut reporter_now = None;
        if !has_quorum && !targets.is_empty() {
            let responses = join_all(server.peers().into_iter().map(probe)).await;
            reporter_now = Some(reporter(&responses));
        }
        // A board gets its time while it waits for the other servers to boot.
        if let Some(seconds) = jumps.take() {
            ledger.follow_jump(seconds, now());
        }

        let is_announced = ledger.problems.values().any(|one| one.announced.is_some());
        let is_ours = reporter_now == Some(Reporter::ThisServer) || (is_announced && !has_quorum);
        let list = ProblemList {
            problems: Vec::from_iter(is_ours.then(|| problem(server.name()))),
            is_complete: true,
            ..ProblemList::default()
        };
        if has_quorum && is_announced {
            let cluster = server.object(state::GROUP, state::PLURAL, "", state::NAME);
            let cluster = cluster.and_then(|object| state::decode(&object));
            if cluster.is_some_and(|cluster| had_leader(&ledger, &cluster)) {
                ledger.withdraw(KEY);
            }
        }
        ledger.observe(&list, &target::recipients(&targets), now());

        // What is still unsent when the others are back waits, since it may be withdrawn.
        let is_ending = is_announced && has_quorum && !ledger.problems.is_empty();
        if !is_ending && reporter_now != Some(Reporter::Leader) {
            let store = |group: &str, resource: &str, namespace: &str, name: &str| {
                server.object(group, resource, namespace, name)
            };
            let cluster = Cluster::local(&store, server.cluster_domain());
            // The leader tests a target that has failed; a test message from each server would be one too many.
            let waiting = targets
                .iter()
                .filter(|target| ledger.count_waiting(&target.name) > 0);
            let waiting = Vec::from_iter(waiting.cloned());
            ledger.set_targets(&waiting, BTreeMap::new());
            delivery
                .send(&mut ledger, &waiting, &cluster, Instant::now())
                .await;
        }
        write(&path, &ledger, &mut stored).await;

        if reporter_now.is_none() && ledger.problems.is_empty() && ledger.outbox.is_empty() {
            server.changed().await;
        } else {
            let _ = timeout(POLL, server.changed()).await;
        }
    }
}

fn read(path: &Path) -> Ledger {
    let content = sampan_util::file::read_bytes(path).ok();
    let ledger = content.and_then(|content| state::decode(&content));
    ledger.unwrap_or_default()
}

/// Leaves out what has not been announced, so that an election writes nothing.
async fn write(path: &Path, ledger: &Ledger, stored: &mut Ledger) {
    let mut durable = ledger.clone();
    durable.jumped_at = None;
    durable.problems.retain(|_, one| one.announced.is_some());
    if durable == *stored {
        return;
    }
    let content = json!({"version": FILE_VERSION, "status": durable}).to_string();
    let path = path.to_owned();
    let write = move || sampan_pki::files::write_atomic(&path, content.as_bytes(), 0o600);
    *stored = durable;
    if let Ok(Ok(Err(error))) = timeout(WRITE_TIMEOUT, task::spawn_blocking(write)).await {
        tracing::warn!(%error, "cannot record that the lost quorum was reported");
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn of_the_servers_that_reach_each_other_one_reports() {
        let [ready, unready] = [StatusCode::OK, StatusCode::INTERNAL_SERVER_ERROR].map(Some);
        for (responses, expected) in [
            ([(true, None), (false, None)], Reporter::ThisServer),
            ([(true, None), (false, unready)], Reporter::ThisServer),
            ([(true, unready), (false, None)], Reporter::AnotherServer),
            ([(false, ready), (false, None)], Reporter::Leader),
        ] {
            assert_eq!(reporter(&responses), expected, "{responses:?}");
        }
    }

    #[test]
    fn only_an_announcement_during_the_outage_shows_that_there_was_a_leader() {
        let file = br#"{"version": 1, "status": {"problems": {"cluster/quorum": {"firstSeen": 100, "absentSince": 500}}}}"#;
        let own = state::decode(file).unwrap_or_default();
        for (last_announced_at, expected) in [(90, false), (170, true), (520, false)] {
            let cluster = Ledger {
                last_announced_at,
                ..Ledger::default()
            };
            assert_eq!(had_leader(&own, &cluster), expected);
        }
    }
}
