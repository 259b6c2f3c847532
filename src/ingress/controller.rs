//! The cluster's side: grants the nodes the Secrets that Ingresses name, and writes the Ingresses' addresses.

use std::collections::BTreeMap;
use std::sync::Arc;

use k8s_openapi::api::core::v1::Node;
use k8s_openapi::api::networking::v1::Ingress;
use k8s_openapi::api::rbac::v1::{Role, RoleBinding};
use sampan_client::{
    Client, DeleteOptions, Error, ListParams, ObjectKey, Patch, Reconcile, Reconciler, Resource,
    nodes,
};
use sampan_util::Shutdown;
use serde_json::{Value, json};

use crate::{NODE_USER, PORTS_ANNOTATION, class, secrets};

const RBAC: &str = "rbac.authorization.k8s.io";

pub async fn run(client: Client, stop: Shutdown) {
    let api = Reconciler::new(client.with_field_manager("sampan-ingress"), stop);
    api.run("ingress-controller", &mut Controller).await;
}

/// Removes our class and the nodes' access to Secrets.
pub async fn clean_up(client: &Client) -> Result<(), Error> {
    let ours = ListParams::fields(format!("metadata.name={NODE_USER}"));
    for role in client.list::<Role>(None, &ours).await? {
        revoke(client, &ObjectKey::of(&role.metadata).namespace).await?;
    }
    class::remove(client).await
}

struct Controller;

impl Reconcile for Controller {
    async fn reconcile(&mut self, api: &Reconciler) -> Result<(), Error> {
        let ingresses = class::served(api).await;
        let granted = grant_secrets(&ingresses, api).await;
        write_addresses(&ingresses, api).await.and(granted)
    }
}

/// A failure in one namespace, such as one that is terminating, does not hold up the others.
async fn grant_secrets(ingresses: &[Arc<Ingress>], api: &Reconciler) -> Result<(), Error> {
    let mut wanted = BTreeMap::<String, Vec<String>>::new();
    for key in secrets::named_by(ingresses) {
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
            .is_some();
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
        "subjects": [{"apiGroup": RBAC, "kind": "User", "name": NODE_USER}],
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

fn unless_gone<T>(result: Result<T, Error>) -> Result<(), Error> {
    match result {
        Err(error) if !error.is_not_found() => Err(error),
        _ => Ok(()),
    }
}

async fn write_addresses(ingresses: &[Arc<Ingress>], api: &Reconciler) -> Result<(), Error> {
    if ingresses.is_empty() {
        return Ok(());
    }
    let all = api.follow::<Node>(|_| true).await.list(None);
    let listens = |node: &Node| {
        nodes::annotation(&node.metadata, PORTS_ANNOTATION).is_some_and(|ports| !ports.is_empty())
    };
    let addresses = |serving_only: bool| -> Vec<String> {
        let chosen = all
            .iter()
            .filter(|node| !serving_only || (nodes::is_ready(node) && listens(node)));
        chosen
            .flat_map(|node| nodes::addresses(node))
            .map(|ip| ip.to_string())
            .collect()
    };
    let (serving, of_nodes) = (addresses(true), addresses(false));
    let entries: Vec<Value> = serving.iter().map(|ip| json!({"ip": ip})).collect();
    let patch = Patch::Merge(json!({"status": {"loadBalancer": {"ingress": entries}}}));
    let mut result = Ok(());
    for ingress in ingresses {
        let balancers = ingress
            .status
            .iter()
            .flat_map(|status| &status.load_balancer);
        let entries = balancers.flat_map(|one| one.ingress.iter().flatten());
        let current: Vec<String> = entries
            .map(|one| one.ip.clone().unwrap_or_default())
            .collect();
        // While we serve nowhere, an address that is no node's is that of a controller that does.
        let is_foreign = serving.is_empty() && current.iter().any(|ip| !of_nodes.contains(ip));
        if current != serving && !is_foreign {
            let key = ObjectKey::of(&ingress.metadata);
            let written = api
                .client
                .patch_status::<Ingress>(key.namespace(), &key.name, &patch);
            result = result.and(unless_gone(written.await));
        }
    }
    result
}
