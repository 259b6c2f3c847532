//! Explains a volume's state to its owner. Pure.

use sampan_types::replicated::Health;

use crate::protocol::arbiter::Presence;
use crate::protocol::{Assignment, Disk, Link, Mode, Replica, Report, State};

const REPLACED: &str = "a comparison found that the copies differ, so a disk may be failing, and the standby was built anew; check the app's data, then promote this copy to accept it, or restore a snapshot";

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
        _ if state.is_standby_rejected() => format!(
            "the copy on node {} differs, and is being built anew",
            standby.node
        ),
        Some(Link::Resyncing) => "the copies are being synchronised".to_owned(),
        Some(Link::StandAlone | Link::Connecting) if other.is_some() => format!(
            "nodes {} and {} are not connected; each must reach the other's TCP port {port}",
            primary.node, standby.node
        ),
        _ => waiting_for(state),
    };

    let is_serving = state.is_mounted() && own.is_some_and(|device| device.is_writable());
    let is_protected = state.in_sync
        && state.do_kernels_agree()
        && state.is_verified(primary)
        && state.is_verified(standby)
        && other.is_some_and(|device| device.is_proven());
    let has_proof = own
        .filter(|_| !state.is_suspect(primary))
        .is_some_and(|device| device.is_proven() || device.is_connected() || *mode == Mode::Alone)
        || other.is_some_and(|device| device.is_proven() && state.in_sync);

    let mut copies = whole_copies(state, presences);
    copies.sort_by_key(|(_, report)| report.trust.suspect);
    let mut copies = copies.into_iter().map(|(node, _)| node.to_owned());
    let whole = copies.clone().next();
    let cannot_mount = !is_serving
        && own.is_some_and(|device| device.is_writable())
        && state
            .report(&primary.node)
            .is_some_and(|report| report.error.is_some());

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
        Mode::Alone | Mode::Paired if cannot_mount => (
            impaired,
            format!("node {} cannot mount its copy: {cause}", primary.node),
            copies.find(|node| *node != primary.node),
        ),
        Mode::Alone if !is_serving && has_proof => (
            impaired,
            format!("node {} is taking over: {cause}", primary.node),
            None,
        ),
        _ if !is_serving && !has_proof => (
            impaired,
            format!(
                "no reachable copy is proven to be current: {cause}{}",
                former_copies(state)
            ),
            whole,
        ),
        _ if is_serving && is_protected && has_differed => (impaired, REPLACED.to_owned(), whole),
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

/// Why a standby that could take over waits for the primary.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Handover {
    /// The primary makes progress.
    Flushing,
    /// It was flushing or about to, and its node has fallen silent, as in a shutdown.
    Silent,
    /// It reports no progress.
    Blocked,
}

impl Handover {
    /// `presences` are those of the primary and the standby.
    pub fn of(state: &State, presences: [Presence; 2]) -> Option<Self> {
        let primary = state.last_device(&state.assignment.primary)?;
        if !state.awaits_primary() || primary.hung || presences[1] != Presence::Ready {
            return None;
        }
        match (presences[0], state.flushing()) {
            (Presence::Ready, Some(true)) => Some(Self::Flushing),
            (Presence::Ready, _) => Some(Self::Blocked),
            (_, Some(true)) => Some(Self::Silent),
            _ if state.witnessed_flushing() != Some(false) => Some(Self::Silent),
            _ => None,
        }
    }

    /// `is_stuck` once the owner is offered the command that forces it.
    pub fn message(self, state: &State, is_stuck: bool) -> String {
        let [primary, standby] = state.assignment.nodes();
        let error = state
            .report(primary)
            .and_then(|report| report.error.as_ref());
        let cause = match (self, error) {
            (Self::Flushing, _) => "is still writing the app's data to disk".to_owned(),
            (Self::Silent, _) => {
                "is not ready, and may still be writing the app's data to disk, as in a shutdown"
                    .to_owned()
            }
            (Self::Blocked, _) if state.flushing().is_none() => {
                "may still be writing the app's data to disk, but its version reports no progress"
                    .to_owned()
            }
            (Self::Blocked, Some(error)) => {
                format!(
                    "cannot release the volume, which a backup or a shell may be using: {error}"
                )
            }
            (Self::Blocked, None) => "has yet to release the volume".to_owned(),
        };

        if is_stuck {
            format!(
                "the switchover to node {standby} is stuck, and forcing it loses what is not yet written: node {primary} {cause}"
            )
        } else if state.assignment.mode == Mode::Releasing {
            format!("it is switching over to node {standby}: node {primary} {cause}")
        } else {
            format!("node {primary} {cause}")
        }
    }
}

/// The nodes whose copies the owner could promote: the primary, the standby, and then those with former copies.
fn whole_copies(state: &State, presences: [Presence; 2]) -> Vec<(&str, &Report)> {
    let assigned = state.assignment.nodes();
    let ready = assigned
        .into_iter()
        .zip(presences)
        .filter_map(|(node, presence)| (presence == Presence::Ready).then_some(node));
    let others = state.reports.keys().map(String::as_str);
    ready
        .chain(others.filter(|node| !assigned.contains(node)))
        .filter_map(|node| Some((node, state.report(node)?)))
        .filter(|(_, report)| {
            report
                .device
                .is_some_and(|device| device.disk > Disk::Inconsistent)
        })
        .collect()
}

/// Names the nodes that keep a superseded copy, as the end of a message.
fn former_copies(state: &State) -> String {
    let reports = state.reports.iter();
    reports
        .filter(|(_, report)| report.proof_request.is_some())
        .map(|(node, _)| format!("; node {node} keeps a former copy"))
        .collect()
}

/// What a pair of nodes without a fault has yet to do.
fn waiting_for(state: &State) -> String {
    let copies = [&state.assignment.standby, &state.assignment.primary];
    let find = |applies: &dyn Fn(&Replica) -> bool| copies.into_iter().find(|copy| applies(copy));

    if let Some(copy) = find(&|copy| state.device(copy).is_none()) {
        return format!(
            "node {} is preparing its copy; if that lasts, its disk may hang",
            copy.node
        );
    }
    if state.assignment.mode == Mode::Creating {
        return format!(
            "node {} is formatting the volume",
            state.assignment.primary.node
        );
    }
    if let Some(copy) = find(&|copy| state.trust(copy).is_some_and(|trust| !trust.is_tracked())) {
        return format!(
            "failover waits until the copies have been compared; upgrade node {} for that",
            copy.node
        );
    }
    if state.has_difference() {
        return "failover waits, because the kernels do not agree that the copies are equal"
            .to_owned();
    }
    if let Some(copy) = find(&|copy| !state.is_verified(copy)) {
        let when = if state.in_sync {
            "the copies are being compared"
        } else {
            "failover waits until the copies have been compared"
        };
        return format!(
            "{when}, because the one on node {} was not stopped cleanly or comes from 0.3.0",
            copy.node
        );
    }
    "the nodes are confirming that both copies are current".to_owned()
}

fn node_fault(state: &State, node: &str, presence: Presence) -> Option<String> {
    let is_new = state.assignment.replica_on(node)?.since == state.assignment.epoch;
    let fault = match (presence, state.report(node)) {
        (Presence::Gone, _) => "has left the cluster".to_owned(),
        (Presence::NotReady, _) => "is not ready".to_owned(),
        (_, None) => "has not responded yet".to_owned(),
        _ if state.is_missing(node) && !is_new => "has lost its copy".to_owned(),
        (_, Some(report)) if report.device.is_some_and(|device| !device.is_attached()) => {
            "has a disk error".to_owned()
        }
        (_, Some(report)) if report.device.is_some_and(|device| device.hung) => {
            "has a disk that hangs; check its cable and power, and reboot the node".to_owned()
        }
        (_, Some(report)) if report.trust.suspect && report.error.is_none() => {
            "has a copy that lacks writes, as after its disk was put back from an image".to_owned()
        }
        (_, Some(report)) => format!("reports: {}", report.error.as_ref()?),
    };
    Some(format!("node {node} {fault}"))
}
