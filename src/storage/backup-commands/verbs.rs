//! One module for each command that an owner can run.

pub(crate) mod app;
pub(crate) mod app_move;
pub(crate) mod backup;
pub(crate) mod convert;
pub(crate) mod fill;
pub(crate) mod namespace;
pub(crate) mod promote;
pub(crate) mod protect;
pub(crate) mod relocate;
pub(crate) mod remove;
pub(crate) mod restart;
pub(crate) mod restore;
pub mod stale;
pub(crate) mod start;
pub(crate) mod trash;
pub mod trial;
pub(crate) mod unclaimed;
pub(crate) mod undo;
