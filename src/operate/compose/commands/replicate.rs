//! `up --replicated`: sizes each claim, and converts it as `sampan volume convert` does.

use std::io;
use std::os::unix::fs::MetadataExt as _;
use std::path::Path;

use sampan_api::json::Json as _;
use sampan_client::ObjectKey;
use sampan_cluster::ha::members::{MemberList, PATH as MEMBERS_PATH};
use sampan_message::Title;
use sampan_replication::protocol::arbiter::has_quorum_without;
use sampan_types::keys;
use sampan_types::replicated::MAX_BYTES;
use sampan_volumes_backup_commands as data;
use sampan_volumes_backup_commands::Operation;
use sampan_volumes_backup_core::Volume;
use sampan_volumes_replicated as replicated;
use serde_json::Value;

use super::api::{is_schedulable, is_server};
use super::error::{CommandError, Result};
use super::facts::Survey;
use super::images::pulling_node;
use super::storage::{VolumeCopy, walk};
use super::{Session, refuse};
use crate::plan::{Claim, ClaimSource, Plan};

const GIB: u64 = 1 << 30;

/// Why a claim gets no size.
#[derive(Debug, thiserror::Error)]
pub enum SizeError {
    #[error("cannot measure its data; run this there with sudo, or give --size")]
    Unknown,
    #[error("its {} MiB do not fit into {} MiB; see --size and --leave-out", .used >> 20, .bytes >> 20)]
    TooSmall { used: u64, bytes: u64 },
}

/// A claim that is to be converted or grown.
pub(super) struct Conversion<'a> {
    pub(super) claim: &'a Claim,
    /// `None` to finish an interrupted conversion.
    bytes: Option<u64>,
    /// The node with the data; `None` if that is replicated already.
    node: Option<String>,
}

impl Session {
    /// Fails if the cluster's nodes cannot hold copies. DRBD and space are checked by a conversion, before it stops a Pod.
    pub(super) async fn check_replication(
        &self,
        conversions: &[Conversion<'_>],
        survey: &Survey,
    ) -> Result<()> {
        let sources = Vec::from_iter(
            conversions
                .iter()
                .filter_map(|conversion| conversion.node.as_deref()),
        );
        if sources.is_empty() {
            return Ok(());
        }
        let class = self.get("StorageClass", replicated::CLASS).await?;
        if class.is_none() {
            return Err(CommandError::ReplicationDisabled);
        }
        refuse(obstacle(&survey.nodes, &self.voters(survey).await?, &sources).as_slice())
    }

    /// The claims that an interrupted conversion holds.
    pub(super) async fn converting(&self, volumes: &[Volume]) -> Result<Vec<String>> {
        let mut claims = Vec::new();
        for volume in volumes.iter().filter(|volume| volume.hold().is_some()) {
            let operation = self.admin.holds.operation_on(&volume.claim).await;
            if operation.map_err(|error| CommandError::Volumes(error.into()))?
                == Some(Operation::Convert)
            {
                claims.push(volume.claim.name.clone());
            }
        }
        Ok(claims)
    }

    /// The servers that make up the datastore's quorum.
    async fn voters(&self, survey: &Survey) -> Result<Vec<String>> {
        let MemberList { members } =
            serde_json::from_slice(&self.access.transport.get_path(MEMBERS_PATH).await?)?;

        if members.is_empty() {
            // A sole server, which need not be a node.
            let server = survey.nodes.iter().find(|node| is_server(node));
            return Ok(vec![server.map_or("", |node| node.name()).to_owned()]);
        }

        // An external etcd decides between two servers as a witness does.
        let has_etcd = members.iter().any(|member| member.etcd);
        let voters = members.iter().filter(|member| has_etcd || member.voter);
        Ok(voters
            .map(|member| member.name.clone())
            .chain(has_etcd.then(String::new))
            .collect())
    }

    pub(super) async fn replicate(
        &self,
        conversions: &[Conversion<'_>],
        survey: &Survey,
    ) -> Result<()> {
        for Conversion { claim, bytes, .. } in conversions {
            let name = &claim.name;
            self.note(&format!(
                "volume {name}: replicating",
                name = Title::own(name)
            ));
            self.bind(claim, survey).await?;
            let key = ObjectKey::new(&self.namespace, name);
            let converted =
                data::convert_to_replicated(&self.admin, &key, *bytes, data::Consent::Given).await;
            for volume in
                converted.map_err(|error| CommandError::Replication(name.clone(), error.into()))?
            {
                let original = match &claim.source {
                    ClaimSource::Bind { path } => path.display().to_string(),
                    _ => volume.replaced.unwrap_or_default(),
                };
                self.note(&format!(
                    "volume {name}: replicated; the original stays in {original}, and is no longer used",
                    name = Title::own(name)
                ));
            }
            self.annotate(
                "Namespace",
                &self.namespace,
                keys::COMPOSE_REPLICATED,
                Some("true"),
            )
            .await?;
        }
        if survey.options.replicated && survey.record.annotation(keys::COMPOSE_REPLICATED).is_none()
        {
            self.annotate(
                "Namespace",
                &self.namespace,
                keys::COMPOSE_REPLICATED,
                Some("true"),
            )
            .await?;
        }
        Ok(())
    }
}

fn obstacle(nodes: &[Value], voters: &[String], sources: &[&str]) -> Option<String> {
    let eligible = nodes
        .iter()
        .filter(|node| is_schedulable(node) && has_quorum_without(voters, node.name()));
    let eligible = Vec::from_iter(eligible.map(|node| node.name()));
    if eligible.len() < 2 {
        return Some("--replicated needs two nodes that are ready, and a third vote: three servers, two and a witness, or one server and two agents".to_owned());
    }
    let source = sources.iter().find(|source| !eligible.contains(source))?;
    Some(format!(
        "node {source} cannot hold a replicated volume: it is not ready, is cordoned, or the quorum depends on it"
    ))
}

/// What is left to convert. `sizes` are the values of `--size`, by claim or with an empty name for all.
pub(super) fn conversions<'a>(
    plan: &'a Plan,
    survey: &Survey,
    volumes: &[Volume],
    converting: &[String],
    copies: &[VolumeCopy],
    sizes: &[(String, u64)],
) -> Result<Vec<Conversion<'a>>> {
    let claims = Vec::from_iter(plan.claims.iter().filter(|claim| claim.replicate));
    let names = Vec::from_iter(claims.iter().map(|claim| claim.name.as_str()));
    for (name, bytes) in sizes {
        if !survey.options.replicated || !(GIB..=MAX_BYTES).contains(bytes) {
            return Err(CommandError::InvalidSize);
        }
        if !name.is_empty() && !names.contains(&name.as_str()) {
            return Err(CommandError::NoSuchClaim {
                claim: name.clone(),
                known: names.join(", "),
            });
        }
    }
    let size_of = |name: &str| sizes.iter().rfind(|size| size.0 == name).map(|size| size.1);

    let mut conversions = Vec::new();
    for claim in claims {
        let name = &claim.name;
        let volume = volumes.iter().find(|volume| volume.claim.name == *name);
        let is_lost = survey
            .claim(name)
            .is_some_and(|live| live.text("status.phase") == "Lost");
        if is_lost || volume.is_some_and(|volume| volume.replicated().is_some()) {
            // The hold of a restore or a move is not ours to end.
            let is_held = volume.and_then(Volume::hold).is_some();
            if converting.contains(name) || (!is_held && (is_lost || size_of(name).is_some())) {
                conversions.push(Conversion {
                    claim,
                    bytes: size_of(name),
                    node: None,
                });
            }
            continue;
        }

        let node = match volume {
            Some(volume) => volume.node.clone(),
            None => pulling_node(survey)?.to_owned(),
        };
        let copy = copies.iter().find(|copy| copy.claim == *name);
        let used = used_bytes(claim, volume, copy, survey.local_nodes.contains(&node));
        let bytes = size_for(used, size_of(name).or(size_of("")));
        let bytes = bytes.map_err(|source| CommandError::Size {
            claim: name.clone(),
            node: node.clone(),
            source,
        })?;
        conversions.push(Conversion {
            claim,
            bytes: Some(bytes),
            node: Some(node),
        });
    }
    Ok(conversions)
}

/// How much data a claim has or will get: measured on this machine, or else as of its last backup.
fn used_bytes(
    claim: &Claim,
    volume: Option<&Volume>,
    copy: Option<&VolumeCopy>,
    is_local: bool,
) -> Option<u64> {
    let path = match (copy, volume, &claim.source) {
        (Some(copy), _, _) => &copy.source.path,
        (None, Some(volume), _) => &volume.path,
        (None, None, ClaimSource::Bind { path }) => path,
        (None, None, _) => return Some(0),
    };
    let measured = if is_local {
        disk_usage(path).ok()
    } else {
        None
    };
    measured.or_else(|| volume?.status().bytes)
}

fn size_for(used: Option<u64>, chosen: Option<u64>) -> Result<u64, SizeError> {
    let doubled = used.map(|used| (used.min(MAX_BYTES / 2) * 2).next_multiple_of(GIB).max(GIB));
    let bytes = chosen.or(doubled).ok_or(SizeError::Unknown)?;
    let used = used.unwrap_or(0);
    if used >= bytes {
        return Err(SizeError::TooSmall { used, bytes });
    }
    Ok(bytes)
}

/// Like `du`.
fn disk_usage(root: &Path) -> io::Result<u64> {
    let mut total = 0;
    walk(root, |_, metadata| total += metadata.blocks() * 512)?;
    Ok(total)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_volume_gets_twice_its_data_and_unknown_is_not_empty() {
        for (used, chosen, expected) in [
            (Some(0), None, Some(GIB)),
            (Some(3 * GIB + 1), None, Some(7 * GIB)),
            (Some(3 * GIB), Some(2 * GIB), None),
            (Some(u64::MAX), None, None),
            (None, None, None),
            (None, Some(GIB), Some(GIB)),
        ] {
            assert_eq!(size_for(used, chosen).ok(), expected, "{used:?} {chosen:?}");
        }
    }

    #[test]
    fn a_node_that_the_quorum_needs_holds_no_copy() {
        let names = ["a", "b", "c"].map(str::to_owned);
        let status = serde_json::json!({"conditions": [{"type": "Ready", "status": "True"}]});
        let nodes = names
            .each_ref()
            .map(|name| serde_json::json!({"metadata": {"name": name}, "status": status}));
        assert_eq!(obstacle(&nodes, &names, &["a"]), None);
        assert_eq!(obstacle(&nodes, &names[..1], &["b"]), None);
        assert!(obstacle(&nodes, &names[..1], &["a"]).is_some());
        assert!(obstacle(&nodes[..2], &names[..2], &["b"]).is_some());
    }
}
