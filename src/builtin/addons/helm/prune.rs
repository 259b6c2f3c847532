//! Removes the release of a HelmChart that has left the manifests, and keeps its data. A renamed file must destroy nothing.
//!
//! `helm uninstall` cannot spare objects, and its hooks may delete more. So the release's objects are deleted here, one by one.
//! Those that stay keep helm's labels, by which a later install adopts them.

mod plan;

use std::collections::BTreeSet;
use std::time::Duration;

use k8s_openapi::api::apps::v1::StatefulSet;
use k8s_openapi::api::core::v1::{ConfigMap, PersistentVolumeClaim, Secret};
use k8s_openapi::apimachinery::pkg::apis::meta::v1::{ObjectMeta, OwnerReference};
use sampan_api::{Registry, Target};
use sampan_client::client::target_of;
use sampan_client::{Client, DeleteOptions, Error, ListParams, Patch, Propagation};
use sampan_types::keys;
use serde::Deserialize;
use serde_json::json;

use self::plan::ReleaseObject;
use super::Settings;
use super::command::{self, HelmError};
use super::resources::HelmChart;
use crate::SYSTEM_NAMESPACE;

/// Takes the place of [`keys::HELM_FINALIZER`] on a HelmChart that is pruned. A controller that does not know it uninstalls nothing.
const PRUNE_FINALIZER: &str = "sampan.io/helm-prune";
/// How long a StatefulSet gets to give up its claims.
const RELEASE_DELAY: Duration = Duration::from_secs(2);
pub(super) const RETRY_DELAY: Duration = Duration::from_secs(30);

#[derive(Debug, thiserror::Error)]
pub(super) enum PruneError {
    #[error(transparent)]
    Helm(#[from] HelmError),
    #[error(transparent)]
    Api(#[from] Error),
    #[error("the release's manifest has an unreadable document at line {0}")]
    Manifest(usize),
}

/// Deletes the HelmChart with this UID so that its data stays. Returns false, and leaves it, if another controller would uninstall it.
pub(crate) async fn delete_chart(
    client: &Client,
    namespace: Option<&str>,
    name: &str,
    uid: &str,
) -> Result<bool, Error> {
    let found = client.get_opt::<HelmChart>(namespace, name).await?;
    // The owner may have deleted it, or created another one.
    let Some(mut chart) = found.filter(|chart| is_live(chart, uid)) else {
        return Ok(true);
    };
    let mut finalizers = chart.metadata.finalizers.iter().flatten();
    if finalizers.any(|name| ![keys::HELM_FINALIZER, PRUNE_FINALIZER].contains(&name.as_str())) {
        return Ok(false);
    }

    if chart.has_finalizer() {
        chart = set_finalizers(client, &chart, &[PRUNE_FINALIZER]).await?;
    }
    // The precondition fails if a run of helm has added its finalizer meanwhile.
    let version = chart.metadata.resource_version.unwrap_or_default();
    let options = DeleteOptions::uid(uid)
        .resource_version(version)
        .propagation(Propagation::Background);
    sampan_client::unless_gone(client.delete::<HelmChart>(namespace, name, &options).await)?;
    Ok(true)
}

/// False only if the HelmChart with this UID is seen to stay.
pub(crate) async fn may_be_leaving(
    client: &Client,
    namespace: Option<&str>,
    name: &str,
    uid: &str,
) -> bool {
    let chart = client.get::<HelmChart>(namespace, name).await;
    !chart.is_ok_and(|chart| is_live(&chart, uid))
}

fn is_live(chart: &HelmChart, uid: &str) -> bool {
    chart.metadata.uid.as_deref() == Some(uid) && chart.metadata.deletion_timestamp.is_none()
}

pub(super) fn is_pruned(chart: &HelmChart) -> bool {
    let mut finalizers = chart.metadata.finalizers.iter().flatten();
    chart.metadata.deletion_timestamp.is_some() && finalizers.any(|name| name == PRUNE_FINALIZER)
}

/// Removes the release and lets the HelmChart go. Returns the objects that stay.
pub(super) async fn remove_release(
    client: &Client,
    chart: &HelmChart,
    settings: &Settings,
) -> Result<Vec<String>, PruneError> {
    let mut kept = Vec::new();
    if !chart.is_unmanaged() {
        let manifest = command::release_manifest(chart, settings).await?;
        let objects = plan::objects(&manifest, chart.release_namespace());
        let objects = objects.map_err(PruneError::Manifest)?;
        kept = delete_objects(client, &objects, &settings.registry).await?;
        delete_history(client, chart).await?;
    }

    // Helm's own finalizer goes too: it is there if an earlier pruning was interrupted.
    let current: HelmChart = client.get(Some(SYSTEM_NAMESPACE), chart.name()).await?;
    let finalizers = current.metadata.finalizers.iter().flatten();
    let others = finalizers
        .map(String::as_str)
        .filter(|name| ![keys::HELM_FINALIZER, PRUNE_FINALIZER].contains(name));
    set_finalizers(client, &current, &Vec::from_iter(others)).await?;
    Ok(kept)
}

async fn delete_objects(
    client: &Client,
    objects: &[ReleaseObject],
    registry: &Registry,
) -> Result<Vec<String>, Error> {
    retain_claims(client, objects).await?;
    let owners = data_owners(client).await?;

    let mut kept = Vec::new();
    // Helm lists them in the order of their installation.
    for object in objects.iter().rev() {
        // Without its CRD the object is gone.
        let Some(target) = locate(object, registry) else {
            continue;
        };
        let live = match client.get_raw(&target).await {
            Err(error) if error.is_not_found() => continue,
            live => metadata_of(&live?)?,
        };
        let uid = live.uid.unwrap_or_default();
        if object.is_kept() || owners.contains(&uid) {
            kept.push(format!("{} {}", object.kind, object.name));
            continue;
        }
        let options = DeleteOptions::uid(uid).propagation(Propagation::Background);
        sampan_client::unless_gone(client.delete_raw(&target, &options).await)?;
    }
    Ok(kept)
}

/// Has the StatefulSets give up the claims that would be deleted with them. One that is too slow still owns them, and stays.
async fn retain_claims(client: &Client, objects: &[ReleaseObject]) -> Result<(), Error> {
    let retain =
        json!({"spec": {"persistentVolumeClaimRetentionPolicy": {"whenDeleted": "Retain"}}});
    let (retain, mut has_patched) = (Patch::Merge(retain), false);
    for set in objects.iter().filter(|object| object.deletes_claims) {
        let patched = client.patch::<StatefulSet>(Some(&set.namespace), &set.name, &retain);
        sampan_client::unless_gone(patched.await)?;
        has_patched = true;
    }
    if has_patched {
        tokio::time::sleep(RELEASE_DELAY).await;
    }
    Ok(())
}

/// The UIDs of the objects with which the garbage collector would delete a claim or a Secret, such as an operator's database.
async fn data_owners(client: &Client) -> Result<BTreeSet<String>, Error> {
    let claims = target_of::<PersistentVolumeClaim>(None, None);
    let mut data = list_metadata(client, &claims, &ListParams::default()).await?;
    let not_releases = ListParams::fields("type!=helm.sh/release.v1");
    data.extend(list_metadata(client, &target_of::<Secret>(None, None), &not_releases).await?);
    owners_of_all(client, &data).await
}

/// Like [`data_owners`], for claims alone.
pub(crate) async fn claim_owners(client: &Client) -> Result<BTreeSet<String>, Error> {
    let claims = target_of::<PersistentVolumeClaim>(None, None);
    let claims = list_metadata(client, &claims, &ListParams::default()).await?;
    owners_of_all(client, &claims).await
}

async fn owners_of_all(client: &Client, data: &[ObjectMeta]) -> Result<BTreeSet<String>, Error> {
    let sets = target_of::<StatefulSet>(None, None);
    let sets = list_metadata(client, &sets, &ListParams::default()).await?;

    let owners_of = |metadata: &ObjectMeta| -> Vec<OwnerReference> {
        metadata.owner_references.clone().unwrap_or_default()
    };
    // The claim of an ephemeral volume is meant to go with its Pod.
    let direct = data.iter().flat_map(owners_of);
    let direct = direct.filter(|owner| owner.kind != "Pod");
    let mut owners = BTreeSet::from_iter(direct.map(|owner| owner.uid));
    for set in &sets {
        if set.uid.as_ref().is_some_and(|uid| owners.contains(uid)) {
            owners.extend(owners_of(set).into_iter().map(|owner| owner.uid));
        }
    }
    Ok(owners)
}

async fn list_metadata(
    client: &Client,
    target: &Target,
    params: &ListParams,
) -> Result<Vec<ObjectMeta>, Error> {
    let list = client.list_raw(target, params).await?;
    list.items.iter().map(|item| metadata_of(item)).collect()
}

fn metadata_of(object: &[u8]) -> Result<ObjectMeta, Error> {
    #[derive(Deserialize)]
    struct Object {
        metadata: ObjectMeta,
    }
    let object = serde_json::from_slice::<Object>(object);
    let object = object.map_err(|error| Error::Malformed(error.to_string()))?;
    Ok(object.metadata)
}

/// In any version that is served now.
fn locate(object: &ReleaseObject, registry: &Registry) -> Option<Target> {
    let snapshot = registry.snapshot();
    let mut resources = snapshot.with_objects();
    resources.find_map(|resource| {
        let mut versions = resource.versions.iter();
        let served = versions.find(|version| version.served && version.group == object.group)?;
        (resource.kind == object.kind).then(|| Target {
            resource: resource.gvr(served),
            namespace: resource.is_namespaced().then(|| object.namespace.clone()),
            name: Some(object.name.clone()),
            subresource: None,
        })
    })
}

/// Deletes helm's records of the release.
async fn delete_history(client: &Client, chart: &HelmChart) -> Result<(), Error> {
    let records = ListParams::labels(format!("owner=helm,name={}", chart.name()));
    let namespace = Some(chart.release_namespace());
    let target = if chart.status.config_map_driver {
        target_of::<ConfigMap>(namespace, None)
    } else {
        target_of::<Secret>(namespace, None)
    };
    client
        .delete_collection_raw(&target, &records, &DeleteOptions::default())
        .await
}

async fn set_finalizers(
    client: &Client,
    chart: &HelmChart,
    finalizers: &[&str],
) -> Result<HelmChart, Error> {
    let metadata =
        json!({"resourceVersion": chart.metadata.resource_version, "finalizers": finalizers});
    let patch = Patch::Merge(json!({"metadata": metadata}));
    let namespace = chart.metadata.namespace.as_deref();
    client.patch(namespace, chart.name(), &patch).await
}
