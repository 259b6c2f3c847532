//! How the leader and the two nodes of a volume act on the [`State`] that they share.
//!
//! Only the [`arbiter`] changes the [`Assignment`], by compare-and-swap. A [`replica`] writes each new one to its disk, acts only
//! on what is written there, and sends a [`Report`]. No clocks are compared. The only wait that safety depends on is that
//! of [`Device::unsettled`].

pub mod arbiter;
pub mod replica;
#[cfg(test)]
mod simulation;

pub use sampan_types::replicated::Trust;
pub use sampan_types::replicated::state::{
    Assignment, Device, Disk, Endpoint, Link, Mode, Replica, Report, State,
};
