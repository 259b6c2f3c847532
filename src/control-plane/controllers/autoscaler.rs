//! HorizontalPodAutoscaler controller: scales a workload to match its metrics.
//!
//! [`gather`] reads the target's scale and the metrics, [`metric`] and [`replicas`] compute a replica count per metric,
//! and [`behavior`] limits the scaling rate. Metrics cannot be watched, so each autoscaler is reconciled every 15
//! seconds, as upstream does, and immediately when its spec changes. Upstream counterpart:
//! `pkg/controller/podautoscaler`.

mod behavior;
mod gather;
mod metric;
mod replicas;
#[cfg(test)]
mod tests;

use std::collections::HashMap;
use std::sync::Arc;
use std::time::Duration;

use futures_util::future::join_all;
use jiff::Timestamp;
use k8s_openapi::api::autoscaling::v2::{
    HorizontalPodAutoscaler, HorizontalPodAutoscalerCondition, HorizontalPodAutoscalerStatus,
    MetricStatus,
};
use k8s_openapi::api::core::v1::Pod;
use k8s_openapi::apimachinery::pkg::apis::meta::v1::Time;
use parking_lot::Mutex;
use sampan_api::Selector;
use sampan_client::runtime::execute::Executor;
use sampan_client::runtime::{self, Action, EventNote, Plan, Watches};
use sampan_client::{Change, Client, Error, Lister, ObjectKey, Queue, Recorder};

use crate::context::Context;
use crate::owner;
use behavior::{ReasonAndMessage, ReplicaRange, ScaleHistory};
use gather::Scale;
use metric::{MetricFailure, MetricReading, ReplicaProposal};
use replicas::{Tolerance, WorkloadSnapshot};

pub const NAME: &str = "horizontal-pod-autoscaler";
const WORKERS: usize = 5;
/// Upstream's `--horizontal-pod-autoscaler-sync-period`.
const PERIOD: Duration = Duration::from_secs(15);
/// The delay of a rescale that has waited for a status write.
const DEFERRAL: Duration = Duration::from_secs(1);

/// Runs until shutdown. Its inputs are not in informer caches, so it is not a
/// [`Controller`](sampan_client::runtime::Controller), but it uses the same queue and executor.
pub async fn run(context: Arc<Context>) {
    let queue: Queue<ObjectKey> = Queue::new();
    let mut watches = Watches::new(&context.informers, queue.clone());
    let autoscalers = watches.reads::<HorizontalPodAutoscaler>();
    let pods = watches.reads::<Pod>();
    let changed = queue.clone();
    autoscalers.on_change(move |change| {
        if is_spec_change(change) {
            changed.add(ObjectKey::of(&change.object().metadata));
        }
    });
    let views = watches.into_views();
    views.synced().await;
    let client = (context.client_of)(NAME);
    let recorder = Recorder::new(client.clone(), NAME, "");
    let this = Arc::new(Autoscaler {
        executor: Executor::new(client.clone(), context.shared.clone(), recorder, views),
        client,
        autoscalers,
        pods,
        memories: Mutex::default(),
        context: Arc::clone(&context),
    });
    runtime::work(
        NAME,
        WORKERS,
        context.runtime(),
        queue,
        move |key: ObjectKey| {
            let this = Arc::clone(&this);
            async move { this.sync(&key).await }
        },
    )
    .await;
}

/// Ignores status updates, which this controller writes itself.
fn is_spec_change(change: &Change<HorizontalPodAutoscaler>) -> bool {
    match change {
        Change::Applied {
            old: Some(old),
            new,
        } => old.spec != new.spec,
        _ => true,
    }
}

/// Per-autoscaler state that persists between reconciles.
#[derive(Default)]
struct AutoscalerState {
    history: ScaleHistory,
    /// The pod selector of its target.
    selector: Option<Selector>,
}

struct Autoscaler {
    client: Client,
    executor: Executor,
    autoscalers: Lister<HorizontalPodAutoscaler>,
    pods: Lister<Pod>,
    memories: Mutex<HashMap<ObjectKey, AutoscalerState>>,
    context: Arc<Context>,
}

impl Autoscaler {
    async fn sync(&self, key: &ObjectKey) -> Result<Option<Duration>, Error> {
        let autoscaler = self.autoscalers.get_key(key);
        let autoscaler = autoscaler.filter(|it| !owner::is_deleting(&it.metadata));
        let Some(autoscaler) = autoscaler else {
            self.memories().remove(key);
            return Ok(None);
        };
        let observed = self.observe(key, autoscaler).await;
        let now = self.context.now();
        let history = self
            .memories()
            .entry(key.clone())
            .or_default()
            .history
            .clone();
        let mut decision = reconcile(&observed, history, now);
        let outcome = match (decision.rescale, observed.scale) {
            (Some(size), Ok(scale)) => {
                let done = gather::rescale(&self.client, scale, size).await;
                Some(done.map_err(|error| error.to_string()))
            }
            _ => None,
        };
        let plan = decision.settle(&observed.autoscaler, outcome, now);
        self.memories().entry(key.clone()).or_default().history = decision.history;
        // The status reports what was done, so it is written regardless of concurrent changes.
        self.executor
            .execute(plan, self.executor.marks(), |_| runtime::Outcome::AsPlanned)
            .await?;
        if decision.is_deferred {
            return Ok(Some(DEFERRAL));
        }
        Ok(Some(PERIOD))
    }

    fn memories(&self) -> parking_lot::MutexGuard<'_, HashMap<ObjectKey, AutoscalerState>> {
        self.memories.lock()
    }

    async fn observe(&self, key: &ObjectKey, autoscaler: Arc<HorizontalPodAutoscaler>) -> Observed {
        let registry = &self.context.settings.registry;
        let scale = gather::scale(&self.client, registry, &autoscaler).await;
        let mut observed = Observed {
            autoscaler,
            scale,
            pods: Vec::new(),
            rivals: Vec::new(),
            metrics: Vec::new(),
        };
        let Some((pods, selector)) = observed.needs_metrics() else {
            return observed;
        };
        observed.pods = self
            .pods
            .select(key.namespace(), |labels| selector.matches(labels));
        observed.rivals = self.rivals(key, selector, &observed.pods);
        let specs = observed.autoscaler.spec.metrics.iter().flatten();
        let reads =
            specs.map(|spec| gather::read(&self.client, registry, spec, &key.namespace, &pods));
        observed.metrics = join_all(reads).await;
        observed
    }

    /// The autoscalers, including this one, whose targets select any of these pods.
    fn rivals(&self, key: &ObjectKey, selector: Selector, pods: &[Arc<Pod>]) -> Vec<ObjectKey> {
        let mut memories = self.memories();
        memories.entry(key.clone()).or_default().selector = Some(selector);
        let has_one = |selector: &Selector| {
            let mut pods = pods.iter();
            pods.any(|pod| selector.matches(&pod.metadata.labels))
        };
        let same_place = memories
            .iter()
            .filter(|(other, _)| other.namespace == key.namespace);
        let mut rivals: Vec<ObjectKey> = same_place
            .filter(|(_, memory)| memory.selector.as_ref().is_some_and(has_one))
            .map(|(other, _)| other.clone())
            .collect();
        rivals.sort();
        rivals
    }
}

/// The inputs of a scaling decision.
struct Observed {
    autoscaler: Arc<HorizontalPodAutoscaler>,
    scale: Result<Scale, String>,
    /// The target's pods.
    pods: Vec<Arc<Pod>>,
    rivals: Vec<ObjectKey>,
    /// In the order of the spec.
    metrics: Vec<Result<MetricReading, String>>,
}

impl Observed {
    fn range(&self, scale: &Scale) -> ReplicaRange {
        ReplicaRange {
            current: scale.spec_replicas(),
            min: self.autoscaler.spec.min_replicas.unwrap_or(1),
            max: self.autoscaler.spec.max_replicas,
        }
    }

    /// The selector of the target, if its size depends on metrics now.
    fn needs_metrics(&self) -> Option<(String, Selector)> {
        let scale = self.scale.as_ref().ok()?;
        let range = self.range(scale);
        if self.forced(range).is_some() || scale.selector().is_empty() {
            return None;
        }
        let selector = Selector::parse(scale.selector()).ok()?;
        Some((scale.selector().to_owned(), selector))
    }

    /// Whether the autoscaler itself scaled the target to zero. A target that a user has scaled to zero stays there.
    fn is_scaled_to_zero(&self) -> bool {
        let status = self.autoscaler.status.iter();
        let mut conditions = status.flat_map(|status| &status.conditions).flatten();
        conditions.any(|condition| condition.type_ == SCALED_TO_ZERO && condition.status == "True")
    }

    /// The replica count and reason, if the count is decided without metrics.
    fn forced(&self, range: ReplicaRange) -> Option<(i32, &'static str)> {
        if range.current == 0 && !self.is_scaled_to_zero() {
            Some((0, ""))
        } else if range.current > range.max {
            Some((
                range.max,
                "Current number of replicas above Spec.MaxReplicas",
            ))
        } else if range.current < range.min {
            Some((
                range.min,
                "Current number of replicas below Spec.MinReplicas",
            ))
        } else {
            None
        }
    }
}

/// A scaling decision, with the status and events that report it.
struct ScaleDecision {
    /// The new replica count, if it changes.
    rescale: Option<i32>,
    /// A rescale follows as soon as the status is stored.
    is_deferred: bool,
    why: String,
    range: Option<ReplicaRange>,
    status: HorizontalPodAutoscalerStatus,
    events: Vec<EventNote>,
    history: ScaleHistory,
}

const ABLE: &str = "AbleToScale";
const ACTIVE: &str = "ScalingActive";
const LIMITED: &str = "ScalingLimited";
const SCALED_TO_ZERO: &str = "ScaledToZero";

/// Pure. Returns the updated history as part of the decision.
fn reconcile(observed: &Observed, history: ScaleHistory, now: Timestamp) -> ScaleDecision {
    let autoscaler = &*observed.autoscaler;
    let mut decision = ScaleDecision {
        rescale: None,
        is_deferred: false,
        why: String::new(),
        range: None,
        status: autoscaler.status.clone().unwrap_or_default(),
        events: Vec::new(),
        history,
    };
    decision.status.observed_generation = autoscaler.metadata.generation;
    let scale = match &observed.scale {
        Ok(scale) => scale,
        Err(why) => {
            decision.warn(autoscaler, "FailedGetScale", why);
            let message =
                format!("the HPA controller was unable to get the target's current scale: {why}");
            decision.set_condition(ABLE, false, "FailedGetScale", message, now);
            return decision;
        }
    };
    let message = "the HPA controller was able to get the target's current scale";
    decision.set_condition(ABLE, true, "SucceededGetScale", message, now);
    let range = observed.range(scale);
    decision.range = Some(range);
    decision.history.begin(range.current, now);
    decision.status.current_replicas = Some(range.current);
    if let Some((size, why)) = observed.forced(range) {
        decision.status.current_metrics = None;
        decision.status.desired_replicas = size;
        decision.why = why.to_owned();
        decision.rescale = (size != range.current).then_some(size);
        if size == 0 {
            let message = "scaling is disabled since the replica count of the target is zero";
            decision.set_condition(ACTIVE, false, "ScalingDisabled", message, now);
        }
    } else if let Err(error) = decision.by_metrics(observed, scale, range, now) {
        decision.warn(autoscaler, "FailedComputeMetricsReplicas", &error);
    }

    // The condition is stored before the target is scaled to zero. In the other order, a crash between the two writes
    // would look like a user's pause, and the target would never start again.
    let wants_zero = decision.rescale == Some(0);
    if range.current > 0 && wants_zero != observed.is_scaled_to_zero() {
        decision.set_scaled_to_zero(wants_zero, now);
        if wants_zero {
            decision.rescale = None;
            decision.is_deferred = true;
        }
    }
    decision
}

impl ScaleDecision {
    fn set_scaled_to_zero(&mut self, is_true: bool, now: Timestamp) {
        let (reason, message) = if is_true {
            (
                "ScaledToZero",
                "the HPA controller scaled the workload to zero",
            )
        } else {
            (
                "NotScaledToZero",
                "the HPA controller did not scale the workload to zero",
            )
        };
        self.set_condition(SCALED_TO_ZERO, is_true, reason, message, now);
    }

    fn set_condition(
        &mut self,
        kind: &str,
        is_true: bool,
        reason: &str,
        message: impl Into<String>,
        now: Timestamp,
    ) {
        let conditions = self.status.conditions.get_or_insert_default();
        let status = if is_true { "True" } else { "False" };
        let known = conditions.iter().find(|it| it.type_ == kind);
        let since = known.filter(|it| it.status == status);
        let condition = HorizontalPodAutoscalerCondition {
            observed_generation: self.status.observed_generation,
            type_: kind.to_owned(),
            status: status.to_owned(),
            reason: Some(reason.to_owned()),
            message: Some(message.into()),
            last_transition_time: match since {
                Some(known) => known.last_transition_time.clone(),
                None => Some(Time(now)),
            },
        };
        match conditions.iter_mut().find(|it| it.type_ == kind) {
            Some(known) => *known = condition,
            None => conditions.push(condition),
        }
    }

    fn warn(&mut self, about: &HorizontalPodAutoscaler, reason: &'static str, message: &str) {
        self.events.push(EventNote::warning(about, reason, message));
    }

    fn by_metrics(
        &mut self,
        observed: &Observed,
        scale: &Scale,
        range: ReplicaRange,
        now: Timestamp,
    ) -> Result<(), String> {
        let spec = &observed.autoscaler.spec;
        self.status.current_metrics = None;
        self.check_selector(observed, scale, now)?;
        let scene = WorkloadSnapshot {
            wanted: range.current,
            there: scale.status_replicas(),
            pods: &observed.pods,
            tolerance: Tolerance::new(spec.behavior.as_ref()),
            now,
        };
        let namespace = observed.autoscaler.metadata.namespace.as_deref();
        let specs = spec.metrics.iter().flatten().zip(&observed.metrics);
        let results: Vec<Result<ReplicaProposal, MetricFailure>> = specs
            .map(|(spec, reading)| {
                metric::evaluate(spec, reading, &scene, namespace.unwrap_or_default())
            })
            .collect();
        let statuses = results.iter().map(|result| match result {
            Ok(proposal) => proposal.status.clone(),
            Err(_) => MetricStatus::default(),
        });
        self.status.current_metrics = Some(statuses.collect());
        let best = self.weigh(observed, results, range, now)?;
        let behavior = spec.behavior.as_ref();
        let step = behavior::next(&mut self.history, behavior, range, best.replicas, now);
        let able: ReasonAndMessage = step.able;
        self.set_condition(ABLE, true, able.0, able.1, now);
        self.set_condition(LIMITED, step.is_limited, step.limit.0, step.limit.1, now);
        self.status.desired_replicas = step.replicas;
        self.rescale = (step.replicas != range.current).then_some(step.replicas);
        if best.replicas > range.current {
            self.why = format!("{} above target", best.name);
        } else if best.replicas < range.current {
            self.why = "All metrics below target".to_owned();
        }
        Ok(())
    }

    /// Fails if the selector is missing or invalid, or if another autoscaler scales the same pods.
    fn check_selector(
        &mut self,
        observed: &Observed,
        scale: &Scale,
        now: Timestamp,
    ) -> Result<(), String> {
        let selector = scale.selector();
        let (event, reason, error) = if selector.is_empty() {
            let error = "selector is required".to_owned();
            ("SelectorRequired", "InvalidSelector", error)
        } else if let Err(error) = Selector::parse(selector) {
            let error = format!(
                "couldn't convert selector into a corresponding internal selector object: {error}"
            );
            ("InvalidSelector", "InvalidSelector", error)
        } else if observed.rivals.len() > 1 {
            let rivals = observed.rivals.iter();
            let rivals: Vec<String> = rivals
                .map(|key| format!("{{{} {}}}", key.name, key.namespace))
                .collect();
            let rivals = rivals.join(" ");
            let error =
                format!("pods by selector {selector} are controlled by multiple HPAs: [{rivals}]");
            ("AmbiguousSelector", "AmbiguousSelector", error)
        } else {
            return Ok(());
        };
        self.warn(&observed.autoscaler, event, &error);
        let message = match event {
            "SelectorRequired" => "the HPA target's scale is missing a selector",
            _ => &error,
        };
        self.set_condition(ACTIVE, false, reason, message, now);
        Err(error)
    }

    /// Picks the metric that proposes the most replicas. A metric that cannot be read blocks scaling down.
    fn weigh(
        &mut self,
        observed: &Observed,
        results: Vec<Result<ReplicaProposal, MetricFailure>>,
        range: ReplicaRange,
        now: Timestamp,
    ) -> Result<ReplicaProposal, String> {
        let total = results.len();
        let (mut best, mut problems) = (None::<ReplicaProposal>, Vec::new());
        for result in results {
            match result {
                Ok(proposal) => {
                    let most = best.as_ref().map_or(0, |best| best.replicas);
                    if best.is_none() || proposal.replicas > most {
                        best = Some(proposal);
                    }
                }
                Err(problem) => problems.push(problem),
            }
        }
        for problem in &problems {
            self.warn(&observed.autoscaler, problem.reason, &problem.cause);
        }
        let failed = problems.len();
        match (best, problems.first()) {
            (Some(best), problem) if problem.is_none() || best.replicas >= range.current => {
                let message = format!(
                    "the HPA was able to successfully calculate a replica count from {}",
                    best.name
                );
                self.set_condition(ACTIVE, true, "ValidMetricFound", message, now);
                Ok(best)
            }
            (_, Some(problem)) => {
                let message = format!(
                    "the HPA was unable to compute the replica count: {}",
                    problem.cause
                );
                self.set_condition(ACTIVE, false, problem.reason, message, now);
                Err(format!(
                    "invalid metrics ({failed} invalid out of {total}), first error is: {}",
                    problem.error
                ))
            }
            (_, None) => Err("the autoscaler has no metrics".to_owned()),
        }
    }

    /// Plans the status and events for the outcome of the rescale.
    fn settle(
        &mut self,
        autoscaler: &HorizontalPodAutoscaler,
        outcome: Option<Result<(), String>>,
        now: Timestamp,
    ) -> Plan {
        let size = self.rescale.unwrap_or_default();
        let why = std::mem::take(&mut self.why);
        match (outcome, self.range) {
            (Some(Ok(())), Some(range)) => {
                let message =
                    format!("the HPA controller was able to update the target scale to {size}");
                self.set_condition(ABLE, true, "SucceededRescale", message, now);
                let message = format!("New size: {size}; reason: {why}");
                self.events
                    .push(EventNote::normal(autoscaler, "SuccessfulRescale", message));
                self.set_scaled_to_zero(size == 0, now);
                self.history.rescaled(range.current, size, now);
                self.status.last_scale_time = Some(Time(now));
            }
            (Some(Err(error)), _) => {
                let message = format!("New size: {size}; reason: {why}; error: {error}");
                self.warn(autoscaler, "FailedRescale", &message);
                let message =
                    format!("the HPA controller was unable to update the target scale: {error}");
                self.set_condition(ABLE, false, "FailedUpdateScale", message, now);
                let before = autoscaler.status.as_ref();
                self.status.desired_replicas = before.map_or(0, |status| status.desired_replicas);
            }
            _ => {}
        }
        let key = ObjectKey::of(&autoscaler.metadata);
        let status = Action::replace_status::<HorizontalPodAutoscaler, _>(
            &key,
            &autoscaler.status,
            &self.status,
        );
        Plan {
            status: status.map(Into::into),
            events: std::mem::take(&mut self.events),
            ..Plan::default()
        }
    }
}
