//! The ingress's reports of failing requests, as a component of the server reads them.

use sampan_ingress::traffic::{FAILING, Fault, RECOVERED};

use super::*;
use crate::apps::AppState;
use crate::problems::Severity;

fn reported(world: World, node: &str, age: i64, reason: &str, rest: &str) -> World {
    let event = json!({
        "involvedObject": {"uid": "Ingress-web"}, "reportingComponent": "ingress", "source": {"host": node},
        "reason": reason, "message": format!("Requests to {rest}"), "lastTimestamp": ago(age),
    });
    let addresses = json!({"status": {"podIPs": [{"ip": "10.42.0.1"}]}});
    let world = world.pod(addresses);
    world.with(Kind::Event, &format!("{node}-{reason}"), event)
}

fn failing(address: &str, age: i64, fault: Fault) -> World {
    let rest = format!("{address} keep failing with 502: {}", fault.explanation());
    reported(World::healthy(), "pi", age, FAILING, &rest)
}

#[tokio::test(start_paused = true)]
async fn a_route_whose_requests_fail_takes_its_app_down_with_the_cause() {
    let wrong_port = failing("10.42.0.1:80", 9, Fault::Refused)
        .service(json!({"spec": {"ports": [{"port": 80, "targetPort": 80}]}}));
    // No ingress sees the clients of a NodePort.
    let ready = json!([{"type": "Ready", "status": "True", "lastTransitionTime": ago(200)}]);
    let exposed = World::healthy()
        .pod(json!({"status": {"conditions": ready}}))
        .service(json!({"spec": {"type": "NodePort"}}))
        .refusing();
    for (world, words) in [
        (
            wrong_port,
            "targetPort 80, but Pod web refuses connections on that port, and declares another (8080/TCP",
        ),
        (
            failing("10.42.0.1:8080", 9, Fault::NotHttp),
            "Visitors get 502 from port 8080 of Pod web: it closes",
        ),
        (
            failing("10.42.0.1:8080", 9, Fault::ForwardAuth),
            "The login service of Ingress web does not answer",
        ),
        (exposed, "targetPort 8080, but Pod web refuses connections"),
    ] {
        let list = world.overview(true).await.list;
        let [problem] = &list.problems[..] else {
            panic!("{list:?}");
        };
        assert!(problem.cause.contains(words), "{problem:?}");
        assert_eq!(problem.severity, Severity::Critical);
        assert_eq!(problem.apps, ["web"]);
        assert_eq!(list.apps[0].state, AppState::Down);
    }
}

#[tokio::test(start_paused = true)]
async fn a_report_ends_by_its_own_node_by_age_or_with_its_pod() {
    let current = || failing("10.42.0.1:8080", 60, Fault::Timeout);
    let recovered = |node, age| {
        reported(
            current(),
            node,
            age,
            RECOVERED,
            "10.42.0.1:8080 no longer fail",
        )
    };
    let cabin = json!({"metadata": {"labels": {"sampan.io/link": "wan"}}});
    let remote = current()
        .node("cabin", "True")
        .with(Kind::Node, "cabin", cabin);
    let rest = "10.42.0.1:8080 keep failing with 502: no";
    for (world, is_listed) in [
        (current(), true),
        (reported(remote, "cabin", 9, FAILING, rest), true),
        (recovered("pi", 30), false),
        (recovered("pi", 90), true),
        (recovered("far", 30), true),
        (failing("10.42.0.1:8080", 900, Fault::Timeout), false),
        (failing("10.42.0.2:8080", 60, Fault::Timeout), false),
    ] {
        let problem = is_listed.then_some(("pod/shop/web", Severity::Critical));
        world.expect_list(&Vec::from_iter(problem)).await;
    }
}
