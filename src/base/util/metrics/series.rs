//! Labelled counters and histograms, for components that own their metrics.

use std::time::Duration;

use parking_lot::Mutex;

use super::bounded::Bounded;
use super::family::{Family, escape};

/// `name="value"` pairs.
pub type Labels<'a> = &'a [(&'a str, &'a str)];

/// Formats labels as they appear between the braces of a series.
pub fn render(labels: Labels<'_>) -> String {
    let pairs = labels.iter();
    let pairs = pairs.map(|(name, value)| format!("{name}=\"{}\"", escape(value)));
    pairs.collect::<Vec<_>>().join(",")
}

/// A counter with labels.
pub struct Counter {
    name: &'static str,
    help: &'static str,
    counts: Mutex<Bounded<u64>>,
}

impl Counter {
    pub const fn new(name: &'static str, help: &'static str) -> Self {
        Self {
            name,
            help,
            counts: Mutex::new(Bounded::new()),
        }
    }

    pub fn count(&self, labels: Labels<'_>) {
        *self.counts.lock().update(render(labels)) += 1;
    }

    pub fn render(&self, out: &mut String) {
        let counts = self.counts.lock();
        if counts.is_empty() {
            return;
        }
        let mut family = Family::new(out, self.name, "counter", self.help);
        for (labels, count) in counts.iter() {
            family.series(labels, count);
        }
    }
}

#[derive(Default)]
struct Times {
    /// One more than there are bounds: the last is the `+Inf` bucket.
    buckets: Vec<u64>,
    seconds: f64,
}

/// A histogram of durations, with labels.
pub struct Histogram {
    name: &'static str,
    help: &'static str,
    /// Upper bounds in seconds.
    bounds: &'static [f64],
    times: Mutex<Bounded<Times>>,
}

impl Histogram {
    pub const fn new(name: &'static str, help: &'static str, bounds: &'static [f64]) -> Self {
        Self {
            name,
            help,
            bounds,
            times: Mutex::new(Bounded::new()),
        }
    }

    pub fn observe(&self, labels: Labels<'_>, took: Duration) {
        let seconds = took.as_secs_f64();
        let mut all = self.times.lock();
        let times = all.update(render(labels));
        times.buckets.resize(self.bounds.len() + 1, 0);
        times.seconds += seconds;
        let bucket = self.bounds.iter().position(|bound| seconds <= *bound);
        times.buckets[bucket.unwrap_or(self.bounds.len())] += 1;
    }

    pub fn render(&self, out: &mut String) {
        let all = self.times.lock();
        if all.is_empty() {
            return;
        }
        let mut family = Family::new(out, self.name, "histogram", self.help);
        for (labels, times) in all.iter() {
            let counts = times.buckets.iter().copied();
            family.buckets(labels, self.bounds, counts, times.seconds);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn series_are_told_in_text() {
        let counter = Counter::new("a_total", "A.");
        let times = Histogram::new("a_seconds", "A.", &[0.1, 1.0]);
        let mut out = String::new();
        counter.render(&mut out);
        times.render(&mut out);
        assert_eq!(out, "", "what never happened has no series");
        counter.count(&[("x", "a\"b")]);
        for millis in [50, 500, 5_000] {
            times.observe(&[("x", "y")], Duration::from_millis(millis));
        }
        counter.render(&mut out);
        times.render(&mut out);
        for line in [
            "a_total{x=\"a\\\"b\"} 1\n",
            "a_seconds_bucket{x=\"y\",le=\"0.1\"} 1\n",
            "a_seconds_bucket{x=\"y\",le=\"1\"} 2\n",
            "a_seconds_bucket{x=\"y\",le=\"+Inf\"} 3\n",
            "a_seconds_count{x=\"y\"} 3\n",
        ] {
            assert!(out.contains(line), "{line} in {out}");
        }
    }
}
