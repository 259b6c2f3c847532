//! The host IDs of Pods with `hostUsers: false`. Upstream counterpart: `userns`.
//!
//! Each Pod's range is a file in its directory, and those files are the only state. Volumes are ID-mapped mounts, so no
//! stored file depends on the range that a Pod had.

#![cfg_attr(not(test), warn(clippy::disallowed_methods))]

use crate::dirs::PodDirs;
use crate::pod;
use k8s_openapi::api::core::v1::Pod;
use parking_lot::Mutex;
use sampan_cri::runtime::v1::{
    ContainerConfig, IdMapping, NamespaceMode, PodSandboxConfig, UserNamespace,
};
use sampan_pki::files;
use sampan_util::{disk, encoding};
use serde::{Deserialize, Serialize};
use std::ops::Range;
use std::path::{Path, PathBuf};
use std::{fs, io};

const FILE: &str = "user-namespace.json";
const FORMAT: u32 = 1;
const IDS_PER_POD: u32 = 1 << 16;
/// Above what `useradd` and LXD hand out as subordinate IDs, and below 2^31, which some programs take for negative.
const DEFAULT_POOL: Range<u32> = 1 << 30..1 << 31;

#[derive(Debug, thiserror::Error)]
pub enum Error {
    #[error("cannot read the ID range in {}: {source}; delete the Pod with that UID, not the file", path.display())]
    Read { path: PathBuf, source: io::Error },
    #[error(transparent)]
    Disk(#[from] disk::Error),
    #[error("cannot record the Pod's ID range: {0}")]
    Write(#[from] sampan_pki::Error),
    #[error(
        "the entry of the user kubelet must be the same in /etc/subuid and /etc/subgid, and start at 65536 or above"
    )]
    InvalidPool,
    #[error(
        "no range of 65536 IDs is free for a user namespace; enlarge the entry of the user kubelet in /etc/subuid and /etc/subgid"
    )]
    Exhausted,
}

/// The host's users and groups that are 0 to 65535 in a Pod.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct IdRange {
    format: u32,
    host_id: u32,
}

pub fn is_requested(pod: &Pod) -> bool {
    pod::spec(pod).host_users == Some(false)
}

impl IdRange {
    /// Returns the Pod's range, which is chosen on the first call. Blocking.
    pub fn allocate(dirs: &PodDirs) -> Result<Self, Error> {
        static ALLOCATING: Mutex<()> = Mutex::new(());
        let _allocating = ALLOCATING.lock();
        if let Some(own) = Self::read(&dirs.root)? {
            return Ok(own);
        }

        // A record that cannot be read fails the allocation: two Pods must never share IDs.
        let mut taken = Vec::new();
        for other in disk::list(&dirs.root.with_file_name(""))?.unwrap_or_default() {
            taken.extend(Self::read(&other)?.map(|range| range.host_id));
        }

        let users = disk::read_text(Path::new("/etc/subuid"))?.unwrap_or_default();
        let groups = disk::read_text(Path::new("/etc/subgid"))?.unwrap_or_default();
        let host_id = first_free(pool(&users, &groups)?, &taken).ok_or(Error::Exhausted)?;
        let range = Self {
            format: FORMAT,
            host_id,
        };
        let json = serde_json::to_vec(&range).unwrap_or_default();
        files::write_atomic(&dirs.root.join(FILE), &json, files::PRIVATE)?;
        Ok(range)
    }

    /// `None` if the Pod of this directory has no range.
    #[expect(
        clippy::disallowed_methods,
        reason = "the error names the file and the way out"
    )]
    pub fn read(pod_dir: &Path) -> Result<Option<Self>, Error> {
        let path = pod_dir.join(FILE);
        let parse = |bytes: Vec<u8>| match serde_json::from_slice(&bytes)? {
            range @ Self {
                format: FORMAT,
                host_id: IDS_PER_POD..,
            } => Ok(range),
            _ => Err(io::ErrorKind::InvalidData.into()),
        };
        match fs::read(&path).and_then(parse) {
            Ok(range) => Ok(Some(range)),
            Err(error)
                if matches!(
                    error.kind(),
                    io::ErrorKind::NotFound | io::ErrorKind::NotADirectory
                ) =>
            {
                Ok(None)
            }
            Err(source) => Err(Error::Read { path, source }),
        }
    }

    /// For a Pod of which nothing runs any more.
    pub fn release(dirs: &PodDirs) {
        // If the file stays, it goes with the Pod's directory.
        drop(fs::remove_file(dirs.root.join(FILE)));
    }

    pub fn apply_to_sandbox(self, config: &mut PodSandboxConfig) {
        let mappings = vec![IdMapping {
            host_id: self.host_id,
            container_id: 0,
            length: IDS_PER_POD,
        }];
        let security = config
            .linux
            .get_or_insert_default()
            .security_context
            .get_or_insert_default();
        security
            .namespace_options
            .get_or_insert_default()
            .userns_options = Some(UserNamespace {
            mode: NamespaceMode::Pod as i32,
            uids: mappings.clone(),
            gids: mappings,
        });
    }
}

/// Puts a container and all its mounts into the user namespace of its sandbox, if that has one.
pub fn join(config: &mut ContainerConfig, sandbox: &PodSandboxConfig) {
    let of_sandbox = || {
        sandbox
            .linux
            .as_ref()?
            .security_context
            .as_ref()?
            .namespace_options
            .as_ref()?
            .userns_options
            .clone()
    };
    let Some(namespace) = of_sandbox() else {
        return;
    };
    for mount in &mut config.mounts {
        mount.uid_mappings.clone_from(&namespace.uids);
        mount.gid_mappings.clone_from(&namespace.gids);
    }
    let security = config
        .linux
        .get_or_insert_default()
        .security_context
        .get_or_insert_default();
    security
        .namespace_options
        .get_or_insert_default()
        .userns_options = Some(namespace);
}

/// As upstream, the subordinate IDs of the user `kubelet` if it has any.
fn pool(subuid: &str, subgid: &str) -> Result<Range<u32>, Error> {
    let entries = [subuid, subgid].map(|text| {
        let mut lines = encoding::without_bom(text).lines();
        lines.find_map(|line| line.trim().strip_prefix("kubelet:"))
    });
    let parse = |entry: &str| {
        let (start, count) = entry.split_once(':')?;
        let start = start
            .parse::<u32>()
            .ok()
            .filter(|start| *start >= IDS_PER_POD)?;
        Some(start..start.saturating_add(count.parse().ok()?))
    };
    match entries {
        [None, None] => Ok(DEFAULT_POOL),
        [Some(users), Some(groups)] if users == groups => parse(users).ok_or(Error::InvalidPool),
        _ => Err(Error::InvalidPool),
    }
}

/// The ranges in `taken` may be from an earlier pool, with another alignment.
fn first_free(pool: Range<u32>, taken: &[u32]) -> Option<u32> {
    let mut starts =
        (pool.start..=pool.end.checked_sub(IDS_PER_POD)?).step_by(IDS_PER_POD as usize);
    starts.find(|start| {
        taken
            .iter()
            .all(|other| other.abs_diff(*start) >= IDS_PER_POD)
    })
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use super::*;

    #[test]
    fn ranges_come_from_the_kubelets_subordinate_ids_and_never_overlap() {
        let two = "pi:100000:65536\r\nkubelet:655360:131072\r\n";
        let free = |taken: &[u32]| first_free(pool(two, two).unwrap(), taken);
        assert_eq!(
            [free(&[]), free(&[655_360]), free(&[655_361])],
            [Some(655_360), Some(720_896), None]
        );
        assert_eq!(pool("pi:100000:65536", "").unwrap(), DEFAULT_POOL);
        assert!(pool(two, "").is_err());
        assert!(pool("kubelet:0:65536", "kubelet:0:65536").is_err());
    }

    #[test]
    fn a_record_of_format_1_keeps_its_range_and_a_damaged_one_stops_allocation() {
        let pods = std::env::temp_dir().join(format!("sampan-ids-{}", rand::random::<u64>()));
        let [old, new, late] = ["old", "new", "late"].map(|uid| PodDirs {
            root: pods.join(uid),
            logs: PathBuf::new(),
            agent: PathBuf::new(),
        });
        fs::create_dir_all(&old.root).unwrap();
        fs::write(old.root.join(FILE), r#"{"format":1,"hostId":1073741824}"#).unwrap();
        assert_ne!(IdRange::allocate(&new).unwrap().host_id, 1 << 30);
        assert_eq!(IdRange::allocate(&old).unwrap().host_id, 1 << 30);

        fs::write(old.root.join(FILE), r#"{"format":1,"hostId":0}"#).unwrap();
        assert!(IdRange::allocate(&old).is_err() && IdRange::allocate(&late).is_err());
        IdRange::release(&old);
        assert!(IdRange::allocate(&late).is_ok());
        fs::remove_dir_all(pods).unwrap();
    }
}
