//! Requests that race on different servers.

use std::collections::BTreeSet;
use std::time::Duration;

use futures_util::future::join_all;
use sampan_client::Error;
use serde_json::{Value, json};

use super::servers::Servers;
use crate::support::rest::{CONFIG_MAPS, Plural, Rest, SECRETS};
use crate::support::{attempt, eventually};

const SERVICES: Plural = Plural {
    group: "",
    version: "v1",
    name: "services",
};
const WIDGETS: Plural = Plural {
    group: "example.com",
    version: "v1",
    name: "widgets",
};

/// Sends all creates at once, to the servers in turn.
async fn race(
    clients: [Rest; 3],
    plural: Plural,
    objects: Vec<Value>,
) -> Vec<Result<Value, Error>> {
    let requests = objects.into_iter().zip(clients.iter().cycle());
    join_all(requests.map(|(object, client)| client.create(plural, object))).await
}

/// What was created; everything else must have been refused with `refusal`.
fn created(
    servers: &Servers,
    namespace: &str,
    plural: Plural,
    objects: Vec<Value>,
    refusal: &str,
) -> Vec<Value> {
    let runtime = servers.runtime();
    let results = runtime
        .block_on(runtime.spawn(race(servers.clients(namespace), plural, objects)))
        .unwrap();
    for error in results.iter().filter_map(|result| result.as_ref().err()) {
        assert!(error.to_string().contains(refusal), "{error}");
    }
    results.into_iter().flatten().collect()
}

fn services(prefix: &str, count: usize, spec: &Value) -> Vec<Value> {
    (0..count)
        .map(|number| json!({"metadata": {"name": format!("{prefix}{number}")}, "spec": spec}))
        .collect()
}

fn distinct(objects: &[Value], pointer: &str) -> usize {
    let values = objects
        .iter()
        .map(|object| object.pointer(pointer).unwrap().to_string());
    values.collect::<BTreeSet<_>>().len()
}

#[test]
fn racing_servers_give_nothing_out_twice() {
    // Small ranges, so that random picks collide.
    let options = [
        "--disable-agent",
        "--service-node-port-range=30000-30020",
        "--service-cidr=10.43.0.0/26",
    ];
    let mut servers = Servers::new("harace", &options);
    servers.form();
    ports_and_addresses(&servers);
    quota(&servers);
    crd_deletion(&servers);
    key_rotation(&mut servers);
}

fn ports_and_addresses(servers: &Servers) {
    let port = json!({"type": "NodePort", "ports": [{"port": 80, "nodePort": 30000}]});
    let made = created(
        servers,
        "default",
        SERVICES,
        services("port", 9, &port),
        "provided port is already allocated",
    );
    assert_eq!(made.len(), 1);
    let address = json!({"clusterIP": "10.43.0.5", "ports": [{"port": 80}]});
    let made = created(
        servers,
        "default",
        SERVICES,
        services("ip", 9, &address),
        "provided IP is already allocated",
    );
    assert_eq!(made.len(), 1);
    let any = json!({"type": "NodePort", "ports": [{"port": 80}]});
    let made = created(
        servers,
        "default",
        SERVICES,
        services("any", 20, &any),
        "no request may fail",
    );
    assert_eq!(
        (
            distinct(&made, "/spec/ports/0/nodePort"),
            distinct(&made, "/spec/clusterIP")
        ),
        (20, 20)
    );
    // What one server frees, the others can give out.
    servers.kubectl(0, "delete service any0");
    assert_eq!(
        created(
            servers,
            "default",
            SERVICES,
            services("last", 3, &any),
            "range is full"
        )
        .len(),
        1
    );
}

fn quota(servers: &Servers) {
    servers.kubectl(0, "create namespace limited");
    servers.kubectl(1, "-n limited create quota q --hard=configmaps=11");
    // The namespace's CA bundle.
    let used = "-n limited get quota q -o jsonpath={.status.used.configmaps}";
    servers.wait_for(2, used, "1");
    let objects = (0..36).map(|number| json!({"metadata": {"name": format!("c{number}")}}));
    assert_eq!(
        created(
            servers,
            "limited",
            CONFIG_MAPS,
            objects.collect(),
            "exceeded quota"
        )
        .len(),
        10
    );
    assert_eq!(servers.kubectl(0, used), "11");
}

/// Creates objects on all servers until `during` returns; returns how many were acknowledged.
fn while_creating(
    servers: &Servers,
    plural: Plural,
    object: Value,
    during: impl FnOnce(),
) -> usize {
    let runtime = servers.runtime();
    let (count, counted) = tokio::sync::watch::channel(0);
    let writers = servers.clients("default").map(|client| {
        let (count, object) = (count.clone(), object.clone());
        runtime.spawn(async move {
            loop {
                if client.create(plural, object.clone()).await.is_ok() {
                    count.send_modify(|count| *count += 1);
                }
                tokio::time::sleep(Duration::from_millis(5)).await;
            }
        })
    });
    eventually("objects are created", || {
        (*counted.borrow() >= 10).then_some(()).ok_or(String::new())
    });
    during();
    writers.iter().for_each(tokio::task::JoinHandle::abort);
    *counted.borrow()
}

fn crd_deletion(servers: &Servers) {
    let define = || {
        servers.process(0).apply(
            "{apiVersion: apiextensions.k8s.io/v1, kind: CustomResourceDefinition, metadata: {name: widgets.example.com}, spec: \
             {group: example.com, scope: Namespaced, names: {plural: widgets, kind: Widget}, versions: [{name: v1, served: true, \
             storage: true, schema: {openAPIV3Schema: {type: object}}}]}}",
        );
    };
    define();
    let widget = json!({"apiVersion": "example.com/v1", "kind": "Widget", "metadata": {"generateName": "w"}});
    while_creating(servers, WIDGETS, widget, || {
        drop(servers.kubectl(1, "delete crd widgets.example.com"))
    });
    // An object that slipped in behind the deletion would come back with the CRD.
    define();
    let list: Value =
        serde_json::from_str(&servers.poll(2, "get --raw /apis/example.com/v1/widgets")).unwrap();
    assert_eq!(list["items"], json!([]));
}

fn key_rotation(servers: &mut Servers) {
    let keys = |servers: &Servers, server| servers.token(server, "cred/encryption-keys");
    let (before, follower) = (keys(servers, 0), (servers.leader(0) + 1) % 3);
    let secret = json!({"metadata": {"generateName": "s"}, "stringData": {"a": "b"}});
    let acknowledged = while_creating(servers, SECRETS, secret, || {
        eventually("the keys are rotated", || {
            attempt(&mut servers.sampan(follower, "secrets-encrypt rotate-keys"))
        });
    });
    let after = keys(servers, 0);
    assert!(after != before && after.lines().count() == 1);
    // A server that replays its log must find nothing there that needs the old key.
    servers.process_mut(follower).kill();
    let refusal = attempt(&mut servers.sampan((follower + 1) % 3, "secrets-encrypt rotate-keys"))
        .unwrap_err();
    assert!(
        refusal.contains(&format!("s{follower} did not")),
        "{refusal}"
    );
    servers.start(follower, &[]);
    servers.wait_healthy();
    for server in 0..3 {
        assert_eq!(keys(servers, server), after);
        let values = servers.kubectl(server, "get secrets -o jsonpath={.items[*].data.a}");
        assert!(values.split(' ').filter(|value| *value == "Yg==").count() >= acknowledged);
    }
}
