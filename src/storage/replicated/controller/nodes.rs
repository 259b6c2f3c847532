//! Gives a volume its nodes, and replaces those that fail it.

use std::time::{Duration, Instant};

use rand::seq::IteratorRandom as _;
use sampan_client::nodes::annotation;
use sampan_client::{Client, Error};
use sampan_replication::protocol::arbiter::{Move, Presence};
use sampan_replication::protocol::{Mode, State};
use sampan_types::keys;
use sampan_types::replicated::{MAX_VOLUMES, ReplicatedVolume};
use sampan_volumes::local_storage;

use super::{Condition, Controller, GRACE};
use crate::cluster::Cluster;
use crate::placement::{Obstacle, Placement};

/// A copy that is away for this long is built anew. A reboot or an upgrade takes less.
const REBUILD_AFTER_SECONDS: u32 = 600;
/// Creating a copy may include the installation of the tools.
const CREATE_TIMEOUT: Duration = Duration::from_mins(5);

impl Controller {
    pub(super) fn placement<'a>(
        &self,
        cluster: &'a Cluster,
        volume: &'a ReplicatedVolume,
    ) -> Placement<'a> {
        let failed = self
            .failures
            .keys()
            .filter(|(name, _)| name == volume.name());
        Placement {
            cluster,
            volume,
            failed: failed.map(|(_, node)| node.clone()).collect(),
        }
    }

    fn note_failure(&mut self, volume: &ReplicatedVolume, node: &str) {
        self.failures
            .insert((volume.name().to_owned(), node.to_owned()), Instant::now());
    }

    /// Chooses two nodes for a volume that holds no data yet.
    pub(super) async fn place(
        &mut self,
        client: &Client,
        cluster: &Cluster,
        volume: &mut ReplicatedVolume,
    ) -> Result<(), Error> {
        let timeline = self.datastore.store.status().timeline();
        let needs_nodes = match volume.state() {
            None => true,
            Some(state) if state.timeline != timeline => false,
            Some(state) if state.recovering => is_lost_with_backup(cluster, volume, state),
            Some(state) => {
                state.assignment.mode == Mode::Creating
                    && self.has_failed_creation(cluster, volume, state)
            }
        };
        if !needs_nodes {
            return Ok(());
        }

        // At random, because a node may still run a volume that a restored cluster does not know.
        let is_free = |slot: &u16| {
            cluster
                .volumes
                .iter()
                .all(|one| one.state().is_none() || one.status.slot != *slot)
        };
        let slot = (0..MAX_VOLUMES)
            .filter(is_free)
            .choose(&mut rand::rng())
            .ok_or(Obstacle::TooMany);
        let (slot, [primary, standby]) = match slot.and_then(|slot| {
            Ok((
                slot,
                self.placement(cluster, volume).pair()?.map(str::to_owned),
            ))
        }) {
            Ok(found) => found,
            Err(obstacle) => {
                volume.status.message = obstacle.to_string();
                return Ok(());
            }
        };

        let directory = local_storage::node::root(client, None, "".as_ref()).await?;
        (volume.status.slot, volume.status.directory) = (
            slot,
            directory
                .is_absolute()
                .then(|| directory.display().to_string()),
        );
        let state = volume.status.replication.get_or_insert_with(|| State {
            timeline,
            ..State::default()
        });
        volume.spec.awaits_data |= state.recovering;
        state.create(&primary, &standby);
        Ok(())
    }

    fn has_failed_creation(
        &mut self,
        cluster: &Cluster,
        volume: &ReplicatedVolume,
        state: &State,
    ) -> bool {
        let mut has_failed = false;
        for replica in [&state.assignment.primary, &state.assignment.standby] {
            let has_error = state
                .report(&replica.node)
                .is_some_and(|report| report.error.is_some());
            let timeout = if has_error || cluster.presence(&replica.node) != Presence::Ready {
                GRACE
            } else {
                CREATE_TIMEOUT
            };
            if (timeout == GRACE || state.device(replica).is_none())
                && self.timers.has_lasted(
                    volume,
                    Condition::Creating(replica.clone(), timeout),
                    timeout,
                )
            {
                self.note_failure(volume, &replica.node);
                has_failed = true;
            }
        }

        // Copies that cannot become equal are no fault of either node. They hold no data yet, so they are created again.
        let is_stuck = state.has_difference()
            || state.has_diverged()
            || state.is_suspect(&state.assignment.primary)
            || state.is_suspect(&state.assignment.standby);
        has_failed
            || (is_stuck
                && self
                    .timers
                    .has_lasted(volume, Condition::StuckStandby, 6 * GRACE))
    }

    /// Replaces a standby that is lost, or stays away.
    pub(super) fn rebuild(
        &mut self,
        cluster: &Cluster,
        volume: &ReplicatedVolume,
        state: &State,
    ) -> Option<Move> {
        let (standby, presence) = (
            &state.assignment.standby,
            cluster.presence(&state.assignment.standby.node),
        );
        let is_new = standby.since == state.assignment.epoch;
        let is_lost = !is_new && (state.is_missing(&standby.node) || state.has_diverged());
        let is_attached = state
            .last_device(standby)
            .is_some_and(|device| device.is_attached());
        let has_error = !is_attached
            && state
                .report(&standby.node)
                .is_some_and(|one| one.error.is_some());

        let timeout = match presence {
            _ if is_lost => GRACE,
            Presence::Gone => GRACE,
            // A node whose disk hangs still shows its device, but cannot record the present epoch.
            Presence::Ready if is_attached && state.device(standby).is_some() => return None,
            Presence::Ready if is_new && has_error => 6 * GRACE,
            _ => Duration::from_secs(
                volume
                    .spec
                    .rebuild_after_seconds
                    .unwrap_or(REBUILD_AFTER_SECONDS)
                    .into(),
            ),
        };
        if !self
            .timers
            .has_lasted(volume, Condition::Away(standby.clone(), timeout), timeout)
        {
            return None;
        }

        if !is_lost && presence == Presence::Ready {
            self.note_failure(volume, &standby.node);
        }
        let mut candidates = self.placement(cluster, volume).candidates().into_iter();
        candidates
            .find(|node| Some(*node) != volume.primary())
            .map(|node| Move::Rebuild(node.to_owned()))
    }
}

/// After `sampan restore --from` onto blank disks, the last snapshot needs a new volume to go into.
fn is_lost_with_backup(cluster: &Cluster, volume: &ReplicatedVolume, state: &State) -> bool {
    cluster
        .persistent_volume(volume)
        .is_some_and(|bound| annotation(&bound.metadata, keys::RECOVER).is_some())
        && state
            .assignment
            .nodes()
            .iter()
            .all(|node| state.is_missing(node))
        && state
            .reports
            .keys()
            .filter_map(|node| state.report(node))
            .all(|report| report.assignment.is_none())
}
