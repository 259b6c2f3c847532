//! Workloads that are held up by their own Pods, or by what is in front of them.

use super::harm::owned_by;
use super::*;

fn workload() -> Value {
    json!({
        "spec": {"replicas": 1, "template": {"metadata": {"labels": {"app": "web"}}}},
        "status": {"updatedReplicas": 1, "availableReplicas": 1},
    })
}

fn deployed() -> World {
    World::healthy()
        .with(Kind::Deployment, "web", workload())
        .with(Kind::ReplicaSet, "old", owned_by("Deployment", "web"))
        .pod(owned_by("ReplicaSet", "old"))
}

fn unschedulable(reason: &str) -> Value {
    let condition = json!({"type": "PodScheduled", "status": "False", "message": format!("0/1 nodes are available: 1 {reason}.")});
    json!({"metadata": {"creationTimestamp": ago(60), "labels": {"app": "web"}}, "status": {"phase": "Pending", "conditions": [condition]}})
}

fn affinity(field: &str, app: &str) -> Value {
    let term = json!({"topologyKey": "kubernetes.io/hostname", "labelSelector": {"matchLabels": {"app": app}}});
    json!({"spec": {"affinity": {field: {"requiredDuringSchedulingIgnoredDuringExecution": [term]}}}})
}

#[tokio::test(start_paused = true)]
async fn a_rolling_update_deadlocks_on_what_its_old_pod_holds() {
    let container = json!({"name": "main", "ports": [{"hostPort": 53}], "resources": {"requests": {"memory": "1Gi"}}});
    let greedy = json!({"spec": {"containers": [container]}});
    for (spec, reason, words) in [
        (
            greedy.clone(),
            "node(s) didn't have free ports for the requested pod ports",
            "old Pod web holds hostPort 53",
        ),
        (greedy, "Insufficient memory", "holds the memory"),
        (
            affinity("podAntiAffinity", "web"),
            "node(s) didn't match pod anti-affinity rules",
            "by anti-affinity",
        ),
    ] {
        let world = deployed()
            .pod(spec.clone())
            .with(Kind::ReplicaSet, "new", owned_by("Deployment", "web"))
            .with(Kind::Pod, "next", owned_by("ReplicaSet", "new"))
            .with(Kind::Pod, "next", spec)
            .with(Kind::Pod, "next", unschedulable(reason));
        world.expect("deploy/web", Layer::Scheduler, words).await;
        let replica = world.with(Kind::Pod, "next", owned_by("ReplicaSet", "old"));
        let cause = replica.why("deploy/web").await.finding.cause;
        assert!(cause.starts_with("No node can take"), "{cause}");
    }
}

#[tokio::test(start_paused = true)]
async fn a_rejection_by_affinity_names_the_pod_and_the_term() {
    for (owner, spec, reason, words) in [
        (
            "web",
            affinity("podAntiAffinity", "web"),
            "node(s) didn't satisfy existing pods anti-affinity rules",
            "(app=web per kubernetes.io/hostname) of Pod shop/web on pi",
        ),
        (
            "next",
            affinity("podAffinity", "db"),
            "node(s) didn't match pod affinity rules",
            "(app=db per kubernetes.io/hostname) matches no scheduled Pod",
        ),
    ] {
        World::healthy()
            .with(Kind::Pod, "next", unschedulable(reason))
            .with(Kind::Pod, owner, spec)
            .expect("pod/next", Layer::Scheduler, words)
            .await;
    }
}

#[tokio::test(start_paused = true)]
async fn a_workload_is_not_healthy_while_its_service_or_site_fails() {
    deployed()
        .expect("deploy/web", Layer::None, "is healthy")
        .await;
    deployed()
        .refusing()
        .expect("deploy/web", Layer::Service, "refuses connections")
        .await;
    let mut world = deployed();
    world.server = Some(|_| response(500, "oops"));
    world.expect("deploy/web", Layer::Ingress, "with 500").await;
}

#[tokio::test(start_paused = true)]
async fn a_selector_that_takes_in_another_workload_is_named() {
    let world = deployed()
        .replica_on("far")
        .with(Kind::Pod, "far", owned_by("StatefulSet", "app"))
        .with(
            Kind::Pod,
            "far",
            json!({"metadata": {"labels": {"part": "app"}}}),
        );
    world
        .expect("svc/web", Layer::None, "spreads its traffic")
        .await;
    world
        .refusing()
        .expect("svc/web", Layer::Service, "add part=app to the selector")
        .await;
}

#[tokio::test(start_paused = true)]
async fn a_closed_port_is_narrowed_down_by_the_command_and_the_log() {
    let world = World::healthy().refusing();
    let container = json!({"name": "main", "args": ["--host=127.0.0.1"]});
    let local = world.clone().running(container);
    local
        .expect("svc/web", Layer::Service, "as its command says")
        .await;
    assert!(
        local
            .why("svc/web")
            .await
            .finding
            .next
            .to_string()
            .starts_with("kubectl exec")
    );
    let log = log_query("web");
    for (line, words) in [
        ("Running on http://127.0.0.1:8080", "as its log says"),
        ("12:30:05 listening on 0.0.0.0:3000", "listens on port 3000"),
    ] {
        world
            .clone()
            .responding(log.clone(), Ok(line.into()))
            .expect("svc/web", Layer::Service, words)
            .await;
    }
}

#[tokio::test(start_paused = true)]
async fn a_stateful_set_must_name_its_headless_service() {
    for (name, address, layer, words) in [
        ("web", "None", Layer::None, "is healthy"),
        ("db", "None", Layer::Dns, "db-0.web does not resolve"),
        ("web", "10.43.0.9", Layer::None, "not headless"),
    ] {
        World::healthy()
            .with(Kind::StatefulSet, "db", workload())
            .with(
                Kind::StatefulSet,
                "db",
                json!({"spec": {"serviceName": name}}),
            )
            .pod(owned_by("StatefulSet", "db"))
            .service(json!({"spec": {"clusterIP": address}}))
            .expect("sts/db", layer, words)
            .await;
    }
}

#[tokio::test(start_paused = true)]
async fn a_pod_in_the_hosts_network_needs_cluster_dns_for_a_service() {
    let container = json!({"name": "main", "env": [{"name": "BROKER", "value": "mqtt.shop.svc.cluster.local"}]});
    for (policy, layer) in [
        ("ClusterFirst", Layer::Dns),
        ("ClusterFirstWithHostNet", Layer::None),
    ] {
        World::healthy()
            .with(Kind::Service, "mqtt", json!({}))
            .pod(json!({"spec": {"hostNetwork": true, "dnsPolicy": policy, "containers": [container]}}))
            .expect("pod/web", layer, "")
            .await;
    }
}

#[tokio::test(start_paused = true)]
async fn a_corrected_stateful_set_waits_for_its_broken_pod() {
    let revision = |name| json!({"metadata": {"labels": {"controller-revision-hash": name}}});
    let world = World::healthy()
        .with(Kind::StatefulSet, "db", workload())
        .with(
            Kind::StatefulSet,
            "db",
            json!({"status": {"updateRevision": "new"}}),
        )
        .with(Kind::Pod, "db-0", owned_by("StatefulSet", "db"))
        .with(Kind::Pod, "db-0", unschedulable("Insufficient memory"))
        .with(Kind::Pod, "db-0", revision("old"));
    world
        .expect("sts/db", Layer::Scheduler, "delete the Pod")
        .await;
    let current = world.with(Kind::Pod, "db-0", revision("new"));
    let cause = current.why("sts/db").await.finding.cause;
    assert!(cause.starts_with("No node can take"), "{cause}");
}

#[tokio::test(start_paused = true)]
async fn a_missing_feature_names_the_node_to_upgrade() {
    let old = json!({"status": {"nodeInfo": {"kubeletVersion": "v1.36.2+sampan0.3.0"}}});
    let reason = "node(s) didn't match Pod's required features: PodCertificateProjection";
    World::healthy()
        .pi(old)
        .with(Kind::Pod, "next", unschedulable(reason))
        .expect(
            "pod/next",
            Layer::Scheduler,
            "upgrade pi (v1.36.2+sampan0.3.0)",
        )
        .await;
}
