//! Takes tasks from the Node's annotations, starts them in turn, and writes their reports.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::{Duration, Instant};

use k8s_openapi::jiff::Timestamp;
use sampan_client::nodes::OwnNode;
use sampan_client::{Error, Reconcile, Reconciler};
use sampan_kubelet::volumes::path_hold;
use sampan_types::keys::VOLUME_REPORT_PREFIX;
use serde_json::{Map, Value, json};

use super::Worker;
use crate::repository::control::{Job, Progress};
use crate::task::{self, Outcome, Report, Task};

const PROGRESS_INTERVAL: Duration = Duration::from_secs(1);

pub(super) struct Queue {
    worker: Arc<Worker>,
    node: OwnNode,
    /// By task. The cached Node may not have them yet.
    reports: BTreeMap<String, Report>,
    running: Option<(String, Job<Outcome>)>,
    reported_at: Instant,
}

impl Reconcile for Queue {
    async fn reconcile(&mut self, api: &Reconciler) -> Result<(), Error> {
        let Some(node) = self.node.get().await else {
            return Ok(());
        };
        // Before any task is answered, so that a command knows its hold to be in force.
        path_hold::enforce(&node);
        let tasks = task::tasks(&node);
        self.reports
            .retain(|id, _| tasks.iter().any(|(other, _)| other == id));
        for (id, task) in &tasks {
            let queued = || Report {
                progress: Progress {
                    phase: "waiting for the node's other tasks".into(),
                    ..Progress::default()
                },
                outcome: None,
            };
            let report = self
                .reports
                .entry(id.clone())
                .or_insert_with(|| task::report(&node, id).unwrap_or_else(queued));
            if report.outcome.is_none() {
                report.outcome = self.worker.respond_at_once(&task.action).await;
            }
        }
        self.collect();
        let revision = node
            .metadata
            .resource_version
            .as_deref()
            .unwrap_or_default();
        self.start_next(&tasks, revision.parse().unwrap_or(0), api);

        let mut changes = Map::new();
        let annotations = node.metadata.annotations.iter().flatten();
        for (key, _) in annotations.filter(|(key, _)| {
            key.strip_prefix(VOLUME_REPORT_PREFIX)
                .is_some_and(|id| !self.reports.contains_key(id))
        }) {
            changes.insert(key.clone(), Value::Null);
        }
        for (id, report) in self
            .reports
            .iter()
            .filter(|(id, report)| task::report(&node, id).as_ref() != Some(report))
        {
            changes.insert(
                format!("{VOLUME_REPORT_PREFIX}{id}"),
                json!(report).to_string().into(),
            );
        }
        match changes.is_empty() {
            true => Ok(()),
            false => task::patch(&api.client, &self.node.name, changes.into()).await,
        }
    }
}

impl Queue {
    pub(super) fn new(worker: Arc<Worker>, api: &Reconciler) -> Self {
        Self {
            node: OwnNode::new(&worker.name, api.clone()),
            worker,
            reports: BTreeMap::new(),
            running: None,
            reported_at: Instant::now(),
        }
    }

    fn collect(&mut self) {
        let Some((id, job)) = &mut self.running else {
            return;
        };
        let Some(result) = job.take_result() else {
            return;
        };
        let mut outcome = result.unwrap_or_else(|error| {
            tracing::warn!("a volume task failed: {error:#}");
            Outcome::failed(format!("on node {}: {error:#}", self.node.name))
        });
        outcome.finished = Timestamp::now();
        if let Some(report) = self.reports.get_mut(id) {
            *report = Report {
                progress: Progress::default(),
                outcome: Some(outcome),
            };
        }
        self.running = None;
    }

    fn start_next(&mut self, tasks: &[(String, Task)], revision: u64, api: &Reconciler) {
        let mut open = tasks.iter().filter(|(id, _)| {
            self.reports
                .get(id)
                .is_some_and(|report| report.outcome.is_none())
        });
        let is_running = |id: &String| {
            self.running
                .as_ref()
                .is_some_and(|(running, _)| running == id)
        };
        let next = open
            .clone()
            .find(|(id, task)| is_running(id) && !task.is_background)
            .or_else(|| open.next());
        let Some((id, task)) = next else {
            self.running = None;
            return;
        };
        let report_now = !is_running(id);
        if report_now {
            let phase = format!("{} on node {}", task.action.first_phase(), self.node.name);
            let (worker, task) = (Arc::clone(&self.worker), task.clone());
            let job = Job::spawn(api.waker(), |control| async move {
                worker.execute(task, revision, control).await
            });
            job.control.begin(phase, 0);
            self.running = Some((id.clone(), job));
        }
        // Each report is a write to the datastore, so progress is reported only to a command that shows it.
        let is_due = !task.is_background && self.reported_at.elapsed() >= PROGRESS_INTERVAL;
        if let (true, Some((_, job)), Some(report)) = (
            report_now || is_due,
            &self.running,
            self.reports.get_mut(id),
        ) {
            (report.progress, self.reported_at) = (job.control.progress(), Instant::now());
        }
        if !task.is_background {
            api.again_after(PROGRESS_INTERVAL);
        }
    }
}
