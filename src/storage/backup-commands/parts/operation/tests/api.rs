//! The objects of an API server, as a value.
//!
//! Unlike `sampan_client::testing::FakeServer` it is cheap to copy, so one run of a command yields its state at every write.

use std::collections::BTreeMap;
use std::sync::Arc;

use bytes::Bytes;
use sampan_api::json::Json as _;
use sampan_api::resource::PatchType;
use sampan_api::{Status, Target, Verb};
use sampan_client::json::merge;
use sampan_client::{Body, List, Request};
use sampan_volumes_backup_core::workloads::target;
use serde_json::{Value, json};

pub(crate) const CLAIMS: &str = "persistentvolumeclaims";
pub(crate) const VOLUMES: &str = "persistentvolumes";
pub(crate) const REPLICATED: &str = "replicatedvolumes";
pub(crate) const NOW: &str = "2026-01-01T00:00:00Z";

#[derive(Clone)]
struct Stored {
    object: Arc<Value>,
    text: Bytes,
}

#[derive(Clone, Default)]
pub(crate) struct Api {
    /// By their plurals, and then by `NAMESPACE/NAME`.
    objects: BTreeMap<String, BTreeMap<String, Stored>>,
    pub(crate) revision: u64,
}

fn key(namespace: &str, name: &str) -> String {
    format!("{namespace}/{name}")
}

/// Whether an object meets the `KEY` and `KEY=VALUE` terms of a selector.
fn meets<'a>(selector: Option<&str>, field: impl Fn(&str) -> &'a Value) -> bool {
    let mut terms = selector.into_iter().flat_map(|all| all.split(','));
    terms.all(|term| match term.split_once('=') {
        Some((name, value)) => field(name) == value,
        None => !field(term).is_null(),
    })
}

impl Api {
    pub(crate) fn get(&self, plural: &str, namespace: &str, name: &str) -> Option<Arc<Value>> {
        let stored = self.objects.get(plural)?.get(&key(namespace, name))?;
        Some(Arc::clone(&stored.object))
    }

    pub(crate) fn all(&self, plural: &str) -> Vec<Arc<Value>> {
        let all = self.objects.get(plural).into_iter().flatten();
        all.map(|(_, stored)| Arc::clone(&stored.object)).collect()
    }

    /// As a backup of the cluster has them.
    pub(crate) fn backup(&self) -> Vec<(String, Value)> {
        let mut saved = Vec::new();
        for (plural, all) in &self.objects {
            for (key, Stored { object, .. }) in all {
                let group = object.text("apiVersion").split_once('/');
                let group = group.map_or("core", |(group, _)| group);
                let key = format!("/registry/{group}/{plural}/{}", key.trim_start_matches('/'));
                saved.push((key, Value::clone(object)));
            }
        }
        saved
    }

    /// Creates an object of a built-in kind.
    pub(crate) fn add(&mut self, mut object: Value) {
        let resource = target(object.text("kind"), "", None).unwrap().resource;
        let version = format!("{}/{}", resource.group, resource.version);
        object["apiVersion"] = version.trim_start_matches('/').into();
        self.create(&resource.resource, object);
    }

    pub(crate) fn create(&mut self, plural: &str, mut object: Value) -> Bytes {
        object["metadata"]["uid"] = format!("uid-{}", self.revision).into();
        object["metadata"]["creationTimestamp"] = NOW.into();
        if plural == VOLUMES {
            object["metadata"]["finalizers"] = json!(["kubernetes.io/pv-protection"]);
        }
        self.put(plural, object)
    }

    /// Applies a merge patch to the present version of an object.
    pub(crate) fn patch(&mut self, plural: &str, object: &Value, patch: &Value) -> Bytes {
        let present = self.get(plural, object.namespace(), object.name()).unwrap();
        let mut patched = Value::clone(&present);
        merge(&mut patched, patch);
        self.put(plural, patched)
    }

    pub(crate) fn annotate(&mut self, plural: &str, object: &Value, annotations: Value) {
        let patch = json!({"metadata": {"annotations": annotations}});
        self.patch(plural, object, &patch);
    }

    pub(crate) fn remove(&mut self, plural: &str, object: &Value) {
        self.revision += 1;
        let all = self.objects.get_mut(plural).unwrap();
        all.remove(&key(object.namespace(), object.name()));
    }

    fn put(&mut self, plural: &str, mut object: Value) -> Bytes {
        self.revision += 1;
        object["metadata"]["resourceVersion"] = self.revision.to_string().into();
        let text = Bytes::from(object.to_string());
        if object.is_deleting() && !object.has("metadata.finalizers") && plural != "pods" {
            self.remove(plural, &object);
            return text;
        }
        let key = key(object.namespace(), object.name());
        let stored = Stored {
            object: Arc::new(object),
            text: text.clone(),
        };
        let all = self.objects.entry(plural.to_owned()).or_default();
        all.insert(key, stored);
        text
    }

    pub(crate) fn list(
        &self,
        Request {
            target, options, ..
        }: &Request,
    ) -> List {
        let all = self.objects.get(&*target.resource.resource);
        let selected = all.into_iter().flatten().filter(|(_, stored)| {
            let (object, namespace) = (&*stored.object, target.namespace.as_deref());
            let label = |name: &str| &object["metadata"]["labels"][name];
            namespace.is_none_or(|namespace| object.namespace() == namespace)
                && meets(options.label_selector.as_deref(), label)
                && meets(options.field_selector.as_deref(), |path| object.at(path))
        });
        List {
            items: selected.map(|(_, stored)| stored.text.clone()).collect(),
            ..List::default()
        }
    }

    pub(crate) fn send(&mut self, request: Request) -> Result<Bytes, Status> {
        let Target {
            resource,
            namespace,
            name,
            subresource,
        } = request.target;
        let (group, plural) = (&*resource.group, &*resource.resource);
        // A command does without a node's answer about its images.
        if let Some(subresource) = subresource {
            assert!(
                subresource.starts_with("proxy"),
                "{subresource} is not simulated"
            );
            return Err(Status::not_found(group, plural, &subresource));
        }
        let (mut body, patch) = match request.body {
            Body::None => (Value::Null, None),
            Body::Object(object) => (object, None),
            Body::Patch(kind, patch) => (patch, Some(kind)),
        };
        let name = name.unwrap_or_else(|| body.name().to_owned());
        let all = self.objects.get(plural);
        let stored = all.and_then(|all| all.get(&key(namespace.as_deref().unwrap_or(""), &name)));
        let Some(Stored { object, text }) = stored.cloned() else {
            if request.verb != Verb::Create && patch != Some(PatchType::Apply) {
                return Err(Status::not_found(group, plural, &name));
            }
            if let Some(namespace) = namespace {
                if self.get("namespaces", "", &namespace).is_none() {
                    return Err(Status::not_found("", "namespaces", &namespace));
                }
                body["metadata"]["namespace"] = namespace.into();
            }
            return Ok(self.create(plural, body));
        };
        if request.verb == Verb::Get {
            return Ok(text);
        }
        if request.verb == Verb::Create {
            return Err(Status::already_exists(group, plural, &name));
        }
        for field in ["uid", "resourceVersion"] {
            let wanted = [&body["metadata"][field], &body["preconditions"][field]];
            let present = &object["metadata"][field];
            if wanted.iter().any(|one| !one.is_null() && *one != present) {
                return Err(Status::conflict(group, plural, &name, "it has changed"));
            }
        }
        match (request.verb, patch) {
            (Verb::Update, _) => Ok(self.put(plural, body)),
            (Verb::Patch, Some(PatchType::Merge | PatchType::Apply)) => {
                Ok(self.patch(plural, &object, &body))
            }
            (Verb::Delete, _) => {
                self.delete(plural, &object, &body);
                Ok(text)
            }
            other => panic!("{other:?} of {plural} is not simulated"),
        }
    }

    /// A Pod on a node stays until its kubelet has ended it.
    pub(crate) fn delete(&mut self, plural: &str, object: &Value, options: &Value) {
        let is_graceful = object.has("spec.nodeName") && options["gracePeriodSeconds"] != 0;
        if plural == "pods" && !is_graceful {
            return self.remove(plural, object);
        }
        let mut metadata = json!({"deletionTimestamp": NOW});
        if options["propagationPolicy"] == "Foreground" {
            metadata["finalizers"] = json!(["foregroundDeletion"]);
        }
        self.patch(plural, object, &json!({"metadata": metadata}));
    }
}
