//! Reads the cluster for a message: its name, the link to its dashboard, and single objects.

use std::time::Duration;

use bytes::Bytes;
use k8s_openapi::api::core::v1::Node;
use sampan_api::json::Json as _;
use sampan_api::{GroupVersionResource, Target};
use sampan_client::client::target_of;
use sampan_client::{Client, ListParams};
use sampan_types::keys;
use sampan_util::text::bounded;
use serde_json::Value;
use tokio::time::timeout;

use crate::message::Sender;
use crate::target::NAMESPACE;

/// The Ingress in `kube-system` that `sampan dashboard enable` creates.
const DASHBOARD: &str = "sampan-dashboard";
const SERVER_LABEL: &str = "node-role.kubernetes.io/control-plane";
const MAX_NAME_BYTES: usize = 63;
const MAX_HOST_BYTES: usize = 253;
/// An outage of the API must not hold back the message about it.
const TIMEOUT: Duration = Duration::from_secs(3);

/// Reads an object by its group, resource, namespace and name.
pub(crate) type LocalStore<'a> = &'a (dyn Fn(&str, &str, &str, &str) -> Option<Bytes> + Sync);

#[derive(Clone, Copy)]
enum Objects<'a> {
    Api(&'a Client),
    Local(LocalStore<'a>),
}

/// Read access to the cluster whose problems are sent.
#[derive(Clone, Copy)]
pub struct Cluster<'a> {
    objects: Objects<'a>,
    /// The DNS domain of its Services.
    pub(crate) domain: &'a str,
}

impl<'a> Cluster<'a> {
    pub fn new(client: &'a Client, domain: &'a str) -> Self {
        let objects = Objects::Api(client);
        Self { objects, domain }
    }

    /// For a server without a quorum, whose API refuses every read.
    pub(crate) fn local(store: LocalStore<'a>, domain: &'a str) -> Self {
        let objects = Objects::Local(store);
        Self { objects, domain }
    }

    /// An object of a resource with the version `v1`, or null if it does not exist.
    pub(crate) async fn get(
        &self,
        group: &str,
        resource: &str,
        namespace: &str,
        name: &str,
    ) -> Result<Value, sampan_client::Error> {
        let bytes = match self.objects {
            Objects::Local(store) => store(group, resource, namespace, name),
            Objects::Api(client) => {
                let target = Target {
                    resource: GroupVersionResource {
                        group: group.to_owned().into(),
                        version: "v1".into(),
                        resource: resource.to_owned().into(),
                    },
                    namespace: (!namespace.is_empty()).then(|| namespace.to_owned()),
                    name: Some(name.to_owned()),
                    subresource: None,
                };
                match timeout(TIMEOUT, client.get_raw(&target)).await {
                    Ok(Err(error)) if error.is_not_found() => None,
                    Ok(found) => Some(found?),
                    Err(late) => return Err(sampan_client::Error::Unreachable(late.to_string())),
                }
            }
        };
        let object = bytes.and_then(|bytes| serde_json::from_slice(&bytes).ok());
        Ok(object.unwrap_or_default())
    }

    /// Leaves out what cannot be read: the message matters more.
    pub(crate) async fn sender(&self) -> Sender {
        let (cluster, dashboard) = tokio::join!(self.name(), self.dashboard());
        Sender {
            cluster: cluster.map(|name| bounded(&name, MAX_NAME_BYTES)),
            dashboard,
        }
    }

    async fn name(&self) -> Option<String> {
        let namespace = self.get("", "namespaces", "", NAMESPACE).await.ok()?;
        match namespace.annotation(keys::CLUSTER_NAME).map(str::trim) {
            None | Some("") => self.oldest_server().await,
            Some(name) => Some(name.to_owned()),
        }
    }

    /// Unlike the leader's name, this one stays the same.
    async fn oldest_server(&self) -> Option<String> {
        let Objects::Api(client) = self.objects else {
            return None;
        };
        let servers = ListParams::labels(SERVER_LABEL);
        let nodes = target_of::<Node>(None, None);
        let list = timeout(TIMEOUT, client.list_raw(&nodes, &servers)).await;

        let items = list.ok()?.ok()?.items;
        let nodes = items
            .iter()
            .flat_map(|node| serde_json::from_slice::<Value>(node));
        let oldest = nodes.min_by_key(|node| node.time("metadata.creationTimestamp"))?;
        Some(oldest.name().to_owned())
    }

    async fn dashboard(&self) -> Option<String> {
        let ingress = self.get("networking.k8s.io", "ingresses", NAMESPACE, DASHBOARD);
        let ingress = ingress.await.ok()?;
        let host = ingress.list("spec.rules").first()?.text("host");

        let is_allowed = |c: char| c.is_ascii_alphanumeric() || matches!(c, '.' | '-');
        let is_name = (1..=MAX_HOST_BYTES).contains(&host.len()) && host.chars().all(is_allowed);
        is_name.then(|| format!("https://{host}/"))
    }
}

#[cfg(test)]
pub(crate) mod tests {
    use serde_json::json;

    use super::*;

    pub(crate) const DOMAIN: &str = "cluster.local";

    /// A store with these objects, each by its `RESOURCE/NAMESPACE/NAME`.
    pub(crate) fn store(objects: Value) -> impl Fn(&str, &str, &str, &str) -> Option<Bytes> + Sync {
        move |_, resource, namespace, name| {
            let object = objects.get(format!("{resource}/{namespace}/{name}"))?;
            Some(object.to_string().into())
        }
    }

    /// The cluster `home`, with a dashboard at `sampan.local`.
    pub(crate) fn home() -> impl Fn(&str, &str, &str, &str) -> Option<Bytes> + Sync {
        store(json!({
            "namespaces//kube-system": {"metadata": {"annotations": {keys::CLUSTER_NAME: "home"}}},
            "ingresses/kube-system/sampan-dashboard": {"spec": {"rules": [{"host": "sampan.local"}]}},
        }))
    }

    #[tokio::test]
    async fn an_edited_name_or_host_adds_no_line_and_no_false_link() {
        let store = store(json!({
            "namespaces//kube-system": {"metadata": {"annotations": {keys::CLUSTER_NAME: " a\nb "}}},
            "ingresses/kube-system/sampan-dashboard": {"spec": {"rules": [{"host": "*.local"}]}},
        }));
        let sender = Cluster::local(&store, DOMAIN).sender().await;
        assert_eq!(sender.cluster.as_deref(), Some("a b"));
        assert_eq!(sender.dashboard, None);
    }
}
