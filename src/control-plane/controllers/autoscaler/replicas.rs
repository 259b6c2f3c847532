//! Computes the desired replica count from pod, object and external metrics.

use std::collections::BTreeMap;
use std::sync::Arc;

use jiff::{SignedDuration, Timestamp};
use k8s_openapi::api::autoscaling::v2::HorizontalPodAutoscalerBehavior;
use k8s_openapi::api::core::v1::Pod;
use sampan_api::Quantity;

use crate::{owner, pods};

/// Upstream's `--horizontal-pod-autoscaler-tolerance`.
const TOLERANCE: f64 = 0.1;
/// CPU usage is not representative while a container starts; upstream's
/// `--horizontal-pod-autoscaler-cpu-initialization-period`.
const START: SignedDuration = SignedDuration::from_mins(5);
/// A pod that turns unready this long after its start counts as having been ready; upstream's
/// `--horizontal-pod-autoscaler-initial-readiness-delay`.
const FIRST_READINESS: SignedDuration = SignedDuration::from_secs(30);
const NO_PODS: &str = "no pods returned by selector while calculating replica count";

/// A pod's usage, in milli-units.
#[derive(Debug, Clone, Copy, PartialEq)]
pub struct Sample {
    pub value: i64,
    pub time: Timestamp,
    /// The measurement window, which ends at `time`.
    pub window: SignedDuration,
}

/// Samples by pod name.
pub type Samples = BTreeMap<String, Sample>;

/// The fraction by which a metric may deviate from its target without causing scaling.
#[derive(Debug, Clone, Copy)]
pub struct Tolerance {
    down: f64,
    up: f64,
}

impl Tolerance {
    pub fn new(behavior: Option<&HorizontalPodAutoscalerBehavior>) -> Self {
        let of = |rules: Option<&k8s_openapi::api::autoscaling::v2::HPAScalingRules>| {
            let text = rules.and_then(|rules| rules.tolerance.as_ref());
            let quantity = text.and_then(|text| text.0.parse::<Quantity>().ok());
            quantity.map_or(TOLERANCE, Quantity::as_f64)
        };
        Self {
            down: of(behavior.and_then(|all| all.scale_down.as_ref())),
            up: of(behavior.and_then(|all| all.scale_up.as_ref())),
        }
    }

    fn accepts(self, ratio: f64) -> bool {
        (1.0 - self.down..=1.0 + self.up).contains(&ratio)
    }
}

/// The workload at one moment.
#[derive(Clone, Copy)]
pub struct WorkloadSnapshot<'a> {
    /// `spec.replicas` of the scale subresource; the next field is its `status.replicas`.
    pub wanted: i32,
    pub there: i32,
    pub pods: &'a [Arc<Pod>],
    pub tolerance: Tolerance,
    pub now: Timestamp,
}

/// The pods' combined usage relative to the target.
#[derive(Debug, Clone, Copy, PartialEq)]
pub struct Usage {
    ratio: f64,
    /// Percentage of the pods' requests, for a utilization target.
    pub percent: Option<i32>,
    /// Average per pod, in milli-units.
    pub average: i64,
}

/// The target of a per-pod metric.
pub enum UsageTarget {
    /// Average value, in milli-units.
    Average(i64),
    /// Utilization in percent, and the requests by pod name.
    Percent(i32, BTreeMap<String, i64>),
}

impl UsageTarget {
    fn usage(&self, samples: &Samples) -> Result<Usage, String> {
        // An adapter may report any number, so the sums are wider than the samples. Their averages fit again.
        let mean = |total: i128, count: usize| (total / count.max(1) as i128) as i64;
        match self {
            Self::Average(target) => {
                let values = samples.values().map(|sample| i128::from(sample.value));
                let average = mean(values.sum(), samples.len());
                Ok(Usage {
                    ratio: average as f64 / *target as f64,
                    percent: None,
                    average,
                })
            }
            Self::Percent(target, requests) => {
                let known = samples
                    .iter()
                    .filter_map(|(pod, sample)| Some((sample.value, *requests.get(pod)?)));
                let (mut used, mut requested, mut count) = (0_i128, 0_i128, 0);
                for (value, request) in known {
                    used += i128::from(value);
                    requested += i128::from(request);
                    count += 1;
                }
                if requested == 0 {
                    return Err("no metrics returned matched known pods".to_owned());
                }
                let percent = i32::try_from(used * 100 / requested).unwrap_or(i32::MAX);
                Ok(Usage {
                    ratio: f64::from(percent) / f64::from(*target),
                    percent: Some(percent),
                    average: mean(used, count),
                })
            }
        }
    }

    /// The usage assumed for a pod without metrics when scaling down.
    fn cautious(&self, pod: &str) -> i64 {
        match self {
            Self::Average(target) => *target,
            Self::Percent(target, requests) => {
                let request = requests.get(pod).copied().unwrap_or_default();
                request.saturating_mul((*target).max(100).into()) / 100
            }
        }
    }
}

/// Pods grouped by whether their metrics count.
#[derive(Default)]
struct PodGroups {
    ready: usize,
    unready: Vec<String>,
    missing: Vec<String>,
    ignored: Vec<String>,
}

impl WorkloadSnapshot<'_> {
    /// The replica count that brings the pods' usage to the target. A pod without metrics dampens the change: it is
    /// assumed to be fully used when scaling down, and idle when scaling up.
    pub fn by_pods(
        &self,
        mut samples: Samples,
        target: Result<UsageTarget, String>,
        is_cpu: bool,
    ) -> Result<(i32, Usage), String> {
        if self.pods.is_empty() {
            return Err(NO_PODS.to_owned());
        }
        let groups = self.group(&samples, is_cpu);
        for pod in groups.ignored.iter().chain(&groups.unready) {
            samples.remove(pod);
        }
        if samples.is_empty() {
            return Err(
                "did not receive metrics for targeted pods (pods might be unready)".to_owned(),
            );
        }
        let target = target?;
        let usage = target.usage(&samples)?;
        let ratio = usage.ratio;
        let fill_unready = !groups.unready.is_empty() && ratio > 1.0;
        if !fill_unready && groups.missing.is_empty() {
            let replicas = match self.tolerance.accepts(ratio) {
                true => self.wanted,
                false => round_up(ratio * groups.ready as f64),
            };
            return Ok((replicas, usage));
        }
        let mut assume = |pods: &[String], value: &dyn Fn(&str) -> i64| {
            for pod in pods {
                let sample = Sample {
                    value: value(pod),
                    time: self.now,
                    window: SignedDuration::ZERO,
                };
                samples.insert(pod.clone(), sample);
            }
        };
        if ratio < 1.0 {
            assume(&groups.missing, &|pod| target.cautious(pod));
        } else if ratio > 1.0 {
            assume(&groups.missing, &|_| 0);
        }
        if fill_unready {
            assume(&groups.unready, &|_| 0);
        }
        let assumed = target.usage(&samples)?.ratio;
        let replicas = round_up(assumed * samples.len() as f64);
        let turns = (ratio < 1.0 && assumed > 1.0) || (ratio > 1.0 && assumed < 1.0);
        let contradicts =
            (assumed < 1.0 && replicas > self.wanted) || (assumed > 1.0 && replicas < self.wanted);
        let stays = self.tolerance.accepts(assumed) || turns || contradicts;
        Ok((if stays { self.wanted } else { replicas }, usage))
    }

    fn group(&self, samples: &Samples, is_cpu: bool) -> PodGroups {
        let mut groups = PodGroups::default();
        for pod in self.pods {
            let name = owner::name(&pod.metadata).to_owned();
            if owner::is_deleting(&pod.metadata) || pods::phase(pod) == "Failed" {
                groups.ignored.push(name);
            } else if pods::phase(pod) == "Pending" {
                groups.unready.push(name);
            } else {
                match samples.get(&name) {
                    None => groups.missing.push(name),
                    Some(sample) if is_cpu && !self.is_representative(pod, sample) => {
                        groups.unready.push(name);
                    }
                    Some(_) => groups.ready += 1,
                }
            }
        }
        groups
    }

    /// Whether a pod's CPU sample reflects its workload rather than its startup.
    fn is_representative(&self, pod: &Pod, sample: &Sample) -> bool {
        let started = pod.status.as_ref().and_then(|it| it.start_time.as_ref());
        let (Some(ready), Some(started)) = (pods::condition(pod, "Ready"), started) else {
            return false;
        };
        let since = ready.last_transition_time.as_ref();
        let since = since.map_or(Timestamp::MIN, |time| time.0);
        let is_unready = ready.status == "False";
        if started.0 + START > self.now {
            let measured_before = since
                .checked_add(sample.window)
                .is_ok_and(|complete| sample.time < complete);
            return !is_unready && !measured_before;
        }
        !(is_unready && started.0 + FIRST_READINESS > since)
    }

    /// The replica count that brings a workload-wide value to its target. Both are in milli-units.
    pub fn by_value(&self, value: i64, target: i64) -> Result<i32, String> {
        let ratio = value as f64 / target as f64;
        if self.wanted == 0 {
            return Ok(round_up(ratio));
        }
        if self.tolerance.accepts(ratio) {
            return Ok(self.wanted);
        }
        if self.pods.is_empty() {
            return Err(format!("unable to calculate ready pods: {NO_PODS}"));
        }
        let ready = self.pods.iter();
        let ready = ready.filter(|pod| pods::phase(pod) == "Running" && pods::is_ready(pod));
        Ok(round_up(ratio * ready.count() as f64))
    }

    /// The replica count for an `AverageValue` target, and the current value per replica.
    pub fn by_share(&self, value: i64, target: i64) -> (i32, i64) {
        let there = f64::from(self.there);
        let replicas = match self
            .tolerance
            .accepts(value as f64 / (target as f64 * there))
        {
            true => self.there,
            false => round_up(value as f64 / target as f64),
        };
        let share = (value as f64 / there).ceil();
        (
            replicas,
            if share.is_finite() {
                share as i64
            } else {
                value
            },
        )
    }
}

/// Saturates at the bounds of `i32`.
fn round_up(replicas: f64) -> i32 {
    replicas.ceil() as i32
}

/// Each pod's request of a resource in milli-units, for all containers or one, by pod name.
pub fn requests(
    pods: &[Arc<Pod>],
    resource: &str,
    container: Option<&str>,
) -> Result<BTreeMap<String, i64>, String> {
    let of = |pod: &Arc<Pod>| {
        let name = owner::name(&pod.metadata);
        Ok((name.to_owned(), request(pod, name, resource, container)?))
    };
    pods.iter().map(of).collect()
}

fn request(pod: &Pod, name: &str, resource: &str, only: Option<&str>) -> Result<i64, String> {
    let Some(spec) = &pod.spec else { return Ok(0) };
    let amount = |requests: Option<&BTreeMap<String, _>>| {
        let text: &k8s_openapi::apimachinery::pkg::api::resource::Quantity =
            requests?.get(resource)?;
        text.0.parse::<Quantity>().ok().map(Quantity::milli_value)
    };
    let of_pod = spec.resources.as_ref().and_then(|it| it.requests.as_ref());
    let is_set = |all: &BTreeMap<String, _>| {
        let known = |name: &String| {
            matches!(name.as_str(), "cpu" | "memory") || name.starts_with("hugepages-")
        };
        all.keys().any(known)
    };
    if only.is_none()
        && let Some(requests) = of_pod.filter(|all| is_set(all))
    {
        // Without a pod-level request for this resource, sum the containers' requests.
        return amount(Some(requests))
            .map_or_else(|| sum(pod, name, resource, None, &amount), Ok)
            .map_err(|_| format!("missing pod-level request for {resource} in Pod {name}"));
    }
    sum(pod, name, resource, only, &amount)
}

type Amounts = BTreeMap<String, k8s_openapi::apimachinery::pkg::api::resource::Quantity>;

fn sum(
    pod: &Pod,
    name: &str,
    resource: &str,
    only: Option<&str>,
    amount: &dyn Fn(Option<&Amounts>) -> Option<i64>,
) -> Result<i64, String> {
    let spec = pod.spec.iter();
    let sidecars = spec.clone().flat_map(|spec| spec.init_containers.iter());
    let sidecars = sidecars
        .flatten()
        .filter(|container| container.restart_policy.as_deref() == Some("Always"));
    let containers = spec.flat_map(|spec| &spec.containers).chain(sidecars);
    let mut chosen = containers
        .filter(|container| only.is_none_or(|only| only == container.name))
        .peekable();
    if let Some(only) = only
        && chosen.peek().is_none()
    {
        return Err(format!("container {only} not found in Pod {name}"));
    }
    chosen
        .map(|container| {
            let requests = container.resources.as_ref();
            amount(requests.and_then(|it| it.requests.as_ref())).ok_or_else(|| {
                let container = &container.name;
                format!("missing request for {resource} in container {container} of Pod {name}")
            })
        })
        .try_fold(0_i64, |total, request| Ok(total.saturating_add(request?)))
}
