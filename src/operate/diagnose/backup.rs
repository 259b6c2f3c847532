//! The status of backups, as the leading server records it on PersistentVolumes and in its ConfigMap.

use sampan_types::keys;
use sampan_util::disk;
use serde::Deserialize;
use serde_json::{Value, json};

use crate::json::Json as _;

/// The newest format of a status or a policy.
const FORMAT: u64 = 1;

/// The fields of a status or a policy whose damage makes the server distrust the record.
#[derive(Deserialize)]
#[serde(rename_all = "camelCase")]
#[expect(dead_code, reason = "only their types are checked")]
struct RecordFields {
    last_success: Option<jiff::Timestamp>,
    last_attempt: Option<jiff::Timestamp>,
    keep_daily: Option<u32>,
    keep_weekly: Option<u32>,
    keep_monthly: Option<u32>,
    keep_deleted_days: Option<u32>,
}

/// Reads the status or the policy that errors call `name`. `Null` if it is absent; if it is damaged or newer, its `error` says so.
pub(crate) fn parse(name: &str, text: Option<&str>) -> Value {
    let Some(text) = text else {
        return Value::Null;
    };
    disk::parse_record::<RecordFields>(name, text, FORMAT)
        .and_then(|_| disk::parse_record(name, text, FORMAT))
        .unwrap_or_else(|error| json!({"error": error.to_string()}))
}

pub(crate) fn is_opted_out(claim: &Value) -> bool {
    let wanted = claim.annotation(keys::BACKUP).unwrap_or_default();
    ["false", "no", "off", "0"].contains(&wanted.trim().to_ascii_lowercase().as_str())
}

/// `Null` for a volume that was never backed up, or whose claim has opted out.
pub fn status_of(claim: &Value, volume: &Value) -> Value {
    let text = volume
        .annotation(keys::BACKUP_STATUS)
        .filter(|_| !is_opted_out(claim));
    parse("annotation sampan.io/backup-status", text)
}
