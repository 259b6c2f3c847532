//! Reduces Pods, Secrets and the settings of the ingress to what a node's components need of them. RBAC can limit neither fields nor types.

use k8s_openapi::api::core::v1::Node;
use sampan_api::meta::text;
use sampan_api::{Reason, ResourceDef, Status, UserInfo};
use sampan_client::node_trust::{ROUTE_SECRET_TYPES, is_component_user};
use sampan_client::{Resource as _, site};
use serde_json::{Value, json};

use super::FrontConfig;
use crate::auth::revocation::node_of;
use crate::registry::node_view::{IDENTITY, copy, peer};
use crate::request::Reply;

const INGRESS_USER: &str = "sampan:agent:ingress";

/// Returns the function that reduces the objects of the resource with this plural, unless the ingress gets them whole.
pub type IngressView = fn(&str) -> Option<fn(Value) -> Value>;

/// Like [`IngressView`], for what a remote node must not get. The function also takes the node's name.
pub type RemoteIngressView = fn(&str) -> Option<fn(Value, &str) -> Value>;

/// Withholds from the ingress of a remote node the credentials that are not released to it.
pub(super) fn for_remote_node(
    user: &UserInfo,
    def: &ResourceDef,
    config: &FrontConfig,
    reply: Reply,
) -> Result<Reply, Status> {
    if user.username != INGRESS_USER {
        return Ok(reply);
    }
    let (Some(name), Some(withhold)) = (node_of(user), (config.remote_ingress_view)(&def.plural))
    else {
        return Ok(reply);
    };

    // A refused list is repeated. A reduced one would stay, also if the node turns out to be on the LAN.
    let stored = config.objects.object("", "nodes", "", name);
    let Some(node) = stored.and_then(|bytes| Node::from_bytes(&bytes).ok()) else {
        return Err(Status::new(
            Reason::Forbidden,
            format!("node {name:?} has not registered"),
        ));
    };
    if !site::is_remote(&node) {
        return Ok(reply);
    }

    let name = name.to_owned();
    Ok(reply.map_objects(move |object| {
        let whole = serde_json::from_slice(object).unwrap_or_default();
        withhold(whole, &name).to_string().into()
    }))
}

pub(super) fn reply(
    user: &UserInfo,
    def: &ResourceDef,
    ingress_view: IngressView,
    reply: Reply,
) -> Reply {
    let reduce: fn(Value) -> Value = match (def.group(), &*def.plural) {
        ("", "pods") if is_component_user(&user.username) => peer,
        ("", "secrets") if user.username == INGRESS_USER => secret,
        (_, plural) if user.username == INGRESS_USER => match ingress_view(plural) {
            Some(reduce) => reduce,
            None => return reply,
        },
        _ => return reply,
    };
    reply.map_objects(move |object| {
        let whole = serde_json::from_slice(object).unwrap_or_default();
        reduce(whole).to_string().into()
    })
}

/// A Secret of another type keeps only its name and type, so that the ingress can report why the route fails.
fn secret(whole: Value) -> Value {
    match ROUTE_SECRET_TYPES.contains(&text(&whole, &["type"])) {
        true => whole,
        false => copy(&whole, &[&["type"]], copy(&whole, IDENTITY, json!({}))),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_pod_keeps_what_policies_select_by() {
        let needed = json!({
            "kind": "Pod",
            "metadata": {"name": "p", "labels": {"app": "web"}, "annotations": {"kubernetes.io/config.mirror": "m"}},
            "spec": {
                "nodeName": "a",
                "hostNetwork": true,
                "containers": [{"name": "c", "ports": [{"name": "http", "containerPort": 80}]}],
                "initContainers": [{"name": "i", "restartPolicy": "Always"}],
            },
            "status": {"phase": "Running", "podIPs": [{"ip": "10.42.0.5"}]},
        });
        let mut whole = needed.clone();
        whole["metadata"]["annotations"]["last-applied"] = "hidden".into();
        whole["spec"]["containers"][0]["env"] = json!([{"name": "PASSWORD", "value": "hidden"}]);
        whole["spec"]["initContainers"][0]["args"] = json!(["hidden"]);
        whole["status"]["message"] = "hidden".into();
        assert_eq!(peer(whole), needed);
    }

    #[test]
    fn only_secrets_that_a_route_can_use_keep_their_data() {
        for (kind, is_whole) in [
            ("kubernetes.io/tls", true),
            ("Opaque", true),
            ("kubernetes.io/service-account-token", false),
            ("bootstrap.kubernetes.io/token", false),
            ("helm.sh/release.v1", false),
        ] {
            let metadata = json!({"name": "s", "annotations": {"last-applied": "hidden"}});
            let given =
                secret(json!({"metadata": metadata, "type": kind, "data": {"k": "hidden"}}));
            assert_eq!(given.to_string().contains("hidden"), is_whole, "{kind}");
            assert_eq!(given["type"], kind);
        }
    }
}
