//! Which nodes should hold a volume. Pure.

use std::sync::Arc;

use k8s_openapi::api::core::v1::Pod;
use sampan_client::nodes::annotation;
use sampan_kubelet::pod;
use sampan_kubelet::volumes::hold::HOLD_ANNOTATION;
use sampan_replication::protocol::State;
use sampan_replication::protocol::arbiter::{Move, Presence, has_quorum_without};
use sampan_replication::resource::{MAX_VOLUMES, Phase, ReplicatedVolume};
use sampan_scheduler::decide::{self, Request};
use sampan_scheduler::pod_info::PodInfo;
use sampan_scheduler::snapshot::Snapshot;

use super::cluster::{Cluster, is_left_behind, node_of};
use crate::local_storage::SELECTED_NODE;
use crate::{Volume, claims_of};

#[derive(Debug, PartialEq, Eq, thiserror::Error)]
pub(super) enum Obstacle {
    #[error("a replicated volume needs two nodes that are ready and not cordoned")]
    SecondNode,
    #[error(
        "a replicated volume needs a third vote, so that the cluster outlives either of its nodes: use three servers, two and a witness, or one server and two agents"
    )]
    ThirdVote,
    #[error("a cluster has at most {MAX_VOLUMES} replicated volumes, including those in the trash")]
    TooMany,
}

pub(super) struct Placement<'a> {
    pub(super) cluster: &'a Cluster,
    pub(super) volume: &'a ReplicatedVolume,
    /// The nodes that have lately failed to hold this volume.
    pub(super) failed: Vec<String>,
}

impl<'a> Placement<'a> {
    fn is_schedulable(&self, name: &str) -> bool {
        let is_cordoned = self
            .cluster
            .nodes
            .get(name)
            .and_then(|node| node.spec.as_ref()?.unschedulable);
        self.cluster.presence(name) == Presence::Ready && is_cordoned != Some(true)
    }

    pub(super) fn is_eligible(&self, node: &str) -> bool {
        self.is_schedulable(node)
            && has_quorum_without(&self.cluster.voters, node)
            && self.failed.iter().all(|one| one != node)
    }

    /// The best first: those of the Pod's other volumes, its own, those that could run the Pod, and those with the least data.
    pub(super) fn candidates(&self) -> Vec<&'a str> {
        let holds = |volume: &ReplicatedVolume, node: &str| {
            volume
                .state()
                .is_some_and(|state| state.assignment.replica_on(node).is_some())
        };
        let group = self.cluster.group_of(self.volume);
        let fitting = self
            .cluster
            .pods_of(self.volume)
            .first()
            .map(|pod| self.fitting(pod))
            .unwrap_or_default();

        let mut nodes = Vec::from_iter(
            self.cluster
                .nodes
                .keys()
                .map(String::as_str)
                .filter(|node| self.is_eligible(node)),
        );
        nodes.sort_by_cached_key(|node| {
            let bytes: u64 = self
                .cluster
                .volumes
                .iter()
                .filter(|one| holds(one, node))
                .map(|one| one.status.bytes)
                .sum();
            (
                !group
                    .iter()
                    .any(|one| one.name() != self.volume.name() && holds(one, node)),
                !holds(self.volume, node),
                !fitting.iter().any(|one| one == node),
                bytes,
            )
        });
        nodes
    }

    /// The standby, if it is in service but could not run one of the volume's Pods.
    pub(super) fn unsuitable_standby(&self) -> Option<&'a String> {
        let standby = &self.volume.state()?.assignment.standby.node;
        let mut pods = self.cluster.pods_of(self.volume).into_iter();
        (self.is_schedulable(standby)
            && pods.any(|pod| pod::phase(pod) == "Running" && !self.fitting(pod).contains(standby)))
        .then_some(standby)
    }

    /// The primary and the standby of a new volume.
    pub(super) fn pair(&self) -> Result<[&'a str; 2], Obstacle> {
        let selected = self
            .cluster
            .claim(self.volume)
            .and_then(|claim| annotation(&claim.metadata, SELECTED_NODE));
        let preferred = self.volume.spec.move_to.as_deref().or(selected);
        let mut nodes = self.candidates();
        nodes.sort_by_key(|node| Some(*node) != preferred);

        match nodes[..] {
            [primary, standby, ..] => Ok([primary, standby]),
            _ if self
                .cluster
                .nodes
                .keys()
                .filter(|node| self.is_schedulable(node))
                .count()
                < 2 =>
            {
                Err(Obstacle::SecondNode)
            }
            _ => Err(Obstacle::ThirdVote),
        }
    }

    /// The next step towards the nodes of the volume's Pods and of their other volumes.
    pub(super) fn next_move(&self) -> Option<Move> {
        let (cluster, volume) = (self.cluster, self.volume);
        let assignment = &volume.state()?.assignment;
        let mut group = cluster.group_of(volume);
        group.retain(|one| one.status.phase == Phase::Bound);

        let primary = volume
            .spec
            .move_to
            .as_deref()
            .or_else(|| self.wanted_primary(&group))?;
        let standby = common_standby(&group, primary);

        // A command that holds the volume has stopped its Pods, and their replacements only wait.
        let is_held = cluster
            .persistent_volume(volume)
            .is_some_and(|one| annotation(&one.metadata, HOLD_ANNOTATION).is_some());
        let mut users = cluster.pods_of(volume);
        users.retain(|pod| self.occupied_by(pod) == volume.primary());
        Move::towards(assignment, primary, standby).filter(|step| match step {
            Move::SwitchOver if is_held => {
                volume.spec.move_to.is_some()
                    && users.iter().all(|pod| pod::phase(pod) != "Running")
            }
            Move::SwitchOver => users.is_empty(),
            Move::Rebuild(node) => self.is_eligible(node),
        })
    }

    /// The Pod's node, unless the Pod was evicted from one that cannot confirm that.
    fn occupied_by(&self, pod: &'a Pod) -> Option<&'a str> {
        node_of(pod).filter(|node| {
            !pod::is_being_deleted(pod) || self.cluster.presence(node) == Presence::Ready
        })
    }

    /// The same for all volumes of the group.
    fn wanted_primary(&self, group: &[&'a ReplicatedVolume]) -> Option<&'a str> {
        let pods = group.iter().flat_map(|one| self.cluster.pods_of(one));
        let pods =
            Vec::from_iter(pods.filter(|pod| !group.iter().any(|one| is_left_behind(pod, one))));
        if let Some(node) = pods.iter().find_map(|pod| self.occupied_by(pod)) {
            return Some(node);
        }

        let pair = group
            .iter()
            .max_by_key(|one| &one.status.moved_at)?
            .state()?
            .assignment
            .nodes();
        let are_ready = pair
            .iter()
            .all(|node| self.cluster.presence(node) == Presence::Ready);
        let Some(pod) = pods.first() else {
            return pair
                .into_iter()
                .find(|node| are_ready && self.is_schedulable(node));
        };
        let fitting = self.fitting(pod);
        // Copying everything is no answer to a node that merely reboots.
        let others = self.candidates().into_iter().filter(|_| are_ready);
        pair.into_iter()
            .chain(others)
            .find(|node| fitting.iter().any(|one| one == node))
            .or(Some(pair[0]))
    }

    /// The nodes that could run the Pod if its replicated volumes were there.
    fn fitting(&self, pod: &Pod) -> Vec<String> {
        let mut snapshot = Snapshot::default();
        for node in self.cluster.nodes.values() {
            snapshot.set_node(node);
        }
        for other in self.cluster.pods.iter().filter(|other| {
            pod::uid(other) != pod::uid(pod) && !pod::is_terminal_phase(pod::phase(other))
        }) {
            snapshot.set_pod(Arc::new(PodInfo::new(other)));
        }

        let mut bare = Pod {
            status: None,
            ..pod.clone()
        };
        let spec = bare.spec.get_or_insert_default();
        (spec.node_name, spec.volumes, spec.resource_claims) = (None, None, None);
        let feasible = decide::search(&Request::new(&PodInfo::new(&bare), &snapshot)).feasible;

        let mut local = self
            .cluster
            .persistent_volumes
            .iter()
            .filter_map(Volume::of);
        let pinned = local.find(|one| {
            one.replicated().is_none()
                && one.host() != self.volume.spec.claim
                && claims_of(pod).contains(&one.claim)
        });
        let names = feasible
            .into_iter()
            .map(|index| snapshot.nodes()[index].name.to_string());
        names
            .filter(|name| pinned.as_ref().is_none_or(|one| one.node == *name))
            .collect()
    }
}

/// The standby of a healthy member. A good copy is not given up for a node that a member has just left, as for lack of space.
fn common_standby<'a>(group: &[&'a ReplicatedVolume], primary: &str) -> Option<&'a str> {
    let states = || group.iter().filter_map(|one| one.state());
    let has_left = |state: &State, node: &str| {
        state.assignment.replica_on(node).is_none()
            && state
                .superseded
                .first()
                .is_some_and(|last| last.node == node)
    };
    let healthy = states().filter(|one| one.in_sync && one.assignment.primary.node == primary);
    healthy
        .map(|one| one.assignment.standby.node.as_str())
        .find(|node| !states().any(|one| has_left(one, node)))
}
