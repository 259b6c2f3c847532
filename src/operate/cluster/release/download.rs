//! Sends a large file over a slow link: from an offset, and compressed.

use std::fs::{self, File};
use std::io::{self, Read as _, SeekFrom, Write as _};
use std::os::fd::AsRawFd as _;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use axum::body::Body;
use axum::response::{IntoResponse as _, Response};
use flate2::Compression;
use flate2::read::GzEncoder;
use futures_util::stream;
use http::header::{ACCEPT_ENCODING, CONTENT_LENGTH, CONTENT_RANGE, CONTENT_TYPE, RANGE};
use http::{HeaderMap, StatusCode};
use parking_lot::Mutex;
use sampan_net::WriteDeadline;
use sampan_util::task;
use tokio::io::AsyncSeekExt as _;
use tokio_util::io::ReaderStream;

/// The timeout of API requests is too short for an executable over a weak wireless link. Clients resume after this one.
const DOWNLOAD_TIMEOUT: Duration = Duration::from_secs(30 * 60);
const BINARY: &str = "application/octet-stream";
const CHUNK_BYTES: usize = 64 << 10;
/// Clients wait for the compression, and a higher level saves little for several times as long.
const COMPRESSION_LEVEL: u32 = 2;

/// Responds with the file, or with its rest for `Range: bytes=N-`. HTTP allows ignoring other ranges.
pub(super) async fn send(path: &Path, request: &HeaderMap) -> io::Result<Response> {
    let mut file = tokio::fs::File::open(path).await?;
    let length = file.metadata().await?.len();
    let (status, start, range) = match range_start(request) {
        None => (StatusCode::OK, 0, None),
        Some(start) if start < length => {
            let range = format!("bytes {start}-{}/{length}", length - 1);
            (
                StatusCode::PARTIAL_CONTENT,
                start,
                Some([(CONTENT_RANGE, range)]),
            )
        }
        Some(_) => {
            let range = [(CONTENT_RANGE, format!("bytes */{length}"))];
            return Ok((StatusCode::RANGE_NOT_SATISFIABLE, range).into_response());
        }
    };
    file.seek(SeekFrom::Start(start)).await?;

    let headers = [
        (CONTENT_TYPE, BINARY.to_owned()),
        (CONTENT_LENGTH, (length - start).to_string()),
    ];
    let body = Body::from_stream(ReaderStream::with_capacity(file, CHUNK_BYTES));
    Ok((status, headers, range, deadline(), body).into_response())
}

fn deadline() -> axum::Extension<WriteDeadline> {
    axum::Extension(WriteDeadline(
        tokio::time::Instant::now() + DOWNLOAD_TIMEOUT,
    ))
}

fn range_start(request: &HeaderMap) -> Option<u64> {
    let range = request.get(RANGE)?.to_str().ok()?;
    range
        .strip_prefix("bytes=")?
        .strip_suffix('-')?
        .parse()
        .ok()
}

pub(super) fn accepts_gzip(request: &HeaderMap) -> bool {
    let accepted = request
        .get(ACCEPT_ENCODING)
        .and_then(|value| value.to_str().ok());
    accepted.is_some_and(|list| list.split(',').any(|encoding| encoding.trim() == "gzip"))
}

/// Compresses a file chunk by chunk. The same file always gives the same bytes, which a resumed download relies on.
struct Compressor(GzEncoder<File>);

impl Compressor {
    fn new(file: File) -> Self {
        Self(GzEncoder::new(file, Compression::new(COMPRESSION_LEVEL)))
    }

    /// Returns `None` at the end.
    fn next_chunk(&mut self) -> io::Result<Option<Vec<u8>>> {
        let mut chunk = vec![0; CHUNK_BYTES];
        let length = self.0.read(&mut chunk)?;
        chunk.truncate(length);
        Ok((length > 0).then_some(chunk))
    }

    /// Compresses only as fast as the client reads, and holds no thread in between.
    fn into_body(self) -> Body {
        Body::from_stream(stream::try_unfold(self, |mut this| async move {
            let work = task::spawn_blocking(move || -> io::Result<_> {
                Ok(this.next_chunk()?.map(|chunk| (chunk, this)))
            });
            work.await.map_err(io::Error::other).flatten()
        }))
    }
}

/// The gzipped form of a file that never changes. It is stored when a client first resumes, and has no name, so it ends with
/// the process.
pub(super) struct CompressedCopy {
    original: PathBuf,
    scratch: PathBuf,
    file: Mutex<Option<File>>,
}

impl CompressedCopy {
    /// The copy takes its space from the disk of `directory`.
    pub(super) fn new(original: &Path, directory: &Path) -> Self {
        Self {
            original: original.to_owned(),
            scratch: directory.join("executable.gz"),
            file: Mutex::default(),
        }
    }

    /// Like [`send`]. A new download starts at once: a slow server needs minutes for the whole file, and clients do not wait.
    pub(super) async fn send(self: &Arc<Self>, request: &HeaderMap) -> io::Result<Response> {
        let is_stored = self.file.try_lock().is_some_and(|file| file.is_some());
        if is_stored || range_start(request).is_some() {
            return send(&self.path().await?, request).await;
        }
        let original = tokio::fs::File::open(&self.original).await?;
        let body = Compressor::new(original.into_std().await).into_body();
        Ok(([(CONTENT_TYPE, BINARY)], deadline(), body).into_response())
    }

    /// The work goes on if the caller hangs up, so that its next attempt is quicker.
    async fn path(self: &Arc<Self>) -> io::Result<PathBuf> {
        let this = Arc::clone(self);
        let work = task::spawn_blocking(move || {
            let mut cached = this.file.lock();
            let file = match cached.take() {
                Some(file) => file,
                None => this.compress()?,
            };
            let descriptor = cached.insert(file).as_raw_fd();
            Ok(PathBuf::from(format!("/proc/self/fd/{descriptor}")))
        });
        work.await.map_err(io::Error::other)?
    }

    fn compress(&self) -> io::Result<File> {
        let mut file = File::create(&self.scratch)?;
        fs::remove_file(&self.scratch)?;
        let mut compressor = Compressor::new(File::open(&self.original)?);
        while let Some(chunk) = compressor.next_chunk()? {
            file.write_all(&chunk)?;
        }
        Ok(file)
    }
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use futures_util::StreamExt as _;

    use super::*;

    async fn get(path: &Path, range: &str) -> (u16, Vec<u8>) {
        let request = HeaderMap::from_iter([(RANGE, range.parse().unwrap())]);
        let response = send(path, &request).await.unwrap();
        let status = response.status().as_u16();
        let body = axum::body::to_bytes(response.into_body(), usize::MAX);
        (status, body.await.unwrap().to_vec())
    }

    #[tokio::test]
    async fn a_download_starts_before_the_file_is_compressed() {
        // This file has no end.
        let copy = CompressedCopy::new("/dev/urandom".as_ref(), "/nonexistent".as_ref());
        let response = Arc::new(copy).send(&HeaderMap::new()).await.unwrap();
        let first = response.into_body().into_data_stream().next().await;
        assert!(first.unwrap().unwrap().starts_with(&[0x1f, 0x8b]));
    }

    #[tokio::test]
    async fn the_stored_copy_continues_a_streamed_download() {
        let directory = std::env::temp_dir().join(format!("sampan-stream-{}", std::process::id()));
        let original = directory.join("original");
        let content = String::from_iter((0..100_000_u64).map(|n| format!("{} ", n * n)));
        fs::create_dir_all(&directory).unwrap();
        fs::write(&original, &content).unwrap();
        let copy = Arc::new(CompressedCopy::new(&original, &directory));
        let body = async |request: HeaderMap| {
            let response = copy.send(&request).await.unwrap();
            let body = axum::body::to_bytes(response.into_body(), usize::MAX);
            body.await.unwrap()
        };

        let streamed = body(HeaderMap::new()).await;
        let resume = HeaderMap::from_iter([(RANGE, "bytes=100000-".parse().unwrap())]);
        let joined = [&streamed[..100_000], &body(resume).await[..]].concat();
        fs::remove_dir_all(&directory).unwrap();

        assert!(joined == streamed[..]);
        let mut unpacked = String::new();
        flate2::read::GzDecoder::new(&*joined)
            .read_to_string(&mut unpacked)
            .unwrap();
        assert!(unpacked == content);
    }

    #[tokio::test]
    async fn a_compressed_download_resumes_at_an_offset() {
        let directory =
            std::env::temp_dir().join(format!("sampan-download-{}", std::process::id()));
        let original = directory.join("original");
        let content = "sampan ".repeat(1000);
        fs::create_dir_all(&directory).unwrap();
        fs::write(&original, &content).unwrap();
        let copy = Arc::new(CompressedCopy::new(&original, &directory));
        let path = copy.path().await.unwrap();
        assert_eq!(directory.read_dir().unwrap().count(), 1);
        fs::remove_dir_all(&directory).unwrap();

        let (status, whole) = get(&path, "bytes=1-2").await;
        assert!(status == 200 && whole.len() < 200);
        let mut unpacked = String::new();
        flate2::read::GzDecoder::new(&*whole)
            .read_to_string(&mut unpacked)
            .unwrap();
        assert_eq!(unpacked, content);

        assert_eq!(get(&path, "bytes=10-").await, (206, whole[10..].to_vec()));
        assert_eq!(get(&path, &format!("bytes={}-", whole.len())).await.0, 416);
        assert_eq!(get(&path, "bytes=-").await.0, 200);
    }
}
