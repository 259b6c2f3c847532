//! The generic path end to end: requests in, store underneath, no HTTP.
#![allow(clippy::unwrap_used)]

use std::path::PathBuf;
use std::sync::Arc;
use std::sync::atomic::{AtomicU32, Ordering};

use bytes::Bytes;
use futures_util::StreamExt;
use sampan_api::resource::{GroupVersionResource, PatchType};
use sampan_api::{Options, Reason, Registry, Status, Target, UserInfo, Verb};
use sampan_client::{Body, Error, EventKind, List, Request, Transport, WatchEvent, WatchStream};
use sampan_store::{SqliteOptions, SqliteStore};
use serde_json::{Value, json};

use super::hooks::{Admission, AdmissionRequest, Chain, Hooks, Operation};
use super::server::{ApiServer, Core};
use crate::audit::Record;
use crate::encryption::Keyring;
use crate::request::{Attributes, Authorizer, Connection, Decision, Pipeline as _};

mod expiry;
mod lists;
mod watches;
mod writes;

struct AllowAll;

impl Authorizer for AllowAll {
    fn authorize(&self, attributes: &Attributes<'_>) -> Decision {
        match attributes.user.username.as_str() {
            "nobody" => Decision::NoOpinion(String::new()),
            "bug" => panic!("a bug"),
            _ => Decision::Allow(String::new()),
        }
    }
}

pub(crate) struct Bed {
    directory: PathBuf,
    pub(crate) server: ApiServer,
    client: Arc<dyn Transport>,
}

impl Drop for Bed {
    fn drop(&mut self) {
        let _ = std::fs::remove_dir_all(&self.directory);
    }
}

fn open(directory: PathBuf, hooks: impl FnOnce(&Arc<Core>) -> Hooks) -> Bed {
    let store = SqliteStore::open(SqliteOptions::new(directory.join("db"))).unwrap();
    let keys = Keyring::load_or_create(&directory.join("cred")).unwrap();
    let core = Core::open(Arc::new(store), Arc::new(Registry::builtin()), keys).unwrap();
    let hooks = hooks(&core);
    let (server, _) = crate::server::assemble(core, Arc::new(AllowAll), hooks);
    let tester = UserInfo::authenticated("system:tester", &[]);
    let client = crate::inprocess::InProcess::external(server.clone(), tester);
    Bed {
        directory,
        server,
        client,
    }
}

static BEDS: AtomicU32 = AtomicU32::new(0);

fn bed() -> Bed {
    bed_with(Vec::new())
}

pub(crate) fn bed_with(admission: Vec<Arc<dyn Admission>>) -> Bed {
    bed_with_hooks(Hooks {
        admission: Chain(admission),
        ..Hooks::default()
    })
}

pub(crate) fn bed_with_hooks(hooks: Hooks) -> Bed {
    bed_made(|_| hooks)
}

/// With hooks that look at the server's state.
pub(crate) fn bed_made(hooks: impl FnOnce(&Arc<Core>) -> Hooks) -> Bed {
    let number = BEDS.fetch_add(1, Ordering::Relaxed);
    let name = format!("sampan-registry-{}-{number}", std::process::id());
    let directory = std::env::temp_dir().join(name);
    let _ = std::fs::remove_dir_all(&directory);
    open(directory, hooks)
}

/// `GROUP/VERSION/PLURAL` or `VERSION/PLURAL`, then namespace and name, `-` for none.
fn target(resource: &str, namespace: &str, name: &str) -> Target {
    let parts: Vec<&str> = resource.split('/').collect();
    let (group, version, plural) = match parts[..] {
        [group, version, plural] => (group, version, plural),
        [version, plural] => ("", version, plural),
        _ => panic!("{resource}"),
    };
    let some = |text: &str| (text != "-").then(|| text.to_owned());
    Target {
        resource: GroupVersionResource {
            group: group.to_owned().into(),
            version: version.to_owned().into(),
            resource: plural.to_owned().into(),
        },
        namespace: some(namespace),
        name: some(name),
        subresource: None,
    }
}

fn request(verb: Verb, target: Target, body: Body) -> Request {
    Request {
        verb,
        target,
        options: Options::default(),
        body,
    }
}

fn parse(bytes: &Bytes) -> Value {
    serde_json::from_slice(bytes).unwrap()
}

fn status(error: Error) -> Status {
    match error {
        Error::Api(status) => status,
        other => panic!("{other}"),
    }
}

impl Bed {
    async fn send(&self, request: Request) -> Result<Value, Status> {
        self.client
            .send(request)
            .await
            .map(|bytes| parse(&bytes))
            .map_err(status)
    }

    /// Through a subresource, which is the last path segment.
    pub(crate) async fn create_at(
        &self,
        (resource, namespace, name, door): (&str, &str, &str, &'static str),
        object: Value,
    ) -> Result<Value, Status> {
        let mut target = target(resource, namespace, name);
        target.subresource = Some(door.into());
        self.send(request(Verb::Create, target, Body::Object(object)))
            .await
    }

    pub(crate) async fn create(
        &self,
        resource: &str,
        namespace: &str,
        object: Value,
    ) -> Result<Value, Status> {
        self.send(request(
            Verb::Create,
            target(resource, namespace, "-"),
            Body::Object(object),
        ))
        .await
    }

    pub(crate) async fn config(&self, name: &str, labels: Value) -> Value {
        let object = json!({"metadata": {"name": name, "labels": labels}, "data": {"k": "v"}});
        self.create("v1/configmaps", "default", object)
            .await
            .unwrap()
    }

    pub(crate) async fn get(
        &self,
        resource: &str,
        namespace: &str,
        name: &str,
    ) -> Result<Value, Status> {
        self.send(request(
            Verb::Get,
            target(resource, namespace, name),
            Body::None,
        ))
        .await
    }

    pub(crate) async fn update(
        &self,
        resource: &str,
        namespace: &str,
        object: Value,
    ) -> Result<Value, Status> {
        let name = object["metadata"]["name"].as_str().unwrap().to_owned();
        self.send(request(
            Verb::Update,
            target(resource, namespace, &name),
            Body::Object(object),
        ))
        .await
    }

    pub(crate) async fn apply(
        &self,
        resource: &str,
        namespace: &str,
        object: Value,
    ) -> Result<Value, Status> {
        let target = target(
            resource,
            namespace,
            object["metadata"]["name"].as_str().unwrap(),
        );
        let mut request = request(Verb::Patch, target, Body::Patch(PatchType::Apply, object));
        request.options.field_manager = Some("tester".to_owned());
        self.send(request).await
    }

    async fn patch(
        &self,
        resource: &str,
        namespace: &str,
        name: &str,
        patch: Value,
    ) -> Result<Value, Status> {
        let body = Body::Patch(PatchType::Merge, patch);
        self.send(request(
            Verb::Patch,
            target(resource, namespace, name),
            body,
        ))
        .await
    }

    pub(crate) async fn delete(
        &self,
        resource: &str,
        namespace: &str,
        name: &str,
        options: Value,
    ) -> Result<Value, Status> {
        self.send(request(
            Verb::Delete,
            target(resource, namespace, name),
            Body::Object(options),
        ))
        .await
    }

    async fn list(&self, options: Options) -> Result<List, Status> {
        let mut request = request(
            Verb::List,
            target("v1/configmaps", "default", "-"),
            Body::None,
        );
        request.options = options;
        self.client.list(request).await.map_err(status)
    }

    async fn watch(&self, options: Options) -> WatchStream {
        let mut request = request(
            Verb::Watch,
            target("v1/configmaps", "default", "-"),
            Body::None,
        );
        request.options = options;
        self.client.watch(request).await.unwrap()
    }
}

fn names(list: &List) -> Vec<String> {
    list.items
        .iter()
        .map(|item| parse(item)["metadata"]["name"].as_str().unwrap().to_owned())
        .collect()
}

fn revision(object: &Value) -> u64 {
    object["metadata"]["resourceVersion"]
        .as_str()
        .unwrap()
        .parse()
        .unwrap()
}

fn brief(event: &WatchEvent) -> (EventKind, String, u64) {
    let object = parse(&event.object);
    let name = object["metadata"]["name"]
        .as_str()
        .unwrap_or_default()
        .to_owned();
    (event.kind, name, revision(&object))
}
