//! exec, attach and port-forward: upgraded connections, relayed to the pod's kubelet.

use http::{HeaderMap, Request, Response};
use hyper::body::Incoming;
use sampan_api::{Status, meta};
use sampan_net::{Body, reverse_proxy, websocket};
use serde_json::Value;

use crate::http::Context;
use crate::streams::forward::Destination;
use crate::streams::location::{self, encode};
use crate::streams::{Backend, Relay, upgrade};

/// The WebSocket subprotocol with which newer clients tunnel port-forwarding.
const TUNNEL_PROTOCOL: &str = "SPDY/3.1+portforward.k8s.io";

pub(super) async fn answer(
    relay: &Relay,
    request: Request<Incoming>,
    context: &Context,
    options: &Value,
) -> Result<Response<Body>, Status> {
    let info = &context.info;
    let pod = relay.object("pods", &info.namespace, &info.name)?;
    let pod: Value = serde_json::from_slice(&pod).map_err(Status::internal)?;
    let is_forward = info.subresource == "portforward";
    let container = if is_forward {
        String::new()
    } else {
        location::container(&pod, meta::text(options, &["container"]))?
    };
    let node = meta::text(&pod, &["spec", "nodeName"]);
    if node.is_empty() {
        return Err(Status::bad_request(format!(
            "pod {} does not have a host assigned",
            info.name
        )));
    }
    let path = kubelet_path(&info.subresource, &info.namespace, &info.name, &container);
    let query = kubelet_query(&info.subresource, options);
    let target = upgrade::url(&format!("{}{path}?{query}", relay.kubelet_url(node)?))?;
    if !reverse_proxy::wants_upgrade(request.headers()) {
        return Err(Status::bad_request("Upgrade request required"));
    }
    let client = &relay.client(node, Backend::Kubelet)?;
    if is_forward && asks_for_tunnel(request.headers()) {
        return upgrade::tunnel_spdy(
            client,
            request,
            target,
            TUNNEL_PROTOCOL,
            "portforward.k8s.io",
        )
        .await;
    }
    let from = context.peer.address.ip();
    let to = Destination::new(target);
    upgrade::relay_upgrade(client, request, from, to).await
}

fn asks_for_tunnel(headers: &HeaderMap) -> bool {
    websocket::is_websocket(headers)
        && websocket::offered_protocols(headers)
            .iter()
            .any(|protocol| protocol == TUNNEL_PROTOCOL)
}

/// The kubelet's path for a subresource.
fn kubelet_path(subresource: &str, namespace: &str, pod: &str, container: &str) -> String {
    let verb = if subresource == "portforward" {
        "portForward"
    } else {
        subresource
    };
    let mut path = format!("/{verb}/{}/{}", encode(namespace), encode(pod));
    if !container.is_empty() {
        path.push('/');
        path.push_str(&encode(container));
    }
    path
}

/// The options under the kubelet's parameter names.
fn kubelet_query(subresource: &str, options: &Value) -> String {
    let mut pairs: Vec<(&str, String)> = Vec::new();
    if subresource == "portforward" {
        let ports = meta::items(options, &["ports"]).iter();
        let ports: Vec<String> = ports.map(Value::to_string).collect();
        if !ports.is_empty() {
            pairs.push(("port", ports.join(",")));
        }
    } else {
        for (ours, theirs) in [
            ("stdin", "input"),
            ("stdout", "output"),
            ("stderr", "error"),
            ("tty", "tty"),
        ] {
            if meta::boolean(options, &[ours]) {
                pairs.push((theirs, "1".to_owned()));
            }
        }
        let command = meta::items(options, &["command"]).iter();
        let command = command.filter_map(Value::as_str);
        pairs.extend(command.map(|part| ("command", part.to_owned())));
    }
    let pairs: Vec<String> = pairs
        .iter()
        .map(|(key, value)| format!("{key}={}", encode(value)))
        .collect();
    pairs.join("&")
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn options_of_sessions() {
        let options = json!({"stdin": true, "stdout": false, "stderr": true, "command": ["ls", "-l a"], "container": "c"});
        assert_eq!(
            kubelet_query("exec", &options),
            "input=1&error=1&command=ls&command=-l%20a"
        );
        let ports = json!({"ports": [80, 443]});
        assert_eq!(kubelet_query("portforward", &ports), "port=80%2C443");
        assert_eq!(
            kubelet_path("portforward", "a", "p", ""),
            "/portForward/a/p"
        );
        assert_eq!(kubelet_path("exec", "a", "p", "c"), "/exec/a/p/c");
    }
}
