//! The API server's concurrency limits.

use super::{ApiServerArgument, number};
use crate::values::boolean;

#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Limits {
    pub fairness: bool,
    pub reads: usize,
    pub writes: usize,
}

impl Default for Limits {
    fn default() -> Self {
        Self {
            fairness: true,
            reads: 400,
            writes: 200,
        }
    }
}

pub(super) const ARGUMENTS: &[ApiServerArgument] = &[
    ApiServerArgument {
        name: "enable-priority-and-fairness",
        value: "BOOL",
        default: Some("true"),
        meaning: "Queue requests by FlowSchemas and PriorityLevelConfigurations",
        apply: |a, v| {
            a.limits.fairness = boolean(v)?;
            Ok(())
        },
    },
    ApiServerArgument {
        name: "max-requests-inflight",
        value: "COUNT",
        default: Some("400"),
        meaning: "Max concurrent read requests; with priority and fairness, both limits are summed and shared by the priority levels; 0 is unlimited",
        apply: |a, v| {
            a.limits.reads = number(v)?;
            Ok(())
        },
    },
    ApiServerArgument {
        name: "max-mutating-requests-inflight",
        value: "COUNT",
        default: Some("200"),
        meaning: "Max concurrent mutating requests; 0 is unlimited",
        apply: |a, v| {
            a.limits.writes = number(v)?;
            Ok(())
        },
    },
];
