//! The route from which `sampan node revoke` learns what a node could read. It is behind authentication and authorization.

use std::sync::Arc;

use axum::Router;
use axum::extract::{Path, State};
use axum::routing::get;
use http::StatusCode;
use k8s_openapi::api::core::v1::Secret;
use sampan_api::UserInfo;
use sampan_api::user::well_known::{NODE_USER_PREFIX, NODES};
use sampan_apiserver::request::{Attributes, Authorizer, Decision, ResourceAttributes, decide};
use sampan_client::node_trust::{ROUTE_SECRET_TYPES, token_digest};
use sampan_client::{Client, ListParams};
use sampan_cluster::revoke::{Exposure, PATH};
use sampan_cluster::token::Passwords;

struct Server {
    client: Client,
    authorizer: Arc<dyn Authorizer>,
    tokens: Exposure,
}

/// `client` may list all Secrets.
pub(crate) fn router(
    client: Client,
    authorizer: Arc<dyn Authorizer>,
    passwords: &Passwords,
) -> Router {
    let tokens = Exposure {
        agent_tokens: passwords.of_agents().map(token_digest).collect(),
        server_token: token_digest(&passwords.server),
        secrets: Vec::new(),
    };
    let server = Server {
        client,
        authorizer,
        tokens,
    };
    Router::new()
        .route(&format!("{PATH}/{{node}}"), get(exposure))
        .with_state(Arc::new(server))
}

async fn exposure(
    State(server): State<Arc<Server>>,
    Path(node): Path<String>,
) -> Result<String, (StatusCode, String)> {
    let failed = |error: String| (StatusCode::SERVICE_UNAVAILABLE, error);
    let components = crate::components::node_users().map(|user| UserInfo::authenticated(user, &[]));
    let mut users: Vec<UserInfo> = components.collect();
    users.push(UserInfo::authenticated(
        format!("{NODE_USER_PREFIX}{node}"),
        &[NODES],
    ));
    let all = server
        .client
        .list::<Secret>(None, &ListParams::default())
        .await;
    let mut exposure = server.tokens.clone();
    for secret in all.map_err(|error| failed(error.to_string()))? {
        let resource = ResourceAttributes {
            version: "v1",
            resource: "secrets",
            namespace: secret.metadata.namespace.as_deref().unwrap_or_default(),
            name: secret.metadata.name.as_deref().unwrap_or_default(),
            ..ResourceAttributes::default()
        };
        let is_for_routes =
            ROUTE_SECRET_TYPES.contains(&secret.type_.as_deref().unwrap_or_default());
        for user in &users {
            let is_redacted = user.username == sampan_ingress::NODE_USER && !is_for_routes;
            if !is_redacted && may_read(&*server.authorizer, user, resource).await {
                let name = format!("{}/{}", resource.namespace, resource.name);
                exposure.secrets.push(name);
                break;
            }
        }
    }
    serde_json::to_string(&exposure).map_err(|error| failed(error.to_string()))
}

async fn may_read(
    authorizer: &dyn Authorizer,
    user: &UserInfo,
    resource: ResourceAttributes<'_>,
) -> bool {
    for verb in ["get", "list"] {
        let attributes = Attributes {
            user,
            verb,
            resource: Some(resource),
            path: "",
        };
        if matches!(decide(authorizer, &attributes).await, Decision::Allow(_)) {
            return true;
        }
    }
    false
}
