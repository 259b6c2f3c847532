//! Reconciles k3s's HelmChart and HelmChartConfig resources with the `helm` executable.

mod command;
mod options;
pub(crate) mod prune;
mod resources;
mod sandbox;
mod service;
mod set;
mod source;
mod static_chart;
#[cfg(test)]
mod tests;
mod upgrade;

use std::collections::HashMap;
use std::net::IpAddr;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use k8s_openapi::api::core::v1::{ConfigMap, Secret};
use k8s_openapi::apimachinery::pkg::apis::meta::v1::Condition;
use sampan_client::client::target_of;
use sampan_client::warnings::Warnings;
use sampan_client::{
    Client, DeleteOptions, Error, ListParams, ObjectKey, Patch, Reconcile, Reconciler, Recorder,
};
use sampan_types::keys;
use sampan_util::{Backoff, Shutdown};
use serde_json::json;
use tokio::time::Instant;

use self::command::{HelmError, Invocation};
use self::options::Options;
use self::resources::{HelmChart, HelmChartConfig};
use crate::{SYSTEM_NAMESPACE, undone};

pub use self::resources::ensure_definitions;

const READY: &str = "Ready";
const INSTALLING: &str = "Installing";
const INSTALLED: &str = "Installed";
const IGNORED: &str = "FieldIgnored";
/// The built-in ingress reads the HelmChartConfig of this name, and reports on it.
const TRAEFIK: &str = "traefik";
/// How long a HelmChartConfig may be ahead of its HelmChart.
const CHART_DELAY: Duration = Duration::from_secs(10);
/// How long an optional Secret may be behind its HelmChart. Nothing upgrades the release once it has come.
const SECRET_DELAY: Duration = Duration::from_secs(1);
const RETRY: Backoff = Backoff::new(Duration::from_secs(5), Duration::from_secs(300));

#[derive(Clone)]
pub struct Settings {
    /// Holds the files of one run of helm, and nothing between runs.
    pub work_dir: PathBuf,
    /// The only place on the host that charts may come from.
    pub static_dir: PathBuf,
    /// Where the kubeconfig points to.
    pub api_address: IpAddr,
    pub cluster_domain: String,
    /// Makes a kubeconfig for one run, whose certificate is valid for this long.
    pub kubeconfig: Arc<dyn Fn(Duration) -> std::io::Result<String> + Send + Sync>,
    pub registry: Arc<sampan_api::Registry>,
}

pub async fn run(client: Client, settings: Settings, stop: Shutdown) {
    let recorder = Recorder::new(client.clone(), "helm-controller", "");
    let mut controller = Controller {
        settings,
        warnings: Warnings::new(recorder),
        failures: HashMap::new(),
    };
    Reconciler::new(client, stop)
        .run("helm-controller", &mut controller)
        .await;
}

struct Controller {
    settings: Settings,
    warnings: Warnings,
    /// By the chart's UID.
    failures: HashMap<String, Failure>,
}

struct Failure {
    digest: String,
    generation: Option<i64>,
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
        for config in api.follow::<HelmChartConfig>(|_| true).await.list(None) {
            self.warn_if_unused(
                &config,
                charts.get_key(&ObjectKey::of(&config.metadata)).is_some(),
                api,
            );
        }
        let mut result = Ok(());
        for chart in all {
            // An earlier chart may have taken minutes, and the cache may not show our last write yet.
            let key = ObjectKey::of(&chart.metadata);
            let synced = async {
                self.sync(&mut api.client.get(key.namespace(), &key.name).await?, api)
                    .await
            };
            result = result.and(sampan_client::unless_gone(synced.await));
        }
        self.warnings.finish(api);
        result
    }
}

impl Controller {
    fn warn_if_unused(&mut self, config: &HelmChartConfig, has_chart: bool, api: &Reconciler) {
        if has_chart || ObjectKey::of(&config.metadata) == ObjectKey::new(SYSTEM_NAMESPACE, TRAEFIK)
        {
            return;
        }
        let created = config.metadata.creation_timestamp.as_ref();
        let age = created.and_then(|at| crate::now().0.duration_since(at.0).try_into().ok());
        match CHART_DELAY.checked_sub(age.unwrap_or(CHART_DELAY)) {
            Some(left) if !left.is_zero() => api.again_after(left),
            _ => {
                let message = "it has no effect: there is no HelmChart of this name and namespace";
                self.warnings
                    .raise(config, "NoHelmChart", message.to_owned());
            }
        }
    }

    async fn refuse(
        &mut self,
        chart: &mut HelmChart,
        reason: &str,
        message: &str,
        client: &Client,
    ) -> Result<(), Error> {
        self.warnings.raise(&*chart, reason, message.to_owned());
        set_status(client, chart, reason, message).await
    }

    async fn prune(&mut self, chart: &mut HelmChart, api: &Reconciler) -> Result<(), Error> {
        match prune::remove_release(&api.client, chart, &self.settings).await {
            Ok(kept) if kept.is_empty() => Ok(()),
            Ok(kept) => {
                let message = format!("the release was removed, except for {}", kept.join(", "));
                tracing::info!(chart = chart.name(), "{message}");
                self.warnings.recorder.normal(&*chart, "DataKept", message);
                Ok(())
            }
            Err(error) => {
                api.again_after(prune::RETRY_DELAY);
                self.refuse(chart, "PruneFailed", &error.to_string(), &api.client)
                    .await
            }
        }
    }

    async fn sync(&mut self, chart: &mut HelmChart, api: &Reconciler) -> Result<(), Error> {
        let client = &api.client;
        let is_deleted = chart.metadata.deletion_timestamp.is_some();
        let is_system = chart.metadata.namespace.as_deref() == Some(SYSTEM_NAMESPACE);
        if is_system && prune::is_pruned(chart) {
            return self.prune(chart, api).await;
        }
        if chart.is_unmanaged() {
            return match is_system && is_deleted {
                true => set_finalizer(client, chart, false).await,
                false => Ok(()),
            };
        }
        if !is_system {
            let message = "charts are installed as cluster-admin, so only HelmCharts in kube-system are honoured; move it there and set spec.targetNamespace";
            return self.refuse(chart, "WrongNamespace", message, client).await;
        }
        if is_deleted && !chart.has_finalizer() {
            return Ok(());
        }
        let invocation = match is_deleted {
            true => Ok(Invocation::uninstall(chart)),
            false => observe(chart, &self.settings, api).await,
        };
        let mut invocation = match invocation {
            Ok(invocation) => invocation,
            Err(error) => {
                return self
                    .refuse(chart, error.reason(), &error.to_string(), client)
                    .await;
            }
        };
        for warning in &invocation.options.warnings {
            self.warnings.raise(&*chart, IGNORED, warning.clone());
        }
        let (uid, generation) = (
            chart.metadata.uid.clone().unwrap_or_default(),
            chart.metadata.generation,
        );
        let digest = invocation.digest();
        if chart.status.digest.as_ref() == Some(&digest) {
            return set_installed(client, chart, &digest).await;
        }
        let failure = self
            .failures
            .get(&uid)
            .filter(|failure| failure.digest == digest && failure.generation == generation);
        let count = failure.map_or(0, |failure| failure.count);
        let limit = invocation.options.back_off_limit.unwrap_or(u64::MAX);
        if u64::from(count) > limit {
            let message = format!(
                "helm has failed {count} times and is not run again until the HelmChart changes"
            );
            self.warnings
                .raise(&*chart, "BackoffLimitExceeded", message);
            return Ok(());
        }
        if let Some(failure) = failure.filter(|failure| failure.retry_at > Instant::now()) {
            api.again_after(failure.retry_at - Instant::now());
            return Ok(());
        }
        if invocation.lacks_optional_values && count == 0 {
            tokio::time::sleep(SECRET_DELAY).await;
            let again = observe(chart, &self.settings, api).await.ok();
            invocation = again
                .filter(|again| again.digest() == digest)
                .unwrap_or(invocation);
        }
        if !is_deleted && repeats_undone_update(chart, &digest, client).await? {
            let message = "its update was undone, so helm is not run again until the HelmChart or its values change";
            return self.refuse(chart, undone::REASON, message, client).await;
        }
        let outcome = self.execute(chart, &invocation, client).await?;
        let recorder = &self.warnings.recorder;
        match outcome {
            Ok(_) if is_deleted => set_finalizer(client, chart, false).await,
            Ok(warning) => {
                self.failures.remove(&uid);
                if let Some(warning) = warning {
                    recorder.warning(&*chart, IGNORED, warning);
                }
                recorder.normal(&*chart, INSTALLED, "helm has installed the chart");
                set_installed(client, chart, &digest).await
            }
            Err(error) => {
                let delay = RETRY.delay(count);
                self.failures.insert(
                    uid,
                    Failure {
                        digest,
                        generation,
                        count: count + 1,
                        retry_at: Instant::now() + delay,
                    },
                );
                api.again_after(delay);
                recorder.warning(&*chart, error.reason(), error.to_string());
                set_status(client, chart, error.reason(), &error.to_string()).await
            }
        }
    }

    async fn execute(
        &self,
        chart: &mut HelmChart,
        invocation: &Invocation,
        client: &Client,
    ) -> Result<Result<Option<&'static str>, HelmError>, Error> {
        let Some(helm) = command::find_helm() else {
            return Ok(Err(HelmError::NotFound));
        };
        let repository = match &invocation.host {
            Some(host) => service::resolve(client, host, &self.settings.cluster_domain).await?,
            None => None,
        };
        if chart.metadata.deletion_timestamp.is_none() {
            if chart.status.running {
                remove_pending_revisions(client, chart).await?;
            }
            set_finalizer(client, chart, true).await?;
            chart.status.release_namespace = Some(chart.target_namespace().to_owned());
            chart.status.config_map_driver = invocation.options.stores_in_config_maps;
            (chart.status.digest, chart.status.running) = (None, true);
            set_status(client, chart, INSTALLING, "helm is running").await?;
        }
        let outcome = invocation
            .run(&helm, chart, repository.as_ref(), &self.settings)
            .await;
        // Only a helm that has ended by itself has recorded how the revision went.
        if !matches!(outcome, Err(HelmError::Interrupted)) {
            chart.status.running = false;
        }
        Ok(outcome)
    }
}

async fn observe(
    chart: &HelmChart,
    settings: &Settings,
    api: &Reconciler,
) -> Result<Invocation, HelmError> {
    let namespace = Some(SYSTEM_NAMESPACE);
    let configs = api.follow::<HelmChartConfig>(|_| true).await;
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
    let options = Options::of(chart, config.as_deref());
    let mut ca_config_map = None;
    if let Some(name) = &options.ca_config_map {
        let not_releases = ListParams::labels("owner!=helm");
        let all = api.follow_with::<ConfigMap>(namespace, not_releases, |_| true);
        ca_config_map = all.await.get(namespace, name);
    }
    let inputs = upgrade::Inputs {
        config: config.as_deref(),
        secrets: &|name| secrets.get(namespace, name),
        ca_config_map: ca_config_map.as_deref(),
        static_dir: &settings.static_dir,
    };
    upgrade::invocation(chart, options, &inputs)
}

/// Whether a run of helm would retry an upgrade that has failed, and that the owner has undone. Otherwise it records the attempt
/// in the chart's status, and that ends the undo.
async fn repeats_undone_update(
    chart: &mut HelmChart,
    digest: &str,
    client: &Client,
) -> Result<bool, Error> {
    let status = &mut chart.status;
    let is_retry = match status.attempted_digest.replace(digest.to_owned()) {
        Some(attempted) => attempted == digest && status.digest.is_none(),
        None => status.digest.is_none() && status.release_namespace.is_some(),
    };
    let workloads = undone::of_release(client, chart.release_namespace(), chart.name()).await?;
    if is_retry {
        return Ok(!workloads.is_empty());
    }
    for workload in &workloads {
        undone::forget(client, workload).await?;
    }
    Ok(false)
}

/// Helm refuses to touch a release whose last revision is still pending. Without that record it upgrades from the revision
/// before, or installs again and adopts what the interrupted run has created. Nothing is uninstalled.
async fn remove_pending_revisions(client: &Client, chart: &HelmChart) -> Result<(), Error> {
    let pending = ListParams::labels(format!(
        "owner=helm,name={},status in (pending-install,pending-upgrade,pending-rollback)",
        chart.name()
    ));
    let target = match chart.status.config_map_driver {
        true => target_of::<ConfigMap>(Some(chart.release_namespace()), None),
        false => target_of::<Secret>(Some(chart.release_namespace()), None),
    };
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
        .filter(|name| *name != keys::HELM_FINALIZER);
    let finalizers: Vec<&str> = others
        .chain(wanted.then_some(keys::HELM_FINALIZER))
        .collect();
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
