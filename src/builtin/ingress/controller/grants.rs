//! Lets the nodes read exactly the Secrets that routes name, and the controller too, which reports on Gateways' certificates.

mod plan;

use std::collections::{BTreeMap, BTreeSet};

use k8s_openapi::api::rbac::v1::{PolicyRule, Role, RoleBinding};
use sampan_client::{Client, DeleteOptions, Error, ObjectKey, Patch, Reconciler, Resource, site};
use serde_json::json;

use super::unless_gone;
use crate::watches::by_name;
use crate::{NODE_USER, secrets};

pub(crate) use plan::plan;

const CONTROLLER_USER: &str = "sampan:server:ingress-controller";
const RBAC: &str = "rbac.authorization.k8s.io";
/// The status codes with which admission refuses a write. After others, such as the 500 of a webhook that is down, the
/// write is repeated.
const REFUSALS: [u16; 3] = [400, 403, 422];

/// The rules of our Role in each namespace. The first is for the nodes on the LAN.
pub(crate) type Rules = BTreeMap<String, Vec<PolicyRule>>;

pub(super) async fn revoke_all(client: &Client) -> Result<(), Error> {
    for role in client.list::<Role>(None, &by_name(NODE_USER)).await? {
        revoke(client, &ObjectKey::of(&role.metadata).namespace).await?;
    }
    Ok(())
}

/// A failure in one namespace, such as one that is terminating, does not hold up the others.
pub(crate) async fn update(wanted: &Rules, api: &Reconciler) -> Result<(), Error> {
    let roles = secrets::grants::<Role>(api).await;
    let mut result = Ok(());
    for role in roles.list(None) {
        let namespace = ObjectKey::of(&role.metadata).namespace;
        if !wanted.contains_key(&namespace) {
            result = result.and(revoke(&api.client, &namespace).await);
        }
    }
    for (namespace, rules) in wanted {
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
        let current = role.as_ref().and_then(|role| role.rules.as_deref());
        if is_bound && current == Some(rules) {
            continue;
        }
        if let Err(error) = grant(&api.client, namespace, rules).await {
            let current = current.unwrap_or_default();
            let withdrawn = withdraw(&api.client, namespace, current, rules).await;
            result = result.and(withdrawn).and(Err(error));
        }
    }
    result
}

/// Takes from a Role what is no longer wanted, and adds nothing. If that is refused too while a remote node is to lose a
/// key, the Role is deleted.
async fn withdraw(
    client: &Client,
    namespace: &str,
    current: &[PolicyRule],
    wanted: &[PolicyRule],
) -> Result<(), Error> {
    let retained = retained_rules(current, wanted);
    if retained == current {
        return Ok(());
    }
    let patch = Patch::Merge(json!({"rules": retained}));
    let patched = client.patch::<Role>(Some(namespace), NODE_USER, &patch);
    let Err(error) = unless_gone(patched.await) else {
        return Ok(());
    };

    let is_refused = |code| REFUSALS.contains(&code);
    let is_remote = |rule: &&PolicyRule| rule.verbs == ["serve"];
    let of_remote_nodes = retained.iter().filter(is_remote);
    if of_remote_nodes.eq(current.iter().filter(is_remote))
        || !error.status().is_some_and(|status| is_refused(status.code))
    {
        return Err(error);
    }
    tracing::warn!(namespace, %error, "cannot withdraw a Secret from a remote node; deleting the Role of the ingress");
    delete::<Role>(client, namespace).await
}

/// What both lists of rules grant. Pure.
fn retained_rules(current: &[PolicyRule], wanted: &[PolicyRule]) -> Vec<PolicyRule> {
    let of_lan = wanted.first().and_then(|rule| rule.resource_names.as_ref());
    let of_lan = BTreeSet::from_iter(of_lan.into_iter().flatten());
    let is_wanted = |resource: &str, secret: &String| match resource.strip_prefix("nodes/") {
        // Taken for a node's name, a pattern matches those that cover it.
        Some(pattern) => site::secrets::rules_grant(wanted, pattern, secret),
        None => of_lan.contains(secret),
    };

    let mut retained = Vec::new();
    for rule in current {
        let mut by_names = BTreeMap::<Vec<String>, Vec<String>>::new();
        for resource in rule.resources.iter().flatten() {
            let mut names = rule.resource_names.clone().unwrap_or_default();
            names.retain(|name| is_wanted(resource, name));
            // A rule without names would grant every Secret.
            if !names.is_empty() {
                by_names.entry(names).or_default().push(resource.clone());
            }
        }
        retained.extend(by_names.into_iter().map(|(names, resources)| PolicyRule {
            resources: Some(resources),
            resource_names: Some(names),
            ..rule.clone()
        }));
    }
    retained
}

/// The binding comes first: nodes start to watch a Secret when they see it in the Role.
async fn grant(client: &Client, namespace: &str, rules: &[PolicyRule]) -> Result<(), Error> {
    let binding = json!({
        "roleRef": {"apiGroup": RBAC, "kind": "Role", "name": NODE_USER},
        "subjects": ([NODE_USER, CONTROLLER_USER].map(|name| json!({"apiGroup": RBAC, "kind": "User", "name": name}))),
    });
    client
        .apply::<RoleBinding>(Some(namespace), NODE_USER, binding)
        .await?;
    client
        .apply::<Role>(Some(namespace), NODE_USER, json!({"rules": rules}))
        .await
}

/// Either deletion ends the access, so neither waits for the other's success.
async fn revoke(client: &Client, namespace: &str) -> Result<(), Error> {
    let unbound = delete::<RoleBinding>(client, namespace).await;
    unbound.and(delete::<Role>(client, namespace).await)
}

async fn delete<K: Resource>(client: &Client, namespace: &str) -> Result<(), Error> {
    let options = DeleteOptions::default();
    let deleted = client.delete::<K>(Some(namespace), NODE_USER, &options);
    unless_gone(deleted.await)
}
