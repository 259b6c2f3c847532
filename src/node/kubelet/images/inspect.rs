//! The messages of the route that pulls an image and reports its configuration. Pure.

use std::collections::BTreeMap;
use std::time::Duration;

use serde::de::IgnoredAny;
use serde::{Deserialize, Serialize};

/// On a kubelet: takes a [`PullRequest`], and returns a [`PullResponse`].
pub const PULL_PATH: &str = "/images/pull";

#[derive(Debug, Clone, PartialEq, Eq, Hash, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct PullRequest {
    pub image: String,
    pub policy: PullPolicy,
    /// The same in each repetition, so that a client never gets the result of a pull that ended before it began.
    pub request_id: String,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub enum PullPolicy {
    Missing,
    Always,
    Never,
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(
    tag = "state",
    rename_all = "camelCase",
    rename_all_fields = "camelCase"
)]
pub enum PullResponse {
    /// The pull goes on; the client repeats its request.
    Pulling { stored_bytes: u64 },
    /// With a warning if the registry cannot be reached, and this is the cached image.
    Ready {
        image: Box<ImageDetails>,
        warning: Option<String>,
    },
    /// The node lacks the image, and the policy forbids a pull.
    Absent,
    /// After a transient failure, the next request resumes the pull.
    Failed { message: String, is_transient: bool },
}

/// An image's ID and configuration. The environment is left out, since it may hold secrets.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub struct ImageDetails {
    pub id: String,
    /// The digest by which other nodes get this version from its repository. An import needs none.
    pub digest: Option<String>,
    /// When it was built, in RFC 3339. Nodes before 0.8.0 do not report it.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub created: Option<String>,
    pub shell: Vec<String>,
    pub volumes: Vec<String>,
    /// Such as `80/tcp`.
    pub exposed_ports: Vec<String>,
    pub healthcheck: Option<Healthcheck>,
    /// It may hold secrets too, so only a node that has the image reports it.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub command: Option<ImageCommand>,
}

/// An image's `ENTRYPOINT` and `CMD`.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct ImageCommand {
    pub entrypoint: Vec<String>,
    pub cmd: Vec<String>,
}

/// An image's `HEALTHCHECK`. `None` stands for Docker's default.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub struct Healthcheck {
    /// Begins with `NONE`, `CMD` or `CMD-SHELL`.
    pub test: Vec<String>,
    pub interval: Option<Duration>,
    pub timeout: Option<Duration>,
    pub start_period: Option<Duration>,
    pub start_interval: Option<Duration>,
    pub retries: Option<u32>,
}

/// An image's configuration blob. Builders write `null` for any field.
#[derive(Deserialize)]
pub struct ConfigBlob {
    created: Option<String>,
    config: Option<StoredConfig>,
}

#[derive(Default, Deserialize)]
#[serde(rename_all = "PascalCase")]
struct StoredConfig {
    entrypoint: Option<Vec<String>>,
    cmd: Option<Vec<String>>,
    shell: Option<Vec<String>>,
    volumes: Option<BTreeMap<String, IgnoredAny>>,
    exposed_ports: Option<BTreeMap<String, IgnoredAny>>,
    healthcheck: Option<StoredHealthcheck>,
}

/// Times are in nanoseconds, and 0 means unset.
#[derive(Deserialize)]
#[serde(rename_all = "PascalCase")]
struct StoredHealthcheck {
    test: Option<Vec<String>>,
    interval: Option<u64>,
    timeout: Option<u64>,
    start_period: Option<u64>,
    start_interval: Option<u64>,
    retries: Option<u32>,
}

impl ConfigBlob {
    pub(super) fn command(&self) -> Option<ImageCommand> {
        let config = self.config.as_ref()?;
        Some(ImageCommand {
            entrypoint: config.entrypoint.clone().unwrap_or_default(),
            cmd: config.cmd.clone().unwrap_or_default(),
        })
    }

    pub fn into_details(self, id: &str) -> ImageDetails {
        let config = self.config.unwrap_or_default();
        let duration =
            |nanos: Option<u64>| nanos.filter(|nanos| *nanos > 0).map(Duration::from_nanos);
        ImageDetails {
            id: id.to_owned(),
            digest: None,
            created: self.created,
            command: None,
            shell: config.shell.unwrap_or_default(),
            volumes: config.volumes.unwrap_or_default().into_keys().collect(),
            exposed_ports: config
                .exposed_ports
                .unwrap_or_default()
                .into_keys()
                .collect(),
            healthcheck: config.healthcheck.map(|check| Healthcheck {
                test: check.test.unwrap_or_default(),
                interval: duration(check.interval),
                timeout: duration(check.timeout),
                start_period: duration(check.start_period),
                start_interval: duration(check.start_interval),
                retries: check.retries.filter(|retries| *retries > 0),
            }),
        }
    }
}

#[cfg(test)]
mod tests {
    use serde_json::{from_value, json};

    use super::*;

    #[test]
    fn a_config_blob_is_reported_without_its_environment() -> serde_json::Result<()> {
        let blob: ConfigBlob = from_value(json!({"config": {
            "User": "app:app", "Env": ["KEY=secret"], "Entrypoint": null, "Cmd": ["serve"], "Shell": ["bash", "-c"],
            "Volumes": {"/data": {}}, "ExposedPorts": {"80/tcp": {}},
            "Healthcheck": {"Test": ["CMD", "ok"], "Interval": 5_000_000_000_u64, "Timeout": 0, "Retries": 2},
        }}))?;
        let response = PullResponse::Ready {
            image: Box::new(blob.into_details("sha256:1")),
            warning: None,
        };
        let expected = json!({"state": "ready", "warning": null, "image": {
            "id": "sha256:1", "digest": null, "shell": ["bash", "-c"],
            "volumes": ["/data"], "exposedPorts": ["80/tcp"],
            "healthcheck": {"test": ["CMD", "ok"], "interval": {"secs": 5, "nanos": 0}, "timeout": null,
                "startPeriod": null, "startInterval": null, "retries": 2},
        }});
        assert_eq!(json!(response), expected);
        assert_eq!(from_value::<PullResponse>(expected)?, response);

        let bare: ConfigBlob = from_value(json!({}))?;
        assert_eq!(bare.into_details(""), ImageDetails::default());
        Ok(())
    }
}
