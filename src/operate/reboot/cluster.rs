//! What the controller observes, and whether the cluster can spare a machine. Pure.

use std::sync::Arc;

use k8s_openapi::api::core::v1::{Namespace, Node, PersistentVolume, Pod};
use k8s_openapi::api::policy::v1::PodDisruptionBudget;
use sampan_client::nodes::{self, annotation, is_ready, is_server};
use sampan_cluster::ha::members::MemberView;
use sampan_cluster::ha::store::EtcdVoter;
use sampan_maintenance::fact::Fact;
use sampan_maintenance::rules::{Obstacle, Work, may_start};
use sampan_scheduler::volumes::is_reachable;
use sampan_types::keys;
use sampan_types::replicated::{Health, Phase, ReplicatedVolume};

#[derive(Default)]
pub(super) struct Cluster {
    pub(super) members: Vec<MemberView>,
    pub(super) etcd_voters: Vec<EtcdVoter>,
    /// Why those are unknown.
    pub(super) etcd_failure: Option<String>,
    pub(super) nodes: Vec<Arc<Node>>,
    /// The nodes that back up or restore a volume.
    pub(super) busy_nodes: Vec<String>,
    /// `None` if there is no witness to ask.
    pub(super) upgrading_witness: Option<Fact<Option<String>>>,
    pub(super) namespaces: Vec<Namespace>,
    /// Without those that have finished.
    pub(super) pods: Vec<Pod>,
    pub(super) budgets: Vec<PodDisruptionBudget>,
    pub(super) volumes: Vec<PersistentVolume>,
    pub(super) replicated: Vec<ReplicatedVolume>,
}

impl Cluster {
    pub(super) fn node(&self, name: &str) -> Option<&Arc<Node>> {
        self.nodes.iter().find(|node| nodes::name(node) == name)
    }

    pub(super) fn may_reboot(&self, name: &str) -> Result<(), Obstacle> {
        let work = Work::Reboot {
            // The run is this one.
            rebooting: Fact::Known(None),
            nodes: Fact::Known(&self.nodes),
            busy_nodes: Fact::Known(&self.busy_nodes),
            upgrading_witness: self.upgrading_witness.clone().unwrap_or(Fact::Known(None)),
            members: Fact::Known(&self.members),
        };
        may_start(work, name)
    }

    /// Why the machine must stay on for now.
    pub(super) fn obstacle(&self, name: &str) -> Option<String> {
        self.may_reboot(name)
            .err()
            .map(|obstacle| obstacle.to_string())
            .or_else(|| self.etcd_obstacle(self.node(name)?))
            .or_else(|| self.volume_obstacle(name))
            .or_else(|| self.hold_obstacle(self.node(name)?))
            .or_else(|| self.empty_dir_obstacle(self.node(name)?))
    }

    /// All of etcd must be healthy, since a member may run on the machine under a name that its Node does not list.
    fn etcd_obstacle(&self, node: &Node) -> Option<String> {
        if self.members.len() == 1 && is_server(node) {
            return None;
        }
        if let Some(failure) = &self.etcd_failure {
            return Some(format!("etcd's members are unknown: {failure}"));
        }
        if let Some(voter) = self.etcd_voters.iter().find(|voter| !voter.is_healthy) {
            return Some(format!(
                "etcd's member {:?} does not respond at a client URL of its own",
                voter.name
            ));
        }

        let is_here = |voter: &&EtcdVoter| {
            let mut addresses = node
                .status
                .iter()
                .flat_map(|status| &status.addresses)
                .flatten();
            voter.name == nodes::name(node)
                || addresses.any(|own| voter.hosts.contains(&own.address))
        };
        let here = self.etcd_voters.iter().filter(is_here).count();
        (here > 0 && here * 2 >= self.etcd_voters.len())
            .then(|| format!("etcd would have no quorum without {}", nodes::name(node)))
    }

    /// Between the tasks of a restore or an undo, only the hold shows it. Its command may run on any server.
    fn hold_obstacle(&self, node: &Node) -> Option<String> {
        self.volumes.iter().find_map(|volume| {
            let reason = annotation(&volume.metadata, keys::HOLD)?;
            let name = volume.metadata.name.as_ref()?;
            (is_server(node) || is_reachable(volume, node))
                .then(|| format!("the volume {name} is held: {reason}"))
        })
    }

    pub(super) fn volume_obstacle(&self, name: &str) -> Option<String> {
        let is_up = |name: &str| self.node(name).is_some_and(|node| is_ready(node));
        self.replicated.iter().find_map(|volume| {
            let holders = volume.state()?.assignment.nodes();
            let is_here = volume.status.phase == Phase::Bound && holders.contains(&name);
            let is_safe = volume.status.health == Health::Healthy && holders.into_iter().all(is_up);
            let claim = &volume.spec.claim;
            (is_here && !is_safe)
                .then(|| format!("the volume of {claim} lacks a second current copy"))
        })
    }
}
