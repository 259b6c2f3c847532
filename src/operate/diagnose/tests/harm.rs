//! Severity follows harm: what is a remark, a warning and critical, and the states of apps.

use super::problems::{crashed, pending};
use super::*;
use crate::apps::{AppState, Recovery};
use crate::problems::Severity;

pub(super) fn owned_by(kind: &str, name: &str) -> Value {
    let owner =
        json!({"kind": kind, "name": name, "uid": format!("{kind}-{name}"), "controller": true});
    json!({"metadata": {"ownerReferences": [owner]}})
}

fn failed(code: i64) -> Value {
    let status = json!({"name": "main", "state": {"terminated": {"exitCode": code}}});
    json!({
        "spec": {"nodeName": "pi", "restartPolicy": "Never", "containers": [{"name": "main"}]},
        "status": {"phase": "Failed", "containerStatuses": [status]},
    })
}

fn job(failures: i64, pod: Value) -> World {
    let job =
        json!({"spec": {"parallelism": 1, "backoffLimit": 100}, "status": {"failed": failures}});
    World::healthy()
        .with(Kind::Job, "import", job)
        .with(Kind::Pod, "import-a", failed(1))
        .with(Kind::Pod, "import-a", owned_by("Job", "import"))
        .with(Kind::Pod, "import-a", pod)
}

fn scaled_to_zero() -> World {
    let labels = json!({"app": "game"});
    let spec = json!({"replicas": 0, "template": {"metadata": {"labels": labels}}});
    World::healthy()
        .with(Kind::Deployment, "game", json!({"spec": spec}))
        .service(json!({"spec": {"selector": labels}}))
}

/// With a Service `db` whose selector matches nothing.
fn empty_service() -> World {
    let spec =
        json!({"clusterIP": "10.43.0.7", "selector": {"app": "none"}, "ports": [{"port": 80}]});
    World::healthy().with(Kind::Service, "db", json!({"spec": spec}))
}

#[tokio::test(start_paused = true)]
async fn what_is_intended_or_unused_is_a_remark() {
    let world = World::healthy;
    let session = json!({"spec": {"containers": [{"name": "main", "stdin": true}]}});
    let suspended = json!({"spec": {"suspend": true, "schedule": "@daily"}});
    let paused = json!({"spec": {"paused": true}, "status": {"updatedReplicas": 0}});
    for (world, object, words) in [
        (
            world().with(Kind::CronJob, "a", suspended.clone()),
            "cj/a",
            "suspended",
        ),
        (
            world().with(Kind::Job, "a", suspended),
            "job/a",
            "suspended",
        ),
        (
            world().pi(json!({"spec": {"unschedulable": true}})),
            "node/pi",
            "cordoned",
        ),
        (
            world()
                .app("a", json!({}))
                .with(Kind::Deployment, "a", paused),
            "deploy/a",
            "paused",
        ),
        (
            world().with(Kind::DaemonSet, "a", json!({})),
            "ds/a",
            "No node is eligible",
        ),
        (
            world().with(Kind::Pod, "a", failed(130)),
            "pod/a",
            "code 130",
        ),
        (
            world()
                .with(Kind::Pod, "a", failed(1))
                .with(Kind::Pod, "a", session),
            "pod/a",
            "code 1",
        ),
        (job(2, json!({})), "job/import", "within its retries"),
        (scaled_to_zero(), "ing/web", "scaled to 0"),
        (empty_service(), "svc/db", "matches no Pod"),
    ] {
        let diagnosis = world.why(object).await;
        assert!(diagnosis.finding.cause.contains(words), "{diagnosis}");
        assert!(
            !diagnosis.fails() && json!(diagnosis.finding)["remark"] == true,
            "{diagnosis}"
        );

        for is_passive in [true, false] {
            let overview = world.overview(is_passive).await;
            let list = &overview.list;
            assert!(overview.is_healthy(), "{overview}");
            assert!(
                list.problems.is_empty() && list.in_progress.is_empty(),
                "{overview}"
            );
        }
    }
}

#[tokio::test(start_paused = true)]
async fn the_same_states_are_critical_once_something_depends_on_them() {
    let client = |host: &str| {
        let container = json!({"name": "main", "env": [{"name": "DATABASE", "value": format!("pg://me@{host}:80/x")}]});
        empty_service().running(container)
    };
    let route = json!({"spec": {"defaultBackend": {"service": {"name": "db"}}}});
    let unpulled = json!({"name": "main", "state": {"waiting": {"reason": "ImagePullBackOff"}}});
    let unpulled = json!({"status": {"phase": "Pending", "containerStatuses": [unpulled]}});
    for (world, key) in [
        (client("db"), "service/shop/db"),
        (client("db.shop.svc.cluster.local"), "service/shop/db"),
        (
            empty_service().with(Kind::Ingress, "web", route),
            "service/shop/db",
        ),
        (
            empty_service().with(Kind::Service, "db", json!({"spec": {"type": "NodePort"}})),
            "service/shop/db",
        ),
        (empty_service().app("db", json!({})), "service/shop/db"),
        (
            World::healthy().with(Kind::Pod, "once", failed(1)),
            "pod/shop/once",
        ),
        (job(7, json!({})), "job/shop/import"),
        (job(0, unpulled), "job/shop/import"),
    ] {
        world.expect_list(&[(key, Severity::Critical)]).await;
    }
    client("db.other").expect_list(&[]).await;

    let claim = json!({"spec": {"storageClassName": "gone"}, "status": {"phase": "Pending"}});
    let idle = World::healthy().with(Kind::PersistentVolumeClaim, "data", claim);
    idle.expect_list(&[]).await;
    let volumes = json!({"spec": {"volumes": [{"name": "v", "persistentVolumeClaim": {"claimName": "data"}}]}});
    let used = idle
        .app("db", pending(20))
        .with(Kind::Pod, "db-1-a", volumes);
    used.expect_list(&[("persistentvolumeclaim/shop/data", Severity::Critical)])
        .await;
}

#[tokio::test(start_paused = true)]
async fn dns_is_missed_only_by_pods() {
    let service =
        json!({"metadata": {"namespace": "kube-system"}, "spec": {"clusterIP": "10.43.0.10"}});
    let world = World::default().with(Kind::Service, "kube-dns", service.clone());
    world.expect_list(&[]).await;
    let world = World::healthy()
        .with(Kind::Service, "kube-dns", service)
        .with(Kind::EndpointSlice, "dns", json!({"endpoints": []}));
    world
        .expect_list(&[("component/dns", Severity::Critical)])
        .await;
}

#[tokio::test(start_paused = true)]
async fn a_client_that_crashes_without_a_stopped_app_is_critical() {
    let log = log_query("blog-1-a");
    let world = scaled_to_zero().app("blog", crashed());
    let world = world.responding(log, Ok("dial web:80: connection refused".into()));
    let diagnosis = world.why("deploy/blog").await;
    assert!(
        diagnosis.fails() && diagnosis.finding.cause.contains("scaled to 0"),
        "{diagnosis}"
    );
}

#[tokio::test(start_paused = true)]
async fn an_app_has_its_true_state_and_recovers_only_with_evidence() {
    let app = |patch| World::healthy().app("db", patch);
    let mut replicated = app(crashed());
    let mut replica = app(json!({})).objects[&(Kind::Pod, "db-1-a".to_owned())].clone();
    merge(
        &mut replica,
        json!({"metadata": {"name": "db-1-b", "uid": "b"}}),
    );
    replicated = replicated.with(Kind::Pod, "db-1-b", replica);
    let stopped = World::healthy().with(Kind::Deployment, "db", json!({"spec": {"replicas": 0}}));

    let affects = ["deployment/db -n shop".to_owned()];
    for (world, severity, state, recovery) in [
        (app(json!({})), None, Some(AppState::Up), Recovery::Works),
        (
            app(pending(20)),
            None,
            Some(AppState::Starting),
            Recovery::Unproven,
        ),
        (
            app(crashed()),
            Some(Severity::Critical),
            Some(AppState::Down),
            Recovery::Unproven,
        ),
        (
            replicated,
            Some(Severity::Warning),
            Some(AppState::Degraded),
            Recovery::Works,
        ),
        (stopped, None, Some(AppState::Stopped), Recovery::Stopped),
        (World::healthy(), None, None, Recovery::Removed),
    ] {
        let keys = Vec::from_iter(severity.map(|severity| ("deployment/shop/db", severity)));
        let list = world.expect_list(&keys).await;
        let found = list.apps.iter().find(|app| app.name == "db");
        assert_eq!(found.map(|app| app.state), state, "{list:?}");
        assert_eq!(list.recovery(&affects), recovery, "{list:?}");
    }

    let rollout = app(pending(20)).overview(false).await;
    assert!(!rollout.is_healthy(), "{rollout}");
}
