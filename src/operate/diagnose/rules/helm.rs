//! A HelmChart: its installation, then what it has installed.

use serde_json::Value;

use super::{cluster, examine, finalizers, generic, harm};
use crate::foreign::{self, Origin};
use crate::json::Json;
use crate::kind::Kind;
use crate::reader::{Need, Outcome, Reader, Rule};
use crate::report::{Finding, Layer, ROLLOUT_SECONDS, message_of};
use crate::text::{private, text};

const RELEASED: [Kind; 6] = [
    Kind::Deployment,
    Kind::StatefulSet,
    Kind::DaemonSet,
    Kind::PersistentVolumeClaim,
    Kind::Service,
    Kind::Ingress,
];

pub(super) const RULES: &[Rule] = &[
    (Layer::Controller, |reader, chart| {
        Ok(finalizers(Kind::HelmChart, chart)?
            .map(|found| found.event(generic::recent_warning(reader, chart))))
    }),
    (Layer::Controller, not_installed),
    (Layer::None, broken_release),
];

fn not_installed(reader: &Reader<'_>, chart: &Value) -> Outcome {
    let (name, ready) = (chart.name(), chart.condition("Ready"));
    let finding = |cause| Finding::about(Layer::Controller, cause, Kind::HelmChart, chart);
    let Some(current) =
        ready.filter(|one| one.int("observedGeneration") >= chart.int("metadata.generation"))
    else {
        let own = || {
            finding(text!(
                "The Helm controller has not acted on HelmChart {name} as it is now"
            ))
            .grace(i64::MAX)
            .with("no condition has the present generation")
        };
        return Ok(Some(
            cluster::missing(reader, "helm-controller").unwrap_or_else(own),
        ));
    };
    if current["status"] != "True" {
        let message = message_of(current);
        let mut cause = text!(
            "HelmChart {name} is not installed{}",
            if message.is_empty() {
                text!(": {}", current.text("reason"))
            } else {
                // Helm's errors quote values, which may come from a Secret.
                private(&format!(": {message}"))
            }
        );
        let target = chart.text("spec.targetNamespace");
        if !target.is_empty()
            && chart.at("spec.createNamespace") != true
            && matches!(
                reader.lookup((Kind::Namespace, "", target), Need::Detail),
                Ok(None)
            )
        {
            cause += &format!(
                "; its targetNamespace {target} does not exist: create it, or set createNamespace: true"
            );
        } else if let Some((_, remedy)) = foreign::recognize(Origin::Helm, message) {
            cause += &format!("; {remedy}");
        }
        // Helm may be waiting for the release's Pods.
        let waiting = broken_release(reader, chart)
            .ok()
            .flatten()
            .map(|found| found.cause);
        let mut finding = finding(cause).condition(ready).all(waiting);
        if current["reason"] == "Installing" {
            finding = finding.grace(ROLLOUT_SECONDS);
        }
        return Ok(Some(finding));
    }
    if let Some(event) =
        generic::recent_warning(reader, chart).filter(|event| event["reason"] == "FieldIgnored")
    {
        reader.doubt(format!(
            "HelmChart {name} has a warning: {}",
            event.text("message")
        ));
    }
    Ok(None)
}

fn broken_release(reader: &Reader<'_>, chart: &Value) -> Outcome {
    let namespace = chart["spec"]["targetNamespace"]
        .as_str()
        .unwrap_or(chart.namespace());
    let is_released =
        |one: &&Value| one.annotation("meta.helm.sh/release-name") == Some(chart.name());
    let lists = RELEASED.map(|kind| (kind, reader.list_detail(kind, namespace)));
    let findings = lists.into_iter().flat_map(|(kind, all)| {
        let released = all.iter().filter(is_released);
        released.filter_map(move |object| examine(reader, kind, object))
    });
    Ok(harm::first_harmful(reader, findings))
}
