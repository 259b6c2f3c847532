//! Writes metric families, series and histograms in the Prometheus text format.

use std::fmt::Display;
use std::fmt::Write as _;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::{Duration, SystemTime};

use super::series::{Labels, render};

/// A writer for one metric family.
pub struct Family<'a> {
    out: &'a mut String,
    name: &'a str,
}

impl<'a> Family<'a> {
    /// `kind` is `counter`, `gauge` or `histogram`.
    pub fn new(out: &'a mut String, name: &'a str, kind: &str, help: &str) -> Self {
        put(
            out,
            format_args!("# HELP {name} {help}\n# TYPE {name} {kind}\n"),
        );
        Self { out, name }
    }

    /// `labels` is `a="b",c="d"`, or empty.
    pub fn series(&mut self, labels: &str, value: impl Display) {
        self.suffixed("", labels, value);
    }

    pub fn sample(&mut self, labels: Labels<'_>, value: impl Display) {
        self.series(&render(labels), value);
    }

    /// A sample with the time at which it was measured, if that is known.
    pub fn sample_at(&mut self, labels: Labels<'_>, value: impl Display, at: Option<SystemTime>) {
        match at.and_then(|at| at.duration_since(SystemTime::UNIX_EPOCH).ok()) {
            Some(since) => self.sample(labels, format_args!("{value} {}", since.as_millis())),
            None => self.sample(labels, value),
        }
    }

    fn suffixed(&mut self, suffix: &str, labels: &str, value: impl Display) {
        let name = self.name;
        match labels {
            "" => put(self.out, format_args!("{name}{suffix} {value}\n")),
            labels => put(
                self.out,
                format_args!("{name}{suffix}{{{labels}}} {value}\n"),
            ),
        }
    }

    pub fn histogram<const N: usize>(&mut self, labels: &str, histogram: &Histogram<N>) {
        let counts = histogram.counts.iter().chain([&histogram.above]);
        let counts = counts.map(|count| count.load(Ordering::Relaxed));
        self.buckets(labels, histogram.bounds, counts, histogram.sum());
    }

    /// `counts` has one more element than `bounds`, for the `+Inf` bucket.
    pub fn buckets(
        &mut self,
        labels: &str,
        bounds: &[f64],
        counts: impl IntoIterator<Item = u64>,
        sum: f64,
    ) {
        let comma = if labels.is_empty() { "" } else { "," };
        let mut total = 0;
        let bounds = bounds.iter().map(ToString::to_string);
        for (bound, count) in bounds.chain(["+Inf".to_owned()]).zip(counts) {
            total += count;
            let labels = format!("{labels}{comma}le=\"{bound}\"");
            self.suffixed("_bucket", &labels, total);
        }
        self.suffixed("_sum", labels, sum);
        self.suffixed("_count", labels, total);
    }
}

fn put(out: &mut String, text: std::fmt::Arguments<'_>) {
    // Writing to a string cannot fail.
    out.write_fmt(text).unwrap_or_default();
}

/// Escapes a label value.
pub fn escape(value: &str) -> String {
    value
        .replace('\\', "\\\\")
        .replace('"', "\\\"")
        .replace('\n', "\\n")
}

/// A lock-free histogram with fixed bucket bounds.
#[derive(Debug)]
pub struct Histogram<const N: usize> {
    bounds: &'static [f64; N],
    counts: [AtomicU64; N],
    above: AtomicU64,
    /// In millionths, so that it can be an atomic integer.
    sum: AtomicU64,
}

impl<const N: usize> Histogram<N> {
    pub const fn new(bounds: &'static [f64; N]) -> Self {
        Self {
            bounds,
            counts: [const { AtomicU64::new(0) }; N],
            above: AtomicU64::new(0),
            sum: AtomicU64::new(0),
        }
    }

    pub fn observe(&self, took: Duration) {
        let micros = u64::try_from(took.as_micros()).unwrap_or(u64::MAX);
        self.add(took.as_secs_f64(), micros);
    }

    pub fn observe_count(&self, count: u64) {
        self.add(count as f64, count.saturating_mul(1_000_000));
    }

    fn add(&self, value: f64, millionths: u64) {
        let bucket = self.bounds.iter().position(|bound| value <= *bound);
        let bucket = bucket.map_or(&self.above, |index| &self.counts[index]);
        bucket.fetch_add(1, Ordering::Relaxed);
        self.sum.fetch_add(millionths, Ordering::Relaxed);
    }

    pub fn count(&self) -> u64 {
        let counts = self.counts.iter().chain([&self.above]);
        counts.map(|count| count.load(Ordering::Relaxed)).sum()
    }

    fn sum(&self) -> f64 {
        self.sum.load(Ordering::Relaxed) as f64 / 1e6
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn labels_are_escaped_and_times_are_milliseconds() {
        let mut out = String::new();
        let mut family = Family::new(&mut out, "a", "gauge", "An A.");
        let at = SystemTime::UNIX_EPOCH + Duration::from_secs(2);
        family.sample_at(&[("l", "x\"y\\\n"), ("m", "")], 1.5, Some(at));
        family.sample(&[], 3);
        assert_eq!(
            out,
            "# HELP a An A.\n# TYPE a gauge\na{l=\"x\\\"y\\\\\\n\",m=\"\"} 1.5 2000\na 3\n"
        );
    }

    #[test]
    fn families_are_written_as_prometheus_reads_them() {
        let histogram = Histogram::new(&[0.5, 2.0]);
        for millis in [100, 400, 1000, 9000] {
            histogram.observe(Duration::from_millis(millis));
        }
        let mut out = String::new();
        let mut family = Family::new(&mut out, "a_seconds", "histogram", "Help.");
        family.histogram("x=\"1\"", &histogram);
        Family::new(&mut out, "b", "gauge", "More.").series("", 3);
        assert_eq!(
            out,
            "# HELP a_seconds Help.\n# TYPE a_seconds histogram\n\
             a_seconds_bucket{x=\"1\",le=\"0.5\"} 2\n\
             a_seconds_bucket{x=\"1\",le=\"2\"} 3\n\
             a_seconds_bucket{x=\"1\",le=\"+Inf\"} 4\n\
             a_seconds_sum{x=\"1\"} 10.5\n\
             a_seconds_count{x=\"1\"} 4\n\
             # HELP b More.\n# TYPE b gauge\nb 3\n"
        );
        assert_eq!(
            (histogram.count(), escape("a\"\\b")),
            (4, "a\\\"\\\\b".to_owned())
        );
    }
}
