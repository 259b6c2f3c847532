//! Computes the desired and attached volumes of a node, and maps watch events to node keys.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use jiff::Timestamp;
use k8s_openapi::api::core::v1::{Node, PersistentVolume, PersistentVolumeClaim, Pod};
use k8s_openapi::api::storage::v1::{CSIDriver, VolumeAttachment};
use parking_lot::{Mutex, MutexGuard};
use sampan_client::nodes::annotation;
use sampan_client::runtime::Watches;
use sampan_client::volume_claims::claims_of;
use sampan_client::{Change, Lister, ObjectKey};
use sampan_types::keys;
use sampan_util::Clock;

use super::{Observed, Volume, in_use, reported};
use crate::index::Index;
use crate::protection::uses;
use crate::{binder, nodes, owner, pods};

const MANAGED: &str = "volumes.kubernetes.io/controller-managed-attach-detach";

pub(super) struct AttachmentSources {
    nodes: Lister<Node>,
    pods: Lister<Pod>,
    claims: Lister<PersistentVolumeClaim>,
    volumes: Lister<PersistentVolume>,
    drivers: Lister<CSIDriver>,
    attachments: Lister<VolumeAttachment>,
    users: ClaimUsers,
    clock: Clock,
    /// When each volume became unused, by node and attachment name.
    idle: Mutex<BTreeMap<String, BTreeMap<String, Timestamp>>>,
}

/// Index of the pods with PVCs by node, which avoids scanning all pods.
#[derive(Clone, Default)]
struct ClaimUsers(Arc<Mutex<BTreeMap<String, BTreeSet<ObjectKey>>>>);

impl ClaimUsers {
    fn lock(&self) -> MutexGuard<'_, BTreeMap<String, BTreeSet<ObjectKey>>> {
        self.0.lock()
    }

    fn nodes(&self) -> Vec<ObjectKey> {
        self.lock()
            .keys()
            .cloned()
            .map(ObjectKey::cluster)
            .collect()
    }

    /// Updates the index and returns the affected nodes.
    fn see(&self, change: &Change<Pod>) -> Vec<ObjectKey> {
        let counts =
            |pod: &&Arc<Pod>| !pods::node_name(pod).is_empty() && !claims_of(pod).is_empty();
        let mut concerned = Vec::new();
        for pod in change.states().filter(counts) {
            let (node, key) = (pods::node_name(pod), ObjectKey::of(&pod.metadata));
            let mut all = self.lock();
            let here = all.entry(node.to_owned()).or_default();
            match change {
                Change::Applied { new, .. } if counts(&new) && pods::node_name(new) == node => {
                    here.insert(key)
                }
                _ => here.remove(&key),
            };
            if here.is_empty() {
                all.remove(node);
            }
            concerned.push(ObjectKey::cluster(node));
        }
        concerned
    }
}

impl AttachmentSources {
    pub(super) fn new(watches: &mut Watches<'_>, clock: Clock) -> Self {
        let users = ClaimUsers::default();
        let [of_pods, of_claims, of_volumes, of_drivers, waiting] =
            std::array::from_fn(|_| users.clone());
        // A reconcile reads all of a node's Pods with claims, so only changes that involve a CSI volume cause one.
        let csi = Index::new(watches.reads::<PersistentVolume>(), claim_of_csi_volume);
        let csi_of_pods = csi.clone();
        Self {
            nodes: watches.mapped(keys_of_node),
            pods: watches.mapped::<Pod>(move |change| {
                let nodes = of_pods.see(change);
                let claims = pods::claim_keys(change.object());
                only_if(!csi_of_pods.keys(&claims).is_empty(), nodes)
            }),
            claims: watches.mapped::<PersistentVolumeClaim>(move |change| {
                let claim = ObjectKey::of(&change.object().metadata);
                only_if(!csi.keys(&[claim]).is_empty(), of_claims.nodes())
            }),
            volumes: watches.mapped::<PersistentVolume>(move |change| {
                only_if(volume_of(change.object()).is_some(), of_volumes.nodes())
            }),
            drivers: watches.mapped(move |_| of_drivers.nodes()),
            attachments: watches.mapped::<VolumeAttachment>(move |change| {
                let mut keys = vec![ObjectKey::cluster(change.object().spec.node_name.clone())];
                if let Change::Deleted(_) = change {
                    keys.extend(waiting.nodes());
                }
                keys
            }),
            users,
            clock,
            idle: Mutex::default(),
        }
    }

    pub(super) fn observe(&self, name: &str) -> Option<Observed> {
        let node = self.nodes.get(None, name);
        let mut volumes = match &node {
            Some(node) if is_managed(node) => self.wanted(name),
            Some(_) => return None,
            None => BTreeMap::new(),
        };
        for attachment in self.attachments.list(None) {
            let Some((volume, is_shared)) = self.attached_by(&attachment) else {
                continue;
            };
            let key = volume.attachment_name(name);
            if attachment.spec.node_name == name {
                volumes.entry(key).or_insert(volume).attachment = Some(attachment);
            } else if let Some(wanted) = volumes.get_mut(&key) {
                wanted.taken |= !is_shared;
            }
        }
        self.note_idle(name, &mut volumes);
        Some(Observed {
            name: name.to_owned(),
            node,
            volumes: volumes.into_values().collect(),
        })
    }

    /// The volumes that the node's pods need, by attachment name.
    fn wanted(&self, node: &str) -> BTreeMap<String, Volume> {
        let keys = self.users.lock().get(node).cloned().unwrap_or_default();
        let here = keys.iter().filter_map(|key| self.pods.get_key(key));
        let mut wanted = BTreeMap::new();
        for pod in here.filter(|pod| pods::node_name(pod) == node && !pods::is_finished(pod)) {
            for volume in claims_of(&pod)
                .iter()
                .filter_map(|claim| self.claimed(&pod, claim))
            {
                let volume = wanted.entry(volume.attachment_name(node)).or_insert(volume);
                volume.users.push(pod.clone());
            }
        }
        wanted
    }

    /// The volume behind a claim of the pod, if it has to be attached.
    fn claimed(&self, pod: &Pod, claim: &str) -> Option<Volume> {
        let claim = self.claims.get(pod.metadata.namespace.as_deref(), claim)?;
        let found = self
            .volumes
            .get(None, claim.spec.as_ref()?.volume_name.as_ref()?)?;
        // Any PVC can name a volume, so the volume's `claimRef` must point back at the PVC.
        let is_bound = found.spec.as_ref()?.claim_ref.as_ref()?.uid == claim.metadata.uid;
        let volume = volume_of(&found)?;
        let driver = self.drivers.get(None, &volume.driver);
        let is_needed = driver.is_none_or(|driver| driver.spec.attach_required != Some(false));
        // A pod that only waits for the hold to end must not keep the volume from the node that copies it.
        let is_waiting =
            annotation(&found.metadata, keys::HOLD).is_some() && pods::phase(pod) == "Pending";
        (is_bound && is_needed && !is_waiting && uses(pod, &claim)).then_some(volume)
    }

    /// The volume, and whether it allows several nodes. `None` for an attachment that this controller did not name.
    fn attached_by(&self, attachment: &VolumeAttachment) -> Option<(Volume, bool)> {
        let found = self.volumes.get(
            None,
            attachment.spec.source.persistent_volume_name.as_ref()?,
        )?;
        let volume = volume_of(&found)?;
        let is_shared = found
            .spec
            .as_ref()?
            .access_modes
            .iter()
            .flatten()
            .any(|mode| mode.ends_with("Many"));
        let is_ours =
            volume.attachment_name(&attachment.spec.node_name) == owner::name(&attachment.metadata);
        is_ours.then_some((volume, is_shared))
    }

    fn note_idle(&self, node: &str, volumes: &mut BTreeMap<String, Volume>) {
        let now = Timestamp::try_from(self.clock.now()).unwrap_or(Timestamp::UNIX_EPOCH);
        let mut idle = self.idle.lock();
        let before = idle.remove(node).unwrap_or_default();
        for (name, volume) in volumes
            .iter_mut()
            .filter(|(_, volume)| volume.users.is_empty())
        {
            let since = before.get(name).copied().unwrap_or(now);
            volume.idle_since = Some(since);
            idle.entry(node.to_owned())
                .or_default()
                .insert(name.clone(), since);
        }
    }
}

fn only_if(is_wanted: bool, keys: Vec<ObjectKey>) -> Vec<ObjectKey> {
    if is_wanted { keys } else { Vec::new() }
}

fn claim_of_csi_volume(volume: &PersistentVolume) -> Vec<ObjectKey> {
    let claim = binder::claim_of(volume).filter(|_| volume_of(volume).is_some());
    Vec::from_iter(claim.map(binder::key_of))
}

fn volume_of(volume: &PersistentVolume) -> Option<Volume> {
    let csi = volume.spec.as_ref()?.csi.as_ref()?;
    Some(Volume {
        name: owner::name(&volume.metadata).to_owned(),
        driver: csi.driver.clone(),
        handle: csi.volume_handle.clone(),
        ..Volume::default()
    })
}

fn is_managed(node: &Node) -> bool {
    node.metadata
        .annotations
        .as_ref()
        .is_some_and(|all| all.contains_key(MANAGED))
}

fn keys_of_node(change: &Change<Node>) -> Vec<ObjectKey> {
    fn facts(node: &Node) -> impl PartialEq {
        let state = [is_managed, nodes::is_ready, nodes::is_out_of_service].map(|is| is(node));
        (state, in_use(node), reported(node))
    }
    match change {
        Change::Applied {
            old: Some(old),
            new,
        } if facts(old) == facts(new) => Vec::new(),
        _ => vec![ObjectKey::of(&change.object().metadata)],
    }
}
