//! A Namespace, and the APIServices without which none can be deleted.

use sampan_message::command;
use serde_json::Value;

use super::{cluster, examine, finalizers, harm, kubectl, objects_in, service};
use crate::json::{Json, join, plain};
use crate::kind::Kind;
use crate::reader::{Outcome, Reader, Rule};
use crate::report::{Finding, Layer, QUICK_SECONDS};
use crate::text::{Text, text};

pub(super) const NAMESPACE: &[Rule] = &[
    (Layer::Controller, terminating),
    (Layer::None, broken_content),
];
pub(super) const API_SERVICE: &[Rule] = &[(Layer::Api, unavailable)];

/// The namespace controller's conditions, causes before their symptoms.
const OBSTACLES: [&str; 5] = [
    "NamespaceDeletionDiscoveryFailure",
    "NamespaceDeletionGroupVersionParsingFailure",
    "NamespaceFinalizersRemaining",
    "NamespaceDeletionContentFailure",
    "NamespaceContentRemaining",
];

fn terminating(reader: &Reader<'_>, namespace: &Value) -> Outcome {
    if !namespace.is_deleting() {
        return Ok(None);
    }
    let name = namespace.name();
    let conditions: Vec<&Value> = OBSTACLES
        .iter()
        .filter_map(|kind| namespace.holds(kind))
        .collect();
    let stuck = format!("Namespace {name} is stuck in Terminating");
    if namespace.holds(OBSTACLES[0]).is_some() {
        let mut services = reader.list_detail(Kind::APIService, "").iter();
        if let Some(mut finding) = services.find_map(|one| examine(reader, Kind::APIService, one)) {
            finding.cause = text!("{stuck}: {}", finding.cause);
            return Ok(Some(finding.condition(conditions.first().copied())));
        }
    }
    if conditions.is_empty() {
        let own = || {
            let cause = format!(
                "Namespace {name} is being deleted, and waits for its finalizer {}",
                join(namespace.list("spec.finalizers").iter().map(plain))
            );
            Finding::about(Layer::Controller, cause, Kind::Namespace, namespace)
                .grace(QUICK_SECONDS)
                .with("phase Terminating")
        };
        let known = finalizers(Kind::Namespace, namespace)?
            .or_else(|| cluster::missing(reader, cluster::CONTROLLERS));
        return Ok(Some(known.unwrap_or_else(own)));
    }
    let messages: Vec<&str> = conditions.iter().map(|one| one.text("message")).collect();
    let next = command!("kubectl api-resources --verbs=list --namespaced -o name")
        .then(" | xargs -n1 ", command!("kubectl get -o name -n {}", name));
    let mut finding = Finding::new(
        Layer::Controller,
        format!("{stuck}: {}", messages.join("; ")),
        next,
    )
    .grace(QUICK_SECONDS);
    // Secrets are not listed: that would fetch their data.
    for kind in [
        Kind::Pod,
        Kind::PersistentVolumeClaim,
        Kind::Service,
        Kind::ConfigMap,
    ] {
        let held = reader
            .list_detail(kind, name)
            .iter()
            .find_map(|one| finalizers(kind, one).ok()?);
        finding
            .cause
            .extend(held.map(|held| text!("; {}", held.cause)));
    }
    Ok(Some(
        conditions
            .into_iter()
            .map(Some)
            .fold(finding, Finding::condition),
    ))
}

/// An overview lists the objects themselves.
fn broken_content(reader: &Reader<'_>, namespace: &Value) -> Outcome {
    if !reader.is_subject(Kind::Namespace, namespace) {
        return Ok(None);
    }
    let objects = objects_in(reader, namespace.name())
        .into_iter()
        .filter(|(kind, _)| kind.resource().is_namespaced);
    let findings = objects.filter_map(|(kind, object)| examine(reader, kind, object));
    Ok(harm::first_harmful(reader, findings))
}

fn unavailable(reader: &Reader<'_>, api: &Value) -> Outcome {
    if api.holds("Available").is_some() {
        return Ok(None);
    }
    let (condition, reference) = (api.condition("Available"), api.at("spec.service"));
    let (namespace, name) = (reference.text("namespace"), reference.text("name"));
    let mut why =
        Text::from(condition.map_or("it has not been checked yet", |one| one.text("message")));
    let mut next = kubectl("describe", Kind::APIService, api);
    if reference.is_object() {
        match reader.get(Kind::Service, namespace, name)? {
            None => {
                why = text!("its Service {namespace}/{name} does not exist");
                next = kubectl("delete", Kind::APIService, api)
                    .comment("if its application was uninstalled");
            }
            Some(backend) => {
                let broken = reader.follow(Kind::Service, service::BACKENDS, backend);
                why = broken.map_or(why, |broken| broken.cause);
            }
        }
    }
    let cause = text!(
        "APIService {} is unavailable, which breaks discovery and the deletion of namespaces: {}",
        api.name(),
        why
    );
    Ok(Some(
        Finding::new(Layer::Api, cause, next)
            .with(format!("spec.service: {reference}"))
            .condition(condition),
    ))
}
