//! The owner, mode and flags of a tmpfs or a secret, and a tmpfs that is empty at each start, as under Docker.

use std::fs;
use std::os::unix::fs::{PermissionsExt as _, chown};
use std::path::{Path, PathBuf};

use k8s_openapi::api::core::v1::{Container, Pod, Volume};
use sampan_types::keys::DOCKER_FILL_VOLUMES;
use sampan_util::disk;
use serde_json::Value;

use super::{Error, entries, is_compose};
use crate::pod;
use crate::volumes::{self, MountedVolumes};

/// On a Pod: `VOLUME=OPTION`, separated by commas, with a [`VolumeOption`] each.
pub const VOLUME_OPTIONS: &str = "docker.sampan.io/volume-options";

/// An option of an `emptyDir` in memory. A Secret volume can have the first two.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum VolumeOption {
    Uid(u32),
    Gid(u32),
    Mode(u32),
    Flag(&'static str),
}

impl VolumeOption {
    /// Reads an option as `mount` spells it.
    pub fn parse(text: &str) -> Option<Self> {
        let id = |text: &str| text.parse().ok().filter(|id| *id != u32::MAX);
        match text.split_once('=') {
            Some(("uid", number)) => id(number).map(Self::Uid),
            Some(("gid", number)) => id(number).map(Self::Gid),
            Some(("mode", octal)) => {
                let mode = u32::from_str_radix(octal, 8).ok();
                mode.filter(|mode| *mode <= 0o7777).map(Self::Mode)
            }
            _ => {
                let mut flags = ["nodev", "noexec", "nosuid"].into_iter();
                flags.find(|flag| *flag == text).map(Self::Flag)
            }
        }
    }
}

/// What is done to one volume before a container starts.
#[derive(Debug)]
pub(super) struct Preparation {
    /// The root of a tmpfs, or the files of a Secret.
    paths: Vec<PathBuf>,
    options: Vec<VolumeOption>,
    is_emptied: bool,
}

/// Returns the work for those of the container's volumes that need any.
pub(super) fn preparations(
    pod: &Pod,
    container: &Container,
    mounted: &MountedVolumes,
) -> Result<Vec<Preparation>, Error> {
    let spec = pod::spec(pod);
    let mounts = |container: &Container, volume: &Volume| {
        let mut mounts = container.volume_mounts.iter().flatten();
        mounts.any(|mount| mount.name == volume.name)
    };

    let mut preparations = Vec::new();
    for volume in spec.volumes.iter().flatten() {
        let found = mounted.get(&volume.name);
        let Some(root) = found.filter(|_| mounts(container, volume)) else {
            continue;
        };
        let mut all = pod::init_containers(pod).iter().chain(&spec.containers);
        let is_emptied = is_compose(pod)
            && is_tmpfs(volume)
            && !all.any(|other| other.name != container.name && mounts(other, volume))
            && !entries(pod, DOCKER_FILL_VOLUMES).any(|name| name == volume.name);
        let paths = match &volume.secret {
            Some(secret) => {
                let items = secret.items.iter().flatten();
                items.map(|item| root.path.join(&item.path)).collect()
            }
            None => vec![root.path.clone()],
        };

        let options = options_of(pod, &volume.name)?;
        if is_emptied || !options.is_empty() {
            preparations.push(Preparation {
                paths,
                options,
                is_emptied,
            });
        }
    }
    Ok(preparations)
}

impl Preparation {
    /// Blocking.
    pub(super) fn apply(&self) -> Result<(), volumes::Error> {
        for path in &self.paths {
            if self.is_emptied {
                empty(path)?;
            }
            for option in &self.options {
                let result = match *option {
                    VolumeOption::Uid(uid) => chown(path, Some(uid), None),
                    VolumeOption::Gid(gid) => chown(path, None, Some(gid)),
                    VolumeOption::Mode(mode) => {
                        fs::set_permissions(path, fs::Permissions::from_mode(mode))
                    }
                    VolumeOption::Flag(_) => Ok(()),
                };
                result.map_err(volumes::Error::file(
                    "cannot set the owner or mode of",
                    path,
                ))?;
            }
        }
        Ok(())
    }
}

/// A flag, and the path in the container of the mount that gets it.
pub(super) type MountFlag = (String, &'static str);

/// Returns the flags of the container's mounts.
pub(super) fn flags(pod: &Pod, container: &Container) -> Result<Vec<MountFlag>, Error> {
    let mut flags = Vec::new();
    for mount in container.volume_mounts.iter().flatten() {
        for option in options_of(pod, &mount.name)? {
            if let VolumeOption::Flag(flag) = option {
                flags.push((mount.mount_path.clone(), flag));
            }
        }
    }
    Ok(flags)
}

/// Adds the flags to the mounts of an OCI specification.
pub(super) fn write_to_spec(flags: &[MountFlag], spec: &mut Value) {
    for mount in spec["mounts"].as_array_mut().into_iter().flatten() {
        for (path, flag) in flags {
            let destination = Path::new(mount["destination"].as_str().unwrap_or_default());
            if destination == Path::new("/").join(path)
                && let Some(options) = mount["options"].as_array_mut()
            {
                options.push(Value::from(*flag));
            }
        }
    }
}

/// Returns the options of one volume. Any wrong entry is an error, above all one for a directory of the host.
fn options_of(pod: &Pod, name: &str) -> Result<Vec<VolumeOption>, Error> {
    let mut options = Vec::new();
    for entry in entries(pod, VOLUME_OPTIONS) {
        let invalid = || Error::value(VOLUME_OPTIONS, entry);
        let (listed, option) = entry.split_once('=').ok_or_else(invalid)?;
        let option = VolumeOption::parse(option).ok_or_else(invalid)?;
        let mut volumes = pod::spec(pod).volumes.iter().flatten();
        let volume = volumes.find(|volume| volume.name == listed);
        let volume = volume.ok_or_else(invalid)?;

        let secret = volume.secret.as_ref();
        let fits_secret = matches!(option, VolumeOption::Uid(_) | VolumeOption::Gid(_))
            && secret.is_some_and(|secret| secret.items.is_some());
        if !is_tmpfs(volume) && !fits_secret {
            return Err(invalid());
        }
        if listed == name {
            options.push(option);
        }
    }
    Ok(options)
}

fn is_tmpfs(volume: &Volume) -> bool {
    let source = volume.empty_dir.as_ref();
    source.is_some_and(|source| source.medium.as_deref() == Some("Memory"))
}

/// Removes what the container's last run has left, such as a PID file that would keep the next from starting.
fn empty(directory: &Path) -> Result<(), volumes::Error> {
    for path in disk::list(directory)?.unwrap_or_default() {
        if disk::entry(&path)?.is_some_and(|entry| entry.is_dir()) {
            volumes::remove(&path)?;
        } else {
            fs::remove_file(&path).map_err(volumes::Error::file("cannot remove", &path))?;
        }
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use sampan_types::keys::COMPOSE_PROJECT;
    use serde_json::json;

    use super::*;
    use crate::fixture::pod_of;
    use crate::volumes::MountedVolume;

    /// Returns the paths that are prepared for container `a`, each with whether it is emptied.
    fn prepared(is_compose: bool, options: &str) -> Result<Vec<(PathBuf, bool)>, Error> {
        let names = ["own", "shared", "key", "host"];
        let mount = |name| json!({"name": name, "mountPath": format!("/{name}")});
        let mut pod = pod_of(json!({
            "containers": [
                {"name": "a", "volumeMounts": names.map(mount)},
                {"name": "b", "volumeMounts": [mount("shared")]},
            ],
            "volumes": [
                {"name": "own", "emptyDir": {"medium": "Memory"}},
                {"name": "shared", "emptyDir": {"medium": "Memory"}},
                {"name": "key", "secret": {"items": [{"key": "k", "path": "content"}]}},
                {"name": "host", "hostPath": {"path": "/srv"}},
            ],
        }));
        pod.metadata.labels = is_compose.then(|| [(COMPOSE_PROJECT.into(), "app".into())].into());
        pod.metadata.annotations = Some([(VOLUME_OPTIONS.into(), options.into())].into());
        let mounted = names.map(|name| {
            let volume = MountedVolume {
                path: name.into(),
                ..MountedVolume::default()
            };
            (name.to_owned(), volume)
        });

        let all = preparations(&pod, &pod::spec(&pod).containers[0], &mounted.into())?;
        let summary = |work: &Preparation| (work.paths[0].clone(), work.is_emptied);
        Ok(all.iter().map(summary).collect())
    }

    #[test]
    fn only_a_compose_services_own_tmpfs_is_emptied() {
        assert_eq!(prepared(true, "").unwrap(), [("own".into(), true)]);
        assert_eq!(prepared(false, "").unwrap(), []);
    }

    #[test]
    fn only_a_tmpfs_or_a_secret_takes_options() {
        assert_eq!(
            prepared(false, "shared=mode=0700,key=uid=7").unwrap(),
            [("shared".into(), false), ("key/content".into(), false)]
        );
        for options in [
            "host=uid=7",
            "key=mode=4755",
            "none=uid=7",
            "own=uid=-1",
            "own=suid",
            "own",
        ] {
            assert!(prepared(false, options).is_err(), "{options}");
        }
    }
}
