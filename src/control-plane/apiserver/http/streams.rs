//! The subresources that are streams: logs, exec, attach, port-forward and the proxies.

use std::sync::Arc;

use http::{Method, Request, Response};
use hyper::body::Incoming;
use sampan_api::{ResourceDef, Status};
use sampan_net::Body;

use super::{Context, Front};
use crate::auth::union;
use crate::registry::server::{method_not_allowed, no_such_resource};
use crate::request::{Attributes, ResourceAttributes};

mod connect;
mod log;
mod proxy;
mod session;
mod subpath;

use connect::AdmittedConnect;

const PROXIED: &[Method] = &[
    Method::GET,
    Method::POST,
    Method::PUT,
    Method::PATCH,
    Method::DELETE,
    Method::HEAD,
    Method::OPTIONS,
];

pub(super) async fn answer(
    front: &Arc<Front>,
    mut request: Request<Incoming>,
    context: &Context,
    def: &ResourceDef,
) -> Result<Response<Body>, Status> {
    let info = &context.info;
    let relay = &front.config.relay;
    if info.resource != "nodes" && info.namespace.is_empty() {
        return Err(no_such_resource());
    }
    let connects = info.subresource == "proxy"
        || (info.rest.is_empty() && matches!(*request.method(), Method::GET | Method::POST));
    let sub = def.subresource(&info.subresource);
    let kind = sub.and_then(|sub| sub.kind.as_ref());
    let wanted = match kind.filter(|_| connects) {
        Some(kind) => connect::admit(front, context, kind).await?,
        None => AdmittedConnect::default(),
    };
    if info.subresource == "proxy" {
        if !PROXIED.contains(request.method()) {
            return Err(method_not_allowed());
        }
        return proxy::answer(relay, request, context, wanted.path).await;
    }
    if !info.rest.is_empty() {
        return Err(no_such_resource());
    }
    match info.subresource.as_str() {
        "log" if request.method() == Method::GET => log::answer(relay, &mut request, context).await,
        "log" => Err(method_not_allowed()),
        _ if !matches!(*request.method(), Method::GET | Method::POST) => Err(method_not_allowed()),
        _ => {
            may_create(front, context, request.method())?;
            session::answer(relay, request, context, &wanted.options).await
        }
    }
}

/// A session opened by a GET (as WebSockets are) changes as much as one opened by a POST.
fn may_create(front: &Front, context: &Context, method: &Method) -> Result<(), Status> {
    if *method != Method::GET {
        return Ok(());
    }
    let info = &context.info;
    union::check(
        &*front.config.authorizer,
        &Attributes {
            user: &context.user,
            verb: "create",
            path: "",
            resource: Some(ResourceAttributes {
                group: &info.group,
                version: &info.version,
                resource: &info.resource,
                subresource: &info.subresource,
                namespace: &info.namespace,
                name: &info.name,
                field_selector: "",
                label_selector: "",
            }),
        },
    )
}
