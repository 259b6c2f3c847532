//! openraft's state machine: applies entries to the replica, feeds the sink, and responds to this member's writers.

use std::io;
use std::sync::Arc;

use futures_util::{Stream, TryStreamExt as _};
use openraft::storage::{EntryResponder, RaftStateMachine};
use openraft::type_config::alias::{SnapshotOf, StoredMembershipOf};
use openraft::{EntryPayload, RaftSnapshotBuilder, StoredMembership};
use parking_lot::Mutex;
use tokio::sync::watch;

use super::history::History;
use super::propose::Proposals;
use super::snapshot::{SnapshotSource, Spool};
use super::worker::{DiskHealth, Worker};
use super::{Entry, LogId, MemberId, Position, Types, wire};
use crate::sqlite::{Durability, Replica};
use crate::{Error, NoSink, Revision, Sink, SqliteOptions, Term};

/// Applied changes are written once they reach this size.
const WRITE_BYTES: usize = 1 << 20;

/// The state that has been applied and passed to the sink.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub(super) struct Applied {
    pub(super) id: Option<LogId>,
    pub(super) index: Option<u64>,
    /// The entry that holds the applied membership.
    pub(super) membership: Option<LogId>,
    pub(super) revision: Revision,
    pub(super) compacted: Revision,
    pub(super) keys: u64,
}

#[derive(Default)]
pub(super) struct Progress {
    pub(super) applied: watch::Sender<Applied>,
    /// The term of the last applied entry; a separate channel because it rarely changes.
    pub(super) term: watch::Sender<Term>,
    pub(super) history: Mutex<History>,
    pub(super) proposals: Proposals,
    pub(super) health: DiskHealth,
}

pub(super) struct Machine {
    pub(super) replica: Replica,
    pub(super) member: MemberId,
    pub(super) position: Position,
    pub(super) sink: Arc<dyn Sink>,
    pub(super) progress: Arc<Progress>,
    pub(super) incoming: Option<Spool>,
    /// The last entry in the file, and how it was written.
    written: (Option<LogId>, Durability),
    /// The revision at the last call of [`Machine::write_periodically`].
    period_start: Revision,
}

impl Machine {
    pub(super) fn open(options: &SqliteOptions) -> Result<Self, Error> {
        let (replica, position) =
            Replica::open(options).map_err(|error| error.at(&options.database()))?;
        let position: wire::Position = wire::decode(position.into())?;
        let (member, terms) = (position.member, position.terms());
        let position: Position = position.try_into()?;
        let machine = Self {
            replica,
            member,
            written: (position.last_log_id, Durability::Synced),
            position,
            sink: Arc::new(NoSink),
            progress: Arc::default(),
            incoming: None,
            period_start: 0,
        };
        machine.restart_history(terms);
        machine.publish();
        Ok(machine)
    }

    /// 0 before the first entry.
    pub(super) fn applied_index(&self) -> u64 {
        self.position.last_log_id.map_or(0, |id| id.index)
    }

    fn restart_history(&self, terms: Vec<LogId>) {
        let history = History::new(terms, self.position.last_log_id, self.replica.hash());
        *self.progress.history.lock() = history;
    }

    fn stored_position(&self) -> wire::Position {
        let history = self.progress.history.lock();
        wire::Position::new(self.member, &self.position, history.terms())
    }

    pub(super) fn export(&mut self) -> Result<SnapshotSource, Error> {
        self.write(Durability::Deferred)?;
        Ok(SnapshotSource::new(
            self.replica.export()?,
            self.stored_position(),
        ))
    }

    pub(super) fn apply(&mut self, entries: Vec<Entry>) -> Result<(), Error> {
        // Log replication has made any partially received snapshot obsolete.
        self.incoming = None;
        let (mut events, mut responses) = (Vec::new(), Vec::new());
        for Entry { log_id, payload } in entries {
            match payload {
                EntryPayload::Blank => {}
                EntryPayload::Membership(membership) => {
                    self.position.last_membership = StoredMembership::new(Some(log_id), membership);
                }
                EntryPayload::Normal(proposal) => match self.progress.proposals.claim(&proposal) {
                    // The originals carry attachments, which save the sink from decoding.
                    Some(own) => {
                        let apply = |transaction| self.replica.apply(transaction, &mut events);
                        let results: Vec<_> = own.transactions().map(apply).collect();
                        responses.push((own, results));
                    }
                    None => {
                        for transaction in proposal.transactions()? {
                            // The proposing member computes the same result and reports it.
                            let _ = self.replica.apply(&transaction, &mut events);
                        }
                    }
                },
            }
            self.position.last_log_id = Some(log_id);
            self.progress
                .history
                .lock()
                .push(log_id, self.replica.hash());
        }
        if !events.is_empty() {
            self.sink.committed(&events);
        }
        self.publish();
        for (own, results) in responses {
            own.respond(results);
        }
        Ok(())
    }

    pub(super) fn publish(&self) {
        let last = self.position.last_log_id;
        self.progress.applied.send_replace(Applied {
            id: last,
            index: last.map(|id| id.index),
            membership: *self.position.last_membership.log_id(),
            revision: self.replica.revision(),
            compacted: self.replica.compacted(),
            keys: self.replica.keys() as u64,
        });
        let term = last.map_or_else(Term::default, |id| wire::term_of(&id.leader_id));
        if *self.progress.term.borrow() != term {
            self.progress.proposals.supersede(term);
            self.progress.term.send_replace(term);
        }
    }

    /// Brings the file up to date.
    pub(super) fn write(&mut self, durability: Durability) -> Result<(), Error> {
        let last = self.position.last_log_id;
        if self.written == (last, durability) || self.written == (last, Durability::Synced) {
            return Ok(());
        }
        self.write_anyway(durability)
    }

    pub(super) fn write_anyway(&mut self, durability: Durability) -> Result<(), Error> {
        let position = wire::encode(&self.stored_position());
        let result = self.replica.write(&position, durability);
        let result = result.map_err(|error| error.at(&self.replica.database_path()));
        self.progress.health.record("state.db", result)?;
        self.written = (self.position.last_log_id, durability);
        self.publish();
        Ok(())
    }

    /// The log holds everything, so the file need not follow renewals: they are obsolete before long. It does follow what a
    /// backup of a crashed server must not lack.
    pub(super) fn write_periodically(&mut self) {
        let expired = std::mem::replace(&mut self.period_start, self.replica.revision());
        self.replica.drop_expired(expired);
        if self.replica.has_durable_unwritten()
            || *self.position.last_membership.log_id() > self.written.0
        {
            let _ = self.write(Durability::Deferred);
        }
    }

    fn write_if_due(&mut self) {
        // After a failure the node's timer retries, not every entry.
        if self.replica.unwritten_bytes() < WRITE_BYTES || self.progress.health.problem().is_some()
        {
            return;
        }
        self.replica.drop_expired(0);
        if self.replica.unwritten_bytes() >= WRITE_BYTES / 8 * 7 {
            let _ = self.write(Durability::Deferred);
        }
    }

    fn install(&mut self, position: Position, spool: &Spool) -> Result<(), Error> {
        let terms = spool.position.terms();
        let encoded = wire::encode(&wire::Position::new(self.member, &position, &terms));
        let records = || spool.records();
        let result = (self.replica).replace(spool.revision, records, &encoded, &*self.sink);
        self.progress.health.record("state.db", result)?;
        self.written = (position.last_log_id, Durability::Synced);
        self.position = position;
        self.restart_history(terms);
        // The snapshot may or may not contain the proposals in flight.
        self.progress.proposals.abandon();
        self.publish();
        tracing::info!(
            revision = spool.revision,
            keys = self.replica.keys(),
            "installed a snapshot from the leader"
        );
        Ok(())
    }
}

/// Building a snapshot only syncs `state.db`; rows are read when a snapshot is sent.
pub(crate) enum SnapshotData {
    Local(StateMachine),
    Received(Box<Spool>),
}

impl SnapshotData {
    /// Local data is only installed by openraft's storage tests.
    async fn into_spool(self) -> Result<Spool, Error> {
        let spool = |machine: &mut Machine| {
            let (mut source, mut incoming) = (machine.export()?, None);
            loop {
                let (directory, chunk) = (machine.replica.directory(), source.chunk()?);
                if let Some(spool) = Spool::receive(&mut incoming, directory, &chunk)? {
                    return Ok(spool);
                }
            }
        };
        match self {
            Self::Received(spool) => Ok(*spool),
            Self::Local(StateMachine(worker)) => worker.run(spool).await,
        }
    }
}

#[derive(Clone)]
pub(crate) struct StateMachine(pub(super) Worker<Machine>);

impl RaftSnapshotBuilder<Types> for StateMachine {
    type SnapshotData = SnapshotData;

    /// openraft purges the log up to the result, so the state must be on disk.
    async fn build_snapshot(&mut self) -> io::Result<SnapshotOf<Types, SnapshotData>> {
        let sync = |machine: &mut Machine| {
            machine.write(Durability::Synced)?;
            Ok(machine.position.clone())
        };
        Ok(openraft::Snapshot {
            meta: self.0.persist(sync).await?,
            snapshot: SnapshotData::Local(self.clone()),
        })
    }
}

impl RaftStateMachine<Types> for StateMachine {
    type SnapshotData = SnapshotData;
    type SnapshotBuilder = Self;

    async fn applied_state(&mut self) -> io::Result<(Option<LogId>, StoredMembershipOf<Types>)> {
        let position = self
            .0
            .persist(|machine| Ok(machine.position.clone()))
            .await?;
        Ok((position.last_log_id, position.last_membership))
    }

    async fn apply<S>(&mut self, entries: S) -> io::Result<()>
    where
        S: Stream<Item = io::Result<EntryResponder<Types>>> + Unpin + Send,
    {
        let (entries, responders): (Vec<_>, Vec<_>) = entries.try_collect().await?;
        let (reply, applied) = tokio::sync::oneshot::channel();
        self.0.post(move |machine| {
            let _ = reply.send(machine.apply(entries));
            machine.write_if_due();
        });
        let applied = applied.await.unwrap_or(Err(Error::Unavailable));
        applied.map_err(io::Error::other)?;
        for responder in responders.into_iter().flatten() {
            responder.send(());
        }
        Ok(())
    }

    async fn get_snapshot_builder(&mut self) -> Self {
        self.clone()
    }

    async fn install_snapshot(
        &mut self,
        position: &Position,
        data: SnapshotData,
    ) -> io::Result<()> {
        let spool = Arc::new(data.into_spool().await.map_err(io::Error::other)?);
        let position = position.clone();
        self.0
            .persist(move |machine| machine.install(position, &spool))
            .await
    }

    async fn get_current_snapshot(
        &mut self,
    ) -> io::Result<Option<SnapshotOf<Types, SnapshotData>>> {
        let snapshot = self.build_snapshot().await?;
        Ok(snapshot.meta.last_log_id.is_some().then_some(snapshot))
    }
}
