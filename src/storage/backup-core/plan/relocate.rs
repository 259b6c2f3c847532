//! Where a move gets the data of each volume.

use super::PlanError;
use super::selection::Selection;
use super::source::{Copies, Source};
use crate::Volume;

pub struct MovePlan {
    /// These get a snapshot once their Pods have stopped.
    pub present: Vec<Volume>,
    /// Their nodes cannot provide these, so the owner has to agree to the sources.
    pub lost: Vec<(Volume, Source)>,
}

pub fn plan(
    volumes: &[Volume],
    dead: &[String],
    copies: &Copies,
    selection: &Selection,
) -> Result<MovePlan, PlanError> {
    if let Some(volume) = volumes.iter().find(|volume| volume.is_static) {
        return Err(PlanError::StaticMove(volume.claim_name()));
    }
    sources(volumes, dead, copies, selection)
}

/// Like [`plan`], for the move of a whole app, which takes its static volumes along.
pub fn sources(
    volumes: &[Volume],
    dead: &[String],
    copies: &Copies,
    selection: &Selection,
) -> Result<MovePlan, PlanError> {
    let (lost, present): (Vec<_>, Vec<_>) = volumes
        .iter()
        .cloned()
        .partition(|volume| dead.contains(&volume.node) || volume.awaits_recovery());
    if lost.is_empty() && selection.at.is_some() {
        return Err(PlanError::TimeOfLiveMove);
    }

    let stored = Vec::from_iter(copies.of_lineage().cloned());
    let has_snapshot = |volume: &Volume| {
        copies.snapshots.iter().any(|one| {
            one.is_complete() && (one.volume == volume.name || one.host == volume.claim_name())
        })
    };
    let has_data_to_move = !present.is_empty() || lost.iter().any(has_snapshot);
    let with_source = |volume: Volume| {
        if selection.is_newest() || !has_snapshot(&volume) {
            let listed = copies.check_lists(&volume);
            listed.map_err(|reason| PlanError::NodeLost(volume.node.clone(), Box::new(reason)))?;
        }
        // A Pod needs all of its claims, so a cache that opted out would keep its database on the dead node.
        if has_data_to_move && !has_snapshot(&volume) {
            let empty = Source::Empty(volume.claim_name());
            return Ok((volume, empty));
        }
        // A claim that was just restored may have snapshots only of its former volume.
        let own =
            Some(volume.name.as_str()).filter(|name| stored.iter().any(|one| one.volume == *name));
        match selection.find(&stored, &volume.claim, own) {
            Ok(last) if selection.is_newest() => {
                let newest = copies.newest(&volume, &last).clone();
                Ok((volume, Source::whole(newest)))
            }
            Ok(snapshot) => Ok((volume, Source::whole(snapshot))),
            Err(error) => Err(PlanError::NodeLost(volume.node, Box::new(error))),
        }
    };
    let lost = lost
        .into_iter()
        .map(with_source)
        .collect::<Result<_, _>>()?;
    Ok(MovePlan { present, lost })
}
