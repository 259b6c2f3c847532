//! Compresses responses, and decompresses them as they arrive.

use std::io::{self, Read as _, Write as _};

use bytes::Bytes;
use flate2::Compression;
use flate2::write::{GzEncoder, MultiGzDecoder};
use futures_util::StreamExt as _;
use http::{Response, header};
use http_body_util::BodyExt as _;
use hyper::body::Incoming;
use sampan_net::{Body, BoxError, stream_body};

use crate::traffic::Cause;

/// One gzip member.
pub fn compress(bytes: &[u8]) -> io::Result<Vec<u8>> {
    let mut encoder = GzEncoder::new(Vec::new(), Compression::default());
    encoder.write_all(bytes)?;
    encoder.finish()
}

/// The response's body as it arrives, counted for the cause of its request.
pub(super) fn counted(response: Response<Incoming>) -> Body {
    let cause = response.extensions().get::<Cause>().copied();
    let body = response.into_body().map_frame(move |frame| {
        if let (Some(cause), Some(data)) = (cause, frame.data_ref()) {
            cause.count(data.len());
        }
        frame
    });
    body.map_err(Into::into).boxed_unsync()
}

/// The response's body without its content encoding. Each chunk of a watch is a gzip member of its own.
pub(super) fn decoded(response: Response<Incoming>) -> Body {
    let encoding = response.headers().get(header::CONTENT_ENCODING);
    if encoding.is_none_or(|encoding| encoding != "gzip") {
        return counted(response);
    }
    let mut decoder = MultiGzDecoder::new(Vec::new());
    let chunks = counted(response).into_data_stream();
    stream_body(chunks.map(move |chunk| Ok::<_, BoxError>(decode(&mut decoder, &chunk?)?)))
}

/// The start of a body that a Pod may have sent, without its content encoding: at most `limit` bytes, and what could be decoded.
pub(super) async fn first_bytes(
    response: Response<Incoming>,
    limit: usize,
) -> Result<Bytes, BoxError> {
    let encoding = response.headers().get(header::CONTENT_ENCODING);
    let is_compressed = encoding.is_some_and(|encoding| encoding == "gzip");
    let mut chunks = counted(response).into_data_stream();
    let mut bytes = Vec::new();
    while bytes.len() < limit
        && let Some(chunk) = chunks.next().await
    {
        bytes.extend_from_slice(&chunk?);
    }
    bytes.truncate(limit);
    Ok(if is_compressed {
        decode_start(&bytes, limit).into()
    } else {
        bytes.into()
    })
}

fn decode_start(compressed: &[u8], limit: usize) -> Vec<u8> {
    let mut bytes = Vec::new();
    let decoder = flate2::read::MultiGzDecoder::new(compressed);
    // The input may be cut off, and its start is all that is wanted.
    let _ = decoder.take(limit as u64).read_to_end(&mut bytes);
    bytes
}

fn decode(decoder: &mut MultiGzDecoder<Vec<u8>>, chunk: &[u8]) -> io::Result<Bytes> {
    decoder.write_all(chunk)?;
    decoder.flush()?;
    Ok(std::mem::take(decoder.get_mut()).into())
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use super::*;

    #[test]
    fn only_the_start_of_a_large_body_is_decoded() {
        let member = compress(&vec![b'a'; 1 << 20]).unwrap();
        assert_eq!(decode_start(&member, 3), b"aaa");
        assert_eq!(decode_start(&member[..member.len() / 2], 3), b"aaa");
    }

    #[test]
    fn a_member_is_complete_as_soon_as_its_last_byte_has_arrived() {
        let mut decoder = MultiGzDecoder::new(Vec::new());
        for (text, piece) in [
            ("a\n".to_owned(), 1),
            ("event\n".repeat(50_000), 100),
            ("b\n".to_owned(), 999),
        ] {
            let member = compress(text.as_bytes()).unwrap();
            let pieces = member
                .chunks(piece)
                .map(|chunk| decode(&mut decoder, chunk).unwrap());
            assert!(pieces.collect::<Vec<_>>().concat() == text.as_bytes());
        }
        assert!(decode(&mut decoder, b"this is no gzip member").is_err());
    }
}
