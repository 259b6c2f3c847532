//! Which credentials of nodes the cluster no longer accepts: the record that `sampan node revoke` writes and
//! every API server follows. See `docs/decisions/0250-node-identity-and-revocation.md`.

use std::collections::{BTreeMap, BTreeSet};

use k8s_openapi::api::core::v1::ConfigMap;
use sampan_api::user::well_known::{AGENT_COMPONENT_PREFIX, KUBE_PROXY};
use serde::{Deserialize, Serialize};

use crate::{Client, Error};

pub const NAMESPACE: &str = "kube-system";
pub const NAME: &str = "sampan-node-trust";
const KEY: &str = "trust.json";
const MAX_ATTEMPTS: usize = 10;

/// Keys of a user's `extra`. The API server copies them into each CertificateSigningRequest, where the signer reads them.
pub mod extra {
    /// Identifies the certificate or token that was presented.
    pub const CREDENTIAL_ID: &str = "authentication.kubernetes.io/credential-id";
    /// The node that a certificate belongs to.
    pub const NODE: &str = "sampan.io/node-name";
    /// The generation of a node's certificate; for a join token, the cluster's current one.
    pub const GENERATION: &str = "sampan.io/trust-generation";
    /// [`SERVER_TOKEN`] or [`AGENT_TOKEN`]. Also an annotation of the Secret of a node's name.
    pub const JOIN_TOKEN: &str = "sampan.io/join-token";
    pub const SERVER_TOKEN: &str = "server";
    pub const AGENT_TOKEN: &str = "agent";
}

/// The types of Secret that a route can use. The ingress of a node is given the data of no other.
pub const ROUTE_SECRET_TYPES: [&str; 3] =
    ["Opaque", "kubernetes.io/tls", "kubernetes.io/basic-auth"];

/// Whether a node's component, other than the kubelet, acts as this user.
pub fn is_component_user(name: &str) -> bool {
    name == KUBE_PROXY || name.starts_with(AGENT_COMPONENT_PREFIX)
}

/// Followed by the node's name, the user of a kubelet whose certificate has expired. It can only request a new one.
pub const RETURNING_USER_PREFIX: &str = "sampan:returning-node:";

/// The node of a user with [`RETURNING_USER_PREFIX`].
pub fn returning_node(user: &str) -> Option<&str> {
    user.strip_prefix(RETURNING_USER_PREFIX)
}

/// How [`NodeTrust::tokens`] names the password of a permanent token.
pub fn token_digest(password: &str) -> String {
    sampan_pki::node_name::key_hash(format!("revoked:{password}").as_bytes())
}

#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub struct NodeTrust {
    // Expires in 0.10: without this, a server of 0.8 accepts component certificates that belong to no node.
    pub shared_identities_ended: bool,
    /// Grows with each revocation.
    pub generation: u64,
    /// By node name, the generation below which its certificates are refused.
    pub nodes: BTreeMap<String, u64>,
    /// ServiceAccount tokens that are bound to a Node or Pod with one of these UIDs are refused.
    pub uids: BTreeSet<String>,
    /// The permanent join tokens that are refused.
    pub tokens: BTreeSet<String>,
}

impl NodeTrust {
    pub fn parse(map: &ConfigMap) -> Result<Self, Error> {
        let text = map.data.as_ref().and_then(|data| data.get(KEY));
        serde_json::from_str(text.map_or("", String::as_str)).map_err(|error| {
            Error::Malformed(format!(
                "{KEY} of the ConfigMap {NAMESPACE}/{NAME}: {error}"
            ))
        })
    }

    pub async fn read(client: &Client) -> Result<Self, Error> {
        let map = stored(client).await?;
        map.map_or_else(|| Ok(Self::default()), |map| Self::parse(&map))
    }

    /// Applies `change` to the current record, by compare-and-swap, and returns the result.
    pub async fn update(client: &Client, change: impl Fn(&mut Self)) -> Result<Self, Error> {
        let mut attempts = 0;
        loop {
            let current = stored(client).await?;
            let before = current.as_ref().map(Self::parse).transpose()?;
            let mut trust = before.clone().unwrap_or_default();
            change(&mut trust);
            if before.as_ref() == Some(&trust) {
                return Ok(trust);
            }
            let written = match current {
                Some(map) => client.update(&trust.stored_in(map)).await,
                None => client.create(&trust.stored_in(ConfigMap::default())).await,
            };
            attempts += 1;
            match written {
                Err(error)
                    if (error.is_conflict() || error.is_already_exists())
                        && attempts < MAX_ATTEMPTS => {}
                written => return written.map(|_| trust),
            }
        }
    }

    pub fn stored_in(&self, mut map: ConfigMap) -> ConfigMap {
        map.metadata.name = Some(NAME.to_owned());
        map.metadata.namespace = Some(NAMESPACE.to_owned());
        let text = serde_json::to_string(self).unwrap_or_default();
        map.data.get_or_insert_default().insert(KEY.into(), text);
        map
    }
}

async fn stored(client: &Client) -> Result<Option<ConfigMap>, Error> {
    client.get_opt(Some(NAMESPACE), NAME).await
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use super::*;

    #[test]
    fn the_stored_format_is_read_and_damage_is_an_error() {
        let read = |text: &str| {
            let data = Some([(KEY.to_owned(), text.to_owned())].into());
            NodeTrust::parse(&ConfigMap {
                data,
                ..ConfigMap::default()
            })
        };
        let stored = r#"{"sharedIdentitiesEnded":true,"generation":9,"nodes":{"b":9},"uids":["u"],"tokens":["t"]}"#;
        let expected = NodeTrust {
            shared_identities_ended: true,
            generation: 9,
            nodes: [("b".to_owned(), 9)].into(),
            uids: ["u".to_owned()].into(),
            tokens: ["t".to_owned()].into(),
        };
        assert_eq!(read(stored).unwrap(), expected);
        assert!(read("").is_err() && read(&stored[..30]).is_err());
    }
}
