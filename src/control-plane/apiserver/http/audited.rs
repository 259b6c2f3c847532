//! Audit logging in the HTTP layer.

use std::sync::Arc;

use bytes::Bytes;
use http::{Request, Response};
use http_body_util::BodyExt as _;
use hyper::body::Incoming;
use sampan_api::{Status, UserInfo};
use sampan_net::{Body, holding};

use super::respond::ErrorStatus;
use super::{Front, ParsedRequest};
use crate::audit::policy::{Level, Stage};
use crate::audit::{Record, RequestMetadata, source_ips, user_agent};

impl Front {
    pub(super) fn record(
        &self,
        user: &Arc<UserInfo>,
        request: &Request<Incoming>,
        arrival: &ParsedRequest,
    ) -> Record {
        let Some(auditor) = &self.config.auditor else {
            return Record::default();
        };
        let uri = request.uri();
        let received = RequestMetadata {
            at: arrival.received,
            audit_id: &arrival.audit_id,
            uri: uri
                .path_and_query()
                .map_or(uri.path(), |both| both.as_str()),
            source_ips: source_ips(request.headers(), arrival.peer.address.ip()),
            user_agent: user_agent(request.headers()),
        };
        auditor.begin(user, &arrival.attributes(user), received)
    }

    /// Audits a request that was rejected before it was authenticated.
    pub(super) async fn record_unauthenticated(
        &self,
        request: &Request<Incoming>,
        arrival: &ParsedRequest,
        status: &Status,
        annotations: &[(String, String)],
    ) {
        let record = self.record(&Arc::default(), request, arrival);
        record.annotate_all(annotations);
        record.refused(status);
        record.end(Stage::ResponseStarted).await;
    }
}

/// Audits a response. A long-running request holds its record until its body ends.
pub(super) async fn answered(
    record: Record,
    response: Response<Body>,
    long_running: bool,
) -> Response<Body> {
    if record.level() == Level::None {
        return response;
    }
    if let Some(ErrorStatus(status)) = response.extensions().get() {
        record.refused(status);
    }
    record.code(response.status().as_u16());
    if !long_running {
        record.end(Stage::ResponseComplete).await;
        return response;
    }
    record.started();
    response.map(|body| holding(body, record))
}

/// Records the response body as the client receives it, but in JSON.
pub(super) async fn record_response(record: &Record, response: Result<Response<Body>, Status>) {
    let Ok(response) = response else {
        return;
    };
    match response.into_body().collect().await {
        Ok(body) => record.response_object(&trimmed(&body.to_bytes())),
        Err(error) => tracing::warn!(%error, "failed to record the response in the audit log"),
    }
}

/// Strips the trailing newline.
fn trimmed(body: &Bytes) -> Bytes {
    body.strip_suffix(b"\n")
        .map_or_else(|| body.clone(), |text| body.slice_ref(text))
}
