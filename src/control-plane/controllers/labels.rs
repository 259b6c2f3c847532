//! Selectors of typed objects.

use std::collections::BTreeMap;

use k8s_openapi::apimachinery::pkg::apis::meta::v1::LabelSelector;
use sampan_api::Selector;
use sampan_client::json;

/// An invalid selector selects nothing; validation rejects such selectors.
pub fn selector_of(selector: &LabelSelector) -> Selector {
    Selector::from_object(&json::to_value(selector)).unwrap_or_else(|error| {
        tracing::warn!(%error, "a stored selector cannot be read");
        Selector::nothing()
    })
}

/// A selector as upstream prints it in events.
pub fn go_text(selector: &LabelSelector) -> String {
    let labels = selector.match_labels.iter().flatten();
    let labels: String = labels
        .map(|(key, value)| format!("{key}: {value},"))
        .collect();
    let rules = selector.match_expressions.iter().flatten();
    let rules: String = rules
        .map(|rule| {
            let values = rule.values.as_deref().unwrap_or_default().join(" ");
            let (key, operator) = (&rule.key, &rule.operator);
            format!("LabelSelectorRequirement{{Key:{key},Operator:{operator},Values:[{values}],}},")
        })
        .collect();
    format!(
        "&LabelSelector{{MatchLabels:map[string]string{{{labels}}},MatchExpressions:[]LabelSelectorRequirement{{{rules}}},}}"
    )
}

/// Exactly these labels; an absent or empty map selects nothing.
pub fn selector_of_map(map: Option<&BTreeMap<String, String>>) -> Selector {
    match map {
        Some(map) if !map.is_empty() => Selector::from_map(map),
        _ => Selector::nothing(),
    }
}
