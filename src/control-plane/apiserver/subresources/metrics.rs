//! The resource metrics API (`metrics.k8s.io`), fetched from the kubelets on demand.
//!
//! Replaces metrics-server: the same resources and values, without a pod or background polling. An APIService that
//! names another server for this version takes precedence. See decision record 120.

mod scraper;
pub(super) mod text;

use std::collections::BTreeMap;
use std::sync::Arc;

use bytes::Bytes;
use futures_util::future::BoxFuture;
use sampan_api::quantity::Format;
use sampan_api::resource::GroupVersionResource;
use sampan_api::{Options, Quantity, ResourceDef, Status, Target, UserInfo, Verb, time};
use sampan_client::{Body, List, Request};
use serde::Deserialize;
use serde_json::{Value, json};

use super::HandlerCall;
use crate::content::Content;
use crate::registry::hooks::Virtual;
use crate::registry::server::ApiServer;
use crate::request::{ApiRequest, Pipeline as _, Reply};
use crate::streams::Relay;
use scraper::{FirstRate, NodeScraper, Rates, Usage};

const GROUP: &str = "metrics.k8s.io";

pub(super) struct ResourceMetrics(Arc<NodeScraper>);

/// What the metrics need of a node or pod. The whole of 10,000 pods would take hundreds of MiB.
#[derive(Deserialize)]
struct Subject {
    metadata: Metadata,
    #[serde(default)]
    spec: Placement,
}

#[derive(Deserialize)]
struct Metadata {
    name: String,
    namespace: Option<String>,
    labels: Option<BTreeMap<String, String>>,
}

#[derive(Default, Deserialize)]
#[serde(default, rename_all = "camelCase")]
struct Placement {
    node_name: String,
}

impl ResourceMetrics {
    pub(super) fn new(relay: Arc<Relay>) -> Self {
        Self(Arc::new(NodeScraper::new(relay)))
    }
}

impl Virtual for ResourceMetrics {
    fn serves(&self) -> Vec<(&'static str, &'static str)> {
        vec![(GROUP, "nodes"), (GROUP, "pods")]
    }

    fn handle(
        &self,
        server: ApiServer,
        def: Arc<ResourceDef>,
        request: ApiRequest,
    ) -> BoxFuture<'static, Result<Reply, Status>> {
        let looks = Arc::clone(&self.0);
        Box::pin(async move {
            let list_kind = def.list_kind.to_string();
            let is_of_pods = def.is_namespaced();
            let plain = HandlerCall::new(server, def, request)?.only(&[Verb::Get, Verb::List])?;
            let objects = subjects(&plain).await?;
            let nodes = Vec::from_iter(objects.iter().map(|object| match is_of_pods {
                true => object.spec.node_name.as_str(),
                false => object.metadata.name.as_str(),
            }));
            // `no_wait` is not upstream's.
            let first_rate = match plain.call.options.other("no_wait") {
                Some("true") => FirstRate::SinceStart,
                _ => FirstRate::AfterWindow,
            };
            let rates = looks.of_all(&nodes, first_rate).await;
            let api_version = plain.call.version.api_version();
            let mut found = objects.iter().zip(&nodes).filter_map(|(object, node)| {
                let of_kind = if is_of_pods { of_pod } else { of_node };
                let mut item = of_kind(object, rates.get(*node)?)?;
                item["apiVersion"] = api_version.as_str().into();
                Some(item)
            });

            if plain.call.verb == Verb::List {
                let items = found.map(|item| Bytes::from(item.to_string()));
                return Ok(Reply::List {
                    warnings: Vec::new(),
                    kind: list_kind,
                    api_version: api_version.clone(),
                    list: List {
                        items: items.map(Content::from).collect(),
                        ..List::default()
                    },
                });
            }
            match found.next() {
                Some(item) => Ok(plain.reply(200, &item)),
                None => {
                    let plural = &plain.call.def.plural;
                    Err(Status::not_found(GROUP, plural, plain.call.name()))
                }
            }
        })
    }
}

/// The nodes or pods that the request selects.
async fn subjects(plain: &HandlerCall) -> Result<Vec<Subject>, Status> {
    let call = &plain.call;
    let mut options = Options {
        label_selector: call.options.label_selector.clone(),
        field_selector: call.options.field_selector.clone(),
        ..Options::default()
    };
    if call.verb == Verb::Get {
        options.field_selector = Some(format!("metadata.name={}", call.name()));
    }
    let namespace = call.object_namespace();
    let request = Request {
        verb: Verb::List,
        target: Target {
            resource: GroupVersionResource {
                group: "".into(),
                version: "v1".into(),
                resource: call.def.plural.clone(),
            },
            namespace: (!namespace.is_empty()).then(|| namespace.to_owned()),
            name: None,
            subresource: None,
        },
        options,
        body: Body::None,
    };
    let user = UserInfo::authenticated("system:apiserver", &["system:masters"]);
    let request = ApiRequest::own(Arc::new(user), request)?;
    match call.server.handle(request).await? {
        Reply::List { list, .. } => {
            let items = list.items.iter();
            let items =
                items.map(|item| serde_json::from_slice(&item.bytes()).map_err(Status::internal));
            items.collect()
        }
        _ => Ok(Vec::new()),
    }
}

fn of_node(node: &Subject, rates: &Rates) -> Option<Value> {
    let usage = rates.node?;
    let mut item = document("NodeMetrics", node, &usage);
    item["usage"] = amounts(&usage);
    Some(item)
}

/// `None` unless all of its containers have been measured.
fn of_pod(pod: &Subject, rates: &Rates) -> Option<Value> {
    let key = (pod.metadata.namespace.clone()?, pod.metadata.name.clone());
    let containers = rates.pods.get(&key)?;
    let (_, latest) = containers.iter().max_by_key(|(_, usage)| usage.at)?;
    let mut item = document("PodMetrics", pod, latest);
    let shown = containers.iter();
    item["containers"] = shown
        .map(|(name, usage)| json!({"name": name, "usage": amounts(usage)}))
        .collect();
    Some(item)
}

/// A metrics object without its usage: the metadata, timestamp and window.
fn document(kind: &str, Subject { metadata: of, .. }: &Subject, usage: &Usage) -> Value {
    let at = time::format(usage.at);
    let mut metadata = json!({"name": of.name, "creationTimestamp": at});
    for (key, value) in [
        ("namespace", json!(of.namespace)),
        ("labels", json!(of.labels)),
    ] {
        if !value.is_null() {
            metadata[key] = value;
        }
    }
    json!({
        "kind": kind,
        "metadata": metadata,
        "timestamp": at,
        "window": format!("{}s", usage.window.as_millis() as f64 / 1000.0),
    })
}

fn amounts(usage: &Usage) -> Value {
    let cpu: Quantity = format!("{}n", usage.nano_cores).parse().unwrap_or_default();
    let memory = i64::try_from(usage.memory_bytes).unwrap_or(i64::MAX);
    json!({"cpu": cpu.to_string(), "memory": Quantity::from_units(memory, Format::BinarySi).to_string()})
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use std::time::Duration;

    use super::*;

    #[test]
    fn figures_look_as_those_of_metrics_server() {
        let usage = Usage {
            at: jiff::Timestamp::UNIX_EPOCH,
            window: Duration::from_millis(15_250),
            nano_cores: 1_500_001,
            memory_bytes: 3 << 20,
        };
        assert_eq!(amounts(&usage), json!({"cpu": "1500001n", "memory": "3Mi"}));
        let pod = r#"{"metadata": {"name": "p", "namespace": "n", "labels": {"a": "b"}}}"#;
        let pod = serde_json::from_str(pod).unwrap();
        let shown = document("PodMetrics", &pod, &usage);
        assert_eq!(shown["window"], "15.25s");
        assert_eq!(shown["metadata"]["labels"]["a"], "b");
    }
}
