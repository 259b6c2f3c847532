//! One containerd process. It may outlive us: it copies the output of containers into their logs, and without it they
//! block once their pipes are full.

use super::Error;
use super::binaries::Binaries;
use std::collections::BTreeMap;
use std::fs;
use std::io;
use std::os::unix::process::CommandExt;
use std::path::{Path, PathBuf};
use std::process::{Command, ExitStatus, Stdio};
use std::time::Duration;
use tokio::io::Interest;
use tokio::io::unix::AsyncFd;
use tokio::sync::oneshot;

/// containerd gets each variable of this process that has this prefix, without it. `LOG_LEVEL` sets its log level.
pub const FOR_CONTAINERD: &str = "FOR_CONTAINERD_";
/// containerd saves nothing at its end, so it needs no long grace.
const GRACE: Duration = Duration::from_secs(10);

pub(super) struct Process {
    pub pid: i32,
    pub exited: oneshot::Receiver<io::Result<ExitStatus>>,
}

/// The executable to run and the paths of its files.
#[derive(Debug, Clone)]
pub(super) struct Launch {
    pub binaries: Binaries,
    /// Searched after all other directories.
    pub fallback_bin: PathBuf,
    pub config: PathBuf,
    pub log: PathBuf,
    pub pid_file: PathBuf,
    pub level: &'static str,
}

impl Process {
    pub fn spawn(launch: &Launch) -> Result<Self, Error> {
        let command = super::log::open(&launch.log).and_then(|log| command(launch, log));
        let command = command.map_err(Error::Spawn)?;

        let (started, start) = std::sync::mpsc::sync_channel(1);
        let (ended, exited) = oneshot::channel();
        // A thread of its own waits for it, so that nothing in the async runtime does at our exit.
        std::thread::Builder::new()
            .name("containerd".to_owned())
            .stack_size(128 << 10)
            .spawn(move || run(command, &started, ended))
            .map_err(Error::Spawn)?;
        let pid = start
            .recv()
            .unwrap_or_else(|_| Err(io::Error::other("its thread ended")))
            .map_err(Error::Spawn)?;
        // The next run can also find it by its socket, so a full disk is not fatal.
        if let Err(error) = fs::write(&launch.pid_file, pid.to_string()) {
            tracing::warn!(path = %launch.pid_file.display(), %error, "failed to write containerd's pid file");
        }
        Ok(Self { pid, exited })
    }

    /// Sends SIGTERM, then SIGKILL after the grace period.
    pub async fn stop(mut self) {
        signal(self.pid, rustix::process::Signal::TERM);
        if tokio::time::timeout(GRACE, &mut self.exited).await.is_err() {
            tracing::warn!(
                pid = self.pid,
                "containerd did not exit in time; killing it"
            );
            signal(self.pid, rustix::process::Signal::KILL);
            // Only a process stuck in the kernel survives this; it would not be helped by waiting.
            drop(tokio::time::timeout(GRACE, self.exited).await);
        }
    }
}

fn command(launch: &Launch, output: fs::File) -> io::Result<Command> {
    let variables = std::env::vars_os().filter_map(|(name, value)| {
        let name = name.to_str()?.strip_prefix(FOR_CONTAINERD)?;
        Some((name.to_owned(), value))
    });
    let variables = BTreeMap::from_iter(variables);
    let level = variables.get("LOG_LEVEL").and_then(|level| level.to_str());
    let level = level.filter(|level| !level.is_empty());

    let mut search_path = std::ffi::OsString::from(&launch.binaries.search_path);
    search_path.push(":");
    search_path.push(&launch.fallback_bin);

    let mut command = Command::new(&launch.binaries.containerd);
    command
        .arg("--config")
        .arg(&launch.config)
        .args(["--log-level", level.unwrap_or(launch.level)])
        .env("PATH", search_path)
        .envs(&variables)
        // containerd must not notify this process's service manager.
        .env_remove("NOTIFY_SOCKET")
        .stdin(Stdio::null())
        .stderr(output.try_clone()?)
        .stdout(output)
        // Out of reach of the terminal's Ctrl-C.
        .process_group(0);
    if std::env::var_os("GOGC").is_none() && !variables.contains_key("GOGC") {
        // Go's default lets the heap double between collections. Containers get their environment
        // from their spec alone.
        command.env("GOGC", "25");
    }
    // SAFETY: between fork and exec only this system call is made; it allocates nothing.
    unsafe {
        command.pre_exec(|| {
            // This process disables transparent huge pages for its allocator; containers must get
            // the host's default.
            libc::prctl(libc::PR_SET_THP_DISABLE, 0, 0, 0, 0);
            Ok(())
        });
    }
    Ok(command)
}

fn run(
    mut command: Command,
    started: &std::sync::mpsc::SyncSender<io::Result<i32>>,
    ended: oneshot::Sender<io::Result<ExitStatus>>,
) {
    let spawned = command.spawn();
    // Closes our copy of the log.
    drop(command);
    match spawned {
        Ok(mut child) => {
            let told = started.send(Ok(child.id() as i32)).is_ok();
            let status = child.wait();
            if !told || ended.send(status).is_err() {
                tracing::debug!("containerd ended unobserved");
            }
        }
        // The receiver waits in `spawn`.
        Err(error) => drop(started.send(Err(error))),
    }
}

fn signal(pid: i32, signal: rustix::process::Signal) {
    let Some(target) = rustix::process::Pid::from_raw(pid) else {
        return;
    };
    if let Err(error) = rustix::process::kill_process(target, signal) {
        tracing::debug!(pid, %error, "cannot signal containerd");
    }
}

/// The process that listens on a socket.
pub fn listener_of(socket: &Path) -> Option<i32> {
    let stream = std::os::unix::net::UnixStream::connect(socket).ok()?;
    let peer = rustix::net::sockopt::socket_peercred(stream).ok()?;
    Some(peer.pid.as_raw_pid())
}

/// Stops the containerd of an earlier run, so that the new one uses the current configuration.
/// Shims keep running.
pub(super) async fn end_leftover(
    pid_file: &Path,
    config: &Path,
    socket: &Path,
) -> Result<(), Error> {
    let Some(pid) = leftover(pid_file, config).or_else(|| listener_of(socket)) else {
        return Ok(());
    };
    tracing::info!(pid, "stopping a containerd left from a previous run");
    for (sent, grace) in [
        (rustix::process::Signal::TERM, GRACE),
        (rustix::process::Signal::KILL, GRACE),
    ] {
        signal(pid, sent);
        if tokio::time::timeout(grace, gone(pid)).await.is_ok() {
            return Ok(());
        }
    }
    Err(Error::Leftover { pid })
}

/// The process in the pid file, if it is still the containerd with our configuration.
fn leftover(pid_file: &Path, config: &Path) -> Option<i32> {
    let pid: i32 = fs::read_to_string(pid_file).ok()?.trim().parse().ok()?;
    let command = fs::read(format!("/proc/{pid}/cmdline")).ok()?;
    let config = config.as_os_str().as_encoded_bytes();
    command
        .split(|byte| *byte == 0)
        .any(|argument| argument == config)
        .then_some(pid)
}

async fn gone(pid: i32) {
    let Some(target) = rustix::process::Pid::from_raw(pid) else {
        return;
    };
    let Ok(fd) = rustix::process::pidfd_open(target, rustix::process::PidfdFlags::NONBLOCK) else {
        return;
    };
    // SAFETY: the descriptor is owned by what registers it and stays open as long.
    match unsafe { AsyncFd::register_with_interest(fd, Interest::READABLE) } {
        Ok(fd) => drop(fd.readable().await),
        Err(error) => tracing::warn!(%error, "cannot wait for a process"),
    }
}
