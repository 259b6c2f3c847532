//! The CRD controller: adds and removes resource definitions as CRDs change, accepts or rejects their names, and
//! deletes a deleted CRD's custom resources.
//!
//! A resource is served before the CRD's writer gets its response, because the cache notifies observers first. Status
//! updates go through the request pipeline as the server's own user.

use std::collections::{BTreeSet, HashSet};
use std::sync::Arc;

use parking_lot::Mutex;
use sampan_api::custom::{self, CLEANUP, names};
use sampan_api::meta::{self, at, items, text};
use sampan_api::resource::{GroupVersionResource, Name, Target};
use sampan_api::{Options, Reason, ResourceDef, Status, UserInfo, Verb};
use sampan_client::{Body, Request};
use sampan_util::shutdown::Shutdown;
use sampan_util::task;
use serde::{Deserialize, Serialize};
use serde_json::Value;
use tokio::sync::mpsc::{UnboundedReceiver, UnboundedSender, unbounded_channel};

use crate::auth::ObjectChange;
use crate::registry::codec;
use crate::registry::object::Object;
use crate::registry::server::{ApiServer, Core};
use crate::request::{ApiRequest, Pipeline};
use crate::retry_set::{RETRY, RetrySet};

const GROUP: &str = "apiextensions.k8s.io";
const KIND: &str = "CustomResourceDefinition";

/// The names of changed CRDs.
pub(crate) struct CrdChanges(Mutex<Option<UnboundedReceiver<String>>>);

/// Starts serving the resources of all CRDs. Called once per server, before it serves any request.
pub(crate) fn follow(core: &Arc<Core>) -> CrdChanges {
    let (sender, receiver) = unbounded_channel();
    let definitions = core.registry.snapshot().by_kind(GROUP, "v1", KIND);
    if let Some(row) = definitions {
        let weak = Arc::downgrade(core);
        core.cache
            .bucket(&row)
            .observe(Arc::new(move |change: &ObjectChange| {
                if let Some(core) = weak.upgrade() {
                    changed(&core, change, &sender);
                }
            }));
    }
    CrdChanges(Mutex::new(Some(receiver)))
}

fn changed(core: &Core, change: &ObjectChange, sender: &UnboundedSender<String>) {
    let parse = |bytes: &Option<bytes::Bytes>| -> Option<Value> {
        serde_json::from_slice(bytes.as_ref()?).ok()
    };
    match parse(&change.new) {
        Some(definition) => {
            let group = text(&definition, &["spec", "group"]);
            let plural = text(&definition, &["status", "acceptedNames", "plural"]);
            let before = core.resource_def(group, plural);
            // Building a resource definition is expensive and blocks all writes, so skip it if nothing relevant
            // changed.
            if before.is_none_or(|before| before.is_custom() && !stands_for(&before, &definition))
                && let Some(row) = custom::resource_def(&definition)
            {
                core.add_resource(Arc::new(row));
            }
        }
        None => {
            if let Some(old) = parse(&change.old) {
                let names = at(&old, &["spec", "names"]);
                let (group, plural) = (text(&old, &["spec", "group"]), text(names, &["plural"]));
                if !is_builtin(core, group, plural) {
                    core.remove_resource(group, plural);
                }
            }
        }
    }
    // The receiver is gone during shutdown.
    let _told = sender.send(change.name.clone());
}

/// Whether the resource definition still matches the CRD. Most changes affect only the CRD's conditions.
fn stands_for(row: &ResourceDef, definition: &Value) -> bool {
    let Some(custom) = &row.custom else {
        return false;
    };
    let names = at(definition, &["status", "acceptedNames"]);
    let one = |key: &str, known: &str| text(names, &[key]) == known;
    let all = |key: &str, known: &[Name]| {
        let listed = items(names, &[key]).iter().filter_map(Value::as_str);
        listed.eq(known.iter().map(|name| &**name))
    };
    custom.uid == text(definition, &["metadata", "uid"])
        && Some(custom.generation)
            == meta::integer(definition, &["metadata", "generation"]).or(Some(0))
        && row.allows(Verb::Create) != is_dying(definition)
        && one("kind", &row.kind)
        && one("listKind", &row.list_kind)
        && one("singular", &row.singular)
        && all("shortNames", &row.short_names)
        && all("categories", &row.categories)
}

/// Parses a CRD without its versions. Their schemas are most of its text, and take several times that when parsed.
fn outline(definition: &[u8]) -> Option<Value> {
    #[derive(Default, Deserialize, Serialize)]
    #[serde(default)]
    struct Outline {
        metadata: Value,
        spec: Spec,
        status: Value,
    }

    #[derive(Default, Deserialize, Serialize)]
    #[serde(default)]
    struct Spec {
        group: Value,
        names: Value,
    }

    serde_json::to_value(serde_json::from_slice::<Outline>(definition).ok()?).ok()
}

fn is_dying(definition: &Value) -> bool {
    !at(definition, &["metadata", "deletionTimestamp"]).is_null()
}

/// Whether a CRD is being deleted and still has the cleanup finalizer.
fn is_held(definition: &Value) -> bool {
    let finalizers = items(definition, &["metadata", "finalizers"]);
    is_dying(definition) && finalizers.iter().any(|one| one == CLEANUP)
}

/// A CRD never replaces a built-in resource.
fn is_builtin(core: &Core, group: &str, plural: &str) -> bool {
    core.resource_def(group, plural)
        .is_some_and(|row| !row.is_custom())
}

/// Maintains the conditions and finalizers of CRDs until shutdown.
pub(crate) async fn run(server: ApiServer, changes: Arc<CrdChanges>, shutdown: Shutdown) {
    let receiver = changes.0.lock().take();
    let Some(mut receiver) = receiver else {
        return;
    };
    let keeper = Arc::new(CrdController {
        server,
        user: Arc::new(UserInfo::authenticated(
            "system:apiserver",
            &["system:masters"],
        )),
        emptying: Mutex::default(),
        shutdown: shutdown.clone(),
    });
    let mut again = RetrySet::new();
    loop {
        let mut names = tokio::select! {
            () = shutdown.wait() => return,
            name = receiver.recv() => match name {
                Some(name) => BTreeSet::from([name]),
                None => return,
            },
            failed = again.due() => failed,
        };
        if !keeper
            .server
            .core()
            .batch_until_leader(&mut receiver, &mut names, &shutdown)
            .await
        {
            return;
        }
        for name in names {
            for failed in keeper.reconcile(&name).await {
                again.add(failed);
            }
        }
    }
}

/// Removes a name from `emptying` on drop, however the cleanup ends.
struct CleanupGuard(Arc<CrdController>, String);

impl Drop for CleanupGuard {
    fn drop(&mut self) {
        let mut emptying = self.0.emptying.lock();
        emptying.remove(&self.1);
    }
}

struct CrdController {
    server: ApiServer,
    user: Arc<UserInfo>,
    /// The CRDs whose custom resources are being deleted.
    emptying: Mutex<HashSet<String>>,
    shutdown: Shutdown,
}

impl CrdController {
    /// Reconciles one CRD. Returns the names of the CRDs whose status update failed.
    async fn reconcile(self: &Arc<Self>, name: &str) -> Vec<String> {
        let definitions = match self.outline(name) {
            Some(definition) if is_dying(&definition) => {
                if is_held(&definition) {
                    self.begin_emptying(name);
                }
                return Vec::new();
            }
            Some(definition) => vec![definition],
            // The CRD is gone, so others in its group may take its names.
            None => self.of_group(name.split_once('.').map_or("", |(_, group)| group)),
        };
        let mut failed = Vec::new();
        for definition in definitions {
            if let Err(status) = self.name(&definition).await {
                let name = text(&definition, &["metadata", "name"]).to_owned();
                tracing::error!(definition = name, %status, "failed to update CRD status");
                failed.push(name);
            }
        }
        failed
    }

    fn begin_emptying(self: &Arc<Self>, name: &str) {
        let mut emptying = self.emptying.lock();
        if emptying.insert(name.to_owned()) {
            let one = CleanupGuard(Arc::clone(self), name.to_owned());
            drop(task::spawn("custom resources", async move {
                one.0.empty(&one.1).await;
            }));
        }
    }

    fn row(&self) -> Option<Arc<ResourceDef>> {
        self.server
            .core()
            .registry
            .snapshot()
            .by_kind(GROUP, "v1", KIND)
    }

    fn definition(&self, name: &str) -> Option<Value> {
        let object = self.server.core().cache.get(&*self.row()?, None, name)?;
        serde_json::from_slice(&object.bytes()).ok()
    }

    fn outline(&self, name: &str) -> Option<Value> {
        let object = self.server.core().cache.get(&*self.row()?, None, name)?;
        outline(&object.bytes())
    }

    /// The outlines of all CRDs of a group.
    fn of_group(&self, group: &str) -> Vec<Value> {
        let Some(row) = self.row() else {
            return Vec::new();
        };
        let cache = &self.server.core().cache;
        let suffix = format!(".{group}");
        let snapshot = cache.snapshot(&cache.bucket(&row));
        let all = snapshot
            .map
            .iter_from("")
            .filter(|object| object.name().ends_with(&suffix));
        all.filter_map(|object| outline(&object.bytes()))
            .filter(|other| text(other, &["spec", "group"]) == group)
            .collect()
    }

    /// Updates a CRD's accepted names and conditions, given its outline.
    async fn name(&self, definition: &Value) -> Result<(), Status> {
        let name = text(definition, &["metadata", "name"]);
        let mut others = self.of_group(text(definition, &["spec", "group"]));
        others.retain(|other| text(other, &["metadata", "name"]) != name);
        let Some(status) = names::status(definition, &others, self.server.core().now()) else {
            return Ok(());
        };

        // A concurrent change triggers another reconciliation.
        let revision = ["metadata", "resourceVersion"];
        let is_unchanged = |whole: &Value| at(whole, &revision) == at(definition, &revision);
        let Some(mut changed) = self.definition(name).filter(is_unchanged) else {
            return Ok(());
        };
        changed["status"] = status;
        self.write(changed, Some("status")).await
    }

    async fn write(&self, object: Value, subresource: Option<&'static str>) -> Result<(), Status> {
        let name = text(&object, &["metadata", "name"]).to_owned();
        let Some(row) = self.row() else {
            return Ok(());
        };
        let target = Target {
            resource: row.storage_gvr(),
            namespace: None,
            name: Some(name),
            subresource: subresource.map(Into::into),
        };
        match self.send(Verb::Update, target, Body::Object(object)).await {
            // A concurrent change triggers another reconciliation.
            Err(status) if status.is(Reason::Conflict) || status.is(Reason::NotFound) => Ok(()),
            result => result,
        }
    }

    async fn send(&self, verb: Verb, target: Target, body: Body) -> Result<(), Status> {
        let request = Request {
            verb,
            target,
            options: Options::default(),
            body,
        };
        let request = ApiRequest::own(self.user.clone(), request)?;
        self.server.handle(request).await.map(drop)
    }

    /// Deletes a CRD's custom resources, waits until they are gone, and removes the finalizer.
    async fn empty(&self, name: &str) {
        let mut races = 0;
        while let Some(definition) = self.definition(name).filter(is_held) {
            let group = text(&definition, &["spec", "group"]);
            let plural = text(&definition, &["spec", "names", "plural"]);
            let row = self.server.core().resource_def(group, plural);
            let row = row.filter(|row| row.is_custom());
            self.set_terminating(name, EMPTYING).await;
            if let Some(row) = &row
                && !self.drain(name, row).await
            {
                return;
            }
            // The condition is visible only if other finalizers keep the CRD alive.
            if items(&definition, &["metadata", "finalizers"]).len() > 1 {
                self.set_terminating(name, EMPTIED).await;
            }
            match self.release(name, row.as_ref()).await {
                Ok(()) => races += 1,
                Err(status) => {
                    tracing::error!(definition = name, %status, "failed to remove the finalizer of a CRD");
                    races = RACES;
                }
            }
            if races >= RACES {
                races = 0;
                tokio::select! {
                    () = self.shutdown.wait() => return,
                    () = tokio::time::sleep(RETRY) => {}
                }
            }
        }
    }

    /// Sets the `Terminating` condition, which explains why the CRD still exists. A failure does not stop the cleanup.
    async fn set_terminating(&self, name: &str, [state, reason, message]: [&str; 3]) {
        let Some(definition) = self.definition(name) else {
            return;
        };
        let (mut told, now) = (definition.clone(), self.server.core().now());
        let status = meta::entry(&mut told, &["status"]);
        names::set(status, "Terminating", state, reason, message, now);
        if told != definition
            && let Err(status) = self.write(told, Some("status")).await
        {
            tracing::warn!(definition = name, %status, "failed to update CRD status while deleting its resources");
        }
    }

    /// Deletes objects until none is left; `false` on shutdown.
    async fn drain(&self, name: &str, row: &Arc<ResourceDef>) -> bool {
        let bucket = self.server.core().cache.bucket(row);
        let mut changes = bucket.subscribe();
        loop {
            changes.borrow_and_update();
            if bucket.is_empty() {
                return true;
            }
            if let Err(status) = self.delete_all(row).await {
                tracing::warn!(definition = name, %status, "failed to delete a custom resource");
            }
            if bucket.is_empty() {
                return true;
            }
            // Finalizers are holding some objects: wait for a change, and retry failures after a delay.
            tokio::select! {
                () = self.shutdown.wait() => return false,
                changed = changes.changed() => if changed.is_err() { return false },
                () = tokio::time::sleep(RETRY) => {}
            }
        }
    }

    /// Attempts every object, so that one failure does not block the others. Returns the first error.
    async fn delete_all(&self, row: &Arc<ResourceDef>) -> Result<(), Status> {
        let cache = &self.server.core().cache;
        let snapshot = cache.snapshot(&cache.bucket(row));
        let objects: Vec<Arc<Object>> = snapshot.map.iter_from("").cloned().collect();
        let mut result = Ok(());
        for object in objects {
            let target = Target {
                resource: stored_gvr(row, &object.bytes()),
                namespace: row.is_namespaced().then(|| object.namespace().to_owned()),
                name: Some(object.name().to_owned()),
                subresource: None,
            };
            match self.send(Verb::Delete, target, Body::None).await {
                Err(status) if !status.is(Reason::NotFound) => result = result.and(Err(status)),
                _ => {}
            }
        }
        result
    }

    /// Removes the cleanup finalizer. It stays after a conflict, or if an object was created concurrently.
    async fn release(&self, name: &str, row: Option<&Arc<ResourceDef>>) -> Result<(), Status> {
        let Some(mut definition) = self.definition(name).filter(is_held) else {
            return Ok(());
        };
        let slot = meta::entry(&mut definition, &["metadata", "finalizers"]);
        if let Some(list) = slot.as_array_mut() {
            list.retain(|one| one != CLEANUP);
        }
        if row.is_some_and(|row| !self.server.core().cache.bucket(row).is_empty()) {
            return Ok(());
        }
        self.write(definition, None).await
    }
}

/// The resource in the object's stored version. Deleting through it needs no conversion, and so no webhook, which may
/// already be gone.
fn stored_gvr(row: &ResourceDef, object: &[u8]) -> GroupVersionResource {
    let mut versions = row.versions.iter();
    let own = versions.find(|version| codec::has_mark(object, &codec::version_mark(version)));
    let mut resource = row.storage_gvr();
    if let Some(own) = own {
        resource.version = own.version.clone();
    }
    resource
}

/// The condition `Terminating`: state, reason, message.
const EMPTYING: [&str; 3] = [
    "True",
    "InstanceDeletionInProgress",
    "CustomResource deletion is in progress",
];
const EMPTIED: [&str; 3] = [
    "False",
    "InstanceDeletionCompleted",
    "removed all instances",
];

/// The number of consecutive conflicts before backing off.
const RACES: usize = 16;

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use super::*;
    use crate::registry::hooks::{Admission, AdmissionRequest, Operation};
    use crate::registry::tests::bed_with;
    use serde_json::json;
    use std::time::{Duration, Instant};

    /// Denies the deletion of `held`.
    struct Holder;

    impl Admission for Holder {
        fn name(&self) -> &'static str {
            "Holder"
        }

        fn handles(&self, operation: Operation) -> bool {
            operation == Operation::Delete
        }

        fn validate(&self, request: &mut AdmissionRequest<'_>) -> Result<(), Status> {
            match request.name {
                "held" => Err(Status::forbidden("", "configmaps", "held", "it stays")),
                _ => Ok(()),
            }
        }
    }

    #[tokio::test]
    async fn an_object_that_cannot_be_deleted_holds_up_no_other() {
        let bed = bed_with(vec![Arc::new(Holder)]);
        for name in ["first", "held", "last"] {
            bed.config(name, json!({})).await;
        }
        let keeper = CrdController {
            server: bed.server.clone(),
            user: Arc::new(UserInfo::authenticated("system:apiserver", &[])),
            emptying: Mutex::default(),
            shutdown: Shutdown::new(),
        };
        let core = bed.server.core();
        let row = core.resource_def("", "configmaps").unwrap();
        let refused = keeper.delete_all(&row).await.unwrap_err();
        assert!(refused.message.contains("it stays"), "{refused}");
        let left = core.cache.snapshot(&core.cache.bucket(&row));
        let left: Vec<&str> = left.map.iter_from("").map(|one| one.name()).collect();
        assert_eq!(left, ["held"]);
    }

    #[tokio::test]
    async fn only_a_write_compiles_a_schema_and_it_applies_again_after_an_idle_hour() {
        let schema = json!({"type": "object", "properties": {"oars": {"type": "integer", "default": 2,
            "x-kubernetes-validations": [{"rule": "self % 2 == 0", "message": "odd"}]}}});
        let definition = json!({
            "spec": {"group": "sea.example", "scope": "Cluster",
                "versions": [{"name": "v1", "served": true, "storage": true,
                    "selectableFields": [{"jsonPath": ".oars"}], "schema": {"openAPIV3Schema": schema}}]},
            "status": {"acceptedNames": {"plural": "boats", "kind": "Boat"},
                "conditions": [{"type": "Established", "status": "True"}]},
        });
        let def = Arc::new(custom::resource_def(&definition).unwrap());
        let schema = &def.custom.as_ref().unwrap().versions[0].schema;
        let bed = bed_with(Vec::new());
        let core = bed.server.core();
        core.add_resource(def.clone());

        let boats = "sea.example/v1/boats";
        for name in ["first", "second"] {
            assert!(!schema.is_compiled());
            let mut boat =
                json!({"apiVersion": "sea.example/v1", "kind": "Boat", "metadata": {"name": name}});
            bed.create(boats, "-", boat.clone()).await.unwrap();
            boat["oars"] = json!(3);
            let refused = bed.create(boats, "-", boat).await.unwrap_err();
            assert!(refused.message.contains("odd"), "{refused}");
            assert!(schema.is_compiled());

            let now = Instant::now();
            custom::drop_idle(&core.registry.snapshot(), now);
            custom::drop_idle(&core.registry.snapshot(), now + Duration::from_secs(3600));
            assert_eq!(bed.get(boats, "-", name).await.unwrap()["oars"], 2);
        }
    }

    #[test]
    fn a_row_is_made_again_only_for_what_counts() {
        let definition = json!({
            "metadata": {"name": "as.g.example", "uid": "u", "generation": 1},
            "spec": {"group": "g.example", "scope": "Namespaced",
                "versions": [{"name": "v1", "served": true, "storage": true,
                    "schema": {"openAPIV3Schema": {"type": "object"}}}]},
            "status": {
                "acceptedNames": {"plural": "as", "singular": "a", "kind": "A", "listKind": "AList",
                    "shortNames": ["x"]},
                "conditions": [{"type": "Established", "status": "True"}]},
        });
        let row = custom::resource_def(&definition).unwrap();
        let with = |path: &[&str], value: Value| {
            let mut changed = definition.clone();
            meta::set(&mut changed, path, value);
            stands_for(&row, &changed)
        };
        assert!(stands_for(&row, &definition));
        assert!(with(&["status", "storedVersions"], json!(["v1"])));
        assert!(with(&["metadata", "labels"], json!({"a": "b"})));
        assert!(!with(&["metadata", "uid"], json!("other")));
        assert!(!with(&["metadata", "generation"], json!(2)));
        let at = "2026-01-01T00:00:00Z";
        assert!(!with(&["metadata", "deletionTimestamp"], json!(at)));
        assert!(!with(&["status", "acceptedNames", "kind"], json!("B")));
        let names = ["status", "acceptedNames", "shortNames"];
        assert!(!with(&names, json!(["x", "y"])));
        assert!(!with(&names, json!([])));
    }
}
