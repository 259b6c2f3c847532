//! Explains a volume's state to its owner. Pure.

use serde::{Deserialize, Serialize};

use crate::protocol::arbiter::Presence;
use crate::protocol::{Assignment, Disk, Link, Mode, State};

const DIFFERENT: &str = "a comparison found that the copies differ, so a disk may be failing; check the app's data, and promote the good copy before either node restarts";
const OVERWRITTEN: &str = "a comparison found a difference, and one copy has since overwritten the other; check the app's data, then promote this copy or restore a snapshot";

#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
pub enum Health {
    #[default]
    Creating,
    Healthy,
    /// Pods can use the volume, but something needs attention: usually there is only one current copy.
    Degraded,
    Unavailable,
}

#[derive(Debug, PartialEq, Eq)]
pub struct Assessment {
    pub health: Health,
    pub message: String,
    /// The node whose copy the owner can promote, if the volume cannot help itself.
    pub promotable: Option<String>,
}

/// `presences` are those of the primary and the standby.
pub fn assess(
    state: &State,
    presences: [Presence; 2],
    port: u16,
    has_differed: bool,
) -> Assessment {
    let Assignment {
        primary,
        standby,
        mode,
        ..
    } = &state.assignment;
    let [own, other] =
        [(primary, presences[0]), (standby, presences[1])].map(|(replica, presence)| {
            state
                .last_device(replica)
                .filter(|_| presence == Presence::Ready)
        });
    let nodes = state.assignment.nodes().into_iter().zip(presences);
    let faults =
        Vec::from_iter(nodes.filter_map(|(node, presence)| node_fault(state, node, presence)));
    let cause = match own.map(|device| device.link) {
        _ if !faults.is_empty() => faults.join("; "),
        Some(Link::Resyncing) => "the copies are being synchronised".to_owned(),
        Some(Link::StandAlone | Link::Connecting) if other.is_some() => format!(
            "nodes {} and {} are not connected; each must reach the other's TCP port {port}",
            primary.node, standby.node
        ),
        _ => "the nodes are preparing their copies".to_owned(),
    };

    let is_serving = state.is_mounted() && own.is_some_and(|device| device.is_writable());
    let is_protected = state.in_sync
        && own.is_some_and(|device| device.is_synchronised())
        && other.is_some_and(|device| device.is_proven());
    let has_proof = own
        .is_some_and(|device| device.is_proven() || device.is_connected() || *mode == Mode::Alone)
        || other.is_some_and(|device| device.is_proven() && state.in_sync);
    let whole = [(primary, own), (standby, other)]
        .into_iter()
        .chain(
            state
                .superseded
                .iter()
                .map(|spare| (spare, state.last_device(spare))),
        )
        .find(|(_, device)| device.is_some_and(|one| one.disk > Disk::Inconsistent));
    let whole = whole.map(|(replica, _)| replica.node.clone());

    let impaired = if is_serving {
        Health::Degraded
    } else {
        Health::Unavailable
    };
    let (health, message, promotable) = match mode {
        _ if state.recovering => (
            impaired,
            format!("the cluster was restored, and both copies must confirm their roles: {cause}"),
            whole,
        ),
        Mode::Creating => (Health::Creating, cause, None),
        Mode::Releasing if faults.is_empty() => (
            impaired,
            format!("it is switching over to node {}", standby.node),
            None,
        ),
        Mode::Alone if !is_serving && has_proof => (
            impaired,
            format!("node {} is taking over: {cause}", primary.node),
            None,
        ),
        _ if !is_serving && !has_proof => (
            impaired,
            format!("no reachable copy is proven to be current: {cause}"),
            whole,
        ),
        _ if is_serving && own.is_some_and(|device| device.differs) => {
            (impaired, DIFFERENT.to_owned(), whole)
        }
        _ if is_serving && is_protected && has_differed => {
            (impaired, OVERWRITTEN.to_owned(), whole)
        }
        _ if is_serving && is_protected && faults.is_empty() => {
            (Health::Healthy, String::new(), None)
        }
        _ => (impaired, cause, None),
    };
    Assessment {
        health,
        message,
        promotable,
    }
}

fn node_fault(state: &State, node: &str, presence: Presence) -> Option<String> {
    let is_new = state.assignment.replica_on(node)?.since == state.assignment.epoch;
    let fault = match (presence, state.report(node)) {
        (Presence::Gone, _) => "has left the cluster".to_owned(),
        (Presence::NotReady, _) => "is not ready".to_owned(),
        (_, None) => "has not responded yet; upgrade it if it runs an older version".to_owned(),
        _ if state.is_missing(node) && !is_new => "has lost its copy".to_owned(),
        (_, Some(report)) if report.device.is_some_and(|device| !device.is_attached()) => {
            "has a disk error".to_owned()
        }
        (_, Some(report)) => format!("reports: {}", report.error.as_ref()?),
    };
    Some(format!("node {node} {fault}"))
}
