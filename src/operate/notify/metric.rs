//! The metric `sampan_problems`. A scrape gets the last counts and asks for new ones, so it costs nothing unless it is
//! scraped.

use std::time::{Duration, Instant};

use parking_lot::{Mutex, MutexGuard};
use sampan_diagnose::Source;
use sampan_diagnose::problems::{Problem, Severity};
use sampan_util::metrics::family::Family;
use tokio::sync::Notify;

/// Older counts are left out, as Prometheus would take them for current.
const MAX_AGE: Duration = Duration::from_secs(600);
const SEVERITIES: [(Severity, &str); 2] = [
    (Severity::Warning, "severity=\"warning\""),
    (Severity::Critical, "severity=\"critical\""),
];

type Counts = Option<(Instant, [usize; 2])>;

#[derive(Default)]
pub struct ProblemGauge {
    counts: Mutex<Counts>,
    scraped: Notify,
}

impl ProblemGauge {
    fn counts(&self) -> MutexGuard<'_, Counts> {
        self.counts.lock()
    }

    pub fn render(&self, out: &mut String) {
        self.scraped.notify_one();
        let Some((_, counts)) = self.counts().filter(|(at, _)| at.elapsed() < MAX_AGE) else {
            return;
        };
        let help =
            "Problems that are not silenced, as of the previous scrape; reported by the leader.";
        let mut family = Family::new(out, "sampan_problems", "gauge", help);
        for ((_, labels), count) in SEVERITIES.into_iter().zip(counts) {
            family.series(labels, count);
        }
    }

    pub(crate) async fn refresh_on_scrapes(&self, source: &Source) {
        loop {
            self.scraped.notified().await;
            self.set(&source.problems().await.problems);
            tokio::time::sleep(crate::POLL).await;
        }
    }

    fn set(&self, problems: &[Problem]) {
        let counts = SEVERITIES.map(|(severity, _)| {
            let is_counted = |one: &&Problem| one.severity == severity && !one.silenced;
            problems.iter().filter(is_counted).count()
        });
        *self.counts() = Some((Instant::now(), counts));
    }

    pub(crate) fn clear(&self) {
        *self.counts() = None;
    }
}

#[cfg(test)]
mod tests {
    use sampan_diagnose::Layer;

    use super::*;

    #[test]
    fn both_severities_have_a_series_once_they_are_counted() {
        let (gauge, mut text) = (ProblemGauge::default(), String::new());
        gauge.render(&mut text);
        assert_eq!(text, "");

        let mut problems = vec![Problem::new("k", Severity::Critical, Layer::Node, "", ""); 3];
        problems[0].silenced = true;
        gauge.set(&problems);
        gauge.render(&mut text);
        assert!(text.ends_with(
            "sampan_problems{severity=\"warning\"} 0\nsampan_problems{severity=\"critical\"} 2\n"
        ));
    }
}
