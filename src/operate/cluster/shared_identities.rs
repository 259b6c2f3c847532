//! Revokes the shared component certificates, which are bound to no node, once no node of an older version needs them.
//! Runs on the leader.

use std::collections::BTreeMap;
use std::time::{Duration, Instant};

use k8s_openapi::api::core::v1::{ConfigMap, Node};
use k8s_openapi::api::rbac::v1::{ClusterRoleBinding, Role, RoleBinding, Subject};
use sampan_api::user::well_known::KUBE_PROXY;
use sampan_client::node_trust::{NAME, NAMESPACE, NodeTrust, is_unbound};
use sampan_client::{Client, Error, ListParams, Reconcile, Reconciler, Resource};
use sampan_util::Shutdown;

/// A live agent registers again within five minutes of its Node's deletion.
const DELETED_NODE_GRACE: Duration = Duration::from_secs(6 * 60);
const OLDEST_DNS_BINDING: &str = "sampan:dns";
const DNS_ROLE: &str = "sampan:agent:dns";

pub async fn run(client: Client, stop: Shutdown) {
    let api = Reconciler::new(client, stop);
    api.run("shared-identities", &mut Controller::default())
        .await;
}

#[derive(Default)]
struct Controller {
    /// The nodes that need a shared identity, each with the time at which its Node was deleted.
    holders: BTreeMap<String, Option<Instant>>,
    has_removed_grants: bool,
}

impl Controller {
    /// `nodes` says of each Node whether it is unbound. Returns whether a holder is left.
    fn observe(&mut self, nodes: &BTreeMap<String, bool>, now: Instant) -> bool {
        self.holders.retain(|name, deleted| {
            !nodes.contains_key(name) && now < *deleted.get_or_insert(now) + DELETED_NODE_GRACE
        });
        let unbound = nodes.iter().filter(|(_, is_unbound)| **is_unbound);
        self.holders
            .extend(unbound.map(|(name, _)| (name.clone(), None)));
        !self.holders.is_empty()
    }
}

impl Reconcile for Controller {
    async fn reconcile(&mut self, api: &Reconciler) -> Result<(), Error> {
        let by_name = ListParams::fields(format!("metadata.name={NAME}"));
        let maps = api.follow_with::<ConfigMap>(Some(NAMESPACE), by_name, |_| true);
        let map = maps.await.get(Some(NAMESPACE), NAME);
        let trust = map.as_deref().map(NodeTrust::parse).transpose()?;
        if !trust.is_some_and(|trust| trust.shared_identities_ended) {
            let nodes = api.follow::<Node>(is_unbound).await.list(None);
            let state = |node: &Node| {
                (
                    node.metadata.name.clone().unwrap_or_default(),
                    is_unbound(node),
                )
            };
            let nodes = nodes.iter().map(|node| state(node)).collect();
            let now = Instant::now();
            if self.observe(&nodes, now) {
                if let Some(deleted) = self.holders.values().flatten().min() {
                    api.again_after((*deleted + DELETED_NODE_GRACE).saturating_duration_since(now));
                }
                return Ok(());
            }
            NodeTrust::update(&api.client, |trust| trust.shared_identities_ended = true).await?;
            tracing::info!("from now on a component's certificate must belong to a node");
        }
        if !self.has_removed_grants {
            remove_grants(&api.client).await?;
            self.has_removed_grants = true;
        }
        Ok(())
    }
}

/// Older servers stored these for all nodes, and reconciling the default roles removes nothing.
async fn remove_grants(client: &Client) -> Result<(), Error> {
    fn without_proxy(subjects: &mut Option<Vec<Subject>>) {
        if let Some(subjects) = subjects {
            subjects.retain(|subject| subject.name != KUBE_PROXY);
        }
    }
    edit(
        client,
        None,
        OLDEST_DNS_BINDING,
        |one: &mut ClusterRoleBinding| {
            without_proxy(&mut one.subjects);
        },
    )
    .await?;
    edit(
        client,
        Some(NAMESPACE),
        OLDEST_DNS_BINDING,
        |one: &mut RoleBinding| {
            without_proxy(&mut one.subjects);
        },
    )
    .await?;
    edit(client, Some(NAMESPACE), DNS_ROLE, |role: &mut Role| {
        if let Some(rules) = &mut role.rules {
            rules.retain(|rule| {
                !rule
                    .resources
                    .iter()
                    .flatten()
                    .any(|one| one == "endpointslices")
            });
        }
    })
    .await
}

async fn edit<K: Resource + Clone + PartialEq>(
    client: &Client,
    namespace: Option<&str>,
    name: &str,
    change: fn(&mut K),
) -> Result<(), Error> {
    let stored = match client.get::<K>(namespace, name).await {
        Err(error) if error.is_not_found() => return Ok(()),
        found => found?,
    };
    let mut changed = stored.clone();
    change(&mut changed);
    if changed != stored {
        client.update(&changed).await?;
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn shared_identities_outlast_the_deletion_of_a_node_that_may_return() {
        let (mut controller, start) = (Controller::default(), Instant::now());
        let mut is_needed = |nodes: &[(&str, bool)], minutes: u64| {
            let nodes = nodes.iter().map(|(name, old)| ((*name).to_owned(), *old));
            controller.observe(&nodes.collect(), start + Duration::from_secs(60 * minutes))
        };
        assert!(is_needed(&[("a", false), ("b", true)], 0));
        assert!(is_needed(&[("a", false)], 1));
        assert!(is_needed(&[("a", false), ("b", true)], 5));
        assert!(is_needed(&[("a", false)], 10));
        assert!(!is_needed(&[("a", false)], 16));
        assert!(is_needed(&[("b", true)], 20));
        assert!(!is_needed(&[("b", false)], 20));
    }
}
