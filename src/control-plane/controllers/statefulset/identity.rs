//! Builds a StatefulSet's pods and claims, with their stable names.

use std::collections::BTreeMap;

use k8s_openapi::api::apps::v1::{ControllerRevision, StatefulSet};
use k8s_openapi::api::core::v1::{
    PersistentVolumeClaim, PersistentVolumeClaimVolumeSource, Pod, Volume,
};

use super::{REVISION_LABEL, StatefulSetSync, revision_of, steps};
use crate::{history, owner, pods};

pub(super) const POD_NAME_LABEL: &str = "statefulset.kubernetes.io/pod-name";
pub(super) const INDEX_LABEL: &str = "apps.kubernetes.io/pod-index";

/// The ordinal of a pod that bears the set's name.
pub(super) fn ordinal_of(set: &StatefulSet, pod: &Pod) -> Option<i32> {
    let (parent, ordinal) = owner::name(&pod.metadata).rsplit_once('-')?;
    if parent != owner::name(&set.metadata) {
        return None;
    }
    ordinal.parse().ok().filter(|ordinal| *ordinal >= 0)
}

pub(super) fn pod_name(set: &StatefulSet, ordinal: i32) -> String {
    format!("{}-{ordinal}", owner::name(&set.metadata))
}

fn claim_name(template: &PersistentVolumeClaim, pod: &str) -> String {
    format!("{}-{pod}", owner::name(&template.metadata))
}

/// The revision that a pod made now belongs to: below the partition the current one.
fn revision_for<'a>(scene: &'a StatefulSetSync<'_>, ordinal: i32) -> &'a ControllerRevision {
    let strategy = scene.spec.update_strategy.as_ref();
    let rolling = strategy.and_then(|strategy| strategy.rolling_update.as_ref());
    let partition = rolling.and_then(|rolling| rolling.partition).unwrap_or(0);
    // Without a `rollingUpdate` block, the update's progress acts as the partition.
    let is_still_ahead = |pod: &Pod| {
        ordinal_of(scene.set, pod).is_some_and(|other| other > ordinal && scene.wants(other))
            && !owner::is_deleting(&pod.metadata)
            && revision_of(pod) == scene.revisions.current_name()
    };
    let waits = rolling.is_none()
        && steps::is_rolling(scene.spec)
        && scene.pods.iter().any(|pod| is_still_ahead(pod));
    if waits || ordinal < scene.start().saturating_add(partition) {
        &scene.revisions.current
    } else {
        &scene.revisions.update
    }
}

/// The pod of an ordinal.
pub(super) fn pod_for(scene: &StatefulSetSync<'_>, ordinal: i32) -> Pod {
    let revision = revision_for(scene, ordinal);
    let template = history::template_of(revision).unwrap_or_else(|| scene.spec.template.clone());
    let mut pod = pods::from_template(&template, scene.set);
    let name = pod_name(scene.set, ordinal);
    pod.metadata.name = Some(name.clone());
    let labels = pod.metadata.labels.get_or_insert_default();
    labels.insert(POD_NAME_LABEL.to_owned(), name.clone());
    labels.insert(INDEX_LABEL.to_owned(), ordinal.to_string());
    let revision = owner::name(&revision.metadata);
    labels.insert(REVISION_LABEL.to_owned(), revision.to_owned());
    if let Some(spec) = &mut pod.spec {
        spec.hostname = Some(name.clone());
        spec.subdomain = scene.spec.service_name.clone();
        let mut volumes = claim_volumes(scene, &name);
        let others = spec.volumes.take().unwrap_or_default().into_iter();
        let claimed: Vec<String> = volumes.iter().map(|volume| volume.name.clone()).collect();
        volumes.extend(others.filter(|volume| !claimed.contains(&volume.name)));
        spec.volumes = (!volumes.is_empty()).then_some(volumes);
    }
    pod
}

fn claim_volumes(scene: &StatefulSetSync<'_>, pod: &str) -> Vec<Volume> {
    let templates = scene.spec.volume_claim_templates.iter().flatten();
    templates
        .map(|template| Volume {
            name: owner::name(&template.metadata).to_owned(),
            persistent_volume_claim: Some(PersistentVolumeClaimVolumeSource {
                claim_name: claim_name(template, pod),
                read_only: Some(false),
            }),
            ..Volume::default()
        })
        .collect()
}

/// The claims of an ordinal by their templates.
pub(super) fn claims_for(scene: &StatefulSetSync<'_>, ordinal: i32) -> Vec<PersistentVolumeClaim> {
    let pod = pod_name(scene.set, ordinal);
    let templates = scene.spec.volume_claim_templates.iter().flatten();
    let selector = scene.spec.selector.match_labels.clone().unwrap_or_default();
    templates
        .map(|template| {
            let mut claim = template.clone();
            claim.metadata.name = Some(claim_name(template, &pod));
            claim.metadata.namespace = scene.set.metadata.namespace.clone();
            let labels: &mut BTreeMap<_, _> = claim.metadata.labels.get_or_insert_default();
            labels.extend(selector.clone());
            claim.status = None;
            claim
        })
        .collect()
}
