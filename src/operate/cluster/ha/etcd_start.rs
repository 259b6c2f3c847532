//! What a server does at its first start on etcd. Pure.

use sampan_etcd::transfer::Cluster;
use sampan_store::raft::DirectoryContents;

use super::start::{HasOwnCluster, Situation};

#[derive(Debug, Clone, Copy)]
pub struct EtcdSituation<'a> {
    pub local: Situation,
    /// The local database comes from `sampan restore`, and no server has run on it.
    pub is_restored: bool,
    /// The cluster that this server began to create at an earlier start.
    pub pending: Option<&'a str>,
    pub in_etcd: Option<&'a Cluster>,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum EtcdStart {
    /// With the content of the local database, if there is one.
    Found,
    /// The same, after saving the cluster that etcd holds.
    Replace,
    Join,
    Wait(&'static str),
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
pub enum EtcdRefusal {
    #[error(
        "this server is a member of a Raft cluster, so it cannot use --datastore-endpoint. To move the cluster to etcd, run \
         `sampan backup`, stop all servers, and run `sampan restore` on one; on each of the others, run `sampan member rejoin`"
    )]
    RaftMember,
    #[error(
        "this server has a cluster of its own, and etcd holds another one; nothing was changed. To go on with its own, remove \
         --datastore-endpoint. To join the one in etcd, use an empty data directory"
    )]
    Occupied,
    #[error(transparent)]
    HasOwnCluster(#[from] HasOwnCluster),
}

/// The checks that need no connection to etcd.
pub fn check(situation: &EtcdSituation<'_>) -> Result<(), EtcdRefusal> {
    match situation.local.contents {
        DirectoryContents::Member => Err(EtcdRefusal::RaftMember),
        DirectoryContents::Standalone
            if situation.local.has_server_url && !situation.is_restored =>
        {
            Err(HasOwnCluster.into())
        }
        DirectoryContents::Standalone | DirectoryContents::Empty => Ok(()),
    }
}

pub fn plan(situation: &EtcdSituation<'_>) -> Result<EtcdStart, EtcdRefusal> {
    check(situation)?;
    let local = situation.local;
    let has_data = local.contents == DirectoryContents::Standalone;
    let Some(cluster) = situation.in_etcd else {
        return Ok(
            match !has_data && (local.has_server_url || local.was_member) {
                true => EtcdStart::Wait(
                    "waiting for a first server, without --server, to create the cluster in etcd; is --datastore-endpoint right?",
                ),
                false => EtcdStart::Found,
            },
        );
    };
    let is_served = (cluster.servers.iter()).any(|one| one.is_responsive == Some(true));
    Ok(match has_data {
        _ if situation.pending == Some(&cluster.id) && !is_served => EtcdStart::Found,
        true if !situation.is_restored => return Err(EtcdRefusal::Occupied),
        true if is_served => EtcdStart::Wait(
            "waiting for all other servers on this etcd to stop, because the restored backup replaces their cluster",
        ),
        true if cluster.is_ready => EtcdStart::Replace,
        true => EtcdStart::Found,
        false if !cluster.is_ready => EtcdStart::Wait(
            "waiting for another server to finish creating the cluster in etcd; if it is gone for good, run \
             `etcdctl del --prefix /sampan/`",
        ),
        false if is_served || local.has_server_url => EtcdStart::Join,
        false => EtcdStart::Wait(
            "waiting for a server of the cluster in etcd to start, because only servers have the cluster's keys; if all are \
             gone, run `sampan restore FILE`",
        ),
    })
}

#[cfg(test)]
mod tests {
    use sampan_store::raft::MemberStatus;

    use super::*;

    #[test]
    fn only_a_restore_replaces_what_etcd_holds() {
        use DirectoryContents::{Empty, Member, Standalone};
        for (contents, facts, expected) in [
            (Empty, "", "Ok(Found"),
            (Empty, "url", "Ok(Wait"),
            (Empty, "member", "Ok(Wait"),
            (Empty, "cluster", "Ok(Wait"),
            (Empty, "cluster pending", "Ok(Found"),
            (Empty, "cluster ready", "Ok(Wait"),
            (Empty, "cluster ready url", "Ok(Join"),
            (Empty, "cluster ready served", "Ok(Join"),
            (Empty, "cluster ready served pending", "Ok(Join"),
            (Standalone, "", "Ok(Found"),
            (Standalone, "url", "Err(HasOwnCluster"),
            (Standalone, "cluster", "Err(Occupied"),
            (Standalone, "cluster ready", "Err(Occupied"),
            (Standalone, "cluster ready pending", "Ok(Found"),
            (Standalone, "cluster ready restored url", "Ok(Replace"),
            (Standalone, "cluster ready restored served", "Ok(Wait"),
            (Standalone, "cluster restored", "Ok(Found"),
            (Member, "", "Err(RaftMember"),
        ] {
            let cluster = Cluster {
                id: "c".to_owned(),
                is_ready: facts.contains("ready"),
                servers: vec![MemberStatus {
                    is_responsive: Some(facts.contains("served")),
                    ..MemberStatus::default()
                }],
            };
            let situation = EtcdSituation {
                local: Situation {
                    contents,
                    was_member: facts.contains("member"),
                    has_server_url: facts.contains("url"),
                    cluster_init: false,
                },
                is_restored: facts.contains("restored"),
                pending: Some(if facts.contains("pending") { "c" } else { "d" }),
                in_etcd: facts.contains("cluster").then_some(&cluster),
            };
            let planned = format!("{:?}", plan(&situation));
            assert!(planned.starts_with(expected), "{situation:?}: {planned}");
        }
    }
}
