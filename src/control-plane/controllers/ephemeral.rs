//! Generic ephemeral volumes: creates a PVC, owned by the pod, for each `ephemeral.volumeClaimTemplate`.
//!
//! Upstream counterpart: `pkg/controller/volume/ephemeral`.

use std::sync::Arc;

use jiff::Timestamp;
use k8s_openapi::api::core::v1::{
    EphemeralVolumeSource, PersistentVolumeClaim, PersistentVolumeClaimTemplate, Pod,
};
use k8s_openapi::apimachinery::pkg::apis::meta::v1::ObjectMeta;
use sampan_client::runtime::{Action, Controller, EventNote, Plan, Step, Watches};
use sampan_client::{Change, Lister, ObjectKey};

use crate::{Settings, owner, pods};

pub struct EphemeralVolumeController {
    pods: Lister<Pod>,
    claims: Lister<PersistentVolumeClaim>,
}

/// A pod's ephemeral volume: its name, its template, and the existing PVC with the expected name.
type Volume = (
    String,
    PersistentVolumeClaimTemplate,
    Option<Arc<PersistentVolumeClaim>>,
);

pub struct Observed {
    pod: Arc<Pod>,
    volumes: Vec<Volume>,
}

fn claim_name(pod: &Pod, volume: &str) -> String {
    format!("{}-{volume}", owner::name(&pod.metadata))
}

/// The pods that could need a PVC with this name, regardless of who created the deleted one.
fn wanting(claim: &ObjectMeta) -> Vec<ObjectKey> {
    let name = owner::name(claim);
    let ends = name.match_indices('-').map(|(at, _)| &name[..at]);
    let namespace = claim.namespace.clone().unwrap_or_default();
    ends.map(|pod| ObjectKey::new(namespace.clone(), pod))
        .collect()
}

fn templates(pod: &Pod) -> impl Iterator<Item = (&str, &PersistentVolumeClaimTemplate)> {
    let volumes = pod
        .spec
        .iter()
        .flat_map(|spec| spec.volumes.iter().flatten());
    volumes.filter_map(|volume| match &volume.ephemeral {
        Some(EphemeralVolumeSource {
            volume_claim_template: Some(template),
        }) => Some((volume.name.as_str(), template)),
        _ => None,
    })
}

impl Controller<Settings> for EphemeralVolumeController {
    const NAME: &'static str = "ephemeral-volume-controller";
    const COMPONENT: &'static str = "ephemeral_volume";

    type Observed = Observed;

    fn new(watches: &mut Watches<'_>, _: &Settings) -> Self {
        Self {
            pods: watches.mapped::<Pod>(|change| {
                let pod = change.object();
                let key = templates(pod).next().map(|_| ObjectKey::of(&pod.metadata));
                key.into_iter().collect()
            }),
            claims: watches.mapped::<PersistentVolumeClaim>(|change| match change {
                Change::Deleted(claim) => wanting(&claim.metadata),
                Change::Applied { .. } => Vec::new(),
            }),
        }
    }

    fn observe(&self, key: &ObjectKey) -> Option<Observed> {
        let pod = self.pods.get_key(key)?;
        let volumes = templates(&pod).map(|(volume, template)| {
            let claim = self.claims.get(key.namespace(), &claim_name(&pod, volume));
            (volume.to_owned(), template.clone(), claim)
        });
        let volumes = volumes.collect();
        Some(Observed { pod, volumes })
    }

    fn reconcile(observed: &Observed, _: Timestamp) -> Plan {
        let mut plan = Plan::default();
        let pod = &*observed.pod;
        if !pods::is_active(pod) {
            return plan;
        }
        for (volume, template, claim) in &observed.volumes {
            match claim {
                None => plan.push(make(pod, volume, template)),
                Some(claim)
                    if !owner::is_controlled_by(&claim.metadata, owner::uid(&pod.metadata)) =>
                {
                    let namespace = pod.metadata.namespace.as_deref().unwrap_or_default();
                    let name = owner::name(&pod.metadata);
                    let claim = owner::name(&claim.metadata);
                    let message = format!(
                        "ephemeral volume {volume}: PVC {namespace}/{claim} was not created for pod {namespace}/{name} (pod is not owner)"
                    );
                    plan.events
                        .push(EventNote::warning(pod, "FailedBinding", message));
                }
                Some(_) => {}
            }
        }
        plan
    }
}

fn make(pod: &Pod, volume: &str, template: &PersistentVolumeClaimTemplate) -> Step {
    let name = claim_name(pod, volume);
    let metadata = template.metadata.clone().unwrap_or_default();
    let claim = PersistentVolumeClaim {
        metadata: ObjectMeta {
            name: Some(name.clone()),
            namespace: pod.metadata.namespace.clone(),
            annotations: metadata.annotations,
            labels: metadata.labels,
            owner_references: Some(vec![owner::controller_reference(pod)]),
            ..ObjectMeta::default()
        },
        spec: Some(template.spec.clone()),
        status: None,
    };
    let failed = format!("ephemeral volume {volume}: create PVC {name}: {{}}");
    Step::from(Action::create(&claim))
        .only_while(pod)
        .on_failure(EventNote::warning(pod, "FailedBinding", failed))
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;
    use crate::fixtures::{at, object, pod};

    #[test]
    fn a_claim_that_goes_away_may_have_stood_in_the_way_of_these() {
        let keys = wanting(&crate::fixtures::meta("ns", "web-0-data"));
        assert_eq!(
            keys,
            [ObjectKey::new("ns", "web"), ObjectKey::new("ns", "web-0")]
        );
    }

    #[test]
    fn each_ephemeral_volume_gets_a_claim_of_its_pod() {
        let mut web = pod("ns", "web");
        web.spec = Some(object(
            json!({"containers": [], "volumes": [{"name": "plain"},
            {"name": "data", "ephemeral": {"volumeClaimTemplate": {"metadata": {"labels": {"a": "b"}},
                "spec": {"resources": {"requests": {"storage": "1Gi"}}}}}}]}),
        ));
        let plan = |web: &Pod, claim: Option<PersistentVolumeClaim>| {
            let volumes = templates(web).map(|(name, template)| {
                (
                    name.to_owned(),
                    template.clone(),
                    claim.clone().map(Arc::new),
                )
            });
            let volumes = volumes.collect();
            let pod = Arc::new(web.clone());
            EphemeralVolumeController::reconcile(&Observed { pod, volumes }, at(0))
        };
        let made = plan(&web, None);
        assert_eq!(made.lines(), ["create persistentvolumeclaims ns/web-data"]);
        let Action::Create { object: claim, .. } = &made.actions[0].action else {
            panic!("{made}");
        };
        assert_eq!(claim["metadata"]["labels"]["a"], "b");
        assert_eq!(claim["metadata"]["ownerReferences"][0]["controller"], true);
        assert!(plan(&web, Some(object(claim.clone()))).is_nothing());
        let others = PersistentVolumeClaim {
            metadata: crate::fixtures::meta("ns", "web-data"),
            ..PersistentVolumeClaim::default()
        };
        let refused = plan(&web, Some(others));
        assert!(refused.lines().is_empty());
        assert_eq!(
            refused.events[0].message,
            "ephemeral volume data: PVC ns/web-data was not created for pod ns/web (pod is not owner)"
        );
        web.metadata.deletion_timestamp =
            Some(k8s_openapi::apimachinery::pkg::apis::meta::v1::Time(at(0)));
        assert!(plan(&web, None).is_nothing());
    }
}
