//! Snapshot transfer: the sender reads `state.db` chunk by chunk, and the receiver spools the chunks to a file.

use std::fs::{File, OpenOptions};
use std::os::unix::fs::{FileExt as _, OpenOptionsExt as _};
use std::path::Path;
use std::time::Duration;

use openraft::errors::{ReplicationClosed, StreamingError, Unreachable};
use openraft::raft::SnapshotResponse;

use super::machine::{Machine, SnapshotData};
use super::network::{Link, RPC_TIMEOUT};
use super::node::Node;
use super::wire::{self, Request, SnapshotChunk};
use super::worker::Worker;
use super::{Types, Vote};
use crate::sqlite::{Digest, Export, sum};
use crate::{Error, Record};

const CHUNK_BYTES: usize = 1 << 20;
const CHUNK_TIMEOUT: Duration = RPC_TIMEOUT.saturating_mul(2);
/// The maximum number of times that the install timeout doubles after a failure.
const MAX_BACKOFF: u32 = 5;

/// The timeout of the last chunk, whose response comes after the installation. A server that loses power meanwhile
/// never responds, and gets nothing else until the timeout expires. So the first attempt allows only a second per
/// chunk, and retries back off for slower disks.
fn install_timeout(chunks: u32, failures: u32) -> Duration {
    (CHUNK_TIMEOUT + Duration::from_secs(chunks.into())) * (1 << failures.min(MAX_BACKOFF))
}

/// The sending side.
pub(super) struct SnapshotSource {
    export: Export,
    /// The next chunk, without its records.
    next: SnapshotChunk,
}

impl SnapshotSource {
    pub(super) fn new(export: Export, position: wire::Position) -> Self {
        let next = SnapshotChunk {
            position,
            revision: export.revision,
            total: export.digest.keys,
            sum: Some(export.digest.sum),
            ..SnapshotChunk::default()
        };
        Self { export, next }
    }

    pub(super) fn chunk(&mut self) -> Result<SnapshotChunk, Error> {
        let records = self.export.next(CHUNK_BYTES)?.into_iter().map(Into::into);
        let chunk = SnapshotChunk {
            records: records.collect(),
            ..self.next.clone()
        };
        self.next.offset += chunk.records.len() as u64;
        Ok(chunk)
    }
}

impl SnapshotChunk {
    pub(super) fn is_last(&self) -> bool {
        self.offset + self.records.len() as u64 >= self.total
    }
}

/// The receiving side. Its file is unlinked, so a crash leaves nothing behind.
pub(crate) struct Spool {
    file: File,
    /// Where each sealed chunk ends.
    ends: Vec<u64>,
    digest: Digest,
    pub(super) position: wire::Position,
    pub(super) revision: u64,
}

impl Spool {
    /// Adds a chunk to `incoming`, and returns the snapshot once it is complete and verified.
    pub(super) fn receive(
        incoming: &mut Option<Self>,
        directory: &Path,
        chunk: &SnapshotChunk,
    ) -> Result<Option<Self>, Error> {
        let path = directory.join("snapshot.part");
        let io = |error| Error::io(&path, error);
        let mut spool = match incoming.take() {
            _ if chunk.offset == 0 => Self::create(&path, chunk).map_err(io)?,
            Some(one) if one.position == chunk.position && one.digest.keys == chunk.offset => one,
            _ => return Err(wire::malformed("a snapshot chunk is out of order")),
        };
        let (sealed, start) = (sum::seal(&wire::encode(chunk)), spool.ends.last());
        let start = start.copied().unwrap_or_default();
        spool.file.write_all_at(&sealed, start).map_err(io)?;
        spool.ends.push(start + sealed.len() as u64);
        for record in &chunk.records {
            spool.digest.add(&record.clone().into());
        }
        if !chunk.is_last() {
            *incoming = Some(spool);
            return Ok(None);
        }
        match chunk.sum == Some(spool.digest.sum) {
            true => Ok(Some(spool)),
            false => Err(wire::malformed("the checksum of a snapshot is wrong")),
        }
    }

    fn create(path: &Path, first: &SnapshotChunk) -> std::io::Result<Self> {
        let mut open = OpenOptions::new();
        let open = open.create(true).truncate(true).read(true).write(true);
        let file = open.mode(0o600).open(path)?;
        std::fs::remove_file(path)?;
        Ok(Self {
            file,
            ends: Vec::new(),
            digest: Digest::default(),
            position: first.position.clone(),
            revision: first.revision,
        })
    }

    pub(super) fn records(&self) -> impl Iterator<Item = Result<Record, Error>> {
        let starts = [0].into_iter().chain(self.ends.iter().copied());
        starts.zip(&self.ends).flat_map(|(start, end)| {
            let (records, failure) = match self.read(start, *end) {
                Ok(chunk) => (chunk.records, None),
                Err(error) => (Vec::new(), Some(Err(error))),
            };
            records.into_iter().map(|one| Ok(one.into())).chain(failure)
        })
    }

    fn read(&self, start: u64, end: u64) -> Result<SnapshotChunk, Error> {
        let mut sealed = vec![0; usize::try_from(end - start).unwrap_or_default()];
        let read = self.file.read_exact_at(&mut sealed, start);
        read.map_err(|error| Error::io("snapshot.part".as_ref(), error))?;
        let data =
            sum::unseal(&sealed).ok_or_else(|| wire::malformed("a snapshot's file is damaged"))?;
        wire::decode(data.to_vec().into())
    }
}

impl Link {
    pub(super) async fn send_snapshot(
        &mut self,
        node: &Node,
        vote: Vote,
    ) -> Result<SnapshotResponse<Types>, StreamingError<Types>> {
        let failed = |error: Error| {
            node.found_damage(&error);
            Unreachable::new(&error)
        };
        if let Some(error) = node.unfit_to_copy() {
            return Err(Unreachable::new(&error).into());
        }
        let source = node.machine.run(Machine::export).await.map_err(failed)?;
        let applied = source.next.position.applied.map(super::LogId::from);
        if applied.is_some_and(|id| id.leader_id > vote.leader_id) {
            return Err(ReplicationClosed::new("the state is from a later leader").into());
        }
        let source = Worker::spawn("raft-export", source, &node.options.disk_io).map_err(failed)?;
        let mut chunks = 0;
        loop {
            chunks += 1;
            let mut chunk = source.run(SnapshotSource::chunk).await.map_err(failed)?;
            (chunk.vote, chunk.position.member) = (vote.into(), self.member);
            let is_last = chunk.is_last();
            let mut timeout = CHUNK_TIMEOUT;
            if is_last {
                timeout = install_timeout(chunks, self.failed_installs);
                self.failed_installs += 1;
            }
            let response: wire::Vote = self.call(Request::Snapshot(chunk), timeout).await?;
            if is_last {
                self.failed_installs = 0;
                return Ok(SnapshotResponse::new(response.into()));
            }
        }
    }
}

impl Node {
    pub(super) async fn receive_snapshot(&self, chunk: SnapshotChunk) -> Result<wire::Vote, Error> {
        let (vote, directory) = (chunk.vote, self.options.files.directory.clone());
        let receive =
            move |machine: &mut Machine| Spool::receive(&mut machine.incoming, &directory, &chunk);
        let Some(spool) = self.machine.run(receive).await? else {
            return Ok(vote);
        };
        let snapshot = openraft::Snapshot {
            meta: spool.position.clone().try_into()?,
            snapshot: SnapshotData::Received(Box::new(spool)),
        };
        let response = self.raft.install_full_snapshot(vote.into(), snapshot).await;
        Ok(response.map_err(|_| Error::Unavailable)?.vote.into())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_slow_installation_gets_its_time_in_the_end() {
        let seconds = |chunks, failures| install_timeout(chunks, failures).as_secs();
        assert_eq!([seconds(1, 0), seconds(100, 0)], [11, 110]);
        assert_eq!([seconds(1, 1), seconds(1, u32::MAX)], [22, 352]);
    }
}
