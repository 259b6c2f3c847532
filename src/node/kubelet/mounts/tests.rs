#![allow(clippy::unwrap_used)]

use std::os::unix::fs::MetadataExt;

use serde_json::{Value, json};

use super::*;
use crate::fixture::pod_of;
use crate::volumes::payload::File;
use crate::volumes::{self, MountedVolume, atomic};

/// A Pod's directory with the ConfigMap volume `map`, which holds the item `sub/a`, and the emptyDir `empty`.
struct PodOnDisk(PodDirs);

impl PodOnDisk {
    fn new() -> Self {
        let name = format!("sampan-mounts-{}", rand::random::<u64>());
        let root = std::env::temp_dir().canonicalize().unwrap().join(name);
        for volume in ["map", "empty"] {
            fs::create_dir_all(root.join(volume)).unwrap();
        }
        let payload = [("sub/a".to_owned(), File::new(b"1".to_vec(), 0o644))].into();
        atomic::write(&root.join("map"), &payload, |_| Ok(())).unwrap();
        let logs = PathBuf::new();
        let agent = root.clone();
        Self(PodDirs { root, logs, agent })
    }

    /// Prepares the start of a container with these `volumeMounts`, and returns the source of the first.
    fn start(&self, mounts: Value) -> PathBuf {
        let pod = pod_of(json!({"securityContext": {"fsGroup": 2000},
            "containers": [{"name": "c", "volumeMounts": mounts}],
            "volumes": [{"name": "map", "configMap": {"name": "map"}}, {"name": "empty", "emptyDir": {}}]}));
        let volumes = ["map", "empty"].map(|name| {
            let volume = MountedVolume {
                path: self.0.root.join(name),
                ..MountedVolume::default()
            };
            (name.to_owned(), volume)
        });
        let mounts = prepare(&MountInputs {
            pod: &pod,
            container: &pod::spec(&pod).containers[0],
            dirs: &self.0,
            volumes: &volumes.into(),
            environment: &Environment::default(),
            pod_ips: &[],
            cluster_domain: "",
            declared: &image::DeclaredVolumes::default(),
            warn: &drop,
        });
        PathBuf::from(&mounts.unwrap()[0].host_path)
    }
}

impl Drop for PodOnDisk {
    fn drop(&mut self) {
        if volumes::release(&self.0).is_ok() {
            let _gone = fs::remove_dir_all(&self.0.root);
        }
    }
}

#[test]
#[ignore = "needs root"]
fn a_sub_path_of_the_whole_volume_gets_its_mount_points() {
    let pod = PodOnDisk::new();
    let source = pod.start(json!([
        {"name": "map", "mountPath": "/app", "subPath": "."}, {"name": "empty", "mountPath": "/app/cache"}]));
    assert!(source.join("cache").is_dir());
}

#[test]
#[ignore = "needs root"]
fn a_sub_path_shows_the_items_of_a_directory_that_holds_a_mount_point() {
    for nested in ["/app/sub", "/app/sub/cache"] {
        let pod = PodOnDisk::new();
        let mounts = json!([{"name": "map", "mountPath": "/part", "subPath": "sub"},
            {"name": "map", "mountPath": "/app"}, {"name": "empty", "mountPath": nested}]);
        for _start in 0..2 {
            let source = pod.start(mounts.clone());
            assert_eq!(fs::read_to_string(source.join("a")).unwrap(), "1");
        }
    }
}

#[test]
#[ignore = "needs root"]
fn the_directories_above_a_mount_point_get_the_fs_group() {
    let pod = PodOnDisk::new();
    let source = pod.start(json!([
        {"name": "map", "mountPath": "/app"}, {"name": "empty", "mountPath": "/app/below/cache"}]));
    let below = fs::metadata(source.join("below")).unwrap();
    assert_eq!((below.gid(), below.mode() & 0o2050), (2000, 0o2050));
}
