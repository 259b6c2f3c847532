//! `etcd.json`, which a server on etcd has instead of a database. It prevents the server from starting on other data,
//! and gives `sampan backup` the location of the store.

use std::path::{Path, PathBuf};

use sampan_pki::files::{self, PRIVATE};
use sampan_store::raft::MemberId;
use serde::{Deserialize, Serialize};

use crate::Endpoints;

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct Marker {
    pub cluster_id: String,
    pub member: MemberId,
    /// As of the last start.
    pub endpoints: Endpoints,
    /// The server has not finished creating the cluster, so its own database still counts.
    pub pending: bool,
}

impl Marker {
    /// For a new member of a cluster.
    pub fn new(cluster_id: String, endpoints: Endpoints) -> Self {
        Self {
            cluster_id,
            member: rand::random_range(1..=MemberId::MAX),
            endpoints,
            pending: false,
        }
    }

    /// For the first member of a cluster that is yet to be created.
    pub fn pending(endpoints: Endpoints) -> Self {
        Self {
            pending: true,
            ..Self::new(format!("{:032x}", rand::random::<u128>()), endpoints)
        }
    }

    pub fn path(directory: &Path) -> PathBuf {
        directory.join("etcd.json")
    }

    pub fn read(directory: &Path) -> Result<Option<Self>, sampan_store::Error> {
        let path = Self::path(directory);
        let damaged = |what: String| sampan_store::Error::Corrupt {
            path: path.display().to_string(),
            what,
        };
        let text = sampan_util::disk::read(&path)?;
        let marker = text.map(|text| serde_json::from_slice(&text)).transpose();
        marker.map_err(|error| damaged(format!("{error}; run `sampan member rejoin`")))
    }

    /// The marker of a server whose data is in etcd.
    pub fn read_established(directory: &Path) -> Result<Option<Self>, sampan_store::Error> {
        Ok(Self::read(directory)?.filter(|marker| !marker.pending))
    }

    pub fn write(&self, directory: &Path) -> Result<(), sampan_pki::Error> {
        files::create_private_dir(directory)?;
        let text = crate::layout::to_json(self);
        files::write_atomic(&Self::path(directory), &text, PRIVATE)
    }
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use super::*;

    /// This text never changes.
    #[test]
    fn a_released_marker_is_read() {
        let text = r#"{"clusterId":"c","member":7,"pending":false,
            "endpoints":{"urls":["https://e:2379"],"caFile":"/ca.crt","certFile":null,"keyFile":null}}"#;
        let marker: Marker = serde_json::from_str(text).unwrap();
        assert_eq!((&*marker.cluster_id, marker.member), ("c", 7));
        assert_eq!(marker.endpoints.ca_file, Some("/ca.crt".into()));
    }
}
