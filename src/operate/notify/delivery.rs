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
/// How many mails wait for single recipients, and for how long.
const MAX_DEFERRED_MAILS: usize = 50;
const MAX_DEFERRAL: Duration = Duration::from_secs(86_400);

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

/// A mail that some recipients have, and that the server has refused for others with a 4xx code, as greylisting does.
struct DeferredMail {
    target: Target,
    message: Message,
    since: Instant,
    not_before: Instant,
    failures: u32,
}

#[derive(Default)]
pub(crate) struct Delivery {
    /// The oldest first.
    deferred: Vec<DeferredMail>,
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
        self.deferred.retain(|mail| {
            named(&mail.target.name).is_some_and(|target| target.url == mail.target.url)
                && now < mail.since + MAX_DEFERRAL
        });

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
                let result = target.send(&message, cluster).await;
                (target, message, result)
            }
        });
        let attempts = Vec::from_iter(attempts);

        for (target, message, result) in join_all(attempts).await {
            let extent = self.lasting_failure(target, &result, now);
            self.schedule(target, &result, now);
            record(ledger, &target.name, message.notices.len(), &result, extent);
            if let Err(SendError::Recipient { deferred, .. }) = result {
                self.defer(target, message, deferred, now);
            }
        }
        self.retry_deferred(ledger, cluster, now).await;
    }

    fn defer(
        &mut self,
        target: &Target,
        mut message: Message,
        recipients: Vec<usize>,
        now: Instant,
    ) {
        if recipients.is_empty() {
            return;
        }
        if self.deferred.len() == MAX_DEFERRED_MAILS {
            tracing::warn!(
                name = target.name,
                "too many mails wait for a recipient; dropped the oldest"
            );
            self.deferred.remove(0);
        }
        message.recipients = recipients;
        self.deferred.push(DeferredMail {
            target: target.clone(),
            message,
            since: now,
            not_before: now + REFUSAL_BACKOFF.base(0),
            failures: 0,
        });
    }

    /// Sends the oldest deferred mail that is due to the recipients that lack it.
    async fn retry_deferred(&mut self, ledger: &mut Ledger, cluster: &Cluster<'_>, now: Instant) {
        let Some(index) = self.deferred.iter().position(|mail| now >= mail.not_before) else {
            return;
        };
        let mail = &mut self.deferred[index];
        let name = mail.target.name.clone();
        let result = mail.target.send(&mail.message, cluster).await;
        match &result {
            Ok(()) => mail.message.recipients.clear(),
            Err(SendError::Recipient { deferred, .. }) => {
                mail.message.recipients.clone_from(deferred)
            }
            Err(error) if error.is_refusal() => mail.message.recipients.clear(),
            Err(_) => {}
        }
        mail.failures += 1;
        mail.not_before = now + REFUSAL_BACKOFF.base(mail.failures);

        let is_over = mail.message.recipients.is_empty();
        let is_lasting = result.is_err() && (is_over || now >= mail.since + MAX_OUTAGE);
        if is_over {
            self.deferred.remove(index);
        }
        // Only a message to all recipients ends a failure that has been announced.
        if !ledger.lasting_failures.contains_key(&name) {
            record(
                ledger,
                &name,
                0,
                &result,
                is_lasting.then_some(Extent::Partial),
            );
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
            SendError::Recipient { code, .. } => (*code >= 500).then_some(Extent::Partial),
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
    result: &Result<(), SendError>,
    lasting: Option<Extent>,
) {
    if count > 0 && matches!(result, Ok(()) | Err(SendError::Recipient { .. })) {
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
