//! The cluster settings that every node needs, published as a ConfigMap that joining nodes may read.

use std::collections::BTreeMap;
use std::num::NonZeroU8;
use std::path::Path;
use std::time::Duration;

use k8s_openapi::Resource as _;
use k8s_openapi::api::core::v1::ConfigMap;
use k8s_openapi::api::rbac::v1::{PolicyRule, Role, RoleBinding, RoleRef, Subject};
use k8s_openapi::apimachinery::pkg::apis::meta::v1::ObjectMeta;
use sampan_api::user::well_known;
use sampan_client::{Client, Error, Informers, ListParams, Patch, Resource};
use sampan_config::Settings;
use sampan_config::options::{self, Scope};
use sampan_pki::files::{self, PUBLIC};
use sampan_util::Backoff;
use serde::{Deserialize, Serialize};
use serde_json::json;
use tokio::sync::watch;

use crate::ca_rotation::PublishedRotation;

pub const NAMESPACE: &str = "kube-system";
pub const NAME: &str = "sampan-cluster";
const KEY: &str = "cluster.json";
/// Timeout for a server that neither responds nor refuses the connection.
const READ_TIMEOUT: Duration = Duration::from_secs(5);
const RETRY: Backoff = Backoff::new(Duration::from_millis(200), Duration::from_secs(5));

/// Decided by the server, followed by every agent.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct ClusterInfo {
    pub cluster_cidrs: Vec<String>,
    pub service_cidrs: Vec<String>,
    pub cluster_dns: Vec<String>,
    pub cluster_domain: String,
    /// Signs the client certificates that may talk to kubelets (PEM).
    pub client_authority: String,
    /// The node components that the server disables on all nodes.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub disabled: Vec<String>,
    /// `None` in what 0.1 has stored.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub flannel_backend: Option<String>,
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub flannel_external_ip: bool,
    /// Whether `--flannel-iface` carries Pod traffic. Clusters of releases before 0.4.0 send it to the node IPs.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub flannel_iface_routing: bool,
    /// Whether a node renews an expired certificate by its pinned key. Off in clusters of releases before 0.5.0.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub renew_expired_nodes: bool,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub ca_rotation: Option<PublishedRotation>,
    /// How often nodes renew their Leases; `None` leaves it to the kubelet.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub lease_renew_seconds: Option<NonZeroU8>,
    // Expires in 0.10: without it, a metered node of 0.8 renews its Lease as often as any other.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub knows_metered_links: bool,
    /// Whether by default unused images expire and few finished Pods are kept. Off in clusters of releases before 0.5.0.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub limits_growth: bool,
}

#[derive(Debug, thiserror::Error)]
pub enum InfoError {
    #[error("cannot read the cluster's settings from the server: {0}")]
    Api(#[from] Error),
    #[error("the ConfigMap {NAMESPACE}/{NAME} holds no valid {KEY}: {0}")]
    Malformed(String),
}

/// Writes the ConfigMap, and the Role and RoleBinding that let nodes read it.
pub async fn publish(client: &Client, info: &ClusterInfo) -> Result<(), Error> {
    let text = serde_json::to_string(info).map_err(|error| Error::Malformed(error.to_string()))?;
    let config = ConfigMap {
        metadata: metadata(),
        data: Some(BTreeMap::from([(KEY.to_owned(), text.clone())])),
        ..ConfigMap::default()
    };
    if !create(client, &config).await? {
        let patch = Patch::Merge(json!({"data": {KEY: text}}));
        client
            .patch::<ConfigMap>(Some(NAMESPACE), NAME, &patch)
            .await?;
    }
    let role = reader();
    if !create(client, &role).await? {
        let patch = Patch::Merge(json!({"rules": role.rules}));
        client.patch::<Role>(Some(NAMESPACE), NAME, &patch).await?;
    }
    create(client, &readers()).await?;
    Ok(())
}

pub async fn read(client: &Client) -> Result<ClusterInfo, InfoError> {
    parse(&client.get(Some(NAMESPACE), NAME).await?)
}

/// Keeps `latest` current until the informers end.
pub fn follow(informers: &Informers, latest: watch::Sender<ClusterInfo>) {
    let by_name = ListParams::fields(format!("metadata.name={NAME}"));
    let configs = informers.lister_with::<ConfigMap>(Some(NAMESPACE), by_name);
    configs.on_change(move |change| {
        if let Ok(info) = parse(change.object()) {
            latest.send_replace(info);
        }
    });
}

/// Returns the cluster's settings once they disable other components than `current` does, or choose another overlay.
pub async fn changed(informers: &Informers, current: &ClusterInfo) -> ClusterInfo {
    let (sender, mut published) = watch::channel(current.clone());
    follow(informers, sender);
    let changed = published.wait_for(|info| {
        info.disabled != current.disabled
            || info.flannel_backend != current.flannel_backend
            || info.flannel_external_ip != current.flannel_external_ip
            || info.flannel_iface_routing != current.flannel_iface_routing
    });
    let changed = changed.await.map(|info| info.clone());
    match changed {
        Ok(info) => info,
        // The informer has been shut down.
        Err(_) => std::future::pending().await,
    }
}

/// The settings in the JSON of their ConfigMap.
pub fn decode(config: &[u8]) -> Option<ClusterInfo> {
    parse(&serde_json::from_slice(config).ok()?).ok()
}

fn parse(config: &ConfigMap) -> Result<ClusterInfo, InfoError> {
    let text = config.data.as_ref().and_then(|data| data.get(KEY));
    let text = text.ok_or_else(|| InfoError::Malformed("the key is missing".to_owned()))?;
    serde_json::from_str(text).map_err(|error| InfoError::Malformed(error.to_string()))
}

/// Fetches the settings from the server. If that fails, for example after a lost quorum or with a wrong clock on either
/// side, a node with cached settings starts with those; any other retries, unless the server has refused it.
pub async fn learn(client: &Client, kept: &Path) -> Result<ClusterInfo, InfoError> {
    let is_refusal = |error: &InfoError| match error {
        InfoError::Api(error) => error
            .status()
            .is_some_and(|status| matches!(status.code, 400..=428)),
        InfoError::Malformed(_) => true,
    };
    let mut failures = 0;
    loop {
        let problem = match tokio::time::timeout(READ_TIMEOUT, read(client)).await {
            Ok(Ok(info)) => {
                write_cache(kept, &info);
                return Ok(info);
            }
            Ok(Err(error)) if is_refusal(&error) && read_cache(kept).is_none() => {
                return Err(error);
            }
            Ok(Err(error)) => error.to_string(),
            Err(_) => format!("no response within {} s", READ_TIMEOUT.as_secs()),
        };
        if let Some(info) = read_cache(kept) {
            tracing::warn!(%problem, "the server is unavailable; starting with the cached cluster settings");
            return Ok(info);
        }
        if failures % 10 == 0 {
            tracing::info!(%problem, "waiting for the server");
        }
        tokio::time::sleep(RETRY.delay(failures)).await;
        failures += 1;
    }
}

/// The settings cached in this file, if it can be read.
pub fn read_cache(path: &Path) -> Option<ClusterInfo> {
    let text = files::read_optional(path).ok().flatten()?;
    serde_json::from_str(&text).ok()
}

/// Caches the settings. A failure is only logged: next time a node waits for its server, and a server reads its store.
pub fn write_cache(path: &Path, info: &ClusterInfo) {
    if read_cache(path).as_ref() == Some(info) {
        return;
    }
    let text = serde_json::to_string(info).unwrap_or_default();
    if let Err(error) = files::write_atomic(path, text.as_bytes(), PUBLIC) {
        tracing::warn!(%error, "cannot cache the cluster settings");
    }
}

/// Whether the object was created; `false` if it already existed.
async fn create<K: Resource>(client: &Client, object: &K) -> Result<bool, Error> {
    match client.create(object).await {
        Ok(_) => Ok(true),
        Err(error) if error.is_already_exists() => Ok(false),
        Err(error) => Err(error),
    }
}

/// Whether `--flannel-iface` carries Pod traffic if no option says so: as it has so far, and in a new cluster it does.
pub fn routes_by_interface(
    published: &Result<ClusterInfo, InfoError>,
    cached: Option<&ClusterInfo>,
) -> bool {
    remembered_switch(published, cached, |known| known.flannel_iface_routing)
}

/// The value of a switch that no option sets: as it has been so far, and on in a new cluster.
pub fn remembered_switch(
    published: &Result<ClusterInfo, InfoError>,
    cached: Option<&ClusterInfo>,
    switch: fn(&ClusterInfo) -> bool,
) -> bool {
    match published.as_ref().ok().or(cached) {
        Some(known) => switch(known),
        None => matches!(published, Err(InfoError::Api(error)) if error.is_not_found()),
    }
}

/// Describes the first immutable setting that differs, if any.
pub fn difference(before: &ClusterInfo, now: &ClusterInfo) -> Option<String> {
    let (before, now) = (permanent_settings(before), permanent_settings(now));
    let mut permanent = options::cluster_wide().filter(|(_, mark)| mark.scope == Scope::Permanent);
    permanent.find_map(|(option, mark)| {
        let (before, now) = ((mark.value)(&before), (mark.value)(&now));
        (before != now).then(|| {
            format!("the cluster was created with --{option}={before}, and now it is {now}")
        })
    })
}

fn permanent_settings(info: &ClusterInfo) -> Settings {
    let ranges = |texts: &[String]| texts.iter().filter_map(|text| text.parse().ok()).collect();
    Settings {
        cluster_cidrs: ranges(&info.cluster_cidrs),
        service_cidrs: ranges(&info.service_cidrs),
        cluster_domain: info.cluster_domain.clone(),
        ..Settings::default()
    }
}

fn metadata() -> ObjectMeta {
    ObjectMeta {
        name: Some(NAME.to_owned()),
        namespace: Some(NAMESPACE.to_owned()),
        ..ObjectMeta::default()
    }
}

fn reader() -> Role {
    Role {
        metadata: metadata(),
        rules: Some(vec![PolicyRule {
            api_groups: Some(vec![String::new()]),
            resources: Some(vec![ConfigMap::URL_PATH_SEGMENT.to_owned()]),
            resource_names: Some(vec![NAME.to_owned()]),
            verbs: ["get", "list", "watch"].map(str::to_owned).into(),
            ..PolicyRule::default()
        }]),
    }
}

fn readers() -> RoleBinding {
    RoleBinding {
        metadata: metadata(),
        role_ref: RoleRef {
            api_group: Some("rbac.authorization.k8s.io".to_owned()),
            kind: "Role".to_owned(),
            name: NAME.to_owned(),
        },
        subjects: Some(vec![Subject {
            api_group: Some("rbac.authorization.k8s.io".to_owned()),
            kind: "Group".to_owned(),
            name: well_known::NODES.to_owned(),
            namespace: None,
        }]),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn info(cluster: &str, service: &str, domain: &str) -> ClusterInfo {
        ClusterInfo {
            cluster_cidrs: vec![cluster.to_owned()],
            service_cidrs: vec![service.to_owned()],
            cluster_dns: Vec::new(),
            cluster_domain: domain.to_owned(),
            client_authority: String::new(),
            disabled: Vec::new(),
            flannel_backend: None,
            flannel_external_ip: false,
            flannel_iface_routing: false,
            renew_expired_nodes: false,
            ca_rotation: None,
            lease_renew_seconds: None,
            knows_metered_links: false,
            limits_growth: false,
        }
    }

    #[tokio::test]
    async fn a_node_that_has_joined_starts_whatever_its_server_responds() {
        use sampan_api::{Reason, Status, Verb};
        let path = std::env::temp_dir().join(format!("sampan-info-{}", std::process::id()));
        let server = sampan_client::testing::FakeServer::new();
        let learn_after = async |reason| {
            server.fail_next(Verb::Get, "configmaps", Status::new(reason, "no"));
            learn(&server.client(), &path).await.ok()
        };
        assert_eq!(learn_after(Reason::Unauthorized).await, None);
        let cached = info("10.42.0.0/16", "10.43.0.0/16", "cluster.local");
        write_cache(&path, &cached);
        for reason in [
            Reason::Unauthorized,
            Reason::Forbidden,
            Reason::ServiceUnavailable,
        ] {
            assert_eq!(learn_after(reason).await.as_ref(), Some(&cached));
        }
        assert!(std::fs::remove_file(path).is_ok());
    }

    #[tokio::test]
    async fn only_a_new_cluster_begins_to_route_by_the_interface() {
        let server = sampan_client::testing::FakeServer::new();
        let nothing = read(&server.client()).await;
        let mut known = info("10.42.0.0/16", "10.43.0.0/16", "cluster.local");
        assert!(routes_by_interface(&nothing, None));
        assert!(!routes_by_interface(&nothing, Some(&known)));
        assert!(!routes_by_interface(&Ok(known.clone()), None));
        assert!(!routes_by_interface(
            &Err(InfoError::Malformed(String::new())),
            None
        ));
        known.flannel_iface_routing = true;
        assert!(routes_by_interface(&Ok(known), None));
    }

    #[test]
    fn what_a_cluster_was_made_with_is_told() {
        let made = info("10.42.0.0/16", "10.43.0.0/16", "cluster.local");
        let now = |cluster, service, domain| difference(&made, &info(cluster, service, domain));
        assert_eq!(now("10.42.9.1/16", "10.43.0.0/16", "cluster.local"), None);
        let rows = [
            (
                now("10.44.0.0/16", "10.43.0.0/16", "cluster.local"),
                "--cluster-cidr=10.42.0.0/16, and now it is 10.44.0.0/16",
            ),
            (
                now("10.42.0.0/16", "10.43.0.0/17", "cluster.local"),
                "--service-cidr=10.43.0.0/16, and now it is 10.43.0.0/17",
            ),
            (
                now("10.42.0.0/16", "10.43.0.0/16", "home"),
                "--cluster-domain=cluster.local, and now it is home",
            ),
        ];
        for (told, expected) in rows {
            assert!(
                told.as_deref().is_some_and(|text| text.ends_with(expected)),
                "{told:?}"
            );
        }
    }
}
