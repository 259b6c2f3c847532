//! Decides which transactions after a gap in the log are safe to apply. No I/O.
//!
//! The lost entries have used an unknown number of revisions, so the preconditions of later transactions name revisions
//! that the recovered state does not have. Each is translated, or its transaction is withheld as a whole.

use std::collections::HashMap;

use crate::sqlite::RESTORE_SKIP;
use crate::{Expect, Key, Mutation, Revision, Transaction};

pub(super) struct Rebase<'a> {
    /// The last revision that is known exactly.
    before_gap: Revision,
    /// The highest revision that a writer has seen so far. Every later write had a higher one.
    seen: Revision,
    /// The keys written since the gap, each with a lower bound of its original revision.
    written: HashMap<Key, Revision>,
    /// The damaged bytes, in which the keys of the lost writes are usually still legible.
    remains: &'a [u8],
}

impl<'a> Rebase<'a> {
    pub(super) fn new(before_gap: Revision, remains: &'a [u8]) -> Self {
        Self {
            before_gap,
            seen: before_gap,
            written: HashMap::new(),
            remains,
        }
    }

    /// The transaction with preconditions for the recovered state, whose keys are at `revision_of`. That state still has
    /// to check them. `None` if the original may have been refused.
    pub(super) fn translate(
        &self,
        original: &Transaction,
        revision_of: impl Fn(&str) -> Option<Revision>,
    ) -> Option<Transaction> {
        let mut transaction = original.clone();
        for mutation in [&mut transaction.mutation]
            .into_iter()
            .chain(&mut transaction.others)
        {
            mutation.expect = self.expectation(mutation, revision_of(&mutation.key))?;
        }
        for guard in &mut transaction.guards {
            if let Some(written) = self.written.get(&guard.key) {
                (*written <= guard.unchanged_since).then_some(())?;
                guard.unchanged_since = Revision::MAX;
            }
        }
        Some(transaction)
    }

    /// Call when the translation of `original` has been applied.
    pub(super) fn applied(&mut self, original: &Transaction) {
        for mutation in original.mutations() {
            if let Expect::At(seen) = mutation.expect {
                self.seen = self.seen.max(seen);
            }
        }
        for mutation in original.mutations() {
            self.written.insert(mutation.key.clone(), self.seen + 1);
        }
    }

    fn expectation(&self, mutation: &Mutation, current: Option<Revision>) -> Option<Expect> {
        let written = self.written.get(&mutation.key);
        let seen = match mutation.expect {
            Expect::Any => return Some(Expect::Any),
            Expect::Absent => {
                let is_safe = written.is_some() || !self.is_in_remains(&mutation.key);
                return is_safe.then_some(Expect::Absent);
            }
            Expect::At(seen) => seen,
        };

        let current = current?;
        let is_safe = match written {
            _ if seen > self.before_gap + RESTORE_SKIP => false,
            Some(written) => seen >= *written,
            // The writer has seen a lost version, and a value is always written whole.
            None if seen > self.before_gap => true,
            None => seen == current && !self.is_in_remains(&mutation.key),
        };
        is_safe.then_some(Expect::At(current))
    }

    fn is_in_remains(&self, key: &str) -> bool {
        let mut encoded = Vec::new();
        prost::encoding::encode_varint(key.len() as u64, &mut encoded);
        encoded.extend(key.as_bytes());
        let mut windows = self.remains.windows(encoded.len());
        windows.any(|window| window == encoded)
    }
}
