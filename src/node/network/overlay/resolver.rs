//! Asks the local network, by ARP or NDP, for the addresses that a plan has not confirmed.

use std::time::Duration;

use sampan_netlink::Error;
use sampan_netlink::route::Connection;
use sampan_util::Backoff;

use super::site::Unconfirmed;
use super::uplink::{NeighbourKey, read_neighbours};

/// A machine that is switched on announces nothing to us, so the question is repeated.
const INTERVAL: Backoff = Backoff::new(Duration::from_millis(20), Duration::from_secs(15));

#[derive(Default)]
pub(crate) struct Resolver {
    asked: Vec<NeighbourKey>,
    attempts: u32,
}

impl Resolver {
    /// Returns when an answer differs from the one that the plan has used. Cancel safe.
    pub(crate) async fn changed(&mut self, unconfirmed: Option<&Unconfirmed>) {
        let Some(unconfirmed) = unconfirmed.filter(|addresses| !addresses.is_empty()) else {
            self.asked.clear();
            return std::future::pending().await;
        };
        if !unconfirmed.keys().eq(&self.asked) {
            self.asked = unconfirmed.keys().copied().collect();
            self.attempts = 0;
        }

        loop {
            if let Err(error) = ask(unconfirmed) {
                tracing::debug!(%error, "failed to resolve the addresses of other nodes");
            }
            tokio::time::sleep(INTERVAL.delay(self.attempts)).await;
            self.attempts = self.attempts.saturating_add(1);
            if has_changed(unconfirmed).unwrap_or(false) {
                return;
            }
        }
    }
}

fn ask(unconfirmed: &Unconfirmed) -> Result<(), Error> {
    let mut kernel = Connection::open()?;
    let permanent = kernel.neighbours()?;
    for key in unconfirmed.keys() {
        // Those are the administrator's.
        if !permanent.iter().any(|entry| entry.address == key.address) {
            kernel.resolve_neighbour(key.link, key.address)?;
        }
    }
    Ok(())
}

fn has_changed(unconfirmed: &Unconfirmed) -> Result<bool, Error> {
    let current = read_neighbours(&mut Connection::open()?)?;
    let mut answers = unconfirmed.iter();
    Ok(answers.any(|(key, used)| current.get(key) != used.as_ref()))
}
