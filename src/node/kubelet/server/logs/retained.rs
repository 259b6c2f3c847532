//! `/composeLogs`: the log of a Compose container's earlier runs, which `/containerLogs` does not have.

use std::io::{self, ErrorKind};
use std::path::PathBuf;
use std::sync::Arc;

use http::StatusCode;
use jiff::Timestamp;
use k8s_openapi::api::core::v1::Pod;
use sampan_util::task;
use tokio::sync::mpsc;

use super::reader::LogSource;
use super::select::LogFilter;
use super::{BUFFERED, LogOptions, streamed};
use crate::pod;
use crate::retained::log::count_lines;
use crate::retained::store::{RetainedContainer, Store};
use crate::server::query::Query;
use crate::server::route::RequestTarget;
use crate::server::{HandlerResult, HttpError, ServerState};

/// A file to send, and how many of its last lines.
type Part = (PathBuf, Option<u64>);

/// Sends what precedes the latest run in the target's Pod. `tailLines` counts that run's lines too.
///
/// With `stopped=true`, the target has no run, and gets the whole logs of the containers that no other Pod has.
pub(in crate::server) async fn serve(
    state: &ServerState,
    target: &RequestTarget,
    query: &Query,
) -> HandlerResult {
    let options = LogOptions::parse(query, Timestamp::now())?;
    let (store, pods) = (Store::new(&state.data_dir), state.lookup.pods_as_received());
    let (target, is_stopped, tail) = (target.clone(), query.is_true("stopped"), options.tail_lines);
    let found = task::spawn_blocking(move || {
        let mut parts = Vec::new();
        for container in store.list().map_err(io::Error::other)? {
            if is_meant(&container, &target, &pods, is_stopped) {
                parts.extend(parts_of(&container, tail, is_stopped)?);
            }
        }
        Ok(parts)
    });
    let parts = found
        .await
        .unwrap_or_else(|error| Err(io::Error::other(error)));
    let parts = parts
        .map_err(|error| HttpError::new(StatusCode::INTERNAL_SERVER_ERROR, error.to_string()))?;

    let (sender, receiver) = mpsc::channel(BUFFERED);
    task::spawn_contained("log", async move {
        for (path, tail) in parts {
            let source = LogSource { path, follow: None };
            let sent = match source.open().await {
                Ok(file) => {
                    source
                        .read(file, tail, LogFilter::new(&options), &sender)
                        .await
                }
                Err(error) if error.kind() == ErrorKind::NotFound => Ok(()),
                Err(error) => Err(error),
            };
            if let Err(error) = sent {
                // Sending fails only if the client has disconnected.
                drop(sender.send(Err(error)).await);
                return;
            }
        }
    });
    Ok(streamed(receiver))
}

fn is_meant(
    container: &RetainedContainer,
    target: &RequestTarget,
    pods: &[Arc<Pod>],
    is_stopped: bool,
) -> bool {
    let record = &container.record;
    let holder = pods.iter().find(|pod| pod::uid(pod) == record.holder.uid);
    let is_targets = match holder {
        Some(holder) if pod::name(holder) == target.pod => true,
        Some(holder) => is_stopped && pod::is_being_deleted(holder),
        None => is_stopped,
    };
    is_targets && record.namespace == target.namespace && record.container == target.container
}

fn parts_of(
    container: &RetainedContainer,
    tail: Option<u64>,
    is_stopped: bool,
) -> io::Result<Vec<Part>> {
    let latest = container.record.log.clone();
    let earlier_tail = match (tail, &latest) {
        (Some(lines), Some(latest)) => Some(lines - count_lines(latest, lines)?),
        _ => tail,
    };
    let mut parts = vec![(container.log(), earlier_tail)];
    parts.extend(latest.filter(|_| is_stopped).map(|latest| (latest, tail)));
    Ok(parts)
}
