//! `/containerLogs`: converts a container's CRI log back to plain text.
//!
//! [`entry`] parses a line, [`select`] filters and formats it, [`reader`] reads and follows the
//! file.

pub mod entry;
pub mod reader;
pub(super) mod retained;
pub mod select;

use super::query::Query;
use super::route::RequestTarget;
use super::{HandlerResult, HttpError, ServerState};
use crate::pod;
use bytes::Bytes;
use http::{HeaderValue, Response, StatusCode, header};
use jiff::{SignedDuration, Timestamp};
use reader::LogSource;
use sampan_net::{Body, stream_body};
use sampan_util::task;
use select::LogFilter;
use std::io;
use tokio::sync::mpsc;

/// The options of a log request.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct LogOptions {
    pub follow: bool,
    pub previous: bool,
    pub timestamps: bool,
    pub since: Option<Timestamp>,
    pub tail_lines: Option<u64>,
    pub limit_bytes: Option<u64>,
    pub stream: LogStream,
}

#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub enum LogStream {
    #[default]
    All,
    Stdout,
    Stderr,
}

impl LogOptions {
    pub(crate) fn parse(query: &Query, now: Timestamp) -> Result<Self, HttpError> {
        let tail = match query.first("tail") {
            Some("all") => None,
            Some(tail) => Some(tail),
            None => query.first("tailLines"),
        };
        let seconds = number(query.first("sinceSeconds"))?;
        let time = match query.first("sinceTime").filter(|text| !text.is_empty()) {
            Some(text) => Some(text.parse().map_err(|_| undecodable())?),
            None => None,
        };
        let stream = match query.first("stream") {
            None | Some("" | "All") => LogStream::All,
            Some("Stdout") => LogStream::Stdout,
            Some("Stderr") => LogStream::Stderr,
            Some(_) => return Err(invalid()),
        };
        let tail_lines = unsigned(number(tail)?, 0)?;
        let limit_bytes = unsigned(number(query.first("limitBytes"))?, 1)?;
        let seconds = unsigned(seconds, 1)?;
        let both = seconds.is_some() && time.is_some();
        if both || (tail_lines.is_some() && stream != LogStream::All) {
            return Err(invalid());
        }
        let ago = seconds.map(|seconds| {
            let seconds = i64::try_from(seconds).unwrap_or(i64::MAX);
            let since = now.checked_sub(SignedDuration::from_secs(seconds));
            since.unwrap_or(Timestamp::MIN)
        });
        Ok(Self {
            follow: query.is_true("follow"),
            previous: query.is_true("previous"),
            timestamps: query.is_true("timestamps"),
            since: time.or(ago),
            tail_lines,
            limit_bytes,
            stream,
        })
    }
}

fn number(text: Option<&str>) -> Result<Option<i64>, HttpError> {
    match text.filter(|text| !text.is_empty()) {
        None => Ok(None),
        Some(text) => text.parse().map(Some).map_err(|_| undecodable()),
    }
}

fn unsigned(value: Option<i64>, least: u64) -> Result<Option<u64>, HttpError> {
    match value.map(u64::try_from) {
        None => Ok(None),
        Some(Ok(value)) if value >= least => Ok(Some(value)),
        Some(_) => Err(invalid()),
    }
}

fn undecodable() -> HttpError {
    HttpError::new(
        StatusCode::BAD_REQUEST,
        r#"{"message": "Unable to decode query."}"#,
    )
}

fn invalid() -> HttpError {
    HttpError::new(
        StatusCode::UNPROCESSABLE_ENTITY,
        r#"{"message": "Invalid request."}"#,
    )
}

/// Chunks buffered for the client; a slow client applies backpressure to the reader.
const BUFFERED: usize = 4;

pub(super) async fn serve(
    state: &ServerState,
    target: &RequestTarget,
    query: &Query,
) -> HandlerResult {
    let options = LogOptions::parse(query, Timestamp::now())?;
    check_container(state, target)?;
    let container = state.lookup.log(
        &target.namespace,
        &target.pod,
        &target.container,
        options.previous,
    )?;
    let source = LogSource {
        path: container.log_path,
        follow: (options.follow && container.running).then(|| reader::Follow {
            container_id: container.container_id,
            runtime: state.runtime.clone(),
            watcher: state.watcher.clone(),
        }),
    };
    let file = source.open().await.map_err(|error| {
        let problem = format!("failed to open log file {}: {error}", source.path.display());
        HttpError::new(StatusCode::INTERNAL_SERVER_ERROR, problem)
    })?;
    let (sender, receiver) = mpsc::channel(BUFFERED);
    let selection = LogFilter::new(&options);
    task::spawn_contained("log", async move {
        if let Err(error) = source
            .read(file, options.tail_lines, selection, &sender)
            .await
        {
            // Sending fails only if the client has disconnected.
            drop(sender.send(Err(error)).await);
        }
    });
    Ok(streamed(receiver))
}

fn streamed(receiver: mpsc::Receiver<io::Result<Bytes>>) -> Response<Body> {
    let pieces = futures_util::stream::unfold(receiver, |mut receiver| async move {
        receiver.recv().await.map(|piece| (piece, receiver))
    });
    let mut response = Response::new(stream_body(pieces));
    response.headers_mut().insert(
        header::CONTENT_TYPE,
        HeaderValue::from_static("text/plain; charset=utf-8"),
    );
    response
}

fn check_container(state: &ServerState, target: &RequestTarget) -> Result<(), HttpError> {
    let pods = state.lookup.pods_as_received();
    let pod = pods
        .iter()
        .find(|known| pod::namespace(known) == target.namespace && pod::name(known) == target.pod);
    let problem = match pod {
        None => format!("pod {:?} does not exist", target.pod),
        Some(known) if pod::find_container(known, &target.container).is_none() => format!(
            "container {:?} not found in pod {:?}",
            target.container, target.pod
        ),
        Some(_) => return Ok(()),
    };
    Err(HttpError::new(StatusCode::NOT_FOUND, problem))
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use super::*;

    fn parse(text: &str) -> Result<LogOptions, HttpError> {
        LogOptions::parse(&Query::parse(text), "2026-01-01T00:01:00Z".parse().unwrap())
    }

    #[test]
    fn since_is_a_time_or_a_distance_but_not_both() {
        let expected: Timestamp = "2026-01-01T00:00:00Z".parse().unwrap();
        assert_eq!(parse("sinceSeconds=60").unwrap().since, Some(expected));
        let time = parse("sinceTime=2026-01-01T00:00:00Z").unwrap().since;
        assert_eq!(time, Some(expected));
        assert!(parse("sinceSeconds=60&sinceTime=2026-01-01T00:00:00Z").is_err());
    }

    #[test]
    fn bad_options_are_refused_with_upstreams_codes() {
        assert_eq!(parse("tailLines=x").unwrap_err().code.as_u16(), 400);
        for bad in [
            "tailLines=-1",
            "limitBytes=0",
            "stream=Both",
            "stream=Stdout&tailLines=1",
        ] {
            assert_eq!(parse(bad).unwrap_err().code.as_u16(), 422, "{bad}");
        }
        assert_eq!(parse("tail=all").unwrap().tail_lines, None);
        assert_eq!(parse("tailLines=0").unwrap().tail_lines, Some(0));
    }
}
