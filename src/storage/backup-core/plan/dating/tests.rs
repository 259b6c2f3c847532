#![allow(clippy::unwrap_used)]

use sampan_types::backup::Consistency;

use super::*;
use crate::plan::history;
use crate::snapshot::latest;

const CLAIM: &str = "home/photos";

fn noon(day: &str) -> Timestamp {
    let day = day.trim_end_matches('!');
    let year = if day.len() == 5 { "2027-" } else { "" };
    format!("{year}{day}T12:00:00Z").parse().unwrap()
}

/// Adds a snapshot for each day, which is also its ID. A day is of 2027 unless it has a year, and ends in `!` if it is wrong.
fn take(all: &mut Vec<Snapshot>, host: &str, cluster: &str, days: &str) {
    for day in days.split(' ') {
        all.push(Snapshot {
            id: day.to_owned(),
            host: host.to_owned(),
            cluster: cluster.to_owned(),
            time: noon(day),
            consistency: Consistency::Frozen,
            order: history::next(all, cluster, 0),
            ..Snapshot::default()
        });
    }
    history::sort(all);
    mark(all, noon("12-31"));
}

fn assert_is_judged_right(all: &[Snapshot]) {
    let ids = Vec::from_iter(all.iter().map(|snapshot| &snapshot.id));
    for snapshot in all {
        let is_wrong = snapshot.id.ends_with('!');
        assert_eq!(snapshot.is_misdated, is_wrong, "{} in {ids:?}", snapshot.id);
    }
}

#[test]
fn dates_that_contradict_the_order_are_found() {
    for days in [
        "01-31 02-28 09-01 09-01 2031-01-01",
        "1970-01-01! 1970-01-02! 01-31",
        "01-31 02-10 1970-01-01! 02-12 2000-01-01!",
        // Last year, also while that lasts and outnumbers the rest.
        "01-31 02-10 2026-02-10! 2026-02-11! 2026-02-12! 02-14",
        "01-31 2026-02-10! 2026-02-11! 2026-02-12!",
        // The date of the last shutdown, or of the card's image.
        "01-31 02-28 03-31 04-30 02-01! 02-02! 05-03",
        "01-31 02-10 02-02! 02-12",
        // The future, also once that date has come.
        "01-31 2031-01-01! 2031-01-02! 2040-01-01! 02-03",
        "01-31 05-10! 02-01 02-28 03-31 04-30 05-31",
        "01-31 02-20! 02-01 02-02",
        "2031-01-01! 01-31",
        "11-01! 01-31 02-28 03-31",
        "01-31 2031-01-01! 1970-01-01! 2026-01-01! 02-03",
    ] {
        for host in [CLAIM, CLUSTER] {
            let mut all = Vec::new();
            take(&mut all, host, "a", days);
            assert_is_judged_right(&all);
        }
    }
}

#[test]
fn the_first_snapshot_of_a_claim_or_a_branch_follows_the_backups_of_the_cluster() {
    let mut all = Vec::new();
    take(&mut all, CLUSTER, "a", "01-31 02-28");
    take(&mut all, CLAIM, "a", "2026-03-01! 03-02");
    take(&mut all, "home/db", "a", "2031-03-01! 03-02");
    take(&mut all, CLUSTER, "a/b", "2026-03-03! 03-04");
    // An ancestor that goes on, and another cluster, prove nothing about the branch.
    take(&mut all, CLUSTER, "a", "03-31 04-30");
    take(&mut all, CLUSTER, "other", "2026-07-01");
    take(&mut all, CLAIM, "a/b", "03-04");
    assert_is_judged_right(&all);
}

#[test]
fn a_time_never_selects_a_misdated_snapshot() {
    let mut all = Vec::new();
    take(&mut all, CLAIM, "a", "01-31 02-10 1970-01-01! 2026-02-11!");
    let chosen = |at: Option<&str>| latest(&all, at.map(noon), |_| true).map(|found| &*found.id);
    assert_eq!(chosen(Some("02-01")), Some("01-31"));
    assert_eq!(chosen(Some("2026-12-31")), None);
    assert_eq!(chosen(None), Some("2026-02-11!"));
}
