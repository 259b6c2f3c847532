//! Makes one live node answer ARP or NDP for an address that is on no interface.
//!
//! The nodes need no API server to agree on which: see [`election`]. A node whose process has died stops answering, which an
//! address on an interface would not.

mod election;
mod frame;
mod socket;

use std::convert::Infallible;
use std::io;
use std::net::IpAddr;
use std::time::Duration;

use sampan_util::Shutdown;
use tokio::time::MissedTickBehavior;

use self::election::{Action, Election};
use self::frame::Heard;
use self::socket::LinkSocket;

const REOPEN_DELAY: Duration = Duration::from_secs(1);

/// Stands for `address` until `stop`.
pub(crate) async fn run(address: IpAddr, node_ips: Vec<IpAddr>, stop: Shutdown) {
    let retrying = async {
        let mut logged = String::new();
        loop {
            let Err(error) = stand(address, &node_ips).await;
            if logged != error.to_string() {
                logged = error.to_string();
                tracing::warn!(%address, %error, "cannot announce the address; retrying");
            }
            tokio::time::sleep(REOPEN_DELAY).await;
        }
    };
    tokio::select! {
        () = stop.wait() => {}
        () = retrying => {}
    }
}

async fn stand(address: IpAddr, node_ips: &[IpAddr]) -> io::Result<Infallible> {
    let (socket, station) = LinkSocket::open(address, node_ips)?;
    let mut election = Election::new(station.mac);
    let mut ticks = tokio::time::interval(election::TICK);
    // A pause of this process must not count as several unanswered probes.
    ticks.set_missed_tick_behavior(MissedTickBehavior::Delay);
    let mut buffer = [0; 128];
    loop {
        let was_holding = election.is_holding();
        let action = tokio::select! {
            _ = ticks.tick() => election.tick(),
            length = socket.receive(&mut buffer) => match station.read(&buffer[..length?]) {
                Some(Heard::Claim(mac)) => election.claimed_by(mac),
                Some(Heard::Query(mac, ip)) if was_holding => {
                    socket.send(&station.reply(mac, ip))?;
                    None
                }
                _ => None,
            },
        };
        match action {
            Some(Action::Probe(mac)) => socket.send(&station.probe(mac))?,
            Some(Action::Announce) => socket.send(&station.announcement())?,
            None => {}
        }
        match (was_holding, election.is_holding()) {
            (false, true) => tracing::info!(%address, "this node now answers for the address"),
            (true, false) => tracing::info!(%address, "another machine answers for the address"),
            _ => {}
        }
    }
}
