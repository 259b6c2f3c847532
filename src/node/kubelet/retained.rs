//! Retains the files and the log of a Compose service's container across its runs and its Pods, as Docker does.
//!
//! Each container has a directory in the [`store`], which one Pod holds at a time ([`choice`]). The snapshot of each run
//! links to it ([`layer`]), so the files never move, and nothing that the runtime removes can take them along.
//! [`collect`] deletes them after `down` or a recreation. See `docs/decisions/0446-retained-containers.md`.

mod choice;
pub(crate) mod collect;
mod layer;
pub(crate) mod log;
pub mod sqlite;
pub(crate) mod store;

use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use k8s_openapi::api::core::v1::{Container, Pod, Service};
use k8s_openapi::apimachinery::pkg::apis::meta::v1::OwnerReference;
use sampan_client::Lister;
use sampan_cri::runtime::v1::{ImageSpec, ImageStatusRequest};
use sampan_types::keys;
use sampan_util::{disk, task};
use tokio::sync::{Mutex, OwnedMutexGuard};
use tokio::time::Instant;

use crate::config::container::log_path;
use crate::context::Context;
use crate::docker::image_root::{ImageRoot, with_mounted};
use crate::manager::PodViews;
use crate::pod::{self, ContainerKind};
use crate::runtime::info;
use crate::settings::CONTAINERD;
use crate::start::StartSequence;
use crate::state::ContainerRun;
use crate::volumes::MountedVolumes;
use choice::{Choice, Occupancy};
use layer::WritableLayer;
use sqlite::{ContainerMounts, MountedFile};
use store::{Holder, Record, RetainedContainer, Store};

/// On a service's headless Service, followed by a container's name. A new value recreates that container.
pub const RECREATED_PREFIX: &str = "recreated.compose.sampan.io/";
/// On a service's headless Service: its replicas, also while it is stopped. The containers of further ones are deleted.
pub const REPLICAS: &str = "compose.sampan.io/replicas";
/// The kubelet's route for the log of a container's earlier runs.
pub const LOG_PATH: &str = "/composeLogs";

/// A rollout may create the new Pod a moment before it deletes the old one.
const ROLLOUT_OVERLAP: Duration = Duration::from_secs(10);
/// A Pod that has no worker yet gives no signal when it ends.
const RECHECK_INTERVAL: Duration = Duration::from_millis(200);

#[derive(Debug, thiserror::Error)]
pub(crate) enum Error {
    #[error("cannot {action} {}: {cause}", path.display())]
    File {
        action: &'static str,
        path: PathBuf,
        cause: io::Error,
    },
    #[error(transparent)]
    Disk(#[from] disk::Error),
    #[error("cannot read the Service that identifies the container: {0}")]
    Api(#[from] sampan_client::Error),
    #[error("cannot find the container's writable layer: {0}")]
    Runtime(#[from] sampan_cri::Error),
    #[error(transparent)]
    Image(#[from] crate::docker::Error),
    #[error("the pod is being stopped")]
    Stopping,
}

impl Error {
    fn file(action: &'static str, path: &Path) -> impl FnOnce(io::Error) -> Self + use<> {
        let path = path.to_owned();
        move |cause| Self::File {
            action,
            path,
            cause,
        }
    }
}

/// A node's retained containers, and what tells who uses them.
pub struct RetainedContainers {
    store: Store,
    /// Held for each change of a record. The files belong to the holder, and need no lock.
    lock: Arc<Mutex<()>>,
    pods: Lister<Pod>,
    views: Arc<PodViews>,
}

impl RetainedContainers {
    /// `pods` has the Pods of this node.
    pub(crate) fn new(agent_dir: &Path, pods: Lister<Pod>, views: Arc<PodViews>) -> Self {
        Self {
            store: Store::new(agent_dir),
            lock: Arc::default(),
            pods,
            views,
        }
    }

    async fn lock(&self) -> OwnedMutexGuard<()> {
        Arc::clone(&self.lock).lock_owned().await
    }

    async fn list(&self) -> Result<Vec<RetainedContainer>, Error> {
        let store = self.store.clone();
        blocking(move || Ok(store.list()?)).await
    }

    /// Runs blocking work under the lock, which lasts even if the caller is cancelled.
    async fn change<T: Send + 'static>(
        &self,
        work: impl FnOnce(&Store) -> Result<T, Error> + Send + 'static,
    ) -> Result<T, Error> {
        let (guard, store) = (self.lock().await, self.store.clone());
        blocking(move || {
            let _guard = guard;
            work(&store)
        })
        .await
    }

    fn holder(&self, record: &Record) -> Option<Arc<Pod>> {
        let found = self.pods.get(Some(&record.namespace), &record.holder.name);
        found.filter(|holder| pod::uid(holder) == record.holder.uid)
    }
}

async fn blocking<T: Send + 'static>(
    work: impl FnOnce() -> Result<T, Error> + Send + 'static,
) -> Result<T, Error> {
    let done = task::spawn_blocking(work).await;
    done.unwrap_or(Err(Error::Stopping))
}

fn label<'a>(pod: &'a Pod, key: &str) -> Option<&'a str> {
    Some(pod.metadata.labels.as_ref()?.get(key)?)
}

fn controller(pod: &Pod) -> Option<&OwnerReference> {
    let mut owners = pod.metadata.owner_references.iter().flatten();
    owners.find(|owner| owner.controller == Some(true))
}

/// The name of a Compose Pod's workload and headless Service. It goes by labels, so a deployed project needs no new Pods.
fn service_of(pod: &Pod) -> Option<&str> {
    label(pod, keys::COMPOSE_PROJECT).filter(|_| !pod::is_static(pod))?;
    label(pod, keys::COMPOSE_SERVICE)
}

/// Changes when Docker would remove the container: `down` deletes the Service, and `up` marks a recreation on it.
fn incarnation(service: &Service, container: &str) -> String {
    let annotations = service.metadata.annotations.as_ref();
    let mark = annotations.and_then(|all| all.get(&format!("{RECREATED_PREFIX}{container}")));
    let uid = service.metadata.uid.as_deref().unwrap_or_default();
    format!("{uid}/{}", mark.map_or("", String::as_str))
}

fn occupancy(context: &Context, record: &Record) -> Occupancy {
    let uid = &record.holder.uid;
    let view = context.retained.views.get(uid);
    let is_released = match &view {
        Some(view) => view.is_released,
        // Its directory is there until a worker has cleaned up.
        None => matches!(disk::exists(&context.dirs.pods.join(uid)), Ok(false)),
    };
    let holder = context.retained.holder(record);
    let phase = view.as_ref().and_then(|view| view.status.phase.as_deref());
    Occupancy::of(holder.as_deref(), phase, is_released)
}

/// A container of a Pod, about to run or running.
struct Claimant<'a> {
    context: &'a Context,
    pod: &'a Arc<Pod>,
    container: &'a Container,
    volumes: &'a MountedVolumes,
}

impl Claimant<'_> {
    /// Makes the Pod the holder of its retained container, once the previous holder has stopped.
    async fn claim(&self, image: &str) -> Result<RetainedContainer, Error> {
        let retained = &self.context.retained;
        let wanted = self.describe(image).await?;
        let began = Instant::now();
        let mut has_reported = false;
        loop {
            let guard = retained.lock().await;
            let all = retained.list().await?;
            let may_overlap = began.elapsed() < ROLLOUT_OVERLAP;
            let records = Vec::from_iter(all.iter().map(|found| &found.record));
            let previous = match choice::choose(&wanted, &records, |record| {
                self.occupancy(record, may_overlap)
            }) {
                Choice::Take(index) => Some(all[index].clone()),
                Choice::Create => None,
                Choice::WaitFor(holder) => {
                    drop(guard);
                    if !may_overlap && !std::mem::replace(&mut has_reported, true) {
                        let message =
                            format!("Waiting for Pod {} to hand over its files", holder.name);
                        let recorder = &self.context.recorder;
                        recorder.normal(&**self.pod, "WaitingForFiles", message);
                    }
                    tokio::time::sleep(RECHECK_INTERVAL).await;
                    continue;
                }
            };

            let store = retained.store.clone();
            return blocking(move || {
                let _guard = guard;
                take_over(&store, previous, wanted)
            })
            .await;
        }
    }

    fn occupancy(&self, record: &Record, may_overlap: bool) -> Occupancy {
        let owner = |pod: &Pod| controller(pod).map(|owner| owner.uid.clone());
        let is_replaced = || {
            let holder = self.context.retained.holder(record);
            Some(record.service.as_str()) == service_of(self.pod)
                && holder.is_some_and(|holder| owner(&holder) != owner(self.pod))
        };
        match occupancy(self.context, record) {
            Occupancy::InUse if may_overlap && is_replaced() => Occupancy::Ending,
            other => other,
        }
    }

    /// The record that the container would get as a new one.
    async fn describe(&self, image: &str) -> Result<Record, Error> {
        let (context, pod) = (self.context, self.pod);
        let images = &context.image_volumes.images;
        let request = ImageStatusRequest {
            image: Some(ImageSpec {
                image: image.to_owned(),
                ..ImageSpec::default()
            }),
            verbose: false,
        };
        let status = images.image_status(request).await?.image;
        let is_numbered = controller(pod).is_some_and(|owner| owner.kind == "StatefulSet");
        let ordinal = pod::name(pod).rsplit('-').next().filter(|_| is_numbered);

        let mounts = ContainerMounts::of(pod, self.container, self.volumes);
        let files = blocking(move || Ok(mounts.files(Path::to_owned))).await?;
        Ok(Record {
            format: store::FORMAT,
            namespace: pod::namespace(pod).to_owned(),
            service: service_of(pod).unwrap_or_default().to_owned(),
            container: self.container.name.clone(),
            ordinal: ordinal.and_then(|ordinal| ordinal.parse().ok()),
            incarnation: self.incarnation().await?,
            image: status.map_or_else(|| image.to_owned(), |status| status.id),
            snapshotter: info::snapshotter(images).await?,
            holder: Holder {
                name: pod::name(pod).to_owned(),
                uid: pod::uid(pod).to_owned(),
            },
            log: None,
            files,
        })
    }

    async fn incarnation(&self) -> Result<Option<String>, Error> {
        let (pod, name) = (self.pod, &self.container.name);
        // A restart needs no API server.
        let mut all = self.context.retained.list().await?.into_iter();
        if let Some(held) = all.find(|found| found.record.is_held(pod::uid(pod), name)) {
            return Ok(held.record.incarnation);
        }
        let is_one_off = label(pod, keys::COMPOSE_ONE_OFF).is_some();
        let Some(service) = service_of(pod).filter(|_| !is_one_off) else {
            return Ok(None);
        };
        // The cache may not yet have what `up` wrote just before this Pod.
        let client = &self.context.client;
        let service = client.get_opt(Some(pod::namespace(pod)), service).await?;
        Ok(service.map(|service| incarnation(&service, name)))
    }

    /// Takes in the files of a run that an earlier release has started, even while it runs.
    async fn adopt(&self, run: &ContainerRun) -> Result<(), Error> {
        if run.started_at.is_none() {
            return Ok(());
        }
        let Some(layer) = writable_layer(self.context, &run.id).await? else {
            return Ok(());
        };
        let probed = layer.clone();
        if blocking(move || probed.is_linked()).await? {
            return Ok(());
        }

        let claimed = self.claim(&run.image_ref).await?;
        let log = self.log_of(run.restart_count);
        let limit = self.context.settings.log_max_bytes;
        let adopted = self.context.retained.change(move |store| {
            layer.adopt(&claimed.directory)?;
            log::begin_run(&mut store.reload(&claimed)?, log, limit)
        });
        adopted.await
    }

    fn log_of(&self, restart_count: u32) -> PathBuf {
        let logs = self.context.dirs.of(self.pod).logs;
        logs.join(log_path(&self.container.name, restart_count))
    }
}

/// Gives `previous` to the holder in `wanted`, or a new container if there is none for this image. Blocking.
fn take_over(
    store: &Store,
    previous: Option<RetainedContainer>,
    wanted: Record,
) -> Result<RetainedContainer, Error> {
    let Some(mut previous) = previous else {
        return Ok(store.create(wanted)?);
    };
    let record = &previous.record;
    if record.image != wanted.image || record.snapshotter != wanted.snapshotter {
        sqlite::move_logs_out(&previous, &store.list()?)?;
        previous.forget()?;
        return Ok(store.create(wanted)?);
    }
    if record.holder != wanted.holder {
        previous.record.holder = wanted.holder;
        previous.record.files = wanted.files;
        previous.save()?;
    }
    Ok(previous)
}

/// `None` if the run's snapshot is gone, or of a kind that has no plain directory.
async fn writable_layer(context: &Context, id: &str) -> Result<Option<WritableLayer>, Error> {
    let runtime = &context.image_volumes;
    let snapshotter = info::snapshotter(&runtime.images).await?;
    let mounts = runtime.containerd.view(&snapshotter, id).await?;
    Ok(mounts.and_then(|mounts| WritableLayer::of(&mounts)))
}

fn warn_unsupported(start: &StartSequence) {
    let message = "The files outside volumes are lost at each restart: retaining them needs containerd with the snapshotter \
        overlayfs or native";
    let recorder = &start.context.recorder;
    recorder.warning(&*start.pod, "FilesNotRetained", message);
}

/// Finds the retained container for the next run. `None` unless the container is one of a Compose service.
pub(crate) async fn claim(
    start: &StartSequence,
    container: &Container,
    image: &str,
    restart_count: u32,
) -> Result<Option<NextRun>, Error> {
    let kind = pod::find_container(&start.pod, &container.name).map(|(kind, _)| kind);
    if service_of(&start.pod).is_none() || kind == Some(ContainerKind::Ephemeral) {
        return Ok(None);
    }
    if start.context.settings.runtime_name != CONTAINERD {
        warn_unsupported(start);
        return Ok(None);
    }

    let claimant = Claimant {
        context: &start.context,
        pod: &start.pod,
        container,
        volumes: &start.volumes,
    };
    if let Some(previous) = start.runtime.latest(&container.name) {
        claimant.adopt(previous).await?;
    }
    Ok(Some(NextRun {
        retained: claimant.claim(image).await?,
        log: claimant.log_of(restart_count),
    }))
}

/// A retained container that a Pod has claimed for a run.
pub(crate) struct NextRun {
    retained: RetainedContainer,
    log: PathBuf,
}

impl NextRun {
    /// Gives the files to the run `id`, which is created and has not started.
    pub(crate) async fn attach(
        &self,
        start: &StartSequence,
        container: &Container,
        id: &str,
    ) -> Result<(), Error> {
        let context = &start.context;
        let Some(layer) = writable_layer(context, id).await? else {
            warn_unsupported(start);
            return Ok(());
        };
        let directory = self.retained.directory.clone();
        let linked = start.disk.run(move || layer.link(&directory)).await;
        linked.ok_or(Error::Stopping)??;
        let files = self.locate_files(start, container).await?;

        // The record says where the SQLite logs are before they go there.
        let (claimed, log) = (self.retained.clone(), self.log.clone());
        let limit = context.settings.log_max_bytes;
        let recorded = context.retained.change(move |store| {
            let mut current = store.reload(&claimed)?;
            current.record.files = files;
            log::begin_run(&mut current, log, limit)?;
            Ok(current)
        });
        let current = recorded.await?;
        let moved = start.disk.run(move || sqlite::move_logs_in(&current));
        moved.await.ok_or(Error::Stopping)?
    }

    /// The image is mounted only for a container that has single files.
    async fn locate_files(
        &self,
        start: &StartSequence,
        container: &Container,
    ) -> Result<Vec<MountedFile>, Error> {
        if self.retained.record.files.is_empty() {
            return Ok(Vec::new());
        }
        let mounts = ContainerMounts::of(&start.pod, container, &start.volumes);
        let retained = self.retained.clone();
        let image = &self.retained.record.image;
        let locate = move |image: &ImageRoot| Ok(mounts.locate(image, &retained));
        with_mounted(start, &container.name, image, locate).await?
    }
}

/// Puts the SQLite logs of a Pod whose containers have ended beside their databases.
pub(crate) async fn release(context: &Context, uid: &str) -> Result<(), Error> {
    let (all, uid) = (context.retained.list().await?, uid.to_owned());
    blocking(move || {
        let mut held = all.iter().filter(|found| found.record.holder.uid == uid);
        held.try_for_each(|found| sqlite::move_logs_out(found, &all))
    })
    .await
}

/// Saves the logs of the runs below `path`, which have ended and are about to be deleted.
pub(crate) async fn save_logs(context: &Context, path: PathBuf) {
    let limit = context.settings.log_max_bytes;
    let saved = context.retained.change(move |store| {
        for mut found in store.list()? {
            let log = found.record.log.as_ref();
            if log.is_some_and(|log| log.starts_with(&path)) {
                log::end_run(&mut found, limit);
                found.save()?;
            }
        }
        Ok(())
    });
    if let Err(error) = saved.await {
        tracing::warn!(%error, "failed to retain a container's log");
    }
}

/// The directories of files that a Pod holds, by container. Blocking.
pub(crate) fn layers_of(agent_dir: &Path, pod: &Pod) -> Vec<(String, PathBuf)> {
    let all = service_of(pod).and_then(|_| Store::new(agent_dir).list().ok());
    let all = all.into_iter().flatten();
    all.filter(|found| found.record.holder.uid == pod::uid(pod))
        .map(|found| (found.record.container.clone(), found.files()))
        .collect()
}
