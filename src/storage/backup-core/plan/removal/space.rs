//! Whether a removal would lose data, because the trash of a nearly full disk deletes a volume at once.

use sampan_message::{Title, command};

/// The flag with which the owner accepts that.
pub const ALLOW_DATA_LOSS: &str = "allow-data-loss";

/// Whether a removal takes snapshots of the volumes that have not opted out.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Backups {
    Taken,
    /// By `--no-backup`.
    Skipped,
    NotSetUp,
}

/// A volume that the trash may not keep.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct EndangeredVolume {
    pub claim: String,
    pub node: String,
    pub has_opted_out: bool,
    /// Why the node cannot tell its free space. `None` if its disk is known to be nearly full.
    pub error: Option<String>,
}

#[derive(Debug, PartialEq, Eq, thiserror::Error)]
#[error(
    "{danger}, and this removal takes no backup of it. {remedy}, or {backup}; --{ALLOW_DATA_LOSS} removes it all the same"
)]
pub struct OnlyCopyError {
    danger: String,
    remedy: &'static str,
    backup: String,
}

/// Fails if one of these volumes gets no snapshot. An earlier snapshot does not count: it lacks the latest writes.
pub fn check(volumes: &[EndangeredVolume], backups: Backups) -> Result<(), OnlyCopyError> {
    let lacks_backup =
        |volume: &&EndangeredVolume| volume.has_opted_out || backups != Backups::Taken;
    let Some(volume) = volumes.iter().find(lacks_backup) else {
        return Ok(());
    };

    let EndangeredVolume { claim, node, .. } = volume;
    let (danger, remedy) = match &volume.error {
        None => (
            format!(
                "the trash would delete volume {claim} at once, because its disk on node {node} is nearly full",
                claim = Title::own(claim)
            ),
            "Free some space there",
        ),
        Some(error) => (
            format!(
                "it is unknown whether the trash of node {node} has space for volume {claim} ({error})",
                claim = Title::own(claim)
            ),
            "Try again when that node can tell",
        ),
    };
    let backup = match backups {
        Backups::NotSetUp => format!("run `{}`", command!("sampan backup setup DIRECTORY")),
        _ if volume.has_opted_out => {
            "take the annotation sampan.io/backup off its claim".to_owned()
        }
        _ => "leave out --no-backup".to_owned(),
    };
    Err(OnlyCopyError {
        danger,
        remedy,
        backup,
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_volume_that_gets_a_snapshot_may_miss_the_trash() {
        for (backups, has_opted_out, error, expected) in [
            (Backups::Taken, false, None, None),
            (Backups::Taken, false, Some("down"), None),
            (Backups::Taken, true, None, Some("take the annotation")),
            (Backups::Skipped, false, None, Some("leave out --no-backup")),
            (Backups::NotSetUp, false, None, Some("backup setup")),
            (
                Backups::NotSetUp,
                false,
                Some("down"),
                Some("volume data (down)"),
            ),
        ] {
            let volume = EndangeredVolume {
                claim: "data".to_owned(),
                node: "pi".to_owned(),
                has_opted_out,
                error: error.map(str::to_owned),
            };
            let refusal = check(&[volume], backups)
                .err()
                .map(|error| error.to_string());
            assert_eq!(refusal.is_some(), expected.is_some(), "{refusal:?}");
            assert!(
                refusal
                    .unwrap_or_default()
                    .contains(expected.unwrap_or_default())
            );
            assert_eq!(check(&[], backups), Ok(()));
        }
    }
}
