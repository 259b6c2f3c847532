//! The order of a reboot's step to a node, and the node's reply.
//!
//! Any user who may write a Node can write an order, so it only wakes the node, which then reads the `RebootPlan`.

use std::fmt;

use k8s_openapi::api::core::v1::Node;
use serde::{Deserialize, Serialize};

use super::{Run, Step};
use crate::{annotation, keys};

/// Written as `RUN/STEP`.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Order {
    pub run: String,
    pub step: Step,
}

/// Written after its order and a space.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum Reply {
    Passed,
    NotNeeded,
    BackingUp,
    GoingDown,
    Recalled,
    #[serde(untagged)]
    Failed(String),
}

impl Order {
    /// The order for the current step of a run.
    pub fn of_run(run: &Run) -> Self {
        Self {
            run: run.id.clone(),
            step: run.step,
        }
    }

    pub fn on_node(node: &Node) -> Option<Self> {
        let (run, step) = annotation(&node.metadata, keys::REBOOT)?.rsplit_once('/')?;
        Some(Self {
            run: run.to_owned(),
            step: serde_json::from_value(step.into()).ok()?,
        })
    }

    /// The node's reply, if that is to this order.
    pub fn reply(&self, node: &Node) -> Option<Reply> {
        let reply =
            annotation(&node.metadata, keys::REBOOT_REPLY)?.strip_prefix(&format!("{self} "))?;
        serde_json::from_value(reply.into()).ok()
    }

    /// The value of [`keys::REBOOT_REPLY`].
    pub fn answer(&self, reply: &Reply) -> String {
        format!("{self} {}", fmt::from_fn(|out| reply.serialize(out)))
    }
}

impl fmt::Display for Order {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(out, "{}/", self.run)?;
        self.step.serialize(out)
    }
}
