#![allow(clippy::unwrap_used)]

use std::sync::Arc;

use sampan_client::Resource as _;
use sampan_client::testing::FakeServer;
use sampan_volumes_backup_core::snapshot::Snapshot;
use sampan_volumes_backup_core::task::Progress;
use serde_json::{Value, json};

use super::*;
use crate::{Console, Dialog};

/// An owner who always gives this answer.
struct Owner(bool);

impl Console for Owner {
    fn progress(&self, _: &Progress) {}

    fn note(&self, _: &str) {}

    fn confirm(&self, _: &str) -> anyhow::Result<()> {
        anyhow::ensure!(self.0, "declined");
        Ok(())
    }

    fn describe(&self, snapshot: &Snapshot) -> String {
        snapshot.id.clone()
    }
}

fn holds(server: &FakeServer, agrees: bool) -> Holds {
    Holds::new(server.client(), Dialog::new(Arc::new(Owner(agrees))))
}

fn claims() -> [ObjectKey; 1] {
    [ObjectKey::new("home", "db")]
}

fn format_4() -> Value {
    serde_json::from_str(include_str!("format-4.json")).unwrap()
}

/// A cluster with this record, and a volume that is held for an app's move.
async fn cluster_with(record: &Value) -> FakeServer {
    let server = FakeServer::new();
    let reason =
        "`sampan app move blog -n home --to b` is under way; if it was interrupted, run it again";
    let volume = json!({"metadata": {"name": "pv", "annotations": {keys::HOLD: reason}},
        "spec": {"claimRef": {"namespace": "home", "name": "db"}}});
    let config = json!({"metadata": {"namespace": NAMESPACE, "name": "hold", "labels": {keys::VOLUME_HOLD: "true"}},
        "data": {KEY: record.to_string()}});
    let client = server.client();
    client
        .create(&PersistentVolume::from_tree(&volume).unwrap())
        .await
        .unwrap();
    client
        .create(&ConfigMap::from_tree(&config).unwrap())
        .await
        .unwrap();
    server.forget_writes();
    server
}

fn stored(server: &FakeServer) -> Vec<Value> {
    let all = server.all::<ConfigMap>();
    all.iter()
        .map(|config| serde_json::from_str(text_of(config)).unwrap())
        .collect()
}

fn at_start_of(operation: Operation) -> Checkpoint {
    Checkpoint {
        operation,
        finished: Vec::new(),
        begun: Some("stop".to_owned()),
    }
}

#[tokio::test]
async fn format_4_is_read_without_a_write_and_written_back_as_it_is() {
    let server = cluster_with(&format_4()).await;
    let holds = holds(&server, false);
    let mut hold = holds.open(&claims()).await.unwrap();
    assert_eq!(server.writes(), [""; 0]);
    let checkpoint = hold.checkpoint().unwrap().clone();
    assert_eq!(
        checkpoint.operation,
        Operation::MoveApp { to: "b".to_owned() }
    );
    holds.write(&mut hold, checkpoint, false).await.unwrap();
    assert_eq!(stored(&server), [format_4()]);
}

#[test]
fn the_operations_of_format_4_are_read() {
    let stored = json!([{"kind": "restore"}, {"kind": "return", "namespace": "home"},
        {"kind": "undo"}, {"kind": "redo"}, {"kind": "moveApp", "to": "b"}, {"kind": "moveVolume", "to": "b"},
        {"kind": "remove", "namespace": "home", "app": "blog"}, {"kind": "convert"}]);
    assert_eq!(
        json!(serde_json::from_value::<Vec<Operation>>(stored.clone()).unwrap()),
        stored
    );
}

#[tokio::test]
async fn an_old_hold_gets_its_operation_and_is_then_one_that_old_releases_refuse() {
    for format in 1..FORMAT {
        let server =
            cluster_with(&json!({"format": format, "namespace": "home", "claims": ["db"]})).await;
        let holds = holds(&server, false);
        let mut hold = holds.open(&claims()).await.unwrap();
        assert_eq!(
            hold.operation(),
            Some(&Operation::MoveApp { to: "b".to_owned() })
        );
        holds.take_over(&mut hold).await.unwrap();
        // They find a hold by these two fields, and finish formats 1 to 3.
        let record = &stored(&server)[0];
        assert_eq!(
            json!([record["namespace"], record["claims"], record["format"]]),
            json!(["home", ["db"], 4])
        );
    }
}

#[tokio::test]
async fn a_later_format_blocks_only_its_own_claims() {
    let server =
        cluster_with(&json!({"format": 5, "namespace": "home", "claims": ["db"], "checkpoint": 7}))
            .await;
    let holds = holds(&server, true);
    assert!(matches!(
        holds.open(&claims()).await,
        Err(HoldError::NewerFormat)
    ));
    assert!(
        !holds
            .open(&[ObjectKey::new("home", "other")])
            .await
            .unwrap()
            .exists()
    );
}

#[tokio::test]
async fn a_command_that_was_taken_over_records_no_further_step() {
    let server = cluster_with(&format_4()).await;
    let [first, second] = [true, true].map(|agrees| holds(&server, agrees));
    let mut hold = first.open(&claims()).await.unwrap();
    second.take_over(&mut hold.clone()).await.unwrap();
    let written = first
        .write(&mut hold, at_start_of(Operation::Restore), false)
        .await;
    assert!(matches!(written, Err(HoldError::TakenOver)));
}

#[tokio::test]
async fn a_hold_is_ended_only_with_consent_and_before_its_commit() {
    for (agrees, is_committed, is_ended) in [
        (true, false, true),
        (false, false, false),
        (true, true, false),
    ] {
        let mut record = format_4();
        record["isCommitted"] = is_committed.into();
        let server = cluster_with(&record).await;
        let holds = holds(&server, agrees);
        holds
            .offer_to_end(&mut holds.open(&claims()).await.unwrap())
            .await;
        let volume = &server.all::<PersistentVolume>()[0];
        assert_eq!(annotation(&volume.metadata, keys::HOLD).is_none(), is_ended);
        assert_eq!(server.writes().is_empty(), !is_ended);
    }
}

#[tokio::test]
async fn a_move_takes_half_restored_data_only_with_consent() {
    for (begun, is_committed, asks) in [
        ("install/db/1", true, true),
        ("stop", false, false),
        ("release", true, false),
    ] {
        let mut record = format_4();
        record["checkpoint"]["operation"] = json!(Operation::Restore);
        record["checkpoint"]["begun"] = begun.into();
        record["isCommitted"] = is_committed.into();
        let server = cluster_with(&record).await;
        let declined = holds(&server, false).open_to_move(&claims()).await;
        assert_eq!(matches!(declined, Err(HoldError::Declined(_))), asks);
        assert!(holds(&server, true).open_to_move(&claims()).await.is_ok());
        assert_eq!(server.writes(), [""; 0]);
    }
}

#[tokio::test]
async fn an_interrupted_restore_is_finished_without_a_question_only_with_all_its_claims() {
    let mut record = format_4();
    record["checkpoint"]["operation"] = json!(Operation::Restore);
    record["claims"] = json!(["db", "files"]);
    let server = cluster_with(&record).await;
    let holds = holds(&server, false);
    let all = ["db", "files"].map(|name| ObjectKey::new("home", name));
    assert!(holds.open(&all).await.is_ok());
    assert!(matches!(
        holds.open(&all[..1]).await,
        Err(HoldError::Declined(_))
    ));
}

#[tokio::test]
async fn a_record_without_claims_is_found_by_its_operation() {
    let server = FakeServer::new();
    let holds = holds(&server, true);
    let remove = |app: &str| Operation::Remove {
        namespace: "home".to_owned(),
        app: app.to_owned(),
    };
    for app in ["blog", "wiki"] {
        holds
            .write(&mut Hold::default(), at_start_of(remove(app)), false)
            .await
            .unwrap();
    }
    let mut hold = holds.open_for(&remove("blog")).await.unwrap();
    holds.release(&mut hold).await.unwrap();
    assert!(!holds.open_for(&remove("blog")).await.unwrap().exists());
    assert!(holds.open_for(&remove("wiki")).await.unwrap().exists());
}
