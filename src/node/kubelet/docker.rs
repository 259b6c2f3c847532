//! Docker's behaviour that a Pod's spec cannot express, by annotation. `sampan compose` sets them.
//!
//! The scheduler keeps a Pod with any `docker.sampan.io/` annotation off the kubelets that would ignore it.
//! See `docs/decisions/0442-docker-annotations.md`.

pub mod charged_copy;
pub(crate) mod copy;
pub(crate) mod create;
pub mod disks;
mod fill;
mod identity;
pub(crate) mod image_root;
pub mod interruption;
pub mod limits;
pub mod own_names;
pub mod stop_signal;
pub mod volume_options;

use std::fs::File;
use std::io;
use std::os::fd::AsRawFd as _;
use std::path::PathBuf;

use k8s_openapi::api::core::v1::{Container, Pod};
use sampan_types::keys::{self, DOCKER_FILL_VOLUMES, DOCKER_GROUP_ADD};

use crate::env::Environment;
use crate::start::StartSequence;
use crate::{pod, qos};
use fill::FillTarget;
use identity::{Identity, IdentityNames};

const IPC_SYSCTLS: [&str; 8] = [
    "kernel.msgmax",
    "kernel.msgmnb",
    "kernel.msgmni",
    "kernel.sem",
    "kernel.shm_rmid_forced",
    "kernel.shmall",
    "kernel.shmmax",
    "kernel.shmmni",
];

#[derive(Debug, thiserror::Error)]
pub(crate) enum Error {
    #[error(
        "the annotation {annotation} has the entry {entry:?}; expected CONTAINER=NAME, with a container of the Pod"
    )]
    Entry {
        annotation: &'static str,
        entry: String,
    },
    #[error("the annotation {annotation} has {value:?}, which is invalid or not allowed there")]
    Value {
        annotation: &'static str,
        value: String,
    },
    #[error(
        "{name:?} is neither listed in the image's {file} nor an ID from 0 to {}",
        i32::MAX
    )]
    UnknownName { name: String, file: &'static str },
    #[error(
        "the annotation {DOCKER_GROUP_ADD} cannot be used with supplementalGroupsPolicy: Strict"
    )]
    StrictGroups,
    #[error(
        "the annotation {DOCKER_FILL_VOLUMES} lists {0:?}, which is not a claim or an emptyDir volume of the Pod"
    )]
    NotFillable(String),
    #[error("cannot fill volume {volume} from the image: {error}")]
    Fill { volume: String, error: io::Error },
    #[error("cannot read the image's {file}: {error}")]
    Read {
        file: &'static str,
        error: io::Error,
    },
    #[error("the container runtime does not report the layers of the image")]
    NoLayers,
    #[error("cannot mount the image: {0}")]
    Runtime(#[from] sampan_cri::Error),
    #[error(transparent)]
    Volume(#[from] crate::volumes::Error),
    #[error(transparent)]
    Create(sampan_cri::Error),
    #[error("cannot set the container's limits and mount flags, which needs containerd: {0}")]
    Spec(String),
    #[error("the pod is being stopped")]
    Stopping,
}

impl Error {
    fn value(annotation: &'static str, value: &str) -> Self {
        Self::Value {
            annotation,
            value: value.to_owned(),
        }
    }
}

/// Whether the Pod is a Compose service's. What follows from this needs no new Pod in a deployed project.
pub(crate) fn is_compose(pod: &Pod) -> bool {
    let labels = pod.metadata.labels.as_ref();
    labels.is_some_and(|labels| labels.contains_key(keys::COMPOSE_PROJECT))
}

/// Whether a sysctl belongs to a namespace that the Pod does not share with its node.
pub fn is_namespaced_sysctl(name: &str, host_network: bool, host_ipc: bool) -> bool {
    // A Pod on the host's network also has its UTS namespace.
    let is_network = name.starts_with("net.") || name == "kernel.domainname";
    let is_ipc = name.starts_with("fs.mqueue.") || IPC_SYSCTLS.contains(&name);
    (is_network && !host_network) || (is_ipc && !host_ipc)
}

/// Whether the Pod's [`keys::DOCKER_SYSCTLS`] annotation covers this sysctl.
pub(crate) fn allows_sysctl(pod: &Pod, name: &str) -> bool {
    let host_ipc = pod::spec(pod).host_ipc == Some(true);
    pod::annotation(pod, keys::DOCKER_SYSCTLS) == Some("true")
        && is_namespaced_sysctl(name, pod::is_host_network(pod), host_ipc)
}

/// Prepares and fills the container's volumes, and resolves its user and groups. The image is mounted only if either needs it.
pub(crate) async fn prepare(
    start: &StartSequence,
    container: &Container,
    image_id: &str,
    environment: &Environment,
) -> Result<Identity, Error> {
    let names = IdentityNames::of(&start.pod, container)?;
    // These are used later, but a wrong entry is an error of the configuration.
    stop_signal::of(&start.pod, container)?;
    limits::Limits::of(&start.pod, container)?;

    for preparation in volume_options::preparations(&start.pod, container, &start.volumes)? {
        let applied = start.disk.run(move || preparation.apply());
        applied.await.ok_or(Error::Stopping)??;
    }

    let mut targets = fill::targets(&start.pod, container, &start.volumes, environment)?;
    if !targets.is_empty() {
        let pending = start.disk.run(move || {
            targets.retain(FillTarget::may_need_filling);
            targets
        });
        targets = pending.await.ok_or(Error::Stopping)?;
    }
    if names.is_empty() && targets.is_empty() {
        return Ok(Identity::default());
    }

    let cgroup = start.context.cgroups.as_ref().and_then(|cgroups| {
        cgroups.pod_memory_directory(qos::class(&start.pod), pod::uid(&start.pod))
    });
    image_root::with_mounted(start, &container.name, image_id, move |image| {
        let identity = names.resolve(image)?;
        for target in &targets {
            target.fill(image, cgroup.as_deref())?;
        }
        Ok(identity)
    })
    .await
}

/// The entries of a comma-separated annotation.
fn entries<'a>(pod: &'a Pod, annotation: &str) -> impl Iterator<Item = &'a str> + use<'a> {
    let list = pod::annotation(pod, annotation).unwrap_or_default();
    list.split(',')
        .map(str::trim)
        .filter(|entry| !entry.is_empty())
}

/// A path that leads to an open file, whatever happens to its name.
pub(crate) fn fd_path(file: &File) -> PathBuf {
    format!("/proc/self/fd/{}", file.as_raw_fd()).into()
}

#[cfg(test)]
mod tests;
