//! The container runtime: our own containerd child, or a connection to an external one.
//!
//! containerd has a supervisor of its own and keeps running when the node's other components are restarted, so this entry
//! only starts it once and forwards its state.

use std::os::unix::fs::MetadataExt as _;
use std::path::Path;
use std::time::Duration;

use anyhow::Context as _;
use k8s_openapi::api::node::v1::RuntimeClass;
use sampan_client::Client;
use sampan_config::Settings;
use sampan_config::settings::{DefaultRuntime, FlannelBackend};
use sampan_cri::runtime::v1::{StatusRequest, StatusResponse};
use sampan_host::{Change, Journal};
use sampan_kubelet::runtime::binaries::OTHER_RUNTIMES;
use sampan_kubelet::runtime::selection::OciRuntime;
use sampan_kubelet::runtime::supervisor::{self, RuntimeHandle, RuntimeSettings};
use sampan_uninstall::cni_results as results;
use sampan_util::{Backoff, disk};
use tokio::sync::{Mutex, MutexGuard, SetOnce};

use super::{Component, Context, Disable, Identity, Instance, Role};
use crate::agent::NodeHost;

const RETRY: Backoff = Backoff::new(Duration::from_secs(1), Duration::from_secs(30));
/// CRI has no status events: the poll intervals for an external runtime, while it is not ready and once it is.
const STATUS_INTERVALS: [Duration; 2] = [Duration::from_secs(3), Duration::from_secs(30)];
const CNI_BIN: &str = "/opt/cni/bin";
const CNI_CONF: &str = "/etc/cni/net.d";
/// Created by the first containerd or shim on a machine, wherever its own state is; later ones use them too.
const SHARED_DIRECTORIES: [&str; 4] = [
    "/run/containerd",
    "/run/containerd/s",
    "/var/lib/cni",
    results::CACHE_DIR,
];

pub(super) const COMPONENT: Component = Component {
    name: "containerd",
    role: Role::EveryNode(|context| Box::pin(start(context))),
    identity: Identity::None,
    disable: Disable::Never,
    bootstrap: Some(|client, _| Box::pin(create_runtime_classes(client))),
    health: None,
};

/// On every cluster: the server does not know what its agents have installed.
async fn create_runtime_classes(client: &Client) -> anyhow::Result<()> {
    for (handler, _) in OTHER_RUNTIMES {
        let mut class = RuntimeClass {
            handler: handler.to_owned(),
            ..RuntimeClass::default()
        };
        class.metadata.name = Some(handler.to_owned());
        match client.create(&class).await {
            Err(error) if !error.is_already_exists() => {
                return Err(error).context("cannot create a RuntimeClass");
            }
            _ => {}
        }
    }
    Ok(())
}

/// The runtime of this process, once it has started.
#[derive(Default)]
pub(crate) struct SharedRuntime(SetOnce<Mutex<RuntimeHandle>>);

impl SharedRuntime {
    pub(super) async fn started(&self) -> MutexGuard<'_, RuntimeHandle> {
        self.0.wait().await.lock().await
    }

    /// Waits for our containerd to exit after shutdown.
    pub(crate) async fn ended(&self) {
        if let Some(runtime) = self.0.get() {
            runtime.lock().await.ended().await;
        }
    }
}

async fn start(context: Context<NodeHost>) -> anyhow::Result<Option<Instance>> {
    let node = &context.host;
    if node.runtime.0.initialized() {
        return Ok(None);
    }
    let runtime = tokio::select! {
        runtime = start_with_retries(node) => runtime?,
        () = node.process_shutdown.wait() => return Ok(None),
    };
    match node.settings.container_runtime_endpoint {
        Some(_) => watch_external(node, &runtime),
        None => forward_state(node, &runtime),
    }
    let shared = node.runtime.0.set(Mutex::new(runtime));
    anyhow::ensure!(shared.is_ok(), "the container runtime was started twice");
    Ok(None)
}

pub(super) fn settings(settings: &Settings) -> RuntimeSettings {
    let agent_dir = settings.agent_dir();
    let paths = sampan_network::Paths::new(&agent_dir);
    let mut runtime = RuntimeSettings::new(agent_dir, paths.cni_bin, paths.cni_conf);
    runtime.endpoint = settings.container_runtime_endpoint.clone();
    runtime.pause_image = settings.pause_image.clone();
    runtime.registries = Some(settings.private_registry.clone());
    runtime.snapshotter = settings.snapshotter.clone();
    runtime.default_runtime = settings.default_runtime.map(|requested| match requested {
        DefaultRuntime::Crun => OciRuntime::Crun,
        DefaultRuntime::Runc => OciRuntime::Runc,
    });
    runtime.mirrors_only = settings.disable_default_registry_endpoint;
    runtime.debug = settings.debug;
    runtime
}

/// A runtime that does not start is reported like any failed component: the API server beside it keeps running, since that
/// is where users look for the reason.
async fn start_with_retries(node: &NodeHost) -> anyhow::Result<RuntimeHandle> {
    // containerd reads the CNI directories when it starts.
    let paths = sampan_network::Paths::new(&node.settings.agent_dir());
    for directory in [&paths.cni_bin, &paths.cni_conf] {
        std::fs::create_dir_all(directory)
            .with_context(|| format!("cannot create {}", directory.display()))?;
    }
    let mut failures = 0;
    loop {
        let error = match start_once(node).await {
            Ok(runtime) => return Ok(runtime),
            Err(error) => error,
        };
        let known = error.downcast_ref::<sampan_kubelet::runtime::Error>();
        if known.is_some_and(sampan_kubelet::runtime::Error::needs_operator) {
            return Err(error);
        }
        node.parts
            .set_state(COMPONENT.name, Err(format!("{error:#}")));
        tokio::time::sleep(RETRY.delay(failures)).await;
        failures += 1;
    }
}

/// Charts of CNI plugins install there. A configuration that a user has put into the data directory still wins.
fn uses_standard_cni_directories(node: &NodeHost) -> Result<bool, disk::Error> {
    let paths = sampan_network::Paths::new(&node.settings.agent_dir());
    Ok(
        node.cluster.flannel_backend.as_deref() == Some(FlannelBackend::None.name())
            && disk::list(&paths.cni_conf)?.is_none_or(|files| files.is_empty()),
    )
}

async fn start_once(node: &NodeHost) -> anyhow::Result<RuntimeHandle> {
    let mut settings = settings(&node.settings);
    if uses_standard_cni_directories(node)? {
        (settings.cni_bin, settings.cni_conf) = (CNI_BIN.into(), CNI_CONF.into());
        settings.has_standard_netns_dir = true;
    }
    if settings.endpoint.is_none() {
        record_directories(&node.journal, &settings.state_dir())?;
        protect_supervisor_lock(&settings.state_dir())?;
    }
    results::remove_torn(Path::new(results::CACHE_DIR));
    match supervisor::start(&settings, &node.watcher, &node.process_shutdown).await {
        // As Docker's packages configure it.
        Err(sampan_kubelet::runtime::Error::Connection(error)) if error.is_unimplemented() => {
            Err(error).context("the container runtime does not serve CRI v1; remove \"cri\" from disabled_plugins in its config.toml and restart it")
        }
        started => started.context("container runtime"),
    }
}

/// Gives the supervisor a new, private lock file. It waits for that lock, and would create a file that any account can hold.
fn protect_supervisor_lock(state: &Path) -> Result<(), disk::Error> {
    /// As the supervisor creates the directory.
    const SEARCHABLE: u32 = 0o711;

    let path = state.join("supervisor.lock");
    if disk::entry(&path)?.is_some_and(|file| file.mode() & 0o777 == disk::PRIVATE) {
        return Ok(());
    }
    disk::create_dir(state, SEARCHABLE)?;
    disk::write_volatile(&path, disk::PRIVATE, std::io::empty())
}

fn record_directories(journal: &Journal, state: &Path) -> anyhow::Result<()> {
    // An uninstall removes what is recorded, so an existing directory, or a link to one, must not be.
    let mut missing = Vec::new();
    for path in SHARED_DIRECTORIES.map(Path::new) {
        if disk::entry(path)?.is_none() {
            missing.push(path);
        }
    }
    let directories = missing.into_iter().chain(state.parent()).chain([state]);
    Ok(
        journal.record_all(directories.map(|path| Change::Directory {
            path: path.to_owned(),
            recursive: path == state,
        }))?,
    )
}

fn forward_state(node: &NodeHost, runtime: &RuntimeHandle) {
    let (mut up, parts) = (runtime.up(), node.parts.clone());
    let shutdown = node.process_shutdown.clone();
    drop(sampan_util::task::spawn("runtime-state", async move {
        loop {
            let state = up.borrow_and_update().clone();
            parts.set_state(COMPONENT.name, state);
            tokio::select! {
                changed = up.changed() => if changed.is_err() { return },
                () = shutdown.wait() => return,
            }
        }
    }));
}

/// An external runtime finds our CNI plugin only if it is configured to; otherwise the node stays NotReady.
fn watch_external(node: &NodeHost, runtime: &RuntimeHandle) {
    node.parts.set_state(COMPONENT.name, Ok(()));
    if !super::network::is_enabled(node) {
        return;
    }
    let (runtime, parts) = (runtime.runtime(), node.parts.clone());
    let paths = sampan_network::Paths::new(&node.settings.agent_dir());
    let (network, shutdown) = (node.network_health.clone(), node.process_shutdown.clone());
    let watch = async move {
        // Our configuration is written then; the first interval lets the runtime notice it.
        network.ready().await;
        let (mut reported, mut is_ready) = (Ok(()), false);
        loop {
            tokio::time::sleep(STATUS_INTERVALS[usize::from(is_ready)]).await;
            let Ok(status) = runtime.status(StatusRequest::default()).await else {
                continue;
            };
            let state = network_state(&status, &paths);
            is_ready = state.is_ok();
            if state != reported {
                reported.clone_from(&state);
                parts.set_state(COMPONENT.name, state);
            }
        }
    };
    drop(sampan_util::task::spawn("runtime-state", async move {
        tokio::select! {
            () = shutdown.wait() => {}
            () = watch => {}
        }
    }));
}

fn network_state(status: &StatusResponse, paths: &sampan_network::Paths) -> Result<(), String> {
    let mut conditions = status.status.iter().flat_map(|status| &status.conditions);
    if !conditions.any(|one| one.r#type == "NetworkReady" && !one.status) {
        return Ok(());
    }
    Err(format!(
        "the runtime of --container-runtime-endpoint does not find the pod network, so the node is not Ready: set its CNI \
         configuration directory to {} and its plugin directory to {} (containerd: conf_dir and bin_dir; CRI-O: network_dir \
         and plugin_dirs) and restart it, or set --flannel-backend=none and install a CNI plugin",
        paths.cni_conf.display(),
        paths.cni_bin.display()
    ))
}

#[cfg(test)]
mod tests {
    use sampan_cri::runtime::v1::{RuntimeCondition, RuntimeStatus};

    use super::*;

    #[test]
    fn a_runtime_without_a_network_is_told_our_directories() {
        let paths = sampan_network::Paths::new(Path::new("/d/agent"));
        let state = |status| {
            let conditions = vec![RuntimeCondition {
                r#type: "NetworkReady".to_owned(),
                status,
                ..RuntimeCondition::default()
            }];
            let response = StatusResponse {
                status: Some(RuntimeStatus { conditions }),
                ..StatusResponse::default()
            };
            network_state(&response, &paths)
        };
        assert_eq!(state(true), Ok(()));
        assert!(state(false).is_err_and(|text| text.matches("/d/agent/cni/").count() == 2));
    }
}
