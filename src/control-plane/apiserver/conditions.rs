//! Status conditions that the server maintains because no controller does, such as whether a FlowSchema's priority
//! level exists or an APIService is available. [`MANAGED_CONDITIONS`] has one entry per kind.

use std::collections::BTreeSet;
use std::sync::Arc;

use sampan_api::custom::names;
use sampan_api::meta::{get, items, text};
use sampan_api::resource::{PatchType, Target};
use sampan_api::{Options, Reason, ResourceDef, Status, UserInfo, Verb};
use sampan_client::{Body, Request};
use sampan_util::shutdown::Shutdown;
use serde_json::{Value, json};
use tokio::sync::mpsc::unbounded_channel;

use crate::auth::ObjectChange;
use crate::registry::server::{ApiServer, Core};
use crate::request::{ApiRequest, Pipeline};
use crate::retry_set::RetrySet;

/// A condition: type, status, reason, message.
pub(crate) type Condition = (&'static str, &'static str, &'static str, String);

struct ManagedCondition {
    group: &'static str,
    kind: &'static str,
    /// Another kind in the group whose changes affect all objects of this kind.
    depends: Option<&'static str>,
    /// Computes the condition; `None` if there is none to set.
    condition: fn(&Core, &Value) -> Option<Condition>,
    /// The field manager that applies the condition; `None` to use a status update.
    applied_by: Option<&'static str>,
}

const MANAGED_CONDITIONS: &[ManagedCondition] = &[
    ManagedCondition {
        group: FLOW,
        kind: "FlowSchema",
        depends: Some(LEVEL),
        condition: dangling,
        applied_by: Some("api-priority-and-fairness-config-consumer-v1"),
    },
    ManagedCondition {
        group: "apiregistration.k8s.io",
        kind: "APIService",
        depends: None,
        condition: available,
        applied_by: None,
    },
    ManagedCondition {
        group: "networking.k8s.io",
        kind: "ServiceCIDR",
        depends: None,
        condition: default_range,
        applied_by: Some("kubernetes-service-cidr-controller"),
    },
];

const FLOW: &str = "flowcontrol.apiserver.k8s.io";
const LEVEL: &str = "PriorityLevelConfiguration";

fn row(core: &Core, group: &str, kind: &str) -> Option<Arc<ResourceDef>> {
    core.registry.snapshot().by_kind(group, "v1", kind)
}

fn dangling(core: &Core, schema: &Value) -> Option<Condition> {
    let level = text(schema, &["spec", "priorityLevelConfiguration", "name"]);
    let found = core
        .cache
        .get(&*row(core, FLOW, LEVEL)?, None, level)
        .is_some();
    let what =
        format!("This FlowSchema references the PriorityLevelConfiguration object named {level:?}");
    Some(if found {
        (
            "Dangling",
            "False",
            "Found",
            format!("{what} and it exists"),
        )
    } else {
        (
            "Dangling",
            "True",
            "NotFound",
            format!("{what} but there is no such object"),
        )
    })
}

/// Covers local APIServices only; [`crate::aggregation`] handles the others.
fn available(_: &Core, service: &Value) -> Option<Condition> {
    let message = "Local APIServices are always available".to_owned();
    get(get(service, "spec"), "service").is_null().then_some((
        "Available",
        "True",
        "Local",
        message,
    ))
}

/// The server creates the default ServiceCIDR, so it is ready from the start. A controller's later verdict is
/// preserved.
fn default_range(_: &Core, range: &Value) -> Option<Condition> {
    let conditions = items(range, &["status", "conditions"]).iter();
    let judged = conditions
        .clone()
        .any(|one| text(one, &["type"]) == "Ready" && text(one, &["status"]) != "Unknown");
    let is_default = text(range, &["metadata", "name"]) == crate::allocate::DEFAULT_RANGE;
    let is_deleted = !text(range, &["metadata", "deletionTimestamp"]).is_empty();
    let message = "Kubernetes default Service CIDR is ready".to_owned();
    (is_default && !judged && !is_deleted).then_some(("Ready", "True", "", message))
}

/// Maintains the conditions until shutdown.
pub(crate) async fn run(server: ApiServer, shutdown: Shutdown) {
    let (sender, mut receiver) = unbounded_channel::<(usize, Option<String>)>();
    for (index, kept) in MANAGED_CONDITIONS.iter().enumerate() {
        for kind in [Some(kept.kind), kept.depends].into_iter().flatten() {
            let Some(row) = row(server.core(), kept.group, kind) else {
                continue;
            };
            let (sender, own) = (sender.clone(), kind == kept.kind);
            server
                .core()
                .cache
                .bucket(&row)
                .observe(Arc::new(move |change: &ObjectChange| {
                    // Ignore updates of a priority level: only its existence matters.
                    if own || change.old.is_none() || change.new.is_none() {
                        let _told = sender.send((index, own.then(|| change.name.clone())));
                    }
                }));
        }
    }
    drop(sender);
    let mut again = RetrySet::new();
    loop {
        let mut todo = tokio::select! {
            () = shutdown.wait() => return,
            first = receiver.recv() => match first {
                Some(first) => BTreeSet::from([first]),
                None => return,
            },
            failed = again.due() => failed,
        };
        if !server
            .core()
            .batch_until_leader(&mut receiver, &mut todo, &shutdown)
            .await
        {
            return;
        }
        for (index, name) in todo {
            if let Err(status) = reconcile(&server, &MANAGED_CONDITIONS[index], name.clone()).await
            {
                tracing::warn!(kind = MANAGED_CONDITIONS[index].kind, %status, "failed to update a status condition");
                again.add((index, name));
            }
        }
    }
}

/// Updates the condition of the named object, or of all objects.
async fn reconcile(
    server: &ApiServer,
    kept: &ManagedCondition,
    name: Option<String>,
) -> Result<(), Status> {
    let core = server.core();
    let Some(row) = row(core, kept.group, kept.kind) else {
        return Ok(());
    };
    let mut result = Ok(());
    let objects: Vec<bytes::Bytes> = match name {
        Some(name) => core
            .cache
            .get(&row, None, &name)
            .map(|object| object.bytes())
            .into_iter()
            .collect(),
        None => {
            let snapshot = core.cache.snapshot(&core.cache.bucket(&row));
            snapshot
                .map
                .iter_from("")
                .map(|object| object.bytes())
                .collect()
        }
    };
    for bytes in objects {
        let Ok(object) = serde_json::from_slice::<Value>(&bytes) else {
            continue;
        };
        if let Some(condition) = (kept.condition)(core, &object) {
            // A failed write does not block the remaining objects.
            let written = write(server, &row, kept.applied_by, object, &condition).await;
            result = result.and(written);
        }
    }
    result
}

/// Sets a condition in an object's status unless it is already set. Uses server-side apply if `applied_by` names a
/// field manager, and an update otherwise.
pub(crate) async fn write(
    server: &ApiServer,
    row: &ResourceDef,
    applied_by: Option<&'static str>,
    mut object: Value,
    condition: &Condition,
) -> Result<(), Status> {
    let before = get(&object, "status").clone();
    let mut status = if before.is_object() {
        before.clone()
    } else {
        json!({})
    };
    let (kind, state, reason, message) = condition;
    names::set(
        &mut status,
        kind,
        state,
        reason,
        message,
        server.core().now(),
    );
    if status == before {
        return Ok(());
    }
    let name = text(&object, &["metadata", "name"]).to_owned();
    let (verb, body) = match applied_by {
        None => {
            object["status"] = status;
            (Verb::Update, Body::Object(object))
        }
        Some(_) => {
            let own: Vec<&Value> = items(&status, &["conditions"])
                .iter()
                .filter(|condition| condition["type"] == *kind)
                .collect();
            let config = json!({
                "apiVersion": object["apiVersion"],
                "kind": &*row.kind,
                "metadata": {"name": name},
                "status": {"conditions": own},
            });
            (Verb::Patch, Body::Patch(PatchType::Apply, config))
        }
    };
    let request = Request {
        verb,
        target: Target {
            resource: row.storage_gvr(),
            namespace: None,
            name: Some(name),
            subresource: Some("status".into()),
        },
        options: Options {
            field_manager: applied_by.map(str::to_owned),
            force: applied_by.map(|_| true),
            ..Options::default()
        },
        body,
    };
    let user = UserInfo::authenticated("system:apiserver", &["system:masters"]);
    let request = ApiRequest::own(Arc::new(user), request)?;
    match server.handle(request).await {
        // A concurrent change triggers another pass.
        Err(status) if !status.is(Reason::Conflict) && !status.is(Reason::NotFound) => Err(status),
        _ => Ok(()),
    }
}
