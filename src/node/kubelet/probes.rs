//! Probes: one task per probe of a running container, each with its own timer.
//!
//! A probe reports only when its verdict changes. Liveness and startup probes end once they fail,
//! since the container is about to be killed.

mod grpc;
pub mod pauses;
mod timing;

use crate::handlers::{Handlers, HttpCall, ProbeOutcome, port_number};
use jiff::Timestamp;
use k8s_openapi::api::core::v1::{Container, Pod, Probe};
use sampan_client::Recorder;
use sampan_reasons::kubelet::{self as reasons, PROBE_ERRORED, PROBE_FAILED};
use std::sync::{Arc, LazyLock};
use std::time::Duration;
use tokio::time::{Instant, MissedTickBehavior, interval_at, timeout, timeout_at};

use crate::events::container_reference;
use timing::ProbeTiming;

/// See [`ProbeTiming::aligned_pause`].
static GRID_ORIGIN: LazyLock<Instant> = LazyLock::new(Instant::now);

#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
pub enum ProbeKind {
    Startup,
    Liveness,
    Readiness,
}

impl ProbeKind {
    fn name(self) -> &'static str {
        match self {
            Self::Startup => reasons::Probe::Startup.title(),
            Self::Liveness => reasons::Probe::Liveness.title(),
            Self::Readiness => reasons::Probe::Readiness.title(),
        }
    }

    pub fn of(self, container: &Container) -> Option<&Probe> {
        match self {
            Self::Startup => container.startup_probe.as_ref(),
            Self::Liveness => container.liveness_probe.as_ref(),
            Self::Readiness => container.readiness_probe.as_ref(),
        }
    }
}

/// The container to probe.
#[derive(Clone)]
pub struct ProbeTarget {
    pub pod: Arc<Pod>,
    pub container: Container,
    pub container_id: String,
    pub pod_ip: String,
    pub started_at: Timestamp,
    pub agent_began_at: Timestamp,
}

/// Counts equal results up to a threshold. Pure.
#[derive(Debug, Default)]
pub struct ThresholdCounter {
    last: Option<bool>,
    run: i32,
    verdict: Option<bool>,
}

impl ThresholdCounter {
    /// The new verdict, if this result changes it.
    pub fn count(&mut self, result: bool, probe: &Probe) -> Option<bool> {
        if self.last == Some(result) {
            self.run += 1;
        } else {
            self.last = Some(result);
            self.run = 1;
        }
        let threshold = if result {
            probe.success_threshold.unwrap_or(1)
        } else {
            probe.failure_threshold.unwrap_or(3)
        };
        if self.run < threshold || self.verdict == Some(result) {
            return None;
        }
        self.verdict = Some(result);
        Some(result)
    }
}

fn seconds(value: Option<i32>, default: u64) -> Duration {
    let given = value.and_then(|v| u64::try_from(v).ok()).filter(|v| *v > 0);
    Duration::from_secs(given.unwrap_or(default))
}

/// Runs a probe until its final verdict, or until the task is dropped with its container.
pub async fn run(
    kind: ProbeKind,
    target: ProbeTarget,
    handlers: Handlers,
    recorder: Recorder,
    report: impl Fn(bool) + Send,
) {
    let Some(probe) = kind.of(&target.container).cloned() else {
        return;
    };
    let limit = seconds(probe.timeout_seconds, 1);
    let age = Timestamp::now().duration_since(target.started_at);
    let age = Duration::try_from(age).unwrap_or_default();
    let was_there = target.started_at < target.agent_began_at;
    let jitter = was_there.then(rand::random);
    let timing = ProbeTiming::new(kind, &probe, &target.container, age, jitter);

    let origin = Instant::now();
    let mut ticks = interval_at(origin + timing.first_regular, timing.period);
    ticks.set_missed_tick_behavior(MissedTickBehavior::Delay);
    let mut next_extra = timing.first_extra;
    let mut counter = ThresholdCounter::default();
    let mut is_aligned = false;
    loop {
        let is_extra = if let Some(due) = next_extra {
            timeout_at(origin + due, ticks.tick()).await.is_err()
        } else {
            ticks.tick().await;
            false
        };

        let result = match once_unless_paused(&probe, &target, &handlers, limit).await {
            Some(outcome) if !is_extra => judge(kind, &target, outcome, &recorder),
            Some(ProbeOutcome::Success | ProbeOutcome::Warning(_)) => Some(true),
            _ => None,
        };
        if result == Some(true) {
            next_extra = None;
            if !is_extra && !std::mem::replace(&mut is_aligned, true) {
                ticks.reset_after(timing.aligned_pause(GRID_ORIGIN.elapsed()));
            }
        } else if next_extra.is_some() {
            next_extra = timing.extra_after(origin.elapsed());
        }

        let Some(verdict) = result.and_then(|result| counter.count(result, &probe)) else {
            continue;
        };
        report(verdict);
        // A startup probe has only one verdict; a failed liveness probe resumes with the next run.
        if kind == ProbeKind::Startup || (kind == ProbeKind::Liveness && !verdict) {
            return;
        }
    }
}

/// Records events for failures and warnings; `None` if the result is unknown.
fn judge(
    kind: ProbeKind,
    target: &ProbeTarget,
    outcome: ProbeOutcome,
    recorder: &Recorder,
) -> Option<bool> {
    let name = kind.name();
    let about = || container_reference(&target.pod, &target.container.name);
    match outcome {
        ProbeOutcome::Success => Some(true),
        ProbeOutcome::Warning(text) => {
            let message = format!("{name} probe warning: {text}");
            recorder.record(about(), true, "ProbeWarning", message);
            Some(true)
        }
        ProbeOutcome::Failure(text) => {
            let message = PROBE_FAILED.format([&name, &text]);
            recorder.record(about(), true, "Unhealthy", message);
            Some(false)
        }
        ProbeOutcome::Error(text) => {
            let message = PROBE_ERRORED.format([&name, &text]);
            recorder.record(about(), true, "Unhealthy", message);
            None
        }
    }
}

/// Probes once. `None` if a backup has frozen the Pod, which is no failure of the app.
async fn once_unless_paused(
    probe: &Probe,
    target: &ProbeTarget,
    handlers: &Handlers,
    limit: Duration,
) -> Option<ProbeOutcome> {
    let uid = crate::pod::uid(&target.pod);
    let began = std::time::Instant::now();
    if pauses::was_paused(uid, began) {
        return None;
    }
    let outcome = once(probe, target, handlers, limit).await;
    let counts = matches!(outcome, ProbeOutcome::Success) || !pauses::was_paused(uid, began);
    counts.then_some(outcome)
}

async fn once(
    probe: &Probe,
    target: &ProbeTarget,
    handlers: &Handlers,
    limit: Duration,
) -> ProbeOutcome {
    if let Some(action) = &probe.exec {
        let command = expanded(
            action.command.as_deref().unwrap_or_default(),
            &target.container,
        );
        return handlers
            .probe_exec(&target.container_id, &command, limit)
            .await;
    }
    if let Some(action) = &probe.http_get {
        return match HttpCall::new(action, &target.container, &target.pod_ip) {
            Ok(call) => handlers.probe_http(&call, limit).await,
            Err(error) => ProbeOutcome::Error(error),
        };
    }
    if let Some(action) = &probe.tcp_socket {
        let host = action.host.as_deref().filter(|h| !h.is_empty());
        let host = host.unwrap_or(&target.pod_ip);
        return match port_number(&action.port, &target.container) {
            Ok(port) => handlers.probe_tcp(host, port, limit).await,
            Err(error) => ProbeOutcome::Error(error),
        };
    }
    if let Some(action) = &probe.grpc {
        let service = action.service.clone().unwrap_or_default();
        let check = grpc::check(&target.pod_ip, action.port, service);
        return match timeout(limit, check).await {
            Ok(outcome) => outcome,
            Err(_) => ProbeOutcome::Failure(format!(
                "timeout: failed to connect service \"{}:{}\" within {}s: context deadline exceeded",
                target.pod_ip,
                action.port,
                limit.as_secs()
            )),
        };
    }
    ProbeOutcome::Error("missing probe handler".to_owned())
}

/// As upstream, `$(NAME)` stands for the literal value in the container's `env`; one with `valueFrom` has none.
fn expanded(command: &[String], container: &Container) -> Vec<String> {
    let literal = |name: &str| {
        let variable = container
            .env
            .iter()
            .flatten()
            .rfind(|variable| variable.name == name)?;
        Some(variable.value.as_deref().unwrap_or_default())
    };
    crate::expand::expand_all(command, literal).unwrap_or_else(|_| command.to_vec())
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use super::*;

    #[test]
    fn verdicts_need_their_thresholds() {
        let probe = Probe {
            failure_threshold: Some(3),
            success_threshold: Some(2),
            ..Probe::default()
        };
        let mut counter = ThresholdCounter::default();
        let verdicts: Vec<Option<bool>> = [
            true, true, true, false, false, true, false, false, false, true, true,
        ]
        .into_iter()
        .map(|result| counter.count(result, &probe))
        .collect();
        let mut expected = vec![None; 11];
        expected[1] = Some(true);
        expected[8] = Some(false);
        expected[10] = Some(true);
        assert_eq!(verdicts, expected);
    }

    #[test]
    fn commands_see_the_literal_variables_of_their_container() {
        let env = serde_json::json!([{"name": "A", "value": "0"}, {"name": "A", "value": "1"}, {"name": "B", "valueFrom": {}}]);
        let container =
            serde_json::from_value(serde_json::json!({"name": "c", "env": env})).unwrap();
        let command = ["$(A),$(B),$(C),$$(A)".to_owned()];
        assert_eq!(expanded(&command, &container), ["1,,$(C),$(A)"]);
    }
}
