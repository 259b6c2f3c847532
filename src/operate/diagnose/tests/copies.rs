//! Claims that lack data of which a copy exists.

use super::*;

const CLAIM: Kind = Kind::PersistentVolumeClaim;
const RESTORE: &str = "sampan volume restore data -n shop";

/// The Pod uses the claim `data`, and its node has these directories of that claim.
fn with_copies(copies: &[(&str, &str)]) -> World {
    let entries = copies.iter().map(|(id, reason)| {
        json!({"id": id, "claim": "shop/data", "volume": "pvc-1", "path": "/disk/pvc-1_shop_data", "reason": reason, "since": ago(60)})
    });
    let inventory = json!({"volumes": entries.collect::<Value>()}).to_string();
    let volumes = json!([{"name": "data", "persistentVolumeClaim": {"claimName": "data"}}]);
    World::healthy()
        .pi(json!({"metadata": {"annotations": {"sampan.io/unused-volumes": inventory}}}))
        .pod(json!({"spec": {"volumes": volumes}}))
}

fn bound(world: World) -> World {
    let claim = json!({"spec": {"volumeName": "pv"}, "status": {"phase": "Bound"}});
    let volume = json!({"spec": {"local": {"path": "/disk/pv"}}});
    world
        .with(CLAIM, "data", claim)
        .with(Kind::PersistentVolume, "pv", volume)
}

fn pending(world: World) -> World {
    let status = json!({"status": {"phase": "Pending", "conditions": []}});
    let waiting = json!({"state": {"waiting": {"reason": "ContainerCreating"}}});
    world.pod(status).container(waiting)
}

fn without_directory(world: World) -> World {
    let message = r#"MountVolume.SetUp failed for volume "data" : path "/disk/pv" does not exist"#;
    pending(bound(world)).event("Pod-web", 5, "FailedMount", message)
}

#[tokio::test(start_paused = true)]
async fn missing_data_leads_to_its_best_copy() {
    let world = with_copies(&[
        ("old", "replaced"),
        ("x; reboot", "trashed"),
        ("unclaimed-1", "orphaned"),
    ]);
    let lost = json!({"spec": {"volumeName": "gone"}, "status": {"phase": "Lost"}});
    for world in [
        pending(world.clone()),
        pending(world.clone()).with(CLAIM, "data", lost),
        without_directory(world),
    ] {
        for object in ["pod/web", "pvc/data"] {
            let finding = world.why(object).await.finding;
            assert!(
                finding
                    .cause
                    .contains("unclaimed on node pi, in /disk/pvc-1_shop_data")
                    && finding
                        .next
                        .to_string()
                        .starts_with(&format!("{RESTORE} --from-trash unclaimed-1"))
                    && finding.evidence.concat().contains("--from-trash old"),
                "{finding:?}"
            );
        }
    }
}

#[tokio::test(start_paused = true)]
async fn a_snapshot_comes_before_data_that_was_given_up() {
    let status = json!({"lastSuccess": ago(600)}).to_string();
    let annotations = json!({"metadata": {"annotations": {"sampan.io/backup-status": status}}});
    let world = without_directory(with_copies(&[("old", "replaced")])).with(
        Kind::PersistentVolume,
        "pv",
        annotations,
    );
    let next = world.why("pod/web").await.finding.next.to_string();
    assert!(next.starts_with(&format!("{RESTORE}   #")), "{next}");
}

#[tokio::test(start_paused = true)]
async fn a_claim_that_was_created_again_names_what_it_lacks() {
    for object in ["pod/web", "pvc/data"] {
        bound(with_copies(&[("pvc-1", "trashed")]))
            .expect(
                object,
                Layer::None,
                &format!("`{RESTORE} --from-trash pvc-1`"),
            )
            .await;
        bound(with_copies(&[("old", "replaced")]))
            .expect(object, Layer::None, "is healthy")
            .await;
    }
    let crashed = json!({"state": {"terminated": {"exitCode": 1, "startedAt": ago(20), "finishedAt": ago(10)}}});
    let world = bound(with_copies(&[("pvc-1", "trashed")])).container(crashed);
    let finding = world.why("pod/web").await.finding;
    assert_eq!(finding.layer, Layer::Container);
    assert!(
        finding.evidence.concat().contains("--from-trash pvc-1"),
        "{finding:?}"
    );
}

#[tokio::test(start_paused = true)]
async fn a_volume_that_is_behind_its_backups_has_a_command_for_either_choice() {
    let keep = "sampan volume backup data -n shop --as-newest";
    let restore = format!("{RESTORE} --snapshot 0a1b2c3d");
    for (id, next) in [("0a1b2c3d", &*restore), ("", keep), ("$(reboot)", keep)] {
        let status = json!({"newerSnapshot": {"id": id, "time": ago(600)}}).to_string();
        let annotations = json!({"metadata": {"annotations": {"sampan.io/backup-status": status}}});
        let world = bound(with_copies(&[])).with(Kind::PersistentVolume, "pv", annotations);
        let finding = world.why("pvc/data").await.finding;
        assert_eq!(finding.next.to_string(), next);
        assert!(finding.cause.contains(keep) || next == keep, "{finding:?}");
    }
}

#[tokio::test(start_paused = true)]
async fn an_update_without_a_snapshot_is_a_problem_although_the_app_works() {
    let claim = json!({"kind": "PersistentVolumeClaim", "name": "data"});
    let event =
        json!({"reason": "UpdateSnapshotFailed", "message": "no space", "involvedObject": claim});
    let world = bound(with_copies(&[])).with(Kind::Event, "update", event);
    let problems = world.overview(true).await.list.problems;
    assert!(
        problems
            .iter()
            .any(|problem| problem.cause.contains("no space")),
        "{problems:?}"
    );
}
