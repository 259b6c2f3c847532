//! Reads of values: the whole store, or a range of it.

use sampan_store::{Range, RangeQuery, Record, Revision};

use crate::Error;
use crate::client::Client;
use crate::layout::{self, EPOCH, HEAD, Head, KEYS, META, Meta, clock_revision};
use crate::messages::{Compare, RangeRequest, RequestOp, TxnRequest};
use crate::state::{KeyRevision, Position, State};

const PAGE_KEYS: u64 = 250;

/// The meta key of this cluster with its etcd revision, and etcd's current revision.
pub(crate) async fn meta(client: &Client, cluster_id: &str) -> Result<(Meta, u64, u64), Error> {
    let mut response = client.range(RangeRequest::key(META)).await?;
    let kv = response.kvs.pop().ok_or(Error::NoCluster)?;
    let meta = Meta::decode(&kv)?;
    if meta.cluster_id != cluster_id || !meta.ready {
        return Err(Error::OtherCluster);
    }
    Ok((meta, kv.mod_revision, response.header.revision))
}

/// Visits every key as it was at an etcd revision, with the etcd revision of its last change.
pub(crate) async fn scan(
    client: &Client,
    etcd_revision: u64,
    mut visit: impl FnMut(Record, u64) -> Result<(), Error>,
) -> Result<(), Error> {
    let mut request = RangeRequest {
        limit: PAGE_KEYS,
        ..RangeRequest::prefix(KEYS).at(etcd_revision)
    };
    loop {
        let page = client.bulk().range(request.clone()).await?;
        for kv in &page.kvs {
            visit(layout::record(kv)?, kv.mod_revision)?;
        }
        match page.kvs.last() {
            Some(last) if page.more => request = request.after(&last.key),
            _ => return Ok(()),
        }
    }
}

/// Advances the revision above `seen` and the clock, and reads the state at that revision. A rollback of etcd cannot
/// always be detected, so one is assumed.
pub(crate) async fn load(
    client: &Client,
    cluster_id: &str,
    seen: Revision,
) -> Result<(State, Vec<Record>), Error> {
    let position = loop {
        let (meta, meta_revision, now) = meta(client, cluster_id).await?;
        let meta = meta.above(seen.max(clock_revision()), now);
        let request = TxnRequest::when(
            vec![Compare::modified_at(META, meta_revision)],
            vec![
                RequestOp::put(HEAD, layout::to_json(&Head::new(meta.base, 1))),
                RequestOp::put(META, layout::to_json(&meta)),
                layout::put(EPOCH, meta.base, b"{}"),
                RequestOp::get(RangeRequest::key(HEAD)),
            ],
        );
        // No result if another server has just done the same.
        if let Some(head) = client.txn(request).await?.take(3).kvs.pop() {
            break Position::of(&head)?;
        }
    };
    let mut state = State {
        position,
        meta_revision: position.etcd_revision,
        ..State::default()
    };
    let mut records = Vec::new();
    let visit = |record: Record, etcd_revision| {
        let live = KeyRevision {
            revision: record.revision,
            etcd_revision,
        };
        state.live.insert(record.key.clone(), live);
        records.push(record);
        Ok(())
    };
    scan(client, position.etcd_revision, visit).await?;
    Ok((state, records))
}

/// The query's keys at an etcd revision; 0 is the newest.
pub(crate) async fn range(
    client: &Client,
    query: &RangeQuery,
    etcd_revision: u64,
) -> Result<Range, Error> {
    let mut keys = RangeRequest::prefix(&layout::etcd_key(&query.prefix));
    if let Some(after) = &query.after {
        keys = keys.after(layout::etcd_key(after).as_bytes());
    }
    // To etcd, a limit of 0 is none.
    keys.limit = query.limit.map_or(0, |limit| limit.max(1) as u64);
    let reads = [RangeRequest::key(HEAD), keys].map(|read| RequestOp::get(read.at(etcd_revision)));
    let request = TxnRequest::when(Vec::new(), reads.into());
    let mut response = client.bulk().txn(request).await?;
    let head = response.take(0).kvs.pop().ok_or(Error::NoCluster)?;
    let page = response.take(1);
    let records = page.kvs.iter().take(query.limit.unwrap_or(usize::MAX));
    let records: Vec<Record> = records.map(layout::record).collect::<Result<_, _>>()?;
    Ok(Range {
        more: page.more || records.len() < page.kvs.len(),
        records,
        revision: Position::of(&head)?.revision(),
    })
}
