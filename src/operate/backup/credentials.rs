//! Keeps out after a restore what was locked out since the backup: revoked nodes, the keys of deleted ones, and deleted
//! or replaced join tokens.

use std::collections::{BTreeMap, BTreeSet};
use std::fs;
use std::path::Path;

use k8s_openapi::api::core::v1::{ConfigMap, Node};
use sampan_client::Resource as _;
use sampan_client::node_trust::{self, NodeTrust};
use sampan_pki::JoinToken;
use sampan_pki::files::{PRIVATE, write_atomic};
use sampan_pki::node_name::node_of;
use sampan_store::Record;
use sampan_store::sqlite::{Loader, Snapshot};
use sampan_util::disk;

use super::StoreCopy;

pub(super) const NODES: &str = "/registry/core/nodes/";
const SECRETS: &str = "/registry/core/secrets/kube-system/";
const CONFIG_MAPS: &str = "/registry/core/configmaps/kube-system/";
const TOKEN_FILES: [&str; 3] = ["token", "node-token", "agent-token"];

/// What became of the revocations since the backup.
#[derive(Debug, Default)]
pub enum RestoredRevocations {
    /// This machine has no newer state of the cluster.
    #[default]
    OfBackup,
    /// With the nodes that were revoked after the backup.
    Kept(Vec<String>),
    /// The newer state could not be read.
    Lost(anyhow::Error),
}

/// The part of a store that decides which machines may connect.
#[derive(Default)]
struct Credentials {
    trust: NodeTrust,
    trust_map: Option<ConfigMap>,
    /// The Secrets of expiring tokens and of nodes' pinned keys, by store key.
    secrets: BTreeSet<String>,
    /// By name. Empty if Nodes are encrypted.
    node_uids: BTreeMap<String, Option<String>>,
}

impl Credentials {
    fn read(snapshot: &Snapshot) -> anyhow::Result<Self> {
        let mut found = Self::default();
        snapshot.scan(|Record { key, value, .. }| {
            if key.strip_prefix(CONFIG_MAPS) == Some(node_trust::NAME) {
                anyhow::ensure!(value.starts_with(b"{"), "ConfigMaps are encrypted");
                found.trust =
                    NodeTrust::parse(found.trust_map.insert(serde_json::from_slice(&value)?))?;
            } else if key
                .strip_prefix(SECRETS)
                .is_some_and(|name| name.starts_with("bootstrap-token-") || node_of(name).is_some())
            {
                found.secrets.insert(key.to_string());
            } else if let Some(name) = key.strip_prefix(NODES)
                && let Ok(node) = Node::from_bytes(&value)
            {
                found.node_uids.insert(name.to_owned(), node.metadata.uid);
            }
            Ok(())
        })?;
        Ok(found)
    }
}

/// Applies the revocations and tokens of the stopped server in `data_dir` to `restored`, the unpacked server directory
/// of the same cluster. Damage is the usual reason for a restore, so only a failure to write is an error.
pub(super) fn carry_over(data_dir: &Path, restored: &Path) -> anyhow::Result<RestoredRevocations> {
    let snapshot = Snapshot::open(&super::database(restored))?;
    let copy = StoreCopy::open(data_dir);
    if copy
        .as_ref()
        .is_ok_and(|copy| is_behind(&copy.snapshot, &snapshot))
    {
        return Ok(RestoredRevocations::OfBackup);
    }

    let tokens = read_tokens(&data_dir.join("server"));
    for (name, text) in tokens.iter().flatten() {
        write_atomic(&restored.join(name), text.as_bytes(), PRIVATE)?;
    }

    let read_both = || {
        let current = Credentials::read(&copy?.snapshot)?;
        anyhow::Ok((current, Credentials::read(&snapshot)?))
    };
    let (current, backup) = match read_both() {
        Ok(both) => both,
        Err(error) => return Ok(RestoredRevocations::Lost(error)),
    };

    // As after `sampan node revoke`, the other nodes drop the machine from the overlay, and its name is free.
    let mut trust = backup.trust.clone();
    let revoked = merge(&mut trust, current.trust);
    let mut dropped = &backup.secrets - &current.secrets;
    dropped.extend(revoked.iter().map(|node| format!("{NODES}{node}")));
    // Another machine may have taken the name of a deleted one, whose key must not come back.
    let replaced = backup
        .node_uids
        .iter()
        .filter_map(|(name, uid)| (current.node_uids.get(name)? != uid).then_some(name));
    for node in revoked.iter().chain(replaced) {
        dropped.extend(
            sampan_pki::node_name::secret_name(node).map(|name| format!("{SECRETS}{name}")),
        );
    }
    let map = current
        .trust_map
        .filter(|_| trust != backup.trust)
        .map(|map| trust.stored_in(map));
    if map.is_some() || !dropped.is_empty() {
        rewrite(snapshot, restored, dropped, map)?;
    }
    Ok(tokens.map_or_else(RestoredRevocations::Lost, |_| {
        RestoredRevocations::Kept(revoked)
    }))
}

/// The names of the Secrets in `kube-system` of an unpacked server directory.
pub(super) fn system_secrets(server_dir: &Path) -> anyhow::Result<BTreeSet<String>> {
    let mut names = BTreeSet::new();
    Snapshot::open(&super::database(server_dir))?.scan(|record| {
        names.extend(record.key.strip_prefix(SECRETS).map(str::to_owned));
        anyhow::Ok(())
    })?;
    Ok(names)
}

/// Whether a store is known to be older than the backup, as on an old disk image. Its tokens may be retired ones.
fn is_behind(current: &Snapshot, backup: &Snapshot) -> bool {
    let mut newest = 0;
    let scanned = backup.scan(|record| {
        newest = record.revision;
        anyhow::Ok(())
    });
    scanned.is_ok() && current.check().is_ok_and(|ceiling| ceiling < newest)
}

/// The files of the permanent tokens, which only fit together: all or none.
fn read_tokens(server_dir: &Path) -> anyhow::Result<Vec<(&'static str, String)>> {
    let read = |name| anyhow::Ok(disk::read_text(&server_dir.join(name))?.map(|text| (name, text)));
    let mut files = Vec::new();
    for name in TOKEN_FILES {
        files.extend(read(name)?);
    }
    // A server writes full tokens, while any garbage would pass for a bare password.
    let is_full =
        |text: &str| JoinToken::parse(text).is_ok_and(|token| token.authority_hash.is_some());
    let is_whole = files.iter().any(|(name, _)| *name == "token")
        && files.iter().all(|(_, text)| is_full(text));
    anyhow::ensure!(is_whole, "a token file is missing or damaged");
    files.extend(read("token.digest")?);
    // Beside the backup's copy, a newer token that is cut within its password would pass for the owner's edit.
    files.extend(read("token.copy").unwrap_or_default());
    Ok(files)
}

/// Makes `trust` refuse all that `other` does, since either may be the newer. Returns the nodes that this revokes.
fn merge(trust: &mut NodeTrust, mut other: NodeTrust) -> Vec<String> {
    other
        .nodes
        .retain(|name, generation| trust.nodes.get(name).is_none_or(|known| known < generation));
    let revoked = other.nodes.keys().cloned().collect();
    trust.nodes.extend(other.nodes);
    trust.uids.extend(other.uids);
    trust.tokens.extend(other.tokens);
    trust.generation = trust.generation.max(other.generation);
    trust.shared_identities_ended |= other.shared_identities_ended;
    revoked
}

/// Replaces the unpacked store by a copy without the `dropped` keys, and with another record of revocations.
fn rewrite(
    snapshot: Snapshot,
    server_dir: &Path,
    mut dropped: BTreeSet<String>,
    trust: Option<ConfigMap>,
) -> anyhow::Result<()> {
    let scratch = sampan_data_dir::Scratch::create(server_dir, "rewrite")?;
    let (old, new) = (super::database(server_dir), super::database(&scratch.path));
    let (mut loader, revision) = (Loader::create(&new)?, snapshot.check()? + 1);
    if let Some(map) = trust {
        let key = format!("{CONFIG_MAPS}{}", node_trust::NAME);
        loader.insert(Record {
            key: key.as_str().into(),
            value: serde_json::to_vec(&map)?.into(),
            created: revision,
            revision,
        })?;
        dropped.insert(key);
    }
    snapshot.scan(|record| match dropped.contains(&*record.key) {
        true => Ok(()),
        false => loader.insert(record),
    })?;
    loader.finish(revision)?;

    drop(snapshot);
    fs::remove_dir_all(&old.directory)?;
    fs::rename(&new.directory, &old.directory)?;
    Ok(fs::write(
        server_dir.join(sampan_data_dir::RESTORED_STORE),
        "",
    )?)
}
