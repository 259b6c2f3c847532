//! The kubelet and its API on port 10250: they start, stop and fail together.

use std::sync::Arc;
use std::time::Duration;

use anyhow::Context as _;
use k8s_openapi::api::core::v1::Taint;
use sampan_api::link::{self, Link};
use sampan_client::{Client, Informers};
use sampan_cri::{Channel, Images, Runtime};
use sampan_host::Change;
use sampan_kubelet::cgroup::{Cgroups, Driver};
use sampan_kubelet::images::sharing::Sharing;
use sampan_kubelet::machine::MachineInfo;
use sampan_kubelet::node::{LeaseInterval, lease, traffic};
use sampan_kubelet::runtime::supervisor::RuntimeLiveness;
use sampan_kubelet::runtime::trial::{self, STOP_GRACE, try_sandbox};
use sampan_kubelet::server::{self, KubeletAuth, ServerState};
use sampan_kubelet::settings::ImageGc;
use sampan_kubelet::{Kubelet, Settings};
use sampan_net::health::CheckScope;
use sampan_util::{Backoff, Shutdown, task};
use sampan_volumes_backup_node::{UpdateGate, UpdateGuard};
use tokio::net::TcpListener;
use tokio::sync::watch;
use tokio::time::{sleep, timeout};

use super::launch::together;
use super::{
    Component, Context, Disable, HealthEndpoint, Identity, Instance, Pages, Role, network, uplink,
};
use crate::agent::{NodeHost, link_of};
use crate::parts;

pub(super) const COMPONENT: Component = Component {
    name: "kubelet",
    role: Role::EveryNode(|context| Box::pin(start(context))),
    identity: Identity::Node,
    disable: Disable::Never,
    bootstrap: None,
    // Port 10255, the unauthenticated read-only API, is never opened.
    health: Some(HealthEndpoint {
        ports: &[10248],
        pages: Pages::Health { check: "syncloop" },
    }),
};

async fn start(context: Context<NodeHost>) -> anyhow::Result<Option<Instance>> {
    let node = &context.host;
    let (client, mut settings) = (context.client().await?, settings(node)?);
    announce(client.clone(), settings.clone());
    crate::option_warnings::record(node, crate::option_warnings(&node.settings));
    // Monitoring expects upstream's `log` check; our log has no state that could fail.
    context
        .health
        .add("log", CheckScope::LiveAndReady, Arc::new(|| Ok(())));
    let runtime = async {
        let runtime = node.runtime.started().await;
        let (channel, up) = (runtime.channel.clone(), runtime.up());
        settings.registries = Arc::clone(&runtime.registries);
        settings.runtime_selector.clone_from(&runtime.selector);
        settings.runtime_name.clone_from(&runtime.name);
        let driver = runtime.cgroup_driver;
        let sharing = Some(Sharing {
            importer: settings.is_runtime_managed.then(|| runtime.importer()),
            broker: node.membership.image_broker(&node.identity.name),
        });
        drop(runtime);
        network::release_leaked_addresses(node, Runtime::new(channel.clone())).await;
        (channel, up, driver, sharing)
    };
    let Some((channel, runtime_up, driver, sharing)) = context.wait_for(runtime).await else {
        return Ok(None);
    };
    let cgroups = cgroups(node, driver)?;
    if cgroups.is_none() {
        // No trial can run, so no Pod must wait for one.
        settings.runtime_selector = None;
    }
    let prepared = Arc::new(PreparedKubelet {
        cgroups,
        sharing,
        context,
        settings,
        client,
        channel,
        runtime_up,
    });
    Ok(Some(Instance::new(move |stop| {
        let prepared = Arc::clone(&prepared);
        async move { prepared.run(stop).await }
    })))
}

/// Registers the Node early, so that its Pod CIDR is assigned while the runtime starts.
fn announce(client: Client, settings: Settings) {
    drop(task::spawn("announce-node", async move {
        // The kubelet registers the node in any case, a little later.
        if let Err(error) = sampan_kubelet::node::announce(&client, &settings).await {
            tracing::debug!(%error, "cannot register the node yet");
        }
    }));
}

pub(super) fn settings(node: &NodeHost) -> anyhow::Result<Settings> {
    let given = &node.settings;
    let mut settings = Settings::new(&node.identity.name, given.agent_dir());
    settings.recovery_file = Some(given.server_dir().join(sampan_data_dir::RECOVERY_FILE));
    settings.node_ips = node.identity.ips.clone();
    settings.is_node_ip_given = !given.node_ips.is_empty();
    settings.external_ips = given.node_external_ips.clone();
    settings.internal_dns_names = given.node_internal_dns.clone();
    settings.external_dns_names = given.node_external_dns.clone();
    settings.cluster_dns = node.cluster_dns();
    settings.cluster_domain = node.cluster.cluster_domain.clone();
    settings.labels = given.node_labels.iter().cloned().collect();
    let link = link_of(given);
    if link.is_remote() {
        let value = link.as_str().to_owned();
        settings.labels.insert(link::LABEL.to_owned(), value);
    } else if node.cluster.limits_growth {
        settings.image_gc.maximum_age = Some(ImageGc::DEFAULT_MAXIMUM_AGE);
    }
    settings.taints = given.node_taints.iter().map(taint).collect();
    settings.resolv_conf = Some(node.resolv_conf());
    settings.pause_image = given.pause_image.clone();
    settings.is_runtime_managed = given.container_runtime_endpoint.is_none();
    settings.pause_confines_itself = settings.pause_image.is_none() && settings.is_runtime_managed;
    let is_default = given.data_dir == std::path::Path::new(sampan_uninstall::DEFAULT_DATA_DIR);
    settings.root_dir = is_default.then(|| "/var/lib/kubelet".into());
    sampan_kubelet::arguments::apply(&mut settings, &given.kubelet_args)?;
    settings.offline_cache = node.has_offline_cache();
    Ok(settings)
}

fn taint(given: &sampan_config::settings::Taint) -> Taint {
    Taint {
        key: given.key.clone(),
        value: Some(given.value.clone()).filter(|value| !value.is_empty()),
        effect: given.effect.clone(),
        time_added: None,
    }
}

/// The cgroups of Pods, recorded in the host journal before any is created.
fn cgroups(node: &NodeHost, driver: Driver) -> anyhow::Result<Option<Cgroups>> {
    let cgroups = match Cgroups::detect(&node.settings.agent_dir()) {
        Ok(cgroups) => cgroups.with_driver(driver),
        Err(error) => {
            tracing::warn!(%error, "Pods run without cgroups of their own");
            return Ok(None);
        }
    };
    if let Some((path, passed_on)) = cgroups.root_subtree_control()? {
        // An entry from an earlier start already holds the original state.
        let is_of_root = |change: &Change| matches!(change, Change::Controllers { path: other, .. } if *other == path);
        let entries = node.journal.entries();
        if !entries.iter().any(|entry| is_of_root(&entry.change)) {
            node.journal
                .record(Change::Controllers { path, passed_on })?;
        }
    }
    if let Err(error) = cgroups.hierarchy().vacate_root() {
        tracing::error!(error = %sampan_util::chain(&error), "cannot prepare this container's cgroups for Pods");
    }
    let directories = cgroups.directories().into_iter();
    node.journal
        .record_all(directories.map(|path| Change::Cgroup { path }))?;
    Ok(Some(cgroups))
}

/// Follows the servers' settings without a restart: a shorter grace period applies at once.
fn lease_interval(node: &NodeHost, informers: &Informers) -> LeaseInterval {
    let (sender, cluster) = watch::channel(node.cluster.clone());
    sampan_cluster::info::follow(informers, sender);
    Arc::new(move |link| {
        let cluster = cluster.borrow();
        if link == Link::Metered {
            return link::METERED_LEASE_INTERVAL;
        }
        match cluster.lease_renew_seconds {
            Some(seconds) => Duration::from_secs(seconds.get().into()),
            None => lease::DEFAULT_INTERVAL,
        }
    })
}

/// What every run of the kubelet starts from.
struct PreparedKubelet {
    context: Context<NodeHost>,
    settings: Settings,
    client: Client,
    channel: Channel,
    sharing: Option<Sharing>,
    runtime_up: watch::Receiver<RuntimeLiveness>,
    cgroups: Option<Cgroups>,
}

impl PreparedKubelet {
    /// Runs until `stop`, or until the kubelet or its server fails.
    async fn run(&self, stop: Shutdown) -> anyhow::Result<()> {
        let node = &self.context.host;
        let listener = listener(self.settings.port)?;
        let informers = Informers::new(self.client.clone(), stop.clone());
        let guard = UpdateGuard {
            settings: node.settings.clone(),
            node: node.identity.name.clone(),
            client: self.client.clone(),
        };
        let on_node =
            sampan_client::ListParams::fields(format!("spec.nodeName={}", self.settings.node_name));
        let gate = UpdateGate {
            guard,
            pods: informers.lister_with(None, on_node),
            notify: node.membership.update_coordinator(&node.identity.name),
        };
        let kubelet = Kubelet::new(
            self.settings.clone(),
            sampan_kubelet::KubeletDeps {
                update_hook: Some(gate.into_hook()),
                lease_interval: lease_interval(node, &informers),
                informers,
                client: self.client.clone(),
                channel: self.channel.clone(),
                runtime_up: self.runtime_up.clone(),
                cgroups: self.cgroups.clone(),
                journal: Some(node.journal.clone()),
                nudge: Arc::clone(&node.readiness_changed),
                watcher: node.watcher.clone(),
                imported: node.imported.subscribe(),
                sharing: self.sharing.clone(),
                watchdog: self.context.watchdog.clone(),
                host_shutdown: Some(crate::process::HOST_SHUTDOWN.subscribe()),
                token_key: node.kubelet_keys.token_key.clone(),
            },
        );
        if link_of(&node.settings).is_remote() {
            let to = traffic::Destinations {
                client: self.client.clone(),
                node: self.settings.node_name.clone(),
                allowance: node.settings.link_allowance,
                monthly_bytes: node.monthly_bytes.clone(),
            };
            drop(task::spawn(
                "uplink-traffic",
                traffic::run(to, stop.clone()),
            ));
        }
        if link_of(&node.settings) == Link::Metered {
            let name = self.settings.node_name.clone();
            let publishing = uplink::publish_unreachable(self.client.clone(), name, stop.clone());
            drop(task::spawn("unreachable-nodes", publishing));
        }
        let state = self.server_state(&kubelet)?;
        let identity = Arc::clone(&node.membership.serving);
        let serve = server::serve(listener, identity, state, stop.clone());
        let serve = async { serve.await.context("kubelet server") };
        let run = kubelet.run(stop.clone());
        let run = async { run.await.context("kubelet") };
        let trials = async { tokio::join!(self.try_crun(&stop), self.try_sandboxes(&stop)) };
        let (result, _) = tokio::join!(biased; together(&stop, serve, run), Box::pin(trials));
        result
    }

    /// Runs the trials of crun until `stop`.
    async fn try_crun(&self, stop: &Shutdown) {
        let (Some(selector), Some(cgroups)) = (&self.settings.runtime_selector, &self.cgroups)
        else {
            return;
        };
        let runtime = Runtime::new(self.channel.clone());
        tokio::select! {
            never = selector.run_trials(&runtime, cgroups.kubepods()) => match never {},
            () = async { stop.wait().await; trial::ended().await } => {}
        }
    }

    /// Reports a failing component until a sandbox has started. Another pause image than ours would have to be pulled.
    async fn try_sandboxes(&self, stop: &Shutdown) {
        const PART: &str = "sandbox";
        const RETRY: Backoff = Backoff::new(Duration::from_secs(2), Duration::from_secs(60));

        let Some(cgroups) = self
            .cgroups
            .as_ref()
            .filter(|_| self.settings.pause_confines_itself)
        else {
            return;
        };
        let parts = &self.context.host.parts;
        let runtime = Runtime::new(self.channel.clone());
        let selector = self.settings.runtime_selector.as_ref();
        for attempt in 0.. {
            let handler = match selector {
                Some(selector) => tokio::select! {
                    handler = selector.handler() => handler,
                    () = stop.wait() => return,
                },
                None => "",
            };
            let outcome = tokio::select! {
                outcome = try_sandbox(&runtime, cgroups.kubepods(), handler) => outcome,
                () = async { stop.wait().await; sleep(STOP_GRACE).await } => return,
            };
            match outcome {
                Ok(Ok(())) => {
                    if parts.reports().iter().any(|report| report.name == PART) {
                        parts.set_state(PART, Ok(()));
                        parts.forget(PART);
                    }
                    return;
                }
                Ok(Err(failure)) => {
                    parts.set_state(PART, Err(failure.to_string()));
                    if let Some(selector) = selector {
                        selector.recheck();
                    }
                }
                Err(error) => tracing::debug!(%error, "cannot try a sandbox yet"),
            }
            if timeout(RETRY.delay(attempt), stop.wait()).await.is_ok() {
                return;
            }
        }
    }

    fn server_state(&self, kubelet: &Kubelet) -> anyhow::Result<ServerState> {
        let (node, name) = (&self.context.host, &self.settings.node_name);
        let checker = node.kubelet_keys.client_ca.clone();
        let (parts, ingress) = (node.parts.clone(), Arc::clone(&node.ingress_metrics));
        let policy = node.network_policy.clone();
        Ok(ServerState {
            node_name: name.clone(),
            lookup: kubelet.lookup(),
            puller: Some(kubelet.puller()),
            runtime: Runtime::new(self.channel.clone()),
            images: Images::new(self.channel.clone()),
            watcher: node.watcher.clone(),
            access: KubeletAuth::new(name, self.client.clone(), checker),
            cgroups: self.cgroups.clone(),
            machine: MachineInfo::read(),
            data_dir: self.settings.agent_dir.clone(),
            config: serde_json::json!({}),
            metrics: vec![
                Arc::new(move |text| parts::render_metrics(&parts, text)),
                Arc::new(move |text| super::ingress::render_metrics(&ingress, text)),
                Arc::new(move |text| super::network_policy::render_metrics(&policy, text)),
                Arc::new(|text| sampan_dns::metrics::METRICS.render(text)),
            ],
            health: self.context.health.clone(),
        })
    }
}

fn listener(port: u16) -> anyhow::Result<TcpListener> {
    sampan_net::listen_dual_stack(port).with_context(|| {
        format!("cannot listen on port {port} (the kubelet's); is another kubelet running?")
    })
}
