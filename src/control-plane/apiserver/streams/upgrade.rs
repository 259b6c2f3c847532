//! Upgraded requests: joins the client's connection to the backend's.

use std::net::IpAddr;

use http::header::{CONNECTION, HeaderName, UPGRADE};
use http::{Method, Request, Response, StatusCode, Uri};
use hyper::body::Incoming;
use sampan_api::Status;
use sampan_net::{Body, HttpClient, client, empty, reverse_proxy, websocket};

use super::forward::{self, Destination};
use crate::audit::Record;
use crate::metrics::InFlightGuard;

pub fn url(text: &str) -> Result<Uri, Status> {
    text.parse()
        .map_err(|error| Status::internal(format!("invalid URL {text:?}: {error}")))
}

fn dialing(error: &client::ClientError) -> Status {
    tracing::info!(%error, "failed to reach a kubelet");
    Status::internal(format!("error dialing backend: {error}"))
}

/// Relays an upgrade request.
pub async fn relay_upgrade(
    client: &HttpClient,
    mut request: Request<Incoming>,
    from: IpAddr,
    to: Destination,
) -> Result<Response<Body>, Status> {
    let held = (Record::of(&request), InFlightGuard::of(&request));
    forward::remove_credentials(request.headers_mut());
    let response = reverse_proxy::upgrade(client, request, from, to.split().0, held).await;
    let response = response.map_err(|error| dialing(&error))?;
    match response.status() {
        StatusCode::SWITCHING_PROTOCOLS => Ok(response),
        _ => not_upgraded(response),
    }
}

/// Passes on an error response; any other response to an upgrade is invalid.
fn not_upgraded(answer: Response<Body>) -> Result<Response<Body>, Status> {
    let code = answer.status().as_u16();
    if code < 400 {
        return Err(Status::internal(format!(
            "invalid upgrade response: status code {code}"
        )));
    }
    Ok(forward::sanitized(answer))
}

/// Port-forwarding inside a WebSocket: accepts it here and speaks bare SPDY to the kubelet.
pub async fn tunnel_spdy(
    client: &HttpClient,
    mut request: Request<Incoming>,
    target: Uri,
    subprotocol: &str,
    stream_protocol: &'static str,
) -> Result<Response<Body>, Status> {
    let accepted = websocket::accept(request.headers(), Some(subprotocol))
        .ok_or_else(|| Status::bad_request("the WebSocket handshake has no key"))?;
    let ours = hyper::upgrade::on(&mut request);
    let held = (Record::of(&request), InFlightGuard::of(&request));
    let mut out = Request::new(empty());
    *out.method_mut() = Method::POST;
    *out.uri_mut() = target;
    let headers = out.headers_mut();
    headers.insert(CONNECTION, http::HeaderValue::from_static("Upgrade"));
    headers.insert(UPGRADE, http::HeaderValue::from_static("SPDY/3.1"));
    headers.insert(
        HeaderName::from_static("x-stream-protocol-version"),
        http::HeaderValue::from_static(stream_protocol),
    );
    let mut answer = client
        .send_upgradable(out)
        .await
        .map_err(|error| dialing(&error))?;
    if answer.status() != StatusCode::SWITCHING_PROTOCOLS {
        return not_upgraded(reverse_proxy::downstream(answer));
    }
    let theirs = hyper::upgrade::on(&mut answer);
    reverse_proxy::join(ours, theirs, held, websocket::ByteTunnel::new);
    Ok(accepted)
}
