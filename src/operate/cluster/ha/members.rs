//! The routes behind `sampan member`. They are mounted behind authentication and authorization.

use std::sync::Arc;

use axum::Router;
use axum::extract::{Path, State};
use axum::response::Response;
use axum::routing::{delete, get};
use http::StatusCode;
use sampan_api::Reason;
use sampan_store::Error;
use sampan_store::raft::{MemberStatus, RemoveError};
use serde::{Deserialize, Serialize};

use super::store::MemberStore;
use super::{NOT_REPLICATED, failure, json};

pub const PATH: &str = "/sampan/v1/members";

/// Empty on a server that runs alone.
#[derive(Debug, Clone, Default, Serialize, Deserialize)]
pub struct MemberList {
    pub members: Vec<MemberView>,
}

#[derive(Debug, Clone, Default, Serialize, Deserialize)]
pub struct MemberView {
    pub id: String,
    pub name: String,
    pub address: String,
    pub voter: bool,
    pub leader: bool,
    #[serde(default)]
    pub witness: bool,
    /// Absent without a leader.
    pub responsive: Option<bool>,
    /// In log entries.
    pub lag: Option<u64>,
    #[serde(default, rename = "diskFault")]
    pub disk_fault: bool,
    /// The servers share an external etcd, and so need no quorum of their own.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub etcd: bool,
}

impl From<MemberStatus> for MemberView {
    fn from(status: MemberStatus) -> Self {
        Self {
            id: format!("{:016x}", status.id),
            name: status.server.name,
            address: status.server.address,
            voter: status.is_voter,
            leader: status.is_leader,
            witness: status.server.is_witness,
            responsive: status.is_responsive,
            lag: status.lag,
            disk_fault: status.has_disk_fault,
            etcd: false,
        }
    }
}

type Store = State<Option<Arc<MemberStore>>>;

pub fn router(store: Option<Arc<MemberStore>>) -> Router {
    Router::new()
        .route(PATH, get(list))
        .route(&format!("{PATH}/{{name}}"), delete(remove))
        .with_state(store)
}

async fn list(State(store): Store) -> Response {
    let mut list = MemberList::default();
    if let Some(store) = store {
        let view = |status: MemberStatus| MemberView {
            etcd: store.is_etcd(),
            ..status.into()
        };
        list.members = Vec::from_iter(store.current_members().await.into_iter().map(view));
        list.members.sort_by(|a, b| a.name.cmp(&b.name));
    }
    json(StatusCode::OK, &list)
}

async fn remove(State(store): Store, Path(name): Path<String>) -> Response {
    let Some(store) = store else {
        return failure(Reason::Conflict, NOT_REPLICATED);
    };
    let is_meant = |one: &MemberStatus| {
        one.server.name.eq_ignore_ascii_case(&name) || format!("{:016x}", one.id) == name
    };
    let Some(member) = store.all_members().await.into_iter().find(is_meant) else {
        return failure(
            Reason::NotFound,
            format!("the cluster has no server {name:?}; see `sampan member list`"),
        );
    };
    match store.remove(member.id).await {
        Ok(()) => json(StatusCode::OK, &MemberView::from(member)),
        Err(RemoveError::Refused(why)) => failure(
            Reason::Conflict,
            format!("cannot remove {}: {why}", member.server.name),
        ),
        Err(RemoveError::Store(Error::Unknown)) => failure(
            Reason::Timeout,
            "the removal was not confirmed in time; see `sampan member list`",
        ),
        Err(error) => failure(Reason::ServiceUnavailable, error),
    }
}
