#![allow(clippy::unwrap_used)]

use sampan_api::Reason;
use sampan_client::testing::{FakeServer, failure};

use super::*;
use crate::fixtures::{context, object};

const CRD: &str = "hats.example.com";

/// A server with two hats, their CRD, and the migration `m`.
async fn server() -> FakeServer {
    let server = FakeServer::new();
    let client = server.client();
    let names = json!({"plural": "hats", "singular": "hat", "kind": "Hat", "listKind": "HatList"});
    let crd = json!({
        "metadata": {"name": CRD},
        "spec": {"group": "example.com", "scope": "Cluster", "names": names, "versions": versions("v2")},
        "status": {"acceptedNames": names, "storedVersions": ["v1", "v2"],
            "conditions": [{"type": "Established", "status": "True"}, {"type": "NamesAccepted", "status": "True"}]}});
    let mut target = crd_target(CRD);
    target.name = None;
    client.create_raw(&target, crd.clone()).await.unwrap();
    target.resource = sampan_api::custom::resource_def(&crd)
        .unwrap()
        .storage_gvr();
    for name in ["a", "b"] {
        let hat = json!({"metadata": {"name": name}});
        client.create_raw(&target, hat).await.unwrap();
    }

    let migration: StorageVersionMigration = object(json!({"metadata": {"name": "m"},
        "spec": {"resource": {"group": "example.com", "resource": "hats"}}}));
    client.create(&migration).await.unwrap();
    server
}

fn versions(storage: &str) -> Value {
    let schema = json!({"openAPIV3Schema": {"type": "object"}});
    json!(["v1", "v2"].map(
        |name| json!({"name": name, "served": true, "storage": name == storage, "schema": schema})
    ))
}

/// A new controller, after its first reconcile.
async fn start(server: &FakeServer) -> Migrator {
    let context = context(server);
    let migrator = Migrator {
        client: server.client(),
        migrations: context.informers.lister(),
        passes: Mutex::default(),
        context,
    };
    let def = sampan_api::custom::resource_def(&migrator.crd(CRD).await.unwrap());
    let registry = &migrator.context.settings.registry;
    registry.insert(Arc::new(def.unwrap()));
    migrator.migrations.synced().await;

    assert_eq!(step(&migrator).await, "Running: 0 objects processed");
    assert_eq!(crd_state(&migrator).await, RUNNING);
    migrator
}

/// Reconciles once, and returns the migration's true condition.
async fn step(migrator: &Migrator) -> String {
    let result = migrator.sync(&ObjectKey::cluster("m")).await;
    let migration = migrator.migrations.get(None, "m").unwrap();
    assert_eq!(matches!(result, Ok(None)), status::is_finished(&migration));

    let conditions = migration.status.clone().unwrap().conditions.unwrap();
    let holding = conditions
        .iter()
        .filter(|condition| condition.status == "True");
    let lines = holding.map(|condition| format!("{}: {}", condition.type_, condition.message));
    lines.collect::<Vec<_>>().join("\n")
}

const RUNNING: &str = r#""MigrationRunning" ["v1","v2"]"#;
const FAILED: &str = r#""MigrationFailed" ["v1","v2"]"#;

async fn crd_state(migrator: &Migrator) -> String {
    let status = &migrator.crd(CRD).await.unwrap()["status"];
    format!(
        "{} {}",
        status["conditions"][2]["reason"], status["storedVersions"]
    )
}

#[tokio::test]
async fn a_migration_survives_an_outage_and_a_restart() {
    let server = server().await;
    let migrator = start(&server).await;
    server.fail_next(Verb::Patch, "hats", failure(Reason::Timeout, "slow"));
    assert_eq!(
        step(&migrator).await,
        "Running: 0 objects processed; retrying: failed to rewrite a: slow"
    );

    let migrator = start(&server).await;
    server.forget_writes();
    assert_eq!(step(&migrator).await, "Succeeded: 2 objects processed");
    assert_eq!(server.writes()[..2], ["patch hats /a", "patch hats /b"]);
    assert_eq!(crd_state(&migrator).await, r#""MigrationSucceeded" ["v2"]"#);

    server.forget_writes();
    step(&migrator).await;
    assert!(server.writes().is_empty() && migrator.passes.lock().is_empty());
}

#[tokio::test]
async fn a_rejected_object_keeps_the_stored_versions() {
    let server = server().await;
    let migrator = start(&server).await;
    server.fail_next(Verb::Patch, "hats", failure(Reason::NotFound, "gone"));
    server.fail_next(Verb::Patch, "hats", failure(Reason::Forbidden, "denied"));
    assert_eq!(step(&migrator).await, "Failed: failed to rewrite b: denied");
    assert_eq!(crd_state(&migrator).await, FAILED);
}

#[tokio::test]
async fn a_new_storage_version_restarts_the_pass() {
    let server = server().await;
    let migrator = start(&server).await;
    for pass in migrator.passes.lock().values_mut() {
        pass.processed = 100;
    }
    let patch = Patch::Merge(json!({"spec": {"versions": versions("v1")}}));
    migrator
        .client
        .patch_raw(&crd_target(CRD), &patch)
        .await
        .unwrap();
    assert_eq!(step(&migrator).await, "Running: 0 objects processed");
    assert_eq!(crd_state(&migrator).await, RUNNING);
}

#[tokio::test]
async fn an_expired_list_continues_with_the_offered_token() {
    let server = server().await;
    let migrator = start(&server).await;
    let mut expired = sampan_api::Status::new(Reason::Expired, "too old");
    expired.continue_token = Some("next".into());
    server.fail_next(Verb::List, "hats", expired);
    step(&migrator).await;
    let (_, pass) = migrator.passes.lock().pop_first().unwrap();
    assert_eq!(pass.continue_token.as_deref(), Some("next"));
}

#[tokio::test]
async fn deleting_a_migration_ends_the_crds_condition() {
    let server = server().await;
    let migrator = start(&server).await;
    let options = sampan_client::DeleteOptions::default();
    let deleted = migrator
        .client
        .delete::<StorageVersionMigration>(None, "m", &options);
    deleted.await.unwrap();
    migrator.migrations.wait_for(server.revision()).await;
    migrator.sync(&ObjectKey::cluster("m")).await.unwrap();
    assert_eq!(crd_state(&migrator).await, FAILED);
}
