//! What limits the number of Pods: HorizontalPodAutoscalers, PodDisruptionBudgets and ResourceQuotas.

use sampan_api::Quantity;
use sampan_message::command;
use serde_json::Value;

use super::{cluster, examine, kubectl, pod};
use crate::json::{Json, join, plain, selects};
use crate::kind::Kind;
use crate::reader::{Outcome, Reader, Rule};
use crate::report::{Finding, Layer, QUICK_SECONDS};
use crate::text::{Argument, pod_title, text};

const HPA: Kind = Kind::HorizontalPodAutoscaler;
const PDB: Kind = Kind::PodDisruptionBudget;

pub(super) const AUTOSCALER: &[Rule] = &[
    (Layer::Config, missing_requests),
    (Layer::None, broken_target),
    (Layer::Controller, cannot_scale),
];
pub(super) const BUDGET: &[Rule] = &[(Layer::Controller, no_disruption)];
pub(super) const QUOTA: &[Rule] = &[(Layer::Api, exhausted)];

pub(super) fn target<'a>(
    reader: &Reader<'a>,
    autoscaler: &Value,
) -> Result<Option<(Kind, Option<&'a Value>)>, crate::reader::MissingFact> {
    let kind = match autoscaler.text("spec.scaleTargetRef.kind") {
        "Deployment" => Kind::Deployment,
        "StatefulSet" => Kind::StatefulSet,
        _ => return Ok(None),
    };
    Ok(Some((
        kind,
        reader.get(
            kind,
            autoscaler.namespace(),
            autoscaler.text("spec.scaleTargetRef.name"),
        )?,
    )))
}

fn missing_requests(reader: &Reader<'_>, autoscaler: &Value) -> Outcome {
    let (name, target_name) = (
        autoscaler.name(),
        autoscaler.text("spec.scaleTargetRef.name"),
    );
    let (kind, workload) = match target(reader, autoscaler)? {
        None => return Ok(None),
        Some((kind, Some(workload))) => (kind, workload),
        Some((kind, None)) => {
            let cause = format!("{HPA} {name} targets {kind} {target_name}, which does not exist");
            let finding = Finding::new(Layer::Config, cause, kubectl("edit", HPA, autoscaler));
            return Ok(Some(finding.with(format!(
                "spec.scaleTargetRef: {}",
                autoscaler.at("spec.scaleTargetRef")
            ))));
        }
    };
    // The Pods have the defaults of a LimitRange, which the template lacks.
    let pods = reader.list(Kind::Pod, autoscaler.namespace())?.iter();
    let pods = pods.filter(|pod| {
        !pod.is_deleting() && selects(workload.at("spec.selector"), pod.at("metadata.labels"))
    });
    let metrics = autoscaler.list("spec.metrics").iter();
    let mut resources = metrics
        .filter(|one| one.text("resource.target.type") == "Utilization")
        .map(|one| one.text("resource.name"));
    Ok(resources.find_map(|resource| {
        let lacks = |holder: &Value| holder.at("resources.requests")[resource].is_null();
        let mut containers = pods.clone().filter(|pod| lacks(&pod["spec"])).flat_map(|pod| pod.list("spec.containers"));
        let container = containers.find(|one| lacks(one))?.text("name");
        let cause = format!("{HPA} {name} cannot compute a utilization: container {container} of {kind} {target_name} has no {resource} request");
        let next = command!(kubectl("set resources", kind, workload); "--requests={}=AMOUNT", resource);
        Some(Finding::new(Layer::Config, cause, next).warning().with(format!("resources.requests.{resource} is not set")).condition(autoscaler.condition("ScalingActive")))
    }))
}

fn broken_target(reader: &Reader<'_>, autoscaler: &Value) -> Outcome {
    Ok(target(reader, autoscaler)?
        .and_then(|(kind, workload)| reader.nested(|| examine(reader, kind, workload?))))
}

fn cannot_scale(reader: &Reader<'_>, autoscaler: &Value) -> Outcome {
    let name = autoscaler.name();
    let finding = |cause| Finding::about(Layer::Controller, cause, HPA, autoscaler);
    if autoscaler.list("status.conditions").is_empty() {
        let own = || {
            finding(format!("The controller has not acted on {HPA} {name} yet"))
                .grace(i64::MAX)
                .with("it has no conditions")
        };
        return Ok(Some(
            cluster::missing(reader, cluster::CONTROLLERS).unwrap_or_else(own),
        ));
    }
    if autoscaler
        .holds("ScalingLimited")
        .is_some_and(|one| one["reason"] == "TooManyReplicas")
    {
        reader.doubt(format!(
            "{HPA} {name} wants more Pods than its maxReplicas of {}",
            autoscaler.int("spec.maxReplicas")
        ));
    }
    let mut conditions = ["AbleToScale", "ScalingActive"]
        .into_iter()
        .filter_map(|kind| autoscaler.condition(kind));
    let failed = conditions.find(|one| one["status"] == "False");
    Ok(failed.map(|one| {
        let mut found = finding(format!(
            "{HPA} {name} does not scale: {}",
            one.text("message")
        ));
        // Its target is scaled to 0.
        found.listing.is_intended = one["reason"] == "ScalingDisabled";
        found.warning().grace(QUICK_SECONDS).condition(failed)
    }))
}

/// An overview lists the autoscaler itself.
pub(super) fn of_workload(reader: &Reader<'_>, kind: Kind, workload: &Value) -> Outcome {
    if !reader.is_subject(kind, workload) {
        return Ok(None);
    }
    let targets = |one: &&Value| {
        one.text("spec.scaleTargetRef.name") == workload.name()
            && one.text("spec.scaleTargetRef.kind") == kind.to_string()
    };
    let mut own = reader
        .list_detail(HPA, workload.namespace())
        .iter()
        .filter(targets);
    Ok(own.find_map(|one| reader.follow(HPA, &[(Layer::Config, missing_requests)], one)))
}

fn covers(budget: &Value, pod: &Value) -> bool {
    budget.has("spec.selector")
        && pod.namespace() == budget.namespace()
        && !pod::is_finished(pod)
        && selects(budget.at("spec.selector"), pod.at("metadata.labels"))
}

fn blocks(budget: &Value, what: impl Argument) -> Finding {
    let limit = ["minAvailable", "maxUnavailable"]
        .into_iter()
        .find(|key| budget["spec"].has(key));
    let limit = limit.map(|key| format!("{key} is {}, and ", plain(&budget["spec"][key])));
    let cause = text!(
        "{PDB} {} in namespace {} blocks {}: {}{} of {} Pods are healthy, so none may be evicted",
        budget.name(),
        budget.namespace(),
        what,
        limit.unwrap_or_default(),
        budget.int("status.currentHealthy"),
        budget.int("status.expectedPods")
    );
    Finding::new(Layer::Controller, cause, kubectl("edit", PDB, budget))
        .with("status.disruptionsAllowed: 0")
}

fn no_disruption(reader: &Reader<'_>, budget: &Value) -> Outcome {
    let pods = reader.list(Kind::Pod, budget.namespace())?;
    if !pods.iter().any(|pod| covers(budget, pod)) {
        let cause = format!("The selector of {PDB} {} matches no Pod", budget.name());
        let finding = Finding::new(Layer::Controller, cause, kubectl("edit", PDB, budget));
        return Ok(Some(
            finding.with(format!("spec.selector: {}", budget.at("spec.selector"))),
        ));
    }
    Ok((budget.int("status.disruptionsAllowed") == 0).then(|| blocks(budget, "every drain")))
}

/// For a cordoned node.
pub(super) fn blocked_drain(reader: &Reader<'_>, node: &Value) -> Option<Finding> {
    let mut budgets = reader
        .list_detail(PDB, "")
        .iter()
        .filter(|one| one.int("status.disruptionsAllowed") == 0);
    budgets.find_map(|budget| {
        let mut pods = reader.list_detail(Kind::Pod, budget.namespace()).iter();
        let pod =
            pods.find(|pod| pod.text("spec.nodeName") == node.name() && covers(budget, pod))?;
        Some(blocks(
            budget,
            &text!(
                "the drain of the cordoned node {} at {}",
                node.name(),
                pod_title(pod.name())
            ),
        ))
    })
}

fn exhausted(_: &Reader<'_>, quota: &Value) -> Outcome {
    let amount = |value: &Value| value.as_str()?.parse::<Quantity>().ok();
    let limits = quota.at("status.hard").as_object().into_iter().flatten();
    let full = limits
        .filter(|(name, hard)| amount(&quota["status"]["used"][name.as_str()]) >= amount(hard));
    let full: Vec<String> = full
        .map(|(name, hard)| format!("{name} ({})", plain(hard)))
        .collect();
    Ok((!full.is_empty()).then(|| {
        let cause = format!("ResourceQuota {} is used up: {}", quota.name(), join(full));
        Finding::about(Layer::Api, cause, Kind::ResourceQuota, quota)
            .with(format!("used: {}", quota.at("status.used")))
    }))
}
