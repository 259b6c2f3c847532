//! Eviction order, admission under pressure, and eviction messages. Pure.

use super::thresholds::{Breach, EvictionPolicy, Pressure, Signal};
use crate::cgroup::resources::request;
use crate::plan::{Verdict, termination_grace};
use crate::{pod, qos};
use k8s_openapi::api::core::v1::{Pod, Toleration};
use sampan_reasons::kubelet::{LARGEST_CONSUMERS, LOW_ON_RESOURCE, NODE_HAD_CONDITION};
use std::cmp::Reverse;
use std::sync::Arc;

pub const EVICTED: &str = "Evicted";
/// The grace period of a hard eviction, in seconds.
pub const IMMEDIATE: i64 = 1;
const MEMORY_TAINT: &str = "node.kubernetes.io/memory-pressure";
const NAMED_CONSUMERS: usize = 3;

/// A Pod and how much of the scarce resource it uses.
#[derive(Debug, Clone)]
pub struct Consumer {
    pub pod: Arc<Pod>,
    pub used: u64,
}

impl Consumer {
    fn requested(&self, signal: Signal) -> u64 {
        u64::try_from(request(&self.pod, signal.resource()).value()).unwrap_or(0)
    }
}

/// Pods above their request go first, among them the lowest priority, then the largest excess. PIDs
/// cannot be requested.
pub fn victim(signal: Signal, consumers: &[Consumer]) -> Option<&Consumer> {
    let evictable = consumers.iter().filter(|one| !pod::is_critical(&one.pod));
    evictable.min_by_key(|one| {
        let excess = i128::from(one.used) - i128::from(one.requested(signal));
        let is_within = signal != Signal::Pids && excess <= 0;
        (
            is_within,
            pod::spec(&one.pod).priority.unwrap_or(0),
            Reverse(excess),
        )
    })
}

fn shown(signal: Signal, amount: u64) -> String {
    match signal {
        Signal::Memory | Signal::NodeFs | Signal::ImageFs if amount >= 10 << 20 => {
            format!("{}Mi", amount >> 20)
        }
        Signal::Memory | Signal::NodeFs | Signal::ImageFs => format!("{}Ki", amount >> 10),
        _ => amount.to_string(),
    }
}

/// The message of the Node's event. The Pod's event names no other Pods, which its readers may not
/// be allowed to see.
pub fn node_message(signal: Signal, consumers: &[Consumer]) -> String {
    let mut largest: Vec<&Consumer> = consumers.iter().collect();
    largest.sort_by_key(|one| Reverse(one.used));
    let named = largest.iter().take(NAMED_CONSUMERS);
    let named: Vec<String> = named
        .map(|one| format!("{} ({})", pod::key(&one.pod), shown(signal, one.used)))
        .collect();
    if named.is_empty() {
        return format!("Attempting to reclaim {}", signal.resource());
    }
    LARGEST_CONSUMERS.format([&signal.resource(), &named.join(", ")])
}

pub fn verdict(policy: &EvictionPolicy, breach: &Breach, victim: &Consumer) -> Verdict {
    let signal = breach.signal;
    let own = termination_grace(&victim.pod);
    let grace = match policy.max_pod_grace_seconds {
        _ if breach.is_hard => IMMEDIATE,
        ..0 => own,
        max => own.min(max),
    };
    let details = format!(
        "Threshold quantity: {}, available: {}. Pod {} was using {}, request is {}. ",
        shown(signal, breach.threshold),
        shown(signal, breach.available),
        pod::name(&victim.pod),
        shown(signal, victim.used),
        shown(signal, victim.requested(signal)),
    );
    Verdict {
        reason: EVICTED.to_owned(),
        message: LOW_ON_RESOURCE.format([&signal.resource(), &details]),
        refused: false,
        grace: Some(grace.max(IMMEDIATE)),
        is_disruption: true,
    }
}

/// Under pressure only critical Pods are admitted; under memory pressure alone, all but BestEffort
/// Pods without a toleration.
pub fn refusal(pod: &Pod, pressure: Pressure) -> Option<Verdict> {
    let conditions = pressure.conditions();
    let mut tolerations = pod::spec(pod).tolerations.iter().flatten();
    let fits = pressure.memory
        && conditions.len() == 1
        && (qos::class(pod) != qos::BEST_EFFORT || tolerations.any(tolerates_memory_pressure));
    (!conditions.is_empty() && !fits && !pod::is_critical(pod)).then(|| Verdict {
        reason: EVICTED.to_owned(),
        message: NODE_HAD_CONDITION.format([&conditions.join(" ")]),
        refused: true,
        grace: None,
        is_disruption: false,
    })
}

fn tolerates_memory_pressure(toleration: &Toleration) -> bool {
    let is = |field: &Option<String>, wanted: &str| {
        field
            .as_deref()
            .is_none_or(|text| text.is_empty() || text == wanted)
    };
    is(&toleration.key, MEMORY_TAINT)
        && is(&toleration.effect, "NoSchedule")
        && is(&toleration.value, "")
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use super::*;
    use crate::fixture::pod_of;
    use serde_json::json;

    fn consumer(name: &str, priority: i32, request: &str, used_mib: u64) -> Consumer {
        let mut pod = pod_of(
            json!({"priority": priority, "terminationGracePeriodSeconds": 30,
            "containers": [{"name": "c", "resources": {"requests": {"memory": request}}}]}),
        );
        pod.metadata.name = Some(name.to_owned());
        Consumer {
            pod: Arc::new(pod),
            used: used_mib << 20,
        }
    }

    fn all() -> Vec<Consumer> {
        vec![
            consumer("critical", 2_000_000_000, "0", 900),
            consumer("within", -5, "1Gi", 800),
            consumer("important", 100, "0", 700),
            consumer("little-above", 0, "590Mi", 600),
            consumer("far-above", 0, "0", 50),
        ]
    }

    fn order(signal: Signal) -> Vec<String> {
        let (mut left, mut order) = (all(), Vec::new());
        while let Some(next) = victim(signal, &left).map(|one| pod::name(&one.pod).to_owned()) {
            left.retain(|one| pod::name(&one.pod) != next);
            order.push(next);
        }
        order
    }

    #[test]
    fn pods_are_ranked_by_excess_and_priority_and_critical_ones_stay() {
        assert_eq!(
            order(Signal::Memory),
            ["far-above", "little-above", "important", "within"]
        );
        assert_eq!(
            order(Signal::Pids),
            ["within", "little-above", "far-above", "important"]
        );
    }

    #[test]
    fn the_event_names_the_largest_consumers() {
        assert_eq!(
            node_message(Signal::Memory, &all()),
            "Attempting to reclaim memory. Largest consumers: default/critical (900Mi), default/within (800Mi), default/important (700Mi)"
        );
    }

    #[test]
    fn only_a_soft_eviction_gives_a_grace_period() {
        let grace = |is_hard, max_pod_grace_seconds| {
            let policy = EvictionPolicy {
                max_pod_grace_seconds,
                ..EvictionPolicy::default()
            };
            let breach = Breach {
                signal: Signal::Memory,
                is_hard,
                threshold: 2,
                available: 1,
            };
            verdict(&policy, &breach, &all()[1]).grace.unwrap()
        };
        assert_eq!(
            [
                grace(true, 60),
                grace(false, 0),
                grace(false, 10),
                grace(false, 60),
                grace(false, -1)
            ],
            [1, 1, 10, 30, 30]
        );
    }

    #[test]
    fn admission_depends_on_the_kind_of_pressure() {
        let pods = [
            json!({"containers": [{"name": "c"}]}),
            json!({"containers": [{"name": "c"}], "tolerations": [{"operator": "Exists"}]}),
            json!({"containers": [{"name": "c", "resources": {"requests": {"cpu": "1"}}}]}),
            json!({"containers": [{"name": "c"}], "priority": 2_000_001_000}),
        ]
        .map(pod_of);
        let admitted = |memory, disk| {
            pods.each_ref().map(|pod| {
                refusal(
                    pod,
                    Pressure {
                        memory,
                        disk,
                        pids: false,
                    },
                )
                .is_none()
            })
        };
        assert_eq!(admitted(false, false), [true; 4]);
        assert_eq!(admitted(true, false), [false, true, true, true]);
        assert_eq!(admitted(true, true), [false, false, false, true]);
        let disk = Pressure {
            disk: true,
            ..Pressure::default()
        };
        assert_eq!(
            refusal(&pods[0], disk).unwrap().message,
            "The node had condition: [DiskPressure]. "
        );
    }
}
