//! Applies informer events to the snapshot and the queue.

use std::sync::Arc;

use k8s_openapi::api::core::v1::{Node, Pod};
use sampan_client::{Change, ObjectKey};

use super::{Message, Scheduler, now};
use crate::devices::WakeScope;
use crate::node_info::NodeInfo;
use crate::plugins::Event;
use crate::pod_info::PodInfo;
use crate::volumes::{Drivers, Volumes};

impl Scheduler {
    pub(super) fn take_in(&mut self, message: Message) {
        match message {
            Message::Pod(Change::Applied { new, .. }) => self.pod_applied(&new),
            Message::Pod(Change::Deleted(pod)) => {
                self.pod_gone(pod.metadata.uid.as_deref().unwrap_or_default())
            }
            Message::Node(Change::Applied { new, .. }) => self.node_applied(&new),
            Message::Node(Change::Deleted(node)) => {
                self.node_gone(node.metadata.name.as_deref().unwrap_or_default())
            }
            Message::Namespace(Change::Applied { new, .. }) => {
                let name = new.metadata.name.as_deref().unwrap_or_default();
                if self
                    .snapshot
                    .set_namespace(name, new.metadata.labels.clone().unwrap_or_default())
                {
                    self.notice(&Event::NamespaceChanged);
                }
            }
            Message::Namespace(Change::Deleted(namespace)) => {
                self.snapshot
                    .remove_namespace(namespace.metadata.name.as_deref().unwrap_or_default());
            }
            Message::Service(Change::Applied { new, .. }) => self.facts.set_service(&new),
            Message::Service(Change::Deleted(service)) => self.facts.remove_service(&service),
            Message::Budget(Change::Applied { new, .. }) => self.facts.set_budget(&new),
            Message::Budget(Change::Deleted(budget)) => self.facts.remove_budget(&budget),
            Message::Claim(change) => {
                let volumes = self.snapshot.volumes_mut();
                let changed = match &change {
                    Change::Applied { new, .. } => volumes.set_claim(new),
                    Change::Deleted(old) => volumes.remove_claim(old),
                };
                if changed {
                    let claim = ObjectKey::of(&change.object().metadata);
                    self.notice(&Event::ClaimChanged(&claim));
                }
            }
            Message::Volume(change) => self.volumes(|volumes| match change {
                Change::Applied { new, .. } => volumes.set_volume(&new),
                Change::Deleted(old) => volumes.remove_volume(&old),
            }),
            Message::Class(change) => self.volumes(|volumes| match change {
                Change::Applied { new, .. } => volumes.set_class(&new),
                Change::Deleted(old) => volumes.remove_class(&old),
            }),
            Message::Driver(change) => self.drivers(|drivers| match change {
                Change::Applied { new, .. } => drivers.set_driver(&new),
                Change::Deleted(old) => drivers.remove_driver(&old),
            }),
            Message::Space(change) => self.drivers(|drivers| match change {
                Change::Applied { new, .. } => drivers.set_space(&new),
                Change::Deleted(old) => drivers.remove_space(&old),
            }),
            Message::DriversOfNode(change) => self.drivers(|drivers| match change {
                Change::Applied { new, .. } => drivers.set_node(&new),
                Change::Deleted(old) => drivers.remove_node(&old),
            }),
            Message::Attachment(change) => self.drivers(|drivers| match change {
                Change::Applied { new, .. } => drivers.set_attachment(&new),
                Change::Deleted(old) => drivers.remove_attachment(&old),
            }),
            Message::Devices(event) => match self.snapshot.devices_mut().take_in(event) {
                WakeScope::Nobody => {}
                WakeScope::Users(claim) => self.notice(&Event::DeviceClaimChanged(&claim)),
                WakeScope::Everybody => self.notice(&Event::DevicesChanged),
            },
            Message::Evicted { pod, failed } => self.queue.release(&pod, failed, now()),
            // The claims' status now holds the allocation.
            Message::Bound(uid) => {
                self.snapshot.devices_mut().release(&uid);
            }
            Message::BindFailed(waiting, error) => self.bind_failed(*waiting, &error),
        }
    }

    fn volumes(&mut self, change: impl FnOnce(&mut Volumes) -> bool) {
        if change(self.snapshot.volumes_mut()) {
            self.notice(&Event::VolumesChanged);
        }
    }

    fn drivers(&mut self, change: impl FnOnce(&mut Drivers) -> bool) {
        self.volumes(|volumes| change(volumes.drivers_mut()));
    }

    // === nodes ===

    fn node_applied(&mut self, node: &Node) {
        let name = node.metadata.name.as_deref().unwrap_or_default();
        let old = self.snapshot.node(name).map(NodeInfo::bare);
        self.snapshot.set_node(node);
        // Without its pods: a pod of higher priority may fit by preempting them.
        let Some(new) = self.snapshot.node(name).map(NodeInfo::bare) else {
            return;
        };
        match &old {
            None => self.notice(&Event::NodeAdded(&new)),
            Some(old) if old.schedules_differently(&new) => {
                self.notice(&Event::NodeChanged { old, new: &new });
            }
            Some(_) => {}
        }
    }

    fn node_gone(&mut self, name: &str) {
        self.snapshot.remove_node(name);
        self.notice(&Event::NodeRemoved);
        // Retry the pods that were nominated for the node.
        for pod in self.snapshot.nominated(name) {
            self.queue.wake(&pod.uid, now());
        }
    }

    // === pods ===

    /// Parses the pod and applies its profile.
    pub(super) fn read(&self, pod: &Pod) -> PodInfo {
        let mut info = PodInfo::new(pod);
        if let Some(owner) = info.pending.owner.clone() {
            info.pending_mut().hinted_nodes = self.hints.nodes_for(&owner.uid);
            if !info.anti_affinity.required.is_empty() {
                info.pending_mut().replicas =
                    self.facts.replicas(&info.namespace, &owner).unwrap_or(0);
            }
        }
        if let Some(profile) = self.profile(&info) {
            profile.adapt(&mut info);
        }
        info
    }

    fn pod_applied(&mut self, pod: &Pod) {
        let uid = pod.metadata.uid.as_deref().unwrap_or_default();
        let phase = pod
            .status
            .as_ref()
            .and_then(|status| status.phase.as_deref());
        if matches!(phase, Some("Succeeded" | "Failed")) {
            return self.pod_gone(uid);
        }
        let mut info = self.read(pod);
        info.labels = self.label_sets.intern(info.labels);
        if info.node_name.is_some() {
            self.pod_placed(Arc::new(info));
        } else {
            self.pod_waits(info);
        }
    }

    fn pod_placed(&mut self, info: Arc<PodInfo>) {
        // It was bound by another component.
        if self.queue.remove(&info.uid).is_some() {
            self.nominate(&info, info.node_name.as_ref());
        }
        self.snapshot.volumes_mut().release(&info.uid);
        self.snapshot.devices_mut().release(&info.uid);
        self.effects.forget(&info.uid);
        let before = self
            .snapshot
            .placement(&info.uid)
            .map(|(node, _)| node.clone());
        let old = self.snapshot.pod(&info.uid).cloned();
        self.snapshot.set_pod(info.clone());
        match old {
            None => self.notice(&Event::PodPlaced(&info)),
            Some(old) if before != info.node_name => {
                self.notice(&Event::PodRemoved(&old));
                self.notice(&Event::PodPlaced(&info));
            }
            Some(old)
                if old.labels != info.labels
                    || old.requests != info.requests
                    || old.terminating != info.terminating =>
            {
                self.notice(&Event::PodChanged {
                    old: &old,
                    new: &info,
                });
            }
            Some(_) => {}
        }
    }

    fn pod_waits(&mut self, mut info: PodInfo) {
        // A stale update from before the binding that is in flight.
        if self.snapshot.placement(&info.uid).is_some() {
            return;
        }
        if self.profile(&info).is_none() || info.terminating {
            return self.pod_gone(&info.uid);
        }
        // The API server's nomination is stale until it changes.
        if let Some(known) = self.queue.get(&info.uid)
            && known.reported_nomination == info.reported_nomination
        {
            info.nominated_node.clone_from(&known.nominated_node);
        }
        let info = Arc::new(info);
        self.nominate(&info, info.nominated_node.as_ref());
        self.queue.update(info, now());
    }

    fn pod_gone(&mut self, uid: &str) {
        if let Some(waiting) = self.queue.remove(uid) {
            self.nominate(&waiting.pod, None);
        }
        self.effects.forget(uid);
        self.release_volumes(uid);
        // During binding the allocations may still be written; they are released when it ends.
        let is_being_bound = self
            .snapshot
            .placement(uid)
            .is_some_and(|(_, assumed)| assumed);
        if !is_being_bound {
            self.release_devices(uid);
        }
        if let Some(gone) = self.snapshot.remove_pod(uid) {
            self.notice(&Event::PodRemoved(&gone));
        }
    }
}
