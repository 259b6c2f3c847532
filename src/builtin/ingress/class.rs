//! Our IngressClass, and which Ingresses belong to it.

use std::sync::Arc;

use k8s_openapi::api::networking::v1::{Ingress, IngressClass};
use sampan_client::client::target_of;
use sampan_client::nodes::annotation;
use sampan_client::{Client, DeleteOptions, Error, ListParams, unless_gone};
use sampan_types::keys;
use serde_json::json;

pub(crate) const NAME: &str = "sampan";
const IS_DEFAULT: &str = "ingressclass.kubernetes.io/is-default-class";
pub(crate) const ANNOTATION: &str = "kubernetes.io/ingress.class";

fn is_ours(class: &IngressClass) -> bool {
    let spec = class.spec.as_ref();
    spec.and_then(|spec| spec.controller.as_deref()) == Some(keys::INGRESS)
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
        "spec": {"controller": keys::INGRESS},
    });
    let target = target_of::<IngressClass>(None, None);
    client.create_raw(&target, class).await.map(drop)
}

/// A default class that nothing serves would capture the Ingresses meant for our replacement.
pub(crate) async fn remove(client: &Client) -> Result<(), Error> {
    match client.get::<IngressClass>(None, NAME).await {
        Ok(class) if is_ours(&class) => {
            let options = DeleteOptions::default();
            client.delete::<IngressClass>(None, NAME, &options).await
        }
        other => unless_gone(other),
    }
}

/// Whose defaults and annotations an Ingress was written for.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Dialect {
    Own,
    Traefik,
    Nginx,
}

impl Dialect {
    /// A class that the user has given to us keeps our defaults, and does not get ingress-nginx's limits.
    pub(crate) fn of_given_class(name: &str) -> Self {
        if name.contains("traefik") {
            Self::Traefik
        } else {
            Self::Own
        }
    }
}

/// The classes that we emulate, and the prefix of their real controllers' names.
const STAND_INS: [(Dialect, &str, &str); 2] = [
    (Dialect::Traefik, "traefik", "traefik.io/"),
    (Dialect::Nginx, "nginx", "k8s.io/ingress-nginx"),
];

pub(crate) fn name_of(ingress: &Ingress) -> Option<&str> {
    annotation(&ingress.metadata, ANNOTATION)
        .or_else(|| ingress.spec.as_ref()?.ingress_class_name.as_deref())
}

pub(crate) struct Classes(pub(crate) Vec<Arc<IngressClass>>);

impl Classes {
    pub(crate) fn get(&self, name: &str) -> Option<&IngressClass> {
        let found = self
            .0
            .iter()
            .find(|one| one.metadata.name.as_deref() == Some(name));
        found.map(Arc::as_ref)
    }

    /// Whether the real controller of a dialect has an IngressClass, under any name.
    pub(crate) fn is_installed(&self, dialect: Dialect) -> bool {
        let mut controllers = self
            .0
            .iter()
            .filter_map(|one| one.spec.as_ref()?.controller.as_deref());
        controllers.any(|name| {
            STAND_INS
                .iter()
                .any(|(one, _, real)| *one == dialect && name.starts_with(real))
        })
    }

    /// `None` if the class is not ours.
    pub(crate) fn dialect(&self, name: Option<&str>) -> Option<Dialect> {
        let Some(name) = name else {
            let mut defaults = self.0.iter().filter(|one| is_default(one)).peekable();
            return (defaults.peek().is_some() && defaults.all(|one| is_ours(one)))
                .then_some(Dialect::Own);
        };
        let stand_in = STAND_INS.iter().find(|(_, class, _)| *class == name);
        let stand_in = stand_in.map(|(dialect, ..)| *dialect);
        match self.get(name) {
            Some(class) if !is_ours(class) => None,
            Some(_) => Some(Dialect::of_given_class(name)),
            None if name == NAME => Some(Dialect::Own),
            None => stand_in.filter(|dialect| !self.is_installed(*dialect)),
        }
    }
}
