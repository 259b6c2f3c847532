//! What Docker on this machine has: its volumes, and the mounts of its containers. It is only ever read.

use std::io::{self, ErrorKind, Read as _, Write as _};
use std::os::unix::net::UnixStream;
use std::path::{Path, PathBuf};
use std::time::Duration;

use anyhow::Context as _;
use sampan_diagnose::json::Json as _;
use serde_json::{Value, json};

use super::record::resolved;
use crate::plan::ClaimSource;

const DEFAULT_HOST: &str = "unix:///var/run/docker.sock";
const DEFAULT_VOLUMES: &str = "/var/lib/docker/volumes";
const TIMEOUT: Duration = Duration::from_secs(20);
const MAX_RESPONSE_BYTES: u64 = 16 << 20;

/// Docker's containers and volumes, in the format of its API.
#[derive(Debug, Default)]
pub(super) struct DockerState {
    pub(super) containers: Vec<Value>,
    pub(super) volumes: Vec<Value>,
}

impl DockerState {
    /// Asks the daemon at `DOCKER_HOST`. Empty if there is no Docker, and an error if that is unknown. Blocking.
    pub(super) fn read(host: Option<&str>) -> anyhow::Result<Self> {
        let socket = host.unwrap_or(DEFAULT_HOST).strip_prefix("unix://");
        let socket = socket.or(host.filter(|path| path.starts_with('/')));
        let socket = socket.context("DOCKER_HOST is not a unix:// socket")?;
        let containers = match get(socket, "/containers/json?all=1") {
            Err(error)
                if host.is_none()
                    && [ErrorKind::NotFound, ErrorKind::ConnectionRefused]
                        .contains(&error.kind()) =>
            {
                return Self::of_stopped_daemon(Path::new(DEFAULT_VOLUMES))
                    .context(DEFAULT_VOLUMES);
            }
            Err(error) if error.kind() == ErrorKind::NotFound => return Ok(Self::default()),
            response => response.with_context(|| socket.to_owned())?,
        };
        let volumes = get(socket, "/volumes").with_context(|| socket.to_owned())?;
        anyhow::ensure!(
            volumes.get("Volumes").is_some(),
            "{socket} sent no list of volumes"
        );
        Ok(Self {
            containers: containers
                .as_array()
                .context("Docker sent no list of containers")?
                .clone(),
            volumes: volumes.list("Volumes").to_vec(),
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
            let data = entry.path().join("_data");
            state.volumes.push(json!({"Name": entry.file_name().to_string_lossy(), "Driver": "local", "Mountpoint": data.to_string_lossy()}));
        }
        Ok(state)
    }

    /// The running container that mounts `path` or a part of it, or can write to it through a parent.
    pub(super) fn user_of(&self, path: &Path) -> Option<&str> {
        let path = resolved(path);
        let overlaps = |mount: &Value| {
            let source = resolved(Path::new(mount.text("Source")));
            // Monitors and file managers mount the whole machine.
            let is_writable_parent =
                mount["RW"] != false && source.parent().is_some() && path.starts_with(&source);
            source.starts_with(&path) || is_writable_parent
        };
        let mut running = self
            .containers
            .iter()
            .filter(|container| !["exited", "created", "dead"].contains(&container.text("State")));
        let user = running.find(|container| container.list("Mounts").iter().any(overlaps))?;
        Some(
            user["Names"][0]
                .as_str()
                .unwrap_or("without a name")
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
                    let labels = &container["Labels"];
                    labels["com.docker.compose.project"] == project
                        && labels["com.docker.compose.service"] == *service
                })?;
                container
                    .list("Mounts")
                    .iter()
                    .find(|mount| mount["Destination"] == *target)?
                    .text("Name")
            }
        };
        let volume = self.volumes.iter().find(|volume| volume["Name"] == name)?;
        let path = PathBuf::from(volume.text("Mountpoint"));
        Some(DockerVolume {
            name: name.to_owned(),
            is_plain: volume["Driver"] == "local"
                && !volume.has("Options.device")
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
fn get(socket: &str, path: &str) -> io::Result<Value> {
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
