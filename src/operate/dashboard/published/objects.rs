//! Creates and deletes the objects that publish the dashboard.

use std::time::SystemTime;

use ipnet::IpNet;
use k8s_openapi::api::core::v1::{Secret, Service};
use k8s_openapi::api::networking::v1::{Ingress, IngressClass};
use sampan_api::{GroupVersionResource, Target};
use sampan_client::client::target_of;
use sampan_client::{Client, DeleteOptions, Patch, Resource, unless_gone};
use sampan_ingress::reservation;
use sampan_pki::authority::AUTHORITY_LIFETIME;
use sampan_pki::{Authority, LeafSpec};
use sampan_types::keys;
use serde_json::{Value, json};

use super::state::{self, Publication};
use super::{Error, INGRESS_SECRET, NAME, NAMESPACE};

const CLASS: &str = "sampan";

fn target<K: Resource>(name: &str) -> Target {
    target_of::<K>(Some(NAMESPACE), Some(name))
}

fn transport_target() -> Target {
    Target {
        resource: GroupVersionResource {
            group: "traefik.io".into(),
            version: "v1alpha1".into(),
            resource: "serverstransports".into(),
        },
        ..target::<Service>(NAME)
    }
}

/// Paired devices stay. The ingress gets a new client certificate each time.
pub async fn enable(
    client: &Client,
    host: &str,
    allow: &[IpNet],
    cluster_domain: &str,
    now: SystemTime,
) -> Result<(), Error> {
    check_route(client, host).await?;
    let is_new = match state::read(client).await {
        Err(Error::NotEnabled) => true,
        other => other.map(|_| false)?,
    };

    // The servers know this certificate by its bytes. Its CA is dropped here, so it is good for nothing else.
    let spec = LeafSpec::client(INGRESS_SECRET, &[]);
    let authority = Authority::create(NAME, now)?;
    let identity = authority.issue_short_lived(&spec, now, AUTHORITY_LIFETIME)?;
    let secret = json!({
        "apiVersion": "v1", "kind": "Secret", "type": "kubernetes.io/tls",
        "stringData": {"tls.crt": identity.certificate_pem, "tls.key": identity.key_pem},
    });
    apply(client, target::<Secret>(INGRESS_SECRET), secret).await?;

    let fresh = Publication::new(host.to_owned(), allow.to_vec(), identity.certificate_pem);
    if is_new {
        client.create(&fresh.stored_in(Secret::default())).await?;
    } else {
        let replace = |state: &mut Publication| {
            let before = std::mem::replace(state, fresh.clone());
            // A browser sends its cookie only to the host that set it.
            if before.host == host {
                state.devices = before.devices;
            }
            Ok(())
        };
        state::update(client, replace).await?;
    }

    apply(client, transport_target(), transport()).await?;
    apply(client, target::<Service>(NAME), service(cluster_domain)).await?;
    apply(client, target::<Ingress>(NAME), ingress(host, allow)).await
}

/// Revokes all devices. The route goes first, so that it never leads to a server that has forgotten the ingress.
pub async fn disable(client: &Client) -> Result<(), Error> {
    for target in [
        target::<Ingress>(NAME),
        target::<Service>(NAME),
        transport_target(),
        target::<Secret>(NAME),
        target::<Secret>(INGRESS_SECRET),
    ] {
        unless_gone(client.delete_raw(&target, &DeleteOptions::default()).await)?;
    }
    Ok(())
}

/// An application on the same host would get the devices' cookies.
async fn check_route(client: &Client, host: &str) -> Result<(), Error> {
    if client.get_opt::<IngressClass>(None, CLASS).await?.is_none() {
        return Err(Error::NoIngress);
    }

    match reservation::find_user(client, host).await? {
        Some(route) => Err(Error::HostTaken(route.to_string(), host.to_owned())),
        None => Ok(()),
    }
}

async fn apply(client: &Client, target: Target, mut object: Value) -> Result<(), Error> {
    object["metadata"]["name"] = json!(target.name);
    object["metadata"]["labels"] = json!({"app.kubernetes.io/managed-by": NAME});
    let client = client.with_field_manager(NAME);
    client.patch_raw(&target, &Patch::Apply(object)).await?;
    Ok(())
}

fn transport() -> Value {
    let spec = json!({
        "serverName": "kubernetes.default.svc",
        "rootCAsSecrets": [INGRESS_SECRET], "certificatesSecrets": [INGRESS_SECRET],
    });
    json!({"apiVersion": "traefik.io/v1alpha1", "kind": "ServersTransport", "spec": spec})
}

/// An alias of the API's own Service, whose endpoints are the servers that are up.
fn service(cluster_domain: &str) -> Value {
    let annotations = json!({
        "traefik.ingress.kubernetes.io/service.serverstransport": format!("{NAMESPACE}-{NAME}@kubernetescrd"),
    });
    let spec = json!({
        "type": "ExternalName", "externalName": format!("kubernetes.default.svc.{cluster_domain}"),
        "ports": [{"name": "https", "port": 443}],
    });
    json!({"apiVersion": "v1", "kind": "Service", "metadata": {"annotations": annotations}, "spec": spec})
}

fn ingress(host: &str, allow: &[IpNet]) -> Value {
    let allow = Vec::from_iter(allow.iter().map(IpNet::to_string)).join(",");
    let annotations = json!({
        "ingress.sampan.io/allowlist-source-range": allow,
        keys::INGRESS_BACKEND_PROTOCOL: "HTTPS",
        "kubernetes.io/ingress.allow-http": "false",
        keys::HOST_SHARED_WITH: "",
    });
    let backend = json!({"service": {"name": NAME, "port": {"number": 443}}});
    let paths = json!([{"path": "/", "pathType": "Prefix", "backend": backend}]);
    let spec = json!({
        "ingressClassName": CLASS, "tls": [{"hosts": [host]}], "rules": [{"host": host, "http": {"paths": paths}}],
    });
    json!({"apiVersion": "networking.k8s.io/v1", "kind": "Ingress", "metadata": {"annotations": annotations}, "spec": spec})
}
