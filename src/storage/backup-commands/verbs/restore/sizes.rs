//! The sizes that a restore shows: what each volume had then, and what it has now.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use sampan_client::ObjectKey;
use sampan_volumes_backup_core::plan::source::Source;
use sampan_volumes_backup_core::task::request;

use super::steps::Facts;
use crate::Tasks;

/// A restore must not wait for a count of millions of files.
const TIMEOUT: Duration = Duration::from_secs(30);

/// Such as `12 KiB` or `1.5 GiB`.
pub fn size(bytes: u64) -> String {
    match bytes {
        0..0x10_0000 => format!("{} KiB", bytes.div_ceil(1024)),
        0x10_0000..0x4000_0000 => format!("{:.1} MiB", bytes as f64 / f64::from(1 << 20)),
        _ => format!("{:.1} GiB", bytes as f64 / f64::from(1 << 30)),
    }
}

pub(super) fn amount(bytes: u64) -> String {
    if bytes == 0 {
        return "EMPTY".to_owned();
    }
    size(bytes)
}

/// The end of each claim's line in the question.
pub(super) async fn describe(tasks: &Tasks, facts: &Facts) -> BTreeMap<ObjectKey, String> {
    let volumes = || facts.replaced.iter().map(|(volume, _)| volume);
    let mut present = BTreeMap::new();
    for node in BTreeSet::from_iter(volumes().map(|volume| &volume.node)) {
        if facts.dead.contains(node) {
            continue;
        }
        let own = volumes().filter(|volume| volume.node == *node);
        let volumes = own.map(|volume| volume.name.clone()).collect();
        match tokio::time::timeout(TIMEOUT, tasks.run(node, request::Measure { volumes })).await {
            Ok(outcome) => present.extend(outcome.unwrap_or_default().sizes),
            Err(_) => tasks.cancel().await,
        }
    }

    let mut lines = BTreeMap::new();
    for claim in &facts.created {
        lines.insert(claim.key.clone(), then_and_now(&claim.source, "missing"));
    }
    for (volume, source) in &facts.replaced {
        let now = present.get(&volume.name).copied().map(amount);
        let now = now.as_deref().unwrap_or("size unknown");
        lines.insert(volume.claim.clone(), then_and_now(source, now));
    }
    lines
}

/// The trash records no size.
fn then_and_now(source: &Source, now: &str) -> String {
    match source.snapshot() {
        Some(snapshot) => format!("; {} then, {now} now", amount(snapshot.bytes)),
        None => format!("; {now} now"),
    }
}
