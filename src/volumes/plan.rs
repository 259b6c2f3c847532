//! The decisions that can lose data, as pure functions of what was observed. The operator and the controller carry them out.

pub(crate) mod deleted;
pub(crate) mod lock;
pub(crate) mod namespace;
pub(crate) mod protection;
pub(crate) mod relocate;
pub(crate) mod restore;
pub(crate) mod retention;
pub(crate) mod selection;
pub(crate) mod source;
#[cfg(test)]
mod tests;

#[derive(Debug, PartialEq, Eq, thiserror::Error)]
pub(crate) enum PlanError {
    #[error(
        "the repository holds no {wanted} of claim {claim}{hint}; see `sampan volume snapshots`"
    )]
    NoSnapshot {
        wanted: String,
        claim: String,
        hint: String,
    },
    #[error("the trash holds no volume {volume} of claim {claim}; see `sampan volume trash`")]
    NotInTrash { volume: String, claim: String },
    #[error("snapshot {0} is incomplete: its backup failed. Add --partial to restore what it has")]
    Incomplete(String),
    #[error("--node applies only to a new claim; use `sampan volume move`")]
    NodeOfExistingClaim,
    #[error("--path needs an existing claim, or --to-claim")]
    PathOfDeletedClaim,
    #[error(
        "nothing was changed: restore claim {0} by itself first, because its data is in the trash"
    )]
    TrashAtRisk(String),
    #[error(
        "the deleted data of {claim} is in the trash of node {holder}, not {node}; restore it there with --to-claim or `sampan volume move`, or choose a snapshot with --snapshot"
    )]
    TrashElsewhere {
        claim: String,
        holder: String,
        node: String,
    },
    #[error("node {0} is not ready: {1}")]
    NodeLost(String, Box<Self>),
    #[error(
        "nothing was moved: --at applies only to a dead node; use `sampan volume restore` after the move"
    )]
    TimeOfLiveMove,
    #[error(
        "nothing was moved: claim {0} has a static volume, which stays on its node; `sampan volume restore --to-claim NEW --node NODE` makes a copy"
    )]
    StaticMove(String),
    #[error(
        "claim {0} has a static volume, which cannot take data from the trash; use --snapshot, or --from-trash with --to-claim"
    )]
    StaticFromTrash(String),
    #[error(
        "the claim has only snapshots that are later, incomplete or of an earlier volume; run `sampan volume restore {arguments}`, or `mkdir -p -m 777 {directory}` on that node to start empty"
    )]
    NeedsChoice {
        arguments: String,
        directory: String,
    },
}
