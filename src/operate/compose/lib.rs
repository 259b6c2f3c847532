//! `sampan compose`: runs a Compose project on the cluster. It is only a client.

pub mod commands;
pub mod convert;
pub mod diagnostic;
pub mod load;
pub mod model;
pub mod plan;
mod print;
