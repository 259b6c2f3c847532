//! The status of backups, as the leading server records it on PersistentVolumes and in its ConfigMap.

use serde_json::Value;

use crate::json::Json as _;

pub(crate) fn is_opted_out(claim: &Value) -> bool {
    let wanted = claim.annotation("sampan.io/backup").unwrap_or_default();
    ["false", "no", "off", "0"].contains(&wanted.trim().to_ascii_lowercase().as_str())
}

/// `Null` for a volume that was never backed up, or whose claim has opted out.
pub fn status_of(claim: &Value, volume: &Value) -> Value {
    let text = volume
        .annotation("sampan.io/backup-status")
        .filter(|_| !is_opted_out(claim));
    serde_json::from_str(text.unwrap_or_default()).unwrap_or_default()
}
