//! When the next order for a certificate may begin. Pure.
//!
//! Let's Encrypt allows five failed validations an hour for a host, and five certificates a week for the same names.

use std::time::Duration;

use sampan_util::Backoff;
use serde::{Deserialize, Serialize};

use crate::budget::Charge;
use crate::{DAY, Error, WEEK};

/// The period of the CA's limit on failed validations.
const HOLD: i64 = 3600;
/// After a failure that is not the CA's refusal. The next attempt resumes the same order.
const ATTEMPTS: Backoff = Backoff::new(Duration::from_secs(10), Duration::from_secs(1800));
const REJECTIONS: Backoff = Backoff::new(Duration::from_secs(300), Duration::from_secs(43_200));
/// With more in a week, something keeps deleting the Secret.
const FREE_REISSUES: usize = 3;

#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub(crate) struct Record {
    /// `NAMESPACE/NAME`.
    pub(crate) secret: String,
    /// Of the settings. With others, the record starts anew.
    pub(crate) revision: String,
    pub(crate) error: Option<String>,
    /// Lines for the nodes.
    pub(crate) challenges: Vec<String>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(crate) charge: Option<Charge>,
    attempts: u32,
    rejections: u32,
    retry_at: i64,
    issued_at: Vec<i64>,
}

impl Record {
    /// Stands for the records that cannot be read.
    pub(crate) fn hold(revision: &str, now: i64) -> Self {
        Self {
            revision: revision.to_owned(),
            error: Some(Error::UnreadableLedger.one_line()),
            retry_at: now + HOLD,
            ..Self::default()
        }
    }

    /// To be stored before the CA is called, so that an attempt that crashes counts too.
    pub(crate) fn begin(&mut self, secret: &str, revision: &str, now: i64) {
        if self.revision != revision {
            // The CA goes on counting.
            let charge = self.charge.take();
            *self = Self {
                charge,
                ..Self::default()
            };
        }
        (self.secret, self.revision) = (secret.to_owned(), revision.to_owned());
        self.retry_at = now + ATTEMPTS.base(self.attempts).as_secs() as i64;
        self.attempts = self.attempts.saturating_add(1);
    }

    pub(crate) fn fail(&mut self, error: &Error, now: i64) {
        let mut delay = ATTEMPTS.base(self.attempts.saturating_sub(1));
        if matches!(error, Error::Rejected { .. } | Error::WrongKey) {
            delay = REJECTIONS.base(self.rejections);
            (self.attempts, self.rejections) = (0, self.rejections.saturating_add(1));
        }
        if let Error::Rejected { retry_after, .. } | Error::Unavailable { retry_after, .. } = error
        {
            delay = delay.max(retry_after.unwrap_or_default());
        }
        self.retry_at = now + delay.as_secs().min(WEEK as u64) as i64;
        self.error = Some(error.one_line());
        self.challenges.clear();
    }

    pub(crate) fn succeed(&mut self, now: i64) {
        (self.attempts, self.rejections, self.retry_at) = (0, 0, 0);
        (self.error, self.challenges) = (None, Vec::new());
        self.issued_at.retain(|time| now - time < WEEK);
        self.issued_at.push(now);
    }

    /// `lifetime` is that of the certificate to be renewed. To a clock that is far ahead even a new one is due.
    pub(crate) fn not_before(&self, lifetime: Option<i64>, now: i64) -> i64 {
        let recent = self.issued_at.iter().filter(|time| now - **time < WEEK);
        let pause = match lifetime {
            Some(lifetime) => (lifetime / 10).min(WEEK),
            None if recent.count() >= FREE_REISSUES => WEEK / 2,
            None => 0,
        };
        let after_last = self.issued_at.last().map_or(0, |last| last + pause);
        // Later times were written by a clock that was ahead.
        let times = [self.retry_at, after_last].into_iter();
        times.filter(|time| *time <= now + WEEK).max().unwrap_or(0)
    }

    /// Until then it outlives its route, which may be created again.
    pub(crate) fn has_lapsed(&self, now: i64) -> bool {
        self.retry_at + DAY < now
            && self.issued_at.iter().all(|time| now - time >= WEEK)
            && !(self.charge.as_ref()).is_some_and(|charge| charge.is_recent(now))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// The start times of the attempts that are allowed until `end`.
    fn attempts(end: i64, lifetime: Option<i64>, outcome: impl Fn(&mut Record, i64)) -> Vec<i64> {
        let (mut record, mut now, mut times) = (Record::default(), 0, Vec::new());
        while now < end && times.len() < 100 {
            record.begin("ns/a", "1", now);
            outcome(&mut record, now);
            times.push(now);
            now = record.not_before(lifetime, now).max(now);
        }
        times
    }

    fn rejected(retry_after: Option<Duration>) -> Error {
        let detail = String::new();
        Error::Rejected {
            detail,
            retry_after,
        }
    }

    #[test]
    fn no_loop_reaches_a_rate_limit() {
        let refused = attempts(3600, None, |one, now| one.fail(&rejected(None), now));
        assert_eq!(refused, [0, 300, 900, 2100]);
        assert_eq!(attempts(100, None, |_, _| {}), [0, 10, 30, 70], "crashes");
        assert_eq!(attempts(WEEK, None, Record::succeed).len(), 4, "deletions");
        assert_eq!(attempts(WEEK, Some(90 * DAY), Record::succeed), [0]);
    }

    #[test]
    fn the_ca_may_ask_for_more_time_and_new_settings_start_anew() {
        let mut record = Record::default();
        record.begin("ns/a", "1", 0);
        record.fail(&rejected(Some(Duration::from_secs(5000))), 0);
        assert_eq!(record.not_before(None, 0), 5000);
        record.fail(&rejected(Some(Duration::MAX)), 0);
        assert_eq!(record.not_before(None, 0), WEEK);
        assert_eq!(record.not_before(None, -DAY), 0, "the clock was set back");
        record.begin("ns/a", "2", 0);
        assert_eq!((record.not_before(None, 0), record.error), (10, None));
    }
}
