//! A node's decisions about its copy of one volume.

use std::cmp::Ordering;

use serde::{Deserialize, Serialize};

use super::{Assignment, Device, Disk, Endpoint, Link, Mode, State, Trust};
use crate::order::{self, Point};

/// What a node has recorded beside its copy. It is all that an offline boot goes by.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Record {
    pub assignment: Assignment,
    pub peer: Option<Endpoint>,
    /// 0.3.0 neither writes nor keeps this, so what it has touched is unverified.
    #[serde(default)]
    pub trust: Trust,
}

pub struct Observed<'a> {
    pub node: &'a str,
    /// `None` without a server. It may be of any age.
    pub state: Option<&'a State>,
    pub record: Option<&'a Record>,
    pub device: Option<Device>,
    pub is_mounted: bool,
    pub is_formatted: bool,
    /// The kernel has the addresses and the key that the record calls for.
    pub is_link_current: bool,
    /// False for a while after each attempt.
    pub may_connect: bool,
    /// The present connection is the one over which [`Action::Initialise`] ran.
    pub has_skipped_sync: bool,
    /// The copy was stopped before the blocks of its last resync were flushed, and has not connected since.
    pub has_interrupted_resync: bool,
    /// The node's recent [`super::Report::proof_request`].
    pub proof_request: Option<u32>,
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Action {
    /// Creates a blank copy.
    Create(Record),
    Record(Record),
    MoveAside,
    Delete,
    /// Notes the attachment in the record's [`Trust`] first.
    Attach,
    /// Does that for a device which 0.3.0 has attached.
    Track,
    /// Kills the volume's users, fails their writes and removes the device.
    Stop,
    Connect,
    Disconnect,
    /// Declares two blank copies equal.
    Initialise,
    /// Marks every block, so that the next resync checks all of them by checksum.
    Invalidate,
    /// Starts a comparison with the standby that has this token.
    Compare(u32),
    /// The kernel refuses this unless it knows that the peer is no rival.
    Promote,
    PromoteAlone {
        forced: bool,
    },
    Resume,
    Format,
    Mount,
    /// Flushes, unmounts and demotes. Fails while the volume is in use.
    Release,
}

pub fn plan(observed: &Observed<'_>) -> Option<Action> {
    let state = observed.state.filter(|state| !state.recovering);
    let Some(record) = observed.record else {
        if observed.device.is_some() {
            return Some(Action::Stop);
        }
        let assignment = state?.assignment.clone();
        let is_new = assignment.replica_on(observed.node)?.since == assignment.epoch;
        return is_new.then_some(Action::Create(Record {
            assignment,
            peer: None,
            trust: Trust::of_new_copy(),
        }));
    };

    // A node attaches its copy without a server if that takes long to respond.
    let is_unused = observed.device.is_none_or(|device| !device.primary);
    if is_unused && !record.trust.suspect && has_gone_back(observed, record) {
        return Some(distrust(record));
    }

    let is_foreign = record.assignment.replica_on(observed.node).is_none();
    match state {
        Some(state) if state.assignment.epoch > record.assignment.epoch || is_foreign => {
            adopt(observed, record, state)
        }
        _ => state
            .and_then(|state| learn_peer(observed.node, record, state))
            .or_else(|| carry_out(observed, record))
            .or_else(|| verify(observed, record, state?)),
    }
}

/// A replica's place in the order of copies. Its epochs count on across restores, so it needs no lineage.
fn point_at(epoch: u64) -> Point<'static> {
    Point {
        sequence: epoch,
        is_directory: true,
        ..Point::default()
    }
}

fn is_older(first: Point<'_>, second: Point<'_>) -> bool {
    order::compare(first, second, |_, _| false) == Some(Ordering::Less)
}

/// Whether a standby or a former one holds nothing that the primary lacks. The state's word is not enough: a datastore that was
/// put back from an image does not know that this copy had taken over.
fn is_older_than_primary(node: &str, record: &Record, state: &State) -> bool {
    let recorded = &record.assignment;
    let peer = recorded.peer_of(node);
    // A copy takes over and hands back only after it has recorded a later mode.
    let has_written_alone = recorded.mode == Mode::Alone && recorded.primary.node == node;
    let has_unknown_peer =
        state.assignment.replica_on(&peer.node) != Some(peer) && !state.superseded.contains(peer);
    let has_unknown_data =
        state.assignment.mode == Mode::Creating && recorded.mode != Mode::Creating;

    let own = Point {
        is_final: has_written_alone || has_unknown_peer || has_unknown_data,
        ..point_at(recorded.epoch)
    };
    !record.trust.suspect && is_older(own, point_at(state.assignment.epoch))
}

/// Whether the node has reported a later record than it has now: its disk was put back from an image.
fn has_gone_back(observed: &Observed<'_>, record: &Record) -> bool {
    let own = record.assignment.replica_on(observed.node);
    let report = own.and_then(|own| observed.state?.report_of(own));
    report.is_some_and(|report| {
        let epoch = report.assignment.as_ref().map_or(0, |last| last.epoch);
        // After a rollback to 0.3.0 the count starts again, below the one that the report has kept.
        let has_fewer_attachments = observed.device.is_none()
            && record.trust.is_tracked()
            && report.trust.attachments > record.trust.attachments;
        is_older(point_at(record.assignment.epoch), point_at(epoch)) || has_fewer_attachments
    })
}

fn distrust(record: &Record) -> Action {
    let mut record = record.clone();
    record.trust.suspect = true;
    Action::Record(record)
}

fn adopt(observed: &Observed<'_>, record: &Record, state: &State) -> Option<Action> {
    let node = observed.node;
    let new = &state.assignment;
    // The disk of another machine has a record that does not name this node.
    let own = record.assignment.replica_on(node);
    let is_chosen = new.forced && new.primary.node == node;
    let is_assigned = own.map_or(is_chosen, |own| new.replica_on(node) == Some(own));
    if !is_assigned {
        return retire(observed, record, state);
    }

    // This comes before any write to the disk, which may be what has failed.
    if observed
        .device
        .is_some_and(|device| device.primary && new.primary.node != node)
    {
        return Some(Action::Stop);
    }
    let peer = record
        .peer
        .clone()
        .filter(|_| own.is_some() && new.peer_of(node) == record.assignment.peer_of(node));
    let mut trust = record.trust;
    trust.suspect &= !is_chosen;
    // A resync would overwrite what only this copy has. A suspect one is moved aside instead.
    trust.suspect |= new.standby.node == node && !is_older_than_primary(node, record, state);
    Some(Action::Record(Record {
        assignment: new.clone(),
        peer,
        trust,
    }))
}

/// Whether this copy is a former standby, which is removed only once the primary proves to be there.
pub fn is_superseded(node: &str, record: &Record, state: &State) -> bool {
    let own = record.assignment.replica_on(node);
    own.is_some_and(|own| state.superseded.contains(own))
}

/// The steps for a copy that is no longer one of the volume's two.
fn retire(observed: &Observed<'_>, record: &Record, state: &State) -> Option<Action> {
    let own = record.assignment.replica_on(observed.node);
    let is_superseded = is_superseded(observed.node, record, state);
    // Copies that were superseded during the creation have never held data.
    let is_proven = state.assignment.mode == Mode::Creating
        || observed
            .proof_request
            .is_some_and(|request| state.has_proof(request));
    let awaits_proof = is_superseded && !is_proven;

    let needs_space = state.assignment.replica_on(observed.node).is_some();
    // The owner may have to promote it: until the primary is mounted and, if it can stay, until its successor is whole.
    let is_spare = if needs_space {
        state.assignment.mode != Mode::Creating && (!state.is_mounted() || awaits_proof)
    } else {
        // Only the owner knows why another machine's disk is here.
        own.is_none() || awaits_proof || (!state.in_sync && (is_superseded || !state.is_mounted()))
    };
    match observed.device {
        Some(device) => {
            (!is_spare || device.primary || device.link != Link::StandAlone).then_some(Action::Stop)
        }
        None if is_spare => Some(Action::Attach),
        None if is_superseded
            && is_proven
            && is_older_than_primary(observed.node, record, state) =>
        {
            Some(Action::Delete)
        }
        None => Some(Action::MoveAside),
    }
}

/// A peer's address may change. Its key may not: a new key means a new copy, which needs a new assignment.
fn learn_peer(node: &str, record: &Record, state: &State) -> Option<Action> {
    if state.assignment != record.assignment || record.assignment.mode == Mode::Alone {
        return None;
    }
    let peer = state
        .report_of(record.assignment.peer_of(node))?
        .endpoint
        .as_ref()?;
    let is_news = record
        .peer
        .as_ref()
        .is_none_or(|known| known != peer && known.public_key == peer.public_key);
    is_news.then(|| {
        Action::Record(Record {
            peer: Some(peer.clone()),
            ..record.clone()
        })
    })
}

fn carry_out(observed: &Observed<'_>, record: &Record) -> Option<Action> {
    let assignment = &record.assignment;
    let is_primary = *assignment.replica_on(observed.node)? == assignment.primary;
    let device = match observed.device {
        None => return Some(Action::Attach),
        // Attaching to a live device would hide that the copy has missed writes.
        Some(device) if !device.is_attached() => return Some(Action::Stop),
        Some(device) => device,
    };

    if record.trust.suspect {
        return None;
    }
    if observed.has_interrupted_resync {
        if device.disk == Disk::Inconsistent {
            return Some(Action::Invalidate);
        }
        // The resync has ended, but its last blocks may be lost. A standby is compared before it counts; a primary would serve them.
        if is_primary && assignment.mode != Mode::Alone {
            return Some(distrust(record));
        }
    }

    let wants_link = match assignment.mode {
        Mode::Creating | Mode::Paired | Mode::Releasing => true,
        Mode::IsolatingPrimary => !is_primary,
        Mode::IsolatingStandby => is_primary,
        Mode::Alone => false,
    };
    match device.link {
        Link::StandAlone if wants_link && record.peer.is_some() && observed.may_connect => {
            return Some(Action::Connect);
        }
        Link::StandAlone => {}
        _ if !wants_link || !observed.is_link_current => return Some(Action::Disconnect),
        _ => {}
    }
    serve(observed, assignment, device).filter(|_| is_primary)
}

/// The primary's steps.
fn serve(observed: &Observed<'_>, assignment: &Assignment, device: Device) -> Option<Action> {
    let has_standby =
        device.is_connected() && !device.peer_primary && device.peer_disk > Disk::Diskless;
    let are_blank = has_standby && [device.disk, device.peer_disk] == [Disk::Inconsistent; 2];

    match assignment.mode {
        Mode::Releasing => (device.primary && !device.frozen).then_some(Action::Release),
        Mode::Creating if are_blank => Some(Action::Initialise),
        // A packet in which the standby still calls itself inconsistent may be on its way, and would end the replication.
        // Only a new connection is free of it.
        Mode::Creating if observed.has_skipped_sync => {
            let standby = observed.state?.device(&assignment.standby)?;
            (device.is_connected() && standby.disk == Disk::UpToDate).then_some(Action::Disconnect)
        }
        Mode::Creating if !device.is_synchronised() => None,
        Mode::Creating | Mode::Paired if !device.primary => {
            (has_standby && device.disk == Disk::UpToDate).then_some(Action::Promote)
        }
        Mode::Creating => (!observed.is_formatted).then_some(Action::Format),
        Mode::Alone if !device.primary => {
            (device.disk > Disk::Inconsistent).then_some(Action::PromoteAlone {
                forced: assignment.forced,
            })
        }
        Mode::Alone if device.frozen => Some(Action::Resume),
        _ => (device.is_writable() && !observed.is_mounted).then_some(Action::Mount),
    }
}

/// The steps that make an unverified copy a verified one.
fn verify(observed: &Observed<'_>, record: &Record, state: &State) -> Option<Action> {
    let device = observed.device?;
    let assignment = &record.assignment;
    if !record.trust.is_tracked() {
        return Some(Action::Track);
    }

    let peer = state.trust(assignment.peer_of(observed.node))?;
    if !record.trust.verified && peer.has_matched(&record.trust) {
        let mut record = record.clone();
        record.trust.verified = true;
        return Some(Action::Record(record));
    }

    let are_verified = record.trust.verified && peer.verified;
    let is_needed = !are_verified && !record.trust.has_matched(&peer);
    let is_possible = assignment.mode == Mode::Paired
        && observed.is_mounted
        && peer.is_tracked()
        && device.link == Link::Connected
        && device.is_synchronised()
        && !device.differs;
    (is_needed && is_possible).then_some(Action::Compare(peer.token))
}
