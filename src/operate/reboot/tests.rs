#![allow(clippy::unwrap_used)]

use std::sync::Arc;

use k8s_openapi::api::core::v1::{Node, Pod};
use k8s_openapi::jiff::Timestamp;
use k8s_openapi::jiff::tz::TimeZone;
use sampan_client::testing::FakeServer;
use sampan_client::{Patch, Reconciler, Recorder};
use sampan_cluster::ha::store::EtcdVoter;
use sampan_types::keys;
use sampan_types::reboot::{RebootPlan, Run, Step};
use sampan_types::replicated::{Health, Phase, ReplicatedVolume};
use serde_json::{Value, from_value, json};

use super::cluster::Cluster;
use super::steps::{Verdict, judge};
use super::{host, order};

const VERSION_1: &str = r#"{"metadata":{"name":"cluster"},
    "window":{"day":"sun","time":"23:00:00","remoteSites":false,"timeoutSeconds":900,"lastOpening":"2027-01-03T23:00:00Z",
        "obstacle":null,"failure":null},
    "run":{"id":"7f","queue":["a","b"],"step":"Draining","ifNeeded":true,"unattended":false,"cancelled":false,"timeoutSeconds":900,
        "notAfter":"2027-01-04T01:00:00Z","bootIds":{"a":"1"},"movablePods":["web-1","web-2"],"workloads":{"web":2},"obstacle":"o",
        "log":["l"],"failure":{"node":"c","cause":"e"}}}"#;

fn plan() -> RebootPlan {
    serde_json::from_str(VERSION_1).unwrap()
}

fn node(name: &str, annotations: &Value, is_cordoned: bool) -> Arc<Node> {
    let node = json!({
        "metadata": {"name": name, "labels": {"name": name}, "annotations": annotations},
        "spec": {"unschedulable": is_cordoned},
        "status": {"allocatable": {"pods": "9"}, "conditions": [{"type": "Ready", "status": "True"}]},
    });
    Arc::new(from_value(node).unwrap())
}

fn cluster(pods: Vec<Pod>) -> Cluster {
    let reply = json!({"sampan.io/reboot-reply": "7f/Draining passed"});
    let nodes = ["a", "b"].map(|name| node(name, &reply, false)).into();
    Cluster {
        nodes,
        pods,
        ..Cluster::default()
    }
}

/// A ready Pod on the node `a`.
fn pod(name: &str, kind: &str, mut spec: Value) -> Pod {
    spec["nodeName"] = json!("a");
    spec["containers"] = json!([{"name": "c", "volumeMounts": [{"name": "v", "mountPath": "/v"}]}]);
    let owner = json!({"apiVersion": "apps/v1", "kind": kind, "name": "web", "uid": "web", "controller": !kind.is_empty()});
    let metadata =
        json!({"namespace": "home", "name": name, "uid": name, "ownerReferences": [owner]});
    let status = json!({"conditions": [{"type": "Ready", "status": "True"}]});
    from_value(json!({"metadata": metadata, "spec": spec, "status": status})).unwrap()
}

fn obstacle(cluster: &Cluster) -> String {
    format!("{:?}", judge(&plan().run.unwrap(), cluster))
}

#[test]
fn version_1_is_read_and_written() {
    assert_eq!(json!(plan()), VERSION_1.parse::<Value>().unwrap());
}

#[test]
fn a_pod_moves_only_if_it_is_replaced_elsewhere_with_its_data() {
    let volume = |kind: &str, source: Value| json!({"volumes": [{"name": "v", kind: source}]});
    for (kind, spec, moves) in [
        ("ReplicaSet", json!({}), true),
        (
            "StatefulSet",
            volume("emptyDir", json!({"medium": "Memory"})),
            true,
        ),
        ("ReplicaSet", volume("emptyDir", json!({})), false),
        (
            "ReplicaSet",
            volume("hostPath", json!({"path": "/srv"})),
            false,
        ),
        ("ReplicaSet", json!({"nodeSelector": {"name": "a"}}), false),
        ("DaemonSet", json!({}), false),
        ("", json!({}), false),
    ] {
        let cluster = cluster(vec![pod("p", kind, spec.clone())]);
        assert_eq!(
            cluster.movable_pods(&cluster.nodes[0]).contains("p"),
            moves,
            "{kind} {spec}"
        );
    }
}

#[test]
fn a_compose_service_stays_with_its_files() {
    let mut service = pod("p", "ReplicaSet", json!({}));
    let project = (
        sampan_types::keys::COMPOSE_PROJECT.to_owned(),
        "home".to_owned(),
    );
    service.metadata.labels = Some([project].into());
    let cluster = cluster(vec![service]);
    assert!(cluster.movable_pods(&cluster.nodes[0]).is_empty());
}

#[test]
fn replicas_leave_in_turn_and_budgets_cover_those_that_stay() {
    let replica = |name| pod(name, "ReplicaSet", json!({}));
    let mut cluster = cluster(vec![replica("web-1"), replica("web-2")]);
    assert_eq!(
        judge(&plan().run.unwrap(), &cluster),
        Verdict::Evict(vec![&cluster.pods[0]])
    );
    cluster.pods[0] = Pod {
        status: None,
        ..replica("web-3")
    };
    assert!(obstacle(&cluster).contains("home/web-3 is not ready"));

    cluster.pods = vec![replica("pinned")];
    for (allowed, expected) in [(0, "budget home/all"), (1, "Proceed")] {
        let budget = json!({"metadata": {"namespace": "home", "name": "all"}, "spec": {"selector": {}}, "status": {"disruptionsAllowed": allowed}});
        cluster.budgets = vec![from_value(budget).unwrap()];
        assert!(obstacle(&cluster).contains(expected));
    }
}

#[test]
fn a_last_copy_and_a_backup_keep_the_machine_on() {
    let mut volume = ReplicatedVolume::default();
    volume.status.phase = Phase::Bound;
    let assignment = &mut volume.status.replication.get_or_insert_default().assignment;
    assignment.primary.node = "a".to_owned();
    assignment.standby.node = "b".to_owned();
    let mut cluster = cluster(Vec::new());
    for (health, expected) in [
        (Health::Degraded, "second current copy"),
        (Health::Healthy, "Proceed"),
    ] {
        volume.status.health = health;
        cluster.replicated = vec![volume.clone()];
        assert!(obstacle(&cluster).contains(expected));
    }
    cluster.busy_nodes.push("a".to_owned());
    assert_eq!(obstacle(&cluster), "WaitForBackup");
}

#[test]
fn giving_up_lifts_only_our_own_cordon() {
    for was_cordoned in [false, true] {
        let mut plan = plan();
        let patch = order::node_patch(&plan, &node("a", &json!({}), was_cordoned)).unwrap();
        assert_eq!(patch["spec"]["unschedulable"], true);
        let mut annotations = patch["metadata"]["annotations"].clone();
        annotations
            .as_object_mut()
            .unwrap()
            .retain(|_, value| !value.is_null());
        let drained = node("a", &annotations, true);
        assert_eq!(order::node_patch(&plan, &drained), None);

        plan.fail("no");
        let patch = order::node_patch(&plan, &drained).unwrap();
        assert_eq!(patch["spec"]["unschedulable"] == true, was_cordoned);
    }
}

#[test]
fn the_window_opens_once_a_week_until_a_failure() {
    let next = |plan: &RebootPlan, now: &str| {
        let now: Timestamp = format!("2027-01-{now}Z").parse().unwrap();
        let opening = plan
            .window
            .as_ref()?
            .next_opening(&now.to_zoned(TimeZone::UTC))?;
        Some(opening.to_zoned(TimeZone::UTC).day())
    };
    let mut plan = plan();
    for (now, day) in [
        ("03T22:00", 10),
        ("03T23:30", 10),
        ("11T00:59", 10),
        ("11T01:00", 17),
    ] {
        assert_eq!(next(&plan, now), Some(day), "{now}");
    }
    plan.run = plan.run.map(|run| Run {
        step: Step::Rebooting,
        ..run
    });
    plan.fail("it has not returned");
    assert_eq!(next(&plan, "10T23:00"), None);
}

#[test]
fn only_a_later_kernel_of_the_same_flavour_counts() {
    for (running, later, other_flavour) in [
        (
            "6.12.107+deb13-amd64",
            "6.12.115+deb13.1-amd64",
            "6.12.115+deb13-cloud-amd64",
        ),
        (
            "6.12.74+deb13-amd64",
            "6.12.74+deb13+1-amd64",
            "6.12.107+deb13-rt-amd64",
        ),
        (
            "6.1.0-37-arm64",
            "6.12.43+deb13-arm64",
            "6.12.43+deb13-arm64-16k",
        ),
        (
            "6.8.0-90-generic",
            "6.8.0-100-generic",
            "6.8.0-100-generic-64k",
        ),
        (
            "6.6.51+rpt-rpi-v8",
            "6.12.25+rpt-rpi-v8",
            "6.6.51+rpt-rpi-2712",
        ),
        ("6.1.19-v7+", "6.1.21-v7+", "6.1.21-v8+"),
        (
            "6.6.63-current-rockchip64",
            "6.12.32-current-rockchip64",
            "6.15.4-edge-rockchip64",
        ),
        (
            "6.11.4-301.fc41.x86_64",
            "6.14.0-63.fc42.x86_64",
            "6.14.0-63.fc42.x86_64+debug",
        ),
        (
            "5.14.0-503.el9.x86_64",
            "5.14.0-503.14.1.el9_5.x86_64",
            "5.14.0-570.el9.x86_64+rt",
        ),
        ("6.8.12-9-pve", "6.8.12-11-pve", "6.12.43+deb13-amd64"),
    ] {
        assert!(host::is_newer_kernel(later, running), "{later}");
        for release in [running, later] {
            assert!(!host::is_newer_kernel(running, release), "{release}");
        }
        assert!(
            !host::is_newer_kernel(other_flavour, running),
            "{other_flavour}"
        );
    }
}

#[test]
fn a_cancelled_order_ends_only_when_its_machine_says_so() {
    let run = Run {
        step: Step::Rebooting,
        cancelled: true,
        ..plan().run.unwrap()
    };
    let mut cluster = cluster(Vec::new());
    for (reply, expected) in [
        (
            "going-down",
            Verdict::Wait("it has not returned".to_owned()),
        ),
        ("recalled", Verdict::Recalled),
    ] {
        let reply = json!({"sampan.io/reboot-reply": format!("7f/Rebooting {reply}")});
        cluster.nodes = vec![node("a", &reply, true)];
        assert_eq!(judge(&run, &cluster), expected);
    }
}

#[test]
fn a_held_volume_keeps_its_machine_on() {
    let mut cluster = cluster(Vec::new());
    for (holder, expected) in [("a", "pv is held: an undo"), ("b", "Proceed")] {
        let term =
            json!({"matchExpressions": [{"key": "name", "operator": "In", "values": [holder]}]});
        let volume = json!({"metadata": {"name": "pv", "annotations": {keys::HOLD: "an undo"}},
            "spec": {"nodeAffinity": {"required": {"nodeSelectorTerms": [term]}}}});
        cluster.volumes = vec![from_value(volume).unwrap()];
        assert!(obstacle(&cluster).contains(expected), "{holder}");
    }
}

#[test]
fn an_empty_dir_beside_a_replicated_volume_is_lost_only_with_consent() {
    let volumes = json!([{"name": "v", "emptyDir": {}}, {"name": "d", "persistentVolumeClaim": {"claimName": "db"}}]);
    let mut cluster = cluster(vec![pod(
        "db-0",
        "StatefulSet",
        json!({"volumes": volumes}),
    )]);
    assert_eq!(obstacle(&cluster), "Proceed");

    let mut volume = ReplicatedVolume::default();
    volume.spec.claim = "home/db".to_owned();
    volume.status.phase = Phase::Bound;
    cluster.replicated = vec![volume];
    assert!(obstacle(&cluster).contains("home/db-0 would follow"));

    let consent = json!({"cluster-autoscaler.kubernetes.io/safe-to-evict": "true"});
    cluster.pods[0].metadata.annotations = from_value(consent).unwrap();
    assert_eq!(obstacle(&cluster), "Proceed");
}

#[test]
fn etcd_keeps_its_quorum() {
    let mut cluster = cluster(Vec::new());
    // Upper case is up.
    for (members, expected) in [
        ("ABC", "Proceed"),
        ("X", "Proceed"),
        ("ABc", "does not respond"),
        ("AB", "no quorum"),
        ("A", "no quorum"),
    ] {
        cluster.etcd_voters = Vec::from_iter(members.chars().map(|letter| EtcdVoter {
            name: letter.to_lowercase().to_string(),
            hosts: Vec::new(),
            is_healthy: letter.is_uppercase(),
        }));
        assert!(obstacle(&cluster).contains(expected), "{members}");
    }
    cluster.etcd_failure = Some("timed out".to_owned());
    assert!(obstacle(&cluster).contains("unknown"));
}

#[test]
fn a_workload_that_looks_healthy_for_a_moment_does_not_end_the_drain() {
    let healthy = cluster(Vec::new());
    let replacing = cluster(vec![Pod {
        status: None,
        ..pod("web-3", "ReplicaSet", json!({}))
    }]);
    let mut run = plan().run.unwrap();
    let mut timers = super::steps::Timers::default();
    let began = std::time::Instant::now();
    for (seconds, cluster, step) in [
        (0, &healthy, Step::Draining),
        (2, &replacing, Step::Draining),
        (4, &healthy, Step::Draining),
        (6, &healthy, Step::Rebooting),
    ] {
        timers
            .advance(
                &mut run,
                cluster,
                began + std::time::Duration::from_secs(seconds),
            )
            .unwrap();
        assert_eq!(run.step, step, "{seconds}");
    }
}

#[tokio::test]
async fn a_cancellation_that_the_leader_has_not_seen_stops_the_order() {
    for is_cancelled in [true, false] {
        let server = FakeServer::new();
        let api = Reconciler::patient(server.client(), sampan_util::Shutdown::new());
        let nodes = [Arc::new(
            api.client
                .create(&*node("a", &json!({}), false))
                .await
                .unwrap(),
        )];
        let stored = api.client.create(&plan()).await.unwrap();
        api.follow::<RebootPlan>(|_| true).await;
        if is_cancelled {
            let cancel = Patch::Merge(json!({"run": {"cancelled": true}}));
            server
                .client()
                .patch::<RebootPlan>(None, "cluster", &cancel)
                .await
                .unwrap();
        }

        let mut next = stored.clone();
        next.run.as_mut().unwrap().step = Step::Rebooting;
        let recorder = Recorder::new(server.client(), "reboot", "");
        let written = api
            .execute(order::writes(&stored, &next, &nodes), &recorder)
            .await;
        assert_eq!(written.is_err(), is_cancelled);
        assert_eq!(
            order::eviction_delay(&server.all()[0]).is_none(),
            is_cancelled
        );
    }
}
