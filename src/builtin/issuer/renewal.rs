//! ACME Renewal Information (RFC 9773): the CA says when to renew, and so announces a revocation.
//!
//! The advice is held in memory. A new leader asks again, and until it knows, the usual renewal time holds.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use parking_lot::{Mutex, MutexGuard};
use serde_json::Value;

use crate::acme::{Connection, PEER, retry_after};
use crate::{DAY, Error, now, short_hash};

/// Unless the CA names another.
const POLL_INTERVAL: i64 = 6 * 3600;
const MIN_POLL_INTERVAL: u64 = 60;

#[derive(Default)]
struct Advice {
    renew_at: Option<i64>,
    poll_at: i64,
}

/// By the certificates' ARI identifiers. Clones share it.
#[derive(Clone, Default)]
pub(crate) struct RenewalInfo(Arc<Mutex<BTreeMap<String, Advice>>>);

/// A time in the suggested window. It depends only on the certificate, so that polling again does not draw again.
fn choose(id: &str, body: &[u8]) -> Option<i64> {
    let info: Value = serde_json::from_slice(body).ok()?;
    let time = |key: &str| {
        let time: jiff::Timestamp = info["suggestedWindow"][key].as_str()?.parse().ok()?;
        Some(time.as_second())
    };
    let (start, end) = (time("start")?, time("end")?);
    let draw = i64::from_str_radix(&short_hash(id)[..12], 16).ok()?;
    (end > start).then(|| start + draw % (end - start))
}

impl RenewalInfo {
    fn lock(&self) -> MutexGuard<'_, BTreeMap<String, Advice>> {
        self.0.lock()
    }

    pub(crate) fn renew_at(&self, id: &str) -> Option<i64> {
        self.lock().get(id)?.renew_at
    }

    /// Forgets all other certificates, and returns those that are to be polled now.
    pub(crate) fn take_due(&self, ids: BTreeSet<String>, now: i64) -> Vec<String> {
        let mut all = self.lock();
        all.retain(|id, _| ids.contains(id));
        let is_due = |id: &String| {
            let advice = all.entry(id.clone()).or_default();
            // A later time was set by a clock that was ahead.
            let is_due = advice.poll_at <= now || advice.poll_at > now + 2 * DAY;
            if is_due {
                advice.poll_at = now + POLL_INTERVAL;
            }
            is_due
        };
        ids.into_iter().filter(is_due).collect()
    }

    /// Where the CA gives no usable answer, the earlier advice stays.
    pub(crate) async fn poll(
        &self,
        ca: &Connection,
        directory: &str,
        ids: &[String],
    ) -> Result<(), Error> {
        let directory = serde_json::from_slice::<Value>(ca.get(directory).await?.body());
        let directory = directory.map_err(|error| Error::peer(PEER, error))?;
        let Some(url) = directory["renewalInfo"].as_str() else {
            return Ok(());
        };
        for id in ids {
            let url = format!("{}/{id}", url.trim_end_matches('/'));
            let response = match ca.get(&url).await {
                // An adopted certificate may be another CA's.
                Err(error) if error.is_final() => continue,
                response => response?,
            };
            if let Some(advice) = self.lock().get_mut(id) {
                advice.renew_at = choose(id, response.body()).or(advice.renew_at);
                if let Some(pause) = retry_after(&response) {
                    let seconds = pause.as_secs().clamp(MIN_POLL_INTERVAL, DAY as u64);
                    advice.poll_at = now() + seconds as i64;
                }
            }
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn the_time_is_within_the_window_and_a_bad_window_is_ignored() {
        let window = |id, start, end| {
            let body = json!({"suggestedWindow": {"start": start, "end": end}});
            choose(id, body.to_string().as_bytes())
        };
        let (start, end) = ("1970-01-02T00:00:00Z", "1970-01-03T01:00:00.5+01:00");
        let times = ["a.b", "a.c", "a.d"].map(|id| window(id, start, end).unwrap_or_default());
        assert!(times.iter().all(|time| (DAY..2 * DAY).contains(time)));
        assert_eq!(BTreeSet::from(times).len(), 3);
        for (start, end) in [(end, start), (start, start), ("soon", end)] {
            assert_eq!(window("a.b", start, end), None);
        }
    }

    #[test]
    fn a_certificate_is_polled_once_in_an_interval() {
        let info = RenewalInfo::default();
        let due = |now| info.take_due(["a.b".to_owned()].into(), now).len();
        assert_eq!([DAY, DAY + 1, DAY + POLL_INTERVAL].map(due), [1, 0, 1]);
    }
}
