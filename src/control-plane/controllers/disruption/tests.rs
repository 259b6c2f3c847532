#![allow(clippy::unwrap_used)]

use sampan_api::Registry;
use sampan_client::testing::FakeServer;
use sampan_client::{Informers, Queue};
use sampan_util::Shutdown;
use serde_json::{Value, json};

use super::*;
use crate::fixtures::{at, make_ready, object, pod};

fn expected(pods: Result<i32, String>) -> ExpectedPods {
    ExpectedPods {
        pods,
        others: Vec::new(),
        unmanaged: false,
    }
}

fn observed(spec: Value, status: Value, ready: usize, pending: usize) -> Observed {
    let pod = |number: usize| {
        let mut pod = pod("ns", &format!("p{number}"));
        if number < ready {
            make_ready(&mut pod, at(0));
        }
        Arc::new(pod)
    };
    Observed {
        budget: Arc::new(object(json!({
            "metadata": {"namespace": "ns", "name": "budget", "generation": 1},
            "spec": spec,
            "status": status,
        }))),
        pods: (0..ready + pending).map(pod).collect(),
        expected: expected(Ok(4)),
    }
}

fn allowed(observed: &Observed) -> (i32, i32) {
    let status = calculate(observed, at(100), &mut Plan::default()).unwrap();
    (
        status.disruptions_allowed.unwrap(),
        status.desired_healthy.unwrap(),
    )
}

#[test]
fn only_what_is_more_than_needed_may_go() {
    let none = json!(null);
    let min = |value: Value| json!({"minAvailable": value});
    let max = |value: Value| json!({"maxUnavailable": value});
    assert_eq!(
        allowed(&observed(min(json!(2)), none.clone(), 3, 1)),
        (1, 2)
    );
    assert_eq!(
        allowed(&observed(min(json!("50%")), none.clone(), 4, 0)),
        (2, 2)
    );
    assert_eq!(
        allowed(&observed(max(json!(1)), none.clone(), 4, 0)),
        (1, 3)
    );
    assert_eq!(
        allowed(&observed(max(json!(1)), none.clone(), 3, 1)),
        (0, 3)
    );
    assert_eq!(
        allowed(&observed(max(json!("25%")), none.clone(), 4, 0)),
        (1, 3)
    );
    let mut unwanted = observed(max(json!(1)), none.clone(), 1, 0);
    unwanted.expected = expected(Ok(0));
    assert_eq!(allowed(&unwanted), (0, 0));
    assert_eq!(allowed(&observed(min(json!(0)), none, 0, 0)), (0, 0));
}

#[test]
fn granted_evictions_count_until_they_are_forgotten() {
    let spec = json!({"minAvailable": 1});
    let granted = |when: &str| json!({"disruptedPods": {"p0": when}});
    let fresh = observed(spec.clone(), granted("1970-01-01T00:01:30Z"), 2, 0);
    assert_eq!(allowed(&fresh), (0, 1));
    let stale = observed(spec, granted("1969-12-31T23:00:00Z"), 2, 0);
    assert_eq!(allowed(&stale), (1, 1));
}

#[test]
fn only_what_changes_a_count_is_looked_at() {
    let mut old = pod("ns", "web");
    make_ready(&mut old, at(0));
    let mut new = old.clone();
    new.status.as_mut().unwrap().message = Some("well".to_owned());
    assert!(!matters(&old, &new));
    new.status.as_mut().unwrap().conditions = None;
    assert!(matters(&old, &new));
}

#[test]
fn nothing_is_allowed_when_the_size_is_unknown() {
    let mut lost = observed(json!({"maxUnavailable": 1}), json!(null), 3, 0);
    lost.expected = expected(Err("found no controllers for pod \"p0\"".to_owned()));
    let plan = DisruptionController::reconcile(&lost, at(100));
    let line = &plan.lines()[0];
    assert!(
        line.contains("SyncFailed") && line.contains("found no controllers"),
        "{line}"
    );
    assert_eq!(
        plan.events[0].message,
        "Failed to calculate the number of expected pods: found no controllers for pod \"p0\""
    );
}

fn owned(name: &str, owner: Option<(&str, &str, &str)>) -> Arc<Pod> {
    let mut pod = pod("ns", name);
    let reference = owner.map(|(version, kind, uid)| {
        object(json!({"apiVersion": version, "kind": kind, "name": "web", "uid": uid, "controller": true}))
    });
    pod.metadata.owner_references = reference.map(|one| vec![one]);
    Arc::new(pod)
}

#[tokio::test]
async fn every_owner_that_can_be_scaled_counts_and_bare_pods_do_not() {
    let server = FakeServer::new();
    let informers = Informers::new(server.client(), Shutdown::new());
    let mut watches = Watches::new(&informers, Queue::new());
    let registry = Arc::new(Registry::builtin());
    let settings = Settings::new(Arc::clone(&registry), String::new(), Vec::new());
    let controller = DisruptionController::new(&mut watches, &settings);
    watches.into_views().synced().await;
    registry.insert(Arc::new(
        sampan_api::custom::resource_def(&json!({
            "spec": {"group": "g.example", "scope": "Namespaced",
                "versions": [{"name": "v1", "served": true, "storage": true,
                    "subresources": {"scale": {"specReplicasPath": ".spec.replicas", "statusReplicasPath": ".status.replicas"}},
                    "schema": {"openAPIV3Schema": {"type": "object"}}}]},
            "status": {
                "acceptedNames": {"plural": "fleets", "singular": "fleet", "kind": "Fleet", "listKind": "FleetList"},
                "conditions": [{"type": "Established", "status": "True"}]},
        }))
        .unwrap(),
    ));
    let fleet = Some(("g.example/v1", "Fleet", "u1"));
    let pods = [owned("a", fleet), owned("b", fleet), owned("bare", None)];
    let mut expected = controller.scales.of(&pods);
    assert!(expected.unmanaged);
    let [other] = expected.others.as_slice() else {
        panic!("{expected:?}");
    };
    assert_eq!(other.scale.resource.resource, "fleets");
    let scale = |uid: &str| {
        let scale = json!({"metadata": {"uid": uid}, "spec": {"replicas": 7}});
        vec![Ok(Bytes::from(scale.to_string()))]
    };
    let mut replaced = expected.clone();
    expected.add(scale("u1"));
    assert_eq!(expected.pods, Ok(7));
    replaced.add(scale("u2"));
    let why = "found no controllers for pod \"a\"";
    assert_eq!(replaced.pods, Err(why.to_owned()));
    let job = controller
        .scales
        .of(&[owned("j", Some(("batch/v1", "Job", "u")))]);
    let why = "jobs.batch does not implement the scale subresource";
    assert_eq!(job.pods, Err(why.to_owned()));
}
