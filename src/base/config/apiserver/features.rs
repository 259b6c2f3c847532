//! Feature gates and beta APIs.

use super::{ApiServerArgument, Arguments};
use crate::values::boolean;

/// Gates that had to be switched on before Kubernetes 1.37. Doing so deserves no notice.
const ALWAYS_ON: &[&str] = &[
    "ClusterTrustBundle",
    "ClusterTrustBundleProjection",
    "DRADeviceTaintRules",
    "HPAScaleToZero",
    "MaxUnavailableStatefulSet",
    "PodCertificateRequest",
    "StorageVersionMigrator",
];
const BETA_APIS: &[&str] = &["certificates.k8s.io/v1beta1"];

pub(super) const ARGUMENTS: &[ApiServerArgument] = &[
    ApiServerArgument {
        name: "feature-gates",
        value: "NAME=true,…",
        default: None,
        meaning: "Accepted without effect: feature gates keep their defaults",
        apply: |_, value| {
            if value.split(',').all(|gate| gate.contains('=')) {
                Ok(())
            } else {
                Err("expected NAME=true or NAME=false".to_owned())
            }
        },
    },
    ApiServerArgument {
        name: "runtime-config",
        value: "GROUP/VERSION=true,…",
        default: None,
        meaning: "Beta APIs to serve; only `certificates.k8s.io/v1beta1` can be set",
        apply: |arguments, value| {
            value
                .split(',')
                .try_for_each(|item| switch_api(arguments, item.trim()))
        },
    },
];

/// Whether `gate=value` asks for what is the case anyway.
pub(crate) fn is_in_effect(gate: &str, value: &str) -> bool {
    ALWAYS_ON.contains(&gate) && boolean(value).is_ok_and(|on| on)
}

fn switch_api(arguments: &mut Arguments, item: &str) -> Result<(), String> {
    let expected = || format!("expected {}, with =true or =false", BETA_APIS.join(" or "));
    let (name, on) = item.split_once('=').unwrap_or((item, "true"));
    let name = BETA_APIS
        .iter()
        .find(|known| **known == name)
        .ok_or_else(expected)?;
    let on = boolean(on).map_err(|_| expected())?;
    arguments.beta_apis.retain(|other| other != name);
    arguments.beta_apis.extend(on.then_some(*name));
    Ok(())
}
