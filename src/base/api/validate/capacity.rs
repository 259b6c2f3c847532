//! Request policies: how much of a shared device's capacity each claim may request.

use serde_json::Value;

use super::devices::unique;
use super::resources::parse;
use crate::field::{ErrorList, Path};
use crate::meta::{get, items};
use crate::quantity::Quantity;

const CHOICES_MAX: usize = 10;

pub(super) fn request_policy(
    capacity: &Value,
    shared: bool,
    path: &Path<'_>,
    errors: &mut ErrorList,
) {
    let (policy, path) = (get(capacity, "requestPolicy"), path.child("requestPolicy"));
    if !policy.is_null() && !shared {
        return errors.forbidden(&path, "allowMultipleAllocations must be true");
    }
    let values = items(policy, &["validValues"]);
    let key = match (values.is_empty(), get(policy, "validRange").is_null()) {
        (true, true) => return,
        (false, true) => "validValues",
        (true, false) => "validRange",
        (false, false) => {
            let why = r#"exactly one policy can be specified, cannot specify "validValues" and "validRange" at the same time"#;
            return errors.forbidden(&path, why);
        }
    };
    let whole = parse(get(capacity, "value"));
    match policy.get("default").map(parse) {
        None => errors.required(
            &path.child("default"),
            format!("required when {key} is defined"),
        ),
        Some(usual) if values.is_empty() => {
            range(get(policy, key), usual, whole, &path.child(key), errors);
        }
        Some(usual) => choices(values, usual, whole, &path.child(key), errors),
    }
}

fn choices(
    values: &[Value],
    usual: Quantity,
    whole: Quantity,
    path: &Path<'_>,
    errors: &mut ErrorList,
) {
    if values.len() > CHOICES_MAX {
        return errors.too_many(path, values.len(), CHOICES_MAX);
    }
    let values: Vec<Quantity> = values.iter().map(parse).collect();
    for (index, value) in values.iter().enumerate() {
        let mut tell = |why: &str| errors.invalid(&path.index(index), value.to_string(), why);
        if values[..index].last() > Some(value) {
            tell("values must be sorted in ascending order");
        }
        if *value > whole {
            tell(&format!("option is larger than capacity value: {whole}"));
        }
    }
    let numbers: Vec<String> = values.iter().map(|one| one.value().to_string()).collect();
    unique(numbers.iter().map(String::as_str), path, errors);
    if !values.contains(&usual) {
        errors.invalid(
            path,
            usual.to_string(),
            "default value is not valid according to the requestPolicy",
        );
    }
}

fn range(range: &Value, usual: Quantity, whole: Quantity, path: &Path<'_>, errors: &mut ErrorList) {
    let [min, max, step] = ["min", "max", "step"].map(|key| range.get(key).map(parse));
    let Some(min) = min else {
        return errors.required(&path.child("min"), "required when validRange is defined");
    };
    let mut tell =
        |key, shown: Quantity, why| errors.invalid(&path.child(key), shown.to_string(), why);
    if usual < min {
        tell("min", usual, format!("default is less than min: {min}"));
    }
    for (key, value, bound, words) in [
        (
            "min",
            Some(min),
            Some(whole),
            "min is larger than capacity value",
        ),
        ("max", Some(min), max, "min is larger than max"),
        ("max", max, Some(whole), "max is larger than capacity value"),
        ("max", Some(usual), max, "default is more than max"),
    ] {
        if let Some((value, bound)) = value.zip(bound)
            && value > bound
        {
            tell(key, value, format!("{words}: {bound}"));
        }
    }
    let Some(step) = step else { return };
    if min + step > whole {
        tell(
            "step",
            step,
            format!(
                "one step {} is larger than capacity value: {whole}",
                min + step
            ),
        );
    }
    for value in [Some(usual), max].into_iter().flatten() {
        if value
            .value()
            .saturating_sub(min.value())
            .checked_rem(step.value())
            != Some(0)
        {
            tell(
                "step",
                value,
                format!("value is not a multiple of a given step ({step}) from ({min})"),
            );
        }
    }
}
