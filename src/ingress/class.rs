//! Our IngressClass, and which Ingresses belong to it.

use std::sync::Arc;

use k8s_openapi::api::networking::v1::{Ingress, IngressClass};
use sampan_client::client::target_of;
use sampan_client::nodes::annotation;
use sampan_client::{Client, DeleteOptions, Error, ListParams, Reconciler};
use serde_json::json;

const NAME: &str = "sampan";
const CONTROLLER: &str = "sampan.io/ingress";
const IS_DEFAULT: &str = "ingressclass.kubernetes.io/is-default-class";
/// What Ingresses written for k3s name.
const K3S_CLASS: &str = "traefik";

fn is_ours(class: &IngressClass) -> bool {
    let spec = class.spec.as_ref();
    spec.and_then(|spec| spec.controller.as_deref()) == Some(CONTROLLER)
}

fn is_default(class: &IngressClass) -> bool {
    annotation(&class.metadata, IS_DEFAULT) == Some("true")
}

/// Creates our class unless its name is taken, as the default unless there is one.
pub async fn ensure(client: &Client) -> Result<(), Error> {
    let all: Vec<IngressClass> = client.list(None, &ListParams::default()).await?;
    if all
        .iter()
        .any(|one| one.metadata.name.as_deref() == Some(NAME))
    {
        return Ok(());
    }
    let class = json!({
        "apiVersion": "networking.k8s.io/v1", "kind": "IngressClass",
        "metadata": {"name": NAME, "annotations": {IS_DEFAULT: (!all.iter().any(is_default)).to_string()}},
        "spec": {"controller": CONTROLLER},
    });
    let target = target_of::<IngressClass>(None, None);
    client.create_raw(&target, class).await.map(drop)
}

/// A default class that nothing serves would capture the Ingresses meant for our replacement.
pub async fn remove(client: &Client) -> Result<(), Error> {
    match client.get::<IngressClass>(None, NAME).await {
        Ok(class) if is_ours(&class) => {
            let options = DeleteOptions::default();
            client.delete::<IngressClass>(None, NAME, &options).await
        }
        Err(error) if !error.is_not_found() => Err(error),
        _ => Ok(()),
    }
}

pub(crate) fn is_served(ingress: &Ingress, classes: &[Arc<IngressClass>]) -> bool {
    let spec = ingress.spec.as_ref();
    let named = annotation(&ingress.metadata, "kubernetes.io/ingress.class")
        .or_else(|| spec?.ingress_class_name.as_deref());
    let Some(name) = named else {
        let mut defaults = classes.iter().filter(|one| is_default(one)).peekable();
        return defaults.peek().is_some() && defaults.all(|one| is_ours(one));
    };
    let mut classes = classes.iter();
    match classes.find(|one| one.metadata.name.as_deref() == Some(name)) {
        Some(class) => is_ours(class),
        None => name == NAME || name == K3S_CLASS,
    }
}

/// The Ingresses that we serve, oldest first: of two that claim the same, the older one keeps it.
pub(crate) async fn served(api: &Reconciler) -> Vec<Arc<Ingress>> {
    let mut all = api.follow::<Ingress>(|_| true).await.list(None);
    if !all.is_empty() {
        let classes = api.follow::<IngressClass>(|_| true).await.list(None);
        all.retain(|ingress| is_served(ingress, &classes));
        all.sort_by_key(|ingress| ingress.metadata.creation_timestamp.clone());
    }
    all
}
