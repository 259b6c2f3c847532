//! Consumable capacity: how much of a shared device a request consumes under the device's request policy.

use std::collections::BTreeMap;

use k8s_openapi::api::resource::v1::DeviceCapacity;
use k8s_openapi::apimachinery::pkg::api::resource::Quantity as Text;
use sampan_api::Quantity;
use sampan_api::quantity::Format;

pub(super) type Amounts = BTreeMap<String, Quantity>;

pub(super) fn amount(text: &Text) -> Quantity {
    // Validation rejects invalid quantities.
    text.0.parse().unwrap_or_default()
}

pub(super) fn amounts<'a>(all: impl Iterator<Item = (&'a String, &'a Text)>) -> Amounts {
    all.map(|(name, text)| (name.clone(), amount(text)))
        .collect()
}

/// One capacity of a device, with its request policy.
#[derive(Debug, Clone, PartialEq)]
pub(super) struct Capacity {
    pub value: Quantity,
    default: Option<Quantity>,
    portions: Portions,
}

#[derive(Debug, Clone, PartialEq)]
enum Portions {
    Any,
    Values(Vec<Quantity>),
    Range {
        min: Quantity,
        max: Option<Quantity>,
        step: Option<Quantity>,
    },
}

impl Capacity {
    pub(super) fn new(capacity: &DeviceCapacity) -> Self {
        let policy = capacity.request_policy.clone().unwrap_or_default();
        let portions = match (policy.valid_range, policy.valid_values) {
            (Some(range), _) => Portions::Range {
                min: amount(&range.min),
                max: range.max.as_ref().map(amount),
                step: range.step.as_ref().map(amount),
            },
            (None, Some(values)) if !values.is_empty() => {
                Portions::Values(values.iter().map(amount).collect())
            }
            _ => Portions::Any,
        };
        Self {
            value: amount(&capacity.value),
            default: policy.default.as_ref().map(amount),
            portions,
        }
    }

    /// The amount that a request consumes; `None` if the policy does not allow it.
    fn portion(&self, asked: Option<Quantity>) -> Option<Quantity> {
        let Some(asked) = asked else {
            return Some(self.default.unwrap_or(self.value));
        };
        match &self.portions {
            Portions::Any => Some(asked),
            Portions::Values(values) => values.iter().copied().find(|value| asked <= *value),
            Portions::Range { min, max, step } => {
                let rounded = match step {
                    _ if asked < *min => *min,
                    Some(step) => up(asked, *min, *step),
                    None => asked,
                };
                max.is_none_or(|max| rounded <= max).then_some(rounded)
            }
        }
    }
}

/// Rounds up to `min` plus a multiple of `step`.
fn up(asked: Quantity, min: Quantity, step: Quantity) -> Quantity {
    let step = step.value().max(1);
    let above = asked.value().saturating_sub(min.value());
    let steps = above / step + i64::from(above % step != 0);
    let value = min.value().saturating_add(steps.saturating_mul(step));
    Quantity::from_units(value, Format::BinarySi)
}

/// The amount that a request consumes of each capacity; `None` if the device lacks a capacity or its policy does not
/// allow the amount.
pub(super) fn consumed(asked: &Amounts, device: &BTreeMap<String, Capacity>) -> Option<Amounts> {
    if asked.keys().any(|name| !device.contains_key(name)) {
        return None;
    }
    device
        .iter()
        .map(|(name, capacity)| {
            let portion = capacity.portion(asked.get(name).copied())?;
            Some((name.clone(), portion))
        })
        .collect()
}

pub(super) fn add(to: &mut Amounts, more: &Amounts) {
    for (name, amount) in more {
        let sum = to.entry(name.clone()).or_default();
        *sum = *sum + *amount;
    }
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use serde_json::json;

    use super::*;

    #[test]
    fn requests_are_rounded_up_to_portions() {
        let portion = |policy: serde_json::Value, asked: Option<&str>| {
            let capacity = json!({"value": "10Gi", "requestPolicy": policy});
            let capacity = Capacity::new(&serde_json::from_value(capacity).unwrap());
            let portion = capacity.portion(asked.map(|text| text.parse().unwrap()));
            portion.map(|portion| portion.to_string())
        };
        let whole = |text: &str| Some(text.to_owned());
        assert_eq!(portion(json!({}), None), whole("10Gi"));
        assert_eq!(portion(json!({}), Some("3Gi")), whole("3Gi"));
        assert_eq!(portion(json!({"default": "1Gi"}), None), whole("1Gi"));
        let values = json!({"validValues": ["1Gi", "4Gi"]});
        assert_eq!(portion(values.clone(), Some("2Gi")), whole("4Gi"));
        assert_eq!(portion(values, Some("5Gi")), None);
        let range = json!({"validRange": {"min": "1Gi", "max": "8Gi", "step": "2Gi"}});
        assert_eq!(portion(range.clone(), Some("1")), whole("1Gi"));
        assert_eq!(portion(range.clone(), Some("2Gi")), whole("3Gi"));
        assert_eq!(portion(range, Some("8Gi")), None);
    }

    #[test]
    fn a_capacity_that_is_not_there_cannot_be_had() {
        let asked = BTreeMap::from([("memory".to_owned(), Quantity::ZERO)]);
        assert_eq!(consumed(&asked, &BTreeMap::new()), None);
    }
}
