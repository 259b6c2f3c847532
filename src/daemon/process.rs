//! What concerns the process as a whole: paths, the lock on the data directory, threads, signals.

use std::fs::{File, TryLockError};
use std::io;
use std::os::unix::fs::FileExt;
use std::os::unix::process::CommandExt as _;
use std::path::Path;
use std::process::Command;
use std::sync::LazyLock;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, SystemTime};

use anyhow::Context;
use sampan_config::Settings;
use sampan_util::Shutdown;
use tokio::signal::unix::{SignalKind, signal};
use tokio::sync::watch;

/// Worker threads beyond this gain nothing on the machines we are made for, and each costs memory.
const MOST_WORKERS: usize = 4;

pub(crate) fn runtime() -> std::io::Result<tokio::runtime::Runtime> {
    let cores = std::thread::available_parallelism().map_or(1, usize::from);
    tokio::runtime::Builder::new_multi_thread()
        .worker_threads(cores.clamp(2, MOST_WORKERS))
        .max_blocking_threads(64)
        .thread_keep_alive(std::time::Duration::from_secs(5))
        .thread_name("sampan")
        .on_thread_park(crate::memory::give_back)
        .enable_all()
        .build()
}

/// Relative paths mean the folder that sampan was started in.
pub(crate) fn with_absolute_paths(mut settings: Settings) -> anyhow::Result<Settings> {
    let here = std::env::current_dir().context("the working directory cannot be read")?;
    let absolute = |path: &Path| sampan_config::settings::absolute(path, &here);
    settings.data_dir = absolute(&settings.data_dir);
    settings.write_kubeconfig = absolute(&settings.write_kubeconfig);
    Ok(settings)
}

/// Every connection is an open file, and what init systems allow by default is made for programs that
/// use `select`. Raises the limit to what the administrator allows.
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

/// When memory runs out the kernel is to end a container, not what could start it anew. Whoever started sampan may have
/// chosen otherwise. Containers have scores of their own.
pub(crate) fn stay_when_memory_runs_out() {
    const PATH: &str = "/proc/self/oom_score_adj";
    const SPARED: &str = "-999";
    let chosen = std::fs::read_to_string(PATH).unwrap_or_default();
    if chosen.trim() == "0"
        && let Err(error) = std::fs::write(PATH, SPARED)
    {
        tracing::debug!(%error, "cannot lower oom_score_adj: the OOM killer may kill sampan");
    }
}

/// Whether the whole machine is going down, as far as systemd tells its services. It waits long for processes that no
/// service ends, such as containers; other init systems end them without asking.
pub(crate) fn machine_goes_down() -> bool {
    if std::env::var_os("NOTIFY_SOCKET").is_none() {
        return false;
    }
    let mut systemctl = Command::new("systemctl");
    match systemctl.arg("is-system-running").output() {
        Ok(output) => output.stdout.trim_ascii() == b"stopping",
        Err(error) => {
            tracing::debug!(%error, "cannot run systemctl");
            false
        }
    }
}

/// Two processes on one data directory would destroy each other's work: the second one ends here.
pub(crate) fn lock(data_dir: &Path) -> anyhow::Result<File> {
    std::fs::create_dir_all(data_dir).with_context(|| {
        format!(
            "cannot create the data directory {}; choose another one with --data-dir",
            data_dir.display()
        )
    })?;
    let path = data_dir.join("lock");
    let file = File::options()
        .create(true)
        .truncate(false)
        .write(true)
        .open(&path)
        .with_context(|| {
            format!(
                "cannot write {}; make its disk writable, or choose another directory with --data-dir",
                path.display()
            )
        })?;
    match file.try_lock() {
        Ok(()) => {
            if let Err(error) = note_process(&file) {
                // Holding it is what counts; a server whose disk is full must start, so that something can be deleted.
                tracing::error!(path = %path.display(), %error, "cannot write the PID to the lock file");
            }
            Ok(file)
        }
        Err(TryLockError::WouldBlock) => anyhow::bail!(
            "another sampan already runs on {}; stop it, or give another --data-dir",
            data_dir.display()
        ),
        Err(TryLockError::Error(error)) => {
            Err(error).with_context(|| format!("cannot lock {}", path.display()))
        }
    }
}

/// Whom to ask to end, for an uninstall. Always of one length and written at one stroke, over what was there: so it needs no room
/// on a disk that has filled up, and nobody reads a half of it. Readers leave the ends of lines out.
fn note_process(file: &File) -> io::Result<()> {
    const LENGTH: usize = 12;
    let mut text = std::process::id().to_string();
    while text.len() < LENGTH {
        text.push('\n');
    }
    let written = file.write_all_at(text.as_bytes(), 0);
    if written.is_err() {
        // None is better than that of a process which is gone.
        file.set_len(0)?;
    }
    written
}

/// Whether a process holds the data directory; nothing if none ever did.
pub(crate) fn is_running(data_dir: &Path) -> Option<bool> {
    let file = File::open(data_dir.join("lock")).ok()?;
    // A shared lock disturbs nobody who asks at the same time, and ends with the file.
    Some(matches!(
        file.try_lock_shared(),
        Err(TryLockError::WouldBlock)
    ))
}

/// When the process that runs took the data directory, in seconds since 1970 by this machine's clock. Nothing if that has
/// been put back since, so that no time can be compared with it.
pub(crate) fn running_since(data_dir: &Path) -> Option<i64> {
    let taken = std::fs::metadata(data_dir.join("lock"))
        .ok()?
        .modified()
        .ok()?;
    let seconds = taken.duration_since(SystemTime::UNIX_EPOCH).ok()?.as_secs();
    taken.elapsed().ok()?;
    i64::try_from(seconds).ok()
}

/// Whether the process that runs on the data directory listens at a TCP port.
pub(crate) fn listens(data_dir: &Path, port: u16) -> bool {
    if is_running(data_dir) != Some(true) {
        return false;
    }
    let holder = std::fs::read_to_string(data_dir.join("lock")).unwrap_or_default();
    let process = Path::new("/proc").join(holder.trim());
    sampan_util::listeners::port_of(&process, &process, |_, found| found == port).is_some()
}

/// Turns true when the machine shuts down. The kubelet drops its receiver once it has stopped its Pods.
pub(crate) static HOST_SHUTDOWN: LazyLock<watch::Sender<bool>> =
    LazyLock::new(watch::Sender::default);

/// Before anything else stops: `preStop` hooks may need DNS, Services and the API.
async fn stop_pods_with_machine() {
    const REMINDER: Duration = Duration::from_secs(10);
    if !tokio::task::spawn_blocking(machine_goes_down)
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

/// Starts this program anew under the same process id, unless a signal has asked it to end.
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

/// SIGTERM and SIGINT ask for an orderly end; a second one ends at once.
pub(crate) fn shut_down_on_signals(shutdown: &Shutdown) -> anyhow::Result<()> {
    let mut terminate = signal(SignalKind::terminate()).context("cannot listen for SIGTERM")?;
    let mut interrupt = signal(SignalKind::interrupt()).context("cannot listen for SIGINT")?;
    let shutdown = shutdown.clone();
    tokio::spawn(async move {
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
            () = stop_pods_with_machine() => shutdown.trigger(),
            () = next() => std::process::exit(1),
        }
        next().await;
        std::process::exit(1);
    });
    Ok(())
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use super::*;

    #[test]
    fn who_listens_is_found() {
        let socket = std::net::TcpListener::bind("127.0.0.1:0").unwrap();
        let port = socket.local_addr().unwrap().port();
        let folder = std::env::temp_dir().join(format!("sampan-port-{port}"));
        assert!(!listens(&folder, port));
        let lock = lock(&folder).unwrap();
        assert!(listens(&folder, port));
        drop(socket);
        assert!(!listens(&folder, port));
        drop(lock);
        std::fs::remove_dir_all(&folder).unwrap();
    }

    #[test]
    fn a_process_that_runs_is_seen() {
        let folder = std::env::temp_dir().join(format!("sampan-lock-{}", std::process::id()));
        assert_eq!(is_running(&folder), None);
        std::fs::create_dir_all(&folder).unwrap();
        let before = SystemTime::now() - std::time::Duration::from_secs(3600);
        let left = File::create(folder.join("lock")).unwrap();
        left.set_modified(before).unwrap();
        let earlier = running_since(&folder).unwrap();
        let held = lock(&folder).unwrap();
        assert_eq!(is_running(&folder), Some(true));
        assert!(running_since(&folder).unwrap() - earlier >= 3600);
        let noted = || std::fs::read_to_string(folder.join("lock")).unwrap();
        assert_eq!(noted().trim(), std::process::id().to_string());
        assert_eq!(noted().len(), 12);
        drop(held);
        // A program that another test starts at this moment has a copy of the file until it runs.
        let limit = std::time::Instant::now() + std::time::Duration::from_secs(10);
        while is_running(&folder) != Some(false) {
            assert!(std::time::Instant::now() < limit, "the lock stays");
            std::thread::yield_now();
        }
        std::fs::write(folder.join("lock"), "4194304").unwrap();
        drop(lock(&folder).unwrap());
        assert_eq!(noted().trim(), std::process::id().to_string());
        std::fs::remove_dir_all(folder).unwrap();
    }

    #[test]
    fn a_disk_that_is_full_keeps_nobody_from_noting_nothing() {
        let full = File::options().write(true).open("/dev/full").unwrap();
        assert!(note_process(&full).is_err());
    }
}
