//! The claims, each with the status of its backups.

use sampan_api::json::Json as _;
use sampan_diagnose::backup::status_of;
use sampan_diagnose::{Kind, Query, Source};
use sampan_types::app::volume_title;
use sampan_types::backup::Consistency;
use sampan_types::keys;
use serde_json::{Value, json};

/// Failed backups first. Empty for a user who may not read claims; the overview names what was not seen.
pub(crate) async fn volumes(source: &Source, namespace: &str) -> Value {
    let query = Query::List(Kind::PersistentVolumeClaim, namespace.to_owned());
    let claims = source.fetch(&query).await.unwrap_or_default();
    if claims.list("items").is_empty() {
        return json!([]);
    }
    let query = Query::List(Kind::PersistentVolume, String::new());
    let volumes = source.fetch(&query).await.ok();
    let rows = claims.list("items").iter();
    let namespaces = source
        .fetch(&Query::List(Kind::Namespace, String::new()))
        .await
        .unwrap_or_default();
    let mut rows = Vec::from_iter(rows.map(|claim| {
        let own = namespaces
            .list("items")
            .iter()
            .find(|namespace| namespace.name() == claim.namespace());
        let mut row = claim_row(claim, volumes.as_ref());
        row["title"] = volume_title(claim, own.unwrap_or(&Value::Null)).into();
        row
    }));
    rows.sort_by_key(|row| row.int("backup.failures") == 0);
    rows.into()
}

/// Backups are recorded on the volumes: without their list it is unknown whether a claim has any.
fn claim_row(claim: &Value, volumes: Option<&Value>) -> Value {
    let mut all = volumes.into_iter().flat_map(|list| list.list("items"));
    let volume = all.find(|one| one.name() == claim.text("spec.volumeName"));
    let status = volume.and_then(|volume| status_of(claim, volume));
    let backup = status.map(|status| {
        json!({
            "bytes": status.bytes, "time": status.last_success.map(jiff::Timestamp::as_second), "live": status.consistency == Some(Consistency::Live),
            "failures": status.failures, "error": status.error,
        })
    });
    // A Compose file asks for no size, and only a replicated volume has one.
    let is_replicated = volume.is_some_and(|volume| {
        volume.annotation("pv.kubernetes.io/provisioned-by") == Some(keys::REPLICATED_PROVISIONER)
    });
    let capacity = if claim.annotation(keys::COMPOSE_SOURCE).is_some() && !is_replicated {
        ""
    } else {
        claim.text("status.capacity.storage")
    };
    json!({
        "namespace": claim.namespace(), "name": claim.name(), "phase": claim.text("status.phase"),
        "capacity": capacity, "node": volume.and_then(|one| one.annotation(keys::VOLUME_NODE)),
        "backup": backup, "partial": volumes.is_none(),
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_claim_has_the_backup_status_of_its_volume() {
        let status =
            json!({"lastSuccess": "1970-01-01T00:01:00Z", "failures": 2, "error": "disk full"});
        let annotations = json!({"sampan.io/backup-status": status.to_string()});
        let volumes = json!({"items": [{"metadata": {"name": "a", "annotations": annotations}}]});
        let claim = |volume: &str| json!({"spec": {"volumeName": volume}});
        let row = claim_row(&claim("a"), Some(&volumes));
        assert_eq!(
            (row.int("backup.time"), row.text("backup.error")),
            (60, "disk full")
        );
        let row = claim_row(&claim("b"), Some(&volumes));
        assert!(!row.has("backup") && row["partial"] == false);
        assert_eq!(claim_row(&claim("a"), None)["partial"], true);
    }
}
