//! Measures a Pod's local ephemeral storage: emptyDir volumes, logs and writable layers.

use crate::context::Context;
use crate::manager::PodView;
use crate::pod;
use crate::retained;
use k8s_openapi::api::core::v1::Pod;
use sampan_api::quantity::Quantity;
use sampan_cri::runtime::v1::{ContainerStatsFilter, ListContainerStatsRequest};
use sampan_util::mountinfo::{self, MountInfo};
use sampan_util::task;
use std::collections::{HashMap, HashSet};
use std::os::unix::fs::MetadataExt;
use std::path::Path;
use std::time::Duration;

const RUNTIME_TIMEOUT: Duration = Duration::from_secs(10);

#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct Size {
    pub bytes: u64,
    pub inodes: u64,
}

/// By the name of the volume or container.
#[derive(Debug, Default)]
pub struct PodDiskUsage {
    pub empty_dirs: HashMap<String, Size>,
    pub logs: HashMap<String, Size>,
    pub layers: HashMap<String, Size>,
}

pub async fn measure(context: &Context, view: &PodView) -> PodDiskUsage {
    let (dirs, owned) = (context.dirs.of(&view.pod), view.clone());
    let agent_dir = context.dirs.root.clone();
    let walk = task::spawn_blocking(move || {
        let PodView { pod, runtime, .. } = &owned;
        let volume = |name| size_of(&dirs.volume("kubernetes.io~empty-dir", name));
        let logs = pod::containers(pod)
            .map(|(_, c)| (c.name.clone(), size_of(&dirs.container_logs(&c.name))));
        let mounts = mountinfo::read().unwrap_or_default();
        let mut layers =
            HashMap::<_, _>::from_iter(runtime.live().filter_map(|run| {
                Some((run.name.clone(), upper_dir(&mounts, &run.id)?.to_owned()))
            }));
        // These also count while the container waits for its restart.
        layers.extend(retained::layers_of(&agent_dir, pod));
        let layers = layers
            .into_iter()
            .map(|(name, path)| (name, size_of(&path)));
        PodDiskUsage {
            empty_dirs: empty_dirs(pod)
                .map(|(name, _)| (name.to_owned(), volume(name)))
                .collect(),
            logs: logs.collect(),
            layers: layers.collect(),
        }
    });
    let mut usage = walk.await.unwrap_or_default();
    if view
        .runtime
        .live()
        .any(|run| !usage.layers.contains_key(&run.name))
    {
        for (name, size) in reported_layers(context, &view.pod).await {
            usage.layers.entry(name).or_insert(size);
        }
    }
    usage
}

/// The writable layer of a running container on overlayfs. The runtime's stats can be a minute old,
/// so a Pod that fills the disk quickly would seem harmless and others would be evicted instead.
pub(crate) fn upper_dir<'a>(mounts: &'a [MountInfo], id: &str) -> Option<&'a Path> {
    let rootfs = Path::new(id).join("rootfs");
    let mount = mounts
        .iter()
        .find(|mount| mount.mount_point.ends_with(&rootfs))?;
    let upper = mount
        .super_options
        .split(',')
        .find_map(|option| option.strip_prefix("upperdir="));
    upper.map(Path::new).filter(|path| path.is_dir())
}

async fn reported_layers(context: &Context, pod: &Pod) -> Vec<(String, Size)> {
    let label = crate::config::labels::POD_UID.to_owned();
    let request = ListContainerStatsRequest {
        filter: Some(ContainerStatsFilter {
            label_selector: [(label, pod::uid(pod).to_owned())].into(),
            ..ContainerStatsFilter::default()
        }),
    };
    let reply = tokio::time::timeout(
        RUNTIME_TIMEOUT,
        context.runtime.list_container_stats(request),
    );
    let Ok(Ok(reply)) = reply.await else {
        return Vec::new();
    };
    let rows = reply.stats.into_iter().filter_map(|stats| {
        let layer = stats.writable_layer?;
        let size = Size {
            bytes: layer.used_bytes?.value,
            inodes: layer.inodes_used.map_or(0, |inodes| inodes.value),
        };
        Some((stats.attributes?.metadata?.name, size))
    });
    rows.collect()
}

/// The emptyDir volumes on disk, with their size limits.
pub fn empty_dirs(pod: &Pod) -> impl Iterator<Item = (&str, Option<Quantity>)> {
    let volumes = pod::spec(pod).volumes.iter().flatten();
    volumes.filter_map(|volume| {
        let source = volume.empty_dir.as_ref()?;
        let on_disk = source.medium.as_deref().unwrap_or_default().is_empty();
        let limit = source.size_limit.as_ref();
        let limit = limit.and_then(|l| l.0.parse::<Quantity>().ok());
        on_disk.then_some((volume.name.as_str(), limit.filter(|l| !l.is_zero())))
    })
}

/// Allocated blocks below a directory, like `du -x`: hard links count once, other file systems not at all.
pub(crate) fn size_of(path: &Path) -> Size {
    size_within(path, u64::MAX).unwrap_or_default()
}

/// Like [`size_of`]. `None` if the directory is missing, or has more files than that.
pub(crate) fn size_within(path: &Path, max_inodes: u64) -> Option<Size> {
    const BLOCK: u64 = 512;
    let mut total = Size::default();
    let root = std::fs::symlink_metadata(path).ok()?;
    let (mut left, mut linked) = (vec![path.to_owned()], HashSet::new());
    while let Some(directory) = left.pop() {
        for entry in std::fs::read_dir(directory).into_iter().flatten().flatten() {
            let Some(found) = entry
                .metadata()
                .ok()
                .filter(|found| found.dev() == root.dev())
            else {
                continue;
            };
            if found.is_dir() {
                left.push(entry.path());
            } else if found.nlink() > 1 && !linked.insert(found.ino()) {
                continue;
            }
            total.bytes += found.blocks() * BLOCK;
            total.inodes += 1;
            if total.inodes > max_inodes {
                return None;
            }
        }
    }
    Some(total)
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use super::*;

    #[test]
    fn a_file_with_several_names_counts_once() {
        let dir = std::env::temp_dir().join(format!("sampan-size-{}", rand::random::<u64>()));
        std::fs::create_dir_all(dir.join("deep")).unwrap();
        std::fs::write(dir.join("deep/file"), vec![1; 100_000]).unwrap();
        for name in ["a", "b", "deep/c"] {
            std::fs::hard_link(dir.join("deep/file"), dir.join(name)).unwrap();
        }
        let size = size_of(&dir);
        assert!(
            (100_000..200_000).contains(&size.bytes) && size.inodes == 2,
            "{size:?}"
        );
        assert_eq!([2, 1].map(|max| size_within(&dir, max)), [Some(size), None]);
        std::fs::remove_dir_all(&dir).unwrap();
    }

    #[test]
    fn the_writable_layer_is_found_in_the_mount_table() {
        let mounts = mountinfo::parse(b"9 1 0:5 / /run/k8s.io/abc/rootfs rw - overlay overlay rw,lowerdir=/l,upperdir=/proc,workdir=/w");
        assert_eq!(upper_dir(&mounts, "abc"), Some(Path::new("/proc")));
        assert_eq!(upper_dir(&mounts, "bc"), None);
    }
}
