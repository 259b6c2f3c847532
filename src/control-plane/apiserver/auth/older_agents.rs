//! Grants the extra permissions that an older agent's components need, to that node alone.
//!
//! It also denies those writes to all other nodes: in an upgraded cluster the roles that allowed them are still stored.

use std::sync::Arc;

use k8s_openapi::api::core::v1::Node;
use sampan_api::user::well_known::KUBE_PROXY;
use sampan_client::{Resource as _, node_trust, nodes};

use super::authorizer::{Attributes, Authorizer, Decision};
use super::revocation::{Revocations, node_of};
use super::source::ObjectSource;

const DNS_USER: &str = "sampan:agent:dns";

pub struct OlderAgents {
    pub source: Arc<dyn ObjectSource>,
    pub revocations: Arc<Revocations>,
}

impl OlderAgents {
    fn node_is(&self, name: &str, condition: fn(&Node) -> bool) -> bool {
        let object = self.source.object("", "nodes", "", name);
        let node = object.and_then(|bytes| Node::from_bytes(&bytes).ok());
        node.as_ref().is_some_and(condition)
    }

    /// One of them may be the leader, which then writes no node's slices.
    fn has_older_nodes(&self) -> bool {
        let trust = self.revocations.trust();
        trust.is_some_and(|trust| !trust.shared_identities_ended)
    }
}

impl Authorizer for OlderAgents {
    fn authorize(&self, attributes: &Attributes<'_>) -> Decision {
        let (user, verb) = (attributes.user, attributes.verb);
        let no_opinion = Decision::NoOpinion(String::new());
        // In the oldest agents, DNS acts as the proxy.
        let is_dns = matches!(&*user.username, DNS_USER | KUBE_PROXY);
        let resource = attributes.resource.filter(|one| one.subresource.is_empty());
        let Some(resource) = resource.filter(|_| is_dns) else {
            return no_opinion;
        };
        let is_read = matches!(verb, "get" | "list" | "watch");
        let deny = || Decision::Deny("the leader writes the EndpointSlices of DNS".to_owned());
        match (resource.group, resource.resource, node_of(user)) {
            ("", "namespaces", Some(node))
                if matches!(verb, "list" | "watch")
                    && self.node_is(node, node_trust::is_unbound) =>
            {
                Decision::Allow(String::new())
            }
            ("discovery.k8s.io", "endpointslices", Some(node)) if !is_read => {
                // Admission confines the write to the node's own slices.
                let is_allowed = matches!(verb, "create" | "update")
                    && resource.namespace == "kube-system"
                    && (self.has_older_nodes() || self.node_is(node, nodes::publishes_own_dns));
                match is_allowed {
                    true => Decision::Allow(String::new()),
                    false => deny(),
                }
            }
            ("discovery.k8s.io", "endpointslices", None) if !is_read && !self.has_older_nodes() => {
                deny()
            }
            _ => no_opinion,
        }
    }
}
