#![allow(clippy::unwrap_used)]

use sampan_cri::image::RunKind::{self, Adopted, First, Restart};
use sampan_util::disk;
use serde_json::json;

use super::gate::{ContainerStart, LastCopy};
use super::record::{Attempt, ImageRecord, Update};
use super::undo::{ClaimRecord, UndoError, UndoPlan, UndoSubject, UpdateChoice};
use super::workload::Images;
use super::*;

const APP: &str = "Deployment/web/app";
const INIT: &str = "Deployment/web/migrate";
/// The tag `record` of a snapshot, after one update.
const PACKED: &str = "rU_NCsIwDH6XnCdrCyr07NGjJ8VDRlMtdltZO0VG3910Q7x4EiGH5Eu-n0xg-6HFBFpVEDBdQQNU4Fq8UAQ9wY6C758tdal-UFNjCAXtsCW-ZKQcG27jFdV6o1ExYByT0wdUkDOr92YRH4PBVNRP08KVltGb60q_LHlObrZQQm1XQnIdhNBzHeEtVtwb4g_ol6jyS1Q5R0WbaPjv9xadH0vObvSeWXHv7jxZ9JHyOb8A";

/// A version of the moving tag `web`.
fn image(version: u32) -> ContainerImage {
    ContainerImage {
        name: "web".into(),
        id: format!("sha256:a{version}"),
        digest: format!("sha256:{version}"),
    }
}

/// Starts a container as a node does, and returns whether it waited for a snapshot.
fn start(history: &mut ImageRecord, key: &str, version: u32, pod: &str, run: RunKind) -> bool {
    let start = ContainerStart {
        key: key.into(),
        image: image(version),
        pod: pod.into(),
        run,
    };
    let is_fresh =
        |last: &Update| Timestamp::now().duration_since(last.time) < SignedDuration::from_mins(10);
    let last_copy = if history.updates.last().is_some_and(is_fresh) {
        LastCopy::Fresh
    } else {
        LastCopy::Older
    };
    if history.admit(&start, last_copy) {
        return false;
    }
    let update = Update {
        pod: start.pod,
        ..Update::new(Images::new(), [(start.key, start.image)].into())
    };
    history.push(history.complete(&update));
    true
}

fn after(versions: &[u32]) -> ImageRecord {
    let mut history = ImageRecord::default();
    for (pod, version) in versions.iter().enumerate() {
        start(&mut history, APP, *version, &pod.to_string(), First);
    }
    history
}

fn plan(
    histories: &[&ImageRecord],
    live: &str,
    choice: UpdateChoice,
) -> Result<Option<UndoPlan>, UndoError> {
    let claims = histories
        .iter()
        .enumerate()
        .map(|(index, history)| ClaimRecord {
            claim: index.to_string(),
            has_opted_out: false,
            is_shared: false,
            record: (*history).clone(),
        });
    let live = Images::from([(APP.to_owned(), ContainerImage::named(live))]);
    undo::plan(
        &Vec::from_iter(claims),
        &live,
        &UndoSubject::Workload("Deployment/web".into()),
        &choice,
    )
}

#[test]
fn only_the_first_container_of_an_update_waits() {
    let mut history = ImageRecord::default();
    for (what, key, version, pod, run, waits) in [
        ("a Pod from before the upgrade", APP, 1, "a", Adopted, false),
        ("the same digest", APP, 1, "b", First, false),
        ("a new init container", INIT, 2, "c", First, true),
        ("the container behind it", APP, 2, "c", First, false),
        (
            "the old Pod of a rolling update",
            APP,
            1,
            "b",
            Restart,
            false,
        ),
        ("a crash loop", APP, 2, "c", Restart, false),
        ("a moved tag", APP, 3, "c", Restart, true),
        ("a migration Job", "Job/migrate/app", 3, "d", First, false),
    ] {
        assert_eq!(start(&mut history, key, version, pod, run), waits, "{what}");
    }
    let on_other_architecture = ContainerImage {
        id: "sha256:b".into(),
        ..image(3)
    };
    assert!(on_other_architecture.is_same(&image(3)));
}

#[test]
fn an_undo_looks_past_a_rollback_of_the_images_alone() {
    let mut late = after(&[1, 2]);
    late.updates[0].time -= SignedDuration::from_hours(24);
    assert!(start(&mut late, APP, 1, "c", First));
    for history in [after(&[1, 2]), after(&[1, 2, 1]), late] {
        let plan = plan(&[&history], "web", UpdateChoice::Last)
            .unwrap()
            .unwrap();
        assert_eq!(plan.updates["0"], history.updates[0]);
        assert_eq!(plan.images[APP].reference(), "web@sha256:1");
    }
}

#[test]
fn an_undo_refuses_without_that_updates_snapshot() {
    let refusal =
        |history: &ImageRecord, live: &str| plan(&[history], live, UpdateChoice::Last).unwrap_err();
    assert_eq!(refusal(&after(&[1]), "web"), UndoError::NoUpdate);
    let mut history = after(&[1, 2, 3]);
    assert!(matches!(
        refusal(&history, "web:4"),
        UndoError::Unrecorded { .. }
    ));
    history.updates[1].failure = Some("no space".into());
    assert!(matches!(
        refusal(&history, "web"),
        UndoError::NoSnapshot { .. }
    ));
}

#[test]
fn a_replica_that_the_rollout_has_not_reached_keeps_its_data() {
    let plan = plan(
        &[&after(&[1, 2]), &after(&[1, 2, 3]), &after(&[2, 3])],
        "web",
        UpdateChoice::Last,
    );
    assert_eq!(
        Vec::from_iter(plan.unwrap().unwrap().updates.into_keys()),
        ["1", "2"]
    );
}

#[test]
fn a_repeated_undo_changes_nothing_and_a_redo_returns() {
    let mut history = after(&[1, 2]);
    let undo = Update::pending_undo([(APP.to_owned(), image(1))].into());
    history.push(history.complete(&undo));
    assert_eq!(
        plan(&[&history], "web", UpdateChoice::Redo),
        Err(UndoError::NoUndo)
    );

    history.finish_undo();
    assert!(!start(&mut history, APP, 1, "c", First));
    assert_eq!(
        plan(&[&history], "web@sha256:1", UpdateChoice::Last),
        Ok(None)
    );
    let redo = plan(&[&history], "web@sha256:1", UpdateChoice::Redo)
        .unwrap()
        .unwrap();
    assert_eq!(redo.updates["0"].id, undo.id);
    assert_eq!(redo.images[APP].reference(), "web@sha256:2");
}

#[test]
fn the_last_three_of_a_volume_stay_for_30_days() {
    let now = Timestamp::now();
    let all = [
        ("a", 1),
        ("a", 2),
        ("a", 3),
        ("a", 4),
        ("a", -400),
        ("b", 29),
        ("b", 31),
    ]
    .map(|(volume, days)| Snapshot {
        volume: volume.into(),
        run: format!("{days}"),
        time: now - SignedDuration::from_hours(24 * days),
        ..Snapshot::default()
    });
    let expired = all
        .iter()
        .filter(|snapshot| is_expired(snapshot, &all, now, Duration::MAX));
    assert!(
        !is_expired(&all[6], &all, now, Duration::from_hours(1)),
        "just restarted"
    );
    assert_eq!(
        Vec::from_iter(expired.map(|snapshot| snapshot.run.as_str())),
        ["4", "31"]
    );
}

#[test]
fn the_tool_that_owns_a_workload_is_named() {
    let flux =
        json!({"helm.toolkit.fluxcd.io/name": "web", "helm.toolkit.fluxcd.io/namespace": "flux"});
    for (metadata, command) in [
        (
            json!({"labels": flux}),
            "flux suspend helmrelease web -n flux",
        ),
        (
            json!({"annotations": {"argocd.argoproj.io/tracking-id": "web:apps/Deployment:a/b"}}),
            "argocd app set web ",
        ),
        (
            json!({"annotations": {"meta.helm.sh/release-name": "web"}}),
            "helm rollback web",
        ),
    ] {
        assert!(
            workload::advice(&json!({"metadata": metadata}))
                .unwrap()
                .contains(command)
        );
    }
}

#[test]
fn the_records_of_format_1_are_read() {
    let text = r#"{"format":1,"path":"/v","pod":"a","images":{"Deployment/web/app":{"name":"web","id":"sha256:a2","digest":"sha256:2"}},
        "updates":[{"id":"1f","kind":"update","time":"2027-01-01T00:00:00Z","pod":"b","failure":null,"isLive":true,
        "before":{"Deployment/web/app":{"name":"web","id":"sha256:a1","digest":"sha256:1"}},
        "after":{"Deployment/web/app":{"name":"web","id":"sha256:a2","digest":"sha256:2"}}}]}"#;
    let read: ImageRecord = disk::parse_record("history", text, released::FORMAT).unwrap();
    assert_eq!(json!(read), text.parse::<serde_json::Value>().unwrap());
    assert_eq!(read.updates[0].versions(), "from web (1) to web (2)");
}

fn app(version: u32) -> Images {
    [(APP.to_owned(), image(version))].into()
}

#[test]
fn retries_and_undos_displace_no_update() {
    let mut history = after(&[1, 2]);
    let first = history.updates[0].clone();
    for (pod, version) in [1, 2].repeat(20).into_iter().enumerate() {
        assert!(start(
            &mut history,
            APP,
            version,
            &format!("retry-{pod}"),
            First
        ));
    }
    assert_eq!(history.updates.len(), 1 + KEEP_LAST);
    for version in [1, 2, 1, 2, 1, 2] {
        let undo = history.complete(&Update::pending_undo(app(version)));
        history.push(undo);
        history.finish_undo();
    }
    assert_eq!(history.updates[0], first);
    let all = Vec::from_iter(history.updates.into_iter().map(|update| Snapshot {
        run: update.id.clone(),
        time: update.time,
        update: Some(Box::new(update)),
        ..Snapshot::default()
    }));
    assert!(!is_expired(&all[0], &all, Timestamp::now(), Duration::MAX));
}

#[test]
fn an_undo_takes_back_a_redo() {
    let mut history = after(&[1, 2, 3]);
    for (version, expected) in [(2, None), (1, None), (3, Some(image(1))), (1, None)] {
        history.push(history.complete(&Update::pending_undo(app(version))));
        history.finish_undo();
        let next = plan(&[&history], "web", UpdateChoice::Last).unwrap();
        assert_eq!(next.map(|next| next.images[APP].to.clone()), expected);
    }
}

#[test]
fn a_declined_update_leaves_no_record() {
    let earlier = after(&[1, 2]);
    let mut history = earlier.clone();
    let declined = Update::new(app(2), app(3));
    history.push(declined.clone());
    for _ in 0..2 {
        history.withdraw(&declined.id);
        assert_eq!(history, earlier);
    }
}

#[test]
fn a_reported_image_is_checked() {
    let to = |name: &str| undo::ImageRevert {
        from: image(2),
        to: ContainerImage::named(name),
    };
    let good = to("web:1@sha256:1");
    assert!(good.is_well_formed(APP) && !good.is_foreign(&[image(2)]));
    for name in ["", "web\nother", "web@other"] {
        assert!(!to(name).is_well_formed(APP), "{name}");
    }
    assert!(to("other").is_foreign(&[image(2)]) && to("other").is_foreign(&[]));
    assert!(good.is_listed(&["r.test/web@sha256:1".into()]));
    assert!(!good.is_listed(&["r.test/web:1".into()]));
}

#[test]
fn another_version_under_the_name_of_an_update_is_no_retry() {
    let named = |name| Images::from([(APP.to_owned(), ContainerImage::named(name))]);
    let mut history = ImageRecord::default();
    history.push(Update::new(named("web:old"), named("web")));
    assert!(!start(&mut history, APP, 2, "a", First));
    assert!(start(&mut history, APP, 3, "b", First));
}

fn chosen(history: &ImageRecord, choice: UpdateChoice) -> Update {
    plan(&[history], "web", choice).unwrap().unwrap().updates["0"].clone()
}

#[test]
fn an_undo_of_a_retry_keeps_the_writes_since_the_first_attempt() {
    let mut rolling = after(&[1, 2]);
    let again = ContainerStart {
        key: APP.into(),
        image: image(2),
        pod: "again".into(),
        run: First,
    };
    rolling.record_unseen_rollback(&again);
    assert!(start(&mut rolling, APP, 2, "again", First));
    assert_eq!(rolling.retried_from(&again), None);

    for history in [after(&[1, 2, 1, 2]), rolling] {
        let [first, _, retry] = &history.updates[..] else {
            panic!("{history:?}")
        };
        assert_eq!(json!(retry)["attempt"], "repeat");
        assert_eq!(chosen(&history, UpdateChoice::Last), *retry);
        assert_eq!(
            chosen(&history, UpdateChoice::Named(first.id.clone())),
            *first
        );
    }
}

#[test]
fn an_undo_returns_to_before_the_run_or_the_command_that_began_the_update() {
    for key in ["Pod/web-run/app", APP] {
        let mut history = after(&[1]);
        history.push(history.complete(&Update::new(app(1), [(key.to_owned(), image(2))].into())));
        let first = history.updates[0].clone();
        for _ in 0..5 {
            history.push(history.complete(&Update::new(app(1), app(2))));
        }
        let stored: Attempt = serde_json::from_value(json!({"continues": first.id})).unwrap();
        assert_eq!(history.updates.last().unwrap().attempt, stored);

        let plan = plan(&[&history], "web", UpdateChoice::Last)
            .unwrap()
            .unwrap();
        assert_eq!(plan.updates["0"], first);
        assert_eq!(plan.images[APP].to, image(1));
    }
}

#[test]
fn a_new_machine_learns_only_the_updates_that_the_cluster_has_had() {
    let uploaded = after(&[1, 2, 3]).updates;
    for version in [1, 2, 3] {
        let mut history = after(&[version]);
        let live = [(
            APP.to_owned(),
            ContainerImage::named(&image(version).pinned()),
        )]
        .into();
        history.add_uploaded(uploaded.clone(), &live);
        assert_eq!(history.updates, uploaded[..version as usize - 1]);
    }
}

#[test]
fn a_retried_hook_gets_a_snapshot_and_after_a_day_the_owner_chooses() {
    for hours in [1, 48] {
        let mut history = after(&[1]);
        assert!(start(&mut history, "Job/hook/app", 2, "first", First));
        history.updates[0].time -= SignedDuration::from_hours(hours);
        assert!(start(&mut history, "Job/hook/app", 2, "second", First));
        assert!(!start(&mut history, APP, 2, "app", First));
        if hours < 24 {
            assert_eq!(chosen(&history, UpdateChoice::Last), history.updates[0]);
        } else {
            let refusal = plan(&[&history], "web", UpdateChoice::Last);
            assert!(
                matches!(refusal, Err(UndoError::OldCopy { .. })),
                "{refusal:?}"
            );
        }
        for step in &history.updates {
            assert_eq!(
                chosen(&history, UpdateChoice::Named(step.id.clone())),
                *step
            );
        }
    }
}

/// Lets the last copy become too old to serve another start.
fn let_an_hour_pass(history: &mut ImageRecord) {
    for update in &mut history.updates {
        update.time -= SignedDuration::from_hours(1);
    }
}

#[test]
fn no_sidecar_and_no_later_step_displaces_the_clean_copy() {
    const SIDECAR: &str = "Deployment/proxy/sidecar";
    let mut history = after(&[1]);
    start(&mut history, SIDECAR, 7, "0", First);
    assert!(start(&mut history, "Job/migrate/app", 2, "job", First));
    let clean = history.updates[0].id.clone();
    for (key, version) in [(SIDECAR, 8), (APP, 2)] {
        let_an_hour_pass(&mut history);
        assert!(start(&mut history, key, version, key, First));
    }
    assert_eq!(chosen(&history, UpdateChoice::Last).id, clean);
}

#[test]
fn a_rollback_in_steps_is_no_update() {
    const WORKER: &str = "Deployment/worker/app";
    let mut history = after(&[1]);
    start(&mut history, WORKER, 1, "0", First);
    for (pod, (key, version)) in [(APP, 2), (WORKER, 2), (APP, 1), (WORKER, 1)]
        .into_iter()
        .enumerate()
    {
        let_an_hour_pass(&mut history);
        assert!(start(
            &mut history,
            key,
            version,
            &format!("pod-{pod}"),
            First
        ));
    }
    assert_eq!(chosen(&history, UpdateChoice::Last), history.updates[0]);
}

#[test]
fn only_an_image_that_the_data_has_left_behind_has_a_successor() {
    let successor = |history: &ImageRecord, version| {
        let start = ContainerStart {
            key: APP.into(),
            image: image(version),
            pod: String::new(),
            run: Restart,
        };
        history.successor_of(&start).cloned()
    };
    let long = after(&Vec::from_iter(1..10));
    assert_eq!(
        [1, 9, 10].map(|version| successor(&long, version)),
        [Some(image(9)), None, None]
    );

    let mut undone = after(&[1, 2]);
    undone.push(undone.complete(&Update::pending_undo(app(1))));
    undone.finish_undo();
    assert_eq!(successor(&undone, 2), None);

    let mut before_retry = after(&[1, 2, 1]);
    assert_eq!(successor(&before_retry, 2), Some(image(1)));
    before_retry.later.push(Update::new(app(1), app(2)));
    assert_eq!(successor(&before_retry, 2), None);
}

#[test]
fn a_command_of_a_restored_cluster_does_not_pair_the_old_image_with_newer_data() {
    let mut redone = after(&[1, 2]);
    for version in [1, 2] {
        redone.push(redone.complete(&Update::pending_undo(app(version))));
        redone.finish_undo();
    }
    let redo = redone.updates[2].clone();
    redone.push(redone.complete(&Update::new(app(1), app(2))));
    assert_eq!(chosen(&redone, UpdateChoice::Last), redo);

    assert_eq!(
        after(&[1, 2]).complete(&Update::new(app(1), app(3))).before,
        app(2)
    );
}

#[test]
fn a_wrong_clock_does_not_choose_among_volumes() {
    let mut behind = after(&[1, 2]);
    behind.updates[0].time += SignedDuration::from_hours(40 * 24);
    let ahead = after(&[2, 3]);
    let plan = plan(&[&behind, &ahead], "web", UpdateChoice::Last)
        .unwrap()
        .unwrap();
    assert_eq!(Vec::from_iter(plan.updates.values()), [&ahead.updates[0]]);
}

#[test]
fn an_interrupted_undo_serves_only_the_same_request() {
    let history = after(&[1, 2]);
    let undo = plan(&[&history], "web", UpdateChoice::Last)
        .unwrap()
        .unwrap();
    let of_0_6 = UndoPlan {
        choice: None,
        ..undo.clone()
    };
    for interrupted in [undo, of_0_6] {
        assert!(interrupted.serves(&UpdateChoice::Last));
        assert!(interrupted.serves(&UpdateChoice::Named(history.updates[0].id.clone())));
        assert!(!interrupted.serves(&UpdateChoice::Redo));
        assert!(!interrupted.serves(&UpdateChoice::Named("other".into())));
        assert_eq!(
            interrupted.summary(),
            "The earlier images and data are back."
        );
    }
}

#[test]
fn a_packed_record_of_format_2_is_read_and_stays_small() {
    let record = ImageRecord::unpack(PACKED).unwrap();
    assert_eq!(record.images, app(2));
    assert_eq!(record.updates[0].versions(), "from web (1) to web (2)");

    let long = after(&Vec::from_iter(1..20));
    let packed = long.pack();
    assert!(packed.len() < 1024, "{packed}");
    assert_eq!(ImageRecord::unpack(&packed).unwrap().updates, long.updates);
    assert_eq!(ImageRecord::unpack(&packed[..40]), None);
    assert_eq!(ImageRecord::default().pack(), "");
}

#[test]
fn volumes_return_to_the_same_step_although_only_one_saw_the_old_version_start() {
    let steps = [(); 2].map(|()| Update::new(app(1), app(2)));
    let [files, database] = [true, false].map(|has_restart| {
        let mut history = after(&[1]);
        history.push(history.complete(&steps[0]));
        assert!(!has_restart || start(&mut history, APP, 1, "old", First));
        history.push(history.complete(&steps[1]));
        history
    });
    let plan = plan(&[&files, &database], "web", UpdateChoice::Last)
        .unwrap()
        .unwrap();
    assert_eq!(
        [&plan.updates["0"].id, &plan.updates["1"].id],
        [&steps[0].id; 2]
    );
}

#[test]
fn a_shared_claim_stays_and_a_joint_update_of_it_is_not_halved() {
    const WORKER: &str = "Deployment/worker/app";
    let live =
        Images::from([APP, WORKER].map(|key| (key.to_owned(), ContainerImage::named("web"))));
    let undo = |history: &ImageRecord| {
        let claim = ClaimRecord {
            is_shared: true,
            record: history.clone(),
            ..ClaimRecord::default()
        };
        undo::plan(
            &[claim],
            &live,
            &UndoSubject::Workload("Deployment/web".into()),
            &UpdateChoice::Last,
        )
    };
    let mut history = after(&[1]);
    start(&mut history, WORKER, 1, "a", First);
    start(&mut history, APP, 2, "b", First);
    let plan = undo(&history).unwrap().unwrap();
    assert!(plan.updates.is_empty());
    assert_eq!(Vec::from_iter(plan.images.into_keys()), [APP]);

    start(&mut history, WORKER, 2, "c", First);
    assert!(matches!(
        undo(&history),
        Err(UndoError::UpdatedTogether { .. })
    ));
}

#[test]
fn an_update_of_a_client_copies_its_database_once_and_is_undone_with_it() {
    let mut database = ImageRecord::default();
    let named = ContainerImage::named("postgres:17");
    database.images.insert("StatefulSet/db/db".into(), named);
    let web = after(&[1, 2]);
    let undo_app = |database: &ImageRecord| {
        let claims = [("web", &web), ("db", database)].map(|(claim, history)| ClaimRecord {
            claim: claim.into(),
            record: history.clone(),
            ..ClaimRecord::default()
        });
        let subject = UndoSubject::App(
            sampan_types::app::App::of(&json!({})),
            ["Deployment/web".into(), "StatefulSet/db".into()].into(),
        );
        undo::plan(&claims, &Images::new(), &subject, &UpdateChoice::Last)
    };
    assert!(
        matches!(undo_app(&database), Err(UndoError::MissingCopy { claim, .. }) if claim == "db")
    );

    let mut start = client::ClientStart {
        key: APP.into(),
        image: image(2),
        previous: Some(image(1)),
        pod: "1".into(),
        ..Default::default()
    };
    assert!(!database.admit_client(&start, LastCopy::Fresh));
    database.push(database.complete(&web.updates[0]));
    let plan = undo_app(&database).unwrap().unwrap();
    assert_eq!(Vec::from_iter(plan.updates.keys()), ["db", "web"]);
    assert_eq!(Vec::from_iter(plan.images.keys()), [APP]);

    start.pod = "second replica".into();
    assert!(database.admit_client(&start, LastCopy::Fresh));
    start.may_be_retry = true;
    start.peers = ["1".to_owned()].into();
    assert!(database.admit_client(&start, LastCopy::Fresh));
    start.peers.clear();
    assert!(!database.admit_client(&start, LastCopy::Fresh));
}

#[test]
fn a_new_init_container_is_an_update_and_a_copy_after_it_is_too_late() {
    let labels = json!({"app.kubernetes.io/instance": "wiki"});
    let owned = json!({"name": "web-0", "ownerReferences": [{"controller": true, "kind": "StatefulSet", "name": "web"}]});
    let old = json!({"containers": [{"name": "app", "image": "web:1"}]});
    let new = json!({"nodeName": "pi", "initContainers": [{"name": "migrate", "image": "web:2"}], "containers": [{"name": "app", "image": "web:2"}]});
    let database = json!({"volumes": [{"name": "v", "persistentVolumeClaim": {"claimName": "db"}}], "containers": [{"volumeMounts": [{"name": "v"}]}]});
    let mut objects = [
        json!({"kind": "Pod", "metadata": owned, "spec": new}),
        json!({"kind": "ReplicaSet", "revision": 1, "metadata": owned, "spec": {"template": {"spec": old}}}),
        json!({"kind": "ReplicaSet", "revision": 2, "metadata": owned, "spec": {"template": {"spec": new}}}),
        json!({"kind": "StatefulSet", "metadata": {"name": "web", "labels": labels}, "status": {"updateRevision": "2"}}),
        json!({"kind": "StatefulSet", "metadata": {"name": "db", "labels": labels}, "spec": {"template": {"spec": database}}}),
    ];
    let has_run = |container: &str, node: &str, objects: &[serde_json::Value]| {
        let notice = client::StartNotice {
            pod: "web-0".into(),
            container: container.into(),
            image: ContainerImage {
                name: "web:2".into(),
                ..image(2)
            },
            ..Default::default()
        };
        client::plan(&notice, node, objects, &["db"]).map(|(start, _)| start.has_run)
    };
    assert_eq!(has_run("migrate", "pi", &objects), Some(false));
    assert_eq!(has_run("migrate", "another node", &objects), None);

    objects[0]["status"] = json!({"initContainerStatuses": [{"name": "migrate", "containerID": "1", "imageID": "web@sha256:2"}]});
    assert_eq!(has_run("app", "pi", &objects), Some(true));
}

#[test]
fn a_projects_volume_without_a_record_needs_a_decision() {
    let mut claims =
        [("web", after(&[1, 2])), ("db", ImageRecord::default())].map(|(claim, history)| {
            ClaimRecord {
                claim: claim.into(),
                record: history,
                ..ClaimRecord::default()
            }
        });
    let plan = undo::plan(
        &claims,
        &Images::new(),
        &UndoSubject::Project,
        &UpdateChoice::Last,
    )
    .unwrap()
    .unwrap();
    let both = ["web".into(), "db".into()].into();
    assert!(
        matches!(plan.check_covers(&claims, &both), Err(UndoError::MissingCopy { claim, .. }) if claim == "db")
    );
    assert_eq!(plan.check_covers(&claims, &["web".into()].into()), Ok(()));
    claims[1].has_opted_out = true;
    assert_eq!(plan.check_covers(&claims, &both), Ok(()));
}

#[test]
fn the_advice_for_a_rollback_names_its_workload() {
    let advice = |kind: &str, annotations: serde_json::Value| {
        let metadata =
            serde_json::json!({"name": "web", "namespace": "home", "annotations": annotations});
        super::workload::rollback_advice(&[
            &serde_json::json!({"kind": kind, "metadata": metadata}),
        ])
    };
    let none = || serde_json::Value::Null;
    assert!(
        advice("Deployment", none()).ends_with("`kubectl rollout undo deployment/web -n home`")
    );
    assert_eq!(advice("CronJob", none()), "apply its earlier manifest");
    let release = serde_json::json!({"meta.helm.sh/release-name": "$(id)"});
    assert!(advice("Deployment", release).ends_with("`helm rollback '$(id)' -n home`"));
}
