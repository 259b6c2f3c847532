//! `registries.yaml` in k3s's format: registry mirrors, TLS settings and credentials.
//!
//! Mirrors and TLS settings become containerd's `hosts.toml` files ([`hosts`]). Credentials are passed with each pull,
//! because containerd is dropping `registry.configs`.

pub mod access;
mod endpoint;
mod hosts;
#[cfg(test)]
mod tests;

use super::Error;
use endpoint::{Endpoint, RegistryName, Rewrite};
use sampan_cri::runtime::v1::AuthConfig;
use serde::{Deserialize, Deserializer};
use std::collections::BTreeMap;
use std::path::{Path, PathBuf};

const WILDCARD: &str = "*";
const DOCKER_HUB: &str = "docker.io";
/// The host that serves Docker Hub comes first.
const DOCKER_HUB_NAMES: [&str; 3] = ["registry-1.docker.io", DOCKER_HUB, "index.docker.io"];

#[derive(Debug, Default, Deserialize)]
#[serde(deny_unknown_fields, default)]
pub struct Registries {
    #[serde(deserialize_with = "entries")]
    mirrors: BTreeMap<RegistryName, Mirror>,
    #[serde(deserialize_with = "entries")]
    configs: BTreeMap<RegistryName, HostConfig>,
    /// `--disable-default-registry-endpoint`: a registry that has mirrors is never contacted itself.
    #[serde(skip)]
    pub mirrors_only: bool,
}

#[derive(Debug, Default, Deserialize)]
#[serde(deny_unknown_fields, default)]
struct Mirror {
    endpoint: Option<Vec<Endpoint>>,
    rewrite: Option<Rewrite>,
}

#[derive(Debug, Default, Deserialize)]
#[serde(deny_unknown_fields, default)]
struct HostConfig {
    auth: Option<Auth>,
    tls: Option<Tls>,
}

#[derive(Default, Deserialize)]
#[serde(deny_unknown_fields, default)]
struct Auth {
    username: Option<String>,
    password: Option<String>,
    auth: Option<String>,
    identity_token: Option<String>,
}

impl std::fmt::Debug for Auth {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Auth").finish_non_exhaustive()
    }
}

#[derive(Debug, Default, Deserialize)]
#[serde(deny_unknown_fields, default)]
struct Tls {
    #[serde(deserialize_with = "optional_path")]
    ca_file: Option<PathBuf>,
    #[serde(deserialize_with = "optional_path")]
    cert_file: Option<PathBuf>,
    #[serde(deserialize_with = "optional_path")]
    key_file: Option<PathBuf>,
    insecure_skip_verify: Option<bool>,
}

/// A map that may be null, as may each of its values.
fn entries<'de, D, T>(deserializer: D) -> Result<BTreeMap<RegistryName, T>, D::Error>
where
    D: Deserializer<'de>,
    T: Deserialize<'de> + Default,
{
    let map = Option::<BTreeMap<RegistryName, Option<T>>>::deserialize(deserializer)?;
    let entries = map.into_iter().flatten();
    Ok(entries
        .map(|(name, value)| (name, value.unwrap_or_default()))
        .collect())
}

/// Templates write `""` for a file that is not set.
fn optional_path<'de, D: Deserializer<'de>>(deserializer: D) -> Result<Option<PathBuf>, D::Error> {
    let path = Option::<String>::deserialize(deserializer)?;
    Ok(path.filter(|path| !path.is_empty()).map(PathBuf::from))
}

impl Registries {
    /// A missing file configures nothing.
    pub fn read(path: &Path) -> Result<Self, Error> {
        let bytes = match sampan_util::file::read_bytes(path) {
            Err(error) if error.kind() == std::io::ErrorKind::NotFound => {
                return Ok(Self::default());
            }
            bytes => bytes.map_err(Error::file("read", path))?,
        };
        let text = sampan_yaml::decode_yaml(bytes);
        text.and_then(|text| Self::parse(&text))
            .map_err(|problem| Error::Registries {
                path: path.to_owned(),
                problem,
            })
    }

    fn parse(text: &str) -> Result<Self, String> {
        let text = sampan_yaml::only_document(text)?;
        let parsed: Option<Self> =
            serde_saphyr::from_str(&text).map_err(|error| sampan_yaml::describe(&error, &text))?;
        Ok(parsed.unwrap_or_default())
    }

    /// The credentials to try for an image of this registry, in the order of its endpoints. A pull request carries one
    /// credential; its `server_address` keeps the runtime from sending it to the other endpoints.
    pub fn credentials(&self, registry: &str) -> Vec<AuthConfig> {
        let registry = if is_docker_hub(registry) {
            DOCKER_HUB
        } else {
            registry
        };
        let entry = if self.has_entry(registry) {
            registry
        } else {
            WILDCARD
        };
        let mut endpoints = self.mirror_endpoints(entry);
        if endpoints.is_empty() || !self.mirrors_only {
            endpoints.push(Endpoint::of_registry(registry));
        }
        let mut credentials = Vec::new();
        for Endpoint { host, .. } in endpoints {
            let Some(auth) = self.config(&host).and_then(|config| config.auth.as_ref()) else {
                continue;
            };
            let credential = AuthConfig {
                username: auth.username.clone().unwrap_or_default(),
                password: auth.password.clone().unwrap_or_default(),
                auth: auth.auth.clone().unwrap_or_default(),
                identity_token: auth.identity_token.clone().unwrap_or_default(),
                server_address: format!("https://{host}"),
                ..AuthConfig::default()
            };
            if !credentials.contains(&credential) {
                credentials.push(credential);
            }
        }
        credentials
    }

    /// Whether the registry gets a `hosts.toml` of its own, which hides the wildcard's.
    fn has_entry(&self, registry: &str) -> bool {
        let config = self.config(registry);
        config.is_some_and(|config| config.auth.is_some() || config.tls.is_some())
            || !self.mirror_endpoints(registry).is_empty()
    }

    /// The mirrors listed under exactly this name, with the rewrite applied.
    fn mirror_endpoints(&self, registry: &str) -> Vec<Endpoint> {
        let Some(mirror) = self.mirrors.get(registry) else {
            return Vec::new();
        };
        let endpoints = mirror.endpoint.iter().flatten();
        endpoints
            .map(|endpoint| endpoint.rewritten(mirror.rewrite.as_ref()))
            .collect()
    }

    fn config(&self, host: &str) -> Option<&HostConfig> {
        if is_docker_hub(host) {
            let mut names = DOCKER_HUB_NAMES.iter();
            return names.find_map(|name| self.configs.get(*name));
        }
        self.configs.get(host)
    }

    fn own_tls(&self, host: &str) -> Option<&Tls> {
        self.config(host)?.tls.as_ref()
    }
}

fn is_docker_hub(host: &str) -> bool {
    DOCKER_HUB_NAMES.contains(&host)
}
