//! Lets the nodes read exactly the Secrets that routes name, and the controller too, which reports on Gateways' certificates.

use std::collections::{BTreeMap, BTreeSet};

use k8s_openapi::api::rbac::v1::{Role, RoleBinding};
use sampan_client::{Client, DeleteOptions, Error, ObjectKey, Patch, Reconciler, Resource};
use serde_json::{Value, json};

use super::unless_gone;
use crate::watches::by_name;
use crate::{NODE_USER, secrets};

const CONTROLLER_USER: &str = "sampan:server:ingress-controller";
const RBAC: &str = "rbac.authorization.k8s.io";

pub(super) async fn revoke_all(client: &Client) -> Result<(), Error> {
    for role in client.list::<Role>(None, &by_name(NODE_USER)).await? {
        revoke(client, &ObjectKey::of(&role.metadata).namespace).await?;
    }
    Ok(())
}

/// A failure in one namespace, such as one that is terminating, does not hold up the others.
pub(super) async fn update(secrets: BTreeSet<ObjectKey>, api: &Reconciler) -> Result<(), Error> {
    let mut wanted = BTreeMap::<String, Vec<String>>::new();
    for key in secrets {
        wanted.entry(key.namespace).or_default().push(key.name);
    }
    let roles = secrets::grants::<Role>(api).await;
    let mut result = Ok(());
    for role in roles.list(None) {
        let namespace = ObjectKey::of(&role.metadata).namespace;
        if !wanted.contains_key(&namespace) {
            result = result.and(revoke(&api.client, &namespace).await);
        }
    }
    for (namespace, names) in &wanted {
        let is_bound = secrets::grants::<RoleBinding>(api)
            .await
            .get(Some(namespace), NODE_USER)
            .is_some_and(|binding| {
                binding
                    .subjects
                    .iter()
                    .flatten()
                    .any(|one| one.name == CONTROLLER_USER)
            });
        let role = roles.get(Some(namespace), NODE_USER);
        if !is_bound || role.is_none_or(|role| secrets::granted_by(&role) != *names) {
            result = result.and(grant(&api.client, namespace, names).await);
        }
    }
    result
}

/// The binding comes first: nodes start to watch a Secret when they see it in the Role.
async fn grant(client: &Client, namespace: &str, names: &[String]) -> Result<(), Error> {
    let binding = json!({
        "roleRef": {"apiGroup": RBAC, "kind": "Role", "name": NODE_USER},
        "subjects": ([NODE_USER, CONTROLLER_USER].map(|name| json!({"apiGroup": RBAC, "kind": "User", "name": name}))),
    });
    apply::<RoleBinding>(client, namespace, binding).await?;
    let rule = json!({"apiGroups": [""], "resources": ["secrets"], "resourceNames": names, "verbs": ["list", "watch"]});
    apply::<Role>(client, namespace, json!({"rules": [rule]})).await
}

async fn apply<K: Resource>(
    client: &Client,
    namespace: &str,
    mut object: Value,
) -> Result<(), Error> {
    object["apiVersion"] = K::API_VERSION.into();
    object["kind"] = K::KIND.into();
    object["metadata"] = json!({"name": NODE_USER, "namespace": namespace});
    client
        .patch::<K>(Some(namespace), NODE_USER, &Patch::Apply(object))
        .await
        .map(drop)
}

async fn revoke(client: &Client, namespace: &str) -> Result<(), Error> {
    let options = DeleteOptions::default();
    unless_gone(
        client
            .delete::<RoleBinding>(Some(namespace), NODE_USER, &options)
            .await,
    )?;
    unless_gone(
        client
            .delete::<Role>(Some(namespace), NODE_USER, &options)
            .await,
    )
}
