#![allow(clippy::unwrap_used)]

use serde_json::{Value, json};

use super::*;
use crate::fixtures::{at, make_ready, object};

fn set(replicas: i32, image: &str) -> StatefulSet {
    object(json!({
        "metadata": {"namespace": "ns", "name": "web", "uid": "uid-web", "generation": 1},
        "spec": {
            "replicas": replicas,
            "serviceName": "web",
            "selector": {"matchLabels": {"app": "web"}},
            "template": {
                "metadata": {"labels": {"app": "web"}},
                "spec": {"containers": [{"name": "c", "image": image}]},
            },
            "updateStrategy": {"type": "RollingUpdate", "rollingUpdate": {"partition": 0}},
            "volumeClaimTemplates": [{"metadata": {"name": "data"}, "spec": {}}],
        },
    }))
}

#[derive(Default)]
struct World {
    pods: Vec<Pod>,
    claims: Vec<PersistentVolumeClaim>,
    revisions: Vec<ControllerRevision>,
}

fn change_one<K: serde::Serialize + serde::de::DeserializeOwned>(one: &mut K, change: &Value) {
    let mut whole = sampan_client::json::to_value(one);
    sampan_client::json::merge(&mut whole, change);
    *one = object(whole);
}

impl World {
    fn plan(&self, set: &StatefulSet) -> Plan {
        let observed = Observed {
            selector: selector_of(&set.spec.selector),
            set: Arc::new(set.clone()),
            pods: self.pods.iter().cloned().map(Arc::new).collect(),
            claims: self
                .claims
                .iter()
                .map(|claim| {
                    (
                        owner::name(&claim.metadata).to_owned(),
                        Arc::new(claim.clone()),
                    )
                })
                .collect(),
            revisions: history::RevisionCandidates::all(&self.revisions),
        };
        StatefulSetController::reconcile(&observed, at(1000))
    }

    /// Carries a plan out; pods become ready at once.
    fn run(&mut self, set: &mut StatefulSet) -> Vec<String> {
        let plan = self.plan(set);
        for step in plan.actions.iter().chain(&plan.status) {
            match &step.action {
                Action::Create { object, target } => self.create(&target.resource.resource, object),
                Action::Delete { target, .. } => {
                    self.pods.retain(|pod| pod.metadata.name != target.name);
                }
                Action::Make { .. } => {}
                Action::Write { target, change, .. } => match &*target.resource.resource {
                    "statefulsets" => change_one(set, change),
                    "persistentvolumeclaims" => {
                        let mut claims = self.claims.iter_mut();
                        let claim = claims.find(|claim| claim.metadata.name == target.name);
                        change_one(claim.unwrap(), change);
                    }
                    _ => {}
                },
            }
        }
        let lines = plan.lines().into_iter();
        lines.filter(|line| line.contains(" pods ")).collect()
    }

    fn create(&mut self, plural: &str, made: &Value) {
        match plural {
            "pods" => {
                let mut pod: Pod = object(made.clone());
                pod.metadata.uid = pod.metadata.name.clone();
                pod.status = Some(Default::default());
                make_ready(&mut pod, at(0));
                self.pods.push(pod);
            }
            "persistentvolumeclaims" => self.claims.push(object(made.clone())),
            _ => self.revisions.push(object(made.clone())),
        }
    }
}

#[test]
fn pods_come_one_after_the_other_with_their_claims() {
    let (mut world, mut set) = (World::default(), set(3, "a"));
    assert_eq!(world.run(&mut set), ["create pods ns/web-0"]);
    assert_eq!(world.claims[0].metadata.name.as_deref(), Some("data-web-0"));
    assert_eq!(world.run(&mut set), ["create pods ns/web-1"]);
    world.pods[1].status.as_mut().unwrap().conditions = None;
    assert!(world.run(&mut set).is_empty(), "web-1 is not ready");
    make_ready(&mut world.pods[1], at(0));
    assert_eq!(world.run(&mut set), ["create pods ns/web-2"]);
    assert!(world.run(&mut set).is_empty());
    let pod = &world.pods[2];
    let spec = pod.spec.as_ref().unwrap();
    assert_eq!(spec.hostname.as_deref(), Some("web-2"));
    assert_eq!(spec.subdomain.as_deref(), Some("web"));
    assert_eq!(
        pod.metadata.labels.as_ref().unwrap()["apps.kubernetes.io/pod-index"],
        "2"
    );
    let status = set.status.unwrap();
    assert_eq!((status.replicas, status.ready_replicas), (3, Some(3)));
}

#[test]
fn a_deleted_revision_returns_under_its_name_and_replaces_no_pod() {
    let (mut world, mut set) = (World::default(), set(1, "a"));
    world.run(&mut set);
    let deleted = world.revisions.remove(0);
    assert_eq!(world.run(&mut set), [""; 0]);
    assert_eq!(world.revisions[0].metadata.name, deleted.metadata.name);
}

#[test]
fn the_history_limit_holds_whether_or_not_a_pod_can_be_created() {
    let (mut world, mut set) = (World::default(), set(1, "a"));
    set.spec.revision_history_limit = Some(0);
    for image in ["a", "b", "a"] {
        let template = json!({"spec": {"containers": [{"name": "c", "image": image}]}});
        change_one(&mut set, &json!({"spec": {"template": template}}));
        world.run(&mut set);
        world.pods.clear();
    }

    let plan = world.plan(&set);
    let lines = plan.lines();
    let place = |start: &str| lines.iter().position(|line| line.starts_with(start));
    let deletion = place("delete controllerrevisions").unwrap();
    assert!(deletion < place("create pods").unwrap(), "{lines:?}");
    assert!(plan.actions[deletion].stands_alone);
}

#[test]
fn a_finished_pod_does_not_hold_up_scaling_down() {
    let (mut world, mut set) = (World::default(), set(3, "a"));
    while !world.run(&mut set).is_empty() {}
    for pod in &mut world.pods[1..] {
        pod.status.as_mut().unwrap().phase = Some("Failed".to_owned());
    }
    set.spec.replicas = Some(1);
    assert_eq!(world.run(&mut set), ["delete pods ns/web-2"]);
    assert_eq!(world.run(&mut set), ["delete pods ns/web-1"]);
}

#[test]
fn any_number_of_replicas_is_planned_in_bursts() {
    let (mut world, mut many) = (World::default(), set(i32::MAX, "a"));
    let spec = &mut many.spec;
    spec.pod_management_policy = Some("Parallel".to_owned());
    spec.volume_claim_templates = None;
    spec.ordinals = Some(object(json!({"start": 7})));
    let first = world.run(&mut many);
    assert!(
        first.len() <= 500 && first[0] == "create pods ns/web-7",
        "{}",
        first.len()
    );
    let second = world.run(&mut many);
    assert_eq!(second[0], format!("create pods ns/web-{}", 7 + first.len()));
}

#[test]
fn scaling_down_takes_the_highest_first() {
    let (mut world, mut three) = (World::default(), set(3, "a"));
    for _ in 0..3 {
        world.run(&mut three);
    }
    three.spec.replicas = Some(1);
    assert_eq!(world.run(&mut three), ["delete pods ns/web-2"]);
    assert_eq!(world.run(&mut three), ["delete pods ns/web-1"]);
    assert!(world.run(&mut three).is_empty());
    assert_eq!(world.claims.len(), 3, "claims are kept");
}

#[test]
fn in_parallel_all_come_at_once() {
    let (mut world, mut set) = (World::default(), set(2, "a"));
    set.spec.pod_management_policy = Some("Parallel".to_owned());
    assert_eq!(world.run(&mut set).len(), 2);
}

#[test]
fn updates_go_from_the_highest_down_to_the_partition() {
    let (mut world, mut first) = (World::default(), set(3, "a"));
    for _ in 0..4 {
        world.run(&mut first);
    }
    let mut second = set(3, "b");
    second.status = first.status.clone();
    let strategy = json!({"type": "RollingUpdate", "rollingUpdate": {"partition": 1}});
    second.spec.update_strategy = object(strategy);
    assert_eq!(world.run(&mut second), ["delete pods ns/web-2"]);
    assert_eq!(world.run(&mut second), ["create pods ns/web-2"]);
    assert_eq!(world.run(&mut second), ["delete pods ns/web-1"]);
    assert_eq!(world.run(&mut second), ["create pods ns/web-1"]);
    assert!(
        world.run(&mut second).is_empty(),
        "web-0 is below the partition"
    );
    let status = second.status.clone().unwrap();
    assert_eq!(
        (status.current_replicas, status.updated_replicas),
        (Some(1), Some(2))
    );
    assert_ne!(status.current_revision, status.update_revision);
    second.spec.update_strategy = None;
    assert_eq!(world.run(&mut second), ["delete pods ns/web-0"]);
    world.run(&mut second);
    world.run(&mut second);
    let status = second.status.unwrap();
    assert_eq!(status.current_revision, status.update_revision);
}

#[test]
fn a_failed_pod_is_made_anew() {
    let (mut world, mut set) = (World::default(), set(1, "a"));
    world.run(&mut set);
    world.pods[0].status.as_mut().unwrap().phase = Some("Failed".to_owned());
    assert_eq!(world.run(&mut set), ["delete pods ns/web-0"]);
    assert_eq!(world.run(&mut set), ["create pods ns/web-0"]);
}

/// Two pods, and a policy for their claims.
fn retaining(scaled: &str, deleted: &str) -> (World, StatefulSet) {
    let (mut world, mut set) = (World::default(), set(2, "a"));
    let policy = json!({"whenScaled": scaled, "whenDeleted": deleted});
    let spec = &mut set.spec;
    spec.persistent_volume_claim_retention_policy = object(policy);
    world.run(&mut set);
    world.run(&mut set);
    (world, set)
}

fn owners(claim: &PersistentVolumeClaim) -> Vec<(String, Option<bool>)> {
    let owners = claim.metadata.owner_references.iter().flatten();
    owners
        .map(|one| (one.uid.clone(), one.controller))
        .collect()
}

#[test]
fn claims_can_be_made_to_go_with_pods() {
    let (mut world, mut set) = retaining("Delete", "Retain");
    assert!(owners(&world.claims[1]).is_empty());
    set.spec.replicas = Some(1);
    assert_eq!(world.run(&mut set), ["delete pods ns/web-1"]);
    assert_eq!(owners(&world.claims[1]), [("web-1".to_owned(), Some(true))]);
    // The next pod does not get what the garbage collector is about to delete.
    set.spec.replicas = Some(2);
    assert!(world.run(&mut set).is_empty());
    world.claims.remove(1);
    assert_eq!(world.run(&mut set), ["create pods ns/web-1"]);
    assert_eq!(world.claims.len(), 2);
}

#[test]
fn claims_can_be_made_to_go_with_the_set() {
    let (mut world, mut set) = retaining("Retain", "Delete");
    let ours = [("uid-web".to_owned(), Some(true))];
    assert_eq!(owners(&world.claims[1]), ours);
    // A reference that an older release made does not count.
    let references = world.claims[1].metadata.owner_references.as_mut().unwrap();
    references[0].controller = None;
    // Nor does the policy where another controller is in charge.
    world.claims[0].metadata.owner_references = object(json!([{"apiVersion": "example.com/v1",
        "kind": "Backup", "name": "b", "uid": "uid-b", "controller": true}]));
    world.run(&mut set);
    assert_eq!(owners(&world.claims[1]), ours);
    assert_eq!(owners(&world.claims[0]), [("uid-b".to_owned(), Some(true))]);
    // What an earlier set of this name owned is the garbage collector's.
    set.metadata.uid = Some("uid-later".to_owned());
    world.run(&mut set);
    assert_eq!(owners(&world.claims[1]), ours);
}

#[test]
fn claims_get_the_owners_that_their_template_shares_with_the_set() {
    let broker = |uid: &str| {
        json!({"apiVersion": "example.com/v1", "kind": "Broker", "name": "mq",
            "uid": uid, "controller": true})
    };
    let create = |uid_in_template: &str, when_deleted: &str| {
        let (mut world, mut set) = (World::default(), set(1, "a"));
        let template =
            json!({"metadata": {"name": "data", "ownerReferences": [broker(uid_in_template)]}});
        let change = json!({
            "metadata": {"ownerReferences": [broker("live")]},
            "spec": {
                "volumeClaimTemplates": [template],
                "persistentVolumeClaimRetentionPolicy": {"whenDeleted": when_deleted},
            },
        });
        change_one(&mut set, &change);
        let events = world.plan(&set).events;
        let warns = events
            .iter()
            .any(|event| event.reason == "ClaimOwnerIgnored");
        world.run(&mut set);
        let references = world.claims[0].metadata.owner_references.iter().flatten();
        let uids: Vec<&str> = references.map(|owner| owner.uid.as_str()).collect();
        (uids.join(","), warns)
    };

    assert_eq!(create("live", "Retain"), ("live".into(), false));
    assert_eq!(
        create("live", "Delete"),
        ("live".into(), false),
        "one controller"
    );
    assert_eq!(create("before-a-restore", "Retain"), (String::new(), true));
    assert_eq!(
        create("before-a-restore", "Delete"),
        ("uid-web".into(), true)
    );
}

#[test]
fn a_pod_waits_until_a_claim_that_goes_is_gone() {
    let (mut world, mut set) = retaining("Retain", "Retain");
    world.pods.pop();
    world.claims[1].metadata.deletion_timestamp =
        Some(k8s_openapi::apimachinery::pkg::apis::meta::v1::Time(at(5)));
    let plan = world.plan(&set);
    assert_eq!(
        plan.events[0].message,
        "Create Pod web-1 in StatefulSet web failed error: pvc data-web-1 is being deleted"
    );
    assert!(world.run(&mut set).is_empty());
    world.claims.pop();
    assert_eq!(world.run(&mut set), ["create pods ns/web-1"]);
}

#[test]
fn a_lost_pod_below_the_partition_comes_back_as_it_was() {
    let (mut world, mut first) = (World::default(), set(2, "a"));
    for _ in 0..3 {
        world.run(&mut first);
    }
    let mut second = set(2, "b");
    second.status = first.status.clone();
    let strategy = json!({"type": "RollingUpdate", "rollingUpdate": {"partition": 1}});
    second.spec.update_strategy = object(strategy);
    for _ in 0..3 {
        world.run(&mut second);
    }
    // All that are left have the new revision.
    world
        .pods
        .retain(|pod| owner::name(&pod.metadata) == "web-1");
    for _ in 0..2 {
        world.run(&mut second);
    }
    let pods = world.pods.iter();
    let images = pods.map(|pod| pod.spec.as_ref().unwrap().containers[0].image.as_deref());
    assert_eq!(images.collect::<Vec<_>>(), [Some("b"), Some("a")]);
}

#[test]
fn a_set_made_anew_adopts_the_past_of_its_pods() {
    let (mut world, mut first) = (World::default(), set(1, "a"));
    world.run(&mut first);
    world.pods[0].metadata.owner_references = None;
    world.revisions[0].metadata.owner_references = None;
    let mut second = set(1, "a");
    second.metadata.uid = Some("uid-second".to_owned());
    let lines = world.plan(&second).lines();
    assert!(lines[0].starts_with("write pods ns/web-0"), "{lines:?}");
    assert!(
        lines[1].starts_with("write controllerrevisions ns/web-"),
        "{lines:?}"
    );
    assert!(
        !lines.iter().any(|line| line.starts_with("create")),
        "{lines:?}"
    );
    assert!(
        !lines.iter().any(|line| line.starts_with("delete")),
        "{lines:?}"
    );
}

/// Four pods that run side by side, and a new template for them.
fn before_an_update(rolling: Value) -> (World, StatefulSet) {
    let (mut world, mut set) = (World::default(), set(4, "a"));
    let spec =
        json!({"podManagementPolicy": "Parallel", "updateStrategy": {"rollingUpdate": rolling}});
    change_one(&mut set, &json!({"spec": spec}));
    world.run(&mut set);
    world.run(&mut set);
    let template = json!({"spec": {"containers": [{"name": "c", "image": "b"}]}});
    change_one(&mut set, &json!({"spec": {"template": template}}));
    (world, set)
}

#[test]
fn parallel_pods_are_updated_one_at_a_time() {
    let (mut world, mut set) = before_an_update(json!({}));
    for ordinal in (0..4).rev() {
        assert_eq!(
            world.run(&mut set),
            [format!("delete pods ns/web-{ordinal}")]
        );
        assert_eq!(
            world.run(&mut set),
            [format!("create pods ns/web-{ordinal}")]
        );
    }
}

#[test]
fn by_default_no_healthy_pod_is_replaced_while_another_is_down() {
    let (mut world, mut set) = before_an_update(json!({}));
    world.pods[1].status.as_mut().unwrap().conditions = None;
    assert_eq!(world.run(&mut set), ["delete pods ns/web-1"]);
    assert_eq!(world.run(&mut set), ["create pods ns/web-1"]);
    assert_eq!(world.run(&mut set), ["delete pods ns/web-3"]);
}

#[test]
fn a_limit_counts_every_pod_that_is_down() {
    let (mut world, mut set) = before_an_update(json!({"maxUnavailable": "75%", "partition": 1}));
    world.pods[0].status.as_mut().unwrap().conditions = None;
    assert_eq!(
        world.run(&mut set),
        ["delete pods ns/web-3", "delete pods ns/web-2"]
    );
    assert_eq!(
        world.run(&mut set),
        ["create pods ns/web-2", "create pods ns/web-3"]
    );
    assert_eq!(world.run(&mut set), ["delete pods ns/web-1"]);
}

#[test]
fn without_a_partition_a_lost_pod_does_not_overtake_the_update() {
    let (mut world, mut set) = before_an_update(Value::Null);
    world.run(&mut set);
    let lost = world.pods.remove(0);
    assert_eq!(
        world.run(&mut set),
        ["create pods ns/web-0", "create pods ns/web-3"]
    );
    assert_eq!(revision_of(&world.pods[2]), revision_of(&lost));
    assert_ne!(revision_of(&world.pods[3]), revision_of(&lost));
}

#[test]
fn a_pod_that_fails_at_once_is_not_replaced_at_once() {
    let (mut world, mut set) = (World::default(), set(1, "a"));
    assert!(
        world.plan(&set).actions[0].only_while.is_some(),
        "no revision for a set that goes"
    );
    world.run(&mut set);
    for (made, deleted) in [(999, 0), (995, 1)] {
        let failed = json!({"metadata": {"creationTimestamp": at(made).to_string()}, "status": {"phase": "Failed"}});
        change_one(&mut world.pods[0], &failed);
        assert_eq!(world.run(&mut set).len(), deleted);
    }
}

#[test]
fn on_delete_replaces_only_what_somebody_deletes() {
    let (mut world, mut waiting) = (World::default(), set(2, "a"));
    while !world.run(&mut waiting).is_empty() {}
    let change = json!({"spec": {"updateStrategy": {"type": "OnDelete", "rollingUpdate": null},
        "template": {"spec": {"containers": [{"name": "c", "image": "b"}]}}}});
    change_one(&mut waiting, &change);
    assert!(world.run(&mut waiting).is_empty());
    world.pods.remove(0);
    assert_eq!(world.run(&mut waiting), ["create pods ns/web-0"]);
    assert!(world.run(&mut waiting).is_empty());
    let image = |pod: &Pod| pod.spec.clone().unwrap().containers.remove(0).image;
    let images: Vec<String> = world.pods.iter().filter_map(image).collect();
    assert_eq!(images, ["a", "b"]);
}

#[test]
fn pods_of_a_revision_in_an_older_encoding_stay() {
    let (mut world, mut set) = (World::default(), set(1, "a"));
    // The revision predates a default that the set has since received.
    set.spec.template.spec.as_mut().unwrap().dns_policy = Some("ClusterFirst".to_owned());
    world.run(&mut set);
    world.run(&mut set);
    let native = world.revisions[0].clone();
    let migrated = &mut world.revisions[0];
    migrated.metadata.name = Some("web-k3s".to_owned());
    migrated.data.0 = json!({"spec": {"template": {
        "$patch": "replace",
        "metadata": {"creationTimestamp": null, "labels": {"app": "web"}},
        "spec": {"containers": [{"name": "c", "image": "a", "resources": {}}]},
    }}});
    let relabel = |pod: &mut Pod, revision: &str| {
        change_one(
            pod,
            &json!({"metadata": {"labels": {REVISION_LABEL: revision}}}),
        );
    };
    relabel(&mut world.pods[0], "web-k3s");
    let plan = world.plan(&set);
    assert!(plan.actions.is_empty(), "{plan}");

    // Sampan 0.7.0 added a revision of its own after a migration, and replaced the pods.
    relabel(&mut world.pods[0], owner::name(&native.metadata));
    world.revisions.push(ControllerRevision {
        revision: Some(2),
        ..native
    });
    let plan = world.plan(&set);
    assert!(plan.actions.is_empty(), "{plan}");

    set.spec.template.spec.as_mut().unwrap().dns_policy = Some("Default".to_owned());
    assert_eq!(world.run(&mut set), ["delete pods ns/web-0"]);
}

#[test]
fn a_copy_of_a_pod_is_released_and_not_deleted() {
    let (mut world, mut set) = (World::default(), set(1, "a"));
    world.run(&mut set);
    let mut copy = world.pods[0].clone();
    copy.metadata.name = Some("web-debug".to_owned());
    world.pods.push(copy);
    let lines = world.run(&mut set);
    assert_eq!(lines.len(), 1, "{lines:?}");
    assert!(lines[0].starts_with("write pods ns/web-debug"), "{lines:?}");
    assert_eq!(set.status.as_ref().unwrap().replicas, 1);

    world.pods[1].metadata.owner_references = None;
    assert!(world.run(&mut set).is_empty());
}

#[test]
fn pods_have_the_metadata_that_names_their_set_and_ordinal() {
    let (mut world, mut set) = (World::default(), set(1, "a"));
    world.run(&mut set);
    let metadata = &mut world.pods[0].metadata;
    assert_eq!(metadata.generate_name.as_deref(), Some("web-"));

    let labels = metadata.labels.as_mut().unwrap();
    labels.remove(identity::POD_NAME_LABEL);
    labels.remove(identity::INDEX_LABEL);
    let lines = world.run(&mut set);
    assert!(lines[0].contains("pod-name\":\"web-0\""), "{lines:?}");
    assert!(lines[0].contains("pod-index\":\"0\""), "{lines:?}");
}
