//! Ready Pods whose web ports do not answer: by a request if the user has named the app, and else by the periodic check.

use serde_json::Value;

use super::{apps, container, service, web_ports};
use crate::facts::Query;
use crate::json::Json;
use crate::kind::{Kind, Subject};
use crate::reader::{Need, Reader};
use crate::report::{Finding, Layer, QUICK_SECONDS};
use crate::text::{pod_title, text};
use crate::web::record::{CONFIG_MAP, NAMESPACE, Record};
use crate::web::{Answer, PortCheck, Verdict, WebPort};

/// Empty before the first answer, and for a user who may not read it.
pub(super) fn record(reader: &Reader<'_>) -> Record {
    let query = Query::Get(Kind::ConfigMap, NAMESPACE.to_owned(), CONFIG_MAP.to_owned());
    match reader.fact(&query, Need::Detail) {
        Ok(Ok(map)) => Record::from_data(&map["data"]),
        _ => Record::default(),
    }
}

/// Sends one request to each web port of the app that the user has named, except to workloads that `is_broken` accepts.
pub(crate) fn request(
    reader: &Reader<'_>,
    namespace: &str,
    is_broken: impl Fn(&Subject) -> bool,
) -> Vec<PortCheck> {
    let Some(name) = reader.facts.asked.as_deref() else {
        return Vec::new();
    };
    let record = record(reader);
    let ports = web_ports::list(reader, namespace, |subject, object| {
        (subject.name == name || apps::name_of(subject.kind, object) == name) && !is_broken(subject)
    });
    // An object that is still to come may rule a request out.
    if reader.is_waiting() {
        return Vec::new();
    }

    let answers = Vec::from_iter(ports.iter().map(|port| answers_of(reader, port)));
    let answered = || {
        let all = ports.iter().zip(&answers);
        all.filter_map(|(port, answers)| Some((port, answers.as_deref()?)))
    };
    let checks = answered().filter_map(|(port, own)| {
        let mut siblings = answered()
            .filter(|(other, _)| other.workload == port.workload && other.number != port.number);
        let pod = reader.find(Kind::Pod, &port.workload.namespace, port.pods.first()?)?;
        let context = Context {
            has_answered: record.ports.contains_key(&port.key()),
            has_working_replica: own.iter().skip(1).any(|answer| answer.shows_life()),
            has_working_port: siblings
                .any(|(_, answers)| answers.iter().any(|answer| answer.shows_life())),
            has_other_ports: service::declared_ports(pod)
                .any(|other| other["containerPort"] != port.number),
        };
        let answer = *own.first()?;
        Some(PortCheck {
            port: port.clone(),
            answer,
            verdict: judge(port, answer, &context),
        })
    });
    checks.collect()
}

/// The answers of its Pods, up to the first that is no failure. `None` while one is awaited.
fn answers_of(reader: &Reader<'_>, port: &WebPort) -> Option<Vec<Answer>> {
    let mut answers = Vec::new();
    for pod in &port.pods {
        let send = |is_tls| {
            let fact = reader.fact(&port.query(pod, is_tls), Need::Detail);
            fact.ok().map(Answer::of)
        };
        let mut answer = send(port.is_tls)?;
        if answer.may_want_tls()
            && let secure @ Answer::Status(_) = send(true)?
        {
            answer = secure;
        }
        answers.push(answer);
        if !answer.is_failure() {
            break;
        }
    }
    Some(answers)
}

/// What else is known about a port and its workload.
struct Context {
    /// The periodic check has seen it work.
    has_answered: bool,
    has_working_replica: bool,
    /// Another web port answers.
    has_working_port: bool,
    /// The Pod declares other ports, of any kind.
    has_other_ports: bool,
}

fn judge(port: &WebPort, answer: Answer, context: &Context) -> Verdict {
    if answer.shows_life() {
        return Verdict::Works;
    }
    // A server may close the connection for any host but that of its route.
    let may_want_host = answer == Answer::Closed && port.is_routed && !context.has_answered;
    if !answer.is_failure() || may_want_host {
        return Verdict::Unclear;
    }

    // Charts declare ports for features that are off.
    let is_expected = port.is_routed || context.has_answered || context.has_working_replica;
    let is_spare = context.has_working_port
        || (port.published.is_none() && (port.has_health_check || context.has_other_ports));
    if matches!(answer, Answer::Refused | Answer::Closed) && !is_expected && is_spare {
        Verdict::Unused
    } else if context.has_working_replica || context.has_working_port {
        Verdict::Degraded
    } else {
        Verdict::Down
    }
}

/// A finding for each port that fails. `checks` are newer than the record, and take its place.
pub(super) fn findings(
    reader: &Reader<'_>,
    namespace: &str,
    checks: &[PortCheck],
    is_broken: impl Fn(&Subject) -> bool,
) -> Vec<Finding> {
    let failing = checks.iter().filter(|check| check.fails());
    let mut findings = Vec::from_iter(failing.filter_map(|check| {
        let mut finding = finding(reader, check)?.with(format!("just now: {check}"));
        if check.answer == Answer::Refused {
            finding = finding.grace(QUICK_SECONDS);
        }
        Some(finding)
    }));

    let record = record(reader);
    if record.ports.values().all(|port| port.outage.is_none()) {
        return findings;
    }
    for port in web_ports::list(reader, namespace, |subject, _| !is_broken(subject)) {
        let is_checked = |check: &PortCheck| check.port == port && check.answer != Answer::Unknown;
        let outage = record.ports.get(&port.key());
        let outage = outage.and_then(|known| known.outage.as_ref());
        let Some(outage) = outage.filter(|outage| outage.run == port.run) else {
            continue;
        };
        if port.has_health_check || checks.iter().any(is_checked) {
            continue;
        }
        let check = PortCheck {
            verdict: if record.answers(&port.workload_key()) {
                Verdict::Degraded
            } else {
                Verdict::Down
            },
            answer: outage.answer,
            port,
        };
        findings.extend(finding(reader, &check).map(|finding| {
            let evidence = "it has answered before, and the periodic check now keeps failing";
            finding.since(Some(outage.since)).with(evidence)
        }));
    }
    findings
}

/// The finding about a workload that the user has named, if its objects are in order.
pub(super) fn of_workload(reader: &Reader<'_>, subject: &Subject) -> Option<Finding> {
    if ![Kind::Deployment, Kind::StatefulSet, Kind::DaemonSet].contains(&subject.kind) {
        return None;
    }
    let (aside, namespace) = (reader.detached(), &subject.namespace);
    let is_other = |workload: &Subject| workload != subject;
    let checks = request(&aside, namespace, is_other);
    for check in &checks {
        reader.note(check.to_string());
    }
    findings(&aside, namespace, &checks, is_other)
        .into_iter()
        .next()
}

/// Its path begins with the workload.
fn finding(reader: &Reader<'_>, check: &PortCheck) -> Option<Finding> {
    let PortCheck { port, answer, .. } = check;
    let pod: &Value = reader.find(Kind::Pod, &port.workload.namespace, port.pods.first()?)?;
    let cause = text!(
        "Port {} of {} {answer}, although its container runs",
        port.title(),
        pod_title(pod.name())
    );
    let finding = Finding::about(Layer::Service, cause, Kind::Pod, pod);
    let mut finding = container::with_log(reader, pod, port.number, finding);
    if check.verdict == Verdict::Degraded {
        finding = finding.warning();
    }

    finding.path.insert(0, Subject::of(Kind::Pod, pod));
    if port.workload.kind != Kind::Pod {
        finding.path.insert(0, port.workload.clone());
    }
    Some(finding)
}
