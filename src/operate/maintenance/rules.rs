//! Decides whether maintenance may start on a node. Pure.
//!
//! Only a start asks. A rollback, a machine that is rebooting and a rotation that has begun go on whatever else happens.

#[cfg(test)]
mod tests;

use std::sync::Arc;

use k8s_openapi::api::core::v1::Node;
use sampan_client::nodes::{self, is_ready, is_server};
use sampan_client::site::is_remote;
use sampan_cluster::ha::members::MemberView;
use sampan_types::keys::UPGRADE_TRIAL_SECONDS;
use sampan_types::upgrade::rollback_window;

/// The Lease in `kube-system` that a server holds while it is upgraded.
pub const UPGRADE_LEASE: &str = "sampan-upgrade";
/// A server that is further behind than this many log entries is still catching up.
const MAX_LAG: u64 = 100;

#[derive(Debug, Clone, Copy)]
pub enum Work {
    Upgrade,
    Reboot,
    CaRotation,
}

/// What the caller has observed. A machine may read only some of it.
#[derive(Default)]
pub struct Observed<'a> {
    pub members: &'a [MemberView],
    pub nodes: &'a [Arc<Node>],
    /// The nodes that back up or restore a volume.
    pub busy_nodes: &'a [String],
    /// The node whose turn it is in a run of reboots.
    pub rebooting: Option<&'a str>,
    /// The holder of the [`UPGRADE_LEASE`], unless that has expired.
    pub upgrading_server: Option<&'a str>,
    pub upgrading_witness: Option<&'a str>,
    /// A server that is in a rotation which the caller is not in.
    pub rotating_server: Option<&'a str>,
    /// The servers whose release cannot rotate CAs.
    pub outdated_servers: &'a [&'a str],
}

#[derive(Debug, PartialEq, Eq, thiserror::Error)]
pub enum Obstacle {
    #[error("a backup or a restore is running")]
    Backup,
    #[error(
        "nothing was done: {0} is being rebooted; see `sampan status`, or run `sampan node reboot --cancel`"
    )]
    Reboot(String),
    #[error(
        "{0} is being upgraded. If that has died: kubectl annotate node {0} {UPGRADE_TRIAL_SECONDS}-"
    )]
    NodeUpgrade(String),
    #[error(
        "server {0} is being upgraded; nothing was done. If that upgrade has died: kubectl -n kube-system delete lease {UPGRADE_LEASE}"
    )]
    ServerUpgrade(String),
    #[error("the witness {0} is being upgraded")]
    WitnessUpgrade(String),
    #[error(
        "the cluster would lose its quorum while this server restarts (down: {0}); nothing was done"
    )]
    RestartQuorum(String),
    #[error(
        "the quorum needs {needed} servers, and would have {remaining} without {name}; see `sampan member list`"
    )]
    RebootQuorum {
        needed: usize,
        remaining: usize,
        name: String,
    },
    #[error("a rotation is under way that this server has missed: continue it on {0}")]
    Rotation(String),
    #[error(
        "these servers run a release that cannot rotate CAs: {0}. Upgrade them first; nothing was changed"
    )]
    OutdatedServers(String),
}

/// Whether this work may start on the machine of this name.
pub fn may_start(work: Work, name: &str, seen: &Observed<'_>) -> Result<(), Obstacle> {
    let reboot = seen.rebooting.map(|node| Obstacle::Reboot(node.to_owned()));
    let obstacle = match work {
        Work::Upgrade => {
            // Its own Lease is that of an interrupted upgrade.
            let other = seen.upgrading_server.filter(|holder| *holder != name);
            other
                .map(|holder| Obstacle::ServerUpgrade(holder.to_owned()))
                .or_else(|| restart_quorum(seen.members, name))
                .or(reboot)
        }
        Work::Reboot => reboot
            .or_else(|| backup(seen, name))
            .or_else(|| upgrade(seen))
            .or_else(|| reboot_quorum(seen.members, name)),
        Work::CaRotation => match (seen.rotating_server, seen.outdated_servers) {
            (Some(server), _) => Some(Obstacle::Rotation(server.to_owned())),
            (None, []) => None,
            (None, outdated) => Some(Obstacle::OutdatedServers(outdated.join(", "))),
        },
    };
    obstacle.map_or(Ok(()), Err)
}

/// A server also waits for the other nodes at home, since a command on it may be driving their tasks.
fn backup(seen: &Observed<'_>, name: &str) -> Option<Obstacle> {
    let find = |name: &str| seen.nodes.iter().find(|node| nodes::name(node) == name);
    let drives_others = is_server(find(name)?);
    let mut busy = seen.busy_nodes.iter().filter_map(|busy| find(busy));
    busy.any(|node| {
        nodes::name(node) == name || (drives_others && is_ready(node) && !is_remote(node))
    })
    .then_some(Obstacle::Backup)
}

fn upgrade(seen: &Observed<'_>) -> Option<Obstacle> {
    let is_on_trial =
        |node: &&Arc<Node>| is_ready(node) && rollback_window(&node.metadata).is_some();
    Some(match seen.nodes.iter().find(is_on_trial) {
        Some(node) => Obstacle::NodeUpgrade(nodes::name(node).to_owned()),
        None => Obstacle::WitnessUpgrade(seen.upgrading_witness?.to_owned()),
    })
}

/// Fewer than three voters cannot keep their quorum anyway, and servers on etcd need none.
fn restart_quorum(members: &[MemberView], name: &str) -> Option<Obstacle> {
    let voters = Vec::from_iter(members.iter().filter(|member| member.voter && !member.etcd));
    voters.iter().find(|voter| voter.name == name)?;
    let down = voters
        .iter()
        .filter(|voter| voter.name != name && voter.responsive != Some(true));
    let down = Vec::from_iter(down.map(|voter| voter.name.as_str()));
    (voters.len() >= 3 && voters.len() - 1 - down.len() <= voters.len() / 2)
        .then(|| Obstacle::RestartQuorum(down.join(", ")))
}

/// Unlike the restart for an upgrade, a reboot may not end, so two voters cannot spare one.
fn reboot_quorum(members: &[MemberView], name: &str) -> Option<Obstacle> {
    let voters = Vec::from_iter(members.iter().filter(|member| member.voter));
    let own = voters.iter().find(|voter| voter.name == name)?;
    let serves = |voter: &MemberView| {
        let is_current = voter.etcd || voter.lag.is_some_and(|lag| lag <= MAX_LAG);
        voter.name != name && voter.responsive == Some(true) && !voter.disk_fault && is_current
    };
    let remaining = voters.iter().filter(|voter| serves(voter)).count();
    // etcd may run on the same machines.
    let needed = if own.etcd {
        voters.len() - 1
    } else {
        voters.len() / 2 + 1
    };
    (voters.len() > 1 && remaining < needed).then(|| Obstacle::RebootQuorum {
        needed,
        remaining,
        name: name.to_owned(),
    })
}
