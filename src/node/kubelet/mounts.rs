//! Prepares a container's mounts on the host.

mod hidden;
pub mod image;
mod nested;
#[cfg(test)]
mod tests;

use crate::dirs::PodDirs;
use crate::docker::disks;
use crate::env::Environment;
use crate::expand::expand_strict;
use crate::host_devices;
use crate::hosts;
use crate::pod;
use crate::volumes::{MountedVolumes, atomic, subpath, tree};
use k8s_openapi::api::core::v1::{Container, Pod, VolumeDevice, VolumeMount};
use sampan_cri::runtime::v1::{ContainerConfig, Device, Mount, MountPropagation};
use std::fs;
use std::os::unix::fs::PermissionsExt;
use std::path::{Path, PathBuf};

const HOSTS: &str = "/etc/hosts";

pub struct MountInputs<'a> {
    pub pod: &'a Pod,
    pub container: &'a Container,
    pub dirs: &'a PodDirs,
    pub volumes: &'a MountedVolumes,
    pub environment: &'a Environment,
    pub pod_ips: &'a [String],
    pub cluster_domain: &'a str,
    pub declared: &'a image::DeclaredVolumes,
    /// Records a Warning event for the container.
    pub warn: &'a dyn Fn(String),
}

/// Prepares sub paths, the hosts file and the message file, and lists all mounts. Blocking.
pub fn prepare(inputs: &MountInputs<'_>) -> Result<Vec<Mount>, String> {
    let mut mounts = Vec::new();
    let mut covers = Vec::new();
    let wanted = inputs.container.volume_mounts.as_deref();
    let wanted = wanted.unwrap_or_default();
    for (index, mount) in wanted.iter().enumerate() {
        if host_devices::is_listed(inputs.pod, &mount.name) {
            // It becomes devices. A placeholder keeps the indexes of the others.
            mounts.push(Mount::default());
        } else {
            let prepared = volume_mount(inputs, index, mount)?;
            if let Some(volume) = inputs.volumes.get(&mount.name) {
                let source = volume.path.join(sub_path(mount, inputs.environment)?);
                covers.extend(
                    hidden::cover(inputs, &prepared, &source).map_err(|error| error.to_string())?,
                );
            }
            mounts.push(prepared);
        }
    }
    mounts.extend(image::keep_on_claims(inputs, &mounts)?);
    mounts.retain(|mount| !mount.container_path.is_empty());
    let wants_hosts = !inputs.pod_ips.is_empty() || pod::is_host_network(inputs.pod);
    if wants_hosts && !wanted.iter().any(|m| m.mount_path == HOSTS) {
        mounts.push(hosts_mount(inputs)?);
    }
    mounts.extend(message_mount(inputs)?);
    nested::create_mount_points(inputs, &mounts).map_err(|error| error.to_string())?;
    hidden::add(&mut mounts, covers);
    Ok(mounts)
}

/// The block volumes of a container.
pub fn devices(container: &Container, volumes: &MountedVolumes) -> Result<Vec<Device>, String> {
    let device = |wanted: &VolumeDevice| match volumes.get(&wanted.name) {
        Some(volume) if volume.is_block => Ok(Device {
            container_path: wanted.device_path.clone(),
            host_path: volume.path.to_string_lossy().into_owned(),
            permissions: if volume.read_only { "r" } else { "mrw" }.to_owned(),
        }),
        _ => Err(format!(
            "volume {} has volumeMode Filesystem, but is specified in volumeDevices",
            wanted.name
        )),
    };
    container
        .volume_devices
        .iter()
        .flatten()
        .map(device)
        .collect()
}

/// Adds the supplemental groups that the Pod's PersistentVolumes name.
pub fn add_groups(volumes: &MountedVolumes, config: &mut ContainerConfig) {
    let linux = config.linux.as_mut();
    let Some(context) = linux.and_then(|linux| linux.security_context.as_mut()) else {
        return;
    };
    for group in volumes.values().filter_map(|volume| volume.group) {
        if !context.supplemental_groups.contains(&group) {
            context.supplemental_groups.push(group);
        }
    }
}

pub fn wants_recursive_read_only(mount: &VolumeMount) -> bool {
    matches!(
        mount.recursive_read_only.as_deref(),
        Some("Enabled" | "IfPossible")
    )
}

/// The mount's `subPath` or expanded `subPathExpr`; empty for the whole volume.
pub(crate) fn sub_path(mount: &VolumeMount, environment: &Environment) -> Result<String, String> {
    let sub = match mount.sub_path_expr.as_deref().filter(|e| !e.is_empty()) {
        Some(text) => expand_strict(text, |name| environment.get(name))?,
        None => mount.sub_path.clone().unwrap_or_default(),
    };
    subpath::validate(&sub)?;
    Ok(sub)
}

fn volume_mount(
    inputs: &MountInputs<'_>,
    index: usize,
    mount: &VolumeMount,
) -> Result<Mount, String> {
    let name = &mount.name;
    let container = &inputs.container.name;
    let volume = inputs.volumes.get(name).ok_or_else(|| {
        format!("cannot find volume {name:?} to mount into container {container:?}")
    })?;
    if volume.is_block {
        return Err(format!(
            "volume {name} has volumeMode Block, but is specified in volumeMounts"
        ));
    }
    let mut sub = sub_path(mount, inputs.environment)?;
    let mut sources = pod::spec(inputs.pod).volumes.iter().flatten();
    if sources.any(|source| source.name == *name && nested::holds_our_files(source)) {
        sub = atomic::item_path(&volume.path, &sub);
    }
    let propagation = match mount.mount_propagation.as_deref() {
        Some("HostToContainer") => MountPropagation::PropagationHostToContainer,
        Some("Bidirectional") => MountPropagation::PropagationBidirectional,
        _ => MountPropagation::PropagationPrivate,
    };
    let path = &mount.mount_path;
    let mut result = Mount {
        container_path: if path.starts_with('/') {
            path.clone()
        } else {
            format!("/{path}")
        },
        host_path: volume.path.to_string_lossy().into_owned(),
        readonly: mount.read_only == Some(true) || volume.read_only,
        propagation: propagation as i32,
        recursive_read_only: wants_recursive_read_only(mount),
        ..Mount::default()
    };

    let target = inputs.dirs.subpath(name, container, index);
    let failed = |error: crate::volumes::Error| {
        tracing::warn!(%error, volume = %name, container = %container, "failed to mount a subPath");
        format!("failed to prepare subPath for volumeMount {name:?} of container {container:?}")
    };
    if disks::applies(inputs.pod, name) && volume.restrictions.is_none() {
        let warnings = disks::prepare(&mut result, &sub, &target).map_err(failed)?;
        warnings.into_iter().for_each(inputs.warn);
    } else if !sub.is_empty() || volume.restrictions.is_some() {
        subpath::prepare(
            &volume.path,
            if sub.is_empty() { "." } else { &sub },
            &target,
        )
        .map_err(failed)?;
        if let Some(flags) = volume.restrictions {
            tree::restrict(&target, flags).map_err(|error| {
                format!("cannot apply the mountOptions of volume {name:?}: {error}")
            })?;
        }
        result.host_path = target.to_string_lossy().into_owned();
    }
    Ok(result)
}

fn hosts_mount(inputs: &MountInputs<'_>) -> Result<Mount, String> {
    let path = inputs.dirs.hosts();
    let text = if pod::is_host_network(inputs.pod) {
        let node = fs::read(HOSTS).map_err(|e| format!("cannot read {HOSTS}: {e}"))?;
        hosts::of_node(&String::from_utf8_lossy(&node), inputs.pod)
    } else {
        let (hostname, domain) = hosts::hostname(inputs.pod, inputs.cluster_domain);
        hosts::managed(inputs.pod_ips, &hostname, domain.as_deref(), inputs.pod)
    };
    write_shared(&path, text.as_bytes(), 0o644)?;
    Ok(plain(HOSTS, &path))
}

/// The mount for the container's termination message file.
fn message_mount(inputs: &MountInputs<'_>) -> Result<Option<Mount>, String> {
    let container = inputs.container;
    let Some(target) = container
        .termination_message_path
        .as_deref()
        .filter(|p| !p.is_empty())
    else {
        return Ok(None);
    };
    let run = format!("{:08x}", rand::random::<u32>());
    let path = inputs.dirs.message(&container.name, &run);
    write_shared(&path, b"", 0o666)?;
    Ok(Some(plain(target, &path)))
}

fn plain(target: &str, source: &Path) -> Mount {
    Mount {
        container_path: target.to_owned(),
        host_path: source.to_string_lossy().into_owned(),
        ..Mount::default()
    }
}

/// Writes in place: containers that have the file mounted see the new content.
fn write_shared(path: &PathBuf, content: &[u8], mode: u32) -> Result<(), String> {
    let failed = |error: std::io::Error| format!("cannot write {}: {error}", path.display());
    if let Some(parent) = path.parent() {
        fs::create_dir_all(parent).map_err(failed)?;
    }
    fs::write(path, content).map_err(failed)?;
    fs::set_permissions(path, fs::Permissions::from_mode(mode)).map_err(failed)
}
