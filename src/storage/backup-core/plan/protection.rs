//! Whether the Pods of a claim may be stopped.

use k8s_openapi::api::core::v1::PersistentVolumeClaim;
use sampan_client::ObjectKey;
use sampan_message::{Title, command};
use sampan_volumes::claim_name;

use crate::schedule::is_ephemeral;

/// Why a claim would not outlive its Pods.
#[derive(Debug, PartialEq, Eq, thiserror::Error)]
pub enum ClaimAtRisk {
    #[error("claim {0} is ephemeral: stopping its Pod would delete it")]
    Ephemeral(String),
    #[error(
        "nothing was changed: claim {name} is being deleted (Terminating), and only its Pods still protect its data. To rescue it, run `{}`, delete the Pods, and run `{}`",
        command!("sampan volume backup {} -n {}", Title::of(namespace, name), namespace),
        command!("sampan volume restore {} -n {}", Title::of(namespace, name), namespace),
        name = Title::of(namespace, name)
    )]
    Terminating { namespace: String, name: String },
}

/// A Pod's other ephemeral claims are meant to go with it.
pub fn check_survives(claim: &PersistentVolumeClaim, is_held: bool) -> Result<(), ClaimAtRisk> {
    let key = ObjectKey::of(&claim.metadata);
    let mut owners = claim.metadata.owner_references.iter().flatten();
    if is_ephemeral(claim) && !is_held {
        Ok(())
    } else if owners.any(|owner| owner.kind == "Pod") {
        Err(ClaimAtRisk::Ephemeral(claim_name(&key)))
    } else if claim.metadata.deletion_timestamp.is_some() {
        Err(ClaimAtRisk::Terminating {
            namespace: key.namespace,
            name: key.name,
        })
    } else {
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use serde_json::json;

    use super::*;

    #[test]
    fn no_pod_is_stopped_that_keeps_a_claim_alive() {
        let owned = |controller: bool| json!({"ownerReferences": [{"apiVersion": "v1", "kind": "Pod", "name": "p", "uid": "1", "controller": controller}]});
        for (metadata, expected) in [
            (json!({}), [true, true]),
            (
                json!({"deletionTimestamp": "2026-07-01T00:00:00Z"}),
                [false, false],
            ),
            (owned(true), [false, true]),
            (owned(false), [false, false]),
        ] {
            let claim = serde_json::from_value(json!({"metadata": metadata})).unwrap();
            assert_eq!(
                [true, false].map(|is_held| check_survives(&claim, is_held).is_ok()),
                expected,
                "{metadata}"
            );
        }
    }
}
