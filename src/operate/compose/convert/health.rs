//! Turns a health check into probes. As under Docker, a failing check never restarts its container.

use std::time::Duration;

use serde_json::{Value, json};

use super::context::NamedService;
use super::secrets::{self, Environment};

/// Docker's default for both the interval and the timeout.
const DEFAULT_PERIOD: Duration = Duration::from_secs(30);
const DEFAULT_START_INTERVAL: Duration = Duration::from_secs(5);
const DEFAULT_RETRIES: u32 = 3;
/// The largest count or number of seconds in a probe.
const MAX_NUMBER: u32 = 1_000_000;

/// A service's health check, completed from its image and Docker's defaults. Times are in seconds.
pub(super) struct HealthCheck {
    command: Vec<String>,
    interval: u64,
    timeout: u64,
    start_period: u64,
    start_interval: u64,
    retries: u32,
}

impl HealthCheck {
    pub fn of(service: NamedService, environment: &mut Environment) -> Option<Self> {
        let own = service.healthcheck.clone().unwrap_or_default();
        let image = service
            .image_facts()
            .and_then(|image| image.healthcheck.clone())
            .unwrap_or_default();
        if own.disable {
            return None;
        }

        let command = if own.test.is_empty() {
            command(service, &image.test, &vec![None; image.test.len()])
        } else {
            command(
                service,
                &own.test,
                &environment.hide(&["healthcheck", "test"], &own.test),
            )
        }?;
        let first_set = |times: [Option<Duration>; 2], default| {
            seconds(
                times
                    .into_iter()
                    .flatten()
                    .find(|time| !time.is_zero())
                    .unwrap_or(default),
            )
        };
        let retries = own
            .retries
            .into_iter()
            .chain(image.retries)
            .find(|count| *count > 0);
        Some(Self {
            command: command.iter().map(|word| secrets::escape(word)).collect(),
            interval: first_set([own.interval, image.interval], DEFAULT_PERIOD),
            timeout: first_set([own.timeout, image.timeout], DEFAULT_PERIOD),
            start_period: first_set([own.start_period, image.start_period], Duration::ZERO),
            start_interval: first_set([own.start_interval, None], DEFAULT_START_INTERVAL),
            retries: retries.unwrap_or(DEFAULT_RETRIES).min(MAX_NUMBER),
        })
    }

    /// Adds the probes. A startup probe holds back the Pod's next container, and finds the first success sooner.
    pub fn attach(&self, container: &mut Value, is_awaited_in_pod: bool) {
        container["readinessProbe"] = self.probe(self.interval, self.retries);
        if is_awaited_in_pod || self.interval > 2 * self.start_interval {
            container["startupProbe"] = self.probe(
                self.start_interval.min(self.interval),
                i32::MAX.unsigned_abs(),
            );
        }
    }

    /// Returns the longest time after a start until Docker calls the container unhealthy.
    pub fn deadline(&self) -> Duration {
        Duration::from_secs(
            self.start_period + (self.interval + self.timeout) * u64::from(self.retries),
        )
    }

    fn probe(&self, period: u64, failures: u32) -> Value {
        json!({
            "exec": {"command": self.command},
            "periodSeconds": period,
            "timeoutSeconds": self.timeout,
            "failureThreshold": failures,
        })
    }
}

/// Returns whole seconds, rounded up.
pub(super) fn seconds(time: Duration) -> u64 {
    time.as_secs().min(MAX_NUMBER.into()) + u64::from(time.subsec_nanos() > 0)
}

/// Returns the command of a test. The kubelet expands no Secret in a probe, so a shell reads the hidden words.
fn command(
    service: NamedService,
    test: &[String],
    variables: &[Option<String>],
) -> Option<Vec<String>> {
    let (kind, words) = test.split_first().filter(|(_, words)| !words.is_empty())?;
    let variables = variables.get(1..)?;
    let is_plain = variables.iter().all(Option::is_none);
    let script = match kind.as_str() {
        "CMD" if is_plain => return Some(words.to_vec()),
        "CMD" => {
            service.warn(
                &["healthcheck", "test"],
                "it may hold a password and is read from a Secret, so the image needs a shell",
            );
            format!("exec {}", secrets::shell_command(words, variables))
        }
        // Further words would be the script's parameters, which no check uses.
        "CMD-SHELL" if is_plain => words[0].clone(),
        "CMD-SHELL" => format!("eval {}", secrets::shell_command(&words[..1], variables)),
        _ => return None,
    };

    let shell = service
        .image_facts()
        .map(|image| image.shell.clone())
        .filter(|shell| !shell.is_empty());
    let mut command = shell.unwrap_or_else(|| vec!["/bin/sh".to_owned(), "-c".to_owned()]);
    command.push(script);
    Some(command)
}
