//! Sends the outbox and the heartbeats, and backs off from each target that fails.

use std::collections::BTreeMap;
use std::time::Duration;

use futures_util::future::join_all;
use http::StatusCode;
use jiff::tz::TimeZone;
use sampan_util::Backoff;
use tokio::time::Instant;
use url::Url;

use crate::SendError;
use crate::cluster::Cluster;
use crate::ledger::{Extent, Ledger};
use crate::message::{Message, Sender};
use crate::target::Target;

/// The next poll follows, so that a monitor gets a ping every minute.
const HEARTBEAT_INTERVAL: Duration = Duration::from_secs(55);
const OUTAGE_BACKOFF: Backoff = Backoff::new(Duration::from_secs(5), Duration::from_secs(60));
/// Services ban a client that keeps sending a wrong token.
const REFUSAL_BACKOFF: Backoff = Backoff::new(Duration::from_secs(30), Duration::from_secs(900));
/// An outage of a target counts as lasting after this time, if another target has worked meanwhile.
const MAX_OUTAGE: Duration = Duration::from_secs(900);

/// The delay before the next attempt, after this many earlier failures.
fn delay(error: &SendError, failures: u32) -> Duration {
    match error {
        SendError::Http {
            retry_after: Some(delay),
            ..
        } => OUTAGE_BACKOFF.base(failures).max(*delay),
        SendError::Http { status, .. } if !status.is_server_error() => {
            REFUSAL_BACKOFF.base(failures)
        }
        _ if error.is_refusal() => REFUSAL_BACKOFF.base(failures),
        _ => OUTAGE_BACKOFF.base(failures),
    }
}

struct Schedule {
    /// A target with a new URL starts afresh.
    url: Url,
    /// `None` if the service forbids another attempt.
    not_before: Option<Instant>,
    failures: u32,
    failing_since: Option<Instant>,
}

#[derive(Default)]
pub(crate) struct Delivery {
    /// By target.
    schedules: BTreeMap<String, Schedule>,
    /// When a target last worked, which shows that the network did.
    last_success: Option<Instant>,
}

impl Delivery {
    /// Sends at most one message to each target, and records the results in the ledger.
    pub(crate) async fn send(
        &mut self,
        ledger: &mut Ledger,
        targets: &[Target],
        cluster: &Cluster<'_>,
        now: Instant,
    ) {
        let named = |name: &String| targets.iter().find(|target| target.name == *name);
        self.schedules
            .retain(|name, one| named(name).is_some_and(|target| target.url == one.url));

        let due = Vec::from_iter(
            targets
                .iter()
                .filter(|target| self.is_due(target, ledger, now)),
        );
        let mut sender = Sender::default();
        // A ping has no content.
        if due.iter().any(|target| !target.is_heartbeat()) {
            sender = cluster.sender().await;
        }
        let attempts = due.into_iter().map(|target| {
            let message = next_message(ledger, target, &sender);
            async move {
                (
                    target,
                    message.notices.len(),
                    target.send(&message, cluster).await,
                )
            }
        });
        let attempts = Vec::from_iter(attempts);

        for (target, count, result) in join_all(attempts).await {
            let extent = self.lasting_failure(target, &result, now);
            self.schedule(target, &result, now);
            record(ledger, &target.name, count, result, extent);
        }
    }

    fn is_due(&self, target: &Target, ledger: &Ledger, now: Instant) -> bool {
        let schedule = self.schedules.get(&target.name);
        if schedule.is_some_and(|schedule| schedule.not_before.is_none_or(|time| now < time)) {
            return false;
        }
        if target.is_heartbeat() {
            return !ledger.has_lost_a_target();
        }
        // Only a delivery ends a failure, so a mended target gets a test message if nothing waits for it.
        let needs_proof = ledger.failures.contains_key(&target.name)
            && schedule.is_none_or(|schedule| schedule.failures > 0);
        needs_proof || ledger.count_waiting(&target.name) > 0
    }

    /// `None` unless the result is a failure that will not pass by itself.
    fn lasting_failure(
        &self,
        target: &Target,
        result: &Result<(), SendError>,
        now: Instant,
    ) -> Option<Extent> {
        match result.as_ref().err()? {
            SendError::Recipient { .. } => Some(Extent::Partial),
            error if error.is_refusal() => Some(Extent::Total),
            _ => {
                let since = self.schedules.get(&target.name)?.failing_since?;
                let is_alone = self.last_success? >= since;
                (is_alone && now >= since + MAX_OUTAGE).then_some(Extent::Total)
            }
        }
    }

    fn schedule(&mut self, target: &Target, result: &Result<(), SendError>, now: Instant) {
        let earlier = self.schedules.remove(&target.name);
        let mut schedule = Schedule {
            url: target.url.clone(),
            not_before: Some(now),
            failures: 0,
            failing_since: None,
        };
        match result {
            Ok(()) | Err(SendError::Recipient { .. }) => {
                self.last_success = Some(now);
                if target.is_heartbeat() {
                    schedule.not_before = Some(now + HEARTBEAT_INTERVAL);
                }
            }
            Err(SendError::Http {
                status: StatusCode::NOT_FOUND,
                ..
            }) if target.kind.is_not_found_final => {
                schedule.not_before = None;
            }
            Err(error) => {
                let failures = earlier.as_ref().map_or(0, |earlier| earlier.failures);
                schedule.not_before = Some(now + delay(error, failures));
                schedule.failures = failures.saturating_add(1);
                schedule.failing_since = earlier
                    .and_then(|earlier| earlier.failing_since)
                    .or(Some(now));
            }
        }
        self.schedules.insert(target.name.clone(), schedule);
    }
}

fn next_message(ledger: &Ledger, target: &Target, sender: &Sender) -> Message {
    let mut waiting = ledger.waiting_for(&target.name).peekable();
    if target.is_heartbeat() || waiting.peek().is_none() {
        return Message::test(sender);
    }
    let message = Message::compose(waiting, sender, target.kind.max_bytes, &TimeZone::system());
    message.unwrap_or_else(|| Message::test(sender))
}

/// A lasting failure stays one until a message gets through.
fn record(
    ledger: &mut Ledger,
    name: &str,
    count: usize,
    result: Result<(), SendError>,
    lasting: Option<Extent>,
) {
    if count > 0 && (result.is_ok() || lasting == Some(Extent::Partial)) {
        tracing::info!(name, problems = count, "sent a notification");
        ledger.delivered(name, count);
    }
    let Err(error) = result else {
        ledger.failures.remove(name);
        ledger.lasting_failures.remove(name);
        return;
    };

    if let Some(extent) = lasting {
        ledger.lasting_failures.insert(name.to_owned(), extent);
    }
    let error = error.to_string();
    if ledger.failures.get(name) != Some(&error) {
        tracing::warn!(name, error, "failed to deliver to a notification target");
        ledger.failures.insert(name.to_owned(), error);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_outage_is_retried_each_minute_and_a_refusal_rarely() {
        let http = |status, seconds: Option<u64>| SendError::Http {
            status,
            retry_after: seconds.map(Duration::from_secs),
            text: String::new(),
        };
        let smtp = |code| SendError::Smtp {
            code,
            text: String::new(),
        };
        for (error, first, last) in [
            (SendError::Timeout, 5, 60),
            (smtp(451), 5, 60),
            (smtp(535), 30, 900),
            (http(StatusCode::BAD_GATEWAY, None), 5, 60),
            (http(StatusCode::NOT_FOUND, None), 30, 900),
            (http(StatusCode::TOO_MANY_REQUESTS, None), 30, 900),
            (http(StatusCode::TOO_MANY_REQUESTS, Some(0)), 5, 60),
            (http(StatusCode::TOO_MANY_REQUESTS, Some(300)), 300, 300),
        ] {
            let delays = [0, u32::MAX].map(|failures| delay(&error, failures).as_secs());
            assert_eq!(delays, [first, last], "{error}");
        }
    }
}
