//! Handles resource requests: builds a pipeline request from the path, query and body.

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use http::header::{ACCEPT_ENCODING, USER_AGENT};
use http::{HeaderMap, Method, Request, Response};
use hyper::body::Incoming;
use sampan_api::patch::PatchError;
use sampan_api::registry::{ServedVersion, SubresourceDef};
use sampan_api::resource::{GroupVersionResource, PatchType};
use sampan_api::{Options, Reason, ResourceDef, Status, Target, Verb};
use sampan_client::node_transport::{COMPRESSED, NODE_VIEW};
use sampan_client::{Body as RequestBody, Request as ApiCall};
use sampan_net::{Body, with_write_timeout};
use sampan_util::task;

use super::decode::{self, ExpectedKind};
use super::messages::{self, Upgrade};
use super::negotiate::{self, MediaType, Negotiated, Offer, Transform};
use super::node_view;
use super::respond::{self, ResponseFormat};
use super::table::{IncludeObject, TableSource};
use super::watch::{self, WatchRenderer};
use super::{Context, Front, audited, redact, warning, wire};
use crate::audit::Record;
use crate::audit::event::ResponseStatus;
use crate::audit::policy::Level;
use crate::registry::node_view::NodeView;
use crate::registry::server::{method_not_allowed, no_such_resource};
use crate::request::{ApiRequest, LARGE_BYTES, Reply};
use crate::streams::is_stream;

/// How long a watch client may take to read the pending data.
const WATCH_WRITE_TIMEOUT: Duration = Duration::from_secs(60);

/// The resource definition, version and subresource that a path resolves to.
struct ResolvedResource {
    def: Arc<ResourceDef>,
    served: ServedVersion,
    subresource: Option<SubresourceDef>,
}

pub(super) async fn answer(
    front: &Arc<Front>,
    request: Request<Incoming>,
    context: Context,
) -> Result<Response<Body>, Status> {
    let info = &context.info;
    let Some(place) = find(front, &context) else {
        if is_unserved(front, &info.group, &info.version) {
            return Ok(respond::page_not_found());
        }
        return Err(no_such_resource());
    };
    if is_stream(&place.def, &info.subresource) {
        return Box::pin(super::streams::answer(front, request, &context, &place.def)).await;
    }
    if !info.rest.is_empty() {
        return Err(no_such_resource());
    }
    let verb = verb_of(request.method(), &place, &context)?;
    let deprecated = deprecated(&place);
    if deprecated.is_some() {
        context.record.annotate("k8s.io/deprecated", "true");
        let resource = [&*info.group, &*info.version, &*info.resource];
        front
            .config
            .metrics
            .record_deprecated(resource, &info.subresource);
    }
    let mut response = match call(front, request, &context, &place, verb).await {
        Ok(response) => response,
        // A 406 precedes the handler, so it carries no deprecation warning.
        Err(status) if status.is(Reason::NotAcceptable) => return Err(status),
        Err(mut status) => {
            status.warnings.extend(deprecated);
            return Err(status);
        }
    };
    warning::add(response.headers_mut(), deprecated.as_slice());
    Ok(response)
}

/// Whether the version is not served and its group has no built-in resources.
pub(super) fn is_unserved(front: &Front, group: &str, version: &str) -> bool {
    let rows = front.config.registry.snapshot();
    rows.resources()
        .iter()
        .flat_map(|row| row.versions.iter().map(move |served| (row, served)))
        .filter(|(_, served)| served.served && served.group == group)
        .all(|(row, served)| row.is_custom() && served.version != version)
}

fn find(front: &Front, context: &Context) -> Option<ResolvedResource> {
    let info = &context.info;
    let def =
        front
            .config
            .registry
            .snapshot()
            .by_resource(&info.group, &info.version, &info.resource)?;
    let served = def
        .version(&info.group, &info.version)
        .filter(|version| version.served)?
        .clone();
    let named = !info.name.is_empty() && !info.name_from_selector;
    // A Namespace is in its own namespace and in no other.
    let is_itself = info.group.is_empty()
        && info.resource == "namespaces"
        && named
        && info.name == info.namespace;
    if !def.is_namespaced() && !info.namespace.is_empty() && !is_itself {
        return None;
    }
    if def.is_namespaced() && named && info.namespace.is_empty() {
        return None;
    }
    let subresource = match info.subresource.as_str() {
        "" => None,
        name => Some(def.subresource(name)?.clone()),
    };
    Some(ResolvedResource {
        def,
        served,
        subresource,
    })
}

/// The verb, if the resource supports this method on this path.
fn verb_of(method: &Method, place: &ResolvedResource, context: &Context) -> Result<Verb, Status> {
    let info = &context.info;
    let named = !info.name.is_empty() && !info.name_from_selector;
    let verb = if info.verb_in_path {
        (info.verb == "watch" && *method == Method::GET).then_some(Verb::Watch)
    } else {
        match (method, named) {
            (&Method::GET, true) => Some(Verb::Get),
            (&Method::PUT, true) => Some(Verb::Update),
            (&Method::PATCH, true) => Some(Verb::Patch),
            (&Method::DELETE, true) => Some(Verb::Delete),
            (&Method::POST, true) => place.subresource.as_ref().map(|_| Verb::Create),
            (&Method::GET, false) if info.verb == "watch" => Some(Verb::Watch),
            (&Method::GET, false) => Some(Verb::List),
            (&Method::POST, false) => may_create_here(place, context).then_some(Verb::Create),
            (&Method::DELETE, false) => Some(Verb::DeleteCollection),
            _ => None,
        }
    };
    let verb = verb.ok_or_else(method_not_allowed)?;
    let allowed = match &place.subresource {
        Some(subresource) => subresource.verbs.contains(&verb),
        None => place.def.routes(verb),
    };
    if allowed {
        Ok(verb)
    } else {
        Err(method_not_allowed())
    }
}

/// Creating a namespaced object requires a namespace in the path.
fn may_create_here(place: &ResolvedResource, context: &Context) -> bool {
    !place.def.is_namespaced() || !context.info.namespace.is_empty()
}

async fn call(
    front: &Arc<Front>,
    mut request: Request<Incoming>,
    context: &Context,
    place: &ResolvedResource,
    verb: Verb,
) -> Result<Response<Body>, Status> {
    let upgrade = (verb == Verb::Watch)
        .then_some(&mut request)
        .and_then(Upgrade::of);
    let (parts, body) = request.into_parts();
    let headers = &parts.headers;
    if verb == Verb::Patch {
        patch_type(headers, place)?;
    }
    let form = form(headers, context, place, verb)?;
    let options = context.query.options()?;
    let (body, strict_errors) = read(front, headers, body, place, verb).await?;
    let request = ApiCall {
        verb,
        target: target(context, place),
        options: Options {
            watch: verb == Verb::Watch,
            ..options
        },
        body,
    };
    // If the filters and the pipeline interpret the request differently, both interpretations must be authorized.
    let selected =
        request.options.field_selector.as_deref() == context.query.first("fieldSelector");
    let authorized = context.info.verb == verb.as_str()
        && context.info.namespace == request.target.scope()
        && selected;
    let watching = WatchDelivery {
        timeout: watch::watch_timeout(request.options.timeout_seconds),
        apart: upgrade.is_some(),
    };
    let view = NodeView::of(&context.user, &place.def, &request.options);
    let compresses =
        view.is_some() && upgrade.is_none() && request.options.other(NODE_VIEW) == Some(COMPRESSED);
    let is_watch_list = verb == Verb::Watch && request.options.send_initial_events == Some(true);
    let reply = front
        .config
        .pipeline
        .handle(ApiRequest {
            user: Arc::clone(&context.user),
            request,
            user_agent: user_agent(headers),
            strict_errors,
            record: context.record.clone(),
            authorized,
            fence: None,
        })
        .await
        .and_then(|reply| redact::for_remote_node(&context.user, &place.def, &front.config, reply));
    let response = match reply {
        Ok(reply) => {
            let reply = redact::reply(&context.user, &place.def, front.config.ingress_view, reply);
            let noted = noted_answer(front, &context.record, &reply, &form, place);
            if let Some(answer) = noted {
                audited::record_response(&context.record, answer).await;
            }
            let reply = match view {
                Some(view) => node_view::reduced(view, reply),
                None => reply,
            };
            let response = render(front, reply, &form, place, &watching)?;
            if compresses {
                node_view::compressed(response)
            } else if is_watch_list && form.gzip && upgrade.is_none() {
                super::watch_gzip::compressed(response)
            } else {
                response
            }
        }
        Err(status) => {
            let errors_as = Negotiated {
                transform: None,
                ..form.negotiated
            };
            respond::status_response(&status, errors_as)
        }
    };
    let Some(upgrade) = upgrade else {
        return Ok(response);
    };
    let messages = match form.negotiated.media {
        MediaType::Protobuf => messages::MessageEncoding::Binary,
        MediaType::Json | MediaType::Yaml => messages::MessageEncoding::Text,
    };
    let protocol = upgrade.only_offer();
    upgrade.publish(protocol.as_deref(), messages, response)
}

/// How watch events are delivered.
struct WatchDelivery {
    timeout: Duration,
    apart: bool,
}

/// The deprecation warning for this kind or version.
fn deprecated(place: &ResolvedResource) -> Option<String> {
    DEPRECATED
        .iter()
        .find(|(kind, _)| place.def.group().is_empty() && *place.def.kind == **kind)
        .map(|(_, text)| (*text).to_owned())
        .or_else(|| deprecated_version(place))
}

fn deprecated_version(place: &ResolvedResource) -> Option<String> {
    let custom = place.def.custom.as_ref()?;
    custom.of(&place.served.version)?.deprecation.clone()
}

/// The deprecated kinds of the core group, with their warnings.
const DEPRECATED: &[(&str, &str)] = &[
    (
        "Endpoints",
        "v1 Endpoints is deprecated in v1.33+; use discovery.k8s.io/v1 EndpointSlice",
    ),
    (
        "ComponentStatus",
        "v1 ComponentStatus is deprecated in v1.19+",
    ),
];

fn form(
    headers: &HeaderMap,
    context: &Context,
    place: &ResolvedResource,
    verb: Verb,
) -> Result<ResponseFormat, Status> {
    let offer = Offer {
        protobuf: !place.def.is_custom(),
        transforms: true,
        produces: match verb {
            _ if place.def.is_custom() => &[],
            Verb::List | Verb::Watch => negotiate::WATCHABLE,
            _ => negotiate::OBJECTS,
        },
    };
    let negotiated = negotiate::negotiate(headers, &context.query, offer);
    // Negotiation for custom resources fails at a later stage, which has this message.
    let negotiated = negotiated.map_err(|status| match place.def.is_custom() {
        true => no_such_form(),
        false => status,
    })?;
    if verb == Verb::Watch && negotiated.media == MediaType::Yaml {
        negotiate::check_stream(headers)?;
    }
    if negotiated.transform.is_some() && !place.def.allows(Verb::Get) {
        return Err(no_such_form());
    }
    let include_object = match negotiated.transform {
        Some(Transform::Table) => IncludeObject::parse(context.query.first("includeObject"))?,
        _ => IncludeObject::Metadata,
    };
    let accepts_gzip = headers
        .get(ACCEPT_ENCODING)
        .and_then(|value| value.to_str().ok())
        .is_some_and(|value| value.split(',').any(|one| one.trim().starts_with("gzip")));
    Ok(ResponseFormat {
        negotiated,
        gzip: accepts_gzip && matches!(verb, Verb::Get | Verb::List | Verb::Watch),
        include_object,
        bare_items: !place.def.is_custom(),
    })
}

fn no_such_form() -> Status {
    Status::new(
        sampan_api::Reason::NotAcceptable,
        "only the following media types are accepted: application/json, application/yaml, \
         application/vnd.kubernetes.protobuf",
    )
}

fn target(context: &Context, place: &ResolvedResource) -> Target {
    let info = &context.info;
    let some = |text: &str| (!text.is_empty()).then(|| text.to_owned());
    Target {
        resource: GroupVersionResource {
            group: place.served.group.clone(),
            version: place.served.version.clone(),
            resource: place.def.plural.clone(),
        },
        namespace: if place.def.is_namespaced() {
            some(&info.namespace)
        } else {
            None
        },
        // `/watch/.../NAME` selects one object, which a selector may only repeat: the filter sees to that.
        name: if info.name_from_selector {
            None
        } else {
            some(&info.name)
        },
        subresource: place.subresource.as_ref().map(|sub| sub.name.clone()),
    }
}

/// Reads and parses the body, if the verb has one.
async fn read(
    front: &Front,
    headers: &HeaderMap,
    body: Incoming,
    place: &ResolvedResource,
    verb: Verb,
) -> Result<(RequestBody, Vec<String>), Status> {
    match verb {
        Verb::Get | Verb::List | Verb::Watch => return Ok((RequestBody::None, Vec::new())),
        // Reject an unsupported media type before waiting for the body.
        Verb::Create | Verb::Update => drop(decode::body_media(headers)?),
        Verb::Patch | Verb::Delete | Verb::DeleteCollection => {}
    }
    let bytes = decode::read_body(body).await?;
    let parse = || parse(front, headers, &bytes, place, verb);
    match bytes.len() >= LARGE_BYTES {
        true => task::cpu_bound(async { parse() }).await,
        false => parse(),
    }
}

fn parse(
    front: &Front,
    headers: &HeaderMap,
    bytes: &Bytes,
    place: &ResolvedResource,
    verb: Verb,
) -> Result<(RequestBody, Vec<String>), Status> {
    let registry = &front.config.registry;
    match verb {
        Verb::Get | Verb::List | Verb::Watch => Ok((RequestBody::None, Vec::new())),
        Verb::Create | Verb::Update => {
            let media = decode::body_media(headers)?;
            let expected = expected(place);
            let decoded = decode::decode_object(bytes, media, &expected, registry)?;
            Ok((RequestBody::Object(decoded.object), decoded.strict_errors))
        }
        Verb::Patch => {
            let patch = patch_type(headers, place)?;
            let (tree, errors) = decode::decode_patch(bytes, patch)?;
            Ok((RequestBody::Patch(patch, tree), errors))
        }
        Verb::Delete | Verb::DeleteCollection => {
            if bytes.is_empty() {
                return Ok((RequestBody::None, Vec::new()));
            }
            let media = decode::body_media(headers)?;
            let tree = decode::decode_delete_options(bytes, media, &front.config.registry)?;
            Ok((RequestBody::Object(tree), Vec::new()))
        }
    }
}

/// Custom resources do not support strategic merge patch.
fn patch_type(headers: &HeaderMap, place: &ResolvedResource) -> Result<PatchType, Status> {
    let given = decode::patch_type(headers);
    match given {
        Ok(PatchType::Strategic) | Err(_) if place.def.is_custom() => {
            Err(PatchError::Unsupported.to_status())
        }
        given => given,
    }
}

/// The kind of the body: that of the subresource if it has one of its own.
fn expected(place: &ResolvedResource) -> ExpectedKind<'_> {
    match place.subresource.as_ref().and_then(|sub| sub.kind.as_ref()) {
        Some(kind) => ExpectedKind {
            group: &kind.group,
            version: &kind.version,
            kind: &kind.kind,
            of_subresource: true,
            custom: false,
        },
        None => ExpectedKind::of(&place.def, &place.served),
    }
}

fn user_agent(headers: &HeaderMap) -> String {
    headers
        .get(USER_AGENT)
        .and_then(|value| value.to_str().ok())
        .unwrap_or_default()
        .to_owned()
}

/// Audits a reply: a `Status` is always recorded. Returns the whole response in JSON if the audit level requires it.
fn noted_answer(
    front: &Front,
    record: &Record,
    reply: &Reply,
    form: &ResponseFormat,
    place: &ResolvedResource,
) -> Option<Result<Response<Body>, Status>> {
    if record.level() == Level::None {
        return None;
    }
    if let Reply::Object { object, .. } = reply
        && wire::is_status(object)
        && let Ok(status) = serde_json::from_slice(object)
    {
        record.response_status(ResponseStatus::of_object(&status));
    }
    if record.level() < Level::RequestResponse {
        return None;
    }
    let copy = reply.copy()?;
    let mut plain = *form;
    plain.gzip = false;
    plain.negotiated.media = MediaType::Json;
    plain.negotiated.pretty = false;
    Some(render(
        front,
        copy,
        &plain,
        place,
        &WatchDelivery {
            timeout: Duration::ZERO,
            apart: false,
        },
    ))
}

fn render(
    front: &Front,
    reply: Reply,
    form: &ResponseFormat,
    place: &ResolvedResource,
    watching: &WatchDelivery,
) -> Result<Response<Body>, Status> {
    let expected = expected(place);
    let now = jiff::Timestamp::now();
    let own = place
        .subresource
        .as_ref()
        .is_none_or(|sub| sub.kind.is_none());
    let version = own.then_some(&place.served);
    let source = TableSource::new(&place.def, version, (expected.group, expected.kind), now);
    match reply {
        Reply::Object {
            code,
            object,
            warnings,
        } => respond::object_response(code, object, &warnings, form, &source),
        Reply::List {
            kind,
            api_version,
            list,
            warnings,
        } => {
            let mut response =
                respond::list_response(&kind, &api_version, list, form, &source, &front.listed)?;
            warning::add(response.headers_mut(), &warnings);
            Ok(response)
        }
        Reply::Watch(events) => {
            let renderer = WatchRenderer {
                form: *form,
                apart: watching.apart,
                source,
                first: true,
                recent: Arc::clone(&front.recent),
                coalescer: Arc::clone(&front.coalescer),
                sent: front.config.metrics.watch_events([
                    &place.served.group,
                    &place.served.version,
                    &place.def.plural,
                ]),
            };
            let shutdown = front.config.shutdown.clone();
            let answer = watch::watch_response(events, renderer, watching.timeout, shutdown);
            Ok(answer.map(|body| with_write_timeout(body, WATCH_WRITE_TIMEOUT)))
        }
    }
}
