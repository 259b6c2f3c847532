#![allow(clippy::unwrap_used)]
use serde_json::json;

use super::*;

#[test]
fn webhooks_of_one_name_are_told_apart() {
    let configuration = json!({"metadata": {"name": "c"}, "webhooks": [
        {"name": "a", "sideEffects": "Some", "failurePolicy": "Ignore", "timeoutSeconds": 3},
        {"name": "b", "reinvocationPolicy": "IfNeeded"},
        {"name": "a", "sideEffects": "NoneOnDryRun"},
    ]});
    let all = hooks(&configuration);
    let ids: Vec<&str> = all.iter().map(|hook| hook.id.as_str()).collect();
    assert_eq!(ids, ["c/a/0", "c/b/0", "c/a/1"]);
    assert!(
        all[0].ignore_failures && !all[1].ignore_failures && all[1].reinvoke && !all[0].reinvoke
    );
    assert_eq!(all[0].timeout, Duration::from_secs(3));
    assert_eq!(all[1].timeout, Duration::from_secs(10));
    let harmless: Vec<Option<bool>> = all.iter().map(|hook| hook.harmless).collect();
    assert_eq!(harmless, [Some(false), None, Some(true)]);
}
