//! StorageVersionMigration controller: rewrites the objects of a resource in the current storage version, and with the
//! current encryption key.
//!
//! Each reconcile sends an empty patch to one page of objects, and the API server writes those that are stored in an
//! outdated form. The position is held only in memory: after a restart the pass begins again, and writes only what is
//! left. [`status`] reports the progress. Upstream counterpart: `pkg/controller/storageversionmigrator`.

mod status;
#[cfg(test)]
mod tests;

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use k8s_openapi::api::storagemigration::v1::StorageVersionMigration;
use parking_lot::Mutex;
use sampan_api::{GroupVersionResource, Meta, Options, Target, Verb};
use sampan_client::transport::{List, unless_gone};
use sampan_client::{
    Body, Change, Client, Error, Lister, ObjectKey, Patch, Queue, Request, runtime,
};
use serde_json::{Value, json};

use crate::context::Context;
use crate::owner;
use status::Phase;

pub const NAME: &str = "storage-version-migrator-controller";
const PAGE_SIZE: i64 = 100;
/// How long a migration waits for an unknown resource, whose CRD may have been applied together with it.
const DISCOVERY_TIMEOUT: Duration = Duration::from_secs(60);
const DISCOVERY_INTERVAL: Duration = Duration::from_secs(2);

/// Runs until shutdown.
pub async fn run(context: Arc<Context>) {
    let queue: Queue<ObjectKey> = Queue::new();
    let migrations = context.informers.lister::<StorageVersionMigration>();
    let changed = queue.clone();
    migrations.on_change(move |change| {
        // The spec is immutable, and reporting an error must not cut its back-off short.
        if !matches!(change, Change::Applied { old: Some(_), .. }) {
            changed.add(ObjectKey::of(&change.object().metadata));
        }
    });
    migrations.synced().await;

    let migrator = Arc::new(Migrator {
        client: (context.client_of)(NAME),
        migrations,
        passes: Mutex::default(),
        context: Arc::clone(&context),
    });
    runtime::work(NAME, 1, context.runtime(), queue, move |key: ObjectKey| {
        let migrator = Arc::clone(&migrator);
        async move { migrator.sync(&key).await }
    })
    .await;
}

/// How far a migration has come through the objects of its resource.
#[derive(Clone, Default)]
struct Pass {
    migration_uid: String,
    /// The resource's CRD when the pass began.
    crd: Option<CrdGeneration>,
    /// The version of the first list.
    resource_version: Option<String>,
    continue_token: Option<String>,
    processed: usize,
}

/// Identifies one spec of a CRD, and so one storage version.
#[derive(Clone, PartialEq)]
struct CrdGeneration {
    name: String,
    uid: Value,
    generation: Value,
}

impl CrdGeneration {
    fn of(crd: &Value) -> Self {
        let metadata = &crd["metadata"];
        Self {
            name: metadata["name"].as_str().unwrap_or_default().to_owned(),
            uid: metadata["uid"].clone(),
            generation: metadata["generation"].clone(),
        }
    }
}

#[derive(Debug, thiserror::Error)]
enum MigrationError {
    #[error("resource does not exist in discovery")]
    UnknownResource,
    #[error("the resource cannot be listed and patched")]
    ReadOnly,
    #[error("failed to rewrite {0}: {1}")]
    Rewrite(Box<ObjectKey>, Error),
    #[error(transparent)]
    Request(#[from] Error),
}

impl MigrationError {
    /// The cause, if a retry may succeed. Only the API server's rejection of an object is final.
    fn transient(&self) -> Option<&Error> {
        match self {
            Self::UnknownResource | Self::ReadOnly => None,
            Self::Rewrite(_, error) => {
                let code = error.status().map(|status| status.code);
                matches!(code, None | Some(409 | 429 | 500..)).then_some(error)
            }
            Self::Request(error) => Some(error),
        }
    }
}

struct Migrator {
    client: Client,
    migrations: Lister<StorageVersionMigration>,
    /// The running migrations.
    passes: Mutex<BTreeMap<ObjectKey, Pass>>,
    context: Arc<Context>,
}

impl Migrator {
    async fn sync(&self, key: &ObjectKey) -> Result<Option<Duration>, Error> {
        let migration = self.migrations.get_key(key);
        let Some(migration) = migration.filter(|migration| !status::is_finished(migration)) else {
            return self.abandon(key).await.map(|()| None);
        };
        let uid = owner::uid(&migration.metadata);
        let mut pass = self.passes.lock().get(key).cloned().unwrap_or_default();
        if pass.migration_uid != uid {
            self.abandon(key).await?;
            pass = Pass {
                migration_uid: uid.to_owned(),
                ..Pass::default()
            };
        }

        let created = migration.metadata.creation_timestamp.as_ref();
        let is_new = created.is_some_and(|time| self.context.now() < time.0 + DISCOVERY_TIMEOUT);
        let result = self.advance(&migration, &mut pass).await;
        self.passes.lock().insert(key.clone(), pass.clone());

        let progress = format!("{} objects processed", pass.processed);
        let (phase, message, next) = match result {
            Ok(Phase::Running) => (Phase::Running, progress, Ok(Some(Duration::ZERO))),
            Ok(phase) => (phase, progress, Ok(None)),
            Err(error @ MigrationError::UnknownResource) if is_new => {
                let message = format!("waiting: {error}");
                (Phase::Running, message, Ok(Some(DISCOVERY_INTERVAL)))
            }
            Err(error) => match error.transient() {
                Some(cause) => {
                    let message = format!("{progress}; retrying: {error}");
                    (Phase::Running, message, Err(cause.clone()))
                }
                None => {
                    tracing::warn!(%error, "storage version migration failed");
                    self.abandon(key).await?;
                    (Phase::Failed, error.to_string(), Ok(None))
                }
            },
        };
        if phase == Phase::Succeeded {
            self.passes.lock().remove(key);
        }
        self.report(&migration, &pass, phase, &message).await?;
        next
    }

    /// Rewrites the next page. After an error, `pass` still points to that page.
    async fn advance(
        &self,
        migration: &StorageVersionMigration,
        pass: &mut Pass,
    ) -> Result<Phase, MigrationError> {
        let (resource, is_custom) = self.resolve(migration)?;
        let crd = if is_custom {
            let name = format!("{}.{}", resource.resource, resource.group);
            Some(self.crd(&name).await?)
        } else {
            None
        };

        // The storage version may have changed, which outdates the objects that are done.
        let generation = crd.as_ref().map(CrdGeneration::of);
        if pass.crd != generation {
            if let Some(crd) = &crd {
                self.mark_crd(crd, Phase::Running).await?;
            }
            pass.crd = generation;
            pass.continue_token = None;
            pass.processed = 0;
            return Ok(Phase::Running);
        }

        let page = self.list(&resource, pass).await?;
        pass.resource_version.get_or_insert(page.resource_version);
        for object in &page.items {
            self.rewrite(&resource, object).await?;
        }

        let next = page.continue_token.filter(|token| !token.is_empty());
        let phase = if next.is_some() {
            Phase::Running
        } else {
            Phase::Succeeded
        };
        if let (Some(crd), Phase::Succeeded) = (&crd, phase) {
            self.mark_crd(crd, phase).await?;
        }
        pass.continue_token = next;
        pass.processed += page.items.len();
        Ok(phase)
    }

    /// The resource in a served version, and whether a CRD defines it.
    fn resolve(
        &self,
        migration: &StorageVersionMigration,
    ) -> Result<(GroupVersionResource, bool), MigrationError> {
        let spec = migration.spec.as_ref();
        let wanted = &spec.ok_or(MigrationError::UnknownResource)?.resource;
        let registry = self.context.settings.registry.snapshot();

        let (def, version) = registry
            .with_objects()
            .filter(|def| *def.plural == *wanted.resource)
            .find_map(|def| {
                // The storage version comes first, because it needs the fewest conversions.
                let mut versions = std::iter::once(def.storage_version()).chain(&def.versions);
                let version =
                    versions.find(|version| version.served && *version.group == *wanted.group)?;
                Some((def, version))
            })
            .ok_or(MigrationError::UnknownResource)?;
        if !def.allows(Verb::List) || !def.allows(Verb::Patch) {
            return Err(MigrationError::ReadOnly);
        }
        Ok((def.gvr(version), def.is_custom()))
    }

    async fn list(&self, resource: &GroupVersionResource, pass: &mut Pass) -> Result<List, Error> {
        let request = Request {
            verb: Verb::List,
            target: Target {
                resource: resource.clone(),
                namespace: None,
                name: None,
                subresource: None,
            },
            options: Options {
                limit: Some(PAGE_SIZE),
                metadata_only: true,
                continue_token: pass.continue_token.clone(),
                ..Options::default()
            },
            body: Body::None,
        };
        let page = self.client.transport().list(request).await;

        // A newer snapshot will do for the retry: what has been written since is up to date.
        if let Err(error @ Error::Api(status)) = &page
            && error.is_expired()
        {
            pass.continue_token = status.continue_token.as_deref().map(str::to_owned);
        }
        page
    }

    async fn rewrite(
        &self,
        resource: &GroupVersionResource,
        object: &[u8],
    ) -> Result<(), MigrationError> {
        let meta = Meta::from_bytes(object).map_err(|error| Error::Malformed(error.to_string()))?;
        let key = ObjectKey::new(meta.namespace, meta.name);
        let target = Target {
            resource: resource.clone(),
            namespace: key.namespace().map(str::to_owned),
            name: Some(key.name.clone()),
            subresource: None,
        };
        let patch = Patch::Merge(json!({}));
        let patched = self.client.patch_raw(&target, &patch).await;

        // A patch that writes nothing may never wait, and other tasks share this thread.
        tokio::task::yield_now().await;
        unless_gone(patched).map_err(|error| MigrationError::Rewrite(Box::new(key), error))
    }

    /// Ends a pass that will not complete, so that its CRD no longer shows a running migration.
    async fn abandon(&self, key: &ObjectKey) -> Result<(), Error> {
        let pass = self.passes.lock().get(key).cloned();
        if let Some(CrdGeneration { name, .. }) = pass.and_then(|pass| pass.crd) {
            let marked = async { self.mark_crd(&self.crd(&name).await?, Phase::Failed).await };
            unless_gone(marked.await)?;
        }
        self.passes.lock().remove(key);
        Ok(())
    }

    async fn crd(&self, name: &str) -> Result<Value, Error> {
        let bytes = self.client.get_raw(&crd_target(name)).await?;
        serde_json::from_slice(&bytes).map_err(|error| Error::Malformed(error.to_string()))
    }

    /// Writes the phase to a CRD's status. Fails with a conflict if the CRD has changed since it was read.
    async fn mark_crd(&self, crd: &Value, phase: Phase) -> Result<(), Error> {
        let mut target = crd_target(&CrdGeneration::of(crd).name);
        target.subresource = Some("status".into());
        let patch = Patch::Merge(json!({
            "metadata": {"resourceVersion": crd["metadata"]["resourceVersion"]},
            "status": status::of_crd(crd, phase, self.context.now()),
        }));
        self.client.patch_raw(&target, &patch).await.map(drop)
    }

    /// Writes the migration's status, and waits until the cache shows it.
    async fn report(
        &self,
        migration: &StorageVersionMigration,
        pass: &Pass,
        phase: Phase,
        message: &str,
    ) -> Result<(), Error> {
        let mut status = status::of_migration(migration, phase, message, self.context.now());
        if status.resource_version.is_none() {
            status.resource_version.clone_from(&pass.resource_version);
        }
        if migration.status.as_ref() == Some(&status) {
            return Ok(());
        }

        let metadata = &migration.metadata;
        let patch = Patch::Merge(
            json!({"metadata": {"resourceVersion": metadata.resource_version}, "status": status}),
        );
        let written = self
            .client
            .patch_status::<StorageVersionMigration>(None, owner::name(metadata), &patch)
            .await;
        if let Ok(written) = &written
            && let Some(Ok(revision)) = written.metadata.resource_version.as_deref().map(str::parse)
        {
            self.migrations.wait_for(revision).await;
        }
        unless_gone(written)
    }
}

fn crd_target(name: &str) -> Target {
    Target {
        resource: GroupVersionResource {
            group: "apiextensions.k8s.io".into(),
            version: "v1".into(),
            resource: "customresourcedefinitions".into(),
        },
        namespace: None,
        name: Some(name.to_owned()),
        subresource: None,
    }
}
