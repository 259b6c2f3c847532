//! Decodes request bodies: size limit, media type, JSON and YAML parsing, kind and version checks.

use bytes::Bytes;
use http::HeaderMap;
use http::header::CONTENT_TYPE;
use http_body_util::{BodyExt as _, LengthLimitError, Limited};
use hyper::body::Incoming;
use sampan_api::protobuf::{self, Envelope};
use sampan_api::registry::{ResourceDef, ServedVersion};
use sampan_api::resource::PatchType;
use sampan_api::schema::{self, parse_strictly};
use sampan_api::status::Details;
use sampan_api::{Reason, Registry, Status};
use serde_json::Value;

use super::negotiate::MediaType;
use crate::limits::MAX_BODY_BYTES;
use crate::yaml::{parse_plain_json, repeated_keys, yaml_to_json};

/// A parsed body, with the errors that strict field validation would report.
#[derive(Debug)]
pub struct Decoded {
    pub object: Value,
    pub strict_errors: Vec<String>,
}

/// Reads the whole body.
pub async fn read_body(body: Incoming) -> Result<Bytes, Status> {
    match Limited::new(body, MAX_BODY_BYTES).collect().await {
        Ok(collected) => Ok(collected.to_bytes()),
        Err(error) if error.is::<LengthLimitError>() => Err(Status::new(
            Reason::RequestEntityTooLarge,
            format!("Request entity too large: limit is {MAX_BODY_BYTES}"),
        )),
        Err(error) => Err(Status::bad_request(format!(
            "failed to read the request body: {error}"
        ))),
    }
}

/// The media type of the body, without parameters; empty if there is none.
fn content_type(headers: &HeaderMap) -> String {
    headers
        .get(CONTENT_TYPE)
        .and_then(|value| value.to_str().ok())
        .and_then(|value| value.split(';').next())
        .map(|media| media.trim().to_ascii_lowercase())
        .unwrap_or_default()
}

/// The media type of an object's body.
pub fn body_media(headers: &HeaderMap) -> Result<MediaType, Status> {
    match content_type(headers).as_str() {
        "" | "application/json" => Ok(MediaType::Json),
        "application/yaml" => Ok(MediaType::Yaml),
        "application/vnd.kubernetes.protobuf" => Ok(MediaType::Protobuf),
        _ => Err(body_media_error()),
    }
}

fn body_media_error() -> Status {
    Status::new(
        Reason::UnsupportedMediaType,
        "the body of the request was in an unknown format - accepted media types include: \
         application/json, application/yaml, application/vnd.kubernetes.protobuf",
    )
}

pub fn patch_type(headers: &HeaderMap) -> Result<PatchType, Status> {
    let media = content_type(headers);
    [
        PatchType::Json,
        PatchType::Merge,
        PatchType::Strategic,
        PatchType::Apply,
    ]
    .into_iter()
    .find(|patch| patch.content_type() == media)
    .ok_or_else(|| {
        Status::new(Reason::UnsupportedMediaType, "415: Unsupported Media Type")
            .with_details(Details::default())
    })
}

const UNRECOGNIZED: &str = "the object provided is unrecognized";

/// The kind that an endpoint accepts.
#[derive(Debug, Clone, Copy)]
pub struct ExpectedKind<'a> {
    pub group: &'a str,
    pub version: &'a str,
    pub kind: &'a str,
    /// Whether it is a subresource's own kind rather than the resource's.
    pub of_subresource: bool,
    /// Custom resources must specify `kind` and `apiVersion`.
    pub custom: bool,
}

impl<'a> ExpectedKind<'a> {
    pub fn of(def: &'a ResourceDef, served: &'a ServedVersion) -> Self {
        Self {
            group: &served.group,
            version: &served.version,
            kind: &def.kind,
            of_subresource: false,
            custom: def.is_custom(),
        }
    }

    fn api_version(&self) -> String {
        sampan_api::resource::api_version(self.group, self.version)
    }

    fn unrecognized(&self, why: impl std::fmt::Display) -> Status {
        Status::bad_request(format!(
            "{UNRECOGNIZED} (must be of type {}): {why}",
            self.kind
        ))
    }
}

/// Decodes an object. A missing `kind` or `apiVersion` is filled in; a wrong one is rejected.
pub fn decode_object(
    body: &Bytes,
    media: MediaType,
    expected: &ExpectedKind<'_>,
    registry: &Registry,
) -> Result<Decoded, Status> {
    read_object(body, media, expected, registry).map_err(|mut status| {
        if status.message.starts_with(UNRECOGNIZED) {
            status.message = format!("{} ({})", status.message, beginning(body));
        }
        status
    })
}

/// The start of a body, for error messages.
fn beginning(body: &[u8]) -> String {
    const SHOWN: usize = 30;
    let part = &body[..body.len().min(SHOWN)];
    let shown = match body.first() {
        None => return "<empty>".to_owned(),
        Some(b'{') => String::from_utf8_lossy(part).into_owned(),
        Some(_) => part.iter().map(|byte| format!("{byte:02x}")).collect(),
    };
    if body.len() > SHOWN {
        format!("{shown} ...")
    } else {
        shown
    }
}

fn read_object(
    body: &Bytes,
    media: MediaType,
    expected: &ExpectedKind<'_>,
    registry: &Registry,
) -> Result<Decoded, Status> {
    let (mut object, mut strict_errors) = match media {
        MediaType::Protobuf => (from_protobuf(body, expected)?, Vec::new()),
        MediaType::Json => parse_json(body, expected)?,
        MediaType::Yaml => {
            let text =
                yaml_to_json(body).map_err(|why| expected.unrecognized(format!("yaml: {why}")))?;
            parse_json(&text, expected)?
        }
    };
    if object.is_null() {
        object = Value::Object(serde_json::Map::new());
    }
    check_type(&mut object, expected, registry)?;
    if matches!(media, MediaType::Yaml) {
        strict_errors.splice(0..0, repeated_keys(body));
    }
    Ok(Decoded {
        object,
        strict_errors,
    })
}

/// Returns the tree and its strict errors.
fn parse_json(text: &[u8], expected: &ExpectedKind<'_>) -> Result<(Value, Vec<String>), Status> {
    let schema = schema::of_kind(expected.group, expected.version, expected.kind);
    parse_strictly(text, schema)
        .or_else(|error| parse_strictly(repaired(text).ok_or(error)?.as_bytes(), schema))
        .map_err(|error| no_json(expected, &error))
}

/// Replaces invalid Unicode (bad UTF-8, lone surrogates) with U+FFFD, as Go's decoder does; `None` if there is none.
fn repaired(text: &[u8]) -> Option<String> {
    let lossy = String::from_utf8_lossy(text);
    let mut changed = matches!(lossy, std::borrow::Cow::Owned(_));
    let mut out = String::with_capacity(lossy.len());
    let mut rest = lossy.as_ref();
    while let Some(at) = rest.find('\\') {
        out.push_str(&rest[..at]);
        rest = &rest[at..];
        match half_pair(rest) {
            Some(true) => {
                changed = true;
                out.push_str("\\ufffd");
                rest = &rest[6..];
            }
            Some(false) => {
                out.push_str(&rest[..12]);
                rest = &rest[12..];
            }
            None => {
                let end = rest.char_indices().nth(2).map_or(rest.len(), |(at, _)| at);
                out.push_str(&rest[..end]);
                rest = &rest[end..];
            }
        }
    }
    out.push_str(rest);
    changed.then_some(out)
}

/// Whether an escape is a lone surrogate (`true`) or starts a complete pair (`false`).
fn half_pair(text: &str) -> Option<bool> {
    let unit = |text: &str| {
        let digits = text.strip_prefix("\\u")?.get(..4)?;
        u16::from_str_radix(digits, 16).ok()
    };
    match unit(text)? {
        0xd800..=0xdbff => {
            let low = text.get(6..).and_then(unit);
            Some(!low.is_some_and(|low| (0xdc00..=0xdfff).contains(&low)))
        }
        0xdc00..=0xdfff => Some(true),
        _ => None,
    }
}

/// Decodes a protobuf document with the schema of the kind in its envelope.
fn from_protobuf(body: &[u8], expected: &ExpectedKind<'_>) -> Result<Value, Status> {
    let envelope = Envelope::parse(body).map_err(|error| expected.unrecognized(error))?;
    let (group, version) = match envelope.api_version.split_once('/') {
        Some((group, version)) => (group, version),
        None if envelope.api_version.is_empty() => (expected.group, expected.version),
        None => ("", envelope.api_version.as_str()),
    };
    let kind = if envelope.kind.is_empty() {
        expected.kind
    } else {
        &envelope.kind
    };
    let mut object = match schema_of(group, version, kind) {
        Some(schema) => {
            protobuf::decode(schema, envelope.raw).map_err(|error| expected.unrecognized(error))?
        }
        None => Value::Object(serde_json::Map::new()),
    };
    if let Some(map) = object.as_object_mut() {
        map.insert("kind".to_owned(), kind.into());
        map.insert(
            "apiVersion".to_owned(),
            sampan_api::resource::api_version(group, version).into(),
        );
    }
    Ok(object)
}

/// DeleteOptions is the same in every group, and Eviction in both versions.
fn schema_of(group: &str, version: &str, kind: &str) -> Option<&'static schema::Schema> {
    match kind {
        "DeleteOptions" => schema::by_name("io.k8s.apimachinery.pkg.apis.meta.v1.DeleteOptions"),
        "Eviction" if (group, version) == ("policy", "v1beta1") => {
            schema::of_kind(group, "v1", kind)
        }
        _ => schema::of_kind(group, version, kind),
    }
}

fn no_json(expected: &ExpectedKind<'_>, error: &dyn std::fmt::Display) -> Status {
    expected.unrecognized(format!(
        "couldn't get version/kind; json parse error: {error}"
    ))
}

/// Fills in kind and apiVersion, or checks them.
fn check_type(
    object: &mut Value,
    expected: &ExpectedKind<'_>,
    registry: &Registry,
) -> Result<(), Status> {
    let Some(map) = object.as_object_mut() else {
        return Err(no_json(
            expected,
            &"json: cannot unmarshal value into Go value of type struct",
        ));
    };
    let read = |key: &str| match map.get(key) {
        None | Some(Value::Null) => Ok(String::new()),
        Some(Value::String(text)) => Ok(text.clone()),
        Some(_) => Err(no_json(
            expected,
            &format!("json: cannot unmarshal value into Go struct field .{key} of type string"),
        )),
    };
    let (kind, api_version) = (read("kind")?, read("apiVersion")?);
    let wanted = expected.api_version();
    if expected.custom {
        return check_custom(object, &kind, &api_version, &wanted, expected);
    }
    // Upstream still decodes the old version, which has the same fields; older drain tools send it.
    let old_eviction = expected.kind == "Eviction" && api_version == "policy/v1beta1";
    if (kind.is_empty() || kind == expected.kind)
        && (api_version.is_empty() || api_version == wanted || old_eviction)
    {
        map.insert("kind".to_owned(), expected.kind.into());
        map.insert("apiVersion".to_owned(), wanted.into());
        return Ok(());
    }
    let given_version = if api_version.is_empty() {
        &wanted
    } else {
        &api_version
    };
    let given_kind = if kind.is_empty() {
        expected.kind
    } else {
        &kind
    };
    Err(wrong_type(
        given_version,
        given_kind,
        &wanted,
        expected,
        registry,
    ))
}

/// A wrong kind is reported later, with the other validation errors.
fn check_custom(
    object: &Value,
    kind: &str,
    api_version: &str,
    wanted: &str,
    expected: &ExpectedKind<'_>,
) -> Result<(), Status> {
    if kind.is_empty() {
        return Err(expected.unrecognized(format!("Object 'Kind' is missing in '{object}'")));
    }
    if api_version != wanted {
        return Err(version_mismatch(api_version, wanted));
    }
    Ok(())
}

fn version_mismatch(given: &str, wanted: &str) -> Status {
    Status::bad_request(format!(
        "the API version in the data ({given}) does not match the expected API version ({wanted})"
    ))
}

fn wrong_type(
    given_version: &str,
    given_kind: &str,
    wanted: &str,
    expected: &ExpectedKind<'_>,
    registry: &Registry,
) -> Status {
    let (group, version) = given_version.split_once('/').unwrap_or(("", given_version));
    if version.contains('/') {
        return expected.unrecognized(format!("unexpected GroupVersion string: {given_version}"));
    }
    let why = if !is_known(group, version, given_kind, registry) {
        format!("no kind {given_kind:?} is registered for version {given_version:?}")
    } else if given_kind == expected.kind && !expected.of_subresource {
        return version_mismatch(given_version, wanted);
    } else {
        let package = match expected.group.split('.').next() {
            None | Some("" | "events") => "core",
            Some(package) => package,
        };
        format!(
            "converting ({version}.{given_kind}) to ({package}.{}): unknown conversion",
            expected.kind
        )
    };
    Status::bad_request(format!(
        "{given_kind} in version {version:?} cannot be handled as a {}: {why}",
        expected.kind
    ))
}

/// Whether the kind is served, or is a removed one that upstream can still decode.
fn is_known(group: &str, version: &str, kind: &str, registry: &Registry) -> bool {
    let served = |kind: &str| registry.snapshot().by_kind(group, version, kind).is_some();
    served(kind)
        || kind.strip_suffix("List").is_some_and(served)
        || (group, version, kind) == ("", "v1", "List")
        || LEGACY.contains(&(group, version, kind))
}

const LEGACY: &[(&str, &str, &str)] = &[
    ("extensions", "v1beta1", "Deployment"),
    ("extensions", "v1beta1", "DaemonSet"),
    ("extensions", "v1beta1", "ReplicaSet"),
    ("extensions", "v1beta1", "Ingress"),
    ("extensions", "v1beta1", "NetworkPolicy"),
    ("apps", "v1beta1", "Deployment"),
    ("apps", "v1beta1", "StatefulSet"),
    ("apps", "v1beta2", "Deployment"),
    ("apps", "v1beta2", "DaemonSet"),
    ("apps", "v1beta2", "ReplicaSet"),
    ("apps", "v1beta2", "StatefulSet"),
    ("batch", "v1beta1", "CronJob"),
    ("policy", "v1beta1", "PodDisruptionBudget"),
    ("networking.k8s.io", "v1beta1", "Ingress"),
    ("autoscaling", "v2beta1", "HorizontalPodAutoscaler"),
    ("autoscaling", "v2beta2", "HorizontalPodAutoscaler"),
];

/// Decodes a `DeleteOptions` body.
pub fn decode_delete_options(
    body: &Bytes,
    media: MediaType,
    registry: &Registry,
) -> Result<Value, Status> {
    let expected = ExpectedKind {
        group: "",
        version: "v1",
        kind: "DeleteOptions",
        of_subresource: false,
        custom: false,
    };
    let object = match media {
        MediaType::Json => parse_json(body, &expected).map(|(tree, _)| tree),
        MediaType::Yaml => {
            let text = yaml_to_json(body).map_err(Status::bad_request)?;
            parse_json(&text, &expected).map(|(tree, _)| tree)
        }
        MediaType::Protobuf => from_protobuf(body, &expected),
    };
    let object = object.map_err(bare)?;
    if object.is_null() {
        return Ok(Value::Object(serde_json::Map::new()));
    }
    if !object.is_object() {
        let why = "json: cannot unmarshal value into Go value of type struct";
        return Err(bare(no_json(&expected, &why)));
    }
    let member = |name| object.get(name).and_then(Value::as_str);
    let (kind, version) = (
        member("kind").unwrap_or("DeleteOptions"),
        member("apiVersion").unwrap_or("v1"),
    );
    // Upstream registers DeleteOptions in every group.
    let known = matches!(version, "" | "v1" | "meta.k8s.io/v1")
        || registry.snapshot().resources().iter().any(|row| {
            row.versions
                .iter()
                .any(|served| served.api_version() == version)
        });
    if !matches!(kind, "" | "DeleteOptions") || !known {
        return Err(Status::bad_request(format!(
            "no kind {kind:?} is registered for version {version:?}"
        )));
    }
    typed(object)
}

/// Strips the prefix before the reason from the error message.
fn bare(mut status: Status) -> Status {
    if let Some((_, why)) = status.message.split_once("): ") {
        status.message = why.to_owned();
    }
    status
}

/// Rejects fields of the wrong type: a malformed option must not be treated as absent.
fn typed(mut object: Value) -> Result<Value, Status> {
    let name = "io.k8s.apimachinery.pkg.apis.meta.v1.DeleteOptions";
    if let Some(schema) = schema::by_name(name) {
        schema
            .decode(&mut object)
            .map_err(|error| Status::bad_request(error.text))?;
    }
    Ok(object)
}

/// Reads a patch; an apply patch is YAML, the others are JSON.
pub fn decode_patch(body: &Bytes, patch: PatchType) -> Result<(Value, Vec<String>), Status> {
    match patch {
        PatchType::Apply => {
            if let Some(tree) = parse_plain_json(body) {
                return Ok((tree, Vec::new()));
            }
            let text = yaml_to_json(body).map_err(|why| {
                let why = format!("error converting YAML to JSON: {why}");
                Status::bad_request(format!("error decoding YAML: {why}"))
            })?;
            serde_json::from_slice(&text)
                .map(|tree| (tree, repeated_keys(body)))
                .map_err(|error| Status::bad_request(format!("error decoding YAML: {error}")))
        }
        PatchType::Json | PatchType::Merge => {
            let (tree, mut errors) = parse_strictly(body, None).map_err(|error| {
                Status::bad_request(format!("error decoding patch: {}", json_fault(&error)))
            })?;
            if patch == PatchType::Merge && tree.is_null() {
                return Err(Status::bad_request("Invalid JSON Patch"));
            }
            if patch == PatchType::Json {
                errors
                    .iter_mut()
                    .for_each(|error| error.insert_str(0, "json patch "));
                errors.extend(sampan_api::patch::unknown_members(&tree));
            }
            Ok((tree, errors))
        }
        PatchType::Strategic => {
            parse_strictly(body, None).map_err(|error| Status::bad_request(json_fault(&error)))
        }
    }
}

/// A syntax error in the wording that clients expect.
fn json_fault(error: &serde_json::Error) -> String {
    if error.is_eof() {
        "unexpected end of JSON input".to_owned()
    } else {
        format!("invalid character in the text: {error}")
    }
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use super::*;

    const CONFIG_MAP: ExpectedKind<'static> = ExpectedKind {
        group: "",
        version: "v1",
        kind: "ConfigMap",
        of_subresource: false,
        custom: false,
    };

    fn decode(text: &str, media: MediaType) -> Result<Decoded, Status> {
        let body = Bytes::copy_from_slice(text.as_bytes());
        decode_object(&body, media, &CONFIG_MAP, &Registry::builtin())
    }

    fn message(text: &str) -> String {
        decode(text, MediaType::Json).unwrap_err().message
    }

    #[test]
    fn types_are_filled_in_or_refused() {
        let object = decode("null", MediaType::Json).unwrap().object;
        assert_eq!(object["kind"], "ConfigMap");
        assert_eq!(object["apiVersion"], "v1");
        for broken in ["", "{", "[]", "\"\"", "{\"apiVersion\":1}", "{} x"] {
            let expected = "the object provided is unrecognized (must be of type ConfigMap): \
                            couldn't get version/kind; json parse error: ";
            assert!(message(broken).starts_with(expected), "{broken}");
        }
        assert_eq!(
            message(r#"{"kind":"Unheard","apiVersion":"v1"}"#),
            "Unheard in version \"v1\" cannot be handled as a ConfigMap: no kind \"Unheard\" is registered for version \"v1\""
        );
        assert_eq!(
            message(r#"{"kind":"Deployment","apiVersion":"apps/v1"}"#),
            "Deployment in version \"v1\" cannot be handled as a ConfigMap: converting (v1.Deployment) to (core.ConfigMap): unknown conversion"
        );
        assert_eq!(
            message(r#"{"kind":"List","apiVersion":"v1"}"#),
            "List in version \"v1\" cannot be handled as a ConfigMap: converting (v1.List) to (core.ConfigMap): unknown conversion"
        );
    }

    #[test]
    fn yaml_is_read_as_go_reads_it() {
        let text = "a: yes\nb: 010\nc: 'yes'\n---\nd: 1\n";
        let json = yaml_to_json(text.as_bytes()).unwrap();
        let value: Value = serde_json::from_slice(&json).unwrap();
        assert_eq!(value, serde_json::json!({"a": true, "b": 8, "c": "yes"}));
        assert_eq!(yaml_to_json(b"").unwrap(), "null");
        assert!(yaml_to_json(b"a: b\n\tc: d\n").is_err());
    }

    #[test]
    fn what_is_no_unicode_is_replaced() {
        let text = r#"{"data":{"a":"\ud83d\ude00 \ud800 \\ud800 \udc00x"}}"#;
        let object = decode(text, MediaType::Json).unwrap().object;
        assert_eq!(object["data"]["a"], "😀 \u{fffd} \\ud800 \u{fffd}x");
    }

    #[test]
    fn keys_that_a_yaml_map_has_twice() {
        let text = "kind: ConfigMap\napiVersion: v1\nmetadata:\n  name: c\n  name: d\n  labels: {5: b, 5: c}\n";
        let decoded = decode(text, MediaType::Yaml).unwrap();
        assert_eq!(
            decoded.strict_errors,
            [
                "line 5: key \"name\" already set in map",
                "line 6: key \"5\" already set in map"
            ]
        );
        assert_eq!(decoded.object["metadata"]["name"], "d");
    }

    #[test]
    fn strict_errors_are_found() {
        let text = r#"{"data":{"a":"1","a":"2"},"mystery":1}"#;
        let decoded = decode(text, MediaType::Json).unwrap();
        assert_eq!(
            decoded.strict_errors,
            ["duplicate field \"data.a\"", "unknown field \"mystery\""]
        );
    }

    #[test]
    fn aliases_do_not_make_a_body_larger_than_it_may_be() {
        let text = format!("a: &a {}\nb: [{}]\n", "x".repeat(100_000), "*a,".repeat(40));
        assert!(yaml_to_json(text.as_bytes()).is_err());
    }
}
