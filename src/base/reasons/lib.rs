//! Reasons that travel as text in conditions, events and errors. Pure.
//!
//! The component that reports a reason and those that read it, such as `sampan why`, use the same definition, so neither can be
//! reworded alone. Nodes of earlier releases write these texts too: a definition may be added, but not changed.

pub mod api_server;
pub mod checks;
pub mod components;
pub mod job;
pub mod kubelet;
pub mod scheduling;
pub mod status;
mod template;

pub use template::Template;
