//! The routes of image sharing. Servers call them; other nodes lack the permission `nodes/proxy`.

use axum::extract::{Path, State};
use bytes::Bytes;
use http::{Response, StatusCode};
use sampan_util::task;
use serde::de::DeserializeOwned;
use tokio_util::io::ReaderStream;

use super::route::{Shared, not_found};
use super::{HandlerResult, HttpError, ServerContext, json};
use crate::images::Puller;

const READ_BYTES: usize = 256 << 10;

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

pub(super) async fn blob(State(context): Shared, Path(digest): Path<String>) -> HandlerResult {
    let path = puller(&context)?.blob_file(&digest).ok_or_else(not_found)?;
    let file = tokio::fs::File::open(path).await.map_err(|_| not_found())?;
    Ok(Response::new(sampan_net::stream_body(
        ReaderStream::with_capacity(file, READ_BYTES),
    )))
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
