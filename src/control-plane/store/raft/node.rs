//! A running member: the state that its tasks share, and the timer that publishes its role and does the housekeeping.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use openraft::async_runtime::WatchReceiver as _;
use openraft::{Config, SnapshotPolicy};
use parking_lot::Mutex;
use sampan_util::task;
use tokio::sync::watch;
use tokio::time::Instant;

use super::barrier::Readers;
use super::election::{Elections, VOTE_TIMEOUT};
use super::integrity::Integrity;
use super::log::Log;
use super::machine::{Machine, Progress, StateMachine};
use super::network::Peers;
use super::rpc::Acknowledged;
use super::worker::Worker;
use super::{MemberId, Raft, RaftOptions, Server, Transport, directory, wire};
use crate::sqlite::{Durability, SpaceLevel};
use crate::{Error, Role, Term};

/// Without contact to a quorum for this long, a member stops serving.
pub(super) const QUORUM_TIMEOUT: Duration = Duration::from_secs(5);
pub(super) const TICK: Duration = Duration::from_millis(500);
/// The log is purged after this many bytes, even if that is few entries.
const SNAPSHOT_BYTES: u64 = 32 << 20;

pub(super) struct Node {
    pub(super) id: MemberId,
    pub(super) cluster_id: String,
    pub(super) options: RaftOptions,
    pub(super) raft: Raft,
    pub(super) log: Log,
    pub(super) machine: Worker<Machine>,
    pub(super) progress: Arc<Progress>,
    pub(super) peers: Peers,
    pub(super) readers: Readers,
    pub(super) elections: Elections,
    pub(super) acknowledged: Acknowledged,
    pub(super) integrity: Integrity,
    /// The desired membership entry of this member.
    pub(super) server: Mutex<Server>,
    /// The leader as far as this member knows.
    pub(super) leader: watch::Sender<Option<Term>>,
    pub(super) role: watch::Sender<Role>,
    /// Why this member has stopped.
    pub(super) ended: watch::Sender<Option<Error>>,
    /// This member shuts down or cannot serve, so another one should lead.
    pub(super) declines_leadership: AtomicBool,
    /// Serializes membership changes.
    pub(super) changing: tokio::sync::Mutex<()>,
    started: Instant,
    /// When a leader with a quorum was last known to exist.
    contact: Mutex<Option<Instant>>,
}

fn config(options: &RaftOptions) -> Result<Config, Error> {
    let millis = |time: Duration| u64::try_from(time.as_millis()).unwrap_or(u64::MAX);
    let timing = &options.timing;
    let config = Config {
        heartbeat_interval: millis(timing.heartbeat),
        // See `election`.
        enable_elect: false,
        election_timeout_min: millis(VOTE_TIMEOUT),
        election_timeout_max: millis(VOTE_TIMEOUT) + 1,
        snapshot_policy: SnapshotPolicy::LogsSinceLast(options.snapshot_entries),
        max_in_snapshot_log_to_keep: options.snapshot_entries / 5,
        // A leader that resumes its term after a power cut reuses the ids of entries that only its followers have.
        enable_leader_restore: Some(false),
        ..Config::default()
    };
    config.validate().map_err(|error| Error::Io {
        what: error.to_string(),
    })
}

impl Node {
    /// Opens the files. Nothing is applied or sent before [`Node::run`].
    pub(super) async fn open(
        options: RaftOptions,
        transport: Arc<dyn Transport>,
    ) -> Result<Self, Error> {
        let (machine, log) = directory::open(&options.files, &options.disk_io)?;
        let (id, progress) = (machine.member, Arc::clone(&machine.progress));
        let cluster_id = machine.replica.cluster_id().to_owned();
        let machine = Worker::spawn("raft-state", machine, &options.disk_io)?;
        let peers = Peers::new(transport);
        for (member, server) in &options.seeds {
            peers.record(*member, server);
        }
        let config = Arc::new(config(&options)?);
        let raft = Raft::build(
            id,
            config,
            peers.clone(),
            log.clone(),
            StateMachine(machine.clone()),
        )
        .await;
        Ok(Self {
            raft: raft.map_err(|error| Error::Io {
                what: error.to_string(),
            })?,
            server: Mutex::new(options.server.clone()),
            id,
            cluster_id,
            options,
            log,
            machine,
            progress,
            peers,
            readers: Readers::default(),
            elections: Elections::default(),
            acknowledged: Acknowledged::default(),
            integrity: Integrity::default(),
            leader: watch::Sender::new(None),
            role: watch::Sender::new(Role::NoQuorum),
            ended: watch::Sender::new(None),
            declines_leadership: AtomicBool::new(false),
            changing: tokio::sync::Mutex::default(),
            started: Instant::now(),
            contact: Mutex::default(),
        })
    }

    /// Starts openraft and this member's tasks, which run until it ends.
    pub(super) fn run(self: &Arc<Self>) {
        self.peers.attach(self);
        self.raft.run();
        self.spawn(|node| async move { node.campaign_forever().await });
        self.spawn(|node| async move { node.recover_forever().await });
        self.spawn(|node| async move { node.scrub_forever().await });
        self.spawn(|node| async move { node.propose_forever().await });
        self.spawn(|node| async move { node.release_forever().await });
        self.spawn(|node| async move { node.read_forever().await });
        self.spawn(|node| async move { node.follow_role().await });
        self.spawn(|node| async move { node.keep_house().await });
        self.spawn(|node| async move { node.announce_forever().await });
        self.spawn(|node| async move { node.manage_members().await });
        if self.options.server.is_witness {
            self.spawn(|node| async move { node.pass_leadership_on().await });
        }
    }

    fn spawn<F: Future<Output = ()> + Send + 'static>(
        self: &Arc<Self>,
        task: impl FnOnce(Arc<Self>) -> F,
    ) {
        let (task, node) = (task::spawn_plain(task(Arc::clone(self))), Arc::clone(self));
        task::spawn_plain(async move {
            let (abort, mut ended) = (task.abort_handle(), node.ended.subscribe());
            tokio::select! {
                biased;
                _ = ended.wait_for(Option::is_some) => abort.abort(),
                // The member cannot work without any of its tasks.
                _ = task => node.end(Error::Unavailable),
            }
        });
    }

    pub(super) fn end(&self, reason: Error) {
        self.ended
            .send_if_modified(|ended| ended.is_none() && ended.replace(reason).is_none());
        self.role.send_replace(Role::NoQuorum);
        self.progress.proposals.close();
    }

    pub(super) fn heard_from_leader(&self) {
        *self.contact.lock() = Some(Instant::now());
        if *self.role.borrow() == Role::NoQuorum {
            self.publish_role();
        }
    }

    /// `None` if there has been no contact since the start.
    pub(super) fn silence(&self) -> Option<Duration> {
        let silence = self.contact.lock().map(|contact| contact.elapsed())?;
        // The only voter is its own majority, however long it has stalled. Requests rarely get past the first test.
        if silence > 2 * TICK && self.is_sole_voter() && self.leads() {
            return Some(Duration::ZERO);
        }
        Some(silence)
    }

    pub(super) fn is_sole_voter(&self) -> bool {
        self.raft.voter_ids().eq([self.id])
    }

    /// The error when no majority has responded in time. The only voter can merely be slow.
    pub(super) fn quorum_error(&self) -> Error {
        if self.is_sole_voter() {
            Error::Timeout
        } else {
            Error::NoQuorum
        }
    }

    /// Fails fast if waiting for a quorum is pointless.
    pub(super) fn check_available(&self) -> Result<(), Error> {
        if self.ended.borrow().is_some() {
            return Err(Error::Unavailable);
        }
        // The role is at most a tick stale, and is cheap enough to check on every request.
        if *self.role.borrow() == Role::NoQuorum
            && let Some(problem) = self.unfit_to_serve()
        {
            return Err(problem);
        }
        match self.silence().unwrap_or_else(|| self.started.elapsed()) > QUORUM_TIMEOUT {
            true => Err(self.quorum_error()),
            false => Ok(()),
        }
    }

    /// The cause of a timeout of a request that was never sent.
    pub(super) fn explain_timeout(&self) -> Error {
        let has_quorum = self.silence().is_some_and(|time| time < QUORUM_TIMEOUT / 2);
        self.unfit_to_serve().unwrap_or(match has_quorum {
            true => Error::Timeout,
            false => self.quorum_error(),
        })
    }

    async fn follow_role(&self) {
        let mut server = self.raft.server_metrics();
        let mut applied_term = self.progress.term.subscribe();
        loop {
            let metrics = server.borrow_and_update().clone();
            let membership = metrics.membership_config.membership();
            membership
                .nodes()
                .for_each(|(id, server)| self.peers.record(*id, server));
            let leader = metrics
                .current_leader
                .map(|_| wire::term_of(metrics.vote.leader_id()));
            if self
                .leader
                .send_if_modified(|known| std::mem::replace(known, leader) != leader)
                && let Some(term) = leader
            {
                let name = membership
                    .get_node(&term.leader)
                    .map(|server| server.name.as_str());
                tracing::info!(
                    leader = name,
                    term = term.number,
                    "the cluster has a new leader"
                );
            }
            self.publish_role();
            tokio::select! {
                biased;
                changed = server.changed() => if changed.is_err() { break },
                _ = applied_term.changed() => {}
                () = tokio::time::sleep(TICK) => {}
            }
        }
        if let Err(error) = &self.raft.metrics().borrow_watched().running_state {
            self.end(Error::Io {
                what: error.to_string(),
            });
        }
    }

    pub(super) fn publish_role(&self) {
        let leading = self.leader.borrow().filter(|term| term.leader == self.id);
        // The first entry of a term commits all before it, so from then on the leader's state is complete.
        let established = leading.filter(|term| *self.progress.term.borrow() == *term);
        if leading.is_some() {
            let acknowledged = self.acknowledged();
            let at = acknowledged.and_then(|age| Instant::now().checked_sub(age));
            let mut contact = self.contact.lock();
            *contact = at.max(*contact);
        }
        let problem = self.unfit_to_serve();
        let has_quorum = self.ended.borrow().is_none()
            && self.silence().is_some_and(|time| time <= QUORUM_TIMEOUT);
        let role = match established {
            _ if !has_quorum || problem.is_some() => Role::NoQuorum,
            Some(term) => Role::Leader(term),
            None => Role::Follower,
        };
        self.role.send_if_modified(|known| {
            if role == Role::NoQuorum && *known != role {
                match &problem {
                    Some(error) => tracing::error!(%error, "requests fail on this server; the others go on"),
                    None => tracing::warn!("lost contact with the quorum; requests fail until a majority of the servers is back"),
                }
            }
            std::mem::replace(known, role) != role
        });
    }

    async fn keep_house(&self) {
        let mut written = Instant::now();
        // The log's size and last applied entry at the previous purge by size.
        let mut mark = (0, None);
        loop {
            tokio::time::sleep(2 * TICK).await;
            self.switch_log_format_if_due();
            let log_fails = self.log.problem().is_some();
            if log_fails || self.log.space() != SpaceLevel::Enough {
                self.log.flush_soon();
            }
            if self.progress.health.problem().is_some() {
                self.machine
                    .post(|machine| drop(machine.write(Durability::Deferred)));
            } else if written.elapsed() >= self.options.files.volatile_delay {
                written = Instant::now();
                self.machine.post(|machine| {
                    machine.write_periodically();
                    machine.replica.release_memory();
                });
                self.log.release_memory();
            }
            let membership = self.membership();
            if membership.nodes().next().is_some() {
                self.log
                    .tidy_marks(|id| id == self.id || membership.get_node(&id).is_some());
            }
            let appended = self.log.appended_bytes();
            if appended - mark.0 >= SNAPSHOT_BYTES && self.hung_disk().is_none() {
                // One interval's entries are retained for members that lag a little.
                let applied = self.progress.applied.borrow().index;
                if let (_, Some(index)) = std::mem::replace(&mut mark, (appended, applied)) {
                    let _ = self.purge_log(index).await;
                }
            }
            if !log_fails && self.hung_disk().is_none() {
                self.purge_inherited_entries().await;
            }
            if log_fails
                || self.should_not_lead()
                || self.declines_leadership.load(Ordering::Acquire)
            {
                self.hand_over(SpaceLevel::Out).await;
            } else if self.log.space() != SpaceLevel::Enough {
                // A leader that is short of space refuses creates for the whole cluster.
                self.hand_over(SpaceLevel::Enough).await;
            }
        }
    }

    /// Purges a log that has grown over several runs. openraft counts entries from the snapshot that each start takes, so it
    /// never purges for a member that restarts often.
    async fn purge_inherited_entries(&self) {
        let kept = self.raft.config().max_in_snapshot_log_to_keep;
        let [purged, snapshot] = {
            let metrics = self.raft.data_metrics();
            let metrics = metrics.borrow_watched();
            [metrics.purged, metrics.snapshot].map(|id| id.map_or(0, |id| id.index))
        };
        let applied = self.progress.applied.borrow().index.unwrap_or_default();
        if snapshot > purged + kept && applied > purged + kept + self.options.snapshot_entries {
            let _ = self.raft.trigger().purge_log(snapshot - kept).await;
        }
    }

    /// Syncs the state and drops the log up to `index`.
    pub(super) async fn purge_log(&self, index: u64) -> Result<(), Error> {
        let mut metrics = self.raft.data_metrics();
        let purge = async {
            // A request is ignored while an earlier snapshot is being built.
            while metrics
                .borrow_and_update()
                .snapshot
                .is_none_or(|id| id.index < index)
            {
                self.raft.trigger().snapshot().await.ok()?;
                let _ = tokio::time::timeout(TICK, metrics.changed()).await;
            }
            self.raft.trigger().purge_log(index).await.ok()
        };
        let purged = tokio::time::timeout(QUORUM_TIMEOUT, purge).await;
        purged.ok().flatten().ok_or(Error::Unavailable)
    }
}
