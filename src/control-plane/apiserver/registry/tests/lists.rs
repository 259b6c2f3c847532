//! Lists and their pages.

use super::*;

#[tokio::test]
async fn pages_show_one_state() {
    let bed = bed();
    for index in 0..7 {
        bed.config(
            &format!("c{index}"),
            json!({"odd": (index % 2).to_string()}),
        )
        .await;
    }
    let first = bed
        .list(Options {
            limit: Some(3),
            ..Options::default()
        })
        .await
        .unwrap();
    assert_eq!(names(&first), ["c0", "c1", "c2"]);
    assert_eq!(first.remaining_item_count, Some(4));
    bed.delete("v1/configmaps", "default", "c4", json!({}))
        .await
        .unwrap();
    bed.config("c3a", json!({})).await;
    let next = Options {
        limit: Some(10),
        continue_token: first.continue_token.clone(),
        ..Options::default()
    };
    let second = bed.list(next).await.unwrap();
    assert_eq!(names(&second), ["c3", "c4", "c5", "c6"]);
    assert_eq!(second.resource_version, first.resource_version);
    assert_eq!(second.continue_token, None);
    let odd = Options {
        limit: Some(2),
        label_selector: Some("odd=1".into()),
        ..Options::default()
    };
    let odd = bed.list(odd).await.unwrap();
    assert_eq!(names(&odd), ["c1", "c3"]);
    assert_eq!(odd.remaining_item_count, None);
    let exact = |version: &str| Options {
        resource_version: Some(version.into()),
        resource_version_match: Some("Exact".into()),
        ..Options::default()
    };
    let old = bed.list(exact(&first.resource_version)).await.unwrap();
    assert_eq!(old.items.len(), 7);
    let page = |version: &str| Options {
        limit: Some(3),
        resource_version: Some(version.into()),
        ..Options::default()
    };
    let old = bed.list(page(&first.resource_version)).await.unwrap();
    assert_eq!(old.remaining_item_count, Some(4));
    assert_eq!(bed.list(page("0")).await.unwrap().items.len(), 7);
    let from_history = (first.resource_version.parse::<u64>().unwrap() - 1).to_string();
    assert_eq!(bed.list(exact(&from_history)).await.unwrap().items.len(), 6);
}

/// Only the newest state of Events is on disk: an older one is served from memory or not at all.
#[tokio::test]
async fn old_states_of_events_are_whole_or_gone() {
    let bed = bed();
    let events = |options: Options| {
        let mut request = request(Verb::List, target("v1/events", "default", "-"), Body::None);
        request.options = options;
        bed.client.list(request)
    };
    for name in ["a", "b", "c"] {
        let event = json!({"metadata": {"name": name}, "involvedObject": {"namespace": "default"}});
        bed.create("v1/events", "default", event).await.unwrap();
    }
    let first = Options {
        limit: Some(1),
        ..Options::default()
    };
    let first = events(first).await.unwrap();
    let next = Options {
        limit: Some(10),
        continue_token: first.continue_token.clone(),
        ..Options::default()
    };
    bed.delete("v1/events", "default", "b", json!({}))
        .await
        .unwrap();
    assert_eq!(names(&events(next.clone()).await.unwrap()), ["b", "c"]);
    // The last page has released the snapshot.
    let gone = status(events(next).await.unwrap_err());
    assert_eq!((gone.code, gone.reason), (410, Reason::Expired));
}

#[tokio::test]
async fn every_row_can_be_listed_and_watched() {
    let bed = bed();
    for row in bed.server.core().registry.snapshot().resources() {
        if !row.is_stored() || !row.allows(Verb::List) {
            continue;
        }
        for version in &row.versions {
            let resource = format!("{}/{}/{}", version.group, version.version, row.plural);
            let list = bed
                .client
                .list(request(Verb::List, target(&resource, "-", "-"), Body::None))
                .await;
            assert!(list.unwrap().items.is_empty(), "{resource}");
            if row.allows(Verb::Watch) {
                let _stream = bed
                    .client
                    .watch(request(
                        Verb::Watch,
                        target(&resource, "-", "-"),
                        Body::None,
                    ))
                    .await
                    .unwrap();
            }
        }
    }
}

#[tokio::test]
async fn a_finished_list_lets_go_of_its_state() {
    let bed = bed();
    for name in ["a", "b", "c"] {
        bed.config(name, json!({})).await;
    }
    let def = bed.server.core().resource_def("", "configmaps").unwrap();
    let bucket = bed.server.core().cache.bucket(&def);
    let page = |token: Option<String>| Options {
        limit: Some(2),
        continue_token: token,
        ..Options::default()
    };
    let first = bed.list(page(None)).await.unwrap();
    let other = bed.list(page(None)).await.unwrap();
    assert_eq!(bucket.held(), 1, "two lists of one state");
    bed.config("d", json!({})).await;
    bed.list(page(first.continue_token)).await.unwrap();
    assert_eq!(bucket.held(), 1, "the other list goes on");
    let end = bed.list(page(other.continue_token)).await.unwrap();
    assert_eq!((end.items.len(), bucket.held()), (1, 0));
}

#[tokio::test]
async fn open_lists_hold_few_bytes() {
    let bed = bed();
    for name in ["a", "b"] {
        bed.config(name, json!({})).await;
    }
    let def = bed.server.core().resource_def("", "configmaps").unwrap();
    let bucket = bed.server.core().cache.bucket(&def);
    let mut listed = 0;
    for round in 0..20 {
        let large = json!({"metadata": {"name": "a"}, "data": {"k": format!("{round}{}", "x".repeat(1_000_000))}});
        bed.update("v1/configmaps", "default", large).await.unwrap();
        let first = bed
            .list(Options {
                limit: Some(1),
                ..Options::default()
            })
            .await
            .unwrap();
        listed += first.items.len();
    }
    assert_eq!(listed, 20);
    let held = bucket.held();
    assert!((4..=9).contains(&held), "{held} states of a megabyte each");
}

#[tokio::test]
async fn packed_objects_are_whole_in_gets_lists_and_watches() {
    let bed = bed();
    let data = "UVVKRA1234ab".repeat(50_000);
    let mut created = Vec::new();
    // More than one batch of a watch's initial events.
    for name in ["a", "b", "c"] {
        let object = json!({"metadata": {"name": name}, "binaryData": {"k": data}});
        created.push(
            bed.create("v1/configmaps", "default", object)
                .await
                .unwrap(),
        );
    }
    assert!(created[0]["binaryData"]["k"] == data);

    assert!(bed.get("v1/configmaps", "default", "a").await.unwrap() == created[0]);
    let list = bed.list(Options::default()).await.unwrap();
    assert!(list.items.iter().map(parse).eq(created.iter().cloned()));

    let options = Options {
        metadata_only: true,
        ..Options::default()
    };
    let outline = &bed.list(options).await.unwrap().items[0];
    assert!(outline.len() < 1_000);
    assert_eq!(parse(outline)["metadata"], created[0]["metadata"]);

    let mut watch = bed.watch(Options::default()).await;
    for object in &created {
        assert!(parse(&watch.next().await.unwrap().unwrap().object) == *object);
    }
    bed.delete("v1/configmaps", "default", "a", json!({}))
        .await
        .unwrap();
    let deleted = watch.next().await.unwrap().unwrap();
    assert_eq!(deleted.kind, EventKind::Deleted);
    assert!(parse(&deleted.object)["binaryData"]["k"] == data);
}
