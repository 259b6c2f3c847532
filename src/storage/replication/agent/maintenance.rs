//! Growing and comparing a volume, once the protocol has nothing to do. Pure.

use sampan_types::replicated::ReplicatedVolume;

use crate::protocol::{Link, Mode, Report};

const COMPARE_EVERY_SECONDS: u32 = 30 * 24 * 3600;

#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) enum Maintenance {
    GrowImage(u64),
    GrowDevice,
    GrowFilesystem,
    /// Holds the standby's token.
    Compare(u32),
}

/// `now` is in seconds since 1970.
pub(super) fn plan(volume: &ReplicatedVolume, own: &Report, now: i64) -> Option<Maintenance> {
    let (state, device) = (volume.state()?, own.device?);
    if own.file_bytes < volume.status.bytes {
        return Some(Maintenance::GrowImage(volume.status.bytes));
    }
    if !own.mounted || !device.is_writable() {
        return None;
    }
    if own.filesystem_bytes < device.bytes {
        return Some(Maintenance::GrowFilesystem);
    }

    let is_idle = state.assignment.mode == Mode::Paired
        && device.is_synchronised()
        && !device.differs
        && device.link == Link::Connected;
    let peer = state
        .report_of(&state.assignment.standby)
        .filter(|_| is_idle)?;
    if device.bytes < own.file_bytes.min(peer.file_bytes) {
        return Some(Maintenance::GrowDevice);
    }
    // A time in the future comes from a clock that was wrong.
    let age = now
        .abs_diff(own.compared_at)
        .min(now.abs_diff(peer.compared_at));
    (age > volume
        .spec
        .compare_every_seconds
        .unwrap_or(COMPARE_EVERY_SECONDS)
        .into())
    .then_some(Maintenance::Compare(peer.trust.token))
}
