//! The leader's loop: creates ReplicatedVolumes, gives the planners' decisions their time, and stores them.

mod nodes;

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::{Duration, Instant};

use jiff::Timestamp;
use k8s_openapi::api::core::v1::{Node, PersistentVolume, PersistentVolumeClaim, Pod};
use k8s_openapi::apiextensions_apiserver::pkg::apis::apiextensions::v1::CustomResourceDefinition;
use k8s_openapi::apimachinery::pkg::apis::meta::v1::Time;
use sampan_client::warnings::Warnings;
use sampan_client::{
    Client, DeleteOptions, Error, ListParams, ObjectKey, Reconcile, Reconciler, Recorder, crd,
    optional,
};
use sampan_replication::health::{self, Handover};
use sampan_replication::host::port;
use sampan_replication::protocol::arbiter::{self, Move, has_quorum_without};
use sampan_replication::protocol::{Mode, Replica};
use sampan_store::Store;
use sampan_types::keys;
use sampan_types::replicated::{CRD_NAME, Decision, Health, Phase, ReplicatedVolume, Spec};
use sampan_util::Shutdown;
use sampan_volumes::local_storage::{self, awaited_provisioner, volume_name};
use sampan_volumes::{claim_name, claims_in_use};

use super::cluster::Cluster;
use super::placement::Obstacle;
use super::{advice, lifecycle, name_in, new_volume, publish};

/// For a fault that is unlikely to pass by itself.
const GRACE: Duration = Duration::from_secs(5);
/// A switchover without progress for this long needs its owner.
const STUCK_AFTER: Duration = Duration::from_secs(60);
/// How long a node that could not hold a volume is not tried again.
const FAILURE_TTL: Duration = Duration::from_mins(30);

#[derive(Clone)]
pub struct Datastore {
    pub store: Arc<dyn Store>,
    /// The names of the servers that make up its quorum.
    pub voters: Arc<dyn Fn() -> Vec<String> + Send + Sync>,
}

pub async fn run(client: Client, datastore: Datastore, stop: Shutdown) {
    let warnings = Warnings::new(Recorder::new(client.clone(), "replicated-storage", ""));
    let mut controller = Controller {
        datastore,
        warnings,
        timers: Timers::default(),
        failures: BTreeMap::new(),
        follows_all_claims: false,
    };
    Reconciler::new(client, stop)
        .run("replicated-storage-controller", &mut controller)
        .await;
}

/// What a timer of a volume waits on. Another value starts it anew.
#[derive(PartialEq)]
enum Condition {
    Phase(Phase),
    /// With the epoch in which it was made, and its delay.
    Proposal(u64, (Decision, Duration)),
    Creating(Replica, Duration),
    Away(Replica, Duration),
    /// A Warning with this reason or message.
    Warning(String),
    StuckStandby,
    Handover,
}

/// The deadlines of conditions that have held in every reconcile since they began.
#[derive(Default)]
struct Timers {
    earlier: Vec<((String, Condition), Instant)>,
    current: Vec<((String, Condition), Instant)>,
}

impl Timers {
    fn has_lasted(
        &mut self,
        volume: &ReplicatedVolume,
        condition: Condition,
        time: Duration,
    ) -> bool {
        let key = (volume.name().to_owned(), condition);
        let deadline = self
            .earlier
            .iter()
            .find(|(known, _)| *known == key)
            .map_or(Instant::now() + time, |(_, deadline)| *deadline);
        self.current.push((key, deadline));
        deadline <= Instant::now()
    }

    fn finish(&mut self, api: &Reconciler, began: Instant) {
        self.earlier = std::mem::take(&mut self.current);
        if let Some(next) = self
            .earlier
            .iter()
            .map(|(_, deadline)| deadline)
            .filter(|deadline| **deadline > began)
            .min()
        {
            api.again_after(next.saturating_duration_since(Instant::now()));
        }
    }
}

struct Controller {
    datastore: Datastore,
    warnings: Warnings,
    timers: Timers,
    /// By volume and node.
    failures: BTreeMap<(String, String), Instant>,
    /// Until the class is used, only claims that wait for it cause a reconcile.
    follows_all_claims: bool,
}

fn is_waiting(claim: &PersistentVolumeClaim) -> bool {
    awaited_provisioner(claim) == Some(keys::REPLICATED_PROVISIONER)
}

/// `claim` is `NAMESPACE/NAME`.
fn promote_command(claim: &str, node: &str) -> String {
    let (namespace, name) = claim.split_once('/').unwrap_or_default();
    format!("sampan volume promote {name} -n {namespace} --node {node}")
}

impl Reconcile for Controller {
    async fn reconcile(&mut self, api: &Reconciler) -> Result<(), Error> {
        let Some(mut cluster) = self.observe(api).await? else {
            return Ok(());
        };
        let (client, began, mut result) = (&api.client, Instant::now(), Ok(()));
        self.failures.retain(|_, at| at.elapsed() < FAILURE_TTL);

        // One volume's error must not hold up the failover of another.
        for index in 0..cluster.volumes.len() {
            let updated = self.update(client, &cluster, &cluster.volumes[index]).await;
            result = result.and(updated.map(|volume| cluster.volumes[index] = volume));
        }
        for (name, node) in &cluster.nodes {
            result = result.and(publish::label_node(client, &cluster, name, node).await);
        }
        for volume in &cluster.volumes {
            result = result
                .and(publish::volume(client, &self.warnings.recorder, &cluster, volume).await);
        }
        for claim in cluster.claims.iter().filter(|claim| is_waiting(claim)) {
            result = result.and(self.provision(client, &cluster, claim).await);
        }

        self.timers.finish(api, began);
        self.warnings.finish(api);
        result
    }
}

impl Controller {
    /// `None` in a cluster that has never used the class.
    async fn observe(&mut self, api: &Reconciler) -> Result<Option<Cluster>, Error> {
        let lister = api.follow(is_waiting).await;
        let claims = lister.list(None);
        let own = ListParams::fields(format!("metadata.name={CRD_NAME}"));
        if let Some(crd) = api
            .follow_with::<CustomResourceDefinition>(None, own, |_| true)
            .await
            .get_bytes(&ObjectKey::new("", CRD_NAME))
        {
            if ReplicatedVolume::is_outdated_definition(&crd) {
                crd::define::<ReplicatedVolume>(&api.client).await?;
            }
            api.follow::<ReplicatedVolume>(|_| true).await;
        } else if !claims.iter().any(|claim| is_waiting(claim)) {
            return Ok(None);
        }
        if !std::mem::replace(&mut self.follows_all_claims, true) {
            let wake = api.waker();
            lister.on_change(move |_| wake());
        }

        api.follow::<PersistentVolume>(|one| name_in(one).is_some() || local_storage::is_ours(one))
            .await;
        let nodes = api.follow::<Node>(|_| true).await.list(None).into_iter();
        Ok(Some(Cluster {
            claims,
            classes: api.follow(|_| true).await.list(None),
            nodes: nodes
                .map(|node| (ObjectKey::of(&node.metadata).name, node))
                .collect(),
            pods: api
                .follow::<Pod>(|pod| !claims_in_use(pod).is_empty())
                .await
                .list(None),
            // Deletions depend on these two, so they are not read from a cache.
            volumes: crd::list::<ReplicatedVolume>(&api.client).await?,
            persistent_volumes: api.client.list(None, &ListParams::default()).await?,
            voters: (self.datastore.voters)(),
        }))
    }

    async fn provision(
        &mut self,
        client: &Client,
        cluster: &Cluster,
        claim: &PersistentVolumeClaim,
    ) -> Result<(), Error> {
        let persistent_volume = volume_name(claim);
        let is_new = cluster
            .volumes
            .iter()
            .all(|one| one.spec.persistent_volume != persistent_volume);
        let Some(class) = cluster
            .class_of(claim)
            .filter(|class| is_new && class.provisioner == keys::REPLICATED_PROVISIONER)
        else {
            return Ok(());
        };
        if let Err(why) = lifecycle::check(claim) {
            self.warnings
                .raise(claim, "ProvisioningFailed", why.to_string());
            return Ok(());
        }
        let parameters = class.parameters.iter().flat_map(|all| all.keys());
        for ignored in parameters.chain(class.mount_options.iter().flatten()) {
            self.warnings.raise(
                claim,
                "ParameterIgnored",
                format!(
                    "a replicated volume has no parameters or mount options; {ignored} is ignored"
                ),
            );
        }

        let (claim_name, storage_class) = (
            claim_name(&ObjectKey::of(&claim.metadata)),
            ObjectKey::of(&class.metadata).name,
        );
        if cluster
            .volumes
            .iter()
            .any(|one| one.status.phase == Phase::Trashed && one.spec.claim == claim_name)
        {
            let message = "this claim starts empty, and the data of an earlier one is in the trash; `sampan volume restore` brings that back";
            self.warnings
                .raise(claim, "VolumeInTrash", message.to_owned());
        }
        let spec = Spec {
            claim: claim_name,
            persistent_volume,
            storage_class,
            ..Spec::default()
        };
        let volume = new_volume(claim.metadata.uid.as_deref().unwrap_or_default(), spec);
        crd::define_and_create(client, &volume)
            .await
            .map(drop)
            .inspect_err(|error| {
                self.warnings
                    .raise(claim, "ProvisioningFailed", error.to_string())
            })
    }

    /// Stores the volume's next state by compare-and-swap, and returns it.
    async fn update(
        &mut self,
        client: &Client,
        cluster: &Cluster,
        old: &ReplicatedVolume,
    ) -> Result<ReplicatedVolume, Error> {
        let (mut volume, now) = (old.clone(), Timestamp::now());
        let timeline = self.datastore.store.status().timeline();
        lifecycle::follow(cluster, &mut volume, timeline, now);
        let expiry = self.expiry(&volume, now);
        if expiry.is_some() {
            volume.status.phase = Phase::Deleting;
        }

        let mut decision = None;
        if volume.status.phase == Phase::Deleting {
            let holders = volume
                .state()
                .into_iter()
                .flat_map(|state| state.reports.keys());
            let holders = Vec::from_iter(
                holders
                    .filter(|node| cluster.nodes.contains_key(*node))
                    .cloned(),
            );
            volume.status.message = format!(
                "these nodes have yet to delete their copies: {}",
                holders.join(", ")
            );
            volume.metadata.finalizers.iter_mut().for_each(|all| {
                all.retain(|one| one != keys::REPLICAS_FINALIZER || !holders.is_empty())
            });
        } else {
            self.place(client, cluster, &mut volume).await?;
            decision = self.arbitrate(cluster, &mut volume, now);
            self.explain(cluster, &mut volume);
        }

        if volume != *old {
            volume = client.update(&volume).await?;
            self.announce(cluster, &volume, decision, expiry);
        }
        if volume.status.phase == Phase::Deleting
            && volume.metadata.deletion_timestamp.is_none()
            && cluster.persistent_volume(&volume).is_none()
        {
            optional(
                client
                    .delete::<ReplicatedVolume>(None, volume.name(), &DeleteOptions::default())
                    .await,
            )?;
        }
        Ok(volume)
    }

    /// The reason and the wording of the event, if the volume's time is up.
    fn expiry(
        &mut self,
        volume: &ReplicatedVolume,
        now: Timestamp,
    ) -> Option<(&'static str, &'static str)> {
        if self.timers.has_lasted(
            volume,
            Condition::Phase(volume.status.phase),
            lifecycle::time_left(volume, now)?,
        ) {
            return Some(("VolumeTrashExpired", "after 7 days"));
        }
        let state = volume.state()?;
        let is_pressed = |node: &str| {
            state
                .report(node)
                .is_some_and(|report| report.disk_pressure)
        };
        state
            .assignment
            .nodes()
            .into_iter()
            .any(is_pressed)
            .then_some(("VolumeTrashEvicted", "early, because a disk is nearly full"))
    }

    fn arbitrate(
        &mut self,
        cluster: &Cluster,
        volume: &mut ReplicatedVolume,
        now: Timestamp,
    ) -> Option<Decision> {
        volume.status.cordoned = cluster.was_primary_cordoned(volume);
        let state = volume.state()?;
        let [primary, standby] = state.assignment.nodes().map(|node| cluster.presence(node));
        let is_bound = volume.status.phase == Phase::Bound;
        let wanted = is_bound
            .then(|| {
                self.rebuild(cluster, volume, state)
                    .or_else(|| self.placement(cluster, volume).next_move())
            })
            .flatten();
        let observed = arbiter::Observed {
            timeline: self.datastore.store.status().timeline(),
            primary,
            standby,
            is_drained: cluster.is_drained(volume),
            wanted,
        };
        let due = arbiter::decide(state, &observed).filter(|proposal| {
            self.timers.has_lasted(
                volume,
                Condition::Proposal(state.assignment.epoch, proposal.clone()),
                proposal.1,
            )
        });

        let is_open = |node: &String| {
            state.assignment.mode == Mode::Creating
                || (*node != state.assignment.primary.node
                    && self.placement(cluster, volume).is_eligible(node))
        };
        volume.spec.move_to = volume.spec.move_to.clone().filter(is_open);

        let ((decision, _), state) = (due?, volume.status.replication.as_mut()?);
        let before = state.assignment.primary.node.clone();
        if decision == Decision::RejectStandby {
            // After a crash or 0.3.0, a difference has a known cause. Otherwise either disk may be the bad one.
            let standby = state.trust(&state.assignment.standby).unwrap_or_default();
            volume.status.differed =
                standby.verified || (volume.status.differed && !standby.is_inherited());
        }
        state.apply(decision.clone());
        if state.assignment.primary.node != before {
            volume.status.moved_at = Some(Time(now));
        }
        if state.in_sync || volume.status.degraded_at.is_none() {
            let revision = self.datastore.store.status().revision;
            volume.status.degraded_revision = (!state.in_sync).then_some(revision);
        }
        volume.status.degraded_at =
            (!state.in_sync).then(|| volume.status.degraded_at.clone().unwrap_or(Time(now)));
        Some(decision)
    }

    fn explain(&mut self, cluster: &Cluster, volume: &mut ReplicatedVolume) {
        let mut promotable = None;
        let status = &mut volume.status;
        if let Some(state) = &status.replication {
            let nodes = state.assignment.nodes();
            let assessment = health::assess(
                state,
                nodes.map(|node| cluster.presence(node)),
                port(status.slot),
                status.differed,
            );
            promotable.clone_from(&assessment.promotable);
            status.remedy = assessment
                .promotable
                .map(|node| promote_command(&volume.spec.claim, &node));
            (status.health, status.message) = match assessment.health {
                Health::Healthy
                    if !nodes
                        .iter()
                        .all(|node| has_quorum_without(&cluster.voters, node)) =>
                {
                    (Health::Degraded, Obstacle::ThirdVote.to_string())
                }
                health => (health, assessment.message),
            };
        }
        if let Some(node) = &promotable {
            advice::prefer_newer_snapshot(cluster, volume, node);
        }
        self.explain_handover(cluster, volume);
        advice::flag_drained_copy(cluster, volume);

        let Some(claim) = cluster.claim(volume) else {
            return;
        };
        if let Err(why) = lifecycle::check(claim) {
            self.warnings
                .raise(claim, "VolumeResizeFailed", why.to_string());
        }
        if let Some(node) = self.placement(cluster, volume).unsuitable_standby()
            && self.timers.has_lasted(
                volume,
                Condition::Warning("StandbyUnsuitable".to_owned()),
                6 * GRACE,
            )
        {
            let message = format!(
                "the Pod could not run on the standby, node {node}; check its selectors, tolerations, requests and other volumes"
            );
            self.warnings.raise(claim, "StandbyUnsuitable", message);
        }
        for warning in advice::warnings(cluster, volume) {
            if self
                .timers
                .has_lasted(volume, Condition::Warning(warning.reason.to_owned()), GRACE)
            {
                self.warnings.raise(claim, warning.reason, warning.message);
            }
        }

        let (reason, delay) = match volume.status.health {
            Health::Healthy => return,
            Health::Creating => ("ProvisioningFailed", 2 * GRACE),
            Health::Degraded => ("VolumeDegraded", 6 * GRACE),
            Health::Unavailable => ("VolumeUnavailable", 6 * GRACE),
        };
        if volume.state().is_none()
            || self.timers.has_lasted(
                volume,
                Condition::Warning(volume.status.message.clone()),
                delay,
            )
        {
            self.warnings
                .raise(claim, reason, volume.status.message.clone());
        }
    }

    /// Says what the standby of an unavailable volume waits for, and offers the way out if that makes no progress.
    fn explain_handover(&mut self, cluster: &Cluster, volume: &mut ReplicatedVolume) {
        volume.status.stuck = false;
        let is_unavailable = volume.status.health == Health::Unavailable;
        let Some(state) = volume.state().filter(|_| is_unavailable) else {
            return;
        };
        let presences = state.assignment.nodes().map(|node| cluster.presence(node));
        let Some(handover) = Handover::of(state, presences) else {
            return;
        };

        let is_in_doubt = match handover {
            Handover::Flushing => false,
            Handover::Blocked => true,
            // A shutdown is not hurried before a Pod waits for the other node.
            Handover::Silent => {
                self.placement(cluster, volume).next_move() == Some(Move::SwitchOver)
            }
        };
        let is_stuck = is_in_doubt
            && self
                .timers
                .has_lasted(volume, Condition::Handover, STUCK_AFTER);
        let message = handover.message(state, is_stuck);
        let command = promote_command(&volume.spec.claim, &state.assignment.standby.node);

        volume.status.message = message;
        volume.status.remedy = is_stuck.then_some(command);
        volume.status.stuck = is_stuck;
    }

    fn announce(
        &self,
        cluster: &Cluster,
        volume: &ReplicatedVolume,
        decision: Option<Decision>,
        expiry: Option<(&str, &str)>,
    ) {
        let recorder = &self.warnings.recorder;
        if let Some((reason, when)) = expiry {
            recorder.warning(
                volume,
                reason,
                format!(
                    "removed the former data of claim {} from the trash {when}",
                    volume.spec.claim
                ),
            );
        }
        let Some(decision) = decision else { return };
        tracing::info!(
            volume = volume.name(),
            claim = volume.spec.claim,
            ?decision,
            "changed the state of a replicated volume"
        );

        let (Some(claim), Some(node)) = (cluster.claim(volume), volume.primary()) else {
            return;
        };
        match decision {
            Decision::Swap(Mode::Alone) => recorder.warning(
                claim,
                "VolumeFailedOver",
                format!("node {node} has taken over, with all writes that had been flushed to disk; any that were only in the other node's memory are lost"),
            ),
            Decision::Enter(Mode::Releasing) => recorder.normal(
                claim,
                "VolumeReleasing",
                format!("the volume moves once node {node} has written all of its data to disk"),
            ),
            Decision::Swap(_) => recorder.normal(
                claim,
                "VolumeSwitchedOver",
                format!("the volume is now on node {node}"),
            ),
            Decision::RejectStandby => recorder.warning(
                claim,
                "ReplicaDiffers",
                format!("the standby differs from the copy on node {node}, and is built anew; check the app's data"),
            ),
            Decision::Rebuild(node) => recorder.normal(
                claim,
                "ReplicaRebuilding",
                format!("building a new copy on node {node}"),
            ),
            _ => {}
        }
    }
}
