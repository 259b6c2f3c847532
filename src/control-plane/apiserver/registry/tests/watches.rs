//! Watches: order, selectors, bookmarks, expiry.

use sampan_types::keys;

use super::*;

#[tokio::test(flavor = "multi_thread", worker_threads = 4)]
async fn watches_miss_nothing_and_repeat_nothing() {
    let bed = Arc::new(bed());
    let start = bed.list(Options::default()).await.unwrap().resource_version;
    let mut stream = bed
        .watch(Options {
            resource_version: Some(start),
            ..Options::default()
        })
        .await;
    let mut writers = Vec::new();
    for writer in 0..6 {
        let bed = bed.clone();
        writers.push(tokio::spawn(async move {
            let mut seen = Vec::new();
            for round in 0..40 {
                let name = format!("w{writer}-{}", round / 4);
                seen.push(match round % 4 {
                    0 => revision(&bed.config(&name, json!({})).await),
                    3 => {
                        bed.delete("v1/configmaps", "default", &name, json!({}))
                            .await
                            .unwrap();
                        continue;
                    }
                    _ => {
                        let patch = json!({"data": {"round": round.to_string()}});
                        revision(
                            &bed.patch("v1/configmaps", "default", &name, patch)
                                .await
                                .unwrap(),
                        )
                    }
                });
            }
            seen
        }));
    }
    let mut written = Vec::new();
    for writer in writers {
        written.extend(writer.await.unwrap());
    }
    written.sort_unstable();
    let mut events = Vec::new();
    while events.len() < 240 {
        events.push(brief(&stream.next().await.unwrap().unwrap()));
    }
    assert!(events.windows(2).all(|pair| pair[0].2 < pair[1].2));
    let shown: Vec<u64> = events
        .iter()
        .filter(|event| event.0 != EventKind::Deleted)
        .map(|event| event.2)
        .collect();
    assert_eq!(shown, written);
}

#[tokio::test]
async fn selectors_turn_changes_into_what_a_watcher_sees() {
    let bed = bed();
    bed.config("old", json!({"a": "1"})).await;
    bed.config("other", json!({})).await;
    let options = Options {
        label_selector: Some("a=1".into()),
        send_initial_events: Some(true),
        resource_version_match: Some("NotOlderThan".into()),
        allow_watch_bookmarks: true,
        ..Options::default()
    };
    let mut stream = bed.watch(options).await;
    let label = |value: Value| json!({"metadata": {"labels": {"a": value}}});
    bed.patch("v1/configmaps", "default", "other", label(json!("1")))
        .await
        .unwrap();
    bed.patch(
        "v1/configmaps",
        "default",
        "other",
        json!({"data": {"k": "2"}}),
    )
    .await
    .unwrap();
    bed.patch("v1/configmaps", "default", "other", label(Value::Null))
        .await
        .unwrap();
    bed.patch(
        "v1/configmaps",
        "default",
        "other",
        json!({"data": {"k": "3"}}),
    )
    .await
    .unwrap();
    bed.delete("v1/configmaps", "default", "old", json!({}))
        .await
        .unwrap();
    let mut events = Vec::new();
    for _ in 0..6 {
        events.push(stream.next().await.unwrap().unwrap());
    }
    let end = parse(&events[1].object);
    assert_eq!(
        end["metadata"]["annotations"]["k8s.io/initial-events-end"],
        "true"
    );
    let kinds: Vec<(EventKind, String)> = events
        .iter()
        .map(brief)
        .map(|(kind, name, _)| (kind, name))
        .collect();
    let expected = [
        (EventKind::Added, "old"),
        (EventKind::Bookmark, ""),
        (EventKind::Added, "other"),
        (EventKind::Modified, "other"),
        (EventKind::Deleted, "other"),
        (EventKind::Deleted, "old"),
    ];
    assert_eq!(kinds, expected.map(|(kind, name)| (kind, name.to_owned())));
    let left = parse(&events[4].object);
    assert_eq!(
        left["metadata"]["labels"]["a"], "1",
        "the last state that matched"
    );
}

#[tokio::test]
async fn a_watch_of_one_object_takes_no_other_selector() {
    let bed = bed();
    let watch = |selector: &str| {
        let mut request = request(
            Verb::Watch,
            target("v1/configmaps", "default", "c"),
            Body::None,
        );
        request.options.field_selector = Some(selector.to_owned());
        bed.client.watch(request)
    };
    assert!(watch("").await.is_ok() && watch("metadata.name=c").await.is_ok());
    for other in [
        "metadata.name=d",
        "metadata.name!=c",
        "metadata.namespace=default",
    ] {
        let refused = status(watch(other).await.err().unwrap());
        assert_eq!(
            (refused.code, refused.message.as_str()),
            (
                400,
                "fieldSelector metadata.name doesn't match requested name"
            ),
            "{other}"
        );
    }
}

#[tokio::test]
async fn positions_that_are_gone_are_expired() {
    let bed = bed();
    for index in 0..10 {
        bed.config(&format!("c{index}"), json!({})).await;
    }
    bed.server.core().store.close();
    let directory = bed.directory.with_extension("moved");
    let _ = std::fs::remove_dir_all(&directory);
    std::fs::rename(&bed.directory, &directory).unwrap();
    drop(bed);
    let bed = open(directory, |_| Hooks::default());
    let mut stream = bed
        .watch(Options {
            resource_version: Some("3".into()),
            ..Options::default()
        })
        .await;
    let gone = status(stream.next().await.unwrap().unwrap_err());
    assert_eq!((gone.code, gone.reason), (410, Reason::Expired));
    assert!(stream.next().await.is_none());
}

#[tokio::test]
async fn a_position_from_a_lost_history_is_expired() {
    let bed = bed();
    let current = revision(&bed.config("old", json!({})).await);
    let from = |position: u64| Options {
        resource_version: Some(position.to_string()),
        ..Options::default()
    };
    let mut known = bed.watch(from(current)).await;
    let mut lost = bed.watch(from(current + 1)).await;

    bed.config("new", json!({})).await;
    bed.config("newer", json!({})).await;
    assert_eq!(known.next().await.unwrap().unwrap().kind, EventKind::Added);
    assert!(lost.next().await.unwrap().unwrap_err().is_expired());
    assert!(lost.next().await.is_none());
}

#[tokio::test]
async fn history_has_one_budget_and_an_age_limit() {
    use crate::registry::history::{BUDGET, MAX_AGE};
    let bed = bed();
    let cache = &bed.server.core().cache;
    let from = |revision: u64| Options {
        resource_version: Some(revision.to_string()),
        ..Options::default()
    };
    let first = revision(&bed.config("first", json!({})).await);
    let second = revision(&bed.config("second", json!({})).await);
    let filler = json!({"filler": "x".repeat(BUDGET / 200)});
    for resource in ["v1/serviceaccounts", "v1/limitranges"] {
        for index in 0..150 {
            let object = json!({"metadata": {"name": format!("o{index}"), "annotations": filler}});
            bed.create(resource, "default", object).await.unwrap();
        }
    }
    // The last write was answered after the trim.
    assert!((BUDGET / 2..=BUDGET).contains(&cache.history_bytes()));
    let mut quiet = bed.watch(from(first)).await;
    assert_eq!(brief(&quiet.next().await.unwrap().unwrap()).2, second);

    cache.sweep(std::time::Instant::now() + MAX_AGE);
    assert_eq!(cache.history_bytes(), 0);
    let gone = bed.watch(from(first)).await.next().await.unwrap();
    assert_eq!(status(gone.unwrap_err()).reason, Reason::Expired);
    let mut current = bed.watch(from(second)).await;
    let third = revision(&bed.config("third", json!({})).await);
    for watch in [&mut quiet, &mut current] {
        assert_eq!(brief(&watch.next().await.unwrap().unwrap()).2, third);
    }
}

#[tokio::test(start_paused = true)]
async fn watches_end_with_a_bookmark_when_their_time_is_over() {
    let bed = bed();
    let options = Options {
        allow_watch_bookmarks: true,
        timeout_seconds: Some(90),
        ..Options::default()
    };
    let mut stream = bed.watch(options).await;
    bed.create(
        "v1/secrets",
        "default",
        json!({"metadata": {"name": "elsewhere"}}),
    )
    .await
    .unwrap();
    let event = stream.next().await.unwrap().unwrap();
    assert_eq!(event.kind, EventKind::Bookmark);
    assert!(stream.next().await.is_none());
}

#[tokio::test]
async fn a_snapshot_expires_watches_and_reaches_observers() {
    use sampan_store::{Event, Sink as _};

    use crate::auth::ObjectSource as _;

    let bed = bed();
    let start = revision(&bed.config("gone", json!({})).await);
    let resume = || Options {
        resource_version: Some(start.to_string()),
        ..Options::default()
    };
    let open = bed.watch(resume()).await;
    let (seen, observed) = std::sync::mpsc::channel();
    let core = bed.server.core();
    let observer = move |change: &crate::auth::ObjectChange| {
        seen.send((change.name.clone(), change.new.is_some()))
            .unwrap()
    };
    core.subscribe("", "configmaps", Arc::new(observer));
    let change = |name: &str, value: Option<&'static str>| Event {
        revision: start + 5,
        key: format!("/registry/core/configmaps/default/{name}").into(),
        value: value.map(Into::into),
        previous: None,
        created: start + 5,
        attachment: None,
    };
    let new = r#"{"metadata":{"name":"new","namespace":"default"}}"#;
    core.cache.restored(
        &mut [change("gone", None), change("new", Some(new))].into_iter(),
        start + 9,
    );

    for mut stream in [open, bed.watch(resume()).await] {
        assert!(stream.next().await.unwrap().unwrap_err().is_expired());
    }
    let list = bed.list(Options::default()).await.unwrap();
    assert_eq!(
        (names(&list), list.resource_version),
        (vec!["new".to_owned()], (start + 9).to_string())
    );
    let expected = [("gone", true), ("gone", false), ("new", true)]
        .map(|(name, exists)| (name.to_owned(), exists));
    assert_eq!(observed.try_iter().collect::<Vec<_>>(), expected);

    // A value that another server encrypted with a key that this one lacks is not a deletion.
    core.cache.committed(&[Event {
        revision: start + 10,
        ..change("new", Some("k8s:enc:aescbc:v1:other:x"))
    }]);
    assert_eq!(names(&bed.list(Options::default()).await.unwrap()), ["new"]);
    assert!(core.codec.check_complete().is_err());
}

#[tokio::test]
async fn a_metered_node_gets_endpoints_in_batches_and_policies_at_once() {
    const SLICES: &str = "discovery.k8s.io/v1/endpointslices";
    const POLICIES: &str = "networking.k8s.io/v1/networkpolicies";
    let bed = bed();
    let annotations = json!({keys::UNREACHABLE_NODES: "pi"});
    let node = json!({"metadata": {"name": "shed", "annotations": annotations}});
    let start = revision(&bed.create("v1/nodes", "-", node).await.unwrap());
    let shed = UserInfo::authenticated("system:node:shed", &["system:nodes"]);
    let shed = crate::inprocess::InProcess::external(bed.server.clone(), shed);
    let watch = async |resource: &str| {
        let mut request = request(Verb::Watch, target(resource, "-", "-"), Body::None);
        request.options.resource_version = Some(start.to_string());
        request.options.other = vec![("nodeView".to_owned(), "gzip".to_owned())];
        shed.watch(request).await.unwrap()
    };
    let mut slices = watch(SLICES).await;
    let mut policies = watch(POLICIES).await;
    let slice = |name: &str, node: &str, address: &str| {
        let endpoints = json!([{"nodeName": node, "addresses": [address]}]);
        json!({"metadata": {"name": name}, "addressType": "IPv4", "endpoints": endpoints})
    };
    let create = async |resource, object| bed.create(resource, "default", object).await.unwrap();
    let next = async |events: &mut WatchStream| brief(&events.next().await.unwrap().unwrap());

    create(SLICES, slice("home", "pi", "10.42.0.2")).await;
    let moved = slice("home", "pi", "10.42.0.3");
    let moved = bed.patch(SLICES, "default", "home", moved).await.unwrap();
    let policy = json!({"metadata": {"name": "deny"}, "spec": {"podSelector": {}}});
    create(POLICIES, policy).await;
    assert_eq!(next(&mut policies).await.1, "deny");

    // The site's own endpoint takes along the last state of the other slice, in order.
    let own = create(SLICES, slice("own", "shed", "10.42.1.2")).await;
    let held = (EventKind::Modified, "home".to_owned(), revision(&moved));
    assert_eq!(next(&mut slices).await, held);
    assert_eq!(next(&mut slices).await.2, revision(&own));

    let deleted = bed.delete(SLICES, "default", "home", json!({})).await;
    deleted.unwrap();
    tokio::time::pause();
    let paused_at = tokio::time::Instant::now();
    assert_eq!(next(&mut slices).await.0, EventKind::Deleted);
    assert!(paused_at.elapsed().as_secs() >= 180);
}
