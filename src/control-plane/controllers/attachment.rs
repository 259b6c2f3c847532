//! Attaches CSI volumes to the nodes whose pods need them, and detaches them when they are no longer used.
//!
//! The CSI driver does the work. This controller creates and deletes VolumeAttachments, and lists the volumes that the
//! kubelet may mount in the node's `status.volumesAttached`. Keys are node names; only nodes with the
//! `controller-managed-attach-detach` annotation are managed. Upstream counterpart:
//! `pkg/controller/volume/attachdetach`.

mod observe;

use std::sync::Arc;
use std::time::Duration;

use jiff::Timestamp;
use k8s_openapi::api::core::v1::{AttachedVolume, Node, Pod};
use k8s_openapi::api::storage::v1::{
    VolumeAttachment, VolumeAttachmentSource, VolumeAttachmentSpec,
};
use k8s_openapi::apimachinery::pkg::apis::meta::v1::ObjectMeta;
use sampan_client::ObjectKey;
use sampan_client::runtime::{Action, Controller, EventNote, Plan, Watches, WriteMode};
use serde_json::json;

use crate::{Settings, nodes, owner, pods};

/// How long a node that is not ready gets to unmount a volume before it is force-detached.
const UNMOUNT_TIMEOUT: Duration = Duration::from_secs(6 * 60);
const PREFIX: &str = "kubernetes.io/csi/";
const FAILED: &str = "FailedAttachVolume";

pub struct AttachmentController(observe::AttachmentSources);

pub struct Observed {
    name: String,
    /// `None` if the node was deleted.
    node: Option<Arc<Node>>,
    volumes: Vec<Volume>,
}

/// A volume that is needed on the node or attached to it.
#[derive(Default)]
struct Volume {
    /// Name of the PersistentVolume.
    name: String,
    driver: String,
    handle: String,
    users: Vec<Arc<Pod>>,
    attachment: Option<Arc<VolumeAttachment>>,
    /// The volume allows a single node and is attached to another one.
    taken: bool,
    /// When the last pod stopped using the volume.
    idle_since: Option<Timestamp>,
}

impl Controller<Settings> for AttachmentController {
    const NAME: &'static str = "attachdetach-controller";
    /// One node at a time, so that two nodes cannot both see an exclusive volume as unattached.
    const WORKERS: usize = 1;

    type Observed = Observed;

    fn new(watches: &mut Watches<'_>, settings: &Settings) -> Self {
        Self(observe::AttachmentSources::new(
            watches,
            settings.clock.clone(),
        ))
    }

    fn observe(&self, key: &ObjectKey) -> Option<Observed> {
        self.0.observe(&key.name)
    }

    fn reconcile(observed: &Observed, now: Timestamp) -> Plan {
        let mut plan = Plan::default();
        let node = observed.node.as_deref();
        let mut staying = Vec::new();
        for volume in &observed.volumes {
            match (&volume.attachment, volume.detach_at(node)) {
                (None, _) => volume.attach(&observed.name, &mut plan),
                (Some(attachment), _) if owner::is_deleting(&attachment.metadata) => {}
                (Some(attachment), Some(at)) if at <= now => {
                    plan.push(Action::delete(&**attachment))
                }
                (Some(attachment), at) => {
                    if let Some(at) = at {
                        plan.requeue_within(pods::until(now, at));
                    }
                    match &attachment.status {
                        Some(status) if status.attached => staying.push(volume),
                        _ => volume.report_failure(attachment, &mut plan),
                    }
                }
            }
        }
        if let Some(node) = node {
            report(node, &staying, &mut plan);
        }
        plan
    }
}

impl Volume {
    /// The volume's name in the node status.
    fn unique_name(&self) -> String {
        format!("{PREFIX}{}^{}", self.driver, self.handle)
    }

    /// The VolumeAttachment name that the kubelet looks up.
    fn attachment_name(&self, node: &str) -> String {
        let text = format!("{}{}{node}", self.handle, self.driver);
        let digest = ring::digest::digest(&ring::digest::SHA256, text.as_bytes());
        format!("csi-{}", sampan_pki::certificate::hex(digest.as_ref()))
    }

    /// When to detach. `None` while a pod needs the volume or a ready node still has it mounted.
    fn detach_at(&self, node: Option<&Node>) -> Option<Timestamp> {
        let since = self.idle_since?;
        let is_mounted = |node: &Node| in_use(node).contains(&self.unique_name());
        match node {
            Some(node) if !is_mounted(node) || nodes::is_out_of_service(node) => {
                Some(Timestamp::MIN)
            }
            Some(node) if nodes::is_ready(node) => None,
            _ => Some(since + UNMOUNT_TIMEOUT),
        }
    }

    fn attach(&self, node: &str, plan: &mut Plan) {
        if self.taken {
            let why = "Volume is already exclusively attached to one node and can't be attached to another";
            return self.warn(
                &format!("Multi-Attach error for volume {:?} {why}", self.name),
                plan,
            );
        }
        plan.push(Action::create(&VolumeAttachment {
            metadata: ObjectMeta {
                name: Some(self.attachment_name(node)),
                ..ObjectMeta::default()
            },
            spec: VolumeAttachmentSpec {
                attacher: self.driver.clone(),
                node_name: node.to_owned(),
                source: VolumeAttachmentSource {
                    persistent_volume_name: Some(self.name.clone()),
                    inline_volume_spec: None,
                },
            },
            status: None,
        }));
    }

    fn report_failure(&self, attachment: &VolumeAttachment, plan: &mut Plan) {
        let status = attachment.status.as_ref();
        if let Some(why) = status.and_then(|status| status.attach_error.as_ref()?.message.as_ref())
        {
            self.warn(
                &format!(
                    "AttachVolume.Attach failed for volume {:?} : {why}",
                    self.name
                ),
                plan,
            );
        }
    }

    fn warn(&self, message: &str, plan: &mut Plan) {
        let note = |pod: &Arc<Pod>| EventNote::warning(&**pod, FAILED, message);
        plan.events.extend(self.users.iter().map(note));
    }
}

fn in_use(node: &Node) -> &[String] {
    node.status
        .as_ref()
        .and_then(|status| status.volumes_in_use.as_deref())
        .unwrap_or_default()
}

fn reported(node: &Node) -> &[AttachedVolume] {
    node.status
        .as_ref()
        .and_then(|status| status.volumes_attached.as_deref())
        .unwrap_or_default()
}

/// Updates `status.volumesAttached` first, conditional on the node's resourceVersion, so that a volume that the kubelet
/// has just started to use is not detached.
fn report(node: &Node, attached: &[&Volume], plan: &mut Plan) {
    let names: Vec<String> = attached.iter().map(|volume| volume.unique_name()).collect();
    let mut list = reported(node).to_vec();
    list.retain(|one| !one.name.starts_with(PREFIX) || names.contains(&one.name));
    for (volume, name) in attached.iter().zip(names) {
        if list.iter().all(|one| one.name != name) {
            list.push(AttachedVolume {
                name,
                device_path: String::new(),
            });
            let message = format!(
                "AttachVolume.Attach succeeded for volume {:?} ",
                volume.name
            );
            let note =
                |pod: &Arc<Pod>| EventNote::normal(&**pod, "SuccessfulAttachVolume", &message);
            plan.events.extend(volume.users.iter().map(note));
        }
    }
    if list != reported(node) {
        let mut change = json!({"status": {"volumesAttached": list}});
        if let Some(version) = &node.metadata.resource_version {
            change["metadata"] = json!({"resourceVersion": version});
        }
        let write =
            Action::write_status::<Node>(&ObjectKey::of(&node.metadata), WriteMode::Merge, change);
        plan.actions.insert(0, write.into());
    }
}

#[cfg(test)]
mod tests;
