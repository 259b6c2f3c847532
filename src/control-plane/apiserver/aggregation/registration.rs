//! APIServices for locally served groups: those of built-in groups are reconciled at every start, and those of custom
//! resources follow their CRDs. Upstream counterparts: the autoregister and crd-autoregister controllers.

use std::collections::BTreeMap;
use std::sync::Arc;

use futures_util::future::join_all;
use sampan_api::registry::Snapshot;
use sampan_api::resource::Target;
use sampan_api::{Options, Reason, Status, UserInfo, Verb, time};
use sampan_client::{Body, Request};
use sampan_util::Shutdown;
use serde_json::{Value, json};

use super::priority::{group_priority, version_priority};
use super::table::{ApiServiceEntry, MANAGED, Managed, Table};
use super::{Aggregation, GROUP, KIND};
use crate::registry::server::ApiServer;
use crate::request::{ApiRequest, Pipeline as _};
use crate::retry_set::RETRY;

const METRICS: &str = "metrics.k8s.io";

/// The change that an APIService needs.
#[derive(Debug, PartialEq)]
enum Action {
    Create,
    /// Resets the spec.
    Update,
    Delete,
}

/// The desired APIServices for the locally served versions.
fn wanted(rows: &Snapshot, managed: Managed) -> BTreeMap<String, ApiServiceEntry> {
    let served = rows
        .resources()
        .iter()
        .filter(|row| row.is_custom() == (managed == Managed::Always))
        .flat_map(|row| row.versions.iter())
        // The APIService group itself cannot be delegated. The metrics group is left unclaimed, because installers
        // refuse an APIService that they did not create.
        .filter(|version| version.served && ![GROUP, METRICS].contains(&&*version.group));
    served
        .map(|served| {
            let (group, version) = (served.group.to_string(), served.version.to_string());
            let name = format!("{version}.{group}");
            let one = ApiServiceEntry {
                name: name.clone(),
                group_priority: group_priority(&group).into(),
                version_priority: version_priority(&group, &version).into(),
                group,
                version,
                managed,
                backend: None,
                available: true,
            };
            (name, one)
        })
        .collect()
}

/// Only APIServices with our label are updated or deleted.
fn plan(
    wanted: &BTreeMap<String, ApiServiceEntry>,
    there: &Table,
    managed: Managed,
) -> Vec<(String, Action)> {
    let missing = wanted.keys().filter(|name| there.get(name).is_none());
    let missing = missing.map(|name| (name.clone(), Action::Create));
    let ours = there.all().filter(|one| one.managed == managed);
    let others = ours.filter_map(|one| {
        let action = match wanted.get(&one.name) {
            None => Action::Delete,
            Some(wanted) if is_same(wanted, one) => return None,
            Some(_) => Action::Update,
        };
        Some((one.name.clone(), action))
    });
    missing.chain(others).collect()
}

fn is_same(a: &ApiServiceEntry, b: &ApiServiceEntry) -> bool {
    let priorities = |one: &ApiServiceEntry| (one.group_priority, one.version_priority);
    priorities(a) == priorities(b) && a.backend == b.backend
}

fn spec(one: &ApiServiceEntry) -> Value {
    let mut spec = json!({
        "version": one.version,
        "groupPriorityMinimum": one.group_priority,
        "versionPriority": one.version_priority,
    });
    if !one.group.is_empty() {
        spec["group"] = json!(one.group);
    }
    spec
}

fn object(one: &ApiServiceEntry, now: jiff::Timestamp) -> Value {
    json!({
        "apiVersion": format!("{GROUP}/v1"),
        "kind": KIND,
        "metadata": {"name": one.name, "labels": {MANAGED: one.managed.label()}},
        "spec": spec(one),
        "status": {"conditions": [{
            "type": "Available",
            "status": "True",
            "lastTransitionTime": time::format(now),
            "reason": "Local",
            "message": "Local APIServices are always available",
        }]},
    })
}

/// Reconciles the APIServices of built-in groups.
pub async fn at_start(server: &ApiServer, aggregation: &Aggregation) -> Result<(), Status> {
    reconcile(server, aggregation, Managed::AtStart).await
}

/// Reconciles the APIServices of custom resources until shutdown.
pub(crate) async fn run(server: ApiServer, aggregation: Arc<Aggregation>, shutdown: Shutdown) {
    while server.core().wait_until_leader(&shutdown).await {
        let done = reconcile(&server, &aggregation, Managed::Always).await;
        if let Err(status) = &done {
            tracing::warn!(%status, "failed to update APIService");
        }
        tokio::select! {
            () = shutdown.wait() => return,
            () = aggregation.changed.notified() => {}
            () = tokio::time::sleep(RETRY), if done.is_err() => {}
        }
    }
}

async fn reconcile(
    server: &ApiServer,
    aggregation: &Aggregation,
    managed: Managed,
) -> Result<(), Status> {
    let wanted = wanted(&server.core().registry.snapshot(), managed);
    let todo = plan(&wanted, &aggregation.table(), managed);
    // Run concurrently: the writes share one disk commit, and a failure does not delay the others.
    let work = todo.iter().map(|(name, action)| async {
        let done = execute(server, name, action, wanted.get(name)).await;
        done.or_else(|status| match was_faster(&status) {
            true => Ok(()),
            false => Err(status),
        })
    });
    join_all(work).await.into_iter().collect()
}

/// Whether another writer won a race. Its change triggers another reconciliation.
fn was_faster(status: &Status) -> bool {
    let reasons = [Reason::Conflict, Reason::NotFound, Reason::AlreadyExists];
    reasons.into_iter().any(|reason| status.is(reason))
}

async fn execute(
    server: &ApiServer,
    name: &str,
    action: &Action,
    wanted: Option<&ApiServiceEntry>,
) -> Result<(), Status> {
    match (action, wanted) {
        (Action::Create, Some(wanted)) => {
            let object = object(wanted, server.core().now());
            let status = object["status"].clone();
            let mut created = send(server, Verb::Create, None, None, object).await?;
            created["status"] = status;
            send(server, Verb::Update, Some(name), Some("status"), created)
                .await
                .map(drop)
        }
        (Action::Update, Some(wanted)) => {
            let current = server.core().get(GROUP, "apiservices", None, name);
            let Some(current) = current else {
                return Ok(());
            };
            let mut object: Value =
                serde_json::from_slice(&current.bytes()).map_err(Status::internal)?;
            object["spec"] = spec(wanted);
            send(server, Verb::Update, Some(name), None, object)
                .await
                .map(drop)
        }
        _ => send(server, Verb::Delete, Some(name), None, Value::Null)
            .await
            .map(drop),
    }
}

async fn send(
    server: &ApiServer,
    verb: Verb,
    name: Option<&str>,
    subresource: Option<&'static str>,
    object: Value,
) -> Result<Value, Status> {
    let row = server.core().registry.snapshot().by_kind(GROUP, "v1", KIND);
    let row = row.ok_or_else(crate::registry::server::no_such_resource)?;
    let request = Request {
        verb,
        target: Target {
            resource: row.storage_gvr(),
            namespace: None,
            name: name.map(str::to_owned),
            subresource: subresource.map(Into::into),
        },
        options: Options::default(),
        body: match object {
            Value::Null => Body::None,
            object => Body::Object(object),
        },
    };
    let user = UserInfo::authenticated("system:apiserver", &["system:masters"]);
    let request = ApiRequest::own(Arc::new(user), request)?;
    match server.handle(request).await? {
        crate::request::Reply::Object { object, .. } => {
            serde_json::from_slice(&object).map_err(Status::internal)
        }
        _ => Ok(Value::Null),
    }
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use sampan_api::{Registry, meta};

    use super::*;

    #[test]
    fn only_ours_are_kept() {
        let registry = Registry::builtin();
        let rows = registry.snapshot();
        let builtin = wanted(&rows, Managed::AtStart);
        assert!(builtin.contains_key("v1.") && builtin.contains_key("v2.autoscaling"));
        assert!(!builtin.contains_key("v1.apiregistration.k8s.io"));
        assert!(!builtin.contains_key("v1beta1.metrics.k8s.io"));
        assert!(wanted(&rows, Managed::Always).is_empty());

        let one = |name: &str, managed: Managed, priority: i64| {
            let (version, group) = name.split_once('.').unwrap();
            let mut object = object(
                &ApiServiceEntry {
                    name: name.to_owned(),
                    group: group.to_owned(),
                    version: version.to_owned(),
                    group_priority: priority,
                    version_priority: 100,
                    managed,
                    backend: None,
                    available: true,
                },
                jiff::Timestamp::UNIX_EPOCH,
            );
            meta::set(&mut object, &["metadata", "uid"], "u");
            ApiServiceEntry::parse(&object)
        };
        let always = Managed::Always;
        let wanted: BTreeMap<String, ApiServiceEntry> = ["v1.a", "v1.b", "v1.c", "v1.d"]
            .map(|name| (name.to_owned(), one(name, always, 1000)))
            .into();
        let mut there = Table::default();
        for one in [
            one("v1.a", always, 1000),
            one("v1.b", always, 7),
            one("v1.c", Managed::No, 7),
            one("v1.old", always, 1000),
            one("v1.other", Managed::AtStart, 1000),
        ] {
            there = there.with(&one.name.clone(), Some(one)).unwrap();
        }
        assert_eq!(
            plan(&wanted, &there, always),
            [
                ("v1.d".to_owned(), Action::Create),
                ("v1.b".to_owned(), Action::Update),
                ("v1.old".to_owned(), Action::Delete),
            ]
        );
    }
}
