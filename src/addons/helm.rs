//! Carries out k3s's HelmChart and HelmChartConfig resources with the `helm` executable.

mod command;
mod resources;
mod set;
#[cfg(test)]
mod tests;
mod upgrade;

use std::collections::HashMap;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use k8s_openapi::api::core::v1::Secret;
use k8s_openapi::apimachinery::pkg::apis::meta::v1::Condition;
use sampan_client::client::target_of;
use sampan_client::{
    Client, DeleteOptions, Error, ListParams, ObjectKey, Patch, Reconcile, Reconciler, Recorder,
};
use sampan_util::{Backoff, Shutdown};
use serde_json::json;
use tokio::time::Instant;

use self::command::{HelmError, Invocation};
pub use self::resources::ensure_definitions;
use self::resources::{HelmChart, HelmChartConfig};
use crate::SYSTEM_NAMESPACE;

const FINALIZER: &str = "sampan.io/helm-uninstall";
const READY: &str = "Ready";
const INSTALLING: &str = "Installing";
const INSTALLED: &str = "Installed";
const RETRY: Backoff = Backoff::new(Duration::from_secs(5), Duration::from_secs(300));

#[derive(Clone)]
pub struct Settings {
    /// Holds the files of one run of helm, and nothing between runs.
    pub work_dir: PathBuf,
    /// Makes a kubeconfig for one run.
    pub kubeconfig: Arc<dyn Fn() -> Result<String, sampan_pki::Error> + Send + Sync>,
}

pub async fn run(client: Client, settings: Settings, stop: Shutdown) {
    let recorder = Recorder::new(client.clone(), "helm-controller", "");
    let mut controller = Controller {
        settings,
        recorder,
        failures: HashMap::new(),
    };
    Reconciler::new(client, stop)
        .run("helm-controller", &mut controller)
        .await;
}

struct Controller {
    settings: Settings,
    recorder: Recorder,
    /// By the chart's UID.
    failures: HashMap<String, Failure>,
}

struct Failure {
    digest: String,
    count: u32,
    retry_at: Instant,
}

impl Reconcile for Controller {
    async fn reconcile(&mut self, api: &Reconciler) -> Result<(), Error> {
        if !resources::are_ours(api).await {
            return Ok(());
        }
        let charts = api.follow::<HelmChart>(|_| true).await;
        let all = charts.list(None);
        self.failures.retain(|uid, _| {
            all.iter()
                .any(|chart| chart.metadata.uid.as_ref() == Some(uid))
        });
        let mut result = Ok(());
        for chart in all {
            // An earlier chart may have taken minutes, and the cache may not show our last write yet.
            let key = ObjectKey::of(&chart.metadata);
            let synced = async {
                self.sync(&mut api.client.get(key.namespace(), &key.name).await?, api)
                    .await
            };
            result = result.and(crate::unless_gone(synced.await));
        }
        result
    }
}

impl Controller {
    async fn sync(&mut self, chart: &mut HelmChart, api: &Reconciler) -> Result<(), Error> {
        let client = &api.client;
        let is_deleted = chart.metadata.deletion_timestamp.is_some();
        if chart.metadata.namespace.as_deref() != Some(SYSTEM_NAMESPACE) {
            let message = "charts are installed as cluster-admin, so only HelmCharts in kube-system are honoured; move it there and set spec.targetNamespace";
            return set_status(client, chart, "WrongNamespace", message).await;
        }
        if is_deleted && !chart.has_finalizer() {
            return Ok(());
        }
        let invocation = match is_deleted {
            true => Ok(Invocation::uninstall(chart)),
            false => observe(chart, api).await,
        };
        let invocation = match invocation {
            Ok(invocation) => invocation,
            Err(error) => {
                return set_status(client, chart, error.reason(), &error.to_string()).await;
            }
        };
        let (uid, digest) = (
            chart.metadata.uid.clone().unwrap_or_default(),
            invocation.digest(),
        );
        if chart.status.digest.as_ref() == Some(&digest) {
            return set_installed(client, chart, &digest).await;
        }
        let failure = self
            .failures
            .get(&uid)
            .filter(|failure| failure.digest == digest);
        if let Some(failure) = failure.filter(|failure| failure.retry_at > Instant::now()) {
            api.again_after(failure.retry_at - Instant::now());
            return Ok(());
        }
        let count = failure.map_or(0, |failure| failure.count);
        match self.execute(chart, &invocation, client).await? {
            Ok(()) if is_deleted => set_finalizer(client, chart, false).await,
            Ok(()) => {
                self.failures.remove(&uid);
                self.recorder
                    .normal(&*chart, INSTALLED, "helm has installed the chart");
                set_installed(client, chart, &digest).await
            }
            Err(error) => {
                let delay = RETRY.delay(count);
                self.failures.insert(
                    uid,
                    Failure {
                        digest,
                        count: count + 1,
                        retry_at: Instant::now() + delay,
                    },
                );
                api.again_after(delay);
                self.recorder
                    .warning(&*chart, error.reason(), error.to_string());
                set_status(client, chart, error.reason(), &error.to_string()).await
            }
        }
    }

    async fn execute(
        &self,
        chart: &mut HelmChart,
        invocation: &Invocation,
        client: &Client,
    ) -> Result<Result<(), HelmError>, Error> {
        let Some(helm) = command::find_helm() else {
            return Ok(Err(HelmError::NotFound));
        };
        if chart.metadata.deletion_timestamp.is_none() {
            if chart.status.running {
                remove_pending_revisions(client, chart).await?;
            }
            set_finalizer(client, chart, true).await?;
            let namespace = Some(chart.target_namespace().to_owned());
            (
                chart.status.digest,
                chart.status.running,
                chart.status.release_namespace,
            ) = (None, true, namespace);
            set_status(client, chart, INSTALLING, "helm is running").await?;
        }
        let outcome = invocation.run(&helm, &self.settings).await;
        // Only a helm that has ended by itself has recorded how the revision went.
        if !matches!(outcome, Err(HelmError::Interrupted)) {
            chart.status.running = false;
        }
        Ok(outcome)
    }
}

async fn observe(chart: &HelmChart, api: &Reconciler) -> Result<Invocation, HelmError> {
    let namespace = Some(SYSTEM_NAMESPACE);
    let configs = api
        .follow_with::<HelmChartConfig>(namespace, ListParams::default(), |_| true)
        .await;
    let not_releases = ListParams::fields("type!=helm.sh/release.v1");
    let secrets = api
        .follow_with::<Secret>(namespace, not_releases, |_| true)
        .await;
    // Applied from one file, the config may be a moment behind the chart in its cache.
    let config = match configs.get(namespace, chart.name()) {
        None => api
            .client
            .get(namespace, chart.name())
            .await
            .ok()
            .map(Arc::new),
        cached => cached,
    };
    upgrade::invocation(chart, config.as_deref(), &|name| {
        secrets.get(namespace, name)
    })
}

/// Helm refuses to touch a release whose last revision is still pending. Without that record it upgrades from the revision
/// before, or installs again and adopts what the interrupted run has created. Nothing is uninstalled.
async fn remove_pending_revisions(client: &Client, chart: &HelmChart) -> Result<(), Error> {
    let pending = ListParams::labels(format!(
        "owner=helm,name={},status in (pending-install,pending-upgrade,pending-rollback)",
        chart.name()
    ));
    let target = target_of::<Secret>(Some(chart.release_namespace()), None);
    client
        .delete_collection_raw(&target, &pending, &DeleteOptions::default())
        .await
}

async fn set_finalizer(client: &Client, chart: &HelmChart, wanted: bool) -> Result<(), Error> {
    if chart.has_finalizer() == wanted {
        return Ok(());
    }
    let current: HelmChart = client.get(Some(SYSTEM_NAMESPACE), chart.name()).await?;
    let others = current
        .metadata
        .finalizers
        .iter()
        .flatten()
        .map(String::as_str)
        .filter(|name| *name != FINALIZER);
    let finalizers: Vec<&str> = others.chain(wanted.then_some(FINALIZER)).collect();
    let patch = Patch::Merge(
        json!({"metadata": {"resourceVersion": current.metadata.resource_version, "finalizers": finalizers}}),
    );
    client
        .patch::<HelmChart>(Some(SYSTEM_NAMESPACE), chart.name(), &patch)
        .await
        .map(drop)
}

async fn set_installed(client: &Client, chart: &mut HelmChart, digest: &str) -> Result<(), Error> {
    let message = format!(
        "release {} is installed in namespace {}",
        chart.name(),
        chart.target_namespace()
    );
    chart.status.digest = Some(digest.to_owned());
    set_status(client, chart, INSTALLED, &message).await
}

/// Writes the chart's status if its condition changes, as it does at the start and the end of every run of helm.
async fn set_status(
    client: &Client,
    chart: &mut HelmChart,
    reason: &str,
    message: &str,
) -> Result<(), Error> {
    let observed_generation = chart.metadata.generation;
    let is_same = |one: &Condition| {
        one.reason == reason
            && one.message == message
            && one.observed_generation == observed_generation
    };
    if chart.status.conditions.iter().any(is_same) {
        return Ok(());
    }
    chart.status.conditions = vec![Condition {
        type_: READY.to_owned(),
        status: if reason == INSTALLED { "True" } else { "False" }.to_owned(),
        reason: reason.to_owned(),
        message: message.to_owned(),
        observed_generation,
        last_transition_time: crate::now(),
    }];
    let (key, patch) = (
        ObjectKey::of(&chart.metadata),
        Patch::Merge(json!({"status": chart.status})),
    );
    client
        .patch_status::<HelmChart>(key.namespace(), &key.name, &patch)
        .await
        .map(drop)
}
