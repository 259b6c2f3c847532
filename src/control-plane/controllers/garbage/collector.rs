//! Processes one garbage collection candidate.

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use k8s_openapi::api::core::v1::ObjectReference;
use sampan_api::meta::OwnerReference;
use sampan_api::{Meta, Registry, Target, Verb};
use sampan_client::{
    Client, DeleteOptions, Error, ListParams, Patch, Propagation, Recorder, optional, unless_gone,
};
use serde_json::{Value, json};

use super::CollectorState;
use super::graph::{
    DeletionState, FOREGROUND, Node, ORPHAN, Uid, WatchedResource, fits, group_version,
};

/// Max attempts for an object that changes between read and write.
const CONFLICTS: usize = 10;

pub(super) struct Collector {
    pub(super) client: Client,
    pub(super) recorder: Recorder,
    pub(super) registry: Arc<Registry>,
    pub(super) shared: Arc<CollectorState>,
}

/// The state of an owner.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Owner {
    Solid,
    /// Exists, but only until its blocking dependents are gone.
    Waiting,
    Absent,
    /// Its kind is not served. It may still exist, in a disabled version or on an unavailable aggregated API server.
    Unknown,
}

impl Collector {
    pub(super) async fn attend(&self, uid: &Uid) -> Result<Option<Duration>, Error> {
        let Some(node) = self.shared.graph().get(uid).cloned() else {
            return Ok(None);
        };
        match node.going {
            DeletionState::Deleting => Ok(None),
            DeletionState::Orphaning => self.orphan(uid, &node).await,
            DeletionState::Foreground => self.end_foreground(uid, &node).await,
            DeletionState::Staying if node.owners.is_empty() => Ok(None),
            DeletionState::Staying => self.judge(uid, &node).await,
        }
    }

    /// Removes the owner reference from all dependents, then the object's orphan finalizer.
    async fn orphan(&self, uid: &Uid, node: &Node) -> Result<Option<Duration>, Error> {
        let dependents = self.shared.graph().dependents(uid);
        for (dependent_uid, dependent) in dependents {
            self.let_go(&dependent_uid, &dependent, uid).await?;
        }
        for (dependent_uid, dependent) in self.unseen_dependents(uid, node).await? {
            self.let_go(&dependent_uid, &dependent, uid).await?;
        }
        self.drop_finalizer(uid, node, ORPHAN).await
    }

    /// Retries conflicts, such as a kubelet writing to a starting pod, for this dependent alone instead of requeueing
    /// the owner with all its dependents.
    async fn let_go(&self, uid: &Uid, dependent: &Node, owner: &Uid) -> Result<(), Error> {
        let owner = [owner.to_string()];
        let mut tries = 1..CONFLICTS;
        loop {
            let Some((_, meta)) = self.read(uid, dependent).await? else {
                return Ok(());
            };
            match self.drop_owners(dependent, &meta, &owner).await {
                Err(error) if error.is_conflict() && tries.next().is_some() => {}
                other => return other,
            }
        }
    }

    /// Lists the dependents from the API server. Resources are watched independently, so a dependent created just
    /// before its owner's deletion may be observed after it, and would then be collected.
    async fn unseen_dependents(&self, uid: &Uid, owner: &Node) -> Result<Vec<(Uid, Node)>, Error> {
        let all = ListParams::metadata_only();
        let mut found = Vec::new();
        let rows = self.registry.snapshot();
        let namespace = owner.key.namespace();
        for row in rows.with_objects() {
            let may_depend = row.is_namespaced() || namespace.is_none();
            // An aggregated API server may be down for long; rely on the graph for its objects.
            if !may_depend || row.delegated || !super::is_collected(row) {
                continue;
            }
            let target = Target {
                resource: row.storage_gvr(),
                namespace: namespace.map(str::to_owned),
                name: None,
                subresource: None,
            };
            let row = Arc::new(WatchedResource::of(row));
            let list = self.client.list_raw(&target, &all).await?;
            for object in list.items {
                let meta = parse(&object)?;
                if meta.owner_references.iter().any(|one| *one.uid == **uid) {
                    found.push((meta.uid.as_str().into(), Node::new(&row, &meta)));
                }
            }
        }
        Ok(found)
    }

    /// Removes the foreground finalizer once no dependent blocks; until then, enqueues the blocking dependents.
    async fn end_foreground(&self, uid: &Uid, node: &Node) -> Result<Option<Duration>, Error> {
        let dependents = self.shared.graph().dependents(uid);
        let blocking: Vec<(Uid, Node)> = dependents
            .into_iter()
            .filter(|(_, dependent)| dependent.blocks(uid))
            .collect();
        if blocking.is_empty() {
            return self.drop_finalizer(uid, node, FOREGROUND).await;
        }
        for (dependent, state) in blocking {
            if state.going == DeletionState::Staying {
                self.shared.queue.add(dependent);
            }
        }
        Ok(None)
    }

    /// Deletes the object or prunes its owner references, depending on the state of its owners.
    async fn judge(&self, uid: &Uid, node: &Node) -> Result<Option<Duration>, Error> {
        let Some((_, meta)) = self.read(uid, node).await? else {
            return Ok(None);
        };
        if meta.is_deleting() || meta.owner_references.is_empty() {
            return Ok(None);
        }
        let mut solid = false;
        let mut waiting = false;
        let mut useless = Vec::new();
        for reference in &meta.owner_references {
            let owner = self.state_of(reference, node).await?;
            if let Some((reason, message)) = self.complaint(reference, node, owner) {
                self.recorder
                    .record(reference_to(uid, node), true, reason, message);
            }
            if owner == Owner::Unknown {
                // Requeued when the registry changes.
                return Ok(None);
            }
            solid |= owner == Owner::Solid;
            waiting |= owner == Owner::Waiting;
            if owner != Owner::Solid {
                useless.push(reference.uid.clone());
            }
        }
        if solid {
            if !useless.is_empty() {
                self.drop_owners(node, &meta, &useless).await?;
            }
            return Ok(None);
        }
        let has = |name: &str| meta.finalizers.iter().any(|finalizer| finalizer == name);
        let propagation = if waiting && !self.shared.graph().dependents(uid).is_empty() {
            self.unblock_cycle(uid, node, &meta).await?;
            Propagation::Foreground
        } else if has(ORPHAN) {
            Propagation::Orphan
        } else if has(FOREGROUND) {
            Propagation::Foreground
        } else {
            Propagation::Background
        };
        self.delete(node, &meta, propagation).await?;
        Ok(None)
    }

    /// Reason and message of an event, if the owner reference cannot be resolved.
    fn complaint(
        &self,
        reference: &OwnerReference,
        dependent: &Node,
        owner: Owner,
    ) -> Option<(&'static str, String)> {
        let OwnerReference {
            api_version,
            kind,
            name,
            uid,
            ..
        } = reference;
        let namespace = &dependent.key.namespace;
        let named = || {
            format!(
                "ownerRef [{api_version}/{kind}, namespace: {namespace}, name: {name}, uid: {uid}]"
            )
        };
        if owner == Owner::Unknown {
            let what = "is of a kind that is not served: the object is retained until the kind is served or the reference is removed";
            return Some(("OwnerRefUnknownKind", format!("{} {what}", named())));
        }
        let is_elsewhere = self.shared.graph().get(uid)?.key.namespace()? != namespace;
        is_elsewhere.then(|| {
            (
                "OwnerRefInvalidNamespace",
                format!("{} does not exist in namespace {namespace:?}", named()),
            )
        })
    }

    async fn delete(&self, node: &Node, meta: &Meta, how: Propagation) -> Result<(), Error> {
        let options = DeleteOptions::uid(&meta.uid)
            .resource_version(&meta.resource_version)
            .propagation(how);
        tracing::debug!(resource = %node.row.resource, object = %node.key, ?how, "its owners are gone");
        unless_gone(self.client.delete_raw(&target_of(node), &options).await)
    }

    /// Breaks a cycle: an object and a dependent that wait for each other would wait forever.
    async fn unblock_cycle(&self, uid: &Uid, node: &Node, meta: &Meta) -> Result<(), Error> {
        let dependents = self.shared.graph().dependents(uid);
        let waits = |(_, dependent): &(Uid, Node)| dependent.going == DeletionState::Foreground;
        let blocks = meta
            .owner_references
            .iter()
            .any(|owner| owner.block_owner_deletion == Some(true));
        if !blocks || !dependents.iter().any(waits) {
            return Ok(());
        }
        let owners = meta.owner_references.iter().map(|owner| {
            let mut owner = reference_value(owner);
            owner["blockOwnerDeletion"] = json!(false);
            owner
        });
        self.write_owners(node, meta, owners.collect()).await
    }

    async fn state_of(&self, reference: &OwnerReference, dependent: &Node) -> Result<Owner, Error> {
        match self.observed_state(reference, dependent) {
            Some(state) => Ok(state),
            None => self.read_owner(reference, dependent).await,
        }
    }

    /// The owner's state in the graph. A matching UID is not enough: a reference that cannot be resolved must keep its
    /// dependent, also when the object with that UID is deleted.
    fn observed_state(&self, reference: &OwnerReference, dependent: &Node) -> Option<Owner> {
        let (group, version) = group_version(reference);
        let rows = self.registry.snapshot();
        let graph = self.shared.graph();
        let live = graph.get(&reference.uid);
        let owner = live.or_else(|| graph.deleted(&reference.uid))?;
        if !fits(reference, owner, dependent) {
            return None;
        }

        let serves = |version: &str| rows.by_kind(group, version, &owner.row.kind).is_some();
        if live.is_none() {
            // An owner that was deleted together with its CRD has no served version left.
            let crd_is_gone = !serves(&owner.row.resource.version);
            return (serves(version) || crd_is_gone).then_some(Owner::Absent);
        }
        serves(version).then_some(match owner.going {
            DeletionState::Foreground => Owner::Waiting,
            _ => Owner::Solid,
        })
    }

    /// Reads an owner that is not in the graph from the API server.
    async fn read_owner(
        &self,
        reference: &OwnerReference,
        dependent: &Node,
    ) -> Result<Owner, Error> {
        let (group, version) = group_version(reference);
        let rows = self.registry.snapshot();
        let Some(row) = rows.by_kind(group, version, &reference.kind) else {
            return Ok(Owner::Unknown);
        };
        let namespace = dependent.key.namespace();
        if row.is_namespaced() && namespace.is_none() {
            // A cluster-scoped dependent cannot resolve a namespaced owner, so it is left alone.
            return Ok(Owner::Solid);
        }
        let name = reference.name.as_str();
        if !row.allows(Verb::Get) || name.contains(['/', '%']) || matches!(name, "." | "..") {
            // No request can look this owner up, so "not found" would not prove that it is gone.
            return Ok(Owner::Solid);
        }
        let target = Target {
            resource: row.storage_gvr(),
            namespace: namespace.filter(|_| row.is_namespaced()).map(str::to_owned),
            name: Some(reference.name.clone()),
            subresource: None,
        };
        let Some(bytes) = optional(self.client.get_raw(&target).await)? else {
            return Ok(Owner::Absent);
        };
        let meta = parse(&bytes)?;
        Ok(match DeletionState::of(&meta) {
            _ if meta.uid != reference.uid => Owner::Absent,
            DeletionState::Foreground => Owner::Waiting,
            _ => Owner::Solid,
        })
    }

    /// Reads the live object; `None` if it is gone or has another UID.
    async fn read(&self, uid: &str, node: &Node) -> Result<Option<(Bytes, Meta)>, Error> {
        let Some(bytes) = optional(self.client.get_raw(&target_of(node)).await)? else {
            return Ok(None);
        };
        let meta = parse(&bytes)?;
        Ok((meta.uid == uid).then_some((bytes, meta)))
    }

    async fn drop_owners(&self, node: &Node, meta: &Meta, uids: &[String]) -> Result<(), Error> {
        let (gone, kept): (Vec<_>, Vec<_>) = meta
            .owner_references
            .iter()
            .partition(|owner| uids.contains(&owner.uid));
        if gone.is_empty() {
            return Ok(());
        }
        let kept = kept.into_iter().map(reference_value).collect();
        self.write_owners(node, meta, kept).await
    }

    async fn write_owners(
        &self,
        node: &Node,
        meta: &Meta,
        owners: Vec<Value>,
    ) -> Result<(), Error> {
        let owners = if owners.is_empty() {
            Value::Null
        } else {
            json!(owners)
        };
        self.patch(node, meta, json!({"ownerReferences": owners}))
            .await
    }

    async fn drop_finalizer(
        &self,
        uid: &Uid,
        node: &Node,
        name: &str,
    ) -> Result<Option<Duration>, Error> {
        let Some((_, meta)) = self.read(uid, node).await? else {
            return Ok(None);
        };
        let kept: Vec<&String> = meta.finalizers.iter().filter(|one| *one != name).collect();
        if kept.len() == meta.finalizers.len() {
            return Ok(None);
        }
        let kept = if kept.is_empty() {
            Value::Null
        } else {
            json!(kept)
        };
        self.patch(node, &meta, json!({"finalizers": kept})).await?;
        Ok(None)
    }

    /// Patches the metadata, conditional on the UID and resourceVersion that were read.
    async fn patch(&self, node: &Node, meta: &Meta, mut change: Value) -> Result<(), Error> {
        change["uid"] = json!(meta.uid);
        change["resourceVersion"] = json!(meta.resource_version);
        let patch = Patch::Merge(json!({"metadata": change}));
        unless_gone(self.client.patch_raw(&target_of(node), &patch).await)
    }
}

fn parse(bytes: &Bytes) -> Result<Meta, Error> {
    Meta::from_bytes(bytes).map_err(|error| Error::Malformed(error.to_string()))
}

fn target_of(node: &Node) -> Target {
    Target {
        resource: node.row.resource.clone(),
        namespace: node.key.namespace().map(str::to_owned),
        name: Some(node.key.name.clone()),
        subresource: None,
    }
}

fn reference_to(uid: &str, node: &Node) -> ObjectReference {
    let resource = &node.row.resource;
    let api_version = format!("{}/{}", resource.group, resource.version);
    ObjectReference {
        api_version: Some(api_version.trim_start_matches('/').to_owned()),
        kind: Some(node.row.kind.clone()),
        namespace: node.key.namespace().map(str::to_owned),
        name: Some(node.key.name.clone()),
        uid: Some(uid.to_owned()),
        ..ObjectReference::default()
    }
}

fn reference_value(owner: &OwnerReference) -> Value {
    let mut value = json!({
        "apiVersion": owner.api_version,
        "kind": owner.kind,
        "name": owner.name,
        "uid": owner.uid,
    });
    if let Some(controller) = owner.controller {
        value["controller"] = json!(controller);
    }
    if let Some(block) = owner.block_owner_deletion {
        value["blockOwnerDeletion"] = json!(block);
    }
    value
}
