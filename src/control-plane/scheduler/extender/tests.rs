#![allow(clippy::unwrap_used)]
use std::sync::Mutex;

use http::Response;
use hyper::body::Incoming;
use k8s_openapi::api::core::v1 as core;
use sampan_client::testing::FakeServer;
use sampan_net::{Body, Handler, Peer, Server};
use sampan_util::Shutdown;
use serde_json::json;
use tokio::net::TcpListener;

use super::*;
use crate::snapshot::Snapshot;

type Asked = Arc<Mutex<Vec<(String, Value)>>>;

/// Answers by the path; what has no answer fails.
struct Answers(Asked, Value);

impl Handler for Answers {
    fn handle(
        &self,
        request: HttpRequest<Incoming>,
        _: Arc<Peer>,
    ) -> BoxFuture<'static, Response<Body>> {
        let (asked, answers) = (self.0.clone(), self.1.clone());
        Box::pin(async move {
            let verb = request.uri().path().trim_start_matches('/').to_owned();
            let body = request.into_body().collect().await.unwrap().to_bytes();
            let question = serde_json::from_slice(&body).unwrap();
            let answer = &answers[&verb];
            let code = if answer.is_null() { 500 } else { 200 };
            asked.lock().unwrap().push((verb, question));
            let answer = full(answer.to_string());
            Response::builder().status(code).body(answer).unwrap()
        })
    }
}

/// Two nodes with a pod each, and a pod that is to be placed.
struct World {
    extenders: Extenders,
    snapshot: Snapshot,
    pod: PodInfo,
    asked: Asked,
    shutdown: Shutdown,
}

fn pod(name: &str, rest: Value) -> Value {
    let spec = json!({"containers": [{"name": "m", "resources": {"requests": {"cpu": "1"}}}]});
    let metadata = json!({"name": name, "namespace": "ns", "uid": name});
    let mut pod = json!({"metadata": metadata, "spec": spec});
    for (key, value) in rest.as_object().unwrap() {
        pod["spec"][key] = value.clone();
    }
    pod
}

impl World {
    async fn start(cpu: &str, extenders: Value, answers: Value) -> Self {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let url = format!("http://{}/", listener.local_addr().unwrap());
        let (asked, shutdown) = (Asked::default(), Shutdown::new());
        let server = Server::new(Arc::new(Answers(asked.clone(), answers)), None);
        tokio::spawn(server.serve(listener, shutdown.clone()));
        let client = FakeServer::new().client();
        let mut snapshot = Snapshot::default();
        for name in ["a", "b"] {
            let node: core::Node = serde_json::from_value(json!({
                "metadata": {"name": name}, "status": {"allocatable": {"cpu": cpu, "pods": "9"}}}))
            .unwrap();
            snapshot.set_node(&node);
            client.create(&node).await.unwrap();
            let there = pod(&format!("on-{name}"), json!({"nodeName": name}));
            let there: Pod = serde_json::from_value(there).unwrap();
            snapshot.set_pod(Arc::new(PodInfo::new(&there)));
            client.create(&there).await.unwrap();
        }
        let new: Pod = serde_json::from_value(pod("new", json!({"priority": 9}))).unwrap();
        let new = client.create(&new).await.unwrap();
        let informers = Informers::new(client, shutdown.clone());
        let read = |_: &std::path::Path| Err(std::io::ErrorKind::NotFound.into());
        let settings = extenders.as_array().unwrap().iter().map(|entry| {
            let mut entry = entry.clone();
            entry["urlPrefix"] = json!(url);
            Settings::parse(&entry, "extender", &read).unwrap()
        });
        let extenders = Extenders::new(&settings.collect::<Vec<_>>(), &informers);
        informers.synced().await;
        Self {
            extenders,
            snapshot,
            pod: PodInfo::new(&new),
            asked,
            shutdown,
        }
    }

    async fn decide(&self) -> Result<Decision, Error> {
        let request = Request::new(&self.pod, &self.snapshot);
        self.extenders.decide(&request).await
    }

    async fn node(&self) -> String {
        match self.decide().await.unwrap() {
            Decision::Place { node, .. } => node.to_string(),
            Decision::Refuse { diagnosis, .. } => diagnosis.to_string(),
        }
    }

    fn asked(&self) -> Vec<(String, Value)> {
        std::mem::take(&mut self.asked.lock().unwrap())
    }
}

impl Drop for World {
    fn drop(&mut self) {
        self.shutdown.trigger();
    }
}

#[tokio::test]
async fn extenders_say_which_nodes_are_left() {
    let extender =
        json!([{"filterVerb": "filter", "nodeCacheCapable": true}, {"filterVerb": "whole"}]);
    let node = json!({"metadata": {"name": "b"}});
    let answers = json!({
        "filter": {"NodeNames": ["b"], "FailedNodes": {"a": "is tired"}},
        "whole": {"nodes": {"items": [node]}, "error": ""}});
    let world = World::start("4", extender.clone(), answers).await;
    assert_eq!(world.node().await, "b");
    let asked = world.asked();
    let (by_name, whole) = (&asked[0].1, &asked[1].1);
    assert_eq!(by_name["Pod"]["metadata"]["name"], "new");
    assert_eq!(
        (&by_name["NodeNames"], &by_name["Nodes"]),
        (&json!(["a", "b"]), &json!(null))
    );
    assert_eq!(whole["NodeNames"], json!(null));
    assert_eq!(whole["Nodes"]["items"][0]["metadata"]["name"], "b");
    assert_eq!(whole["Nodes"]["items"].as_array().unwrap().len(), 1);

    let answers = json!({"filter": {"NodeNames": [], "FailedNodes": {"a": "is tired"},
        "FailedAndUnresolvableNodes": {"b": "is sick"}}});
    let world = World::start("4", extender, answers).await;
    let said = world.node().await;
    let expected =
        "0/2 nodes are available: 1 is sick, 1 is tired. no new claims to deallocate, preemption: ";
    assert!(said.starts_with(expected), "{said}");
}

#[tokio::test]
async fn extenders_weigh_nodes() {
    for best in ["a", "b"] {
        let extender =
            json!([{"prioritizeVerb": "weigh", "weight": 100, "nodeCacheCapable": true}]);
        let answers = json!({"weigh": [{"Host": best, "Score": 10}]});
        let world = World::start("4", extender, answers).await;
        assert_eq!(world.node().await, best);
    }
}

#[tokio::test]
async fn pods_wait_for_extenders_unless_they_can_do_without() {
    for (ignorable, answers) in [(false, json!({})), (true, json!({}))] {
        let extender = json!([{"filterVerb": "filter", "ignorable": ignorable}]);
        let world = World::start("4", extender, answers).await;
        let decided = world.decide().await;
        assert_eq!(decided.is_ok(), ignorable, "{decided:?}");
        if let Err(error) = decided {
            let said = error.to_string();
            assert!(
                said.starts_with("failed filter with extender at URL http://127"),
                "{said}"
            );
            assert!(said.ends_with("/filter, code 500"), "{said}");
        }
    }
}

#[tokio::test]
async fn extenders_are_asked_only_about_pods_that_want_what_they_manage() {
    let resources = json!([{"name": "example.com/gpu", "ignoredByScheduler": true}]);
    let extender =
        json!([{"filterVerb": "filter", "bindVerb": "bind", "managedResources": resources}]);
    let world = World::start("4", extender, json!({})).await;
    assert!(world.decide().await.is_ok());
    assert!(world.extenders.bind(&world.pod, "a").await.is_none());
    assert_eq!(world.asked(), []);
}

#[tokio::test]
async fn extenders_choose_among_victims() {
    let extender = json!([{"preemptVerb": "preempt", "nodeCacheCapable": true}]);
    let victims =
        json!({"NodeNameToMetaVictims": {"b": {"Pods": [{"UID": "on-b"}], "NumPDBViolations": 0}}});
    let world = World::start("1", extender.clone(), json!({"preempt": victims})).await;
    let Ok(Decision::Refuse { preemption, .. }) = world.decide().await else {
        panic!("it was placed");
    };
    let preemption = preemption.unwrap();
    assert_eq!(
        (&*preemption.node, &*preemption.victims[0].name),
        ("b", "on-b")
    );
    let expected = json!({"a": {"Pods": [{"UID": "on-a"}], "NumPDBViolations": 0},
        "b": {"Pods": [{"UID": "on-b"}], "NumPDBViolations": 0}});
    assert_eq!(world.asked()[0].1["NodeNameToMetaVictims"], expected);

    let world = World::start("1", extender, json!({"preempt": {}})).await;
    let Ok(Decision::Refuse { preemption, .. }) = world.decide().await else {
        panic!("it was placed");
    };
    assert_eq!(preemption, None);
}

#[tokio::test]
async fn an_extender_binds_pods() {
    let extender = json!([{"bindVerb": "bind"}]);
    let world = World::start("4", extender.clone(), json!({"bind": {}})).await;
    let bound = world.extenders.bind(&world.pod, "a").await;
    assert!(matches!(bound, Some(Ok(()))));
    let binding =
        json!({"PodName": "new", "PodNamespace": "ns", "PodUID": &*world.pod.uid, "Node": "a"});
    assert_eq!(world.asked(), [("bind".to_owned(), binding)]);

    let refuses = World::start("4", extender, json!({"bind": {"Error": "not there"}})).await;
    let bound = refuses.extenders.bind(&refuses.pod, "a").await;
    assert_eq!(bound.unwrap().unwrap_err().to_string(), "not there");
}
