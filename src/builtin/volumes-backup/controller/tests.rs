//! The controller against an API server whose caches lag by more than any pause of the controller.
#![allow(clippy::unwrap_used)]

use std::time::Duration;

use sampan_client::testing::FakeServer;
use sampan_client::{Patch, Resource};
use sampan_types::backup::{ClusterJob, Policy};
use sampan_util::Shutdown;
use serde_json::Value;
use tokio::time::sleep;

use super::*;
use crate::task::{Captured, Outcome, Report};

const LAG: Duration = Duration::from_secs(100);

/// The cluster has no Secret of a repository, so each job fails before it needs the server.
struct Unused(Settings);

impl Server for Unused {
    fn settings(&self) -> &Settings {
        &self.0
    }
    fn token(&self) -> anyhow::Result<String> {
        unreachable!()
    }
    fn capture(&self) -> BoxFuture<'_, anyhow::Result<ClusterBackup>> {
        unreachable!()
    }
    fn install_restic(&self) -> anyhow::Result<()> {
        unreachable!()
    }
}

async fn create<K: Resource>(client: &Client, object: Value) -> K {
    client
        .create(&serde_json::from_value(object).unwrap())
        .await
        .unwrap()
}

async fn set_ready(server: &FakeServer, status: &str) {
    let patch =
        Patch::Merge(json!({"status": {"conditions": [{"type": "Ready", "status": status}]}}));
    server
        .client()
        .patch_status::<Node>(None, "pi", &patch)
        .await
        .unwrap();
}

/// A node with one volume whose backup is due. The wall clock stands still.
async fn start(slow: &str, ready: &str) -> FakeServer {
    let server = FakeServer::new();
    let client = server.client();
    server.delay_events(slow, LAG);
    let data = json!({"policy": json!(Policy::default()).to_string(), SET_UP: Timestamp::now()});
    create::<ConfigMap>(
        &client,
        json!({"metadata": {"namespace": NAMESPACE, "name": NAME}, "data": data}),
    )
    .await;
    create::<Node>(&client, json!({"metadata": {"name": "pi"}})).await;
    set_ready(&server, ready).await;
    let claim: PersistentVolumeClaim = create(
        &client,
        json!({"metadata": {"namespace": "home", "name": "db"}}),
    )
    .await;
    let annotations = json!({keys::VOLUME_NODE: "pi", "sampan.io/backup": "true", keys::BACKUP_STATUS: r#"{"lastAttempt":"2020-01-01T00:00:00Z"}"#});
    let spec = json!({"local": {"path": "/db"}, "claimRef": {"namespace": "home", "name": "db", "uid": claim.metadata.uid}});
    create::<PersistentVolume>(
        &client,
        json!({"metadata": {"name": "pv", "annotations": annotations}, "spec": spec}),
    )
    .await;

    let mut api = Reconciler::patient(client, Shutdown::new());
    api.clock = sampan_util::Clock::manual(std::time::SystemTime::now());
    let settings = Settings {
        data_dir: "/nonexistent".into(),
        ..Settings::default()
    };
    let wake = api.waker();
    tokio::spawn(async move {
        loop {
            sleep(LAG / 10).await;
            wake();
        }
    });
    tokio::spawn(run(
        api,
        Arc::new(Unused(settings)),
        Schedule::parse("0 0 1 1 *").unwrap(),
        Arc::default(),
    ));
    sleep(4 * LAG).await;
    server
}

fn tasks(server: &FakeServer) -> Vec<String> {
    task::tasks(&server.all::<Node>()[0])
        .into_iter()
        .map(|(id, _)| id)
        .collect()
}

fn volume(server: &FakeServer) -> Volume {
    Volume::of(&server.all()[0]).unwrap()
}

async fn finish(server: &FakeServer, outcome: Outcome) {
    let report = json!(Report {
        outcome: Some(outcome),
        ..Report::default()
    })
    .to_string();
    let key = format!("{}{}", keys::VOLUME_REPORT_PREFIX, tasks(server)[0]);
    task::patch(&server.client(), "pi", json!({key: report}))
        .await
        .unwrap();
    sleep(4 * LAG).await;
}

#[tokio::test(start_paused = true)]
async fn a_backup_runs_once_whichever_cache_lags() {
    for slow in ["nodes", "persistentvolumes"] {
        let server = start(slow, "True").await;
        assert_eq!(tasks(&server).len(), 1, "{slow}");
        let mut captured = Captured::default();
        captured.snapshot.volume = "pv".to_owned();
        finish(
            &server,
            Outcome {
                captured: vec![captured],
                ..Outcome::default()
            },
        )
        .await;
        assert!(volume(&server).status().last_success.is_some());
        assert_eq!(tasks(&server).len(), 0, "{slow}");
    }
}

#[tokio::test(start_paused = true)]
async fn a_job_runs_once_although_its_status_arrives_late() {
    let server = start("configmaps", "True").await;
    assert_eq!(
        Config::load(&server.client())
            .await
            .unwrap()
            .status(ClusterJob::Backup)
            .failures,
        1
    );
}

#[tokio::test(start_paused = true)]
async fn a_result_keeps_what_a_command_has_just_recorded() {
    let server = start("persistentvolumes", "True").await;
    annotate(
        &server.client(),
        "pv",
        json!({keys::BACKUP_STATUS: r#"{"bytes":7}"#}),
    )
    .await
    .unwrap();
    finish(&server, Outcome::failed("the disk is full".to_owned())).await;
    let status = volume(&server).status();
    assert_eq!((status.bytes, status.failures), (Some(7), 1));
}

#[tokio::test(start_paused = true)]
async fn only_a_backup_that_lacked_its_node_is_retried_when_that_is_ready() {
    let server = start("nodes", "False").await;
    assert_eq!(
        (volume(&server).status().failures, tasks(&server).len()),
        (1, 0)
    );
    set_ready(&server, "True").await;
    sleep(4 * LAG).await;
    finish(&server, Outcome::failed("the disk is full".to_owned())).await;
    assert_eq!(
        (volume(&server).status().failures, tasks(&server).len()),
        (2, 0)
    );
}
