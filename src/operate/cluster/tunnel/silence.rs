//! Tracks how long each machine that has, or recently had, a tunnel to this server has been silent.

use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::time::Duration;

use sampan_net::liveness::{Heartbeat, SilenceMonitor};
use sampan_util::Shutdown;
use serde::{Deserialize, Serialize};
use tokio::sync::watch;
use tokio::time::Instant;

const KUBELET_PORT: u16 = 10250;
/// Twice the link drop that must pass unnoticed.
const LOST_AFTER: Duration = Duration::from_secs(6);
/// Behind a firewall there are only the tunnel's own packets, whose retransmissions back off.
const LOST_WITHOUT_PROBES_AFTER: Duration = Duration::from_secs(8);
/// By then the node's Lease has expired.
const FORGET_AFTER: Duration = Duration::from_secs(60);

/// Servers send this to each other.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Silence {
    pub duration: Duration,
    pub is_lost: bool,
}

/// By node name. A node of which the server knows nothing is not listed.
pub type Silences = BTreeMap<String, Silence>;

/// Keeps the node's entry in `table` current until the node's next tunnel has `replaced` this one, or for a while after the
/// tunnel has `ended`: a machine that shuts down closes its connections first.
pub(super) async fn record(
    table: &watch::Sender<Silences>,
    (node, from): (&str, SocketAddr),
    heartbeat: Heartbeat,
    ended: Shutdown,
    replaced: Shutdown,
) {
    let write = |silence: Option<Silence>| {
        table.send_modify(|all| match silence {
            _ if replaced.is_triggered() => {}
            Some(silence) => drop(all.insert(node.to_owned(), silence)),
            None => drop(all.remove(node)),
        });
    };
    let mut kubelet = from;
    kubelet.set_port(KUBELET_PORT);
    let mut monitor = SilenceMonitor::new(heartbeat, kubelet);
    let (mut duration, mut ended_at) = (Duration::ZERO, None::<Instant>);
    while duration < FORGET_AFTER && ended_at.is_none_or(|at| at.elapsed() < FORGET_AFTER) {
        let limit = match (monitor.answers_probes(), ended_at) {
            (true, _) => LOST_AFTER,
            (false, None) => LOST_WITHOUT_PROBES_AFTER,
            // Behind a firewall, a stopped process looks like a dead machine.
            (false, Some(_)) => break,
        };
        let is_lost = duration >= limit;
        write(Some(Silence { duration, is_lost }));
        tokio::select! {
            silence = monitor.check() => duration = silence,
            () = ended.wait(), if ended_at.is_none() => {
                monitor.connection_closed();
                ended_at = Some(Instant::now());
            }
            () = replaced.wait() => return,
        }
    }
    write(None);
}
