//! `nodes/proxy`, `pods/proxy` and `services/proxy`: proxies HTTP requests to a node, pod or service.

use http::header::LOCATION;
use http::{HeaderValue, Method, Request, Response, StatusCode};
use hyper::body::Incoming;
use sampan_api::{Status, meta};
use sampan_net::{Body, HttpClient, empty, reverse_proxy};
use serde_json::Value;

use super::subpath;
use crate::http::Context;
use crate::streams::forward::{self, Destination};
use crate::streams::links::Origin;
use crate::streams::{Backend, Relay, location, upgrade};

/// `changed` replaces the client's path after `/proxy`.
pub(super) async fn answer(
    relay: &Relay,
    request: Request<Incoming>,
    context: &Context,
    changed: Option<String>,
) -> Result<Response<Body>, Status> {
    let (client, base, kubelet) = backend(relay, context)?;
    let raw_path = request.uri().path().to_owned();
    let query = request
        .uri()
        .query()
        .map(|query| format!("?{query}"))
        .unwrap_or_default();
    let path = match changed {
        Some(path) => subpath::changed(&path),
        None => subpath::of(&context.info),
    };
    let path_and_query = format!("{}{query}", subpath::encode(&path));
    let target = upgrade::url(&format!("{base}{path_and_query}"))?;
    let wants_upgrade = reverse_proxy::wants_upgrade(request.headers());
    if path.is_empty() && matches!(*request.method(), Method::GET | Method::HEAD) && !wants_upgrade
    {
        return Ok(redirect(&format!("{raw_path}/{query}")));
    }
    if let Some(node) = kubelet.filter(|_| request.method() == Method::GET && !wants_upgrade)
        && let Some(response) = relay.cached_get(node, &path_and_query).await
    {
        return response;
    }
    let authority = target.authority().map(ToString::to_string);
    let to = Destination {
        origin: Origin {
            backend: authority.unwrap_or_default(),
            requested_host: reverse_proxy::host(&request).to_owned(),
            prefix: prefix(&raw_path).to_owned(),
        },
        ..Destination::new(target)
    };
    let from = context.peer.address.ip();
    if wants_upgrade {
        return upgrade::relay_upgrade(&client, request, from, to).await;
    }
    forward::forward(&client, request, from, to).await
}

/// The HTTP client and base URL for the backend, and the name of its node if it is a kubelet.
fn backend<'a>(
    relay: &Relay,
    context: &'a Context,
) -> Result<(HttpClient, String, Option<&'a str>), Status> {
    let info = &context.info;
    let kind = info.resource.trim_end_matches('s');
    let (scheme, name, port) = location::split_target(&info.name)
        .ok_or_else(|| Status::bad_request(format!("invalid {kind} request {:?}", info.name)))?;
    let read = |resource: &str, namespace: &str, name: &str| -> Result<Value, Status> {
        let object = relay.object(resource, namespace, name)?;
        serde_json::from_slice(&object).map_err(Status::internal)
    };
    match info.resource.as_str() {
        "nodes" => {
            let node = read("nodes", "", name)?;
            let is_own = relay.own_node.as_deref() == Some(name);
            let (is_kubelet, url) = location::node_backend(&node, is_own, scheme, port)?;
            let backend = if is_kubelet {
                Backend::Kubelet
            } else {
                Backend::Workload
            };
            Ok((
                relay.client(name, backend)?,
                url,
                is_kubelet.then_some(name),
            ))
        }
        "pods" => {
            let pod = read("pods", &info.namespace, name)?;
            let url = location::pod_backend(&pod, scheme, port)?;
            let node = meta::text(&pod, &["spec", "nodeName"]);
            Ok((relay.client(node, Backend::Workload)?, url, None))
        }
        _ => {
            let wanted = location::ServicePort {
                id: &info.name,
                namespace: &info.namespace,
                scheme,
                port,
                seed: rand::random_range(0..usize::MAX),
            };
            let service = read("services", &info.namespace, name)?;
            let endpoints = read("endpoints", &info.namespace, name)?;
            let pod = |name: &str| read("pods", &info.namespace, name).ok();
            let (node, url) = location::service_backend(&service, &endpoints, &pod, &wanted)?;
            Ok((relay.client(&node, Backend::Workload)?, url, None))
        }
    }
}

/// Everything up to `/proxy`, as it was written.
fn prefix(path: &str) -> &str {
    // /api/v1/nodes/NAME/proxy or /api/v1/namespaces/NS/pods/NAME/proxy
    let skip = if path.starts_with("/api/v1/nodes/") {
        5
    } else {
        7
    };
    let end = path.match_indices('/').nth(skip);
    end.map_or(path, |(end, _)| &path[..end])
}

fn redirect(to: &str) -> Response<Body> {
    let mut response = Response::new(empty());
    *response.status_mut() = StatusCode::MOVED_PERMANENTLY;
    if let Ok(value) = HeaderValue::from_str(to) {
        response.headers_mut().insert(LOCATION, value);
    }
    response
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn what_stands_before_the_backends_paths() {
        for (object, behind) in [
            ("nodes/n", ""),
            ("nodes/n", "/"),
            ("nodes/n", "/a%2Fb/c"),
            ("namespaces/a/pods/p:80", "/x//y"),
            ("namespaces/a/services/s", ""),
        ] {
            let expected = format!("/api/v1/{object}/proxy");
            assert_eq!(prefix(&format!("{expected}{behind}")), expected);
        }
    }
}
