//! Scaling behavior: replica limits, rate policies and stabilization windows.

use jiff::{SignedDuration, Timestamp};
use k8s_openapi::api::autoscaling::v2::{HPAScalingRules, HorizontalPodAutoscalerBehavior};

/// Upstream's `--horizontal-pod-autoscaler-downscale-stabilization`.
const DOWN_WINDOW_SECONDS: i32 = 300;
/// Without scaling policies, one step at most doubles the replicas or raises them to four.
const GROWTH: i32 = 2;
const SMALL: i32 = 4;

/// Recent recommendations and scale events of one autoscaler, oldest first.
#[derive(Debug, Clone, Default)]
pub struct ScaleHistory {
    /// Replica counts that the metrics proposed.
    recommended: Vec<(Timestamp, i32)>,
    added: Vec<(Timestamp, i32)>,
    removed: Vec<(Timestamp, i32)>,
}

impl ScaleHistory {
    /// Records the initial replica count as the first recommendation.
    pub fn begin(&mut self, replicas: i32, now: Timestamp) {
        if self.recommended.is_empty() {
            self.recommended.push((now, replicas));
        }
    }

    pub fn rescaled(&mut self, from: i32, to: i32, now: Timestamp) {
        match to > from {
            true => self.added.push((now, to - from)),
            false => self.removed.push((now, from - to)),
        }
    }

    fn recommend(&mut self, replicas: i32, now: Timestamp) {
        /// The longest window and the longest period that the API allows.
        const RETENTION: SignedDuration = SignedDuration::from_secs(3600);
        for list in [&mut self.recommended, &mut self.added, &mut self.removed] {
            list.retain(|(at, _)| *at + RETENTION >= now);
        }
        self.recommended.push((now, replicas));
    }

    fn recent(&self, seconds: i32, now: Timestamp) -> impl Iterator<Item = i32> {
        after(&self.recommended, seconds, now)
    }

    /// How many replicas there were at the start of a period.
    fn at_start(&self, current: i32, seconds: i32, now: Timestamp) -> i32 {
        let sum = |list| after(list, seconds, now).sum::<i32>();
        current - sum(&self.added) + sum(&self.removed)
    }
}

fn after(list: &[(Timestamp, i32)], seconds: i32, now: Timestamp) -> impl Iterator<Item = i32> {
    let start = now - SignedDuration::from_secs(seconds.into());
    let recent = list.iter().filter(move |(at, _)| *at > start);
    recent.map(|(_, count)| *count)
}

/// The current replica count and its bounds.
#[derive(Debug, Clone, Copy)]
pub struct ReplicaRange {
    pub current: i32,
    pub min: i32,
    pub max: i32,
}

/// A reason and its message.
pub type ReasonAndMessage = (&'static str, &'static str);

/// The next replica count, with the reasons for its conditions.
#[derive(Debug, PartialEq)]
pub struct ScaleStep {
    pub replicas: i32,
    /// Reason of the `AbleToScale` condition: whether stabilization overrode the recommendation.
    pub able: ReasonAndMessage,
    pub is_limited: bool,
    pub limit: ReasonAndMessage,
}

const READY: ReasonAndMessage = ("ReadyForNewScale", "recommended size matches current size");
const UP_STABILIZED: ReasonAndMessage = (
    "ScaleUpStabilized",
    "recent recommendations were lower than current one, applying the lowest recent recommendation",
);
const DOWN_STABILIZED: ReasonAndMessage = (
    "ScaleDownStabilized",
    "recent recommendations were higher than current one, applying the highest recent recommendation",
);
const WITHIN: ReasonAndMessage = (
    "DesiredWithinRange",
    "the desired count is within the acceptable range",
);
const TOO_FAST_UP: ReasonAndMessage = (
    "ScaleUpLimit",
    "the desired replica count is increasing faster than the maximum scale rate",
);
const TOO_FAST_DOWN: ReasonAndMessage = (
    "ScaleDownLimit",
    "the desired replica count is decreasing faster than the maximum scale rate",
);
const TOO_MANY: ReasonAndMessage = (
    "TooManyReplicas",
    "the desired replica count is more than the maximum replica count",
);
const TOO_FEW: ReasonAndMessage = (
    "TooFewReplicas",
    "the desired replica count is less than the minimum replica count",
);

/// Applies stabilization and limits to the desired replica count.
pub fn next(
    history: &mut ScaleHistory,
    behavior: Option<&HorizontalPodAutoscalerBehavior>,
    range: ReplicaRange,
    desired: i32,
    now: Timestamp,
) -> ScaleStep {
    let rules = behavior.and_then(|all| all.scale_up.as_ref().zip(all.scale_down.as_ref()));
    let (stable, why) = match rules {
        Some((up, down)) => stabilize(history, up, down, range.current, desired, now),
        None => {
            let recent = history.recent(DOWN_WINDOW_SECONDS, now);
            (recent.fold(desired, i32::max), DOWN_STABILIZED)
        }
    };
    let (replicas, limit) = match rules {
        Some((up, down)) => limit_by_rules(history, up, down, range, stable, now),
        None => limit(range, stable),
    };
    history.recommend(desired, now);
    ScaleStep {
        replicas,
        able: if stable == desired { READY } else { why },
        is_limited: replicas != stable,
        limit,
    }
}

/// Scales up to at most the lowest recommendation in the up window, and down to at least the highest in the down
/// window.
fn stabilize(
    history: &ScaleHistory,
    up: &HPAScalingRules,
    down: &HPAScalingRules,
    current: i32,
    desired: i32,
    now: Timestamp,
) -> (i32, ReasonAndMessage) {
    let up_window = up.stabilization_window_seconds.unwrap_or(0);
    let down_window = down
        .stabilization_window_seconds
        .unwrap_or(DOWN_WINDOW_SECONDS);
    let lowest = history.recent(up_window, now).fold(desired, i32::min);
    let highest = history.recent(down_window, now).fold(desired, i32::max);
    let why = match desired >= current {
        true => UP_STABILIZED,
        false => DOWN_STABILIZED,
    };
    (current.max(lowest).min(highest), why)
}

fn limit(range: ReplicaRange, desired: i32) -> (i32, ReasonAndMessage) {
    let fastest = range.current.saturating_mul(GROWTH).max(SMALL);
    if desired < range.min {
        (range.min, TOO_FEW)
    } else if desired > range.max.min(fastest) {
        match range.max > fastest {
            true => (fastest, TOO_FAST_UP),
            false => (range.max, TOO_MANY),
        }
    } else {
        (desired, WITHIN)
    }
}

fn limit_by_rules(
    history: &ScaleHistory,
    up: &HPAScalingRules,
    down: &HPAScalingRules,
    range: ReplicaRange,
    desired: i32,
    now: Timestamp,
) -> (i32, ReasonAndMessage) {
    let current = range.current;
    if desired > current {
        let fastest = farthest(history, up, current, true, now).max(current);
        let (most, why) = match range.max > fastest {
            true => (fastest, TOO_FAST_UP),
            false => (range.max, TOO_MANY),
        };
        if desired > most {
            return (most, why);
        }
    } else if desired < current {
        let fastest = farthest(history, down, current, false, now).min(current);
        let (least, why) = match range.min < fastest {
            true => (fastest, TOO_FAST_DOWN),
            false => (range.min, TOO_FEW),
        };
        if desired < least {
            return (least, why);
        }
    }
    (desired, WITHIN)
}

/// The furthest replica count that the policies allow in one direction.
fn farthest(
    history: &ScaleHistory,
    rules: &HPAScalingRules,
    current: i32,
    is_up: bool,
    now: Timestamp,
) -> i32 {
    let selected = rules.select_policy.as_deref().unwrap_or("Max");
    if selected == "Disabled" {
        return current;
    }
    let reached = rules.policies.iter().flatten().map(|policy| {
        let start = history.at_start(current, policy.period_seconds, now);
        let share = f64::from(start) * f64::from(policy.value) / 100.0;
        match (policy.type_.as_str(), is_up) {
            ("Pods", true) => start.saturating_add(policy.value),
            ("Pods", false) => start.saturating_sub(policy.value),
            // Round up, or a small workload would never grow.
            (_, true) => (f64::from(start) + share).ceil() as i32,
            (_, false) => (f64::from(start) - share) as i32,
        }
    });
    let farthest = match is_up == (selected != "Min") {
        true => reached.max(),
        false => reached.min(),
    };
    farthest.unwrap_or(current)
}
