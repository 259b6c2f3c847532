//! ServiceAccount: gives every pod a service account, with its token volume and image pull secrets.

use std::sync::Arc;
use std::time::Duration;

use futures_util::future::BoxFuture;
use rand::RngExt;
use sampan_api::Status;
use sampan_api::meta::{self, at, get, items, items_mut, text};
use sampan_api::text::member;
use serde_json::{Value, json};
use tokio::time::Instant;

use super::{cached, forbidden, is};
use crate::auth::{ObjectSource as _, node};
use crate::registry::hooks::{Admission, AdmissionRequest, Operation};
use crate::registry::server::Core;

const DEFAULT_ACCOUNT: &str = "default";
/// How long a pod waits for the controller to create its namespace's default account.
const DEFAULT_ACCOUNT_TIMEOUT: Duration = Duration::from_secs(2);
const MIRROR: &str = "kubernetes.io/config.mirror";
const ENFORCE_SECRETS: &str = "kubernetes.io/enforce-mountable-secrets";
const MOUNT_PATH: &str = "/var/run/secrets/kubernetes.io/serviceaccount";
const PREFIX: &str = "kube-api-access-";
/// Slightly over an hour: this particular value marks tokens that the server may extend.
const TOKEN_SECONDS: i64 = 3607;
const LETTERS: &[u8] = b"bcdfghjklmnpqrstvwxz2456789";

pub(super) struct ServiceAccount(pub(super) Arc<Core>);

impl Admission for ServiceAccount {
    fn name(&self) -> &'static str {
        "ServiceAccount"
    }

    fn handles(&self, operation: Operation) -> bool {
        super::writes(operation)
    }

    fn mutate_later<'r>(
        &'r self,
        request: &'r mut AdmissionRequest<'_>,
    ) -> Option<BoxFuture<'r, Result<(), Status>>> {
        if request.operation != Operation::Create || !is(request, "", "pods") {
            return None;
        }
        Some(Box::pin(self.admit(request)))
    }

    fn validate(&self, request: &mut AdmissionRequest<'_>) -> Result<(), Status> {
        let is_pod = request.def.group().is_empty() && request.def.plural == "pods";
        match (request.operation, request.subresource) {
            (Operation::Create, "") if is_pod => self.check(request),
            // Ephemeral containers have the same secret restrictions as the others.
            (Operation::Update, "ephemeralcontainers") if is_pod => self.check_secrets(request),
            _ => Ok(()),
        }
    }
}

fn is_mirror(pod: &Value) -> bool {
    !at(pod, &["metadata", "annotations", MIRROR]).is_null()
}

impl ServiceAccount {
    async fn admit(&self, request: &mut AdmissionRequest<'_>) -> Result<(), Status> {
        if is_mirror(&request.object) {
            return self.check(request);
        }

        let account_path = ["spec", "serviceAccountName"];
        if text(&request.object, &account_path).is_empty() {
            meta::set(&mut request.object, &account_path, DEFAULT_ACCOUNT);
            meta::set(
                &mut request.object,
                &["spec", "serviceAccount"],
                DEFAULT_ACCOUNT,
            );
        }
        if text(&request.object, &account_path) == DEFAULT_ACCOUNT {
            self.wait_for_default_account(request.namespace, request.deadline)
                .await;
        }

        let account = self.account(request)?;
        let pod = &mut request.object;
        if automounts(&account, pod) {
            mount_token(pod);
        }
        let pull_secrets = items(&account, &["imagePullSecrets"]);
        if items(pod, &["spec", "imagePullSecrets"]).is_empty() && !pull_secrets.is_empty() {
            meta::set(pod, &["spec", "imagePullSecrets"], pull_secrets.to_vec());
        }
        if enforces_secrets(&account) {
            self.check_secrets(request)?;
        }
        Ok(())
    }

    /// Waits briefly for a namespace's default account. A manifest may list a pod right after its Namespace, and a
    /// controller creates the account only once it has seen that.
    async fn wait_for_default_account(&self, namespace: &str, deadline: Instant) {
        let Some(accounts) = self.0.resource_def("", "serviceaccounts") else {
            return;
        };
        let bucket = self.0.cache.bucket(&accounts);
        let key = accounts.key(Some(namespace), DEFAULT_ACCOUNT);
        let deadline = deadline.min(Instant::now() + DEFAULT_ACCOUNT_TIMEOUT);

        let mut changes = bucket.subscribe();
        while bucket.get(&key).is_none() {
            let Ok(Ok(())) = tokio::time::timeout_at(deadline, changes.changed()).await else {
                return;
            };
        }
    }

    fn account(&self, request: &AdmissionRequest<'_>) -> Result<Value, Status> {
        let name = text(&request.object, &["spec", "serviceAccountName"]);
        let namespace = request.namespace;
        cached(&self.0, "", "serviceaccounts", Some(namespace), name).ok_or_else(|| {
            forbidden(
                request,
                &format!(
                    "error looking up service account {namespace}/{name}: serviceaccount {name:?} not found"
                ),
            )
        })
    }

    fn check(&self, request: &AdmissionRequest<'_>) -> Result<(), Status> {
        let pod = &request.object;
        if is_mirror(pod) {
            return check_mirror(request);
        }
        self.check_secrets(request)
    }

    fn check_secrets(&self, request: &AdmissionRequest<'_>) -> Result<(), Status> {
        // Few accounts have annotations, and the others need not be parsed.
        let name = text(&request.object, &["spec", "serviceAccountName"]);
        if let Some(json) = self
            .0
            .object("", "serviceaccounts", request.namespace, name)
            && let Some(metadata) = member(&json, "metadata")
            && member(metadata, "annotations").is_none()
        {
            return Ok(());
        }

        let account = self.account(request)?;
        if !enforces_secrets(&account) {
            return Ok(());
        }
        let found = match request.operation {
            Operation::Create => strange_secret(&request.object, &account),
            _ => strange_in_containers(&request.object, &account, &["ephemeralContainers"]),
        };
        found.map_or(Ok(()), |what| {
            let name = text(&account, &["metadata", "name"]);
            let kind = match what.starts_with("imagePullSecrets") {
                true => "imagePullSecret",
                false => "secret",
            };
            let why = format!(
                "{what} is not allowed because service account {name} does not reference that {kind}"
            );
            Err(forbidden(request, &why))
        })
    }
}

/// A mirror pod may not reference service accounts, their tokens or secrets.
fn check_mirror(request: &AdmissionRequest<'_>) -> Result<(), Status> {
    let pod = &request.object;
    if !text(pod, &["spec", "serviceAccountName"]).is_empty() {
        return Err(forbidden(
            request,
            "a mirror pod may not reference service accounts",
        ));
    }
    if node::reads_secrets(pod) {
        return Err(forbidden(request, "a mirror pod may not reference secrets"));
    }
    for volume in items(pod, &["spec", "volumes"]) {
        let sources = items(volume, &["projected", "sources"]);
        if sources
            .iter()
            .any(|source| !get(source, "serviceAccountToken").is_null())
        {
            return Err(forbidden(
                request,
                "a mirror pod may not use ServiceAccountToken volume projections",
            ));
        }
    }
    Ok(())
}

/// Whether the account enforces mountable secrets. Accepts every value that Go parses as true.
fn enforces_secrets(account: &Value) -> bool {
    let wanted = text(account, &["metadata", "annotations", ENFORCE_SECRETS]);
    matches!(wanted, "1" | "t" | "T" | "true" | "TRUE" | "True")
}

fn lists(account: &Value, list: &str, name: &str) -> bool {
    items(account, &[list])
        .iter()
        .any(|one| text(one, &["name"]) == name)
}

/// Describes the pod's first reference to a secret that its account does not list, as the start of upstream's message.
fn strange_secret(pod: &Value, account: &Value) -> Option<String> {
    for volume in items(pod, &["spec", "volumes"]) {
        let source = get(volume, "secret");
        let secret = text(source, &["secretName"]);
        if !source.is_null() && !lists(account, "secrets", secret) {
            return Some(format!("volume with secret.secretName={secret:?}"));
        }
    }
    let containers = ["initContainers", "containers"];
    strange_in_containers(pod, account, &containers).or_else(|| {
        let mut pulls = items(pod, &["spec", "imagePullSecrets"]).iter().enumerate();
        pulls.find_map(|(index, one)| {
            let name = text(one, &["name"]);
            let strange = !lists(account, "imagePullSecrets", name);
            strange.then(|| format!("imagePullSecrets[{index}].name={name:?}"))
        })
    })
}

fn strange_in_containers(pod: &Value, account: &Value, which: &[&str]) -> Option<String> {
    for list in which {
        let kind = match *list {
            "initContainers" => "init container",
            "ephemeralContainers" => "ephemeral container",
            _ => "container",
        };
        for container in items(pod, &["spec", list]) {
            let of_variables = items(container, &["env"]).iter().map(|one| {
                let from = at(one, &["valueFrom", "secretKeyRef"]);
                (from, format!("envVar {}", text(one, &["name"])))
            });
            let of_sources = items(container, &["envFrom"])
                .iter()
                .map(|one| (get(one, "secretRef"), "envFrom".to_owned()));
            for (reference, place) in of_variables.chain(of_sources) {
                let secret = text(reference, &["name"]);
                if !reference.is_null() && !lists(account, "secrets", secret) {
                    let name = text(container, &["name"]);
                    return Some(format!(
                        "{kind} {name} with {place} referencing secret.secretName={secret:?}"
                    ));
                }
            }
        }
    }
    None
}

/// The pod's setting takes precedence over the account's; the default is true.
fn automounts(account: &Value, pod: &Value) -> bool {
    let of_pod = at(pod, &["spec", "automountServiceAccountToken"]).as_bool();
    let of_account = get(account, "automountServiceAccountToken").as_bool();
    of_pod.or(of_account).unwrap_or(true)
}

/// Mounts the token in each container that lacks it. A pod that has a token volume keeps that one: it is a copy of
/// another pod, or a webhook has added a container since the first pass.
fn mount_token(pod: &mut Value) {
    let existing = items(pod, &["spec", "volumes"])
        .iter()
        .map(|volume| text(volume, &["name"]))
        .find(|name| name.starts_with(PREFIX));
    let has_volume = existing.is_some();
    let name = existing.map_or_else(new_volume_name, str::to_owned);

    let mut used = false;
    for list in ["initContainers", "containers"] {
        for container in items_mut(pod, &["spec", list]) {
            let mounted = items(container, &["volumeMounts"])
                .iter()
                .any(|mount| text(mount, &["mountPath"]) == MOUNT_PATH);
            if mounted {
                continue;
            }
            used = true;
            let mount = json!({"name": name, "readOnly": true, "mountPath": MOUNT_PATH});
            push(container, &["volumeMounts"], mount);
        }
    }
    if used && !has_volume {
        push(pod, &["spec", "volumes"], token_volume(&name));
    }
}

fn push(object: &mut Value, path: &[&str], item: Value) {
    match meta::entry(object, path) {
        Value::Array(list) => list.push(item),
        slot => *slot = json!([item]),
    }
}

fn new_volume_name() -> String {
    let mut random = rand::rng();
    let suffix: String = (0..5)
        .map(|_| LETTERS[random.random_range(0..LETTERS.len())] as char)
        .collect();
    format!("{PREFIX}{suffix}")
}

fn token_volume(name: &str) -> Value {
    json!({"name": name, "projected": {"defaultMode": 0o644, "sources": [
        {"serviceAccountToken": {"path": "token", "expirationSeconds": TOKEN_SECONDS}},
        {"configMap": {"name": "kube-root-ca.crt", "items": [{"key": "ca.crt", "path": "ca.crt"}]}},
        {"downwardAPI": {"items": [{"path": "namespace",
            "fieldRef": {"apiVersion": "v1", "fieldPath": "metadata.namespace"}}]}},
    ]}})
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use super::*;
    use crate::registry::hooks::{Chain, Hooks};
    use crate::registry::tests::bed_made;

    #[test]
    fn secrets_that_the_account_does_not_list_are_found_wherever_they_are() {
        let account = json!({"metadata": {"name": "a", "annotations": {ENFORCE_SECRETS: "1"}},
            "secrets": [{"name": "mine"}], "imagePullSecrets": [{"name": "pull"}]});
        assert!(enforces_secrets(&account) && !enforces_secrets(&json!({})));
        let key =
            |secret: &str| json!([{"name": "V", "valueFrom": {"secretKeyRef": {"name": secret}}}]);
        let whole = |secret: &str| json!([{"secretRef": {"name": secret}}, {"configMapRef": {"name": "x"}}]);
        let fine = json!({"spec": {
            "volumes": [{"secret": {"secretName": "mine"}}, {"emptyDir": {}}],
            "imagePullSecrets": [{"name": "pull"}],
            "initContainers": [{"name": "i", "env": key("mine")}],
            "containers": [{"name": "c", "env": [{"name": "P", "value": "x"}], "envFrom": whole("mine")}]}});
        assert_eq!(strange_secret(&fine, &account), None);
        for (path, value, expected) in [
            (
                "/spec/volumes/0/secret/secretName",
                json!("other"),
                "volume with secret.secretName=\"other\"",
            ),
            (
                "/spec/initContainers/0/env",
                key("other"),
                "init container i with envVar V referencing secret.secretName=\"other\"",
            ),
            (
                "/spec/containers/0/envFrom",
                whole("other"),
                "container c with envFrom referencing secret.secretName=\"other\"",
            ),
            (
                "/spec/imagePullSecrets/0/name",
                json!("mine"),
                "imagePullSecrets[0].name=\"mine\"",
            ),
        ] {
            let mut pod = fine.clone();
            *pod.pointer_mut(path).unwrap() = value;
            assert_eq!(strange_secret(&pod, &account).as_deref(), Some(expected));
        }
        let later =
            json!({"spec": {"ephemeralContainers": [{"name": "e", "envFrom": whole("other")}]}});
        let found = strange_in_containers(&later, &account, &["ephemeralContainers"]);
        assert!(found.is_some_and(|what| what.starts_with("ephemeral container e with envFrom")));
    }

    #[test]
    fn tokens_are_mounted_once() {
        let mut pod = json!({"spec": {"containers": [{"name": "a"},
            {"name": "b", "volumeMounts": [{"name": "own", "mountPath": MOUNT_PATH}]}]}});
        assert!(automounts(&json!({}), &pod));
        mount_token(&mut pod);
        let name = &pod["spec"]["volumes"][0]["name"];
        assert!(name.as_str().is_some_and(|name| name.starts_with(PREFIX)));
        assert_eq!(
            pod["spec"]["containers"][0]["volumeMounts"][0]["name"],
            *name
        );
        assert_eq!(
            pod["spec"]["containers"][1]["volumeMounts"][0]["name"],
            "own"
        );
        pod["spec"]["automountServiceAccountToken"] = json!(false);
        assert!(!automounts(
            &json!({"automountServiceAccountToken": true}),
            &pod
        ));
    }

    #[test]
    fn an_injected_container_shares_the_token_volume() {
        let mut pod = json!({"spec": {"containers": [{"name": "app"}]}});
        mount_token(&mut pod);
        push(
            &mut pod,
            &["spec", "containers"],
            json!({"name": "sidecar"}),
        );
        mount_token(&mut pod);

        assert_eq!(items(&pod, &["spec", "volumes"]).len(), 1);
        let containers = items(&pod, &["spec", "containers"]);
        assert_eq!(containers[0]["volumeMounts"], containers[1]["volumeMounts"]);
    }

    #[tokio::test]
    async fn a_pod_waits_for_the_default_account_but_not_forever() {
        let bed = bed_made(|core| Hooks {
            admission: Chain(vec![Arc::new(ServiceAccount(core.clone()))]),
            ..Hooks::default()
        });
        let pod = json!({"metadata": {"name": "p"}, "spec": {"containers": [{"name": "c", "image": "i"}]}});
        let account =
            json!({"metadata": {"name": "default"}, "imagePullSecrets": [{"name": "pull"}]});

        let (created, account) = tokio::join!(
            biased;
            bed.create("v1/pods", "new", pod.clone()),
            bed.create("v1/serviceaccounts", "new", account),
        );
        assert_eq!(
            created.unwrap()["spec"]["imagePullSecrets"],
            account.unwrap()["imagePullSecrets"]
        );

        tokio::time::pause();
        let refused = bed.create("v1/pods", "other", pod).await.unwrap_err();
        assert!(
            refused
                .message
                .ends_with("serviceaccount \"default\" not found"),
            "{refused}"
        );
    }
}
