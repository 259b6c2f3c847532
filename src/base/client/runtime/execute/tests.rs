#![allow(clippy::unwrap_used)]

use k8s_openapi::api::core::v1::Pod;
use k8s_openapi::apimachinery::pkg::apis::meta::v1::ObjectMeta;
use sampan_api::Verb;
use sampan_util::Shutdown;

use super::*;
use crate::runtime::{ObjectQuery, Watches};
use crate::testing::{FakeServer, failure};
use crate::{DeleteOptions, Informers, Lister, Queue};

fn pod(name: &str) -> Pod {
    Pod {
        metadata: ObjectMeta {
            namespace: Some("ns".to_owned()),
            name: Some(name.to_owned()),
            ..ObjectMeta::default()
        },
        ..Pod::default()
    }
}

async fn executor(server: &FakeServer) -> (Executor, Lister<Pod>) {
    let informers = Informers::new(server.client(), Shutdown::new());
    let mut watches = Watches::new(&informers, Queue::new());
    let lister = watches.reads::<Pod>();
    let views = watches.into_views();
    views.synced().await;
    let recorder = Recorder::new(server.client(), "test", "");
    let executor = Executor::new(server.client(), server.client(), recorder, views);
    (executor, lister)
}

fn creations(count: usize) -> Plan {
    let steps = (0..count).map(|number| Step::from(Action::create(&pod(&format!("p{number}")))));
    Plan {
        actions: steps.collect(),
        ..Plan::default()
    }
}

#[test]
fn creations_start_slowly_and_deletions_run_together() {
    let steps = creations(10).actions;
    assert_eq!(batch_size(&steps, 0), 1);
    assert_eq!(batch_size(&steps, 1), 1);
    assert_eq!(batch_size(&steps, 4), 4);
    assert_eq!(batch_size(&steps[..2], 4), 2);
    let deletions: Vec<Step> = (0..3)
        .map(|_| Action::delete_with(&pod("p"), DeleteOptions::default()).into())
        .collect();
    assert_eq!(batch_size(&deletions, 0), 3);
    let write = |name: &str, form| -> Step {
        let key = ObjectKey::new("ns", name);
        Action::write::<Pod>(&key, form, serde_json::json!({})).into()
    };
    let writes = ["a", "b", "a", "c"].map(|name| write(name, WriteMode::Merge));
    assert_eq!(batch_size(&writes, 0), 2, "of one object in order");
    let careful = ["a", "b"].map(|name| write(name, WriteMode::MergeCurrent));
    assert_eq!(batch_size(&careful, 0), 1);
}

#[tokio::test]
async fn a_status_that_tells_of_the_failure_already_stays() {
    let server = FakeServer::new();
    let (executor, _lister) = executor(&server).await;
    server.client().create(&pod("status")).await.unwrap();
    server.forget_writes();
    server.fail_next(
        Verb::Create,
        "pods",
        failure(Reason::Forbidden, "exceeded quota"),
    );
    let mut plan = creations(1);
    let key = ObjectKey::new("ns", "status");
    let change = serde_json::json!({"status": {"phase": "Running"}});
    plan.status = Some(Action::write_status::<Pod>(&key, WriteMode::Put, change).into());
    let refused = executor.execute(plan, Marks::default(), |failures| {
        assert_eq!(failures.len(), 1);
        Outcome::Instead(None)
    });
    refused.await.unwrap_err();
    let writes = server.writes();
    assert!(
        !writes.iter().any(|write| write.starts_with("update")),
        "{writes:?}"
    );
}

#[tokio::test]
async fn what_was_written_is_in_the_cache_afterwards() {
    let server = FakeServer::new();
    let (executor, lister) = executor(&server).await;
    executor
        .execute(creations(7), Marks::default(), |_| Outcome::AsPlanned)
        .await
        .unwrap();
    assert_eq!(lister.list(None).len(), 7);

    let plan = Plan {
        actions: lister
            .list(None)
            .iter()
            .map(|pod| Action::delete(&**pod).into())
            .collect(),
        ..Plan::default()
    };
    executor
        .execute(plan, Marks::default(), |_| Outcome::AsPlanned)
        .await
        .unwrap();
    assert!(lister.list(None).is_empty());
}

#[tokio::test]
async fn a_failure_stops_later_batches_and_the_status_is_still_written() {
    let server = FakeServer::new();
    let (executor, lister) = executor(&server).await;
    server.client().create(&pod("status")).await.unwrap();
    server.fail_next(
        Verb::Create,
        "pods",
        failure(Reason::Forbidden, "exceeded quota"),
    );
    let mut plan = creations(5);
    let key = ObjectKey::new("ns", "status");
    let change = serde_json::json!({"status": {"phase": "Running"}});
    plan.status = Some(Action::write_status::<Pod>(&key, WriteMode::Put, change).into());
    let error = executor
        .execute(plan, Marks::default(), |_| Outcome::AsPlanned)
        .await
        .unwrap_err();
    assert_eq!(error.to_string(), "exceeded quota");
    let pods = lister.list(None);
    assert_eq!(pods.len(), 1, "nothing was created after the refusal");
    let phase = pods[0]
        .status
        .as_ref()
        .and_then(|status| status.phase.clone());
    assert_eq!(phase.as_deref(), Some("Running"));
}

#[tokio::test]
async fn deleting_what_is_gone_is_success() {
    let server = FakeServer::new();
    let (executor, _lister) = executor(&server).await;
    let plan = Plan {
        actions: vec![Action::delete(&pod("gone")).into()],
        ..Plan::default()
    };
    executor
        .execute(plan, Marks::default(), |_| Outcome::AsPlanned)
        .await
        .unwrap();
}

#[tokio::test]
async fn after_a_conflict_only_the_object_itself_is_waited_for() {
    let server = FakeServer::new();
    let (executor, _lister) = executor(&server).await;
    let client = server.client();
    client.create(&pod("web")).await.unwrap();
    // Revisions of other resources go on: no event will ever bring them to this cache.
    client
        .create(&k8s_openapi::api::core::v1::Node::default())
        .await
        .unwrap();
    server.fail_next(Verb::Update, "pods", failure(Reason::Conflict, "modified"));
    let key = ObjectKey::new("ns", "web");
    let change = serde_json::json!({"spec": {"nodeName": "n"}});
    let plan = Plan {
        actions: vec![Action::write::<Pod>(&key, WriteMode::Put, change).into()],
        ..Plan::default()
    };
    let executed = executor.execute(plan, Marks::default(), |_| Outcome::AsPlanned);
    let waited = tokio::time::timeout(std::time::Duration::from_secs(5), executed).await;
    assert!(waited.unwrap().unwrap_err().is_conflict());
}

#[tokio::test]
async fn a_change_of_the_current_object_sends_only_itself_and_fails_if_it_is_not() {
    let server = FakeServer::new();
    let (executor, lister) = executor(&server).await;
    let created = server.client().create(&pod("web")).await.unwrap();
    let revision = created.metadata.resource_version.unwrap().parse().unwrap();
    lister.wait_for(revision).await;
    server.forget_writes();
    let key = ObjectKey::new("ns", "web");
    let plan = || Plan {
        actions: vec![
            Action::write::<Pod>(
                &key,
                WriteMode::MergeCurrent,
                serde_json::json!({"metadata": {"labels": {"a": "b"}}}),
            )
            .into(),
        ],
        ..Plan::default()
    };
    executor
        .execute(plan(), Marks::default(), |_| Outcome::AsPlanned)
        .await
        .unwrap();
    assert_eq!(server.writes(), ["patch pods ns/web"]);
    server.fail_next(Verb::Patch, "pods", failure(Reason::Conflict, "modified"));
    let conflict = executor
        .execute(plan(), Marks::default(), |_| Outcome::AsPlanned)
        .await
        .unwrap_err();
    assert!(conflict.is_conflict());
}

#[tokio::test]
async fn nothing_is_made_for_an_owner_that_is_gone() {
    let server = FakeServer::new();
    let (executor, lister) = executor(&server).await;
    let owner = server.client().create(&pod("owner")).await.unwrap();
    let revision = owner.metadata.resource_version.clone().unwrap();
    lister.wait_for(revision.parse().unwrap()).await;
    let made_for = |owner: &Pod| {
        let mut plan = creations(3);
        for step in &mut plan.actions {
            *step = step.clone().only_while(owner);
        }
        plan
    };
    executor
        .execute(made_for(&pod("gone")), Marks::default(), |_| {
            Outcome::AsPlanned
        })
        .await
        .unwrap();
    let replaced = Pod {
        metadata: ObjectMeta {
            uid: Some("another".to_owned()),
            ..owner.metadata.clone()
        },
        ..Pod::default()
    };
    executor
        .execute(made_for(&replaced), Marks::default(), |_| {
            Outcome::AsPlanned
        })
        .await
        .unwrap();
    assert_eq!(lister.list(None).len(), 1, "the owner alone");
    executor
        .execute(made_for(&owner), Marks::default(), |_| Outcome::AsPlanned)
        .await
        .unwrap();
    assert_eq!(lister.list(None).len(), 4);
}

#[tokio::test]
async fn what_the_cache_has_not_heard_of_yet_is_asked_for() {
    let server = FakeServer::new();
    let (executor, lister) = executor(&server).await;
    server.client().create(&pod("user")).await.unwrap();
    let unless = |name: &'static str| {
        let named = move |pod: &Pod| pod.metadata.name.as_deref() == Some(name);
        let search = ObjectQuery::new(Some("ns"), None, named);
        let steps = creations(1).actions.into_iter();
        Plan {
            actions: steps
                .map(|step| step.only_without(search.clone()))
                .collect(),
            ..Plan::default()
        }
    };
    executor
        .execute(unless("user"), Marks::default(), |_| Outcome::AsPlanned)
        .await
        .unwrap();
    assert_eq!(server.all::<Pod>().len(), 1);
    executor
        .execute(unless("other"), Marks::default(), |_| Outcome::AsPlanned)
        .await
        .unwrap();
    assert_eq!(lister.list(None).len(), 2);
}

/// The object was deleted, and a namesake came before the cache heard of either.
#[tokio::test]
async fn a_namesake_ends_the_wait_for_what_is_gone() {
    let server = FakeServer::new();
    let (executor, lister) = executor(&server).await;
    let client = server.client();
    let first = client.create(&pod("web")).await.unwrap();
    let revision = first.metadata.resource_version.unwrap().parse().unwrap();
    lister.wait_for(revision).await;
    let (key, uid) = (ObjectKey::new("ns", "web"), first.metadata.uid.unwrap());
    let view = executor
        .views
        .of(&crate::client::target_of::<Pod>(None, None))
        .remove(0);
    let expected = Expectation::new(view, Sign::Removed(key, uid), MAX_WAIT);
    assert!(expected.is_open());
    let gone = expected.wait();
    let replaced = async {
        let options = DeleteOptions::default();
        client
            .delete::<Pod>(Some("ns"), "web", &options)
            .await
            .unwrap();
        client.create(&pod("web")).await.unwrap();
    };
    let both = async { tokio::join!(gone, replaced) };
    let in_time = tokio::time::timeout(std::time::Duration::from_secs(60), both);
    in_time.await.unwrap();
}

#[tokio::test]
async fn what_changed_after_the_decision_is_not_overwritten() {
    let server = FakeServer::new();
    let (executor, lister) = executor(&server).await;
    let key = ObjectKey::new("ns", "p0");
    let run = async |plan, marks| executor.execute(plan, marks, |_| Outcome::AsPlanned).await;
    run(creations(1), executor.marks()).await.unwrap();
    for form in [WriteMode::Put, WriteMode::MergeCurrent] {
        let hold = |by: &str| {
            let change = serde_json::json!({"metadata": {"finalizers": [by]}});
            let mut plan = Plan::default();
            plan.push(Action::write::<Pod>(&key, form, change));
            plan
        };
        let (before, first) = (executor.marks(), format!("{form:?}"));
        run(hold(&first), executor.marks()).await.unwrap();
        assert!(run(hold("late"), before).await.unwrap_err().is_conflict());
        assert_eq!(
            lister.get_key(&key).unwrap().metadata.finalizers,
            Some(vec![first])
        );
    }
}

#[tokio::test]
async fn a_step_that_stands_alone_fails_alone() {
    let server = FakeServer::new();
    let (executor, lister) = executor(&server).await;
    server.fail_next(Verb::Delete, "pods", failure(Reason::Forbidden, "kept"));
    let mut plan = creations(1);
    plan.actions
        .insert(0, Step::from(Action::delete(&pod("old"))).standing_alone());
    executor
        .execute(plan, Marks::default(), |_| Outcome::AsPlanned)
        .await
        .unwrap_err();
    assert_eq!(lister.list(None).len(), 1);
}
