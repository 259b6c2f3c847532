//! What Docker on this machine has: its volumes, and the mounts of its containers. It is only ever read.

use std::io::{self, ErrorKind, Read as _, Write as _};
use std::os::unix::net::UnixStream;
use std::path::{Path, PathBuf};
use std::time::Duration;

use serde::Deserialize;
use serde::de::DeserializeOwned;

use super::record::resolved;
use crate::model::StringMap;
use crate::plan::ClaimSource;

const DEFAULT_HOST: &str = "unix:///var/run/docker.sock";
const DEFAULT_VOLUMES: &str = "/var/lib/docker/volumes";
const TIMEOUT: Duration = Duration::from_secs(20);
const MAX_RESPONSE_BYTES: u64 = 16 << 20;

/// Why Docker's state is unknown.
#[derive(Debug, thiserror::Error)]
pub enum DockerError {
    #[error("DOCKER_HOST is not a unix:// socket")]
    RemoteHost,
    #[error("{0}: {1}")]
    Unreadable(String, io::Error),
}

/// Docker's containers and volumes.
#[derive(Debug, Default)]
#[cfg_attr(test, derive(Deserialize))]
pub(super) struct DockerState {
    containers: Vec<ContainerSummary>,
    volumes: Vec<VolumeSummary>,
}

/// An item of `/containers/json`. Docker may send null for an empty list or map.
#[derive(Debug, Default, Deserialize)]
#[serde(default, rename_all = "PascalCase")]
struct ContainerSummary {
    names: Option<Vec<String>>,
    state: String,
    labels: Option<StringMap>,
    mounts: Option<Vec<MountPoint>>,
}

/// A container's bind mount or volume.
#[derive(Debug, Default, Deserialize)]
#[serde(default, rename_all = "PascalCase")]
struct MountPoint {
    name: String,
    source: PathBuf,
    destination: String,
    #[serde(rename = "RW")]
    is_writable: bool,
}

/// The response to `/volumes`, whose list may be null but not absent.
#[derive(Deserialize)]
struct VolumeList {
    #[serde(rename = "Volumes", deserialize_with = "Option::deserialize")]
    volumes: Option<Vec<VolumeSummary>>,
}

/// An item of `/volumes`.
#[derive(Debug, Default, Deserialize)]
#[serde(default, rename_all = "PascalCase")]
struct VolumeSummary {
    name: String,
    driver: String,
    mountpoint: PathBuf,
    options: Option<StringMap>,
}

impl DockerState {
    /// Asks the daemon at `DOCKER_HOST`. Empty if there is no Docker, and an error if that is unknown. Blocking.
    pub(super) fn read(host: Option<&str>) -> Result<Self, DockerError> {
        let socket = host.unwrap_or(DEFAULT_HOST).strip_prefix("unix://");
        let socket = socket.or(host.filter(|path| path.starts_with('/')));
        let socket = socket.ok_or(DockerError::RemoteHost)?;
        let unreadable = |error| DockerError::Unreadable(socket.to_owned(), error);

        let containers = match get(socket, "/containers/json?all=1") {
            Err(error)
                if host.is_none()
                    && [ErrorKind::NotFound, ErrorKind::ConnectionRefused]
                        .contains(&error.kind()) =>
            {
                return Self::of_stopped_daemon(Path::new(DEFAULT_VOLUMES))
                    .map_err(|error| DockerError::Unreadable(DEFAULT_VOLUMES.to_owned(), error));
            }
            Err(error) if error.kind() == ErrorKind::NotFound => return Ok(Self::default()),
            response => response.map_err(unreadable)?,
        };
        let VolumeList { volumes } = get(socket, "/volumes").map_err(unreadable)?;
        Ok(Self {
            containers,
            volumes: volumes.unwrap_or_default(),
        })
    }

    /// Volumes outlive a daemon that was stopped or uninstalled.
    fn of_stopped_daemon(directory: &Path) -> io::Result<Self> {
        let mut state = Self::default();
        if !directory.try_exists()? {
            return Ok(state);
        }
        for entry in directory.read_dir()? {
            let entry = entry?;
            state.volumes.push(VolumeSummary {
                name: entry.file_name().to_string_lossy().into_owned(),
                driver: "local".to_owned(),
                mountpoint: entry.path().join("_data"),
                options: None,
            });
        }
        Ok(state)
    }

    /// The running container that mounts `path` or a part of it, or can write to it through a parent.
    pub(super) fn user_of(&self, path: &Path) -> Option<&str> {
        let path = resolved(path);
        let overlaps = |mount: &MountPoint| {
            let source = resolved(&mount.source);
            // Monitors and file managers mount the whole machine.
            let is_writable_parent =
                mount.is_writable && source.parent().is_some() && path.starts_with(&source);
            source.starts_with(&path) || is_writable_parent
        };
        let mut running = self
            .containers
            .iter()
            .filter(|container| !["exited", "created", "dead"].contains(&container.state.as_str()));
        let user = running.find(|container| container.mounts.iter().flatten().any(overlaps))?;
        Some(
            user.names
                .iter()
                .flatten()
                .next()
                .map_or("without a name", String::as_str)
                .trim_start_matches('/'),
        )
    }

    /// The volume that a claim replaces. Only its container, while that exists, identifies an anonymous one.
    pub(super) fn volume_for(&self, project: &str, source: &ClaimSource) -> Option<DockerVolume> {
        let name = match source {
            ClaimSource::Bind { .. } => return None,
            ClaimSource::Named { docker_name, .. } => docker_name.as_str(),
            ClaimSource::Anonymous { service, target } => {
                let container = self.containers.iter().find(|container| {
                    let label = |key: &str| container.labels.as_ref()?.get(key).map(String::as_str);
                    label("com.docker.compose.project") == Some(project)
                        && label("com.docker.compose.service") == Some(service)
                })?;
                container
                    .mounts
                    .iter()
                    .flatten()
                    .find(|mount| mount.destination == *target)?
                    .name
                    .as_str()
            }
        };
        let volume = self.volumes.iter().find(|volume| volume.name == name)?;
        let path = volume.mountpoint.clone();
        Some(DockerVolume {
            name: name.to_owned(),
            is_plain: volume.driver == "local"
                && !volume
                    .options
                    .iter()
                    .any(|options| options.contains_key("device"))
                && path.is_absolute(),
            path,
        })
    }
}

/// A volume of Docker.
#[derive(Debug, PartialEq, Eq)]
pub(super) struct DockerVolume {
    pub(super) name: String,
    pub(super) path: PathBuf,
    /// Whether the path has the data even while no container mounts it.
    pub(super) is_plain: bool,
}

/// With HTTP/1.0 the body has no chunks, and ends with the connection.
fn get<T: DeserializeOwned>(socket: &str, path: &str) -> io::Result<T> {
    let mut stream = UnixStream::connect(socket)?;
    stream.set_read_timeout(Some(TIMEOUT))?;
    stream.write_all(format!("GET {path} HTTP/1.0\r\nHost: docker\r\n\r\n").as_bytes())?;
    let mut response = String::new();
    stream
        .take(MAX_RESPONSE_BYTES)
        .read_to_string(&mut response)?;

    let (head, body) = response.split_once("\r\n\r\n").unwrap_or_default();
    if head.split_whitespace().nth(1) != Some("200") {
        return Err(io::Error::other(format!(
            "unexpected response {:.80}",
            head.lines().next().unwrap_or_default()
        )));
    }
    Ok(serde_json::from_slice(body.as_bytes())?)
}
