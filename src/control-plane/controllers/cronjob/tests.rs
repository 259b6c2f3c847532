#![allow(clippy::unwrap_used)]

use serde_json::{Value, json};

use super::*;
use crate::fixtures::object;

fn cron(spec: Value, status: Value) -> CronJob {
    let mut whole = json!({
        "schedule": "0 * * * *",
        "successfulJobsHistoryLimit": 1,
        "failedJobsHistoryLimit": 1,
        "jobTemplate": {"spec": {"template": {}}},
    });
    sampan_client::json::merge(&mut whole, &spec);
    object(json!({
        "metadata": {"namespace": "ns", "name": "tick", "uid": "uid-tick",
            "creationTimestamp": "2026-01-01T00:30:00Z"},
        "spec": whole,
        "status": status,
    }))
}

fn job(name: &str, end: Option<&str>) -> Arc<Job> {
    let conditions = end.map(|end| json!([{"type": end, "status": "True"}]));
    Arc::new(object(json!({
        "metadata": {"namespace": "ns", "name": name, "uid": format!("uid-{name}"),
            "annotations": {SCHEDULED_AT: "2026-01-01T00:00:00Z"}},
        "status": {"conditions": conditions, "startTime": "2026-01-01T00:00:00Z"},
    })))
}

fn plan(cron: CronJob, jobs: Vec<Arc<Job>>, now: &str) -> Plan {
    let observed = Observed {
        cron: Arc::new(cron),
        jobs,
        taken: vec!["tick-29453880".to_owned()],
        cluster_zone: None,
        edited: None,
    };
    CronJobController::reconcile(&observed, now.parse().unwrap())
}

#[test]
fn a_due_job_is_started_under_the_name_of_its_time() {
    let before = plan(
        cron(json!({}), json!({})),
        Vec::new(),
        "2026-01-01T00:59:00Z",
    );
    assert!(before.actions.is_empty());
    assert_eq!(before.requeue_after.map(|after| after.as_secs()), Some(60));
    let due = plan(
        cron(json!({}), json!({})),
        Vec::new(),
        "2026-01-01T01:00:01Z",
    );
    let Action::Create { object, .. } = &due.actions[0].action else {
        panic!("{due}");
    };
    assert_eq!(object["metadata"]["name"], "tick-29453820");
    let at = &object["metadata"]["annotations"][SCHEDULED_AT];
    assert_eq!(at, "2026-01-01T01:00:00Z");
    assert!(due.lines()[1].contains("\"lastScheduleTime\":\"2026-01-01T01:00:00Z\""));
    let again = cron(
        json!({}),
        json!({"lastScheduleTime": "2026-01-01T01:00:00Z"}),
    );
    assert!(
        plan(again, Vec::new(), "2026-01-01T01:00:02Z")
            .actions
            .is_empty()
    );
}

#[test]
fn a_run_under_a_clock_that_was_far_ahead_does_not_stop_the_schedule() {
    for (last, now, starts) in [
        ("2027-02-01T01:00:00Z", "2026-01-01T01:00:01Z", true),
        ("2026-01-01T03:00:00Z", "2026-01-01T01:00:01Z", false),
        ("2026-01-01T03:00:00Z", "2015-01-01T01:00:01Z", false),
    ] {
        let plan = plan(
            cron(json!({}), json!({"lastScheduleTime": last})),
            Vec::new(),
            now,
        );
        assert_eq!(!plan.actions.is_empty(), starts, "{last} at {now}");
    }
}

#[test]
fn after_a_step_back_only_the_coming_times_run() {
    let ahead = "2036-01-01T00:00:00Z";
    let has_run = cron(json!({}), json!({"lastScheduleTime": ahead}));
    let mut is_new = cron(json!({}), json!({}));
    is_new.metadata.creation_timestamp = Some(Time(ahead.parse().unwrap()));
    for cron in [has_run, is_new] {
        for (now, starts) in [
            ("2027-01-01T01:30:00Z", false),
            ("2027-01-01T02:00:01Z", true),
            ("1970-01-01T02:00:01Z", false),
        ] {
            let plan = plan(cron.clone(), Vec::new(), now);
            assert_eq!(!plan.actions.is_empty(), starts, "{now}");
            assert!(plan.events.is_empty(), "{now}");
        }
    }
}

/// Steps run in order, and none after one that fails; the plan's status is written in any case.
#[test]
fn a_run_counts_only_when_its_job_is_there() {
    let due = plan(
        cron(json!({}), json!({})),
        Vec::new(),
        "2026-01-01T01:00:01Z",
    );
    assert!(due.lines()[0].starts_with("create jobs"));
    assert_eq!(due.status, None);
    // It was made, but then nothing more could be written.
    let made = vec![job("tick-29453820", None)];
    let next = plan(cron(json!({}), json!({})), made, "2026-01-01T01:00:02Z");
    assert!(next.actions.is_empty());
    assert!(next.lines()[0].contains("\"lastScheduleTime\":\"2026-01-01T01:00:00Z\""));
    // Another writer created a Job with that name and is responsible for the status.
    let last = json!({"lastScheduleTime": "2026-01-01T01:00:00Z"});
    let taken = plan(cron(json!({}), last), Vec::new(), "2026-01-01T02:00:01Z");
    assert!(taken.is_nothing(), "{taken}");
}

#[test]
fn any_deadline_can_be_told() {
    let patient = cron(json!({"startingDeadlineSeconds": i64::MAX}), json!({}));
    let plan = plan(patient, Vec::new(), "2026-01-01T01:10:00Z");
    assert!(plan.lines()[0].starts_with("create jobs"));
}

#[test]
fn what_still_runs_forbids_or_is_replaced() {
    let running = || vec![job("old", None)];
    let status = json!({"active": [{"name": "old", "uid": "uid-old"}]});
    let forbid = cron(json!({"concurrencyPolicy": "Forbid"}), status.clone());
    let kept = plan(forbid, running(), "2026-01-01T01:00:01Z");
    assert!(kept.actions.is_empty());
    assert_eq!(kept.events[0].reason, "JobAlreadyActive");
    let replace = cron(json!({"concurrencyPolicy": "Replace"}), status);
    let lines = plan(replace, running(), "2026-01-01T01:00:01Z").lines();
    assert_eq!(
        lines[..2],
        ["delete jobs ns/old", "create jobs ns/tick-29453820"]
    );
}

#[test]
fn ended_jobs_leave_the_list_and_then_the_cluster() {
    let status = json!({"active": [{"name": "a", "uid": "uid-a"}]});
    let jobs = vec![job("a", Some("Complete")), job("b", Some("Complete"))];
    let suspended = cron(json!({"suspend": true}), status);
    let plan = plan(suspended, jobs, "2026-01-01T01:00:01Z");
    assert_eq!(
        plan.events[0].message,
        "Saw completed job: a, condition: Complete"
    );
    assert_eq!(plan.lines()[0], "delete jobs ns/a");
    assert!(plan.lines()[1].contains("\"active\":null"));
}

#[test]
fn a_new_schedule_has_missed_nothing() {
    let clock = Clock::manual("2026-01-01T03:30:00Z".parse::<Timestamp>().unwrap().into());
    let edits = ScheduleEdits::default();
    let daily = |schedule: &str| {
        let last = json!({"lastScheduleTime": "2026-01-01T00:45:00Z"});
        Arc::new(cron(json!({"schedule": schedule}), last))
    };
    let (old, new) = (Some(daily("45 0 * * *")), daily("0 3 * * *"));
    let change = Change::Applied {
        old,
        new: Arc::clone(&new),
    };
    edits.note(&change, &clock);
    let mut observed = Observed {
        cron: new,
        jobs: Vec::new(),
        taken: Vec::new(),
        cluster_zone: None,
        edited: edits.last("uid-tick"),
    };
    let at = |observed: &Observed, now: &str| {
        CronJobController::reconcile(observed, now.parse().unwrap())
    };
    assert!(at(&observed, "2026-01-01T03:31:00Z").is_nothing());
    assert!(!at(&observed, "2026-01-02T03:00:00Z").is_nothing());
    observed.edited = None;
    assert!(!at(&observed, "2026-01-01T03:31:00Z").is_nothing());
}

#[test]
fn a_start_that_comes_too_late_is_missed() {
    let late = cron(json!({"startingDeadlineSeconds": 30}), json!({}));
    let plan = plan(late, Vec::new(), "2026-01-01T01:10:00Z");
    assert!(plan.actions.is_empty());
}

#[test]
fn a_job_started_by_hand_neither_blocks_nor_is_replaced() {
    let mut manual = (*job("by-hand", None)).clone();
    manual.metadata.annotations =
        Some([("cronjob.kubernetes.io/instantiate".into(), "manual".into())].into());
    for policy in ["Forbid", "Replace"] {
        let cron = cron(json!({"concurrencyPolicy": policy}), json!({}));
        let plan = plan(cron, vec![Arc::new(manual.clone())], "2026-01-01T01:00:01Z");
        assert_eq!(plan.lines()[0], "create jobs ns/tick-29453820");
        assert_eq!(plan.events[0].reason, "UnexpectedJob");
    }
}

#[test]
fn a_schedule_that_never_comes_is_told() {
    let never = cron(json!({"schedule": "0 0 30 2 *"}), json!({}));
    let plan = plan(never, Vec::new(), "2026-01-01T01:00:01Z");
    assert_eq!(plan.events[0].reason, "InvalidSchedule");
    assert_eq!(plan.requeue_after, None);
}

#[test]
fn intervals_go_on_from_the_last_start() {
    // (startingDeadlineSeconds, last start, now, the start that is due)
    let rows = [
        (
            json!(null),
            "2026-01-01T01:05:00Z",
            "2026-01-01T02:05:10Z",
            Some("2026-01-01T02:05:00Z"),
        ),
        (
            json!(60),
            "2026-01-01T01:05:00Z",
            "2026-01-01T02:05:10Z",
            Some("2026-01-01T02:05:00Z"),
        ),
        (
            json!(60),
            "2026-01-01T01:05:00Z",
            "2026-01-01T02:20:00Z",
            None,
        ),
        (
            json!(null),
            "2026-01-01T01:05:00Z",
            "2026-02-01T02:20:00Z",
            Some("2026-02-01T02:05:00Z"),
        ),
    ];
    for (deadline, last, now, due) in rows {
        let spec = json!({"schedule": "@every 1h", "startingDeadlineSeconds": deadline});
        let plan = plan(
            cron(spec, json!({"lastScheduleTime": last})),
            Vec::new(),
            now,
        );
        let started = plan.actions.first().map(|step| match &step.action {
            Action::Create { object, .. } => {
                object["metadata"]["annotations"][SCHEDULED_AT].clone()
            }
            other => panic!("{other}"),
        });
        assert_eq!(started, due.map(|due| json!(due)), "{now}");
    }
}

#[test]
fn it_wakes_when_the_next_run_is_due() {
    // The first is a Thursday.
    for (schedule, now, hours) in [
        ("@every 24h", "2026-01-01T20:30:00Z", 4),
        ("@every 24h", "2026-01-02T01:30:00Z", 23),
        ("0 0 * * 1/2", "2026-01-03T00:00:00Z", 48),
    ] {
        let plan = plan(
            cron(json!({"schedule": schedule}), json!({})),
            Vec::new(),
            now,
        );
        assert_eq!(plan.requeue_after.unwrap().as_secs(), hours * 3600);
    }
}

#[test]
fn a_schedule_is_meant_in_its_time_zone() {
    let at_ten = |now| {
        let spec = json!({"schedule": "0 10 * * *", "timeZone": "Asia/Tokyo"});
        plan(cron(spec, json!({})), Vec::new(), now)
    };
    assert!(at_ten("2026-01-01T00:59:00Z").actions.is_empty());
    let due = at_ten("2026-01-01T01:00:01Z");
    assert_eq!(due.lines()[0], "create jobs ns/tick-29453820");
}
