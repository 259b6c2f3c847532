//! The store of an HA server, on Raft or etcd.

use std::ops::Deref;
use std::sync::Arc;

use sampan_etcd::EtcdStore;
pub use sampan_etcd::EtcdVoter;
use sampan_store::raft::{MemberId, MemberStatus, RaftStore, RemoveError};
use sampan_store::{Error, Role, Store, Term};

pub enum MemberStore {
    Raft(Arc<RaftStore>),
    Etcd(Arc<EtcdStore>),
}

impl Deref for MemberStore {
    type Target = dyn Store;

    fn deref(&self) -> &Self::Target {
        match self {
            Self::Raft(store) => &**store,
            Self::Etcd(store) => &**store,
        }
    }
}

impl MemberStore {
    pub fn as_store(&self) -> Arc<dyn Store> {
        match self {
            Self::Raft(store) => store.clone(),
            Self::Etcd(store) => store.clone(),
        }
    }

    pub fn raft(&self) -> Option<&Arc<RaftStore>> {
        match self {
            Self::Raft(store) => Some(store),
            Self::Etcd(_) => None,
        }
    }

    pub fn is_etcd(&self) -> bool {
        self.raft().is_none()
    }

    pub fn id(&self) -> MemberId {
        match self {
            Self::Raft(store) => store.id(),
            Self::Etcd(store) => store.id(),
        }
    }

    /// The leader, as of a moment after the call. This server has then applied all earlier writes.
    pub async fn confirmed_leader(&self) -> Result<Term, Error> {
        if let Some(barrier) = self.barrier() {
            barrier.await?;
        }
        match self {
            Self::Raft(store) => store.leader().ok_or(Error::NoQuorum),
            Self::Etcd(store) => store.current_leader().await?.ok_or(Error::NotLeader),
        }
    }

    /// The members as this one sees them.
    pub fn members(&self) -> Vec<MemberStatus> {
        match self {
            Self::Raft(store) => store.members(),
            Self::Etcd(store) => store.members(),
        }
    }

    /// The members as the leader or etcd sees them, or the local view if neither is reachable.
    pub async fn current_members(&self) -> Vec<MemberStatus> {
        match self {
            Self::Raft(store) => store.members_from_leader().await,
            Self::Etcd(store) => store.current_members().await,
        }
    }

    /// The members for a leader that must leave none out.
    pub async fn all_members(&self) -> Vec<MemberStatus> {
        match self {
            Self::Raft(store) => store.members(),
            Self::Etcd(store) => store.current_members().await,
        }
    }

    /// The members of etcd itself; none on Raft.
    pub async fn etcd_voters(&self) -> Result<Vec<EtcdVoter>, Error> {
        match self {
            Self::Raft(_) => Ok(Vec::new()),
            Self::Etcd(store) => store.voters().await,
        }
    }

    pub async fn remove(&self, member: MemberId) -> Result<(), RemoveError> {
        match self {
            Self::Raft(store) => store.remove(member).await,
            Self::Etcd(store) => store.remove(member).await,
        }
    }

    pub fn set_address(&self, address: String) {
        match self {
            Self::Raft(store) => store.set_address(address),
            Self::Etcd(store) => store.set_address(address),
        }
    }

    /// Why this server is not ready, if so.
    pub fn problem(&self) -> Option<Error> {
        match self {
            Self::Raft(store) => (store.disk_problem())
                .or_else(|| (*store.role().borrow() == Role::NoQuorum).then_some(Error::NoQuorum)),
            Self::Etcd(store) => store.problem(),
        }
    }

    pub async fn decline_leadership(&self) {
        match self {
            Self::Raft(store) => store.decline_leadership().await,
            Self::Etcd(store) => store.decline_leadership().await,
        }
    }

    pub async fn forget_history(&self) -> Result<(), Error> {
        match self {
            Self::Raft(store) => store.forget_history().await,
            Self::Etcd(store) => store.forget_history().await,
        }
    }
}
