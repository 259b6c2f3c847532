//! The whole loop against an API in memory and the real kernel (needs root).
#![allow(clippy::unwrap_used)]

use sampan_client::testing::FakeServer;
use sampan_client::{Client, DeleteOptions, Patch};
use sampan_netlink::Namespace;
use sampan_netlink::nft::{Batch, Command, Connection, DynamicElement, Element};
use serde_json::{Value, json};

use super::*;

fn object<K: serde::de::DeserializeOwned>(value: Value) -> K {
    serde_json::from_value(value).unwrap()
}

fn service(name: &str, ip: &str) -> Service {
    object(json!({"metadata": {"name": name, "namespace": "default"},
                  "spec": {"clusterIP": ip, "ports": [{"port": 80}]}}))
}

fn slice(name: &str, address: &str) -> EndpointSlice {
    object(json!({
        "metadata": {"name": format!("{name}-1"), "namespace": "default",
                     "labels": {"kubernetes.io/service-name": name}},
        "addressType": "IPv4", "ports": [{"name": "", "port": 8080, "protocol": "TCP"}],
        "endpoints": [{"addresses": [address]}]}))
}

fn size(settings: &Settings, set: &str) -> usize {
    let table = settings.table(settings.families()[0]);
    let mut kernel = Connection::open().unwrap();
    kernel
        .elements(&table, set)
        .map_or(usize::MAX, |all| all.len())
}

/// Waits until the kernel reflects the API state.
async fn until(health: &Health, mut holds: impl FnMut() -> bool) {
    let wait = async {
        loop {
            let syncs = health.state().syncs;
            if holds() {
                return;
            }
            health.synced_after(syncs).await;
        }
    };
    tokio::time::timeout(Duration::from_secs(20), wait)
        .await
        .expect("rules did not follow");
}

async fn follow() {
    let server = FakeServer::new();
    let client = server.client();
    let shutdown = Shutdown::new();
    let informers = Informers::new(client.clone(), shutdown.clone());
    let health = Health::default();
    let mut settings = Settings::new("here");
    settings.service_cidrs = vec!["10.43.0.0/16".parse().unwrap()];
    let dir = std::env::temp_dir().join(format!("sampan-proxy-{}", std::process::id()));
    let journal = Journal::open(dir.join("host-journal")).unwrap();
    client.create(&service("a", "10.43.0.1")).await.unwrap();
    let task = {
        let (settings, health, shutdown) = (settings.clone(), health.clone(), shutdown.clone());
        let (informers, journal) = (informers.clone(), journal.clone());
        tokio::spawn(async move {
            run(
                settings,
                &informers,
                &journal,
                health,
                watch::channel(false).1,
                LocalNodes::default(),
                shutdown,
            )
            .await
        })
    };
    let reached = |n| size(&settings, "service-ips") == n;
    let refused = |n| size(&settings, "no-endpoint-services") == n;
    until(&health, || refused(1)).await;
    client.create(&slice("a", "10.42.0.2")).await.unwrap();
    until(&health, || reached(1) && refused(0)).await;
    for i in 2..20 {
        let name = format!("s{i}");
        client
            .create(&service(&name, &format!("10.43.0.{i}")))
            .await
            .unwrap();
        client.create(&slice(&name, "10.42.0.3")).await.unwrap();
    }
    until(&health, || reached(19) && refused(0)).await;
    // Another program removes our table: it is restored although nothing else has changed.
    let table = settings.table(settings.families()[0]);
    Connection::open().unwrap().delete_table(&table).unwrap();
    until(&health, || reached(19)).await;
    // Also in the middle of a sync: the table goes again the moment that it is back.
    let name = table.clone();
    let mut other = Connection::open().unwrap();
    let deletions = tokio::task::spawn_blocking(move || {
        let deadline = Instant::now() + Duration::from_secs(20);
        for _ in 0..5 {
            other.delete_table(&name).unwrap();
            while other.fingerprint(&name).unwrap().is_none() {
                assert!(Instant::now() < deadline, "the table was not restored");
            }
        }
    });
    deletions.await.unwrap();
    until(&health, || reached(19)).await;
    // Or only what it holds.
    let flush = |command| {
        let mut batch = Batch::new(table.clone());
        batch.push(command);
        Connection::open().unwrap().commit(&batch).unwrap();
    };
    let dispatches = || {
        let rules = Connection::open().unwrap().rules().unwrap();
        rules.iter().any(|rule| rule.chain == "services")
    };
    assert!(dispatches());
    flush(Command::FlushChain {
        name: "services".into(),
    });
    until(&health, dispatches).await;
    flush(Command::DeleteElements {
        set: "service-ips".into(),
        keys: vec![Element {
            key: vec![10, 43, 0, 1, 6, 0, 0, 0, 0, 80, 0, 0],
            data: None,
        }],
    });
    until(&health, || reached(19)).await;
    remember(&client, &settings, &health).await;
    let options = DeleteOptions::default();
    client
        .delete::<Service>(Some("default"), "s5", &options)
        .await
        .unwrap();
    until(&health, || reached(18)).await;
    let is_table = |entry: &sampan_host::Entry| matches!(entry.change, HostChange::NftTable { .. });
    assert_eq!(journal.entries().iter().filter(|e| is_table(e)).count(), 1);
    let half_closed =
        sampan_host::sysctl::read("net.netfilter.nf_conntrack_tcp_timeout_close_wait");
    assert_eq!(half_closed.unwrap(), "3600");
    shutdown.trigger();
    task.await.unwrap().unwrap();
    assert!(reached(18), "the rules stay when the proxy ends");
}

/// Unused addresses of further ServiceCIDRs are dropped, unless the range is in other use.
async fn further_ranges() {
    let (server, shutdown) = (FakeServer::new(), Shutdown::new());
    let (client, health) = (server.client(), &Health::default());
    let informers = Informers::new(client.clone(), shutdown.clone());
    let mut settings = Settings::new("here");
    settings.service_cidrs = vec!["10.43.0.0/16".parse().unwrap()];
    settings.cluster_cidrs = vec!["10.42.0.0/16".parse().unwrap()];
    settings.node_ips = vec!["192.0.2.1".parse().unwrap()];
    let dir = std::env::temp_dir().join(format!("sampan-ranges-{}", std::process::id()));
    let journal = Journal::open(dir.join("host-journal")).unwrap();
    let api = slice("kubernetes", "198.51.100.1");
    client.create(&api).await.unwrap();
    let reports = health.clone();
    tokio::spawn(async move {
        run(
            settings,
            &informers,
            &journal,
            reports,
            watch::channel(false).1,
            LocalNodes::default(),
            shutdown,
        )
        .await
    });
    let rules = || {
        let all = Connection::open().unwrap().rules().unwrap();
        all.iter()
            .filter(|r| r.chain == "cluster-ips-check")
            .count()
    };
    until(health, || rules() > 0).await;
    let before = rules();
    for (name, range) in [
        ("kubernetes", "10.43.0.0/16"),
        ("of-node", "192.0.2.0/24"),
        ("of-pods", "10.42.1.0/24"),
        ("of-server", "198.51.100.0/24"),
        ("more", "10.44.0.0/24"),
    ] {
        let cidr = json!({"metadata": {"name": name}, "spec": {"cidrs": [range]}});
        client.create(&object::<ServiceCIDR>(cidr)).await.unwrap();
    }
    until(health, || rules() == before + 1).await;
    let options = DeleteOptions::default();
    let deleted = client.delete::<ServiceCIDR>(None, "more", &options);
    deleted.await.unwrap();
    until(health, || rules() == before).await;
    std::fs::remove_dir_all(dir).unwrap();
}

/// Clients keep their endpoints when everything is put in place anew.
async fn remember(client: &Client, settings: &Settings, health: &Health) {
    let patch = Patch::Merge(json!({"spec": {"sessionAffinity": "ClientIP"}}));
    let patched = client.patch::<Service>(Some("default"), "a", &patch).await;
    patched.unwrap();
    let table = settings.table(settings.families()[0]);
    let map = "affinity-cluster-default/a/tcp/";
    let sets = || Connection::open().unwrap().sets(&table).unwrap();
    until(health, || sets().contains(&map.to_owned())).await;
    let mut batch = Batch::new(table.clone());
    batch.push(Command::RestoreElements {
        set: map.into(),
        elements: vec![DynamicElement {
            key: vec![192, 0, 2, 2],
            value: vec![10, 42, 0, 2, 31, 144, 0, 0],
            timeout: Duration::from_secs(600),
            expires_in: Duration::from_secs(300),
        }],
    });
    // A change that the proxy must notice.
    batch.push(Command::AddChain {
        name: "intruder".into(),
        base: None,
    });
    Connection::open().unwrap().commit(&batch).unwrap();
    let chains = || Connection::open().unwrap().chains().unwrap();
    until(health, || chains().iter().all(|c| c.name != "intruder")).await;
    let kept = Connection::open()
        .unwrap()
        .dynamic_elements(&table, map)
        .unwrap();
    assert_eq!(kept.len(), 1);
}

fn in_namespace<F: Future<Output = ()>>(test: fn() -> F) {
    let namespace = Namespace::create().expect("this test needs root");
    namespace
        .run(|| {
            let mut builder = tokio::runtime::Builder::new_current_thread();
            builder.enable_all().build().unwrap().block_on(test());
        })
        .unwrap();
}

#[test]
#[ignore = "needs root"]
fn rules_follow_the_api() {
    in_namespace(follow);
}

#[test]
#[ignore = "needs root"]
fn rules_follow_service_cidrs() {
    in_namespace(further_ranges);
}
