//! Streams a request to an endpoint and its response back, both at once and in the client's task.

use std::future::{pending, poll_fn};
use std::io::Write as _;
use std::pin::{Pin, pin};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::task::Poll;
use std::time::Duration;

use flate2::Compression;
use flate2::write::GzEncoder;
use http::{Method, StatusCode};
use tokio::sync::Notify;
use tokio::time::{sleep, timeout};

use super::call::Call;
use super::forward::Responder;
use super::upstream::{Lease, Timeouts};
use crate::traffic::Fault;
use crate::wire::{Channel, Chunk, Error, Framing, Receiver, Response, Sender};

/// For a client that has vanished or has stopped reading.
pub(super) const CLIENT_WRITE_TIMEOUT: Duration = Duration::from_secs(120);
const MAX_ATTEMPTS: usize = 3;
/// An endpoint that ignores `Expect` would wait for the body while the client waits for the go-ahead.
const CONTINUE_TIMEOUT: Duration = Duration::from_secs(1);
const MAX_INTERIM_RESPONSES: usize = 10;
const GZIP_BYTES: usize = 400 << 10;
/// How long one direction of an upgraded connection may go on after the other has ended.
const HALF_CLOSED_TIMEOUT: Duration = Duration::from_secs(300);

/// What the two directions of a transfer know of each other.
pub(super) struct Progress {
    received: AtomicBool,
    responding: AtomicBool,
    uploaded: Notify,
}

impl Progress {
    pub(super) fn new(has_body: bool) -> Self {
        Self {
            received: AtomicBool::new(!has_body),
            responding: AtomicBool::new(false),
            uploaded: Notify::new(),
        }
    }

    /// Whether the client's body has been read to its end.
    pub(super) fn is_received(&self) -> bool {
        self.received.load(Ordering::Relaxed)
    }
}

enum Failure {
    /// The endpoint's connection broke before a final response.
    Endpoint(Error),
    Status(StatusCode),
    /// No further response can be sent to the client.
    Aborted,
}

/// An error is the status to answer with; a response that has begun is just cut off.
///
/// Tries another endpoint if the request was not sent, or if it is idempotent and has no body. That hides the moment
/// between the death of a Pod or its machine and the update of its EndpointSlice.
pub(super) async fn run(
    call: &mut Call<'_>,
    responder: &Responder<'_>,
    client: &mut Channel,
    progress: &Progress,
) -> Result<(), StatusCode> {
    let backend = responder.backend.ok_or(StatusCode::SERVICE_UNAVAILABLE)?;
    let proxy = &call.peer.proxy;
    let mut headers = std::mem::take(&mut call.request.headers);
    call.mark(&mut headers);
    if backend.is_http2() {
        headers.remove_if(|name| {
            name.eq_ignore_ascii_case(b"connection") || name.eq_ignore_ascii_case(b"upgrade")
        });
        call.is_upgrade = false;
    } else {
        headers.remove("te");
    }
    call.request.headers = headers;
    let is_repeatable = call.request.method.is_idempotent() && !call.request.framing.has_body;
    let (preferred, mut tried) = (call.endpoint.take(), Vec::new());
    for _ in 0..MAX_ATTEMPTS {
        let endpoint = backend.pick(preferred, &tried, proxy);
        let endpoint = endpoint.ok_or(StatusCode::SERVICE_UNAVAILABLE)?;
        if backend.names_endpoint {
            call.request.authority = endpoint.address.to_string();
        }
        // The pool of an endpoint that has just failed may hold more dead connections.
        let is_pooled = !tried.contains(&endpoint.id);
        let opened = endpoint.open(&call.request, proxy, backend.timeouts.connect, is_pooled);
        let opened = opened.await;
        call.counted = Some(Arc::clone(endpoint));
        call.fault = opened.as_ref().err().map(|error| endpoint.fault_of(error));
        let error = match opened {
            Err(Error::Overloaded) => return Err(StatusCode::SERVICE_UNAVAILABLE),
            Err(error) => error,
            Ok(mut lease) => {
                call.endpoint = Some(endpoint.id);
                let exchanged = exchange(
                    call,
                    responder,
                    client,
                    &mut lease,
                    &backend.timeouts,
                    progress,
                )
                .await;
                let failure = match exchanged {
                    Ok(()) => {
                        lease.release();
                        return Ok(());
                    }
                    Err(_) if progress.responding.load(Ordering::Relaxed) => return Ok(()),
                    Err(failure) => failure,
                };
                call.endpoint = None;
                match failure {
                    Failure::Aborted => {
                        responder.count_departure(call);
                        return Ok(());
                    }
                    Failure::Status(status) => {
                        call.fault =
                            (status == StatusCode::GATEWAY_TIMEOUT).then_some(Fault::Timeout);
                        return Err(status);
                    }
                    Failure::Endpoint(error) => {
                        endpoint.note(&error);
                        call.fault = Some(if error.is_unreachable() {
                            Fault::Unreachable
                        } else {
                            Fault::NotHttp
                        });
                        if !is_repeatable {
                            return Err(StatusCode::BAD_GATEWAY);
                        }
                        error
                    }
                }
            }
        };
        tracing::debug!(ingress = %responder.route.origin.source.key, endpoint = %endpoint.address, %error, "backend request failed");
        tried.push(endpoint.id);
        // One connect timeout is all that a request waits for the same endpoint.
        if error.is_unreachable() && backend.endpoints.iter().all(|one| tried.contains(&one.id)) {
            break;
        }
    }
    Err(StatusCode::BAD_GATEWAY)
}

/// `None` on timeout. Without a limit no timer is set.
async fn within<T>(limit: Option<Duration>, future: impl Future<Output = T>) -> Option<T> {
    match limit {
        Some(limit) => timeout(limit, future).await.ok(),
        None => Some(future.await),
    }
}

async fn if_ready<F: Future>(mut future: Pin<&mut F>) -> Option<F::Output> {
    poll_fn(|cx| match future.as_mut().poll(cx) {
        Poll::Ready(output) => Poll::Ready(Some(output)),
        Poll::Pending => Poll::Ready(None),
    })
    .await
}

async fn exchange(
    call: &mut Call<'_>,
    responder: &Responder<'_>,
    client: &mut Channel,
    lease: &mut Lease<'_>,
    timeouts: &Timeouts,
    progress: &Progress,
) -> Result<(), Failure> {
    let (has_body, max_bytes) = (call.request.framing.has_body, call.max_body_bytes);
    let Channel { receiver, sender } = &mut lease.channel;
    if !has_body {
        let sent = within(timeouts.send, sender.end(None)).await;
        sent.ok_or(Failure::Status(StatusCode::GATEWAY_TIMEOUT))?
            .map_err(Failure::Endpoint)?;
    }
    let (from_client, to_client) = (&mut client.receiver, &mut client.sender);
    let up = async {
        if has_body {
            let copied = Box::pin(upload(
                from_client,
                sender,
                max_bytes,
                timeouts.send,
                progress,
            ))
            .await;
            progress.uploaded.notify_one();
            match copied {
                Ok(()) => {}
                // An endpoint that stops reading has usually sent its reason.
                Err(Failure::Endpoint(_)) => pending().await,
                Err(failure) => return failure,
            }
        }
        from_client.closed().await;
        Failure::Aborted
    };
    let down = async {
        let mut response =
            final_response(call, receiver, to_client, timeouts.response, progress).await?;
        if response.status == StatusCode::SWITCHING_PROTOCOLS {
            return Ok(Some(response));
        }
        if responder.error_page(response.status).is_some() {
            return Err(Failure::Status(response.status));
        }
        response.headers.strip(|_| false);
        responder.finish(call, &mut response);
        download(
            call,
            response,
            receiver,
            to_client,
            timeouts.pause,
            progress,
        )
        .await?;
        Ok(None)
    };
    let switched: Option<Response> = tokio::select! {
        biased;
        result = down => result?,
        failure = up => return Err(failure),
    };
    let Some(mut response) = switched else {
        return Ok(());
    };
    if !call.is_upgrade {
        return Err(Failure::Status(StatusCode::BAD_GATEWAY));
    }
    responder.finish(call, &mut response);
    lease.allow_stalls();
    Box::pin(tunnel(&response, client, &mut lease.channel)).await;
    Err(Failure::Aborted)
}

/// Trailers are dropped: some backends merge them into the headers, past every filter.
async fn upload(
    client: &mut Receiver,
    endpoint: &mut Sender,
    max_bytes: Option<u64>,
    max_pause: Option<Duration>,
    progress: &Progress,
) -> Result<(), Failure> {
    fn sent<T>(result: Option<Result<T, Error>>) -> Result<T, Failure> {
        result
            .ok_or(Failure::Status(StatusCode::GATEWAY_TIMEOUT))?
            .map_err(Failure::Endpoint)
    }
    let mut allowed = max_bytes.unwrap_or(u64::MAX);
    loop {
        let mut next = pin!(client.next());
        let chunk = match if_ready(next.as_mut()).await {
            Some(chunk) => chunk,
            None => {
                sent(within(max_pause, endpoint.flush()).await)?;
                within(max_pause, next)
                    .await
                    .ok_or(Failure::Status(StatusCode::REQUEST_TIMEOUT))?
            }
        };
        match chunk.map_err(|_| Failure::Status(StatusCode::BAD_REQUEST))? {
            Chunk::Data(mut data) => {
                let left = allowed.checked_sub(data.len() as u64);
                allowed = left.ok_or(Failure::Status(StatusCode::PAYLOAD_TOO_LARGE))?;
                while !data.is_empty() {
                    data = sent(within(max_pause, endpoint.data(data)).await)?;
                }
            }
            Chunk::End(_) => {
                progress.received.store(true, Ordering::Relaxed);
                return sent(within(max_pause, endpoint.end(None)).await);
            }
        }
    }
}

fn delivered<T, E>(result: Result<Result<T, Error>, E>) -> Result<T, Failure> {
    result.ok().and_then(Result::ok).ok_or(Failure::Aborted)
}

/// Passes interim responses on. The timeout begins when the request has been sent.
async fn final_response(
    call: &Call<'_>,
    endpoint: &mut Receiver,
    client: &mut Sender,
    limit: Duration,
    progress: &Progress,
) -> Result<Response, Failure> {
    let (method, has_body): (&Method, _) = (&call.request.method, call.request.framing.has_body);
    let mut expects = has_body && call.request.headers.has_element("expect", "100-continue");
    let mut expired = pin!(async {
        if has_body {
            progress.uploaded.notified().await;
        }
        sleep(limit).await;
    });
    for _ in 0..=MAX_INTERIM_RESPONSES {
        let mut response = tokio::select! {
            biased;
            response = endpoint.response(method) => response.map_err(Failure::Endpoint)?,
            () = &mut expired => return Err(Failure::Status(StatusCode::GATEWAY_TIMEOUT)),
            () = client.reset() => return Err(Failure::Aborted),
            () = async { sleep(CONTINUE_TIMEOUT).await }, if expects => Response::new(StatusCode::CONTINUE),
        };
        if !response.is_interim() {
            return Ok(response);
        }
        if response.status != StatusCode::CONTINUE || std::mem::take(&mut expects) {
            response.headers.strip(|_| false);
            client
                .respond(&response, false)
                .map_err(|_| Failure::Aborted)?;
            delivered(timeout(CLIENT_WRITE_TIMEOUT, client.flush()).await)?;
        }
    }
    Err(Failure::Status(StatusCode::BAD_GATEWAY))
}

async fn deliver(client: &mut Sender, mut data: &[u8]) -> Result<(), Failure> {
    while !data.is_empty() {
        data = delivered(timeout(CLIENT_WRITE_TIMEOUT, client.data(data)).await)?;
    }
    Ok(())
}

type Gzip = Option<Box<GzEncoder<Vec<u8>>>>;

/// Runs one step of the encoder and delivers what it has produced.
async fn deliver_gzip(
    client: &mut Sender,
    gzip: &mut GzEncoder<Vec<u8>>,
    step: impl FnOnce(&mut GzEncoder<Vec<u8>>) -> std::io::Result<()>,
) -> Result<(), Failure> {
    step(gzip).map_err(|_| Failure::Aborted)?;
    deliver(client, &std::mem::take(gzip.get_mut())).await
}

async fn download(
    call: &mut Call<'_>,
    mut response: Response,
    endpoint: &mut Receiver,
    client: &mut Sender,
    max_pause: Option<Duration>,
    progress: &Progress,
) -> Result<(), Failure> {
    let mut gzip: Gzip = None;
    if call.compress
        && let Some(charge) = call.peer.proxy.budget.optional.take(GZIP_BYTES)
    {
        call.charges.push(charge);
        gzip = Some(Box::new(GzEncoder::new(Vec::new(), Compression::new(3))));
        crate::filters::compress::describe(&mut response.headers);
        response.framing = Framing::STREAMED;
    }
    progress.responding.store(true, Ordering::Relaxed);
    client
        .respond(&response, !progress.is_received())
        .map_err(|_| Failure::Aborted)?;
    let has_body = response.framing.has_body;
    drop(response);
    let trailers = loop {
        if !has_body {
            break None;
        }
        let mut next = pin!(endpoint.next());
        let chunk = match if_ready(next.as_mut()).await {
            Some(chunk) => chunk,
            None => {
                if let Some(gzip) = &mut gzip {
                    Box::pin(deliver_gzip(client, gzip, GzEncoder::flush)).await?;
                }
                delivered(timeout(CLIENT_WRITE_TIMEOUT, client.flush()).await)?;
                tokio::select! {
                    biased;
                    chunk = within(max_pause, next) => chunk.ok_or(Failure::Aborted)?,
                    () = client.reset() => return Err(Failure::Aborted),
                }
            }
        };
        let Ok(chunk) = chunk else {
            // Flush the partial body; the client can detect that it is incomplete.
            delivered(timeout(CLIENT_WRITE_TIMEOUT, client.flush()).await)?;
            return Err(Failure::Aborted);
        };
        match (chunk, &mut gzip) {
            (Chunk::Data(data), None) => deliver(client, data).await?,
            (Chunk::Data(data), Some(gzip)) => {
                Box::pin(deliver_gzip(client, gzip, |gzip| gzip.write_all(data))).await?;
            }
            (Chunk::End(trailers), _) => break trailers,
        }
    };
    if let Some(gzip) = &mut gzip {
        Box::pin(deliver_gzip(client, gzip, GzEncoder::try_finish)).await?;
    }
    delivered(timeout(CLIENT_WRITE_TIMEOUT, client.end(trailers.as_ref())).await)
}

/// After a 101: copies both ways until both sides have ended, or one has failed.
async fn tunnel(response: &Response, client: &mut Channel, endpoint: &mut Channel) {
    async fn copy(from: &mut Receiver, to: &mut Sender) -> Result<(), Error> {
        loop {
            to.flush().await?;
            match from.next().await? {
                Chunk::Data(data) => to.data(data).await.map(drop)?,
                Chunk::End(_) => return to.end(None).await,
            }
        }
    }
    drop(client.sender.respond(response, false));
    for side in [&mut *client, &mut *endpoint] {
        let (Receiver::Http1(reader), Sender::Http1(writer)) =
            (&mut side.receiver, &mut side.sender)
        else {
            return;
        };
        reader.upgrade();
        writer.upgrade();
    }
    let mut up = pin!(copy(&mut client.receiver, &mut endpoint.sender));
    let mut down = pin!(copy(&mut endpoint.receiver, &mut client.sender));
    let (first, other) = tokio::select! {
        ended = &mut up => (ended, down),
        ended = &mut down => (ended, up),
    };
    if first.is_ok() {
        drop(timeout(HALF_CLOSED_TIMEOUT, other).await);
    }
}
