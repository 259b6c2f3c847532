//! How often nodes renew their Leases, and how long they may fail to. See `docs/decisions/0285-quiet-flash.md`.

use std::num::NonZeroU8;
use std::time::Duration;

use sampan_config::Settings;
use sampan_config::settings::NodeFailover;
use sampan_controllers::DEFAULT_NODE_GRACE_PERIOD;

use crate::datastore::Datastore;

#[derive(Debug, PartialEq, Eq)]
pub(crate) struct LeaseTiming {
    /// `None` for the kubelet's default.
    pub(crate) renew_seconds: Option<NonZeroU8>,
    pub(crate) grace_period: Duration,
}

impl LeaseTiming {
    /// Where every renewal is a disk sync on every server. A node may be silent for 40 s, as with upstream's timing.
    const SLOW: Self = Self {
        renew_seconds: NonZeroU8::new(20),
        grace_period: Duration::from_secs(60),
    };

    pub(crate) fn of(settings: &Settings, datastore: &Datastore) -> Self {
        let is_replicated = datastore.store().is_replicated();
        Self::choose(
            is_replicated,
            settings.node_failover,
            settings.node_monitor_grace_period,
        )
    }

    /// Slow only if dead machines are found without their Leases, and the owner has set no timing.
    fn choose(is_replicated: bool, failover: NodeFailover, given: Option<Duration>) -> Self {
        match (is_replicated, failover, given) {
            (true, NodeFailover::Fast, None) => Self::SLOW,
            _ => Self {
                renew_seconds: None,
                grace_period: given.unwrap_or(DEFAULT_NODE_GRACE_PERIOD),
            },
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn leases_are_slow_only_where_they_cost_a_sync_and_decide_little() {
        let (fast, short) = (NodeFailover::Fast, Duration::from_secs(16));
        assert_eq!(LeaseTiming::choose(true, fast, None), LeaseTiming::SLOW);
        for (timing, grace_period) in [
            (
                LeaseTiming::choose(false, fast, None),
                DEFAULT_NODE_GRACE_PERIOD,
            ),
            (
                LeaseTiming::choose(true, NodeFailover::Upstream, None),
                DEFAULT_NODE_GRACE_PERIOD,
            ),
            (LeaseTiming::choose(true, fast, Some(short)), short),
        ] {
            assert_eq!(
                (timing.renew_seconds, timing.grace_period),
                (None, grace_period)
            );
        }
    }
}
