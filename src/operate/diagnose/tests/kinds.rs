//! Kinds beside workloads and routes, and those that only discovery knows.

use super::*;
use crate::discovery::{ApiResource, candidates};

fn conditions(kind: &str, status: &str, message: &str) -> Value {
    json!({"status": {"conditions": [{"type": kind, "status": status, "message": message}]}})
}

#[tokio::test(start_paused = true)]
async fn a_cron_job_is_judged_by_its_schedule_and_its_jobs() {
    let cron = json!({"spec": {"schedule": "* * * * *"}, "status": {"lastScheduleTime": ago(5), "lastSuccessfulTime": ago(2)}});
    let world = World::healthy().with(Kind::CronJob, "sync", cron);
    let owned = |uid: &str| json!({"metadata": {"creationTimestamp": ago(600), "ownerReferences": [{"uid": uid, "controller": true}]}});
    let late = json!({"status": {"lastScheduleTime": ago(600)}});
    for (patch, layer, words) in [
        (json!({}), Layer::None, "is healthy"),
        (
            json!({"spec": {"suspend": true}}),
            Layer::Controller,
            "suspended",
        ),
        (
            json!({"spec": {"schedule": "0 0 30 2 *"}}),
            Layer::Controller,
            "never comes",
        ),
        (
            json!({"metadata": {"creationTimestamp": ago(5)}, "status": {"lastScheduleTime": null, "lastSuccessfulTime": null}}),
            Layer::None,
            "none has completed",
        ),
        (late.clone(), Layer::Controller, "missed a run"),
    ] {
        world
            .clone()
            .with(Kind::CronJob, "sync", patch)
            .expect("cj/sync", layer, words)
            .await;
    }
    let running = world
        .with(Kind::Job, "sync-1", owned("CronJob-sync"))
        .pod(owned("Job-sync-1"));
    let forbidding = running.clone().with(Kind::CronJob, "sync", late).with(
        Kind::CronJob,
        "sync",
        json!({"spec": {"concurrencyPolicy": "Forbid"}}),
    );
    forbidding
        .expect("cj/sync", Layer::Controller, "Job sync-1 is still running")
        .await;
    running
        .with(
            Kind::Job,
            "sync-1",
            conditions("Failed", "True", "backoff limit"),
        )
        .event(
            "Job-sync-1",
            9,
            "LastContainerExit",
            "container c was OOM-killed",
        )
        .expect(
            "cj/sync",
            Layer::Container,
            "backoff limit; container c was OOM-killed",
        )
        .await;
}

#[tokio::test(start_paused = true)]
async fn a_terminating_namespace_names_what_holds_it() {
    let deleted =
        json!({"metadata": {"deletionTimestamp": ago(60), "finalizers": ["example.com/hold"]}});
    let world = World::healthy().with(Kind::Namespace, "shop", json!({}));
    world.expect("ns/shop", Layer::None, "is healthy").await;
    let world = world.with(Kind::Namespace, "shop", deleted.clone());
    world
        .clone()
        .with(
            Kind::Namespace,
            "shop",
            conditions("NamespaceFinalizersRemaining", "True", "some"),
        )
        .with(Kind::ConfigMap, "held", deleted)
        .expect("ns/shop", Layer::Controller, "ConfigMap held is deleted")
        .await;
    world
        .with(
            Kind::Namespace,
            "shop",
            conditions("NamespaceDeletionDiscoveryFailure", "True", "stale"),
        )
        .with(
            Kind::APIService,
            "v1.a.test",
            json!({"spec": {"service": {"namespace": "gone", "name": "api"}}}),
        )
        .expect("ns/shop", Layer::Api, "Service gone/api does not exist")
        .await;
}

#[tokio::test(start_paused = true)]
async fn a_claim_of_k3ss_own_class_says_how_to_get_ours_back() {
    let claim = json!({"spec": {"storageClassName": "local-path"}, "status": {"phase": "Pending"}});
    let class = json!({"provisioner": "rancher.io/local-path"});
    World::healthy()
        .with(Kind::PersistentVolumeClaim, "data", claim)
        .with(Kind::StorageClass, "local-path", class)
        .expect("pvc/data", Layer::Storage, "delete the class and restart")
        .await;
}

#[tokio::test(start_paused = true)]
async fn a_claim_names_what_keeps_it_from_a_volume() {
    let claim = json!({"spec": {"storageClassName": "nfs", "accessModes": ["ReadWriteMany"], "resources": {"requests": {"storage": "2Gi"}}}});
    let volume = json!({"spec": {"storageClassName": "nfs", "accessModes": ["ReadWriteMany"], "capacity": {"storage": "2Gi"}}, "status": {"phase": "Available"}});
    let world = World::healthy()
        .with(Kind::PersistentVolumeClaim, "data", claim)
        .with(Kind::PersistentVolume, "nas", volume);
    for (patch, words) in [
        (
            json!({"spec": {"claimRef": {"namespace": "shop", "name": "data"}}, "status": {"phase": "Released"}}),
            "is Released",
        ),
        (
            json!({"spec": {"capacity": {"storage": "1Gi"}}}),
            "capacity of 1Gi",
        ),
        (
            json!({"spec": {"accessModes": ["ReadWriteOnce"]}}),
            "access mode ReadWriteOnce",
        ),
        (
            json!({"spec": {"storageClassName": "manual"}}),
            "storageClassName \"manual\"",
        ),
    ] {
        let world = world.clone().with(Kind::PersistentVolume, "nas", patch);
        for object in ["pvc/data", "pv/nas"] {
            world.expect(object, Layer::Storage, words).await;
        }
    }
}

#[tokio::test(start_paused = true)]
async fn autoscalers_budgets_quotas_and_charts_name_their_obstacle() {
    let selector = json!({"matchLabels": {"app": "web"}});
    let metric = json!({"resource": {"name": "cpu", "target": {"type": "Utilization"}}});
    let world = World::healthy()
        .with(Kind::Deployment, "web", json!({"spec": {"selector": selector}}))
        .with(Kind::HorizontalPodAutoscaler, "web", json!({"spec": {"scaleTargetRef": {"kind": "Deployment", "name": "web"}, "metrics": [metric]}}))
        .with(Kind::PodDisruptionBudget, "web", json!({"spec": {"selector": selector, "minAvailable": 1}}))
        .with(Kind::ResourceQuota, "small", json!({"status": {"hard": {"pods": "1", "cpu": "2"}, "used": {"pods": "1", "cpu": "500m"}}}))
        .with(Kind::HelmChart, "app", conditions("Ready", "False", "values don't meet the schema"))
        .pi(json!({"spec": {"unschedulable": true}}));
    for (object, layer, words) in [
        ("hpa/web", Layer::Config, "has no cpu request"),
        ("deploy/web", Layer::Config, "has no cpu request"),
        ("pdb/web", Layer::Controller, "minAvailable is 1"),
        (
            "node/pi",
            Layer::Controller,
            "drain of the cordoned node pi at Pod web",
        ),
        ("quota/small", Layer::Api, "used up: pods (1)."),
        ("helmchart/app", Layer::Controller, "meet the schema"),
    ] {
        world.expect(object, layer, words).await;
    }
}

#[tokio::test(start_paused = true)]
async fn a_custom_resource_is_judged_by_conventions() {
    let version = json!({"groupVersion": "a.test/v1", "version": "v1"});
    let groups =
        json!({"groups": [{"name": "a.test", "preferredVersion": version, "versions": [version]}]});
    assert_eq!(candidates(&groups, ""), ["/api/v1", "/apis/a.test/v1"]);
    assert_eq!(candidates(&groups, "v1.a.test"), ["/apis/a.test/v1"]);
    let document = json!({"resources": [{"name": "widgets/status", "kind": "Widget"}, {"name": "widgets", "kind": "Widget", "namespaced": true, "shortNames": ["wd"]}]});
    let resource = ApiResource::find("/apis/a.test/v1", &document, "wd").unwrap();
    let kind = Kind::Other(Box::leak(Box::new(resource.clone())));
    let subject = Subject::new(kind, "shop", "w").unwrap();
    assert_eq!(subject.arguments(), "widget.a.test/w -n shop");
    let world = World::healthy()
        .responding(Query::Discovery("/apis/a.test/v1".into()), Ok(document))
        .responding(
            Query::Owner(resource, "shop".into(), "parent".into()),
            Ok(conditions("Degraded", "True", "no disk")),
        );
    let owned = json!({"metadata": {"ownerReferences": [{"apiVersion": "a.test/v1", "kind": "Widget", "name": "parent"}]}});
    let warned = world.clone().event("Widget-w", 5, "Bad", "no issuer");
    for (world, patch, layer, words) in [
        (
            &world,
            conditions("Ready", "True", ""),
            Layer::None,
            "is healthy",
        ),
        (
            &world,
            conditions("Ready", "False", "no key"),
            Layer::Controller,
            "no key",
        ),
        (
            &world,
            json!({}),
            Layer::Controller,
            "controller is not installed",
        ),
        (
            &world,
            json!({"status": {"phase": "Fine"}}),
            Layer::None,
            "no rules",
        ),
        (
            &world,
            owned,
            Layer::Controller,
            "Widget parent, which reports Degraded",
        ),
        (&warned, json!({}), Layer::Controller, "no issuer"),
    ] {
        let world = world.clone().with(kind, "w", patch);
        let diagnosis = world
            .evaluate(|facts, pending| rules::diagnose(facts, pending, &subject))
            .await;
        let finding = &diagnosis.finding;
        assert!(
            finding.layer == layer && finding.cause.contains(words),
            "{words}\n{diagnosis}"
        );
    }
}

#[tokio::test(start_paused = true)]
async fn a_chart_without_its_namespace_is_told_to_create_it() {
    let condition = json!({"type": "Ready", "status": "False", "reason": "HelmFailed", "message": "helm failed: no namespace"});
    let chart = json!({"spec": {"targetNamespace": "gone"}, "status": {"conditions": [condition]}});
    let world = World::healthy().with(Kind::HelmChart, "app", chart);
    world
        .expect("helmchart/app", Layer::Controller, "createNamespace: true")
        .await;
    let text = world.why("helmchart/app").await.to_string();
    assert!(
        text.contains("HelmFailed: no namespace") && !text.contains("helm failed"),
        "{text}"
    );
}

#[tokio::test(start_paused = true)]
async fn an_overview_prints_each_cause_once() {
    let world = World::healthy().exited();
    let text = world.overview(false).await.to_string();
    assert_eq!(text.matches("  cause:").count(), 1, "{text}");
    assert!(text.contains("affects:  service/web -n shop"), "{text}");
}

#[tokio::test(start_paused = true)]
async fn a_machine_that_has_another_name_is_not_called_switched_off() {
    let node = |ready: &str, address: &str| {
        json!({"status": {"conditions": [{"type": "Ready", "status": ready}],
        "nodeInfo": {"machineID": "cloned"}, "addresses": [{"type": "InternalIP", "address": address}]}})
    };
    for (address, words) in [
        ("192.0.2.1", "now runs as node new"),
        ("192.0.2.2", "has stopped reporting"),
    ] {
        let world = World::healthy().pi(node("Unknown", "192.0.2.1")).with(
            Kind::Node,
            "new",
            node("True", address),
        );
        world.expect("pod/web", Layer::Node, words).await;
    }
}
