//! What the controller observes, and whether the cluster can spare a machine. Pure.

use std::collections::BTreeSet;
use std::sync::Arc;

use k8s_openapi::api::core::v1::{Namespace, Node, PersistentVolume, Pod};
use k8s_openapi::api::policy::v1::PodDisruptionBudget;
use sampan_client::nodes::{self, annotation, is_ready};
use sampan_client::site::is_remote;
use sampan_cluster::ha::members::MemberView;
use sampan_cluster::ha::store::EtcdVoter;
use sampan_scheduler::volumes::is_reachable;
use sampan_types::keys::{self, UPGRADE_TRIAL_SECONDS};
use sampan_types::replicated::{Health, Phase, ReplicatedVolume};
use sampan_types::upgrade::rollback_window;

/// A server that is further behind than this many log entries is still catching up.
const MAX_LAG: u64 = 100;
const SERVER_LABEL: &str = "node-role.kubernetes.io/control-plane";

#[derive(Default)]
pub(super) struct Cluster {
    pub(super) members: Vec<MemberView>,
    pub(super) etcd_voters: Vec<EtcdVoter>,
    /// Why those are unknown.
    pub(super) etcd_failure: Option<String>,
    pub(super) nodes: Vec<Arc<Node>>,
    /// The nodes that back up or restore a volume.
    pub(super) busy_nodes: BTreeSet<String>,
    pub(super) namespaces: Vec<Namespace>,
    /// Without those that have finished.
    pub(super) pods: Vec<Pod>,
    pub(super) budgets: Vec<PodDisruptionBudget>,
    pub(super) volumes: Vec<PersistentVolume>,
    pub(super) replicated: Vec<ReplicatedVolume>,
}

fn is_server(node: &Node) -> bool {
    let labels = node.metadata.labels.as_ref();
    labels.is_some_and(|labels| labels.contains_key(SERVER_LABEL))
}

pub(super) fn upgrade_obstacle(node: &Node) -> Option<String> {
    rollback_window(&node.metadata).filter(|_| is_ready(node))?;
    let name = nodes::name(node);
    Some(format!(
        "{name} is being upgraded. If that has died: kubectl annotate node {name} {UPGRADE_TRIAL_SECONDS}-"
    ))
}

impl Cluster {
    pub(super) fn node(&self, name: &str) -> Option<&Arc<Node>> {
        self.nodes.iter().find(|node| nodes::name(node) == name)
    }

    /// A server also waits for the other nodes at home, since a command on it may be driving their tasks.
    pub(super) fn is_busy(&self, name: &str) -> bool {
        let is_server = self.node(name).is_some_and(|node| is_server(node));
        let mut busy = self.busy_nodes.iter().filter_map(|busy| self.node(busy));
        busy.any(|node| {
            nodes::name(node) == name || (is_server && is_ready(node) && !is_remote(node))
        })
    }

    /// Why the machine must stay on for now.
    pub(super) fn obstacle(&self, name: &str) -> Option<String> {
        let mut nodes = self.nodes.iter();
        nodes
            .find_map(|node| upgrade_obstacle(node))
            .or_else(|| quorum_obstacle(&self.members, name))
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

/// Unlike the restart for an upgrade, a reboot may not end, so two voters cannot spare one.
pub(super) fn quorum_obstacle(members: &[MemberView], name: &str) -> Option<String> {
    let voters = Vec::from_iter(members.iter().filter(|member| member.voter));
    let own = voters.iter().find(|voter| voter.name == name)?;
    let serves = |voter: &MemberView| {
        let is_current = voter.etcd || voter.lag.is_some_and(|lag| lag <= MAX_LAG);
        voter.name != name && voter.responsive == Some(true) && !voter.disk_fault && is_current
    };
    let remaining = voters.iter().filter(|voter| serves(voter)).count();
    // etcd may run on the same machines.
    let needed = if own.etcd {
        voters.len() - 1
    } else {
        voters.len() / 2 + 1
    };
    (voters.len() > 1 && remaining < needed).then(|| {
        format!("the quorum needs {needed} servers, and would have {remaining} without {name}; see `sampan member list`")
    })
}
