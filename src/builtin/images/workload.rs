//! A Pod's images, pull secrets and workload.

use std::collections::BTreeSet;

use k8s_openapi::api::apps::v1::ReplicaSet;
use k8s_openapi::api::batch::v1::Job;
use k8s_openapi::api::core::v1::{Pod, Secret};
use k8s_openapi::apimachinery::pkg::apis::meta::v1::{ObjectMeta, OwnerReference};
use sampan_client::objects::controller_of;
use sampan_client::{Client, Error};
use sampan_cri::import::reference::canonical;
use sampan_kubelet::pod;

use crate::resources::{ImageRun, ImportedImage, WorkloadImage};

pub struct PodImage {
    /// In its canonical form.
    pub name: String,
    pub is_always_pulled: bool,
    pub run: Option<ImageRun>,
}

/// Those of its containers and volumes, without ephemeral containers.
pub fn images(pod: &Pod) -> Vec<PodImage> {
    let spec = pod::spec(pod);
    let containers = pod::init_containers(pod)
        .iter()
        .chain(&spec.containers)
        .map(|one| (&one.image, &one.image_pull_policy, last_run(pod, &one.name)));
    let volumes = spec
        .volumes
        .iter()
        .flatten()
        .filter_map(|volume| volume.image.as_ref());
    containers
        .chain(volumes.map(|one| (&one.reference, &one.pull_policy, None)))
        .map(|(name, policy, run)| PodImage {
            name: canonical(name.as_deref().unwrap_or_default()),
            is_always_pulled: policy.as_deref() == Some("Always"),
            run,
        })
        .collect()
}

fn last_run(pod: &Pod, container: &str) -> Option<ImageRun> {
    let status = pod.status.as_ref()?;
    let mut all = status
        .container_statuses
        .iter()
        .chain(&status.init_container_statuses)
        .flatten();
    let status = all.find(|one| one.name == container && !one.image_id.is_empty())?;
    let started_at =
        status
            .state
            .iter()
            .chain(&status.last_state)
            .find_map(|state| match &state.running {
                Some(running) => running.started_at.clone(),
                None => state.terminated.as_ref()?.started_at.clone(),
            })?;
    Some(ImageRun {
        id: status.image_id.clone(),
        started_at,
    })
}

/// Each Pod of a StatefulSet has data of its own, and therefore its own last run.
pub fn run_key(pod: &Pod, image: &str) -> String {
    match controller_of(&pod.metadata) {
        Some(owner) if owner.kind == "StatefulSet" => format!("{} {image}", pod::name(pod)),
        _ => image.to_owned(),
    }
}

/// The metadata of the Pod's [`WorkloadImage`]. That belongs to a Deployment or CronJob if there is one, so it outlasts rollouts.
pub async fn record_metadata(client: &Client, pod: &Pod) -> Result<Option<ObjectMeta>, Error> {
    let Some(direct) = controller_of(&pod.metadata).filter(|_| !pod::is_mirror(pod)) else {
        return Ok(None);
    };
    let namespace = pod.metadata.namespace.as_deref();
    let parent = match &*direct.kind {
        "ReplicaSet" => client
            .get_opt::<ReplicaSet>(namespace, &direct.name)
            .await?
            .map(|set| set.metadata),
        "Job" => client
            .get_opt::<Job>(namespace, &direct.name)
            .await?
            .map(|job| job.metadata),
        _ => None,
    };
    let owner = parent.as_ref().and_then(controller_of).unwrap_or(direct);
    Ok(Some(ObjectMeta {
        name: Some(owner.uid.clone()),
        namespace: pod.metadata.namespace.clone(),
        owner_references: Some(vec![OwnerReference {
            controller: None,
            block_owner_deletion: None,
            ..owner.clone()
        }]),
        ..ObjectMeta::default()
    }))
}

pub async fn record(client: &Client, pod: &Pod) -> Result<WorkloadImage, Error> {
    let Some(ObjectMeta {
        name: Some(name),
        namespace,
        ..
    }) = record_metadata(client, pod).await?
    else {
        return Ok(WorkloadImage::default());
    };
    Ok(client
        .get_opt(namespace.as_deref(), &name)
        .await?
        .unwrap_or_default())
}

/// It has no architectures if the image was not imported.
pub async fn import_of(client: &Client, image: &str) -> Result<ImportedImage, Error> {
    Ok(client
        .get_opt(None, &ImportedImage::name_of(image))
        .await?
        .unwrap_or_default())
}

pub async fn pull_secrets(client: &Client, pod: &Pod) -> Vec<Secret> {
    let mut secrets = Vec::new();
    for reference in pod::spec(pod)
        .image_pull_secrets
        .as_deref()
        .unwrap_or_default()
    {
        // As for the kubelet, a Secret that cannot be read grants nothing.
        secrets.extend(
            client
                .get::<Secret>(Some(pod::namespace(pod)), &reference.name)
                .await,
        );
    }
    secrets
}

pub async fn pull_secret_uids(client: &Client, pod: &Pod) -> BTreeSet<String> {
    pull_secrets(client, pod)
        .await
        .into_iter()
        .filter_map(|secret| secret.metadata.uid)
        .collect()
}
