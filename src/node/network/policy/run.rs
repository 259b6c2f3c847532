//! Follows the API and the node's sandboxes, and keeps the kernel's rules up to date. The rules stay when it ends.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use k8s_openapi::api::core::v1::{Namespace, Node, Pod};
use k8s_openapi::api::networking::v1::NetworkPolicy;
use sampan_client::{Change, Client, Informers, ListParams, ObjectKey, Resource};
use sampan_host::Journal;
use sampan_netlink::nft::{self, Family, Ruleset};
use sampan_netlink::{Group, Monitor, Protocol};
use sampan_util::{Backoff, Shutdown, task};
use tokio::sync::{oneshot, watch};
use tokio::task::JoinSet;
use tokio::time::{Instant, timeout_at};

use super::model::{self, Model, Namespaced, PodFacts, Policy};
use super::render::render;
use super::{Admission, Enforcer, Sandbox, Settings, TABLE_NAME};
use crate::Error;
use crate::plan::NodeFacts;
use crate::tables::Tables;

const RETRY: Backoff = Backoff::new(Duration::from_millis(500), Duration::from_secs(30));
/// How long a new Pod waits for the watches to catch up, as when no server can be reached.
const CATCH_UP_TIMEOUT: Duration = Duration::from_secs(2);
/// How long a metered node's policies wait for the first list of Pods, since its link may have dropped. Until the list
/// arrives, they then isolate every Pod of their namespaces and allow nothing.
const PEERS_TIMEOUT: Duration = Duration::from_secs(5);
/// Delay between an nftables event for the table, which may be our own change, and verifying it.
const VERIFY_DELAY: Duration = Duration::from_millis(500);

type Shared = Arc<watch::Sender<Model>>;

impl Enforcer {
    /// Enforces policies until shutdown.
    pub async fn run(
        &self,
        settings: &Settings,
        client: &Client,
        informers: &Informers,
        journal: &Journal,
        shutdown: &Shutdown,
    ) -> Result<(), Error> {
        tokio::select! {
            // At shutdown, waits for the first lists return too; the table must not follow an incomplete model.
            biased;
            () = shutdown.wait() => Ok(()),
            ended = self.enforce(settings, client, informers, journal, shutdown) => ended,
        }
    }

    async fn enforce(
        &self,
        settings: &Settings,
        client: &Client,
        informers: &Informers,
        journal: &Journal,
        shutdown: &Shutdown,
    ) -> Result<(), Error> {
        let model = Shared::default();
        let enforcer = self.clone();
        follow::<NetworkPolicy>(informers, &model, move |model, key, policy| {
            let mut internal_networks = enforcer.0.internal_networks.write();
            internal_networks.update(key.clone(), policy);
            store(&mut model.policies, key, policy.map(Policy::of))
        });
        let mut tables = Tables::open(TABLE_NAME, journal)?;
        let mut admissions = self.0.admissions.lock().await;
        let (mut changes, mut sandboxes) = (model.subscribe(), self.0.sandboxes.subscribe());
        drop(sandboxes.wait_for(Option::is_some).await);
        let (mut catching_up, mut admitted) = (JoinSet::new(), Vec::new());
        let mut monitor = None;
        let mut follows_peers = false;
        let (mut failures, mut verify_at) = (0, None);
        let mut peers_deadline = None;
        loop {
            if let Some(deadline) = peers_deadline {
                let _in_time = timeout_at(deadline, informers.synced()).await;
            } else {
                informers.synced().await;
            }
            if shutdown.is_triggered() {
                return Ok(());
            }
            let wanted: Vec<(Family, Option<Ruleset>)> = {
                let (current, sandboxes) =
                    (changes.borrow_and_update(), sandboxes.borrow_and_update());
                let is_needed = !current.policies.is_empty();
                if is_needed && monitor.is_none() {
                    let opened = Monitor::open(Protocol::Netfilter, &[Group::Nftables]);
                    monitor = Some(opened.map_err(crate::apply::Error::from)?);
                }
                // A cluster without policies does not pay for a watch on all Pods.
                let has_policy =
                    |sandbox: &Sandbox| current.policies.contains_key(&*sandbox.pod.namespace);
                let needs_peers = is_needed
                    && (!settings.is_metered || sandboxes.iter().flatten().any(has_policy));
                if needs_peers && !follows_peers {
                    drop((current, sandboxes));
                    follow_peers(informers, &model);
                    follows_peers = true;
                    peers_deadline = settings.is_metered.then(|| Instant::now() + PEERS_TIMEOUT);
                    continue;
                }
                let sandboxes = sandboxes.as_deref().unwrap_or_default();
                let rules =
                    |family| is_needed.then(|| render(settings, &current, sandboxes, family));
                settings
                    .families
                    .iter()
                    .map(|family| (*family, rules(*family)))
                    .collect()
            };
            let verify = verify_at.take_if(|at| *at <= Instant::now()).is_some();
            let result;
            (tables, result) = task::spawn_blocking(move || {
                let result = commit(&mut tables, wanted, verify);
                (tables, result)
            })
            .await?;
            let error = result
                .err()
                .map(|error| format!("failed to load the policy rules: {error}"));
            if let Some(error) = &error {
                tracing::error!("{error}");
                verify_at = Some(Instant::now() + RETRY.delay(failures));
                failures += 1;
            } else {
                failures = 0;
                for enforced in admitted.drain(..) {
                    // The plugin may have given up.
                    let _ = oneshot::Sender::send(enforced, ());
                }
            }
            self.0
                .error
                .send_if_modified(|old| std::mem::replace(old, error) != *old);
            loop {
                tokio::select! {
                    _ = changes.changed() => break,
                    _ = sandboxes.changed() => break,
                    () = sleep_until(verify_at) => break,
                    Some(admission) = admissions.recv() => {
                        catching_up.spawn(task::boxed(catch_up(client.clone(), model.subscribe(), admission)));
                    }
                    Some(enforced) = catching_up.join_next() => {
                        admitted.push(enforced?);
                        break;
                    }
                    news = table_changed(&mut monitor) => {
                        news.map_err(crate::apply::Error::from)?;
                        verify_at.get_or_insert(Instant::now() + VERIFY_DELAY);
                    }
                }
            }
        }
    }
}

fn commit(
    tables: &mut Tables,
    wanted: Vec<(Family, Option<Ruleset>)>,
    verify: bool,
) -> Result<(), crate::apply::Error> {
    if verify && !tables.is_intact().unwrap_or_default() {
        tracing::info!("another program changed the policy rules; restoring them");
        tables.forget();
    }
    wanted
        .into_iter()
        .try_for_each(|(family, rules)| match rules {
            Some(rules) => tables.commit(family, rules),
            None => tables.delete(family),
        })
}

async fn sleep_until(deadline: Option<Instant>) {
    match deadline {
        Some(deadline) => tokio::time::sleep_until(deadline).await,
        None => std::future::pending().await,
    }
}

async fn table_changed(monitor: &mut Option<Monitor>) -> Result<(), sampan_netlink::Error> {
    match monitor {
        Some(monitor) => {
            monitor
                .changed(|news| nft::mentions(news, TABLE_NAME))
                .await
        }
        None => std::future::pending().await,
    }
}

/// The kubelet's watch may be ahead of ours. Waits for the policies that the Pod's namespace has now, and for the Pod.
async fn catch_up(
    client: Client,
    mut model: watch::Receiver<Model>,
    admission: Admission,
) -> oneshot::Sender<()> {
    let Admission { pod, uid, enforced } = admission;
    let (namespace, all) = (&*pod.namespace, ListParams::default());
    let caught_up = async {
        let listed = client.list::<NetworkPolicy>(Some(namespace), &all).await;
        let listed = listed.unwrap_or_default();
        let is_current = |model: &Model| {
            let Some(known) = model.policies.get(namespace) else {
                return listed.is_empty();
            };
            let is_known = |policy: &NetworkPolicy| {
                let known = policy
                    .metadata
                    .name
                    .as_ref()
                    .and_then(|name| known.get(name));
                known.is_some_and(|k| {
                    k.resource_version >= model::resource_version(&policy.metadata)
                })
            };
            let facts = model
                .pods
                .get(namespace)
                .and_then(|pods| pods.get(&*pod.name));
            listed.iter().all(is_known) && facts.is_some_and(|f| uid.is_empty() || f.uid == uid)
        };
        drop(model.wait_for(is_current).await);
    };
    if tokio::time::timeout(CATCH_UP_TIMEOUT, caught_up)
        .await
        .is_err()
    {
        tracing::debug!(%pod, "applying the policies that are known to a new Pod");
    }
    enforced
}

fn follow_peers(informers: &Informers, model: &Shared) {
    follow::<Pod>(informers, model, |model, key, pod| {
        store(&mut model.pods, key, pod.map(PodFacts::of))
    });
    follow::<Namespace>(informers, model, |model, key, namespace| {
        let labels = namespace.map(|namespace| model::labels(&namespace.metadata));
        put(&mut model.namespaces, &key.name, labels)
    });
    follow::<Node>(informers, model, |model, key, node| {
        let cidrs = node.map(|node| NodeFacts::of(node).pod_cidrs);
        put(&mut model.pod_cidrs, &key.name, cidrs)
    });
}

/// `update` gets `None` for a deleted object, and returns whether the model has changed.
fn follow<K: Resource>(
    informers: &Informers,
    model: &Shared,
    update: impl Fn(&mut Model, ObjectKey, Option<&K>) -> bool + Send + Sync + 'static,
) {
    let model = Arc::clone(model);
    informers.lister::<K>().on_change(move |change| {
        let key = ObjectKey::of(change.object().metadata());
        let object = match change {
            Change::Applied { new, .. } => Some(&**new),
            Change::Deleted(_) => None,
        };
        model.send_if_modified(|model| update(model, key, object));
    });
}

fn store<T: PartialEq>(all: &mut Namespaced<T>, key: ObjectKey, value: Option<T>) -> bool {
    let of_namespace = all.entry(key.namespace.to_string()).or_default();
    let changed = put(of_namespace, &key.name, value);
    if of_namespace.is_empty() {
        all.remove(&*key.namespace);
    }
    changed
}

fn put<T: PartialEq>(all: &mut BTreeMap<String, T>, name: &str, value: Option<T>) -> bool {
    let changed = all.get(name) != value.as_ref();
    match value {
        Some(value) => all.insert(name.to_owned(), value),
        None => all.remove(name),
    };
    changed
}
