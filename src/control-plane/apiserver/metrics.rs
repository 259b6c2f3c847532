//! API server metrics, under upstream's names, in the Prometheus text format.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::atomic::{AtomicI64, AtomicU64, Ordering};
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use parking_lot::{Mutex, MutexGuard};
use sampan_api::Registry;
use sampan_util::checked;
use sampan_util::metrics::family::Family;
use sampan_util::metrics::series;

use crate::auth::metrics::METRICS;
use crate::version;

/// Upper bounds, in seconds, of `apiserver_request_duration_seconds`.
const TIMES: &[f64; 23] = &[
    0.005, 0.025, 0.05, 0.1, 0.2, 0.4, 0.6, 0.8, 1.0, 1.25, 1.5, 2.0, 3.0, 4.0, 5.0, 6.0, 8.0,
    10.0, 15.0, 20.0, 30.0, 45.0, 60.0,
];
/// Upper bounds, in seconds, of `apiserver_request_sli_duration_seconds`.
const OWN_TIMES: &[f64; 21] = &[
    0.05, 0.1, 0.2, 0.4, 0.6, 0.8, 1.0, 1.25, 1.5, 2.0, 3.0, 4.0, 5.0, 6.0, 8.0, 10.0, 15.0, 20.0,
    30.0, 45.0, 60.0,
];
/// Upper bounds, in bytes, of `apiserver_response_sizes`.
const SIZES: &[f64; 7] = &[1e3, 1e4, 1e5, 1e6, 1e7, 1e8, 1e9];

/// The metric labels of a request.
#[derive(Debug, Clone, Default, PartialEq, Eq, PartialOrd, Ord)]
pub struct RequestLabels {
    pub verb: &'static str,
    pub group: String,
    pub version: String,
    pub resource: String,
    pub subresource: String,
    pub scope: &'static str,
    pub dry_run: bool,
}

/// Group, version and resource.
type Resource = [String; 3];

/// The outcome of a request.
#[derive(Debug, Clone, Copy, Default)]
pub struct RequestOutcome {
    pub code: u16,
    pub took: Duration,
    /// The part of `took` spent waiting for a concurrency slot and for webhooks.
    pub waited: Duration,
    /// The response size, if known.
    pub bytes: Option<u64>,
    /// The component that sent the request.
    pub client: &'static str,
    /// Whether the server rejected the request to protect itself, or timed it out.
    pub terminated: bool,
}

/// The bucket counts and sum of a histogram.
struct BucketCounts<const N: usize> {
    counts: [u64; N],
    above: u64,
    sum: f64,
}

impl<const N: usize> Default for BucketCounts<N> {
    fn default() -> Self {
        Self {
            counts: [0; N],
            above: 0,
            sum: 0.0,
        }
    }
}

impl<const N: usize> BucketCounts<N> {
    fn add(&mut self, bounds: &[f64; N], value: f64) {
        let bucket = bounds.iter().position(|bound| value <= *bound);
        *bucket.map_or(&mut self.above, |index| &mut self.counts[index]) += 1;
        self.sum += value;
    }

    fn write(&self, family: &mut Family<'_>, labels: &str, bounds: &[f64; N]) {
        let counts = self.counts.iter().copied().chain([self.above]);
        if self.counts.iter().any(|count| *count > 0) || self.above > 0 {
            family.buckets(labels, bounds, counts, self.sum);
        }
    }
}

#[derive(Default)]
struct Series {
    /// By code and client.
    answers: BTreeMap<(u16, &'static str), u64>,
    terminated: BTreeMap<u16, u64>,
    times: BucketCounts<23>,
    own_times: BucketCounts<21>,
    sizes: BucketCounts<7>,
    /// Watches and streams that are open.
    open: u64,
}

/// Writes additional metrics on behalf of another component in the process.
pub type Extra = Arc<dyn Fn(&mut String) + Send + Sync>;

#[derive(Default)]
pub struct Metrics {
    requests: Mutex<BTreeMap<RequestLabels, Series>>,
    running_read_only: AtomicI64,
    running_mutating: AtomicI64,
    panics: AtomicI64,
    /// The deprecated resources and subresources that have been requested.
    deprecated: Mutex<BTreeSet<(Resource, String)>>,
    watch_events: Mutex<BTreeMap<Resource, Arc<AtomicU64>>>,
    /// Used to drop the series of resources that no longer exist.
    registry: OnceLock<Arc<Registry>>,
    extra: Mutex<Vec<Extra>>,
}

/// Counts a running request until it is dropped.
pub struct InFlightGuard {
    metrics: Arc<Metrics>,
    what: InFlightKind,
}

enum InFlightKind {
    Reads,
    Writes,
    Lasts(RequestLabels),
}

impl InFlightGuard {
    /// The guard of a long-running request, for handlers that outlive the request.
    pub(crate) fn of<T>(request: &http::Request<T>) -> Option<Arc<Self>> {
        request.extensions().get().cloned()
    }
}

impl Drop for InFlightGuard {
    fn drop(&mut self) {
        match &self.what {
            InFlightKind::Reads => drop(
                self.metrics
                    .running_read_only
                    .fetch_sub(1, Ordering::Relaxed),
            ),
            InFlightKind::Writes => drop(
                self.metrics
                    .running_mutating
                    .fetch_sub(1, Ordering::Relaxed),
            ),
            InFlightKind::Lasts(labels) => {
                if let Some(series) = self.metrics.requests().get_mut(labels) {
                    series.open = series.open.saturating_sub(1);
                }
            }
        }
    }
}

impl Metrics {
    fn requests(&self) -> MutexGuard<'_, BTreeMap<RequestLabels, Series>> {
        self.requests.lock()
    }

    pub(crate) fn follow(&self, registry: Arc<Registry>) {
        let _ = self.registry.set(registry);
    }

    /// Runs before a scrape and whenever a series is added, so the series of deleted CRDs never pile up.
    fn prune(&self) {
        let Some(rows) = self.registry.get().map(|registry| registry.snapshot()) else {
            return;
        };
        let is_served = |group: &str, version: &str, resource: &str| {
            resource.is_empty() || rows.by_resource(group, version, resource).is_some()
        };
        self.requests().retain(|labels, series| {
            series.open > 0 || is_served(&labels.group, &labels.version, &labels.resource)
        });
        let is_listed = |[group, version, resource]: &Resource| is_served(group, version, resource);
        self.deprecated
            .lock()
            .retain(|(resource, _)| is_listed(resource));
        self.watch_events
            .lock()
            .retain(|resource, _| is_listed(resource));
    }

    /// Records a request. Long-running requests have no meaningful latency, so none is recorded.
    pub fn observe(&self, labels: RequestLabels, answered: &RequestOutcome, long_running: bool) {
        let reads = matches!(labels.verb, "GET" | "LIST");
        let dry_run = labels.dry_run;
        let mut requests = self.requests();
        let before = requests.len();
        let series = requests.entry(labels).or_default();
        let code = answered.code;
        *series.answers.entry((code, answered.client)).or_default() += 1;
        if answered.terminated {
            *series.terminated.entry(code).or_default() += 1;
        }
        if !long_running {
            series.times.add(TIMES, answered.took.as_secs_f64());
            if !dry_run {
                let own = answered.took.saturating_sub(answered.waited);
                series.own_times.add(OWN_TIMES, own.as_secs_f64());
            }
            if let Some(bytes) = answered.bytes.filter(|_| reads) {
                series.sizes.add(SIZES, bytes as f64);
            }
        }
        let is_new = requests.len() > before;
        drop(requests);
        if is_new {
            self.prune();
        }
    }

    /// `lasts` has the labels of a watch or stream.
    pub fn start(
        self: &Arc<Self>,
        read_only: bool,
        lasts: Option<&RequestLabels>,
    ) -> InFlightGuard {
        let what = match (lasts, read_only) {
            (Some(labels), _) => {
                self.requests().entry(labels.clone()).or_default().open += 1;
                InFlightKind::Lasts(labels.clone())
            }
            (None, true) => {
                self.running_read_only.fetch_add(1, Ordering::Relaxed);
                InFlightKind::Reads
            }
            (None, false) => {
                self.running_mutating.fetch_add(1, Ordering::Relaxed);
                InFlightKind::Writes
            }
        };
        InFlightGuard {
            metrics: Arc::clone(self),
            what,
        }
    }

    pub fn count_panic(&self) {
        self.panics.fetch_add(1, Ordering::Relaxed);
    }

    /// `resource` is group, version and resource.
    pub(crate) fn record_deprecated(&self, resource: [&str; 3], subresource: &str) {
        self.deprecated
            .lock()
            .insert((resource.map(str::to_owned), subresource.to_owned()));
    }

    /// The counter of watch events sent for a resource.
    pub(crate) fn watch_events(&self, resource: [&str; 3]) -> Arc<AtomicU64> {
        let mut all = self.watch_events.lock();
        Arc::clone(all.entry(resource.map(str::to_owned)).or_default())
    }

    pub fn add_extra(&self, extra: Extra) {
        self.extra.lock().push(extra);
    }

    pub fn render(&self) -> String {
        self.prune();
        let mut out = String::with_capacity(64 * 1024);
        self.render_requests(&mut out);
        self.render_resources(&mut out);
        self.render_totals(&mut out);
        render_process(&mut out);
        METRICS.measure(&mut out);
        let extra = self.extra.lock().clone();
        for source in extra {
            source(&mut out);
        }
        out
    }

    fn render_requests(&self, out: &mut String) {
        let requests = self.requests();
        let all: Vec<(String, &'static str, &Series)> = requests
            .iter()
            .map(|(labels, series)| (labels.render(), labels.dry_run(), series))
            .collect();
        let name = "apiserver_request_total";
        let help = "[STABLE] Requests by verb, resource and HTTP response code.";
        let mut family = Family::new(out, name, "counter", help);
        for (labels, dry_run, series) in &all {
            for ((code, client), count) in &series.answers {
                let more = format!("code=\"{code}\",{dry_run},system_client=\"{client}\"");
                family.series(&format!("{labels},{more}"), count);
            }
        }
        let name = "apiserver_request_terminations_total";
        let help = "[ALPHA] Requests that the server rejected in self-defence or timed out.";
        let mut family = Family::new(out, name, "counter", help);
        for (labels, _, series) in &all {
            for (code, count) in &series.terminated {
                family.series(&format!("{labels},code=\"{code}\""), count);
            }
        }
        let name = "apiserver_request_duration_seconds";
        let help = "[STABLE] Response latency by verb and resource.";
        let mut family = Family::new(out, name, "histogram", help);
        for (labels, dry_run, series) in &all {
            let labels = format!("{labels},{dry_run}");
            series.times.write(&mut family, &labels, TIMES);
        }
        let name = "apiserver_request_sli_duration_seconds";
        let help = "[ALPHA] Response latency without time spent in queues and webhooks.";
        let mut family = Family::new(out, name, "histogram", help);
        for (labels, _, series) in &all {
            series.own_times.write(&mut family, labels, OWN_TIMES);
        }
        let name = "apiserver_response_sizes";
        let help = "[STABLE] Response sizes of read requests in bytes.";
        let mut family = Family::new(out, name, "histogram", help);
        for (labels, _, series) in &all {
            series.sizes.write(&mut family, labels, SIZES);
        }
        let name = "apiserver_longrunning_requests";
        let help = "[STABLE] Watches and streams that are open.";
        let mut family = Family::new(out, name, "gauge", help);
        for (labels, _, series) in all.iter().filter(|(_, _, series)| series.open > 0) {
            family.series(labels, series.open);
        }
    }

    fn render_resources(&self, out: &mut String) {
        let help = "[STABLE] Deprecated APIs that have been requested.";
        let mut family = Family::new(out, "apiserver_requested_deprecated_apis", "gauge", help);
        for ([group, version, resource], subresource) in self.deprecated.lock().iter() {
            let labels = series::render(&[
                ("group", group),
                ("removed_release", ""),
                ("resource", resource),
                ("subresource", subresource),
                ("version", version),
            ]);
            family.series(&labels, 1);
        }
        let help = "[ALPHA] Events sent to watch clients.";
        let mut family = Family::new(out, "apiserver_watch_events_total", "counter", help);
        for ([group, version, resource], count) in self.watch_events.lock().iter() {
            let labels = series::render(&[
                ("group", group),
                ("resource", resource),
                ("version", version),
            ]);
            family.series(&labels, count.load(Ordering::Relaxed));
        }
    }

    fn render_totals(&self, out: &mut String) {
        let read = |gauge: &AtomicI64| gauge.load(Ordering::Relaxed);
        let help = "[STABLE] Requests in flight.";
        let mut family = Family::new(out, "apiserver_current_inflight_requests", "gauge", help);
        family.series("request_kind=\"readOnly\"", read(&self.running_read_only));
        family.series("request_kind=\"mutating\"", read(&self.running_mutating));
        let help = "Events dropped because the queue was full.";
        Family::new(out, "sampan_events_dropped_total", "counter", help)
            .series("", sampan_client::recorder::dropped());
        let help = "Requests whose handler panicked.";
        Family::new(out, "apiserver_request_panics_total", "counter", help)
            .series("", read(&self.panics));
    }
}

impl RequestLabels {
    fn render(&self) -> String {
        format!(
            "component=\"apiserver\",group=\"{}\",resource=\"{}\",scope=\"{}\",subresource=\"{}\",verb=\"{}\",version=\"{}\"",
            self.group, self.resource, self.scope, self.subresource, self.verb, self.version
        )
    }

    fn dry_run(&self) -> &'static str {
        match self.dry_run {
            true => "dry_run=\"All\"",
            false => "dry_run=\"\"",
        }
    }
}

/// Writes the process metrics that every Prometheus client library reports.
pub fn render_process(out: &mut String) {
    checked::render_start(out);
    render_build(out);
    sampan_util::metrics::process::render(out);
}

/// Writes the build info, which dashboards use to detect version skew between components.
fn render_build(out: &mut String) {
    let version = version::document();
    let labels = [
        ("build_date", "buildDate"),
        ("compiler", "compiler"),
        ("git_commit", "gitCommit"),
        ("git_tree_state", "gitTreeState"),
        ("git_version", "gitVersion"),
        ("go_version", "goVersion"),
        ("major", "major"),
        ("minor", "minor"),
        ("platform", "platform"),
    ]
    .map(|(label, key)| format!("{label}={}", version[key]))
    .join(",");
    let help = "[BETA] Build information, as in /version.";
    Family::new(out, "kubernetes_build_info", "gauge", help).series(&labels, 1);
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn series_go_with_their_resource() {
        let (metrics, registry) = (Metrics::default(), Arc::new(Registry::builtin()));
        metrics.follow(Arc::clone(&registry));
        for resource in ["deployments", "daemonsets"] {
            let labels = RequestLabels {
                group: "apps".to_owned(),
                version: "v1".to_owned(),
                resource: resource.to_owned(),
                ..RequestLabels::default()
            };
            metrics.observe(labels, &RequestOutcome::default(), false);
            metrics.record_deprecated(["apps", "v1", resource], "");
            metrics.watch_events(["apps", "v1", resource]);
        }
        let lines = |resource: &str| metrics.render().matches(resource).count();
        let before = lines("deployments");
        assert!(before > 3 && lines("daemonsets") == before);
        registry.remove("apps", "daemonsets");
        assert_eq!((lines("deployments"), lines("daemonsets")), (before, 0));
    }

    #[test]
    fn requests_are_counted() {
        let metrics = Arc::new(Metrics::default());
        let labels = RequestLabels {
            verb: "LIST",
            resource: "pods".to_owned(),
            scope: "cluster",
            ..RequestLabels::default()
        };
        for millis in [1, 30, 90_000] {
            let answered = RequestOutcome {
                code: 200,
                took: Duration::from_millis(millis),
                waited: Duration::from_secs(89),
                bytes: Some(2_000),
                ..RequestOutcome::default()
            };
            metrics.observe(labels.clone(), &answered, false);
        }
        let refused = RequestOutcome {
            code: 429,
            client: "kube-scheduler",
            terminated: true,
            ..RequestOutcome::default()
        };
        metrics.observe(labels.clone(), &refused, true);
        let running = metrics.start(true, None);
        let watching = metrics.start(true, Some(&labels));
        let text = metrics.render();
        let common = "{component=\"apiserver\",group=\"\",resource=\"pods\",scope=\"cluster\",subresource=\"\",verb=\"LIST\",version=\"\"";
        for line in [
            "request_total_,code=\"200\",dry_run=\"\",system_client=\"\"} 3",
            "request_total_,code=\"429\",dry_run=\"\",system_client=\"kube-scheduler\"} 1",
            "request_terminations_total_,code=\"429\"} 1",
            "request_duration_seconds_bucket_,dry_run=\"\",le=\"0.005\"} 1",
            "request_duration_seconds_bucket_,dry_run=\"\",le=\"60\"} 2",
            "request_duration_seconds_bucket_,dry_run=\"\",le=\"+Inf\"} 3",
            "request_sli_duration_seconds_bucket_,le=\"0.8\"} 2",
            "request_sli_duration_seconds_bucket_,le=\"1\"} 3",
            "response_sizes_bucket_,le=\"1000\"} 0",
            "response_sizes_bucket_,le=\"10000\"} 3",
            "longrunning_requests_} 1",
        ] {
            let line = format!(
                "\napiserver_{}\n",
                line.replacen("_,", &format!("{common},"), 1)
            );
            let line = line.replacen("_}", &format!("{common}}}"), 1);
            assert!(text.contains(&line), "{line} in {text}");
        }
        assert!(text.contains("inflight_requests{request_kind=\"readOnly\"} 1\n"));
        drop((running, watching));
        let text = metrics.render();
        assert!(text.contains("{request_kind=\"readOnly\"} 0\n"));
        assert!(!text.contains("longrunning_requests{"));
        assert!(text.contains("process_start_time_seconds"));
        assert!(text.contains("kubernetes_build_info{build_date=\"1970"));
    }
}
