//! The claims that are backed up, for the page.

use sampan_diagnose::backup::status_of;
use sampan_diagnose::json::Json as _;
use sampan_diagnose::{Kind, Query, Source};
use serde_json::{Value, json};

/// Empty for a user who may not read volumes; the overview names what was not seen.
pub(crate) async fn volumes(source: &Source, namespace: &str) -> Value {
    let claims = source
        .fetch(&Query::List(
            Kind::PersistentVolumeClaim,
            namespace.to_owned(),
        ))
        .await
        .unwrap_or_default();
    if claims.list("items").is_empty() {
        return json!([]);
    }
    let volumes = source
        .fetch(&Query::List(Kind::PersistentVolume, String::new()))
        .await
        .unwrap_or_default();
    let row = |claim: &Value| {
        let volume = volumes
            .list("items")
            .iter()
            .find(|one| one.name() == claim.text("spec.volumeName"))?;
        let status = Some(status_of(claim, volume)).filter(Value::is_object)?;
        Some(json!({
            "namespace": claim.namespace(), "name": claim.name(), "bytes": status["bytes"], "time": status.time("lastSuccess"),
            "live": status["consistency"] == "live", "failures": status.int("failures"),
        }))
    };
    claims.list("items").iter().filter_map(row).collect()
}
