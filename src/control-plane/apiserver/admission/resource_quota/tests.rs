#![allow(clippy::unwrap_used)]

use std::path::PathBuf;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU32, Ordering};

use futures_util::future::join_all;
use sampan_api::{GroupVersionResource, Options, Registry, Target, UserInfo, Verb};
use sampan_client::{Body, Error, Request};
use sampan_store::{
    Error as StoreError, Mutation, Range, RangeQuery, Revision, Sink, SqliteOptions, SqliteStore,
    Store, StoreFuture,
};
use serde_json::{Value, json};

use super::*;
use crate::encryption::Keyring;
use crate::registry::hooks::{Chain, Hooks};
use crate::registry::server::ApiServer;
use crate::request::{Attributes, Authorizer, Decision};

struct AllowAll;

impl Authorizer for AllowAll {
    fn authorize(&self, _: &Attributes<'_>) -> Decision {
        Decision::Allow(String::new())
    }
}

struct Bed {
    directory: PathBuf,
    server: ApiServer,
}

impl Drop for Bed {
    fn drop(&mut self) {
        let _ = std::fs::remove_dir_all(&self.directory);
    }
}

static BEDS: AtomicU32 = AtomicU32::new(0);

/// A store that can be set to reject writes to one key.
struct Stubborn {
    store: SqliteStore,
    refuses: Arc<AtomicBool>,
}

impl Store for Stubborn {
    fn start(&self, sink: Arc<dyn Sink>) -> Result<Revision, StoreError> {
        self.store.start(sink)
    }
    fn transact(&self, transaction: Transaction) -> StoreFuture<Revision> {
        let is_stuck = |mutation: &Mutation| mutation.key.ends_with("/stuck");
        if transaction.others.iter().any(is_stuck) && self.refuses.load(Ordering::Relaxed) {
            return Box::pin(async { Err(StoreError::Overloaded) });
        }
        self.store.transact(transaction)
    }
    fn range(&self, query: RangeQuery) -> StoreFuture<Range> {
        self.store.range(query)
    }
    fn compact(&self, revision: Revision) -> StoreFuture<()> {
        self.store.compact(revision)
    }
    fn backup(&self, to: PathBuf) -> StoreFuture<()> {
        self.store.backup(to)
    }
    fn flush(&self) -> StoreFuture<()> {
        self.store.flush()
    }
    fn ended(&self) -> StoreFuture<()> {
        self.store.ended()
    }
    fn close(&self) {
        self.store.close();
    }
    fn status(&self) -> sampan_store::Status {
        self.store.status()
    }
}

fn bed() -> Bed {
    bed_that(Arc::default())
}

fn bed_that(refuses: Arc<AtomicBool>) -> Bed {
    bed_with(refuses, Vec::new())
}

fn bed_with(refuses: Arc<AtomicBool>, limited: Vec<Limited>) -> Bed {
    let number = BEDS.fetch_add(1, Ordering::Relaxed);
    let name = format!("sampan-quota-{}-{number}", std::process::id());
    let directory = std::env::temp_dir().join(name);
    let store = SqliteStore::open(SqliteOptions::new(directory.join("db"))).unwrap();
    let keys = Keyring::load_or_create(&directory.join("cred")).unwrap();
    let store = Stubborn { store, refuses };
    let core = Core::open(Arc::new(store), Arc::new(Registry::builtin()), keys).unwrap();
    let hooks = Hooks {
        admission: Chain(vec![Arc::new(ResourceQuota::new(core.clone(), limited))]),
        ..Hooks::default()
    };
    Bed {
        directory,
        server: ApiServer::new(core, Arc::new(AllowAll), hooks),
    }
}

impl Bed {
    async fn ask(
        &self,
        user: &str,
        verb: Verb,
        path: (&str, &str, &str),
        body: Option<Value>,
    ) -> Result<Value, Status> {
        let (resource, name, door) = path;
        let (group, plural) = resource.split_once('/').unwrap_or(("", resource));
        let request = Request {
            verb,
            target: Target {
                resource: GroupVersionResource {
                    group: group.to_owned().into(),
                    version: "v1".into(),
                    resource: plural.to_owned().into(),
                },
                namespace: Some("n".to_owned()),
                name: (!name.is_empty()).then(|| name.to_owned()),
                subresource: (!door.is_empty()).then(|| door.to_owned().into()),
            },
            options: Options::default(),
            body: body.map_or(Body::None, Body::Object),
        };
        let user = UserInfo::authenticated(user, &[]);
        let client = crate::inprocess::InProcess::external(self.server.clone(), user);
        match client.send(request).await {
            Ok(bytes) => Ok(serde_json::from_slice(&bytes).unwrap()),
            Err(Error::Api(status)) => Err(status),
            Err(other) => panic!("{other}"),
        }
    }

    async fn create(&self, resource: &str, object: Value) -> Result<Value, Status> {
        self.ask("tester", Verb::Create, (resource, "", ""), Some(object))
            .await
    }

    /// A quota whose status says that nothing is used.
    async fn quota(&self, hard: Value) {
        self.quota_of("q", hard).await;
    }

    async fn quota_of(&self, name: &str, hard: Value) {
        let mut quota = json!({"metadata": {"name": name}, "spec": {"hard": hard}});
        self.create("resourcequotas", quota.clone()).await.unwrap();
        let zero = hard
            .as_object()
            .unwrap()
            .keys()
            .map(|name| (name.clone(), json!("0")));
        quota["status"] = json!({"hard": hard, "used": serde_json::Map::from_iter(zero)});
        let path = ("resourcequotas", name, "status");
        self.ask("tester", Verb::Update, path, Some(quota))
            .await
            .unwrap();
    }

    async fn used(&self) -> Value {
        let path = ("resourcequotas", "q", "");
        let quota = self.ask("tester", Verb::Get, path, None).await.unwrap();
        quota["status"]["used"].clone()
    }

    /// What the controller does.
    async fn recount(&self) -> Result<Value, Status> {
        let path = ("resourcequotas", "q", "");
        let mut quota = self.ask(COUNTER, Verb::Get, path, None).await?;
        quota["status"]["used"] = json!({"configmaps": "999"});
        quota["metadata"]["resourceVersion"] = json!("");
        let path = ("resourcequotas", "q", "status");
        self.ask(COUNTER, Verb::Update, path, Some(quota)).await
    }
}

fn config_map(name: &str) -> Value {
    json!({"metadata": {"name": name}})
}

#[tokio::test(flavor = "multi_thread")]
async fn writes_side_by_side_never_get_more_than_there_is() {
    let (mut stored, mut refused, mut existed, mut counts) = (0, 0, 0, 0);
    for round in 0..4_usize {
        let bed = bed();
        let limit = 5 + 7 * round;
        bed.quota(json!({"configmaps": limit.to_string(), "count/configmaps": "1000"}))
            .await;
        // Every name twice: the second one is charged nothing.
        let creates = (0..48).map(|index| {
            let bed = &bed;
            async move {
                bed.create("configmaps", config_map(&format!("c{}", index / 2)))
                    .await
            }
        });
        let recounts = (0..16).map(|_| bed.recount());
        let (created, recounted) = tokio::join!(join_all(creates), join_all(recounts));
        let mut made = 0;
        for result in created {
            match result {
                Ok(_) => made += 1,
                Err(status) if status.is(Reason::AlreadyExists) => existed += 1,
                Err(status) => {
                    assert!(status.message.contains("exceeded quota: q"), "{status}");
                    refused += 1;
                }
            }
        }
        counts += recounted.iter().filter(|result| result.is_ok()).count();
        assert!(made <= limit, "{made} of {limit}");
        assert_eq!(bed.used().await["configmaps"], json!(made.to_string()));
        bed.recount().await.unwrap();
        assert_eq!(bed.used().await["configmaps"], json!(made.to_string()));
        // The quota charged for rejected creates is available again.
        for index in made..limit {
            let name = format!("later-{index}");
            bed.create("configmaps", config_map(&name)).await.unwrap();
        }
        let more = bed.create("configmaps", config_map("more")).await;
        assert!(more.unwrap_err().message.ends_with(&format!(
            "requested: configmaps=1, used: configmaps={limit}, limited: configmaps={limit}"
        )));
        stored += made;
    }
    eprintln!(
        "quota: 192 creates side by side in 4 rounds: {stored} stored, {refused} refused, {existed} existed already, beside {counts} counts; more than allowed 0, lost 0"
    );
}

#[tokio::test]
async fn a_quota_that_cannot_be_charged_leaves_no_other_charged() {
    let refuses = Arc::new(AtomicBool::new(false));
    let bed = bed_that(refuses.clone());
    for name in ["q", "stuck"] {
        bed.quota_of(name, json!({"configmaps": "5"})).await;
    }
    refuses.store(true, Ordering::Relaxed);
    let refused = bed.create("configmaps", config_map("c")).await;
    assert_eq!(refused.unwrap_err().code, 429);
    assert_eq!(bed.used().await["configmaps"], "0");
}

#[tokio::test]
async fn what_is_limited_by_default_needs_a_quota() {
    let limited = Limited {
        resource: "configmaps".to_owned(),
        match_contains: vec!["count/".to_owned()],
        ..Limited::default()
    };
    let bed = bed_with(Arc::default(), vec![limited]);
    let refused = bed.create("configmaps", config_map("a")).await;
    assert_eq!(
        refused.unwrap_err().message,
        "configmaps \"a\" is forbidden: insufficient quota to consume: count/configmaps"
    );
    bed.create("secrets", config_map("a")).await.unwrap();
    bed.quota(json!({"count/configmaps": "1"})).await;
    bed.create("configmaps", config_map("a")).await.unwrap();
}

#[tokio::test]
async fn a_count_shows_what_is_there() {
    let bed = bed();
    bed.quota(
        json!({"pods": "3", "requests.cpu": "2", "count/deployments.apps": "1", "example.com/other": "1"}),
    )
    .await;
    let pod = |name: &str, cpu: &str| {
        json!({"metadata": {"name": name}, "spec": {"containers": [
            {"name": "c", "image": "i", "resources": {"requests": {"cpu": cpu}}}]}})
    };
    bed.create("pods", pod("a", "500m")).await.unwrap();
    let over = bed.create("pods", pod("b", "1600m")).await.unwrap_err();
    assert_eq!(
        over.message,
        "pods \"b\" is forbidden: exceeded quota: q, requested: requests.cpu=1600m, used: requests.cpu=500m, limited: requests.cpu=2"
    );
    let silent =
        json!({"metadata": {"name": "s"}, "spec": {"containers": [{"name": "c", "image": "i"}]}});
    let refused = bed.create("pods", silent).await.unwrap_err();
    assert_eq!(
        refused.message,
        "pods \"s\" is forbidden: failed quota: q: must specify requests.cpu for: c"
    );
    bed.ask("tester", Verb::Delete, ("pods", "a", ""), None)
        .await
        .unwrap();
    let mut pod = pod("c", "1");
    pod["spec"]["nodeName"] = json!("node");
    bed.create("pods", pod).await.unwrap();
    assert_eq!(bed.used().await["pods"], "2", "nobody has counted yet");
    bed.recount().await.unwrap();
    assert_eq!(
        bed.used().await,
        json!({"pods": "1", "requests.cpu": "1", "count/deployments.apps": "0", "example.com/other": "0"})
    );
}
