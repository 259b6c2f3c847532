//! Records Warnings once for as long as their cause lasts.

use std::collections::BTreeSet;

use sampan_client::Recorder;

use crate::problem::{Finding, Source};

/// The object, the reason and the message.
pub(crate) type Warning = (Source, &'static str, String);

pub(crate) struct Events {
    recorder: Recorder,
    current: BTreeSet<Warning>,
}

impl Events {
    pub(crate) fn new(recorder: Recorder) -> Self {
        Self {
            recorder,
            current: BTreeSet::new(),
        }
    }

    /// Takes all that is wrong now.
    pub(crate) fn update(
        &mut self,
        findings: &[Finding],
        others: impl IntoIterator<Item = Warning>,
    ) {
        let found = findings
            .iter()
            .map(|one| (one.source.clone(), one.reason(), one.to_string()));
        let before = std::mem::replace(&mut self.current, found.chain(others).collect());
        for (source, reason, message) in self.current.difference(&before) {
            self.recorder
                .record(source.reference(), true, *reason, message);
        }
    }
}
