//! Provides the container runtime: supervises the managed containerd, or connects to an external
//! one.
//!
//! The managed containerd is a child in its own process group and is restarted with back-off. If
//! containers are running it outlives this process, and the next start replaces it; the shims and
//! their containers keep running.

use super::binaries;
use super::config::{ContainerdConfig, render_config};
use super::info;
use super::layers::DurableLayers;
use super::process::{self, Launch, Process};
use super::registries::Registries;
use super::selection::{self, OciRuntime, RuntimeSelector};
use super::shims::Shims;
use super::{Error, host, log, pause};
use crate::cgroup::Driver;
use crate::settings::CONTAINERD;
use sampan_cri::import::{Importer, oci};
use sampan_cri::runtime::v1::{ContainerState, ListContainersRequest, VersionRequest};
use sampan_cri::{Channel, Containerd, Images, Runtime};
use sampan_util::inotify::{FileWatch, FileWatcher};
use sampan_util::{Backoff, Shutdown, task};
use std::fs;
use std::os::unix::fs::DirBuilderExt;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::{Duration, Instant};
use tokio::sync::watch;
use tokio::task::JoinHandle;

const START_DEADLINE: Duration = Duration::from_secs(60);
const IDLE_CHECK_TIMEOUT: Duration = Duration::from_secs(2);
/// In the state directory; locked for as long as a sampan supervises the containerd there.
const SUPERVISOR_LOCK: &str = "supervisor.lock";
/// A run that lasted this long resets the back-off.
const STABLE: Duration = Duration::from_secs(60);

#[derive(Debug, Clone)]
pub struct RuntimeSettings {
    /// `<data-dir>/agent`.
    pub agent_dir: PathBuf,
    /// Where our CNI plugins and their configuration are, for our own containerd.
    pub cni_bin: PathBuf,
    pub cni_conf: PathBuf,
    /// Mounts Pods' network namespaces in `/var/run/netns`, where the agents of Cilium and Istio look for them.
    pub has_standard_netns_dir: bool,
    /// `--container-runtime-endpoint`: use this socket and start nothing.
    pub endpoint: Option<PathBuf>,
    /// `--pause-image`: pulled or imported instead of the built-in image.
    pub pause_image: Option<String>,
    /// The path of `registries.yaml`, which may not exist.
    pub registries: Option<PathBuf>,
    /// `--snapshotter`; `None` picks one that works on the data directory's file system.
    pub snapshotter: Option<String>,
    /// `--default-runtime`.
    pub default_runtime: Option<OciRuntime>,
    pub max_concurrent_downloads: u32,
    /// `--disable-default-registry-endpoint`.
    pub mirrors_only: bool,
    pub debug: bool,
}

impl RuntimeSettings {
    pub fn new(agent_dir: PathBuf, cni_bin: PathBuf, cni_conf: PathBuf) -> Self {
        Self {
            agent_dir,
            cni_bin,
            cni_conf,
            has_standard_netns_dir: false,
            endpoint: None,
            pause_image: None,
            registries: None,
            snapshotter: None,
            default_runtime: None,
            max_concurrent_downloads: 3,
            mirrors_only: false,
            debug: false,
        }
    }

    /// The directory for sockets, whose paths are too short to fit below any data directory.
    /// Cleared by a reboot.
    pub fn state_dir(&self) -> PathBuf {
        state_dir(&self.agent_dir)
    }

    pub fn images_dir(&self) -> PathBuf {
        self.agent_dir.join("images")
    }

    /// The persistent state of containerd and the image importer.
    pub fn containerd_dir(&self) -> PathBuf {
        self.agent_dir.join("containerd")
    }
}

pub(crate) fn state_dir(agent_dir: &Path) -> PathBuf {
    let digest = oci::digest(agent_dir.as_os_str().as_encoded_bytes());
    let hex = digest.trim_start_matches("sha256:");
    Path::new("/run/sampan").join(&hex[..12])
}

/// Whether the runtime's process is up; else why not.
pub type RuntimeLiveness = Result<(), String>;

/// A runtime that is ready. The channel survives restarts of the runtime.
#[derive(Debug)]
pub struct RuntimeHandle {
    pub channel: Channel,
    pub socket: PathBuf,
    /// What the runtime calls itself, such as `cri-o`.
    pub name: String,
    pub cgroup_driver: Driver,
    snapshotter: String,
    up: watch::Receiver<RuntimeLiveness>,
    /// What our containerd was configured with; empty for an external runtime.
    pub registries: Arc<Registries>,
    /// `None` for an external runtime.
    pub selector: Option<Arc<RuntimeSelector>>,
    supervision: Option<JoinHandle<()>>,
}

impl RuntimeHandle {
    pub fn runtime(&self) -> Runtime {
        Runtime::new(self.channel.clone())
    }

    pub fn images(&self) -> Images {
        Images::new(self.channel.clone())
    }

    pub fn containerd(&self) -> Containerd {
        Containerd::new(self.channel.clone())
    }

    pub fn importer(&self) -> Importer {
        Importer::new(self.channel.clone(), &self.snapshotter)
    }

    /// Whether our containerd is running; a runtime that is not ours counts as up.
    pub fn up(&self) -> watch::Receiver<RuntimeLiveness> {
        self.up.clone()
    }

    /// Returns when our containerd has ended after shutdown.
    pub async fn ended(&mut self) {
        if let Some(supervision) = self.supervision.take()
            && let Err(error) = supervision.await
        {
            tracing::error!(%error, "the containerd supervisor failed");
        }
    }
}

/// Starts or connects to the runtime. Returns once it responds and the built-in sandbox image, if
/// used, is imported.
pub async fn start(
    settings: &RuntimeSettings,
    watcher: &FileWatcher,
    shutdown: &Shutdown,
) -> Result<RuntimeHandle, Error> {
    match &settings.endpoint {
        Some(endpoint) => connect(endpoint).await,
        None => supervise(settings, watcher, shutdown).await,
    }
}

async fn connect(endpoint: &Path) -> Result<RuntimeHandle, Error> {
    let text = endpoint.to_string_lossy();
    let socket = PathBuf::from(text.strip_prefix("unix://").unwrap_or(&text));
    let channel = sampan_cri::connect(&socket).await?;
    let runtime = Runtime::new(channel.clone());
    let version = runtime.version(VersionRequest::default()).await?;
    let (_, up) = watch::channel(Ok(()));
    Ok(RuntimeHandle {
        name: version.runtime_name,
        cgroup_driver: info::cgroup_driver(&runtime).await?,
        snapshotter: info::snapshotter(&Images::new(channel.clone())).await?,
        channel,
        socket,
        up,
        supervision: None,
        registries: Arc::default(),
        selector: None,
    })
}

async fn supervise(
    settings: &RuntimeSettings,
    watcher: &FileWatcher,
    shutdown: &Shutdown,
) -> Result<RuntimeHandle, Error> {
    let plan = ContainerdLauncher::prepare(settings)?;
    let shims = Shims::new(&plan.state);
    let root = settings.containerd_dir().join("root");
    shims.prepare_for_restart(&root).await;
    process::end_leftover(&plan.launch.pid_file, &plan.launch.config, &plan.socket).await?;
    let watched = watcher.watch(&plan.state);
    let sockets = watched.map_err(|source| Error::Watch {
        path: plan.state.clone(),
        source,
    })?;
    let (mut process, channel) = plan.start(&sockets).await?;

    let handle = RuntimeHandle {
        channel: channel.clone(),
        socket: plan.socket.clone(),
        name: CONTAINERD.to_owned(),
        cgroup_driver: Driver::Cgroupfs,
        snapshotter: plan.snapshotter.clone(),
        up: watch::channel(Ok(())).1,
        supervision: None,
        registries: Arc::clone(&plan.registries),
        selector: Some(Arc::clone(&plan.selector)),
    };
    let layers = DurableLayers::new(
        handle.importer(),
        &settings.containerd_dir(),
        &plan.snapshotter,
    );
    let prepare_images = async {
        layers.recover(shims.has_bundles()).await;
        import_pause(settings, &handle).await
    };
    let imported = tokio::select! {
        imported = prepare_images => imported,
        // Ended already: there is nothing to stop.
        status = &mut process.exited => return Err(plan.ended(status)),
    };
    if let Err(error) = imported {
        process.stop().await;
        return Err(error);
    }
    let (tell, up) = watch::channel(Ok(()));
    let supervision = task::spawn_plain(supervise_loop(
        plan,
        process,
        sockets,
        layers,
        tell,
        shutdown.clone(),
    ));
    Ok(RuntimeHandle {
        up,
        supervision: Some(supervision),
        ..handle
    })
}

async fn import_pause(settings: &RuntimeSettings, handle: &RuntimeHandle) -> Result<(), Error> {
    if settings.pause_image.is_some() {
        return Ok(());
    }
    Ok(pause::ensure(&handle.importer()).await?)
}

/// Restarts containerd whenever it exits or is updated.
async fn supervise_loop(
    mut plan: ContainerdLauncher,
    mut process: Process,
    sockets: FileWatch,
    layers: DurableLayers,
    up: watch::Sender<RuntimeLiveness>,
    shutdown: Shutdown,
) {
    let tell = |state: RuntimeLiveness| up.send_modify(|up| *up = state);
    let backoff = Backoff::new(Duration::from_millis(100), Duration::from_secs(30));
    let mut failures = 0;
    loop {
        let started = Instant::now();
        // Subscribers of `up` report the failure to the user.
        tokio::select! {
            () = shutdown.wait() => {
                super::trial::ended().await;
                if plan.is_idle().await {
                    process.stop().await;
                }
                return;
            }
            never = layers.keep_flushing() => match never {},
            never = log::keep_bounded(&plan.launch.log) => match never {},
            () = plan.launch.binaries.replaced(plan.selector.prefers_crun()) => {
                tracing::info!("containerd, its shim or crun was updated; restarting containerd, while the containers keep running");
                process.stop().await;
            }
            status = &mut process.exited => {
                tell(Err(plan.ended(status).to_string()));
            }
        }
        if started.elapsed() > STABLE {
            failures = 0;
        }
        process = loop {
            let delay = backoff.delay(failures);
            failures += 1;
            tokio::select! {
                () = shutdown.wait() => return,
                () = tokio::time::sleep(delay) => {}
            }
            if let Err(error) = plan.refresh() {
                tracing::warn!(error = %sampan_util::chain(&error), "failed to update containerd's runtime handlers");
            }
            tokio::select! {
                // Dropping the start leaves a child that our next start replaces.
                () = shutdown.wait() => return,
                started = plan.start(&sockets) => match started {
                    Ok((process, _)) => break process,
                    Err(error) => {
                        tell(Err(format!("failed to start: {error}")));
                    }
                },
            }
        };
        tell(Ok(()));
    }
}

/// Everything needed to start and restart containerd.
#[derive(Debug)]
struct ContainerdLauncher {
    registries: Arc<Registries>,
    selector: Arc<RuntimeSelector>,
    config: ContainerdConfig,
    own_bin: PathBuf,
    launch: Launch,
    state: PathBuf,
    socket: PathBuf,
    snapshotter: String,
    _lock: fs::File,
}

impl ContainerdLauncher {
    fn prepare(settings: &RuntimeSettings) -> Result<Self, Error> {
        let home = settings.containerd_dir();
        let own = settings.agent_dir.join("bin");
        let path = std::env::var("PATH").unwrap_or_default();
        let binaries = binaries::find(&own, &path)?;
        let state = settings.state_dir();
        let socket = state.join("containerd.sock");
        let root = home.join("root");
        let registry = home.join("certs.d");
        for folder in [&home, &root, &state, &registry] {
            make_private(folder)?;
        }
        for folder in [&settings.cni_bin, &settings.cni_conf] {
            fs::create_dir_all(folder).map_err(Error::file("create", folder))?;
        }
        let registries = settings.registries.as_deref().map(Registries::read);
        let mut registries = registries.transpose()?.unwrap_or_default();
        registries.mirrors_only = settings.mirrors_only;
        registries.write(&registry)?;
        let pause_image = settings.pause_image.as_deref().unwrap_or(pause::NAME);
        let snapshotter = match &settings.snapshotter {
            Some(chosen) => chosen.as_str(),
            None => host::snapshotter(&root)?,
        };
        let fallback_bin = selection::fallback_dir(&settings.agent_dir);
        let config = ContainerdConfig {
            root,
            state: state.clone(),
            socket: socket.clone(),
            opt: home.join("opt"),
            cni_bin: settings.cni_bin.clone(),
            cni_conf: settings.cni_conf.clone(),
            has_standard_netns_dir: settings.has_standard_netns_dir,
            registry,
            sandbox_image: pause_image.to_owned(),
            snapshotter: snapshotter.to_owned(),
            max_concurrent_downloads: settings.max_concurrent_downloads,
            may_lower_oom_score: host::may_lower_oom_score(),
            other_runtimes: binaries::other_runtimes(&own, &fallback_bin),
        };
        let launch = Launch {
            binaries,
            fallback_bin,
            config: home.join("config.toml"),
            log: home.join("containerd.log"),
            pid_file: home.join("containerd.pid"),
            level: if settings.debug { "info" } else { "warn" },
        };
        write_config(&launch.config, &config)?;
        let selector = RuntimeSelector::load(&settings.agent_dir, settings.default_runtime);
        selector.observe(&launch.binaries);
        let lock_path = state.join(SUPERVISOR_LOCK);
        let lock = fs::File::create(&lock_path).and_then(|file| file.lock_shared().map(|()| file));
        Ok(Self {
            _lock: lock.map_err(Error::file("lock", &lock_path))?,
            registries: Arc::new(registries),
            selector: Arc::new(selector),
            config,
            own_bin: own,
            launch,
            state,
            socket,
            snapshotter: snapshotter.to_owned(),
        })
    }

    /// Takes up the programs that are installed now, before containerd is restarted.
    fn refresh(&mut self) -> Result<(), Error> {
        if let Some(current) = self.launch.binaries.current() {
            self.launch.binaries = current;
        }
        self.selector.observe(&self.launch.binaries);

        let config = ContainerdConfig {
            other_runtimes: binaries::other_runtimes(&self.own_bin, &self.launch.fallback_bin),
            ..self.config.clone()
        };
        if config.other_runtimes != self.config.other_runtimes {
            write_config(&self.launch.config, &config)?;
            self.config = config;
        }
        Ok(())
    }

    /// Whether containerd confirms within the timeout that no container is running.
    async fn is_idle(&self) -> bool {
        let runtime = Runtime::new(sampan_cri::connect_lazy(&self.socket));
        let list = runtime.list_containers(ListContainersRequest::default());
        let Ok(Ok(reply)) = tokio::time::timeout(IDLE_CHECK_TIMEOUT, list).await else {
            return false;
        };
        reply
            .containers
            .iter()
            .all(|container| container.state() != ContainerState::ContainerRunning)
    }

    /// Starts a process and waits until it serves CRI calls.
    async fn start(&self, sockets: &FileWatch) -> Result<(Process, Channel), Error> {
        match fs::remove_file(&self.socket) {
            Err(error) if error.kind() != std::io::ErrorKind::NotFound => {
                return Err(Error::file("remove", &self.socket)(error));
            }
            _ => {}
        }
        let mut process = Process::spawn(&self.launch)?;
        let answered = tokio::select! {
            answered = tokio::time::timeout(START_DEADLINE, self.wait_ready(sockets)) => answered,
            status = &mut process.exited => return Err(self.ended(status)),
        };
        match answered {
            Ok(channel) => Ok((process, channel)),
            Err(_) => {
                process.stop().await;
                Err(Error::NotReady {
                    seconds: START_DEADLINE.as_secs(),
                    log: self.launch.log.clone(),
                })
            }
        }
    }

    /// Waits for the socket to appear, then polls for the few milliseconds until containerd
    /// responds.
    async fn wait_ready(&self, sockets: &FileWatch) -> Channel {
        while !self.socket.exists() {
            sockets.changed().await;
        }
        let mut delay = Duration::from_millis(2);
        loop {
            if let Ok(channel) = sampan_cri::connect(&self.socket).await {
                let runtime = Runtime::new(channel.clone());
                match runtime.version(VersionRequest::default()).await {
                    Ok(_) => return channel,
                    Err(error) => tracing::debug!(%error, "containerd is not ready yet"),
                }
            }
            tokio::time::sleep(delay).await;
            delay = (delay * 2).min(Duration::from_millis(100));
        }
    }

    fn ended(
        &self,
        status: Result<std::io::Result<std::process::ExitStatus>, impl std::fmt::Display>,
    ) -> Error {
        let status = match status {
            Ok(Ok(status)) => status.to_string(),
            Ok(Err(error)) => error.to_string(),
            Err(error) => error.to_string(),
        };
        Error::Ended {
            status,
            log: self.launch.log.clone(),
        }
    }
}

/// The containerd in this state directory, if it has outlived its sampan.
pub fn unsupervised(state: &Path) -> Option<i32> {
    fs::File::open(state.join(SUPERVISOR_LOCK))
        .ok()?
        .try_lock()
        .ok()?;
    process::listener_of(&state.join("containerd.sock"))
}

fn write_config(path: &Path, config: &ContainerdConfig) -> Result<(), Error> {
    let text = render_config(config);
    sampan_pki::files::write_atomic(path, text.as_bytes(), sampan_pki::files::PRIVATE)
        .map_err(|error| Error::file("write", path)(std::io::Error::other(error)))
}

fn make_private(folder: &Path) -> Result<(), Error> {
    fs::DirBuilder::new()
        .recursive(true)
        .mode(0o711)
        .create(folder)
        .map_err(Error::file("create", folder))
}
