//! Makes one live node answer ARP or NDP for an address that is on no interface.
//!
//! The nodes need no API server to agree on which: see [`election`]. A node whose process has died stops answering, which an
//! address on an interface would not.

mod election;
mod frame;
mod socket;

use std::io;
use std::net::IpAddr;
use std::time::Duration;

use sampan_util::Shutdown;
use serde::{Deserialize, Serialize};
use tokio::sync::watch;
use tokio::time::{Instant, MissedTickBehavior};

use self::election::{Action, Election};
use self::frame::{Mac, ReceivedFrame};
use self::socket::LinkSocket;

/// Other candidates probe at every tick, so one that was not heard for this long cannot take over.
const SUCCESSOR_TTL: Duration = Duration::from_secs(2);
/// After a hand-over, connections that were being opened still arrive here.
const HANDOVER_LINGER: Duration = Duration::from_millis(200);
const REOPEN_DELAY: Duration = Duration::from_secs(1);

/// What a node knows of an address for which it stands.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub(crate) struct Status {
    /// This node's MAC address on the link.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(crate) mac: Option<String>,
    /// That of the machine that last answered for the address, unless this node does.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(crate) holder: Option<String>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(crate) error: Option<String>,
}

pub(crate) struct Candidate {
    pub(crate) address: IpAddr,
    pub(crate) node_ips: Vec<IpAddr>,
    /// Whether the node has no working server, so that its view of the endpoints goes stale.
    pub(crate) offline: watch::Receiver<bool>,
    /// Turns true before the process stops, which waits until the candidate has handed over and dropped this.
    pub(crate) leaving: watch::Receiver<bool>,
    /// Called with each new status.
    pub(crate) report: Box<dyn Fn(Status) + Send + Sync>,
}

fn mac_text(mac: Mac) -> String {
    mac.map(|byte| format!("{byte:02x}")).join(":")
}

impl Candidate {
    /// Stands for the address until `stop`.
    pub(crate) async fn run(self, stop: Shutdown) {
        let retrying = async {
            let mut logged = String::new();
            loop {
                let Err(error) = self.stand().await else {
                    return;
                };
                if *self.leaving.borrow() {
                    return;
                }
                if logged != error.to_string() {
                    logged = error.to_string();
                    tracing::warn!(address = %self.address, %error, "cannot announce the address; retrying");
                    let error = Some(logged.clone());
                    (self.report)(Status {
                        error,
                        ..Status::default()
                    });
                }
                tokio::time::sleep(REOPEN_DELAY).await;
            }
        };
        tokio::select! {
            () = stop.wait() => {}
            () = retrying => {}
        }
    }

    /// Returns once this node is leaving, and either does not hold the address or has no successor.
    async fn stand(&self) -> io::Result<()> {
        let address = self.address;
        let (socket, mut station) = LinkSocket::open(address, &self.node_ips)?;
        let mut election = Election::new(station.mac);
        let mut ticks = tokio::time::interval(election::TICK);
        // A pause of this process must not count as several unanswered probes.
        ticks.set_missed_tick_behavior(MissedTickBehavior::Delay);
        let (mut buffer, mut holder, mut reported) = ([0; 128], None, None);
        let mut successor_heard = None::<Instant>;
        loop {
            let received = tokio::select! {
                _ = ticks.tick() => None,
                length = socket.receive(&mut buffer) => match station.read(&buffer[..length?]) {
                    None => continue,
                    heard => heard,
                },
            };
            let (was_holding, is_online) = (election.is_holding(), !*self.offline.borrow());
            if matches!(received, Some(ReceivedFrame::OnlineProbe(..))) {
                successor_heard = Some(Instant::now());
            }
            if *self.leaving.borrow() {
                if !was_holding || successor_heard.is_none_or(|at| at.elapsed() > SUCCESSOR_TTL) {
                    return Ok(());
                }
                // Clients still get replies, while the other candidates get none and therefore claim the address.
                match received {
                    Some(ReceivedFrame::Query(mac, ip)) => socket.send(&station.reply(mac, ip))?,
                    Some(ReceivedFrame::Claim(_)) => {
                        tracing::info!(%address, "handed the address over to another node");
                        tokio::time::sleep(HANDOVER_LINGER).await;
                        return Ok(());
                    }
                    Some(ReceivedFrame::OnlineProbe(..)) | None => {}
                }
                continue;
            }

            station.mac = socket.mac()?;
            election.set_mac(station.mac);
            election.set_online(is_online);
            let action = match received {
                None => election.tick(),
                Some(ReceivedFrame::Claim(mac)) => {
                    holder = Some(mac);
                    election.claimed_by(mac)
                }
                Some(ReceivedFrame::OnlineProbe(..)) if !election.answers_online_probe() => None,
                Some(ReceivedFrame::Query(mac, ip) | ReceivedFrame::OnlineProbe(mac, ip)) => {
                    if was_holding {
                        socket.send(&station.reply(mac, ip))?;
                    }
                    None
                }
            };
            match action {
                Some(Action::Probe(mac)) => {
                    socket.send(&station.probe(mac, is_online && !was_holding))?
                }
                Some(Action::Announce) => socket.send(&station.announcement())?,
                Some(Action::Concede(mac)) => socket.send(&station.claim(mac))?,
                None => {}
            }
            match (was_holding, election.is_holding()) {
                (false, true) => tracing::info!(%address, "this node now answers for the address"),
                (true, false) => {
                    tracing::info!(%address, "another machine answers for the address")
                }
                _ => {}
            }
            holder = holder.filter(|_| !election.is_holding());
            if reported.replace((station.mac, holder)) != Some((station.mac, holder)) {
                (self.report)(Status {
                    mac: Some(mac_text(station.mac)),
                    holder: holder.map(mac_text),
                    error: None,
                });
            }
        }
    }
}
