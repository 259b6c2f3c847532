//! The caches that a controller reads, and the waits until they show its writes.

use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;
use sampan_api::json::Json as _;
use sampan_api::selector::FieldSelector;
use sampan_api::{GroupVersionResource, Selector, Target, text};
use serde_json::Value;
use tokio::time::Instant;

use crate::cache::Meta;
use crate::client::resource_of;
use crate::reflector::version_of;
use crate::{ListParams, Lister, ObjectKey, Resource};

/// How long a plan waits for a cache that has lost its watch. Upstream's controllers give up their expectations after as long.
pub(crate) const MAX_WAIT: Duration = Duration::from_mins(5);

/// A lister without its type, and what it selects.
pub(crate) struct View {
    pub(super) lister: Lister<()>,
    resource: GroupVersionResource,
    namespace: Option<String>,
    params: ListParams,
}

/// What a cache shows once it has seen a write.
#[derive(Clone)]
pub(super) enum Sign {
    Revision(u64),
    /// The cache does not select what was written at this revision. Unless it had the object before, it gets no event.
    Unselected(ObjectKey, u64),
    /// The object with this UID is gone, or marked for deletion.
    Deleted(ObjectKey, String),
    /// The object with this UID is gone.
    Removed(ObjectKey, String),
}

/// A write that a cache has yet to show.
#[derive(Clone)]
pub(crate) struct Expectation {
    view: Arc<View>,
    sign: Sign,
    deadline: Instant,
}

impl Expectation {
    pub(super) fn new(view: Arc<View>, sign: Sign, max_wait: Duration) -> Self {
        Self {
            view,
            sign,
            deadline: Instant::now() + max_wait,
        }
    }

    pub(crate) fn is_open(&self) -> bool {
        let cache = &self.view.lister.cache;
        let is_unseen = match &self.sign {
            Sign::Revision(revision) => cache.current().revision < *revision,
            Sign::Unselected(key, revision) => {
                cache.current().revision < *revision && cache.get(key).is_some()
            }
            Sign::Deleted(key, uid) => cache
                .get(key)
                .is_some_and(|entry| entry.meta.uid == *uid && !entry.meta.deleting),
            Sign::Removed(key, uid) => cache.get(key).is_some_and(|entry| entry.meta.uid == *uid),
        };
        is_unseen && Instant::now() < self.deadline
    }

    pub(crate) async fn wait(&self) {
        let seen = self.view.lister.wait_until(|_| !self.is_open());
        if tokio::time::timeout_at(self.deadline, seen).await.is_err() {
            tracing::info!(resource = %self.view.resource.resource, "a cache has not shown our write in time; going on without it");
        }
    }
}

impl View {
    /// `answer` is the API server's response to a write: the object, or a Status after a deletion.
    fn sign(&self, target: &Target, is_deletion: bool, answer: &[u8]) -> Option<Sign> {
        if is_deletion {
            let about =
                text::member(answer, "details").or_else(|| text::member(answer, "metadata"))?;
            return Some(Sign::Deleted(
                key_of(target),
                serde_json::from_slice(text::member(about, "uid")?).ok()?,
            ));
        }
        let revision = version_of(answer)?.parse().ok()?;
        if self.namespace.is_none() && self.params == ListParams::default() {
            return Some(Sign::Revision(revision));
        }
        let meta = Meta::parse(answer).ok()?;
        if self.selects(&meta, answer) {
            Some(Sign::Revision(revision))
        } else {
            Some(Sign::Unselected(meta.key, revision))
        }
    }

    fn selects(&self, meta: &Meta, object: &[u8]) -> bool {
        let has_labels =
            |text: &str| Selector::parse(text).is_ok_and(|selector| selector.matches(&meta.labels));
        let has_fields = |text: &str| {
            let object: Value = serde_json::from_slice(object).unwrap_or_default();
            FieldSelector::parse(text)
                .is_ok_and(|selector| selector.matches(|path| object.text(path).into()))
        };
        self.namespace.iter().all(|own| *own == meta.key.namespace)
            && self.params.label_selector.as_deref().is_none_or(has_labels)
            && self.params.field_selector.as_deref().is_none_or(has_fields)
    }
}

/// The views of one controller. Clones share them.
#[derive(Clone, Default)]
pub struct Views(Arc<Mutex<Vec<Arc<View>>>>);

/// The position of each view before a reconcile.
#[derive(Default)]
pub struct Marks(Vec<(Arc<View>, u64)>);

impl Marks {
    pub(super) fn has_changed(&self, view: &Arc<View>, key: &ObjectKey) -> bool {
        let mut all = self.0.iter();
        all.any(|(of, mark)| Arc::ptr_eq(of, view) && view.lister.cache.has_changed(key, *mark))
    }
}

impl Views {
    /// Returns whether the view is new.
    pub(crate) fn add<K: Resource>(
        &self,
        lister: &Lister<K>,
        namespace: Option<&str>,
        params: ListParams,
    ) -> bool {
        let mut views = self.0.lock();
        let is_new = !views
            .iter()
            .any(|view| Arc::ptr_eq(&view.lister.cache, &lister.cache));
        if is_new {
            views.push(Arc::new(View {
                lister: lister.untyped(),
                resource: resource_of::<K>(),
                namespace: namespace.map(str::to_owned),
                params,
            }));
        }
        is_new
    }

    pub(super) fn marks(&self) -> Marks {
        let views = self.0.lock();
        Marks(
            views
                .iter()
                .map(|view| (Arc::clone(view), view.lister.cache.mark()))
                .collect(),
        )
    }

    /// The views of a request's resource.
    pub(super) fn of(&self, target: &Target) -> Vec<Arc<View>> {
        let mut views = self.0.lock().clone();
        views.retain(|view| {
            view.resource.group == target.resource.group
                && view.resource.resource == target.resource.resource
        });
        views
    }

    /// What the caches have to show after a write that got this answer.
    pub(crate) fn expect(
        &self,
        target: &Target,
        is_deletion: bool,
        answer: &[u8],
        max_wait: Duration,
    ) -> Vec<Expectation> {
        let expect = |view: Arc<View>| {
            let sign = view.sign(target, is_deletion, answer)?;
            Some(Expectation::new(view, sign, max_wait))
        };
        self.of(target).into_iter().filter_map(expect).collect()
    }

    pub async fn synced(&self) {
        let views = self.0.lock().clone();
        for view in views {
            view.lister.synced().await;
        }
    }
}

pub(super) fn key_of(target: &Target) -> ObjectKey {
    ObjectKey::new(
        target.namespace.clone().unwrap_or_default(),
        target.name.clone().unwrap_or_default(),
    )
}
