//! Metrics in the Prometheus text format, for all components.

mod bounded;
pub mod family;
pub mod process;
pub mod series;
