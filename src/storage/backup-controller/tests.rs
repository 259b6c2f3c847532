//! The controller against an API server whose caches lag by more than any pause of the controller.
#![allow(clippy::unwrap_used)]

use queues::MAX_OPEN_TASKS;
use sampan_client::testing::FakeServer;
use sampan_client::{Patch, Resource};
use sampan_types::backup::{ClusterJob, Policy};
use sampan_util::Shutdown;
use sampan_volumes_backup_core::task::reply::{BackedUp, Files};
use sampan_volumes_backup_core::task::{Action, Captured, Outcome, Report};
use serde_json::Value;
use tokio::time::sleep;

use crate::*;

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
    fn node_name(&self) -> Option<&str> {
        None
    }
    fn open_blob(&self, _: &str, _: &str) -> Box<dyn Read> {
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

const DUE: &str = r#"{"lastAttempt":"2020-01-01T00:00:00Z"}"#;

async fn create_volume(client: &Client, name: &str, mut annotations: Value) {
    let metadata = json!({"namespace": "home", "name": name});
    let claim: PersistentVolumeClaim = create(client, json!({"metadata": metadata})).await;
    annotations[keys::VOLUME_NODE] = "pi".into();
    annotations["sampan.io/backup"] = "true".into();
    let reference = json!({"namespace": "home", "name": name, "uid": claim.metadata.uid});
    let spec = json!({"local": {"path": format!("/{name}")}, "claimRef": reference});
    let metadata = json!({"name": name, "annotations": annotations});
    create::<PersistentVolume>(client, json!({"metadata": metadata, "spec": spec})).await;
}

/// A node with one volume whose backup is due.
async fn start(slow: &str, ready: &str) -> FakeServer {
    let server = FakeServer::new();
    server.delay_events(slow, LAG);
    create_volume(&server.client(), "pv", json!({keys::BACKUP_STATUS: DUE})).await;
    start_on(server, ready).await
}

/// Adds the node and the policy, and starts the controller. The wall clock stands still.
async fn start_on(server: FakeServer, ready: &str) -> FakeServer {
    let client = server.client();
    let data = json!({"policy": json!(Policy::default()).to_string(), SET_UP: Timestamp::now()});
    create::<ConfigMap>(
        &client,
        json!({"metadata": {"namespace": NAMESPACE, "name": NAME}, "data": data}),
    )
    .await;
    create::<Node>(&client, json!({"metadata": {"name": "pi"}})).await;
    set_ready(&server, ready).await;

    let mut api = Reconciler::patient(client, Shutdown::new());
    api.clock = sampan_util::Clock::manual(std::time::SystemTime::now());
    let settings = Settings {
        data_dir: "/nonexistent".into(),
        ..Settings::default()
    };
    let wake = api.waker();
    // With many volumes, each reconcile takes long. Those tests also show that the controller wakes by itself.
    if server.all::<PersistentVolume>().len() == 1 {
        tokio::spawn(async move {
            loop {
                sleep(LAG / 10).await;
                wake();
            }
        });
    }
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
            Outcome::of(BackedUp {
                captured: vec![captured],
                ..BackedUp::default()
            })
            .into_any(),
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

/// Ends all of the node's tasks with success, and returns their actions.
async fn finish_all(server: &FakeServer) -> Vec<Action> {
    let mut reports = json!({});
    let mut actions = Vec::new();
    for (id, task) in task::tasks(&server.all::<Node>()[0]) {
        let mut captured = Captured::default();
        captured.snapshot.volume = task.action.volumes()[0].clone();
        let report = json!({"outcome": {"captured": [captured]}});
        reports[format!("{}{id}", keys::VOLUME_REPORT_PREFIX)] = report.to_string().into();
        actions.push(task.action);
    }
    task::patch(&server.client(), "pi", reports).await.unwrap();
    sleep(Duration::from_secs(1)).await;
    actions
}

#[tokio::test(start_paused = true)]
async fn a_node_holds_a_few_of_300_due_backups_and_gets_the_oldest_first() {
    let server = FakeServer::new();
    let name = |index: i64| format!("pv-{index:03}");
    for index in 0..300 {
        let status = json!({"lastAttempt": Timestamp::from_second(1000 - index).unwrap()});
        let annotations = json!({keys::BACKUP_STATUS: status.to_string()});
        create_volume(&server.client(), &name(index), annotations).await;
    }
    let server = start_on(server, "True").await;

    for expected in [[297, 298, 299], [294, 295, 296], [291, 292, 293]] {
        let actions = finish_all(&server).await;
        let volumes = actions.iter().flat_map(|action| action.volumes().to_vec());
        assert_eq!(Vec::from_iter(volumes), expected.map(name));
    }
}

#[tokio::test(start_paused = true)]
async fn all_volumes_get_their_turn_and_recoveries_pass_the_waiting_backups() {
    let server = FakeServer::new();
    let client = server.client();
    for index in 0..12 {
        let annotations = json!({keys::BACKUP_STATUS: DUE});
        create_volume(&client, &format!("due-{index}"), annotations).await;
    }
    let server = start_on(server, "True").await;
    for index in 0..9 {
        let annotations = json!({keys::RECOVER: LATEST});
        create_volume(&client, &format!("lost-{index}"), annotations).await;
    }
    sleep(Duration::from_secs(1)).await;

    let mut rounds = Vec::new();
    let mut volumes = BTreeSet::new();
    while !tasks(&server).is_empty() {
        let actions = finish_all(&server).await;
        let is_recovery = |action: &&Action| matches!(action, Action::Recover { .. });
        let recoveries = actions.iter().filter(is_recovery).count();
        rounds.push((recoveries, actions.len() - recoveries));
        volumes.extend(actions.iter().flat_map(|action| action.volumes().to_vec()));
    }
    let few = MAX_OPEN_TASKS;
    let expected = [(few, few), (few, 0), (few, 0), (0, few), (0, few), (0, few)];
    assert_eq!(rounds, expected);
    assert_eq!(volumes.len(), 21);
}

#[tokio::test(start_paused = true)]
async fn recoveries_that_keep_failing_do_not_stop_the_backups() {
    let server = FakeServer::new();
    let client = server.client();
    for index in 0..9 {
        let annotations = json!({keys::RECOVER: LATEST, keys::BACKUP_STATUS: r#"{"failures":1}"#});
        create_volume(&client, &format!("lost-{index}"), annotations).await;
    }
    create_volume(&client, "due", json!({keys::BACKUP_STATUS: DUE})).await;
    let server = start_on(server, "True").await;

    let actions = finish_all(&server).await;
    assert_eq!(actions.len(), MAX_OPEN_TASKS + 1);
    assert!(actions.iter().any(|action| action.volumes() == ["due"]));
}

#[tokio::test(start_paused = true)]
async fn a_projects_files_come_before_its_volumes_and_again_after_them() {
    let server = FakeServer::new();
    let client = server.client();
    let record = RecordLocation::of("home", "pi");
    let [.., binding] = record.objects(&Default::default(), "uid");
    create::<k8s_openapi::api::rbac::v1::RoleBinding>(&client, binding).await;
    let server = start_on(server, "True").await;

    let is_for_files = |server: &FakeServer| {
        let all = task::tasks(&server.all::<Node>()[0]).into_iter();
        Vec::from_iter(all.map(|(_, task)| matches!(task.action, Action::RestoreFiles { .. })))
    };
    let report = |awaits_volumes| {
        Outcome::of(Files {
            files: Some(task::FileReport {
                awaits_volumes,
                ..Default::default()
            }),
            replaced: None,
        })
        .into_any()
    };
    project_files::begin(&client, None).await.unwrap();
    create_volume(&client, "data", json!({keys::RECOVER: LATEST})).await;
    sleep(Duration::from_secs(1)).await;
    assert_eq!(is_for_files(&server), [true, false]);

    finish(
        &server,
        Outcome::failed("the disk is not mounted".to_owned()),
    )
    .await;
    assert_eq!(
        project_files::failures(&Config::load(&client).await.unwrap()).count(),
        1
    );
    assert_eq!(is_for_files(&server), [true, false], "it is tried again");
    finish(&server, report(true)).await;
    assert_eq!(is_for_files(&server), [false]);

    finish(&server, Outcome::default()).await;
    assert!(is_for_files(&server)[0]);
    finish(&server, report(false)).await;
    assert!(project_files::pending(&Config::load(&client).await.unwrap()).is_empty());
    assert!(!is_for_files(&server).contains(&true));
}

#[test]
fn a_failure_after_a_restore_is_reported_as_what_it_is() {
    let damaged = disk::Error::damaged(RECOVERY_FILE.as_ref(), "cut off");
    let local = ReconcileError::of_restore(damaged.into()).to_string();
    assert!(local.starts_with("cannot finish the restore") && local.contains(RECOVERY_FILE));
    assert!(!local.contains("API server"), "{local}");

    let of_api = |cause: Error| {
        let error = anyhow::Error::from(cause).context("cannot mark");
        match ReconcileError::of_restore(error) {
            ReconcileError::Api(error) => error,
            other => panic!("{other}"),
        }
    };
    let unreachable = of_api(Error::Unreachable("refused".to_owned()));
    assert!(matches!(unreachable, Error::Unreachable(_)));
    let conflict = json!({"reason": "Conflict", "code": 409, "message": "changed"});
    let conflict = of_api(Error::Api(serde_json::from_value(conflict).unwrap()));
    assert!(conflict.is_conflict());
    assert_eq!(conflict.to_string(), "cannot mark: changed");
}
