//! Exposes container logs where log collectors expect them: `/var/log/pods`, and
//! `/var/log/containers` with one symlink per container.
//!
//! The files stay below the data directory, and their directories are bind-mounted. Two nodes on
//! one machine, or another Kubernetes, therefore never clean up each other's logs; the first to
//! mount wins. Upstream counterpart: `podLogsDir` and the symlinks of `kuberuntime/legacy.go`.

mod leftovers;

use crate::config::container::log_path;
use crate::dirs::{Dirs, MAX_NAME_LEN};
use crate::pod;
use crate::volumes::mount;
use jiff::Timestamp;
use k8s_openapi::api::core::v1::Pod;
use sampan_host::{Change, Journal};
use sampan_util::disk;
use std::fs;
use std::io::{self, ErrorKind};
use std::os::unix::fs::{MetadataExt, symlink};
use std::path::{Path, PathBuf};

/// The links to the logs of a node's containers.
#[derive(Debug, Clone)]
pub struct LogLinks {
    folder: PathBuf,
    /// The real pod log directory, and the path where collectors see it.
    logs: PathBuf,
    shown: PathBuf,
}

impl LogLinks {
    /// `shown` is `/var/log/pods`; the symlinks appear in its sibling `containers`.
    pub fn new(dirs: &Dirs, shown: &Path) -> Self {
        Self {
            folder: dirs.log_links.clone(),
            logs: dirs.logs.clone(),
            shown: shown.to_owned(),
        }
    }

    /// Bind-mounts both directories and removes dangling symlinks. Failures are only logged.
    pub fn expose(&self, journal: Option<&Journal>) {
        self.sweep();
        let containers = self.shown.with_file_name("containers");
        for (ours, theirs) in [(&self.logs, &self.shown), (&self.folder, &containers)] {
            if let Err(error) = show(ours, theirs, journal) {
                let path = theirs.display();
                tracing::warn!(%path, %error, "log collectors will not find container logs in this directory");
                // The symlinks lead through the first directory.
                return;
            }
        }
    }

    pub fn add(&self, pod: &Pod, container: &str, id: &str, restart_count: u32) -> io::Result<()> {
        let folder = Dirs::log_name(pod);
        let log = self
            .shown
            .join(folder)
            .join(log_path(container, restart_count));
        match symlink(log, self.folder.join(link_name(pod, container, id))) {
            Err(error) if error.kind() == ErrorKind::AlreadyExists => Ok(()),
            result => result,
        }
    }

    /// Best effort: leftovers are removed at the next start.
    pub fn remove(&self, pod: &Pod, container: &str, id: &str) {
        let _gone = fs::remove_file(self.folder.join(link_name(pod, container, id)));
    }

    /// Removes the links to all logs of a Pod, also those of runs that the runtime no longer has. Best effort.
    pub fn remove_all(&self, pod: &Pod) {
        let logs = self.shown.join(Dirs::log_name(pod));
        self.remove_where(|target| target.starts_with(&logs));
    }

    fn sweep(&self) {
        self.remove_where(|target| {
            let log = target.strip_prefix(&self.shown).ok();
            !log.is_some_and(|log| self.logs.join(log).exists())
        });
    }

    fn remove_where(&self, is_obsolete: impl Fn(&Path) -> bool) {
        let links = fs::read_dir(&self.folder).into_iter().flatten().flatten();
        for link in links.map(|entry| entry.path()) {
            if is_obsolete(&fs::read_link(&link).unwrap_or_default()) {
                let _gone = fs::remove_file(link);
            }
        }
    }
}

/// `pod_namespace_container-id.log`, which collectors parse.
fn link_name(pod: &Pod, container: &str, id: &str) -> String {
    let mut name = format!("{}_{}_{container}", pod::name(pod), pod::namespace(pod));
    let end = format!("-{id}.log");
    name.truncate(name.floor_char_boundary(MAX_NAME_LEN.saturating_sub(end.len())));
    name + &end
}

fn show(ours: &Path, theirs: &Path, journal: Option<&Journal>) -> io::Result<()> {
    let is_there = match fs::metadata(theirs) {
        Ok(found) => {
            let own = fs::metadata(ours)?;
            if (found.dev(), found.ino()) == (own.dev(), own.ino()) {
                return Ok(());
            }
            true
        }
        Err(error) if error.kind() == ErrorKind::NotFound => false,
        Err(error) => return Err(error),
    };
    let record = |change| match journal {
        Some(journal) => journal.record(change).map(drop).map_err(io::Error::other),
        None => Ok(()),
    };
    if is_there {
        // The mount may be left from a node whose data directory was deleted.
        mount::unmount_if_lost(theirs)?;
        if mount::is_mount_point(&theirs.canonicalize()?)? {
            return Err(io::Error::other("something else is mounted there"));
        }
        let moved = leftovers::move_aside(theirs, Path::new("/proc"), Timestamp::now());
        if let Some(aside) = moved.map_err(io::Error::other)? {
            tracing::info!(path = %aside.display(), "moved aside the logs of an earlier kubelet");
        }
    }
    if !disk::exists(theirs)? {
        record(Change::Directory {
            path: theirs.to_owned(),
            recursive: false,
        })?;
        fs::create_dir_all(theirs)?;
    }
    record(Change::Mount {
        target: theirs.to_owned(),
    })?;
    mount::bind(ours, theirs)
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use super::*;
    use k8s_openapi::apimachinery::pkg::apis::meta::v1::ObjectMeta;

    fn pod(name: &str) -> Pod {
        let metadata = ObjectMeta {
            name: Some(name.to_owned()),
            namespace: Some("apps".to_owned()),
            uid: Some("1-2-3".to_owned()),
            ..ObjectMeta::default()
        };
        Pod {
            metadata,
            ..Pod::default()
        }
    }

    fn folder(name: &str) -> PathBuf {
        let path = std::env::temp_dir().join(format!("sampan-logs-{name}-{}", std::process::id()));
        drop(fs::remove_dir_all(&path));
        fs::create_dir_all(&path).unwrap();
        path
    }

    fn names(folder: &Path) -> Vec<String> {
        let entries = fs::read_dir(folder).unwrap();
        let names = entries.map(|entry| entry.unwrap().file_name().into_string().unwrap());
        let mut names: Vec<_> = names.collect();
        names.sort();
        names
    }

    #[test]
    fn names_of_links_can_be_taken_apart_and_fit() {
        let id = "0".repeat(64);
        let name = link_name(&pod("web-0"), "main", &id);
        assert_eq!(name, format!("web-0_apps_main-{id}.log"));
        let long = link_name(&pod(&"a".repeat(253)), "main", &id);
        assert_eq!(long.len(), MAX_NAME_LEN);
        assert!(long.ends_with(&format!("-{id}.log")));
    }

    #[test]
    #[ignore = "needs root"]
    fn collectors_follow_links_to_logs_and_others_logs_are_left_alone() {
        let root = folder("show");
        let dirs = Dirs::new(&root.join("agent"));
        for path in [&dirs.logs, &dirs.log_links] {
            fs::create_dir_all(path).unwrap();
        }
        let old = format!("apps_old_{}", "0".repeat(32));
        fs::create_dir_all(root.join("pods").join(&old)).unwrap();
        let links = LogLinks::new(&dirs, &root.join("pods"));
        let journal = Journal::open(root.join("host-journal")).unwrap();
        links.expose(Some(&journal));
        links.expose(Some(&journal));
        let aside = names(&root)
            .into_iter()
            .find(|name| name.starts_with("pods.old-"));
        assert_eq!(names(&root.join(aside.unwrap())), [old]);
        let log = dirs.of(&pod("web")).logs.join("main/2.log");
        fs::create_dir_all(log.parent().unwrap()).unwrap();
        fs::write(&log, "a line").unwrap();
        links.add(&pod("web"), "main", "new", 2).unwrap();
        links.add(&pod("web"), "main", "lost", 1).unwrap();
        let read = fs::read_to_string(root.join("containers/web_apps_main-new.log"));
        assert_eq!(read.unwrap(), "a line");
        links.expose(Some(&journal));
        assert_eq!(names(&dirs.log_links), ["web_apps_main-new.log"]);
        links.remove(&pod("web"), "main", "new");
        assert!(names(&root.join("containers")).is_empty());
        links.add(&pod("web"), "main", "freed", 2).unwrap();
        links.add(&pod("db"), "main", "other", 0).unwrap();
        links.remove_all(&pod("web"));
        assert_eq!(names(&dirs.log_links), ["db_apps_main-other.log"]);

        // A second node of the machine, and one that comes after both.
        let other = Dirs::new(&root.join("other"));
        let third = Dirs::new(&root.join("third"));
        for path in [&other.logs, &other.log_links, &third.logs, &third.log_links] {
            fs::create_dir_all(path).unwrap();
        }
        LogLinks::new(&other, &root.join("pods")).expose(None);
        assert_eq!(names(&root.join("pods")), ["apps_web_1-2-3"]);
        fs::remove_dir_all(root.join("agent")).unwrap();
        LogLinks::new(&third, &root.join("pods")).expose(None);
        fs::write(third.logs.join("here"), "").unwrap();
        assert_eq!(names(&root.join("pods")), ["here"]);

        mount::unmount_below(&root).unwrap();
        fs::remove_dir_all(root).unwrap();
    }
}
