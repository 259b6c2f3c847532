//! Keeps a restore from taking the last snapshot where that is not the newest data. Pure.

use std::collections::BTreeMap;

use anyhow::Context as _;
use sampan_client::ObjectKey;
use sampan_message::{Title, command};
use sampan_volumes::claim_name;
use sampan_volumes_backup_core::plan::restore::RestorePlan;
use sampan_volumes_backup_core::plan::source::{Copies, Source};
use sampan_volumes_backup_core::snapshot::Snapshot;

use super::VolumeRestore;
use super::sizes::amount;
use super::steps::Facts;

/// The IDs of the snapshots that are chosen already, or their beginnings, by the names of the claims.
pub(crate) type Pins = BTreeMap<String, String>;

/// Gives the pinned claims their snapshots.
pub(super) fn apply(plan: &mut RestorePlan, pins: &Pins, copies: &Copies) -> anyhow::Result<()> {
    let created = plan
        .create
        .iter_mut()
        .map(|(claim, source, _)| (&*claim, source));
    let replaced = plan.replace.iter_mut();
    for (claim, source) in created.chain(replaced.map(|(volume, source)| (&volume.claim, source))) {
        let Some(id) = pins.get(&claim.name) else {
            continue;
        };
        let host = claim_name(claim);
        let pinned = copies.snapshots.iter().find(|snapshot| {
            snapshot.host == host && !id.is_empty() && snapshot.id.starts_with(id)
        });
        let pinned = pinned.with_context(|| {
            format!(
                "the repository no longer lists the snapshot {id:.8} that was chosen for claim {}; restore another with --at or --snapshot",
                Title::of_key(&host)
            )
        })?;
        *source = Source::whole(pinned.clone());
    }
    Ok(())
}

fn snapshots(facts: &Facts) -> impl Iterator<Item = (&ObjectKey, &Snapshot)> {
    let created = facts
        .created
        .iter()
        .map(|claim| (&claim.key, &claim.source));
    let replaced = facts.replaced.iter();
    let all = created.chain(replaced.map(|(volume, source)| (&volume.claim, source)));
    all.filter_map(|(claim, source)| Some((claim, source.snapshot()?)))
}

/// What this restore has chosen, for the one that continues it.
pub(super) fn of(facts: &Facts) -> Pins {
    let chosen =
        snapshots(facts).map(|(claim, snapshot)| (claim.name.clone(), snapshot.id.clone()));
    chosen.collect()
}

/// Fails with the choices if the owner has named no snapshot, and the last one is of a volume that has been emptied.
pub(super) fn check_not_emptied(request: &VolumeRestore<'_>, facts: &Facts) -> anyhow::Result<()> {
    let mut lines = Vec::new();
    for (claim, last) in snapshots(facts) {
        let is_ours = request.selection.is_newest() && !facts.pins.contains_key(&claim.name);
        let Some(full) = facts.copies.before_emptied(last).filter(|_| is_ours) else {
            continue;
        };
        let title = Title::of(&claim.namespace, &claim.name);
        lines.push(format!(
            "{title} has been emptied, which it never was before."
        ));
        for snapshot in [full, last] {
            let restore = command!("sampan volume restore {} -n {}", title, claim.namespace);
            let alone = command!(restore; "--snapshot {}", snapshot.short_id());
            let together = request
                .app
                .map(|_| format!(", and --at {} all volumes as of then", snapshot.time));
            lines.push(format!(
                "  {} at {:.0}: `{alone}` restores that{}.",
                amount(snapshot.bytes),
                snapshot.time,
                together.unwrap_or_default()
            ));
        }
    }
    anyhow::ensure!(
        lines.is_empty(),
        "nothing was restored: choose what to restore.\n  {}",
        lines.join("\n  ")
    );
    Ok(())
}
