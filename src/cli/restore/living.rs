//! Warns if the cluster that `sampan restore --from` brings back may still run.
//!
//! It never refuses: another machine may have the address by now, and a cluster that was lost a minute ago has a recent snapshot.

use std::collections::BTreeSet;
use std::net::{SocketAddr, TcpStream};
use std::time::Duration;

use jiff::{SignedDuration, Timestamp};
use sampan_api::meta::{items, text};
use sampan_backup::{Restore, running_peers};
use sampan_config::Settings;
use sampan_message::command;
use serde_json::Value;

use crate::backup::relative;
use crate::print;

const API_ENDPOINTS: &str = "/registry/core/endpoints/default/kubernetes";
const CONNECT_TIMEOUT: Duration = Duration::from_secs(2);
/// Twice the default time between backups.
const RECENT: SignedDuration = SignedDuration::from_hours(24);

pub(super) fn warn(settings: &Settings, restore: &Restore, last_write: Option<Timestamp>) {
    let own = sampan_network::host_facts::addresses().unwrap_or_default();
    let endpoints = restore
        .objects(&|key| key == API_ENDPOINTS)
        .unwrap_or_default();
    let servers = endpoints
        .iter()
        .flat_map(|(_, endpoints)| addresses(endpoints));
    let mut answering = BTreeSet::from_iter(servers.filter(|address| {
        !own.contains(&address.ip()) && TcpStream::connect_timeout(address, CONNECT_TIMEOUT).is_ok()
    }));
    answering.extend(running_peers(settings, &restore.verified.manifest));

    if let Some(sign) = sign_of_life(answering.first(), last_write, Timestamp::now()) {
        print::warn(format_args!(
            "sampan: warning: {sign}. This machine becomes a second cluster beside it, with the same keys, Pods, addresses and \
             notifications, so stop the old servers. To only try a restore, use `{}`",
            command!("sampan restore --trial")
        ));
    }
}

fn addresses(endpoints: &Value) -> Vec<SocketAddr> {
    let mut all = Vec::new();
    for subset in items(endpoints, &["subsets"]) {
        let port = subset["ports"][0]["port"].as_u64();
        let port = port.and_then(|port| u16::try_from(port).ok());
        all.extend(items(subset, &["addresses"]).iter().filter_map(|address| {
            Some(SocketAddr::new(text(address, &["ip"]).parse().ok()?, port?))
        }));
    }
    all
}

fn sign_of_life(
    answering: Option<&SocketAddr>,
    last_write: Option<Timestamp>,
    now: Timestamp,
) -> Option<String> {
    if let Some(address) = answering {
        return Some(format!(
            "the cluster still runs: its server at {address} responds"
        ));
    }
    let time = last_write.filter(|time| now.duration_since(*time) < RECENT)?;
    Some(format!(
        "the cluster may still run: no server responds here, but it wrote to the repository {}",
        relative(time, now)
    ))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_server_or_a_recent_snapshot_is_a_sign_of_life() {
        let server = SocketAddr::from(([192, 0, 2, 1], 6443));
        let hour = |count: i64| Timestamp::constant(count * 3600, 0);
        for (answering, written, expected) in [
            (Some(&server), 0, "the cluster still runs"),
            (None, 99, "the cluster may still run"),
            // This machine's clock is behind.
            (None, 900, "the cluster may still run"),
            (None, 70, ""),
        ] {
            let sign = sign_of_life(answering, Some(hour(written)), hour(100)).unwrap_or_default();
            assert_eq!(sign.split(':').next(), Some(expected));
        }
    }
}
