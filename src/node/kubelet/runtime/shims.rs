//! Keeps the shims of the managed containerd reachable. The reasons are in docs/decisions/0280-shim-groups.md.
//!
//! A shim that starts for a container connects to the socket of its group. If that takes 100 ms, it deletes the socket
//! and listens there itself, and the next containerd cannot find the containers of the first shim. A mount point cannot
//! be deleted, so each socket is pinned: bind-mounted onto itself.

use std::collections::BTreeSet;
use std::path::{Path, PathBuf};
use std::time::Duration;
use std::{fs, io};

use parking_lot::Mutex;
use rustix::io::Errno;
use rustix::net::{self, AddressFamily, SocketAddrUnix, SocketFlags, SocketType};
use serde_json::Value;

use crate::strays;
use crate::volumes::mount::is_local_mount_point;

/// In the state directory: the OCI bundle of each running container, by ID.
const BUNDLES: &str = "io.containerd.runtime.v2.task/k8s.io";
/// In the state directory: a link to each pinned socket. The sockets share a directory with those of other runtimes.
const PINS: &str = "pinned-sockets";
/// The Pods are not known yet when stranded containers are stopped, so they all get the default grace period.
const GRACE: Duration = Duration::from_secs(30);
/// How long the old containerd, which may not be running, gets to store their exit codes.
const EXIT_CODE_TIMEOUT: Duration = Duration::from_secs(15);

/// Whether a start failed only because a shared shim responded late. The container has not run.
///
/// Either a second shim could not take the pinned socket, or containerd gave up asking for the sandbox's PID and used 0.
pub fn is_stalled_start(message: &str) -> bool {
    let is_refused_takeover =
        message.contains("failed to start shim") && message.contains("remove pre-existing socket");
    is_refused_takeover || message.contains("/proc/0/ns/")
}

/// The shims of the containerd with one state directory.
#[derive(Debug, Clone)]
pub struct Shims {
    state: PathBuf,
}

/// A running container or sandbox.
#[derive(Debug)]
struct Task {
    id: String,
    pid: i32,
    socket: PathBuf,
    shim: i32,
    /// In clock ticks since the boot.
    shim_started: u64,
}

impl Shims {
    pub fn new(state: &Path) -> Self {
        Self {
            state: state.to_owned(),
        }
    }

    /// Pins the socket of the shim that runs a sandbox.
    pub(crate) fn pin(&self, id: &str) -> io::Result<()> {
        let socket = socket_of(&self.state.join(BUNDLES).join(id));
        self.pin_socket(&socket.ok_or_else(|| io::Error::other("its bundle names no socket"))?)
    }

    fn pin_socket(&self, socket: &Path) -> io::Result<()> {
        // Pods that start together would otherwise stack their mounts.
        static PINNING: Mutex<()> = Mutex::new(());
        let _permit = PINNING.lock();

        let link = self.link_to(socket);
        if !link.is_symlink() {
            fs::create_dir_all(self.state.join(PINS))?;
            std::os::unix::fs::symlink(socket, link)?;
        }
        if !is_local_mount_point(socket)? {
            rustix::mount::mount_bind(socket, socket)?;
        }
        Ok(())
    }

    /// Removes the sockets of shims that have exited, which could not remove them themselves.
    pub(crate) fn unpin_unused(&self) {
        for socket in (&self.pinned() - &self.used())
            .iter()
            .filter(|one| is_dead(one))
        {
            match sampan_host::unmount(socket) {
                // Another Pod's worker may have removed them first.
                Ok(()) => drop([socket, &self.link_to(socket)].map(fs::remove_file)),
                Err(error) => tracing::warn!(error, "failed to unmount the socket of a shim"),
            }
        }
    }

    /// The sockets that are mount points.
    pub fn pinned(&self) -> BTreeSet<PathBuf> {
        self.entries(PINS).flat_map(fs::read_link).collect()
    }

    /// The sockets that the bundles name.
    pub fn used(&self) -> BTreeSet<PathBuf> {
        self.entries(BUNDLES)
            .filter_map(|bundle| socket_of(&bundle))
            .collect()
    }

    /// The network namespaces of the sandboxes that are in the directory which all runtimes share.
    pub fn shared_network_namespaces(&self) -> Vec<PathBuf> {
        let of_bundle = |bundle: PathBuf| {
            let spec = read_json(&bundle.join("config.json"));
            let mut namespaces = spec["linux"]["namespaces"].as_array()?.iter();
            namespaces
                .find_map(|one| {
                    one["path"]
                        .as_str()
                        .filter(|path| path.starts_with("/var/run/netns/cni-"))
                })
                .map(PathBuf::from)
        };
        self.entries(BUNDLES)
            .filter_map(of_bundle)
            .filter(|path| path.exists())
            .collect()
    }

    /// Whether any container or sandbox may be running.
    pub(super) fn has_bundles(&self) -> bool {
        self.entries(BUNDLES).next().is_some()
    }

    /// Pins all sockets, and gracefully stops the containers of shims that have already lost theirs. A new containerd
    /// would kill those containers, or report them as exited while they run. `root` is containerd's root directory.
    pub(super) async fn prepare_for_restart(&self, root: &Path) {
        // First, because a stranded shim that exits deletes the socket of its successor.
        let (dead, live): (BTreeSet<_>, _) = self.used().into_iter().partition(|one| is_dead(one));
        for socket in &live {
            if let Err(error) = self.pin_socket(socket) {
                tracing::warn!(%error, "failed to pin the socket of a shim");
            }
        }
        self.unpin_unused();

        let tasks: Vec<Task> = self
            .entries(BUNDLES)
            .filter_map(|bundle| self.task(&bundle))
            .collect();
        let stranded = stranded(&tasks, &dead);
        if stranded.is_empty() {
            return;
        }
        tracing::warn!(
            containers = stranded.len(),
            "a containerd shim has lost its socket; stopping its containers, which their Pods then restart"
        );

        // A sandbox may hold the PID namespace of its containers, so it goes after them.
        let (sandboxes, containers): (Vec<&Task>, _) =
            stranded.iter().partition(|task| self.is_sandbox(task));
        for tasks in [containers, sandboxes] {
            let running = || {
                let running = tasks.iter().filter(|task| runs_in(task.pid, &task.id));
                running.map(|task| task.pid).collect()
            };
            // The kubelet holds back the successors of any that survive.
            drop(strays::terminate(running, GRACE).await);

            // An exit code is lost if the shim or the old containerd ends before it is stored.
            let unrecorded = || {
                let unrecorded = tasks.iter().filter(|task| lacks_exit_code(root, &task.id));
                unrecorded.map(|task| task.pid).collect()
            };
            strays::have_exited(&unrecorded, EXIT_CODE_TIMEOUT).await;
        }
        let shims = || {
            let shims = stranded.iter().map(|task| task.shim);
            shims.filter(|pid| self.is_shim(*pid)).collect()
        };
        // A shim exits by itself once a containerd has collected its exit codes, but there may be none.
        if !strays::have_exited(&shims, Duration::from_secs(2)).await {
            drop(strays::terminate(shims, Duration::ZERO).await);
        }
    }

    /// `None` if the container or its shim has exited.
    fn task(&self, bundle: &Path) -> Option<Task> {
        const PARENT: usize = 4;
        const START_TIME: usize = 22;
        let id = bundle.file_name()?.to_str()?.to_owned();
        let pid = fs::read_to_string(bundle.join("init.pid")).ok()?;
        let pid = pid.trim().parse().ok().filter(|pid| runs_in(*pid, &id))?;
        let shim = stat_field(pid, PARENT).filter(|shim| self.is_shim(*shim))?;
        Some(Task {
            id,
            pid,
            socket: socket_of(bundle)?,
            shim,
            shim_started: stat_field(shim, START_TIME)?,
        })
    }

    fn is_shim(&self, pid: i32) -> bool {
        let command = fs::read_to_string(format!("/proc/{pid}/cmdline")).unwrap_or_default();
        command.contains("containerd-shim")
            && command
                .split('\0')
                .any(|word| Path::new(word).starts_with(&self.state))
    }

    fn is_sandbox(&self, task: &Task) -> bool {
        let spec = read_json(&self.state.join(BUNDLES).join(&task.id).join("config.json"));
        spec["annotations"]["io.kubernetes.cri.container-type"] == "sandbox"
    }

    fn link_to(&self, socket: &Path) -> PathBuf {
        self.state
            .join(PINS)
            .join(socket.file_name().unwrap_or_default())
    }

    fn entries(&self, directory: &str) -> impl Iterator<Item = PathBuf> {
        let entries = fs::read_dir(self.state.join(directory));
        entries
            .into_iter()
            .flatten()
            .flatten()
            .map(|entry| entry.path())
    }
}

/// The tasks that a new containerd cannot reach. Of several shims with one socket path, the youngest has the socket.
fn stranded<'a>(tasks: &'a [Task], dead_sockets: &BTreeSet<PathBuf>) -> Vec<&'a Task> {
    let start = |task: &Task| (task.shim_started, task.shim);
    let is_stranded = |task: &&Task| {
        let replaces = |other: &Task| other.socket == task.socket && start(other) > start(task);
        dead_sockets.contains(&task.socket) || tasks.iter().any(replaces)
    };
    tasks.iter().filter(is_stranded).collect()
}

/// containerd 1 writes the file `address`, and containerd 2 writes `bootstrap.json`.
fn socket_of(bundle: &Path) -> Option<PathBuf> {
    let address = fs::read_to_string(bundle.join("address"))
        .ok()
        .or_else(|| {
            let bootstrap = read_json(&bundle.join("bootstrap.json"));
            Some(bootstrap["address"].as_str()?.to_owned())
        })?;
    Some(address.trim().strip_prefix("unix://")?.into())
}

/// Whether containerd's record of a container still says that it runs. A sandbox has no such record.
fn lacks_exit_code(root: &Path, id: &str) -> bool {
    let directory = root.join("io.containerd.grpc.v1.cri/containers").join(id);
    read_json(&directory.join("status"))["FinishedAt"] == 0
}

fn read_json(path: &Path) -> Value {
    serde_json::from_slice(&fs::read(path).unwrap_or_default()).unwrap_or_default()
}

/// Whether it is certain that nothing listens there. A shim that is merely slow is not dead.
fn is_dead(socket: &Path) -> bool {
    let flags = SocketFlags::NONBLOCK | SocketFlags::CLOEXEC;
    let client = net::socket_with(AddressFamily::UNIX, SocketType::STREAM, flags, None);
    let connected = client.and_then(|client| net::connect(client, &SocketAddrUnix::new(socket)?));
    matches!(connected, Err(Errno::NOENT | Errno::CONNREFUSED))
}

/// The cgroup shows that the PID has not been reused.
fn runs_in(pid: i32, container: &str) -> bool {
    fs::read_to_string(format!("/proc/{pid}/cgroup")).is_ok_and(|text| text.contains(container))
}

/// A field after the process's name, numbered as in proc(5).
fn stat_field<T: std::str::FromStr>(pid: i32, number: usize) -> Option<T> {
    let stat = fs::read_to_string(format!("/proc/{pid}/stat")).ok()?;
    stat.rsplit_once(") ")?
        .1
        .split(' ')
        .nth(number - 3)?
        .parse()
        .ok()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_start_that_met_a_busy_shim_is_no_run() {
        for (message, expected) in [
            ("failed to start shim: remove pre-existing socket", true),
            ("namespace path: lstat /proc/0/ns/ipc: no such file", true),
            ("namespace path: lstat /proc/70/ns/ipc: no such file", false),
            ("failed to start shim: no such file or directory", false),
        ] {
            assert_eq!(is_stalled_start(message), expected, "{message}");
        }
    }

    #[test]
    fn only_the_youngest_shim_of_a_live_socket_is_reachable() {
        let tasks = [
            ("replaced", "/split", 900, 1),
            ("younger", "/split", 20, 5),
            ("first", "/whole", 30, 2),
            ("second", "/whole", 30, 2),
            ("cut-off", "/dead", 40, 9),
        ];
        let tasks = tasks.map(|(id, socket, shim, shim_started)| Task {
            id: id.to_owned(),
            pid: 0,
            socket: socket.into(),
            shim,
            shim_started,
        });
        let found = stranded(&tasks, &["/dead".into()].into());
        assert!(
            found
                .iter()
                .map(|task| &task.id)
                .eq(["replaced", "cut-off"])
        );
    }
}
