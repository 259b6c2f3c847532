//! Decides from the ends of connections what is wrong with a path. Pure.
//!
//! A fault that is missed leaves a node cut off, while a false one costs a few percent of traffic for a time. So the rules
//! lean towards a fault.

use std::time::{Duration, Instant};

/// A fault that has not recurred for this long no longer affects new connections.
const FAULT_TTL: Duration = Duration::from_secs(3600);
/// An outage explains the faults that are this close to it.
const OUTAGE_MARGIN: Duration = Duration::from_secs(60);

/// This many retransmissions of one segment are more than ordinary loss.
const MAX_RETRANSMISSIONS: u8 = 3;
/// Longer than the usual interval of pings, and shorter than that of metered keepalives.
const LONG_SILENCE: Duration = Duration::from_secs(35);
/// A connection that falls silent within this time, and for this long, has stalled in its handshake or first response.
const HANDSHAKE_TIME: Duration = Duration::from_secs(5);
/// A NAT that is too quick for the keepalives ends a connection within this time.
const SHORT_LIFETIME: Duration = Duration::from_secs(300);

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Fault {
    /// Data stopped arriving in one direction, as it does when large packets are dropped.
    Stalled,
    /// A new connection broke while it was idle, as it does when a NAT forgets it.
    Forgotten,
}

/// The state of a connection when this process lets go of it.
#[derive(Debug, Clone, Copy)]
pub(super) struct Ending {
    pub(super) age: Duration,
    /// The time since data last arrived in order.
    pub(super) silence: Duration,
    /// How often the oldest unacknowledged segment has been sent again.
    pub(super) retransmissions: u8,
    /// The kernel has closed it, after a reset or a timeout.
    pub(super) is_closed: bool,
}

impl Ending {
    pub(super) fn fault(self) -> Option<Fault> {
        if self.retransmissions >= MAX_RETRANSMISSIONS {
            return Some(Fault::Stalled);
        }
        let was_long_silent = self.silence >= LONG_SILENCE;
        if self.is_closed {
            return (was_long_silent && self.age < SHORT_LIFETIME).then_some(Fault::Forgotten);
        }
        let active = self.age.saturating_sub(self.silence);
        let stalled_early = active < HANDSHAKE_TIME && self.silence >= HANDSHAKE_TIME;
        (was_long_silent || stalled_early).then_some(Fault::Stalled)
    }
}

/// What has recently happened on the path to one server.
#[derive(Debug, Default)]
pub(super) struct History {
    /// When each [`Fault`] last occurred.
    faults: [Option<Instant>; 2],
    /// When an attempt to connect last got no answer.
    outage_at: Option<Instant>,
}

fn is_within(at: Option<Instant>, limit: Duration, now: Instant) -> bool {
    at.is_some_and(|at| now.saturating_duration_since(at) < limit)
}

impl History {
    pub(super) fn has(&self, fault: Fault, now: Instant) -> bool {
        is_within(self.faults[fault as usize], FAULT_TTL, now)
    }

    pub(super) fn record(&mut self, fault: Fault, now: Instant) {
        if !is_within(self.outage_at, OUTAGE_MARGIN, now) {
            self.faults[fault as usize] = Some(now);
        }
    }

    /// An outage ends connections as the faults do, but only an outage also stops new ones.
    pub(super) fn record_outage(&mut self, now: Instant) {
        self.outage_at = Some(now);
        for at in &mut self.faults {
            if is_within(*at, OUTAGE_MARGIN, now) {
                *at = None;
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::Fault::{Forgotten, Stalled};
    use super::*;

    #[test]
    fn the_end_of_a_connection_shows_the_fault() {
        for (what, age, silence, retransmissions, is_closed, expected) in [
            ("a finished transfer", 600, 0, 0, false, None),
            ("one request", 0, 0, 0, false, None),
            ("unused, but with pings", 90, 29, 0, false, None),
            ("a lost packet", 600, 1, 1, false, None),
            ("a reset in use", 20, 10, 0, true, None),
            ("a new address of the router", 86_400, 90, 0, true, None),
            ("no handshake", 10, 10, 0, false, Some(Stalled)),
            ("nothing arrives", 600, 45, 0, false, Some(Stalled)),
            ("nothing leaves", 600, 2, 6, false, Some(Stalled)),
            ("nothing left in time", 100, 90, 8, true, Some(Stalled)),
            ("a keepalive is reset", 45, 45, 0, true, Some(Forgotten)),
            ("keepalives are dropped", 90, 90, 0, true, Some(Forgotten)),
        ] {
            let ending = Ending {
                age: Duration::from_secs(age),
                silence: Duration::from_secs(silence),
                retransmissions,
                is_closed,
            };
            assert_eq!(ending.fault(), expected, "{what}");
        }
    }

    #[test]
    fn a_fault_expires_and_an_outage_explains_only_those_close_to_it() {
        let start = Instant::now();
        let at = |seconds| start + Duration::from_secs(seconds);
        let mut history = History::default();

        history.record(Stalled, at(0));
        assert!(history.has(Stalled, at(1)));
        assert!(!history.has(Forgotten, at(1)));
        history.record_outage(at(10));
        history.record(Stalled, at(50));
        assert!(!history.has(Stalled, at(51)));

        history.record(Stalled, at(100));
        history.record_outage(at(200));
        assert!(history.has(Stalled, at(3699)));
        assert!(!history.has(Stalled, at(3700)));
    }
}
