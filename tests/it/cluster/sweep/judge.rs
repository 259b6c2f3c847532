//! The one rule of the sweep. Pure.
//!
//! The file is named, or identity, data and restrictions are unchanged. Naming it excuses a refusal, and what a file that is really
//! damaged costs while it is. It never excuses what is still missing when the fault has passed and the file is back.

use super::facts::{Change, NEWEST_OBJECT, NO_ANSWER};
use super::rows::{Fault, normalize};

/// What one row has shown.
pub struct Observation {
    pub has_fired: bool,
    pub has_panicked: bool,
    pub is_named: bool,
    /// A command has failed or waits, although it succeeds without the fault.
    pub has_failed: bool,
    /// The product said that it went back to an older copy of the store, and has kept the original.
    pub went_back: bool,
    /// While the fault lasts.
    pub during: Vec<Change>,
    /// At the next start, without the fault and with the file put back.
    pub after: Vec<Change>,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum Verdict {
    Unchanged,
    Named,
    /// A command has failed without naming the file, and has changed nothing.
    FailedUnnamed,
    WentBack,
    Wrong,
}

/// The verdict, and what has changed.
pub fn judge(fault: Fault, is_restore: bool, seen: &Observation) -> (Verdict, String) {
    if !seen.has_fired {
        return (Verdict::Wrong, "the fault never fired".to_owned());
    }
    if seen.has_panicked {
        return (Verdict::Wrong, "it panicked".to_owned());
    }

    let is_damaged = matches!(fault, Fault::Cut(_));
    // A restore is asked to go back, but has to check first what it can.
    let may_go_back = is_damaged || is_restore && fault != Fault::Unreadable;
    let is_older = |change: &Change| seen.went_back && may_go_back && change.name == NEWEST_OBJECT;
    let is_announced = |change: &Change| seen.is_named && (is_damaged || change.found == NO_ANSWER);

    let is_wrong = |change: &&Change| !is_older(change);
    let after = Vec::from_iter(seen.after.iter().filter(is_wrong));
    if !after.is_empty() {
        return (Verdict::Wrong, format!("afterwards {}", describe(&after)));
    }
    let during = seen.during.iter().filter(is_wrong);
    let during = Vec::from_iter(during.filter(|change| !is_announced(change)));
    if !during.is_empty() {
        let naming = if seen.is_named { "named" } else { "not named" };
        return (Verdict::Wrong, format!("{naming}, {}", describe(&during)));
    }

    let all = seen.during.iter().chain(&seen.after);
    let costs = Vec::from_iter(all.filter(|change| change.found != NO_ANSWER));
    let verdict = if costs.iter().any(|change| is_older(change)) {
        Verdict::WentBack
    } else if seen.is_named {
        Verdict::Named
    } else if seen.has_failed {
        Verdict::FailedUnnamed
    } else {
        Verdict::Unchanged
    };
    (verdict, describe(&costs))
}

fn describe(changes: &[&Change]) -> String {
    const MAX_SHOWN: usize = 4;
    let describe_one = |change: &&Change| {
        let (expected, found) = (&change.expected, &change.found);
        format!("{}: {expected:.24} -> {found:.24}", change.name)
    };
    let (unanswered, others): (Vec<&Change>, _) =
        changes.iter().partition(|change| change.found == NO_ANSWER);
    let mut parts = Vec::from_iter(others.iter().take(MAX_SHOWN).map(describe_one));
    parts.dedup();
    if others.len() > MAX_SHOWN {
        parts.push(format!("{} more", others.len() - MAX_SHOWN));
    }
    if let Some(first) = unanswered.first() {
        parts.push(format!(
            "{} requests get no answer, such as {}",
            unanswered.len(),
            first.name
        ));
    }
    parts.join("; ")
}

/// The lines that a healthy run does not print, without those that only inform.
pub fn complaints<'a>(output: &'a str, healthy: &str) -> Vec<&'a str> {
    let healthy = Vec::from_iter(healthy.lines().map(normalize));
    let lines = output.lines().filter(|line| !line.contains(" INFO "));
    lines
        .filter(|line| !healthy.contains(&normalize(line)))
        .collect()
}

/// Whether a line names the file by its directory and name. A temporary file and SQLite's companions go by the name of their main
/// file, and a key and its certificate by their common name.
pub fn names(line: &str, path: &str) -> bool {
    let (directory, name) = path.rsplit_once('/').unwrap();
    let (_, parent) = directory.rsplit_once('/').unwrap();
    let suffixes = [".new", ".tmp", "-wal", "-shm", ".key", ".crt"];
    let main = suffixes.iter().find_map(|suffix| name.strip_suffix(suffix));
    let main = main.map_or(name, |main| main.trim_start_matches('.'));

    let line = normalize(line);
    line.contains(&format!("{parent}/{name}")) || line.contains(&format!("{parent}/{main}"))
}
