//! What upgrades, reboots and CA rotations share: the [`rules`] of a start, the health [`gate`], and the [`subject`] of an order.
#![cfg_attr(not(test), warn(clippy::disallowed_methods))]

pub mod fact;
pub mod floor;
pub mod gate;
pub mod members;
pub mod rules;
pub mod running;
pub mod subject;
pub mod witness;
