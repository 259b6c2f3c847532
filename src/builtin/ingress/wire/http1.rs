//! HTTP/1.1 framing (RFC 9112) around `httparse`.

use std::io::{ErrorKind, IoSlice, Write as _};
use std::mem::MaybeUninit;
use std::sync::Arc;
use std::task::{Context, Waker};

use http::{Method, StatusCode};
use tokio::io::{
    AsyncRead, AsyncReadExt as _, AsyncWrite, AsyncWriteExt as _, ReadBuf, ReadHalf, WriteHalf,
};

use super::{Channel, Chunk, Error, Framing, Headers, Io, MAX_HEAD_BYTES};
use super::{Receiver, Request, Response, Sender};
use crate::proxy::budget::{Budget, Charge};

/// What each direction of a connection has without asking the budget.
pub(crate) const BUFFER_BYTES: usize = 4 << 10;
const BULK_BUFFER_BYTES: usize = 64 << 10;
const MAX_RESPONSE_HEAD_BYTES: usize = 128 << 10;
const MAX_FIELDS: usize = 1000;
const MAX_CHUNK_LINE_BYTES: usize = 1024;
const MAX_TRAILERS: usize = 64;

pub(crate) fn channel(io: Box<dyn Io>, budget: &Arc<Budget>) -> Channel {
    let (read, write) = tokio::io::split(io);
    Channel {
        receiver: Receiver::Http1(Reader {
            io: read,
            buffer: Vec::with_capacity(BUFFER_BYTES),
            start: 0,
            body: Body::Done,
            keeps_alive: true,
            is_http10: false,
            budget: Arc::clone(budget),
            growth: Vec::new(),
        }),
        sender: Sender::Http1(Writer {
            io: write,
            buffer: Vec::new(),
            body: Body::Done,
            keeps_alive: true,
            is_http10: false,
        }),
    }
}

/// For another protocol on the same connection. What is [`Reader::buffered`] is not in them.
pub(crate) fn into_halves(
    reader: Reader,
    writer: Writer,
) -> (impl AsyncRead + Unpin, impl AsyncWrite + Unpin) {
    (reader.io, writer.io)
}

/// What is still to come of a body.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Body {
    Done,
    Length(u64),
    UntilClose,
    ChunkSize,
    Chunk(u64),
    ChunkEnd,
    Trailers,
}

pub(crate) struct Reader {
    io: ReadHalf<Box<dyn Io>>,
    buffer: Vec<u8>,
    /// Of what has not been consumed.
    start: usize,
    body: Body,
    keeps_alive: bool,
    is_http10: bool,
    budget: Arc<Budget>,
    growth: Vec<Charge>,
}

/// The fields of a head, and what those about the connection say.
struct Fields {
    headers: Headers,
    length: Option<u64>,
    is_chunked: bool,
    keeps_alive: bool,
}

fn decimal(text: &[u8]) -> Option<u64> {
    let digit = |sum: u64, byte: &u8| {
        let digit = char::from(*byte).to_digit(10)?;
        sum.checked_mul(10)?.checked_add(digit.into())
    };
    text.first().and_then(|_| text.iter().try_fold(0, digit))
}

impl Fields {
    fn of(parsed: &[httparse::Header<'_>], bytes: usize, is_http10: bool) -> Result<Self, Error> {
        let mut headers = Headers::with_capacity(bytes, parsed.len());
        let (mut length, mut is_chunked) = (None, false);
        for &httparse::Header { name, value } in parsed {
            if name.eq_ignore_ascii_case("content-length") {
                let this = decimal(value).ok_or(Error::Malformed)?;
                if length.replace(this).is_some_and(|other| other != this) {
                    return Err(Error::Malformed);
                }
            } else if name.eq_ignore_ascii_case("transfer-encoding") {
                if is_chunked || is_http10 || !value.eq_ignore_ascii_case(b"chunked") {
                    return Err(Error::Malformed);
                }
                is_chunked = true;
            } else {
                headers.append(name, value);
            }
        }
        let keeps_alive = !headers.has_element("connection", "close")
            && (!is_http10 || headers.has_element("connection", "keep-alive"));
        Ok(Self {
            headers,
            length,
            is_chunked,
            keeps_alive,
        })
    }

    fn body(&self) -> Option<(Framing, Body)> {
        match self.length {
            _ if self.is_chunked => Some((Framing::STREAMED, Body::ChunkSize)),
            Some(0) => Some((Framing::of_length(0), Body::Done)),
            length => length.map(|length| (Framing::of_length(length), Body::Length(length))),
        }
    }
}

fn complete(parsed: httparse::Result<usize>) -> Result<Option<usize>, Error> {
    match parsed {
        Ok(httparse::Status::Complete(length)) => Ok(Some(length)),
        Ok(httparse::Status::Partial) => Ok(None),
        Err(httparse::Error::TooManyHeaders) => Err(Error::TooLarge),
        Err(_) => Err(Error::Malformed),
    }
}

/// The authority, if the target is in absolute form, and the path with its query.
fn split_target(target: &str) -> Result<(Option<&str>, String), Error> {
    let target = target.split('#').next().unwrap_or_default();
    if target.starts_with('/') || target == "*" {
        return Ok((None, target.to_owned()));
    }
    let (scheme, rest) = target.split_once("://").ok_or(Error::Malformed)?;
    if !scheme.eq_ignore_ascii_case("http") && !scheme.eq_ignore_ascii_case("https") {
        return Err(Error::Malformed);
    }
    let (authority, path) = rest.split_at(rest.find(['/', '?']).unwrap_or(rest.len()));
    Ok((
        Some(authority),
        format!("/{}", path.strip_prefix('/').unwrap_or(path)),
    ))
}

/// `line` is without its CRLF. Extensions are dropped.
fn chunk_size(line: &[u8]) -> Option<u64> {
    let digits = line.iter().take_while(|byte| byte.is_ascii_hexdigit());
    let (size, rest) = line.split_at(digits.count());
    let mut unpadded = rest.iter().skip_while(|byte| matches!(byte, b' ' | b'\t'));
    let is_extension = unpadded.next().is_none_or(|byte| *byte == b';');
    (is_extension && !rest.contains(&b'\r')).then_some(())?;
    u64::from_str_radix(str::from_utf8(size).ok()?, 16).ok()
}

impl Reader {
    pub(crate) fn buffered(&self) -> &[u8] {
        &self.buffer[self.start..]
    }

    /// Makes room and reads. Returns how many bytes came; none at the end of the stream.
    pub(crate) async fn fill(&mut self) -> Result<usize, Error> {
        self.buffer.drain(..std::mem::take(&mut self.start));
        if self.buffer.len() == self.buffer.capacity() {
            let more = self.buffer.capacity();
            self.growth.push(
                self.budget
                    .large_heads
                    .take(more)
                    .ok_or(Error::Overloaded)?,
            );
            self.buffer.reserve_exact(more);
        }
        Ok(self.io.read_buf(&mut self.buffer).await?)
    }

    async fn fill_or_fail(&mut self) -> Result<(), Error> {
        match self.fill().await? {
            0 => Err(Error::Closed),
            _ => Ok(()),
        }
    }

    /// Reads until a head may be complete. Parsing after every read would take quadratic time for a trickle.
    async fn fill_head(&mut self, max_bytes: usize) -> Result<(), Error> {
        loop {
            let known = self.buffered().len();
            if known >= max_bytes {
                return Err(Error::TooLarge);
            }
            self.fill_or_fail().await?;
            let new = &self.buffered()[known.saturating_sub(2)..];
            if known == 0 || new.windows(2).any(|two| two == b"\n\r" || two == b"\n\n") {
                return Ok(());
            }
        }
    }

    pub(crate) async fn request(&mut self) -> Result<Request, Error> {
        loop {
            if let Some(request) = self.parse_request()? {
                return Ok(request);
            }
            self.fill_head(MAX_HEAD_BYTES).await?;
        }
    }

    fn parse_request(&mut self) -> Result<Option<Request>, Error> {
        let blank = self
            .buffered()
            .iter()
            .take_while(|byte| b"\r\n".contains(byte));
        self.start += blank.count();
        let mut slots = [const { MaybeUninit::uninit() }; MAX_FIELDS];
        let mut head = httparse::Request::new(&mut []);
        let parsed = head.parse_with_uninit_headers(&self.buffer[self.start..], &mut slots);
        let Some(bytes) = complete(parsed)? else {
            return Ok(None);
        };
        let is_http10 = head.version == Some(0);
        let mut fields = Fields::of(head.headers, bytes, is_http10)?;
        let (authority, target) = split_target(head.path.unwrap_or_default())?;
        let has_two_hosts = fields.headers.all("host").nth(1).is_some();
        if has_two_hosts || (fields.is_chunked && fields.length.is_some()) {
            return Err(Error::Malformed);
        }
        let host = str::from_utf8(fields.headers.get("host").unwrap_or_default());
        let authority = authority.or(host.ok()).ok_or(Error::Malformed)?.to_owned();
        fields.headers.remove("host");
        let method = head.method.unwrap_or_default().parse();
        let (framing, body) = fields.body().unwrap_or((Framing::default(), Body::Done));
        self.start += bytes;
        (self.body, self.keeps_alive, self.is_http10) = (body, fields.keeps_alive, is_http10);
        Ok(Some(Request {
            method: method.map_err(|_| Error::Malformed)?,
            target,
            authority,
            headers: fields.headers,
            framing,
        }))
    }

    pub(super) async fn response(&mut self, method: &Method) -> Result<Response, Error> {
        self.keeps_alive = false;
        loop {
            if !self.buffered().is_empty()
                && let Some(response) = self.parse_response(method)?
            {
                return Ok(response);
            }
            self.fill_head(MAX_RESPONSE_HEAD_BYTES).await?;
        }
    }

    fn parse_response(&mut self, method: &Method) -> Result<Option<Response>, Error> {
        let mut slots = [const { MaybeUninit::uninit() }; MAX_FIELDS];
        let mut head = httparse::Response::new(&mut []);
        let parsed = httparse::ParserConfig::default()
            .allow_spaces_after_header_name_in_responses(true)
            .allow_multiple_spaces_in_response_status_delimiters(true)
            .parse_response_with_uninit_headers(&mut head, &self.buffer[self.start..], &mut slots);
        let Some(bytes) = complete(parsed)? else {
            return Ok(None);
        };
        let fields = Fields::of(head.headers, bytes, head.version == Some(0))?;
        let status = StatusCode::from_u16(head.code.unwrap_or_default());
        let mut response = Response::new(status.map_err(|_| Error::Malformed)?);
        (response.framing, self.body) = fields
            .body()
            .unwrap_or((Framing::STREAMED, Body::UntilClose));
        if !response.may_have_body(method) {
            (response.framing.has_body, self.body) = (false, Body::Done);
        }
        let is_ambiguous = fields.is_chunked && fields.length.is_some();
        self.keeps_alive = fields.keeps_alive
            && !is_ambiguous
            && !response.status.is_informational()
            && self.body != Body::UntilClose;
        self.start += bytes;
        response.headers = fields.headers;
        Ok(Some(response))
    }

    pub(super) async fn next(&mut self) -> Result<Chunk<'_>, Error> {
        loop {
            let buffered = &self.buffer[self.start..];
            match self.body {
                Body::Done => return Ok(Chunk::End(None)),
                Body::Length(_) | Body::Chunk(_) | Body::UntilClose if !buffered.is_empty() => {
                    return Ok(Chunk::Data(self.take_data()));
                }
                Body::Length(_) | Body::Chunk(_) | Body::UntilClose => self.grow_for_bulk(),
                Body::ChunkSize => {
                    let mut line = buffered.iter().take(MAX_CHUNK_LINE_BYTES);
                    if let Some(end) = line.position(|byte| *byte == b'\n') {
                        let size = buffered[..end].strip_suffix(b"\r").and_then(chunk_size);
                        self.body = match size.ok_or(Error::Malformed)? {
                            0 => Body::Trailers,
                            size => Body::Chunk(size),
                        };
                        self.start += end + 1;
                        continue;
                    } else if buffered.len() >= MAX_CHUNK_LINE_BYTES {
                        return Err(Error::Malformed);
                    }
                }
                Body::ChunkEnd if buffered.starts_with(b"\r\n") => {
                    (self.start, self.body) = (self.start + 2, Body::ChunkSize);
                    continue;
                }
                Body::ChunkEnd if buffered.len() >= 2 => return Err(Error::Malformed),
                Body::ChunkEnd => {}
                Body::Trailers => {
                    if let Some(trailers) = self.parse_trailers()? {
                        return Ok(Chunk::End(trailers));
                    }
                }
            }
            match self.fill().await {
                // Many servers end TLS without a close_notify.
                Err(Error::Io(error))
                    if self.body == Body::UntilClose
                        && error.kind() == ErrorKind::UnexpectedEof =>
                {
                    self.body = Body::Done;
                }
                Ok(0) if self.body == Body::UntilClose => self.body = Body::Done,
                Ok(0) => return Err(Error::Closed),
                Ok(_) => {}
                Err(error) => return Err(error),
            }
        }
    }

    fn take_data(&mut self) -> &[u8] {
        let available = self.buffered().len() as u64;
        let (count, body) = match self.body {
            Body::Length(left) if left <= available => (left, Body::Done),
            Body::Length(left) => (available, Body::Length(left - available)),
            Body::Chunk(left) if left <= available => (left, Body::ChunkEnd),
            Body::Chunk(left) => (available, Body::Chunk(left - available)),
            other => (available, other),
        };
        let start = self.start;
        (self.start, self.body) = (start + count as usize, body);
        &self.buffer[start..self.start]
    }

    fn parse_trailers(&mut self) -> Result<Option<Option<Headers>>, Error> {
        let mut slots = [httparse::EMPTY_HEADER; MAX_TRAILERS];
        let parsed = httparse::parse_headers(&self.buffer[self.start..], &mut slots);
        match parsed.map_err(|_| Error::Malformed)? {
            httparse::Status::Complete((bytes, fields)) => {
                // Others read on past a bare LF, and would take the next request for a trailer.
                let mut lines = self.buffered()[..bytes].split_inclusive(|byte| *byte == b'\n');
                if !lines.all(|line| line.ends_with(b"\r\n")) {
                    return Err(Error::Malformed);
                }
                let trailers = (!fields.is_empty()).then(|| Fields::of(fields, bytes, false));
                (self.start, self.body) = (self.start + bytes, Body::Done);
                Ok(Some(trailers.transpose()?.map(|fields| fields.headers)))
            }
            _ if self.buffered().len() >= BUFFER_BYTES => Err(Error::TooLarge),
            httparse::Status::Partial => Ok(None),
        }
    }

    /// A read that filled the buffer promises more. Without free budget the transfer is only slower.
    fn grow_for_bulk(&mut self) {
        let capacity = self.buffer.capacity();
        if self.buffer.len() == capacity
            && capacity < BULK_BUFFER_BYTES
            && let Some(charge) = self.budget.optional.take(BULK_BUFFER_BYTES)
        {
            self.growth.push(charge);
            (self.buffer, self.start) = (Vec::with_capacity(BULK_BUFFER_BYTES), 0);
        }
    }

    pub(super) async fn closed(&mut self) {
        while self.buffered().len() < BUFFER_BYTES / 2 {
            if self.fill_or_fail().await.is_err() {
                return;
            }
        }
        std::future::pending().await
    }

    /// From now on the body is all that the peer sends.
    pub(crate) fn upgrade(&mut self) {
        (self.body, self.keeps_alive) = (Body::UntilClose, false);
    }

    /// Ends a message. Returns whether another can follow.
    pub(crate) fn finish(&mut self) -> bool {
        if !self.growth.is_empty() && self.buffered().len() <= BUFFER_BYTES {
            self.buffer.drain(..std::mem::take(&mut self.start));
            self.buffer.shrink_to(BUFFER_BYTES);
            self.growth.clear();
        }
        self.keeps_alive && self.body == Body::Done
    }

    /// Whether an idle connection is still open and has sent nothing. It costs no system call if so.
    pub(crate) fn is_quiet(&mut self) -> bool {
        let (mut byte, mut cx) = ([0], Context::from_waker(Waker::noop()));
        let read =
            std::pin::Pin::new(&mut self.io).poll_read(&mut cx, &mut ReadBuf::new(&mut byte));
        self.buffered().is_empty() && read.is_pending()
    }

    pub(crate) async fn drain(&mut self) {
        loop {
            self.start = self.buffer.len();
            if self.fill_or_fail().await.is_err() {
                return;
            }
        }
    }
}

pub(crate) struct Writer {
    io: WriteHalf<Box<dyn Io>>,
    buffer: Vec<u8>,
    /// `ChunkSize` stands for a chunked body.
    body: Body,
    keeps_alive: bool,
    is_http10: bool,
}

impl Writer {
    /// The response must suit the request that `reader` has just read.
    pub(crate) fn answer(&mut self, reader: &Reader) {
        (self.keeps_alive, self.is_http10) = (reader.keeps_alive, reader.is_http10);
        self.body = Body::UntilClose;
    }

    fn put(&mut self, parts: &[&[u8]]) {
        parts
            .iter()
            .for_each(|part| self.buffer.extend_from_slice(part));
    }

    fn framing(&mut self, framing: Framing) {
        self.body = match framing.length {
            _ if !framing.has_body => Body::Done,
            Some(length) => Body::Length(length),
            None if self.is_http10 => Body::UntilClose,
            None => Body::ChunkSize,
        };
        if let Some(length) = framing.length {
            let _infallible = write!(self.buffer, "Content-Length: {length}\r\n");
        } else if self.body == Body::ChunkSize {
            self.put(&[b"Transfer-Encoding: chunked\r\n"]);
        }
    }

    pub(crate) fn request(&mut self, request: &Request) {
        let (method, mut framing) = (&request.method, request.framing);
        self.put(&[method.as_str().as_bytes(), b" ", request.target.as_bytes()]);
        self.put(&[
            b" HTTP/1.1\r\nHost: ",
            request.authority.as_bytes(),
            b"\r\n",
        ]);
        request.headers.write(&mut self.buffer);
        if !framing.has_body && matches!(*method, Method::POST | Method::PUT | Method::PATCH) {
            framing.length = Some(0);
        }
        self.framing(framing);
        self.put(&[b"\r\n"]);
    }

    pub(super) fn response(&mut self, response: &Response, is_last: bool) {
        let status = response.status;
        if response.is_interim() && self.is_http10 {
            return;
        }
        let reason = status.canonical_reason().unwrap_or_default().as_bytes();
        self.put(&[
            b"HTTP/1.1 ",
            status.as_str().as_bytes(),
            b" ",
            reason,
            b"\r\n",
        ]);
        response.headers.write(&mut self.buffer);
        if !status.is_informational() {
            self.framing(match status {
                StatusCode::NO_CONTENT => Framing::default(),
                _ => response.framing,
            });
            self.keeps_alive &= !is_last && self.body != Body::UntilClose;
            match (self.keeps_alive, self.is_http10) {
                (false, _) => self.put(&[b"Connection: close\r\n"]),
                (true, true) => self.put(&[b"Connection: keep-alive\r\n"]),
                (true, false) => {}
            }
        }
        self.put(&[b"\r\n"]);
    }

    pub(super) async fn data(&mut self, data: &[u8]) -> Result<(), Error> {
        match &mut self.body {
            _ if data.is_empty() => return Ok(()),
            Body::Length(left) => {
                *left = left
                    .checked_sub(data.len() as u64)
                    .ok_or(Error::Malformed)?
            }
            Body::ChunkSize => write!(self.buffer, "{:x}\r\n", data.len())?,
            Body::UntilClose => {}
            _ => return Err(Error::Malformed),
        }
        if self.buffer.len() + data.len() <= BUFFER_BYTES {
            self.put(&[data]);
        } else {
            let mut slices = [IoSlice::new(&self.buffer), IoSlice::new(data)];
            let mut rest = &mut slices[..];
            while !rest.is_empty() {
                match self.io.write_vectored(rest).await? {
                    0 => return Err(Error::Closed),
                    count => IoSlice::advance_slices(&mut rest, count),
                }
            }
            self.buffer.clear();
        }
        if self.body == Body::ChunkSize {
            self.put(&[b"\r\n"]);
        }
        Ok(())
    }

    pub(super) async fn flush(&mut self) -> Result<(), Error> {
        self.io.write_all(&self.buffer).await?;
        self.buffer.clear();
        self.buffer.shrink_to(2 * BUFFER_BYTES);
        Ok(self.io.flush().await?)
    }

    pub(super) async fn end(&mut self, trailers: Option<&Headers>) -> Result<(), Error> {
        match self.body {
            Body::ChunkSize => {
                self.put(&[b"0\r\n"]);
                trailers.inspect(|trailers| trailers.write(&mut self.buffer));
                self.put(&[b"\r\n"]);
            }
            Body::Length(1..) => return Err(Error::Malformed),
            _ => {}
        }
        // Until all is written, the connection must not pass for reusable.
        let body = std::mem::replace(&mut self.body, Body::Trailers);
        self.flush().await?;
        if body == Body::UntilClose {
            self.shut_down().await;
        }
        self.body = Body::Done;
        Ok(())
    }

    pub(crate) async fn shut_down(&mut self) {
        self.keeps_alive = false;
        drop(self.io.shutdown().await);
    }

    pub(crate) fn upgrade(&mut self) {
        (self.body, self.keeps_alive) = (Body::UntilClose, false);
    }

    pub(crate) fn is_complete(&self) -> bool {
        self.body == Body::Done && self.buffer.is_empty()
    }

    /// Whether the message is complete and another can follow.
    pub(crate) fn is_reusable(&self) -> bool {
        self.keeps_alive && self.is_complete()
    }
}
