//! Scrapes kubelets and caches each node's last sample, since a rate needs two samples of a counter.

use std::collections::{BTreeMap, BTreeSet, HashMap};
use std::sync::Arc;
use std::time::Duration;

use futures_util::future::join_all;
use jiff::{SignedDuration, Timestamp};
use sampan_api::Status;
use tokio::sync::Mutex;
use tokio::time::Instant;

use super::text::{Counters, ResourceSample, parse};
use crate::streams::Relay;

/// Rates younger than this are served from the cache.
const FRESH: Duration = Duration::from_secs(10);
/// An older sample is discarded: a rate based on it would not reflect current usage.
const OLD: Duration = Duration::from_secs(90);
/// The interval between two scrapes if there is no earlier sample. The first request waits this long.
const WINDOW: Duration = Duration::from_secs(1);
/// The scrape timeout. Nodes that do not respond are omitted.
const TIMEOUT: Duration = Duration::from_secs(10);
/// A node that keeps failing is logged again after this long.
const LOG_INTERVAL: Duration = Duration::from_secs(3600);

/// Resource usage at a point in time.
#[derive(Debug, Clone, Copy, PartialEq)]
pub struct Usage {
    pub at: Timestamp,
    /// The period over which CPU usage is averaged.
    pub window: Duration,
    pub nano_cores: u64,
    pub memory_bytes: u64,
}

/// By namespace and name.
type Pods = BTreeMap<(String, String), BTreeMap<String, Usage>>;

#[derive(Debug, Clone, Default, PartialEq)]
pub struct Rates {
    pub node: Option<Usage>,
    pub pods: Pods,
}

/// How the CPU usage on a node without an earlier sample is measured.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum FirstRate {
    /// Over [`WINDOW`], for which the request waits.
    AfterWindow,
    /// At once, as the average since each container's start.
    SinceStart,
}

struct NodeScrape {
    taken: Instant,
    sample: ResourceSample,
}

#[derive(Default)]
struct NodeCacheEntry {
    last: Option<NodeScrape>,
    rates: Option<Arc<Rates>>,
    /// Until when the rates of a metered node are reused.
    metered_until: Option<Instant>,
}

impl NodeCacheEntry {
    fn is_current(&self) -> bool {
        let last = self.last.as_ref();
        last.is_some_and(|last| self.metered_until.unwrap_or(last.taken).elapsed() < OLD)
    }
}

/// When each failing node was logged.
#[derive(Default)]
struct LoggedNodes(HashMap<String, Instant>);

impl LoggedNodes {
    /// Keeps the failures, by node, that are to be logged now.
    fn keep_new(&mut self, failures: &mut Vec<(&str, String)>) {
        self.0.retain(|_, at| at.elapsed() < LOG_INTERVAL);
        failures.retain(|(node, _)| !self.0.contains_key(*node));
        let nodes = failures.iter().map(|(node, _)| (*node).to_owned());
        self.0.extend(nodes.map(|node| (node, Instant::now())));
    }
}

pub struct NodeScraper {
    relay: Arc<Relay>,
    logged: parking_lot::Mutex<LoggedNodes>,
    /// Concurrent requests for a node share one scrape.
    nodes: parking_lot::Mutex<HashMap<String, Arc<Mutex<NodeCacheEntry>>>>,
}

impl NodeScraper {
    pub fn new(relay: Arc<Relay>) -> Self {
        Self {
            relay,
            logged: parking_lot::Mutex::default(),
            nodes: parking_lot::Mutex::default(),
        }
    }

    /// The usage on each of these nodes that can be scraped.
    pub async fn of_all(
        &self,
        nodes: &[&str],
        first_rate: FirstRate,
    ) -> HashMap<String, Arc<Rates>> {
        // Evict stale entries, such as those of deleted nodes.
        self.nodes.lock().retain(|_, kept| match kept.try_lock() {
            Ok(kept) => kept.is_current(),
            Err(_) => true,
        });
        let mut nodes = BTreeSet::from_iter(nodes.iter().copied());
        nodes.remove("");
        let results = join_all(Vec::from_iter(
            nodes.iter().map(|node| self.of(node, first_rate)),
        ))
        .await;

        let (mut found, mut failures) = (HashMap::new(), Vec::new());
        for (node, result) in nodes.into_iter().zip(results) {
            match result {
                Ok(rates) => drop(found.insert(node.to_owned(), rates)),
                Err(status) => failures.push((node, status.to_string())),
            }
        }
        self.logged.lock().keep_new(&mut failures);
        if let [(node, status), others @ ..] = &failures[..] {
            let other_nodes = others.len();
            tracing::info!(node, %status, other_nodes, "failed to fetch resource metrics from a node");
        }
        found
    }

    async fn of(&self, node: &str, first_rate: FirstRate) -> Result<Arc<Rates>, Status> {
        let kept = Arc::clone(self.nodes.lock().entry(node.to_owned()).or_default());
        let mut kept = kept.lock().await;
        let age = kept.last.as_ref().map(|last| last.taken.elapsed());
        let metered_until = self.relay.metered_period_end(node);
        let is_same_period = metered_until.is_some() && metered_until == kept.metered_until;
        if (is_same_period || age.is_some_and(|age| age < FRESH))
            && let Some(rates) = &kept.rates
        {
            return Ok(Arc::clone(rates));
        }
        let is_current = kept.is_current();
        let before = match kept.last.take().filter(|_| is_current) {
            Some(last) => last,
            // Not cached, as other clients want the current usage. A metered node's has to be.
            None if first_rate == FirstRate::SinceStart && metered_until.is_none() => {
                let now = self.scrape(node).await?;
                return Ok(Arc::new(rates(&ResourceSample::default(), &now.sample)));
            }
            None => {
                let first = self.scrape(node).await?;
                tokio::time::sleep(WINDOW).await;
                first
            }
        };
        let now = self.scrape(node).await?;
        let rates = Arc::new(rates(&before.sample, &now.sample));
        *kept = NodeCacheEntry {
            last: Some(now),
            rates: Some(Arc::clone(&rates)),
            metered_until,
        };
        Ok(rates)
    }

    async fn scrape(&self, node: &str) -> Result<NodeScrape, Status> {
        let asked = self.relay.kubelet_get(node, "/metrics/resource");
        let answer = tokio::time::timeout(TIMEOUT, asked).await;
        let answer = answer.map_err(Status::internal)??;
        Ok(NodeScrape {
            taken: Instant::now(),
            sample: parse(&String::from_utf8_lossy(&answer)),
        })
    }
}

/// The usage between two samples. Pods that lack metrics for any container are omitted.
fn rates(before: &ResourceSample, now: &ResourceSample) -> Rates {
    let mut pods: BTreeMap<_, Option<BTreeMap<String, Usage>>> = BTreeMap::new();
    for (place, counters) in &now.containers {
        let (namespace, pod, container) = place.clone();
        let of_pod = pods
            .entry((namespace, pod))
            .or_insert_with(|| Some(BTreeMap::new()));
        let usage = usage(before.containers.get(place), counters);
        match (of_pod.as_mut(), usage) {
            (Some(known), Some(usage)) => {
                known.insert(container, usage);
            }
            _ => *of_pod = None,
        }
    }
    let complete = pods.into_iter();
    Rates {
        node: usage(Some(&before.node), &now.node),
        pods: complete
            .filter_map(|(pod, containers)| Some((pod, containers?)))
            .collect(),
    }
}

fn usage(before: Option<&Counters>, now: &Counters) -> Option<Usage> {
    let (used, at) = now.cpu?;
    let start = before.and_then(|before| before.cpu);
    // A smaller or missing earlier counter means that the container started in between.
    let start = start.filter(|(before, time)| *before <= used && *time < at);
    let (used_before, since) = start.or_else(|| Some((0.0, now.started?)))?;
    let passed = at.duration_since(since);
    if passed <= SignedDuration::ZERO {
        return None;
    }
    let nano_cores = (used - used_before) * 1e9 / passed.as_secs_f64();
    Some(Usage {
        at,
        window: passed.unsigned_abs(),
        nano_cores: nano_cores as u64,
        memory_bytes: now.memory_bytes?,
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test(start_paused = true)]
    async fn a_failing_node_is_logged_once_an_hour() {
        let mut logged = LoggedNodes::default();
        for (minutes, failing, expected) in [(0, "a", "a"), (1, "a b", "b"), (59, "a b", "a")] {
            tokio::time::advance(Duration::from_secs(60 * minutes)).await;
            let mut failures = Vec::from_iter(failing.split(' ').map(|node| (node, String::new())));
            logged.keep_new(&mut failures);
            assert_eq!(failures, [(expected, String::new())]);
        }
    }

    fn line(container: &str, used: f64, at: i64) -> String {
        let labels = format!("{{container=\"{container}\",namespace=\"n\",pod=\"p\"}}");
        format!(
            "container_cpu_usage_seconds_total{labels} {used} {at}\n\
             container_memory_working_set_bytes{labels} 1024 {at}\n\
             container_start_time_seconds{labels} 8\n"
        )
    }

    #[test]
    fn what_was_used_between_two_looks() {
        let before = parse(&(line("a", 1.0, 10_000) + &line("b", 9.0, 10_000)));
        let now =
            parse(&(line("a", 2.0, 14_000) + &line("b", 2.0, 12_000) + &line("c", 1.0, 10_000)));
        let rates = rates(&before, &now);
        assert_eq!(rates.node, None);
        let pod = &rates.pods[&("n".to_owned(), "p".to_owned())];
        let shown = |name: &str| (pod[name].nano_cores, pod[name].window.as_secs());
        assert_eq!(shown("a"), (250_000_000, 4));
        assert_eq!(shown("b"), (500_000_000, 4), "it was started anew");
        assert_eq!(shown("c"), (500_000_000, 2));
        let half = parse(
            "container_cpu_usage_seconds_total{container=\"d\",namespace=\"n\",pod=\"p\"} 1 9\n",
        );
        let mut more = now.clone();
        more.containers.extend(half.containers);
        assert!(super::rates(&before, &more).pods.is_empty());
    }
}
