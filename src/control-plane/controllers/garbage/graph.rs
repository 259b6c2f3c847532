//! The ownership graph, and the collection candidates that a change produces. Pure.

use std::collections::{HashMap, HashSet};
use std::sync::Arc;

use sampan_api::meta::OwnerReference;
use sampan_api::{GroupVersionResource, Meta, ResourceDef};
use sampan_client::ObjectKey;
use sampan_util::interner::Interner;
use sampan_util::memory::Shrink as _;

pub(crate) type Uid = Arc<str>;

pub(crate) use sampan_api::owners::{FOREGROUND, ORPHAN};

/// A watched resource.
#[derive(Debug, PartialEq, Eq)]
pub(crate) struct WatchedResource {
    pub(crate) resource: GroupVersionResource,
    pub(crate) kind: String,
}

impl WatchedResource {
    pub(crate) fn of(row: &ResourceDef) -> Self {
        Self {
            resource: row.storage_gvr(),
            kind: row.kind.to_string(),
        }
    }
}

/// An object's deletion state.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub(crate) enum DeletionState {
    #[default]
    Staying,
    Deleting,
    /// Waits for the dependents that block it.
    Foreground,
    /// Waits until its dependents are orphaned.
    Orphaning,
}

impl DeletionState {
    pub(crate) fn of(meta: &Meta) -> Self {
        let has = |name: &str| meta.finalizers.iter().any(|finalizer| finalizer == name);
        if !meta.is_deleting() {
            Self::Staying
        } else if has(ORPHAN) {
            Self::Orphaning
        } else if has(FOREGROUND) {
            Self::Foreground
        } else {
            Self::Deleting
        }
    }
}

#[derive(Debug, Clone)]
pub(crate) struct Node {
    pub(crate) row: Arc<WatchedResource>,
    pub(crate) key: ObjectKey,
    pub(crate) owners: Arc<[OwnerReference]>,
    pub(crate) going: DeletionState,
}

impl Node {
    pub(crate) fn new(row: &Arc<WatchedResource>, meta: &Meta) -> Self {
        Self {
            row: Arc::clone(row),
            key: ObjectKey::new(meta.namespace.clone(), meta.name.clone()),
            owners: meta.owner_references.as_slice().into(),
            going: DeletionState::of(meta),
        }
    }

    pub(crate) fn blocks(&self, owner: &str) -> bool {
        self.owners
            .iter()
            .any(|reference| reference.uid == owner && reference.block_owner_deletion == Some(true))
    }
}

#[derive(Default)]
pub(crate) struct Graph {
    nodes: HashMap<Uid, Node>,
    /// By the owner's uid, whether the owner is known or not.
    dependents: HashMap<String, HashSet<Uid>>,
    /// Owners whose deletion was observed and that still have dependents. If their CRD is deleted too, this is the only
    /// record.
    gone: HashMap<String, Node>,
    owner_lists: Interner<[OwnerReference]>,
}

impl Graph {
    pub(crate) fn get(&self, uid: &str) -> Option<&Node> {
        self.nodes.get(uid)
    }

    pub(crate) fn dependents(&self, uid: &str) -> Vec<(Uid, Node)> {
        let dependents = self.dependents.get(uid).into_iter().flatten();
        dependents
            .filter_map(|uid| Some((Arc::clone(uid), self.nodes.get(uid)?.clone())))
            .collect()
    }

    /// The last state of an owner whose deletion was observed.
    pub(crate) fn deleted(&self, uid: &str) -> Option<&Node> {
        self.gone.get(uid)
    }

    fn dependent_uids(&self, uid: &str) -> Vec<Uid> {
        let dependents = self.dependents.get(uid).into_iter().flatten();
        dependents.cloned().collect()
    }

    /// Adds or updates an object; returns the resulting collection candidates.
    pub(crate) fn apply(&mut self, row: &Arc<WatchedResource>, meta: &Meta) -> Vec<Uid> {
        let uid: Uid = meta.uid.as_str().into();
        let mut node = Node::new(row, meta);
        node.owners = self.owner_lists.intern(node.owners);
        let going = node.going;
        let old = self.unlink(&uid);
        self.gone.remove(&*uid);
        for owner in &*node.owners {
            let dependents = self.dependents.entry(owner.uid.clone()).or_default();
            dependents.insert(Arc::clone(&uid));
        }
        let mut doubtful = Vec::new();
        if self.is_candidate(&node) {
            doubtful.push(Arc::clone(&uid));
        }
        // Owners that wait for this one to stop blocking them.
        for owner in old.iter().flat_map(|old| &*old.owners) {
            if old.as_ref().is_some_and(|old| old.blocks(&owner.uid)) && !node.blocks(&owner.uid) {
                doubtful.extend(self.waiting_owner(&owner.uid));
            }
        }
        // An owner that has just begun to wait for its dependents.
        let began = old.as_ref().is_none_or(|old| old.going != going);
        if going == DeletionState::Foreground && began {
            doubtful.extend(self.dependent_uids(&uid));
        }
        self.nodes.insert(uid, node);
        doubtful
    }

    /// Removes an object; returns the resulting collection candidates.
    pub(crate) fn delete(&mut self, uid: &str) -> Vec<Uid> {
        let Some(node) = self.unlink(uid) else {
            return Vec::new();
        };
        let mut doubtful = self.dependent_uids(uid);
        let has_dependents = !doubtful.is_empty();
        for owner in &*node.owners {
            doubtful.extend(self.waiting_owner(&owner.uid));
        }
        if has_dependents {
            self.gone.insert(uid.to_owned(), node);
        }
        doubtful
    }

    /// Replaces all objects of one resource.
    pub(crate) fn replace(&mut self, row: &Arc<WatchedResource>, metas: Vec<Meta>) -> Vec<Uid> {
        let listed: HashSet<&str> = metas.iter().map(|meta| meta.uid.as_str()).collect();
        let gone: Vec<Uid> = self
            .nodes
            .iter()
            .filter(|(uid, node)| node.row == *row && !listed.contains(&***uid))
            .map(|(uid, _)| Arc::clone(uid))
            .collect();
        let mut doubtful = Vec::new();
        for uid in gone {
            doubtful.extend(self.delete(&uid));
        }
        for meta in &metas {
            doubtful.extend(self.apply(row, meta));
        }
        doubtful
    }

    /// Whether the graph has objects of this resource.
    pub(crate) fn has_any_of(&self, row: &Arc<WatchedResource>) -> bool {
        self.nodes.values().any(|node| Arc::ptr_eq(&node.row, row))
    }

    /// Drops a resource that is no longer watched. Its objects may still exist.
    pub(crate) fn forget(&mut self, row: &Arc<WatchedResource>) {
        let of_row = |(uid, node): (&Uid, &Node)| Arc::ptr_eq(&node.row, row).then(|| uid.clone());
        let gone: Vec<Uid> = self.nodes.iter().filter_map(of_row).collect();
        for uid in gone {
            self.unlink(&uid);
        }
    }

    /// All collection candidates; used once every resource has been listed.
    pub(crate) fn candidates(&self) -> Vec<Uid> {
        let doubtful = self
            .nodes
            .iter()
            .filter(|(_, node)| self.is_candidate(node));
        doubtful.map(|(uid, _)| Arc::clone(uid)).collect()
    }

    fn is_candidate(&self, node: &Node) -> bool {
        let owner_is_doubtful = |owner: &OwnerReference| {
            self.nodes.get(owner.uid.as_str()).is_none_or(|known| {
                known.going == DeletionState::Foreground || !fits(owner, known, node)
            })
        };
        match node.going {
            DeletionState::Foreground | DeletionState::Orphaning => true,
            DeletionState::Deleting => false,
            DeletionState::Staying => node.owners.iter().any(owner_is_doubtful),
        }
    }

    fn waiting_owner(&self, uid: &str) -> Option<Uid> {
        let (uid, owner) = self.nodes.get_key_value(uid)?;
        (owner.going == DeletionState::Foreground).then(|| Arc::clone(uid))
    }

    fn unlink(&mut self, uid: &str) -> Option<Node> {
        let node = self.nodes.remove(uid)?;
        self.nodes.shrink_if_sparse();
        for owner in &*node.owners {
            if let Some(dependents) = self.dependents.get_mut(&owner.uid) {
                dependents.remove(uid);
                if dependents.is_empty() {
                    self.dependents.remove(&owner.uid);
                    self.gone.remove(&owner.uid);
                    self.dependents.shrink_if_sparse();
                    self.gone.shrink_if_sparse();
                }
            }
        }
        Some(node)
    }
}

/// The API group and version that a reference names.
pub(crate) fn group_version(reference: &OwnerReference) -> (&str, &str) {
    let api_version = &reference.api_version;
    api_version.split_once('/').unwrap_or(("", api_version))
}

/// Whether a reference matches the owner's group, kind and name, in a namespace that the dependent may refer to.
pub(crate) fn fits(reference: &OwnerReference, owner: &Node, dependent: &Node) -> bool {
    let (group, _) = group_version(reference);
    let kind = &owner.row.kind;
    let namespace = &owner.key.namespace;
    // Upstream also resolves a kind that is written in lower case.
    (*kind == reference.kind || kind.to_lowercase() == reference.kind)
        && owner.row.resource.group == group
        && owner.key.name == reference.name
        && (namespace.is_empty() || *namespace == dependent.key.namespace)
}
