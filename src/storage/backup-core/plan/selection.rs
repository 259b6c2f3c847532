//! The copy that the owner has asked for.

use jiff::Timestamp;
use sampan_client::ObjectKey;
use sampan_message::Title;
use sampan_util::text::shell_word;
use sampan_volumes::claim_name;

use super::PlanError;
use crate::snapshot::{self, Snapshot};
use crate::task::Extent;

/// Which snapshot of a claim to use; by default the last.
#[derive(Debug, Clone, Default)]
pub struct Selection {
    pub at: Option<Timestamp>,
    /// A prefix.
    pub id: Option<String>,
    /// The name of a volume in the trash, to use instead.
    pub trashed: Option<String>,
    pub extent: Extent,
    /// The owner insists on a path that is only a part of a database.
    pub is_forced: bool,
}

impl Selection {
    pub fn needs_snapshot(&self) -> bool {
        self.at.is_some() || self.id.is_some() || self.extent != Extent::default()
    }

    /// Whether the owner has left the choice of the copy to us.
    pub fn is_newest(&self) -> bool {
        self.at.is_none() && self.id.is_none() && self.trashed.is_none()
    }

    /// For the command that continues an interrupted one, which must not fall back on the last snapshot.
    pub fn options(&self) -> String {
        let at = self.at.map(|at| format!(" --at {at}"));
        let id = self.id.as_ref().map(|id| format!(" --snapshot {id}"));
        let trashed = self
            .trashed
            .as_ref()
            .map(|name| format!(" --from-trash {name}"));
        let path = self
            .extent
            .path
            .as_ref()
            .map(|path| format!(" --path={}", shell_word(path)));
        let partial = self.extent.allows_damage.then(|| " --partial".to_owned());
        let force = self.is_forced.then(|| " --force".to_owned());
        [at, id, trashed, path, partial, force]
            .into_iter()
            .flatten()
            .collect()
    }

    pub fn find(
        &self,
        all: &[Snapshot],
        claim: &ObjectKey,
        volume: Option<&str>,
    ) -> Result<Snapshot, PlanError> {
        let host = claim_name(claim);
        let is_wanted = |one: &Snapshot| {
            one.host == host
                && volume.is_none_or(|volume| volume == one.volume)
                && self.id.as_ref().is_none_or(|id| one.id.starts_with(id))
        };
        let missing = || {
            let wanted = match (self.at, &self.id) {
                (Some(at), _) => format!("snapshot taken by {at:.0}"),
                (None, Some(id)) => format!("snapshot {id}"),
                (None, None) => "snapshot".to_owned(),
            };
            let is_namesake = |one: &&Snapshot| {
                one.host != host && one.host.split('/').nth(1) == Some(claim.name.as_str())
            };
            let namesake = all.iter().find(is_namesake);
            let hint = namesake
                .map(|one| format!(" (but has some of {}: check -n)", Title::of_key(&one.host)));
            let hint = hint.unwrap_or_default();
            PlanError::NoSnapshot {
                wanted,
                claim: host.clone(),
                hint,
            }
        };
        snapshot::latest(all, self.at, is_wanted)
            .cloned()
            .ok_or_else(missing)
    }
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use super::*;

    #[test]
    fn a_selection_is_named_in_errors_and_in_the_command_to_repeat() {
        let stored = [Snapshot {
            host: "home/photos".to_owned(),
            ..Snapshot::default()
        }];
        let selection = Selection {
            at: "2026-07-01T12:00:00Z".parse().ok(),
            ..Selection::default()
        };
        assert_eq!(selection.options(), " --at 2026-07-01T12:00:00Z");
        let found = selection.find(&stored, &ObjectKey::new("default", "photos"), None);
        let error = found.unwrap_err().to_string();
        assert!(
            error.contains("by 2026-07-01T12:00:00Z") && error.contains("home/photos"),
            "{error}"
        );
        let id = Some("963f".to_owned());
        assert_eq!(
            Selection {
                id,
                ..Selection::default()
            }
            .options(),
            " --snapshot 963f"
        );
    }
}
