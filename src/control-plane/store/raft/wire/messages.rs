//! The requests between members, and their responses.

use bytes::Bytes;
use prost::{Message, Oneof};

use super::{Entry, LogId, Mark, Member, MemberId, Position, Proposal, Vote};

#[derive(Clone, PartialEq, Message)]
pub(crate) struct Envelope {
    #[prost(oneof = "Request", tags = "1, 2, 3, 4, 5, 6, 7, 8, 9, 10, 11")]
    pub(crate) request: Option<Request>,
    /// Absent only from the [`Request::Report`] that probes an address.
    #[prost(message, optional, tag = "100")]
    pub(crate) stamp: Option<Stamp>,
}

/// Follows every response, so no response may use its tag.
#[derive(Clone, PartialEq, Message)]
pub(crate) struct Trailer {
    #[prost(message, optional, tag = "100")]
    pub(crate) stamp: Option<Stamp>,
}

/// What the sender of a message knows about its own disk and those of the others.
#[derive(Clone, PartialEq, Message)]
pub(crate) struct Stamp {
    #[prost(message, required, tag = "1")]
    pub(crate) position: Mark,
    #[prost(message, repeated, tag = "2")]
    pub(crate) marks: Vec<Mark>,
    #[prost(message, optional, tag = "3")]
    pub(crate) applied: Option<LogId>,
    /// The hash of the state at `applied`.
    #[prost(fixed64, tag = "4")]
    pub(crate) hash: u64,
    /// The sender has found that its log contradicts the receiver's.
    #[prost(bool, tag = "5")]
    pub(crate) is_forked: bool,
    /// The sender has found that its state differs from the receiver's.
    #[prost(bool, tag = "6")]
    pub(crate) is_mismatched: bool,
    #[prost(bool, tag = "7")]
    pub(crate) has_rolled_back: bool,
    /// The sender should not lead.
    #[prost(bool, tag = "8")]
    pub(crate) is_unfit: bool,
    #[prost(string, tag = "9")]
    pub(crate) address: String,
    /// In a response: why the request was not executed.
    #[prost(string, optional, tag = "10")]
    pub(crate) refusal: Option<String>,
    // Expires in 0.10: a member of 0.8 uses its journal only once all peers send this, or one sends the next field.
    #[prost(bool, tag = "11")]
    pub(crate) has_passed_gate: bool,
    // Expires in 0.10: a follower of 0.8 hears only from its leader, and switches to the journal with it.
    #[prost(bool, tag = "12")]
    pub(crate) uses_journal: bool,
}

#[derive(Clone, Copy, PartialEq, Message)]
pub(crate) struct Hash {
    /// Absent if the responder has not applied that entry, or did so long ago.
    #[prost(fixed64, optional, tag = "1")]
    pub(crate) hash: Option<u64>,
}

#[derive(Clone, PartialEq, Oneof)]
pub(crate) enum Request {
    #[prost(message, tag = "1")]
    Append(Append),
    #[prost(message, tag = "2")]
    Vote(Ballot),
    #[prost(message, tag = "3")]
    PreVote(Ballot),
    #[prost(message, tag = "4")]
    Transfer(Transfer),
    #[prost(message, tag = "5")]
    Snapshot(SnapshotChunk),
    #[prost(message, tag = "6")]
    Propose(Propose),
    /// The response is an `Option<u64>` in a [`ReadIndex`].
    #[prost(message, tag = "7")]
    ReadIndex(()),
    #[prost(message, tag = "8")]
    Announce(Announce),
    #[prost(message, tag = "9")]
    Report(()),
    #[prost(fixed64, tag = "10")]
    Remove(MemberId),
    /// The response is the state's [`Hash`](struct@Hash) after that entry.
    #[prost(message, tag = "11")]
    Hash(LogId),
}

#[derive(Clone, PartialEq, Message)]
pub(crate) struct Append {
    #[prost(message, required, tag = "1")]
    pub(crate) vote: Vote,
    #[prost(message, optional, tag = "2")]
    pub(crate) previous: Option<LogId>,
    #[prost(message, repeated, tag = "3")]
    pub(crate) entries: Vec<Entry>,
    #[prost(message, optional, tag = "4")]
    pub(crate) committed: Option<LogId>,
}

impl Append {
    /// The entry up to which a success confirms the follower's log.
    pub(crate) fn last(&self) -> Option<crate::raft::LogId> {
        let last = self.entries.last().map(|entry| entry.id);
        last.or(self.previous).map(Into::into)
    }
}

/// Neither field is set after a success.
#[derive(Clone, Copy, PartialEq, Message)]
pub(crate) struct Appended {
    #[prost(bool, tag = "1")]
    pub(crate) conflict: bool,
    #[prost(message, optional, tag = "2")]
    pub(crate) higher_vote: Option<Vote>,
}

/// A vote request, and its response.
#[derive(Clone, Copy, PartialEq, Message)]
pub(crate) struct Ballot {
    #[prost(message, required, tag = "1")]
    pub(crate) vote: Vote,
    #[prost(message, optional, tag = "2")]
    pub(crate) last: Option<LogId>,
    #[prost(bool, tag = "3")]
    pub(crate) is_transfer: bool,
    #[prost(bool, tag = "4")]
    pub(crate) granted: bool,
}

#[derive(Clone, Copy, PartialEq, Message)]
pub(crate) struct Transfer {
    #[prost(message, required, tag = "1")]
    pub(crate) vote: Vote,
    #[prost(fixed64, tag = "2")]
    pub(crate) to: MemberId,
    #[prost(message, optional, tag = "3")]
    pub(crate) last: Option<LogId>,
}

#[derive(Clone, PartialEq, Message)]
pub(crate) struct Record {
    #[prost(string, tag = "1")]
    pub(crate) key: String,
    #[prost(bytes = "bytes", tag = "2")]
    pub(crate) value: Bytes,
    #[prost(uint64, tag = "3")]
    pub(crate) created: u64,
    #[prost(uint64, tag = "4")]
    pub(crate) revision: u64,
}

impl From<crate::Record> for Record {
    fn from(record: crate::Record) -> Self {
        Self {
            key: record.key.to_string(),
            value: record.value,
            created: record.created,
            revision: record.revision,
        }
    }
}

impl From<Record> for crate::Record {
    fn from(record: Record) -> Self {
        Self {
            key: record.key.into(),
            value: record.value,
            created: record.created,
            revision: record.revision,
        }
    }
}

/// The response is the receiver's [`Vote`] once all records have arrived.
#[derive(Clone, PartialEq, Message)]
pub(crate) struct SnapshotChunk {
    #[prost(message, required, tag = "1")]
    pub(crate) vote: Vote,
    #[prost(message, required, tag = "2")]
    pub(crate) position: Position,
    #[prost(uint64, tag = "3")]
    pub(crate) revision: u64,
    /// How many records came before this chunk, and how many there are in all.
    #[prost(uint64, tag = "4")]
    pub(crate) offset: u64,
    #[prost(uint64, tag = "5")]
    pub(crate) total: u64,
    #[prost(message, repeated, tag = "6")]
    pub(crate) records: Vec<Record>,
    /// The XOR of the checksums of all records.
    #[prost(fixed64, optional, tag = "7")]
    pub(crate) sum: Option<u64>,
}

#[derive(Clone, PartialEq, Message)]
pub(crate) struct Propose {
    /// The only leader that may append it.
    #[prost(message, required, tag = "1")]
    pub(crate) leader: Vote,
    #[prost(message, required, tag = "2")]
    pub(crate) proposal: Proposal,
    /// The level of free space that the sender has already filtered the batch for.
    #[prost(uint32, tag = "3")]
    pub(crate) space: u32,
    /// See `linger`. Older leaders skip it.
    #[prost(bool, tag = "4")]
    pub(crate) may_linger: bool,
}

#[derive(Clone, Copy, PartialEq, Message)]
pub(crate) struct Proposed {
    /// The proposal was not appended, so it may be sent again.
    #[prost(bool, tag = "1")]
    pub(crate) refused: bool,
    /// The leader's level of free space.
    #[prost(uint32, tag = "2")]
    pub(crate) space: u32,
}

#[derive(Clone, Copy, PartialEq, Message)]
pub(crate) struct ReadIndex {
    /// Absent unless a quorum has confirmed the responder as leader.
    #[prost(uint64, optional, tag = "1")]
    pub(crate) index: Option<u64>,
}

/// Announces a member's address, or requests its admission.
#[derive(Clone, PartialEq, Message)]
pub(crate) struct Announce {
    #[prost(message, required, tag = "1")]
    pub(crate) member: Member,
    #[prost(bool, tag = "2")]
    pub(crate) is_joining: bool,
    #[prost(fixed64, optional, tag = "3")]
    pub(crate) replaces: Option<MemberId>,
    /// As [`Proposal::origin`].
    #[prost(fixed64, tag = "4")]
    pub(crate) process: u64,
}

/// The response to an announcement or a removal.
#[derive(Clone, PartialEq, Message)]
pub(crate) struct Verdict {
    #[prost(string, optional, tag = "1")]
    pub(crate) refusal: Option<String>,
    /// From a non-leader: its address for the leader, which may have changed as well.
    #[prost(message, optional, tag = "2")]
    pub(crate) leader: Option<Member>,
    /// With the refusal of a member that was removed: the membership that lacks it.
    #[prost(message, optional, tag = "3")]
    pub(crate) removed_in: Option<LogId>,
}

#[derive(Clone, PartialEq, Message)]
pub(crate) struct MemberReport {
    #[prost(message, required, tag = "1")]
    pub(crate) member: Member,
    #[prost(bool, tag = "2")]
    pub(crate) is_voter: bool,
    #[prost(bool, tag = "3")]
    pub(crate) is_leader: bool,
    #[prost(bool, optional, tag = "4")]
    pub(crate) is_responsive: Option<bool>,
    #[prost(uint64, optional, tag = "5")]
    pub(crate) lag: Option<u64>,
    #[prost(bool, tag = "6")]
    pub(crate) has_disk_fault: bool,
}

#[derive(Clone, PartialEq, Message)]
pub(crate) struct Report {
    #[prost(message, repeated, tag = "1")]
    pub(crate) members: Vec<MemberReport>,
    /// The responder's level of free space.
    #[prost(uint32, tag = "2")]
    pub(crate) space: u32,
    /// As [`Proposal::origin`].
    #[prost(fixed64, tag = "3")]
    pub(crate) process: u64,
}
