//! Plans: a controller's actions, as data.

use std::fmt;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use k8s_openapi::api::core::v1::ObjectReference;
use sampan_api::Target;
use serde::Serialize;
use serde_json::{Value, json};

use crate::client::target_of;
use crate::recorder::reference_to;
use crate::{DeleteOptions, ListParams, ObjectKey, Resource, json};

/// How a change is sent to the API server; a controller's RBAC role determines which modes it can use.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum WriteMode {
    /// A PUT of the cached object with the change merged in; fails if the cache is stale. For roles that do not allow
    /// patch: widening upstream's default roles would be a difference that clients and conformance tests see.
    Put,
    /// A merge patch, conditional on the cached resourceVersion. For every other write that depends on what was read.
    MergeCurrent,
    Merge,
    Strategic,
}

#[derive(Debug, Clone, PartialEq)]
pub enum Action {
    Create {
        target: Target,
        object: Value,
    },
    Write {
        target: Target,
        form: WriteMode,
        /// A merge patch, or a strategic one.
        change: Value,
    },
    /// A write whose content is computed at execution.
    Make {
        target: Target,
        form: WriteMode,
        change: DeferredChange,
    },
    Delete {
        target: Target,
        /// UID precondition.
        uid: String,
        options: DeleteOptions,
    },
}

/// Computes a change that needs secrets or randomness, such as a signature. Planning stays pure, and a plan that is not
/// executed signs nothing.
#[derive(Clone)]
pub struct DeferredChange(Arc<dyn Fn() -> Value + Send + Sync>);

impl DeferredChange {
    pub fn new(make: impl Fn() -> Value + Send + Sync + 'static) -> Self {
        Self(Arc::new(make))
    }

    pub fn make(&self) -> Value {
        (self.0)()
    }
}

impl PartialEq for DeferredChange {
    fn eq(&self, other: &Self) -> bool {
        Arc::ptr_eq(&self.0, &other.0)
    }
}

impl fmt::Debug for DeferredChange {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("Maker")
    }
}

impl Action {
    /// The namespace is taken from the object.
    pub fn create<K: Resource>(object: &K) -> Self {
        Self::Create {
            target: target_of::<K>(object.metadata().namespace.as_deref(), None),
            object: object.to_json().unwrap_or_default(),
        }
    }

    pub fn write<K: Resource>(key: &ObjectKey, form: WriteMode, change: Value) -> Self {
        Self::Write {
            target: target_of::<K>(key.namespace(), Some(&key.name)),
            form,
            change,
        }
    }

    pub fn write_status<K: Resource>(key: &ObjectKey, form: WriteMode, change: Value) -> Self {
        Self::write_subresource::<K>(key, "status", form, change)
    }

    pub fn write_subresource<K: Resource>(
        key: &ObjectKey,
        subresource: &'static str,
        form: WriteMode,
        change: Value,
    ) -> Self {
        let mut target = target_of::<K>(key.namespace(), Some(&key.name));
        target.subresource = Some(subresource.into());
        Self::Write {
            target,
            form,
            change,
        }
    }

    /// The write that changes the status from `old` to `new`, or `None` if they are equal.
    pub fn replace_status<K: Resource, S: Serialize>(
        key: &ObjectKey,
        old: &Option<S>,
        new: &S,
    ) -> Option<Self> {
        let old = old.as_ref().map_or_else(|| json!({}), json::to_value);
        let difference = json::difference(&old, &json::to_value(new))?;
        let change = json!({"status": difference});
        Some(Self::write_status::<K>(key, WriteMode::Put, change))
    }

    pub fn delete<K: Resource>(object: &K) -> Self {
        Self::delete_with(object, DeleteOptions::default())
    }

    /// The precondition on the uid is added here.
    pub fn delete_with<K: Resource>(object: &K, mut options: DeleteOptions) -> Self {
        let metadata = object.metadata();
        let uid = metadata.uid.clone().unwrap_or_default();
        options.preconditions.uid = Some(uid.clone());
        Self::Delete {
            target: target_of::<K>(metadata.namespace.as_deref(), metadata.name.as_deref()),
            uid,
            options,
        }
    }

    pub fn target(&self) -> &Target {
        match self {
            Self::Create { target, .. }
            | Self::Write { target, .. }
            | Self::Make { target, .. }
            | Self::Delete { target, .. } => target,
        }
    }
}

/// An event to record.
#[derive(Debug, Clone, PartialEq)]
pub struct EventNote {
    pub about: ObjectReference,
    pub warning: bool,
    pub reason: &'static str,
    pub message: String,
}

impl EventNote {
    pub fn normal<K: Resource>(
        about: &K,
        reason: &'static str,
        message: impl Into<String>,
    ) -> Self {
        Self {
            about: reference_to(about),
            warning: false,
            reason,
            message: message.into(),
        }
    }

    pub fn warning<K: Resource>(
        about: &K,
        reason: &'static str,
        message: impl Into<String>,
    ) -> Self {
        Self {
            warning: true,
            ..Self::normal(about, reason, message)
        }
    }
}

/// An action, its preconditions, and the events that report its result.
#[derive(Debug, Clone, PartialEq)]
pub struct Step {
    pub action: Action,
    /// `{}` in the message becomes the written object's name.
    pub success: Option<EventNote>,
    /// `{}` in the message becomes the error.
    pub failure: Option<EventNote>,
    /// Precondition: this object exists on the API server and is not being deleted. Caches of different kinds lag
    /// independently: one may show a Pod's deletion before another shows its owner's.
    pub only_while: Option<LiveOwner>,
    /// Precondition: the API server has no matching object. A cache may not have observed one yet.
    pub only_without: Vec<ObjectQuery>,
    /// Later steps run even if this one fails.
    pub stands_alone: bool,
}

/// A query for matching objects on the API server.
#[derive(Clone)]
pub struct ObjectQuery {
    /// The collection to list.
    pub collection: Target,
    pub params: ListParams,
    is_meant: Arc<dyn Fn(&Bytes) -> bool + Send + Sync>,
}

impl ObjectQuery {
    /// Searches one namespace or all, optionally by name.
    pub fn new<K: Resource>(
        namespace: Option<&str>,
        name: Option<&str>,
        is_meant: impl Fn(&K) -> bool + Send + Sync + 'static,
    ) -> Self {
        let name = name.map(|name| format!("metadata.name={name}"));
        Self {
            collection: target_of::<K>(namespace, None),
            params: name.map_or_else(ListParams::default, ListParams::fields),
            // An object that cannot be decoded counts as a match.
            is_meant: Arc::new(move |object| {
                K::from_bytes(object).map_or(true, |object| is_meant(&object))
            }),
        }
    }

    pub(crate) fn finds(&self, object: &Bytes) -> bool {
        (self.is_meant)(object)
    }
}

impl PartialEq for ObjectQuery {
    fn eq(&self, other: &Self) -> bool {
        self.collection == other.collection && self.params == other.params
    }
}

impl fmt::Debug for ObjectQuery {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "Search({:?}, {:?})", self.collection, self.params)
    }
}

/// An object that must exist with this uid and without a deletion timestamp.
#[derive(Debug, Clone, PartialEq)]
pub struct LiveOwner {
    pub target: Target,
    pub uid: String,
}

impl From<Action> for Step {
    fn from(action: Action) -> Self {
        Self {
            action,
            success: None,
            failure: None,
            only_while: None,
            only_without: Vec::new(),
            stands_alone: false,
        }
    }
}

impl Step {
    #[must_use]
    pub fn standing_alone(mut self) -> Self {
        self.stands_alone = true;
        self
    }

    #[must_use]
    pub fn only_while<K: Resource>(mut self, owner: &K) -> Self {
        let metadata = owner.metadata();
        self.only_while = Some(LiveOwner {
            target: target_of::<K>(metadata.namespace.as_deref(), metadata.name.as_deref()),
            uid: metadata.uid.clone().unwrap_or_default(),
        });
        self
    }

    #[must_use]
    pub fn only_without(mut self, search: ObjectQuery) -> Self {
        self.only_without.push(search);
        self
    }

    #[must_use]
    pub fn on_success(mut self, note: EventNote) -> Self {
        self.success = Some(note);
        self
    }

    #[must_use]
    pub fn on_failure(mut self, note: EventNote) -> Self {
        self.failure = Some(note);
        self
    }
}

#[derive(Debug, Clone, Default, PartialEq)]
pub struct Plan {
    /// Executed in order; adjacent creations or deletions of one resource run concurrently.
    pub actions: Vec<Step>,
    /// Written last, also when actions failed.
    pub status: Option<Step>,
    pub events: Vec<EventNote>,
    pub requeue_after: Option<Duration>,
}

impl Plan {
    pub fn is_nothing(&self) -> bool {
        self.actions.is_empty() && self.status.is_none() && self.events.is_empty()
    }

    pub fn push(&mut self, step: impl Into<Step>) {
        self.actions.push(step.into());
    }

    /// Requests a requeue after a delay; the shortest delay wins.
    pub fn requeue_within(&mut self, after: Duration) {
        let after = after.max(Duration::from_millis(1));
        self.requeue_after = Some(self.requeue_after.map_or(after, |known| known.min(after)));
    }

    /// The plan's lines, for tests.
    pub fn lines(&self) -> Vec<String> {
        let steps = self.actions.iter().chain(&self.status);
        steps.map(|step| step.action.to_string()).collect()
    }
}

impl fmt::Display for Action {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let verb = match self {
            Self::Create { .. } => "create",
            Self::Write { .. } | Self::Make { .. } => "write",
            Self::Delete { .. } => "delete",
        };
        let target = self.target();
        write!(f, "{verb} {}", target.resource.resource)?;
        if let Some(subresource) = &target.subresource {
            write!(f, "/{subresource}")?;
        }
        f.write_str(" ")?;
        if let Some(namespace) = &target.namespace {
            write!(f, "{namespace}/")?;
        }
        match self {
            Self::Create { object, .. } => f.write_str(created_name(object)),
            Self::Write { change, .. } => {
                write!(f, "{} {change}", target.name.as_deref().unwrap_or_default())
            }
            Self::Make { .. } | Self::Delete { .. } => {
                f.write_str(target.name.as_deref().unwrap_or_default())
            }
        }
    }
}

fn created_name(object: &Value) -> &str {
    let text = |field: &str| object["metadata"][field].as_str();
    text("name")
        .or_else(|| text("generateName"))
        .unwrap_or_default()
}

impl fmt::Display for Plan {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.lines().join("; "))?;
        for event in &self.events {
            write!(f, "; event {}: {}", event.reason, event.message)?;
        }
        if let Some(after) = self.requeue_after {
            write!(f, "; again in {after:?}")?;
        }
        Ok(())
    }
}
