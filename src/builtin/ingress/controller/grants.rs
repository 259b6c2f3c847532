//! Lets the nodes read exactly the Secrets that routes name, and the controller too, which reports on Gateways' certificates.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use k8s_openapi::api::core::v1::Node;
use k8s_openapi::api::rbac::v1::{PolicyRule, Role, RoleBinding};
use k8s_openapi::apimachinery::pkg::apis::meta::v1::ObjectMeta;
use sampan_client::{
    Client, DeleteOptions, Error, ObjectKey, Patch, Reconciler, Resource, nodes, site,
};
use serde_json::{Value, json};

use super::unless_gone;
use crate::events::Warning;
use crate::issuing::{self, Request};
use crate::problem::Source;
use crate::watches::by_name;
use crate::{NODE_USER, secrets};

const CONTROLLER_USER: &str = "sampan:server:ingress-controller";
/// On the source of a route: the `wan` and `metered` nodes that get its Secrets, with commas between.
const SERVE_ON_ANNOTATION: &str = "sampan.io/serve-on";
const MAX_NAMED_NODES: usize = 5;
const RBAC: &str = "rbac.authorization.k8s.io";

/// The rules of our Role in each namespace.
type Rules = BTreeMap<String, Vec<PolicyRule>>;

fn by_namespace(secrets: BTreeSet<ObjectKey>) -> BTreeMap<String, Vec<String>> {
    let mut names = BTreeMap::<String, Vec<String>>::new();
    for key in secrets {
        names.entry(key.namespace).or_default().push(key.name);
    }
    names
}

/// A source that uses Secrets.
pub(super) struct SecretUser<'a> {
    source: &'a Source,
    secrets: &'a BTreeSet<ObjectKey>,
    /// The value of [`SERVE_ON_ANNOTATION`].
    serve_on: Option<&'a str>,
}

/// Moves the Secret that the issuer keeps for one host from its ConfigMap to the routes of that host, so that their
/// annotations decide who gets it. Pure.
pub(super) fn assign_host_secrets(
    by_source: &mut BTreeMap<Source, BTreeSet<ObjectKey>>,
    served: &[Source],
    requests: &BTreeSet<Request>,
) {
    let is_of_issuer =
        |source: &&Source| source.kind == "ConfigMap" && source.key.name == issuing::NAME;
    let Some(issuer) = by_source.keys().find(is_of_issuer).cloned() else {
        return;
    };
    let issued = by_source.remove(&issuer).unwrap_or_default();
    let mut unassigned = issued.clone();
    for request in requests {
        let Some(route) = served.iter().find(|route| route.uid == request.route.uid) else {
            continue;
        };
        for host in &request.hosts {
            let name = format!("{}{host}", issuing::HOST_SECRET_PREFIX);
            let key = ObjectKey::new(issuing::NAMESPACE, name);
            if issued.contains(&key) {
                unassigned.remove(&key);
                by_source.entry(route.clone()).or_default().insert(key);
            }
        }
    }
    by_source.insert(issuer, unassigned);
}

/// Joins each source's Secrets with the annotation of its object.
pub(super) fn users<'a>(
    by_source: &'a BTreeMap<Source, BTreeSet<ObjectKey>>,
    objects: impl Iterator<Item = &'a ObjectMeta>,
) -> Vec<SecretUser<'a>> {
    let mut serve_on = BTreeMap::new();
    for object in objects {
        if let Some(value) = nodes::annotation(object, SERVE_ON_ANNOTATION) {
            serve_on.insert(&object.uid, value);
        }
    }
    let users = by_source.iter().map(|(source, secrets)| SecretUser {
        source,
        secrets,
        serve_on: serve_on.get(&source.uid).copied(),
    });
    users.collect()
}

/// One rule for the nodes on the LAN, then one for each pattern of remote nodes that a source names. Pure.
pub(super) fn rules(secrets: BTreeSet<ObjectKey>, users: &[SecretUser<'_>]) -> Rules {
    let mut by_pattern = BTreeMap::<&str, BTreeSet<ObjectKey>>::new();
    for user in users {
        let patterns = user.serve_on.unwrap_or_default();
        for pattern in patterns.split(',').flat_map(str::split_whitespace) {
            let of_pattern = by_pattern.entry(pattern).or_default();
            of_pattern.extend(user.secrets.iter().cloned());
        }
    }

    let mut rules = Rules::new();
    for (namespace, names) in by_namespace(secrets) {
        let rule = PolicyRule {
            api_groups: Some(vec![String::new()]),
            resources: Some(vec!["secrets".to_owned()]),
            resource_names: Some(names),
            verbs: vec!["list".to_owned(), "watch".to_owned()],
            ..PolicyRule::default()
        };
        rules.insert(namespace, vec![rule]);
    }
    for (pattern, secrets) in by_pattern {
        for (namespace, names) in by_namespace(secrets) {
            if let Some(rules) = rules.get_mut(&namespace) {
                rules.push(site::secrets::rule(pattern, names));
            }
        }
    }
    rules
}

/// A Warning for each source whose Secrets some remote nodes do not get, unless its annotation is empty. Pure.
pub(super) fn warnings(users: &[SecretUser<'_>], rules: &Rules, all: &[Arc<Node>]) -> Vec<Warning> {
    let remote = all.iter().filter(|node| site::is_remote(node));
    let remote = BTreeSet::from_iter(remote.filter_map(|node| node.metadata.name.as_deref()));
    let is_withheld = |node: &str, secret: &ObjectKey| {
        let rules = rules.get(&secret.namespace);
        rules.is_some_and(|rules| !site::secrets::rules_grant(rules, node, &secret.name))
    };

    let mut warnings = Vec::new();
    for user in users.iter().filter(|user| user.serve_on != Some("")) {
        let mut lacking = Vec::from_iter(remote.iter().copied());
        lacking.retain(|node| user.secrets.iter().any(|secret| is_withheld(node, secret)));
        if lacking.is_empty() {
            continue;
        }

        let mut names = lacking[..lacking.len().min(MAX_NAMED_NODES)].join(", ");
        if lacking.len() > MAX_NAMED_NODES {
            names.push_str(" and others");
        }
        let message = format!(
            "its Secrets are withheld from the wan or metered nodes {names}; list those that should serve it in the annotation {SERVE_ON_ANNOTATION}, or set that to \"\" for none"
        );
        warnings.push((user.source.clone(), "SecretWithheld", message));
    }
    warnings
}

pub(super) async fn revoke_all(client: &Client) -> Result<(), Error> {
    for role in client.list::<Role>(None, &by_name(NODE_USER)).await? {
        revoke(client, &ObjectKey::of(&role.metadata).namespace).await?;
    }
    Ok(())
}

/// A failure in one namespace, such as one that is terminating, does not hold up the others.
pub(super) async fn update(wanted: &Rules, api: &Reconciler) -> Result<(), Error> {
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
        if !is_bound || role.is_none_or(|role| role.rules.as_ref() != Some(rules)) {
            result = result.and(grant(&api.client, namespace, rules).await);
        }
    }
    result
}

/// The binding comes first: nodes start to watch a Secret when they see it in the Role.
async fn grant(client: &Client, namespace: &str, rules: &[PolicyRule]) -> Result<(), Error> {
    let binding = json!({
        "roleRef": {"apiGroup": RBAC, "kind": "Role", "name": NODE_USER},
        "subjects": ([NODE_USER, CONTROLLER_USER].map(|name| json!({"apiGroup": RBAC, "kind": "User", "name": name}))),
    });
    apply::<RoleBinding>(client, namespace, binding).await?;
    apply::<Role>(client, namespace, json!({"rules": rules})).await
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

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use super::*;

    /// The rules and the Warnings for a route with one Secret, in a cluster with one node on the LAN and two remote ones.
    fn plan(annotations: &Value) -> (Rules, Vec<Warning>) {
        let route =
            json!({"namespace": "home", "name": "camera", "uid": "1", "annotations": annotations});
        let route: ObjectMeta = serde_json::from_value(route).unwrap();
        let secrets = BTreeSet::from([ObjectKey::new("home", "camera-tls")]);
        let source = Source::new("networking.k8s.io/v1", "Ingress", &route);
        let by_source = BTreeMap::from([(source, secrets.clone())]);
        let all = [("pi", "lan"), ("shed", "wan"), ("van", "metered")].map(|(name, link)| {
            let node = json!({"metadata": {"name": name, "labels": {"sampan.io/link": link}}});
            Arc::new(serde_json::from_value::<Node>(node).unwrap())
        });

        let users = users(&by_source, [&route].into_iter());
        let rules = rules(secrets, &users);
        let warnings = warnings(&users, &rules, &all);
        (rules, warnings)
    }

    #[test]
    fn the_annotation_of_version_0_4_becomes_these_rules() {
        let names = ["camera-tls"];
        let expected = json!({"home": [
            {"apiGroups": [""], "resources": ["secrets"], "resourceNames": names, "verbs": ["list", "watch"]},
            {"apiGroups": ["ingress.sampan.io"], "resources": ["nodes/shed"], "resourceNames": names, "verbs": ["serve"]},
            {"apiGroups": ["ingress.sampan.io"], "resources": ["nodes/shop-*"], "resourceNames": names, "verbs": ["serve"]},
        ]});
        let rules = plan(&json!({"sampan.io/serve-on": "shop-*, shed"})).0;
        assert_eq!(json!(rules), expected);
    }

    #[test]
    fn the_issuers_secret_for_one_host_belongs_to_its_route() {
        let source = |kind, name: &str| {
            let metadata = json!({"name": name, "uid": name});
            Source::new("v1", kind, &serde_json::from_value(metadata).unwrap())
        };
        let issuer = source("ConfigMap", issuing::NAME);
        let camera = source("Ingress", "camera");
        let [own, wildcard] = ["sampan-tls-camera.local", "sampan-wildcard-lab"]
            .map(|name| ObjectKey::new(issuing::NAMESPACE, name));
        let mut request = Request::default();
        request.route.uid.clone_from(&camera.uid);
        request.hosts = BTreeSet::from(["camera.local", "camera.lab"].map(str::to_owned));

        let issued = BTreeSet::from([own.clone(), wildcard.clone()]);
        let mut by_source = BTreeMap::from([(issuer.clone(), issued)]);
        let served = [source("Ingress", "news"), camera.clone()];
        assign_host_secrets(&mut by_source, &served, &BTreeSet::from([request]));
        let expected = BTreeMap::from([
            (camera, BTreeSet::from([own])),
            (issuer, BTreeSet::from([wildcard])),
        ]);
        assert_eq!(by_source, expected);
    }

    #[test]
    fn a_warning_names_the_remote_nodes_without_the_key() {
        for (annotations, expected) in [
            (json!({}), Some("nodes shed, van;")),
            (json!({SERVE_ON_ANNOTATION: "shed"}), Some("nodes van;")),
            (
                json!({SERVE_ON_ANNOTATION: "shde,van"}),
                Some("nodes shed;"),
            ),
            (json!({SERVE_ON_ANNOTATION: "*"}), None),
            (json!({SERVE_ON_ANNOTATION: ""}), None),
        ] {
            let warnings = plan(&annotations).1;
            assert_eq!(
                warnings.len(),
                usize::from(expected.is_some()),
                "{annotations}"
            );
            for (warning, names) in warnings.iter().zip(expected) {
                assert!(warning.2.contains(names), "{warning:?}");
            }
        }
    }
}
