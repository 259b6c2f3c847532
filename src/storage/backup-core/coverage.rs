//! The data that backups leave out. Pure.

use std::collections::BTreeSet;
use std::path::Path;

use k8s_openapi::api::core::v1::{PersistentVolume, PersistentVolumeClaim, Pod};
use sampan_client::{ObjectKey, pod};
use sampan_message::command;
use sampan_types::keys;
use sampan_volumes::local_storage::is_ours;
use sampan_volumes::static_volume::NotCovered;
use sampan_volumes::{claim_name, static_volume};

use crate::inventory::Access;
use crate::schedule::Frequency;

#[derive(Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct UncoveredData {
    pub namespace: String,
    pub description: String,
}

/// The bound claims whose volumes are not backed up and that have not opted out, and the host paths that Pods may write.
pub fn uncovered(
    claims: &[PersistentVolumeClaim],
    volumes: &[PersistentVolume],
    pods: &[Pod],
) -> BTreeSet<UncoveredData> {
    let claims = claims.iter().filter_map(|claim| {
        let name = claim
            .spec
            .as_ref()?
            .volume_name
            .as_ref()
            .filter(|name| !name.is_empty())?;
        let key = ObjectKey::of(&claim.metadata);
        let reason = match volumes
            .iter()
            .find(|one| one.metadata.name.as_ref() == Some(name))
        {
            Some(volume)
                if is_ours(volume) || sampan_volumes_replicated::name_in(volume).is_some() =>
            {
                return None;
            }
            Some(volume) => static_volume::locate(volume).err()?,
            None => NotCovered::NoDirectory,
        };
        (Frequency::of(claim).0 != Frequency::Never).then(|| UncoveredData {
            description: format!(
                "claim {} is not backed up: {} {reason}",
                sampan_message::Title::of_key(&claim_name(&key)),
                sampan_message::Untrusted::new(name)
            ),
            namespace: key.namespace,
        })
    });
    claims
        .chain(pods.iter().flat_map(writable_host_paths))
        .collect()
}

fn writable_host_paths(pod: &Pod) -> impl Iterator<Item = UncoveredData> {
    let (spec, namespace) = (pod::spec(pod), pod::namespace(pod));
    spec.volumes.iter().flatten().filter_map(move |volume| {
        let (source, node) = (volume.host_path.as_ref()?, spec.node_name.as_ref()?);
        let containers = spec
            .containers
            .iter()
            .chain(spec.init_containers.iter().flatten());
        let mut mounts = containers.flat_map(|container| container.volume_mounts.iter().flatten());
        let is_writable =
            mounts.any(|mount| mount.name == volume.name && mount.read_only != Some(true));
        let is_device = matches!(source.type_.as_deref(), Some("Socket" | "CharDevice"));
        let is_system = is_device || Access::Write.is_of_machine(Path::new(&source.path));
        // Up to version 0.7, `up` mounted every single file by its path.
        let labels = pod.metadata.labels.as_ref();
        let advice = if source.type_.as_deref() == Some("File")
            && labels.is_some_and(|labels| labels.contains_key(keys::COMPOSE_PROJECT))
        {
            format!("; if it is in the project's directory, `{}` on that node changes that", command!("sampan compose up --force-recreate SERVICE"))
        } else {
            String::new()
        };
        (is_writable && !is_system).then(|| UncoveredData {
            namespace: namespace.to_owned(),
            description: format!(
                "hostPath {} on node {node}, writable in namespace {namespace}, is not backed up{advice}",
                sampan_message::Untrusted::new(&source.path)
            ),
        })
    })
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use serde_json::{from_value, json};

    use super::*;

    #[test]
    fn a_single_file_that_version_0_7_has_mounted_is_named_with_its_remedy() {
        let container = json!({"name": "c", "volumeMounts": [{"name": "v", "mountPath": "/v"}]});
        let volume = json!({"name": "v", "hostPath": {"path": "/srv/app.db", "type": "File"}});
        let pod = json!({
            "metadata": {"namespace": "home", "labels": {keys::COMPOSE_PROJECT: "home"}},
            "spec": {"nodeName": "pi", "containers": [container], "volumes": [volume]},
        });
        let found = uncovered(&[], &[], &[from_value(pod).unwrap()]);
        let text = &found.first().unwrap().description;
        assert!(
            text.contains("/srv/app.db") && text.contains("up --force-recreate"),
            "{text}"
        );
    }

    #[test]
    fn other_claims_and_writable_host_paths_are_named_once() {
        let claims = [("a", "pvc-a", "true"), ("b", "nfs\nforged", "true"), ("c", "", "true"), ("d", "cache", "false")].map(|(name, volume, backup)| {
            let metadata = json!({"namespace": "home", "name": name, "annotations": {"sampan.io/backup": backup}});
            from_value(json!({"metadata": metadata, "spec": {"volumeName": volume}})).unwrap()
        });
        let pods = [("/srv", false), ("/srv", false), ("/music", true), ("/dev/dri", false)].map(|(path, read_only)| {
            let container = json!({"name": "c", "volumeMounts": [{"name": "v", "mountPath": "/v", "readOnly": read_only}]});
            let spec = json!({"nodeName": "pi", "containers": [container], "volumes": [{"name": "v", "hostPath": {"path": path}}]});
            from_value(json!({"metadata": {"namespace": "home"}, "spec": spec})).unwrap()
        });
        let ours = json!({"metadata": {"name": "pvc-a", "annotations": {"pv.kubernetes.io/provisioned-by": "sampan.io/local-path"}}});
        let found = uncovered(&claims, &[from_value(ours).unwrap()], &pods);
        assert_eq!(
            Vec::from_iter(found.into_iter().map(|one| one.description)),
            [
                "claim home/b is not backed up: nfs forged is not a local-path volume",
                "hostPath /srv on node pi, writable in namespace home, is not backed up",
            ]
        );
    }
}
