//! The list of problems, as `sampan why` and a component of the server get it.

use std::sync::{Arc, Mutex};

use bytes::Bytes;
use futures_util::future::{BoxFuture, FutureExt as _};
use sampan_api::Status;
use sampan_client::{Client, Error, List, Request, Transport, WatchStream};
use sampan_types::keys;

use super::*;
use crate::Source;
use crate::problems::{CLUSTER_RULES, KUBE_SYSTEM_RULES, NODE_LEASE_RULES, ProblemList, Severity};
use crate::report::Overview;

const DAY: i64 = 86_400;

impl World {
    pub(super) async fn overview(&self, is_passive: bool) -> Overview {
        let facts = Facts {
            now: NOW,
            is_passive,
            ..Facts::default()
        };
        let fetch = |query: Query| async move {
            let is_object = matches!(
                query,
                Query::Get(..) | Query::List(..) | Query::Named(..) | Query::Events(..)
            );
            let is_served = matches!(
                query,
                Query::Readyz | Query::Members | Query::Port { .. } | Query::PolicyDrops(_)
            );
            if is_passive && !is_object && !is_served {
                return Err(Failure::not_requested());
            }
            let mut value = self.fetch(query).await?;
            if let Some(Value::Array(items)) = value.get_mut("items") {
                items.sort_by_key(|one| one.namespace().to_owned());
            }
            Ok(value)
        };
        let evaluate = |facts: &Facts, pending: &Pending| {
            let overview = rules::overview(facts, pending, "");
            // A copy of the facts has none of the results of earlier evaluations.
            let afresh = rules::overview(&facts.clone(), pending, "");
            if pending.borrow().is_empty() {
                assert_eq!(overview.to_json(), afresh.to_json());
            }
            (false, overview)
        };
        gather::gather(facts, DETAIL_TIMEOUT, fetch, evaluate).await
    }

    /// The list, which must have these keys and severities both inside and outside of a server.
    pub(super) async fn expect_list(&self, expected: &[(&str, Severity)]) -> ProblemList {
        let (inside, outside) = (self.overview(true).await, self.overview(false).await);
        for overview in [&inside, &outside] {
            let problems = overview.list.problems.iter();
            let found: Vec<_> = problems
                .map(|one| (one.key.as_str(), one.severity))
                .collect();
            assert_eq!(found, expected, "{overview}");
            assert!(
                expected.is_empty() || !overview.to_string().contains("healthy"),
                "{overview}"
            );
        }
        outside.list
    }

    /// A Deployment with one Pod, `NAME-1-a`, that is like `web` but for the patch.
    pub(super) fn app(self, name: &str, patch: Value) -> Self {
        let owner = |kind: &str, name: &str| json!([{"kind": kind, "name": name, "uid": format!("{kind}-{name}"), "controller": true}]);
        let (set, pod) = (format!("{name}-1"), format!("{name}-1-a"));
        let web = self.objects[&(Kind::Pod, "web".to_owned())].clone();
        let metadata = json!({
            "labels": {"app": name, "pod-template-hash": "1"},
            "ownerReferences": owner("ReplicaSet", &set), "creationTimestamp": ago(900),
        });
        self.with(
            Kind::Deployment,
            name,
            json!({
                "spec": {"replicas": 1, "selector": {"matchLabels": {"app": name}}},
                "status": {"updatedReplicas": 1, "availableReplicas": 1},
            }),
        )
        .with(
            Kind::ReplicaSet,
            &set,
            json!({"metadata": {"ownerReferences": owner("Deployment", name)}}),
        )
        .with(
            Kind::Pod,
            &pod,
            json!({"metadata": metadata, "spec": web["spec"], "status": web["status"]}),
        )
        .with(Kind::Pod, &pod, patch)
    }

    pub(super) fn node(self, name: &str, ready: &str) -> Self {
        let ready = json!({"type": "Ready", "status": ready, "lastTransitionTime": ago(100)});
        self.with(Kind::Node, name, json!({"status": {"conditions": [ready]}}))
    }

    fn reporting(self, message: &str) -> Self {
        let checks = json!({"type": "NodeCheckFailed", "status": "False", "message": message});
        let conditions = json!([{"type": "Ready", "status": "True"}, checks]);
        self.pi(json!({"status": {"conditions": conditions}}))
    }

    fn members(self, responsive: &[(&str, bool)]) -> Self {
        let member = |&(name, is_up): &(&str, bool)| json!({"name": name, "voter": true, "leader": name == "pi", "responsive": is_up});
        let members: Value = responsive.iter().map(member).collect();
        self.responding(Query::Members, Ok(json!({"members": members})))
    }

    fn system_map(self, name: &str, data: Value) -> Self {
        let metadata = json!({"namespace": "kube-system", "creationTimestamp": ago(10 * DAY)});
        self.with(
            Kind::ConfigMap,
            name,
            json!({"metadata": metadata, "data": data}),
        )
    }
}

pub(super) fn pending(age: i64) -> Value {
    let waiting = json!({"name": "main", "state": {"waiting": {"reason": "ContainerCreating"}}});
    json!({
        "metadata": {"creationTimestamp": ago(age)},
        "status": {"phase": "Pending", "conditions": [], "containerStatuses": [waiting]},
    })
}

pub(super) fn crashed() -> Value {
    json!({"status": {"conditions": [], "containerStatuses": [{"name": "main", "state": {"terminated": {"exitCode": 1}}}]}})
}

fn silence() -> Value {
    json!({"metadata": {"annotations": {keys::SILENCE: " True"}}})
}

#[tokio::test(start_paused = true)]
async fn a_dead_server_with_ten_apps_is_one_problem() {
    let mut world = World::healthy().node("far", "Unknown").members(&[
        ("far", false),
        ("pi", true),
        ("third", true),
    ]);
    for index in 0..9 {
        world = world.app(&format!("app{index}"), json!({"spec": {"nodeName": "far"}}));
    }
    let refused = json!({
        "type": "PodScheduled", "status": "False", "lastTransitionTime": ago(90),
        "message": "0/2 nodes are available: 1 Insufficient memory, 1 node(s) had untolerated taint(s).",
    });
    let replaced = json!({"spec": {"nodeName": ""}, "status": {"phase": "Pending", "conditions": [refused], "containerStatuses": []}});
    let world = world
        .app("moved", replaced)
        .with(Kind::Deployment, "moved", silence());

    let list = world
        .expect_list(&[("node/far/down", Severity::Critical)])
        .await;
    let problem = &list.problems[0];
    assert_eq!(problem.affects.len(), 10);
    assert!(
        problem
            .affects
            .iter()
            .all(|one| one.kind == Kind::Deployment)
    );
    assert!(
        problem.cause.contains("cannot lose another server"),
        "{problem:?}"
    );
    assert_eq!(problem.since.unwrap().as_second(), NOW - 100);
    assert!(list.is_complete && !problem.silenced);

    let trial = json!({"metadata": {"annotations": {"sampan.io/upgrade-trial-seconds": "120"}}});
    let list = world.with(Kind::Node, "far", trial).expect_list(&[]).await;
    assert_eq!(list.in_progress.len(), 1);
}

#[tokio::test(start_paused = true)]
async fn a_start_is_a_problem_only_if_it_lasts() {
    let list = World::healthy()
        .app("new", pending(20))
        .expect_list(&[])
        .await;
    assert_eq!(list.in_progress[0].key, "deployment/shop/new");
    let stuck = World::healthy().app("new", pending(700));
    stuck
        .expect_list(&[("deployment/shop/new", Severity::Critical)])
        .await;
}

#[tokio::test(start_paused = true)]
async fn the_next_step_has_the_kubeconfig_of_the_machine_that_shows_it() {
    let mut world = World::healthy().app("db", crashed());
    let logs = "kubectl logs pod/db-1-a -n shop -c main";
    assert_eq!(world.why("deploy/db").await.finding.next.to_string(), logs);

    let on_server = format!("sudo sampan {logs}");
    let problem = &world.overview(true).await.list.problems[0];
    assert!(problem.next.to_string() == on_server && problem.report.contains(&on_server));
    world.local = Some(LocalNode {
        is_server: true,
        ..LocalNode::default()
    });
    assert_eq!(
        world.why("deploy/db").await.finding.next.to_string(),
        on_server
    );
}

#[tokio::test(start_paused = true)]
async fn the_name_of_an_owner_forges_no_line() {
    let owner = json!({"kind": "DaemonSet", "name": "a\n  next: reboot", "controller": true});
    let world = World::healthy()
        .pod(crashed())
        .pod(json!({"metadata": {"ownerReferences": [owner]}}));
    let problems = world.overview(true).await.list.problems;
    assert!(!problems.is_empty());
    for problem in problems {
        assert!(!problem.cause.contains('\n'), "{}", problem.cause);
    }
}

/// The problem of a crashing Deployment that runs `db:2`, has these labels, and has an update with this message.
async fn after_update(labels: Value, message: &str) -> crate::problems::Problem {
    let about = json!({"kind": "Deployment", "name": "db"});
    let event =
        json!({"reason": "UpdateSnapshotTaken", "message": message, "involvedObject": about});
    let template = json!({"spec": {"containers": [{"name": "main", "image": "db:2@sha256:b"}]}});
    let deployment = json!({"metadata": {"labels": labels}, "spec": {"template": template}});
    let world = World::healthy().app("db", crashed());
    let world = world
        .with(Kind::Deployment, "db", deployment)
        .with(Kind::Event, "update", event);
    world.overview(true).await.list.problems.remove(0)
}

#[tokio::test(start_paused = true)]
async fn an_app_that_breaks_after_an_update_names_the_undo() {
    let project = |name: &str| json!({sampan_types::keys::COMPOSE_PROJECT: name});
    for (labels, next) in [
        (json!({}), "sudo sampan undo deployment/db -n shop"),
        (project("shop"), "sudo sampan compose -p shop undo"),
        // The label speaks for no project in another namespace.
        (project("notes"), "sudo sampan undo deployment/db -n shop"),
    ] {
        let problem = after_update(labels, "updated from db:1 to db:2").await;
        assert!(problem.cause.ends_with("updated from db:1 to db:2."));
        assert_eq!(problem.next.to_string(), next);
    }
}

#[tokio::test(start_paused = true)]
async fn an_update_is_blamed_only_on_the_workload_that_runs_its_image() {
    for (message, is_blamed) in [
        ("updated from web:1 (1a) to web:2 (2b)", false),
        ("updated from db:2 (1a) to db:20 (2b)", false),
        ("updated from db:1 (1a) to db:2 (2b), and to web:2", true),
    ] {
        let problem = after_update(json!({}), message).await;
        assert_eq!(
            problem.cause.contains("just updated"),
            is_blamed,
            "{message}"
        );
        assert_eq!(
            problem.next.to_string().contains("undo"),
            is_blamed,
            "{message}"
        );
    }
}

#[tokio::test(start_paused = true)]
async fn an_update_is_blamed_on_a_sibling_only_if_that_began_to_fail_with_it() {
    // Times are seconds ago, and the update was 100 s ago.
    for (project, created, first_failure, is_blamed) in [
        ("shop", 900, 90, true),
        ("shop", 900, 200, false),
        ("shop", 101, 90, false),
        ("other", 900, 90, false),
    ] {
        let of = |project: &str| json!({"metadata": {"labels": {keys::COMPOSE_PROJECT: project}}});
        let about = json!({"kind": "Deployment", "name": "db"});
        let update = json!({"reason": "UpdateSnapshotTaken", "message": "updated from db:1 to db:2", "involvedObject": about, "lastTimestamp": ago(100)});
        let about = json!({"kind": "Pod", "name": "front-1-a", "uid": "front"});
        let failure = json!({"type": "Warning", "reason": "BackOff", "involvedObject": about, "firstTimestamp": ago(first_failure)});
        let world = World::healthy()
            .app("db", json!({}))
            .app("front", crashed())
            .with(Kind::Deployment, "db", of("shop"))
            .with(Kind::Deployment, "front", of(project))
            .with(
                Kind::Pod,
                "front-1-a",
                json!({"metadata": {"uid": "front", "creationTimestamp": ago(created)}}),
            )
            .with(Kind::Event, "update", update)
            .with(Kind::Event, "failure", failure);
        let problem = world.overview(true).await.list.problems.remove(0);
        let row = format!("{project} {created} {first_failure}: {}", problem.cause);
        assert_eq!(
            problem.next.to_string().contains("undo"),
            is_blamed,
            "{row}"
        );
    }
}

#[tokio::test(start_paused = true)]
async fn what_is_serialized_has_no_log_line() {
    let log = log_query("db-1-a");
    let world = World::healthy().app("db", crashed());
    let world = world.responding(log, Ok("a\u{fffb} key is hunter2".into()));
    let list = world
        .expect_list(&[("deployment/shop/db", Severity::Critical)])
        .await;
    let problem = &list.problems[0];
    assert!(
        problem.detail.ends_with("\"a key is hunter2\"."),
        "{problem:?}"
    );
    assert!(
        !json!(problem).to_string().contains("hunter2"),
        "{problem:?}"
    );
}

#[tokio::test(start_paused = true)]
async fn a_server_with_logs_names_the_cause_and_the_app_but_no_line_and_no_pod() {
    for (line, words) in [
        (
            "exec /hunter2: exec format error",
            "another CPU architecture",
        ),
        (
            "hunter2: DB_PASSWORD=HUNTER_TWO is not set",
            "asks for the variable DB_PASSWORD.",
        ),
    ] {
        let lease = json!({"spec": {"renewTime": "2999-01-01T00:00:00Z"}});
        let world = World::healthy()
            .app("db", crashed())
            .with(Kind::Lease, "pi", lease);
        let server = Arc::new(Server(Mutex::new(world)));
        let health = Arc::new(|_| async { Ok("".into()) }.boxed());
        // The node responds later than an evaluation waits, and only once.
        let unread = Arc::new(Mutex::new(Some(line)));
        let logs = Arc::new(move |_| {
            let text = unread.lock().unwrap().take().map(Value::from);
            let fact = text.ok_or(Failure::Timeout(TIMEOUT));
            tokio::time::sleep(Duration::from_secs(15))
                .map(|()| fact)
                .boxed()
        });
        let source = Source::in_process(Client::new(server), health, "https://s").with_pods(logs);
        let mut list = source.problems().await;
        assert!(list.problems[0].is_symptom, "{list:?}");
        for _ in 0..3 {
            tokio::time::sleep(Duration::from_secs(60)).await;
            list = source.problems().await;
            assert!(!list.problems[0].is_symptom, "{list:?}");
        }

        let problem = &list.problems[0];
        assert!(
            problem
                .cause
                .starts_with("Container main of Deployment db exited"),
            "{problem:?}"
        );
        assert!(problem.cause.contains(words), "{problem:?}");
        assert!(
            !json!(problem).to_string().to_lowercase().contains("hunter"),
            "{problem:?}"
        );
        assert_eq!(problem.apps, ["db"]);
    }
}

#[tokio::test(start_paused = true)]
async fn a_remote_node_may_be_cut_off_for_an_hour() {
    let away = |link: &str, status: &str, age: i64| {
        let ready = json!({"type": "Ready", "status": status, "lastTransitionTime": ago(age)});
        let node = json!({"metadata": {"labels": {"sampan.io/link": link}}, "status": {"conditions": [ready]}});
        World::healthy()
            .with(Kind::Node, "far", node)
            .app("shed", json!({"spec": {"nodeName": "far"}}))
    };
    let down = [("node/far/down", Severity::Critical)];
    for link in ["wan", "metered"] {
        let world = away(link, "Unknown", 3000);
        let list = world.expect_list(&[]).await;
        assert_eq!(list.apps[0].state, crate::apps::AppState::Down);
        world
            .expect("node/far", Layer::Node, "stopped reporting")
            .await;

        let voters = [("far", false), ("pi", true), ("third", true)];
        world.members(&voters).expect_list(&down).await;
        away(link, "Unknown", 4000).expect_list(&down).await;
        away(link, "False", 100).expect_list(&down).await;
    }
    away("lan", "Unknown", 100).expect_list(&down).await;
}

#[tokio::test(start_paused = true)]
async fn a_node_without_a_pod_range_is_a_problem_with_a_remedy() {
    let message = sampan_reasons::kubelet::NETWORK_NOT_READY;
    let waiting = |age: i64| {
        let ready = json!({"type": "Ready", "status": "False", "message": message});
        let node =
            json!({"metadata": {"creationTimestamp": ago(age)}, "status": {"conditions": [ready]}});
        let ranged = json!({"spec": {"podCIDR": "10.42.0.0/24"}});
        World::healthy().pi(ranged).with(Kind::Node, "new", node)
    };
    waiting(10).expect_list(&[]).await;
    let list = waiting(90)
        .expect_list(&[("node/new/down", Severity::Critical)])
        .await;
    assert!(
        list.problems[0].cause.contains("kubectl delete node"),
        "{list:?}"
    );
}

#[tokio::test(start_paused = true)]
async fn copies_of_a_card_at_two_sites_are_two_machines() {
    let card = |site: &str| {
        json!({
            "metadata": {"annotations": {"sampan.io/site": site}},
            "status": {"addresses": [{"address": "192.168.1.2"}], "nodeInfo": {"machineID": "1"}},
        })
    };
    for (site, words) in [
        ("home", "now runs as node pi"),
        ("shed", "stopped reporting"),
    ] {
        let world = World::healthy().pi(card("home")).node("far", "Unknown");
        world
            .with(Kind::Node, "far", card(site))
            .expect("node/far", Layer::Node, words)
            .await;
    }
}

#[tokio::test(start_paused = true)]
async fn what_is_serialized_has_no_password_of_a_probe() {
    for probe in [
        json!({"exec": {"command": ["mysqladmin", "-phunter2"]}}),
        json!({"httpGet": {"path": "/ping?key=hunter2", "port": 80}}),
    ] {
        let running = json!({"running": {"startedAt": ago(900)}});
        let status = json!({"name": "main", "ready": false, "started": true, "state": running});
        let patch = json!({
            "spec": {"containers": [{"name": "main", "readinessProbe": probe}]},
            "status": {"conditions": [], "containerStatuses": [status]},
        });
        let expected = [("deployment/shop/db", Severity::Critical)];
        let world = World::healthy().app("db", patch);
        let list = world.expect_list(&expected).await;
        assert!(list.problems[0].detail.contains("hunter2"), "{list:?}");
        assert!(!json!(list.problems).to_string().contains("hunter2"));
    }
}

#[tokio::test(start_paused = true)]
async fn backups_that_fail_for_different_reasons_are_different_problems() {
    let failed = |error: &str| json!({"error": error}).to_string();
    let gone = failed("there is no repository at /mnt/nas");
    let data = json!({"policy": "{}", "cluster": gone, "prune": gone, "offsite": failed("denied")});
    let expected = ["backup/repository", "backup/offsite"].map(|key| (key, Severity::Warning));
    let world = World::healthy().system_map("sampan-backup", data);
    world.expect_list(&expected).await;
}

#[tokio::test(start_paused = true)]
async fn a_damaged_record_of_the_backups_is_a_problem() {
    for (mut data, key) in [
        (json!({"policy": r#"{"keepDaily":"#}), "backup/policy"),
        (json!({"policy": r#"{"keepDaily":"7"}"#}), "backup/policy"),
        (json!({"policy": r#"{"isLost":true}"#}), "backup/policy"),
        (json!({"set-up": ago(60)}), "backup/policy"),
        (json!({"policy": "{}", "prune": ""}), "backup/prune"),
    ] {
        data["cluster"] = json!({"lastSuccess": ago(60)}).to_string().into();
        let world = World::healthy().system_map("sampan-backup", data);
        world.expect_list(&[(key, Severity::Warning)]).await;
    }
    let off = World::healthy().system_map("sampan-backup", json!({"last-policy": "{}"}));
    off.expect_list(&[]).await;
}

#[tokio::test(start_paused = true)]
async fn a_workload_or_its_namespace_is_silenced() {
    for (kind, name, is_silenced) in [
        (Kind::Deployment, "db", true),
        (Kind::Namespace, "shop", true),
        (Kind::Namespace, "other", false),
    ] {
        let world = World::healthy()
            .app("db", crashed())
            .with(kind, name, silence());
        let list = world
            .expect_list(&[("deployment/shop/db", Severity::Critical)])
            .await;
        assert_eq!(list.problems[0].silenced, is_silenced, "{kind} {name}");
    }
}

#[tokio::test(start_paused = true)]
async fn one_nas_is_one_problem() {
    let volumes =
        json!({"spec": {"volumes": [{"name": "v", "hostPath": {"path": "/mnt/nas/films"}}]}});
    let (mut hanging, mut unmounted) = (World::healthy(), World::healthy());
    for name in ["a", "b", "c"] {
        let pod = format!("{name}-1-a");
        hanging = hanging
            .app(name, pending(700))
            .with(Kind::Pod, &pod, volumes.clone());
        unmounted = unmounted.app(name, pending(700)).with(Kind::Event, name, json!({
            "involvedObject": {"uid": format!("Pod-{pod}")}, "type": "Warning", "reason": "FailedMount",
            "message": "MountVolume.SetUp failed for volume \"v\" : /mnt/nas is listed in /etc/fstab, but is not mounted; mount it first",
        }));
    }
    let hanging =
        hanging.reporting("warning: mounts: /mnt/nas does not respond, so all that uses it hangs");
    for (world, key) in [
        (hanging, "node/pi/check/mounts"),
        (unmounted, "mount/mnt/nas"),
    ] {
        let list = world.expect_list(&[(key, Severity::Critical)]).await;
        assert_eq!(list.problems[0].affects.len(), 3);
        assert!(list.problems[0].cause.contains("/mnt/nas"), "{list:?}");
    }
}

#[tokio::test(start_paused = true)]
async fn what_is_about_to_go_wrong_is_a_warning_and_leaves_the_layer() {
    let backups = |age: i64, schedule: &str| {
        let status = json!({"lastSuccess": ago(age)}).to_string();
        let data = json!({"policy": "{}", "schedule": schedule, "cluster": status});
        World::healthy().system_map("sampan-backup", data)
    };
    let certificate = |left: i64, issuer: &str| {
        let route = json!({"kind": "Ingress", "namespace": "shop", "name": "web"});
        let status = json!([{"host": "shop.lan", "state": "Valid", "issuer": issuer, "notAfter": NOW + left, "routes": [route]}]);
        World::healthy().system_map("sampan-certificates", json!({"status": status.to_string()}))
    };
    let template = |spec: Value| json!({"spec": {"template": {"spec": spec}}});
    let host_path = |path: &str, mut spec: Value| {
        spec["volumes"] = json!([{"name": "v", "hostPath": {"path": path}}]);
        spec["containers"] = json!([{"name": "main", "volumeMounts": [{"name": "v"}]}]);
        let world = World::healthy()
            .node("far", "True")
            .app("db", json!({"spec": spec}));
        world.with(Kind::Deployment, "db", template(spec))
    };
    let moved = json!({"involvedObject": {"name": "db-1-z"}, "reason": "Scheduled", "message": "Successfully assigned shop/db-1-z to far"});
    let slip =
        json!({"containers": [{"name": "main", "resources": {"requests": {"memory": "512m"}}}]});

    for (world, expected) in [
        (World::healthy(), None),
        (
            World::healthy().reporting("warning: disk space: the disk of /d is 94 % full"),
            Some(("node/pi/check/disk-space", "94 % full")),
        ),
        (World::healthy().members(&[("pi", true)]), None),
        (
            World::healthy().members(&[("pi", true), ("b", true)]),
            Some(("quorum", "witness")),
        ),
        (
            World::healthy().system_map("sampan-lost-writes", json!({"a-7": "Writes are lost"})),
            Some(("lost-writes/a-7", "Writes are lost")),
        ),
        (
            World::healthy().system_map("sampan-manifest-errors", json!({"pi": "a.yaml:3: no"})),
            Some(("manifests/pi", "cannot apply its manifest a.yaml:3")),
        ),
        (backups(DAY, "0 3 * * *"), None),
        (
            backups(2 * DAY, "0 3 * * *"),
            Some(("backup/overdue", "overdue")),
        ),
        (backups(6 * DAY, "0 3 * * 0"), None),
        (certificate(30 * DAY, "provided"), None),
        (
            certificate(10 * DAY, "provided"),
            Some(("certificate/shop.lan", "nothing has renewed")),
        ),
        (certificate(3 * DAY, "home CA"), None),
        (
            host_path("/srv/db", json!({})),
            Some(("deployment/shop/db/host-path", "not pinned")),
        ),
        (
            host_path("/srv/db", json!({"nodeSelector": {"disk": "ssd"}})),
            None,
        ),
        (host_path("/var/log", json!({})), None),
        (host_path("/mnt/db", json!({})), None),
        (
            host_path("/mnt/db", json!({})).with(Kind::Event, "moved", moved),
            Some(("deployment/shop/db/host-path", "also run on node far")),
        ),
        (
            World::healthy()
                .app("db", json!({}))
                .with(Kind::Deployment, "db", template(slip)),
            Some(("deployment/shop/db", "thousandths of a byte")),
        ),
    ] {
        let keys = Vec::from_iter(expected.map(|(key, _)| (key, Severity::Warning)));
        let list = world.expect_list(&keys).await;
        if let Some((_, words)) = expected {
            assert!(list.problems[0].cause.contains(words), "{list:?}");
        }
        let report = world.overview(false).await.to_json();
        assert_eq!(
            (report.text("layer"), report.list("problems").len()),
            ("none", 0)
        );
    }
}

#[tokio::test(start_paused = true)]
async fn a_store_that_takes_no_writes_leaves_the_list_incomplete() {
    let readyz = "[+]ping ok\n[-]etcd-quota failed: etcd has exceeded its space quota\n";
    let world = World::healthy().responding(Query::Readyz, Ok(readyz.into()));
    let list = world.expect_list(&[("store", Severity::Critical)]).await;
    assert!(!list.is_complete && list.problems[0].cause.contains("quota"));
}

#[tokio::test(start_paused = true)]
async fn a_port_that_is_not_http_gets_a_bare_connection_or_is_unchecked() {
    let ports = json!({"spec": {"ports": [{"port": 5432, "targetPort": 5432}]}});
    let mut world = World::healthy()
        .service(ports)
        .pod(json!({"status": {"podIP": "10.42.0.1"}}));
    let diagnosis = world.why("service/web").await;
    let text = diagnosis.to_string();
    assert!(
        text.contains("not checked: whether Pod web listens on port 5432"),
        "{text}"
    );
    assert!(text.contains("service ?"), "{text}");

    world.local = Some(LocalNode {
        name: Some("pi".to_owned()),
        ..LocalNode::default()
    });
    world.server = Some(|probe| {
        assert!(!probe.is_http && !probe.url.is_tls);
        Exchange {
            reply: Reply::Refused,
            ..Exchange::default()
        }
    });
    world
        .expect("service/web", Layer::Service, "refuses connections")
        .await;
}

/// Serves a world to a client that has only the exported rules.
struct Server(Mutex<World>);

impl Server {
    fn objects(&self, request: &Request) -> Vec<Bytes> {
        let (target, verb) = (
            &request.target,
            format!("{:?}", request.verb).to_lowercase(),
        );
        let own = match target.namespace.as_deref() {
            Some("kube-system") => KUBE_SYSTEM_RULES,
            Some("kube-node-lease") => NODE_LEASE_RULES,
            _ => &[],
        };
        let group = if target.resource.group.is_empty() {
            "-"
        } else {
            &*target.resource.group
        };
        let name = target.name.as_deref();
        let wanted = [
            &*verb,
            group,
            &*target.resource.resource,
            name.unwrap_or_default(),
        ];
        let allows = |rule: &&str| {
            let mut columns = rule.split(' ').zip(wanted);
            columns.all(|(column, word)| column.split(',').any(|one| one == word))
        };
        assert!(CLUSTER_RULES.iter().chain(own).any(allows), "{wanted:?}");

        let world = self.0.lock().unwrap();
        let all = world.objects.iter().filter(|((kind, _), one)| {
            kind.resource().plural == target.resource.resource
                && name.is_none_or(|name| name == one.name())
        });
        all.map(|(_, one)| one.to_string().into()).collect()
    }
}

impl Transport for Server {
    fn send(&self, request: Request) -> BoxFuture<'static, Result<Bytes, Error>> {
        let missing = || Status::new(sampan_api::Reason::NotFound, "not found").into();
        Box::pin(std::future::ready(
            self.objects(&request).pop().ok_or_else(missing),
        ))
    }

    fn list(&self, request: Request) -> BoxFuture<'static, Result<List, Error>> {
        let items = self.objects(&request);
        Box::pin(std::future::ready(Ok(List {
            items,
            ..List::default()
        })))
    }

    fn watch(&self, _: Request) -> BoxFuture<'static, Result<WatchStream, Error>> {
        unreachable!("the list needs no watch")
    }
}

#[tokio::test(start_paused = true)]
async fn a_server_needs_only_the_exported_rules_and_reuses_its_list_until_something_changes() {
    let lease = |age: i64| {
        let time = jiff::Timestamp::now() - jiff::SignedDuration::from_secs(age);
        json!({"spec": {"renewTime": time.to_string()}})
    };
    // In the future, so that a slow test does not make it stale.
    let world = World::healthy()
        .app("db", json!({}))
        .with(Kind::Lease, "pi", lease(-3600));
    let server = Arc::new(Server(Mutex::new(world.clone())));
    let routes = |query: Query| -> BoxFuture<'static, Fact> {
        let response = if query == Query::Members {
            json!({})
        } else {
            "".into()
        };
        Box::pin(std::future::ready(Ok(response)))
    };
    let source = Source::in_process(Client::new(server.clone()), Arc::new(routes), "https://s");

    let mut expiry = None;
    for (world, key, is_evaluated) in [
        (world.clone(), None, true),
        (
            world.clone().with(Kind::Lease, "pi", lease(-3610)),
            None,
            false,
        ),
        (
            world.clone().with(Kind::Lease, "pi", lease(60)),
            Some("node/pi/down"),
            true,
        ),
        (
            world.clone().with(Kind::Pod, "db-1-a", crashed()),
            Some("deployment/shop/db"),
            true,
        ),
        (world, None, true),
    ] {
        *server.0.lock().unwrap() = world;
        tokio::time::advance(Duration::from_secs(1)).await;
        let problems: BoxFuture<'_, ProblemList> = Box::pin(source.problems());
        let list = problems.await;
        let keys: Vec<&str> = list.problems.iter().map(|one| one.key.as_str()).collect();
        assert_eq!(
            (keys, list.is_complete),
            (Vec::from_iter(key), true),
            "{list:?}"
        );
        let before = std::mem::replace(&mut expiry, source.list_expiry());
        assert_eq!(before != expiry, is_evaluated);
    }
}

#[tokio::test(start_paused = true)]
async fn a_failing_target_is_listed_also_inside_a_server() {
    let world = World::healthy().with(
        Kind::NotificationState,
        "cluster",
        json!({"status": {"failures": {"mail": "refused"}}}),
    );
    assert_eq!(
        world.overview(false).await.list.problems[0].key,
        "notify/mail"
    );
    assert_eq!(
        world.overview(true).await.list.problems[0].key,
        "notify/mail"
    );
}

#[tokio::test(start_paused = true)]
async fn a_node_is_examined_without_the_list_of_pods() {
    let too_large = |kind: Kind| {
        World::healthy().responding(Query::List(kind, String::new()), Err(Failure::TooLarge))
    };
    let list = too_large(Kind::Pod).overview(true).await.list;
    assert!(list.covers("node/pi/down"), "{list:?}");
    assert!(!list.covers("deployment/shop/db"), "{list:?}");

    let stale = json!({"spec": {"renewTime": ago(60)}});
    let down = too_large(Kind::Pod).with(Kind::Lease, "pi", stale);
    let list = down.overview(true).await.list;
    let mut keys = list.problems.iter().map(|problem| &problem.key);
    assert!(keys.any(|key| key == "node/pi/down"), "{list:?}");

    let list = too_large(Kind::Node).overview(true).await.list;
    assert!(!list.covers("node/pi/down"), "{list:?}");
}

#[tokio::test(start_paused = true)]
async fn servers_whose_state_is_unknown_are_not_called_healthy() {
    let without_report = json!({"members": [
        {"name": "pi", "voter": true, "leader": false},
        {"name": "far", "voter": true, "leader": true},
        {"name": "third", "voter": true, "leader": false},
    ]});
    for (fact, words) in [
        (Err(Failure::Timeout(TIMEOUT)), "the Raft members"),
        (Ok(without_report), "whether the other servers are up"),
    ] {
        let world = World::healthy().responding(Query::Members, fact);
        let started = Instant::now();
        let overview = world.overview(false).await;
        assert!(overview.healthy.finding.cause.contains(words), "{overview}");
        assert!(!overview.list.is_complete, "{overview}");
        if words == "the Raft members" {
            assert!(started.elapsed() >= TIMEOUT);
        }
    }
}

#[tokio::test(start_paused = true)]
async fn many_queries_take_no_more_evaluations_than_one() {
    let evaluations = std::cell::Cell::new(0);
    let evaluate = |facts: &Facts, pending: &Pending| {
        evaluations.set(evaluations.get() + 1);
        let reader = crate::reader::Reader::new(facts, pending, "");
        let found =
            (0..1000).filter_map(|name| reader.find(Kind::Service, "shop", &name.to_string()));
        (false, found.count())
    };
    let fetch = |_| async { Ok(Value::Null) };
    let found = gather::gather(Facts::default(), DETAIL_TIMEOUT, fetch, evaluate).await;
    assert_eq!((found, evaluations.get()), (1000, 2));
}

#[tokio::test(start_paused = true)]
async fn the_event_of_a_hold_is_no_problem_once_that_has_ended() {
    let world = World::healthy().app("db", pending(700)).event(
        "Pod-db-1-a",
        5,
        "FailedMount",
        "the volume is held: a restore",
    );
    assert_eq!(world.expect_list(&[]).await.in_progress.len(), 1);

    let held = json!({"metadata": {"annotations": {"path-hold.sampan.io/db": "{}"}}});
    assert_eq!(world.pi(held).overview(true).await.list.problems.len(), 1);
}
