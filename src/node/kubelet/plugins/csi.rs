//! CSI on the node: wait for the attachment, stage, publish, expand, unpublish and unstage.
//! Upstream counterpart: `volume/csi`.
//!
//! Driver calls are idempotent, so any step not recorded as done is repeated. Calls are serialized
//! per volume and concurrent across volumes.

mod api;
mod lock;
mod record;
pub mod registration;
mod teardown;
mod tokens;
mod unstage;
pub mod volume;

use super::{KeyedLocks, Message, PluginClient};
use crate::dirs::{Dirs, PodDirs};
use crate::pod;
use crate::volumes::token::Tokens;
use crate::volumes::{self, VolumeSetup, mount, resolve};
use api::capability;
use k8s_openapi::api::core::v1::{Node, PersistentVolumeClaim, Pod, Secret, SecretReference};
use k8s_openapi::api::storage::v1::{CSIDriver, CSIDriverSpec, VolumeAttachment};
use lock::VolumeLock;
pub(crate) use record::PLUGIN;
use record::{MountStep, VolumeRecord};
use sampan_client::{Client, Patch, Recorder};
use sampan_reasons::kubelet::{MOUNT_FAILED, TOKEN_FAILED};
use sampan_util::disk;
use serde_json::json;
use std::collections::{BTreeMap, BTreeSet};
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use parking_lot::{Mutex, MutexGuard};
use tokio::sync::{Notify, watch};
use tokio::time::{Instant, sleep, timeout};
use volume::{CsiVolume, RESIZE_PENDING, sha256};

const CALL_TIMEOUT: Duration = Duration::from_secs(120);
/// How long one attempt waits for the driver to register, or for the attachment, before it fails
/// with an event.
const WAIT: Duration = Duration::from_secs(15);
/// A node may not watch VolumeAttachments.
const ATTACH_POLL: Duration = Duration::from_millis(500);

type Attributes = BTreeMap<String, String>;

pub struct CsiManager {
    dirs: Dirs,
    /// `dirs.root` as drivers see it.
    public_root: PathBuf,
    node_name: String,
    client: Client,
    recorder: Recorder,
    /// Triggers an immediate update of `volumesInUse`.
    nudge: Arc<Notify>,
    drivers: watch::Sender<BTreeMap<String, PluginClient>>,
    records: Mutex<BTreeMap<PathBuf, VolumeRecord>>,
    /// Tells that a volume waits to be unstaged.
    released: Notify,
    locks: KeyedLocks,
}

impl CsiManager {
    pub fn new(
        dirs: &Dirs,
        public_root: PathBuf,
        node_name: &str,
        client: Client,
        recorder: Recorder,
        nudge: Arc<Notify>,
    ) -> Arc<Self> {
        Arc::new(Self {
            records: Mutex::new(VolumeRecord::load_all(dirs).collect()),
            dirs: dirs.clone(),
            public_root,
            node_name: node_name.to_owned(),
            client,
            recorder,
            nudge,
            drivers: watch::Sender::default(),
            released: Notify::new(),
            locks: KeyedLocks::default(),
        })
    }

    fn records(&self) -> MutexGuard<'_, BTreeMap<PathBuf, VolumeRecord>> {
        self.records.lock()
    }

    /// The attached volumes that must not be detached.
    pub fn in_use(&self) -> BTreeSet<String> {
        self.records()
            .values()
            .filter(|record| record.is_attached)
            .map(VolumeRecord::unique_name)
            .collect()
    }

    async fn driver(&self, name: &str) -> Result<PluginClient, String> {
        let mut drivers = self.drivers.subscribe();
        drop(timeout(WAIT, drivers.wait_for(|all| all.contains_key(name))).await);
        let found = drivers.borrow().get(name).cloned();
        found.ok_or_else(|| {
            format!("driver name {name} not found in the list of registered CSI drivers")
        })
    }

    async fn lock(&self, record: &VolumeRecord) -> VolumeLock {
        VolumeLock::acquire(&self.locks, &record.driver_name, &record.volume_handle).await
    }

    fn public(&self, path: Option<&Path>) -> String {
        path.map(|path| self.public_root.join(path).to_string_lossy().into_owned())
            .unwrap_or_default()
    }

    fn save(&self, path: &Path, record: &VolumeRecord) -> Result<(), String> {
        record
            .save(path)
            .map_err(|error| sampan_util::chain(&error))?;
        self.records().insert(path.to_owned(), record.clone());
        self.nudge.notify_one();
        Ok(())
    }

    /// Publishes the volume if needed; returns the remaining setup for the published path.
    pub async fn set_up(
        &self,
        pod: &Pod,
        dirs: &PodDirs,
        volume: &CsiVolume,
        tokens: &mut Tokens,
    ) -> Result<VolumeSetup, String> {
        let source = &volume.source;
        let lock = VolumeLock::acquire(&self.locks, &source.driver, &source.volume_handle).await;
        let file = VolumeRecord::path(dirs, volume);
        // The record survives a reboot, the mount does not.
        let is_mounted = |record: &VolumeRecord| {
            mount::is_mount_point(&self.dirs.resolve(&record.target)).unwrap_or(false)
        };
        let known = self.records().get(&file).cloned();
        let record = match known.filter(|record| record.is_published && is_mounted(record)) {
            Some(record) => {
                // The content that was published before stays usable.
                if let Err(problem) = self.republish(&lock, pod, &record, volume, tokens).await {
                    self.recorder.warning(
                        pod,
                        "FailedMount",
                        MOUNT_FAILED.format([&volume.name, &problem]),
                    );
                }
                record
            }
            None => {
                if volume.claim.is_none() {
                    // After a reboot, the driver makes an inline volume anew.
                    volumes::forget_fs_group(dirs, &volume.name)
                        .map_err(|error| error.to_string())?;
                }
                self.publish(&lock, pod, &file, volume, tokens).await?
            }
        };
        if let Err(problem) = self.expand(&lock, pod, &record, volume).await {
            let message = format!(
                "NodeExpandVolume failed for volume {:?}: {problem}",
                volume.name
            );
            self.recorder.warning(pod, "VolumeResizeFailed", message);
        }
        let (path, read_only) = (self.dirs.resolve(&record.target), volume.read_only);
        Ok(match record.takes_fs_group {
            _ if volume.is_block => VolumeSetup::Block { path, read_only },
            true => VolumeSetup::Existing { path, read_only },
            false => VolumeSetup::HostPath {
                path,
                kind: String::new(),
                read_only,
            },
        })
    }

    async fn publish(
        &self,
        lock: &VolumeLock,
        pod: &Pod,
        file: &Path,
        volume: &CsiVolume,
        tokens: &mut Tokens,
    ) -> Result<VolumeRecord, String> {
        let source = &volume.source;
        let stored = self.client.get_opt::<CSIDriver>(None, &source.driver).await;
        let spec = stored
            .map_err(|error| format!("cannot get CSIDriver {}: {error}", source.driver))?
            .map(|driver| driver.spec);
        volume.refusal(spec.as_ref()).map_or(Ok(()), Err)?;
        let (spec, driver) = (spec.unwrap_or_default(), self.driver(&source.driver).await?);
        let capabilities = capabilities(&driver).await?;
        let is_persistent = volume.claim.is_some();
        let is_staged = is_persistent && capabilities.contains(&capability::STAGE_UNSTAGE_VOLUME);
        let mut record = VolumeRecord {
            reached: self.reached(file),
            is_attached: is_persistent && spec.attach_required != Some(false),
            takes_fs_group: volume.takes_fs_group(&spec, &capabilities),
            ..VolumeRecord::new(pod::uid(pod), volume, is_staged)
        };
        self.save(file, &record)?;
        let publish_context = self.attachment(&record).await?;
        for directory in record
            .staging
            .as_deref()
            .into_iter()
            .chain(record.target.parent())
        {
            let directory = self.dirs.resolve(directory);
            tokio::fs::create_dir_all(&directory)
                .await
                .map_err(|error| format!("cannot create {}: {error}", directory.display()))?;
        }
        let volume_capability = Some(volume.capability(&capabilities, resolve::fs_group(pod).gid));
        if is_staged {
            let request = api::NodeStageVolumeRequest {
                volume_id: source.volume_handle.clone(),
                publish_context: publish_context.clone(),
                staging_target_path: self.public(record.staging.as_deref()),
                volume_capability: volume_capability.clone(),
                secrets: self.secrets(source.node_stage_secret_ref.as_ref()).await?,
                volume_context: source.volume_attributes.clone().unwrap_or_default(),
            };
            self.mount_step(lock, &driver, MountStep::Stage, request, file, &mut record)
                .await?;
        }
        let request = self
            .publish_request(pod, &record, volume, &spec, tokens)
            .await?;
        let request = api::NodePublishVolumeRequest {
            publish_context,
            volume_capability,
            ..request
        };
        self.mount_step(
            lock,
            &driver,
            MountStep::Publish,
            request,
            file,
            &mut record,
        )
        .await?;
        // A Pod must not write into the empty directory below a mount that only the driver's container sees.
        let target = self.dirs.resolve(&record.target);
        if !volume.is_block
            && !target.is_symlink()
            && !mount::is_mount_point(&target).unwrap_or(false)
        {
            return Err(format!(
                "the driver reports success, but nothing is mounted at {}; its container needs that path with mountPropagation: Bidirectional",
                self.public(Some(&record.target))
            ));
        }
        record.is_published = true;
        self.save(file, &record)?;
        Ok(record)
    }

    /// How far earlier attempts have got. A record that cannot be read may be that of a published volume.
    fn reached(&self, file: &Path) -> MountStep {
        match self.records().get(file) {
            Some(record) => record.reached,
            None if matches!(disk::exists(file), Ok(false)) => MountStep::None,
            None => MountStep::Publish,
        }
    }

    /// Stages or publishes. The step is recorded before the call, and taken back if the driver refuses it.
    async fn mount_step(
        &self,
        lock: &VolumeLock,
        driver: &PluginClient,
        step: MountStep,
        request: impl Message,
        file: &Path,
        record: &mut VolumeRecord,
    ) -> Result<(), String> {
        let before = record.reached;
        if before < step {
            record.reached = step;
            self.save(file, record)?;
        }

        let method = if step == MountStep::Stage {
            "NodeStageVolume"
        } else {
            "NodePublishVolume"
        };
        let Err(status) = lock.call(driver, method, request).await else {
            return Ok(());
        };
        if before < step && record::is_refusal(&status) {
            record.reached = before;
            self.save(file, record)?;
        }
        Err(super::describe_failure(method, &status))
    }

    /// Lets a driver with `requiresRepublish` refresh the content of a mounted volume, such as a rotated secret.
    async fn republish(
        &self,
        lock: &VolumeLock,
        pod: &Pod,
        record: &VolumeRecord,
        volume: &CsiVolume,
        tokens: &mut Tokens,
    ) -> Result<(), String> {
        let spec = match self
            .client
            .get::<CSIDriver>(None, &record.driver_name)
            .await
        {
            Ok(driver) => driver.spec,
            Err(sampan_client::Error::Api(status)) if status.code == 403 => {
                return Err(format!(
                    "cannot read CSIDriver {}: {status}",
                    record.driver_name
                ));
            }
            // A driver need not have the object, and an outage of the API is reported for the node.
            Err(_) => return Ok(()),
        };
        if spec.requires_republish != Some(true) {
            return Ok(());
        }

        let driver = self.driver(&record.driver_name).await?;
        let capabilities = capabilities(&driver).await?;
        let request = api::NodePublishVolumeRequest {
            publish_context: self.attachment(record).await?,
            volume_capability: Some(volume.capability(&capabilities, resolve::fs_group(pod).gid)),
            ..self
                .publish_request(pod, record, volume, &spec, tokens)
                .await?
        };
        let published = lock.call(&driver, "NodePublishVolume", request).await;
        published.map_err(|status| super::describe_failure("NodePublishVolume", &status))
    }

    /// Lacks the attachment's metadata and the capability, which staging needs too.
    async fn publish_request(
        &self,
        pod: &Pod,
        record: &VolumeRecord,
        volume: &CsiVolume,
        spec: &CSIDriverSpec,
        tokens: &mut Tokens,
    ) -> Result<api::NodePublishVolumeRequest, String> {
        let mut request = api::NodePublishVolumeRequest {
            volume_id: record.volume_handle.clone(),
            staging_target_path: self.public(record.staging.as_deref()),
            target_path: self.public(Some(&record.target)),
            readonly: volume.read_only,
            secrets: self
                .secrets(volume.source.node_publish_secret_ref.as_ref())
                .await?,
            volume_context: volume.publish_attributes(spec, pod),
            ..api::NodePublishVolumeRequest::default()
        };
        let added = tokens::add(&mut request, spec, pod, &self.client, tokens).await;
        added.map_err(|error| TOKEN_FAILED.format([&error]))?;
        Ok(request)
    }

    /// The attachment's metadata. The Node must list the volume as in use first, or the controller
    /// may detach it any time.
    async fn attachment(&self, record: &VolumeRecord) -> Result<Attributes, String> {
        if !record.is_attached {
            return Ok(Attributes::new());
        }
        let name = format!(
            "csi-{}",
            sha256(&format!(
                "{}{}{}",
                record.volume_handle, record.driver_name, self.node_name
            ))
        );
        let check = async || {
            let node = self.client.get::<Node>(None, &self.node_name).await.ok()?;
            node.status?
                .volumes_in_use?
                .contains(&record.unique_name())
                .then_some(())?;
            let attachment = self
                .client
                .get::<VolumeAttachment>(None, &name)
                .await
                .ok()?;
            attachment
                .status
                .filter(|_| attachment.metadata.deletion_timestamp.is_none())
        };
        let deadline = Instant::now() + WAIT;
        loop {
            match check().await.unwrap_or_default() {
                status if status.attached => {
                    return Ok(status.attachment_metadata.unwrap_or_default());
                }
                status if Instant::now() >= deadline => {
                    let reason = status.attach_error.and_then(|error| error.message);
                    return Err(format!(
                        "waiting for VolumeAttachment {name}: {}",
                        reason.as_deref().unwrap_or("not attached yet")
                    ));
                }
                _ => sleep(ATTACH_POLL).await,
            }
        }
    }

    async fn secrets(&self, reference: Option<&SecretReference>) -> Result<Attributes, String> {
        let Some(SecretReference {
            name: Some(name),
            namespace,
        }) = reference
        else {
            return Ok(Attributes::new());
        };
        let secret = self.client.get::<Secret>(namespace.as_deref(), name).await;
        let secret = secret.map_err(|error| format!("cannot get Secret {name}: {error}"))?;
        let data = secret.data.into_iter().flatten();
        Ok(data
            .map(|(key, value)| (key, String::from_utf8_lossy(&value.0).into_owned()))
            .collect())
    }

    async fn expand(
        &self,
        lock: &VolumeLock,
        pod: &Pod,
        record: &VolumeRecord,
        volume: &CsiVolume,
    ) -> Result<(), String> {
        let (Some(size), Some(claim), false) = (volume.expand_to, &volume.claim, volume.read_only)
        else {
            return Ok(());
        };
        let driver = self.driver(&record.driver_name).await?;
        let capabilities = capabilities(&driver).await?;
        if !capabilities.contains(&capability::EXPAND_VOLUME) {
            return Err("the driver cannot expand volumes on a node".to_owned());
        }
        let request = api::NodeExpandVolumeRequest {
            volume_id: record.volume_handle.clone(),
            volume_path: self.public(Some(&record.target)),
            capacity_range: Some(api::CapacityRange {
                required_bytes: size.value(),
            }),
            staging_target_path: self.public(record.staging.as_deref()),
            volume_capability: Some(volume.capability(&capabilities, None)),
            secrets: self
                .secrets(volume.source.node_expand_secret_ref.as_ref())
                .await?,
        };
        let expanded = lock.call(&driver, "NodeExpandVolume", request).await;
        expanded.map_err(|status| super::describe_failure("NodeExpandVolume", &status))?;
        let mut conditions = claim
            .status
            .clone()
            .and_then(|status| status.conditions)
            .unwrap_or_default();
        conditions.retain(|condition| {
            ![RESIZE_PENDING, "Resizing", "NodeResizeError"].contains(&&*condition.type_)
        });
        let patch = Patch::Merge(
            json!({"metadata": {"resourceVersion": claim.metadata.resource_version},
            "status": {"capacity": {"storage": size.to_string()}, "conditions": conditions, "allocatedResourceStatuses": null}}),
        );
        let (namespace, name) = (
            claim.metadata.namespace.as_deref(),
            claim.metadata.name.as_deref().unwrap_or_default(),
        );
        let patched = self
            .client
            .patch_status::<PersistentVolumeClaim>(namespace, name, &patch)
            .await;
        match patched {
            // Another Pod of the claim was first; if not, the next poll tries again.
            Err(error) if error.is_conflict() => return Ok(()),
            patched => patched.map_err(|error| error.to_string())?,
        };
        let message = format!(
            "MountVolume.NodeExpandVolume succeeded for volume {:?}",
            volume.name
        );
        self.recorder
            .normal(pod, "FileSystemResizeSuccessful", message);
        Ok(())
    }
}

async fn capabilities(driver: &PluginClient) -> Result<Vec<i32>, String> {
    let response: api::NodeGetCapabilitiesResponse = driver.call("NodeGetCapabilities", ()).await?;
    Ok(response
        .capabilities
        .into_iter()
        .filter_map(|one| Some(one.rpc?.value))
        .collect())
}
