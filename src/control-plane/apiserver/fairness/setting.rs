//! Parses a PriorityLevelConfiguration and computes its seat limits. Pure.

use serde::Deserialize;

use super::queues::{Policy, Queuing};
use super::schema::Metadata;

/// The maximum number of seats for one request.
const MAX_SEATS: usize = 10;
/// The fraction of its level's seats that one request may take.
const MAX_SEATS_FRACTION: f64 = 0.15;

/// The fields of a PriorityLevelConfiguration that are needed here.
#[derive(Debug, Clone, Default, Deserialize)]
#[serde(default)]
pub struct LevelConfiguration {
    pub metadata: Metadata,
    spec: Spec,
}

#[derive(Debug, Clone, Default, Deserialize)]
#[serde(default)]
struct Spec {
    limited: Option<Limited>,
    exempt: Option<Exempt>,
}

#[derive(Debug, Clone, Deserialize)]
#[serde(rename_all = "camelCase", default)]
struct Limited {
    nominal_concurrency_shares: u32,
    lendable_percent: u32,
    borrowing_limit_percent: Option<u32>,
    limit_response: LimitResponse,
}

impl Default for Limited {
    fn default() -> Self {
        Self {
            nominal_concurrency_shares: 30,
            lendable_percent: 0,
            borrowing_limit_percent: None,
            limit_response: LimitResponse::default(),
        }
    }
}

#[derive(Debug, Clone, Default, Deserialize)]
#[serde(rename_all = "camelCase", default)]
struct Exempt {
    nominal_concurrency_shares: u32,
    lendable_percent: u32,
}

#[derive(Debug, Clone, Default, Deserialize)]
#[serde(default)]
struct LimitResponse {
    queuing: Option<QueuingConfiguration>,
}

#[derive(Debug, Clone, Deserialize)]
#[serde(rename_all = "camelCase", default)]
struct QueuingConfiguration {
    queues: usize,
    hand_size: usize,
    queue_length_limit: usize,
}

impl Default for QueuingConfiguration {
    fn default() -> Self {
        Self {
            queues: 64,
            hand_size: 8,
            queue_length_limit: 50,
        }
    }
}

/// The seat limits of a level.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct Bounds {
    pub nominal: usize,
    /// The lower limit, after lending as much as allowed.
    pub min: usize,
    /// The upper limit, after borrowing as much as allowed.
    pub max: usize,
}

impl LevelConfiguration {
    pub fn policy(&self) -> Policy {
        let Some(limited) = &self.spec.limited else {
            return Policy::Exempt;
        };
        match &limited.limit_response.queuing {
            None => Policy::Reject,
            Some(queuing) => Policy::Queue(Queuing {
                queues: queuing.queues.max(1),
                hand: queuing.hand_size,
                length: queuing.queue_length_limit,
            }),
        }
    }

    pub fn shares(&self) -> u32 {
        let limited = self.spec.limited.as_ref();
        let exempt = self.spec.exempt.as_ref();
        limited.map_or_else(
            || exempt.map_or(0, |exempt| exempt.nominal_concurrency_shares),
            |limited| limited.nominal_concurrency_shares,
        )
    }

    /// The level's limits, given the server's `seats` and the `sum` of all levels' shares.
    pub fn bounds(&self, seats: usize, sum: u32) -> Bounds {
        let nominal = seats as f64 * f64::from(self.shares()) / f64::from(sum.max(1));
        let nominal = nominal.ceil();
        let part = |percent: u32| (nominal * f64::from(percent) / 100.0).round() as usize;
        let nominal = nominal as usize;
        let limited = self.spec.limited.as_ref();
        let lendable = match (limited, &self.spec.exempt) {
            (Some(limited), _) => limited.lendable_percent,
            (None, Some(exempt)) => exempt.lendable_percent,
            (None, None) => 0,
        };
        let borrowed = limited.and_then(|limited| limited.borrowing_limit_percent);
        Bounds {
            nominal,
            min: nominal - part(lendable).min(nominal),
            max: nominal + borrowed.map_or(seats, part),
        }
    }

    /// How many seats one request may take.
    pub fn max_seats(&self, nominal: usize) -> usize {
        let Policy::Queue(queuing) = self.policy() else {
            return MAX_SEATS;
        };
        let part = (nominal as f64 * MAX_SEATS_FRACTION).ceil() as usize;
        part.min(nominal / queuing.hand.max(1)).clamp(1, MAX_SEATS)
    }
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use std::collections::BTreeMap;

    use super::*;
    use crate::bootstrap::flow;

    #[test]
    fn default_levels_share_the_seats() {
        let levels: BTreeMap<String, LevelConfiguration> = flow::objects()
            .into_iter()
            .filter(|object| object["kind"] == "PriorityLevelConfiguration")
            .map(|object| serde_json::from_value(object).unwrap())
            .map(|level: LevelConfiguration| (level.metadata.name.clone(), level))
            .collect();
        let sum: u32 = levels.values().map(LevelConfiguration::shares).sum();
        assert_eq!(sum, 245);
        let found = |name: &str| {
            let level = &levels[name];
            let bounds = level.bounds(600, sum);
            (
                bounds.nominal,
                bounds.min,
                bounds.max,
                level.max_seats(bounds.nominal),
            )
        };
        assert_eq!(found("exempt"), (0, 0, 600, 10));
        assert_eq!(found("workload-low"), (245, 24, 845, 10));
        assert_eq!(found("global-default"), (49, 24, 649, 8));
        assert_eq!(found("leader-election"), (25, 25, 625, 4));
        assert_eq!(found("catch-all"), (13, 13, 613, 10));
    }
}
