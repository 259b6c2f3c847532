//! Requests for objects as JSON, and readers of the fields that several commands need.

use futures_util::future::try_join_all;
use sampan_api::json::Json as _;
use sampan_api::registry::KindLocation;
use sampan_api::resource::PatchType;
use sampan_api::{Options, Target, Verb};
use sampan_client::{Body, DeleteOptions, Error, ListParams, Request, Waiter, optional};
use sampan_types::keys;
use serde_json::{Value, json};

use super::Session;
use super::error::{CommandError, Result};
use crate::plan::PROJECT_LABEL;

const FIELD_MANAGER: &str = "sampan-compose";
pub(super) const CLAIM: &str = "PersistentVolumeClaim";
pub(super) const WORKLOAD_KINDS: [&str; 3] = ["Deployment", "StatefulSet", "Job"];

/// The kinds that `up` prunes and `down` removes, in the order of their removal.
const MANAGED_KINDS: [&str; 12] = [
    "Deployment",
    "StatefulSet",
    "Job",
    "Ingress",
    "IngressRoute",
    "IngressRouteTCP",
    "IngressRouteUDP",
    "Service",
    "Middleware",
    "MiddlewareTCP",
    "Secret",
    "NetworkPolicy",
];

/// How an object is written.
#[derive(Clone, Copy)]
pub(super) enum Write {
    Create,
    Apply,
    Merge,
}

pub(super) fn target(
    kind: &str,
    namespace: Option<&str>,
    name: Option<&str>,
) -> Result<Target, Error> {
    let location = KindLocation::of(kind);
    let location = location.ok_or_else(|| Error::Malformed(format!("unknown kind {kind}")))?;
    Ok(location.target(namespace.unwrap_or_default(), name))
}

impl Session {
    pub(super) async fn get(&self, kind: &str, name: &str) -> Result<Option<Value>, Error> {
        let target = target(kind, Some(&self.namespace), Some(name))?;
        let found = optional(self.admin.cluster.client.get_raw(&target).await)?;
        found.map(|object| decode(&object)).transpose()
    }

    /// Wakes a loop that waits for this object.
    pub(super) fn waiter(&self, kind: &str, name: &str) -> Result<Waiter, Error> {
        let target = target(kind, Some(&self.namespace), Some(name))?;
        Ok(Waiter::new(&self.admin.cluster.client, target))
    }

    /// Lists a kind in the project's namespace, or a kind that has no namespace.
    pub(super) async fn list(&self, kind: &str) -> Result<Vec<Value>, Error> {
        self.list_in(kind, Some(&self.namespace), &ListParams::default())
            .await
    }

    /// A kind that the cluster does not serve has no objects.
    pub(super) async fn list_in(
        &self,
        kind: &str,
        namespace: Option<&str>,
        params: &ListParams,
    ) -> Result<Vec<Value>, Error> {
        let target = target(kind, namespace, None)?;
        let list = optional(self.admin.cluster.client.list_raw(&target, params).await)?;
        let items = list.unwrap_or_default().items;
        items.iter().map(|item| decode(item)).collect()
    }

    /// The namespace's objects of all kinds that commands remove, also those of other owners, and the services that are saved
    /// for an undo.
    pub(super) async fn live_objects(&self) -> Result<Vec<Value>, Error> {
        self.list_kinds(MANAGED_KINDS.into_iter().chain(["PodTemplate"]))
            .await
    }

    /// Like [`Self::list`], for several kinds at once. The objects are in the order of their kinds.
    pub(super) async fn list_kinds(
        &self,
        kinds: impl IntoIterator<Item = &'static str>,
    ) -> Result<Vec<Value>, Error> {
        let lists = try_join_all(kinds.into_iter().map(|kind| self.list(kind))).await?;
        Ok(lists.into_iter().flatten().collect())
    }

    /// The Pods of the project's workloads.
    pub(super) async fn pods(&self) -> Result<Vec<Value>, Error> {
        let mut pods = self.list("Pod").await?;
        pods.retain(|pod| !workload_of(pod).is_empty() && pod.controller().is_some());
        Ok(pods)
    }

    pub(super) async fn write(&self, how: Write, object: &Value) -> Result<Value> {
        let written = self.send(how, object, Vec::new()).await;
        written.map_err(|error| write_error("write", object, error))
    }

    pub(super) async fn dry_run(&self, how: Write, object: &Value) -> Result<Value, Error> {
        self.send(how, object, vec!["All".to_owned()]).await
    }

    pub(super) async fn annotate(
        &self,
        kind: &str,
        name: &str,
        key: &str,
        value: Option<&str>,
    ) -> Result<()> {
        let patch = json!({"kind": kind, "metadata": {"name": name, "annotations": {key: value}}});
        self.write(Write::Merge, &patch).await.map(drop)
    }

    /// Deletes this very object, not a later one of its name.
    pub(super) async fn delete(&self, object: &Value, mut options: DeleteOptions) -> Result<()> {
        options.preconditions.uid = Some(uid(object).to_owned());
        let target = target(
            object.text("kind"),
            Some(&self.namespace),
            Some(object.name()),
        )?;
        match self
            .admin
            .cluster
            .client
            .delete_raw(&target, &options)
            .await
        {
            Err(error) if error.is_not_found() || error.is_conflict() => Ok(()),
            response => response
                .map(drop)
                .map_err(|error| write_error("delete", object, error)),
        }
    }

    async fn send(&self, how: Write, object: &Value, dry_run: Vec<String>) -> Result<Value, Error> {
        let (verb, name, body) = match how {
            Write::Create => (Verb::Create, None, Body::Object(object.clone())),
            Write::Apply => (
                Verb::Patch,
                Some(object.name()),
                Body::Patch(PatchType::Apply, object.clone()),
            ),
            Write::Merge => (
                Verb::Patch,
                Some(object.name()),
                Body::Patch(PatchType::Merge, object.clone()),
            ),
        };
        let options = Options {
            dry_run,
            field_manager: Some(FIELD_MANAGER.to_owned()),
            // An older server would drop a field that it does not know.
            field_validation: Some("Strict".to_owned()),
            force: matches!(how, Write::Apply).then_some(true),
            ..Options::default()
        };
        let namespace = object
            .at("metadata.namespace")
            .as_str()
            .unwrap_or(&self.namespace);
        let target = target(object.text("kind"), Some(namespace), name)?;
        let request = Request {
            verb,
            target,
            options,
            body,
        };
        decode(&self.admin.cluster.client.transport().send(request).await?)
    }
}

fn write_error(verb: &'static str, object: &Value, error: Error) -> CommandError {
    CommandError::Write {
        verb,
        object: title(object),
        source: Box::new(error),
    }
}

fn decode(bytes: &[u8]) -> Result<Value, Error> {
    sampan_diagnose::without_managed_fields(bytes)
        .map_err(|error| Error::Malformed(error.to_string()))
}

/// The kind and name, such as `Service web`, which identify an object of a project.
pub(super) fn title(object: &Value) -> String {
    format!("{} {}", object.text("kind"), object.name())
}

/// The object with the same kind and name.
pub(super) fn counterpart<'a>(objects: &'a [Value], object: &Value) -> Option<&'a Value> {
    objects
        .iter()
        .find(|other| other["kind"] == object["kind"] && other.name() == object.name())
}

pub(super) fn uid(object: &Value) -> &str {
    object.text("metadata.uid")
}

pub(super) fn label<'a>(object: &'a Value, key: &str) -> &'a str {
    object["metadata"]["labels"][key]
        .as_str()
        .unwrap_or_default()
}

/// The workload that an object serves; empty if it serves the whole project.
pub(super) fn workload_of(object: &Value) -> &str {
    label(object, keys::COMPOSE_SERVICE)
}

/// Whether the project made the object. A controller may copy our labels to objects of its own.
pub(super) fn is_ours(object: &Value) -> bool {
    label(object, PROJECT_LABEL) == object.namespace()
        && object.list("metadata.ownerReferences").is_empty()
}

pub(super) fn is_workload(object: &Value) -> bool {
    WORKLOAD_KINDS.contains(&object.text("kind"))
}

/// The spec of a Pod, or of a workload's Pods.
pub(super) fn pod_spec(object: &Value) -> &Value {
    object.at(if is_workload(object) {
        "spec.template.spec"
    } else {
        "spec"
    })
}

/// The claims that a Pod or a workload mounts.
pub(super) fn named_claims(object: &Value) -> Vec<&str> {
    let volumes = pod_spec(object).list("volumes").iter();
    volumes
        .filter_map(|volume| volume.at("persistentVolumeClaim.claimName").as_str())
        .collect()
}

/// The status of a Pod's container; null before it has one.
pub(super) fn container_status<'a>(pod: &'a Value, name: &str) -> &'a Value {
    let mut statuses = pod
        .list("status.containerStatuses")
        .iter()
        .chain(pod.list("status.initContainerStatuses"));
    statuses
        .find(|status| status["name"] == name)
        .unwrap_or(&Value::Null)
}

pub(super) fn has_finished(pod: &Value) -> bool {
    ["Succeeded", "Failed"].contains(&pod.text("status.phase"))
}

pub(super) fn is_schedulable(node: &Value) -> bool {
    node.is_ready() && node["spec"]["unschedulable"] != true
}

pub(super) fn is_server(node: &Value) -> bool {
    node.at("metadata.labels")["node-role.kubernetes.io/control-plane"].is_string()
}

/// Whether a Service has an address of its own.
pub(super) fn has_pool_address(service: &Value) -> bool {
    service
        .condition(keys::LOAD_BALANCER_CONDITION)
        .is_some_and(|condition| condition["reason"] == "AddressPool")
}
