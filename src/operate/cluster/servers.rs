//! The servers that an agent knows: the configured one, and those that the cluster publishes.

use std::path::{Path, PathBuf};

use k8s_openapi::api::discovery::v1::EndpointSlice;
use sampan_client::HttpsTransport;
use sampan_pki::files::{self, PUBLIC};

const NAMESPACE: &str = "default";
const SERVICE: &str = "kubernetes";
const SERVICE_LABEL: &str = "kubernetes.io/service-name";
const MAX_SERVERS: usize = 10;

/// The server list, persisted for a start at which the configured server is down.
#[derive(Debug, Clone)]
pub struct Servers {
    given: String,
    path: PathBuf,
}

impl Servers {
    pub fn new(given: &str, path: &Path) -> Self {
        Self {
            given: given.trim_end_matches('/').to_owned(),
            path: path.to_owned(),
        }
    }

    /// Saves the list, so that other programs on this machine use the same servers, also after `--server` has changed.
    pub fn remember(&self) {
        match self.saved() {
            Ok(saved) if saved.first() == Some(&self.given) => {}
            Ok(saved) => self.save(&self.with(saved)),
            Err(error) => tracing::warn!(%error, "only the server of --server is known"),
        }
    }

    /// The configured server first, then the saved ones.
    pub fn known(&self) -> Vec<String> {
        self.with(self.saved().unwrap_or_default())
    }

    /// Empty also for a damaged file, as the cluster publishes its servers again.
    fn saved(&self) -> Result<Vec<String>, sampan_util::disk::Error> {
        let bytes = sampan_util::disk::read(&self.path)?.unwrap_or_default();
        Ok(serde_json::from_slice(&bytes).unwrap_or_default())
    }

    fn with(&self, more: Vec<String>) -> Vec<String> {
        let mut all = vec![self.given.clone()];
        for url in more {
            if !all.contains(&url) {
                all.push(url);
            }
        }
        all
    }

    /// Puts the servers that the cluster names first. The others are remembered too: one that is down now may be the only
    /// one that is up at the next start.
    pub fn learn<'a>(
        &self,
        slices: impl Iterator<Item = &'a EndpointSlice>,
        transports: &[HttpsTransport],
    ) {
        let found = urls(slices);
        let known = self.known();
        let mut all = self.with([found.as_slice(), &known].concat());
        all.truncate(MAX_SERVERS.max(found.len() + 1));
        if all == known {
            return;
        }
        tracing::info!(servers = ?all, "the cluster's servers");
        for transport in transports {
            transport.replace_servers(&all);
        }
        self.save(&all);
    }

    fn save(&self, all: &[String]) {
        let saved = serde_json::to_string(all)
            .map_err(|error| error.to_string())
            .and_then(|text| {
                files::write_atomic(&self.path, text.as_bytes(), PUBLIC)
                    .map_err(|error| error.to_string())
            });
        if let Err(error) = saved {
            tracing::warn!(%error, "cannot save the list of servers");
        }
    }
}

/// The address to connect to for a server's URL.
pub fn host_and_port(url: &str) -> Option<String> {
    let uri: http::Uri = url.parse().ok()?;
    Some(format!("{}:{}", uri.host()?, uri.port_u16().unwrap_or(443)))
}

/// The URLs of the ready endpoints of the `kubernetes` Service, sorted.
pub fn urls<'a>(slices: impl Iterator<Item = &'a EndpointSlice>) -> Vec<String> {
    let mut all = Vec::new();
    for slice in slices.filter(|slice| is_of_servers(slice)) {
        let port = slice.ports.iter().flatten().find_map(|port| port.port);
        let ready = slice.endpoints.iter().flatten().filter(|endpoint| {
            let conditions = endpoint.conditions.as_ref();
            conditions.and_then(|c| c.ready) != Some(false)
        });
        for address in ready.flat_map(|endpoint| &endpoint.addresses) {
            let host = match address.contains(':') {
                true => format!("[{address}]"),
                false => address.clone(),
            };
            all.push(format!("https://{host}:{}", port.unwrap_or(443)));
        }
    }
    all.sort_unstable();
    all.dedup();
    all
}

fn is_of_servers(slice: &EndpointSlice) -> bool {
    let labels = slice.metadata.labels.as_ref();
    slice.metadata.namespace.as_deref() == Some(NAMESPACE)
        && labels
            .and_then(|all| all.get(SERVICE_LABEL))
            .map(String::as_str)
            == Some(SERVICE)
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use super::*;

    #[test]
    fn servers_are_learned_and_remembered_and_an_empty_list_is_not_believed() {
        let path = std::env::temp_dir().join(format!("sampan-servers-{}", std::process::id()));
        let servers = Servers::new("https://given:6443/", &path);
        assert_eq!(servers.known(), ["https://given:6443"]);
        let slice = |name: &str, addresses: &[&str]| -> EndpointSlice {
            let endpoints: Vec<_> = addresses
                .iter()
                .map(|address| serde_json::json!({"addresses": [address]}))
                .collect();
            serde_json::from_value(serde_json::json!({
                "metadata": {"namespace": "default", "labels": {SERVICE_LABEL: name}},
                "addressType": "IPv4", "endpoints": endpoints, "ports": [{"port": 6443}],
            }))
            .unwrap()
        };
        let all = [
            slice("kubernetes", &["10.0.0.2", "fd00::1"]),
            slice("web", &["10.9.9.9"]),
        ];
        servers.learn(all.iter(), &[]);
        let expected = [
            "https://given:6443",
            "https://10.0.0.2:6443",
            "https://[fd00::1]:6443",
        ];
        assert_eq!(servers.known(), expected);
        servers.learn([slice("kubernetes", &[])].iter(), &[]);
        assert_eq!(servers.known(), expected);
        servers.learn([slice("kubernetes", &["fd00::1"])].iter(), &[]);
        assert_eq!(servers.known(), [expected[0], expected[2], expected[1]]);
        std::fs::remove_file(path).unwrap();
    }
}
