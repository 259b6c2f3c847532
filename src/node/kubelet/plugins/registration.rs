//! Finds CSI and DRA drivers by their sockets in `plugins_registry`.

use super::csi::registration as csi;
use super::{PluginClient, REGISTRY, dra, sockets};
use crate::context::Context;
use sampan_util::inotify::FileWatcher;
use sampan_util::{Backoff, Shutdown};
use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;
use tokio_util::task::AbortOnDropHandle;

const SERVICE: &str = "pluginregistration.Registration";
pub(super) const TIMEOUT: Duration = Duration::from_secs(10);
const RETRY: Backoff = Backoff::new(Duration::from_millis(200), Duration::from_secs(60));

#[derive(Clone, PartialEq, prost::Message)]
struct PluginInfo {
    #[prost(string, tag = "1")]
    kind: String,
    #[prost(string, tag = "2")]
    name: String,
    #[prost(string, tag = "3")]
    endpoint: String,
    #[prost(string, repeated, tag = "4")]
    supported_versions: Vec<String>,
}

#[derive(Clone, PartialEq, prost::Message)]
struct RegistrationStatus {
    #[prost(bool, tag = "1")]
    plugin_registered: bool,
    #[prost(string, tag = "2")]
    error: String,
}

enum Plugin {
    Csi(csi::Driver),
    Dra {
        name: String,
        client: PluginClient,
        _health_stream: Option<AbortOnDropHandle<Option<()>>>,
    },
}

/// By socket; `None` for a plugin that was refused.
type Plugins = BTreeMap<(PathBuf, (u64, i64)), Option<Plugin>>;

pub async fn run(context: Arc<Context>, watcher: FileWatcher, shutdown: Shutdown) {
    let directory = context.dirs.root.join(REGISTRY);
    let watch = match watcher.watch(&directory) {
        Ok(watch) => watch,
        Err(error) => {
            return tracing::warn!(%error, "CSI and DRA drivers cannot register: failed to watch their directory");
        }
    };
    let (mut plugins, mut failures) = (Plugins::new(), 0);
    loop {
        let is_done = tokio::select! {
            is_done = sync(&context, &directory, &mut plugins) => is_done,
            () = shutdown.wait() => return,
        };
        tokio::select! {
            _ = watch.changed() => failures = 0,
            () = tokio::time::sleep(RETRY.delay(failures)), if !is_done => failures += 1,
            () = shutdown.wait() => return,
        }
    }
}

/// False if something has to be tried again.
async fn sync(context: &Context, directory: &Path, plugins: &mut Plugins) -> bool {
    let found = sockets(directory);
    plugins.retain(|socket, _| found.contains(socket));
    let mut is_done = true;
    for socket in found {
        if plugins.contains_key(&socket) {
            continue;
        }
        match register(context, &socket.0).await {
            Ok(plugin) => drop(plugins.insert(socket, plugin)),
            Err(problem) => {
                tracing::debug!(socket = %socket.0.display(), problem, "a plugin does not respond");
                is_done = false;
            }
        }
    }

    let (mut of_volumes, mut of_claims) = (Vec::new(), BTreeMap::new());
    for plugin in plugins.values().flatten() {
        match plugin {
            Plugin::Csi(driver) => of_volumes.push(driver),
            Plugin::Dra { name, client, .. } => {
                drop(of_claims.insert(name.clone(), client.clone()))
            }
        }
    }
    context.dra.set_drivers(of_claims);
    csi::set_drivers(&context.csi, of_volumes).await && is_done
}

async fn register(context: &Context, socket: &Path) -> Result<Option<Plugin>, String> {
    let registrar = PluginClient::new(socket, SERVICE, TIMEOUT);
    let info: PluginInfo = registrar.call("GetInfo", ()).await?;
    let endpoint = if info.endpoint.is_empty() {
        socket
    } else {
        info.endpoint.as_ref()
    };
    let (name, versions) = (info.name.clone(), &info.supported_versions);
    let plugin = match info.kind.as_str() {
        "CSIPlugin" => csi::Driver::connect(&name, endpoint, versions)
            .await?
            .map(Plugin::Csi),
        "DRAPlugin" => dra::connect(endpoint, versions).map(|client| Plugin::Dra {
            _health_stream: context.dra.health.follow(&name, endpoint, versions),
            name,
            client,
        }),
        _ => None,
    };

    let error = match plugin {
        Some(_) => "",
        None => "only drivers of CSI 1.x, and of DRA v1 or v1beta1, can register here",
    };
    tracing::info!(
        name = info.name,
        kind = info.kind,
        error,
        "a plugin has asked to register"
    );
    let status = RegistrationStatus {
        plugin_registered: plugin.is_some(),
        error: error.to_owned(),
    };
    registrar
        .call::<()>("NotifyRegistrationStatus", status)
        .await?;
    Ok(plugin)
}
