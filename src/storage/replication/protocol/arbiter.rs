//! The leader's decisions about one volume.

use std::time::Duration;

use sampan_types::replicated::Decision;

use super::{Assignment, Device, Disk, Link, Mode, Replica, State, Trust};

const NOW: Duration = Duration::ZERO;
/// Lets a link or a node come back before anything changes.
const GRACE: Duration = Duration::from_secs(8);
/// A node that does not respond to a request for this long is passed over.
const RESPONSE_TIMEOUT: Duration = Duration::from_secs(30);
/// A primary that neither records an epoch nor reports progress for this long has a disk that hangs.
const RECORD_TIMEOUT: Duration = Duration::from_secs(60);

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Presence {
    Ready,
    NotReady,
    /// The Node was deleted or revoked.
    Gone,
}

/// A change of placement, which the arbiter makes once that is safe.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Move {
    SwitchOver,
    /// A new standby copy on this node.
    Rebuild(String),
}

impl Move {
    /// The next step towards these nodes.
    pub fn towards(assignment: &Assignment, primary: &str, standby: Option<&str>) -> Option<Self> {
        if assignment.standby.node == primary {
            return Some(Self::SwitchOver);
        }
        let mut wanted = [primary].into_iter().chain(standby);
        wanted
            .find(|node| assignment.replica_on(node).is_none())
            .map(|node| Self::Rebuild(node.to_owned()))
    }
}

/// Whether the datastore keeps its quorum without this node. Otherwise the node's death would freeze the other copy for good.
pub fn has_quorum_without(voters: &[String], node: &str) -> bool {
    voters.iter().filter(|voter| *voter != node).count() > voters.len() / 2
}

pub struct Observed {
    pub timeline: u64,
    pub primary: Presence,
    pub standby: Presence,
    /// The primary's node was cordoned when last seen, and has no Pod that uses the volume.
    pub is_drained: bool,
    pub wanted: Option<Move>,
}

/// A decision, and how long it has to stand before it is applied.
pub type Proposal = Option<(Decision, Duration)>;

pub fn decide(state: &State, observed: &Observed) -> Proposal {
    if state.timeline != observed.timeline || (!state.recovering && is_behind_nodes(state)) {
        return Some((
            Decision::BeginRecovery {
                timeline: observed.timeline,
            },
            NOW,
        ));
    }
    if state.recovering {
        return recover(state).map(|decision| (decision, NOW));
    }

    let Assignment {
        primary, standby, ..
    } = &state.assignment;
    if state.in_sync && is_sync_in_doubt(state) {
        return Some((Decision::RevokeSync, NOW));
    }
    match state.assignment.mode {
        Mode::Creating => (state.report_of(primary)?.filesystem_bytes > 0
            && state.do_kernels_agree())
        .then_some((Decision::Enter(Mode::Paired), NOW)),
        Mode::Paired | Mode::Releasing => reject(state)
            .or_else(|| isolate(state, observed))
            .or_else(|| advance(state, observed)),
        Mode::IsolatingPrimary => grant(state, primary, Decision::Enter(Mode::Alone)),
        Mode::IsolatingStandby => grant(state, standby, Decision::Swap(Mode::Alone)),
        Mode::Alone => rejoin(state, observed).map(|decision| (decision, NOW)),
    }
}

/// Whether a node has recorded an assignment that this datastore never issued, as after the server was put back from an image.
fn is_behind_nodes(state: &State) -> bool {
    latest_recorded(state).is_some_and(|latest| supersedes(latest, &state.assignment))
}

/// The last assignment on the disks of the two nodes. Of two with the same epoch, the datastore's wins.
fn latest_recorded(state: &State) -> Option<&Assignment> {
    let known = &state.assignment;
    let recorded = known.nodes().into_iter();
    recorded
        .filter_map(|node| state.report(node)?.assignment.as_ref())
        .max_by_key(|assignment| (assignment.epoch, *assignment == known))
}

fn supersedes(recorded: &Assignment, known: &Assignment) -> bool {
    recorded.epoch >= known.epoch && recorded != known
}

/// Whether a report speaks against failing over. A primary that has crashed since does not, because the standby stays whole.
fn is_sync_in_doubt(state: &State) -> bool {
    let Assignment {
        primary, standby, ..
    } = &state.assignment;
    let is_unverified = state.trust(standby).is_some() && !state.is_verified(standby);
    let is_primary_old = state.trust(primary) == Some(Trust::default());
    is_unverified || is_primary_old || state.has_difference()
}

/// Gives up a standby that differs from a primary that has been checked and mounted, unless a growth explains that.
fn reject(state: &State) -> Proposal {
    let primary = state.device(&state.assignment.primary)?;
    let standby = state.trust(&state.assignment.standby)?;
    // A node of 0.3.0 would keep even a blank copy, and may lack the space for that.
    let is_due = state.has_difference()
        && standby.is_tracked()
        && primary.is_writable()
        && state.is_mounted()
        && !state.is_standby_rejected();
    // Outside a comparison, marked blocks may be those of a resync that is about to begin.
    let delay = if primary.link == Link::Comparing {
        NOW
    } else {
        GRACE
    };
    // The kernel resynchronises marked blocks only after the primary has been alone. Marks that appear in a comparison are
    // its findings, whatever a standby that has just grown takes them for.
    let decision = if primary.link != Link::Comparing && state.is_difference_from_growth() {
        Decision::Enter(Mode::IsolatingPrimary)
    } else {
        Decision::RejectStandby
    };
    is_due.then_some((decision, delay))
}

/// Whether this copy has every acknowledged write.
fn is_current(state: &State, replica: &Replica, device: &Device) -> bool {
    if device.hung || state.is_suspect(replica) {
        return false;
    }
    match (*replica == state.assignment.primary, state.in_sync) {
        (_, true) => device.is_proven(),
        // This survives a reboot only if the copy's metadata says that the standby had yet to catch up.
        (true, false) => device.disk == Disk::UpToDate,
        (false, false) => false,
    }
}

/// Chooses the copy that is to go on alone, if one has to.
fn isolate(state: &State, observed: &Observed) -> Proposal {
    let candidate = |replica: &Replica, presence: Presence| {
        state
            .device(replica)
            .filter(|device| presence == Presence::Ready && is_current(state, replica, device))
    };
    let standby = candidate(&state.assignment.standby, observed.standby);
    // A node whose disk has failed may be unable to say so.
    let is_hung = state
        .last_device(&state.assignment.primary)
        .is_some_and(|device| device.hung);
    let has_lost_disk = standby.is_some_and(|device| is_hung || device.peer_disk == Disk::Diskless);

    if let Some(primary) =
        candidate(&state.assignment.primary, observed.primary).filter(|_| !has_lost_disk)
    {
        let can_connect = observed.standby == Presence::Ready
            && state
                .last_device(&state.assignment.standby)
                .is_some_and(|one| one.is_attached());
        let is_urgent = primary.frozen
            || primary.peer_disk == Disk::Diskless
            || observed.standby == Presence::Gone
            || state.is_standby_rejected();
        let is_stranded = !(primary.is_connected() || primary.primary && can_connect);
        // Its next resync would overwrite the standby, which may be the good copy.
        let report = state.report(&state.assignment.primary.node);
        let cannot_mount = !state.in_sync
            && primary.is_writable()
            && report.is_some_and(|report| !report.mounted && report.error.is_some());
        let is_rebuilding = matches!(observed.wanted, Some(Move::Rebuild(_)));
        let is_due = is_urgent || is_stranded || cannot_mount || is_rebuilding;
        return is_due.then_some((
            Decision::Enter(Mode::IsolatingPrimary),
            if is_urgent { NOW } else { GRACE },
        ));
    }

    let standby = standby?;
    // A takeover would drop the primary's page cache. Its death or its own timeout ends the link, and so this wait.
    if standby.peer_primary && !has_lost_disk {
        let is_releasing = state.assignment.mode == Mode::Releasing;
        let witnessed = state.witnessed_flushing();
        match observed.primary {
            Presence::Gone if observed.is_drained && !is_releasing => {
                return Some((Decision::Enter(Mode::Releasing), NOW));
            }
            // A revocation deletes the Pods, which looks like a move. But the app runs on, and its writes would never end.
            Presence::Gone if !observed.is_drained && is_releasing => {
                if state.flushing() == Some(true) {
                    return None;
                }
            }
            // The primary's last report says nothing about the present.
            Presence::Gone | Presence::NotReady if is_releasing => {
                return (witnessed == Some(false))
                    .then_some((Decision::Enter(Mode::IsolatingStandby), RECORD_TIMEOUT));
            }
            _ if [state.flushing(), witnessed].contains(&Some(true)) => return None,
            _ => {}
        }
    }

    // The kernel may not notice the failed disk of an idle volume, but its node can record no new epoch.
    let is_behind = state.device(&state.assignment.primary).is_none();
    let has_error = state
        .report(&state.assignment.primary.node)
        .is_some_and(|report| report.error.is_some());
    // Before 0.5.0, a node whose disk is busy is as silent as one whose disk hangs.
    let may_be_busy = state.assignment.mode == Mode::Releasing && state.flushing().is_none();
    let delay = match observed.primary {
        Presence::Gone => NOW,
        _ if has_lost_disk || !standby.is_connected() => GRACE,
        Presence::Ready if is_behind && has_error => GRACE,
        Presence::Ready if is_behind && !may_be_busy => RECORD_TIMEOUT,
        // Only Sampan is down there, so the app keeps its volume until it is evicted.
        Presence::NotReady if observed.wanted == Some(Move::SwitchOver) => RESPONSE_TIMEOUT,
        _ => return None,
    };
    Some((Decision::Enter(Mode::IsolatingStandby), delay))
}

fn grant(state: &State, candidate: &Replica, decision: Decision) -> Proposal {
    Some(
        match state
            .device(candidate)
            .filter(|device| device.link == Link::StandAlone)
        {
            Some(device) if is_current(state, candidate, &device) => (decision, NOW),
            Some(_) => (Decision::Enter(Mode::Paired), NOW),
            None => (Decision::Enter(Mode::Paired), RESPONSE_TIMEOUT),
        },
    )
}

/// The steps of a connected pair.
fn advance(state: &State, observed: &Observed) -> Proposal {
    let is_releasing = state.assignment.mode == Mode::Releasing;
    let may_switch = observed.wanted == Some(Move::SwitchOver)
        && [observed.primary, observed.standby] == [Presence::Ready; 2];
    if is_releasing && !may_switch {
        // A primary that has fallen silent may still be flushing, and the standby watches that only in this mode.
        let is_watching =
            observed.primary != Presence::Ready && observed.standby == Presence::Ready;
        return (!is_watching).then_some((Decision::Enter(Mode::Paired), NOW));
    }

    let primary = state
        .device(&state.assignment.primary)
        .filter(Device::is_synchronised);
    let standby = state
        .device(&state.assignment.standby)
        .filter(Device::is_proven);
    let Some((primary, _)) = primary.zip(standby) else {
        // A new epoch would only be one more write for a busy disk.
        let may_be_flushing = state.flushing() != Some(false)
            && state
                .last_device(&state.assignment.primary)
                .is_some_and(|device| device.primary);
        return (is_releasing && !may_be_flushing)
            .then_some((Decision::Enter(Mode::Paired), RESPONSE_TIMEOUT));
    };
    match (state.in_sync, is_releasing) {
        (false, _) if can_confirm(state) => Some((Decision::ConfirmSync, NOW)),
        (false, _) => is_releasing.then_some((Decision::Enter(Mode::Paired), NOW)),
        (true, false) => may_switch.then_some((Decision::Enter(Mode::Releasing), NOW)),
        // Only the demotion proves that all data is written. No timeout replaces it, but the owner can.
        (true, true) if primary.primary => None,
        (true, true) => Some((Decision::Swap(Mode::Paired), NOW)),
    }
}

fn can_confirm(state: &State) -> bool {
    state.do_kernels_agree()
        && state.is_verified(&state.assignment.primary)
        && state.is_verified(&state.assignment.standby)
        && !state.is_standby_rejected()
}

fn rejoin(state: &State, observed: &Observed) -> Option<Decision> {
    // Until the primary's file system has been checked and mounted, the standby's copy may be the last good one.
    state
        .device(&state.assignment.primary)
        .filter(|device| device.is_writable() && state.is_mounted())
        .filter(|_| observed.primary == Presence::Ready)?;
    if let Some(Move::Rebuild(node)) = &observed.wanted {
        return Some(Decision::Rebuild(node.clone()));
    }
    if state.is_standby_rejected() {
        let node = state.assignment.standby.node.clone();
        return (observed.standby == Presence::Ready).then_some(Decision::Rebuild(node));
    }
    let standby = state.device(&state.assignment.standby)?;
    (observed.standby == Presence::Ready && standby.is_attached())
        .then_some(Decision::Enter(Mode::Paired))
}

/// A role changes only after one of the two nodes has recorded a later assignment, so their disks lead to the last one.
fn recover(state: &State) -> Option<Decision> {
    let known = &state.assignment;
    let latest = latest_recorded(state)?;
    if supersedes(latest, known) {
        return Some(Decision::Learn(latest.clone()));
    }

    // A node that had lost its copy may have created a blank one from the restored state, and that knows nothing.
    let is_original = |replica: &Replica| {
        let recorded = state
            .report_of(replica)
            .and_then(|report| report.assignment.as_ref());
        recorded.is_some_and(|one| one.epoch > replica.since)
    };
    let is_last =
        is_original(&known.primary) && (known.mode == Mode::Alone || is_original(&known.standby));
    is_last.then_some(Decision::EndRecovery)
}
