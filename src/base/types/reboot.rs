//! The custom resource `RebootPlan`. There is one, which is created with its CRD at the first use.

mod order;
pub mod window;

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use k8s_openapi::apimachinery::pkg::apis::meta::v1::ObjectMeta;
use k8s_openapi::jiff::Timestamp;
use serde::{Deserialize, Serialize};
use serde_json::{Value, json};

use crate::crd::{CustomResource, object, open};
use window::Window;

pub use order::{Order, Reply};

const MAX_CAUSE_CHARS: usize = 400;
pub const CRD_NAME: &str = "rebootplans.nodes.sampan.io";

#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
pub struct RebootPlan {
    pub metadata: ObjectMeta,
    pub window: Option<Window>,
    /// The current run, or the last one.
    pub run: Option<Run>,
}

#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub struct Run {
    pub id: String,
    /// The nodes that remain. `step` is that of the first.
    pub queue: Vec<String>,
    pub step: Step,
    pub if_needed: bool,
    /// The window has started it.
    pub unattended: bool,
    pub cancelled: bool,
    /// For each step.
    pub timeout_seconds: u32,
    /// No machine goes down later than this.
    pub not_after: Timestamp,
    /// Of each node, when the run began.
    pub boot_ids: BTreeMap<String, String>,
    /// The UIDs of the first node's Pods that can run elsewhere.
    pub movable_pods: BTreeSet<String>,
    /// By the UIDs of its Pods' controllers, how many Pods were ready before the drain.
    pub workloads: BTreeMap<String, usize>,
    /// What holds up the step.
    pub obstacle: Option<String>,
    pub log: Vec<String>,
    pub failure: Option<Failure>,
}

#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub enum Step {
    /// The node says whether it needs a reboot, and passes the health gate.
    #[default]
    Checking,
    /// Until the cluster can spare the node.
    Waiting,
    Draining,
    /// Until the node is back, and has passed the health gate.
    Rebooting,
    /// Until its workloads and volumes are healthy again.
    Settling,
}

#[derive(Debug, Clone, PartialEq, Serialize, Deserialize, thiserror::Error)]
#[error("the reboot stopped at {node}: {cause}")]
pub struct Failure {
    pub node: String,
    pub cause: String,
}

impl Run {
    pub fn enter(&mut self, step: Step, news: &str) {
        let line = format!("{}: {news}", self.node().unwrap_or_default());
        self.log.push(line);
        self.step = step;
        self.obstacle = None;
    }

    pub fn next_machine(&mut self, news: &str) {
        self.enter(Step::Checking, news);
        self.queue = self.queue.iter().skip(1).cloned().collect();
    }

    /// Ends the run without a failure.
    pub fn abandon(&mut self, why: &str) {
        let left = std::mem::take(&mut self.queue).join(", ");
        self.log.push(format!("{why}; not done: {left}"));
        self.cancelled = true;
        self.obstacle = None;
    }

    /// The node whose turn it is; `None` once the run has ended.
    pub fn node(&self) -> Option<&str> {
        self.queue.first().map(String::as_str)
    }

    pub fn timeout(&self) -> Duration {
        Duration::from_secs(self.timeout_seconds.into())
    }
}

impl RebootPlan {
    /// Ends the run. The window is suspended too, unless a command has failed before its machine went down.
    pub fn fail(&mut self, cause: &str) {
        let Some(run) = &mut self.run else {
            return;
        };
        // A node does not get to control root's terminal.
        let cause = cause.replace(char::is_control, " ");
        run.failure = run.node().map(|node| Failure {
            node: node.to_owned(),
            cause: cause.chars().take(MAX_CAUSE_CHARS).collect(),
        });
        run.abandon("giving up");
        if let Some(window) = &mut self.window
            && (run.unattended || run.step >= Step::Rebooting)
        {
            window.failure.clone_from(&run.failure);
        }
    }

    pub fn active_run(&self) -> Option<&Run> {
        self.run.as_ref().filter(|run| run.node().is_some())
    }
}

crate::custom_resource!(
    RebootPlan,
    "nodes.sampan.io",
    "rebootplans",
    ClusterResourceScope
);

impl CustomResource for RebootPlan {
    fn schema() -> Value {
        object(json!({"window": open(), "run": open()}))
    }
}
