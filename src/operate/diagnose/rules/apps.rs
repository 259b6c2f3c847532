//! The state of each app, from its diagnosis and the problems that affect it.

use std::collections::BTreeMap;

use sampan_types::app::{AppKind, project_of};
use serde_json::Value;

use super::grouping::{Grouping, key_of, maker};
use super::{answers, certificates, container, cronjob, harm, node, web_ports, workload};
use crate::apps::{App, AppState};
use crate::json::Json;
use crate::kind::{Kind, Subject, WORKLOADS};
use crate::problems::{Problem, ProblemList, Severity};
use crate::reader::Reader;
use crate::report::{Diagnosis, Layer};
use crate::web::{Answer, PortCheck};

/// The layers between a client and a Pod. A fault there takes an app down although its Pods are ready.
const FRONT: [Layer; 4] = [Layer::Service, Layer::Policy, Layer::Dns, Layer::Ingress];
/// A Compose service that runs as a Job counts as a server once it has run for this long.
const SERVER_SECONDS: i64 = 60;

pub(super) fn list(
    reader: &Reader<'_>,
    namespace: &str,
    diagnoses: &[Diagnosis],
    problems: &ProblemList,
    checks: &[PortCheck],
) -> Vec<App> {
    let grouping = Grouping { reader, namespace };
    let restarts = restarts(&grouping);
    let record = answers::record(reader);
    let mut apps = Vec::new();
    let failing = Vec::from_iter(diagnoses.iter().filter(|diagnosis| diagnosis.fails()));
    for kind in WORKLOADS {
        for object in reader.list_detail(kind, namespace) {
            if maker(kind, object).is_some() || (kind == Kind::Pod && harm::is_session(object)) {
                continue;
            }
            let subject = Subject::of(kind, object);
            let mut own = failing.iter().copied();
            let own = own.find(|diagnosis| diagnosis.subject.as_ref() == Some(&subject));
            let is_affected = |problem: &&Problem| problem.affects.contains(&subject);
            let worst = problems.problems.iter().find(is_affected);
            let mut in_progress = problems.in_progress.iter().filter(is_affected);

            let state = if is_stopped(kind, object) {
                AppState::Stopped
            } else {
                let is_cut_off = in_progress.any(|problem| node::is_down_key(&problem.key));
                state(works(reader, kind, object, own), worst, is_cut_off)
            };
            let mut answers = checks
                .iter()
                .filter(|check| check.port.workload == subject && check.answer != Answer::Unknown)
                .peekable();
            let answers = match answers.peek() {
                Some(_) => answers.any(|check| check.answer.shows_life()),
                None => record.answers(&key_of(&subject)),
            };
            apps.push(App {
                has_evidence: answers || has_health_check(kind, object),
                name: name_of(kind, object),
                state,
                problem: worst.map(|problem| problem.key.clone()),
                restarts: restarts.get(&key_of(&subject)).copied().unwrap_or(0),
                last_success: certificates::date(last_success(kind, object)),
                subject,
            });
        }
    }
    apps
}

/// The name of its project or release. Otherwise its own, but an operator names its Pods after the resource that the owner has written.
pub(super) fn name_of(kind: Kind, object: &Value) -> String {
    let app = sampan_types::app::App::of(object);
    match object.controller() {
        _ if app.kind != AppKind::Workload => crate::text::show(&app.name),
        Some(owner) if kind == Kind::Pod && owner["kind"] != "Node" => {
            crate::text::show(owner.text("name"))
        }
        _ => object.name().to_owned(),
    }
}

/// By the key of the app.
fn restarts(grouping: &Grouping<'_, '_>) -> BTreeMap<String, i64> {
    let mut all = BTreeMap::new();
    for pod in grouping.reader.list_detail(Kind::Pod, grouping.namespace) {
        let count = container::restarts(pod);
        if count > 0 {
            let app = grouping.owner(&Subject::of(Kind::Pod, pod));
            let sum = all.entry(key_of(&app)).or_insert(0);
            *sum = count.saturating_add(*sum);
        }
    }
    all
}

fn has_health_check(kind: Kind, object: &Value) -> bool {
    let pod = match kind {
        Kind::Pod => object,
        _ => object.at("spec.template"),
    };
    container::specs(pod).any(web_ports::has_health_check)
}

fn is_stopped(kind: Kind, object: &Value) -> bool {
    match kind {
        Kind::DaemonSet => object.at("status.desiredNumberScheduled") == 0,
        Kind::Pod => object.text("status.phase") == "Succeeded",
        _ => harm::is_stopped(object),
    }
}

fn last_success(kind: Kind, object: &Value) -> Option<i64> {
    match kind {
        Kind::CronJob => object.time("status.lastSuccessfulTime"),
        Kind::Job => object.time("status.completionTime"),
        _ => None,
    }
}

/// Whether there is evidence that the app does its work. `own` is its diagnosis, if that fails.
fn works(reader: &Reader<'_>, kind: Kind, object: &Value, own: Option<&Diagnosis>) -> bool {
    let is_broken = own.is_some_and(|diagnosis| {
        let listing = &diagnosis.finding.listing;
        listing.severity == Severity::Critical && (kind == Kind::Pod || listing.grace.is_none())
    });
    match kind {
        Kind::CronJob => !is_broken && cronjob::has_succeeded(object),
        Kind::Job => object.holds("Complete").is_some() || keeps_running(reader, object),
        Kind::Pod => !is_broken && object.is_ready(),
        _ if own.is_none() => true,
        _ => workload::has_working_pod(reader, kind, object),
    }
}

/// A Compose service without a restart policy may be a Job, and need not ever end.
fn keeps_running(reader: &Reader<'_>, job: &Value) -> bool {
    project_of(job).is_some()
        && job.int("status.failed") == 0
        && reader.age(job, "status.startTime") >= Some(SERVER_SECONDS)
        && workload::has_working_pod(reader, Kind::Job, job)
}

/// `is_cut_off` means that its node is away, though not for long enough to be a problem.
fn state(works: bool, worst: Option<&Problem>, is_cut_off: bool) -> AppState {
    let is_down = |problem: &Problem| {
        problem.severity == Severity::Critical && (!works || FRONT.contains(&problem.layer))
    };
    match worst {
        Some(problem) if is_down(problem) => AppState::Down,
        Some(_) if works => AppState::Degraded,
        None if works => AppState::Up,
        _ if is_cut_off => AppState::Down,
        _ => AppState::Starting,
    }
}
