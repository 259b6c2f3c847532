//! Takes tasks from the Node's annotations, starts them in turn, and writes their reports.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::{Duration, Instant};

use k8s_openapi::jiff::Timestamp;
use sampan_client::nodes::OwnNode;
use sampan_client::{Error, Reconcile, Reconciler};
use sampan_kubelet::volumes::path_hold;
use sampan_types::keys::VOLUME_REPORT_PREFIX;
use sampan_volumes_backup_core::task::{self, Outcome, Progress, Report, Task};
use sampan_volumes_backup_repository::control::Job;
use serde_json::{Map, Value, json};

use crate::Worker;

const PROGRESS_INTERVAL: Duration = Duration::from_secs(1);

pub(super) struct Queue {
    worker: Arc<Worker>,
    node: OwnNode,
    /// By task. The cached Node may not have them yet.
    reports: BTreeMap<String, Report>,
    running: Option<(String, Job<Outcome>)>,
    /// By task. They run beside the other one, so that a command can look before it asks, and cancels nothing for that.
    queries: BTreeMap<String, Job<Outcome>>,
    /// When this process was the first to see each task.
    received: BTreeMap<String, Instant>,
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
        let exists = |id: &String| tasks.iter().any(|(other, _)| other == id);
        self.reports.retain(|id, _| exists(id));
        self.queries.retain(|id, _| exists(id));
        self.received.retain(|id, _| exists(id));
        for (id, task) in &tasks {
            if !self.reports.contains_key(id) && task::report(&node, id).is_none() {
                self.received.insert(id.clone(), Instant::now());
            }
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
        let revision = revision.parse().unwrap_or(0);
        self.start_queries(&tasks, revision, api);
        self.start_next(&tasks, revision, api);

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
            queries: BTreeMap::new(),
            received: BTreeMap::new(),
            reported_at: Instant::now(),
        }
    }

    fn collect(&mut self) {
        let running = self.running.iter_mut().map(|(id, job)| (&*id, job));
        let results = running
            .chain(&mut self.queries)
            .filter_map(|(id, job)| Some((id.clone(), job.take_result()?)));
        for (id, result) in Vec::from_iter(results) {
            let mut outcome = result.unwrap_or_else(|error| {
                tracing::warn!("a volume task failed: {error:#}");
                Outcome::failed(format!("on node {}: {error:#}", self.node.name))
            });
            outcome.finished = Timestamp::now();
            if let Some(report) = self.reports.get_mut(&id) {
                *report = Report {
                    progress: Progress::default(),
                    outcome: Some(outcome),
                };
            }
            self.queries.remove(&id);
            self.running.take_if(|(running, _)| *running == id);
        }
    }

    fn is_open(&self, id: &str) -> bool {
        self.reports
            .get(id)
            .is_some_and(|report| report.outcome.is_none())
    }

    fn spawn(&self, id: &str, task: &Task, revision: u64, api: &Reconciler) -> Job<Outcome> {
        let phase = format!("{} on node {}", task.action.first_phase(), self.node.name);
        let (worker, task) = (Arc::clone(&self.worker), task.clone());
        let received = self.received.get(id).copied();
        let job = Job::spawn(api.waker(), |control| async move {
            worker.execute(task, revision, received, control).await
        });
        job.control.begin(phase, 0);
        job
    }

    fn start_queries(&mut self, tasks: &[(String, Task)], revision: u64, api: &Reconciler) {
        for (id, task) in tasks {
            if task.action.is_query() && self.is_open(id) && !self.queries.contains_key(id) {
                let job = self.spawn(id, task, revision, api);
                if let Some(report) = self.reports.get_mut(id) {
                    report.progress = job.control.progress();
                }
                self.queries.insert(id.clone(), job);
            }
        }
    }

    fn start_next(&mut self, tasks: &[(String, Task)], revision: u64, api: &Reconciler) {
        let mut open = tasks
            .iter()
            .filter(|(id, task)| self.is_open(id) && !task.action.is_query());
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
            self.running = Some((id.clone(), self.spawn(id, task, revision, api)));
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
