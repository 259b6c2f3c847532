//! Pods that run, and whether their traffic arrives.

use super::*;

const PARTIAL: &str = "what could be checked";

fn with_condition(kind: &str, status: &str, message: &str) -> World {
    let conditions = json!([{"type": "Ready", "status": "True"}, {"type": kind, "status": status, "message": message}]);
    World::healthy().with(
        Kind::Node,
        "pi",
        json!({"status": {"conditions": conditions}}),
    )
}

#[tokio::test(start_paused = true)]
async fn a_node_that_drops_pod_traffic_breaks_what_has_no_pod_elsewhere() {
    for (kind, message) in [
        ("PodNetworkObstructed", "the chain forward drops"),
        (
            "NodeCheckFailed",
            "warning: upstream DNS: none\nproblem: firewall: the chain forward drops",
        ),
    ] {
        let world = with_condition(kind, "True", message);
        let on_host = world
            .clone()
            .with(Kind::Pod, "web", json!({"spec": {"hostNetwork": true}}));
        for object in ["pod/web", "svc/web", "ing/web"] {
            world.expect(object, Layer::Node, "forward drops").await;
            on_host.expect(object, Layer::None, "is healthy").await;
        }
        world
            .replica_on("far")
            .expect("svc/web", Layer::None, "is healthy")
            .await;
    }
    with_condition("NodeCheckFailed", "True", "problem: clock: behind")
        .expect(
            "pod/web",
            Layer::None,
            "leaves out the effect of the failed check of node pi (clock)",
        )
        .await;
}

#[tokio::test(start_paused = true)]
async fn a_broken_path_breaks_a_service_whose_pods_are_all_behind_it() {
    let message = "warning: other nodes: cannot reach the Pods of far (10.42.1.0/24); port 8472/udp is blocked";
    let world = with_condition("NodeCheckFailed", "False", message).replica_on("far");
    world.expect("svc/web", Layer::None, "is healthy").await;
    let world = world.with(
        Kind::Pod,
        "far",
        json!({"metadata": {"labels": {"app": "other"}}}),
    );
    world.expect("svc/web", Layer::Node, "8472/udp").await;
    world.expect("ing/web", Layer::Node, "8472/udp").await;
}
