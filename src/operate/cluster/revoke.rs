//! The steps of `sampan node revoke`. Each can be repeated.

use std::collections::BTreeSet;
use std::time::SystemTime;

use k8s_openapi::api::core::v1::{Event, Node, Pod, Secret};
use k8s_openapi::apimachinery::pkg::apis::meta::v1::ObjectMeta;
use sampan_client::node_trust::{NodeTrust, extra};
use sampan_client::{
    Client, DeleteOptions, Error, HttpsTransport, ListParams, Patch, nodes, unless_gone,
};
use sampan_pki::node_name::{NAMESPACE, SECRET_TYPE, node_of, secret_name};
use serde::{Deserialize, Serialize};
use serde_json::json;

use crate::bootstrap_token;

/// Followed by `/NODE`, serves the [`Exposure`] to administrators.
pub const PATH: &str = "/sampan/v1/exposure";

/// What one server knows of the secrets that a node may hold.
#[derive(Debug, Clone, Default, Serialize, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub struct Exposure {
    /// `NAMESPACE/NAME` of the Secrets that the node's certificates may read.
    pub secrets: Vec<String>,
    /// Digests of the permanent tokens for agents.
    pub agent_tokens: BTreeSet<String>,
    pub server_token: String,
}

impl Exposure {
    pub async fn fetch(server: &HttpsTransport, node: &str) -> Result<Self, Error> {
        let body = server.get_path(&format!("{PATH}/{node}")).await?;
        serde_json::from_slice(&body).map_err(|error| Error::Malformed(error.to_string()))
    }

    pub fn tokens(&self, with_server_token: bool) -> impl Iterator<Item = String> {
        let server = with_server_token.then_some(&self.server_token);
        self.agent_tokens.iter().chain(server).cloned()
    }
}

/// The cluster's objects as they concern one node.
pub struct Target {
    pub name: String,
    pub node: Option<Node>,
    pub pods: Vec<Pod>,
    /// Other names for which certificates were issued, but that have no Node.
    pub names_without_node: Vec<String>,
    name_secret: Option<Secret>,
    was_revoked: bool,
    /// Of all Nodes and Pods.
    live_uids: BTreeSet<String>,
}

fn name_of(metadata: &ObjectMeta) -> &str {
    metadata.name.as_deref().unwrap_or_default()
}

impl Target {
    pub async fn observe(client: &Client, name: &str) -> Result<Self, Error> {
        let (all, of_names) = (
            ListParams::default(),
            ListParams::fields(format!("type={SECRET_TYPE}")),
        );
        let (nodes, pods, names, trust) = tokio::try_join!(
            client.list::<Node>(None, &all),
            client.list::<Pod>(None, &all),
            client.list::<Secret>(Some(NAMESPACE), &of_names),
            NodeTrust::read(client),
        )?;
        Ok(Self {
            was_revoked: trust.nodes.contains_key(name),
            ..Self::of(name, nodes, pods, names)
        })
    }

    fn of(name: &str, nodes: Vec<Node>, mut pods: Vec<Pod>, names: Vec<Secret>) -> Self {
        let metadata = nodes.iter().map(|node| &node.metadata);
        let metadata = metadata.chain(pods.iter().map(|pod| &pod.metadata));
        let live_uids = metadata.filter_map(|one| one.uid.clone()).collect();
        pods.retain(|pod| {
            pod.spec.as_ref().and_then(|spec| spec.node_name.as_deref()) == Some(name)
        });
        let (mut own, others): (Vec<_>, Vec<_>) = nodes
            .into_iter()
            .partition(|node| name_of(&node.metadata) == name);
        let has_node = |other: &str| {
            other == name || others.iter().any(|node| name_of(&node.metadata) == other)
        };
        let taken = names
            .iter()
            .filter_map(|secret| node_of(name_of(&secret.metadata)));
        Self {
            name: name.to_owned(),
            node: own.pop(),
            pods,
            names_without_node: taken
                .filter(|one| !has_node(one))
                .map(str::to_owned)
                .collect(),
            name_secret: names
                .into_iter()
                .find(|secret| node_of(name_of(&secret.metadata)) == Some(name)),
            was_revoked: false,
            live_uids,
        }
    }

    /// Whether the cluster has any trace of the name. Events outlast a deleted Node by an hour.
    pub async fn is_known(&self, client: &Client) -> Result<bool, Error> {
        if self.was_revoked
            || self.node.is_some()
            || self.name_secret.is_some()
            || !self.pods.is_empty()
        {
            return Ok(true);
        }
        let about = format!("involvedObject.kind=Node,involvedObject.name={}", self.name);
        let events: Vec<Event> = client.list(None, &ListParams::fields(about)).await?;
        Ok(!events.is_empty())
    }

    /// Whether an earlier run has revoked the name, and no machine has it now. Pods with finalizers may be left.
    pub fn is_done(&self) -> bool {
        self.was_revoked && self.node.is_none() && self.name_secret.is_none()
    }

    /// Also if it is not recorded which token the machine joined with.
    pub fn may_hold_server_token(&self) -> bool {
        match &self.name_secret {
            Some(secret) => {
                nodes::annotation(&secret.metadata, extra::JOIN_TOKEN) != Some(extra::AGENT_TOKEN)
            }
            // An earlier run has already decided this, and then deleted the Secret.
            None => !self.was_revoked,
        }
    }

    /// `NAMESPACE/NAME` of the ServiceAccounts for which the node could request tokens.
    pub fn service_accounts(&self) -> BTreeSet<String> {
        let account = |pod: &Pod| {
            let name = pod.spec.as_ref()?.service_account_name.as_deref()?;
            Some(format!("{}/{name}", pod.metadata.namespace.as_deref()?))
        };
        self.pods.iter().filter_map(account).collect()
    }

    /// Adds the node to the record.
    pub fn revoke_in(&self, trust: &mut NodeTrust, now: SystemTime) {
        // The time keeps generations growing across the restore of an older backup.
        let seconds = now
            .duration_since(SystemTime::UNIX_EPOCH)
            .unwrap_or_default()
            .as_secs();
        trust.generation = trust.generation.saturating_add(1).max(seconds);
        trust.nodes.insert(self.name.clone(), trust.generation);
        // A token is invalid once its bound object is gone, so UIDs of deleted objects can be dropped.
        trust.uids.retain(|uid| self.live_uids.contains(uid));
        let metadata = self.node.iter().map(|node| &node.metadata);
        let metadata = metadata.chain(self.pods.iter().map(|pod| &pod.metadata));
        trust
            .uids
            .extend(metadata.filter_map(|one| one.uid.clone()));
        trust.shared_identities_ended = true;
    }

    /// Deletes the Node, by which the other nodes drop it from the overlay, then its Pods and the claim to its name. Returns
    /// the number of Pods.
    pub async fn remove(&self, client: &Client) -> Result<usize, Error> {
        let (name, at_once) = (&self.name, DeleteOptions::default().grace_period(0));
        // The node may have set finalizers itself.
        let no_finalizers = Patch::Merge(json!({"metadata": {"finalizers": null}}));
        unless_gone(
            client
                .patch::<Node>(None, name, &no_finalizers)
                .await
                .map(drop),
        )?;
        unless_gone(client.delete::<Node>(None, name, &at_once).await)?;
        let on_node = ListParams::fields(format!("spec.nodeName={name}"));
        let pods: Vec<Pod> = client.list(None, &on_node).await?;
        for Pod { metadata, .. } in &pods {
            let options =
                DeleteOptions::uid(metadata.uid.clone().unwrap_or_default()).grace_period(0);
            let namespace = metadata.namespace.as_deref();
            match client
                .delete::<Pod>(namespace, name_of(metadata), &options)
                .await
            {
                // Its replacement has the same name.
                Err(error) if error.is_conflict() => {}
                deleted => unless_gone(deleted)?,
            }
        }
        if let Some(secret) = secret_name(name) {
            unless_gone(
                client
                    .delete::<Secret>(Some(NAMESPACE), &secret, &at_once)
                    .await,
            )?;
        }
        Ok(pods.len())
    }
}

/// Deletes all expiring tokens, as any of them may be on the machine. Returns their IDs.
pub async fn delete_tokens(client: &Client) -> Result<Vec<String>, Error> {
    let mut deleted = Vec::new();
    for token in bootstrap_token::list(client).await? {
        unless_gone(bootstrap_token::delete(client, &token.id).await)?;
        deleted.push(token.id);
    }
    Ok(deleted)
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use serde_json::from_value;

    use super::*;

    fn target(token: Option<&str>) -> Target {
        let nodes = json!([
            {"metadata": {"name": "a", "uid": "node-a"}},
            {"metadata": {"name": "b", "uid": "node-b"}},
        ]);
        let pod = |node: &str| {
            let spec = json!({"nodeName": node, "serviceAccountName": format!("of-{node}"), "containers": []});
            json!({"metadata": {"namespace": "n", "uid": format!("pod-{node}")}, "spec": spec})
        };
        let annotations = token.map(|token| json!({extra::JOIN_TOKEN: token}));
        let secret =
            |node| json!({"metadata": {"name": secret_name(node), "annotations": annotations}});
        Target::of(
            "b",
            from_value(nodes).unwrap(),
            from_value(json!([pod("a"), pod("b")])).unwrap(),
            from_value(json!(["a", "b", "ghost"].map(secret))).unwrap(),
        )
    }

    #[test]
    fn a_revocation_covers_the_node_and_its_pods() {
        let mut trust = NodeTrust {
            generation: 7,
            uids: ["deleted".to_owned()].into(),
            ..NodeTrust::default()
        };
        let lost = target(None);
        lost.revoke_in(&mut trust, SystemTime::UNIX_EPOCH);
        assert_eq!((trust.generation, trust.nodes["b"]), (8, 8));
        assert_eq!(Vec::from_iter(&trust.uids), ["node-b", "pod-b"]);
        assert_eq!(Vec::from_iter(lost.service_accounts()), ["n/of-b"]);
        assert_eq!(lost.names_without_node, ["ghost"]);
        lost.revoke_in(&mut trust, SystemTime::now());
        assert!(trust.shared_identities_ended && trust.nodes["b"] > 1_000_000);
    }

    #[test]
    fn only_a_recorded_agent_token_spares_the_server_token() {
        let tokens = [None, Some(extra::SERVER_TOKEN), Some(extra::AGENT_TOKEN)];
        let held = tokens.map(|token| target(token).may_hold_server_token());
        assert_eq!(held, [true, true, false]);
    }
}
