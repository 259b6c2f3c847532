#![allow(clippy::unwrap_used)]
use super::*;
use crate::fixtures::{at, object};

fn claim(extra: Value) -> PersistentVolumeClaim {
    let mut whole = json!({
        "metadata": {"name": "c", "namespace": "ns", "uid": "u1", "resourceVersion": "7"},
        "spec": {"accessModes": ["ReadWriteOnce"], "storageClassName": "", "resources": {"requests": {"storage": "3Gi"}}},
        "status": {"phase": "Pending"}});
    sampan_client::json::merge(&mut whole, &extra);
    object(whole)
}

fn volume(name: &str, size: &str, extra: Value) -> Arc<PersistentVolume> {
    let mut whole = json!({
        "metadata": {"name": name, "uid": format!("uid-{name}")},
        "spec": {"accessModes": ["ReadWriteOnce", "ReadOnlyMany"], "capacity": {"storage": size}},
        "status": {"phase": "Available"}});
    sampan_client::json::merge(&mut whole, &extra);
    Arc::new(object(whole))
}

fn class(name: &str, provisioner: &str, extra: Value) -> Arc<StorageClass> {
    let mut whole = json!({"metadata": {"name": name}, "provisioner": provisioner});
    sampan_client::json::merge(&mut whole, &extra);
    Arc::new(object(whole))
}

fn decide(
    claim: PersistentVolumeClaim,
    volumes: Vec<Arc<PersistentVolume>>,
    classes: Vec<Arc<StorageClass>>,
) -> (Vec<String>, Vec<String>) {
    let observed = ObservedClaim {
        claim: Arc::new(claim),
        volumes,
        classes,
        consumers: Vec::new(),
    };
    let plan = ClaimBinder::reconcile(&observed, at(0));
    let events = plan.events.iter();
    let events = events
        .map(|event| format!("{}: {}", event.reason, event.message))
        .collect();
    (plan.lines(), events)
}

#[test]
fn the_smallest_volume_that_fits_is_tied_to_its_claim() {
    let volumes = vec![
        volume("large", "10Gi", json!({})),
        volume("small", "2Gi", json!({})),
        volume(
            "versatile",
            "3Gi",
            json!({"spec": {"accessModes": ["ReadWriteOnce", "ReadOnlyMany", "ReadWriteMany"]}}),
        ),
        volume(
            "other",
            "4Gi",
            json!({"spec": {"storageClassName": "fast"}}),
        ),
        volume("block", "4Gi", json!({"spec": {"volumeMode": "Block"}})),
        volume(
            "taken",
            "4Gi",
            json!({"spec": {"claimRef": {"namespace": "ns", "name": "x", "uid": "u2"}}}),
        ),
        volume("fits", "5Gi", json!({})),
    ];
    let (lines, events) = decide(claim(json!({})), volumes, vec![]);
    assert!(events.is_empty());
    let [own, phase, name, status] = &lines[..] else {
        panic!("{lines:?}");
    };
    assert!(own.starts_with("write persistentvolumes fits ") && own.contains("\"uid\":\"u1\""));
    assert_eq!(
        phase,
        "write persistentvolumes/status fits {\"status\":{\"message\":null,\"phase\":\"Bound\"}}"
    );
    assert!(name.contains("\"volumeName\":\"fits\"") && name.contains(BIND_COMPLETED));
    assert!(status.contains("\"capacity\":{\"storage\":\"5Gi\"}"));
}

#[test]
fn a_claim_without_a_volume_says_why() {
    let says = |change: Value, classes: Vec<Arc<StorageClass>>| {
        decide(claim(change), vec![], classes).1.concat()
    };
    assert_eq!(
        says(json!({}), vec![]),
        "FailedBinding: no persistent volumes available for this claim and no storage class is set"
    );
    let manual = json!({"spec": {"storageClassName": "manual"}});
    assert_eq!(
        says(manual.clone(), vec![]),
        "ProvisioningFailed: storageclass.storage.k8s.io \"manual\" not found"
    );
    let local = class("manual", "kubernetes.io/no-provisioner", json!({}));
    assert_eq!(
        says(manual.clone(), vec![local]),
        "ProvisioningFailed: no volume plugin matched name: kubernetes.io/no-provisioner"
    );
    let late = json!({"volumeBindingMode": "WaitForFirstConsumer"});
    let late = class("manual", "example.test/disks", late);
    assert_eq!(
        says(manual.clone(), vec![Arc::clone(&late)]),
        "WaitForFirstConsumer: waiting for first consumer to be created before binding"
    );
    let mut chosen = manual;
    chosen["metadata"] = json!({"annotations": {SELECTED_NODE: "a"}});
    let (lines, events) = decide(claim(chosen), vec![], vec![late]);
    assert!(lines[0].contains("storage-provisioner\":\"example.test/disks\""));
    assert!(events[0].starts_with("ExternalProvisioning: Waiting for a volume"));
}

#[test]
fn a_claim_that_leaves_the_class_open_gets_the_newest_default() {
    let default = |name: &str, made: &str| {
        class(
            name,
            "x.test/y",
            json!({"metadata": {"creationTimestamp": made, "annotations": {DEFAULT_CLASS: "true"}}}),
        )
    };
    let classes = vec![
        default("new", "2026-02-01T00:00:00Z"),
        default("old", "2026-01-01T00:00:00Z"),
        class("none", "x.test/y", json!({})),
    ];
    let open = || claim(json!({"spec": {"storageClassName": null}}));
    let (lines, _) = decide(open(), vec![volume("v", "4Gi", json!({}))], classes.clone());
    assert!(
        lines[0].starts_with("write persistentvolumes v "),
        "one without a class does"
    );
    let (lines, _) = decide(open(), vec![], classes);
    assert_eq!(
        lines,
        ["write persistentvolumeclaims ns/c {\"spec\":{\"storageClassName\":\"new\"}}"]
    );
}

#[test]
fn a_named_volume_is_taken_if_it_can_be() {
    let named = || claim(json!({"spec": {"volumeName": "v"}}));
    let (_, events) = decide(named(), vec![volume("v", "1Gi", json!({}))], vec![]);
    assert_eq!(
        events,
        ["VolumeMismatch: Cannot bind to requested volume \"v\": requested PV is too small"]
    );
    let going = json!({"metadata": {"deletionTimestamp": "2026-01-01T00:00:00Z"}});
    let (_, events) = decide(named(), vec![volume("v", "4Gi", going)], vec![]);
    assert!(events[0].ends_with(": the volume is marked for deletion \"v\""));
    let other = json!({"spec": {"claimRef": {"namespace": "ns", "name": "x", "uid": "u2"}}});
    let (_, events) = decide(named(), vec![volume("v", "4Gi", other)], vec![]);
    assert_eq!(
        events,
        ["FailedBinding: volume \"v\" already bound to a different claim."]
    );
    let kept = json!({"spec": {"claimRef": {"namespace": "ns", "name": "c"}}});
    let (lines, _) = decide(named(), vec![volume("v", "1Gi", kept)], vec![]);
    assert_eq!(lines.len(), 4, "{lines:?}");
    assert!(!lines[0].contains(BOUND_BY_CONTROLLER), "a user did");
}

#[test]
fn a_bound_claim_that_lost_its_volume_says_so_once() {
    let bound = json!({"metadata": {"annotations": {BIND_COMPLETED: "yes"}}, "spec": {"volumeName": "v"}, "status": {"phase": "Bound"}});
    let (lines, events) = decide(claim(bound.clone()), vec![], vec![]);
    assert!(lines[0].contains("\"phase\":\"Lost\"") && events[0].starts_with("ClaimLost: "));
    let mut lost = bound.clone();
    lost["status"]["phase"] = json!("Lost");
    assert_eq!(decide(claim(lost), vec![], vec![]), (vec![], vec![]));
    let own = json!({"spec": {"claimRef": {"namespace": "ns", "name": "c", "uid": "u1"}}, "status": {"phase": "Bound"}});
    let mut bound = bound;
    bound["status"]["accessModes"] = json!(["ReadWriteOnce", "ReadOnlyMany"]);
    let all_is_well = decide(
        claim(bound.clone()),
        vec![volume("v", "4Gi", own.clone())],
        vec![],
    );
    assert_eq!(all_is_well, (vec![], vec![]));

    let mut edited = own;
    edited["spec"]["accessModes"] = json!(["ReadWriteMany"]);
    let (lines, _) = decide(claim(bound), vec![volume("v", "4Gi", edited)], vec![]);
    assert_eq!(
        lines,
        [
            r#"write persistentvolumeclaims/status ns/c {"status":{"accessModes":["ReadWriteMany"]}}"#
        ]
    );
}

#[test]
fn volumes_follow_their_claims() {
    let follow = |extra: Value, claim: Option<PersistentVolumeClaim>| {
        let observed = ObservedVolume {
            volume: volume("v", "4Gi", extra),
            claim: claim.map(Arc::new),
        };
        VolumeBinder::reconcile(&observed, at(0)).lines().join("; ")
    };
    let fresh = json!({"status": {"phase": null}});
    assert!(follow(fresh, None).contains("\"phase\":\"Available\""));
    let reference = json!({"claimRef": {"namespace": "ns", "name": "c", "uid": "u1"}});
    let bound = json!({"spec": reference, "status": {"phase": "Bound"}});
    let here = claim(json!({"spec": {"volumeName": "v"}}));
    assert_eq!(follow(bound.clone(), Some(here)), "");
    assert!(follow(bound.clone(), None).contains("\"phase\":\"Released\""));
    let newer = claim(json!({"metadata": {"uid": "u2"}, "spec": {"volumeName": "v"}}));
    assert!(follow(bound.clone(), Some(newer)).contains("\"phase\":\"Released\""));
    let elsewhere = claim(json!({"spec": {"volumeName": "w"}}));
    let freed = follow(bound.clone(), Some(elsewhere.clone()));
    assert!(freed.contains("\"uid\":null") && freed.contains("\"phase\":\"Available\""));
    let mut delete = bound;
    delete["spec"]["persistentVolumeReclaimPolicy"] = json!("Delete");
    assert!(follow(delete.clone(), None).contains("\"phase\":\"Failed\""));
    let mut with_driver = delete.clone();
    with_driver["spec"]["csi"] = json!({"driver": "x.test/y", "volumeHandle": "h"});
    assert!(follow(with_driver, None).contains("\"phase\":\"Released\""));
    delete["metadata"] = json!({"annotations": {PROVISIONED_BY: "x.test/y"}});
    assert!(follow(delete.clone(), None).contains("\"phase\":\"Released\""));
    // No other claim gets a volume that was provisioned for this one.
    let unneeded = follow(delete, Some(elsewhere));
    assert!(unneeded.contains("\"phase\":\"Released\"") && !unneeded.contains("claimRef"));
}

#[test]
fn a_late_claim_names_the_pods_that_it_waits_for() {
    let claim = claim(json!({}));
    let message = |pods: &[&str]| {
        let pods: Vec<String> = pods.iter().map(|pod| (*pod).to_owned()).collect();
        waits_for(&claim, &pods).message
    };
    assert_eq!(
        message(&[]),
        "waiting for first consumer to be created before binding"
    );
    assert_eq!(message(&["a"]), "waiting for pod a to be scheduled");
    assert_eq!(message(&["a", "b"]), "waiting for pods a,b to be scheduled");
}

#[tokio::test(start_paused = true)]
async fn a_lost_claim_is_bound_again_when_its_volume_comes_back() {
    let server = sampan_client::testing::FakeServer::new();
    let client = server.client();
    let context = crate::fixtures::context(&server);
    tokio::spawn((crate::context::entry::<ClaimBinder>().run)(Arc::clone(
        &context,
    )));
    // The clock is paused, so a sleep ends only once the controller is idle.
    let settled_phase = async || {
        tokio::time::sleep(std::time::Duration::from_secs(60)).await;
        phase_of(&server.all::<PersistentVolumeClaim>()[0]).map(str::to_owned)
    };

    let restored = claim(json!({
        "metadata": {"resourceVersion": null, "annotations": {BIND_COMPLETED: "yes"}},
        "spec": {"volumeName": "v"},
    }));
    client.create(&restored).await.unwrap();
    assert_eq!(settled_phase().await.as_deref(), Some("Lost"));

    client
        .create(&*volume("v", "4Gi", json!({})))
        .await
        .unwrap();
    assert_eq!(settled_phase().await.as_deref(), Some("Bound"));
    context.shutdown.trigger();
}

#[test]
fn the_beta_annotation_marks_a_default_class_too() {
    let marked = json!({"metadata": {"annotations": {BETA_DEFAULT_CLASS: "true"}}});
    assert_eq!(
        default_class(&[class("nfs", "x.test/y", marked)]),
        Some("nfs")
    );
}
