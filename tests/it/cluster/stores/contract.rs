//! What the API server relies on, checked on SQLite, Raft and etcd alike.

use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use futures_util::future::{BoxFuture, join_all};
use sampan_etcd::EtcdStore;
use sampan_store::raft::{self, CallError, MemberId, RaftOptions, RaftStore, Server, Transport};
use sampan_store::{
    Error, Expect, Guard, Mutation, RangeQuery, Role, SqliteOptions, SqliteStore, Store, Term,
    Transaction,
};

use super::{Recorder, block_on, delete, etcd_options, put, started, until, with_etcd};
use crate::support::Scratch;

#[test]
fn sqlite() {
    let scratch = Scratch::new("contract");
    let options = SqliteOptions::new(scratch.path().join("db"));
    let open = async || SqliteStore::open(options.clone()).unwrap();
    block_on(check(open, scratch.path()));
}

struct NoPeers;

impl Transport for NoPeers {
    fn call(
        &self,
        _: MemberId,
        _: &str,
        _: Bytes,
        _: Duration,
    ) -> BoxFuture<'static, Result<Bytes, CallError>> {
        Box::pin(async { Err(CallError::NotSent("there is no peer".to_owned())) })
    }
}

#[test]
fn raft() {
    // In memory, because a member whose disk is busy for some seconds refuses writes.
    let scratch = Scratch::in_memory("contract");
    let files = SqliteOptions {
        ballast: 0,
        ..SqliteOptions::new(scratch.path().join("db"))
    };
    raft::bootstrap(&files, &Server::default()).unwrap();
    let open = async || {
        let options = RaftOptions::new(files.clone(), Server::default());
        let open = async || RaftStore::open(options.clone(), Arc::new(NoPeers)).await;
        until("the files are free", open).await
    };
    block_on(check(open, scratch.path()));
}

#[test]
fn etcd() {
    with_etcd(&[], async |etcd, scratch| {
        let options = etcd_options(&etcd.endpoints, "a");
        check(async || EtcdStore::open(options.clone()).await, scratch).await;
    });
}

async fn check<S: Store>(open: impl AsyncFn() -> S, scratch: &Path) {
    let (store, sink) = started(open().await).await;
    compares_and_sets(&*store, &sink).await;
    transactions_happen_whole_or_not_at_all(&*store, &sink).await;
    racing_writers_lose_no_update(&*store, &sink).await;
    reads_pages_at_a_revision_until_it_is_compacted(&*store).await;
    fences_by_term(&*store).await;

    let copy = scratch.join("copy");
    std::fs::create_dir(&copy).unwrap();
    store.backup(copy.join("state.db")).await.unwrap();
    let mut copied = Vec::new();
    let snapshot = sampan_store::sqlite::Snapshot::open(&SqliteOptions::new(copy)).unwrap();
    let scanned = snapshot.scan(|record| {
        copied.push((record.key.to_string(), (record.revision, record.value)));
        Ok::<_, Error>(())
    });
    scanned.unwrap();
    let before = sink.below("/c/");
    copied.sort();
    assert_eq!(copied, Vec::from_iter(before.clone()));

    let (shown, closed) = (store.status().revision, store.clone());
    assert_eq!(shown, sink.seen().revision);
    tokio::task::spawn_blocking(move || closed.close())
        .await
        .unwrap();
    store.ended().await.unwrap();
    assert!(store.commit(put("/c/late", Expect::Any, "")).await.is_err());
    drop(store);
    let (store, sink) = started(open().await).await;
    assert_eq!(sink.below("/c/"), before);
    assert!(
        store
            .commit(put("/c/next", Expect::Absent, ""))
            .await
            .unwrap()
            > shown
    );
    tokio::task::spawn_blocking(move || store.close())
        .await
        .unwrap();
}

async fn compares_and_sets(store: &dyn Store, sink: &Recorder) {
    let create = Mutation {
        attachment: Some(Arc::new(7_u8)),
        ..put("/c/a", Expect::Absent, &b"\0\n\xff"[..])
    };
    let first = store.commit(create.clone()).await.unwrap();
    let event = sink.seen().events.pop().unwrap();
    assert_eq!((event.revision, event.created), (first, first));
    assert_eq!(event.value.unwrap(), b"\0\n\xff"[..]);
    assert_eq!(event.attachment.unwrap().downcast_ref(), Some(&7_u8));
    let exists = Error::KeyExists { revision: first };
    assert_eq!(store.commit(create).await, Err(exists));

    let second = store.commit(put("/c/a", Expect::At(first), "")).await;
    let current = Some(second.unwrap());
    assert!(current > Some(first) && sink.revision_of("/c/a") == current);
    for stale in [
        put("/c/a", Expect::At(first), ""),
        delete("/c/a", Expect::At(first)),
    ] {
        let lost = store.commit(stale).await;
        assert_eq!(lost, Err(Error::RevisionMismatch { current }));
    }
    let deleted = store.commit(delete("/c/a", Expect::Any)).await.unwrap();
    assert!(Some(deleted) > current && sink.revision_of("/c/a").is_none());
    for late in [
        put("/c/a", Expect::At(first), ""),
        delete("/c/a", Expect::Any),
    ] {
        let gone = store.commit(late).await;
        assert_eq!(gone, Err(Error::RevisionMismatch { current: None }));
    }
}

async fn transactions_happen_whole_or_not_at_all(store: &dyn Store, sink: &Recorder) {
    let create = |key| put(key, Expect::Absent, "1");
    let guarded = store.commit(create("/c/t/guarded")).await.unwrap();
    let guard = |key: &str, unchanged_since, must_exist| Guard {
        key: key.into(),
        unchanged_since,
        must_exist,
    };
    let transact = |other, guards| {
        store.transact(Transaction {
            others: vec![create("/c/t/b"), other],
            guards,
            ..create("/c/t/a").into()
        })
    };
    for (other, guards) in [
        (create("/c/t/guarded"), vec![]),
        (create("/c/t/a"), vec![]),
        (delete("/c/t/absent", Expect::Any), vec![]),
        (
            create("/c/t/c"),
            vec![guard("/c/t/guarded", guarded - 1, false)],
        ),
        (create("/c/t/c"), vec![guard("/c/t/absent", guarded, true)]),
    ] {
        assert_eq!(transact(other, guards).await, Err(Error::Contended));
    }
    assert_eq!(sink.below("/c/t/").len(), 1);

    let guards = vec![
        guard("/c/t/guarded", guarded, true),
        guard("/c/t/absent", 0, false),
    ];
    let other = delete("/c/t/guarded", Expect::At(guarded));
    let revision = transact(other, guards).await.unwrap();
    assert_eq!(sink.revision_of("/c/t/a"), Some(revision));
    let query = RangeQuery {
        prefix: "/c/t/".to_owned(),
        ..RangeQuery::default()
    };
    let read = store.range(query).await.unwrap().records.into_iter();
    let read = read.map(|record| (record.key.to_string(), (record.revision, record.value)));
    assert_eq!(Vec::from_iter(read), Vec::from_iter(sink.below("/c/t/")));
    assert_eq!(sink.below("/c/t/").len(), 2);
    // The first mutation's own error outranks the others'.
    let again = transact(create("/c/t/c"), vec![]).await;
    assert_eq!(again, Err(Error::KeyExists { revision }));
}

/// Adds one to a number, from what the sink shows. After a lost race the sink must show the winner.
pub(super) async fn increment(store: &dyn Store, sink: &Recorder, key: &str) {
    loop {
        let (expect, count) = match sink.below(key).remove(key) {
            Some((revision, value)) => (Expect::At(revision), value[0]),
            None => (Expect::Absent, 0),
        };
        let shown = match store.commit(put(key, expect, vec![count + 1])).await {
            Ok(revision) => return assert!(sink.revision_of(key) >= Some(revision)),
            Err(Error::KeyExists { revision }) => Some(revision),
            Err(Error::RevisionMismatch { current }) => current,
            Err(error) => panic!("{error}"),
        };
        assert!(sink.revision_of(key) >= shown);
    }
}

async fn racing_writers_lose_no_update(store: &dyn Store, sink: &Recorder) {
    join_all((0..20).map(|_| increment(store, sink, "/c/count"))).await;
    assert_eq!(sink.seen().state["/c/count"].1, [20][..]);
}

async fn reads_pages_at_a_revision_until_it_is_compacted(store: &dyn Store) {
    let mut old = 0;
    for key in ["/c/p", "/c/p0", "/c/p/3", "/c/p/1", "/c/p/2"] {
        old = store.commit(put(key, Expect::Absent, "old")).await.unwrap();
    }
    store
        .commit(put("/c/p/1", Expect::Any, "new"))
        .await
        .unwrap();
    let newest = store.commit(delete("/c/p/2", Expect::Any)).await.unwrap();
    let read = async |after: Option<&str>, revision, limit| {
        let query = RangeQuery {
            prefix: "/c/p/".to_owned(),
            after: after.map(str::to_owned),
            revision,
            limit,
        };
        let range = store.range(query).await?;
        let shown = range.records.iter().map(|record| {
            format!(
                "{}={}",
                &record.key[5..],
                String::from_utf8_lossy(&record.value)
            )
        });
        Ok::<_, Error>((Vec::from_iter(shown).join(" "), range.revision, range.more))
    };
    for (after, revision, limit, expected, more) in [
        (None, None, None, "1=new 3=old", false),
        (None, None, Some(2), "1=new 3=old", false),
        (None, Some(old), Some(2), "1=old 2=old", true),
        (Some("/c/p/2"), Some(old), Some(2), "3=old", false),
        (Some("/c/p/3"), Some(newest), None, "", false),
    ] {
        let expected = (expected.to_owned(), revision.unwrap_or(newest), more);
        assert_eq!(read(after, revision, limit).await, Ok(expected));
    }
    let future = read(None, Some(newest + 1), None).await;
    assert!(
        matches!(future, Err(Error::FutureRevision { .. })),
        "{future:?}"
    );
    store.compact(newest).await.unwrap();
    let compacted = read(None, Some(old), None).await;
    assert_eq!(compacted, Err(Error::Compacted { oldest: newest }));
    assert_eq!(
        read(None, Some(newest), None).await.unwrap().0,
        "1=new 3=old"
    );
}

pub(super) async fn term_of(store: &dyn Store) -> Term {
    let leads = async || match *store.role().borrow() {
        Role::Leader(term) => Ok(term),
        other => Err(other),
    };
    until("it leads", leads).await
}

async fn fences_by_term(store: &dyn Store) {
    let term = term_of(store).await;
    let write = |term| {
        store.transact(Transaction {
            term: Some(term),
            ..put("/c/fenced", Expect::Any, "").into()
        })
    };
    write(term).await.unwrap();
    // A server that is alone has one term for good.
    if store.is_replicated() {
        let number = term.number - 1;
        assert_eq!(write(Term { number, ..term }).await, Err(Error::NotLeader));
    }
}
