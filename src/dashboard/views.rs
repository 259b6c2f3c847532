//! The JSON that the page shows. It holds chosen fields only: no environment, no Secret, no whole object.

use sampan_api::Quantity;
use sampan_diagnose::json::{Json, event_time, has_labels, selects};
use sampan_diagnose::{Diagnosis, Failure, Kind, Query, Source, Subject};
use serde_json::{Value, json};

const MAX_EVENTS: usize = 50;
const MAX_PODS: usize = 50;
const LOG_LINES: u32 = 200;

pub(crate) async fn overview(source: &Source, namespace: &str) -> Value {
    let overview = source.overview(namespace).await;
    let row = |one: &Diagnosis| {
        let finding = &one.finding;
        json!({"object": one.subject, "layer": finding.layer, "cause": finding.cause, "next": finding.next, "partial": one.is_partial})
    };
    json!({
        "server": source.server(),
        "summary": overview.healthy.finding.cause,
        "partial": overview.healthy.is_partial,
        "volumes": crate::volumes::volumes(source, namespace).await,
        "rows": overview.diagnoses.iter().map(row).collect::<Value>(),
    })
}

fn amount(resources: &Value, name: &str) -> Option<f64> {
    let quantity: Quantity = resources[name].as_str()?.parse().ok()?;
    Some(quantity.as_f64())
}

pub(crate) async fn nodes(source: &Source) -> Value {
    let queries = [Kind::Node, Kind::NodeMetrics].map(|kind| Query::List(kind, String::new()));
    let (nodes, metrics, members) = tokio::join!(
        source.fetch(&queries[0]),
        source.fetch(&queries[1]),
        source.fetch(&Query::Members)
    );
    let samples = metrics.as_ref().map_or(&[][..], |list| list.list("items"));
    let row = |node: &Value| {
        let sample = samples.iter().find(|one| one.name() == node.name());
        let usage = |name: &str| {
            let used = sample.and_then(|sample| amount(&sample["usage"], name));
            json!({"used": used, "capacity": amount(node.at("status.capacity"), name)})
        };
        let mut addresses = node.list("status.addresses").iter();
        let address = addresses.find(|one| one["type"] == "InternalIP");
        json!({
            "name": node.name(), "address": address.map(|one| one.text("address")),
            "cpu": usage("cpu"), "memory": usage("memory"),
        })
    };
    json!({
        "nodes": nodes.as_ref().map(|list| list.list("items").iter().map(row).collect::<Value>()).ok(),
        "error": nodes.as_ref().and(metrics.as_ref()).err().map(Failure::to_string),
        "members": members.as_ref().map(|list| &list["members"]).ok(),
    })
}

pub(crate) async fn why(source: &Source, subject: &Subject) -> Value {
    let diagnosis = source.why(subject).await;
    let path = &diagnosis.finding.path;
    let has_pods = |one: &&Subject| {
        ![Kind::Node, Kind::Ingress, Kind::PersistentVolumeClaim].contains(&one.kind)
            && !one.kind.is_of_gateway_api()
    };
    let culprit = path.iter().find(|one| one.kind == Kind::Pod);
    let pods = match [subject].into_iter().chain(path).find(has_pods) {
        Some(owner) => pods(source, owner, culprit).await.unwrap_or_default(),
        None => Vec::new(),
    };
    let mut view = json!(diagnosis.finding);
    view["chain"] = json!(diagnosis.chain);
    view["path"] = json!(diagnosis.finding.path);
    view["pods"] = pods.into();
    view["partial"] = diagnosis.is_partial.into();
    view
}

/// The Pods whose logs belong to an object: the one with the cause first, then those that are not ready.
async fn pods(
    source: &Source,
    subject: &Subject,
    culprit: Option<&Subject>,
) -> Result<Vec<Value>, Failure> {
    let Subject {
        kind,
        namespace,
        name,
    } = subject.clone();
    let object = source
        .fetch(&Query::Get(kind, namespace.clone(), name))
        .await?;
    let list = source.fetch(&Query::List(Kind::Pod, namespace)).await?;
    let selector = object.at("spec.selector");
    let belongs = |pod: &&Value| match kind {
        Kind::Pod => pod.name() == object.name(),
        Kind::Service => selector.is_object() && has_labels(selector, pod.at("metadata.labels")),
        _ => selects(selector, pod.at("metadata.labels")),
    };
    let mut pods: Vec<&Value> = list.list("items").iter().filter(belongs).collect();
    pods.sort_by_key(|pod| {
        (
            culprit.is_none_or(|one| one.name != pod.name()),
            pod.is_ready(),
        )
    });
    let row = |pod: &Value| {
        let containers = pod
            .list("spec.containers")
            .iter()
            .chain(pod.list("spec.initContainers"));
        let containers: Value = containers.map(|one| one.text("name")).collect();
        json!({"name": pod.name(), "containers": containers, "labels": pod.at("metadata.labels")})
    };
    Ok(pods.into_iter().take(MAX_PODS).map(row).collect())
}

/// The newest events of a namespace, or of all; with `names`, only those about objects of these names.
pub(crate) async fn events(
    source: &Source,
    namespace: &str,
    names: &[&str],
) -> Result<Value, Failure> {
    let list = source
        .fetch(&Query::List(Kind::Event, namespace.to_owned()))
        .await?;
    let is_wanted =
        |event: &&Value| names.is_empty() || names.contains(&event.text("involvedObject.name"));
    let mut events: Vec<&Value> = list.list("items").iter().rev().filter(is_wanted).collect();
    events.sort_by_cached_key(|event| std::cmp::Reverse(event_time(event)));
    let row = |event: &Value| {
        json!({
            "time": event_time(event), "warning": event["type"] == "Warning", "count": event["count"],
            "reason": event["reason"], "message": event["message"],
            "kind": event.at("involvedObject.kind"), "name": event.at("involvedObject.name"),
        })
    };
    Ok(events.into_iter().take(MAX_EVENTS).map(row).collect())
}

pub(crate) async fn log(
    source: &Source,
    pod: Subject,
    container: &str,
    previous: bool,
) -> Result<Value, Failure> {
    let query = Query::Log {
        namespace: pod.namespace,
        pod: pod.name,
        container: container.to_owned(),
        previous,
        lines: LOG_LINES,
    };
    source.fetch(&query).await
}
