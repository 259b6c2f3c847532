//! The per-node provisioner: creates and deletes the directories of volumes.

use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use k8s_openapi::api::core::v1::{ConfigMap, PersistentVolume, PersistentVolumeClaim};
use k8s_openapi::api::storage::v1::StorageClass;
use sampan_client::nodes::{OwnNode, annotation};
use sampan_client::warnings::Warnings;
use sampan_client::{Client, Error, Lister, ObjectKey, Reconcile, Reconciler, Recorder};
use sampan_types::keys;
use sampan_util::Shutdown;
use tokio::sync::Notify;

use super::claim::ClaimTemplate;
use super::inventory::{self, KnownVolume, Survey};
use super::k3s::{self, K3sConfig};
use super::observer::{Observer, node_of};
use super::roots::Roots;
use super::trash::{self, Trash, TrashedVolume};
use super::{CONFIG, CONFIG_KEY, Report, SYSTEM_NAMESPACE, UnprovisionedClaim, directory};

const DISK_RETRY: Duration = Duration::from_secs(30);

/// Whether the disk of a path is too full to keep deleted data.
pub type IsDiskTight = Arc<dyn Fn(&Path) -> bool + Send + Sync>;

#[derive(Clone)]
pub struct Settings {
    pub node_name: String,
    /// Acts as the node.
    pub node_client: Client,
    /// This node's own option, which comes before the cluster's.
    pub path: Option<PathBuf>,
    pub default_path: PathBuf,
    pub agent_dir: PathBuf,
    pub trash: Trash,
    pub is_disk_tight: IsDiskTight,
}

pub async fn run(client: Client, settings: Settings, stop: Shutdown) {
    let api = Reconciler::new(client.clone(), stop);
    let as_node = api.with_client(settings.node_client.clone());
    let inventory = inventory::publish(
        OwnNode::new(&settings.node_name, as_node.clone()),
        settings.trash.clone(),
    );
    let mut provisioner = Provisioner {
        node: OwnNode::new(&settings.node_name, as_node),
        observer: None,
        roots: None,
        used_roots: BTreeSet::new(),
        warnings: Warnings::new(Recorder::new(client, "local-storage", &settings.node_name)),
        claims: BTreeMap::new(),
        trashed: Arc::default(),
        settings: settings.clone(),
    };
    let expiry = trash::expiry::run(
        settings.trash,
        settings.is_disk_tight,
        provisioner.warnings.recorder.clone(),
        Arc::clone(&provisioner.trashed),
    );
    tokio::select! {
        () = api.run("local-storage", &mut provisioner) => {}
        () = expiry => {}
        () = inventory => {}
    }
}

struct Provisioner {
    node: OwnNode,
    warnings: Warnings,
    settings: Settings,
    /// The claims of this node's volumes as last seen, by volume: a claim is gone by the time that its volume is reclaimed.
    claims: BTreeMap<String, Arc<PersistentVolumeClaim>>,
    trashed: Arc<Notify>,
    /// `None` until the first reconcile.
    observer: Option<Observer>,
    /// `None` until they have been read.
    roots: Option<Roots>,
    /// The directories in which this node's volumes have been seen.
    used_roots: BTreeSet<PathBuf>,
}

impl Reconcile for Provisioner {
    async fn reconcile(&mut self, api: &Reconciler) -> Result<(), Error> {
        let mut observer = match self.observer.take() {
            Some(observer) => observer,
            None => Observer::new(api, |_| true).await,
        };
        for volume in observer.update(api).await {
            self.remember(volume, &observer);
        }
        let result = self.provide(api, &observer).await;
        self.observer = Some(observer);
        result
    }
}

impl Provisioner {
    /// Creates, puts back and reclaims directories, and reports that on the Node.
    async fn provide(&mut self, api: &Reconciler, observer: &Observer) -> Result<(), Error> {
        let pending = observer.pending(api).await;
        let Some(node) = self.node.get().await else {
            return Ok(());
        };
        let (mut before, mut report) = (Report::of(&node), Report::default());
        let name = self.node.name.clone();
        let surveyed = self.survey(api, &pending, observer.volumes()).await;

        for pending in pending.iter().filter(|pending| pending.node() == Ok(&name)) {
            let volume = pending.volume_name();
            if let Some(created) = before.created.remove_entry(&volume) {
                report.created.extend([created]);
                continue;
            }
            match self.create(pending, &api.client).await? {
                Ok(path) => report.created.extend([(volume, path)]),
                Err(message) => {
                    self.warnings
                        .raise(&*pending.claim, "ProvisioningFailed", message);
                    api.again_after(DISK_RETRY);
                }
            }
        }

        for volume in self.bound_in_trash(observer).await {
            self.put_back(api, &volume).await;
        }
        let reclaimed = observer.reclaimed();
        for volume in reclaimed.iter().filter(|volume| node_of(volume) == name) {
            match self
                .reclaim(api, volume, &K3sConfig::get(&api.client).await?)
                .await
            {
                Ok(()) => report.deleted.extend(volume.metadata.name.clone()),
                Err(error) => {
                    let message =
                        format!("cannot delete the volume's directory on node {name}: {error}");
                    self.warnings
                        .raise(&**volume, "VolumeFailedDelete", message);
                    api.again_after(DISK_RETRY);
                }
            }
        }

        self.warnings.finish(api);
        let text = serde_json::to_string(&report)
            .ok()
            .filter(|_| report != Report::default());
        self.node
            .annotate(keys::LOCAL_VOLUMES, text.as_deref())
            .await?;
        surveyed
    }

    /// Tells the inventory what the cluster expects on this node. Each task of `sampan volume` changes the Node, and so leads here.
    async fn survey(
        &mut self,
        api: &Reconciler,
        pending: &[UnprovisionedClaim],
        volumes: &Lister<PersistentVolume>,
    ) -> Result<(), Error> {
        let roots = match &mut self.roots {
            Some(roots) => roots,
            empty => empty.insert(Roots::load(&api.client, &self.settings).await?),
        };
        roots.record(self.used_roots.iter().cloned());

        let survey = Survey {
            node: self.node.name.clone(),
            roots: roots.all.clone(),
            default_root: roots.default.clone(),
            volumes: Vec::new(),
            pending: pending
                .iter()
                .map(UnprovisionedClaim::volume_name)
                .collect(),
        };
        inventory::submit(survey, volumes.clone());
        Ok(())
    }

    /// Notes the claim and the root of a volume that has changed, or forgets the claim if the volume is not this node's.
    fn remember(&mut self, name: String, observer: &Observer) {
        let volume = observer.volume(&name);
        let Some(volume) = volume.filter(|volume| node_of(volume) == self.node.name) else {
            self.claims.remove(&name);
            return;
        };

        let path = KnownVolume::of(&volume).path;
        if directory::belongs_to(&path, &name) {
            self.used_roots.extend(path.parent().map(Path::to_owned));
        }

        let spec = volume.spec.as_ref();
        let Some(bound) = spec.and_then(|spec| spec.claim_ref.as_ref()) else {
            self.claims.remove(&name);
            return;
        };
        let claim_name = bound.name.as_deref().unwrap_or_default();
        let claim = observer
            .claims()
            .get(bound.namespace.as_deref(), claim_name);
        if let Some(claim) = claim.filter(|claim| claim.metadata.uid == bound.uid) {
            self.claims.insert(name, claim);
        }
    }

    /// This node's bound volumes that have a record in the trash; all of them if that is not known.
    async fn bound_in_trash(&self, observer: &Observer) -> Vec<Arc<PersistentVolume>> {
        let Some(own) = observer.by_node.get(&self.node.name) else {
            return Vec::new();
        };
        let trash = self.settings.trash.clone();
        let names = match tokio::task::spawn_blocking(move || trash.names()).await {
            Ok(Ok(names)) => names,
            _ => own.clone(),
        };
        let names = names.intersection(own);
        let volumes = names.filter_map(|name| observer.volume(name));
        volumes.filter(|volume| is_bound(volume)).collect()
    }

    async fn put_back(&mut self, api: &Reconciler, volume: &PersistentVolume) {
        let trash = self.settings.trash.clone();
        let name = volume.metadata.name.clone().unwrap_or_default();
        if let Ok(Err(error)) = tokio::task::spawn_blocking(move || trash.put_back(&name)).await {
            let message = format!("cannot take the volume out of the trash: {error}");
            self.warnings.raise(volume, "ProvisioningFailed", message);
            api.again_after(DISK_RETRY);
        }
    }

    async fn reclaim(
        &self,
        api: &Reconciler,
        volume: &PersistentVolume,
        config: &K3sConfig,
    ) -> io::Result<()> {
        let path = deletable_path(volume, config)?;
        crate::deadline::check(path).await?;
        let (name, spec) = (
            volume.metadata.name.clone().unwrap_or_default(),
            volume.spec.clone().unwrap_or_default(),
        );
        let (claim, storage_class) = (
            self.claims.get(&name),
            spec.storage_class_name.unwrap_or_default(),
        );
        let class = api
            .follow::<StorageClass>(|_| true)
            .await
            .get(None, &storage_class);
        if skips_trash(volume, class.as_deref(), claim.map(Arc::as_ref)) {
            return blocking(directory::delete, path).await;
        }

        let bound = spec.claim_ref.unwrap_or_default();
        let mut entry = TrashedVolume {
            format: trash::FORMAT,
            claim: [bound.namespace, bound.name]
                .map(Option::unwrap_or_default)
                .join("/"),
            volume: name,
            node: self.node.name.clone(),
            origin: path.to_owned(),
            deleted: jiff::Timestamp::now(),
            storage_class,
            capacity: spec
                .capacity
                .unwrap_or_default()
                .remove("storage")
                .unwrap_or_default()
                .0,
            template: claim.map(|claim| ClaimTemplate::of(claim)),
            ..TrashedVolume::default()
        };
        let what = format!("the data of claim {}", entry.claim);
        let (settings, recorder) = (self.settings.clone(), &self.warnings.recorder);
        let put = move || {
            entry.position = crate::position::read(&entry.origin, None);
            (
                settings.trash.put(&entry),
                (settings.is_disk_tight)(&entry.origin),
            )
        };
        match tokio::task::spawn_blocking(put).await? {
            (Ok(false), _) => {}
            (Ok(true), _) => {
                self.trashed.notify_one();
                recorder.normal(volume, "VolumeTrashed", format!("{what} is in the trash for up to 7 days; `sampan volume restore` brings it back"));
            }
            (Err(error), true) if error.kind() == io::ErrorKind::StorageFull => {
                blocking(directory::delete, path).await?;
                recorder.warning(
                    volume,
                    "VolumeTrashEvicted",
                    format!("removed {what} at once, because its disk is full"),
                );
            }
            (Err(error), _) => return Err(error),
        }
        Ok(())
    }

    /// The new directory, or why there is none.
    async fn create(
        &self,
        pending: &UnprovisionedClaim,
        client: &Client,
    ) -> Result<Result<PathBuf, String>, Error> {
        let (node, own) = (&self.node.name, self.settings.path.as_deref());
        let (config, volume) = (K3sConfig::get(client).await?, pending.volume_name());
        let root = match k3s::root(&config, &pending.class, node, own, &volume) {
            Ok(Some(root)) => root,
            Ok(None) => root(client, own, &self.settings.default_path).await?,
            Err(error) => return Ok(Err(error.to_string())),
        };
        let claim = ObjectKey::of(&pending.claim.metadata);
        let path = root.join(directory::name(&volume, &claim));
        Ok(match blocking(directory::create, &path).await {
            Ok(()) => Ok(path),
            Err(error) => Err(format!(
                "cannot create {} on node {node}: {error}",
                path.display()
            )),
        })
    }
}

/// The directory for new volumes: the node's `own` option, or the cluster's, or the default.
pub async fn root(client: &Client, own: Option<&Path>, default: &Path) -> Result<PathBuf, Error> {
    if let Some(path) = own {
        return Ok(path.to_owned());
    }
    let config: Option<ConfigMap> = client.get_opt(Some(SYSTEM_NAMESPACE), CONFIG).await?;
    let published = config.and_then(|config| config.data?.remove(CONFIG_KEY));
    let published = published
        .map(PathBuf::from)
        .filter(|path| path.is_absolute());
    Ok(published.unwrap_or_else(|| default.to_owned()))
}

fn is_bound(volume: &PersistentVolume) -> bool {
    let phase = volume
        .status
        .as_ref()
        .and_then(|status| status.phase.as_deref());
    phase == Some("Bound")
}

/// Without an annotation, only a Pod's ephemeral volume does.
pub fn skips_trash(
    volume: &PersistentVolume,
    class: Option<&StorageClass>,
    claim: Option<&PersistentVolumeClaim>,
) -> bool {
    let setting = annotation(&volume.metadata, keys::TRASH)
        .or_else(|| annotation(&class?.metadata, keys::TRASH));
    let mut owners = claim
        .into_iter()
        .flat_map(|claim| claim.metadata.owner_references.iter().flatten());
    match setting {
        Some(text) => {
            ["false", "no", "off", "0"].contains(&text.trim().to_ascii_lowercase().as_str())
        }
        // A StatefulSet that scales down hands its claim to the Pod too, but such a claim's name ends with the Pod's.
        None => owners.any(|owner| {
            let name = claim.and_then(|claim| claim.metadata.name.as_deref());
            owner.kind == "Pod" && name.is_some_and(|name| name.starts_with(&owner.name))
        }),
    }
}

fn deletable_path<'a>(volume: &'a PersistentVolume, config: &K3sConfig) -> io::Result<&'a Path> {
    if config.has_own_teardown() {
        return Err(io::Error::other(
            "local-path-config has a teardown script, which may be meant to keep the data and is not run; remove it to have the data deleted",
        ));
    }
    let local = volume.spec.as_ref().and_then(|spec| spec.local.as_ref());
    let path = Path::new(local.map_or("", |local| &local.path));
    if !directory::belongs_to(path, volume.metadata.name.as_deref().unwrap_or_default()) {
        return Err(io::Error::other(format!(
            "{} was not created for this volume",
            path.display()
        )));
    }
    Ok(path)
}

async fn blocking(work: fn(&Path) -> io::Result<()>, path: &Path) -> io::Result<()> {
    let own = path.to_owned();
    let work = async { tokio::task::spawn_blocking(move || work(&own)).await };
    crate::deadline::watch(&[path.to_owned()], work).await??
}
