//! HA clusters: joining a server ([`join`], [`admission`]), peer connections ([`peer`]), the startup plan ([`start`]),
//! and the membership API ([`members`]). Consensus itself is in `sampan_store::raft`, or left to etcd ([`store`]).

pub mod admission;
pub mod etcd_start;
pub mod join;
pub mod members;
pub mod peer;
pub mod record;
pub mod start;
pub mod store;

use axum::response::{IntoResponse, Response};
use http::StatusCode;
use http::header::CONTENT_TYPE;
use sampan_api::{Reason, Status};
use serde::Serialize;

pub(crate) fn json(code: StatusCode, document: &impl Serialize) -> Response {
    match serde_json::to_vec(document) {
        Ok(body) => (code, [(CONTENT_TYPE, "application/json")], body).into_response(),
        Err(_) => StatusCode::INTERNAL_SERVER_ERROR.into_response(),
    }
}

fn failure(reason: Reason, message: impl ToString) -> Response {
    let status = Status::new(reason, message.to_string());
    let code = StatusCode::from_u16(status.code).unwrap_or(StatusCode::INTERNAL_SERVER_ERROR);
    json(code, &status)
}

const NOT_REPLICATED: &str =
    "this server runs alone; restart it with --cluster-init to make it the first of several";
