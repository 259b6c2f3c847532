//! A cgroup v2 hierarchy whose root is not the kernel's, as in a container with a cgroup namespace.
//!
//! Only the kernel's root may both hold processes and pass the memory controller on. So the processes of a nested root
//! move to a cgroup of their own before any Pod's cgroup is created.

use super::driver::{DELEGATED, file_error, make};
use super::{Error, Hierarchy};
use rustix::fs::StatVfsMountFlags;
use std::fs;
use std::io;
use std::path::Path;
use std::time::Duration;

/// The name that other distributions use. `docker exec` follows the first process into it.
const LEAF: &str = "init";
const MAX_ATTEMPTS: u32 = 40;
/// The container's runtime may have a process in the root for a moment, which cannot be moved from inside.
const RETRY_DELAY: Duration = Duration::from_millis(50);

/// Why no container can start below a root.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum RootFault {
    ReadOnly,
    /// Controllers were enabled while it held processes, so its children cannot hold any.
    Threaded,
}

impl Hierarchy {
    /// Empties a nested root and enables its controllers. Does nothing on a host. May block for two seconds.
    pub fn vacate_root(&self) -> Result<(), Error> {
        let Self::V2 { root } = self else {
            return Ok(());
        };
        if nested_type(root).is_none() || processes(root)?.is_empty() {
            return Ok(());
        }

        tracing::info!("moving the processes of this container to the cgroup /{LEAF}");
        make(&root.join(LEAF))?;
        for _ in 1..MAX_ATTEMPTS {
            match move_and_enable(root) {
                Err(Error::File { source, .. }) if source.kind() == io::ErrorKind::ResourceBusy => {
                    std::thread::sleep(RETRY_DELAY);
                }
                result => return result,
            }
        }
        move_and_enable(root)
    }

    pub fn root_fault(&self) -> Option<RootFault> {
        let root = self.directory("cpu", "/")?;
        let mount = rustix::fs::statvfs(&root).ok()?;
        if mount.f_flag.contains(StatVfsMountFlags::RDONLY) {
            return Some(RootFault::ReadOnly);
        }
        (nested_type(&root)?.trim() != "domain").then_some(RootFault::Threaded)
    }
}

/// The kernel's own root has no type.
fn nested_type(root: &Path) -> Option<String> {
    fs::read_to_string(root.join("cgroup.type")).ok()
}

fn processes(cgroup: &Path) -> Result<String, Error> {
    let file = cgroup.join("cgroup.procs");
    fs::read_to_string(&file).map_err(file_error("read", &file))
}

fn move_and_enable(root: &Path) -> Result<(), Error> {
    let target = root.join(LEAF).join("cgroup.procs");
    // A process of another PID namespace is listed as 0.
    for pid in processes(root)?.lines().filter(|pid| *pid != "0") {
        match fs::write(&target, pid) {
            Err(error) if error.raw_os_error() == Some(libc::ESRCH) => {}
            result => result.map_err(file_error("write", &target))?,
        }
    }

    // One write, which fails whole while a process is left. Alone, `+cpu` would succeed and make the root threaded.
    let file = root.join("cgroup.controllers");
    let available = fs::read_to_string(&file).map_err(file_error("read", &file))?;
    let wanted = available
        .split_whitespace()
        .filter(|name| DELEGATED.contains(name));
    let request = Vec::from_iter(wanted.map(|name| format!("+{name}"))).join(" ");
    let file = root.join("cgroup.subtree_control");
    fs::write(&file, request).map_err(file_error("write", &file))
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use super::*;

    #[test]
    fn only_a_nested_root_is_vacated() {
        let root = std::env::temp_dir().join(format!("sampan-nested-{}", std::process::id()));
        fs::create_dir_all(&root).unwrap();
        let write = |name: &str, text: &str| fs::write(root.join(name), text).unwrap();
        let read = |name: &str| fs::read_to_string(root.join(name)).unwrap();
        write("cgroup.procs", "1\n0\n");
        write("cgroup.controllers", "cpu memory rdma\n");
        let hierarchy = Hierarchy::V2 { root: root.clone() };
        hierarchy.vacate_root().unwrap();
        assert!(!root.join(LEAF).exists());
        assert_eq!(hierarchy.root_fault(), None);

        write("cgroup.type", "domain\n");
        hierarchy.vacate_root().unwrap();
        assert_eq!(read("init/cgroup.procs"), "1");
        assert_eq!(read("cgroup.subtree_control"), "+cpu +memory");
        assert_eq!(hierarchy.root_fault(), None);

        write("cgroup.type", "domain threaded\n");
        assert_eq!(hierarchy.root_fault(), Some(RootFault::Threaded));
        fs::remove_dir_all(&root).unwrap();
    }
}
