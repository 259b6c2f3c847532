//! Asks the running cluster for its members' releases, in `server --dry-run` and `agent --dry-run`.
//!
//! `install` and the `upgrade` of every release run the new executable that way before they change anything. So it is the
//! new executable that refuses, which alone knows its floor.

use std::sync::Arc;
use std::time::Duration;

use anyhow::Context as _;
use futures_util::future::join_all;
use k8s_openapi::api::core::v1::Node;
use sampan_client::{Client, Credentials, HttpsTransport, ListParams, nodes};
use sampan_cluster::ha::members::MemberView;
use sampan_config::Settings;
use sampan_maintenance::floor::{self, Member};
use sampan_types::release::{self, Release};
use serde_json::Value;
use tokio::time::timeout;

use crate::status::ClientConfig;
use crate::{connection, print};

const USER_AGENT: &str = "sampan-check";
const VERSION_TIMEOUT: Duration = Duration::from_secs(5);
const SURVEY_TIMEOUT: Duration = Duration::from_secs(60);

/// Fails if this executable would leave a running member two releases behind. A machine that is new, or whose cluster is
/// stopped, has no such member.
pub(crate) fn check(settings: &Settings) -> anyhow::Result<()> {
    // A witness may not read the servers' versions. Its health gate fails beside peers that it refuses.
    if settings.witness {
        return Ok(());
    }
    let Ok(config) = ClientConfig::of(settings) else {
        return Ok(());
    };
    // The start reports unusable credentials, and renews what it can.
    let Ok(transport) = config.transport(USER_AGENT) else {
        return Ok(());
    };

    let others = connection::block_on(async {
        let Some(release) = release_of(&transport).await else {
            return Ok(Vec::new());
        };
        if config.is_agent() {
            return Ok(vec![Member {
                name: "this agent's server".to_owned(),
                release,
                is_up: true,
            }]);
        }
        let survey = timeout(SURVEY_TIMEOUT, other_members(settings, &transport)).await;
        survey.context("the server does not respond").flatten().context(
            "cannot read the releases of the other machines from the running server. Try again, or stop it first",
        )
    })?;

    for warning in floor::may_run_beside(&others)? {
        print::warn(format_args!("warning: {warning}"));
    }
    Ok(())
}

/// The lines of `sampan status` for the nodes that are too old.
pub(crate) fn status(nodes: &[Node]) -> Vec<String> {
    let line = |node: &Node| {
        let refusal = release::admit(Release::of_node(node)?).err()?;
        Some(format!("upgrade {}: {refusal}", nodes::name(node)))
    };
    nodes.iter().filter_map(line).collect()
}

/// `None` if the server does not respond or does not say.
async fn release_of(server: &HttpsTransport) -> Option<Release> {
    let body = timeout(VERSION_TIMEOUT, server.get_path("/version")).await;
    let version: Value = serde_json::from_slice(&body.ok()?.ok()?).ok()?;
    Release::in_kubernetes_version(version["gitVersion"].as_str()?)
}

async fn other_members(settings: &Settings, own: &HttpsTransport) -> anyhow::Result<Vec<Member>> {
    // A server that is not ready has no quorum or no store, so its cluster counts as stopped.
    if let Err(sampan_client::Error::Api(_)) = own.get_path("/readyz").await {
        return Ok(Vec::new());
    }

    let own_name = sampan_backup::Sources::of(settings).server;
    let mut servers = crate::member::list(own).await?;
    servers.retain(|server| server.name != own_name);
    let asked = servers.iter().map(|server| ask_server(settings, server));
    let mut others: Vec<Member> = join_all(asked).await.into_iter().flatten().collect();

    let client = Client::new(Arc::new(own.clone()));
    for node in client.list::<Node>(None, &ListParams::default()).await? {
        let name = nodes::name(&node);
        let is_known = name == own_name || others.iter().any(|other| other.name == name);
        if let Some(release) = Release::of_node(&node).filter(|_| !is_known) {
            others.push(Member {
                name: name.to_owned(),
                release,
                is_up: nodes::is_ready(&node),
            });
        }
    }
    Ok(others)
}

/// Asks the server itself, since it may have no Node.
async fn ask_server(settings: &Settings, server: &MemberView) -> Option<Member> {
    let transport = if server.witness {
        // It has no certificate of the cluster's server CA, and nothing secret is sent.
        let url = format!("https://{}", server.address);
        HttpsTransport::new(&url, None, &Credentials::Anonymous, USER_AGENT).ok()?
    } else {
        let config = ClientConfig::of(settings).ok()?.at(&server.address);
        config.transport(USER_AGENT).ok()?
    };
    Some(Member {
        name: server.name.clone(),
        release: release_of(&transport).await?,
        is_up: true,
    })
}
