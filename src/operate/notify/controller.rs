//! The leader's loop: poll the problems, update the ledger, send, and store.

use std::sync::Arc;
use std::time::Duration;

use k8s_openapi::api::core::v1::Secret;
use parking_lot::Mutex;
use sampan_client::{Client, Informers, ListParams, Lister};
use sampan_diagnose::Source;
use sampan_diagnose::problems::Problem;
use sampan_util::Shutdown;
use sampan_util::clock::JumpMeter;
use tokio::time::{Instant, sleep, sleep_until, timeout};

use crate::cluster::Cluster;
use crate::delivery::Delivery;
use crate::ledger::Ledger;
use crate::metric::ProblemGauge;
use crate::target::{self, NAMESPACE, SECRET};
use crate::weekly::{self, UpdateChecker};
use crate::{POLL, excerpt, now, state};

/// A new leader waits until nodes and servers have reported to it.
const SETTLE: Duration = Duration::from_secs(15);
const SAVE_TIMEOUT: Duration = Duration::from_secs(10);

/// `domain` is the DNS domain of the cluster's Services.
pub async fn run(
    client: Client,
    domain: String,
    source: Arc<Source>,
    gauge: Arc<ProblemGauge>,
    check_updates: UpdateChecker,
    stop: Shutdown,
) {
    let informers = Informers::new(client.clone(), stop.clone());
    let by_name = ListParams::fields(format!("metadata.name={SECRET}"));
    let secrets = informers.lister_with::<Secret>(Some(NAMESPACE), by_name);
    secrets.on_change(|change| {
        for (name, target) in target::entries(change.object()) {
            if let Err(error) = target {
                tracing::warn!(name, %error, "a notification target is not valid");
            }
        }
    });

    let updates = Mutex::new(None);
    let weekly = async {
        sleep(SETTLE).await;
        weekly::run(&client, &secrets, &check_updates, &updates).await;
    };
    let notify = async {
        // The wait also ends at shutdown.
        while !stop.is_triggered() {
            secrets.wait_until(|all| secret(all).is_some()).await;
            notify(&client, &domain, &source, &secrets, &updates).await;
        }
    };
    tokio::select! {
        () = notify => {}
        () = weekly => {}
        () = gauge.refresh_on_scrapes(&source) => {}
        () = crate::http_check::run(&client, &source) => {}
        () = stop.wait() => {}
    }
    gauge.clear();
}

/// The Secret with the targets, unless it is empty.
fn secret(secrets: &Lister<Secret>) -> Option<Arc<Secret>> {
    let secret = secrets.get(Some(NAMESPACE), SECRET);
    secret.filter(|secret| secret.data.iter().flatten().next().is_some())
}

/// Runs until the last target is removed. `updates` has the weekly message once that is due.
async fn notify(
    client: &Client,
    domain: &str,
    source: &Source,
    secrets: &Lister<Secret>,
    updates: &Mutex<Option<Problem>>,
) {
    let mut jumps = JumpMeter::start();
    sleep(SETTLE).await;
    let mut ledger = loop {
        match state::load(client).await {
            Ok(ledger) => break ledger,
            Err(error) => tracing::warn!(%error, "cannot read the state of notifications"),
        }
        sleep(POLL).await;
    };
    let mut stored = StoredLedger {
        client,
        ledger: ledger.clone(),
        has_failed: false,
    };

    ledger.resume(now());

    let mut delivery = Delivery::default();
    let cluster = Cluster::new(client, domain);
    loop {
        let started = Instant::now();
        let Some(secret) = secret(secrets) else {
            return stored.update(&Ledger::default()).await;
        };
        let targets = target::valid(&secret);
        ledger.set_targets(&targets, target::invalid(&secret));

        let recipients = target::recipients(&targets);
        if recipients.is_empty() {
            ledger = Ledger {
                failures: ledger.failures,
                lasting_failures: ledger.lasting_failures,
                ..Ledger::default()
            };
        } else {
            ledger.set_log_lines(excerpt::is_enabled(&secret));
            let problems = source.problems().await;
            if let Some(seconds) = jumps.take() {
                ledger.follow_jump(seconds, now());
            }
            ledger.observe(&problems, &recipients, now());
            let mut events = crate::returns::recent(client).await;
            events.extend(updates.lock().take());
            for event in events {
                ledger.announce_once(&event, &recipients, now());
            }
        }

        stored.update(&ledger).await;
        delivery
            .send(&mut ledger, &targets, &cluster, started)
            .await;
        stored.update(&ledger).await;
        sleep_until(started + POLL).await;
    }
}

struct StoredLedger<'a> {
    client: &'a Client,
    ledger: Ledger,
    has_failed: bool,
}

impl StoredLedger<'_> {
    /// Writes only a change. Messages go out even if that fails: a store that takes no writes is a problem to report.
    async fn update(&mut self, ledger: &Ledger) {
        if self.ledger == *ledger && !self.has_failed {
            return;
        }
        let error = match timeout(SAVE_TIMEOUT, state::save(self.client, ledger)).await {
            Ok(Ok(())) => {
                self.ledger.clone_from(ledger);
                self.has_failed = false;
                return;
            }
            Ok(Err(error)) => error.to_string(),
            Err(elapsed) => elapsed.to_string(),
        };
        if !std::mem::replace(&mut self.has_failed, true) {
            tracing::warn!(error, "cannot store the state of notifications; retrying");
        }
    }
}
