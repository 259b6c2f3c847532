//! The leader's loop: check the apps, and store what has changed. It runs whether or not anyone has the page open.

use std::convert::Infallible;
use std::sync::Arc;
use std::time::Duration;

use jiff::Timestamp;
use k8s_openapi::api::apps::v1::{DaemonSet, Deployment, StatefulSet};
use k8s_openapi::api::batch::v1::CronJob;
use k8s_openapi::api::core::v1::Event;
use sampan_client::{Client, Error, Informers, ListParams, Resource};
use sampan_diagnose::Source;
use sampan_diagnose::periodic::{MAX_UNFINISHED_PODS, hash_of_pods};
use sampan_util::Shutdown;
use tokio::sync::Notify;
use tokio::time::{Instant, sleep, timeout};

use super::resource::{self, UptimeHistory};

/// A new leader waits until the nodes have reported to it. Until then, the Pods have their status of before the outage.
const SETTLE: Duration = Duration::from_secs(50);
const MIN_POLL: Duration = Duration::from_secs(30);
const MAX_POLL: Duration = Duration::from_secs(120);
/// The pause after a check is this many times its duration, so that a busy cluster is checked less often.
const PAUSE_FACTOR: u32 = 50;
/// A crash loop shortens the pause to this fraction.
const CRASH_DIVISOR: u32 = 6;
/// While all is well and no Pod changes, checks are up to this far apart. Only a fault that no Pod shows waits for one.
const MAX_QUIET_POLL: Duration = Duration::from_secs(130);
/// With more seconds than this between two checks, or with a negative number, the time between them is unknown.
const MAX_STEP: i64 = 180;
const CONFIRM_INTERVAL: Duration = Duration::from_secs(120);
const WRITE_BURST: u32 = 20;
const WRITE_INTERVAL: Duration = Duration::from_secs(600);

#[derive(Debug, thiserror::Error)]
enum RecordError {
    #[error("the cluster has more than {MAX_UNFINISHED_PODS} unfinished Pods")]
    TooManyPods,
    #[error(transparent)]
    Api(#[from] Error),
}

/// Records until shutdown. Before the first app there are only watches.
pub async fn run(client: Client, source: Source, stop: Shutdown) {
    let source = source.redacted(crate::redaction::redact);
    let work = async {
        wait_for_an_app(&client, stop.child()).await;
        let informers = Informers::new(client.clone(), stop.child());
        let crashes = watch_crash_loops(&informers);
        sleep(SETTLE).await;

        let mut budget = WriteBudget::new(Instant::now());
        let mut last_error = String::new();
        loop {
            // What was not stored is given up, and becomes unknown time.
            let Err(error) = record(&client, &source, &crashes, &mut budget).await;
            if error.to_string() != last_error {
                tracing::warn!(%error, "cannot record the history of the apps; retrying");
                last_error = error.to_string();
            }
            sleep(MIN_POLL).await;
        }
    };
    tokio::select! {
        biased;
        () = stop.wait() => {}
        () = work => {}
    }
}

async fn wait_for_an_app(client: &Client, watches: Shutdown) {
    async fn exists<K: Resource>(informers: &Informers) {
        let lister = informers.lister::<K>();
        lister.wait_until(|all| !all.list(None).is_empty()).await;
    }

    let informers = Informers::new(client.clone(), watches.clone());
    tokio::select! {
        () = exists::<Deployment>(&informers) => {}
        () = exists::<StatefulSet>(&informers) => {}
        () = exists::<DaemonSet>(&informers) => {}
        () = exists::<CronJob>(&informers) => {}
    }
    watches.trigger();
}

/// Signals each back-off of a container. A crash loop that is repaired soon would fall between two checks.
fn watch_crash_loops(informers: &Informers) -> Arc<Notify> {
    let crashes = Arc::new(Notify::new());
    let sender = Arc::clone(&crashes);
    let events = informers.lister_with::<Event>(None, ListParams::fields("reason=BackOff"));
    events.on_later_change(move |_| sender.notify_one());
    crashes
}

/// Sleeps for `pause`, or for a fraction of it if a container backs off. Returns whether one has.
async fn wait(pause: Duration, crashes: &Notify) -> bool {
    let shortest = pause / CRASH_DIVISOR;
    sleep(shortest).await;
    timeout(pause - shortest, crashes.notified()).await.is_ok()
}

/// Goes on from the stored history, until the first error.
async fn record(
    client: &Client,
    source: &Source,
    crashes: &Notify,
    budget: &mut WriteBudget,
) -> Result<Infallible, RecordError> {
    let mut stored = UptimeHistory::load(client).await?;
    stored.update_crd(client).await?;
    let mut history = stored.status.clone();
    let mut last_apps = Vec::new();
    let mut last_check = resource::confirmed_until(client)
        .await?
        .max(history.last_change());
    let mut is_continuous = false;
    let mut next_confirmation = Instant::now();

    loop {
        let pods = hash_of_pods(client)
            .await?
            .ok_or(RecordError::TooManyPods)?;
        let started = Instant::now();
        let list = source.problems().await;
        let pause = (started.elapsed() * PAUSE_FACTOR).clamp(MIN_POLL, MAX_POLL);

        if list.is_complete {
            let time = Timestamp::now();
            let now = time.as_second();
            let has_gap = !is_continuous || !(0..=MAX_STEP).contains(&(now - last_check));
            history.observe(&list, has_gap.then_some(last_check), now);
            history.keep_restarts(&last_apps, &list.apps, now);
            last_apps.clone_from(&list.apps);
            last_check = now;

            if history != stored.status && budget.take(Instant::now()) {
                stored.status.clone_from(&history);
                stored.save(client).await?;
                next_confirmation = started;
            }
            // While a change waits for the budget, the stored states no longer hold.
            if history == stored.status && started >= next_confirmation {
                resource::confirm(client, time).await?;
                next_confirmation = started + CONFIRM_INTERVAL;
            }
        }
        is_continuous = list.is_complete;
        let mut has_crashed = wait(pause, crashes).await;

        let is_quiet = list.is_complete
            && list.problems.is_empty()
            && list.in_progress.is_empty()
            && history == stored.status;
        while is_quiet
            && !has_crashed
            && started.elapsed() + pause <= MAX_QUIET_POLL
            && hash_of_pods(client).await? == Some(pods)
        {
            has_crashed = wait(pause, crashes).await;
        }
    }
}

/// Keeps an app that flaps from wearing the flash: allows [`WRITE_BURST`] writes, and one more for each [`WRITE_INTERVAL`].
pub(super) struct WriteBudget {
    /// When all writes so far are paid for.
    settled_at: Instant,
}

impl WriteBudget {
    pub(super) fn new(now: Instant) -> Self {
        Self { settled_at: now }
    }

    pub(super) fn take(&mut self, now: Instant) -> bool {
        let settled_at = self.settled_at.max(now) + WRITE_INTERVAL;
        let is_allowed = settled_at <= now + WRITE_INTERVAL * WRITE_BURST;
        if is_allowed {
            self.settled_at = settled_at;
        }
        is_allowed
    }
}
