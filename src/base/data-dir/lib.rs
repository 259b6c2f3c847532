//! The data directory's lock, and the node state that other commands read from the directory.
#![cfg_attr(not(test), warn(clippy::disallowed_methods))]

pub mod replaced;
mod scratch;

use std::fs::{File, TryLockError};
use std::io;
use std::os::unix::fs::{FileExt, MetadataExt as _};
use std::path::Path;
use std::time::SystemTime;

use anyhow::Context;
use sampan_api::user::well_known;
use sampan_config::Settings;
use sampan_pki::CertificateInfo;
use sampan_util::disk;

pub use scratch::Scratch;

/// In the server directory, from `sampan restore --from` until the controller has marked all volumes.
pub const RECOVERY_FILE: &str = "recover-volumes.json";
/// In the server directory, from any restore until the cluster has started a branch of its own in the backup repository.
pub const NEW_BRANCH_FILE: &str = "new-backup-branch";
/// In the server directory, from any restore until the reboot that the backup may hold is cancelled.
pub const RESTORED_REBOOTS: &str = "restored-reboots";
/// In the data directory: one line for each failing component, with the reason.
pub const FAILING: &str = "failing-parts";
/// Advice on changing a machine's role without losing data, such as its volumes.
pub const MOVE_ASIDE: &str = "run `sampan uninstall` and move the data directory aside";
/// An agent's copy of the cluster's settings, below its data directory.
pub const CLUSTER_FILE: &str = "cluster.json";
/// In the server directory, from the restore of a member's backup until the next start. That start founds a new cluster on the
/// data, even if the options still name a server to join.
pub const RESTORED_MEMBER: &str = "restored-member";
/// In the server directory, from any restore until the next start. Only that start may replace a cluster in etcd.
pub const RESTORED_STORE: &str = "db/restored";
/// An empty file in a replaced store, once the server has caught up and has reported what was lost with it.
pub const REPORTED_FILE: &str = "reported";
/// Below the data directory: the name that `sampan restore --as-server` chose. It counts until the node has a certificate.
pub const RESTORED_NODE_NAME: &str = "agent/tls/restored-node-name";

/// Locks the data directory. Fails if another process holds the lock, since the two would corrupt each other's data.
pub fn lock(data_dir: &Path) -> anyhow::Result<File> {
    let created = disk::create_dir(data_dir, disk::EXECUTABLE).map_err(disk::Error::into_cause);
    created.with_context(|| {
        format!(
            "cannot create the data directory {}; choose another one with --data-dir",
            data_dir.display()
        )
    })?;
    let path = data_dir.join("lock");
    match sampan_lock::lock_file(&path) {
        Ok(file) => {
            if let Err(error) = note_process(&file) {
                // Only the lock matters. A server with a full disk must start, so that the user can delete something.
                tracing::error!(path = %path.display(), %error, "cannot write the PID to the lock file");
            }
            Ok(file)
        }
        Err(TryLockError::WouldBlock) => anyhow::bail!(
            "another sampan already runs on {}; stop it, or give another --data-dir",
            data_dir.display()
        ),
        Err(TryLockError::Error(error)) => Err(error).with_context(|| {
            format!(
                "cannot write {}; make its disk writable, or choose another directory with --data-dir",
                path.display()
            )
        }),
    }
}

/// Writes the PID for `sampan uninstall`, padded with newlines to a fixed length. A single write in place needs no
/// space on a full disk, and readers never see a partial PID.
fn note_process(file: &File) -> io::Result<()> {
    const LENGTH: usize = 12;
    let mut text = std::process::id().to_string();
    while text.len() < LENGTH {
        text.push('\n');
    }
    let written = file.write_all_at(text.as_bytes(), 0);
    if written.is_err() {
        // An empty file is better than a stale PID.
        file.set_len(0)?;
    }
    written
}

/// Whether a process of root or of the directory's owner holds the lock. `None` if there is no lock file to read.
pub fn is_running(data_dir: &Path) -> Option<bool> {
    let file = File::open(data_dir.join("lock")).ok()?;
    // A shared lock does not block concurrent checks, and is released when the file is closed.
    Some(sampan_lock::is_locked(&file))
}

/// When the running process took the lock, in Unix seconds. `None` if the clock has since been set back to before that
/// time.
pub fn running_since(data_dir: &Path) -> Option<i64> {
    let taken = std::fs::metadata(data_dir.join("lock"))
        .ok()?
        .modified()
        .ok()?;
    let seconds = taken.duration_since(SystemTime::UNIX_EPOCH).ok()?.as_secs();
    taken.elapsed().ok()?;
    i64::try_from(seconds).ok()
}

/// Whether the process that holds the lock listens on a TCP port.
#[expect(
    clippy::disallowed_methods,
    reason = "it only explains a port that is in use"
)]
pub fn listens(data_dir: &Path, port: u16) -> bool {
    if is_running(data_dir) != Some(true) {
        return false;
    }

    // A full or failing disk can lose the PID in the file, so the kernel's table counts too.
    let lock = data_dir.join("lock");
    let noted = std::fs::read_to_string(&lock).unwrap_or_default();
    let table = std::fs::read_to_string("/proc/locks").unwrap_or_default();
    let inode = std::fs::metadata(&lock).map_or(0, |found| found.ino());
    lock_holders(&table, inode)
        .chain([noted.trim()])
        .any(|pid| {
            let process = Path::new("/proc").join(pid);
            sampan_util::listeners::port_of(&process, &process, |_, found| found == port).is_some()
        })
}

/// The PIDs that `/proc/locks` lists with an exclusive `flock` on this inode. Devices are not compared, because btrfs and
/// overlayfs report another one there than to `stat`.
fn lock_holders(table: &str, inode: u64) -> impl Iterator<Item = &str> {
    table.lines().filter_map(move |line| {
        let [_, "FLOCK", _, "WRITE", pid, file, ..] = Vec::from_iter(line.split_whitespace())[..]
        else {
            return None;
        };
        (file.rsplit(':').next()?.parse() == Ok(inode)).then_some(pid)
    })
}

/// The failing components that the running process has recorded. Empty if no process is running.
#[expect(clippy::disallowed_methods, reason = "the log has the same failures")]
pub fn read_failing(data_dir: &Path) -> Vec<String> {
    let pid = std::fs::read_to_string(data_dir.join("lock")).unwrap_or_default();
    let is_running = !pid.is_empty() && Path::new("/proc").join(pid.trim()).exists();
    if !is_running {
        return Vec::new();
    }
    let text = std::fs::read_to_string(data_dir.join(FAILING)).unwrap_or_default();
    text.lines().map(str::to_owned).collect()
}

/// For display: `None` also if [`read_node_name`] fails.
pub fn stored_node_name(settings: &Settings) -> Option<String> {
    read_node_name(&settings.data_dir).ok()?
}

/// The node name in the kubelet's certificates. `None` before the node's first start, and if they are all damaged.
///
/// Fails if only a file that is unreadable could have told, because a node under another name is another node.
pub fn read_node_name(data_dir: &Path) -> Result<Option<String>, disk::Error> {
    let mut outcome = Ok(None);
    for name in [
        "agent/tls/client-kubelet.crt",
        "agent/tls/serving-kubelet.crt",
        RESTORED_NODE_NAME,
    ] {
        let found = match unless_foreign(disk::read_text(&data_dir.join(name))) {
            Err(error @ disk::Error::Unreadable { .. }) => {
                outcome = Err(error);
                continue;
            }
            Ok(Some(text)) if name == RESTORED_NODE_NAME => {
                Some(text).filter(|text| sampan_config::values::is_node_name(text))
            }
            Ok(Some(text)) => node_name_in(&text),
            Ok(None) | Err(_) => None,
        };
        if found.is_some() {
            return Ok(found);
        }
    }
    outcome
}

fn node_name_in(certificate: &str) -> Option<String> {
    let user = CertificateInfo::from_pem(certificate).ok()?.common_name;
    let name = user.strip_prefix(well_known::NODE_USER_PREFIX);
    name.map(str::to_owned)
}

/// Takes a file for absent if the data directory is none that this user could run a node on, which is reported elsewhere.
pub fn unless_foreign<T>(read: Result<Option<T>, disk::Error>) -> Result<Option<T>, disk::Error> {
    match read.as_ref().map_err(disk::Error::kind) {
        Err(io::ErrorKind::NotADirectory) => Ok(None),
        Err(io::ErrorKind::PermissionDenied) if !rustix::process::geteuid().is_root() => Ok(None),
        _ => read,
    }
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
        lock.set_len(0).unwrap();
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

    #[test]
    fn a_node_name_that_cannot_be_read_is_not_absent() {
        let scratch = crate::Scratch::create(&std::env::temp_dir(), "sampan-name").unwrap();
        assert_eq!(read_node_name(&scratch.path).unwrap(), None);

        std::fs::create_dir_all(scratch.path.join("agent/tls/client-kubelet.crt")).unwrap();
        let error = read_node_name(&scratch.path).unwrap_err().to_string();
        assert!(error.contains("client-kubelet.crt"), "{error}");

        std::fs::write(scratch.path.join("agent/tls/serving-kubelet.crt"), "cut").unwrap();
        std::fs::write(scratch.path.join(RESTORED_NODE_NAME), "pi").unwrap();
        assert_eq!(
            read_node_name(&scratch.path).unwrap().as_deref(),
            Some("pi")
        );
    }
}
