//! When a probe runs. Pure.
//!
//! Regular attempts come once a period and count toward the thresholds. Extra attempts come in between while a container
//! starts. Only their success counts, so they can make a container ready sooner, and never kill it.

use std::time::Duration;

use k8s_openapi::api::core::v1::{Container, Probe};

use super::{ProbeKind, seconds};

const DEFAULT_PERIOD_SECONDS: u64 = 10;
/// An app that listens within this time gets no event about a failed readiness probe.
const READINESS_GRACE: Duration = Duration::from_secs(1);
/// A container that has not succeeded within this time gets only the regular attempts.
const EXTRA_WINDOW: Duration = Duration::from_mins(5);
const MIN_ALIGNED_PERIOD: Duration = Duration::from_secs(5);
const MIN_NETWORK_PAUSE: Duration = Duration::from_millis(25);
const MAX_NETWORK_PAUSE: Duration = Duration::from_secs(1);
/// An exec probe starts a process through the runtime, which costs far more than a connection.
const MIN_EXEC_PAUSE: Duration = Duration::from_secs(1);

/// The schedule of one probe of one container. Times count from when probing begins.
pub(super) struct ProbeTiming {
    pub(super) period: Duration,
    pub(super) first_regular: Duration,
    /// `None` if the probe gets no extra attempts.
    pub(super) first_extra: Option<Duration>,
    is_exec: bool,
}

impl ProbeTiming {
    /// Plans for a container that has run for `age`. One that is older than the agent has a `jitter`, as a share of the period,
    /// so that a restart of the agent does not probe all containers at once.
    pub(super) fn new(
        kind: ProbeKind,
        probe: &Probe,
        container: &Container,
        age: Duration,
        jitter: Option<f64>,
    ) -> Self {
        let period = period_of(probe);
        let delay = seconds(probe.initial_delay_seconds, 0).saturating_sub(age);
        let earliest = delay + period.mul_f64(jitter.unwrap_or_default());
        let needs_one_success = probe.success_threshold.unwrap_or(1) <= 1;

        // Upstream's timer runs from before the container's start, so its first attempt comes up to a period after the delay.
        // Apps depend on that time, so a probe that kills grants all of it.
        let (first_regular, first_extra) = match kind {
            ProbeKind::Startup => (earliest + period, Some(earliest)),
            ProbeKind::Liveness => {
                // Upstream may also see the startup probe's success a whole period later than an extra attempt does.
                let startup_period = container.startup_probe.as_ref().map(period_of);
                (
                    earliest.max(startup_period.unwrap_or_default()) + period,
                    None,
                )
            }
            ProbeKind::Readiness if needs_one_success => {
                (earliest + READINESS_GRACE, Some(earliest))
            }
            ProbeKind::Readiness => (earliest, None),
        };
        Self {
            period,
            first_regular,
            first_extra,
            is_exec: probe.exec.is_some(),
        }
    }

    /// The pause after the first regular success. It moves a network probe by less than a second to a grid that all share,
    /// because waking an idle machine costs more than the probe does.
    pub(super) fn aligned_pause(&self, since_grid_origin: Duration) -> Duration {
        if self.is_exec || self.period < MIN_ALIGNED_PERIOD {
            return self.period;
        }
        self.period + Duration::from_secs(1) - Duration::new(0, since_grid_origin.subsec_nanos())
    }

    /// The time of the next extra attempt, after an attempt that ended at `now` without success.
    pub(super) fn extra_after(&self, now: Duration) -> Option<Duration> {
        let waited = now.saturating_sub(self.first_extra?);
        let pause = if self.is_exec {
            waited.max(MIN_EXEC_PAUSE)
        } else {
            (waited / 8).clamp(MIN_NETWORK_PAUSE, MAX_NETWORK_PAUSE)
        };
        (waited < EXTRA_WINDOW && pause < self.period).then_some(now + pause)
    }
}

fn period_of(probe: &Probe) -> Duration {
    seconds(probe.period_seconds, DEFAULT_PERIOD_SECONDS)
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use serde_json::{Value, json};

    use super::ProbeKind::{Liveness, Readiness, Startup};
    use super::*;

    fn timing(kind: ProbeKind, probe: Value, age: u64, jitter: Option<f64>) -> ProbeTiming {
        let probe = serde_json::from_value(probe).unwrap();
        ProbeTiming::new(
            kind,
            &probe,
            &Container::default(),
            Duration::from_secs(age),
            jitter,
        )
    }

    fn extra_attempts(probe: Value) -> Vec<Duration> {
        let timing = timing(Readiness, probe, 0, None);
        std::iter::successors(timing.first_extra, |last| timing.extra_after(*last)).collect()
    }

    #[test]
    fn first_attempts_respect_the_delay_and_upstreams_timer() {
        let delayed = || json!({"initialDelaySeconds": 5});
        for (kind, probe, age, jitter, regular, extra) in [
            (Liveness, json!({}), 0, None, 10, None),
            (Liveness, delayed(), 2, None, 13, None),
            (Startup, delayed(), 0, None, 15, Some(5)),
            (Readiness, delayed(), 2, None, 4, Some(3)),
            (Readiness, delayed(), 10, Some(0.3), 4, Some(3)),
            (Readiness, json!({"successThreshold": 2}), 0, None, 0, None),
        ] {
            let timing = timing(kind, probe.clone(), age, jitter);
            assert_eq!(timing.first_regular.as_secs(), regular, "{kind:?} {probe}");
            assert_eq!(
                timing.first_extra,
                extra.map(Duration::from_secs),
                "{kind:?} {probe}"
            );
        }
    }

    #[test]
    fn an_early_startup_success_does_not_advance_the_liveness_probe() {
        let container = json!({"name": "app", "startupProbe": {"periodSeconds": 30}});
        let container = serde_json::from_value(container).unwrap();
        let timing = ProbeTiming::new(
            Liveness,
            &Probe::default(),
            &container,
            Duration::ZERO,
            None,
        );
        assert_eq!(timing.first_regular, Duration::from_secs(40));
    }

    #[test]
    fn extra_attempts_back_off_and_end() {
        assert_eq!(
            extra_attempts(json!({"exec": {}})),
            [0, 1, 2, 4, 8, 16].map(Duration::from_secs)
        );

        let attempts = extra_attempts(json!({}));
        let first_after = |millis| {
            attempts
                .iter()
                .map(Duration::as_millis)
                .find(|at| *at >= millis)
        };
        assert!(first_after(300).unwrap() < 350);
        assert!(first_after(23_000).unwrap() < 24_000);
        assert!(attempts.len() < 350);
    }

    #[test]
    fn only_slow_network_probes_move_to_the_grid_and_never_forward() {
        for (period, is_exec, expected) in
            [(10, false, 10_750), (2, false, 2000), (10, true, 10_000)]
        {
            let timing = ProbeTiming {
                period: Duration::from_secs(period),
                first_regular: Duration::ZERO,
                first_extra: None,
                is_exec,
            };
            assert_eq!(
                timing
                    .aligned_pause(Duration::from_millis(7250))
                    .as_millis(),
                expected
            );
        }
    }
}
