//! What all tasks need to know of a volume: where its directory is, and whether a Pod uses it.

use std::path::{Path, PathBuf};

use anyhow::Context as _;
use k8s_openapi::api::core::v1::Pod;
use sampan_client::{ListParams, ObjectKey, pod};
use sampan_volumes::local_storage::{self, directory};
use sampan_volumes_backup_core::overlap::{self, Overlap};
use sampan_volumes_backup_core::task::Destination;
use sampan_volumes_backup_core::{Volume, uses_any};
use sampan_volumes_backup_repository::{NotSetUp, Repository, blocking};

use crate::TaskRun;
use crate::fetch::Directory;
use crate::freezer::PodCgroup;
use crate::static_volume::excludes::Excludes;
use crate::static_volume::links;

impl TaskRun<'_> {
    pub(super) async fn check_is_unused(&self, destination: &Destination) -> anyhow::Result<()> {
        match Volume::get(&self.client, &destination.volume).await? {
            Some(volume) => self.check_is_held(&volume).await,
            None => Ok(()),
        }
    }

    pub(super) async fn check_is_held(&self, volume: &Volume) -> anyhow::Result<()> {
        anyhow::ensure!(volume.hold().is_some(), "the volume is not held");
        anyhow::ensure!(!self.is_used(volume).await?, "a Pod still uses the volume");
        Ok(())
    }

    pub(super) async fn is_used(&self, volume: &Volume) -> anyhow::Result<bool> {
        let (pods, is_unseen) = self.running_pods(std::slice::from_ref(volume)).await?;
        Ok(!pods.is_empty() || is_unseen)
    }

    /// What is left out of a static volume, which has to pass `prepare` first.
    pub(super) async fn excludes(
        &self,
        volume: &Volume,
        prepare: fn(&Volume) -> anyhow::Result<()>,
    ) -> anyhow::Result<Excludes> {
        if !volume.is_static {
            return Ok(Excludes::default());
        }
        let (repository, volume, settings) = (
            Repository::load(&self.client).await?,
            volume.clone(),
            self.worker.settings.clone(),
        );
        blocking(move || {
            links::check(&volume)?;
            prepare(&volume).with_context(|| format!("cannot use {}", volume.path.display()))?;
            Excludes::of(&volume, &settings, repository.directory())
        })
        .await
    }

    /// What a restore of a static volume leaves as it is.
    pub(super) async fn spared(
        &self,
        volume: &Volume,
        prepare: fn(&Volume) -> anyhow::Result<()>,
    ) -> anyhow::Result<Excludes> {
        let mut excludes = self.excludes(volume, prepare).await?;
        let path = volume.path.clone();
        let settings = self.worker.settings.clone();
        blocking(move || {
            excludes.spare_provisioned(&path, &settings)?;
            Ok(excludes)
        })
        .await
    }

    /// Fails if the backups lie in a directory that is exchanged as a whole.
    async fn check_holds_no_backups(&self, directory: &Path) -> anyhow::Result<()> {
        // A restore from the trash needs no repository.
        let repository = match Repository::load(&self.client).await {
            Err(error) if error.is::<NotSetUp>() => None,
            loaded => Some(loaded?),
        };
        let mut own = vec![self.worker.settings.backup_dir()];
        own.extend(repository.and_then(|repository| Some(repository.directory()?.to_owned())));

        let directory = directory.to_owned();
        for (path, overlap) in blocking(move || Ok(overlap::find(&directory, &own)?)).await? {
            anyhow::ensure!(
                overlap == Overlap::Above,
                "the backups in {} lie inside the volume; restore with --to-claim",
                path.display()
            );
        }
        Ok(())
    }

    pub(super) async fn directory(&self, destination: &Destination) -> anyhow::Result<Directory> {
        let (name, path) = (destination.volume.clone(), self.path_of(destination).await?);
        let Some(mut volume) = Volume::get(&self.client, &name).await?.filter(|volume| {
            volume.is_static && (volume.node == self.worker.name || destination.keeps_path)
        }) else {
            self.check_holds_no_backups(&path).await?;
            return blocking(move || Ok(Directory::new(&name, &path))).await;
        };
        self.check_is_unused(destination).await?;
        // A volume that arrives is not held to the links of its former node.
        volume.node.clone_from(&self.worker.name);
        let linked = volume.clone();
        blocking(move || links::restore(&linked)).await?;
        if let Some(key) = self.worker.key_for(&volume).await? {
            return blocking(move || {
                sampan_util::fstab::check_volume(&path)?;
                Directory::single_file(&name, &path, key)
            })
            .await;
        }
        let excludes = self
            .spared(&volume, |volume| {
                sampan_util::fstab::check_volume(&volume.path)?;
                Ok(std::fs::create_dir_all(&volume.path)?)
            })
            .await?;
        blocking(move || Directory::new(&name, &path).in_place(excludes)).await
    }

    pub(super) async fn own_volume(&self, name: &str) -> anyhow::Result<Volume> {
        let volume = Volume::get(&self.client, name).await?;
        let is_own = |volume: &Volume| {
            volume.node == self.worker.name
                && (volume.is_static
                    || volume.replicated().is_some()
                    || directory::belongs_to(&volume.path, name))
        };
        let volume = volume
            .filter(is_own)
            .with_context(|| format!("{name} is not a local-path volume of this node"))?;
        volume.replicated().map(mounted_path).transpose()?;
        sampan_volumes::deadline::check(&volume.path).await?;
        Ok(volume)
    }

    /// A static volume that is moving here, and still names its former node.
    pub(super) async fn arriving_volume(&self, name: &str) -> anyhow::Result<Volume> {
        let volume = Volume::get(&self.client, name)
            .await?
            .filter(|volume| volume.is_static);
        let volume = volume.with_context(|| format!("{name} is not a static volume"))?;
        sampan_volumes::deadline::check(&volume.path).await?;
        Ok(volume)
    }

    /// The volume's directory if it is on this node, or else the one that it would get.
    pub(super) async fn path_of(&self, destination: &Destination) -> anyhow::Result<PathBuf> {
        let name = &destination.volume;
        if destination.keeps_path {
            return Ok(self.arriving_volume(name).await?.path);
        }
        if Volume::get(&self.client, name)
            .await?
            .is_some_and(|volume| {
                volume.node == self.worker.name
                    && volume
                        .replicated()
                        .is_none_or(sampan_replication::host::is_mounted)
            })
        {
            return Ok(self.own_volume(name).await?.path);
        }
        self.new_path(destination).await
    }

    pub(super) async fn new_path(&self, destination: &Destination) -> anyhow::Result<PathBuf> {
        let Destination {
            volume: name,
            namespace,
            claim,
            ..
        } = destination;
        if sampan_volumes_replicated::is_name(name) {
            return mounted_path(name);
        }
        let root = local_storage::node::root(
            &self.client,
            self.worker.settings.local_storage_path.as_deref(),
            &self.worker.settings.storage_dir(),
        )
        .await?;
        let file_name = directory::name(name, &ObjectKey::new(namespace, claim));
        let path = root.join(&file_name);
        anyhow::ensure!(
            !file_name.contains('/') && directory::belongs_to(&path, name),
            "invalid volume name {name:?}"
        );
        Ok(path)
    }

    /// The cgroups of the Pods that use these volumes, and whether one runs without.
    pub(super) async fn running_pods(
        &self,
        volumes: &[Volume],
    ) -> anyhow::Result<(Vec<PodCgroup>, bool)> {
        let own = ListParams::fields(format!("spec.nodeName={}", self.worker.name));
        let pods: Vec<Pod> = self.worker.node_client.list(None, &own).await?;
        let (mut cgroups, mut lacks_cgroup) = (Vec::new(), false);
        for pod in pods.iter().filter(|pod| uses_any(pod, volumes)) {
            match PodCgroup::find(&self.worker.settings.agent_dir(), pod::uid(pod)) {
                Some(cgroup) => cgroups.push(cgroup),
                None => lacks_cgroup |= pod::phase(pod) == "Running",
            }
        }
        Ok((cgroups, lacks_cgroup))
    }
}

fn mounted_path(replicated: &str) -> anyhow::Result<PathBuf> {
    anyhow::ensure!(
        sampan_replication::host::is_mounted(replicated),
        "the replicated volume is not mounted here; see `kubectl get replicatedvolumes`"
    );
    Ok(sampan_replication::host::data_path(replicated))
}
