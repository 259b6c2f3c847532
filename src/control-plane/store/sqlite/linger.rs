//! Commits that nothing urgent depends on wait briefly, so that they share the sync of the next commit.
//!
//! Only latency changes: a response still means that the change is on disk.

use std::time::{Duration, Instant};

use crate::{Class, Transaction};

/// Too short for a person to notice. While many Pods start, another commit nearly always comes sooner.
const LINGER: Duration = Duration::from_millis(50);
/// So many are worth a sync of their own. A controller has as many workers, so it never has all of them waiting.
const ENOUGH: usize = 4;

/// A transaction, and where its result goes.
type Commit<T> = (Box<Transaction>, T);

pub(super) struct Linger<T> {
    held: Vec<Commit<T>>,
    deadline: Option<Instant>,
}

impl<T> Linger<T> {
    pub(super) fn new() -> Self {
        Self {
            held: Vec::new(),
            deadline: None,
        }
    }

    /// Takes the commits that have arrived, if any, and returns those to write now.
    ///
    /// The held ones come last, so that they lose a conflict with an update that arrives while they wait.
    pub(super) fn offer(&mut self, mut batch: Vec<Commit<T>>, now: Instant) -> Vec<Commit<T>> {
        let patient = batch.extract_if(.., |(transaction, _)| transaction.may_linger);
        self.held.extend(patient);
        if self.held.is_empty() {
            return batch;
        }

        let deadline = *self.deadline.get_or_insert(now + LINGER);
        let syncs_anyway = batch
            .iter()
            .flat_map(|(transaction, _)| transaction.mutations())
            .any(|mutation| mutation.class == Class::Durable);
        if syncs_anyway || self.held.len() >= ENOUGH || now >= deadline {
            batch.append(&mut self.release());
        }
        batch
    }

    /// Returns all held commits, due or not.
    pub(super) fn release(&mut self) -> Vec<Commit<T>> {
        self.deadline = None;
        std::mem::take(&mut self.held)
    }

    /// When the held commits are due.
    pub(super) fn deadline(&self) -> Option<Instant> {
        self.deadline
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::{Change, Expect, Mutation};

    /// Offers commits by name: `status…` may linger, and `event` is volatile.
    fn offer(linger: &mut Linger<String>, names: &str, now: Instant) -> String {
        let commit = |name: &str| {
            let class = match name {
                "event" => Class::Volatile,
                _ => Class::Durable,
            };
            let mutation = Mutation {
                key: name.into(),
                expect: Expect::Any,
                change: Change::Delete,
                class,
                attachment: None,
            };
            let transaction = Transaction {
                may_linger: name.starts_with("status"),
                ..mutation.into()
            };
            (Box::new(transaction), name.to_owned())
        };
        let due = linger.offer(names.split_whitespace().map(commit).collect(), now);
        Vec::from_iter(due.into_iter().map(|(_, name)| name)).join(" ")
    }

    #[test]
    fn a_held_commit_follows_the_next_one_that_syncs() {
        let (mut linger, now) = (Linger::new(), Instant::now());
        assert_eq!(offer(&mut linger, "pod", now), "pod");
        assert_eq!(offer(&mut linger, "status1", now), "");
        assert_eq!(offer(&mut linger, "event", now), "event");
        assert_eq!(
            offer(&mut linger, "status2 pod", now),
            "pod status1 status2"
        );
        assert_eq!(linger.deadline(), None);
    }

    #[test]
    fn the_first_held_commit_sets_the_deadline() {
        let (mut linger, now) = (Linger::new(), Instant::now());
        assert_eq!(offer(&mut linger, "status1", now), "");
        assert_eq!(offer(&mut linger, "status2", now + LINGER / 2), "");
        assert_eq!(linger.deadline(), Some(now + LINGER));
        assert_eq!(offer(&mut linger, "", now + LINGER), "status1 status2");
    }

    #[test]
    fn enough_held_commits_do_not_wait() {
        let (mut linger, now) = (Linger::new(), Instant::now());
        assert_eq!(offer(&mut linger, "status1 status2 status3", now), "");
        assert_eq!(
            offer(&mut linger, "status4", now),
            "status1 status2 status3 status4"
        );
    }
}
