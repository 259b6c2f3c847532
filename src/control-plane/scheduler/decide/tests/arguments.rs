//! What the arguments of plugins change.

use super::*;
use crate::Configuration;
use crate::selector::Labels;

/// The node, or why there is none. The pod belongs to those with `app: web`.
fn outcome(cluster: &Cluster, rest: Value, plugin: &str, args: Value) -> String {
    let file = json!({"apiVersion": "kubescheduler.config.k8s.io/v1", "kind": "KubeSchedulerConfiguration",
        "profiles": [{"pluginConfig": [{"name": plugin, "args": args}]}]});
    let profile = &Configuration::read(&file.to_string()).unwrap().profiles[0];
    let mut pod = pod("p", rest);
    profile.adapt(&mut pod);
    let relatives = Selector::from_labels(&Labels::from([("app".into(), "web".into())]));
    let request = Request {
        profile,
        default_spread: Some(&relatives),
        ..Request::new(&pod, &cluster.0)
    };
    match decide(&request) {
        Decision::Place { node, .. } => node.to_string(),
        Decision::Refuse { diagnosis, .. } => diagnosis.to_string(),
    }
}

fn web() -> Value {
    json!({"metadata": {"labels": {"app": "web"}}})
}

#[test]
fn added_affinity_holds_beside_that_of_the_pod() {
    let term = json!({"matchExpressions": [{"key": "kubernetes.io/hostname", "operator": "In", "values": ["b"]}]});
    let with = |pod, added: &Value| {
        outcome(
            &three(),
            pod,
            "NodeAffinity",
            json!({"addedAffinity": added}),
        )
    };
    let required =
        json!({"requiredDuringSchedulingIgnoredDuringExecution": {"nodeSelectorTerms": [term]}});
    let preferred = json!({"preferredDuringSchedulingIgnoredDuringExecution": [{"weight": 1, "preference": term}]});
    assert_eq!(
        [with(web(), &required), with(web(), &preferred)],
        ["b", "b"]
    );
    let elsewhere = json!({"spec": {"nodeSelector": {"kubernetes.io/hostname": "a"}}});
    assert!(with(elsewhere, &required).contains("2 node(s) didn't match scheduler-enforced"));
}

#[test]
fn default_constraints_take_the_place_of_the_usual_ones() {
    let cluster = Cluster::default()
        .node("a", json!({}))
        .node("b", json!({"spec": {"unschedulable": true}}))
        .pod("x", "a", web());
    let with = |list: Value| {
        let args = json!({"defaultingType": "List", "defaultConstraints": list});
        outcome(&cluster, web(), "PodTopologySpread", args)
    };
    assert_eq!(with(json!([])), "a");
    let hard = json!([{"maxSkew": 1, "topologyKey": "kubernetes.io/hostname", "whenUnsatisfiable": "DoNotSchedule"}]);
    assert!(with(hard).contains("1 node(s) didn't match pod topology spread constraints"));
}

#[test]
fn wishes_of_pods_that_are_there_can_be_ignored() {
    let fond = json!({"spec": {"affinity": {"podAffinity": {"preferredDuringSchedulingIgnoredDuringExecution": [
        {"weight": 1, "podAffinityTerm": {"topologyKey": "kubernetes.io/hostname", "labelSelector": {}}}]}}}});
    let cluster = three().pod("x", "c", fond);
    let with = |ignored: bool| {
        outcome(
            &cluster,
            web(),
            "InterPodAffinity",
            json!({"ignorePreferredTermsOfExistingPods": ignored}),
        )
    };
    assert_eq!([with(false), with(true)], ["c", "a"]);
}

#[test]
fn other_resources_can_be_balanced() {
    let disk = |size: &str| json!({"status": {"allocatable": {"ephemeral-storage": size}}});
    let cluster = Cluster::default().node("a", disk("1")).node("b", disk("2"));
    let half = json!({"cpu": "1", "memory": "2Gi", "ephemeral-storage": "1"});
    let pod = json!({"spec": {"containers": [{"name": "main", "resources": {"requests": half}}]}});
    let with = |args| {
        outcome(
            &cluster,
            pod.clone(),
            "NodeResourcesBalancedAllocation",
            args,
        )
    };
    let all =
        json!({"resources": [{"name": "cpu"}, {"name": "memory"}, {"name": "ephemeral-storage"}]});
    assert_eq!([with(json!({})), with(all)], ["a", "b"]);
}
