//! The image routes. Servers and `sampan compose` call them; other nodes lack the permission `nodes/proxy`, and need a ticket.

use std::io::SeekFrom;
use std::time::Duration;

use axum::extract::{Path, State};
use bytes::Bytes;
use http::{Response, StatusCode};
use sampan_util::task;
use serde::de::DeserializeOwned;
use tokio::io::AsyncSeekExt as _;
use tokio_util::io::ReaderStream;

use super::query::Query;
use super::route::{Shared, not_found};
use super::{HandlerResult, HttpError, ServerContext, json};
use crate::images::Puller;

const MAX_PULL_REQUEST_BYTES: usize = 4096;
const READ_BYTES: usize = 256 << 10;
const PEER_WRITE_TIMEOUT: Duration = Duration::from_secs(60);

fn puller(context: &ServerContext) -> Result<&Puller, HttpError> {
    context.state.puller.as_ref().ok_or_else(not_found)
}

fn parse<T: DeserializeOwned>(body: &[u8]) -> Result<T, HttpError> {
    serde_json::from_slice(body)
        .map_err(|error| HttpError::new(StatusCode::BAD_REQUEST, error.to_string()))
}

pub(super) async fn inventory(State(context): Shared) -> HandlerResult {
    let images = puller(&context)?.inventory().await?;
    Ok(json(&serde_json::json!(images)))
}

pub(super) async fn offer(State(context): Shared, body: Bytes) -> HandlerResult {
    let offer = puller(&context)?.offer(&parse::<String>(&body)?).await;
    Ok(json(&serde_json::json!(offer)))
}

fn parse_small<T: DeserializeOwned>(body: &[u8]) -> Result<T, HttpError> {
    if body.len() > MAX_PULL_REQUEST_BYTES {
        let message = format!("the request is larger than {MAX_PULL_REQUEST_BYTES} bytes");
        return Err(HttpError::new(StatusCode::PAYLOAD_TOO_LARGE, message));
    }
    parse(body)
}

pub(super) async fn lookup(State(context): Shared, body: Bytes) -> HandlerResult {
    let response = puller(&context)?.look_up(&parse_small(&body)?).await;
    Ok(json(&serde_json::json!(response)))
}

pub(super) async fn pull(State(context): Shared, body: Bytes) -> HandlerResult {
    let response = puller(&context)?.pull_on_request(parse_small(&body)?).await;
    Ok(json(&serde_json::json!(response)))
}

pub(super) async fn ticket(State(context): Shared, body: Bytes) -> HandlerResult {
    let response = puller(&context)?.issue_ticket(parse(&body)?).await;
    Ok(json(&serde_json::json!(response)))
}

pub(super) async fn blob(
    State(context): Shared,
    Path(digest): Path<String>,
    query: Query,
) -> HandlerResult {
    send_blob(puller(&context)?, &digest, &query).await
}

pub(super) async fn ticketed_blob(
    State(context): Shared,
    Path((ticket, digest)): Path<(String, String)>,
    query: Query,
) -> HandlerResult {
    let puller = puller(&context)?;
    let granted = puller.granted_by(&ticket);
    if !granted.is_some_and(|granted| granted.digests.contains(&digest)) {
        return Err(unauthorized());
    }
    let response = send_blob(puller, &digest, &query).await?;
    Ok(response.map(|body| sampan_net::with_write_timeout(body, PEER_WRITE_TIMEOUT)))
}

pub(super) async fn ticketed_state(
    State(context): Shared,
    Path(ticket): Path<String>,
) -> HandlerResult {
    let puller = puller(&context)?;
    let granted = puller.granted_by(&ticket).ok_or_else(unauthorized)?;
    let state = puller.download_state(&granted.image).await;
    Ok(json(&serde_json::json!(state)))
}

fn unauthorized() -> HttpError {
    HttpError::new(StatusCode::UNAUTHORIZED, "Unauthorized")
}

async fn send_blob(puller: &Puller, digest: &str, query: &Query) -> HandlerResult {
    let bad_offset = || HttpError::new(StatusCode::BAD_REQUEST, "offset is not a number of bytes");
    let offset = query.first("offset").unwrap_or("0");
    let offset: u64 = offset.parse().map_err(|_| bad_offset())?;

    let path = puller.blob_file(digest).ok_or_else(not_found)?;
    let mut file = tokio::fs::File::open(path).await.map_err(|_| not_found())?;
    file.seek(SeekFrom::Start(offset))
        .await
        .map_err(|_| bad_offset())?;

    let body = sampan_net::stream_body(ReaderStream::with_capacity(file, READ_BYTES));
    let mut response = Response::new(body);
    if offset > 0 {
        *response.status_mut() = StatusCode::PARTIAL_CONTENT;
    }
    Ok(response)
}

/// Responds with null, or with the reason for a failure.
pub(super) async fn standby(State(context): Shared, body: Bytes) -> HandlerResult {
    let (puller, request) = (puller(&context)?.clone(), parse(&body)?);
    // A caller that hangs up must not leave a private image without its pull record.
    let failure =
        match task::spawn_plain(async move { puller.keep_on_standby(request).await }).await {
            Ok(result) => result.err().map(|error| error.to_string()),
            Err(panic) => Some(panic.to_string()),
        };
    Ok(json(&failure.into()))
}
