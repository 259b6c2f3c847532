//! Decides what is announced and when. Times are seconds since 1970.

use std::collections::{BTreeMap, BTreeSet};

use sampan_diagnose::apps::{App, AppState, Recovery};
use sampan_diagnose::problems::{Problem, ProblemList, Severity, TARGET_KEY_PREFIX};
use sampan_diagnose::{Kind, Subject, without_cut_command};
use sampan_util::text::bounded;
use serde::{Deserialize, Serialize};

use crate::excerpt;
use crate::target::{Target, is_heartbeat};

/// A problem is announced once it has lasted this long.
const HOLD: i64 = 60;
/// A problem that has lasted this long joins a message that is sent anyway.
const HOLD_IN_GROUP: i64 = 30;
/// This much of a problem's own age counts towards the hold: it may have begun before this leader's first poll.
const MAX_BACKDATING: i64 = 30;
/// A backup that a jump of the clock has made overdue gets this much longer to finish. One that fails is another problem.
const CATCH_UP: i64 = 3600;
const OVERDUE_BACKUP: &str = "backup/overdue";
/// A shorter absence does not restart the hold, so that an app that keeps crashing is announced.
const MAX_GAP: i64 = 20;
/// An older hold that a new leader finds comes from a backup or from before an outage, and nobody has watched it since.
const MAX_INHERITED_HOLD: i64 = 300;
/// How long a problem must be gone before it is over, by the number of times that it has come back.
const CLEAR: [i64; 3] = [30, 600, 3600];
/// A problem that has been gone this long joins the message that another one is over.
const CLEAR_IN_GROUP: i64 = 10;
/// A problem that returns within this time is flapping.
const RELAPSE_WINDOW: i64 = 3600;

// These keep the stored object below 1.5 MB.
const MAX_PROBLEMS: usize = 200;
const MAX_OUTBOX: usize = 200;
const MAX_AFFECTS: usize = 12;
const MAX_CAUSE_BYTES: usize = 600;
const MAX_NEXT_BYTES: usize = 300;
const MAX_NAME_BYTES: usize = 70;

pub(crate) type Names = BTreeSet<String>;

#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub struct Ledger {
    /// By [`Problem::key`].
    pub(crate) problems: BTreeMap<String, TrackedProblem>,
    pub(crate) resolved: BTreeMap<String, Resolution>,
    /// The oldest first.
    pub(crate) outbox: Vec<Notice>,
    pub(crate) last_announced_at: i64,
    /// Why the last attempt failed, by target.
    pub failures: BTreeMap<String, String>,
    /// Those of [`Self::failures`] that will not pass by themselves, and are therefore announced.
    #[serde(skip_serializing_if = "BTreeMap::is_empty")]
    pub(crate) lasting_failures: BTreeMap<String, Extent>,
    /// Whether summaries get log lines. The Secret of the targets decides, at each poll.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub(crate) has_log_lines: bool,
    /// When this leader's clock last jumped.
    #[serde(skip)]
    pub(crate) jumped_at: Option<i64>,
}

/// How much of a target's messages a failure stops.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub(crate) enum Extent {
    Total,
    /// Some of a mail's recipients get it.
    Partial,
}

/// How a problem has ended.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub(crate) enum Outcome {
    Works,
    Stopped,
    Removed,
}

#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub(crate) struct TrackedProblem {
    pub(crate) first_seen: i64,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(crate) absent_since: Option<i64>,
    relapses: usize,
    /// Later changes of the wording are not stored, since each would be a write.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(crate) announced: Option<Summary>,
    /// The targets that it was announced to.
    targets: Names,
}

#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
#[serde(default)]
pub(crate) struct Resolution {
    at: i64,
    relapses: usize,
}

/// All of a problem that leaves the cluster.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub(crate) struct Summary {
    pub(crate) key: String,
    pub(crate) critical: bool,
    /// The apps and what their users notice, such as `web is down`.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(crate) effect: Option<String>,
    pub(crate) cause: String,
    /// See [`Problem::is_symptom`].
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub(crate) is_symptom: bool,
    /// The name of the app, if it affects just one.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(crate) app: Option<String>,
    pub(crate) affects: Vec<String>,
    pub(crate) affects_more: usize,
    pub(crate) since: i64,
    pub(crate) next: String,
    /// The [`excerpt`] of a log, if the owner has asked for those.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub(crate) log: Vec<String>,
}

#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub(crate) struct Notice {
    pub(crate) problem: Summary,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(crate) resolved_at: Option<i64>,
    /// A resolved notice without one counts as [`Outcome::Works`].
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(crate) outcome: Option<Outcome>,
    /// It adds the cause to an earlier notice.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub(crate) is_update: bool,
    /// The targets that have not received it yet.
    pub(crate) targets: Names,
}

impl Summary {
    pub(crate) fn of(problem: &Problem, apps: &[App], first_seen: i64) -> Self {
        let affects = problem.affects.iter().take(MAX_AFFECTS);
        let affects = affects.map(|one| bounded(&one.arguments(), MAX_NAME_BYTES));
        let since = problem.since.map_or(first_seen, |since| since.as_second());
        Self {
            key: problem.key.clone(),
            critical: problem.severity == Severity::Critical,
            effect: effect(problem, apps),
            cause: without_cut_command(&bounded(&problem.cause, MAX_CAUSE_BYTES)).to_owned(),
            is_symptom: problem.is_symptom,
            app: match &problem.apps[..] {
                [app] => Some(app_title(app, &problem.affects, apps)),
                _ => None,
            },
            affects: affects.collect(),
            affects_more: problem.affects.len().saturating_sub(MAX_AFFECTS),
            since: since.min(first_seen),
            next: next_command(problem),
            log: Vec::new(),
        }
    }

    /// What became of the problem, which has left the list. `None` while nothing shows that it is over.
    fn outcome(&self, list: &ProblemList) -> Option<Outcome> {
        // A node reports its own health. An app that stays broken must not hide the node's next failure.
        if self.key.starts_with("node/") || self.affects.is_empty() {
            return Some(Outcome::Works);
        }
        // For the same reason, one app that works shows that a shared cause is over.
        let mut objects = self.affects.chunks(1);
        if objects.any(|object| list.recovery(object) == Recovery::Works) {
            return Some(Outcome::Works);
        }
        match list.recovery(&self.affects) {
            Recovery::Works => Some(Outcome::Works),
            Recovery::Stopped => Some(Outcome::Stopped),
            Recovery::Removed => Some(Outcome::Removed),
            Recovery::Unproven => None,
        }
    }
}

/// The name of the app that is `among` these workloads, with its namespace if that name also stands for an app elsewhere.
fn app_title(name: &str, among: &[Subject], apps: &[App]) -> String {
    let namesakes = Vec::from_iter(apps.iter().filter(|app| app.name == name));
    let mut affected = namesakes.iter().map(|app| &app.subject);
    let own = affected.find(|subject| among.contains(subject));
    let name = bounded(name, MAX_NAME_BYTES);
    match own.map(|subject| &subject.namespace) {
        Some(own) if namesakes.iter().any(|app| app.subject.namespace != *own) => {
            format!("{name} ({own})")
        }
        _ => name,
    }
}

/// What the users of the apps notice. `None` if the problem is a node's or the cluster's, and has taken no app down.
fn effect(problem: &Problem, apps: &[App]) -> Option<String> {
    let is_critical = problem.severity == Severity::Critical;
    let affected = apps
        .iter()
        .filter(|app| problem.affects.contains(&app.subject));
    let mut down =
        Vec::from_iter(affected.filter(|app| is_critical && app.state == AppState::Down));
    // An app may have several workloads.
    let mut seen = BTreeSet::new();
    down.retain(|app| seen.insert((&app.subject.namespace, &app.name)));
    let name = |app: &App| app_title(&app.name, std::slice::from_ref(&app.subject), apps);

    match (&down[..], &problem.apps[..]) {
        ([], [app]) if !problem.key.starts_with("node/") => {
            let state = if is_critical { "degraded" } else { "at risk" };
            Some(format!(
                "{} is {state}",
                app_title(app, &problem.affects, apps)
            ))
        }
        ([], _) => None,
        ([app], _) if [Kind::CronJob, Kind::Job].contains(&app.subject.kind) => {
            Some(format!("{} has failed", name(app)))
        }
        ([app], _) => Some(format!("{} is down", name(app))),
        ([first, second], _) => Some(format!("{} and {} are down", name(first), name(second))),
        ([first, second, rest @ ..], _) => Some(format!(
            "{}, {} and {} more are down",
            name(first),
            name(second),
            rest.len()
        )),
    }
}

/// A Pod or a Job that a workload has made may be gone when the message is read, so no command names one.
fn next_command(problem: &Problem) -> String {
    const OWNERS: [Kind; 4] = [Kind::Deployment, Kind::DaemonSet, Kind::CronJob, Kind::Job];
    let mut workloads = problem
        .affects
        .iter()
        .filter(|subject| OWNERS.contains(&subject.kind));
    let next = problem.next.to_string();
    let owner = workloads.find(|subject| {
        let prefix = format!("{}-", subject.name);
        let mut words = next.split([' ', '/']);
        words.any(|word| word.starts_with(&prefix) && word != subject.namespace)
    });
    let next = owner.map_or(next, |owner| owner.named_in("sudo sampan why").to_string());
    // A command that is cut may mean something else.
    if next.len() > MAX_NEXT_BYTES {
        return "sudo sampan why".to_owned();
    }
    next
}

impl TrackedProblem {
    fn absence(&self, now: i64) -> Option<i64> {
        self.absent_since.map(|since| now - since)
    }

    fn is_over(&self, now: i64, is_in_group: bool) -> bool {
        let needed = match self.relapses {
            0 if is_in_group => CLEAR_IN_GROUP,
            relapses => CLEAR[relapses.min(CLEAR.len() - 1)],
        };
        self.announced.is_some() && self.absence(now) >= Some(needed)
    }
}

/// Whether the list has the problem, or hides one that was announced: a broken app that is starting again has not
/// recovered yet, and a node that is down reports nothing about itself.
fn may_exist(key: &str, tracked: &TrackedProblem, list: &ProblemList) -> bool {
    let hides = |one: &Problem| {
        let node = one.key.strip_suffix("/down");
        let rest = node.and_then(|node| key.strip_prefix(node));
        one.key == key || rest.is_some_and(|rest| rest.starts_with('/'))
    };
    match &tracked.announced {
        Some(summary) => {
            let mut listed = list.problems.iter().chain(&list.in_progress);
            listed.any(hides) || summary.outcome(list).is_none()
        }
        None => list.problems.iter().any(|one| one.key == key),
    }
}

/// The target whose failure is the problem with this key.
fn failing_target(key: &str) -> Option<&str> {
    key.strip_prefix(TARGET_KEY_PREFIX)
}

impl Ledger {
    /// Takes in the current problems, and puts into the outbox what `targets` are to learn.
    pub(crate) fn observe(&mut self, list: &ProblemList, targets: &Names, now: i64) {
        self.forget_other_targets(targets);
        self.resolved
            .retain(|_, one| (0..RELAPSE_WINDOW).contains(&(now - one.at)));
        self.track(list, now);
        self.resolve(list, now);
        self.announce(list, targets, now);
        self.trim_outbox();
    }

    /// Announces an event that is over when it is seen, so no resolution follows.
    ///
    /// Its key is remembered for [`RELAPSE_WINDOW`]. An older event may have been announced already, and is ignored.
    pub(crate) fn announce_once(&mut self, event: &Problem, targets: &Names, now: i64) {
        let at = event.since.map_or(now, |since| since.as_second());
        if !(0..RELAPSE_WINDOW).contains(&(now - at)) || self.resolved.contains_key(&event.key) {
            return;
        }
        let resolution = Resolution {
            at: now,
            relapses: 0,
        };
        self.resolved.insert(event.key.clone(), resolution);
        self.outbox.push(Notice {
            problem: Summary::of(event, &[], at),
            targets: targets.clone(),
            ..Notice::default()
        });
        self.trim_outbox();
    }

    /// Drops the stored holds that a new leader must not continue: their problem was last seen gone, or long ago.
    pub(crate) fn resume(&mut self, now: i64) {
        self.problems.retain(|_, tracked| {
            let is_running =
                tracked.absent_since.is_none() && now - tracked.first_seen <= MAX_INHERITED_HOLD;
            tracked.announced.is_some() || is_running
        });
    }

    /// Moves the running holds along with the clock, so that its jump does not count as time that a problem has lasted.
    pub(crate) fn follow_jump(&mut self, seconds: i64, now: i64) {
        self.jumped_at = Some(now);
        // The jump may bring a problem back for a moment, which must not continue its hold.
        self.problems
            .retain(|_, tracked| tracked.announced.is_some() || tracked.absent_since.is_none());
        for tracked in self.problems.values_mut() {
            if tracked.announced.is_none() {
                tracked.first_seen += seconds;
            }
            tracked.absent_since = tracked.absent_since.map(|since| since + seconds);
        }
        for resolution in self.resolved.values_mut() {
            resolution.at += seconds;
        }
    }

    /// Drops the oldest notices, those of past problems first: an open problem is announced only once.
    fn trim_outbox(&mut self) {
        let excess = self.outbox.len().saturating_sub(MAX_OUTBOX);
        if excess == 0 {
            return;
        }
        tracing::warn!(
            dropped = excess,
            "too many notifications wait for delivery; see `sudo sampan notify list`"
        );

        let is_past = |notice: &mut Notice| !self.problems.contains_key(&notice.problem.key);
        let dropped = self.outbox.extract_if(.., is_past).take(excess).count();
        self.outbox.drain(..excess - dropped);
    }

    fn forget_other_targets(&mut self, targets: &Names) {
        let of_problems = self.problems.values_mut().map(|one| &mut one.targets);
        for names in of_problems.chain(self.outbox.iter_mut().map(|one| &mut one.targets)) {
            names.retain(|name| targets.contains(name));
        }
        self.outbox.retain(|notice| !notice.targets.is_empty());
    }

    fn track(&mut self, list: &ProblemList, now: i64) {
        for (key, tracked) in &mut self.problems {
            // The clock may have been set back.
            tracked.first_seen = tracked.first_seen.min(now);
            let is_absent = list.covers(key) && !may_exist(key, tracked, list);
            tracked.absent_since = is_absent.then(|| tracked.absent_since.unwrap_or(now).min(now));
        }
        self.problems
            .retain(|_, one| one.announced.is_some() || one.absence(now) < Some(MAX_GAP));

        // Right after a jump of the clock every Lease looks old, so an age says nothing.
        let has_jumped = self.jumped_at.is_some_and(|at| now - at < HOLD);
        let backdating = if has_jumped { 0 } else { MAX_BACKDATING };
        for problem in &list.problems {
            let key = &problem.key;
            // Otherwise every outage of the internet would become a message about its own delivery.
            let may_pass =
                failing_target(key).is_some_and(|name| !self.lasting_failures.contains_key(name));
            if problem.silenced {
                self.problems.remove(key);
            } else if !may_pass
                && !self.problems.contains_key(key)
                && self.problems.len() < MAX_PROBLEMS
            {
                let since = problem.since.map_or(now, |since| since.as_second());
                let tracked = TrackedProblem {
                    first_seen: since.clamp(now - backdating, now),
                    relapses: self.resolved.get(key).map_or(0, |one| one.relapses + 1),
                    ..TrackedProblem::default()
                };
                self.problems.insert(key.clone(), tracked);
            }
        }
    }

    fn resolve(&mut self, list: &ProblemList, now: i64) {
        if !self.problems.values().any(|one| one.is_over(now, false)) {
            return;
        }
        for (key, tracked) in self
            .problems
            .extract_if(.., |_, one| one.is_over(now, true))
        {
            if self.resolved.len() < MAX_PROBLEMS || self.resolved.contains_key(&key) {
                let relapses = tracked.relapses;
                self.resolved.insert(key, Resolution { at: now, relapses });
            }
            if !tracked.targets.is_empty() {
                let problem = tracked.announced.unwrap_or_default();
                self.outbox.push(Notice {
                    outcome: problem.outcome(list),
                    problem,
                    resolved_at: tracked.absent_since,
                    is_update: false,
                    targets: tracked.targets,
                });
            }
        }
    }

    fn announce(&mut self, list: &ProblemList, targets: &Names, now: i64) {
        let problems = &list.problems;
        let jumped_at = self.jumped_at;
        let held_for = |problem: &Problem, tracked: &TrackedProblem| {
            let is_catching_up = problem.key == OVERDUE_BACKUP
                && jumped_at.is_some_and(|at| tracked.first_seen <= at + HOLD);
            now - tracked.first_seen - if is_catching_up { CATCH_UP } else { 0 }
        };
        let is_due = problems.iter().any(|problem| {
            let tracked = self.problems.get(&problem.key);
            tracked.is_some_and(|tracked| {
                tracked.announced.is_none() && held_for(problem, tracked) >= HOLD
            })
        });
        let hold = if is_due { HOLD_IN_GROUP } else { HOLD };

        for problem in problems {
            let Some(tracked) = self.problems.get_mut(&problem.key) else {
                continue;
            };
            let is_news = match &tracked.announced {
                None if held_for(problem, tracked) < hold => continue,
                None => true,
                Some(before) => !before.critical && problem.severity == Severity::Critical,
            };
            let mut summary = Summary::of(problem, &list.apps, tracked.first_seen);
            if self.has_log_lines {
                summary.log = excerpt::of(problem);
            }
            let has_found_cause = tracked.announced.as_ref().is_some_and(|before| {
                let has_first_log = before.log.is_empty() && !summary.log.is_empty();
                before.is_symptom
                    && (!summary.is_symptom || has_first_log)
                    && before.critical == summary.critical
            });
            if has_found_cause {
                tracked.announced = Some(summary.clone());
            }
            if has_found_cause && !tracked.targets.is_empty() {
                self.outbox.push(Notice {
                    problem: summary.clone(),
                    is_update: true,
                    targets: tracked.targets.clone(),
                    ..Notice::default()
                });
            }
            if is_news {
                tracked.announced = Some(summary.clone());
                tracked.targets.clear();
                self.last_announced_at = now;
            }

            // A target that was added since learns of it too.
            let mut uninformed = targets - &tracked.targets;
            if let Some(name) = failing_target(&problem.key)
                && self.lasting_failures.get(name) != Some(&Extent::Partial)
            {
                uninformed.remove(name);
            }
            if !uninformed.is_empty() {
                tracked.targets.extend(uninformed.iter().cloned());
                self.outbox.push(Notice {
                    problem: summary,
                    targets: uninformed,
                    ..Notice::default()
                });
            }
        }
    }

    /// Turning them off also takes the lines out of the notices that wait.
    pub(crate) fn set_log_lines(&mut self, is_on: bool) {
        self.has_log_lines = is_on;
        if is_on {
            return;
        }
        let announced = self
            .problems
            .values_mut()
            .flat_map(|tracked| &mut tracked.announced);
        let waiting = self.outbox.iter_mut().map(|notice| &mut notice.problem);
        announced
            .chain(waiting)
            .for_each(|summary| summary.log.clear());
    }

    /// Forgets the failures of removed targets, and records those of the Secret's `invalid` entries.
    pub(crate) fn set_targets(&mut self, targets: &[Target], invalid: BTreeMap<String, String>) {
        let is_target = |name: &String| targets.iter().any(|target| target.name == *name);
        self.failures.retain(|name, _| is_target(name));
        self.lasting_failures.retain(|name, _| is_target(name));
        for (name, error) in invalid {
            self.lasting_failures.insert(name.clone(), Extent::Total);
            self.failures.insert(name, error);
        }
    }

    /// Whether an alarm would not reach one of the targets. A heartbeat must not report that all is well then.
    pub(crate) fn has_lost_a_target(&self) -> bool {
        let mut failures = self.lasting_failures.iter();
        failures.any(|(name, extent)| *extent == Extent::Total && !is_heartbeat(name))
    }

    /// Takes back an announcement, from the targets that have not received it.
    pub(crate) fn withdraw(&mut self, key: &str) {
        let Some(tracked) = self.problems.get_mut(key) else {
            return;
        };
        let since = tracked.announced.as_ref().map(|summary| summary.since);
        let is_meant =
            |one: &mut Notice| one.problem.key == key && Some(one.problem.since) == since;
        for notice in self.outbox.extract_if(.., is_meant) {
            tracked.targets = &tracked.targets - &notice.targets;
        }
    }

    pub(crate) fn waiting_for<'a>(&'a self, target: &'a str) -> impl Iterator<Item = &'a Notice> {
        let all = self.outbox.iter();
        all.filter(move |notice| notice.targets.contains(target))
    }

    pub fn count_waiting(&self, target: &str) -> usize {
        self.waiting_for(target).count()
    }

    /// Records that the target has received its `count` oldest notices.
    pub(crate) fn delivered(&mut self, target: &str, count: usize) {
        let waiting = self.outbox.iter_mut();
        let waiting = waiting.filter(|notice| notice.targets.contains(target));
        for notice in waiting.take(count) {
            notice.targets.remove(target);
        }
        self.outbox.retain(|notice| !notice.targets.is_empty());
    }
}

#[cfg(test)]
mod tests;
