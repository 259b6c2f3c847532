//! Lets an unprivileged container use the character devices of the `hostPath` volumes that its Pod's [`DEVICES`] lists.
//!
//! A bind mount shows a device, but the device cgroup refuses to open it. So such a mount is replaced by devices of the
//! runtime. Those are fixed when a container is created, and it is restarted when one is plugged in again.
//! See `docs/decisions/0410-host-devices.md`.

use std::collections::{BTreeSet, HashMap};
use std::ops::RangeInclusive;
use std::os::unix::fs::{FileTypeExt as _, MetadataExt as _};
use std::path::{Path, PathBuf};
use std::{fs, io};

use k8s_openapi::api::core::v1::{Container, Pod, VolumeMount};
use sampan_cri::runtime::v1::{ContainerConfig, Device, Mount};
use sampan_types::keys::{self, DEVICES};

use crate::pod;

/// Levels of directories below a volume. `/dev/bus/usb` has one.
const MAX_DEPTH: usize = 3;
/// The kernel opens a pseudo-terminal only through its own file system, and the device cgroup always allows it.
const PSEUDO_TERMINAL_MAJORS: RangeInclusive<u32> = 136..=143;

/// Identifies the devices of a container. A key changes whenever its device is plugged in.
pub type DeviceKeys = BTreeSet<String>;

#[derive(Debug, thiserror::Error)]
pub enum Error {
    #[error(
        "the annotation {DEVICES} lists {0:?}, which is not the name of a hostPath volume of the Pod"
    )]
    NotHostPath(String),
    #[error("volume {0} is listed in {DEVICES}, which does not support subPathExpr")]
    SubPathExpr(String),
    #[error(
        "{DEVICES} does not grant all of /dev: mount a device, or a directory such as /dev/dri"
    )]
    WholeDev,
    #[error("there is no device at {} on this node; the container starts when it is plugged in", .0.display())]
    Absent(PathBuf),
    #[error("{} is not a character device, which is all that a volume in {DEVICES} may hold", .0.display())]
    NotCharacterDevice(PathBuf),
    #[error("cannot read the device {}: {error}", path.display())]
    Read { path: PathBuf, error: io::Error },
}

/// A character device of the node, and where a container gets it.
#[derive(Debug)]
pub struct HostDevice {
    host_path: PathBuf,
    container_path: PathBuf,
    is_read_only: bool,
    number: u64,
    inode: u64,
}

impl HostDevice {
    fn key(&self) -> String {
        format!(
            "{}={}:{}",
            self.container_path.display(),
            self.number,
            self.inode
        )
    }
}

fn listed(pod: &Pod) -> impl Iterator<Item = &str> {
    let names = pod::annotation(pod, DEVICES).unwrap_or_default().split(',');
    names.map(str::trim).filter(|name| !name.is_empty())
}

pub fn is_listed(pod: &Pod, volume: &str) -> bool {
    listed(pod).any(|name| name == volume)
}

/// Only a volume that Pod Security sees as `hostPath` counts, and so no claim does.
fn volume_path<'a>(pod: &'a Pod, name: &str) -> Result<&'a Path, Error> {
    let mut volumes = pod::spec(pod).volumes.iter().flatten();
    let source = volumes
        .find(|volume| volume.name == name)
        .and_then(|volume| volume.host_path.as_ref());
    source
        .map(|source| Path::new(&source.path))
        .ok_or_else(|| Error::NotHostPath(name.to_owned()))
}

/// Finds the devices of a container. Blocking.
///
/// `watch` is called with each directory on which the result depends, before that is read.
pub fn find(
    pod: &Pod,
    container: &Container,
    watch: &mut dyn FnMut(&Path),
) -> Result<Vec<HostDevice>, Error> {
    for name in listed(pod) {
        volume_path(pod, name)?;
    }

    let mut search = Search {
        watch,
        found: Vec::new(),
    };
    let mounts = container.volume_mounts.iter().flatten();
    for mount in mounts.filter(|mount| is_listed(pod, &mount.name)) {
        search.add_mount(volume_path(pod, &mount.name)?, mount)?;
    }
    Ok(search.found)
}

struct Search<'a> {
    watch: &'a mut dyn FnMut(&Path),
    found: Vec<HostDevice>,
}

impl Search<'_> {
    fn add_mount(&mut self, volume: &Path, mount: &VolumeMount) -> Result<(), Error> {
        if mount
            .sub_path_expr
            .as_deref()
            .is_some_and(|text| !text.is_empty())
        {
            return Err(Error::SubPathExpr(mount.name.clone()));
        }
        let path = match mount.sub_path.as_deref() {
            None | Some("") => volume.to_owned(),
            Some(sub_path) => volume.join(sub_path),
        };
        if path
            .canonicalize()
            .is_ok_and(|path| path == Path::new("/dev"))
        {
            return Err(Error::WholeDev);
        }

        // udev removes `/dev/serial/by-id` with its last link.
        self.watch_ancestors(&path);
        let before = self.found.len();
        let target = Path::new("/").join(&mount.mount_path);
        self.add(&path, &target, mount.read_only == Some(true), 0)?;
        if self.found.len() == before {
            return Err(Error::Absent(path));
        }
        Ok(())
    }

    /// From the root down, so that a directory that appears meanwhile is either watched or reported.
    fn watch_ancestors(&mut self, path: &Path) {
        for directory in Vec::from_iter(path.ancestors().skip(1)).into_iter().rev() {
            (self.watch)(directory);
        }
    }

    /// Adds the device at `path`, or those in the directory there. What is absent adds nothing.
    fn add(
        &mut self,
        path: &Path,
        target: &Path,
        is_read_only: bool,
        depth: usize,
    ) -> Result<(), Error> {
        if let Ok(link) = path.read_link() {
            self.watch_ancestors(&path.with_file_name(link));
        }
        let failed = |error| Error::Read {
            path: path.to_owned(),
            error,
        };
        let resolved = path
            .canonicalize()
            .and_then(|real| Ok((real.metadata()?, real)));
        let (metadata, host_path) = match resolved {
            Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(()),
            resolved => resolved.map_err(failed)?,
        };

        if metadata.file_type().is_char_device() {
            self.found.push(HostDevice {
                host_path,
                container_path: target.to_owned(),
                is_read_only,
                number: metadata.rdev(),
                inode: metadata.ino(),
            });
            return Ok(());
        }
        if !metadata.is_dir() || depth > MAX_DEPTH {
            return Err(Error::NotCharacterDevice(path.to_owned()));
        }

        (self.watch)(path);
        for entry in fs::read_dir(path).map_err(failed)? {
            let name = entry.map_err(failed)?.file_name();
            self.add(
                &path.join(&name),
                &target.join(&name),
                is_read_only,
                depth + 1,
            )?;
        }
        Ok(())
    }
}

pub fn keys(devices: &[HostDevice]) -> DeviceKeys {
    devices.iter().map(HostDevice::key).collect()
}

/// Gives the devices to a container, and records them for later runs of the kubelet.
pub fn grant(devices: &[HostDevice], config: &mut ContainerConfig) {
    if devices.is_empty() {
        return;
    }
    let record = serde_json::json!(keys(devices)).to_string();
    config
        .annotations
        .insert(keys::GRANTED_DEVICES.to_owned(), record);

    for device in devices {
        let container_path = device.container_path.to_string_lossy().into_owned();
        let host_path = device.host_path.to_string_lossy().into_owned();
        if PSEUDO_TERMINAL_MAJORS.contains(&rustix::fs::major(device.number)) {
            config.mounts.push(Mount {
                container_path,
                host_path,
                ..Mount::default()
            });
        } else {
            let permissions = if device.is_read_only { "r" } else { "rw" }.to_owned();
            config.devices.push(Device {
                container_path,
                host_path,
                permissions,
            });
        }
    }
}

/// What [`grant`] has recorded among a container's annotations.
pub fn granted(annotations: &HashMap<String, String>) -> DeviceKeys {
    let record = annotations.get(keys::GRANTED_DEVICES);
    record
        .and_then(|text| serde_json::from_str(text).ok())
        .unwrap_or_default()
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use super::*;
    use serde_json::{Value, json};
    use std::os::unix::fs::symlink;

    /// The configuration of a container with this mount of the volume `v`.
    fn configure(
        annotation: &str,
        path: &Path,
        mut mount: Value,
    ) -> Result<ContainerConfig, String> {
        mount["name"] = json!("v");
        let mut pod = crate::fixture::pod_of(json!({
            "containers": [{"name": "a", "volumeMounts": [mount]}],
            "volumes": [{"name": "v", "hostPath": {"path": path}}, {"name": "claim", "persistentVolumeClaim": {"claimName": "c"}}],
        }));
        pod.metadata.annotations = Some([(DEVICES.to_owned(), annotation.to_owned())].into());

        let found = find(&pod, &pod::spec(&pod).containers[0], &mut |_| {});
        let mut config = ContainerConfig::default();
        grant(&found.map_err(|error| error.to_string())?, &mut config);
        Ok(config)
    }

    fn devices(config: &ContainerConfig) -> Vec<String> {
        let describe = |device: &Device| {
            format!(
                "{} {} {}",
                device.host_path, device.container_path, device.permissions
            )
        };
        config.devices.iter().map(describe).collect()
    }

    #[test]
    fn only_listed_character_devices_are_granted() {
        let directory = std::env::temp_dir().join(format!("sampan-devices-{}", std::process::id()));
        fs::create_dir_all(directory.join("by-id")).unwrap();
        let whole = || configure(" v, ", &directory, json!({"mountPath": "/dev/serial"}));
        assert!(whole().unwrap_err().contains("when it is plugged in"));

        symlink("/dev/zero", directory.join("by-id/stick")).unwrap();
        symlink("../unplugged", directory.join("by-id/other")).unwrap();
        let config = whole().unwrap();
        assert_eq!(devices(&config), ["/dev/zero /dev/serial/by-id/stick rw"]);
        assert_eq!(granted(&config.annotations).len(), 1);

        fs::write(directory.join("data"), "").unwrap();
        assert!(
            whole()
                .unwrap_err()
                .contains("data is not a character device")
        );
        fs::remove_dir_all(&directory).unwrap();

        let dev = Path::new("/dev");
        let mount = json!({"mountPath": "/stick", "subPath": "zero", "readOnly": true});
        assert_eq!(
            devices(&configure("v", dev, mount.clone()).unwrap()),
            ["/dev/zero /stick r"]
        );
        assert_eq!(
            configure("", dev, mount.clone()),
            Ok(ContainerConfig::default())
        );
        for annotation in ["claim", "v,true"] {
            let refusal = configure(annotation, dev, mount.clone()).unwrap_err();
            assert!(
                refusal.contains("not the name of a hostPath volume"),
                "{refusal}"
            );
        }
        let refusal = configure("v", dev, json!({"mountPath": "/host"})).unwrap_err();
        assert!(refusal.contains("all of /dev"), "{refusal}");
    }
}
