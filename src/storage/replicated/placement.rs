//! Which nodes should hold a volume. Pure.

use k8s_openapi::api::core::v1::Pod;
use sampan_client::nodes::annotation;
use sampan_client::pod;
use sampan_client::volume_claims::SELECTED_NODE;
use sampan_replication::protocol::State;
use sampan_replication::protocol::arbiter::{Move, Presence, has_quorum_without};
use sampan_types::keys;
use sampan_types::replicated::{MAX_VOLUMES, Phase, ReplicatedVolume};

use super::cluster::{Cluster, is_left_behind, node_of};
use super::fit::SchedulingTrial;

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
        self.cluster.presence(name) == Presence::Ready && !self.cluster.is_cordoned(name)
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
        let fitting = self.best_fitting(&self.cluster.pods_of(self.volume));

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
                !self.holds(node),
                !fitting.contains(node),
                bytes,
            )
        });
        nodes
    }

    /// The standby, if it is in service but could not run all of the volume's running Pods.
    pub(super) fn unsuitable_standby(&self) -> Option<&'a String> {
        let standby = &self.volume.state()?.assignment.standby.node;
        let mut pods = self.cluster.pods_of(self.volume);
        pods.retain(|pod| pod::phase(pod) == "Running");
        if pods.is_empty() || !self.is_schedulable(standby) {
            return None;
        }
        let mut trial = SchedulingTrial::new(self.cluster, self.volume, &pods);
        (trial.count_fitting(standby) < pods.len()).then_some(standby)
    }

    /// The primary and the standby of a new volume.
    pub(super) fn pair(&self) -> Result<[&'a str; 2], Obstacle> {
        let selected = self
            .cluster
            .claim(self.volume)
            .and_then(|claim| annotation(&claim.metadata, SELECTED_NODE));
        // The scheduler has chosen for only one of the Pods.
        let pods = self.cluster.pods_of(self.volume);
        let selected =
            selected.filter(|node| pods.len() < 2 || self.best_fitting(&pods).contains(node));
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
            .is_some_and(|one| annotation(&one.metadata, keys::HOLD).is_some());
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
        let mut pods = Vec::from_iter(group.iter().flat_map(|one| self.cluster.pods_of(one)));
        pods.retain(|pod| !group.iter().any(|volume| is_left_behind(pod, volume)));
        pods.sort_by_key(|pod| pod::uid(pod));
        pods.dedup_by_key(|pod| pod::uid(pod));
        let pair = group
            .iter()
            .max_by_key(|one| &one.status.moved_at)?
            .state()?
            .assignment
            .nodes();

        // Pods that have the volume keep it, whichever nodes the others are pinned to.
        let occupied = pods.iter().filter_map(|pod| self.occupied_by(pod));
        if let Some(node) = occupied.min_by_key(|node| (*node != pair[0], *node != pair[1])) {
            return Some(node);
        }

        let are_ready = pair
            .iter()
            .all(|node| self.cluster.presence(node) == Presence::Ready);
        if pods.is_empty() {
            return pair
                .into_iter()
                .find(|node| are_ready && self.is_schedulable(node));
        }
        let fitting = self.best_fitting(&pods);
        // Copying everything is no answer to a node that merely reboots.
        let others = self.candidates().into_iter().filter(|_| are_ready);
        pair.into_iter()
            .chain(others)
            .find(|node| fitting.contains(node))
            .or(Some(pair[0]))
    }

    /// The nodes that could run the most of these Pods together; none if no Pod fits anywhere.
    fn best_fitting(&self, pods: &[&Pod]) -> Vec<&'a str> {
        if pods.is_empty() {
            return Vec::new();
        }
        let mut trial = SchedulingTrial::new(self.cluster, self.volume, pods);
        let mut best = Vec::new();
        let mut max = 1;
        for node in self.cluster.nodes.keys() {
            // A node that the quorum depends on cannot get the volume, however many Pods it could run.
            if !self.holds(node) && !has_quorum_without(&self.cluster.voters, node) {
                continue;
            }
            let count = trial.count_fitting(node);
            if count > max {
                max = count;
                best.clear();
            }
            if count == max {
                best.push(node.as_str());
            }
        }
        best
    }

    fn holds(&self, node: &str) -> bool {
        self.volume
            .state()
            .is_some_and(|state| state.assignment.replica_on(node).is_some())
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
