//! State shared by all pod workers of a node.

use crate::cgroup::Cgroups;
use crate::dirs::Dirs;
use crate::eviction::Pressure;
use crate::fields::DownwardApiValues;
use crate::handlers::Handlers;
use crate::images::Puller;
use crate::images::volumes::ImageVolumes;
use crate::log_links::LogLinks;
use crate::objects::ObjectCache;
use crate::plugins::csi::CsiManager;
use crate::plugins::devices::DeviceManager;
use crate::plugins::dra::DraManager;
use crate::relist::Relister;
use crate::resolv::{ClusterDnsConfig, HostResolvConf};
use crate::retained::RetainedContainers;
use crate::runtime::{self, info, pause, selection};
use crate::settings::Settings;
use crate::shim_groups::ShimGroups;
use crate::start_limit::StartLimit;
use jiff::Timestamp;
use k8s_openapi::api::core::v1::{Node, Pod, Service};
use k8s_openapi::api::node::v1::RuntimeClass;
use sampan_client::{Client, Lister, Recorder};
use sampan_cri::import::Importer;
use sampan_cri::{Channel, Images, Runtime};
use sampan_util::inotify::FileWatcher;
use std::collections::HashMap;
use std::sync::Arc;
use tokio::sync::watch;

pub struct Context {
    /// When this kubelet started.
    pub began_at: Timestamp,
    pub settings: Arc<Settings>,
    pub node_name: String,
    /// Holds only this node.
    pub node: Lister<Node>,
    pub client: Client,
    pub recorder: Recorder,
    pub channel: Channel,
    pub runtime: Runtime,
    pub shim_groups: ShimGroups,
    pub start_limit: StartLimit,
    pub puller: Puller,
    pub update_hook: Option<crate::updates::UpdateHook>,
    pub image_volumes: ImageVolumes,
    pub retained: RetainedContainers,
    pub handlers: Handlers,
    pub csi: Arc<CsiManager>,
    pub devices: Arc<DeviceManager>,
    pub dra: DraManager,
    pub watcher: FileWatcher,
    pub objects: Arc<ObjectCache>,
    pub services: Lister<Service>,
    pub cgroups: Option<Cgroups>,
    pub dirs: Dirs,
    pub log_links: Option<LogLinks>,
    pub names: ClusterDnsConfig,
    /// The host's resolv.conf.
    pub host_names: HostResolvConf,
    pub relister: Arc<Relister>,
    /// Addresses and capacity of the node; pod addresses are filled in per pod.
    pub downward_api: DownwardApiValues,
    pub node_memory: i64,
    pub token_key: crate::volumes::token::TokenKey,
    pub pressure: watch::Receiver<Pressure>,
    /// Why the pod network cannot be used yet.
    pub network: watch::Receiver<Result<(), String>>,
}

impl Context {
    pub fn network_ready(&self) -> bool {
        self.network.borrow().is_ok()
    }

    /// Imports the built-in sandbox image again if it was removed; the runtime would try to pull it.
    pub async fn ensure_sandbox_image(&self) -> Result<(), runtime::Error> {
        // Set exactly when sandboxes run the built-in image.
        if !self.settings.pause_confines_itself {
            return Ok(());
        }
        let snapshotter = info::snapshotter(&Images::new(self.channel.clone())).await?;
        Ok(pause::ensure(&Importer::new(self.channel.clone(), &snapshotter)).await?)
    }

    /// The handler of the Pod's RuntimeClass; empty for the default one.
    pub async fn runtime_handler(&self, pod: &Pod) -> Result<String, String> {
        let class = crate::pod::spec(pod).runtime_class_name.as_deref();
        let Some(name) = class.filter(|c| !c.is_empty()) else {
            return Ok(String::new());
        };
        let class: RuntimeClass = self.client.get(None, name).await.map_err(|error| {
            format!("failed to get sandbox runtime: RuntimeClass {name:?}: {error}")
        })?;
        Ok(class.handler)
    }

    /// The handler for the new sandbox of a Pod without a RuntimeClass; empty for the runtime's own default.
    pub async fn default_handler(&self, pod: &Pod) -> &'static str {
        match &self.settings.runtime_selector {
            Some(selector) if !selection::needs_runc(pod) => selector.handler().await,
            _ => "",
        }
    }

    /// To be called when a sandbox or a container on crun has failed to start, with the runtime's message.
    pub fn report_crun_failure(&self, message: &str) {
        // Unlike the errors of the network or of an image, those of an OCI runtime come through its task.
        if let Some(selector) = &self.settings.runtime_selector
            && message.contains(" task")
        {
            selector.recheck();
        }
    }

    /// Extra cgroup v2 settings for each container.
    pub fn container_files(&self) -> HashMap<String, String> {
        let cgroups = self.cgroups.as_ref();
        cgroups.map(Cgroups::container_files).unwrap_or_default()
    }

    /// The downward API values for a pod with these IPs.
    pub fn downward_api_for(&self, pod_ips: &[String]) -> DownwardApiValues {
        DownwardApiValues {
            pod_ips: pod_ips.to_vec(),
            ..self.downward_api.clone()
        }
    }
}
