//! Decides whether maintenance may start on a node. Pure.
//!
//! Only a start asks. A rollback, a machine that is rebooting and a rotation that has begun go on whatever else happens.
//!
//! Each kind of [`Work`] lists the facts that it depends on, and a caller must say of each what it knows: see [`Fact`].

#[cfg(test)]
mod tests;

use std::sync::Arc;

use k8s_openapi::api::core::v1::Node;
use sampan_client::nodes::{self, is_ready, is_server};
use sampan_client::site::is_remote;
use sampan_cluster::ha::members::MemberView;
use sampan_types::keys::UPGRADE_TRIAL_SECONDS;
use sampan_types::upgrade::rollback_window;

use crate::fact::Fact;

/// The Lease in `kube-system` that a server holds while it is upgraded.
pub const UPGRADE_LEASE: &str = "sampan-upgrade";
/// A server that is further behind than this many log entries is still catching up.
const MAX_LAG: u64 = 100;

/// The machine that is doing something, if any is.
pub type Machine = Fact<Option<String>>;

/// What is to start, with all that the caller knows about its obstacles.
pub enum Work<'a> {
    Upgrade {
        /// The holder of the [`UPGRADE_LEASE`], unless that has expired.
        upgrading_server: Machine,
        members: Fact<&'a [MemberView]>,
        /// The node whose turn it is in a run of reboots.
        rebooting: Machine,
    },
    Reboot {
        rebooting: Machine,
        nodes: Fact<&'a [Arc<Node>]>,
        /// The nodes that back up or restore a volume.
        busy_nodes: Fact<&'a [String]>,
        upgrading_witness: Machine,
        members: Fact<&'a [MemberView]>,
    },
    CaRotation {
        /// A server that is in a rotation which the caller is not in.
        rotating_server: Machine,
        /// Whether `sampan upgrade` runs on this machine. A sole server takes no Lease, and may have no Node.
        is_upgrading_here: Fact<bool>,
        upgrading_server: Machine,
        nodes: Fact<&'a [Arc<Node>]>,
        upgrading_witness: Machine,
        rebooting: Machine,
    },
}

#[derive(Debug, PartialEq, Eq, thiserror::Error)]
pub enum Obstacle {
    #[error("nothing was done: cannot tell {question}: {error}")]
    Unknown {
        question: &'static str,
        error: String,
    },
    #[error("this machine is being upgraded")]
    LocalUpgrade,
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
}

impl Obstacle {
    /// Whether it is an upgrade or a reboot, which ends by itself.
    pub fn is_running_work(&self) -> bool {
        matches!(
            self,
            Self::Reboot(_)
                | Self::LocalUpgrade
                | Self::NodeUpgrade(_)
                | Self::ServerUpgrade(_)
                | Self::WitnessUpgrade(_)
        )
    }
}

const SERVER_UPGRADE: &str = "whether a server is being upgraded";
const NODE_UPGRADE: &str = "whether a node is being upgraded";
const WITNESS_UPGRADE: &str = "whether a witness is being upgraded";
const REBOOT: &str = "whether a machine is being rebooted";
const QUORUM: &str = "whether the other servers have a quorum";

/// Whether this work may start on the machine of this name.
pub fn may_start(work: Work<'_>, name: &str) -> Result<(), Obstacle> {
    match work {
        Work::Upgrade {
            upgrading_server,
            members,
            rebooting,
        } => {
            // Its own Lease is that of an interrupted upgrade.
            check(upgrading_server, SERVER_UPGRADE, |holder| {
                holder
                    .filter(|holder| holder != name)
                    .map(Obstacle::ServerUpgrade)
            })?;
            check(members, QUORUM, |members| restart_quorum(members, name))?;
            check(rebooting, REBOOT, |node| node.map(Obstacle::Reboot))
        }
        Work::Reboot {
            rebooting,
            nodes,
            busy_nodes,
            upgrading_witness,
            members,
        } => {
            check(rebooting, REBOOT, |node| node.map(Obstacle::Reboot))?;
            check(
                busy_nodes,
                "whether a backup is running",
                |busy| match nodes {
                    Fact::Known(nodes) => backup(nodes, busy, name),
                    _ => busy
                        .iter()
                        .any(|node| node == name)
                        .then_some(Obstacle::Backup),
                },
            )?;
            check(nodes, NODE_UPGRADE, node_upgrade)?;
            check(upgrading_witness, WITNESS_UPGRADE, |witness| {
                witness.map(Obstacle::WitnessUpgrade)
            })?;
            check(members, QUORUM, |members| reboot_quorum(members, name))
        }
        Work::CaRotation {
            rotating_server,
            is_upgrading_here,
            upgrading_server,
            nodes,
            upgrading_witness,
            rebooting,
        } => {
            check(
                rotating_server,
                "whether a rotation is under way",
                |server| server.map(Obstacle::Rotation),
            )?;
            // A health gate keeps the credentials that it began with, and would fail.
            check(
                is_upgrading_here,
                "whether this machine is being upgraded",
                |is_upgrading| is_upgrading.then_some(Obstacle::LocalUpgrade),
            )?;
            check(upgrading_server, SERVER_UPGRADE, |holder| {
                holder.map(Obstacle::ServerUpgrade)
            })?;
            check(nodes, NODE_UPGRADE, node_upgrade)?;
            check(upgrading_witness, WITNESS_UPGRADE, |witness| {
                witness.map(Obstacle::WitnessUpgrade)
            })?;
            check(rebooting, REBOOT, |node| node.map(Obstacle::Reboot))
        }
    }
}

/// Applies a rule to a fact. A failed read is an obstacle itself.
fn check<T>(
    fact: Fact<T>,
    question: &'static str,
    rule: impl FnOnce(T) -> Option<Obstacle>,
) -> Result<(), Obstacle> {
    match fact {
        Fact::Known(value) => rule(value).map_or(Ok(()), Err),
        Fact::Failed(error) => Err(Obstacle::Unknown { question, error }),
        Fact::Inaccessible | Fact::CheckedElsewhere => Ok(()),
    }
}

/// A server also waits for the other nodes at home, since a command on it may be driving their tasks.
fn backup(all: &[Arc<Node>], busy_nodes: &[String], name: &str) -> Option<Obstacle> {
    let find = |name: &str| all.iter().find(|node| nodes::name(node) == name);
    let drives_others = is_server(find(name)?);
    let mut busy = busy_nodes.iter().filter_map(|busy| find(busy));
    busy.any(|node| {
        nodes::name(node) == name || (drives_others && is_ready(node) && !is_remote(node))
    })
    .then_some(Obstacle::Backup)
}

fn node_upgrade(all: &[Arc<Node>]) -> Option<Obstacle> {
    let is_on_trial =
        |node: &&Arc<Node>| is_ready(node) && rollback_window(&node.metadata).is_some();
    let node = all.iter().find(is_on_trial)?;
    Some(Obstacle::NodeUpgrade(nodes::name(node).to_owned()))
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
