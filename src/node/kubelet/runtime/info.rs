//! Queries a running container runtime for its cgroup driver and snapshotter.

use crate::cgroup::Driver;
use sampan_cri::runtime::v1::{
    CgroupDriver, ImageFsInfoRequest, RuntimeConfigRequest, StatusRequest,
};
use sampan_cri::{Error, Images, Runtime};

pub(super) const DEFAULT_SNAPSHOTTER: &str = "overlayfs";

/// Uses `RuntimeConfig`. containerd before 2.0 lacks that call and shows its configuration in the verbose status.
pub(super) async fn cgroup_driver(runtime: &Runtime) -> Result<Driver, Error> {
    let reply = runtime.runtime_config(RuntimeConfigRequest {}).await;
    if let Some(linux) = reply.ok().and_then(|reply| reply.linux) {
        return Ok(match linux.cgroup_driver() {
            CgroupDriver::Systemd => Driver::Systemd,
            CgroupDriver::Cgroupfs => Driver::Cgroupfs,
        });
    }
    let status = runtime.status(StatusRequest { verbose: true }).await?;
    let config = status.info.get("config");
    Ok(driver_in_config(config.map_or("", String::as_str)))
}

fn driver_in_config(json: &str) -> Driver {
    let config: serde_json::Value = serde_json::from_str(json).unwrap_or_default();
    let containerd = &config["containerd"];
    let default = containerd["defaultRuntimeName"].as_str().unwrap_or("runc");
    match containerd["runtimes"][default]["options"]["SystemdCgroup"].as_bool() {
        Some(true) => Driver::Systemd,
        _ => Driver::Cgroupfs,
    }
}

/// containerd 2 no longer shows its snapshotter in the status; every version names the image file system after it.
pub(crate) async fn snapshotter(images: &Images) -> Result<String, Error> {
    let reply = images.image_fs_info(ImageFsInfoRequest {}).await?;
    let mut paths = reply.image_filesystems.iter().flat_map(|fs| &fs.fs_id);
    let name = paths.find_map(|id| snapshotter_in_path(&id.mountpoint));
    Ok(name.unwrap_or(DEFAULT_SNAPSHOTTER).to_owned())
}

fn snapshotter_in_path(path: &str) -> Option<&str> {
    let directory = path.rsplit('/').next()?;
    directory.strip_prefix("io.containerd.snapshotter.v1.")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_default_runtime_decides_the_driver() {
        let config = |default: &str| {
            let runtimes = serde_json::json!({
                "runc": {"options": {"SystemdCgroup": false}},
                "crun": {"options": {"SystemdCgroup": true}},
            });
            serde_json::json!({"containerd": {"defaultRuntimeName": default, "runtimes": runtimes}})
                .to_string()
        };
        assert_eq!(driver_in_config(&config("crun")), Driver::Systemd);
        assert_eq!(driver_in_config(&config("runc")), Driver::Cgroupfs);
        assert_eq!(driver_in_config(""), Driver::Cgroupfs);
    }

    #[test]
    fn the_image_file_system_names_the_snapshotter() {
        let path = "/d/root/io.containerd.snapshotter.v1.native";
        assert_eq!(snapshotter_in_path(path), Some("native"));
        assert_eq!(snapshotter_in_path("/var/lib/containers/storage"), None);
    }
}
