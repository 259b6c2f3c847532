//! Divides the server's seats among the priority levels, which lend the seats they do not need. Pure.
//!
//! Upstream counterpart: `updateBorrowingLocked` and `conc_alloc.go` in
//! `staging/src/k8s.io/apiserver/pkg/util/flowcontrol`.

use std::time::Duration;

/// The decay of past demand per period, giving a half-life of five minutes.
const DECAY: f64 = 0.977;
/// The minimum target, so that idle levels still share the spare seats.
const MIN_TARGET: f64 = 0.001;

/// A level's time-weighted seat demand during one period.
#[derive(Debug, Clone, Copy, Default)]
pub struct Demand {
    since: Duration,
    last: Duration,
    now: f64,
    sum: f64,
    squares: f64,
    most: f64,
}

/// The demand statistics of one period.
#[derive(Debug, Clone, Copy, Default, PartialEq)]
pub struct DemandStats {
    pub average: f64,
    pub deviation: f64,
    pub max: f64,
}

impl Demand {
    pub fn note(&mut self, seats: f64, now: Duration) {
        let passed = now.saturating_sub(self.last).as_secs_f64();
        self.sum += self.now * passed;
        self.squares += self.now * self.now * passed;
        self.last = self.last.max(now);
        self.now = seats;
        self.most = self.most.max(seats);
    }

    /// Ends the period and begins the next.
    pub fn take(&mut self, now: Duration) -> DemandStats {
        self.note(self.now, now);
        let length = now.saturating_sub(self.since).as_secs_f64();
        let (average, square) = match length > 0.0 {
            true => (self.sum / length, self.squares / length),
            false => (self.now, self.now * self.now),
        };
        let shown = DemandStats {
            average,
            deviation: (square - average * average).max(0.0).sqrt(),
            max: self.most,
        };
        *self = Self {
            since: now,
            last: now,
            now: self.now,
            most: self.now,
            ..Self::default()
        };
        shown
    }
}

/// The smoothed demand used for lending: it rises at once and decays slowly.
pub fn smoothed(before: f64, shown: &DemandStats) -> f64 {
    let wanted = shown.average + shown.deviation;
    wanted.max(DECAY * before + (1.0 - DECAY) * wanted)
}

/// A level's input to the seat allocation.
#[derive(Debug, Clone, Copy, PartialEq)]
pub struct Share {
    /// The minimum number of seats.
    pub min: f64,
    /// The maximum number of seats.
    pub max: f64,
    /// The target, which is scaled by a fraction common to all levels.
    pub target: f64,
}

/// Divides `seats` so that each share is as close to a common fraction of its target as its bounds allow, and returns
/// the shares and that fraction. If the bounds rule out the exact sum, returns the nearest.
pub fn share(seats: f64, shares: &[Share]) -> (Vec<f64>, f64) {
    let at = |fraction: f64| -> Vec<f64> {
        let each = shares.iter().map(|share| {
            let wanted = share.target.max(MIN_TARGET) * fraction;
            wanted.min(share.max).max(share.min)
        });
        each.collect()
    };
    let sum = |fraction: f64| at(fraction).iter().sum::<f64>();
    // The sum grows with the fraction, so bisect.
    let (mut low, mut high) = (0.0, 1.0);
    let most: f64 = shares.iter().map(|share| share.max.max(share.min)).sum();
    if seats >= most {
        let reached = shares
            .iter()
            .map(|share| share.max / share.target.max(MIN_TARGET));
        let fraction = reached.fold(0.0, f64::max);
        return (at(fraction), fraction);
    }
    while sum(high) < seats {
        high *= 2.0;
    }
    for _ in 0..64 {
        let middle = f64::midpoint(low, high);
        if sum(middle) < seats {
            low = middle;
        } else {
            high = middle;
        }
    }
    (at(high), high)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn near(found: &[f64], expected: &[f64]) {
        let equal = found
            .iter()
            .zip(expected)
            .all(|(a, b)| (a - b).abs() < 0.001);
        assert!(
            equal && found.len() == expected.len(),
            "{found:?}, not {expected:?}"
        );
    }

    #[test]
    fn demands_are_weighed_by_time() {
        let mut demand = Demand::default();
        let at = Duration::from_secs;
        demand.note(4.0, at(0));
        demand.note(0.0, at(5));
        let shown = demand.take(at(10));
        assert_eq!((shown.average, shown.deviation, shown.max), (2.0, 2.0, 4.0));
        assert_eq!(demand.take(at(20)), DemandStats::default());
        demand.note(3.0, at(20));
        assert_eq!(demand.take(at(20)).max, 3.0, "a period without length");
        let high = smoothed(0.0, &shown);
        assert_eq!(high, 4.0);
        let later = smoothed(high, &DemandStats::default());
        assert!((3.8..4.0).contains(&later));
    }

    #[test]
    fn seats_go_where_they_are_wanted_within_bounds() {
        let share_of = |least: f64, most: f64, target: f64| Share {
            min: least,
            max: most,
            target,
        };
        let (found, fraction) = share(
            90.0,
            &[share_of(0.0, 100.0, 10.0), share_of(0.0, 100.0, 20.0)],
        );
        near(&found, &[30.0, 60.0]);
        assert!((fraction - 3.0).abs() < 0.001);
        // The second is held at its minimum and the first at its maximum.
        let bounded = [
            share_of(0.0, 20.0, 50.0),
            share_of(40.0, 100.0, 40.0),
            share_of(5.0, 100.0, 5.0),
        ];
        near(&share(70.0, &bounded).0, &[20.0, 44.444, 5.555]);
        near(&share(10.0, &bounded).0, &[0.0, 40.0, 5.0]);
        near(&share(900.0, &bounded).0, &[20.0, 100.0, 100.0]);
        near(&share(50.0, &[share_of(0.0, 600.0, 0.0); 5]).0, &[10.0; 5]);
        near(&share(5.0, &[]).0, &[]);
    }
}
