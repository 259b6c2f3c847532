//! Metrics in Prometheus' text form, for all components.

pub mod family;
pub mod series;
