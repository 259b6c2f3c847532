//! Stores that share one etcd, while it is cut off, compacted, restored, edited and filled up.

use std::time::Duration;

use futures_util::future::join_all;
use sampan_etcd::{Endpoints, EtcdOptions, EtcdStore, transfer};
use sampan_store::{Error, Expect, RangeQuery, Role, Store, Transaction};
use tokio::net::{TcpListener, TcpStream};
use tokio::sync::watch;

use super::contract::{increment, term_of};
use super::{catch_up, delete, etcd_options, open_etcd, put, until, with_etcd};

#[derive(Clone, Copy, PartialEq)]
enum Link {
    Up,
    /// Connections stay, and carry nothing.
    Stalled,
    Cut,
}

/// A second way to etcd, which the test controls.
async fn proxy(etcd: &Endpoints) -> (Endpoints, watch::Sender<Link>) {
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let urls = vec![format!("https://{}", listener.local_addr().unwrap())];
    let (control, link) = watch::channel(Link::Up);
    let relay = async |mut client: TcpStream, mut link: watch::Receiver<Link>| {
        let mut server = TcpStream::connect("127.0.0.1:2379").await.ok()?;
        let mut copy = std::pin::pin!(tokio::io::copy_bidirectional(&mut client, &mut server));
        while *link.borrow_and_update() != Link::Cut {
            let is_up = *link.borrow() == Link::Up;
            tokio::select! {
                biased;
                changed = link.changed() => changed.ok()?,
                _ = &mut copy, if is_up => break,
            }
        }
        Some(())
    };
    tokio::spawn(async move {
        while let Ok((client, _)) = listener.accept().await {
            tokio::spawn(relay(client, link.clone()));
        }
    });
    (
        Endpoints {
            urls,
            ..etcd.clone()
        },
        control,
    )
}

async fn cut(link: &watch::Sender<Link>) {
    link.send_replace(Link::Cut);
    let only_listens = async || {
        (link.receiver_count() == 1)
            .then_some(())
            .ok_or("connected")
    };
    until("the link is cut", only_listens).await;
}

/// Overwrites a key, whatever becomes of single attempts.
async fn set(store: &EtcdStore, key: &str) -> u64 {
    until("a write", async || {
        store.commit(put(key, Expect::Any, "")).await
    })
    .await
}

#[test]
fn a_former_leader_is_fenced_and_no_change_is_missed() {
    with_etcd(&[], async |etcd, _| {
        let (proxied, link) = proxy(&etcd.endpoints).await;
        let (a, seen_by_a) = open_etcd(EtcdOptions {
            lease_ttl: Duration::from_secs(2),
            ..etcd_options(&proxied, "a")
        })
        .await;
        let term = term_of(&*a).await;
        let (b, seen_by_b) = open_etcd(etcd_options(&etcd.endpoints, "b")).await;
        let voters = b.voters().await.unwrap();
        assert_eq!(voters.len(), 1);
        assert!(
            etcd.endpoints.urls[0].contains(&voters[0].hosts[0]),
            "{voters:?}"
        );

        let both = [(&a, &seen_by_a), (&b, &seen_by_b)];
        let writers = both.iter().cycle().take(12);
        join_all(writers.map(|(store, sink)| increment(&***store, sink, "/k/count"))).await;
        let agree = async || {
            catch_up(&*a).await;
            catch_up(&*b).await;
            assert_eq!(seen_by_a.below("/k/"), seen_by_b.below("/k/"));
        };
        agree().await;
        assert_eq!(seen_by_a.seen().state["/k/count"].1, [12][..]);

        // Its write is on the way while its lease expires.
        link.send_replace(Link::Stalled);
        let next = term_of(&*b).await;
        let fenced = |term| Transaction {
            term: Some(term),
            ..put("/k/fenced", Expect::Absent, "").into()
        };
        let late = a.transact(fenced(term));
        link.send_replace(Link::Up);
        assert_eq!(late.await, Err(Error::NotLeader));
        assert!(next > term);
        b.transact(fenced(next)).await.unwrap();

        // A lost watch goes on where it was.
        agree().await;
        let jumps = seen_by_a.seen().jumps;
        cut(&link).await;
        let missed = set(&b, "/k/missed").await;
        link.send_replace(Link::Up);
        agree().await;
        assert_eq!(seen_by_a.seen().events.pop().unwrap().revision, missed);
        assert_eq!(seen_by_a.seen().jumps, jumps);

        // Unless etcd has compacted what it missed.
        cut(&link).await;
        b.commit(delete("/k/missed", Expect::Any)).await.unwrap();
        set(&b, "/k/later").await;
        b.forget_history().await.unwrap();
        link.send_replace(Link::Up);
        agree().await;
        assert_eq!(seen_by_a.seen().jumps, jumps + 1);

        // An owner deletes an object with etcdctl.
        etcd.etcdctl("del /sampan/store/keys/k/later");
        for (_, sink) in both {
            let is_gone = async || sink.revision_of("/k/later").map_or(Ok(()), Err);
            until("the deletion is noticed", is_gone).await;
        }

        let kept = set(&b, "/k/kept").await;
        let snapshot = etcd.save_snapshot();
        let mut lost = 0;
        for _ in 0..10 {
            lost = set(&b, "/k/lost").await;
        }
        agree().await;
        etcd.restore_snapshot(&snapshot);
        etcd.start();
        agree().await;
        assert_eq!(seen_by_a.revision_of("/k/kept"), Some(kept));
        assert_eq!(seen_by_a.revision_of("/k/lost"), None);
        assert!(set(&a, "/k/after").await > lost);

        let removed = async || b.remove(a.id()).await;
        until("the removal", removed).await;
        let ended = tokio::time::timeout(crate::support::PATIENCE, a.ended()).await;
        assert!(
            matches!(ended, Ok(Err(Error::NotMember { .. }))),
            "{ended:?}"
        );
        assert_eq!(b.current_members().await.len(), 1);
        assert!(b.remove(b.id()).await.is_err());
    });
}

#[test]
fn limits_and_wrong_certificates_are_named() {
    with_etcd(&["--quota-backend-bytes=8000000"], async |etcd, scratch| {
        let own = etcd.endpoints.clone();
        let other_ca = sampan_pki::Authority::create("other", std::time::SystemTime::now());
        std::fs::write(
            scratch.join("other.crt"),
            other_ca.unwrap().certificate_pem(),
        )
        .unwrap();
        let mut wrong = [(); 4].map(|()| own.clone());
        wrong[0].ca_file = Some(scratch.join("other.crt"));
        wrong[1].key_file = Some(scratch.join("server.key"));
        wrong[2].cert_file = own.key_file.clone();
        (wrong[3].cert_file, wrong[3].key_file) = (None, None);
        let expected = [
            "certificate",
            "--datastore-keyfile",
            "--datastore-certfile",
            "etcd",
        ];
        for (endpoints, expected) in wrong.iter().zip(expected) {
            let is_refused = async || {
                let error = transfer::survey(endpoints).await.err().unwrap().to_string();
                error.contains(expected).then_some(()).ok_or(error)
            };
            until(expected, is_refused).await;
        }

        let stranger = EtcdStore::open(EtcdOptions {
            cluster_id: "other".to_owned(),
            ..etcd_options(&own, "stranger")
        });
        let stranger = stranger.await;
        stranger
            .start(std::sync::Arc::new(sampan_store::NoSink))
            .unwrap();
        let is_refused = async || {
            let error = stranger.commit(put("/k", Expect::Any, "")).await;
            let error = error.unwrap_err().to_string();
            error.contains("another cluster").then_some(()).ok_or(error)
        };
        until("another cluster is refused", is_refused).await;
        assert_eq!(*stranger.role().borrow(), Role::NoQuorum);
        drop(stranger);

        // The first endpoint is down.
        let mut endpoints = own.clone();
        endpoints.urls.insert(0, "https://127.0.0.1:1".to_owned());
        let (store, _) = open_etcd(EtcdOptions {
            compaction_interval: Duration::from_millis(200),
            ..etcd_options(&endpoints, "a")
        })
        .await;
        let old = RangeQuery {
            revision: Some(set(&store, "/k").await),
            ..RangeQuery::default()
        };
        set(&store, "/k").await;
        let is_compacted = async || match store.range(old.clone()).await {
            Err(Error::Compacted { .. }) => Ok(()),
            other => Err(other),
        };
        until("the leader compacts", is_compacted).await;

        let write = |key: &str, size| store.commit(put(key, Expect::Any, vec![b'x'; size]));
        let error = write("/large", 1_600_000).await.unwrap_err().to_string();
        assert!(error.contains("request is too large"), "{error}");
        let mut count = 0;
        let is_full = async || {
            count += 1;
            match write(&format!("/large/{count}"), 1_500_000).await {
                Err(error) if error.to_string().contains("space quota") => Ok(()),
                other => Err(other),
            }
        };
        until("the quota is exceeded", is_full).await;
        assert!(count > 2);
        catch_up(&*store).await;
    });
}
