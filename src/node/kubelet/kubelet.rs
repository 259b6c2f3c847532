//! Assembles the kubelet and starts its components in order.

use crate::cgroup::{Cgroups, resources};
use crate::context::Context;
use crate::dirs::Dirs;
use crate::eviction::{self, EvictionManager, Pressure};
use crate::fields::DownwardApiValues;
use crate::handlers::Handlers;
use crate::images::Puller;
use crate::images::volumes::ImageVolumes;
use crate::log_links::LogLinks;
use crate::lookup::Lookup;
use crate::machine::{Disk, MachineInfo};
use crate::manager::{Manager, ManagerInbox, ManagerMessage, PodViews};
use crate::node::{NodeLoop, status};
use crate::objects::ObjectCache;
use crate::plugins::csi::CsiManager;
use crate::plugins::devices::DeviceManager;
use crate::plugins::dra::DraManager;
use crate::plugins::pod_resources::PodResourcesServer;
use crate::plugins::{self, DEVICE_PLUGINS, PLUGINS, POD_RESOURCES, REGISTRY};
use crate::relist::RelistLoop;
use crate::resolv::{ClusterDnsConfig, HostResolvConf};
use crate::retained::{self, RetainedContainers};
use crate::runtime::images::Imported;
use crate::runtime::supervisor::RuntimeLiveness;
use crate::settings::Settings;
use crate::static_pods;
use crate::volumes::mount;
use jiff::Timestamp;
use k8s_openapi::api::core::v1::{Node, Pod, Service};
use sampan_client::{Client, Informers, ListParams, Lister, Recorder};
use sampan_cri::{Channel, Containerd, Images, Runtime};
use sampan_host::{Change, Journal};
use sampan_util::inotify::FileWatcher;
use sampan_util::watchdog::Watchdog;
use sampan_util::{Shutdown, task};
use std::fs::Permissions;
use std::io;
use std::os::unix::fs::{DirBuilderExt, PermissionsExt};
use std::path::{Path, PathBuf};
use std::sync::Arc;
use tokio::sync::{Notify, watch};

#[derive(Debug, thiserror::Error)]
pub enum Error {
    #[error("cannot {action} {}", path.display())]
    File {
        action: &'static str,
        path: PathBuf,
        #[source]
        source: io::Error,
    },
    #[error("cannot write the host journal")]
    Journal(#[source] sampan_host::Error),
    #[error("cannot set up the probe client")]
    Client(#[from] sampan_net::client::ClientError),
}

impl Error {
    fn file(action: &'static str, path: &Path) -> impl FnOnce(io::Error) -> Self + use<> {
        let path = path.to_owned();
        move |source| Self::File {
            action,
            path,
            source,
        }
    }
}

/// The kubelet's dependencies.
pub struct KubeletDeps {
    /// Acts as `system:node:NAME`.
    pub client: Client,
    /// Informers of the same identity.
    pub informers: Informers,
    pub channel: Channel,
    /// Whether the runtime's process is up.
    pub runtime_up: watch::Receiver<RuntimeLiveness>,
    /// `None` leaves pods where the runtime puts them: for machines without cgroups.
    pub cgroups: Option<Cgroups>,
    pub journal: Option<Journal>,
    /// Triggers a node status update, for example when the pod network becomes ready.
    pub nudge: Arc<Notify>,
    pub watcher: FileWatcher,
    /// The images imported from archives.
    pub imported: watch::Receiver<Imported>,
    pub sharing: Option<crate::images::sharing::Sharing>,
    /// Observes the sync loop, for `/healthz`.
    pub watchdog: Watchdog,
    /// Turns true when the machine shuts down; dropped once the Pods have stopped.
    pub host_shutdown: Option<watch::Receiver<bool>>,
    pub token_key: crate::volumes::token::TokenKey,
    pub lease_interval: crate::node::LeaseInterval,
    pub update_hook: Option<crate::updates::UpdateHook>,
}

/// A kubelet that is ready to run.
pub struct Kubelet {
    settings: Arc<Settings>,
    parts: KubeletDeps,
    machine: MachineInfo,
    recorder: Recorder,
    puller: Puller,
    views: Arc<PodViews>,
    pressure: watch::Sender<Pressure>,
}

impl Kubelet {
    /// Must be called within a tokio runtime.
    pub fn new(settings: Settings, parts: KubeletDeps) -> Self {
        // A crash loop repeats these for as long as it lasts.
        let spared: &[&str] = if settings.is_metered() {
            &["BackOff", "Created", "Pulled", "Started"]
        } else {
            &[]
        };
        let recorder =
            Recorder::sparing(parts.client.clone(), "kubelet", &settings.node_name, spared);
        let settings = Arc::new(settings);
        Self {
            puller: Puller::new(
                parts.channel.clone(),
                parts.client.clone(),
                recorder.clone(),
                &settings,
                parts.sharing.clone(),
                parts.imported.clone(),
            ),
            pressure: watch::Sender::new(eviction::initial_pressure(&settings)),
            settings,
            parts,
            machine: MachineInfo::read(),
            recorder,
            views: Arc::default(),
        }
    }

    pub fn puller(&self) -> Puller {
        self.puller.clone()
    }

    /// For the server on 10250.
    pub fn lookup(&self) -> Arc<dyn Lookup> {
        Arc::clone(&self.views) as Arc<dyn Lookup>
    }

    /// Runs until shutdown; containers keep running.
    pub async fn run(mut self, shutdown: Shutdown) -> Result<(), Error> {
        let dirs = self.prepare_host()?;
        let (network, network_state) = watch::channel(Err(
            "container runtime status check may not have completed yet".to_owned(),
        ));
        let context = self.context(dirs, network_state, &shutdown)?;
        let node = task::spawn(
            "node",
            self.node_loop(&context, network).run(shutdown.clone()),
        );
        task::spawn(
            "device-plugins",
            Arc::clone(&context.devices).run(shutdown.clone()),
        );
        let drivers = plugins::registration::run(
            Arc::clone(&context),
            self.parts.watcher.clone(),
            shutdown.clone(),
        );
        task::spawn("plugin-registration", drivers);
        let unstaging = Arc::clone(&context.csi).unstage_released(shutdown.clone());
        task::spawn("csi-unstaging", unstaging);
        let resources = PodResourcesServer {
            context: Arc::clone(&context),
            views: Arc::clone(&self.views),
        };
        task::spawn("pod-resources", resources.run(shutdown.clone()));
        self.run_pods(context, shutdown).await;
        // The node loop ends on the same shutdown signal.
        let _ended = node.await;
        Ok(())
    }

    /// Creates the directories, mounts and cgroups that pods need.
    fn prepare_host(&self) -> Result<Dirs, Error> {
        let dirs = Dirs::new(&self.settings.agent_dir);
        for path in [&dirs.pods, &dirs.logs, &dirs.log_links, &dirs.seccomp] {
            std::fs::create_dir_all(path).map_err(Error::file("create", path))?;
        }
        // Secret volumes are mounted below, some of them world-readable.
        let is_private = std::fs::set_permissions(&dirs.pods, Permissions::from_mode(0o750));
        is_private.map_err(Error::file("set the mode of", &dirs.pods))?;
        self.share(&dirs.pods)?;
        self.prepare_plugins(&dirs)?;
        if let Some(links) = self.log_links(&dirs) {
            links.expose(self.parts.journal.as_ref());
        }
        if let Some(cgroups) = &self.parts.cgroups
            && let Err(error) = cgroups.prepare_node(&resources::of_node(
                self.machine.cpus,
                self.machine.memory_bytes,
                &self.settings.reserved,
            ))
        {
            tracing::warn!(%error, "failed to set the limits of the pods' root cgroup");
        }
        Ok(dirs)
    }

    /// Makes mounts below a directory propagate between the node and containers.
    fn share(&self, path: &Path) -> Result<(), Error> {
        let is_new =
            mount::ensure_shared(path).map_err(Error::file("make a shared mount of", path))?;
        // A moved data directory takes its mount along, but the journal still has the old path.
        let is_moved = |journal: &Journal| {
            let shown = self.settings.pod_logs_dir.as_ref();
            journal.entries().iter().any(|entry| match &entry.change {
                Change::Mount { target } => {
                    target != path
                        && Some(target) != shown
                        && target.file_name() == path.file_name()
                }
                _ => false,
            }) && mount::is_mount_point(path).unwrap_or(false)
        };
        if let Some(journal) = self
            .parts
            .journal
            .as_ref()
            .filter(|journal| is_new || is_moved(journal))
        {
            let target = path.to_owned();
            journal
                .record(Change::Mount { target })
                .map_err(Error::Journal)?;
        }
        Ok(())
    }

    /// Creates the plugin directories, root-only: access to their sockets allows mounting anything
    /// into a container.
    fn prepare_plugins(&self, dirs: &Dirs) -> Result<(), Error> {
        for path in
            [PLUGINS, REGISTRY, DEVICE_PLUGINS, POD_RESOURCES].map(|name| dirs.root.join(name))
        {
            let created = std::fs::DirBuilder::new()
                .recursive(true)
                .mode(0o750)
                .create(&path);
            created.map_err(Error::file("create", &path))?;
        }
        // Drivers stage volumes there from their containers.
        self.share(&dirs.root.join(PLUGINS))
    }

    fn log_links(&self, dirs: &Dirs) -> Option<LogLinks> {
        let shown = self.settings.pod_logs_dir.as_ref();
        shown.map(|shown| LogLinks::new(dirs, shown))
    }

    /// Watches this node's Node object.
    fn node_lister(&self) -> Lister<Node> {
        let itself = ListParams::fields(format!("metadata.name={}", self.settings.node_name));
        self.parts.informers.lister_with(None, itself)
    }

    /// Watches the Pods of this node.
    fn pod_lister(&self) -> Lister<Pod> {
        let on_node = ListParams::fields(format!("spec.nodeName={}", self.settings.node_name));
        self.parts.informers.lister_with(None, on_node)
    }

    fn node_loop(&self, context: &Context, network: watch::Sender<Result<(), String>>) -> NodeLoop {
        let channel = &self.parts.channel;
        NodeLoop {
            settings: Arc::clone(&self.settings),
            client: self.parts.client.clone(),
            recorder: self.recorder.clone(),
            runtime: Runtime::new(channel.clone()),
            images: Images::new(channel.clone()),
            machine: self.machine.clone(),
            node: self.node_lister(),
            data_dir: self.settings.agent_dir.clone(),
            plugins: Box::new({
                let (devices, csi) = (Arc::clone(&context.devices), Arc::clone(&context.csi));
                move || status::PluginStatus {
                    devices: devices.counts(),
                    volumes_in_use: csi.in_use(),
                }
            }),
            nudge: Arc::clone(&self.parts.nudge),
            up: self.parts.runtime_up.clone(),
            pressure: self.pressure.subscribe(),
            lease_interval: Arc::clone(&self.parts.lease_interval),
            network,
        }
    }

    fn names(&self) -> ClusterDnsConfig {
        let dns = self.settings.cluster_dns.iter();
        ClusterDnsConfig {
            cluster_dns: dns.map(ToString::to_string).collect(),
            cluster_domain: self.settings.cluster_domain.clone(),
        }
    }

    fn downward_api(&self) -> DownwardApiValues {
        let disk = Disk::read(&self.settings.agent_dir).unwrap_or_default();
        let ips = self.settings.node_ips.iter();
        DownwardApiValues {
            host_ips: ips.map(ToString::to_string).collect(),
            pod_ips: Vec::new(),
            allocatable: status::allocatable(&self.settings, &self.machine, &disk),
        }
    }

    pub(crate) fn context(
        &self,
        dirs: Dirs,
        network: watch::Receiver<Result<(), String>>,
        shutdown: &Shutdown,
    ) -> Result<Arc<Context>, Error> {
        let client = self.parts.client.clone();
        let runtime = Runtime::new(self.parts.channel.clone());
        let puller = self.puller();
        let root = plugins::public_root(
            &dirs,
            self.settings.root_dir.as_deref(),
            self.parts.journal.as_ref(),
        );
        let (name, nudge) = (&self.settings.node_name, &self.parts.nudge);
        Ok(Arc::new(Context {
            csi: CsiManager::new(
                &dirs,
                root,
                name,
                client.clone(),
                self.recorder.clone(),
                Arc::clone(nudge),
            ),
            devices: DeviceManager::new(&dirs, Arc::clone(nudge)),
            dra: DraManager::new(name, client.clone(), self.recorder.clone(), runtime.clone()),
            watcher: self.parts.watcher.clone(),
            shim_groups: crate::shim_groups::ShimGroups::new(&self.settings),
            start_limit: crate::start_limit::StartLimit::new(sampan_host::memory::available_bytes),
            update_hook: self.parts.update_hook.clone(),
            began_at: Timestamp::now(),
            settings: Arc::clone(&self.settings),
            node_name: self.settings.node_name.clone(),
            recorder: self.recorder.clone(),
            image_volumes: ImageVolumes {
                containerd: Containerd::new(self.parts.channel.clone()),
                images: Images::new(self.parts.channel.clone()),
                puller: puller.clone(),
            },
            retained: RetainedContainers::new(
                &dirs.root,
                self.pod_lister(),
                Arc::clone(&self.views),
            ),
            puller,
            channel: self.parts.channel.clone(),
            handlers: Handlers::new(runtime.clone())?,
            objects: ObjectCache::new(client.clone(), shutdown.clone()),
            node: self.node_lister(),
            services: self.parts.informers.lister::<Service>(),
            cgroups: self.parts.cgroups.clone(),
            names: self.names(),
            host_names: HostResolvConf::new(self.settings.resolv_conf.clone()),
            relister: Arc::clone(&self.views.relister),
            downward_api: self.downward_api(),
            token_key: self.parts.token_key.clone(),
            node_memory: i64::try_from(self.machine.memory_bytes).unwrap_or(i64::MAX),
            log_links: self.log_links(&dirs),
            pressure: self.pressure.subscribe(),
            client,
            runtime,
            dirs,
            network,
        }))
    }

    async fn run_pods(&mut self, context: Arc<Context>, shutdown: Shutdown) {
        let pods = self.pod_lister();
        let node = self.node_lister();
        let notes: Arc<ManagerInbox> = Arc::default();
        Manager::listen(&pods, &notes);
        let shown = self.follow_static_pods(&notes, &pods, &node, &shutdown);
        let watching = task::spawn("relist", {
            let shutdown = shutdown.clone();
            let watch = self.watch(&context, &notes);
            // The manager handles these once it knows all pods.
            notes.send(ManagerMessage::Runtime(Manager::find_leftovers(&context)));
            async move { watch.run(shutdown).await }
        });
        self.guard_resources(&context, &notes, &shutdown);
        let workers = shutdown.child();
        let manager = Manager::new(
            Arc::clone(&context),
            Arc::clone(&self.views),
            node,
            pods,
            notes,
            shown,
            workers.clone(),
        );
        let mut host_shutdown = self.parts.host_shutdown.take();
        let goes_down = async {
            host_shutdown
                .as_mut()?
                .wait_for(|down| *down)
                .await
                .ok()
                .map(drop)
        };
        tokio::select! {
            () = manager.run(&self.parts.watchdog) => {}
            Some(()) = goes_down => {
                workers.trigger();
                crate::host_shutdown::stop_pods(&context, self.views.all()).await;
            }
        }
        drop(host_shutdown);
        let _ended = watching.await;
    }

    /// Starts the loops that keep Pods from exhausting the node.
    fn guard_resources(
        &self,
        context: &Arc<Context>,
        notes: &Arc<ManagerInbox>,
        shutdown: &Shutdown,
    ) {
        let rotation = crate::log_rotation::run(
            Arc::clone(&self.settings),
            Arc::clone(&self.views),
            context.runtime.clone(),
            shutdown.clone(),
        );
        task::spawn("log-rotation", rotation);
        task::spawn("image-gc", self.puller().collect_garbage(shutdown.clone()));
        let retention = retained::collect::run(Arc::clone(context), shutdown.clone());
        task::spawn("retained-containers", retention);
        let limits = crate::storage_limits::StorageLimitMonitor {
            views: Arc::clone(&self.views),
            context: Arc::clone(context),
            notes: Arc::clone(notes),
        };
        task::spawn("storage-limits", limits.run(shutdown.clone()));
        let eviction = EvictionManager {
            context: Arc::clone(context),
            views: Arc::clone(&self.views),
            notes: Arc::clone(notes),
            images: self.puller(),
            pressure: self.pressure.clone(),
            nudge: Arc::clone(&self.parts.nudge),
        };
        task::spawn("eviction", eviction.run(shutdown.clone()));
        task::spawn(
            "token-clock",
            context.token_key.clone().follow_clock(shutdown.clone()),
        );
    }

    /// Watches the static pod directory. Returns the sender for the list of pods that need a mirror
    /// pod.
    fn follow_static_pods(
        &self,
        notes: &Arc<ManagerInbox>,
        pods: &Lister<Pod>,
        node: &Lister<Node>,
        shutdown: &Shutdown,
    ) -> watch::Sender<Option<Vec<Arc<Pod>>>> {
        let name = &self.settings.node_name;
        let follower = static_pods::ManifestWatcher {
            source: static_pods::ManifestSource::new(self.settings.static_pods.clone(), name),
            watcher: self.parts.watcher.clone(),
            recorder: self.recorder.clone(),
            notes: notes.clone(),
        };
        task::spawn("static-pods", follower.run(shutdown.clone()));
        let (shown, wanted) = watch::channel(None);
        let mirrors = static_pods::mirrors::Mirrors {
            client: self.parts.client.clone(),
            node_name: name.clone(),
            node: node.clone(),
            pods: pods.clone(),
            wanted,
        };
        task::spawn("mirror-pods", mirrors.run(shutdown.clone()));
        shown
    }

    fn watch(
        &self,
        context: &Context,
        notes: &Arc<ManagerInbox>,
    ) -> RelistLoop<impl Fn(Vec<crate::relist::RuntimePod>) + Send + Sync + use<>> {
        let notes = notes.clone();
        RelistLoop {
            runtime: context.runtime.clone(),
            containerd: Containerd::new(self.parts.channel.clone()),
            relister: Arc::clone(&context.relister),
            report: move |seen| notes.send(ManagerMessage::Runtime(seen)),
        }
    }
}
