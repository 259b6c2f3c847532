//! A node's report of the volume directories that no claim uses.

use std::collections::BTreeSet;
use std::path::PathBuf;

use jiff::Timestamp;
use k8s_openapi::api::core::v1::Node;
use sampan_message::{Command, Title, Untrusted, command};
use serde::{Deserialize, Serialize};

use crate::{annotation, keys};

/// The last point of a cluster's history that a directory has seen: its last backup, or the restore that filled it.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct DirectoryPosition {
    /// The cluster's lineage at that point.
    pub lineage: String,
    /// The directory supersedes the snapshots of that lineage up to this sequence number.
    pub sequence: u64,
    /// The run of a snapshot that the directory was found to be behind. Empty once the owner has chosen between them.
    #[serde(default, skip_serializing_if = "String::is_empty")]
    pub behind: String,
}

/// Why no claim uses a directory.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub enum Reason {
    /// It is in the trash. All others are unclaimed, and never expire.
    Trashed,
    /// No PersistentVolume names it.
    Orphaned,
    /// Its PersistentVolume has outlived the claim.
    Released,
    /// A restore, a move or a conversion has given its claim other data.
    Replaced,
}

impl Reason {
    /// Completes "the data is".
    pub fn state(self) -> &'static str {
        match self {
            Self::Trashed => "in the trash",
            Self::Orphaned | Self::Released => "unclaimed",
            Self::Replaced => "set aside",
        }
    }

    pub fn name(self) -> &'static str {
        match self {
            Self::Trashed => "trashed",
            Self::Orphaned => "orphaned",
            Self::Released => "released",
            Self::Replaced => "replaced",
        }
    }
}

/// A volume's directory that no claim uses.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct UnusedVolume {
    /// The value for `--from-trash`.
    pub id: String,
    /// Its former claim, as `NAMESPACE/NAME`.
    pub claim: String,
    /// The PersistentVolume that it was created for.
    pub volume: String,
    pub path: PathBuf,
    pub reason: Reason,
    pub since: Timestamp,
    /// The claim to restore it into, if it is only a part of a volume, or a rename cannot put it in its own claim's place.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub to_claim: Option<String>,
    /// Known only for a directory that is where it was created, or in the trash.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub position: Option<DirectoryPosition>,
    /// Set by the reader: a node speaks only for itself.
    #[serde(skip)]
    pub node: String,
}

impl UnusedVolume {
    /// The command that brings it back.
    pub fn command(&self) -> Command {
        let (namespace, name) = self.claim.split_once('/').unwrap_or_default();
        let claim = Title::of(namespace, name);
        let restore = command!(
            "sampan volume restore {} -n {} --from-trash {}",
            claim,
            namespace,
            self.id
        );
        match &self.to_claim {
            Some(new) => command!(restore; "--to-claim {}", new),
            None => restore,
        }
    }

    /// One sentence with its claim, its place and its command.
    pub fn describe(&self) -> String {
        let place = format!("{}:{}", self.node, self.path.display());
        format!(
            "data of claim {} is {} in {} since {:.0}; `{}` brings it back",
            Title::of_key(&self.claim),
            self.reason.state(),
            Untrusted::new(&place),
            self.since,
            self.command()
        )
    }

    /// Whether its command is safe to paste into a shell.
    pub fn is_well_formed(&self) -> bool {
        let (namespace, name) = self.claim.split_once('/').unwrap_or_default();
        let names = [namespace, name, &self.id].into_iter();
        names.chain(self.to_claim.as_deref()).all(is_name)
    }
}

#[derive(Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub struct Inventory {
    /// The most important first: what a claim lacks, then what it was given up for; and of each, the newest.
    pub volumes: Vec<UnusedVolume>,
    /// How many more there are.
    pub omitted: usize,
    /// The directories that could not be read. Their volumes are listed as they were last seen.
    pub unreadable: BTreeSet<PathBuf>,
}

impl Inventory {
    pub fn of(node: &Node) -> Self {
        let text = annotation(&node.metadata, keys::UNUSED_VOLUMES).unwrap_or_default();
        Self::parse(node.metadata.name.as_deref().unwrap_or_default(), text)
    }

    /// Reads the annotation of the Node of this name.
    pub fn parse(node: &str, text: &str) -> Self {
        let mut inventory: Self = serde_json::from_str(text).unwrap_or_default();
        inventory.volumes.retain(UnusedVolume::is_well_formed);
        for volume in &mut inventory.volumes {
            node.clone_into(&mut volume.node);
        }
        inventory
    }
}

pub fn is_name(text: &str) -> bool {
    text.starts_with(|letter: char| letter.is_ascii_alphanumeric())
        && text.chars().all(is_name_letter)
}

pub fn is_name_letter(letter: char) -> bool {
    matches!(letter, 'a'..='z' | '0'..='9' | '-' | '.')
}
