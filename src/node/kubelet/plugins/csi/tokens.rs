//! The ServiceAccount tokens that a CSIDriver requests for the Pod of a volume.

use super::api::NodePublishVolumeRequest;
use crate::volumes::token::Tokens;
use k8s_openapi::api::core::v1::{Pod, ServiceAccountTokenProjection};
use k8s_openapi::api::storage::v1::CSIDriverSpec;
use sampan_client::{Client, Error};
use serde_json::{Map, Value, json};

const KEY: &str = "csi.storage.k8s.io/serviceAccount.tokens";

pub(super) async fn add(
    request: &mut NodePublishVolumeRequest,
    driver: &CSIDriverSpec,
    pod: &Pod,
    client: &Client,
    cached: &mut Tokens,
) -> Result<(), Error> {
    // A key rotation waits until every cached token is replaced, which happens only when a volume is published again.
    let mut uncached = Tokens::default();
    let tokens = if driver.requires_republish == Some(true) {
        cached
    } else {
        &mut uncached
    };

    let mut by_audience = Map::new();
    for wanted in driver.token_requests.iter().flatten() {
        let source = ServiceAccountTokenProjection {
            audience: Some(wanted.audience.clone()),
            expiration_seconds: wanted.expiration_seconds,
            ..ServiceAccountTokenProjection::default()
        };
        let token = tokens.get(client, pod, &source).await?;
        let entry =
            json!({"token": token.text, "expirationTimestamp": token.expires_at.to_string()});
        by_audience.insert(wanted.audience.clone(), entry);
    }

    let fields = match driver.service_account_token_in_secrets {
        Some(true) => &mut request.secrets,
        _ => &mut request.volume_context,
    };
    if !by_audience.is_empty() {
        fields.insert(KEY.to_owned(), Value::Object(by_audience).to_string());
    }
    Ok(())
}
