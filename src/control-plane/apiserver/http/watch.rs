//! The body of a watch: one JSON line per event, until the client, the timeout or the server ends it.

use std::pin::Pin;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::task::{Context, Poll, ready};
use std::time::Duration;

use bytes::{BufMut as _, Bytes, BytesMut};
use futures_util::future::BoxFuture;
use futures_util::{FutureExt as _, Stream, StreamExt as _};
use http::Response;
use http::header::CONTENT_TYPE;
use parking_lot::Mutex;
use sampan_api::{Status, protobuf};
use sampan_client::{Error, EventKind, WatchEvent, WatchStream};
use sampan_net::{Body, stream_body};
use tokio::time::{Instant, Sleep};

use super::negotiate::{MediaType, Transform};
use super::respond::{self, ResponseFormat};
use super::table::{self, TableSource};
use super::wire::{self, RecentDocuments};

/// The chunk size for batching ready events. It fills one HTTP/2 frame and, with the frame header, one TLS record.
const PIECE: usize = 16_384 - 9;
/// Watches without a timeout of their own end after this long, so that they spread over servers.
const MIN_SECONDS: u64 = 1800;

pub fn watch_timeout(asked_seconds: Option<u64>) -> Duration {
    match asked_seconds.filter(|seconds| *seconds > 0) {
        Some(seconds) => Duration::from_secs(seconds),
        None => Duration::from_secs(rand::random_range(MIN_SECONDS..=2 * MIN_SECONDS)),
    }
}

/// Coalesces watch writes, since a socket write costs as much as ten events. While the total write rate is high, each
/// watch pauses after catching up and then sends a larger batch. The first event after a quiet period is never delayed.
/// All HTTP watches share the budget, so one client's many watches can delay another's busy watch by that pause.
#[derive(Default)]
pub struct Coalescer {
    /// The time until which past writes have used up the rate limit.
    spent: Mutex<Option<Instant>>,
}

impl Coalescer {
    /// The average interval between writes.
    const INTERVAL: Duration = Duration::from_micros(100);
    /// How far writes may run ahead of that rate without a pause.
    const BURST: Duration = Duration::from_millis(3);
    const MAX_PAUSE: Duration = Duration::from_millis(8);

    /// Counts a write, and returns the end of the watch's pause, if any.
    fn wrote(&self, now: Instant) -> Option<Instant> {
        let mut spent = self.spent.lock();
        let until = spent.unwrap_or(now).max(now) + Self::INTERVAL;
        *spent = Some(until.min(now + Self::MAX_PAUSE));
        spent.filter(|until| *until > now + Self::BURST)
    }
}

/// Renders events; owns what the stream needs.
pub struct WatchRenderer {
    pub form: ResponseFormat,
    /// Each event is a message of its own.
    pub apart: bool,
    /// The table columns; its timestamp is that of the first event.
    pub source: TableSource,
    pub first: bool,
    /// Encodings shared with other watches of the same objects.
    pub recent: Arc<RecentDocuments>,
    pub coalescer: Arc<Coalescer>,
    /// The counter of events sent to all watches of the resource.
    pub sent: Arc<AtomicU64>,
}

/// The watch response: headers at once, then events as they arrive.
pub fn watch_response(
    events: WatchStream,
    renderer: WatchRenderer,
    timeout: Duration,
    shutdown: sampan_util::Shutdown,
) -> Response<Body> {
    let end = async move {
        tokio::select! {
            () = tokio::time::sleep(timeout) => {}
            () = shutdown.wait() => {}
        }
    };
    let media = match renderer.form.negotiated.media {
        MediaType::Protobuf => "application/vnd.kubernetes.protobuf;stream=watch",
        MediaType::Json | MediaType::Yaml => MediaType::Json.as_str(),
    };
    let pieces = WatchChunks {
        events: Some(events),
        end: end.boxed(),
        renderer,
        out: BytesMut::new(),
        usual: 0,
        rest: None,
    };
    let mut response = Response::new(stream_body(pieces));
    respond::set(&mut response, CONTENT_TYPE, media);
    response
}

/// The watch body as a stream of chunks, each with as many ready events as fit.
struct WatchChunks {
    /// `None` after the end; an error is always a watch's last event.
    events: Option<WatchStream>,
    end: BoxFuture<'static, ()>,
    renderer: WatchRenderer,
    /// Rendered and not yet sent.
    out: BytesMut,
    /// The size of the previous chunk, used as a capacity hint.
    usual: usize,
    rest: Option<Pin<Box<Sleep>>>,
}

impl WatchChunks {
    /// Renders the ready events until a chunk is full.
    fn gather(&mut self, context: &mut Context<'_>) {
        let enough = if self.renderer.apart { 1 } else { PIECE };
        while self.out.len() < enough
            && let Some(events) = &mut self.events
            && let Poll::Ready(event) = events.poll_next_unpin(context)
        {
            if !matches!(event, Some(Ok(_))) {
                self.events = None;
            }
            if self.out.is_empty() {
                self.out.reserve(self.usual);
            }
            if let Some(event) = event {
                self.renderer.append(&mut self.out, event);
            }
        }
    }

    fn next_piece(&mut self) -> Bytes {
        if !self.renderer.apart && self.out.len() < PIECE {
            let until = self.renderer.coalescer.wrote(Instant::now());
            self.rest = until.map(|until| Box::pin(tokio::time::sleep_until(until)));
        }
        if self.renderer.apart || self.out.len() <= PIECE {
            self.usual = self.out.len().min(PIECE);
            // Hand over the whole buffer, so that an idle watch holds no memory.
            return std::mem::take(&mut self.out).freeze();
        }
        self.out.split_to(PIECE).freeze()
    }
}

impl Stream for WatchChunks {
    type Item = Result<Bytes, std::convert::Infallible>;

    fn poll_next(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<Option<Self::Item>> {
        if let Some(rest) = &mut self.rest {
            ready!(rest.poll_unpin(context));
            self.rest = None;
        }
        if self.events.is_some() && self.end.poll_unpin(context).is_ready() {
            self.events = None;
        }
        self.gather(context);
        match (self.out.is_empty(), &self.events) {
            (false, _) => Poll::Ready(Some(Ok(self.next_piece()))),
            (true, Some(_)) => Poll::Pending,
            (true, None) => Poll::Ready(None),
        }
    }
}

impl WatchRenderer {
    fn append(&mut self, out: &mut BytesMut, event: Result<WatchEvent, Error>) {
        self.sent.fetch_add(1, Ordering::Relaxed);
        let (name, object) = match event {
            Ok(event) => (name_of(event.kind), self.transform(event)),
            Err(error) => (
                "ERROR",
                Bytes::from(to_status(&error).to_json().to_string()),
            ),
        };
        if self.form.negotiated.media == MediaType::Protobuf {
            let document = match self.form.negotiated.transform {
                None => self.recent.document(&object),
                Some(_) => wire::document(&object).map(Bytes::from),
            };
            if let Some(document) = document {
                out.extend_from_slice(&protobuf::watch_frame(name, &document));
            }
            return;
        }
        out.reserve(object.len() + 32);
        out.put_slice(b"{\"type\":\"");
        out.put_slice(name.as_bytes());
        out.put_slice(b"\",\"object\":");
        out.put_slice(&object);
        out.put_slice(b"}\n");
    }

    fn transform(&mut self, event: WatchEvent) -> Bytes {
        match self.form.negotiated.transform {
            None | Some(Transform::PartialObjectMetadataList) => event.object,
            Some(Transform::PartialObjectMetadata) => {
                respond::partial(&event.object, "meta.k8s.io/v1")
            }
            Some(Transform::Table) => {
                let source = self.source.at(jiff::Timestamp::now());
                let first = std::mem::take(&mut self.first);
                let items = &[event.object.clone().into()];
                table::render(items, &source, &self.form, None, first).into()
            }
        }
    }
}

fn name_of(kind: EventKind) -> &'static str {
    match kind {
        EventKind::Added => "ADDED",
        EventKind::Modified => "MODIFIED",
        EventKind::Deleted => "DELETED",
        EventKind::Bookmark => "BOOKMARK",
    }
}

fn to_status(error: &Error) -> Status {
    match error {
        Error::Api(status) => status.clone(),
        other => Status::internal(other),
    }
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use futures_util::stream;
    use http_body_util::BodyExt as _;
    use sampan_api::Reason;
    use sampan_util::Shutdown;

    use super::*;

    fn renderer(media: MediaType, apart: bool) -> WatchRenderer {
        let mut form = ResponseFormat::JSON;
        form.negotiated.media = media;
        WatchRenderer {
            form,
            apart,
            source: TableSource::plain(),
            first: true,
            recent: Arc::default(),
            coalescer: Arc::default(),
            sent: Arc::default(),
        }
    }

    fn event(number: usize) -> Result<WatchEvent, Error> {
        let text = format!(
            r#"{{"kind":"ConfigMap","apiVersion":"v1","metadata":{{"name":"c{number}"}},"data":{{"k":"{:01000}"}}}}"#,
            number
        );
        Ok(WatchEvent {
            kind: EventKind::Added,
            object: text.into(),
        })
    }

    async fn pieces(events: Vec<Result<WatchEvent, Error>>, renderer: WatchRenderer) -> Vec<Bytes> {
        // Events after the end of a watch are not sent.
        let events = stream::iter(events).chain(stream::pending()).boxed();
        let timeout = Duration::from_secs(60);
        let answer = watch_response(events, renderer, timeout, Shutdown::new());
        let mut body = answer.into_body();
        let mut pieces = Vec::new();
        while let Some(frame) = body.frame().await {
            pieces.push(frame.unwrap().into_data().unwrap());
        }
        pieces
    }

    #[tokio::test(start_paused = true)]
    async fn what_is_ready_goes_out_together_and_fills_frames() {
        let events = || (0..100).map(event).collect::<Vec<_>>();
        let together = pieces(events(), renderer(MediaType::Json, false)).await;
        let apart = pieces(events(), renderer(MediaType::Json, true)).await;
        assert_eq!(apart.len(), 100);
        assert_eq!(together.concat(), apart.concat());
        let (last, full) = together.split_last().unwrap();
        assert!(full.iter().all(|piece| piece.len() == PIECE) && last.len() <= PIECE);
    }

    #[tokio::test(start_paused = true)]
    async fn an_error_is_the_last_thing_that_a_watch_says() {
        let gone = Error::Api(Status::new(Reason::Expired, "gone"));
        let events = vec![event(1), Err(gone), event(2)];
        let said = pieces(events, renderer(MediaType::Json, false)).await;
        let said = String::from_utf8(said.concat()).unwrap();
        let lines: Vec<&str> = said.lines().collect();
        assert_eq!(lines.len(), 2);
        assert!(lines[1].starts_with(r#"{"type":"ERROR","object":{"#));
    }

    #[tokio::test(start_paused = true)]
    async fn those_who_watch_the_same_share_what_was_encoded() {
        let recent = RecentDocuments::default();
        let object = event(1).unwrap().object;
        let first = recent.document(&object).unwrap();
        assert_eq!(first, wire::document(&object).unwrap());
        let again = recent.document(&object).unwrap();
        assert_eq!(again.as_ptr(), first.as_ptr());
        let other = event(2).unwrap().object;
        assert_ne!(recent.document(&other).unwrap(), first);
        for number in 3..200 {
            recent.document(&event(number).unwrap().object);
        }
        assert_ne!(recent.document(&object).unwrap().as_ptr(), first.as_ptr());
        let said = pieces(vec![event(1)], renderer(MediaType::Protobuf, false)).await;
        assert_eq!(said, [protobuf::watch_frame("ADDED", &first)]);
    }

    #[tokio::test(start_paused = true)]
    async fn only_a_crowd_of_watches_says_more_at_once() {
        for (watches, wanted) in [(5, 100..=100), (200, 10..=30)] {
            let coalescer = Arc::<Coalescer>::default();
            let start = Instant::now();
            let counts = (0..watches).map(|_| {
                let events = stream::iter(1..=100).then(move |number| async move {
                    tokio::time::sleep_until(start + Duration::from_millis(number)).await;
                    event(0)
                });
                let mut renderer = renderer(MediaType::Json, false);
                renderer.coalescer = Arc::clone(&coalescer);
                let answer = watch_response(
                    events.boxed(),
                    renderer,
                    Duration::from_secs(1),
                    Shutdown::new(),
                );
                let pieces = answer.into_body().into_data_stream().map(Result::unwrap);
                tokio::spawn(pieces.collect::<Vec<_>>())
            });
            for pieces in futures_util::future::try_join_all(counts).await.unwrap() {
                assert!(
                    wanted.contains(&pieces.len()),
                    "{watches}: {}",
                    pieces.len()
                );
                assert_eq!(
                    pieces
                        .concat()
                        .iter()
                        .filter(|byte| **byte == b'\n')
                        .count(),
                    100
                );
            }
            assert!(start.elapsed() <= Duration::from_millis(120));
        }
    }
}
