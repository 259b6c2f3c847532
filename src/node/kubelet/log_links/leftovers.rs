//! Moves aside the logs that another kubelet has left, unless it still runs. Nothing is deleted. Blocking.

use std::fs;
use std::io;
use std::os::unix::fs::MetadataExt as _;
use std::path::{Path, PathBuf};

use jiff::Timestamp;
use sampan_util::disk;

/// These hold nothing but a kubelet's logs. A directory that the owner has named may hold anything.
const STANDARD_DIRECTORIES: [&str; 2] = ["/var/log/pods", "/var/log/containers"];
/// The names of processes that contain a kubelet: upstream's, MicroK8s's and k3s's.
const KUBELETS: [&str; 5] = ["kubelet", "kubelite", "k3s", "k3s-agent", "k3s-server"];
/// A static Pod's UID has no dashes.
const MIN_ID_LEN: usize = 32;
/// Set on a link in `/proc/PID/fd` if the file is open for writing.
const WRITABLE: u32 = 0o200;

#[derive(Debug, thiserror::Error)]
pub(super) enum Error {
    #[error("process {0} still writes logs there")]
    InUse(String),
    #[error("it holds {}, which is no container log", .0.display())]
    Foreign(PathBuf),
    #[error("cannot move the old logs aside: {0}")]
    Move(io::Error),
    #[error(transparent)]
    Disk(#[from] disk::Error),
}

/// Renames `directory` unless it is empty, and returns its new path. `proc` is where procfs is mounted.
pub(super) fn move_aside(
    directory: &Path,
    proc: &Path,
    now: Timestamp,
) -> Result<Option<PathBuf>, Error> {
    let entries = disk::list(directory)?.unwrap_or_default();
    if entries.is_empty() {
        return Ok(None);
    }
    let is_standard = STANDARD_DIRECTORIES.map(Path::new).contains(&directory);
    if !is_standard && let Some(other) = entries.into_iter().find(|entry| !is_log(entry)) {
        return Err(Error::Foreign(other));
    }

    let real = directory.canonicalize().map_err(Error::Move)?;
    let processes = disk::list(proc)?.unwrap_or_default();
    if let Some(process) = processes.iter().find(|process| logs_to(process, &real)) {
        let pid = process.file_name().unwrap_or_default();
        return Err(Error::InUse(pid.to_string_lossy().into_owned()));
    }

    // A rename replaces no directory that has files.
    let time = sampan_data_dir::replaced::timestamp(now);
    let aside = directory.with_added_extension(format!("old-{time}"));
    fs::rename(directory, &aside).map_err(Error::Move)?;
    Ok(Some(aside))
}

/// Whether the name is that of a Pod's directory, `NAMESPACE_POD_UID`, or of a container's link, `POD_NAMESPACE_NAME-ID.log`.
fn is_log(entry: &Path) -> bool {
    let name = entry.file_name().unwrap_or_default().to_string_lossy();
    let parts = match name.strip_suffix(".log") {
        Some(link) => link.rsplit_once('-'),
        None => name.rsplit_once('_'),
    };
    let is_id_char = |char: char| char.is_ascii_hexdigit() || char == '-';
    parts.is_some_and(|(_, id)| id.len() >= MIN_ID_LEN && id.chars().all(is_id_char))
}

/// Whether a process is a kubelet, which may start a container at any time, or a runtime that has a log open.
fn logs_to(process: &Path, directory: &Path) -> bool {
    let name = fs::read_to_string(process.join("comm")).unwrap_or_default();
    let may_write = KUBELETS.contains(&name.trim_end()) || writes_below(process, directory);
    may_write && sees(process, directory)
}

/// A collector only reads, and so does not count.
fn writes_below(process: &Path, directory: &Path) -> bool {
    let descriptors = fs::read_dir(process.join("fd")).into_iter().flatten();
    descriptors.flatten().any(|descriptor| {
        fs::read_link(descriptor.path()).is_ok_and(|file| file.starts_with(directory))
            && descriptor
                .metadata()
                .is_ok_and(|link| link.mode() & WRITABLE != 0)
    })
}

/// A kubelet in a container, as with kind or k3d, has a directory of its own at the same path.
fn sees(process: &Path, directory: &Path) -> bool {
    let id = |path: &Path| fs::metadata(path).map(|found| (found.dev(), found.ino()));
    let relative = directory.strip_prefix("/").unwrap_or(directory);
    match (id(&process.join("root").join(relative)), id(directory)) {
        (Ok(theirs), Ok(ours)) => theirs == ours,
        (Err(error), _) => error.kind() != io::ErrorKind::NotFound,
        (_, Err(_)) => true,
    }
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use std::os::unix::fs::symlink;

    use super::*;

    const POD: &str = "kube-system_coredns_0b1c2d3e-0000-4000-8000-000000000001";

    /// A machine with one old log, and no process.
    struct Machine(PathBuf);

    impl Machine {
        fn new() -> Self {
            let root = std::env::temp_dir().join(format!("sampan-old-{}", rand::random::<u64>()));
            fs::create_dir_all(root.join("pods").join(POD)).unwrap();
            fs::create_dir(root.join("proc")).unwrap();
            let machine = Self(root);
            fs::write(machine.log(), "old").unwrap();
            machine
        }

        fn log(&self) -> PathBuf {
            self.0.join("pods").join(POD).join("0.log")
        }

        fn add_process(&self, pid: &str, name: &str, root: &Path) {
            let process = self.0.join("proc").join(pid);
            fs::create_dir(&process).unwrap();
            fs::write(process.join("comm"), format!("{name}\n")).unwrap();
            symlink(root, process.join("root")).unwrap();
        }

        fn move_aside(&self) -> Result<Option<PathBuf>, Error> {
            move_aside(
                &self.0.join("pods"),
                &self.0.join("proc"),
                Timestamp::UNIX_EPOCH,
            )
        }
    }

    impl Drop for Machine {
        fn drop(&mut self) {
            fs::remove_dir_all(&self.0).unwrap();
        }
    }

    #[test]
    fn logs_are_moved_once_nothing_writes_them() {
        let machine = Machine::new();
        symlink("/proc/self", machine.0.join("proc/1")).unwrap();
        let runtime = fs::File::options()
            .append(true)
            .open(machine.log())
            .unwrap();
        assert!(matches!(machine.move_aside(), Err(Error::InUse(_))));

        drop(runtime);
        let _collector = fs::File::open(machine.log()).unwrap();
        let aside = machine.move_aside().unwrap().unwrap();
        assert_eq!(aside, machine.0.join("pods.old-19700101T000000Z"));
        assert_eq!(fs::read(aside.join(POD).join("0.log")).unwrap(), b"old");
    }

    #[test]
    fn an_idle_kubelet_keeps_its_logs_unless_it_has_another_root() {
        let machine = Machine::new();
        machine.add_process("1", "kubelet", &machine.0.join("proc"));
        machine.add_process("2", "k3s-server", Path::new("/"));
        assert!(matches!(machine.move_aside(), Err(Error::InUse(pid)) if pid == "2"));

        fs::remove_dir_all(machine.0.join("proc/2")).unwrap();
        assert!(machine.move_aside().unwrap().is_some());
    }

    #[test]
    fn a_directory_with_other_files_stays() {
        let machine = Machine::new();
        let link = format!("web.1_default_main-{}.log", "0".repeat(64));
        symlink("nowhere", machine.0.join("pods").join(link)).unwrap();
        let photos = machine.0.join("pods/my_photos");
        fs::create_dir(&photos).unwrap();
        assert!(matches!(machine.move_aside(), Err(Error::Foreign(path)) if path == photos));

        fs::remove_dir(photos).unwrap();
        assert!(machine.move_aside().unwrap().is_some());
    }
}
