//! Finds CSI drivers by their sockets in `plugins_registry`, and publishes them in the CSINode and the Node.

use super::api::{self, NodeGetInfoResponse, PluginInfo, RegistrationStatus};
use super::{CALL_TIMEOUT, CsiManager};
use crate::plugins::{PluginClient, REGISTRY, sockets};
use k8s_openapi::api::core::v1::Node;
use k8s_openapi::api::storage::v1::CSINode;
use sampan_client::{Error, Patch};
use sampan_util::inotify::FileWatcher;
use sampan_util::{Backoff, Shutdown};
use serde_json::{Value, json};
use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

const TIMEOUT: Duration = Duration::from_secs(10);
const RETRY: Backoff = Backoff::new(Duration::from_millis(200), Duration::from_secs(60));

struct Driver {
    name: String,
    client: PluginClient,
    info: NodeGetInfoResponse,
}

/// By socket; `None` for a plugin that was refused.
type Plugins = BTreeMap<(PathBuf, (u64, i64)), Option<Driver>>;

pub async fn run(csi: Arc<CsiManager>, watcher: FileWatcher, shutdown: Shutdown) {
    let directory = csi.dirs.root.join(REGISTRY);
    let watch = match watcher.watch(&directory) {
        Ok(watch) => watch,
        Err(error) => {
            return tracing::warn!(%error, "CSI drivers cannot register: failed to watch their directory");
        }
    };
    let (mut plugins, mut failures) = (Plugins::new(), 0);
    loop {
        let is_done = tokio::select! {
            is_done = sync(&csi, &directory, &mut plugins) => is_done,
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
async fn sync(csi: &CsiManager, directory: &Path, plugins: &mut Plugins) -> bool {
    let found = sockets(directory);
    plugins.retain(|socket, _| found.contains(socket));
    let mut is_done = true;
    for socket in found {
        if plugins.contains_key(&socket) {
            continue;
        }
        match register(&socket.0).await {
            Ok(driver) => drop(plugins.insert(socket, driver)),
            Err(problem) => {
                tracing::debug!(socket = %socket.0.display(), problem, "a plugin does not respond");
                is_done = false;
            }
        }
    }
    let drivers: BTreeMap<&str, &Driver> = plugins
        .values()
        .flatten()
        .map(|driver| (&*driver.name, driver))
        .collect();
    csi.drivers.send_replace(
        drivers
            .values()
            .map(|driver| (driver.name.clone(), driver.client.clone()))
            .collect(),
    );
    match publish(csi, &drivers).await {
        Ok(()) => is_done,
        Err(error) => {
            if !drivers.is_empty() {
                tracing::warn!(%error, "failed to publish this node's CSI drivers");
            }
            false
        }
    }
}

async fn register(socket: &Path) -> Result<Option<Driver>, String> {
    let registrar = PluginClient::new(socket, api::REGISTRATION, TIMEOUT);
    let plugin: PluginInfo = registrar.call("GetInfo", ()).await?;
    let is_v1 = |version: &String| version.trim_start_matches('v').split('.').next() == Some("1");
    let mut driver = None;
    if plugin.kind == "CSIPlugin" && plugin.supported_versions.iter().any(is_v1) {
        let endpoint = if plugin.endpoint.is_empty() {
            socket
        } else {
            plugin.endpoint.as_ref()
        };
        let info = PluginClient::new(endpoint, api::NODE, TIMEOUT)
            .call("NodeGetInfo", ())
            .await;
        let info = info.inspect_err(|problem| {
            tracing::warn!(
                driver = plugin.name,
                endpoint = plugin.endpoint,
                problem,
                "cannot reach a CSI driver"
            )
        })?;
        let client = PluginClient::new(endpoint, api::NODE, CALL_TIMEOUT);
        driver = Some(Driver {
            name: plugin.name.clone(),
            client,
            info,
        });
    }
    let error = if driver.is_some() {
        ""
    } else {
        "only CSI 1.x drivers can register here"
    };
    tracing::info!(
        name = plugin.name,
        kind = plugin.kind,
        error,
        "a plugin has asked to register"
    );
    let status = RegistrationStatus {
        plugin_registered: driver.is_some(),
        error: error.to_owned(),
    };
    registrar
        .call::<()>("NotifyRegistrationStatus", status)
        .await?;
    Ok(driver)
}

fn topology(driver: &Driver) -> impl Iterator<Item = (&String, &String)> {
    driver
        .info
        .accessible_topology
        .iter()
        .flat_map(|topology| &topology.segments)
}

async fn publish(csi: &CsiManager, drivers: &BTreeMap<&str, &Driver>) -> Result<(), Error> {
    let (client, name) = (&csi.client, &csi.node_name);
    let exists = match client.get::<CSINode>(None, name).await {
        Ok(_) => true,
        Err(error) if error.is_not_found() => false,
        Err(error) => return Err(error),
    };
    if !exists && drivers.is_empty() {
        return Ok(());
    }
    let ids: BTreeMap<_, _> = drivers
        .iter()
        .map(|(name, driver)| (name, &driver.info.node_id))
        .collect();
    let labels: BTreeMap<_, _> = drivers
        .values()
        .flat_map(|driver| topology(driver))
        .collect();
    let metadata = json!({"metadata": {"labels": labels, "annotations": {
        "csi.volume.kubernetes.io/nodeid": json!(ids).to_string(),
        "volumes.kubernetes.io/controller-managed-attach-detach": "true",
    }}});
    let node: Node = client.patch(None, name, &Patch::Merge(metadata)).await?;
    let entry = |driver: &&Driver| {
        let keys: Vec<&String> = topology(driver).map(|(key, _)| key).collect();
        let max = i32::try_from(driver.info.max_volumes_per_node)
            .ok()
            .filter(|max| *max > 0);
        let allocatable = max.map(|count| json!({"count": count}));
        json!({"name": driver.name, "nodeID": driver.info.node_id, "topologyKeys": keys, "allocatable": allocatable})
    };
    let owner = json!({"apiVersion": "v1", "kind": "Node", "name": name, "uid": node.metadata.uid});
    let entries: Vec<Value> = drivers.values().map(entry).collect();
    let wanted = json!({"metadata": {"name": name, "ownerReferences": [owner]}, "spec": {"drivers": entries}});
    if exists {
        return client
            .patch::<CSINode>(None, name, &Patch::Merge(wanted))
            .await
            .map(drop);
    }
    let wanted: CSINode =
        serde_json::from_value(wanted).map_err(|error| Error::Malformed(error.to_string()))?;
    client.create(&wanted).await.map(drop)
}
