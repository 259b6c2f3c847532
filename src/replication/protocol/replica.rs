//! A node's decisions about its copy of one volume.

use serde::{Deserialize, Serialize};

use super::{Assignment, Device, Disk, Endpoint, Link, Mode, State};

/// What a node has recorded beside its copy. It is all that an offline boot goes by.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Record {
    pub assignment: Assignment,
    pub peer: Option<Endpoint>,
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
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Action {
    /// Creates a blank copy.
    Create(Record),
    Record(Record),
    MoveAside,
    Delete,
    Attach,
    /// Kills the volume's users, fails their writes and removes the device.
    Stop,
    Connect,
    Disconnect,
    /// Declares two blank copies equal.
    Initialise,
    /// The kernel refuses this unless it knows that the peer is no rival.
    Promote,
    PromoteAlone {
        forced: bool,
    },
    Resume,
    Format,
    Mount,
    /// Unmounts and demotes. Fails while the volume is in use.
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
        }));
    };

    match state {
        Some(state) if state.assignment.epoch > record.assignment.epoch => {
            adopt(observed, record, state)
        }
        _ => state
            .and_then(|state| learn_peer(observed.node, record, state))
            .or_else(|| carry_out(observed, record)),
    }
}

fn adopt(observed: &Observed<'_>, record: &Record, state: &State) -> Option<Action> {
    let (node, new) = (observed.node, &state.assignment);
    let (own, assigned) = (record.assignment.replica_on(node)?, new.replica_on(node));
    if assigned != Some(own) {
        let is_superseded = state.superseded.contains(own);
        // Until its successor is whole, the owner may have to promote it.
        let is_spare = is_superseded && !state.in_sync && assigned.is_none();
        return match observed.device {
            Some(device) => (!is_spare || device.primary || device.link != Link::StandAlone)
                .then_some(Action::Stop),
            None if is_spare => Some(Action::Attach),
            None if is_superseded => Some(Action::Delete),
            None => Some(Action::MoveAside),
        };
    }

    // This comes before any write to the disk, which may be what has failed.
    if observed
        .device
        .is_some_and(|device| device.primary && new.primary != *own)
    {
        return Some(Action::Stop);
    }
    let peer = record
        .peer
        .clone()
        .filter(|_| new.peer_of(node) == record.assignment.peer_of(node));
    Some(Action::Record(Record {
        assignment: new.clone(),
        peer,
    }))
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
