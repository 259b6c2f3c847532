//! Process-wide setup: paths, threads, signals.

pub(crate) mod code_pages;
mod huge_pages;

use std::io;
use std::os::unix::process::CommandExt as _;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::sync::LazyLock;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use anyhow::Context;
use sampan_config::Settings;
use sampan_util::{Shutdown, task};
use tokio::signal::unix::{SignalKind, signal};
use tokio::sync::watch;

/// More worker threads gain nothing on our target machines, and each costs memory.
const MAX_WORKERS: usize = 4;

pub(crate) fn runtime() -> std::io::Result<tokio::runtime::Runtime> {
    if let Err(error) = huge_pages::disable_for_heap() {
        tracing::debug!(%error, "cannot disable huge pages; the kernel may have none");
    }

    let cores = std::thread::available_parallelism().map_or(1, usize::from);
    sampan_util::memory::release_promptly();
    tokio::runtime::Builder::new_multi_thread()
        .worker_threads(cores.clamp(2, MAX_WORKERS))
        .max_blocking_threads(64)
        .thread_keep_alive(std::time::Duration::from_secs(5))
        .thread_name("sampan")
        .on_thread_park(sampan_util::memory::release_to_kernel)
        .enable_all()
        .build()
}

/// Resolves relative paths against the working directory.
pub(crate) fn with_absolute_paths(mut settings: Settings) -> anyhow::Result<Settings> {
    let here = std::env::current_dir().context("the working directory cannot be read")?;
    let absolute = |path: &Path| sampan_config::settings::absolute(path, &here);
    settings.data_dir = absolute(&settings.data_dir);
    settings.write_kubeconfig = absolute(&settings.write_kubeconfig);
    Ok(settings)
}

/// Raises the soft limit of open files to the hard limit. Every connection is a file descriptor, and the default of
/// init systems is meant for programs that use `select`.
pub(crate) fn raise_file_limit() {
    use rustix::process::{Resource, getrlimit, setrlimit};
    let mut limit = getrlimit(Resource::Nofile);
    limit.current = limit.maximum;
    if let Err(error) = setrlimit(Resource::Nofile, limit) {
        tracing::warn!(%error, "cannot raise the limit of open files");
    }
}

/// containerd and the kubelet create files that containers must read, and containers inherit the mask. Private files get
/// their modes explicitly.
pub(crate) fn reset_umask() {
    rustix::process::umask(rustix::fs::Mode::from_raw_mode(0o022));
}

/// Lowers `oom_score_adj`, so that the OOM killer picks a container rather than the process that can restart it. A
/// score set by the parent process is left alone. Containers have their own scores.
#[expect(clippy::disallowed_methods, reason = "a file of the kernel")]
pub(crate) fn lower_oom_score() {
    const PATH: &str = "/proc/self/oom_score_adj";
    const SPARED: &str = "-999";
    let chosen = std::fs::read_to_string(PATH).unwrap_or_default();
    if chosen.trim() == "0"
        && let Err(error) = std::fs::write(PATH, SPARED)
    {
        tracing::debug!(%error, "cannot lower oom_score_adj: the OOM killer may kill sampan");
    }
}

/// Whether systemd reports that the machine is shutting down. It waits a long time for processes that no service stops,
/// such as containers; other init systems just kill them. The end of the container that we run in counts too.
pub(crate) fn is_machine_shutting_down() -> bool {
    crate::init::ends_with_container()
        || std::env::var_os("NOTIFY_SOCKET").is_some() && is_systemd_stopping()
}

pub(crate) fn is_systemd_stopping() -> bool {
    let mut systemctl = Command::new("systemctl");
    match systemctl.arg("is-system-running").output() {
        Ok(output) => output.stdout.trim_ascii() == b"stopping",
        Err(error) => {
            tracing::debug!(%error, "cannot run systemctl");
            false
        }
    }
}

/// Whether this is an OpenRC service, and the machine is shutting down or rebooting.
#[expect(clippy::disallowed_methods, reason = "only OpenRC has the file")]
pub(crate) fn is_openrc_stopping() -> bool {
    let runlevel = || std::fs::read_to_string("/run/openrc/softlevel");
    std::env::var_os("RC_SVCNAME").is_some()
        && runlevel().is_ok_and(|name| matches!(name.trim(), "shutdown" | "reboot"))
}

/// Turns true when the machine shuts down. The kubelet drops its receiver once it has stopped its Pods.
pub(crate) static HOST_SHUTDOWN: LazyLock<watch::Sender<bool>> =
    LazyLock::new(watch::Sender::default);

/// Turns true when this process is told to stop. The holder of a pool address drops its receiver after the hand-over.
pub(crate) static LEAVING: LazyLock<watch::Sender<bool>> = LazyLock::new(watch::Sender::default);

/// What must happen while all components still run.
async fn prepare_to_stop(agent_dir: PathBuf) {
    const HANDOVER_TIMEOUT: Duration = Duration::from_secs(4);
    LEAVING.send_replace(true);
    let announced = task::spawn_blocking(move || {
        let has_volumes = sampan_replication::host::is_in_use_by(&agent_dir);
        if has_volumes && (is_machine_shutting_down() || is_openrc_stopping()) {
            sampan_replication::host::announce_stop(&agent_dir);
        }
    });
    if tokio::time::timeout(HANDOVER_TIMEOUT, LEAVING.closed())
        .await
        .is_err()
    {
        tracing::warn!("no other node took over the pool addresses in time");
    }
    drop(announced.await);
    stop_pods_with_machine().await;
}

/// Before anything else stops: `preStop` hooks may need DNS, Services and the API.
async fn stop_pods_with_machine() {
    const REMINDER: Duration = Duration::from_secs(10);
    if !task::spawn_blocking(is_machine_shutting_down)
        .await
        .unwrap_or(false)
    {
        return;
    }
    HOST_SHUTDOWN.send_replace(true);
    while tokio::time::timeout(REMINDER, HOST_SHUTDOWN.closed())
        .await
        .is_err()
    {
        // The grace period may be longer than the service's stop timeout.
        crate::notify::notify("EXTEND_TIMEOUT_USEC=120000000");
    }
}

static IS_SIGNALLED: AtomicBool = AtomicBool::new(false);

/// Re-executes this program under the same PID, unless a signal has requested shutdown.
pub(crate) fn restart() -> io::Result<()> {
    if IS_SIGNALLED.load(Ordering::Acquire) {
        return Ok(());
    }
    let mut arguments = std::env::args_os();
    let mut command = Command::new(std::env::current_exe()?);
    Err(command
        .arg0(arguments.next().unwrap_or_default())
        .args(arguments)
        .exec())
}

/// SIGTERM and SIGINT trigger a graceful shutdown; a second signal exits at once.
pub(crate) fn shut_down_on_signals(shutdown: &Shutdown, agent_dir: PathBuf) -> anyhow::Result<()> {
    let mut terminate = signal(SignalKind::terminate()).context("cannot listen for SIGTERM")?;
    let mut interrupt = signal(SignalKind::interrupt()).context("cannot listen for SIGINT")?;
    let shutdown = shutdown.clone();
    task::spawn_plain(async move {
        let mut next = async || {
            tokio::select! {
                _ = terminate.recv() => {}
                _ = interrupt.recv() => {}
            }
        };
        next().await;
        IS_SIGNALLED.store(true, Ordering::Release);
        tracing::info!("shutting down");
        crate::notify::notify("STOPPING=1");
        tokio::select! {
            () = prepare_to_stop(agent_dir) => shutdown.trigger(),
            () = next() => std::process::exit(1),
        }
        next().await;
        std::process::exit(1);
    });
    Ok(())
}
