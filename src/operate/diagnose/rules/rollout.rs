//! A rolling update that is held up by its own old Pod.

use sampan_reasons::scheduling::{Rejection, Unschedulable};
use serde_json::Value;

use super::{affinity, kubectl, logs, pod, scheduling, service};
use crate::foreign::Sign;
use crate::json::Json;
use crate::kind::Kind;
use crate::reader::Reader;
use crate::report::Finding;
use crate::text::{Text, pod_title, text};

/// Whether no old Pod is stopped before a new one is ready. A percentage rounds down.
fn surges_first(deployment: &Value) -> bool {
    let limit = deployment.at("spec.strategy.rollingUpdate.maxUnavailable");
    let percent = limit
        .as_str()
        .and_then(|text| text.trim_end_matches('%').parse::<i64>().ok());
    let by_percent = percent
        .unwrap_or(25)
        .saturating_mul(deployment.int("spec.replicas"))
        / 100;
    deployment.text("spec.strategy.type") != "Recreate"
        && deployment.at("spec.strategy.rollingUpdate.maxSurge") != 0
        && limit.as_i64().unwrap_or(by_percent) == 0
}

fn shared_claim<'v>(new: &'v Value, old: &Value) -> Option<&'v str> {
    const CLAIM: &str = "persistentVolumeClaim.claimName";
    let mut names = new.list("spec.volumes").iter().map(|one| one.text(CLAIM));
    names.find(|name| {
        !name.is_empty()
            && old
                .list("spec.volumes")
                .iter()
                .any(|one| one.text(CLAIM) == *name)
    })
}

/// What the new Pod lacks and the old one has.
fn held(reader: &Reader<'_>, new: &Value, old: &Value, finding: &Finding) -> Option<String> {
    let claim = shared_claim(new, old);
    let Some(refusal) = scheduling::refusal(new) else {
        let claim = claim?;
        let is_locked = finding
            .evidence
            .iter()
            .any(|line| logs::sign(&line.words()) == Some(Sign::Locked));
        let is_attached = pod::is_pending(new)
            && new.at("spec.nodeName") != old.at("spec.nodeName")
            && reader.event(new, &["FailedAttachVolume"]).is_some();
        return (is_locked || is_attached).then(|| format!("the claim {claim}"));
    };
    let rejections = Unschedulable::parse(refusal.text("message")).rejections;
    let found = rejections.iter().find_map(|rejection| match *rejection {
        Rejection::HostPort => {
            let mut ports =
                service::declared_ports(new).filter_map(|port| port["hostPort"].as_i64());
            let port = ports
                .find(|port| service::declared_ports(old).any(|one| one["hostPort"] == *port))?;
            Some(format!("hostPort {port}"))
        }
        Rejection::VolumeInUse => claim.map(|claim| format!("the claim {claim}")),
        // A Pod that asks for more than the old one may not fit in its place either.
        Rejection::Insufficient(resource) => {
            let (wanted, freed) = (
                scheduling::request(new, resource)?,
                scheduling::request(old, resource)?,
            );
            (wanted <= freed).then(|| format!("the {resource} that it needs"))
        }
        _ => None,
    });
    found.or_else(|| {
        affinity::repel(reader, new, old).then(|| "its node, by anti-affinity".to_owned())
    })
}

fn recreate(deployment: &Value, what: &Text, mut finding: Finding) -> Finding {
    finding.listing.grace = None;
    finding.cause = text!(
        "The rolling update of Deployment {} is deadlocked: {}, and is stopped only once the new Pod is ready; use the strategy Recreate, or maxUnavailable: 1. {}",
        deployment.name(),
        what,
        finding.cause
    );
    finding.next = kubectl("patch", Kind::Deployment, deployment)
        .with(r#"-p '{"spec":{"strategy":{"type":"Recreate","rollingUpdate":null}}}'"#);
    finding
}

/// Refines a finding about one of a Deployment's Pods, which come oldest first.
pub(super) fn deadlock(
    reader: &Reader<'_>,
    deployment: &Value,
    pods: &[&Value],
    finding: Finding,
) -> Finding {
    let name = finding.path.first().map_or("", |one| one.name.as_str());
    let position = pods
        .iter()
        .position(|one| one.name() == name && !one.is_ready());
    let Some(index) = position.filter(|_| surges_first(deployment)) else {
        return finding;
    };
    let new = pods[index];
    let mut older = pods[..index]
        .iter()
        .filter(|old| old.is_ready() && !old.is_deleting() && old.controller() != new.controller());
    let what = older.find_map(|old| {
        Some(text!(
            "its old {} holds {}",
            pod_title(old.name()),
            held(reader, new, old, &finding)?
        ))
    });
    match what {
        Some(what) => recreate(deployment, &what, finding),
        None => finding,
    }
}

/// Refines a finding about one of a StatefulSet's Pods. The controller waits for a broken Pod instead of replacing it,
/// even after the template has been corrected.
pub(super) fn outdated_pod(set: &Value, pods: &[&Value], mut finding: Finding) -> Finding {
    let name = finding.path.first().map_or("", |one| one.name.as_str());
    let is_outdated = |one: &&&Value| {
        let revision = one.text("metadata.labels.controller-revision-hash");
        one.name() == name
            && !one.is_ready()
            && !one.is_deleting()
            && revision != set.text("status.updateRevision")
    };
    if let Some(pod) = pods.iter().find(is_outdated) {
        finding.cause = text!(
            "{} still has an older template of StatefulSet {}, which does not replace a Pod that is not ready: delete the Pod to apply the current one. {}",
            pod_title(name),
            set.name(),
            finding.cause
        );
        finding.next = kubectl("delete", Kind::Pod, pod);
    }
    finding
}
