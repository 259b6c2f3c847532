//! What clients saw during a run, and the check of that against the replicas at its end.
//!
//! Every key is created once and never changed, so the final state is the complete log that all observations must fit.

use std::collections::BTreeMap;
use std::sync::Mutex;

/// The revision of each key.
pub type State = BTreeMap<String, u64>;

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Outcome {
    Acknowledged(u64),
    /// The server said that nothing was written.
    Refused,
    Unknown,
    /// The key existed, so this very write was applied twice.
    Duplicated,
}

/// Events that a watcher received without being told of an interruption, across any number of servers.
#[derive(Debug, Clone, Default)]
pub struct Stream {
    pub after: u64,
    pub events: Vec<(u64, String)>,
}

#[derive(Default)]
pub struct History {
    writes: Mutex<Vec<(String, Outcome)>>,
    /// Of keys that had been acknowledged before the read began.
    reads: Mutex<Vec<(String, Option<u64>)>>,
    streams: Mutex<Vec<Stream>>,
}

#[derive(Debug, Default, PartialEq, Eq)]
pub struct Violations {
    pub lost_writes: usize,
    /// Refused but stored, or applied twice.
    pub phantom_writes: usize,
    pub stale_reads: usize,
    pub watch_gaps: usize,
    pub unequal_replicas: usize,
}

impl History {
    pub fn wrote(&self, key: String, outcome: Outcome) {
        self.writes.lock().unwrap().push((key, outcome));
    }

    pub fn last_acknowledged(&self) -> Option<String> {
        let writes = self.writes.lock().unwrap();
        let last = writes
            .iter()
            .rfind(|(_, outcome)| matches!(outcome, Outcome::Acknowledged(_)));
        last.map(|(key, _)| key.clone())
    }

    pub fn read(&self, key: String, revision: Option<u64>) {
        self.reads.lock().unwrap().push((key, revision));
    }

    pub fn watched(&self, stream: Stream) {
        self.streams.lock().unwrap().push(stream);
    }

    /// Acknowledged writes, reads and watch events.
    pub fn counts(&self) -> [usize; 3] {
        let writes = self.writes.lock().unwrap();
        let acknowledged = writes
            .iter()
            .filter(|(_, outcome)| matches!(outcome, Outcome::Acknowledged(_)));
        let events = self
            .streams
            .lock()
            .unwrap()
            .iter()
            .map(|stream| stream.events.len())
            .sum();
        [
            acknowledged.count(),
            self.reads.lock().unwrap().len(),
            events,
        ]
    }

    pub fn check(&self, replicas: &[State]) -> Violations {
        let state = &replicas[0];
        let mut found = Violations {
            unequal_replicas: replicas.iter().filter(|other| *other != state).count(),
            ..Violations::default()
        };
        for (key, outcome) in &*self.writes.lock().unwrap() {
            match (*outcome, state.get(key)) {
                (Outcome::Acknowledged(revision), stored) if stored != Some(&revision) => {
                    found.lost_writes += 1
                }
                (Outcome::Refused, Some(_)) | (Outcome::Duplicated, _) => found.phantom_writes += 1,
                _ => {}
            }
        }
        let reads = self.reads.lock().unwrap();
        found.stale_reads = reads
            .iter()
            .filter(|(key, seen)| seen.as_ref() != state.get(key))
            .count();
        let log: BTreeMap<u64, &String> = state
            .iter()
            .map(|(key, revision)| (*revision, key))
            .collect();
        for stream in &*self.streams.lock().unwrap() {
            let expected = log.range(stream.after + 1..).take(stream.events.len());
            let received = stream.events.iter().map(|(revision, key)| (*revision, key));
            found.watch_gaps +=
                usize::from(!received.eq(expected.map(|(revision, key)| (*revision, *key))));
        }
        found
    }
}

#[test]
fn the_checker_finds_each_kind_of_violation() {
    let state: State = [("a", 1), ("b", 2), ("c", 3)]
        .map(|(key, revision)| (key.to_owned(), revision))
        .into();
    let history = History::default();
    history.wrote("a".into(), Outcome::Acknowledged(1));
    history.wrote("b".into(), Outcome::Unknown);
    history.wrote("c".into(), Outcome::Refused);
    history.wrote("d".into(), Outcome::Acknowledged(4));
    history.read("a".into(), None);
    for revisions in [vec![1, 2], vec![1, 3], vec![1, 1]] {
        let event = |revision: u64| (revision, ["a", "b", "c"][revision as usize - 1].to_owned());
        let events = revisions.into_iter().map(event).collect();
        history.watched(Stream { after: 0, events });
    }
    let expected = Violations {
        lost_writes: 1,
        phantom_writes: 1,
        stale_reads: 1,
        watch_gaps: 2,
        unequal_replicas: 1,
    };
    assert_eq!(history.check(&[state, State::new()]), expected);
}
