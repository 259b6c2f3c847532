//! Workloads that ran at home, beside a remote node.

use super::*;
use crate::home::REACHED_CONDITION;

const REFUSAL: &str = "1 node(s) were at a remote site that the main site cannot reach";

/// A pod of the Deployment `web`, in the rollout with this hash.
fn web(name: &str, hash: &str, spec: Value) -> PodInfo {
    pod(name, of_web(hash, spec))
}

fn of_web(hash: &str, spec: Value) -> Value {
    let owner = json!({"apiVersion": "apps/v1", "kind": "ReplicaSet", "name": format!("web-{hash}"), "uid": hash, "controller": true});
    let labels = json!({"app": "web", "pod-template-hash": hash});
    json!({"metadata": {"labels": labels, "ownerReferences": [owner]}, "spec": spec})
}

fn labelled(architecture: &str, link: &str) -> Value {
    json!({"metadata": {"labels": {
        "kubernetes.io/os": "linux", "kubernetes.io/arch": architecture, "disk": "ssd", "sampan.io/link": link,
    }}})
}

/// `web` has run on the node `home`, which has since changed like this.
fn after(change: Value) -> Cluster {
    let mut home = labelled("amd64", "lan");
    let mut cluster = Cluster::default()
        .node("home", home.clone())
        .node("shed", labelled("arm64", "metered"))
        .pod("old", "home", of_web("a", json!({})));
    cluster.0.remove_pod("old");
    merge(&mut home, &change);
    cluster.node("home", home)
}

fn drained() -> Cluster {
    after(json!({"spec": {"unschedulable": true}}))
}

fn tainted(key: &str) -> Cluster {
    after(json!({"spec": {"taints": [{"key": key, "effect": "NoExecute"}]}}))
}

#[track_caller]
fn assert_waits(cluster: &Cluster, pod: &PodInfo) {
    match cluster.decide(pod) {
        Decision::Place { node, .. } => panic!("placed on {node}: {pod:?}"),
        Decision::Refuse { diagnosis, .. } => {
            assert!(diagnosis.to_string().contains(REFUSAL), "{diagnosis}");
        }
    }
}

fn term(key: &str, operator: &str, values: &[&str]) -> Value {
    json!({"matchExpressions": [{"key": key, "operator": operator, "values": values}]})
}

fn requiring(terms: &[Value]) -> Value {
    let required = json!({"nodeSelectorTerms": terms});
    json!({"affinity": {"nodeAffinity": {"requiredDuringSchedulingIgnoredDuringExecution": required}}})
}

fn preferring(term: &Value) -> Value {
    let terms = json!([{"weight": 1, "preference": term}]);
    json!({"affinity": {"nodeAffinity": {"preferredDuringSchedulingIgnoredDuringExecution": terms}}})
}

#[test]
fn a_workload_waits_for_home_and_says_why() {
    for cluster in [
        drained(),
        tainted("node.kubernetes.io/unreachable"),
        tainted("maintenance"),
        after(json!({"status": {"allocatable": {"pods": "0"}}})),
    ] {
        assert_waits(&cluster, &web("same", "a", json!({})));
        assert_waits(&cluster, &web("rolled-out", "b", json!({})));
    }
}

#[test]
fn it_preempts_nothing_at_the_site() {
    let cluster = drained().pod("camera", "shed", asking("2"));
    let mut spec = asking("1")["spec"].take();
    spec["priority"] = 100.into();
    let decision = cluster.decide(&web("urgent", "a", spec));
    assert!(
        matches!(
            decision,
            Decision::Refuse {
                preemption: None,
                ..
            }
        ),
        "{decision:?}"
    );
}

#[test]
fn only_a_wish_that_tells_the_site_from_home_asks_for_it() {
    let hostname = "kubernetes.io/hostname";
    let architectures = ["amd64", "arm64"].map(|name| term("kubernetes.io/arch", "In", &[name]));
    for spec in [
        json!({"nodeSelector": {"kubernetes.io/os": "linux", "disk": "ssd"}}),
        json!({"tolerations": [{"key": "shed", "operator": "Exists"}]}),
        requiring(&architectures),
        requiring(&[term(hostname, "NotIn", &["nas"])]),
        requiring(&[term(hostname, "Exists", &[])]),
        preferring(&term("disk", "In", &["ssd"])),
    ] {
        assert_waits(&drained(), &web("new", "b", spec));
    }
    for spec in [
        json!({"nodeSelector": {hostname: "shed"}}),
        json!({"nodeSelector": {"kubernetes.io/arch": "arm64"}}),
        requiring(&[term(hostname, "In", &["home", "shed"])]),
        requiring(&[term(hostname, "NotIn", &["home"])]),
        preferring(&term("sampan.io/link", "In", &["metered"])),
    ] {
        drained().places(&web("new", "b", spec), "shed");
    }
}

#[test]
fn it_follows_another_workload_but_not_its_own_stray() {
    let beside = |app: &str| {
        let term = json!({"topologyKey": "kubernetes.io/hostname", "labelSelector": {"matchLabels": {"app": app}}});
        let affinity = json!({"requiredDuringSchedulingIgnoredDuringExecution": [term]});
        web("new", "b", json!({"affinity": {"podAffinity": affinity}}))
    };
    let camera = json!({"metadata": {"labels": {"app": "camera"}}});
    let cluster = drained().pod("camera", "shed", camera);
    let cluster = cluster.pod("stray", "shed", of_web("a", json!({})));
    cluster.places(&beside("camera"), "shed");
    assert_waits(&cluster, &beside("web"));
}

#[test]
fn it_follows_a_volume_that_only_the_site_has() {
    let volumes = json!([{"name": "data", "persistentVolumeClaim": {"claimName": "data"}}]);
    let replica = web("new", "a", json!({"volumes": volumes}));
    let with_volume = |spec: Value| {
        let claim = json!({"metadata": {"name": "data", "namespace": "default"}, "spec": {"volumeName": "pv"}, "status": {"phase": "Bound"}});
        let volume = json!({"metadata": {"name": "pv"}, "spec": spec});
        let mut cluster = drained();
        let volumes = cluster.0.volumes_mut();
        volumes.set_claim(&serde_json::from_value(claim).unwrap());
        volumes.set_volume(&serde_json::from_value(volume).unwrap());
        cluster
    };
    assert_waits(&with_volume(json!({})), &replica);

    let terms = [term("kubernetes.io/hostname", "In", &["shed"])];
    let local = json!({"nodeAffinity": {"required": {"nodeSelectorTerms": terms}}});
    with_volume(local).places(&replica, "shed");
}

#[test]
fn it_goes_to_a_site_that_all_of_home_reaches() {
    let reaching = |ready: &str, names: &str| {
        let reached = json!({"type": REACHED_CONDITION, "status": "True", "message": names});
        let conditions = json!([{"type": "Ready", "status": ready}, reached]);
        json!({"spec": {"unschedulable": true}, "status": {"conditions": conditions}})
    };
    let replica = web("new", "a", json!({}));
    let home = || after(reaching("True", "shed van"));
    home().places(&replica, "shed");
    let with_dead = home().node("nas", reaching("Unknown", ""));
    with_dead.places(&replica, "shed");

    assert_waits(&home().node("nas", reaching("True", "van")), &replica);
    assert_waits(&after(reaching("True", "shed-2")), &replica);
}

#[test]
fn remote_workers_take_what_has_no_home() {
    let replica = web("new", "a", json!({}));
    for key in [
        "node-role.kubernetes.io/control-plane",
        "CriticalAddonsOnly",
    ] {
        tainted(key).places(&replica, "shed");
    }
    let mut without_home = drained();
    without_home.0.remove_node("home");
    without_home.places(&replica, "shed");

    // It has run only on a node that had not been declared remote yet.
    let cluster = Cluster::default()
        .node("home", json!({"spec": {"unschedulable": true}}))
        .node("shed", json!({}))
        .pod("old", "shed", of_web("a", json!({})))
        .node("shed", labelled("arm64", "wan"));
    cluster.places(&replica, "shed");
}

#[test]
fn a_closed_site_is_no_domain_to_spread_to() {
    let spread = json!({"topologySpreadConstraints": [{
        "maxSkew": 1, "topologyKey": "kubernetes.io/hostname", "whenUnsatisfiable": "DoNotSchedule",
        "labelSelector": {"matchLabels": {"app": "web"}},
    }]});
    let cluster = after(json!({})).pod("first", "home", of_web("a", json!({})));
    cluster.places(&web("second", "a", spread), "home");
}

#[test]
fn replicas_that_must_run_apart_get_the_site_only_if_home_is_too_small() {
    let term = json!({"topologyKey": "kubernetes.io/hostname", "labelSelector": {"matchLabels": {"app": "web"}}});
    let apart = json!({"requiredDuringSchedulingIgnoredDuringExecution": [term]});
    let one_of = |replicas| {
        let mut pod = web("new", "b", json!({"affinity": {"podAntiAffinity": apart}}));
        pod.pending_mut().replicas = replicas;
        pod
    };
    let cluster = after(json!({})).pod("first", "home", of_web("a", json!({})));
    cluster.places(&one_of(2), "shed");
    // The surge of a rollout, and the replacement of home's own replica.
    assert_waits(&cluster, &one_of(1));
    assert_waits(&drained(), &one_of(2));
}
