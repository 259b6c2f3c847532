//! What members store and send, as Protocol Buffers. Tags are part of the on-disk format and of the protocol between
//! versions: add new ones, never reuse one.

mod messages;

use std::collections::BTreeSet;

use bytes::Bytes;
use openraft::{EntryPayload, StoredMembership};
use prost::Message;

pub(super) use self::messages::*;
use super::{LeaderId, MemberId, Server};
use crate::{Change, Class, Error, Expect, Term};

pub(super) fn decode<M: Message + Default>(bytes: Bytes) -> Result<M, Error> {
    M::decode(bytes).map_err(malformed)
}

pub(super) fn encode(message: &impl Message) -> Bytes {
    message.encode_to_vec().into()
}

pub(super) fn malformed(what: impl ToString) -> Error {
    Error::Corrupt {
        path: String::new(),
        what: format!("malformed Raft data: {}", what.to_string()),
    }
}

#[derive(Clone, Copy, PartialEq, Message)]
pub(crate) struct LogId {
    #[prost(uint64, tag = "1")]
    term: u64,
    #[prost(fixed64, tag = "2")]
    leader: MemberId,
    #[prost(uint64, tag = "3")]
    index: u64,
}

impl From<super::LogId> for LogId {
    fn from(id: super::LogId) -> Self {
        Self {
            term: id.leader_id.term,
            leader: id.leader_id.node_id,
            index: id.index,
        }
    }
}

impl From<LogId> for super::LogId {
    fn from(id: LogId) -> Self {
        let (term, node_id) = (id.term, id.leader);
        Self::new(LeaderId { term, node_id }, id.index)
    }
}

pub(super) fn term_of(leader: &LeaderId) -> Term {
    Term {
        number: leader.term,
        leader: leader.node_id,
    }
}

#[derive(Clone, Copy, PartialEq, Message)]
pub(crate) struct Vote {
    #[prost(uint64, tag = "1")]
    pub(super) term: u64,
    #[prost(fixed64, tag = "2")]
    pub(super) leader: MemberId,
    #[prost(bool, tag = "3")]
    pub(super) committed: bool,
}

impl From<super::Vote> for Vote {
    fn from(vote: super::Vote) -> Self {
        Self {
            term: vote.leader_id.term,
            leader: vote.leader_id.node_id,
            committed: vote.committed,
        }
    }
}

impl Vote {
    pub(super) fn leader_id(self) -> LeaderId {
        super::Vote::from(self).leader_id
    }
}

impl From<LeaderId> for Vote {
    fn from(leader: LeaderId) -> Self {
        super::Vote::new(leader.term, leader.node_id).into()
    }
}

impl From<Vote> for super::Vote {
    fn from(vote: Vote) -> Self {
        match vote.committed {
            true => Self::new_committed(vote.term, vote.leader),
            false => Self::new(vote.term, vote.leader),
        }
    }
}

#[derive(Clone, PartialEq, Message)]
pub(crate) struct Member {
    #[prost(fixed64, tag = "1")]
    pub(super) id: MemberId,
    #[prost(string, tag = "2")]
    name: String,
    #[prost(string, tag = "3")]
    address: String,
    #[prost(bool, tag = "4")]
    is_witness: bool,
}

impl Member {
    pub(super) fn new(id: MemberId, server: &Server) -> Self {
        let Server {
            name,
            address,
            is_witness,
        } = server.clone();
        Self {
            id,
            name,
            address,
            is_witness,
        }
    }

    pub(super) fn into_parts(self) -> (MemberId, Server) {
        let Self {
            id,
            name,
            address,
            is_witness,
        } = self;
        (
            id,
            Server {
                name,
                address,
                is_witness,
            },
        )
    }
}

#[derive(Clone, PartialEq, Message)]
struct Voters {
    #[prost(fixed64, repeated, tag = "1")]
    ids: Vec<MemberId>,
}

#[derive(Clone, PartialEq, Message)]
struct Membership {
    /// Two sets while the voters change.
    #[prost(message, repeated, tag = "1")]
    voters: Vec<Voters>,
    #[prost(message, repeated, tag = "2")]
    members: Vec<Member>,
}

impl From<&super::Membership> for Membership {
    fn from(membership: &super::Membership) -> Self {
        let voters = |set: &BTreeSet<MemberId>| Voters {
            ids: set.iter().copied().collect(),
        };
        let members = membership.nodes();
        Self {
            voters: membership.get_joint_config().iter().map(voters).collect(),
            members: members
                .map(|(id, server)| Member::new(*id, server))
                .collect(),
        }
    }
}

impl TryFrom<Membership> for super::Membership {
    type Error = Error;

    fn try_from(membership: Membership) -> Result<Self, Error> {
        if membership.voters.is_empty() {
            return Ok(Self::default());
        }
        let voters = membership.voters.into_iter();
        let voters = voters.map(|set| set.ids.into_iter().collect()).collect();
        let members = membership.members.into_iter().map(Member::into_parts);
        Self::new(
            voters,
            members.collect::<std::collections::BTreeMap<_, _>>(),
        )
        .map_err(malformed)
    }
}

#[derive(Clone, PartialEq, Message)]
struct Mutation {
    #[prost(string, tag = "1")]
    key: String,
    /// Absent: any revision. 0: the key must not exist.
    #[prost(uint64, optional, tag = "2")]
    expect: Option<u64>,
    /// Absent: a deletion.
    #[prost(bytes = "bytes", optional, tag = "3")]
    value: Option<Bytes>,
    /// Only decides how soon a member writes its state.
    #[prost(bool, tag = "4")]
    is_volatile: bool,
}

impl From<&crate::Mutation> for Mutation {
    fn from(mutation: &crate::Mutation) -> Self {
        Self {
            is_volatile: mutation.class == Class::Volatile,
            key: mutation.key.to_string(),
            expect: match mutation.expect {
                Expect::Any => None,
                Expect::Absent => Some(0),
                // No key is ever at either revision.
                Expect::At(0) => Some(u64::MAX),
                Expect::At(revision) => Some(revision),
            },
            value: match &mutation.change {
                Change::Put(value) => Some(value.clone()),
                Change::Delete => None,
            },
        }
    }
}

impl From<Mutation> for crate::Mutation {
    fn from(mutation: Mutation) -> Self {
        Self {
            key: mutation.key.into(),
            expect: match mutation.expect {
                None => Expect::Any,
                Some(0) => Expect::Absent,
                Some(revision) => Expect::At(revision),
            },
            change: mutation.value.map_or(Change::Delete, Change::Put),
            class: if mutation.is_volatile {
                Class::Volatile
            } else {
                Class::Durable
            },
            attachment: None,
        }
    }
}

#[derive(Clone, PartialEq, Message)]
struct Guard {
    #[prost(string, tag = "1")]
    key: String,
    #[prost(uint64, tag = "2")]
    unchanged_since: u64,
    #[prost(bool, tag = "3")]
    must_exist: bool,
}

#[derive(Clone, PartialEq, Message)]
struct Transaction {
    #[prost(message, required, tag = "1")]
    mutation: Mutation,
    #[prost(message, repeated, tag = "2")]
    others: Vec<Mutation>,
    #[prost(message, repeated, tag = "3")]
    guards: Vec<Guard>,
}

#[derive(Clone, PartialEq, Message)]
struct Batch {
    #[prost(message, repeated, tag = "1")]
    transactions: Vec<Transaction>,
}

/// One member's batch of transactions: the payload of a log entry.
#[derive(Clone, PartialEq, Message)]
pub(crate) struct Proposal {
    /// Random for each start of a member.
    #[prost(fixed64, tag = "1")]
    pub(super) origin: u64,
    #[prost(uint64, tag = "2")]
    pub(super) sequence: u64,
    /// An encoded [`Batch`]; openraft clones entries, which this keeps cheap.
    #[prost(bytes = "bytes", tag = "3")]
    pub(super) batch: Bytes,
}

impl Proposal {
    pub(super) fn new<'a>(
        origin: u64,
        sequence: u64,
        transactions: impl Iterator<Item = &'a crate::Transaction>,
    ) -> Self {
        let guard = |guard: &crate::Guard| Guard {
            key: guard.key.to_string(),
            unchanged_since: guard.unchanged_since,
            must_exist: guard.must_exist,
        };
        let transactions = transactions.map(|one| Transaction {
            mutation: (&one.mutation).into(),
            others: one.others.iter().map(Into::into).collect(),
            guards: one.guards.iter().map(guard).collect(),
        });
        let transactions = transactions.collect();
        Self {
            origin,
            sequence,
            batch: encode(&Batch { transactions }),
        }
    }

    pub(super) fn transactions(&self) -> Result<Vec<crate::Transaction>, Error> {
        let guard = |guard: Guard| crate::Guard {
            key: guard.key.into(),
            unchanged_since: guard.unchanged_since,
            must_exist: guard.must_exist,
        };
        let transactions = decode::<Batch>(self.batch.clone())?
            .transactions
            .into_iter();
        let transactions = transactions.map(|one| crate::Transaction {
            mutation: one.mutation.into(),
            others: one.others.into_iter().map(Into::into).collect(),
            guards: one.guards.into_iter().map(guard).collect(),
            term: None,
            may_linger: false,
        });
        Ok(transactions.collect())
    }
}

impl std::fmt::Display for Proposal {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(f, "proposal {:x}/{}", self.origin, self.sequence)
    }
}

#[derive(Clone, PartialEq, Message)]
pub(crate) struct Entry {
    #[prost(message, required, tag = "1")]
    pub(super) id: LogId,
    #[prost(message, optional, tag = "2")]
    proposal: Option<Proposal>,
    #[prost(message, optional, tag = "3")]
    membership: Option<Membership>,
}

impl From<&super::Entry> for Entry {
    fn from(entry: &super::Entry) -> Self {
        let (proposal, membership) = match &entry.payload {
            EntryPayload::Blank => (None, None),
            EntryPayload::Normal(proposal) => (Some(proposal.clone()), None),
            EntryPayload::Membership(membership) => (None, Some(membership.into())),
        };
        Self {
            id: entry.log_id.into(),
            proposal,
            membership,
        }
    }
}

impl TryFrom<Entry> for super::Entry {
    type Error = Error;

    fn try_from(entry: Entry) -> Result<Self, Error> {
        let payload = match (entry.proposal, entry.membership) {
            (Some(proposal), _) => EntryPayload::Normal(proposal),
            (None, Some(membership)) => EntryPayload::Membership(membership.try_into()?),
            (None, None) => EntryPayload::Blank,
        };
        let log_id = entry.id.into();
        Ok(Self { log_id, payload })
    }
}

/// The log position of a state.
#[derive(Clone, PartialEq, Message)]
pub(crate) struct Position {
    #[prost(message, optional, tag = "1")]
    pub(super) applied: Option<LogId>,
    #[prost(message, optional, tag = "2")]
    membership_id: Option<LogId>,
    #[prost(message, required, tag = "3")]
    membership: Membership,
    /// The member that owns the state.
    #[prost(fixed64, tag = "4")]
    pub(super) member: MemberId,
    /// The first entry of each recent term.
    #[prost(message, repeated, tag = "5")]
    terms: Vec<LogId>,
}

impl Position {
    pub(super) fn terms(&self) -> Vec<super::LogId> {
        self.terms.iter().copied().map(Into::into).collect()
    }

    pub(super) fn new(
        member: MemberId,
        position: &super::Position,
        terms: &[super::LogId],
    ) -> Self {
        Self {
            terms: terms.iter().copied().map(Into::into).collect(),
            applied: position.last_log_id.map(Into::into),
            membership_id: position.last_membership.log_id().map(Into::into),
            membership: position.last_membership.membership().into(),
            member,
        }
    }
}

impl TryFrom<Position> for super::Position {
    type Error = Error;

    fn try_from(position: Position) -> Result<Self, Error> {
        let id = position.membership_id.map(Into::into);
        Ok(Self {
            last_log_id: position.applied.map(Into::into),
            last_membership: StoredMembership::new(id, position.membership.try_into()?),
        })
    }
}

/// What `raft.db` holds beside the entries.
#[derive(Clone, Copy, PartialEq, Message)]
pub(crate) struct LogHeader {
    #[prost(fixed64, tag = "1")]
    pub(super) member: MemberId,
    #[prost(message, optional, tag = "2")]
    pub(super) vote: Option<Vote>,
    #[prost(message, optional, tag = "3")]
    pub(super) purged: Option<LogId>,
    /// Set in log format 2: the journal's frames with this salt continue the log. It is random, so that a stored object
    /// cannot pose as a frame.
    #[prost(fixed64, optional, tag = "4")]
    pub(super) journal_salt: Option<u64>,
    /// Counts the changes of the salt.
    #[prost(uint64, tag = "5")]
    pub(super) journal_generation: u64,
}

/// One synced write to `raft.journal`.
#[derive(Clone, PartialEq, Message)]
pub(crate) struct Frame {
    /// As `raft.db` held it at the time.
    #[prost(message, required, tag = "1")]
    pub(super) header: LogHeader,
    /// Its position in the file, which exposes a misdirected write.
    #[prost(uint64, tag = "2")]
    pub(super) offset: u64,
    #[prost(message, repeated, tag = "3")]
    pub(super) entries: Vec<Entry>,
}

/// See [`super::marks::Mark`].
#[derive(Clone, Copy, PartialEq, Message)]
pub(crate) struct Mark {
    #[prost(fixed64, tag = "1")]
    pub(super) member: MemberId,
    #[prost(message, optional, tag = "2")]
    vote: Option<Vote>,
    #[prost(message, optional, tag = "3")]
    log: Option<LogId>,
    #[prost(message, optional, tag = "4")]
    membership: Option<LogId>,
}

impl Mark {
    pub(super) fn new(member: MemberId, mark: &super::marks::Mark) -> Self {
        Self {
            member,
            vote: mark.vote.map(Into::into),
            log: mark.log.map(Into::into),
            membership: mark.membership.map(Into::into),
        }
    }
}

impl From<Mark> for super::marks::Mark {
    fn from(mark: Mark) -> Self {
        Self {
            vote: mark.vote.map(Vote::leader_id),
            log: mark.log.map(Into::into),
            membership: mark.membership.map(Into::into),
        }
    }
}

/// The content of `raft.progress`.
#[derive(Clone, PartialEq, Message)]
pub(crate) struct Progress {
    #[prost(uint32, tag = "1")]
    pub(super) format: u32,
    #[prost(fixed64, tag = "2")]
    pub(super) member: MemberId,
    #[prost(message, optional, tag = "3")]
    pub(super) vote: Option<Vote>,
    #[prost(message, optional, tag = "4")]
    pub(super) synced: Option<LogId>,
    #[prost(message, repeated, tag = "5")]
    pub(super) marks: Vec<Mark>,
    #[prost(string, optional, tag = "6")]
    pub(super) rollback: Option<String>,
    #[prost(message, optional, tag = "7")]
    pub(super) superseded: Option<Superseded>,
}

#[derive(Clone, PartialEq, Message)]
pub(crate) struct Superseded {
    #[prost(string, tag = "1")]
    pub(super) reason: String,
    /// The addresses of the peers, which an old image's own membership may lack.
    #[prost(string, repeated, tag = "2")]
    pub(super) servers: Vec<String>,
    /// These files may hold acknowledged writes that the cluster lacks.
    #[prost(bool, tag = "3")]
    pub(super) has_lost_writes: bool,
}

/// The content of `raft.salvage`; see [`super::salvage::Salvage`].
#[derive(Clone, PartialEq, Message)]
pub(crate) struct Salvage {
    #[prost(uint32, tag = "1")]
    pub(super) format: u32,
    #[prost(message, repeated, tag = "2")]
    pub(super) entries: Vec<Entry>,
    #[prost(uint64, tag = "3")]
    pub(super) end: u64,
    #[prost(bool, tag = "4")]
    pub(super) is_end_unknown: bool,
    #[prost(bytes = "vec", tag = "5")]
    pub(super) remains: Vec<u8>,
    #[prost(string, repeated, tag = "6")]
    pub(super) damage: Vec<String>,
}

/// The content of `lost-writes-ID.pending`; see [`super::LostWrites`].
#[derive(Clone, PartialEq, Message)]
pub(crate) struct Loss {
    #[prost(uint32, tag = "1")]
    pub(super) format: u32,
    #[prost(string, tag = "2")]
    pub(super) summary: String,
    #[prost(message, repeated, tag = "3")]
    pub(super) withheld: Vec<WithheldWrite>,
}

#[derive(Clone, PartialEq, Message)]
pub(crate) struct WithheldWrite {
    #[prost(string, tag = "1")]
    pub(super) key: String,
    /// Absent: a deletion.
    #[prost(bytes = "bytes", optional, tag = "2")]
    pub(super) value: Option<Bytes>,
}
