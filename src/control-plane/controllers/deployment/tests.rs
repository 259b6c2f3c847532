#![allow(clippy::unwrap_used)]

use serde_json::json;

use super::*;
use crate::fixtures::{at, object};

fn deployment(replicas: i32, image: &str) -> Deployment {
    object(json!({
        "metadata": {"namespace": "ns", "name": "web", "uid": "uid-web", "generation": 2},
        "spec": {
            "replicas": replicas,
            "selector": {"matchLabels": {"app": "web"}},
            "template": {
                "metadata": {"labels": {"app": "web"}},
                "spec": {"containers": [{"name": "c", "image": image}]},
            },
            "strategy": {"type": "RollingUpdate",
                "rollingUpdate": {"maxSurge": "25%", "maxUnavailable": "25%"}},
            "progressDeadlineSeconds": 600,
            "revisionHistoryLimit": 1,
        },
    }))
}

/// A set of the deployment with all its pods available.
fn set(deployment: &Deployment, revision: i64, replicas: i32) -> ReplicaSet {
    let mut set = revision::new_set(deployment);
    set.scale(deployment, replicas);
    set.annotate(revision::REVISION, revision.to_string());
    let mut set = set.planned;
    set.metadata.uid = Some(format!("uid-{revision}"));
    set.metadata.creation_timestamp = Some(k8s_openapi::apimachinery::pkg::apis::meta::v1::Time(
        at(revision),
    ));
    set.status = Some(object(json!({
        "replicas": replicas, "readyReplicas": replicas, "availableReplicas": replicas,
        "terminatingReplicas": 0,
    })));
    set
}

fn observed(deployment: Deployment, sets: Vec<ReplicaSet>) -> Observed {
    let selector = selector_of(&deployment.spec.selector);
    Observed {
        deployment: Arc::new(deployment),
        selector,
        candidates: sets.into_iter().map(Arc::new).collect(),
        namesake: None,
        running: Vec::new(),
    }
}

fn plan(observed: &Observed) -> Plan {
    DeploymentController::reconcile(observed, at(1000))
}

/// The planned replicas of the sets that are written, by their names' order.
fn sizes(plan: &Plan) -> Vec<i64> {
    let size = |step: &Step| match &step.action {
        Action::Create { object, .. } => object["spec"]["replicas"].as_i64(),
        Action::Write { change, .. } => change["spec"]["replicas"].as_i64(),
        Action::Make { .. } | Action::Delete { .. } => None,
    };
    plan.actions.iter().filter_map(size).collect()
}

#[test]
fn a_new_deployment_gets_its_first_set() {
    let deployment = deployment(3, "a");
    let name = revision::set_name(&deployment);
    let plan = plan(&observed(deployment, Vec::new()));
    let lines = plan.lines();
    assert_eq!(lines[0], format!("create replicasets ns/{name}"));
    assert_eq!(sizes(&plan), [3]);
    assert!(
        lines[1].contains("deployment.kubernetes.io/revision\":\"1\""),
        "{lines:?}"
    );
    let status = &lines[1];
    assert!(
        status.contains("NewReplicaSetCreated") && status.contains("\"unavailableReplicas\":3")
    );
    let note = plan.actions[0].success.as_ref().unwrap();
    assert_eq!(
        note.message,
        format!("Scaled up replica set {name} from 0 to 3")
    );
    assert_eq!(plan.requeue_after.map(|after| after.as_secs()), Some(601));
}

#[test]
fn a_new_template_is_rolled_out_within_the_limits() {
    let old = set(&deployment(4, "a"), 1, 4);
    // Surge 1: the new set starts with one, one old pod may go at once.
    let plan_1 = plan(&observed(deployment(4, "b"), vec![old.clone()]));
    assert_eq!(sizes(&plan_1), [1, 3]);
    // The new pod is not available yet: nothing more may go.
    let mut new = set(&deployment(4, "b"), 2, 1);
    new.status.as_mut().unwrap().available_replicas = None;
    let mut old_3 = old.clone();
    old_3.spec.replicas = Some(3);
    let plan_2 = plan(&observed(
        deployment(4, "b"),
        vec![old_3.clone(), new.clone()],
    ));
    assert_eq!(sizes(&plan_2), [2], "the surge is used, nothing old goes");
    new.spec.replicas = Some(2);
    let plan_3 = plan(&observed(deployment(4, "b"), vec![old_3, new]));
    assert!(sizes(&plan_3).is_empty());
}

#[test]
fn a_finished_rollout_cleans_up_and_says_so() {
    let sets = vec![
        set(&deployment(2, "a"), 1, 0),
        set(&deployment(2, "b"), 2, 0),
        set(&deployment(2, "c"), 3, 2),
    ];
    let mut deployment = deployment(2, "c");
    deployment.status = Some(object(json!({
        "observedGeneration": 2, "replicas": 2, "updatedReplicas": 2,
        "readyReplicas": 2, "availableReplicas": 2,
        "conditions": [{"type": "Progressing", "status": "True", "reason": "ReplicaSetUpdated"}],
    })));
    let oldest = owner::name(&sets[0].metadata).to_owned();
    let mut sets = sets;
    for set in &mut sets {
        set.status.as_mut().unwrap().observed_generation = Some(1);
        set.metadata.generation = Some(1);
    }
    let plan = plan(&observed(deployment, sets));
    let lines = plan.lines();
    assert_eq!(lines[0], format!("delete replicasets ns/{oldest}"));
    assert!(
        lines
            .last()
            .unwrap()
            .contains("has successfully progressed."),
        "{lines:?}"
    );
    assert_eq!(plan.requeue_after, None);
}

#[test]
fn rolling_back_renumbers_the_old_set() {
    let sets = vec![
        set(&deployment(1, "a"), 1, 0),
        set(&deployment(1, "b"), 2, 1),
    ];
    let plan = plan(&observed(deployment(1, "a"), sets));
    let line = &plan.lines()[0];
    assert!(line.contains("/revision\":\"3\""), "{line}");
    assert!(line.contains("/revision-history\":\"1\""), "{line}");
}

#[test]
fn a_namesake_with_another_template_counts_as_collision() {
    let mut observed = observed(deployment(1, "a"), Vec::new());
    observed.namesake = Some(Arc::new(ReplicaSet::default()));
    let plan = plan(&observed);
    assert!(plan.actions.is_empty());
    assert!(plan.lines()[0].contains("\"collisionCount\":1"));
}

#[test]
fn scaling_in_the_middle_of_a_rollout_keeps_proportions() {
    let old = set(&deployment(10, "a"), 1, 8);
    let new = set(&deployment(10, "b"), 2, 5);
    let plan = plan(&observed(deployment(20, "b"), vec![old, new]));
    let mut sizes = sizes(&plan);
    sizes.sort_unstable();
    // 20 and a surge of 5, in the proportion of 5 to 8.
    assert_eq!(sizes, [10, 15]);
}

#[test]
fn recreate_waits_until_old_pods_are_gone() {
    let recreate = |image: &str| {
        let mut deployment = deployment(2, image);
        let strategy = object(json!({"type": "Recreate"}));
        deployment.spec.strategy = Some(strategy);
        deployment
    };
    let mut old = set(&recreate("a"), 1, 2);
    let step_1 = plan(&observed(recreate("b"), vec![old.clone()]));
    assert_eq!(sizes(&step_1), [0]);
    old.spec.replicas = Some(0);
    old.status.as_mut().unwrap().replicas = 0;
    let mut waiting = observed(recreate("b"), vec![old.clone()]);
    waiting.running = vec!["uid-1".to_owned()];
    assert!(sizes(&plan(&waiting)).is_empty());
    let step_2 = plan(&observed(recreate("b"), vec![old]));
    assert_eq!(sizes(&step_2), [2]);
}

#[test]
fn a_paused_deployment_scales_but_does_not_roll() {
    let mut paused = deployment(5, "b");
    paused.spec.paused = Some(true);
    let plan = plan(&observed(paused, vec![set(&deployment(3, "a"), 1, 3)]));
    assert_eq!(sizes(&plan), [5]);
    assert!(plan.lines().last().unwrap().contains("DeploymentPaused"));
}

#[test]
fn a_stuck_rollout_times_out() {
    let mut stuck = deployment(1, "a");
    stuck.status = Some(object(json!({
        "observedGeneration": 2, "unavailableReplicas": 1, "terminatingReplicas": 0,
        "conditions": [{"type": "Progressing", "status": "True", "reason": "ReplicaSetUpdated",
            "lastUpdateTime": "1970-01-01T00:01:40Z"}],
    })));
    let mut set = set(&stuck, 1, 1);
    set.status = None;
    let observed = observed(stuck, vec![set]);
    let early = DeploymentController::reconcile(&observed, at(600));
    assert_eq!(early.requeue_after.map(|after| after.as_secs()), Some(101));
    let late = DeploymentController::reconcile(&observed, at(701));
    let line = late.lines().last().unwrap().clone();
    assert!(line.contains("ProgressDeadlineExceeded"), "{line}");
}

#[test]
fn a_finished_rollout_is_not_watched_for_its_deadline_when_a_pod_fails() {
    let mut finished = deployment(2, "a");
    finished.status = Some(object(json!({
        "observedGeneration": 2, "replicas": 2, "updatedReplicas": 2,
        "readyReplicas": 2, "availableReplicas": 2, "terminatingReplicas": 0,
        "conditions": [{"type": "Progressing", "status": "True", "reason": "NewReplicaSetAvailable",
            "lastUpdateTime": "1970-01-01T00:00:10Z"}],
    })));
    let mut set = set(&finished, 1, 2);
    set.status.as_mut().unwrap().available_replicas = Some(1);
    let plan = plan(&observed(finished, vec![set]));
    let line = plan.lines().last().unwrap().clone();
    assert!(line.contains("\"unavailableReplicas\":1"), "{line}");
    assert_eq!(plan.requeue_after, None);
}

#[test]
fn a_set_nobody_has_looked_at_yet_has_no_terminating_pods() {
    let deployment = deployment(2, "a");
    let mut set = set(&deployment, 1, 2);
    set.status = None;
    let plan = plan(&observed(deployment, vec![set]));
    let line = plan.lines().last().unwrap().clone();
    assert!(line.contains("\"terminatingReplicas\":0"), "{line}");
}

#[test]
fn shares_are_rounded_for_the_rollout() {
    use k8s_openapi::apimachinery::pkg::util::intstr::IntOrString;
    let quarter = IntOrString::String("25%".to_owned());
    assert_eq!(sets::scaled(&quarter, 10, true), 3);
    assert_eq!(sets::scaled(&quarter, 10, false), 2);
    assert_eq!(sets::scaled(&IntOrString::Int(4), 10, false), 4);
}

/// The limits of a rolling update as plain numbers.
fn with_limits(mut deployment: Deployment, surge: i32, unavailable: i32) -> Deployment {
    let limits = json!({"type": "RollingUpdate",
        "rollingUpdate": {"maxSurge": surge, "maxUnavailable": unavailable}});
    deployment.spec.strategy = Some(object(limits));
    deployment
}

#[test]
fn a_change_of_size_is_shared_by_the_sets_in_proportion() {
    // Size and surge before and after; the sets' sizes, oldest first, before and after; whether the last is the newest
    // template's. None of their pods is available.
    type Row<'a> = ((i32, i32), (i32, i32), &'a [i32], &'a [i32], bool);
    let rows: &[Row<'_>] = &[
        ((10, 0), (12, 0), &[10], &[12], true),
        ((10, 0), (5, 0), &[10], &[5], true),
        ((5, 0), (10, 0), &[3, 2], &[6, 4], true),
        ((5, 0), (3, 0), &[3, 2], &[2, 1], true),
        ((9, 0), (4, 0), &[1, 8], &[0, 4], true),
        ((7, 0), (10, 0), &[2, 3, 2], &[3, 4, 3], true),
        ((13, 0), (8, 0), &[3, 8, 2], &[2, 5, 1], true),
        ((3, 0), (4, 0), &[1, 1, 1], &[1, 1, 2], true),
        ((3, 0), (2, 0), &[1, 1, 1], &[0, 1, 1], true),
        ((4, 0), (5, 0), &[2, 2], &[2, 3], false),
        ((6, 0), (0, 0), &[1, 2, 3], &[0, 0, 0], true),
        ((6, 0), (6, 0), &[0, 0, 0], &[0, 0, 6], true),
        ((10, 2), (20, 2), &[6, 6], &[11, 11], true),
        ((10, 3), (50, 6), &[8, 5], &[34, 22], true),
        ((10, 0), (14, 0), &[3, 7], &[4, 10], false),
        ((2, 1), (2, 1), &[1, 2], &[1, 2], true),
    ];
    for (before, after, sizes, wanted, has_newest) in rows {
        let last = sizes.len() - 1;
        let image = |at: usize| match at == last && *has_newest {
            true => "new".to_owned(),
            false => format!("old-{at}"),
        };
        let sets = sizes.iter().enumerate().map(|(at, size)| {
            let deployment = with_limits(deployment(before.0, &image(at)), before.1, 0);
            let mut set = set(&deployment, i64::try_from(at).unwrap() + 1, *size);
            set.status = None;
            Arc::new(set)
        });
        let deployment = with_limits(deployment(after.0, "new"), after.1, 0);
        let mut sets = PlannedSets::of(&deployment, sets.collect());
        scaling::scale(&deployment, &mut sets);
        let got: Vec<i32> = sets.all.iter().map(sets::PlannedSet::replicas).collect();
        assert_eq!(got, *wanted, "{before:?} becomes {after:?} with {sizes:?}");
    }
}

#[test]
fn a_set_that_has_the_new_size_by_chance_does_not_hold_up_the_rollout() {
    let old = set(&deployment(2, "a"), 1, 1);
    let lines = plan(&observed(deployment(1, "b"), vec![old.clone()])).lines();
    assert!(lines[0].contains(r#"desired-replicas":"1""#), "{lines:?}");

    let mut recreated = deployment(3, "b");
    recreated.spec.strategy = object(json!({"type": "Recreate"}));
    let new = set(&deployment(2, "b"), 2, 1);
    assert_eq!(sizes(&plan(&observed(recreated, vec![old, new]))), [0]);
}

#[test]
fn no_pod_goes_for_those_of_an_outdated_status() {
    for (seen, wanted) in [(1, &[][..]), (3, &[1])] {
        let old = set(&deployment(3, "a"), 1, 2);
        let mut new = set(&deployment(3, "b"), 2, 2);
        new.metadata.generation = Some(3);
        new.status.as_mut().unwrap().observed_generation = Some(seen);
        assert_eq!(
            sizes(&plan(&observed(deployment(3, "b"), vec![old, new]))),
            wanted
        );
    }
}
