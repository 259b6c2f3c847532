//! `server/member.json`: this server's id and its peers. It lies outside the store, so that a server that loses its
//! store knows where to join again.

use std::path::{Path, PathBuf};

use sampan_pki::files::{self, PUBLIC};
use sampan_store::raft::{MemberId, MemberStatus, Server};
use serde::{Deserialize, Serialize};

#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Record {
    /// `None` until the store exists.
    pub id: Option<MemberId>,
    pub members: Vec<Member>,
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Member {
    pub id: MemberId,
    pub name: String,
    pub address: String,
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub witness: bool,
}

impl From<MemberStatus> for Member {
    fn from(status: MemberStatus) -> Self {
        let Server {
            name,
            address,
            is_witness,
        } = status.server;
        Self {
            id: status.id,
            name,
            address,
            witness: is_witness,
        }
    }
}

pub fn path(server_dir: &Path) -> PathBuf {
    server_dir.join("member.json")
}

/// An empty file that marks a witness's directory, even after the store is lost.
pub(super) const WITNESS_MARKER: &str = "witness";

pub fn witness_marker(server_dir: &Path) -> PathBuf {
    server_dir.join(WITNESS_MARKER)
}

/// For commands that only pick an endpoint or a message by it: a marker that cannot be examined counts as absent.
pub fn is_witness(server_dir: &Path) -> bool {
    sampan_util::disk::exists(&witness_marker(server_dir)).unwrap_or(false)
}

impl Record {
    /// A damaged file still shows that this server was a member, and the store's membership rewrites it.
    pub fn load(server_dir: &Path) -> Result<Option<Self>, sampan_util::disk::Error> {
        let bytes = sampan_util::disk::read(&path(server_dir))?;
        Ok(bytes.map(|bytes| serde_json::from_slice(&bytes).unwrap_or_default()))
    }

    /// Like [`Record::load`], for callers that change nothing by it: an unreadable file counts as a damaged one.
    pub fn read(server_dir: &Path) -> Option<Self> {
        Self::load(server_dir).unwrap_or_else(|_| Some(Self::default()))
    }

    pub fn write(&self, server_dir: &Path) -> Result<(), sampan_pki::Error> {
        let text = serde_json::to_vec(self).unwrap_or_default();
        files::write_atomic(&path(server_dir), &text, PUBLIC)
    }

    /// A joiner's first record lacks the joiner, and one that cannot be read lists no member at all.
    pub fn is_alone(&self) -> bool {
        !self.members.is_empty() && self.others().next().is_none()
    }

    pub fn others(&self) -> impl Iterator<Item = &Member> {
        self.members
            .iter()
            .filter(|member| Some(member.id) != self.id)
    }

    pub fn seeds(&self) -> Vec<(MemberId, Server)> {
        let seed = |Member {
                        id,
                        name,
                        address,
                        witness,
                    }| {
            (
                id,
                Server {
                    name,
                    address,
                    is_witness: witness,
                },
            )
        };
        self.others().cloned().map(seed).collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_server_that_lists_no_other_is_alone() {
        let is_alone = |id, members: &[MemberId]| {
            let member = |id: &MemberId| Member {
                id: *id,
                name: String::new(),
                address: String::new(),
                witness: false,
            };
            let members = members.iter().map(member).collect();
            Record { id, members }.is_alone()
        };
        assert!(is_alone(Some(1), &[1]));
        assert!(!is_alone(Some(1), &[1, 2]));
        assert!(!is_alone(Some(2), &[1]) && !is_alone(None, &[1]));
        assert!(!is_alone(None, &[]));
    }
}
