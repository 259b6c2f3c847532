//! The steps of a conversion.

use crate::parts::operation::{Effect, RELEASE, Repeat, Step};

/// What a claim has.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Origin {
    Directory,
    Replicated,
    /// A volume that Sampan has not provisioned.
    Foreign,
}

/// What a claim is to get.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Target {
    Directory,
    Replicated { bytes: u64 },
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum ConvertStep {
    /// Sets the size of the claim's replicated volume.
    Resize {
        bytes: u64,
    },
    /// Creates an empty replicated volume, and deletes those that an interrupted run has left.
    Create {
        bytes: u64,
    },
    Stop,
    /// Has a Pod mount the foreign volume, for the node to read.
    MountOriginal,
    Copy(Target),
    /// Makes the PersistentVolume refer to the copy. Until then, the original is in use.
    Switch,
    /// Moves the original directory aside.
    Retire,
    /// Before the hold ends, or a replicated volume would follow those Pods.
    DeleteMisplacedPods,
    /// Ends the hold, and waits for a Pod.
    Start,
}

impl Step for ConvertStep {
    fn name(&self) -> String {
        let name = match self {
            Self::Resize { bytes } => return format!("resize/{bytes}"),
            Self::Create { bytes } => return format!("create/{bytes}"),
            Self::Stop => "stop",
            Self::MountOriginal => "mount-original",
            Self::Copy(Target::Directory) => "copy-to-directory",
            Self::Copy(Target::Replicated { .. }) => "copy-to-replicated",
            Self::Switch => "switch",
            Self::Retire => "retire",
            Self::DeleteMisplacedPods => "delete-misplaced-pods",
            Self::Start => RELEASE,
        };
        name.to_owned()
    }

    fn effect(&self) -> Effect {
        match self {
            Self::Resize { .. } | Self::Create { .. } | Self::DeleteMisplacedPods | Self::Start => {
                Effect::Harmless
            }
            Self::Stop | Self::MountOriginal | Self::Copy(_) => Effect::Reversible,
            Self::Switch | Self::Retire => Effect::Irreversible,
        }
    }

    fn repeat(&self) -> Repeat {
        match self {
            Self::Resize { .. } | Self::Start => Repeat::Alone,
            // A copy goes into a new volume, and only while the Pods are known to be stopped.
            _ => Repeat::FromStart,
        }
    }
}

/// Each plan ends the hold, also that of an interrupted command if there is nothing to convert.
pub(super) fn steps(origin: Origin, target: Target) -> Vec<ConvertStep> {
    let mut steps = Vec::new();
    match (origin, target) {
        (Origin::Directory, Target::Directory) => {}
        (Origin::Replicated, Target::Replicated { bytes }) => {
            steps.push(ConvertStep::Resize { bytes })
        }
        _ => {
            if let Target::Replicated { bytes } = target {
                steps.push(ConvertStep::Create { bytes });
            }
            steps.push(ConvertStep::Stop);
            steps.extend((origin == Origin::Foreign).then_some(ConvertStep::MountOriginal));
            steps.extend([ConvertStep::Copy(target), ConvertStep::Switch]);
            steps.extend(match origin {
                Origin::Directory => Some(ConvertStep::Retire),
                Origin::Foreign => Some(ConvertStep::DeleteMisplacedPods),
                // Its controller puts it in the trash.
                Origin::Replicated => None,
            });
        }
    }
    steps.push(ConvertStep::Start);
    steps
}

/// What the steps copy the data into, if they do.
pub(super) fn copied_to(steps: &[ConvertStep]) -> Option<Target> {
    steps.iter().find_map(|step| match step {
        ConvertStep::Copy(target) => Some(*target),
        _ => None,
    })
}
