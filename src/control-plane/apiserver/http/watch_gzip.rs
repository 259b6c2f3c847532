//! Compresses a watch that begins with all objects (a WatchList).
//!
//! The body is one gzip member, because Go's reader holds back the end of a member until the next one begins. Each chunk
//! is deflated by itself and flushed, so that an idle watch holds no compressor.

use std::io::{self, Write as _};

use bytes::Bytes;
use flate2::write::DeflateEncoder;
use flate2::{Compression, Crc};
use futures_util::{StreamExt as _, stream};
use http::Response;
use http::header::CONTENT_ENCODING;
use http_body_util::BodyExt as _;
use sampan_net::{Body, BoxError, stream_body};

use super::respond;

/// Deflate, without a name or a time (RFC 1952).
const HEADER: &[u8] = &[0x1f, 0x8b, 8, 0, 0, 0, 0, 0, 0, 0xff];
/// An empty stored block, on which a reader hands over what it has (RFC 1951).
const FLUSH: &[u8] = &[0, 0, 0, 0xff, 0xff];
/// The same, marked as the last block.
const END: &[u8] = &[1, 0, 0, 0xff, 0xff];
/// A smaller chunk is usually a single event, which is not worth setting up a compressor.
const MIN_BYTES: u16 = 12 << 10;

pub(super) fn compressed(mut response: Response<Body>) -> Response<Body> {
    respond::set(&mut response, CONTENT_ENCODING, "gzip");
    let mut checksum = Crc::new();
    let encode = move |chunk: Option<Result<Bytes, BoxError>>| -> Result<Bytes, BoxError> {
        let Some(chunk) = chunk.transpose()? else {
            let trailer = [checksum.sum(), checksum.amount()].map(u32::to_le_bytes);
            return Ok([END, trailer.as_flattened()].concat().into());
        };
        checksum.update(&chunk);
        Ok(deflate(&chunk)?.into())
    };

    response.map(|body| {
        let chunks = body
            .into_data_stream()
            .map(Some)
            .chain(stream::iter([None]));
        stream_body(stream::iter([Ok(Bytes::from_static(HEADER))]).chain(chunks.map(encode)))
    })
}

/// Deflate blocks that end with a flush.
fn deflate(chunk: &[u8]) -> io::Result<Vec<u8>> {
    if let Ok(length @ ..MIN_BYTES) = u16::try_from(chunk.len()) {
        let lengths = [length, !length].map(u16::to_le_bytes);
        return Ok([&[0], lengths.as_flattened(), chunk, FLUSH].concat());
    }
    let mut encoder = DeflateEncoder::new(Vec::new(), Compression::fast());
    encoder.write_all(chunk)?;
    encoder.flush_finish()
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn each_chunk_can_be_read_as_it_arrives() {
        let chunks = [
            "list ".repeat(3000),
            "event".to_owned(),
            "more ".repeat(3000),
        ];
        let body = stream::iter(
            chunks
                .clone()
                .map(|chunk| Ok::<_, BoxError>(Bytes::from(chunk))),
        );
        let response = compressed(Response::new(stream_body(body)));
        let sent: Vec<Bytes> = response
            .into_body()
            .into_data_stream()
            .map(Result::unwrap)
            .collect()
            .await;
        assert!(sent.concat().len() < 1000);

        let mut decoder = flate2::write::GzDecoder::new(Vec::new());
        for (index, bytes) in sent.iter().enumerate() {
            decoder.write_all(bytes).unwrap();
            decoder.flush().unwrap();
            assert_eq!(
                decoder.get_ref(),
                chunks[..index.min(3)].concat().as_bytes()
            );
        }
        decoder.finish().unwrap();
    }
}
