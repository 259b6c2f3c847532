//! Observes requests and Secrets, issues what the plan lacks, and publishes the status.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::{Duration, Instant};

use k8s_openapi::api::core::v1::{ConfigMap, ObjectReference, Secret};
use sampan_client::client::target_of;
use sampan_client::{Client, ListParams, ObjectKey, Reconcile, Reconciler, Recorder};
use sampan_ingress::issuing::{
    AcmeSettings, DNS_SECRET, HostStatus, NAME, NAMESPACE, REQUESTS, Requests, SHARED, STATUS,
};
use sampan_util::{Shutdown, task};
use serde_json::{Value, json};

use crate::home::HomeCa;
use crate::ledger::{Ledger, Records, entry};
use crate::order::Job;
use crate::plan::{self, DesiredCertificate, Issuer, Origin, Plan, PlanInputs, renewal_time};
use crate::secrets::{self, StoredCertificate};
use crate::status::{Delay, Outcome};
use crate::{Error, seconds, short_hash};

const MAX_ORDERS: usize = 4;
/// The Secret that a route names may be further down in the same file.
const SETTLE: Duration = Duration::from_secs(3);
const HOME_RETRY: Duration = Duration::from_secs(10);
/// Timers do not follow the wall clock, by which certificates expire.
const MAX_SLEEP: Duration = Duration::from_secs(300);

type RunningOrders = Arc<Mutex<BTreeSet<ObjectKey>>>;

fn lock(running: &RunningOrders) -> MutexGuard<'_, BTreeSet<ObjectKey>> {
    running.lock().unwrap_or_else(PoisonError::into_inner)
}

pub async fn run(client: Client, stop: Shutdown) {
    let mut controller = Controller {
        recorder: Recorder::new(client.clone(), "issuer", ""),
        ledger: None,
        running: RunningOrders::default(),
        first_seen: BTreeMap::new(),
        reported: BTreeSet::new(),
        stop: stop.clone(),
    };
    let api = Reconciler::new(client.with_field_manager("sampan-issuer"), stop);
    tokio::select! {
        () = api.run("issuer", &mut controller) => {}
        () = sampan_util::clock::on_clock_set(api.waker()) => {}
    }
}

struct Controller {
    recorder: Recorder,
    ledger: Option<Arc<Ledger>>,
    /// The Secrets that an order is under way for.
    running: RunningOrders,
    first_seen: BTreeMap<ObjectKey, Instant>,
    /// The failures that have had their event: host and message.
    reported: BTreeSet<(String, String)>,
    stop: Shutdown,
}

/// What one reconcile has read.
struct Observed {
    requests: Requests,
    ledger: Arc<Ledger>,
    running: BTreeSet<ObjectKey>,
    records: Records,
    secrets: BTreeMap<ObjectKey, StoredCertificate>,
    dns: Option<Secret>,
    revision: String,
    now: i64,
}

/// `None` if cert-manager is not installed.
async fn cert_manager_secrets(client: &Client) -> Option<BTreeSet<ObjectKey>> {
    let mut target = target_of::<Secret>(None, None);
    target.resource.group = "cert-manager.io".into();
    target.resource.resource = "certificates".into();
    let items = match client.list_raw(&target, &ListParams::default()).await {
        Err(error) if error.is_not_found() => return None,
        listed => listed.map(|list| list.items).unwrap_or_default(),
    };
    let secret = |item: &bytes::Bytes| {
        let object: Value = serde_json::from_slice(item).ok()?;
        let namespace = object["metadata"]["namespace"].as_str()?;
        let name = object["spec"]["secretName"].as_str()?;
        Some(ObjectKey::new(namespace, name))
    };
    Some(items.iter().filter_map(secret).collect())
}

fn routes_of(plan: &Plan, key: &ObjectKey) -> Vec<ObjectReference> {
    let origin = Origin::Issued(key.clone());
    let served = plan.hosts.iter().filter(|((_, by), _)| *by == origin);
    let routes = BTreeSet::from_iter(served.flat_map(|(_, routes)| routes));
    routes.into_iter().map(Into::into).collect()
}

fn wake_at(api: &Reconciler, time: i64, now: i64) {
    api.again_after(Duration::from_secs((time - now).max(1) as u64).min(MAX_SLEEP));
}

fn record_issue(recorder: &Recorder, routes: Vec<ObjectReference>, key: &ObjectKey, by: &str) {
    tracing::info!(secret = %key, issuer = by, "issued a certificate");
    for route in routes {
        let message = format!("{by} issued the certificate in Secret {key}");
        recorder.record(route, false, "CertificateIssued", message);
    }
}

impl Reconcile for Controller {
    async fn reconcile(&mut self, api: &Reconciler) -> Result<(), sampan_client::Error> {
        let by_name = ListParams::fields(format!("metadata.name={NAME}"));
        let maps = api.follow_with::<ConfigMap>(Some(NAMESPACE), by_name, |_| true);
        let Some(map) = maps.await.get(Some(NAMESPACE), NAME) else {
            return Ok(());
        };
        let mut seen = self.observe(&map, api).await?;
        let current = seen.records.values();
        let failing = current.filter(|one| one.revision == seen.revision && one.error.is_some());
        let failing = failing.map(|record| record.secret.clone()).collect();
        let cert_manager = cert_manager_secrets(&api.client).await;
        let plan = plan::plan(&PlanInputs {
            requests: &seen.requests,
            secrets: &seen.secrets,
            cert_manager: cert_manager.as_ref(),
            has_dns_provider: seen.dns.is_some(),
            failing: &failing,
            now: seen.now,
        });
        let delays = self.issue(&plan, &mut seen, api).await;
        let acme = seen.requests.settings.acme.as_ref();
        let outcome = Outcome {
            plan: &plan,
            secrets: &seen.secrets,
            delays: &delays,
            directory: acme.map_or("", |acme| &acme.directory),
            now: seen.now,
        };
        let hosts = outcome.hosts();
        self.report_failures(&hosts);
        if !hosts.is_empty() {
            api.again_after(MAX_SLEEP);
        }
        let entries = [
            (STATUS, json!(hosts).to_string()),
            (SHARED, outcome.shared()),
        ];
        let busy = plan.wanted.keys().chain(&seen.running);
        let busy = BTreeSet::from_iter(busy.map(ToString::to_string));
        let published = seen.ledger.publish(&map, entries.into(), |_, record| {
            record.challenges.retain(|_| busy.contains(&record.secret));
            !record.has_lapsed(seen.now)
        });
        published.await
    }
}

impl Controller {
    async fn observe(
        &mut self,
        map: &ConfigMap,
        api: &Reconciler,
    ) -> Result<Observed, sampan_client::Error> {
        let requests: Requests = serde_json::from_str(entry(map, REQUESTS)).unwrap_or_default();
        let ledger = match self.ledger.take() {
            Some(ledger) => ledger,
            None => Arc::new(Ledger::load(api.client.clone()).await?),
        };
        self.ledger = Some(Arc::clone(&ledger));
        // In this order: an order that ends meanwhile must not seem to have ended without its result.
        let running = lock(&self.running).clone();
        let records = ledger.records().await;
        // The watches only wake us. A cache may lack our own last write, and the price would be a second certificate.
        let tls = ListParams::fields(format!("type={}", secrets::TLS_TYPE));
        api.follow_with::<Secret>(None, tls, |_| true).await;
        let mut dns = None;
        if requests.settings.acme.is_some() {
            let by_name = ListParams::fields(format!("metadata.name={DNS_SECRET}"));
            api.follow_with::<Secret>(None, by_name, |_| true).await;
            dns = secrets::get(&api.client, &ObjectKey::new(NAMESPACE, DNS_SECRET)).await?;
        }
        let mut stored = BTreeMap::new();
        for key in plan::secrets_to_read(&requests) {
            let secret = secrets::get(&api.client, &key).await?;
            stored.extend(secret.map(|secret| (key, StoredCertificate::of(&secret))));
        }
        let dns_version = dns.as_ref().map(|one| &one.metadata.resource_version);
        Ok(Observed {
            revision: short_hash(json!([requests.settings.acme, dns_version]).to_string()),
            requests,
            ledger,
            running,
            records,
            secrets: stored,
            dns,
            now: crate::now(),
        })
    }

    async fn issue(
        &mut self,
        plan: &Plan,
        seen: &mut Observed,
        api: &Reconciler,
    ) -> BTreeMap<ObjectKey, Delay> {
        (self.first_seen).retain(|key, _| plan.wanted.contains_key(key));
        let mut home_ca = None;
        let mut delays = BTreeMap::new();
        for (key, wanted) in &plan.wanted {
            let since = self.first_seen.entry(key.clone());
            let age = since.or_insert_with(Instant::now).elapsed();
            let failed = |error: &Error| Delay {
                error: Some(error.one_line()),
                retry_at: None,
            };
            let acme = seen.requests.settings.acme.as_ref();
            let delay = match (seen.secrets.get(key), wanted.issuer, acme) {
                (Some(StoredCertificate { issuer: None, .. }), ..) => {
                    failed(&Error::NotOurs(key.clone()))
                }
                (None, Ok(_), _) if age < SETTLE => {
                    api.again_after(SETTLE - age);
                    continue;
                }
                (_, Ok(Issuer::Acme), Some(acme)) => self.order(key, plan, acme, seen, api),
                (stored, Ok(Issuer::Home), _) => {
                    if home_ca.is_none() {
                        home_ca = Some(HomeCa::ensure(&api.client).await);
                    }
                    let signed = match &home_ca {
                        Some(Ok(ca)) => sign(ca, key, wanted, stored, &api.client).await,
                        Some(Err(error)) => {
                            delays.insert(key.clone(), failed(error));
                            api.again_after(HOME_RETRY);
                            continue;
                        }
                        None => continue,
                    };
                    match signed {
                        Ok(None) => continue,
                        Ok(Some(stored)) => {
                            record_issue(&self.recorder, routes_of(plan, key), key, "the home CA");
                            seen.secrets.insert(key.clone(), stored);
                            continue;
                        }
                        Err(error) => {
                            api.again_after(HOME_RETRY);
                            failed(&error)
                        }
                    }
                }
                _ => continue,
            };
            delays.insert(key.clone(), delay);
        }
        delays
    }

    /// Starts an order if one is due and the back-off allows it.
    fn order(
        &self,
        key: &ObjectKey,
        plan: &Plan,
        acme: &AcmeSettings,
        seen: &Observed,
        api: &Reconciler,
    ) -> Delay {
        let (names, stored) = (&plan.wanted[key].names, seen.secrets.get(key));
        let renewal = stored.and_then(|stored| renewal_time(stored, names, &acme.directory));
        if let Some(time) = renewal.filter(|time| *time > seen.now) {
            wake_at(api, time, seen.now);
            return Delay::default();
        }
        let certificate = stored.and_then(|stored| stored.certificate.as_ref());
        let lifetime = renewal.and(certificate);
        let lifetime = lifetime.map(|one| seconds(one.not_after) - seconds(one.not_before));
        let id = short_hash(json!([key.to_string(), names]).to_string());
        let record = (seen.records.get(&id)).filter(|record| record.revision == seen.revision);
        let not_before = record.map_or(0, |record| record.not_before(lifetime, seen.now));
        let mut delay = Delay {
            error: record.and_then(|record| record.error.clone()),
            retry_at: None,
        };
        if seen.running.contains(key) {
            return delay;
        }
        if not_before > seen.now {
            wake_at(api, not_before, seen.now);
            delay.retry_at = Some(not_before);
            return delay;
        }
        let mut running = lock(&self.running);
        if running.len() >= MAX_ORDERS {
            return delay;
        }
        running.insert(key.clone());
        let job = Job {
            client: api.client.clone(),
            ledger: Arc::clone(&seen.ledger),
            id,
            revision: seen.revision.clone(),
            secret: key.clone(),
            names: names.clone(),
            replaces: certificate.map(|one| one.fingerprint.clone()),
            settings: acme.clone(),
            dns: seen.dns.clone(),
            nodes: seen.requests.nodes.clone(),
        };
        let (running, stop, wake) = (Arc::clone(&self.running), self.stop.clone(), api.waker());
        let (recorder, routes) = (self.recorder.clone(), routes_of(plan, key));
        task::spawn("acme-order", async move {
            tokio::select! {
                result = job.run() => if result.is_ok() {
                    record_issue(&recorder, routes, &job.secret, &job.settings.directory);
                },
                () = stop.wait() => {}
            }
            lock(&running).remove(&job.secret);
            wake();
        });
        delay
    }

    fn report_failures(&mut self, hosts: &[HostStatus]) {
        let before = std::mem::take(&mut self.reported);
        let failing = hosts.iter().filter(|host| host.state.is_failure());
        // The ingress itself reports what is wrong with the certificates of others.
        for status in failing.filter(|host| host.state != sampan_ingress::issuing::State::Invalid) {
            let (host, why) = (&status.host, status.message.clone().unwrap_or_default());
            let failure = (host.clone(), why.clone());
            if !before.contains(&failure) {
                tracing::warn!(host, error = why, "failed to get a certificate");
                for route in &status.routes {
                    let message = format!("failed to get a certificate for {host}: {why}");
                    (self.recorder).record(route.into(), true, "CertificateFailed", message);
                }
            }
            self.reported.insert(failure);
        }
    }
}

/// `None` if the Secret is current.
async fn sign(
    ca: &HomeCa,
    key: &ObjectKey,
    wanted: &DesiredCertificate,
    stored: Option<&StoredCertificate>,
    client: &Client,
) -> Result<Option<StoredCertificate>, Error> {
    let now = crate::now();
    let renewal = stored.and_then(|stored| renewal_time(stored, &wanted.names, &ca.id()));
    // One from the future was signed while the clock was ahead.
    let certificate = stored.and_then(|stored| stored.certificate.as_ref());
    let has_begun =
        certificate.is_some_and(|one| !one.is_from_future(sampan_util::clock::plausible_now()));
    if has_begun && renewal.is_some_and(|time| time > now) {
        return Ok(None);
    }
    let (identity, id) = (ca.issue(&wanted.names)?, ca.id());
    let stored = secrets::store(client, key, &identity, &id, Some(ca.certificate_pem()));
    stored.await.map(Some)
}
