//! Minimal CRDs for Traefik's resources, so that files with them can be applied.

use k8s_openapi::apiextensions_apiserver::pkg::apis::apiextensions::v1::CustomResourceDefinition;
use sampan_client::client::target_of;
use sampan_client::{Client, DeleteOptions, Error, ListParams, Patch, crd, optional};
use sampan_types::crd::{object, open};
use sampan_types::keys::INGRESS;
use serde_json::{Value, json};

use crate::objects::Kind;
use crate::watches::target;

const KINDS: [Kind; 10] = [
    Kind::IngressRoute,
    Kind::IngressRouteTcp,
    Kind::IngressRouteUdp,
    Kind::Middleware,
    Kind::MiddlewareTcp,
    Kind::ServersTransport,
    Kind::ServersTransportTcp,
    Kind::TlsOption,
    Kind::TlsStore,
    Kind::TraefikService,
];

/// Keeps every field: one that is pruned could not be named in a Warning.
fn schema() -> Value {
    object(json!({"spec": open()}))
}

/// Creates the CRDs that do not exist.
pub async fn ensure(client: &Client) -> Result<(), Error> {
    let created = futures_util::future::join_all(KINDS.map(|kind| ensure_one(client, kind)));
    created.await.into_iter().collect()
}

async fn ensure_one(client: &Client, kind: Kind) -> Result<(), Error> {
    let (name, (group, version)) = (kind.definition_name(), kind.group_and_version());
    let own = target_of::<CustomResourceDefinition>(None, Some(&name));
    if optional(client.get_raw(&own).await)?.is_some() {
        return Ok(());
    }
    let mut definition =
        sampan_types::crd::definition(group, version, kind.name(), kind.resource().2, &schema());
    definition["metadata"]["labels"] = json!({INGRESS: "true"});
    crd::create(client, definition).await?;
    // Owning nothing but the label, we cause no conflict when Traefik's own CRDs are applied on the server's side.
    let managed = json!([{
        "manager": "sampan-ingress", "operation": "Update", "apiVersion": "apiextensions.k8s.io/v1",
        "fieldsType": "FieldsV1", "fieldsV1": {"f:metadata": {"f:labels": {format!("f:{INGRESS}"): {}}}},
    }]);
    let patch = Patch::Merge(json!({"metadata": {"managedFields": managed}}));
    client.patch_raw(&own, &patch).await.map(drop)
}

/// Removes the CRDs that are still as we made them and have no objects.
pub(crate) async fn remove_unused(client: &Client) -> Result<(), Error> {
    for kind in KINDS {
        let own = target_of::<CustomResourceDefinition>(None, Some(&kind.definition_name()));
        let Some(found) = optional(client.get_raw(&own).await)? else {
            continue;
        };
        let definition: Value = serde_json::from_slice(&found).unwrap_or_default();
        let is_ours = definition["metadata"]["labels"][INGRESS].is_string()
            && definition["spec"]["versions"][0]["schema"]["openAPIV3Schema"] == schema();
        if is_ours
            && client
                .list_raw(&target(kind, None), &ListParams::default())
                .await?
                .items
                .is_empty()
        {
            client.delete_raw(&own, &DeleteOptions::default()).await?;
        }
    }
    Ok(())
}
