//! Health check metrics for a component's `/metrics/slis`, under upstream's names.

use std::collections::BTreeMap;
use std::sync::{Arc, OnceLock};
use std::time::SystemTime;

use parking_lot::Mutex;

use crate::metrics::family::Family;

/// The results of one component's checks; clones share them.
#[derive(Debug, Clone, Default)]
pub struct HealthCheckMetrics(Arc<Mutex<BTreeMap<CheckKey, Outcomes>>>);

/// The check's name and the endpoint that ran it.
type CheckKey = (String, String);

#[derive(Debug, Default)]
struct Outcomes {
    last: bool,
    failed: u64,
    passed: u64,
}

impl HealthCheckMetrics {
    /// Records the result of a check run for `endpoint`: `healthz`, `livez` or `readyz`.
    pub fn observe(&self, name: &str, endpoint: &str, passed: bool) {
        let mut all = self.0.lock();
        let key = (name.to_owned(), endpoint.to_owned());
        let outcomes = all.entry(key).or_default();
        outcomes.last = passed;
        match passed {
            true => outcomes.passed += 1,
            false => outcomes.failed += 1,
        }
    }

    /// Renders the Prometheus text format. Empty families are omitted, as Prometheus clients do.
    pub fn render(&self) -> String {
        let mut text = String::new();
        let all = self.0.lock();
        render(&all, &mut text);
        render_start(&mut text);
        text
    }
}

fn render(all: &BTreeMap<CheckKey, Outcomes>, out: &mut String) {
    if all.is_empty() {
        return;
    }
    let help = "[STABLE] Result of the most recent run of a health check.";
    let mut family = Family::new(out, "kubernetes_healthcheck", "gauge", help);
    for ((name, endpoint), outcomes) in all {
        let labels = format!("name=\"{name}\",type=\"{endpoint}\"");
        family.series(&labels, u8::from(outcomes.last));
    }
    let help = "[STABLE] Health checks by their results.";
    let mut family = Family::new(out, "kubernetes_healthchecks_total", "counter", help);
    for ((name, endpoint), outcomes) in all {
        let counts = [("error", outcomes.failed), ("success", outcomes.passed)];
        for (status, count) in counts.into_iter().filter(|(_, count)| *count > 0) {
            let labels = format!("name=\"{name}\",status=\"{status}\",type=\"{endpoint}\"");
            family.series(&labels, count);
        }
    }
}

/// When this process started, as Prometheus' clients report it.
pub fn render_start(out: &mut String) {
    let help = "Start time of the process since unix epoch in seconds.";
    Family::new(out, "process_start_time_seconds", "gauge", help).series("", started());
}

/// The process start in seconds since the epoch. Computed once: scrapers take a changed value for a restart.
fn started() -> f64 {
    static STARTED: OnceLock<f64> = OnceLock::new();
    const TICKS: f64 = 100.0;
    *STARTED.get_or_init(|| {
        let read = |path| std::fs::read_to_string(path).unwrap_or_default();
        let number = |text: Option<&str>| text.and_then(|text| text.parse().ok()).unwrap_or(0.0);
        let uptime: f64 = number(read("/proc/uptime").split(' ').next());
        // Field 3 follows the parenthesised name; field 22 is the start time in ticks since boot.
        let stat = read("/proc/self/stat");
        let fields = stat.rsplit_once(')').map_or("", |(_, rest)| rest);
        let start: f64 = number(fields.split_whitespace().nth(22 - 3));
        let now = SystemTime::now().duration_since(SystemTime::UNIX_EPOCH);
        now.unwrap_or_default().as_secs_f64() - uptime + start / TICKS
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn checks_are_counted_by_result_and_the_last_one_is_shown() {
        let checked = HealthCheckMetrics::default();
        let empty = checked.render();
        assert!(!empty.contains("healthcheck"), "{empty}");
        assert!(empty.contains("\nprocess_start_time_seconds 1"), "{empty}");
        for passed in [true, true, false] {
            checked.clone().observe("etcd", "readyz", passed);
        }
        checked.observe("ping", "livez", true);
        let text = checked.render();
        let samples: Vec<&str> = text
            .lines()
            .filter(|line| line.starts_with("kubernetes_"))
            .collect();
        let expected = [
            r#"kubernetes_healthcheck{name="etcd",type="readyz"} 0"#,
            r#"kubernetes_healthcheck{name="ping",type="livez"} 1"#,
            r#"kubernetes_healthchecks_total{name="etcd",status="error",type="readyz"} 1"#,
            r#"kubernetes_healthchecks_total{name="etcd",status="success",type="readyz"} 2"#,
            r#"kubernetes_healthchecks_total{name="ping",status="success",type="livez"} 1"#,
        ];
        assert_eq!(samples, expected);
    }
}
