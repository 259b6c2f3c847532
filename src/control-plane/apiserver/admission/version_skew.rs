//! Refuses what this Kubernetes minor added until every server serves it. See decision record 420.

use std::sync::Arc;

use futures_util::future::BoxFuture;
use sampan_api::Status;
use sampan_api::kinds::skew;
use sampan_reasons::api_server::AWAITS_UPGRADE;
use serde_json::Value;

use super::{forbidden, writes};
use crate::registry::hooks::{Admission, AdmissionRequest, Operation};

/// Names the servers that are not known to serve [`skew::MINOR`].
pub type OlderServers = Arc<dyn Fn() -> BoxFuture<'static, Vec<String>> + Send + Sync>;

/// `None` on a server that runs alone.
pub(super) struct VersionSkew(pub(super) Option<OlderServers>);

impl Admission for VersionSkew {
    fn name(&self) -> &'static str {
        "VersionSkew"
    }

    fn handles(&self, operation: Operation) -> bool {
        writes(operation)
    }

    fn validate_later<'r>(
        &'r self,
        request: &'r mut AdmissionRequest<'_>,
    ) -> Option<BoxFuture<'r, Result<(), Status>>> {
        let older_servers = self.0.as_ref()?;
        let additions = |object| skew::additions_in(request.def.group(), &request.def.kind, object);
        // What is stored stays editable, also after a server has gone back.
        let old = request.old.unwrap_or(&Value::Null);
        let addition = additions(&request.object)
            .into_iter()
            .find(|addition| !additions(old).contains(addition))?;

        Some(Box::pin(async move {
            let older = older_servers().await;
            if older.is_empty() {
                return Ok(());
            }
            let why = AWAITS_UPGRADE.format([&addition, &skew::MINOR, &older.join(", ")]);
            Err(forbidden(request, &why))
        }))
    }
}
