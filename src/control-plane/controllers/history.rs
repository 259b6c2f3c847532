//! ControllerRevisions: the template history of a DaemonSet or StatefulSet.

use std::collections::BTreeMap;
use std::sync::Arc;

use k8s_openapi::api::apps::v1::ControllerRevision;
use k8s_openapi::api::core::v1::{Pod, PodTemplateSpec};
use k8s_openapi::apimachinery::pkg::apis::meta::v1::ObjectMeta;
use k8s_openapi::apimachinery::pkg::runtime::RawExtension;
use sampan_api::{Selector, defaults, schema};
use sampan_client::json::to_value;
use sampan_client::runtime::{Action, Step, WriteMode};
use sampan_client::{Lister, ObjectKey, Resource};
use serde_json::{Value, json};

use crate::deployment::revision::hash;
use crate::owner;

/// A revision's data: a strategic merge patch that restores the template.
pub(crate) fn data_of(template: Value) -> Value {
    let mut template = template;
    template["$patch"] = json!("replace");
    json!({"spec": {"template": template}})
}

/// The template stored in a revision.
pub(crate) fn template_of(revision: &ControllerRevision) -> Option<PodTemplateSpec> {
    let mut template = revision.data.0["spec"]["template"].clone();
    template.as_object_mut()?.remove("$patch");
    // A template has the fields of a Pod, whose decoder is compiled already.
    let pod = <Pod as Resource>::from_tree(&template).ok()?;
    Some(PodTemplateSpec {
        metadata: template["metadata"].is_object().then_some(pod.metadata),
        spec: pod.spec,
    })
}

/// A template as this release would store it.
fn normalized(mut template: Value) -> Option<Value> {
    let schema = schema::by_name("io.k8s.api.core.v1.PodTemplateSpec")?;
    schema.decode(&mut template).ok()?;
    defaults::apply(schema, &mut template);
    schema.decode(&mut template).ok()?;
    Some(template)
}

/// Whether a revision has the template in `data`. Revisions are immutable, so they keep the encoding and defaults of
/// the release that wrote them: Kubernetes before 1.34, for example, added `creationTimestamp: null`.
pub(crate) fn holds(revision: &ControllerRevision, data: &Value) -> bool {
    if revision.data.0 == *data {
        return true;
    }
    let stored = template_of(revision).and_then(|template| normalized(to_value(&template)));
    stored.is_some() && stored == normalized(data["spec"]["template"].clone())
}

/// The revisions relevant to an owner.
pub(crate) struct RevisionCandidates {
    /// Owned and adoptable revisions: an owner deleted with orphaning leaves its pods' history behind.
    own: Vec<Arc<ControllerRevision>>,
    /// All revisions whose names could collide with the owner's.
    namesakes: Vec<Arc<ControllerRevision>>,
}

/// Max length of the name prefix; a hash has at most ten characters.
const MAX_PREFIX_LENGTH: usize = 253 - 1 - 10;

impl RevisionCandidates {
    pub(crate) fn of<O: Resource>(
        owner: &O,
        selector: &Selector,
        revisions: &Lister<ControllerRevision>,
    ) -> Self {
        let metadata = owner.metadata();
        let namespace = metadata.namespace.as_deref();
        let own = revisions.claimable(owner::uid(metadata), namespace, |labels| {
            !selector.is_everything() && selector.matches(labels)
        });
        let name = owner::name(metadata);
        let prefix = match name.get(..MAX_PREFIX_LENGTH) {
            Some(head) => head.to_owned(),
            None => format!("{name}-"),
        };
        Self {
            own,
            namesakes: revisions.named(namespace, &prefix),
        }
    }

    /// The owner's revisions, oldest first, and the writes that adopt or release them.
    pub(crate) fn claim<O: Resource>(
        &self,
        owner: &O,
        selector: &Selector,
    ) -> (Vec<Arc<ControllerRevision>>, Vec<Step>) {
        let own = self.own.clone();
        let mut claims = owner::claim::<O, ControllerRevision, _>(owner, selector, own);
        sort(&mut claims.owned);
        (claims.owned, claims.steps)
    }

    pub(crate) fn named(&self, name: &str) -> Option<&Arc<ControllerRevision>> {
        let mut namesakes = self.namesakes.iter();
        namesakes.find(|one| owner::name(&one.metadata) == name)
    }
}

#[cfg(test)]
impl RevisionCandidates {
    pub(crate) fn all(revisions: &[ControllerRevision]) -> Self {
        let all: Vec<_> = revisions.iter().cloned().map(Arc::new).collect();
        Self {
            own: all.clone(),
            namesakes: all,
        }
    }
}

/// Oldest first.
fn sort(revisions: &mut [Arc<ControllerRevision>]) {
    revisions.sort_by(|a, b| {
        let time = |one: &ControllerRevision| one.metadata.creation_timestamp.clone();
        (a.revision, time(a), &a.metadata.name).cmp(&(b.revision, time(b), &b.metadata.name))
    });
}

/// The revision for the current template, and the write that it needs.
#[derive(Debug, PartialEq)]
#[expect(
    clippy::large_enum_variant,
    reason = "one lives at a time, on the stack"
)]
pub(crate) enum CurrentRevision {
    /// It exists, possibly with an outdated revision number.
    Known {
        revision: Arc<ControllerRevision>,
        renumber: Option<Action>,
    },
    New(Box<ControllerRevision>),
    /// Another revision has the name that the new one would get.
    Collision,
}

/// The inputs for finding or creating a revision.
pub(crate) struct RevisionRequest<'a, O> {
    pub(crate) owner: &'a O,
    pub(crate) data: Value,
    /// Labels beside the hash.
    pub(crate) labels: BTreeMap<String, String>,
    pub(crate) hash_label: &'a str,
    pub(crate) collisions: Option<i32>,
}

impl<O: Resource> RevisionRequest<'_, O> {
    fn name(&self, hash: &str) -> String {
        let name = owner::name(self.owner.metadata());
        let room = 253 - 1 - hash.len();
        format!("{}-{hash}", name.get(..room).unwrap_or(name))
    }

    /// `revisions` are the owner's, oldest first.
    pub(crate) fn find(
        self,
        revisions: &[Arc<ControllerRevision>],
        candidates: &RevisionCandidates,
    ) -> CurrentRevision {
        // Of several revisions with this template, the newest is the one that the pods were last updated to.
        let same = revisions.iter().rev().find(|one| holds(one, &self.data));
        let others = revisions
            .iter()
            .filter(|other| same.is_none_or(|same| !Arc::ptr_eq(same, other)));
        let next = others.filter_map(|other| other.revision).max().unwrap_or(0) + 1;
        if let Some(revision) = same {
            let renumber = (revision.revision < Some(next)).then(|| {
                let key = ObjectKey::of(&revision.metadata);
                Action::write::<ControllerRevision>(
                    &key,
                    WriteMode::MergeCurrent,
                    json!({"revision": next}),
                )
            });
            return CurrentRevision::Known {
                revision: Arc::clone(revision),
                renumber,
            };
        }
        let hash = hash(self.data.to_string().as_bytes(), self.collisions);
        let name = self.name(&hash);
        match candidates.named(&name) {
            Some(revision) if holds(revision, &self.data) => {
                return CurrentRevision::Known {
                    revision: Arc::clone(revision),
                    renumber: None,
                };
            }
            Some(_) => return CurrentRevision::Collision,
            None => {}
        }
        let mut labels = self.labels;
        labels.insert(self.hash_label.to_owned(), hash);
        let metadata = self.owner.metadata();
        CurrentRevision::New(Box::new(ControllerRevision {
            metadata: ObjectMeta {
                name: Some(name),
                namespace: metadata.namespace.clone(),
                labels: Some(labels),
                annotations: metadata.annotations.clone(),
                owner_references: Some(vec![owner::controller_reference(self.owner)]),
                ..ObjectMeta::default()
            },
            data: RawExtension(self.data),
            revision: Some(next),
        }))
    }
}

/// Deletes the unused revisions beyond the history limit. A negative limit retains all.
pub(crate) fn truncate(
    revisions: &[Arc<ControllerRevision>],
    limit: i32,
    is_live: impl Fn(&ControllerRevision) -> bool,
) -> Vec<Action> {
    let idle: Vec<_> = revisions.iter().filter(|one| !is_live(one)).collect();
    let limit = usize::try_from(limit).unwrap_or(usize::MAX);
    let surplus = idle.len().saturating_sub(limit);
    idle.into_iter()
        .take(surplus)
        .map(|revision| Action::delete(&**revision))
        .collect()
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use k8s_openapi::api::apps::v1::DaemonSet;

    use super::*;
    use crate::fixtures::meta;

    fn find(
        data: &str,
        revisions: &[Arc<ControllerRevision>],
        others: &[ControllerRevision],
    ) -> CurrentRevision {
        let owner = DaemonSet {
            metadata: meta("ns", "agent"),
            ..DaemonSet::default()
        };
        let request = RevisionRequest {
            owner: &owner,
            data: json!(data),
            labels: BTreeMap::new(),
            hash_label: "hash",
            collisions: None,
        };
        request.find(revisions, &RevisionCandidates::all(others))
    }

    #[test]
    fn revisions_are_found_made_and_renumbered() {
        let CurrentRevision::New(first) = find("a", &[], &[]) else {
            panic!("there is none yet");
        };
        assert_eq!(first.revision, Some(1));
        let mut other = (*first).clone();
        let found = find("a", &[], std::slice::from_ref(&other));
        assert!(
            matches!(found, CurrentRevision::Known { .. }),
            "it says the same"
        );
        other.data = RawExtension::default();
        assert_eq!(find("a", &[], &[other]), CurrentRevision::Collision);
        let first = Arc::new(*first);
        let CurrentRevision::New(second) = find("b", std::slice::from_ref(&first), &[]) else {
            panic!("another template");
        };
        let second = Arc::new(*second);
        let CurrentRevision::Known { renumber, .. } =
            find("a", &[first.clone(), second.clone()], &[])
        else {
            panic!("it is known");
        };
        assert!(renumber.unwrap().to_string().contains("{\"revision\":3}"));
        assert!(truncate(std::slice::from_ref(&first), -1, |_| false).is_empty());
        let gone = truncate(&[first, second], 0, |one| one.revision == Some(2));
        assert_eq!(gone.len(), 1);
    }
}
