//! A history of compare-and-swap updates, reads, lists and watches, and the check that it is linearizable.
//!
//! Each update names its position in its key's chain and the update that it replaces. The order is thus in the data, and the
//! check needs no search.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Version {
    pub key: usize,
    /// 0 is the created object.
    pub position: u64,
    pub id: u64,
    pub previous: u64,
    /// 0 for an update that was not acknowledged.
    pub revision: u64,
}

/// From before a request was sent until after its response, on the test's one clock.
#[derive(Debug, Clone, Copy)]
pub struct Span {
    pub start: Duration,
    pub end: Duration,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Outcome {
    Won,
    Conflict,
    Refused,
    Unknown,
}

#[derive(Debug, Clone, Default)]
pub struct Chains {
    pub updates: Vec<(Span, Version, Outcome)>,
    /// `None` is "not found".
    pub reads: Vec<(Span, Option<Version>)>,
    /// With the list's revision.
    pub lists: Vec<(Span, u64, Vec<Version>)>,
    /// The state that a watcher listed, and the events since, across any number of servers.
    pub watches: Vec<(Vec<Version>, Vec<Version>)>,
    /// What each server holds at the end.
    pub finals: Vec<Vec<Version>>,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum Violation {
    /// Two updates won the same compare-and-swap, or one replaced what was not the latest.
    Fork,
    /// A version that nobody had sent, or whose update was refused.
    Phantom,
    StaleRead,
    ConflictWithoutRival,
    /// A list is not the state at its revision.
    TornList,
    WatchGap,
    LostUpdate,
}

impl Chains {
    pub fn won(&self) -> impl Iterator<Item = (Span, &Version)> {
        let won = self
            .updates
            .iter()
            .filter(|(.., outcome)| *outcome == Outcome::Won);
        won.map(|(span, version, _)| (*span, version))
    }

    /// What responses showed, each with its request's span.
    fn observations(&self) -> Vec<(Span, &Version)> {
        let reads = self
            .reads
            .iter()
            .filter_map(|(span, read)| Some((*span, read.as_ref()?)));
        let lists = self
            .lists
            .iter()
            .flat_map(|(span, _, items)| items.iter().map(|item| (*span, item)));
        self.won().chain(reads).chain(lists).collect()
    }

    pub fn check(&self, keys: usize) -> BTreeSet<Violation> {
        let mut found = BTreeSet::new();
        let mut report =
            |violation, is_violated: bool| found.extend(is_violated.then_some(violation));
        let observed = self.observations();
        let events = self.watches.iter().flat_map(|(_, events)| events);
        let seen = observed
            .iter()
            .map(|(_, version)| *version)
            .chain(events)
            .chain(self.finals.iter().flatten());
        let sent: BTreeMap<u64, (Span, Outcome)> = self
            .updates
            .iter()
            .map(|(span, version, outcome)| (version.id, (*span, *outcome)))
            .collect();
        let mut chain: BTreeMap<(usize, u64), &Version> = BTreeMap::new();
        for version in seen {
            report(
                Violation::Fork,
                *chain
                    .entry((version.key, version.position))
                    .or_insert(version)
                    != version,
            );
            let may_be_stored = matches!(
                sent.get(&version.id),
                Some((_, Outcome::Won | Outcome::Unknown))
            );
            report(Violation::Phantom, version.position > 0 && !may_be_stored);
        }
        let successor = |version: &Version| chain.get(&(version.key, version.position + 1));
        for version in chain.values() {
            let is_forked =
                |next: &&Version| next.previous != version.id || next.revision <= version.revision;
            report(Violation::Fork, successor(version).is_some_and(is_forked));
        }

        // From when on each key was known to be beyond a position.
        let mut passed: BTreeMap<(usize, u64), Duration> = BTreeMap::new();
        for (span, version) in &observed {
            let since = passed
                .entry((version.key, version.position))
                .or_insert(span.end);
            *since = span.end.min(*since);
        }
        let mut earliest = vec![Duration::MAX; keys];
        for ((key, _), since) in passed.iter_mut().rev() {
            let own = std::mem::replace(since, earliest[*key]);
            earliest[*key] = own.min(*since);
        }
        for (span, version) in &observed {
            report(
                Violation::StaleRead,
                passed[&(version.key, version.position)] < span.start,
            );
            report(
                Violation::Phantom,
                sent.get(&version.id)
                    .is_some_and(|(sent, _)| span.end < sent.start),
            );
        }
        report(
            Violation::StaleRead,
            self.reads.iter().any(|(_, read)| read.is_none()),
        );

        for (span, version, _) in self
            .updates
            .iter()
            .filter(|(.., outcome)| *outcome == Outcome::Conflict)
        {
            let rival = chain
                .get(&(version.key, version.position))
                .and_then(|winner| sent.get(&winner.id));
            report(
                Violation::ConflictWithoutRival,
                rival.is_none_or(|(rival, _)| span.end < rival.start),
            );
        }
        for (_, revision, items) in &self.lists {
            let is_current = |item: &Version| {
                item.revision <= *revision
                    && successor(item).is_none_or(|next| next.revision > *revision)
            };
            report(
                Violation::TornList,
                items.len() != keys || !items.iter().all(is_current),
            );
        }
        for (listed, events) in &self.watches {
            let mut positions: BTreeMap<usize, u64> = listed
                .iter()
                .map(|item| (item.key, item.position))
                .collect();
            for event in events {
                let before = positions.insert(event.key, event.position);
                report(
                    Violation::WatchGap,
                    before.map(|position| position + 1) != Some(event.position),
                );
            }
            report(
                Violation::WatchGap,
                !events.is_sorted_by(|one, next| one.revision < next.revision),
            );
            // An event may also be missing at the end of its own key's chain.
            let reached = events.last().map_or(0, |event| event.revision);
            let is_missed = |(key, position): (&usize, &u64)| {
                chain
                    .get(&(*key, position + 1))
                    .is_some_and(|next| next.revision < reached)
            };
            report(Violation::WatchGap, positions.iter().any(is_missed));
        }
        for state in &self.finals {
            let is_held = |won: &Version| {
                state
                    .iter()
                    .any(|last| last.key == won.key && last.position >= won.position)
            };
            report(
                Violation::LostUpdate,
                !self.won().all(|(_, won)| is_held(won)),
            );
        }
        found
    }
}

#[test]
fn the_checker_finds_each_planted_violation() {
    let span = |start, end| Span {
        start: Duration::from_secs(start),
        end: Duration::from_secs(end),
    };
    let version = |position: u64| Version {
        key: 0,
        position,
        id: position,
        previous: position.saturating_sub(1),
        revision: 10 + position,
    };
    let loser = Version {
        id: 9,
        revision: 0,
        ..version(2)
    };
    let sound = Chains {
        updates: vec![
            (span(1, 2), version(1), Outcome::Won),
            (span(3, 5), version(2), Outcome::Won),
            (span(3, 6), loser, Outcome::Conflict),
            (
                span(7, 8),
                Version {
                    revision: 0,
                    ..version(3)
                },
                Outcome::Unknown,
            ),
        ],
        reads: vec![(span(4, 9), Some(version(1)))],
        lists: vec![(span(6, 7), 12, vec![version(2)])],
        watches: vec![(vec![version(0)], vec![version(1), version(2), version(3)])],
        finals: vec![vec![version(3)]],
    };
    assert_eq!(sound.check(1), BTreeSet::new());
    let finds = |violation, plant: fn(&mut Chains)| {
        let mut history = sound.clone();
        plant(&mut history);
        assert!(
            history.check(1).contains(&violation),
            "{violation:?} in {history:#?}"
        );
    };
    finds(Violation::Fork, |history| {
        history.updates[2].2 = Outcome::Won
    });
    finds(Violation::Fork, |history| {
        history.watches[0].1[2].previous = 1
    });
    finds(Violation::Phantom, |history| {
        history.updates[3].2 = Outcome::Refused
    });
    finds(Violation::StaleRead, |history| {
        history.reads[0].0.start = Duration::from_secs(6)
    });
    finds(Violation::StaleRead, |history| history.reads[0].1 = None);
    finds(Violation::ConflictWithoutRival, |history| {
        history.updates[2].0.end = Duration::from_secs(2)
    });
    finds(Violation::TornList, |history| history.lists[0].1 = 13);
    finds(Violation::WatchGap, |history| {
        history.watches[0].1.retain(|event| event.position != 2)
    });
    finds(Violation::WatchGap, |history| {
        history.watches[0].1.swap(0, 1)
    });
    finds(Violation::LostUpdate, |history| {
        history.finals[0][0].position = 1
    });
}
