//! What CSI drivers, DRA drivers and device plugins share: their directories, and gRPC over unix sockets.

pub mod csi;
pub mod devices;
pub mod dra;
pub mod pod_resources;
pub mod registration;
mod unary_server;

use crate::dirs::Dirs;
use parking_lot::Mutex;
use sampan_host::{Change, Journal};
use std::collections::HashMap;
use std::path::{Path, PathBuf};
use std::sync::{Arc, Weak};
use std::time::Duration;
use std::{fs, io};
use tokio::sync::OwnedMutexGuard;
use tonic::client::Grpc;
use tonic::{Request, Status, Streaming};
use tonic_prost::ProstCodec;

/// Below the agent's directory, with upstream's names.
pub const PLUGINS: &str = "plugins";
pub const REGISTRY: &str = "plugins_registry";
pub const DEVICE_PLUGINS: &str = "device-plugins";
pub const POD_RESOURCES: &str = "pod-resources";

/// The kubelet's root directory as plugins know it. Charts hard-code `/var/lib/kubelet`, so
/// `wanted` becomes a link to the agent's directory, unless another kubelet's files are there.
pub fn public_root(dirs: &Dirs, wanted: Option<&Path>, journal: Option<&Journal>) -> PathBuf {
    let Some(wanted) = wanted else {
        return dirs.root.clone();
    };
    match link(&dirs.root, wanted, journal) {
        Ok(()) => wanted.to_owned(),
        Err(error) => {
            tracing::warn!(path = %wanted.display(), %error, use_instead = %dirs.root.display(),
                "cannot use the usual kubelet directory; CSI drivers and device plugins must be configured with another");
            dirs.root.clone()
        }
    }
}

fn link(root: &Path, link: &Path, journal: Option<&Journal>) -> io::Result<()> {
    if link.canonicalize().is_ok_and(|target| target == root) {
        return Ok(());
    }
    let change = Change::File {
        path: link.to_owned(),
    };
    // Our own link leads elsewhere once the data directory has been moved.
    let is_ours = link.is_symlink() && journal.is_some_and(|journal| journal.contains(&change));
    let removed = match is_ours {
        true => fs::remove_file(link),
        false => fs::remove_dir(link),
    };
    match removed {
        Err(error) if error.kind() != io::ErrorKind::NotFound => return Err(error),
        _ => {}
    }
    if let Some(journal) = journal {
        journal.record(change).map_err(io::Error::other)?;
    }
    std::os::unix::fs::symlink(root, link)
}

/// A gRPC client of one socket; it reconnects by itself.
#[derive(Debug, Clone)]
pub struct PluginClient {
    channel: sampan_cri::Channel,
    service: &'static str,
    timeout: Duration,
    /// Keeps the path of [`short_path`] valid.
    _directory: Option<Arc<fs::File>>,
}

pub trait Message: prost::Message + Default + 'static {}
impl<T: prost::Message + Default + 'static> Message for T {}

impl PluginClient {
    pub fn new(socket: &Path, service: &'static str, timeout: Duration) -> Self {
        let (directory, short) = short_path(socket).unzip();
        Self {
            _directory: directory.map(Arc::new),
            channel: sampan_cri::connect_lazy(short.as_deref().unwrap_or(socket)),
            service,
            timeout,
        }
    }

    pub async fn stream<R: Message>(
        &self,
        method: &str,
        request: impl Message,
    ) -> Result<Streaming<R>, Status> {
        let path = format!("/{}/{method}", self.service)
            .parse()
            .map_err(|_| Status::internal("invalid method"))?;
        let mut grpc = Grpc::new(self.channel.clone());
        grpc.ready()
            .await
            .map_err(|error| Status::unavailable(sampan_util::chain(&error)))?;
        let response = grpc.server_streaming(Request::new(request), path, ProstCodec::default());
        Ok(response.await?.into_inner())
    }

    /// Like [`Self::try_call`], with the error as text for an event.
    pub async fn call<R: Message>(&self, method: &str, request: impl Message) -> Result<R, String> {
        let result = self.try_call(method, request).await;
        result.map_err(|status| describe_failure(method, &status))
    }

    /// A unary call, which on the wire is a stream of one message.
    async fn try_call<R: Message>(&self, method: &str, request: impl Message) -> Result<R, Status> {
        let call = async {
            let mut stream = self.stream(method, request).await?;
            let response = stream.message().await?;
            stream.trailers().await?;
            response.ok_or_else(|| Status::internal("no response"))
        };
        let late = |_| Err(Status::deadline_exceeded("context deadline exceeded"));
        tokio::time::timeout(self.timeout, call)
            .await
            .unwrap_or_else(late)
    }
}

fn describe_failure(method: &str, status: &Status) -> String {
    format!(
        "{method} failed: rpc error: code = {:?} desc = {}",
        status.code(),
        status.message()
    )
}

/// A path through the socket's open directory, if its own is too long to connect to. Drivers choose names that just fit
/// below `/var/lib/kubelet`, and the real directory has a longer path.
fn short_path(socket: &Path) -> Option<(fs::File, PathBuf)> {
    use std::os::fd::AsRawFd as _;
    const MAX_SOCKET_PATH: usize = 107;
    let parent = socket
        .parent()
        .filter(|_| socket.as_os_str().len() > MAX_SOCKET_PATH)?;
    let directory = fs::File::open(parent).ok()?;
    let path = Path::new("/proc/self/fd").join(directory.as_raw_fd().to_string());
    Some((directory, path.join(socket.file_name()?)))
}

/// Serializes the calls about one volume or claim.
#[derive(Default)]
pub(crate) struct KeyedLocks(Mutex<HashMap<String, Weak<tokio::sync::Mutex<()>>>>);

impl KeyedLocks {
    async fn lock(&self, key: &str) -> OwnedMutexGuard<()> {
        self.get(key).lock_owned().await
    }

    pub(crate) fn blocking_lock(&self, key: &str) -> OwnedMutexGuard<()> {
        self.get(key).blocking_lock_owned()
    }

    fn get(&self, key: &str) -> Arc<tokio::sync::Mutex<()>> {
        let mut locks = self.0.lock();
        locks.retain(|_, lock| lock.strong_count() > 0);
        let lock = locks.get(key).and_then(Weak::upgrade).unwrap_or_default();
        locks.insert(key.to_owned(), Arc::downgrade(&lock));
        lock
    }
}

/// The unix sockets in a directory, with inode and mtime to detect a recreated socket.
fn sockets(directory: &Path) -> Vec<(PathBuf, (u64, i64))> {
    use std::os::unix::fs::{FileTypeExt, MetadataExt};
    let entries = fs::read_dir(directory).into_iter().flatten().flatten();
    let sockets = entries.filter_map(|entry| {
        let found = entry
            .metadata()
            .ok()
            .filter(|found| found.file_type().is_socket())?;
        Some((entry.path(), (found.ino(), found.mtime_nsec())))
    });
    sockets.collect()
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use super::*;

    #[test]
    fn the_usual_directory_is_taken_only_if_no_other_kubelet_has_it() {
        let base = std::env::temp_dir().join(format!("sampan-root-{}", rand::random::<u64>()));
        for directory in ["agent", "empty", "taken/pods"] {
            fs::create_dir_all(base.join(directory)).unwrap();
        }
        let dirs = Dirs::new(&base.join("agent"));
        for name in ["absent", "empty", "empty"] {
            assert_eq!(
                public_root(&dirs, Some(&base.join(name)), None),
                base.join(name)
            );
            assert_eq!(base.join(name).canonicalize().unwrap(), dirs.root);
        }
        assert_eq!(
            public_root(&dirs, Some(&base.join("taken")), None),
            dirs.root
        );
        assert!(base.join("taken/pods").exists());
        fs::remove_dir_all(base).unwrap();
    }

    #[test]
    fn our_link_follows_a_moved_data_directory_and_a_foreign_link_stays() {
        let base = std::env::temp_dir().join(format!("sampan-moved-{}", rand::random::<u64>()));
        fs::create_dir_all(base.join("card")).unwrap();
        let journal = Journal::open(base.join("journal")).unwrap();
        let (ours, foreign) = (base.join("ours"), base.join("foreign"));
        std::os::unix::fs::symlink("unmounted-disk", &foreign).unwrap();
        public_root(&Dirs::new(&base.join("card")), Some(&ours), Some(&journal));
        fs::rename(base.join("card"), base.join("ssd")).unwrap();
        let dirs = Dirs::new(&base.join("ssd"));
        assert_eq!(public_root(&dirs, Some(&ours), Some(&journal)), ours);
        assert_eq!(ours.canonicalize().unwrap(), dirs.root);
        assert_eq!(
            public_root(&dirs, Some(&foreign), Some(&journal)),
            dirs.root
        );
        assert_eq!(foreign.read_link().unwrap(), Path::new("unmounted-disk"));
        fs::remove_dir_all(base).unwrap();
    }
}
