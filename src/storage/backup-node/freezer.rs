//! Pauses Pods with the cgroup freezer. A separate process thaws them if this one dies or hangs.

#![expect(
    clippy::disallowed_methods,
    reason = "cgroups and processes may end at any time, and then have nothing to pause"
)]

use std::collections::HashSet;
use std::ffi::OsString;
use std::fs;
use std::io::{self, Read as _, Write as _};
use std::os::unix::fs::MetadataExt as _;
use std::os::unix::process::CommandExt as _;
use std::path::{Path, PathBuf};
use std::process::{Child, Command, ExitCode, Stdio};
use std::sync::mpsc::{self, RecvTimeoutError};
use std::time::{Duration, Instant};

use sampan_kubelet::cgroup::{Cgroups, Driver, Hierarchy};
use sampan_kubelet::probes::pauses::Pause;

/// The name under which this executable is the watchdog.
pub const WATCHDOG_NAME: &str = "sampan-thaw";
const V1_FILE: &str = "freezer.state";
const V2_FILE: &str = "cgroup.freeze";
/// In the agent directory while Pods are frozen, in case the watchdog is killed too.
const RECORD_FILE: &str = "frozen-pods";

/// The cgroup of a Pod that has processes.
pub(super) struct PodCgroup {
    uid: String,
    /// The freezer's control file.
    file: PathBuf,
}

/// The inodes that Pods may be writing.
#[derive(Default)]
pub(super) struct Writers {
    pub(super) open: HashSet<u64>,
    pub(super) mapped: HashSet<u64>,
}

impl PodCgroup {
    pub(super) fn find(agent_dir: &Path, uid: &str) -> Option<Self> {
        let cgroups = Cgroups::detect(agent_dir).ok()?;
        let (root, name) = match cgroups.hierarchy() {
            Hierarchy::V2 { root } => (root, V2_FILE),
            Hierarchy::V1 { mounts } => (
                &mounts
                    .iter()
                    .find(|mount| mount.controllers.iter().any(|name| name == "freezer"))?
                    .path,
                V1_FILE,
            ),
        };
        let with_driver = |driver| {
            let cgroups = cgroups.clone().with_driver(driver);
            ["Guaranteed", "Burstable", "BestEffort"].map(|class| cgroups.pod_path(class, uid))
        };
        let paths = [Driver::Cgroupfs, Driver::Systemd]
            .into_iter()
            .flat_map(with_driver);
        let mut all = paths.map(|path| Self {
            uid: uid.to_owned(),
            file: root.join(path.trim_start_matches('/')).join(name),
        });
        all.find(|one| one.file.exists() && !one.processes().is_empty())
    }

    pub(super) fn processes(&self) -> Vec<PathBuf> {
        let (mut processes, mut directories) = (Vec::new(), vec![self.file.with_file_name("")]);
        while let Some(directory) = directories.pop() {
            let pids = fs::read_to_string(directory.join("cgroup.procs")).unwrap_or_default();
            processes.extend(pids.lines().map(|pid| Path::new("/proc").join(pid)));
            let entries = fs::read_dir(directory).into_iter().flatten().flatten();
            directories.extend(
                entries
                    .filter(|entry| entry.file_type().is_ok_and(|kind| kind.is_dir()))
                    .map(|entry| entry.path()),
            );
        }
        processes
    }

    fn is_frozen(&self) -> io::Result<bool> {
        Ok(match self.file.ends_with(V1_FILE) {
            true => fs::read_to_string(&self.file)?.trim() == "FROZEN",
            false => {
                fs::read_to_string(self.file.with_file_name("cgroup.events"))?.contains("frozen 1")
            }
        })
    }
}

impl Writers {
    /// `devices` are those of the volumes.
    pub(super) fn of(pods: &[PodCgroup], devices: &[u64]) -> Self {
        let mut writers = Self::default();
        for process in pods.iter().flat_map(PodCgroup::processes) {
            let descriptors = fs::read_dir(process.join("fd"))
                .into_iter()
                .flatten()
                .flatten();
            // The link's own mode is the descriptor's access mode.
            let writable = descriptors
                .filter(|link| link.metadata().is_ok_and(|link| link.mode() & 0o200 != 0));
            let files = writable.filter_map(|link| link.path().metadata().ok());
            writers.open.extend(
                files
                    .filter(|file| file.is_file() && devices.contains(&file.dev()))
                    .map(|file| file.ino()),
            );
        }
        writers.add_mapped(pods);
        writers
    }

    pub(super) fn add_mapped(&mut self, pods: &[PodCgroup]) {
        for process in pods.iter().flat_map(PodCgroup::processes) {
            let maps = fs::read(process.join("maps")).unwrap_or_default();
            self.mapped
                .extend(shared_writable_inodes(&String::from_utf8_lossy(&maps)));
        }
    }
}

/// Devices are not compared: btrfs reports another one here than in `stat`, and a false match only costs a copy.
fn shared_writable_inodes(maps: &str) -> impl Iterator<Item = u64> {
    maps.lines().filter_map(|line| {
        let mut fields = line.split(' ');
        let [_, b'w', _, b's'] = fields.nth(1)?.as_bytes() else {
            return None;
        };
        fields.nth(2)?.parse().ok()
    })
}

fn set(file: &Path, is_frozen: bool) -> io::Result<()> {
    let values = if file.ends_with(V1_FILE) {
        ["THAWED", "FROZEN"]
    } else {
        ["0", "1"]
    };
    fs::File::options()
        .write(true)
        .open(file)?
        .write_all(values[usize::from(is_frozen)].as_bytes())
}

/// Thaws when dropped.
pub(super) struct Frozen<'a> {
    pods: &'a [PodCgroup],
    pub(super) began: Instant,
    watchdog: Child,
    record: PathBuf,
    _pauses: Vec<Pause>,
    _exclusive: parking_lot::MutexGuard<'static, ()>,
}

impl<'a> Frozen<'a> {
    /// The watchdog thaws no earlier than `limit` after `began`. Fails with `TimedOut` if the Pods are not frozen by then.
    pub(super) fn freeze(
        pods: &'a [PodCgroup],
        limit: Duration,
        agent_dir: &Path,
    ) -> io::Result<Self> {
        // A backup and an update must not thaw each other's Pods.
        static EXCLUSIVE: parking_lot::Mutex<()> = parking_lot::Mutex::new(());
        let _exclusive = EXCLUSIVE
            .try_lock_for(limit)
            .ok_or(io::ErrorKind::TimedOut)?;
        let files = pods.iter().map(|pod| &pod.file);
        let record = agent_dir.join(RECORD_FILE);
        // A full disk is no reason to do without a backup.
        drop(fs::write(
            &record,
            String::from_iter(files.clone().map(|file| format!("{}\n", file.display()))),
        ));
        let mut command = Command::new("/proc/self/exe");
        command
            .arg0(WATCHDOG_NAME)
            .arg(limit.as_millis().to_string())
            .args(files)
            .env_clear();
        let mut watchdog = command
            .process_group(0)
            .stdin(Stdio::piped())
            .stdout(Stdio::piped())
            .spawn()?;
        let ready = watchdog
            .stdout
            .take()
            .map(|mut pipe| pipe.read_exact(&mut [0]));
        let _pauses = pods.iter().map(|pod| Pause::begin(&pod.uid)).collect();
        let mut frozen = Self {
            pods,
            began: Instant::now(),
            watchdog,
            record,
            _pauses,
            _exclusive,
        };
        ready.transpose()?;
        frozen
            .watchdog
            .stdin
            .as_mut()
            .map(|pipe| pipe.write_all(b"\n"))
            .transpose()?;
        for pod in pods {
            set(&pod.file, true)?;
        }
        for pod in pods {
            while !pod.is_frozen()? {
                if frozen.began.elapsed() >= limit {
                    return Err(io::ErrorKind::TimedOut.into());
                }
                std::thread::sleep(Duration::from_millis(1));
                // Version 1 may miss a process that was just starting.
                set(&pod.file, true)?;
            }
        }
        Ok(frozen)
    }
}

impl Drop for Frozen<'_> {
    fn drop(&mut self) {
        for pod in self.pods {
            drop(set(&pod.file, false));
        }
        // This closes its input.
        drop(self.watchdog.wait());
        drop(fs::remove_file(&self.record));
    }
}

/// Thaws what an earlier process left frozen.
pub(super) fn thaw_leftovers(agent_dir: &Path) {
    let record = agent_dir.join(RECORD_FILE);
    let text = match sampan_util::disk::read_text(&record) {
        Ok(Some(text)) => text,
        Ok(None) => return,
        Err(error) => return tracing::warn!(%error, "cannot tell whether Pods were left frozen"),
    };
    for file in text
        .lines()
        .map(Path::new)
        .filter(|file| file.ends_with(V1_FILE) || file.ends_with(V2_FILE))
    {
        drop(set(file, false));
    }
    drop(fs::remove_file(record));
}

/// `sampan-thaw MILLISECONDS FILE...`: thaws when its input closes, and from that long after the first byte on.
pub fn watchdog(arguments: &[OsString]) -> ExitCode {
    let Some((limit, files)) = arguments.split_first() else {
        return ExitCode::FAILURE;
    };
    let mut wait = Duration::from_millis(limit.to_string_lossy().parse().unwrap_or(0));
    drop(io::stdout().write_all(b"\n"));
    drop(io::stdin().read_exact(&mut [0]));
    let (alive, closed) = mpsc::channel::<()>();
    std::thread::spawn(move || {
        drop(io::copy(&mut io::stdin(), &mut io::sink()));
        drop(alive);
    });
    loop {
        let is_last = closed.recv_timeout(wait) != Err(RecvTimeoutError::Timeout);
        for file in files {
            drop(set(Path::new(file), false));
        }
        if is_last {
            return ExitCode::SUCCESS;
        }
        // A parent that was only slow may freeze after this.
        wait = Duration::from_millis(100);
    }
}

#[cfg(test)]
mod tests {
    #[test]
    fn only_shared_writable_mappings_change_files() {
        let maps = "7f00-7f01 rw-s 00000000 fe:00 11        /data/db-shm\n7f01-7f02 r--s 00000000 fe:00 12 /data/db\n\
                    7f02-7f03 rw-p 00000000 fe:00 13 /lib/libc.so\n";
        assert_eq!(Vec::from_iter(super::shared_writable_inodes(maps)), [11]);
    }
}
