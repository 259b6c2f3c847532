//! Faults that no object shows at this instant: a failed run whose Job is gone, and those that recur slowly.

use super::harm::owned_by;
use super::*;
use crate::apps::AppState;
use crate::problems::Severity;

const HOUR: i64 = 3600;
/// How long ago the last run of an hourly schedule was due.
const DUE: i64 = NOW % HOUR;

fn hourly(generation: i64, last_success: Option<i64>, is_running: bool) -> World {
    let active = Vec::from_iter(is_running.then(|| json!({"name": "dump-2"})));
    let cron = json!({
        "metadata": {"generation": generation, "creationTimestamp": ago(DUE + 60)},
        "spec": {"schedule": "0 * * * *", "timeZone": "UTC"},
        "status": {"lastScheduleTime": ago(DUE), "lastSuccessfulTime": last_success.map(ago), "active": active},
    });
    World::healthy().with(Kind::CronJob, "dump", cron)
}

#[tokio::test(start_paused = true)]
async fn a_failed_run_stays_failed_until_one_succeeds() {
    let last_hour = Some(DUE + HOUR - 60);
    let before = Some(DUE + 2 * HOUR - 60);
    let started = hourly(2, before, true).event("CronJob-dump", DUE + HOUR, "SuccessfulCreate", "");
    let failure =
        json!({"type": "Failed", "status": "True", "lastTransitionTime": ago(DUE + HOUR)});
    let retained = hourly(1, Some(DUE - 60), false)
        .with(Kind::Job, "dump-1", owned_by("CronJob", "dump"))
        .with(
            Kind::Job,
            "dump-1",
            json!({"status": {"conditions": [failure]}}),
        );

    for (world, state) in [
        (hourly(1, None, false), AppState::Down),
        (hourly(1, last_hour, false), AppState::Down),
        (hourly(1, before, true), AppState::Down),
        (started, AppState::Down),
        // The gap may have been a suspension.
        (hourly(2, before, true), AppState::Starting),
        (hourly(1, None, true), AppState::Starting),
        (hourly(1, last_hour, true), AppState::Up),
        (hourly(1, Some(DUE - 60), false), AppState::Up),
        (retained, AppState::Up),
    ] {
        let problem =
            (state == AppState::Down).then_some(("cronjob/shop/dump", Severity::Critical));
        let list = world.expect_list(&Vec::from_iter(problem)).await;
        assert_eq!(list.apps[0].state, state, "{list:?}");
        assert_eq!(world.why("cj/dump").await.fails(), problem.is_some());
    }

    let about = json!({"kind": "Job", "name": "dump-1"});
    let warning = json!({"involvedObject": about, "type": "Warning", "message": "Job was active too long", "lastTimestamp": ago(9)});
    let world = hourly(1, last_hour, false).with(Kind::Event, "deadline", warning);
    world
        .expect("cj/dump", Layer::Controller, "active too long")
        .await;
}

#[tokio::test(start_paused = true)]
async fn exits_that_recur_slowly_are_counted() {
    for (restarts, lifetime, lasted, uptime, code, is_listed) in [
        (5, 10 * HOUR, 2 * HOUR, HOUR, 137, true),
        (5, 10 * HOUR, 2 * HOUR, 5 * HOUR, 137, false),
        (2, 4 * HOUR, 2 * HOUR, HOUR, 137, false),
        (5, 10 * HOUR, 2 * HOUR, HOUR, 0, false),
        // All but one were at its start, or they were days apart.
        (5, 2 * HOUR + 60, 2 * HOUR, HOUR, 137, false),
        (3, 200 * HOUR, 2 * HOUR, HOUR, 137, false),
    ] {
        let last = json!({"reason": "OOMKilled", "exitCode": code, "startedAt": ago(uptime + lasted), "finishedAt": ago(uptime)});
        let status = json!({"name": "main", "restartCount": restarts, "state": {"running": {"startedAt": ago(uptime)}}, "lastState": {"terminated": last}});
        let patch =
            json!({"status": {"startTime": ago(uptime + lifetime), "containerStatuses": [status]}});

        let problem = is_listed.then_some(("deployment/shop/db", Severity::Warning));
        let world = World::healthy().app("db", patch);
        let list = world.expect_list(&Vec::from_iter(problem)).await;
        assert_eq!(list.apps[0].restarts, restarts);
        for problem in list.problems {
            assert!(
                problem
                    .cause
                    .contains("5 times in 10 h; the last time it was OOM-killed"),
                "{problem:?}"
            );
            assert_eq!(list.apps[0].state, AppState::Degraded);
        }
    }
}

#[tokio::test(start_paused = true)]
async fn evictions_count_if_they_are_spread_over_a_day() {
    for (hours, is_listed) in [([1, 5, 9], true), ([1, 1, 1], false), ([1, 5, 30], false)] {
        let mut world = World::healthy().app("db", json!({}));
        for (index, hour) in hours.into_iter().enumerate() {
            let name = format!("db-1-{index}");
            let conditions = json!([{"type": "Ready", "status": "False", "lastTransitionTime": ago(hour * HOUR)}]);
            let evicted = json!({
                "metadata": {"labels": {"pod-template-hash": "1"}},
                "status": {"phase": "Failed", "reason": "Evicted", "conditions": conditions},
            });
            world = world.with(Kind::Pod, &name, evicted).with(
                Kind::Pod,
                &name,
                owned_by("ReplicaSet", "db-1"),
            );
        }
        let problem = is_listed.then_some(("deployment/shop/db", Severity::Warning));
        world.expect_list(&Vec::from_iter(problem)).await;
    }
}

#[tokio::test(start_paused = true)]
async fn evictions_count_although_their_pods_are_gone() {
    let full = "Usage of EmptyDir volume \"v\" exceeds the limit \"1Mi\". ";
    let killed = json!({"name": "main", "state": {"terminated": {"exitCode": 137}}});
    let killed = json!({"metadata": {"uid": "0"}, "status": {"conditions": [], "containerStatuses": [killed]}});
    for kind in [Kind::StatefulSet, Kind::DaemonSet] {
        for (count, message, pod, severity) in [
            (1, "low on memory", json!({}), None),
            (3, "low on memory", json!({}), Some(Severity::Warning)),
            (1, full, json!({}), Some(Severity::Warning)),
            (
                3,
                full,
                super::problems::pending(5),
                Some(Severity::Critical),
            ),
            (1, "low on memory", killed.clone(), Some(Severity::Critical)),
        ] {
            let status =
                json!({"desiredNumberScheduled": 1, "numberAvailable": 1, "availableReplicas": 1});
            let spec = json!({"replicas": 1, "updateStrategy": {"type": "OnDelete"}});
            let mut world = World::healthy()
                .with(kind, "db", json!({"spec": spec, "status": status}))
                .pod(owned_by(&kind.to_string(), "db"))
                .pod(pod);
            for index in 0..count + 3 {
                let name = if index < count { "db-0" } else { "db-debug" };
                let about = json!({"name": name, "uid": index.to_string()});
                let event = json!({"involvedObject": about, "reason": "Evicted", "message": message, "lastTimestamp": ago(9 + 90 * index)});
                world = world.with(Kind::Event, &index.to_string(), event);
            }
            let key = format!("{}/shop/db", kind.lowercase());
            let expected = Vec::from_iter(severity.map(|severity| (key.as_str(), severity)));
            for problem in world.expect_list(&expected).await.problems {
                assert!(problem.cause.contains(&message[..13]), "{problem:?}");
            }
        }
    }
}

#[tokio::test(start_paused = true)]
async fn a_worker_may_end_with_success_unless_clients_miss_it() {
    for (app, lasted) in [("db", 60), ("db", 0), ("web", 60), ("host", 60)] {
        let exit = json!({"exitCode": 0, "startedAt": ago(9 + lasted), "finishedAt": ago(9)});
        let status = json!({"conditions": [], "containerStatuses": [{"name": "main", "state": {"terminated": exit}}]});
        let patch = json!({"metadata": {"labels": {"app": app}}, "spec": {"hostNetwork": app == "host"}, "status": status});
        let is_listed = (app, lasted) != ("db", 60);
        let problem = is_listed.then_some(("deployment/shop/db", Severity::Critical));
        let world = World::healthy().app("db", patch);
        world.expect_list(&Vec::from_iter(problem)).await;
    }
}

#[tokio::test(start_paused = true)]
async fn a_compose_service_that_keeps_running_as_a_job_is_up() {
    for (project, age, failed, state) in [
        ("shop", 300, 0, AppState::Up),
        ("shop", 10, 0, AppState::Starting),
        ("shop", 300, 1, AppState::Starting),
        ("", 300, 0, AppState::Starting),
    ] {
        let job = json!({
            "metadata": {"labels": {sampan_types::keys::COMPOSE_PROJECT: project}},
            "spec": {"parallelism": 1},
            "status": {"startTime": ago(age), "active": 1, "failed": failed},
        });
        let world = World::healthy()
            .with(Kind::Job, "worker", job)
            .pod(owned_by("Job", "worker"));
        let overview = world.overview(false).await;
        assert_eq!(overview.list.apps[0].state, state, "{overview}");
        let verdict = overview.of_app("worker").unwrap().healthy.finding.cause;
        assert_eq!(verdict == "worker is running.", state == AppState::Up);
    }
}
