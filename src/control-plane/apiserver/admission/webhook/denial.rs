//! Builds the status for a request denied by a webhook: the webhook's message, prefixed with its name.

use sampan_api::meta::{get, integer, text};
use sampan_api::{Reason, Status};
use serde::Deserialize as _;
use serde_json::Value;

/// Converts a webhook's `response.status` to the status returned to the client.
pub(super) fn status(webhook: &str, result: &Value) -> Status {
    let denied = format!("admission webhook {webhook:?} denied the request");
    let (message, reason) = (text(result, &["message"]), text(result, &["reason"]));
    let message = match (message, reason) {
        ("", "") => format!("{denied} without explanation"),
        ("", reason) => format!("{denied}: {reason}"),
        (message, _) => format!("{denied}: {message}"),
    };
    let known = Reason::deserialize(get(result, "reason")).unwrap_or_default();
    let code = integer(result, &["code"]).unwrap_or(0).clamp(400, 999);
    Status {
        code: u16::try_from(code).unwrap_or(400),
        details: serde_json::from_value(get(result, "details").clone()).ok(),
        other_reason: (known == Reason::Unknown && !reason.is_empty()).then(|| reason.into()),
        ..Status::new(known, message)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use serde_json::json;

    #[test]
    fn webhooks_say_why_and_how() {
        let of = |result: Value| {
            let status = status("h", &result);
            (status.code, status.message.clone(), status.to_json())
        };
        let denied = "admission webhook \"h\" denied the request";
        let (code, message, document) = of(Value::Null);
        assert_eq!(
            (code, message),
            (400, format!("{denied} without explanation"))
        );
        assert!(document.get("reason").is_none() && document.get("details").is_none());
        let (code, message, document) = of(json!({"code": 200, "reason": "Because"}));
        assert_eq!((code, message), (400, format!("{denied}: Because")));
        assert_eq!(document["reason"], "Because");
        let (code, message, document) = of(json!({"code": 418, "reason": "Forbidden",
            "message": "no tea", "details": {"causes": [{"field": "spec"}]}}));
        assert_eq!((code, message), (418, format!("{denied}: no tea")));
        assert_eq!(document["reason"], "Forbidden");
        assert_eq!(document["details"]["causes"][0]["field"], "spec");
    }
}
