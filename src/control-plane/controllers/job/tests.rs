#![allow(clippy::unwrap_used)]

use std::collections::BTreeMap;

use serde_json::{Value, json};

use super::*;
use crate::fixtures::{at, object, pod};

fn job(spec: Value) -> Job {
    let mut whole = json!({
        "selector": {"matchLabels": {"job": "work"}},
        "template": {"metadata": {"labels": {"job": "work"}},
            "spec": {"containers": [{"name": "c"}], "restartPolicy": "Never"}},
    });
    sampan_client::json::merge(&mut whole, &spec);
    object(json!({
        "metadata": {"namespace": "ns", "name": "work", "uid": "uid-work", "generation": 1},
        "spec": whole,
        "status": {"startTime": "1970-01-01T00:00:00Z"},
    }))
}

fn worker(job: &Job, name: &str, phase: &str) -> Pod {
    let mut pod = pod("ns", name);
    pod.metadata.labels = Some(BTreeMap::from([("job".to_owned(), "work".to_owned())]));
    pod.metadata.owner_references = Some(vec![owner::controller_reference(job)]);
    pod.metadata.finalizers = Some(vec![FINALIZER.to_owned()]);
    pod.status.as_mut().unwrap().phase = Some(phase.to_owned());
    pod
}

fn indexed(mut pod: Pod, index: i32) -> Pod {
    let annotations = pod.metadata.annotations.get_or_insert_default();
    annotations.insert(indexes::ANNOTATION.to_owned(), index.to_string());
    pod
}

fn plan(job: &Job, pods: Vec<Pod>) -> Plan {
    plan_after(Vec::new(), job, pods)
}

fn plan_after(losses: tally::DeletedPods, job: &Job, pods: Vec<Pod>) -> Plan {
    let observed = Observed {
        losses,
        selector: selector_of(job.spec.as_ref().unwrap().selector.as_ref().unwrap()),
        job: Arc::new(job.clone()),
        pods: pods.into_iter().map(Arc::new).collect(),
    };
    JobController::reconcile(&observed, at(1000))
}

fn pod_lines(plan: &Plan) -> Vec<String> {
    let lines = plan.lines().into_iter();
    lines.filter(|line| line.contains(" pods ")).collect()
}

/// Pods that come or go.
fn work_lines(plan: &Plan) -> Vec<String> {
    let lines = pod_lines(plan).into_iter();
    lines.filter(|line| !line.starts_with("write")).collect()
}

/// The status as it is after the plan.
fn status(job: &Job, plan: &Plan) -> Value {
    let mut whole = sampan_client::json::to_value(job);
    for step in &plan.actions {
        if let Action::Write { target, change, .. } = &step.action
            && target.resource.resource == "jobs"
        {
            sampan_client::json::merge(&mut whole, change);
        }
    }
    whole["status"].clone()
}

fn with_status(job: &Job, status: &Value) -> Job {
    let mut job = job.clone();
    job.status = object(status.clone());
    job
}

#[test]
fn pods_are_created_up_to_the_parallelism() {
    let job = job(json!({"completions": 5, "parallelism": 2}));
    let plan = plan(&job, Vec::new());
    assert_eq!(
        pod_lines(&plan),
        ["create pods ns/work-", "create pods ns/work-"]
    );
    // A Job whose pods are refused has begun all the same.
    assert!(plan.lines()[0].starts_with("write jobs/status"), "{plan}");
    let Action::Create { object, .. } = &plan.actions[1].action else {
        panic!("{plan}");
    };
    assert_eq!(object["metadata"]["finalizers"][0], FINALIZER);
}

#[test]
fn a_success_is_recorded_then_released_then_counted() {
    let job = job(json!({"completions": 1, "parallelism": 1}));
    let done = worker(&job, "a", "Succeeded");
    let first = plan(&job, vec![done.clone()]);
    let after = status(&job, &first);
    assert_eq!(after["uncountedTerminatedPods"]["succeeded"][0], "uid-a");
    assert_eq!(after["conditions"][0]["type"], "SuccessCriteriaMet");
    assert!(
        after["succeeded"].is_null(),
        "not before the finalizer is gone"
    );
    let lines = first.lines();
    assert!(lines[0].starts_with("write jobs/status"), "{lines:?}");
    assert!(lines[1].starts_with("write pods ns/a"), "{lines:?}");

    let job = with_status(&job, &after);
    let mut free = done;
    free.metadata.finalizers = None;
    let second = plan(&job, vec![free]);
    let after = status(&job, &second);
    assert_eq!(after["succeeded"], 1);
    assert!(after["uncountedTerminatedPods"]["succeeded"].is_null());
    assert_eq!(after["conditions"][1]["type"], "Complete");
    assert!(!after["completionTime"].is_null());
    assert_eq!(second.events[0].reason, "Completed");
}

#[test]
fn failures_delay_the_next_pod_and_end_the_job_at_the_limit() {
    let job = job(json!({"completions": 1, "parallelism": 1, "backoffLimit": 1}));
    let failed = |name: &str, when: &str| {
        let mut pod = worker(&job, name, "Failed");
        pod.status.as_mut().unwrap().container_statuses = object(json!([{
            "name": "c", "image": "", "imageID": "", "ready": false, "restartCount": 0,
            "state": {"terminated": {"exitCode": 1, "finishedAt": when}},
        }]));
        pod
    };
    let once = plan(&job, vec![failed("a", "1970-01-01T00:16:35Z")]);
    assert!(
        !pod_lines(&once)
            .iter()
            .any(|line| line.starts_with("create")),
        "{once}"
    );
    assert_eq!(once.requeue_after.map(|after| after.as_secs()), Some(5));
    let running = worker(&job, "c", "Running");
    let pods = vec![
        failed("a", "1970-01-01T00:00:10Z"),
        failed("b", "1970-01-01T00:00:20Z"),
        running,
    ];
    let twice = plan(&job, pods);
    assert!(
        pod_lines(&twice).contains(&"delete pods ns/c".to_owned()),
        "{twice}"
    );
    let after = status(&job, &twice);
    assert_eq!(after["conditions"][0]["type"], "FailureTarget");
    assert_eq!(after["conditions"][0]["reason"], "BackoffLimitExceeded");
    assert!(
        after["conditions"][1].is_null(),
        "not failed before its pods are gone"
    );
}

#[test]
fn the_back_off_begins_when_the_sidecars_have_stopped() {
    let job = job(json!({}));
    let ended = |seconds: i64| {
        let state = json!({"terminated": {"exitCode": 1, "finishedAt": at(seconds).to_string()}});
        json!([{"name": "c", "image": "i", "imageID": "", "ready": false, "restartCount": 0, "state": state}])
    };
    let mut failed = worker(&job, "a", "Failed");
    failed.status = Some(object(json!({
        "phase": "Failed", "containerStatuses": ended(970), "initContainerStatuses": ended(997),
    })));

    let plan = plan(&job, vec![failed]);
    assert!(work_lines(&plan).is_empty());
    assert_eq!(plan.requeue_after, Some(std::time::Duration::from_secs(7)));
}

#[test]
fn the_last_exit_of_a_restarted_pod_outlives_it_in_an_event() {
    let template = json!({"spec": {"restartPolicy": "OnFailure"}});
    let job =
        job(json!({"completions": 1, "parallelism": 1, "backoffLimit": 1, "template": template}));
    let mut pod = worker(&job, "a", "Running");
    pod.status.as_mut().unwrap().container_statuses = object(json!([{
        "name": "c", "image": "", "imageID": "", "ready": false, "restartCount": 1,
        "lastState": {"terminated": {"exitCode": 137, "reason": "OOMKilled"}},
    }]));

    let failing = plan(&job, vec![pod]);
    let mut events = failing.events.iter();
    let exit = events.find(|event| event.reason == "LastContainerExit");
    assert_eq!(exit.unwrap().message, "container c was OOM-killed");
}

#[test]
fn indexes_are_worked_on_once() {
    let job = job(json!({"completions": 4, "parallelism": 4, "completionMode": "Indexed"}));
    let pods = vec![
        indexed(worker(&job, "a", "Running"), 0),
        indexed(worker(&job, "b", "Succeeded"), 2),
    ];
    let two = plan(&job, pods.clone());
    assert_eq!(
        work_lines(&two),
        ["create pods ns/work-1-", "create pods ns/work-3-"]
    );
    assert_eq!(status(&job, &two)["completedIndexes"], "2");
    let mut double = indexed(worker(&job, "double", "Pending"), 0);
    double.metadata.uid = Some("uid-double".to_owned());
    let mut doubled = pods;
    doubled.push(double);
    let prune = plan(&job, doubled);
    assert_eq!(work_lines(&prune), ["delete pods ns/double"]);
}

#[test]
fn there_may_be_any_number_of_indexes() {
    let most = i32::MAX;
    let spec = json!({"completions": most, "parallelism": 2, "completionMode": "Indexed",
        "successPolicy": {"rules": [{"succeededIndexes": format!("0-{}", most - 1)}]}});
    let mut job = job(spec);
    job.status.as_mut().unwrap().completed_indexes = Some(format!("0-{}", most - 3));
    let plan = plan(&job, Vec::new());
    let last = [most - 2, most - 1].map(|index| format!("create pods ns/work-{index}-"));
    assert_eq!(work_lines(&plan), last);
}

#[test]
fn an_index_fails_alone() {
    let spec = json!({"completions": 2, "parallelism": 2, "completionMode": "Indexed",
        "backoffLimitPerIndex": 0, "backoffLimit": 100});
    let job = job(spec);
    let pods = vec![
        indexed(worker(&job, "a", "Failed"), 0),
        indexed(worker(&job, "b", "Running"), 1),
    ];
    let plan = plan(&job, pods);
    assert!(
        !pod_lines(&plan)
            .iter()
            .any(|line| line.starts_with("create")),
        "{plan}"
    );
    let after = status(&job, &plan);
    assert_eq!(after["failedIndexes"], "0");
    assert!(after["conditions"].is_null());
}

#[test]
fn a_suspended_job_has_no_pods() {
    let suspended = job(json!({"completions": 1, "suspend": true}));
    let stop = plan(&suspended, vec![worker(&suspended, "a", "Running")]);
    assert_eq!(work_lines(&stop), ["delete pods ns/a"]);
    let after = status(&suspended, &stop);
    assert!(after["startTime"].is_null(), "{after}");
    assert_eq!(after["conditions"][0]["type"], "Suspended");
    assert_eq!(stop.events[0].reason, "Suspended");
    let resumed = with_status(&job(json!({"completions": 1})), &after);
    let start = plan(&resumed, Vec::new());
    assert_eq!(pod_lines(&start), ["create pods ns/work-"]);
    let after = status(&resumed, &start);
    assert_eq!(after["conditions"][0]["status"], "False");
    assert_eq!(after["startTime"], "1970-01-01T00:16:40Z");
}

#[test]
fn suspending_a_work_queue_after_a_success_completes_it() {
    let mut queue = job(json!({"parallelism": 2, "suspend": true}));
    queue.status.as_mut().unwrap().succeeded = Some(1);
    let stop = plan(&queue, vec![worker(&queue, "a", "Running")]);
    assert_eq!(work_lines(&stop), ["delete pods ns/a"]);
    let after = status(&queue, &stop);
    assert_eq!(after["conditions"][0]["type"], "SuccessCriteriaMet");
    assert!(after["conditions"][1].is_null(), "{after}");
    assert_eq!(after["startTime"], "1970-01-01T00:00:00Z");
}

#[test]
fn the_deadline_ends_a_job() {
    let slow = job(json!({"completions": 1, "activeDeadlineSeconds": 2000}));
    let early = plan(&slow, vec![worker(&slow, "a", "Running")]);
    assert_eq!(early.requeue_after.map(|after| after.as_secs()), Some(1000));
    let late = job(json!({"completions": 1, "activeDeadlineSeconds": 500}));
    let end = plan(&late, vec![worker(&late, "a", "Running")]);
    assert_eq!(pod_lines(&end)[0], "delete pods ns/a");
    assert_eq!(
        status(&late, &end)["conditions"][0]["reason"],
        "DeadlineExceeded"
    );
}

#[test]
fn an_ended_job_adopts_nothing_and_holds_nothing() {
    let mut ended = job(json!({"completions": 1}));
    ended.status = object(json!({"conditions": [{"type": "Complete", "status": "True"}]}));
    let late = worker(&ended, "late", "Running");
    let mut orphan = worker(&ended, "orphan", "Running");
    orphan.metadata.owner_references = None;
    let lines = plan(&ended, vec![late, orphan]).lines();
    assert_eq!(lines.len(), 1, "{lines:?}");
    assert!(
        lines[0].contains("ns/late") && lines[0].contains("deleteFromPrimitiveList"),
        "{lines:?}"
    );
}

#[test]
fn orphans_are_adopted_and_strangers_released_with_the_finalizer() {
    let job = job(json!({"completions": 2, "parallelism": 2}));
    let mut orphan = worker(&job, "orphan", "Succeeded");
    orphan.metadata.owner_references = None;
    orphan.metadata.finalizers = None;
    let mut stranger = worker(&job, "stranger", "Running");
    stranger.metadata.labels = None;
    let plan = plan(&job, vec![orphan, stranger]);
    let lines = pod_lines(&plan);
    let adopted = format!("\"finalizers\":[\"{FINALIZER}\"]");
    assert!(
        lines[0].contains("ns/orphan") && lines[0].contains(&adopted),
        "{lines:?}"
    );
    let released = format!("\"$deleteFromPrimitiveList/finalizers\":[\"{FINALIZER}\"]");
    assert!(
        lines[1].contains("ns/stranger") && lines[1].contains(&released),
        "{lines:?}"
    );
    let counted = &status(&job, &plan)["uncountedTerminatedPods"]["succeeded"];
    assert_eq!(*counted, json!(["uid-orphan"]));
}

#[test]
fn pods_removed_by_suspending_have_not_failed() {
    let running = job(json!({"completions": 1, "backoffLimit": 0}));
    let mut suspended = running.clone();
    suspended.spec.as_mut().unwrap().suspend = Some(true);
    let mut pod = worker(&running, "a", "Running");
    let stop = plan(&suspended, vec![pod.clone()]);
    let lines = pod_lines(&stop);
    assert!(lines[0].starts_with("write pods ns/a"), "{lines:?}");
    assert!(
        lines[0].contains("$deleteFromPrimitiveList/finalizers"),
        "{lines:?}"
    );
    assert_eq!(lines[1], "delete pods ns/a");
    // It is still on its way out when the Job goes on.
    pod.metadata.finalizers = None;
    pod.metadata.deletion_timestamp = Some(k8s_openapi::apimachinery::pkg::apis::meta::v1::Time(
        at(999),
    ));
    let resumed = plan(&running, vec![pod]);
    assert_eq!(pod_lines(&resumed), ["create pods ns/work-"]);
    assert!(status(&running, &resumed)["failed"].is_null());
}

#[test]
fn ignored_failures_delay_the_next_pod_too() {
    let policy = json!({"rules": [{"action": "Ignore",
        "onExitCodes": {"operator": "In", "values": [3]}}]});
    let job = job(json!({"completions": 1, "backoffLimit": 0, "podFailurePolicy": policy}));
    let mut failed = worker(&job, "a", "Failed");
    failed.status.as_mut().unwrap().container_statuses = object(json!([{
        "name": "c", "image": "", "imageID": "", "ready": false, "restartCount": 0,
        "state": {"terminated": {"exitCode": 3, "finishedAt": "1970-01-01T00:16:35Z"}},
    }]));
    let plan = plan(&job, vec![failed]);
    assert!(work_lines(&plan).is_empty(), "{plan}");
    assert_eq!(plan.requeue_after.map(|after| after.as_secs()), Some(5));
}

#[test]
fn a_job_ended_while_suspended_has_a_start_unless_there_was_nothing_to_do() {
    for (completions, begins) in [(0, false), (1, true)] {
        let mut job = job(json!({"completions": completions, "suspend": true}));
        job.status = Some(object(json!({"succeeded": completions})));
        let end = status(&job, &plan(&job, Vec::new()));
        assert_eq!(end["conditions"][1]["type"], "Complete", "{end}");
        assert_eq!(!end["startTime"].is_null(), begins, "{end}");
    }
}

#[test]
fn a_failed_pod_that_is_counted_and_then_deleted_still_delays_its_successor() {
    let job = job(json!({"completions": 1}));
    let mut failed = worker(&job, "a", "Failed");
    failed.metadata.creation_timestamp = object(json!(at(997).to_string()));
    let mut counted = failed.clone();
    counted.metadata.finalizers = None;
    let mut losses = Vec::new();
    for pods in [vec![failed], vec![counted], Vec::new()] {
        let seen: Vec<_> = pods.iter().cloned().map(Arc::new).collect();
        tally::record_deleted_pods(&mut losses, &seen);
        let plan = plan_after(losses.clone(), &job, pods);
        assert!(work_lines(&plan).is_empty(), "{plan}");
        assert_eq!(plan.requeue_after.map(|after| after.as_secs()), Some(7));
    }
}

#[test]
fn the_successor_of_an_evicted_pod_waits_also_when_that_is_gone() {
    let job = job(json!({"completions": 1}));
    let mut evicted = worker(&job, "a", "Running");
    evicted.metadata.deletion_timestamp = object(json!(at(997).to_string()));
    let mut losses = Vec::new();
    for pods in [vec![evicted.clone()], vec![evicted], Vec::new()] {
        let seen: Vec<_> = pods.iter().cloned().map(Arc::new).collect();
        tally::record_deleted_pods(&mut losses, &seen);
        let plan = plan_after(losses.clone(), &job, pods);
        assert!(work_lines(&plan).is_empty(), "{plan}");
        assert_eq!(plan.requeue_after.map(|after| after.as_secs()), Some(7));
    }
}

#[test]
fn a_job_of_another_manager_is_left_alone() {
    let managed_by = |manager| {
        plan(
            &job(json!({"parallelism": 1, "managedBy": manager})),
            Vec::new(),
        )
    };
    assert!(managed_by("example.test/queue").is_nothing());
    let own = managed_by("kubernetes.io/job-controller");
    assert_eq!(work_lines(&own), ["create pods ns/work-"]);
}

#[test]
fn a_pod_that_is_ending_is_replaced_as_the_policy_says() {
    for (policy, replacements) in [("TerminatingOrFailed", 1), ("Failed", 0)] {
        let job = job(json!({"parallelism": 1, "podReplacementPolicy": policy}));
        let mut ending = worker(&job, "a", "Running");
        ending.metadata.deletion_timestamp = Some(object(json!("1970-01-01T00:00:10Z")));
        let plan = plan(&job, vec![ending]);
        assert_eq!(work_lines(&plan).len(), replacements, "{policy}: {plan}");
        assert_eq!(status(&job, &plan)["terminating"], 1);
    }
}

#[test]
fn pods_that_a_success_policy_stops_do_not_count_as_failed() {
    let job = job(
        json!({"completions": 2, "parallelism": 2, "completionMode": "Indexed",
        "successPolicy": {"rules": [{"succeededIndexes": "0"}]}}),
    );
    let leader = indexed(worker(&job, "leader", "Succeeded"), 0);
    let follower = indexed(worker(&job, "follower", "Running"), 1);
    let plan = plan(&job, vec![leader, follower]);
    let lines = pod_lines(&plan);
    let [_, release, delete] = &lines[..] else {
        panic!("{plan}");
    };
    assert!(release.starts_with("write pods ns/follower") && release.contains(FINALIZER));
    assert_eq!(delete, "delete pods ns/follower");
    assert!(status(&job, &plan)["uncountedTerminatedPods"]["failed"].is_null());
}
