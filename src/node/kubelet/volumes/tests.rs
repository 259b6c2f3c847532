#![allow(clippy::unwrap_used)]

use std::fs;
use std::os::unix::fs::{MetadataExt, PermissionsExt};

use serde_json::json;

use super::*;
use crate::fixture::pod_of;

/// A node with one local volume, which holds the file `key`.
struct Node(PathBuf);

impl Node {
    fn new() -> Self {
        let root = std::env::temp_dir().join(format!("sampan-users-{}", rand::random::<u64>()));
        fs::create_dir_all(root.join("data")).unwrap();
        Self(root.canonicalize().unwrap())
    }

    fn dirs(&self, uid: &str) -> PodDirs {
        PodDirs {
            root: self.0.join("pods").join(uid),
            logs: PathBuf::new(),
            agent: PathBuf::new(),
        }
    }

    fn mount(&self, uid: &str, fs_group: u32, terms: ClaimTerms) -> AppliedVolumes {
        let setup = VolumeSetup::Existing {
            path: self.0.join("data"),
            read_only: false,
        };
        let resolved = ResolvedVolumes {
            work: vec![("v".to_owned(), setup)],
            terms: [("v".to_owned(), terms)].into(),
            ..ResolvedVolumes::default()
        };
        let pod = pod_of(json!({"containers": [], "securityContext": {"fsGroup": fs_group}}));
        apply_all(&pod, &self.dirs(uid), resolved)
    }

    /// Whether a Pod's set-up changes the mode of a private file, and the reasons of its warnings.
    fn regroups(&self, uid: &str, fs_group: u32) -> (bool, Vec<&'static str>) {
        let key = self.0.join("data/key");
        fs::write(&key, "").unwrap();
        fs::set_permissions(&key, fs::Permissions::from_mode(0o600)).unwrap();
        let applied = self.mount(uid, fs_group, ClaimTerms::default());
        assert_eq!(applied.failed, []);
        let reasons = applied.warnings.iter().map(|warning| warning.reason);
        (
            fs::metadata(key).unwrap().mode() & 0o777 != 0o600,
            reasons.collect(),
        )
    }
}

impl Drop for Node {
    fn drop(&mut self) {
        fs::remove_dir_all(&self.0).unwrap();
    }
}

#[test]
fn only_the_first_pod_of_a_local_volume_applies_its_fs_group() {
    let node = Node::new();
    let group = fs::metadata(&node.0).unwrap().gid();
    assert_eq!(node.regroups("app", group), (true, vec![]));
    assert_eq!(node.regroups("app", group), (false, vec![]));
    assert_eq!(node.regroups("twin", group), (false, vec![]));
    assert_eq!(
        node.regroups("job", group + 1),
        (false, vec!["AlreadyMountedVolume"])
    );

    for uid in ["app", "twin"] {
        release(&node.dirs(uid)).unwrap();
    }
    assert_eq!(node.regroups("job", group + 1), (false, vec![]));
    release(&node.dirs("job")).unwrap();
    assert_eq!(node.regroups("next", group), (true, vec![]));
}

#[test]
fn a_pod_from_before_0_8_0_keeps_its_files_and_counts_as_a_user() {
    let node = Node::new();
    let group = fs::metadata(&node.0).unwrap().gid();
    fs::create_dir_all(node.0.join("pods/app/volumes/kubernetes.io~local-volume/v")).unwrap();
    assert_eq!(node.regroups("app", group), (false, vec![]));
    assert_eq!(node.regroups("job", group), (false, vec![]));

    let file = node
        .0
        .join("pods/app/volumes/kubernetes.io~local-volume/v/source");
    assert_eq!(
        Path::new(&fs::read_to_string(file).unwrap()),
        node.0.join("data")
    );
}

#[test]
fn a_read_write_once_pod_volume_waits_for_the_pod_before() {
    let node = Node::new();
    let mount = |uid| {
        let terms = ClaimTerms {
            exclusive: Some("pv".to_owned()),
            group: Some(7),
            ..ClaimTerms::default()
        };
        node.mount(uid, 0, terms)
    };
    assert_eq!(mount("old").mounted["v"].group, Some(7));
    assert!(mount("new").failed[0].1.contains("ReadWriteOncePod"));
    assert_eq!(mount("old").failed, []);
    release(&node.dirs("old")).unwrap();
    assert_eq!(mount("new").failed, []);
}

#[test]
#[ignore = "needs root"]
fn huge_pages_are_mounted_unless_the_pod_has_data_on_disk() {
    let node = Node::new();
    let setup = VolumeSetup::HugePages { page_size: 2 << 20 };
    let fs_type = |uid| {
        let dirs = node.dirs(uid);
        let volume = apply(&dirs, "v", &setup, FsGroup::default(), &mut Vec::new()).unwrap();
        let table = sampan_util::mountinfo::read().unwrap();
        release(&dirs).unwrap();
        let mount = table
            .into_iter()
            .find(|mount| mount.mount_point == volume.path);
        mount.map(|mount| mount.fs_type)
    };
    assert_eq!(fs_type("new").as_deref(), Some("hugetlbfs"));
    fs::create_dir_all(node.dirs("old").volume(EMPTY_DIR, "v")).unwrap();
    assert_eq!(fs_type("old"), None);
}

#[test]
#[ignore = "needs root"]
fn restrictions_hold_for_a_pod_that_has_never_run_without_them() {
    let node = Node::new();
    let terms = ClaimTerms {
        restrictions: Some(MountFlags::NOEXEC),
        ..ClaimTerms::default()
    };
    let new = pod_of(json!({"containers": []}));
    let mut running = new.clone();
    let status = json!({"containerStatuses": [{"containerID": "containerd://a"}]});
    running.status = serde_json::from_value(status).unwrap();
    let dirs = node.dirs("app");
    let found =
        [&running, &new, &running].map(|pod| restrictions(pod, &dirs, "v", &terms).unwrap());
    assert_eq!(found, [None, terms.restrictions, terms.restrictions]);

    let (data, target) = (node.0.join("data"), dirs.subpath("v", "main", 0));
    fs::write(data.join("key"), "").unwrap();
    subpath::prepare(&data, ".", &target).unwrap();
    tree::restrict(&target, MountFlags::NOEXEC).unwrap();
    let flags = rustix::fs::statvfs(&target).unwrap().f_flag;
    release(&dirs).unwrap();
    assert!(flags.contains(rustix::fs::StatVfsMountFlags::NOEXEC));
    assert!(data.join("key").exists());
}
