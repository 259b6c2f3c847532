//! Waits until the started service works, by running `sampan status` and `sampan check` as the user would.

use std::fs;
use std::path::Path;
use std::process::Command;
use std::thread::sleep;
use std::time::{Duration, Instant};

use sampan_reasons::checks::{self, CheckResult, Severity};
use sampan_reasons::status::{
    AWAITS_APPROVAL, AWAITS_SIGNATURE, NODE_LINE, PROBLEMS_LINE, SERVER_LINE, is_starting,
};

use crate::programs::capture;
use crate::service::{FATAL, StartedService};
use crate::{Error, Outcome, Report};

const TIMEOUT: Duration = Duration::from_secs(120);
const POLL_INTERVAL: Duration = Duration::from_millis(250);
/// How often a node that is not ready is diagnosed.
const DIAGNOSIS_INTERVAL: Duration = Duration::from_secs(5);
/// A check may fail while components start, so an error counts only after this many failures in a row.
const CHECK_ATTEMPTS: u32 = 3;
const LOG_LINES: usize = 15;

pub(crate) struct Node<'a> {
    executable: &'a Path,
    data_dir: &'a Path,
    /// The process being replaced, which may answer for a while.
    old_process: Option<String>,
}

impl<'a> Node<'a> {
    pub(crate) fn before_start(executable: &'a Path, data_dir: &'a Path) -> Self {
        Self {
            executable,
            data_dir,
            old_process: lock_holder(data_dir),
        }
    }

    pub(crate) fn wait_until_working(
        &self,
        started: &mut StartedService,
        report: Report,
    ) -> Result<(), Error> {
        self.wait_until_ready(started, &|_| false, report)?;
        self.pass_check(report)
    }

    /// Like [`Self::wait_until_working`], but a node that waits for the owner's CNI plugin is done once the API serves: installing
    /// that plugin is the owner's next step. An agent has no `--flannel-backend`, so there only the check knows of the plugin.
    pub(crate) fn wait_until_installed(
        &self,
        started: &mut StartedService,
        has_own_cni: bool,
        report: Report,
    ) -> Result<Outcome, Error> {
        let awaits_cni = |errors: &str| {
            (has_own_cni || errors.lines().any(lacks_cni_plugin))
                && !is_lasting(errors)
                && self.is_registered()
        };
        let outcome = self.wait_until_ready(started, &awaits_cni, report)?;
        if outcome == Outcome::Ready {
            self.pass_check(report)?;
        }
        Ok(outcome)
    }

    fn pass_check(&self, report: Report) -> Result<(), Error> {
        let mut checked = self.check();
        for _ in 1..CHECK_ATTEMPTS {
            if checked.is_err() {
                sleep(Duration::from_secs(1));
                checked = self.check();
            }
        }
        let warnings = checked.map_err(Error::Check)?;
        warnings.lines().map(str::to_owned).for_each(report);
        Ok(())
    }

    /// `awaits_cni` gets the errors of each check, and may end the wait early.
    fn wait_until_ready(
        &self,
        started: &mut StartedService,
        awaits_cni: &dyn Fn(&str) -> bool,
        report: Report,
    ) -> Result<Outcome, Error> {
        let mut deadline = Instant::now() + TIMEOUT;
        let mut next_diagnosis = Instant::now() + DIAGNOSIS_INTERVAL;
        let (mut last_diagnosis, mut failed_checks) = (String::new(), 0);
        while let Err(status) = self.status() {
            if started.has_exited() {
                let log = started.log();
                let reason = fatal_error(&log).unwrap_or("it logged no error").to_owned();
                return Err(Error::Exited {
                    reason,
                    log: tail(&log),
                });
            }
            let reason = fatal_error(&status).unwrap_or(&status).to_owned();
            // Manual approval of a joining node has no time limit.
            if AWAITS_APPROVAL.is_in(&reason) || AWAITS_SIGNATURE.is_in(&reason) {
                deadline = Instant::now() + TIMEOUT;
            }
            if Instant::now() >= deadline {
                let (seconds, log) = (TIMEOUT.as_secs(), tail(&started.log()));
                return Err(Error::Timeout {
                    seconds,
                    reason,
                    log,
                });
            }
            if Instant::now() >= next_diagnosis {
                let errors = self.check().err();
                failed_checks = if errors.as_deref().is_some_and(is_lasting) && self.api_answers() {
                    failed_checks + 1
                } else {
                    0
                };
                let errors = errors.unwrap_or_default();
                if failed_checks >= CHECK_ATTEMPTS {
                    return Err(Error::Check(errors));
                }
                if awaits_cni(&errors) {
                    let warnings = errors.lines().filter(|line| Severity::Warning.marks(line));
                    warnings.map(str::to_owned).for_each(&mut *report);
                    return Ok(Outcome::AwaitsCni);
                }
                let diagnosis = diagnosis(&reason, &errors);
                if diagnosis != last_diagnosis {
                    report(diagnosis.clone());
                }
                (last_diagnosis, next_diagnosis) = (diagnosis, Instant::now() + DIAGNOSIS_INTERVAL);
            }
            sleep(POLL_INTERVAL);
        }
        Ok(Outcome::Ready)
    }

    /// Succeeds only if one and the same new process held the data directory before and after the query.
    fn status(&self) -> Result<(), String> {
        let process = lock_holder(self.data_dir);
        if process.is_none() || process == self.old_process {
            return Err("the service has not started yet".to_owned());
        }
        // Quiet, it skips the network probes, which `check` runs afterwards.
        self.run(&["status", "--quiet"])?;
        match lock_holder(self.data_dir) == process {
            true => Ok(()),
            false => Err("the service has restarted".to_owned()),
        }
    }

    /// Until it does, a slow start or a server that is down looks like a broken node.
    fn api_answers(&self) -> bool {
        let (Ok(status) | Err(status)) = self.run(&["status"]);
        status.lines().any(|line| line.starts_with(SERVER_LINE))
    }

    /// Whether the new process reaches the API, and that lists a node.
    fn is_registered(&self) -> bool {
        let process = lock_holder(self.data_dir);
        if process.is_none() || process == self.old_process {
            return false;
        }
        let (Ok(status) | Err(status)) = self.run(&["status"]);
        let has_line = |start: &str| status.lines().any(|line| line.starts_with(start));
        has_line(SERVER_LINE) && has_line(NODE_LINE)
    }

    /// Warnings, or errors and warnings.
    fn check(&self) -> Result<String, String> {
        let checked = self.run(&["check"]);
        checked
            .map(|text| findings(&text))
            .map_err(|text| findings(&text))
    }

    /// Both subcommands read the service's flags from the arguments file, and inherit its environment from us.
    fn run(&self, words: &[&str]) -> Result<String, String> {
        let mut command = Command::new(self.executable);
        capture(command.args(words).arg("--data-dir").arg(self.data_dir))
    }
}

/// The pid and start time of the process that last locked the data directory, if it still exists.
#[expect(clippy::disallowed_methods, reason = "the caller keeps polling")]
fn lock_holder(data_dir: &Path) -> Option<String> {
    let lock = fs::read_to_string(data_dir.join("lock")).ok()?;
    let pid: u32 = lock.trim().parse().ok()?;
    let stat = fs::read_to_string(format!("/proc/{pid}/stat")).ok()?;
    let start_time = stat.rsplit_once(") ")?.1.split(' ').nth(19)?;
    Some(format!("{pid}:{start_time}"))
}

fn fatal_error(output: &str) -> Option<&str> {
    output
        .lines()
        .rev()
        .find_map(|line| line.strip_prefix(FATAL))
}

/// The output of `sampan check` without the checks that passed and the closing count.
fn findings(output: &str) -> String {
    // The problems of the rest of the cluster follow, and say nothing about this install.
    let output = output
        .split(&format!("\n{PROBLEMS_LINE}"))
        .next()
        .unwrap_or(output);
    let skipped = ["ok: ", "unchecked: ", FATAL];
    let is_finding = |line: &&str| !skipped.iter().any(|start| line.starts_with(start));
    let lines: Vec<&str> = output.lines().filter(is_finding).collect();
    match lines.is_empty() {
        true => fatal_error(output).unwrap_or_default().to_owned(),
        false => lines.join("\n"),
    }
}

/// A chart in the manifests may still be installing the CNI plugin.
fn is_lasting(errors: &str) -> bool {
    let mut lines = errors.lines();
    lines.any(|line| !Severity::Warning.marks(line) && !lacks_cni_plugin(line))
}

/// Whether `sampan check` reports that the owner's CNI plugin is not installed.
fn lacks_cni_plugin(line: &str) -> bool {
    CheckResult::parse(line).is_some_and(|result| {
        result.severity == Severity::Error && result.check == checks::CNI_PLUGIN
    })
}

fn diagnosis(reason: &str, errors: &str) -> String {
    // A timeout still shows the reason in full.
    if is_starting(reason) {
        return "still waiting: the server is starting".to_owned();
    }
    let further = errors.lines().filter(|line| !line.contains(reason));
    further.fold(format!("still waiting: {reason}"), |text, line| {
        format!("{text}\n  {line}")
    })
}

fn tail(log: &str) -> String {
    let skipped = log.lines().count().saturating_sub(LOG_LINES);
    let lines: Vec<String> = log
        .lines()
        .skip(skipped)
        .map(|line| format!("  {line}"))
        .collect();
    lines.join("\n")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_slow_start_is_not_shown_as_a_failure() {
        let is_hidden = |reason| diagnosis(reason, "") == "still waiting: the server is starting";
        assert!(is_hidden(
            "cannot read /d/a.crt. Run `sudo sampan install` first, or give the right --data-dir: No such file or directory (os error 2)"
        ));
        assert!(is_hidden(
            "the server at https://s is not ready: 500: [+]ping ok"
        ));
        assert!(!is_hidden(
            "cannot read /d/a.crt: Input/output error (os error 5)"
        ));
        assert!(!is_hidden(
            "cannot read /etc/sampan/token: No such file or directory (os error 2)"
        ));
        assert!(!is_hidden(
            "the server at https://s is not ready: no quorum"
        ));
    }

    #[test]
    fn only_findings_are_shown_and_none_twice() {
        let output = "ok: process\nproblem: cluster: not joined\nproblem: cgroups: do this\nsampan: 2 problems";
        assert_eq!(
            diagnosis("not joined", &findings(output)),
            "still waiting: not joined\n  problem: cgroups: do this"
        );
        assert_eq!(findings("ok: process"), "");
        assert_eq!(
            findings("ok: a\nproblems: 1\n  critical: b\nunchecked: c"),
            ""
        );
        assert!(!is_lasting(
            "problem: CNI plugin: none\nwarning: upstream DNS: dead"
        ));
        assert_eq!(findings("sampan: cannot read it"), "cannot read it");
    }
}
