//! What a scheduler that has just started knows of the workloads that ran at home.

use super::*;

async fn create<K: sampan_client::Resource>(client: &Client, object: Value) {
    let object: K = serde_json::from_value(object).unwrap();
    client.create(&object).await.unwrap();
}

fn owned(name: &str, kind: &str, owner: &str) -> Value {
    let owner =
        json!({"apiVersion": "v1", "kind": kind, "name": owner, "uid": owner, "controller": true});
    json!({"name": name, "namespace": "ns", "ownerReferences": [owner]})
}

#[tokio::test(start_paused = true)]
async fn records_and_finished_pods_keep_workloads_at_home_across_a_restart() {
    let server = FakeServer::new();
    let client = server.client();
    let status = json!({"allocatable": {"pods": "9"}});
    let home =
        json!({"metadata": {"name": "home"}, "spec": {"unschedulable": true}, "status": status});
    let shed = json!({"metadata": {"name": "shed", "labels": {"sampan.io/link": "wan"}}, "status": status});
    for node in [home, shed] {
        create::<core::Node>(&client, node).await;
    }

    let record = json!({"metadata": owned("uid", "StatefulSet", "db"), "node": "home"});
    create::<HomeWorkload>(&client, record).await;
    let finished = json!({
        "metadata": owned("earlier", "Job", "sync-29453760"),
        "spec": {"nodeName": "home", "containers": []},
        "status": {"phase": "Succeeded"},
    });
    create::<core::Pod>(&client, finished).await;
    for metadata in [
        owned("db-0", "StatefulSet", "db"),
        owned("sync", "Job", "sync-29453761"),
        owned("new-0", "StatefulSet", "new"),
    ] {
        let pod = json!({"metadata": metadata, "spec": {"containers": []}});
        create::<core::Pod>(&client, pod).await;
    }

    let world = World::start_on(server);
    tokio::time::sleep(Duration::from_secs(30)).await;
    assert_eq!(world.node_of("new-0").as_deref(), Some("shed"));
    assert_eq!(world.node_of("db-0"), None);
    assert_eq!(world.node_of("sync"), None);

    let uncordon = Patch::Merge(json!({"spec": {"unschedulable": false}}));
    let patched = client.patch::<core::Node>(None, "home", &uncordon).await;
    patched.unwrap();
    tokio::time::sleep(Duration::from_secs(30)).await;
    for pod in ["db-0", "sync"] {
        assert_eq!(world.node_of(pod).as_deref(), Some("home"), "{pod}");
    }
}
