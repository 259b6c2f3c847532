//! Shows a Compose service the disks that are mounted below its mounts, as Docker does.
//!
//! This follows from the Pod's project label and not from its spec, so that a deployed project needs no new Pods for it.

use std::fs;
use std::os::fd::AsFd as _;
use std::path::{Path, PathBuf};

use k8s_openapi::api::core::v1::Pod;
use rustix::fs::{Mode, OFlags};
use sampan_cri::runtime::v1::{Mount, MountPropagation};
use sampan_util::mountinfo::{self, MountInfo};
use sampan_util::text::shell_word;

use crate::pod;
use crate::volumes::{Error, subpath, tree};

/// The trees whose mounts belong to the kernel or to container runtimes, and are no disks.
const SYSTEM_TREES: [&str; 5] = ["/dev", "/proc", "/run", "/sys", "/var/lib/docker"];

/// A directory that a container mounts.
struct Request<'a> {
    /// The resolved path on the host.
    path: &'a Path,
    /// Where the kubelet would bind it.
    target: &'a Path,
    is_sub_path: bool,
    read_only: bool,
    propagation: MountPropagation,
}

/// What the runtime gets as the source of a mount.
#[derive(Debug, PartialEq, Eq)]
enum Source {
    /// The host's own path, which the runtime binds recursively.
    Host,
    /// A bind without the mounts below it, as other Pods get for a `subPath`.
    Flat,
    /// A slave copy with all mounts below it.
    Tree,
}

#[derive(Debug, PartialEq, Eq)]
struct Decision {
    source: Source,
    propagation: MountPropagation,
    /// Whether the runtime is asked to make the mounts below it read-only.
    recursive_read_only: bool,
}

/// Whether this is a claim or a host path of a Compose service.
pub(crate) fn applies(pod: &Pod, volume: &str) -> bool {
    let mut volumes = pod::spec(pod).volumes.iter().flatten();
    super::is_compose(pod)
        && volumes.any(|found| {
            found.name == volume
                && (found.host_path.is_some() || found.persistent_volume_claim.is_some())
        })
}

/// Points `mount` at the directory `sub` of its volume, and returns the warnings for the owner. Blocking.
pub(crate) fn prepare(mount: &mut Mount, sub: &str, target: &Path) -> Result<Vec<String>, Error> {
    let volume = PathBuf::from(&mount.host_path);
    let is_sub_path = !sub.is_empty();
    if !is_sub_path && !volume.is_dir() {
        return Ok(Vec::new());
    }
    let source = fs::File::from(if is_sub_path {
        subpath::open(&volume, sub)?
    } else {
        // This needs no permission to read, which root may lack on NFS.
        rustix::fs::open(&volume, OFlags::PATH | OFlags::CLOEXEC, Mode::empty())
            .map_err(|error| Error::file("cannot open", &volume)(error.into()))?
    });
    let path =
        fs::read_link(super::fd_path(&source)).map_err(Error::file("cannot resolve", &volume))?;
    let table = mountinfo::read().map_err(Error::file("cannot list the mounts below", &path))?;

    let request = Request {
        path: &path,
        target,
        is_sub_path,
        read_only: mount.readonly,
        propagation: mount.propagation(),
    };
    let decision = decide(&request, &table);
    let host_path = match decision.source {
        Source::Host if !is_sub_path => volume,
        Source::Host => path.clone(),
        Source::Flat => {
            subpath::prepare(&volume, sub, target)?;
            target.to_owned()
        }
        Source::Tree => subpath::bind_tree(source.as_fd(), target, mount.readonly)?,
    };
    mount.host_path = host_path.to_string_lossy().into_owned();
    mount.set_propagation(decision.propagation);
    mount.recursive_read_only |= decision.recursive_read_only;

    if !is_sub_path {
        return Ok(Vec::new());
    }
    if decision.source == Source::Flat {
        return Ok(vec![format!(
            "{} holds Sampan's data directory, so this mount does not show the disks below it",
            path.display()
        )]);
    }
    Ok(hidden_files(&path, &table))
}

fn decide(request: &Request<'_>, table: &[MountInfo]) -> Decision {
    use MountPropagation::{
        PropagationBidirectional, PropagationHostToContainer, PropagationPrivate,
    };
    let path = request.path;
    // A copy of such a tree would contain itself, and the mounts of all other Pods.
    let holds_target = request.target.starts_with(path);
    let is_system = holds_target
        || (SYSTEM_TREES.iter().any(|tree| path.starts_with(tree))
            && !path.starts_with("/run/media"));
    let has_read_only_disks = request.read_only && mounts_below(path, table).next().is_some();

    let source = if request.propagation == PropagationBidirectional {
        // Only a privileged container has this, which a swapped link would gain nothing.
        Source::Host
    } else if request.is_sub_path && holds_target {
        Source::Flat
    } else if request.is_sub_path || (has_read_only_disks && !is_system) {
        Source::Tree
    } else {
        Source::Host
    };

    // A disk that is mounted later would arrive writable, so a read-only mount does not follow the host.
    let is_private = request.propagation == PropagationPrivate;
    let follows_host = is_private
        && !request.read_only
        && !is_system
        && is_shared(path, table)
        && is_shared(request.target, table);
    Decision {
        recursive_read_only: source == Source::Host && has_read_only_disks && is_private,
        propagation: if follows_host {
            PropagationHostToContainer
        } else {
            request.propagation
        },
        source,
    }
}

fn mounts_below<'a>(path: &'a Path, table: &'a [MountInfo]) -> impl Iterator<Item = &'a Path> {
    let points = table.iter().map(|row| row.mount_point.as_path());
    points.filter(move |point| point.starts_with(path) && *point != path)
}

/// Whether every mount that the runtime might take for the path's is shared. It compares them as text, and refuses a slave
/// mount of any other.
fn is_shared(path: &Path, table: &[MountInfo]) -> bool {
    let length = |row: &MountInfo| row.mount_point.as_os_str().len();
    let above = table
        .iter()
        .filter(|row| path.starts_with(&row.mount_point));
    let nearest = above.map(length).max().unwrap_or_default();

    let bytes = path.as_os_str().as_encoded_bytes();
    let mut candidates = table.iter().filter(|row| {
        length(row) >= nearest && bytes.starts_with(row.mount_point.as_os_str().as_encoded_bytes())
    });
    candidates.all(|row| row.is_shared)
}

/// Returns a warning for each disk below a resolved directory that covers files. Without root, it finds none.
///
/// Up to 0.6.0, a `subPath` showed no disks, so what a service wrote to one landed beneath its mount point.
// Expires in 0.10: with its event and `tree::hides_files`, since no later release leaves such files.
pub fn hidden_files(directory: &Path, table: &[MountInfo]) -> Vec<String> {
    let mut points = Vec::from_iter(mounts_below(directory, table));
    points.sort();
    points.dedup_by(|inner, outer| inner.starts_with(outer));

    let describe = |point: &Path| {
        let hides_files = tree::hides_files(point).inspect_err(|error| {
            tracing::debug!(%error, path = %point.display(), "cannot look beneath a mount point");
        });
        hides_files.ok().filter(|hides_files| *hides_files)?;
        Some(format!(
            "the disk at {} covers files that lie beneath its mount point, where Sampan 0.6.0 and older let services write. \
            After `sudo mount --bind -o X-mount.mkdir {} /run/beneath` they are in /run/beneath/{}; move them to the disk",
            point.display(),
            shell_word(&point.parent()?.to_string_lossy()),
            point.file_name()?.display(),
        ))
    };
    points.into_iter().filter_map(describe).collect()
}

#[cfg(test)]
mod tests {
    use super::*;
    use MountPropagation::{
        PropagationBidirectional as Both, PropagationHostToContainer as Slave,
        PropagationPrivate as Private,
    };

    const TABLE: &[u8] = b"1 0 8:1 / / rw shared:1 - ext4 a rw\n\
        2 1 8:2 / /pool/films rw shared:2 - ext4 b rw\n\
        3 1 0:3 / /sys/fs/cgroup rw shared:3 - cgroup2 c rw\n\
        4 1 8:4 / /private rw - ext4 d rw\n";

    #[test]
    fn disks_are_shown_and_only_a_writable_mount_follows_the_host() {
        use Source::{Flat, Host, Tree};
        for (path, options, asked, source, propagation, recursive_read_only) in [
            ("/pool", "", Private, Host, Slave, false),
            ("/pool", "sub", Private, Tree, Slave, false),
            ("/pool", "sub ro", Private, Tree, Private, false),
            ("/pool", "ro", Private, Tree, Private, false),
            ("/pool", "ro", Slave, Tree, Slave, false),
            ("/pool", "sub", Both, Host, Both, false),
            ("/pool/films", "ro", Private, Host, Private, false),
            ("/private/a", "sub", Private, Tree, Private, false),
            ("/private2", "", Private, Host, Private, false),
            ("/sys", "ro", Private, Host, Private, true),
            ("/", "ro", Private, Host, Private, true),
            ("/", "ro", Slave, Host, Slave, false),
            ("/ssd", "sub", Private, Flat, Private, false),
        ] {
            let request = Request {
                path: path.as_ref(),
                target: "/ssd/sampan/pods/1".as_ref(),
                is_sub_path: options.contains("sub"),
                read_only: options.contains("ro"),
                propagation: asked,
            };
            let expected = Decision {
                source,
                propagation,
                recursive_read_only,
            };
            let found = decide(&request, &mountinfo::parse(TABLE));
            assert_eq!(found, expected, "{path} {options}");
        }
    }
}
