//! How far a workload has come, and when to give up on it. Pure.

use std::time::Duration;

use sampan_api::json::Json as _;
use sampan_kubelet::runtime::shims::is_stalled_start;
use serde_json::Value;

use super::api::{container_status, counterpart, has_finished, label, uid, workload_of};
use crate::model::Condition;
use crate::plan::{Container, Dependency, Workload, WorkloadKind};

/// For a state that is normal for a moment, such as a Pod without a node.
const STUCK_TIMEOUT: Duration = Duration::from_secs(45);
/// For a start that shows no fault. A small board takes minutes when it starts many apps.
const SLOW_TIMEOUT: Duration = Duration::from_mins(5);
/// For an error that the kubelet's next attempt may not have.
const ERROR_TIMEOUT: Duration = Duration::from_secs(10);
const MAX_RESTARTS: i64 = 2;
/// How many seconds a container without a health check must run after a restart before it counts as ready.
const STABLE_SECONDS: i64 = 15;

/// The project's objects at one poll.
#[derive(Default)]
pub(super) struct Observation {
    /// Workloads and ReplicaSets.
    pub(super) controllers: Vec<Value>,
    pub(super) pods: Vec<Value>,
    /// Events of the type Warning.
    pub(super) warnings: Vec<Value>,
    /// The workloads whose completion another waits for. Any other Job may be a server, and is ready once it runs.
    pub(super) awaited: Vec<String>,
    /// The time of the poll, in seconds since 1970.
    pub(super) now: i64,
    /// When the command began to wait, likewise.
    pub(super) began: i64,
}

/// The state of a workload, with the words for it.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) enum Health {
    Ready(&'static str),
    /// It has failed if this state outlasts the timeout.
    Pending(String, Option<Duration>),
    Failed(String),
}

impl Health {
    pub(super) fn text(&self) -> &str {
        match self {
            Self::Ready(text) => text,
            Self::Pending(text, _) | Self::Failed(text) => text,
        }
    }

    fn pending(text: &str, timeout: Option<Duration>) -> Self {
        Self::Pending(text.to_owned(), timeout)
    }
}

impl Observation {
    pub(super) fn pods_of(&self, workload: &Workload) -> Vec<&Value> {
        self.pods
            .iter()
            .filter(|pod| workload_of(pod) == workload.name)
            .collect()
    }

    /// The workload's object, once its controller has seen the latest change.
    fn observed(&self, workload: &Workload) -> Option<&Value> {
        counterpart(&self.controllers, &workload.object).filter(|live| {
            workload.kind == WorkloadKind::Job
                || live.int("status.observedGeneration") >= live.int("metadata.generation")
        })
    }

    /// The Pods of the latest template.
    fn current_pods(&self, workload: &Workload) -> Vec<&Value> {
        let Some(live) = self.observed(workload) else {
            return Vec::new();
        };
        let is_owned_by = |object: &Value, owner: &Value| {
            object
                .controller()
                .is_some_and(|reference| reference["uid"] == uid(owner))
        };
        let revision = |set: &&Value| {
            set.annotation("deployment.kubernetes.io/revision")?
                .parse::<u64>()
                .ok()
        };
        let replica_sets = self.controllers.iter().filter(|set| is_owned_by(set, live));
        let owner = replica_sets.max_by_key(revision).unwrap_or(live);

        let mut pods = self.pods_of(workload);
        pods.retain(|pod| {
            is_owned_by(pod, owner)
                && !pod.is_deleting()
                && !has_finished(pod)
                && !is_outdated(pod, live)
        });
        pods
    }

    /// The broken Pods of an earlier template, for which a StatefulSet would wait forever.
    pub(super) fn blocking_pods(&self, workload: &Workload) -> Vec<&Value> {
        let live = self.observed(workload);
        let mut pods = self.pods_of(workload);
        pods.retain(|pod| {
            live.is_some_and(|live| is_outdated(pod, live)) && !pod.is_ready() && !pod.is_deleting()
        });
        pods
    }

    pub(super) fn health(&self, workload: &Workload) -> Health {
        let live = self.observed(workload).unwrap_or(&Value::Null);
        if live.holds("Complete").is_some() {
            let has_clients = !workload.ports.is_empty() || !workload.urls.is_empty();
            if has_clients && !self.awaited.contains(&workload.name) {
                return Health::Failed(
                    "has exited with code 0, so nothing answers at its addresses".to_owned(),
                );
            }
            return Health::Ready("completed");
        }
        if live.holds("Failed").is_some() {
            return Health::Failed("failed".to_owned());
        }
        if workload.replicas == 0 {
            return Health::Ready("scaled to 0");
        }

        let pods = self.current_pods(workload);
        if let Some((_, worst)) = self.worst_problem(workload) {
            return worst;
        }
        if pods.len() < workload.replicas as usize {
            if self.pods_of(workload).iter().any(|pod| pod.is_deleting()) {
                return Health::pending("stopping the old container", None);
            }
            if workload.kind == WorkloadKind::Job && !self.pods_of(workload).is_empty() {
                return Health::pending("finishing", None);
            }
            return Health::pending("starting", Some(STUCK_TIMEOUT));
        }

        if workload.kind == WorkloadKind::Job && self.awaited.contains(&workload.name) {
            Health::pending("running", None)
        } else if !pods.iter().all(|pod| pod.is_ready()) {
            Health::pending("starting", Some(SLOW_TIMEOUT))
        } else if workload
            .containers
            .iter()
            .any(|container| container.health_timeout.is_some())
        {
            Health::Ready("healthy")
        } else {
            Health::Ready("running")
        }
    }

    /// The services that [`Self::health`] is about: the one with the worst problem, or else all of the Pod.
    pub(super) fn subject(&self, workload: &Workload) -> String {
        match self.worst_problem(workload) {
            Some((container, _)) => container.service.clone(),
            None => Vec::from_iter(
                workload
                    .containers
                    .iter()
                    .map(|container| container.service.as_str()),
            )
            .join(", "),
        }
    }

    fn worst_problem<'a>(&self, workload: &'a Workload) -> Option<(&'a Container, Health)> {
        let mut problems = Vec::new();
        for pod in self.current_pods(workload) {
            for container in &workload.containers {
                problems.extend(
                    self.problem(workload, pod, container)
                        .map(|problem| (container, problem)),
                );
            }
        }
        problems
            .into_iter()
            .min_by_key(|(_, problem)| !matches!(problem, Health::Failed(_)))
    }

    fn problem(&self, workload: &Workload, pod: &Value, container: &Container) -> Option<Health> {
        let status = container_status(pod, &container.name);
        let has_succeeded = *status.at("state.terminated.exitCode") == 0;
        let last_exit = status.at("lastState.terminated.exitCode").as_i64();
        let started = status.time("state.running.startedAt");
        // The node's clock may be a little ahead.
        let is_young = started.is_some_and(|time| (self.now - time).abs() < STABLE_SECONDS);
        if let Some(code) = last_exit.filter(|_| is_young && container.health_timeout.is_none()) {
            return Some(Health::Pending(
                format!("exited with code {code}, restarting"),
                None,
            ));
        }
        if status["ready"] == true || (has_succeeded && workload.kind == WorkloadKind::Job) {
            return None;
        }
        if !pod.has("spec.nodeName") {
            return Some(Health::pending("waiting for a node", Some(STUCK_TIMEOUT)));
        }
        if status.has("state.running") {
            return Some(match container.health_timeout {
                Some(timeout) => Health::pending(
                    "waiting for its health check",
                    Some(timeout.saturating_add(ERROR_TIMEOUT)),
                ),
                None => Health::pending("starting", None),
            });
        }

        let exit_code = status
            .at("state.terminated.exitCode")
            .as_i64()
            .or(last_exit);
        if let Some(code) = exit_code {
            // Many apps exit until their database accepts connections.
            let max_restarts = MAX_RESTARTS + i64::from(!workload.depends_on.is_empty());
            if status.int("restartCount") >= max_restarts {
                let advice = if code == 0 {
                    " (to run it once, give it `restart: \"no\"`)"
                } else {
                    ""
                };
                return Some(Health::Failed(format!(
                    "keeps exiting with code {code}{advice}"
                )));
            }
            return Some(Health::Pending(
                format!("exited with code {code}, restarting"),
                None,
            ));
        }

        Some(match status.text("state.waiting.reason") {
            "" | "ContainerCreating" | "PodInitializing" => {
                Health::pending("starting", self.start_timeout(pod))
            }
            "ErrImagePull" | "ImagePullBackOff" => {
                Health::pending("cannot pull its image", Some(STUCK_TIMEOUT))
            }
            _ => Health::pending("cannot start", Some(ERROR_TIMEOUT)),
        })
    }

    /// How long a Pod's containers may take to be created: without a warning, for as long as a pull takes.
    ///
    /// A warning may no longer hold if it is from before this command, such as one of the wait for a restore, or if the
    /// Pod's sandbox has since come up. One about a shim that responded late only shows that the node is busy.
    fn start_timeout(&self, pod: &Value) -> Option<Duration> {
        let warnings = self.warnings.iter().filter(|event| {
            event.text("involvedObject.uid") == uid(pod) && event["reason"] != "FailedScheduling"
        });
        let has_sandbox = pod.holds("PodReadyToStartContainers").is_some();
        let timeouts = warnings.map(|event| match event.time("lastTimestamp") {
            _ if has_sandbox || is_stalled_start(event.text("message")) => SLOW_TIMEOUT,
            Some(time) if time < self.began => SLOW_TIMEOUT,
            _ => STUCK_TIMEOUT,
        });
        timeouts.min()
    }

    /// Whether `workload`, which the dependency names, has come far enough.
    pub(super) fn satisfies(&self, workload: &Workload, dependency: &Dependency) -> bool {
        let has_reached = |pod: &&Value| {
            let status = container_status(pod, &dependency.container);
            match dependency.condition {
                Condition::ServiceStarted => {
                    status.has("state.running") || status.int("restartCount") > 0
                }
                Condition::ServiceHealthy => status["ready"] == true,
                Condition::ServiceCompletedSuccessfully => false,
            }
        };
        let pods = self.current_pods(workload);
        matches!(self.health(workload), Health::Ready(_))
            || (pods.len() >= workload.replicas as usize && pods.iter().all(has_reached))
    }
}

fn is_outdated(pod: &Value, workload: &Value) -> bool {
    let revision = workload.at("status.updateRevision").as_str();
    revision.is_some_and(|revision| label(pod, "controller-revision-hash") != revision)
}

#[cfg(test)]
mod tests {
    use sampan_types::keys;

    use super::*;
    use crate::commands::testing::{STACK, planned};
    use serde_json::json;

    /// The health of `db` with one Pod, whether `web` may start, and whether the Pod blocks the update.
    fn check(revision: &str, mut status: Value) -> (Health, bool, bool) {
        let plan = planned(STACK).1;
        let database = &plan.workloads[0];
        let mut live = database.object.clone();
        live["metadata"]["uid"] = "1".into();
        live["status"] = json!({"updateRevision": "new"});

        status["name"] = "db".into();
        let ready = if status["ready"] == true {
            "True"
        } else {
            "False"
        };
        let labels = json!({keys::COMPOSE_SERVICE: "db", "controller-revision-hash": revision});
        let pod = json!({
            "metadata": {"labels": labels, "ownerReferences": [{"controller": true, "uid": "1"}]},
            "spec": {"nodeName": "pi"},
            "status": {"containerStatuses": [status], "conditions": [{"type": "Ready", "status": ready}]},
        });
        let observation = Observation {
            controllers: vec![live],
            pods: vec![pod],
            ..Observation::default()
        };
        (
            observation.health(database),
            observation.satisfies(database, &plan.workloads[1].depends_on[0]),
            !observation.blocking_pods(database).is_empty(),
        )
    }

    #[test]
    fn only_a_healthy_pod_of_the_new_template_lets_dependents_start() {
        let running = |is_ready: bool| json!({"ready": is_ready, "state": {"running": {}}});
        assert_eq!(
            check("new", running(true)),
            (Health::Ready("healthy"), true, false)
        );
        assert!(matches!(
            check("new", running(false)),
            (Health::Pending(_, Some(_)), false, false)
        ));
        assert!(matches!(
            check("old", running(true)),
            (Health::Pending(..), false, false)
        ));
    }

    #[test]
    fn a_container_that_has_just_restarted_is_not_ready() {
        let plan = planned(STACK).1;
        let web = &plan.workloads[1];
        let pod = json!({"spec": {"nodeName": "pi"}, "status": {"containerStatuses": [{
            "name": "web", "ready": true, "restartCount": 1,
            "state": {"running": {"startedAt": "1970-01-01T00:00:00Z"}}, "lastState": {"terminated": {"exitCode": 0}},
        }]}});
        for (now, has_problem) in [(2, true), (STABLE_SECONDS, false)] {
            let observation = Observation {
                now,
                ..Observation::default()
            };
            assert_eq!(
                observation.problem(web, &pod, &web.containers[0]).is_some(),
                has_problem
            );
        }
    }

    #[test]
    fn only_a_warning_during_the_wait_makes_a_slow_start_fail_soon() {
        let pod = json!({"metadata": {"uid": "1"}});
        for (seconds, timeout) in [
            (&[][..], None),
            (&[9], Some(SLOW_TIMEOUT)),
            (&[9, 10], Some(STUCK_TIMEOUT)),
        ] {
            let warning = |second: &u8| json!({"involvedObject": {"uid": "1"}, "lastTimestamp": format!("1970-01-01T00:00:{second:02}Z")});
            let observation = Observation {
                warnings: seconds.iter().map(warning).collect(),
                began: 10,
                ..Observation::default()
            };
            assert_eq!(observation.start_timeout(&pod), timeout, "{seconds:?}");

            let mut pod = pod.clone();
            pod["status"]["conditions"] =
                json!([{"type": "PodReadyToStartContainers", "status": "True"}]);
            assert_eq!(
                observation.start_timeout(&pod),
                timeout.map(|_| SLOW_TIMEOUT)
            );
        }
    }

    #[test]
    fn a_busy_shim_does_not_make_a_slow_start_fail_soon() {
        let pod = json!({"metadata": {"uid": "1"}});
        for (cause, timeout) in [
            ("remove pre-existing socket: device busy", SLOW_TIMEOUT),
            ("no such file or directory", STUCK_TIMEOUT),
        ] {
            let message = format!("Failed to create pod sandbox: failed to start shim: {cause}");
            let observation = Observation {
                warnings: vec![json!({"involvedObject": {"uid": "1"}, "message": message})],
                ..Observation::default()
            };
            assert_eq!(observation.start_timeout(&pod), Some(timeout), "{cause}");
        }
    }

    #[test]
    fn a_crash_loop_fails_the_run_but_not_the_next_one() {
        let crashed = |count: u32| json!({"restartCount": count, "lastState": {"terminated": {"exitCode": 3}}});
        assert!(matches!(
            check("new", crashed(1)),
            (Health::Pending(..), false, false)
        ));
        assert!(matches!(
            check("new", crashed(2)),
            (Health::Failed(_), false, false)
        ));
        assert!(matches!(
            check("old", crashed(9)),
            (Health::Pending(..), false, true)
        ));
    }
}
