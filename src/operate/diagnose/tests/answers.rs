//! Requests to the web ports of an app, and ports and policies that harm no app.

use std::cell::RefCell;

use sampan_network::policy::DROPS_METRIC;

use super::*;
use crate::apps::AppState;
use crate::problems::Severity;
use crate::report::Overview;
use crate::web::HTTP_CHECK;
use crate::web::record::CONFIG_MAP;

const POD: &str = "wiki-1-a";
const KEY: &str = "deployment/shop/wiki";

/// The app `wiki`, whose container has these ports.
fn wiki(ports: Value) -> World {
    let containers = json!([{"name": "main", "ports": ports}]);
    World::healthy().app("wiki", json!({"spec": {"containers": containers}}))
}

fn published() -> World {
    wiki(json!([{"containerPort": 8080, "hostPort": 8081}]))
}

fn status(code: u16) -> Fact {
    let text = format!("the server responded with {code}: ");
    Err(Failure::Status(code, text))
}

fn proxy_error(text: &str) -> Fact {
    let text = format!("error trying to reach service: {text}");
    Err(Failure::Status(503, text))
}

fn refused() -> Fact {
    proxy_error("cannot connect: connection refused")
}

/// What `why wiki` says, and the ports that it has sent `GET /` to. `answer` gets each port.
async fn ask(world: &World, answer: impl Fn(i64) -> Fact) -> (Overview, Vec<i64>) {
    let requested = RefCell::new(Vec::new());
    let (log, answer) = (&requested, &answer);
    let fetch = |query: Query| async move {
        let Query::FrontPage { port, .. } = query else {
            return world.fetch(query).await;
        };
        log.borrow_mut().push(port);
        answer(port)
    };
    let facts = Facts {
        now: NOW,
        asked: Some("wiki".to_owned()),
        ..Facts::default()
    };
    let evaluate = |facts: &Facts, pending: &_| (true, rules::overview(facts, pending, ""));
    let overview = gather::gather(facts, DETAIL_TIMEOUT, fetch, evaluate).await;
    let mut requested = requested.take();
    requested.sort_unstable();
    (overview.of_app("wiki").unwrap(), requested)
}

#[tokio::test(start_paused = true)]
async fn only_502_to_504_and_no_answer_fail_an_app() {
    let closed = proxy_error("connection closed before message completed");
    for (fact, is_healthy, words) in [
        (Ok(json!(200)), true, "wiki is healthy."),
        (status(302), true, "wiki is healthy."),
        (status(401), true, "wiki is healthy."),
        (status(404), true, "wiki is healthy."),
        (status(500), true, "wiki is running; port 8080"),
        (proxy_error("invalid HTTP version"), true, "not speak HTTP"),
        (Err(Failure::not_requested()), true, "wiki is running; port"),
        (status(502), false, "8080 (published as 8081) of Pod"),
        (status(503), false, "answers GET / with 503"),
        (status(504), false, "answers GET / with 504"),
        (refused(), false, "refuses connections"),
        (closed, false, "closes the connection"),
        (Err(Failure::Timeout(TIMEOUT)), false, "does not answer"),
    ] {
        let (overview, _) = ask(&published(), |_| fact.clone()).await;
        let text = overview.to_string();
        assert!(
            overview.is_healthy() == is_healthy && text.contains(words),
            "{fact:?}\n{text}"
        );
        let is_down = overview.list.apps[0].state == AppState::Down;
        assert_eq!(is_down, !is_healthy, "{text}");
    }
}

#[tokio::test(start_paused = true)]
async fn each_web_port_gets_one_request_and_no_other_port_any() {
    let ports = json!([
        {"containerPort": 80}, {"containerPort": 3000, "protocol": "UDP"}, {"containerPort": 5432, "hostPort": 8080},
        {"containerPort": 8096, "name": "http"}, {"containerPort": 9000, "name": "metrics"},
    ]);
    let service_ports = json!([
        {"port": 1, "targetPort": 2283}, {"port": 2, "targetPort": 6379},
        {"port": 3, "targetPort": 8000, "appProtocol": "grpc"},
    ]);
    let backend = json!({"service": {"name": "web", "port": {"number": 1}}});
    let world = wiki(ports)
        .service(json!({"spec": {"selector": {"app": "wiki"}, "ports": service_ports}}))
        .with(
            Kind::Ingress,
            "web",
            json!({"spec": {"defaultBackend": backend}}),
        );
    assert_eq!(ask(&world, |_| Ok(json!(200))).await.1, [80, 2283, 8096]);

    let off = json!({"metadata": {"annotations": {HTTP_CHECK: "false"}}});
    let remote = json!({"metadata": {"labels": {sampan_api::link::LABEL: "metered"}}});
    for world in [
        published().with(Kind::Deployment, "wiki", off.clone()),
        published().with(Kind::Pod, POD, off.clone()),
        published().with(Kind::Namespace, "shop", off),
        published().pi(remote),
        wiki(json!([{"containerPort": 5432}])),
    ] {
        let (overview, requested) = ask(&world, |_| status(502)).await;
        assert_eq!(requested, [0; 0]);
        assert_eq!(overview.healthy.finding.cause, "wiki is running.");
    }

    let template = json!({"spec": {"containers": [{"readinessProbe": {}}]}});
    let checked = json!({"spec": {"template": template}});
    let checked = wiki(json!([])).with(Kind::Deployment, "wiki", checked);
    let (overview, _) = ask(&checked, |_| status(502)).await;
    assert_eq!(overview.healthy.finding.cause, "wiki is healthy.");
}

#[tokio::test(start_paused = true)]
async fn a_second_port_does_not_take_a_working_app_down() {
    let world = wiki(json!([{"containerPort": 8080}, {"containerPort": 3000, "hostPort": 3000}]));
    let beside = |fact: Fact| {
        move |port| {
            if port == 8080 {
                status(302)
            } else {
                fact.clone()
            }
        }
    };

    let (overview, _) = ask(&world, beside(refused())).await;
    assert_eq!(
        overview.healthy.finding.cause,
        "wiki is healthy; port 3000 of Deployment wiki refuses connections, and seems unused."
    );
    let (overview, _) = ask(&world, beside(status(502))).await;
    assert_eq!(overview.list.problems[0].severity, Severity::Warning);
}

#[tokio::test(start_paused = true)]
async fn a_recorded_outage_is_listed_until_its_pod_is_replaced_or_answers() {
    let recorded = |run: &str| {
        let outage = json!({"answer": {"status": 502}, "since": NOW - 900, "run": run});
        let record = json!({"ports": {format!("{KEY}:8080"): {"outage": outage}}});
        let map = json!({"metadata": {"namespace": "kube-system"}, "data": {"ports.v1.json": record.to_string()}});
        published().with(Kind::ConfigMap, CONFIG_MAP, map)
    };
    let world = recorded("Pod-wiki-1-a/0");
    let list = world.expect_list(&[(KEY, Severity::Critical)]).await;
    assert!(
        list.problems[0]
            .cause
            .contains("of Deployment wiki answers GET / with 502"),
        "{list:?}"
    );
    world.expect("deploy/wiki", Layer::Service, "502").await;

    assert!(ask(&world, |_| Ok(json!(200))).await.0.is_healthy());
    recorded("earlier/0").expect_list(&[]).await;
    let off = json!({"metadata": {"annotations": {HTTP_CHECK: "off"}}});
    world.with(Kind::Pod, POD, off).expect_list(&[]).await;
}

#[tokio::test(start_paused = true)]
async fn an_unused_port_of_a_service_is_a_remark_in_any_position() {
    let (web, spare) = (
        json!({"name": "http", "port": 80, "targetPort": 8080}),
        json!({"name": "rtmp", "port": 1935, "targetPort": "rtmp"}),
    );
    for ports in [json!([web, spare]), json!([spare, web])] {
        let world = World::healthy().service(json!({"spec": {"type": "NodePort", "ports": ports}}));
        world.expect_list(&[]).await;
        let diagnosis = world.why("service/web").await;
        let finding = &diagnosis.finding;
        assert!(
            finding.is_remark && finding.cause.contains("1935"),
            "{diagnosis}"
        );

        let list = world.refusing().overview(false).await.list;
        assert_eq!(list.problems[0].severity, Severity::Critical);
        assert!(list.problems[0].cause.contains("port 80 "), "{list:?}");
    }
}

#[tokio::test(start_paused = true)]
async fn a_policy_is_a_remark_until_it_drops_something() {
    let egress = json!({"spec": {"podSelector": {}, "policyTypes": ["Egress"]}});
    let ingress = json!({"spec": {"podSelector": {}, "policyTypes": ["Ingress"], "ingress": [{"ports": [{"port": 8080}]}]}});
    let ports =
        json!([{"port": 80, "targetPort": 8080}, {"name": "metrics", "port": 9, "targetPort": 9}]);
    for (policy, direction, object) in [
        (egress, "egress", "pod/web"),
        (ingress, "ingress", "service/web"),
    ] {
        let world = |drops: u32| {
            let line = format!(
                "{DROPS_METRIC}{{namespace=\"shop\",pod=\"web\",direction=\"{direction}\"}} {drops}\n"
            );
            World::healthy()
                .service(json!({"spec": {"ports": ports}}))
                .with(Kind::NetworkPolicy, "closed", policy.clone())
                .responding(Query::KubeletMetrics("pi".into()), Ok(line.clone().into()))
                .responding(Query::PolicyDrops("pi".into()), Ok(line.into()))
        };
        world(0).expect_list(&[]).await;
        assert!(world(0).why(object).await.finding.is_remark, "{object}");
        let key = object.replace('/', "/shop/");
        world(10).expect_list(&[(&key, Severity::Warning)]).await;
    }
}

#[tokio::test(start_paused = true)]
async fn an_app_gets_its_problems_by_their_keys() {
    // The two Pods have the same name, so their causes have the same text.
    let mut world = World::healthy().app("wiki", problems::crashed());
    let mut other = world.objects[&(Kind::Pod, POD.to_owned())].clone();
    other["metadata"] = json!({"name": POD, "namespace": "test", "uid": "other"});
    world.objects.insert((Kind::Pod, "zz".to_owned()), other);

    let overview = world.overview(false).await;
    assert_eq!(overview.list.problems.len(), 2);
    let own = overview.of_app("wiki").unwrap();
    let keys = Vec::from_iter(own.list.problems.iter().map(|problem| &problem.key));
    assert_eq!(keys, [KEY]);
    assert_eq!(own.unhealthy().count(), 1);
}

#[tokio::test(start_paused = true)]
async fn the_end_of_the_periodic_checks_is_listed_and_finished_pods_do_not_cause_it() {
    for (phase, is_listed) in [("Succeeded", false), ("Running", true)] {
        let mut world = published();
        for number in 0..=crate::periodic::MAX_UNFINISHED_PODS {
            let pod = json!({"status": {"phase": phase}});
            world = world.with(Kind::Pod, &format!("more-{number}"), pod);
        }
        let evaluate = |facts: &Facts, pending: &_| (true, rules::overview(facts, pending, ""));
        let unchecked = world.gather(evaluate).await.list.unchecked;
        let is_named = unchecked.iter().any(|what| what.contains("uptime history"));
        assert_eq!(is_named, is_listed, "{phase}: {unchecked:?}");
    }
}

#[tokio::test(start_paused = true)]
async fn an_app_that_is_named_is_judged_by_the_service_of_its_name() {
    let spec = json!({"clusterIP": "10.43.0.8", "selector": {"app": "wiki"}, "ports": [{"port": 80, "targetPort": "absent"}]});
    let world = published().with(Kind::Service, "wiki", json!({"spec": spec}));
    world.expect_list(&[]).await;

    let (overview, _) = ask(&world, |_| Ok(200.into())).await;
    let causes = Vec::from_iter(overview.unhealthy().map(|one| &one.finding.cause));
    assert!(
        matches!(causes[..], [cause] if cause.contains("targetPort absent")),
        "{overview}"
    );
}
