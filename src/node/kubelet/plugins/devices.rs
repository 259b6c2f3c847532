//! Device plugins: registration, the devices they list, and allocation. Upstream counterpart: `devicemanager`.
//!
//! Devices are allocated when a container starts, not when its Pod is admitted. After a boot the
//! container thus waits for its plugin, where upstream fails the Pod.

mod api;
mod assignments;

use super::{DEVICE_PLUGINS, PluginClient, unary_server};
use crate::dirs::{Dirs, PodDirs};
use crate::pod;
use crate::qos::amount;
use api::{
    AllocateResponse, ContainerAllocateResponse, DeviceIds, DevicePluginOptions, IdsByContainer,
};
use assignments::{Assignments, Candidates};
use k8s_openapi::api::core::v1::{Container, Pod};
use prost::Message as _;
use sampan_cri::runtime::v1::{ContainerConfig, KeyValue, Mount};
use sampan_pki::files;
use sampan_util::{Shutdown, task};
use std::collections::{BTreeMap, BTreeSet};
use std::path::PathBuf;
use std::sync::Arc;
use std::time::{Duration, Instant};

use parking_lot::{Mutex, MutexGuard};
use tokio::net::UnixListener;
use tokio::sync::Notify;

const TIMEOUT: Duration = Duration::from_secs(30);
/// How long the devices of a plugin that is gone still count as capacity, as upstream.
const LOST_PLUGIN_GRACE: Duration = Duration::from_secs(300);
/// The resources that plugins have registered, so that after a restart no container starts without its devices.
const RESOURCES_FILE: &str = "device-resources.json";

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct DeviceCount {
    pub all: usize,
    pub healthy: usize,
}

#[derive(Clone, Default)]
struct Resource {
    /// `None` while the plugin is disconnected.
    plugin: Option<(PluginClient, DevicePluginOptions)>,
    count: usize,
    healthy: BTreeSet<String>,
    /// Ends the watch of a plugin that another replaces.
    watch: Option<Shutdown>,
    /// When the plugin disconnected, until it lists devices again.
    lost_at: Option<Instant>,
}

impl Resource {
    fn disconnect(&mut self, now: Instant) {
        self.plugin = None;
        self.healthy.clear();
        self.lost_at.get_or_insert(now);
    }

    fn count_at(&self, now: Instant) -> DeviceCount {
        let is_gone = self
            .lost_at
            .is_some_and(|at| now.duration_since(at) >= LOST_PLUGIN_GRACE);
        DeviceCount {
            all: if is_gone { 0 } else { self.count },
            healthy: self.healthy.len(),
        }
    }
}

pub struct DeviceManager {
    root: PathBuf,
    resources: Mutex<BTreeMap<String, Resource>>,
    assignments: tokio::sync::Mutex<Assignments>,
    /// Triggers an immediate node status update.
    nudge: Arc<Notify>,
}

/// The service `Registration`, which has one method.
#[derive(Clone)]
struct Registrar {
    manager: Arc<DeviceManager>,
    shutdown: Shutdown,
}

impl unary_server::Handler for Registrar {
    async fn handle(&self, _: &str, request: &[u8]) -> Result<Vec<u8>, tonic::Status> {
        let registered = self.manager.register(request, &self.shutdown);
        registered
            .map(|()| Vec::new())
            .map_err(tonic::Status::invalid_argument)
    }
}

impl DeviceManager {
    pub fn new(dirs: &Dirs, nudge: Arc<Notify>) -> Arc<Self> {
        let stored = std::fs::read(dirs.root.join(RESOURCES_FILE)).unwrap_or_default();
        let names: Vec<String> = serde_json::from_slice(&stored).unwrap_or_default();
        Arc::new(Self {
            root: dirs.root.clone(),
            resources: Mutex::new(
                names
                    .into_iter()
                    .map(|name| (name, Resource::default()))
                    .collect(),
            ),
            assignments: Assignments::load(&dirs.pods).into(),
            nudge,
        })
    }

    fn resources(&self) -> MutexGuard<'_, BTreeMap<String, Resource>> {
        self.resources.lock()
    }

    pub fn counts(&self) -> BTreeMap<String, DeviceCount> {
        let now = Instant::now();
        self.resources()
            .iter()
            .map(|(name, resource)| (name.clone(), resource.count_at(now)))
            .collect()
    }

    /// The IDs of the healthy devices, by resource.
    pub(super) fn allocatable(&self) -> BTreeMap<String, Vec<String>> {
        let ids = |resource: &Resource| resource.healthy.iter().cloned().collect();
        self.resources()
            .iter()
            .map(|(name, resource)| (name.clone(), ids(resource)))
            .collect()
    }

    /// The IDs of a container's devices, by resource.
    pub(super) async fn assigned(
        &self,
        uid: &str,
        container: &str,
    ) -> BTreeMap<String, Vec<String>> {
        self.assignments.lock().await.of(uid, container)
    }

    /// Accepts registrations until shutdown.
    pub async fn run(self: Arc<Self>, shutdown: Shutdown) {
        let directory = self.root.join(DEVICE_PLUGINS);
        // Plugins register again when their socket disappears or ours is new.
        for (socket, _) in super::sockets(&directory) {
            let _gone = std::fs::remove_file(socket);
        }
        let listener = match UnixListener::bind(directory.join("kubelet.sock")) {
            Ok(listener) => listener,
            Err(error) => {
                return tracing::warn!(%error, "device plugins cannot register: failed to create their socket");
            }
        };
        let registrar = Registrar {
            manager: self,
            shutdown: shutdown.clone(),
        };
        unary_server::serve(listener, registrar, shutdown).await;
    }

    fn register(self: &Arc<Self>, request: &[u8], shutdown: &Shutdown) -> Result<(), String> {
        let request = api::RegisterRequest::decode(request).map_err(|error| error.to_string())?;
        let name = request.resource_name;
        if request.version != "v1beta1" {
            return Err(format!(
                "API version {} is not supported; use v1beta1",
                request.version
            ));
        }
        if !sampan_api::is_extended_resource(&name) || request.endpoint.contains('/') {
            return Err(format!(
                "the resource name {name} or its endpoint is invalid"
            ));
        }
        let (stop, mut resources) = (shutdown.child(), self.resources());
        match resources
            .entry(name.clone())
            .or_default()
            .watch
            .replace(stop.clone())
        {
            Some(earlier) => earlier.trigger(),
            None => {
                let names =
                    serde_json::to_vec(&resources.keys().collect::<Vec<_>>()).unwrap_or_default();
                if let Err(error) =
                    files::write_atomic(&self.root.join(RESOURCES_FILE), &names, files::PRIVATE)
                {
                    tracing::warn!(%error, "failed to record the resources of device plugins");
                }
            }
        }
        tracing::info!(resource = name, "a device plugin has registered");
        let client = PluginClient::new(
            &self.root.join(DEVICE_PLUGINS).join(request.endpoint),
            api::SERVICE,
            TIMEOUT,
        );
        let this = Arc::clone(self);
        task::spawn("device-plugin", async move {
            tokio::select! {
                biased;
                () = stop.wait() => {}
                Err(problem) = this.follow(&name, client) => {
                    tracing::warn!(resource = name, problem, "lost a device plugin; its devices are unavailable");
                    this.update(&name, |resource| resource.disconnect(Instant::now()));
                }
            }
        });
        Ok(())
    }

    fn update(&self, name: &str, change: impl FnOnce(&mut Resource)) {
        change(self.resources().entry(name.to_owned()).or_default());
        self.nudge.notify_one();
    }

    async fn follow(
        &self,
        name: &str,
        client: PluginClient,
    ) -> Result<std::convert::Infallible, String> {
        // Some plugins register before they listen.
        let mut attempts = 0..20;
        let options: DevicePluginOptions = loop {
            match client.call("GetDevicePluginOptions", ()).await {
                Err(_) if attempts.next().is_some() => {
                    tokio::time::sleep(Duration::from_millis(500)).await
                }
                options => break options?,
            }
        };
        let failed = |status: tonic::Status| status.message().to_owned();
        let mut lists = client
            .stream::<api::ListAndWatchResponse>("ListAndWatch", ())
            .await
            .map_err(failed)?;
        while let Some(list) = lists.message().await.map_err(failed)? {
            self.update(name, |resource| {
                resource.plugin = Some((client.clone(), options.clone()));
                resource.lost_at = None;
                resource.count = list.devices.len();
                let healthy = list
                    .devices
                    .into_iter()
                    .filter(|device| device.health == "Healthy");
                resource.healthy = healthy.map(|device| device.id).collect();
            });
        }
        Err("it closed the list of devices".to_owned())
    }

    /// Allocates the devices that a container requests and adds them to its configuration.
    pub async fn allocate(
        &self,
        pod: &Pod,
        dirs: &PodDirs,
        container: &Container,
        config: &mut ContainerConfig,
    ) -> Result<(), String> {
        let limits = container.resources.as_ref().and_then(|r| r.limits.as_ref());
        for name in limits.into_iter().flat_map(BTreeMap::keys) {
            if super::dra::extended::is_backed(pod, name) {
                continue;
            }
            let wanted = usize::try_from(amount(limits, name).value()).unwrap_or(0);
            // Extended resources without a plugin are only counted.
            let Some(resource) = self.resources().get(name).filter(|_| wanted > 0).cloned() else {
                continue;
            };
            let failed = |problem: String| format!("cannot allocate {name}: {problem}");
            let (client, options) = resource
                .plugin
                .ok_or_else(|| failed("its device plugin is not running".to_owned()))?;
            let mut assignments = self.assignments.lock().await;
            assignments
                .complete(&dirs.root.with_file_name(""), pod::uid(pod))
                .map_err(|error| failed(format!("{error}; delete the Pod with that UID")))?;
            let candidates = assignments.candidates(pod, &container.name, name, &resource.healthy);
            let ids = choose(&client, &options, candidates, wanted)
                .await
                .map_err(failed)?;
            assignments.assign(pod::uid(pod), &container.name, name, ids.clone());
            assignments
                .save(pod::uid(pod), dirs)
                .map_err(|error| failed(sampan_util::chain(&error)))?;
            drop(assignments);
            let containers = vec![DeviceIds { ids: ids.clone() }];
            let response: AllocateResponse = client
                .call("Allocate", IdsByContainer { containers })
                .await
                .map_err(failed)?;
            let response = response.containers.into_iter().next();
            inject(
                response.ok_or_else(|| failed("the plugin's response is empty".to_owned()))?,
                config,
            );
            if options.pre_start_required {
                client
                    .call::<()>("PreStartContainer", DeviceIds { ids })
                    .await
                    .map_err(failed)?;
            }
        }
        Ok(())
    }

    pub async fn release(&self, uid: &str, dirs: &PodDirs) {
        self.assignments.lock().await.release(uid, dirs);
    }
}

async fn choose(
    client: &PluginClient,
    options: &DevicePluginOptions,
    candidates: Candidates,
    wanted: usize,
) -> Result<Vec<String>, String> {
    let Candidates {
        reused: mut ids,
        mut free,
    } = candidates;
    if ids.len() + free.len() < wanted {
        return Err(format!(
            "requested number of devices unavailable: requested {wanted}, available {}",
            ids.len() + free.len()
        ));
    }
    if ids.len() < wanted && options.get_preferred_allocation_available {
        let containers = vec![api::ContainerPreferredAllocationRequest {
            available: [ids.as_slice(), &free].concat(),
            must_include: ids.clone(),
            size: i32::try_from(wanted).unwrap_or(i32::MAX),
        }];
        let preferred: IdsByContainer = client
            .call(
                "GetPreferredAllocation",
                api::PreferredAllocationRequest { containers },
            )
            .await?;
        free.sort_by_key(|id| {
            !preferred
                .containers
                .iter()
                .any(|container| container.ids.contains(id))
        });
    }
    ids.extend(free);
    ids.truncate(wanted);
    Ok(ids)
}

/// The container's own variables and annotations win.
fn inject(response: ContainerAllocateResponse, config: &mut ContainerConfig) {
    for (key, value) in response.envs {
        if config.envs.iter().all(|own| own.key != key) {
            config.envs.push(KeyValue {
                key,
                value: value.into_bytes().into(),
            });
        }
    }
    for (key, value) in response.annotations {
        config.annotations.entry(key).or_insert(value);
    }
    config
        .mounts
        .extend(response.mounts.into_iter().map(|mount| Mount {
            container_path: mount.container_path,
            host_path: mount.host_path,
            readonly: mount.read_only,
            ..Mount::default()
        }));
    config.devices.extend(response.devices);
    config.cdi_devices.extend(response.cdi_devices);
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_capacity_of_a_lost_plugin_goes_after_five_minutes() {
        let mut resource = Resource {
            count: 3,
            healthy: ["a".to_owned()].into(),
            ..Resource::default()
        };
        let start = Instant::now();
        let after = |seconds| start + Duration::from_secs(seconds);
        let count = |all, healthy| DeviceCount { all, healthy };
        assert_eq!(resource.count_at(after(999)), count(3, 1));

        resource.disconnect(start);
        // A plugin that registers and fails before it lists devices does not extend the time.
        resource.disconnect(after(200));
        assert_eq!(resource.count_at(after(299)), count(3, 0));
        assert_eq!(resource.count_at(after(300)), count(0, 0));
    }
}
