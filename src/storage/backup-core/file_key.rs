//! The key that encrypts the snapshots of a project's own files, and of the single files that it writes.
//!
//! Such a file often holds passwords, and every node can read the repository. The key is a Secret in `kube-system` that only the
//! file's node may read. It outlasts the project, as the snapshots do.

use k8s_openapi::api::core::v1::{Namespace, Secret};
use k8s_openapi::api::rbac::v1::{Role, RoleBinding};
use sampan_api::json::Json as _;
use sampan_client::{Client, Error};
use sampan_volumes::SYSTEM_NAMESPACE;
use serde_json::{Value, json};

use crate::project_files::{NAME_PREFIX, RecordLocation, permissions};
use crate::random_id;
use crate::workloads::target;

const ENTRY: &str = "passphrase";

#[derive(Debug, thiserror::Error)]
pub enum FileKeyError {
    #[error(
        "cannot read the key of the project's files, which `sampan compose up` or `sampan app restore --files` provides: {0}"
    )]
    Api(#[from] Error),
    #[error("the Secret {SYSTEM_NAMESPACE}/{0} has no key")]
    Damaged(String),
}

/// The name of the Secret, and of its Role and RoleBinding.
pub fn name(project: &str) -> String {
    format!("{NAME_PREFIX}{project}.key")
}

/// The Secret with a new key of 256 bits.
pub fn generate(project: &str) -> Secret {
    let passphrase = String::from_iter(std::iter::repeat_with(random_id).take(4));
    let mut secret = Secret {
        string_data: Some([(ENTRY.to_owned(), passphrase)].into()),
        immutable: Some(true),
        ..Secret::default()
    };
    secret.metadata.namespace = Some(SYSTEM_NAMESPACE.to_owned());
    secret.metadata.name = Some(name(project));
    secret
}

/// The Role and RoleBinding that let these nodes read the key. They go with the project's Namespace.
pub fn access(project: &str, namespace_uid: &str, nodes: &[&str]) -> [Value; 2] {
    let owner =
        json!({"apiVersion": "v1", "kind": "Namespace", "name": project, "uid": namespace_uid});
    let metadata =
        json!({"name": name(project), "namespace": SYSTEM_NAMESPACE, "ownerReferences": [owner]});
    permissions(&metadata, nodes)
}

/// Gives the record's node the key, if no node has it yet, as in a project that an earlier version has started. Returns whether
/// the key is new, and so in no backup of the cluster.
pub async fn provide(client: &Client, record: &RecordLocation) -> Result<bool, Error> {
    let (project, system) = (record.project(), Some(SYSTEM_NAMESPACE));
    let binding = client
        .get_opt::<RoleBinding>(system, &name(project))
        .await?;
    // The namesake of a deleted node has no Role for the record, and gets none for the key.
    if binding.is_some()
        || client
            .get_opt::<Role>(system, &record.name)
            .await?
            .is_none()
    {
        return Ok(false);
    }

    let is_new = is_created(client.create(&generate(project)).await)?;
    let namespace: Namespace = client.get(None, project).await?;
    let uid = namespace.metadata.uid.unwrap_or_default();
    let [role, binding] = access(project, &uid, &[&record.node]);
    for object in [role, binding] {
        let target = target(object.text("kind"), SYSTEM_NAMESPACE, None)?;
        is_created(client.create_raw(&target, object).await)?;
    }
    Ok(is_new)
}

fn is_created<T>(result: Result<T, Error>) -> Result<bool, Error> {
    match result {
        Err(error) if error.is_already_exists() => Ok(false),
        result => result.map(|_| true),
    }
}

/// The project's passphrase.
pub async fn load(client: &Client, project: &str) -> Result<String, FileKeyError> {
    let secret: Secret = client.get(Some(SYSTEM_NAMESPACE), &name(project)).await?;
    let entry = secret.data.unwrap_or_default().remove(ENTRY);
    let text = entry.and_then(|bytes| String::from_utf8(bytes.0).ok());
    text.filter(|text| !text.is_empty())
        .ok_or_else(|| FileKeyError::Damaged(name(project)))
}
