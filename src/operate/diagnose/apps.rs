//! The state of each app, which is what an owner thinks in: a workload, whatever its Pods are called.

use std::collections::BTreeSet;

use jiff::Timestamp;
use serde::{Deserialize, Serialize};

use crate::kind::{Kind, Subject};
use crate::problems::{Problem, Severity};
use crate::report::{Diagnosis, Finding, Layer, Overview};
use crate::web::Verdict;

#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum AppState {
    /// It works. A CronJob or a Job works if its last run has succeeded, and a Compose service's Job also if it keeps running.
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
    /// Whether a health check or the answer of a web port can show that it works. Without, an app that is up just runs.
    pub has_evidence: bool,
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

impl App {
    fn is_called(&self, name: &str) -> bool {
        self.name == name || self.subject.name == name
    }
}

impl Overview {
    /// The namespaces that have an app of this name. Each such app is one of its own.
    pub fn namespaces_of(&self, name: &str) -> BTreeSet<String> {
        let apps = self.list.apps.iter().filter(|app| app.is_called(name));
        apps.map(|app| app.subject.namespace.clone()).collect()
    }

    /// The part about the apps and objects of this name. `None` if there are none; all of it if the cluster cannot tell.
    pub fn of_app(mut self, name: &str) -> Option<Self> {
        if !self.list.is_complete {
            if self.is_healthy() {
                self.diagnoses.push(verdict(
                    Layer::Api,
                    format!("Cannot tell how {name} is, because the apps cannot be listed"),
                ));
            }
            return Some(self);
        }
        let apps = &mut self.list.apps;
        apps.retain(|app| app.is_called(name));
        let is_own = |subject: &Subject| {
            subject.name == name || apps.iter().any(|app| app.subject == *subject)
        };

        let is_about = |diagnosis: &Diagnosis| {
            diagnosis
                .subject
                .iter()
                .chain(&diagnosis.finding.path)
                .any(is_own)
        };
        let has_cause = |diagnosis: &Diagnosis, problem: &Problem| {
            diagnosis.problem.as_ref() == Some(&problem.key)
        };
        let concerns = |problem: &Problem| {
            problem.apps.iter().any(|app| app == name)
                || problem.affects.iter().any(is_own)
                || self
                    .diagnoses
                    .iter()
                    .any(|diagnosis| is_about(diagnosis) && has_cause(diagnosis, problem))
        };
        self.list.problems.retain(concerns);
        self.list.in_progress.retain(concerns);
        let problems = &self.list.problems;
        self.diagnoses.retain(|diagnosis| {
            is_about(diagnosis)
                || problems
                    .iter()
                    .chain(&self.list.in_progress)
                    .any(|problem| has_cause(diagnosis, problem))
        });
        if self.diagnoses.is_empty() && apps.is_empty() {
            return None;
        }

        let is_broken = apps.iter().any(|app| app.state == AppState::Down)
            || problems
                .iter()
                .any(|problem| problem.severity == Severity::Critical);
        if is_broken && !self.diagnoses.iter().any(Diagnosis::fails) {
            let layer = problems
                .first()
                .map_or(Layer::Controller, |problem| problem.layer);
            self.diagnoses
                .push(verdict(layer, format!("{name} does not work")));
        }

        let state = if !apps.is_empty() && apps.iter().all(|app| app.state == AppState::Stopped) {
            "is stopped"
        } else if !problems.is_empty() || apps.iter().any(|app| app.state == AppState::Degraded) {
            "works, but has a problem"
        } else if apps.iter().any(|app| app.state == AppState::Starting) {
            "has not shown yet that it works"
        } else if apps.iter().any(|app| app.has_evidence) || apps.iter().all(has_succeeded) {
            "is healthy"
        } else {
            "is running"
        };
        let unclear = self.checks.iter();
        let unclear = unclear.filter(|check| check.verdict != Verdict::Works);
        let remarks = String::from_iter(unclear.map(|check| format!("; {check}")));

        let doubtful = self
            .diagnoses
            .iter()
            .find(|diagnosis| diagnosis.is_partial)
            .cloned();
        self.healthy =
            doubtful.unwrap_or_else(|| verdict(Layer::None, format!("{name} {state}{remarks}")));
        let answers = self.checks.iter().map(ToString::to_string);
        self.healthy.finding.evidence.extend(answers);
        Some(self)
    }
}

/// Whether an app that is up has shown that by the end of a run.
fn has_succeeded(app: &App) -> bool {
    app.subject.kind == Kind::CronJob || app.last_success.is_some()
}

fn verdict(layer: Layer, text: String) -> Diagnosis {
    Diagnosis::new(
        None,
        Finding::new(layer, text, "sudo sampan why"),
        Vec::new(),
    )
}
