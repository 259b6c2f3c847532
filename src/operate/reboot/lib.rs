//! `sampan node reboot` and the weekly window.
//!
//! A [`command`] only writes the `RebootPlan`. The leader's [`controller`] takes one machine at a time through the `steps`, so a
//! run survives the reboot of any server. Each node's [`worker`] carries out the [`order`] of a step, and runs the upgrade's health
//! gate.
#![cfg_attr(not(test), warn(clippy::disallowed_methods))]

mod cluster;
pub mod command;
pub mod controller;
mod drain;
pub mod host;
pub mod order;
mod steps;
#[cfg(test)]
mod tests;
pub mod worker;
