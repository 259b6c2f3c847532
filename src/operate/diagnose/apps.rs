//! The state of each app, which is what an owner thinks in: a workload, whatever its Pods are called.

use jiff::Timestamp;
use serde::{Deserialize, Serialize};

use crate::kind::Subject;

#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum AppState {
    /// It works. A CronJob or a Job works if its last run has succeeded.
    Up,
    /// It serves, but has a problem: a replica is missing, or something is about to go wrong.
    Degraded,
    /// It has stopped working, or its visitors get errors.
    Down,
    /// It has not shown yet that it works: it is starting, retrying, or waiting for its first run.
    Starting,
    /// The owner has scaled it to zero or suspended it, or no node is meant to run it.
    Stopped,
}

/// A Deployment, StatefulSet, DaemonSet or CronJob, or a Job or Pod that none of these has made.
#[derive(Debug, Clone, PartialEq, Eq, Serialize)]
pub struct App {
    pub subject: Subject,
    /// The name of its project or release, or else the subject's; for a Pod that an operator has made, the name of its owner.
    pub name: String,
    pub state: AppState,
    /// The [key](crate::problems::Problem::key) of its worst problem.
    pub problem: Option<String>,
    /// Of all containers of its current Pods.
    pub restarts: i64,
    /// When a CronJob or a Job last succeeded.
    #[serde(serialize_with = "crate::problems::rfc3339")]
    pub last_success: Option<Timestamp>,
}

/// What became of the objects of a problem that is no longer listed. Of several objects, the greatest counts.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum Recovery {
    /// The app no longer exists.
    Removed,
    /// The owner has stopped the app.
    Stopped,
    /// It is seen to work.
    Works,
    /// Nothing shows yet that it works, so the problem is not over.
    Unproven,
}
