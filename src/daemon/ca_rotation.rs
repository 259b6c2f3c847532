//! A server's route for `sampan certificate rotate-ca`, and what it publishes of its CAs.

use std::sync::Arc;

use anyhow::Context as _;
use axum::Router;
use axum::routing::post;
use http::StatusCode;
use sampan_apiserver::auth::bootstrap::published;
use sampan_client::Client;
use sampan_cluster::ca_rotation::server::{Reload, ServerRotation};
use sampan_cluster::ca_rotation::{PATH, PublishedRotation};
use sampan_cluster::info::{self, ClusterInfo};
use sampan_config::Settings;
use sampan_pki::ServerPki;
use sampan_pki::rotation::Phase;

use crate::certificates::Certificates;
use crate::datastore::Member;

pub(crate) fn of_server(
    settings: &Settings,
    member: Option<&Member>,
    reload: Reload,
) -> anyhow::Result<Arc<ServerRotation>> {
    let name = sampan_backup::Sources::of(settings).server;
    let member = member.map(|member| (Arc::clone(&member.store), member.network.clone()));
    let directory = settings.server_dir().join("tls");
    Ok(ServerRotation::new(name, directory, member, reload)?)
}

pub(crate) fn warn_if_unfinished(pki: &ServerPki) {
    if let Some(stage) = pki.stage.as_ref().filter(|one| one.phase < Phase::Retire) {
        tracing::warn!(%stage, "a CA rotation is under way, and the old CAs are still trusted; `sampan certificate rotate-ca` continues it");
    }
}

/// Mounted behind authentication and authorization. It takes no input, and its response holds no key.
pub(crate) fn router(
    rotation: Arc<ServerRotation>,
    certificates: Certificates,
    client: Client,
) -> Router {
    let synchronize = move || async move {
        let reports = rotation.synchronize().await;
        let unavailable =
            |error: anyhow::Error| (StatusCode::SERVICE_UNAVAILABLE, sampan_util::chain(&*error));
        let published = publish(&client, &certificates.current()).await;
        let body = published.and_then(|()| Ok(serde_json::to_vec(&reports)?));
        body.map_err(unavailable)
    };
    Router::new().route(PATH, post(synchronize))
}

async fn publish(client: &Client, pki: &ServerPki) -> anyhow::Result<()> {
    publish_for_extensions(client, pki).await?;
    let before = info::read(client).await?;
    let after = with_authorities(before.clone(), pki);
    if after != before {
        info::publish(client, &after).await?;
    }
    Ok(())
}

pub(crate) fn with_authorities(info: ClusterInfo, pki: &ServerPki) -> ClusterInfo {
    ClusterInfo {
        client_authority: pki.trusted.client.clone(),
        ca_rotation: PublishedRotation::of(pki),
        ..info
    }
}

pub(crate) async fn publish_for_extensions(client: &Client, pki: &ServerPki) -> anyhow::Result<()> {
    let authorities = published::Authorities {
        clients: &pki.trusted.client,
        request_headers: &pki.trusted.request_header,
        proxies: &["system:auth-proxy"],
    };
    published::publish(&**client.transport(), &authorities)
        .await
        .context("cannot publish the extension-apiserver-authentication ConfigMap")
}
