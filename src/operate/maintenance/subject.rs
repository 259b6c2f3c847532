//! The object that carries a machine's orders and replies.

use k8s_openapi::api::coordination::v1::Lease;
use k8s_openapi::api::core::v1::Node;
use k8s_openapi::apimachinery::pkg::apis::meta::v1::ObjectMeta;
use sampan_client::{Client, Error, Patch, Waiter};
use sampan_types::keys;
use sampan_types::upgrade::Order;
use serde_json::json;

pub const LEASE_NAMESPACE: &str = "kube-system";

/// The name of the object that carries a machine's annotations.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Subject {
    Node(String),
    /// In [`LEASE_NAMESPACE`], for a server without a Node.
    Lease(String),
}

impl Subject {
    pub fn server(name: &str) -> Self {
        Self::Lease(format!("sampan-server-{name}"))
    }

    pub async fn metadata(&self, client: &Client) -> Result<ObjectMeta, Error> {
        Ok(match self {
            Self::Node(name) => client.get::<Node>(None, name).await?.metadata,
            Self::Lease(name) => {
                let lease = client.get::<Lease>(Some(LEASE_NAMESPACE), name);
                lease.await?.metadata
            }
        })
    }

    /// Wakes a loop that waits for this object.
    pub fn waiter(&self, client: &Client) -> Waiter {
        match self {
            Self::Node(name) => Waiter::of::<Node>(client, None, Some(name)),
            Self::Lease(name) => Waiter::of::<Lease>(client, Some(LEASE_NAMESPACE), Some(name)),
        }
    }

    /// `None` withdraws the order.
    pub async fn set_order(&self, client: &Client, order: Option<&Order>) -> Result<(), Error> {
        let value = order.map(|order| json!(order).to_string());
        self.annotate(client, keys::UPGRADE, value).await
    }

    pub async fn annotate(
        &self,
        client: &Client,
        key: &str,
        value: Option<String>,
    ) -> Result<(), Error> {
        let patch = Patch::Merge(json!({"metadata": {"annotations": {key: value}}}));
        match self {
            Self::Node(name) => client.patch::<Node>(None, name, &patch).await.map(drop),
            Self::Lease(name) => {
                let patched = client.patch::<Lease>(Some(LEASE_NAMESPACE), name, &patch);
                patched.await.map(drop)
            }
        }
    }
}
