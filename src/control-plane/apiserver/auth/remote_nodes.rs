//! Denies the ingress of a `wan` or `metered` node the Secrets of the routes that it is not asked to serve.
//!
//! RBAC cannot, because the ingress of every node is one user.

use std::sync::Arc;

use k8s_openapi::api::core::v1::Node;
use k8s_openapi::api::rbac::v1::Role;
use sampan_client::Resource;
use sampan_client::site::{self, secrets};

use super::authorizer::{Attributes, Authorizer, Decision};
use super::revocation::node_of;
use super::source::ObjectSource;

pub struct RemoteNodes(pub Arc<dyn ObjectSource>);

impl RemoteNodes {
    fn get<K: Resource>(&self, namespace: &str, name: &str) -> Option<K> {
        let bytes = self
            .0
            .object(K::GROUP, K::URL_PATH_SEGMENT, namespace, name)?;
        K::from_bytes(&bytes).ok()
    }
}

impl Authorizer for RemoteNodes {
    fn authorize(&self, attributes: &Attributes<'_>) -> Decision {
        let no_opinion = Decision::NoOpinion(String::new());
        let is_ingress = attributes.user.username == secrets::INGRESS_USER;
        let secret = attributes.resource.filter(|resource| {
            is_ingress && resource.group.is_empty() && resource.resource == "secrets"
        });
        let (Some(secret), Some(name)) = (secret, node_of(attributes.user)) else {
            return no_opinion;
        };

        // A machine without a Node may be a remote one.
        let node = self.get::<Node>("", name);
        if node.is_some_and(|node| !site::is_remote(&node)) {
            return no_opinion;
        }
        let role = self.get::<Role>(secret.namespace, secrets::INGRESS_USER);
        if role.is_some_and(|role| secrets::is_granted(&role, name, secret.name)) {
            return no_opinion;
        }
        Decision::Deny(format!(
            "node {name:?} is not on the LAN, and no route with this Secret names it in sampan.io/serve-on"
        ))
    }
}
