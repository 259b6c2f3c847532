//! Volume expansion: emits an event on a PVC that is waiting for an external controller to expand its volume.
//!
//! Upstream counterpart: `pkg/controller/volume/expand`, which has no in-tree drivers left.

use std::sync::Arc;

use jiff::Timestamp;
use k8s_openapi::api::core::v1::{PersistentVolume, PersistentVolumeClaim};
use k8s_openapi::apimachinery::pkg::api::resource::Quantity as Text;
use sampan_api::Quantity;
use sampan_client::runtime::{Controller, EventNote, Plan, Watches};
use sampan_client::{Change, Lister, ObjectKey};

use crate::{Settings, owner};

pub struct ExpansionController {
    claims: Lister<PersistentVolumeClaim>,
    volumes: Lister<PersistentVolume>,
}

pub struct Observed {
    claim: Arc<PersistentVolumeClaim>,
    volume: Arc<PersistentVolume>,
}

type Amounts = std::collections::BTreeMap<String, Text>;

fn storage(amounts: Option<&Amounts>) -> Quantity {
    let text = amounts.and_then(|all| all.get("storage"));
    text.and_then(|text| text.0.parse().ok())
        .unwrap_or_default()
}

fn wanted(claim: &PersistentVolumeClaim) -> Quantity {
    let resources = claim.spec.as_ref().and_then(|spec| spec.resources.as_ref());
    storage(resources.and_then(|resources| resources.requests.as_ref()))
}

impl Controller<Settings> for ExpansionController {
    const NAME: &'static str = "expand-controller";
    const COMPONENT: &'static str = "volume_expand";

    type Observed = Observed;

    fn new(watches: &mut Watches<'_>, _: &Settings) -> Self {
        Self {
            claims: watches.mapped::<PersistentVolumeClaim>(|change| match change {
                Change::Applied {
                    old: Some(old),
                    new,
                } if wanted(new) > wanted(old) => vec![ObjectKey::of(&new.metadata)],
                _ => Vec::new(),
            }),
            volumes: watches.reads::<PersistentVolume>(),
        }
    }

    fn observe(&self, key: &ObjectKey) -> Option<Observed> {
        let claim = self.claims.get_key(key)?;
        let name = claim.spec.as_ref()?.volume_name.as_deref()?;
        let volume = self.volumes.get(None, name)?;
        Some(Observed { claim, volume })
    }

    fn reconcile(observed: &Observed, _: Timestamp) -> Plan {
        let (claim, volume) = (&*observed.claim, observed.volume.spec.as_ref());
        let mut plan = Plan::default();
        let has = storage(claim.status.as_ref().and_then(|it| it.capacity.as_ref()));
        let reference = volume.and_then(|spec| spec.claim_ref.as_ref());
        let is_bound = reference
            .is_some_and(|reference| reference.uid.as_deref() == Some(owner::uid(&claim.metadata)));
        if is_bound && wanted(claim) > has {
            let message = "waiting for an external controller to expand this PVC";
            // Only CSI volumes can be expanded; a local directory cannot.
            let note = match volume.is_some_and(|spec| spec.csi.is_some()) {
                true => EventNote::normal(claim, "ExternalExpanding", message),
                false => EventNote::warning(claim, "ExternalExpanding", message),
            };
            plan.events.push(note);
        }
        plan
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;
    use crate::fixtures::{at, object};

    #[test]
    fn a_claim_that_wants_more_than_it_has_says_so() {
        let events = |size: &str, owner: &str| {
            let observed = Observed {
                claim: Arc::new(object(json!({"metadata": {"uid": "u"},
                    "spec": {"resources": {"requests": {"storage": size}}}, "status": {"capacity": {"storage": "1Gi"}}}))),
                volume: Arc::new(object(json!({"spec": {"claimRef": {"uid": owner}}}))),
            };
            let plan = ExpansionController::reconcile(&observed, at(0));
            plan.events
                .iter()
                .map(|event| event.reason)
                .collect::<Vec<_>>()
        };
        assert_eq!(events("2Gi", "u"), ["ExternalExpanding"]);
        assert!(events("1Gi", "u").is_empty() && events("2Gi", "other").is_empty());
    }
}
