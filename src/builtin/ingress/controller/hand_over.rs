//! Hands the Ingresses over when the built-in ingress is disabled.

use std::sync::Arc;

use k8s_openapi::api::core::v1::{Node, Service};
use k8s_openapi::api::networking::v1::Ingress;
use sampan_client::{Client, Error, ListParams, ObjectKey, Patch, Recorder};
use serde_json::json;

use super::{addresses_of, pool, unless_gone, write_addresses};
use crate::class::{self, Classes};
use crate::settings;
use crate::sources::annotations::has_own_restriction;

/// Whether admission gave the Ingress our class: no client has written the field, as far as the object records.
fn has_default_class(ingress: &Ingress) -> bool {
    let managed = ingress
        .metadata
        .managed_fields
        .as_deref()
        .unwrap_or_default();
    let is_written = managed
        .iter()
        .flat_map(|entry| &entry.fields_v1)
        .any(|fields| !fields.0["f:spec"]["f:ingressClassName"].is_null());
    let name = ingress
        .spec
        .as_ref()
        .and_then(|spec| spec.ingress_class_name.as_deref());
    name == Some(class::NAME) && !managed.is_empty() && !is_written
}

/// Takes our addresses off the Ingresses, and our class off those that never asked for it, so that the next controller
/// serves them. One that only we would protect keeps the class, and so stays closed.
pub(super) async fn release_ingresses(client: &Client, classes: &Classes) -> Result<(), Error> {
    let all = ListParams::default();
    // Later the nodes' addresses on an Ingress of the class `traefik` may be those of the real one.
    let is_first_time = classes.get(class::NAME).is_some();
    let nodes = Vec::from_iter(
        client
            .list::<Node>(None, &all)
            .await?
            .into_iter()
            .map(Arc::new),
    );
    let service = client
        .get::<Service>(Some(settings::NAMESPACE), settings::NAME)
        .await;
    let ours = [
        addresses_of(&nodes),
        service.as_ref().map(pool::addresses).unwrap_or_default(),
    ]
    .concat();
    let recorder = Recorder::new(client.clone(), "ingress", "");
    for ingress in client.list::<Ingress>(None, &all).await? {
        let name = class::name_of(&ingress);
        if classes.dialect(name).is_none() || !(is_first_time || name == Some(class::NAME)) {
            continue;
        }
        write_addresses(client, &ingress, &[], &ours).await?;
        if has_default_class(&ingress) && !has_own_restriction(&ingress.metadata) {
            let (key, patch) = (
                ObjectKey::of(&ingress.metadata),
                Patch::Merge(json!({"spec": {"ingressClassName": null}})),
            );
            unless_gone(
                client
                    .patch::<Ingress>(key.namespace(), &key.name, &patch)
                    .await,
            )?;
        } else if name == Some(class::NAME) {
            let message = "the built-in ingress is disabled: give this Ingress the class of your controller, and its restrictions in that controller's terms";
            recorder.warning(&ingress, "IngressDisabled", message);
        }
    }
    Ok(())
}
