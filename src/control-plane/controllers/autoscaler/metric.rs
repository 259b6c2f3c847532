//! Evaluates one autoscaler metric into a replica count and a status entry, or an error.

use k8s_openapi::api::autoscaling::v2::{
    ContainerResourceMetricStatus, ExternalMetricSource, ExternalMetricStatus, MetricIdentifier,
    MetricSpec, MetricStatus, MetricTarget, MetricValueStatus, ObjectMetricSource,
    ObjectMetricStatus, PodsMetricSource, PodsMetricStatus, ResourceMetricStatus,
};
use k8s_openapi::apimachinery::pkg::api::resource::Quantity as Text;
use k8s_openapi::apimachinery::pkg::apis::meta::v1::LabelSelector;
use sampan_api::Quantity;
use sampan_api::quantity::Format;

use super::replicas::{Samples, Usage, UsageTarget, WorkloadSnapshot, requests};

/// The response of a metrics API, in milli-units.
#[derive(Debug, Clone, PartialEq)]
pub enum MetricReading {
    Pods(Samples),
    Value(i64),
}

/// The replica count that one metric proposes.
#[derive(Debug)]
pub struct ReplicaProposal {
    pub replicas: i32,
    /// The metric's name in events.
    pub name: String,
    pub status: MetricStatus,
}

/// Why a metric yields no proposal.
#[derive(Debug, Clone, PartialEq)]
pub struct MetricFailure {
    pub reason: &'static str,
    /// For the event and the condition of this metric.
    pub cause: String,
    /// For the message that summarizes all metrics.
    pub error: String,
}

/// `reading` is what [`super::gather`] got for the metric.
pub fn evaluate(
    spec: &MetricSpec,
    reading: &Result<MetricReading, String>,
    scene: &WorkloadSnapshot<'_>,
    namespace: &str,
) -> Result<ReplicaProposal, MetricFailure> {
    match (
        &spec.resource,
        &spec.container_resource,
        &spec.pods,
        &spec.object,
        &spec.external,
    ) {
        (Some(source), ..) => resource(&source.name, None, &source.target, reading, scene),
        (_, Some(source), ..) => {
            let container = Some(source.container.as_str());
            resource(&source.name, container, &source.target, reading, scene)
        }
        (_, _, Some(source), ..) => of_pods(source, reading, scene),
        (_, _, _, Some(source), _) => of_object(source, reading, scene, namespace),
        (.., Some(source)) => external(source, reading, scene, namespace),
        _ => {
            let cause = format!("unknown metric source type {:?}", spec.type_);
            Err(MetricFailure {
                reason: "InvalidMetricSourceType",
                error: cause.clone(),
                cause,
            })
        }
    }
}

fn samples(reading: &Result<MetricReading, String>) -> Result<Samples, String> {
    match reading {
        Ok(MetricReading::Pods(samples)) => Ok(samples.clone()),
        Ok(MetricReading::Value(_)) => Err("the metric is not a pod metric".to_owned()),
        Err(why) => Err(why.clone()),
    }
}

fn value(reading: &Result<MetricReading, String>) -> Result<i64, String> {
    match reading {
        Ok(MetricReading::Value(value)) => Ok(*value),
        Ok(MetricReading::Pods(_)) => Err("the metric is a pod metric".to_owned()),
        Err(why) => Err(why.clone()),
    }
}

fn milli(text: Option<&Text>) -> Option<i64> {
    text?.0.parse::<Quantity>().ok().map(Quantity::milli_value)
}

fn quantity(milli: i64, format: Format) -> Option<Text> {
    Some(Text(Quantity::from_milli(milli, format).to_string()))
}

fn resource(
    name: &str,
    container: Option<&str>,
    target: &MetricTarget,
    reading: &Result<MetricReading, String>,
    scene: &WorkloadSnapshot<'_>,
) -> Result<ReplicaProposal, MetricFailure> {
    let result = use_of_resource(name, container, target, reading, scene);
    let (replicas, usage) = result.map_err(|cause| MetricFailure {
        reason: match container {
            None => "FailedGetResourceMetric",
            Some(_) => "FailedGetContainerResourceMetric",
        },
        error: match container {
            None => format!("failed to get {name} resource metric value: {cause}"),
            Some(container) => {
                format!("failed to get {container} container metric value: {cause}")
            }
        },
        cause,
    })?;
    let format = match name {
        "memory" => Format::BinarySi,
        _ => Format::DecimalSi,
    };
    let current = MetricValueStatus {
        average_utilization: usage.percent,
        average_value: quantity(usage.average, format),
        value: None,
    };
    let shown = match (usage.percent, container) {
        (None, _) => format!("{name} resource"),
        (Some(_), None) => format!("{name} resource utilization (percentage of request)"),
        (Some(_), Some(_)) => {
            format!("{name} container resource utilization (percentage of request)")
        }
    };
    let name = name.to_owned();
    let status = match container {
        None => MetricStatus {
            type_: "Resource".to_owned(),
            resource: Some(ResourceMetricStatus { name, current }),
            ..MetricStatus::default()
        },
        Some(container) => MetricStatus {
            type_: "ContainerResource".to_owned(),
            container_resource: Some(ContainerResourceMetricStatus {
                name,
                container: container.to_owned(),
                current,
            }),
            ..MetricStatus::default()
        },
    };
    Ok(ReplicaProposal {
        replicas,
        name: shown,
        status,
    })
}

fn use_of_resource(
    name: &str,
    container: Option<&str>,
    target: &MetricTarget,
    reading: &Result<MetricReading, String>,
    scene: &WorkloadSnapshot<'_>,
) -> Result<(i32, Usage), String> {
    let samples =
        samples(reading).map_err(|why| format!("unable to get metrics for resource {name}: {why}"));
    let (kind, target) = if let Some(average) = milli(target.average_value.as_ref()) {
        ("usage", Ok(UsageTarget::Average(average)))
    } else if let Some(percent) = target.average_utilization {
        let requests = requests(scene.pods, name, container);
        let target = requests.map(|requests| UsageTarget::Percent(percent, requests));
        ("utilization", target)
    } else {
        let why = "invalid resource metric source: neither an average utilization target nor an average value \
                   (usage) target was set";
        return Err(why.to_owned());
    };
    samples
        .and_then(|samples| scene.by_pods(samples, target, name == "cpu"))
        .map_err(|why| format!("failed to get {name} {kind}: {why}"))
}

fn of_pods(
    source: &PodsMetricSource,
    reading: &Result<MetricReading, String>,
    scene: &WorkloadSnapshot<'_>,
) -> Result<ReplicaProposal, MetricFailure> {
    let name = &source.metric.name;
    let target = milli(source.target.average_value.as_ref()).unwrap_or_default();
    let (replicas, usage) = samples(reading)
        .map_err(|why| format!("unable to get metric {name}: {why}"))
        .and_then(|samples| scene.by_pods(samples, Ok(UsageTarget::Average(target)), false))
        .map_err(|cause| MetricFailure {
            reason: "FailedGetPodsMetric",
            error: format!("failed to get pods metric value: {cause}"),
            cause,
        })?;
    Ok(ReplicaProposal {
        replicas,
        name: format!("pods metric {name}"),
        status: MetricStatus {
            type_: "Pods".to_owned(),
            pods: Some(PodsMetricStatus {
                metric: source.metric.clone(),
                current: MetricValueStatus {
                    average_value: quantity(usage.average, Format::DecimalSi),
                    ..MetricValueStatus::default()
                },
            }),
            ..MetricStatus::default()
        },
    })
}

/// Evaluates a single value for the whole workload into a replica count and a metric status.
fn shared(
    target: &MetricTarget,
    value: i64,
    scene: &WorkloadSnapshot<'_>,
) -> Option<Result<(i32, MetricValueStatus), String>> {
    let shown = |value| quantity(value, Format::DecimalSi);
    if let Some(average) = milli(target.average_value.as_ref()) {
        let (replicas, share) = scene.by_share(value, average);
        let status = MetricValueStatus {
            average_value: shown(share),
            ..MetricValueStatus::default()
        };
        return Some(Ok((replicas, status)));
    }
    let wanted = milli(target.value.as_ref())?;
    let status = MetricValueStatus {
        value: shown(value),
        ..MetricValueStatus::default()
    };
    let replicas = scene.by_value(value, wanted);
    Some(replicas.map(|replicas| (replicas, status)))
}

fn of_object(
    source: &ObjectMetricSource,
    reading: &Result<MetricReading, String>,
    scene: &WorkloadSnapshot<'_>,
    namespace: &str,
) -> Result<ReplicaProposal, MetricFailure> {
    let (name, object) = (&source.metric.name, &source.described_object);
    let is_average = source.target.average_value.is_some();
    let problem = |cause: String| MetricFailure {
        reason: "FailedGetObjectMetric",
        error: match is_average {
            true => format!(
                "failed to get object metric value: failed to get {name} object metric: {cause}"
            ),
            false => format!("failed to get object metric value: {cause}"),
        },
        cause,
    };
    let value = value(reading).map_err(|why| {
        let place = format!("{} {namespace}/{}", object.kind, object.name);
        problem(format!("unable to get metric {name}: {why} on {place}"))
    })?;
    let invalid =
        "invalid object metric source: neither a value target nor an average value target was set";
    let found = shared(&source.target, value, scene).ok_or_else(|| problem(invalid.to_owned()))?;
    let (replicas, current) = found.map_err(problem)?;
    Ok(ReplicaProposal {
        replicas,
        name: match is_average {
            true => external_name(&source.metric),
            false => format!("{} metric {name}", object.kind),
        },
        status: MetricStatus {
            type_: "Object".to_owned(),
            object: Some(ObjectMetricStatus {
                described_object: object.clone(),
                metric: source.metric.clone(),
                current,
            }),
            ..MetricStatus::default()
        },
    })
}

fn external(
    source: &ExternalMetricSource,
    reading: &Result<MetricReading, String>,
    scene: &WorkloadSnapshot<'_>,
    namespace: &str,
) -> Result<ReplicaProposal, MetricFailure> {
    let name = &source.metric.name;
    let is_average = source.target.average_value.is_some();
    let problem = |cause: String| MetricFailure {
        reason: "FailedGetExternalMetric",
        error: match is_average {
            true => format!(
                "failed to get {name} external metric value: failed to get {name} external metric: {cause}"
            ),
            false => format!(
                "failed to get {name} external metric value: failed to get external metric {name}: {cause}"
            ),
        },
        cause,
    };
    let value = value(reading).map_err(|why| {
        let selector = as_go_prints(source.metric.selector.as_ref());
        problem(format!(
            "unable to get external metric {namespace}/{name}/{selector}: {why}"
        ))
    })?;
    let invalid = "invalid external metric source: neither a value target nor an average value target was set";
    let found = shared(&source.target, value, scene).ok_or_else(|| problem(invalid.to_owned()))?;
    let (replicas, current) = found.map_err(problem)?;
    Ok(ReplicaProposal {
        replicas,
        name: external_name(&source.metric),
        status: MetricStatus {
            type_: "External".to_owned(),
            external: Some(ExternalMetricStatus {
                metric: source.metric.clone(),
                current,
            }),
            ..MetricStatus::default()
        },
    })
}

fn external_name(metric: &MetricIdentifier) -> String {
    let selector = as_go_prints(metric.selector.as_ref());
    format!("external metric {}({selector})", metric.name)
}

/// Formats a selector as Go prints it, because users search for upstream's messages.
fn as_go_prints(selector: Option<&LabelSelector>) -> String {
    let Some(selector) = selector else {
        return "nil".to_owned();
    };
    let labels = selector.match_labels.iter().flatten();
    let labels: String = labels
        .map(|(key, value)| format!("{key}: {value},"))
        .collect();
    let expressions = selector.match_expressions.iter().flatten();
    let expressions: String = expressions
        .map(|one| {
            let values = one.values.clone().unwrap_or_default().join(" ");
            format!(
                "LabelSelectorRequirement{{Key:{},Operator:{},Values:[{values}],}},",
                one.key, one.operator
            )
        })
        .collect();
    format!(
        "&LabelSelector{{MatchLabels:map[string]string{{{labels}}},MatchExpressions:[]LabelSelectorRequirement{{{expressions}}},}}"
    )
}
