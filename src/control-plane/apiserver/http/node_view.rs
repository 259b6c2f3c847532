//! Reduces and compresses the responses to a node that asks for it.

use bytes::Bytes;
use futures_util::StreamExt as _;
use http::Response;
use http::header::CONTENT_ENCODING;
use http_body::Body as _;
use http_body_util::BodyExt as _;
use sampan_net::{Body, BoxError, stream_body};

use super::respond;
use crate::registry::node_view::NodeView;
use crate::request::Reply;

/// Below this size gzip's header and trailer cost more than it saves.
const MIN_BYTES: u64 = 300;

pub(super) fn reduced(view: NodeView, reply: Reply) -> Reply {
    reply.map_objects(move |object| view.reduce(object))
}

/// Makes each chunk a gzip member of its own, so that an idle watch holds no compressor.
pub(super) fn compressed(mut response: Response<Body>) -> Response<Body> {
    let size = response.body().size_hint().exact();
    if size.is_some_and(|size| size < MIN_BYTES)
        || response.headers().contains_key(CONTENT_ENCODING)
    {
        return response;
    }
    respond::set(&mut response, CONTENT_ENCODING, "gzip");
    let compress = |chunk: Result<Bytes, BoxError>| -> Result<Bytes, BoxError> {
        Ok(sampan_client::https::compress(&chunk?)?.into())
    };
    response.map(|body| stream_body(body.into_data_stream().map(compress)))
}
