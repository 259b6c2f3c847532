//! The one rule that every finding passes: its severity follows the harm that it does.
//!
//! | the finding is | if |
//! |---|---|
//! | a remark | the state is intended, or nothing uses the object |
//! | a warning | the app still serves, or the rule has found only a risk |
//! | critical | otherwise |
//!
//! What cannot be read counts as used, so that a missing fact silences nothing.

use serde_json::Value;

use super::{claim, container, exposure, logs, pod, service, workload};
use crate::json::{Json, has_labels};
use crate::kind::{Kind, Subject};
use crate::problems::Severity;
use crate::reader::{MissingFact, Reader};
use crate::report::Finding;

/// The exit codes after SIGHUP and SIGINT, which only a terminal sends.
const INTERRUPTED: [i64; 2] = [129, 130];

/// Sets the severity of a finding about `subject`, which is `None` for the cluster itself.
pub(super) fn judge<T>(reader: &Reader<'_>, subject: Option<&Subject>, finding: &mut Finding<T>) {
    let is_asked = subject.is_some_and(|subject| is_asked(reader, subject));
    let reader = &reader.detached();
    let is_idle = |subject| !is_used(reader, subject, finding, is_asked).unwrap_or(true);

    finding.is_remark = finding.listing.is_intended || subject.is_some_and(is_idle);
    if !finding.is_remark && still_serves(reader, &finding.path) {
        finding.listing.severity = Severity::Warning;
    }
}

/// Whether the user has named the object, or for a Service the app of its name.
fn is_asked(reader: &Reader<'_>, subject: &Subject) -> bool {
    match reader.subject {
        Some(named) => named == subject,
        None => subject.kind == Kind::Service && reader.facts.asked.as_ref() == Some(&subject.name),
    }
}

/// The first finding that is no remark, among those about the objects of a namespace or a release.
pub(super) fn first_harmful(
    reader: &Reader<'_>,
    mut findings: impl Iterator<Item = Finding>,
) -> Option<Finding> {
    findings.find_map(|mut finding| {
        let subject = finding.path.first().cloned();
        judge(reader, subject.as_ref(), &mut finding);
        (!finding.is_remark).then_some(finding)
    })
}

fn object_of<'a>(reader: &Reader<'a>, subject: &Subject) -> Result<&'a Value, MissingFact> {
    let found = reader.get(subject.kind, &subject.namespace, &subject.name)?;
    found.ok_or(MissingFact)
}

/// Whether an app, its data or the cluster depends on the object. `is_asked` means that the user has named it.
fn is_used<T>(
    reader: &Reader<'_>,
    subject: &Subject,
    finding: &Finding<T>,
    is_asked: bool,
) -> Result<bool, MissingFact> {
    let object = || object_of(reader, subject);
    Ok(match subject.kind {
        Kind::Deployment | Kind::StatefulSet | Kind::CronJob => !is_stopped(object()?),
        Kind::Job => {
            let job = object()?;
            !is_stopped(job) && (is_asked || !has_stopped_cron_job(reader, job)?)
        }
        Kind::Pod => !is_session(object()?),
        // A cause behind the Service lies in an app, which is used.
        Kind::Service => finding.path.len() > 1 || has_clients(reader, object()?, is_asked)?,
        Kind::PersistentVolumeClaim => is_asked || claim::is_used(reader, object()?)?,
        Kind::HorizontalPodAutoscaler => is_asked || has_target(reader, object()?)?,
        _ => true,
    })
}

/// Whether the owner has scaled a workload to zero, or suspended it.
pub(super) fn is_stopped(workload: &Value) -> bool {
    workload.at("spec.replicas") == 0 || workload.at("spec.suspend") == true
}

fn has_stopped_cron_job(reader: &Reader<'_>, job: &Value) -> Result<bool, MissingFact> {
    let Some(owner) = job.controller().filter(|owner| owner["kind"] == "CronJob") else {
        return Ok(false);
    };
    let cron = reader.get(Kind::CronJob, job.namespace(), owner.text("name"))?;
    Ok(cron.is_some_and(is_stopped))
}

/// Whether a user has started the Pod from a terminal, as `kubectl run -it` and `kubectl debug` do.
pub(super) fn is_session(pod: &Value) -> bool {
    let mut containers = pod.list("spec.containers").iter();
    let is_interrupted =
        |status: &Value| INTERRUPTED.contains(&status.int("state.terminated.exitCode"));
    pod.controller().is_none()
        && pod.text("spec.restartPolicy") != "Always"
        && (containers.any(|container| container["stdin"] == true)
            || container::statuses(pod).any(is_interrupted))
}

fn has_target(reader: &Reader<'_>, autoscaler: &Value) -> Result<bool, MissingFact> {
    let target = super::scaling::target(reader, autoscaler)?;
    Ok(!matches!(target, Some((_, None))))
}

/// Whether anything shows that a Service is meant to get connections. Charts make many for features that are off.
fn has_clients(reader: &Reader<'_>, object: &Value, is_asked: bool) -> Result<bool, MissingFact> {
    let is_exposed = ["LoadBalancer", "NodePort"].contains(&object.text("spec.type"))
        || !object.list("spec.externalIPs").is_empty();
    if is_exposed || is_way_to_app(reader, object, is_asked)? {
        return Ok(true);
    }

    let all = reader.list(Kind::Pod, "")?.iter();
    let mut running = all.filter(|pod| pod.has("spec.nodeName") && !pod::is_finished(pod));
    if service::is_built_in(object) {
        return Ok(running.next().is_some());
    }
    let mut clients = running.filter(|pod| !service::selects_pod(object, pod));
    Ok(clients.any(|pod| logs::names_service(pod, object)) || exposure::is_routed(reader, object))
}

/// Whether a Service misses the app that it is named after, or the user who names it may want to reach one.
fn is_way_to_app(reader: &Reader<'_>, object: &Value, is_asked: bool) -> Result<bool, MissingFact> {
    if !service::has_selector(object) {
        return Ok(is_asked && object.text("spec.clusterIP") != "None");
    }
    let services = reader.list(Kind::Service, object.namespace())?;
    let all = reader.list(Kind::Pod, object.namespace())?.iter();
    let pods = Vec::from_iter(all.filter(|pod| !pod::is_finished(pod)));
    if pods.iter().any(|pod| service::selects_pod(object, pod)) {
        return Ok(is_asked);
    }

    let is_selected = |pod: &Value| {
        let mut selectors = services.iter().filter(|other| service::has_selector(other));
        selectors.any(|other| has_labels(other.at("spec.selector"), pod.at("metadata.labels")))
    };
    let is_namesake = |pod: &Value| {
        let rest = pod.name().strip_prefix(object.name());
        rest.is_some_and(|rest| rest.is_empty() || rest.starts_with('-'))
    };
    Ok(pods
        .iter()
        .any(|pod| !is_selected(pod) && (is_asked || is_namesake(pod))))
}

/// Whether the cause lies in a Deployment that has another Pod at work. The Pods of other kinds are not interchangeable.
fn still_serves(reader: &Reader<'_>, path: &[Subject]) -> bool {
    let Some(index) = path.iter().rposition(|step| step.kind == Kind::Deployment) else {
        return false;
    };
    let is_in_pods = path
        .get(index + 1)
        .is_none_or(|next| next.kind == Kind::Pod);
    is_in_pods
        && object_of(reader, &path[index])
            .is_ok_and(|object| workload::has_working_pod(reader, Kind::Deployment, object))
}
