//! Builds all responses: a `Status` or a `Reply` in the negotiated format.

use std::io::Write as _;
use std::sync::Arc;

use bytes::{Bytes, BytesMut};
use flate2::Compression;
use flate2::write::GzEncoder;
use futures_util::stream;
use http::header::{CACHE_CONTROL, CONTENT_ENCODING, CONTENT_TYPE, HeaderName, RETRY_AFTER, VARY};
use http::{HeaderValue, Response, StatusCode};
use sampan_api::{Status, protobuf, text};
use sampan_client::List;
use sampan_net::{Body, full, stream_body};

use super::list_cache::ListMessageCache;
use super::negotiate::{MediaType, Negotiated, Transform};
use super::table::{self, IncludeObject, TableSource};
use super::warning;
use super::wire::{self, ListItem};
use crate::content::Content;
use crate::fairness::Class;

/// Smaller responses are not worth compressing (upstream's threshold).
const GZIP_FROM_BYTES: usize = 128 * 1024;
/// Lists are sent in chunks of about this size.
const CHUNK_BYTES: usize = 64 * 1024;

/// How the responses to one request are rendered.
#[derive(Debug, Clone, Copy)]
pub struct ResponseFormat {
    pub negotiated: Negotiated,
    /// The client accepts gzip, and the verb allows it.
    pub gzip: bool,
    pub include_object: IncludeObject,
    /// Items of this resource's lists carry no `kind` and `apiVersion` (built-in types).
    pub bare_items: bool,
}

impl ResponseFormat {
    pub const JSON: Self = Self {
        negotiated: Negotiated::JSON,
        gzip: false,
        include_object: IncludeObject::Metadata,
        bare_items: false,
    };
}

/// The status of an error response, attached as an extension for the outer filters.
#[derive(Debug, Clone)]
pub struct ErrorStatus(pub Arc<Status>);

pub fn status_response(status: &Status, negotiated: Negotiated) -> Response<Body> {
    let text = Bytes::from(status.to_json().to_string());
    let (body, media) = encode(text, negotiated, false);
    let mut response = Response::new(full(body));
    *response.status_mut() = StatusCode::from_u16(status.code)
        .ok()
        .filter(|code| code.as_u16() >= 400)
        .unwrap_or(StatusCode::INTERNAL_SERVER_ERROR);
    set(&mut response, CONTENT_TYPE, media);
    let refusal = ErrorStatus(Arc::new(status.clone()));
    response.extensions_mut().insert(refusal);
    let retry = status
        .details
        .as_ref()
        .map_or(0, |details| details.retry_after_seconds);
    if retry > 0
        && let Ok(value) = HeaderValue::from_str(&retry.to_string())
    {
        response.headers_mut().insert(RETRY_AFTER, value);
    }
    warning::add(response.headers_mut(), &status.warnings);
    response
}

/// A plain-text response, as used by non-API paths.
pub fn text_response(code: StatusCode, text: impl Into<Bytes>) -> Response<Body> {
    let mut response = Response::new(full(text));
    *response.status_mut() = code;
    set(&mut response, CONTENT_TYPE, "text/plain; charset=utf-8");
    set(
        &mut response,
        HeaderName::from_static("x-content-type-options"),
        "nosniff",
    );
    response
}

pub fn page_not_found() -> Response<Body> {
    text_response(StatusCode::NOT_FOUND, "404 page not found\n")
}

/// A JSON document of ours (discovery, version …).
pub fn json_response(document: impl Into<Bytes>, form: &ResponseFormat) -> Response<Body> {
    render(200, document.into(), form)
}

/// One object.
pub fn object_response(
    code: u16,
    object: Bytes,
    warnings: &[String],
    form: &ResponseFormat,
    source: &TableSource,
) -> Result<Response<Body>, Status> {
    let object = match form.negotiated.transform {
        None => object,
        // Statuses and the like are sent as they are.
        Some(_) if wire::is_status(&object) => object,
        Some(Transform::Table) => {
            Bytes::from(table::render(&[object.into()], source, form, None, true))
        }
        Some(Transform::PartialObjectMetadata) => partial(&object, meta_version(form)),
        Some(asked @ Transform::PartialObjectMetadataList) => {
            let own: serde_json::Value = serde_json::from_slice(&object).unwrap_or_default();
            let (version, kind) = (
                sampan_api::meta::text(&own, &["apiVersion"]),
                sampan_api::meta::text(&own, &["kind"]),
            );
            let group = version.split_once('/').map_or("", |parts| parts.0);
            return Err(super::negotiate::wrong_number(asked, group, kind));
        }
    };
    let mut response = render(code, object, form);
    warning::add(response.headers_mut(), warnings);
    Ok(response)
}

fn meta_version(form: &ResponseFormat) -> &'static str {
    if form.negotiated.beta_transform {
        "meta.k8s.io/v1beta1"
    } else {
        "meta.k8s.io/v1"
    }
}

/// An annotation that represents a field of upstream's internal type, and is absent from partial metadata.
const INTERNAL: &str = "deprecated.daemonset.template.generation";

/// The object reduced to its metadata.
pub fn partial(object: &Bytes, api_version: &str) -> Bytes {
    let metadata = text::member(object, "metadata").unwrap_or(b"{}");
    let cleaned = without_internal(metadata);
    let metadata = cleaned.as_deref().unwrap_or(metadata);
    let mut out = BytesMut::with_capacity(metadata.len() + 80);
    out.extend_from_slice(b"{\"kind\":\"PartialObjectMetadata\",\"apiVersion\":\"");
    out.extend_from_slice(api_version.as_bytes());
    out.extend_from_slice(b"\",\"metadata\":");
    out.extend_from_slice(metadata);
    out.extend_from_slice(b"}");
    out.freeze()
}

fn without_internal(metadata: &[u8]) -> Option<Vec<u8>> {
    let text = str::from_utf8(metadata)
        .ok()
        .filter(|text| text.contains(INTERNAL))?;
    let mut value: serde_json::Value = serde_json::from_str(text).ok()?;
    let annotations = value.get_mut("annotations")?.as_object_mut()?;
    annotations.remove(INTERNAL)?;
    if annotations.is_empty() {
        sampan_api::meta::remove(&mut value, &["annotations"]);
    }
    serde_json::to_vec(&value).ok()
}

/// A list response. JSON and protobuf are streamed in chunks; other formats are sent whole.
pub fn list_response(
    kind: &str,
    api_version: &str,
    mut list: List<Content>,
    form: &ResponseFormat,
    source: &TableSource,
    listed: &Arc<ListMessageCache>,
) -> Result<Response<Body>, Status> {
    let (kind, api_version, items) = match form.negotiated.transform {
        Some(Transform::Table) => {
            let document = table::render(&list.items, source, form, Some(&list), true);
            return Ok(render(200, document.into(), form));
        }
        Some(asked @ Transform::PartialObjectMetadata) => {
            let group = api_version.split_once('/').map_or("", |parts| parts.0);
            return Err(super::negotiate::wrong_number(asked, group, kind));
        }
        Some(Transform::PartialObjectMetadataList) => {
            let version = meta_version(form);
            let items = list
                .items
                .iter()
                .map(|item| Content::from(partial(item.outline(), version)));
            ("PartialObjectMetadataList", version, items.collect())
        }
        None => (kind, api_version, std::mem::take(&mut list.items)),
    };
    let item_kind = kind.strip_suffix("List").unwrap_or(kind);
    if form.negotiated.media == MediaType::Protobuf {
        let messages = wire::messages(api_version, item_kind, &items, listed)
            .ok_or_else(super::negotiate::not_acceptable)?;
        let lengths = messages.iter().map(ListItem::len);
        let around = protobuf::around_list(api_version, kind, &list_metadata(&list), lengths);
        return Ok(Chunks::new(around, messages, Item::Message).into_response(form));
    }
    let head = format!(
        "{{\"kind\":{},\"apiVersion\":{},\"metadata\":{},\"items\":[",
        serde_json::Value::from(kind),
        serde_json::Value::from(api_version),
        assembled_metadata(&list, form)
    );
    let item = match form.bare_items && form.negotiated.transform.is_none() {
        true => Item::Bare(text::TypeMetaStripper::new(item_kind, api_version)),
        false => Item::Whole,
    };
    let items = items.into_iter().map(ListItem::Ready).collect();
    let chunks = Chunks::new((head.into_bytes(), b"]}\n"), items, item);
    Ok(
        match form.negotiated.media == MediaType::Json && !form.negotiated.pretty {
            true => chunks.into_response(form),
            false => render(200, chunks.whole(), form),
        },
    )
}

/// How the items of a list are written.
enum Item {
    Whole,
    /// Without `kind` and `apiVersion`.
    Bare(text::TypeMetaStripper),
    /// As protobuf messages.
    Message,
}

/// A list in chunks of about [`CHUNK_BYTES`].
struct Chunks {
    head: Vec<u8>,
    items: std::vec::IntoIter<ListItem>,
    item: Item,
    /// The trailer, until it has been written.
    end: Option<&'static [u8]>,
}

impl Chunks {
    /// The maximum overhead per item or after the last one, in bytes.
    const MARGIN: usize = 8;

    fn new((head, end): (Vec<u8>, &'static [u8]), items: Vec<ListItem>, item: Item) -> Self {
        Self {
            head,
            items: items.into_iter(),
            item,
            end: Some(end),
        }
    }

    /// The number of next items needed to reach `enough` bytes, and the buffer size for them.
    fn measure(&self, enough: usize) -> (usize, usize) {
        let mut size = Self::MARGIN;
        let fitting = self.items.as_slice().iter().take_while(|item| {
            let fits = size < enough;
            size += if fits { item.len() + Self::MARGIN } else { 0 };
            fits
        });
        (fitting.count(), size)
    }

    fn piece(&mut self, enough: usize) -> Bytes {
        let (count, size) = self.measure(enough);
        let mut out = std::mem::take(&mut self.head);
        out.reserve_exact(size);
        for _ in 0..count {
            let item = self
                .items
                .next()
                .map(ListItem::into_bytes)
                .unwrap_or_default();
            match &self.item {
                Item::Whole => out.extend_from_slice(&item),
                Item::Bare(bare) => bare.append(&mut out, &item),
                Item::Message => protobuf::put_item(&mut out, &item),
            }
            if self.items.len() > 0 && !matches!(self.item, Item::Message) {
                out.push(b',');
            }
        }
        if self.items.len() == 0 {
            out.extend_from_slice(self.end.take().unwrap_or_default());
        }
        out.into()
    }

    fn whole(mut self) -> Bytes {
        self.piece(usize::MAX)
    }

    fn into_response(self, form: &ResponseFormat) -> Response<Body> {
        let (_, size) = self.measure(GZIP_FROM_BYTES);
        let compress = form.gzip && size >= GZIP_FROM_BYTES;
        let mut response = Response::new(if compress {
            stream_body(stream::iter(self.compressed()))
        } else if size < CHUNK_BYTES {
            full(self.whole())
        } else {
            stream_body(stream::iter(self.map(Ok::<_, std::convert::Infallible>)))
        });
        set(&mut response, CONTENT_TYPE, form.negotiated.media.as_str());
        if compress {
            set(&mut response, CONTENT_ENCODING, "gzip");
        }
        response
    }

    fn compressed(self) -> impl Iterator<Item = std::io::Result<Bytes>> {
        let mut encoder = GzEncoder::new(Vec::new(), Compression::fast());
        self.map(Some).chain([None]).map(move |chunk| {
            match chunk {
                Some(chunk) => encoder.write_all(&chunk)?,
                None => encoder.try_finish()?,
            }
            Ok(Bytes::from(std::mem::take(encoder.get_mut())))
        })
    }
}

impl Iterator for Chunks {
    type Item = Bytes;

    fn next(&mut self) -> Option<Bytes> {
        self.end.is_some().then(|| self.piece(CHUNK_BYTES))
    }
}

/// Lists of custom resources always have a `continue` field.
fn assembled_metadata(list: &List<Content>, form: &ResponseFormat) -> serde_json::Value {
    let mut metadata = list_metadata(list);
    let custom = !form.bare_items && form.negotiated.transform.is_none();
    if custom && metadata.get("continue").is_none() {
        metadata["continue"] = "".into();
    }
    metadata
}

pub(super) fn list_metadata(list: &List<Content>) -> serde_json::Value {
    let mut metadata = serde_json::Map::new();
    metadata.insert(
        "resourceVersion".to_owned(),
        list.resource_version.clone().into(),
    );
    if let Some(token) = list
        .continue_token
        .as_ref()
        .filter(|token| !token.is_empty())
    {
        metadata.insert("continue".to_owned(), token.clone().into());
    }
    if let Some(count) = list.remaining_item_count {
        metadata.insert("remainingItemCount".to_owned(), count.into());
    }
    metadata.into()
}

fn render(code: u16, document: Bytes, form: &ResponseFormat) -> Response<Body> {
    let (mut body, media) = encode(document, form.negotiated, true);
    let compress = form.gzip && body.len() >= GZIP_FROM_BYTES;
    if compress {
        let mut encoder = GzEncoder::new(Vec::new(), Compression::fast());
        match encoder.write_all(&body).and_then(|()| encoder.finish()) {
            Ok(compressed) => body = compressed.into(),
            Err(error) => tracing::warn!(%error, "failed to compress a response"),
        }
    }
    let mut response = Response::new(full(body));
    *response.status_mut() = StatusCode::from_u16(code).unwrap_or(StatusCode::OK);
    set(&mut response, CONTENT_TYPE, media);
    if compress {
        set(&mut response, CONTENT_ENCODING, "gzip");
    }
    response
}

/// JSON in the negotiated media type. A document always ends with a line feed, as Go's encoder does.
fn encode(document: Bytes, negotiated: Negotiated, line_feed: bool) -> (Bytes, &'static str) {
    match negotiated.media {
        MediaType::Yaml => match to_yaml(&document) {
            Some(text) => (text.into(), MediaType::Yaml.as_str()),
            None => (document, MediaType::Json.as_str()),
        },
        MediaType::Protobuf => match wire::document(&document) {
            Some(message) => (message.into(), MediaType::Protobuf.as_str()),
            None => (document, MediaType::Json.as_str()),
        },
        MediaType::Json if negotiated.pretty => {
            (text::indent(&document).into(), MediaType::Json.as_str())
        }
        MediaType::Json => {
            if !line_feed || document.ends_with(b"\n") {
                return (document, MediaType::Json.as_str());
            }
            let mut text = BytesMut::with_capacity(document.len() + 1);
            text.extend_from_slice(&document);
            text.extend_from_slice(b"\n");
            (text.freeze(), MediaType::Json.as_str())
        }
    }
}

fn to_yaml(document: &[u8]) -> Option<String> {
    let value: serde_json::Value = serde_json::from_slice(document).ok()?;
    serde_saphyr::to_string(&value).ok()
}

/// Adds the headers that every response has.
pub fn add_common_headers(response: &mut Response<Body>, audit_id: &str) {
    if let Ok(mut value) = HeaderValue::from_str(audit_id) {
        // Keeps this unique value out of HTTP/2's HPACK table, and skips the lookup.
        value.set_sensitive(true);
        let headers = response.headers_mut();
        headers.insert(HeaderName::from_static("audit-id"), value);
    }
    if !response.headers().contains_key(CACHE_CONTROL) {
        set(response, CACHE_CONTROL, "no-cache, private");
    }
}

/// Adds the UIDs of the FlowSchema and priority level that handled the request.
pub fn add_class(response: &mut Response<Body>, class: &Class) {
    let (schema, level) = class.uids();
    for (name, uid) in [
        ("x-kubernetes-pf-flowschema-uid", schema),
        ("x-kubernetes-pf-prioritylevel-uid", level),
    ] {
        let headers = response.headers_mut();
        headers.insert(HeaderName::from_static(name), uid.clone());
    }
}

pub fn vary_on_accept(response: &mut Response<Body>) {
    set(response, VARY, "Accept");
}

pub fn set(response: &mut Response<Body>, name: HeaderName, value: &'static str) {
    response
        .headers_mut()
        .insert(name, HeaderValue::from_static(value));
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use std::io::Read as _;

    use http_body_util::BodyExt as _;

    use super::*;

    async fn body(response: Response<Body>) -> Vec<u8> {
        response
            .into_body()
            .collect()
            .await
            .unwrap()
            .to_bytes()
            .to_vec()
    }

    fn list(count: usize) -> List {
        let item = |index| {
            let text = format!(
                r#"{{"apiVersion":"v1","data":{{"k":"{:0500}"}},"kind":"ConfigMap","metadata":{{"name":"c{index}"}}}}"#,
                index
            );
            Bytes::from(text)
        };
        List {
            resource_version: "7".to_owned(),
            items: (0..count).map(item).collect(),
            ..List::default()
        }
    }

    fn form(transform: Option<Transform>, gzip: bool) -> ResponseFormat {
        ResponseFormat {
            negotiated: Negotiated {
                transform,
                ..Negotiated::JSON
            },
            gzip,
            bare_items: true,
            ..ResponseFormat::JSON
        }
    }

    fn answer_of(list: &List, form: &ResponseFormat) -> Response<Body> {
        let (source, listed) = (TableSource::plain(), Arc::default());
        list_response(
            "ConfigMapList",
            "v1",
            list.clone().map(Content::from),
            form,
            &source,
            &listed,
        )
        .unwrap()
    }

    #[tokio::test]
    async fn protobuf_lists_are_whole_at_any_length() {
        for (count, gzip) in [(0, true), (1, false), (1000, false), (1000, true)] {
            let mut form = form(None, gzip);
            form.negotiated.media = MediaType::Protobuf;
            let mut document = body(answer_of(&list(count), &form)).await;
            if gzip && count > 0 {
                let packed = std::mem::take(&mut document);
                flate2::read::GzDecoder::new(&packed[..])
                    .read_to_end(&mut document)
                    .unwrap();
            }
            let raw = protobuf::Envelope::parse(&document).unwrap().raw;
            let keys = raw.windows(3).filter(|part| part == b"\n\x01k");
            assert_eq!(keys.count(), count, "each item has the key `k`");
        }
    }

    #[tokio::test]
    async fn lists_in_pieces_and_compressed_are_the_same() {
        let list = list(1000);
        let make = |gzip| {
            let form = form(None, gzip);
            answer_of(&list, &form)
        };
        let plain = body(make(false)).await;
        let response = make(true);
        assert_eq!(response.headers()[CONTENT_ENCODING], "gzip");
        let packed = body(response).await;
        assert!(packed.len() < plain.len() / 4);
        let mut unpacked = Vec::new();
        flate2::read::GzDecoder::new(&packed[..])
            .read_to_end(&mut unpacked)
            .unwrap();
        assert_eq!(plain, unpacked);
        let value: serde_json::Value = serde_json::from_slice(&plain).unwrap();
        assert_eq!(value["items"].as_array().unwrap().len(), 1000);
        assert_eq!(value["items"][999]["metadata"]["name"], "c999");
        assert_eq!(value["items"][0].get("kind"), None);
    }

    #[tokio::test]
    async fn packed_items_are_listed_like_plain_ones_in_every_format() {
        let mut list = list(3);
        let data = "UVVKRA1234ab".repeat(9_000);
        let large = format!(
            r#"{{"kind":"ConfigMap","apiVersion":"v1","metadata":{{"name":"large"}},"binaryData":{{"k":"{data}"}}}}"#
        );
        list.items[1] = large.into();
        let packed = list.clone().map(Content::compact);
        assert!(matches!(packed.items[1], Content::Packed(_)));

        for (media, transform) in [
            (MediaType::Json, None),
            (MediaType::Yaml, None),
            (MediaType::Protobuf, None),
            (MediaType::Json, Some(Transform::Table)),
            (
                MediaType::Protobuf,
                Some(Transform::PartialObjectMetadataList),
            ),
        ] {
            let mut form = form(transform, false);
            form.negotiated.media = media;
            form.include_object = IncludeObject::Object;
            let source = TableSource::plain();
            let response = list_response(
                "ConfigMapList",
                "v1",
                packed.clone(),
                &form,
                &source,
                &Arc::default(),
            );
            let is_same = body(response.unwrap()).await == body(answer_of(&list, &form)).await;
            assert!(is_same, "{media:?} {transform:?}");
        }
    }

    #[tokio::test]
    async fn partial_lists_and_yaml() {
        let list = list(2);
        let shape = Some(Transform::PartialObjectMetadataList);
        let answer = answer_of(&list, &form(shape, false));
        let value: serde_json::Value = serde_json::from_slice(&body(answer).await).unwrap();
        assert_eq!(value["kind"], "PartialObjectMetadataList");
        assert_eq!(value["items"][1]["metadata"]["name"], "c1");
        let mut yaml = form(None, false);
        yaml.negotiated.media = MediaType::Yaml;
        let answer = answer_of(&list, &yaml);
        assert_eq!(answer.headers()[CONTENT_TYPE], "application/yaml");
        let text = String::from_utf8(body(answer).await).unwrap();
        assert!(text.contains("kind: ConfigMapList"));
    }

    #[test]
    fn statuses_have_their_codes() {
        let status = Status::not_found("", "pods", "x");
        let response = status_response(&status, Negotiated::JSON);
        assert_eq!(response.status(), 404);
    }
}
