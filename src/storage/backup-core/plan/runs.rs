//! Sorts an app's snapshots into backup runs. No tag names a run, since each Pod's volumes have a task of their own.

use std::collections::BTreeSet;

use jiff::{SignedDuration, Timestamp};

use crate::snapshot::Snapshot;

/// The uploads of other apps may come between the snapshots of one run.
const MAX_GAP: SignedDuration = SignedDuration::from_hours(3);

/// The runs of snapshots that are sorted by time. Between two snapshots of one claim, a run ends at the longest pause.
fn split(sorted: &[Snapshot]) -> Vec<&[Snapshot]> {
    let pause = |index: &usize| sorted[*index].time.duration_since(sorted[index - 1].time);
    let mut runs = Vec::new();
    let mut begin = 0;
    for index in 1..sorted.len() {
        let repeated = (begin..index).find(|earlier| sorted[*earlier].host == sorted[index].host);
        let end = if pause(&index) > MAX_GAP {
            Some(index)
        } else {
            repeated.and_then(|earlier| (earlier + 1..=index).max_by_key(pause))
        };
        if let Some(end) = end {
            runs.push(&sorted[begin..end]);
            begin = end;
        }
    }
    runs.push(&sorted[begin..]);
    runs
}

#[derive(Debug, PartialEq, Eq)]
pub struct NewestRun {
    pub end: Timestamp,
    /// The claims that have only earlier snapshots.
    pub lacking: Vec<String>,
    /// The end of the last run that has every claim.
    pub last_whole: Option<Timestamp>,
}

/// `None` without snapshots.
pub fn newest(mut snapshots: Vec<Snapshot>) -> Option<NewestRun> {
    let claims = BTreeSet::from_iter(snapshots.iter().map(|snapshot| snapshot.host.clone()));
    snapshots.retain(|snapshot| !snapshot.is_misdated);
    snapshots.sort_by_key(|snapshot| snapshot.time);
    let runs = split(&snapshots);
    let last = runs.last()?;
    Some(NewestRun {
        end: last.last()?.time,
        last_whole: runs
            .iter()
            .rfind(|run| run.len() == claims.len())
            .and_then(|run| Some(run.last()?.time)),
        lacking: claims
            .into_iter()
            .filter(|claim| last.iter().all(|snapshot| snapshot.host != *claim))
            .collect(),
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_run_has_each_claim_once_and_no_long_pause() {
        // Each word is a claim and its minute.
        for (history, lacking, last_whole) in [
            ("a0 b1 b720 a790", "", Some(790)),
            ("a0 b1 a5", "b", Some(1)),
            ("b0 a9 b10", "", Some(10)),
            ("a0 b1 a720 b1440", "a", Some(1)),
            ("a0 b0 a1 b2 a2", "", Some(2)),
            ("a0 b720", "a", None),
        ] {
            let time = |minute: i64| Timestamp::constant(minute * 60, 0);
            let snapshots = history.split(' ').map(|word| Snapshot {
                host: word[..1].to_owned(),
                time: time(word[1..].parse().unwrap_or(0)),
                ..Snapshot::default()
            });
            let found =
                newest(snapshots.collect()).map(|run| (run.lacking.concat(), run.last_whole));
            assert_eq!(
                found,
                Some((lacking.to_owned(), last_whole.map(time))),
                "{history}"
            );
        }
    }
}
