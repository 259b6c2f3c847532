//! Reads the autoscaler inputs that no informer caches: the target's scale and the metrics. Both go through the API
//! server, whichever backend serves them.

use jiff::{SignedDuration, Timestamp};
use k8s_openapi::api::autoscaling::v2::{
    CrossVersionObjectReference, HorizontalPodAutoscaler, MetricIdentifier, MetricSpec,
    ObjectMetricSource,
};
use k8s_openapi::apimachinery::pkg::apis::meta::v1::LabelSelector;
use sampan_api::meta::{at, items, text};
use sampan_api::{GroupVersionResource, Options, Quantity, Registry, Target, Verb};
use sampan_client::transport::{Body, Request};
use sampan_client::{Client, Error};
use serde_json::Value;

use super::metric::MetricReading;
use super::replicas::{Sample, Samples};

/// Versions of the custom metrics API, in order of preference.
const CUSTOM_VERSIONS: [&str; 2] = ["v1beta2", "v1beta1"];
/// Default window of a custom metric without `windowSeconds`.
const USUAL_WINDOW: SignedDuration = SignedDuration::from_mins(1);

/// The scale subresource of an autoscaler's target.
#[derive(Debug, Clone, PartialEq)]
pub struct Scale {
    pub target: Target,
    pub object: Value,
}

impl Scale {
    pub fn spec_replicas(&self) -> i32 {
        count(at(&self.object, &["spec", "replicas"]))
    }

    pub fn status_replicas(&self) -> i32 {
        count(at(&self.object, &["status", "replicas"]))
    }

    /// The selector string; empty if the target reports none.
    pub fn selector(&self) -> &str {
        text(&self.object, &["status", "selector"])
    }
}

fn count(value: &Value) -> i32 {
    value
        .as_i64()
        .and_then(|count| i32::try_from(count).ok())
        .unwrap_or_default()
}

pub async fn scale(
    client: &Client,
    registry: &Registry,
    autoscaler: &HorizontalPodAutoscaler,
) -> Result<Scale, String> {
    let reference = &autoscaler.spec.scale_target_ref;
    let resource = resource_of(registry, reference)?;
    let target = Target {
        resource,
        namespace: autoscaler.metadata.namespace.clone(),
        name: Some(reference.name.clone()),
        subresource: Some("scale".into()),
    };
    let object = get(client, &target, Options::default()).await;
    let object = object.map_err(|error| error.to_string())?;
    Ok(Scale { target, object })
}

/// Writes the new replica count, retrying on conflicts.
pub async fn rescale(client: &Client, scale: Scale, replicas: i32) -> Result<(), Error> {
    const RACES: usize = 5;
    let Scale { target, mut object } = scale;
    for attempt in 1.. {
        object["spec"]["replicas"] = replicas.into();
        match client.update_raw(&target, object.clone()).await {
            Err(error) if error.is_conflict() && attempt < RACES => {
                object = get(client, &target, Options::default()).await?;
            }
            result => return result.map(drop),
        }
    }
    Ok(())
}

fn resource_of(
    registry: &Registry,
    reference: &CrossVersionObjectReference,
) -> Result<GroupVersionResource, String> {
    let api_version = reference.api_version.as_deref().unwrap_or_default();
    let (group, version) = api_version.split_once('/').unwrap_or(("", api_version));
    let rows = registry.snapshot();
    if let Some(row) = rows.by_kind(group, version, &reference.kind)
        && let Some(served) = row.version(group, version)
    {
        return Ok(row.gvr(served));
    }
    // Any served version will do: the scale subresource is the same.
    let found = rows.resources().iter().find_map(|row| {
        let mut served = row.versions.iter().filter(|served| served.served);
        let served = served.find(|served| served.group == group)?;
        (row.kind == reference.kind).then(|| row.gvr(served))
    });
    found.ok_or_else(|| {
        let kind = &reference.kind;
        format!("no matches for kind {kind:?} in group {group:?}")
    })
}

async fn get(client: &Client, target: &Target, options: Options) -> Result<Value, Error> {
    send(client, Verb::Get, target, options).await
}

async fn send(
    client: &Client,
    verb: Verb,
    target: &Target,
    options: Options,
) -> Result<Value, Error> {
    let request = Request {
        verb,
        target: target.clone(),
        options,
        body: Body::None,
    };
    let answer = client.transport().send(request).await?;
    serde_json::from_slice(&answer).map_err(|error| Error::Malformed(error.to_string()))
}

fn target(
    group: &'static str,
    version: &'static str,
    resource: &str,
    namespace: &str,
    name: Option<&str>,
) -> Target {
    Target {
        resource: GroupVersionResource {
            group: group.into(),
            version: version.into(),
            resource: resource.to_owned().into(),
        },
        namespace: Some(namespace.to_owned()),
        name: name.map(str::to_owned),
        subresource: None,
    }
}

/// Reads one metric; `pods` is the label selector of the target's pods.
pub async fn read(
    client: &Client,
    registry: &Registry,
    spec: &MetricSpec,
    namespace: &str,
    pods: &str,
) -> Result<MetricReading, String> {
    if let Some(source) = &spec.resource {
        return resource(client, namespace, pods, &source.name, None).await;
    }
    if let Some(source) = &spec.container_resource {
        let container = Some(source.container.as_str());
        return resource(client, namespace, pods, &source.name, container).await;
    }
    if let Some(source) = &spec.pods {
        let options = options(Some(pods), &source.metric);
        let list = custom(client, "pods", namespace, "*", &source.metric.name, options).await?;
        return Ok(MetricReading::Pods(
            items(&list, &["items"])
                .iter()
                .filter_map(custom_sample)
                .collect(),
        ));
    }
    if let Some(source) = &spec.object {
        return object(client, registry, namespace, source).await;
    }
    match &spec.external {
        Some(source) => external(client, namespace, &source.metric).await,
        None => Err("unknown metric source".to_owned()),
    }
}

async fn resource(
    client: &Client,
    namespace: &str,
    pods: &str,
    name: &str,
    container: Option<&str>,
) -> Result<MetricReading, String> {
    let target = target("metrics.k8s.io", "v1beta1", "pods", namespace, None);
    let options = Options {
        label_selector: Some(pods.to_owned()),
        ..Options::default()
    };
    let list = send(client, Verb::List, &target, options).await;
    let list = list.map_err(|error| {
        let which = if error.is_not_found() {
            " (get pods.metrics.k8s.io)"
        } else {
            ""
        };
        format!("unable to fetch metrics from resource metrics API: {error}{which}")
    })?;
    match items(&list, &["items"]) {
        [] => Err("no metrics returned from resource metrics API".to_owned()),
        all => Ok(MetricReading::Pods(samples(all, name, container))),
    }
}

/// Samples of the pods that report usage for all their containers, or for the named one.
pub(super) fn samples(all: &[Value], resource: &str, container: Option<&str>) -> Samples {
    let of = |pod: &Value| {
        let containers = items(pod, &["containers"]).iter();
        let chosen: Vec<&Value> = containers
            .filter(|one| container.is_none_or(|name| text(one, &["name"]) == name))
            .collect();
        if chosen.is_empty() {
            return None;
        }
        let mut values = chosen
            .iter()
            .map(|one| milli(at(one, &["usage", resource])));
        let sample = Sample {
            value: values.try_fold(0_i64, |total, value| Some(total.saturating_add(value?)))?,
            time: time(pod)?,
            window: text(pod, &["window"]).parse().unwrap_or_default(),
        };
        Some((text(pod, &["metadata", "name"]).to_owned(), sample))
    };
    all.iter().filter_map(of).collect()
}

fn milli(value: &Value) -> Option<i64> {
    let quantity: Quantity = value.as_str()?.parse().ok()?;
    Some(quantity.milli_value())
}

fn time(object: &Value) -> Option<Timestamp> {
    text(object, &["timestamp"]).parse().ok()
}

fn custom_sample(item: &Value) -> Option<(String, Sample)> {
    let window = at(item, &["windowSeconds"]).as_i64();
    let sample = Sample {
        value: milli(at(item, &["value"]))?,
        time: time(item)?,
        window: window.map_or(USUAL_WINDOW, SignedDuration::from_secs),
    };
    Some((text(item, &["describedObject", "name"]).to_owned(), sample))
}

/// The query of a custom metric.
fn options(pods: Option<&str>, metric: &MetricIdentifier) -> Options {
    let selector = metric.selector.as_ref().map(as_text).unwrap_or_default();
    Options {
        label_selector: pods.map(str::to_owned),
        other: match selector.as_str() {
            "" => Vec::new(),
            _ => vec![("metricLabelSelector".to_owned(), selector)],
        },
        ..Options::default()
    }
}

/// Formats a selector for a query string.
pub(super) fn as_text(selector: &LabelSelector) -> String {
    let labels = selector.match_labels.iter().flatten();
    let labels = labels.map(|(key, value)| format!("{key}={value}"));
    let expressions = selector.match_expressions.iter().flatten().map(|one| {
        let values = one.values.clone().unwrap_or_default().join(",");
        match one.operator.as_str() {
            "Exists" => one.key.clone(),
            "DoesNotExist" => format!("!{}", one.key),
            "NotIn" => format!("{} notin ({values})", one.key),
            _ => format!("{} in ({values})", one.key),
        }
    });
    labels.chain(expressions).collect::<Vec<_>>().join(",")
}

async fn custom(
    client: &Client,
    resource: &str,
    namespace: &str,
    name: &str,
    metric: &str,
    options: Options,
) -> Result<Value, String> {
    let mut failure = String::new();
    for version in CUSTOM_VERSIONS {
        let mut target = target(
            "custom.metrics.k8s.io",
            version,
            resource,
            namespace,
            Some(name),
        );
        if resource != "metrics" {
            target.subresource = Some(metric.to_owned().into());
        }
        match get(client, &target, options.clone()).await {
            Ok(list) if items(&list, &["items"]).is_empty() => {
                return Err("no metrics returned from custom metrics API".to_owned());
            }
            Ok(list) => return Ok(list),
            Err(error) => {
                let is_last = !error.is_not_found();
                // Prefer the error of the preferred version: that is the one users search for.
                if failure.is_empty() || is_last {
                    failure = format!("unable to fetch metrics from custom metrics API: {error}");
                }
                if is_last {
                    break;
                }
            }
        }
    }
    Err(failure)
}

async fn object(
    client: &Client,
    registry: &Registry,
    namespace: &str,
    source: &ObjectMetricSource,
) -> Result<MetricReading, String> {
    let (described, metric) = (&source.described_object, &source.metric);
    let options = options(None, metric);
    let list = if described.kind == "Namespace" {
        // An autoscaler can only read metrics of its own namespace, whichever one it names.
        custom(
            client,
            "metrics",
            namespace,
            &metric.name,
            &metric.name,
            options,
        )
        .await?
    } else {
        let resource = resource_of(registry, described)
            .map_err(|why| format!("unable to fetch metrics from custom metrics API: {why}"))?;
        let qualified = match &*resource.group {
            "" => resource.resource.to_string(),
            group => format!("{}.{group}", resource.resource),
        };
        custom(
            client,
            &qualified,
            namespace,
            &described.name,
            &metric.name,
            options,
        )
        .await?
    };
    let value = items(&list, &["items"]).first();
    let value = value.and_then(|item| milli(at(item, &["value"])));
    value
        .map(MetricReading::Value)
        .ok_or_else(|| "the custom metrics API server returned no value".to_owned())
}

async fn external(
    client: &Client,
    namespace: &str,
    metric: &MetricIdentifier,
) -> Result<MetricReading, String> {
    let target = target(
        "external.metrics.k8s.io",
        "v1beta1",
        &metric.name,
        namespace,
        None,
    );
    let options = Options {
        label_selector: metric
            .selector
            .as_ref()
            .map(as_text)
            .filter(|text| !text.is_empty()),
        ..Options::default()
    };
    let list = send(client, Verb::List, &target, options).await;
    let list = list
        .map_err(|error| format!("unable to fetch metrics from external metrics API: {error}"))?;
    match items(&list, &["items"]) {
        [] => Err("no metrics returned from external metrics API".to_owned()),
        all => {
            let values = all.iter().filter_map(|item| milli(at(item, &["value"])));
            Ok(MetricReading::Value(values.fold(0, i64::saturating_add)))
        }
    }
}
