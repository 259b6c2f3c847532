#![allow(clippy::unwrap_used)]

use k8s_openapi::api::core::v1::{ConfigMap, Pod};
use k8s_openapi::apimachinery::pkg::apis::meta::v1::{ObjectMeta, OwnerReference};
use serde_json::json;

use super::*;
use crate::client::{DeleteOptions, Patch};
use crate::testing::FakeServer;

fn config_map(namespace: &str, name: &str) -> ConfigMap {
    ConfigMap {
        metadata: ObjectMeta {
            namespace: Some(namespace.to_owned()),
            name: Some(name.to_owned()),
            ..ObjectMeta::default()
        },
        ..ConfigMap::default()
    }
}

fn names(lister: &Lister<ConfigMap>, namespace: Option<&str>) -> Vec<String> {
    let objects = lister.list(namespace);
    let name = |object: &Arc<ConfigMap>| object.metadata.name.clone().unwrap();
    objects.iter().map(name).collect()
}

fn revision(object: &ConfigMap) -> u64 {
    object
        .metadata
        .resource_version
        .clone()
        .unwrap()
        .parse()
        .unwrap()
}

#[tokio::test]
async fn a_written_revision_is_waited_for() {
    let server = FakeServer::new();
    let client = server.client();
    client.create(&config_map("a", "one")).await.unwrap();
    let informers = Informers::new(client.clone(), Shutdown::new());
    let lister = informers.lister::<ConfigMap>();
    informers.synced().await;
    assert_eq!(names(&lister, None), ["one"]);

    let second = client.create(&config_map("b", "two")).await.unwrap();
    lister.wait_for(revision(&second)).await;
    assert_eq!(names(&lister, None), ["one", "two"]);
    assert_eq!(names(&lister, Some("b")), ["two"]);
}

#[tokio::test(start_paused = true)]
async fn watches_resume_and_lists_replace_what_is_too_old() {
    let server = FakeServer::new();
    let client = server.client();
    let informers = Informers::new(client.clone(), Shutdown::new());
    let lister = informers.lister::<ConfigMap>();
    client.create(&config_map("a", "gone")).await.unwrap();
    lister
        .wait_until(|lister| lister.get(Some("a"), "gone").is_some())
        .await;
    server.close_watches();
    client.create(&config_map("a", "after")).await.unwrap();
    lister
        .wait_until(|lister| lister.get(Some("a"), "after").is_some())
        .await;

    client
        .delete::<ConfigMap>(Some("a"), "gone", &DeleteOptions::default())
        .await
        .unwrap();
    server.compact();
    let last = client.create(&config_map("a", "last")).await.unwrap();
    lister.wait_for(revision(&last)).await;
    assert_eq!(names(&lister, Some("a")), ["after", "last"]);
}

#[tokio::test]
async fn handlers_see_what_was_there_and_every_change_in_order() {
    let server = FakeServer::new();
    let client = server.client();
    client.create(&config_map("a", "one")).await.unwrap();
    let informers = Informers::new(client.clone(), Shutdown::new());
    let lister = informers.lister::<ConfigMap>();
    lister.synced().await;
    let seen = Arc::new(Mutex::new(Vec::new()));
    let told = Arc::clone(&seen);
    lister.on_change(move |change| {
        let what = match change {
            Change::Applied { old: None, .. } => "added",
            Change::Applied { old: Some(_), .. } => "modified",
            Change::Deleted(_) => "deleted",
        };
        told.lock().push(what);
    });
    let patch = Patch::Merge(json!({"data": {"key": "value"}}));
    client
        .patch::<ConfigMap>(Some("a"), "one", &patch)
        .await
        .unwrap();
    client
        .delete::<ConfigMap>(Some("a"), "one", &DeleteOptions::default())
        .await
        .unwrap();
    lister
        .wait_until(|lister| lister.list(None).is_empty())
        .await;
    assert_eq!(*seen.lock(), ["added", "modified", "deleted"]);
}

#[tokio::test]
async fn objects_are_found_by_owner_and_shared_while_looked_at() {
    let server = FakeServer::new();
    let client = server.client();
    let owner = OwnerReference {
        uid: "owner".to_owned(),
        ..OwnerReference::default()
    };
    let mut pod = Pod::default();
    pod.metadata.namespace = Some("a".to_owned());
    pod.metadata.name = Some("web".to_owned());
    pod.metadata.owner_references = Some(vec![owner]);
    client.create(&pod).await.unwrap();
    let informers = Informers::new(client.clone(), Shutdown::new());
    let lister = informers.lister::<Pod>();
    lister.synced().await;
    let owned = lister.by_owner("owner");
    assert_eq!(owned.len(), 1);
    let again = lister.get(Some("a"), "web").unwrap();
    assert!(Arc::ptr_eq(&owned[0], &again));

    let orphan = Patch::Merge(json!({"metadata": {"ownerReferences": null}}));
    client
        .patch::<Pod>(Some("a"), "web", &orphan)
        .await
        .unwrap();
    lister
        .wait_until(|lister| lister.by_owner("owner").is_empty())
        .await;
    assert!(lister.get(Some("a"), "web").is_some());
}

#[tokio::test]
async fn handlers_of_a_scope_that_ended_are_called_no_more() {
    let server = FakeServer::new();
    let client = server.client();
    let informers = Informers::new(client.clone(), Shutdown::new());
    let (scope, seen) = (Shutdown::new(), Arc::new(Mutex::new(0)));
    let told = Arc::clone(&seen);
    let lister = informers.scoped(scope.clone()).lister::<ConfigMap>();
    lister.on_change(move |_| *told.lock() += 1);
    let first = client.create(&config_map("a", "one")).await.unwrap();
    lister.wait_for(revision(&first)).await;
    assert_eq!(*seen.lock(), 1);
    scope.trigger();
    let second = client.create(&config_map("a", "two")).await.unwrap();
    let all = informers.lister::<ConfigMap>();
    all.wait_for(revision(&second)).await;
    assert_eq!(*seen.lock(), 1);
    assert_eq!(Arc::strong_count(&seen), 1, "the handler was dropped");
}

#[tokio::test]
async fn objects_are_found_by_the_beginning_of_their_name_and_by_having_no_controller() {
    let server = FakeServer::new();
    let client = server.client();
    let owner = |controller: bool| OwnerReference {
        uid: "owner".to_owned(),
        controller: Some(controller),
        ..OwnerReference::default()
    };
    for (namespace, name, owners) in [
        ("a", "web-1", vec![]),
        ("a", "web-2", vec![owner(true)]),
        ("a", "web-3", vec![owner(false)]),
        ("a", "wide", vec![]),
        ("b", "web-1", vec![]),
    ] {
        let mut object = config_map(namespace, name);
        object.metadata.owner_references = Some(owners);
        client.create(&object).await.unwrap();
    }
    let informers = Informers::new(client.clone(), Shutdown::new());
    let lister = informers.lister::<ConfigMap>();
    lister.synced().await;
    let names = |objects: Vec<Arc<ConfigMap>>| -> Vec<String> {
        let name = |object: &Arc<ConfigMap>| object.metadata.name.clone().unwrap();
        objects.iter().map(name).collect()
    };
    let named = names(lister.named(Some("a"), "web-"));
    assert_eq!(named, ["web-1", "web-2", "web-3"]);
    let free = names(lister.claimable("nobody", Some("a"), |_| true));
    assert_eq!(free, ["web-1", "web-3", "wide"]);
    assert_eq!(lister.claimable("nobody", None, |_| true).len(), 4);
    let taken = Patch::Merge(json!({"metadata": {"ownerReferences": [owner(true)]}}));
    let taken = client.patch::<ConfigMap>(Some("a"), "wide", &taken).await;
    lister.wait_for(revision(&taken.unwrap())).await;
    let free = names(lister.claimable("nobody", Some("a"), |_| true));
    assert_eq!(free, ["web-1", "web-3"]);
}

#[test]
fn labels_are_indexed_and_no_object_is_taken_for_another() {
    use crate::reflector::Sink as _;
    let cache = Arc::new(Cache::new(Kind::of::<ConfigMap>()));
    let object = |namespace: &str, number: usize, value: &str| {
        let metadata = json!({"namespace": namespace, "name": format!("{number:04}"), "resourceVersion": value,
            "labels": {"of": value}, "managedFields": [{"manager": "ü"}]});
        Bytes::from(json!({"metadata": metadata}).to_string())
    };
    let lister = Lister::<ConfigMap>::new(Arc::clone(&cache), Shutdown::new());
    let count = |value| lister.labelled("a", ("of", value), |_| true).len();
    (0..3000).for_each(|number| cache.apply(object("a", number, "1")));
    let held = lister.list(None);
    assert_eq!(held, lister.list(None));
    assert_eq!(held[2999].metadata.name.as_deref(), Some("2999"));
    assert_eq!(held[0].metadata.managed_fields, None);
    assert_eq!(count("1"), 3000);
    cache.apply(object("b", 0, "1"));
    cache.apply(object("a", 0, "2"));
    cache.delete(object("a", 1, "1"));
    assert_eq!((count("1"), count("2")), (2998, 1));
}

#[test]
fn what_is_adopted_or_let_go_meanwhile_is_claimable_once() {
    use crate::reflector::Sink as _;
    const OBJECTS: usize = 20;
    let cache = Arc::new(Cache::new(Kind::of::<ConfigMap>()));
    // In turn: controlled, free, owned without being controlled.
    let put = |step: usize| {
        let owner = |controller| json!([{"apiVersion": "v1", "kind": "A", "name": "o", "uid": "o", "controller": controller}]);
        let owners = [owner(true), json!([]), owner(false)];
        let metadata = json!({"namespace": "a", "name": (step % OBJECTS).to_string(),
            "resourceVersion": step.to_string(), "ownerReferences": owners[step / OBJECTS % 3]});
        cache.apply(Bytes::from(json!({"metadata": metadata}).to_string()));
    };
    let lister = Lister::<ConfigMap>::new(Arc::clone(&cache), Shutdown::new());
    let count = || lister.claimable("o", Some("a"), |_| true).len();
    (0..3 * OBJECTS).for_each(put);
    assert_eq!(count(), OBJECTS);
    std::thread::scope(|scope| {
        let writer = scope.spawn(|| (3 * OBJECTS..300 * OBJECTS).for_each(put));
        while !writer.is_finished() {
            assert_eq!(count(), OBJECTS);
        }
    });
}

fn pod_bytes(name: &str, version: u32, labels: serde_json::Value, node: &str) -> Bytes {
    let metadata = json!({"namespace": "a", "name": name, "resourceVersion": version.to_string(), "labels": labels});
    let spec = json!({"containers": [{"name": "nodeName"}], "nodeName": node});
    Bytes::from(json!({"metadata": metadata, "spec": spec}).to_string())
}

#[test]
fn indexes_follow_changes_of_labels_and_nodes() {
    use crate::reflector::Sink as _;
    let cache = Arc::new(Cache::new(Kind::of::<Pod>()));
    let lister = Lister::<Pod>::new(Arc::clone(&cache), Shutdown::new());
    let names = |pods: Vec<Arc<Pod>>| {
        Vec::from_iter(pods.iter().map(|pod| crate::pod::name(pod).to_owned()))
    };
    let selector =
        [("app", "web"), ("tier", "front")].map(|(key, value)| (key.into(), value.into()));
    let selected = |namespace| names(lister.with_labels(namespace, &selector.clone().into()));

    cache.apply(pod_bytes(
        "both",
        1,
        json!({"app": "web", "tier": "front", "more": ""}),
        "n1",
    ));
    cache.apply(pod_bytes("half", 2, json!({"app": "web"}), ""));
    assert_eq!(selected("a"), ["both"]);
    assert_eq!(names(lister.on_node("n1")), ["both"]);
    assert!(selected("b").is_empty() && lister.with_labels("a", &[].into()).is_empty());

    cache.apply(pod_bytes("both", 3, json!({"tier": "front"}), "n1"));
    cache.apply(pod_bytes(
        "half",
        4,
        json!({"app": "web", "tier": "front"}),
        "n1",
    ));
    assert_eq!(selected("a"), ["half"]);
    assert_eq!(names(lister.on_node("n1")), ["both", "half"]);
    assert_eq!(
        lister.on_node("n1")[0].metadata.resource_version.as_deref(),
        Some("3")
    );

    cache.delete(pod_bytes("half", 5, json!({}), "n2"));
    assert!(selected("a").is_empty() && lister.on_node("n2").is_empty());
    assert_eq!(
        (names(lister.on_node("n1")), lister.count()),
        (vec!["both".to_owned()], 1)
    );
}

#[tokio::test]
async fn informers_share_a_state_but_each_has_its_own_position() {
    use crate::reflector::Sink as _;
    let [ahead, behind] = [(); 2].map(|()| Arc::new(Cache::new(Kind::of::<Pod>())));
    let key = ObjectKey::new("a", "web");
    let [first, second] = [1, 2].map(|version| pod_bytes("web", version, json!({}), ""));
    ahead.apply(first.clone());
    behind.apply(first);
    assert!(Arc::ptr_eq(
        &ahead.get(&key).unwrap(),
        &behind.get(&key).unwrap()
    ));

    ahead.apply(second.clone());
    let mark = behind.mark();
    assert_eq!(behind.get(&key).unwrap().meta.resource_version, "1");
    assert!(!behind.has_changed(&key, mark));
    behind.apply(second);
    assert!(behind.has_changed(&key, mark));
}
