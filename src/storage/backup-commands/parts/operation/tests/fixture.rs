//! The worlds in which the tests begin.

use std::path::PathBuf;

use sampan_api::json::Json as _;
use sampan_client::ObjectKey;
use sampan_replication::host::data_path;
use sampan_types::backup::{NAME, POLICY, Policy};
use sampan_types::keys;
use sampan_types::release::Release;
use sampan_volumes::local_storage::{self, PROVISIONED_BY};
use sampan_volumes_backup_core::project_files::{ProjectFiles, RecordLocation};
use sampan_volumes_backup_core::update::ContainerImage;
use sampan_volumes_backup_core::update::record::Update;
use sampan_volumes_backup_core::update::workload::Images;
use sampan_volumes_backup_repository::NAMESPACE as SYSTEM;
use serde_json::{Value, json};

use super::api::{CLAIMS, REPLICATED, VOLUMES};
use super::controllers::HOSTNAME;
use super::node::{self, COMPOSE_FILE};
use super::world::{NAMESPACE, NEW_IMAGE, OLD_IMAGE, SHARE, World, location_of};

/// The ID of the update that [`World::updated`] has had.
const UPDATE: &str = "update";

/// The storage of a claim.
#[derive(Clone, Copy, PartialEq)]
pub(crate) enum Kind {
    Local,
    Replicated,
    /// A directory of the host.
    Static,
    /// One that is on the [`SHARE`].
    Shared,
    /// NFS.
    Foreign,
}

impl World {
    /// A Helm release that runs on node `a` of two.
    pub(crate) fn release(claims: &[(&'static str, Kind)]) -> Self {
        let annotations = json!({"meta.helm.sh/release-name": "wiki", "meta.helm.sh/release-namespace": NAMESPACE});
        let mut world = Self::empty(&json!({"name": NAMESPACE}));
        world.install(claims, &json!({"annotations": annotations}), &Value::Null);
        world
    }

    /// The same as a Compose project.
    pub(crate) fn project(claims: &[(&'static str, Kind)]) -> Self {
        let labels = json!({keys::COMPOSE_PROJECT: NAMESPACE});
        let annotations = json!({keys::COMPOSE_HOME_NODE: "a"});
        let mut world =
            Self::empty(&json!({"name": NAMESPACE, "labels": labels, "annotations": annotations}));
        let files = ProjectFiles {
            project: NAMESPACE.to_owned(),
            directory: "/srv/home".into(),
            sources: vec![COMPOSE_FILE.into()],
            ..ProjectFiles::default()
        };
        let namespace = world.api.get("namespaces", "", NAMESPACE).unwrap();
        for object in
            RecordLocation::of(NAMESPACE, "a").objects(&files, namespace.text("metadata.uid"))
        {
            world.api.add(object);
        }
        world.files.insert("a".to_owned());
        world.install(claims, &json!({"labels": labels}), &json!({HOSTNAME: "a"}));
        world
    }

    /// With backups set up.
    fn empty(namespace: &Value) -> Self {
        let mut world = Self::default();
        let metadata = json!({"namespace": SYSTEM, "name": NAME});
        let policy = json!(Policy::default()).to_string();
        for object in [
            json!({"kind": "Namespace", "metadata": {"name": SYSTEM}}),
            json!({"kind": "Namespace", "metadata": namespace}),
            json!({"kind": "Secret", "metadata": metadata}),
            json!({"kind": "ConfigMap", "metadata": metadata, "data": {POLICY: policy}}),
            json!({"kind": "StorageClass", "metadata": {"name": local_storage::CLASS}, "provisioner": keys::LOCAL_PATH_PROVISIONER}),
        ] {
            world.api.add(object);
        }
        world.add_node("a");
        world.add_node("b");
        world
    }

    pub(crate) fn add_node(&mut self, name: &str) {
        let status = json!({
            "conditions": [{"type": "Ready", "status": "True"}],
            "nodeInfo": {"architecture": "arm64", "kubeletVersion": format!("v1+sampan{}", Release::CURRENT)},
            "images": [{"names": [OLD_IMAGE, NEW_IMAGE]}],
        });
        let metadata = json!({"name": name, "labels": {HOSTNAME: name}});
        self.api
            .add(json!({"kind": "Node", "metadata": metadata, "status": status}));
    }

    /// `marks` is the metadata that makes an object the app's.
    fn install(&mut self, claims: &[(&'static str, Kind)], marks: &Value, selector: &Value) {
        let metadata = |name: &str| {
            let mut metadata = marks.clone();
            (metadata["namespace"], metadata["name"]) = (NAMESPACE.into(), name.into());
            metadata
        };
        let (mut volumes, mut mounts) = (Vec::new(), Vec::new());
        for &(claim, kind) in claims {
            self.claims.push(claim);
            self.add_claim(&metadata(claim), &format!("pvc-{claim}"), kind);
            volumes.push(json!({"name": claim, "persistentVolumeClaim": {"claimName": claim}}));
            mounts.push(json!({"name": claim, "mountPath": format!("/{claim}")}));
        }
        let container = json!({"name": "web", "image": OLD_IMAGE, "volumeMounts": mounts});
        let mut template =
            json!({"metadata": marks, "spec": {"containers": [container], "volumes": volumes}});
        if !selector.is_null() {
            template["spec"]["nodeSelector"] = selector.clone();
        }
        self.api
            .add(json!({"kind": "Secret", "metadata": metadata("password")}));
        let spec = json!({"replicas": 1, "template": template});
        self.api
            .add(json!({"kind": "Deployment", "metadata": metadata("web"), "spec": spec}));
        self.settle();
    }

    /// With an empty volume of this name.
    pub(crate) fn add_claim(&mut self, metadata: &Value, name: &str, kind: Kind) {
        let claim = metadata.text("name");
        let spec = json!({"volumeName": name, "resources": {"requests": {"storage": "1Gi"}}});
        self.api
            .add(json!({"kind": "PersistentVolumeClaim", "metadata": metadata, "spec": spec}));

        let provisioned = |by: &str, path: PathBuf| {
            json!({
                "metadata": {"annotations": {PROVISIONED_BY: by, keys::VOLUME_NODE: "a"}},
                "spec": {"local": {"path": path}, "persistentVolumeReclaimPolicy": "Delete"},
            })
        };
        let directory = |parent: &str| {
            json!({
                "metadata": {"labels": metadata["labels"], "annotations": {keys::BACKUP: "true", keys::VOLUME_NODE: "a"}},
                "spec": {"hostPath": {"path": format!("{parent}/{claim}")}},
            })
        };
        let source = match kind {
            Kind::Local => {
                let path = node::local_path(name, &ObjectKey::new(NAMESPACE, claim));
                provisioned(keys::LOCAL_PATH_PROVISIONER, path)
            }
            Kind::Replicated => {
                let spec = json!({"claim": format!("{NAMESPACE}/{claim}"), "persistentVolume": name, "bytes": 1 << 30, "moveTo": "a"});
                let volume = json!({"metadata": {"name": format!("rv-{claim}")}, "spec": spec});
                let path = data_path(volume.name());
                self.api.create(REPLICATED, volume);
                provisioned(keys::REPLICATED_PROVISIONER, path)
            }
            Kind::Static => directory("/srv/home"),
            Kind::Shared => directory(SHARE),
            Kind::Foreign => {
                json!({"spec": {"nfs": {"server": "nas", "path": format!("{SHARE}/{claim}")}}})
            }
        };
        let spec = json!({
            "capacity": {"storage": "1Gi"},
            "claimRef": {"namespace": NAMESPACE, "name": claim},
            "persistentVolumeReclaimPolicy": "Retain",
        });
        let mut volume =
            json!({"kind": "PersistentVolume", "metadata": {"name": name}, "spec": spec});
        sampan_client::json::merge(&mut volume, &source);
        self.api.add(volume);
    }

    /// Takes snapshots of one instant, after which the app writes again. Returns the beginning of their IDs.
    pub(crate) fn back_up(&mut self) -> String {
        let mut run = String::new();
        for claim in self.claims.clone() {
            let volume = self.volume(claim).unwrap();
            run = node::take_snapshot(self, &volume).run;
        }
        self.api.revision += 1;
        self.settle();
        run
    }

    /// After an update to [`NEW_IMAGE`], which has migrated the data and written since.
    pub(crate) fn updated(mut self) -> Self {
        let images =
            |name| Images::from([("Deployment/web/web".to_owned(), ContainerImage::named(name))]);
        let update = Update {
            id: UPDATE.to_owned(),
            ..Update::new(images(OLD_IMAGE), images(NEW_IMAGE))
        };
        for claim in self.claims.clone() {
            let volume = self.volume(claim).unwrap();
            node::copy_before(&mut self, &volume, &update);
            self.directories
                .get_mut(&location_of(&volume))
                .unwrap()
                .is_migrated = true;
        }
        let deployment = self.deployment().unwrap();
        let mut spec = deployment.at("spec.template.spec").clone();
        spec["containers"][0]["image"] = NEW_IMAGE.into();
        self.api.patch(
            "deployments",
            &deployment,
            &json!({"spec": {"template": {"spec": spec}}}),
        );
        self.kill_pods();
        self.settle();
        self
    }

    pub(crate) fn kill_pods(&mut self) {
        self.processes.clear();
        for pod in self.api.all("pods") {
            self.api.remove("pods", &pod);
        }
    }

    /// As the owner does, who knows of the trash.
    pub(crate) fn delete_claim(&mut self, name: &str) {
        self.kill_pods();
        self.told += "(the trash has the deleted claim)\n";
        let (claim, volume) = (self.api.get(CLAIMS, NAMESPACE, name), self.volume(name));
        self.api.remove(CLAIMS, &claim.unwrap());
        self.api.delete(VOLUMES, &volume.unwrap(), &Value::Null);
        self.settle();
    }
}
