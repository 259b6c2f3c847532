//! The cluster's list of problems, as `sampan status` and `sampan check` show it below the findings of this machine.

use std::fmt::Display;
use std::io::IsTerminal as _;
use std::time::Duration;

use sampan_check::Report;
use sampan_client::HttpsTransport;
use sampan_config::Settings;
use sampan_diagnose::problems::{Problem, ProblemList, Severity, check_key};
use sampan_diagnose::{Layer, LocalNode, Source};
use sampan_message::{Untrusted, command};
use sampan_reasons::status::PROBLEMS_LINE;
use serde_json::{Value, json};

use crate::status::{ClientConfig, brief};

const REQUEST_TIMEOUT: Duration = Duration::from_secs(3);
const TIMEOUT: Duration = Duration::from_secs(20);
const NOTICE_DELAY: Duration = Duration::from_secs(2);
const MAX_AFFECTED: usize = 10;

/// The same list as that of `sampan why`, or why this machine cannot get it.
pub(crate) async fn fetch(settings: &Settings) -> Result<ProblemList, String> {
    let elsewhere = "only a server can list them; run `sudo sampan why` there";
    if sampan_check::stopped(settings).is_some() {
        return Err("sampan does not run".to_owned());
    }
    if settings.is_trial {
        return Err("nothing runs in a trial restore".to_owned());
    }
    let config = ClientConfig::of(settings).ok();
    let config = config.filter(|config| !config.is_agent() && !settings.witness);
    let transport = config.ok_or(elsewhere)?.transport("sampan-status");
    let transport = transport.map_err(|error| format!("{error:#}"))?;
    let local = LocalNode {
        name: sampan_data_dir::stored_node_name(settings),
        data_dir: settings.data_dir.clone(),
        is_server: true,
    };
    fetch_over(transport, &settings.local_url(), Some(local)).await
}

/// Like [`fetch`], from the API server at `url`.
pub(crate) async fn fetch_over(
    transport: HttpsTransport,
    url: &str,
    local: Option<LocalNode>,
) -> Result<ProblemList, String> {
    let source = Source::over(transport, url, local, REQUEST_TIMEOUT);
    let mut list = std::pin::pin!(source.problems());
    if let Ok(list) = tokio::time::timeout(NOTICE_DELAY, &mut list).await {
        return Ok(list);
    }
    if std::io::stderr().is_terminal() {
        crate::print::warn("sampan: still checking the cluster");
    }
    let list = tokio::time::timeout(TIMEOUT - NOTICE_DELAY, list).await;
    list.map_err(|_| {
        format!(
            "no result within {TIMEOUT:?}; run `{}`",
            command!("sudo sampan why")
        )
    })
}

/// A store that serves no reads or takes no writes, so that no Pod can start.
pub(crate) fn store_outage(list: &ProblemList) -> Option<&Problem> {
    let mut all = list.problems.iter();
    all.find(|one| !list.is_complete && one.layer == Layer::Store && one.key == "store")
}

/// The word for a server or a node that is ready. It never stands alone while the list has an entry.
pub(crate) fn ready(list: &Result<ProblemList, String>, own: &Report) -> &'static str {
    let is_listed = list.as_ref().is_ok_and(|list| !list.problems.is_empty());
    match is_listed || !own.findings.is_empty() {
        true => "ready, but see the problems below",
        false => "ready",
    }
}

/// The list has the node's last report of its checks, of which `own` is the newer one.
fn is_in_report(problem: &Problem, node: &str, own: &Report) -> bool {
    match problem.severity {
        Severity::Warning => problem.key.starts_with(&check_key(node, "")),
        Severity::Critical => {
            let mut errors = own.errors();
            errors.any(|finding| problem.key == check_key(node, finding.subject))
        }
    }
}

/// The entries are indented: the installer and scripts read lines that begin with `problem:` and `warning:` as the
/// findings of this machine. They quote no log, as this output goes into support bundles.
pub(crate) fn lines(
    list: &Result<ProblemList, String>,
    node: &str,
    own: &Report,
    is_brief: bool,
) -> Vec<String> {
    let list = match list {
        Ok(list) => list,
        Err(why) => return vec![format!("unchecked: the problems of the cluster: {why}")],
    };
    let all = list.problems.iter();
    let others: Vec<&Problem> = all.filter(|one| !is_in_report(one, node, own)).collect();
    let why = command!("sudo sampan why");
    let summary = match (others.len(), own.findings.is_empty()) {
        (0, true) if list.in_progress.is_empty() => "none".to_owned(),
        (0, true) => "none so far".to_owned(),
        (0, false) => "none besides the findings above".to_owned(),
        (count, true) => format!("{count}; `{why}` has the evidence"),
        (count, false) => {
            format!("{count} besides the findings above; `{why}` has the evidence")
        }
    };

    let mut lines = vec![format!("{PROBLEMS_LINE}{summary}")];
    let shown = |count: usize, max: usize| {
        if is_brief && brief::is_long(count) {
            brief::SHOWN
        } else {
            max
        }
    };
    let hidden = others.len().saturating_sub(shown(others.len(), usize::MAX));
    for problem in &others[..others.len() - hidden] {
        let silenced = if problem.silenced { " (silenced)" } else { "" };
        lines.push(format!(
            "  {}{silenced}: {}",
            problem.severity, problem.cause
        ));
        lines.extend(affected(problem).map(|names| format!("    affects: {names}")));
        lines.extend(problem.since.map(|time| format!("    since:   {time}")));
        lines.push(format!("    next:    {}", problem.next));
    }
    lines.extend((hidden > 0).then(|| format!("  and {hidden} more")));

    let mut causes = Vec::new();
    for cause in list.in_progress.iter().map(|one| &one.cause) {
        if !causes.contains(&cause) {
            causes.push(cause);
        }
    }
    let max = shown(causes.len(), usize::MAX);
    lines.extend(limited("  in progress", &causes, max));
    let unchecked = Vec::from_iter(list.unchecked.iter().map(|what| Untrusted::from_node(what)));
    let max = shown(unchecked.len(), MAX_AFFECTED);
    lines.extend(limited("unchecked", &unchecked, max));
    lines
}

/// A line for each of the first `max` entries, and one that counts the rest.
fn limited(label: &str, entries: &[impl Display], max: usize) -> Vec<String> {
    let named = entries
        .iter()
        .take(max)
        .map(|one| format!("{label}: {one}"));
    let more = entries.len().saturating_sub(max);
    let rest = (more > 0).then(|| format!("{label}: {more} more"));
    named.chain(rest).collect()
}

fn affected(problem: &Problem) -> Option<String> {
    let named = problem.affects.iter().take(MAX_AFFECTED);
    let mut names: Vec<String> = named.map(|one| one.arguments()).collect();
    if problem.affects.len() > MAX_AFFECTED {
        names.push(format!("{} more", problem.affects.len() - MAX_AFFECTED));
    }
    (!names.is_empty()).then(|| names.join(", "))
}

/// The keys that the JSON of `status` and of `check` share. `problems` is null if the list could not be made.
pub(crate) fn to_json(list: &Result<ProblemList, String>, own: &Report) -> Value {
    let finding = |finding: &sampan_check::Finding| {
        let severity = if finding.severity == sampan_check::Severity::Error {
            "problem"
        } else {
            "warning"
        };
        json!({"check": finding.subject, "severity": severity, "message": finding.message})
    };
    let known = list.as_ref().ok();
    json!({
        "passed": own.passed,
        "findings": Value::from_iter(own.findings.iter().map(finding)),
        "problems": known.map(|list| &list.problems),
        "inProgress": known.map(|list| &list.in_progress),
        "unchecked": list.as_ref().map_or_else(std::slice::from_ref, |list| &list.unchecked[..]),
    })
}

#[cfg(test)]
mod tests {
    use sampan_diagnose::problems::{DISK_CHECK, INGRESS_PORTS_CHECK, MOUNTS_CHECK};

    use super::*;

    #[test]
    fn the_list_knows_the_checks_by_their_names() {
        assert_eq!(
            [DISK_CHECK, MOUNTS_CHECK, INGRESS_PORTS_CHECK],
            [
                sampan_check::DISK_SPACE,
                sampan_check::MOUNTS,
                sampan_check::INGRESS_PORTS
            ]
        );
    }

    #[test]
    fn a_finding_of_this_machine_is_shown_once_and_never_beside_none() {
        let disk = |node, severity| {
            let key = check_key(node, DISK_CHECK);
            Problem::new(key, severity, Layer::Node, format!("disk of {node}"), "du")
        };
        let own = Report {
            passed: Vec::new(),
            default_runtime: None,
            findings: vec![sampan_check::Finding {
                subject: sampan_check::DISK_SPACE,
                severity: sampan_check::Severity::Warning,
                message: String::new(),
            }],
        };
        let shown = |problems| {
            let list = ProblemList {
                problems,
                ..ProblemList::default()
            };
            lines(&Ok(list), "a", &own, true).join("\n")
        };
        let text = shown(vec![disk("a", Severity::Warning)]);
        assert_eq!(text, "problems: none besides the findings above");
        let text = shown(vec![
            disk("a", Severity::Critical),
            disk("b", Severity::Warning),
        ]);
        assert!(
            text.contains("\n  critical: disk of a\n") && text.contains("\n  warning: disk of b\n"),
            "{text}"
        );

        let many = (0..1000).map(|number| {
            let key = format!("node/{number}");
            Problem::new(key, Severity::Critical, Layer::Node, "down", "du")
        });
        let text = shown(many.collect());
        assert!(text.ends_with("\n  and 997 more"), "{text}");
    }
}
