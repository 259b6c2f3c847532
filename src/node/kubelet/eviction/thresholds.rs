//! Eviction signals, their thresholds, and which of them are met. Pure.

use sampan_api::quantity::Quantity;
use std::collections::BTreeMap;
use std::str::FromStr;
use std::time::Duration;
use tokio::time::Instant;

/// In the order in which they are acted on.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum Signal {
    Memory,
    NodeFs,
    NodeFsInodes,
    ImageFs,
    ImageFsInodes,
    Pids,
}

const NAMES: [(&str, Signal); 8] = [
    ("memory.available", Signal::Memory),
    ("nodefs.available", Signal::NodeFs),
    ("nodefs.inodesFree", Signal::NodeFsInodes),
    ("imagefs.available", Signal::ImageFs),
    ("imagefs.inodesFree", Signal::ImageFsInodes),
    // containerd keeps writable layers beside the images.
    ("containerfs.available", Signal::ImageFs),
    ("containerfs.inodesFree", Signal::ImageFsInodes),
    ("pid.available", Signal::Pids),
];

impl FromStr for Signal {
    type Err = String;

    fn from_str(text: &str) -> Result<Self, String> {
        let known = NAMES.iter().find(|(name, _)| *name == text);
        known.map(|(_, signal)| *signal).ok_or_else(|| {
            let names = NAMES.map(|(name, _)| name).join(", ");
            format!("{text:?} is not one of {names}")
        })
    }
}

impl Signal {
    pub fn name(self) -> &'static str {
        let known = NAMES.iter().find(|(_, signal)| *signal == self);
        known.map_or("", |(name, _)| name)
    }

    /// The resource, as Pods request it and events name it.
    pub fn resource(self) -> &'static str {
        match self {
            Self::Memory => "memory",
            Self::NodeFs | Self::ImageFs => "ephemeral-storage",
            Self::NodeFsInodes | Self::ImageFsInodes => "inodes",
            Self::Pids => "pids",
        }
    }

    pub fn is_disk(self) -> bool {
        !matches!(self, Self::Memory | Self::Pids)
    }
}

/// `100Mi` or `5%`.
#[derive(Debug, Clone, Copy, PartialEq)]
pub enum Threshold {
    Absolute(u64),
    Percent(f64),
    /// The smaller of both amounts. Only a default has this form.
    Capped {
        percent: f64,
        max: u64,
    },
}

/// A share alone would evict Pods from a large disk that has plenty of free space.
const DEFAULT_DISK_THRESHOLD: Threshold = Threshold::Capped {
    percent: 5.0,
    max: 10 << 30,
};

impl FromStr for Threshold {
    type Err = String;

    fn from_str(text: &str) -> Result<Self, String> {
        let Some(percent) = text.strip_suffix('%') else {
            let quantity = text.parse::<Quantity>().ok();
            let amount = quantity.and_then(|quantity| u64::try_from(quantity.value()).ok());
            let problem = "must be a percentage or a quantity such as 100Mi, and not negative";
            return amount.map(Self::Absolute).ok_or_else(|| problem.to_owned());
        };
        match percent.parse::<f64>() {
            // As upstream, 100% disables a threshold.
            Ok(100.0) => Ok(Self::Percent(0.0)),
            Ok(number) if (0.0..100.0).contains(&number) => Ok(Self::Percent(number)),
            _ => Err("must be a percentage from 0% to 100%".to_owned()),
        }
    }
}

impl Threshold {
    pub fn of(self, capacity: u64) -> u64 {
        match self {
            Self::Absolute(amount) => amount,
            Self::Percent(percent) => (capacity as f64 * percent / 100.0) as u64,
            Self::Capped { percent, max } => Self::Percent(percent).of(capacity).min(max),
        }
    }
}

#[derive(Debug, Clone, PartialEq)]
pub struct EvictionPolicy {
    pub hard: BTreeMap<Signal, Threshold>,
    pub soft: BTreeMap<Signal, Threshold>,
    /// How long a soft threshold must be met before Pods are evicted.
    pub soft_grace: BTreeMap<Signal, Duration>,
    /// Freed beyond a threshold once it was met.
    pub minimum_reclaim: BTreeMap<Signal, Threshold>,
    /// Caps a Pod's grace period in a soft eviction; negative: no cap.
    pub max_pod_grace_seconds: i64,
    /// How long a condition stays after its last threshold was met, so that it does not flap.
    pub transition_period: Duration,
}

impl Default for EvictionPolicy {
    fn default() -> Self {
        let hard = [Signal::NodeFs, Signal::ImageFs].map(|signal| (signal, DEFAULT_DISK_THRESHOLD));
        Self {
            hard: hard.into(),
            soft: BTreeMap::new(),
            soft_grace: BTreeMap::new(),
            minimum_reclaim: BTreeMap::new(),
            max_pod_grace_seconds: 0,
            transition_period: Duration::from_secs(300),
        }
    }
}

impl EvictionPolicy {
    /// What a hard threshold takes from the node's allocatable resources.
    pub fn reserve(&self, signal: Signal, capacity: u64) -> u64 {
        self.hard
            .get(&signal)
            .map_or(0, |threshold| threshold.of(capacity))
    }
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Observation {
    pub available: u64,
    pub capacity: u64,
}

/// A signal that cannot be measured is absent, or has no capacity, as the inodes of btrfs.
pub type Observations = BTreeMap<Signal, Observation>;

/// The node's pressure conditions.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct Pressure {
    pub memory: bool,
    pub disk: bool,
    pub pids: bool,
}

impl Pressure {
    pub fn conditions(self) -> Vec<&'static str> {
        let all = [
            (self.memory, "MemoryPressure"),
            (self.disk, "DiskPressure"),
            (self.pids, "PIDPressure"),
        ];
        all.into_iter()
            .filter_map(|(holds, name)| holds.then_some(name))
            .collect()
    }
}

/// A threshold that calls for an eviction now.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Breach {
    pub signal: Signal,
    pub is_hard: bool,
    pub threshold: u64,
    pub available: u64,
}

/// Remembers since when thresholds are met.
#[derive(Debug, Default)]
pub struct ThresholdTracker {
    /// By signal and whether the threshold is hard.
    met_since: BTreeMap<(Signal, bool), Instant>,
    last_met: BTreeMap<Signal, Instant>,
}

impl ThresholdTracker {
    /// The conditions, and the most urgent threshold that is past its grace period.
    pub fn update(
        &mut self,
        policy: &EvictionPolicy,
        observations: &Observations,
        now: Instant,
    ) -> (Pressure, Option<Breach>) {
        let before = std::mem::take(&mut self.met_since);
        let mut due = None;
        for (&signal, seen) in observations.iter().filter(|(_, seen)| seen.capacity > 0) {
            for (is_hard, thresholds) in [(true, &policy.hard), (false, &policy.soft)] {
                let Some(threshold) = thresholds.get(&signal).map(|t| t.of(seen.capacity)) else {
                    continue;
                };
                let since = before.get(&(signal, is_hard)).copied();
                let reclaim = since.and(policy.minimum_reclaim.get(&signal));
                let reclaim = reclaim.map_or(0, |reclaim| reclaim.of(seen.capacity));
                if seen.available >= threshold.saturating_add(reclaim) {
                    continue;
                }
                let since = since.unwrap_or(now);
                self.met_since.insert((signal, is_hard), since);
                self.last_met.insert(signal, now);
                let grace = policy.soft_grace.get(&signal).filter(|_| !is_hard);
                if grace.is_none_or(|grace| now - since >= *grace) {
                    let available = seen.available;
                    due.get_or_insert(Breach {
                        signal,
                        is_hard,
                        threshold,
                        available,
                    });
                }
            }
        }
        self.last_met
            .retain(|_, at| *at == now || now - *at < policy.transition_period);
        let pressure = Pressure {
            memory: self.last_met.contains_key(&Signal::Memory),
            disk: self.last_met.keys().any(|signal| signal.is_disk()),
            pids: self.last_met.contains_key(&Signal::Pids),
        };
        (pressure, due)
    }
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use super::*;

    /// Takes steps of (second, available of 1000); returns (conditions, whether a hard or soft
    /// eviction is due).
    fn follow(
        policy: &EvictionPolicy,
        signal: Signal,
        steps: &[(u64, u64)],
    ) -> Vec<(String, Option<bool>)> {
        let (mut tracker, start) = (ThresholdTracker::default(), Instant::now());
        let step = |&(second, available): &(u64, u64)| {
            let seen = [(
                signal,
                Observation {
                    available,
                    capacity: 1000,
                },
            )]
            .into();
            let (pressure, due) =
                tracker.update(policy, &seen, start + Duration::from_secs(second));
            (pressure.conditions().concat(), due.map(|due| due.is_hard))
        };
        steps.iter().map(step).collect()
    }

    #[test]
    fn the_default_is_a_twentieth_of_the_disk_and_at_most_10_gib() {
        const GIB: u64 = 1 << 30;
        let policy = EvictionPolicy::default();
        for signal in [Signal::NodeFs, Signal::ImageFs] {
            let reserves = [20, 200, 2048].map(|size| policy.reserve(signal, size * GIB));
            assert_eq!(reserves, [GIB, 10 * GIB, 10 * GIB]);

            let evicts = |available| {
                let seen = Observation {
                    available,
                    capacity: 2048 * GIB,
                };
                let mut tracker = ThresholdTracker::default();
                let (_, due) = tracker.update(&policy, &[(signal, seen)].into(), Instant::now());
                due.is_some()
            };
            assert!(!evicts(87 * GIB) && !evicts(10 * GIB) && evicts(10 * GIB - 1));
        }

        let explicit: Threshold = "5%".parse().unwrap();
        assert_eq!(explicit.of(2000 * GIB), 100 * GIB);
    }

    #[test]
    fn by_default_only_disks_have_thresholds_and_the_condition_outlasts_them() {
        let policy = EvictionPolicy::default();
        let (calm, disk) = (String::new(), "DiskPressure".to_owned());
        assert_eq!(
            follow(
                &policy,
                Signal::ImageFs,
                &[(0, 50), (10, 49), (20, 50), (309, 50), (310, 50)]
            ),
            [
                (calm.clone(), None),
                (disk.clone(), Some(true)),
                (disk.clone(), None),
                (disk, None),
                (calm.clone(), None)
            ]
        );
        assert_eq!(follow(&policy, Signal::Memory, &[(0, 0)]), [(calm, None)]);
    }

    #[test]
    fn a_soft_threshold_must_be_met_throughout_its_grace_period() {
        let policy = EvictionPolicy {
            hard: [(Signal::Pids, Threshold::Absolute(10))].into(),
            soft: [(Signal::Pids, Threshold::Percent(20.0))].into(),
            soft_grace: [(Signal::Pids, Duration::from_secs(60))].into(),
            ..EvictionPolicy::default()
        };
        let seen = follow(
            &policy,
            Signal::Pids,
            &[
                (0, 100),
                (50, 300),
                (60, 100),
                (119, 100),
                (120, 100),
                (121, 9),
            ],
        );
        assert!(
            seen.iter()
                .all(|(conditions, _)| conditions == "PIDPressure")
        );
        let due: Vec<_> = seen.iter().map(|(_, due)| *due).collect();
        assert_eq!(due, [None, None, None, None, Some(false), Some(true)]);
    }

    #[test]
    fn the_minimum_is_reclaimed_once_a_threshold_was_met() {
        let policy = EvictionPolicy {
            minimum_reclaim: [(Signal::NodeFs, Threshold::Percent(10.0))].into(),
            ..EvictionPolicy::default()
        };
        let seen = follow(
            &policy,
            Signal::NodeFs,
            &[(0, 60), (1, 40), (2, 149), (3, 150), (4, 60)],
        );
        let due: Vec<_> = seen.iter().map(|(_, due)| due.is_some()).collect();
        assert_eq!(due, [false, true, true, false, false]);
    }

    #[test]
    fn memory_comes_first_and_what_has_no_capacity_is_ignored() {
        let signals = [Signal::Memory, Signal::NodeFs, Signal::NodeFsInodes];
        let policy = EvictionPolicy {
            hard: signals
                .map(|signal| (signal, Threshold::Absolute(10)))
                .into(),
            ..EvictionPolicy::default()
        };
        let due = |capacity| {
            let seen = signals.map(|signal| {
                (
                    signal,
                    Observation {
                        available: 0,
                        capacity,
                    },
                )
            });
            ThresholdTracker::default()
                .update(&policy, &seen.into(), Instant::now())
                .1
        };
        assert_eq!(due(100).unwrap().signal, Signal::Memory);
        assert_eq!(due(0), None);
        assert_eq!("100%".parse::<Threshold>().unwrap().of(1000), 0);
    }
}
