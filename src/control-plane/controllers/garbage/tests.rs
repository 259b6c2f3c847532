#![allow(clippy::unwrap_used)]

use std::time::Duration;

use k8s_openapi::api::apps::v1::ReplicaSet;
use k8s_openapi::api::core::v1::{ConfigMap, PersistentVolume, Pod};
use k8s_openapi::apimachinery::pkg::apis::meta::v1::{ObjectMeta, OwnerReference};
use sampan_client::testing::FakeServer;
use sampan_client::{Client, DeleteOptions, Propagation, Resource};

use super::*;

struct Cluster {
    server: FakeServer,
    client: Client,
    shutdown: Shutdown,
}

impl Cluster {
    /// A server with the collector running on it.
    fn start() -> Self {
        let server = FakeServer::new();
        let context = crate::fixtures::context(&server);
        let (client, shutdown) = (server.client(), context.shutdown.clone());
        tokio::spawn(run(context));
        Self {
            server,
            client,
            shutdown,
        }
    }

    async fn create<K: Resource>(
        &self,
        mut object: K,
        owners: &[OwnerReference],
    ) -> OwnerReference {
        let metadata = object.metadata_mut();
        metadata.namespace = Some("ns".to_owned());
        metadata.owner_references = (!owners.is_empty()).then(|| owners.to_vec());
        let object = self.client.create(&object).await.unwrap();
        let mut reference = crate::owner::controller_reference(&object);
        reference.controller = None;
        reference
    }

    async fn delete<K: Resource>(&self, name: &str, how: Propagation) {
        let options = DeleteOptions::default().propagation(how);
        self.client
            .delete::<K>(Some("ns"), name, &options)
            .await
            .unwrap();
    }

    async fn until(&self, condition: impl Fn(&FakeServer) -> bool) {
        for _ in 0..10_000 {
            if condition(&self.server) {
                return;
            }
            tokio::time::sleep(Duration::from_millis(1)).await;
        }
        panic!("it never happened: {:?}", self.server.writes());
    }
}

impl Drop for Cluster {
    fn drop(&mut self) {
        self.shutdown.trigger();
    }
}

fn set(name: &str) -> ReplicaSet {
    ReplicaSet {
        metadata: named(name),
        ..ReplicaSet::default()
    }
}

fn pod(name: &str) -> Pod {
    Pod {
        metadata: named(name),
        ..Pod::default()
    }
}

fn named(name: &str) -> ObjectMeta {
    ObjectMeta {
        name: Some(name.to_owned()),
        ..ObjectMeta::default()
    }
}

#[tokio::test(start_paused = true)]
async fn dependents_follow_their_owner_in_the_background() {
    let cluster = Cluster::start();
    let owner = cluster.create(set("web"), &[]).await;
    let middle = cluster.create(pod("a"), &[owner]).await;
    cluster
        .create(
            ConfigMap {
                metadata: named("deep"),
                ..ConfigMap::default()
            },
            &[middle],
        )
        .await;
    cluster
        .delete::<ReplicaSet>("web", Propagation::Background)
        .await;
    cluster
        .until(|server| server.all::<Pod>().is_empty() && server.all::<ConfigMap>().is_empty())
        .await;
}

#[tokio::test(start_paused = true)]
async fn an_owner_in_foreground_deletion_goes_last() {
    let cluster = Cluster::start();
    let owner = cluster.create(set("web"), &[]).await;
    cluster.create(pod("a"), std::slice::from_ref(&owner)).await;
    cluster.create(pod("b"), &[owner]).await;
    cluster
        .delete::<ReplicaSet>("web", Propagation::Foreground)
        .await;
    cluster
        .until(|server| server.all::<ReplicaSet>().is_empty())
        .await;
    assert!(cluster.server.all::<Pod>().is_empty());
    let writes = cluster.server.writes();
    assert!(
        writes.last().unwrap().starts_with("patch replicasets"),
        "{writes:?}"
    );
}

#[tokio::test(start_paused = true)]
async fn orphans_stay() {
    let cluster = Cluster::start();
    let owner = cluster.create(set("web"), &[]).await;
    cluster.create(pod("a"), &[owner]).await;
    cluster
        .delete::<ReplicaSet>("web", Propagation::Orphan)
        .await;
    cluster
        .until(|server| server.all::<ReplicaSet>().is_empty())
        .await;
    let pods = cluster.server.all::<Pod>();
    assert_eq!(pods.len(), 1);
    assert_eq!(pods[0].metadata.owner_references, None);
}

/// Resources are followed one by one: of a pod that was made right before its owner's deletion may be heard after it.
#[tokio::test(start_paused = true)]
async fn orphans_that_were_not_seen_yet_stay() {
    let server = FakeServer::new();
    let cluster = Cluster {
        client: server.client(),
        shutdown: Shutdown::new(),
        server,
    };
    let owner = cluster.create(set("web"), &[]).await;
    cluster
        .create(pod("late"), std::slice::from_ref(&owner))
        .await;
    cluster
        .delete::<ReplicaSet>("web", Propagation::Orphan)
        .await;
    let context = crate::fixtures::context(&cluster.server);
    let registry = Arc::clone(&context.settings.registry);
    let shared = Arc::new(CollectorState::new());
    let rows = registry.snapshot();
    let row = rows.by_kind("apps", "v1", "ReplicaSet").unwrap();
    let target = sampan_client::client::target_of::<ReplicaSet>(Some("ns"), Some("web"));
    let known = cluster.client.get_raw(&target).await.unwrap();
    let known = Meta::from_bytes(&known).unwrap();
    shared
        .graph()
        .apply(&Arc::new(WatchedResource::of(&row)), &known);
    let collector = Collector {
        recorder: Recorder::new(cluster.client.clone(), NAME, ""),
        client: cluster.client.clone(),
        registry,
        shared,
    };
    collector.attend(&owner.uid.as_str().into()).await.unwrap();
    assert!(cluster.server.all::<ReplicaSet>().is_empty());
    let pods = cluster.server.all::<Pod>();
    assert_eq!(pods[0].metadata.owner_references, None);
}

#[tokio::test(start_paused = true)]
async fn who_has_another_owner_stays_and_who_never_had_one_goes() {
    let cluster = Cluster::start();
    let first = cluster.create(set("first"), &[]).await;
    let second = cluster.create(set("second"), &[]).await;
    cluster
        .create(pod("shared"), &[first.clone(), second.clone()])
        .await;
    let mut unknown = second.clone();
    unknown.uid = "never-was".to_owned();
    cluster.create(pod("stray"), &[unknown]).await;
    cluster.until(|server| server.all::<Pod>().len() == 1).await;
    cluster
        .delete::<ReplicaSet>("first", Propagation::Background)
        .await;
    cluster
        .until(|server| {
            let pods = server.all::<Pod>();
            let owners = pods[0].metadata.owner_references.as_deref();
            owners.is_some_and(|owners| owners.len() == 1 && owners[0].uid == second.uid)
        })
        .await;
}

#[tokio::test(start_paused = true)]
async fn a_reference_that_cannot_be_resolved_deletes_nothing() {
    for how in [Propagation::Background, Propagation::Foreground] {
        let cluster = Cluster::start();
        let mut owner = cluster.create(set("web"), &[]).await;
        owner.block_owner_deletion = None;
        let mut volume = PersistentVolume {
            metadata: named("cluster-scoped"),
            ..PersistentVolume::default()
        };
        volume.metadata.owner_references = Some(vec![owner.clone()]);
        cluster.client.create(&volume).await.unwrap();
        for (dependent, api_version, kind, name) in [
            ("goes", "apps/v1", "ReplicaSet", "web"),
            ("goes-lower-case", "apps/v1", "replicaset", "web"),
            ("goes-other-name", "apps/v1", "ReplicaSet", "other"),
            ("goes-other-kind", "apps/v1", "Deployment", "web"),
            ("stays-group", "v1", "ReplicaSet", "web"),
            ("stays-kind", "apps/v1", "Unheard", "web"),
            ("stays-old-group", "extensions/v1beta1", "ReplicaSet", "web"),
            ("stays-path", "apps/v1", "ReplicaSet", "ns/web"),
            ("stays-unreadable", "v1", "Binding", "web"),
            ("stays-version", "apps/v1beta2", "ReplicaSet", "web"),
        ] {
            let reference = OwnerReference {
                api_version: api_version.to_owned(),
                kind: kind.to_owned(),
                name: name.to_owned(),
                ..owner.clone()
            };
            cluster.create(pod(dependent), &[reference]).await;
        }

        // The clock is paused, so a sleep ends only once the collector is idle.
        tokio::time::sleep(Duration::from_secs(60)).await;
        cluster.delete::<ReplicaSet>("web", how).await;
        tokio::time::sleep(Duration::from_secs(60)).await;

        assert!(cluster.server.all::<ReplicaSet>().is_empty());
        assert_eq!(cluster.server.all::<PersistentVolume>().len(), 1);
        let pods = cluster.server.all::<Pod>().into_iter();
        let left: Vec<String> = pods.filter_map(|pod| pod.metadata.name).collect();
        assert_eq!(left.len(), 6, "{how:?}: {left:?}");
        assert!(
            left.iter().all(|name| name.starts_with("stays")),
            "{left:?}"
        );
    }
}

#[test]
fn a_resource_that_comes_again_as_another_kind_is_followed_anew() {
    let row = |kind: &str| {
        sampan_api::custom::resource_def(&serde_json::json!({
            "spec": {"group": "g.example", "scope": "Namespaced",
                "versions": [{"name": "v1", "served": true, "storage": true,
                    "schema": {"openAPIV3Schema": {"type": "object"}}}]},
            "status": {
                "acceptedNames": {"plural": "as", "singular": "a", "kind": kind, "listKind": "AList"},
                "conditions": [{"type": "Established", "status": "True"}]},
        }))
        .unwrap()
    };
    assert_eq!(row("A").storage_gvr(), row("B").storage_gvr());
    assert_eq!(followable(&row("A")), followable(&row("A")));
    assert_ne!(followable(&row("A")), followable(&row("B")));
}

/// An owner that was seen going is known to be gone as long as anybody refers to it, with its kind or without.
#[tokio::test(start_paused = true)]
async fn owners_that_went_with_their_kind_are_remembered() {
    let row = |plural: &str| {
        Arc::new(WatchedResource {
            resource: GroupVersionResource {
                group: "g.example".into(),
                version: "v1".into(),
                resource: plural.to_owned().into(),
            },
            kind: "A".to_owned(),
        })
    };
    let meta = |uid: &str, owner: &[&str]| {
        let owners = owner.iter().map(|uid| {
            serde_json::json!({"apiVersion": "g.example/v1", "kind": "A", "name": "a", "uid": uid})
        });
        let owners: Vec<serde_json::Value> = owners.collect();
        let metadata = serde_json::json!({"name": "a", "uid": uid, "ownerReferences": owners});
        Meta::from_value(&serde_json::json!({"metadata": metadata}))
    };
    let (custom, other) = (row("as"), row("others"));
    let shared = Arc::new(CollectorState::new());
    for (row, uid, owners) in [
        (&custom, "parent", &[][..]),
        (&custom, "alone", &[]),
        (&custom, "stays", &[]),
        (&other, "child", &["parent"]),
    ] {
        shared.graph().apply(row, &meta(uid, owners));
    }
    let followed = || ResourceWatch {
        custom: true,
        row: Arc::clone(&custom),
        shutdown: Shutdown::new(),
        synced: watch::Sender::new(true).subscribe(),
        delegated: false,
    };
    let leaving = tokio::spawn(leave(followed(), Arc::clone(&shared)));
    tokio::task::yield_now().await;
    // The resource is already unregistered when the deletions of its objects arrive.
    for uid in ["parent", "alone"] {
        shared.graph().delete(uid);
        shared.departed.notify_waiters();
    }
    tokio::task::yield_now().await;
    assert!(!leaving.is_finished(), "there is one more");
    leaving.await.unwrap();
    let mut graph = shared.graph();
    assert!(graph.deleted("parent").is_some() && graph.deleted("alone").is_none());
    assert!(graph.get("stays").is_none() && graph.deleted("stays").is_none());
    graph.delete("child");
    assert!(graph.deleted("parent").is_none(), "nobody asks any more");
}
