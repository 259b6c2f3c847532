//! The steps that take volumes to another node, for `volume move` and `app move`.

use std::collections::BTreeSet;

use sampan_volumes_backup_core::Volume;
use sampan_volumes_backup_core::plan::relocate::MovePlan;
use sampan_volumes_backup_core::plan::source::Source;

use crate::parts::operation::{Effect, RELEASE, Repeat, Step};

#[derive(Clone)]
pub(crate) enum MoveStep<'a> {
    /// Has the target get a current copy of these replicated volumes, while their Pods run.
    Replicate(&'a [Volume]),
    Stop(&'a [Volume]),
    /// Waits until a replicated volume is mounted on the target.
    SwitchOver(&'a Volume),
    /// Takes the last snapshots of these volumes of one node.
    Snapshot(Vec<&'a Volume>),
    /// Downloads that snapshot on the target; or this source, if the volume's node cannot provide the data.
    Fetch(&'a Volume, Option<&'a Source>),
    /// Puts the download in place.
    Install(&'a Volume, Option<&'a Source>),
    /// Takes a directory along that the target has already.
    Share(&'a Volume),
    /// Makes all PersistentVolumes refer to the target, in one recorded write. Until then, the originals are in use.
    Switch,
    /// Has the old node move the original aside, unless it is the owner's directory.
    Retire(&'a Volume),
    /// Ends the hold, and waits for a Pod.
    Start,
}

impl Step for MoveStep<'_> {
    fn name(&self) -> String {
        match self {
            Self::Replicate(_) => "replicate".to_owned(),
            Self::Stop(_) => "stop".to_owned(),
            // If the volume has failed back since an interrupted switchover, this is another one.
            Self::SwitchOver(volume) => {
                let version = volume.object.metadata.resource_version.as_deref();
                format!(
                    "switch-over/{}/{}",
                    volume.name,
                    version.unwrap_or_default()
                )
            }
            Self::Snapshot(volumes) => format!("snapshot/{}", node_of(volumes)),
            Self::Fetch(volume, _) => format!("fetch/{}", volume.name),
            Self::Install(volume, _) => format!("install/{}", volume.name),
            Self::Share(volume) => format!("share/{}", volume.name),
            Self::Switch => "switch".to_owned(),
            Self::Retire(volume) => format!("retire/{}", volume.name),
            Self::Start => RELEASE.to_owned(),
        }
    }

    fn effect(&self) -> Effect {
        match self {
            Self::Replicate(_)
            | Self::Snapshot(_)
            | Self::Fetch(..)
            | Self::Share(_)
            | Self::Start => Effect::Harmless,
            // Only a committed hold tells the next run that the files in the owner's directory are this one's.
            Self::Install(volume, _) if volume.is_static => Effect::Irreversible,
            Self::Stop(_) | Self::SwitchOver(_) | Self::Install(..) => Effect::Reversible,
            Self::Switch | Self::Retire(_) => Effect::Irreversible,
        }
    }

    fn repeat(&self) -> Repeat {
        match self {
            Self::Start => Repeat::Alone,
            // A node that has booted without a server may have run the Pods since, so the snapshots have to be new.
            _ => Repeat::FromStart,
        }
    }
}

pub(crate) fn node_of<'a>(volumes: &[&'a Volume]) -> &'a str {
    volumes.first().map_or("", |volume| &volume.node)
}

/// The volumes of each node.
pub(crate) fn by_node(volumes: &[Volume]) -> impl Iterator<Item = Vec<&Volume>> {
    let nodes = BTreeSet::from_iter(volumes.iter().map(|volume| &volume.node));
    nodes.into_iter().map(move |node| {
        volumes
            .iter()
            .filter(|volume| volume.node == *node)
            .collect()
    })
}

/// From the last snapshots of stopped volumes to the retirement of the originals.
pub(crate) fn transfer<'a>(sources: &'a MovePlan, shared: &'a [Volume]) -> Vec<MoveStep<'a>> {
    let lost = sources
        .lost
        .iter()
        .map(|(volume, source)| (volume, Some(source)));
    let mut moving =
        Vec::from_iter(lost.chain(sources.present.iter().map(|volume| (volume, None))));
    // A directory comes before those inside it. Other volumes keep their order.
    if moving.iter().any(|(volume, _)| volume.is_static) {
        moving.sort_by_key(|(volume, _)| &volume.path);
    }

    let mut steps = Vec::from_iter(by_node(&sources.present).map(MoveStep::Snapshot));
    steps.extend(
        moving
            .iter()
            .map(|&(volume, source)| MoveStep::Fetch(volume, source)),
    );
    steps.extend(
        moving
            .iter()
            .map(|&(volume, source)| MoveStep::Install(volume, source)),
    );
    steps.extend(shared.iter().map(MoveStep::Share));
    steps.push(MoveStep::Switch);
    steps.extend(moving.iter().map(|(volume, _)| MoveStep::Retire(volume)));
    steps
}

/// The move of volumes that are not on the target yet. Without `sources`, they are replicated.
pub(crate) fn volume_move<'a>(
    volumes: &'a [Volume],
    sources: Option<&'a MovePlan>,
) -> Vec<MoveStep<'a>> {
    let mut steps = Vec::new();
    if let Some(sources) = sources {
        steps.push(MoveStep::Stop(volumes));
        steps.extend(transfer(sources, &[]));
    } else if !volumes.is_empty() {
        steps.extend([MoveStep::Replicate(volumes), MoveStep::Stop(volumes)]);
        steps.extend(volumes.iter().map(MoveStep::SwitchOver));
    }
    // Also without a volume, to end the hold of an interrupted command.
    steps.push(MoveStep::Start);
    steps
}

/// The volume and the source, if the step gives up data of a node that cannot provide it.
pub(crate) fn loss<'a>(step: &MoveStep<'a>) -> Option<(&'a Volume, &'a Source)> {
    match step {
        MoveStep::Fetch(volume, Some(source)) => Some((volume, source)),
        _ => None,
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::parts::operation::tests::volume;
    use crate::parts::operation::{Checkpoint, Operation, Plan};

    #[test]
    fn a_replicated_volume_that_has_failed_back_is_moved_again() {
        let [before, after] = ["1", "2"].map(|version| {
            let mut volume = volume("db", false);
            volume.object.metadata.resource_version = Some(version.to_owned());
            [volume]
        });
        let mut finished = Vec::from_iter(volume_move(&before, None).iter().map(Step::name));
        let operation = Operation::MoveVolume { to: "b".to_owned() };
        let interrupted = Checkpoint {
            operation: operation.clone(),
            begun: finished.pop(),
            finished,
        };
        let plan = Plan::new(operation, volume_move(&after, None), Some(&interrupted));
        assert!(matches!(
            plan.steps(),
            [
                MoveStep::Replicate(_),
                MoveStep::Stop(_),
                MoveStep::SwitchOver(_),
                MoveStep::Start
            ]
        ));
    }
}
