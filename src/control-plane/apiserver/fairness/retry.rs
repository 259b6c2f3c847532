//! Computes `Retry-After` for rejected requests. Pure.
//!
//! As upstream, the delay doubles while many requests are rejected, and then decreases one second at a time.

use std::collections::VecDeque;

const MAX_SECONDS: u64 = 32;

#[derive(Debug)]
pub struct RetryAfter {
    seconds: u64,
    /// When it was last doubled.
    raised: u64,
    /// Rejections per second, as `(second, count)`; the last entry is the current second.
    refusals: VecDeque<(u64, u64)>,
}

impl Default for RetryAfter {
    fn default() -> Self {
        Self {
            seconds: 1,
            raised: 0,
            refusals: VecDeque::new(),
        }
    }
}

impl RetryAfter {
    /// Records a rejection at `now` and returns the delay in seconds.
    pub fn refuse(&mut self, now: u64) -> u64 {
        match self.refusals.back_mut() {
            Some((second, count)) if *second == now => *count += 1,
            _ => {
                self.adjust(now);
                self.refusals.push_back((now, 1));
            }
        }
        self.seconds
    }

    fn adjust(&mut self, now: u64) {
        let recent = |second: u64| now.saturating_sub(second) <= MAX_SECONDS;
        self.refusals.retain(|(second, _)| recent(*second));
        let within = |second: u64| now.saturating_sub(second) <= self.seconds;
        let refused: u64 = self
            .refusals
            .iter()
            .filter(|(second, _)| within(*second))
            .map(|(_, count)| count)
            .sum();
        let rested = now.saturating_sub(self.raised) >= self.seconds;
        if rested && refused >= 3 * self.seconds {
            self.seconds = (self.seconds * 2).min(MAX_SECONDS);
            self.raised = now;
        } else if refused < self.seconds && self.seconds > 1 {
            self.seconds -= 1;
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn many_refusals_double_it_and_few_bring_it_down() {
        let mut retry = RetryAfter::default();
        let mut at = |second: u64, count: u64| (0..count).map(|_| retry.refuse(second)).last();
        assert_eq!(at(100, 3), Some(1));
        assert_eq!(at(101, 10), Some(2));
        assert_eq!(at(102, 10), Some(2), "not twice in two seconds");
        assert_eq!(at(103, 40), Some(4));
        assert_eq!(at(107, 500), Some(8));
        for (second, expected) in [(200, 7), (300, 6), (400, 5)] {
            assert_eq!(at(second, 1), Some(expected));
        }
        for second in 500..700 {
            assert!(at(second, 1000).is_some_and(|seconds| seconds <= MAX_SECONDS));
        }
    }
}
