//! A server's own node sends no CSR, so the server claims its node name itself.

use std::path::{Path, PathBuf};
use std::time::Duration;

use k8s_openapi::ByteString;
use k8s_openapi::api::core::v1::{Node, Secret};
use k8s_openapi::apimachinery::pkg::apis::meta::v1::ObjectMeta;
use sampan_client::{Client, Error};
use sampan_pki::PrivateKey;
use sampan_pki::files::{self, PRIVATE};
use sampan_pki::node_name::{self, DATA_KEY, NAMESPACE, SECRET_TYPE};
use sampan_util::{Backoff, Shutdown};

/// Stored in the server's directory, not the node's, so that restoring the store also restores ownership of the name.
const KEY_FILE: &str = "node-name.key";
const SERVER_LABEL: &str = "node-role.kubernetes.io/control-plane";
const RETRY: Backoff = Backoff::new(Duration::from_secs(1), Duration::from_secs(60));

#[derive(Debug, thiserror::Error)]
pub enum NodeNameError {
    #[error("{0}")]
    Taken(String),
    #[error("the Node {0} has been deleted, and its name is not free yet")]
    BeingFreed(String),
    #[error(transparent)]
    Pki(#[from] sampan_pki::Error),
    #[error("cannot reserve the name of this server's node: {0}")]
    Api(#[from] Error),
}

/// Claims the name for the key in the given directory, or confirms that the key already owns it. Call this before the
/// cluster approves CSRs.
pub async fn take(client: &Client, node: &str, folder: &Path) -> Result<(), NodeNameError> {
    let hash = node_name::key_hash(&node_name::ensure_key(&folder.join(KEY_FILE))?.spki());
    match create_or_holder(client, node, &hash).await? {
        None => Ok(()),
        Some(_) => Err(NodeNameError::Taken(node_name::refusal_of_server(node))),
    }
}

/// The same for a member of an HA cluster, which may inherit the Node of a former one.
pub async fn take_as_member(
    client: &Client,
    node: &str,
    folder: &Path,
) -> Result<(), NodeNameError> {
    let hash = node_name::key_hash(&node_name::ensure_key(&folder.join(KEY_FILE))?.spki());
    take_for_joiner(client, node, &hash).await
}

/// Creates the name's Secret, or returns the existing one if another key owns it.
async fn create_or_holder(
    client: &Client,
    node: &str,
    hash: &str,
) -> Result<Option<Secret>, NodeNameError> {
    let name = node_name::secret_name(node)
        .ok_or_else(|| NodeNameError::Taken(node_name::refusal(node)))?;
    let found = match client.get::<Secret>(Some(NAMESPACE), &name).await {
        Err(error) if error.is_not_found() => match client
            .create(&secret(name.clone(), hash.to_owned()))
            .await
        {
            Err(error) if error.is_already_exists() => client.get(Some(NAMESPACE), &name).await?,
            created => created?,
        },
        found => found?,
    };
    Ok(Some(found).filter(|found| !is_of(found, hash)))
}

/// Claims the name for a server that is about to join; the caller knows that no other member has it. So if the Node is
/// a server's, that server has been removed or lost in a restore, and the new one inherits its Node, Pods and labels.
pub(crate) async fn take_for_joiner(
    client: &Client,
    node: &str,
    hash: &str,
) -> Result<(), NodeNameError> {
    let Some(holder) = create_or_holder(client, node, hash).await? else {
        return Ok(());
    };
    let labels = match client.get::<Node>(None, node).await {
        Err(error) if error.is_not_found() && holder.metadata.owner_references.is_some() => {
            return Err(NodeNameError::BeingFreed(node.to_owned()));
        }
        Err(error) if error.is_not_found() => None,
        found => found?.metadata.labels,
    };
    if !labels.is_some_and(|labels| labels.contains_key(SERVER_LABEL)) {
        return Err(NodeNameError::Taken(node_name::refusal(node)));
    }
    let data = secret(String::new(), hash.to_owned()).data;
    client.update(&Secret { data, ..holder }).await?;
    tracing::info!(node, "a server takes over the Node of a former server");
    Ok(())
}

/// The key of a server that is about to join. A new one is not saved yet, so that a refusal leaves nothing behind.
pub struct JoinerKey(PrivateKey);

impl JoinerKey {
    pub fn load_or_generate(directory: &Path) -> Result<Self, sampan_pki::Error> {
        let stored = node_name::load_key(&directory.join(KEY_FILE))?;
        stored.map_or_else(PrivateKey::generate, Ok).map(Self)
    }

    pub fn hash(&self) -> String {
        node_name::key_hash(&self.0.spki())
    }

    pub fn save(&self, directory: &Path) -> Result<(), sampan_pki::Error> {
        files::create_private_dir(directory)?;
        files::write_atomic(&directory.join(KEY_FILE), self.0.pem().as_bytes(), PRIVATE)
    }
}

/// Retries the claim until the store is writable again, or until shutdown. No other machine can get the name meanwhile,
/// since that needs a write too.
pub async fn take_later(client: Client, node: String, folder: PathBuf, shutdown: Shutdown) {
    let mut failures: u32 = 0;
    loop {
        tokio::select! {
            () = tokio::time::sleep(RETRY.delay(failures)) => {}
            () = shutdown.wait() => return,
        }
        match take(&client, &node, &folder).await {
            Ok(()) => {
                tracing::info!(node, "reserved the name of this server's node");
                return;
            }
            // The API is in use by now and must not stop over this; the next start reports it again.
            Err(error @ NodeNameError::Taken(_)) => {
                tracing::error!(%error, "the name of this server's node belongs to another machine");
                return;
            }
            Err(error) => tracing::warn!(%error, "trying again"),
        }
        failures = failures.saturating_add(1);
    }
}

fn is_of(secret: &Secret, hash: &str) -> bool {
    let data = secret.data.as_ref().and_then(|data| data.get(DATA_KEY));
    data.is_some_and(|found| found.0 == hash.as_bytes())
}

fn secret(name: String, hash: String) -> Secret {
    Secret {
        metadata: ObjectMeta {
            name: Some(name),
            namespace: Some(NAMESPACE.to_owned()),
            ..ObjectMeta::default()
        },
        type_: Some(SECRET_TYPE.to_owned()),
        data: Some([(DATA_KEY.to_owned(), ByteString(hash.into_bytes()))].into()),
        ..Secret::default()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn a_joining_server_inherits_only_a_servers_node() {
        let client = sampan_client::testing::FakeServer::new().client();
        let mut held = Vec::new();
        for (name, label) in [("server", SERVER_LABEL), ("agent", "disk")] {
            let mut node = Node::default();
            node.metadata.name = Some(name.to_owned());
            node.metadata.labels = Some([(label.to_owned(), "true".to_owned())].into());
            assert!(client.create(&node).await.is_ok());
            assert!(take_for_joiner(&client, name, "old").await.is_ok());
            let is_taken_over = take_for_joiner(&client, name, "new").await.is_ok();
            let is_holder = matches!(create_or_holder(&client, name, "new").await, Ok(None));
            held.push((is_taken_over, is_holder));
        }
        assert_eq!(held, [(true, true), (false, false)]);
    }

    #[test]
    fn only_the_same_key_has_the_name() {
        let secret = secret("a.node-password.sampan".to_owned(), "abc".to_owned());
        assert!(is_of(&secret, "abc"));
        assert!(!is_of(&secret, "abd") && !is_of(&Secret::default(), "abc"));
    }
}
