//! Namespace controller: deletes the content of a terminating namespace, then finalizes it.
//!
//! The registry lists the namespaced resources. Each is deleted by collection, pods first. What remains is reported in
//! the Namespace's conditions, and when nothing remains the `kubernetes` finalizer is removed. It reads from the API
//! server, because a namespace must not be finalized while it holds an object that a cache has not seen. So it is not a
//! [`Controller`](sampan_client::runtime::Controller), but it uses the same queue. It does not poll: a terminating namespace
//! is requeued when the garbage collector sees one of its objects deleted, or relists.

mod conditions;

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use k8s_openapi::api::core::v1::Namespace;
use sampan_api::{Meta, Registry, ResourceDef, Target, Verb};
use sampan_client::client::target_of;
use sampan_client::{
    Change, Client, DeleteOptions, Error, ListParams, Lister, ObjectKey, Propagation, Queue, json,
    optional, runtime, unless_gone,
};
use serde_json::{Value, json};

use crate::context::Context;
use crate::owner;

pub const NAME: &str = "namespace-controller";
const FINALIZER: &str = "kubernetes";

struct Deleter {
    client: Client,
    registry: Arc<Registry>,
}

/// The remaining content of a namespace.
#[derive(Debug, Default, PartialEq)]
pub(crate) struct RemainingContent {
    /// Objects of each resource, by its qualified name.
    pub(crate) counts: BTreeMap<String, usize>,
    /// Objects that carry each finalizer.
    pub(crate) finalizers: BTreeMap<String, usize>,
    /// Error messages.
    pub(crate) failures: Vec<String>,
    /// Group versions whose aggregated API server failed discovery.
    pub(crate) unknown: Vec<String>,
}

impl RemainingContent {
    fn is_empty(&self) -> bool {
        self.counts.is_empty() && self.failures.is_empty() && self.unknown.is_empty()
    }

    fn count(&mut self, row: &ResourceDef, objects: &[bytes::Bytes]) {
        if objects.is_empty() {
            return;
        }
        let name = if row.group().is_empty() {
            format!("{}.", row.plural)
        } else {
            format!("{}.{}", row.plural, row.group())
        };
        self.counts.insert(name, objects.len());
        for meta in objects
            .iter()
            .filter_map(|bytes| Meta::from_bytes(bytes).ok())
        {
            for finalizer in meta.finalizers {
                *self.finalizers.entry(finalizer).or_default() += 1;
            }
        }
    }
}

/// Runs until shutdown.
pub async fn run(context: Arc<Context>) {
    let queue: Queue<ObjectKey> = Queue::new();
    let namespaces = context.informers.lister::<Namespace>();
    let waiting = queue.clone();
    namespaces.on_change(move |change| {
        if let Change::Applied { new, .. } = change
            && owner::is_deleting(&new.metadata)
        {
            waiting.add(ObjectKey::of(&new.metadata));
        }
    });
    wake_on_departures(&context, &namespaces, &queue);
    namespaces.synced().await;
    let deleter = Arc::new(Deleter {
        client: (context.client_of)(NAME),
        registry: Arc::clone(&context.settings.registry),
    });
    runtime::work(NAME, 4, context.runtime(), queue, move |key: ObjectKey| {
        let deleter = Arc::clone(&deleter);
        async move { deleter.delete(&key).await }
    })
    .await;
}

/// Debounces deletions: each pass takes time proportional to the remaining objects.
const DEBOUNCE: Duration = Duration::from_millis(100);

/// Requeues a terminating namespace whenever one of its objects is deleted.
fn wake_on_departures(context: &Context, namespaces: &Lister<Namespace>, queue: &Queue<ObjectKey>) {
    let (namespaces, queue) = (namespaces.clone(), queue.clone());
    context.departures.on_deletion(move |name| {
        let concerned = match name {
            Some(name) => namespaces.get(None, name).into_iter().collect(),
            None => namespaces.list(None),
        };
        for namespace in concerned {
            if owner::is_deleting(&namespace.metadata) {
                queue.add_after(ObjectKey::of(&namespace.metadata), DEBOUNCE);
            }
        }
    });
}

impl Deleter {
    async fn delete(&self, key: &ObjectKey) -> Result<Option<Duration>, Error> {
        // The cache may still show a deleted namespace when a new one has the same name, whose content must not be
        // deleted.
        let Some(namespace) = self.client.get_opt::<Namespace>(None, &key.name).await? else {
            return Ok(None);
        };
        if !owner::is_deleting(&namespace.metadata) || !has_finalizer(&namespace) {
            return Ok(None);
        }
        let remains = self.delete_content(&key.name).await;
        self.report(&namespace, &remains).await?;
        if remains.is_empty() {
            self.finalize(&namespace).await?;
            return Ok(None);
        }
        tracing::debug!(?remains, "a namespace is not empty yet");
        // Deletion of the remaining objects requeues the namespace; only failures need a retry.
        match remains.failures.into_iter().chain(remains.unknown).next() {
            Some(failure) => Err(Error::Malformed(failure)),
            None => Ok(None),
        }
    }

    /// Pods first; the rest only when no pod is left, so that nothing a pod needs goes before it.
    async fn delete_content(&self, namespace: &str) -> RemainingContent {
        let rows = self.registry.snapshot();
        let mut remains = RemainingContent::default();
        let unknown = rows.delegated().unknown.iter();
        let unknown = unknown.map(|(group, version)| format!("{group}/{version}"));
        let (pods, others): (Vec<_>, Vec<_>) = rows
            .with_objects()
            .filter(|row| row.is_namespaced() && row.allows(Verb::Delete) && row.allows(Verb::List))
            .partition(|row| row.group().is_empty() && row.plural == "pods");
        for row in pods {
            self.delete_row(row, namespace, &mut remains).await;
        }
        if remains.is_empty() {
            for row in others {
                self.delete_row(row, namespace, &mut remains).await;
            }
        }
        remains.unknown = unknown.collect();
        remains
    }

    async fn delete_row(&self, row: &ResourceDef, namespace: &str, remains: &mut RemainingContent) {
        if let Err(error) = self.try_delete_row(row, namespace, remains).await {
            remains.failures.push(format!("{}: {error}", row.plural));
        }
    }

    async fn try_delete_row(
        &self,
        row: &ResourceDef,
        namespace: &str,
        remains: &mut RemainingContent,
    ) -> Result<(), Error> {
        let target = Target {
            resource: row.storage_gvr(),
            namespace: Some(namespace.to_owned()),
            name: None,
            subresource: None,
        };
        let metadata = ListParams::metadata_only();
        if self
            .client
            .list_raw(&target, &metadata)
            .await?
            .items
            .is_empty()
        {
            return Ok(());
        }
        let options = DeleteOptions::default().propagation(Propagation::Background);
        if row.allows(Verb::DeleteCollection) {
            self.client
                .delete_collection_raw(&target, &ListParams::default(), &options)
                .await?;
        } else {
            self.delete_each(&target, &options).await?;
        }
        let left = self.client.list_raw(&target, &metadata).await?;
        remains.count(row, &left.items);
        Ok(())
    }

    async fn delete_each(&self, target: &Target, options: &DeleteOptions) -> Result<(), Error> {
        let list = self
            .client
            .list_raw(target, &ListParams::metadata_only())
            .await?;
        for meta in list
            .items
            .iter()
            .filter_map(|bytes| Meta::from_bytes(bytes).ok())
        {
            let one = Target {
                name: Some(meta.name),
                ..target.clone()
            };
            unless_gone(self.client.delete_raw(&one, options).await)?;
        }
        Ok(())
    }

    /// Writes phase and conditions if they change.
    async fn report(&self, namespace: &Namespace, remains: &RemainingContent) -> Result<(), Error> {
        let now = jiff::Timestamp::now();
        let Some(status) = conditions::updated(namespace, remains, now) else {
            return Ok(());
        };
        self.put(namespace, "status", |object| {
            object["status"] = json::to_value(&status)
        })
        .await
    }

    async fn finalize(&self, namespace: &Namespace) -> Result<(), Error> {
        self.put(namespace, "finalize", |object| {
            if let Some(finalizers) = object["spec"]["finalizers"].as_array_mut() {
                finalizers.retain(|finalizer| finalizer != FINALIZER);
            } else {
                object["spec"] = json!({});
            }
        })
        .await
    }

    /// Updates a subresource from the live object; a deleted namespace is not an error.
    async fn put(
        &self,
        namespace: &Namespace,
        subresource: &'static str,
        change: impl FnOnce(&mut Value),
    ) -> Result<(), Error> {
        let mut target = target_of::<Namespace>(None, namespace.metadata.name.as_deref());
        let Some(current) = optional(self.client.get_raw(&target).await)? else {
            return Ok(());
        };
        let mut object: Value = serde_json::from_slice(&current)
            .map_err(|error| Error::Malformed(error.to_string()))?;
        if object["metadata"]["uid"] != owner::uid(&namespace.metadata) {
            return Ok(());
        }
        change(&mut object);
        target.subresource = Some(subresource.into());
        unless_gone(self.client.update_raw(&target, object).await)
    }
}

fn has_finalizer(namespace: &Namespace) -> bool {
    let spec = namespace.spec.as_ref();
    let finalizers = spec.and_then(|spec| spec.finalizers.as_ref());
    finalizers.is_some_and(|finalizers| finalizers.iter().any(|name| name == FINALIZER))
}

#[cfg(test)]
mod tests;
