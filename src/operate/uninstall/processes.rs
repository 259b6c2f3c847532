//! Finds processes by their command line, and terminates them.

use std::fs;
use std::os::fd::OwnedFd;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

use rustix::event::{PollFd, PollFlags, Timespec, poll};
use rustix::process::{Pid, PidfdFlags, Signal, pidfd_open, pidfd_send_signal};

#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) struct Process {
    pub(super) pid: i32,
    arguments: Vec<Vec<u8>>,
}

impl Process {
    #[cfg(test)]
    pub(super) fn new(pid: i32, arguments: &[&str]) -> Self {
        let bytes = |text: &&str| text.as_bytes().to_vec();
        Self {
            pid,
            arguments: arguments.iter().map(bytes).collect(),
        }
    }

    pub(super) fn read(pid: i32) -> Option<Self> {
        let line = fs::read(format!("/proc/{pid}/cmdline")).ok()?;
        let words = line.split(|byte| *byte == 0);
        Some(Self {
            pid,
            arguments: words.map(<[u8]>::to_vec).collect(),
        })
    }

    pub(super) fn has_argument(&self, path: &Path) -> bool {
        let path = path.as_os_str().as_encoded_bytes();
        self.arguments.iter().any(|argument| argument == path)
    }

    /// Whether the program's file name starts with `name`.
    pub(super) fn is_named(&self, name: &str) -> bool {
        let program = self
            .arguments
            .first()
            .map(Vec::as_slice)
            .unwrap_or_default();
        let file = program.rsplit(|byte| *byte == b'/').next();
        file.is_some_and(|file| file.starts_with(name.as_bytes()))
    }
}

/// The PID namespace and root directory, which distinguish machines that share a kernel.
fn machine(process: &Path) -> Option<(PathBuf, u64, u64)> {
    let namespace = fs::read_link(process.join("ns/pid")).ok()?;
    let root = fs::metadata(process.join("root")).ok()?;
    Some((namespace, root.dev(), root.ino()))
}

/// The processes of this machine. Excludes nested machines (a container or chroot with its own sampan), whose processes
/// have the same paths in their arguments, and other accounts, which can choose theirs.
pub(super) fn all() -> Vec<Process> {
    let entries = fs::read_dir("/proc").into_iter().flatten().flatten();
    let ours = machine(Path::new("/proc/self"));
    entries
        .filter(|entry| machine(&entry.path()) == ours)
        .filter(|entry| sampan_lock::process::is_trusted(&entry.path()))
        .filter_map(|entry| {
            let pid = entry.file_name().to_str()?.parse().ok()?;
            Process::read(pid)
        })
        .collect()
}

/// Whether a container process descends from a shim that is not in `shims`. Cgroup names derive from the data
/// directory's path, which another machine on this kernel may use too. PID 0 is a process outside our PID namespace.
pub(super) fn is_foreign(pid: i32, shims: &[i32]) -> bool {
    let mut pid = pid;
    loop {
        match pid {
            0 => return true,
            1 => return false,
            _ if shims.contains(&pid) => return false,
            _ if Process::read(pid).is_some_and(|one| one.is_named("containerd-shim")) => {
                return true;
            }
            // The process has exited, or its shim has.
            _ => match parent(pid) {
                None | Some(0) => return false,
                Some(parent) => pid = parent,
            },
        }
    }
}

fn parent(pid: i32) -> Option<i32> {
    let stat = fs::read_to_string(format!("/proc/{pid}/stat")).ok()?;
    let (_, rest) = stat.rsplit_once(") ")?;
    rest.split(' ').nth(1)?.parse().ok()
}

/// The children of a process. For a shim, these are its containers' init processes.
pub(super) fn children(pid: i32) -> Vec<i32> {
    let tasks = fs::read_dir(format!("/proc/{pid}/task"))
        .into_iter()
        .flatten();
    let lists = tasks
        .flatten()
        .filter_map(|task| fs::read_to_string(task.path().join("children")).ok());
    lists
        .flat_map(|list| {
            let numbers = list.split_whitespace().filter_map(|word| word.parse().ok());
            numbers.collect::<Vec<i32>>()
        })
        .collect()
}

/// A pidfd, which is safe against PID reuse.
#[derive(Debug)]
pub(super) struct Handle(OwnedFd);

impl Handle {
    /// `None` if the process has exited.
    pub(super) fn open(pid: i32) -> Option<Self> {
        let pid = Pid::from_raw(pid)?;
        pidfd_open(pid, PidfdFlags::empty()).ok().map(Self)
    }

    pub(super) fn signal(&self, signal: Signal) {
        if let Err(error) = pidfd_send_signal(&self.0, signal) {
            tracing::debug!(%error, "cannot signal a process");
        }
    }

    /// Whether the process exits before the deadline.
    fn ended_by(&self, deadline: Instant) -> bool {
        loop {
            let left = deadline.saturating_duration_since(Instant::now());
            let timeout = Timespec {
                tv_sec: i64::try_from(left.as_secs()).unwrap_or(i64::MAX),
                tv_nsec: left.subsec_nanos().into(),
            };
            let mut waited = [PollFd::new(&self.0, PollFlags::IN)];
            match poll(&mut waited, Some(&timeout)) {
                Ok(count) => return count > 0,
                Err(rustix::io::Errno::INTR) => {}
                Err(_) => return false,
            }
        }
    }
}

/// Sends SIGTERM, and SIGKILL after `grace`. Returns `false` if a process survives.
pub(super) fn end(pids: &[i32], grace: Duration) -> bool {
    let handles: Vec<Handle> = pids.iter().copied().filter_map(Handle::open).collect();
    for (signal, grace) in [
        (Signal::TERM, grace),
        (Signal::KILL, Duration::from_secs(10)),
    ] {
        let deadline = Instant::now() + grace;
        let left: Vec<&Handle> = handles
            .iter()
            .filter(|handle| !handle.ended_by(Instant::now()))
            .collect();
        left.iter().for_each(|handle| handle.signal(signal));
        if left.iter().all(|handle| handle.ended_by(deadline)) {
            return true;
        }
    }
    false
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use super::*;
    use std::os::unix::process::CommandExt;

    #[test]
    fn a_stubborn_process_ends_too() {
        let script = "trap '' TERM; echo ready; while :; do sleep 1; done";
        let mut child = std::process::Command::new("sh")
            .args(["-c", script])
            .stdout(std::process::Stdio::piped())
            .spawn()
            .unwrap();
        let mut ready = [0; 6];
        std::io::Read::read_exact(child.stdout.as_mut().unwrap(), &mut ready).unwrap();
        let pid = i32::try_from(child.id()).unwrap();
        assert!(all().iter().any(|p| p.pid == pid && p.is_named("sh")));
        assert!(end(&[pid], Duration::from_millis(100)));
        assert!(!child.wait().unwrap().success());
    }

    #[test]
    #[ignore = "needs root"]
    fn processes_of_a_machine_within_are_left_alone() {
        let argument = format!("6{}", std::process::id());
        let mut holder = std::process::Command::new("unshare")
            .args(["--pid", "--fork", "--kill-child", "sleep", &argument])
            .spawn()
            .unwrap();
        let pid = i32::try_from(holder.id()).unwrap();
        let limit = Instant::now() + Duration::from_secs(60);
        let sleeps = |inner: &i32| {
            let name = fs::read_to_string(format!("/proc/{inner}/comm"));
            name.is_ok_and(|name| name.trim() == "sleep")
        };
        while !children(pid).iter().any(sleeps) {
            assert!(Instant::now() < limit, "this test needs root");
            std::thread::sleep(Duration::from_millis(10));
        }
        let found: Vec<i32> = all().iter().map(|process| process.pid).collect();
        let inner = children(pid);
        holder.kill().unwrap();
        holder.wait().unwrap();
        assert!(found.contains(&pid) && !found.contains(&inner[0]));
    }

    #[test]
    fn containers_of_another_machines_shim_are_known() {
        let mut shim = std::process::Command::new("sh")
            .arg0("containerd-shim-runc-v2")
            .args(["-c", "sleep 60 & read line; kill $!"])
            .stdin(std::process::Stdio::piped())
            .spawn()
            .unwrap();
        let pid = i32::try_from(shim.id()).unwrap();
        let limit = Instant::now() + Duration::from_secs(60);
        // Until it has become another program, a child has the shim's name.
        let sleeps = |child: &i32| Process::read(*child).is_some_and(|one| one.is_named("sleep"));
        while !children(pid).iter().any(sleeps) {
            assert!(Instant::now() < limit, "it starts nothing");
            std::thread::sleep(Duration::from_millis(10));
        }
        let container = children(pid)[0];
        assert!(is_foreign(container, &[]) && !is_foreign(container, &[pid]));
        assert!(is_foreign(0, &[pid]) && !is_foreign(1, &[]));
        drop(shim.stdin.take());
        shim.wait().unwrap();
    }

    #[test]
    fn programs_are_known_by_their_file_names() {
        let shim = Process::new(
            1,
            &["/usr/bin/containerd-shim-runc-v2", "-address", "/run/x"],
        );
        assert!(shim.is_named("containerd-shim") && !shim.is_named("runc"));
        assert!(shim.has_argument(Path::new("/run/x")) && !shim.has_argument(Path::new("/run")));
    }
}
