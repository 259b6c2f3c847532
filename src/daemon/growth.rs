//! Tests that a new app costs the controllers no more in a large cluster than in a small one.
//!
//! The cost is counted in allocations, which a busy machine does not change. Decoding an object takes dozens, so a controller
//! that reads all objects of a kind for each change shows at once. `tests/bench/node/growth` measures a whole server.
#![allow(clippy::unwrap_used)]

use std::alloc::{GlobalAlloc, Layout, System};
use std::cell::Cell;
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use k8s_openapi::api::apps::v1::Deployment;
use k8s_openapi::api::core::v1::{Namespace, Node, PersistentVolumeClaim, Pod, Service};
use sampan_api::Registry;
use sampan_client::client::target_of;
use sampan_client::testing::FakeServer;
use sampan_client::volume_claims::SELECTED_NODE;
use sampan_client::{Client, Informers, Lister, Patch, Resource};
use sampan_store::{SqliteOptions, SqliteStore};
use sampan_util::Shutdown;
use sampan_volumes::local_storage::{self, trash::Trash};
use sampan_volumes_replicated::controller::{self as replicated, Datastore};
use serde_json::{Value, json};

const NAMESPACE: Option<&str> = Some("default");
const NODE: &str = "pi";

thread_local! {
    static ALLOCATIONS: Cell<u64> = const { Cell::new(0) };
}

/// Counts by thread, so that other tests do not disturb.
struct CountingAllocator;

#[global_allocator]
static ALLOCATOR: CountingAllocator = CountingAllocator;

// SAFETY: every call is passed on unchanged, and the counter neither allocates nor has a destructor.
#[expect(unsafe_code, reason = "an allocator")]
unsafe impl GlobalAlloc for CountingAllocator {
    unsafe fn alloc(&self, layout: Layout) -> *mut u8 {
        ALLOCATIONS.set(ALLOCATIONS.get() + 1);
        // SAFETY: the caller has the same duties to us.
        unsafe { System.alloc(layout) }
    }

    unsafe fn dealloc(&self, pointer: *mut u8, layout: Layout) {
        // SAFETY: `alloc` got it from `System`.
        unsafe { System.dealloc(pointer, layout) }
    }
}

async fn create<K: Resource>(client: &Client, namespace: Option<&str>, object: Value) {
    let target = target_of::<K>(namespace, None);
    client.create_raw(&target, object).await.unwrap();
}

/// The clock is paused, so this returns as soon as no task has work left.
async fn settle() {
    tokio::time::sleep(Duration::from_millis(10)).await;
}

/// Starts everything that follows claims, volumes and Pods, except the scheduler and the kubelet.
async fn start_cluster(client: &Client, directory: &Path, stop: &Shutdown) {
    create::<Namespace>(client, None, json!({"metadata": {"name": "default"}})).await;
    let managed = json!({"volumes.kubernetes.io/controller-managed-attach-detach": "true"});
    let node = json!({"metadata": {"name": NODE, "annotations": managed}});
    create::<Node>(client, None, node).await;
    local_storage::bootstrap(client, None).await.unwrap();

    let registry = Arc::new(Registry::builtin());
    let settings = sampan_controllers::Settings::new(registry, String::new(), Vec::new());
    let shared = client.clone();
    let client_of = move |_: &str| shared.clone();
    let controllers = sampan_controllers::run(client.clone(), client_of, settings, stop.clone());
    tokio::spawn(controllers);

    let settings = local_storage::node::Settings {
        node_name: NODE.to_owned(),
        node_client: client.clone(),
        path: None,
        default_path: directory.join("storage"),
        agent_dir: directory.to_owned(),
        trash: Trash::new(directory),
        is_disk_tight: Arc::new(|_| false),
    };
    let provisioner = local_storage::node::run(client.clone(), settings, stop.clone());
    tokio::spawn(provisioner);
    tokio::spawn(local_storage::controller::run(client.clone(), stop.clone()));

    let options = SqliteOptions {
        ballast: 0,
        ..SqliteOptions::new(directory.join("db"))
    };
    let datastore = Datastore {
        store: Arc::new(SqliteStore::open(options).unwrap()),
        voters: Arc::new(Vec::new),
    };
    tokio::spawn(replicated::run(client.clone(), datastore, stop.clone()));
    settle().await;
}

/// Creates a claim, a Deployment that mounts it, and a Service. Then it does the scheduler's part.
async fn add_app(client: &Client, pods: &Lister<Pod>, number: usize) {
    let name = format!("app-{number:03}");
    let (metadata, labels) = (json!({"name": name}), json!({"app": name}));
    let claim = json!({"metadata": metadata, "spec": {
        "storageClassName": local_storage::CLASS,
        "accessModes": ["ReadWriteOnce"],
        "resources": {"requests": {"storage": "1Gi"}},
    }});
    create::<PersistentVolumeClaim>(client, NAMESPACE, claim).await;
    let deployment = json!({"metadata": metadata, "spec": {
        "replicas": 1,
        "strategy": {"type": "Recreate"},
        "selector": {"matchLabels": labels},
        "template": {"metadata": {"labels": labels}, "spec": {
            "containers": [{"name": "web", "image": "web"}],
            "volumes": [{"name": "data", "persistentVolumeClaim": {"claimName": name}}],
        }},
    }});
    create::<Deployment>(client, NAMESPACE, deployment).await;
    let spec = json!({"selector": labels, "ipFamilies": ["IPv4"], "ports": [{"port": 80}]});
    let service = json!({"metadata": metadata, "spec": spec});
    create::<Service>(client, NAMESPACE, service).await;
    settle().await;

    let selected = Patch::Merge(json!({"metadata": {"annotations": {SELECTED_NODE: NODE}}}));
    let patch = client.patch::<PersistentVolumeClaim>(NAMESPACE, &name, &selected);
    patch.await.unwrap();
    settle().await;
    let claim: PersistentVolumeClaim = client.get(NAMESPACE, &name).await.unwrap();
    assert_eq!(claim.status.unwrap().phase.as_deref(), Some("Bound"));

    let pod = pods.named(NAMESPACE, &name)[0]
        .metadata
        .name
        .clone()
        .unwrap();
    let placed = Patch::Merge(json!({"spec": {"nodeName": NODE}}));
    client.patch::<Pod>(NAMESPACE, &pod, &placed).await.unwrap();
    settle().await;
}

#[tokio::test(start_paused = true)]
async fn the_sixtieth_app_costs_no_more_than_the_tenth() {
    let directory = std::env::temp_dir().join(format!("growth-{:016x}", rand::random::<u64>()));
    std::fs::create_dir(&directory).unwrap();
    let (client, stop) = (FakeServer::new().client(), Shutdown::new());
    let pods = Informers::new(client.clone(), stop.clone()).lister::<Pod>();
    start_cluster(&client, &directory, &stop).await;

    let mut costs = Vec::new();
    for number in 0..65 {
        let before = ALLOCATIONS.get();
        add_app(&client, &pods, number).await;
        costs.push(ALLOCATIONS.get() - before);
    }
    stop.trigger();
    std::fs::remove_dir_all(&directory).unwrap();

    // The median of nine leaves out the work of timers.
    let cost_of = |number: usize| {
        let mut around = costs[number - 4..=number + 4].to_vec();
        around.sort_unstable();
        around[4]
    };
    let (early, late) = (cost_of(10), cost_of(60));
    assert!(
        late * 100 <= early * 105,
        "{early} allocations, then {late}"
    );
}
