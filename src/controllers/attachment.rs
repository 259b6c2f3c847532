//! CSI volumes are attached to the nodes whose pods need them, and detached when these are done with them.
//!
//! The work is the driver's: this makes and deletes VolumeAttachments, and says in `status.volumesAttached` of a node what its
//! kubelet may mount. A key is a node; only those are looked after that ask for it by annotation.
//! Upstream counterpart: `pkg/controller/volume/attachdetach`.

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
use serde_json::json;

use crate::runtime::{Action, Controller, EventNote, Form, Plan, Watches};
use crate::{Settings, nodes, owner, pods};

/// So long a node that is not ready has for unmounting.
const PATIENCE: Duration = Duration::from_secs(6 * 60);
const PREFIX: &str = "kubernetes.io/csi/";
const FAILED: &str = "FailedAttachVolume";

pub struct AttachmentController(observe::Sources);

pub struct Observed {
    name: String,
    /// `None` if it is gone.
    node: Option<Arc<Node>>,
    volumes: Vec<Volume>,
}

/// One that is wanted on the node, or attached to it.
#[derive(Default)]
struct Volume {
    /// Of the PersistentVolume.
    name: String,
    driver: String,
    handle: String,
    users: Vec<Arc<Pod>>,
    attachment: Option<Arc<VolumeAttachment>>,
    /// Only one node can have it, and another one does.
    taken: bool,
    /// Since when it has no users.
    idle_since: Option<Timestamp>,
}

impl Controller for AttachmentController {
    const NAME: &'static str = "attachdetach-controller";
    /// One node at a time, so that two cannot both find a volume free.
    const WORKERS: usize = 1;

    type Observed = Observed;

    fn new(watches: &mut Watches<'_>, settings: &Settings) -> Self {
        Self(observe::Sources::new(watches, settings.clock.clone()))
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
                        _ => volume.tell_failure(attachment, &mut plan),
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
    /// As the status of nodes names it.
    fn unique_name(&self) -> String {
        format!("{PREFIX}{}^{}", self.driver, self.handle)
    }

    /// Kubelets look for it under this name.
    fn attachment_name(&self, node: &str) -> String {
        let text = format!("{}{}{node}", self.handle, self.driver);
        let digest = ring::digest::digest(&ring::digest::SHA256, text.as_bytes());
        format!("csi-{}", sampan_pki::certificate::hex(digest.as_ref()))
    }

    /// `None` as long as it is needed, or mounted by a node that can say when it is not.
    fn detach_at(&self, node: Option<&Node>) -> Option<Timestamp> {
        let since = self.idle_since?;
        let is_mounted = |node: &Node| in_use(node).contains(&self.unique_name());
        match node {
            Some(node) if !is_mounted(node) || nodes::is_out_of_service(node) => {
                Some(Timestamp::MIN)
            }
            Some(node) if nodes::is_ready(node) => None,
            _ => Some(since + PATIENCE),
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

    fn tell_failure(&self, attachment: &VolumeAttachment, plan: &mut Plan) {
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

/// Before all else, and only if the node is as it was seen: a volume that its kubelet has just begun to use is not detached.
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
            Action::write_status::<Node>(&ObjectKey::of(&node.metadata), Form::Merge, change);
        plan.actions.insert(0, write.into());
    }
}

#[cfg(test)]
mod tests;
