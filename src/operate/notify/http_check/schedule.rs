//! Which web ports get a request when, and what their answers change in the record. Pure.

use std::collections::BTreeMap;
use std::time::Duration;

use sampan_diagnose::web::record::{Outage, Record};
use sampan_diagnose::web::{Answer, Survey, WebPort};
use tokio::time::Instant;

/// The shortest time between two requests to a port.
pub(super) const INTERVAL: Duration = Duration::from_secs(300);
/// This many failures in a row are an outage. A port that has never answered gets as many tries for each Pod.
const MAX_FAILURES: u32 = 3;
/// A Pod gets no request until it has been ready for this long.
const START_SECONDS: i64 = 20;

/// What the leader knows beyond the record, by the keys of the ports.
#[derive(Default)]
pub(super) struct Schedule {
    ports: BTreeMap<String, PortState>,
    /// A port waits for the end of [`START_SECONDS`].
    has_new_pod: bool,
}

struct PortState {
    next_request: Instant,
    /// The [run](WebPort::run) that got the last request.
    run: String,
    /// The failures in a row.
    failures: u32,
    /// The time of the first of them, in seconds since 1970.
    failing_since: i64,
}

impl Schedule {
    /// The ports to request now. Drops what is known of workloads that no longer exist.
    pub(super) fn take_due(
        &mut self,
        survey: &Survey,
        record: &mut Record,
        now: Instant,
    ) -> Vec<WebPort> {
        let exists = |key: &str| {
            let (workload, _) = key.rsplit_once(':').unwrap_or_default();
            survey.workloads.contains(workload)
        };
        record.ports.retain(|key, _| exists(key));
        self.ports.retain(|key, _| exists(key));
        self.has_new_pod = false;

        let mut due = Vec::new();
        for port in survey.ports.iter().filter(|port| !port.has_health_check) {
            if port.ready_seconds < START_SECONDS {
                self.has_new_pod = true;
                continue;
            }
            let known = record.ports.get(&port.key());
            let outage = known.and_then(|known| known.outage.as_ref());
            let state = self.ports.entry(port.key()).or_insert_with(|| PortState {
                // The leader before this one may just have sent a request.
                next_request: if known.is_some() { now + INTERVAL } else { now },
                run: port.run.clone(),
                failures: outage.map_or(0, |_| MAX_FAILURES),
                failing_since: outage.map_or(0, |outage| outage.since),
            });

            if known.is_none() && state.run != port.run {
                state.failures = 0;
            }
            let is_given_up = known.is_none() && state.failures >= MAX_FAILURES;
            if !is_given_up && state.next_request <= now {
                state.next_request = now + INTERVAL;
                state.run.clone_from(&port.run);
                due.push(port.clone());
            }
        }
        due
    }

    /// When the next request may be due, if no Pod changes.
    pub(super) fn next_round(&self, now: Instant) -> Instant {
        if self.has_new_pod {
            return now;
        }
        let times = self.ports.values().map(|state| state.next_request);
        let next = times.filter(|time| *time > now).min();
        next.unwrap_or(now + INTERVAL)
    }

    /// Takes in the answer of a port that was due. `time` is in seconds since 1970.
    pub(super) fn observe(
        &mut self,
        port: &WebPort,
        answer: Answer,
        record: &mut Record,
        time: i64,
    ) {
        let Some(state) = self.ports.get_mut(&port.key()) else {
            return;
        };
        if answer == Answer::Unknown {
            return;
        }
        if answer.is_success() {
            record.ports.entry(port.key()).or_default();
        }
        let known = record.ports.get_mut(&port.key());

        if !answer.is_failure() {
            // A port that has never given 2xx or 3xx, and wants a login or another protocol, will go on doing so.
            state.failures = if known.is_some() { 0 } else { MAX_FAILURES };
            if let Some(known) = known {
                known.outage = None;
            }
            return;
        }
        if state.failures == 0 {
            state.failing_since = time;
        }
        state.failures = state.failures.saturating_add(1);
        if let Some(known) = known.filter(|_| state.failures >= MAX_FAILURES) {
            known.outage = Some(Outage {
                answer,
                since: state.failing_since,
                run: port.run.clone(),
            });
        }
    }
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use sampan_diagnose::Subject;

    use super::*;

    const OK: Answer = Answer::Status(200);
    const BAD: Answer = Answer::Status(502);

    /// One port, with a round every 30 seconds.
    struct Bench {
        schedule: Schedule,
        survey: Survey,
        record: Record,
        start: Instant,
        seconds: i64,
    }

    impl Bench {
        fn new() -> Self {
            let port = WebPort {
                workload: Subject::parse("deployment/web", "a").unwrap(),
                number: 80,
                pods: vec!["web-1".to_owned()],
                run: "first".to_owned(),
                ready_seconds: 60,
                is_tls: false,
                is_routed: false,
                published: None,
                has_health_check: false,
            };
            Self {
                schedule: Schedule::default(),
                survey: Survey {
                    workloads: [port.workload_key()].into(),
                    ports: vec![port],
                },
                record: Record::default(),
                start: Instant::now(),
                seconds: 0,
            }
        }

        /// Returns the number of requests.
        fn run(&mut self, minutes: i64, answer: Answer) -> usize {
            let mut requests = 0;
            for _ in 0..2 * minutes {
                let now = self.start + Duration::from_secs(self.seconds.unsigned_abs());
                for port in self.schedule.take_due(&self.survey, &mut self.record, now) {
                    self.schedule
                        .observe(&port, answer, &mut self.record, self.seconds);
                    requests += 1;
                }
                self.seconds += 30;
            }
            requests
        }

        fn outage_start(&self) -> Option<i64> {
            let port = self.record.ports.values().next()?;
            Some(port.outage.as_ref()?.since)
        }
    }

    #[test]
    fn three_failures_in_a_row_are_an_outage_and_any_answer_ends_it() {
        let mut bench = Bench::new();
        assert_eq!(bench.run(10, OK), 2);
        assert_eq!(bench.run(10, BAD), 2);
        bench.run(5, Answer::Status(500));
        bench.run(5, Answer::Refused);
        bench.run(5, Answer::Unknown);
        bench.run(5, Answer::Silent);
        assert_eq!(bench.outage_start(), None);
        bench.run(5, BAD);
        assert_eq!(bench.outage_start(), Some(1500));

        // A new leader keeps the pace, and the outage.
        bench.schedule = Schedule::default();
        assert_eq!(bench.run(5, BAD), 0);
        assert_eq!(bench.run(5, BAD), 1);
        assert_eq!(bench.outage_start(), Some(1500));
        bench.run(5, Answer::Status(401));
        assert_eq!(bench.outage_start(), None);

        bench.survey = Survey::default();
        bench.run(1, OK);
        assert_eq!(bench.record, Record::default());
    }

    #[test]
    fn a_port_that_never_answered_is_given_up_until_its_pod_is_replaced() {
        for (answer, requests) in [(BAD, 3), (Answer::Status(404), 1), (Answer::NotHttp, 1)] {
            let mut bench = Bench::new();
            assert_eq!(bench.run(60, answer), requests);
            assert_eq!(bench.record, Record::default());
            bench.survey.ports[0].run = "second".to_owned();
            assert_eq!(bench.run(60, Answer::Status(302)), 12);
        }
    }

    #[test]
    fn a_health_check_or_a_fresh_pod_gets_no_request() {
        let mut bench = Bench::new();
        bench.survey.ports[0].ready_seconds = 5;
        assert_eq!(bench.run(10, OK), 0);
        assert_eq!(bench.schedule.next_round(bench.start), bench.start);
        bench.survey.ports[0].ready_seconds = 60;
        bench.survey.ports[0].has_health_check = true;
        assert_eq!(bench.run(10, OK), 0);
    }
}
