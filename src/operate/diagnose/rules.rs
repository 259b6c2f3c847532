//! One small rule per cause, in one table per kind. Within a table, causes come before their symptoms.

mod affinity;
pub(crate) mod answers;
mod apps;
mod backup;
mod behind;
mod certificates;
pub(crate) mod claim;
pub(crate) mod cluster;
mod container;
mod copies;
mod cronjob;
mod crun;
mod dns;
mod entry_points;
mod environment;
mod exposure;
mod flux;
mod gateway;
mod generic;
mod grouping;
mod harm;
mod helm;
mod host_data;
mod ingress;
mod listening;
mod load_balancer;
mod logs;
mod lost_digest;
mod lost_writes;
mod maintenance;
mod manifests;
mod mounts;
mod namespace;
pub(crate) mod node;
mod outlook;
pub(crate) mod overview_objects;
mod pod;
mod policy;
mod rbac;
mod replication;
pub(crate) mod requests;
mod rollout;
mod routes;
mod scaling;
mod scheduling;
pub(crate) mod service;
mod source_ranges;
mod spare_ports;
mod suspects;
mod traffic;
mod units;
mod update;
mod url;
mod volume;
pub(crate) mod web_ports;
mod workload;

use sampan_message::{Command, command};
use sampan_types::keys;
use serde_json::Value;

pub(crate) use self::grouping::key_of;
use crate::facts::{Facts, Failure, Query};
use crate::json::{Json, join, plain};
use crate::kind::{FluxKind, Kind, SUBJECTS, Subject};
use crate::problems::{ProblemList, Severity};
use crate::reader::{Need, Outcome, Pending, Reader, Rule};
use crate::report::{Diagnosis, Finding, Layer, Overview, QUICK_SECONDS};
use crate::text::{Text, text, title};
use crate::url::Url;

fn rules_of(kind: Kind) -> &'static [Rule] {
    match kind {
        Kind::Node => node::RULES,
        Kind::PersistentVolumeClaim => claim::RULES,
        Kind::Deployment => workload::DEPLOYMENT,
        Kind::StatefulSet => workload::STATEFUL_SET,
        Kind::DaemonSet => workload::DAEMON_SET,
        Kind::Job => workload::JOB,
        Kind::Pod => pod::RULES,
        Kind::Service => service::RULES,
        Kind::Ingress => ingress::RULES,
        Kind::Gateway => gateway::GATEWAY,
        Kind::HTTPRoute | Kind::GRPCRoute | Kind::TLSRoute => gateway::ROUTE,
        Kind::IngressRoute => ingress::INGRESS_ROUTE,
        Kind::CronJob => cronjob::RULES,
        Kind::HelmChart => helm::RULES,
        Kind::Flux(FluxKind::Kustomization) => flux::KUSTOMIZATION,
        Kind::Flux(FluxKind::HelmRelease) => flux::HELM_RELEASE,
        Kind::Namespace => namespace::NAMESPACE,
        Kind::APIService => namespace::API_SERVICE,
        Kind::PersistentVolume => volume::RULES,
        Kind::HorizontalPodAutoscaler => scaling::AUTOSCALER,
        Kind::PodDisruptionBudget => scaling::BUDGET,
        Kind::ResourceQuota => scaling::QUOTA,
        Kind::MutatingWebhookConfiguration | Kind::ValidatingWebhookConfiguration => {
            cluster::WEBHOOKS
        }
        _ => &[],
    }
}

fn examine(reader: &Reader<'_>, kind: Kind, object: &Value) -> Option<Finding> {
    // Its port is a placeholder, and the headless Service beside it has the same Pods.
    if kind == Kind::Service && object.annotation(keys::DOCKER_ALL_PORTS) == Some("true") {
        return None;
    }
    match rules_of(kind) {
        [] => generic::explain(reader, kind, object)
            .ok()?
            .map(|mut finding| {
                finding.path.insert(0, Subject::of(kind, object));
                finding
            }),
        rules => reader.follow(kind, rules, object),
    }
}

pub(crate) fn diagnose_url(facts: &Facts, pending: &Pending, url: &Url) -> Diagnosis {
    let mut reader = Reader::new(facts, pending, "");
    reader.url = Some(url);
    let finding = reader
        .apply(cluster::SERVING, &Value::Null)
        .or_else(|| url::explain(&reader, url).ok()?);
    reader.conclude(None, finding, format!("{url} is healthy"))
}

pub(crate) fn undiscoverable(server: &str, failure: &Failure) -> Diagnosis {
    let facts = Facts {
        server: server.to_owned(),
        ..Facts::default()
    };
    let pending = Pending::default();
    let reader = Reader::new(&facts, &pending, "");
    let finding = cluster::unreadable(&reader, &Query::Discovery("/apis".to_owned()), failure);
    let finding = finding.with(format!("GET /apis: {failure}"));
    Diagnosis::new(None, finding, Vec::new())
}

pub(crate) fn diagnose(facts: &Facts, pending: &Pending, subject: &Subject) -> Diagnosis {
    let mut reader = Reader::new(facts, pending, &subject.namespace);
    reader.subject = Some(subject);
    let finding = reader.apply(cluster::SERVING, &Value::Null).or_else(|| {
        let Subject {
            kind,
            namespace,
            name,
        } = subject;
        match reader.get(*kind, namespace, name).ok()? {
            Some(object) => examine(&reader, *kind, object),
            None => {
                let finding = absent_namespace(&reader, namespace)
                    .unwrap_or_else(|| absent(&reader, subject));
                Some(match kind {
                    Kind::PersistentVolumeClaim => {
                        copies::for_missing_claim(&reader, namespace, name, finding)
                    }
                    _ => finding,
                })
            }
        }
    });
    if finding.is_none()
        && let Some(finding) = answers::of_workload(&reader, subject)
    {
        // Its severity is settled: that the Pods are ready does not show that they serve.
        return reader.conclude(Some(subject.clone()), Some(finding), String::new());
    }
    conclude(reader, subject.clone(), finding)
}

fn conclude(reader: Reader<'_>, subject: Subject, mut finding: Option<Finding>) -> Diagnosis {
    // Without a path it is about the API, or says that the object does not exist.
    if let Some(finding) = finding.as_mut().filter(|finding| !finding.path.is_empty()) {
        harm::judge(&reader, Some(&subject), finding);
    }
    let healthy = format!("{} {} is healthy", subject.kind, subject.name);
    reader.conclude(Some(subject), finding, healthy)
}

fn absent(reader: &Reader<'_>, subject: &Subject) -> Finding {
    let location = match subject.namespace.as_str() {
        "" => String::new(),
        namespace => format!(" in namespace {namespace}"),
    };
    let others = subject
        .kind
        .resource()
        .is_namespaced
        .then(|| reader.namespaces_with(subject.kind, &subject.name));
    let hint = others
        .filter(|all| !all.is_empty())
        .map(|all| format!("; try -n {}", join(all)));
    let cause = format!(
        "{} {} does not exist{location}{}",
        subject.kind,
        subject.name,
        hint.unwrap_or_default()
    );
    let next = command!("kubectl get {} -A", subject.kind.resource().plural);
    Finding::new(Layer::Api, cause, next).with("the API server responded with 404 Not Found")
}

/// Lists in a namespace that does not exist succeed. A user who may not read Namespaces has a role in this one, so that is no gap.
fn absent_namespace(reader: &Reader<'_>, namespace: &str) -> Option<Finding> {
    if namespace.is_empty() {
        return None;
    }
    let query = Query::Get(Kind::Namespace, String::new(), namespace.to_owned());
    let failure = reader.fact(&query, Need::Detail).ok()?.as_ref().err()?;
    match failure.code() {
        Some(404) => {
            let mut finding = absent(reader, &Subject::named(Kind::Namespace, "", namespace));
            finding.next = command!("kubectl get namespaces");
            return Some(finding);
        }
        Some(403) => {}
        _ => _ = reader.record_gap(query, Need::Detail, failure),
    }
    None
}

pub(crate) fn overview(facts: &Facts, pending: &Pending, namespace: &str) -> Overview {
    let reader = Reader::new(facts, pending, namespace);
    let mut diagnoses = Vec::new();
    let outage = reader
        .apply(cluster::SERVING, &Value::Null)
        .or_else(|| absent_namespace(&reader, namespace));
    if outage.is_none() {
        for rule in cluster::COMPONENTS {
            if let Some(mut finding) = reader.apply(&[*rule], &Value::Null) {
                harm::judge(&reader, None, &mut finding);
                diagnoses.push(Diagnosis::new(None, finding, Vec::new()));
            }
        }
        diagnoses.extend(overview_objects::diagnose_all(&reader, namespace));
    }
    let unchecked = reader.omitted();
    let remarks = diagnoses.iter().filter(|one| one.finding.is_remark).count();
    let summary = match remarks {
        0 => "Everything is healthy".to_owned(),
        _ => format!(
            "All objects in use are healthy; {remarks} of {} are idle or as intended",
            diagnoses.len()
        ),
    };
    let mut healthy = reader.conclude(None, outage, summary);
    if !healthy.is_healthy() {
        let key = healthy.finding.layer.to_string();
        healthy.finding.listing.key = Some(key);
        diagnoses.insert(0, healthy.clone());
    }

    // What this reader cannot see leaves the verdict on the objects as it is.
    let reader = Reader::new(facts, pending, namespace);
    let mut forecasts = match healthy.is_healthy() {
        true => outlook::forecasts(&reader, namespace, &diagnoses),
        false => Vec::new(),
    };
    forecasts.retain_mut(|forecast| {
        harm::judge(&reader, forecast.subject.as_ref(), &mut forecast.finding);
        forecast.fails()
    });
    // Only the result of the last evaluation is used, and the list is a large part of each.
    let mut group = |diagnoses: &mut [Diagnosis]| {
        if reader.is_waiting() {
            return ProblemList::default();
        }
        let failing = diagnoses.iter_mut().filter(|diagnosis| diagnosis.fails());
        grouping::list(&reader, namespace, failing.chain(&mut forecasts))
    };
    let mut list = group(&mut diagnoses);

    let mut checks = Vec::new();
    if healthy.is_healthy() {
        // The port of an app with a known fault has nothing to add.
        let is_broken = |workload: &Subject| {
            let mut all = list.problems.iter().chain(&list.in_progress);
            all.any(|problem| {
                problem.severity == Severity::Critical && problem.affects.contains(workload)
            })
        };
        checks = answers::request(&reader, namespace, is_broken);
        let findings = answers::findings(&reader, namespace, &checks, is_broken);
        if !findings.is_empty() {
            diagnoses.extend(
                findings.into_iter().map(|finding| {
                    Diagnosis::new(finding.path.first().cloned(), finding, Vec::new())
                }),
            );
            list = group(&mut diagnoses);
        }
    }
    let is_unread = |one: &Diagnosis| one.finding.listing.key.as_deref() == Some("api");
    list.is_complete = healthy.is_healthy()
        && !diagnoses.iter().any(is_unread)
        && cluster::require_members(&reader).is_ok();
    list.examined_nodes = diagnoses
        .iter()
        .filter(|diagnosis| !is_unread(diagnosis))
        .filter_map(|diagnosis| diagnosis.subject.as_ref())
        .filter(|subject| subject.kind == Kind::Node)
        .map(|subject| subject.name.clone())
        .collect();
    list.unchecked = unchecked;
    if list.is_complete && namespace.is_empty() {
        let pods = reader.list_detail(Kind::Pod, namespace).iter();
        let unfinished = pods.filter(|pod| !pod::is_finished(pod)).count();
        list.unchecked
            .extend(crate::periodic::unchecked(unfinished));
    }
    if list.is_complete && !reader.is_waiting() {
        list.apps = apps::list(&reader, namespace, &diagnoses, &list, &checks);
    }

    if let Some(first) = list.problems.first().filter(|_| healthy.is_healthy()) {
        healthy.finding.cause = format!(
            "Nothing is broken, but there is a warning: {}",
            first.detail
        );
        healthy.finding.next.clone_from(&first.next);
    }
    let is_critical = |one: &Diagnosis| one.finding.listing.severity == Severity::Critical;
    if !diagnoses.iter().any(Diagnosis::fails) {
        diagnoses.extend(forecasts.into_iter().filter(is_critical));
    }
    diagnoses.sort_by_key(|diagnosis| !diagnosis.fails());
    Overview {
        diagnoses,
        healthy,
        list,
        checks,
    }
}

/// What an overview diagnoses. A released volume, a strict budget or a full quota may be intended, so none is listed.
fn objects_in<'a>(reader: &Reader<'a>, namespace: &str) -> Vec<(Kind, &'a Value)> {
    let mut all = Vec::new();
    for (kind, _) in SUBJECTS {
        let scope = kind.scope(namespace);
        let is_optional = match kind {
            Kind::PodDisruptionBudget
            | Kind::ResourceQuota
            | Kind::MutatingWebhookConfiguration
            | Kind::ValidatingWebhookConfiguration => continue,
            Kind::APIService | Kind::PersistentVolume if !namespace.is_empty() => continue,
            Kind::APIService
            | Kind::Namespace
            | Kind::PersistentVolume
            | Kind::IngressRoute
            | Kind::HelmChart
            | Kind::Flux(_)
            | Kind::CronJob
            | Kind::HorizontalPodAutoscaler => true,
            _ => kind.is_of_gateway_api(),
        };
        if is_optional && !is_listable(reader, kind, scope) {
            continue;
        }
        let is_listed = |one: &&Value| match kind {
            Kind::Pod => !is_covered(reader, one),
            Kind::Job => !is_superseded(reader, one),
            Kind::Namespace => one.is_deleting() && ["", one.name()].contains(&namespace),
            Kind::APIService => one.holds("Available").is_none(),
            Kind::PersistentVolume => one.text("status.phase") == "Failed",
            _ => true,
        };
        let objects = reader.list(kind, scope).unwrap_or_default().iter();
        all.extend(objects.filter(is_listed).map(|object| (kind, object)));
    }
    all
}

/// Most clusters lack these CRDs, and the built-in roles do not cover them. Neither is a gap in an overview.
fn is_listable(reader: &Reader<'_>, kind: Kind, namespace: &str) -> bool {
    let fact = reader.fact(&Query::List(kind, namespace.to_owned()), Need::Required);
    !matches!(fact, Ok(Err(failure)) if matches!(failure.code(), Some(403 | 404)))
}

/// Whether the diagnosis of a workload includes this Pod. One that is stuck in deletion has been replaced there.
fn is_covered(reader: &Reader<'_>, pod: &Value) -> bool {
    const STUCK_SECONDS: i64 = 30;
    if reader.age(pod, "metadata.deletionTimestamp") > Some(STUCK_SECONDS) {
        return false;
    }
    match pod.controller().map(|owner| owner.text("kind")) {
        Some("ReplicaSet") => pod.has("metadata.labels.pod-template-hash"),
        Some("StatefulSet" | "DaemonSet" | "Job") => true,
        _ => false,
    }
}

/// A CronJob retains a failed Job as history after a later one has succeeded.
fn is_superseded(reader: &Reader<'_>, job: &Value) -> bool {
    let (Some(owner), Some(_)) = (job.controller(), job.holds("Failed")) else {
        return false;
    };
    let mut crons = reader.list_detail(Kind::CronJob, job.namespace()).iter();
    if crons.any(|cron| generic::is_owned_by(job, cron) && cronjob::has_succeeded_since(cron, job))
    {
        return true;
    }
    let mut siblings = reader.list_detail(Kind::Job, job.namespace()).iter();
    siblings.any(|other| {
        other.controller() == Some(owner)
            && other.holds("Complete").is_some()
            && other.text("metadata.creationTimestamp") > job.text("metadata.creationTimestamp")
    })
}

/// `kubectl VERB KIND/NAME -n NAMESPACE`.
fn kubectl(verb: &'static str, kind: Kind, object: &Value) -> Command {
    Subject::of(kind, object).named_in(command!("kubectl").with(verb))
}

impl Finding {
    /// A finding whose next command describes the object.
    fn about(layer: Layer, cause: impl Into<Text>, kind: Kind, object: &Value) -> Self {
        Self::new(layer, cause, kubectl("describe", kind, object))
    }
}

/// An object that is deleted, and still there because of its finalizers.
fn finalizers(kind: Kind, object: &Value) -> Outcome {
    let finalizers = object.list("metadata.finalizers");
    if !object.is_deleting() || finalizers.is_empty() {
        return Ok(None);
    }
    let cause = text!(
        "{} is deleted, but the controller of its finalizer {} has not released it",
        title(kind, object.name()),
        join(finalizers.iter().map(plain))
    );
    let finding = Finding::about(Layer::Controller, cause, kind, object);
    let since = object.text("metadata.deletionTimestamp");
    let finding = finding.grace(QUICK_SECONDS);
    Ok(Some(finding.with(format!("deletionTimestamp: {since}"))))
}
