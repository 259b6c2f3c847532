//! Lists the images that nodes keep although no container uses them. A node asks before it removes any.

use std::cmp::Reverse;
use std::collections::BTreeMap;

use k8s_openapi::api::apps::v1::{
    ControllerRevision, DaemonSet, Deployment, ReplicaSet, StatefulSet,
};
use k8s_openapi::api::batch::v1::{CronJob, Job};
use k8s_openapi::api::core::v1::{Namespace, Pod, ReplicationController};
use sampan_client::objects::controller_of;
use sampan_client::{Client, Error, ListParams, Resource, nodes, optional};
use sampan_cri::import::reference::{canonical, repository};
use sampan_kubelet::images::protocol::RetainedImages;
use sampan_types::keys;
use serde_json::Value;

use crate::resources::WorkloadImage;

const DEPLOYMENT_REVISION: &str = "deployment.kubernetes.io/revision";
const TEMPLATE: &str = "/spec/template/spec";

/// The images of one revision of a workload.
struct Revision {
    /// The workload's UID.
    workload: String,
    number: i64,
    /// By the name of the container or volume.
    images: BTreeMap<String, String>,
}

/// Fails if any list fails, because a partial response would cost images.
pub(crate) async fn retained_images(client: &Client) -> Result<RetainedImages, Error> {
    let all = ListParams::default();
    let unfinished = ListParams::fields("status.phase!=Succeeded,status.phase!=Failed");
    let named = [
        revisions::<Pod>(client, &unfinished, "/spec").await?,
        revisions::<Deployment>(client, &all, TEMPLATE).await?,
        revisions::<StatefulSet>(client, &all, TEMPLATE).await?,
        revisions::<DaemonSet>(client, &all, TEMPLATE).await?,
        revisions::<ReplicationController>(client, &all, TEMPLATE).await?,
        revisions::<Job>(client, &all, TEMPLATE).await?,
        revisions::<CronJob>(client, &all, "/spec/jobTemplate/spec/template/spec").await?,
    ];
    let mut retained = RetainedImages::default();
    for image in named
        .iter()
        .flatten()
        .flat_map(|revision| revision.images.values())
    {
        retained.current.insert(image);
    }

    let mut history = revisions::<ReplicaSet>(client, &all, TEMPLATE).await?;
    history
        .extend(revisions::<ControllerRevision>(client, &all, "/data/spec/template/spec").await?);
    add_history(&mut retained, history);

    for namespace in client.list::<Namespace>(None, &all).await? {
        let lines = nodes::annotation(&namespace.metadata, keys::COMPOSE_IMAGES);
        add_project(&mut retained, lines.unwrap_or_default());
    }

    let records = optional(client.list::<WorkloadImage>(None, &all).await)?.unwrap_or_default();
    // The version that may start without the registry need not have its tag on a node.
    for (key, run) in records.iter().flat_map(|record| &record.last_runs) {
        let image = key.rsplit(' ').next().unwrap_or_default();
        for names in [&mut retained.current, &mut retained.previous] {
            if names.contains(image) {
                names.insert(&run.id);
            }
        }
    }
    Ok(retained)
}

/// Lists the objects of a kind that has a Pod spec at the JSON pointer `spec`.
async fn revisions<K: Resource>(
    client: &Client,
    params: &ListParams,
    spec: &str,
) -> Result<Vec<Revision>, Error> {
    let revision = |object: K| {
        let json = object
            .to_json()
            .map_err(|error| Error::Malformed(error.to_string()))?;
        let metadata = object.metadata();
        let owner = controller_of(metadata).map(|owner| &owner.uid);
        let annotated =
            nodes::annotation(metadata, DEPLOYMENT_REVISION).and_then(|text| text.parse().ok());
        Ok(Revision {
            workload: owner.or(metadata.uid.as_ref()).cloned().unwrap_or_default(),
            number: json["revision"].as_i64().or(annotated).unwrap_or_default(),
            images: json.pointer(spec).map(images_of).unwrap_or_default(),
        })
    };
    let objects = client.list::<K>(None, params).await?;
    objects.into_iter().map(revision).collect()
}

fn images_of(spec: &Value) -> BTreeMap<String, String> {
    let mut images = BTreeMap::new();
    for list in ["initContainers", "containers", "volumes"] {
        for item in spec[list].as_array().into_iter().flatten() {
            let image = &item["image"];
            if let Some(image) = image.as_str().or(image["reference"].as_str()) {
                images.insert(format!("{list}/{}", item["name"]), canonical(image));
            }
        }
    }
    images
}

/// Adds the last two images of each container. A restart or a new setting makes a revision too, and displaces none.
fn add_history(retained: &mut RetainedImages, mut history: Vec<Revision>) {
    history.sort_by_key(|revision| Reverse(revision.number));
    let mut versions: BTreeMap<_, Vec<&String>> = BTreeMap::new();
    for revision in &history {
        for (container, image) in &revision.images {
            versions
                .entry((&revision.workload, container))
                .or_default()
                .push(image);
        }
    }
    for mut images in versions.into_values() {
        images.dedup();
        for (image, names) in images
            .iter()
            .zip([&mut retained.current, &mut retained.previous])
        {
            names.insert(image);
        }
    }
}

fn add_project(retained: &mut RetainedImages, lines: &str) {
    for (image, digest) in lines.lines().filter_map(|line| line.split_once('=')) {
        retained
            .current
            .insert(&format!("{}@{digest}", repository(image)));
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_restart_does_not_displace_the_previous_image() {
        let history =
            [(10, "app:3"), (8, "app:1"), (11, "app:3"), (9, "app:2")].map(|(number, image)| {
                Revision {
                    workload: "uid".to_owned(),
                    number,
                    images: images_of(
                        &serde_json::json!({"containers": [{"name": "c", "image": image}]}),
                    ),
                }
            });
        let mut retained = RetainedImages::default();
        add_history(&mut retained, history.into());
        add_project(&mut retained, "db:16=sha256:1\n");

        let mut expected = RetainedImages::default();
        expected.current.insert("app:3");
        expected.current.insert("db@sha256:1");
        expected.previous.insert("app:2");
        assert_eq!(retained, expected);
    }
}
