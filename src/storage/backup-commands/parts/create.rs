//! Restores data into a new volume, for a claim that is missing or has none.

use anyhow::Context as _;
use k8s_openapi::api::core::v1::{Namespace, Node, PersistentVolume, PersistentVolumeClaim};
use k8s_openapi::api::storage::v1::StorageClass;
use sampan_client::client::target_of;
use sampan_client::{Client, ObjectKey, Patch, Resource as _};
use sampan_message::{Title, command};
use sampan_types::keys;
use sampan_volumes::local_storage::claim::ClaimTemplate;
use sampan_volumes::local_storage::controller::persistent_volume;
use sampan_volumes::{claim_name, local_storage};
use sampan_volumes_backup_core::plan::PlanError;
use sampan_volumes_backup_core::plan::restore::check_node;
use sampan_volumes_backup_core::plan::source::{Copies, Source};
use sampan_volumes_backup_core::task::Destination;
use sampan_volumes_backup_core::{Volume, foreign, random_id};
use sampan_volumes_backup_repository::{blocking, receipt};
use sampan_volumes_replicated as replicated;
use serde_json::json;

use crate::parts::install::install;
use crate::parts::replicated::{fill_replicated, spec_for};
use crate::verbs::trash::forget_source;
use crate::{Admin, AppContents, Cluster, Dialog, RestoredVolume};

/// What a copy records of the volume that it was made of.
struct Origin {
    claim: String,
    node: String,
    storage_class: String,
    capacity: String,
    is_retained: bool,
}

impl Origin {
    /// `released` is the PersistentVolume that an unclaimed directory still has.
    fn of(source: &Source, released: Option<PersistentVolume>) -> Option<Self> {
        let mut origin = match source {
            Source::Snapshot(snapshot, _) => Self {
                claim: snapshot.host.clone(),
                node: snapshot.node.clone(),
                storage_class: if snapshot.static_uid.is_empty() {
                    snapshot.storage_class.clone()
                } else {
                    String::new()
                },
                capacity: snapshot.capacity.clone(),
                is_retained: false,
            },
            Source::Trash(entry) => Self {
                claim: entry.claim.clone(),
                node: entry.node.clone(),
                storage_class: entry.storage_class.clone(),
                capacity: entry.capacity.clone(),
                is_retained: false,
            },
            Source::BeforeUpdate(_) | Source::Empty(_) => return None,
        };
        if let Some(spec) = released.and_then(|volume| volume.spec) {
            let capacity = spec.capacity.and_then(|mut all| all.remove("storage"));
            origin.capacity = capacity.map_or(origin.capacity, |quantity| quantity.0);
            origin.storage_class = spec.storage_class_name.unwrap_or_default();
            origin.is_retained = true;
        }
        // A static or a converted volume may have had no class.
        if origin.storage_class.is_empty() {
            local_storage::CLASS.clone_into(&mut origin.storage_class);
        }
        Some(origin)
    }

    fn new_claim(
        &self,
        key: &ObjectKey,
        mut template: ClaimTemplate,
        volume: &str,
    ) -> serde_json::Result<PersistentVolumeClaim> {
        template
            .annotations
            .insert(keys::RESTORED_FROM.to_owned(), self.claim.clone());
        let modes = template
            .access_modes
            .unwrap_or_else(|| vec!["ReadWriteOnce".to_owned()]);
        let request = template.request.unwrap_or_else(|| self.capacity.clone());
        serde_json::from_value(json!({
            "metadata": {"namespace": key.namespace, "name": key.name, "labels": template.labels, "annotations": template.annotations},
            "spec": {
                "accessModes": modes, "storageClassName": self.storage_class,
                "resources": {"requests": {"storage": request}}, "volumeName": volume,
            },
        }))
    }
}

/// The PersistentVolume that a claim is to get.
struct NewVolume {
    destination: Destination,
    claim: PersistentVolumeClaim,
    class: StorageClass,
    node: Node,
}

impl NewVolume {
    fn manifest(&self, path: &str) -> serde_json::Value {
        let name = &self.destination.volume;
        persistent_volume(name, &self.claim, &self.class, &self.node, path.as_ref())
    }
}

/// A claim that is missing or has no volume, and the data that it is to get.
pub(crate) struct NewClaim {
    pub(crate) key: ObjectKey,
    pub(crate) source: Source,
    origin: Origin,
    node: Node,
}

impl NewClaim {
    /// Fails if the claim cannot get this data, or not on `node`. It changes nothing.
    pub(crate) async fn observe(
        cluster: &Cluster,
        key: ObjectKey,
        source: Source,
        node: Option<&str>,
    ) -> anyhow::Result<Self> {
        if let Some(snapshot) = source.snapshot().filter(|snapshot| snapshot.is_file) {
            return Err(PlanError::SnapshotOfFile(snapshot.short_id().to_owned()).into());
        }
        let released = match &source {
            Source::Trash(entry) => cluster.released_volume(entry).await?,
            _ => None,
        };
        let origin = Origin::of(&source, released).with_context(|| {
            format!(
                "there is no copy of claim {}",
                Title::of_key(&claim_name(&key))
            )
        })?;
        let node = cluster.choose_node(&origin.node, node).await?;
        check_node(&source, node.metadata.name.as_deref().unwrap_or_default())?;
        Ok(Self {
            key,
            source,
            origin,
            node,
        })
    }

    #[cfg(test)]
    pub(crate) fn of(key: ObjectKey, source: Source) -> Self {
        Self {
            key,
            origin: Origin::of(&source, None).expect("it is a copy"),
            source,
            node: Node::default(),
        }
    }

    pub(crate) fn steps(&self) -> impl Iterator<Item = CreateStep> + use<> {
        let forget = matches!(self.source, Source::Trash(_)).then_some(CreateStep::Forget);
        [CreateStep::Reserve, CreateStep::Fill]
            .into_iter()
            .chain(forget)
    }
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum CreateStep {
    /// Creates the claim, which stays Pending.
    Reserve,
    /// Puts the data in place, and then creates the PersistentVolume.
    Fill,
    /// Removes the record of a source that has left the trash.
    Forget,
}

impl CreateStep {
    pub(crate) fn name(self, claim: &NewClaim) -> String {
        let verb = match self {
            Self::Reserve => "reserve",
            Self::Fill => "fill",
            Self::Forget => "forget",
        };
        format!("{verb}/{}", claim.key.name)
    }
}

/// How far the steps of the last claim have come.
#[derive(Default)]
enum Stage {
    #[default]
    Nowhere,
    Reserved(Box<NewVolume>),
    Filled,
}

/// Carries out the steps of one claim after another.
pub(crate) struct Creator<'a> {
    admin: &'a Admin,
    copies: &'a Copies,
    /// It has the titles of the volumes.
    app: Option<&'a AppContents>,
    stage: Stage,
}

impl<'a> Creator<'a> {
    pub(crate) fn new(admin: &'a Admin, copies: &'a Copies, app: Option<&'a AppContents>) -> Self {
        Self {
            admin,
            copies,
            app,
            stage: Stage::Nowhere,
        }
    }

    /// Returns the volume that the step has filled. After a failure, the claim's later steps do nothing.
    pub(crate) async fn run(
        &mut self,
        step: CreateStep,
        claim: &NewClaim,
    ) -> anyhow::Result<Option<RestoredVolume>> {
        let Admin {
            cluster,
            tasks,
            dialog,
            ..
        } = self.admin;
        let NewClaim {
            key,
            source,
            origin,
            ..
        } = claim;
        match (step, std::mem::take(&mut self.stage)) {
            (CreateStep::Reserve, _) => {
                dialog.note(&format!("restoring {}", dialog.describe(source, self.app)));
                let reserved =
                    reserve_claim(cluster, dialog, self.copies, source, origin, key).await?;
                let spec = reserved.spec.clone().unwrap_or_default();
                let class_name = spec.storage_class_name.unwrap_or_default();
                self.stage = Stage::Reserved(Box::new(NewVolume {
                    destination: Destination {
                        volume: spec.volume_name.unwrap_or_default(),
                        namespace: key.namespace.clone(),
                        claim: key.name.clone(),
                        keeps_path: false,
                    },
                    class: class(&cluster.client, &class_name, origin).await?,
                    claim: reserved,
                    node: claim.node.clone(),
                }));
            }
            (CreateStep::Fill, Stage::Reserved(new)) => {
                let filled = fill(self.admin, &new, source, origin, key, self.app).await;
                let placed = filled.with_context(|| {
                    format!(
                        "claim {} stays Pending until this command is run again",
                        Title::of_key(&claim_name(key))
                    )
                })?;
                self.stage = Stage::Filled;
                return Ok(Some(placed));
            }
            (CreateStep::Forget, Stage::Filled) => {
                forget_source(cluster, tasks, dialog, source).await
            }
            (CreateStep::Fill | CreateStep::Forget, _) => {}
        }
        Ok(None)
    }
}

/// The claim comes first and names its volume, so that no empty one is provisioned for it meanwhile.
async fn reserve_claim(
    cluster: &Cluster,
    dialog: &Dialog,
    copies: &Copies,
    source: &Source,
    origin: &Origin,
    key: &ObjectKey,
) -> anyhow::Result<PersistentVolumeClaim> {
    let volume = format!("pvc-{}", random_id());
    let Some(claim) = cluster.claim(key).await? else {
        ensure_namespace(&cluster.client, dialog, &key.namespace).await?;
        let template = template(cluster, dialog, copies, source, key).await;
        let claim = origin.new_claim(key, template, &volume)?;
        return Ok(cluster.client.create(&claim).await?);
    };
    let named = claim
        .spec
        .as_ref()
        .and_then(|spec| spec.volume_name.as_ref());
    if named.is_some_and(|name| !name.is_empty()) {
        return Ok(claim);
    }
    // The field cannot be changed once it is set, so this fails if the claim was bound meanwhile.
    let patch = Patch::Merge(json!({
        "metadata": {"annotations": {keys::RESTORED_FROM: origin.claim}},
        "spec": {"volumeName": volume},
    }));
    Ok(cluster
        .client
        .patch(key.namespace(), &key.name, &patch)
        .await?)
}

/// A copy under another name gets no labels, or the original's release would take it for its own.
async fn template(
    cluster: &Cluster,
    dialog: &Dialog,
    copies: &Copies,
    source: &Source,
    key: &ObjectKey,
) -> ClaimTemplate {
    let snapshot = match source {
        Source::Snapshot(snapshot, _) if snapshot.host == claim_name(key) => Some(snapshot),
        Source::Trash(entry) if entry.claim == claim_name(key) => match &entry.template {
            Some(template) => return template.clone(),
            None => copies
                .snapshots
                .iter()
                .rfind(|one| one.volume == entry.volume && one.is_complete()),
        },
        _ => return ClaimTemplate::default(),
    };
    let read = async {
        let snapshot = snapshot.context("the trash does not record them")?.clone();
        let restic = cluster.restic().await?;
        blocking(move || receipt::claim_of(&restic, &snapshot)).await
    };
    read.await.unwrap_or_else(|error| {
        dialog.note(&format!(
            "warning: the claim comes back without its labels and annotations: {error:#}"
        ));
        ClaimTemplate::default()
    })
}

async fn ensure_namespace(client: &Client, dialog: &Dialog, name: &str) -> anyhow::Result<()> {
    if client.get_opt::<Namespace>(None, name).await?.is_none() {
        let mut namespace = Namespace::default();
        namespace.metadata.name = Some(name.to_owned());
        client.create(&namespace).await?;
        dialog.note(&format!(
            "note: created the namespace {name}; `{}` brings back its other objects",
            command!("sampan restore --namespace {}", name)
        ));
    }
    Ok(())
}

/// The data is retained if its class is gone, or if it was retained before.
async fn class(client: &Client, name: &str, origin: &Origin) -> anyhow::Result<StorageClass> {
    let mut found = None;
    if !name.is_empty() {
        found = client.get_opt::<StorageClass>(None, name).await?;
    }
    let is_retained = origin.is_retained || found.is_none();
    let mut class = found.unwrap_or_default();
    class.metadata.name = Some(name.to_owned());
    if is_retained {
        class.reclaim_policy = Some(foreign::RETAIN.to_owned());
    }
    Ok(class)
}

async fn fill(
    admin: &Admin,
    new: &NewVolume,
    source: &Source,
    origin: &Origin,
    key: &ObjectKey,
    app: Option<&AppContents>,
) -> anyhow::Result<RestoredVolume> {
    let Admin {
        cluster,
        tasks,
        dialog,
        ..
    } = admin;
    if source.replicated().is_some()
        || (new.class.provisioner == keys::REPLICATED_PROVISIONER && source.snapshot().is_some())
    {
        let mut persistent = PersistentVolume::from_tree(&new.manifest(""))?;
        let mut spec = spec_for(&Volume::of(&persistent).context("the claim has no name")?);
        let recorded = replicated::parse_size(&origin.capacity).unwrap_or(0);
        spec.bytes = spec.bytes.max(recorded);
        if let Some((volume, placed)) =
            fill_replicated(&cluster.client, tasks, dialog, spec, key, source, app).await?
        {
            replicated::refer(&mut persistent, &volume);
            cluster.client.create(&persistent).await?;
            return Ok(placed);
        }
    }

    let node = new.node.metadata.name.as_deref().unwrap_or_default();
    let damage = tasks.fetch(node, &new.destination, source).await?;
    // Whatever was fetched is all of the new volume.
    let whole = source.snapshot().cloned().map(Source::whole);
    let placed = install(
        &cluster.client,
        tasks,
        dialog,
        node,
        &new.destination,
        whole.as_ref().unwrap_or(source),
        app,
    )
    .await?;
    let target = target_of::<PersistentVolume>(None, None);
    cluster
        .client
        .create_raw(&target, new.manifest(&placed.path))
        .await?;
    Ok(RestoredVolume {
        damage,
        source: dialog.describe(source, app),
        ..placed
    })
}
